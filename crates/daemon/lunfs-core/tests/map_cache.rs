//! R19: direct I/O from a map cache, and its recall.

use std::ops::Range;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;

use futures_util::future::{Either, select};
use lunfs_core::env::Env;
use lunfs_core::{
    CachedIo, DirectEnd, DirectPermit, Fallocate, FileId, FileIo, MapCache, SetAttr, Volume,
};
use lunfs_format::Timestamp;

use crate::support::disks::*;
use crate::support::*;

const B: u64 = BLOCK_SIZE;

/// A guest on a disk of 70 extents. The first two blocks of the first two have durable data.
struct Guest {
    env: Env,
    lun: Rc<MemoryLun>,
    host: Rc<Volume>,
    disk: FileId,
    cache: Arc<MapCache>,
}

impl Guest {
    async fn new(env: &Env, lun: &Rc<MemoryLun>, host: &Rc<Volume>) -> Guest {
        let disk = disk(host, "d", 70 * EXTENT).await;
        host.files.open(disk, Access::Write).await.expect("open");
        put(host, disk, 0, &pattern(8192, 1)).await;
        put(host, disk, EXTENT, &pattern(8192, 2)).await;
        host.data.fsync(disk).await.expect("fsync");
        Guest {
            env: env.clone(),
            lun: lun.clone(),
            host: host.clone(),
            disk,
            cache: Arc::default(),
        }
    }

    async fn load(&self, at: u64, is_write: bool) {
        let miss = FileIo { range: at..at + B, is_write };
        self.host.data.load_cache(self.disk, &self.cache, miss).await.expect("load_cache");
    }

    fn begin(&self, range: Range<u64>, is_write: bool) -> Option<CachedIo> {
        self.cache.begin(range, is_write, self.env.clock.now())
    }

    fn hits(&self, at: u64, is_write: bool) -> bool {
        self.begin(at..at + B, is_write).is_some()
    }

    async fn overwrite(&self, at: u64, salt: u8) {
        let write = self.begin(at..at + B, true).expect("cached");
        let to = write.segments[0].at.expect("mapped");
        self.env.lun.write(to, pattern(4096, salt), false, write.until).await.expect("write");
    }

    async fn read(&self, range: Range<u64>) -> Vec<u8> {
        let mut found = Vec::new();
        for segment in &self.begin(range, false).expect("cached").segments {
            found.extend(match segment.at {
                Some(at) => self.env.lun.read(at, segment.len as usize).await.expect("read"),
                None => vec![0; segment.len as usize],
            });
        }
        found
    }

    /// Asserts that an operation waits for a cached I/O of block 0, and blocks further ones.
    async fn assert_recalls<T>(&self, is_write: bool, operation: impl Future<Output = T>) -> T {
        self.load(0, is_write).await;
        let io = self.begin(0..B, is_write).expect("cached");
        let Either::Right(((), operation)) =
            select(Box::pin(operation), pin!(sleep(&self.env, 300))).await
        else {
            panic!("it has not waited");
        };
        assert!(self.cache.is_in_use() && !self.hits(0, is_write));
        drop(io);
        within(&self.env, 1000, operation).await
    }
}

fn with_guest(scenario: impl AsyncFnOnce(&Guest, &Rc<Volume>)) {
    on_shared_volume(DEFAULT_SIZE, async |env, lun, a, b| {
        scenario(&Guest::new(env, lun, a).await, b).await;
    });
}

#[test]
fn a_load_covers_its_region_and_only_own_blocks_are_writable() {
    with_guest(async |guest, _| {
        assert!(!guest.hits(0, false));
        guest.load(EXTENT, false).await;
        assert!(guest.hits(0, false) && guest.hits(64 * EXTENT - B, false));
        assert!(!guest.hits(64 * EXTENT, false) && !guest.hits(0, true));
        assert!(guest.begin(0..100, false).is_none(), "not whole sectors");
        let expected = [vec![0; 4096], pattern(8192, 2), vec![0; 512]].concat();
        assert_eq!(guest.read(EXTENT - B..EXTENT + 2 * B + 512).await, expected);
        guest.load(69 * EXTENT, true).await;
        assert!(guest.hits(70 * EXTENT - B, false) && !guest.hits(70 * EXTENT, false));
        assert!(guest.hits(B, true) && !guest.hits(2 * B, true));
        assert!(guest.begin(512..1024, true).is_some() && guest.begin(0..100, true).is_none());
        guest.overwrite(B, 3).await;
        assert_eq!(guest.read(B..2 * B).await, pattern(4096, 3));
        guest.cache.clear();
        assert!(!guest.hits(0, false) && !guest.cache.is_in_use());
    });
}

#[test]
fn the_blocks_of_a_snapshot_are_readable_but_not_writable() {
    with_guest(async |guest, _| {
        let snapshot = guest.host.disks.snapshot(guest.disk, b"s");
        guest.assert_recalls(true, snapshot).await.expect("snapshot");
        put(&guest.host, guest.disk, B, &pattern(4096, 3)).await;
        guest.host.data.fsync(guest.disk).await.expect("fsync");
        guest.load(B, true).await;
        assert!(!guest.hits(0, true) && guest.hits(B, true) && !guest.hits(EXTENT, true));
        let expected = [&pattern(8192, 1)[..4096], &pattern(4096, 3)].concat();
        assert_eq!(guest.read(0..2 * B).await, expected);
    });
}

#[test]
fn whatever_moves_blocks_or_the_lock_waits_for_cached_io_and_drops_the_map() {
    with_guest(async |guest, other| {
        let (host, disk) = (&guest.host, guest.disk);
        let punch = host.data.fallocate(disk, EXTENT, EXTENT, Fallocate::PunchHole);
        guest.assert_recalls(false, punch).await.expect("fallocate");
        guest.load(69 * EXTENT, false).await;
        assert!(!guest.hits(EXTENT, false));
        guest.assert_recalls(false, other.disks.snapshot(disk, b"s")).await.expect("snapshot");
        guest.load(0, false).await;
        assert!(!guest.hits(0, false), "this host no longer holds the disk");
    });
}

#[test]
fn an_fsync_waits_for_cached_io_and_keeps_the_map() {
    with_guest(async |guest, _| {
        guest.assert_recalls(true, guest.host.data.fsync(guest.disk)).await.expect("fsync");
        guest.load(69 * EXTENT, false).await;
        assert!(guest.hits(0, false) && !guest.hits(0, true), "the file is clean");
    });
}

#[test]
fn the_periodic_write_back_leaves_the_file_dirty_until_its_cached_writes_have_ended() {
    with_guest(async |guest, _| {
        let (host, disk) = (&guest.host, guest.disk);
        let mtime = async || host.files.getattr(disk).await.expect("getattr").mtime;
        guest.load(0, true).await;
        let write = guest.begin(0..B, true).expect("cached");
        sleep(&guest.env, 1000).await;
        assert!(guest.hits(B, false) && !guest.hits(B, true));
        let before = mtime().await;
        drop(write);
        sleep(&guest.env, 1000).await;
        let after = mtime().await;
        sleep(&guest.env, 1000).await;
        assert!(before < after && mtime().await == after);
    });
}

/// The partial write would put back the old rest of the block.
#[test]
fn a_read_modify_write_waits_for_cached_writes_to_its_extent() {
    with_guest(async |guest, _| {
        guest.load(0, true).await;
        let elsewhere = guest.begin(EXTENT..EXTENT + B, true);
        let write = guest.begin(0..B, true);
        let mut partial = guest.host.data.write(guest.disk, 512, vec![9; 512]);
        let waited = select(&mut partial, Box::pin(sleep(&guest.env, 100))).await;
        assert!(matches!(waited, Either::Right(_)));
        drop(waited);
        guest.load(0, true).await;
        assert!(!guest.hits(0, true) && guest.hits(EXTENT, true));
        drop(write);
        within(&guest.env, 100, partial).await.expect("write");
        assert!(elsewhere.is_some());
    });
}

#[test]
fn a_copied_write_drops_its_extent_which_is_writable_again_once_committed() {
    with_guest(async |guest, _| {
        guest.load(0, true).await;
        put(&guest.host, guest.disk, 2 * B, &pattern(4096, 3)).await;
        assert!(!guest.hits(2 * B, false) && guest.hits(EXTENT, true));
        // First pending, then in a transaction, then durable.
        for (ms, is_writable) in [(0, false), (600, false), (1500, true)] {
            sleep(&guest.env, ms).await;
            guest.load(0, true).await;
            assert_eq!(guest.read(2 * B..3 * B).await, pattern(4096, 3));
            assert_eq!(guest.hits(2 * B, true), is_writable, "after {ms} ms more");
        }
    });
}

#[test]
fn cached_writes_change_the_time_unless_it_is_set_later() {
    with_guest(async |guest, _| {
        let (host, disk) = (&guest.host, guest.disk);
        let mtime = async || host.files.getattr(disk).await.expect("getattr").mtime;
        guest.load(0, true).await;
        let before = mtime().await;
        sleep(&guest.env, 1000).await;
        assert!(mtime().await > before);
        guest.load(0, true).await;
        let set = SetAttr { mtime: Some(Timestamp::default()), ..SetAttr::default() };
        host.files.setattr(disk, set).await.expect("setattr");
        sleep(&guest.env, 1000).await;
        assert_eq!(mtime().await, Timestamp::default());
    });
}

#[test]
fn a_sync_makes_cached_writes_durable() {
    with_guest(async |guest, _| {
        let data = &guest.host.data;
        for (salt, with_times) in [(3, false), (4, false), (5, true)] {
            guest.load(0, true).await;
            guest.overwrite(0, salt).await;
            let flushes = guest.lun.stats().flushes;
            let sync = if with_times { data.fsync(guest.disk) } else { data.sync_data(guest.disk) };
            sync.await.expect("sync");
            assert!(guest.lun.stats().flushes > flushes);
            assert_eq!(guest.hits(0, true), !with_times, "only a write-back recalls the cache");
        }
    });
}

#[test]
fn a_cache_ends_with_its_lease_and_with_a_self_fence() {
    on_volume(DEFAULT_SIZE, async |env, lun| {
        let a = mount(env, "a").await;
        let guest = while_serving(a.serve(), async {
            let guest = Guest::new(env, lun, &a).await;
            guest.load(0, true).await;
            guest
        })
        .await;
        let write = guest.begin(0..B, true).expect("cached");
        assert!(guest.cache.begin(0..B, false, write.until).is_none());
        a.data.end_direct(DirectPermit::Cached(write), DirectEnd::InDoubt("it failed".into()));
        assert!(a.stopped().is_some() && !guest.hits(0, false) && !guest.hits(0, true));
    });
}

#[test]
fn an_unmount_waits_for_cached_io() {
    on_volume(DEFAULT_SIZE, async |env, lun| {
        let a = mount(env, "a").await;
        let unmounting = async {
            let guest = Guest::new(env, lun, &a).await;
            guest.assert_recalls(false, a.unmount()).await.expect("unmount");
        };
        futures_util::future::join(a.serve(), unmounting).await;
    });
}
