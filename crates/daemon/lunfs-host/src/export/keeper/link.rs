//! A daemon's connection to its keeper. It starts one for the first file export, and another if
//! that dies.
//!
//! Invariant: a keeper that misses a message is killed, so that no daemon resumes from an outdated
//! record.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::fs::{self, DirBuilder, File};
use std::io::{self, ErrorKind};
use std::os::fd::OwnedFd;
use std::os::unix::fs::DirBuilderExt as _;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use rustix::net::{AddressFamily, SocketAddrUnix, SocketFlags, SocketType, bind, connect, listen};
use rustix::process::{Pid, PidfdFlags, Signal, pidfd_open, pidfd_send_signal};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::sync::Mutex;
use tokio::task;
use tokio::time::{sleep, timeout};

use super::{Message, Record, receive, send};

/// How long a keeper may take to start, or to accept a message.
const REPLY_MAX: Duration = Duration::from_secs(20);
/// The pause before a keeper is replaced, which doubles with each failure.
const PAUSE: Duration = Duration::from_millis(100);
const PAUSE_MAX: Duration = Duration::from_secs(60);

/// Makes the command that calls `run_keeper` with its stdin, and outlives the daemon's service.
/// With an argument, it calls `run_errand`.
pub type KeeperCommand = fn() -> io::Result<Command>;

struct Link {
    socket: AsyncFd<OwnedFd>,
    /// The keeper's pidfd.
    process: OwnedFd,
}

/// The keeper of one mount point.
pub struct Keeper {
    pub(super) path: PathBuf,
    pub(super) command: KeeperCommand,
    /// What a new keeper must get.
    records: RefCell<BTreeMap<u64, (Record, Arc<File>)>>,
    link: RefCell<Option<Rc<Link>>>,
    /// Keeps messages in order.
    sending: Mutex<()>,
    /// A task replaces the keeper when it dies.
    is_supervised: Cell<bool>,
    children: RefCell<Vec<Child>>,
}

impl Keeper {
    pub fn new(path: PathBuf, command: KeeperCommand) -> Rc<Keeper> {
        let (records, link, sending, is_supervised, children) = Default::default();
        Rc::new(Keeper { path, command, records, link, sending, is_supervised, children })
    }

    /// Whether a keeper has all records.
    pub async fn is_linked(&self) -> bool {
        let _sending = self.sending.lock().await;
        self.link.borrow().is_some()
    }

    /// Takes the connections that earlier daemons have left.
    pub async fn claim(self: &Rc<Self>) -> Vec<(Record, Arc<File>)> {
        let _sending = self.sending.lock().await;
        let Ok(socket) = connect_to(&self.path) else { return Vec::new() };
        match greet(socket, true).await {
            Ok((link, claimed)) => {
                self.records.borrow_mut().extend(claimed.iter().map(|it| (it.0.id, it.clone())));
                self.link.replace(Some(link));
                self.supervise();
                claimed
            }
            // A keeper without connections may just be exiting.
            Err(error) => {
                tracing::warn!(event = "export", %error, "the keeper has passed on no export");
                Vec::new()
            }
        }
    }

    /// Adds or replaces a record.
    pub async fn keep(self: &Rc<Self>, record: Record, fuse: &Arc<File>) {
        let _sending = self.sending.lock().await;
        self.records.borrow_mut().insert(record.id, (record.clone(), Arc::clone(fuse)));
        self.send(&Message::Keep(record), Some(fuse)).await;
        self.start_once().await;
    }

    /// Starts the process now, so that no guest waits for that.
    pub async fn prepare(self: &Rc<Self>) {
        let _sending = self.sending.lock().await;
        self.start_once().await;
    }

    async fn start_once(self: &Rc<Self>) {
        if !self.is_supervised.get() {
            self.start().await;
            self.supervise();
        }
    }

    /// Closes the keeper's descriptor of a connection.
    pub async fn forget(&self, id: u64) {
        self.remove(id, &Message::Forget(id)).await;
    }

    /// Leaves a claimed connection to a later daemon.
    pub async fn disown(&self, id: u64) {
        self.remove(id, &Message::Disown(id)).await;
    }

    async fn remove(&self, id: u64, message: &Message) {
        let _sending = self.sending.lock().await;
        self.records.borrow_mut().remove(&id);
        self.send(message, None).await;
    }

    async fn send(&self, message: &Message, file: Option<&File>) {
        let Some(link) = self.link.borrow().clone() else { return };
        let sending = link.socket.async_io(Interest::WRITABLE, |it| send(it, message, file));
        if !matches!(timeout(REPLY_MAX, sending).await, Ok(Ok(()))) {
            // It may be dead already.
            let _ = pidfd_send_signal(&link.process, Signal::KILL);
            self.link.take();
        }
    }

    fn supervise(self: &Rc<Self>) {
        self.is_supervised.set(true);
        let (keeper, mut pause) = (Rc::clone(self), PAUSE);
        task::spawn_local(async move {
            loop {
                let link = keeper.link.borrow().clone();
                if let Some(link) = link {
                    // The keeper sends nothing more, so this returns at its death.
                    drop(link.socket.async_io(Interest::READABLE, |it| receive(it)).await);
                    tracing::warn!(event = "export", "the keeper has died; starting another");
                    keeper.link.take();
                    pause = PAUSE;
                }
                sleep(pause).await;
                pause = PAUSE_MAX.min(2 * pause);
                let _sending = keeper.sending.lock().await;
                keeper.start().await;
            }
        });
    }

    /// Links to a keeper, and sends it all records. The caller holds `sending`.
    async fn start(&self) {
        let linking = async {
            let socket = match connect_to(&self.path) {
                Ok(socket) => socket,
                Err(e)
                    if matches!(e.kind(), ErrorKind::NotFound | ErrorKind::ConnectionRefused) =>
                {
                    self.spawn().await?
                }
                Err(error) => return Err(error),
            };
            greet(socket, false).await
        };
        match linking.await {
            Ok((link, _)) => drop(self.link.replace(Some(link))),
            Err(error) => {
                let what = "no keeper: clients of file exports would not survive this daemon";
                return tracing::error!(event = "export", %error, "{what}");
            }
        }
        let records = self.records.borrow().clone();
        for (record, fuse) in records.into_values() {
            self.send(&Message::Keep(record), Some(&fuse)).await;
        }
    }

    async fn spawn(&self) -> io::Result<OwnedFd> {
        self.children.borrow_mut().retain_mut(|child| matches!(child.try_wait(), Ok(None)));
        let listener = listen_at(&self.path)?;
        let (socket, command) = (connect_to(&self.path)?, self.command);
        let spawn = move || {
            let mut keeper = command()?;
            keeper.stdin(listener).stdout(Stdio::null()).stderr(Stdio::null());
            keeper.current_dir("/").process_group(0).spawn()
        };
        let child = task::spawn_blocking(spawn).await??;
        self.children.borrow_mut().push(child);
        Ok(socket)
    }
}

fn new_socket() -> io::Result<OwnedFd> {
    let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
    Ok(rustix::net::socket_with(AddressFamily::UNIX, SocketType::SEQPACKET, flags, None)?)
}

pub(super) fn connect_to(path: &Path) -> io::Result<OwnedFd> {
    let socket = new_socket()?;
    connect(&socket, &SocketAddrUnix::new(path)?)?;
    Ok(socket)
}

pub(super) fn listen_at(path: &Path) -> io::Result<OwnedFd> {
    let dir = path.parent().ok_or(ErrorKind::InvalidInput)?;
    DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
    // It exists if a keeper was killed.
    drop(fs::remove_file(path));
    let listener = new_socket()?;
    bind(&listener, &SocketAddrUnix::new(path)?)?;
    listen(&listener, 16)?;
    Ok(listener)
}

pub(super) fn register(socket: OwnedFd) -> io::Result<AsyncFd<OwnedFd>> {
    let interest = Interest::READABLE | Interest::WRITABLE;
    // SAFETY: the `OwnedFd` keeps its descriptor open and unchanged.
    Ok(unsafe { AsyncFd::register_with_interest(socket, interest) }?)
}

async fn greet(socket: OwnedFd, claims: bool) -> io::Result<(Rc<Link>, Vec<(Record, Arc<File>)>)> {
    send(&socket, &Message::Hello { claims }, None)?;
    let socket = register(socket)?;
    let mut claimed = Vec::new();
    loop {
        match timeout(REPLY_MAX, socket.async_io(Interest::READABLE, |it| receive(it))).await?? {
            (Message::Keep(record), Some(fuse)) => claimed.push((record, Arc::new(fuse))),
            (Message::Ready { pid }, _) => {
                let pid = Pid::from_raw(pid).ok_or(ErrorKind::InvalidData)?;
                let process = pidfd_open(pid, PidfdFlags::empty())?;
                return Ok((Rc::new(Link { socket, process }), claimed));
            }
            _ => return Err(ErrorKind::InvalidData.into()),
        }
    }
}
