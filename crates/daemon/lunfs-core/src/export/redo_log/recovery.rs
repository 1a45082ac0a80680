//! Locks and reads the redo logs of dead daemons.

use std::io;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::Arc;

use super::Change;
use super::header::{Entries, Header};
use crate::env::Bytes;
use crate::error::{Error, Kind, Result};
use crate::export::machine::{Client, LogFile, LogLayout, Machine, Open};
use crate::log_buffer::layout::{Descriptor, HEADER_LEN};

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
    pub(super) file: Arc<dyn LogFile>,
    location: LogLocation,
    seal: u64,
    entries: Entries,
}

impl DeadLog {
    /// Stores the header, in case this daemon dies too.
    pub(in crate::export) fn save_header(&self) {
        let written = self.file.write(0, &self.header.encode(self.seal, self.entries));
        written.unwrap_or_else(|error| self.location.warn(&error));
    }

    /// Refuses the log's clients, because another writer has used the file or it was restored.
    pub(in crate::export) fn refuse(self) {
        self.location.refuse_clients(&*self.file).unwrap_or_else(|e| self.location.warn(&e));
    }
}

impl LogLocation {
    pub(super) fn open(&self, how: Open) -> io::Result<Option<Arc<dyn LogFile>>> {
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

    /// The error of a failed read. Its kind refuses no client for good, so each may try again.
    pub fn unreadable(&self, error: &io::Error) -> Error {
        let why = format!(
            "cannot read the redo log {}: {error}. It is kept, and may have unflushed writes of a \
             VM: try again; if the error stays, stop that VM, remove the log, and check the VM's \
             file systems",
            self.path.display()
        );
        Error::new(Kind::Io, why)
    }

    /// Reads the header without locking the log.
    pub(in crate::export) fn header(&self) -> Result<Option<Header>> {
        self.read_header(Open::Unlocked)
    }

    /// `None` if there is no valid header, or `how` needs a lock that another daemon has.
    pub(super) fn read_header(&self, how: Open) -> Result<Option<Header>> {
        let read = || self.open(how)?.map_or(Ok(None), |log| self.header_of(&*log));
        read().map_err(|error| self.unreadable(&error))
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
        log.write(0, &header.encode(self.seal()?, Entries::None))?;
        log.truncate(HEADER_LEN)
    }

    /// Whether a dead daemon's log lists this client, as served or as refused.
    pub(super) fn dead_log_lists(&self, client: Client) -> Result<bool> {
        let header = self.read_header(Open::LockedWithRetries)?;
        Ok(header.is_some_and(|header| header.all().any(|it| it.is(Some(client)))))
    }

    /// Reads a dead daemon's log, if it has served this client.
    pub(super) fn read_dead_log(&self, client: Client) -> io::Result<Option<DeadLog>> {
        let Some(file) = self.open(Open::LockedWithRetries)? else { return Ok(None) };
        // The daemon died while creating the log, or the machine has rebooted.
        let Some(header) = self.header_of(&*file)? else { return Ok(None) };
        if !header.clients.iter().any(|it| it.is(Some(client))) {
            return Ok(None);
        }
        let (layout, seal) = (self.machine.log_layout(), self.seal()?);
        let bytes = Bytes::from(file.read(layout.file_len())?);
        let Some((header, entries)) = Header::decode(&bytes, seal) else { return Ok(None) };
        let mut numbered = match entries {
            Entries::None => Vec::new(),
            Entries::InSegments { from } => published_changes(&bytes, layout, seal, from)?,
        };
        numbered.sort_by_key(|(sequence, _)| *sequence);
        let changes = numbered.into_iter().map(|(_, change)| change).collect();
        Ok(Some(DeadLog { header, changes, file, location: self.clone(), seal, entries }))
    }
}

/// The logs of all daemons of a machine, dead or alive.
pub fn all_logs(machine: &Rc<dyn Machine>) -> Result<Vec<LogLocation>> {
    let paths = machine.logs().map_err(|error| {
        let why = format!("cannot list the redo logs: {error}; none was changed: try again");
        Error::new(Kind::Io, why)
    })?;
    Ok(paths.into_iter().map(|path| LogLocation { machine: Rc::clone(machine), path }).collect())
}

/// Removes abandoned logs whose clients have all exited. A log that cannot be read stays.
pub fn sweep(machine: &Rc<dyn Machine>) {
    for location in all_logs(machine).unwrap_or_default() {
        let Ok(Some(file)) = location.open(Open::Locked) else { continue };
        let is_waited_for = |header: Header| header.all().any(|client| machine.is_alive(client));
        if location.header_of(&*file).is_ok_and(|header| !header.is_some_and(is_waited_for)) {
            location.remove();
        }
    }
}

/// Whether a log other than `own` lists this client at the same socket.
pub fn had_another_file(
    machine: &Rc<dyn Machine>,
    own: Option<&Path>,
    client: Client,
) -> Result<bool> {
    for other in all_logs(machine)?.iter().filter(|log| Some(log.path.as_path()) != own) {
        if other.header()?.is_some_and(|header| header.all().any(|it| *it == client)) {
            return Ok(true);
        }
    }
    Ok(false)
}

/// The changes in a log of segments from sequence number `from` on, each with its number.
fn published_changes(
    log: &Bytes,
    layout: LogLayout,
    seal: u64,
    from: u64,
) -> io::Result<Vec<(u64, Change)>> {
    let change = |Descriptor { kind, at, len, data_at }| {
        let end = data_at.checked_add(kind.data_len(len))?;
        let data = log.get(usize::try_from(data_at).ok()?..usize::try_from(end).ok()?)?;
        Some(Change::of_entry(kind, at, len, log.slice_ref(data)))
    };
    let valid = layout.published(log, seal).filter(|(sequence, _)| *sequence >= from);
    let decoded = valid.map(|(sequence, descriptor)| {
        let damaged = || io::Error::other(format!("its entry {sequence} is damaged"));
        Ok((sequence, descriptor.and_then(change).ok_or_else(damaged)?))
    });
    decoded.collect()
}
