//! Moves a plain file or a symbolic link to another member.
//!
//! A plain file has no role that could keep users away, so it loses its name instead.
//!
//! ```text
//!  source   NAME ----> NAME.lunfs-leaving --commit--> NAME.lunfs-left --------> deleted
//!             ^--------------' in use, changed, or wanted
//!  target   NAME.lunfs-arriving ----------------------------------------> NAME
//! ```
//!
//! Invariants:
//! - A move commits only if the file, without its name, has no writer and no lock on any host, and
//!   equals its durable copy.
//! - The commit and its undoing rename the same entry, so only one of them succeeds. A VM that
//!   starts therefore takes the file back without a lock.
//! - No rename replaces a file.

use std::fs::{self, File};
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use lunfs_api::request::{self, Occasion};
use lunfs_ha::pool::verdict::{ARRIVING, LEAVING, LEFT};
use lunfs_ha::pool::{Member, tree};
use lunfs_host::Mount;
use lunfs_host::sys::text::encode;
use lunfs_host::sys::trusted_path::PathHandle;
use lunfs_mover::disk::call;
use rustix::fs::{CWD, RenameFlags, renameat_with};

/// The forms of a name on one member.
pub struct Side {
    mount: Mount,
    name: PathBuf,
    dir: PathHandle,
}

impl Side {
    /// Fails unless the directory exists.
    pub fn of(member: &Member, name: &Path) -> Result<Side> {
        let mount = member.mount()?.clone();
        let dir = tree::directory(&mount, name.parent().unwrap_or(name))?;
        Ok(Side { dir: dir.context("its directory is gone")?, mount, name: name.into() })
    }

    fn path(&self, suffix: &str) -> PathBuf {
        tree::with_suffix(&self.dir.join(self.name.file_name().unwrap_or_default()), suffix)
    }

    fn in_request(&self, suffix: &str) -> String {
        encode(tree::with_suffix(&self.name, suffix))
    }

    fn shown(&self, suffix: &str) -> String {
        format!("{}/{}", encode(&self.mount.point), self.in_request(suffix))
    }

    /// Whether this form exists.
    pub fn has(&self, suffix: &str) -> Result<bool> {
        match self.path(suffix).symlink_metadata() {
            Err(e) if matches!(e.kind(), ErrorKind::NotFound | ErrorKind::InvalidFilename) => {
                Ok(false)
            }
            found => Ok(found.map(|_| true)?),
        }
    }

    fn sync(&self) -> Result<()> {
        File::open(&self.dir)?.sync_all().with_context(|| format!("cannot sync {}", self.shown("")))
    }

    /// Gives a file of this volume a form of the name, durably.
    fn take(&self, file: &Path, suffix: &str) -> Result<()> {
        let renamed = renameat_with(CWD, file, CWD, self.path(suffix), RenameFlags::NOREPLACE);
        renamed.with_context(|| format!("cannot rename it to {}", self.shown(suffix)))?;
        self.sync()
    }

    /// Gives this form the name itself, unless it is gone, as after another process has done that.
    pub fn restore(&self, suffix: &str) -> Result<()> {
        self.take(&self.path(suffix), "")
            .or_else(|e| if self.has(suffix)? { Err(e) } else { self.sync() })
    }

    /// Removes a form durably, if it exists.
    pub fn remove(&self, suffix: &str) -> Result<()> {
        match fs::remove_file(self.path(suffix)) {
            Err(e) if self.has(suffix)? => {
                Err(e).with_context(|| format!("cannot remove {}", self.shown(suffix)))
            }
            _ => self.sync(),
        }
    }

    fn ensure_unlocked(&self, suffix: &str) -> Result<()> {
        let locks = call(&self.mount, request::RangeLocks { path: Some(self.in_request(suffix)) })?;
        ensure!(locks.is_empty(), IN_USE);
        Ok(())
    }

    /// Only the start of a VM asks for the writers of a plain file on all hosts. Its announcement
    /// would replace that of a real VM, so this is for a file without its name.
    fn ensure_unused(&self, suffix: &str) -> Result<()> {
        let announce = |occasion| {
            let path = self.in_request(suffix);
            call(&self.mount, request::AnnounceVm { path, occasion, tpm: false })
        };
        self.ensure_unlocked(suffix)?;
        announce(Some(Occasion::Start)).context(IN_USE)?;
        announce(None).map(drop)
    }
}

const IN_USE: &str = "a plain file moves only while it is unused (stop its VM, or eject it; after \
    `lunfs disk convert` it can move under a VM)";

/// Gives the copy of a committed move its name.
pub fn publish(from: &Side, to: &Side) -> Result<()> {
    // The commit of a killed command may not be durable, and a crash would leave the name twice.
    from.sync()?;
    to.restore(ARRIVING)
}

/// The same, and deletes the original.
pub fn conclude(from: &Side, to: &Side) -> Result<()> {
    // First: after a crash in between, only the original would tell that the copy is complete.
    publish(from, to)?;
    ensure!(to.has("")?, "{} is gone, so {} stays", to.shown(""), from.shown(LEFT));
    from.ensure_unused(LEFT).and_then(|()| from.remove(LEFT))
}

/// Gives the original its name back, unless the move has committed.
pub fn undo(from: &Side) -> Result<()> {
    from.restore(LEAVING)
}
