//! The processes that a file's redo log serves, listed in an attribute of the file.
//!
//! Without its log, the client of a dead daemon looks like a new one, and would resume without its
//! unflushed writes. The list is on the LUN, so it survives whatever removes or hides `/run`.
//!
//! Invariants:
//! - A process is listed only while the log has it too. So one that only the list has is refused.
//! - Only the daemon that owns the log changes the list, under the log's `admission` lock.
//! - The list names one log of one boot. To other machines and copies of the volume it is empty.

use std::hash::Hasher as _;

use siphasher::sip::SipHasher24;

use super::BlockFile;
use super::machine::Client;
use super::redo_log::RedoLog;
use crate::error::{Error, Kind, Result};
use crate::file::attributes::SERVED_XATTR;
use crate::types::{FileId, XattrMode};
use crate::volume::Volume;

/// Listed processes, so that the attribute fits the inode.
const PROCESSES_MAX: usize = 16;

impl BlockFile {
    /// Refuses a client that a dead daemon has served, but that no log lists.
    pub(super) async fn ensure_log_is_present(
        &self,
        log: &RedoLog,
        client: Option<Client>,
    ) -> Result<()> {
        let is_in = |all: Vec<Client>| all.iter().any(|it| it.is(client));
        // The list is read again, since another mount may have removed the client from both.
        if !is_in(self.served(log).await?)
            || is_in(log.clients())
            || !is_in(self.served(log).await?)
        {
            return Ok(());
        }
        let why = format!(
            "its daemon has died, and the redo log {} is missing, so its last writes may be lost: \
             if a mount hides the log, remove that; otherwise stop this VM, start it again and \
             check its file systems",
            log.location.path.display()
        );
        Err(Error::new(Kind::Invalid, why))
    }

    /// Lists a client that has joined the log. The caller holds the `admission` lock.
    pub(super) async fn list_as_served(&self, log: &RedoLog, client: Option<Client>) {
        let is_logged = |client: &Client| log.owns_file() && log.clients().contains(client);
        let Some(client) = client.filter(is_logged) else { return };
        let listing = async {
            let mut all = self.served(log).await?;
            if all.iter().any(|it| it.is(Some(client))) {
                return Ok(());
            }
            all.retain(|it| self.machine.is_alive(it));
            all.insert(0, client);
            all.truncate(PROCESSES_MAX);
            self.store_served(log, &all).await
        };
        if let Err(error) = listing.await {
            let name = &self.name;
            tracing::warn!(event = "export", "{name}: a missing redo log goes unnoticed: {error}");
        }
    }

    /// Removes a client whose writes are durable from the list, and then from the log. After a
    /// crash in between it resumes with an empty log.
    pub(super) async fn unlist_and_leave(
        &self,
        log: &RedoLog,
        client: Option<Client>,
    ) -> Result<()> {
        if log.owns_file() {
            let _admission = log.admission.lock().await;
            let mut all = self.served(log).await?;
            let is_last_connection = log.clients().iter().filter(|it| it.is(client)).count() == 1;
            if is_last_connection && all.iter().any(|it| it.is(client)) {
                all.retain(|it| !it.is(client) && self.machine.is_alive(it));
                self.store_served(log, &all).await.inspect_err(warn_still_listed)?;
            }
        }
        log.leave(client);
        Ok(())
    }

    pub(super) async fn served(&self, log: &RedoLog) -> Result<Vec<Client>> {
        match self.volume.files.get_xattr(self.id, SERVED_XATTR).await {
            Err(e) if e.kind == Kind::NoAttribute => Ok(Vec::new()),
            value => Ok(decode(&value?, log_key(log)?)),
        }
    }

    /// Replaces the list, durably.
    async fn store_served(&self, log: &RedoLog, all: &[Client]) -> Result<()> {
        let (files, value) = (&self.volume.files, encode(all, log_key(log)?));
        match all {
            [] => files.remove_xattr(self.id, SERVED_XATTR).await?,
            _ => files.set_xattr(self.id, SERVED_XATTR, &value, XattrMode::Any).await?,
        }
        self.volume.data.fsync(self.id).await
    }
}

/// Empties a file's list before its log is discarded with the clients that never left.
pub async fn unlist_all(volume: &Volume, file: FileId) {
    match volume.files.remove_xattr(file, SERVED_XATTR).await {
        Err(e) if !matches!(e.kind, Kind::NoAttribute | Kind::Stale) => warn_still_listed(&e),
        Ok(()) | Err(_) => {}
    }
}

fn warn_still_listed(error: &Error) {
    if error.kind != Kind::Stopped {
        tracing::warn!(
            event = "export",
            "a former client may be refused until it restarts: {error}"
        );
    }
}

/// Identifies the boot, the LUN and the file.
fn log_key(log: &RedoLog) -> Result<u64> {
    let boot = log.location.machine.boot_id();
    let boot = boot.map_err(|error| Error::new(Kind::Io, error.to_string()))?;
    let mut hasher = SipHasher24::new_with_key(&boot);
    hasher.write(log.location.path.as_os_str().as_encoded_bytes());
    Ok(hasher.finish())
}

fn encode(all: &[Client], key: u64) -> Vec<u8> {
    let fields = all.iter().flat_map(|client| [client.pid, client.start]);
    [key].into_iter().chain(fields).flat_map(u64::to_le_bytes).collect()
}

/// The list is empty if it has another key. `setxattr` may have stored anything.
fn decode(value: &[u8], key: u64) -> Vec<Client> {
    let Some(rest) = value.strip_prefix(&key.to_le_bytes()) else { return Vec::new() };
    let (pairs, _) = rest.as_chunks::<8>().0.as_chunks::<2>();
    let pairs = pairs.iter().map(|pair| pair.map(u64::from_le_bytes));
    pairs.map(|[pid, start]| Client { pid, start, socket: 0 }).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_list_is_valid_only_for_its_log() {
        let all = [3, 4].map(|pid| Client { pid, start: 100 + pid, socket: 0 });
        let value = encode(&all, 7);
        assert_eq!((decode(&value, 7), decode(&value, 8)), (all.to_vec(), Vec::new()));
        assert_eq!((decode(&value[..39], 7).len(), decode(&value[..5], 7).len()), (1, 0));
    }
}
