//! Which blocks of a layer can still be read, and which it keeps once all merging is done. No I/O.
//!
//! | layer | is read at | keeps |
//! |---|---|---|
//! | a top or a snapshot | every block | all |
//! | unnamed, one child | what shows through that child | what the merge with it does not free |
//! | unnamed, several children | what shows through any of them | that |
//! | no longer referenced | nothing | nothing |
//!
//! Merges and space figures share these rules, so a figure is what a deletion then frees.

use std::collections::{BTreeMap, BTreeSet};

use lunfs_format::MapEntry;

use super::Family;
use crate::chain::lookup::blocks_below_limit;
use crate::types::FileId;

/// A map entry without its addresses.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(in crate::vdisk) struct Masks {
    pub allocated: u64,
    pub valid: u64,
    pub zeroes: u64,
}

impl Masks {
    pub fn of(entry: &MapEntry) -> Masks {
        Masks { allocated: entry.allocated(), valid: entry.mask, zeroes: entry.zeroes }
    }

    /// The allocated blocks that a fork gives up if only `needed` can be read.
    pub fn hidden(&self, needed: u64) -> u64 {
        let used = if self.valid == 0 { self.allocated } else { self.valid };
        if needed & used == 0 { self.allocated } else { self.allocated & !needed }
    }
}

/// A layer's place in the tree.
struct Shape {
    parent: Option<usize>,
    children: Vec<usize>,
    has_name: bool,
    /// It has a child of which nothing is known.
    is_open: bool,
    size: u64,
    visible: u64,
    is_thick: bool,
}

/// The result for one layer and extent.
#[derive(Clone, Copy, Default)]
struct State {
    is_referenced: bool,
    needed: u64,
    /// The blocks that survive the merges with the layers above.
    unmerged: u64,
    /// It is an unnamed fork, or will be merged into one.
    is_in_fork: bool,
}

const NAMED: State =
    State { is_referenced: true, needed: u64::MAX, unmerged: u64::MAX, is_in_fork: false };

/// A deletion of names.
pub(in crate::vdisk) struct Deletion {
    unnamed: BTreeSet<usize>,
    /// The layers that it frees altogether.
    pub freed: Vec<usize>,
    /// The others of which it may free a part.
    pub reduced: Vec<usize>,
    /// Both, top down.
    affected: Vec<usize>,
}

/// Evaluates a tree of layers, one extent at a time. Layers are addressed by their position.
pub(in crate::vdisk) struct Needs {
    /// Each after its children.
    pub layers: Vec<FileId>,
    shapes: Vec<Shape>,
    extent: u64,
    masks: Vec<Masks>,
    states: Vec<State>,
}

impl Needs {
    /// Covers the layers of a family that `is_wanted` selects.
    pub fn new(family: &Family, is_wanted: impl Fn(&FileId) -> bool) -> Needs {
        let layers: Vec<FileId> = family.top_down().into_iter().filter(is_wanted).collect();
        let position: BTreeMap<FileId, usize> = layers.iter().copied().zip(0..).collect();
        let shape = |id: &FileId| {
            let member = &family.layers[id];
            let children: Vec<usize> =
                member.children.iter().filter_map(|id| position.get(id).copied()).collect();
            Shape {
                parent: member.below().and_then(|below| position.get(&below).copied()),
                has_name: member.layer.names > 0,
                is_open: !member.has_all_children() || children.len() < member.children.len(),
                children,
                size: member.size,
                visible: member.layer.visible,
                is_thick: family.is_thick(&member.layer),
            }
        };
        let (shapes, count) = (layers.iter().map(shape).collect(), layers.len());
        let (masks, states) = (vec![Masks::default(); count], vec![State::default(); count]);
        let mut needs = Needs { layers, shapes, extent: 0, masks, states };
        needs.load(0, &[]);
        needs
    }

    /// Evaluates an extent with these entries.
    pub fn load(&mut self, extent: u64, entries: &[(usize, Masks)]) {
        self.extent = extent;
        self.masks.fill(Masks::default());
        entries.iter().for_each(|(at, masks)| self.masks[*at] = *masks);
        for at in 0..self.shapes.len() {
            self.states[at] = self.state_of(at, self.shapes[at].has_name);
        }
    }

    fn state_of(&self, at: usize, has_name: bool) -> State {
        if has_name || self.shapes[at].is_open {
            return NAMED;
        }
        let mut children =
            self.shapes[at].children.iter().copied().filter(|it| self.states[*it].is_referenced);
        let Some(first) = children.next() else { return State::default() };
        let Some(second) = children.next() else {
            let (above, needed) = (self.states[first], self.shown_through(first));
            let unmerged = above.unmerged & self.left_by(first) & !self.masks[first].allocated;
            return State { needed, unmerged, ..above };
        };
        let mut needed = self.shown_through(first) | self.shown_through(second);
        while let Some(child) = children.next().filter(|_| needed != u64::MAX) {
            needed |= self.shown_through(child);
        }
        State { needed, is_in_fork: true, ..NAMED }
    }

    /// The blocks of its backing layer that can be read through a layer.
    fn shown_through(&self, at: usize) -> u64 {
        let Masks { valid, zeroes, .. } = self.masks[at];
        self.states[at].needed
            & !(valid | zeroes)
            & blocks_below_limit(self.extent, self.shapes[at].visible)
    }

    /// The blocks of its backing layer whose space a layer has neither trimmed nor cut off.
    fn left_by(&self, at: usize) -> u64 {
        let shape = &self.shapes[at];
        let parent_size = shape.parent.map_or(0, |parent| self.shapes[parent].size);
        let trimmed = if shape.is_thick { 0 } else { self.masks[at].zeroes };
        match shape.visible < parent_size {
            true => !trimmed & blocks_below_limit(self.extent, shape.visible),
            false => !trimmed,
        }
    }

    /// The blocks of a layer that can be read.
    pub fn needed(&self, at: usize) -> u64 {
        self.states[at].needed
    }

    /// The number of blocks that a layer has allocated.
    pub fn allocated(&self, at: usize) -> u64 {
        self.masks[at].allocated.count_ones().into()
    }

    /// The number of blocks that it keeps once all merging is done.
    pub fn kept(&self, at: usize) -> u64 {
        let (masks, state) = (self.masks[at], self.states[at]);
        let hidden = if state.is_in_fork { masks.hidden(state.needed) } else { 0 };
        (masks.allocated & state.unmerged & !hidden).count_ones().into()
    }

    /// For each layer, the blocks that it would have if all below were merged into it.
    pub fn referenced(&self, masks: &mut [u64]) {
        for (at, shape) in self.shapes.iter().enumerate().rev() {
            let below = shape.parent.map_or(0, |parent| masks[parent] & self.left_by(at));
            masks[at] = self.masks[at].allocated | below;
        }
    }

    /// Prepares the question of what deleting the names of these layers frees.
    pub fn deletion(&mut self, unnamed: BTreeSet<usize>) -> Deletion {
        let mut affected = unnamed.clone();
        for at in &unnamed {
            let mut next = self.shapes[*at].parent;
            while let Some(at) =
                next.filter(|at| !self.shapes[*at].has_name && affected.insert(*at))
            {
                next = self.shapes[at].parent;
            }
        }
        let (freed, reduced) = (Vec::new(), Vec::new());
        let deletion =
            Deletion { unnamed, freed, reduced, affected: affected.into_iter().collect() };
        let is_freed = |needs: &Needs| {
            deletion.affected.iter().partition(|at| !needs.states[**at].is_referenced)
        };
        let (freed, reduced) = self.after(&deletion, is_freed);
        Deletion { freed, reduced, ..deletion }
    }

    /// Whether all children of a layer are known.
    pub fn is_closed(&self, at: usize) -> bool {
        !self.shapes[at].is_open
    }

    /// The blocks of the loaded extent that a deletion frees in the layers that it reduces.
    pub fn freed_by(&mut self, deletion: &Deletion) -> u64 {
        let kept = |needs: &Needs| deletion.reduced.iter().map(|at| needs.kept(*at)).sum::<u64>();
        match kept(self) {
            0 => 0,
            before => before.saturating_sub(self.after(deletion, kept)),
        }
    }

    fn after<T>(&mut self, deletion: &Deletion, read: impl FnOnce(&Needs) -> T) -> T {
        for at in &deletion.affected {
            self.states[*at] =
                self.state_of(*at, self.shapes[*at].has_name && !deletion.unnamed.contains(at));
        }
        let result = read(self);
        for at in &deletion.affected {
            self.states[*at] = self.state_of(*at, self.shapes[*at].has_name);
        }
        result
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_fork_gives_up_the_blocks_that_nothing_reads() {
        for (valid, needed, hidden) in [
            (0b0011, 0b1111, 0b0000),
            (0b0011, 0b0101, 0b1010),
            (0b0011, 0b1100, 0b1111),
            (0b0000, 0b1100, 0b0011),
            (0b0000, 0b0000, 0b1111),
        ] {
            assert_eq!(Masks { allocated: 0b1111, valid, zeroes: 0 }.hidden(needed), hidden);
        }
    }
}
