//! A first write on a guest thread, to a block that the core has lent it (R45).
//!
//! One block of a disk above a snapshot is written once. The core loads the map, flushes, and
//! recalls the loan for another host, which then uses any block that is free. The thread runs
//! between any two of those steps. Each state must also survive a crash and a power failure.

use stateright::{Model, Property};

use crate::cases::{Case, Expect, Protocol};
use crate::explore::{Goal, Goals};

const SAFE: &str = "no read misses an acknowledged write or gets foreign bytes";

/// A rule that can be taken out.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rule {
    /// A block becomes valid only after its write has completed.
    ValidAfterWrite,
    /// The change is queued before the entry ends.
    QueueBeforeEntry,
    /// The core takes the change before it uses the map.
    TakeBeforeUse,
    /// It takes the change before a flush.
    TakeBeforeFlush,
    /// A change that was taken after a flush began waits for the next.
    FlushAfterTake,
    /// A load leaves out an extent that has changed since the core looked.
    SkipChanged,
    /// A recall waits for the write in flight.
    Drain,
}

/// The parameters.
#[derive(Clone, Debug)]
pub struct Lending {
    /// The rule that is taken out.
    pub without: Option<Rule>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
enum Bytes {
    /// Those of another file.
    #[default]
    Foreign,
    Snapshot,
    Written,
}

/// Who has the block of the LUN.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
enum Owner {
    #[default]
    Free,
    Pool,
    /// The disk, in memory or durably.
    Disk,
    OtherHost,
}

/// Where it is known that the block has the disk's data.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, PartialOrd, Ord)]
enum Validity {
    #[default]
    Nowhere,
    Queued,
    Pending,
    /// A flush of the LUN has begun since it became pending.
    Flushed,
    Committed,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
enum Write {
    #[default]
    Waits,
    InFlight,
    /// The LUN has completed it; one of the two steps after that is done with `Ending`.
    Completed,
    Ending,
    Acknowledged,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
enum Flush {
    #[default]
    Idle,
    Begun,
    HasTaken,
    HasFlushed,
}

/// The block, the cache, the core and the redo log.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct State {
    /// What the LUN returns, and what a power failure leaves.
    volatile: Bytes,
    durable: Bytes,
    owner: Owner,
    validity: Validity,
    write: Write,
    is_open: bool,
    /// Whether the block is valid in the cache, if that has its extent.
    cached: Option<bool>,
    /// The same for a load that has looked at the map, and not inserted it yet.
    loading: Option<bool>,
    has_entry: bool,
    flush: Flush,
    flush_covers_entry: bool,
    is_recalled: bool,
    has_hit_other_host: bool,
}

/// A step.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Action {
    /// The guest thread or the LUN takes the next step of the write.
    Write,
    /// The core takes the next step of a load, which also lends the block.
    Load,
    /// The same for a flush.
    Flush,
    /// The cache loses the extent.
    Evict,
    /// Another host asks for the group, or gets it.
    Recall,
}

impl State {
    fn take_change(&mut self) {
        if self.validity == Validity::Queued {
            self.validity = Validity::Pending;
        }
    }

    fn flush_lun(&mut self) {
        self.durable = self.volatile;
        if self.validity == Validity::Pending {
            self.validity = Validity::Flushed;
        }
    }

    fn queue_change(&mut self) {
        self.validity = self.validity.max(Validity::Queued);
        self.cached = self.cached.map(|_| true);
    }

    fn read(&self, is_valid: bool) -> Bytes {
        if is_valid { self.volatile } else { Bytes::Snapshot }
    }

    fn is_writing(&self) -> bool {
        !matches!(self.write, Write::Waits | Write::Acknowledged)
    }
}

impl Lending {
    fn has(&self, rule: Rule) -> bool {
        self.without != Some(rule)
    }

    fn write(&self, state: &mut State) {
        let queues_first = self.has(Rule::QueueBeforeEntry);
        state.write = match state.write {
            Write::Waits
                if state.is_open && state.cached.is_some() && state.owner == Owner::Pool =>
            {
                state.owner = Owner::Disk;
                if !self.has(Rule::ValidAfterWrite) {
                    state.queue_change();
                }
                Write::InFlight
            }
            Write::InFlight => {
                state.volatile = Bytes::Written;
                state.has_hit_other_host = state.owner == Owner::OtherHost;
                Write::Completed
            }
            step @ (Write::Completed | Write::Ending) => {
                match (step == Write::Completed) == queues_first {
                    true => state.queue_change(),
                    false => state.has_entry = true,
                }
                if step == Write::Completed { Write::Ending } else { Write::Acknowledged }
            }
            unchanged @ (Write::Waits | Write::Acknowledged) => unchanged,
        };
    }

    /// Whether the core finds the block valid.
    fn look(&self, state: &mut State) -> bool {
        if self.has(Rule::TakeBeforeUse) {
            state.take_change();
        }
        state.validity >= Validity::Pending
    }

    fn load(&self, state: &mut State) {
        let Some(is_valid) = state.loading.take() else {
            state.loading = Some(self.look(state));
            return;
        };
        if state.validity != Validity::Queued || !self.has(Rule::SkipChanged) {
            state.cached = Some(is_valid);
        }
        if state.owner == Owner::Free {
            state.owner = Owner::Pool;
        }
        state.is_open = true;
    }

    fn flush(&self, state: &mut State) {
        state.flush = match state.flush {
            Flush::Idle => {
                state.flush_covers_entry = state.has_entry;
                Flush::Begun
            }
            Flush::Begun => {
                if self.has(Rule::TakeBeforeFlush) {
                    state.take_change();
                }
                Flush::HasTaken
            }
            Flush::HasTaken => {
                state.flush_lun();
                Flush::HasFlushed
            }
            Flush::HasFlushed => {
                let needed = if self.has(Rule::FlushAfterTake) {
                    Validity::Flushed
                } else {
                    Validity::Pending
                };
                if state.validity >= needed {
                    state.validity = Validity::Committed;
                }
                state.has_entry &= !state.flush_covers_entry;
                Flush::Idle
            }
        };
    }

    /// The write guard excludes loads. The loan ends with a write-back.
    fn recall(&self, state: &mut State) {
        if !state.is_recalled {
            (state.is_recalled, state.is_open) = (true, false);
        } else if !state.is_writing() || !self.has(Rule::Drain) {
            state.take_change();
            state.flush_lun();
            match state.validity {
                Validity::Nowhere => state.owner = Owner::OtherHost,
                _ => state.validity = Validity::Committed,
            }
        }
    }

    fn is_safe(&self, state: &State) -> bool {
        let is_committed = state.validity == Validity::Committed;
        let from_core = state.read(self.look(&mut state.clone()));
        let from_cache = state.cached.map_or(from_core, |is_valid| state.read(is_valid));
        let after_death = if state.has_entry { Bytes::Written } else { state.read(is_committed) };
        let is_right = |read: &Bytes| match state.write {
            Write::Acknowledged => *read == Bytes::Written,
            _ => *read != Bytes::Foreign,
        };
        let survives_power_failure = !is_committed || state.durable == Bytes::Written;
        [from_core, from_cache, after_death].iter().all(is_right)
            && survives_power_failure
            && !state.has_hit_other_host
    }
}

impl Model for Lending {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        vec![State::default()]
    }

    fn actions(&self, state: &State, actions: &mut Vec<Action>) {
        actions.extend([Action::Write, Action::Evict]);
        // The core does nothing else between its look and the insertion.
        match state.loading {
            Some(_) => actions.push(Action::Load),
            None if state.is_recalled => actions.extend([Action::Flush, Action::Recall]),
            None => actions.extend([Action::Load, Action::Flush, Action::Recall]),
        }
    }

    fn next_state(&self, before: &State, action: Action) -> Option<State> {
        let mut state = before.clone();
        match action {
            Action::Write => self.write(&mut state),
            Action::Load => self.load(&mut state),
            Action::Flush => self.flush(&mut state),
            Action::Evict => state.cached = None,
            Action::Recall => self.recall(&mut state),
        }
        (state != *before).then_some(state)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![Property::always(SAFE, Lending::is_safe)]
    }
}

impl Goals for Lending {
    fn is_fault(&self, action: &Action) -> bool {
        *action == Action::Evict
    }

    fn goals(&self) -> Vec<Goal<State>> {
        let is_met = |state: &State| {
            state.validity == Validity::Committed || state.owner == Owner::OtherHost
        };
        vec![("the write is committed, or the other host has the block".into(), Box::new(is_met))]
    }
}

/// The model with all rules, and without each.
pub fn cases() -> Vec<Case> {
    let case = |name, without: Option<Rule>| Case {
        name,
        protocol: Protocol::Lending(Lending { without }),
        expect: without.map_or(Expect::Holds, |_| Expect::Violates(SAFE)),
        is_slice: true,
    };
    vec![
        case("lending", None),
        case("lending with blocks that are valid at once", Some(Rule::ValidAfterWrite)),
        case("lending that ends an entry before its change", Some(Rule::QueueBeforeEntry)),
        case("lending whose core ignores queued changes", Some(Rule::TakeBeforeUse)),
        case("lending whose flush ignores queued changes", Some(Rule::TakeBeforeFlush)),
        case("lending that commits a change without a later flush", Some(Rule::FlushAfterTake)),
        case("lending whose load overwrites a change", Some(Rule::SkipChanged)),
        case("lending whose recall does not wait", Some(Rule::Drain)),
    ]
}
