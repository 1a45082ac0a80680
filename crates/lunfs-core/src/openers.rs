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

mod deleted;

use std::cell::Cell;
use std::collections::BTreeMap;
use std::ops::Bound;
use std::time::Duration;

use lunfs_format::{Access, EntryBytes, Holder, Inode, Opener, Tree};

pub(crate) use deleted::Deleted;

use crate::allocate::Purpose;
use crate::attributes::Edit;
use crate::data::Held;
use crate::disk::must_be_file;
use crate::error::{Error, Kind, Result};
use crate::locks::WriteGuard;
use crate::tree::{self, NodeStore};
use crate::types::{Boxed, FileId};
use crate::volume::Volume;

/// Records of other hosts that one change removes because those hosts are gone.
const REMOVED_MAX: usize = 16;
/// Files that other hosts have open for writing, of which this host remembers that.
const SEEN_MAX: usize = 16_384;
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

/// The handles that programs of this host have of a file.
#[derive(Default)]
pub struct Handles {
    /// Those that are being opened, too.
    all: Cell<u32>,
    opening: Cell<u32>,
    writing: Cell<u32>,
    /// What the body says of this host.
    recorded: Cell<Option<Access>>,
}

impl Handles {
    /// Must this host remember them, or what the body says of them?
    pub fn is_needed(&self) -> bool {
        self.is_any() || self.recorded.get().is_some()
    }

    /// Is there any?
    pub fn is_any(&self) -> bool {
        self.all.get() > 0
    }

    fn remove(&self, access: Access) {
        self.all.set(self.all.get().saturating_sub(1));
        let writing = u32::from(access == Access::Write);
        self.writing.set(self.writing.get().saturating_sub(writing));
    }

    /// What the body has to say of this host before another one sees it. Who only reads matters to
    /// others when they want to free the file.
    fn to_record(&self, is_deleted: bool) -> Option<Access> {
        match (self.writing.get(), is_deleted && self.is_any()) {
            (0, false) => None,
            (0, true) => Some(Access::Read),
            _ => Some(Access::Write),
        }
    }

    /// Does the body say more of this host than is true?
    fn is_record_outdated(&self) -> bool {
        match self.recorded.get() {
            None => false,
            Some(Access::Read) => !self.is_any(),
            Some(Access::Write) => self.writing.get() == 0,
        }
    }

    /// A file without a name may be opened only beside a handle that is open already.
    fn must_be_linked(&self, body: &Inode) -> Result<()> {
        if body.nlink == 0 && self.all.get() == self.opening.get() {
            return Err(Error::new(Kind::Stale, "the file was deleted"));
        }
        Ok(())
    }
}

/// A handle that is being opened. It is closed again unless that comes to its end.
struct Opening<'v> {
    volume: &'v Volume,
    file: FileId,
    access: Access,
    is_open: bool,
}

impl<'v> Opening<'v> {
    fn new(volume: &'v Volume, file: FileId) -> Opening<'v> {
        let handles = &volume.inode(file).handles;
        handles.all.set(handles.all.get() + 1);
        handles.opening.set(handles.opening.get() + 1);
        Opening { volume, file, access: Access::Read, is_open: false }
    }

    fn end(mut self) {
        self.is_open = true;
    }
}

impl Drop for Opening<'_> {
    fn drop(&mut self) {
        let handles = &self.volume.inode(self.file).handles;
        handles.opening.set(handles.opening.get().saturating_sub(1));
        if !self.is_open {
            self.volume.close(self.file, self.access);
        }
    }
}

/// Files whose bodies were read without their locks and name hosts. `None`: the records did not fit
/// the body.
#[derive(Default)]
pub struct Seen(BTreeMap<FileId, Option<Vec<Opener>>>);

impl Seen {
    /// Takes note of a body that was read without its lock.
    pub fn note(&mut self, file: FileId, body: &Inode) {
        let openers = inline_openers(&body.xattrs);
        if openers.as_ref().is_some_and(Vec::is_empty) {
            self.0.remove(&file);
            return;
        }
        self.0.insert(file, openers);
        if self.0.len() > SEEN_MAX {
            // A file is opened right after it was looked up: an old one is no longer needed.
            let other = self.0.keys().copied().find(|other| *other != file);
            other.map(|other| self.0.remove(&other));
        }
    }
}

/// The records in a tree that fits its inode.
fn inline_openers(xattrs: &Tree) -> Option<Vec<Opener>> {
    let opener = |(key, value): &(EntryBytes, EntryBytes)| Opener::decode(key, value).ok();
    match xattrs {
        Tree::Empty => Some(Vec::new()),
        Tree::Inline(leaf) => Some(leaf.entries.iter().filter_map(opener).collect()),
        Tree::Root(_) => None,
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

fn decoded(entries: &[tree::Entry]) -> Vec<Opener> {
    entries.iter().filter_map(|(key, value)| Opener::decode(key, value).ok()).collect()
}

impl Volume {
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
            .reading(file, async |view| {
                must_be_file(&view.body)?;
                self.inode(file).handles.must_be_linked(&view.body)?;
                Ok(view.body.nlink > 0)
            })
            .await?;
        if is_linked {
            self.deleted.borrow_mut().clear(file);
        }
        Ok(())
    }

    async fn open_to_write(&self, file: FileId) -> Result<Vec<Opener>> {
        let _guard = self.hold(file).await?;
        // R1: what is known under a lock counts only while the lease is open.
        self.device.wait_for_lease().await?;
        let body = self.current(file);
        must_be_file(&body)?;
        let store = Held { volume: self, id: file };
        let openers = decoded(&entries(&store, &body.xattrs).await?);
        let inode = self.inode(file);
        let handles = &inode.handles;
        handles.must_be_linked(&body)?;
        let own = openers.iter().find(|opener| opener.host == self.members.me());
        handles.recorded.set(own.map(|own| own.access));
        // Under the guard: the lock cannot go before the handle counts as one that writes.
        handles.writing.set(handles.writing.get() + 1);
        Ok(openers)
    }

    /// Counts a handle for writing of a file that this host has just made, without waiting. The
    /// caller has its guard, and no other host knows the file.
    pub fn open_new(&self, file: FileId) {
        let handles = &self.inode(file).handles;
        handles.all.set(handles.all.get() + 1);
        handles.writing.set(handles.writing.get() + 1);
    }

    /// Counts a handle down. The last one of a deleted file lets its space go.
    pub fn close(&self, file: FileId, access: Access) {
        let inode = self.inode(file);
        inode.handles.remove(access);
        if inode.handles.is_record_outdated() {
            self.remove_record(file);
        }
        self.reap_if_closed(file);
        self.leave_disk(file);
    }

    /// Has a program of this host a handle of the file?
    pub fn is_open(&self, file: FileId) -> bool {
        self.inodes.borrow().get(&file).is_some_and(|inode| inode.handles.is_any())
    }

    /// Who else writes to a file now. It may take reading the body.
    pub fn sharing_now(&self, file: FileId) -> Boxed<'_, Result<Sharing>> {
        Box::pin(async move {
            let found = self
                .reading(file, async |view| {
                    must_be_file(&view.body)?;
                    entries(view, &view.body.xattrs).await
                })
                .await?;
            Ok(self.sharing(file, decoded(&found)).await)
        })
    }

    /// What this host knows without I/O: from the body whose lock it holds, or as it was last read.
    /// `None`: only reading it tells.
    fn known_openers(&self, file: FileId) -> Option<Vec<Opener>> {
        let is_held = self.locks.exactly(file.into()).is_some_and(|entry| entry.held().is_some());
        if is_held {
            return inline_openers(&self.current(file).xattrs);
        }
        self.openers_seen.borrow().0.get(&file).cloned().unwrap_or_default()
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
        let Some(inode) = self.inodes.borrow().get(&file).cloned() else { return Ok(()) };
        if !inode.handles.is_any() && inode.handles.recorded.get().is_none() {
            return Ok(());
        }
        let body = self.current(file);
        let access = inode.handles.to_record(body.nlink == 0);
        if access.is_none() && inode.handles.recorded.get().is_none() {
            return Ok(());
        }
        if must_be_file(&body).is_err() {
            // Made a disk meanwhile: the handles are stale, and a layer has no attributes.
            return Ok(());
        }
        let (store, xattrs) = (Held { volume: self, id: file }, body.xattrs);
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
        if !edits.is_empty() && !self.edit_inside(file, &edits).await? {
            // Like the nodes of a map, this may take what is kept for writing back: without the
            // record the lock must not go.
            self.write_back(guard).await?;
            self.edit_attributes(file, self.current(file), &edits, Purpose::Metadata).await?;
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
        self.spawn(move |volume| async move {
            // Kept in memory until the record is gone: it knows that there is one.
            let _inode = volume.inode(file);
            for round in 1..=TRIES {
                match volume.remove_record_now(file).await {
                    Err(e) if !matches!(e.kind, Kind::Stopped | Kind::Stale) => {
                        // Until it can be removed, or this incarnation ends, others see the file
                        // open here.
                        let error = &e;
                        tracing::warn!(event = "opener", file = %file.addr, %error, "stays");
                    }
                    Ok(()) | Err(_) => return,
                }
                volume.device.sleep_about(PAUSE * round).await;
            }
        });
    }

    async fn remove_record_now(&self, file: FileId) -> Result<()> {
        let is_unused = {
            let guard = self.hold(file).await?;
            self.record_handles(&guard).await?;
            self.current(file).nlink == 0 && !self.is_open(file)
        };
        if is_unused {
            self.tell_closed(file);
        }
        Ok(())
    }
}
