//! The job that imports an image: a creation whose contents its command writes, through the mount.
//! The daemon reads no image, since those are untrusted and need the caller's access.
//!
//! ```text
//!  daemon:   create, lock, allocate --inode-->                            sync, rename
//!  command:  Waiting ...                       open, Copying ..., Copied
//! ```
//!
//! Invariant: only `Copied` gives the disk its name. A command that has died has closed the disk.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::{Rc, Weak};
use std::time::{Duration, Instant};

use lunfs_api::reply::{self, Job};
use lunfs_api::request::ImportReport;
use lunfs_core::{Error, FileId, Kind, Progress, Result, Volume};

use super::Order;
use crate::control::error::Outcome;
use crate::control::server::Server;

/// How long a command may be silent before it has opened the disk. Later it may be stopped.
const SILENCE_MAX: Duration = Duration::from_secs(30);
const POLL: Duration = Duration::from_millis(20);

/// The running imports, by the ID of their job.
#[derive(Default)]
pub(in crate::control) struct Imports(RefCell<BTreeMap<String, Weak<Import>>>);

/// What a job and its command know of each other.
pub(in crate::control) struct Import {
    disk: Cell<Option<FileId>>,
    report: RefCell<(ImportReport, Instant)>,
}

impl Server {
    /// Starts the job.
    pub(in crate::control) fn start_import(&self, order: Order) -> Outcome<Job> {
        let report = RefCell::new((ImportReport::Waiting, Instant::now()));
        let import = Rc::new(Import { disk: Cell::default(), report });
        let job = self.start_creation(order, Some(Rc::clone(&import)))?;
        let mut all = self.imports.0.borrow_mut();
        all.retain(|_, import| import.strong_count() > 0);
        all.insert(job.id.clone(), Rc::downgrade(&import));
        Ok(job)
    }

    /// Takes a report of the command, and tells it the state of the job.
    pub(in crate::control) fn report_import(
        &self,
        id: &str,
        report: ImportReport,
    ) -> Outcome<reply::Import> {
        let import = self.imports.0.borrow().get(id).and_then(Weak::upgrade);
        if let Some(import) = &import {
            let mut last = import.report.borrow_mut();
            // A report that has timed out may arrive after the last one.
            if matches!(last.0, ImportReport::Waiting | ImportReport::Copying(_)) {
                *last = (report, Instant::now());
            }
        }
        let inode = import.and_then(|import| import.disk.get()).map(|disk| disk.addr.0);
        Ok(reply::Import { job: self.jobs.get(id)?, inode })
    }
}

impl Import {
    /// Lets the command write the disk, and waits until it has.
    pub(super) async fn follow(
        &self,
        (volume, disk): (&Volume, FileId),
        size: u64,
        progress: &Progress,
    ) -> Result<()> {
        progress.begin("copying", size);
        self.disk.set(Some(disk));
        loop {
            progress.ensure_not_cancelled()?;
            let (report, at) = self.report.borrow().clone();
            match report {
                ImportReport::Copied => return Ok(()),
                ImportReport::Interrupted => return Err(Kind::Interrupted.into()),
                ImportReport::Failed { why, is_out_of_space } => {
                    let kind = if is_out_of_space { Kind::NoSpace } else { Kind::Invalid };
                    return Err(Error::new(kind, why));
                }
                ImportReport::Copying(done) if volume.inodes.is_open(disk) => progress.reach(done),
                ImportReport::Waiting if at.elapsed() < SILENCE_MAX => {}
                ImportReport::Copying(_) | ImportReport::Waiting => {
                    return Err(Error::new(Kind::Invalid, "its command has ended"));
                }
            }
            tokio::time::sleep(POLL).await;
        }
    }
}
