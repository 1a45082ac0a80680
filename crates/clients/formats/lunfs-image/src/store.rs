//! The places from which VMs are imported: directories and OVAs.
//!
//! Paths are relative, and encoded like all file names in lunfs.
//!
//! Invariant: only regular files below a store's root are opened, whatever links it contains.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::ErrorKind;
use std::ops::Range;
use std::sync::Arc;

use anyhow::{Context, Result, bail, ensure};
use lunfs_sys::text::{decode, encode};
use lunfs_sys::trusted_path::PathHandle;
use rustix::fs::{Mode, OFlags, ResolveFlags, openat2};
use rustix::io::Errno;
use tar::EntryType;

use crate::blob::{Blob, Joined, Stream};
use crate::file::ImageFile;
use crate::refusal::{NotFound, lookup_error};

/// The most entries of a directory or an archive.
const ENTRIES_MAX: usize = 100_000;
/// The most bytes of an archive's headers.
const HEADERS_MAX: u64 = 64 << 20;
/// A rename anywhere on the machine can disturb a lookup.
const LOOKUPS_MAX: usize = 16;

/// An entry of a directory.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub struct Entry {
    /// Its name.
    pub name: String,
    /// It is a directory, and no link to one.
    pub is_dir: bool,
}

/// A tree of files.
pub trait Store: Send + Sync {
    /// The name of a path in messages.
    fn shown(&self, path: &str) -> String;
    /// The entries of a directory; the root is "".
    fn list(&self, dir: &str) -> Result<BTreeSet<Entry>>;
    /// Opens a regular file.
    fn open(&self, path: &str) -> Result<Arc<dyn Blob>>;
    /// Whether ESXi is known to have a file open for writing.
    fn is_locked(&self, _path: &str) -> Result<bool> {
        Ok(false)
    }
}

/// A directory of this machine.
pub struct Directory(pub PathHandle);

impl Directory {
    fn find(&self, path: &str) -> Result<PathHandle> {
        let (flags, how) =
            (OFlags::PATH | OFlags::CLOEXEC, ResolveFlags::BENEATH | ResolveFlags::NO_MAGICLINKS);
        let open = |_| openat2(&self.0, decode(&format!("./{path}")), flags, Mode::empty(), how);
        let found = (0..LOOKUPS_MAX).map(open).find(|result| !matches!(result, Err(Errno::AGAIN)));
        match found.unwrap_or(Err(Errno::AGAIN)) {
            Err(Errno::XDEV) => bail!(NotFound(format!(
                "{} is behind a link that is absolute, or leads outside the source",
                self.shown(path)
            ))),
            Err(cause) => Err(lookup_error(cause, format!("cannot find {}", self.shown(path)))),
            Ok(found) => Ok(PathHandle::new(found)?),
        }
    }
}

impl Store for Directory {
    fn shown(&self, path: &str) -> String {
        encode(self.0.name().join(decode(path)))
    }

    fn list(&self, dir: &str) -> Result<BTreeSet<Entry>> {
        let (found, mut all) = (self.find(dir)?, BTreeSet::new());
        let failed = || format!("cannot list {}", self.shown(dir));
        for entry in fs::read_dir(&found).with_context(failed)? {
            ensure!(all.len() < ENTRIES_MAX, "{}: it has over {ENTRIES_MAX} entries", failed());
            let entry = entry.with_context(failed)?;
            let is_dir = match entry.file_type() {
                // It was removed since it was listed.
                Err(e) if e.kind() == ErrorKind::NotFound => false,
                kind => kind.with_context(failed)?.is_dir(),
            };
            all.insert(Entry { name: encode(entry.file_name()), is_dir });
        }
        Ok(all)
    }

    fn open(&self, path: &str) -> Result<Arc<dyn Blob>> {
        open_regular(&self.find(path)?)
    }
}

/// Opens a file, unless it is a device or a pipe.
pub(crate) fn open_regular(found: &PathHandle) -> Result<Arc<dyn Blob>> {
    let shown = found.display();
    let stat = fs::metadata(found).with_context(|| format!("cannot access {shown}"))?;
    ensure!(stat.is_file(), NotFound(format!("{shown} is not a regular file")));
    let file = File::open(found).with_context(|| format!("cannot open {shown}"))?;
    let dirs = found.name().parent().map(Into::into).into_iter().collect();
    Ok(Arc::new(ImageFile::new(file, shown, dirs)?))
}

/// A tar archive, which is read in place.
pub struct Archive {
    file: Arc<dyn Blob>,
    members: BTreeMap<String, Member>,
}

enum Member {
    /// A file in this range of the archive.
    Plain(Range<u64>),
    /// A file with holes, or a name that occurs twice.
    Unreadable,
    /// A link, a device or a pipe.
    Special,
}

impl Archive {
    /// Reads its headers.
    pub fn open(file: Arc<dyn Blob>) -> Result<Archive> {
        let members = members_of(&*file)
            .with_context(|| format!("cannot read the archive {}", file.shown()))?;
        Ok(Archive { file, members })
    }
}

fn members_of(file: &dyn Blob) -> Result<BTreeMap<String, Member>> {
    let (mut members, mut read) = (BTreeMap::new(), 0);
    let admit = &mut |len| {
        read += len;
        ensure!(read <= HEADERS_MAX, "its headers have more than {HEADERS_MAX} bytes");
        Ok(())
    };
    for entry in tar::Archive::new(Stream { file, at: 0, admit }).entries_with_seek()? {
        let mut entry = entry?;
        ensure!(members.len() < ENTRIES_MAX, "it has more than {ENTRIES_MAX} members");
        let (kind, start) = (entry.header().entry_type(), entry.raw_file_position());
        if kind.is_dir() {
            continue;
        }
        let sparse = crate::holes::Sparse::of(&mut entry)?;
        let is_plain =
            matches!(kind, EntryType::Regular | EntryType::Continuous) && sparse.is_none();
        let name = sparse.map_or(encode(&*entry.path()?), |sparse| sparse.name);
        let range = is_plain.then_some(start..start.saturating_add(entry.size()));
        file.ensure_len(range.as_ref().map_or(0, |range| range.end), &format!("member {name}"))?;
        let name =
            Vec::from_iter(name.split('/').filter(|part| !matches!(*part, "" | "."))).join("/");
        let member = match (range, kind) {
            (Some(range), _) => Member::Plain(range),
            (
                None,
                EntryType::Symlink
                | EntryType::Link
                | EntryType::Char
                | EntryType::Block
                | EntryType::Fifo,
            ) => Member::Special,
            (None, _) => Member::Unreadable,
        };
        members.entry(name).and_modify(|twice| *twice = Member::Unreadable).or_insert(member);
    }
    Ok(members)
}

impl Store for Archive {
    fn shown(&self, path: &str) -> String {
        format!("{}/{path}", self.file.shown())
    }

    fn list(&self, dir: &str) -> Result<BTreeSet<Entry>> {
        let prefix = if dir.is_empty() { String::new() } else { format!("{dir}/") };
        let below =
            self.members.range(prefix.clone()..).map_while(|(path, _)| path.strip_prefix(&prefix));
        let entry = |path: &str| Entry {
            name: path.split('/').next().unwrap_or(path).into(),
            is_dir: path.contains('/'),
        };
        Ok(below.map(entry).collect())
    }

    fn open(&self, path: &str) -> Result<Arc<dyn Blob>> {
        let shown = self.shown(path);
        let refusal = || {
            format!("{shown} is not one plain member. Unpack the archive, and import its directory")
        };
        let range = match self.members.get(path) {
            Some(Member::Plain(range)) => range.clone(),
            Some(Member::Unreadable) => bail!(refusal()),
            Some(Member::Special) | None => bail!(NotFound(refusal())),
        };
        Ok(Arc::new(Joined { shown, parts: vec![(Arc::clone(&self.file), range)] }))
    }
}
