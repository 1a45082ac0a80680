//! Control requests of the data mover that belong to no job: roles, and the exports of a move.

use std::time::Duration;

use lunfs_api::reply::Done;
use lunfs_api::transfer::{History, Load, Role, RoleKind, Version};
use lunfs_api::{ErrorKind, Request, request};
use lunfs_core::{FileId, SnapshotStatus};
use lunfs_rules::disk_state::Operation;

use super::disks::id;
use super::error::{Outcome, RequestError};
use super::server::Server;

impl Server {
    fn id_of(&self, disk: FileId) -> String {
        format!("{}/{}", self.volume.superblock().identity, id(disk))
    }

    pub(super) async fn history(&self, path: &str) -> Outcome<History> {
        let disk = self.find_disk(path).await?.id;
        let role = self.exports.role_of(disk).await?;
        let mut snapshots = self.volume.disks.snapshots(disk).await?;
        snapshots.sort_by_key(|snapshot| snapshot.created);
        let version = |SnapshotStatus { name, created, size, .. }| Version {
            name: String::from_utf8_lossy(&name).into_owned(),
            created: (created.seconds, created.nanos),
            size,
        };
        Ok(History {
            id: self.id_of(disk),
            inode: disk.addr.0,
            role,
            ids: snapshots.iter().map(|it| id(it.origin)).collect(),
            versions: snapshots.into_iter().map(version).collect(),
        })
    }

    pub(super) async fn set_role(&self, asked: request::SetRole) -> Outcome<Done> {
        let request::SetRole { ref path, role, unchanged_since, promotes, accepts_damage } = asked;
        let disk = self.find_disk(path).await?.id;
        if role.is_none()
            && !accepts_damage
            && self.exports.role_of(disk).await?.is_some_and(|old| old.kind == RoleKind::Replica)
        {
            self.admit_data(path, disk, Operation::Promote, promotes.as_deref()).await?;
        }
        if self.exports.has_left(disk) {
            let why = format!(
                "the guest of {} can only go on with the new disk: finish the move, or stop its VM",
                self.display_path(path)
            );
            return Err(RequestError::new(ErrorKind::Busy, why));
        }
        let role = role.map(|role| Role { parked: self.exports.parked(disk), ..*role });
        let value = role.map(|role| serde_json::to_vec(&role).expect("a role is JSON"));
        let since = unchanged_since.as_deref().map(str::as_bytes);
        let change = self.volume.disks.set_role(disk, value.as_deref(), since);
        change.await.map_err(|e| self.with_context(path, e))?;
        self.exports.forget_suspended(disk);
        self.exports.unpark(disk);
        self.publish(disk).await;
        self.watch_disk(disk, path).await;
        Ok(Done)
    }

    pub(super) fn guest_load(&self) -> Load {
        let all = self.exports.list().into_iter().flat_map(|export| export.io);
        all.filter(|io| matches!(&*io.op, "read" | "write")).fold(Load::default(), |sum, io| Load {
            requests: sum.requests + io.requests,
            time_us: sum.time_us + io.time_us,
        })
    }

    pub(super) async fn offer_exports(&self, path: &str, to: &str) -> Outcome<Option<String>> {
        let disk = self.find_disk(path).await?.id;
        if let Some(offer) = self.exports.offer(disk, to).await? {
            return Ok(Some(offer));
        }
        // Any export refuses a rename. One of this host has just been passed on.
        let Err(error) = self.volume.disks.check(disk, Operation::Rename).await else {
            return Ok(None);
        };
        let Some(user) = error.refusal.as_ref().and_then(|fact| fact.user.as_ref()) else {
            return Err(self.with_context(path, error).into());
        };
        let (shown, host) = (self.display_path(path), user.name.as_deref().unwrap_or_default());
        let why = format!("the VM of {shown} waits on host {host:?}: finish the move there");
        if user.is_local { Ok(None) } else { Err(RequestError::new(ErrorKind::Busy, why)) }
    }

    pub(super) async fn adopt_exports(
        &self,
        path: &str,
        id: &str,
        offer: Option<String>,
    ) -> Outcome<Done> {
        let disk = self.find_disk(path).await?.id;
        if self.id_of(disk) != id {
            let why = format!("another disk has taken the name {}", self.display_path(path));
            return Err(RequestError::new(ErrorKind::Invalid, why));
        }
        Ok(self.exports.adopt(disk, path, offer).await.map(|()| Done)?)
    }

    pub(super) async fn suspend_exports(
        &self,
        asked: &request::SuspendExports,
    ) -> Outcome<Vec<Request>> {
        let (path, limit) = (&asked.path, Duration::from_millis(asked.limit_ms));
        let disk = self.find_disk(path).await?.id;
        if limit.is_zero() {
            self.exports.resume(disk).await;
        }
        let obstacles = self.exports.obstacles_to_move(disk, asked).await;
        if !obstacles.is_empty() {
            let why = format!("{} cannot move: {}", self.display_path(path), obstacles.join("; "));
            return Err(RequestError::new(ErrorKind::Busy, why));
        }
        self.admit(path, disk, Operation::Move).await?;
        Ok(self.exports.suspend(disk, limit, asked.parks).await?)
    }
}
