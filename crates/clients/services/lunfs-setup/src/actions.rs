//! Carries out the actions of a step.

use std::fs;
use std::io::Write as _;
use std::os::unix::fs::{MetadataExt as _, fchown};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use lunfs_client::failure::if_found;
use lunfs_sys::replace::{Draft, Outlives};
use lunfs_vm::setup::{self, Action, Entry};

/// Replaces a file as a whole, and keeps its owner and its mode. It may hold passwords.
fn replace(path: &Path, bytes: &[u8]) -> Result<()> {
    let path = if_found(path.canonicalize())?.unwrap_or_else(|| PathBuf::from(path));
    fs::create_dir_all(path.with_file_name(""))?;
    let old = if_found(path.metadata())?;
    let extension = "lunfs-new";
    drop(fs::remove_file(path.with_added_extension(extension)));
    let draft = Draft::begin(&path, extension, if old.is_some() { 0o600 } else { 0o644 })?;
    if let Some(old) = old {
        fchown(draft.file(), Some(old.uid()), Some(old.gid()))?;
        draft.file().set_permissions(old.permissions())?;
    }
    draft.file().write_all(bytes)?;
    draft.replace(Outlives::Boot)?;
    Ok(())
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
