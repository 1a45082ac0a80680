//! The record of a pool, of which each member has a copy (docs/reference/format.md#pools). No I/O.
//!
//! A change locks and reads all members, and then writes their copies one by one. Readers take the
//! newest copy that they reach, so the first write commits it.
//!
//! Invariants, unless a member is removed by force:
//! - A reader that reaches all members of a record, and finds no newer one there, has the newest.
//! - A volume is a member of one pool at most.

use lunfs_api::record::Object;
use lunfs_rules::Stored;
use serde::{Deserialize, Serialize};

/// The name of the record's file.
pub const FILE: &str = "members";

/// A pool.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Record {
    /// Its random identity.
    pub id: String,
    /// Its name.
    pub name: String,
    /// Counts its changes. 0 reserves a volume that is about to join.
    pub generation: u64,
    /// The volumes that were removed by force, in that order.
    pub lost: Vec<String>,
    /// Its members, oldest first. A dissolved pool has none.
    pub members: Vec<Entry>,
    /// For each mount point that a member has left, the first such member.
    pub former: Vec<Entry>,
    /// Keys of a later version.
    #[serde(flatten)]
    pub unknown: Object,
}

/// A volume in a record.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Entry {
    /// Its identity.
    pub volume: String,
    /// Its mount point.
    pub point: String,
    /// It gets no new files, and its own move away.
    pub is_draining: bool,
}

/// The record as one volume stores it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Label {
    /// The identity of that volume. A resignatured copy has another one, and so no label.
    pub volume: String,
    /// The record.
    pub pool: Record,
}

impl Stored for Label {
    const KIND: &str = "pool";
}

impl Label {
    /// Whether its volume is a member, or may have become one. Otherwise that has left.
    pub fn is_binding(&self) -> bool {
        self.pool.generation == 0 || self.pool.has(&self.volume)
    }
}

impl Record {
    /// Whether a volume is a member.
    pub fn has(&self, volume: &str) -> bool {
        self.members.iter().any(|entry| entry.volume == volume)
    }

    /// A lost member may have changes that no other has seen, so a removal by force outranks any
    /// generation.
    fn rank(&self) -> (usize, u64) {
        (self.lost.len(), self.generation)
    }

    /// Whether this is `other`, or replaces it.
    pub(super) fn follows(&self, other: &Record) -> bool {
        self == other || (self.lost.starts_with(&other.lost) && self.rank() > other.rank())
    }

    /// The record after a change.
    pub(super) fn next(&self, change: impl FnOnce(&mut Record)) -> Record {
        let mut new = self.clone();
        change(&mut new);
        new.generation += u64::from(new != *self);
        new
    }

    /// Removes a member, and keeps its mount point.
    pub(super) fn remove(&mut self, volume: &str, is_forced: bool) {
        let Some(at) = self.members.iter().position(|entry| entry.volume == volume) else { return };
        let entry = Entry { is_draining: false, ..self.members.remove(at) };
        self.lost.extend(is_forced.then(|| volume.into()));
        if self.former.iter().all(|former| former.point != entry.point) {
            self.former.push(entry);
        }
    }
}

/// The newest of the copies of one pool, and whether another contradicts it.
pub(super) fn newest<'r>(copies: &[&'r Record]) -> Option<(&'r Record, bool)> {
    let best = *copies.iter().max_by_key(|copy| copy.rank())?;
    Some((best, !copies.iter().all(|copy| best.follows(copy))))
}

/// The writes that lead from `old` to `new`, in order. `leaving`: the reachable volumes that are no
/// members afterwards.
pub(super) fn writes(old: &Record, new: &Record, leaving: &[String]) -> Vec<Label> {
    let label =
        |volume: &String, pool: &Record| Label { volume: volume.clone(), pool: pool.clone() };
    let (staying, joining): (Vec<_>, Vec<_>) =
        new.members.iter().map(|entry| &entry.volume).partition(|volume| old.has(volume));
    let reserved = Record { id: new.id.clone(), name: new.name.clone(), ..Record::default() };
    // First: after a crash that follows the commit, another pool could take the new member. The
    // one write that founds a pool needs no reservation.
    let reservations =
        joining.iter().filter(|_| old.generation > 0).map(|volume| label(volume, &reserved));
    // An old member commits: after a crash, a reader of `old` would not look at a new one. A
    // leaving one comes last, since its label frees it for other pools.
    let copies = staying.into_iter().chain(joining.clone()).chain(leaving);
    reservations.chain(copies.map(|volume| label(volume, new))).collect()
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};

    use super::*;

    const VOLUMES: [&str; 3] = ["a", "b", "c"];

    /// The labels, and the last record of each pool that has reached any volume.
    #[derive(Clone, Debug, Default)]
    struct World {
        labels: BTreeMap<String, Label>,
        truth: BTreeMap<String, Record>,
    }

    fn entry(volume: &str) -> Entry {
        Entry { volume: volume.into(), point: format!("/{volume}"), is_draining: false }
    }

    fn subsets() -> impl Iterator<Item = Vec<&'static str>> {
        (1..8).map(|bits| (0..3).filter(|at| bits >> at & 1 == 1).map(|at| VOLUMES[at]).collect())
    }

    impl World {
        fn view(&self, pool: &str, reached: &[&str]) -> Option<(Record, bool)> {
            let labels = reached.iter().filter_map(|volume| self.labels.get(*volume));
            let copies =
                Vec::from_iter(labels.map(|label| &label.pool).filter(|copy| copy.id == pool));
            newest(&copies).map(|(record, is_split)| (record.clone(), is_split))
        }

        /// As in `survey`, a member that another pool has bound is out of reach.
        fn reaches(&self, record: &Record, reached: &[&str]) -> bool {
            let is_own = |label: &Label| label.pool.id == record.id;
            let mut members = record.members.iter();
            members.all(|entry| {
                reached.contains(&&*entry.volume) && is_own(&self.labels[&entry.volume])
            })
        }

        /// The writes of each command that a machine with these mounts would admit.
        fn commands(&self, pool: &str, reached: &[&str]) -> Vec<Vec<Label>> {
            let founded = Record { id: pool.into(), ..Record::default() };
            let old = match self.view(pool, reached) {
                Some((record, _))
                    if !record.members.is_empty() && self.reaches(&record, reached) =>
                {
                    record
                }
                None if !self.truth.contains_key(pool) => founded,
                _ => return Vec::new(),
            };
            assert!(old.generation == 0 || old == self.truth[pool], "{reached:?} of {self:#?}");
            let mut all = Vec::new();
            for volume in reached {
                let bound = self.labels.get(*volume).filter(|label| label.is_binding());
                if !old.has(volume) && bound.is_none_or(|label| label.pool.id == pool) {
                    all.push(writes(&old, &old.next(|new| new.members.push(entry(volume))), &[]));
                }
                if bound.is_some_and(|label| label.pool.id == pool) {
                    let new = old.next(|new| new.remove(volume, false));
                    all.push(writes(&old, &new, &[(*volume).into()]));
                }
            }
            all
        }

        /// The world after each write.
        fn crashes(&self, writes: Vec<Label>) -> Vec<World> {
            let mut world = self.clone();
            let apply = |label: Label| {
                if label.pool.generation > 0 {
                    world.truth.insert(label.pool.id.clone(), label.pool.clone());
                }
                world.labels.insert(label.volume.clone(), label);
                world.clone()
            };
            writes.into_iter().map(apply).collect()
        }

        /// The loss of any member leaves a record that outranks all others, whenever it returns.
        fn check_losses(&self, truth: &Record) {
            for lost in &truth.members {
                let reached =
                    Vec::from_iter(VOLUMES.into_iter().filter(|volume| *volume != lost.volume));
                let Some((old, _)) = self.view(&truth.id, &reached) else { continue };
                let new = old.next(|new| new.remove(&lost.volume, true));
                if new != old && self.reaches(&new, &reached) {
                    for world in self.crashes(writes(&old, &new, &[])) {
                        assert_eq!(world.view(&truth.id, &VOLUMES), Some((new.clone(), false)));
                    }
                }
            }
        }
    }

    /// Commands that share a volume exclude each other by its lock, and others commute. So
    /// sequences cover concurrent ones.
    #[test]
    fn any_commands_of_two_pools_with_any_mounts_may_be_killed_after_any_write() {
        let (mut worlds, mut seen) = (vec![World::default()], BTreeSet::new());
        for _ in 0..6 {
            for world in std::mem::take(&mut worlds) {
                for volume in VOLUMES {
                    assert!(world.truth.values().filter(|record| record.has(volume)).count() < 2);
                }
                world.truth.values().for_each(|record| world.check_losses(record));
                let commands =
                    subsets().flat_map(|reached| ["p", "q"].map(|id| world.commands(id, &reached)));
                let next = commands.flatten().flat_map(|writes| world.crashes(writes));
                worlds.extend(next.filter(|world| seen.insert(format!("{world:?}"))));
            }
        }
        assert!(seen.len() > 5000, "{}", seen.len());
    }

    #[test]
    fn members_that_have_removed_each_other_by_force_are_split() {
        let both = Record::default().next(|new| new.members = vec![entry("a"), entry("b")]);
        let [a, b] = ["b", "a"].map(|other| both.next(|new| new.remove(other, true)));
        let later = a.next(|new| new.members.push(entry("c")));
        assert_eq!(newest(&[&both, &later, &a]), Some((&later, false)));
        assert_eq!(newest(&[&later, &b]), Some((&later, true)));
    }
}
