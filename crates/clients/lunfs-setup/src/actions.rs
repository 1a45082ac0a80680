//! Carries out the actions of a step.

use std::fs;
use std::io::Write as _;
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _, fchown};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use lunfs_client::failure::if_found;
use lunfs_vm::setup::{self, Action, Entry};

/// Replaces a file as a whole, and keeps its owner and its mode. It may hold passwords.
fn replace(path: &Path, bytes: &[u8]) -> Result<()> {
    let path = if_found(path.canonicalize())?.unwrap_or_else(|| PathBuf::from(path));
    let dir = path.with_file_name("");
    fs::create_dir_all(&dir)?;
    let old = if_found(path.metadata())?;
    let new = path.with_added_extension("lunfs-new");
    drop(fs::remove_file(&new));
    let mode = if old.is_some() { 0o600 } else { 0o644 };
    let mut file = fs::File::options().write(true).create_new(true).mode(mode).open(&new)?;
    if let Some(old) = old {
        fchown(&file, Some(old.uid()), Some(old.gid()))?;
        file.set_permissions(old.permissions())?;
    }
    file.write_all(bytes)?;
    // Before the rename: a crash in between must not leave a short fstab.
    file.sync_all()?;
    fs::rename(new, path)?;
    Ok(fs::File::open(dir)?.sync_all()?)
}

fn edit(entry: &Entry, edited: fn(&Entry, &[u8]) -> Vec<u8>) -> Result<()> {
    let path = entry.path();
    let change = || {
        let old = if_found(fs::read(path))?.unwrap_or_default();
        match edited(entry, &old) {
            new if new == old => Ok(()),
            new if new.is_empty() && matches!(entry, Entry::Line { .. }) => {
                Ok(fs::remove_file(path)?)
            }
            new => replace(path.as_ref(), &new),
        }
    };
    change().with_context(|| format!("cannot change {path}"))
}

/// Carries out one action.
pub fn perform(action: &Action) -> Result<()> {
    match action {
        Action::Run { words, input } => {
            setup::run(&Vec::from_iter(words.iter().map(String::as_str)), input).map(drop)
        }
        Action::Insert(entry) => edit(entry, Entry::added_to),
        Action::Remove(entry) => edit(entry, Entry::removed_from),
    }
}
