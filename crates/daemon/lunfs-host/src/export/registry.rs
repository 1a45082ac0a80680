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
mod files;
mod loop_device;
mod managed;
mod passage;
mod read_only;
mod saved;
mod served;
mod start;
mod state;
mod suspend;

use std::cell::{Cell, OnceCell, RefCell};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::time::Duration;

use lunfs_api::reply::{self, ExportState};
use lunfs_core::export::machine::Client;
use lunfs_core::export::redo_log::{RedoLog, WaitingVm, sweep};
use lunfs_core::export::unlist_all;
use lunfs_core::{FileId, Volume};
use lunfs_sys::Mount;
use lunfs_sys::text::encode;
use start::Start;
use tokio::sync::{Mutex, Notify, watch};
use tokio::task;

use super::counts::IoCounts;
use super::file::ExportedFile;
use super::held::HeldFiles;
use super::keeper::Keeper;
use super::locks::next_number;
use super::log_paths::LogPaths;
use super::machine::REDO_LOGS;
use super::one_file::{FileState, MountName};
use super::serials::{Serials, legacy_serial};
use super::sockets::Name;
use crate::lun::{Source, UringLun};
use crate::sys::socket::{Owner, Socket};

pub(super) use lunfs_api::request::Protocol;

pub(crate) use end::ExportSelector;
pub use saved::writable_exports;
pub(crate) use saved::{SavedExport, SavedList};

/// Clients per NBD export. Further ones are refused.
const CLIENTS_MAX: usize = 16;
/// How long to wait for the requests of forcibly disconnected clients.
const END_MAX: Duration = Duration::from_secs(5);
/// How long a new client waits for the previous one to drain and flush.
const ROOM_MAX: Duration = Duration::from_secs(5);

/// Concurrent clients. A vhost-user device belongs to a single guest.
fn clients_max(protocol: Protocol) -> usize {
    match protocol {
        Protocol::Nbd | Protocol::File => CLIENTS_MAX,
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
    /// It is for a VM manager, and ends when it is unused.
    pub managed: bool,
    /// A file export can be mapped, and does not shrink.
    pub tpm: bool,
    /// Names the only process that a managed socket admits.
    pub pid_file: Option<String>,
    pub owner: Owner,
    /// Permission bits of the socket.
    pub mode: u32,
    /// The mount through which the file was named, if this daemon sees it.
    pub through: Option<Mount>,
}

/// All exports of one mount.
pub(crate) struct Exports {
    weak: Weak<Exports>,
    volume: Rc<Volume>,
    direct: Option<UringLun>,
    read_only: bool,
    list: RefCell<Vec<Rc<Export>>>,
    log_paths: LogPaths,
    redo_log: RefCell<BTreeMap<FileId, Rc<RedoLog>>>,
    pub serials: Serials,
    pub held: Rc<HeldFiles>,
    /// The mount of this daemon, once it is known.
    mount: OnceCell<Mount>,
    keeper: OnceCell<Rc<Keeper>>,
    /// Held while connections come from the keeper or another daemon, or are offered to one.
    passing: Mutex<()>,
    /// Ended exports that may still have requests in flight.
    ended: RefCell<Vec<Rc<Export>>>,
    is_closed: Cell<bool>,
    /// The daemon leaves for a restart.
    pub has_successor: Cell<bool>,
    saved_in: RefCell<Option<SavedList>>,
    /// The list of the managed sockets, which every mount keeps.
    managed_in: OnceCell<SavedList>,
    suspended: RefCell<BTreeMap<FileId, suspend::Suspended>>,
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
    endpoint: Endpoint,
    through: Option<Mount>,
    clients: Cell<usize>,
    pids: RefCell<Vec<i32>>,
    /// The last process that a managed socket has served.
    guest: Cell<Option<Client>>,
    /// As in the options of its last start.
    pid_file: RefCell<Option<String>>,
    /// Its last connection was refused, so it keeps reconnecting.
    is_turned_away: Cell<bool>,
    /// Also notified when a manager asks for the export again.
    client_left: Notify,
    ending: watch::Sender<bool>,
    /// It has ended with its daemon, and the next one may continue it.
    is_left_to_successor: Cell<bool>,
    counts: Arc<IoCounts>,
    saved: SavedExport,
    /// Gone once the export has ended and drained.
    file: Weak<ExportedFile>,
    /// It was restored beside a reader's locks, and has only those of a read-only export.
    awaits_reader: Cell<bool>,
    /// The result of the last check; `None` while one runs.
    state: watch::Sender<Option<ExportState>>,
}

/// What clients connect to.
enum Endpoint {
    /// Replaced if its name was removed.
    Socket(watch::Sender<Rc<Socket>>),
    File(MountName, Weak<FileState>),
}

impl Endpoint {
    fn name(&self) -> Name {
        match self {
            Endpoint::Socket(socket) => Name::Socket(socket.borrow().name.clone()),
            Endpoint::File(name, _) => Name::File(name.clone()),
        }
    }
}

impl Exports {
    /// `lun` only names the redo logs. `read_only` applies to the whole mount.
    pub fn new(
        volume: &Rc<Volume>,
        lun: &Source,
        direct: Option<UringLun>,
        read_only: bool,
    ) -> Rc<Exports> {
        let identity = volume.superblock().identity;
        let log_paths = LogPaths::new(Path::new(REDO_LOGS), identity, lun);
        sweep(&log_paths.machine);
        Rc::new_cyclic(|weak| Exports {
            weak: weak.clone(),
            keeper: OnceCell::new(),
            passing: Mutex::default(),
            volume: Rc::clone(volume),
            log_paths,
            direct,
            read_only,
            list: RefCell::default(),
            redo_log: RefCell::default(),
            serials: Serials::new(volume),
            held: HeldFiles::new(volume),
            mount: OnceCell::new(),
            ended: RefCell::default(),
            is_closed: Cell::new(false),
            has_successor: Cell::new(false),
            saved_in: RefCell::default(),
            managed_in: OnceCell::new(),
            suspended: RefCell::default(),
        })
    }

    /// Finds the VMs whose daemon died. After an error the mount must not start, since it would
    /// admit other writers to their files.
    pub fn find_waiting_vms(&self) -> lunfs_core::Result<Vec<WaitingVm>> {
        // Only a copy has no direct I/O, and no VM waits for a copy.
        if self.direct.is_none() {
            return Ok(Vec::new());
        }
        self.log_paths
            .rename_served_by(|incarnation| self.volume.has_had_incarnation(incarnation))?;
        let logs = self.log_paths.all()?.into_iter();
        logs.filter_map(|(file, log)| WaitingVm::at(log, file).transpose()).collect()
    }

    /// Locks the files of those VMs. Runs before the mount serves requests.
    pub async fn hold_for(&self, waiting: Vec<WaitingVm>) {
        self.held.lock_all(waiting, next_number).await;
    }

    /// Precedes a clean unmount without clients. A slow LUN does not delay it for long.
    pub async fn unlist_former_clients(&self) {
        let mut logs = self.redo_log.borrow().clone();
        logs.retain(|_, log| log.clients() != Ok(Vec::new()));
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

    /// The same for those with this serial or socket.
    pub fn find(&self, key: &str) -> Vec<reply::Export> {
        let list = self.list.borrow();
        let found = list.iter().filter(|export| export.serial == key || export.saved.socket == key);
        found.map(|export| self.describe(export)).collect()
    }

    fn at(&self, socket: &Path) -> Option<Rc<Export>> {
        self.list.borrow().iter().find(|export| export.socket_name().path() == socket).cloned()
    }

    fn describe(&self, export: &Export) -> reply::Export {
        reply::Export {
            protocol: export.protocol.name().to_lowercase(),
            path: Some(export.path.clone()),
            socket: encode(export.socket_name().path()),
            read_only: export.file.upgrade().is_none_or(|file| file.refuses_writes()),
            shared: export.shared,
            anchored: export.file.upgrade().is_some_and(|file| file.is_anchored()),
            serial: export.serial.clone(),
            clients: export.clients.get() as u64,
            loop_device: export.loop_device().map(|device| encode(device.node())),
            moved: export.counts.direct.get(),
            copied: export.counts.copied.get(),
            io: export.counts.describe(),
            waits_for_space: export.counts.waits_for_space(),
            needs_huge_pages: export.needs_huge_pages(),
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
    fn socket_name(&self) -> Name {
        self.endpoint.name()
    }

    fn label(&self) -> String {
        let (path, protocol) = (&self.path, self.protocol.name());
        let how = if self.protocol == Protocol::File { "as a" } else { "over" };
        format!("{path} {how} {protocol} at {}", self.socket_name().path().display())
    }

    fn busy_label(&self) -> String {
        let label = self.label();
        if let Some(device) = self.loop_device() {
            let node = encode(device.node());
            return format!(
                "the loop device {node} is on the export of {label} (lunfs detach ends it)"
            );
        }
        let clients = self.clients_label();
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
