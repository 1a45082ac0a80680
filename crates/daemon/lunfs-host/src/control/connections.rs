//! The connections of the control socket: each carries one request and its response.

use std::io;
use std::path::Path;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use lunfs_api::reply::Done;
use lunfs_api::{Dialect, ErrorKind, Failure, Request, Response, request};
use lunfs_sys::{HostError, Result};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::task;

use super::keepalive;
use super::server::Server;
use crate::sys::socket::{Bound, Owner, Socket};

/// Longest request line.
const REQUEST_MAX: u64 = 2 << 20;
/// Timeout for reading a request, and for writing its response.
const IO_TIMEOUT: Duration = Duration::from_secs(10);
/// Concurrent connections. Further clients get an error.
const CALLERS_MAX: usize = 64;

/// A listening socket. It is unlinked on drop unless another mount has taken over its name: the
/// kernel reuses the device number right after the unmount.
pub(super) struct Listening {
    pub socket: Socket,
    pub accepting: task::JoinHandle<()>,
}

impl Drop for Listening {
    fn drop(&mut self) {
        self.accepting.abort();
        if let Err(e) = self.socket.name.remove() {
            let path = self.socket.name.path().display();
            tracing::warn!(event = "control", "cannot remove {path}: {e}");
        }
    }
}

pub(super) fn listen(path: &Path) -> Result<Socket> {
    let bound = Bound::replacing(path).and_then(Bound::listen);
    bound.map_err(|e| HostError::io(format!("cannot listen on {}", path.display()), e))
}

pub(super) async fn accept(listener: Rc<UnixListener>, server: Rc<Server>) {
    let permits = Arc::new(Semaphore::new(CALLERS_MAX));
    loop {
        let stream = accept_one(&listener).await;
        match Arc::clone(&permits).try_acquire_owned() {
            Ok(permit) => serve(stream, permit, Rc::clone(&server)),
            Err(_) => {
                let why = format!("{CALLERS_MAX} clients are connected; try again in a moment");
                reject(&stream, &why);
            }
        }
    }
}

pub(super) async fn accept_one(listener: &UnixListener) -> UnixStream {
    loop {
        match listener.accept().await {
            Ok((stream, _)) => return stream,
            Err(e) => {
                // EMFILE, for example, which is likely to be transient.
                tracing::warn!(event = "control", "cannot accept a connection: {e}");
                tokio::time::sleep(Duration::from_secs(1)).await;
            }
        }
    }
}

fn serve(stream: UnixStream, permit: OwnedSemaphorePermit, server: Rc<Server>) {
    task::spawn_local(async move {
        let _permit = permit;
        if let Err(e) = serve_connection(stream, &server).await {
            tracing::debug!(event = "control", "a client disconnected: {e}");
        }
    });
}

/// A new socket buffers a short line without blocking. Otherwise the client just sees EOF.
pub(super) fn reject(stream: &UnixStream, why: &str) {
    let reply = Response::error(ErrorKind::Failed, why).encode();
    // Not through tokio, which does not know yet that the socket is writable.
    if let Err(e) = rustix::io::write(stream, &reply) {
        tracing::debug!(event = "control", "cannot notify a rejected client: {e}");
    }
}

async fn serve_connection(mut stream: UnixStream, server: &Server) -> io::Result<()> {
    let caller = stream.peer_cred()?;
    let owner = Owner { uid: caller.uid(), gid: caller.gid() };
    let (request, dialect) = read_request(&mut stream).await?;
    let (response, _sent) = match request {
        Ok(Request::Hold { path, snapshot, scratch, accepts_damage }) if !server.is_read_only() => {
            let pid = caller.pid().unwrap_or(0).unsigned_abs();
            let work = server.hold(&path, snapshot, scratch, accepts_damage, pid);
            match keepalive::during(&stream, dialect, || server.heartbeats(), work).await {
                Ok(hold) => {
                    let (server, done) = (server.shared(), Response::ok::<request::Hold>(&Done));
                    let sent = write_response(&mut stream, done).await;
                    // In a task, since it must not keep other callers out.
                    task::spawn_local(async move { server.serve_hold(stream, hold).await });
                    return sent;
                }
                Err(error) => (Response::Error(error.0), None),
            }
        }
        Ok(mut request) => {
            if let Request::StartTransfer { pid, .. } | Request::StartImport { pid, .. } =
                &mut request
            {
                // The caller may be in another PID namespace.
                *pid = caller.pid().unwrap_or(0);
            }
            let work = server.dispatch(request, owner);
            keepalive::during(&stream, dialect, || server.heartbeats(), work).await
        }
        Err(invalid) => (Response::Error(invalid), None),
    };
    write_response(&mut stream, response).await
}

/// The request or why it is invalid, and the form of response that the client understands.
pub(super) async fn read_request(
    stream: &mut UnixStream,
) -> io::Result<(Result<Request, Failure>, Dialect)> {
    let mut line = String::new();
    let mut reader = BufReader::new(stream.take(REQUEST_MAX));
    tokio::time::timeout(IO_TIMEOUT, reader.read_line(&mut line)).await??;
    Ok(Request::decode(&line))
}

pub(super) async fn write_response(stream: &mut UnixStream, response: Response) -> io::Result<()> {
    // A client that never reads must not hold the response forever.
    tokio::time::timeout(IO_TIMEOUT, stream.write_all(&response.encode())).await?
}
