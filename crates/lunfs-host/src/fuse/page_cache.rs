//! The kernel's page cache: which files may use it, and what keeps its pages right.
//!
//! A handle is *cached* or *direct* from open to close (`IoMode::of`). Only files of cached handles
//! can be mapped shared. Their pages are filled by reads and by mappings; `splice` and private
//! mappings fill them through direct handles, too.
//!
//! | change of the file | what keeps its pages right |
//! |---|---|
//! | write through a cached handle | the kernel writes to the pages and to us |
//! | direct write, copy, hole | `write_direct` drops the pages before the answer |
//! | store through a mapping | `write_back`, at the latest before the lock is released |
//! | another host's write | `take_back` drops all pages before the lock is released |
//! | the same, where pages were read without the lock or not dropped in time | `revalidate` |
//! | an export of this host | `revalidate`, at each cached read |
//!
//! The kernel requests attributes before each cached read. `revalidate` then drops old pages.
//!
//! # What a write-back may write
//!
//! A program may store through a mapping at any time, so the kernel may write any page back at any
//! time, late, and whole. These rules keep that from going over newer bytes:
//!
//! 1. **A page is as old as its last fill.** Each fill is recorded with the count of changes by
//!    other hosts. A page of an older count is never written back: the program gets EIO from
//!    `msync`, and the log names the file.
//! 2. **Only what a page has from the file is written back.** Bytes that were written past the page
//!    cache are missing in it. So is what lies behind the end of a write-back that ends inside a
//!    page: there the file ends as the kernel knows it, and since Linux 6.17 it clears the rest of
//!    the page. Missing bytes are left out until the page was filled again.
//! 3. **No program sees a page that lacks bytes of the file.** Such pages are dropped before the
//!    write that caused it is answered, and before an answer shows a size that includes the bytes.
//! 4. **The kernel knows the size before it has the bytes, and before an answer tells it.** What
//!    lies behind the end that it knows is cleared by the next write-back, and by a thread that
//!    reads a new size in an answer, however late that runs: by then the page may have been filled
//!    again.
//!
//! Rules 1 and 2 protect the file whatever the kernel does, and when. Rules 3 and 4 let programs
//! store behind an old end at once.
//!
//! # Deadlocks
//!
//! Each of these waits only for those behind it:
//!
//! ```text
//! release of a lock --> notification --> requests whose pages are locked --> guards of the volume
//! ```
//!
//! - Pages are dropped before a release requests its write guard, and a thread of its own sends
//!   each notification.
//! - A request that has pages locked waits for a notification at most `STUCK`. Those are fills, and
//!   writes through the page cache.
//! - The kernel sends no write-back while it changes the size of a file (SETATTR). That request
//!   waits for no notification.
//! - Fills wait at a gate (in_flight.rs) while the last pages are dropped for a release. Their
//!   pages are left out, and where the kernel locked one later, its fill may pass.
//! - A release waits until no write-back has arrived for `TAKE_BACK_MAX`. Pages that remain then
//!   count as old once another host has changed the file.

use std::any::Any;
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use lunfs_core::{Boxed, FileId, Kind, PageCache, Result, Volume};
use rustix::io::Errno;
use tokio::task;
use tokio::time::timeout;

use super::in_flight::Route;
use super::notify::Notifier;
use super::open_file::{ALL, OpenFile, STUCK};
use super::page_ranges::{STALE, pages_in, pages_of};
use super::server::Answer;
use super::translate::OrErrno as _;

/// How long the release of a lock waits for the next write-back of pages that programs may have
/// changed, and how often.
const TAKE_BACK_MAX: Duration = Duration::from_secs(10);
const TAKE_BACK_TIMES: u32 = 60;
/// The same for pages that are only read.
const DROP_MAX: Duration = Duration::from_millis(100);
/// Attempts to read pages while other hosts change the file.
const READS_MAX: u32 = 4;

/// How the kernel treats a handle.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum IoMode {
    /// Reads and writes go through the page cache.
    Cached,
    /// Each read and write is a request. The file cannot be mapped shared.
    Direct,
    /// The same, with many writes at a time.
    Parallel,
}

/// What is known of a file when it is opened.
#[derive(Clone, Copy, Debug)]
pub struct Opening {
    /// Flags of open(2).
    pub flags: i32,
    pub is_disk: bool,
    /// Another host has it open for writing.
    pub is_shared: bool,
    /// An export of this host writes to it.
    pub is_exported: bool,
    /// How long the kernel believes it to be.
    pub size: u64,
}

impl Opening {
    fn writes(&self) -> bool {
        self.flags & libc::O_ACCMODE != libc::O_RDONLY
    }

    /// Whether many writes may be in flight at once, as a virtual machine has them. The kernel does
    /// the writes of a cached handle one after the other, and those of others too while there is
    /// one.
    fn is_parallel(&self) -> bool {
        self.writes() && (self.flags & libc::O_DIRECT != 0 || self.is_disk)
    }
}

impl IoMode {
    /// `beside_parallel`: the file has a handle for parallel writes.
    fn of(opening: &Opening, beside_parallel: bool) -> IoMode {
        let has = |flag: i32| opening.flags & flag != 0;
        let can_map = opening.flags & libc::O_ACCMODE != libc::O_WRONLY;
        // The kernel splits a cached write at the ends of pages: another host could append between.
        let appends = opening.writes() && has(libc::O_APPEND);
        let is_direct = has(libc::O_DIRECT) || !can_map || appends;
        let is_beside = opening.is_shared || opening.is_exported || beside_parallel;
        if opening.is_parallel() {
            return IoMode::Parallel;
        }
        if is_direct || is_beside {
            return IoMode::Direct;
        }
        IoMode::Cached
    }
}

/// How a handle was counted.
#[derive(Clone, Copy, Debug)]
pub struct Counted {
    pub mode: IoMode,
    /// The file can be mapped for writing through it.
    is_mappable: bool,
    is_parallel: bool,
}

/// Counts a handle of a file, or no longer.
fn count(open: &OpenFile, counted: Counted, add: impl Fn(u32, u32) -> u32) {
    let counts = [
        (&open.handles, true),
        (&open.mappable, counted.is_mappable),
        (&open.parallel, counted.is_parallel),
    ];
    for (count, is_counted) in counts {
        count.set(add(count.get(), u32::from(is_counted)));
    }
}

/// The files that programs of this host have open.
pub struct OpenFiles {
    volume: Rc<Volume>,
    notifier: Notifier,
    files: RefCell<BTreeMap<FileId, Rc<OpenFile>>>,
}

impl OpenFiles {
    pub fn new(volume: Rc<Volume>, notifier: Notifier) -> Rc<OpenFiles> {
        let files = Rc::new(OpenFiles { volume, notifier, files: RefCell::default() });
        let cache: Rc<dyn PageCache> = Rc::clone(&files) as Rc<dyn PageCache>;
        files.volume.set_page_cache(Rc::downgrade(&cache));
        files
    }

    fn get(&self, file: FileId) -> Option<Rc<OpenFile>> {
        self.files.borrow().get(&file).cloned()
    }

    /// Counts a handle, which the volume counts already.
    pub fn open(&self, file: FileId, node: u64, opening: Opening) -> Counted {
        let new =
            || Rc::new(OpenFile::new(node, opening.size, self.volume.changes_elsewhere(file)));
        let mut files = self.files.borrow_mut();
        let open = files.entry(file).or_insert_with(new);
        let mode = IoMode::of(&opening, open.parallel.get() > 0);
        let is_mappable = mode == IoMode::Cached && opening.writes();
        let counted = Counted { mode, is_mappable, is_parallel: opening.is_parallel() };
        count(open, counted, |count, one| count + one);
        counted
    }

    pub fn close(&self, file: FileId, counted: Counted) {
        let mut files = self.files.borrow_mut();
        let Some(open) = files.get(&file) else { return };
        count(open, counted, |count, one| count - one);
        if open.handles.get() == 0 {
            // The kernel drops what remains of its pages at the next open.
            files.remove(&file);
        }
    }

    /// The kernel hears how long a file is, or makes it longer by a write. Returns how long it
    /// believes an open file to be.
    pub fn note_size(&self, file: FileId, size: impl FnOnce(u64) -> u64) -> Option<u64> {
        let open = self.get(file)?;
        open.note_size(size(open.size.get()));
        Some(open.size.get())
    }

    /// Whether the kernel may believe that a file has this size, or did so a moment ago.
    pub fn was_told(&self, file: FileId, size: u64) -> bool {
        self.get(file).is_some_and(|open| open.was_told(size))
    }

    /// Makes the page cache as new as the attributes that a cached read is about to get.
    pub async fn revalidate(&self, file: FileId, size: u64) {
        let Some(open) = self.get(file) else { return };
        open.known_until(size).await;
        let changes = self.volume.changes_elsewhere(file);
        let has_old = || open.has_failed.get() || open.pages.borrow().has_stale(changes);
        if has_old() && open.mappable.get() == 0 && size < open.size.get() {
            // Told that the file is shorter, the kernel drops all pages itself. It would ignore the
            // size in this answer if it were told to drop them meanwhile.
            return;
        }
        let mut may_ignore = open.validated.replace(changes) != changes;
        if has_old() {
            let _dropping = open.dropping.lock().await;
            if has_old() && open.drop_pages(&self.notifier, ALL).await {
                open.has_failed.set(false);
            }
            may_ignore = true;
        }
        if may_ignore {
            self.raise_size(file, &open, size).await;
        }
    }

    /// Has the kernel know how long a file is by now, if it may believe that it has fewer than
    /// `size` bytes.
    async fn raise_size(&self, file: FileId, open: &Rc<OpenFile>, size: u64) {
        if !open.may_be_shorter_to_kernel(size) {
            return;
        }
        let size = || async { self.volume.getattr(file).await.map_or(0, |attr| attr.size) };
        let raised = {
            // If a program cut the file in between, the kernel would believe the old size.
            let _resizing = open.resizing.lock().await;
            let now = size().await;
            if open.may_be_shorter_to_kernel(now) {
                open.raise_size(&self.notifier, now).await;
            }
            now
        };
        if size().await < raised {
            // Another host has cut it. Who reads the last page anew is told where it ends.
            let (open, notifier) = (Rc::clone(open), self.notifier.clone());
            task::spawn_local(async move { open.drop_pages(&notifier, ALL).await });
        }
    }

    /// Changes the size of a file as the kernel has asked for.
    pub async fn resize<T>(&self, file: FileId, change: impl Future<Output = T>) -> T {
        let Some(open) = self.get(file) else { return change.await };
        let _resizing = open.resizing.lock().await;
        change.await
    }

    /// A file has `size` bytes without a write that made it longer. A write-back of the page with
    /// the old end may be on its way.
    pub async fn lengthened(&self, file: FileId, size: u64) {
        if let Some(open) = self.get(file).filter(|open| open.size.get() < size) {
            open.drop_end(&self.notifier, u64::MAX).await;
        }
    }

    /// To be called before the kernel or a program is told that a file has `size` bytes, unless the
    /// kernel is changing the size.
    pub async fn show_size(&self, file: FileId, size: u64) {
        let Some(open) = self.get(file) else { return };
        open.known_until(size).await;
        let may_ignore = open.complete(&self.notifier, size).await;
        if may_ignore || open.may_cut_pages(size) {
            self.raise_size(file, &open, size).await;
        }
    }

    /// Reads bytes for the page cache.
    pub async fn fill(&self, file: FileId, at: u64, len: u32) -> Result<Vec<u8>> {
        let Some(open) = self.get(file) else {
            return self.volume.read(file, at, len as usize).await;
        };
        let bytes = pages_of(at, len.into());
        let _fill = open.in_flight.fill(bytes.clone()).await;
        for tries in 1.. {
            let before = self.volume.changes_elsewhere(file);
            let began = open.pages.borrow().last_event();
            // A page that a program may change must not be old by then: it is read under the lock.
            let read = match open.mappable.get() {
                0 => self.volume.read(file, at, len as usize).await?,
                _ => self.volume.read_to_keep(file, at, len as usize).await?,
            };
            let is_same = self.volume.changes_elsewhere(file) == before;
            if is_same || before == STALE || tries == READS_MAX {
                let changes = if is_same { before } else { STALE };
                open.pages.borrow_mut().add(bytes, changes, began);
                let end = if read.is_empty() { 0 } else { at + read.len() as u64 };
                if open.mappable.get() > 0 {
                    self.raise_size(file, &open, end).await;
                }
                return Ok(read);
            }
        }
        unreachable!("the last attempt returns")
    }

    /// Writes back what a direct read would miss.
    pub async fn flush_for_direct_read(&self, file: FileId, at: u64, len: u64) {
        let Some(open) = self.get(file).filter(|open| open.mappable.get() > 0) else { return };
        let bytes = pages_of(at, len);
        if open.pages.borrow().has(&bytes) {
            open.drop_pages(&self.notifier, bytes).await;
        }
    }

    /// Changes a range past the page cache. `change` returns how many bytes of it were written.
    pub async fn write_direct(
        &self,
        file: FileId,
        (at, len): (u64, u64),
        change: impl Future<Output = Answer<u64>>,
    ) -> Answer<u64> {
        let Some(open) = self.get(file) else { return change.await };
        let write = open.in_flight.write(Route::Direct, at..at.saturating_add(len)).await;
        let changed = change.await;
        open.miss(at, *changed.as_ref().unwrap_or(&0));
        drop(write);
        open.drop_changed(&self.notifier, at, len).await;
        changed
    }

    /// Appends `len` bytes past the page cache. `append` returns where they went.
    pub async fn append_direct(
        &self,
        file: FileId,
        len: u64,
        append: impl Future<Output = Answer<u64>>,
    ) -> Answer<u64> {
        let Some(open) = self.get(file) else { return append.await };
        // Other hosts may append, too: it can go anywhere.
        let write = open.in_flight.write(Route::Direct, ALL).await;
        let place = append.await?;
        open.miss(place, len);
        drop(write);
        open.drop_changed(&self.notifier, place, len).await;
        Ok(place)
    }

    /// Writes bytes that the page cache has already. `write` returns where they went.
    pub async fn write_cached(
        &self,
        file: FileId,
        (at, len): (u64, u64),
        write: impl Future<Output = Answer<u64>>,
    ) -> Answer<u64> {
        let Some(open) = self.get(file) else { return write.await };
        let began = open.pages.borrow().last_event();
        let guard = open.in_flight.write(Route::Cached, at..at.saturating_add(len)).await;
        let written = write.await;
        if written == Ok(at) {
            let changes = self.volume.changes_elsewhere(file);
            open.pages.borrow_mut().add(pages_in(at, len), changes, began);
            open.written_until(at.saturating_add(len));
            drop(guard);
            let end = open.drop_end(&self.notifier, at);
            while_it_moves(TAKE_BACK_MAX, || open.write_backs.get(), end).await;
            // The kernel may keep the last page locked until this is answered.
            let _ = timeout(STUCK, open.complete(&self.notifier, at.saturating_add(len))).await;
            return written;
        }
        if let Ok(place) = written {
            // It was appended behind what another host had appended before.
            open.miss(at, len);
            open.miss(place, len);
        }
        drop(guard);
        let pages = pages_of(at, len);
        if open.pages.borrow().has(&pages) {
            // They differ from the file, but may have stores of other programs. When this is
            // answered, the kernel reads them anew, over such stores.
            let had_failed = open.has_failed.replace(true);
            let dropped = timeout(STUCK, open.drop_pages(&self.notifier, pages)).await;
            open.has_failed.set(had_failed || dropped != Ok(true));
        }
        written
    }

    /// Writes back pages that a program has changed through a mapping.
    pub async fn write_back(&self, file: FileId, at: u64, mut data: Vec<u8>) -> Answer<()> {
        let bytes = at..at + data.len() as u64;
        let Some(open) = self.get(file) else { return Err(Errno::IO) };
        open.write_backs.set(open.write_backs.get() + 1);
        let _write = open.in_flight.write(Route::WriteBack, bytes.clone()).await;
        open.note_end(&self.notifier, bytes.end);
        let parts = open.pages.borrow().to_write(&bytes);
        // The kernel may not know yet that another host has cut the file.
        let size = self.volume.getattr(file).await.map_or(u64::MAX, |attr| attr.size);
        let mut outcome = Ok(());
        for (mut part, changes) in parts.into_iter().rev() {
            part.end = part.end.min(size);
            if part.is_empty() {
                continue;
            }
            let [from, to] = [part.start, part.end].map(|end| (end - at) as usize);
            data.truncate(to);
            let part_data = data.split_off(from);
            let written = self.volume.write_back_cached(file, part.start, part_data, changes).await;
            if written.as_ref().is_err_and(|error| error.kind == Kind::Stale) {
                tracing::error!(
                    event = "late_write_back",
                    inode = open.node,
                    at = part.start,
                    len = part.end - part.start,
                    "a program stored through an old mapping, and another host or an export has \
                     changed the file since: not written; `find DIR -inum {}` names the file",
                    open.node
                );
                outcome = Err(Errno::IO);
            } else if let Err(error) = written.or_errno() {
                outcome = outcome.and(Err(error));
            }
        }
        outcome
    }

    /// Whether the kernel could lose stores through a mapping beside a copy to this range: after
    /// the copy it drops whole pages.
    pub fn may_lose_stores(&self, file: FileId, at: u64, len: u64) -> bool {
        let page = rustix::param::page_size() as u64;
        let is_mappable = self.get(file).is_some_and(|open| open.mappable.get() > 0);
        is_mappable && !(at.is_multiple_of(page) && len.is_multiple_of(page))
    }
}

impl PageCache for OpenFiles {
    fn has_pages(&self, file: FileId) -> bool {
        self.get(file).is_some_and(|open| {
            // A mapped page may be filled at any time, and not while the lock is on its way.
            let may_fill = open.mappable.get() > 0 || open.in_flight.is_filling();
            may_fill || !open.pages.borrow().is_empty()
        })
    }

    fn take_back(&self, file: FileId) -> Boxed<'_, Box<dyn Any>> {
        Box::pin(async move {
            let nothing = || Box::new(()) as Box<dyn Any>;
            let Some(open) = self.get(file) else { return nothing() };
            if open.mappable.get() == 0 {
                let _ = timeout(DROP_MAX, open.drop_pages(&self.notifier, ALL)).await;
                return nothing();
            }
            // Nobody can use the lock either while the storage stalls.
            let stalls = Cell::new(0);
            let moved = || {
                let stalls_now = open.in_flight.is_writing_back() || self.volume.is_lease_expired();
                stalls.set(stalls.get() + u64::from(stalls_now));
                open.write_backs.get() + stalls.get()
            };
            let dropped = while_it_moves(TAKE_BACK_MAX, moved, async {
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
            nothing()
        })
    }

    fn flush(&self, file: FileId, at: u64, len: u64) -> Boxed<'_, ()> {
        Box::pin(self.flush_for_direct_read(file, at, len))
    }
}

/// Waits for `work` as long as `moved` rises at least once in each `pause`, and not for ever.
async fn while_it_moves<T>(
    pause: Duration,
    moved: impl Fn() -> u64,
    work: impl Future<Output = T>,
) -> Option<T> {
    let mut work = pin!(work);
    for _ in 0..TAKE_BACK_TIMES {
        let before = moved();
        match timeout(pause, &mut work).await {
            Ok(done) => return Some(done),
            Err(_) if moved() == before => return None,
            Err(_) => {}
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    /// Programs had stored 200 MB, which the kernel wrote back page by page. After 10 s another
    /// host got the file without the rest.
    #[tokio::test]
    async fn a_release_waits_while_write_backs_arrive() {
        let asked = Cell::new(0);
        let moved = || {
            asked.set(asked.get() + 1);
            // It is asked twice in each pause.
            asked.get().min(20)
        };
        let never = std::future::pending::<()>();
        assert_eq!(while_it_moves(Duration::from_millis(1), moved, never).await, None);
        assert_eq!(asked.get(), 22, "until nothing came for a whole pause");
        assert_eq!(while_it_moves(Duration::from_secs(60), || 0, async { 7 }).await, Some(7));
    }
}
