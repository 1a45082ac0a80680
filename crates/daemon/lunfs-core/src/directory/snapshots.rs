//! The snapshots that go with the last name of a disk. They are logged, since `mv` and `rm` cannot
//! report them.

use std::ops::Bound;

use lunfs_rules::disk_state::Condition;

use super::Directories;
use crate::chain::snapshot_table;
use crate::error::Result;
use crate::store::load::HeldTree;
use crate::store::tree;
use crate::types::FileId;

/// Snapshot names read per scan.
const BATCH: usize = 256;
/// Maximum number of snapshot names in one log line.
const LOGGED_MAX: usize = 20;

/// The snapshots that are removed with a disk.
#[derive(Default)]
pub(super) struct RemovedSnapshots {
    pub names: Vec<Vec<u8>>,
    /// The role of that disk, if it is known.
    role: Option<Condition>,
}

impl Directories {
    /// Returns the snapshots that one more unlink would delete: none unless the file is a disk with
    /// a single link. The caller holds the file's guard.
    pub(super) async fn snapshots_of_last_name(&self, id: FileId) -> Result<RemovedSnapshots> {
        let names = self.snapshot_names(id).await?;
        // An unreadable role must not prevent the removal, which is then logged as a deletion.
        let role = if names.is_empty() { None } else { self.files.role(id).await.ok() };
        Ok(RemovedSnapshots { names, role })
    }

    async fn snapshot_names(&self, id: FileId) -> Result<Vec<Vec<u8>>> {
        let mut inode = self.inodes.current(id);
        if inode.top.is_none() || inode.nlink > 1 {
            return Ok(Vec::new());
        }
        let table = snapshot_table(&mut inode);
        let store = HeldTree { store: &self.store, id };
        let mut names: Vec<Vec<u8>> = Vec::new();
        loop {
            let from = names.last().map_or(Bound::Unbounded, |last| Bound::Excluded(&last[..]));
            let found = tree::scan(&store, &table, from, BATCH).await?;
            if found.is_empty() {
                return Ok(names);
            }
            names.extend(found.into_iter().map(|(name, _)| name.to_vec()));
        }
    }
}

impl RemovedSnapshots {
    /// Warns of their loss, unless the disk's role says that another disk has them too.
    pub fn log(&self, disk: &[u8]) {
        if self.names.is_empty() {
            return;
        }
        let disk = quote(disk);
        let names = self.list();
        match self.role {
            Some(Condition::Moved) => tracing::info!(
                event = "disk",
                "the disk {disk} has moved, and its old copy here was removed; snapshots: {names}"
            ),
            Some(Condition::Unfinished) => tracing::info!(
                event = "disk",
                "the unfinished copy {disk} was removed; snapshots: {names}"
            ),
            _ => tracing::warn!(
                event = "disk",
                "the disk {disk} was deleted, and its snapshots with it: {names}"
            ),
        }
    }

    fn list(&self) -> String {
        let mut names = Vec::from_iter(self.names.iter().take(LOGGED_MAX).map(|name| quote(name)));
        if self.names.len() > LOGGED_MAX {
            names.push(format!("and {} more", self.names.len() - LOGGED_MAX));
        }
        names.join(", ")
    }
}

fn quote(name: &[u8]) -> String {
    format!("{:?}", String::from_utf8_lossy(name))
}
