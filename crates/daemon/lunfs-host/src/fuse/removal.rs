//! Keeps `rm` and `mv` from deleting the snapshots of a disk along with its last name.

use lunfs_core::{FileId, Kind};
use lunfs_rules::vm_files::is_wanted_snapshot;
use rustix::io::Errno;

use super::device::FuseResult;
use super::server::Server;
use crate::fuse_wire::translate::OrErrno;

impl Server {
    /// Fails if the loss of a name would delete snapshots that a person has asked for.
    pub(super) async fn ensure_no_snapshots(&self, dir: FileId, name: &[u8]) -> FuseResult<()> {
        let snapshots = async {
            let file = self.volume.dirs.lookup(dir, name).await?;
            if !file.is_disk || file.nlink > 1 {
                return Ok(Vec::new());
            }
            self.volume.disks.snapshots(file.id).await
        };
        let snapshots = match snapshots.await {
            // The removal itself deals with a missing file, and with a damaged one.
            Err(error) if matches!(error.kind, Kind::NotFound | Kind::Stale | Kind::Corrupt) => {
                return Ok(());
            }
            found => found.or_errno()?,
        };
        if !snapshots.iter().any(|snapshot| is_wanted_snapshot(&snapshot.name)) {
            return Ok(());
        }
        let name = String::from_utf8_lossy(name);
        tracing::warn!(
            event = "disk_kept",
            "{name:?} has snapshots, so only `lunfs rm` deletes it"
        );
        Err(Errno::PERM)
    }
}
