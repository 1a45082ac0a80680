//! Excluding all hosts, local or remote, before a volume is overwritten.

use std::rc::Rc;

use crate::support::*;
use lunfs_core::env::{Env, Fence, FenceError, IoFuture, ProcessState};
use lunfs_core::{Identity, Kind, MountOptions, Volume, exclude_hosts};
use lunfs_format::{ClaimFailure, Heartbeat, HeartbeatState, SECTOR, SlotNo};
use lunfs_testkit::MemoryFence;

const ELSEWHERE: [u8; 16] = [9; 16];

/// Liveness locks on a shared device, which prove nothing about other machines.
struct LocalFence(MemoryFence);

impl Fence for LocalFence {
    fn acquire_liveness_lock(&self, slot: SlotNo) -> Result<bool, FenceError> {
        self.0.acquire_liveness_lock(slot)
    }
    fn release_liveness_lock(&self, slot: SlotNo) {
        self.0.release_liveness_lock(slot);
    }
    fn process_state(&self, slot: SlotNo) -> ProcessState {
        self.0.process_state(slot)
    }
    fn fence(&self, victim: &Heartbeat) -> IoFuture<Result<(), FenceError>> {
        self.0.fence(victim)
    }
    fn wait_for_exit(&self, victim: &Heartbeat) -> IoFuture<Result<(), FenceError>> {
        let is_here = victim.machine == Identity::default().machine;
        let proof = if is_here { Ok(()) } else { Err(FenceError("it is elsewhere".into())) };
        Box::pin(async { proof })
    }
    fn method(&self) -> &'static str {
        "device"
    }
}

/// The same LUN as seen from another machine.
fn on_another_machine(env: &Env) -> Env {
    Env { fence: Rc::new(LocalFence(MemoryFence::default())), ..env.clone() }
}

async fn mount_elsewhere(env: &Env) -> Rc<Volume> {
    let (machine, boot) = (ELSEWHERE, ELSEWHERE);
    let identity = Identity { machine, boot, run: [1; 16], ..Identity::default() };
    let options = MountOptions {
        name: "far".into(),
        read_only: false,
        machines: lunfs_core::Machines::Several,
        identity,
    };
    Volume::mount(on_another_machine(env), options).await.expect("mount")
}

/// The reason why the volume cannot be overwritten, if any.
async fn refusal(env: &Env, others_are_gone: bool) -> Option<String> {
    let refused = exclude_hosts(env, &Identity::default(), others_are_gone).await.err()?;
    assert_eq!(refused.kind, Kind::Busy);
    assert!(refused.what.contains("nothing was "), "{refused}");
    Some(refused.what)
}

/// `format --force` checked only local liveness locks and overwrote a LUN mounted on another
/// machine.
#[test]
fn a_volume_mounted_on_another_machine_is_not_overwritten() {
    let (far, time) = env(256 << 20);
    block_on(&time, async {
        mkfs(&far).await;
        let here = on_another_machine(&far);
        let a = mount_elsewhere(&far).await;
        while_serving(a.serve(), async {
            for others_are_gone in [false, true] {
                let refused =
                    refusal(&here, others_are_gone).await.expect("a live host always refuses");
                assert!(refused.contains("slot 0 has a host"), "{refused}");
            }
        })
        .await;

        // The host is silent. It may only have lost its paths, and queued writes land when they
        // return.
        let refused = refusal(&here, false).await.expect("the host may be alive");
        assert!(refused.contains("\"far\" of another machine"), "{refused}");
        assert_eq!(refusal(&here, true).await, None);
    });
}

#[test]
fn a_volume_being_overwritten_cannot_be_mounted() {
    on_volume(256 << 20, async |env, _| {
        let a = mount(env, "a").await;
        assert!(refusal(env, true).await.is_some_and(|why| why.contains("uses slot 0")));
        // The death of a local host is known at once.
        env.fence.release_liveness_lock(a.slot());
        let began = env.clock.now();
        let identity = Identity::default();
        let alone = exclude_hosts(env, &identity, false).await.expect("no live host");
        assert!(env.clock.now().since(began).as_secs() < 1);
        let late = lunfs_testkit::mount(env, "b").await.err().expect("there is no slot");
        assert_eq!(late.kind, Kind::Busy);
        mkfs(env).await;
        drop(alone);
        mount(env, "b").await;
    });
}

/// After a failed fence the slot was handed back as dead. That counted as proof of exit, so a
/// repair could have run concurrently with the host.
#[test]
fn a_host_that_could_not_be_fenced_may_still_write() {
    let (far, time, lun) = env_with_lun(256 << 20);
    block_on(&time, async {
        mkfs(&far).await;
        let a = mount_elsewhere(&far).await;
        let (volume, slot) = (a.superblock().volume, a.slot());
        let at = a.superblock().geometry().slot_offset(slot);
        let mut heartbeat =
            Heartbeat::decode(&lun.get(at, SECTOR), volume, slot).expect("a heartbeat");
        (heartbeat.state, heartbeat.claim_failure) = (HeartbeatState::Dead, ClaimFailure::Fence);
        lun.put(at, &heartbeat.encode(volume)[..]);
        let here = on_another_machine(&far);
        let refused = refusal(&here, false).await.expect("the host may be alive");
        assert!(refused.contains("\"far\" of another machine"), "{refused}");
        assert_eq!(refusal(&here, true).await, None);
    });
}
