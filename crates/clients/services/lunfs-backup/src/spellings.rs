//! Joins the series that one disk of a pool has under the spellings of its path.
//!
//! Each backup keeps the name and the series of its spelling, by which 0.5.0 finds it. It also
//! records the disk's name in its pool, and the series that it has joined. So a machine that does
//! not know the pool sees one series, too.
//!
//! Invariant: two series join only if their last backups are of one disk. Before two volumes have
//! become members of a pool, each may have had a disk of that name.

use std::collections::BTreeMap;

use anyhow::Result;
use lunfs_client::disk::Disk;
use lunfs_paths::series::Identity;

use crate::manifest::Contents;

/// Precedes the identity of a pool and `/@POOL/NAME` in a tag.
pub const POOL: &str = "lunfs-pool:";
/// Precedes another series of the same disk in a tag.
pub const JOINS: &str = "lunfs-joins:";

/// The tag that names a file of a pool.
pub fn tag_of(Identity { pool, name }: &Identity) -> String {
    format!("{POOL}{pool}{name}")
}

/// The file that the rest of such a tag names.
pub fn identity_in(tag: &str) -> Option<Identity> {
    let (pool, name) = tag.split_at(tag.find('/')?);
    Some(Identity { pool: pool.into(), name: name.into() })
}

/// What a disk keeps when it moves or is restored in its place, and shares with no copy.
#[derive(PartialEq, Eq)]
pub struct Fingerprint {
    lineage: String,
    serial: String,
}

impl Fingerprint {
    /// That of a disk.
    pub fn of_disk(disk: &Disk) -> Result<Fingerprint> {
        Ok(Fingerprint { lineage: disk.ensure_lineage()?, serial: disk.serial()? })
    }

    /// That of the first disk in a backup. `None` also after an error: its series then stays apart.
    pub fn of_backup(contents: Contents<'_>) -> Option<Fingerprint> {
        let first = contents.manifest().ok()?.disks.into_iter().next()?;
        Some(Fingerprint { lineage: first.lineage?, serial: first.serial })
    }
}

/// For each series that has joined others, the one that stands for all of them.
#[derive(Default)]
pub struct Joined(BTreeMap<String, String>);

impl Joined {
    /// The series that stands for this one.
    pub fn leader<'a>(&'a self, series: &'a str) -> &'a str {
        self.0.get(series).map_or(series, String::as_str)
    }

    /// Makes two series one.
    pub fn join(&mut self, one: &str, other: &str) {
        let mut leaders = [one, other].map(|series| self.leader(series).to_owned());
        leaders.sort();
        let [kept, given_up] = leaders;
        self.0
            .values_mut()
            .filter(|leader| **leader == given_up)
            .for_each(|leader| leader.clone_from(&kept));
        self.0.insert(given_up, kept);
    }
}
