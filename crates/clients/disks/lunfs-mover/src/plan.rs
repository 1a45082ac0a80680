//! Decides which versions travel, and from which base.
//!
//! A disk's *lineage* is a random number that its replicas share. With it, the name and the time of
//! a snapshot identify its contents on any volume.

use std::fmt;
use std::hash::Hasher as _;
use std::ops::Range;
use std::str::FromStr;

use anyhow::{Context, Result};
use lunfs_api::transfer::{Pending, Version};
pub use lunfs_rules::snapshot_names::{
    BACKED_UP, DEMOTED, OF_VM, REPLICATED, TEMPORARY, is_of_routine,
};
use siphasher::sip128::{Hasher128 as _, SipHasher24};

/// The newest versions that a state names.
const NAMED_MAX: usize = 64;

/// The ID of a version.
pub fn id_of(lineage: &str, Version { name, created: (seconds, nanos), size }: &Version) -> String {
    digest(&format!("{lineage}/{seconds}.{nanos}/{size}/{name}"))
}

/// SipHash-2-4 without a key.
pub fn hash(text: &str) -> u128 {
    let mut hasher = SipHasher24::new();
    hasher.write(text.as_bytes());
    hasher.finish128().as_u128()
}

/// That hash in hexadecimal.
pub fn digest(text: &str) -> String {
    format!("{:032x}", hash(text))
}

/// What a target has.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct State {
    /// The IDs of its versions, oldest first.
    pub versions: Vec<String>,
    /// A version that it has in part.
    pub pending: Option<Pending>,
    /// The ranges that are damaged in any of its versions, ascending.
    pub damaged: Vec<Range<u64>>,
}

impl State {
    /// Whether there is nothing to resume.
    pub fn is_empty(&self) -> bool {
        self.versions.is_empty() && self.pending.as_ref().is_none_or(|pending| pending.offset == 0)
    }
}

/// One word for a command line: `1:VERSION,BASE,OFFSET:ID,ID,START-END`. Senders before 0.6.0 take
/// a range for the ID of a version that they lack.
impl fmt::Display for State {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let pending = self.pending.as_ref().map(|Pending { version, base, offset }| {
            format!("{version},{},{offset}", base.as_deref().unwrap_or_default())
        });
        let newest = &self.versions[self.versions.len().saturating_sub(NAMED_MAX)..];
        let damaged = self.damaged.iter().map(|Range { start, end }| format!("{start}-{end}"));
        let items = Vec::from_iter(newest.iter().cloned().chain(damaged));
        write!(f, "1:{}:{}", pending.unwrap_or_default(), items.join(","))
    }
}

impl FromStr for State {
    type Err = anyhow::Error;

    fn from_str(text: &str) -> Result<State> {
        let parse = || {
            let (pending, items) = text.trim().strip_prefix("1:")?.split_once(':')?;
            let pending = match *pending.split(',').collect::<Vec<_>>() {
                [""] => None,
                [version, base, offset] => Some(Pending {
                    version: version.into(),
                    base: (!base.is_empty()).then(|| base.into()),
                    offset: offset.parse().ok()?,
                }),
                _ => return None,
            };
            let mut state = State { pending, ..State::default() };
            for item in items.split_terminator(',') {
                match item.split_once('-') {
                    Some((start, end)) => {
                        state.damaged.push(start.parse().ok()?..end.parse().ok()?);
                    }
                    None => state.versions.push(item.into()),
                }
            }
            Some(state)
        };
        parse().context("not the output of `lunfs receive --state`")
    }
}

/// The transfer of one version.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Delta {
    /// The version.
    pub version: Version,
    /// The target has this one.
    pub base: Option<Version>,
    /// It also has the differences before this offset.
    pub offset: u64,
}

/// The deltas that give a target the `wanted` ones among `all` versions, which are oldest first.
/// A version that it has in part is finished first, unless it is newer than all of those.
pub fn plan(lineage: &str, all: &[Version], wanted: &[Version], state: &State) -> Vec<Delta> {
    let ids: Vec<String> = all.iter().map(|version| id_of(lineage, version)).collect();
    let mut has: Vec<bool> = ids.iter().map(|id| state.versions.contains(id)).collect();
    let index_of = |id: &String| ids.iter().position(|other| other == id);
    let wanted: Vec<usize> =
        wanted.iter().filter_map(|version| index_of(&id_of(lineage, version))).collect();
    let resumed = state.pending.as_ref().and_then(|Pending { version, base, offset }| {
        let at =
            index_of(version).filter(|at| !has[*at] && wanted.iter().any(|other| other >= at))?;
        let base = match base {
            Some(base) => Some(index_of(base).filter(|at| has[*at])?),
            None => None,
        };
        (*offset > 0).then_some((at, base, *offset))
    });
    let mut deltas = Vec::from_iter(resumed);
    deltas.iter().for_each(|(at, ..)| has[*at] = true);
    for at in wanted {
        if !has[at] {
            deltas.push((at, (0..at).rev().chain(at..all.len()).find(|other| has[*other]), 0));
            has[at] = true;
        }
    }
    let delta = |(at, base, offset): (usize, Option<usize>, u64)| Delta {
        version: all[at].clone(),
        base: base.map(|at| all[at].clone()),
        offset,
    };
    deltas.into_iter().map(delta).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn versions(names: &str) -> Vec<Version> {
        names.chars().map(|name| Version { name: name.into(), ..Version::default() }).collect()
    }

    fn state(names: &str, pending: Option<(&str, &str, u64)>) -> State {
        let ids =
            |names| versions(names).iter().map(|version| id_of("l", version)).collect::<Vec<_>>();
        let pending = pending.map(|(version, base, offset)| Pending {
            version: ids(version).remove(0),
            base: ids(base).pop(),
            offset,
        });
        State { versions: ids(names), pending, damaged: vec![0..4, 8..9] }
    }

    #[test]
    fn a_version_travels_from_the_nearest_one_that_both_sides_have() {
        for (wanted, has, pending, expected) in [
            ("abc", "", None, "-a0 a-b0 b-c0"),
            ("d", "abx", None, "b-d0"),
            ("a", "c", None, "c-a0"),
            ("c", "c", None, ""),
            ("d", "a", Some(("b", "a", 7)), "a-b7 b-d0"),
            ("b", "", Some(("b", "", 7)), "-b7"),
            ("b", "a", Some(("c", "a", 7)), "a-b0"),
            ("d", "a", Some(("x", "a", 7)), "a-d0"),
            ("d", "x", Some(("d", "x", 7)), "-d0"),
            ("d", "a", Some(("b", "a", 0)), "a-d0"),
        ] {
            let state = state(has, pending);
            assert_eq!(state.to_string().parse::<State>().expect("a state"), state);
            let shown = |Delta { version, base, offset }| {
                format!("{}-{}{offset}", base.unwrap_or_default().name, version.name)
            };
            let deltas = plan("l", &versions("abcd"), &versions(wanted), &state);
            assert_eq!(deltas.into_iter().map(shown).collect::<Vec<_>>().join(" "), expected);
        }
    }

    #[test]
    fn the_id_of_a_version_is_that_of_the_format() {
        let version = Version { name: "a".into(), created: (1, 2), size: 512 };
        assert_eq!(id_of("l", &version), digest("l/1.2/512/a"));
        assert_eq!(digest(""), "f4f2ced447ab02427de0a38047d74950");
    }
}
