//! Reads a version of a disk through a clone without a name. That keeps the data, has locks of its
//! own, and is freed however this process ends.

use std::fs::{self, File};
use std::os::unix::fs::MetadataExt as _;

use anyhow::{Result, ensure};
use lunfs_api::reply::ChangedRun;
use lunfs_api::request;
use lunfs_api::transfer::Version;
use lunfs_host::sys::text::hex;
use lunfs_host::{Mount, now_ms, random_bytes};
use rustix::fs::OFlags;

use crate::disk::{Disk, call};
use crate::pipeline::Piece;
use crate::plan::Delta;

/// Begins the name that a clone has for a moment.
const PREFIX: &str = ".lunfs-reader-";
/// One that keeps it for more seconds is left from a crash.
const NAMED_MAX: i64 = 600;

/// An open version.
pub struct Reader {
    /// Its contents.
    pub file: File,
    /// The inode number of the clone.
    pub inode: u64,
    /// Its mount.
    pub mount: Mount,
}

impl Reader {
    /// Opens a snapshot.
    pub fn open(disk: &Disk, version: &Version) -> Result<Reader> {
        let clone = disk.sibling(format!("{PREFIX}{}", hex(&random_bytes::<8>())));
        let snapshot = Some(version.name.clone());
        disk.call(request::CloneDisk { source: disk.path(), snapshot, path: clone.path() })?;
        let file = clone.open(OFlags::RDONLY | OFlags::DIRECT);
        clone.unlink()?;
        let (file, name) = (file?, &version.name);
        ensure!(disk.version(name)? == *version, "the snapshot {name:?} has just been replaced");
        Ok(Reader { inode: file.metadata()?.ino(), file, mount: disk.mount.clone() })
    }

    /// The ranges from an offset on that may differ from `base`; without one, those with data.
    pub fn changes<'a>(
        &'a self,
        base: Option<&'a Reader>,
        from: u64,
    ) -> impl Iterator<Item = Result<Piece>> + 'a {
        let (since, mut next) = (base.map(|base| base.inode), Some(from));
        let pages = std::iter::from_fn(move || {
            let page = call(
                &self.mount,
                request::Extents { inode: self.inode, since, from: next.take()? },
            );
            next = page.as_ref().ok().and_then(|page| page.next);
            Some(page)
        });
        let piece =
            |run: ChangedRun| Ok(Piece { at: run.offset, len: run.length, has_data: run.data });
        pages.flat_map(move |page| match page {
            Ok(page) => page.runs.into_iter().map(piece).collect(),
            Err(error) => vec![Err(error)],
        })
    }
}

/// Removes the clones that crashes have left beside a disk.
pub fn sweep(disk: &Disk) {
    let now = i64::try_from(now_ms() / 1000).unwrap_or(0);
    for entry in fs::read_dir(disk.dir()).into_iter().flatten().flatten() {
        let is_old = |it: fs::Metadata| it.ctime().saturating_add(NAMED_MAX) < now;
        let is_clone = entry.file_name().as_encoded_bytes().starts_with(PREFIX.as_bytes());
        if is_clone && entry.metadata().is_ok_and(is_old) {
            drop(disk.sibling(entry.file_name()).delete());
        }
    }
}

/// The open versions of a series of deltas: each is usually the base of the next.
#[derive(Default)]
pub(crate) struct Readers(Vec<(Version, Reader)>);

/// The two open versions of a delta.
pub(crate) struct Difference<'a> {
    pub new: &'a Reader,
    base: Option<&'a Reader>,
    offset: u64,
    /// Ranges of data that are at most this far apart are copied as one.
    pub gap: u64,
}

impl Readers {
    /// Opens the versions of a delta, and closes all others.
    pub fn open(&mut self, disk: &Disk, delta: &Delta) -> Result<Difference<'_>> {
        let wanted: Vec<&Version> = [&delta.version].into_iter().chain(&delta.base).collect();
        let mut before = std::mem::take(&mut self.0);
        for version in wanted {
            self.0.push(match before.iter().position(|(open, _)| open == version) {
                Some(at) => before.swap_remove(at),
                None => (version.clone(), Reader::open(disk, version)?),
            });
        }
        Ok(Difference {
            new: &self.0[0].1,
            base: self.0.get(1).map(|it| &it.1),
            offset: delta.offset,
            gap: 0,
        })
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
            let (range, error) = range.map_or_else(|e| (None, Some(Err(e))), |it| (Some(it), None));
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
