//! A disk of a mounted volume, and requests about it.
//!
//! Its directory may belong to a user, who can replace entries at any time. So the directory is
//! held open, and no link in it is followed.

use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context, Result};
use lunfs_api::reply::DiskUsage;
use lunfs_api::request::{self, SnapshotName};
use lunfs_api::source::Needed;
use lunfs_api::transfer::{History, Role, Version};
use lunfs_api::{Call, ErrorKind};
use lunfs_format::xattr::{ANY_FORMAT_XATTR, BOOT_XATTR, LINEAGE_XATTR, RAW_XATTR};
use lunfs_rules::disk_state::Operation;
use lunfs_sys::text::{decode, encode, hex};
use lunfs_sys::trusted_path::PathHandle;
use lunfs_sys::{HostError, Mount, random_bytes};
use rustix::fs::{self, Mode, OFlags, RenameFlags, XattrFlags};
use rustix::io::Errno;

use crate::failure::{is_absent, is_no_disk, refused, require};
use crate::{control, location};

/// The longest attribute, and list of attributes.
const XATTR_MAX: usize = 64 << 10;

/// A name in a directory of a volume.
#[derive(Clone)]
pub struct Disk {
    /// Its mount.
    pub mount: Mount,
    /// Its directory, below the root of the volume.
    inside: PathBuf,
    dir: Arc<PathHandle>,
    name: OsString,
}

/// Sends a request.
pub fn call<C: Call>(mount: &Mount, request: C) -> Result<C::Reply> {
    Ok(control::call(mount, request)?)
}

/// The identity of the volume of a mount.
pub fn volume_of(mount: &Mount) -> Result<String> {
    Ok(call(mount, request::Lease { holds: None })?.volume)
}

/// The path of a disk below its mount point, and its figures unless it is damaged.
pub type Listed = (PathBuf, Option<DiskUsage>);

/// Visits each disk of a volume, and the error of each directory that cannot be listed.
pub fn each_disk(mount: &Mount, visit: &mut dyn FnMut(Result<Listed>) -> Result<()>) -> Result<()> {
    let mut next = vec![(PathBuf::new(), 0)];
    while let Some((dir, after)) = next.pop() {
        let batch =
            call(mount, request::Disks { path: encode(&dir), after, space: false, is_brief: true });
        let batch = batch.or_else(|error| visit(Err(error)).map(|()| Default::default()))?;
        next.extend(batch.next.map(|after| (dir.clone(), after)));
        next.extend(batch.directories.iter().flatten().map(|name| (dir.join(decode(name)), 0)));
        for disk in batch.disks {
            visit(Ok((dir.join(decode(&disk.path)), disk.usage)))?;
        }
    }
    Ok(())
}

/// `prefix` and a random suffix.
pub fn unique(prefix: &str) -> String {
    format!("{prefix}{}", hex(&random_bytes::<4>()))
}

/// The names of the regular files in a directory.
fn file_names(dir: &Path) -> io::Result<Vec<OsString>> {
    let mut names = Vec::new();
    for entry in std::fs::read_dir(dir)? {
        let entry = entry?;
        match entry.file_type() {
            Err(e) if e.kind() == io::ErrorKind::NotFound => {}
            kind => names.extend(kind?.is_file().then(|| entry.file_name())),
        }
    }
    Ok(names)
}

/// Whether [`Disk::named`] has failed to examine a path, rather than found it missing or unfit.
fn is_failed_lookup(error: &anyhow::Error) -> bool {
    error
        .downcast_ref::<HostError>()
        .is_some_and(|error| error.is_timeout() || !error.kind().is_none_or(is_absent))
}

impl Disk {
    /// The disk that a path leads to.
    pub fn find(path: &Path) -> Result<Disk> {
        Disk::named(PathHandle::find(path)?.name())
    }

    /// A name that need not exist.
    pub fn named(path: &Path) -> Result<Disk> {
        let name = path.file_name().filter(|name| encode(path).ends_with(&encode(name)));
        let name = name.with_context(|| format!("{} is not a file name", encode(path)))?.into();
        let dir = path.parent().filter(|dir| !dir.as_os_str().is_empty()).unwrap_or(Path::new("."));
        let (mount, inside) = control::file_to_change(dir).map_err(|error| {
            match std::path::absolute(path).is_ok_and(|path| location::mounted_at(&path).is_ok()) {
                true => {
                    HostError::invalid(format!("{} is a mount point, not a disk", encode(path)))
                }
                false => error,
            }
        })?;
        require!(!mount.is_read_only(), ReadOnly, "{} is mounted read-only", encode(&mount.point));
        Ok(Disk { mount, inside, dir: Arc::new(PathHandle::find(dir)?), name })
    }

    /// Like [`Disk::named`]. `None`: its directory is gone, or on no writable mount of a volume.
    pub fn named_if_mounted(path: &Path) -> Result<Option<Disk>> {
        match Disk::named(path) {
            Err(error) if is_failed_lookup(&error) => Err(error),
            disk => Ok(disk.ok()),
        }
    }

    /// Another name in its directory.
    pub fn sibling(&self, name: impl Into<OsString>) -> Disk {
        Disk { name: name.into(), ..self.clone() }
    }

    /// Its name while it is incomplete.
    pub fn partial(&self) -> Disk {
        self.sibling([&*self.name, OsStr::new(request::PARTIAL_SUFFIX)].join(OsStr::new("")))
    }

    /// Its path in requests.
    pub fn path(&self) -> String {
        encode(self.inside.join(&self.name)).trim_start_matches('/').into()
    }

    /// Its absolute path, for people.
    pub fn shown(&self) -> String {
        encode(self.dir.name().join(&self.name))
    }

    /// Its directory.
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Its name in that directory, wherever the directory is now.
    pub fn entry(&self) -> PathBuf {
        self.dir().join(&self.name)
    }

    /// The files beside it, and itself, whose names are wanted.
    pub fn siblings(&self, is_wanted: impl Fn(&[u8]) -> bool) -> Result<Vec<Disk>> {
        let unreadable = || format!("cannot list {}", encode(self.dir.name()));
        let mut names = file_names(self.dir()).with_context(unreadable)?;
        names.retain(|name| is_wanted(name.as_encoded_bytes()));
        Ok(names.into_iter().map(|name| self.sibling(name)).collect())
    }

    /// Sends a request to its daemon.
    pub fn call<C: Call>(&self, request: C) -> Result<C::Reply> {
        call(&self.mount, request)
    }

    /// Whether anything has its name.
    pub fn exists(&self) -> Result<bool> {
        match fs::statat(&*self.dir, &self.name, fs::AtFlags::SYMLINK_NOFOLLOW) {
            Err(Errno::NOENT) => Ok(false),
            found => found.map(|_| true).with_context(|| format!("cannot access {}", self.shown())),
        }
    }

    /// Fails if anything has its name.
    pub fn ensure_free(&self) -> Result<()> {
        let why = format!("{} exists; nothing was done: give another name", self.shown());
        require!(!self.exists()?, Exists, "{why}");
        Ok(())
    }

    /// Opens it.
    pub fn open(&self, flags: OFlags) -> Result<File> {
        let flags = flags | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
        let file = match fs::openat(&*self.dir, &self.name, flags, Mode::empty()) {
            // NONBLOCK only guards against a FIFO, but makes a daemon of 0.7.0 refuse with this.
            Err(Errno::NXIO) if self.entry().is_file() => Err(Errno::BUSY),
            opened => opened.map(File::from),
        };
        let file = file.with_context(|| format!("cannot open {}", self.shown()))?;
        let found = file.metadata()?;
        let is_here = found.is_file() && found.dev() == fs::fstat(&*self.dir)?.st_dev;
        require!(is_here, Invalid, "{} is no disk of its volume", self.shown());
        Ok(file)
    }

    /// A path to its inode, for attributes.
    pub fn handle(&self) -> Result<PathHandle> {
        Ok(PathHandle::new(self.open(OFlags::PATH)?.into())?)
    }

    /// Gives it a free name in its directory.
    pub fn rename(&self, to: &Disk) -> Result<()> {
        let (dir, free) = (&*self.dir, RenameFlags::NOREPLACE);
        let renamed = fs::renameat_with(dir, &self.name, dir, &to.name, free);
        renamed.with_context(|| format!("cannot rename {} to {}", self.shown(), to.shown()))
    }

    /// Removes its name at once.
    pub fn unlink(&self) -> Result<()> {
        let removed = fs::unlinkat(&*self.dir, &self.name, fs::AtFlags::empty());
        removed.with_context(|| format!("cannot remove {}", self.shown()))
    }

    /// Deletes it, unless it is in use.
    pub fn delete(&self) -> Result<()> {
        self.call(request::DeleteDisk { path: self.path(), is_forced: false }).map(drop)
    }

    /// Its role and snapshots.
    pub fn history(&self) -> Result<History> {
        self.call(request::History { path: self.path() })
    }

    /// Like [`Disk::history`]. `None`: no disk has this name.
    pub fn find_history(&self) -> Result<Option<History>> {
        match self.history() {
            Err(error) if is_no_disk(&error) => Ok(None),
            history => history.map(Some),
        }
    }

    /// The source that it still needs.
    pub fn source(&self) -> Result<Option<Needed>> {
        self.call(request::SourceOf { path: self.path() })
    }

    /// Whether it is an anchored disk.
    pub fn is_anchored(&self) -> Result<bool> {
        match self.call(request::Disk { path: self.path(), space: false }) {
            Err(error) if is_no_disk(&error) => Ok(false),
            found => Ok(found?.anchored),
        }
    }

    /// The sector size that its guests need, if that is not 512 bytes. QEMU rewrites the volume's
    /// sector around a smaller write, which on an anchored disk undoes that of another guest.
    pub fn large_sector(&self) -> Result<Option<u32>> {
        let sector = self.call(request::Info)?.properties.logical_block;
        Ok((sector as usize > lunfs_format::SECTOR && self.is_anchored()?).then_some(sector))
    }

    /// Fails with the refusal that an operation would meet now.
    pub fn check(&self, operation: Operation) -> Result<()> {
        self.check_data(operation, None)
    }

    /// Like [`Disk::check`], for its current state or a snapshot.
    pub fn check_data(&self, operation: Operation, snapshot: Option<&str>) -> Result<()> {
        let (operation, snapshot) = (operation.name().into(), snapshot.map(Into::into));
        self.call(request::Check { path: self.path(), operation, snapshot }).map(drop)
    }

    /// The space of its volume.
    pub fn space(&self) -> Result<fs::StatVfs> {
        fs::fstatvfs(&*self.dir).with_context(|| format!("cannot access {}", self.shown()))
    }

    /// The space of its volume, for a caller that refuses work unless these bytes are available.
    pub fn space_for(&self, bytes: u64) -> Result<fs::StatVfs> {
        let space = self.space()?;
        if bytes <= space.f_bavail.saturating_mul(space.f_frsize) {
            return Ok(space);
        }
        // The group may not ask, and keeps the figure that it has.
        drop(self.call(request::ConfirmSpace { bytes }));
        self.space()
    }

    /// The MiB that its guest reads while it boots.
    pub fn boot_trace(&self) -> Result<Vec<u32>> {
        let value = self.xattr(BOOT_XATTR)?.unwrap_or_default();
        Ok(value.as_chunks().0.iter().map(|piece| u32::from_le_bytes(*piece)).collect())
    }

    /// Sets the MiB that its guest reads while it boots.
    pub fn set_boot_trace(&self, trace: &[u32]) -> Result<()> {
        let value: Vec<u8> = trace.iter().flat_map(|piece| piece.to_le_bytes()).collect();
        self.set_xattr(BOOT_XATTR, (!value.is_empty()).then_some(&value))
    }

    /// The snapshot of this name.
    pub fn version(&self, name: &str) -> Result<Version> {
        let found = self.history()?.versions.into_iter().find(|version| version.name == name);
        found.ok_or_else(|| {
            refused(ErrorKind::NotFound, format!("{} has no snapshot {name:?}", self.shown()))
        })
    }

    /// Sets or removes its role, durably.
    pub fn set_role(&self, role: Option<&Role>, unchanged_since: Option<&str>) -> Result<()> {
        let role = role.cloned().map(Box::new);
        let unchanged_since = unchanged_since.map(Into::into);
        let (path, promotes, accepts_damage) = (self.path(), None, false);
        self.call(request::SetRole { path, role, unchanged_since, promotes, accepts_damage })
            .map(drop)
    }

    /// Takes a snapshot whose name is `prefix` and a random suffix.
    pub fn snapshot(&self, prefix: &str) -> Result<Version> {
        self.snapshot_as(&unique(prefix))
    }

    /// Takes a snapshot.
    pub fn snapshot_as(&self, name: &str) -> Result<Version> {
        let all = vec![SnapshotName { path: self.path(), name: name.into() }];
        self.call(request::CreateSnapshots { all })?;
        self.version(name)
    }

    /// Its serial.
    pub fn serial(&self) -> Result<String> {
        Ok(self.call(request::Serial { path: self.path(), change: None })?.serial)
    }

    /// Sets its serial, and whether it is known to hold a guest's bytes.
    pub fn set_identity(&self, serial: Option<String>, is_raw: bool) -> Result<()> {
        self.set_xattr(ANY_FORMAT_XATTR, (!is_raw).then_some(b"1"))?;
        self.call(request::Serial { path: self.path(), change: serial }).map(drop)
    }

    /// Whether it is known to hold a guest's bytes, whatever they resemble.
    pub fn is_raw(&self) -> Result<bool> {
        Ok(self.xattr(RAW_XATTR)?.is_some())
    }

    /// Its lineage, if it has one.
    pub fn lineage(&self) -> Result<Option<String>> {
        Ok(self.xattr(LINEAGE_XATTR)?.map(|value| String::from_utf8_lossy(&value).into()))
    }

    /// Its lineage, which is created if need be.
    pub fn ensure_lineage(&self) -> Result<String> {
        if let Some(lineage) = self.lineage()? {
            return Ok(lineage);
        }
        let new = hex(&random_bytes::<16>());
        match fs::setxattr(&*self.handle()?, LINEAGE_XATTR, new.as_bytes(), XattrFlags::CREATE) {
            Ok(()) | Err(Errno::EXIST) => {
                // Before any other disk gets it, which a crash in between would orphan.
                self.call(request::Sync)?;
                self.lineage()?.context("its lineage was removed")
            }
            Err(e) => Err(e).with_context(|| format!("cannot change {}", self.shown())),
        }
    }

    /// The value of an attribute.
    pub fn xattr(&self, name: &[u8]) -> Result<Option<Vec<u8>>> {
        let mut value = vec![0; XATTR_MAX];
        match fs::getxattr(&*self.handle()?, name, &mut value) {
            Ok(len) => Ok(Some(value[..len].into())),
            Err(Errno::NODATA) => Ok(None),
            Err(e) => {
                Err(e).with_context(|| format!("cannot read an attribute of {}", self.shown()))
            }
        }
    }

    /// Sets or removes an attribute.
    pub fn set_xattr(&self, name: &[u8], value: Option<&[u8]>) -> Result<()> {
        let changed = match value {
            Some(value) => fs::setxattr(&*self.handle()?, name, value, XattrFlags::empty()),
            None => fs::removexattr(&*self.handle()?, name),
        };
        let changed = changed.or_else(|e| if e == Errno::NODATA { Ok(()) } else { Err(e) });
        changed.with_context(|| format!("cannot change an attribute of {}", self.shown()))
    }

    /// The names of the attributes that users have set, and of its ACL.
    pub fn xattr_names(&self) -> Result<Vec<Vec<u8>>> {
        let mut list = vec![0u8; XATTR_MAX];
        let len = fs::listxattr(&*self.handle()?, &mut list)?;
        Ok(list[..len]
            .split(|byte| *byte == 0)
            .filter(|name| !name.is_empty())
            .map(Into::into)
            .collect())
    }
}

#[cfg(test)]
mod tests {
    use lunfs_harness::Scratch;

    use super::*;

    #[test]
    fn a_directory_that_cannot_be_listed_is_not_empty() {
        let scratch = Scratch::dir("siblings");
        let file = scratch.path().join("file");
        std::fs::write(&file, "").unwrap();
        std::fs::create_dir(scratch.path().join("directory")).unwrap();
        assert_eq!(file_names(scratch.path()).unwrap(), ["file"]);
        assert!(file_names(&file).is_err());
    }

    #[test]
    fn a_failed_lookup_does_not_show_that_a_volume_is_unmounted() {
        for (error, expected) in [
            (HostError::new("it is not on a mounted lunfs volume"), false),
            (HostError::io("a deleted directory", Errno::NOENT), false),
            (HostError::io("a bad block", Errno::IO), true),
            (HostError::timeout("a hung mount"), true),
        ] {
            let error = error.into();
            assert_eq!(is_failed_lookup(&error), expected, "{error}");
        }
    }
}
