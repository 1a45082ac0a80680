//! Carries out the actions of a step.

use std::fs;
use std::io::Write as _;
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _, fchown};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use lunfs_client::failure::if_found;
use lunfs_client::local_files::read;
use lunfs_vm::setup::{self, Action, List, Text};

/// The contents of a file with a text, or without it.
fn edited(old: &str, Text { list, text, .. }: &Text, is_added: bool) -> String {
    let mut lines = Vec::from_iter(old.split_terminator('\n').map(String::from));
    match list {
        None if !is_added => lines.retain(|line| line != text),
        None => lines.extend((!lines.contains(text)).then(|| text.clone())),
        Some(List { start, empty }) => {
            let index =
                lines.iter().position(|line| line.starts_with(start)).unwrap_or_else(|| {
                    lines.push(empty.clone());
                    lines.len() - 1
                });
            if !is_added {
                lines[index] = lines[index].replacen(text, "", 1);
                lines.retain(|line| line != empty);
            } else if !lines[index].contains(text) {
                lines[index].insert_str(start.len(), text);
            }
        }
    }
    lines.into_iter().map(|line| line + "\n").collect()
}

/// Replaces a file as a whole, and keeps its owner and its mode. It may hold passwords.
fn replace(path: &Path, text: &str) -> Result<()> {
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
    file.write_all(text.as_bytes())?;
    // Before the rename: a crash in between must not leave a short fstab.
    file.sync_all()?;
    fs::rename(new, path)?;
    Ok(fs::File::open(dir)?.sync_all()?)
}

fn edit(text: &Text, is_added: bool) -> Result<()> {
    let path = &text.path;
    let old = read(path)?.unwrap_or_default();
    let written = match edited(&old, text, is_added) {
        new if new == old => Ok(()),
        new if new.is_empty() => fs::remove_file(path).map_err(Into::into),
        new => replace(path.as_ref(), &new),
    };
    written.with_context(|| format!("cannot change {path}"))
}

/// Carries out one action.
pub fn perform(action: &Action) -> Result<()> {
    match action {
        Action::Run { words, input } => {
            setup::run(&Vec::from_iter(words.iter().map(String::as_str)), input).map(drop)
        }
        Action::Insert(text) => edit(text, true),
        Action::Remove(text) => edit(text, false),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_edit_can_be_repeated_and_undone_and_touches_no_comment() {
        let list = Some(List { start: "k = [".into(), empty: "k = [] # own".into() });
        for (old, list, text, new) in [
            ("#a b\nc\n", None, "a b", "#a b\nc\na b\n"),
            ("#k = [ x,]\nk = [ y ]\n", list.clone(), " x,", "#k = [ x,]\nk = [ x, y ]\n"),
            ("c\n", list, " x,", "c\nk = [ x,] # own\n"),
        ] {
            let text = Text { path: String::new(), list, text: text.into() };
            for before in [old, new] {
                assert_eq!(
                    [true, false].map(|is_added| edited(before, &text, is_added)),
                    [new, old]
                );
            }
        }
    }
}
