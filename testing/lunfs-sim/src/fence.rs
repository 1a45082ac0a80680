//! The fence of image files: a liveness lock per slot, and a reliable kill.
//!
//! The real lock belongs to the open file that carries all I/O, so it is free exactly when the
//! process is dead and its I/O has drained. On an array each machine has its own locks, which prove
//! nothing about other machines, and nothing is killed.

use std::ops::Range;
use std::rc::Rc;

use futures_util::future::LocalBoxFuture;
use lunfs_core::env::{Fence, FenceError, ProcessState};
use lunfs_format::{Heartbeat, SlotNo};

use crate::executor::Owner;
use crate::host::identity;
use crate::lun::faults::MILLISECOND;
use crate::world::{Death, World};

/// The fence as one process sees it.
pub struct HostFence {
    world: Rc<World>,
    owner: Owner,
}

impl HostFence {
    /// The fence of `owner`.
    pub fn new(world: &Rc<World>, owner: Owner) -> HostFence {
        HostFence { world: Rc::clone(world), owner }
    }

    fn is_local(&self, host: &Heartbeat) -> bool {
        let own = identity(&self.world.host_process(self.owner), self.owner, false);
        let volume = self.world.checkers.volume();
        volume.is_some_and(|(volume, _)| host.machine == own.machine_on(volume))
    }

    fn maybe_fail(&self) -> Result<(), FenceError> {
        if self.world.rng.hits(self.world.lun.rates().fence_failed) {
            return Err(FenceError("the simulated fence failed".to_owned()));
        }
        Ok(())
    }
}

impl Fence for HostFence {
    fn acquire_liveness_lock(&self, slot: SlotNo) -> Result<bool, FenceError> {
        self.maybe_fail()?;
        Ok(self.world.enter(slot, self.owner))
    }

    fn release_liveness_lock(&self, slot: SlotNo) {
        self.world.leave(slot, self.owner);
    }

    fn process_state(&self, slot: SlotNo) -> ProcessState {
        if self.world.rng.hits(self.world.lun.rates().state_unknown) {
            return ProcessState::Unknown;
        }
        match self.world.process_of(slot, self.owner) {
            None => ProcessState::Gone,
            Some(_) => ProcessState::Present,
        }
    }

    fn fence(&self, victim: &Heartbeat) -> LocalBoxFuture<'static, Result<(), FenceError>> {
        let (world, by) = (Rc::clone(&self.world), self.owner);
        let (slot, run) = (victim.slot, victim.run);
        let maybe_fail = self.maybe_fail();
        Box::pin(async move {
            world.executor.sleep(world.rng.between(MILLISECOND, 20 * MILLISECOND)).await;
            maybe_fail?;
            if world.lun.is_array() {
                return Err(FenceError("only the array fences".to_owned()));
            }
            let Some(process) = world.process_of(slot, by) else { return Ok(()) };
            if world.run_of(process) != run {
                world.count(|stats| stats.fences_refused += 1);
                return Err(FenceError(format!("another process runs slot {slot}")));
            }
            if world.is_alive(process) {
                world.count(|stats| stats.fence_kills += 1);
                world.log(by, || format!("fences {process} of slot {slot}"));
                world.kill(process, Death::Fenced);
            }
            while !world.lun.is_drained(process) {
                world.executor.sleep(MILLISECOND).await;
            }
            Ok(())
        })
    }

    fn wait_for_exit(&self, victim: &Heartbeat) -> LocalBoxFuture<'static, Result<(), FenceError>> {
        let holder = self.world.process_of(victim.slot, self.owner);
        if !self.is_private() && !self.is_local(victim) {
            return Box::pin(async { Err(FenceError("it ran on another machine".to_owned())) });
        }
        let proven =
            self.maybe_fail().and_then(|()| match holder.is_none_or(|by| by == self.owner) {
                true => Ok(()),
                false => Err(FenceError(format!("another process runs slot {}", victim.slot))),
            });
        Box::pin(async { proven })
    }

    fn is_blocked(&self, victim: &Heartbeat, at: u64, slots: Range<u64>) -> bool {
        self.world.lun.is_blocked(self.world.process_of(victim.slot, self.owner), at, &slots)
    }

    fn is_private(&self) -> bool {
        !self.world.lun.is_array()
    }

    fn method(&self) -> &'static str {
        "simulated image file"
    }
}
