//! Copies that the array makes into a disk, which may go on after this host was fenced (R32).
//!
//! Invariant: the disk has a mark from before the first copy until the last one has ended. While it
//! has that, no host frees its blocks. A mark that was left is removed only after [`HOLD`].

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use lunfs_api::transfer::Location;
use lunfs_core::env::Offload;
use lunfs_core::{Error, FileId, Kind, Result, Segment, XattrMode};
use lunfs_format::xattr::OFFLOAD_XATTR;
use lunfs_rules::limits::OFFLOAD_MAX;
use lunfs_sys::random_bytes;
use tokio::sync::{Mutex, RwLock};

use super::error::Outcome;
use super::server::Server;
use crate::array::Array;
use crate::export::lock_for_job;

/// How long an array is assumed to continue a copy at most.
const HOLD: Duration = Duration::from_secs(120);

/// When this daemon first found each mark that was left, by its random value.
#[derive(Default)]
pub(super) struct Doubts(RefCell<BTreeMap<Vec<u8>, Instant>>);

/// The copies of one job.
#[derive(Default)]
pub(super) struct Copies {
    /// Each holds it for reading. `true`: no more may begin.
    running: RwLock<bool>,
    is_marked: Mutex<bool>,
    is_in_doubt: Cell<bool>,
}

impl Server {
    pub(super) async fn locate(&self, inode: u64, at: u64, len: u64) -> Outcome<Option<Location>> {
        let Some(lun) = self.config.array.as_ref().and_then(Array::copy_name) else {
            return Err(Error::new(Kind::Unsupported, "the source is on no SCSI array").into());
        };
        let file = self.open_file(inode)?;
        let mapped = self.volume.data.map_direct_read(file, at, len.min(OFFLOAD_MAX)).await?;
        Ok(mapped.and_then(|mapped| match *mapped.segments {
            [Segment { at: Some(offset), len: whole }] if whole == len => {
                Some(Location { lun, offset })
            }
            _ => None,
        }))
    }

    pub(super) async fn copy_into(
        &self,
        disk: FileId,
        copies: &Copies,
        at: u64,
        len: u64,
        Location { lun, offset }: Location,
    ) -> Result<()> {
        let has_ended = copies.running.read().await;
        if *has_ended {
            return Err(Error::new(Kind::NotFound, "the job has ended"));
        }
        let mut is_marked = copies.is_marked.lock().await;
        if !*is_marked {
            let mark = random_bytes::<16>();
            self.volume.files.set_xattr(disk, OFFLOAD_XATTR, &mark, XattrMode::Any).await?;
            // Before the array begins: after a crash, only the mark keeps its destination.
            self.volume.data.fsync(disk).await?;
            *is_marked = true;
        }
        drop(is_marked);
        let copied =
            self.volume.data.offload(disk, at, len, &Offload::Copy { lun, from: offset }).await;
        if copied.as_ref().is_err_and(|e| !matches!(e.kind, Kind::Unsupported | Kind::NoSpace)) {
            copies.is_in_doubt.set(true);
        }
        copied
    }

    /// Waits for the copies of a job, and removes the mark unless one is in doubt.
    pub(super) async fn end_copies(&self, disk: FileId, copies: &Copies) {
        *copies.running.write().await = true;
        if *copies.is_marked.lock().await && !copies.is_in_doubt.get() {
            // After a failure the next job waits.
            drop(self.volume.files.set_flag(disk, OFFLOAD_XATTR, false).await);
        }
    }

    /// Takes the locks of a job. Fails while a copy of an earlier one may still be running.
    pub(super) async fn lock_settled(&self, disk: FileId) -> Result<Vec<u64>> {
        let owners = lock_for_job(&self.volume, disk).await?;
        let settled = self.remove_old_mark(disk).await;
        if settled.is_err() {
            self.unlock_job(disk, &owners).await;
        }
        settled.map(|()| owners)
    }

    pub(super) async fn unlock_job(&self, disk: FileId, owners: &[u64]) {
        for owner in owners {
            self.volume.file_locks.unlock_image(disk, *owner).await;
        }
    }

    /// Precedes the deletion of a disk.
    pub(super) async fn settle(&self, disk: FileId) -> Result<()> {
        if self.volume.files.has_flag(disk, OFFLOAD_XATTR).await == Ok(true) {
            self.unlock_job(disk, &self.lock_settled(disk).await?).await;
        }
        Ok(())
    }

    async fn remove_old_mark(&self, disk: FileId) -> Result<()> {
        let mark = match self.volume.files.get_xattr(disk, OFFLOAD_XATTR).await {
            Err(e) if e.kind == Kind::NoAttribute => return Ok(()),
            mark => mark?,
        };
        let age =
            self.doubts.0.borrow_mut().entry(mark.clone()).or_insert_with(Instant::now).elapsed();
        if let Some(left) = HOLD.checked_sub(age) {
            let seconds = left.as_secs() + 1;
            let why = format!("the array may still copy into it; try again in {seconds} s");
            return Err(Error::new(Kind::Busy, why));
        }
        self.doubts.0.borrow_mut().remove(&mark);
        self.volume.files.set_flag(disk, OFFLOAD_XATTR, false).await
    }
}
