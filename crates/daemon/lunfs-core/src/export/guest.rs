//! Admission of a vhost-user-blk guest to its disk, each time its rings start (R26).
//!
//! QEMU sends this device no flush before a migration, completes the migration although the daemon
//! is dead, and lets the source run again afterwards. So a guest's requests start only while it has
//! the writer lock, and an attribute of the file says whether its writes are durable:
//!
//! ```text
//!  any --rings start--> running --rings stop, flush--> stopped, or handed over
//!                          ^-----------rings start--------'
//! ```
//!
//! Invariants:
//! - The attribute changes only under the writer lock, and stays until a rollback.
//! - `running` is durable before the guest's first request, and `stopped` after its last write.
//! - A pause keeps the file. A migration gives it up before QEMU sends the rings' state.

use std::cell::Cell;
use std::hash::Hasher as _;

use lunfs_format::xattr::GUEST_XATTR;
use siphasher::sip::SipHasher24;

use super::BlockFile;
use super::machine::Client;
use crate::error::{Error, Kind, Result};
use crate::types::{Boxed, FileId, XattrMode};
use crate::volume::Volume;

/// After this many attempts, a new VM is refused a disk that another host uses. If it went on
/// waiting, it would take the disk from under the first VM at any restart of that one's daemon.
const WAITS_MAX: u32 = 5;
const EXCLUDED: &str = "a VM on another host has the disk";
/// Stands for the process in the attribute once an NBD client has written.
const NO_GUEST: u64 = u64::MAX;

/// How far a guest has come in its rings. Its memory and its disk match if they agree on that.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Position(u64);

impl Position {
    /// From the index of each ring, and that of its next request.
    pub fn of(rings: impl IntoIterator<Item = (usize, u16)>) -> Position {
        let mut hasher = SipHasher24::new();
        for (ring, next) in rings.into_iter().filter(|(_, next)| *next != 0) {
            hasher.write(&((ring as u64) << 16 | u64::from(next)).to_le_bytes());
        }
        Position(hasher.finish())
    }
}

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

/// What the rings of a guest show when they start.
#[derive(Clone, Copy, Debug)]
pub struct Rings {
    /// Where the guest comes from.
    pub origin: Origin,
    /// How far it has come.
    pub position: Position,
    /// A request waits.
    pub has_requests: bool,
}

/// The answer to a guest whose rings start. Unless it is admitted, its requests wait.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Admission {
    /// Its requests may start.
    Admitted,
    /// Another export has the writer lock.
    Waits,
    /// It was stopped when its last daemon ended, and may still be. It must ask again. Unless it
    /// had migrated, it has the file.
    Sleeps,
    /// Its memory does not match the disk. Only a reset of the device ends this.
    Refused,
}

type Verdict = std::result::Result<Admission, &'static str>;

/// The attribute.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Record {
    is_running: bool,
    /// The connection that wrote it.
    connection: u64,
    /// Absent if version 0.3.0 wrote it.
    detail: Option<Detail>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Detail {
    /// Identifies the client and its socket on their machine; 0 if it is unknown.
    process: u64,
    position: Position,
    /// It has stopped for a migration.
    is_handed_over: bool,
}

impl Record {
    fn is_handed_over(self) -> bool {
        self.detail.is_some_and(|it| it.is_handed_over)
    }

    fn encode(self) -> Vec<u8> {
        let mut value = vec![if self.is_running { 1 } else { 2 }];
        value.extend(self.connection.to_le_bytes());
        if let Some(Detail { process, position, is_handed_over }) = self.detail {
            value.extend([process, position.0].into_iter().flat_map(u64::to_le_bytes));
            value.push(is_handed_over.into());
        }
        value
    }

    /// `setxattr` may have stored anything.
    fn decode(value: &[u8]) -> Option<Record> {
        let (state, rest) = value.split_first().filter(|(state, _)| matches!(state, 1 | 2))?;
        let number = |at: usize| Some(u64::from_le_bytes(*rest.get(at..)?.first_chunk()?));
        let detail = || {
            let is_handed_over = *rest.get(24)? != 0;
            Some(Detail { process: number(8)?, position: Position(number(16)?), is_handed_over })
        };
        Some(Record { is_running: *state == 1, connection: number(0)?, detail: detail() })
    }
}

/// What a connection has done so far.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    New,
    /// It has the writer lock.
    Writer,
    /// It gave the file up for a migration.
    Migrated,
    Refused,
    /// It is a second VM. Not even a reset admits it.
    Excluded,
}

/// The guest of one connection.
pub struct Guest {
    id: u64,
    client: Option<Client>,
    process: u64,
    phase: Cell<Phase>,
    /// The last one that it got.
    answer: Cell<Option<Admission>>,
    /// How often in a row it has found the writer lock taken.
    waits: Cell<u32>,
}

impl Guest {
    fn record(&self, is_running: bool, position: Position, is_handed_over: bool) -> Record {
        let detail = Detail { process: self.process, position, is_handed_over };
        Record { is_running, connection: self.id, detail: Some(detail) }
    }

    fn owns(&self, record: Option<Record>) -> bool {
        let is_of_process = |it: Detail| it.process == self.process && it.process != 0;
        record.is_some_and(|it| it.connection == self.id || it.detail.is_some_and(is_of_process))
    }

    /// QEMU starts the rings of a paused guest when it reconnects, and never stops them. Such a
    /// guest must stay `stopped`, or it could not migrate, or would take the disk back.
    fn may_be_paused(&self, rings: Rings, record: Option<Record>) -> bool {
        (self.phase.get(), rings.origin) == (Phase::New, Origin::SameProcess)
            && !rings.has_requests
            && self.owns(record.filter(|it| !it.is_running))
    }

    /// Why the guest's memory does not match the disk, if so.
    fn mismatch(
        &self,
        origin: Origin,
        position: Position,
        record: Option<Record>,
    ) -> Option<&'static str> {
        let process = record.and_then(|it| it.detail).map(|it| it.process).filter(|it| *it != 0);
        match (self.phase.get(), origin, record) {
            (Phase::Excluded, ..) => Some(EXCLUDED),
            (_, Origin::Boot, _) => None,
            (Phase::Refused, ..) => Some("it was refused before"),
            (_, Origin::MigrationWithoutRequests, _) => {
                Some("it was migrated while it was paused with requests that waited for space")
            }
            _ if self.owns(record) => None,
            (Phase::Migrated, ..) => {
                Some("it was migrated, and another guest has used the disk since")
            }
            (Phase::New, Origin::Migration, Some(Record { is_running: true, .. })) => Some(
                "it was migrated, but the source did not hand the disk over, or another guest has \
                 used it since, so acknowledged writes may be missing",
            ),
            (Phase::New, Origin::Migration, Some(Record { detail: Some(left), .. }))
                if left.position != position =>
            {
                Some("it was migrated or saved, and a guest has used the disk since")
            }
            (Phase::New, Origin::SameProcess, _) if process.is_some() && self.process != 0 => {
                Some("another guest has used the disk while it was disconnected")
            }
            _ => None,
        }
    }
}

impl BlockFile {
    /// The guest of a connection that has entered.
    pub fn new_guest(&self, client: Option<Client>) -> Guest {
        let identify = |client: Client| {
            let mut hasher = SipHasher24::new_with_key(&self.machine.boot_id().ok()?);
            hasher.write(&[client.pid, client.start, client.socket].map(u64::to_le_bytes).concat());
            Some(hasher.finish())
        };
        Guest {
            id: self.volume.device.env.rng.next(),
            client,
            process: client.and_then(identify).unwrap_or(0),
            phase: Cell::new(Phase::New),
            answer: Cell::new(None),
            waits: Cell::new(0),
        }
    }

    /// Decides whether a guest's requests may start.
    pub fn start_guest<'a>(
        &'a self,
        guest: &'a Guest,
        rings: Rings,
    ) -> Boxed<'a, Result<Admission>> {
        Box::pin(async move {
            let (admission, why) = match self.try_start_guest(guest, rings).await {
                Ok(Ok(admission)) => (admission, None),
                Ok(Err(why)) => {
                    (Admission::Refused, Some(format!("is refused: {why}: stop this VM")))
                }
                Err(e) if e.kind == Kind::Stopped => return Err(e),
                Err(e) => (Admission::Waits, Some(format!("waits: {e}"))),
            };
            if admission != Admission::Waits {
                guest.waits.set(0);
            }
            if guest.answer.replace(Some(admission)) != Some(admission)
                && let Some(why) = why
            {
                tracing::error!(event = "export", "{}: a guest {why}", self.name);
            }
            Ok(admission)
        })
    }

    /// The inner error is the reason for a refusal.
    async fn try_start_guest(&self, guest: &Guest, rings: Rings) -> Result<Verdict> {
        let Rings { origin, position, .. } = rings;
        let is_decided = match guest.phase.get() {
            Phase::Refused => origin != Origin::Boot,
            phase => phase == Phase::Excluded,
        };
        if is_decided || self.writer_lock().is_none() {
            return Ok(guest.mismatch(origin, position, None).map_or(Ok(Admission::Admitted), Err));
        }
        if guest.may_be_paused(rings, self.record().await?.filter(|it| it.is_handed_over())) {
            return Ok(Ok(Admission::Sleeps));
        }
        let locked = self.lock_writer().await;
        let is_taken = locked.as_ref().is_err_and(|e| e.kind == Kind::Locked);
        let waits = guest.waits.replace(guest.waits.get().saturating_add(is_taken.into()));
        let record = self.record().await?;
        let is_handed_over = record.is_some_and(Record::is_handed_over);
        // Only at the second attempt: a guest that is refused has the lock for a moment.
        let has_rival = is_taken && waits > 0 && !(is_handed_over && guest.owns(record));
        let rival = (has_rival && origin == Origin::SameProcess)
            .then_some("another guest has taken the disk while it was disconnected");
        let is_standby = self.is_standby(guest.client);
        // The redo log vouches for a process that it has served.
        let judged = record.filter(|_| is_standby || origin != Origin::SameProcess);
        if let Some(why) = guest.mismatch(origin, position, judged).or(rival) {
            guest.phase.set(Phase::Refused);
            self.unlock_writer().await;
            return Ok(Err(why));
        }
        if origin == Origin::Boot
            && waits >= WAITS_MAX
            && self.volume.disks.writer_of(self.id).await?.is_some_and(|it| it != self.volume.me())
        {
            guest.phase.set(Phase::Excluded);
            self.unlock_writer().await;
            return Ok(Err(EXCLUDED));
        }
        locked?;
        if origin == Origin::Boot && waits > 0 && is_handed_over && !guest.owns(record) {
            self.unlock_writer().await;
            let why = "the guest that it waits for has migrated or was saved: stop this VM";
            return Err(Error::new(Kind::Locked, why));
        }
        if is_standby {
            self.promote(guest.client).await?;
        }
        if guest.may_be_paused(rings, record) {
            return Ok(Ok(Admission::Sleeps));
        }
        // After a crash with `stopped` and later writes, a destination would resume without them.
        self.store_record(guest.record(true, position, false)).await?;
        guest.phase.set(Phase::Writer);
        Ok(Ok(Admission::Admitted))
    }

    /// Precedes the first write of an NBD client, after which no saved or migrated guest matches
    /// the disk.
    pub(super) async fn outdate_record(&self) -> Result<()> {
        let detail = Detail { process: NO_GUEST, position: Position(0), is_handed_over: false };
        let outdated = Record { is_running: true, connection: 0, detail: Some(detail) };
        match self.record().await? {
            Some(record) if record != outdated => self.store_record(outdated).await,
            _ => Ok(()),
        }
    }

    /// Makes the writes of an admitted guest durable after its last ring has drained.
    pub async fn stop_guest(
        &self,
        guest: &Guest,
        position: Position,
        is_migrating: bool,
    ) -> Result<()> {
        let Some(log) = self.redo_log() else { return Ok(()) };
        self.flush().await?;
        if !log.confirm_delivery(guest.client) {
            // The guest's next flush reports it, which a destination could not.
            return Err(Error::new(Kind::Io, "the storage has lost writes of this guest"));
        }
        if guest.phase.get() != Phase::Writer {
            return Ok(());
        }
        if is_migrating {
            // First: after a crash in between, the log would vouch for a guest that runs elsewhere.
            self.demote(guest.client).await?;
        }
        // After the flush: a crash in between leaves `running`, which refuses the destination.
        self.store_record(guest.record(false, position, is_migrating)).await?;
        if is_migrating {
            guest.phase.set(Phase::Migrated);
            self.give_up_if_unused(None).await;
            // After a failure the destination asks for the locks.
            drop(self.volume.chains.hand_over(self.id).await);
        }
        Ok(())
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
        let guest = |id, process, phase| Guest {
            id,
            client: None,
            process,
            phase: Cell::new(phase),
            answer: Cell::new(None),
            waits: Cell::new(0),
        };
        let (here, later) = (Position::of([(0, 5), (1, 0)]), Position::of([(0, 4), (1, 1)]));
        assert_eq!(here, Position::of([(0, 5)]));
        let running = |id, process| Some(guest(id, process, Phase::New).record(true, here, false));
        let stopped =
            |id, process, at| Some(guest(id, process, Phase::New).record(false, at, true));
        let older = |is_running| Some(Record { is_running, connection: 2, detail: None });
        for (phase, origin, record, matches) in [
            (Phase::New, Boot, running(2, 20), true),
            (Phase::New, SameProcess, running(2, 10), true),
            (Phase::New, SameProcess, stopped(2, 10, here), true),
            (Phase::New, SameProcess, running(2, 20), false),
            (Phase::New, SameProcess, stopped(2, 20, here), false),
            (Phase::New, SameProcess, older(true), true),
            (Phase::New, Migration, None, true),
            (Phase::New, Migration, stopped(2, 20, here), true),
            (Phase::New, Migration, stopped(2, 20, later), false),
            (Phase::New, Migration, running(2, 20), false),
            (Phase::New, Migration, running(2, 10), true),
            (Phase::New, Migration, older(false), true),
            (Phase::New, Migration, older(true), false),
            (Phase::New, MigrationWithoutRequests, stopped(2, 20, here), false),
            (Phase::Writer, SameProcess, stopped(1, 10, here), true),
            (Phase::Migrated, SameProcess, stopped(1, 0, here), true),
            (Phase::Migrated, SameProcess, stopped(2, 20, here), false),
            (Phase::Migrated, SameProcess, running(2, 20), false),
            (Phase::Migrated, SameProcess, None, false),
            (Phase::Refused, Migration, None, false),
            (Phase::Refused, Boot, None, true),
        ] {
            let found = guest(1, 10, phase).mismatch(origin, here, record);
            assert_eq!(found.is_none(), matches, "{phase:?} {origin:?} {record:?}");
            assert_eq!(record.and_then(|it| Record::decode(&it.encode())), record);
        }
        assert!([&[][..], &[1, 2], &[0; 9], &[3; 9]].iter().all(|it| Record::decode(it).is_none()));
    }
}
