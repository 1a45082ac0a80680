//! Continues for the handles that the previous daemon has saved (R25).
//!
//! The kernel keeps them open, so their processes never learn of the new daemon. Each is either
//! given back its writes and its locks, or refused.

use lunfs_format::RangeLock;
use lunfs_rules::disk_state::Operation;
use lunfs_rules::image_locks::WRITE_BYTE;
use lunfs_rules::loop_client;
use lunfs_rules::relocation::Stage;

use super::{Handles, Release, covers, pid_of};
use crate::error::{Error, Kind, Result};
use crate::export::Attachment;
use crate::export::machine::Client;
use crate::file::exported::{GIVES_UP, is_of_daemon};
use crate::range_lock::image_rules::{NO_WRITERS_BYTE, excludes_writers, may_write};
use crate::range_lock::owners::LockWaiter;
use crate::range_lock::{ClosedOwner, RangeRequest};
use crate::types::Boxed;

impl Handles<'_> {
    /// Precedes all other calls. After an error, requests must wait for another attempt.
    pub fn resume(&self) -> Boxed<'_, Result<()>> {
        Box::pin(async move {
            let stage = self.table().borrow().stage;
            match stage {
                Stage::Settled => {}
                Stage::Left => return self.leave_redo_log().await,
                Stage::Arriving => self.prepare_arrival().await?,
            }
            let (volume, expected) = (&self.file.volume, self.table().borrow().expected);
            if let Some(token) = expected.filter(|_| volume.files.vm(self.file.id).is_none()) {
                volume.file_locks.expect_vm(self.file.id, token);
            }
            for client in self.clients() {
                if let Some(why) = self.resume_process(client).await? {
                    self.refuse(client, &why).await;
                }
            }
            if stage == Stage::Arriving {
                // Again with the locks, which keep other writers away from now on.
                self.refuse_if_late().await?;
                self.table().borrow_mut().stage = Stage::Settled;
            }
            self.save().await;
            self.give_up_before(Release::Nothing).await
        })
    }

    /// The processes that are not refused.
    pub(super) fn clients(&self) -> Vec<Option<Client>> {
        let mut clients = Vec::new();
        for handle in self.table().borrow().handles.values().filter(|it| !it.is_refused) {
            clients.extend((!clients.contains(&handle.client)).then_some(handle.client));
        }
        clients
    }

    /// Returns why the process is refused, if so.
    async fn resume_process(&self, client: Option<Client>) -> Result<Option<String>> {
        let vm = self.table().borrow().vm.filter(|vm| vm.pid == pid_of(client));
        if let Some(vm) = vm {
            let resuming =
                self.file.volume.file_locks.resume_vm(self.file.id, vm, self.ids_of(client));
            if let Some(why) = resuming.await? {
                return Ok(Some(why));
            }
        }
        let (locks, others) = self.locks_of(client).await?;
        let holds = |byte| locks.iter().any(|lock| covers(lock, byte));
        let is_writer = self.table().borrow().writers.contains(&client);
        // The other process may leave without writing.
        if (holds(NO_WRITERS_BYTE) && others.iter().any(may_write))
            || (is_writer && holds(WRITE_BYTE) && others.iter().any(excludes_writers))
        {
            return Err(Error::new(Kind::Locked, "another process has locked the disk: stop one"));
        }
        let locked_mtime = self.table().borrow().locked_mtime.filter(|_| holds(NO_WRITERS_BYTE));
        let is_arriving = self.table().borrow().stage == Stage::Arriving;
        let resuming = async {
            match is_writer && is_arriving {
                true => self.admit_arriving_writer(client).await?,
                false => self.resume_writer(client, is_writer).await?,
            }
            for lock in &locks {
                let waiter = LockWaiter::new(false);
                self.file.volume.file_locks.lock_range(self.file.id, lock, &waiter).await?;
            }
            let Some(mtime) = locked_mtime else { return Ok(None) };
            // With the locks, which keep new writers away.
            self.file.volume.disks.check(self.file.id, Operation::Use).await?;
            let why = "the disk was written since its daemon ended";
            Ok((self.mtime().await? != mtime).then(|| why.into()))
        };
        resuming.await.or_else(|e: Error| {
            let is_final = matches!(e.kind, Kind::Invalid | Kind::Stale) && !is_arriving;
            if is_final { Ok(Some(e.to_string())) } else { Err(e) }
        })
    }

    /// The saved locks of a process, and the current ones of processes outside this export.
    async fn locks_of(
        &self,
        client: Option<Client>,
    ) -> Result<(Vec<RangeRequest>, Vec<RangeLock>)> {
        let table = self.table().borrow().clone();
        let mut own = table.locks;
        own.retain(|lock| table.handles.get(&lock.handle).is_some_and(|it| it.client == client));
        let mut others = match own.is_empty() {
            true => Vec::new(),
            false => self.file.volume.file_locks.live_range_locks(self.file.id).await?,
        };
        let is_ours = |lock: &RangeLock| table.handles.contains_key(&(lock.handle & !GIVES_UP));
        others.retain(|lock| !is_of_daemon(lock) && !is_ours(lock));
        Ok((own, others))
    }

    /// The log also lists a process whose daemon died while it took the disk or gave it up.
    async fn resume_writer(&self, client: Option<Client>, is_writer: bool) -> Result<()> {
        if self.file.admitted.borrow().contains(&client) {
            return Ok(());
        }
        if !self.file.has_served(client)? && self.file.listings_of(client).await?.is_empty() {
            let why = "the redo log of its daemon is missing, or another writer has used the disk";
            return if is_writer { Err(Error::new(Kind::Invalid, why)) } else { Ok(()) };
        }
        self.enter_once(client).await?;
        self.table().borrow_mut().writers.extend((!is_writer).then_some(client));
        Ok(())
    }

    pub(super) async fn enter_once(&self, client: Option<Client>) -> Result<()> {
        if self.file.admitted.borrow().contains(&client) {
            return Ok(());
        }
        self.file.enter(client, Attachment::Client).await?;
        // The replay for another process has carried this one over already. This daemon then owns
        // the log, whose clients it knows without a read.
        let logged = self.file.logged_clients().unwrap_or_default();
        if logged.iter().filter(|it| Some(**it) == client).count() > 1 {
            self.file.redo_log().into_iter().for_each(|log| log.leave(client));
        }
        Ok(())
    }

    pub(super) async fn refuse(&self, client: Option<Client>, why: &str) {
        let label = loop_client::label(pid_of(client).into());
        tracing::error!(event = "export", "{}: {label} gets I/O errors: {why}", self.file.name);
        self.table().borrow_mut().writers.retain(|writer| *writer != client);
        for handle in self.table().borrow_mut().handles_of(client) {
            (handle.may_write, handle.is_refused) = (false, true);
        }
        if self.file.admitted.borrow().contains(&client) {
            self.file.exit(client).await;
        }
        let locks = &self.file.volume.file_locks;
        for id in self.ids_of(client) {
            locks.unlock_on_close(self.file.id, ClosedOwner::Handle(id)).await;
            locks.close_for_process(self.file.id, id).await;
        }
    }

    fn ids_of(&self, client: Option<Client>) -> Vec<u64> {
        let table = self.table().borrow();
        table.handles.iter().filter(|(_, it)| it.client == client).map(|(id, _)| *id).collect()
    }
}
