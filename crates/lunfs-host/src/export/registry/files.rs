//! The life of a file export: its mount, the resumption after another daemon, and its end.
//!
//! Its clients take QEMU's image locks themselves. The export only has a marker, which keeps the
//! file's name in place.

use std::cell::RefCell;
use std::fs::File;
use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::time::Duration;

use lunfs_api::reply::{self, ExportState, NewExport};
use lunfs_core::export::{Admission, TableStore as _};
use lunfs_core::range_lock::TPM_EXPECTED_MAX;
use lunfs_core::{Boxed, FileId, Kind, SHARED_XATTR};
use tokio::sync::watch;
use tokio::task;
use tokio::time::timeout;

use super::{
    Endpoint, Export, ExportOptions, ExportSelector, Exports, SavedExport, SavedList, Start,
};
use crate::error::{HostError, Result};
use crate::export::file::ExportedFile;
use crate::export::keeper::{Keeper, KeeperCommand, Record};
use crate::export::locks::while_locked;
use crate::export::one_file::{FileState, SavedState, Session, is_connected};
use crate::export::sockets::{Name, mount, remove};
use crate::fuse_wire::channel::resend;
use crate::sys::identity::is_exiting;
use crate::sys::rng::random_bytes;

/// How long a managed export lasts without a client.
const UNUSED_MAX: Duration = Duration::from_secs(120);
/// The pause before another attempt to resume or to serve.
const RETRY_PAUSE: Duration = Duration::from_secs(1);

fn use_the_mount(why: &str) -> HostError {
    HostError::new(format!("{why}; nothing was done: give the VM the file on the mount"))
}

impl Exports {
    /// Continues the file exports that earlier daemons of this mount point have left. Returns
    /// their paths.
    pub async fn resume_files(&self, list: &SavedList, command: KeeperCommand) -> Vec<String> {
        let mut paths = Vec::new();
        let keeper = self.keeper.get_or_init(|| Keeper::new(list.keeper_socket(), command));
        for (record, fuse) in keeper.claim().await {
            if let Err(error) = self.resume_file(keeper, &record, fuse).await {
                let (why, path) = (error.full_message(), &record.path);
                tracing::error!(event = "export", why, "{path} is not restored: its clients wait");
                keeper.disown(record.id).await;
            }
            paths.push(record.path);
        }
        paths
    }

    async fn resume_file(
        &self,
        keeper: &Rc<Keeper>,
        record: &Record,
        fuse: Arc<File>,
    ) -> Result<()> {
        let saved: SavedState = serde_json::from_value(record.state.clone())
            .map_err(|e| HostError::new(format!("its state is not understood: {e}")))?;
        let (table, storage) = (saved.table(), self.log_paths.storage().to_owned());
        // For a writer, the redo log tells a copy from the same LUN under another number.
        let may_be_copy = saved.storage != storage && table.writers.is_empty();
        if may_be_copy || (self.read_only && !saved.export.read_only) {
            return Err(HostError::new("the volume is now read-only, or on another device"));
        }
        let state = FileState {
            id: record.id,
            mount: record.mount(fuse),
            export: RefCell::new(saved.export.clone()),
            storage,
            table: RefCell::new(table),
            keeper: Rc::clone(keeper),
            changed: watch::Sender::new(()),
        };
        self.restore_one(saved.export, Start::Resumed(Rc::new(state))).await
    }

    /// The export that a repeated command asks for. Its time without a client starts again.
    pub(super) async fn same_file_export(
        &self,
        id: FileId,
        options: &ExportOptions,
    ) -> Option<NewExport> {
        let export = self.at(&options.socket).filter(|it| it.id == id && it.saved.is(options))?;
        export.file_state()?.changed.send_replace(());
        let entry = reply::Export { state: Some(ExportState::Ok), ..self.describe(&export) };
        let is_usable = !export.has_lost_socket().await;
        is_usable.then_some(NewExport { not_yet: None, warning: Some(None), export: entry })
    }

    /// Mounts a new file export.
    pub(super) async fn mount_file(
        &self,
        file: &ExportedFile,
        options: &ExportOptions,
        saved: &SavedExport,
    ) -> Result<Rc<FileState>> {
        let starting = || HostError::new("the daemon is still starting; nothing was done");
        let (keeper, volume) = self.keeper.get().zip(self.mount.get()).ok_or_else(starting)?;
        let is_shared = self.volume.files.get_xattr(file.id, SHARED_XATTR).await.is_ok();
        if options.managed && is_shared && !options.shared {
            return Err(use_the_mount("it is a shared disk, and the export is not"));
        }
        let forwards_locks = file.snapshot().is_none() && !options.shared;
        let mount = mount(options.socket.clone(), volume.point.clone(), forwards_locks).await?;
        if options.managed && !mount.can_resend {
            remove(vec![Name::File(mount.name())]).await;
            return Err(use_the_mount("before Linux 6.9, a file export ends with its daemon"));
        }
        Ok(Rc::new(FileState {
            id: u64::from_le_bytes(random_bytes()),
            mount,
            export: RefCell::new(saved.clone()),
            storage: self.log_paths.storage().into(),
            table: RefCell::default(),
            keeper: Rc::clone(keeper),
            changed: watch::Sender::new(()),
        }))
    }

    /// Neither async nor generic, or the program would compile it with less optimisation.
    pub(super) fn serve_file(
        &self,
        export: Rc<Export>,
        file: Rc<ExportedFile>,
        state: Rc<FileState>,
    ) {
        let served = ServedFile { exports: self.weak.clone(), export, file, state };
        served.count_clients();
        task::spawn_local(async move {
            tokio::select! {
                biased;
                () = served.run() => {}
                never = served.follow_clients() => never,
            }
            served.export.set_clients(Vec::new());
        });
    }
}

struct ServedFile {
    exports: Weak<Exports>,
    export: Rc<Export>,
    file: Rc<ExportedFile>,
    state: Rc<FileState>,
}

impl ServedFile {
    async fn run(&self) {
        let ServedFile { export, file, state, .. } = self;
        let check = |client| Box::pin(export.ensure_admissible(file, client)) as Boxed<'_, _>;
        let session = Session::new(file, state, &check);
        let serving = async {
            if self.resume(&session).await {
                self.serve(&session).await;
            }
            Ok(())
        };
        if let Err(error) =
            while_locked(&file.volume, file.id, &file.snapshot_markers(), serving).await
        {
            tracing::error!(event = "export", "{} cannot be served: {error}", export.label());
        }
        // The clients of a daemon that leaves stay with the keeper, and in the redo log.
        if export.is_left_to_successor.get() || file.volume.stopped().is_some() {
            return;
        }
        // After a crash in between, the next daemon fails the I/O of the closed handles.
        drop(session.handles.close_all().await);
        state.keeper.forget(state.id).await;
        self.spawn_end();
    }

    async fn ended(&self) {
        drop(self.export.ending.subscribe().wait_for(|it| *it).await);
    }

    /// Pauses, and returns whether another attempt makes sense.
    async fn pause(&self) -> bool {
        timeout(RETRY_PAUSE, self.ended()).await.is_err()
            && self.file.volume.stopped().is_none()
            && is_connected(&self.state.mount.fuse)
    }

    /// Returns `false` if the export ends first, or all clients are killed while they wait.
    async fn resume(&self, session: &Session<'_>) -> bool {
        while let Err(error) = session.handles.resume().await {
            let is_first = self.file.guest.replace(Some(Admission::Waits)).is_none();
            if is_first && error.kind != Kind::Stopped {
                tracing::error!(event = "export", "{}: a guest waits: {error}", self.file.name);
            }
            if !self.pause().await || self.state.pids().into_iter().all(is_exiting) {
                return false;
            }
        }
        self.file.guest.set(None);
        let is_over = |exports: &Rc<Exports>| exports.held.waiting_for(self.file.id).is_none();
        if let Some(exports) = self.exports.upgrade().filter(is_over) {
            // At once: QEMU would take these locks for those of another VM.
            exports.held.release(self.file.id).await;
        }
        true
    }

    /// After a failure of its guest thread, the export continues as the next daemon would.
    async fn serve(&self, session: &Session<'_>) {
        let mount = &self.state.mount;
        let serve = async || {
            if mount.can_resend {
                resend(&mount.fuse)?;
            }
            session.serve(self.ended()).await
        };
        while let Err(error) = serve().await
            && self.pause().await
            && mount.can_resend
        {
            tracing::warn!(event = "export", "{} was interrupted: {error}", self.export.label());
        }
    }

    fn count_clients(&self) {
        self.export.set_clients(self.state.pids());
    }

    /// Keeps the number of clients current, and ends a managed export that has none for too long.
    async fn follow_clients(&self) -> ! {
        let mut changes = self.state.changed.subscribe();
        let unused_max = if self.export.saved.tpm { TPM_EXPECTED_MAX } else { UNUSED_MAX };
        loop {
            self.count_clients();
            if !self.export.saved.managed || self.export.clients.get() > 0 {
                drop(changes.changed().await);
            } else if timeout(unused_max, changes.changed()).await.is_err() {
                self.spawn_end();
            }
        }
    }

    /// Ends the export, unless it has ended or has clients.
    fn spawn_end(&self) {
        let Some(exports) = self.exports.upgrade() else { return };
        let selector = ExportSelector::Number(self.export.number);
        task::spawn_local(async move { exports.end(&selector, false).await });
    }
}

impl Export {
    pub(super) fn file_state(&self) -> Option<Rc<FileState>> {
        match &self.endpoint {
            Endpoint::File(_, state) => state.upgrade(),
            Endpoint::Socket(_) => None,
        }
    }

    fn set_clients(&self, pids: Vec<i32>) {
        self.clients.set(pids.len());
        self.pids.replace(pids);
        self.client_left.notify_waiters();
    }
}

impl FileState {
    /// The problem that only a file export can have, if any.
    pub(super) async fn problem(&self) -> Option<ExportState> {
        if self.table().borrow().handles.values().any(|handle| handle.is_refused) {
            return Some(ExportState::GuestRefused);
        }
        (self.mount.can_resend && !self.keeper.is_linked().await).then_some(ExportState::NoKeeper)
    }

    /// Why its clients would not survive a restart of the daemon, if so.
    pub(super) async fn obstacle_to_restart(&self) -> Option<&'static str> {
        if !self.mount.can_resend {
            Some("before Linux 6.9, a file export ends with its daemon")
        } else if !self.keeper.is_linked().await {
            Some("no keeper runs; the log says why")
        } else if self.pids().into_iter().any(is_exiting) {
            Some("the process that has opened it is gone, or in another PID namespace")
        } else {
            None
        }
    }
}
