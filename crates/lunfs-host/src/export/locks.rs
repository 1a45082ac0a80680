//! Image locks of exports: taking them, and naming who is in the way.

use std::fs;
use std::time::{Duration, Instant};

use lunfs_core::range_lock::ImageUse;
use lunfs_core::{Error, FileId, Kind, Result, Volume};
use lunfs_format::RangeLock;

/// How long a program that has ended may seem to have its locks, and a pause between two looks.
const CLOSE_MAX: Duration = Duration::from_secs(1);
const CLOSE_PAUSE: Duration = Duration::from_millis(20);
/// Programs that one message names.
const NAMED_MAX: usize = 4;

/// Locks an image for an export, until `unlock_image`.
pub async fn lock(volume: &Volume, file: FileId, using: &ImageUse) -> Result<()> {
    let began = Instant::now();
    loop {
        let others = volume.lock_image(file, using).await?;
        if others.is_empty() {
            return Ok(());
        }
        if began.elapsed() > CLOSE_MAX {
            let why = format!(
                "the file is locked by {}; nothing was done. Two programs that write to one disk \
                 destroy it: end the other one, or give --shared if both are made for that",
                holders(volume, &others).await
            );
            return Err(Error::new(Kind::Locked, why));
        }
        tokio::time::sleep(CLOSE_PAUSE).await;
    }
}

/// Names the programs that have these locks: by process, and by host where it is another one.
pub async fn holders(volume: &Volume, locks: &[RangeLock]) -> String {
    // Without the names of the hosts their slots are told.
    let hosts = volume.hosts().await.unwrap_or_default();
    let mut names: Vec<String> = Vec::new();
    for lock in locks {
        let process = match lock.pid {
            0 => "a program".to_owned(),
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
