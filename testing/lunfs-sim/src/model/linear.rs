//! Linearizability of concurrent creates, removes and lookups of one name.
//!
//! This is the search of Wing and Gong, run incrementally. It keeps every *state* that the history
//! allows, each with the pending calls that have already taken effect in it. A reply keeps the
//! states in which its call took effect with that result. If none remains, the history is not
//! linearizable.
//!
//! A crash may revert volatile changes, so it makes the name unknown and exempts pending calls.
//! Only the stretches between crashes are checked.

use std::collections::{BTreeMap, BTreeSet};

use lunfs_core::FileId;

use crate::executor::Owner;

/// States above which a name becomes unknown instead: a bound on the search.
const STATES_MAX: usize = 2_000;

/// An operation on a name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NameOp {
    /// Create a file.
    Create,
    /// Unlink it.
    Remove,
    /// Look it up.
    Lookup,
}

/// The reply to an operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NameReply {
    /// This file was created.
    Created(FileId),
    /// The name exists.
    Exists,
    /// The name was removed.
    Removed,
    /// The name does not exist.
    Missing,
    /// This one was found.
    Found(FileId),
}

/// The file under the name: known, or created by a call that has not returned.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Target {
    Known(FileId),
    Unknown(u64),
}

/// The effect of a call in one state.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Effect {
    Created(Target),
    Exists,
    Removed,
    Missing,
    Found(Target),
}

#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
struct State {
    current: Option<Target>,
    effects: BTreeMap<u64, Effect>,
}

#[derive(Clone, Copy, Debug)]
struct Call {
    by: Owner,
    request: NameOp,
    /// The call was pending during a crash, so any reply is accepted.
    is_exempt: bool,
}

/// One name through time.
#[derive(Clone, Debug)]
pub struct Linear {
    next: u64,
    calls: BTreeMap<u64, Call>,
    states: BTreeSet<State>,
    /// Recent calls and replies, for the report.
    history: Vec<String>,
}

impl Default for Linear {
    fn default() -> Linear {
        let states = BTreeSet::from([State::default()]);
        Linear { next: 0, calls: BTreeMap::new(), states, history: Vec::new() }
    }
}

impl State {
    /// The state after call `number` takes effect.
    fn after(&self, number: u64, request: NameOp) -> State {
        let (current, effects) = match (request, self.current) {
            (NameOp::Create, None) => {
                (Some(Target::Unknown(number)), Effect::Created(Target::Unknown(number)))
            }
            (NameOp::Create, current) => (current, Effect::Exists),
            (NameOp::Remove, Some(_)) => (None, Effect::Removed),
            (NameOp::Remove | NameOp::Lookup, None) => (None, Effect::Missing),
            (NameOp::Lookup, Some(target)) => (Some(target), Effect::Found(target)),
        };
        let mut after = State { current, effects: self.effects.clone() };
        after.effects.insert(number, effects);
        after
    }

    /// The state after call `number` returns `reply`; `None` if that contradicts this state.
    fn answered(&self, number: u64, reply: NameReply) -> Option<State> {
        let mut after = self.clone();
        let effects = after.effects.remove(&number)?;
        match (effects, reply) {
            (Effect::Created(target), NameReply::Created(id))
            | (Effect::Found(target), NameReply::Found(id)) => {
                after.bind(target, id).then_some(after)
            }
            (Effect::Exists, NameReply::Exists)
            | (Effect::Removed, NameReply::Removed)
            | (Effect::Missing, NameReply::Missing) => Some(after),
            _ => None,
        }
    }

    /// Binds `target` to `id`. Returns `false` if it is known to be another file.
    fn bind(&mut self, target: Target, id: FileId) -> bool {
        let Target::Unknown(_) = target else { return target == Target::Known(id) };
        let learn = |known: &mut Target| {
            if *known == target {
                *known = Target::Known(id);
            }
        };
        self.current.iter_mut().for_each(learn);
        for effects in self.effects.values_mut() {
            if let Effect::Created(target) | Effect::Found(target) = effects {
                learn(target);
            }
        }
        true
    }
}

impl Linear {
    /// Registers a call.
    pub fn call(&mut self, by: Owner, request: NameOp) -> u64 {
        let number = self.next;
        self.next += 1;
        self.calls.insert(number, Call { by, request, is_exempt: false });
        self.note(format!("{number}: {by} calls {request:?}"));
        number
    }

    fn note(&mut self, line: String) {
        if self.history.len() == 40 {
            self.history.drain(..20);
        }
        self.history.push(line);
    }

    /// Adds all states reachable by applying pending calls in any order.
    fn unfold(&mut self) {
        let mut new: Vec<State> = self.states.iter().cloned().collect();
        while let Some(state) = new.pop() {
            for (&number, call) in &self.calls {
                if call.is_exempt || state.effects.contains_key(&number) {
                    continue;
                }
                let after = state.after(number, call.request);
                if self.states.insert(after.clone()) {
                    new.push(after);
                }
            }
            if self.states.len() > STATES_MAX {
                self.forget();
                return;
            }
        }
    }

    /// Makes the name unknown and exempts all pending calls.
    fn forget(&mut self) {
        for call in self.calls.values_mut() {
            call.is_exempt = true;
        }
        self.anything();
    }

    fn anything(&mut self) {
        let something = State { current: Some(Target::Unknown(self.next)), ..State::default() };
        self.next += 1;
        self.states = BTreeSet::from([State::default(), something]);
    }

    /// Registers a reply. Fails if no order explains it.
    pub fn answer(&mut self, number: u64, reply: NameReply) -> Result<(), String> {
        self.note(format!("{number}: {reply:?}"));
        self.unfold();
        let Some(call) = self.calls.remove(&number) else { return Ok(()) };
        if call.is_exempt {
            // It may have happened before the death or after it.
            self.forget();
            return Ok(());
        }
        let left: BTreeSet<State> =
            self.states.iter().filter_map(|state| state.answered(number, reply)).collect();
        if left.is_empty() {
            return Err(format!("no order of the operations explains {:?}", self.history));
        }
        self.states = left;
        Ok(())
    }

    /// A call ended with an error: it happened or not, and will not later.
    pub fn fail(&mut self, number: u64) {
        self.note(format!("{number}: an error"));
        self.unfold();
        let Some(call) = self.calls.remove(&number) else { return };
        if call.is_exempt {
            return self.forget();
        }
        let without = |state: &State| {
            let mut state = state.clone();
            state.effects.remove(&number);
            state
        };
        self.states = self.states.iter().map(without).collect();
    }

    /// A process died.
    pub fn died(&mut self, process: Owner) {
        self.note(format!("{process} dies"));
        self.calls.retain(|_, call| call.by != process);
        self.forget();
    }
}

#[cfg(test)]
mod tests {
    use lunfs_format::BlockNo;

    use super::*;

    const A: Owner = Owner(1);
    const B: Owner = Owner(2);

    fn id(birth: u64) -> FileId {
        FileId { addr: BlockNo(7), birth }
    }

    #[test]
    fn sequential_calls_take_effect_in_order() {
        let mut name = Linear::default();
        let make = name.call(A, NameOp::Create);
        name.answer(make, NameReply::Created(id(1))).unwrap();
        let lookup = name.call(B, NameOp::Lookup);
        name.answer(lookup, NameReply::Found(id(1))).unwrap();
        let remove = name.call(B, NameOp::Remove);
        name.answer(remove, NameReply::Removed).unwrap();
        let lookup = name.call(A, NameOp::Lookup);
        assert!(
            name.answer(lookup, NameReply::Found(id(1))).is_err(),
            "it was gone before the lookup"
        );
    }

    #[test]
    fn of_two_that_make_one_name_only_one_may_succeed() {
        let mut name = Linear::default();
        let (a, b) = (name.call(A, NameOp::Create), name.call(B, NameOp::Create));
        name.answer(a, NameReply::Created(id(1))).unwrap();
        assert!(name.clone().answer(b, NameReply::Exists).is_ok());
        assert!(name.answer(b, NameReply::Created(id(2))).is_err());
    }

    #[test]
    fn a_pending_call_stays_visible_once_observed() {
        let mut name = Linear::default();
        let make = name.call(A, NameOp::Create);
        let lookup = name.call(B, NameOp::Lookup);
        name.answer(lookup, NameReply::Found(id(1))).unwrap();
        let again = name.call(B, NameOp::Lookup);
        assert!(name.clone().answer(again, NameReply::Missing).is_err());
        name.answer(again, NameReply::Found(id(1))).unwrap();
        assert!(name.clone().answer(make, NameReply::Created(id(2))).is_err());
        name.answer(make, NameReply::Created(id(1))).unwrap();
    }

    #[test]
    fn an_error_may_have_happened() {
        let mut name = Linear::default();
        let make = name.call(A, NameOp::Create);
        name.fail(make);
        for reply in [NameReply::Missing, NameReply::Found(id(1))] {
            let mut name = name.clone();
            let lookup = name.call(B, NameOp::Lookup);
            name.answer(lookup, reply).unwrap();
            let again = name.call(B, NameOp::Lookup);
            name.answer(again, reply).unwrap();
        }
    }

    #[test]
    fn the_first_lookup_after_a_crash_decides() {
        let mut name = Linear::default();
        let make = name.call(A, NameOp::Create);
        name.answer(make, NameReply::Created(id(1))).unwrap();
        name.died(A);
        let lookup = name.call(B, NameOp::Lookup);
        name.answer(lookup, NameReply::Missing).unwrap();
        let lookup = name.call(B, NameOp::Lookup);
        assert!(name.answer(lookup, NameReply::Found(id(1))).is_err(), "it does not come back");
    }
}
