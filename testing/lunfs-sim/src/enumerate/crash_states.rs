//! The images that a crash may leave: all durable writes, and any legal part of the others.
//!
//! ```text
//!   submitted ---> completed ---> covered by a flush, or completed with FUA ---> durable
//!      any part of the write may survive                                        all of it
//! ```
//!
//! A host crash leaves all completed writes and any part of those in flight, which is also one of
//! the images of a power loss.

use std::rc::Rc;

use lunfs_testkit::Image;

use super::recorder::{Event, UNIT};

/// Bytes of a block of the format.
const BLOCK: usize = 4096;

/// The id of all writes of a dead host, since the next recording counts from 1 again.
const DEAD_HOST_ID: u32 = 0;

/// How far the enumeration goes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Bound {
    /// Up to this many volatile writes, every subset is tried. Beyond it: all, none, each one lost,
    /// each one kept, and each prefix.
    pub writes: u32,
    /// How writes of several logical blocks tear.
    pub tears: Tears,
}

/// How a multi-sector write tears. The other volatile writes are all kept or all lost.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Tears {
    /// Each block of 4 KiB lost, each prefix in blocks, each prefix that ends within a block.
    Each,
    /// The last logical block lost, and the second half of the write lost.
    Few,
    /// Not at all.
    None,
}

#[derive(Clone)]
struct Pending {
    id: u32,
    at: u64,
    data: Rc<[u8]>,
    durable: bool,
    whole: bool,
    is_completed: bool,
    /// Durable, but still listed because an older write overlaps it.
    is_settled: bool,
}

impl Pending {
    fn overlaps(&self, other: &Pending) -> bool {
        let end = |p: &Pending| p.at + p.data.len() as u64;
        self.at < end(other) && other.at < end(self)
    }

    fn units(&self) -> usize {
        self.data.len() / UNIT
    }
}

/// The part of a write that survives.
#[derive(Clone, Copy)]
enum Taken {
    All,
    None,
    /// Only the logical blocks `from..to` are present, or only they are missing.
    Units {
        from: usize,
        to: usize,
        present: bool,
    },
}

/// The state of the LUN between two events.
#[derive(Clone)]
pub struct CrashStates {
    durable: Image,
    pending: Vec<Pending>,
    flushes: Vec<(u32, Vec<u32>)>,
}

/// How many images there are at one point.
#[derive(Clone, Copy, Debug, Default)]
pub struct Tally {
    /// Subsets of whole writes that were visited.
    pub subsets: u64,
    /// Subsets of whole writes that were not.
    pub left_out: f64,
    /// Images with a torn write that were visited.
    pub torn: u64,
}

impl CrashStates {
    /// Starts from a fully durable image.
    pub fn at_rest(image: Image) -> CrashStates {
        CrashStates { durable: image, pending: Vec::new(), flushes: Vec::new() }
    }

    /// Applies an event; returns whether the set of possible images changed.
    pub fn step<M>(&mut self, event: &Event<M>) -> bool {
        match event {
            Event::Write { id, at, data, durable, whole } => {
                self.pending.push(Pending {
                    id: *id,
                    at: *at,
                    data: Rc::clone(data),
                    durable: *durable,
                    whole: *whole,
                    is_completed: false,
                    is_settled: false,
                });
                true
            }
            Event::Completed(id) => self.completed(*id),
            Event::Flush(id) => {
                let completed = |p: &&Pending| p.is_completed && !p.is_settled;
                let covered = self.pending.iter().filter(completed).map(|p| p.id).collect();
                self.flushes.push((*id, covered));
                false
            }
            Event::Flushed(id) => self.flushed(*id),
            Event::Marker(_) => false,
        }
    }

    fn completed(&mut self, id: u32) -> bool {
        let Some(write) = self.pending.iter_mut().find(|p| p.id == id) else { return false };
        write.is_completed = true;
        write.is_settled |= write.durable;
        let is_settled = write.is_settled;
        self.drain();
        is_settled
    }

    fn flushed(&mut self, id: u32) -> bool {
        let Some(index) = self.flushes.iter().position(|(flush, _)| *flush == id) else {
            return false;
        };
        let (_, covered) = self.flushes.remove(index);
        let mut changes = false;
        for write in &mut self.pending {
            if covered.contains(&write.id) && !write.is_settled {
                write.is_settled = true;
                changes = true;
            }
        }
        self.drain();
        changes
    }

    /// Moves settled writes into the durable image, unless an older pending write overlaps them.
    fn drain(&mut self) {
        let mut index = 0;
        while index < self.pending.len() {
            let (older, rest) = self.pending.split_at(index);
            let write = &rest[0];
            if write.is_settled && !older.iter().any(|p| p.overlaps(write)) {
                let write = self.pending.remove(index);
                self.durable.write(write.at, &write.data);
            } else {
                index += 1;
            }
        }
    }

    /// The state after a host crash without power loss, and the visible image. Writes in flight all
    /// land or are all lost; unflushed writes stay volatile.
    pub fn killed(&self, lands: bool) -> (CrashStates, Image) {
        let mut after = self.clone();
        after.flushes.clear();
        if !lands {
            after.pending.retain(|p| p.is_completed);
        }
        let mut visible = after.durable.clone();
        for write in &mut after.pending {
            write.id = DEAD_HOST_ID;
            write.is_completed = true;
            // A compare-and-write that landed is durable before any host acts on it.
            write.is_settled |= write.whole;
            visible.write(write.at, &write.data);
        }
        after.drain();
        (after, visible)
    }

    /// Writes that may still be lost.
    pub fn open(&self) -> usize {
        self.pending.iter().filter(|p| !p.is_settled).count()
    }

    /// Visits every image that a crash may leave here, within the bound.
    pub fn each_image(&self, bound: Bound, mut visit: impl FnMut(Image)) -> Tally {
        let open: Vec<usize> =
            (0..self.pending.len()).filter(|i| !self.pending[*i].is_settled).collect();
        let mut tally = Tally::default();
        for kept in subsets(&open, bound.writes) {
            tally.subsets += 1;
            let taken = |index: usize| match kept.contains(&index) {
                true => Taken::All,
                false => Taken::None,
            };
            visit(self.image(taken));
        }
        let all = 2f64.powi(i32::try_from(open.len()).unwrap_or(i32::MAX));
        tally.left_out = (all - tally.subsets as f64).max(0.0);
        for &torn in &open {
            let write = &self.pending[torn];
            if write.whole || write.units() < 2 {
                continue;
            }
            for tear in tears(write.units(), bound.tears) {
                for others in [Taken::None, Taken::All] {
                    tally.torn += 1;
                    visit(self.image(|index| if index == torn { tear } else { others }));
                }
            }
        }
        tally
    }

    fn image(&self, taken: impl Fn(usize) -> Taken) -> Image {
        let mut image = self.durable.clone();
        for (index, write) in self.pending.iter().enumerate() {
            let taken = if write.is_settled { Taken::All } else { taken(index) };
            apply(&mut image, write, taken);
        }
        image
    }
}

fn apply(image: &mut Image, write: &Pending, taken: Taken) {
    let mut put = |from: usize, to: usize| {
        image.write(write.at + (from * UNIT) as u64, &write.data[from * UNIT..to * UNIT]);
    };
    match taken {
        Taken::None => {}
        Taken::All => put(0, write.units()),
        Taken::Units { from, to, present: true } => put(from, to),
        Taken::Units { from, to, present: false } => {
            put(0, from);
            put(to, write.units());
        }
    }
}

/// All subsets, or the sample that `Bound::writes` describes.
fn subsets(open: &[usize], whole_up_to: u32) -> Vec<Vec<usize>> {
    if open.len() <= whole_up_to as usize {
        return (0..1_u32 << open.len())
            .map(|bits| {
                let kept = |i: &usize| bits & (1 << i) != 0;
                (0..open.len()).filter(kept).map(|i| open[i]).collect()
            })
            .collect();
    }
    let mut some = vec![Vec::new(), open.to_vec()];
    for (index, &write) in open.iter().enumerate() {
        some.push(open.iter().copied().filter(|&other| other != write).collect());
        some.push(vec![write]);
        some.push(open[..index].to_vec());
    }
    some.sort();
    some.dedup();
    some
}

fn tears(units: usize, how: Tears) -> Vec<Taken> {
    let per_block = BLOCK / UNIT;
    let prefix = |to: usize| Taken::Units { from: 0, to, present: true };
    let lost = |from: usize, to: usize| Taken::Units { from, to, present: false };
    match how {
        Tears::None => Vec::new(),
        Tears::Few => {
            vec![prefix(units - 1), prefix((units / 2).max(1))]
        }
        Tears::Each => {
            let blocks = (0..units).step_by(per_block);
            let cut_within = |from: usize| prefix((from + per_block / 2 + 1).min(units - 1));
            blocks
                .flat_map(|from| {
                    let to = (from + per_block).min(units);
                    let whole = (from > 0).then(|| prefix(from));
                    [Some(lost(from, to)), Some(cut_within(from)), whole]
                })
                .flatten()
                .collect()
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    const ALL: Bound = Bound { writes: 8, tears: Tears::None };

    fn write(id: u32, unit: u64, value: u8, durable: bool) -> Event<()> {
        let data = Rc::from(vec![value; UNIT]);
        Event::Write { id, at: unit * UNIT as u64, data, durable, whole: false }
    }

    fn after(events: &[Event<()>], bound: Bound) -> BTreeSet<Vec<u8>> {
        let mut start = Image::used(4096);
        start.write(0, &[0; 4096]);
        let mut crash_states = CrashStates::at_rest(start);
        for event in events {
            crash_states.step(event);
        }
        let mut listing = BTreeSet::new();
        crash_states.each_image(bound, |image| {
            listing.insert(image.read(0, 4096).chunks(UNIT).map(|unit| unit[0]).collect());
        });
        listing
    }

    #[test]
    fn unflushed_writes_survive_in_every_combination() {
        let events = [write(1, 0, 1, false), Event::Completed(1), write(2, 1, 2, false)];
        let listing: Vec<_> =
            after(&events, ALL).into_iter().map(|units| (units[0], units[1])).collect();
        assert_eq!(listing, [(0, 0), (0, 2), (1, 0), (1, 2)]);
    }

    #[test]
    fn a_flush_covers_writes_completed_before_its_submission() {
        let events = [
            write(1, 0, 1, false),
            Event::Completed(1),
            write(2, 1, 2, false),
            Event::Flush(3),
            Event::Completed(2),
            Event::Flushed(3),
        ];
        let listing: Vec<_> =
            after(&events, ALL).into_iter().map(|units| (units[0], units[1])).collect();
        assert_eq!(listing, [(1, 0), (1, 2)]);
    }

    #[test]
    fn fua_is_durable_only_on_completion() {
        let before = after(&[write(1, 0, 1, true)], ALL);
        assert_eq!(before.len(), 2);
        let completed = after(&[write(1, 0, 1, true), Event::Completed(1)], ALL);
        assert_eq!(completed.len(), 1);
    }

    #[test]
    fn a_durable_write_hides_an_older_volatile_one() {
        let events = [write(1, 0, 1, false), write(2, 0, 2, true), Event::Completed(2)];
        let listing: Vec<_> = after(&events, ALL).into_iter().map(|units| units[0]).collect();
        assert_eq!(listing, [2]);
    }

    #[test]
    fn beyond_the_bound_each_write_is_lost_and_kept_alone() {
        let events: Vec<_> = (0..6).map(|i| write(i, i.into(), 1, false)).collect();
        let few = Bound { writes: 2, tears: Tears::None };
        let listing = after(&events, few);
        // None, all, six with one lost, six with one kept, and three further prefixes.
        assert_eq!(listing.len(), 1 + 1 + 6 + 6 + 3);
        assert_eq!(after(&events, ALL).len(), 64);
    }

    #[test]
    fn completed_writes_of_a_killed_host_are_visible_but_volatile() {
        let mut crash_states = CrashStates::at_rest(Image::used(4096));
        crash_states.step(&write(1, 0, 1, false));
        crash_states.step(&Event::<()>::Completed(1));
        crash_states.step(&write(2, 1, 2, false));
        let (after, visible) = crash_states.killed(false);
        assert_eq!(visible.read(0, UNIT), [1; UNIT]);
        assert_ne!(visible.read(512, UNIT), [2; UNIT]);
        assert_eq!(after.each_image(ALL, drop).subsets, 2);
        let (_, visible) = crash_states.killed(true);
        assert_eq!(visible.read(512, UNIT), [2; UNIT]);
        // The next host's ids start again.
        let (mut after, _) = crash_states.killed(false);
        after.step(&write(1, 2, 3, true));
        after.step(&Event::<()>::Completed(1));
        assert_eq!(after.open(), 1);
        after.step(&Event::<()>::Flush(2));
        after.step(&Event::<()>::Flushed(2));
        assert_eq!(after.open(), 0);
    }
}
