//! The FUSE operations, on the core thread: resolve the node, call the volume, map the result.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use lunfs_core::env::{Bytes, Clock, Instant};
use lunfs_core::range_lock::ClosedOwner;
use lunfs_core::{
    Access, Attr, CHANGING, Fallocate, FileId, FileKind, KernelCache, Kind, NewFile, RenameMode,
    Seek, SetAttr, Sharing, Space, Volume, Writer,
};
use lunfs_format::BlockNo;
use lunfs_sys::boottime;
use lunfs_sys::process::process_of;
use rustix::io::Errno;
use tokio::sync::{Mutex, OwnedMutexGuard};

use super::credentials::Writers;
use super::device::FuseResult;
use super::interrupts::{Interrupts, PendingLock};
use super::mount_point::MountPoint;
use super::nodes::{Handles, Nodes, OpenHandle, ROOT_NODE};
use super::notify::Notifier;
use super::page_cache::{HandleMode, OpenContext, OpenFiles};
use super::revocation::Cache;
use crate::fuse_wire::encode::Entry;
use crate::fuse_wire::request::WriteKind;
use crate::fuse_wire::translate::{MODE_BITS, OrErrno};
use crate::lun::UringLun;
use crate::privacy::OTHERS;
use crate::sys::clock::HostClock;

/// How long after a failed write the kernel's truncate is expected. The kernel sends it at once,
/// and allows no local change of the file in between.
const TRUNCATE_WINDOW: Duration = Duration::from_secs(5);

/// One mounted volume as the kernel sees it.
pub struct Server {
    pub(super) volume: Rc<Volume>,
    /// Carries the aligned I/O of `O_DIRECT`.
    pub(super) direct: Option<UringLun>,
    pub(super) nodes: RefCell<Nodes>,
    pub(super) mount_point: MountPoint,
    pub(super) handles: RefCell<Handles>,
    pub(super) open_files: Rc<OpenFiles>,
    pub(super) cache: Rc<Cache>,
    /// When the last rename completed.
    pub(super) last_rename: Cell<Instant>,
    /// Files whose last local change was a failed extending write.
    truncates: RefCell<BTreeMap<FileId, ImplicitTruncate>>,
    /// Serialises the appends of each handle.
    appends: RefCell<BTreeMap<u64, Arc<Mutex<()>>>>,
    /// Interruptible lock requests, by request id.
    pub(super) pending_locks: RefCell<BTreeMap<u64, PendingLock>>,
    pub(super) interrupts: Interrupts,
    pub(super) writers: Writers,
}

/// A truncate that the kernel may issue by itself after a failed write.
struct ImplicitTruncate {
    /// The handle of that write.
    handle: u64,
    until: Instant,
}

fn access_of(flags: i32) -> Access {
    if flags & libc::O_ACCMODE == libc::O_RDONLY { Access::Read } else { Access::Write }
}

impl Server {
    pub fn new(
        volume: Rc<Volume>,
        direct: Option<UringLun>,
        notifier: Notifier,
        can_expire_names: bool,
    ) -> Server {
        let cache = Cache::new(volume.root(), notifier.clone(), can_expire_names);
        volume.inodes.set_kernel_cache(Rc::downgrade(&(Rc::clone(&cache) as Rc<dyn KernelCache>)));
        Server {
            nodes: RefCell::new(Nodes::new(volume.root())),
            mount_point: MountPoint::new(volume.root()),
            handles: RefCell::default(),
            open_files: OpenFiles::new(Rc::clone(&volume), notifier),
            cache,
            last_rename: Cell::default(),
            truncates: RefCell::default(),
            appends: RefCell::default(),
            pending_locks: RefCell::default(),
            interrupts: Interrupts::default(),
            writers: Writers::default(),
            volume,
            direct,
        }
    }

    pub(super) fn file(&self, node: u64) -> FuseResult<FileId> {
        self.nodes.borrow().file(node)
    }

    /// Prefers the handle, which stays valid after an unlink.
    pub(super) fn file_of(&self, node: u64, handle: Option<u64>) -> FuseResult<FileId> {
        match handle {
            Some(handle) => self.handles.borrow().file(handle),
            None => self.file(node),
        }
    }

    pub(super) fn file_to_change(&self, handle: u64) -> FuseResult<FileId> {
        self.handles.borrow_mut().file_to_change(handle)
    }

    /// Counts a lookup of the file.
    pub(super) fn entry(&self, attr: Attr) -> Entry {
        self.nodes.borrow_mut().remember(attr.id);
        self.attr(attr)
    }

    pub(super) fn attr(&self, attr: Attr) -> Entry {
        self.open_files.note_size(attr.id, |_| attr.size);
        let mut nodes = self.nodes.borrow_mut();
        let node = nodes.number(attr.id);
        if node == ROOT_NODE {
            self.mount_point.remember(&attr);
        }
        nodes.note_size(node, |_| attr.size);
        nodes.note_disk(node, attr.is_disk);
        if attr.nlink > 1 && attr.kind != FileKind::Directory {
            nodes.mark_uncacheable(node);
        }
        let generation = self.volume.files.handle_generation(attr.id);
        Entry { node, generation, attr, name_time: Duration::ZERO, attributes_time: Duration::ZERO }
    }

    // ---- names -------------------------------------------------------------------------------

    pub async fn lookup(&self, dir: u64, name: &[u8]) -> FuseResult<Entry> {
        // "." and ".." are looked up only to resolve file handles, as for NFS.
        let attr = match name {
            b"." => self.attr_by_node(dir).await?,
            b".." => {
                let parent = self.attr_by_node(dir).await?.parent;
                self.volume.files.getattr(parent).await.or_errno()?
            }
            name => self.volume.dirs.lookup(self.file(dir)?, name).await.or_errno()?,
        };
        self.open_files.prepare_size_report(attr.id, attr.size).await;
        Ok(self.entry(attr))
    }

    /// Finds a file by a node id that the kernel has forgotten, or that came from another mount.
    /// The kernel compares the generation in the reply with that of the file handle.
    async fn attr_by_node(&self, node: u64) -> FuseResult<Attr> {
        if let Ok(file) = self.file(node) {
            match self.volume.files.getattr(file).await {
                Err(error) if error.kind == Kind::Stale => {}
                attr => return attr.or_errno(),
            }
        }
        self.volume.files.file_at(BlockNo(node)).await.or_errno()
    }

    pub fn forget(&self, node: u64, lookups: u64) {
        self.nodes.borrow_mut().forget(node, lookups);
        if self.file(node).is_err() {
            self.cache.kept_pages.borrow_mut().remove(&node);
        }
    }

    /// Creates a file of any type.
    pub async fn create_node(&self, dir: u64, name: &[u8], new: NewFile) -> FuseResult<Entry> {
        let (dir, new) = self.inherit_group(dir, new).await?;
        let is_disk = new.kind == FileKind::File
            && self
                .volume
                .files
                .has_flag(dir, lunfs_format::xattr::DISKS_XATTR)
                .await
                .or_errno()?;
        let creating = match is_disk {
            true => {
                let closed = NewFile { mode: new.mode & !OTHERS, ..new };
                self.volume.disks.create_as_file(dir, name, closed)
            }
            false => self.volume.dirs.create_buffered(dir, name, new),
        };
        Ok(self.entry(creating.await.or_errno()?))
    }

    /// Creates and opens an `O_TMPFILE`.
    pub async fn create_tmpfile(
        &self,
        dir: u64,
        new: NewFile,
        flags: i32,
    ) -> FuseResult<(Entry, (u64, HandleMode))> {
        let (dir, new) = self.inherit_group(dir, new).await?;
        let attr = self.volume.dirs.create_unnamed(dir, new).await.or_errno()?;
        let (file, entry) = (attr.id, self.entry(attr));
        let opened = self.opened(file, entry.node, Access::Write, flags, Sharing::Alone);
        Ok((entry, opened))
    }

    /// Inherits the group from a set-group-id directory.
    async fn inherit_group(&self, dir: u64, mut new: NewFile) -> FuseResult<(FileId, NewFile)> {
        let dir = self.file(dir)?;
        let parent = self.volume.files.getattr(dir).await.or_errno()?;
        new.mode &= MODE_BITS;
        if parent.mode & libc::S_ISGID != 0 {
            new.gid = parent.gid;
            if new.kind == FileKind::Directory {
                new.mode |= libc::S_ISGID;
            }
        }
        Ok((dir, new))
    }

    /// Creates and opens a regular file.
    ///
    /// If another host has created the name since the lookup, the kernel must not open that file
    /// unchecked. ESTALE makes it repeat the path walk and check permissions.
    pub async fn create(
        &self,
        dir: u64,
        name: &[u8],
        new: NewFile,
        exclusive: bool,
        flags: i32,
    ) -> FuseResult<(Entry, (u64, HandleMode))> {
        let entry = self.create_node(dir, name, new).await.map_err(|error| match error {
            Errno::EXIST if !exclusive => Errno::STALE,
            error => error,
        })?;
        let opened = self.open(entry.node, flags).await?;
        Ok((entry, opened))
    }

    pub async fn link(&self, node: u64, dir: u64, name: &[u8], thread: u32) -> FuseResult<Entry> {
        let (file, dir) = (self.file(node)?, self.file(dir)?);
        let attr = self.volume.dirs.link(file, dir, name).await.or_errno()?;
        self.commit(file, thread).await?;
        let attr = self.refreshed(attr).await;
        self.note_changed(file);
        self.open_files.prepare_size_report(attr.id, attr.size).await;
        Ok(self.entry(attr))
    }

    pub async fn unlink(&self, dir: u64, name: Vec<u8>) -> FuseResult<()> {
        let dir = self.file(dir)?;
        self.ensure_no_snapshots(dir, &name).await?;
        self.volume.dirs.unlink(dir, &name).await.or_errno()
    }

    pub async fn rmdir(&self, dir: u64, name: Vec<u8>) -> FuseResult<()> {
        self.volume.dirs.rmdir(self.file(dir)?, &name).await.or_errno()
    }

    pub async fn rename(
        &self,
        from: (u64, Vec<u8>),
        to: (u64, Vec<u8>),
        mode: RenameMode,
        thread: u32,
    ) -> FuseResult<()> {
        let (dir, to_dir) = (self.file(from.0)?, self.file(to.0)?);
        if mode.replaces() {
            self.ensure_no_snapshots(to_dir, &to.1).await?;
        }
        let renamed = self.volume.dirs.rename_files(dir, &from.1, to_dir, &to.1, mode).await;
        let (moved, other) = renamed.or_errno()?;
        self.last_rename.set(boottime());
        // One record has both directories. The grants must follow the wait.
        self.commit(to_dir, thread).await?;
        self.note_rename(thread, [from, to], moved, other);
        self.note_changed(to_dir);
        Ok(())
    }

    pub async fn readlink(&self, node: u64) -> FuseResult<Vec<u8>> {
        self.volume.dirs.readlink(self.file(node)?).await.or_errno()
    }

    // ---- attributes --------------------------------------------------------------------------

    pub async fn getattr(&self, node: u64, handle: Option<u64>) -> FuseResult<Entry> {
        let file = self.file_of(node, handle)?;
        let attr = self.volume.files.getattr(file).await.or_errno()?;
        // The kernel passes a handle only before it reads from the page cache.
        if handle.is_some() {
            self.open_files.revalidate(file, attr.size).await;
        }
        self.open_files.prepare_size_report(file, attr.size).await;
        Ok(self.attr(attr))
    }

    /// After a failed asynchronous extending write, the kernel truncates the file to the size it
    /// knows (`fuse_do_truncate`; before Linux 6.16 only for direct writes). That truncate is
    /// ignored: the write left nothing to remove, but another host may have appended data.
    pub async fn setattr(
        &self,
        node: u64,
        handle: Option<u64>,
        mut set: SetAttr,
        writer: Writer,
        thread: u32,
    ) -> FuseResult<Entry> {
        let file = self.file_of(node, handle)?;
        let truncate = set.size.and_then(|_| self.truncates.borrow_mut().remove(&file));
        let was_reported = set.size.is_some_and(|size| self.open_files.was_reported(file, size));
        let is_implicit =
            |truncate: ImplicitTruncate| Some(truncate.handle) == handle && was_reported;
        if truncate.filter(|truncate| boottime() < truncate.until).is_some_and(is_implicit) {
            // Pages cannot be dropped while the kernel waits for this (page_cache.rs).
            return self.volume.files.getattr(file).await.or_errno().map(|attr| self.attr(attr));
        }
        // `rsync -a` and `install` give a disk the mode of its original.
        if let Some(mode) = set.mode
            && mode & OTHERS != 0
            && self.volume.files.getattr(file).await.or_errno()?.is_disk
        {
            set.mode = Some(mode & !OTHERS);
        }
        let has_size = set.size.is_some();
        if has_size {
            match handle {
                Some(handle) => self.prepare_change(self.file_to_change(handle)?, writer).await?,
                None => self.volume.files.clear_privileges(file, writer).await.or_errno()?,
            }
            // The kernel also sends a mode, but has not cleared every bit that must go.
            let gid = self.volume.files.getattr(file).await.or_errno()?.gid;
            set.mode = set.mode.map(|mode| writer.mode_after_write(mode, gid));
        }
        let change = self.volume.files.setattr(file, set);
        if has_size {
            let attr = self.open_files.resize(file, change).await.or_errno()?;
            // The `close` of a handle commits its truncation.
            if handle.is_none() {
                self.commit_attributes(file, thread).await?;
            }
            return Ok(self.attr(attr));
        }
        let attr = change.await.or_errno()?;
        self.commit_attributes(file, thread).await?;
        let attr = self.refreshed(attr).await;
        self.open_files.prepare_size_report(file, attr.size).await;
        Ok(self.attr(attr))
    }

    // ---- open files --------------------------------------------------------------------------

    /// `flags` are those of open(2).
    pub async fn open(&self, node: u64, flags: i32) -> FuseResult<(u64, HandleMode)> {
        let file = self.file(node)?;
        let access = access_of(flags);
        let sharing = self.volume.files.open(file, access).await.or_errno()?;
        // Its current state may be half of two snapshots.
        if access == Access::Read
            && self.nodes.borrow().is_disk(node)
            && let Err(error) = self.volume.files.admit_reader(file).await
            && error.refusal.is_some()
        {
            self.volume.files.close(file, access);
            return Err(Errno::BUSY);
        }
        Ok(self.opened(file, node, access, flags, sharing))
    }

    /// The same for a file that may have a VM.
    pub async fn open_as(
        &self,
        thread: u32,
        node: u64,
        flags: i32,
    ) -> FuseResult<(u64, HandleMode)> {
        let (file, (handle, mode)) = (self.file(node)?, self.open(node, flags).await?);
        let (locks, pid) = (&self.volume.file_locks, || process_of(thread).unwrap_or(0));
        let admitted = locks.open_for_process(file, handle, access_of(flags), &pid).await;
        if admitted.is_err() {
            self.close(handle).await;
        }
        admitted.or_errno().map(|()| (handle, mode))
    }

    /// Precedes a change through a handle.
    pub(super) async fn prepare_change(&self, file: FileId, writer: Writer) -> FuseResult<()> {
        self.volume.file_locks.redeem_token(file).await.or_errno()?;
        self.volume.files.clear_privileges(file, writer).await.or_errno()
    }

    /// Creates a handle for a file that is already open in the volume.
    fn opened(
        &self,
        file: FileId,
        node: u64,
        access: Access,
        flags: i32,
        sharing: Sharing,
    ) -> (u64, HandleMode) {
        let context = OpenContext {
            flags,
            is_disk: self.nodes.borrow().is_disk(node),
            is_shared: sharing != Sharing::Alone,
            is_exported: self.volume.inodes.remote_changes(file) == CHANGING,
            size: self.nodes.borrow().size(node).unwrap_or(0),
            has_kept_pages: self.cache.kept_pages.borrow_mut().remove(&node) == Some(file),
        };
        if access == Access::Write {
            self.note_writer(file, node);
        }
        let handle_mode = self.open_files.open(file, node, context);
        let opened = OpenHandle { file, access, handle_mode: Some(handle_mode) };
        (self.handles.borrow_mut().add(opened), handle_mode)
    }

    pub async fn open_directory(&self, node: u64) -> FuseResult<u64> {
        let (file, access) = (self.file(node)?, Access::Read);
        self.volume.files.open(file, access).await.or_errno()?;
        Ok(self.handles.borrow_mut().add(OpenHandle { file, access, handle_mode: None }))
    }

    pub async fn close(&self, handle: u64) {
        let opened = self.handles.borrow_mut().remove(handle);
        self.truncates.borrow_mut().retain(|_, truncate| truncate.handle != handle);
        self.appends.borrow_mut().remove(&handle);
        if let Some(OpenHandle { file, access, handle_mode }) = opened {
            let has_pages = handle_mode.is_some_and(|mode| self.open_files.close(file, mode));
            let node = self.nodes.borrow().number(file);
            if has_pages && self.volume.files.cacheable_attr(file).is_some() {
                self.cache.kept_pages.borrow_mut().insert(node, file);
            }
            self.volume.files.close(file, access);
            self.volume.file_locks.unlock_on_close(file, ClosedOwner::Handle(handle)).await;
            self.volume.file_locks.close_for_process(file, handle).await;
        }
    }

    /// Handles close(2) by a thread: makes a changed file durable, releases the locks of the
    /// process, and fails if the host has self-fenced.
    pub async fn flush(&self, thread: u32, handle: u64, lock_owner: u64) -> FuseResult<()> {
        let mut synced = Ok(());
        if let Ok(file) = self.file_of(0, Some(handle)) {
            synced = self.commit_at_close(handle, thread).await;
            // This includes locks acquired through other handles.
            self.volume.file_locks.unlock_on_close(file, ClosedOwner::Process(lock_owner)).await;
        }
        if self.volume.stopped().is_some() { Err(Errno::IO) } else { synced }
    }

    pub async fn read(
        &self,
        handle: u64,
        at: u64,
        len: u32,
        loads_pages: bool,
    ) -> FuseResult<Bytes> {
        let file = self.file_of(0, Some(handle))?;
        if loads_pages {
            return self.open_files.load(file, at, len).await.or_errno().map(Bytes::from);
        }
        self.open_files.flush_for_direct_read(file, at, len.into()).await;
        self.read_uncached(file, at, len as usize).await.or_errno()
    }

    pub async fn write(
        &self,
        handle: u64,
        at: u64,
        data: Bytes,
        kind: WriteKind,
    ) -> FuseResult<u32> {
        let file = self.file_to_change(handle)?;
        let len = u32::try_from(data.len()).map_err(|_| Errno::INVAL)?;
        if kind.writer.is_none() {
            return self.open_files.write_back(file, at, data.into()).await.map(|()| len);
        }
        // The kernel splits a large write into concurrent requests. One that waits for allocation
        // must not be overtaken by the next.
        let _guard = if kind.append { Some(self.lock_appends(handle).await) } else { None };
        let is_direct = kind.is_direct || !self.handles.borrow().is_cached(handle);
        let write = self.write_to(file, at, data, kind);
        let written = match (is_direct, kind.append) {
            (false, _) => self.open_files.write_cached(file, at, len.into(), write).await,
            (true, false) => {
                let write = async { write.await.map(|_| u64::from(len)) };
                self.open_files.write_direct(file, at, len.into(), write).await
            }
            (true, true) => self.open_files.append_direct(file, len.into(), write).await,
        };
        let written = match written {
            Ok(_) if kind.durable => self.volume.data.fsync(file).await.or_errno(),
            written => written.map(drop),
        };
        let end = at.saturating_add(len.into());
        let kernel_size = self.note_change(file, if written.is_ok() { end } else { 0 });
        if written.is_err() && kernel_size.is_some_and(|size| end > size) {
            let truncate = ImplicitTruncate { handle, until: boottime() + TRUNCATE_WINDOW };
            self.truncates.borrow_mut().insert(file, truncate);
        }
        written.map(|_| len)
    }

    async fn lock_appends(&self, handle: u64) -> OwnedMutexGuard<()> {
        let mutex = Arc::clone(self.appends.borrow_mut().entry(handle).or_default());
        mutex.lock_owned().await
    }

    /// Tracks a change up to at least `end`. Returns the file size as the kernel knows it.
    pub(super) fn note_change(&self, file: FileId, end: u64) -> Option<u64> {
        let open_size = self.open_files.note_size(file, |size| size.max(end));
        self.truncates.borrow_mut().remove(&file);
        let mut nodes = self.nodes.borrow_mut();
        let node = nodes.number(file);
        nodes.note_size(node, |size| open_size.unwrap_or(size.max(end)));
        nodes.size(node)
    }

    /// Returns the offset at which the data was written.
    async fn write_to(
        &self,
        file: FileId,
        mut at: u64,
        data: Bytes,
        kind: WriteKind,
    ) -> FuseResult<u64> {
        if let Some(writer) = kind.writer {
            self.prepare_change(file, writer).await?;
        }
        if kind.append {
            at = self.volume.data.append(file, data.into()).await.or_errno()?;
        } else if kind.is_direct {
            self.write_uncached(file, at, data).await.or_errno()?;
        } else {
            self.volume.data.write(file, at, data.into()).await.or_errno()?;
        }
        Ok(at)
    }

    pub async fn fsync(&self, handle: u64, only_data: bool) -> FuseResult<()> {
        let (file, data) = (self.file_of(0, Some(handle))?, &self.volume.data);
        if only_data { data.sync_data(file) } else { data.fsync(file) }.await.or_errno()
    }

    pub async fn fallocate(
        &self,
        handle: u64,
        at: u64,
        len: u64,
        mode: Fallocate,
        writer: Writer,
    ) -> FuseResult<()> {
        let file = self.file_to_change(handle)?;
        self.prepare_change(file, writer).await?;
        let change = async { self.volume.data.fallocate(file, at, len, mode).await.or_errno() };
        match mode {
            Fallocate::Allocate { .. } => change.await?,
            Fallocate::PunchHole | Fallocate::ZeroRange { .. } => {
                let change = async { change.await.map(|()| len) };
                self.open_files.write_direct(file, at, len, change).await?;
            }
        }
        if let Fallocate::Allocate { keep_size: false }
        | Fallocate::ZeroRange { keep_size: false } = mode
        {
            let end = at.saturating_add(len);
            self.open_files.note_growth(file, end).await;
            self.open_files.prepare_size_report(file, end).await;
            self.note_change(file, end);
        }
        Ok(())
    }

    pub async fn seek(&self, handle: u64, at: u64, whence: Seek) -> FuseResult<u64> {
        let file = self.file_of(0, Some(handle))?;
        // The kernel passes negative offsets through.
        let at = at.cast_signed().try_into().map_err(|_| Errno::NXIO)?;
        match self.volume.data.seek(file, at, whence).await {
            // The offset is beyond EOF, or no data follows it.
            Err(error) if error.kind == Kind::NotFound => Err(Errno::NXIO),
            found => found.or_errno(),
        }
    }

    // ---- the volume --------------------------------------------------------------------------

    pub async fn space(&self) -> FuseResult<Space> {
        self.volume.store.space().await.or_errno()
    }

    /// Runs an operation for an unprivileged user.
    pub async fn for_user<T>(&self, operation: impl Future<Output = T>) -> T {
        self.volume.store.for_user(operation).await
    }

    /// The time of day, for `utimensat(UTIME_NOW)`.
    pub fn now() -> lunfs_format::Timestamp {
        HostClock.wall()
    }
}
