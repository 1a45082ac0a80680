//! qcow2 images that need other files: a backing file or a data file. They name those by path, so
//! only a running VM's locks show the need in the state of a disk.

use std::ffi::OsStr;
use std::fs::File;
use std::io;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail};
use lunfs_api::ErrorKind;
use lunfs_api::source::SourceState;
use lunfs_client::disk::Disk;
use lunfs_client::failure::{io_kind_of, refused};
use lunfs_sys::text::encode;
use rustix::fs::OFlags;

/// The start of an image that has those names.
pub const HEADER: usize = 64 << 10;
/// The type of the header extension that names the data file.
const DATA_FILE: u64 = 0x4441_5441;
/// The type of the header extension that names the format of the backing file.
const BACKING_FORMAT: u64 = 0xe279_2aca;

/// The start of a qcow2 image. What lies outside it reads as empty.
struct Header<'a>(&'a [u8]);

impl Header<'_> {
    fn of(bytes: &[u8]) -> Header<'_> {
        Header(if bytes.starts_with(b"QFI\xfb") { bytes } else { &[] })
    }

    fn bytes(&self, at: u64, len: u64) -> &[u8] {
        let rest = usize::try_from(at).ok().and_then(|at| self.0.get(at..));
        rest.and_then(|rest| rest.get(..len as usize)).unwrap_or_default()
    }

    fn number(&self, at: u64, len: u64) -> u64 {
        self.bytes(at, len).iter().fold(0, |n, byte| n << 8 | u64::from(*byte))
    }

    fn has_features(&self) -> bool {
        self.number(4, 4) >= 3
    }

    fn extension(&self, kind: u64) -> &[u8] {
        let first = if self.has_features() { self.number(100, 4) } else { 72 };
        let next = |at: &u64| {
            (self.number(*at, 4) != 0).then(|| at + 8 + self.number(at + 4, 4).next_multiple_of(8))
        };
        let found = std::iter::successors(Some(first), next).find(|at| self.number(*at, 4) == kind);
        found.map(|at| self.bytes(at + 8, self.number(at + 4, 4))).unwrap_or_default()
    }
}

/// The name and the declared format of the backing file of an image with this start.
pub fn backing_file(header: &[u8]) -> Option<(PathBuf, String)> {
    let header = Header::of(header);
    let name = OsStr::from_bytes(header.bytes(header.number(8, 8), header.number(16, 4)));
    let format = || String::from_utf8_lossy(header.extension(BACKING_FORMAT)).into();
    (header.number(8, 8) > 0).then(|| (name.into(), format()))
}

/// The files that an image with this start needs. A name that cannot be found is empty.
pub fn needed_files(bytes: &[u8]) -> Vec<PathBuf> {
    let header = Header::of(bytes);
    let has_data_file = header.has_features() && header.number(72, 8) & 4 != 0;
    let data_file = has_data_file.then(|| OsStr::from_bytes(header.extension(DATA_FILE)).into());
    backing_file(bytes).map(|(name, _)| name).into_iter().chain(data_file).collect()
}

/// The files that an open image needs.
pub fn needed_by(file: &File) -> Result<Vec<PathBuf>> {
    Ok(needed_files(&header_of(file)?))
}

/// Reads the start of a file.
pub fn header_of(file: &File) -> Result<Vec<u8>> {
    let mut header = vec![0; file.metadata()?.len().min(HEADER as u64) as usize];
    crate::pipeline::read(file, 0, &mut header)?;
    Ok(header)
}

/// The device and inode number that a path leads to. An image may name anything, such as a URL.
fn identity(path: &Path) -> Result<Option<(u64, u64)>> {
    use io::ErrorKind::{InvalidFilename, InvalidInput, NotADirectory, NotFound};
    match path.metadata() {
        Ok(found) => Ok(Some((found.dev(), found.ino()))),
        Err(e) if matches!(e.kind(), NotFound | NotADirectory | InvalidFilename | InvalidInput) => {
            Ok(None)
        }
        Err(e) => Err(e.into()),
    }
}

/// The identity of the file that an image in the directory of `disk` finds by this name.
fn identity_beside(disk: &Disk, name: &Path) -> Result<Option<(u64, u64)>> {
    let unknown = || format!("cannot look up {} beside {}", encode(name), disk.shown());
    identity(&disk.dir().join(name)).with_context(unknown)
}

/// Fails if a name that `source` needs would lead to another file from the directory of `to`.
pub fn ensure_same_files(needed: &[PathBuf], source: &Disk, to: &Disk) -> Result<()> {
    for name in needed {
        if identity_beside(source, name)? != identity_beside(to, name)? {
            let why = format!(
                "{} needs the backing or data file {}, and in the new directory that name leads \
                 elsewhere: give it an absolute path (`qemu-img rebase -u`), or add --force if you \
                 bring it too",
                source.shown(),
                encode(name)
            );
            bail!(refused(ErrorKind::Invalid, why));
        }
    }
    Ok(())
}

/// Fails if an image in the directory of a disk needs it. Files that cannot be read are skipped.
pub(crate) fn ensure_no_readable_overlay(disk: &Disk) -> Result<()> {
    refuse_for(disk, find_overlay(disk, &[], true)?)
}

/// Fails if an image in the directory of a disk needs it, or if a file there cannot be examined.
/// `on_other_members`: its paths on the other members of its pool, whose images find it there.
pub fn ensure_no_overlay(disk: &Disk, on_other_members: &[PathBuf]) -> Result<()> {
    let shown = disk.shown();
    let unknown = || {
        format!(
            "cannot tell whether an image needs {shown}; nothing was done (`disk delete`, `disk \
             move` and `pool drain` take --force)"
        )
    };
    refuse_for(disk, find_overlay(disk, on_other_members, false).with_context(unknown)?)
}

fn refuse_for(disk: &Disk, overlay: Option<Disk>) -> Result<()> {
    let Some(overlay) = overlay else { return Ok(()) };
    let shown = disk.shown();
    let why = format!(
        "{shown} is the backing or data file of {}; nothing was done: delete or rebase that first \
         (`disk delete` and `disk move` take --force)",
        overlay.shown()
    );
    bail!(refused(ErrorKind::Busy, why))
}

fn find_overlay(
    disk: &Disk,
    on_other_members: &[PathBuf],
    skips_unreadable: bool,
) -> Result<Option<Disk>> {
    // The caller's next step reports a disk that is gone.
    let Some(own) = identity(&disk.entry())? else { return Ok(None) };
    let may_be_image = |name: &[u8]| !name.ends_with(b".raw") && !name.ends_with(b".iso");
    let mut images = disk.siblings(may_be_image)?;
    for path in on_other_members {
        images.extend(Disk::named(path)?.siblings(may_be_image)?);
    }
    for image in images.into_iter().filter(|image| image.path() != disk.path()) {
        let names = match needed_by_sibling(&image) {
            // A move may have replaced it by a link since the listing.
            Err(error) if is_no_usable_image(&error) || image.entry().is_symlink() => continue,
            Err(_) if skips_unreadable => continue,
            names => names.with_context(|| image.shown())?,
        };
        for name in names {
            if identity_beside(disk, &name)? == Some(own) {
                return Ok(Some(image));
            }
        }
    }
    Ok(None)
}

fn needed_by_sibling(image: &Disk) -> Result<Vec<PathBuf>> {
    // A plain file has no source. After any other error, too, the file is read.
    let may_wait =
        || matches!(image.source(), Ok(Some(source)) if source.state != SourceState::Archived);
    // The header of a raw disk is its guest's, and a read may wait for a source.
    if image.is_raw()? || may_wait() {
        return Ok(Vec::new());
    }
    needed_by(&image.open(OFlags::RDONLY | OFlags::DIRECT)?)
}

/// Whether a file was deleted or truncated since the listing, or admits no readers because it is a
/// replica or part of a transfer.
fn is_no_usable_image(error: &anyhow::Error) -> bool {
    use io::ErrorKind::{NotFound, ResourceBusy, StaleNetworkFileHandle, UnexpectedEof};
    matches!(
        io_kind_of(error),
        Some(NotFound | StaleNetworkFileHandle | UnexpectedEof | ResourceBusy)
    )
}

#[cfg(test)]
mod tests {
    use lunfs_harness::Scratch;
    use rustix::io::Errno;

    use super::*;

    #[test]
    fn a_name_that_cannot_be_looked_up_may_lead_to_any_file() {
        let scratch = Scratch::dir("backing");
        let look_up = |name: &str| identity(&scratch.path().join(name));
        for name in ["missing", "nbd://server/disk", "/dev/null/disk", "a\0b", &"x".repeat(999)] {
            assert_eq!(look_up(name).unwrap(), None, "{name}");
        }
        std::os::unix::fs::symlink("loop", scratch.path().join("loop")).unwrap();
        assert!(look_up("loop").is_err());
    }

    #[test]
    fn an_image_that_cannot_be_read_may_be_an_overlay() {
        let is_skipped =
            |errno: Errno| is_no_usable_image(&anyhow::Error::from(errno).context("a"));
        assert_eq!([Errno::NOENT, Errno::STALE, Errno::BUSY].map(is_skipped), [true; 3]);
        assert_eq!([Errno::IO, Errno::UCLEAN, Errno::NOTCONN].map(is_skipped), [false; 3]);
    }
}
