//! One request and its response, as blocking code.

use std::io::{self, BufRead, BufReader, Write};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::time::Duration;

use lunfs_api::{Call, ErrorKind, Request, Response};
use lunfs_rules::advice;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::net::sockopt::{self, Timeout};
use rustix::net::{AddressFamily, SocketAddrUnix, SocketFlags, SocketType, connect, socket_with};
use rustix::process::Pid;

use lunfs_sys::run::{GROUP, control_socket, group_socket};
use lunfs_sys::{HostError, Mount, Result};

/// Timeout of a query.
const QUERY_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a daemon may be silent during long work. Each keepalive restarts it.
pub const SILENCE_TIMEOUT: Duration = Duration::from_secs(120);
/// Timeout for connecting to a daemon whose listen backlog is full.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);

/// Sends a request to the daemon of a mount and waits for the response.
pub fn call<C: Call>(mount: &Mount, call: C) -> Result<C::Reply> {
    let request = call.into_request();
    let response = Connection::open_for(mount, &request)?.request(&request, timeout_for(&request));
    reply_of::<C>(response?)
}

/// Like [`call`], for a request whose connection goes on after the response.
pub fn call_and_stay<C: Call>(mount: &Mount, call: C) -> Result<UnixStream> {
    let request = call.into_request();
    let mut connection = Connection::open(mount)?;
    reply_of::<C>(connection.request(&request, timeout_for(&request))?)?;
    Ok(connection.stream.into_inner())
}

/// Like [`call`], with the caller's own timeout.
pub fn call_within<C: Call>(mount: &Mount, call: C, timeout: Duration) -> Result<C::Reply> {
    let request = call.into_request();
    reply_of::<C>(Connection::open_for(mount, &request)?.request(&request, timeout)?)
}

/// The reply in the response to the request `C`.
pub(crate) fn reply_of<C: Call>(response: Response) -> Result<C::Reply> {
    match response {
        Response::Ok(reply) => serde_json::from_value(reply).map_err(|e| {
            HostError::new(format!("the request succeeded, but its reply is invalid: {e}"))
        }),
        Response::Error(why) | Response::Refused(why) => Err(HostError::of_daemon(why)),
    }
}

/// A connection to the daemon of a mount.
pub(crate) struct Connection {
    stream: BufReader<UnixStream>,
    point: PathBuf,
}

impl Connection {
    pub(crate) fn open(mount: &Mount) -> Result<Connection> {
        let stream = connect_with_timeout(&control_socket(mount.device))
            .map_err(|error| unreachable_server(mount, error))?;
        Connection::over(stream, mount)
    }

    /// Uses the group's socket if root's is closed and the request allows it.
    pub(super) fn open_for(mount: &Mount, request: &Request) -> Result<Connection> {
        let is_denied = |e: &HostError| e.kind() == Some(io::ErrorKind::PermissionDenied);
        match Connection::open(mount) {
            Err(e) if is_denied(&e) && request.is_open_to_group() => {
                Connection::open_as_member(mount)
            }
            opened => opened,
        }
    }

    fn open_as_member(mount: &Mount) -> Result<Connection> {
        let denied = |advice: String| {
            let point = mount.point.display();
            let what = format!("only root may contact the daemon of {point}{advice}");
            HostError::io(what, rustix::io::Errno::ACCESS)
        };
        let stream = connect_with_timeout(&group_socket(mount.device));
        let stream = stream.map_err(|error| match error.kind() {
            io::ErrorKind::PermissionDenied => {
                denied(format!(", and members of the group {GROUP}; join it, or use sudo"))
            }
            io::ErrorKind::NotFound => denied(format!(
                "; use sudo. Members of the group {GROUP} may query volumes that were mounted \
                 by this version while the group existed"
            )),
            _ => unreachable_server(mount, error),
        })?;
        Connection::over(stream, mount)
    }

    fn over(stream: UnixStream, mount: &Mount) -> Result<Connection> {
        // The socket is named by the device number, which another mount may have reused by now.
        if !mount.is_mounted()? {
            return Err(HostError::new(format!("{} was just unmounted", mount.point.display())));
        }
        Ok(Connection { stream: BufReader::new(stream), point: mount.point.clone() })
    }

    /// The pid of the listening process.
    pub(crate) fn server(&self) -> Result<Pid> {
        let peer = sockopt::socket_peercred(self.stream.get_ref());
        peer.map(|peer| peer.pid).map_err(|e| HostError::io(self.error_context(), e))
    }

    /// Fails unless the listener still holds the other end, or has it in its backlog.
    pub(crate) fn ensure_open(&self) -> Result<()> {
        let mut polled = [PollFd::new(self.stream.get_ref(), PollFlags::empty())];
        match poll(&mut polled, Some(&Timespec::default())) {
            Ok(0) => Ok(()),
            Ok(_) => Err(HostError::new(format!("{}: it exited", self.error_context()))),
            Err(e) => Err(HostError::io(self.error_context(), e)),
        }
    }

    /// Sends a request and waits for the response.
    pub(crate) fn request(&mut self, request: &Request, timeout: Duration) -> Result<Response> {
        let sent = self.stream.get_mut().write_all(&request.encode());
        match sent {
            // A daemon with too many clients has sent the reason before it closed the connection.
            Err(e) if e.kind() != io::ErrorKind::BrokenPipe => {
                Err(HostError::io(self.error_context(), e))
            }
            _ => self.receive(timeout),
        }
    }

    /// Waits for the response. May be called again after a timeout.
    pub(crate) fn receive(&mut self, timeout: Duration) -> Result<Response> {
        let mut line = String::new();
        let read = self
            .stream
            .get_mut()
            .set_read_timeout(Some(timeout))
            .and_then(|()| self.stream.read_line(&mut line));
        match read {
            // Keepalives at most.
            Ok(_) if line.trim().is_empty() => {
                Err(HostError::new(format!("{}: it exited", self.error_context())))
            }
            Ok(_) => match Response::decode(&line) {
                Ok(Response::Error(why)) if why.kind == ErrorKind::UnknownRequest => {
                    let point = self.point.display();
                    let restart = advice!("lunfs restart {}", point);
                    let why = format!("the daemon of {point} is too old: run {restart}");
                    Ok(Response::error(ErrorKind::UnknownRequest, why))
                }
                Ok(response) => Ok(response),
                Err(e) => Err(HostError::new(format!("{}: {e}", self.error_context()))),
            },
            Err(e) if e.kind() == io::ErrorKind::WouldBlock => {
                let (point, seconds) = (self.point.display(), timeout.as_secs_f32());
                Err(HostError::timeout(format!(
                    "the daemon of {point} has not responded for {seconds} s; its log shows what \
                     it waits for, and {force} ends it",
                    force = advice!("lunfs unmount --force {}", point)
                )))
            }
            Err(e) => Err(HostError::io(self.error_context(), e)),
        }
    }

    fn error_context(&self) -> String {
        format!("no valid response from the daemon of {}", self.point.display())
    }
}

/// A stopped process accepts no connections, and connect(2) blocks once its backlog is full.
fn connect_with_timeout(socket: &Path) -> io::Result<UnixStream> {
    let caller = socket_with(AddressFamily::UNIX, SocketType::STREAM, SocketFlags::CLOEXEC, None)?;
    sockopt::set_socket_timeout(&caller, Timeout::Send, Some(CONNECT_TIMEOUT))?;
    connect(&caller, &SocketAddrUnix::new(socket)?)?;
    Ok(UnixStream::from(caller))
}

fn unreachable_server(mount: &Mount, error: io::Error) -> HostError {
    let point = mount.point.display();
    let what = match error.kind() {
        io::ErrorKind::PermissionDenied => {
            format!("only root may contact the daemon of {point} for this; run this as root (sudo)")
        }
        io::ErrorKind::WouldBlock => {
            return HostError::timeout(format!(
                "the daemon of {point} accepts no connections; {force} ends it",
                force = advice!("lunfs unmount --force {}", point)
            ));
        }
        _ => format!(
            "cannot reach the daemon of {point}; if it is dead, {unmount} removes the mount, \
             otherwise {force} does",
            unmount = advice!("lunfs unmount {}", point),
            force = advice!("lunfs unmount --force {}", point)
        ),
    };
    HostError::io(what, error)
}

fn timeout_for(request: &Request) -> Duration {
    match request {
        Request::Unmount { deadline_ms, .. } => {
            SILENCE_TIMEOUT + Duration::from_millis(*deadline_ms)
        }
        Request::Export { .. } | Request::Unexport { .. } => QUERY_TIMEOUT,
        request if request.may_take_long() => SILENCE_TIMEOUT,
        _ => QUERY_TIMEOUT,
    }
}
