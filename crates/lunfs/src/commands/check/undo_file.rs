//! The file that has a repair's report, and its blocks before and after.
//!
//! It has names and the contents of small files, so only its owner can read it.

use std::cell::RefCell;
use std::fs::File;
use std::io::{Read as _, Write as _};
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use lunfs_check::{Patch, Plan, UndoStore};
use lunfs_client::failure::require;
use lunfs_client::terminal::out::errln;
use lunfs_client::terminal::progress::Progress;
use lunfs_core::{Error, Kind};
use lunfs_sys::text::encode;
use rustix::process::geteuid;

use super::Options;
use super::changes::Changes;

/// Saves and finds the file of one command, and prints its plan.
pub struct Store<'a> {
    pub options: &'a Options,
    pub changes: RefCell<Changes>,
    /// Ends before the plan is printed.
    pub display: RefCell<Option<Progress>>,
}

impl Store<'_> {
    fn path(&self, id: u32) -> PathBuf {
        let directory = if geteuid().is_root() { "/var/lib/lunfs/undo" } else { "/var/tmp" };
        let default = format!("{directory}/lunfs-{id:08x}.undo");
        self.options.undo_file.clone().unwrap_or(default.into())
    }

    fn announce(&self, changes: Changes, path: &Path) {
        self.display.take();
        if !self.options.json {
            changes.print_plan();
        }
        self.changes.replace(Changes { undo_file: Some(encode(path)), ..changes });
    }
}

impl UndoStore for Store<'_> {
    fn save(&self, plan: &Plan) -> lunfs_core::Result<()> {
        let Some(patch) = &plan.patch else { return Ok(()) };
        let (path, changes) = (self.path(patch.id()), Changes::of(plan));
        write(&path, patch, &changes).map_err(|why| {
            let advice = "nothing was changed. Name a new file with --undo-file";
            Error::new(Kind::Invalid, format!("cannot save {}: {why}; {advice}", path.display()))
        })?;
        self.announce(changes, &path);
        Ok(())
    }

    fn load(&self, id: u32) -> lunfs_core::Result<Option<Patch>> {
        if self.options.start_over {
            return Ok(None);
        }
        let path = self.path(id);
        let found = read(&path).and_then(|(patch, changes)| {
            require!(patch.id() == id, Invalid, "{} is that of another repair", path.display());
            Ok((patch, changes))
        });
        let (patch, changes) = found.map_err(|why| {
            let what = format!(
                "an interrupted repair needs its undo file: {why:#}; nothing was changed. Repeat \
                 it on its machine, or name the file with --undo-file. If that is lost, add \
                 --start-over"
            );
            Error::new(Kind::Invalid, what)
        })?;
        errln!("continuing the interrupted repair in {}", path.display());
        self.announce(changes, &path);
        Ok(Some(patch))
    }
}

fn write(path: &Path, patch: &Patch, changes: &Changes) -> Result<()> {
    let path = std::path::absolute(path)?;
    let directory = path.parent().context("it is a directory")?;
    std::fs::create_dir_all(directory)?;
    // On a line of its own, for `grep`.
    let note = format!("\n{}\n", serde_json::to_string(changes)?);
    let mut file = File::options().write(true).create_new(true).mode(0o600).open(&path)?;
    let written = file.write_all(&patch.encode(note.as_bytes())).and_then(|()| file.sync_all());
    written.inspect_err(|_| drop(std::fs::remove_file(&path)))?;
    // After a power loss in the repair, its file must have a name.
    File::open(directory)?.sync_all()?;
    // Directories may be new too. Those above them may be unreadable or unable to sync, which must
    // not prevent a repair.
    directory.ancestors().skip(1).flat_map(File::open).for_each(|parent| drop(parent.sync_all()));
    Ok(())
}

pub fn read(path: &Path) -> Result<(Patch, Changes)> {
    let shown = path.display();
    let mut file = File::open(path).with_context(|| format!("cannot read {shown}"))?;
    let owner = file.metadata()?.uid();
    require!([0, geteuid().as_raw()].contains(&owner), Denied, "{shown} belongs to another user");
    let mut bytes = Vec::new();
    // It may be a whole device that was named by mistake.
    (&file).take(Patch::MAGIC.len() as u64).read_to_end(&mut bytes)?;
    require!(bytes == Patch::MAGIC, Invalid, "{shown} is no undo file");
    file.read_to_end(&mut bytes)?;
    let (patch, note) = Patch::decode(&bytes).with_context(|| format!("{shown} is damaged"))?;
    Ok((patch, serde_json::from_slice(note)?))
}
