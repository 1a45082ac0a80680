//! Forwards the public operations to their layers.

use std::future::Future;
use std::rc::{Rc, Weak};

use lunfs_format::{Access, BlockNo, Holder, RangeLock};

use crate::data::direct::Transfer;
use crate::error::Result;
use crate::file::openers::Sharing;
use crate::file::privileges::Writer;
use crate::inode::page_cache::PageCache;
use crate::inode::state::WriteBackLimits;
use crate::range_lock::RangeRequest;
use crate::range_lock::image_rules::ImageUse;
use crate::range_lock::owners::Turn;
use crate::range_lock::table::Gone;
use crate::types::{
    AclKind, Attr, Boxed, DirEntry, Fallocate, FileId, New, RenameMode, Seek, SetAttr, Space,
    XattrMode,
};
use crate::vdisk::diff::Change;
use crate::vdisk::map::Mapped;
use crate::vdisk::moment::{Moment, Page};
use crate::vdisk::snapshot::SnapshotStatus;
use crate::vdisk::space::DiskSpace;
use crate::volume::Volume;

impl Volume {
    /// Forwards to `store`.
    pub fn space(&self) -> Boxed<'_, Result<Space>> {
        self.store.space()
    }

    /// Forwards to `store`.
    pub async fn for_user<T>(&self, operation: impl Future<Output = T>) -> T {
        self.store.for_user(operation).await
    }

    /// Forwards to `files`.
    pub fn getattr(&self, file: FileId) -> Boxed<'_, Result<Attr>> {
        self.files.getattr(file)
    }

    /// Forwards to `files`.
    pub fn setattr(&self, file: FileId, set: SetAttr) -> Boxed<'_, Result<Attr>> {
        self.files.setattr(file, set)
    }

    /// Forwards to `files`.
    pub fn get_xattr<'a>(&'a self, file: FileId, name: &'a [u8]) -> Boxed<'a, Result<Vec<u8>>> {
        self.files.get_xattr(file, name)
    }

    /// Forwards to `files`.
    pub fn list_xattrs(&self, file: FileId) -> Boxed<'_, Result<Vec<Vec<u8>>>> {
        self.files.list_xattrs(file)
    }

    /// Forwards to `files`.
    pub fn set_xattr<'a>(
        &'a self,
        file: FileId,
        name: &'a [u8],
        value: &'a [u8],
        mode: XattrMode,
    ) -> Boxed<'a, Result<()>> {
        self.files.set_xattr(file, name, value, mode)
    }

    /// Forwards to `files`.
    pub fn remove_xattr<'a>(&'a self, file: FileId, name: &'a [u8]) -> Boxed<'a, Result<()>> {
        self.files.remove_xattr(file, name)
    }

    /// Forwards to `files`.
    pub fn get_acl(&self, file: FileId, kind: AclKind) -> Boxed<'_, Result<Vec<u8>>> {
        self.files.get_acl(file, kind)
    }

    /// Forwards to `files`.
    pub fn set_acl<'a>(
        &'a self,
        file: FileId,
        kind: AclKind,
        value: Option<&'a [u8]>,
        keeps_set_gid: bool,
    ) -> Boxed<'a, Result<()>> {
        self.files.set_acl(file, kind, value, keeps_set_gid)
    }

    /// Forwards to `data`.
    pub fn read(&self, file: FileId, at: u64, len: usize) -> Boxed<'_, Result<Vec<u8>>> {
        self.data.read(file, at, len)
    }

    /// Forwards to `data`.
    pub fn read_to_keep(&self, file: FileId, at: u64, len: usize) -> Boxed<'_, Result<Vec<u8>>> {
        self.data.read_to_keep(file, at, len)
    }

    /// Forwards to `data`.
    pub fn fallocate(
        &self,
        file: FileId,
        at: u64,
        len: u64,
        mode: Fallocate,
    ) -> Boxed<'_, Result<()>> {
        self.data.fallocate(file, at, len, mode)
    }

    /// Forwards to `data`.
    pub fn seek(&self, file: FileId, at: u64, what: Seek) -> Boxed<'_, Result<u64>> {
        self.data.seek(file, at, what)
    }

    /// Forwards to `data`.
    pub fn seek_before(
        &self,
        file: FileId,
        (at, end): (u64, u64),
        what: Seek,
    ) -> Boxed<'_, Result<u64>> {
        self.data.seek_before(file, (at, end), what)
    }

    /// Forwards to `data`.
    pub fn transfer_from(
        &self,
        file: FileId,
        at: u64,
        len: u64,
    ) -> Boxed<'_, Result<Option<Transfer>>> {
        self.data.transfer_from(file, at, len)
    }

    /// Forwards to `data`.
    pub fn transfer_to(
        &self,
        file: FileId,
        at: u64,
        len: u64,
    ) -> Boxed<'_, Result<Option<Transfer>>> {
        self.data.transfer_to(file, at, len)
    }

    /// Forwards to `data`.
    pub fn write(&self, file: FileId, at: u64, data: Vec<u8>) -> Boxed<'_, Result<()>> {
        self.data.write(file, at, data)
    }

    /// Forwards to `data`.
    pub fn write_inside(&self, file: FileId, at: u64, data: Vec<u8>) -> Boxed<'_, Result<()>> {
        self.data.write_inside(file, at, data)
    }

    /// Forwards to `data`.
    pub fn write_back_cached(
        &self,
        file: FileId,
        at: u64,
        data: Vec<u8>,
        changes: u64,
    ) -> Boxed<'_, Result<()>> {
        self.data.write_back_cached(file, at, data, changes)
    }

    /// Forwards to `data`.
    pub fn append(&self, file: FileId, data: Vec<u8>) -> Boxed<'_, Result<u64>> {
        self.data.append(file, data)
    }

    /// Forwards to `dirs`.
    pub fn lookup<'a>(&'a self, dir: FileId, name: &'a [u8]) -> Boxed<'a, Result<Attr>> {
        self.dirs.lookup(dir, name)
    }

    /// Forwards to `dirs`.
    pub fn readdir(&self, dir: FileId, after: u64, max: usize) -> Boxed<'_, Result<Vec<DirEntry>>> {
        self.dirs.readdir(dir, after, max)
    }

    /// Forwards to `dirs`.
    pub fn link<'a>(
        &'a self,
        file: FileId,
        dir: FileId,
        name: &'a [u8],
    ) -> Boxed<'a, Result<Attr>> {
        self.dirs.link(file, dir, name)
    }

    /// Forwards to `dirs`.
    pub fn unlink<'a>(&'a self, dir: FileId, name: &'a [u8]) -> Boxed<'a, Result<()>> {
        self.dirs.unlink(dir, name)
    }

    /// Forwards to `dirs`.
    pub fn rmdir<'a>(&'a self, dir: FileId, name: &'a [u8]) -> Boxed<'a, Result<()>> {
        self.dirs.rmdir(dir, name)
    }

    /// Forwards to `dirs`.
    pub fn delete_disk<'a>(
        &'a self,
        dir: FileId,
        name: &'a [u8],
        if_no_snapshots: bool,
    ) -> Boxed<'a, Result<Vec<Vec<u8>>>> {
        self.dirs.delete_disk(dir, name, if_no_snapshots)
    }

    /// Forwards to `dirs`.
    pub fn create<'a>(&'a self, dir: FileId, name: &'a [u8], new: New) -> Boxed<'a, Result<Attr>> {
        self.dirs.create(dir, name, new)
    }

    /// Forwards to `dirs`.
    pub fn create_unnamed(&self, dir: FileId, new: New) -> Boxed<'_, Result<Attr>> {
        self.dirs.create_unnamed(dir, new)
    }

    /// Forwards to `dirs`.
    pub fn rename<'a>(
        &'a self,
        dir: FileId,
        name: &'a [u8],
        to_dir: FileId,
        to_name: &'a [u8],
        mode: RenameMode,
    ) -> Boxed<'a, Result<()>> {
        self.dirs.rename(dir, name, to_dir, to_name, mode)
    }

    /// Forwards to `dirs`.
    pub fn readlink(&self, file: FileId) -> Boxed<'_, Result<Vec<u8>>> {
        self.dirs.readlink(file)
    }

    /// Forwards to `disks`.
    pub fn convert_to_disk<'a>(&'a self, dir: FileId, name: &'a [u8]) -> Boxed<'a, Result<Attr>> {
        self.disks.convert_to_disk(dir, name)
    }

    /// Forwards to `disks`.
    pub fn changes<'a>(
        &'a self,
        since: (FileId, &'a [u8]),
        moment: Moment<'a>,
        from: u64,
    ) -> Boxed<'a, Result<Page<Change>>> {
        self.disks.changes(since, moment, from)
    }

    /// Forwards to `disks`.
    pub fn create_disk<'a>(
        &'a self,
        dir: FileId,
        name: &'a [u8],
        new: New,
        size: u64,
    ) -> Boxed<'a, Result<Attr>> {
        self.disks.create_disk(dir, name, new, size)
    }

    /// Forwards to `disks`.
    pub fn clone_disk<'a>(
        &'a self,
        (source, snapshot): (FileId, Option<&'a [u8]>),
        dir: FileId,
        name: &'a [u8],
        new: New,
    ) -> Boxed<'a, Result<Attr>> {
        self.disks.clone_disk((source, snapshot), dir, name, new)
    }

    /// Forwards to `disks`.
    pub fn resize_disk(&self, disk: FileId, size: u64) -> Boxed<'_, Result<()>> {
        self.disks.resize_disk(disk, size)
    }

    /// Forwards to `disks`.
    pub fn map<'a>(&'a self, moment: Moment<'a>, from: u64) -> Boxed<'a, Result<Page<Mapped>>> {
        self.disks.map(moment, from)
    }

    /// Forwards to `disks`.
    pub fn read_snapshot<'a>(
        &'a self,
        disk: FileId,
        name: &'a [u8],
        at: u64,
        len: usize,
    ) -> Boxed<'a, Result<Vec<u8>>> {
        self.disks.read_snapshot(disk, name, at, len)
    }

    /// Forwards to `disks`.
    pub fn rollback<'a>(&'a self, disk: FileId, name: &'a [u8]) -> Boxed<'a, Result<()>> {
        self.disks.rollback(disk, name)
    }

    /// Forwards to `disks`.
    pub fn snapshot<'a>(&'a self, disk: FileId, name: &'a [u8]) -> Boxed<'a, Result<()>> {
        self.disks.snapshot(disk, name)
    }

    /// Forwards to `disks`.
    pub fn snapshot_all<'a>(&'a self, all: &'a [(FileId, &'a [u8])]) -> Boxed<'a, Result<()>> {
        self.disks.snapshot_all(all)
    }

    /// Forwards to `disks`.
    pub fn snapshots(&self, disk: FileId) -> Boxed<'_, Result<Vec<SnapshotStatus>>> {
        self.disks.snapshots(disk)
    }

    /// Forwards to `disks`.
    pub fn delete_snapshot<'a>(&'a self, disk: FileId, name: &'a [u8]) -> Boxed<'a, Result<()>> {
        self.disks.delete_snapshot(disk, name)
    }

    /// Forwards to `disks`.
    pub fn disk_space(&self, disk: FileId) -> Boxed<'_, Result<DiskSpace>> {
        self.disks.disk_space(disk)
    }

    /// Forwards to `files`.
    pub fn handle_seal(&self, file: FileId) -> u32 {
        self.files.handle_seal(file)
    }

    /// Forwards to `files`.
    pub fn file_at(&self, addr: BlockNo) -> Boxed<'_, Result<Attr>> {
        self.files.file_at(addr)
    }

    /// Forwards to `inodes`.
    pub fn limit_write_back(&self, limits: WriteBackLimits) {
        self.inodes.limit_write_back(limits)
    }

    /// Forwards to `files`.
    pub fn open(&self, file: FileId, access: Access) -> Boxed<'_, Result<Sharing>> {
        self.files.open(file, access)
    }

    /// Forwards to `files`.
    pub fn open_new(&self, file: FileId) {
        self.files.open_new(file)
    }

    /// Forwards to `files`.
    pub fn close(&self, file: FileId, access: Access) {
        self.files.close(file, access)
    }

    /// Forwards to `files`.
    pub fn sharing_now(&self, file: FileId) -> Boxed<'_, Result<Sharing>> {
        self.files.sharing_now(file)
    }

    /// Forwards to `inodes`.
    pub fn set_page_cache(&self, pages: Weak<dyn PageCache>) {
        self.inodes.set_page_cache(pages)
    }

    /// Forwards to `inodes`.
    pub fn changes_elsewhere(&self, file: FileId) -> u64 {
        self.inodes.changes_elsewhere(file)
    }

    /// Forwards to `inodes`.
    pub fn flush_pages(&self, file: FileId, at: u64, len: u64) -> Boxed<'_, ()> {
        self.inodes.flush_pages(file, at, len)
    }

    /// Forwards to `inodes`.
    pub fn begin_uncached_writes(&self, file: FileId) -> Boxed<'_, ()> {
        self.inodes.begin_uncached_writes(file)
    }

    /// Forwards to `inodes`.
    pub fn end_uncached_writes(&self, file: FileId) {
        self.inodes.end_uncached_writes(file)
    }

    /// Forwards to `files`.
    pub fn clear_privileges(&self, file: FileId, writer: Writer) -> Boxed<'_, Result<()>> {
        self.files.clear_privileges(file, writer)
    }

    /// Forwards to `file_locks`.
    pub fn lock_range<'a>(
        &'a self,
        file: FileId,
        request: &'a RangeRequest,
        turn: &'a Rc<Turn>,
    ) -> Boxed<'a, Result<()>> {
        self.file_locks.lock_range(file, request, turn)
    }

    /// Forwards to `file_locks`.
    pub fn unlock_range<'a>(
        &'a self,
        file: FileId,
        request: &'a RangeRequest,
    ) -> Boxed<'a, Result<()>> {
        self.file_locks.unlock_range(file, request)
    }

    /// Forwards to `file_locks`.
    pub fn leave_ranges(&self, file: FileId, gone: Gone) -> Boxed<'_, ()> {
        self.file_locks.leave_ranges(file, gone)
    }

    /// Forwards to `file_locks`.
    pub fn find_range_lock<'a>(
        &'a self,
        file: FileId,
        request: &'a RangeRequest,
    ) -> Boxed<'a, Result<Option<RangeLock>>> {
        self.file_locks.find_range_lock(file, request)
    }

    /// Forwards to `file_locks`.
    pub fn range_locks(&self, file: FileId) -> Boxed<'_, Result<Vec<RangeLock>>> {
        self.file_locks.range_locks(file)
    }

    /// Forwards to `file_locks`.
    pub fn own_range_locks(&self) -> Vec<(FileId, RangeLock)> {
        self.file_locks.own_range_locks()
    }

    /// Forwards to `file_locks`.
    pub fn lock_image<'a>(
        &'a self,
        file: FileId,
        using: &'a ImageUse,
    ) -> Boxed<'a, Result<Vec<RangeLock>>> {
        self.file_locks.lock_image(file, using)
    }

    /// Forwards to `file_locks`.
    pub fn unlock_image(&self, file: FileId, export: u64) -> Boxed<'_, ()> {
        self.file_locks.unlock_image(file, export)
    }

    /// Forwards to `file_locks`.
    pub fn unlock_image_soon(&self, file: FileId, export: u64) {
        self.file_locks.unlock_image_soon(file, export)
    }

    /// Forwards to `store`.
    pub fn limit_nodes(&self, max: usize) {
        self.store.limit_nodes(max)
    }

    /// Forwards to `inodes`.
    pub fn is_open(&self, file: FileId) -> bool {
        self.inodes.is_open(file)
    }

    /// Forwards to `data`.
    pub fn fsync(&self, file: FileId) -> Boxed<'_, Result<()>> {
        self.data.fsync(file)
    }

    /// Forwards to `disks`.
    pub fn take_disk<'a>(
        &'a self,
        disk: FileId,
        last: Option<&'a [Holder]>,
    ) -> Boxed<'a, Result<bool>> {
        self.disks.take_disk(disk, last)
    }

    /// Forwards to `disks`.
    pub fn is_used_elsewhere(&self, disk: FileId) -> Boxed<'_, Result<()>> {
        self.disks.is_used_elsewhere(disk)
    }
}
