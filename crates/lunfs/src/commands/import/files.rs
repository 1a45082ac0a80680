//! `lunfs import --files`, `--extract` and `--sha256`: the single files of the sources.

use std::fs::{self, File};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use lunfs_api::{ErrorKind, record};
use lunfs_cli::out::{self, errln, or_dash, outln};
use lunfs_cli::progress::Progress;
use lunfs_cli::size::Size;
use lunfs_ha::pool::tree::with_suffix;
use lunfs_image::blob::Blob;
use lunfs_image::sources::Sources;
use lunfs_mover::disk::Disk;
use lunfs_mover::failure::refused;
use lunfs_mover::job::Pace;
use lunfs_mover::pipeline::{self, PIECE};
use lunfs_mover::room::Room;
use lunfs_sys::text::{encode, hex};
use rustix::fs::{CWD, RenameFlags, renameat_with};
use rustix::io::Errno;
use sha2::{Digest as _, Sha256};

use crate::client::pools;

record! {
    /// The output of `--files --json`.
    pub struct Files {
        /// All but the readable directories.
        pub files: Vec<Listed>,
    }
}

record! {
    /// A file of a source.
    pub struct Listed {
        /// Its path; on VMFS, the one that ESXi has.
        pub path: String,
        /// Its length; null if it cannot be read.
        #[unit(bytes)]
        pub size: Option<u64>,
        /// The part of it outside holes and unzeroed blocks.
        #[unit(bytes)]
        pub data: Option<u64>,
        /// Why it cannot be read; null if it can.
        pub obstacle: Option<String>,
    }
}

record! {
    /// The output of `--sha256 --json`.
    pub struct Sum {
        /// The path of the file.
        pub path: String,
        /// Its checksum, in hexadecimal.
        pub sha256: String,
    }
}

impl Listed {
    fn of(path: String, file: Result<&dyn Blob, &anyhow::Error>) -> Listed {
        let (size, obstacle) =
            (file.ok().map(Blob::size), file.err().map(|why| format!("{why:#}")));
        Listed { path, size, data: file.ok().map(Blob::stored).min(size), obstacle }
    }
}

/// Prints all files, and checks their maps.
pub fn list(sources: &Sources, json: bool) -> Result<()> {
    out::is_only_result();
    let mut files = Vec::new();
    sources.each_file(&mut |path, file| files.push(Listed::of(path, file.as_deref())))?;
    if json {
        out::json(Files { files });
        return Ok(());
    }
    outln!("{:>10}  {:>10}  file", "size", "data");
    for Listed { path, size, data, .. } in &files {
        outln!("{:>10}  {:>10}  {path}", or_dash(size.map(Size)), or_dash(data.map(Size)));
    }
    files.iter().filter_map(|it| it.obstacle.as_ref()).for_each(|why| errln!("{why}"));
    Ok(())
}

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

/// Prints a line of `sha256sum`.
pub fn sha256(file: &dyn Blob, pace: &Pace, json: bool) -> Result<()> {
    out::is_only_result();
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
    let (path, sha256) = (file.shown().into(), hex(&sum.finalize()));
    if json {
        out::json(Sum { path, sha256 });
    } else {
        outln!("{sha256}  {path}");
    }
    Ok(())
}

/// Copies a file to a new one, with its holes.
pub fn extract(file: &dyn Blob, to: &Path, pace: &Pace, json: bool) -> Result<()> {
    let to = &std::path::absolute(pools::place(to, file.stored())?)?;
    let (partial, shown) = (&with_suffix(to, ".partial"), encode(to));
    let why = format!("{shown} exists; nothing was done: give the name of a new file");
    ensure!(to.symlink_metadata().is_err(), refused(ErrorKind::Exists, why));
    // A full volume would stall its guests.
    if let Ok(on_volume) = Disk::named(to) {
        Room::of(&on_volume)?.ensure(file.stored())?;
    }
    let copy = File::options().write(true).create_new(true).mode(0o600).open(partial);
    let copy = copy.with_context(|| format!("cannot create {shown}.partial"))?;
    let done = fill(file, copy, pace).and_then(|()| publish(partial, to));
    done.inspect_err(|_| drop(fs::remove_file(partial)))
        .with_context(|| format!("cannot write {shown}"))?;
    match json {
        true => out::json(Listed::of(shown, Ok(file))),
        false => outln!("{shown} is a copy of {}", file.shown()),
    }
    Ok(())
}

fn fill(file: &dyn Blob, copy: File, pace: &Pace) -> Result<()> {
    copy.set_len(file.size())?;
    let (mut at, mut bar) = (0, Progress::new("copying", file.size()));
    let mut next = || {
        let start = file.data_from(at)?;
        at = start + PIECE;
        Ok((start < file.size()).then_some(start))
    };
    let work =
        |at| with_piece(file, at, pace, |it| pipeline::write_sparse(&copy, at, it)).map(|()| at);
    pipeline::run(std::iter::from_fn(|| next().transpose()), work, |at| {
        bar.reach(at);
        Ok(())
    })?;
    file.ensure_unchanged()?;
    // Before it has its name, which a crash in between would give to a part of it.
    Ok(copy.sync_all()?)
}

fn publish(partial: &Path, to: &Path) -> Result<()> {
    match renameat_with(CWD, partial, CWD, to, RenameFlags::NOREPLACE) {
        // NFS has no such rename.
        Err(Errno::INVAL) => fs::hard_link(partial, to).and_then(|()| fs::remove_file(partial))?,
        renamed => renamed?,
    }
    Ok(File::open(to.parent().unwrap_or(to))?.sync_all()?)
}
