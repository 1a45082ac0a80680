//! First writes of a guest thread, to blocks that the core has lent it (R45).

use std::rc::Rc;
use std::time::Duration;

use futures_util::future::{Either, join, select};
use lunfs_core::env::Env;
use lunfs_core::{FileId, Kind, Route, Volume};
use lunfs_format::kind;

use crate::support::disks::*;
use crate::support::exports::{Export, GuestLun, machine};
use crate::support::*;

const B: u64 = BLOCK_SIZE;
const SIZE: u64 = 32 * EXTENT;
/// The byte of the snapshot.
const OLD: u8 = 9;

/// A guest above a snapshot. Its first write has armed the redo log.
struct Guest {
    env: Env,
    lun: Rc<MemoryLun>,
    host: Rc<Volume>,
    disk: FileId,
    export: Export,
}

impl Guest {
    /// Writes as its thread does. Returns whether that bypassed the core.
    async fn write(&self, at: u64, len: u64, byte: u8) -> bool {
        let lun = GuestLun(Rc::clone(&self.env.lun));
        self.export.write_direct(&lun, at, &vec![byte; len as usize]).await
    }

    async fn flush(&self) {
        self.export.file.flush_for_client().await.expect("flush");
        self.export.file.permit_flushes();
    }

    /// The first byte of a block, as its thread reads it.
    async fn read(&self, at: u64) -> u8 {
        let lun = GuestLun(Rc::clone(&self.env.lun));
        let parts = self.export.file.read_direct(&lun, at..at + B).await.expect("read");
        parts.expect("it is direct")[0][0]
    }
}

async fn snapshotted_disk(host: &Volume) -> FileId {
    let disk = disk(host, "d", SIZE).await;
    put(host, disk, 0, &vec![OLD; SIZE as usize]).await;
    host.disks.snapshot(disk, b"s").await.expect("snapshot");
    disk
}

async fn start(env: &Env, lun: &Rc<MemoryLun>, host: &Rc<Volume>, export: Export) -> Guest {
    assert!(export.admits(1).await);
    export.write(SIZE - B, &[OLD; B as usize]).await;
    let disk = host.dirs.lookup(host.root(), b"d").await.expect("lookup").id;
    Guest { env: env.clone(), lun: Rc::clone(lun), host: Rc::clone(host), disk, export }
}

fn with_guest(scenario: impl AsyncFnOnce(&Guest, &Rc<Volume>)) {
    on_volume(64 * MIB, async |env, lun| {
        on_two_hosts(env, async |a, b| {
            let export = Export::new(a, &machine(1), snapshotted_disk(a).await, false).await;
            scenario(&start(env, lun, a, export).await, b).await;
        })
        .await;
        check_clean(env).await;
    });
}

async fn byte_at(host: &Volume, disk: FileId, at: u64) -> u8 {
    host.data.read(disk, at, 1).await.expect("read")[0]
}

#[test]
fn first_writes_bypass_the_core_and_every_reader_sees_them() {
    with_guest(async |guest, other| {
        let mut expected = vec![OLD; SIZE as usize];
        let writes = [(B, B), (5 * B, 3 * B), (EXTENT - B, 2 * B), (4 * EXTENT, 3 * EXTENT)];
        for (byte, (at, len)) in (1..).zip(writes) {
            assert!(guest.write(at, len, byte).await, "{at}");
            expected[at as usize..][..len as usize].fill(byte);
            assert_eq!(guest.read(at).await, byte);
            assert_eq!(byte_at(&guest.host, guest.disk, at).await, byte);
        }
        assert!(guest.write(20 * EXTENT, B, OLD + 1).await);
        expected[20 * EXTENT as usize..][..B as usize].fill(OLD + 1);
        assert_eq!(first_difference(&bytes(other, guest.disk).await, &expected), None);
    });
}

#[test]
fn a_part_of_a_new_block_goes_through_the_core_and_keeps_the_writes_of_the_thread() {
    with_guest(async |guest, other| {
        assert!(guest.write(0, B, 1).await);
        assert!(!guest.write(B + 512, 512, 2).await);
        assert!(guest.write(512, 512, 3).await, "its block has data");
        for (at, byte) in [(0, 1), (512, 3), (B, OLD), (B + 512, 2)] {
            assert_eq!(byte_at(other, guest.disk, at).await, byte, "{at}");
        }
    });
}

/// Each commit of a database took a read and the core thread, and moved its extent.
#[test]
fn a_log_passes_the_core_once_for_each_extent_and_changes_only_its_own_bytes() {
    with_guest(async |guest, other| {
        let mut expected = vec![OLD; SIZE as usize];
        let mut write = async |at: u64, len: u64, byte: u8| {
            expected[at as usize..][..len as usize].fill(byte);
            guest.write(at, len, byte).await
        };
        write(0, EXTENT, 1).await;
        write(EXTENT + 40 * B, B, 2).await;
        guest.export.file.zero(2 * EXTENT + 20 * B, B, false).await.expect("a trim");
        let mut through_core = Vec::new();
        for (number, at) in (EXTENT..2 * EXTENT + 10 * B).step_by(2560).enumerate() {
            // Its tables are written in between.
            for table in 0..16 {
                write(10 * EXTENT + table * EXTENT + number as u64 % 4 * 2 * B, B, 3).await;
            }
            if !write(at, 2560, 4).await {
                through_core.push(at / B);
            }
            guest.flush().await;
        }
        assert_eq!(through_core, [64, 104, 127], "also after a block that had data");
        expected[(2 * EXTENT + 20 * B) as usize..][..B as usize].fill(0);
        assert_eq!(first_difference(&bytes(other, guest.disk).await, &expected), None);
        let snapshot = other.disks.read_snapshot(guest.disk, b"s", 0, SIZE as usize).await;
        assert!(snapshot == Ok(vec![OLD; SIZE as usize]));
    });
}

/// Each of them read the maps of all layers.
#[test]
fn requests_that_miss_one_region_at_once_read_its_maps_once() {
    let reads = |requests: u64| {
        let count = std::cell::Cell::new(0);
        on_volume(96 * MIB, async |env, lun| {
            on_two_hosts(env, async |a, b| {
                let disk = disk(a, "d", 256 * EXTENT).await;
                put(a, disk, 0, &vec![OLD; 64 << 20]).await;
                a.disks.snapshot(disk, b"s").await.expect("snapshot");
                let export = Export::new(b, &machine(1), disk, false).await;
                assert!(export.admits(1).await);
                assert!(export.file.permit(0..B, false).await.expect("a permit").is_some());
                lun.start_log();
                let permit = |n| export.file.permit(200 * EXTENT + n * B..201 * EXTENT, false);
                drop(futures_util::future::join_all((0..requests).map(permit)).await);
                count.set(lun.take_log().len());
            })
            .await;
        });
        count.get()
    };
    assert!(reads(1) > 0);
    assert_eq!(reads(8), reads(1));
}

#[test]
fn a_new_block_shows_the_snapshot_until_its_write_has_completed() {
    with_guest(async |guest, _| {
        assert!(guest.write(0, B, 1).await);
        guest.lun.once(Fault::Hold, |request| request.len == 2 * B as usize);
        join(guest.write(2 * B, 2 * B, 2), async {
            let [write] = guest.lun.wait_held().await;
            assert_eq!(guest.read(2 * B).await, OLD);
            assert_eq!(byte_at(&guest.host, guest.disk, 2 * B).await, OLD);
            guest.lun.release(&write);
        })
        .await;
        assert_eq!(guest.read(2 * B).await, 2);
    });
}

#[test]
fn a_snapshot_waits_for_a_first_write_and_has_it() {
    with_guest(async |guest, other| {
        assert!(guest.write(0, B, 1).await);
        guest.lun.once(Fault::Hold, |request| request.len == 2 * B as usize);
        let snapshot = async {
            let [write] = guest.lun.wait_held().await;
            let release = async {
                sleep(&guest.env, 300).await;
                guest.lun.release(&write);
            };
            join(other.disks.snapshot(guest.disk, b"t"), release).await.0.expect("snapshot");
        };
        join(guest.write(2 * B, 2 * B, 2), snapshot).await;
        guest.write(2 * B, B, 3).await;
        let copy = clone(other, guest.disk, Some("t"), "copy").await;
        assert_eq!([byte_at(other, copy, 0).await, byte_at(other, copy, 2 * B).await], [1, 2]);
    });
}

#[test]
fn a_first_write_needs_a_flush_through_the_core_and_is_then_overwritten_without_an_entry() {
    with_guest(async |guest, _| {
        guest.flush().await;
        assert!(guest.write(0, B, 1).await);
        let (file, now) = (&guest.export.file, || guest.env.clock.now());
        file.permit_flushes();
        assert!(!file.cache.is_clean(now()));
        guest.flush().await;
        assert!(file.cache.is_clean(now()) && guest.write(0, B, 2).await);
        let Route::Cached(write) = file.cache.route(0..B, true, now()) else { panic!("a miss") };
        assert!(!write.needs_entry());
    });
}

#[test]
fn a_second_export_of_the_disk_sees_the_first_writes_of_the_first() {
    with_guest(async |guest, _| {
        let (cache, data) = (std::sync::Arc::default(), &guest.host.data);
        let miss = || lunfs_core::FileIo { range: 0..B, is_write: false };
        data.load_cache(guest.disk, &cache, miss()).await.expect("load");
        assert!(cache.begin(0..B, false, guest.env.clock.now()).is_some());
        assert!(guest.write(0, B, 1).await);
        data.load_cache(guest.disk, &cache, miss()).await.expect("load");
        assert!(cache.begin(0..B, false, guest.env.clock.now()).is_none(), "it has the old block");
    });
}

#[test]
fn another_host_gets_the_lent_blocks_of_a_guest() {
    let filled = [false, true].map(|has_loan| {
        let mut blocks = 0;
        with_guest(async |guest, other| {
            for extent in 0..8 {
                match has_loan {
                    true => assert!(guest.write(2 * extent * EXTENT, EXTENT, 1).await),
                    false => guest.export.write(2 * extent * EXTENT, &[1; EXTENT as usize]).await,
                }
            }
            let filler = disk(other, "filler", 1 << 30).await;
            let error = loop {
                match other.data.write(filler, blocks * B, vec![1; EXTENT as usize]).await {
                    Ok(_) => blocks += 64,
                    Err(error) => break error,
                }
            };
            assert_eq!(error.kind, Kind::NoSpace);
        });
        blocks
    });
    assert_eq!(filled[0], filled[1]);
}

/// The log has four segments of 1 MiB.
#[test]
fn writes_go_on_while_a_half_full_log_is_flushed() {
    with_guest(async |guest, _| {
        guest.lun.once(Fault::Hold, |request| request.writes(kind::JOURNAL_RECORD));
        for extent in 0..10 {
            assert!(within(&guest.env, 50, guest.write(extent * EXTENT, EXTENT, 1)).await);
            sleep(&guest.env, 1).await;
        }
        let [record] = guest.lun.wait_held().await;
        assert!(within(&guest.env, 50, guest.write(10 * EXTENT, EXTENT, 1)).await);
        guest.lun.release(&record);
        for extent in 11..31 {
            sleep(&guest.env, 10).await;
            assert!(guest.write(extent * EXTENT, EXTENT, 1).await, "{extent}");
        }
    });
}

#[test]
fn the_first_writes_of_a_guest_thread_outlive_its_daemon() {
    on_volume(64 * MIB, async |env, lun| {
        let machine = machine(1);
        let dying = mount(env, "a").await;
        let work = async {
            let export = Export::new(&dying, &machine, snapshotted_disk(&dying).await, false).await;
            let guest = start(env, lun, &dying, export).await;
            assert!(guest.write(0, B, 1).await && guest.write(B, B, 2).await);
            guest.flush().await;
            // An overwrite without an entry, a first write, and an overwrite of that.
            for (at, byte) in [(0, 3), (EXTENT, 4), (EXTENT, 5)] {
                assert!(guest.write(at, B, byte).await);
            }
            guest.disk
        };
        let disk = served(&[&dying], Box::pin(work)).await;
        env.fence.release_liveness_lock(dying.slot());
        let next = mount(env, "a").await;
        let resume = async {
            let export = Export::new(&next, &machine, disk, false).await;
            assert!(export.admits(1).await);
            for (at, byte) in [(0, 3), (B, 2), (2 * B, OLD), (EXTENT, 5)] {
                assert_eq!(byte_at(&next, disk, at).await, byte, "{at}");
            }
        };
        then_unmount(&next, Box::pin(resume)).await;
        check_clean(env).await;
    });
}

#[test]
fn a_trim_waits_for_no_other_request_and_the_next_flush_frees_its_blocks() {
    with_guest(async |guest, _| {
        assert!(guest.write(0, 4 * B, 1).await);
        guest.flush().await;
        let (file, blocks) =
            (&guest.export.file, async || status(&guest.host, guest.disk).await.blocks);
        let before = blocks().await;
        guest.lun.once(Fault::Hold, |request| request.len == 2 * B as usize);
        join(guest.write(EXTENT, 2 * B, 2), async {
            let [write] = guest.lun.wait_held().await;
            within(&guest.env, 50, file.zero(B, 5 * B, false)).await.expect("trim");
            guest.lun.release(&write);
        })
        .await;
        assert!(!file.cache.is_clean(guest.env.clock.now()));
        for (block, byte) in [(0, 1), (1, 0), (5, 0), (6, OLD)] {
            assert_eq!(guest.read(block * B).await, byte, "{block}");
        }
        guest.flush().await;
        assert_eq!(blocks().await, before + 2 - 3);
    });
}

/// Each write-back logged most leaves of the map again.
#[test]
fn scattered_first_writes_are_logged_together_and_within_seconds() {
    with_guest(async |guest, _| {
        guest.host.disks.resize_disk(guest.disk, 400 * EXTENT).await.expect("resize");
        for extent in 100..400 {
            guest.write(extent * EXTENT, B, 1).await;
        }
        let images_after = async |ms| {
            sleep(&guest.env, ms).await;
            guest.host.counters().images_logged
        };
        let images = [images_after(1500).await, images_after(1500).await, images_after(4000).await];
        assert!(images[0] == images[1] && images[1] < images[2], "{images:?}");
    });
}

/// The second export stayed clean, so its flushes left out the first writes of the other.
#[test]
fn no_flush_bypasses_the_core_while_another_export_has_the_loan() {
    with_guest(async |guest, _| {
        let second = Export::new(&guest.host, &machine(2), guest.disk, true).await;
        assert!(guest.write(0, B, 1).await);
        guest.flush().await;
        second.file.permit_flushes();
        assert!(guest.write(B, B, 2).await);
        assert!(!second.file.cache.is_clean(guest.env.clock.now()));
    });
}

/// Runs a scenario, after which the daemon dies. Returns the first byte that the guest then reads.
fn first_byte_after_resuming(scenario: impl AsyncFnOnce(&Guest)) -> u8 {
    on_volume(64 * MIB, async |env, lun| {
        let machine = machine(1);
        let dying = mount(env, "a").await;
        let work = async {
            let export = Export::new(&dying, &machine, snapshotted_disk(&dying).await, false).await;
            let guest = start(env, lun, &dying, export).await;
            scenario(&guest).await;
            guest.disk
        };
        let disk = served(&[&dying], Box::pin(work)).await;
        env.fence.release_liveness_lock(dying.slot());
        let next = mount(env, "a").await;
        let resume = async {
            let export = Export::new(&next, &machine, disk, false).await;
            assert!(export.admits(1).await);
            byte_at(&next, disk, 0).await
        };
        then_unmount(&next, Box::pin(resume)).await
    })
}

/// Writes 1 and 2 to the first block at once. The LUN executes 1 last.
async fn write_in_reverse_order(guest: &Guest) {
    let delay = Fault::Delayed(Duration::from_millis(5));
    guest.lun.once(delay, |request| request.data.starts_with(&[1; 512]));
    assert_eq!(join(guest.write(0, B, 1), guest.write(0, B, 2)).await, (true, true));
    assert_eq!(guest.read(0).await, 1);
}

/// A flush dropped no entry that followed one in flight, and the replay let the later entry win.
#[test]
fn of_overlapping_writes_the_flushed_one_stays_although_an_older_write_is_slow() {
    let byte = first_byte_after_resuming(async |guest| {
        assert!(guest.write(2 * B, B, 3).await);
        guest.lun.once(Fault::Hold, |request| request.data.starts_with(&[7; 512]));
        let overlap = async {
            write_in_reverse_order(guest).await;
            guest.flush().await;
            assert_eq!(guest.lun.held().len(), 1, "the older write is in flight");
        };
        let first_to_end = select(Box::pin(guest.write(B, B, 7)), Box::pin(overlap)).await;
        assert!(matches!(first_to_end, Either::Right(_)));
    });
    assert_eq!(byte, 1);
}

/// Logged overwrites change no map, so the end of an earlier flush let the next one bypass the
/// core, which alone drops entries.
#[test]
fn no_flush_bypasses_the_core_while_the_redo_log_has_entries() {
    let byte = first_byte_after_resuming(async |guest| {
        assert!(guest.write(0, B, 3).await);
        guest.host.data.fsync(guest.disk).await.expect("fsync");
        write_in_reverse_order(guest).await;
        guest.export.file.permit_flushes();
        assert!(!guest.export.file.cache.is_clean(guest.env.clock.now()));
        guest.flush().await;
        assert!(guest.export.file.cache.is_clean(guest.env.clock.now()));
    });
    assert_eq!(byte, 1);
}
