//! Starts an export: opens and locks its file, then creates its socket or mount.

use std::cell::{Cell, RefCell};
use std::path::Path;
use std::rc::Rc;
use std::sync::Arc;

use lunfs_api::reply::{self, ExportState, NewExport};
use lunfs_core::export::redo_log::RedoLog;
use lunfs_core::export::{BlockFile, Writable};
use lunfs_core::range_lock::{ImagePart, ImageUse};
use lunfs_core::{FileId, Kind, Writer};
use lunfs_rules::disk_state::Operation;
use lunfs_sys::{HostError, Result};
use tokio::sync::{Notify, watch};
use tokio::task;

use super::accept::accept;
use super::{CLIENTS_MAX, Endpoint, Export, ExportOptions, Exports, Protocol, SavedExport, state};
use crate::export::file::ExportedFile;
use crate::export::locks::{self, next_number};
use crate::export::one_file::FileState;
use crate::export::raw::{ensure_raw, resembles_image};
use crate::export::sockets::{bind, remove};
use crate::export::vhost_user_blk;

/// Where an export comes from.
pub(super) enum Start {
    New,
    /// The saved list of the previous daemon.
    Restored,
    /// The keeper, with its mount and clients.
    Resumed(Rc<FileState>),
}

/// Exports per mount, so that they and their clients cannot exhaust file descriptors.
fn exports_max() -> usize {
    let descriptors = rustix::process::getrlimit(rustix::process::Resource::Nofile).current;
    let descriptors = descriptors.and_then(|it| usize::try_from(it).ok()).unwrap_or(usize::MAX);
    (descriptors / (CLIENTS_MAX + 2)).clamp(32, 4096)
}

impl Exports {
    /// Exports a file and returns its entry in `list`.
    pub async fn start(&self, id: FileId, options: ExportOptions) -> Result<NewExport> {
        match self.same_export(id, &options).await {
            Some(export) => Ok(export),
            None => self.start_or_restore(id, options, Start::New).await,
        }
    }

    pub(super) async fn start_or_restore(
        &self,
        id: FileId,
        options: ExportOptions,
        start: Start,
    ) -> Result<NewExport> {
        let is_restored = !matches!(start, Start::New);
        let queues = vhost_user_blk::queues(&options)?;
        self.ensure_drained(id)?;
        let cannot = |e| HostError::new(format!("cannot export it: {e}"));
        let is_parked = matches!(&start, Start::Resumed(state) if state.is_parked.get());
        let file = Rc::new(self.open(id, &options, is_parked).await.map_err(cannot)?);
        file.size().await.map_err(cannot)?;
        self.ensure_room()?;
        self.ensure_socket_free(&options.socket)?;
        let number = next_number();
        let locking = self.lock(&file, number, &options, is_restored);
        let awaits_reader = !locking.await.map_err(cannot)?;
        // With the locks, which keep its name in place and jobs away from now on.
        if !is_restored {
            if state::resolve(&self.volume, &options.path).await.map_err(cannot)? != Some(id) {
                return Err(HostError::new(
                    "it has just been renamed or deleted; nothing was done",
                ));
            }
            if options.snapshot.is_none() {
                self.volume.disks.check(id, Operation::Export).await.map_err(cannot)?;
            }
        }
        let saved = SavedExport::of(&file, &options);
        let (endpoint, state) = match self.create_endpoint(&file, &options, &saved, start).await {
            Ok(created) => created,
            Err(e) => {
                self.volume.file_locks.unlock_image(id, number).await;
                return Err(e);
            }
        };
        if self.is_closed.get() {
            remove(vec![endpoint.name()]).await;
            return Err(HostError::new("the volume is being unmounted"));
        }
        let export = Rc::new(Export {
            protocol: options.protocol,
            id,
            number,
            serial: file.serial.clone(),
            shared: options.shared,
            path: match options.snapshot {
                Some(name) => format!("{}@{name}", options.path),
                None => options.path,
            },
            read_only: file.is_read_only(),
            queues,
            endpoint,
            through: options.through,
            clients: Cell::new(0),
            pids: RefCell::default(),
            guest: Cell::new(None),
            pid_file: RefCell::new(options.pid_file.clone()),
            is_turned_away: Cell::new(false),
            client_left: Notify::new(),
            ending: watch::Sender::new(false),
            is_left_to_successor: Cell::new(false),
            counts: Arc::clone(&file.counts),
            saved,
            file: Rc::downgrade(&file),
            awaits_reader: Cell::new(awaits_reader),
            state: watch::Sender::new(Some(ExportState::Ok)),
        });
        tracing::info!(event = "export", "{} is exported", export.label());
        self.list.borrow_mut().push(Rc::clone(&export));
        self.protect_from_writes();
        self.save();
        let entry = reply::Export { state: Some(ExportState::Ok), ..self.describe(&export) };
        if let Some(state) = state {
            // Image locks exclude other writers, and this may be the destination of a migration.
            self.serve_file(export, file, state);
            return Ok(NewExport { not_yet: None, warning: None, export: entry });
        }
        if export.saved.is_managed_socket() {
            self.spawn_expiry(&export);
        }
        let not_yet = match file.is_read_only() || options.incoming {
            true => None,
            false => self.volume.disks.check(id, Operation::Use).await.err().map(|e| e.what),
        };
        let warning = match options.incoming {
            true => None,
            false => self.warn_of_other_writers(&export, &file).await,
        };
        task::spawn_local(accept(self.weak.clone(), export, file));
        Ok(NewExport { not_yet, warning, export: entry })
    }

    async fn create_endpoint(
        &self,
        file: &ExportedFile,
        options: &ExportOptions,
        saved: &SavedExport,
        start: Start,
    ) -> Result<(Endpoint, Option<Rc<FileState>>)> {
        let state = match start {
            Start::Resumed(state) => state,
            _ if options.protocol == Protocol::File => {
                self.mount_file(file, options, saved).await?
            }
            _ => {
                let socket = bind(options.socket.clone(), options.owner, options.mode).await?;
                return Ok((Endpoint::Socket(watch::Sender::new(Rc::new(socket))), None));
            }
        };
        Ok((Endpoint::File(state.mount.name(), Rc::downgrade(&state)), Some(state)))
    }

    /// Acquires image locks, which exclude all users but other exports. A snapshot is immutable and
    /// needs none.
    ///
    /// A reader may have locked the file between two daemons, and must not cut the VM off for good.
    /// A restored export then only excludes other writers, and returns `false`.
    async fn lock(
        &self,
        file: &ExportedFile,
        number: u64,
        options: &ExportOptions,
        is_restored: bool,
    ) -> lunfs_core::Result<bool> {
        if file.snapshot().is_some() {
            return Ok(true);
        }
        file.locked.set(Some(number));
        let part = match options.protocol {
            Protocol::File => ImagePart::FILE_EXPORT,
            Protocol::Nbd | Protocol::VhostUserBlk => ImagePart::Permissions,
        };
        let lock = async |writes| {
            let using = ImageUse { part, ..locks::image_use(number, writes, options.shared) };
            locks::lock(&self.volume, file.id, &using).await
        };
        match lock(!file.is_read_only()).await {
            Err(e) if e.kind == Kind::Locked && is_restored && !file.is_read_only() => {
                lock(false).await.map(|()| false)
            }
            locked => locked.map(|()| true),
        }
    }

    /// Logs and returns a warning if another export, on any host, can write the same file.
    pub(super) async fn warn_of_other_writers(
        &self,
        export: &Export,
        file: &ExportedFile,
    ) -> Option<String> {
        file.writer_lock()?;
        let own = [Some(export.number), self.held.number_of(file.id)];
        let is_exported = match locks::other_writable_exports(&self.volume, file.id, &own).await {
            Ok(others) => format!("is also exported for writing by {}", others?),
            Err(e) => format!("may also be exported for writing, as its locks are unknown ({e})"),
        };
        // A manager exports a disk on two hosts for a migration, and refuses any other VM itself.
        if export.saved.managed {
            return Some(format!("it {is_exported}"));
        }
        let effect = match file.is_disk {
            true => "while one has a client, those of the others wait or are refused",
            false => "nothing keeps two VMs from destroying it, unless both use vhost-user-blk",
        };
        let warning = format!(
            "{} {is_exported}: {effect}. Use --read-only for readers, and \
             --shared for clients that are designed to share a disk",
            export.path
        );
        tracing::warn!(event = "export", "{warning}");
        Some(warning)
    }

    pub(super) fn ensure_room(&self) -> Result<()> {
        let max = exports_max();
        if self.list.borrow().len() < max {
            return Ok(());
        }
        Err(HostError::new(format!(
            "{max} files of this mount are exported already: end one of them. A higher limit of \
             open files admits up to 4096"
        )))
    }

    fn ensure_drained(&self, id: FileId) -> Result<()> {
        let mut ended = self.ended.borrow_mut();
        ended.retain(|export| export.clients.get() > 0);
        if ended.iter().all(|export| export.id != id) {
            return Ok(());
        }
        Err(HostError::new(
            "requests of clients that lost it wait for the storage; nothing was done: export \
             it again when the storage responds",
        ))
    }

    /// Refuses a socket path that an export of this mount listens on.
    fn ensure_socket_free(&self, socket: &Path) -> Result<()> {
        let Some(export) = self.at(socket) else {
            return Ok(());
        };
        Err(HostError::new(format!(
            "{} is exported there already; nothing was done: give another name, or end that export \
             (lunfs unexport)",
            export.label()
        )))
    }

    async fn open(
        &self,
        id: FileId,
        options: &ExportOptions,
        is_parked: bool,
    ) -> lunfs_core::Result<ExportedFile> {
        let snapshot = options.snapshot.as_deref();
        // First, before any other await, so that no other user can get the file.
        let block = self.open_block(id, options, is_parked).await?;
        if snapshot.is_none() && !is_parked && !block.is_anchored() {
            self.volume.files.admit_reader(id).await?;
        }
        if block.is_anchored() && options.tpm {
            let why =
                "it is anchored, and a TPM needs the page cache: `lunfs disk share --undo` it";
            return Err(lunfs_core::Error::new(Kind::Invalid, why));
        }
        let mut file = ExportedFile::new(block, snapshot, self.direct.clone()).await?;
        if !file.is_read_only() {
            // The clients' credentials are unknown, so assume no privileges.
            let client = Writer { keeps_set_ids: false, gid: u32::MAX };
            self.volume.files.clear_privileges(id, client).await?;
            // Also one that an older version has made. A plain file may be a medium for all users.
            if options.managed && self.volume.files.getattr(id).await?.is_disk {
                crate::privacy::close_to_others(&self.volume, id).await?;
            }
        }
        // The guest of a parked export may have made the old disk resemble an image just before
        // the commit.
        if !options.raw && !is_parked {
            ensure_raw(&self.volume, id).await?;
        }
        file.may_hold_image = options.raw;
        if !file.is_read_only() && !self.volume.files.is_raw(id).await? {
            file.probe.set(Some(resembles_image));
        }
        file.serial = self.serials.of_export(&file).await?;
        if let Some(lun) = &self.direct {
            lun.register_arena().await;
        }
        if !file.is_read_only() {
            // Another mount, on another device of the LUN, may have served the file and died since.
            self.log_paths
                .rename_served_by(|incarnation| self.volume.has_had_incarnation(incarnation))?;
        }
        if let Some(since) = &options.since {
            file.compare_with(since).await?;
        }
        Ok(file)
    }

    async fn open_block(
        &self,
        id: FileId,
        options: &ExportOptions,
        is_parked: bool,
    ) -> lunfs_core::Result<BlockFile> {
        let (volume, machine) = (&self.volume, &self.log_paths.machine);
        let is_writable = !options.read_only && !self.read_only;
        let writable = || Writable {
            redo_log: self.redo_log(id),
            writer_lock: (!options.shared).then(next_number),
        };
        let open = if is_parked { BlockFile::open_in_move } else { BlockFile::open };
        let mut block = match options.snapshot {
            Some(_) => BlockFile::of_snapshot(volume, machine, id),
            None => open(volume, machine, id, is_writable.then(writable)).await?,
        };
        let name = options.snapshot.as_deref().or(options.path.rsplit('/').next());
        block.name = name.unwrap_or_default().to_owned();
        if options.incoming {
            block.expect_migration();
        }
        Ok(block)
    }

    /// All exports of a file share one redo log, which orders their changes.
    fn redo_log(&self, id: FileId) -> Rc<RedoLog> {
        let mut all = self.redo_log.borrow_mut();
        // Another mount may have served the file meanwhile, and died.
        all.retain(|_, log| Rc::strong_count(log) > 1 || log.owns_file());
        let new = || Rc::new(RedoLog::new(self.log_paths.location(id)));
        Rc::clone(all.entry(id).or_insert_with(new))
    }
}
