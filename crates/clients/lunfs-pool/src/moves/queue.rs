//! The planned moves from one member, in a record on that member (docs/format.md#pools).
//!
//! An entry is only an order: its worker takes the state of the move from the files. So an entry
//! may be outdated or repeated.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::Result;
use lunfs_client::records::Records;
use lunfs_rules::Stored;
use serde::{Deserialize, Serialize};

use crate::Member;

const FILE: &str = "moves";
/// What the entries may take of a record, of which each keeps [`FAILURE_MAX`] free.
const BYTES_MAX: usize = 400_000;
/// The bytes of a stored failure.
pub const FAILURE_MAX: usize = 1000;

/// The record.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Queue {
    /// When it was planned, since 1970.
    pub planned_ms: u64,
    /// The options of its command.
    pub limits: Limits,
    /// The obstacles that the plan has found.
    pub obstacles: usize,
    /// By host: the files and directories of this member that its domains name without an export.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub direct: BTreeMap<String, BTreeSet<String>>,
    /// The entries, in their order.
    pub moves: Vec<Move>,
}

/// The options of each move, as for `disk move`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Limits {
    /// The most bytes per second.
    pub rate: Option<u64>,
    /// The longest pause of a running VM.
    pub pause_max_ms: u64,
    /// Clients of exports are known to connect again.
    pub assume_reconnect: bool,
    /// The files in `Queue::direct` move too.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_forced: bool,
}

/// An entry.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Move {
    /// The name of the file.
    pub name: String,
    /// The identity of its target. Without one, a move that has begun is only finished or aborted.
    pub to: Option<String>,
    /// It has no target once its source no longer drains.
    pub is_drain: bool,
    /// The bytes that it frees on its source.
    pub size: u64,
    /// The most bytes that it takes on its target beyond `size`.
    pub growth: u64,
    /// For an image that names another or is named: the files that must reach the target first.
    pub after: Option<Vec<String>>,
    /// The host that has last worked on it.
    pub host: Option<String>,
    /// The target to which its move has begun, which a new plan keeps.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub begun: Option<String>,
    /// Why its last attempt has failed.
    pub failure: Option<String>,
    /// The time of its last failure.
    pub failed_ms: u64,
}

impl Stored for Queue {
    const KIND: &str = "pool";
}

impl Default for Limits {
    fn default() -> Limits {
        Limits { rate: None, pause_max_ms: 5000, assume_reconnect: false, is_forced: false }
    }
}

impl Queue {
    /// Reads the queue of a member.
    pub fn of(member: &Member) -> Result<Queue> {
        Records::find(member.mount()?)?
            .map_or_else(|| Ok(Queue::default()), |records| records.read(FILE))
    }

    /// Changes the queue of a member.
    pub fn change(member: &Member, change: impl FnOnce(&mut Queue)) -> Result<()> {
        Records::create(member.mount()?)?.update(FILE, |queue| {
            change(queue);
            Ok(())
        })
    }

    /// Changes the entry of a name, if it still has one.
    pub fn edit(member: &Member, name: &str, edit: impl FnMut(&mut Move)) -> Result<()> {
        Queue::change(member, |queue| {
            queue.moves.iter_mut().filter(|entry| entry.name == name).for_each(edit);
        })
    }

    /// Takes as many entries of a new plan as fit. What has begun stays, to be tidied up. A failure
    /// since `since_ms` stays too.
    pub fn replace(&mut self, mut new: Vec<Move>, since_ms: u64) {
        for old in self.moves.drain(..).filter(|entry| entry.host.is_some()) {
            let failure = old.failure.clone().filter(|_| old.failed_ms >= since_ms);
            match new.iter_mut().find(|entry| entry.name == old.name) {
                Some(entry) => {
                    (entry.host, entry.begun) = (old.host, old.begun);
                    (entry.failure, entry.failed_ms) = (failure, old.failed_ms);
                }
                None => new.insert(0, Move { to: None, failure, ..old }),
            }
        }
        let mut bytes = 0;
        self.moves.extend(new.into_iter().take_while(|entry| {
            bytes += serde_json::to_vec(entry).map_or(0, |json| json.len()) + FAILURE_MAX;
            bytes <= BYTES_MAX
        }));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rewritten<T: Stored>(text: &str) -> T {
        let value = serde_json::from_str(text).unwrap();
        assert_eq!(serde_json::to_string_pretty(&value).unwrap(), text.trim_end());
        let format = include_str!("../../../../../docs/format.md");
        for (start, _) in text.lines().filter_map(|line| line.split_once("\":")) {
            let key = start.rsplit('"').next().unwrap();
            assert!(format.contains(&format!("{key}`")), "{key}");
        }
        value
    }

    #[test]
    fn the_records_of_a_pool_keep_their_documented_keys() {
        let label: crate::record::Label =
            rewritten(include_str!("../../../../lunfs/tests/volumes/pool-members.json"));
        assert!(label.is_binding() && label.pool.unknown.is_empty());
        rewritten::<Queue>(include_str!("../../../../lunfs/tests/volumes/pool-moves.json"));
    }

    #[test]
    fn a_new_plan_keeps_what_has_begun_and_recent_failures() {
        let new = |name: &str| Move { name: name.into(), to: Some("b".into()), ..Move::default() };
        let begun = |name, failed_ms| Move { host: Some("h".into()), failed_ms, ..new(name) };
        let failed = |name, ms| Move { failure: Some("why".into()), ..begun(name, ms) };
        let moves =
            vec![new("dropped"), begun("given up", 0), failed("old", 4), failed("recent", 5)];
        let mut queue = Queue { moves, ..Queue::default() };
        queue.replace(vec![new("old"), new("recent")], 5);
        let tidied = Move { to: None, ..begun("given up", 0) };
        assert_eq!(queue.moves, [tidied, begun("old", 4), failed("recent", 5)]);
        queue.replace(vec![new("many"); 100_000], 0);
        assert!((100..400).contains(&queue.moves.len()));
    }
}
