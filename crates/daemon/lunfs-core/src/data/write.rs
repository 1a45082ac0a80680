//! Copying writes: data goes to owned or reserved blocks, then the map entries become pending.
//!
//! Invariants:
//! - R10: an entry references blocks only after they were written, and tracks the flush that
//!   makes them durable.
//! - Blocks are written whole, with the part beyond the old EOF zeroed.
//! - An extent moves to a new run with its valid blocks; the same entry frees the old runs.

use std::rc::Rc;

use futures_util::future::join_all;
use lunfs_format::{Access, BlockNo, Content, FileKind, Tree};

use super::plan::{Target, writes_of};
use super::{DataPath, INLINE_MAX, ensure_mutable, to_usize};
use crate::chain::effect::Effect;
use crate::chain::{Contents, SharedContents};
use crate::device::policy::Origin;
use crate::env::Bytes;
use crate::error::{Error, Kind, Result};
use crate::inode::map::{BLOCK_SIZE, EXTENT, SIZE_MAX, extent_ranges};
use crate::inode::state::InodeState;
use crate::lock::table::WriteGuard;
use crate::placement::Layout;
use crate::types::{Boxed, FileId};

/// Preconditions of a write.
#[derive(Clone, Copy)]
struct Conditions {
    /// Whether the write may end beyond EOF.
    may_grow: bool,
    /// The required value of `remote_changes`.
    unless_changed: Option<u64>,
    effect: Effect,
}

const WITHIN_SIZE: Conditions =
    Conditions { may_grow: false, unless_changed: None, effect: Effect::Write };

/// The longest write of a stream that counts as one to a log.
const LOG_WRITE_MAX: u64 = EXTENT / 4;

impl DataPath {
    /// Writes all of `data`. It is durable after `fsync`.
    pub fn write(&self, file: FileId, at: u64, data: Vec<u8>) -> Boxed<'_, Result<()>> {
        self.write_bytes(file, at, data.into())
    }

    /// Like `write`. The LUN gets whole blocks from this very memory.
    pub fn write_bytes(&self, file: FileId, at: u64, data: Bytes) -> Boxed<'_, Result<()>> {
        self.write_if(file, at, data, Conditions { may_grow: true, ..WITHIN_SIZE })
    }

    /// Like `write`, but never extends the file: a guest may not know yet that its disk has shrunk.
    pub fn write_within_size(
        &self,
        file: FileId,
        at: u64,
        data: Bytes,
        effect: Effect,
    ) -> Boxed<'_, Result<()>> {
        let conditions = Conditions { effect, ..WITHIN_SIZE };
        self.store.acquire_ahead();
        self.write_if(file, at, data, conditions)
    }

    /// Writes back pages cached when `remote_changes` was `changes`. Fails with `Stale`, writing
    /// nothing, if another host has changed the file since.
    pub fn write_back_cached(
        &self,
        file: FileId,
        at: u64,
        data: Vec<u8>,
        changes: u64,
    ) -> Boxed<'_, Result<()>> {
        let conditions = Conditions { unless_changed: Some(changes), ..WITHIN_SIZE };
        self.write_if(file, at, data.into(), conditions)
    }

    fn write_if(
        &self,
        file: FileId,
        at: u64,
        data: Bytes,
        conditions: Conditions,
    ) -> Boxed<'_, Result<()>> {
        Box::pin(async move {
            self.options.ensure_writable()?;
            let end = at.checked_add(data.len() as u64).filter(|end| *end <= SIZE_MAX);
            let end =
                end.ok_or_else(|| Error::new(Kind::TooLarge, "beyond the largest size of a file"))?;
            self.with_space_and_source(async || {
                if self.try_write_shared(file, at, &data, conditions).await? {
                    return Ok(());
                }
                // Boxed, since the slow path would bloat the future of every write.
                let held = Box::pin(self.lock_for_write(file, at, conditions)).await?;
                self.inodes.ensure_unchanged(file, conditions.unless_changed)?;
                if !conditions.may_grow && end > self.inodes.current(held.id).size {
                    return Err(Error::new(Kind::TooLarge, "beyond the end of the disk"));
                }
                Box::pin(self.write_exclusive(&held.guard, held.id, at, &data)).await
            })
            .await
        })
    }

    /// Locks a file's data. A thick disk first gets the space up to `at`, if it may grow.
    async fn lock_for_write(
        &self,
        file: FileId,
        at: u64,
        conditions: Conditions,
    ) -> Result<Contents> {
        let (effect, gap_end) = (conditions.effect, conditions.may_grow.then_some(at));
        let held = self.chains.lock_contents(file, effect).await?;
        match gap_end.filter(|end| *end > self.inodes.current_ref(held.id).size) {
            Some(end) if self.is_thick(file).await? => {
                drop(held);
                self.allocate_growth(file, end).await?;
                self.chains.lock_contents(file, effect).await
            }
            _ => Ok(held),
        }
    }

    /// Appends atomically under the file's lock. Returns the offset written to.
    pub fn append(&self, file: FileId, data: Vec<u8>) -> Boxed<'_, Result<u64>> {
        let data = Bytes::from(data);
        Box::pin(async move {
            self.options.ensure_writable()?;
            self.with_space_and_source(async || {
                let held = self.chains.lock_contents(file, Effect::Write).await?;
                let at = self.inodes.current(held.id).size;
                if at.saturating_add(data.len() as u64) > SIZE_MAX {
                    return Err(Error::new(Kind::TooLarge, "beyond the largest size of a file"));
                }
                self.write_exclusive(&held.guard, held.id, at, &data).await?;
                Ok(at)
            })
            .await
        })
    }

    /// Writes under shared guards, so that a guest can have many writes in flight. Returns `false`
    /// if the write needs the write guard, for example to grow the file.
    async fn try_write_shared(
        &self,
        file: FileId,
        at: u64,
        data: &Bytes,
        conditions: Conditions,
    ) -> Result<bool> {
        if data.is_empty() {
            return Ok(false);
        }
        let end = at + data.len() as u64;
        let Some((contents, state)) = self.share_for_writing(file, end, conditions.effect).await?
        else {
            return Ok(false);
        };
        self.inodes.ensure_unchanged(file, conditions.unless_changed)?;
        self.write_mapped(&state, at, data).await?;
        self.note_written(&state, contents.id, end);
        Ok(true)
    }

    /// Takes shared guards if the file has a map, reaches `end`, and is prepared for the write.
    /// Also returns its state.
    pub(super) async fn share_for_writing(
        &self,
        file: FileId,
        end: u64,
        effect: Effect,
    ) -> Result<Option<(SharedContents, Rc<InodeState>)>> {
        while let Some(shared) = self.chains.try_lock_contents_shared(file, Access::Write).await {
            let (id, inode) = (shared.id, self.inodes.current_ref(shared.id));
            if end > inode.size || !matches!(inode.content, Content::Tree(_)) {
                return Ok(None);
            }
            ensure_mutable(id, &inode)?;
            if !self.chains.is_prepared(file, effect).await? {
                return Ok(None);
            }
            let state = self.inodes.state(id);
            self.chains.supersede_previous_user(file, effect);
            if !self.needs_write_back(&state) {
                self.inodes.start_write_back_if_due(&state);
                return Ok(Some((shared, state)));
            }
            drop(shared);
            Box::pin(self.inodes.write_back_id(id)).await?;
        }
        Ok(None)
    }

    fn needs_write_back(&self, state: &InodeState) -> bool {
        state.pending_extents() > self.inodes.pending_max()
    }

    /// Updates size and timestamps after a write up to `end`.
    pub(super) fn note_written(&self, state: &InodeState, id: FileId, end: u64) {
        let now = self.device.wall();
        state.change(
            || self.store.cached_inode(id.addr),
            |p| {
                p.inode.size = p.inode.size.max(end);
                (p.inode.mtime, p.inode.ctime) = (now, now);
            },
        );
        self.inodes.wake_write_back();
    }

    pub(super) async fn write_exclusive(
        &self,
        guard: &WriteGuard,
        id: FileId,
        at: u64,
        data: &Bytes,
    ) -> Result<()> {
        if data.is_empty() {
            return Ok(());
        }
        let state = self.inodes.state(id);
        let inode = self.inodes.current(id);
        ensure_mutable(id, &inode)?;
        let may_be_inline = inode.kind == FileKind::File;
        // Write back first: this write's entries must not be logged without the size that covers
        // them, or a crash leaves valid blocks beyond EOF.
        if self.needs_write_back(&state) {
            self.inodes.write_back(guard).await?;
        }
        let end = at + data.len() as u64;
        match &inode.content {
            Content::Empty | Content::Bytes(_)
                if may_be_inline && end <= INLINE_MAX && inode.size <= INLINE_MAX =>
            {
                self.write_inline(&state, id, at, data);
            }
            Content::Empty | Content::Bytes(_) => {
                self.convert_inline(&state, id).await?;
                self.zero_tail_and_write(&state, id, at, data).await?;
            }
            Content::Tree(_) => self.zero_tail_and_write(&state, id, at, data).await?,
        }
        self.note_written(&state, id, end);
        Ok(())
    }

    fn write_inline(&self, state: &InodeState, id: FileId, at: u64, data: &[u8]) {
        state.change(
            || self.store.cached_inode(id.addr),
            |p| {
                let mut bytes = match std::mem::replace(&mut p.inode.content, Content::Empty) {
                    Content::Bytes(bytes) => bytes,
                    Content::Empty | Content::Tree(_) => Vec::new(),
                };
                let (from, to) = (to_usize(at), to_usize(at) + data.len());
                if bytes.len() < to {
                    bytes.resize(to, 0);
                }
                bytes[from..to].copy_from_slice(data);
                p.inode.content = Content::Bytes(bytes);
            },
        );
    }

    /// Moves inline data into blocks.
    pub(crate) async fn convert_inline(&self, state: &Rc<InodeState>, id: FileId) -> Result<()> {
        let inode = self.inodes.current(id);
        let bytes = match inode.content {
            Content::Bytes(bytes) => bytes,
            Content::Empty | Content::Tree(_) => Vec::new(),
        };
        if !bytes.is_empty() {
            self.write_mapped(state, 0, &bytes.into()).await?;
        }
        state.change(
            || self.store.cached_inode(id.addr),
            |p| p.inode.content = Content::Tree(Tree::Empty),
        );
        Ok(())
    }

    /// Writes to blocks, first zeroing the tail of the last block if `at` is beyond EOF.
    async fn zero_tail_and_write(
        &self,
        state: &Rc<InodeState>,
        id: FileId,
        at: u64,
        data: &Bytes,
    ) -> Result<()> {
        let size = self.inodes.current(id).size;
        // Equivalent mutation (`at > size` with true): `zero_tail` returns at once unless `at` is
        // beyond EOF.
        if at > size {
            self.zero_tail(state, id, size, at).await?;
        }
        self.write_mapped(state, at, data).await
    }

    /// Zeroes from the old EOF to the end of its block, or to `to` if that is nearer.
    pub(super) async fn zero_tail(
        &self,
        state: &Rc<InodeState>,
        id: FileId,
        size: u64,
        to: u64,
    ) -> Result<()> {
        let end = to.min(size.next_multiple_of(BLOCK_SIZE));
        // Backing data needs no zeroing: `visible` never exceeds any size this layer has had.
        if end <= size {
            return Ok(());
        }
        let entry = self.inodes.current_entry(id, size / EXTENT).await?;
        let block = size % EXTENT / BLOCK_SIZE;
        if entry.mask >> block & 1 == 0 {
            return Ok(());
        }
        let zeroes = vec![0; to_usize(end - size)];
        self.write_mapped(state, size, &zeroes.into()).await
    }

    async fn write_mapped(&self, state: &InodeState, at: u64, data: &Bytes) -> Result<()> {
        let range = at..at + data.len() as u64;
        // A guest's map cache also knows the writes that have not come through here.
        let is_of_guest = state.loan().is_some_and(|loan| loan.cache.is_stream(&range));
        let is_stream = state.streams.borrow_mut().note(range) >= EXTENT || is_of_guest;
        let is_log = is_of_guest && data.len() as u64 <= LOG_WRITE_MAX;
        self.write_with(state, Layout { is_stream, is_log, ..self.layout_for(state) }, at, data)
            .await
    }

    /// The layout for a write that continues no stream.
    pub(super) fn layout_for(&self, state: &InodeState) -> Layout {
        let is_exact = self.transfer_targets.borrow().values().any(|top| *top == state.id);
        Layout { is_exact, ..self.layout_of(&self.inodes.current_ref(state.id)) }
    }

    pub(super) async fn write_with(
        &self,
        state: &InodeState,
        layout: Layout,
        at: u64,
        data: &Bytes,
    ) -> Result<()> {
        let (id, chain) = (state.id, self.chains.chain(state.id).await?);
        let target = Target { state, chain: &chain, layout };
        let mut plans = Vec::with_capacity(1);
        for part in extent_ranges(at, data.len() as u64) {
            let from = to_usize(part.index * EXTENT + part.from - at);
            plans.push(self.plan(&target, part, data, from).await?);
        }
        self.write_all(writes_of(&plans, data)).await?;
        let flush_epoch = self.device.flushes_begun();
        state.written.set(Some(flush_epoch));
        for plan in plans {
            plan.install(state, flush_epoch, || self.store.cached_inode(id.addr));
        }
        Ok(())
    }

    /// Writes concurrently, and returns only when none of the writes is in flight.
    pub(super) async fn write_all(&self, writes: Vec<(BlockNo, Bytes)>) -> Result<()> {
        let write = |(at, bytes)| self.device.write_for(Origin::Guest, at, bytes, false);
        match <[_; 1]>::try_from(writes) {
            Ok([only]) => write(only).await,
            Err(writes) => join_all(writes.into_iter().map(write)).await.into_iter().collect(),
        }
    }
}
