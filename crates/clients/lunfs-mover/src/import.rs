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
    let copy = |piece: Piece| {
        pace.admit(piece.len)?;
        pipeline::copy_sparse(piece, from, to)?;
        pace.advance(piece.len, piece.len);
        Ok(piece.end())
    };
    pipeline::run(std::iter::from_fn(|| next().transpose()), copy, &mut reach)
}

/// The next offset that may have data, or `len`.
pub(crate) fn data_from(file: &File, at: u64, len: u64) -> rustix::io::Result<u64> {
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
