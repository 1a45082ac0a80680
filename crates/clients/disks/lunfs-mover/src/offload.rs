//! Lets the array copy a piece, and copies through this machine what it does not.
//!
//! Invariant: the array's copy counts only if the source was at the same place before and after it.
//! A merge may move the blocks of a snapshot, and another file then gets the old ones.

use anyhow::{Context, Result};
use lunfs_api::transfer::TargetChange;
use lunfs_api::{ErrorKind, request};
use lunfs_client::failure::is_reply;
use lunfs_format::{BLOCK, EXTENT_BLOCKS};
use lunfs_rules::limits::OFFLOAD_MAX;
use rustix::fs::{FallocateFlags, fallocate};

use crate::job::Job;
use crate::pipeline::{self, PIECE, Piece};
use crate::reader::Reader;
use crate::scrub::Verified;
use crate::target::OpenTarget;

const EXTENT: u64 = EXTENT_BLOCKS as u64 * BLOCK as u64;

/// Allocates the destinations of all long ranges, which spares each copy a commit.
pub fn allocate(ranges: impl Iterator<Item = Result<Piece>>, to: &OpenTarget<'_>) -> Result<()> {
    for range in ranges {
        let range = range?;
        if range.data() >= OFFLOAD_MAX {
            let allocate = || fallocate(&to.file, FallocateFlags::KEEP_SIZE, range.at, range.len);
            to.room.spend(range, || allocate().context("cannot allocate"))?;
        }
    }
    Ok(to.file.sync_all()?)
}

/// Copies a piece of at most `OFFLOAD_MAX` bytes of data.
pub fn copy(piece: Piece, from: &Verified, to: &OpenTarget<'_>, job: &Job) -> Result<()> {
    let is_whole = piece.at.is_multiple_of(EXTENT) && piece.len.is_multiple_of(EXTENT);
    let may_try = piece.has_data && job.pace.summarise(|summary| summary.warning.is_none());
    if may_try && is_whole {
        from.verify(piece)?;
        match by_array(piece, &from.reader, to, &job.id) {
            Ok(true) => {
                job.pace.summarise(|summary| summary.offloaded += piece.len);
                return Ok(());
            }
            Ok(false) => {}
            Err(why) if is_reply(&why, &ErrorKind::Unsupported) => {
                let warning = format!("the array did not copy, so this machine has: {why}");
                job.pace.summarise(|summary| summary.warning = Some(warning));
            }
            Err(why) => return Err(why),
        }
    }
    if may_try && piece.len > EXTENT {
        return piece.split(EXTENT).try_for_each(|part| copy(part, from, to, job));
    }
    // Not as zeroed: the array may have written there.
    piece.split(PIECE).try_for_each(|part| {
        pipeline::copy(part, |at, bytes| from.read(at, bytes), &to.file, false)
    })
}

fn by_array(piece: Piece, from: &Reader, to: &OpenTarget<'_>, job: &str) -> Result<bool> {
    let range = (piece.at, piece.len);
    let Some(inode) = from.inode() else { return Ok(false) };
    let locate = || from.disk.call(request::Locate { inode, range });
    let Some(before) = locate()? else { return Ok(false) };
    let change = TargetChange::Offload { range, from: before.clone() };
    to.disk.call(request::FillDisk { id: job.into(), change })?;
    Ok(locate()? == Some(before))
}
