//! The VMs that have replicas at this site, and their recovery points.
//!
//! Invariant: no point takes the place of later data, unless a user names it.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use anyhow::{Context, Result};
use lunfs_client::disk::Disk;
use lunfs_client::failure::{refuse, require};
use lunfs_format::xattr::SHARED_XATTR;
use lunfs_mover::points::{self, Point, VmName};
use lunfs_mover::promotion;
use lunfs_vm::proxmox;

use super::lookup;

/// What a disk with recovery points is now.
#[derive(Clone, Copy, PartialEq, Eq)]
enum State {
    /// A replica, for which its head stands.
    Replica,
    /// A replica with later data than its points: it was demoted, or 0.6.0 has received it last.
    Beyond,
    /// An ordinary disk, which was promoted from its head.
    Promoted,
}

/// A disk that has recovery points of a VM.
#[derive(Clone)]
struct Member {
    disk: Disk,
    state: State,
    /// Its head, or with [`State::Beyond`] its last point.
    head: Point,
    /// The greatest number of its points.
    last: u64,
    lineage: Option<String>,
}

/// A VM that has replicas here.
#[derive(Clone)]
pub struct Standby {
    /// Its name.
    pub vm: VmName,
    members: Vec<Member>,
    /// The disks whose heads are points of other VMs.
    others: Vec<Disk>,
}

/// What a site has.
pub struct Inventory {
    /// The VMs.
    pub vms: Vec<Standby>,
    /// The replicas that have no point of a VM.
    pub loose: Vec<Disk>,
    /// The number of disks that could not be examined.
    pub unknown: usize,
}

fn member_of(disk: &Disk) -> Result<Option<Member>> {
    let Some(head) = points::head(disk)?.or(disk.history()?.role.map(|_| String::new())) else {
        return Ok(None);
    };
    let Some(last) = points::last(disk)? else { return Ok(None) };
    let number = last.number;
    let (state, head) = match (points::of(disk, &head)?, disk.history()?.role) {
        (Some(head), None) => (State::Promoted, head),
        (None, None) => return Ok(None),
        (Some(head), Some(_)) if promotion::latest(disk)?.name == head.snapshot => {
            (State::Replica, head)
        }
        (_, Some(_)) => (State::Beyond, last),
    };
    let member = Member { disk: disk.clone(), state, head, last: number, lineage: disk.lineage()? };
    Ok(Some(member).filter(|member| member.head.vm.is_some()))
}

/// Examines the disks below a directory, or those of all mounts.
pub fn take(dir: Option<&Path>) -> Result<Inventory> {
    let read = |disk: &Disk| Ok(Some((disk.history()?, member_of(disk)?)));
    let examined = lookup::examine(lookup::disks_below(dir)?, read);
    let mut seen = BTreeSet::new();
    let mut members = Vec::new();
    let mut loose = Vec::new();
    for (disk, (history, member)) in examined.found {
        // A volume may have several mounts.
        if seen.insert(history.id) {
            loose.extend((member.is_none() && history.role.is_some()).then_some(disk));
            members.extend(member);
        }
    }
    // This machine may also have the disks that the replicas follow.
    let replicas = members.iter().filter(|member| member.state == State::Replica);
    let followed = BTreeSet::from_iter(replicas.map(|member| member.lineage.clone()));
    members.retain(|member| member.state != State::Promoted || !followed.contains(&member.lineage));
    let mut heads = Vec::from_iter(members.iter().map(|member| &member.head));
    heads.sort_by_key(|head| head.number);
    // Each VM has the name of its last point.
    let names = heads.iter().filter_map(|head| head.vm.clone()).map(|vm| (vm.identity(), vm));
    let names = BTreeSet::from_iter(BTreeMap::from_iter(names).into_values());
    let standby = |vm: VmName| {
        let is_own = |member: &&Member| member.head.is_of(&vm);
        let others = members.iter().filter(|member| !is_own(member));
        let others = others.map(|member| member.disk.clone()).collect();
        Standby { members: members.iter().filter(is_own).cloned().collect(), others, vm }
    };
    Ok(Inventory { vms: names.into_iter().map(standby).collect(), loose, unknown: examined.failed })
}

impl Inventory {
    /// Whether another VM has got its name: after its deletion, or after its last point.
    pub fn is_replaced(&self, old: &Standby) -> Result<bool> {
        for other in self.vms.iter().filter(|it| it.vm.name == old.vm.name && it.vm != old.vm) {
            let is_later = match (old.is_deleted(), other.is_deleted()) {
                (true, false) => true,
                (false, true) => false,
                _ => !old.is_promoted()? && old.times()?.last() < other.times()?.first(),
            };
            if is_later {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// The only VM with this name, ID or UUID.
    pub fn named(&self, word: &str) -> Result<&Standby> {
        let by_id = word.parse().ok().map(proxmox::name_of);
        let is_named = |Standby { vm, .. }: &&Standby| {
            vm.name == word || by_id.as_ref() == Some(&vm.name) || vm.uuid.as_deref() == Some(word)
        };
        let mut found = Vec::new();
        for standby in self.vms.iter().filter(is_named) {
            if standby.vm.uuid.as_deref() == Some(word) || !self.is_replaced(standby)? {
                found.push(standby);
            }
        }
        match found[..] {
            [only] => Ok(only),
            [] => refuse!(
                NotFound,
                "it has no recovery point here; `lunfs vm failover --list` shows those that have. \
                 For replicas that lunfs 0.6.0 has received, use `lunfs disk promote`"
            ),
            _ => refuse!(
                Invalid,
                "several VMs of this name have replicas here; nothing was done: give the UUID of \
                 one, from `lunfs vm failover --list`"
            ),
        }
    }
}

impl Standby {
    /// The same VM as its disks are now. The other site may still be sending.
    pub fn refreshed(&self) -> Result<Standby> {
        let now = |old: &Member| Ok(member_of(&old.disk)?.unwrap_or_else(|| old.clone()));
        Ok(Standby {
            members: self.members.iter().map(now).collect::<Result<_>>()?,
            ..self.clone()
        })
    }

    /// Its disks, also those that it has lost.
    pub fn disks(&self) -> Vec<Disk> {
        self.members.iter().map(|member| member.disk.clone()).collect()
    }

    /// Whether the sender has deleted it after its last point.
    pub fn is_deleted(&self) -> bool {
        let Member { state, head, .. } = self.newest();
        *state == State::Replica && head.is_deleted
    }

    /// The times of the points that it has under its present name, by the sender's clocks.
    fn times(&self) -> Result<BTreeSet<u64>> {
        let all = points::in_order(&self.newest().disk)?.into_iter();
        let own =
            all.filter(|(_, it)| it.as_ref().is_some_and(|it| it.vm.as_ref() == Some(&self.vm)));
        Ok(own.map(|(version, _)| version.created_ms()).collect())
    }

    fn waiting(&self) -> impl Iterator<Item = &Member> {
        self.members.iter().filter(|member| member.state != State::Promoted)
    }

    /// The member with the last point. Of several, one with later data than that.
    fn newest(&self) -> &Member {
        let order = |member: &&Member| (member.head.number, member.state == State::Beyond);
        self.members.iter().max_by_key(order).expect("a standby has a member")
    }

    /// The point to which a failover has promoted a disk. That counts for nothing once replicas
    /// have later points than the disk knows: the VM has lost it, and has left this site again.
    fn promoted_to(&self) -> Option<&Point> {
        let promoted = self.members.iter().filter(|member| member.state == State::Promoted);
        let last = promoted.max_by_key(|member| (member.last, member.head.number))?;
        self.waiting().all(|member| member.head.number <= last.last).then_some(&last.head)
    }

    /// Whether a failover has promoted all disks of its point. Other disks may still be replicas.
    pub fn is_promoted(&self) -> Result<bool> {
        let Some(point) = self.promoted_to() else { return Ok(false) };
        for member in self.waiting() {
            if points::of(&member.disk, &point.snapshot)?.is_some_and(|own| own.id == point.id) {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Its recovery points, oldest first.
    pub fn points(&self) -> Result<Vec<Point>> {
        let mut all = BTreeMap::new();
        let newest = self.newest().head.number;
        // One beyond all heads may lack records.
        let is_own = |point: &Point| point.is_of(&self.vm) && point.number <= newest;
        for Member { disk, .. } in &self.members {
            let points = points::in_order(disk)?.into_iter().filter_map(|(_, point)| point);
            all.extend(
                points.filter(is_own).map(|point| ((point.number, point.id.clone()), point)),
            );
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
        let point = match (self.promoted_to(), number) {
            (Some(begun), _) => {
                require!(
                    number.is_none_or(|number| number == begun.number),
                    Invalid,
                    "its failover to recovery point {} has begun: repeat that",
                    begun.number
                );
                begun.clone()
            }
            (None, Some(number)) => {
                let found = self.points()?.into_iter().rfind(|point| point.number == number);
                found.with_context(|| format!("it has no recovery point {number}; see --list"))?
            }
            (None, None) => self.last_point()?,
        };
        Ok((point.snapshot.clone(), self.disks_of(&point, number.is_some())?))
    }

    fn last_point(&self) -> Result<Point> {
        let Member { disk, state, head, .. } = self.newest();
        require!(
            *state != State::Beyond,
            Invalid,
            "{} may have later data than its last recovery point, since it was demoted, or lunfs \
             0.6.0 has received it; nothing was done. `lunfs disk promote` uses that data, and \
             --point {} the point",
            disk.shown(),
            head.number
        );
        Ok(head.clone())
    }

    /// All disks of a point, in its order. Unless a user has named the point, it takes no disk that
    /// has passed to another VM.
    pub fn disks_of(&self, point: &Point, is_named: bool) -> Result<Vec<Disk>> {
        let mut found = BTreeMap::new();
        let own = self.members.iter().map(|member| (&member.disk, true));
        for (disk, is_own) in own.chain(self.others.iter().map(|disk| (disk, false))) {
            if found.len() == point.disks.len() {
                break;
            }
            let record = points::of(disk, &point.snapshot)?.filter(|record| record.id == point.id);
            if let Some(record) = record
                && (is_own || is_named || disk.xattr(SHARED_XATTR)?.is_some())
            {
                found.insert(record.index, disk.clone());
            }
        }
        let disk_at = |(index, path)| {
            found.remove(&index).with_context(|| {
                format!(
                    "its recovery point {} lacks the replica {path}, which is deleted, not \
                     mounted, or of another VM by now. --point chooses another point",
                    point.number
                )
            })
        };
        point.disks.iter().enumerate().map(disk_at).collect()
    }
}
