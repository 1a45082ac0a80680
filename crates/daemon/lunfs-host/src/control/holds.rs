//! Keeps a snapshot, and so its disk, for a command that reads it. The hold lasts as long as the
//! command's connection, so that a killed command leaves neither a lock nor a file.

use std::io;
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use lunfs_api::source::{Answer, Ask};
use lunfs_api::transfer::Scratch;
use lunfs_core::range_lock::{ImagePart, ImageUse};
use lunfs_core::{DiskVersion, FileId, Interrupt, Kind, Result};
use lunfs_rules::disk_state::Operation;
use lunfs_rules::limits::PIECE;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::UnixStream;

use super::error::Outcome;
use super::server::Server;
use crate::export::{image_use, next_number};
use crate::sys::socket::Owner;

/// How long the request of a dead command may still take to create its snapshot.
const CREATION_LAG: Duration = Duration::from_secs(1);

/// A held snapshot.
pub(super) struct Hold {
    disk: FileId,
    snapshot: String,
    /// The owner of its lock.
    number: u64,
    is_temporary: bool,
    /// The directory and the name of its clone.
    clone: Option<(FileId, Vec<u8>)>,
}

impl Server {
    /// Begins a hold for the process `pid`. `serve_hold` must follow.
    pub(super) async fn hold(
        &self,
        path: &str,
        snapshot: String,
        scratch: Option<Scratch>,
        accepts_damage: bool,
        pid: u32,
    ) -> Outcome<Hold> {
        let (disk, number) = (self.find_disk(path).await?.id, next_number());
        if !accepts_damage {
            self.admit_data(path, disk, Operation::ReadSnapshot, Some(&snapshot)).await?;
        }
        let part = ImagePart::snapshot(snapshot.as_bytes());
        let using = ImageUse { part, pid, ..image_use(number, false, false) };
        let is_temporary = scratch == Some(Scratch::Snapshot);
        let mut hold = Hold { disk, snapshot, number, is_temporary, clone: None };
        let begin = async {
            self.volume.file_locks.lock_image(disk, &using).await?;
            if let Some(Scratch::Clone(clone)) = &scratch {
                let (dir, name) = self.new_name(clone).await?;
                let new = Self::new_disk(&dir, Owner { uid: 0, gid: 0 });
                let from = DiskVersion { disk, snapshot: Some(hold.snapshot.as_bytes()) };
                self.volume.disks.clone_disk(from, dir.id, &name, new).await?;
                hold.clone = Some((dir.id, name));
            }
            Ok(())
        };
        if let Err(error) = begin.await {
            self.volume.file_locks.unlock_image(disk, number).await;
            return Err(self.with_context(path, error).into());
        }
        Ok(hold)
    }

    /// Serves the connection of a hold, and then ends both.
    pub(super) async fn serve_hold(&self, mut stream: UnixStream, hold: Hold) {
        let has_died = self.serve_reads(&mut stream, &hold).await.is_err();
        self.volume.file_locks.unlock_image(hold.disk, hold.number).await;
        if has_died && let Err(e) = self.remove_scratch(&hold).await {
            tracing::debug!(event = "control", "nothing of a dead command was removed: {e}");
        }
    }

    async fn serve_reads(&self, stream: &mut UnixStream, hold: &Hold) -> io::Result<()> {
        loop {
            let mut bytes = [0; 16];
            stream.read_exact(&mut bytes).await?;
            let Ask { tag, at: Some(at) } = Ask::decode(bytes) else { return Ok(()) };
            let (name, interrupt) = (hold.snapshot.as_bytes(), Rc::new(Interrupt::of_sources()));
            let read =
                self.volume.disks.read_snapshot(hold.disk, name, at, tag.min(PIECE) as usize);
            let mut read = pin!(self.volume.interruptible(&interrupt, read));
            let piece = tokio::select! {
                piece = &mut read => piece,
                // The command has given up, perhaps because the disk's source has failed.
                _ = stream.read_u8() => {
                    interrupt.raise();
                    drop(read.await);
                    return Err(io::ErrorKind::Interrupted.into());
                }
            };
            let (has_failed, bytes) = (piece.is_err(), piece.unwrap_or_else(|e| e.what.into()));
            let head = Answer { tag, has_failed, len: bytes.len() as u64, ..Answer::default() };
            stream.write_all(&head.encode()).await?;
            stream.write_all(&bytes).await?;
        }
    }

    async fn remove_scratch(&self, hold: &Hold) -> Result<()> {
        if let Some((dir, name)) = &hold.clone {
            self.volume.dirs.delete_partial_disk(*dir, name).await?;
        }
        if hold.is_temporary {
            let delete = || self.volume.disks.delete_snapshot(hold.disk, hold.snapshot.as_bytes());
            if delete().await.is_err_and(|e| matches!(e.kind, Kind::NotFound | Kind::Busy)) {
                tokio::time::sleep(CREATION_LAG).await;
                delete().await?;
            }
            self.sync_disk(hold.disk).await?;
        }
        Ok(())
    }
}
