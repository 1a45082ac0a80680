//! The parameters of an exploration: processes, faults, and the rule that is taken out.

use super::state::{Id, Set};
use crate::aborts::{Aborts, Wait};

/// A rule of the protocol. Taking out any one of them must lead to a counterexample.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rule {
    /// No write is in flight when a host registers (R15).
    DrainBeforeRegister,
    /// The slot is read between REGISTER and opening the gate (R15).
    ReadSlotAfterRegister,
    /// An unanswered REGISTER keeps the gate closed until its path answers (R15).
    HoldWhileInDoubt,
    /// A takeover checks the key after its claim, whatever it has preempted before (R15).
    ClaimBeforePreempt,
    /// The command is PREEMPT AND ABORT, not PREEMPT (R16).
    Abort,
    /// A key counts as absent only if our own key and the reservation are in place (R16).
    CheckOwnRegistration,
    /// Without proof, a takeover or the offline tool waits for late writes (R16).
    Wait(Wait),
    /// After a REGISTER, a heartbeat lands before any other write is submitted (R15).
    HeartbeatAfterRegister,
    /// A host that misses its key or the reservation drops all waits and proofs, and does so again
    /// once it has restored them (R16).
    RestartAfterLoss,
    /// An answer proves nothing if the key was seen in use after its command was sent (R16).
    DropStaleAnswers,
    /// The wait also applies to a host whose requests have left the kernel (R16).
    WaitAfterExit,
    /// Replacing the key of a predecessor is proof only if all paths with it have answered (R16).
    AllPathsAnswer,
    /// A fence also removes the keys that no slot names (R16).
    RemoveStrays,
    /// A third host ends a cycle of claims.
    BreakCycle,
    /// It fences the claimer before it takes the claim.
    FenceClaimer,
    /// The last host to leave stays registered (R17).
    KeepLastKey,
    /// The paths stay locked until the I/O of their process has drained (R17).
    LockPaths,
    /// A fence spares only the keys of hosts that were alive beside the victim (R16).
    SpareOnlyPeers,
    /// The offline tool marks all slots dead before it changes anything.
    MarkSlotsDead,
}

/// A fault of a path, of the array or of other software.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// One of two paths goes down. It keeps its key, and may return at any time.
    PathFails,
    /// A path goes down with a REGISTER, which may take effect until the path answers again.
    RegisterInDoubt,
    /// The same, and it may still take effect after the machine's next process has started.
    OrphanedRegister,
    /// Other software registers its own key on a path of a host that is not claimed.
    ForeignKey,
    /// The same, at any time.
    LateForeignKey,
    /// The array drops all keys and the reservation.
    LostReservation,
    /// A joining host cannot establish silence in time, so it takes all hosts for alive.
    SlowWatch,
    /// A path goes down with the compare-and-write that takes a slot, and the mount fails.
    FirstImageInDoubt,
    /// A preemption has removed its keys, and is never answered.
    LostAnswer,
}

/// How a process begins. All but the first wait for the earlier processes of their machine.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Start {
    /// It has a slot, and is registered on all paths that are up.
    #[default]
    Mounted,
    /// It joins, in the same boot as the earlier processes.
    Joins,
    /// It joins after a reboot.
    Reboot,
    /// It joins after a reboot that changed the machine id, but not the initiator name.
    NewMachineId,
    /// It is the offline tool.
    Offline,
}

/// What a process may do. Every host restores its registration and self-fences.
#[derive(Clone, Copy, Debug, Default)]
pub struct Role {
    /// Its machine, below three.
    pub machine: u8,
    /// How it begins.
    pub start: Start,
    /// It writes blocks of its own.
    pub writes: bool,
    /// The processes that it takes over, dead or alive.
    pub takes_over: Set,
    /// The hosts that it preempts without a claim: to postpone one, or for their intent records.
    pub preempts: Set,
    /// It removes stray keys outside of a takeover.
    pub sweeps: bool,
    /// It may unmount.
    pub leaves: bool,
    /// It may be killed, or fail after a write timed out.
    pub dies: bool,
}

impl Role {
    /// A mounted host that does nothing else.
    pub fn on(machine: u8) -> Role {
        Role { machine, ..Role::default() }
    }

    /// Sets `start`.
    pub fn starts(self, start: Start) -> Role {
        Role { start, ..self }
    }

    /// Sets `writes`.
    pub fn writes(self) -> Role {
        Role { writes: true, ..self }
    }

    /// Sets `takes_over`.
    pub fn takes_over(self, victims: &[Id]) -> Role {
        Role { takes_over: victims.iter().copied().collect(), ..self }
    }

    /// Sets `preempts`.
    pub fn preempts(self, victims: &[Id]) -> Role {
        Role { preempts: Set::of(victims), ..self }
    }

    /// Sets `sweeps`.
    pub fn sweeps(self) -> Role {
        Role { sweeps: true, ..self }
    }

    /// Sets `leaves`.
    pub fn leaves(self) -> Role {
        Role { leaves: true, ..self }
    }

    /// Sets `dies`.
    pub fn dies(self) -> Role {
        Role { dies: true, ..self }
    }
}

/// The configuration of the model.
#[derive(Clone, Debug, Default)]
pub struct Reservations {
    /// At most four processes. The index is also the number of its key and its slot.
    pub roles: Vec<Role>,
    /// The machines with two paths. Machine `m` has the path `2m`, and then also `2m + 1`.
    pub multipath: Set,
    /// Paths that are down and unregistered at first.
    pub new_paths: Set,
    /// The kind of array.
    pub aborts: Aborts,
    /// The faults that may occur.
    pub faults: &'static [Fault],
    /// How many of them occur in one run.
    pub faults_max: u8,
    /// The rule that is taken out.
    pub without: Option<Rule>,
}

impl Reservations {
    pub(super) fn ids(&self) -> impl Iterator<Item = Id> + use<> {
        0..self.roles.len() as Id
    }

    pub(super) fn role(&self, id: Id) -> &Role {
        &self.roles[usize::from(id)]
    }

    pub(super) fn follows(&self, rule: Rule) -> bool {
        self.without != Some(rule)
    }

    pub(super) fn paths_of(&self, id: Id) -> Set {
        let machine = self.role(id).machine;
        (2 * machine..=2 * machine + u8::from(self.multipath.contains(machine))).collect()
    }

    /// The processes that ran on the machine of `id` before it.
    pub(super) fn predecessors(&self, id: Id) -> impl Iterator<Item = Id> {
        (0..id).filter(move |other| self.role(*other).machine == self.role(id).machine)
    }
}
