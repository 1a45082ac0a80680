//! The files in `.lunfs/scrub`, and the snapshots that they belong to.
//!
//! Invariant: a file is replaced as a whole, and only under the lock. Without that, a process only
//! adds the file of a snapshot that has none, or removes that of a deleted one.

use std::collections::BTreeSet;
use std::fs::{self, DirBuilder, File, TryLockError};
use std::io::{self, Read as _, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use lunfs_api::transfer::{History, Version};
use lunfs_api::{ErrorKind, request};
use lunfs_client::disk::{Disk, call, unique};
use lunfs_client::failure::{failure_of, is_no_disk, refused};
use lunfs_sys::Mount;
use lunfs_sys::text::{decode, encode};
use lunfs_sys::trusted_path::{Directory, PathHandle, is_trusted};
use rustix::io::Errno;

use super::sums::{self, HEADER, Sums};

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

    /// The name of its file. 0.4.0 may give a snapshot the ID of a deleted one.
    pub(super) fn key(&self) -> String {
        let (seconds, nanos) = self.version.created;
        format!("{}-{}-{seconds}.{nanos:09}", self.inode, self.id)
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
    let mut next = vec![(PathBuf::new(), 0)];
    while let Some((dir, after)) = next.pop() {
        let batch = call(mount, request::Disks { path: encode(&dir), after, space: false });
        let batch = batch.or_else(|error| visit(Err(error)).map(|()| Default::default()))?;
        next.extend(batch.next.map(|after| (dir.clone(), after)));
        next.extend(batch.directories.iter().flatten().map(|name| (dir.join(decode(name)), 0)));
        for path in batch.disks.iter().map(|disk| mount.point.join(&dir).join(decode(&disk.path))) {
            match Disk::named(&path).and_then(|disk| Snapshot::all(&disk)) {
                Err(error)
                    if is_no_disk(&error) || path.try_exists().is_ok_and(|exists| !exists) => {}
                // It may have several names, or be hidden by another mount.
                Ok(all)
                    if all.first().is_none_or(|first| {
                        first.disk.mount.device != mount.device || !seen.insert(first.key())
                    }) => {}
                all => visit(all.with_context(|| encode(&path)))?,
            }
        }
    }
    Ok(())
}

/// `None`: it is missing, or a user may have planted it, which must not stop backups.
fn trusted_directory(path: &Path) -> io::Result<Option<PathHandle>> {
    // A link gives `NotADirectory`. An ID-mapped mount may show root's directory as a closed one.
    use io::ErrorKind::{NotADirectory, NotFound, PermissionDenied};
    let dir = match Directory::open(path) {
        Err(e) if matches!(e.kind(), NotFound | NotADirectory | PermissionDenied) => {
            return Ok(None);
        }
        dir => PathHandle::new(dir?.file)?,
    };
    let found = dir.metadata()?;
    Ok((is_trusted(found.uid()) && found.mode() & 0o022 == 0).then_some(dir))
}

/// The directory with the checksums of a volume.
pub(super) struct Store {
    dir: PathHandle,
    lock: Option<File>,
}

impl Store {
    /// `None`: the volume was never scrubbed.
    pub fn open(mount: &Mount) -> Result<Option<Store>> {
        let mounts = lunfs_client::control::lunfs_mounts()?;
        let whole = mounts.iter().find(|other| other.device == mount.device).unwrap_or(mount);
        let point = if mount.root == whole.root { &mount.point } else { &whole.point };
        let path = point.join(".lunfs/scrub");
        let dir =
            trusted_directory(&path).with_context(|| format!("cannot open {}", encode(&path)))?;
        Ok(dir.map(|dir| Store { dir, lock: None }))
    }

    /// Creates it if need be, and keeps the scrubs and mends of all hosts out.
    pub fn lock(mount: &Mount) -> Result<Store> {
        let (mut path, shown) = (mount.point.clone(), encode(&mount.point));
        ensure!(mount.root.parent().is_none(), "{shown} shows only a part of its volume");
        for name in [".lunfs", "scrub"] {
            let parent = PathHandle::find(&path)?;
            path.push(name);
            match DirBuilder::new().mode(0o700).create(parent.join(name)) {
                Err(e) if e.kind() == io::ErrorKind::AlreadyExists => {}
                made => made.with_context(|| format!("cannot create {}", encode(&path)))?,
            }
        }
        let unsafe_path = || format!("{} is a link, or others can change it", encode(&path));
        let mut store = Store::open(mount)?.with_context(unsafe_path)?;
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

    /// `None`: it has no checksums. Fails if they are damaged, since new ones would prove nothing.
    pub fn load(&self, snapshot: &Snapshot) -> Result<Option<Sums>> {
        let Some(bytes) = self.read(&snapshot.key(), u64::MAX)? else { return Ok(None) };
        if let Some(sums) = Sums::decode(&bytes) {
            return Ok(Some(sums));
        }
        if self.lock.is_some() {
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
        let header = self.read(&snapshot.key(), HEADER as u64)?;
        if header.is_none_or(|header| sums::is_sound(&header)) {
            Ok(None)
        } else {
            self.load(snapshot)
        }
    }

    pub fn save(&self, snapshot: &Snapshot, sums: &Sums) -> Result<()> {
        self.write(&snapshot.key(), &sums.encode())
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
        let (new, path) = (self.dir.join(unique("new-")), self.dir.join(name));
        let written = File::create_new(&new).and_then(|mut file| {
            file.write_all(bytes)?;
            // Before it has its name: a crash in between must not lose the old checksums.
            file.sync_all()?;
            if self.lock.is_some() { fs::rename(&new, path) } else { fs::hard_link(&new, path) }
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
        assert!(is_found(&"x".repeat(999)).is_err());
    }

    #[test]
    fn checksums_are_not_lost_because_a_read_has_failed_for_another_reason() {
        let failed = |errno| anyhow::Error::from(io::Error::from(errno)).context("a read");
        assert!(are_lost(&refused(ErrorKind::Corrupt, "damaged".into())));
        assert!(are_lost(&failed(Errno::IO)));
        assert!(!are_lost(&failed(Errno::MFILE)) && !are_lost(&failed(Errno::NOTCONN)));
    }
}
