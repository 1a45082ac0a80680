//! Distinguishes raw files from images in other formats.
//!
//! Probing reads the first and last sector, which a guest can write. A raw file whose guest wrote a
//! qcow2 header must stay raw. Otherwise the VM would lose its disk at the next restart, and a tool
//! that trusted the header would open the backing files that it names.
//!
//! Invariants:
//! - A disk is raw. So is a plain file with the `IS_RAW` attribute, whatever it contains.
//! - The attribute is durable before a client's write makes a file resemble an image.

use crate::sys::image_format::IS_RAW;
use lunfs_core::{Error, FileId, Kind, Result, Volume, XattrMode};

use super::file::ExportedFile;
use crate::sys::image_format::{
    HEAD, foreign_format, format_by_end, image_format, may_probe_as_image,
};

/// Refuses a file in an image format other than raw.
pub async fn ensure_raw(volume: &Volume, file: FileId) -> Result<()> {
    if volume.files.getattr(file).await?.is_disk {
        return Ok(());
    }
    let (head, tail) = first_and_last_sector(volume, file).await?;
    match image_format(&head).or_else(|| format_by_end(&tail)) {
        Some(format) => ensure_flagged_raw(volume, file, format).await,
        None => Ok(()),
    }
}

/// The check before a file is converted to a disk. No existing export depends on it, so it is
/// stricter and refuses archives too.
pub async fn ensure_convertible(volume: &Volume, file: FileId) -> Result<()> {
    let (head, tail) = first_and_last_sector(volume, file).await?;
    match foreign_format(&head, &tail) {
        Some(format) => ensure_flagged_raw(volume, file, format).await,
        None => Ok(()),
    }
}

/// The first and the last sector.
async fn first_and_last_sector(volume: &Volume, file: FileId) -> Result<(Vec<u8>, Vec<u8>)> {
    let end = volume.files.getattr(file).await?.size;
    let head = volume.data.read(file, 0, HEAD).await?;
    Ok((head, volume.data.read(file, end.saturating_sub(HEAD as u64), HEAD).await?))
}

/// A file that resembles another format is raw only if a client wrote those bytes.
async fn ensure_flagged_raw(volume: &Volume, file: FileId, format: &str) -> Result<()> {
    match volume.files.get_xattr(file, IS_RAW).await {
        Err(e) if e.kind == Kind::NoAttribute => {
            let why = format!(
                "it is {format}, and a guest would see the bytes of the file, not the disk in \
                 it; nothing was done. `lunfs disk create NEW --from IMAGE` makes a disk of it; \
                 `--format raw` takes its bytes as they are"
            );
            Err(Error::new(Kind::Invalid, why))
        }
        known => known.map(drop),
    }
}

impl ExportedFile {
    /// Whether a write touches a probed sector and must be inspected first.
    pub(super) fn touches_probed_sector(&self, at: u64, len: u64) -> bool {
        let sector = HEAD as u64;
        let reaches_tail = at.saturating_add(len) > self.end.get().saturating_sub(sector);
        self.is_probed.get() && (at < sector || reaches_tail)
    }

    /// Sets `IS_RAW` if this write would make the file resemble an image.
    pub(super) async fn keep_raw(&self, at: u64, bytes: &[u8]) -> Result<()> {
        if !self.touches_probed_sector(at, bytes.len() as u64) {
            return Ok(());
        }
        let head = self.sector_after(0, at, bytes).await?;
        let tail = self.end.get().saturating_sub(HEAD as u64);
        let tail = self.sector_after(tail, at, bytes).await?;
        if may_probe_as_image(&head) || format_by_end(&tail).is_some() {
            // Durable before the write. In the opposite order, a crash between the two would leave
            // a raw file that is indistinguishable from an image.
            self.volume.files.set_xattr(self.id, IS_RAW, b"1", XattrMode::Any).await?;
            self.volume.data.fsync(self.id).await?;
            self.is_probed.set(false);
        }
        Ok(())
    }

    /// The sector at `start` as it will be once `bytes` are written at `at`.
    async fn sector_after(&self, start: u64, at: u64, bytes: &[u8]) -> Result<Vec<u8>> {
        let mut sector = self.volume.data.read(self.id, start, HEAD).await?;
        sector.resize(HEAD, 0);
        for (offset, byte) in (start..).zip(&mut sector) {
            let written = offset.checked_sub(at).and_then(|i| bytes.get(usize::try_from(i).ok()?));
            *byte = written.copied().unwrap_or(*byte);
        }
        Ok(sector)
    }
}
