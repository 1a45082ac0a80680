//! The socket through which a daemon passes connections to the daemon of another volume.
//!
//! The source sends `Keep` for each, and then `Ready`. The target answers each with `Forget`, once
//! its own keeper has it.

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use lunfs_sys::random_bytes;
use lunfs_sys::text::hex;
use rustix::net::{SocketFlags, accept_with};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::time::timeout;

use super::link::{connect_to, listen_at, register};
use super::{Keeper, Message, Record, receive, send};

/// How long either side waits for the other.
const WAIT_MAX: Duration = Duration::from_secs(60);

/// A socket that only root can reach, and that accepts one daemon.
pub struct Offer {
    pub path: PathBuf,
    listener: AsyncFd<OwnedFd>,
}

/// The other daemon.
pub struct Peer(AsyncFd<OwnedFd>);

impl Offer {
    pub fn beside(keeper: &Keeper) -> io::Result<Offer> {
        let path = keeper.path.with_file_name(format!("{}.offer", hex(&random_bytes::<8>())));
        Ok(Offer { listener: register(listen_at(&path)?)?, path })
    }

    pub async fn accept(self) -> io::Result<Peer> {
        let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
        let accepting =
            self.listener.async_io(Interest::READABLE, |it| Ok(accept_with(it, flags)?));
        register(timeout(WAIT_MAX, accepting).await??).map(Peer)
    }
}

impl Drop for Offer {
    fn drop(&mut self) {
        drop(fs::remove_file(&self.path));
    }
}

impl Peer {
    pub fn at(offer: &Path) -> io::Result<Peer> {
        register(connect_to(offer)?).map(Peer)
    }

    /// Sends a connection, and returns once the target has confirmed it.
    pub async fn give(&self, record: Record, fuse: &File) -> io::Result<()> {
        let id = record.id;
        self.send(&Message::Keep(record), Some(fuse)).await?;
        match self.receive().await? {
            (Message::Forget(confirmed), _) if confirmed == id => Ok(()),
            _ => Err(ErrorKind::InvalidData.into()),
        }
    }

    pub async fn finish(self) -> io::Result<()> {
        self.send(&Message::Ready { pid: std::process::id().cast_signed() }, None).await
    }

    /// `None` after the last one.
    pub async fn take(&self) -> io::Result<Option<(Record, Arc<File>)>> {
        match self.receive().await? {
            (Message::Keep(record), Some(fuse)) => Ok(Some((record, Arc::new(fuse)))),
            (Message::Ready { .. }, _) => Ok(None),
            _ => Err(ErrorKind::InvalidData.into()),
        }
    }

    pub async fn confirm(&self, id: u64) -> io::Result<()> {
        self.send(&Message::Forget(id), None).await
    }

    async fn send(&self, message: &Message, file: Option<&File>) -> io::Result<()> {
        timeout(WAIT_MAX, self.0.async_io(Interest::WRITABLE, |it| send(it, message, file))).await?
    }

    async fn receive(&self) -> io::Result<(Message, Option<File>)> {
        timeout(WAIT_MAX, self.0.async_io(Interest::READABLE, |it| receive(it))).await?
    }
}
