//! Operations on a host's own slot: join, heartbeat, read back, leave, die, exit record.

use lunfs_core::claim::{Leaving, freed, leaving};
use lunfs_core::env::Instant;
use lunfs_core::exit_record::exit_record;
use lunfs_core::liveness::{Found, Liveness};
use lunfs_format::SlotNo;

use super::completion::Outcome;
use super::state::{Author, ClaimTask, Flight, Journal, LOCKS, LockTask, Op, Process, State, Swap};
use super::{Fence, Hosts};
use crate::image::{HostId, SlotImage, SlotState};

impl Process {
    /// A process that has just acquired its slot.
    pub fn joined(confirmed: SlotImage) -> Process {
        Process {
            me: confirmed.host(),
            is_running: true,
            is_admitted: true,
            has_parent: confirmed.has_parent,
            confirmed,
            doubt: None,
            holds: [None; LOCKS],
            lock_task: LockTask::Idle,
            claim_task: ClaimTask::Idle,
            kept_claim: None,
            leaving: None,
        }
    }

    /// Rebuilds the core's heartbeat state for this process.
    fn liveness(&self) -> (Liveness, Option<lunfs_format::Heartbeat>) {
        let mut liveness = Liveness::new(self.confirmed.heartbeat());
        let doubt =
            self.doubt.map(|doubt| liveness.attempt(Instant(0), u64::from(doubt.nonce), |_| ()).1);
        (liveness, doubt)
    }
}

impl State {
    /// A new process acquires a free slot.
    pub fn join(&mut self, slot: u8, model: &Hosts) -> Option<()> {
        let on_disk = self.slots[slot as usize];
        let is_locked = model.fence == Fence::LivenessLock && !self.is_liveness_lock_free(slot);
        // Allow at most one fenced but still running process per slot.
        let runs = self.processes.iter().filter(|p| p.me.slot == slot && p.is_running).count();
        if on_disk.status != SlotState::Free || is_locked || runs > 1 {
            return None;
        }
        let nonce = self.nonce(slot);
        let joined =
            SlotImage { status: SlotState::Live, has_parent: model.parents, nonce, ..on_disk };
        self.slots[slot as usize] = joined;
        self.journals[slot as usize] =
            Journal { incarnation: joined.incarnation, images: [None; LOCKS] };
        self.processes.push(Process::joined(joined));
        Some(())
    }

    /// Sends a heartbeat.
    pub fn heartbeat(&mut self, at: usize) -> Option<()> {
        if self.processes[at].doubt.is_some() || self.processes[at].leaving.is_some() {
            return None;
        }
        let expect = self.processes[at].confirmed;
        let nonce = self.nonce(expect.slot);
        let process = &mut self.processes[at];
        process.doubt = Some(SlotImage { nonce, ..expect });
        let (_, image) = process.liveness();
        let new = SlotImage::of(&image.expect("a heartbeat is in doubt"));
        let by = Author::Process(process.me);
        self.send(Flight::Swap { by, swap: Swap::Slot { expect, new } });
        Some(())
    }

    /// Reads the slot back after a completion or timeout.
    pub fn read_own_slot(&mut self, at: usize) -> Option<()> {
        let process = self.processes[at];
        let seen = self.slots[process.me.slot as usize];
        if seen == process.confirmed {
            return None;
        }
        let (mut liveness, doubt) = process.liveness();
        let image =
            doubt.filter(|_| Some(seen) == process.doubt).unwrap_or_else(|| seen.heartbeat());
        match liveness.found(&image) {
            Found::Overtaken => unreachable!("of the attempts on one image, one lands"),
            Found::Ours(_) => {
                self.processes[at].confirmed = seen;
                self.processes[at].doubt = None;
            }
            Found::Unchanged => {}
            Found::Foreign(_) | Found::BackInTime => self.stop(at),
        }
        Some(())
    }

    /// Ends a process. Its writes in flight may still land.
    pub fn stop(&mut self, at: usize) {
        let process = &mut self.processes[at];
        *process = Process {
            is_running: false,
            is_admitted: process.is_admitted,
            has_parent: process.has_parent,
            ..Process::joined(process.confirmed)
        };
    }

    /// The parent writes the exit record of a process whose writes have drained.
    pub fn write_exit_record(&mut self, me: HostId) -> Option<()> {
        let is_drained = !self.has_in_flight(me);
        let nonce = u64::from(self.nonce(me.slot));
        let process = self.processes.iter_mut().find(|p| p.me == me && !p.is_running)?;
        if !process.has_parent || !is_drained {
            return None;
        }
        process.has_parent = false;
        let expect = self.slots[me.slot as usize];
        let incarnation = me.holder().incarnation;
        let image = exit_record(&expect.heartbeat(), me.run(), incarnation, nonce).ok()?;
        let swap = Swap::Slot { expect, new: SlotImage::of(&image) };
        self.send(Flight::Swap { by: Author::Parent(me), swap });
        Some(())
    }

    /// Unmounts once everything is checkpointed: frees the slot, or self-fences if a claim is kept.
    pub fn leave(&mut self, at: usize) -> Option<()> {
        let process = self.processes[at];
        if !process.is_leavable() || process.leaving.is_some() {
            return None;
        }
        self.flush();
        match leaving(process.kept_claim.map(|kept_claim| SlotNo(u32::from(kept_claim.slot)))) {
            Leaving::SelfFence(_) => self.stop(at),
            Leaving::Free => self.free_own(at),
        }
        Some(())
    }

    fn free_own(&mut self, at: usize) {
        let Process { me, confirmed: expect, .. } = self.processes[at];
        let nonce = u64::from(self.nonce(me.slot));
        let new = SlotImage::of(&freed(&expect.heartbeat(), nonce));
        let op: Op = self.swap(me, Swap::Slot { expect, new }, false);
        self.processes[at].leaving = Some(op);
    }

    /// Handles the result of the compare-and-write that frees the slot.
    pub fn on_leave_outcome(&mut self, at: usize, outcome: Outcome) {
        let process = self.processes[at];
        match outcome {
            Outcome::Again(op) => self.processes[at].leaving = Some(op),
            Outcome::Won => self.exit(at),
            // As in `is_later`: the write landed, and another host has joined since.
            Outcome::Lost
                if self.slots[process.me.slot as usize].incarnation > process.me.incarnation =>
            {
                self.exit(at);
            }
            // A heartbeat in flight landed first: confirm it and retry.
            Outcome::Lost if self.slots[process.me.slot as usize].status == SlotState::Live => {
                self.read_own_slot(at);
                if self.processes[at].is_running {
                    self.free_own(at);
                }
            }
            Outcome::Lost | Outcome::Error | Outcome::SelfFence => self.stop(at),
        }
    }

    /// Exits cleanly, without an exit record.
    fn exit(&mut self, at: usize) {
        self.processes[at].has_parent = false;
        self.stop(at);
    }
}
