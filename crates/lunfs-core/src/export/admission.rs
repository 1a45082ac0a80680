//! Admission of clients: acquiring the disk, and replaying the redo log of a dead daemon for a
//! client that reconnects (R25).

use super::BlockFile;
use super::machine::Client;
use super::redo_log::{Change, DeadLog, had_another_file, is_restored, last_values, nanoseconds};
use crate::error::{Error, Kind, Result};

/// How many daemons of other mounts may die during one admission.
const DEATHS_MAX: u32 = 8;

impl BlockFile {
    /// Runs before a client's first request. On success the disk has every write that a dead daemon
    /// acknowledged to this client, and no other writer has changed it since.
    pub(super) async fn admit(&self, client: Option<Client>) -> Result<()> {
        self.ensure_same_file(client)?;
        let Some(log) = self.redo_log() else { return Ok(()) };
        let _admission = log.admission.lock().await;
        for _ in 0..DEATHS_MAX {
            if log.is_refused(client) {
                return Err(Error::new(Kind::Stale, "another writer has used the disk since"));
            }
            let dead = log.lock_dead_log(client);
            if dead.is_none() {
                self.ensure_log_is_present(log, client).await?;
            }
            let dead = self.acquire_and_replay(dead).await?;
            // Another mount on this machine may have held the log during `lock_dead_log` and died
            // since.
            if dead.is_none() && log.dead_log_lists(client) {
                continue;
            }
            log.join(client, dead, self.volume.me());
            // After the log has the client: a crash in between must not look like a missing log.
            self.list_as_served(log, client).await;
            if self.is_disk {
                self.boot_trace.arm();
            }
            return Ok(());
        }
        let why = "the redo log of its dead daemon cannot be read: stop this VM and check its \
                   file systems";
        Err(Error::new(Kind::Io, why))
    }

    /// A VM whose daemon died may find another file at its socket, because its own was restored or
    /// converted to a disk. Its acknowledged writes would be missing, yet its next flush would
    /// succeed.
    pub(super) fn ensure_same_file(&self, client: Option<Client>) -> Result<()> {
        let log = self.redo_log().map(|log| log.location.path.as_path());
        if client.is_some_and(|client| had_another_file(&self.machine, log, client)) {
            let why = "when its daemon died, it had another file or write access at this socket: \
                       restore that export, or stop the VM and start it again";
            return Err(Error::new(Kind::Invalid, why));
        }
        Ok(())
    }

    /// Acquires the disk and replays the log of a reconnecting client. If the replay fails, the log
    /// stays for the next attempt.
    ///
    /// It ends with a flush, for two reasons: direct writes are not logged, so the map entries of
    /// earlier writes through the mount must be durable; and other clients' log entries must not be
    /// replayed over them. The client is registered only afterwards, because a refused client never
    /// calls `leave`.
    async fn acquire_and_replay(&self, dead: Option<DeadLog>) -> Result<Option<DeadLog>> {
        let Some(mut dead) = dead else {
            self.volume.disks.acquire_disk(self.id, None).await?;
            self.flush().await?;
            return Ok(None);
        };
        // Log this incarnation before it becomes the disk's user, in case it dies during the
        // replay.
        let incarnations = dead.header.incarnations.clone();
        dead.header.incarnations.retain(|it| *it != self.volume.me());
        dead.header.incarnations.insert(0, self.volume.me());
        dead.save_header();
        let acquiring = async {
            let matches_log = self.matches_log(&dead).await?;
            Ok::<_, Error>(
                matches_log && self.volume.disks.acquire_disk(self.id, Some(&incarnations)).await?,
            )
        };
        match acquiring.await {
            Ok(true) => {}
            Ok(false) => {
                dead.refuse();
                let why = "the disk was written or replaced by an older one since its daemon \
                           died, or is a plain file that another machine may have written, so the \
                           guest's caches may not match it: stop this VM and start it again";
                return Err(Error::new(Kind::Invalid, why));
            }
            Err(error) => {
                if error.kind == Kind::Busy {
                    dead.header.incarnations = incarnations;
                    dead.save_header();
                }
                return Err(error);
            }
        }
        // This incarnation is now the disk's user. If it dies during the replay, no other writer
        // has changed the disk, and the next daemon starts over.
        dead.header.partial_replay_mtime = 0;
        dead.save_header();
        if let Err(error) = self.replay(&dead).await {
            // The disk's user field would not reveal a local write before the VM reconnects, so
            // store the modification time. A stopped volume accepts no such write.
            dead.header.partial_replay_mtime = match self.synced_mtime().await {
                Err(e) if e.kind == Kind::Stopped => 0,
                changed => changed.unwrap_or(u64::MAX),
            };
            dead.save_header();
            return Err(error);
        }
        if !dead.changes.is_empty() {
            tracing::info!(
                event = "export",
                "{}: replayed {} unflushed changes of a dead daemon",
                self.name,
                dead.changes.len()
            );
        }
        Ok(Some(dead))
    }

    /// Whether the file's timestamps match the dead daemon's log. A disk's user field is checked
    /// too, when the disk is acquired.
    async fn matches_log(&self, dead: &DeadLog) -> Result<bool> {
        let (since, durable) = (dead.header.partial_replay_mtime, dead.header.durable_ctime);
        let ctime = self.volume.files.getattr(self.id).await?.ctime;
        let is_older = is_restored(&self.volume, ctime, durable);
        Ok(!is_older && (since == 0 || since == self.synced_mtime().await?))
    }

    /// Syncs the file and returns its modification time in nanoseconds since the epoch.
    async fn synced_mtime(&self) -> Result<u64> {
        self.volume.data.fsync(self.id).await?;
        Ok(nanoseconds(self.volume.files.getattr(self.id).await?.mtime))
    }

    async fn replay(&self, dead: &DeadLog) -> Result<()> {
        let size = self.size().await?;
        // The file may have been truncated since.
        let fits = |change: &&Change| {
            let (at, len) = change.range();
            at.checked_add(len).is_some_and(|end| end <= size)
        };
        for change in last_values(dead.changes.iter().filter(fits)) {
            self.apply(change).await?;
        }
        self.flush().await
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
