//! Chooses the snapshots of a disk that no rule keeps. No I/O.

use std::cmp::Ordering;

use lunfs_api::reply::Snapshot;

use crate::plan::{DEMOTED, OF_VM, TEMPORARY, is_of_routine};

/// The rules of a prune. A snapshot stays if either keeps it.
pub struct Retention {
    /// Only the snapshots whose names begin with this are counted and deleted.
    pub prefix: String,
    /// This many of the newest stay. Without a number, the newest does.
    pub last: Option<usize>,
    /// The snapshots of this time and later stay, also those of the future. It has the form of
    /// `Snapshot::created`.
    pub since: Option<String>,
}

/// The snapshots that the rules apply to, oldest first.
pub struct Choice {
    /// No rule keeps these.
    pub expired: Vec<Snapshot>,
    /// These stay, and are newer than the expired ones.
    pub kept: Vec<Snapshot>,
}

/// Orders snapshots by their times, which sort as text, and within a millisecond by name.
pub fn by_age(a: &Snapshot, b: &Snapshot) -> Ordering {
    (&a.created, &a.name).cmp(&(&b.created, &b.name))
}

fn is_internal(name: &str) -> bool {
    name.starts_with(TEMPORARY)
        || name.starts_with(OF_VM)
        || is_of_routine(name)
        || name.starts_with(DEMOTED)
}

impl Retention {
    /// Applies the rules, of which there must be one, to all snapshots of one disk.
    pub fn choose(&self, mut snapshots: Vec<Snapshot>) -> Choice {
        assert!(self.last.is_some() || self.since.is_some(), "without a rule, all would expire");
        snapshots.retain(|snapshot| self.applies_to(&snapshot.name));
        snapshots.sort_by(by_age);
        let last = self.last.unwrap_or(1);
        let beyond_last = snapshots.len().saturating_sub(last);
        let expired = snapshots[..beyond_last].iter().take_while(|snapshot| self.is_old(snapshot));
        let kept = snapshots.split_off(expired.count());
        assert!(snapshots.is_empty() || kept.len() >= last, "too few stay");
        Choice { expired: snapshots, kept }
    }

    /// The snapshots that lunfs makes for itself must neither be deleted nor take the place of
    /// others, unless the prefix names them.
    fn applies_to(&self, name: &str) -> bool {
        name.starts_with(&self.prefix) && is_internal(name) == is_internal(&self.prefix)
    }

    fn is_old(&self, snapshot: &Snapshot) -> bool {
        self.since.as_ref().is_none_or(|since| snapshot.created < *since)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn new_year(year: u32) -> String {
        format!("{year}-01-01T00:00:00.000Z")
    }

    fn snapshot(name: &str, year: u32) -> Snapshot {
        Snapshot { name: name.into(), created: new_year(year), ..Snapshot::default() }
    }

    fn names(snapshots: &[Snapshot]) -> String {
        Vec::from_iter(snapshots.iter().map(|snapshot| &*snapshot.name)).join(" ")
    }

    #[test]
    fn a_snapshot_stays_if_either_rule_keeps_it() {
        let all = [("e", 2041), ("a", 2001), ("c", 2030), ("b", 2002), ("d", 2040)];
        let all = Vec::from(all.map(|(name, year)| snapshot(name, year)));
        for (last, since, expired) in [
            (Some(2), None, "a b c"),
            (Some(0), None, "a b c d e"),
            (Some(9), None, ""),
            (None, Some(2030), "a b"),
            (Some(1), Some(2030), "a b"),
            (Some(4), Some(2030), "a"),
            (None, Some(2999), "a b c d"),
            (Some(0), Some(2999), "a b c d e"),
        ] {
            let retention = Retention { prefix: String::new(), last, since: since.map(new_year) };
            assert_eq!(
                names(&retention.choose(all.clone()).expired),
                expired,
                "{last:?}, {since:?}"
            );
        }
    }

    #[test]
    fn internal_snapshots_count_only_if_the_prefix_names_them() {
        let all = [("lunfs-backup-1", 2001), ("l1", 2002), ("l2", 2003), ("lunfs-backup-2", 2004)];
        let mut all = Vec::from(all.map(|(name, year)| snapshot(name, year)));
        // It has the only copy of the writes that were not sent before a failover.
        all.push(snapshot("demoted-1", 2000));
        for (prefix, expired, kept) in [
            ("", "l1", "l2"),
            ("l", "l1", "l2"),
            ("l2", "", "l2"),
            ("demoted-", "", "demoted-1"),
            ("lunfs-backup-", "lunfs-backup-1", "lunfs-backup-2"),
        ] {
            let retention = Retention { prefix: prefix.into(), last: Some(1), since: None };
            let choice = retention.choose(all.clone());
            assert_eq!([names(&choice.expired), names(&choice.kept)], [expired, kept], "{prefix}");
        }
    }
}
