//! Finds out once a second why a workload of HA makes no progress, and kills one whose machine a
//! volume of its disks has fenced. It asks daemons with a timeout, and opens no file of a guest.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use lunfs_api::reply::{Export, ExportState};
use lunfs_api::request;
use lunfs_client::control;
use lunfs_client::location::mounted_at;
use lunfs_client::process::Process;
use lunfs_rules::Instant;
use lunfs_rules::ha::cause::{Cause, Kind, Trouble};
use lunfs_rules::ha::ward::Verdict;
use lunfs_sys::text::{decode, encode};
use lunfs_sys::{Mount, boottime, locked};
use lunfs_vm::libvirt::{Xml, exports};
use rustix::fs::{AtFlags, CWD, StatxFlags, statfs, statx};
use rustix::io::Errno;

use super::{Guarded, Table, leases};
use crate::site::Answer;
use crate::storage::{Storage, Volumes};
use crate::ticket::Ticket;

const INTERVAL: Duration = Duration::from_secs(1);
/// A daemon checks each of its exports when it lists them.
const EXPORTS_VALID: Duration = Duration::from_secs(5);

/// A workload as the table has it.
struct Subject {
    ticket: Ticket,
    qemu: Option<Arc<Process>>,
    volumes: BTreeSet<PathBuf>,
    is_exposed: bool,
    is_thawed: bool,
}

/// What one pass has found out about the machine.
struct Pass<'p> {
    volumes: Volumes,
    mounts: Vec<Mount>,
    /// The exports by mount point, with the time of each list.
    exports: &'p mut BTreeMap<PathBuf, (Vec<Export>, Instant)>,
}

/// Never returns.
pub fn run(table: &Table) {
    let (mut troubles, mut exports) = (BTreeMap::<u64, Trouble>::new(), BTreeMap::new());
    loop {
        std::thread::sleep(INTERVAL);
        let subjects: Vec<_> = locked(table).values().filter_map(Subject::of).collect();
        troubles.retain(|id, _| subjects.iter().any(|subject| subject.ticket.id == *id));
        exports.retain(|_, (_, at)| boottime().since(*at) < EXPORTS_VALID);
        if subjects.is_empty() {
            continue;
        }
        let mounts = lunfs_sys::mounts().unwrap_or_default();
        let mut pass = Pass { volumes: Volumes::default(), mounts, exports: &mut exports };
        for mut subject in subjects {
            let declared = subject.ticket.declared();
            subject.volumes.extend(declared.iter().map(|point| decode(point).into()));
            let is_fenced = |point: &PathBuf| matches!(pass.volumes.answer(point), Answer::Fenced);
            if subject.volumes.iter().any(is_fenced) {
                leases::lose(table, &subject.ticket);
            }
            let trouble = troubles.entry(subject.ticket.id).or_default();
            trouble.observe(boottime(), pass.sample(&subject));
            if let Some(guarded) = locked(table).get_mut(&subject.ticket.id) {
                guarded.trouble = trouble.reported.clone();
            }
        }
    }
}

impl Subject {
    fn of(guarded: &Guarded) -> Option<Subject> {
        guarded.workload().filter(|_| !guarded.has_ended).map(|_| Subject {
            ticket: guarded.ticket.clone(),
            qemu: guarded.qemu.clone().filter(|qemu| !qemu.has_exited()),
            volumes: guarded.volumes.clone(),
            is_exposed: guarded.is_exposed,
            is_thawed: guarded.enforced == Some(Verdict::Run),
        })
    }
}

/// What a state of libvirt means.
fn of_state(xml: &Xml<'_>) -> Option<Cause> {
    let (state, reason) = xml.state();
    let (kind, text) = match (state, reason) {
        ("paused", "ioerror") => (Kind::IoError, "QEMU has paused it after an I/O error".into()),
        ("crashed", _) | ("paused", "panicked") => (Kind::Crashed, "the guest has crashed".into()),
        ("paused", "watchdog") => (Kind::Crashed, "the guest's watchdog has fired".into()),
        ("pmsuspended", _) => (Kind::Paused, "the guest has suspended itself".into()),
        ("paused", "user" | "from snapshot") => (Kind::Paused, "it was paused on request".into()),
        ("paused" | "shutdown", _) => (Kind::Busy, format!("libvirt has it as {state} ({reason})")),
        _ => return None,
    };
    Some(Cause { kind, text })
}

fn of_export(export: &Export) -> Option<Cause> {
    let (kind, what) = match export.state {
        // With a second client, that may be the one that is refused.
        Some(ExportState::GuestRefused) if export.clients <= 1 => (Kind::DeadDisk, "refuses it"),
        Some(ExportState::GuestWaits) => (Kind::DiskWaits, "lets its requests wait"),
        Some(ExportState::WriteProtected) => (Kind::DiskWaits, "refuses writes"),
        _ if export.waits_for_space => (Kind::DiskWaits, "waits for free space"),
        _ => return None,
    };
    Some(Cause::new(kind, format!("the export {} {what}", export.socket)))
}

impl Pass<'_> {
    fn sample(&mut self, subject: &Subject) -> Option<Cause> {
        // Without the volume of its lock it is frozen, which others see as a silent host.
        let mut others =
            subject.volumes.iter().filter(|point| **point != subject.ticket.order.point());
        let fault = others.find_map(|point| self.volumes.fault(point, ""));
        let Some((qemu, domain)) = subject.qemu.as_ref().zip(subject.ticket.order.domain()) else {
            return fault;
        };
        let status = domain.status().ok().flatten().unwrap_or_default();
        let Ok(xml) = Xml::parse(&status) else { return fault };
        if xml.job() == Some("dump") {
            return Some(Cause::new(Kind::Busy, "libvirt dumps its memory"));
        } else if xml.is_in_transit() {
            return of_state(&xml);
        }
        let held = match () {
            () if subject.is_exposed => {
                Some((Kind::Unrecorded, "a change of its disks cannot be stored"))
            }
            () if subject.is_thawed && qemu.is_stopped() => {
                Some((Kind::Paused, "a signal has stopped QEMU"))
            }
            () => None,
        };
        let of_export = fault.is_none().then(|| self.export_trouble(subject, qemu, &xml)).flatten();
        let storage = self.dead_disk(qemu, &xml).or(fault).or(of_export);
        storage.or(held.map(|(kind, text)| Cause::new(kind, text))).or(of_state(&xml))
    }

    /// A file on a mount stays open in QEMU when its daemon dies, and fails from then on.
    fn dead_disk(&mut self, qemu: &Process, xml: &Xml<'_>) -> Option<Cause> {
        let mut storage = Storage::default();
        storage.add(xml);
        qemu.open_files().find_map(|(descriptor, path)| {
            // Below a detached mount, a path has lost its beginning.
            let mut disks = storage.disks.iter();
            let disk = disks.find(|disk| Path::new(disk).file_name() == path.file_name())?;
            let found =
                statx(CWD, &descriptor, AtFlags::STATX_DONT_SYNC, StatxFlags::empty()).ok()?;
            let device = (found.stx_dev_major, found.stx_dev_minor);
            let is_dead = |mount: &Mount| {
                mount.is_volume()
                    && matches!(self.volumes.answer(&mount.point), Answer::Dead | Answer::Fenced)
            };
            // Only then, since a daemon that hangs would hold this call.
            let is_suspect =
                self.mounts.iter().find(|mount| mount.device == device).is_none_or(is_dead);
            let text = format!("its disk {} has lost its daemon", encode(disk));
            (is_suspect && statfs(&descriptor).err() == Some(Errno::NOTCONN))
                .then(|| Cause::new(Kind::DeadDisk, text))
        })
    }

    fn export_trouble(
        &mut self,
        subject: &Subject,
        qemu: &Process,
        xml: &Xml<'_>,
    ) -> Option<Cause> {
        // No reason for a restart, since the last step of a move ends the export too.
        if let Some(socket) = exports::unserved(xml).first() {
            let text = format!("nothing is exported at {}", encode(socket));
            return Some(Cause::new(Kind::DiskWaits, text));
        }
        let files = qemu.open_files().map(|(_, path)| encode(path));
        let open: BTreeSet<String> = files.chain(xml.sockets().map(encode)).collect();
        subject.volumes.iter().find_map(|point| {
            let list =
                || control::poll(&mounted_at(point).ok()?, request::Exports, INTERVAL * 3).ok();
            let entry = self.exports.entry(point.clone());
            let (all, _) = entry.or_insert_with(|| (list().unwrap_or_default(), boottime()));
            all.iter().filter(|export| open.contains(&export.socket)).find_map(of_export)
        })
    }
}
