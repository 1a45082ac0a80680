//! The control client: blocking code for command-line tools.

use std::fs;
use std::io::{self, BufRead, BufReader, Write};
use std::os::unix::fs::MetadataExt as _;
use std::os::unix::net::UnixStream;
use std::path::{Component, Path, PathBuf};
use std::time::Duration;

use lunfs_api::{Call, Request, Response};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::net::sockopt::{self, Timeout};
use rustix::net::{AddressFamily, SocketAddrUnix, SocketFlags, SocketType, connect, socket_with};
use rustix::process::Pid;

use super::{GROUP, group, socket_path};
use crate::error::{HostError, Result};
use crate::sys::mount_table::FILE_SYSTEM;
use crate::sys::mount_table::{Mount, mount_of, mounted_at, mounts};
use crate::sys::trusted_path;

/// Timeout of a query, and of a path lookup.
const QUERY_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a daemon may be silent during long work. Each keepalive restarts it.
pub const SILENCE_TIMEOUT: Duration = Duration::from_secs(120);
/// Timeout for connecting to a daemon whose listen backlog is full.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// Most symbolic links followed from a path to a mount point.
const LINKS_MAX: usize = 8;

/// Sends a request to the daemon of a mount and waits for the response.
pub fn call<C: Call>(mount: &Mount, call: C) -> Result<C::Reply> {
    let request = call.into_request();
    let response = Connection::open_for(mount, &request)?.request(&request, timeout_for(&request));
    reply_of::<C>(response?)
}

/// Like [`call`], for a request whose connection goes on after the response.
pub fn call_and_stay<C: Call>(mount: &Mount, call: C) -> Result<UnixStream> {
    let (request, mut connection) = (call.into_request(), Connection::open(mount)?);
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

/// The lunfs mount at `path`, or the one that contains it.
pub fn find_mount(path: &Path) -> Result<Mount> {
    with_timeout(path, |path| {
        let mount = mount_at_blocking(path)?
            .map_or_else(|| containing_mount(path), |mount| Ok(Some(mount)))?;
        if let Some(mount) = mount {
            return Ok(mount);
        }
        let (name, shown) = (canonical(path)?, path.display());
        if let Some(mount) = mount_of(&name)?.filter(|mount| mount.kind == FILE_SYSTEM) {
            return Ok(mount);
        }
        Err(HostError::new(match mount_points_of(&name)? {
            points if points.is_empty() => format!("{shown} is not on a mounted lunfs volume"),
            points => {
                format!("{shown} is mounted at {}; name such a mount point", points.join(", "))
            }
        }))
    })
}

/// The lunfs mount that contains `path`, determined lexically. The mount is not accessed: a process
/// that waits for a hung daemon may be unkillable.
pub fn containing_mount(path: &Path) -> Result<Option<Mount>> {
    let name = std::path::absolute(path)
        .map_err(|e| HostError::io(format!("cannot resolve {}", path.display()), e))?;
    if name.components().any(|part| part == Component::ParentDir) {
        return Ok(None);
    }
    Ok(mount_of(&name)?.filter(|mount| mount.kind == FILE_SYSTEM))
}

/// The mount that contains a file, and the file's path from the root of the volume. Symbolic links
/// are resolved.
pub fn file_on_mount(path: &Path) -> Result<(Mount, PathBuf)> {
    resolved_on_mount(path, canonical)
}

/// Like [`file_on_mount`], for a file that will be modified: a user's link to another user's file
/// is refused. The daemon follows no links, so a link created later cannot redirect the request.
pub fn file_to_change(path: &Path) -> Result<(Mount, PathBuf)> {
    resolved_on_mount(path, |path| Ok(trusted_path::resolve(path)?))
}

fn resolved_on_mount(
    path: &Path,
    resolve: fn(&Path) -> Result<PathBuf>,
) -> Result<(Mount, PathBuf)> {
    with_timeout(path, move |path| {
        let not_mounted =
            || HostError::new(format!("{} is not on a mounted lunfs volume", path.display()));
        let name = resolve(path).or_else(|missing| {
            if missing.kind().is_none() {
                return Err(missing);
            }
            // The volume may simply not be mounted; do not report the file as missing then.
            let parent = path.parent().and_then(|dir| fs::canonicalize(dir).ok());
            match containing_mount(&parent.unwrap_or_else(|| path.to_owned()))? {
                Some(_) => Err(missing),
                None => Err(not_mounted()),
            }
        })?;
        let mount = containing_mount(&name)?.ok_or_else(not_mounted)?;
        // Another host may have renamed the working directory: the kernel keeps its old name.
        let file = |path| fs::metadata(path).map(|metadata| (metadata.dev(), metadata.ino())).ok();
        if file(path) != file(&name) {
            fs::metadata(path).map_err(|e| HostError::io(path.display().to_string(), e))?;
            return Err(HostError::new(format!(
                "{} and {} differ: a directory was renamed; nothing was done: give the absolute \
                 path",
                name.display(),
                path.display()
            )));
        }
        let inside = name.strip_prefix(&mount.point).unwrap_or(&name);
        let path = mount.root.join(inside);
        Ok((mount, path))
    })
}

/// All lunfs mounts in this namespace, one per file system: the oldest of its root, if any.
pub fn lunfs_mounts() -> Result<Vec<Mount>> {
    let mut found: Vec<Mount> = Vec::new();
    let is_whole = |mount: &Mount| mount.root == Path::new("/");
    for mount in mounts()?.into_iter().filter(|mount| mount.kind == FILE_SYSTEM) {
        match found.iter_mut().find(|other| other.device == mount.device) {
            Some(other) if is_whole(&mount) && !is_whole(other) => *other = mount,
            Some(_) => {}
            None => found.push(mount),
        }
    }
    Ok(found)
}

/// The lunfs mounts whose source is `path`.
pub fn mounts_from(path: &Path) -> Result<Vec<Mount>> {
    with_timeout(path, |path| mounts_with_source(&canonical(path)?))
}

fn mounts_with_source(source: &Path) -> Result<Vec<Mount>> {
    let mut mounts = mounts()?;
    mounts.retain(|mount| mount.kind == FILE_SYSTEM && mount.source_path() == source);
    Ok(mounts)
}

fn mount_points_of(source: &Path) -> Result<Vec<String>> {
    Ok(mounts_with_source(source)?.iter().map(|mount| mount.point.display().to_string()).collect())
}

fn canonical(path: &Path) -> Result<PathBuf> {
    let cannot_find = |e| HostError::io(format!("cannot find {}", path.display()), e);
    fs::canonicalize(path).map_err(cannot_find)
}

/// Runs a path lookup with a timeout. If the path is on a hung mount, the thread stays blocked
/// until the process exits.
fn with_timeout<T: Send + 'static>(
    path: &Path,
    lookup: impl FnOnce(&Path) -> Result<T> + Send + 'static,
) -> Result<T> {
    let (sender, receiver) = std::sync::mpsc::channel();
    let owned = path.to_owned();
    std::thread::spawn(move || sender.send(lookup(&owned)));
    receiver.recv_timeout(QUERY_TIMEOUT).unwrap_or_else(|_| {
        Err(HostError::timeout(format!(
            "the mount of {} has not responded for {} s; if it is lunfs, its log shows what \
             it waits for, and `lunfs unmount --force` of its mount point ends it",
            path.display(),
            QUERY_TIMEOUT.as_secs()
        )))
    })
}

/// The lunfs mount at exactly `path`, taken from the mount table: accessing the mount point fails
/// if the daemon is dead, and blocks if it hangs.
pub fn mount_at(path: &Path) -> Result<Option<Mount>> {
    with_timeout(path, mount_at_blocking)
}

fn mount_at_blocking(path: &Path) -> Result<Option<Mount>> {
    let mut name = std::path::absolute(path)
        .map_err(|e| HostError::io(format!("cannot resolve {}", path.display()), e))?;
    for _ in 0..LINKS_MAX {
        if let Some(parent) = containing_mount(&name)? {
            return Ok((parent.point == name).then_some(parent));
        }
        let names = [Some(name.clone()), with_resolved_parent(&name)];
        for name in names.iter().flatten() {
            if let Some(mount) = mounted_at(name)?.filter(|mount| mount.kind == FILE_SYSTEM) {
                return Ok(Some(mount));
            }
        }
        // The path is not on a lunfs mount, so this calls no daemon.
        let Ok(target) = fs::read_link(&name) else { return Ok(None) };
        name = name.parent().unwrap_or(Path::new("/")).join(target);
    }
    Ok(None)
}

/// The lunfs mounts at or above `point`, which must be absolute and free of links.
pub fn enclosing_mounts(point: &Path) -> Result<Vec<Mount>> {
    let mut mounts = mounts()?;
    mounts.retain(|mount| mount.kind == FILE_SYSTEM && point.starts_with(&mount.point));
    Ok(mounts)
}

/// Resolves links in the parent directory without accessing the last component.
fn with_resolved_parent(absolute: &Path) -> Option<PathBuf> {
    Some(fs::canonicalize(absolute.parent()?).ok()?.join(absolute.file_name()?))
}

/// A connection to the daemon of a mount.
pub(crate) struct Connection {
    stream: BufReader<UnixStream>,
    point: PathBuf,
}

impl Connection {
    pub(crate) fn open(mount: &Mount) -> Result<Connection> {
        let stream = connect_with_timeout(&socket_path(mount.device))
            .map_err(|error| unreachable_server(mount, error))?;
        Connection::over(stream, mount)
    }

    /// Uses the group's socket if root's is closed and the request allows it.
    pub(super) fn open_for(mount: &Mount, request: &Request) -> Result<Connection> {
        let is_denied = |e: &HostError| e.kind() == Some(io::ErrorKind::PermissionDenied);
        match Connection::open(mount) {
            Err(e) if is_denied(&e) && group::is_open_to_group(request) => {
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
        let stream = connect_with_timeout(&group::socket_path(mount.device));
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
            Ok(_) => Response::decode(&line)
                .map_err(|e| HostError::new(format!("{}: {e}", self.error_context()))),
            Err(e) if e.kind() == io::ErrorKind::WouldBlock => {
                let (point, seconds) = (self.point.display(), timeout.as_secs_f32());
                Err(HostError::timeout(format!(
                    "the daemon of {point} has not responded for {seconds} s; its log \
                     shows what it waits for, and `lunfs unmount --force {point}` ends it"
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
                "the daemon of {point} accepts no connections; `lunfs unmount --force \
                 {point}` ends it"
            ));
        }
        _ => format!(
            "cannot reach the daemon of {point}; if it is dead, `lunfs unmount {point}` \
             removes the mount, otherwise `lunfs unmount --force {point}` does"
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
