//! The moves from one volume, planned or by hand, in a record on it
//! (docs/reference/format.md#pools).
//!
//! An entry is only an order: its worker takes the state of the move from the files. So an entry
//! may be outdated or repeated.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::Result;
use lunfs_client::records::Records;
use lunfs_paths::pool::Member;
use lunfs_rules::Stored;
use serde::{Deserialize, Serialize};

use crate::domains::Users;

const FILE: &str = "moves";
/// The part of the queue that 0.5.0 does not know, and would drop when it rewrites [`FILE`].
const EXTENSION: &str = "moves-2";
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
    /// The directories whose files move although they belong to no VM.
    #[serde(skip)]
    pub included: BTreeSet<String>,
    /// By host: the domains behind each entry of `direct`.
    #[serde(skip)]
    pub users: BTreeMap<String, Users>,
    /// The domains whose files in `direct` move all the same.
    #[serde(skip)]
    pub forced_domains: BTreeSet<String>,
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
    /// For a move by hand, which a worker only finishes or gives up.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub manual: Option<Manual>,
    /// For a medium that has moved while VMs read its original: the modification time of that.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub lingering: Option<(i64, u32)>,
}

/// What `lunfs disk move` has begun.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Manual {
    /// The path of the new disk.
    pub target: String,
    /// When it has begun, since 1970.
    pub time_ms: u64,
}

impl Move {
    /// Whether both are entries for one move. A name has one planned move at most.
    pub fn is(&self, other: &Move) -> bool {
        let target = |entry: &'_ Move| entry.manual.as_ref().map(|manual| manual.target.clone());
        self.name == other.name && target(self) == target(other)
    }

    /// Whether it belongs to the plan of a drain or a balance, which waits for it.
    pub fn is_planned(&self) -> bool {
        self.manual.is_none() && self.lingering.is_none()
    }

    /// Whether a command or a worker has begun it, and has reported no failure.
    pub fn is_at_work(&self) -> bool {
        self.host.is_some() && self.failure.is_none()
    }
}

/// The record [`EXTENSION`].
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
struct Extension {
    included: BTreeSet<String>,
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    forced_domains: BTreeSet<String>,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    users: BTreeMap<String, Users>,
    /// The entries that belong to no plan.
    moves: Vec<Move>,
}

impl Stored for Extension {
    const KIND: &str = "pool";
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
    /// Reads the queue of a volume.
    pub fn of(member: &Member) -> Result<Queue> {
        let mount = member.mount()?;
        let Some(records) = Records::<Queue>::find(mount)? else { return Ok(Queue::default()) };
        // First: an entry goes from this record to the other, and must be seen in one.
        let mut queue = records.read(FILE)?;
        let extension = Records::find(mount)?.map(|records| records.read(EXTENSION));
        queue.extend(extension.transpose()?.unwrap_or_default());
        Ok(queue)
    }

    /// Changes the queue of a volume.
    pub fn change(member: &Member, change: impl FnOnce(&mut Queue)) -> Result<()> {
        let extensions = Records::<Extension>::create(member.mount()?)?;
        // The lock of the first record covers both.
        Records::<Queue>::create(member.mount()?)?.update(FILE, |queue| {
            let old = extensions.read(EXTENSION)?;
            queue.extend(old.clone());
            change(queue);
            let moves = queue.moves.extract_if(.., |entry| !entry.is_planned()).collect();
            let new = Extension {
                included: queue.included.clone(),
                forced_domains: queue.forced_domains.clone(),
                users: queue.users.clone(),
                moves,
            };
            // First: after a crash in between, an entry is in both records instead of none.
            if new != old {
                extensions.update(EXTENSION, |stored| Ok(std::mem::replace(stored, new)))?;
            }
            Ok(())
        })
    }

    fn extend(&mut self, Extension { included, forced_domains, users, moves }: Extension) {
        self.moves.retain(|planned| !moves.iter().any(|other| other.is(planned)));
        self.moves.splice(..0, moves);
        self.included = included;
        self.forced_domains = forced_domains;
        self.users = users;
    }

    /// Changes an entry, if it still exists.
    pub fn edit(member: &Member, entry: &Move, edit: impl FnMut(&mut Move)) -> Result<()> {
        Queue::change(member, |queue| {
            queue.moves.iter_mut().filter(|stored| stored.is(entry)).for_each(edit);
        })
    }

    /// Removes an entry.
    pub fn remove(member: &Member, entry: &Move) -> Result<()> {
        Queue::change(member, |queue| queue.moves.retain(|stored| !stored.is(entry)))
    }

    /// Takes as many entries of a new plan as fit. What has begun stays, to be tidied up. A failure
    /// since `since_ms` stays too.
    pub fn replace(&mut self, mut new: Vec<Move>, since_ms: u64) {
        let planned = Vec::from_iter(self.moves.extract_if(.., |entry| entry.is_planned()));
        new.retain(|entry| !self.moves.iter().any(|kept| kept.is(entry)));
        for old in planned.into_iter().filter(|entry| entry.host.is_some()) {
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
        let format = include_str!("../../../../../docs/reference/format.md");
        for (start, _) in text.lines().filter_map(|line| line.split_once("\":")) {
            let key = start.rsplit('"').next().unwrap();
            assert!(format.contains(&format!("{key}`")), "{key}");
        }
        value
    }

    #[test]
    fn the_records_of_a_pool_keep_their_documented_keys() {
        let label: lunfs_paths::pool::record::Label =
            rewritten(include_str!("../../../../lunfs/tests/volumes/pool-members.json"));
        assert!(label.is_binding() && label.pool.unknown.is_empty());
        rewritten::<Queue>(include_str!("../../../../lunfs/tests/volumes/pool-moves.json"));
        rewritten::<Extension>(include_str!("../../../../lunfs/tests/volumes/pool-moves-2.json"));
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
        let by_hand = Move { manual: Some(Manual::default()), ..begun("old", 0) };
        let lingering = Move { lingering: Some((1, 2)), ..begun("medium", 0) };
        queue.moves = vec![by_hand.clone(), lingering.clone()];
        queue.replace(vec![new("old"), new("medium")], 0);
        assert_eq!(queue.moves, [by_hand, lingering, new("old")]);
        queue.replace(vec![new("many"); 100_000], 0);
        assert!((100..400).contains(&queue.moves.len()));
    }
}
