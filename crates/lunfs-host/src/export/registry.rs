//! The exports of a mount, with their sockets and clients.
//!
//! ```text
//!  start             first client               unexport, unmount, self-fence
//!  -----> unused -----------------> in use ------------------------------> unlinked, draining
//!           ^   last client leaves    |                                          |
//!           +-------------------------+                   last request completes v
//!                                                                              gone
//! ```
//!
//! Invariants:
//! - A socket has one export. It has mode 0600 until it has its owner (socket.rs).
//! - An export whose socket is unlinked gets no new clients.
//! - Image locks are acquired before the first client and released after the last request.
//! - A new client gets the file only if its name leads to no other (`state`).
//! - Nothing is exported after `end_all`.
//! - A file is exported again only once its previous export has drained, so that no old request
//!   lands after the client has resubmitted it.

mod accept;
mod clients;
mod end;
mod read_only;
mod saved;
mod state;

use std::cell::{Cell, OnceCell, RefCell};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::rc::{Rc, Weak};
use std::time::Duration;

use lunfs_api::reply::{self, ExportState, NewExport};
pub(super) use lunfs_api::request::Protocol;
use lunfs_core::export::redo_log::{RedoLog, sweep};
use lunfs_core::export::{BlockFile, Writable, unlist_all};
use lunfs_core::{FileId, Kind, Volume, Writer};
use rustix::fs::{OFlags, fcntl_getfl};
use tokio::sync::{Notify, watch};
use tokio::task;

use super::file::{ExportedFile, IoCounts, Luns};
use super::held::HeldFiles;
use super::locks::next_number;
use super::log_paths::LogPaths;
use super::machine::REDO_LOGS;
use super::raw::resembles_image;
use super::serials::{Serials, legacy_serial};
use super::sockets::{bind, remove};
use super::{ensure_raw, locks, vhost_user_blk};
use crate::error::{HostError, Result};
use crate::sys::mount_table::Mount;
use crate::sys::socket::{Owner, Socket, SocketName};
use crate::sys::text::encode;
use accept::accept;
pub(crate) use end::ExportSelector;
pub(crate) use saved::{SavedExport, SavedList};

/// Clients per NBD export. Further ones are refused.
const CLIENTS_MAX: usize = 16;
/// How long to wait for the requests of forcibly disconnected clients.
const END_MAX: Duration = Duration::from_secs(5);
/// How long a new client waits for the previous one to drain and flush.
const ROOM_MAX: Duration = Duration::from_secs(5);

/// Exports per mount, so that they and their clients cannot exhaust file descriptors.
fn exports_max() -> usize {
    let descriptors = rustix::process::getrlimit(rustix::process::Resource::Nofile).current;
    let descriptors = descriptors.and_then(|it| usize::try_from(it).ok()).unwrap_or(usize::MAX);
    (descriptors / (CLIENTS_MAX + 2)).clamp(32, 4096)
}

/// Concurrent clients. A vhost-user device belongs to a single guest.
fn clients_max(protocol: Protocol) -> usize {
    match protocol {
        Protocol::Nbd => CLIENTS_MAX,
        Protocol::VhostUserBlk => 1,
    }
}

/// The parameters of a new export.
pub(crate) struct ExportOptions {
    pub protocol: Protocol,
    /// The file's path relative to the mount point.
    pub path: String,
    /// Export this snapshot of the disk.
    pub snapshot: Option<String>,
    /// The base snapshot for changed-block queries.
    pub since: Option<String>,
    /// Maximum number of virtqueues.
    pub queues: Option<u16>,
    pub socket: PathBuf,
    pub read_only: bool,
    /// Other processes may use the file concurrently.
    pub shared: bool,
    /// Skip format probing.
    pub raw: bool,
    /// Its first NBD client is the destination of a migration.
    pub incoming: bool,
    pub owner: Owner,
    /// Permission bits of the socket.
    pub mode: u32,
    /// The mount through which the file was named, if this daemon sees it.
    pub through: Option<Mount>,
}

/// All exports of one mount.
pub(crate) struct Exports {
    volume: Rc<Volume>,
    luns: Luns,
    read_only: bool,
    list: RefCell<Vec<Rc<Export>>>,
    log_paths: LogPaths,
    redo_log: RefCell<BTreeMap<FileId, Rc<RedoLog>>>,
    pub serials: Serials,
    pub held: Rc<HeldFiles>,
    /// The mount of this daemon, once it is known.
    mount: OnceCell<Mount>,
    /// Ended exports that may still have requests in flight.
    ended: RefCell<Vec<Rc<Export>>>,
    is_closed: Cell<bool>,
    saved_in: RefCell<Option<SavedList>>,
}

struct Export {
    protocol: Protocol,
    id: FileId,
    /// Identifies the owner of its image locks.
    number: u64,
    serial: String,
    shared: bool,
    path: String,
    read_only: bool,
    queues: u16,
    /// Replaced if its name was removed.
    socket: watch::Sender<Rc<Socket>>,
    through: Option<Mount>,
    clients: Cell<usize>,
    pids: RefCell<Vec<i32>>,
    client_left: Notify,
    ending: watch::Sender<bool>,
    counts: Rc<IoCounts>,
    saved: SavedExport,
    /// Gone once the export has ended and drained.
    file: Weak<ExportedFile>,
    /// It was restored beside a reader's locks, and has only those of a read-only export.
    awaits_reader: Cell<bool>,
    /// The result of the last check; `None` while one runs.
    state: watch::Sender<Option<ExportState>>,
}

impl Exports {
    /// `read_only` applies to the whole mount.
    pub fn new(volume: &Rc<Volume>, luns: Luns, read_only: bool) -> Rc<Exports> {
        let identity = volume.superblock().identity;
        let log_paths = LogPaths::new(Path::new(REDO_LOGS), identity, &luns.0, luns.1.clone());
        sweep(&log_paths.machine);
        Rc::new(Exports {
            volume: Rc::clone(volume),
            log_paths,
            luns,
            read_only,
            list: RefCell::default(),
            redo_log: RefCell::default(),
            serials: Serials::new(volume),
            held: HeldFiles::new(volume),
            mount: OnceCell::new(),
            ended: RefCell::default(),
            is_closed: Cell::new(false),
            saved_in: RefCell::default(),
        })
    }

    /// Exports a file and returns its entry in `list`.
    pub async fn start(&self, id: FileId, options: ExportOptions) -> Result<NewExport> {
        self.start_or_restore(id, options, false).await
    }

    async fn start_or_restore(
        &self,
        id: FileId,
        options: ExportOptions,
        is_restored: bool,
    ) -> Result<NewExport> {
        let queues = vhost_user_blk::queues(&options)?;
        self.ensure_drained(id)?;
        let cannot = |e| HostError::new(format!("cannot export it: {e}"));
        let file = Rc::new(self.open(id, &options).await.map_err(cannot)?);
        file.size().await.map_err(cannot)?;
        let max = exports_max();
        if self.list.borrow().len() >= max {
            return Err(HostError::new(format!(
                "{max} files of this mount are exported already: end one of them. A higher limit \
                 of open files admits up to 4096"
            )));
        }
        self.ensure_socket_free(&options.socket)?;
        let number = next_number();
        let locking = self.lock(&file, number, (options.shared, is_restored));
        let awaits_reader = !locking.await.map_err(cannot)?;
        // With the locks, which keep its name in place and jobs away from now on.
        if !is_restored {
            if state::resolve(&self.volume, &options.path).await.map_err(cannot)? != Some(id) {
                return Err(HostError::new(
                    "it has just been renamed or deleted; nothing was done",
                ));
            }
            if options.snapshot.is_none() {
                self.volume.disks.ensure_usable(id).await.map_err(cannot)?;
            }
        }
        let saved = SavedExport::of(&file, &options);
        let socket = match bind(options.socket, options.owner, options.mode).await {
            Ok(socket) => socket,
            Err(e) => {
                self.volume.file_locks.unlock_image(id, number).await;
                return Err(e);
            }
        };
        if self.is_closed.get() {
            remove(vec![socket.name]).await;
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
            socket: watch::Sender::new(Rc::new(socket)),
            through: options.through,
            clients: Cell::new(0),
            pids: RefCell::default(),
            client_left: Notify::new(),
            ending: watch::Sender::new(false),
            counts: Rc::clone(&file.counts),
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
        let not_yet = match file.is_read_only() || options.incoming {
            true => None,
            false => self.volume.disks.ensure_no_other_user(id).await.err().map(|e| e.what),
        };
        let warning = Some(match options.incoming {
            true => None,
            false => self.warn_of_other_writers(&export, &file).await,
        });
        task::spawn_local(accept(export, file));
        Ok(NewExport { not_yet, warning, export: entry })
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
        (shared, is_restored): (bool, bool),
    ) -> lunfs_core::Result<bool> {
        if file.snapshot().is_some() {
            return Ok(true);
        }
        file.locked.set(Some(number));
        let lock = async |writes| {
            locks::lock(&self.volume, file.id, &locks::image_use(number, writes, shared)).await
        };
        match lock(!file.is_read_only()).await {
            Err(e) if e.kind == Kind::Locked && is_restored && !file.is_read_only() => {
                lock(false).await.map(|()| false)
            }
            locked => locked.map(|()| true),
        }
    }

    /// Logs and returns a warning if another export, on any host, can write the same file.
    async fn warn_of_other_writers(&self, export: &Export, file: &ExportedFile) -> Option<String> {
        file.writer_lock()?;
        let own = [Some(export.number), self.held.number_of(file.id)];
        let others = locks::other_writable_exports(&self.volume, file.id, &own).await?;
        let effect = match file.is_disk {
            true => "while one has a client, those of the others wait or are refused",
            false => "nothing keeps two VMs from destroying it, unless both use vhost-user-blk",
        };
        let warning = format!(
            "{} is also exported for writing by {others}: {effect}. Use --read-only for readers, \
             and --shared for clients that are designed to share a disk",
            export.path
        );
        tracing::warn!(event = "export", "{warning}");
        Some(warning)
    }

    /// Locks the files of VMs whose daemon died. Runs before the mount serves requests.
    pub async fn hold_for_waiting_vms(&self) {
        // A LUN that is opened read-only is a copy, for which no VM waits.
        if fcntl_getfl(&self.luns.0).is_ok_and(|flags| flags & OFlags::RWMODE == OFlags::RDONLY) {
            return;
        }
        self.log_paths.rename_served_by(|incarnation| self.volume.has_had_incarnation(incarnation));
        self.held.lock_all(&self.log_paths, next_number).await;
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
        let list = self.list.borrow();
        let Some(export) = list.iter().find(|export| export.socket_name().path() == socket) else {
            return Ok(());
        };
        Err(HostError::new(format!(
            "{} is exported there already; nothing was done: give another name, or end that export \
             (lunfs unexport)",
            export.label()
        )))
    }

    async fn open(&self, id: FileId, options: &ExportOptions) -> lunfs_core::Result<ExportedFile> {
        let snapshot = options.snapshot.as_deref();
        // First, before any other await, so that no other user can get the file.
        let block = self.open_block(id, options).await?;
        let mut file = ExportedFile::new(block, snapshot, self.luns.clone()).await?;
        if !file.is_read_only() {
            // The clients' credentials are unknown, so assume no privileges.
            let client = Writer { keeps_set_ids: false, gid: u32::MAX };
            self.volume.files.clear_privileges(id, client).await?;
        }
        if !options.raw {
            ensure_raw(&self.volume, id).await?;
            if !file.is_read_only() && !self.volume.files.is_raw(id).await? {
                file.probe.set(Some(resembles_image));
            }
        }
        file.serial = self.serials.of_export(&file).await?;
        if let (_, Some(lun)) = &self.luns {
            lun.register_arena().await;
        }
        if !file.is_read_only() {
            // Another mount, of an older version, may have served the file and died since.
            self.log_paths
                .rename_served_by(|incarnation| self.volume.has_had_incarnation(incarnation));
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
    ) -> lunfs_core::Result<BlockFile> {
        let (volume, machine) = (&self.volume, &self.log_paths.machine);
        let is_writable = !options.read_only && !self.read_only;
        let writable = || Writable {
            redo_log: self.redo_log(id),
            writer_lock: (!options.shared).then(next_number),
        };
        let mut block = match options.snapshot {
            Some(_) => BlockFile::of_snapshot(volume, machine, id),
            None => BlockFile::open(volume, machine, id, is_writable.then(writable)).await?,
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

    /// Precedes a clean unmount without clients. A slow LUN does not delay it for long.
    pub async fn unlist_former_clients(&self) {
        let mut logs = self.redo_log.borrow().clone();
        logs.retain(|_, log| log.owns_file() && !log.clients().is_empty());
        for (file, volume) in logs.into_keys().map(|file| (file, Rc::clone(&self.volume))) {
            let unlisting = task::spawn_local(async move { unlist_all(&volume, file).await });
            drop(tokio::time::timeout(END_MAX, unlisting).await);
        }
    }

    /// Discards the redo logs after a clean unmount, when everything is durable.
    pub fn discard_redo_logs(&self) {
        self.redo_log.take().into_values().for_each(|log| log.forget());
    }

    /// Describes all exports, without their states.
    pub fn list(&self) -> Vec<reply::Export> {
        self.list.borrow().iter().map(|export| self.describe(export)).collect()
    }

    fn describe(&self, export: &Export) -> reply::Export {
        reply::Export {
            protocol: export.protocol.name().to_lowercase(),
            path: Some(export.path.clone()),
            socket: encode(export.socket_name().path()),
            read_only: export.file.upgrade().is_none_or(|file| file.refuses_writes()),
            shared: export.shared,
            serial: export.serial.clone(),
            clients: export.clients.get() as u64,
            moved: export.counts.direct.get(),
            copied: export.counts.copied.get(),
            waits_for_space: Some(export.counts.waits_for_space()),
            // These identify the exported file across mounts. A copy of a volume has the same
            // identity but another LUN.
            volume: Some(self.volume.superblock().identity.to_string()),
            storage: self.log_paths.storage().into(),
            file: legacy_serial(export.id),
            settings: Some(export.saved.settings()),
            ..reply::Export::default()
        }
    }

    /// Describes the exports that have clients.
    pub fn in_use(&self) -> Vec<String> {
        let list = self.list.borrow();
        let used = list.iter().filter(|export| export.clients.get() > 0);
        used.map(|export| export.busy_label()).collect()
    }
}

impl Drop for Exports {
    fn drop(&mut self) {
        self.end_all();
    }
}

impl Export {
    fn socket_name(&self) -> SocketName {
        self.socket.borrow().name.clone()
    }

    fn label(&self) -> String {
        let (path, protocol) = (&self.path, self.protocol.name());
        format!("{path} over {protocol} at {}", self.socket_name().path().display())
    }

    fn busy_label(&self) -> String {
        let (clients, label) = (self.clients_label(), self.label());
        format!("{clients} of the export of {label} (lunfs unexport --force ends it)")
    }

    fn clients_label(&self) -> String {
        match self.clients.get() {
            1 => "a client".to_owned(),
            count => format!("{count} clients"),
        }
    }

    fn end(&self) {
        self.ending.send_replace(true);
        tracing::info!(event = "export", "{} is not exported any more", self.label());
    }

    /// A restarted VM connects while its predecessor's writes are being flushed, and does not
    /// retry.
    async fn wait_for_room(&self) -> bool {
        let room = self.until_fewer_than(clients_max(self.protocol));
        tokio::time::timeout(ROOM_MAX, room).await.is_ok()
    }

    async fn until_unused(&self) {
        self.until_fewer_than(1).await;
    }

    async fn until_fewer_than(&self, clients: usize) {
        loop {
            let left = self.client_left.notified();
            if self.clients.get() < clients {
                return;
            }
            left.await;
        }
    }
}
