//! The requests about the volume as a whole, its hosts and their locks.

use std::os::unix::ffi::OsStrExt as _;
use std::time::Duration;

use lunfs_api::reply::{
    Done, Fenced, Grown, Host, Lock, MountState, Overview, RangeLock, Reservation, Upgraded,
};
use lunfs_core::{LockStatus, StopReason, fence_order};
use lunfs_format::{BLOCK, BlockNo};
use lunfs_sys::text::encode;

use super::describe;
use super::error::Outcome;
use super::server::Server;
use crate::observe::fullness::Level;

impl Server {
    pub(super) async fn info(&self) -> Outcome<Overview> {
        let (volume, config) = (&self.volume, &self.config);
        let stopped = volume.stopped().map(|reason| match reason {
            StopReason::Unmounted => "unmounted".to_owned(),
            StopReason::Stopped(why) => why,
        });
        // This blocks while the lease is expired; report the other fields anyway.
        let space = async {
            let end = tokio::time::Instant::now() + Duration::from_secs(1);
            // In this order, so that space which is freed in between counts as free.
            let freeing =
                tokio::time::timeout(Duration::from_millis(300), volume.files.blocks_to_free());
            let freeing = freeing.await.ok().and_then(Result::ok);
            (freeing, tokio::time::timeout_at(end, volume.store.space()).await)
        };
        let ((blocks_freeing, space), reservation) = tokio::join!(space, self.reservation());
        let space = space.ok().and_then(Result::ok);
        let mount = MountState {
            mountpoint: encode(&self.mount.point),
            device: format!("{}:{}", self.mount.device.0, self.mount.device.1),
            name: config.name.clone(),
            slot: volume.slot().0,
            pid: std::process::id(),
            daemon_version: Some(config.build.0.into()),
            daemon_commit: Some(config.build.1.into()),
            program_replaced: is_program_replaced(),
            read_only: self.is_read_only(),
            key: volume.key().map(|key| key.to_string()),
            io: config.engine.name().into(),
            stopped,
            lease_expired: volume.is_lease_expired(),
            blocks_total: space.map(|space| space.total),
            blocks_free: space.map(|space| space.free),
            blocks_available: space.map(|space| space.available),
            blocks_available_to_root: space.map(|space| space.available_to_root),
            // Computed without hysteresis, so it may differ from the last log entry.
            fullness: space.map(|space| Level::Enough.next(&space).into()),
            blocks_freeing,
            blocks_in_flush_logs: (volume.inodes.permits_flush_logs())
                .then(|| volume.inodes.flush_log_blocks_in_use()),
            unmap_unit: volume.store.unmap_unit().ok(),
            unmap_refusal: volume.store.unmap_unit().err(),
        };
        let properties = describe::properties(config.source.clone(), &volume.current_superblock());
        let fence = config.fence.into();
        Ok(Overview { properties, fence, reservation, mount, ..Overview::default() })
    }

    pub(super) async fn confirm_space(&self, bytes: u64) -> Outcome<Done> {
        let blocks = bytes.div_ceil(BLOCK as u64);
        self.volume.store.space_for(|space| blocks <= space.available).await?;
        Ok(Done)
    }

    /// The state of the array.
    async fn reservation(&self) -> Option<Reservation> {
        let array = self.config.array.as_ref()?;
        let hosts = tokio::time::timeout(Duration::from_secs(3), self.volume.hosts()).await;
        let slots = match hosts {
            Ok(Ok(hosts)) => hosts.into_iter().map(|host| host.heartbeat).collect(),
            Ok(Err(_)) | Err(_) => vec![None],
        };
        let superblock = self.volume.superblock();
        let (locking, late_writes) = (superblock.locking(), superblock.late_writes());
        Some(array.report(&slots, locking, late_writes, array.trust(superblock)).await)
    }

    pub(super) async fn fence(&self, host: &str, absent: bool) -> Outcome<Fenced> {
        let fenced = fence_order::issue(&self.volume, host, absent).await?;
        Ok(Fenced { fenced: fenced.iter().map(ToString::to_string).collect() })
    }

    pub(super) async fn upgrade(&self) -> Outcome<Upgraded> {
        let changed = self.volume.upgrade().await?;
        let (source, superblock) = (self.config.source.clone(), self.volume.current_superblock());
        Ok(Upgraded { changed, properties: describe::properties(source, &superblock) })
    }

    pub(super) async fn grow(&self, size: Option<u64>) -> Outcome<Grown> {
        let changed = self.volume.grow(size).await?;
        let (source, superblock) = (self.config.source.clone(), self.volume.current_superblock());
        Ok(Grown { changed, properties: describe::properties(source, &superblock) })
    }

    pub(super) async fn hosts(&self) -> Outcome<Vec<Host>> {
        Ok(self.volume.hosts().await?.iter().map(describe::host).collect())
    }

    pub(super) async fn locks(&self, path: Option<&str>) -> Outcome<Vec<Lock>> {
        let wanted = match path {
            Some(path) => Some(self.find(path).await?.addr),
            None => None,
        };
        let is_wanted = |lock: &LockStatus| wanted.is_none_or(|addr: BlockNo| addr == lock.addr);
        let mut locks = self.volume.locks();
        locks.retain(is_wanted);
        Ok(locks.iter().map(describe::lock).collect())
    }

    pub(super) async fn range_locks(&self, path: Option<&str>) -> Outcome<Vec<RangeLock>> {
        let mut locks = match path {
            None => self.volume.file_locks.local_range_locks(),
            Some(path) => {
                let file = self.find(path).await?;
                let all = self.volume.file_locks.range_locks(file).await?;
                all.into_iter().map(|lock| (file, lock)).collect()
            }
        };
        // Scripts take any lock for a user of the disk's current state.
        locks.retain(|(_, lock)| !lunfs_core::range_lock::is_snapshot_marker(lock));
        if locks.is_empty() {
            return Ok(Vec::new());
        }
        let hosts = self.volume.hosts().await?;
        let rows = locks.iter().map(|(file, lock)| describe::range_lock(*file, lock, &hosts));
        Ok(rows.collect())
    }
}

/// Whether the file of this program was replaced or removed, as an upgrade does.
fn is_program_replaced() -> bool {
    // The link is read without I/O, unlike the attributes of its target.
    let program = std::fs::read_link("/proc/self/exe");
    program.is_ok_and(|path| path.as_os_str().as_bytes().ends_with(b" (deleted)"))
}
