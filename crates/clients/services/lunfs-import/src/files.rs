//! Reads single files of the sources of an import.

use std::fs::File;
use std::path::Path;

use anyhow::{Context, Result};
use lunfs_api::request::PARTIAL_SUFFIX;
use lunfs_client::failure::require;
use lunfs_client::terminal::progress::Progress;
use lunfs_image::blob::Blob;
use lunfs_mover::job::Pace;
use lunfs_mover::pipeline::{self, PIECE};
use lunfs_mover::room::Room;
use lunfs_paths::resolve;
use lunfs_sys::replace::Draft;
use lunfs_sys::text::{encode, hex};
use sha2::{Digest as _, Sha256};

/// Reads a piece, and lends it to `work`.
fn with_piece<T>(
    file: &dyn Blob,
    at: u64,
    pace: &Pace,
    work: impl FnOnce(&[u8]) -> Result<T>,
) -> Result<T> {
    pipeline::with_buffer(|buffer| {
        let bytes = &mut buffer[..PIECE.min(file.size() - at) as usize];
        pace.admit(bytes.len() as u64)?;
        file.fill(at, bytes).and_then(|()| work(bytes))
    })
}

/// The SHA-256 of a file, in hexadecimal.
pub fn sha256(file: &dyn Blob, pace: &Pace) -> Result<String> {
    let (mut sum, mut bar) = (Sha256::new(), Progress::new("reading", file.size()));
    let read = |at| match file.data_from(at)? >= at + PIECE {
        true => Ok((at, None)),
        false => with_piece(file, at, pace, |bytes| Ok((at, Some(bytes.to_vec())))),
    };
    let hole = vec![0; PIECE as usize];
    pipeline::run((0..file.size()).step_by(PIECE as usize).map(Ok), read, |(at, bytes)| {
        sum.update(bytes.as_ref().unwrap_or(&hole));
        bar.reach(at);
        Ok(())
    })?;
    drop(bar);
    file.ensure_unchanged()?;
    Ok(hex(&sum.finalize()))
}

/// Copies a file to a new one, with its holes. Returns the encoded path of that.
pub fn extract(file: &dyn Blob, to: &Path, pace: &Pace) -> Result<String> {
    let to = &std::path::absolute(resolve::place(to, file.stored())?)?;
    let shown = encode(to);
    let mut partial = to.clone();
    partial.as_mut_os_string().push(PARTIAL_SUFFIX);
    let why = format!("{shown} exists; nothing was done: give the name of a new file");
    // Only an early refusal: the rename replaces no file.
    require!(to.symlink_metadata().is_err(), Exists, "{why}");
    // A full volume would stall its guests.
    if let Some(on_volume) = resolve::writable_name(to)? {
        Room::of(&on_volume)?.ensure(file.stored())?;
    }
    let copy = Draft::begin(to, "partial", 0o600);
    let copy = copy.with_context(|| format!("cannot create {shown}.partial"))?;
    let done = fill(file, copy.file(), pace).and_then(|()| Ok(copy.create()?));
    done.with_context(|| format!("cannot write {shown}"))?;
    Ok(shown)
}

fn fill(file: &dyn Blob, copy: &File, pace: &Pace) -> Result<()> {
    copy.set_len(file.size())?;
    let (mut at, mut bar) = (0, Progress::new("copying", file.size()));
    let mut next = || {
        let start = file.data_from(at)?;
        at = start + PIECE;
        Ok((start < file.size()).then_some(start))
    };
    let work = |at| {
        with_piece(file, at, pace, |bytes| pipeline::write_sparse(copy, at, bytes)).map(|()| at)
    };
    pipeline::run(std::iter::from_fn(|| next().transpose()), work, |at| {
        bar.reach(at);
        Ok(())
    })?;
    file.ensure_unchanged()
}
