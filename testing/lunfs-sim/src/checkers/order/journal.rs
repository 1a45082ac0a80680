//! The journal of one process, reconstructed from the records that it submits.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use lunfs_format::{
    BLOCK, BlockNo, Content, Group, Holder, Inode, MapEntry, MapRun, Node, NodeBlock, RecordEntry,
    RecordHead, Tree, Version, kind, peek_header,
};

use super::write::Write;
use crate::checkers::View;

/// A metadata block that was logged under a lock which is still held.
struct Logged {
    lock: BlockNo,
    /// Sequence number and version of each image that no durable checkpoint covers yet.
    dirty: Vec<(u64, Version)>,
    /// The sequence number of the record that revoked it.
    revoked: Option<u64>,
}

impl Logged {
    fn is_live(&self, durable: u64) -> bool {
        self.revoked.is_none_or(|sequence| sequence > durable)
    }
}

#[derive(Default)]
pub struct Journal {
    /// Sequence numbers: the last submitted record, the last durable one, and the durable tail.
    submitted: u64,
    durable: u64,
    tail: u64,
    /// The sequence number of the record in each block of the ring.
    ring: BTreeMap<BlockNo, u64>,
    logged: BTreeMap<BlockNo, Logged>,
    /// The last logged header of each group, by lock.
    groups: BTreeMap<BlockNo, Group>,
    /// Blocks that are freed, each with the sequence number of a record that is not durable.
    freeing: BTreeMap<BlockNo, u64>,
}

impl Journal {
    /// Checks and tracks a write to the ring. It must not refer to any of the `volatile` blocks.
    pub fn check_record(
        &mut self,
        write: &Write,
        volatile: &BTreeSet<BlockNo>,
        me: Holder,
        view: &View,
    ) -> Result<(), String> {
        let volume = view.layout.volume;
        for (at, bytes) in write.blocks() {
            let invalid = |error| format!("a record is invalid at block {at}: {error}");
            let header = peek_header(bytes).map_err(invalid)?;
            let home = BlockNo(header.address);
            match header.kind {
                kind::JOURNAL_RECORD => {
                    let head = RecordHead::decode(bytes, volume, at).map_err(invalid)?;
                    self.check_head(&head, volatile, me, view)?;
                }
                kind::GROUP => {
                    self.log_group(
                        home,
                        Group::decode(bytes, volume, home).map_err(invalid)?,
                        view,
                    );
                }
                kind::NODE if !volatile.is_empty() => {
                    let block = NodeBlock::decode(bytes, volume, home).map_err(invalid)?;
                    check_map(&block.node, home, volatile)?;
                }
                kind::INODE if !volatile.is_empty() => {
                    let inode = Inode::decode(bytes, volume, home).map_err(invalid)?;
                    if let Content::Tree(Tree::Inline(root)) = &inode.content {
                        check_map(root, home, volatile)?;
                    }
                }
                _ => {}
            }
            if self.ring.insert(at, self.submitted).is_some_and(|old| old >= self.tail) {
                return Err(format!("the journal overruns its durable tail at block {at}"));
            }
        }
        Ok(())
    }

    fn check_head(
        &mut self,
        head: &RecordHead,
        volatile: &BTreeSet<BlockNo>,
        me: Holder,
        view: &View,
    ) -> Result<(), String> {
        if head.durable > self.durable {
            return Err(format!("a record declares the volatile record {} durable", head.durable));
        }
        self.submitted = head.sequence;
        for entry in &head.entries {
            match *entry {
                RecordEntry::Image { block, lock, lock_generation, version, .. } => {
                    let found = view.lock(lock).map(|lock| (lock.holder, lock.generation));
                    if found != Some((Some(me), lock_generation)) {
                        return Err(format!("a record logs block {block} without its lock {lock}"));
                    }
                    if volatile.contains(&lock) {
                        return Err(format!("a record depends on the volatile lock {lock}"));
                    }
                    let old = self.logged.remove(&block).filter(|old| old.revoked.is_none());
                    let mut dirty = old.map_or(Vec::new(), |old| old.dirty);
                    dirty.push((head.sequence, version));
                    self.logged.insert(block, Logged { lock, dirty, revoked: None });
                }
                RecordEntry::Revoke { block } => {
                    if let Some(logged) = self.logged.get_mut(&block) {
                        logged.revoked.get_or_insert(head.sequence);
                    }
                }
            }
        }
        Ok(())
    }

    fn log_group(&mut self, at: BlockNo, new: Group, view: &View) {
        let on_lun =
            || Group::decode(&view.lun.peek(at.offset(), BLOCK), view.layout.volume, at).ok();
        if let Some(old) = self.groups.remove(&new.owner).or_else(on_lun)
            && old.bitmap.union(&new.bitmap) != new.bitmap
        {
            let freed = (0..new.blocks).filter(|&bit| old.bitmap.get(bit) && !new.bitmap.get(bit));
            self.freeing.extend(freed.map(|bit| (new.owner.plus(bit.into()), self.submitted)));
        }
        self.groups.insert(new.owner, new);
    }

    /// Marks the submitted records durable, up to the first with a volatile write at one of these
    /// blocks of the ring. Returns the blocks that become free.
    pub fn committed(&mut self, volatile: impl Iterator<Item = BlockNo>) -> Vec<BlockNo> {
        let first = volatile.filter_map(|at| self.ring.get(&at)).min();
        self.durable = first.map_or(self.submitted, |sequence| sequence - 1);
        let freed = self.freeing.extract_if(.., |_, sequence| *sequence <= self.durable);
        freed.map(|(at, _)| at).collect()
    }

    /// Whether a record that is not durable frees any of these blocks.
    pub fn frees_any(&self, blocks: Range<BlockNo>) -> bool {
        self.freeing.range(blocks).next().is_some()
    }

    /// Checks that a block may receive data or a new lock, and forgets its images.
    pub fn check_reuse(&mut self, at: BlockNo) -> Result<(), String> {
        if self.freeing.contains_key(&at) {
            return Err(format!("freed space is reused before the commit: block {at}"));
        }
        match self.logged.remove(&at) {
            Some(logged) if logged.is_live(self.durable) => {
                Err(format!("metadata is overwritten without a durable revoke: block {at}"))
            }
            _ => Ok(()),
        }
    }

    /// A revoked image is accepted until its block is reused: the checkpoint may have started
    /// before the revoke.
    pub fn check_checkpoint(&self, at: BlockNo, version: Version) -> Result<(), String> {
        let dirty = self.logged.get(&at).map_or(&[][..], |logged| &logged.dirty);
        match dirty.iter().find(|(_, logged)| *logged == version) {
            Some((sequence, _)) if *sequence <= self.durable => Ok(()),
            Some(_) => Err(format!("a checkpoint overtakes the record of block {at}")),
            None => Err(format!("a checkpoint writes a stale or unlogged image to block {at}")),
        }
    }

    /// Records that a checkpoint write is durable.
    pub fn checkpointed(&mut self, at: BlockNo, version: Version) {
        if let Some(logged) = self.logged.get_mut(&at) {
            logged.dirty.retain(|(_, dirty)| *dirty > version);
        }
    }

    /// Live blocks that await a checkpoint, each with its lock and its oldest sequence number.
    fn dirty(&self) -> impl Iterator<Item = (BlockNo, BlockNo, u64)> {
        let live = self.logged.iter().filter(|(_, logged)| logged.is_live(self.durable));
        live.filter_map(|(at, logged)| Some((*at, logged.lock, logged.dirty.first()?.0)))
    }

    /// Checks that the records before `tail` may be discarded.
    pub fn check_tail(&self, tail: u64) -> Result<(), String> {
        self.dirty().find(|(.., sequence)| *sequence < tail).map_or(Ok(()), |(at, ..)| {
            Err(format!("a record is discarded before the checkpoint of block {at} is durable"))
        })
    }

    /// Records that a journal header is durable.
    pub fn tail_advanced(&mut self, tail: u64) {
        self.tail = self.tail.max(tail);
    }

    /// Checks that a lock may be released, and forgets its live images: replay skips them (R7).
    pub fn check_release(&mut self, lock: BlockNo) -> Result<(), String> {
        if let Some((at, ..)) = self.dirty().find(|(_, of, _)| *of == lock) {
            return Err(format!("metadata is dirty at the release of lock {lock}: block {at}"));
        }
        self.logged.retain(|_, logged| logged.lock != lock);
        self.groups.remove(&lock);
        Ok(())
    }
}

/// R10: a leaf of an extent map must not refer to volatile data.
fn check_map(node: &Node, at: BlockNo, volatile: &BTreeSet<BlockNo>) -> Result<(), String> {
    let extents = node.entries.iter().filter(|(key, _)| node.level == 0 && key.len() == 8);
    for entry in extents.filter_map(|(_, value)| MapEntry::decode(value).ok()) {
        let first_volatile =
            |run: MapRun| volatile.range(run.start..run.start.plus(run.len)).next();
        if let Some(block) = entry.parts(entry.mask).find_map(first_volatile) {
            return Err(format!("a record maps volatile data: block {block} in block {at}"));
        }
    }
    Ok(())
}
