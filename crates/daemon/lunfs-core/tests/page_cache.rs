//! Coherence between the kernel's page cache and changes by other hosts.

use std::any::Any;
use std::cell::{Cell, RefCell};
use std::rc::{Rc, Weak};

use crate::support::*;
use futures_util::future::join;
use lunfs_core::{Access, Boxed, CHANGING, FileId, Interrupt, Kind, PageCache, Volume};
use lunfs_format::Sizes;
use tokio::sync::Semaphore;

/// Runs `scenario` on two hosts, with a file that the first one has open for writing.
fn with_open_file(scenario: impl AsyncFnOnce(&Rc<Volume>, &Rc<Volume>, FileId)) {
    on_lun(256 << 20, async |env, _| {
        mkfs_with(env, Sizes::default()).await;
        on_two_hosts(env, async |a, b| {
            let id = a.dirs.create(a.root(), b"f", file()).await.expect("create").id;
            a.files.open(id, Access::Write).await.expect("open");
            a.data.write(id, 0, pattern(8192, 1)).await.expect("write");
            scenario(a, b, id).await;
            a.files.close(id, Access::Write);
        })
        .await;
    });
}

#[test]
fn a_stale_page_does_not_overwrite_a_remote_write() {
    with_open_file(async |a, b, id| {
        let page = a.data.read_for_cache(id, 0, 4096).await.expect("read_to_keep");
        let before = a.inodes.remote_changes(id);
        b.data.write(id, 10, b"new".to_vec()).await.expect("write");
        let late =
            a.data.write_back_cached(id, 0, page, before).await.expect_err("the page is old");
        assert_eq!(late.kind, Kind::Stale);
        assert_eq!(b.data.read(id, 10, 3).await.expect("read"), b"new");
        let page = a.data.read_for_cache(id, 0, 4096).await.expect("read_to_keep");
        let now = a.inodes.remote_changes(id);
        assert_ne!(now, before);
        a.data.write_back_cached(id, 0, page, now).await.expect("the page is current");
    });
}

#[test]
fn remote_reads_do_not_invalidate_pages() {
    with_open_file(async |a, b, id| {
        // The first release of the lock writes this host's opener entry.
        b.data.read(id, 0, 10).await.expect("read");
        let page = a.data.read_for_cache(id, 0, 4096).await.expect("read_to_keep");
        let before = a.inodes.remote_changes(id);
        for _ in 0..10 {
            b.files.getattr(id).await.expect("getattr");
            b.data.read(id, 0, 8192).await.expect("read");
        }
        a.data.write_back_cached(id, 0, page, before).await.expect("it is as it was");
        assert_eq!(a.inodes.remote_changes(id), before);
    });
}

#[test]
fn pages_are_stale_while_an_export_writes() {
    with_open_file(async |a, _, id| {
        let before = a.inodes.remote_changes(id);
        a.inodes.begin_uncached_writes(id).await;
        assert_eq!(a.inodes.remote_changes(id), CHANGING);
        for changes in [before, CHANGING] {
            let late = a.data.write_back_cached(id, 0, vec![0; 10], changes).await;
            assert_eq!(late.expect_err("the contents are unknown").kind, Kind::Stale);
        }
        a.inodes.end_uncached_writes(id);
        assert!(![before, CHANGING].contains(&a.inodes.remote_changes(id)));
    });
}

/// A page cache with one dirty page.
struct DirtyCache {
    volume: Rc<Volume>,
    page: RefCell<Option<(FileId, Vec<u8>)>>,
    allowed: Rc<Cell<bool>>,
}

/// Allows pages again when dropped.
struct CachingBlocked(Rc<Cell<bool>>);

impl Drop for CachingBlocked {
    fn drop(&mut self) {
        self.0.set(true);
    }
}

impl PageCache for DirtyCache {
    fn has_pages(&self, file: FileId) -> bool {
        self.page.borrow().as_ref().is_some_and(|(id, _)| *id == file)
    }

    fn evict(&self, _: FileId) -> Boxed<'_, Box<dyn Any>> {
        Box::pin(async move {
            self.allowed.set(false);
            let page = self.page.take();
            if let Some((id, bytes)) = page {
                let changes = self.volume.inodes.remote_changes(id);
                let written = self.volume.data.write_back_cached(id, 0, bytes, changes).await;
                written.expect("the lock is still here");
            }
            Box::new(CachingBlocked(Rc::clone(&self.allowed))) as Box<dyn Any>
        })
    }

    fn flush(&self, id: FileId, _: u64, _: u64) -> Boxed<'_, ()> {
        Box::pin(async move { drop(self.evict(id).await) })
    }
}

#[test]
fn pages_are_written_back_before_another_host_gets_the_lock() {
    with_open_file(async |a, b, id| {
        let page = RefCell::new(Some((id, b"stored through a mapping".to_vec())));
        let allowed = Rc::new(Cell::new(true));
        let cache =
            Rc::new(DirtyCache { volume: Rc::clone(a), page, allowed: Rc::clone(&allowed) });
        let weak: Weak<DirtyCache> = Rc::downgrade(&cache);
        a.inodes.set_page_cache(weak);
        assert_eq!(b.data.read(id, 0, 24).await.expect("read"), b"stored through a mapping");
        assert!(allowed.get(), "once the lock is released, there may be pages again");
        assert!(cache.page.borrow().is_none());

        // A read-only export on the same host causes no lock request.
        cache.page.replace(Some((id, b"Stored".to_vec())));
        a.inodes.flush_pages(id, 0, 6).await;
        assert_eq!(a.data.read(id, 0, 24).await.expect("read"), b"Stored through a mapping");
    });
}

/// A page cache whose invalidation blocks until the test allows it.
struct StalledCache {
    entered: Semaphore,
    may_finish: Semaphore,
}

impl PageCache for StalledCache {
    fn has_pages(&self, _: FileId) -> bool {
        true
    }

    fn evict(&self, _: FileId) -> Boxed<'_, Box<dyn Any>> {
        Box::pin(async move {
            self.entered.add_permits(1);
            drop(self.may_finish.acquire().await);
            Box::new(()) as Box<dyn Any>
        })
    }

    fn flush(&self, _: FileId, _: u64, _: u64) -> Boxed<'_, ()> {
        Box::pin(async {})
    }
}

/// The second write waited for the first one's guard, and its process could not be killed until the
/// other host released the lock.
#[test]
fn a_signal_interrupts_a_queued_write() {
    on_lun(256 << 20, async |env, _| {
        mkfs_with(env, Sizes::default()).await;
        on_two_hosts(env, async |a, b| {
            let id = a.dirs.create(a.root(), b"f", file()).await.expect("create").id;
            a.data.write(id, 0, pattern(8192, 1)).await.expect("write");
            let cache =
                Rc::new(StalledCache { entered: Semaphore::new(0), may_finish: Semaphore::new(0) });
            let weak: Weak<StalledCache> = Rc::downgrade(&cache);
            a.inodes.set_page_cache(weak);
            let first = b.data.write(id, 0, b"first".to_vec());
            let second = async {
                drop(cache.entered.acquire().await);
                let interrupt = Rc::new(Interrupt::default());
                let write = b.interruptible(&interrupt, b.data.write(id, 0, b"second".to_vec()));
                let (written, ()) = join(write, async { interrupt.raise() }).await;
                assert_eq!(written.expect_err("interrupted").kind, Kind::Interrupted);
                cache.may_finish.add_permits(1);
            };
            let (first, ()) = within(env, 3000, join(first, second)).await;
            first.expect("not interrupted");
            assert_eq!(a.data.read(id, 0, 6).await.expect("read")[..5], *b"first");
        })
        .await;
    });
}
