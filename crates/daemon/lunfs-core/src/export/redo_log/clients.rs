//! The clients of a redo log, and the ownership of its file.
//!
//! Invariants:
//! - A log is replayed only for a client of the dead daemon, before its first request. Once another
//!   client has written to the file through any mount of this machine, the log is discarded and
//!   the process is refused for its lifetime, because its caches are older than the file (R25).
//! - A daemon holds the lock of its logs. It reuses a dead daemon's log file, so the clients listed
//!   there are known at every moment, and it never removes a log that it has not locked.
//! - A log that cannot be read is an error, never a missing log.

use std::io;
use std::sync::Arc;

use lunfs_format::Holder;
use lunfs_rules::loop_client;

use super::header::{Entries, Header};
use super::{DeadLog, LogLocation, RedoLog, State};
use crate::error::Result;
use crate::export::machine::{Client, LogFile, Open};
use crate::log_buffer::layout::HEADER_LEN;

impl RedoLog {
    /// Whether another writer has used the file since this client's daemon died.
    pub fn is_refused(&self, client: Option<Client>) -> Result<bool> {
        let is_known = |header: &Header| header.refused.iter().any(|it| it.is(client));
        Ok(is_known(&self.state.borrow().header)
            || self.foreign_header()?.is_some_and(|header| is_known(&header)))
    }

    /// The header of the log while another daemon, dead or alive, has it.
    fn foreign_header(&self) -> Result<Option<Header>> {
        if self.owns_file() { Ok(None) } else { self.location.header() }
    }

    /// Reads a dead daemon's log for a reconnecting client. The result keeps the log locked.
    pub fn lock_dead_log(&self, client: Option<Client>) -> Result<Option<DeadLog>> {
        let Some(client) = client.filter(|_| !self.owns_file()) else { return Ok(None) };
        self.location.read_dead_log(client).map_err(|error| self.location.unreadable(&error))
    }

    /// Whether a daemon that served or refused this client has died since `lock_dead_log`.
    pub fn dead_log_lists(&self, client: Option<Client>) -> Result<bool> {
        let Some(client) = client.filter(|_| !self.owns_file()) else { return Ok(false) };
        self.location.dead_log_lists(client)
    }

    /// Registers a client that has acquired the disk. The `dead` log is replayed and durable, and
    /// is emptied because another replay would undo later writes.
    pub fn join(&self, client: Option<Client>, dead: Option<DeadLog>, me: Holder) {
        let (mut state, location) = (self.state.borrow_mut(), &self.location);
        state.uninformed.retain(|(client, _)| location.machine.is_alive(client));
        state.header.has_lost_writes = !state.uninformed.is_empty();
        state.report_again(client);
        state.is_listed = false;
        if let Some(dead) = &dead {
            assert!(state.file.is_none(), "R25: no write takes a log over during its replay");
            // The dead daemon's other clients may reconnect too.
            state.header.clients.extend(location.alive(&dead.header.clients));
            state.header.clients.retain(|it| !it.is(client));
            state.header.refused.extend(&dead.header.refused);
        }
        state.header.incarnations = vec![me];
        match client.filter(|_| state.header.has_room()) {
            Some(client) => state.header.clients.push(client),
            None => state.unknown += 1,
        }
        if dead.as_ref().is_some_and(|dead| dead.header.has_lost_writes) {
            state.set_lost_writes();
        }
        let written = match dead {
            Some(dead) => state.own(location, dead.file),
            None if state.file.is_some() => state.write_header(),
            // A log that another client waits for stays until the first write.
            None => state.acquire_file(location, false),
        };
        written.unwrap_or_else(|error| location.warn(&error));
    }

    /// Unregisters a client whose acknowledged writes are all durable.
    pub fn leave(&self, client: Option<Client>) {
        let mut state = self.state.borrow_mut();
        match state.header.clients.iter().position(|it| Some(*it) == client) {
            Some(at) => drop(state.header.clients.remove(at)),
            None => state.unknown = state.unknown.saturating_sub(1),
        }
        state.report_again(client);
        state.write_header_or_warn(&self.location);
    }

    /// The process of each connection that the log lists, whichever daemon has it.
    pub fn clients(&self) -> Result<Vec<Client>> {
        let mut all = self.foreign_header()?.map(|header| header.clients).unwrap_or_default();
        all.extend(&self.state.borrow().header.clients);
        Ok(all)
    }

    /// The clients that belong into this daemon's listing once one connection has left. One that
    /// may have missed a failed flush stays, so that the next daemon refuses it.
    pub(in crate::export) fn clients_without(&self, leaving: Option<Client>) -> Vec<Client> {
        let mut all = self.connections_without(leaving);
        all.extend(self.state.borrow().uninformed.iter().map(|(client, _)| *client));
        all
    }

    /// Whether a running process is among those clients for that reason alone.
    pub(in crate::export) fn has_uninformed_absentee(&self, leaving: Option<Client>) -> bool {
        let connected = self.connections_without(leaving);
        self.state.borrow().uninformed.iter().any(|(client, _)| {
            !connected.contains(client) && self.location.machine.is_alive(client)
        })
    }

    fn connections_without(&self, leaving: Option<Client>) -> Vec<Client> {
        let mut all = self.state.borrow().header.clients.clone();
        if let Some(at) = all.iter().position(|it| Some(*it) == leaving) {
            all.remove(at);
        }
        all
    }

    /// Whether this daemon keeps the log for any client.
    pub(in crate::export) fn has_clients(&self) -> bool {
        self.owns_file() && !self.state.borrow().header.clients.is_empty()
    }

    /// Whether this daemon owns the log file.
    pub fn owns_file(&self) -> bool {
        self.state.borrow().file.is_some()
    }

    /// Called when an export's last client has left. Removes the log unless it has unflushed
    /// entries or names a client.
    pub fn close(&self) {
        let (mut state, location) = (self.state.borrow_mut(), &self.location);
        if state.file.is_none() {
            return;
        }
        state.header.refused = location.alive(&state.header.refused);
        let is_unused = state.header.all().next().is_none() && state.uninformed.is_empty();
        if self.buffer.unflushed().is_empty() && is_unused {
            // Remove before unlocking, after which another mount may own a log at this path.
            location.remove();
            state.file = None;
            self.buffer.detach();
        } else {
            state.write_header_or_warn(location);
        }
    }

    /// Discards the log after a clean unmount, when everything is durable.
    pub fn forget(&self) {
        let mut state = self.state.borrow_mut();
        self.buffer.drop_all();
        state.header.clients.clear();
        state.uninformed.clear();
        drop(state);
        self.close();
    }
}

impl State {
    /// Creates the log or takes over a dead daemon's, whose waiting clients are then refused.
    /// Without `refuse_waiting` it does nothing if there are any.
    pub(super) fn acquire_file(
        &mut self,
        location: &LogLocation,
        refuse_waiting: bool,
    ) -> io::Result<()> {
        if self.file.is_some() {
            return Ok(());
        }
        let in_use = || io::Error::new(io::ErrorKind::WouldBlock, "another mount holds this log");
        let file = location.open(Open::Created)?.ok_or_else(in_use)?;
        if let Some(header) = location.header_of(&*file)? {
            let waiting = location.alive(&header.clients);
            if !waiting.is_empty() && !refuse_waiting {
                return Ok(());
            }
            for client in &waiting {
                tracing::warn!(
                    event = "export",
                    "{}: another client writes to a disk whose VM ({}) has not \
                     reconnected and is refused from now on: stop this VM",
                    location.path.display(),
                    loop_client::label(client.pid)
                );
            }
            self.header.refused.extend(waiting.iter().chain(&header.refused));
            self.header.refused = location.alive(&self.header.refused);
        }
        self.own(location, file)
    }

    /// Takes ownership of a locked log file and discards its entries.
    fn own(&mut self, location: &LogLocation, file: Arc<dyn LogFile>) -> io::Result<()> {
        self.seal = location.seal()?;
        // After a crash between these steps, no entry is replayed and the next daemon still knows
        // all clients.
        file.write(0, &self.header.encode(self.seal, Entries::None))?;
        file.truncate(HEADER_LEN)?;
        self.buffer.attach(Arc::clone(&file), location.machine.log_layout(), self.seal);
        (self.file, self.is_listed) = (Some(file), false);
        Ok(())
    }

    pub(super) fn write_header(&self) -> io::Result<()> {
        let Some(file) = &self.file else { return Ok(()) };
        let entries = match self.is_active() {
            true => Entries::InSegments { from: self.first_valid() },
            false => Entries::None,
        };
        file.write(0, &self.header.encode(self.seal, entries))
    }

    pub(super) fn write_header_or_warn(&self, location: &LogLocation) {
        self.write_header().unwrap_or_else(|error| location.warn(&error));
    }
}
