//! Disks that are usable before their data has arrived (R33).

use std::cell::Cell;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;

use futures_util::future::{Either, join, select};
use lunfs_core::env::Env;
use lunfs_core::{
    DiskVersion, Fallocate, FileId, FileIo, Interrupt, Kind, MapCache, Seek, SourceMode, Volume,
};
use lunfs_format::xattr::BOOT_XATTR;

use crate::support::disks::*;
use crate::support::sources::Remote;
use crate::support::*;

const SIZE: u64 = 7 * MIB + 1000;

/// Pieces 2 and 3 are zeroes, as are an extent and a block of piece 1.
fn contents() -> Vec<u8> {
    let mut all = pattern(SIZE as usize, 1);
    for (at, len) in [(2 * MIB, 2 * MIB), (MIB, EXTENT + BLOCK_SIZE)] {
        all[at as usize..][..len as usize].fill(0);
    }
    all
}

struct Site<'a> {
    env: &'a Env,
    lun: &'a MemoryLun,
    a: &'a Rc<Volume>,
    b: &'a Rc<Volume>,
    remote: &'a Rc<Remote>,
}

impl Site<'_> {
    async fn create(&self, mode: SourceMode) -> FileId {
        self.remote.create(self.a, mode, Vec::new()).await.expect("a disk")
    }

    async fn complete(&self, v: &Volume, d: FileId) {
        self.remote.is_held.set(false);
        v.disks.start_fill(d, None).await.expect("a fill");
        let released = async {
            while self.remote.releases.get() == 0 || !v.disks.sources_in_use().is_empty() {
                sleep(self.env, 100).await;
            }
        };
        within(self.env, 60_000, released).await;
        self.remote.is_down.set(true);
        assert!(!status(v, d).await.is_incomplete);
    }

    async fn waits<T>(&self, work: impl Future<Output = T> + Unpin) -> bool {
        matches!(select(work, pin!(sleep(self.env, 20_000))).await, Either::Right(_))
    }
}

fn on_site(scenario: impl AsyncFnOnce(&Site<'_>)) {
    on_volume(DEFAULT_SIZE, async |env, lun| {
        let remote = &Remote::new(env, contents());
        on_two_hosts(env, async |a, b| {
            let fillers =
                join(a.disks.serve_sources(remote.clone()), b.disks.serve_sources(remote.clone()));
            let site = Site { env, lun, a, b, remote };
            while_serving(fillers, async {
                scenario(&site).await;
                sleep(env, 1000).await;
                a.sync().await.and(b.sync().await).expect("sync");
            })
            .await;
        })
        .await;
    });
}

async fn punch(v: &Volume, d: FileId, model: &mut [u8], at: u64, len: u64) {
    v.data.fallocate(d, at, len, Fallocate::PunchHole).await.expect("a trim");
    model[at as usize..][..len as usize].fill(0);
}

#[test]
fn what_a_guest_has_zeroed_does_not_come_back_with_the_fill() {
    on_site(async |site| {
        let (d, mut model) = (site.create(SourceMode::View).await, contents());
        site.remote.is_down.set(true);
        for (at, len) in [(4 * MIB, MIB + EXTENT), (6 * MIB + BLOCK_SIZE, BLOCK_SIZE)] {
            punch(site.a, d, &mut model, at, len).await;
        }
        site.remote.is_down.set(false);
        punch(site.a, d, &mut model, 100, 9000).await;
        site.complete(site.a, d).await;
        assert!(bytes(site.b, d).await == model);
    });
}

#[test]
fn a_write_of_part_of_a_block_waits_for_the_rest_and_whole_blocks_do_not() {
    on_site(async |site| {
        let (d, mut model) = (site.create(SourceMode::Filling).await, contents());
        site.remote.is_down.set(true);
        let at = 5 * MIB as usize;
        let mut partial = pin!(put(site.a, d, at as u64 + 512, &[7; 512]));
        assert!(site.waits(&mut partial).await);
        let status = &site.a.disks.sources_in_use()[0];
        assert!(status.waited.as_secs() >= 19 && status.fault.as_deref() == Some("it is down"));
        // It holds no guard meanwhile.
        site.b.disks.snapshot(d, b"s").await.expect("snapshot");
        put(site.a, d, at as u64 + 4096, &[8; 4096]).await;
        site.a.data.fsync(d).await.expect("fsync");
        assert_eq!(site.b.data.read(d, at as u64 + 4096, 4096).await, Ok(vec![8; 4096]));
        site.remote.is_down.set(false);
        partial.await;
        model[at + 512..][..512].fill(7);
        model[at + 4096..][..4096].fill(8);
        assert!(bytes(site.b, d).await == model);
        assert!(site.b.disks.read_snapshot(d, b"s", 0, SIZE as usize).await == Ok(contents()));
    });
}

#[test]
fn no_map_for_direct_io_has_an_absent_block() {
    on_site(async |site| {
        let (d, data) = (site.create(SourceMode::Filling).await, &site.a.data);
        let (cache, now) = (Arc::<MapCache>::default(), || site.env.clock.now());
        for has_arrived in [false, true] {
            data.load_cache(d, &cache, FileIo { range: 0..4096, is_write: false })
                .await
                .expect("a cache");
            assert_eq!(cache.begin(0..4096, false, now()).is_some(), has_arrived);
            let direct = data.map_direct_read(d, 0, 4096).await.expect("a lookup").map(drop);
            assert_eq!(direct.is_some(), has_arrived);
            data.read(d, 0, 1).await.expect("a read");
            sleep(site.env, 2000).await;
        }
    });
}

#[test]
fn absent_ranges_count_as_data_in_every_listing() {
    on_site(async |site| {
        let (d, v) = (site.create(SourceMode::View).await, site.a);
        let now = DiskVersion { disk: d, snapshot: None };
        assert_eq!(v.data.seek(d, 2 * MIB, Seek::Data).await, Ok(2 * MIB));
        assert_eq!(v.data.seek(d, 0, Seek::Hole).await, Ok(SIZE));
        let runs = v.disks.map(now, 0).await.expect("a map").runs;
        assert!(matches!(runs[..], [run] if run.has_data() && run.len == SIZE), "{runs:?}");
        v.disks.snapshot(d, b"whole").await.expect("snapshot");
        punch(v, d, &mut contents(), 5 * MIB, 4096).await;
        v.disks.snapshot(d, b"trimmed").await.expect("snapshot");
        for (since, name, has_data) in [("whole", "trimmed", false), ("trimmed", "whole", true)] {
            let version = DiskVersion { snapshot: Some(name.as_bytes()), ..now };
            let runs =
                v.disks.changes((d, since.as_bytes()), version, 0).await.expect("a diff").runs;
            assert_eq!(runs, [lunfs_core::Change { at: 5 * MIB, len: 4096, has_data }]);
        }
        assert_eq!(site.remote.asked.take(), [0]);
    });
}

#[test]
fn layers_above_an_incomplete_one_merge_and_it_follows_once_it_is_complete() {
    on_site(async |site| {
        let (d, v, mut model) = (site.create(SourceMode::View).await, site.a, contents());
        for (name, at) in [(b"1", 0), (b"2", 5 * MIB)] {
            punch(v, d, &mut model, at, EXTENT).await;
            v.disks.snapshot(d, name).await.expect("snapshot");
        }
        for snapshot in [None, Some(&b"1"[..])] {
            let cloned = site
                .b
                .disks
                .clone_disk(DiskVersion { disk: d, snapshot }, v.root(), b"c", file())
                .await;
            assert_eq!(cloned.map(drop).map_err(|e| e.kind), Err(Kind::Absent));
        }
        let merge = async || v.disks.start_merge(d, Rc::default()).expect("a merge").ended.await;
        for name in [b"1", b"2"] {
            v.disks.delete_snapshot(d, name).await.expect("it is deleted");
        }
        assert_eq!((merge().await, v.counters().layers_merged), (Ok(Ok(())), 2));
        assert!(bytes(site.b, d).await == model);
        site.complete(v, d).await;
        assert_eq!((merge().await, v.counters().layers_merged), (Ok(Ok(())), 3));
        assert!(bytes(v, clone(site.b, d, None, "c").await).await == model);
    });
}

#[test]
fn a_changed_source_is_not_used_and_another_copy_is_if_it_agrees() {
    on_site(async |site| {
        let (d, v, remote) = (site.create(SourceMode::Filling).await, site.a, site.remote);
        let replace = || v.disks.start_fill(d, Some((b"two", &**remote)));
        v.data.read(d, 0, 1).await.expect("a read");
        sleep(site.env, 2000).await;
        remote.identity.set(1);
        remote.bytes.borrow_mut()[9] ^= 1;
        let interrupt = Rc::new(Interrupt::default());
        let mut read = pin!(v.interruptible(&interrupt, v.data.read(d, 6 * MIB, 1)));
        assert!(site.waits(&mut read).await);
        interrupt.raise();
        assert_eq!(read.await.map_err(|e| e.kind), Err(Kind::Interrupted));
        assert_eq!(replace().await.map_err(|e| e.kind), Err(Kind::Invalid));
        remote.bytes.replace(contents());
        assert_eq!(replace().await, Ok(true));
        site.complete(v, d).await;
        assert!(bytes(site.b, d).await == contents());
    });
}

/// Only the ends and the middle of what had arrived were compared.
#[test]
fn another_copy_is_compared_with_each_piece_that_has_arrived() {
    on_site(async |site| {
        let (d, v, remote) = (site.create(SourceMode::Filling).await, site.a, site.remote);
        let replace = || v.disks.start_fill(d, Some((b"two", &**remote)));
        for piece in [5, 4, 1, 0] {
            v.data.read(d, piece * MIB, 1).await.expect("a read");
        }
        sleep(site.env, 2000).await;
        remote.identity.set(1);
        remote.bytes.borrow_mut()[MIB as usize + 9] ^= 1;
        assert_eq!(replace().await.map_err(|e| e.kind), Err(Kind::Invalid));
    });
}

#[test]
fn giving_up_keeps_what_has_arrived_and_the_source() {
    on_site(async |site| {
        let (d, v) = (site.create(SourceMode::Filling).await, site.a);
        v.data.read(d, 5 * MIB, 1).await.expect("a read");
        sleep(site.env, 2000).await;
        site.remote.is_down.set(true);
        let (read, given_up) = join(bytes(v, d), site.b.disks.give_up_source(d)).await;
        let mut model = vec![0; SIZE as usize];
        let kept = 5 * MIB as usize..6 * MIB as usize;
        model[kept.clone()].copy_from_slice(&contents()[kept]);
        assert!(given_up.is_ok() && read == model);
        sleep(site.env, 5000).await;
        assert_eq!((site.remote.releases.get(), v.disks.sources_in_use()), (0, vec![]));
    });
}

#[test]
fn the_boot_trace_comes_first_a_cancelled_fill_rests_and_a_new_writer_leads() {
    on_site(async |site| {
        let (remote, trace) = (site.remote, [6u32, 4].map(u32::to_le_bytes).concat());
        let d = remote
            .create(site.a, SourceMode::Filling, vec![(BOOT_XATTR, trace)])
            .await
            .expect("a disk");
        sleep(site.env, 2000).await;
        remote.fills.borrow()[0].progress.cancel();
        sleep(site.env, 2000).await;
        remote.is_held.set(false);
        sleep(site.env, 100_000).await;
        assert_eq!(
            (remote.asked.take(), site.a.disks.sources_in_use()[0].is_paused),
            (vec![0, 6, 4], true)
        );
        site.b.files.open(d, Access::Write).await.expect("open");
        put(site.b, d, 0, &contents()[..4096]).await;
        sleep(site.env, 5000).await;
        assert_eq!((remote.releases.get(), remote.fills.borrow().len()), (1, 2));
        assert!(remote.asked.take().iter().all(|piece| ![4, 6].contains(piece)));
        assert!(bytes(site.a, d).await == contents());
        site.b.files.close(d, Access::Write);
    });
}

#[test]
fn an_archived_disk_frees_its_space_and_only_a_writer_recalls_it() {
    on_site(async |site| {
        let (Site { a, b, remote, .. }, d) = (site, disk(site.a, "d", SIZE).await);
        let archive =
            async || b.disks.archive(d, b"s", b"one", &***remote).await.map_err(|e| e.kind);
        put(a, d, 0, &contents()).await;
        for name in [b"s", b"t"] {
            a.disks.snapshot(d, name).await.expect("snapshot");
        }
        assert_eq!(archive().await, Err(Kind::Busy), "it has another snapshot");
        a.disks.delete_snapshot(d, b"t").await.expect("it is deleted");
        put(a, d, 4 * MIB, b"x").await;
        assert_eq!(archive().await, Err(Kind::Busy), "it has changed");
        a.disks.rollback(d, b"s").await.expect("rollback");
        remote.bytes.borrow_mut()[SIZE as usize - 1] ^= 1;
        assert_eq!(archive().await, Err(Kind::Invalid), "the source differs");
        remote.bytes.replace(contents());
        let mtime = a.files.getattr(d).await.expect("getattr").mtime;
        assert_eq!(archive().await, Ok(()));
        remote.is_held.set(false);
        assert!(bytes(a, d).await == contents());
        sleep(site.env, 100_000).await;
        remote.is_down.set(true);
        assert_eq!(
            a.data.read(d, SIZE - 9, 9).await.as_deref(),
            Ok(&contents()[SIZE as usize - 9..])
        );
        let found = status(a, d).await;
        assert!(found.is_incomplete && found.snapshots.is_empty());
        assert_eq!(found.space.kept / 64, 4);
        assert_eq!(a.files.getattr(d).await.expect("getattr").mtime, mtime);
        assert!(a.disks.source_of(d).await.expect("a source").is_some_and(|it| it.is_unchanged));
        remote.is_down.set(false);
        a.files.open(d, Access::Write).await.expect("open");
        a.disks.acquire_disk(d, None).await.expect("it is free");
        sleep(site.env, 5000).await;
        a.files.close(d, Access::Write);
        remote.is_down.set(true);
        assert!(remote.releases.get() == 1 && bytes(b, d).await == contents());
    });
}

#[test]
fn a_read_only_view_admits_no_writer_and_its_deletion_releases_the_source() {
    on_site(async |site| {
        let (d, b) = (site.create(SourceMode::ReadOnlyView).await, site.b);
        assert_eq!(b.files.open(d, Access::Write).await.map_err(|e| e.kind), Err(Kind::ReadOnly));
        assert!(bytes(b, d).await == contents() && status(b, d).await.space.kept < 64);
        b.dirs.delete_disk(b.root(), b"d", false).await.expect("it is deleted");
        sleep(site.env, 10_000).await;
        assert_eq!(site.remote.releases.get(), 1);
    });
}

/// Freeing shrank the layer below its mark, and the next commit panicked on every host that tried.
#[test]
fn a_disk_that_is_deleted_during_its_fill_is_freed() {
    on_site(async |site| {
        let (b, remote) = (site.b, site.remote);
        remote.bytes.replace(vec![1; 100 * MIB as usize]);
        let d = site.create(SourceMode::Filling).await;
        remote.is_held.set(false);
        while !remote.asked.borrow().contains(&70) {
            sleep(site.env, 1).await;
        }
        remote.is_held.set(true);
        sleep(site.env, 5000).await;
        assert!(status(b, d).await.is_incomplete);
        b.dirs.delete_disk(b.root(), b"d", false).await.expect("it is deleted");
        // Commits while the freeing waits for the nodes of the map.
        let slow = Fault::Slow(std::time::Duration::from_millis(20));
        site.lun.set_rule(move |request| (request.op == Op::Read).then_some(slow));
        for _ in 0..20_000 {
            site.a.sync().await.and(b.sync().await).expect("sync");
            sleep(site.env, 1).await;
        }
        sleep(site.env, 60_000).await;
        assert_eq!(remote.releases.get(), 1);
    });
}

/// The host dies at each of its writes in turn, from the archiving to the end of the recall.
#[test]
fn after_a_crash_at_any_write_the_disk_is_whole_and_a_released_source_is_not_needed() {
    for crash_at in 0.. {
        let has_crashed = on_volume(256 * MIB, async |env, lun| {
            let remote = Remote::new(env, contents());
            let a = mount(env, "a").await;
            remote.is_held.set(false);
            let writes = Rc::new(Cell::new(0));
            let work = async {
                let d = disk(&a, "d", SIZE).await;
                put(&a, d, 0, &contents()).await;
                a.disks.snapshot(d, b"s").await.expect("snapshot");
                let count = Rc::clone(&writes);
                lun.set_rule(move |request| {
                    let is_counted = request.op == Op::Write && request.at % (4 * EXTENT) < EXTENT
                        || request.writes(lunfs_format::kind::JOURNAL_RECORD);
                    count.update(|count| count + u32::from(is_counted));
                    (count.get() > crash_at).then_some(Fault::Hang)
                });
                a.disks.archive(d, b"s", b"one", &*remote).await.expect("archive");
                a.disks.start_fill(d, None).await.expect("a fill");
                sleep(env, 5000).await;
            };
            let crash = async {
                while writes.get() <= crash_at {
                    sleep(env, 1).await;
                }
            };
            let (mut work, mut fillers) = (Box::pin(work), a.disks.serve_sources(remote.clone()));
            let mut serve = Box::pin(a.serve());
            let ended = while_serving(
                join(&mut serve, &mut fillers),
                select(&mut work, Box::pin(within(env, 60_000, crash))),
            );
            let has_crashed = matches!(ended.await, Either::Right(_));
            lun.set_rule(|_| None);
            remote.is_down.set(remote.releases.get() > 0);
            recover_and_check(env, &[&a], async |v| {
                let verify = async {
                    let d = v.dirs.lookup(v.root(), b"d").await.expect("the disk").id;
                    assert!(bytes(v, d).await == contents(), "{crash_at}");
                    v.disks.start_fill(d, None).await.expect("a fill");
                    sleep(env, 5000).await;
                    assert!(v.disks.sources_in_use().is_empty() && bytes(v, d).await == contents());
                };
                let fillers = v.disks.serve_sources(remote.clone());
                while_serving(fillers, within(env, 600_000, verify)).await;
            })
            .await;
            has_crashed
        });
        if !has_crashed {
            return assert!(crash_at > 5);
        }
    }
}
