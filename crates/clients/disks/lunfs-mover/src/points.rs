//! Recovery points: numbered records of the snapshots that the disks of a VM have of one instant.
//!
//! Each disk stores the record in an attribute that is named after the snapshot, and the first disk
//! also stores the VM's definition. So a point follows its disks through renames and moves, and
//! ends with its snapshots. The *head* of a replica names the snapshot that stands for it.
//! A snapshot of `lunfs vm snapshot` has the same record, but its number means nothing.
//!
//! Invariants:
//! - A record is written only after all its disks have the snapshot, and after the definition.
//! - A head is set only after all those records are durable.

use anyhow::{Context, Result};
use lunfs_api::request;
use lunfs_api::transfer::Version;
use lunfs_client::disk::Disk;
use lunfs_format::xattr::{
    DEFINITION_XATTR, ORIGINAL_XATTR, POINT_XATTR, ROLLBACK_XATTR, TOGETHER_XATTR, VM_XATTR,
};
use serde::{Deserialize, Serialize};

use crate::plan::{OF_VM, REPLICATED, digest};

/// The bytes of a definition in one attribute.
const PART: usize = 32 << 10;

/// The record of a recovery point.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Point {
    /// The same on all its disks, and on no others.
    pub id: String,
    /// Greater than that of each earlier point of its VM at this site.
    pub number: u64,
    /// The name of its snapshot on each disk.
    pub snapshot: String,
    /// The paths that its disks had, for people.
    pub disks: Vec<String>,
    /// Which of them has this record.
    pub index: usize,
    /// Its VM, unless the disks were sent without one.
    pub vm: Option<VmName>,
    /// The files that were not sent, and without which the VM cannot start at this site.
    pub lacks: Vec<String>,
    /// At the site that has taken the snapshot: the machine that had the VM. Only 0.7.0 reads it.
    pub machine: Option<String>,
    /// The sender has deleted the VM after this point.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_deleted: bool,
}

/// Identifies a VM.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(default)]
pub struct VmName {
    /// The name of a domain, or `vm/ID`.
    pub name: String,
    /// Tells it from another VM of that name.
    pub uuid: Option<String>,
}

impl VmName {
    /// What stays the same through its renames. Proxmox VE lets several VMs have one UUID.
    pub fn identity(&self) -> VmName {
        let has_own_uuid = self.uuid.is_some() && !self.name.contains('/');
        let name = if has_own_uuid { "" } else { &self.name };
        VmName { name: name.into(), uuid: self.uuid.clone() }
    }
}

impl Point {
    /// Whether it is one of this VM, under any name.
    pub fn is_of(&self, vm: &VmName) -> bool {
        self.vm.as_ref().is_some_and(|own| own.identity() == vm.identity())
    }
}

/// A point that is to be added.
#[derive(Default)]
pub struct NewPoint<'a> {
    /// As in [`Point`].
    pub snapshot: &'a str,
    /// As in [`Point`].
    pub vm: Option<VmName>,
    /// As in [`Point`].
    pub lacks: Vec<String>,
    /// As in [`Point`].
    pub machine: Option<String>,
    /// What [`definition`] will return.
    pub definition: Vec<u8>,
    /// The greatest number that its VM has on other disks.
    pub after: u64,
}

fn may_have_record(snapshot: &str) -> bool {
    snapshot.starts_with(REPLICATED) || snapshot.starts_with(OF_VM)
}

fn record_name(snapshot: &str) -> Vec<u8> {
    [POINT_XATTR, digest(snapshot).as_bytes()].concat()
}

fn part_name(snapshot: &str, index: usize) -> Vec<u8> {
    [DEFINITION_XATTR, format!("{}.{index}", digest(snapshot)).as_bytes()].concat()
}

/// The record of a snapshot, if that is part of a point.
pub fn of(disk: &Disk, snapshot: &str) -> Result<Option<Point>> {
    if !may_have_record(snapshot) {
        return Ok(None);
    }
    let stored = disk.xattr(&record_name(snapshot))?.map(|value| serde_json::from_slice(&value));
    stored.transpose().with_context(|| {
        format!(
            "the recovery point of {}@{snapshot} is invalid: delete that snapshot",
            disk.shown()
        )
    })
}

/// The snapshots of a disk with their records: first those without one, and then the points by
/// their numbers, whatever the clocks have said.
pub fn in_order(disk: &Disk) -> Result<Vec<(Version, Option<Point>)>> {
    let with_point = |version: Version| match version.name.starts_with(REPLICATED) {
        true => of(disk, &version.name).map(|point| (version, point)),
        false => Ok((version, None)),
    };
    let mut all =
        disk.history()?.versions.into_iter().map(with_point).collect::<Result<Vec<_>>>()?;
    all.sort_by_key(|(_, point)| point.as_ref().map(|point| point.number));
    Ok(all)
}

/// The point of a disk that has the greatest number.
pub fn last(disk: &Disk) -> Result<Option<Point>> {
    Ok(in_order(disk)?.pop().and_then(|(_, point)| point))
}

/// The ID of the point that exactly these disks, in this order, would have of a snapshot.
pub fn id_for(disks: &[Disk], snapshot: &str) -> Result<String> {
    let ids = disks.iter().map(|disk| Ok(disk.history()?.id)).collect::<Result<Vec<_>>>()?;
    Ok(digest(&format!("{} {snapshot}", ids.join(" "))))
}

/// Adds a point after all others of these disks, which all have its snapshot. Returns its number.
pub fn add(disks: &[Disk], new: NewPoint<'_>) -> Result<u64> {
    let NewPoint { snapshot, vm, lacks, machine, definition, mut after } = new;
    assert!(may_have_record(snapshot), "nothing would read the record of {snapshot}");
    for disk in disks {
        disk.version(snapshot)?;
        let others = in_order(disk)?.into_iter().filter(|(version, _)| version.name != snapshot);
        after = others.filter_map(|(_, point)| Some(point?.number)).fold(after, u64::max);
    }
    let first = disks.first().context("a recovery point needs a disk")?;
    set_definition(first, snapshot, &definition)?;
    let mut point = Point {
        id: id_for(disks, snapshot)?,
        number: after.saturating_add(1),
        snapshot: snapshot.into(),
        disks: disks.iter().map(Disk::shown).collect(),
        index: 0,
        vm,
        lacks,
        machine,
        is_deleted: false,
    };
    for disk in disks {
        disk.set_xattr(&record_name(snapshot), Some(&serde_json::to_vec(&point)?))?;
        point.index += 1;
    }
    Ok(point.number)
}

/// Notes that the VM of a disk's point was deleted at the sender, durably.
pub fn mark_deleted(disk: &Disk, point: Point) -> Result<()> {
    let marked = Point { is_deleted: true, ..point };
    disk.set_xattr(&record_name(&marked.snapshot), Some(&serde_json::to_vec(&marked)?))?;
    sync(std::slice::from_ref(disk))
}

/// Makes the attributes of these disks durable.
pub fn sync(disks: &[Disk]) -> Result<()> {
    let mut on_each_mount = Vec::from_iter(disks);
    on_each_mount.dedup_by_key(|disk| disk.mount.device);
    on_each_mount.iter().try_for_each(|disk| disk.call(request::Sync).map(drop))
}

/// The definition of a point's VM, from its first disk. It is empty if the point has no VM.
pub fn definition(first: &Disk, snapshot: &str) -> Result<Vec<u8>> {
    let parts = (0..).map_while(|index| first.xattr(&part_name(snapshot, index)).transpose());
    Ok(parts.collect::<Result<Vec<_>>>()?.concat())
}

fn set_definition(disk: &Disk, snapshot: &str, bytes: &[u8]) -> Result<()> {
    let old = definition(disk, snapshot)?;
    if old == bytes {
        return Ok(());
    }
    // The last part first: after a crash in between, the others can still be found.
    for index in (0..old.len().div_ceil(PART)).rev() {
        disk.set_xattr(&part_name(snapshot, index), None)?;
    }
    let mut parts = bytes.chunks(PART).enumerate();
    parts.try_for_each(|(index, part)| disk.set_xattr(&part_name(snapshot, index), Some(part)))
}

/// The name of the snapshot that stands for a replica of `lunfs replicate`. It is empty before the
/// first point. Version 0.6.0 stores it only if the VM has several disks.
pub fn head(disk: &Disk) -> Result<Option<String>> {
    Ok(disk.xattr(TOGETHER_XATTR)?.map(|name| String::from_utf8_lossy(&name).into()))
}

/// The point that the head of a disk names, if any.
pub fn at_head(disk: &Disk) -> Result<Option<Point>> {
    head(disk)?.map_or(Ok(None), |snapshot| of(disk, &snapshot))
}

/// Sets the heads of disks, durably.
pub fn set_heads(disks: &[Disk], snapshot: &str) -> Result<()> {
    // First: after a crash in between, no head names a point whose record another volume has lost.
    sync(disks)?;
    disks.iter().try_for_each(|disk| disk.set_xattr(TOGETHER_XATTR, Some(snapshot.as_bytes())))?;
    sync(disks)
}

/// Removes the record and the definition of a snapshot that was deleted.
pub fn forget(disk: &Disk, snapshot: &str) -> Result<()> {
    if !may_have_record(snapshot) {
        return Ok(());
    }
    disk.set_xattr(&record_name(snapshot), None)?;
    set_definition(disk, snapshot, &[])
}

/// Gives the target of a move the points of its snapshots, and what else replication has stored.
pub(crate) fn carry(source: &Disk, target: &Disk) -> Result<()> {
    let copy = |name: &[u8]| target.set_xattr(name, source.xattr(name)?.as_deref());
    for Version { name, .. } in target.history()?.versions {
        if of(source, &name)?.is_some() {
            set_definition(target, &name, &definition(source, &name)?)?;
            copy(&record_name(&name))?;
        }
    }
    copy(ORIGINAL_XATTR)?;
    copy(ROLLBACK_XATTR)?;
    copy(TOGETHER_XATTR)?;
    copy(VM_XATTR)?;
    // Before the move commits: after a crash in between, only the old disk would have them.
    target.call(request::Sync).map(drop)
}
