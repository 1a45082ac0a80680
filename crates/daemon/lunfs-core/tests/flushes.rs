//! What a guest's flush waits for, and when its thread may send it (R43, R44).

use std::rc::Rc;

use futures_util::future::join;
use lunfs_core::env::Env;
use lunfs_core::{DirectPermit, Fallocate, FileId, Volume};
use lunfs_format::kind;
use lunfs_testkit::MemoryMachine;

use crate::support::disks::*;
use crate::support::exports::{Export, machine};
use crate::support::*;

const B: u64 = BLOCK_SIZE;

/// A guest whose first two blocks are flushed, above a snapshot.
struct Guest {
    env: Env,
    lun: Rc<MemoryLun>,
    host: Rc<Volume>,
    disk: FileId,
    machine: Rc<MemoryMachine>,
    export: Export,
}

impl Guest {
    async fn new(env: &Env, lun: &Rc<MemoryLun>, host: &Rc<Volume>) -> Guest {
        let (disk, machine) = (disk(host, "d", 20 * EXTENT).await, machine(1));
        put(host, disk, 0, &pattern(EXTENT as usize, 9)).await;
        host.disks.snapshot(disk, b"s").await.expect("snapshot");
        let export = Export::new(host, &machine, disk, false).await;
        assert!(export.admits(1).await);
        export.write(0, &pattern(8192, 1)).await;
        let (env, lun, host) = (env.clone(), lun.clone(), host.clone());
        let guest = Guest { env, lun, host, disk, machine, export };
        guest.flush_through_core().await;
        guest
    }

    async fn flush_through_core(&self) {
        self.export.file.flush_for_client().await.expect("flush");
        self.export.file.permit_flushes();
    }

    fn is_clean(&self) -> bool {
        self.export.file.cache.is_clean(self.env.clock.now())
    }

    /// Overwrites sectors as a guest thread does. Returns whether the cache had them.
    async fn overwrite(&self, at: u64, data: Vec<u8>) -> bool {
        let (range, file) = (at..at + data.len() as u64, &self.export.file);
        let is_cached = file.cache.begin(range.clone(), true, self.env.clock.now()).is_some();
        let permit = file.permit(range, true).await.expect("map");
        let Some(DirectPermit::Cached(write)) = permit else { panic!("it is not direct") };
        assert!(!write.needs_entry());
        let to = write.segments[0].at.expect("mapped");
        self.env.lun.write(to, data, false, write.until).await.expect("write");
        is_cached
    }
}

fn with_guest(scenario: impl AsyncFnOnce(&Guest, &Rc<Volume>)) {
    on_shared_volume(DEFAULT_SIZE, async |env, lun, a, b| {
        scenario(&Guest::new(env, lun, a).await, b).await;
    });
}

#[test]
fn a_file_stays_clean_through_overwrites_and_the_commits_of_its_times() {
    with_guest(async |guest, _| {
        let before = guest.host.counters().commits;
        guest.overwrite(0, pattern(4096, 2)).await;
        for flush in 0..40 {
            assert!(guest.is_clean(), "{flush}");
            assert!(guest.overwrite(B, pattern(4096, 3)).await, "{flush}");
            if guest.export.file.cache.note_flush(guest.env.clock.now()) {
                guest.export.file.commit_times_later();
            }
            sleep(&guest.env, 25).await;
        }
        let commits = guest.host.counters().commits - before;
        assert!((8..=12).contains(&commits), "{commits} records in a second");
    });
}

#[test]
fn any_other_change_needs_a_flush_through_the_core() {
    with_guest(async |guest, other| {
        let (host, disk) = (&guest.host, guest.disk);
        for change in 0..5 {
            guest.export.write(0, &pattern(4096, 1)).await;
            guest.flush_through_core().await;
            assert!(guest.is_clean(), "{change}");
            match change {
                0 => guest.export.write(5 * EXTENT, &pattern(4096, 2)).await,
                1 => put(host, disk, 6 * EXTENT, &pattern(4096, 2)).await,
                2 => host.data.fallocate(disk, B, B, Fallocate::PunchHole).await.expect("punch"),
                3 => host.disks.snapshot(disk, b"t").await.expect("snapshot"),
                _ => other.disks.snapshot(disk, b"u").await.expect("snapshot"),
            }
            assert!(!guest.is_clean(), "{change}");
            guest.export.file.permit_flushes();
            assert!(change > 2 || !guest.is_clean(), "{change} is pending");
        }
    });
}

#[test]
fn a_file_is_not_clean_before_its_record_is_durable() {
    with_guest(async |guest, _| {
        guest.export.write(5 * EXTENT, &pattern(4096, 2)).await;
        guest.lun.once(Fault::Hold, |request| request.writes(kind::JOURNAL_RECORD));
        join(guest.flush_through_core(), async {
            let [record] = guest.lun.wait_held().await;
            guest.export.file.permit_flushes();
            assert!(!guest.is_clean());
            guest.lun.release(&record);
        })
        .await;
        assert!(guest.is_clean());
    });
}

#[test]
fn a_flush_after_overwrites_waits_for_no_record() {
    with_guest(async |guest, _| {
        let other = disk(&guest.host, "other", EXTENT).await;
        put(&guest.host, other, 0, &pattern(4096, 2)).await;
        guest.lun.once(Fault::Hold, |request| request.writes(kind::JOURNAL_RECORD));
        let (synced, ()) = join(guest.host.data.fsync(other), async {
            let [record] = guest.lun.wait_held().await;
            guest.overwrite(0, pattern(4096, 3)).await;
            within(&guest.env, 50, guest.flush_through_core()).await;
            assert!(guest.is_clean());
            guest.lun.release(&record);
        })
        .await;
        synced.expect("fsync");
    });
}

#[test]
fn a_commit_waits_for_a_read_only_if_it_frees_blocks() {
    with_guest(async |guest, _| {
        let read = guest.export.file.permit(0..B, false).await.expect("map");
        assert!(read.is_some());
        guest.export.write(5 * EXTENT, &pattern(4096, 2)).await;
        within(&guest.env, 50, guest.flush_through_core()).await;
        // So many scattered blocks move to one run.
        for block in 2..32 {
            guest.export.write(2 * block * B, &pattern(4096, 3)).await;
        }
        let began = guest.env.clock.now();
        let flushing = async {
            guest.flush_through_core().await;
            guest.env.clock.now().since(began).as_millis()
        };
        let (waited, ()) = join(flushing, async {
            sleep(&guest.env, 300).await;
            drop(read);
        })
        .await;
        assert!(waited >= 300, "{waited}");
    });
}

#[test]
fn a_sector_is_overwritten_directly_and_its_neighbours_stay() {
    with_guest(async |guest, _| {
        let mut expected = pattern(8192, 1);
        for (at, is_cached) in [(512, false), (B - 512, true), (B + 1024, true)] {
            assert_eq!(guest.overwrite(at, pattern(512, 7)).await, is_cached);
            expected[at as usize..][..512].copy_from_slice(&pattern(512, 7));
        }
        assert_eq!(bytes(&guest.host, guest.disk).await[..8192], expected);
        let of_snapshot = guest.export.file.permit(2 * B..2 * B + 512, true).await;
        assert!(of_snapshot.expect("map").is_none());
    });
}

/// The copy has the change time of an earlier commit, and lacks writes that only a cache has seen.
#[test]
fn a_guest_is_refused_on_a_copy_that_lacks_what_its_thread_has_flushed() {
    for is_restored in [false, true] {
        let World { env, time, lun } = world();
        block_on(&time, async {
            mkfs(&env).await;
            let host = mount(&env, "a").await;
            let (guest, copy) = served(&[&host], async {
                let guest = Guest::new(&env, &lun, &host).await;
                let mut copy = None;
                sleep(&env, 110).await;
                for salt in 2..5 {
                    copy = Some(Rc::new(lun.copy()));
                    guest.overwrite(0, pattern(4096, salt)).await;
                    assert!(guest.is_clean());
                    env.lun.flush().await.expect("flush");
                    assert!(guest.export.file.cache.note_flush(env.clock.now()));
                    guest.export.file.commit_times_later();
                    sleep(&env, 110).await;
                }
                (guest, copy.expect("a copy"))
            })
            .await;
            let (disk, machine) = (guest.disk, guest.machine.clone());
            drop(guest);
            env.fence.release_liveness_lock(host.slot());
            let env = if is_restored { Env { lun: copy, ..env.clone() } } else { env.clone() };
            let next = mount(&env, "a").await;
            then_unmount(&next, async {
                let export = Export::new(&next, &machine, disk, false).await;
                assert_eq!(export.admits(1).await, !is_restored);
            })
            .await;
        });
    }
}
