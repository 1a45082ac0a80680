//! Which hosts have a file open, as far as it matters to other hosts.
//!
//! Opening for writing takes the file's lock, opening for reading takes none. While a program of
//! this host has a file open for writing, every release of the file's lock leaves a record of this
//! host in the body. So the next holder, and everybody who reads the body, learns who may write.
//!
//! ```text
//!  open for writing --lock released--> recorded --last close--> lock taken, record removed
//!        |                                |  ^
//!        `--last close--> nothing to do   `--'  lock taken and released again: the record stays
//! ```
//!
//! | module | what it holds |
//! |---|---|
//! | `deleted` | deleted files that programs of other hosts have open |
//!
//! Invariants:
//! - A live host that has a file open for writing holds the file's lock, or the body names it.
//! - A file without a name is opened only beside another handle of this host.
//! - A record says nothing once its host's incarnation is over, like the holder of a lock.

pub(crate) mod deleted;

use std::ops::Bound;
use std::time::Duration;

use lunfs_format::{Access, Holder, Opener, Tree};

use super::Files;
use super::attributes::Edit;
use crate::error::{Kind, Result};
use crate::inode::ensure_file;
use crate::inode::handles::{decoded, inline_openers};
use crate::lock::table::WriteGuard;
use crate::store::allocate::Purpose;
use crate::store::load::HeldTree;
use crate::store::tree::{self, NodeStore};
use crate::types::{Boxed, FileId};

/// Records of other hosts that one change removes because those hosts are gone.
const REMOVED_MAX: usize = 16;
/// How often the removal of a record is tried again, and the first pause before that.
const TRIES: u32 = 16;
const PAUSE: Duration = Duration::from_millis(250);

/// Whether programs of other hosts may write to a file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Sharing {
    /// No other live host has it open for writing.
    Alone,
    /// These have.
    Beside(Vec<Holder>),
}

/// A handle that is being opened. It is closed again unless that comes to its end.
struct Opening<'v> {
    files: &'v Files,
    file: FileId,
    access: Access,
    is_open: bool,
}

impl<'v> Opening<'v> {
    fn new(files: &'v Files, file: FileId) -> Opening<'v> {
        let handles = &files.inodes.state(file).handles;
        handles.all.set(handles.all.get() + 1);
        handles.opening.set(handles.opening.get() + 1);
        Opening { files, file, access: Access::Read, is_open: false }
    }

    fn end(mut self) {
        self.is_open = true;
    }
}

impl Drop for Opening<'_> {
    fn drop(&mut self) {
        let handles = &self.files.inodes.state(self.file).handles;
        handles.opening.set(handles.opening.get().saturating_sub(1));
        if !self.is_open {
            self.files.close(self.file, self.access);
        }
    }
}

/// The entries of all records, valid or not.
async fn entries(store: &impl NodeStore, xattrs: &Tree) -> Result<Vec<tree::Entry>> {
    let mut all: Vec<tree::Entry> = Vec::new();
    loop {
        let max = all.len().max(4);
        let from = all
            .last()
            .map_or(Bound::Included(Opener::KEYS_FROM), |(key, _)| Bound::Excluded(&key[..]));
        let mut found = tree::scan(store, xattrs, from, max).await?;
        found.retain(|(key, _)| Opener::is_key(key));
        let is_end = found.len() < max;
        all.extend(found);
        if is_end {
            return Ok(all);
        }
    }
}

impl Files {
    /// Counts an open handle of a program of this host, and says who else writes to the file.
    /// `close` counts it down. The file is open from the first poll on, before anything waits.
    pub fn open(&self, file: FileId, access: Access) -> Boxed<'_, Result<Sharing>> {
        Box::pin(async move {
            let _operation = self.lifecycle.operation()?;
            let mut opening = Opening::new(self, file);
            let openers = match access {
                Access::Write => {
                    let openers = self.open_to_write(file).await?;
                    opening.access = access;
                    Some(openers)
                }
                Access::Read => {
                    self.must_not_be_deleted(file).await?;
                    self.known_openers(file)
                }
            };
            let sharing = match openers {
                Some(openers) => self.sharing(file, openers).await,
                None => self.sharing_now(file).await?,
            };
            opening.end();
            Ok(sharing)
        })
    }

    /// A look costs I/O, so only what may have been deleted is looked at. The handle counts
    /// already: whoever asks about the file from now on is told that it is open here.
    async fn must_not_be_deleted(&self, file: FileId) -> Result<()> {
        if !self.deleted.borrow().is_suspect(file) {
            return Ok(());
        }
        let is_linked = self
            .inodes
            .with_view(file, async |view| {
                ensure_file(&view.body)?;
                self.inodes.state(file).handles.ensure_linked(&view.body)?;
                Ok(view.body.nlink > 0)
            })
            .await?;
        if is_linked {
            self.deleted.borrow_mut().clear(file);
        }
        Ok(())
    }

    async fn open_to_write(&self, file: FileId) -> Result<Vec<Opener>> {
        let _guard = self.locks.acquire(file).await?;
        // R1: what is known under a lock counts only while the lease is open.
        self.device.wait_for_lease().await?;
        let body = self.inodes.current(file);
        ensure_file(&body)?;
        let store = HeldTree { store: &self.store, id: file };
        let openers = decoded(&entries(&store, &body.xattrs).await?);
        let inode = self.inodes.state(file);
        let handles = &inode.handles;
        handles.ensure_linked(&body)?;
        let own = openers.iter().find(|opener| opener.host == self.members.me());
        handles.recorded.set(own.map(|own| own.access));
        // Under the guard: the lock cannot go before the handle counts as one that writes.
        handles.writing.set(handles.writing.get() + 1);
        Ok(openers)
    }

    /// Counts a handle for writing of a file that this host has just made, without waiting. The
    /// caller has its guard, and no other host knows the file.
    pub fn open_new(&self, file: FileId) {
        let handles = &self.inodes.state(file).handles;
        handles.all.set(handles.all.get() + 1);
        handles.writing.set(handles.writing.get() + 1);
    }

    /// Counts a handle down. The last one of a deleted file lets its space go.
    pub fn close(&self, file: FileId, access: Access) {
        let inode = self.inodes.state(file);
        inode.handles.remove(access);
        if inode.handles.is_record_outdated() {
            self.remove_record(file);
        }
        self.reap_if_closed(file);
        self.chains.clear_user(file);
    }

    /// Who else writes to a file now. It may take reading the body.
    pub fn sharing_now(&self, file: FileId) -> Boxed<'_, Result<Sharing>> {
        Box::pin(async move {
            let found = self
                .inodes
                .with_view(file, async |view| {
                    ensure_file(&view.body)?;
                    entries(view, &view.body.xattrs).await
                })
                .await?;
            Ok(self.sharing(file, decoded(&found)).await)
        })
    }

    /// What this host knows without I/O: from the body whose lock it holds, or as it was last read.
    /// `None`: only reading it tells.
    fn known_openers(&self, file: FileId) -> Option<Vec<Opener>> {
        let is_held =
            self.locks.table.find_exact(file.into()).is_some_and(|entry| entry.held().is_some());
        if is_held {
            return inline_openers(&self.inodes.current(file).xattrs);
        }
        self.inodes.remote_openers.borrow().0.get(&file).cloned().unwrap_or_default()
    }

    async fn sharing(&self, file: FileId, mut openers: Vec<Opener>) -> Sharing {
        openers.retain(|opener| opener.access == Access::Write && self.is_elsewhere(file, opener));
        for opener in &openers {
            // One that cannot be read now is as good as alive.
            let _ = self.members.recover_holder_if_dead(opener.host).await;
        }
        openers.retain(|opener| !self.members.is_over(opener.host));
        if openers.is_empty() {
            return Sharing::Alone;
        }
        Sharing::Beside(openers.into_iter().map(|opener| opener.host).collect())
    }

    /// Does this record say that another host, which lives as far as we know, has the file open?
    fn is_elsewhere(&self, file: FileId, opener: &Opener) -> bool {
        opener.host != self.members.me()
            && FileId::from(opener.file) == file
            && !self.members.is_over(opener.host)
    }

    /// Makes the body say what other hosts have to know of this one's handles. The caller has the
    /// file's guard and is about to give the lock up, or to let a record go.
    pub(crate) async fn record_handles(&self, guard: &WriteGuard) -> Result<()> {
        let file = FileId { addr: guard.entry.addr, birth: guard.entry.birth };
        let Some(inode) = self.inodes.states.borrow().get(&file).cloned() else { return Ok(()) };
        if !inode.handles.is_any() && inode.handles.recorded.get().is_none() {
            return Ok(());
        }
        let body = self.inodes.current(file);
        let access = inode.handles.to_record(body.nlink == 0);
        if access.is_none() && inode.handles.recorded.get().is_none() {
            return Ok(());
        }
        if ensure_file(&body).is_err() {
            // Made a disk meanwhile: the handles are stale, and a layer has no attributes.
            return Ok(());
        }
        let (store, xattrs) = (HeldTree { store: &self.store, id: file }, body.xattrs);
        let old = entries(&store, &xattrs).await?;
        let key = Opener::key(self.members.me());
        let own =
            access.map(|access| Opener { host: self.members.me(), file: file.into(), access });
        let own = own.map(|own| own.encode().to_vec());
        let mut edits: Vec<Edit> = old
            .iter()
            .filter(|(other, value)| **other != key[..] && !self.says_something(file, other, value))
            .map(|(other, _)| (other.to_vec(), None))
            .take(REMOVED_MAX)
            .collect();
        let now = old.iter().find(|(other, _)| **other == key[..]).map(|(_, value)| value.to_vec());
        if now != own {
            edits.push((key, own));
        }
        if !edits.is_empty() && !self.edit_inline(file, &edits).await? {
            // Like the nodes of a map, this may take what is kept for writing back: without the
            // record the lock must not go.
            self.inodes.write_back(guard).await?;
            self.edit_attributes(file, self.inodes.current(file), &edits, Purpose::Metadata)
                .await?;
        }
        inode.handles.recorded.set(access);
        Ok(())
    }

    /// Is this the record of a live host, for this file?
    fn says_something(&self, file: FileId, key: &[u8], value: &[u8]) -> bool {
        Opener::decode(key, value).is_ok_and(|opener| self.is_elsewhere(file, &opener))
    }

    /// The record of this host is to go from a file that nobody here has open any more.
    fn remove_record(&self, file: FileId) {
        self.lifecycle.spawn(&self.weak, move |files| async move {
            // Kept in memory until the record is gone: it knows that there is one.
            let _inode = files.inodes.state(file);
            for round in 1..=TRIES {
                match files.remove_record_now(file).await {
                    Err(e) if !matches!(e.kind, Kind::Stopped | Kind::Stale) => {
                        // Until it can be removed, or this incarnation ends, others see the file
                        // open here.
                        let error = &e;
                        tracing::warn!(event = "opener", file = %file.addr, %error, "stays");
                    }
                    Ok(()) | Err(_) => return,
                }
                files.device.sleep_about(PAUSE * round).await;
            }
        });
    }

    async fn remove_record_now(&self, file: FileId) -> Result<()> {
        let is_unused = {
            let guard = self.locks.acquire(file).await?;
            self.record_handles(&guard).await?;
            self.inodes.current(file).nlink == 0 && !self.inodes.is_open(file)
        };
        if is_unused {
            self.tell_closed(file);
        }
        Ok(())
    }
}
