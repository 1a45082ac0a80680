//! Standbys: connections that hold nothing of their file, such as the two ends of a migration
//! while the other one runs (R26).
//!
//! | client | is a standby | until |
//! |---|---|---|
//! | vhost-user-blk | from its connection, and after it has migrated | its rings start (`guest`) |
//! | NBD, if the export expects a migration | from its connection | its first write |
//!
//! Invariants:
//! - A standby has no writes, so no redo log lists it.
//! - A client that a redo log may list is no standby: it is replayed or refused at once (R25).

use std::cell::Cell;
use std::time::Duration;

use lunfs_format::Timestamp;
use tokio::sync::Mutex;

use super::BlockFile;
use super::machine::Client;
use super::writer::{Attachment, is_taken, remove};
use crate::error::{Error, Kind, Result};
use crate::types::Boxed;

/// How long the first write of an NBD client waits for the source to disconnect, and the interval
/// at which it looks.
const SOURCE_MAX: Duration = Duration::from_secs(60);
const SOURCE_PAUSE: Duration = Duration::from_millis(50);

/// NBD has no message that tells a migration from a second VM, so the administrator announces one.
#[derive(Default)]
pub(super) struct Incoming {
    is_expected: Cell<bool>,
    /// The disk's modification time at the standby's first write.
    seen: Cell<Option<Timestamp>>,
    /// An NBD client is admitted, and has not written yet.
    pub is_unwritten: Cell<bool>,
    taking_over: Mutex<()>,
}

impl Incoming {
    fn is_expected(&self) -> bool {
        self.is_expected.get()
    }

    /// Whether the next write must wait for `take_over`.
    pub fn is_due(&self) -> bool {
        self.is_expected() || self.is_unwritten.get()
    }
}

impl BlockFile {
    /// Makes NBD clients standbys, until one has written.
    pub fn expect_migration(&self) {
        self.incoming.is_expected.set(self.is_disk && self.writer_lock().is_some());
    }

    pub(super) async fn may_stand_by(
        &self,
        client: Option<Client>,
        attachment: Attachment,
    ) -> Result<bool> {
        let is_wanted = attachment == Attachment::Guest || self.incoming.is_expected();
        let Some(log) = self.redo_log().filter(|_| is_wanted && self.writer_lock().is_some())
        else {
            return Ok(false);
        };
        self.ensure_same_file(client)?;
        if !self.listings_of(client).await?.is_empty()
            || log.clients()?.iter().any(|it| it.is(client))
            || log.is_refused(client)?
        {
            return Ok(false);
        }
        if self.standbys.borrow().is_empty() {
            self.incoming.seen.set(None);
        }
        Ok(attachment == Attachment::Guest || self.incoming.is_expected())
    }

    pub(super) fn is_standby(&self, client: Option<Client>) -> bool {
        self.standbys.borrow().contains(&client)
    }

    /// Admits one connection of a standby. The caller has the writer lock.
    pub(super) async fn promote(&self, client: Option<Client>) -> Result<()> {
        self.entering.set(self.entering.get() + 1);
        let entered = self.try_enter(client, Attachment::Guest).await;
        self.entering.set(self.entering.get() - 1);
        if let Err(error) = entered {
            self.give_up_if_unused(None).await;
            return Err(error);
        }
        if remove(&self.standbys, client) {
            self.admitted.borrow_mut().push(client);
            return Ok(());
        }
        // It has disconnected meanwhile.
        self.leave(client).await;
        self.give_up_if_unused(None).await;
        Ok(())
    }

    /// Makes an admitted connection a standby, which keeps the writer lock.
    pub(super) async fn demote(&self, client: Option<Client>) -> Result<()> {
        let log = self.redo_log().expect("it has the writer lock");
        self.cache.clear();
        self.unlist_and_leave(log, client).await?;
        assert!(remove(&self.admitted, client), "it is admitted");
        self.standbys.borrow_mut().push(client);
        Ok(())
    }

    /// Precedes a write. Admits the standbys of an announced migration once its source is gone.
    pub(super) fn take_over(&self) -> Boxed<'_, Result<()>> {
        Box::pin(async move {
            let device = &self.volume.device;
            let end = device.now() + SOURCE_MAX;
            let _alone = self.incoming.taking_over.lock().await;
            while self.incoming.is_expected() {
                match self.try_take_over().await {
                    Ok(()) => self.incoming.is_unwritten.set(self.incoming.is_expected.take()),
                    Err(e) if is_taken(&e) && device.now() < end => {
                        device.sleep(SOURCE_PAUSE).await;
                    }
                    Err(e) => return Err(e),
                }
            }
            if self.incoming.is_unwritten.get() {
                self.outdate_record().await?;
                self.incoming.is_unwritten.set(false);
            }
            Ok(())
        })
    }

    async fn try_take_over(&self) -> Result<()> {
        self.ensure_unchanged().await?;
        // Meanwhile no client that leaves may release the writer lock.
        self.entering.set(self.entering.get() + 1);
        let promoted = self.promote_all().await;
        self.entering.set(self.entering.get() - 1);
        self.give_up_if_unused(None).await;
        promoted
    }

    async fn promote_all(&self) -> Result<()> {
        self.lock_writer().await?;
        // Again, now that the source can write no more.
        self.ensure_unchanged().await?;
        loop {
            let Some(client) = self.standbys.borrow().first().copied() else { return Ok(()) };
            self.promote(client).await?;
        }
    }

    /// A source that writes after the destination has begun to was not stopped.
    async fn ensure_unchanged(&self) -> Result<()> {
        let (volume, seen) = (&self.volume, &self.incoming.seen);
        // Under the lock, for which the source completes its writes.
        let (_disk, top, guard) = volume.chains.lock_disk(self.id).await?;
        volume.inodes.write_back(&guard).await?;
        volume.chains.release_borrowed_soon(self.id);
        let now = volume.inodes.current_ref(top).mtime;
        seen.set(seen.get().or(Some(now)));
        if seen.get() == Some(now) {
            return Ok(());
        }
        let why = "another client has written the disk while this one waited for it: stop this VM";
        Err(Error::new(Kind::Invalid, why))
    }
}
