//! The VMs that have replicas at this site, and their recovery points.
//!
//! Invariant: no point takes the place of a later one that lacks a disk, unless a user names it.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use anyhow::{Context, Result};
use lunfs_client::disk::Disk;
use lunfs_client::failure::{refuse, require};
use lunfs_mover::points::{self, Point, VmName};
use lunfs_mover::promotion;
use lunfs_vm::proxmox;

use super::lookup;

/// A replica whose head is a recovery point of a VM, or a disk that was promoted from one.
struct Member {
    disk: Disk,
    head: Point,
    lineage: Option<String>,
    is_replica: bool,
}

/// A VM that has replicas here.
pub struct Standby {
    /// Its name.
    pub vm: VmName,
    /// The disks whose heads are points of this VM.
    members: Vec<Member>,
    /// The disks of other VMs, which it may share.
    others: Vec<Disk>,
}

fn member_of(disk: &Disk) -> Result<Option<Member>> {
    let Some(head) = points::at_head(disk)?.filter(|head| head.vm.is_some()) else {
        return Ok(None);
    };
    let is_replica = disk.history()?.role.is_some();
    // A disk that was demoted since has newer data than that point.
    let is_head = || anyhow::Ok(promotion::latest(disk)?.name == head.snapshot);
    if is_replica && !is_head()? {
        return Ok(None);
    }
    Ok(Some(Member { disk: disk.clone(), head, lineage: disk.lineage()?, is_replica }))
}

/// The VMs that have a recovery point below a directory, or on any mount.
pub fn all(dir: Option<&Path>) -> Result<Vec<Standby>> {
    let mut seen = BTreeSet::new();
    let mut members = Vec::new();
    for (disk, member) in lookup::examine(lookup::disks_below(dir)?, member_of) {
        // A volume may have several mounts.
        if seen.insert(disk.history()?.id) {
            members.push(member);
        }
    }
    // This machine may also have the disks that the replicas follow.
    let replicas = members.iter().filter(|member| member.is_replica);
    let followed = BTreeSet::from_iter(replicas.map(|member| member.lineage.clone()));
    members.retain(|member| member.is_replica || !followed.contains(&member.lineage));
    let disks = Vec::from_iter(members.iter().map(|it| (it.head.vm.clone(), it.disk.clone())));
    let mut by_vm = BTreeMap::<_, Vec<_>>::new();
    for member in members {
        by_vm.entry(member.head.vm.clone().unwrap_or_default()).or_default().push(member);
    }
    let standby = |(vm, members): (VmName, _)| {
        let others = disks.iter().filter(|(other, _)| other.as_ref() != Some(&vm));
        Standby { others: others.map(|(_, disk)| disk.clone()).collect(), vm, members }
    };
    Ok(by_vm.into_iter().map(standby).collect())
}

/// The only VM with this name, ID or UUID.
pub fn named<'a>(all: &'a [Standby], word: &str) -> Result<&'a Standby> {
    let by_id = word.parse().ok().map(proxmox::name_of);
    let is_named = |Standby { vm, .. }: &&Standby| {
        vm.name == word || by_id.as_ref() == Some(&vm.name) || vm.uuid.as_deref() == Some(word)
    };
    match Vec::from_iter(all.iter().filter(is_named))[..] {
        [only] => Ok(only),
        [] => refuse!(
            NotFound,
            "it has no recovery point here; `lunfs vm failover --list` shows those that have. For \
             replicas that lunfs 0.6.0 has received last, use `lunfs disk promote`"
        ),
        _ => refuse!(
            Invalid,
            "several VMs of this name have replicas here; nothing was done: give the UUID of one, \
             from `lunfs vm failover --list`"
        ),
    }
}

impl Standby {
    fn newest(&self) -> &Point {
        let heads = self.members.iter().map(|member| &member.head);
        heads.max_by_key(|head| head.number).expect("a standby has a member")
    }

    /// Whether a failover has promoted all its disks. A disk that it has lost may still have a
    /// replica.
    pub fn is_promoted(&self) -> bool {
        let last = |is_replica| {
            let members = self.members.iter().filter(|member| member.is_replica == is_replica);
            members.map(|member| member.head.number).max()
        };
        last(true) < last(false)
    }

    /// Its recovery points, oldest first, each with one of its disks.
    pub fn points(&self) -> Result<Vec<(Point, Disk)>> {
        let mut all = BTreeMap::new();
        for Member { disk, .. } in &self.members {
            let points = points::in_order(disk)?.into_iter().filter_map(|(_, point)| point);
            // One beyond all heads may lack records, or is of this site's own earlier streams.
            let is_own = |point: &Point| {
                point.vm.as_ref() == Some(&self.vm) && point.number <= self.newest().number
            };
            let entry = |point: Point| ((point.number, point.id.clone()), (point, disk.clone()));
            all.extend(points.filter(is_own).map(entry));
        }
        Ok(all.into_values().collect())
    }

    /// The snapshot and the disks of the point with this number, or else of the last one.
    pub fn choose(&self, number: Option<u64>) -> Result<(String, Vec<Disk>)> {
        let mut lineages = BTreeSet::new();
        if let Some(twin) = self.members.iter().find(|member| !lineages.insert(&member.lineage)) {
            refuse!(
                Invalid,
                "it has several sets of replicas here, one with {}; nothing was done: choose one \
                 with --from",
                twin.disk.shown()
            );
        }
        let wanted = |number| {
            let found = self.points()?.into_iter().rfind(|(point, _)| point.number == number);
            found.map(|(point, _)| point).with_context(|| {
                format!("it has no recovery point {number}; `lunfs vm failover --list` shows all")
            })
        };
        let promoted = self.members.iter().filter(|member| !member.is_replica);
        let point = match (promoted.map(|member| &member.head).max_by_key(|it| it.number), number) {
            // A failover was interrupted, unless this is a disk that the VM has lost since.
            (Some(begun), _) if self.has_replica_of(begun)? => {
                require!(
                    number.is_none_or(|number| number == begun.number),
                    Invalid,
                    "its failover to recovery point {} has begun: repeat that",
                    begun.number
                );
                begun.clone()
            }
            (_, Some(number)) => wanted(number)?,
            (_, None) => self.newest().clone(),
        };
        Ok((point.snapshot.clone(), self.disks_of(&point)?))
    }

    fn has_replica_of(&self, point: &Point) -> Result<bool> {
        for member in self.members.iter().filter(|member| member.is_replica) {
            if points::of(&member.disk, &point.snapshot)?.is_some_and(|own| own.id == point.id) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// All disks of a point, in its order.
    fn disks_of(&self, point: &Point) -> Result<Vec<Disk>> {
        let mut found = BTreeMap::new();
        let own = self.members.iter().map(|member| &member.disk);
        for disk in own.chain(&self.others) {
            if found.len() == point.disks.len() {
                break;
            }
            if let Some(record) = points::of(disk, &point.snapshot)?.filter(|it| it.id == point.id)
            {
                found.insert(record.index, disk.clone());
            }
        }
        let disk_at = |(index, path)| {
            found.remove(&index).with_context(|| {
                format!(
                    "its recovery point {} lacks the replica {path}; nothing was done: mount that \
                     volume, or choose an earlier point with --point",
                    point.number
                )
            })
        };
        point.disks.iter().enumerate().map(disk_at).collect()
    }
}
