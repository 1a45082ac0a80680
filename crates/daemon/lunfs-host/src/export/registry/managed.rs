//! The exports that a VM manager starts for its VMs. Nobody else would start them again, or end
//! them after a failed start of the VM.
//!
//! Invariants:
//! - Such an export ends once it has been unused for a while, but not while a VM waits for it.
//! - Each mount continues the sockets whose VMs still run, as it continues file exports.
//! - A socket admits only the QEMU of its VM. All VMs of a machine have one user.

use std::fs;
use std::rc::{Rc, Weak};
use std::sync::atomic::Ordering;
use std::time::Duration;

use lunfs_api::reply::{self, ExportState, NewExport};
use lunfs_core::FileId;
use lunfs_sys::text::decode;
use lunfs_sys::{HostError, Result};
use tokio::net::UnixStream;
use tokio::task;
use tokio::time::timeout;

use super::{Export, ExportOptions, ExportSelector, Exports, Protocol, SavedExport, SavedList};
use crate::export::machine::{client_of, is_alive};

/// How long a managed export lasts without a client.
pub(super) const UNUSED_MAX: Duration = Duration::from_secs(120);

impl SavedExport {
    /// Whether it is a manager's socket, whose client reconnects.
    pub(super) fn is_managed_socket(&self) -> bool {
        self.managed && self.protocol == Protocol::VhostUserBlk
    }
}

impl Export {
    /// Whether the VM of a managed socket runs, but is not admitted.
    pub(super) fn has_waiting_guest(&self) -> bool {
        self.is_turned_away.get() && self.guest.get().as_ref().is_some_and(is_alive)
    }

    /// Fails unless the peer is the process in the PID file, or without one, unless the last guest
    /// is the peer or has ended. A process can forge its own arguments, so they prove nothing.
    pub(super) async fn ensure_own_guest(&self, stream: &UnixStream) -> Result<()> {
        let peer = stream.peer_cred().map_err(|e| HostError::io("cannot identify it", e))?.pid();
        let peer = peer.unwrap_or(0).to_string();
        let pid_file = self.pid_file.borrow().clone();
        let guest = match pid_file {
            Some(path) => {
                let failed = format!("cannot read {path}");
                let read = task::spawn_blocking(move || fs::read_to_string(decode(&path))).await;
                read.unwrap_or_else(|e| Err(e.into())).map_err(|e| HostError::io(failed, e))?
            }
            None => match self.guest.get().filter(is_alive) {
                Some(guest) => guest.pid.to_string(),
                None => return Ok(()),
            },
        };
        if guest.trim() == peer {
            return Ok(());
        }
        Err(HostError::new(format!("it is process {peer}, and the VM is process {}", guest.trim())))
    }

    pub(super) fn needs_huge_pages(&self) -> bool {
        self.saved.is_managed_socket()
            && self.clients.get() > 0
            && self.counts.has_small_pages.load(Ordering::Relaxed)
    }
}

impl Exports {
    /// The export that a repeated command asks for. Its time without a client starts again.
    pub(super) async fn same_export(
        &self,
        id: FileId,
        options: &ExportOptions,
    ) -> Option<NewExport> {
        let export = self.at(&options.socket).filter(|it| it.id == id && it.saved.is(options))?;
        let mut warning = None;
        if export.saved.is_managed_socket() {
            export.client_left.notify_waiters();
            if export.clients.get() == 0 {
                // A new VM is about to connect.
                export.guest.set(None);
                export.pid_file.replace(options.pid_file.clone());
                self.save();
            }
            warning = self.warn_of_other_writers(&export, &*export.file.upgrade()?).await;
        } else {
            export.file_state()?.changed.send_replace(());
        }
        let entry = reply::Export { state: Some(ExportState::Ok), ..self.describe(&export) };
        let is_usable = !export.has_lost_socket().await;
        is_usable.then_some(NewExport { not_yet: None, warning, export: entry })
    }

    /// Saves the process that has connected to a managed socket. The admission reports a failure.
    pub(super) fn note_guest(&self, export: &Export, stream: &UnixStream) {
        let guest = client_of(stream).ok().flatten();
        if export.guest.replace(guest) != guest && !self.is_closed.get() {
            self.save();
        }
    }

    /// Starts the managed sockets of earlier daemons, and keeps their list from now on.
    pub async fn continue_managed_sockets(&self, list: &SavedList) {
        let list = list.of_managed_sockets();
        // Their guests would get no writable disk, and wait for the next mount instead.
        if self.read_only {
            return;
        }
        self.restore_if(&list, |export| self.find(&export.socket).is_empty()).await;
        // A fenced host could not restore them. The list stays as it is for the next daemon.
        if self.volume.stopped().is_none() {
            self.managed_in.get_or_init(|| list);
            self.save();
        }
    }

    /// Keeps that list current, given all exports. The end of the mount does not change it.
    pub(super) fn save_managed_sockets(&self, all: impl Fn() -> Vec<SavedExport>) {
        let Some(list) = self.managed_in.get().filter(|_| !self.is_closed.get()) else { return };
        let mut sockets = all();
        sockets.retain(SavedExport::is_managed_socket);
        if sockets.is_empty() {
            list.remove();
        } else if let Err(error) = list.write(&sockets) {
            tracing::warn!(event = "export", %error, "VMs will not get their disks after a crash");
        }
    }

    /// Neither async nor generic, or the program would compile it with less optimisation.
    pub(super) fn spawn_expiry(&self, export: &Rc<Export>) {
        task::spawn_local(end_when_unused(self.weak.clone(), Rc::clone(export)));
    }
}

async fn end_when_unused(exports: Weak<Exports>, export: Rc<Export>) {
    let mut ending = export.ending.subscribe();
    loop {
        let was_used = tokio::select! {
            biased;
            _ = ending.wait_for(|it| *it) => return,
            left = timeout(UNUSED_MAX, export.client_left.notified()) => left.is_ok(),
        };
        let Some(exports) = exports.upgrade() else { return };
        // A QEMU that is stopped reconnects only when it continues.
        if !was_used && export.clients.get() == 0 && exports.held.waiting_for(export.id).is_none() {
            // A client that has just come refuses this.
            drop(exports.end(&ExportSelector::Number(export.number), false).await);
        }
    }
}
