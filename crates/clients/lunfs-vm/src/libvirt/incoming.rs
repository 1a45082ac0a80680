//! Tells the start of a migration's destination from any other.
//!
//! libvirt calls the hook with `migrate` and then with `prepare` there, and with `prepare` alone at
//! a start. A note in `/run` connects the two calls.

use std::fs;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result};
use lunfs_client::local_files::modified;
use lunfs_mover::plan::digest;

const NOTES: &str = "/run/lunfs/incoming";
/// The longest time between the two calls.
const INCOMING_MAX: Duration = Duration::from_secs(5);

fn path_of(name: &str) -> PathBuf {
    Path::new(NOTES).join(digest(name))
}

/// Notes that a domain is about to migrate to this machine.
pub fn note(name: &str) -> Result<()> {
    let created = fs::DirBuilder::new().recursive(true).mode(0o700).create(NOTES);
    created.and_then(|()| fs::write(path_of(name), "")).context("cannot write to /run")
}

/// Removes the note of a domain. Returns whether it was just made; an error counts as no note.
pub fn take(name: &str) -> bool {
    let age = modified(path_of(name)).and_then(|at| at.elapsed().ok());
    drop(fs::remove_file(path_of(name)));
    age.is_some_and(|age| age < INCOMING_MAX)
}
