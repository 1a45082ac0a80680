//! Writing: grains go to own or reserved blocks first, then their map entries are pending.
//!
//! Invariants:
//! - R10: no block is named by an entry before its grains were written; the entry remembers which
//!   flush makes them durable.
//! - A grain is written whole. What of it lies beyond the old end of the file is zeroed first.
//! - A run that grows takes its valid grains along; the old one is given up with the same entry.

use std::rc::Rc;

use futures_util::future::join_all;
use lunfs_format::{Content, FileKind, Tree};

use super::{DataPath, INLINE_MAX, may_change, to_usize};
use crate::chain::SharedContents;
use crate::error::{Error, Kind, Result};
use crate::inode::map::{BLOCK_SIZE, EXTENT, SIZE_MAX, extent_ranges};
use crate::inode::state::InodeState;
use crate::lock::table::WriteGuard;
use crate::types::{Boxed, FileId};

/// When a write is refused.
#[derive(Clone, Copy)]
struct Conditions {
    /// Unless set: if it ends behind the end of the file.
    may_grow: bool,
    /// If `changes_elsewhere` is not this.
    unless_changed: Option<u64>,
}

impl DataPath {
    /// Writes all of `data`. It is durable after `fsync`.
    pub fn write(&self, file: FileId, at: u64, data: Vec<u8>) -> Boxed<'_, Result<()>> {
        self.write_where(file, at, data, Conditions { may_grow: true, unless_changed: None })
    }

    /// The same, but the file never becomes longer than it is: for who has it as a disk, and may
    /// not know yet that it was cut.
    pub fn write_inside(&self, file: FileId, at: u64, data: Vec<u8>) -> Boxed<'_, Result<()>> {
        self.write_where(file, at, data, Conditions { may_grow: false, unless_changed: None })
    }

    /// Writes back what was cached when `changes_elsewhere` was `changes`. An error of kind
    /// `Stale`: another host has changed the file since, and nothing was written over that.
    pub fn write_back_cached(
        &self,
        file: FileId,
        at: u64,
        data: Vec<u8>,
        changes: u64,
    ) -> Boxed<'_, Result<()>> {
        let conditions = Conditions { may_grow: false, unless_changed: Some(changes) };
        self.write_where(file, at, data, conditions)
    }

    fn write_where(
        &self,
        file: FileId,
        at: u64,
        data: Vec<u8>,
        conditions: Conditions,
    ) -> Boxed<'_, Result<()>> {
        Box::pin(async move {
            self.options.ensure_writable()?;
            let end = at.checked_add(data.len() as u64).filter(|end| *end <= SIZE_MAX);
            let end =
                end.ok_or_else(|| Error::new(Kind::TooLarge, "beyond the largest size of a file"))?;
            self.store
                .with_space(async || {
                    if self.write_beside(file, at, &data, conditions).await? {
                        return Ok(());
                    }
                    let held = self.chains.lock_contents(file).await?;
                    self.inodes.ensure_unchanged(file, conditions.unless_changed)?;
                    if !conditions.may_grow && end > self.inodes.current(held.id).size {
                        return Err(Error::new(Kind::TooLarge, "beyond the end of the disk"));
                    }
                    self.write_guarded(&held.guard, held.id, at, &data).await
                })
                .await
        })
    }

    /// Writes at the end of the file, wherever that is when the lock is ours; returns where it was.
    pub fn append(&self, file: FileId, data: Vec<u8>) -> Boxed<'_, Result<u64>> {
        Box::pin(async move {
            self.options.ensure_writable()?;
            self.store
                .with_space(async || {
                    let held = self.chains.lock_contents(file).await?;
                    let at = self.inodes.current(held.id).size;
                    if at.saturating_add(data.len() as u64) > SIZE_MAX {
                        return Err(Error::new(
                            Kind::TooLarge,
                            "beyond the largest size of a file",
                        ));
                    }
                    self.write_guarded(&held.guard, held.id, at, &data).await?;
                    Ok(at)
                })
                .await
        })
    }

    /// Writes where neither the size changes nor what kind of contents it is, beside others who do
    /// the same; a guest has many writes under way. `false`: it takes a write guard.
    async fn write_beside(
        &self,
        file: FileId,
        at: u64,
        data: &[u8],
        conditions: Conditions,
    ) -> Result<bool> {
        if data.is_empty() {
            return Ok(false);
        }
        let end = at + data.len() as u64;
        let Some((contents, inode, size)) = self.share_for_writing(file, end).await? else {
            return Ok(false);
        };
        self.inodes.ensure_unchanged(file, conditions.unless_changed)?;
        self.write_mapped(&inode, contents.id, size, at, data).await?;
        self.note_written(&inode, contents.id, end);
        Ok(true)
    }

    /// Guards for that, if neither changes up to `end`, and the size.
    pub(super) async fn share_for_writing(
        &self,
        file: FileId,
        end: u64,
    ) -> Result<Option<(SharedContents, Rc<InodeState>, u64)>> {
        while let Some(shared) = self.chains.try_lock_contents_shared(file).await {
            let (id, body) = (shared.id, self.inodes.current(shared.id));
            if end > body.size || !matches!(body.content, Content::Tree(_)) {
                return Ok(None);
            }
            may_change(id, &body)?;
            let inode = self.inodes.state(id);
            self.inodes.state(file).used_before.set(None);
            if !self.is_full(&inode) {
                return Ok(Some((shared, inode, body.size)));
            }
            drop(shared);
            self.inodes.write_back_id(id).await?;
        }
        Ok(None)
    }

    fn is_full(&self, inode: &InodeState) -> bool {
        let max = self.inodes.write_back_limits.get().pending;
        inode.pending.borrow().as_ref().is_some_and(|p| p.extents.len() > max)
    }

    /// Notes that something was written up to `end`.
    pub(super) fn note_written(&self, inode: &InodeState, id: FileId, end: u64) {
        let now = self.device.wall();
        inode.change(
            || self.store.cached_inode(id.addr),
            |p| {
                p.body.size = p.body.size.max(end);
                (p.body.mtime, p.body.ctime) = (now, now);
            },
        );
        self.inodes.wake_write_back();
    }

    async fn write_guarded(
        &self,
        guard: &WriteGuard,
        id: FileId,
        at: u64,
        data: &[u8],
    ) -> Result<()> {
        if data.is_empty() {
            return Ok(());
        }
        let inode = self.inodes.state(id);
        let body = self.inodes.current(id);
        may_change(id, &body)?;
        let may_be_inline = body.kind == FileKind::File;
        // Before, not behind: once this write has entries in the map, the size that covers them
        // must be there too, or a crash leaves valid grains beyond the end of the file.
        if self.is_full(&inode) {
            self.inodes.write_back(guard).await?;
        }
        let end = at + data.len() as u64;
        match &body.content {
            Content::Empty | Content::Bytes(_)
                if may_be_inline && end <= INLINE_MAX && body.size <= INLINE_MAX =>
            {
                self.write_inline(&inode, id, at, data);
            }
            Content::Empty | Content::Bytes(_) => {
                self.convert_inline(&inode, id).await?;
                self.write_extending(&inode, id, at, data).await?;
            }
            Content::Tree(_) => self.write_extending(&inode, id, at, data).await?,
        }
        self.note_written(&inode, id, end);
        Ok(())
    }

    fn write_inline(&self, inode: &InodeState, id: FileId, at: u64, data: &[u8]) {
        inode.change(
            || self.store.cached_inode(id.addr),
            |p| {
                let mut bytes = match std::mem::replace(&mut p.body.content, Content::Empty) {
                    Content::Bytes(bytes) => bytes,
                    Content::Empty | Content::Tree(_) => Vec::new(),
                };
                let (from, to) = (to_usize(at), to_usize(at) + data.len());
                if bytes.len() < to {
                    bytes.resize(to, 0);
                }
                bytes[from..to].copy_from_slice(data);
                p.body.content = Content::Bytes(bytes);
            },
        );
    }

    /// Moves bytes out of the inode into blocks.
    pub(crate) async fn convert_inline(&self, inode: &Rc<InodeState>, id: FileId) -> Result<()> {
        let body = self.inodes.current(id);
        let bytes = match body.content {
            Content::Bytes(bytes) => bytes,
            Content::Empty | Content::Tree(_) => Vec::new(),
        };
        let size = body.size;
        if !bytes.is_empty() {
            self.write_mapped(inode, id, size, 0, &bytes).await?;
        }
        inode.change(
            || self.store.cached_inode(id.addr),
            |p| p.body.content = Content::Tree(Tree::Empty),
        );
        Ok(())
    }

    /// Writes to blocks, zeroing what lies between the old end and `at` in the old end's grain.
    async fn write_extending(
        &self,
        inode: &Rc<InodeState>,
        id: FileId,
        at: u64,
        data: &[u8],
    ) -> Result<()> {
        let size = self.inodes.current(id).size;
        if at > size {
            self.zero_tail(inode, id, size, at).await?;
        }
        self.write_mapped(inode, id, size, at, data).await
    }

    /// Zeroes from the old end to the end of its grain, or to `to` if that is nearer.
    pub(super) async fn zero_tail(
        &self,
        inode: &Rc<InodeState>,
        id: FileId,
        size: u64,
        to: u64,
    ) -> Result<()> {
        let end = to.min(size.next_multiple_of(BLOCK_SIZE));
        // What is below shows up to `visible` at most, which no end of this layer was below.
        if end <= size {
            return Ok(());
        }
        let entry = self.current_entry(id, size / EXTENT).await?;
        let grain = size % EXTENT / BLOCK_SIZE;
        if entry.block.is_none() || entry.mask >> grain & 1 == 0 {
            return Ok(());
        }
        let zeroes = vec![0; to_usize(end - size)];
        self.write_mapped(inode, id, size, size, &zeroes).await
    }

    pub(super) async fn write_mapped(
        &self,
        inode: &Rc<InodeState>,
        id: FileId,
        size: u64,
        at: u64,
        data: &[u8],
    ) -> Result<()> {
        let chain = self.chains.chain(id).await?;
        let mut jobs = Vec::new();
        for part in extent_ranges(at, data.len() as u64) {
            let from = to_usize(part.index * EXTENT + part.from - at);
            let bytes = &data[from..from + to_usize(part.to - part.from)];
            jobs.push(self.plan(inode, &chain, size, part, bytes).await?);
        }
        let writes = jobs
            .iter_mut()
            .map(|job| self.device.write(job.at, std::mem::take(&mut job.bytes), false));
        for answer in join_all(writes).await {
            answer?;
        }
        let complete = self.device.flushes_begun();
        inode.written.set(Some(complete));
        for job in jobs {
            job.install(inode, complete, || self.store.cached_inode(id.addr));
        }
        Ok(())
    }
}
