//! The core thread's part of a file export: it translates the requests that are not I/O into calls
//! of the core's `Handles`.

use std::cell::Cell;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use lunfs_core::export::machine::Client;
use lunfs_core::export::{HandleTable, Handles, TableStore as _, handle_id};
use lunfs_core::range_lock::ClosedOwner;
use lunfs_core::{Access, Attr, Boxed, Error, Fallocate, Kind, Result, Seek, SetAttr};
use rustix::io::Errno;
use tokio::sync::Mutex;

use super::frontend::FileFrontend;
use super::state::FileState;
use crate::export::file::ExportedFile;
use crate::export::guest::{self, Mailbox};
use crate::export::machine::{client_of_loop_device, client_of_thread};
use crate::fuse_wire::encode::{self, Entry, LockConflict};
use crate::fuse_wire::request::{Lock, Operation, Request};
use crate::fuse_wire::translate::OrErrno as _;
use crate::sys::socket::Owner;

/// The step in which a qcow2 image grows, since each growth stops all I/O for a commit.
const GROWTH: u64 = 16 << 20;

/// What the guest thread asks for.
pub enum Message {
    Request(Box<Request>),
    /// I/O needs the current size, which must be at least `size_min`, and may need a writer.
    Prepare {
        unique: u64,
        writer: Option<u64>,
        size_min: u64,
    },
}

impl Message {
    /// Whether it changes neither handles, nor locks, nor the size.
    pub fn is_query(&self) -> bool {
        let Message::Request(request) = self else { return false };
        matches!(request.operation, Ok(Operation::Getattr { .. } | Operation::Lseek { .. }))
    }

    /// Whether it sets attributes other than the size. The kernel holds all writes back meanwhile.
    fn sets_access(&self) -> bool {
        let Message::Request(request) = self else { return false };
        matches!(&request.operation, Ok(Operation::Setattr { set, .. }) if set.size.is_none())
    }
}

/// The reply to a request, and the state after it.
pub struct Answer {
    pub unique: u64,
    pub result: Reply,
    pub view: View,
}

type Reply = std::result::Result<Vec<u8>, Errno>;

/// What the guest thread knows of the export.
pub struct View {
    pub size: u64,
    pub table: HandleTable,
    pub is_anchored: bool,
    pub least_write: u32,
}

impl View {
    pub fn has_locks(&self, lock_owner: u64) -> bool {
        self.table.locks.iter().any(|lock| lock.id == lock_owner)
    }
}

/// Fails if a process must not open the file.
type Check<'a> = &'a dyn Fn(Option<Client>) -> Boxed<'a, Result<()>>;

pub struct Session<'a> {
    file: &'a ExportedFile,
    state: &'a FileState,
    pub handles: Handles<'a>,
    ensure_admissible: Check<'a>,
    size: Cell<u64>,
    /// Held for each message that is no query. It serves them in their order.
    changing: Mutex<()>,
}

impl<'a> Session<'a> {
    pub fn new(file: &'a ExportedFile, state: &'a FileState, check: Check<'a>) -> Session<'a> {
        let handles = Handles { file, store: state };
        Session {
            file,
            state,
            handles,
            ensure_admissible: check,
            size: Cell::new(0),
            changing: Mutex::default(),
        }
    }

    /// Serves until the kernel unmounts or `ended` resolves. Requests may remain unanswered, but
    /// none is in flight afterwards.
    pub async fn serve(&self, ended: impl Future<Output = ()>) -> io::Result<()> {
        let (mailbox, fuse) = (
            Mailbox::new(&self.file.cache, &self.file.counts, &self.file.boot_trace)?,
            Arc::clone(&self.state.mount.fuse),
        );
        let answer = async |message| {
            let (unique, result) = self.execute(message).await;
            if self.state.table().borrow().writers.is_empty() {
                // The next writer's first write must recheck the ownership of the redo log.
                self.file.cache.clear();
            }
            let is_stopped = result.as_ref().is_err_and(|error| error.kind == Kind::Stopped);
            let result = result.or_errno().flatten();
            (!is_stopped).then(|| Answer { unique, result, view: self.view() })
        };
        let frontend = |pipeline| FileFrontend::new(pipeline, fuse, self.view());
        guest::serve(self.file, &mailbox, frontend, answer, ended).await
    }

    fn view(&self) -> View {
        View {
            size: self.size.get(),
            table: self.state.table().borrow().clone(),
            is_anchored: self.file.is_anchored(),
            least_write: self.file.least_write(),
        }
    }

    async fn execute(&self, message: Message) -> (u64, Result<Reply>) {
        // An earlier message may wait for a hung host, which no guest of an anchored disk must.
        let overtakes = message.is_query() || message.sets_access() && self.file.is_anchored();
        let _changing = if overtakes { None } else { Some(self.changing.lock().await) };
        let (unique, result) = match message {
            Message::Request(request) => (request.unique, self.dispatch(*request).await),
            Message::Prepare { unique, writer, size_min } => {
                (unique, self.prepare(writer, size_min).await.map(|()| Ok(Vec::new())))
            }
        };
        // The client gets only a number.
        if let Some(error) =
            result.as_ref().err().filter(|e| matches!(e.kind, Kind::Busy | Kind::Invalid))
        {
            tracing::warn!(event = "export", "{}: a client was refused: {error}", self.file.name);
        }
        (unique, result)
    }

    async fn dispatch(&self, request: Request) -> Result<Reply> {
        let Request { unique, uid, thread, operation, .. } = request;
        let done = |()| Vec::new();
        let reply = match operation {
            Ok(Operation::Open { flags }) => self.open(unique, thread, flags).await,
            Ok(Operation::Getattr { .. }) => self.attributes().await,
            Ok(Operation::Setattr { set, .. }) => self.set_attributes(thread, &set).await,
            Ok(Operation::Lseek { at, whence, .. }) => {
                return Ok(self.seek(at, whence).await?.map(encode::offset).ok_or(Errno::NXIO));
            }
            Ok(Operation::Fallocate {
                handle,
                at,
                len,
                mode: Fallocate::Allocate { keep_size },
            }) => {
                self.prepare(Some(handle), 0).await?;
                self.handles.allocate(at, len, keep_size).await.map(done)
            }
            Ok(Operation::Getlk(lock)) => {
                let found = self.handles.test_lock(&lock.request()).await?;
                let found = found.map(|it| LockConflict::of(&it, self.file.volume.me()));
                Ok(encode::lock(found.as_ref()))
            }
            Ok(Operation::Setlk { lock, waits }) => self.set_lock(&lock, waits).await.map(done),
            Ok(Operation::Flush { lock_owner, .. }) => {
                self.handles.close(ClosedOwner::Process(lock_owner)).await.map(done)
            }
            Ok(Operation::Release { handle }) => {
                self.handles.close(ClosedOwner::Handle(handle)).await.map(done)
            }
            Ok(Operation::PassHandle { .. }) if uid != 0 => return Ok(Err(Errno::PERM)),
            Ok(Operation::PassHandle { handle, device }) => {
                self.pass_handle(handle, device).await.map(|()| encode::ioctl_done())
            }
            _ => return Ok(Err(Errno::NOSYS)),
        };
        reply.map(Ok)
    }

    async fn open(&self, unique: u64, thread: u32, flags: i32) -> Result<Vec<u8>> {
        let is_read = flags & libc::O_ACCMODE == libc::O_RDONLY;
        if !is_read && self.file.refuses_writes() {
            return Err(Kind::ReadOnly.into());
        }
        let client = client_of_thread(thread, &self.state.mount.path)?;
        (self.ensure_admissible)(client).await?;
        // The same if the kernel sends the request again, which only sets its highest bit.
        let id = handle_id(self.state.id.wrapping_add(unique));
        self.handles.open(id, client, if is_read { Access::Read } else { Access::Write }).await?;
        // A mapping needs the page cache, which each open empties.
        let uncached = encode::OPEN_DIRECT_IO | encode::OPEN_PARALLEL_DIRECT_WRITES;
        Ok(encode::opened(id, if self.state.export.borrow().tpm { 0 } else { uncached }))
    }

    /// An export has one loop device, since each has a cache of its own.
    async fn pass_handle(&self, handle: u64, device: u32) -> Result<()> {
        let heir = client_of_loop_device(device, &self.state.mount.path).map_err(|e| {
            Error::new(Kind::Invalid, format!("/dev/loop{device} has no file: {e}"))
        })?;
        if self.handles.client_of(handle)? == Some(heir) {
            return Ok(());
        }
        if let Some(other) = self.state.loop_device() {
            let why = format!("it has the loop device {}", other.node().display());
            return Err(Error::new(Kind::Busy, why));
        }
        self.handles.pass(handle, heir).await
    }

    async fn current_size(&self) -> Result<u64> {
        self.file.size().await.inspect(|size| self.size.set(*size))
    }

    async fn prepare(&self, writer: Option<u64>, size_min: u64) -> Result<()> {
        if let Some(handle) = writer {
            self.handles.prepare_write(handle).await.map_err(as_busy)?;
        }
        if self.current_size().await? < size_min
            && let Some(handle) = writer
        {
            if self.file.is_anchored() {
                return Err(Kind::TooLarge.into());
            }
            // A new image starts this way. No guest can write to an empty disk.
            if self.size.get() == 0 {
                self.file.expect_image();
            }
            let is_beyond = size_min > self.size.get().next_multiple_of(512);
            let step = if is_beyond && self.is_managed_qcow2().await? { GROWTH } else { 1 };
            let size = size_min.checked_next_multiple_of(step).unwrap_or(size_min);
            self.handles.resize(self.handles.client_of(handle)?, size).await?;
            self.current_size().await?;
        }
        Ok(())
    }

    /// A guest can write such a header, but not beyond the last sector of its disk.
    async fn is_managed_qcow2(&self) -> Result<bool> {
        let may_be = self.state.export.borrow().managed && self.size.get() > 0;
        Ok(may_be && self.file.volume.data.read(self.file.id, 0, 4).await? == b"QFI\xfb")
    }

    /// The kernel does not cache them: `lunfs disk resize` may run on any host.
    async fn attributes(&self) -> Result<Vec<u8>> {
        let attr = self.file.attributes().await?;
        self.size.set(attr.size);
        let (Owner { uid, gid }, mode) = self.state.export.borrow().access();
        let (attr, time) = (Attr { uid, gid, mode, nlink: 1, ..attr }, Duration::ZERO);
        let entry = Entry { node: 1, generation: 0, attr, name_time: time, attributes_time: time };
        Ok(encode::attributes(&entry))
    }

    /// Owner and mode belong to the export, like those of a socket. Times cannot be set.
    async fn set_attributes(&self, thread: u32, set: &SetAttr) -> Result<Vec<u8>> {
        if let Some(size) = set.size
            && size != self.current_size().await?
        {
            // swtpm tries that, and goes on. A loop device, which it gets without an export, could
            // not grow again.
            if size < self.size.get() && self.state.export.borrow().tpm && self.file.is_disk {
                return Err(Kind::ReadOnly.into());
            }
            let client = client_of_thread(thread, &self.state.mount.path)?;
            self.handles.resize(client, size).await.map_err(as_busy)?;
        }
        let (Owner { uid, gid }, mode) = self.state.export.borrow().access();
        let owner = Owner { uid: set.uid.unwrap_or(uid), gid: set.gid.unwrap_or(gid) };
        self.state.export.borrow_mut().set_access(owner, set.mode.unwrap_or(mode) & 0o777);
        self.state.save().await;
        self.attributes().await
    }

    /// `None`: the rest of the file has no match.
    async fn seek(&self, mut at: u64, wanted: Seek) -> Result<Option<u64>> {
        let size = self.current_size().await?;
        let end = (at < size && wanted == Seek::Hole).then_some(size);
        while at < size {
            for run in self.file.extents(at, size - at, 1).await? {
                if run.is_set == (wanted == Seek::Data) {
                    return Ok(Some(at));
                }
                at += run.len;
            }
        }
        Ok(end)
    }

    /// A request never waits for a lock, since all I/O would wait with it.
    async fn set_lock(&self, lock: &Lock, waits: bool) -> Result<()> {
        if lock.mode.is_none() {
            return self.handles.unlock(&lock.request()).await;
        }
        match self.handles.lock(&lock.request()).await {
            Err(e) if e.kind == Kind::Locked && waits => Err(Kind::Deadlock.into()),
            locked => locked,
        }
    }
}

/// A write has no EAGAIN: QEMU would repeat it for ever.
fn as_busy(error: Error) -> Error {
    if error.kind == Kind::Locked { Error::new(Kind::Busy, error.what) } else { error }
}
