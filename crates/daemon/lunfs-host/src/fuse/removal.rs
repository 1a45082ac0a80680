//! Keeps `rm` and `mv` from deleting the snapshots of a disk along with its last name.

use lunfs_api::transfer::{Role, RoleKind};
use lunfs_core::{FileId, Kind};
use lunfs_format::xattr::ROLE_XATTR;
use lunfs_rules::disk_state::Operation;
use lunfs_rules::snapshot_names::is_wanted;
use rustix::io::Errno;

use super::device::FuseResult;
use super::server::Server;
use crate::fuse_wire::translate::OrErrno;

impl Server {
    /// Fails if the loss of a name would delete snapshots that a person has asked for, or that a
    /// replica has received.
    pub(super) async fn ensure_no_snapshots(&self, dir: FileId, name: &[u8]) -> FuseResult<()> {
        let is_kept = async {
            let file = self.volume.dirs.lookup(dir, name).await?;
            if !file.is_disk || file.nlink > 1 {
                return Ok(false);
            }
            // The snapshots of either disk of a move or a copy are on the other one too.
            let role = match self.volume.files.get_xattr(file.id, ROLE_XATTR).await {
                Err(error) if error.kind == Kind::NoAttribute => None,
                role => Some(Role::decode(&role?)),
            };
            if role.as_ref().is_some_and(|role| role.kind != RoleKind::Replica) {
                return Ok(false);
            }
            let snapshots = self.volume.disks.snapshots(file.id).await?;
            let mut names = snapshots.iter().map(|each| String::from_utf8_lossy(&each.name));
            if !names.any(|name| role.is_some() || is_wanted(&name)) {
                return Ok(false);
            }
            // That the disk is in use is the more urgent answer.
            self.volume.disks.check(file.id, Operation::Unlink).await.map(|()| true)
        };
        let is_kept = match is_kept.await {
            // The removal itself deals with a missing file, and with a damaged one.
            Err(error) if matches!(error.kind, Kind::NotFound | Kind::Stale | Kind::Corrupt) => {
                false
            }
            found => found.or_errno()?,
        };
        if !is_kept {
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
