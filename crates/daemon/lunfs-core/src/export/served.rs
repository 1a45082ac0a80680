//! Keeps this daemon's listing in a file current (`file/listings.rs`).
//!
//! Invariants:
//! - A client is listed before its first change, and until its writes are durable.
//! - A listing says that the redo log has a process only while it does. So if only the listing has
//!   it, the log was removed or hidden. The exception is marked: `Listing::has_uninformed`.
//! - The listing changes under the log's `admission` lock.

use std::hash::Hasher as _;

use lunfs_format::Holder;
use lunfs_format::xattr::CLIENTS_XATTR;
use siphasher::sip::SipHasher24;

use super::BlockFile;
use super::machine::Client;
use super::redo_log::{LogLocation, RedoLog};
use crate::error::{Error, Kind, Result};
use crate::file::attributes::read_value;
use crate::file::listings::{self, Listing};
use crate::inode::ensure_file;
use crate::types::FileId;
use crate::volume::Volume;

/// The listings of dead daemons that are kept. Those of a machine that has rebooted never go
/// otherwise.
const ENDED_MAX: usize = 8;

fn process_of(client: &Client) -> [u64; 2] {
    [client.pid, client.start]
}

impl BlockFile {
    /// The listings of this machine's daemons that have this process. Takes no lock.
    pub(super) async fn listings_of(&self, client: Option<Client>) -> Result<Vec<Listing>> {
        let Some((log, client)) = self.redo_log().zip(client) else { return Ok(Vec::new()) };
        let reading = self.volume.inodes.with_metadata(self.id, async |view| {
            let value = read_value(view, &view.inode.xattrs, CLIENTS_XATTR).await?;
            Ok(listings::decode(&value.unwrap_or_default()))
        });
        let (mut all, key) = (reading.await?, log_key(&log.location)?);
        all.retain(|it| it.key == key && it.processes.contains(&process_of(&client)));
        Ok(all)
    }

    /// Lists the clients of the log, except for one connection of `leaving`.
    pub(super) async fn list_clients(&self, log: &RedoLog, leaving: Option<Client>) -> Result<()> {
        assert!(
            log.admission.try_lock().is_err(),
            "the clients of the log do not change meanwhile"
        );
        let new = new_listing(self.volume.me(), &log.location, &log.clients_without(leaving))?;
        let sees_all_writers = !self.is_disk;
        let (has_log, is_exclusive) = (log.owns_file(), !self.is_shared());
        let has_uninformed = log.has_uninformed_absentee(leaving);
        let own = Listing { has_log, is_exclusive, sees_all_writers, has_uninformed, ..new };
        edit_listings(&self.volume, self.id, async |all| self.merge(all, own.clone()).await)
            .await?;
        log.set_listed();
        Ok(())
    }

    /// Puts `own` in place of the listings that it supersedes.
    async fn merge(&self, all: Vec<Listing>, mut own: Listing) -> Result<Vec<Listing>> {
        let (mut ended, mut live) = (Vec::new(), Vec::new());
        for mut listing in all {
            // One daemon of a machine has the log, so the other is dead, if not yet recovered.
            let has_lost_log = listing.key == own.key && listing.has_log && own.has_log;
            if listing.host == own.host {
                own.is_exclusive |= listing.is_exclusive;
            } else if !has_lost_log && self.volume.members.confirm_incarnation(listing.host).await?
            {
                live.push(listing);
            } else {
                listing.processes.retain(|&[pid, start]| {
                    let waits = || self.machine.is_alive(&Client { pid, start, socket: 0 });
                    listing.key != own.key || !own.processes.contains(&[pid, start]) && waits()
                });
                ended.extend((!listing.processes.is_empty()).then_some(listing));
            }
        }
        ended.drain(..ended.len().saturating_sub(ENDED_MAX));
        live.extend((!own.processes.is_empty()).then_some(own));
        Ok([ended, live].concat())
    }

    /// Removes a client whose writes are durable from the listing, and then from the log. After a
    /// crash in between it resumes with an empty log.
    pub(super) async fn unlist_and_leave(
        &self,
        log: &RedoLog,
        client: Option<Client>,
    ) -> Result<()> {
        let _admission = log.admission.lock().await;
        self.list_clients(log, client).await.inspect_err(warn_still_listed)?;
        log.leave(client);
        Ok(())
    }
}

fn new_listing(host: Holder, log: &LogLocation, clients: &[Client]) -> Result<Listing> {
    let mut processes = Vec::from_iter(clients.iter().map(process_of));
    processes.sort_unstable();
    processes.dedup();
    let (key, failed_flushes) = (log_key(log)?, log.machine.failed_flushes());
    let logged = Listing { has_log: true, is_exclusive: true, ..Listing::default() };
    Ok(Listing { host, key, failed_flushes, processes, ..logged })
}

/// Changes the listings of a file, durably. `edit` runs under its guard, after a write-back.
async fn edit_listings(
    volume: &Volume,
    file: FileId,
    edit: impl AsyncFn(Vec<Listing>) -> Result<Vec<Listing>>,
) -> Result<()> {
    let attempt = async || {
        let guard = volume.locks.acquire(file).await?;
        ensure_file(&volume.inodes.current_ref(file))?;
        volume.inodes.write_back(&guard).await?;
        let old = volume.files.listings(file).await?;
        let new = edit(old.clone()).await?;
        if new == old { Ok(()) } else { volume.files.store_listings(&guard, &new).await }
    };
    Box::pin(volume.store.with_space(attempt)).await
}

/// Removes this daemon's listing before its log is discarded with the clients that never left.
pub async fn unlist_all(volume: &Volume, file: FileId) {
    let others =
        async |all: Vec<Listing>| Ok(all.into_iter().filter(|it| it.host != volume.me()).collect());
    edit_listings(volume, file, others).await.unwrap_or_else(|error| warn_still_listed(&error));
}

fn warn_still_listed(error: &Error) {
    if !matches!(error.kind, Kind::Stopped | Kind::Stale) {
        tracing::warn!(
            event = "export",
            "a former client may be refused until it restarts: {error}"
        );
    }
}

/// Identifies the boot, the LUN and the file.
fn log_key(log: &LogLocation) -> Result<u64> {
    let boot = log.machine.boot_id();
    let boot = boot.map_err(|error| Error::new(Kind::Io, error.to_string()))?;
    let mut hasher = SipHasher24::new_with_key(&boot);
    hasher.write(log.path.as_os_str().as_encoded_bytes());
    Ok(hasher.finish())
}
