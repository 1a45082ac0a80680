//! The destination of a new disk. Its directory may belong to a user, who can rename and replace
//! entries at any time.
//!
//! Invariant: the directory and the new disk are held open, so only the newly created file is
//! written, even if its name is reused.

use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::{Context, Result, bail, ensure};
use lunfs_api::request::{self, PARTIAL_SUFFIX};
use lunfs_host::Mount;
use lunfs_host::sys::trusted_path::PinnedPath;
use rustix::fs::{
    AtFlags, Mode, OFlags, RenameFlags, StatVfs, fstatvfs, openat, renameat_with, statat, unlinkat,
};
use rustix::io::Errno;

use crate::client::location;

/// Maximum lag of file timestamps relative to the system clock.
const TICK: Duration = Duration::from_millis(20);

/// A free name for a disk.
pub struct Target {
    dir: PinnedPath,
    name: OsString,
    /// Relative to the volume root.
    path: String,
}

/// A disk that is being filled under its temporary name.
pub struct Partial {
    file: File,
    inode: u64,
    handle: PathBuf,
}

impl Target {
    /// Opens the directory. `path` is relative to the volume root.
    pub fn new(name: &Path, path: String) -> Result<Target> {
        let shown = location::shown(name);
        let dir = name.parent().filter(|dir| !dir.as_os_str().is_empty());
        let dir = PinnedPath::find(dir.unwrap_or(Path::new(".")))?;
        let name = name.file_name().with_context(|| format!("{shown} is not a file name"))?;
        Ok(Target { dir, name: name.to_owned(), path })
    }

    /// Display name of the disk.
    pub fn shown(&self) -> String {
        location::shown(self.dir.name().join(&self.name))
    }

    /// Display name of the partial disk.
    pub fn partial_shown(&self) -> String {
        location::shown(self.dir.name().join(self.with_suffix(PARTIAL_SUFFIX)))
    }

    fn with_suffix(&self, end: &str) -> OsString {
        let mut name = self.name.clone();
        name.push(end);
        name
    }

    fn is_taken(&self, name: &OsStr) -> Result<bool> {
        match statat(&self.dir, name, AtFlags::SYMLINK_NOFOLLOW) {
            Ok(_) => Ok(true),
            Err(Errno::NOENT) => Ok(false),
            Err(e) => Err(e).with_context(|| format!("cannot access {}", self.shown())),
        }
    }

    /// Refuses an existing name before a long copy starts. The final rename checks again.
    pub fn ensure_free(&self) -> Result<()> {
        let shown = self.shown();
        ensure!(!self.is_taken(&self.name)?, "{shown} exists; nothing was done: give another name");
        Ok(())
    }

    /// Refuses to fill a disk twice.
    pub fn ensure_no_partial(&self) -> Result<()> {
        if self.is_taken(&self.with_suffix(PARTIAL_SUFFIX))? {
            let shown = self.partial_shown();
            bail!(
                "{shown} exists: a job or an import is filling it, or was killed; nothing was \
                 done. If none runs on any host (`lunfs job list`), `lunfs disk delete {shown}` \
                 and try again"
            );
        }
        Ok(())
    }

    /// Space statistics of the volume.
    pub fn space(&self) -> Result<StatVfs> {
        fstatvfs(&self.dir).with_context(|| format!("cannot access {}", self.dir.display()))
    }

    /// Creates an unlinked file on the volume, freed however this process exits.
    pub fn temporary_file(&self) -> Result<File> {
        let name = self.with_suffix(".partial.image");
        let flags =
            OFlags::RDWR | OFlags::CREATE | OFlags::EXCL | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let file = openat(&self.dir, &name, flags, Mode::RUSR | Mode::WUSR);
        let file = file.context("cannot create a temporary file on the volume")?;
        unlinkat(&self.dir, &name, AtFlags::empty())?;
        Ok(file.into())
    }

    /// Creates the partial disk through the daemon and opens it.
    pub fn create_partial(&self, mount: &Mount, size: u64) -> Result<Partial> {
        let began = SystemTime::now();
        let path = format!("{}{PARTIAL_SUFFIX}", self.path);
        location::call(mount, request::CreateDisk { path, size })?;
        let flags = OFlags::WRONLY | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
        let file = openat(&self.dir, self.with_suffix(PARTIAL_SUFFIX), flags, Mode::empty());
        let file = File::from(file.with_context(|| self.replaced_error())?);
        ensure!(is_new(&file, size, began)?, "{}", self.replaced_error());
        let handle = format!("/proc/{}/fd/{}", std::process::id(), file.as_raw_fd()).into();
        Ok(Partial { inode: file.metadata()?.ino(), file, handle })
    }

    fn replaced_error(&self) -> String {
        let shown = self.partial_shown();
        format!("{shown} is not the disk that was just created: another process replaced it")
    }

    fn ensure_inode(&self, inode: u64, name: &OsStr) -> Result<()> {
        let found = statat(&self.dir, name, AtFlags::SYMLINK_NOFOLLOW).map(|it| it.st_ino);
        ensure!(found == Ok(inode), "{}", self.replaced_error());
        Ok(())
    }

    /// Deletes a disk that could not be filled.
    pub fn delete(&self, disk: Arc<Partial>) -> Result<()> {
        let (name, inode) = (self.with_suffix(PARTIAL_SUFFIX), disk.inode);
        // The space is freed only after the last close.
        drop(disk);
        self.ensure_inode(inode, &name)?;
        unlinkat(&self.dir, &name, AtFlags::empty())?;
        Ok(())
    }

    /// Renames the complete disk, unless its name was taken in the meantime.
    pub fn publish(&self, disk: &Partial) -> Result<()> {
        let partial = self.with_suffix(PARTIAL_SUFFIX);
        self.ensure_inode(disk.inode, &partial)?;
        let renamed =
            renameat_with(&self.dir, &partial, &self.dir, &self.name, RenameFlags::NOREPLACE);
        renamed.with_context(|| {
            let (partial, name) = (self.partial_shown(), self.shown());
            format!(
                "the new disk is complete but cannot be renamed to {name}: `mv` {partial} to \
                 another name"
            )
        })?;
        let durable = File::open(&self.dir).and_then(|dir| dir.sync_all());
        durable.with_context(|| format!("cannot sync the directory of {}", self.shown()))?;
        self.ensure_inode(disk.inode, &self.name)
    }
}

impl Partial {
    /// The open disk.
    pub fn file(&self) -> &File {
        &self.file
    }

    /// A path by which other processes can open it.
    pub fn handle(&self) -> &Path {
        &self.handle
    }
}

/// Other users can neither create files owned by this user nor set their times, so an older or
/// non-empty file cannot pass.
fn is_new(file: &File, size: u64, began: SystemTime) -> Result<bool> {
    let metadata = file.metadata()?;
    let began = began.duration_since(UNIX_EPOCH).unwrap_or_default().saturating_sub(TICK);
    let (seconds, nanos) = (metadata.mtime().try_into()?, metadata.mtime_nsec().try_into()?);
    let is_ours = metadata.uid() == rustix::process::geteuid().as_raw() && metadata.nlink() == 1;
    let is_empty = metadata.is_file() && metadata.len() == size && metadata.blocks() == 0;
    Ok(is_ours && is_empty && Duration::new(seconds, nanos) >= began)
}
