//! Returns a VM that exists to a backup.
//!
//! ```text
//! check -> snapshot -> mark the disks -> check again -> data -> state -> define -> unmark
//! ```
//!
//! Invariants:
//! - A disk is overwritten only if a snapshot of its VM has its present state, and it is marked.
//! - No VM starts with a marked disk, and the mark names that snapshot. So after a crash the
//!   restore can be repeated, or undone by a rollback.
//! - A disk that the restore creates has a mark of its own. Only such a disk is ever deleted.

use std::collections::BTreeMap;

use anyhow::{Context, Result};
use lunfs_api::request;
use lunfs_cli::vm_output::RestoredVm;
use lunfs_client::disk::Disk;
use lunfs_client::failure::{refusal, refuse, require};
use lunfs_client::terminal::out::errln;
use lunfs_format::xattr::{ROLLBACK_XATTR, VM_XATTR};
use lunfs_mover::plan::{OF_VM, id_of};
use lunfs_mover::{points, traits};
use lunfs_paths::series;
use lunfs_rules::disk_state::Operation;
use lunfs_sys::random_bytes;
use lunfs_sys::text::{decode, encode};
use lunfs_vm::libvirt::Xml;
use lunfs_vm::proxmox::Proxmox;
use lunfs_vm::proxmox::config::{Config, VmCopy};
use lunfs_vm::records::{owners, upkeep};
use lunfs_vm::{
    BEFORE_RESTORE, CREATED, Hypervisor as _, Identity, NewVm, Outcome, Pause, existing, proxmox,
};

use crate::managed::Managed;
use crate::saved_vm::SavedVm;
use crate::source::Source;
use crate::stored::Stored;
use crate::vm::new_domain::is_free;
use crate::vm::rollback::{self, set_marks};
use crate::vm::snapshots::{self, has_snapshot};
use crate::vm_files::{self, is_shared};
use crate::{placement, power};

use super::{Restore, old_path, prepared};

/// The names that are tried for a new disk.
const NAMES_MAX: u32 = 100;

/// What becomes of a disk of the VM.
#[derive(PartialEq, Eq)]
enum Fate {
    /// It is shared with other VMs, and stays as it is.
    Kept,
    /// It gets the contents of the backup, after a rollback to this snapshot which has them.
    Overwritten(Option<String>),
    /// It is new.
    Created,
}

/// What a VM gets.
#[derive(Default)]
struct Plan {
    /// One for each disk of the backup.
    disks: Vec<Disk>,
    fates: Vec<Fate>,
    /// The present disks in whose places it gets new ones.
    replaced: Vec<Disk>,
    definition: String,
    states: Vec<rollback::State>,
}

impl Plan {
    /// Gives the VM its state and its definition.
    fn install(&self, managed: &Managed, has_snapshot: bool) -> Result<()> {
        let name = &managed.vm.name;
        if managed.vm.vmid.is_none() && !self.replaced.is_empty() {
            // Before the definition: after a crash in between, its snapshots would be hidden.
            managed.add_former_disks(&Vec::from_iter(&self.replaced))?;
        }
        for state in &self.states {
            let path = encode(&state.path);
            if !has_snapshot && state.path.try_exists()? {
                let copy = format!("{path}.{BEFORE_RESTORE}{}", lunfs_sys::now_ms());
                placement::replace(&copy, &std::fs::read(&state.path)?)?;
                errln!("{copy} has its state until now");
            }
            state.write().with_context(|| format!("cannot write {path}"))?;
        }
        let new =
            NewVm { name: name.clone(), definition: self.definition.clone(), ..NewVm::default() };
        lunfs_vm::install(&new, Identity::Same, managed.lock.as_ref().ok())?;
        if managed.ha.is_some() {
            power::redefine(name)?;
        }
        Ok(())
    }
}

/// The snapshot that has the state of a VM before its restore.
struct Before {
    name: String,
    /// On each disk.
    full_name: String,
    /// It does not exist yet.
    is_new: bool,
}

/// The snapshot that a backup has read, if the disk still has it, and without known damage.
fn snapshot_of(stored: &Stored, disk: &Disk) -> Result<Option<String>> {
    let Some(lineage) = disk.lineage()? else { return Ok(None) };
    let mut versions = disk.history()?.versions.into_iter();
    let same = versions.find(|version| id_of(&lineage, version) == stored.version);
    let is_sound = |name: &String| disk.check_data(Operation::ReadSnapshot, Some(name)).is_ok();
    Ok(same.map(|version| version.name).filter(is_sound))
}

/// The disks that a VM writes and that can have snapshots. Any other is not overwritten.
fn present_disks(managed: &Managed) -> Vec<(Disk, Stored)> {
    let drives = managed.files().filter(|file| file.is_written);
    drives.filter_map(|drive| vm_files::find(&managed.vm, drive).ok()).collect()
}

impl Before {
    /// That of an unfinished restore or rollback, or else one with a free name.
    fn choose(managed: &Managed, disks: &[(Disk, Stored)]) -> Result<Before> {
        let prefix = if managed.vm.vmid.is_some() { "" } else { OF_VM };
        let named =
            |name: String, is_new| Before { full_name: format!("{prefix}{name}"), name, is_new };
        for (disk, _) in disks {
            if let Some(mark) = disk.xattr(ROLLBACK_XATTR)? {
                return Ok(named(String::from_utf8(mark)?.trim_end_matches(CREATED).into(), false));
            }
        }
        let mut time = jiff::Timestamp::now();
        loop {
            let before = named(format!("{BEFORE_RESTORE}{}", time.strftime("%Y%m%d-%H%M%S")), true);
            let mut is_taken = false;
            for disk in disks.iter().map(|(disk, _)| disk).chain(&managed.former_disks()?) {
                is_taken |= has_snapshot(disk, &before.full_name)?;
            }
            if !is_taken {
                return Ok(before);
            }
            time += jiff::SignedDuration::from_secs(1);
        }
    }

    /// Whether an earlier attempt has created a disk.
    fn has_left(&self, disk: &Disk) -> Result<bool> {
        Ok(disk.xattr(ROLLBACK_XATTR)? == Some(format!("{}{CREATED}", self.name).into()))
    }

    /// Whether it has all of a disk that is of value. Without its mark, a VM may have written that
    /// since an earlier attempt.
    fn covers(&self, disk: &Disk) -> Result<bool> {
        let is_marked = disk.xattr(ROLLBACK_XATTR)?.is_some_and(|it| it == self.name.as_bytes());
        Ok((self.is_new || is_marked) && has_snapshot(disk, &self.full_name)?)
    }

    /// Takes it of these disks.
    fn take(&self, managed: &Managed, own: &[(Disk, Stored)]) -> Result<()> {
        if own.is_empty() || !self.is_new {
            return Ok(());
        }
        if let Some(vmid) = managed.vm.vmid {
            // It takes none of a template, or of a VM with a drive that is missing or has none.
            if let Err(why) = proxmox::snapshot(vmid, &self.name) {
                errln!("it gets new disks, and keeps the present ones as unused: {why:#}");
            }
            return Ok(());
        }
        let (disks, names) = own.iter().cloned().unzip();
        let source = Source { disks, names, vm: None, extras: vm_files::Extras::default() };
        snapshots::create_of(managed, source, &self.name).map(drop)
    }
}

impl Restore<'_> {
    /// A new disk for a VM that exists, at its old path if that is free.
    fn new_disk(
        &self,
        managed: &Managed,
        stored: &Stored,
        before: &Before,
        taken: &[Disk],
    ) -> Result<Disk> {
        let mut first = old_path(stored);
        if let Some(dir) = self.to {
            first = dir.join(first.file_name().unwrap_or_default());
        }
        let stem = encode(first.file_stem().unwrap_or_default());
        let end = first.extension().map(|end| format!(".{}", encode(end))).unwrap_or_default();
        for number in 1..NAMES_MAX {
            let path = match number {
                1 => first.clone(),
                _ => first.with_file_name(decode(&format!("{stem}-{number}{end}"))),
            };
            if taken.iter().any(|disk| series::is_same(&disk.shown(), &encode(&path))) {
                continue;
            }
            if let Some(real) = existing(&path)?
                && let Some(found) = Disk::named_if_mounted(&real)?
                && owners::of(&real)?.is_some_and(|owner| owner == managed.uuid())
                && before.has_left(&found)?
            {
                upkeep::delete_file(&real)?;
            }
            if is_free(&path)? && managed.others()?.is_unnamed(&path) {
                return prepared(&path, stored);
            }
        }
        refuse!(Exists, "all names for {} are taken; give a directory with --to", stored.path)
    }

    /// Chooses the disks.
    fn plan(&self, managed: &Managed, before: &Before) -> Result<Plan> {
        let mut present = Vec::from_iter(present_disks(managed).into_iter().map(|(disk, _)| disk));
        let mut disks = Vec::new();
        let mut fates = Vec::new();
        let mut replaced = Vec::new();
        for stored in &self.saved.disks {
            let mut candidates = Vec::new();
            for (index, disk) in present.iter().enumerate() {
                let is_in_place = series::is_same(&disk.shown(), &stored.path);
                if disk.serial()? == stored.serial || stored.serial.is_empty() && is_in_place {
                    candidates.push((is_in_place, index));
                }
            }
            let found = candidates.into_iter().max().map(|(_, index)| present.remove(index));
            let fate = match &found {
                Some(disk) if before.has_left(disk)? => {
                    upkeep::delete_file(decode(&disk.shown()).as_ref())?;
                    Fate::Created
                }
                Some(disk) if is_shared(disk)? => Fate::Kept,
                Some(disk) => match snapshot_of(stored, disk)? {
                    same if before.covers(disk)? && (same.is_some() || !self.is_instant) => {
                        Fate::Overwritten(same)
                    }
                    _ => {
                        replaced.push(disk.clone());
                        Fate::Created
                    }
                },
                None => Fate::Created,
            };
            disks.push(match found {
                Some(disk) if fate != Fate::Created => disk,
                _ => self.new_disk(managed, stored, before, &disks)?,
            });
            fates.push(fate);
        }
        Ok(Plan { disks, fates, replaced, ..Plan::default() })
    }

    /// The configuration of the backup on these disks, for a VM of Proxmox VE that exists.
    fn config(&self, saved: &SavedVm, vmid: u32, disks: &[Disk]) -> Result<String> {
        let now = proxmox::read_config(vmid)?;
        let drives = proxmox::files(&now)?;
        let mut volumes = BTreeMap::new();
        for (stored, disk) in self.saved.disks.iter().zip(disks) {
            let is_same = |path: &str| {
                existing(path.as_ref())
                    .is_ok_and(|real| real.is_some_and(|real| encode(real) == disk.shown()))
            };
            let volume = match drives.iter().find(|drive| drive.path().is_some_and(is_same)) {
                Some(drive) => drive.place(),
                None => proxmox::volume_of(&disk.shown())?,
            };
            volumes.insert(stored.named.clone().unwrap_or_default(), volume);
        }
        // A drive that the backup has left out stays as it is.
        let mut unused = Vec::new();
        let in_backup = Vec::from_iter(Config(saved.text()?).drives().map(|drive| drive.key));
        for drive in drives.iter().filter(|drive| drive.is_written) {
            if volumes.values().any(|volume| *volume == drive.place()) {
                continue;
            }
            if in_backup.contains(&&*drive.key) && !volumes.contains_key(&drive.key) {
                volumes.insert(drive.key.clone(), drive.place());
            } else if drive.stored_as.is_some() && !drive.is_excluded {
                unused.push(drive.place());
            }
        }
        let generation = u128::from_le_bytes(random_bytes());
        let copy = VmCopy { vmid, volumes: &volumes, generation, is_beside: false };
        Ok(Config(saved.text()?).of_copy(&copy) + &Config(&now).lines_for_successor(&unused))
    }

    /// Returns a stopped VM to its backup. It keeps its snapshots, its HA and its name.
    pub fn in_place(&self, mut managed: Managed) -> Result<RestoredVm> {
        let vm = &managed.vm.name.clone();
        let unchanged = || format!("{vm} was not restored");
        managed.ensure_at_this_site().with_context(unchanged)?;
        managed.ensure_stopped()?;
        match managed.vm.vmid {
            Some(_) => Config(&managed.vm.definition).ensure_replaceable(),
            None => managed
                .ensure_not_elsewhere()
                .and_then(|()| managed.ensure_current_state())
                .and_then(|()| managed.fetch()),
        }
        .with_context(unchanged)?;
        let managed = &managed;
        managed.lock.as_ref().map_err(|why| refusal!(Busy, "{why:#}"))?.admit_manager()?;
        let mut own = Vec::new();
        for (disk, stored) in present_disks(managed) {
            if !is_shared(&disk)? {
                own.push((disk, stored));
            }
        }
        let disks = Vec::from_iter(own.iter().map(|(disk, _)| disk.clone()));
        rollback::ensure_own(managed, &disks, &[]).with_context(unchanged)?;
        let before = Before::choose(managed, &own)?;
        before.take(managed, &own).with_context(unchanged)?;
        if managed.vm.vmid.is_none() {
            return self.after_snapshot(managed, &disks, before);
        }
        // A snapshot or a clone by Proxmox VE would have disks that are partly restored.
        if let Outcome::Refused(why) = Proxmox.pause(vm, Pause::Tasks)? {
            refuse!(Busy, "{}: {why}", unchanged());
        }
        // After a success, the new configuration has no lock.
        self.after_snapshot(managed, &disks, before)
            .inspect_err(|_| drop(Proxmox.resume(vm, Pause::Tasks)))
    }

    /// Chooses the disks, the definition and the state, and changes nothing of value.
    fn prepare(&self, managed: &Managed, before: &Before) -> Result<Plan> {
        let mut plan = self.plan(managed, before)?;
        let saved = &self.startable()?;
        if let Some(vmid) = managed.vm.vmid {
            plan.definition = self.config(saved, vmid, &plan.disks)?;
        } else {
            plan.definition = rollback::definition(managed, &plan.disks, saved)?;
            plan.states = rollback::states(&plan.definition, saved)?;
            rollback::ensure_own(managed, &[], &plan.states)?;
        }
        let mut written = Vec::new();
        for ((stored, disk), fate) in self.saved.disks.iter().zip(&plan.disks).zip(&plan.fates) {
            if matches!(fate, Fate::Overwritten(None) | Fate::Created) && !self.is_instant {
                written.push((stored, disk));
            }
        }
        self.data.ensure_room(&written)?;
        if self.to.is_some() && !plan.fates.contains(&Fate::Created) {
            errln!("its disks stay where they are: --to is only for new ones");
        }
        Ok(plan)
    }

    fn after_snapshot(
        &self,
        managed: &Managed,
        own: &[Disk],
        before: Before,
    ) -> Result<RestoredVm> {
        let vm = &managed.vm.name;
        let unchanged = || format!("{vm} was not restored");
        let mut marked = Vec::new();
        let mut is_covered = true;
        for disk in own {
            match before.covers(disk)? {
                true => marked.push(disk.clone()),
                false => is_covered &= before.has_left(disk)?,
            }
        }
        let mut snapshot = None;
        if is_covered && !marked.is_empty() {
            snapshot = Some(before.name.clone());
        }
        let plan = self.prepare(managed, &before).with_context(unchanged)?;
        let check = || {
            managed.ensure_stopped()?;
            marked.iter().try_for_each(|disk| disk.check(Operation::Rollback))
        };
        if let Err(why) = set_marks(&marked, Some(&before.name)).and_then(|()| check()) {
            if before.is_new {
                set_marks(&marked, None)?;
            }
            return Err(why.context(unchanged()));
        }
        let complete = || {
            let created = self.write_disks(&plan.disks, &plan.fates, managed.uuid(), &before)?;
            plan.install(managed, snapshot.is_some())?;
            // Before the marks go: a crash in between must not undo the work on one volume.
            points::sync(&plan.disks)?;
            set_marks(&created, None)?;
            set_marks(&marked, None)
        };
        complete().with_context(|| {
            let undo =
                snapshot.iter().map(|name| format!(", or a rollback to its snapshot {name}"));
            let undo = String::from_iter(undo);
            format!("the restore of {vm} is unfinished: it needs the same command again{undo}")
        })?;
        plan.disks.iter().filter_map(traits::become_thick).for_each(|why| errln!("{why}"));
        let files = match managed.vm.vmid {
            Some(_) => proxmox::files(&plan.definition)?,
            None => Xml::parse(&plan.definition)?.files(),
        };
        let kept =
            Vec::from_iter(files.iter().filter_map(|file| file.existing().ok()?).map(encode));
        let mut detached = Vec::from_iter(own.iter().map(Disk::shown));
        detached.retain(|path| !kept.contains(path));
        let disks = plan.disks.iter().map(Disk::shown).collect();
        Ok(RestoredVm { name: vm.clone(), disks, snapshot, detached, ..RestoredVm::default() })
    }

    /// Gives the disks the contents of the backup. Returns the new ones, which are marked.
    fn write_disks(
        &self,
        disks: &[Disk],
        fates: &[Fate],
        uuid: &str,
        before: &Before,
    ) -> Result<Vec<Disk>> {
        let mut new = Vec::new();
        for ((stored, disk), fate) in self.saved.disks.iter().zip(disks).zip(fates) {
            match fate {
                Fate::Kept => errln!(
                    "{} is shared with other VMs, and stays as it is. To restore it too, stop \
                     them, move it aside, and repeat the command",
                    disk.shown()
                ),
                Fate::Created => new.push((stored, disk)),
                Fate::Overwritten(same) => {
                    require!(before.covers(disk)?, Failed, "the snapshot {} is gone", before.name);
                    if let Some(name) = same.clone() {
                        disk.call(request::Rollback { path: disk.path(), name })?;
                    }
                    if !self.is_instant {
                        self.data.overwrite(stored, disk)?;
                    }
                }
            }
        }
        self.data.create(
            &new,
            &[(VM_XATTR, uuid), (ROLLBACK_XATTR, &format!("{}{CREATED}", before.name))],
        )?;
        Ok(new.into_iter().map(|(_, disk)| disk.clone()).collect())
    }
}
