//! Who writes over a volume makes sure that no host has it, here or on another machine.

use std::rc::Rc;

use crate::support::{beside, block_on, env, env_with_lun, formatted, mount};
use lunfs_core::env::{Env, Fence, FenceError, IoFuture, ProcessState};
use lunfs_core::{Identity, Kind, MountOptions, Volume, keep_hosts_out};
use lunfs_format::{ClaimFailure, Heartbeat, HeartbeatState, RECORD, SlotNo};
use lunfs_testkit::Marks;

const ELSEWHERE: [u8; 16] = [9; 16];

/// Marks of this machine, on a device that others reach: they say nothing of hosts there.
struct OfOneMachine(Marks);

impl Fence for OfOneMachine {
    fn enter(&self, slot: SlotNo) -> Result<bool, FenceError> {
        self.0.enter(slot)
    }
    fn leave(&self, slot: SlotNo) {
        self.0.leave(slot);
    }
    fn process_state(&self, slot: SlotNo) -> ProcessState {
        self.0.process_state(slot)
    }
    fn fence(&self, victim: &Heartbeat) -> IoFuture<Result<(), FenceError>> {
        self.0.fence(victim)
    }
    fn ended(&self, victim: &Heartbeat) -> IoFuture<Result<(), FenceError>> {
        let is_here = victim.machine == Identity::default().machine;
        let proof = if is_here { Ok(()) } else { Err(FenceError("it is elsewhere".into())) };
        Box::pin(async { proof })
    }
    fn method(&self) -> &'static str {
        "device"
    }
}

/// The same disk, as another machine has it.
fn on_another_machine(env: &Env) -> Env {
    Env { fence: Rc::new(OfOneMachine(Marks::default())), ..env.clone() }
}

async fn mount_elsewhere(env: &Env) -> Rc<Volume> {
    let (machine, boot) = (ELSEWHERE, ELSEWHERE);
    let identity = Identity { machine, boot, run: [1; 16], ..Identity::default() };
    let options = MountOptions { name: "far".into(), read_only: false, identity };
    Volume::mount(on_another_machine(env), options).await.expect("mounts")
}

/// Why the volume cannot be written over, if it cannot.
async fn refusal(env: &Env, others_are_gone: bool) -> Option<String> {
    let refused = keep_hosts_out(env, &Identity::default(), others_are_gone).await.err()?;
    assert_eq!(refused.kind, Kind::Busy);
    assert!(refused.what.contains("nothing was "), "{refused}");
    Some(refused.what)
}

/// `format --force` looked at the marks of its own machine, and wrote over a LUN that another one
/// had mounted.
#[test]
fn a_volume_that_another_machine_has_is_not_written_over() {
    let (far, time) = env(256 << 20);
    block_on(&time, async {
        formatted(&far).await;
        let here = on_another_machine(&far);
        let a = mount_elsewhere(&far).await;
        beside(a.serve(), async {
            for others_are_gone in [false, true] {
                let refused = refusal(&here, others_are_gone).await.expect("whatever is said");
                assert!(refused.contains("slot 0 has a host"), "{refused}");
            }
        })
        .await;

        // It is silent: its machine is gone, or has lost its paths, and what waits in them lands
        // when they are back.
        let refused = refusal(&here, false).await.expect("nobody knows");
        assert!(refused.contains("\"far\" of another machine"), "{refused}");
        assert_eq!(refusal(&here, true).await, None);
    });
}

#[test]
fn nobody_mounts_what_is_just_written_over() {
    let (env, time) = env(256 << 20);
    block_on(&time, async {
        formatted(&env).await;
        let a = mount(&env, "a").await;
        assert!(refusal(&env, true).await.is_some_and(|why| why.contains("runs slot 0")));
        // It dies; of this machine that is known at once.
        env.fence.leave(a.slot());
        let began = env.clock.now();
        let identity = Identity::default();
        let alone = keep_hosts_out(&env, &identity, false).await.expect("nobody is there");
        assert!(env.clock.now().since(began).as_secs() < 1);
        let late = lunfs_testkit::mount(&env, "b").await.err().expect("there is no slot");
        assert_eq!(late.kind, Kind::Busy);
        formatted(&env).await;
        drop(alone);
        mount(&env, "b").await;
    });
}

/// A host that nobody could fence was handed back as dead. That passed for proof that it had ended,
/// and a repair could have written beside it.
#[test]
fn a_host_that_could_not_be_fenced_may_still_write() {
    let (far, time, disk) = env_with_lun(256 << 20);
    block_on(&time, async {
        formatted(&far).await;
        let a = mount_elsewhere(&far).await;
        let (volume, slot) = (a.superblock().volume, a.slot());
        let at = a.superblock().geometry().slot_offset(slot);
        let mut heartbeat =
            Heartbeat::decode(&disk.get(at, RECORD), volume, slot).expect("a heartbeat");
        (heartbeat.state, heartbeat.claim_failure) = (HeartbeatState::Dead, ClaimFailure::Fence);
        disk.put(at, &heartbeat.encode(volume)[..]);
        let here = on_another_machine(&far);
        let refused = refusal(&here, false).await.expect("nobody knows");
        assert!(refused.contains("\"far\" of another machine"), "{refused}");
        assert_eq!(refusal(&here, true).await, None);
    });
}
