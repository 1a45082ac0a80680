//! Finds files by their paths below the mount point, and the paths of directories and disks.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt as _;

use lunfs_api::scrub;
use lunfs_core::{Error, FileId, FileKind, Kind};
use lunfs_format::BlockNo;
use lunfs_sys::text::{decode, encode};

use super::error::Outcome;
use super::server::Server;

/// Directories above one whose path is looked for, and entries per read of each.
const DEPTH_MAX: usize = 2048;
const BATCH: usize = 256;
/// The files whose paths are remembered.
const NAMES_MAX: usize = 1 << 16;

/// The paths at which disks were last seen: the core knows a disk only by its ID. Any host may have
/// renamed one since.
#[derive(Default)]
pub(super) struct DiskNames(RefCell<BTreeMap<FileId, String>>);

impl DiskNames {
    pub fn remember(&self, disk: FileId, path: &str) {
        let mut names = self.0.borrow_mut();
        if names.len() >= NAMES_MAX {
            names.pop_first();
        }
        names.insert(disk, path.into());
    }

    pub fn of(&self, disk: FileId) -> Option<String> {
        self.0.borrow().get(&disk).cloned()
    }
}

impl Server {
    /// The paths that these disks have now, in their order. One that has none, or is in a damaged
    /// directory, is left out. All directories are read if a remembered path is wrong or missing.
    pub(super) async fn disk_paths(&self, disks: &[FileId]) -> lunfs_core::Result<Vec<String>> {
        let mut paths = Vec::new();
        for disk in disks {
            match self.disk_names.of(*disk) {
                // After an error the search decides.
                Some(path) if self.find(&path).await.is_ok_and(|found| found == *disk) => {
                    paths.push(path);
                }
                _ => return self.search_paths(disks).await,
            }
        }
        Ok(paths)
    }

    /// Remembers the paths of all files, so that one search serves the requests for other disks.
    async fn search_paths(&self, wanted: &[FileId]) -> lunfs_core::Result<Vec<String>> {
        let checksums = scrub::DIRECTORY.join("/");
        let mut found = BTreeMap::new();
        let mut seen = BTreeSet::from([self.volume.root()]);
        let mut next = vec![(self.volume.root(), String::new(), 0)];
        while let Some((dir, prefix, after)) = next.pop() {
            let entries = match self.volume.dirs.readdir(dir, after, BATCH).await {
                Err(e) if matches!(e.kind, Kind::NotFound | Kind::Stale | Kind::Corrupt) => {
                    continue;
                }
                entries => entries?,
            };
            next.extend(entries.last().map(|last| (dir, prefix.clone(), last.cookie)));
            for entry in entries {
                let path = prefix.clone() + &encode(OsStr::from_bytes(&entry.name));
                match entry.kind {
                    FileKind::Directory if path != checksums && seen.insert(entry.id) => {
                        next.push((entry.id, path + "/", 0));
                    }
                    FileKind::File => {
                        self.disk_names.remember(entry.id, &path);
                        found.extend(wanted.contains(&entry.id).then_some((entry.id, path)));
                    }
                    _ => {}
                }
            }
        }
        Ok(wanted.iter().filter_map(|disk| found.remove(disk)).collect())
    }

    /// The path that the directory with this inode number has now.
    pub(super) async fn directory_path(&self, inode: u64) -> Outcome<String> {
        let (mut dir, mut names) = (self.volume.files.file_at(BlockNo(inode)).await?, Vec::new());
        while dir.id != self.volume.root() {
            if dir.kind != FileKind::Directory || names.len() == DEPTH_MAX {
                return Err(Error::from(Kind::NotDirectory).into());
            }
            names.insert(0, self.name_in(dir.parent, dir.id).await?);
            dir = self.volume.files.getattr(dir.parent).await?;
        }
        Ok(names.join("/"))
    }

    async fn name_in(&self, dir: FileId, file: FileId) -> lunfs_core::Result<String> {
        let mut after = 0;
        loop {
            let entries = self.volume.dirs.readdir(dir, after, BATCH).await?;
            if let Some(entry) = entries.iter().find(|entry| entry.id == file) {
                return Ok(encode(OsStr::from_bytes(&entry.name)));
            }
            after = entries.last().ok_or(Kind::NotFound)?.cookie;
        }
    }

    pub(super) async fn find_regular(&self, path: &str) -> lunfs_core::Result<FileId> {
        let file = self.find(path).await?;
        match self.volume.files.getattr(file).await?.kind {
            FileKind::File => Ok(file),
            _ => Err(Error::new(Kind::Invalid, format!("{path} is not a regular file"))),
        }
    }

    /// Walks a path below the mount point; links are not followed.
    pub(super) async fn find(&self, path: &str) -> lunfs_core::Result<FileId> {
        Ok(*self.find_each(path).await?.last().expect("it has the root"))
    }

    /// The root, and the file of each component of a path.
    pub(super) async fn find_each(&self, path: &str) -> lunfs_core::Result<Vec<FileId>> {
        let mut all = vec![self.volume.root()];
        for name in path.split('/').filter(|name| !name.is_empty() && *name != ".") {
            let found = self.volume.dirs.lookup(all[all.len() - 1], decode(name).as_bytes()).await;
            all.push(found.map_err(|e| self.lookup_error(path, name, e))?.id);
        }
        Ok(all)
    }

    pub(super) fn lookup_error(&self, path: &str, name: &str, error: Error) -> Error {
        let point = self.mount.point.display();
        Error::new(error.kind, format!("{path} below {point}, at {name:?}: {}", error.what))
    }
}
