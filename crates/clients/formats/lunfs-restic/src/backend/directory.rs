//! A repository in a directory.

use std::fs::{self, DirBuilder, Permissions};
use std::io::{self, ErrorKind, Read as _, Seek as _, SeekFrom, Write as _};
use std::ops::Range;
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use lunfs_sys::replace::{Draft, Outlives};

use super::{Backend, File, Kind};
use crate::id::{Id, random};

pub struct Directory(pub PathBuf);

fn unless_missing<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    result.map(Some).or_else(|e| if e.kind() == ErrorKind::NotFound { Ok(None) } else { Err(e) })
}

fn sync(dir: &Path) -> io::Result<()> {
    // Some network file systems cannot, and need not.
    let synced = fs::File::open(dir)?.sync_all();
    synced.or_else(|e| if e.kind() == ErrorKind::InvalidInput { Ok(()) } else { Err(e) })
}

/// Undoes the umask. Some network file systems have no permissions.
fn add_permissions(file: &fs::File, mode: u32) {
    let add = |old: fs::Metadata| file.set_permissions(Permissions::from_mode(old.mode() | mode));
    drop(file.metadata().and_then(add));
}

/// Creates a directory whose parent exists, durably.
fn make(dir: &Path, mode: u32) -> io::Result<()> {
    match DirBuilder::new().mode(mode).create(dir) {
        Err(e) if e.kind() == ErrorKind::AlreadyExists => Ok(()),
        made => made.and_then(|()| {
            add_permissions(&fs::File::open(dir)?, mode);
            sync(&dir.join(".."))
        }),
    }
}

fn list_into(dir: &Path, depth: u32, all: &mut Vec<(Id, u64)>) -> io::Result<()> {
    for entry in unless_missing(fs::read_dir(dir))?.into_iter().flatten() {
        let path = entry?.path();
        let Some(found) = unless_missing(path.metadata())? else { continue };
        match path.file_name().and_then(|name| Id::parse(name.to_str()?)) {
            _ if found.is_dir() && depth > 0 => list_into(&path, depth - 1, all)?,
            id => all.extend(id.map(|id| (id, found.len()))),
        }
    }
    Ok(())
}

impl Backend for Directory {
    fn create(&self) -> Result<()> {
        let all = Kind::ALL.map(|kind| self.0.join(kind.directory()));
        // Where the lookup fails, `make` reports why.
        let missing = self.0.ancestors().filter(|dir| !dir.as_os_str().is_empty() && !dir.exists());
        let mut dirs =
            Vec::from_iter(missing).into_iter().rev().chain(all.iter().map(|dir| &**dir));
        let made = dirs.try_for_each(|dir| make(dir, 0o700));
        made.with_context(|| format!("cannot create {}", self.0.display()))
    }

    fn read(&self, file: File, range: Option<Range<u64>>) -> Result<Option<Vec<u8>>> {
        let (path, range) = (self.0.join(file.path()), range.unwrap_or(0..u64::MAX));
        let read = |mut file: fs::File| {
            let len = range.end.min(file.metadata()?.len()).saturating_sub(range.start);
            let mut bytes = Vec::with_capacity(usize::try_from(len).unwrap_or(0));
            file.seek(SeekFrom::Start(range.start))?;
            file.take(len).read_to_end(&mut bytes).map(|_| bytes)
        };
        let bytes = unless_missing(fs::File::open(&path).and_then(read));
        bytes.with_context(|| format!("cannot read {}", path.display()))
    }

    fn write(&self, file: File, bytes: &[u8]) -> Result<()> {
        let path = self.0.join(file.path());
        let extension = format!("tmp-{}", Id(random()).short());
        let dir = path.parent().context("a file is in a directory")?;
        // As in restic, the group gets access if it can read `config`.
        let config = self.0.join("config");
        let stat = unless_missing(config.metadata());
        let stat = stat.with_context(|| format!("cannot access {}", config.display()))?;
        let has_group = stat.is_some_and(|stat| stat.mode() & 0o40 != 0);
        let mode = if has_group { 0o770 } else { 0o700 };
        let write = || {
            // A copy of a repository may lack its empty directories.
            if let File::Of(kind, _) = file {
                make(&self.0.join(kind.directory()), mode)?;
            }
            make(dir, mode)?;
            let draft = Draft::begin(&path, &extension, 0o400)?;
            add_permissions(draft.file(), mode & 0o440);
            draft.file().write_all(bytes)?;
            draft.replace(Outlives::Boot).map(drop)
        };
        write().with_context(|| format!("cannot write {}", path.display()))
    }

    fn remove(&self, file: File) -> Result<()> {
        file.assert_removable();
        let path = self.0.join(file.path());
        let removed = unless_missing(fs::remove_file(&path)).map(drop);
        removed.with_context(|| format!("cannot remove {}", path.display()))
    }

    fn list(&self, kind: Kind) -> Result<Vec<(Id, u64)>> {
        let (dir, mut all) = (self.0.join(kind.directory()), Vec::new());
        list_into(&dir, 1, &mut all).with_context(|| format!("cannot list {}", dir.display()))?;
        Ok(all)
    }
}
