//! Admission of clients: acquiring the disk, and replaying the redo log of a dead daemon for a
//! client that reconnects (R25).

use lunfs_format::Holder;

use super::BlockFile;
use super::machine::Client;
use super::redo_log::{
    Change, DeadLog, Header, RedoLog, had_another_file, is_restored, last_values, within,
};
use super::resumption::{Refusal, Resumption};
use crate::chain::effect::{Changes, Effect};
use crate::error::{Error, Kind, Result};
use crate::file::listings::Listing;
use crate::types::Boxed;

/// How many daemons of other mounts may die during one admission.
const DEATHS_MAX: u32 = 8;

impl BlockFile {
    /// Runs before a client's first request. On success the disk has every write that a dead daemon
    /// acknowledged to this client, and no other writer has changed it since.
    pub(super) fn admit(&self, client: Option<Client>) -> Boxed<'_, Result<()>> {
        Box::pin(async move {
            self.ensure_same_file(client)?;
            let Some(log) = self.redo_log() else { return Ok(()) };
            if let Some(anchor) = &self.anchor {
                Box::pin(self.outlast_dead_daemons(anchor)).await?;
            }
            let _admission = log.admission.lock().await;
            for _ in 0..DEATHS_MAX {
                if log.is_refused(client)? {
                    return Err(Error::new(Kind::Stale, "another writer has used the disk since"));
                }
                let dead = match log.lock_dead_log(client)? {
                    Some(dead) => Some(self.resume_with_log(log, client, dead).await?),
                    None => self.acquire_without_log(log, client).await.map(|()| None)?,
                };
                // Direct writes are not logged, so the map entries of earlier writes must be
                // durable. The client joins only afterwards, because a refused client never calls
                // `leave`.
                self.flush().await?;
                // Another mount on this machine may have held the log during `lock_dead_log` and
                // died since.
                if dead.is_none() && log.dead_log_lists(client)? {
                    continue;
                }
                log.join(client, dead, self.volume.me());
                // The new client may be unlisted, unknown, or due to learn of a failed flush.
                self.cache.clear();
                // After the log has the client: a crash in between must not look like a missing
                // log. After a failure, its first change tries again.
                let listed = self.list_clients(log, None).await;
                if let Some(anchor) = &self.anchor {
                    anchor.has_unlisted_client.set(listed.is_err());
                } else if self.is_disk {
                    self.boot_trace.arm();
                }
                return Ok(());
            }
            let why = "the redo log of its dead daemon cannot be read: stop this VM and check its \
                   file systems";
            Err(Error::new(Kind::Io, why))
        })
    }

    /// A VM whose daemon died may find another file at its socket, because its own was restored or
    /// converted to a disk. Its acknowledged writes would be missing, yet its next flush would
    /// succeed.
    pub(super) fn ensure_same_file(&self, client: Option<Client>) -> Result<()> {
        let log = self.redo_log().map(|log| log.location.path.as_path());
        if let Some(client) = client
            && had_another_file(&self.machine, log, client)?
        {
            let why = "when its daemon died, it had another file or write access at this socket: \
                       restore that export, or stop the VM and start it again";
            return Err(Error::new(Kind::Invalid, why));
        }
        Ok(())
    }

    /// Why the next daemon would refuse a client after a restart now. First mends what it can.
    pub fn refusal_after_restart(&self) -> Boxed<'_, Result<Option<Refusal>>> {
        Box::pin(async move {
            let Some(log) = self.redo_log() else { return Ok(None) };
            let _admission = log.admission.lock().await;
            let clients = self.admitted.borrow().clone();
            if clients.is_empty() {
                return Ok(None);
            }
            self.volume.disks.acquire_disk(self.id, None).await?;
            self.list_clients(log, None).await?;
            for client in clients {
                if let Some(refusal) = self.resumption_after_restart(log, client).await?.refusal() {
                    return Ok(Some(refusal));
                }
            }
            Ok(None)
        })
    }

    /// A restart leaves no entries. A host that has the file open is taken to write meanwhile,
    /// unless a token excludes it.
    async fn resumption_after_restart(
        &self,
        log: &RedoLog,
        client: Option<Client>,
    ) -> Result<Resumption> {
        let (volume, mut listings) = (&self.volume, self.listings_of(client).await?);
        listings.retain(|listing| listing.host == volume.me());
        let has_client = |it: &Header| log.owns_file() && it.clients.iter().any(|it| it.is(client));
        let header = log.location.header()?.filter(has_client);
        let facts = self.resumption(&listings, header.as_ref(), &[volume.me()]).await?;
        let _guard = volume.locks.acquire(self.id).await?;
        let is_written = facts.is_last_user.is_none()
            && volume.files.vm_process(self.id).is_none()
            && volume.files.remote_writer(self.id).await?.is_some();
        // A client of another mount on this machine would take the log over, unless it shares too.
        let is_rival = |it: &Listing| {
            it.is_exclusive
                && listings.iter().any(|own| own.has_log && own.key == it.key)
                && !volume.members.has_ended(it.host)
        };
        let is_shared =
            facts.is_shared && !volume.files.listings(self.id).await?.iter().any(is_rival);
        Ok(Resumption { is_shared, changes: Some(Changes { is_written, cut_to: None }), ..facts })
    }

    /// The facts for a client with these listings and this log, whom `daemons` have served.
    async fn resumption(
        &self,
        listings: &[Listing],
        log: Option<&Header>,
        daemons: &[Holder],
    ) -> Result<Resumption> {
        let volume = &self.volume;
        let _operation = volume.lifecycle.operation()?;
        let ctime = volume.files.getattr(self.id).await?.ctime;
        let sees_all_writers =
            !listings.is_empty() && listings.iter().all(|listing| listing.sees_all_writers);
        let _guard = volume.locks.acquire(self.id).await?;
        let changes = listings.iter().map(|listing| listing.changes).reduce(Changes::and);
        let is_uninformed = listings.iter().any(|listing| listing.has_uninformed);
        let is_logged = !is_uninformed && listings.iter().any(|listing| listing.has_log);
        Ok(Resumption {
            // The first client that returns decides for all of its daemon.
            is_shared: self.is_shared() && listings.iter().all(|it| !it.is_exclusive),
            is_log_missing: log.is_none() && is_logged,
            is_restored: log.is_some_and(|log| is_restored(volume, ctime, log.durable_ctime)),
            has_unreported_loss: log.is_none()
                && (is_uninformed || self.has_flush_failed_since(listings)),
            replay_end: 0,
            changes,
            is_last_user: volume.disks.is_last_user(self.id, daemons).await?,
            has_unseen_machines: volume.key().is_some() && !sees_all_writers,
        })
    }

    fn has_flush_failed_since(&self, listings: &[Listing]) -> bool {
        listings.iter().any(|listing| listing.failed_flushes < self.machine.failed_flushes())
    }

    /// Acquires the disk for a new client, or for one whose daemon had no log or has lost it.
    async fn acquire_without_log(&self, log: &RedoLog, client: Option<Client>) -> Result<()> {
        let is_in = |all: Vec<Client>| all.iter().any(|it| it.is(client));
        // The log first, since another mount removes a client from its listing first.
        let is_ours = is_in(log.clients_without(None));
        let was_logged = is_in(log.clients()?);
        let mut listings = Vec::new();
        for listing in self.listings_of(client).await? {
            let is_former = match listing.has_log {
                true => !was_logged && !is_in(log.clients()?),
                false => !self.volume.members.confirm_incarnation(listing.host).await?,
            };
            listings.extend(
                (is_former && !is_ours && listing.host != self.volume.me()).then_some(listing),
            );
        }
        if listings.is_empty() {
            return self.acquire_after(None).await;
        }
        let daemons = Vec::from_iter(listings.iter().map(|listing| listing.host));
        match self.resumption(&listings, None, &daemons).await?.refusal() {
            Some(refusal) => Err(refused(refusal, log)),
            None => self.acquire_after(Some(&daemons)).await,
        }
    }

    /// Acquires the disk and replays the log of a reconnecting client. If the replay fails, the log
    /// stays for the next attempt.
    async fn resume_with_log(
        &self,
        log: &RedoLog,
        client: Option<Client>,
        mut dead: DeadLog,
    ) -> Result<DeadLog> {
        // The listing before the size: a cut between the two then fails the replay.
        let own = self.listing_of_log(&dead).await?;
        let changes = self.changes_to_replay(&dead).await?;
        // The log has no listing if its daemon died between the two. Its predecessor's then counts.
        let listings = match &own {
            None if changes.is_empty() => self.listings_of(client).await?,
            own => Vec::from_iter(own.clone()),
        };
        let facts =
            self.resumption(&listings, Some(&dead.header), &dead.header.incarnations).await?;
        let ends = changes.iter().map(Change::range).map(|(at, len)| at + len);
        if let Some(refusal) =
            (Resumption { replay_end: ends.max().unwrap_or(0), ..facts }).refusal()
        {
            dead.refuse();
            return Err(refused(refusal, log));
        }
        dead.header.has_lost_writes |= self.has_flush_failed_since(&listings);
        self.acquire_for(&mut dead).await?;
        if let Some(own) = own.filter(|_| !changes.is_empty()) {
            for change in changes {
                self.apply(change, Effect::Replay(own.host, own.changes)).await?;
            }
            let (name, count) = (&self.name, dead.changes.len());
            tracing::info!(
                event = "export",
                "{name}: replayed {count} unflushed changes of a dead daemon"
            );
        }
        Ok(dead)
    }

    /// It is found by its daemon, since a log gets another name when its LUN gets another number.
    async fn listing_of_log(&self, dead: &DeadLog) -> Result<Option<Listing>> {
        let _operation = self.volume.lifecycle.operation()?;
        let _guard = self.volume.locks.acquire(self.id).await?;
        let mut all = self.volume.files.listings(self.id).await?.into_iter();
        Ok(all.find(|listing| Some(listing.host) == dead.header.served_by()))
    }

    /// Each byte once, as far as the file still reaches.
    async fn changes_to_replay(&self, dead: &DeadLog) -> Result<Vec<Change>> {
        let size = self.size().await?;
        let inside = Vec::from_iter(dead.changes.iter().filter_map(|change| within(change, size)));
        Ok(last_values(inside.iter()))
    }

    async fn acquire_for(&self, dead: &mut DeadLog) -> Result<()> {
        // Log this incarnation before it becomes the disk's user, in case it dies during the
        // replay.
        let incarnations = dead.header.incarnations.clone();
        if !incarnations.contains(&self.volume.me()) {
            dead.header.incarnations.insert(0, self.volume.me());
            dead.save_header();
        }
        let acquired = self.acquire_after(Some(&incarnations)).await;
        if acquired.as_ref().is_err_and(|error| error.kind == Kind::Busy) {
            dead.header.incarnations = incarnations;
            dead.save_header();
        }
        acquired
    }

    /// After `Busy`, the next attempt decides anew.
    async fn acquire_after(&self, daemons: Option<&[Holder]>) -> Result<()> {
        match self.volume.disks.acquire_disk(self.id, daemons).await? {
            true => Ok(()),
            false => Err(Error::new(Kind::Busy, "another host has just used the disk")),
        }
    }

    /// Flushes and unregisters a client, so that its entries are never replayed over the data of
    /// the next writer on any host.
    pub(super) async fn leave(&self, client: Option<Client>) {
        let Some(log) = self.redo_log() else { return };
        // The next client's first write must recheck the ownership of the log.
        self.cache.clear();
        self.save_trace().await;
        let leaving = async {
            self.flush().await?;
            self.unlist_and_leave(log, client).await
        };
        if let Err(error) = leaving.await {
            tracing::debug!(
                event = "export",
                "{}: a client stays in the redo log: {error}",
                self.name
            );
        }
    }
}

fn refused(refusal: Refusal, log: &RedoLog) -> Error {
    let path =
        (refusal == Refusal::LogMissing).then(|| format!(" ({})", log.location.path.display()));
    let why = format!(
        "it cannot resume, since {refusal}{}. Its unflushed writes may be lost, as in a power \
         failure: stop this VM and start it again",
        path.unwrap_or_default()
    );
    Error::new(Kind::Invalid, why)
}
