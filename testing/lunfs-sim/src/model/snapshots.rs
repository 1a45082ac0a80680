//! The snapshots that may exist, and their contents.

use std::collections::BTreeMap;
use std::rc::Rc;

use lunfs_format::Timestamp;

use super::content::BLOCK;
use super::register::Deaths;
use crate::executor::Owner;
use crate::lun::index;

/// A file as it was at one moment.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Frozen {
    /// Bytes.
    pub size: u64,
    /// Blocks; those that are not there are zero.
    pub blocks: BTreeMap<u64, Rc<[u8]>>,
}

impl Frozen {
    /// Its bytes from `at` on, at most `len`.
    pub fn bytes(&self, at: u64, len: usize) -> Vec<u8> {
        let end = self.size.min(at.saturating_add(len as u64)).max(at);
        let (at, end) = (index(at), index(end));
        let mut bytes = vec![0; end - at];
        for (&number, block) in self.blocks.range((at / BLOCK) as u64..end.div_ceil(BLOCK) as u64) {
            let start = index(number) * BLOCK;
            let (from, to) = (at.max(start), end.min(start + BLOCK));
            bytes[from - at..to - at].copy_from_slice(&block[from - start..to - start]);
        }
        bytes
    }
}

/// Whether a snapshot exists.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    /// It exists durably.
    Sure,
    /// Making or deleting it ended in doubt.
    Doubt,
    /// This process deleted it; the deletion may be lost if the process dies.
    Deleted(Owner),
}

/// The name and the creation time of a listed snapshot.
pub type Listed = (String, Timestamp);

/// One snapshot that may exist.
#[derive(Debug)]
struct Candidate {
    frozen: Rc<Frozen>,
    state: State,
    /// Known once it was listed, which precedes every deletion.
    created: Option<Timestamp>,
}

/// All snapshots, by the number of the disk and their names. A name has several, oldest first, if
/// it was used again while its deletion could still be lost.
#[derive(Debug, Default)]
pub struct Snapshots(BTreeMap<(u64, String), Vec<Candidate>>);

impl Snapshots {
    /// Registers the start of a snapshot's creation.
    pub fn begin(&mut self, disk: u64, name: &str, frozen: &Rc<Frozen>) {
        let new = Candidate { frozen: frozen.clone(), state: State::Doubt, created: None };
        self.0.entry((disk, name.to_owned())).or_default().push(new);
    }

    /// Registers a successful creation, which makes earlier deletions of the name durable.
    pub fn made(&mut self, disk: u64, name: &str) {
        if let Some(all) = self.0.get_mut(&(disk, name.to_owned())) {
            all.drain(..all.len().saturating_sub(1));
        }
        self.set(disk, name, State::Sure);
    }

    /// Registers the start of a deletion.
    pub fn begin_deletion(&mut self, disk: u64, name: &str) {
        self.set(disk, name, State::Doubt);
    }

    /// Registers a successful deletion.
    pub fn deleted(&mut self, disk: u64, name: &str, by: Owner) {
        self.set(disk, name, State::Deleted(by));
    }

    fn set(&mut self, disk: u64, name: &str, state: State) {
        let all = self.0.get_mut(&(disk, name.to_owned()));
        if let Some(newest) = all.and_then(|all| all.last_mut()) {
            newest.state = state;
        }
    }

    /// Checks the listed snapshots of a disk.
    pub fn check(&mut self, disk: u64, found: &[Listed], dead: &dyn Deaths) -> Result<(), String> {
        let may_return =
            |it: &Candidate| matches!(it.state, State::Deleted(by) if dead.died(by).is_none());
        for (name, created) in found {
            let all = self.0.entry((disk, name.clone())).or_default();
            let known = all.iter().position(|it| it.created == Some(*created));
            let Some(at) = known.or_else(|| all.iter().rposition(|it| it.created.is_none())) else {
                return Err(format!("disk {disk} has an unknown snapshot {name}"));
            };
            if may_return(&all[at]) {
                return Err(format!("snapshot {name} of disk {disk} was deleted"));
            }
            // Last, where a deletion finds it.
            let listed = all.remove(at);
            all.push(Candidate { state: State::Sure, created: Some(*created), ..listed });
        }
        let mut lost = None;
        self.0.retain(|(of, name), all| {
            let listed = found.iter().find(|it| it.0 == *name).map(|it| it.1);
            all.retain(|it| {
                let is_missing = *of == disk && (listed.is_none() || it.created != listed);
                if is_missing && it.state == State::Sure {
                    lost = Some(name.clone());
                }
                !is_missing || may_return(it)
            });
            !all.is_empty()
        });
        lost.map_or(Ok(()), |name| Err(format!("snapshot {name} of disk {disk} is lost")))
    }

    /// The snapshots that certainly exist.
    pub fn sure(&self, disk: u64) -> Vec<(String, Rc<Frozen>)> {
        let of_disk = self.0.range((disk, String::new())..(disk + 1, String::new()));
        let newest = of_disk.filter_map(|((_, name), all)| Some((name, all.last()?)));
        let sure = newest.filter(|(_, it)| it.state == State::Sure);
        sure.map(|(name, it)| (name.clone(), it.frozen.clone())).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    struct NoDeaths;

    impl Deaths for NoDeaths {
        fn died(&self, _: Owner) -> Option<u64> {
            None
        }
        fn oldest_observation(&self) -> u64 {
            u64::MAX
        }
    }

    struct AllDead;

    impl Deaths for AllDead {
        fn died(&self, _: Owner) -> Option<u64> {
            Some(0)
        }
        fn oldest_observation(&self) -> u64 {
            u64::MAX
        }
    }

    fn listed(name: &str, seconds: i64) -> Listed {
        (name.to_owned(), Timestamp { seconds, nanos: 0 })
    }

    #[test]
    fn a_snapshot_whose_deletion_is_lost_keeps_its_contents_although_its_name_was_used_again() {
        let of_size = |size| Rc::new(Frozen { size, ..Frozen::default() });
        let replaced = || {
            let mut snapshots = Snapshots::default();
            snapshots.begin(1, "a", &of_size(100));
            snapshots.made(1, "a");
            snapshots.check(1, &[listed("a", 1)], &NoDeaths).expect("it was made");
            snapshots.begin_deletion(1, "a");
            snapshots.deleted(1, "a", Owner(1));
            snapshots.begin(1, "a", &of_size(200));
            snapshots
        };
        for (created, size) in [(1, 100), (2, 200)] {
            let mut snapshots = replaced();
            snapshots.check(1, &[listed("a", created)], &AllDead).expect("either may exist");
            assert_eq!(snapshots.sure(1), [("a".to_owned(), of_size(size))]);
            assert!(snapshots.check(1, &[listed("a", 3 - created)], &AllDead).is_err(), "settled");
        }
        assert!(replaced().check(1, &[listed("a", 1)], &NoDeaths).is_err(), "no process died");
        let mut refused = replaced();
        refused.check(1, &[], &NoDeaths).expect("the creation has failed");
        assert!(refused.check(1, &[listed("a", 1)], &AllDead).is_ok(), "the deletion is lost");
        let mut durable = replaced();
        durable.made(1, "a");
        durable.check(1, &[listed("a", 2)], &AllDead).expect("it was made");
        assert_eq!(durable.sure(1), [("a".to_owned(), of_size(200))]);
    }

    #[test]
    fn exactly_the_created_snapshots_must_be_listed() {
        let mut snapshots = Snapshots::default();
        let found = |names: &[&str]| names.iter().map(|n| listed(n, 0)).collect::<Vec<_>>();
        snapshots.begin(1, "a", &Rc::default());
        assert!(snapshots.check(1, &found(&[]), &NoDeaths).is_ok(), "it was in doubt");
        assert!(snapshots.check(1, &found(&["a"]), &NoDeaths).is_err(), "it was settled");
        snapshots.begin(1, "a", &Rc::default());
        snapshots.made(1, "a");
        assert!(snapshots.check(1, &found(&["a"]), &NoDeaths).is_ok());
        assert!(snapshots.check(1, &found(&["a", "b"]), &NoDeaths).is_err());
        assert!(snapshots.check(1, &found(&[]), &NoDeaths).is_err());
    }

    #[test]
    fn a_frozen_file_reads_zero_where_it_has_no_block() {
        let block: Rc<[u8]> = vec![7; BLOCK].into();
        let frozen = Frozen { size: 2 * BLOCK as u64 - 1, blocks: [(1, block)].into() };
        assert_eq!(frozen.bytes(BLOCK as u64 - 1, 2), [0, 7]);
        assert_eq!(frozen.bytes(BLOCK as u64, 2 * BLOCK).len(), BLOCK - 1);
    }
}
