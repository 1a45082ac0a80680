//! Locks and reads the redo logs of dead daemons.

use std::io;
use std::path::{Path, PathBuf};
use std::rc::Rc;

use super::header::{HEADER_LEN, Header};
use super::{Change, ENTRY_HEADER, ENTRY_TRAILER, FAILED};
use crate::env::Bytes;
use crate::export::machine::{Client, LogFile, Machine, Open};

/// Where the log of a file is, or would be.
#[derive(Clone)]
pub struct LogLocation {
    /// The machine of its daemons.
    pub machine: Rc<dyn Machine>,
    /// It names the file and the LUN, so that a copy of the volume has other logs.
    pub path: PathBuf,
}

/// The contents of a dead daemon's log, which stays locked against other mounts.
pub struct DeadLog {
    /// The header, as admission changes it.
    pub header: Header,
    /// The changes that may not be durable, oldest first.
    pub changes: Vec<Change>,
    pub(super) file: Box<dyn LogFile>,
    location: LogLocation,
    seal: u64,
    durable: u64,
}

impl DeadLog {
    /// Stores the header, in case this daemon dies too.
    pub(in crate::export) fn save_header(&self) {
        let written = self.file.write(0, &self.header.encode(self.seal, self.durable));
        written.unwrap_or_else(|error| self.location.warn(&error));
    }

    /// Refuses the log's clients, because another writer has used the file or it was restored.
    pub(in crate::export) fn refuse(self) {
        self.location.refuse_clients(&*self.file).unwrap_or_else(|e| self.location.warn(&e));
    }
}

impl LogLocation {
    pub(super) fn open(&self, how: Open) -> io::Result<Option<Box<dyn LogFile>>> {
        self.machine.open_log(&self.path, how)
    }

    pub(super) fn remove(&self) {
        self.machine.remove_log(&self.path).unwrap_or_else(|error| self.warn(&error));
    }

    /// A value unique to this boot and unknown to guests.
    pub(super) fn seal(&self) -> io::Result<u64> {
        let [a, b, c, d, e, f, g, h, ..] = self.machine.boot_id()?;
        Ok(u64::from_le_bytes([a, b, c, d, e, f, g, h]))
    }

    /// Those of the clients whose processes still run.
    pub(in crate::export) fn alive(&self, clients: &[Client]) -> Vec<Client> {
        clients.iter().filter(|client| self.machine.is_alive(client)).copied().collect()
    }

    pub(super) fn warn(&self, error: &io::Error) {
        tracing::warn!(
            event = "export",
            "cannot write the redo log {}: {error}; nothing is lost, but each write is \
             flushed, which is slower",
            self.path.display()
        );
    }

    /// Reads the header without locking the log.
    pub(in crate::export) fn header(&self) -> Option<Header> {
        self.header_of(&*self.open(Open::Unlocked).ok()??).ok()?
    }

    /// `None` if the header is incomplete or from another boot.
    pub fn header_of(&self, log: &dyn LogFile) -> io::Result<Option<Header>> {
        Ok(Header::decode(&log.read(HEADER_LEN)?, self.seal()?).map(|(header, _)| header))
    }

    /// Refuses a dead daemon's clients for their lifetime. The caller has locked the log.
    pub(super) fn refuse_clients(&self, log: &dyn LogFile) -> io::Result<()> {
        let Some(mut header) = self.header_of(log)? else { return Ok(()) };
        header.refused.append(&mut header.clients);
        // An overwrite allocates no memory, so this works even if `/run` is full.
        log.write(0, &header.encode(self.seal()?, u64::MAX))?;
        log.truncate(HEADER_LEN)
    }

    /// Whether a dead daemon's log lists this client, as served or as refused.
    pub(super) fn dead_log_lists(&self, client: Client) -> io::Result<bool> {
        let Some(log) = self.open(Open::LockedWithRetries)? else { return Ok(false) };
        Ok(self.header_of(&*log)?.is_some_and(|header| header.all().any(|it| it.is(Some(client)))))
    }

    /// Reads a dead daemon's log, if it has served this client.
    pub(super) fn read_dead_log(&self, client: Client) -> io::Result<Option<DeadLog>> {
        let Some(file) = self.open(Open::LockedWithRetries)? else { return Ok(None) };
        // The daemon died while creating the log, or the machine has rebooted.
        let Some(header) = self.header_of(&*file)? else { return Ok(None) };
        if !header.clients.iter().any(|it| it.is(Some(client))) {
            return Ok(None);
        }
        let (half_len, seal) = (self.machine.half_len(), self.seal()?);
        let bytes = Bytes::from(file.read(HEADER_LEN + 2 * half_len)?);
        let Some((header, durable)) = Header::decode(&bytes, seal) else { return Ok(None) };
        let halves = bytes[HEADER_LEN as usize..].chunks(half_len as usize);
        let mut entries =
            Vec::from_iter(halves.flat_map(|half| decode_entries(bytes.slice_ref(half), seal)));
        entries.retain(|entry| entry.sequence >= durable && !entry.has_failed);
        entries.sort_by_key(|entry| entry.sequence);
        let changes = entries.into_iter().map(|entry| entry.change).collect();
        Ok(Some(DeadLog { header, changes, file, location: self.clone(), seal, durable }))
    }
}

fn all_logs(machine: &Rc<dyn Machine>) -> impl Iterator<Item = LogLocation> {
    machine.logs().into_iter().map(|path| LogLocation { machine: Rc::clone(machine), path })
}

/// Removes abandoned logs whose clients have all exited.
pub fn sweep(machine: &Rc<dyn Machine>) {
    for location in all_logs(machine) {
        let Ok(Some(file)) = location.open(Open::Locked) else { continue };
        let is_waited_for = |header: Header| header.all().any(|client| machine.is_alive(client));
        if location.header_of(&*file).is_ok_and(|header| !header.is_some_and(is_waited_for)) {
            location.remove();
        }
    }
}

/// Whether a log other than `own` lists this client at the same socket.
pub fn had_another_file(machine: &Rc<dyn Machine>, own: Option<&Path>, client: Client) -> bool {
    all_logs(machine)
        .filter(|location| Some(location.path.as_path()) != own)
        .any(|other| other.header().is_some_and(|header| header.all().any(|it| *it == client)))
}

struct Entry {
    sequence: u64,
    has_failed: bool,
    change: Change,
}

/// The consecutive entries at the start of a half. Remains of older entries or a torn one follow.
fn decode_entries(mut rest: Bytes, seal: u64) -> Vec<Entry> {
    let mut entries: Vec<Entry> = Vec::new();
    while let Some(entry) = decode_entry(&mut rest, seal)
        && entries.last().is_none_or(|last| entry.sequence == last.sequence + 1)
    {
        entries.push(entry);
    }
    entries
}

fn decode_entry(rest: &mut Bytes, seal: u64) -> Option<Entry> {
    let mut take = |len: usize| (len <= rest.len()).then(|| rest.split_to(len));
    let fields = take(ENTRY_HEADER)?;
    let fields: [[u8; 8]; 4] = *fields.as_chunks().0.first_chunk()?;
    let [sealed, kind, at, len] = fields.map(u64::from_le_bytes);
    let change = match kind & !FAILED {
        0 => Change::Write { at, bytes: take(usize::try_from(len).ok()?)? },
        zero @ (1 | 2) => Change::Zero { at, len, allocate: zero == 2 },
        _ => return None,
    };
    let is_whole = sealed > 0 && take(ENTRY_TRAILER)?[..] == fields[0];
    is_whole.then_some(Entry { sequence: sealed ^ seal, has_failed: kind & FAILED != 0, change })
}
