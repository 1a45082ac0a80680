//! Whether an export serves what its name says, and admits clients.
//!
//! The core refuses to remove, replace or rename a file that has one name and an export's locks.
//! That leaves a renamed directory, a file with several names, a snapshot, a shared export without
//! locks, and a change by an older host. So the name is resolved again for each new client and for
//! each listing.

use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;
use std::rc::Rc;
use std::time::Duration;

use futures_util::future::join_all;
use lunfs_api::reply::{self, ExportState as State};
use lunfs_core::export::Admission;
use lunfs_core::export::machine::Client;
use lunfs_core::{Error, FileId, Kind, Result, Volume};
use lunfs_sys::HostError;
use lunfs_sys::text::decode;
use tokio::sync::Semaphore;
use tokio::task;

use super::{Endpoint, Export, Exports};
use crate::export::file::ExportedFile;
use crate::export::locks::{holders, image_use};
use crate::export::sockets::{Name, bind, remove};

/// How long a listing waits for the checks.
const CHECK_MAX: Duration = Duration::from_secs(2);

/// Why a new client must not get the file. A moved file is still the only candidate.
fn refusal(state: &State) -> Option<&'static str> {
    match state {
        State::Replaced => Some("the name now leads to another file"),
        State::Deleted => Some("the file was deleted"),
        _ => None,
    }
}

impl Exports {
    /// Like `list`, with the current state of each export. A slow LUN does not delay it for long.
    pub async fn check_and_list(&self) -> Vec<reply::Export> {
        let all = self.list.borrow().clone();
        self.check_and_describe(&all).await
    }

    /// The same for the exports that serve a file itself.
    pub async fn check_and_list_of(&self, file: FileId) -> Vec<reply::Export> {
        let mut all = self.list.borrow().clone();
        all.retain(|export| export.id == file && !export.saved.is_of_snapshot());
        self.check_and_describe(&all).await
    }

    async fn check_and_describe(&self, all: &[Rc<Export>]) -> Vec<reply::Export> {
        all.iter().for_each(Export::spawn_check);
        let limit = if self.volume.is_lease_expired() { Duration::ZERO } else { CHECK_MAX };
        let entries = all.iter().map(async |export| {
            let mut state = export.state.subscribe();
            let checked = tokio::time::timeout(limit, state.wait_for(Option::is_some)).await;
            let state =
                checked.ok().and_then(|state| state.ok()?.clone()).unwrap_or(State::Unknown);
            reply::Export { state: Some(state), ..self.describe(export) }
        });
        join_all(entries).await
    }

    /// Binds the socket of an export again, if it was removed.
    pub async fn listen_again(&self, path: &Path) -> lunfs_sys::Result<()> {
        let export = self.at(path).ok_or_else(|| HostError::new("nothing is exported there"))?;
        if export.has_lost_socket().await {
            let Endpoint::Socket(current) = &export.endpoint else {
                return Err(HostError::new("it was unmounted, and ends with its last client"));
            };
            let (owner, mode) = export.saved.access();
            let socket = bind(path.into(), owner, mode).await?;
            if self.is_closed.get() || !self.list.borrow().iter().any(|it| Rc::ptr_eq(it, &export))
            {
                remove(vec![Name::Socket(socket.name)]).await;
                return Err(HostError::new("the export has just ended"));
            }
            current.send_replace(Rc::new(socket));
            tracing::info!(event = "export", "{} has its socket again", export.label());
        }
        Ok(())
    }
}

impl Export {
    /// In a task, since an operation on the volume must not be cancelled. One runs at a time.
    fn spawn_check(self: &Rc<Self>) {
        let Some(file) = self.file.upgrade() else { return };
        if self.state.send_replace(None).is_none() {
            return;
        }
        let export = Rc::clone(self);
        task::spawn_local(async move {
            let state = export.check(&file).await.unwrap_or(State::Unknown);
            export.state.send_replace(Some(state));
        });
    }

    async fn check(&self, file: &ExportedFile) -> Result<State> {
        let of_name = self.state_of_name(&file.volume).await?;
        let of_file = match self.file_state() {
            Some(_) if file.volume.files.has_fenced_vm(file.id) => Some(State::GuestRefused),
            Some(state) => state.problem().await,
            None => None,
        };
        Ok(match file.guest.get() {
            _ if refusal(&of_name).is_some() => of_name,
            _ if self.has_lost_socket().await => State::SocketLost,
            Some(Admission::Waits) => State::GuestWaits,
            Some(Admission::Refused) => State::GuestRefused,
            _ if file.has_refused_client() => State::GuestRefused,
            _ if self.has_waiting_guest() => State::GuestWaits,
            _ if file.has_lost_snapshot().await? => State::SnapshotDeleted,
            _ if self.complete_locks(&file.volume).await?.is_some() => State::AwaitsReader,
            _ if file.refuses_writes() && !self.read_only => State::WriteProtected,
            _ => of_file.unwrap_or(of_name),
        })
    }

    /// On another thread, since the socket's file system may hang.
    pub(super) async fn has_lost_socket(&self) -> bool {
        static THREADS: Semaphore = Semaphore::const_new(4);
        let _thread = THREADS.acquire().await;
        let name = self.socket_name();
        task::spawn_blocking(move || name.is_lost()).await.unwrap_or(false)
    }

    async fn state_of_name(&self, volume: &Volume) -> Result<State> {
        let found = resolve(volume, &self.saved.path).await?;
        if found == Some(self.id) {
            return Ok(State::Ok);
        }
        let names = match volume.files.getattr(self.id).await {
            Err(e) if e.kind == Kind::Stale => 0,
            attr => attr?.nlink,
        };
        Ok(match (names, found) {
            (0, _) => State::Deleted,
            (_, Some(_)) => State::Replaced,
            (_, None) => State::Moved,
        })
    }

    pub(super) async fn is_replaced(&self) -> bool {
        let Some(file) = self.file.upgrade() else { return false };
        self.state_of_name(&file.volume).await == Ok(State::Replaced)
    }

    /// Takes the locks that a restored export lacks. Returns the readers that still prevent it.
    async fn complete_locks(&self, volume: &Volume) -> Result<Option<String>> {
        if !self.awaits_reader.get() {
            return Ok(None);
        }
        let using = image_use(self.number, true, false);
        let readers = volume.file_locks.lock_image(self.id, &using).await?;
        if !readers.is_empty() {
            return Ok(Some(holders(volume, &readers).await));
        }
        self.awaits_reader.set(false);
        Ok(None)
    }

    /// Whether a process has a handle of this file export. The destination of a migration opens it
    /// again while its guest is paused, and must not wait for the lock of a directory then.
    fn is_open_in(&self, client: Option<Client>) -> bool {
        let state = self.file_state().filter(|_| client.is_some());
        state.is_some_and(|it| it.table.borrow().handles.values().any(|it| it.client == client))
    }

    /// A process that has the file already keeps it, whatever became of its name.
    pub(super) async fn ensure_admissible(
        &self,
        file: &ExportedFile,
        client: Option<Client>,
    ) -> Result<()> {
        if let Some(readers) = self.complete_locks(&file.volume).await? {
            return Err(Error::new(Kind::Locked, format!("the file is locked by {readers}")));
        }
        if self.is_open_in(client) || file.has_served(client)? {
            return Ok(());
        }
        let why = match refusal(&self.state_of_name(&file.volume).await?) {
            None if file.snapshot().is_some() && file.has_lost_snapshot().await? => {
                "the snapshot was deleted"
            }
            None => return Ok(()),
            Some(why) => why,
        };
        Err(Error::new(Kind::Invalid, format!("{why}: `lunfs unexport` it, and export it again")))
    }
}

/// The file at a path below the root, if any.
pub(super) async fn resolve(volume: &Volume, path: &str) -> Result<Option<FileId>> {
    let mut file = volume.root();
    for name in path.split('/').filter(|name| !name.is_empty() && *name != ".") {
        file = match volume.dirs.resolve(file, decode(name).as_bytes()).await {
            Ok(Some(next)) => next,
            Err(e) if !matches!(e.kind, Kind::NotDirectory | Kind::Stale) => return Err(e),
            Ok(None) | Err(_) => return Ok(None),
        };
    }
    Ok(Some(file))
}
