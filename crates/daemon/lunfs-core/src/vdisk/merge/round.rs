//! One round of merging below a disk: reads its family, and works on each unnamed layer.
//!
//! If one disk reaches the layer, its user does the work, or any host if it has none. If several
//! do, the host that has listed the layer or was asked to; in periodic scans, the user of the first
//! of them that has one.

use std::time::Duration;

use lunfs_format::{BLOCK, Inode, Tree};

use super::readers::Readers;
use super::report::{Report, Share};
use super::{CHILDREN_MAX, MERGE_POSTPONEMENT, Work};
use crate::chain::ancestors;
use crate::error::{Error, Kind, Result};
use crate::types::FileId;
use crate::vdisk::Disks;
use crate::vdisk::family::Family;
use crate::vdisk::family::peek::Ask;

/// Scans of one disk per round. A concurrent change to its layers forces a rescan.
const SCANS_MAX: u32 = 4;
/// Periodic scans of the maps above a fork take at most this part of the time.
const REST_FACTOR: u32 = 100;
const REST_MAX: Duration = Duration::from_secs(6 * 3600);

/// Why a disk is scanned.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Cause {
    /// This host uses it, or just did.
    Periodic,
    /// A layer below it is on this host's orphan list.
    Listed,
    Requested,
}

/// What a round has found.
#[derive(Clone, Copy, Default)]
pub(super) struct Outcome {
    /// The layers that the disk reaches.
    pub layers: usize,
    /// Some work must wait until a deleted disk is freed, or a fork has rested.
    pub is_deferred: bool,
    /// Some work is another host's.
    pub is_left: bool,
}

struct Round<'a> {
    cause: Cause,
    report: &'a Report,
    family: Family,
    /// The readers of the last layer, with their proof.
    readers: Readers,
    outcome: Outcome,
}

impl Round<'_> {
    /// The unnamed layers, top down, with several children or with one. An incomplete layer is
    /// left alone: in another map, its absent extents would be holes (R33).
    fn unnamed(&self, is_fork: bool) -> Vec<FileId> {
        let is_wanted = |id: &FileId| {
            let member = &self.family.layers[id];
            let is_complete = member.layer.filled.is_none();
            member.is_unnamed() && is_complete && (member.layer.children > 1) == is_fork
        };
        self.family.top_down().into_iter().filter(is_wanted).collect()
    }

    fn work(&mut self, borrows: bool, share: Share) -> Work<'_> {
        Work { readers: &mut self.readers, borrows, progress: &self.report.progress, share }
    }
}

impl Disks {
    /// Frees all that nothing can read in the layers that a disk reaches.
    pub(super) async fn merge_disk(
        &self,
        disk: FileId,
        cause: Cause,
        report: Report,
    ) -> Result<Outcome> {
        assert!(self.members.is_migrated(), "older hosts could not read the result (R27)");
        let merged = self.scan_and_merge(disk, cause, &report).await;
        if merged.as_ref().is_err_and(|e| e.kind == Kind::Interrupted) {
            self.postpone_merge(disk);
        }
        report.end(merged.clone().map(drop));
        merged
    }

    pub(super) fn postpone_merge(&self, disk: FileId) {
        let until = self.device.now() + MERGE_POSTPONEMENT;
        self.chains.merge_schedule.borrow_mut().postponed.insert(disk, until);
    }

    async fn scan_and_merge(&self, disk: FileId, cause: Cause, report: &Report) -> Result<Outcome> {
        let (mut scans, mut has_merged) = (0, false);
        // Each scan that does not count has removed a layer.
        while scans < SCANS_MAX {
            let mut family = match self.family_of(disk, Ask::UnlessRunning).await {
                Err(e) if e.kind == Kind::Stale => return Ok(Outcome::default()),
                family => family?,
            };
            if cause == Cause::Requested {
                self.chains.admit_use(&family.disks[&disk].inode).await?;
            }
            let (fault, layers) = (family.fault.take(), family.layers.len());
            let (readers, outcome) =
                (Readers::new(Vec::new()), Outcome { layers, ..Outcome::default() });
            let mut round = Round { cause, report, family, readers, outcome };
            let removed = self.device.counters.get().layers_merged;
            let has_removed = || self.device.counters.get().layers_merged > removed;
            let is_done = self.merge_pairs(&mut round).await?
                && !has_removed()
                && self.reduce_forks(&mut round).await?;
            match fault {
                _ if has_removed() => has_merged = true,
                None if is_done => {
                    if has_merged && layers == 1 {
                        self.restore_thickness(disk, &round.family).await?;
                    }
                    return self.recount(disk, &round.family).await.map(|()| round.outcome);
                }
                // A requested merge must not pass for complete.
                Some(e) if is_done && e.kind != Kind::Stale => return Err(e),
                _ => scans += 1,
            }
        }
        Err(Error::new(Kind::Busy, "its layers keep changing"))
    }

    /// Lack of space is no failure of the merge: the disk is listed as short of it.
    async fn restore_thickness(&self, disk: FileId, family: &Family) -> Result<()> {
        let top = &family.layers[&family.disks[&disk].top];
        if !family.is_thick(&top.layer) {
            return Ok(());
        }
        match self.data.allocate_holes(disk).await {
            Err(e) if matches!(e.kind, Kind::NoSpace | Kind::Stale) => {
                tracing::warn!(event = "merge", disk = %disk.addr, error = %e, "it has holes");
                Ok(())
            }
            filled => filled,
        }
    }

    /// Sets the blocks that `stat` shows for a disk's backing layers to what is left of them. Older
    /// versions do not count them.
    async fn recount(&self, disk: FileId, family: &Family) -> Result<()> {
        let relative = &family.disks[&disk];
        let chain = std::iter::successors(family.layers.get(&relative.top), |it| {
            family.layers.get(&it.below()?)
        });
        let left = chain
            .skip(1)
            .take(family.layers.len())
            .fold(0, |sum: u64, it| sum.saturating_add(it.blocks));
        let shown = family.layers[&relative.top].inherited;
        let may_grow = family.layers.values().any(|it| it.layer.filled.is_some());
        if may_grow
            || self.is_used_elsewhere(&relative.inode)
            || (left.min(1)..=left).contains(&shown)
        {
            return Ok(());
        }
        let Some(_guards) = self.lock_layers(&[relative.top]).await? else { return Ok(()) };
        let top = self.inodes.current(relative.top);
        if !top.layer.frozen && top.layer.names > 0 {
            let hints = ancestors::encode_hints(ancestors::listed(&top), left);
            let state = self.inodes.state(relative.top);
            state.change(|| top, |pending| pending.inode.xattrs = hints);
            self.inodes.wake_write_back();
        }
        Ok(())
    }

    /// Merges each unnamed layer with its only child. Returns `false` after a concurrent change.
    async fn merge_pairs(&self, round: &mut Round<'_>) -> Result<bool> {
        let bytes = |id: FileId| (id, round.family.layers[&id].blocks.saturating_mul(BLOCK as u64));
        let lowers: Vec<(FileId, u64)> = round.unnamed(false).into_iter().map(bytes).collect();
        let total = lowers.iter().fold(0, |sum: u64, (_, bytes)| sum.saturating_add(*bytes));
        let mut share: Option<Share> = None;
        for (lower, len) in lowers {
            let Some(borrows) = self.take_on(round, lower).await? else { continue };
            if share.is_none() {
                round.report.progress.begin("merging", total);
                self.announce(round.report);
            }
            // The snapshot's deletion may be uncommitted. A crash would then restore the snapshot,
            // so commit before changing its layer.
            self.store.journal().commit(&self.device).await?;
            let share = *share.insert(Share { start: share.map_or(0, Share::end), len });
            let upper = *round.family.layers[&lower].children.first().expect("it has readers");
            let is_thick = round.family.is_thick(&round.family.layers[&upper].layer);
            let merging = self.merge_two(round.work(borrows, share), upper, lower, is_thick);
            let Some(survivor) = merging.await? else { return Ok(false) };
            for family in round.readers.family().into_iter().chain([&mut round.family]) {
                family.merge(upper, lower, survivor);
            }
            round.report.progress.reach(share.end());
        }
        Ok(true)
    }

    /// Frees the hidden blocks of unnamed forks, and removes the empty ones. Returns `false` after
    /// a concurrent change.
    async fn reduce_forks(&self, round: &mut Round<'_>) -> Result<bool> {
        // From the bottom, so that no fork inherits the children of many.
        for fork in round.unnamed(true).into_iter().rev() {
            let began = self.device.now();
            if round.cause == Cause::Periodic
                && self.chains.merge_schedule.borrow_mut().is_resting(fork, began)
            {
                round.outcome.is_deferred = true;
                continue;
            }
            let borrows = self.take_on(round, fork).await?;
            let hidden = match borrows {
                Some(_) => self.find_hidden(&round.family, fork).await,
                None => Ok(Default::default()),
            };
            let now = self.device.now();
            let until = now + (now.since(began) * REST_FACTOR).min(REST_MAX);
            self.chains.merge_schedule.borrow_mut().resting.insert(fork, until);
            let (Some(borrows), hidden) = (borrows, hidden?) else { continue };
            let (member, share) =
                (&round.family.layers[&fork], Share { start: 0, len: hidden.bytes() });
            let is_removable = (member.map == Tree::Empty || hidden.is_all)
                && member.children.len() <= CHILDREN_MAX;
            let is_worthwhile = hidden.is_worthwhile(
                round.readers.disks.len(),
                borrows && round.cause == Cause::Periodic,
            );
            if is_worthwhile {
                round.report.progress.begin("freeing hidden blocks", hidden.bytes());
                self.announce(round.report);
                if !self.free_hidden(&mut round.work(borrows, share), fork, &hidden).await? {
                    return Ok(false);
                }
            }
            if is_removable && !self.remove_fork(&mut round.work(borrows, share), fork).await? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Finds the readers of a layer. Returns whether some are used by other hosts, or `None` if
    /// this host does not work on the layer now.
    async fn take_on(&self, round: &mut Round<'_>, layer: FileId) -> Result<Option<bool>> {
        let mut disks = round.family.readers(layer);
        if disks.is_none() {
            self.add_readers(&mut round.family, layer).await?;
            disks = round.family.readers(layer);
        }
        let Some(disks) = disks else {
            round.outcome.is_deferred = true;
            return Ok(None);
        };
        let inodes = || disks.iter().map(|disk| &round.family.disks[disk].inode);
        let is_used = |it: &&Inode| it.user.is_some_and(|user| !self.members.has_ended(user));
        let first_used =
            inodes().find(is_used).filter(|_| disks.len() == 1 || round.cause == Cause::Periodic);
        if let Some(inode) = first_used {
            // This may recover a dead user, which is then no obstacle.
            match self.chains.admit_use(inode).await {
                Err(e) if e.kind == Kind::Busy => {
                    round.outcome.is_left = true;
                    return Ok(None);
                }
                unused => unused?,
            }
        }
        let borrows = inodes().any(|inode| self.is_used_elsewhere(inode));
        if round.readers.disks != disks {
            round.readers = Readers::new(disks);
        }
        Ok(Some(borrows))
    }
}
