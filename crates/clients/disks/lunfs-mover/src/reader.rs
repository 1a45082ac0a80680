//! Reads a version of a disk. The daemon holds it meanwhile, so no host deletes or moves the disk.
//!
//! The data comes through a clone without a name, which has locks of its own, and is freed however
//! this process ends. A disk that still needs a source has no clones, so its daemon sends the data.

use std::fs::File;
use std::io::{Read as _, Write as _};
use std::net::Shutdown;
use std::os::unix::fs::MetadataExt as _;
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};

use anyhow::{Context, Result};
use lunfs_api::reply::{ChangedRun, MappedRun, Page};
use lunfs_api::source::{Answer, Ask};
use lunfs_api::transfer::{Scratch, Version};
use lunfs_api::{ErrorKind, request};
use lunfs_client::control;
use lunfs_client::disk::{Disk, unique};
use lunfs_client::failure::{failure_of, is_refused_by, refuse, require};
use lunfs_format::Altered;
use lunfs_rules::disk_state::Condition;
use lunfs_sys::locked;
use rustix::fs::OFlags;

use crate::overlay;
use crate::pipeline::{self, PIECE, Piece};
use crate::plan::Delta;
use crate::room::space_of;

/// Begins the name that a clone has for a moment.
const PREFIX: &str = ".lunfs-reader-";
/// Clones that other commands may sweep away before one is open.
const CLONES_MAX: u32 = 16;

/// Whether the daemon refuses a snapshot that is known to be damaged.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Damage {
    /// It does.
    Refused,
    /// The data goes nowhere, or the user has accepted its damage.
    Accepted,
}

impl Damage {
    pub(crate) fn accepted_if(is_accepted: bool) -> Damage {
        if is_accepted { Damage::Accepted } else { Damage::Refused }
    }
}

/// Keeps a snapshot until it is dropped.
pub struct Hold(Option<UnixStream>);

impl Hold {
    /// The daemon removes `scratch` if this process dies first.
    pub fn new(
        disk: &Disk,
        snapshot: &str,
        scratch: Option<Scratch>,
        damage: Damage,
    ) -> Result<Hold> {
        let accepts_damage = damage == Damage::Accepted;
        let (path, snapshot) = (disk.path(), snapshot.to_owned());
        let request = request::Hold { path, snapshot, scratch, accepts_damage };
        Ok(Hold(Some(control::call_and_stay(&disk.mount, request)?)))
    }

    /// Ends it as the death of this process would, and waits for that.
    pub fn discard(mut self) {
        if let Some(mut stream) = self.0.take() {
            drop(stream.shutdown(Shutdown::Write).and_then(|()| stream.read(&mut [0])));
        }
    }

    /// Fills a buffer of at most one piece from the snapshot.
    pub fn read(&mut self, at: u64, bytes: &mut [u8]) -> Result<()> {
        let stream = self.0.as_mut().expect("only `discard` takes it");
        let mut head = [0; Answer::LEN];
        stream.write_all(&Ask { tag: bytes.len() as u64, at: Some(at) }.encode())?;
        stream.read_exact(&mut head).context("no data arrives; `lunfs status` says why")?;
        let Answer { has_failed, len, .. } = Answer::decode(&head);
        if has_failed {
            refuse!(Failed, "{}", std::io::read_to_string(stream.take(len))?);
        }
        require!(len == bytes.len() as u64, Failed, "the snapshot ends there");
        Ok(stream.read_exact(bytes)?)
    }
}

impl Drop for Hold {
    fn drop(&mut self) {
        let Some(stream) = &mut self.0 else { return };
        // The daemon closes the connection once it has unlocked the snapshot.
        let asked = stream.write_all(&Ask { tag: 0, at: None }.encode());
        drop(asked.and_then(|()| stream.read(&mut [0])));
    }
}

/// An open version. Its data leaves the disk only through [`crate::scrub::Verified`].
pub struct Reader {
    /// Its disk.
    pub disk: Disk,
    pub(crate) version: Version,
    pub(crate) damage: Damage,
    /// The clone, and its inode number.
    clone: Option<(File, u64)>,
    /// The holds of the snapshot through which no thread reads.
    holds: Mutex<Vec<Hold>>,
}

fn open_clone(disk: &Disk, snapshot: &str, damage: Damage) -> Result<(Option<(File, u64)>, Hold)> {
    for _ in 0..CLONES_MAX {
        let clone = disk.sibling(unique(&unique(PREFIX)));
        let hold = match Hold::new(disk, snapshot, Some(Scratch::Clone(clone.path())), damage) {
            Err(e) if is_refused_by(&e, Condition::Incomplete) => {
                return Ok((None, Hold::new(disk, snapshot, None, damage)?));
            }
            hold => hold?,
        };
        match (clone.open(OFlags::RDONLY | OFlags::DIRECT), clone.unlink()) {
            (_, Err(e)) if failure_of(&e).kind == ErrorKind::NotFound => {}
            (file, unlinked) => {
                let file = unlinked.and(file)?;
                return Ok((Some(file.metadata().map(|found| (file, found.ino()))?), hold));
            }
        }
    }
    refuse!(Failed, "another process keeps deleting the files {PREFIX}* beside {}", disk.shown())
}

fn piece(run: Result<ChangedRun>) -> Result<Piece> {
    run.map(|run| Piece { at: run.offset, len: run.length, has_data: run.data })
}

/// The ranges in which a snapshot, or else the current state, may differ from `base`; without one,
/// those with data. This opens no version.
pub(crate) fn differences<'a>(
    disk: &'a Disk,
    base: Option<&'a Version>,
    version: Option<&'a Version>,
) -> Box<dyn Iterator<Item = Result<Piece>> + 'a> {
    let Some(base) = base else { return Box::new(mapped(disk, version, 0, |run| run.data)) };
    let page = move |from| {
        let (since, snapshot) = (base.name.clone(), version.map(|version| version.name.clone()));
        let (since_path, path) = (disk.path(), disk.path());
        disk.call(request::Changes { since_path, since, path, snapshot, from })
    };
    Box::new(paged(0, page).map(piece))
}

/// The runs of all pages from an offset on.
fn paged<T: Default>(
    from: u64,
    page: impl Fn(u64) -> Result<Page<T>>,
) -> impl Iterator<Item = Result<T>> {
    let mut next = Some(from);
    let pages = std::iter::from_fn(move || {
        let page = page(next.take()?);
        next = page.as_ref().ok().and_then(|page| page.next);
        Some(page)
    });
    pages.flat_map(|page| match page {
        Ok(page) => page.runs.into_iter().map(Ok).collect(),
        Err(error) => vec![Err(error)],
    })
}

/// The map of a disk or its snapshot. Only the runs for which `is_wanted` holds have data.
pub(crate) fn mapped<'a>(
    disk: &'a Disk,
    snapshot: Option<&'a Version>,
    from: u64,
    is_wanted: fn(&MappedRun) -> bool,
) -> impl Iterator<Item = Result<Piece>> + 'a {
    let page = move |from| {
        let name = snapshot.map(|version| version.name.clone());
        let page = disk.call(request::Map { path: disk.path(), snapshot: name, from })?;
        snapshot.iter().try_for_each(|version| ensure_same(disk, version)).map(|()| page)
    };
    let runs = paged(from, page).filter(move |run| run.as_ref().map_or(true, is_wanted));
    joined(
        runs.map(|run| run.map(|run| Piece { at: run.start, len: run.length, has_data: true })),
        0,
    )
}

/// Follows each request by name: another disk or snapshot may have taken that.
fn ensure_same(disk: &Disk, version: &Version) -> Result<()> {
    let name = &version.name;
    require!(
        disk.version(name)? == *version,
        Failed,
        "the snapshot {name:?} has just been replaced"
    );
    Ok(())
}

impl Reader {
    /// Opens a snapshot.
    pub fn open(disk: &Disk, version: &Version, damage: Damage) -> Result<Reader> {
        let (clone, hold) = open_clone(disk, &version.name, damage)?;
        ensure_same(disk, version)?;
        let (disk, version) = (disk.clone(), version.clone());
        Ok(Reader { disk, version, damage, clone, holds: vec![hold].into() })
    }

    /// Reads a version through an open disk that has its contents, and that nothing writes.
    pub(crate) fn through(file: File, disk: Disk, version: Version) -> Result<Reader> {
        let clone = Some(file.metadata().map(|found| (file, found.ino()))?);
        Ok(Reader { disk, version, damage: Damage::Refused, clone, holds: Mutex::default() })
    }

    /// Keeps only the clone, so that the snapshot and its disk may be deleted meanwhile. `None`:
    /// the disk still needs a source.
    pub(crate) fn detached(self) -> Option<Reader> {
        self.clone.is_some().then(|| Reader { holds: Mutex::default(), ..self })
    }

    pub(crate) fn size(&self) -> u64 {
        self.version.size
    }

    /// The inode number of its clone. `None`: the disk still needs a source.
    pub fn inode(&self) -> Option<u64> {
        self.clone.as_ref().map(|(_, inode)| *inode)
    }

    /// Fills a buffer, without verifying it.
    pub(crate) fn read(&self, at: u64, bytes: &mut [u8]) -> Result<()> {
        if let Some((file, _)) = &self.clone {
            return pipeline::read(file, at, bytes);
        }
        let another = || {
            let hold = Hold::new(&self.disk, &self.version.name, None, self.damage)?;
            ensure_same(&self.disk, &self.version).map(|()| hold)
        };
        let hold = locked(&self.holds).pop();
        let mut hold = hold.map_or_else(another, Ok)?;
        for (at, part) in (at..).step_by(PIECE as usize).zip(bytes.chunks_mut(PIECE as usize)) {
            hold.read(at, part).with_context(|| format!("cannot read at offset {at}"))?;
        }
        locked(&self.holds).push(hold);
        Ok(())
    }

    /// The backing and data files that it names, unless its disk is raw.
    pub fn needed_files(&self) -> Result<Vec<PathBuf>> {
        let len =
            if self.disk.is_raw()? { 0 } else { self.version.size.min(overlay::HEADER as u64) };
        let mut header = vec![0; len as usize];
        self.read(0, &mut header).map(|()| overlay::needed_files(&header))
    }

    /// The ranges that have not arrived from the disk's source.
    pub fn absent(&self) -> impl Iterator<Item = Result<Piece>> {
        mapped(&self.disk, Some(&self.version), 0, |run| run.data && run.offset.is_none())
    }

    /// The ranges from an offset on that may differ from a copy of `base`; without one, those with
    /// data.
    pub fn changes<'a>(
        &'a self,
        base: Option<&'a Reader>,
        from: u64,
    ) -> Box<dyn Iterator<Item = Result<Piece>> + 'a> {
        // After an error, the slower way by name is right in either case.
        match base.filter(|base| !matches!(base.is_altered(), Ok(false))) {
            // Only the disk itself knows those ranges, and not its clones.
            Some(base) => {
                Box::new(paged(from, move |from| self.changes_by_name(base, from)).map(piece))
            }
            None => self.writes(base, from),
        }
    }

    /// Whether a repair or a mend may have changed it.
    fn is_altered(&self) -> Result<bool> {
        let covers =
            |altered: Altered| self.version.created <= (altered.until.seconds, altered.until.nanos);
        Ok(self
            .disk
            .xattr(Altered::NAME)?
            .is_some_and(|value| Altered::decode(&value).is_none_or(covers)))
    }

    /// Like `changes`, but compares with `base` as it is now.
    pub(crate) fn writes<'a>(
        &'a self,
        base: Option<&'a Reader>,
        from: u64,
    ) -> Box<dyn Iterator<Item = Result<Piece>> + 'a> {
        let (disk, since) = (&self.disk, base.and_then(Reader::inode));
        match (self.inode(), base) {
            (Some(inode), _) if since.is_some() == base.is_some() => {
                let page = move |from| disk.call(request::Extents { inode, since, from });
                Box::new(paged(from, page).map(piece))
            }
            (_, Some(base)) => {
                Box::new(paged(from, move |from| self.changes_by_name(base, from)).map(piece))
            }
            (_, None) => Box::new(mapped(disk, Some(&self.version), from, |run| run.data)),
        }
    }

    fn changes_by_name(&self, base: &Reader, from: u64) -> Result<Page<ChangedRun>> {
        let (since, snapshot) = (base.version.name.clone(), Some(self.version.name.clone()));
        let (since_path, path) = (self.disk.path(), self.disk.path());
        let page = self.disk.call(request::Changes { since_path, since, path, snapshot, from })?;
        [self, base]
            .iter()
            .try_for_each(|reader| ensure_same(&reader.disk, &reader.version))
            .map(|()| page)
    }
}

/// Removes the clones that a daemon's crash has left beside a disk. A live reader makes another.
pub fn sweep(disk: &Disk) {
    // A clone that stays only takes space.
    for clone in disk.siblings(|name| name.starts_with(PREFIX.as_bytes())).unwrap_or_default() {
        drop(clone.unlink());
    }
}

/// The open versions of a series of deltas: each is usually the base of the next.
pub(crate) struct Readers {
    open: Vec<Arc<Reader>>,
    damage: Damage,
}

/// The two open versions of a delta.
pub(crate) struct Difference<'a> {
    pub new: &'a Arc<Reader>,
    pub base: Option<&'a Reader>,
    offset: u64,
    /// Ranges of data that are at most this far apart are copied as one.
    pub gap: u64,
}

impl Readers {
    pub fn new(accepts_damage: bool) -> Readers {
        Readers { open: Vec::new(), damage: Damage::accepted_if(accepts_damage) }
    }

    /// The most space that deltas take on a volume with this unit. That of data in a source is
    /// unknown, so a disk with one counts as empty.
    pub fn space(&mut self, disk: &Disk, deltas: &[Delta], unit: u64) -> Result<u64> {
        let mut sum = 0;
        // Backwards, so that the first stays open.
        for delta in deltas.iter().rev() {
            let Difference { new, base, offset, .. } = self.open(disk, delta)?;
            if new.inode().is_some() {
                sum += space_of(new.changes(base, offset), unit)?;
            }
        }
        Ok(sum)
    }

    /// Opens the versions of a delta, and closes all others.
    pub fn open(&mut self, disk: &Disk, delta: &Delta) -> Result<Difference<'_>> {
        let before = std::mem::take(&mut self.open);
        for version in [&delta.version].into_iter().chain(&delta.base) {
            self.open.push(match before.iter().find(|reader| reader.version == *version) {
                Some(reader) => Arc::clone(reader),
                None => Arc::new(Reader::open(disk, version, self.damage)?),
            });
        }
        let base = self.open.get(1).map(Arc::as_ref);
        Ok(Difference { new: &self.open[0], base, offset: delta.offset, gap: 0 })
    }
}

impl Difference<'_> {
    /// The bytes to read.
    pub fn total(&self) -> Result<u64> {
        joined(self.new.changes(self.base, self.offset), self.gap)
            .map(|piece| Ok(piece?.data()))
            .sum()
    }

    /// The pieces, in ascending order.
    pub fn pieces(&self, unit: u64) -> impl Iterator<Item = Result<Piece>> {
        joined(self.new.changes(self.base, self.offset), self.gap).flat_map(move |range| {
            let (range, error) = match range {
                Ok(range) => (Some(range), None),
                Err(error) => (None, Some(Err(error))),
            };
            range.into_iter().flat_map(move |range| range.split(unit)).map(Ok).chain(error)
        })
    }
}

fn joined(
    ranges: impl Iterator<Item = Result<Piece>>,
    gap: u64,
) -> impl Iterator<Item = Result<Piece>> {
    let mut ranges = ranges.peekable();
    std::iter::from_fn(move || {
        let mut range = ranges.next()?;
        while let (Ok(last), Some(Ok(next))) = (&mut range, ranges.peek())
            && last.has_data
            && next.has_data
            && next.at - last.end() <= gap
        {
            last.len = next.end() - last.at;
            ranges.next();
        }
        Some(range)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_near_ranges_of_data_are_joined() {
        let piece = |(at, len, has_data)| Piece { at, len, has_data };
        let ranges = [(0, 1, true), (3, 1, true), (7, 1, true), (8, 1, false), (9, 1, true)];
        let all: Vec<_> = joined(ranges.map(piece).map(Ok).into_iter(), 2).flatten().collect();
        assert_eq!(all, [(0, 4, true), (7, 1, true), (8, 1, false), (9, 1, true)].map(piece));
    }
}
