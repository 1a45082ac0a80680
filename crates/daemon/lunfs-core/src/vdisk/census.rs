//! Sums up the blocks of a family of disks: what each disk and snapshot reads, and what deleting it
//! frees.

use std::collections::{BTreeMap, BTreeSet};

use super::family::Family;
use super::family::maps::MapScan;
use super::family::needs::{Deletion, Needs};
use super::snapshot::SnapshotStatus;
use crate::error::Result;
use crate::file::attributes::INODE_BLOCKS;
use crate::types::FileId;

/// The blocks of a disk's backing layers and side branches.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DiskSpace {
    /// Freed with the disk.
    pub kept: u64,
    /// Not freed with it, because other disks reach them.
    pub shared: u64,
    /// What its current state reads, in any layer; `None` without a scan.
    pub referenced: Option<u64>,
    /// What nothing can read any more, so that merging will free it; `None` without a scan.
    pub freeing: Option<u64>,
}

/// The blocks of a snapshot.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SnapshotSpace {
    /// Written since the previous snapshot.
    pub own: u64,
    /// What it reads, in any layer; `None` without a scan.
    pub referenced: Option<u64>,
    /// Deleting it frees this many: after a scan, all data that only it can read.
    pub freed_min: u64,
    /// The same with the maps and inodes that may go too; `None` if unknown.
    pub freed_max: Option<u64>,
}

/// The figures of a disk, and of its snapshots by layer.
pub(super) type Account = (DiskSpace, BTreeMap<FileId, SnapshotSpace>);

/// A deletion, and the data that it frees in the layers that stay.
pub(super) struct Question {
    pub deletion: Deletion,
    freed: u64,
}

/// The sums of a scan for one layer.
#[derive(Clone, Copy, Default)]
struct Sums {
    data: u64,
    freeing: u64,
    referenced: u64,
}

/// Counts the blocks of a family.
pub(super) struct Census {
    pub needs: Needs,
    position: BTreeMap<FileId, usize>,
    pub disks: BTreeMap<FileId, Question>,
    /// By layer.
    snapshots: BTreeMap<FileId, Question>,
    /// By position; `None` before the scan.
    sums: Option<Vec<Sums>>,
}

impl Census {
    /// Asks about these disks and their snapshots.
    pub fn new(family: &Family, disks: impl IntoIterator<Item = FileId>) -> Census {
        let mut needs = Needs::new(family, |_| true);
        let position: BTreeMap<FileId, usize> = needs.layers.iter().copied().zip(0..).collect();
        let mut ask = |layers: &[FileId]| {
            let unnamed = layers.iter().filter_map(|id| position.get(id).copied()).collect();
            Question { deletion: needs.deletion(unnamed), freed: 0 }
        };
        let (mut questions, mut snapshots) = (BTreeMap::new(), BTreeMap::new());
        for disk in disks {
            let relative = &family.disks[&disk];
            let mut named: Vec<FileId> = relative.snapshots.iter().map(|it| it.layer).collect();
            snapshots.extend(named.iter().map(|layer| (*layer, ask(&[*layer]))));
            named.push(relative.top);
            questions.insert(disk, ask(&named));
        }
        Census { needs, position, disks: questions, snapshots, sums: None }
    }

    pub async fn scan(&mut self, mut maps: MapScan<'_>) -> Result<()> {
        let count = self.needs.layers.len();
        let (mut sums, mut referenced) = (vec![Sums::default(); count], vec![0; count]);
        while let Some(extents) = Some(maps.next().await?).filter(|it| !it.is_empty()) {
            for (index, entries) in extents {
                self.needs.load(index, &entries);
                self.needs.referenced(&mut referenced);
                for (sum, mask) in sums.iter_mut().zip(&referenced) {
                    sum.referenced += u64::from(mask.count_ones());
                }
                for (at, _) in entries {
                    sums[at].data += self.needs.allocated(at);
                    sums[at].freeing += self.needs.allocated(at) - self.needs.kept(at);
                }
                for question in self.disks.values_mut().chain(self.snapshots.values_mut()) {
                    question.freed += self.needs.freed_by(&question.deletion);
                }
            }
        }
        self.sums = Some(sums);
        Ok(())
    }

    pub fn account(&self, family: &Family, disk: FileId) -> Account {
        let (relative, question) = (&family.disks[&disk], &self.disks[&disk]);
        let top = self.position.get(&relative.top).copied();
        let freed = question.deletion.freed.iter().copied().filter(|at| Some(*at) != top);
        let kept = self.blocks(family, freed).saturating_add(question.freed);
        let reached = self.reached(family, disk);
        let below = reached.iter().copied().filter(|at| Some(*at) != top);
        let space = DiskSpace {
            kept,
            shared: self.blocks(family, below.clone()).saturating_sub(kept),
            referenced: self.sums.as_ref().zip(top).map(|(sums, top)| sums[top].referenced),
            freeing: self.sums.as_ref().map(|sums| below.map(|at| sums[at].freeing).sum()),
        };
        let of = |it: &SnapshotStatus| Some((it.layer, self.snapshot_space(family, it.layer)?));
        (space, relative.snapshots.iter().filter_map(of).collect())
    }

    fn snapshot_space(&self, family: &Family, layer: FileId) -> Option<SnapshotSpace> {
        let (at, Question { deletion, freed }) =
            (*self.position.get(&layer)?, &self.snapshots[&layer]);
        let freed_min = self.blocks(family, deletion.freed.iter().copied()).saturating_add(*freed);
        let reduced = deletion.reduced.iter().copied();
        let is_closed = reduced.clone().all(|at| self.needs.is_closed(at));
        let sums = self.sums.as_ref();
        let data = sums
            .filter(|_| is_closed)
            .map_or(0, |sums| reduced.clone().map(|at| sums[at].data).sum());
        Some(SnapshotSpace {
            own: self.blocks(family, [at]),
            referenced: sums.map(|sums| sums[at].referenced),
            freed_min,
            freed_max: Some(
                freed_min.saturating_add(self.blocks(family, reduced).saturating_sub(data)),
            ),
        })
    }

    /// The layers below a disk's top and snapshots, and those themselves.
    fn reached(&self, family: &Family, disk: FileId) -> BTreeSet<usize> {
        let (relative, mut found) = (&family.disks[&disk], BTreeSet::new());
        for named in relative.snapshots.iter().map(|it| it.layer).chain([relative.top]) {
            let mut next = Some(named);
            while let Some(id) =
                next.filter(|id| self.position.get(id).is_some_and(|at| found.insert(*at)))
            {
                next = family.layers[&id].below();
            }
        }
        found
    }

    /// The blocks of layers with their maps and inodes.
    fn blocks(&self, family: &Family, layers: impl IntoIterator<Item = usize>) -> u64 {
        let each = layers.into_iter().map(|at| family.layers[&self.needs.layers[at]].blocks);
        each.fold(0, |sum: u64, blocks| sum.saturating_add(blocks).saturating_add(INODE_BLOCKS))
    }
}
