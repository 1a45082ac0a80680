//! Transfers: bytes that somebody else moves, straight between the disk and memory that the core
//! does not touch.
//!
//! ```text
//!  asked: guards, places, `until`  ->  moved by the caller  ->  `wrote` or `may_believe`
//! ```
//!
//! Invariants:
//! - While a transfer lives, the lock stays here, and its places are the file's. So it lives until
//!   nothing of it is under way, whatever happens to who moves it.
//! - Who has a transfer can always end it, whatever else he waits for: others wait for its guards,
//!   and whoever asks next waits behind them.
//! - R1: the caller submits nothing at `until` or later, and gives nobody what was read before he
//!   knows that the lease was open after it.
//! - R10: the map shows what was written when `wrote` was called, and no earlier.

use std::rc::Rc;

use lunfs_format::{Content, MapEntry};

use super::plan::{Found, Job};
use super::{GRAIN, Part, grains, mask_of, own_patches, parts};
use crate::disk::{Patch, SharedContents, Stack};
use crate::env::Instant;
use crate::error::{Kind, Result};
use crate::inode::InodeState;
use crate::lifecycle::Operation;
use crate::types::{Boxed, FileId};
use crate::volume::Volume;

/// Bytes of a transfer that lie one behind the other.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Piece {
    /// Byte offset on the disk; `None`: they read zero.
    pub at: Option<u64>,
    /// How many.
    pub len: u64,
}

/// Leave to move the bytes of a range of a file.
pub struct Transfer {
    /// All of the range, in order. Offsets and lengths are multiples of the device's unit.
    pub pieces: Vec<Piece>,
    /// Nothing is submitted at this moment or later.
    pub until: Instant,
    writes: Option<Writes>,
    contents: SharedContents,
    volume: Rc<Volume>,
    _operation: Operation,
}

/// What becomes of the map when all is written.
struct Writes {
    inode: Rc<InodeState>,
    jobs: Vec<Job>,
}

impl Drop for Writes {
    fn drop(&mut self) {
        self.inode.lent.set(self.inode.lent.get() - 1);
    }
}

impl Transfer {
    /// Does `wrote` change the file's map? If not, a write that promises nothing about a power loss
    /// may be answered before it is called. What is to be durable takes an `fsync` behind it in any
    /// case: an entry that was changed before may still be in memory only.
    pub fn changes_map(&self) -> bool {
        self.writes.iter().flat_map(|writes| &writes.jobs).any(|job| job.changed)
    }

    /// All of it was written, and answered by the disk.
    pub fn wrote(mut self) {
        let Some(mut writes) = self.writes.take() else { return };
        let (volume, id) = (&self.volume, self.contents.id);
        let complete = volume.device.flushes_begun();
        writes.inode.written.set(Some(complete));
        for job in std::mem::take(&mut writes.jobs) {
            job.install(&writes.inode, complete, || volume.cached_inode(id.addr));
        }
        volume.note_written(&writes.inode, id, 0);
    }

    /// A write failed that may have landed, or may yet: this host stops.
    pub fn failed(self, why: &str) {
        self.volume.device.self_fence(why);
    }

    /// What was read may be given to whoever asked (R1): a host that was stopped meanwhile must not
    /// deliver what it found.
    pub async fn may_believe(self) -> Result<()> {
        self.volume.device.wait_for_lease().await.map(drop)
    }
}

impl Volume {
    /// Leave to read a range. `None`: it takes more than moving bytes, as `read` does.
    pub fn transfer_from(
        &self,
        file: FileId,
        at: u64,
        len: u64,
    ) -> Boxed<'_, Result<Option<Transfer>>> {
        Box::pin(async move {
            let (volume, _operation) = self.lend()?;
            let Some(contents) = self.share_contents(file).await else { return Ok(None) };
            let body = self.current(contents.id);
            let is_inside = at.checked_add(len).is_some_and(|end| end <= body.size);
            let has_map = match body.content {
                Content::Tree(_) => true,
                Content::Empty => body.layer.below.is_some(),
                Content::Bytes(_) => false,
            };
            if !is_inside || !has_map {
                return Ok(None);
            }
            let stack = self.stack(contents.id).await?;
            let mut pieces = Vec::new();
            for part in parts(at, len) {
                let entry = self.current_entry(contents.id, part.index).await?;
                add_shown(&mut pieces, self.shown(&stack, &entry, &part).await?, &part);
            }
            let unit = u64::from(self.device.env.lun.capabilities().logical_block);
            let is_whole = |piece: &Piece| {
                [piece.len, piece.at.unwrap_or(0)].iter().all(|n| n.is_multiple_of(unit))
            };
            if !pieces.iter().all(is_whole) {
                return Ok(None);
            }
            let until = self.device.wait_for_lease().await?;
            Ok(Some(Transfer { pieces, until, writes: None, contents, volume, _operation }))
        })
    }

    /// Leave to write a range of whole grains. `None`: it takes more than moving bytes, as `write`
    /// does.
    pub fn transfer_to(
        &self,
        file: FileId,
        at: u64,
        len: u64,
    ) -> Boxed<'_, Result<Option<Transfer>>> {
        Box::pin(async move {
            self.writable()?;
            let is_whole = len > 0 && [at, len].iter().all(|n| n.is_multiple_of(GRAIN));
            let Some(end) = at.checked_add(len).filter(|_| is_whole) else { return Ok(None) };
            self.with_space(async || {
                let Some((contents, inode, size)) = self.share_for_writing(file, end).await? else {
                    return Ok(None);
                };
                let mut jobs = Vec::new();
                for part in parts(at, len) {
                    match self.find_place(&inode, size, part).await? {
                        Found::Place(job) => jobs.push(job),
                        Found::Old(..) => return Ok(None),
                    }
                }
                let lens = parts(at, len).map(|part| part.to - part.from);
                let places = jobs.iter().map(|job| Some(job.at.offset()));
                let mut pieces = Vec::new();
                for (at, len) in places.zip(lens) {
                    add(&mut pieces, at, len);
                }
                inode.lent.set(inode.lent.get() + 1);
                let writes = Some(Writes { inode, jobs });
                let until = self.device.wait_for_lease().await?;
                let (volume, _operation) = self.lend()?;
                Ok(Some(Transfer { pieces, until, writes, contents, volume, _operation }))
            })
            .await
        })
    }

    /// What a transfer keeps until it ends.
    fn lend(&self) -> Result<(Rc<Volume>, Operation)> {
        Ok((self.weak().upgrade().ok_or(Kind::Stopped)?, self.lifecycle.operation()?))
    }

    /// What shows of a part of an extent: its own grains and those of layers below.
    pub(super) async fn shown(
        &self,
        stack: &Stack,
        entry: &MapEntry,
        part: &Part,
    ) -> Result<Vec<Patch>> {
        let wanted = grains(part.from, part.to);
        let mut patches = own_patches(entry, &wanted);
        let shows_below = !entry.zero && mask_of(wanted.clone()) & !entry.mask != 0;
        if shows_below && !stack.is_empty() {
            let below = self.below(stack, part.index).await?;
            patches.extend(below.iter().flat_map(|patch| patch.without(entry.mask, &wanted)));
        }
        Ok(patches)
    }
}

/// Adds what shows of a part, and zeroes where nothing does.
fn add_shown(pieces: &mut Vec<Piece>, mut patches: Vec<Patch>, part: &Part) {
    patches.sort_by_key(|patch| patch.from);
    let mut next = part.from;
    for patch in patches {
        let (from, to) = patch.bytes_in(part);
        if from < to {
            add(pieces, None, from - next);
            add(pieces, Some(patch.block.offset() + from - patch.from * GRAIN), to - from);
            next = to;
        }
    }
    add(pieces, None, part.to - next);
}

/// Adds bytes behind the last ones.
fn add(pieces: &mut Vec<Piece>, at: Option<u64>, len: u64) {
    match pieces.last_mut() {
        _ if len == 0 => {}
        Some(last) if at == last.at.map(|at| at + last.len) => last.len += len,
        _ => pieces.push(Piece { at, len }),
    }
}
