//! The sockets and mounts of exports: creating and removing them, and a client's first byte.

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use lunfs_sys::mount_table::mount_of;
use lunfs_sys::{HostError, Result};
use rustix::net::{RecvFlags, recv};
use tokio::io::Interest;
use tokio::net::UnixStream;
use tokio::task;

use super::nbd;
use super::one_file::{FileMount, MountName};
use super::registry::Protocol;
use crate::sys::socket::{Bound, Owner, Socket, SocketName};

/// Timeouts for creating and unlinking a socket.
const BIND_MAX: Duration = Duration::from_secs(5);
pub const REMOVE_MAX: Duration = Duration::from_secs(1);

/// Timeout for a client's first byte.
const SILENCE_MAX: Duration = Duration::from_secs(60);

/// Where clients find an export.
#[derive(Clone)]
pub enum Name {
    Socket(SocketName),
    File(MountName),
}

impl Name {
    pub fn path(&self) -> &Path {
        match self {
            Name::Socket(name) => name.path(),
            Name::File(name) => &name.path,
        }
    }

    /// Whether the path no longer leads to the export. Blocks if its file system hangs.
    pub fn is_lost(&self) -> bool {
        match self {
            Name::Socket(name) => name.is_lost(),
            Name::File(name) => name.is_lost(),
        }
    }

    fn remove(&self) -> io::Result<()> {
        match self {
            Name::Socket(name) => name.remove(),
            Name::File(name) => name.remove(),
        }
    }
}

/// Unlinks sockets on a separate thread, for the same reason as `bind`.
pub async fn remove(names: Vec<Name>) {
    let removing = task::spawn_blocking(move || remove_now(names));
    if tokio::time::timeout(REMOVE_MAX, removing).await.is_err() {
        tracing::warn!(event = "export", "cannot remove a socket: its file system hangs");
    }
}

/// Unlinks sockets on the calling thread.
pub fn remove_now(names: Vec<Name>) {
    for name in names {
        if let Err(e) = name.remove() {
            tracing::warn!(event = "export", "cannot remove {}: {e}", name.path().display());
        }
    }
}

/// Binds on a separate thread, because the directory's file system may hang.
pub async fn bind(path: PathBuf, owner: Owner, mode: u32) -> Result<Socket> {
    let label = path.display().to_string();
    let failed = |e| bind_error(&label, e);
    ensure_not_on_lunfs(&path)?;
    let binding = task::spawn_blocking(move || Bound::at_user_path(&path, owner)?.with_mode(mode));
    let bound = tokio::time::timeout(BIND_MAX, binding).await.map_err(io::Error::from);
    let bound = bound.and_then(|bound| bound.map_err(io::Error::other)?);
    bound.and_then(Bound::listen).map_err(failed)
}

/// Mounts a file export of the volume at `source`, on a separate thread too.
pub async fn mount(path: PathBuf, source: PathBuf, forwards_locks: bool) -> Result<FileMount> {
    let label = path.display().to_string();
    ensure_not_on_lunfs(&path)?;
    let mounting = task::spawn_blocking(move || FileMount::create(path, &source, forwards_locks));
    let mounted = tokio::time::timeout(BIND_MAX, mounting).await.map_err(io::Error::from);
    mounted.and_then(|it| it.map_err(io::Error::other)?).map_err(|error| match error.kind() {
        io::ErrorKind::AlreadyExists => HostError::new(format!(
            "{label} is there already; nothing was done: choose another path, or remove it"
        )),
        io::ErrorKind::TimedOut => HostError::new(format!(
            "{label} does not respond; if it is the export of a dead daemon, mount its volume \
             again, or end it with `lunfs unexport --force`"
        )),
        _ => HostError::io(format!("cannot mount at {label}"), error),
    })
}

fn bind_error(label: &str, error: io::Error) -> HostError {
    let what = match error.kind() {
        io::ErrorKind::AlreadyExists => {
            return HostError::new(format!(
                "{label} is there already and is not a stale socket; nothing was \
                 done: choose another path, or remove it"
            ));
        }
        _ => format!("cannot listen on {label}"),
    };
    HostError::io(what, error)
}

/// A socket on a mount that this daemon serves would deadlock it.
fn ensure_not_on_lunfs(path: &Path) -> Result<()> {
    let label = path.display();
    if !path.is_absolute() {
        return Err(HostError::new(format!("{label} is not an absolute path")));
    }
    match mount_of(path)? {
        Some(mount) if mount.is_volume() => Err(HostError::new(format!(
            "{label} lies on a lunfs mount, which cannot hold export sockets: use a path such as \
             /run"
        ))),
        _ => Ok(()),
    }
}

/// Waits for the client's first byte; `false` if it disconnects first. Merely probing the socket
/// must not acquire the disk from another host.
pub async fn wait_for_first_byte(stream: &mut UnixStream, protocol: Protocol) -> io::Result<bool> {
    if protocol == Protocol::Nbd {
        nbd::greet(stream).await?;
    }
    let peek = || {
        let (_, len) = recv(&*stream, &mut [0; 1], RecvFlags::PEEK)?;
        Ok(len > 0)
    };
    tokio::time::timeout(SILENCE_MAX, stream.async_io(Interest::READABLE, peek)).await?
}
