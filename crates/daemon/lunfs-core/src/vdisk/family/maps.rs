//! Scans the maps of several layers side by side, in the order of their extents.
//!
//! Memory is bounded by a few hundred entries for each layer.

use std::collections::{BTreeMap, VecDeque};
use std::ops::{Bound, Range};

use futures_util::future::join_all;
use lunfs_format::Tree;

use super::Family;
use super::needs::Masks;
use super::peek::{Ask, PeekedTree};
use super::read::READS_MAX;
use crate::error::{Kind, Result};
use crate::inode::map::decode_entry;
use crate::inode::tree_of;
use crate::lifecycle::yield_now;
use crate::store::tree;
use crate::types::FileId;
use crate::vdisk::Disks;

/// Entries that are read from one map at a time.
const ENTRIES: usize = 256;
/// How a map that has changed under the scan is read again.
const RETRIES: [Ask; 3] = [Ask::Never, Ask::Never, Ask::Always];

/// The entries of some extents, each with the position of its layer in the scan.
pub(in crate::vdisk) type Extents = BTreeMap<u64, Vec<(usize, Masks)>>;

/// The position in one map.
struct MapCursor<'d> {
    id: FileId,
    map: Tree,
    nodes: PeekedTree<'d>,
    ahead: VecDeque<(u64, Masks)>,
    /// All entries of the range below this extent were read.
    read_to: u64,
}

pub(in crate::vdisk) struct MapScan<'d> {
    disks: &'d Disks,
    cursors: Vec<MapCursor<'d>>,
    end: u64,
    /// The caller holds the guards of the disks, so no map changes.
    is_locked: bool,
}

impl<'d> MapScan<'d> {
    pub fn new(
        disks: &'d Disks,
        family: &Family,
        layers: &[FileId],
        extents: Range<u64>,
        is_locked: bool,
    ) -> MapScan<'d> {
        let cursor = |id: &FileId| MapCursor {
            id: *id,
            map: family.layers[id].map.clone(),
            nodes: PeekedTree::new(disks, *id),
            ahead: VecDeque::new(),
            read_to: extents.start,
        };
        MapScan { disks, cursors: layers.iter().map(cursor).collect(), end: extents.end, is_locked }
    }

    /// The next extents that have an entry in any of the maps. None are left if it is empty.
    pub async fn next(&mut self) -> Result<Extents> {
        // With all nodes cached, a long scan would starve the heartbeat.
        yield_now().await;
        let (disks, end, is_locked) = (self.disks, self.end, self.is_locked);
        let is_low = |it: &&mut MapCursor<'_>| it.read_to < end && it.ahead.len() <= ENTRIES / 2;
        let mut low: Vec<_> = self.cursors.iter_mut().filter(is_low).collect();
        for batch in low.chunks_mut(READS_MAX) {
            let reads = batch.iter_mut().map(async |cursor| match is_locked {
                true => cursor.read(end).await,
                false => cursor.read_unlocked(disks, end).await,
            });
            join_all(reads).await.into_iter().collect::<Result<()>>()?;
        }
        let complete = self.cursors.iter().map(|cursor| cursor.read_to).min().unwrap_or(end);
        let mut extents = Extents::new();
        for (at, cursor) in self.cursors.iter_mut().enumerate() {
            while let Some((index, masks)) =
                cursor.ahead.pop_front_if(|(index, _)| *index < complete)
            {
                extents.entry(index).or_default().push((at, masks));
            }
        }
        Ok(extents)
    }
}

impl MapCursor<'_> {
    async fn read(&mut self, end: u64) -> Result<()> {
        let from = self.read_to.to_be_bytes();
        let max = usize::try_from(end - self.read_to).map_or(ENTRIES, |left| left.min(ENTRIES));
        let found = tree::scan(&self.nodes, &self.map, Bound::Included(&from), max).await?;
        let decoded = found.iter().map(|(key, value)| decode_entry(self.id, key, value));
        let mut entries = decoded
            .map(|it| it.map(|(index, entry)| (index, Masks::of(&entry))))
            .collect::<Result<Vec<_>>>()?;
        let last = entries.last().filter(|_| found.len() == max);
        self.read_to = last.map_or(end, |(index, _)| end.min(index + 1));
        entries.retain(|(index, _)| *index < end);
        self.ahead.extend(entries);
        Ok(())
    }

    /// Like `read`, for a map that a guest or a merge may be changing.
    async fn read_unlocked(&mut self, disks: &Disks, end: u64) -> Result<()> {
        let mut retries = RETRIES.into_iter();
        loop {
            let guard = disks.locks.shared_if_held(self.id.into()).await;
            if guard.is_some() {
                self.map = tree_of(&disks.inodes.current_ref(self.id)).clone();
                self.nodes.clear();
            }
            let ask = match (self.read(end).await, retries.next()) {
                (Err(e), Some(ask)) if e.kind == Kind::Corrupt && guard.is_none() => ask,
                (read, _) => return read,
            };
            self.map = tree_of(&disks.peek(self.id, ask).await?.inode).clone();
            self.nodes.clear();
        }
    }
}
