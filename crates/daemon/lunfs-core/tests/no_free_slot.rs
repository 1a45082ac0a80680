//! Volumes without a free slot.

use std::rc::Rc;

use crate::support::*;
use futures_util::future::{LocalBoxFuture, join, select_all};
use lunfs_core::env::{Env, ProcessState};
use lunfs_core::{Identity, Kind, MountOptions, StopReason, Volume};
use lunfs_format::{BlockNo, SlotNo};

/// The slot count that `mkfs` uses.
const SLOTS: u32 = 64;

/// Has room for the journals of all slots.
const LARGE: u64 = 1 << 30;

type Serving = Vec<LocalBoxFuture<'static, StopReason>>;

/// Polls the hosts until one of them stops.
async fn first_stop(serving: &mut Serving) -> StopReason {
    select_all(serving).await.0
}

/// Mounts a host in every slot. They are no longer polled once this returns.
async fn occupy_slots(env: &Env) -> Vec<Rc<Volume>> {
    let mut hosts = Vec::new();
    let mut serving = Serving::new();
    for number in 0..SLOTS {
        let name = format!("host{number}");
        let joining = mount_host(env, &name);
        let host = if serving.is_empty() {
            joining.await
        } else {
            while_serving(first_stop(&mut serving), joining).await
        };
        serving.push(host.serve);
        hosts.push(host.volume);
    }
    let first = &hosts[0];
    let scenario = async {
        let id = first.dirs.create(first.root(), b"kept", file()).await.expect("create").id;
        first.data.write(id, 0, pattern(5000, 1)).await.expect("write");
        first.data.fsync(id).await.expect("fsync");
    };
    while_serving(first_stop(&mut serving), scenario).await;
    hosts
}

fn kill(env: &Env, hosts: &[Rc<Volume>]) {
    hosts.iter().for_each(|host| env.fence.release_liveness_lock(host.slot()));
}

async fn occupy_slots_and_kill(env: &Env) -> Vec<Rc<Volume>> {
    let hosts = occupy_slots(env).await;
    kill(env, &hosts);
    hosts
}

async fn refused(env: &Env, name: &str) -> lunfs_core::Error {
    let identity = Identity { run: [77; 16], ..Identity::default() };
    let options = MountOptions {
        name: name.into(),
        read_only: false,
        machines: lunfs_core::Machines::Several,
        identity,
    };
    Volume::mount(env.clone(), options).await.map(drop).expect_err("it is refused")
}

/// A new volume has 64 initialised groups. Once 63 hosts had each taken one for a journal, the next
/// could not join, however much uninitialised space was left.
#[test]
fn every_slot_can_be_joined() {
    on_volume(LARGE, async |env, _| {
        assert_eq!(occupy_slots(env).await.len(), SLOTS as usize);
    });
}

/// All 64 hosts lost power, or one host died 64 times before it could recover another. A mount
/// needed a free slot, and no host was left to free one.
#[test]
fn mount_succeeds_when_every_slot_has_a_dead_host() {
    on_volume(LARGE, async |env, _| {
        let hosts = occupy_slots_and_kill(env).await;
        drop(hosts);

        let host = mount(env, "next").await;
        assert_eq!(host.counters().takeovers_alone, 1);
        let scenario = async {
            let kept =
                host.dirs.lookup(host.root(), b"kept").await.expect("synced data survives").id;
            assert_eq!(host.data.read(kept, 0, 1 << 20).await.expect("read"), pattern(5000, 1));
            // The other slots are recovered in the normal way.
            sleep(env, 100_000).await;
            assert_eq!(host.counters().takeovers, u64::from(SLOTS));
            host.unmount().await.expect("unmount");
        };
        join(host.serve(), scenario).await;
        check_clean(env).await;
    });
}

/// A host that may be alive either recovers the others or has to be recovered first.
#[test]
fn no_slot_is_freed_while_a_host_may_be_alive() {
    on_volume(LARGE, async |env, lun| {
        let hosts = occupy_slots(env).await;
        kill(env, &hosts[..hosts.len() - 1]);
        lun.set_rule(|request| {
            assert_eq!(request.op, Op::Read, "at {}", request.at);
            None
        });
        let why = refused(env, "next").await;
        assert_eq!(why.kind, Kind::Busy, "{why}");
        // The failed mount has released all liveness locks.
        let free =
            (0..SLOTS).filter(|slot| env.fence.process_state(SlotNo(*slot)) == ProcessState::Gone);
        assert_eq!(free.count(), hosts.len() - 1);
    });
}

/// The host of a damaged slot may be alive under another device name of the LUN.
#[test]
fn no_slot_is_freed_while_one_is_damaged() {
    on_volume(LARGE, async |env, lun| {
        let hosts = occupy_slots_and_kill(env).await;
        let slot = hosts[20].superblock().geometry().slot_offset(SlotNo(20));
        lun.put(slot, &[0xEE; 512]);
        let why = refused(env, "next").await;
        assert_eq!(why.kind, Kind::Busy, "{why}");
    });
}

/// The failed write may land as long as the joining process exists. It keeps all liveness locks, so
/// no other host replays or joins until it exits.
#[test]
fn a_failed_replay_write_without_a_slot_blocks_other_mounts() {
    on_volume(LARGE, async |env, lun| {
        let hosts = occupy_slots_and_kill(env).await;
        let root: BlockNo = hosts[0].root().addr;
        lun.set_rule(move |request| {
            let matches = request.op == Op::Write && request.at == root.plus(1).offset();
            matches.then_some(Fault::Fail)
        });
        let why = refused(env, "next").await;
        assert_eq!(why.kind, Kind::Stopped, "{why}");
        lun.clear_rules();
        let why = refused(env, "after").await;
        assert_eq!(why.kind, Kind::Busy, "{why}");

        // The process exits, which releases its liveness locks.
        (0..SLOTS).for_each(|slot| env.fence.release_liveness_lock(SlotNo(slot)));
        drop(hosts);
        let host = mount(env, "last").await;
        let scenario = async {
            host.dirs.lookup(host.root(), b"kept").await.expect("synced data survives");
        };
        while_serving(host.serve(), scenario).await;
    });
}
