//! What precedes each change of a file's data, so that no redo log is replayed over it (R34).
//!
//! | log | before the change |
//! |---|---|
//! | of this daemon | it is emptied, unless the change is its client's (`inode/redo.rs`) |
//! | of another live daemon | nothing: it was emptied when that host released the lock |
//! | of a dead daemon | the change is noted in that daemon's listing (`file/listings.rs`) |

use std::rc::Rc;

use lunfs_format::xattr::ANCHOR_XATTR;
use lunfs_format::{Holder, Tree};
use lunfs_rules::disk_state::{Condition, Fact};

use super::Chains;
use crate::error::Result;
use crate::lock::table::WriteGuard;
use crate::types::{Boxed, FileId};

/// What an operation does to the bytes of a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Effect {
    /// It changes none: it allocates space, or sets a time.
    None,
    /// It discards those from this offset on, if the file is longer.
    Cut(u64),
    /// It writes or zeroes some.
    Write,
    /// The same for a client of an export, which keeps this daemon's redo log valid itself.
    ClientWrite,
    /// The same from the redo log of a dead daemon. It fails if other changes have been noted.
    Replay(Holder, Changes),
}

/// What has happened to a file since a daemon ended.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Changes {
    /// Something other than that daemon's redo log has written it.
    pub is_written: bool,
    /// The least size that it was cut to. A rollback counts as 0.
    pub cut_to: Option<u64>,
}

impl Changes {
    /// Those of both.
    pub fn and(self, other: Changes) -> Changes {
        let cut_to = self.cut_to.into_iter().chain(other.cut_to).min();
        Changes { is_written: self.is_written || other.is_written, cut_to }
    }
}

impl Effect {
    /// What it means to the clients of the dead daemon `host`.
    pub fn changes_for(self, host: Holder) -> Changes {
        match self {
            Effect::None => Changes::default(),
            Effect::Replay(own, _) if own == host => Changes::default(),
            Effect::Cut(size) => Changes { is_written: false, cut_to: Some(size) },
            Effect::Write | Effect::ClientWrite | Effect::Replay(..) => {
                Changes { is_written: true, cut_to: None }
            }
        }
    }
}

/// The listings of daemons and the tokens of VMs, which the file layer stores. The caller holds the
/// file's guard.
pub(crate) trait Listings {
    /// Fails while a fenced VM of this host has the file open (R37).
    fn ensure_not_fenced(&self, file: FileId) -> Boxed<'_, Result<()>>;
    /// Whether no listing needs to learn of a write.
    fn are_writes_noted(&self, file: FileId) -> Boxed<'_, Result<bool>>;
    /// Notes an effect in the listings of dead daemons, durably.
    fn note<'a>(&'a self, file: &'a WriteGuard, effect: Effect) -> Boxed<'a, Result<()>>;
}

impl Chains {
    /// Precedes a change under the write guards of a file and of the inode that has its data.
    pub(crate) async fn prepare_change(
        &self,
        [file, data]: [&WriteGuard; 2],
        effect: Effect,
    ) -> Result<()> {
        let id = file.entry.file();
        if matches!(effect, Effect::Cut(_) | Effect::Replay(..)) {
            self.ensure_not_anchored(id).await?;
        }
        if self.needs_closed_flush_log(id, effect) {
            self.inodes.close_flush_log(data).await?;
        }
        if effect != Effect::ClientWrite {
            // Also for growth: a later entry must not lie beyond the size that a crash leaves.
            self.inodes.empty_redo_log(id, data).await?;
        }
        let is_noted = match effect {
            Effect::None => true,
            // A rollback replaces the contents of an empty disk too.
            Effect::Cut(0) | Effect::Replay(..) => false,
            Effect::Cut(size) => size >= self.inodes.current_ref(data.entry.file()).size,
            Effect::Write | Effect::ClientWrite => self.are_writes_noted(id).await?,
        };
        if is_noted {
            return Ok(());
        }
        self.listings().ensure_not_fenced(id).await?;
        self.listings().note(file, effect).await
    }

    /// Whether a write needs no `prepare_change`, so that the caller's shared guards suffice.
    pub(crate) async fn is_prepared(&self, file: FileId, effect: Effect) -> Result<bool> {
        match effect {
            Effect::None => Ok(true),
            _ if self.needs_closed_flush_log(file, effect) => Ok(false),
            Effect::Write if self.inodes.active_redo_log(file).is_some() => Ok(false),
            Effect::Write | Effect::ClientWrite => self.are_writes_noted(file).await,
            Effect::Cut(_) | Effect::Replay(..) => Ok(false),
        }
    }

    /// R53: only the client of an armed redo log changes a disk that has a flush log.
    fn needs_closed_flush_log(&self, file: FileId, effect: Effect) -> bool {
        let log = self.inodes.last_top(file).and_then(|top| self.inodes.own_flush_log(top));
        log.is_some_and(|log| effect != Effect::ClientWrite || log.records.is_flush_log_closing())
    }

    /// A daemon that dies while this host holds the lock leaves no entries, so one look suffices
    /// for the writers that have run beside it. Each new writer causes another.
    async fn are_writes_noted(&self, file: FileId) -> Result<bool> {
        let state = self.inodes.state(file);
        if !state.are_writes_noted.get() {
            let has_none = self.inodes.current_ref(file).xattrs == Tree::Empty;
            if !has_none {
                self.ensure_not_anchored(file).await?;
                self.listings().ensure_not_fenced(file).await?;
            }
            state.are_writes_noted.set(has_none || self.listings().are_writes_noted(file).await?);
        }
        Ok(state.are_writes_noted.get())
    }

    /// The caller holds the guard.
    pub(crate) async fn is_anchored(&self, file: FileId) -> Result<bool> {
        Ok(self.inodes.current_ref(file).top.is_some() && self.has_flag(file, ANCHOR_XATTR).await?)
    }

    /// R49, for a change that has passed no admission.
    async fn ensure_not_anchored(&self, file: FileId) -> Result<()> {
        match Box::pin(self.is_anchored(file)).await? {
            true => Err(Fact { condition: Condition::Anchored, user: None }.into()),
            false => Ok(()),
        }
    }

    pub(super) fn listings(&self) -> Rc<dyn Listings> {
        self.listings.upgrade().expect("a volume outlives its operations")
    }
}
