//! `lunfs vm snapshot rollback`.
//!
//! ```text
//! check -> mark the disks -> check again -> define -> roll the disks back -> state -> unmark
//! ```
//!
//! Invariants:
//! - Nothing changes before all marks are durable, and they stay until all changes are.
//! - libvirt's hook, backups, replication, snapshots and clones refuse a VM with a marked disk. So
//!   nothing sees a VM that is partly rolled back, and repeating the command completes it.
//! - The hook starts the exports and then reads the marks. This sets the marks and then looks for
//!   exports. Whichever comes second sees the other.
//! - If the snapshot has none of the present disks, the record takes the place of the marks.

use std::fs;
use std::io::Write as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::PathBuf;

use anyhow::{Context, Result};
use lunfs_api::request;
use lunfs_cli::vm::NamedSnapshot;
use lunfs_cli::vm_output::RolledBack;
use lunfs_client::disk::Disk;
use lunfs_client::failure::{is_refused_by, refuse, require};
use lunfs_client::terminal::out::errln;
use lunfs_format::xattr::ROLLBACK_XATTR;
use lunfs_mover::points;
use lunfs_paths::series;
use lunfs_rules::advice;
use lunfs_rules::disk_state::{Condition, Operation};
use lunfs_sys::text::{decode, encode};
use lunfs_sys::{FILE_EXPORTS, random_bytes};
use lunfs_vm::libvirt::copy::{NewFiles, StatePaths};
use lunfs_vm::libvirt::state::{give_to_swtpm, tpm_as_file};
use lunfs_vm::libvirt::{Libvirt, TpmState, Xml};
use lunfs_vm::proxmox::Task;
use lunfs_vm::{Attachment, File, Hypervisor as _, Identity, NewVm, Role, ensure_settled};

use super::snapshots::Snapshot;
use crate::managed::{Access, Managed, has_local_state};
use crate::saved_vm::SavedVm;
use crate::stored::{NVRAM, TPM};
use crate::vm_files::is_shared;
use crate::{placement, power};

/// UEFI variables or a TPM as they are to be.
pub struct State {
    role: Role,
    pub path: PathBuf,
    bytes: Vec<u8>,
}

/// The path of a file as its domain has it.
fn as_named(file: &File) -> Option<String> {
    let export = if matches!(file.attachment, Attachment::Export(_)) { FILE_EXPORTS } else { "" };
    Some(format!("{export}{}", file.path()?))
}

/// A definition without the drives that it writes, except those for which `is_kept` holds.
pub fn without_lost(text: &str, is_kept: impl Fn(&File) -> Result<bool>) -> Result<String> {
    let xml = Xml::parse(text)?;
    let mut lost = Vec::new();
    for file in xml.files() {
        if file.is_written && !is_kept(&file)? {
            require!(
                file.role == Role::Disk,
                Unsupported,
                "it had a SCSI device then that it lacks now"
            );
            errln!("its former drive {} stays detached, since it was left out", file.key);
            lost.push(file.key);
        }
    }
    Ok(xml.without_drives(&Vec::from_iter(lost.iter().map(String::as_str))))
}

/// A saved definition on these disks, with the name and the paths that the VM has now.
pub fn definition(managed: &Managed, on: &[Disk], saved: &SavedVm) -> Result<String> {
    let drives = managed.drives()?;
    let mut disks = Vec::new();
    for (stored, disk) in saved.disks.iter().zip(on) {
        let drive = drives.iter().find(|(_, other)| other.shown() == disk.shown());
        let named = drive.and_then(|(file, _)| file.path()).map(String::from);
        disks.push(placement::in_place_of(stored, named.unwrap_or_else(|| disk.shown())));
    }
    let own = Vec::from_iter(disks.iter().map(|disk| disk.path.clone()));
    let files = NewFiles { disks, variables: None, tpm: None, keeps_shared: true };
    let text = Xml::parse(saved.text()?)?.of_copy(&files);
    // A disk that the snapshot has left out may belong to another VM by now.
    let text = without_lost(&text, |file| {
        let is_same = |now: &File| {
            now.attachment == file.attachment || now.path().is_some() && now.path() == file.path()
        };
        let is_own = file.path().is_some_and(|path| own.iter().any(|own| own == path));
        Ok(is_own || managed.files().any(is_same))
    })?;
    let current = |role| managed.files().find(|file| file.role == role).and_then(as_named);
    let is_in_file = Xml::parse(&managed.vm.definition)?.tpm_state() == Some(TpmState::File);
    let tpm = current(Role::Tpm).filter(|_| is_in_file);
    let text =
        Xml::parse(&text)?.with_state(&StatePaths { variables: current(Role::Variables), tpm });
    let text = Xml::parse(&text)?.with_name(&managed.vm.name);
    // The guest learns that it has gone back in time.
    let text = Xml::parse(&text)?.with_generation(u128::from_le_bytes(random_bytes()));
    let vm = &managed.vm.name;
    require!(
        managed.ha.is_none() || !has_local_state(&Xml::parse(&text)?.files())?,
        Unsupported,
        "{vm} had state on one machine then, which HA refuses; nothing was done. Run {remove} \
         first",
        remove = advice!("lunfs ha remove {}", vm)
    );
    Ok(text)
}

/// The state of the snapshot, for the files that a definition names.
pub fn states(text: &str, saved: &SavedVm) -> Result<Vec<State>> {
    let xml = Xml::parse(text)?;
    let mut all = Vec::new();
    for file in xml.files().iter().filter(|file| file.role.is_state()) {
        let Some(named) = file.path() else { continue };
        let key = if file.role == Role::Tpm { TPM } else { NVRAM };
        let bytes = match (file.role, saved.definition.files.get(key)) {
            (_, None) => {
                errln!("{named} stays as it is: the VM had no such state at its snapshot");
                continue;
            }
            (Role::Tpm, Some(bytes)) if xml.tpm_state() == Some(TpmState::File) => {
                tpm_as_file(bytes)?
            }
            (_, Some(bytes)) => bytes.clone(),
        };
        let path = file.existing()?.map_or_else(|| series::place(named.as_ref(), 0), Ok)?;
        all.push(State { role: file.role, path, bytes });
    }
    Ok(all)
}

impl State {
    /// Overwrites its file, which keeps its owner and needs no space.
    pub fn write(&self) -> Result<()> {
        let dir = self.path.with_file_name("");
        fs::create_dir_all(&dir)?;
        let mut options = fs::File::options();
        options.write(true).create(true).truncate(false).mode(0o600);
        let flags = rustix::fs::OFlags::NOFOLLOW.bits().cast_signed();
        let mut file = options.custom_flags(flags).open(&self.path)?;
        file.write_all(&self.bytes)?;
        file.set_len(self.bytes.len() as u64)?;
        if self.role == Role::Tpm {
            give_to_swtpm(&self.path)?;
        }
        Ok(file.sync_all().and_then(|()| fs::File::open(dir)?.sync_all())?)
    }
}

/// Fails if another VM uses a file that the rollback would change.
pub fn ensure_own(managed: &Managed, disks: &[Disk], states: &[State]) -> Result<()> {
    let users = managed.others()?;
    let of_disks = disks.iter().map(|disk| PathBuf::from(decode(&disk.shown())));
    for path in of_disks.chain(states.iter().map(|state| state.path.clone())) {
        if let Some(user) = users.user_of(&path)? {
            refuse!(Busy, "{user} uses {} too", encode(&path));
        }
    }
    Ok(())
}

/// Fails if a guest has a disk of its own, or is about to open its export.
fn ensure_no_guest(disk: &Disk) -> Result<()> {
    if is_shared(disk)? {
        return Ok(());
    }
    // An unfinished restore may have marked it, or may still fill it.
    let is_harmless = |why: &anyhow::Error| {
        is_refused_by(why, Condition::RollingBack) || is_refused_by(why, Condition::Receiving)
    };
    for operation in [Operation::Start, Operation::Rename] {
        disk.check(operation).or_else(|why| if is_harmless(&why) { Ok(()) } else { Err(why) })?;
    }
    Ok(())
}

/// While a disk has a mark, no VM starts with it.
pub fn set_marks(disks: &[Disk], name: Option<&str>) -> Result<()> {
    let value = name.map(str::as_bytes);
    disks.iter().try_for_each(|disk| disk.set_xattr(ROLLBACK_XATTR, value))?;
    points::sync(disks)
}

/// Runs the command.
pub fn run(
    NamedSnapshot { vm, name }: &NamedSnapshot,
    with_detached: bool,
    json: bool,
) -> Result<()> {
    let mut managed = Managed::for_task(vm, Task::Rollback(name), Access::Change)?;
    managed.ensure_stopped()?;
    let vm = &managed.vm.name.clone();
    let unchanged = || format!("{vm} was not rolled back");
    let snapshot = Snapshot::find(&managed, name)?;
    let disks = &snapshot.disks;
    let saved = snapshot.vm()?;
    let is_idle = managed.ensure_not_elsewhere().and_then(|()| managed.ensure_current_state());
    is_idle.and_then(|()| managed.fetch()).with_context(unchanged)?;
    let text = definition(&managed, disks, &saved).with_context(unchanged)?;
    let states = states(&text, &saved)?;
    let mut unmarked = managed.drives()?;
    if unmarked.iter().any(|(_, own)| disks.iter().any(|disk| disk.shown() == own.shown())) {
        unmarked.clear();
    }
    unmarked.retain(|(file, _)| file.is_written);
    let check_unmarked = || unmarked.iter().try_for_each(|(_, disk)| ensure_no_guest(disk));
    let check = || {
        managed.ensure_stopped()?;
        check_unmarked()?;
        disks.iter().try_for_each(|disk| disk.check(Operation::Rollback))
    };
    check().and_then(|()| ensure_own(&managed, disks, &states)).with_context(unchanged)?;
    let mut detached = managed.drives()?;
    let former = Vec::from_iter(managed.former_disks()?.iter().map(Disk::shown));
    for shown in disks.iter().map(Disk::shown) {
        require!(
            with_detached
                || former.contains(&shown)
                || detached.iter().any(|(_, own)| own.shown() == shown),
            Invalid,
            "{shown} was detached from {vm} after that snapshot, and would lose its later changes \
             too; nothing was done. --with-detached accepts that"
        );
    }
    let kept =
        Vec::from_iter(Xml::parse(&text)?.files().iter().filter_map(|file| file.existing().ok()?));
    detached.retain(|(_, disk)| kept.iter().all(|path| encode(path) != disk.shown()));
    if disks.iter().any(|disk| former.contains(&disk.shown())) {
        // First: after a crash in between, the later snapshots would be out of reach.
        managed.add_former_disks(&Vec::from_iter(detached.iter().map(|(_, disk)| disk)))?;
    }

    let was_settled = disks.iter().all(|disk| ensure_settled(Some(vm), disk).is_ok());
    let unfinished = || {
        format!(
            "the rollback of {vm} is unfinished, and the VM cannot start until {rollback} \
             succeeds",
            rollback = advice!("lunfs vm snapshot rollback {} {}", vm, name)
        )
    };
    let new = NewVm { name: vm.clone(), definition: text, ..NewVm::default() };
    let install = || lunfs_vm::install(&new, Identity::Same, managed.lock.as_ref().ok());
    let begun = set_marks(disks, Some(name)).and_then(|()| check()).and_then(|()| install());
    if let Err(why) = begun {
        // libvirt may have failed only after it has stored the definition.
        let is_same =
            || Libvirt.describe(vm).is_ok_and(|now| now.definition == managed.vm.definition);
        let is_undone = was_settled && is_same() && set_marks(disks, None).is_ok();
        return Err(why.context(if is_undone { unchanged() } else { unfinished() }));
    }
    let complete = || {
        check_unmarked()?;
        for disk in disks {
            disk.call(request::Rollback { path: disk.path(), name: snapshot.full_name.clone() })?;
        }
        for state in &states {
            state.write().with_context(|| format!("cannot write {}", encode(&state.path)))?;
        }
        if managed.ha.is_some() {
            power::redefine(vm)?;
        }
        // Before the marks go: a crash in between must not undo the rollback of one volume.
        points::sync(disks)?;
        set_marks(disks, None)
    };
    complete().with_context(unfinished)?;

    let detached = Vec::from_iter(detached.iter().map(|(_, disk)| disk.shown()));
    let mut lines = Vec::from_iter(
        detached
            .iter()
            .map(|path| format!("{vm} did not have {path} then; that disk stays, without a VM")),
    );
    lines.push(format!("{vm} is rolled back to {name}; next: {}", power::start_command(vm)?));
    super::print(json, RolledBack { snapshot: snapshot.row(&managed)?, detached }, lines);
    Ok(())
}
