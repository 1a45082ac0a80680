//! What an export holds for its clients: the use of the disk, and the writer lock.
//!
//! | client | has the writer lock |
//! |---|---|
//! | NBD, on a disk | while any client of the export is connected |
//! | NBD, on a plain file | never: scripts write one file through several exports |
//! | vhost-user-blk | from the start of its rings until it migrates or disconnects (`guest`) |
//! | of a read-only or shared export | never |
//!
//! Invariant: both are given up only after the client's writes are durable, or this host has
//! stopped.

use std::time::{Duration, Instant};

use lunfs_core::range_lock::ImageUse;
use lunfs_core::{Error, Kind, Result};

use super::ExportedFile;
use crate::export::locks::{holders, image_use};
use crate::export::redo_log::Client;
use crate::export::registry::Protocol;

/// How long a client waits for a writer that may be leaving, and the retry interval.
const LEAVE_MAX: Duration = Duration::from_secs(2);
const LEAVE_PAUSE: Duration = Duration::from_millis(200);

impl ExportedFile {
    /// Admits a connection. After success the caller must call `exit`.
    pub async fn enter(&self, client: Option<Client>, protocol: Protocol) -> Result<()> {
        self.entering.set(self.entering.get() + 1);
        let began = Instant::now();
        let entered = loop {
            match self.try_enter(client, protocol).await {
                Err(e) if is_taken(&e) && began.elapsed() < LEAVE_MAX => {
                    tokio::time::sleep(LEAVE_PAUSE).await;
                }
                entered => break entered,
            }
        };
        self.entering.set(self.entering.get() - 1);
        match &entered {
            Ok(()) => self.admitted.borrow_mut().push(client),
            Err(e) => self.give_up_if_unused(client.filter(|_| !is_taken(e))).await,
        }
        entered
    }

    async fn try_enter(&self, client: Option<Client>, protocol: Protocol) -> Result<()> {
        if protocol == Protocol::Nbd && self.is_disk {
            self.lock_writer().await?;
        }
        self.set_idle(false);
        self.admit(client).await
    }

    /// Ends a connection that has no request in flight.
    pub async fn exit(&self, client: Option<Client>) {
        self.leave(client).await;
        let at = self.admitted.borrow().iter().position(|it| *it == client);
        self.admitted.borrow_mut().swap_remove(at.expect("it has entered"));
        self.give_up_if_unused(client).await;
    }

    /// The disk stays in use while the redo log waits for a process at the socket of `client`: the
    /// user field tells at its return whether another host has written.
    async fn give_up_if_unused(&self, client: Option<Client>) {
        if self.entering.get() > 0 || !self.admitted.borrow().is_empty() {
            return;
        }
        let is_awaited = |it: &Client| client.is_some_and(|ours| ours.socket == it.socket);
        if !self.logged_clients().iter().any(|it| is_awaited(it) && it.is_alive()) {
            self.set_idle(true);
        }
        self.unlock_writer().await;
    }

    /// Whether this process is connected, or was when its daemon ended.
    pub fn has_served(&self, client: Option<Client>) -> bool {
        let (logged, admitted) = (self.logged_clients(), self.admitted.borrow());
        logged.iter().chain(admitted.iter().flatten()).any(|it| Some(*it) == client)
    }

    fn logged_clients(&self) -> Vec<Client> {
        self.redo_log.as_ref().map(|log| log.clients()).unwrap_or_default()
    }

    pub(super) fn set_idle(&self, is_idle: bool) {
        if !self.read_only && self.is_idle.replace(is_idle) != is_idle {
            self.volume.files.set_idle(self.id, is_idle);
        }
    }

    /// Fails with `Locked` if another export, on any host, has the writer lock.
    pub(super) async fn lock_writer(&self) -> Result<()> {
        let Some(number) = self.writer_lock else { return Ok(()) };
        let using = ImageUse { is_writer_lock: true, ..image_use(number, true, false) };
        let others = self.volume.file_locks.lock_image(self.id, &using).await?;
        if others.is_empty() {
            return Ok(());
        }
        let why = format!(
            "it is in use through another export, of {}: stop that client, or export with \
             --read-only or --shared",
            holders(&self.volume, &others).await
        );
        Err(Error::new(Kind::Locked, why))
    }

    pub(super) async fn unlock_writer(&self) {
        if let Some(number) = self.writer_lock {
            self.volume.file_locks.unlock_image(self.id, number).await;
        }
    }
}

/// Whether another export or host has the file, so that nothing was acquired.
fn is_taken(error: &Error) -> bool {
    matches!(error.kind, Kind::Busy | Kind::Locked)
}
