//! Ends exports: on request, and with the mount.

use std::path::PathBuf;
use std::rc::Rc;
use std::time::Duration;

use lunfs_core::FileId;
use lunfs_sys::{HostError, Result};

use super::{END_MAX, Export, Exports, Protocol};
use crate::export::sockets::{Name, REMOVE_MAX, remove, remove_now};

/// How long to wait for the disconnect of a client that has just exited.
const LEAVE_MAX: Duration = Duration::from_secs(1);

/// Selects exports.
pub(crate) enum ExportSelector {
    /// The export at this socket.
    Socket(PathBuf),
    /// All exports of a file, by its current ID, or else by its path at export time.
    File(String, Option<FileId>),
    /// The export with this number.
    Number(u64),
}

impl Exports {
    /// Ends exports, and with `force` also those that have clients; returns how many.
    pub async fn end(&self, selector: &ExportSelector, force: bool) -> Result<usize> {
        if !force {
            let leaving = async {
                for export in self.matching(selector) {
                    export.until_unused().await;
                }
            };
            drop(tokio::time::timeout(LEAVE_MAX, leaving).await);
        }
        let matching = self.matching(selector);
        if let Some(used) = matching.iter().find(|export| export.clients.get() > 0 && !force) {
            let what = used.busy_label();
            return Err(HostError::new(format!(
                "{what}; nothing was done: end them, or use --force"
            )));
        }
        self.list.borrow_mut().retain(|export| !matching.iter().any(|it| Rc::ptr_eq(it, export)));
        self.save();
        // Unlink before the listener closes, so that an existing socket always has one.
        let ours = matching.iter().filter(|export| !export.is_passed());
        remove(ours.map(|export| export.socket_name()).collect()).await;
        for export in &matching {
            export.end();
        }
        self.ended.borrow_mut().extend(matching.iter().cloned());
        for export in &matching {
            if tokio::time::timeout(END_MAX, export.until_unused()).await.is_err() {
                return Err(HostError::new(format!(
                    "{} is not exported any more, but requests of its clients wait for the \
                     storage; they end with it",
                    export.path
                )));
            }
            // Unlock before returning, so that the next open succeeds.
            self.volume.file_locks.unlock_image(export.id, export.number).await;
        }
        Ok(matching.len())
    }

    fn matching(&self, selector: &ExportSelector) -> Vec<Rc<Export>> {
        let list = self.list.borrow();
        let matches = |export: &&Rc<Export>| match selector {
            ExportSelector::Socket(path) => export.socket_name().path() == path,
            ExportSelector::File(_, Some(id)) if list.iter().any(|it| it.id == *id) => {
                export.id == *id
            }
            ExportSelector::Number(number) => export.number == *number,
            ExportSelector::File(path, _) => export.path == *path,
        };
        list.iter().filter(matches).cloned().collect()
    }

    /// Stops accepting clients and waits until the last one has disconnected.
    pub async fn until_unused(&self) {
        self.is_closed.set(true);
        let all = self.list.borrow().clone();
        remove(self.names_to_remove(&all)).await;
        for export in all {
            export.until_unused().await;
        }
    }

    /// Ends all exports and disconnects their clients. Requests may still be in flight.
    pub fn end_all(&self) {
        self.is_closed.set(true);
        let all = self.list.take();
        if all.is_empty() {
            return;
        }
        let names = self.names_to_remove(&all);
        let (done, finished) = std::sync::mpsc::channel();
        std::thread::spawn(move || {
            remove_now(names);
            done.send(())
        });
        if finished.recv_timeout(REMOVE_MAX).is_err() {
            tracing::warn!(event = "export", "cannot remove sockets: their file system hangs");
        }
        for export in all {
            export.is_left_to_successor.set(true);
            export.end();
        }
    }

    /// A file export that may continue keeps its name, by which QEMU opens it at any time.
    fn names_to_remove(&self, all: &[Rc<Export>]) -> Vec<Name> {
        let continues =
            |it: &Export| self.has_successor.get() || it.clients.get() > 0 || it.is_passed();
        let ending = all.iter().filter(|it| it.protocol != Protocol::File || !continues(it));
        ending.map(|export| export.socket_name()).collect()
    }
}
