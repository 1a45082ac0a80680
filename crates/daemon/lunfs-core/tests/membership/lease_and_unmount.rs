//! Completions that arrive after the lease has expired, and the last steps of an unmount.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use futures_util::future::join;
use lunfs_format::HeartbeatState::{Free, Live};
use lunfs_format::{BellState, BlockNo, Doorbell, Lock, LockObject, SECTOR, kind};

use super::fixture::*;
use crate::support::*;

/// Delays the completion of the first matching request beyond the lease. All further I/O to slot 0
/// fails during the first 15 s. `work` must not complete before then.
async fn assert_waits_for_lease(
    rig: &Rig,
    matches: impl Fn(&Request) -> bool + 'static,
    work: impl Future<Output = ()>,
) {
    let (began, at) = (Cell::new(false), rig.offset(0));
    rig.lun.set_rule(move |request| {
        if matches(request) && !began.replace(true) {
            return Some(Fault::Slow(Duration::from_secs(13)));
        }
        (began.get() && request.covers(at)).then_some(Fault::Fail)
    });
    let repair = async {
        sleep(&rig.env, 15_000).await;
        rig.lun.clear_rules();
    };
    join(rig.takes(15_000..20_000, work), repair).await;
}

#[test]
fn a_mount_whose_live_heartbeat_completes_late_waits_for_a_new_lease() {
    with_rig(async |rig| {
        let shared = rig.clone();
        let is_live = move |r: &Request| shared.image(r, 0).is_some_and(|h| h.state == Live);
        assert_waits_for_lease(rig, is_live, async { drop(rig.host().await) }).await;
    });
}

#[test]
fn an_fsync_whose_record_completes_late_waits_for_a_new_lease() {
    with_rig(async |rig| {
        let a = mount(&rig.env, "a").await;
        served(&[&a], async {
            let id = a.dirs.create(a.root(), b"f", file()).await.expect("create").id;
            let fsync = async { a.data.fsync(id).await.expect("fsync") };
            assert_waits_for_lease(rig, |r| r.writes(kind::JOURNAL_RECORD), fsync).await;
        })
        .await;
    });
}

#[test]
fn unmount_makes_everything_durable_with_one_checkpoint_before_it_frees_the_slot() {
    for offset in [0, 1 << 20] {
        with_rig(async |rig| {
            let a = mount(&rig.env, "a").await;
            let volatile = Rc::new(Cell::new(None));
            let seen = volatile.clone();
            rig.on_write(0, Free, move |rig| {
                seen.set(Some(
                    rig.lun.volatile().iter().filter(|it| !it.writes(kind::BOARD_ENTRY)).count(),
                ));
                None
            });
            let before = then_unmount(&a, async {
                let id = a.dirs.create(a.root(), b"f", file()).await.expect("create").id;
                a.data.write(id, 0, pattern(8192, 1)).await.expect("write");
                a.data.fsync(id).await.expect("fsync");
                a.data.write(id, offset, pattern(8192, 2)).await.expect("write");
                a.counters().checkpoints
            })
            .await;
            assert_eq!((volatile.get(), a.counters().checkpoints), (Some(0), before + 1));
        });
    }
}

#[test]
fn a_sync_whose_record_completes_late_waits_for_a_new_lease() {
    with_rig(async |rig| {
        let a = mount(&rig.env, "a").await;
        served(&[&a], async {
            a.dirs.create(a.root(), b"f", file()).await.expect("create");
            let sync = async { a.sync().await.expect("sync") };
            assert_waits_for_lease(rig, |r| r.writes(kind::JOURNAL_RECORD), sync).await;
        })
        .await;
    });
}

/// A retry in the background could write a record while the slot is being freed.
#[test]
fn a_write_back_that_fails_during_unmount_is_reported_and_not_retried() {
    with_rig(async |rig| {
        let (a, b) = (mount(&rig.env, "a").await, mount(&rig.env, "b").await);
        let work = async {
            let id = a.dirs.create(a.root(), b"f", file()).await.expect("create").id;
            a.data.write(id, 0, pattern(8192, 1)).await.expect("write");
            a.data.fsync(id).await.expect("fsync");
            let list = a.locks().into_iter().map(|lock| lock.addr).find(|addr| {
                let sector = rig.lun.get(addr.offset(), SECTOR);
                let lock = Lock::decode(&sector, rig.sb.volume, *addr).expect("a lock");
                lock.object == LockObject::Inode && ![id.addr, a.root().addr].contains(addr)
            });
            let list = list.expect("an orphan list");
            let mapped = a.data.map_direct_read(id, 0, 4096).await.expect("map");
            let at = mapped.expect("direct I/O").segments[0].at.expect("mapped");
            let geometry = rig.sb.geometry();
            let group = geometry.group_of(BlockNo(at / 4096)).expect("in a group");
            // Without the group, replacing the old run needs the orphan list.
            let bell = Doorbell {
                state: BellState::Rung,
                request: lunfs_format::Request::Transfer,
                ringer: b.me(),
                target_incarnation: a.me().incarnation,
                nonce: 1,
                locks: vec![list, geometry.group_start(group)],
            };
            let sector = bell.encode(rig.sb.volume, a.slot(), 5);
            rig.lun.put(geometry.doorbell_offset(a.slot(), 5), &sector[..]);
            sleep(&rig.env, 1500).await;
            a.data.write(id, 0, pattern(256 << 10, 2)).await.expect("write");

            // All attempts of one read fail. Slow flushes leave time for the write-back task.
            for _ in 0..5 {
                rig.lun.once(Fault::Fail, move |r| r.op == Op::Read && r.at == list.offset());
            }
            let slow = Fault::Slow(Duration::from_millis(700));
            rig.lun.add_rule(move |r| (r.op == Op::Flush).then_some(slow));
            rig.lun.start_log();
            assert_outcome(a.unmount().await, Err("cannot be written back"));
            let attempts = rig.submitted().iter().filter(|r| r.at == list.offset()).count();
            assert_eq!(attempts, 5);
        };
        served(&[&b], join(a.serve(), work)).await;
    });
}
