//! The kernel's page cache: which files may use it, and how it is kept coherent.
//!
//! A handle is *cached* or *direct* from open to close (`IoMode::of`). Only cached handles allow
//! shared mappings. Reads and page faults load the cache; `splice` and private mappings load it
//! through direct handles too.
//!
//! | change of the file | coherence mechanism |
//! |---|---|
//! | write through a cached handle | the kernel writes through |
//! | direct write, copy, hole punch | `write_direct` drops the pages before the reply |
//! | store through a mapping | `write_back`, at the latest before the lock is released |
//! | write by another host | all pages are dropped before the lock is released |
//! | the same, if pages were read without the lock or not dropped in time | `revalidate` |
//! | write by a local export | `revalidate` |
//!
//! The kernel sends GETATTR before each cached read, and `revalidate` then drops stale pages. Only
//! while none of these changes can happen may it cache the attributes, and keep the pages of a
//! closed file (caching.rs).
//!
//! # Write-back rules
//!
//! A process may store through a mapping at any time, so the kernel may write back any whole page,
//! arbitrarily late. These rules keep that from overwriting newer data:
//!
//! 1. **A page is as old as its last load.** Each load is tagged with the count of changes by other
//!    hosts. A page with an older count is never written back: `msync` returns EIO, and the log
//!    names the file.
//! 2. **Only bytes that the page got from the file are written back.** Bytes written directly are
//!    *missing* from it. So is the rest of a page in which a write-back ends: that is the kernel's
//!    EOF, and since Linux 6.17 it zeroes the page beyond it. Missing bytes are skipped until the
//!    page is loaded again.
//! 3. **No process sees a page with missing bytes.** Such pages are dropped before the causing
//!    write completes, and before a reply reports a size that includes those bytes.
//! 4. **The kernel's size is raised before it gets the data, and before a reply reports that
//!    size.** Data beyond its EOF is zeroed by the next write-back, and by a thread that finds a
//!    new size in a reply. That thread may run arbitrarily late, after the page was refilled.
//!
//! Rules 1 and 2 protect the file regardless of the kernel's behaviour and timing. Rules 3 and 4
//! let processes store beyond an old EOF immediately.
//!
//! # Deadlocks
//!
//! Waits go only from left to right:
//!
//! ```text
//! lock release --> notification --> requests with locked pages --> guards of the volume
//! ```
//!
//! - Pages are dropped before a release requests its write guard, and each notification has its
//!   own thread.
//! - A request with locked pages (a load or a cached write) waits for a notification for at most
//!   `LOCKED_PAGE_TIMEOUT`.
//! - The kernel sends no write-back during a SETATTR that changes the size, so that request never
//!   waits for a notification.
//! - Loads wait at a gate (in_flight.rs) while a release drops the last pages. Their pages are
//!   skipped, and a load whose page was locked later may pass.
//! - A release gives up once no write-back has arrived for `WRITE_BACK_TIMEOUT`. The remaining
//!   pages become stale when another host changes the file.

use std::any::Any;
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use lunfs_core::{Boxed, FileId, Kind, MapCache, PageCache, Result, Volume};
use lunfs_rules::advice;
use rustix::io::Errno;
use tokio::task;
use tokio::time::timeout;

use super::device::FuseResult;
use super::in_flight::WritePath;
use super::notify::Notifier;
use super::open_file::{ALL, LOCKED_PAGE_TIMEOUT, OpenFile};
use super::page_ranges::{STALE, pages_in, pages_of};
use crate::fuse_wire::translate::OrErrno as _;

/// How long a lock release waits for the next write-back of possibly dirty pages, and for how many
/// such periods in total.
const WRITE_BACK_TIMEOUT: Duration = Duration::from_secs(10);
const WRITE_BACK_PERIODS: u32 = 60;
/// How long it waits for clean pages to be dropped.
const DROP_TIMEOUT: Duration = Duration::from_millis(100);
/// Attempts to read pages while other hosts change the file.
const READS_MAX: u32 = 4;

/// How the kernel treats a handle.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum IoMode {
    /// Reads and writes go through the page cache.
    Cached,
    /// Each read and write is a request. The file cannot be mapped shared.
    Direct,
    /// Direct, with concurrent writes.
    Parallel,
}

/// The inputs for choosing the mode of a new handle.
#[derive(Clone, Copy, Debug)]
pub struct OpenContext {
    /// Flags of open(2).
    pub flags: i32,
    pub is_disk: bool,
    /// Another host has it open for writing.
    pub is_shared: bool,
    /// An export of this host writes to it.
    pub is_exported: bool,
    /// The file size as the kernel knows it.
    pub size: u64,
    /// The pages from its last open are current.
    pub has_kept_pages: bool,
}

impl OpenContext {
    fn writes(&self) -> bool {
        self.flags & libc::O_ACCMODE != libc::O_RDONLY
    }

    /// Whether to expect many concurrent writes, as from a VM. The kernel serialises the writes of
    /// a cached handle, and those of all other handles while one is open.
    fn is_parallel(&self) -> bool {
        self.writes() && (self.flags & libc::O_DIRECT != 0 || self.is_disk)
    }
}

impl IoMode {
    /// `has_parallel`: the file already has a handle for parallel writes.
    fn of(context: &OpenContext, has_parallel: bool) -> IoMode {
        let has = |flag: i32| context.flags & flag != 0;
        let can_map = context.flags & libc::O_ACCMODE != libc::O_WRONLY;
        // The kernel splits cached writes at page boundaries, and another host could append in
        // between.
        let appends = context.writes() && has(libc::O_APPEND);
        let is_direct = has(libc::O_DIRECT) || !can_map || appends;
        let has_other_writer = context.is_shared || context.is_exported || has_parallel;
        if context.is_parallel() {
            return IoMode::Parallel;
        }
        if is_direct || has_other_writer {
            return IoMode::Direct;
        }
        IoMode::Cached
    }
}

/// The I/O mode of a handle, and the counters of `OpenFile` that include it.
#[derive(Clone, Copy, Debug)]
pub struct HandleMode {
    pub mode: IoMode,
    /// The kernel need not drop its pages at this open.
    pub keeps_pages: bool,
    /// The file can be mapped for writing through it.
    is_mappable: bool,
    is_parallel: bool,
}

/// Adds a handle to the file's counters, or removes it, depending on `add`.
fn count(open: &OpenFile, handle_mode: HandleMode, add: impl Fn(u32, u32) -> u32) {
    let counts = [
        (&open.handles, true),
        (&open.mappable, handle_mode.is_mappable),
        (&open.parallel, handle_mode.is_parallel),
    ];
    for (count, is_counted) in counts {
        count.set(add(count.get(), u32::from(is_counted)));
    }
}

/// The files that processes on this host have open.
pub struct OpenFiles {
    volume: Rc<Volume>,
    notifier: Notifier,
    files: RefCell<BTreeMap<FileId, Rc<OpenFile>>>,
}

impl OpenFiles {
    pub fn new(volume: Rc<Volume>, notifier: Notifier) -> Rc<OpenFiles> {
        let files = Rc::new(OpenFiles { volume, notifier, files: RefCell::default() });
        let cache: Rc<dyn PageCache> = Rc::clone(&files) as Rc<dyn PageCache>;
        files.volume.inodes.set_page_cache(Rc::downgrade(&cache));
        files
    }

    fn get(&self, file: FileId) -> Option<Rc<OpenFile>> {
        self.files.borrow().get(&file).cloned()
    }

    pub fn map_cache(&self, file: FileId) -> Option<Arc<MapCache>> {
        self.files.borrow().get(&file)?.map_cache.clone()
    }

    /// Registers a handle of a file that is already open in the volume.
    pub fn open(&self, file: FileId, node: u64, context: OpenContext) -> HandleMode {
        let new = || {
            let open = OpenFile::new(node, context.size, self.volume.inodes.remote_changes(file));
            Rc::new(open.with_map_cache(context.is_disk))
        };
        let mut files = self.files.borrow_mut();
        let open = files.entry(file).or_insert_with(new);
        let mode = IoMode::of(&context, open.parallel.get() > 0);
        let is_mappable = mode == IoMode::Cached && context.writes();
        let keeps_pages = context.has_kept_pages && mode == IoMode::Cached && !context.writes();
        if keeps_pages {
            open.pages.borrow_mut().add(pages_of(0, context.size), open.validated.get(), 0);
        }
        open.had_writer.set(open.had_writer.get() || context.writes());
        let is_parallel = context.is_parallel();
        let handle_mode = HandleMode { mode, keeps_pages, is_mappable, is_parallel };
        count(open, handle_mode, |count, one| count + one);
        handle_mode
    }

    /// Returns whether this was the last handle, and leaves pages that were only read and are
    /// current. The kernel drops any others at the next open.
    pub fn close(&self, file: FileId, handle_mode: HandleMode) -> bool {
        let Some(open) = self.get(file) else { return false };
        count(&open, handle_mode, |count, one| count - one);
        if open.handles.get() > 0 {
            return false;
        }
        let is_current = self.is_coherent(file) && !open.had_writer.get();
        self.files.borrow_mut().remove(&file);
        is_current && !open.pages.borrow().is_empty()
    }

    /// Whether `revalidate` has nothing to do, and no load in flight can change that.
    pub fn is_coherent(&self, file: FileId) -> bool {
        self.get(file).is_none_or(|open| {
            let has_stale = open.pages.borrow().has_stale(self.volume.inodes.remote_changes(file));
            !has_stale && !open.has_failed.get() && !open.in_flight.is_loading()
        })
    }

    /// Tracks a size that is reported to the kernel or results from its write. Returns the kernel's
    /// size if the file is open.
    pub fn note_size(&self, file: FileId, size: impl FnOnce(u64) -> u64) -> Option<u64> {
        let open = self.get(file)?;
        open.note_size(size(open.size.get()));
        Some(open.size.get())
    }

    /// Whether this is, or recently was, the kernel's size of the file.
    pub fn was_reported(&self, file: FileId, size: u64) -> bool {
        self.get(file).is_some_and(|open| open.was_reported(size))
    }

    /// Brings the page cache up to date with the attributes that a cached read is about to get.
    pub async fn revalidate(&self, file: FileId, size: u64) {
        let Some(open) = self.get(file) else { return };
        open.wait_for_extending_writes(size).await;
        let changes = self.volume.inodes.remote_changes(file);
        let has_stale = || open.has_failed.get() || open.pages.borrow().has_stale(changes);
        if has_stale() && open.mappable.get() == 0 && size < open.size.get() {
            // The kernel drops all pages itself when a file shrinks. An invalidation now would make
            // it ignore the size in this reply.
            return;
        }
        let mut may_ignore = open.validated.replace(changes) != changes;
        if has_stale() {
            let _dropping = open.dropping.lock().await;
            if has_stale() && open.drop_pages(&self.notifier, ALL).await {
                open.has_failed.set(false);
            }
            may_ignore = true;
        }
        if may_ignore {
            self.raise_size(file, &open, size).await;
        }
    }

    /// Raises the kernel's size to the current file size if it may be below `size`.
    async fn raise_size(&self, file: FileId, open: &Rc<OpenFile>, size: u64) {
        if !open.may_be_shorter_to_kernel(size) {
            return;
        }
        let size = || async { self.volume.files.getattr(file).await.map_or(0, |attr| attr.size) };
        let raised = {
            // A concurrent truncate would leave the kernel with the old size.
            let _resizing = open.resizing.lock().await;
            let now = size().await;
            if open.may_be_shorter_to_kernel(now) {
                open.raise_size(&self.notifier, now).await;
            }
            now
        };
        if size().await < raised {
            // Another host has truncated it. Rereading the last page reveals the new EOF.
            let (open, notifier) = (Rc::clone(open), self.notifier.clone());
            task::spawn_local(async move { open.drop_pages(&notifier, ALL).await });
        }
    }

    /// Runs a size change that the kernel requested.
    pub async fn resize<T>(&self, file: FileId, change: impl Future<Output = T>) -> T {
        let Some(open) = self.get(file) else { return change.await };
        let _resizing = open.resizing.lock().await;
        change.await
    }

    /// Handles growth to `size` without an extending write. A write-back of the old EOF page may be
    /// in flight.
    pub async fn note_growth(&self, file: FileId, size: u64) {
        if let Some(open) = self.get(file).filter(|open| open.size.get() < size) {
            open.drop_eof_page(&self.notifier, u64::MAX).await;
        }
    }

    /// Must be called before `size` is reported to the kernel or a process, except during a size
    /// change by the kernel.
    pub async fn prepare_size_report(&self, file: FileId, size: u64) {
        let Some(open) = self.get(file) else { return };
        open.wait_for_extending_writes(size).await;
        let may_ignore = open.drop_incomplete(&self.notifier, size).await;
        if may_ignore || open.may_truncate_pages(size) {
            self.raise_size(file, &open, size).await;
        }
    }

    /// Reads bytes for the page cache.
    pub async fn load(&self, file: FileId, at: u64, len: u32) -> Result<Vec<u8>> {
        let Some(open) = self.get(file) else {
            return self.volume.data.read(file, at, len as usize).await;
        };
        let bytes = pages_of(at, len.into());
        let _load = open.in_flight.load(bytes.clone()).await;
        for tries in 1.. {
            let before = self.volume.inodes.remote_changes(file);
            let started = open.pages.borrow().last_event();
            // A page that may be dirtied must not go stale, so it is read under the lock.
            let read = match open.mappable.get() {
                0 => self.volume.data.read(file, at, len as usize).await?,
                _ => self.volume.data.read_for_cache(file, at, len as usize).await?,
            };
            let is_same = self.volume.inodes.remote_changes(file) == before;
            if is_same || before == STALE || tries == READS_MAX {
                let changes = if is_same { before } else { STALE };
                open.pages.borrow_mut().add(bytes, changes, started);
                let end = if read.is_empty() { 0 } else { at + read.len() as u64 };
                if open.mappable.get() > 0 {
                    self.raise_size(file, &open, end).await;
                }
                return Ok(read);
            }
        }
        unreachable!("the last attempt returns")
    }

    /// Writes back dirty pages that a direct read would miss.
    pub async fn flush_for_direct_read(&self, file: FileId, at: u64, len: u64) {
        let Some(open) = self.get(file).filter(|open| open.mappable.get() > 0) else { return };
        let bytes = pages_of(at, len);
        if open.pages.borrow().has(&bytes) {
            open.drop_pages(&self.notifier, bytes).await;
        }
    }

    /// Modifies a range, bypassing the page cache. `change` returns the number of bytes written.
    pub async fn write_direct(
        &self,
        file: FileId,
        at: u64,
        len: u64,
        change: impl Future<Output = FuseResult<u64>>,
    ) -> FuseResult<u64> {
        let Some(open) = self.get(file) else { return change.await };
        let write = open.in_flight.write(WritePath::Direct, at..at.saturating_add(len)).await;
        let changed = change.await;
        open.add_missing(at, *changed.as_ref().unwrap_or(&0));
        drop(write);
        open.drop_changed(&self.notifier, at, len).await;
        changed
    }

    /// Appends `len` bytes, bypassing the page cache. `append` returns their offset.
    pub async fn append_direct(
        &self,
        file: FileId,
        len: u64,
        append: impl Future<Output = FuseResult<u64>>,
    ) -> FuseResult<u64> {
        let Some(open) = self.get(file) else { return append.await };
        // Other hosts may append too, so the offset is unknown.
        let write = open.in_flight.write(WritePath::Direct, ALL).await;
        let offset = append.await?;
        open.add_missing(offset, len);
        drop(write);
        open.drop_changed(&self.notifier, offset, len).await;
        Ok(offset)
    }

    /// Writes data that is already in the page cache. `write` returns its actual offset.
    pub async fn write_cached(
        &self,
        file: FileId,
        at: u64,
        len: u64,
        write: impl Future<Output = FuseResult<u64>>,
    ) -> FuseResult<u64> {
        let Some(open) = self.get(file) else { return write.await };
        let started = open.pages.borrow().last_event();
        let running = open.in_flight.write(WritePath::Cached, at..at.saturating_add(len)).await;
        let written = write.await;
        if written == Ok(at) {
            let changes = self.volume.inodes.remote_changes(file);
            open.pages.borrow_mut().add(pages_in(at, len), changes, started);
            open.written_until(at.saturating_add(len));
            drop(running);
            let end = open.drop_eof_page(&self.notifier, at);
            while_progressing(WRITE_BACK_TIMEOUT, || open.write_backs.get(), end).await;
            // The kernel may keep the last page locked until we reply.
            let _ = timeout(
                LOCKED_PAGE_TIMEOUT,
                open.drop_incomplete(&self.notifier, at.saturating_add(len)),
            )
            .await;
            return written;
        }
        if let Ok(offset) = written {
            // Another host had appended first, so the data landed at a later offset.
            open.add_missing(at, len);
            open.add_missing(offset, len);
        }
        drop(running);
        let pages = pages_of(at, len);
        if open.pages.borrow().has(&pages) {
            // The pages differ from the file but may hold stores by other processes. After our
            // reply the kernel would reread them and lose those stores.
            let had_failed = open.has_failed.replace(true);
            let dropped =
                timeout(LOCKED_PAGE_TIMEOUT, open.drop_pages(&self.notifier, pages)).await;
            open.has_failed.set(had_failed || dropped != Ok(true));
        }
        written
    }

    /// Writes back pages dirtied through a mapping.
    pub async fn write_back(&self, file: FileId, at: u64, mut data: Vec<u8>) -> FuseResult<()> {
        let bytes = at..at + data.len() as u64;
        let Some(open) = self.get(file) else { return Err(Errno::IO) };
        open.write_backs.set(open.write_backs.get() + 1);
        let _write = open.in_flight.write(WritePath::WriteBack, bytes.clone()).await;
        open.note_end(&self.notifier, bytes.end);
        let parts = open.pages.borrow().to_write(&bytes);
        // The kernel may not know yet that another host has truncated the file.
        let size = self.volume.files.getattr(file).await.map_or(u64::MAX, |attr| attr.size);
        let mut outcome = Ok(());
        for (mut part, changes) in parts.into_iter().rev() {
            part.end = part.end.min(size);
            if part.is_empty() {
                continue;
            }
            let [from, to] = [part.start, part.end].map(|end| (end - at) as usize);
            data.truncate(to);
            let part_data = data.split_off(from);
            let written =
                self.volume.data.write_back_cached(file, part.start, part_data, changes).await;
            if written.as_ref().is_err_and(|error| error.kind == Kind::Stale) {
                tracing::error!(
                    event = "late_write_back",
                    inode = open.node,
                    at = part.start,
                    len = part.end - part.start,
                    "a process stored through a stale mapping, and another host or an export has \
                     changed the file since: not written; {find} names the file",
                    find = advice!("find DIR -inum {}", open.node)
                );
                outcome = Err(Errno::IO);
            } else if let Err(error) = written.or_errno() {
                outcome = outcome.and(Err(error));
            }
        }
        outcome
    }

    /// Whether a copy to this range could lose adjacent stores through a mapping: the kernel drops
    /// whole pages after the copy.
    pub fn may_lose_stores(&self, file: FileId, at: u64, len: u64) -> bool {
        let page = rustix::param::page_size() as u64;
        let is_mappable = self.get(file).is_some_and(|open| open.mappable.get() > 0);
        is_mappable && !(at.is_multiple_of(page) && len.is_multiple_of(page))
    }
}

impl PageCache for OpenFiles {
    fn has_pages(&self, file: FileId) -> bool {
        self.get(file).is_some_and(|open| {
            // A mapped page may be loaded at any time, which must not happen during a lock
            // transfer.
            let may_load = open.mappable.get() > 0 || open.in_flight.is_loading();
            may_load || !open.pages.borrow().is_empty()
        })
    }

    fn evict(&self, file: FileId) -> Boxed<'_, Box<dyn Any>> {
        Box::pin(async move {
            let no_gate = || Box::new(()) as Box<dyn Any>;
            let Some(open) = self.get(file) else { return no_gate() };
            if open.mappable.get() == 0 {
                let _ = timeout(DROP_TIMEOUT, open.drop_pages(&self.notifier, ALL)).await;
                return no_gate();
            }
            // Storage stalls count as progress: no other host could use the lock meanwhile.
            let stalls = Cell::new(0);
            let progress = || {
                let stalls_now = open.in_flight.is_writing_back() || self.volume.is_lease_expired();
                stalls.set(stalls.get() + u64::from(stalls_now));
                open.write_backs.get() + stalls.get()
            };
            let dropped = while_progressing(WRITE_BACK_TIMEOUT, progress, async {
                let _dropping = open.dropping.lock().await;
                open.drop_all(&self.notifier).await
            });
            if let Some(Some(gate)) = dropped.await {
                return Box::new(gate);
            }
            tracing::warn!(
                event = "page_cache",
                inode = open.node,
                "mapped pages could not be written back in time; another host gets the file \
                 without them"
            );
            no_gate()
        })
    }

    fn flush(&self, file: FileId, at: u64, len: u64) -> Boxed<'_, ()> {
        Box::pin(self.flush_for_direct_read(file, at, len))
    }
}

/// Waits for `work` while `progress` increases at least once per `pause`, up to a fixed bound.
async fn while_progressing<T>(
    pause: Duration,
    progress: impl Fn() -> u64,
    work: impl Future<Output = T>,
) -> Option<T> {
    let mut work = pin!(work);
    for _ in 0..WRITE_BACK_PERIODS {
        let before = progress();
        match timeout(pause, &mut work).await {
            Ok(done) => return Some(done),
            Err(_) if progress() == before => return None,
            Err(_) => {}
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    /// Processes had dirtied 200 MB, which the kernel wrote back page by page. After 10 s another
    /// host got the file without the rest.
    #[tokio::test]
    async fn a_release_waits_while_write_backs_arrive() {
        let samples = Cell::new(0);
        let progress = || {
            samples.set(samples.get() + 1);
            // Sampled twice per period.
            samples.get().min(20)
        };
        let never = std::future::pending::<()>();
        assert_eq!(while_progressing(Duration::from_millis(1), progress, never).await, None);
        assert_eq!(samples.get(), 22, "it waits for a period without progress");
        assert_eq!(while_progressing(Duration::from_secs(60), || 0, async { 7 }).await, Some(7));
    }
}
