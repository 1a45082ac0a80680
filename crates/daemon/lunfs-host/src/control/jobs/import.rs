//! The job that imports an image: a creation whose contents its command writes, through the mount.
//! The daemon reads no image, since those are untrusted and need the caller's access.
//!
//! ```text
//!  daemon:   create, lock, allocate --inode-->                            sync, rename
//!  command:  Waiting ...                       open, Copying ..., Copied
//! ```
//!
//! Invariant: only `Copied` gives the disk its name. The job follows its command like any transfer.

use std::rc::Rc;

use lunfs_api::ErrorKind;
use lunfs_api::reply::{self, Job};
use lunfs_api::request::ImportReport;
use lunfs_api::transfer::TransferStep;
use lunfs_core::{Error, FileId, Kind, Progress, Result};

use super::transfer::Transfer;
use super::{End, NewDisk};
use crate::control::error::{Outcome, RequestError};
use crate::control::server::Server;

impl Server {
    /// Starts the job for the command with this process ID.
    pub(in crate::control) fn start_import(&self, order: NewDisk, pid: i32) -> Outcome<Job> {
        let transfer = Transfer::new(pid);
        transfer.hear(Some((TransferStep::Copying, 0, order.size)), None);
        let job = self.start_creation(order, Some(Rc::clone(&transfer)))?;
        self.add_transfer(&job.id, &transfer);
        Ok(job)
    }

    /// Takes a report of the command, and tells it the state of the job.
    pub(in crate::control) fn report_import(
        &self,
        id: &str,
        report: ImportReport,
    ) -> Outcome<reply::Import> {
        let job = self.jobs.get(id)?;
        let Some(transfer) = self.transfer(id) else {
            return Ok(reply::Import { job, inode: None });
        };
        match report {
            ImportReport::Waiting => transfer.hear(None, None),
            ImportReport::Copying(done) => {
                transfer.hear(Some((TransferStep::Copying, done, job.total)), None);
            }
            ImportReport::Copied => transfer.hear(None, Some(End::Done(String::new()))),
            ImportReport::Interrupted => transfer.hear(None, Some(End::Cancelled(String::new()))),
            ImportReport::Failed { why, is_out_of_space } => {
                let kind = if is_out_of_space { ErrorKind::NoSpace } else { ErrorKind::Invalid };
                transfer.hear(None, Some(End::Failed(RequestError::new(kind, why))));
            }
        }
        let inode = transfer.target.borrow().as_ref().map(|(disk, _)| disk.addr.0);
        Ok(reply::Import { job, inode })
    }

    /// Lets the command write the disk, and waits until it has.
    pub(super) async fn import(
        &self,
        disk: FileId,
        transfer: &Transfer,
        progress: &Progress,
    ) -> Result<()> {
        self.volume.files.admit_transfer(disk, true);
        transfer.target.replace(Some((disk, Vec::new())));
        let end = tokio::select! {
            end = transfer.follow(&self.volume, progress) => end,
            () = progress.until_cancelled() => Some(End::Cancelled(String::new())),
        };
        self.release_target(transfer).await;
        match end {
            Some(End::Done(_)) => Ok(()),
            Some(End::Cancelled(_)) => Err(Kind::Interrupted.into()),
            Some(End::Failed(RequestError(why))) if why.kind == ErrorKind::NoSpace => {
                Err(Error::new(Kind::NoSpace, why.message))
            }
            Some(End::Failed(RequestError(why))) => Err(Error::new(Kind::Invalid, why.message)),
            None => Err(Error::new(Kind::Invalid, "its command has ended")),
        }
    }
}
