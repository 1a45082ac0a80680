//! qcow2 images that need other files: a backing file or a data file. They name those by path, so
//! only a running VM's locks show the need in the state of a disk.

use std::ffi::OsStr;
use std::fs::File;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use anyhow::{Result, bail};
use lunfs_api::ErrorKind;
use lunfs_api::source::SourceState;
use lunfs_client::disk::Disk;
use lunfs_client::failure::refused;
use lunfs_sys::text::encode;
use rustix::fs::OFlags;

/// The start of an image that has those names.
pub const HEADER: usize = 64 << 10;
/// The type of the header extension that names the data file.
const DATA_FILE: u64 = 0x4441_5441;
/// The same for the format of the backing file.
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
        self.bytes(at, len).iter().fold(0, |n, it| n << 8 | u64::from(*it))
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

/// The same for an open file.
pub fn needed_by(file: &File) -> Result<Vec<PathBuf>> {
    Ok(needed_files(&header_of(file)?))
}

/// Reads the start of a file.
pub fn header_of(file: &File) -> Result<Vec<u8>> {
    let mut header = vec![0; file.metadata()?.len().min(HEADER as u64) as usize];
    crate::pipeline::read(file, 0, &mut header)?;
    Ok(header)
}

fn identity(path: &Path) -> Option<(u64, u64)> {
    path.metadata().ok().map(|found| (found.dev(), found.ino()))
}

/// Fails if a name that `source` needs would lead to another file from the directory of `to`.
pub fn ensure_same_files(needed: &[PathBuf], source: &Disk, to: &Disk) -> Result<()> {
    let differs =
        |name: &&PathBuf| identity(&source.dir().join(name)) != identity(&to.dir().join(name));
    let Some(name) = needed.iter().find(differs) else { return Ok(()) };
    let why = format!(
        "{} needs the backing or data file {}, and in the new directory that name leads elsewhere: \
         give it an absolute path (`qemu-img rebase -u`), or add --force if you bring it too",
        source.shown(),
        encode(name)
    );
    bail!(refused(ErrorKind::Invalid, why))
}

/// Fails if an image in the directory of a disk needs it. `twins`: its name on the other members of
/// its pool, whose images find it there.
pub fn ensure_no_overlay(disk: &Disk, twins: &[PathBuf]) -> Result<()> {
    let Some(own) = disk.handle().ok().and_then(|handle| identity(&handle)) else { return Ok(()) };
    let needs_it = |other: &Disk| -> Result<bool> {
        // The header of a raw disk is its guest's, and a read may wait for a source.
        let may_wait = || {
            other.source().is_ok_and(|it| it.is_some_and(|it| it.state != SourceState::Archived))
        };
        if other.path() == disk.path() || other.is_raw()? || may_wait() {
            return Ok(false);
        }
        let names = needed_by(&other.open(OFlags::RDONLY | OFlags::DIRECT)?)?;
        Ok(names.iter().any(|name| identity(&disk.dir().join(name)) == Some(own)))
    };
    let may_be_image = |name: &[u8]| !name.ends_with(b".raw") && !name.ends_with(b".iso");
    let mut images = disk.siblings(may_be_image);
    for twin in twins {
        images.extend(Disk::named(twin)?.siblings(may_be_image));
    }
    let Some(overlay) = images.iter().find(|it| needs_it(it).unwrap_or(false)) else {
        return Ok(());
    };
    let why = format!(
        "{} is the backing or data file of {}; nothing was done: delete or rebase that first \
         (`disk delete` and `disk move` take --force)",
        disk.shown(),
        overlay.shown()
    );
    bail!(refused(ErrorKind::Busy, why))
}
