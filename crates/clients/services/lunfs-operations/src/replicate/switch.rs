//! `lunfs vm switch`: hands VMs over to the site of their replicas.
//!
//! ```text
//! send -> ask whether that site can run it -> shut down -> send -> demote here -> promote there
//! ```
//!
//! Invariants:
//! - A disk is demoted only if it is unused and equals the snapshot that the other site has.
//! - That site promotes only after all disks here are demoted, so at most one can run the VM.

use std::time::Duration;

use anyhow::{Context, Result};
use lunfs_api::transfer::RoleKind;
use lunfs_api::watchlist::{self, Expectation, Routine};
use lunfs_cli::selection::Selection;
use lunfs_cli::vm::Switch;
use lunfs_cli::vm_output::{Replicated, ReplicatedSubject};
use lunfs_client::disk::Disk;
use lunfs_client::failure::{refuse, require, with_advice};
use lunfs_client::terminal::out::{self, errln, outln};
use lunfs_client::wait::poll;
use lunfs_disks::expected::Expectations;
use lunfs_ha::site::Site;
use lunfs_mover::eviction::Contender;
use lunfs_mover::{pairs, promotion};
use lunfs_paths::resolve;
use lunfs_rules::disk_state::Operation;
use lunfs_rules::pairing::Pairing;
use lunfs_vm::{Role, manager_of, proxmox};

use super::resident::Policy;
use super::sender::{Sender, Sent};
use super::site::Action;
use super::{schedule, sites};
use crate::managed::{Access, Managed};
use crate::power;
use crate::source::Source;
use crate::subjects::{Subject, Subjects};
use crate::vm_files;

/// How long the exports of a stopped VM may take to end.
const RELEASE_MAX: Duration = Duration::from_secs(15);

/// The advice once the disks are demoted.
const UNFINISHED: &str = "its disks here are replicas. Unless the other site has it now, run \
                          `lunfs vm failover` there, or else here";

/// Switches each VM, even if another one fails.
pub fn run(options: &Switch, json: bool) -> Result<()> {
    let is_id = |word: &&String| proxmox::is_node() && word.parse::<u32>().is_ok();
    let selection = Selection {
        domain: options.vms.iter().filter(|word| !is_id(word)).cloned().collect(),
        vmid: options.vms.iter().filter(is_id).flat_map(|word| word.parse()).collect(),
        all_vms: options.all,
        ..Selection::default()
    };
    schedule::prepare();
    // Without a target, a key stands for all: a timer may name other machines of the same site.
    let subjects = Subjects::of(&selection, Routine::Replication, String::new());
    let sender = Sender::new(Policy {
        destination: &options.to,
        link: &options.link,
        kept_here: 1,
        age_max: None,
        has_new_source: options.new_source,
        is_switch: true,
        is_back: false,
        sends_only_changes: false,
    });
    let mut run = Run { options, sender };
    let mut rows = Vec::new();
    for subject in &subjects.all {
        let mut row = ReplicatedSubject { name: subject.name.clone(), ..Default::default() };
        let switched = run.exclusively(subject, &subjects.key(subject), &mut row);
        row.error = switched.as_ref().err().map(|why| format!("{why:#}"));
        schedule::print(&row, json);
        if let (Ok(was_running), false) = (switched, json) {
            let state = if was_running { "runs" } else { "can be started" };
            outln!("{}: it {state} at the other site, and its disks here are replicas", row.name);
        }
        rows.push(row);
    }
    // The timer does that too.
    drop(crate::upkeep::run(sites::upkeep));
    let failed = rows.iter().filter(|row| row.error.is_some()).count();
    let all = rows.len();
    if json {
        out::json(Replicated { subjects: rows });
    }
    require!(failed == 0, Failed, "{failed} of {all} VMs could not be switched; see above");
    Ok(())
}

/// Gives this machine the current definition of a VM. Returns the volume of its workload, if it is
/// under HA.
fn fetch(name: &str) -> Result<Option<Site>> {
    if proxmox::vmid_in(name).is_some() {
        return Ok(None);
    }
    let mut managed = Managed::open(name, Access::Change)?;
    managed.fetch()?;
    Ok(managed.ha)
}

/// A failure before the demotion.
fn staying(why: anyhow::Error) -> anyhow::Error {
    with_advice(&why, "The VM stays at this site")
}

/// Tells the demoted disks who leads now. The next stream does that too, so a failure is a warning.
fn follow_successors(disks: &[Disk], claims: &[Option<Pairing>]) {
    let follow = |(disk, claim): (&Disk, &Option<Pairing>)| {
        claim.map_or(Ok(()), |claim| pairs::follow_successor(disk, claim))
    };
    let followed =
        Contender::Stream.holding(disks, || disks.iter().zip(claims).try_for_each(follow));
    followed.unwrap_or_else(|why| errln!("warning: {why:#}"));
}

/// Makes this site warn unless the other one replicates the VM back, as often as it was sent.
fn expect_streams(replicas: &[Disk], sent: &[Expectation]) {
    let age_max = sent.iter().map(|expected| Duration::from_millis(expected.age_max_ms)).min();
    for replica in replicas {
        lunfs_disks::expected::warn(lunfs_disks::expected::receiving(replica, age_max, || Ok(())));
    }
}

struct Run<'a> {
    options: &'a Switch,
    sender: Sender<'a>,
}

impl Run<'_> {
    /// Switches a VM while no timer replicates it. Returns whether it was running.
    fn exclusively(
        &mut self,
        subject: &Subject,
        key: &watchlist::Subject,
        row: &mut ReplicatedSubject,
    ) -> Result<bool> {
        let name = &subject.name;
        let ha = fetch(name)?;
        self.ensure_movable(&subject.source()?)?;
        let was_running = !manager_of(name).is_off(name)?;
        self.sender.was_running = was_running;
        let mut lists = Expectations::read();
        lists.begin(std::slice::from_ref(key), Some(u64::MAX))?;
        if let Some(other) = lists.left_out(key) {
            refuse!(Busy, "host {} is replicating it; nothing was done: try again", other.host);
        }
        let switched = self.give_up(subject, was_running, ha.as_ref(), row).and_then(|sent| {
            // After a crash before this, the timer finds the replicas.
            let left = sent.pairs.resident.iter().try_for_each(|vm| vm.leave(&self.options.to));
            lunfs_disks::expected::warn(left);
            let snapshot = sent.version.name;
            let action = Action::Promote { snapshot, is_dry_run: false, starts: was_running };
            // The other site may have promoted it all the same, so this one does not take it back.
            let reply = self.sender.ask(&sent.pairs, action).context(UNFINISHED)?;
            follow_successors(&sent.pairs.source.disks, &reply.claims);
            expect_streams(&sent.pairs.source.disks, &lists.of_subject(key));
            Ok(())
        });
        // Last, so that `status` shows a switch that was killed. This site sends to none any more.
        lunfs_disks::expected::warn(match &switched {
            Ok(()) => lists.forget(key).map(drop),
            Err(why) => lists.end(key, &Err(format!("{why:#}"))),
        });
        switched.map(|()| was_running)
    }

    /// Fails if this site has given a VM up already, or if a disk that it writes would stay here.
    fn ensure_movable(&self, source: &Source) -> Result<()> {
        for disk in &source.disks {
            let is_replica = disk.history()?.role.is_some_and(|it| it.kind == RoleKind::Replica);
            require!(!is_replica, Invalid, "{UNFINISHED}");
        }
        if self.options.without_excluded {
            return Ok(());
        }
        let files = source.vm.iter().flat_map(|vm| &vm.files);
        for drive in files.filter(|file| file.role == Role::Disk && file.is_written) {
            require!(
                !vm_files::is_left_out(drive)? && !resolve::disk(&drive.find()?)?.is_anchored()?,
                Invalid,
                "its drive {} is not replicated, and its writes would stay behind; nothing was \
                 done. --without-excluded accepts that",
                drive.key
            );
        }
        Ok(())
    }

    fn send(&mut self, subject: &Subject, row: &mut ReplicatedSubject) -> Result<Sent> {
        Ok(self.sender.send(subject, row)?.expect("this sender copies all"))
    }

    /// Sends all writes of a VM, and demotes its disks. After a failure, it runs as before.
    fn give_up(
        &mut self,
        subject: &Subject,
        is_running: bool,
        ha: Option<&Site>,
        row: &mut ReplicatedSubject,
    ) -> Result<Sent> {
        let name = &subject.name;
        let first = self.send(subject, row).map_err(staying)?;
        let snapshot = first.version.name;
        let action = Action::Promote { snapshot, is_dry_run: true, starts: false };
        self.sender.ask(&first.pairs, action).map_err(staying)?;
        if is_running {
            errln!("{name}: waiting for its guest to shut down");
            power::shut_down(name, ha, self.options.shutdown_timeout).map_err(staying)?;
        }
        let mut demote = || {
            for disk in &first.pairs.source.disks {
                let is_unused = || disk.check(Operation::Demote);
                poll(RELEASE_MAX, || is_unused().ok()).map_or_else(is_unused, Ok)?;
            }
            let last = self.send(subject, row)?;
            // A guest that has started again may have changed its UEFI variables or its TPM.
            require!(manager_of(name).is_off(name)?, Busy, "it was started meanwhile");
            promotion::demote_unchanged(&last.pairs.source.disks, &last.version.name)?;
            anyhow::Ok(last)
        };
        demote().map_err(staying).inspect_err(|_| {
            if is_running && let Err(why) = power::start(name) {
                errln!("{name}: it has not started again: {why:#}");
            }
        })
    }
}
