//! The clients of a file export follow their disk to another volume (R40).
//!
//! ```text
//!  source   park --> the move commits --> leave
//!             '--> unpark                   |
//!  target                                   '--> resume --> the role ends --> unpark
//! ```
//!
//! Invariants:
//! - A parked export keeps its locks, and has no write that is not durable.
//! - `unpark` and the commit both hold the disk's guard, so only one of them succeeds.
//! - At any moment a role or the clients' own locks keep other writers from either disk.

use lunfs_rules::disk_state::Condition;
use lunfs_rules::relocation::Stage;

use super::Handles;
use crate::error::{Error, Kind, Result};
use crate::export::machine::Client;
use crate::file::exported::Parked;
use crate::range_lock::image_rules::handle_of;
use crate::types::Boxed;

impl Handles<'_> {
    /// Lets a move commit. The caller serves nothing until `unpark` allows it. `export` is the
    /// number that owns its marker.
    pub fn park(&self, export: u64) -> Boxed<'_, Result<()>> {
        Box::pin(async move {
            let (file, volume) = (self.file, &self.file.volume);
            let _operation = volume.lifecycle.operation()?;
            let is_uninformed = file.redo_log().is_some_and(|it| it.report_all_again());
            file.flush().await?;
            // The new disk would know of neither a failed flush nor a later VM.
            if volume.has_lost_writes() || is_uninformed {
                return Err(Error::new(Kind::Busy, "its guest has yet to learn of a failed flush"));
            }
            let _guard = volume.locks.acquire(file.id).await?;
            let tokens = volume.files.tokens(file.id).await?;
            let vm = volume.files.vm(file.id).filter(|vm| !vm.token.may_return);
            let fenced = vm.filter(|vm| tokens.fences(vm.token));
            if fenced.is_some() {
                volume.file_locks.withdraw_vm(file.id);
            }
            if fenced.is_some_and(|vm| vm.is_open())
                || self.table().borrow().stage != Stage::Settled
            {
                return Err(Error::new(Kind::Busy, "its VM has lost the disk: stop that VM"));
            }
            file.end_parking();
            file.parked_as.set(Some(handle_of(export)));
            volume.files.parked.borrow_mut().push(Parked {
                disk: file.id,
                marker: handle_of(export),
                writer_lock: file.writer_lock().map(handle_of),
                is_writable: !file.is_read_only(),
            });
            Ok(())
        })
    }

    /// Keeps any further move from committing. Returns whether the caller may serve.
    pub fn unpark(&self) -> Boxed<'_, Result<bool>> {
        Box::pin(async move {
            // First: a commit that has counted it holds the guard until it has set the role.
            self.file.end_parking();
            let has_role = self.durable_role().await? != Condition::Ordinary;
            Ok(self.table().borrow().stage.may_serve(has_role))
        })
    }

    /// Gives up a disk that has moved. Afterwards the table may pass to the new disk.
    pub fn leave(&self) -> Boxed<'_, Result<()>> {
        Box::pin(async move {
            self.file.end_parking();
            if self.durable_role().await? != Condition::Moved {
                return Err(Error::new(Kind::Invalid, "the disk has not moved"));
            }
            if std::mem::replace(&mut self.table().borrow_mut().stage, Stage::Left) != Stage::Left {
                // Before the log drops the writers: after a crash in between they would be refused.
                self.save().await;
            }
            self.leave_redo_log().await
        })
    }

    /// No daemon admits a process that the log of another file lists.
    pub(super) async fn leave_redo_log(&self) -> Result<()> {
        let writers = self.table().borrow().writers.clone();
        for client in writers {
            if self.file.has_served(client)? {
                self.enter_once(client).await?;
                self.file.exit(client).await;
            }
            if self.file.has_served(client)? {
                return Err(Error::new(
                    Kind::Io,
                    "its guest stays in the redo log of the old disk",
                ));
            }
        }
        Ok(())
    }

    /// A crash must not take back a change of the role on which a daemon has acted.
    async fn durable_role(&self) -> Result<Condition> {
        let (volume, disk) = (&self.file.volume, self.file.id);
        let _operation = volume.lifecycle.operation()?;
        let guard = volume.locks.acquire(disk).await?;
        let role = volume.files.role(disk).await?;
        drop(guard);
        volume.store.journal().commit(&volume.device).await.map(|()| role)
    }

    /// Makes the counters of the new disk cover the token, so that the next VM gets a higher one.
    pub(super) async fn prepare_arrival(&self) -> Result<()> {
        self.refuse_if_late().await?;
        self.table().borrow_mut().locked_mtime = None;
        let (volume, table) = (&self.file.volume, self.table().borrow().clone());
        let Some(token) = table.vm.map(|vm| vm.token).or(table.expected) else { return Ok(()) };
        let store = async || {
            let guard = volume.locks.acquire(self.file.id).await?;
            let mut tokens = volume.files.tokens(self.file.id).await?;
            tokens.drawn = tokens.drawn.max(token.number);
            volume.files.store_tokens(&guard, tokens).await
        };
        Box::pin(volume.store.with_space(store)).await
    }

    pub(super) async fn admit_arriving_writer(&self, client: Option<Client>) -> Result<()> {
        self.enter_once(client).await?;
        self.file.take_over().await
    }

    /// Also commits what the arrival has changed, before the saved table relies on that.
    pub(super) async fn refuse_if_late(&self) -> Result<()> {
        if Stage::Arriving.is_too_late(self.durable_role().await? == Condition::Unfinished) {
            self.table().borrow_mut().expected = None;
            for client in self.clients() {
                self.refuse(client, "the move of its disk was finished without it").await;
            }
        }
        Ok(())
    }
}
