//! The path through which a domain opens a disk: a file export, or a link to the mount.
//!
//! The mount table is read before the path is accessed, which waits while the daemon of an export
//! is dead. Only links and unused exports are ever removed.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Component, Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};
use lunfs_host::export::{FILE_EXPORTS, change_name, file_exports};

use crate::client::location;
use crate::commands::export::create_directories_of;
use crate::output::out::errln;

/// A source of a domain below [`FILE_EXPORTS`].
#[derive(Debug)]
pub struct Attachment {
    /// The absolute path of the file on the mount.
    pub disk: String,
    /// The domain declares it as raw.
    pub is_raw: bool,
    /// No other domain may use the path meanwhile, so it may vanish.
    pub is_exclusive: bool,
}

impl Attachment {
    /// Makes the path lead to the disk. May be repeated.
    pub fn start(&self) -> Result<()> {
        let path = self.path()?;
        if is_export(&path)? {
            return self.export();
        }
        ensure_no_image(&path)?;
        location::trusted_file(Path::new(&self.disk))?;
        ensure!(Path::new(&self.disk).is_file(), "{} is not a regular file", self.disk);
        if self.is_linked(&path) {
            if !self.is_exclusive {
                return Ok(());
            }
            remove_link(&path)?;
        }
        self.export().or_else(|why| {
            errln!("{} is attached through the mount: {why:#}", self.disk);
            self.link(&path).with_context(|| format!("cannot create {}", path.display()))
        })
    }

    /// Removes the path. An export that stays ends by itself once it is unused.
    pub fn end(&self) -> Result<()> {
        if !self.is_exclusive {
            return Ok(());
        }
        let path = self.path()?;
        if is_export(&path)? {
            return run(lunfs().arg("unexport").arg(&path));
        }
        if self.is_linked(&path) { remove_link(&path) } else { ensure_no_image(&path) }
    }

    fn path(&self) -> Result<PathBuf> {
        let path = PathBuf::from(format!("{FILE_EXPORTS}{}", self.disk));
        let leaves = path.components().any(|part| part == Component::ParentDir);
        ensure!(!leaves, "{} contains `..`: name the disk without it", path.display());
        Ok(path)
    }

    fn export(&self) -> Result<()> {
        let mut export = lunfs();
        export.args(["export", "file", &format!("{}@", self.disk), "--managed"]);
        run(export.args(self.is_raw.then_some("--format=raw")))
    }

    fn link(&self, path: &Path) -> Result<()> {
        // An export whose command timed out may have started nevertheless.
        ensure!(!is_export(path)?, "it is an export");
        create_directories_of(path)?;
        match change_name(path, || symlink(&self.disk, path)) {
            // The hook of another domain was first.
            Err(_) if self.is_linked(path) => Ok(()),
            result => Ok(result?),
        }
    }

    fn is_linked(&self, path: &Path) -> bool {
        fs::read_link(path).is_ok_and(|target| target == Path::new(&self.disk))
    }
}

/// libvirt creates the overlay of an external snapshot beside its disk, unless it is given a path.
fn ensure_no_image(path: &Path) -> Result<()> {
    let is_image = fs::symlink_metadata(path).is_ok_and(|it| it.is_file() && it.len() > 0);
    ensure!(
        !is_image || is_export(path)?,
        "{} is a file in memory, and a reboot deletes it: move it to the volume, and name it there \
         in the domain",
        path.display()
    );
    Ok(())
}

fn is_export(path: &Path) -> Result<bool> {
    Ok(file_exports()?.iter().any(|mount| mount.point == path))
}

fn remove_link(path: &Path) -> Result<()> {
    change_name(path, || fs::remove_file(path))
        .with_context(|| format!("cannot remove {}", path.display()))
}

fn lunfs() -> Command {
    Command::new("/proc/self/exe")
}

/// Runs a command without its output. Its message becomes the error.
fn run(command: &mut Command) -> Result<()> {
    let output = command.output().context("cannot run lunfs")?;
    let message = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "{}", message.trim().trim_start_matches("lunfs: "));
    Ok(())
}
