//! The list of a mount's exports in `/run`, from which the next daemon restores them.
//!
//! Invariants:
//! - An export is restored by file ID, so a rename does not change the file behind a socket.
//! - It is not restored if the name of one of its snapshots now refers to another snapshot.
//! - Only a daemon that replaces a dead mount restores the list. Any other mount removes it.
//!   Managed sockets are on a second list too (`managed`).
//! - The list is replaced atomically. Versions share it, so new fields need defaults.

use std::fs::{self, DirBuilder};
use std::io;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::rc::Rc;

use lunfs_api::Request;
use lunfs_api::reply::ExportSettings;
use lunfs_core::FileId;
use lunfs_core::export::machine::Client;
use lunfs_format::BlockNo;
use lunfs_sys::replace::{Outlives, replace};
use lunfs_sys::run::name_of;
use lunfs_sys::text::{decode, encode};
use lunfs_sys::{HostError, Result};
use serde::{Deserialize, Serialize};
use tokio::task;

use super::clients::reconnects;
use super::{Export, ExportOptions, Exports, Protocol, Start};
use crate::export::file::ExportedFile;
use crate::export::machine::is_alive;
use crate::export::sockets::Name;
use crate::sys::socket::Owner;

const DIRECTORY: &str = "/run/lunfs/saved";

/// Everything that is needed to start an export again.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct SavedExport {
    file: (u64, u64),
    pub(super) protocol: Protocol,
    pub(super) path: String,
    snapshot: Option<String>,
    since: Option<String>,
    /// The origins of `snapshot` and `since`, in this order.
    #[serde(default)]
    origins: Vec<(u64, u64)>,
    queues: Option<u16>,
    pub socket: String,
    pub(super) read_only: bool,
    shared: bool,
    raw: bool,
    owner: (u32, u32),
    mode: u32,
    #[serde(default)]
    pub managed: bool,
    #[serde(default)]
    pub tpm: bool,
    /// The ID and start time of the last process that a managed socket has served.
    #[serde(default)]
    guest: Option<(u64, u64)>,
    #[serde(default)]
    pid_file: Option<String>,
}

impl SavedExport {
    pub(super) fn of(file: &ExportedFile, options: &ExportOptions) -> SavedExport {
        SavedExport {
            file: numbers(file.id),
            origins: file.origins().into_iter().map(numbers).collect(),
            protocol: options.protocol,
            path: options.path.clone(),
            snapshot: options.snapshot.clone(),
            since: options.since.clone(),
            queues: options.queues,
            socket: encode(&options.socket),
            read_only: options.read_only,
            shared: options.shared,
            raw: options.raw,
            owner: (options.owner.uid, options.owner.gid),
            mode: options.mode,
            managed: options.managed,
            tpm: options.tpm,
            guest: None,
            pid_file: options.pid_file.clone(),
        }
    }

    /// The owner and mode of its socket.
    pub fn access(&self) -> (Owner, u32) {
        (Owner { uid: self.owner.0, gid: self.owner.1 }, self.mode)
    }

    pub fn set_access(&mut self, owner: Owner, mode: u32) {
        (self.owner, self.mode) = ((owner.uid, owner.gid), mode);
    }

    /// Whether it serves its file as `options` say. A manager takes any such file export as it is.
    pub(super) fn is(&self, options: &ExportOptions) -> bool {
        (self.protocol, &self.snapshot) == (options.protocol, &options.snapshot)
            && (self.read_only, self.shared) == (options.read_only, options.shared)
            && (self.tpm || !options.tpm)
            && (options.managed && self.protocol == Protocol::File
                || self.managed == options.managed
                    && self.access() == (options.owner, options.mode))
    }

    pub(super) fn settings(&self) -> ExportSettings {
        ExportSettings {
            inode: self.file.0,
            snapshot: self.snapshot.clone(),
            since: self.since.clone(),
            queues: self.queues.map(Into::into),
            raw: self.raw,
            uid: self.owner.0,
            gid: self.owner.1,
            mode: format!("{:04o}", self.mode),
        }
    }

    pub(super) fn file(&self) -> FileId {
        FileId { addr: BlockNo(self.file.0), birth: self.file.1 }
    }

    /// The same export of the disk that has replaced its own.
    pub(super) fn moved_to(self, disk: FileId, path: &str) -> SavedExport {
        SavedExport { file: numbers(disk), path: path.into(), ..self }
    }

    fn guest(&self) -> Option<Client> {
        self.guest.map(|(pid, start)| Client { pid, start, socket: 0 })
    }

    /// The export of a VM that has ended would only keep it from starting on another host.
    fn may_be_needed(&self) -> bool {
        self.guest().as_ref().is_none_or(is_alive)
    }

    pub(super) fn is_of_snapshot(&self) -> bool {
        self.snapshot.is_some()
    }

    /// The request that starts it.
    pub(super) fn request(&self) -> Request {
        let SavedExport { protocol, path, snapshot, since, queues, socket, owner, .. } =
            self.clone();
        let SavedExport { read_only, shared, raw, mode, managed, tpm, .. } = *self;
        let (uid, gid, mode, mount_id, incoming) =
            (Some(owner.0), Some(owner.1), Some(mode), None, false);
        Request::Export {
            protocol,
            path,
            socket,
            read_only,
            snapshot,
            since,
            queues,
            shared,
            raw,
            uid,
            gid,
            mode,
            mount_id,
            incoming,
            managed,
            tpm,
            pid_file: self.pid_file.clone(),
        }
    }

    fn into_options(self) -> (FileId, ExportOptions) {
        let file = self.file();
        let options = ExportOptions {
            protocol: self.protocol,
            path: self.path,
            snapshot: self.snapshot,
            since: self.since,
            queues: self.queues,
            socket: decode(&self.socket).into(),
            read_only: self.read_only,
            shared: self.shared,
            raw: self.raw,
            incoming: false,
            managed: self.managed,
            tpm: self.tpm,
            pid_file: self.pid_file,
            owner: Owner { uid: self.owner.0, gid: self.owner.1 },
            mode: self.mode,
            through: None,
        };
        (file, options)
    }
}

fn numbers(file: FileId) -> (u64, u64) {
    (file.addr.0, file.birth)
}

/// The file with the list of one mount point.
#[derive(Clone, Debug)]
pub(crate) struct SavedList(PathBuf);

impl SavedList {
    pub fn write(&self, exports: &[SavedExport]) -> io::Result<()> {
        DirBuilder::new().recursive(true).mode(0o700).create(DIRECTORY)?;
        replace(&self.0, &serde_json::to_vec(exports)?, Outlives::Process).map(drop)
    }

    fn read(&self) -> io::Result<Vec<SavedExport>> {
        match fs::read(&self.0) {
            Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
            bytes => Ok(serde_json::from_slice(&bytes?)?),
        }
    }

    /// Where the keeper of the same mount point listens.
    pub(super) fn keeper_socket(&self) -> PathBuf {
        self.0.with_extension("sock")
    }

    /// The second list of the same mount point.
    pub(super) fn of_managed_sockets(&self) -> SavedList {
        SavedList(self.0.with_extension("managed"))
    }

    pub fn remove(&self) {
        // It exists only for supervised mounts, and during a restart.
        drop(fs::remove_file(&self.0));
    }
}

/// The end of the names of the lists of a mount point.
fn suffix_of(point: &Path) -> String {
    format!("-{}.json", name_of(point))
}

/// The paths of the writable exports of a supervised mount, even if its daemon is dead.
pub fn writable_exports(point: &Path) -> io::Result<Vec<String>> {
    let entries = match fs::read_dir(DIRECTORY) {
        Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries?,
    };
    let mut saved = Vec::new();
    for entry in entries {
        let path = entry?.path();
        if path.to_string_lossy().ends_with(&suffix_of(point)) {
            saved.extend(SavedList(path).read()?);
        }
    }
    Ok(saved.into_iter().filter(|export| !export.read_only).map(|export| export.socket).collect())
}

impl Exports {
    /// The list for this volume at `point`.
    pub fn saved_list(&self, point: &Path) -> SavedList {
        let volume = self.volume.superblock().identity;
        SavedList(Path::new(DIRECTORY).join(format!("{volume}{}", suffix_of(point))))
    }

    /// Starts the exports of the previous daemon, except those that the keeper has `kept`.
    pub async fn restore(&self, list: &SavedList, kept: &[String]) {
        self.restore_if(list, |export| !kept.contains(&export.socket)).await;
    }

    pub(super) async fn restore_if(&self, list: &SavedList, is_due: impl Fn(&SavedExport) -> bool) {
        let saved = list.read().unwrap_or_else(|error| {
            tracing::error!(event = "export", %error, "the previous exports are not restored");
            Vec::new()
        });
        for export in saved.into_iter().filter(SavedExport::may_be_needed).filter(is_due) {
            let label = format!("{} at {}", export.path, export.socket);
            if let Err(error) = self.restore_one(export, Start::Restored).await {
                let why = error.full_message();
                tracing::error!(event = "export", why, "{label} is not restored: export it again");
            }
        }
    }

    pub(super) async fn restore_one(&self, export: SavedExport, start: Start) -> Result<()> {
        let origins = export.origins.clone();
        let guest = export.guest();
        let (file, options) = export.into_options();
        for (name, origin) in options.snapshot.iter().chain(&options.since).zip(origins) {
            let all = self.volume.disks.snapshots(file).await;
            let all = all.map_err(|e| HostError::new(format!("cannot list its snapshots: {e}")))?;
            if !all.iter().any(|it| it.name == name.as_bytes() && numbers(it.origin) == origin) {
                return Err(HostError::new(format!("its snapshot {name:?} was deleted")));
            }
        }
        let socket = options.socket.clone();
        self.start_or_restore(file, options, start).await?;
        self.at(&socket).inspect(|export| export.guest.set(export.guest.get().or(guest)));
        Ok(())
    }

    /// Keeps `list` current from now on, for the daemon that follows a crash.
    pub fn keep_saved(&self, list: SavedList) {
        self.saved_in.replace(Some(list));
        self.save();
    }

    pub(super) fn save(&self) {
        self.save_managed_sockets(|| self.to_restore());
        let Some(list) = &*self.saved_in.borrow() else { return };
        if let Err(error) = list.write(&self.to_restore()) {
            tracing::warn!(event = "export", %error, "exports will not be restored after a crash");
        }
    }

    /// The exports that the next daemon would restore.
    fn to_restore(&self) -> Vec<SavedExport> {
        let ours = |it: &Rc<Export>| (!it.is_passed()).then(|| it.with_guest());
        let mut all: Vec<_> = self.list.borrow().iter().filter_map(ours).collect();
        for export in self.suspended.borrow().values().flat_map(|it| &it.exports) {
            if all.iter().all(|it| it.socket != export.socket) {
                all.push(export.clone());
            }
        }
        all
    }

    /// The exports that are to go on. Their sockets keep an owner or mode that was changed by hand.
    pub async fn to_saved(&self) -> Vec<SavedExport> {
        let all = self.list.borrow().clone();
        let mut saved = Vec::new();
        for export in all {
            let mut one =
                export.file_state().map_or(export.with_guest(), |it| it.export.borrow().clone());
            if let Name::Socket(name) = export.socket_name()
                && let Ok(Ok(Some((owner, mode)))) =
                    task::spawn_blocking(move || name.access()).await
            {
                one.set_access(owner, mode);
            }
            saved.extend(Some(one).filter(SavedExport::may_be_needed));
        }
        saved
    }

    /// Changes whenever an export starts or ends, or has other clients.
    pub fn fingerprint(&self) -> Vec<(u64, Vec<i32>)> {
        self.list.borrow().iter().map(|it| (it.number, it.pids.borrow().clone())).collect()
    }

    /// Describes the exports that a restart of the daemon would break.
    pub async fn obstacles_to_restart(&self, assume_reconnect: bool) -> Vec<String> {
        let all = self.list.borrow().clone();
        let mut found = Vec::new();
        for export in all {
            let why = match self.obstacle(&export, assume_reconnect).await {
                None => export.obstacle_to_resuming().await,
                why => why,
            };
            found.extend(why.map(|why| format!("{}, because {why}", export.label())));
        }
        found
    }

    pub(super) async fn obstacle(
        &self,
        export: &Rc<Export>,
        assume_reconnect: bool,
    ) -> Option<String> {
        let attr = match self.volume.files.getattr(export.id).await {
            Ok(attr) => attr,
            Err(error) => return Some(error.to_string()),
        };
        let pids = export.pids.borrow().clone();
        let why = if attr.nlink == 0 {
            "the file is deleted, and would be freed"
        } else if pids.is_empty() {
            return None;
        } else if export.saved.snapshot.is_some() {
            "a client reads this snapshot"
        } else if export.read_only && export.is_replaced().await {
            "its name leads to another file, so its client would be refused"
        } else if let Some(state) = export.file_state() {
            state.obstacle_to_restart().await?
        } else if assume_reconnect || export.saved.is_managed_socket() {
            return None;
        } else {
            let socket = export.socket_name().path().to_owned();
            let find = move || pids.into_iter().find(|pid| !reconnects(*pid, &socket));
            let pid = task::spawn_blocking(find).await.unwrap_or(Some(0))?;
            return Some(format!(
                "process {pid} is not known to reconnect (if it does, add --assume-reconnect)"
            ));
        };
        Some(why.to_owned())
    }
}

impl Export {
    fn with_guest(&self) -> SavedExport {
        let guest = self.guest.get().map(|guest| (guest.pid, guest.start));
        SavedExport { guest, pid_file: self.pid_file.borrow().clone(), ..self.saved.clone() }
    }

    async fn obstacle_to_resuming(&self) -> Option<String> {
        match self.file.upgrade()?.refusal_after_restart().await {
            Ok(refusal) => Some(format!("a client could not resume, since {}", refusal?)),
            Err(error) => Some(error.to_string()),
        }
    }
}
