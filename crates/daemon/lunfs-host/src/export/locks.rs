//! Acquires the image locks of exports, and names conflicting holders.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use lunfs_core::range_lock::{ImagePart, ImageUse, writable_export};
use lunfs_core::{Error, FileId, Kind, Result, Volume};
use lunfs_format::RangeLock;
use lunfs_sys::process::process_name;

/// How long the locks of an exited process may linger, and the retry interval.
const CLOSE_MAX: Duration = Duration::from_secs(1);
const CLOSE_PAUSE: Duration = Duration::from_millis(20);

/// Allocates an export number, which owns locks.
pub fn next_number() -> u64 {
    static LAST: AtomicU64 = AtomicU64::new(0);
    LAST.fetch_add(1, Ordering::Relaxed) + 1
}

/// How an export of this process uses an image.
pub fn image_use(export: u64, writes: bool, shared: bool) -> ImageUse {
    ImageUse { export, pid: std::process::id(), writes, shared, part: ImagePart::Permissions }
}

/// Names the daemons that export a file for writing, except this host's exports in `own`.
pub async fn other_writable_exports(
    volume: &Volume,
    file: FileId,
    own: &[Option<u64>],
) -> Result<Option<String>> {
    let mut locks = volume.file_locks.range_locks(file).await?;
    locks.retain(|lock| {
        let number = writable_export(lock);
        number.is_some() && !(lock.lock_owner.host == volume.me() && own.contains(&number))
    });
    Ok(if locks.is_empty() { None } else { Some(holders(volume, &locks).await) })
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

/// Runs `work` with these locks of a writable export.
pub async fn while_locked<T>(
    volume: &Volume,
    file: FileId,
    parts: &[ImagePart],
    work: impl Future<Output = Result<T>>,
) -> Result<T> {
    let using =
        |part: &ImagePart| ImageUse { part: *part, ..image_use(next_number(), true, false) };
    let uses: Vec<ImageUse> = parts.iter().map(using).collect();
    let locked_work = async {
        for using in &uses {
            lock(volume, file, using).await?;
        }
        work.await
    };
    let result = locked_work.await;
    for using in uses.iter().rev() {
        volume.file_locks.unlock_image(file, using.export).await;
    }
    result
}

/// Takes the locks of a writable export and its client. Returns their owners, for `unlock_image`.
pub async fn lock_for_job(volume: &Volume, file: FileId) -> Result<Vec<u64>> {
    let mut owners = Vec::new();
    for part in [ImagePart::Writer, ImagePart::Permissions] {
        let using = ImageUse { part, ..image_use(next_number(), true, false) };
        owners.push(using.export);
        if let Err(error) = lock(volume, file, &using).await {
            for owner in owners {
                volume.file_locks.unlock_image(file, owner).await;
            }
            return Err(error);
        }
    }
    Ok(owners)
}

/// Names the holders of these locks by process and, if remote, by host.
pub async fn holders(volume: &Volume, locks: &[RangeLock]) -> String {
    lunfs_core::export::holders(volume, locks, process_name).await
}
