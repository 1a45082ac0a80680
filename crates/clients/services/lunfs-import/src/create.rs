//! A new disk: the checks of its size, and the import of its image, which a signal cancels.
//!
//! The daemon creates, allocates and names the disk, as a job. This process reads the image of an
//! import, because that is untrusted, and needs the caller's access to files and the network.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::{Context, Result};
use lunfs_api::reply;
use lunfs_api::request::Provisioning;
use lunfs_cli::name::DiskAt;
use lunfs_client::disk::Disk;
use lunfs_client::failure::{failure_of, refuse, refused};
use lunfs_client::terminal::out::errln;
use lunfs_client::terminal::size::Size;
use lunfs_client::{background, runtime};
use lunfs_disks::resize::checked_size;
use lunfs_format::SIZE_MAX;
use lunfs_mover::room::Room;
use lunfs_paths::resolve;
use lunfs_sys::{Mount, Signals};

use crate::image::{Image, ImportOptions, Opened, Pending, advice};
use crate::job::{Import, ensure_room};
use crate::partial::ensure_no_partial;
use crate::{chains, instant};

/// A disk that is to be created.
pub struct NewDisk {
    /// Its mount.
    pub mount: Mount,
    /// Its name.
    pub target: Disk,
    /// Its size in bytes. Without one, it gets that of its image.
    pub size: Option<u64>,
    /// When its space is allocated.
    pub provisioning: Provisioning,
}

/// The snapshot that `from` names as `DISK@NAME`, unless a file has that very name.
pub fn snapshot_at(from: &Path) -> Option<DiskAt> {
    let named = from.to_str()?.parse::<DiskAt>().ok().filter(|named| named.snapshot.is_some())?;
    // After an error `from` counts as an image, whose import then fails with the cause.
    let has_disk = resolve::real(&named.disk).is_ok_and(|disk| disk.exists());
    let is_missing = |error: io::Error| {
        matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::InvalidFilename)
    };
    (has_disk && from.metadata().is_err_and(is_missing)).then_some(named)
}

impl NewDisk {
    /// Refuses a name that is taken and an impossible size, before a job starts, or an image is
    /// fetched or unpacked.
    pub fn ensure_possible(&self) -> Result<()> {
        self.target.ensure_free()?;
        let Some(size) = self.size else { return Ok(()) };
        possible_size(size)?;
        if self.provisioning != Provisioning::Thin {
            // A leftover may have taken the room.
            ensure_no_partial(&self.target)?;
            let refused = || format!("cannot create {}; nothing was done", self.target.shown());
            ensure_room(size, &self.target.space_for(size)?).with_context(refused)?;
        }
        Ok(())
    }

    /// Creates the disk with an image as its source. `is_frozen`: nothing writes the image.
    pub fn import_instantly(
        &self,
        from: &Path,
        options: &ImportOptions,
        is_frozen: bool,
    ) -> Result<reply::Disk> {
        let image = instant::open_stable(from, options, is_frozen)?;
        let size = self.size_for(&image)?;
        warn_of_losses(&image);
        let data = image.data_max();
        if let Err(why) = Room::for_warning(&self.target, data)?.ensure(data) {
            errln!("it may not fit: at most, {why}");
        }
        let source = instant::describe(&self.target, from, options, &image)?;
        instant::import(&source, &self.target, size)
    }

    /// Creates the disk as a copy of an image, and returns its size.
    pub fn import(self, from: &Path, options: ImportOptions) -> Result<u64> {
        let opened = Opened::of(from, &options)?;
        ensure_no_partial(&self.target)?;
        runtime::block_on(async {
            // From here on signals are caught, so that the command can say what is left.
            let mut signals = Signals::listen()?;
            let image = match opened {
                Opened::Pending(image) => self.fetch(image, options, &mut signals).await?,
                Opened::Ready(image) => image,
            };
            let size = self.size_for(&image)?;
            warn_of_losses(&image);
            let NewDisk { mount, target, provisioning, .. } = self;
            let import = Import { mount, target, size, provisioning, image };
            until_signal(&mut signals, move |signalled| import.run(signalled)).await.map(|()| size)
        })
    }

    /// Fetches and unpacks an image.
    async fn fetch(
        &self,
        image: Pending,
        options: ImportOptions,
        signals: &mut Signals,
    ) -> Result<Image> {
        background::begin_fetching(&self.mount, &self.target.shown());
        let shown = image.shown().to_owned();
        let (target, size) = (self.target.clone(), self.size);
        let read = move |cancelled: &AtomicBool| image.read(&options, &target, size, cancelled);
        until_signal(signals, read).await.map_err(|why| {
            let text = format!(
                "cannot read {shown}: {why:#}; nothing was done, and the partial copy was \
                 deleted{}",
                advice(&why)
            );
            refused(failure_of(&why).kind, text)
        })
    }

    fn size_for(&self, image: &Image) -> Result<u64> {
        let needed = image.size();
        let wanted = self.size.unwrap_or(needed);
        if wanted < needed {
            let [needed, wanted] = Size::contrasted(needed, wanted);
            refuse!(
                Invalid,
                "the image has {needed}, more than {wanted}; nothing was done: omit --size, or \
                 shrink the disk afterwards"
            );
        }
        possible_size(wanted)
    }
}

fn warn_of_losses(image: &Image) {
    image.chain().and_then(chains::unkept).iter().for_each(|warning| errln!("{warning}"));
}

/// Ensures that a disk can have this size.
fn possible_size(size: u64) -> Result<u64> {
    if size > SIZE_MAX {
        let [size, max] = Size::contrasted(size, SIZE_MAX);
        refuse!(Invalid, "invalid size {size}: a disk has at most {max}; nothing was done");
    }
    checked_size(size)
}

/// Runs `work` on another thread and cancels it cleanly on a signal.
async fn until_signal<T: Send + 'static>(
    signals: &mut Signals,
    work: impl FnOnce(&AtomicBool) -> Result<T> + Send + 'static,
) -> Result<T> {
    let cancelled = Arc::new(AtomicBool::new(false));
    let seen = Arc::clone(&cancelled);
    let mut work = tokio::task::spawn_blocking(move || work(&seen));
    tokio::select! {
        done = &mut work => return done?,
        () = signals.recv() => cancelled.store(true, Ordering::Relaxed),
    }
    work.await?
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn an_image_that_cannot_be_looked_up_is_not_taken_for_a_snapshot() {
        let dir = std::env::temp_dir().join(format!("lunfs-import-at-{}", std::process::id()));
        fs::create_dir(&dir).unwrap();
        fs::write(dir.join("d"), "").unwrap();
        std::os::unix::fs::symlink("d@loop", dir.join("d@loop")).unwrap();
        let long = format!("d@{}", "s".repeat(255));
        let found = ["d@s", &long, "d@loop"].map(|name| snapshot_at(&dir.join(name)).is_some());
        fs::remove_dir_all(dir).unwrap();
        assert_eq!(found, [true, true, false]);
    }
}
