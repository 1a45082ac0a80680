//! Page cache state of one open file (page_ranges.rs), and the notifications that maintain it.
//!
//! See page_cache.rs for the rules.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::ops::Range;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use lunfs_core::MapCache;
use tokio::sync::Mutex;
use tokio::task;
use tokio::time::{sleep, timeout};

use super::in_flight::InFlight;
use super::notify::Notifier;
use super::page_ranges::{PageRanges, STALE, pages_of};

/// Timeout of an invalidation whose pages may be locked by a request that waits for it.
pub const LOCKED_PAGE_TIMEOUT: Duration = Duration::from_millis(50);
/// How long a write-back may take to get from the kernel to this process.
const WRITE_BACK_LATENCY: Duration = Duration::from_millis(1);
/// The number of previously reported sizes to remember.
const OLDER_SIZES: usize = 1000;
/// All bytes of a file.
pub const ALL: Range<u64> = 0..u64::MAX;

/// A file that processes on this host have open.
pub struct OpenFile {
    /// Its node id.
    pub node: u64,
    pub handles: Cell<u32>,
    pub mappable: Cell<u32>,
    pub parallel: Cell<u32>,
    pub pages: RefCell<PageRanges>,
    pub in_flight: InFlight,
    /// Held while all pages are being dropped.
    pub dropping: Mutex<()>,
    /// Held while the size is changed, or raised for the kernel.
    pub resizing: Mutex<()>,
    /// Our best estimate of the kernel's `i_size`.
    pub size: Cell<u64>,
    /// Earlier values, which the kernel may still be using.
    older_sizes: RefCell<VecDeque<u64>>,
    /// A guaranteed lower bound of the kernel's `i_size`.
    confirmed_size: Cell<u64>,
    /// The highest end of a cached write. The kernel applies it before any size in a reply.
    written_until: Cell<u64>,
    /// The remote change count at the last revalidation.
    pub validated: Cell<u64>,
    /// A write through the page cache has failed, and its pages are not dropped yet.
    pub has_failed: Cell<bool>,
    /// A handle was opened for writing.
    pub had_writer: Cell<bool>,
    /// The number of write-backs received.
    pub write_backs: Cell<u64>,
    /// For the direct I/O of a disk. A plain file has none, since writes through it leave the
    /// modification time behind for a moment.
    pub map_cache: Option<Arc<MapCache>>,
}

/// Keeps the page cache of a file from being loaded.
pub struct ClosedGate {
    open: Rc<OpenFile>,
    notifier: Notifier,
}

impl ClosedGate {
    fn new(open: &Rc<OpenFile>, notifier: &Notifier) -> ClosedGate {
        open.in_flight.close_gate();
        ClosedGate { open: Rc::clone(open), notifier: notifier.clone() }
    }
}

impl Drop for ClosedGate {
    fn drop(&mut self) {
        self.open.in_flight.open_gate();
        if !self.open.pages.borrow().is_empty() {
            // Drop whole pages written while the gate was closed: another host may have changed
            // them.
            let (open, notifier) = (Rc::clone(&self.open), self.notifier.clone());
            task::spawn_local(async move { open.drop_pages(&notifier, ALL).await });
        }
    }
}

impl OpenFile {
    pub fn new(node: u64, size: u64, changes: u64) -> OpenFile {
        OpenFile {
            node,
            handles: Cell::default(),
            mappable: Cell::default(),
            parallel: Cell::default(),
            pages: RefCell::new(PageRanges::new(changes)),
            in_flight: InFlight::default(),
            dropping: Mutex::default(),
            resizing: Mutex::default(),
            size: Cell::new(size),
            older_sizes: RefCell::default(),
            confirmed_size: Cell::new(size),
            written_until: Cell::default(),
            validated: Cell::new(changes),
            has_failed: Cell::default(),
            had_writer: Cell::default(),
            write_backs: Cell::default(),
            map_cache: None,
        }
    }

    pub fn with_map_cache(self, is_disk: bool) -> OpenFile {
        OpenFile { map_cache: is_disk.then(Arc::default), ..self }
    }

    /// Tracks a write that bypassed the page cache.
    pub fn add_missing(&self, at: u64, len: u64) {
        if self.mappable.get() > 0 {
            self.pages.borrow_mut().add_missing(at..at.saturating_add(len));
        }
    }

    /// Tracks the end of a write-back. An end inside a page is the kernel's EOF.
    pub fn note_end(self: &Rc<Self>, notifier: &Notifier, end: u64) {
        let page = rustix::param::page_size() as u64;
        if end.is_multiple_of(page) {
            return;
        }
        self.pages.borrow_mut().add_missing(end..end.next_multiple_of(page));
        let size = self.size.get();
        self.note_size(end);
        if end < size {
            // The file may be longer, and processes may know that. The page is dropped as soon as
            // this write-back completes.
            let (open, notifier) = (Rc::clone(self), notifier.clone());
            task::spawn_local(async move { open.drop_incomplete(&notifier, size).await });
        }
    }

    /// Waits until the missing ranges below `size` are tracked. An extending write makes its size
    /// visible before it completes.
    pub async fn wait_for_extending_writes(&self, size: u64) {
        if self.mappable.get() > 0 && size > self.size.get() {
            self.in_flight.wait_for_direct_writes(self.size.get()..size).await;
        }
    }

    /// Drops pages that lack data below `size`. Returns whether any were dropped.
    pub async fn drop_incomplete(&self, notifier: &Notifier, size: u64) -> bool {
        let incomplete = self.pages.borrow().incomplete(size);
        match incomplete {
            Some(pages) => self.drop_pages(notifier, pages).await,
            None => false,
        }
    }

    /// Drops the EOF page if a change starting at `from` extends the file without touching that
    /// page. A write-back that ends at the old EOF may be in flight, and stores beyond that EOF
    /// before it arrives would count as missing and be skipped. Returns whether the page was
    /// dropped.
    pub async fn drop_eof_page(&self, notifier: &Notifier, from: u64) -> bool {
        let page = rustix::param::page_size() as u64;
        let end = self.size.get();
        let last = end - end % page..end.next_multiple_of(page);
        let is_apart = !last.is_empty() && from >= last.end;
        if self.mappable.get() == 0 || !is_apart || !self.pages.borrow().has(&last) {
            return false;
        }
        self.drop_pages(notifier, last).await
    }

    /// Tracks a size reported to the kernel, which may ignore growth but not shrinking.
    pub fn note_size(&self, size: u64) {
        let before = self.size.replace(size);
        if before != size {
            let mut older = self.older_sizes.borrow_mut();
            older.truncate(OLDER_SIZES - 1);
            older.push_front(before);
        }
        self.confirmed_size.set(self.confirmed_size.get().min(size));
        self.written_until.set(self.written_until.get().min(size));
    }

    pub fn was_reported(&self, size: u64) -> bool {
        self.size.get() == size || self.older_sizes.borrow().contains(&size)
    }

    /// Tracks the end of a cached write.
    pub fn written_until(&self, end: u64) {
        self.written_until.set(self.written_until.get().max(end));
    }

    /// Whether a reply with this size could make the kernel truncate its page cache.
    pub fn may_truncate_pages(&self, size: u64) -> bool {
        let has_pages = self.mappable.get() > 0 || !self.pages.borrow().is_empty();
        has_pages && size > self.written_until.get() && self.may_be_shorter_to_kernel(size)
    }

    /// Whether the kernel's `i_size` may be below `size`.
    pub fn may_be_shorter_to_kernel(&self, size: u64) -> bool {
        size > self.confirmed_size.get()
    }

    /// Raises the kernel's `i_size` to at least `size`.
    pub async fn raise_size(&self, notifier: &Notifier, size: u64) {
        if let Err(error) = notifier.raise_size(self.node, size).await {
            let inode = self.node;
            tracing::error!(event = "page_cache", inode, %error, "size not updated");
            return;
        }
        self.note_size(self.size.get().max(size));
        self.confirmed_size.set(self.confirmed_size.get().max(size));
    }

    /// Makes the kernel write back and drop pages. Returns `false` if the notification failed.
    pub async fn drop_pages(&self, notifier: &Notifier, bytes: Range<u64>) -> bool {
        let until = self.pages.borrow().last_event();
        match notifier.drop_pages(self.node, bytes.clone()).await {
            Ok(()) => {
                self.pages.borrow_mut().dropped(&bytes, until);
                true
            }
            Err(error) => {
                tracing::error!(event = "page_cache", inode = self.node, %error, "not dropped");
                false
            }
        }
    }

    /// Drops the pages affected by a direct write.
    pub async fn drop_changed(&self, notifier: &Notifier, at: u64, len: u64) {
        let bytes = pages_of(at, len);
        let may_have = self.in_flight.is_loading() || self.pages.borrow().has(&bytes);
        if may_have && !self.drop_pages(notifier, bytes.clone()).await {
            // Later stores to these pages must fail rather than be skipped silently.
            self.pages.borrow_mut().add(bytes, STALE, u64::MAX);
        }
        self.drop_eof_page(notifier, at).await;
        self.drop_incomplete(notifier, at.saturating_add(len)).await;
    }

    /// Drops all pages: most with the gate open, the rest with it closed. Returns `None` if a
    /// notification failed.
    pub async fn drop_all(self: &Rc<Self>, notifier: &Notifier) -> Option<ClosedGate> {
        if !self.drop_pages(notifier, ALL).await {
            return None;
        }
        let gate = ClosedGate::new(self, notifier);
        let mut arrived = None;
        loop {
            self.in_flight.wait_for_loads().await;
            let all = self.pages.borrow().all();
            let unlocked = self.in_flight.without_waiting(all);
            if unlocked.is_empty() {
                if arrived == Some(self.write_backs.get()) {
                    self.pages.borrow_mut().dropped(&ALL, u64::MAX);
                    return Some(gate);
                }
                // Before Linux 6.16 a page can be dropped while its write-back is still queued. The
                // kernel sends the next one after each reply, so a quiet interval means none is
                // left.
                arrived = Some(self.write_backs.get());
                sleep(WRITE_BACK_LATENCY).await;
                self.in_flight.wait_for_write_backs().await;
            }
            for bytes in unlocked {
                arrived = None;
                let mut dropping = pin!(self.drop_pages(notifier, bytes.clone()));
                let is_dropped = loop {
                    match timeout(LOCKED_PAGE_TIMEOUT, &mut dropping).await {
                        Ok(is_dropped) => break is_dropped,
                        Err(_) => self.in_flight.admit(&bytes),
                    }
                };
                if !is_dropped {
                    return None;
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::fs::File;

    use tokio::task::LocalSet;

    use super::super::page_ranges::PAGE;
    use super::*;

    /// The host retried in a busy loop until it was declared dead.
    #[tokio::test]
    async fn a_release_terminates_if_notifications_fail() {
        let open = Rc::new(OpenFile::new(5, 0, 0));
        open.pages.borrow_mut().add(0..PAGE, 0, 0);
        let to = |path: &str| {
            let device = File::options().write(true).open(path).expect("it is always there");
            Notifier(Arc::new(device))
        };
        LocalSet::new()
            .run_until(async {
                assert!(open.drop_all(&to("/dev/full")).await.is_none());
                assert!(!open.pages.borrow().is_empty(), "the kernel has them still");
                assert!(open.drop_all(&to("/dev/null")).await.is_some());
                assert!(open.pages.borrow().is_empty());
            })
            .await;
    }

    /// For a page-aligned EOF, everything beyond it was invalidated. That had to wait for the
    /// extending write itself, so each such write took 10 s.
    #[tokio::test]
    async fn a_page_aligned_file_has_no_eof_page_to_drop() {
        let open = OpenFile::new(5, PAGE, 0);
        open.mappable.set(1);
        open.pages.borrow_mut().add(0..2 * PAGE, 0, 0);
        let device = File::options().write(true).open("/dev/null").expect("it is always there");
        let notifier = Notifier(Arc::new(device));
        assert!(!open.drop_eof_page(&notifier, PAGE).await);
        open.size.set(PAGE - 1);
        assert!(open.drop_eof_page(&notifier, PAGE).await);
    }
}
