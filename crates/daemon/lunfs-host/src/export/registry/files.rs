//! The start of a file export: its mount, or the resumption after another daemon.
//!
//! Its clients take QEMU's image locks themselves. The export only has a marker, which keeps the
//! file's name in place.

use std::fs::File;
use std::rc::Rc;
use std::sync::Arc;

use lunfs_api::reply::ExportState;
use lunfs_core::export::TableStore as _;
use lunfs_core::export::machine::Client;
use lunfs_format::xattr::SHARED_XATTR;
use lunfs_sys::loop_device::AttachedLoop;
use lunfs_sys::loop_devices::attached;
use lunfs_sys::run::moved::new_server_of;
use lunfs_sys::text::encode;
use lunfs_sys::{HostError, Mount, Result, random_bytes};

use super::{Endpoint, Export, ExportOptions, Exports, SavedExport, SavedList, Start};
use crate::export::file::ExportedFile;
use crate::export::keeper::{Keeper, KeeperCommand, Record};
use crate::export::machine::{is_alive, is_leaving, loop_device_of};
use crate::export::one_file::{FileState, SavedState};
use crate::export::sockets::{Name, mount, remove};

fn use_the_mount(why: &str) -> HostError {
    HostError::new(format!("{why}; nothing was done: give the VM the file on the mount"))
}

impl Exports {
    /// Continues the file exports that earlier daemons of this mount point have left. Returns
    /// their paths.
    pub async fn resume_files(&self, list: &SavedList, command: KeeperCommand) -> Vec<String> {
        let (mut paths, _passing) = (Vec::new(), self.passing.lock().await);
        let keeper = self.keeper.get_or_init(|| Keeper::new(list.keeper_socket(), command));
        for (record, fuse) in keeper.claim().await {
            let resuming =
                async { self.resume_file(&record, SavedState::of(&record)?, fuse).await };
            if let Err(error) = resuming.await {
                let (why, path) = (error.full_message(), &record.path);
                tracing::error!(event = "export", why, "{path} is not restored: its clients wait");
                keeper.disown(record.id).await;
            }
            paths.push(record.path);
        }
        paths
    }

    pub(super) fn keeper_and_mount(&self) -> Result<(&Rc<Keeper>, &Mount)> {
        let starting = || HostError::new("the daemon is still starting; nothing was done");
        self.keeper.get().zip(self.mount.get()).ok_or_else(starting)
    }

    pub(super) async fn resume_file(
        &self,
        record: &Record,
        saved: SavedState,
        fuse: Arc<File>,
    ) -> Result<()> {
        let (keeper, volume) = self.keeper_and_mount()?;
        let server = new_server_of(record.device);
        if saved.left_for.is_some() && server.is_some_and(|it| it != encode(&volume.point)) {
            keeper.forget(record.id).await;
            return Ok(());
        }
        let (table, storage) = (saved.table(), self.log_paths.storage());
        // For a writer, the redo log tells a copy from the same LUN under another number.
        let may_be_copy = saved.storage != storage && table.writers.is_empty();
        if may_be_copy || (self.read_only && !saved.export.read_only) {
            return Err(HostError::new("the volume is now read-only, or on another device"));
        }
        let state =
            FileState::new(record.id, record.mount(fuse), saved.export.clone(), storage, keeper);
        state.is_parked.set(self.is_in_move(record.id, &saved).await);
        state.offered_to.replace(saved.left_for.unwrap_or_default());
        state.table.replace(table);
        self.restore_one(saved.export, Start::Resumed(Rc::new(state))).await
    }

    /// Mounts a new file export.
    pub(super) async fn mount_file(
        &self,
        file: &ExportedFile,
        options: &ExportOptions,
        saved: &SavedExport,
    ) -> Result<Rc<FileState>> {
        let (keeper, volume) = self.keeper_and_mount()?;
        let is_shared = match self.volume.files.get_xattr(file.id, SHARED_XATTR).await {
            Ok(_) => true,
            Err(e) if e.kind == lunfs_core::Kind::NoAttribute => false,
            Err(e) => return Err(HostError::new(e.what)),
        };
        if options.managed && is_shared && !options.shared {
            return Err(use_the_mount("it is a shared disk, and the export is not"));
        }
        let forwards_locks = file.snapshot().is_none() && !options.shared;
        let mount = mount(options.socket.clone(), volume.point.clone(), forwards_locks).await?;
        if options.managed && !mount.can_resend {
            remove(vec![Name::File(mount.name())]).await;
            return Err(use_the_mount("before Linux 6.9, a file export ends with its daemon"));
        }
        let (id, storage) = (u64::from_le_bytes(random_bytes()), self.log_paths.storage());
        Ok(Rc::new(FileState::new(id, mount, saved.clone(), storage, keeper)))
    }
}

impl Export {
    pub(super) fn file_state(&self) -> Option<Rc<FileState>> {
        match &self.endpoint {
            Endpoint::File(_, state) => state.upgrade(),
            Endpoint::Socket(_) => None,
        }
    }

    /// Whether the daemon of another volume has its connection and its mount.
    pub(super) fn is_passed(&self) -> bool {
        self.file_state().is_some_and(|state| state.is_passed.get())
    }

    pub(super) fn set_clients(&self, pids: Vec<i32>) {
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
        if self.mount.can_resend && !self.keeper.is_linked().await {
            return Some(ExportState::NoKeeper);
        }
        self.has_orphaned_device().then_some(ExportState::ClientGone)
    }

    /// Whether a loop device has the handle of a process that has exited. Without a device, such a
    /// handle is usually just being closed.
    fn has_orphaned_device(&self) -> bool {
        let has_exited = |client: &Client| loop_device_of(client).is_none() && !is_alive(client);
        let own = self.loop_device().map(AttachedLoop::node);
        self.clients().iter().flatten().any(has_exited)
            && attached().any(|it| it.backing == self.mount.path && Some(it.node()) != own)
    }

    /// Why its clients would not survive a restart of the daemon, if so.
    pub(super) async fn obstacle_to_restart(&self) -> Option<&'static str> {
        if !self.mount.can_resend {
            Some("before Linux 6.9, a file export ends with its daemon")
        } else if !self.keeper.is_linked().await {
            Some("no keeper runs; the log says why")
        } else if self.clients().into_iter().any(is_leaving) {
            Some("the process that has opened it is gone, or in another PID namespace")
        } else {
            None
        }
    }
}
