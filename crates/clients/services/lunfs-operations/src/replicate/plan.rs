//! Decides what becomes of the snapshots that replication has left on the disks of one subject.

/// How much of a snapshot a replica has.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Arrived {
    /// All of it.
    Whole,
    /// Its start, from which a stream resumes.
    Part,
    /// Nothing.
    Nothing,
}

/// The names of a disk's snapshots for one site, oldest first, and what has arrived of each.
pub type Snapshots = Vec<(String, Arrived)>;

/// The snapshot that has arrived in part, or only on some of the replicas. It is finished before
/// another one is taken, so a failing run adds none.
pub fn unfinished(disks: &[Snapshots]) -> Option<&str> {
    let states = |name| disks.iter().flatten().filter(move |(other, _)| other == name);
    let newest = disks.iter().filter_map(|snapshots| {
        let has_begun = |name| states(name).any(|(_, arrived)| *arrived != Arrived::Nothing);
        snapshots.iter().rfind(|(name, _)| has_begun(name))
    });
    newest.filter(|(_, arrived)| *arrived != Arrived::Whole).map(|(name, _)| &**name).next()
}

/// The snapshots of a disk that no later stream needs. The last `kept` that have arrived stay.
pub fn unneeded<'s>(
    snapshots: &'s Snapshots,
    unfinished: Option<&str>,
    kept: usize,
) -> Vec<&'s str> {
    assert!(kept > 0, "the next stream builds on the last snapshot that has arrived");
    let whole = snapshots.iter().filter(|(_, arrived)| *arrived == Arrived::Whole);
    let needed = Vec::from_iter(whole.rev().take(kept).map(|(name, _)| &**name).chain(unfinished));
    snapshots.iter().map(|(name, _)| &**name).filter(|name| !needed.contains(name)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A capital letter has arrived, and one before a dot has in part.
    fn disk(text: &str) -> Snapshots {
        let snapshot = |word: &str| match word.strip_suffix('.') {
            Some(name) => (name.into(), Arrived::Part),
            None if word == word.to_lowercase() => (word.into(), Arrived::Nothing),
            None => (word.to_lowercase(), Arrived::Whole),
        };
        text.split_whitespace().map(snapshot).collect()
    }

    #[test]
    fn only_the_base_and_an_unfinished_snapshot_stay() {
        for (disks, kept, wanted, deleted) in [
            ("", 1, None, ""),
            ("a", 1, None, "a"),
            ("A B", 1, None, "a"),
            ("A B C", 2, None, "a"),
            ("A b", 1, None, "b"),
            ("A b. c", 1, Some("b"), "c"),
            ("a. B", 1, None, "a"),
            ("A B, A b., A b", 1, Some("b"), "a"),
            ("A B, A b", 1, Some("b"), "a"),
            ("A B, ", 1, None, "a"),
            ("A b, a b", 1, Some("a"), "b b"),
        ] {
            let disks = Vec::from_iter(disks.split(',').map(disk));
            assert_eq!(unfinished(&disks), wanted, "{disks:?}");
            let all = disks.iter().flat_map(|snapshots| unneeded(snapshots, wanted, kept));
            assert_eq!(Vec::from_iter(all).join(" "), deleted, "{disks:?}");
        }
    }
}
