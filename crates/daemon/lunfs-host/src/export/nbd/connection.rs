//! One NBD connection: handshake, request execution and replies, with bounded memory.
//!
//! ```text
//!  hello -> options -> requests ---------> one task each -----> replies -> socket
//!                         |  waits while                |          |
//!                         |  the window is full         |          |  a single writer
//!                         +------ a window permit ------+----------+  releases the permit
//! ```
//!
//! Invariants:
//! - A request holds a permit from before its payload is read until its reply is sent, so a client
//!   that never reads replies holds no more memory than the window.
//! - A started request is never dropped, and `serve` returns after the last. Once the connection is
//!   lost, it only stops waiting for a source.
//! - No request starts after its client has hung up, or while a lost connection has one in flight.
//! - Read data is sent however late. It was current at some moment between request and reply, which
//!   is all that a reader may rely on.

use std::cell::Cell;
use std::io::{self, ErrorKind, IoSlice};
use std::os::fd::OwnedFd;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use lunfs_core::{Error, Interrupt, Kind};
use lunfs_sys::boottime;
use tokio::io::{AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader};
use tokio::net::UnixStream;
use tokio::net::unix::{OwnedReadHalf, OwnedWriteHalf};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio::task;

use super::contexts::Context;
use super::options::{self, Negotiated, OPTION_HEADER, Offer, OptionReply, PAYLOAD_MAX};
use super::reply::{Outcome, encode};
use super::request::{Action, Code, REQUEST, Refusal, Request};
use crate::export::counts::IoKind;
use crate::export::file::{ExportedFile, pieces};
use crate::lun::Buffer;

/// Requests in flight.
const REQUESTS_MAX: u32 = 64;
/// Bytes in flight: two requests of the maximum size, which suffices for any read-ahead.
const BYTES_MAX: u32 = 2 * PAYLOAD_MAX;
/// Timeout for the whole handshake.
const HANDSHAKE_MAX: Duration = Duration::from_secs(60);
/// Options per handshake.
const OPTIONS_MAX: usize = 256;
/// Replies per socket write.
const REPLIES_MAX: usize = 16;
/// Runs per `BLOCK_STATUS` reply. The client continues from where the reply ends.
const EXTENTS_MAX: usize = 1024;
/// The receive buffer: a batch of requests with small payloads.
const BUFFER: usize = 64 << 10;
/// The socket's send buffer, which takes a large read at once.
const SEND_BUFFER: usize = 1 << 20;

/// Serves a greeted client until it disconnects or `ended` resolves. Returns once none of its
/// requests is in flight.
pub async fn serve(
    stream: UnixStream,
    file: Rc<ExportedFile>,
    ended: impl Future<Output = ()>,
) -> io::Result<()> {
    let (window, socket) = (Window::new(), file.connections.register(&stream)?);
    let outcome = tokio::select! {
        biased;
        () = ended => Ok(()),
        outcome = run_connection(stream, &socket, Rc::clone(&file), &window) => outcome,
    };
    window.lost.raise();
    file.connections.drain(socket, window.drained()).await;
    outcome
}

/// Limits the requests and bytes that a connection has in flight.
struct Window {
    requests: Arc<Semaphore>,
    bytes: Arc<Semaphore>,
    lost: Rc<Interrupt>,
}

/// A request's share of the window, released on drop.
struct Permit {
    _permit: OwnedSemaphorePermit,
    _bytes: OwnedSemaphorePermit,
}

impl Window {
    fn new() -> Window {
        let of = |count| Arc::new(Semaphore::new(count as usize));
        Window {
            requests: of(REQUESTS_MAX),
            bytes: of(BYTES_MAX),
            lost: Rc::new(Interrupt::of_sources()),
        }
    }

    async fn permit(&self, memory: u32) -> Permit {
        let closed = "the semaphores are never closed";
        let permit = Arc::clone(&self.requests).acquire_owned().await.expect(closed);
        let memory = Arc::clone(&self.bytes).acquire_many_owned(memory).await.expect(closed);
        Permit { _permit: permit, _bytes: memory }
    }

    async fn drained(&self) {
        drop(self.requests.acquire_many(REQUESTS_MAX).await);
    }
}

/// An encoded reply, which holds its permit until it is sent.
struct Reply {
    /// `None`: this host has stopped. QEMU would pass an error on to its guest, but repeats the
    /// request after a lost connection.
    buffers: Option<Vec<Buffer>>,
    _permit: Permit,
}

/// The state of a connection in the transmission phase.
struct Transmission {
    file: Rc<ExportedFile>,
    /// The limit for requests. NBD cannot announce growth, but a client may learn of it otherwise.
    size: Cell<u64>,
    negotiated: Negotiated,
}

async fn run_connection(
    stream: UnixStream,
    socket: &Rc<OwnedFd>,
    file: Rc<ExportedFile>,
    window: &Window,
) -> io::Result<()> {
    // Without the privilege, the default size only costs more system calls.
    let _ = rustix::net::sockopt::set_socket_send_buffer_size_force(&stream, SEND_BUFFER);
    let (reader, mut writer) = stream.into_split();
    let mut reader = BufReader::with_capacity(BUFFER, reader);
    let handshake = negotiate(&mut reader, &mut writer, file);
    let Some(transmission) = tokio::time::timeout(HANDSHAKE_MAX, handshake).await?? else {
        return Ok(());
    };
    let (replies, queue) = mpsc::unbounded_channel();
    // An error in either direction ends the connection.
    let receiving = start_requests(reader, socket, Rc::new(transmission), window, replies);
    tokio::try_join!(receiving, send(writer, queue))?;
    Ok(())
}

/// Sends the greeting, since in NBD the server speaks first.
pub async fn greet(stream: &mut UnixStream) -> io::Result<()> {
    stream.write_all(&options::hello()).await
}

/// The rest of the handshake. `None`: the client aborted or named an unknown export.
async fn negotiate(
    reader: &mut BufReader<OwnedReadHalf>,
    writer: &mut OwnedWriteHalf,
    file: Rc<ExportedFile>,
) -> io::Result<Option<Transmission>> {
    let mut flags = [0; 4];
    reader.read_exact(&mut flags).await?;
    let mut negotiated = options::client_flags(flags).ok_or_else(|| malformed("client flags"))?;
    for _ in 0..OPTIONS_MAX {
        let mut header = [0; OPTION_HEADER];
        reader.read_exact(&mut header).await?;
        let header = options::option_header(header).ok_or_else(|| malformed("option"))?;
        let (option, len) = header;
        let mut data = Vec::new();
        (&mut *reader).take(len.into()).read_to_end(&mut data).await?;
        // Reread, so that a new client sees a file that has grown.
        let size = size(&file).await?;
        let offer = Offer {
            name: &file.name,
            size,
            read_only: file.refuses_writes(),
            least_write: file.least_write(),
            since: file.since(),
        };
        match options::respond(option, &data, &offer, &mut negotiated) {
            OptionReply::Continue(bytes) => writer.write_all(&bytes).await?,
            OptionReply::Transmit(bytes) => {
                writer.write_all(&bytes).await?;
                return Ok(Some(Transmission { file, size: Cell::new(size), negotiated }));
            }
            OptionReply::Close(bytes) => {
                writer.write_all(&bytes).await?;
                return Ok(None);
            }
        }
    }
    Err(malformed("handshake: too many options"))
}

/// Runs as a separate task so that a disconnect cannot cancel it: the volume may have started the
/// takeover of a dead host to get the size.
async fn size(file: &Rc<ExportedFile>) -> io::Result<u64> {
    let file = Rc::clone(file);
    let query = task::spawn_local(async move { file.size().await });
    query.await?.map_err(io::Error::other)
}

fn malformed(what: &str) -> io::Error {
    io::Error::new(ErrorKind::InvalidData, format!("malformed {what}"))
}

/// Starts requests until the client disconnects.
async fn start_requests(
    mut reader: BufReader<OwnedReadHalf>,
    socket: &Rc<OwnedFd>,
    transmission: Rc<Transmission>,
    window: &Window,
    replies: mpsc::UnboundedSender<Reply>,
) -> io::Result<()> {
    loop {
        let mut bytes = [0; REQUEST];
        reader.read_exact(&mut bytes).await?;
        let request = Request::decode(bytes).ok_or_else(|| malformed("request"))?;
        if request.is_disconnect() {
            return Ok(());
        }
        let len = request.payload().ok_or_else(|| malformed("payload"))?;
        let permit = window.permit(request.memory()).await;
        let payload = payload(&mut reader, request.at, len).await?;
        if !transmission.file.connections.wait_to_start(socket).await {
            return Err(ErrorKind::ConnectionReset.into());
        }
        let (transmission, replies) = (Rc::clone(&transmission), replies.clone());
        let lost = Rc::clone(&window.lost);
        task::spawn_local(async move {
            let outcome = transmission.outcome(&request, payload);
            let outcome = transmission.file.volume.interruptible(&lost, outcome).await;
            let is_stopped = outcome.as_ref().is_err_and(|it| it.code == Code::Shutdown);
            let structured = transmission.negotiated.structured;
            let buffers = (!is_stopped).then(|| encode(request.cookie, structured, outcome));
            // The connection may be gone.
            drop(replies.send(Reply { buffers, _permit: permit }));
        });
    }
}

/// Reads the payload in the pieces that the volume will write, which avoids another copy.
async fn payload(
    reader: &mut BufReader<OwnedReadHalf>,
    at: u64,
    len: u32,
) -> io::Result<Vec<Buffer>> {
    let mut payload = Vec::new();
    for (_, len) in pieces(at, len) {
        let mut piece = Buffer::unfilled(len);
        reader.read_exact(&mut piece).await?;
        payload.push(piece);
    }
    Ok(payload)
}

impl Transmission {
    async fn outcome(&self, request: &Request, payload: Vec<Buffer>) -> Result<Outcome, Refusal> {
        if request.at.saturating_add(request.len.into()) > self.size.get()
            && let Ok(now) = self.file.size().await
        {
            self.size.set(now.max(self.size.get()));
        }
        let action =
            request.validate(&self.negotiated, self.size.get(), self.file.is_read_only())?;
        let kind = match action {
            Action::Read { .. } => Some(IoKind::Read),
            Action::Write { .. } => Some(IoKind::Write),
            Action::Trim { .. } | Action::Zero { .. } => Some(IoKind::Zero),
            Action::Flush => Some(IoKind::Flush),
            Action::Status { .. } => None,
        };
        if let Some(kind @ (IoKind::Read | IoKind::Write)) = kind {
            let range = request.at..request.at + u64::from(request.len);
            self.file.boot_trace.note(range, matches!(kind, IoKind::Write), boottime);
        }
        let began = std::time::Instant::now();
        let outcome = execute(&self.file, action, payload).await;
        if let Some(kind) = kind {
            self.file.counts.record(kind, began, outcome.is_ok().then_some(request.len.into()));
        }
        outcome.map_err(refusal)
    }
}

async fn execute(
    file: &ExportedFile,
    action: Action,
    payload: Vec<Buffer>,
) -> lunfs_core::Result<Outcome> {
    let is_durable = match action {
        Action::Read { at, len, unfragmented } => {
            let pieces = file.read(at, len).await?;
            return Ok(Outcome::Read { at, pieces, unfragmented });
        }
        Action::Status { at, len, contexts, only_first } => {
            let count_max = if only_first { 1 } else { EXTENTS_MAX };
            let mut statuses = Vec::new();
            for context in contexts.list() {
                let mut extents = match context {
                    Context::Allocation => file.extents(at, len.into(), count_max).await?,
                    Context::Changes => file.changes(at, len.into(), count_max).await?,
                };
                extents.truncate(count_max);
                statuses.push((context, extents));
            }
            return Ok(Outcome::Status(statuses));
        }
        Action::Write { at, is_durable } => {
            file.write(at, payload, false).await?;
            is_durable
        }
        Action::Trim { at, len, is_durable } => {
            file.trim(at, len.into()).await?;
            is_durable
        }
        Action::Zero { at, len, allocate, is_durable } => {
            file.zero(at, len.into(), allocate).await?;
            is_durable
        }
        Action::Flush => true,
    };
    if is_durable {
        file.flush_for_client().await?;
    }
    Ok(Outcome::Done)
}

/// Maps errors of the core to NBD codes, and logs those that concern the operator.
fn refusal(error: Error) -> Refusal {
    if matches!(error.kind, Kind::Corrupt | Kind::Io | Kind::Stale) {
        tracing::error!(event = "operation_failed", kind = ?error.kind, "{error}");
    }
    let code = match error.kind {
        Kind::NoSpace => Code::NoSpace,
        Kind::ReadOnly => Code::NotPermitted,
        Kind::Invalid | Kind::TooLong | Kind::TooLarge => Code::Invalid,
        Kind::Unsupported => Code::Unsupported,
        Kind::Stopped => Code::Shutdown,
        Kind::NotFound
        | Kind::Exists
        | Kind::IsDirectory
        | Kind::NotDirectory
        | Kind::NotEmpty
        | Kind::Busy
        | Kind::Stale
        | Kind::TooManyLinks
        | Kind::NoAttribute
        | Kind::Locked
        | Kind::Incomplete
        | Kind::Absent
        | Kind::NoLocks
        | Kind::Deadlock
        | Kind::Interrupted
        | Kind::Corrupt
        | Kind::Io => Code::Io,
    };
    Refusal { code, why: error.what }
}

/// Sends replies in completion order, batching those that are ready, until the last request ends.
async fn send(
    mut writer: OwnedWriteHalf,
    mut queue: mpsc::UnboundedReceiver<Reply>,
) -> io::Result<()> {
    let mut ready = Vec::new();
    while queue.recv_many(&mut ready, REPLIES_MAX).await > 0 {
        write_all(&mut writer, ready.iter().flat_map(|it| it.buffers.iter().flatten())).await?;
        if ready.iter().any(|reply| reply.buffers.is_none()) {
            return Err(ErrorKind::ConnectionAborted.into());
        }
        ready.clear();
    }
    writer.shutdown().await
}

async fn write_all(
    writer: &mut (impl AsyncWrite + Unpin),
    buffers: impl Iterator<Item = &Buffer>,
) -> io::Result<()> {
    let mut slices: Vec<IoSlice<'_>> = buffers.map(|buffer| IoSlice::new(buffer)).collect();
    let mut rest = &mut slices[..];
    while !rest.is_empty() {
        match writer.write_vectored(rest).await? {
            0 => return Err(ErrorKind::WriteZero.into()),
            written => IoSlice::advance_slices(&mut rest, written),
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// QEMU passed `ESHUTDOWN` on to its guest, which should have waited for the next daemon.
    #[tokio::test]
    async fn a_request_that_finds_the_host_stopped_ends_the_connection_without_a_reply() {
        let (server, mut client) = UnixStream::pair().unwrap();
        let (window, (replies, queue)) = (Window::new(), mpsc::unbounded_channel());
        for buffers in [Some(vec![vec![1].into()]), None] {
            assert!(replies.send(Reply { buffers, _permit: window.permit(0).await }).is_ok());
        }
        let sent = send(server.into_split().1, queue).await;
        assert_eq!(sent.unwrap_err().kind(), ErrorKind::ConnectionAborted);
        let mut received = Vec::new();
        client.read_to_end(&mut received).await.unwrap();
        assert_eq!(received, [1]);
    }
}
