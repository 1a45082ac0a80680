//! One file of an image, open for reading.

use std::fs::{self, File};
use std::io::Write as _;
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::{FileExt as _, FileTypeExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::{Context, Result, bail, ensure};
use lunfs_local::text::encode;
use lunfs_local::trusted_path::{PathHandle, is_trusted};
use rustix::fs::{
    CWD, MemfdFlags, Mode, OFlags, SeekFrom, fgetxattr, fstatfs, memfd_create, openat, seek,
};
use rustix::io::Errno;
use serde_json::{Value, json};

use crate::refusal::Reason;

/// Changes are detected by ctime, which advances in ticks of up to 10 ms.
const TICK: Duration = Duration::from_millis(20);
/// Attribute by which lunfs reports a file as raw regardless of its contents: a disk, or a file to
/// which an export client wrote an image header.
const IS_RAW: &str = "trusted.lunfs-raw";
/// Set on a disk of a marked directory, into which any program may have written any format.
const ANY_FORMAT: &str = "trusted.lunfs-any-format";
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
}

/// Resolves a path with `O_PATH`: a real open may have side effects.
pub fn find(path: &Path) -> Result<PathHandle> {
    let file = openat(CWD, path, OFlags::PATH | OFlags::CLOEXEC, Mode::empty())
        .with_context(|| format!("cannot find {}", encode(path)))?;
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
        let metadata = file.metadata()?;
        let changed = (metadata.ctime(), metadata.ctime_nsec());
        let len = if is_device { seek(&file, SeekFrom::End(0))? } else { metadata.len() };
        if is_shared {
            wait_for_next_tick(metadata.ctime(), metadata.ctime_nsec());
        }
        let (is_raw, is_guessed) = (false, false);
        Ok(ImageFile { file, shown, dirs, len, is_raw, is_guessed, is_device, changed })
    }

    /// Whether a file that counts as raw may be an image nevertheless.
    pub(crate) fn may_have_any_format(&self) -> bool {
        let has = |name| fgetxattr(&self.file, name, &mut [0; 16]).is_ok();
        has(ANY_FORMAT) && !has(IS_RAW)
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

    /// Reads exactly `len` bytes. `what` names them in the error.
    pub fn bytes(&self, at: u64, len: usize, what: &str) -> Result<Vec<u8>> {
        self.ensure_len(at.saturating_add(len as u64), what)?;
        let mut bytes = vec![0; len];
        let read = self.file.read_exact_at(&mut bytes, at);
        read.with_context(|| format!("cannot read {}", self.shown))?;
        Ok(bytes)
    }

    /// Up to `len` bytes from `at`.
    pub fn bytes_up_to(&self, at: u64, len: usize) -> Result<Vec<u8>> {
        let rest = usize::try_from(self.len.saturating_sub(at)).unwrap_or(len);
        self.bytes(at, rest.min(len), "end")
    }

    /// Ensures that the file is at least `end` bytes long.
    pub fn ensure_len(&self, end: u64, what: &str) -> Result<()> {
        let Self { shown, len, .. } = self;
        if end > *len {
            bail!(Reason::Truncated.error(format!(
                "{shown} is truncated or damaged: its {what} ends at byte {end}, but the file has \
                 {len}"
            )));
        }
        Ok(())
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

    /// Refuses a file modified since it was opened, as the copy may differ from the checked
    /// contents. Uses ctime, the only timestamp that a user cannot set.
    pub fn ensure_unchanged(&self) -> Result<()> {
        let metadata = self.file.metadata()?;
        let is_same = (metadata.ctime(), metadata.ctime_nsec()) == self.changed;
        let shown = &self.shown;
        if !self.is_device && !is_same {
            bail!(Reason::Changed.error(format!("{shown} has changed while it was read")));
        }
        Ok(())
    }
}

/// A guest can write the header of any format to its disk.
fn is_raw(file: &File, found: &PathHandle, is_disk: IsDisk) -> Result<bool> {
    match fgetxattr(file, IS_RAW, &mut [0; 16]) {
        Ok(_) | Err(Errno::RANGE) => Ok(true),
        // Older daemons report the attribute for plain files only.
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
