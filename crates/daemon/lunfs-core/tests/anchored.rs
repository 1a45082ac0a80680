//! Anchored disks, which several hosts write without a lock (R49).

#![allow(clippy::unwrap_used, reason = "a step that fails fails the test")]

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use futures_util::future::{join, select};
use lunfs_core::env::Env;
use lunfs_core::export::Attachment;
use lunfs_core::{DirectEnd, Fallocate, FileId, Kind, Progress, Result, Volume, WriteBackLimits};
use lunfs_rules::disk_state::Condition;

use crate::support::disks::disk;
use crate::support::exports::{Export, GuestLun, client, machine};
use crate::support::*;

const EXTENT: u64 = 256 << 10;
const SIZE: u64 = 4 * EXTENT;

async fn anchor(host: &Volume, disk: FileId) -> Result<()> {
    host.disks.anchor(disk, &Progress::default()).await
}

async fn anchored(host: &Volume) -> FileId {
    let id = disk(host, "d", SIZE).await;
    anchor(host, id).await.map(|()| id).expect("anchor")
}

/// A shared export with a connected guest, on the machine of this number.
async fn guest_on(host: &Rc<Volume>, number: u8, disk: FileId) -> Export {
    let export = Export::new(host, &machine(number), disk, true).await;
    export.enter(1).await.map(|()| export).expect("enter")
}

fn refusal<T>(result: Result<T>) -> Option<Condition> {
    Some(result.err()?.refusal?.condition)
}

/// Runs a scenario while the host `a` is served. The scenario serves the host `b`, which hangs
/// afterwards.
fn beside_a_host_that_hangs(scenario: impl AsyncFnOnce(&Env, &MemoryLun, [&Rc<Volume>; 2])) {
    on_volume(DEFAULT_SIZE, async |env, lun| {
        let (a, b) = (&mount(env, "a").await, &mount(env, "b").await);
        served(&[a], scenario(env, lun, [a, b])).await;
    });
}

#[test]
fn anchoring_keeps_the_data_and_shows_no_bytes_of_a_deleted_file() {
    on_volume(DEFAULT_SIZE, async |env, _| {
        let a = mount(env, "a").await;
        then_unmount(&a, async {
            let old = disk(&a, "old", 2 * SIZE).await;
            a.data.write(old, 0, vec![9; 2 * SIZE as usize]).await.unwrap();
            a.data.fsync(old).await.unwrap();
            a.dirs.unlink(a.root(), b"old").await.unwrap();
            sleep(env, 2_000).await;
            let (id, mut expected) = (disk(&a, "d", SIZE).await, vec![0; SIZE as usize]);
            for at in [100, EXTENT as usize + 8192, SIZE as usize - 7] {
                a.data.write(id, at as u64, vec![5; 7]).await.unwrap();
                expected[at..at + 7].fill(5);
            }
            anchor(&a, id).await.unwrap();
            a.disks.resize_disk(id, 2 * SIZE).await.unwrap();
            expected.resize(2 * SIZE as usize, 0);
            let export = guest_on(&a, 1, id).await;
            assert!(export.file.read(0, 3 * SIZE as usize).await.unwrap() == expected);
            assert_eq!(export.file.read(101, 7).await.unwrap(), [5, 5, 5, 5, 5, 5, 0]);
        })
        .await;
        check_clean(env).await;
    });
}

#[test]
fn only_a_disk_of_one_layer_and_whole_extents_is_anchored() {
    on_volume(DEFAULT_SIZE, async |env, _| {
        let a = mount(env, "a").await;
        then_unmount(&a, async {
            let (odd, id) = (disk(&a, "odd", SIZE + 4096).await, disk(&a, "d", SIZE).await);
            assert!(anchor(&a, odd).await.unwrap_err().what.contains("1310720 bytes"));
            a.data.write(id, 0, vec![1; 4096]).await.unwrap();
            a.disks.snapshot(id, b"s").await.unwrap();
            assert!(anchor(&a, id).await.unwrap_err().what.contains("snapshots"));
            let huge = disk(&a, "huge", 1 << 40).await;
            assert_eq!(anchor(&a, huge).await.unwrap_err().kind, Kind::NoSpace);
            a.disks.resize_disk(odd, SIZE).await.unwrap();
            anchor(&a, odd).await.unwrap();
            assert_eq!(
                a.disks.resize_disk(odd, SIZE + 4096).await.unwrap_err().kind,
                Kind::Invalid
            );
            // Also without a handle, which is what the state of a disk admits.
            assert_eq!(refusal(a.data.write(odd, 0, vec![1]).await), Some(Condition::Anchored));
            let trim = a.data.fallocate(odd, 0, SIZE, Fallocate::PunchHole).await;
            assert_eq!(refusal(trim), Some(Condition::Anchored));
        })
        .await;
    });
}

#[test]
fn no_request_waits_for_a_hung_host_that_holds_the_locks_and_each_is_one_command() {
    beside_a_host_that_hangs(async |env, lun, [a, b]| {
        let (id, ours, theirs) = served(&[b], async {
            let id = anchored(a).await;
            let (ours, theirs) = (guest_on(a, 1, id).await, guest_on(b, 2, id).await);
            theirs.write(512, &[2; 512]).await;
            // Until the scans that follow a mount have ended.
            sleep(env, 2_200).await;
            b.disks.resize_disk(id, SIZE).await.unwrap();
            (id, ours, theirs)
        })
        .await;
        let (direct, commands) = (GuestLun(env.lun.clone()), Rc::new(Cell::new(0)));
        let counted = Rc::clone(&commands);
        let requests = async {
            lun.set_rule(move |_| {
                counted.set(counted.get() + 1);
                None
            });
            for _ in 0..100 {
                assert!(ours.write_direct(&direct, 0, &[1; 512]).await);
            }
            ours.write(1024, &[3; 512]).await;
            ours.file.zero(1536, 512, false).await.unwrap();
            ours.file.trim(0, SIZE).await.unwrap();
            ours.file.flush_for_client().await.unwrap();
            assert!((103..=110).contains(&commands.get()), "with the host's polls: {commands:?}");
            assert_eq!(ours.file.size().await, Ok(SIZE));
            let read = ours.file.read(0, 2048).await.unwrap();
            assert!(read == [[1; 512], [2; 512], [3; 512], [0; 512]].concat());
            let partial = ours.file.write(None::<&GuestLun>, 0, vec![9; 511]).await;
            assert!(partial.unwrap_err().what.contains("whole sectors"));
        };
        within(env, 500, requests).await;
        assert_eq!(a.counters().takeovers, 0);
        // The premise: anything that needs the disk's lock does wait.
        let waits = select(a.files.getattr(id), Box::pin(sleep(env, 2_000)));
        assert!(matches!(waits.await, futures_util::future::Either::Right(_)));
        drop(theirs);
    });
}

#[test]
fn a_self_fence_ends_the_direct_requests_and_flushes_of_a_guest_thread() {
    for has_written in [false, true] {
        on_volume(DEFAULT_SIZE, async |env, _| {
            let a = mount(env, "a").await;
            let (export, write) = served(&[&a], async {
                let id = anchored(&a).await;
                let export = guest_on(&a, 1, id).await;
                match has_written {
                    true => {
                        assert!(
                            export.write_direct(&GuestLun(env.lun.clone()), 0, &[1; 512]).await
                        );
                    }
                    false => export.file.permit_flushes(),
                }
                let other = guest_on(&a, 2, id).await;
                (export, other.file.permit(0..512, true).await.unwrap().expect("a permit"))
            })
            .await;
            let cache = &export.file.cache;
            let now = env.clock.now();
            let is_open = || cache.is_clean(now) || cache.begin(0..512, true, now).is_some();
            assert!(is_open());
            a.data.end_direct(write, DirectEnd::InDoubt("it failed".into()));
            assert!(!is_open());
        });
    }
}

/// QEMU asks for the size with its guest stopped.
#[test]
fn the_size_lags_instead_of_waiting_for_a_host_that_hangs_after_a_growth() {
    beside_a_host_that_hangs(async |env, _, [a, b]| {
        let ours = served(&[b], async {
            let id = anchored(a).await;
            let ours = guest_on(a, 1, id).await;
            b.disks.resize_disk(id, 2 * SIZE).await.unwrap();
            sleep(env, 10_000).await;
            ours
        })
        .await;
        assert_eq!(within(env, 600, ours.file.size()).await, Ok(SIZE));
        assert_eq!(within(env, 10, ours.file.size()).await, Ok(SIZE));
        wait_for_takeovers(env, a, 1).await;
        sleep(env, 2_000).await;
        assert_eq!(ours.file.size().await, Ok(2 * SIZE));
    });
}

#[test]
fn an_anchor_stays_until_the_last_export_has_ended_or_its_host_is_fenced() {
    beside_a_host_that_hangs(async |_, _, [a, b]| {
        let (id, _hung) = served(&[b], async {
            let id = anchored(a).await;
            let ours = guest_on(a, 1, id).await;
            // A thread that has yet to submit its write outlives the export.
            let permit = ours.file.permit(0..512, true).await.unwrap().expect("a permit");
            ours.exit(1).await;
            drop(ours);
            assert_eq!(
                refusal(b.disks.remove_anchor(id).await),
                Some(Condition::ExportedElsewhere)
            );
            drop(permit);
            b.disks.remove_anchor(id).await.unwrap();
            anchor(b, id).await.unwrap();
            let theirs = guest_on(b, 2, id).await;
            theirs.write(0, &[7; 512]).await;
            assert_eq!(
                refusal(a.disks.remove_anchor(id).await),
                Some(Condition::ExportedElsewhere)
            );
            (id, theirs)
        })
        .await;
        while a.disks.remove_anchor(id).await.is_err() {}
        assert_eq!(a.counters().takeovers, 1);
        assert_eq!(a.data.read(id, 0, 512).await.unwrap(), [7; 512]);
    });
}

/// The simulator counted the export until its process had ended.
#[test]
fn an_export_that_outlives_the_unmount_neither_writes_nor_keeps_the_anchor() {
    beside_a_host_that_hangs(async |env, _, [a, b]| {
        let direct = GuestLun(env.lun.clone());
        let id = anchored(a).await;
        let export = then_unmount(b, async {
            let export = guest_on(b, 2, id).await;
            assert!(export.write_direct(&direct, 0, &[1; 512]).await);
            export
        })
        .await;
        a.disks.remove_anchor(id).await.unwrap();
        assert!(export.file.write(Some(&direct), 0, vec![2; 512]).await.is_err());
        assert_eq!(a.data.read(id, 0, 1).await.unwrap(), [1]);
    });
}

/// Cuts the power at each write of a change of a disk with some data, and lets another host verify
/// it. That learns whether the change had ended.
fn crash_at_each_write(
    prepare: impl AsyncFn(&Volume, FileId) -> Result<()>,
    change: impl AsyncFn(&Volume, FileId) -> Result<()>,
    verify: impl AsyncFn(&Rc<Volume>, FileId, bool),
) {
    let limits = WriteBackLimits { pending: 8, per_transaction: 1, commit_each: true };
    for writes in 0.. {
        let is_done = Cell::new(false);
        on_volume(DEFAULT_SIZE, async |env, lun| {
            let a = mount(env, "a").await;
            let id = served(&[&a], async {
                let id = disk(&a, "d", SIZE).await;
                a.data.write(id, EXTENT, vec![5; 512]).await.unwrap();
                a.data.fsync(id).await.unwrap();
                prepare(&a, id).await.unwrap();
                a.inodes.limit_write_back(limits);
                let count = Cell::new(0);
                lun.set_rule(move |request| {
                    let is_write = request.op == Op::Write;
                    (is_write && count.replace(count.get() + 1) >= writes).then_some(Fault::Hang)
                });
                let changing = async { is_done.set(change(&a, id).await.is_ok()) };
                select(Box::pin(changing), Box::pin(sleep(env, 500))).await;
                id
            })
            .await;
            lun.clear_rules();
            lun.lose_power();
            env.fence.release_liveness_lock(a.slot());
            let b = mount(env, "b").await;
            served(&[&b], async {
                verify(&b, id, is_done.get()).await;
                let export = guest_on(&b, 2, id).await;
                let mut expected = vec![0; export.file.size().await.unwrap() as usize];
                expected[EXTENT as usize..][..512].fill(5);
                assert!(export.file.read(0, expected.len()).await.unwrap() == expected);
            })
            .await;
        });
        if is_done.get() {
            return assert!(writes > 0, "no write was cut off");
        }
    }
}

#[test]
fn after_a_power_loss_at_any_write_of_a_growth_the_disk_is_valid_up_to_its_size() {
    let grow = async |host: &Volume, id| host.disks.resize_disk(id, 2 * SIZE).await.map(drop);
    crash_at_each_write(anchor, grow, async |host, id, is_done| {
        let size = host.files.getattr(id).await.unwrap().size;
        assert!(size >= SIZE && (size == 2 * SIZE || !is_done), "{size}");
    });
}

#[test]
fn a_power_loss_while_an_anchor_is_set_or_removed_keeps_the_contents() {
    let remove = async |host: &Volume, id| host.disks.remove_anchor(id).await;
    crash_at_each_write(remove, anchor, async |host, id, is_done| {
        assert!(host.files.is_anchored(id).await.unwrap() || !is_done);
    });
    crash_at_each_write(anchor, remove, async |host, id, is_done| {
        assert!(!host.files.is_anchored(id).await.unwrap() || !is_done);
    });
}

#[test]
fn a_guest_resumes_on_an_anchored_disk_unless_its_log_would_be_replayed_there() {
    for was_anchored in [true, false] {
        on_volume(DEFAULT_SIZE, async |env, _| {
            let (a, on) = (mount(env, "a").await, machine(1));
            let (id, export) = served(&[&a], async {
                let id = if was_anchored { anchored(&a).await } else { disk(&a, "d", SIZE).await };
                let export = Export::new(&a, &on, id, was_anchored).await;
                export.enter(1).await.unwrap();
                export.write(0, &[1; 4096]).await;
                (id, export)
            })
            .await;
            env.fence.release_liveness_lock(a.slot());
            drop(export);
            let next = mount(env, "a").await;
            served(&[&next], async {
                wait_for_takeovers(env, &next, 1).await;
                anchor(&next, id).await.unwrap();
                let export = Export::new(&next, &on, id, true).await;
                assert_eq!(export.admits(1).await, was_anchored);
                assert!(!was_anchored || export.file.read(0, 4096).await.unwrap() == [1; 4096]);
            })
            .await;
        });
    }
}

/// A daemon died with a write in flight, while another host had the disk's lock. So its successor
/// waited for no takeover, and the old write replaced a later one that had been acknowledged.
#[test]
fn no_late_write_of_a_dead_daemon_replaces_a_later_one_of_its_machine() {
    // The guest resumes, is killed and started again, or runs in another PID namespace.
    for processes in [[Some(1); 2], [Some(1), Some(2)], [None; 2]] {
        on_volume(DEFAULT_SIZE, async |env, lun| {
            let other = mount(env, "b").await;
            served(&[&other], write_after_a_dead_daemon(env, lun, &other, processes)).await;
        });
    }
}

async fn write_after_a_dead_daemon(
    env: &Env,
    lun: &MemoryLun,
    other: &Rc<Volume>,
    processes: [Option<u64>; 2],
) {
    let [earlier, later] = processes.map(|pid| pid.and_then(client));
    let dying = mount(env, "a").await;
    let on = machine(1);
    let (id, _theirs) = served(&[&dying], async {
        let id = anchored(&dying).await;
        let ours = Export::new(&dying, &on, id, true).await;
        ours.file.enter(earlier, Attachment::Client).await.unwrap();
        let theirs = guest_on(other, 2, id).await;
        let second = Duration::from_secs(1);
        let late = Fault::Late { error: 10 * second, landing: second };
        lun.once(late, |request| request.data.starts_with(&[1; 512]));
        ours.abandon_write(0, &[1; 512]);
        (id, theirs)
    })
    .await;
    on.processes.borrow_mut().retain(|pid| Some(*pid) == processes[1]);
    // Under the old name, the mount of a local LUN would be refused until the write has ended.
    let next = mount(env, "c").await;
    let drain = async {
        sleep(env, 1_500).await;
        env.fence.release_liveness_lock(dying.slot());
    };
    let resume = async {
        let export = Export::new(&next, &on, id, true).await;
        assert_eq!(export.file.read(0, 1).await.unwrap(), [0], "the write is in flight");
        export.file.enter(later, Attachment::Client).await.unwrap();
        export.write(0, &[2; 512]).await;
        sleep(env, 2_000).await;
        assert_eq!(export.file.read(0, 1).await.unwrap(), [2]);
    };
    served(&[&next], join(drain, resume)).await;
}

/// The simulator took this for stale data. The first write is still a request of its guest.
#[test]
fn the_unanswered_write_of_a_guest_may_land_after_that_of_another_guest() {
    beside_a_host_that_hangs(async |env, lun, [a, b]| {
        let (ours, theirs) = served(&[b], async {
            let id = anchored(a).await;
            (guest_on(a, 1, id).await, guest_on(b, 2, id).await)
        })
        .await;
        let second = Duration::from_secs(1);
        let late = Fault::Late { error: 10 * second, landing: second };
        lun.once(late, |request| request.data.starts_with(&[1; 512]));
        theirs.abandon_write(0, &[1; 512]);
        within(env, 10, ours.write(0, &[2; 512])).await;
        assert_eq!(ours.file.read(0, 1).await.unwrap(), [2]);
        sleep(env, 2_000).await;
        assert_eq!(ours.file.read(0, 1).await.unwrap(), [1]);
    });
}

#[test]
fn only_the_first_client_of_an_export_waits_for_a_live_daemon_of_its_machine() {
    beside_a_host_that_hangs(async |env, _, [a, b]| {
        served(&[b], async {
            let id = anchored(a).await;
            let _first = within(env, 500, guest_on(a, 1, id)).await;
            let began = env.clock.now();
            let second = within(env, 4_000, guest_on(b, 2, id)).await;
            assert!(env.clock.now().since(began) > Duration::from_secs(1), "two heartbeats");
            within(env, 500, second.enter(2)).await.unwrap();
            assert_eq!(a.counters().takeovers + b.counters().takeovers, 0);
        })
        .await;
    });
}
