//! The operations, on the core's thread: node to file, call the volume, translate the answer.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use lunfs_core::env::{Clock, Instant};
use lunfs_core::range_lock::Gone;
use lunfs_core::{
    Access, Attr, CHANGING, DirEntry, Fallocate, FileId, FileKind, Kind, New, RenameMode, Seek,
    SetAttr, Sharing, Space, Volume, Writer,
};
use lunfs_format::BlockNo;
use rustix::io::Errno;
use tokio::sync::{Mutex, OwnedMutexGuard};

use super::answer::Entry;
use super::interrupts::Interrupts;
use super::locks::Asking;
use super::nodes::{Handles, Nodes, Opened};
use super::notify::Notifier;
use super::page_cache::{IoMode, OpenFiles, Opening};
use super::request::WriteKind;
use super::translate::{MODE_BITS, OrErrno};
use crate::clock::{HostClock, boottime};

/// Bytes of one read or write of a copy, and those after which one request for it is answered.
const PIECE: u64 = 1 << 20;
const COPIED_MAX: u64 = 32 << 20;
/// Copies that are answered in part end at a multiple of this.
const BLOCK: u32 = 4096;
/// How long after a failed write its file may be cut for it. The kernel does so at once: it lets
/// nobody of this host change the file in between.
const CUT_MAX: Duration = Duration::from_secs(5);

/// Result of an operation.
pub type Answer<T> = Result<T, Errno>;

/// One mounted volume as the kernel sees it.
pub struct Server {
    pub(super) volume: Rc<Volume>,
    nodes: RefCell<Nodes>,
    handles: RefCell<Handles>,
    open_files: Rc<OpenFiles>,
    /// Files of which a write behind their end was the last change here, and has failed.
    cuts: RefCell<BTreeMap<FileId, Cut>>,
    /// Whose turn it is to append, by the handle.
    appends: RefCell<BTreeMap<u64, Arc<Mutex<()>>>>,
    /// Requests that their programs may give up, by the kernel's names for them.
    pub(super) asking: RefCell<BTreeMap<u64, Asking>>,
    pub(super) interrupts: Interrupts,
}

/// What the kernel may do about a write that failed, and nobody has asked for.
struct Cut {
    /// Of the open file.
    handle: u64,
    until: Instant,
}

impl Server {
    pub fn new(volume: Rc<Volume>, notifier: Notifier) -> Server {
        let open_files = OpenFiles::new(Rc::clone(&volume), notifier);
        let nodes = RefCell::new(Nodes::new(volume.root()));
        let (handles, cuts, appends, asking, interrupts) = Default::default();
        Server { volume, nodes, handles, open_files, cuts, appends, asking, interrupts }
    }

    pub(super) fn file(&self, node: u64) -> Answer<FileId> {
        self.nodes.borrow().file(node)
    }

    /// An open file is known by its handle, also when the name is gone.
    pub(super) fn file_of(&self, node: u64, handle: Option<u64>) -> Answer<FileId> {
        match handle {
            Some(handle) => self.handles.borrow().file(handle),
            None => self.file(node),
        }
    }

    fn entry(&self, attr: Attr) -> Entry {
        self.nodes.borrow_mut().remember(attr.id);
        self.attr(attr)
    }

    fn attr(&self, attr: Attr) -> Entry {
        self.open_files.note_size(attr.id, |_| attr.size);
        let mut nodes = self.nodes.borrow_mut();
        let node = nodes.number(attr.id);
        nodes.note_size(node, |_| attr.size);
        nodes.note_disk(node, attr.is_disk);
        Entry { node, generation: self.volume.handle_seal(attr.id), attr }
    }

    // ---- names -------------------------------------------------------------------------------

    pub async fn lookup(&self, dir: u64, name: Vec<u8>) -> Answer<Entry> {
        // These two are asked for by whoever has a handle only, as NFS servers do.
        let attr = match name.as_slice() {
            b"." => self.by_number(dir).await?,
            b".." => {
                let parent = self.by_number(dir).await?.parent;
                self.volume.getattr(parent).await.or_errno()?
            }
            name => self.volume.lookup(self.file(dir)?, name).await.or_errno()?,
        };
        self.open_files.show_size(attr.id, attr.size).await;
        Ok(self.entry(attr))
    }

    /// A file that the kernel may have forgotten, or another mount has told it of. The kernel
    /// compares the generation in the answer with that of the handle.
    async fn by_number(&self, node: u64) -> Answer<Attr> {
        if let Ok(file) = self.file(node) {
            match self.volume.getattr(file).await {
                Err(error) if error.kind == Kind::Stale => {}
                attr => return attr.or_errno(),
            }
        }
        self.volume.file_at(BlockNo(node)).await.or_errno()
    }

    pub fn forget(&self, node: u64, lookups: u64) {
        self.nodes.borrow_mut().forget(node, lookups);
    }

    /// Makes a file of any kind.
    pub async fn make(&self, dir: u64, name: Vec<u8>, new: New) -> Answer<Entry> {
        let (dir, new) = self.owned(dir, new).await?;
        let attr = self.volume.create(dir, &name, new).await.or_errno()?;
        Ok(self.entry(attr))
    }

    /// Makes and opens a regular file without a name.
    pub async fn make_unnamed(
        &self,
        dir: u64,
        new: New,
        flags: i32,
    ) -> Answer<(Entry, (u64, IoMode))> {
        let (dir, new) = self.owned(dir, new).await?;
        let attr = self.volume.create_unnamed(dir, new).await.or_errno()?;
        let (file, entry) = (attr.id, self.entry(attr));
        let opened = self.opened((file, entry.node), Access::Write, flags, Sharing::Alone);
        Ok((entry, opened))
    }

    /// In a set-group-id directory the group is the directory's.
    async fn owned(&self, dir: u64, mut new: New) -> Answer<(FileId, New)> {
        let dir = self.file(dir)?;
        let parent = self.volume.getattr(dir).await.or_errno()?;
        new.mode &= MODE_BITS;
        if parent.mode & libc::S_ISGID != 0 {
            new.gid = parent.gid;
            if new.kind == FileKind::Directory {
                new.mode |= libc::S_ISGID;
            }
        }
        Ok((dir, new))
    }

    /// Makes and opens a regular file.
    ///
    /// If another host made the name since the kernel looked, the kernel must not open that file
    /// unchecked: ESTALE makes it walk the path again, find the file, and ask for permission.
    pub async fn create(
        &self,
        dir: u64,
        name: Vec<u8>,
        new: New,
        (exclusive, flags): (bool, i32),
    ) -> Answer<(Entry, (u64, IoMode))> {
        let entry = self.make(dir, name, new).await.map_err(|error| match error {
            Errno::EXIST if !exclusive => Errno::STALE,
            error => error,
        })?;
        let opened = self.open(entry.node, flags).await?;
        Ok((entry, opened))
    }

    pub async fn link(&self, node: u64, dir: u64, name: Vec<u8>) -> Answer<Entry> {
        let (file, dir) = (self.file(node)?, self.file(dir)?);
        let attr = self.volume.link(file, dir, &name).await.or_errno()?;
        self.open_files.show_size(attr.id, attr.size).await;
        Ok(self.entry(attr))
    }

    pub async fn unlink(&self, dir: u64, name: Vec<u8>) -> Answer<()> {
        self.volume.unlink(self.file(dir)?, &name).await.or_errno()
    }

    pub async fn rmdir(&self, dir: u64, name: Vec<u8>) -> Answer<()> {
        self.volume.rmdir(self.file(dir)?, &name).await.or_errno()
    }

    pub async fn rename(
        &self,
        from: (u64, Vec<u8>),
        to: (u64, Vec<u8>),
        mode: RenameMode,
    ) -> Answer<()> {
        let (dir, to_dir) = (self.file(from.0)?, self.file(to.0)?);
        self.volume.rename(dir, &from.1, to_dir, &to.1, mode).await.or_errno()
    }

    pub async fn readlink(&self, node: u64) -> Answer<Vec<u8>> {
        self.volume.readlink(self.file(node)?).await.or_errno()
    }

    // ---- attributes --------------------------------------------------------------------------

    pub async fn getattr(&self, node: u64, handle: Option<u64>) -> Answer<Entry> {
        let file = self.file_of(node, handle)?;
        let attr = self.volume.getattr(file).await.or_errno()?;
        // The kernel names a handle only before it reads from the page cache.
        if handle.is_some() {
            self.open_files.revalidate(file, attr.size).await;
        }
        self.open_files.show_size(file, attr.size).await;
        Ok(self.attr(attr))
    }

    /// Where an asynchronous write behind the end of a file fails, the kernel cuts the file to the
    /// end that it knows (of the Linux kernel: `fuse_do_truncate`; until 6.16 only of a direct
    /// one). Nothing of such a write is there, but what another host has appended may be.
    pub async fn setattr(
        &self,
        node: u64,
        handle: Option<u64>,
        mut set: SetAttr,
        writer: Writer,
    ) -> Answer<Entry> {
        let file = self.file_of(node, handle)?;
        let cut = set.size.and_then(|_| self.cuts.borrow_mut().remove(&file));
        let was_told = set.size.is_some_and(|size| self.open_files.was_told(file, size));
        let is_meant = |cut: Cut| Some(cut.handle) == handle && was_told;
        if cut.filter(|cut| boottime() < cut.until).is_some_and(is_meant) {
            // Pages cannot be dropped while the kernel waits for this (page_cache.rs).
            return self.volume.getattr(file).await.or_errno().map(|attr| self.attr(attr));
        }
        let has_size = set.size.is_some();
        if has_size {
            self.volume.clear_privileges(file, writer).await.or_errno()?;
            // The kernel sends a mode along that lacks most of what is lost.
            let gid = self.volume.getattr(file).await.or_errno()?.gid;
            set.mode = set.mode.map(|mode| writer.leaves(mode, gid));
        }
        let change = self.volume.setattr(file, set);
        if has_size {
            let attr = self.open_files.resize(file, change).await.or_errno()?;
            return Ok(self.attr(attr));
        }
        let attr = change.await.or_errno()?;
        self.open_files.show_size(file, attr.size).await;
        Ok(self.attr(attr))
    }

    // ---- open files --------------------------------------------------------------------------

    /// `flags`: those of open(2).
    pub async fn open(&self, node: u64, flags: i32) -> Answer<(u64, IoMode)> {
        let file = self.file(node)?;
        let is_read = flags & libc::O_ACCMODE == libc::O_RDONLY;
        let access = if is_read { Access::Read } else { Access::Write };
        let sharing = self.volume.open(file, access).await.or_errno()?;
        Ok(self.opened((file, node), access, flags, sharing))
    }

    /// A handle for a file that the volume counts as open.
    fn opened(
        &self,
        (file, node): (FileId, u64),
        access: Access,
        flags: i32,
        sharing: Sharing,
    ) -> (u64, IoMode) {
        let opening = Opening {
            flags,
            is_disk: self.nodes.borrow().is_disk(node),
            is_shared: sharing != Sharing::Alone,
            is_exported: self.volume.changes_elsewhere(file) == CHANGING,
            size: self.nodes.borrow().size(node).unwrap_or(0),
        };
        let counted = self.open_files.open(file, node, opening);
        let opened = Opened { file, access, counted: Some(counted) };
        (self.handles.borrow_mut().add(opened), counted.mode)
    }

    pub async fn open_directory(&self, node: u64) -> Answer<u64> {
        let (file, access) = (self.file(node)?, Access::Read);
        self.volume.open(file, access).await.or_errno()?;
        Ok(self.handles.borrow_mut().add(Opened { file, access, counted: None }))
    }

    pub async fn close(&self, handle: u64) {
        let opened = self.handles.borrow_mut().remove(handle);
        self.cuts.borrow_mut().retain(|_, cut| cut.handle != handle);
        self.appends.borrow_mut().remove(&handle);
        if let Some(Opened { file, access, counted }) = opened {
            if let Some(counted) = counted {
                self.open_files.close(file, counted);
            }
            self.volume.close(file, access);
            self.volume.leave_ranges(file, Gone::Handle(handle)).await;
        }
    }

    /// A process closes the file, which ends its locks. close(2) says it if nothing can be made
    /// durable any more.
    pub async fn flush(&self, handle: u64, lock_owner: u64) -> Answer<()> {
        // Whichever handle it locked through.
        if let Ok(file) = self.file_of(0, Some(handle)) {
            self.volume.leave_ranges(file, Gone::Process(lock_owner)).await;
        }
        if self.volume.stopped().is_some() { Err(Errno::IO) } else { Ok(()) }
    }

    pub async fn read(&self, handle: u64, at: u64, len: u32, fills_pages: bool) -> Answer<Vec<u8>> {
        let file = self.file_of(0, Some(handle))?;
        if fills_pages {
            return self.open_files.fill(file, at, len).await.or_errno();
        }
        self.open_files.flush_for_direct_read(file, at, len.into()).await;
        self.volume.read(file, at, len as usize).await.or_errno()
    }

    pub async fn write(&self, handle: u64, at: u64, data: Vec<u8>, kind: WriteKind) -> Answer<u32> {
        let file = self.file_of(0, Some(handle))?;
        let len = u32::try_from(data.len()).map_err(|_| Errno::INVAL)?;
        if kind.writer.is_none() {
            return self.open_files.write_back(file, at, data).await.map(|()| len);
        }
        // The kernel sends a large write in pieces, all at once. One that has to look for space
        // must not be overtaken by the next.
        let _turn = if kind.append { Some(self.turn_to_append(handle).await) } else { None };
        let is_direct = kind.is_direct || !self.handles.borrow().is_cached(handle);
        let (range, write) = ((at, u64::from(len)), self.write_to(file, at, data, kind));
        let written = match (is_direct, kind.append) {
            (false, _) => self.open_files.write_cached(file, range, write).await,
            (true, false) => {
                let write = async { write.await.map(|_| u64::from(len)) };
                self.open_files.write_direct(file, range, write).await
            }
            (true, true) => self.open_files.append_direct(file, len.into(), write).await,
        };
        let written = match written {
            Ok(_) if kind.durable => self.volume.fsync(file).await.or_errno(),
            written => written.map(drop),
        };
        let end = at.saturating_add(len.into());
        let believed = self.changed(file, if written.is_ok() { end } else { 0 });
        if written.is_err() && believed.is_some_and(|size| end > size) {
            let cut = Cut { handle, until: boottime() + CUT_MAX };
            self.cuts.borrow_mut().insert(file, cut);
        }
        written.map(|_| len)
    }

    async fn turn_to_append(&self, handle: u64) -> OwnedMutexGuard<()> {
        let turns = Arc::clone(self.appends.borrow_mut().entry(handle).or_default());
        turns.lock_owned().await
    }

    /// A file was changed, up to `end` at least. Returns how long the kernel believes it to be.
    fn changed(&self, file: FileId, end: u64) -> Option<u64> {
        let open_size = self.open_files.note_size(file, |size| size.max(end));
        self.cuts.borrow_mut().remove(&file);
        let mut nodes = self.nodes.borrow_mut();
        let node = nodes.number(file);
        nodes.note_size(node, |size| open_size.unwrap_or(size.max(end)));
        nodes.size(node)
    }

    /// Returns where it went.
    async fn write_to(
        &self,
        file: FileId,
        mut at: u64,
        data: Vec<u8>,
        kind: WriteKind,
    ) -> Answer<u64> {
        if let Some(writer) = kind.writer {
            self.volume.clear_privileges(file, writer).await.or_errno()?;
        }
        if kind.append {
            at = self.volume.append(file, data).await.or_errno()?;
        } else {
            self.volume.write(file, at, data).await.or_errno()?;
        }
        Ok(at)
    }

    pub async fn fsync(&self, handle: u64) -> Answer<()> {
        let file = self.file_of(0, Some(handle))?;
        self.volume.fsync(file).await.or_errno()
    }

    pub async fn fallocate(
        &self,
        handle: u64,
        (at, len): (u64, u64),
        mode: Fallocate,
        writer: Writer,
    ) -> Answer<()> {
        let file = self.file_of(0, Some(handle))?;
        self.volume.clear_privileges(file, writer).await.or_errno()?;
        let change = async { self.volume.fallocate(file, at, len, mode).await.or_errno() };
        match mode {
            Fallocate::Allocate { .. } => change.await?,
            Fallocate::PunchHole | Fallocate::ZeroRange { .. } => {
                let change = async { change.await.map(|()| len) };
                self.open_files.write_direct(file, (at, len), change).await?;
            }
        }
        if let Fallocate::Allocate { keep_size: false }
        | Fallocate::ZeroRange { keep_size: false } = mode
        {
            let end = at.saturating_add(len);
            self.open_files.lengthened(file, end).await;
            self.open_files.show_size(file, end).await;
            self.changed(file, end);
        }
        Ok(())
    }

    pub async fn seek(&self, handle: u64, at: u64, what: Seek) -> Answer<u64> {
        let file = self.file_of(0, Some(handle))?;
        // The kernel sends what a program gave it, below zero, too.
        let at = at.cast_signed().try_into().map_err(|_| Errno::NXIO)?;
        match self.volume.seek(file, at, what).await {
            // Behind the end, or no data until there.
            Err(error) if error.kind == Kind::NotFound => Err(Errno::NXIO),
            found => found.or_errno(),
        }
    }

    /// Copies from a place of one open file to one of another, and keeps what is a hole: at most up
    /// to the end of the first, and less of much data, so that programs can be ended meanwhile.
    /// Returns how many bytes that were.
    pub async fn copy(
        &self,
        from: (u64, u64),
        to: (u64, u64),
        len: u64,
        writer: Writer,
    ) -> Answer<u32> {
        let source = self.file_of(0, Some(from.0))?;
        let target = self.file_of(0, Some(to.0))?;
        let size = self.volume.getattr(source).await.or_errno()?.size;
        self.open_files.revalidate(source, size).await;
        self.open_files.flush_for_direct_read(source, from.1, len).await;
        if self.open_files.may_lose_stores(target, to.1, len) {
            // The kernel then copies through the page cache.
            return Err(Errno::XDEV);
        }
        self.volume.clear_privileges(target, writer).await.or_errno()?;
        let range = (to.1, len.min(size.saturating_sub(from.1)));
        let copying = self.copy_direct((source, from.1), (target, to.1), len);
        let copied = self.open_files.write_direct(target, range, copying).await?;
        Ok(u32::try_from(copied).expect("no more than was asked for"))
    }

    async fn copy_direct(
        &self,
        (source, from): (FileId, u64),
        (target, to): (FileId, u64),
        len: u64,
    ) -> Answer<u64> {
        let size = self.volume.getattr(source).await.or_errno()?.size;
        let len = len.min(size.saturating_sub(from)).min(u64::from(u32::MAX / BLOCK * BLOCK));
        let (mut done, mut moved) = (0, 0);
        while done < len && moved < COPIED_MAX {
            let (at, to, rest) = (from + done, to + done, len - done);
            let data = match self.volume.seek(source, at, Seek::Data).await {
                Err(error) if error.kind == Kind::NotFound => at + rest,
                found => found.or_errno()?,
            };
            let hole = rest.min(data - at);
            if hole > 0 {
                let punch = self.volume.fallocate(target, to, hole, Fallocate::PunchHole);
                punch.await.or_errno()?;
                done += hole;
                continue;
            }
            let piece = (at, at + rest.min(PIECE));
            let end = match self.volume.seek_before(source, piece, Seek::Hole).await {
                // Somebody has just cut the file.
                Err(error) if error.kind == Kind::NotFound => break,
                found => found.or_errno()?,
            };
            let piece = rest.min(end - at).min(PIECE);
            let bytes = self.volume.read(source, at, piece as usize).await.or_errno()?;
            if bytes.is_empty() {
                break;
            }
            let read = bytes.len() as u64;
            self.volume.write(target, to, bytes).await.or_errno()?;
            (done, moved) = (done + read, moved + read);
        }
        let end = to + done;
        if done > 0 && self.volume.getattr(target).await.or_errno()?.size < end {
            // It ends with a hole. Setting the size could cut what another host appends.
            self.volume.write(target, end - 1, vec![0]).await.or_errno()?;
        }
        self.changed(target, end);
        Ok(done)
    }

    // ---- directories and the volume ----------------------------------------------------------

    /// The numbers of "." and "..".
    pub async fn dots(&self, handle: u64) -> Answer<(u64, u64)> {
        let dir = self.file_of(0, Some(handle))?;
        let attr = self.volume.getattr(dir).await.or_errno()?;
        let nodes = self.nodes.borrow();
        Ok((nodes.number(dir), nodes.number(attr.parent)))
    }

    /// Some entries behind the cookie `after`, with their numbers; none: the end.
    pub async fn readdir(&self, handle: u64, after: u64) -> Answer<Vec<(u64, DirEntry)>> {
        /// About as many as fit the kernel's usual buffer of one page.
        const AT_ONCE: usize = 100;
        let dir = self.file_of(0, Some(handle))?;
        let entries = self.volume.readdir(dir, after, AT_ONCE).await.or_errno()?;
        let nodes = self.nodes.borrow();
        Ok(entries.into_iter().map(|entry| (nodes.number(entry.id), entry)).collect())
    }

    pub async fn space(&self) -> Answer<Space> {
        self.volume.space().await.or_errno()
    }

    /// Does something for a user without privileges.
    pub async fn for_user<T>(&self, operation: impl Future<Output = T>) -> T {
        self.volume.for_user(operation).await
    }

    /// The time of day, for `utimensat(UTIME_NOW)`.
    pub fn now() -> lunfs_format::Timestamp {
        HostClock.wall()
    }
}
