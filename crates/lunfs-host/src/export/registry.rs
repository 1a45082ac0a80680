//! What is exported: each export with its socket, its clients, and its end.
//!
//! ```text
//!  start             first client               unexport, unmount, stop
//!  -----> unused -----------------> in use ------------------------------> name gone, closing
//!           ^   last client leaves    |                                          |
//!           +-------------------------+                        last request ends v
//!                                                                              gone
//! ```
//!
//! Invariants:
//! - A socket has one export. It is made for one user, with mode 0600 (socket.rs).
//! - An export whose socket is gone has no new clients.
//! - The locks of an export are there before its socket is, and go when its last request has ended.
//! - Nothing is exported once `end_all` was called.
//! - Who lost a connection asks the next one again, and must not be overtaken by its own past: a
//!   file is exported again only when nothing of its last export is under way.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use lunfs_core::range_lock::ImageUse;
use lunfs_core::{Error, FileId, Kind, Volume, Writer};
use rustix::fs::{OFlags, fcntl_getfl};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::net::UnixStream;
use tokio::sync::{Notify, watch};
use tokio::task;

use super::file::{ExportedFile, Ways};
use super::kept::Kept;
use super::names::{REMOVE_MAX, begins, bind, remove, remove_now};
use super::serials::{Serials, released_serial};
use super::unflushed::{Client as Peer, Names, Unflushed, had_another, sweep};
use super::{locks, must_be_raw, nbd, vhost_user_blk};
use crate::disk::Source;
use crate::error::{HostError, Result};
use crate::socket::{Owner, Socket};
use crate::text::encode;

/// Exports of one mount: with all their clients they have descriptors enough.
const EXPORTS_MAX: usize = 32;
/// What clients were answered and no flush covers yet: in memory, for daemons of one boot.
const UNFLUSHED: &str = "/run/lunfs/unflushed";
/// Clients of one export over NBD; one more is sent away.
const CLIENTS_MAX: usize = 16;
/// How long the requests of clients that are sent away may take to end.
const END_MAX: Duration = Duration::from_secs(5);
/// A client that was killed, or has just left, counts until we have heard of it: how long it may
/// take.
const LEAVE_MAX: Duration = Duration::from_secs(1);
/// How long who comes next waits for its place, which also takes a flush.
const ROOM_MAX: Duration = Duration::from_secs(5);
/// Pause where no client can be accepted.
const ACCEPT_PAUSE: Duration = Duration::from_secs(1);

/// How clients speak to an export.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Protocol {
    /// Network block device, over a socket of this machine.
    Nbd,
    /// A block device in a virtual machine, whose memory is shared.
    VhostUserBlk,
}

impl Protocol {
    fn name(self) -> &'static str {
        match self {
            Protocol::Nbd => "NBD",
            Protocol::VhostUserBlk => "vhost-user-blk",
        }
    }

    /// How many may be there at once. A guest's disk has one server, which has one guest.
    fn clients_max(self) -> usize {
        match self {
            Protocol::Nbd => CLIENTS_MAX,
            Protocol::VhostUserBlk => 1,
        }
    }
}

/// An export that is asked for.
pub(crate) struct Order {
    pub protocol: Protocol,
    /// Of the file, below the mount point.
    pub path: String,
    /// Of a disk, as it was then.
    pub snapshot: Option<String>,
    /// The snapshot since which changes are told.
    pub since: Option<String>,
    /// What a guest may use at most.
    pub queues: Option<u16>,
    pub socket: PathBuf,
    pub read_only: bool,
    /// Others may use the file at the same time.
    pub shared: bool,
    /// The bytes of the file are the disk, whatever they look like.
    pub raw: bool,
    pub owner: Owner,
}

/// Exports that are meant.
pub(crate) enum Wanted {
    /// The one at this socket.
    Socket(PathBuf),
    /// All of this file: by its path when it was exported, or as it is found now.
    File(String, Option<FileId>),
}

/// All exports of one mount.
pub(crate) struct Exports {
    volume: Rc<Volume>,
    disk: Arc<Source>,
    read_only: bool,
    list: RefCell<Vec<Rc<Export>>>,
    notes: Names,
    unflushed: RefCell<BTreeMap<FileId, Rc<Unflushed>>>,
    pub serials: Serials,
    pub kept: Rc<Kept>,
    /// Exports that were asked for: each has its number.
    asked: Cell<u64>,
    /// Those that have ended, while requests of their clients are under way.
    ended: RefCell<Vec<Rc<Export>>>,
    is_over: Cell<bool>,
}

struct Export {
    protocol: Protocol,
    id: FileId,
    /// The number under which it has image locks.
    number: u64,
    serial: String,
    shared: bool,
    path: String,
    read_only: bool,
    queues: u16,
    socket: Socket,
    clients: Cell<usize>,
    client_left: Notify,
    ending: watch::Sender<bool>,
    ways: Rc<Ways>,
}

impl Exports {
    /// No exports yet, of a mount that may itself be read-only, and of a volume on this disk.
    pub fn new(volume: &Rc<Volume>, disk: Arc<Source>, read_only: bool) -> Rc<Exports> {
        sweep(Path::new(UNFLUSHED));
        let identity = volume.superblock().identity;
        Rc::new(Exports {
            volume: Rc::clone(volume),
            notes: Names::new(Path::new(UNFLUSHED), identity, &disk),
            disk,
            read_only,
            list: RefCell::default(),
            unflushed: RefCell::default(),
            serials: Serials::new(volume),
            kept: Kept::new(volume),
            asked: Cell::new(0),
            ended: RefCell::default(),
            is_over: Cell::new(false),
        })
    }

    /// Exports a file; returns what `list` says of it.
    pub async fn start(&self, id: FileId, order: Order) -> Result<Value> {
        let queues = vhost_user_blk::queues(&order)?;
        self.must_have_settled(id)?;
        let cannot = |e| HostError::new(format!("cannot export it: {e}"));
        let file = Rc::new(self.open(id, &order).await.map_err(cannot)?);
        file.size().await.map_err(cannot)?;
        if self.list.borrow().len() >= EXPORTS_MAX {
            return Err(HostError::new(format!(
                "{EXPORTS_MAX} files of this mount are exported already: end one of them"
            )));
        }
        self.must_be_free(&order.socket)?;
        let number = self.lock(&file, order.shared).await.map_err(cannot)?;
        let socket = match bind(order.socket, order.owner).await {
            Ok(socket) => socket,
            Err(e) => {
                self.volume.unlock_image(id, number).await;
                return Err(e);
            }
        };
        if self.is_over.get() {
            remove(vec![socket.name]).await;
            return Err(HostError::new("this mount is ending"));
        }
        let export = Rc::new(Export {
            protocol: order.protocol,
            id,
            number,
            serial: file.serial.clone(),
            shared: order.shared,
            path: match order.snapshot {
                Some(name) => format!("{}@{name}", order.path),
                None => order.path,
            },
            read_only: file.read_only,
            queues,
            socket,
            clients: Cell::new(0),
            client_left: Notify::new(),
            ending: watch::Sender::new(false),
            ways: Rc::clone(&file.ways),
        });
        tracing::info!(event = "export", "{} is exported", export.shown());
        self.list.borrow_mut().push(Rc::clone(&export));
        let mut told = self.told(&export);
        if let Err(e) = self.volume.is_used_elsewhere(id).await {
            told["not_yet"] = e.what.into();
        }
        task::spawn_local(accept(export, file));
        Ok(told)
    }

    /// Keeps others from the file, unless they are exports, and returns the number of the locks. A
    /// snapshot needs none: nobody changes it.
    async fn lock(&self, file: &ExportedFile, shared: bool) -> lunfs_core::Result<u64> {
        let (export, pid) = (self.number(), std::process::id());
        if file.snapshot().is_none() {
            file.locked.set(Some(export));
            let using = ImageUse { export, pid, writes: !file.read_only, shared };
            locks::lock(&self.volume, file.id, &using).await?;
        }
        Ok(export)
    }

    /// Before others can ask for files: those of machines whose daemon died are theirs.
    pub async fn keep_for_machines(&self) {
        // A copy that is only read is no disk of a machine.
        if fcntl_getfl(&self.disk).is_ok_and(|flags| flags & OFlags::RWMODE == OFlags::RDONLY) {
            return;
        }
        self.notes.adopt_served_by(|life| self.volume.has_had_incarnation(life));
        self.kept.lock_all(&self.notes, || self.number()).await;
    }

    /// A number that no other export has.
    fn number(&self) -> u64 {
        self.asked.set(self.asked.get() + 1);
        self.asked.get()
    }

    fn must_have_settled(&self, id: FileId) -> Result<()> {
        let mut ended = self.ended.borrow_mut();
        ended.retain(|export| export.clients.get() > 0);
        if ended.iter().all(|export| export.id != id) {
            return Ok(());
        }
        Err(HostError::new(
            "requests of clients that lost it wait for the storage still; nothing was done: export \
             it again when the storage answers",
        ))
    }

    /// A socket of ours has somebody behind it for certain.
    fn must_be_free(&self, socket: &Path) -> Result<()> {
        let list = self.list.borrow();
        let Some(export) = list.iter().find(|export| export.socket.name.path() == socket) else {
            return Ok(());
        };
        Err(HostError::new(format!(
            "{} is exported there already; nothing was done: give another name, or end that export \
             (lunfs unexport)",
            export.shown()
        )))
    }

    async fn open(&self, id: FileId, order: &Order) -> lunfs_core::Result<ExportedFile> {
        let mut file = match &order.snapshot {
            Some(snapshot) => ExportedFile::open_snapshot(&self.volume, id, snapshot).await?,
            None => {
                let read_only = order.read_only || self.read_only;
                let name = order.path.rsplit('/').next().unwrap_or_default().to_owned();
                // Before anything waits: from here on it is not given to anybody else.
                ExportedFile::open(&self.volume, id, name, read_only).await?
            }
        };
        if !file.read_only {
            // Nobody knows who its clients are.
            let client = Writer { keeps_set_ids: false, gid: u32::MAX };
            self.volume.clear_privileges(id, client).await?;
        }
        if order.snapshot.is_none() && !order.raw {
            must_be_raw(&self.volume, id).await?;
            let is_disk = self.volume.getattr(id).await?.is_disk;
            file.is_probed.set(!file.read_only && !is_disk);
        }
        file.serial = self.serials.of_export(&file).await?;
        file.disk = Some(Arc::clone(&self.disk));
        if !file.read_only {
            // Another mount, of an older version, may have served the file and died since.
            self.notes.adopt_served_by(|life| self.volume.has_had_incarnation(life));
            file.unflushed = Some(self.unflushed(id));
        }
        if let Some(since) = &order.since {
            file.compare_with(since).await?;
        }
        Ok(file)
    }

    /// One for all exports of a file: together they change it.
    fn unflushed(&self, id: FileId) -> Rc<Unflushed> {
        let mut all = self.unflushed.borrow_mut();
        // Another mount may have served the file meanwhile, and died.
        all.retain(|_, notes| Rc::strong_count(notes) > 1 || notes.is_begun());
        let new = || Rc::new(Unflushed::new(self.notes.path(id)));
        Rc::clone(all.entry(id).or_insert_with(new))
    }

    /// The volume was unmounted, and everything is durable.
    pub fn forget(&self) {
        self.unflushed.take().into_values().for_each(|notes| notes.forget());
    }

    /// Each export.
    pub fn list(&self) -> Value {
        self.list.borrow().iter().map(|export| self.told(export)).collect()
    }

    fn told(&self, export: &Export) -> Value {
        let mut told = export.told();
        // With the file they tell which exports are of the same one, also by another mount. A copy
        // of a volume has its identity, on another disk.
        told["volume"] = self.volume.superblock().identity.to_string().into();
        told["storage"] = self.notes.storage().into();
        told
    }

    /// Names those that have clients.
    pub fn in_use(&self) -> Vec<String> {
        let list = self.list.borrow();
        let used = list.iter().filter(|export| export.clients.get() > 0);
        used.map(|export| export.use_shown()).collect()
    }

    /// Ends exports, and with `force` also those that have clients; returns how many.
    pub async fn end(&self, wanted: &Wanted, force: bool) -> Result<usize> {
        if !force {
            let leaving = async {
                for export in self.meant(wanted) {
                    export.until_unused().await;
                }
            };
            drop(tokio::time::timeout(LEAVE_MAX, leaving).await);
        }
        let meant = self.meant(wanted);
        if let Some(used) = meant.iter().find(|export| export.clients.get() > 0 && !force) {
            let what = used.use_shown();
            return Err(HostError::new(format!(
                "{what}; nothing was done: end them, or use --force"
            )));
        }
        self.list.borrow_mut().retain(|export| !meant.iter().any(|it| Rc::ptr_eq(it, export)));
        // The name goes before the listener: one that is still there has somebody behind it.
        remove(meant.iter().map(|export| export.socket.name.clone()).collect()).await;
        for export in &meant {
            export.end();
        }
        self.ended.borrow_mut().extend(meant.iter().cloned());
        for export in &meant {
            if tokio::time::timeout(END_MAX, export.until_unused()).await.is_err() {
                return Err(HostError::new(format!(
                    "{} is not exported any more, but requests of its clients wait for the \
                     storage; they end with it",
                    export.path
                )));
            }
            // Who opens the file next finds it free.
            self.volume.unlock_image(export.id, export.number).await;
        }
        Ok(meant.len())
    }

    fn meant(&self, wanted: &Wanted) -> Vec<Rc<Export>> {
        self.list.borrow().iter().filter(|export| export.is(wanted)).cloned().collect()
    }

    /// No client can come any more. Ends when the last has left.
    pub async fn until_unused(&self) {
        self.is_over.set(true);
        let all = self.list.borrow().clone();
        remove(all.iter().map(|export| export.socket.name.clone()).collect()).await;
        for export in all {
            export.until_unused().await;
        }
    }

    /// Ends all of them, with their clients; what they asked for may still be under way.
    pub fn end_all(&self) {
        self.is_over.set(true);
        let all = self.list.take();
        if all.is_empty() {
            return;
        }
        let names = all.iter().map(|export| export.socket.name.clone()).collect();
        let (say, said) = std::sync::mpsc::channel();
        std::thread::spawn(move || {
            remove_now(names);
            say.send(())
        });
        if said.recv_timeout(REMOVE_MAX).is_err() {
            tracing::warn!(event = "export", "sockets stay behind: their place does not answer");
        }
        for export in all {
            export.end();
        }
    }
}

impl Drop for Exports {
    fn drop(&mut self) {
        self.end_all();
    }
}

impl Export {
    fn is(&self, wanted: &Wanted) -> bool {
        match wanted {
            Wanted::Socket(path) => self.socket.name.path() == path,
            Wanted::File(path, id) => self.path == *path || *id == Some(self.id),
        }
    }

    fn told(&self) -> Value {
        json!({
            "protocol": self.protocol.name().to_lowercase(),
            "path": self.path,
            "socket": encode(self.socket.name.path()),
            "read_only": self.read_only,
            "shared": self.shared,
            "serial": self.serial,
            "file": released_serial(self.id),
            "clients": self.clients.get(),
            "moved": self.ways.moved.get(),
            "copied": self.ways.copied.get(),
        })
    }

    fn shown(&self) -> String {
        let (path, protocol) = (&self.path, self.protocol.name());
        format!("{path} over {protocol} at {}", self.socket.name.path().display())
    }

    fn use_shown(&self) -> String {
        let (clients, shown) = (self.clients_shown(), self.shown());
        format!("{clients} of the export of {shown} (lunfs unexport --force ends it)")
    }

    fn clients_shown(&self) -> String {
        match self.clients.get() {
            1 => "a client".to_owned(),
            count => format!("{count} clients"),
        }
    }

    fn end(&self) {
        self.ending.send_replace(true);
        tracing::info!(event = "export", "{} is not exported any more", self.shown());
    }

    /// A machine that is started anew comes while the last requests of the old one are made
    /// durable, and does not come again.
    async fn has_room_soon(&self) -> bool {
        let room = self.until_fewer_than(self.protocol.clients_max());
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

/// Takes clients until the export ends.
async fn accept(export: Rc<Export>, file: Rc<ExportedFile>) {
    let mut ending = export.ending.subscribe();
    let listener = Rc::clone(&export.socket.listener);
    loop {
        let accepted = tokio::select! {
            biased;
            _ = ending.wait_for(|it| *it) => return,
            accepted = listener.accept() => accepted,
        };
        match accepted {
            Ok((stream, _)) if export.has_room_soon().await => {
                serve(Rc::clone(&export), Rc::clone(&file), stream);
            }
            Ok(_) => tracing::warn!(
                event = "export",
                "{} has {} already: one more was sent away",
                export.shown(),
                export.clients_shown()
            ),
            Err(e) => {
                // Out of descriptors, for example: others may end soon.
                tracing::warn!(event = "export", "cannot accept a client: {e}");
                tokio::time::sleep(ACCEPT_PAUSE).await;
            }
        }
    }
}

fn serve(export: Rc<Export>, file: Rc<ExportedFile>, mut stream: UnixStream) {
    let client = Client::new(export);
    task::spawn_local(async move {
        let mut ending = client.0.ending.subscribe();
        let mut ended = pin!(async move { drop(ending.wait_for(|it| *it).await) });
        let is_client = tokio::select! {
            biased;
            () = &mut ended => false,
            begins = begins(&mut stream, client.0.protocol) => begins.unwrap_or(false),
        };
        if !is_client {
            return;
        }
        let peer = Peer::of(&stream);
        match admit(&file, peer).await {
            Ok(()) => {}
            // It comes again and again, and was told of in the log.
            Err(e) if e.kind == Kind::Stale => return,
            Err(e) => {
                tracing::error!(
                    event = "export",
                    "{}: a client was sent away: {e}",
                    client.0.shown()
                );
                return;
            }
        }
        let served = match client.0.protocol {
            Protocol::Nbd => nbd::serve(stream, Rc::clone(&file), ended).await,
            Protocol::VhostUserBlk => {
                vhost_user_blk::serve(stream, Rc::clone(&file), client.0.queues, ended).await
            }
        };
        file.leave(peer).await;
        let shown = client.0.shown();
        match served {
            Ok(()) => tracing::debug!(event = "export", "{shown}: a client left"),
            Err(e) if e.kind() == io::ErrorKind::InvalidData => {
                tracing::warn!(event = "export", "{shown}: a client was sent away: {e}");
            }
            Err(e) => tracing::debug!(event = "export", "{shown}: a client was lost: {e}"),
        }
    });
}

/// Before a client asks for anything. A machine whose daemon died comes back to its socket, and
/// another file may be there: its own was restored meanwhile, or made a disk. What it had been
/// answered would be gone, and its next flush succeed.
async fn admit(file: &ExportedFile, peer: Option<Peer>) -> lunfs_core::Result<()> {
    let notes = file.unflushed.as_ref().map(|notes| notes.path());
    if peer.is_some_and(|peer| had_another(Path::new(UNFLUSHED), notes, peer)) {
        let why = "it had another file here when its daemon died, or could write to this one: \
                   export that one here as it was, or end the machine and start it again";
        return Err(Error::new(Kind::Invalid, why));
    }
    file.admit(peer).await
}

/// A client, counted while it is here.
struct Client(Rc<Export>);

impl Client {
    fn new(export: Rc<Export>) -> Client {
        export.clients.set(export.clients.get() + 1);
        Client(export)
    }
}

impl Drop for Client {
    fn drop(&mut self) {
        self.0.clients.set(self.0.clients.get() - 1);
        self.0.client_left.notify_waiters();
    }
}
