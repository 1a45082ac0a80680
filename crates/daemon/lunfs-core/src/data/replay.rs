//! Replays the flush log that a dead host has left (R53, R55).
//!
//! The new blocks of the disk are places of the log that no record uses, so the volume may be full.
//! Only a log of 0.7.0 can have too few of them: its writes are repeated like any others.
//!
//! Invariant: the log keeps all its blocks until one transaction maps some and frees the rest. So a
//! crash at any step leaves it as it was, and the next replay has the same result.

use std::collections::BTreeMap;

use futures_util::future::join_all;
use lunfs_format::{BlockNo, Content, Damage, FlushLog, Inode, MapEntry, MapRun, Part, ranges_of};

use super::plan::span;
use super::{DataPath, to_usize};
use crate::chain::lookup::Chain;
use crate::device::policy::Origin;
use crate::env::Bytes;
use crate::error::{Error, Kind, Result};
use crate::inode::map::{BLOCK_SIZE, EXTENT, extent_ranges, store_entry};
use crate::inode::state::Pending;
use crate::journal::flush_log::{FlushedWrites, read_flush_log};
use crate::lock::table::WriteGuard;
use crate::store::allocate::Purpose;
use crate::store::transaction::content_tree;
use crate::store::tree::NODES_TOUCHED_MAX;
use crate::types::FileId;

/// Extents that are written at once.
const PARALLEL: usize = 32;

/// What the records do to one extent.
#[derive(Default)]
struct Replayed {
    old: MapEntry,
    new: MapEntry,
    /// Each with its offset in the extent, oldest first.
    writes: Vec<(u64, Bytes)>,
    touched: u64,
    /// The blocks that one write covers.
    whole: u64,
}

/// The extents that a replay changes, by their numbers.
type Extents = BTreeMap<u64, Replayed>;

impl DataPath {
    /// Repeats the writes in the abandoned flush log of a disk, and frees the log. It also runs on
    /// a read-only mount, and counts as no change of the disk: these writes were its client's.
    pub(crate) async fn replay_flush_log(&self, disk: FileId) -> Result<()> {
        let replay = async || {
            let (guards, tops) = self.chains.lock_disks_unreplayed(&[disk], &[]).await?;
            let top = tops[0];
            let guard = guards.iter().find(|guard| guard.entry.file() == top);
            let guard = guard.expect("the top is locked with its disk");
            let Some(log) = self.inodes.abandoned_flush_log(top) else { return Ok(()) };
            self.replay_records(disk, guard, log).await.map_err(|error| blame(top, log, error))
        };
        self.store.with_space(replay).await
    }

    async fn replay_records(&self, disk: FileId, guard: &WriteGuard, log: FlushLog) -> Result<()> {
        let top = guard.entry.file();
        // A read-only mount may meet the log before it has noticed the migration.
        if !self.members.is_migrated() {
            self.members.poll_upgrade().await?;
        }
        if !self.members.is_migrated() {
            return Err(Error::damaged(top.addr, "it names a flush log, but the volume has none"));
        }
        let _memory = self.replays.acquire().await;
        let found = self.read_records(top, log).await?;
        // An earlier attempt that ran out of space may have left changes.
        self.inodes.write_back(guard).await?;
        if !self.replay_into_log(top, log, &found).await? {
            self.replay_into_free_space(guard, &found).await?;
        }
        let writes = found.writes.len() as u64;
        self.device.count(|c| c.flush_log_writes_replayed += writes);
        let disk = disk.addr;
        let layer = top.addr;
        tracing::info!(event = "flush_log", %disk, %layer, writes, "replayed a flush log");
        Ok(())
    }

    async fn read_records(&self, top: FileId, log: FlushLog) -> Result<FlushedWrites> {
        self.store.check_run(log.at, log.blocks.into())?;
        let read = async |at, blocks| self.device.read_for(Origin::Guest, at, blocks).await;
        let found = read_flush_log(log, self.sb.volume, top.into(), read).await?;
        if let Some(error) = found.unreadable {
            return Err(error);
        }
        if let Some(gap) = found.gaps.first() {
            let why = "a record in the flush log of a disk is damaged, so flushed writes are lost";
            return Err(Error::damaged(log.block_at(gap.start), why));
        }
        if found.end() > self.inodes.current_ref(top).size {
            return Err(Error::damaged(log.at, "a flush log has a write beyond its disk's end"));
        }
        Ok(found)
    }

    /// `false`: the log has too few unused places, or the map too many changes. It is unchanged.
    async fn replay_into_log(
        &self,
        top: FileId,
        log: FlushLog,
        found: &FlushedWrites,
    ) -> Result<bool> {
        let mut extents = by_extent(found);
        for (index, extent) in &mut extents {
            extent.old = self.inodes.current_entry(top, *index).await?;
        }
        let needed: u64 = extents.values().map(|it| u64::from(it.missing().count_ones())).sum();
        if found.unused + needed > log.end() {
            return Ok(false);
        }
        // The last places had the newest retired records, so a thin pool has allocated them.
        let first = log.end() - needed;
        place(&mut extents, log, first);
        let chain = self.chains.chain(top).await?;
        let size = self.inodes.current_ref(top).size;
        for batch in Vec::from_iter(&extents).chunks(PARALLEL) {
            let writes =
                batch.iter().map(|(index, it)| self.write_replayed(&chain, size, **index, it));
            join_all(writes).await.into_iter().collect::<Result<()>>()?;
        }
        // R10: a crash before this completes may lose them, and the records must still be there.
        self.inodes.flush_data(self.device.flushes_begun()).await?;
        self.map_and_free(top, &extents, log.runs(log.start..first), needed).await
    }

    async fn write_replayed(
        &self,
        chain: &Chain,
        size: u64,
        index: u64,
        extent: &Replayed,
    ) -> Result<()> {
        let blocks = span(extent.touched);
        let start = blocks.start * BLOCK_SIZE;
        let partial = extent.touched & !extent.whole;
        let mut buffer = self.read_blocks(&extent.old, partial, &blocks).await?;
        let below = partial & !extent.old.defined();
        self.copy_up(chain, index, below, blocks.start, &mut buffer).await?;
        // Stale bytes beyond EOF must not become visible.
        let end = to_usize((size - index * EXTENT - start).min(buffer.len() as u64));
        buffer[end..].fill(0);
        for (at, data) in &extent.writes {
            buffer[to_usize(at - start)..][..data.len()].copy_from_slice(data);
        }
        let buffer = Bytes::from(buffer);
        let writes = extent.new.parts(extent.touched).map(|run| {
            let from = to_usize(run.first * BLOCK_SIZE - start);
            (run.start, buffer.slice(from..from + to_usize(run.len * BLOCK_SIZE)))
        });
        self.write_all(writes.collect()).await
    }

    /// Commits the new entries, which have `taken` blocks of the log, and frees its `other` ones.
    /// `false`: that exceeds one transaction.
    async fn map_and_free(
        &self,
        top: FileId,
        extents: &Extents,
        other: impl Iterator<Item = (BlockNo, u64)>,
        taken: u64,
    ) -> Result<bool> {
        // Each new node may change the header of another group.
        let each = 2 * NODES_TOUCHED_MAX as u64;
        let most = u64::from(self.sb.group_blocks) * 3 / 4;
        let images = most.min(each * (extents.len() as u64 + 1));
        let mut tx = self.store.begin(images, Purpose::Metadata).await?;
        let mut inode = self.store.cached_inode(top.addr);
        let mut map = content_tree(&mut inode);
        for (index, extent) in extents {
            if !tx.has_room(each) {
                return Ok(false);
            }
            let mut store = tx.tree(top.addr);
            store_entry(&mut store, &mut map, *index, &extent.new).await?;
            inode.blocks = inode.blocks.saturating_add_signed(store.nodes);
        }
        inode.content = Content::Tree(map);
        inode.blocks = inode.blocks.saturating_add(taken);
        inode.layer.flush_log = None;
        for (start, len) in other {
            tx.free_run(start, len);
        }
        tx.put_inode(top.addr, inode);
        assert!(self.inodes.state(top).pending.borrow().is_none(), "no later inode names the log");
        tx.finish().await?;
        // Before any other write: after a crash in between, the next replay would undo it.
        self.store.journal().commit(&self.device).await?;
        Ok(true)
    }

    async fn replay_into_free_space(
        &self,
        guard: &WriteGuard,
        found: &FlushedWrites,
    ) -> Result<()> {
        let top = guard.entry.file();
        let Inode { mtime, ctime, .. } = self.inodes.current(top);
        for write in &found.writes {
            self.write_exclusive(guard, top, write.at, &write.data).await?;
            // A new change time would hide from a waiting guest that the volume was restored (R25).
            let current = || self.store.cached_inode(top.addr);
            let keep = |p: &mut Pending| (p.inode.mtime, p.inode.ctime) = (mtime, ctime);
            self.inodes.state(top).change(current, keep);
        }
        self.inodes.commit_and_free_flush_log(guard).await
    }
}

impl Replayed {
    /// The blocks that have no space yet.
    fn missing(&self) -> u64 {
        self.touched & !self.old.allocated()
    }
}

fn by_extent(found: &FlushedWrites) -> Extents {
    let mut extents = Extents::new();
    for write in &found.writes {
        let mut data = write.data.clone();
        for part in extent_ranges(write.at, data.len() as u64) {
            let extent = extents.entry(part.index).or_default();
            extent.writes.push((part.from, data.split_to(to_usize(part.to - part.from))));
            extent.touched |= part.touched_blocks();
            extent.whole |= part.whole_blocks();
        }
    }
    extents
}

/// Makes the new entries, whose missing blocks get the places of the log from `position` on.
fn place(extents: &mut Extents, log: FlushLog, mut position: u64) {
    for extent in extents.values_mut() {
        extent.new = MapEntry { mask: extent.old.mask | extent.touched, ..extent.old.clone() };
        for blocks in ranges_of(extent.missing()) {
            let mut first = blocks.start;
            for (start, len) in log.runs(position..position + (blocks.end - blocks.start)) {
                extent.new.add_run(MapRun { first, len, start });
                first += len;
                position += len;
            }
        }
    }
    assert_eq!(position, log.end(), "each place that stays allocated is mapped");
}

/// Names the log in an error that would keep its disk unusable.
fn blame(top: FileId, log: FlushLog, error: Error) -> Error {
    let (part, what) = match error.kind {
        _ if error.suspect.is_some() => return error,
        Kind::Corrupt => (Part::FlushLog, error.what),
        Kind::Io => {
            let advice =
                "if the storage is well, unmount everywhere and run `lunfs check --repair`";
            (Part::FlushLog, format!("a flush log cannot be replayed: {error}; {advice}"))
        }
        Kind::NoSpace => {
            let why = "the volume has no space for the last writes of this disk, which its flush \
                       log keeps safe; grow the volume or delete other files, as this disk's \
                       snapshots free no space until then";
            (Part::FlushLogSpace, why.into())
        }
        _ => return error,
    };
    let block = log.block_at(log.start);
    let suspect = Damage { object: top.into(), block, part, is_deleted: false };
    Error { suspect: Some(Box::new(suspect)), ..Error::new(error.kind, what) }
}
