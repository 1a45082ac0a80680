//! qcow2 images that need other files: a backing file or a data file, which they name by path.

use std::ffi::OsStr;
use std::fs::File;
use std::io;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use lunfs_client::disk::Disk;
use lunfs_client::failure::{is_absent, refuse};
use lunfs_sys::text::encode;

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
pub fn identity(path: &Path) -> Result<Option<(u64, u64)>> {
    match path.metadata() {
        Ok(found) => Ok(Some((found.dev(), found.ino()))),
        Err(e) if is_absent(e.kind()) || e.kind() == io::ErrorKind::InvalidInput => Ok(None),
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
            refuse!(Invalid, "{why}");
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use lunfs_harness::Scratch;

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
}
