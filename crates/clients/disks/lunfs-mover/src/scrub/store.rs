//! The files in `.lunfs/scrub`, and the snapshots that they belong to.
//!
//! Invariant: a file is replaced as a whole. Without the lock, a process replaces one only to add a
//! finding, or while its job locks the disk. Otherwise it only adds the file of a snapshot that has
//! none, or removes those of a deleted disk. The daemon removes the file of a snapshot with it.

use std::collections::BTreeSet;
use std::fs::{self, DirBuilder, File, TryLockError};
use std::io::{self, Read as _, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use lunfs_api::scrub::{Ancestry, DIRECTORY, SOUND_HEADER, file_name};
use lunfs_api::transfer::{History, Version};
use lunfs_api::{ErrorKind, request};
use lunfs_client::disk::{self, Disk, unique};
use lunfs_client::failure::{failure_of, is_absent, is_no_disk, refused, require};
use lunfs_format::xattr::CHECKSUMS_XATTR;
use lunfs_sys::Mount;
use lunfs_sys::text::encode;
use lunfs_sys::trusted_path::{Directory, PathHandle, is_trusted};
use rustix::fs::{CWD, RenameFlags, XattrFlags};
use rustix::io::Errno;

use super::sums::Sums;

/// A snapshot of a disk.
#[derive(Clone)]
pub struct Snapshot {
    /// Its disk.
    pub disk: Disk,
    /// Its name, time and size.
    pub version: Version,
    pub(super) id: String,
    /// The inode number of its disk.
    pub(super) inode: u64,
}

impl Snapshot {
    /// The snapshots of a disk, oldest first.
    pub fn all(disk: &Disk) -> Result<Vec<Snapshot>> {
        let History { inode, versions, ids, .. } = disk.history()?;
        let one = |(version, id)| Snapshot { disk: disk.clone(), version, id, inode };
        Ok(versions.into_iter().zip(ids).map(one).collect())
    }

    /// The name of its file.
    pub(super) fn key(&self) -> String {
        file_name(self.inode, &self.id, self.version.created)
    }

    /// `DISK@NAME`.
    pub fn shown(&self) -> String {
        format!("{}@{}", self.disk.shown(), self.version.name)
    }

    /// Whether it was deleted, or its disk renamed.
    pub(super) fn is_gone(&self) -> bool {
        let lacks_it = |history: History| !history.versions.contains(&self.version);
        self.disk.history().map_or_else(|error| is_no_disk(&error), lacks_it)
    }
}

/// How a version of `disk` is related to the snapshots of `origin`.
pub(super) fn ancestry(origin: &Disk, disk: &Disk, version: &Version) -> Result<Ancestry> {
    let (path, snapshot, origin) = (disk.path(), version.name.clone(), origin.path());
    disk.call(request::Ancestors { path, snapshot, origin })
}

/// The snapshots with these IDs, in their order.
pub(super) fn with_ids(all: &[Snapshot], ids: &[String]) -> Vec<Snapshot> {
    ids.iter().filter_map(|id| all.iter().find(|snapshot| snapshot.id == *id)).cloned().collect()
}

/// Whether an error of a scrub means damage, rather than a failure to look for it.
pub fn is_damage(error: &anyhow::Error) -> bool {
    failure_of(error).kind == ErrorKind::Corrupt
}

/// Whether checksums that have failed to load are lost, so that another attempt would fail too.
pub(super) fn are_lost(error: &anyhow::Error) -> bool {
    let errno = error.downcast_ref().and_then(Errno::from_io_error);
    is_damage(error) || matches!(errno, Some(Errno::IO | Errno::UCLEAN))
}

/// Calls `visit` with the snapshots of each disk of a volume, and goes on after an error.
pub(super) fn each_disk(
    mount: &Mount,
    mut visit: impl FnMut(Result<Vec<Snapshot>>) -> Result<()>,
) -> Result<()> {
    let mut seen = BTreeSet::new();
    disk::each_disk(mount, &mut |listed| {
        match listed.and_then(|(path, _)| snapshots_at(mount, &path)) {
            // It may have several names.
            Ok(all) if all.first().is_none_or(|first| !seen.insert(first.key())) => Ok(()),
            all => visit(all),
        }
    })
}

/// The snapshots of the disk at a path below a mount point. There are none if it has just left that
/// path, or if another mount hides it.
pub(super) fn snapshots_at(mount: &Mount, path: &Path) -> Result<Vec<Snapshot>> {
    let path = mount.point.join(path);
    let list = |disk: Disk| match disk.mount.device == mount.device {
        true => Snapshot::all(&disk),
        false => Ok(Vec::new()),
    };
    match Disk::named(&path).and_then(list) {
        Err(error) if is_no_disk(&error) || path.try_exists().is_ok_and(|exists| !exists) => {
            Ok(Vec::new())
        }
        all => all.with_context(|| encode(&path)),
    }
}

/// `None`: it is missing, or a user may have planted it, which must not stop backups.
fn trusted_directory(path: &Path) -> io::Result<Option<PathHandle>> {
    // A link counts as absent. An ID-mapped mount may show root's directory as a closed one.
    let dir = match Directory::open(path) {
        Err(e) if is_absent(e.kind()) || e.kind() == io::ErrorKind::PermissionDenied => {
            return Ok(None);
        }
        dir => PathHandle::new(dir?.file)?,
    };
    let found = dir.metadata()?;
    Ok((is_trusted(found.uid()) && found.mode() & 0o022 == 0).then_some(dir))
}

/// When a repair has lost data of the volume with this root, unless that was accepted.
pub(super) fn repaired_ms(root: &Path) -> rustix::io::Result<Option<u64>> {
    let mut seconds = [0; 8];
    match rustix::fs::getxattr(root, lunfs_format::REPAIRED, &mut seconds) {
        Err(Errno::NODATA) => Ok(None),
        len => len.map(|_| Some(u64::from_le_bytes(seconds).saturating_mul(1000))),
    }
}

/// A mount of the same daemon that shows all of the volume, if there is one.
fn whole(mount: &Mount) -> Result<Mount> {
    if mount.root.parent().is_none() {
        return Ok(mount.clone());
    }
    let mut mounts = lunfs_client::control::lunfs_mounts()?.into_iter();
    Ok(mounts.find(|other| other.device == mount.device).unwrap_or_else(|| mount.clone()))
}

/// The files of checksums in a directory and `depth` levels below it, with their former names.
fn lost_files(dir: &Path, depth: u32) -> Result<Vec<(PathBuf, String)>> {
    let mut found = Vec::new();
    if trusted_directory(dir)?.is_none() {
        return Ok(found);
    }
    for entry in fs::read_dir(dir)? {
        let (path, mut name) = (entry?.path(), [0; 255]);
        match rustix::fs::lgetxattr(&path, CHECKSUMS_XATTR, &mut name) {
            Ok(len) => found.push((path, String::from_utf8_lossy(&name[..len]).replace('/', ""))),
            Err(Errno::NODATA) if depth > 0 => found.extend(lost_files(&path, depth - 1)?),
            Err(Errno::NODATA | Errno::NOENT) => {}
            Err(error) => return Err(error).with_context(|| encode(&path)),
        }
    }
    Ok(found)
}

/// The directory with the checksums of a volume.
pub(super) struct Store {
    /// A mount of the whole volume.
    pub mount: Mount,
    dir: PathHandle,
    lock: Option<File>,
}

impl Store {
    /// `None`: the volume has no checksums.
    pub fn open(mount: &Mount) -> Result<Option<Store>> {
        let mount = whole(mount)?;
        let lost = match repaired_ms(&mount.point)? {
            Some(_) => lost_files(&mount.point.join("lost+found"), DIRECTORY.len() as u32)?,
            None => Vec::new(),
        };
        if lost.is_empty() {
            return Store::find(mount);
        }
        let store = Store::make(mount)?;
        for (path, name) in lost {
            let home = store.dir.join(&name);
            match rustix::fs::renameat_with(CWD, &path, CWD, home, RenameFlags::NOREPLACE) {
                Ok(()) | Err(Errno::EXIST | Errno::NOENT) => {}
                Err(error) => return Err(error).with_context(|| store.failure("restore", &name)),
            }
        }
        Ok(Some(store))
    }

    /// Creates it if need be.
    pub fn create(mount: &Mount) -> Result<Store> {
        Store::open(mount)?.map_or_else(|| Store::make(whole(mount)?), Ok)
    }

    fn find(mount: Mount) -> Result<Option<Store>> {
        let path = mount.point.join(DIRECTORY.join("/"));
        let dir =
            trusted_directory(&path).with_context(|| format!("cannot open {}", encode(&path)))?;
        Ok(dir.map(|dir| Store { mount, dir, lock: None }))
    }

    fn make(mount: Mount) -> Result<Store> {
        let (mut path, shown) = (mount.point.clone(), encode(&mount.point));
        require!(
            mount.root.parent().is_none(),
            Unsupported,
            "{shown} shows only a part of its volume"
        );
        for (name, mode) in DIRECTORY.into_iter().zip([0o755, 0o700]) {
            let parent = PathHandle::find(&path)?;
            path.push(name);
            match DirBuilder::new().mode(mode).create(parent.join(name)) {
                Err(e) if e.kind() == io::ErrorKind::AlreadyExists => {}
                made => made.with_context(|| format!("cannot create {}", encode(&path)))?,
            }
        }
        let unsafe_path = || format!("{} is a link, or others can change it", encode(&path));
        Store::find(mount)?.with_context(unsafe_path)
    }

    /// Creates it if need be, and keeps the scrubs and mends of all hosts out.
    pub fn lock(mount: &Mount) -> Result<Store> {
        let (mut store, shown) = (Store::create(mount)?, encode(&mount.point));
        let lock = File::options().append(true).create(true).open(store.dir.join("lock"))?;
        match lock.try_lock() {
            Err(TryLockError::WouldBlock) => {
                let why = format!("{shown} is being scrubbed or mended (`lunfs job list`)");
                return Err(refused(ErrorKind::Busy, why));
            }
            locked => locked?,
        }
        store.lock = Some(lock);
        Ok(store)
    }

    /// The files of snapshots, and those that a crash has left.
    pub fn keys(&self) -> Result<BTreeSet<String>> {
        let names = fs::read_dir(&*self.dir)?.map(|entry| Ok(encode(entry?.file_name())));
        let mut names: BTreeSet<String> = names.collect::<Result<_>>()?;
        names.retain(|name| name.contains('-'));
        Ok(names)
    }

    pub fn has(&self, snapshot: &Snapshot) -> Result<bool> {
        let name = snapshot.key();
        self.dir.join(&name).try_exists().with_context(|| self.failure("access", &name))
    }

    /// The snapshots of `origin` that have checksums and on which a version of `disk` builds,
    /// nearest first. If there is none, the nearest in time stands in.
    pub fn ancestors(
        &self,
        origin: &Disk,
        disk: &Disk,
        version: &Version,
    ) -> Result<Vec<Snapshot>> {
        let mut all = Vec::new();
        for other in Snapshot::all(origin)?.into_iter().filter(|other| other.version != *version) {
            all.extend(self.has(&other)?.then_some(other));
        }
        if all.len() < 2 {
            return Ok(all);
        }
        let mut found = with_ids(&all, &ancestry(origin, disk, version)?.ancestors);
        if found.is_empty() {
            let earlier = all.iter().rfind(|other| other.version.created <= version.created);
            found.extend(earlier.or(all.first()).cloned());
        }
        Ok(found)
    }

    /// `None`: it has no checksums. Fails if they are damaged, since new ones would prove nothing.
    pub fn load(&self, snapshot: &Snapshot) -> Result<Option<Sums>> {
        let Some(bytes) = self.read(&snapshot.key(), u64::MAX)? else { return Ok(None) };
        if let Some(sums) = Sums::decode(&bytes) {
            return Ok(Some(sums));
        }
        if !bytes.is_empty() {
            // So that its header shows it.
            self.write(&snapshot.key(), &[])?;
        }
        let why = format!(
            "the checksums of {} are damaged: compare it with a backup, then run `lunfs scrub \
             --accept`",
            snapshot.shown()
        );
        Err(refused(ErrorKind::Corrupt, why))
    }

    /// Like `load`, but only if they list damage.
    pub fn load_damaged(&self, snapshot: &Snapshot) -> Result<Option<Sums>> {
        let header = self.read(&snapshot.key(), SOUND_HEADER.len() as u64)?;
        if header.is_none_or(|header| header == SOUND_HEADER) {
            Ok(None)
        } else {
            self.load(snapshot)
        }
    }

    pub fn save(&self, snapshot: &Snapshot, sums: &Sums) -> Result<()> {
        self.write(&snapshot.key(), &sums.encode())
    }

    /// Saves the first checksums of a snapshot, unless another process has.
    pub fn add(&self, snapshot: &Snapshot, sums: &Sums) -> Result<()> {
        let link = |new: &Path, path| match fs::hard_link(new, path) {
            Err(e) if e.kind() == io::ErrorKind::AlreadyExists => Ok(()),
            linked => linked,
        };
        self.write_by(link, &snapshot.key(), &sums.encode())
    }

    pub fn read(&self, name: &str, max: u64) -> Result<Option<Vec<u8>>> {
        let mut bytes = Vec::new();
        match File::open(self.dir.join(name))
            .and_then(|file| file.take(max).read_to_end(&mut bytes))
        {
            Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(None),
            read => read.map(|_| Some(bytes)).with_context(|| self.failure("read", name)),
        }
    }

    pub fn write(&self, name: &str, bytes: &[u8]) -> Result<()> {
        self.write_by(|new, path| fs::rename(new, path), name, bytes)
    }

    fn write_by(
        &self,
        give_name: impl Fn(&Path, PathBuf) -> io::Result<()>,
        name: &str,
        bytes: &[u8],
    ) -> Result<()> {
        let (new, path) = (self.dir.join(unique("new-")), self.dir.join(name));
        let written = File::create_new(&new).and_then(|mut file| {
            file.write_all(bytes)?;
            rustix::fs::fsetxattr(&file, CHECKSUMS_XATTR, name.as_bytes(), XattrFlags::empty())?;
            // Before it has its name: a crash in between must not lose the old checksums.
            file.sync_all()?;
            give_name(&new, path)?;
            // Before a move commits: after a crash in between, neither volume would have them.
            File::open(&*self.dir)?.sync_all()
        });
        drop(fs::remove_file(new));
        written.with_context(|| self.failure("write", name))
    }

    /// A file that stays only takes space.
    pub fn remove(&self, name: &str) {
        drop(fs::remove_file(self.dir.join(name)));
    }

    /// Removes a file without knowing that its snapshot is deleted.
    pub fn discard(&self, name: &str) {
        assert!(self.lock.is_some(), "only a scrub gives up checksums");
        self.remove(name);
    }

    fn failure(&self, verb: &str, name: &str) -> String {
        format!("cannot {verb} {}/{name}", self.dir.display())
    }
}

impl Drop for Store {
    fn drop(&mut self) {
        // A close alone would unlock in the background, perhaps after the next command has begun.
        self.lock.iter().for_each(|lock| drop(lock.unlock()));
    }
}

#[cfg(test)]
mod tests {
    use lunfs_harness::Scratch;

    use super::*;

    #[test]
    fn a_directory_that_cannot_be_opened_is_not_one_without_findings() {
        let scratch = Scratch::dir("checksums");
        let root = scratch.path().canonicalize().unwrap();
        let is_found = |name: &str| trusted_directory(&root.join(name)).map(|dir| dir.is_some());
        DirBuilder::new().mode(0o700).create(root.join("own")).unwrap();
        fs::write(root.join("file"), "").unwrap();
        std::os::unix::fs::symlink("own", root.join("link")).unwrap();
        std::os::unix::fs::symlink("loop", root.join("loop")).unwrap();
        assert!(is_found("own").unwrap());
        for planted in ["missing", "file", "file/scrub", "link", "loop/scrub"] {
            assert!(!is_found(planted).unwrap(), "{planted}");
        }
        assert!(is_found("no\0path").is_err());
    }

    #[test]
    fn checksums_are_not_lost_because_a_read_has_failed_for_another_reason() {
        let failed = |errno| anyhow::Error::from(io::Error::from(errno)).context("a read");
        assert!(are_lost(&refused(ErrorKind::Corrupt, "damaged".into())));
        assert!(are_lost(&failed(Errno::IO)));
        assert!(!are_lost(&failed(Errno::MFILE)) && !are_lost(&failed(Errno::NOTCONN)));
    }
}
