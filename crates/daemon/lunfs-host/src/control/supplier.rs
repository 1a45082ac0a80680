//! The process that reads a source for the daemon, so that network code, image parsers and keys
//! stay outside it. `lunfs-api` has the protocol.
//!
//! A process that has failed gets no further request: the next one opens the source anew. Each ends
//! with its socket, and so with the daemon.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::rc::{Rc, Weak};
use std::time::Duration;

use lunfs_api::source::{Answer, Ask};
use lunfs_core::env::Bytes;
use lunfs_core::{Boxed, Error, Fetched, Kind, Piece, Result, Source};
use lunfs_rules::limits::PIECE;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::UnixStream;
use tokio::net::unix::{OwnedReadHalf, OwnedWriteHalf};
use tokio::sync::{mpsc, oneshot};
use tokio::task::{JoinHandle, spawn_local};

use crate::lun::Buffer;

/// How long a process outlives its first use, since a filler follows a probe.
const LINGER: Duration = Duration::from_secs(3);
/// Between the end of an idle process and the next. A restart of the source's volume needs that.
const PAUSE: Duration = Duration::from_secs(2);
/// The socket's buffer, which takes a whole piece.
const SEND_BUFFER: usize = 2 << 20;

type Waiting = RefCell<Option<BTreeMap<u64, oneshot::Sender<(Answer, Bytes)>>>>;

/// The sources that are open, by their description.
pub(super) struct Suppliers {
    point: PathBuf,
    open: RefCell<BTreeMap<Vec<u8>, Weak<Supplier>>>,
}

impl Suppliers {
    pub fn new(point: &Path) -> Suppliers {
        Suppliers { point: point.into(), open: RefCell::default() }
    }

    pub fn open(&self, description: &[u8]) -> Rc<Supplier> {
        let mut open = self.open.borrow_mut();
        open.retain(|_, supplier| supplier.strong_count() > 0);
        open.get(description).and_then(Weak::upgrade).unwrap_or_else(|| {
            let (point, process) = (self.point.clone(), RefCell::default());
            let text = String::from_utf8_lossy(description).into_owned();
            let new = Rc::new_cyclic(|weak| Supplier {
                weak: weak.clone(),
                point,
                description: text,
                process,
            });
            open.insert(description.into(), Rc::downgrade(&new));
            new
        })
    }
}

/// One source.
pub(super) struct Supplier {
    weak: Weak<Supplier>,
    point: PathBuf,
    description: String,
    process: RefCell<Option<Rc<Process>>>,
}

impl Supplier {
    async fn ask(&self, at: Option<u64>) -> Result<(Answer, Bytes)> {
        let known = self.process.borrow().clone().filter(|it| !it.is_retired.get());
        let process = known.map_or_else(|| self.start(&[]).map(Rc::new), Ok)?;
        self.process.replace(Some(Rc::clone(&process)));
        process.ask(at).await
    }

    fn start(&self, options: &[&str]) -> Result<Process> {
        // Not by its path: an upgrade may have replaced the file.
        let mut command = Command::new("/proc/self/exe");
        command.arg0("lunfs").arg("supply").args(options).arg("--");
        let started = Process::start(command.arg(&self.point).arg(&self.description));
        started.map_err(|e| Error::new(Kind::Io, format!("cannot start `lunfs supply`: {e}")))
    }
}

impl Source for Supplier {
    fn fetch(&self, at: u64) -> Boxed<'_, Result<Fetched>> {
        Box::pin(async move {
            let is_first = self.process.borrow().is_none();
            let (Answer { identity, size, zeroes_end, .. }, bytes) = self.ask(Some(at)).await?;
            if let Some(kept) = self.weak.upgrade().filter(|_| is_first) {
                spawn_local(async move {
                    tokio::time::sleep(LINGER).await;
                    drop(kept);
                });
            }
            let piece =
                if bytes.is_empty() { Piece::Zeroes(zeroes_end) } else { Piece::Data(bytes) };
            Ok(Fetched { identity, size, piece })
        })
    }

    fn admit(&self) -> Boxed<'_, ()> {
        // The fetch reports any failure.
        Box::pin(async {
            if self.ask(None).await.is_err() {
                tokio::time::sleep(PAUSE).await;
            }
        })
    }

    fn release(&self) -> Boxed<'_, Result<()>> {
        Box::pin(async {
            self.process.take();
            self.start(&["--release"])?.ask(None).await.map(drop)
        })
    }
}

struct Process {
    child: Option<Child>,
    asks: mpsc::UnboundedSender<Ask>,
    /// `None` once the socket has ended.
    waiting: Rc<Waiting>,
    last_tag: Cell<u64>,
    is_retired: Cell<bool>,
    task: JoinHandle<()>,
}

/// Retires a process unless a request succeeds. One that is dropped may have found it hung.
struct Unanswered<'a>(Option<&'a Process>);

impl Drop for Unanswered<'_> {
    fn drop(&mut self) {
        self.0.iter().for_each(|process| process.is_retired.set(true));
    }
}

impl Process {
    fn start(command: &mut Command) -> io::Result<Process> {
        let (ours, its) = std::os::unix::net::UnixStream::pair()?;
        // Without the privilege, the default size only costs more system calls.
        let _ = rustix::net::sockopt::set_socket_send_buffer_size_force(&its, SEND_BUFFER);
        ours.set_nonblocking(true)?;
        let (reader, writer) = UnixStream::from_std(ours)?.into_split();
        command.stdin(OwnedFd::from(its)).stdout(Stdio::null()).stderr(Stdio::null());
        let child = Some(command.current_dir("/").process_group(0).spawn()?);
        let ((asks, queue), waiting) =
            (mpsc::unbounded_channel(), Rc::new(RefCell::new(Some(BTreeMap::new()))));
        let shared = Rc::clone(&waiting);
        let task = spawn_local(async move {
            // A process that has gone may have left its reason.
            tokio::join!(send(writer, queue), async {
                drop(receive(reader, &shared).await);
                shared.take();
            });
        });
        Ok(Process {
            child,
            asks,
            waiting,
            last_tag: Cell::new(0),
            is_retired: Cell::new(false),
            task,
        })
    }

    async fn ask(&self, at: Option<u64>) -> Result<(Answer, Bytes)> {
        let (mut unanswered, (reply, replied)) = (Unanswered(Some(self)), oneshot::channel());
        let tag = self.last_tag.replace(self.last_tag.get() + 1);
        drop(self.waiting.borrow_mut().as_mut().map(move |all| all.insert(tag, reply)));
        // After a failure, `replied` ends too.
        let _ = self.asks.send(Ask { tag, at });
        match replied.await {
            Ok((Answer { has_failed: true, .. }, why)) => {
                Err(Error::new(Kind::Io, String::from_utf8_lossy(&why)))
            }
            Ok(answer) => {
                unanswered.0.take();
                Ok(answer)
            }
            Err(_) => Err(Error::new(Kind::Io, "the process that reads the source has ended")),
        }
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        self.task.abort();
        if let Some(mut child) = self.child.take() {
            // It may have exited. Otherwise it may wait for a request to this daemon.
            drop(child.kill());
            drop(std::thread::Builder::new().spawn(move || child.wait()));
        }
    }
}

async fn send(mut writer: OwnedWriteHalf, mut queue: mpsc::UnboundedReceiver<Ask>) {
    while let Some(ask) = queue.recv().await
        && writer.write_all(&ask.encode()).await.is_ok()
    {}
}

async fn receive(mut reader: OwnedReadHalf, waiting: &Waiting) -> io::Result<()> {
    loop {
        let mut head = [0; Answer::LEN];
        reader.read_exact(&mut head).await?;
        let answer = Answer::decode(&head);
        if answer.len > PIECE {
            return Err(io::ErrorKind::InvalidData.into());
        }
        let mut bytes = Buffer::unfilled(answer.len as usize);
        reader.read_exact(&mut bytes).await?;
        if let Some(reply) = waiting.borrow_mut().as_mut().and_then(|all| all.remove(&answer.tag)) {
            drop(reply.send((answer, Bytes::from_owner(bytes))));
        }
    }
}
