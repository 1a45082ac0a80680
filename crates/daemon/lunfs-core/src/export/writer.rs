//! What an export holds for its clients: the use of the disk, and the writer lock (R26).
//!
//! | client | has the writer lock |
//! |---|---|
//! | NBD, on a disk | while any client of the export is connected, except as a standby |
//! | NBD, on a plain file | never: scripts write one file through several exports |
//! | vhost-user-blk | from the start of its rings until it migrates or disconnects (`guest`) |
//! | of a file export | like NBD, while it writes or locks for writing (`handles`) |
//! | of a read-only or shared export | never |
//!
//! Invariant: both are given up only after the client's writes are durable, or this host has
//! stopped.

use std::cell::RefCell;
use std::time::Duration;

use lunfs_format::RangeLock;
use lunfs_rules::loop_client;

use super::BlockFile;
use super::machine::Client;
use crate::error::{Error, Kind, Result};
use crate::range_lock::{ImagePart, ImageUse};
use crate::types::Boxed;
use crate::volume::Volume;

/// How long a client waits for a writer that may be leaving, and the retry interval.
const LEAVE_MAX: Duration = Duration::from_secs(2);
const LEAVE_PAUSE: Duration = Duration::from_millis(200);
/// Processes named in one message.
const NAMED_MAX: usize = 4;

/// When a connection takes the writer lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Attachment {
    /// At once, if the file is a disk.
    Client,
    /// With `start_guest`.
    Guest,
}

impl BlockFile {
    /// Admits a connection, or makes it a standby. After success the caller must call `exit`.
    pub fn enter(&self, client: Option<Client>, attachment: Attachment) -> Boxed<'_, Result<()>> {
        Box::pin(async move {
            if self.may_stand_by(client, attachment).await? {
                self.standbys.borrow_mut().push(client);
                return Ok(());
            }
            self.entering.set(self.entering.get() + 1);
            let device = &self.volume.device;
            let end = device.now() + LEAVE_MAX;
            let entered = loop {
                match self.try_enter(client, attachment).await {
                    Err(e) if is_taken(&e) && device.now() < end => device.sleep(LEAVE_PAUSE).await,
                    entered => break entered,
                }
            };
            self.entering.set(self.entering.get() - 1);
            match &entered {
                Ok(()) => self.admitted.borrow_mut().push(client),
                Err(e) => self.give_up_if_unused(client.filter(|_| !is_taken(e))).await,
            }
            entered
        })
    }

    pub(super) async fn try_enter(
        &self,
        client: Option<Client>,
        attachment: Attachment,
    ) -> Result<()> {
        let takes_disk = attachment == Attachment::Client && self.is_disk;
        if takes_disk {
            self.lock_writer().await?;
        }
        self.incoming.is_unwritten.set(takes_disk && self.writer_lock().is_some());
        self.set_idle(false);
        let admitted = self.admit(client).await;
        match &admitted {
            Err(e) if matches!(e.kind, Kind::Invalid | Kind::Stale) => self.refused.set(client),
            Ok(()) if self.refused.get() == client => self.refused.set(None),
            _ => {}
        }
        admitted
    }

    /// Ends a connection that has no request in flight.
    pub fn exit(&self, client: Option<Client>) -> Boxed<'_, ()> {
        Box::pin(async move {
            if !remove(&self.standbys, client) {
                self.leave(client).await;
                assert!(remove(&self.admitted, client), "it has entered");
            }
            self.give_up_if_unused(client).await;
        })
    }

    /// The disk stays in use while the redo log waits for a process at the socket of `client`: the
    /// user field tells at its return whether another host has written.
    pub(super) async fn give_up_if_unused(&self, client: Option<Client>) {
        if self.entering.get() > 0 || !self.admitted.borrow().is_empty() {
            return;
        }
        let is_awaited = |it: &Client| client.is_some_and(|ours| ours.socket == it.socket);
        let waits = |it: &Client| is_awaited(it) && self.machine.is_alive(it);
        // A log that cannot be read may have such a process.
        if client.is_none() || self.logged_clients().is_ok_and(|all| !all.iter().any(waits)) {
            self.set_idle(true);
            // Another mount of this machine may serve the next client.
            self.redo_log().into_iter().for_each(|log| log.close());
        }
        self.unlock_writer().await;
    }

    /// Whether this process is connected, or was when its daemon ended.
    pub fn has_served(&self, client: Option<Client>) -> Result<bool> {
        let logged = self.logged_clients()?;
        let admitted = self.admitted.borrow();
        Ok(logged.iter().chain(admitted.iter().flatten()).any(|it| Some(*it) == client))
    }

    /// Whether a process that could not resume still runs.
    pub fn has_refused_client(&self) -> bool {
        self.refused.get().is_some_and(|client| self.machine.is_alive(&client))
    }

    pub(super) fn logged_clients(&self) -> Result<Vec<Client>> {
        self.redo_log().map_or(Ok(Vec::new()), |log| log.clients())
    }

    /// Fails with `Locked` if another export, on any host, has the writer lock.
    pub(super) async fn lock_writer(&self) -> Result<()> {
        let Some(number) = self.writer_lock() else { return Ok(()) };
        let pid = self.volume.members.options.identity.pid;
        let using =
            ImageUse { export: number, pid, writes: true, shared: false, part: ImagePart::Writer };
        let others = self.volume.file_locks.lock_image(self.id, &using).await?;
        if others.is_empty() {
            return Ok(());
        }
        let why = format!(
            "it is in use through another export, of {}: stop that client, or export with \
             --read-only or --shared",
            holders(&self.volume, &others, |pid| self.machine.process_name(pid)).await
        );
        Err(Error::new(Kind::Locked, why))
    }

    pub(super) async fn unlock_writer(&self) {
        if let Some(number) = self.writer_lock() {
            self.volume.file_locks.unlock_image(self.id, number).await;
        }
    }
}

/// Removes one connection of a client, if it has any.
pub(super) fn remove(all: &RefCell<Vec<Option<Client>>>, client: Option<Client>) -> bool {
    let at = all.borrow().iter().position(|it| *it == client);
    at.map(|at| all.borrow_mut().swap_remove(at)).is_some()
}

/// Whether another export or host has the file, so that nothing was acquired.
pub(super) fn is_taken(error: &Error) -> bool {
    matches!(error.kind, Kind::Busy | Kind::Locked)
}

/// Names the holders of these locks by process and, if remote, by host.
pub async fn holders(
    volume: &Volume,
    locks: &[RangeLock],
    name_of: impl Fn(u64) -> Option<String>,
) -> String {
    // Falls back to slot numbers if the host names cannot be read.
    let hosts = volume.hosts().await.unwrap_or_default();
    let mut names: Vec<String> = Vec::new();
    for lock in locks {
        let process = match lock.pid {
            0 => "a process".to_owned(),
            pid => loop_client::label(pid.into()),
        };
        let host = lock.lock_owner.host;
        let name = if host == volume.me() {
            match name_of(lock.pid.into()) {
                Some(name) => format!("{process} ({name:?})"),
                None => process,
            }
        } else {
            let heartbeat =
                hosts.iter().find(|it| it.slot == host.slot).and_then(|it| it.heartbeat.as_ref());
            match heartbeat {
                Some(heartbeat) => format!("{process} on host {:?}", heartbeat.name),
                None => format!("{process} on the host in slot {}", host.slot),
            }
        };
        if !names.contains(&name) {
            names.push(name);
        }
    }
    if names.len() > NAMED_MAX {
        let more = names.len() - NAMED_MAX;
        names.truncate(NAMED_MAX);
        names.push(format!("{more} more"));
    }
    names.join(", ")
}
