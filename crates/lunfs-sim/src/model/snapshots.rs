//! The snapshots that may exist, and their contents.

use std::collections::BTreeMap;
use std::rc::Rc;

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

/// All snapshots, by the number of the disk and their names.
#[derive(Debug, Default)]
pub struct Snapshots(BTreeMap<(u64, String), (Rc<Frozen>, State)>);

impl Snapshots {
    /// Registers the start of a snapshot's creation.
    pub fn begin(&mut self, disk: u64, name: &str, frozen: &Rc<Frozen>) {
        self.0.insert((disk, name.to_owned()), (frozen.clone(), State::Doubt));
    }

    /// Registers a successful creation.
    pub fn made(&mut self, disk: u64, name: &str) {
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
        if let Some((_, known)) = self.0.get_mut(&(disk, name.to_owned())) {
            *known = state;
        }
    }

    /// Checks the listed snapshots of a disk.
    pub fn check(&mut self, disk: u64, found: &[String], dead: &dyn Deaths) -> Result<(), String> {
        for name in found {
            match self.0.get_mut(&(disk, name.clone())) {
                None => return Err(format!("disk {disk} has an unknown snapshot {name}")),
                Some((_, State::Deleted(by))) if dead.died(*by).is_none() => {
                    return Err(format!("snapshot {name} of disk {disk} was deleted"));
                }
                Some((_, state)) => *state = State::Sure,
            }
        }
        let mut lost = None;
        self.0.retain(|(of, name), (_, state)| {
            let is_missing = *of == disk && !found.contains(name);
            if is_missing && *state == State::Sure {
                lost = Some(name.clone());
            }
            let may_return = matches!(state, State::Deleted(by) if dead.died(*by).is_none());
            !is_missing || may_return
        });
        lost.map_or(Ok(()), |name| Err(format!("snapshot {name} of disk {disk} is lost")))
    }

    /// The snapshots that certainly exist.
    pub fn sure(&self, disk: u64) -> Vec<(String, Rc<Frozen>)> {
        let of_disk = self.0.range((disk, String::new())..(disk + 1, String::new()));
        let sure = of_disk.filter(|(_, (_, state))| *state == State::Sure);
        sure.map(|((_, name), (frozen, _))| (name.clone(), frozen.clone())).collect()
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

    #[test]
    fn exactly_the_created_snapshots_must_be_listed() {
        let mut snapshots = Snapshots::default();
        let found = |names: &[&str]| names.iter().map(|n| (*n).to_owned()).collect::<Vec<_>>();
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
