//! Copies a chain of VMDKs to a disk, or serves it as the source of one.

use std::fs::File;
use std::io;
use std::ops::Range;

use anyhow::{Context, Result};
use lunfs_api::source::VmwareDisk;
use lunfs_client::failure::require;
use lunfs_format::{BLOCK, is_blank};
use lunfs_image::sources::{Location, Sources};
use lunfs_image::vmdk::Chain;
use lunfs_mover::instant::identity_of;
use lunfs_mover::job::Pace;
use lunfs_mover::pipeline::{self, PIECE, Piece};
use lunfs_mover::plan::digest;
use lunfs_mover::room::Room;
use lunfs_mover::supply;
use lunfs_rules::image_locks::{NO_WRITER_BYTE, WRITE_BYTE};
use lunfs_sys::ofd;
use rustix::io::Errno;

/// The advice if a QEMU has the write lock of an image.
pub const STOP_VM: &str = "Stop the VM that uses the image, or import a copy of it";

/// Locks a file as qemu-img would, and returns whether no QEMU writes it. `None`: its file system
/// has no locks.
pub fn exclude_writers(file: &File) -> io::Result<Option<bool>> {
    let exclude = || -> io::Result<bool> {
        let is_locked = ofd::try_share(file, NO_WRITER_BYTE, 1)?;
        Ok(is_locked && ofd::held_elsewhere(file, WRITE_BYTE, 1)?.is_none())
    };
    let is_unsupported = |error: &io::Error| {
        let errno = Errno::from_io_error(error);
        matches!(errno, Some(Errno::NOLCK | Errno::OPNOTSUPP | Errno::NOSYS | Errno::INVAL))
    };
    match exclude() {
        Err(error) if is_unsupported(&error) => Ok(None),
        is_free => is_free.map(Some),
    }
}

/// Locks all files of a chain as qemu-img would, and fails if a QEMU writes one.
pub fn ensure_no_writer(chain: &Chain) -> Result<()> {
    for blob in chain.files() {
        let (Some(file), shown) = (blob.as_file(), blob.shown()) else { continue };
        let is_free = exclude_writers(file).with_context(|| format!("cannot lock {shown}"))?;
        require!(
            is_free != Some(false),
            Busy,
            "another process has the \"write\" lock of {shown}. {STOP_VM}"
        );
    }
    Ok(())
}

/// Identifies the state of a chain in any copy of its files.
pub fn contents(chain: &Chain) -> String {
    digest(&chain.content_ids())
}

/// Fails if a chain is in another state than the one that a disk was begun with.
pub fn ensure_contents(chain: &Chain, begun_with: Option<&str>) -> Result<()> {
    require!(
        begun_with.is_none_or(|wanted| wanted == contents(chain)),
        Invalid,
        "its content IDs have changed, so its VM has run since, or it is another disk. Only a copy \
         from before that can complete this disk; otherwise delete it, and import the VM again"
    );
    Ok(())
}

/// A warning of what the bytes of a chain alone do not keep, if anything.
pub fn unkept(chain: &Chain) -> Option<String> {
    let sectors = chain.sectors().filter(|sectors| sectors.logical != 512);
    let sectors = sectors.map(|sectors| {
        format!("sectors of {} bytes, which the new VM must be given", sectors.logical)
    });
    let all = Vec::from_iter(sectors.into_iter().chain(chain.doubts()));
    (!all.is_empty()).then(|| format!("not kept: {}", all.join("; ")))
}

/// The copy of a chain onto a disk that has its first links.
pub struct Copy<'a> {
    /// The chain.
    pub chain: &'a Chain,
    /// The number of links that the disk has already. With none, it has zeroes.
    pub since: usize,
    /// The disk.
    pub to: &'a File,
    /// Its space, if that is limited.
    pub room: Option<&'a Room>,
    /// The progress, in bytes of the disk.
    pub pace: &'a Pace,
}

/// What must be copied of one piece.
struct Changes {
    ranges: Vec<Range<u64>>,
    /// The end of the piece.
    end: u64,
}

impl Copy<'_> {
    /// Copies from an offset on. `reach` learns the offset before which all is copied.
    pub fn run(&self, mut at: u64, mut reach: impl FnMut(u64) -> Result<()>) -> Result<()> {
        let (size, mut done) = (self.chain.size(), 0);
        let mut next = || {
            let start = self.chain.next_change(self.since, at)?;
            at = size.min((start / PIECE + 1) * PIECE);
            (start < size).then(|| self.changes(start - start % BLOCK as u64..at)).transpose()
        };
        let admit = |changes: &Changes| {
            self.pace.admit(changes.ranges.iter().map(|range| range.end - range.start).sum())
        };
        let copy = |Changes { ranges, end }| {
            pipeline::with_buffer(|buffer| self.copy(ranges, buffer)).map(|()| end)
        };
        pipeline::run_paced(std::iter::from_fn(|| next().transpose()), admit, copy, |end| {
            self.pace.advance(end - std::mem::replace(&mut done, end), 0);
            reach(end)
        })?;
        self.pace.advance(size - done, 0);
        Ok(())
    }

    fn changes(&self, within: Range<u64>) -> Result<Changes> {
        let ranges = match self.since {
            0 => vec![within.clone()],
            since => in_blocks(self.chain.changes(since, &within)?, within.end),
        };
        Ok(Changes { ranges, end: within.end })
    }

    fn copy(&self, ranges: Vec<Range<u64>>, buffer: &mut [u8]) -> Result<()> {
        for Range { start, end } in ranges {
            let bytes = &mut buffer[..usize::try_from(end - start)?];
            self.chain.read(start, bytes)?;
            self.write(start, bytes)?;
            self.pace.advance(0, end - start);
        }
        Ok(())
    }

    /// Each block of zeroes becomes a hole.
    fn write(&self, mut at: u64, mut rest: &[u8]) -> Result<()> {
        let blank = Vec::from_iter(rest.chunks(BLOCK).map(is_blank));
        for run in blank.chunk_by(|a, b| a == b) {
            let (bytes, after) = rest.split_at(rest.len().min(run.len() * BLOCK));
            let piece = Piece { at, len: bytes.len() as u64, has_data: !run[0] };
            let write = || {
                pipeline::write(self.to, piece, &bytes[..piece.data() as usize], self.since == 0)
            };
            self.room.map_or_else(write, |room| room.spend(piece, write))?;
            (at, rest) = (piece.end(), after);
        }
        Ok(())
    }
}

/// Rounds ranges out to whole blocks before `limit`, and joins those that touch.
fn in_blocks(mut ranges: Vec<Range<u64>>, limit: u64) -> Vec<Range<u64>> {
    let block = BLOCK as u64;
    for range in &mut ranges {
        *range = range.start - range.start % block..range.end.next_multiple_of(block).min(limit);
    }
    ranges.sort_by_key(|range| range.start);
    ranges.dedup_by(|next, last| {
        let touches = next.start <= last.end;
        if touches {
            last.end = last.end.max(next.end);
        }
        touches
    });
    ranges
}

/// A chain as the source of an instant disk.
pub struct Served {
    /// The chain.
    pub chain: Chain,
    /// Bytes of the disk, which has zeroes after the chain.
    pub size: u64,
    /// The identity of the chain when it was opened.
    pub identity: u64,
}

impl Served {
    /// Finds the chain that an import has described, in the state of these `contents`.
    pub fn open(sources: &Sources, disk: &VmwareDisk, contents: Option<&str>) -> Result<Served> {
        let top = top_of(disk);
        let file = sources.open_joined(&top)?;
        let chain = sources.chain(&top[0], file, false)?.chain;
        ensure_contents(&chain, contents)?;
        let found = identity_of(&chain.version());
        require!(
            disk.identity.is_none_or(|stored| stored == found),
            Invalid,
            "the VM has changed, or this is another snapshot of its LUN"
        );
        Ok(Served { identity: found, size: disk.size, chain })
    }
}

/// The file of a disk's last link, or the chunks of that.
pub fn top_of(VmwareDisk { source, files, .. }: &VmwareDisk) -> Vec<Location> {
    files.iter().map(|path| Location { source: *source, path: path.clone() }).collect()
}

impl supply::Image for Served {
    fn size(&self) -> u64 {
        self.size
    }

    fn identity(&self) -> Result<u64> {
        self.chain.ensure_unchanged().map(|()| self.identity)
    }

    fn zeroes_end(&self, at: u64) -> Result<u64> {
        let next = self.chain.next_change(0, at)?;
        Ok(if next < self.chain.size() { next } else { self.size })
    }

    fn read(&self, at: u64, bytes: &mut [u8]) -> Result<()> {
        let len = self.chain.size().saturating_sub(at).min(bytes.len() as u64);
        let (inside, beyond) = bytes.split_at_mut(len as usize);
        beyond.fill(0);
        self.chain.read(at, inside)
    }
}

#[cfg(test)]
mod tests {
    use lunfs_harness::Scratch;

    use super::*;

    /// An image was copied without asking whether a VM writes it.
    #[test]
    fn a_failed_lock_does_not_mean_that_there_are_no_locks() {
        let image = Scratch::image("writers", 512);
        assert_eq!(exclude_writers(&image.open()).unwrap(), Some(true));
        // A shared lock needs a descriptor that can read.
        let unreadable = File::options().write(true).open(image.path()).unwrap();
        assert!(exclude_writers(&unreadable).is_err());
    }
}
