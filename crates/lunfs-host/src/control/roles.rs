//! Control requests of the data mover that belong to no job: roles, and the exports of a move.

use std::time::{Duration, Instant};

use lunfs_api::reply::Done;
use lunfs_api::transfer::{History, Load, Role, Version};
use lunfs_api::{ErrorKind, Request};
use lunfs_core::range_lock::is_of_daemon;
use lunfs_core::{FileId, Kind, ROLE_XATTR, Result, SnapshotStatus};

use super::disks::id;
use super::error::{Outcome, RequestError};
use super::server::Server;
use crate::export::holders;

/// How long a disk may still appear open after its last close, and the polling interval.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);
const CLOSE_POLL: Duration = Duration::from_millis(1);

/// A value that cannot be decoded is a role of an unknown kind.
pub(super) fn decode_role(value: &[u8]) -> Role {
    serde_json::from_slice(value).unwrap_or_default()
}

impl Server {
    pub(super) async fn history(&self, path: &str) -> Outcome<History> {
        let disk = self.find_disk(path).await?.id;
        let role = match self.volume.files.get_xattr(disk, ROLE_XATTR).await {
            Err(e) if e.kind == Kind::NoAttribute => None,
            value => Some(decode_role(&value?)),
        };
        let mut snapshots = self.volume.disks.snapshots(disk).await?;
        snapshots.sort_by_key(|snapshot| snapshot.created);
        let version = |SnapshotStatus { name, created, size, .. }| Version {
            name: String::from_utf8_lossy(&name).into_owned(),
            created: (created.seconds, created.nanos),
            size,
        };
        Ok(History {
            id: format!("{}/{}", self.volume.superblock().identity, id(disk)),
            inode: disk.addr.0,
            role,
            versions: snapshots.into_iter().map(version).collect(),
        })
    }

    pub(super) async fn set_role(
        &self,
        path: &str,
        role: Option<Box<Role>>,
        unchanged_since: Option<String>,
    ) -> Outcome<Done> {
        let disk = self.find_disk(path).await?.id;
        let value = role.map(|role| serde_json::to_vec(&role).expect("a role is JSON"));
        let since = unchanged_since.as_deref().map(str::as_bytes);
        let change = async {
            // Its redo log may have writes that no snapshot has.
            self.ensure_no_guest_waits(disk).await?;
            if since.is_some() {
                self.until_closed(disk).await;
            }
            self.volume.disks.set_role(disk, value.as_deref(), since).await
        };
        change.await.map_err(|e| self.with_context(path, e))?;
        self.exports.forget_suspended(disk);
        self.publish(disk).await;
        Ok(Done)
    }

    /// FUSE RELEASE is asynchronous, as is the close of an export that has ended.
    pub(super) async fn until_closed(&self, disk: FileId) {
        let began = Instant::now();
        while self.volume.inodes.is_open(disk) && began.elapsed() < CLOSE_TIMEOUT {
            tokio::time::sleep(CLOSE_POLL).await;
        }
    }

    pub(super) fn guest_load(&self) -> Load {
        let all = self.exports.list().into_iter().flat_map(|export| export.io.unwrap_or_default());
        all.filter(|io| matches!(&*io.op, "read" | "write")).fold(Load::default(), |sum, io| Load {
            requests: sum.requests + io.requests,
            time_us: sum.time_us + io.time_us,
        })
    }

    pub(super) async fn suspend_exports(
        &self,
        path: &str,
        limit: Duration,
        assume_reconnect: bool,
    ) -> Outcome<Vec<Request>> {
        let disk = self.find_disk(path).await?.id;
        if limit.is_zero() {
            self.exports.resume(disk).await;
        }
        let mut obstacles = self.exports.obstacles_to_move(disk, assume_reconnect).await;
        obstacles.extend(self.other_users(disk).await.map_err(|e| self.with_context(path, e))?);
        if !obstacles.is_empty() {
            let why = format!("{} cannot move: {}", self.display_path(path), obstacles.join("; "));
            return Err(RequestError::new(ErrorKind::Busy, why));
        }
        Ok(self.exports.suspend(disk, limit).await?)
    }

    /// Describes the users of a disk other than the exports of this mount.
    async fn other_users(&self, disk: FileId) -> Result<Option<String>> {
        self.ensure_no_guest_waits(disk).await?;
        let mut locks = self.volume.file_locks.live_range_locks(disk).await?;
        locks.retain(|lock| !is_of_daemon(lock) || lock.lock_owner.host != self.volume.me());
        if locks.is_empty() {
            return Ok(None);
        }
        Ok(Some(format!(
            "it is in use by {}. Only a VM on a vhost-user-blk or NBD export of this mount can \
             follow it: stop others, or run the command on their host",
            holders(&self.volume, &locks).await
        )))
    }
}
