//! An untimed model of hosts that share locks, die and are taken over.
//!
//! The guards are the core's own decision functions, from `lock`, `claim`, `settle`, `liveness`,
//! `exit_record` and `journal::replay`.
//!
//! The abstractions, and why they are sound:
//!
//! - **No clock.** A host may be suspected at any time, a write may stay in flight indefinitely,
//!   and a host may pause anywhere, including between lease check and submission. The lease never
//!   expires, so the model covers a superset of the orders that a lease allows, and its results
//!   hold for any clocks. `timing` checks the lease itself.
//! - **Writes in flight** land in any order, before or after their author's death, or never, until
//!   a fence is confirmed. Completions may be lost, report failure, or come from a duplicate.
//! - **Steps** are split wherever another host could observe or act in between. A commit is one
//!   step: a late record is equivalent to a slow author. A read and its decision are one step.
//! - **Doorbells** are omitted: a holder may release or transfer a lock at any time.
//! - **Journals** keep the newest image of each block, even after its lock was released. The
//!   simulator covers torn records and revokes.
//! - **Counters** are renumbered (`numbers.rs`), so runs are unbounded. A parameter bounds
//!   the faults: deaths, false suspicions, abnormal completions and failed writes.
//!
//! Relevant but not modelled: locks that protect several blocks, torn blocks, damaged slots.

mod claim_task;
mod compare;
mod completion;
mod land;
mod lock_task;
mod merged;
mod numbers;
mod sent;
mod slot_task;
mod state;
mod symmetry;

use lunfs_core::claim::Verdict;
use stateright::{Model, Property};

pub use compare::{Comparison, compare};
pub use completion::Delivery;
pub use merged::Granularity;
pub use sent::{ClaimWrite, LockWrite, Sent};
use state::{
    Author, ClaimTask, Flight, Journal, LOCKS, LockTask, Op, Process, ProtectedBlock, SLOTS, Stage,
};
pub use state::{State, Violation};
use symmetry::{Permutation, permutations, smallest};

use crate::explore::{Goal, Goals};
use crate::image::{HostId, LockImage, SlotImage, SlotState};

/// The fencing method.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fence {
    /// A kill, confirmed by a lock that the kernel holds until the last write has landed.
    LivenessLock,
    /// The LUN aborts the victim's queued requests and rejects new ones.
    Reservation,
}

/// A volume to explore.
#[derive(Clone, Debug)]
pub struct Hosts {
    /// Hosts, each with its slot.
    pub hosts: u8,
    /// Slots. Spare slots are used only when no host is left.
    pub slots: u8,
    /// Locks.
    pub locks: u8,
    /// How many faults may happen; 255: any number.
    pub faults: u8,
    /// The fencing method.
    pub fence: Fence,
    /// Processes have parents that write exit records.
    pub parents: bool,
    /// The grace period for an exit record never elapses.
    pub within_grace: bool,
    /// Completions may be lost, duplicated or failed, not just late.
    pub completion_faults: bool,
    /// Blocks that cannot be read or written while a compare-and-write or a claim ends.
    pub blocks_fail: bool,
    /// All power may fail.
    pub power: bool,
    /// Hosts may unmount.
    pub leaves: bool,
    /// Hosts send heartbeats; otherwise a used slot changes only in a takeover.
    pub heartbeats: bool,
    /// The granularity of steps.
    pub granularity: Granularity,
    /// With merged steps: a lock transfer may land after its sender has taken over the recipient.
    pub late_transfers: bool,
}

/// The task that awaits a compare-and-write.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Task {
    /// Acquiring or releasing a lock.
    Lock,
    /// Taking over a slot.
    Claim,
    /// Unmounting.
    Leave,
}

/// A transition.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Action {
    /// A write reaches its block.
    Land(Flight),
    /// A write of a dead process is dropped.
    Discard(Flight),
    /// A lock is read and, if available, acquired.
    Acquire(HostId, u8),
    /// A protected block changes in memory.
    Change(HostId, u8),
    /// The change is committed.
    Commit(HostId, u8),
    /// The change is checkpointed.
    Checkpoint(HostId, u8),
    /// The checkpoint is flushed.
    Flush(HostId, u8),
    /// A release or transfer begins.
    Release(HostId, u8, Option<HostId>),
    /// A change, immediately followed by a release.
    ChangeAndRelease(HostId, u8, Option<HostId>),
    /// A transfer is submitted and stays in flight.
    SendRelease(HostId, u8, Option<HostId>),
    /// A release continues.
    ContinueRelease(HostId),
    /// A heartbeat is sent.
    Heartbeat(HostId),
    /// A host reads its own slot.
    ReadOwnSlot(HostId),
    /// A host reads another slot and claims it.
    Claim(HostId, u8),
    /// A host considers another one silent.
    Suspect {
        /// The observer.
        by: HostId,
        /// Which slot.
        slot: u8,
        /// Whether the suspicion is false.
        is_alive: bool,
    },
    /// The fence before the claim is confirmed.
    Fenced(HostId),
    /// That fence is not confirmed.
    Unfenced(HostId),
    /// Replay processes one image.
    Apply(HostId, u8),
    /// A takeover performs its next step.
    Step(HostId),
    /// A takeover fails for a reason other than a write.
    FailTakeover(HostId),
    /// A replay write fails and may still land. Its author may self-fence.
    FailWrite(HostId, Sent),
    /// A compare-and-write completes.
    Complete {
        /// The submitter.
        to: HostId,
        /// For which task.
        task: Task,
        /// The completion status.
        delivery: Delivery,
        /// Can the block be read afterwards?
        is_readable: bool,
    },
    /// A process dies.
    Die(HostId, Sent),
    /// A parent writes an exit record.
    WriteExitRecord(HostId),
    /// A host leaves.
    Leave(HostId),
    /// A host joins.
    Join(u8),
    /// All power fails; the selected blocks lose their unflushed writes.
    PowerLoss([bool; LOCKS]),
}

impl Hosts {
    /// A volume with all faults except power loss, and without parents.
    pub fn new(hosts: u8, locks: u8, faults: u8, fence: Fence) -> Hosts {
        Hosts {
            hosts,
            slots: hosts,
            locks,
            faults,
            fence,
            parents: false,
            within_grace: false,
            completion_faults: true,
            blocks_fail: true,
            power: false,
            leaves: true,
            heartbeats: true,
            granularity: Granularity::Single,
            late_transfers: true,
        }
    }

    fn start(&self) -> State {
        let slots: [SlotImage; SLOTS] = std::array::from_fn(|slot| SlotImage {
            slot: slot as u8,
            incarnation: 0,
            status: if slot < self.hosts as usize { SlotState::Live } else { SlotState::Free },
            has_parent: self.parents && slot < self.hosts as usize,
            nonce: 0,
        });
        let processes = slots[..self.hosts as usize].iter().map(|s| Process::joined(*s)).collect();
        State {
            slots,
            locks: [LockImage::default(); LOCKS],
            blocks: [ProtectedBlock::default(); LOCKS],
            journals: [Journal::default(); SLOTS],
            processes,
            flights: Vec::new(),
            faults: self.faults,
            violation: None,
        }
    }

    /// The symmetries of the model.
    fn permutations(&self) -> Vec<Permutation> {
        match self.granularity {
            Granularity::Single => permutations(0, 0),
            Granularity::Merged => permutations(self.hosts, self.locks),
        }
    }

    fn locks(&self) -> std::ops::Range<u8> {
        0..self.locks
    }

    fn actions_of(&self, state: &State, at: usize, actions: &mut Vec<Action>) {
        let process = &state.processes[at];
        let me = process.me;
        if !process.is_running {
            if process.has_parent && !state.has_in_flight(me) {
                actions.push(Action::WriteExitRecord(me));
            }
            return;
        }
        if self.heartbeats || state.slots[me.slot as usize] != process.confirmed {
            actions.push(Action::ReadOwnSlot(me));
        }
        if state.faults > 0 {
            let all = self.may_have_sent(state, at);
            actions.extend(all.into_iter().map(|sent| Action::Die(me, sent)));
        }
        if !process.is_admitted {
            return;
        }
        if let Some(op) = &process.leaving {
            self.completion_actions(state, me, Task::Leave, op, actions);
            return;
        }
        if self.heartbeats && process.doubt.is_none() {
            actions.push(Action::Heartbeat(me));
        }
        // A host that keeps a claim is unmounted once the storage is repaired.
        if self.leaves || process.kept_claim.is_some() || me.slot >= self.hosts {
            actions.push(Action::Leave(me));
        }
        self.lock_actions(state, process, actions);
        self.claim_actions(state, at, actions);
    }

    fn lock_actions(&self, state: &State, process: &Process, actions: &mut Vec<Action>) {
        let me = process.me;
        let merges = self.merges(state);
        match &process.lock_task {
            LockTask::Acquiring { op, .. } | LockTask::Releasing { op: Some(op), .. } => {
                self.completion_actions(state, me, Task::Lock, op, actions);
            }
            LockTask::Releasing { op: None, .. } => actions.push(Action::ContinueRelease(me)),
            LockTask::Idle => {
                for lock in self.locks() {
                    let Some(held) = process.holds[lock as usize] else {
                        actions.push(Action::Acquire(me, lock));
                        continue;
                    };
                    let begin = match held.stage {
                        Stage::Clean if merges => Action::Commit(me, lock),
                        Stage::Clean => Action::Change(me, lock),
                        Stage::Pending | Stage::Running => Action::Commit(me, lock),
                        Stage::Committed => Action::Checkpoint(me, lock),
                        Stage::Checkpointing => continue,
                        Stage::Checkpointed => Action::Flush(me, lock),
                    };
                    actions.push(begin);
                    for to in state.recipients(me) {
                        if !merges || held.stage != Stage::Committed {
                            actions.push(Action::Release(me, lock, to));
                        }
                        if merges && held.stage == Stage::Clean {
                            actions.push(Action::ChangeAndRelease(me, lock, to));
                            if to.is_some() && self.late_transfers && state.faults >= 2 {
                                actions.push(Action::SendRelease(me, lock, to));
                            }
                        }
                    }
                }
            }
        }
    }

    fn claim_actions(&self, state: &State, at: usize, actions: &mut Vec<Action>) {
        let process = &state.processes[at];
        let me = process.me;
        match &process.claim_task {
            ClaimTask::Claiming { op, .. } | ClaimTask::Ending { op, .. } => {
                self.completion_actions(state, me, Task::Claim, op, actions);
            }
            ClaimTask::Fencing { .. } => {
                actions.push(Action::Fenced(me));
                actions.push(Action::Unfenced(me));
            }
            ClaimTask::Working { left, .. } => {
                let images = self.locks().filter(|lock| left[*lock as usize]);
                actions.extend(images.map(|lock| Action::Apply(me, lock)));
                actions.push(Action::Step(me));
                if self.blocks_fail && state.faults > 0 {
                    actions.push(Action::FailTakeover(me));
                    let all = self.may_have_sent(state, at);
                    actions.extend(all.into_iter().map(|sent| Action::FailWrite(me, sent)));
                }
            }
            ClaimTask::Idle => {
                for slot in (0..self.slots).filter(|slot| *slot != me.slot) {
                    match state.verdict(at, slot, self) {
                        Verdict::Ignore => {}
                        Verdict::Claim => actions.push(Action::Claim(me, slot)),
                        Verdict::FenceThenClaim => {
                            let victim = state.slots[slot as usize].host();
                            let is_alive = state.at(victim).is_some();
                            // With a liveness lock this equals a death followed by a claim.
                            let is_merged = self.fence == Fence::LivenessLock && self.merges(state);
                            if !is_merged && (!is_alive || state.faults > 0) {
                                actions.push(Action::Suspect { by: me, slot, is_alive });
                            }
                        }
                    }
                }
            }
        }
    }

    fn completion_actions(
        &self,
        state: &State,
        to: HostId,
        task: Task,
        op: &Op,
        actions: &mut Vec<Action>,
    ) {
        let mut push = |delivery, is_readable| {
            actions.push(Action::Complete { to, task, delivery, is_readable });
        };
        if op.landed.is_some() {
            push(Delivery::Normal, true);
        }
        if state.faults == 0 {
            return;
        }
        if self.blocks_fail && op.landed == Some(false) {
            push(Delivery::Normal, false);
        }
        if self.completion_faults {
            for delivery in [Delivery::Duplicated, Delivery::Lost, Delivery::Failed] {
                push(delivery, true);
                if self.blocks_fail {
                    push(delivery, false);
                }
            }
        }
    }

    fn apply(&self, state: &mut State, action: &Action) -> Option<()> {
        match *action {
            Action::Land(flight) => state.land(flight),
            Action::Discard(flight) => state.flights.retain(|f| *f != flight),
            Action::Acquire(me, lock) => state.acquire(state.at(me)?, lock as usize)?,
            Action::Change(me, lock) => state.change(state.at(me)?, lock as usize)?,
            Action::Commit(me, lock) => state.commit(state.at(me)?, lock as usize)?,
            Action::Checkpoint(me, lock) => state.checkpoint(state.at(me)?, lock as usize)?,
            Action::Flush(me, lock) => state.flush_checkpoint(state.at(me)?, lock as usize)?,
            Action::Release(me, lock, to) => state.release(state.at(me)?, lock as usize, to)?,
            Action::SendRelease(me, lock, to) => state.release(state.at(me)?, lock as usize, to)?,
            Action::ChangeAndRelease(..) => unreachable!("that is two steps"),
            Action::ContinueRelease(me) => state.continue_release(state.at(me)?)?,
            Action::Heartbeat(me) => state.heartbeat(state.at(me)?)?,
            Action::ReadOwnSlot(me) => state.read_own_slot(state.at(me)?)?,
            Action::Claim(me, slot) => state.claim(state.at(me)?, state.slots[slot as usize]),
            Action::Suspect { by, slot, .. } => {
                let seen = state.slots[slot as usize];
                state.fence(seen.host(), self);
                let at = state.at(by)?;
                state.processes[at].claim_task = ClaimTask::Fencing { seen };
            }
            Action::Fenced(me) => state.fenced_before(state.at(me)?, self)?,
            Action::Unfenced(me) => state.unfenced(state.at(me)?)?,
            Action::Apply(me, lock) => state.apply(state.at(me)?, lock as usize)?,
            Action::Step(me) => state.step(state.at(me)?, self)?,
            Action::FailTakeover(me) => state.fail_takeover(state.at(me)?)?,
            Action::FailWrite(me, _) => state.fail_write(state.at(me)?)?,
            Action::Complete { to, task, delivery, is_readable } => {
                self.complete(state, to, task, delivery, is_readable)?;
            }
            Action::Die(me, sent) => self.send_and_stop(state, me, sent)?,
            Action::WriteExitRecord(me) => state.write_exit_record(me)?,
            Action::Leave(me) => state.leave(state.at(me)?)?,
            Action::Join(slot) => state.join(slot, self)?,
            Action::PowerLoss(lost) => {
                state.flights.clear();
                state.processes.clear();
                for (block, lost) in state.blocks.iter_mut().zip(lost) {
                    if lost {
                        block.now = block.durable;
                    }
                }
                state.flush();
            }
        }
        Some(())
    }

    fn complete(
        &self,
        state: &mut State,
        to: HostId,
        task: Task,
        delivery: Delivery,
        is_readable: bool,
    ) -> Option<()> {
        let at = state.at(to)?;
        let process = state.processes[at];
        let op = match (task, process.lock_task, process.claim_task) {
            (Task::Lock, LockTask::Acquiring { op, .. }, _)
            | (Task::Lock, LockTask::Releasing { op: Some(op), .. }, _)
            | (Task::Claim, _, ClaimTask::Claiming { op, .. } | ClaimTask::Ending { op, .. }) => op,
            (Task::Leave, ..) => process.leaving?,
            (Task::Lock | Task::Claim, ..) => return None,
        };
        let outcome = state.settle(to, op, delivery, is_readable)?;
        match task {
            Task::Lock => state.on_lock_outcome(at, outcome),
            Task::Claim => state.on_claim_outcome(at, outcome),
            Task::Leave => state.on_leave_outcome(at, outcome),
        }
        Some(())
    }
}

impl Model for Hosts {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        vec![self.start()]
    }

    fn actions(&self, state: &State, actions: &mut Vec<Action>) {
        if state.violation.is_some() {
            return;
        }
        for flight in &state.flights {
            actions.push(Action::Land(*flight));
            let author = flight.host_process().and_then(|by| state.at(by));
            if author.is_none() {
                actions.push(Action::Discard(*flight));
            }
        }
        for at in 0..state.processes.len() {
            self.actions_of(state, at, actions);
        }
        let running = state.processes.iter().filter(|p| p.is_running && p.is_admitted).count();
        let is_deserted = running == 0;
        for slot in 0..self.slots {
            let may_join = is_deserted || (slot < self.hosts && running < self.hosts as usize);
            if may_join && state.slots[slot as usize].status == SlotState::Free {
                actions.push(Action::Join(slot));
            }
        }
        if self.power && state.faults > 0 {
            actions.push(Action::PowerLoss([false; LOCKS]));
            actions.push(Action::PowerLoss([true; LOCKS]));
        }
    }

    fn next_state(&self, last: &State, action: Action) -> Option<State> {
        self.step(last, action).map(|(state, _)| state)
    }

    fn properties(&self) -> Vec<Property<Hosts>> {
        vec![
            Property::always(
                "no write under a lock lands after a later holder took it",
                |_, state: &State| state.violation != Some(Violation::LateWrite),
            ),
            Property::always(
                "no image is replayed over a later holder's work",
                |_, state: &State| state.violation != Some(Violation::LateReplay),
            ),
            Property::always("no write lands after its incarnation ended", |_, state: &State| {
                state.violation != Some(Violation::EndedIncarnation)
            }),
            Property::always("no two hosts replay one incarnation", |_, state: &State| {
                state.violation != Some(Violation::DoubleClaim)
            }),
            Property::always("a lock held in memory is held on disk", |_, state: &State| {
                state.violation != Some(Violation::LockNotHeld)
            }),
            Property::always("a holder finds the last acknowledged version", |_, state: &State| {
                state.violation != Some(Violation::LostWork)
            }),
            Property::always("every change of a lock raises its generation", |_, state: &State| {
                state.violation != Some(Violation::SameGeneration)
            }),
            Property::always("a slot becomes free with a new incarnation", |_, state: &State| {
                state.violation != Some(Violation::SameIncarnation)
            }),
        ]
    }
}

impl Goals for Hosts {
    fn is_fault(&self, action: &Action) -> bool {
        match action {
            Action::Suspect { is_alive, .. } => *is_alive,
            Action::FailTakeover(_)
            | Action::FailWrite(..)
            | Action::Die(..)
            | Action::PowerLoss(_) => true,
            Action::Complete { delivery, is_readable, .. } => {
                *delivery != Delivery::Normal || !is_readable
            }
            _ => false,
        }
    }

    fn step(&self, last: &State, action: Action) -> Option<(State, u8)> {
        let mut state = last.clone();
        if self.merges(last) {
            self.apply_merged(&mut state, &action)?;
        } else {
            self.apply(&mut state, &action)?;
        }
        if self.is_fault(&action) && self.faults < u8::MAX {
            state.faults -= 1;
        }
        if !self.power {
            // Without power loss, durability is unobservable.
            state.flush();
            state.settle_checkpoints();
        }
        if self.merges(&state) {
            self.skip_no_ops(&mut state);
        }
        state.check_invariants();
        let state = state.canonical();
        let (state, renaming) = smallest(state, &self.permutations());
        (state != *last).then_some((state, renaming))
    }

    fn renamings(&self) -> u8 {
        self.permutations().len() as u8
    }

    fn renamed(&self, goal: usize, renaming: u8) -> usize {
        let permutation = self.permutations()[renaming as usize];
        let of_slot = self.locks as usize + 1;
        let (slot, what) = (goal / of_slot, goal % of_slot);
        let what = if what < self.locks as usize { permutation.locks[what] as usize } else { what };
        permutation.slots[slot] as usize * of_slot + what
    }

    fn goals(&self) -> Vec<Goal<State>> {
        let mut goals: Vec<Goal<State>> = Vec::new();
        for slot in 0..self.hosts {
            for lock in self.locks() {
                let holds = move |state: &State| {
                    let mut processes = state.processes.iter().filter(|p| p.me.slot == slot);
                    processes
                        .any(|p| p.is_running && p.is_admitted && p.holds[lock as usize].is_some())
                };
                goals.push((format!("a host in slot {slot} has lock {lock}"), Box::new(holds)));
            }
            let is_healthy = move |state: &State| {
                let on_disk = state.slots[slot as usize];
                let is_live =
                    on_disk.status == SlotState::Live && state.at(on_disk.host()).is_some();
                on_disk.status == SlotState::Free || is_live
            };
            let name = format!("slot {slot} is free, or a host lives in it");
            goals.push((name, Box::new(is_healthy)));
        }
        goals
    }
}
