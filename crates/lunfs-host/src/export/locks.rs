//! Acquires the image locks of exports, and names conflicting holders.

use std::time::{Duration, Instant};

use lunfs_core::range_lock::{ImageUse, writable_export};
use lunfs_core::{Error, FileId, Kind, Result, Volume};
use lunfs_format::RangeLock;

use crate::sys::identity::process_name;

/// How long the locks of an exited process may linger, and the retry interval.
const CLOSE_MAX: Duration = Duration::from_secs(1);
const CLOSE_PAUSE: Duration = Duration::from_millis(20);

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

/// Runs `work` with the image locks and the writer lock, under two unused export numbers.
pub async fn while_locked(
    volume: &Volume,
    file: FileId,
    [image, writer]: [u64; 2],
    work: impl Future<Output = Result<()>>,
) -> Result<()> {
    let writer_use = ImageUse { is_writer_lock: true, ..image_use(writer, true, false) };
    let locked_work = async {
        lock(volume, file, &image_use(image, true, false)).await?;
        lock(volume, file, &writer_use).await?;
        work.await
    };
    let result = locked_work.await;
    volume.file_locks.unlock_image(file, writer).await;
    volume.file_locks.unlock_image(file, image).await;
    result
}

/// Names the holders of these locks by process and, if remote, by host.
pub async fn holders(volume: &Volume, locks: &[RangeLock]) -> String {
    lunfs_core::export::holders(volume, locks, process_name).await
}
