//! The lock task: acquire, change, commit, checkpoint, release.

use lunfs_core::lock::{
    LockState, RELEASE, ReleaseStep, acquired, classify, follows_release, released,
};
use lunfs_format::{Lvb, SlotNo};

use super::completion::Outcome;
use super::state::{Flight, Held, LockTask, Stage, State, Swap, Violation};
use crate::image::{HostId, LockImage};

impl State {
    /// Reads a lock and acquires it if it is available.
    pub fn acquire(&mut self, at: usize, lock: usize) -> Option<()> {
        let me = self.processes[at].me;
        let on_disk = self.locks[lock];
        let slots = self.slots;
        let known = |slot: SlotNo| Some(u64::from(slots[slot.0 as usize].incarnation));
        match classify(&on_disk.lock(), me.holder(), known) {
            // Even if it already names us: a readable image may not be durable.
            LockState::Free | LockState::Stale(_) | LockState::Ours => {
                let new = LockImage::of(&acquired(&on_disk.lock(), me.holder(), 0));
                let swap = Swap::Lock { lock: lock as u8, expect: on_disk, new };
                let op = self.swap(me, swap, false);
                self.processes[at].lock_task = LockTask::Acquiring { lock: lock as u8, op };
            }
            LockState::Held(_) | LockState::Gone | LockState::Unsupported => return None,
        }
        Some(())
    }

    /// Reads the protected block of a newly acquired lock.
    fn install(&mut self, at: usize, lock: usize, generation: u8) {
        let block = self.blocks[lock];
        if block.now != block.acknowledged {
            self.note(Violation::LostWork);
        }
        let held = Held { generation, version: block.now, stage: Stage::Clean };
        self.processes[at].holds[lock] = Some(held);
    }

    /// Changes a protected block in memory.
    pub fn change(&mut self, at: usize, lock: usize) -> Option<()> {
        let held = self.processes[at].holds[lock].as_mut()?;
        if held.stage != Stage::Clean {
            return None;
        }
        held.version += 1;
        held.stage = Stage::Pending;
        Some(())
    }

    /// Commits the change to a protected block.
    pub fn commit(&mut self, at: usize, lock: usize) -> Option<()> {
        let me = self.processes[at].me;
        let held = self.processes[at].holds[lock].as_mut()?;
        if !matches!(held.stage, Stage::Pending | Stage::Running) {
            return None;
        }
        held.stage = Stage::Committed;
        let Held { generation, version, .. } = *held;
        let journal = &mut self.journals[me.slot as usize];
        if journal.incarnation != me.incarnation {
            self.note(Violation::EndedIncarnation);
            return Some(());
        }
        journal.images[lock] = Some((generation, version));
        let acknowledged = &mut self.blocks[lock].acknowledged;
        *acknowledged = version.max(*acknowledged);
        Some(())
    }

    /// Submits the checkpoint write of a committed change.
    pub fn checkpoint(&mut self, at: usize, lock: usize) -> Option<()> {
        let by = self.processes[at].me;
        let held = self.processes[at].holds[lock].as_mut()?;
        if held.stage != Stage::Committed {
            return None;
        }
        held.stage = Stage::Checkpointing;
        let Held { generation, version, .. } = *held;
        self.send(Flight::Checkpoint { by, lock: lock as u8, generation, version });
        Some(())
    }

    /// Flushes a completed checkpoint write.
    pub fn flush_checkpoint(&mut self, at: usize, lock: usize) -> Option<()> {
        let held = self.processes[at].holds[lock].as_mut()?;
        if held.stage != Stage::Checkpointed {
            return None;
        }
        held.stage = Stage::Clean;
        self.flush();
        Some(())
    }

    /// Begins to release or transfer a lock.
    pub fn release(&mut self, at: usize, lock: usize, to: Option<HostId>) -> Option<()> {
        self.processes[at].holds[lock]?;
        self.processes[at].lock_task =
            LockTask::Releasing { lock: lock as u8, to, step: 0, op: None };
        self.continue_release(at).or(Some(()))
    }

    /// Runs the steps of a release until one has to wait.
    pub fn continue_release(&mut self, at: usize) -> Option<()> {
        let mut moved = None;
        while let LockTask::Releasing { lock, to, step, op: None } = self.processes[at].lock_task {
            let index = lock as usize;
            let is_done = match RELEASE.get(step as usize) {
                Some(ReleaseStep::WriteBack) => self.write_back(at, index),
                Some(ReleaseStep::Commit) => {
                    if self.stage(at, index) == Stage::Running {
                        self.commit(at, index);
                    }
                    true
                }
                Some(ReleaseStep::Checkpoint) => match self.stage(at, index) {
                    Stage::Committed => {
                        self.checkpoint(at, index);
                        return Some(());
                    }
                    Stage::Checkpointing => return moved,
                    Stage::Checkpointed => self.flush_checkpoint(at, index).is_some(),
                    Stage::Clean | Stage::Pending | Stage::Running => true,
                },
                Some(ReleaseStep::Unlock) => {
                    self.submit_release(at, index, to);
                    return Some(());
                }
                // Without a final step the lock is never released.
                None => return moved,
            };
            assert!(is_done, "every other case has returned");
            moved = Some(());
            let op = None;
            self.processes[at].lock_task = LockTask::Releasing { lock, to, step: step + 1, op };
        }
        moved
    }

    fn stage(&self, at: usize, lock: usize) -> Stage {
        self.processes[at].holds[lock].map_or(Stage::Clean, |held| held.stage)
    }

    fn write_back(&mut self, at: usize, lock: usize) -> bool {
        if let Some(held) = &mut self.processes[at].holds[lock]
            && held.stage == Stage::Pending
        {
            held.stage = Stage::Running;
        }
        true
    }

    fn submit_release(&mut self, at: usize, lock: usize, to: Option<HostId>) {
        let me = self.processes[at].me;
        let held = self.processes[at].holds[lock].expect("a released lock is held");
        // The version passed to the next holder counts as acknowledged.
        let acknowledged = &mut self.blocks[lock].acknowledged;
        *acknowledged = held.version.max(*acknowledged);
        let expect = LockImage { holder: Some(me), generation: held.generation };
        let slot = SlotNo(u32::from(me.slot));
        let new = released(&expect.lock(), slot, to.map(HostId::holder), Lvb::default(), 0);
        let swap = Swap::Lock { lock: lock as u8, expect, new: LockImage::of(&new) };
        let op = self.swap(me, swap, false);
        let step = RELEASE.len() as u8 - 1;
        self.processes[at].lock_task =
            LockTask::Releasing { lock: lock as u8, to, step, op: Some(op) };
    }

    /// Handles the result of a compare-and-write of a lock.
    pub fn on_lock_outcome(&mut self, at: usize, outcome: Outcome) {
        let task = self.processes[at].lock_task;
        match (task, outcome) {
            (_, Outcome::SelfFence) => self.stop(at),
            (LockTask::Acquiring { lock, .. }, Outcome::Again(op)) => {
                self.processes[at].lock_task = LockTask::Acquiring { lock, op };
            }
            (LockTask::Releasing { lock, to, step, .. }, Outcome::Again(op)) => {
                self.processes[at].lock_task = LockTask::Releasing { lock, to, step, op: Some(op) };
            }
            (LockTask::Acquiring { lock, op }, Outcome::Won) => {
                let Swap::Lock { new, .. } = op.swap else { unreachable!("not a lock") };
                self.processes[at].lock_task = LockTask::Idle;
                self.install(at, lock as usize, new.generation);
            }
            (LockTask::Releasing { lock, .. }, Outcome::Won) => {
                self.processes[at].lock_task = LockTask::Idle;
                self.processes[at].holds[lock as usize] = None;
            }
            // The recipient may already have changed the lock. Otherwise it changed under its
            // holder.
            (LockTask::Releasing { lock, op: Some(op), .. }, Outcome::Lost) => {
                let Swap::Lock { new, .. } = op.swap else { unreachable!("not a lock") };
                let (me, now) = (self.processes[at].me.holder(), self.locks[lock as usize]);
                if follows_release(&new.lock(), me, &now.lock()) {
                    self.processes[at].lock_task = LockTask::Idle;
                    self.processes[at].holds[lock as usize] = None;
                } else {
                    self.stop(at);
                }
            }
            // The caller gets an error; the locks held in memory are unchanged.
            (
                LockTask::Acquiring { .. } | LockTask::Releasing { .. },
                Outcome::Lost | Outcome::Error,
            ) => {
                self.processes[at].lock_task = LockTask::Idle;
            }
            (LockTask::Idle, _) => unreachable!("no compare-and-write is pending"),
        }
    }
}
