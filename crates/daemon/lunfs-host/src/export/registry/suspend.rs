//! Ends or parks the exports of a disk for the last step of its move.
//!
//! Invariant: unless the move commits, they return: after a time, and after a crash of the daemon.

use std::time::{Duration, Instant};

use lunfs_api::{Request, request};
use lunfs_core::FileId;
use lunfs_sys::Result;
use tokio::task;

use super::{ExportSelector, Exports, Protocol, SavedExport, Start};
use crate::export::one_file::HandleCommand;

/// How often, and for how long after its time, an export that does not start is tried again.
const RETRY: Duration = Duration::from_millis(200);
const RETRY_MAX: Duration = Duration::from_secs(300);

/// The exports of a disk that are to return.
pub(super) struct Suspended {
    pub exports: Vec<SavedExport>,
    until: Instant,
}

impl Exports {
    /// Describes the exports of a disk that could not follow it to another volume.
    pub async fn obstacles_to_move(
        &self,
        disk: FileId,
        asked: &request::SuspendExports,
    ) -> Vec<String> {
        let (all, mut found) = (self.list.borrow().clone(), Vec::new());
        for export in all.iter().filter(|export| export.id == disk) {
            let is_open_file = export.protocol == Protocol::File && export.clients.get() > 0;
            let why = if export.saved.is_of_snapshot() {
                Some("unexport this snapshot first".into())
            } else if is_open_file && !asked.parks {
                Some("an open file follows only if the command and both daemons are new".into())
            } else if is_open_file
                && export.file.upgrade().is_some_and(|it| it.guest.get().is_some())
            {
                Some("its guest waits; `lunfs status` says why".into())
            } else {
                self.obstacle(export, asked.assume_reconnect).await
            };
            found.extend(why.map(|why| format!("{}: {why}", export.label())));
        }
        found
    }

    /// Ends or parks the exports of a disk for `limit`, and returns the requests that start them.
    pub async fn suspend(
        &self,
        disk: FileId,
        limit: Duration,
        parks: bool,
    ) -> Result<Vec<Request>> {
        let mut exports = self.to_saved().await;
        exports.retain(|export| export.file() == disk);
        if limit.is_zero() {
            return Ok(exports.iter().map(SavedExport::request).collect());
        }
        let before = self.suspended.borrow_mut().remove(&disk);
        exports.extend(before.into_iter().flat_map(|before| before.exports));
        let requests = exports.iter().map(SavedExport::request).collect();
        let until = Instant::now() + limit.min(RETRY_MAX);
        // Before they end, which saves the list: the next daemon must restore them.
        self.suspended.borrow_mut().insert(disk, Suspended { exports, until });
        let (all, mut result) = (self.list.borrow().clone(), Ok(requests));
        for export in all.iter().filter(|it| it.id == disk) {
            // A VM may be about to open a managed one.
            let is_parked = parks && (export.clients.get() > 0 || export.saved.managed);
            let suspended = match export.file_state() {
                Some(state) if is_parked => state.order_within(HandleCommand::Park, limit).await,
                file => {
                    self.end(&ExportSelector::Number(export.number), file.is_none()).await.map(drop)
                }
            };
            result = suspended.and(result);
        }
        self.resume_at(disk, until);
        result
    }

    fn resume_at(&self, disk: FileId, until: Instant) {
        let weak = self.weak.clone();
        task::spawn_local(async move {
            tokio::time::sleep_until(until.into()).await;
            let is_due = |it: &std::rc::Rc<Exports>| {
                it.suspended.borrow().get(&disk).is_some_and(|it| it.until == until)
            };
            while let Some(exports) = weak.upgrade().filter(is_due) {
                exports.resume(disk).await;
                if until.elapsed() > RETRY_MAX {
                    tracing::error!(event = "export", "a move has failed: export its disk again");
                    exports.forget_suspended(disk);
                }
                drop(exports);
                tokio::time::sleep(RETRY).await;
            }
        });
    }

    /// Starts the suspended exports of a disk. Those that fail stay suspended.
    pub async fn resume(&self, disk: FileId) {
        self.unpark(disk);
        let all = self.suspended.borrow().get(&disk).map(|it| it.exports.clone());
        for export in all.unwrap_or_default() {
            let socket = export.socket.clone();
            let is_there = !self.find(&socket).is_empty();
            if is_there || self.restore_one(export, Start::Restored).await.is_ok() {
                let mut suspended = self.suspended.borrow_mut();
                suspended.values_mut().for_each(|it| it.exports.retain(|it| it.socket != socket));
            }
        }
        self.suspended.borrow_mut().retain(|_, it| !it.exports.is_empty());
        self.save();
    }

    /// The exports of this disk do not return.
    pub fn forget_suspended(&self, disk: FileId) {
        if self.suspended.borrow_mut().remove(&disk).is_some() {
            self.save();
        }
    }
}
