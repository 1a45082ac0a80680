//! Copies a raw image from any file system.

use std::fs::File;

use anyhow::{Context, Result};
use rustix::fs::{SeekFrom, seek};
use rustix::io::Errno;

use crate::job::Pace;
use crate::pipeline::{self, PIECE, Piece};

/// Copies the data in the first `len` bytes of a file onto a disk of zeroes. `reach` learns the
/// offset before which all is copied, and may end the work.
pub fn import(
    from: &File,
    len: u64,
    to: &File,
    pace: &Pace,
    mut reach: impl FnMut(u64) -> Result<()>,
) -> Result<()> {
    let (mut at, mut end) = (0, 0);
    let mut next = || {
        if at == end {
            (at, end) = next_data(from, at, len).context("cannot find the data of the image")?;
        }
        let piece = Piece { at, len: end - at, has_data: true }.split(PIECE).next();
        at = piece.map_or(at, Piece::end);
        Ok(piece)
    };
    let admit = |piece: &Piece| pace.admit(piece.len);
    let copy = |piece: Piece| {
        pipeline::copy_sparse(piece, from, to)?;
        pace.advance(piece.len, piece.len);
        Ok(piece.end())
    };
    pipeline::run_paced(std::iter::from_fn(|| next().transpose()), admit, copy, &mut reach)
}

/// The next offset that may have data, or `len`.
pub fn data_from(file: &File, at: u64, len: u64) -> rustix::io::Result<u64> {
    match seek(file, SeekFrom::Data(at)) {
        Err(Errno::NXIO) => Ok(len),
        // A block device, or a file system that knows no holes.
        Err(Errno::INVAL | Errno::OPNOTSUPP) => Ok(at),
        start => Ok(start?.clamp(at, len)),
    }
}

/// The next range that may have data; an empty one at the end.
fn next_data(file: &File, at: u64, len: u64) -> rustix::io::Result<(u64, u64)> {
    let start = data_from(file, at, len)?;
    match (start < len).then(|| seek(file, SeekFrom::Hole(start))) {
        None | Some(Err(Errno::INVAL | Errno::OPNOTSUPP)) => Ok((start, len)),
        Some(end) => Ok((start, end?.clamp(start + 1, len))),
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;
    use std::time::Duration;

    use rustix::fs::{MemfdFlags, memfd_create};

    use super::*;

    /// Regression: later pieces overtook the first while it waited for the rate. A cancelled
    /// transfer then had nothing to resume, although it had shown progress.
    #[test]
    fn all_that_a_slow_transfer_has_copied_counts_when_it_is_stopped() {
        let new_file = || File::from(memfd_create("disk", MemfdFlags::CLOEXEC).unwrap());
        let len = 64 * PIECE;
        let mut from = new_file();
        from.write_all(&vec![1; len as usize]).unwrap();
        let pace = Pace::new(Some(50 * PIECE));
        let copied = || pace.summarise(|summary| summary.bytes);
        let mut reached = 0;
        std::thread::scope(|threads| {
            threads.spawn(|| {
                while copied() < 8 * PIECE {
                    std::thread::sleep(Duration::from_millis(1));
                }
                pace.stop("enough".into());
            });
            drop(import(&from, len, &new_file(), &pace, |end| {
                reached = end;
                Ok(())
            }));
        });
        assert_eq!(reached, copied());
    }
}
