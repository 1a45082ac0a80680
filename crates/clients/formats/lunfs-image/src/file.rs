//! One file of an image, open for reading.

use std::fs::{self, File};
use std::io::Write as _;
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::{FileExt as _, FileTypeExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::{Context, Result, bail, ensure};
use lunfs_format::xattr::{ANY_FORMAT_XATTR, RAW_XATTR};
use lunfs_sys::text::encode;
use lunfs_sys::trusted_path::{PathHandle, is_trusted};
use rustix::fs::{
    AtFlags, CWD, MemfdFlags, Mode, OFlags, SeekFrom, Statx, StatxFlags, fgetxattr, fstatfs,
    memfd_create, openat, seek, statx,
};
use rustix::io::Errno;
use serde_json::{Value, json};

use crate::blob::Blob;
use crate::refusal::{Reason, lookup_error};

/// Changes are detected by ctime, which advances in ticks of up to 10 ms.
const TICK: Duration = Duration::from_millis(20);
/// `TMPFS_MAGIC`.
const TMPFS: u64 = 0x0102_1994;

/// Tells whether a path is a disk of a mounted volume.
pub type IsDisk = fn(&Path) -> Result<bool>;

/// An open file.
pub struct ImageFile {
    file: File,
    /// Display name.
    pub shown: String,
    /// Directories for resolving relative names, in search order. Empty for an unlinked file.
    pub dirs: Vec<PathBuf>,
    /// Length in bytes.
    pub len: u64,
    /// lunfs reports the file as raw.
    pub is_raw: bool,
    /// The format is detected, not declared.
    pub is_guessed: bool,
    is_device: bool,
    changed: (i64, i64),
    modified: i64,
}

/// Resolves a path with `O_PATH`: a real open may have side effects.
pub fn find(path: &Path) -> Result<PathHandle> {
    let file = openat(CWD, path, OFlags::PATH | OFlags::CLOEXEC, Mode::empty())
        .map_err(|cause| lookup_error(cause, format!("cannot find {}", encode(path))))?;
    Ok(PathHandle::new(file)?)
}

/// A file in memory.
pub fn memory(name: &str) -> Result<File> {
    Ok(File::from(memfd_create(name, MemfdFlags::CLOEXEC)?))
}

impl ImageFile {
    /// Opens a resolved file for reading.
    pub fn open(found: &PathHandle, dirs: Vec<PathBuf>, is_disk: IsDisk) -> Result<ImageFile> {
        let shown = found.display();
        let kind = fs::metadata(found)?.file_type();
        ensure!(kind.is_file() || kind.is_block_device(), "{shown} is not a file or block device");
        let file = File::open(found).with_context(|| format!("cannot open {shown}"))?;
        let is_raw = kind.is_file() && is_raw(&file, found, is_disk)?;
        Ok(ImageFile { is_raw, ..ImageFile::new(file, shown, dirs)? })
    }

    /// Wraps an open file and records its ctime.
    pub fn new(file: File, shown: String, dirs: Vec<PathBuf>) -> Result<ImageFile> {
        let is_device = file.metadata()?.file_type().is_block_device();
        // An unlinked file is private to this process.
        let is_shared = !is_device && !dirs.is_empty();
        if is_shared {
            // A store to an already dirty mapped page does not update ctime, so clean all pages.
            // The file is still readable if that fails.
            drop(file.sync_data());
        }
        let found = fresh_stat(&file, &shown)?;
        let (changed, modified) = (changed(&found), found.stx_mtime.tv_sec);
        let len = if is_device { seek(&file, SeekFrom::End(0))? } else { found.stx_size };
        if is_shared {
            let (seconds, nanos) = changed;
            wait_for_next_tick(seconds, nanos);
        }
        let (is_raw, is_guessed) = (false, false);
        Ok(ImageFile { file, shown, dirs, len, is_raw, is_guessed, is_device, changed, modified })
    }

    /// Whether a file that counts as raw may be an image nevertheless.
    pub(crate) fn may_have_any_format(&self) -> Result<bool> {
        let has = |name| match fgetxattr(&self.file, name, &mut [0; 16]) {
            Ok(_) | Err(Errno::RANGE) => Ok(true),
            Err(Errno::NODATA | Errno::OPNOTSUPP | Errno::NOSYS | Errno::PERM | Errno::ACCESS) => {
                Ok(false)
            }
            Err(e) => Err(e).with_context(|| format!("cannot access {}", self.shown)),
        };
        Ok(has(ANY_FORMAT_XATTR)? && !has(RAW_XATTR)?)
    }

    /// A private in-memory copy of the first `len` bytes.
    pub fn copy_of_start(&self, len: usize) -> Result<ImageFile> {
        let mut copy = memory("header")?;
        copy.write_all(&self.bytes_up_to(0, len)?)?;
        ImageFile::new(copy, self.shown.clone(), Vec::new())
    }

    /// A path by which other processes open the same file while this one is open.
    pub fn handle(&self) -> String {
        format!("/proc/{}/fd/{}", std::process::id(), self.file.as_raw_fd())
    }

    /// The file as a node of QEMU's block layer.
    pub fn node(&self) -> Value {
        let driver = if self.is_device { "host_device" } else { "file" };
        json!({ "driver": driver, "filename": self.handle() })
    }

    /// The open file.
    pub fn reader(&self) -> &File {
        &self.file
    }

    /// Refuses a file that other users could modify undetected: ctime is unreliable on tmpfs.
    pub fn ensure_changes_detectable(&self) -> Result<()> {
        let (metadata, shown) = (self.file.metadata()?, &self.shown);
        let is_private = is_trusted(metadata.uid()) && metadata.mode() & 0o022 == 0;
        ensure!(
            is_private || fstatfs(&self.file)?.f_type as u64 != TMPFS,
            "{shown} is in memory (tmpfs), where other users could change it undetected. Copy the \
             image with all its files to a disk, and import that"
        );
        Ok(())
    }

    /// Its length and ctime when it was opened. `None` for a private file; a device has no ctime.
    pub fn stamp(&self) -> Option<(u64, Option<(i64, i64)>)> {
        (self.is_device || !self.dirs.is_empty())
            .then_some((self.len, (!self.is_device).then_some(self.changed)))
    }
}

impl Blob for ImageFile {
    fn shown(&self) -> &str {
        &self.shown
    }

    fn size(&self) -> u64 {
        self.len
    }

    fn fill(&self, at: u64, bytes: &mut [u8]) -> Result<()> {
        self.file.read_exact_at(bytes, at).with_context(|| format!("cannot read {}", self.shown))
    }

    fn version(&self) -> String {
        let (seconds, nanos) = self.changed;
        format!("{}/{}/{seconds}.{nanos}", self.len, self.modified)
    }

    fn modified(&self) -> i64 {
        self.modified
    }

    /// Uses ctime, the only timestamp that a user cannot set.
    fn ensure_unchanged(&self) -> Result<()> {
        let (found, shown) = (fresh_stat(&self.file, &self.shown)?, &self.shown);
        if !self.is_device && (changed(&found), found.stx_size) != (self.changed, self.len) {
            bail!(Reason::Changed.error(format!("{shown} has changed while it was read")));
        }
        Ok(())
    }

    fn data_from(&self, at: u64) -> Result<u64> {
        match seek(&self.file, SeekFrom::Data(at)) {
            Err(Errno::NXIO) => Ok(self.len.max(at)),
            // A block device, or a file system that knows no holes.
            Err(Errno::INVAL | Errno::OPNOTSUPP) => Ok(at),
            found => Ok(found.with_context(|| format!("cannot read {}", self.shown))?.max(at)),
        }
    }

    fn as_file(&self) -> Option<&File> {
        Some(&self.file)
    }

    fn stored(&self) -> u64 {
        let found = self.file.metadata().ok().filter(|_| !self.is_device);
        found.map_or(self.len, |stat| stat.blocks().saturating_mul(512))
    }
}

/// Asks the server of a network file system, whose client would keep the answer for a minute.
fn fresh_stat(file: &File, shown: &str) -> Result<Statx> {
    let flags = AtFlags::EMPTY_PATH | AtFlags::STATX_FORCE_SYNC;
    statx(file, "", flags, StatxFlags::BASIC_STATS)
        .with_context(|| format!("cannot access {shown}"))
}

fn changed(found: &Statx) -> (i64, i64) {
    (found.stx_ctime.tv_sec, found.stx_ctime.tv_nsec.into())
}

/// A guest can write the header of any format to its disk.
fn is_raw(file: &File, found: &PathHandle, is_disk: IsDisk) -> Result<bool> {
    match fgetxattr(file, RAW_XATTR, &mut [0; 16]) {
        Ok(_) | Err(Errno::RANGE) => Ok(true),
        // A disk of a marked directory has none, but a guest may have written it all the same.
        Err(Errno::NODATA) => is_disk(found.name()),
        Err(Errno::OPNOTSUPP | Errno::NOSYS | Errno::PERM | Errno::ACCESS) => Ok(false),
        Err(e) => Err(e).with_context(|| format!("cannot access {}", found.display())),
    }
}

/// A change within the same tick would not advance ctime.
fn wait_for_next_tick(seconds: i64, nanos: i64) {
    let (Ok(seconds), Ok(nanos)) = (u64::try_from(seconds), u32::try_from(nanos)) else { return };
    let changed = UNIX_EPOCH + Duration::new(seconds, nanos);
    if SystemTime::now().duration_since(changed).is_ok_and(|age| age < TICK) {
        std::thread::sleep(TICK);
    }
}
