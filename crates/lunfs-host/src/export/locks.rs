//! Acquires the image locks of exports, and names conflicting holders.

use std::fs;
use std::time::{Duration, Instant};

use lunfs_core::range_lock::{ImageUse, writable_export};
use lunfs_core::{Error, FileId, Kind, Result, Volume};
use lunfs_format::RangeLock;

/// How long the locks of an exited process may linger, and the retry interval.
const CLOSE_MAX: Duration = Duration::from_secs(1);
const CLOSE_PAUSE: Duration = Duration::from_millis(20);
/// Processes named in one message.
const NAMED_MAX: usize = 4;

/// How an export of this process uses an image.
pub fn image_use(export: u64, writes: bool, shared: bool) -> ImageUse {
    ImageUse { export, pid: std::process::id(), writes, shared, is_writer_lock: false }
}

/// Names the daemons that export a file for writing, except this host's exports in `own`.
pub async fn other_writable_exports(
    volume: &Volume,
    file: FileId,
    own: &[Option<u64>],
) -> Option<String> {
    let mut locks = volume.file_locks.range_locks(file).await.ok()?;
    locks.retain(|lock| {
        let number = writable_export(lock);
        number.is_some() && !(lock.lock_owner.host == volume.me() && own.contains(&number))
    });
    if locks.is_empty() { None } else { Some(holders(volume, &locks).await) }
}

/// Locks an image for an export, until `unlock_image`.
pub async fn lock(volume: &Volume, file: FileId, using: &ImageUse) -> Result<()> {
    let began = Instant::now();
    loop {
        let others = volume.file_locks.lock_image(file, using).await?;
        if others.is_empty() {
            return Ok(());
        }
        if began.elapsed() > CLOSE_MAX {
            let why = format!(
                "the file is locked by {}; nothing was done. Two processes that write to one disk \
                 destroy it: stop the other one, or use --shared if both support sharing",
                holders(volume, &others).await
            );
            return Err(Error::new(Kind::Locked, why));
        }
        tokio::time::sleep(CLOSE_PAUSE).await;
    }
}

/// Names the holders of these locks by process and, if remote, by host.
pub async fn holders(volume: &Volume, locks: &[RangeLock]) -> String {
    // Falls back to slot numbers if the host names cannot be read.
    let hosts = volume.hosts().await.unwrap_or_default();
    let mut names: Vec<String> = Vec::new();
    for lock in locks {
        let process = match lock.pid {
            0 => "a process".to_owned(),
            pid => format!("process {pid}"),
        };
        let host = lock.lock_owner.host;
        let name = if host == volume.me() {
            let name = fs::read_to_string(format!("/proc/{}/comm", lock.pid)).unwrap_or_default();
            match name.trim_end() {
                "" => process,
                name => format!("{process} ({name:?})"),
            }
        } else {
            let heartbeat =
                hosts.iter().find(|it| it.slot == host.slot).and_then(|it| it.heartbeat.as_ref());
            match heartbeat {
                Some(heartbeat) => format!("{process} on host {:?}", heartbeat.name),
                None => format!("{process} on the host in slot {}", host.slot),
            }
        };
        if !names.contains(&name) {
            names.push(name);
        }
    }
    if names.len() > NAMED_MAX {
        let more = names.len() - NAMED_MAX;
        names.truncate(NAMED_MAX);
        names.push(format!("{more} more"));
    }
    names.join(", ")
}
