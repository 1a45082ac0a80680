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

use anyhow::{Context, Result, bail, ensure};
use lunfs_api::request::PARTIAL_SUFFIX;
use lunfs_host::Mount;
use lunfs_host::sys::trusted_path::PinnedPath;
use rustix::fs::{AtFlags, Mode, OFlags, StatVfs, fstat, fstatvfs, openat, statat, unlinkat};
use rustix::io::Errno;

use crate::client::location;

/// A free name for a disk.
pub struct Target {
    dir: PinnedPath,
    name: OsString,
    /// Relative to the volume root.
    path: String,
    /// Where the whole volume is mounted.
    root: PathBuf,
}

/// A disk that is being filled under its temporary name.
pub struct Partial {
    file: File,
    handle: PathBuf,
}

impl Target {
    /// Opens the directory. `path` is relative to the volume root.
    pub fn new(name: &Path, mount: &Mount, path: String) -> Result<Target> {
        let shown = location::shown(name);
        let dir = name.parent().filter(|dir| !dir.as_os_str().is_empty());
        let dir = PinnedPath::find(dir.unwrap_or(Path::new(".")))?;
        let name = name.file_name().with_context(|| format!("{shown} is not a file name"))?;
        Ok(Target { dir, name: name.to_owned(), path, root: location::whole_mount(mount).point })
    }

    /// Its path below the root of the volume when the command began.
    pub fn path(&self) -> &str {
        &self.path
    }

    /// The inode number of its directory.
    pub fn directory(&self) -> Result<u64> {
        Ok(fstat(&self.dir)?.st_ino)
    }

    /// Display name of the disk.
    pub fn shown(&self) -> String {
        location::shown(self.dir.name().join(&self.name))
    }

    /// Display name of the partial disk.
    fn partial_shown(&self) -> String {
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
                "{shown} exists: a job is filling it, or has lost its daemon; nothing was \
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
        let (mode, unnamed) =
            (Mode::RUSR | Mode::WUSR, OFlags::RDWR | OFlags::TMPFILE | OFlags::CLOEXEC);
        let file = match openat(&self.dir, &name, flags, mode) {
            Ok(file) => unlinkat(&self.dir, &name, AtFlags::empty()).map(|()| file),
            // An ID-mapped mount may have no mapping for the caller.
            Err(Errno::OVERFLOW) => rustix::fs::open(&self.root, unnamed, mode),
            Err(error) => Err(error),
        };
        Ok(file.context("cannot create a temporary file on the volume")?.into())
    }

    /// Opens the partial disk that the daemon has created with this inode number.
    pub fn open_partial(&self, inode: u64) -> Result<Partial> {
        let flags = OFlags::WRONLY | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
        let (name, shown) = (self.with_suffix(PARTIAL_SUFFIX), self.partial_shown());
        let file = openat(&self.dir, name, flags, Mode::empty());
        let file = File::from(file.with_context(|| format!("cannot open {shown}"))?);
        let found = file.metadata()?;
        ensure!(
            (found.dev(), found.ino()) == (fstat(&self.dir)?.st_dev, inode),
            "{shown} is not the disk that was just created: another process replaced it"
        );
        let handle = format!("/proc/{}/fd/{}", std::process::id(), file.as_raw_fd()).into();
        Ok(Partial { file, handle })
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
