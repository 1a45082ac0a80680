//! The state of a volume and its hosts.

use crate::image::{HostId, LockImage, SlotImage};

/// Slots of the largest volume that is modelled.
pub const SLOTS: usize = 4;
/// Locks of the largest volume that is modelled.
pub const LOCKS: usize = 2;

/// The block protected by a lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, Default)]
pub struct ProtectedBlock {
    /// The version that reads return.
    pub now: u8,
    /// The oldest version that a power loss can leave.
    pub durable: u8,
    /// The last version that was committed or passed to another holder.
    pub acknowledged: u8,
}

/// A host's journal: the newest image of each block.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, Default)]
pub struct Journal {
    /// The incarnation that writes it.
    pub incarnation: u8,
    /// By lock: generation of the lock, and version.
    pub images: [Option<(u8, u8)>; LOCKS],
}

/// One compare-and-write.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum Swap {
    /// Of a slot.
    Slot { expect: SlotImage, new: SlotImage },
    /// Of a lock.
    Lock { lock: u8, expect: LockImage, new: LockImage },
}

/// The submitter of a write.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum Author {
    /// A host process.
    Process(HostId),
    /// Its parent, whose writes the liveness lock does not cover.
    Parent(HostId),
}

/// A write in flight, which may land at any time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum Flight {
    /// A compare-and-write.
    Swap { by: Author, swap: Swap },
    /// A holder checkpoints a protected block.
    Checkpoint { by: HostId, lock: u8, generation: u8, version: u8 },
    /// A claimer replays an image of a dead host.
    Replay { by: HostId, dead: HostId, lock: u8, generation: u8, version: u8 },
}

impl Flight {
    /// The process whose liveness lock covers the write.
    pub fn host_process(self) -> Option<HostId> {
        match self {
            Flight::Swap { by: Author::Process(by), .. }
            | Flight::Checkpoint { by, .. }
            | Flight::Replay { by, .. } => Some(by),
            Flight::Swap { by: Author::Parent(_), .. } => None,
        }
    }
}

/// A compare-and-write that its author waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Op {
    /// The request.
    pub swap: Swap,
    /// Is an attempt in doubt?
    pub doubt: bool,
    /// The attempt has reached the block; `true`: and replaced it.
    pub landed: Option<bool>,
}

/// The progress of a change towards its home block.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum Stage {
    /// Checkpointed and flushed.
    Clean,
    /// In memory.
    Pending,
    /// In the running transaction.
    Running,
    /// In a durable record.
    Committed,
    /// The checkpoint write is in flight.
    Checkpointing,
    /// Checkpointed, not flushed.
    Checkpointed,
}

/// A lock held in memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Held {
    /// The generation at acquisition.
    pub generation: u8,
    /// Version of the block in memory.
    pub version: u8,
    /// The progress of that version.
    pub stage: Stage,
}

/// The current lock operation of a process.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum LockTask {
    /// Nothing.
    Idle,
    /// Acquires a lock.
    Acquiring { lock: u8, op: Op },
    /// Runs `lock::RELEASE`; `op` is set in the last step.
    Releasing { lock: u8, to: Option<HostId>, step: u8, op: Option<Op> },
}

/// The current takeover of a process.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum ClaimTask {
    /// Nothing.
    Idle,
    /// Fences a silent host before claiming the image `seen`.
    Fencing { seen: SlotImage },
    /// Claims.
    Claiming { claim: SlotImage, inherited: bool, op: Op },
    /// Runs `claim::STEPS`; `left` marks the unprocessed images, by lock.
    Working { claim: SlotImage, inherited: bool, step: u8, left: [bool; LOCKS] },
    /// Frees the slot, or hands the claim back.
    Ending { claim: SlotImage, op: Op },
}

/// The process of one incarnation of a slot.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Process {
    /// Slot and incarnation.
    pub me: HostId,
    /// If `false`, only its writes in flight and its parent remain.
    pub is_running: bool,
    /// Its reservation key is registered, so the LUN accepts its writes.
    pub is_admitted: bool,
    /// Its parent has yet to write an exit record.
    pub has_parent: bool,
    /// Its last image known to be in its slot.
    pub confirmed: SlotImage,
    /// A heartbeat in doubt.
    pub doubt: Option<SlotImage>,
    /// The locks that it holds in memory.
    pub holds: [Option<Held>; LOCKS],
    /// Its lock operation.
    pub lock_task: LockTask,
    /// Its takeover.
    pub claim_task: ClaimTask,
    /// The dead host whose claim it keeps.
    pub kept_claim: Option<HostId>,
    /// It leaves: the swap that frees its slot.
    pub leaving: Option<Op>,
}

impl Process {
    /// Whether the process is idle and fully checkpointed.
    pub fn is_leavable(&self) -> bool {
        self.holds.iter().flatten().all(|held| held.stage == Stage::Clean)
            && self.lock_task == LockTask::Idle
            && self.claim_task == ClaimTask::Idle
    }
}

/// A violated invariant.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum Violation {
    /// A checkpoint write landed after its lock had changed.
    LateWrite,
    /// An image was replayed under a lock that the dead host no longer holds.
    LateReplay,
    /// A write took effect after its incarnation had ended.
    EndedIncarnation,
    /// Two processes replay one incarnation.
    DoubleClaim,
    /// A process holds a lock in memory but not on disk.
    LockNotHeld,
    /// A holder did not find the last acknowledged version.
    LostWork,
    /// A lock changed and its generation did not rise.
    SameGeneration,
    /// A slot was freed without a new incarnation, or its incarnation fell.
    SameIncarnation,
}

/// A state of the model.
#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct State {
    /// The slots on disk.
    pub slots: [SlotImage; SLOTS],
    /// The locks on disk.
    pub locks: [LockImage; LOCKS],
    /// The protected blocks.
    pub blocks: [ProtectedBlock; LOCKS],
    /// The journals of the slots.
    pub journals: [Journal; SLOTS],
    /// All processes that can still have an effect, sorted.
    pub processes: Vec<Process>,
    /// All writes in flight, sorted and without duplicates.
    pub flights: Vec<Flight>,
    /// Faults that may still happen.
    pub faults: u8,
    /// The first violated invariant.
    pub violation: Option<Violation>,
}

impl State {
    /// The process of a host.
    pub fn host_process(&self, me: HostId) -> Option<&Process> {
        self.processes.iter().find(|p| p.me == me)
    }

    /// The index of a running process.
    pub fn at(&self, me: HostId) -> Option<usize> {
        self.processes.iter().position(|p| p.me == me && p.is_running)
    }

    /// Submits a write. Duplicates are dropped: the first to land makes the others miscompare.
    pub fn send(&mut self, flight: Flight) {
        if !self.flights.contains(&flight) {
            self.flights.push(flight);
        }
    }

    /// Submits a compare-and-write that the process awaits.
    pub fn swap(&mut self, by: HostId, swap: Swap, doubt: bool) -> Op {
        self.send(Flight::Swap { by: Author::Process(by), swap });
        Op { swap, doubt, landed: None }
    }

    /// Whether the process has a write in flight.
    pub fn has_in_flight(&self, by: HostId) -> bool {
        self.flights.iter().any(|f| f.host_process() == Some(by))
    }

    /// Whether no process of this slot is running or has writes in flight.
    pub fn is_liveness_lock_free(&self, slot: u8) -> bool {
        let runs = self.processes.iter().any(|p| p.me.slot == slot && p.is_running);
        let has_in_flight =
            self.flights.iter().any(|f| f.host_process().is_some_and(|by| by.slot == slot));
        !runs && !has_in_flight
    }

    /// Records a violation, unless there is an earlier one.
    pub fn note(&mut self, violation: Violation) {
        self.violation.get_or_insert(violation);
    }

    /// A nonce that no image of this slot has.
    pub fn nonce(&mut self, slot: u8) -> u8 {
        let mut nonces = Vec::new();
        self.each_slot_image(|image| {
            if image.slot == slot {
                nonces.push(image.nonce);
            }
        });
        (0..).find(|nonce| !nonces.contains(nonce)).expect("few images are remembered")
    }
}
