//! Makes the changes of processes durable before they return, as NFS does.
//!
//! Linux passes neither `sync` nor `syncfs` to this kind of mount, so nothing may be left for them:
//! names and attributes are committed by their requests, and contents by `close`. Requests that
//! wait at the same time share a record of the journal.

use std::rc::Rc;
use std::time::Duration;

use lunfs_core::{Attr, FileId, Kind, Recall};
use lunfs_sys::process::is_killed;
use rustix::io::Errno;
use tokio::task::spawn_local;
use tokio::time::timeout;

use super::device::FuseResult;
use super::server::Server;
use crate::fuse_wire::translate::OrErrno;
use crate::privacy::close_to_others;

/// How often a wait looks whether its caller was killed.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

impl Server {
    /// Commits what `thread` has just done to a file or a directory. The change cannot be taken
    /// back, so only a fatal signal ends the wait.
    pub(super) async fn commit(&self, file: FileId, thread: u32) -> FuseResult<()> {
        let volume = Rc::clone(&self.volume);
        let mut commit = spawn_local(async move {
            match volume.data.fsync(file).await {
                // It was deleted since.
                Err(error) if error.kind == Kind::Stale => volume.sync().await.or_errno(),
                synced => synced.or_errno(),
            }
        });
        loop {
            match timeout(POLL_INTERVAL, &mut commit).await {
                Ok(ended) => return ended.map_err(|_| Errno::IO)?,
                Err(_) if is_killed(thread.cast_signed()) => return Ok(()),
                Err(_) => {}
            }
        }
    }

    /// The same for a change of attributes. Those that a thread gives a file which it is creating
    /// wait for its `close`, or `cp -p` and `tar` would commit five times for each file.
    pub(super) async fn commit_attributes(&self, file: FileId, thread: u32) -> FuseResult<()> {
        if self.handles.borrow_mut().leave_to_creator(file, thread) {
            return Ok(());
        }
        self.commit(file, thread).await
    }

    /// The attributes of a file after a commit. The kernel would take an outdated size for new.
    pub(super) async fn refreshed(&self, before: Attr) -> Attr {
        self.volume.files.getattr(before.id).await.unwrap_or(before)
    }

    /// Commits what was changed through a handle that `thread` closes.
    pub(super) async fn commit_at_close(&self, handle: u64, thread: u32) -> FuseResult<()> {
        let file = self.file_of(0, Some(handle))?;
        let has_created = self.handles.borrow_mut().end_creation(handle);
        // A killed process reports no success, and must not wait for the LUN.
        if !self.handles.borrow().has_changed_file(handle) || is_killed(thread.cast_signed()) {
            return Ok(());
        }
        let is_disk = self.nodes.borrow().is_disk(self.nodes.borrow().number(file));
        // `cp -p` and `mv` give it the mode of its original.
        if has_created && is_disk {
            close_to_others(&self.volume, file).await.or_errno()?;
        }
        self.volume.data.sync_data_and_try_times(file, Recall::KeepMap).await.map(drop).or_errno()
    }
}
