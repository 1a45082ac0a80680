//! Turns readings of the board into the groups that a host must read again. No I/O.
//!
//! ```text
//!  Following --a host runs without an entry--> Blind --it has ended--> all groups are stale
//! ```
//!
//! Invariant: unless the follower is blind, each group that has changed since it was last taken
//! is stale, once its change is announced or its host's incarnation has ended.

use std::ops::Range;

use lunfs_format::{BoardCursor, BoardEntry, Incarnation};

/// What a heartbeat says about its slot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SlotUse {
    /// All earlier incarnations have ended.
    pub incarnation: Incarnation,
    /// Its host has joined, and is not recovered yet.
    pub is_active: bool,
}

/// One host's position on the board.
#[derive(Clone, Debug, Default)]
pub struct Follower {
    cursors: Vec<BoardCursor>,
    /// Disjoint, in descending order.
    stale: Vec<Range<u64>>,
    is_blind: bool,
    /// Some changes were not announced.
    has_gap: bool,
}

impl Follower {
    /// Continues from the cursors of another host.
    pub fn at(cursors: Vec<BoardCursor>) -> Follower {
        Follower { cursors, ..Follower::default() }
    }

    /// Applies a reading. The slots were read before the entries, and both are indexed by slot.
    pub fn follow(&mut self, slots: &[Option<SlotUse>], entries: &[Option<BoardEntry>]) {
        let known = entries.iter().rposition(Option::is_some).map_or(0, |last| last + 1);
        let unused = BoardCursor { next: Incarnation(1), ..BoardCursor::default() };
        self.cursors.resize(self.cursors.len().max(slots.len()).max(known), unused);
        self.is_blind = false;
        let mut changed = Vec::new();
        for (index, cursor) in self.cursors.iter_mut().enumerate() {
            let entry = entries.get(index).and_then(Option::as_ref);
            if let Some(entry) = entry {
                let (is_seamless, after) = advance(cursor, entry);
                let new = entry.ranges.iter().filter(|range| range.sequence > after);
                changed.extend(new.map(|range| range.first.into()..range.end.into()));
                self.has_gap |= !is_seamless;
            }
            if let Some(slot) = slots.get(index).copied().flatten() {
                self.has_gap |= slot.incarnation > cursor.next;
                if entry.is_none() && !slot.is_active {
                    // A crash has torn the entry, and no host is left to write it again.
                    self.has_gap |= std::mem::take(&mut cursor.first_incarnation).0 > 0;
                }
                cursor.next = cursor.next.max(slot.incarnation);
                self.is_blind |=
                    slot.is_active && entry.is_none_or(|it| it.incarnation < slot.incarnation);
            }
        }
        // Not while another such host runs: an upgrade of all hosts costs one reading.
        if self.has_gap && !self.is_blind {
            changed.push(0..u64::MAX);
            self.has_gap = false;
        }
        self.mark(changed);
    }

    /// Makes groups stale.
    pub fn mark(&mut self, groups: impl IntoIterator<Item = Range<u64>>) {
        self.stale.extend(groups.into_iter().filter(|range| !range.is_empty()));
        self.stale.sort_unstable_by_key(|range| range.start);
        self.stale.dedup_by(|next, last| {
            let touches = next.start <= last.end;
            last.end = if touches { last.end.max(next.end) } else { last.end };
            touches
        });
        self.stale.reverse();
    }

    /// Forgets the stale groups from `limit` on, which are not initialised.
    pub fn clip(&mut self, limit: u64) {
        self.stale.iter_mut().for_each(|range| range.end = range.end.min(limit));
        self.stale.retain(|range| !range.is_empty());
    }

    /// The stale groups, in ascending order.
    pub fn stale(&self) -> impl Iterator<Item = u64> {
        self.stale.iter().rev().cloned().flatten()
    }

    /// The same as ranges.
    pub fn stale_ranges(&self) -> &[Range<u64>] {
        &self.stale
    }

    /// Their number.
    pub fn stale_count(&self) -> u64 {
        self.stale.iter().map(|range| range.end - range.start).sum()
    }

    /// Notes that the stale groups below `end` have been read.
    pub fn note_read(&mut self, end: u64) {
        while self.stale.pop_if(|range| range.end <= end).is_some() {}
        if let Some(range) = self.stale.last_mut() {
            range.start = range.start.max(end);
        }
    }

    /// Whether a host may be changing groups without announcing them.
    pub fn is_blind(&self) -> bool {
        self.is_blind
    }

    /// By slot.
    pub fn cursors(&self) -> &[BoardCursor] {
        &self.cursors
    }
}

/// Moves a cursor past an entry. Returns whether no announcement lies between them, and the
/// sequence up to which the entry was known.
fn advance(cursor: &mut BoardCursor, entry: &BoardEntry) -> (bool, u64) {
    let BoardEntry { incarnation, first_incarnation, sequence, .. } = *entry;
    let next = cursor.next.max(Incarnation(incarnation.0.saturating_add(1)));
    let old = std::mem::replace(cursor, BoardCursor { next, first_incarnation, sequence });
    match old.first_incarnation {
        // Its writer repeats what a power loss has taken.
        same if same == first_incarnation => (true, old.sequence.min(sequence)),
        Incarnation(0) => (first_incarnation <= old.next, 0),
        _ => (false, 0),
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::super::ranges::{add, continued};
    use super::*;

    const GROUPS: u64 = 4000;

    /// A slot whose hosts come and go.
    #[derive(Clone)]
    struct Slot {
        now: SlotUse,
        is_older: bool,
        entry: Option<BoardEntry>,
    }

    fn unused() -> Slot {
        let now = SlotUse { incarnation: Incarnation(1), is_active: false };
        Slot { now, is_older: false, entry: None }
    }

    impl Slot {
        fn join(&mut self, is_older: bool) {
            (self.now.is_active, self.is_older) = (true, is_older);
            if !is_older {
                self.entry = Some(continued(self.entry.take(), self.now.incarnation));
            }
        }

        fn change(&mut self, groups: &BTreeSet<u32>) {
            self.entry.iter_mut().filter(|_| !self.is_older).for_each(|it| add(it, groups));
        }

        fn end(&mut self) {
            let incarnation = Incarnation(self.now.incarnation.0 + 1);
            self.now = SlotUse { incarnation, is_active: false };
        }
    }

    fn read(follower: &mut Follower, slots: &[Slot]) -> Vec<u64> {
        let uses: Vec<_> = slots.iter().map(|it| Some(it.now)).collect();
        follower.follow(&uses, &slots.iter().map(|it| it.entry.clone()).collect::<Vec<_>>());
        follower.clip(GROUPS);
        let stale = follower.stale().collect();
        follower.note_read(GROUPS);
        stale
    }

    /// Hosts of both versions come and go, entries are torn, and a follower reads at any time or is
    /// replaced by one that has only its cursors.
    #[test]
    fn no_order_of_events_hides_a_change_from_a_follower_that_is_not_blind() {
        for seed in 1..=24_u64 {
            let mut random = fastrand::Rng::with_seed(seed);
            let (mut slots, mut follower) = (vec![unused(); 3], Follower::default());
            let mut unread = BTreeSet::new();
            for _ in 0..200 {
                let slot = &mut slots[random.usize(..3)];
                match (random.u64(..10), slot.now.is_active) {
                    (0..=5, false) => slot.join(random.u64(..8) == 0),
                    (0..=4, true) => {
                        let groups =
                            (0..=random.u64(..60)).map(|_| random.u64(..GROUPS) as u32).collect();
                        slot.change(&groups);
                        unread.extend(groups);
                    }
                    (5, true) => {
                        slot.entry =
                            slot.entry.take().filter(|_| slot.is_older || random.u64(..8) > 0);
                        slot.end();
                    }
                    _ => {
                        for group in read(&mut follower, &slots) {
                            unread.remove(&(group as u32));
                        }
                        if !follower.is_blind() {
                            assert!(unread.is_empty(), "seed {seed}");
                            follower = Follower::at(follower.cursors().to_vec());
                        }
                    }
                }
            }
        }
    }

    #[test]
    fn a_remount_costs_nothing_and_an_upgrade_of_all_hosts_one_reading() {
        let (mut slots, mut follower) = (vec![unused(); 2], Follower::default());
        slots.iter_mut().for_each(|slot| slot.join(true));
        for (index, expected) in [(0, 0), (1, GROUPS as usize), (0, 0)] {
            slots[index].end();
            slots[index].join(false);
            assert_eq!(read(&mut follower, &slots).len(), expected);
        }
        slots[1].change(&[5, 6].into());
        slots[1].end();
        slots[1].join(false);
        assert_eq!(read(&mut follower, &slots), [5, 6]);
    }
}
