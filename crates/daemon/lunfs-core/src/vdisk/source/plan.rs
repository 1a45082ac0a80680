//! Decides which piece of a source is fetched next. No I/O and no clock.
//!
//! | order | pieces | in flight |
//! |---|---|---|
//! | 1 | those that tasks wait for | up to `MISSES_MAX` |
//! | 2 | hints: what follows a stream of misses, then the boot trace | up to `HINTS_MAX` in all |
//! | 3 | the sweep: all others, ascending, while no task waits | as many as arrive promptly |

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Range;
use std::time::Duration;

use crate::env::Instant;

const MISSES_MAX: usize = 16;
const HINTS_MAX: usize = 4;
const WINDOW: Range<usize> = 2..16;
/// Pieces that are read ahead of a stream.
const AHEAD_MAX: u64 = 8;
/// The sweep rests for this long after a miss.
const QUIET: Duration = Duration::from_millis(200);
/// A miss may queue behind the sweep for this long, or for twice the fastest answer.
const PROMPT: Duration = Duration::from_millis(250);
/// After a failure, only other missed pieces are fetched for this long.
pub(super) const RETRY: Duration = Duration::from_secs(2);

/// Disjoint ranges of pieces, by their start.
#[derive(Clone, Debug, Default)]
pub(super) struct Pieces(BTreeMap<u64, u64>);

impl Pieces {
    pub fn add(&mut self, Range { mut start, mut end }: Range<u64>) {
        while let Some((&from, &to)) = self.0.range(..=end).next_back().filter(|it| *it.1 >= start)
        {
            self.0.remove(&from);
            (start, end) = (start.min(from), end.max(to));
        }
        self.0.insert(start, end);
    }

    /// The first piece from this one on that is not among them.
    pub fn gap_from(&self, piece: u64) -> u64 {
        self.0.range(..=piece).next_back().map_or(piece, |(_, end)| piece.max(*end))
    }

    pub fn iter(&self) -> impl Iterator<Item = u64> {
        self.0.iter().flat_map(|(start, end)| *start..*end)
    }

    pub fn count(&self) -> u64 {
        self.0.iter().map(|(start, end)| end - start).sum()
    }
}

/// The state of one disk's pieces.
#[derive(Default)]
pub(super) struct Plan {
    /// The pieces of the source.
    count: u64,
    /// Those that are stored, or known to be zeroes.
    pub resolved: Pieces,
    /// Those that are fetched, and not stored yet.
    pub unstored: BTreeSet<u64>,
    /// With the start of each fetch.
    pub in_flight: BTreeMap<u64, Instant>,
    /// With the time of each retry.
    failed: BTreeMap<u64, Instant>,
    hints: VecDeque<u64>,
    /// A miss of one of these continues a stream.
    stream: Range<u64>,
    cursor: u64,
    window: usize,
    fastest: Option<Duration>,
    /// No hint, and no piece of the sweep, is fetched before these times.
    hints_from: Instant,
    sweep_from: Instant,
}

impl Plan {
    pub fn new(count: u64) -> Plan {
        Plan { count, window: WINDOW.start, ..Plan::default() }
    }

    pub fn add_trace(&mut self, trace: impl Iterator<Item = u64>) {
        self.hints.extend(trace);
    }

    /// Whether every piece is resolved or fetched.
    pub fn has_all(&self) -> bool {
        self.resolved.count() + self.unstored.len() as u64 >= self.count
    }

    fn may_fetch(&self, piece: u64, now: Instant) -> bool {
        !self.in_flight.contains_key(&piece) && self.failed.get(&piece).is_none_or(|at| *at <= now)
    }

    fn is_due(&self, piece: u64, now: Instant) -> bool {
        let is_here = self.resolved.gap_from(piece) > piece || self.unstored.contains(&piece);
        piece < self.count && !is_here && self.may_fetch(piece, now)
    }

    /// Begins the next piece that a task waits for, or else the next hint.
    pub fn begin_urgent(&mut self, wanted: &[u64], has_room: bool, now: Instant) -> Option<u64> {
        if !wanted.is_empty() {
            (self.window, self.sweep_from) = (WINDOW.start, self.sweep_from.max(now + QUIET));
        }
        let missed = wanted.iter().copied().find(|piece| self.may_fetch(*piece, now));
        let piece = match missed.filter(|_| self.in_flight.len() < MISSES_MAX + WINDOW.end) {
            Some(piece) => self.note_miss(piece),
            None if has_room && self.in_flight.len() < HINTS_MAX && now >= self.hints_from => {
                loop {
                    let hint = self.hints.pop_front()?;
                    if self.is_due(hint, now) {
                        break hint;
                    }
                }
            }
            None => return None,
        };
        self.in_flight.insert(piece, now);
        Some(piece)
    }

    fn note_miss(&mut self, piece: u64) -> u64 {
        let len = self.stream.end - self.stream.start;
        let ahead = if self.stream.contains(&piece) { AHEAD_MAX.min(2 * len) } else { 0 };
        (piece + 1..=piece + ahead).rev().for_each(|next| self.hints.push_front(next));
        self.stream = piece + 1..piece + 2 + ahead;
        piece
    }

    /// The next piece of the sweep, if one may begin. Failed ones are left for its next pass.
    pub fn next_of_sweep(&self, now: Instant) -> Option<u64> {
        if now < self.sweep_from || !self.hints.is_empty() || self.in_flight.len() >= self.window {
            return None;
        }
        let gaps = |from| {
            let first = Some(self.resolved.gap_from(from));
            let all = std::iter::successors(first, |it| Some(self.resolved.gap_from(it + 1)));
            all.take_while(|piece| *piece < self.count)
        };
        gaps(self.cursor).chain(gaps(0)).find(|piece| self.is_due(*piece, now))
    }

    pub fn begin_sweep(&mut self, now: Instant) -> Option<u64> {
        let piece = self.next_of_sweep(now)?;
        self.in_flight.insert(piece, now);
        self.cursor = piece + 1;
        Some(piece)
    }

    /// A piece has arrived.
    pub fn end(&mut self, piece: u64, now: Instant) {
        let Some(took) = self.in_flight.remove(&piece).map(|began| now.since(began)) else {
            return;
        };
        let fastest = *self.fastest.insert(self.fastest.map_or(took, |it| it.min(took)));
        self.window = match took <= PROMPT.max(2 * fastest) {
            true => WINDOW.end.min(self.window + 1),
            false => WINDOW.start.max(self.window - 1),
        };
        self.failed.remove(&piece);
    }

    pub fn fail(&mut self, piece: u64, now: Instant) {
        self.in_flight.remove(&piece);
        self.failed.retain(|_, at| *at > now);
        self.failed.insert(piece, now + RETRY);
        self.pause(now);
    }

    /// Leaves only misses for a while.
    pub fn pause(&mut self, now: Instant) {
        (self.window, self.hints_from, self.sweep_from) = (WINDOW.start, now + RETRY, now + RETRY);
    }
}

#[cfg(test)]
mod tests {
    use std::iter::from_fn;

    use super::*;

    fn at(ms: u64) -> Instant {
        Instant(0) + Duration::from_millis(ms)
    }

    fn urgent(plan: &mut Plan, wanted: &[u64], ms: u64) -> Vec<u64> {
        from_fn(|| plan.begin_urgent(wanted, true, at(ms))).collect()
    }

    fn sweep(plan: &mut Plan, ms: u64) -> Vec<u64> {
        from_fn(|| plan.begin_sweep(at(ms))).collect()
    }

    fn arrive(plan: &mut Plan, ms: u64) {
        for piece in Vec::from_iter(plan.in_flight.keys().copied()) {
            plan.end(piece, at(ms));
            plan.resolved.add(piece..piece + 1);
        }
    }

    #[test]
    fn ranges_join_only_where_they_touch() {
        let mut all = Pieces::default();
        [4..6, 0..1, 7..9, 2..4, 6..7].into_iter().for_each(|range| all.add(range));
        assert_eq!([0, 1, 2, 8, 9].map(|piece| all.gap_from(piece)), [1, 1, 9, 9, 9]);
        assert_eq!(all.count(), 8);
    }

    #[test]
    fn misses_precede_the_trace_and_that_the_sweep() {
        let mut plan = Plan::new(100);
        plan.resolved.add(1..3);
        plan.add_trace([50, 2, 100, 9, 70, 71].into_iter());
        assert_eq!(
            (urgent(&mut plan, &[9, 1], 0), sweep(&mut plan, 0)),
            (vec![9, 1, 50, 70], vec![])
        );
        arrive(&mut plan, 10);
        assert_eq!(plan.begin_urgent(&[], false, at(10)), None);
        assert_eq!((urgent(&mut plan, &[], 10), sweep(&mut plan, 199)), (vec![71], vec![]));
        assert_eq!(sweep(&mut plan, 200), [0, 3, 4, 5, 6]);
    }

    #[test]
    fn only_a_stream_of_misses_is_read_ahead() {
        let mut plan = Plan::new(100);
        for (missed, fetched) in
            [(7, vec![7]), (20, vec![20]), (21, vec![21, 22, 23]), (24, vec![24, 25, 26, 27])]
        {
            assert_eq!(urgent(&mut plan, &[missed], 0), fetched);
            arrive(&mut plan, 0);
        }
    }

    #[test]
    fn the_sweep_narrows_on_a_slow_link_and_at_a_miss() {
        let (mut plan, mut now) = (Plan::new(1000), 0);
        let sizes = [1, 1, 1, 1, 300, 300].map(|took| {
            let size = sweep(&mut plan, now).len();
            now += took;
            arrive(&mut plan, now);
            size
        });
        assert_eq!(sizes, [2, 4, 8, 16, 16, 2]);
    }

    #[test]
    fn a_failed_piece_waits_and_does_not_hold_up_the_others() {
        let mut plan = Plan::new(4);
        assert_eq!(sweep(&mut plan, 0), [0, 1]);
        plan.fail(0, at(0));
        arrive(&mut plan, 0);
        assert_eq!((urgent(&mut plan, &[0], 1799), sweep(&mut plan, 1999)), (vec![], vec![]));
        assert_eq!((sweep(&mut plan, 2000), plan.has_all()), (vec![2, 3], false));
        arrive(&mut plan, 2000);
        assert_eq!(sweep(&mut plan, 2000), [0]);
    }
}
