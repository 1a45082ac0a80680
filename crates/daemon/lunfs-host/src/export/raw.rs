//! Distinguishes raw files from images in other formats.
//!
//! Probing reads the first and last sector, which a guest can write. A raw file whose guest wrote a
//! qcow2 header must stay raw. Otherwise the VM would lose its disk at the next restart, and a tool
//! that trusted the header would open the backing files that it names.
//!
//! Invariants:
//! - A disk is raw, unless a program created it like a plain file. So is a file with
//!   `RAW_XATTR`, whatever it contains.
//! - The attribute is durable before a client's write makes a file resemble an image.
//! - A real image never gets it: its backups would lack its backing file, and nothing would keep
//!   that from being deleted. `--format raw` proves nothing, since it also exports qcow2 for QEMU.

use lunfs_core::{Error, FileId, Kind, Result, Volume};
use lunfs_format::xattr::RAW_XATTR;
use lunfs_sys::image_format::{
    HEAD, foreign_format, format_by_end, image_format, may_probe_as_image,
};

/// Refuses a file in an image format other than raw.
pub async fn ensure_raw(volume: &Volume, file: FileId) -> Result<()> {
    if volume.files.is_raw(file).await? {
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
    match volume.files.get_xattr(file, RAW_XATTR).await {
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

/// Whether the header of a file without `RAW_XATTR` belongs to a program such as QEMU.
pub async fn holds_image(volume: &Volume, file: FileId) -> Result<bool> {
    Ok(image_format(&volume.data.read(file, 0, HEAD).await?).is_some())
}

/// The probe of a raw file that clients write.
pub fn resembles_image(head: &[u8], tail: &[u8]) -> bool {
    may_probe_as_image(head) || format_by_end(tail).is_some()
}
