//! `lunfs vm snapshot`: one snapshot of all disks that only a VM writes, with the record that a
//! recovery point has.
//!
//! Invariant: a snapshot of a VM counts only if each disk that its record names has that record.
//! What a killed command leaves is listed as incomplete, and can only be deleted.

use std::collections::BTreeMap;

use anyhow::{Context, Result};
use lunfs_cli::vm::NamedSnapshot;
use lunfs_cli::vm_output::{VmSnapshot, VmSnapshots};
use lunfs_client::disk::Disk;
use lunfs_client::failure::{refuse, require};
use lunfs_client::terminal::out::{errln, yes_or_no};
use lunfs_client::terminal::table::Table;
use lunfs_mover::plan::OF_VM;
use lunfs_mover::points::{self, NewPoint, Point};
use lunfs_mover::snapshots::{self, Leaving, Mode};
use lunfs_paths::series;
use lunfs_rules::advice;
use lunfs_rules::disk_state::Operation;
use lunfs_sys::text::decode;
use lunfs_vm::proxmox::Task;
use lunfs_vm::{ensure_settled, existing};

use crate::managed::{Access, Managed};
use crate::saved_vm::SavedVm;
use crate::source::{Instant, Source};
use crate::vm_files::is_shared;

/// A snapshot of a VM, as far as it is found.
pub struct Snapshot {
    /// Its name on each disk.
    pub full_name: String,
    /// The disks that have it; if it is complete, in the order of its record.
    pub disks: Vec<Disk>,
    /// Why it cannot be used.
    defect: Option<String>,
}

pub fn has_snapshot(disk: &Disk, full_name: &str) -> Result<bool> {
    let versions = disk.find_history()?.map(|history| history.versions).unwrap_or_default();
    Ok(versions.iter().any(|version| version.name == full_name))
}

/// The disk that had this place in a snapshot: one of the VM, or else the one at its old path.
fn disk_of(point: &Point, index: usize, known: &[Disk]) -> Result<Option<Disk>> {
    let is_wanted = |disk: &Disk| {
        let is_same = |own: Point| own.id == point.id && own.index == index;
        anyhow::Ok(
            has_snapshot(disk, &point.snapshot)?
                && points::of(disk, &point.snapshot)?.is_some_and(is_same),
        )
    };
    for disk in known {
        if is_wanted(disk)? {
            return Ok(Some(disk.clone()));
        }
    }
    let Some(path) = existing(decode(&point.disks[index]).as_ref())? else { return Ok(None) };
    let (disk, _) = series::find(&path)?;
    Ok(is_wanted(&disk)?.then_some(disk))
}

impl Snapshot {
    /// Collects it from the drives of a VM. `None`: none of them has it.
    fn among(managed: &Managed, drives: &[Disk], name: &str) -> Result<Option<Snapshot>> {
        let full_name = format!("{OF_VM}{name}");
        let mut holders = Vec::new();
        let mut own = None;
        for disk in drives {
            if !has_snapshot(disk, &full_name)? {
                continue;
            }
            let point = points::of(disk, &full_name)?;
            // A disk may have come from another VM.
            let is_foreign =
                |point: &Point| point.vm.as_ref().is_none_or(|vm| vm.uuid != managed.vm.uuid);
            if !point.as_ref().is_some_and(is_foreign) {
                holders.push(disk.clone());
                own = own.or(point);
            }
        }
        let Some(point) = own else {
            let defect = Some("its creation or its deletion was interrupted".into());
            return Ok((!holders.is_empty()).then_some(Snapshot {
                full_name,
                disks: holders,
                defect,
            }));
        };
        let mut snapshot = Snapshot { full_name, disks: Vec::new(), defect: None };
        for (index, path) in point.disks.iter().enumerate() {
            match disk_of(&point, index, &holders)? {
                Some(disk) => snapshot.disks.push(disk),
                None => snapshot.defect = Some(format!("it lacks its part of {path}")),
            }
        }
        if snapshot.defect.is_some() {
            holders
                .retain(|holder| snapshot.disks.iter().all(|disk| disk.shown() != holder.shown()));
            snapshot.disks.extend(holders);
        }
        Ok(Some(snapshot))
    }

    /// Finds one that must exist.
    pub fn find(managed: &Managed, name: &str) -> Result<Snapshot> {
        let vm = &managed.vm.name;
        match Snapshot::among(managed, &disks_of(managed)?, name)? {
            Some(snapshot) => Ok(snapshot),
            None => refuse!(
                NotFound,
                "{vm} has no snapshot {name}; {list} lists them",
                list = advice!("lunfs vm snapshot list {}", vm)
            ),
        }
    }

    fn name(&self) -> &str {
        &self.full_name[OF_VM.len()..]
    }

    /// Its definition and state. Fails unless it is complete.
    pub fn vm(&self) -> Result<SavedVm> {
        if let Some(defect) = &self.defect {
            refuse!(
                Invalid,
                "the snapshot {0} is incomplete, since {defect}; nothing was done. `lunfs clone` \
                 and `lunfs snapshot rollback` can use its parts, which are called DISK@{OF_VM}{0}",
                self.name()
            );
        }
        let vm = SavedVm::of_point(&self.disks[0], &self.full_name)?;
        let vm = vm.filter(|vm| vm.disks.len() == self.disks.len());
        vm.with_context(|| format!("the snapshot {} lacks its definition", self.name()))
    }

    /// What a user is told of it.
    pub fn row(&self, managed: &Managed) -> Result<VmSnapshot> {
        Ok(VmSnapshot {
            vm: managed.vm.name.clone(),
            name: self.name().into(),
            created_ms: self.disks[0].version(&self.full_name)?.created_ms(),
            disks: self.disks.iter().map(Disk::shown).collect(),
            defect: self.defect.clone(),
            // A damaged definition must not keep it from being listed and deleted.
            frozen: self.vm().is_ok_and(|vm| vm.is_frozen),
        })
    }
}

/// The disks that may have its snapshots.
fn disks_of(managed: &Managed) -> Result<Vec<Disk>> {
    let drives = managed.drives()?.into_iter().map(|(_, disk)| disk);
    Ok(drives.chain(managed.former_disks()?).collect())
}

/// The disks of a VM that it writes, and no other VM may.
pub fn source_of(managed: &Managed) -> Result<Source> {
    let name = &managed.vm.name;
    let drives = managed.drives()?;
    let Source { disks, names, vm, extras } = Source::of(managed.vm.clone())?;
    let mut source = Source { disks: Vec::new(), names: Vec::new(), vm, extras };
    for (disk, stored) in disks.into_iter().zip(names) {
        let is_same = |other: &Disk| other.shown() == disk.shown();
        if is_shared(&disk)? {
            errln!("{name}: {} is shared, and is left out", disk.shown());
        } else if drives.iter().any(|(file, other)| file.is_written && is_same(other)) {
            source.disks.push(disk);
            source.names.push(stored);
        }
    }
    require!(!source.disks.is_empty(), Unsupported, "it writes no disk of its own");
    managed.ensure_not_elsewhere()?;
    managed.ensure_current_state()?;
    Ok(source)
}

/// Snapshots all disks of a source, and returns its VM as of then. A failure leaves no snapshot.
pub fn take(managed: &Managed, source: &Source, full_name: &str) -> Result<(SavedVm, Instant)> {
    let disks = Vec::from_iter(&source.disks);
    let mut instant = Source::snapshot_held(managed, &disks, full_name)
        .inspect_err(|_| discard(source, full_name))?;
    let definition = instant.definition.take().expect("the source is a VM");
    let is_frozen = instant.is_frozen;
    Ok((SavedVm { definition, disks: source.names.clone(), is_frozen, record: None }, instant))
}

/// Deletes the snapshot that this command has taken.
pub fn discard(source: &Source, full_name: &str) {
    for disk in &source.disks {
        if let Err(why) = snapshots::discard(disk, |version| version.name == full_name) {
            errln!("the snapshot {}@{full_name} stays: {why:#}", disk.shown());
        }
    }
}

/// Gives a VM a snapshot of the disks of a source.
pub fn create_of(managed: &Managed, source: Source, name: &str) -> Result<(Snapshot, Instant)> {
    let not_taken = || format!("no snapshot of {} was taken", managed.vm.name);
    let full_name = format!("{OF_VM}{name}");
    for disk in disks_of(managed)? {
        require!(
            !has_snapshot(&disk, &full_name)?,
            Exists,
            "{}@{full_name} exists already; nothing was done",
            disk.shown()
        );
    }
    // First: after a crash, the record of an earlier snapshot of this name would pass for its own.
    source.disks.iter().try_for_each(|disk| points::forget(disk, &full_name))?;
    points::sync(&source.disks)?;
    let (saved, instant) = take(managed, &source, &full_name).with_context(not_taken)?;
    let record = || {
        let definition = saved.encode()?;
        let new = NewPoint {
            snapshot: &full_name,
            vm: Some(saved.name()?),
            definition,
            ..NewPoint::default()
        };
        points::add(&source.disks, new).and_then(|_| points::sync(&source.disks))
    };
    record().inspect_err(|_| discard(&source, &full_name)).with_context(not_taken)?;
    Ok((Snapshot { full_name, disks: source.disks, defect: None }, instant))
}

/// Runs `lunfs vm snapshot create`.
pub fn create(NamedSnapshot { vm, name }: &NamedSnapshot, json: bool) -> Result<()> {
    let managed = Managed::for_task(vm, Task::Snapshot(name), Access::Change)?;
    let source = source_of(&managed).with_context(|| format!("no snapshot of {vm} was taken"))?;
    let (snapshot, instant) = create_of(&managed, source, name)?;
    let row = snapshot.row(&managed)?;
    let state = match (managed.is_running(), instant.is_frozen) {
        (false, _) => "",
        (true, true) => ", with frozen file systems",
        (true, false) => ", as after a power loss",
    };
    super::print(json, row, [format!("{vm} has the snapshot {name}{state}")]);
    instant.stuck.map_or(Ok(()), Err)
}

/// The snapshots of a VM, oldest first.
pub fn all_of(managed: &Managed) -> Result<Vec<VmSnapshot>> {
    let disks = disks_of(managed)?;
    let mut found = BTreeMap::new();
    for disk in &disks {
        for version in disk.find_history()?.map(|history| history.versions).unwrap_or_default() {
            let Some(name) = version.name.strip_prefix(OF_VM) else { continue };
            if !found.contains_key(name) {
                found.insert(name.to_owned(), Snapshot::among(managed, &disks, name)?);
            }
        }
    }
    let rows = found.into_values().flatten().map(|snapshot| snapshot.row(managed));
    let mut snapshots = rows.collect::<Result<Vec<_>>>()?;
    snapshots.sort_by_key(|row| row.created_ms);
    Ok(snapshots)
}

/// Runs `lunfs vm snapshot list`.
pub fn list(vm: &str, json: bool) -> Result<()> {
    let snapshots = all_of(&Managed::for_task(vm, Task::ListSnapshots, Access::Read)?)?;
    let mut table = Table::new(&["snapshot", "created", ">disks", "frozen", ""]);
    for VmSnapshot { name, created_ms, disks, defect, frozen, .. } in &snapshots {
        let created =
            jiff::Timestamp::from_millisecond((*created_ms).cast_signed())?.strftime("%F %T UTC");
        let defect = defect.as_ref().map(|why| format!("incomplete: {why}")).unwrap_or_default();
        table.add(&[name, &created, &disks.len(), &yes_or_no(Some(*frozen)), &defect]);
    }
    super::print(json, VmSnapshots { snapshots }, table.lines());
    Ok(())
}

/// Runs `lunfs vm snapshot delete`.
pub fn delete(
    NamedSnapshot { vm, name }: &NamedSnapshot,
    is_forced: bool,
    json: bool,
) -> Result<()> {
    let managed = Managed::for_task(vm, Task::DeleteSnapshot(name), Access::Change)?;
    let snapshot = Snapshot::find(&managed, name)?;
    let row = snapshot.row(&managed)?;
    let full_name = &*snapshot.full_name;
    let (mode, operation) = match is_forced {
        true => (Mode::Forced, Operation::DiscardSnapshot),
        false => (Mode::Guarded, Operation::DeleteSnapshot),
    };
    // A refusal for one disk must not cost the parts on the others.
    for disk in &snapshot.disks {
        ensure_settled(Some(vm), disk)?;
        disk.check_data(operation, Some(full_name))?;
    }
    // The VM's own disks last: after a crash in between, they still lead to the rest.
    let own = Vec::from_iter(disks_of(&managed)?.iter().map(Disk::shown));
    let mut disks = snapshot.disks.clone();
    disks.sort_by_key(|disk| own.contains(&disk.shown()));
    for disk in &disks {
        snapshots::delete(disk, &[Leaving { name: full_name, id: None }], mode, |_, deleted| {
            deleted
        })?;
    }
    let mut lines = vec![format!("the snapshot {name} of {vm} is deleted")];
    for disk in managed.former_disks()? {
        if disk.history()?.versions.iter().all(|version| !version.name.starts_with(OF_VM)) {
            let delete = advice!("lunfs disk delete {}", disk.shown());
            lines.push(format!(
                "{vm} no longer needs the disk that a restore has replaced: {delete}"
            ));
        }
    }
    super::print(json, row, lines);
    Ok(())
}
