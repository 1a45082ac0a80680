//! A register: one changing value, and the results that a read of it may return.
//!
//! A change spans the model ticks from its call to its return; no two ticks are equal. An
//! observation that begins at tick `from` may see any change that has begun and is not
//! *superseded*. A change is superseded by one that began after it ended, was acknowledged before
//! `from`, and cannot have been lost. A change can be lost if its process died before it was
//! durable.
//!
//! This defines "no acknowledged write is lost" (R11) and "no stale read after a lock transfer"
//! (R13).

use crate::executor::Owner;

/// The ticks at which an observation began and ended.
pub type Span = (u64, u64);

/// Names one change of one register.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ChangeNo(u64);

/// The world state that a register depends on.
pub trait Deaths {
    /// The tick at which a process died without having made everything durable; `None`: it lives or
    /// left cleanly.
    fn died(&self, process: Owner) -> Option<u64>;
    /// The tick at which the oldest running observation began.
    fn oldest_observation(&self) -> u64;
}

#[derive(Clone, Debug)]
struct Change<V> {
    number: u64,
    value: V,
    by: Owner,
    begun: u64,
    /// The tick at which it returned, successfully or not.
    over: Option<u64>,
    acknowledged: bool,
    durable: bool,
    /// Orders it among the operations of its author.
    sequence: u64,
    /// Observations that begin at or after this tick cannot see it.
    gone: Option<u64>,
}

impl<V> Change<V> {
    fn over(&self, deaths: &dyn Deaths) -> Option<u64> {
        self.over.or_else(|| deaths.died(self.by))
    }

    fn is_sure(&self, deaths: &dyn Deaths) -> bool {
        self.acknowledged && (self.durable || deaths.died(self.by).is_none())
    }
}

/// A register with its changes.
#[derive(Clone, Debug)]
pub struct Register<V> {
    next: u64,
    changes: Vec<Change<V>>,
}

impl<V: Clone + PartialEq> Register<V> {
    /// A register that has held `value` since before the world began, durably.
    pub fn new(value: V) -> Register<V> {
        let first = Change {
            number: 0,
            value,
            by: Owner::WORLD,
            begun: 0,
            over: Some(0),
            acknowledged: true,
            durable: true,
            sequence: 0,
            gone: None,
        };
        Register { next: 1, changes: vec![first] }
    }

    /// The value of the newest change.
    pub fn newest(&self) -> &V {
        let last = self.changes.iter().rev().find(|change| change.gone.is_none());
        &last.expect("a register has at least one change").value
    }

    /// Begins a change. `sequence` orders it among its author's operations.
    pub fn begin(&mut self, value: V, by: Owner, tick: u64, sequence: u64) -> ChangeNo {
        let number = self.next;
        self.next += 1;
        self.changes.push(Change {
            number,
            value,
            by,
            begun: tick,
            over: None,
            acknowledged: false,
            durable: false,
            sequence,
            gone: None,
        });
        ChangeNo(number)
    }

    fn find(&mut self, change: ChangeNo) -> Option<&mut Change<V>> {
        self.changes.iter_mut().find(|known| known.number == change.0)
    }

    /// A change was acknowledged.
    pub fn acknowledge(&mut self, change: ChangeNo, tick: u64) {
        if let Some(change) = self.find(change) {
            change.acknowledged = true;
            change.over = change.over.or(Some(tick));
        }
    }

    /// A change ended with an error: it may have happened or not, but will not later.
    pub fn doubt(&mut self, change: ChangeNo, tick: u64) {
        if let Some(change) = self.find(change) {
            change.over = change.over.or(Some(tick));
        }
    }

    /// A change surely did not happen.
    pub fn cancel(&mut self, change: ChangeNo) {
        self.changes.retain(|known| known.number != change.0);
    }

    /// Marks changes acknowledged to `by` before `tick` as durable.
    pub fn harden(&mut self, by: Owner, tick: u64, deaths: &dyn Deaths) {
        let counts =
            |change: &Change<V>| change.by == by && change.over.is_some_and(|over| over <= tick);
        self.harden_if(counts, deaths);
    }

    /// Marks changes acknowledged to other live processes before `tick` as durable: the lock has
    /// moved to `by`, and a release makes everything under it durable (R6).
    pub fn lock_transferred(&mut self, by: Owner, tick: u64, deaths: &dyn Deaths) {
        let counts = |change: &Change<V>| {
            change.by != by
                && change.over.is_some_and(|over| over <= tick)
                && deaths.died(change.by).is_none()
        };
        self.harden_if(counts, deaths);
    }

    /// Marks the changes of `by` up to `sequence` as durable.
    pub fn harden_up_to(&mut self, by: Owner, sequence: u64, deaths: &dyn Deaths) {
        self.harden_if(|change| change.by == by && change.sequence <= sequence, deaths);
    }

    /// Whether a single durable change remains.
    pub fn is_settled(&self) -> bool {
        matches!(&self.changes[..], [only] if only.durable && only.gone.is_none())
    }

    fn harden_if(&mut self, counts: impl Fn(&Change<V>) -> bool, deaths: &dyn Deaths) {
        if self.is_settled() {
            return;
        }
        for change in &mut self.changes {
            if change.acknowledged && counts(change) {
                change.durable = true;
            }
        }
        self.prune(deaths);
    }

    /// Drops changes that no observation can see any more.
    fn prune(&mut self, deaths: &dyn Deaths) {
        let oldest = deaths.oldest_observation();
        self.changes.retain(|change| change.gone.is_none_or(|gone| gone > oldest));
        let newest = self
            .changes
            .iter()
            .filter(|change| change.durable && change.gone.is_none())
            .filter(|change| change.over.is_some_and(|over| over <= oldest))
            .map(|change| change.begun)
            .max();
        let Some(newest) = newest else { return };
        self.changes.retain(|change| {
            change.begun >= newest || change.over.is_none_or(|over| over > newest)
        });
    }

    fn is_superseded(&self, change: &Change<V>, from: u64, deaths: &dyn Deaths) -> bool {
        let Some(over) = change.over(deaths) else { return false };
        self.changes.iter().any(|later| {
            later.begun >= over
                && later.gone.is_none_or(|gone| gone > from)
                && later.number != change.number
                && later.over.is_some_and(|over| over <= from)
                && later.is_sure(deaths)
        })
    }

    /// The changes visible to an observation from tick `from` until now, newest last.
    pub fn allowed(&self, from: u64, deaths: &dyn Deaths) -> Vec<(ChangeNo, &V)> {
        self.changes
            .iter()
            .filter(|change| change.gone.is_none_or(|gone| gone > from))
            .filter(|change| !self.is_superseded(change, from, deaths))
            .map(|change| (ChangeNo(change.number), &change.value))
            .collect()
    }

    /// Authors and sequence numbers of the changes to `value` that were visible from tick `from`.
    pub fn sequences(&self, value: &V, from: u64) -> Vec<(Owner, u64)> {
        let holding = self
            .changes
            .iter()
            .filter(|change| change.value == *value && change.gone.is_none_or(|gone| gone > from));
        holding.map(|change| (change.by, change.sequence)).collect()
    }

    /// Records that `observer` saw the changes `seen` between `from` and `now`. A change by another
    /// process is then durable, having passed a lock transfer or a recovery. In that case, unseen
    /// changes that ended before `from` can never reappear.
    pub fn observe(&mut self, seen: &[ChangeNo], observer: Owner, span: Span, deaths: &dyn Deaths) {
        let (from, now) = span;
        let is_seen = |change: &Change<V>| seen.contains(&ChangeNo(change.number));
        // With several changes to the same value, it is unknown which was seen.
        if seen.len() == 1 {
            for change in self.changes.iter_mut().filter(|change| is_seen(change)) {
                change.over = change.over.or(Some(now));
                change.acknowledged = true;
                change.durable |= change.by != observer;
            }
        }
        // A failed change that its own process does not see has not happened and never will.
        let failed = |change: &Change<V>| {
            !change.acknowledged
                && change.by == observer
                && change.over.is_some_and(|over| over <= from)
        };
        for change in self.changes.iter_mut().filter(|change| !is_seen(change) && failed(change)) {
            change.gone = change.gone.or(Some(now));
        }
        // The observer's own volatile changes can still revert. Of the finished changes by others,
        // one is permanent, whichever it is.
        let is_past = |change: &Change<V>| {
            change.by != observer && change.over(deaths).is_some_and(|over| over <= from)
        };
        let stays = |change: &Change<V>| change.durable || is_past(change);
        if self.changes.iter().filter(|change| is_seen(change)).all(stays) {
            for change in self.changes.iter_mut().filter(|change| !is_seen(change)) {
                if change.over(deaths).is_some_and(|over| over <= from) {
                    change.gone = change.gone.or(Some(now));
                }
            }
        }
        self.prune(deaths);
    }

    /// Records a `value` that no single change explains, seen while no change was running. It is
    /// durable unless it includes volatile changes by the observer.
    pub fn settle(
        &mut self,
        value: V,
        observer: Owner,
        tick: u64,
        sequence: u64,
        deaths: &dyn Deaths,
    ) {
        let can_be_lost = |change: &Change<V>| {
            !change.durable && change.by == observer && deaths.died(observer).is_none()
        };
        let durable = !self.changes.iter().any(can_be_lost);
        if durable {
            for change in &mut self.changes {
                change.gone = change.gone.or(Some(tick));
            }
        }
        let number = self.next;
        self.next += 1;
        self.changes.push(Change {
            number,
            value,
            by: observer,
            begun: tick,
            over: Some(tick),
            acknowledged: true,
            durable,
            sequence,
            gone: None,
        });
        self.prune(deaths);
    }

    /// Whether every change ended before tick `from`.
    pub fn is_quiet(&self, from: u64, deaths: &dyn Deaths) -> bool {
        self.changes.iter().all(|change| {
            change.gone.is_some() || change.over(deaths).is_some_and(|over| over <= from)
        })
    }

    /// Describes the remembered changes.
    pub fn history(&self) -> String
    where
        V: std::fmt::Debug,
    {
        let line = |change: &Change<V>| {
            let Change { value, by, begun, over, .. } = change;
            let over = over.map_or("?".to_owned(), |over| over.to_string());
            let durable = if change.durable { " durable" } else { "" };
            let doubt = if change.acknowledged { "" } else { " in doubt" };
            let gone = if change.gone.is_some() { " gone" } else { "" };
            format!("{value:?} by {by} {begun}..{over}{durable}{doubt}{gone}")
        };
        let lines: Vec<String> = self.changes.iter().map(line).collect();
        format!("[{}]", lines.join(", "))
    }

    /// Number of changes that are remembered.
    pub fn depth(&self) -> usize {
        self.changes.len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const A: Owner = Owner(1);
    const B: Owner = Owner(2);

    struct Dead(Option<(Owner, u64)>);

    impl Deaths for Dead {
        fn died(&self, process: Owner) -> Option<u64> {
            self.0.filter(|(dead, _)| *dead == process).map(|(_, tick)| tick)
        }

        fn oldest_observation(&self) -> u64 {
            u64::MAX
        }
    }

    const NO_DEATHS: Dead = Dead(None);

    /// No deaths, and an observation running since this tick.
    struct ObservedSince(u64);

    impl Deaths for ObservedSince {
        fn died(&self, _: Owner) -> Option<u64> {
            None
        }

        fn oldest_observation(&self) -> u64 {
            self.0
        }
    }

    fn seen(register: &Register<u32>, from: u64, deaths: &dyn Deaths) -> Vec<u32> {
        register.allowed(from, deaths).into_iter().map(|(_, value)| *value).collect()
    }

    /// A slow lookup began before a name was created and found it missing. The model wrongly took
    /// that as proof of its removal.
    #[test]
    fn a_slow_observation_may_see_a_superseded_value() {
        let mut register = Register::new(0);
        let made = register.begin(1, A, 20, 1);
        register.acknowledge(made, 21);
        register.observe(&[made], B, (30, 31), &ObservedSince(10));
        register.begin(0, A, 40, 2);
        assert_eq!(register.sequences(&0, 50), [(A, 2)]);
        assert_eq!(register.sequences(&0, 10), [(Owner::WORLD, 0), (A, 2)]);
    }

    /// A hole, a lost truncate and a lost write: the hole remains, and the next partial write
    /// starts from it.
    #[test]
    fn an_ambiguous_observation_still_excludes_unseen_changes() {
        let mut register = Register::new(0);
        for value in [0, 7] {
            let change = register.begin(value, A, 10, 0);
            register.acknowledge(change, 11);
        }
        let dead = Dead(Some((A, 20)));
        let seen: Vec<ChangeNo> = register
            .allowed(30, &dead)
            .into_iter()
            .filter(|(_, value)| **value == 0)
            .map(|(change, _)| change)
            .collect();
        assert_eq!(seen.len(), 2);
        register.observe(&seen, B, (30, 31), &dead);
        assert_eq!(*register.newest(), 0);
    }

    #[test]
    fn an_acknowledged_change_supersedes_earlier_ones() {
        let mut register = Register::new(0);
        let change = register.begin(1, A, 10, 0);
        assert_eq!(seen(&register, 11, &NO_DEATHS), [0, 1]);
        register.acknowledge(change, 12);
        assert_eq!(seen(&register, 11, &NO_DEATHS), [0, 1]);
        assert_eq!(seen(&register, 13, &NO_DEATHS), [1]);
    }

    #[test]
    fn a_crash_may_revert_to_the_last_durable_change() {
        let mut register = Register::new(0);
        for value in 1..=3 {
            let tick = u64::from(value) * 10;
            let change = register.begin(value, A, tick, 0);
            register.acknowledge(change, tick + 1);
            if value == 1 {
                register.harden(A, tick + 2, &NO_DEATHS);
            }
        }
        assert_eq!(seen(&register, 50, &NO_DEATHS), [3]);
        assert_eq!(seen(&register, 50, &Dead(Some((A, 40)))), [1, 2, 3]);
    }

    #[test]
    fn a_change_seen_by_another_process_survives_a_crash() {
        let mut register = Register::new(0);
        let change = register.begin(1, A, 10, 0);
        register.acknowledge(change, 11);
        register.observe(&[change], B, (12, 13), &NO_DEATHS);
        assert_eq!(seen(&register, 50, &Dead(Some((A, 40)))), [1]);
    }

    #[test]
    fn a_value_that_two_changes_make_proves_neither() {
        let mut register = Register::new(0);
        let observation = 5;
        let one = register.begin(1, A, 10, 0);
        register.acknowledge(one, 11);
        let zero = register.begin(0, A, 12, 0);
        let seen_now: Vec<ChangeNo> = register
            .allowed(observation, &NO_DEATHS)
            .into_iter()
            .filter(|(_, value)| **value == 0)
            .map(|(change, _)| change)
            .collect();
        assert!(seen_now.len() == 2 && seen_now.contains(&zero));
        register.observe(&seen_now, B, (observation, 13), &NO_DEATHS);
        assert_eq!(seen(&register, 14, &NO_DEATHS), [1, 0]);
    }

    /// A write failed for lack of space. Its process read a value that several earlier changes
    /// explain, then truncated the file: the remainder must not include the failed write.
    #[test]
    fn a_failed_change_unseen_by_its_author_did_not_happen() {
        let mut register = Register::new(0);
        let cut = register.begin(0, A, 10, 0);
        register.acknowledge(cut, 11);
        let failed = register.begin(7, A, 12, 0);
        register.doubt(failed, 13);
        assert_eq!(*register.newest(), 7);
        let zeroes = register.allowed(14, &NO_DEATHS).into_iter().filter(|(_, value)| **value == 0);
        let zeroes: Vec<ChangeNo> = zeroes.map(|(change, _)| change).collect();
        register.observe(&zeroes, A, (14, 15), &NO_DEATHS);
        assert_eq!(*register.newest(), 0);
    }

    #[test]
    fn a_change_seen_only_by_its_author_can_be_lost() {
        let mut register = Register::new(0);
        let change = register.begin(1, A, 10, 0);
        register.acknowledge(change, 11);
        register.observe(&[change], A, (12, 13), &NO_DEATHS);
        assert_eq!(seen(&register, 14, &NO_DEATHS), [1]);
        assert_eq!(seen(&register, 50, &Dead(Some((A, 40)))), [0, 1]);
    }

    #[test]
    fn a_value_seen_after_a_crash_is_permanent() {
        let mut register = Register::new(0);
        let one = register.begin(1, A, 10, 0);
        register.acknowledge(one, 11);
        let two = register.begin(2, A, 12, 0);
        register.acknowledge(two, 13);
        let dead = Dead(Some((A, 20)));
        register.observe(&[one], B, (30, 31), &dead);
        assert_eq!(seen(&register, 32, &dead), [1]);
    }

    #[test]
    fn of_two_changes_at_once_either_may_be_last() {
        let mut register = Register::new(0);
        let one = register.begin(1, A, 10, 0);
        let two = register.begin(2, B, 11, 0);
        register.acknowledge(one, 12);
        register.acknowledge(two, 13);
        assert_eq!(seen(&register, 14, &NO_DEATHS), [1, 2]);
        register.observe(&[one], B, (15, 16), &NO_DEATHS);
        assert_eq!(seen(&register, 17, &NO_DEATHS), [1]);
    }

    #[test]
    fn a_failed_change_is_ambiguous_until_observed() {
        let mut register = Register::new(0);
        let change = register.begin(1, A, 10, 0);
        register.doubt(change, 11);
        let allowed = register.allowed(12, &NO_DEATHS);
        let old = allowed[0].0;
        assert_eq!(allowed.len(), 2);
        register.observe(&[old], A, (12, 13), &NO_DEATHS);
        assert_eq!(seen(&register, 14, &NO_DEATHS), [0]);
    }

    #[test]
    fn a_lock_transfer_makes_the_older_change_durable() {
        let mut register = Register::new(0);
        let one = register.begin(1, A, 10, 0);
        register.acknowledge(one, 11);
        let two = register.begin(2, B, 12, 0);
        register.acknowledge(two, 13);
        register.lock_transferred(B, 12, &NO_DEATHS);
        assert_eq!(seen(&register, 50, &Dead(Some((B, 40)))), [1, 2]);
        assert_eq!(seen(&register, 50, &Dead(Some((A, 40)))), [2]);
    }
}
