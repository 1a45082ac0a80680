//! Admission of a vhost-user-blk guest to its disk, each time its rings start (R26).
//!
//! QEMU sends this device no flush before a migration, completes the migration although the daemon
//! is dead, and lets the source run again afterwards. So a guest's requests start only while it has
//! the writer lock, and an attribute of the file says whether its writes are durable:
//!
//! ```text
//!  none --rings start--> running --rings stop, flush--> stopped --disconnect--> none
//!                           ^------------rings start-------'
//! ```
//!
//! Invariants:
//! - The attribute changes only under the writer lock.
//! - `running` is durable before the guest's first request, and `stopped` after its last write.
//! - A pause keeps the writer lock. A migration gives it up before QEMU sends the rings' state.

use std::cell::Cell;

use super::BlockFile;
use crate::error::{Error, Kind, Result};
use crate::file::attributes::GUEST_XATTR;
use crate::range_lock::ignores_writer_lock;
use crate::types::{FileId, XattrMode};
use crate::volume::Volume;

/// Where a guest comes from, judging by its rings. With several rings the greatest value counts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Origin {
    /// The driver has just initialised them.
    #[default]
    Boot,
    /// They were served to the same client process.
    SameProcess,
    /// They were served to another process.
    Migration,
    /// The same, and requests that were taken from them stayed behind in its inflight log.
    MigrationWithoutRequests,
}

/// The answer to a guest whose rings start. Unless it is admitted, its requests wait.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Admission {
    /// Its requests may start.
    Admitted,
    /// Another export has the writer lock.
    Waits,
    /// Its memory does not match the disk. Only a reset of the device ends this.
    Refused,
}

/// The attribute, with the ID of the connection that wrote it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Record {
    Running(u64),
    Stopped(u64),
}

impl Record {
    fn encode(self) -> Vec<u8> {
        let (state, id) = match self {
            Record::Running(id) => (1, id),
            Record::Stopped(id) => (2, id),
        };
        [state].into_iter().chain(id.to_le_bytes()).collect()
    }

    /// `setxattr` may have stored anything.
    fn decode(value: &[u8]) -> Option<Record> {
        let (state, id) = value.split_first()?;
        let id = u64::from_le_bytes(*id.first_chunk()?);
        [Record::Running(id), Record::Stopped(id)].get(usize::from(*state).checked_sub(1)?).copied()
    }
}

/// What a connection has done so far.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    New,
    /// It has the writer lock.
    Writer,
    /// It gave the lock up for a migration.
    Migrated,
    Refused,
}

/// The guest of one connection.
pub struct Guest {
    id: u64,
    phase: Cell<Phase>,
    /// The last one that it got.
    answer: Cell<Option<Admission>>,
}

impl Guest {
    fn new(id: u64) -> Guest {
        Guest { id, phase: Cell::new(Phase::New), answer: Cell::new(None) }
    }

    /// Why the guest's memory does not match the disk, if so.
    fn mismatch(&self, origin: Origin, record: Option<Record>) -> Option<&'static str> {
        match (self.phase.get(), origin, record) {
            (_, Origin::Boot, _) => None,
            (Phase::Refused, ..) => Some("it was refused before"),
            (_, Origin::MigrationWithoutRequests, _) => {
                Some("it was migrated while it was paused with requests that waited for space")
            }
            (Phase::Migrated, ..) if record != Some(Record::Stopped(self.id)) => {
                Some("it was migrated, and another guest has used the disk since")
            }
            (Phase::New, Origin::Migration, Some(Record::Running(id))) if id != self.id => Some(
                "it was migrated, but the source did not hand the disk over, or another guest has \
                 used it since, so acknowledged writes may be missing",
            ),
            _ => None,
        }
    }
}

impl BlockFile {
    /// The guest of a new connection.
    pub fn new_guest(&self) -> Guest {
        Guest::new(self.volume.device.env.rng.next())
    }

    /// Decides whether a guest's requests may start.
    pub async fn start_guest(&self, guest: &Guest, origin: Origin) -> Result<Admission> {
        let (admission, why) = match self.try_start_guest(guest, origin).await {
            Ok(None) => (Admission::Admitted, None),
            Ok(Some(why)) => (Admission::Refused, Some(format!("is refused: {why}: stop this VM"))),
            Err(e) if e.kind == Kind::Stopped => return Err(e),
            Err(e) => (Admission::Waits, Some(format!("waits: {e}"))),
        };
        if guest.answer.replace(Some(admission)) != Some(admission)
            && let Some(why) = why
        {
            tracing::error!(event = "export", "{}: a guest {why}", self.name);
        }
        Ok(admission)
    }

    /// Returns the reason for a refusal.
    async fn try_start_guest(&self, guest: &Guest, origin: Origin) -> Result<Option<&'static str>> {
        let is_decided = guest.phase.get() == Phase::Refused && origin != Origin::Boot;
        if is_decided || self.writer_lock().is_none() {
            return Ok(guest.mismatch(origin, None));
        }
        let locked = self.lock_writer().await;
        // Only at the second attempt: a guest that is refused has the lock for a moment.
        let has_rival = guest.answer.get() == Some(Admission::Waits)
            && locked.as_ref().is_err_and(|e| e.kind == Kind::Locked);
        let rival = (has_rival && origin == Origin::SameProcess)
            .then_some("another guest has taken the disk while it was disconnected");
        if let Some(why) = guest.mismatch(origin, self.trusted_record().await?).or(rival) {
            guest.phase.set(Phase::Refused);
            self.unlock_writer().await;
            return Ok(Some(why));
        }
        locked?;
        // After a crash with `stopped` and later writes, a destination would resume without them.
        self.store_record(Record::Running(guest.id)).await?;
        guest.phase.set(Phase::Writer);
        Ok(None)
    }

    /// Makes the writes of an admitted guest durable after its last ring has drained.
    pub async fn stop_guest(&self, guest: &Guest, is_migrating: bool) -> Result<()> {
        let Some(log) = self.redo_log() else { return Ok(()) };
        self.flush().await?;
        if log.take_lost_writes() {
            // The guest's next flush reports it, which a destination could not.
            log.set_lost_writes();
            return Err(Error::new(Kind::Io, "the storage has lost writes of this guest"));
        }
        if guest.phase.get() != Phase::Writer {
            return Ok(());
        }
        // After the flush: a crash in between leaves `running`, which refuses the destination.
        self.store_record(Record::Stopped(guest.id)).await?;
        if is_migrating {
            guest.phase.set(Phase::Migrated);
            self.unlock_writer().await;
        }
        Ok(())
    }

    /// Removes the attribute if it says that this guest, which has disconnected, had stopped.
    pub async fn end_guest(&self, guest: &Guest) {
        let is_ours = async || self.record().await == Ok(Some(Record::Stopped(guest.id)));
        if matches!(guest.phase.get(), Phase::Writer | Phase::Migrated)
            && is_ours().await
            && self.lock_writer().await.is_ok()
            && is_ours().await
        {
            // If it stays, it admits the same guests.
            drop(forget_guest(&self.volume, self.id).await);
        }
    }

    /// An older version may have served the source, and then `running` is of an earlier guest.
    async fn trusted_record(&self) -> Result<Option<Record>> {
        let record = self.record().await?;
        let is_outdated = matches!(record, Some(Record::Running(_)))
            && self.volume.file_locks.range_locks(self.id).await?.iter().any(ignores_writer_lock);
        Ok(record.filter(|_| !is_outdated))
    }

    async fn record(&self) -> Result<Option<Record>> {
        match self.volume.files.get_xattr(self.id, GUEST_XATTR).await {
            Err(e) if e.kind == Kind::NoAttribute => Ok(None),
            value => Ok(Record::decode(&value?)),
        }
    }

    async fn store_record(&self, record: Record) -> Result<()> {
        let value = record.encode();
        self.volume.files.set_xattr(self.id, GUEST_XATTR, &value, XattrMode::Any).await?;
        self.volume.data.fsync(self.id).await
    }
}

/// Removes the attribute, so that any saved guest may resume.
pub async fn forget_guest(volume: &Volume, file: FileId) -> Result<()> {
    match volume.files.remove_xattr(file, GUEST_XATTR).await {
        Err(e) if e.kind == Kind::NoAttribute => Ok(()),
        removed => removed,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_guest_resumes_only_on_the_disk_that_it_remembers() {
        use Origin::{Boot, Migration, MigrationWithoutRequests, SameProcess};
        use Record::{Running, Stopped};
        for (phase, origin, record, matches) in [
            (Phase::New, Boot, Some(Running(2)), true),
            (Phase::New, SameProcess, Some(Running(2)), true),
            (Phase::New, Migration, None, true),
            (Phase::New, Migration, Some(Stopped(2)), true),
            (Phase::New, Migration, Some(Running(2)), false),
            (Phase::New, Migration, Some(Running(1)), true),
            (Phase::New, MigrationWithoutRequests, Some(Stopped(2)), false),
            (Phase::Writer, SameProcess, Some(Stopped(1)), true),
            (Phase::Migrated, SameProcess, Some(Stopped(1)), true),
            (Phase::Migrated, SameProcess, Some(Stopped(2)), false),
            (Phase::Migrated, SameProcess, Some(Running(2)), false),
            (Phase::Migrated, SameProcess, None, false),
            (Phase::Refused, Migration, None, false),
            (Phase::Refused, Boot, None, true),
        ] {
            let guest = Guest { phase: Cell::new(phase), ..Guest::new(1) };
            let found = guest.mismatch(origin, record);
            assert_eq!(found.is_none(), matches, "{phase:?} {origin:?} {record:?}");
            assert_eq!(record.and_then(|it| Record::decode(&it.encode())), record);
        }
        assert!([&[][..], &[1, 2], &[0; 9], &[3; 9]].iter().all(|it| Record::decode(it).is_none()));
    }
}
