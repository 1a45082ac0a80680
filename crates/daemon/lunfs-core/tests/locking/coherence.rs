//! Reads without the lock, and caches that changes by other hosts invalidate.

use std::any::Any;

use super::*;
use lunfs_core::{Boxed, CHANGING, PageCache, Sharing};
use lunfs_format::Incarnation;

/// Matches the data reads of the fixture's file.
async fn data_reads(p: &Pair) -> impl Fn(&Request) -> bool + use<> {
    let offset = p.direct_read(p.id).await.segments[0].at.expect("mapped");
    at(Op::Read, BlockNo(offset / 4096))
}

#[test]
fn a_read_that_writers_keep_invalidating_is_repeated_and_then_takes_the_lock() {
    with_pair(async |p| {
        intercept(&p.path_b, Some(Fault::HoldCompletion), data_reads(p).await);
        let writer = async {
            for round in 1..=4 {
                let [read] = p.lun.wait_held().await;
                assert!(!holds(&p.b, p.id.addr));
                put(&p.a, p.id, 0, &[round]).await;
                p.lun.release(&read);
            }
            p.path_b.clear_rules();
        };
        let (read, ()) = within(&p.env, 3000, join(p.b.data.read(p.id, 0, 1), writer)).await;
        assert_eq!(read.expect("read"), [4]);
        assert!(holds(&p.b, p.id.addr));
    });
}

#[test]
fn a_read_whose_lock_cannot_be_verified_returns_no_data() {
    for kind in [Kind::Io, Kind::Stale] {
        with_pair(async |p| {
            p.path_b.once(Fault::Hold, data_reads(p).await);
            let interfere = async {
                let [read] = p.lun.wait_held().await;
                if kind == Kind::Io {
                    intercept(&p.path_b, Some(Fault::Fail), at(Op::Read, p.id.addr));
                } else {
                    p.lun.put(p.id.addr.offset(), &pattern(BLOCK, 9));
                }
                p.lun.release(&read);
            };
            let (read, ()) = join(p.b.data.read(p.id, 0, 1), interfere).await;
            assert_eq!(read.expect_err("unverified").kind, kind);
        });
    }
}

#[test]
fn an_inode_under_a_stale_lock_is_trusted_unless_it_predates_the_value_block() {
    with_pair(async |p| {
        p.b.files.getattr(p.id).await.expect("getattr");
        let ended = Holder { incarnation: Incarnation(0), ..p.a.me() };
        let mut lock = lunfs_core::lock::acquired(&p.lock(p.id.addr), ended, 1);
        let count = lock.lvb.version.count;
        for (seen, error) in [(count - 1, None), (count, None), (count + 1, Some(Kind::Corrupt))] {
            lock.lvb.version.count = seen;
            p.put_lock(p.id.addr, lock);
            assert_eq!(p.b.files.getattr(p.id).await.err().map(|e| e.kind), error);
            assert_eq!(p.b.counters().reads_retried, if error.is_some() { 4 } else { 0 });
            assert!(!holds(&p.b, p.id.addr));
        }
    });
}

#[test]
fn readers_on_two_hosts_leave_the_lock_free_for_a_while() {
    with_pair(async |p| {
        for _ in 0..10 {
            for host in [&p.b, &p.a] {
                host.files.getattr(p.id).await.expect("getattr");
                assert_eq!(p.lock(p.id.addr).holder, None);
            }
            p.sleep(200).await;
        }
        p.sleep(28_100).await;
        for read in 1..=4 {
            p.b.files.getattr(p.id).await.expect("getattr");
            assert_eq!(holds(&p.b, p.id.addr), read == 4);
        }
    });
}

#[test]
fn unmount_waits_for_a_read_in_flight_and_refuses_new_ones() {
    with_pair(async |p| {
        p.path_a.once(Fault::Slow(Duration::from_secs(2)), data_reads(p).await);
        let late = p.a.files.getattr(p.id);
        let (read, unmounted, late) = join3(p.a.data.read(p.id, 0, LEN), p.a.unmount(), late).await;
        unmounted.expect("unmount");
        assert_eq!(read.expect("read"), pattern(LEN, 1));
        assert_eq!(late.expect_err("unmounting").kind, Kind::Stopped);
    });
}

#[test]
fn a_cached_read_fails_if_the_host_self_fences_while_it_waits_for_the_guard() {
    with_pair(async |p| {
        let io = p.direct_read(p.id).await;
        let writer = p.a.files.open(p.id, Access::Write);
        let fence = async { io.end(&lunfs_core::DirectEnd::InDoubt("a test".into())) };
        let (_, read, ()) = join3(writer, p.a.files.getattr(p.id), fence).await;
        assert_eq!(read.expect_err("no lease").kind, Kind::Stopped);
    });
}

/// An unmounted writer leaves a stale lock, whose value block does not show its write.
#[test]
fn a_remote_write_invalidates_pages_however_it_is_observed() {
    for (unmounts, locks) in [(false, false), (false, true), (true, false), (true, true)] {
        with_pair(async |p| {
            p.a.files.open(p.id, Access::Read).await.expect("open");
            let before = p.a.inodes.remote_changes(p.id);
            put(&p.b, p.id, 0, b"b").await;
            if unmounts {
                p.b.unmount().await.expect("unmount");
            }
            let data = &p.a.data;
            let read = if locks { data.read_for_cache(p.id, 0, 1) } else { data.read(p.id, 0, 1) };
            assert_eq!(read.await.expect("read"), b"b");
            assert_ne!(p.a.inodes.remote_changes(p.id), before);
        });
    }
}

#[test]
fn a_host_is_listed_as_a_writer_until_its_last_writable_handle_is_closed() {
    with_pair(async |p| {
        let handles = [Access::Read, Access::Write, Access::Write, Access::Read];
        for access in handles {
            p.a.files.open(p.id, access).await.expect("open");
        }
        for (access, is_writer) in handles.into_iter().zip([true, true, false, false]) {
            p.a.files.close(p.id, access);
            p.sleep(100).await;
            p.b.files.getattr(p.id).await.expect("getattr");
            let sharing = p.b.files.open(p.id, Access::Read).await.expect("open");
            assert_eq!(sharing != Sharing::Alone, is_writer);
        }
        assert!(!p.a.inodes.is_open(p.id));
    });
}

/// A page cache with pages of one file. At the start and the end of each eviction it records
/// whether the lock is held, and whether writes bypass the cache.
#[derive(Clone)]
struct Pages {
    host: Rc<Volume>,
    file: FileId,
    states: Rc<RefCell<Vec<(bool, bool)>>>,
}

impl Pages {
    fn install(p: &Pair) -> Rc<Pages> {
        let pages = Rc::new(Pages { host: p.a.clone(), file: p.id, states: Rc::default() });
        p.a.inodes.set_page_cache(Rc::<Pages>::downgrade(&pages));
        pages
    }

    fn record(&self) {
        let is_bypassed = self.host.inodes.remote_changes(self.file) == CHANGING;
        self.states.borrow_mut().push((holds(&self.host, self.file.addr), is_bypassed));
    }
}

struct Eviction(Pages);

impl Drop for Eviction {
    fn drop(&mut self) {
        self.0.record();
    }
}

impl PageCache for Pages {
    fn has_pages(&self, file: FileId) -> bool {
        file == self.file
    }

    fn evict(&self, file: FileId) -> Boxed<'_, Box<dyn Any>> {
        assert_eq!(file, self.file, "it has no pages");
        Box::pin(async {
            self.record();
            Box::new(Eviction(self.clone())) as Box<dyn Any>
        })
    }

    fn flush(&self, file: FileId, at: u64, len: u64) -> Boxed<'_, ()> {
        assert_eq!((file, at, len), (self.file, 10, 20));
        Box::pin(async {})
    }
}

#[test]
fn a_lock_with_pages_is_released_only_on_request_and_during_their_eviction() {
    with_pair(async |p| {
        let pages = Pages::install(p);
        let neighbour = synced_file(&p.a, b"neighbour").await;
        p.request_release(&[neighbour.addr]).await;
        assert!(holds(&p.a, p.id.addr));
        p.request_release(&[p.id.addr]).await;
        assert_eq!(pages.states.take(), [(true, false), (false, false)]);
    });
}

#[test]
fn pages_are_evicted_before_and_after_uncached_writes() {
    with_pair(async |p| {
        let (pages, inodes) = (Pages::install(p), &p.a.inodes);
        let without_pages = synced_file(&p.a, b"other").await;
        for id in [p.id, without_pages] {
            p.a.files.open(id, Access::Write).await.expect("open");
            inodes.flush_pages(id, 10, 20).await;
            inodes.begin_uncached_writes(id).await;
        }
        assert_eq!(pages.states.take(), [(true, false), (true, true)]);
        inodes.begin_uncached_writes(without_pages).await;
        for id in [p.id, without_pages] {
            inodes.end_uncached_writes(id);
        }
        p.sleep(1).await;
        assert_eq!(pages.states.take(), [(true, false); 2]);
        assert_eq!(inodes.remote_changes(without_pages), CHANGING, "one writer remains");
    });
}

#[test]
fn a_backing_chain_is_read_again_after_another_host_changed_it() {
    with_pair(async |p| {
        let id = disks::disk(&p.a, "disk", 8192).await;
        put(&p.a, id, 0, &[1; LEN]).await;
        p.a.disks.snapshot(id, b"snapshot").await.expect("snapshot");
        assert_eq!(bytes(&p.a, id).await, [1; LEN]);
        for size in [4096, 8192] {
            disks::resize(&p.b, id, size).await;
        }
        assert!(bytes(&p.a, id).await == [[1; BLOCK], [0; BLOCK]].concat());
    });
}

#[test]
fn opening_after_a_lookup_learns_of_a_writer_without_reading_the_inode() {
    with_pair(async |p| {
        p.a.files.open(p.id, Access::Write).await.expect("open");
        p.b.dirs.lookup(p.b.root(), b"f").await.expect("lookup");
        let reads = intercept(&p.path_b, None, at(Op::Read, p.id.addr));
        let sharing = p.b.files.open(p.id, Access::Read).await.expect("open");
        assert_eq!(sharing, lunfs_core::Sharing::SharedWith(vec![p.a.me()]));
        assert_eq!(reads.take().len(), 0);
    });
}
