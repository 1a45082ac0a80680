//! The path through which a VM opens a file: a file export, or a link to the mount.
//!
//! The mount table is read before the path is accessed, which waits while the daemon of an export
//! is dead. Only links and unused exports are ever removed.
//!
//! Exports are started and ended by `lunfs export` and `lunfs unexport`, as children of this
//! program. So only `lunfs` itself may use this module.

use std::fs;
use std::os::unix::fs::{DirBuilderExt as _, symlink};
use std::path::{Component, Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Error, Result};
use lunfs_client::disk::Disk;
use lunfs_client::failure::{refuse, require};
use lunfs_client::terminal::out::errln;
use lunfs_disks::finish;
use lunfs_mover::plan::digest;
use lunfs_paths::resolve;
use lunfs_sys::run::export_names::{change_name, create_directories};
use lunfs_sys::{FILE_EXPORTS, file_exports};
use rustix::fs::{AtFlags, CWD, Timespec, Timestamps, UTIME_NOW, utimensat};

use super::backing::{Backing, chain_of};

const LOCKS: &str = "/run/lunfs/attaching";
/// Moves of a file within its pool that one start follows.
pub(super) const MOVES_MAX: u32 = 3;
/// How long a VM may take to open its path.
const START_MAX: Duration = Duration::from_secs(120);

/// What a file holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Content {
    /// The bytes of a disk or a medium.
    Raw,
    /// A qcow2 image, whose backing files are attached too.
    Qcow2,
    /// The state of swtpm.
    Tpm,
    /// An image of another format.
    Other,
}

/// A file of a VM below [`FILE_EXPORTS`].
#[derive(Debug)]
pub struct Attachment {
    /// The absolute path of the file on the mount, or any of its names in a pool.
    pub disk: String,
    /// As the manager declares it.
    pub content: Content,
    /// Several processes write it on purpose.
    pub is_shared: bool,
    /// No other VM may use the path meanwhile, so it may vanish.
    pub is_exclusive: bool,
}

impl Attachment {
    /// The further files that QEMU looks for below [`FILE_EXPORTS`].
    pub fn backing(&self) -> Result<Vec<Attachment>> {
        let chain = if self.content == Content::Qcow2 { chain_of(&self.disk)? } else { Vec::new() };
        let attachment = |Backing { path, .. }| Attachment {
            disk: path,
            content: Content::Raw,
            is_shared: false,
            is_exclusive: false,
        };
        Ok(chain.into_iter().filter(|backing| backing.is_below_exports).map(attachment).collect())
    }

    /// Makes the path lead to the disk. May be repeated.
    pub fn start(&self) -> Result<()> {
        let path = self.path()?;
        if !is_export(&path)? {
            ensure_no_image(&path)?;
        }
        let mut real = finish::usable(Path::new(&self.disk))?;
        for _ in 0..MOVES_MAX {
            let result = self.start_at(&path, &real);
            // An export follows a move. A link does not, and a failure may be due to one.
            if result.is_ok() && is_export(&path)? {
                return result;
            }
            let before = std::mem::replace(&mut real, finish::usable(Path::new(&self.disk))?);
            if before == real {
                return result;
            }
        }
        refuse!(Busy, "{} keeps moving; try again", self.disk)
    }

    /// Makes `path` lead to the file `real`.
    fn start_at(&self, path: &Path, real: &Path) -> Result<()> {
        resolve::trusted_file(real)?;
        require!(real.is_file(), Invalid, "{} is not a regular file", self.disk);
        let _lock = lock(path)?;
        if is_export(path)? {
            return self.export_locked(real).or_else(|why| Err(self.unless_anchored(real, why)?));
        }
        let is_linked = fs::read_link(path).is_ok_and(|target| target == real);
        if is_linked && !self.is_exclusive && is_recent(path) {
            return touch(path);
        }
        self.export_locked(real).or_else(|why| {
            let why = self.unless_anchored(real, why)?;
            errln!("{} is attached through the mount: {why:#}", self.disk);
            link(path, real).with_context(|| format!("cannot create {}", path.display()))
        })
    }

    /// Passes on the failure of an export, after which the VM gets the file on the mount. Fails
    /// with it if the disk is anchored, since the mount refuses that too.
    pub fn unless_anchored(&self, real: &Path, failure: Error) -> Result<Error> {
        // After an error, the VM's own open tells.
        if !Disk::find(real).and_then(|disk| disk.is_anchored()).unwrap_or(false) {
            return Ok(failure);
        }
        require!(
            self.is_shared,
            Invalid,
            "{} is anchored for several VMs: add <shareable/> to it",
            self.disk
        );
        Err(failure.context(format!("{} is anchored, and so needs an export", self.disk)))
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

    /// The path that the VM opens.
    pub(crate) fn path(&self) -> Result<PathBuf> {
        let path = PathBuf::from(format!("{FILE_EXPORTS}{}", self.disk));
        let leaves = path.components().any(|part| part == Component::ParentDir);
        require!(!leaves, Invalid, "{} contains `..`: name the disk without it", path.display());
        Ok(path)
    }

    /// Starts the export of the file `real`, in place of a link.
    pub fn export(&self, real: &Path) -> Result<()> {
        let _lock = lock(&self.path()?)?;
        self.export_locked(real)
    }

    fn export_locked(&self, real: &Path) -> Result<()> {
        let path = self.path()?;
        let mut export = lunfs();
        export.args(["export", "file", "--managed", "--at"]).arg(&path);
        export.arg(lunfs_paths::pool::tree::with_suffix(real, "@"));
        export.args((self.content != Content::Other).then_some("--format=raw"));
        export.args((self.content == Content::Tpm).then_some("--tpm"));
        export.args(self.is_shared.then_some("--shared"));
        if !is_export(&path)? && self.is_linked(&path) {
            remove_link(&path)?;
        }
        let Err(error) = run(&mut export) else { return Ok(()) };
        // The export of a medium stays with its original when that moves within its pool.
        if !is_export(&path)? || !finish::is_export_of_original(&path, real)? {
            return Err(error);
        }
        match run(lunfs().arg("unexport").arg(&path)) {
            Ok(()) => run(&mut export),
            Err(_) if finish::equals_original(&path, real)? => Ok(()),
            Err(_) => Err(error),
        }
    }

    /// In a pool, the link may lead to a member that the file has left since.
    fn is_linked(&self, path: &Path) -> bool {
        let disk = Path::new(&self.disk);
        fs::read_link(path)
            .is_ok_and(|to| to == disk || matches!(lunfs_paths::pool::of(disk), Ok(Some(_))))
    }
}

fn link(path: &Path, real: &Path) -> Result<()> {
    // An export whose command timed out may have started nevertheless.
    require!(!is_export(path)?, Exists, "it is an export");
    Ok(change_name(path, || symlink(real, path))?)
}

/// libvirt creates the overlay of an external snapshot beside its disk, unless it is given a path.
fn ensure_no_image(path: &Path) -> Result<()> {
    let is_image = fs::symlink_metadata(path).is_ok_and(|file| file.is_file() && file.len() > 0);
    require!(
        !is_image || is_export(path)?,
        Exists,
        "{} is a file in memory, and a reboot deletes it: move it to the volume, and name it there \
         in the domain",
        path.display()
    );
    Ok(())
}

/// Whether another VM may be about to open a link. A link of unknown age counts as recent.
fn is_recent(link: &Path) -> bool {
    let changed = fs::symlink_metadata(link).and_then(|metadata| metadata.modified());
    !changed.is_ok_and(|at| at.elapsed().is_ok_and(|age| age > START_MAX))
}

fn touch(link: &Path) -> Result<()> {
    let now = Timespec { tv_sec: 0, tv_nsec: UTIME_NOW };
    let times = Timestamps { last_access: now, last_modification: now };
    Ok(utimensat(CWD, link, &times, AtFlags::SYMLINK_NOFOLLOW)?)
}

/// Excludes the other commands that attach a path: VMs with one ISO image start together. Each of
/// them ends within the timeouts of its requests.
pub(super) fn lock(path: &Path) -> Result<fs::File> {
    create_directories(path)
        .with_context(|| format!("cannot create the directory of {}", path.display()))?;
    lock_named(&digest(&path.to_string_lossy())[..2])
}

/// Takes a lock that the commands of this machine share.
pub(crate) fn lock_named(name: &str) -> Result<fs::File> {
    fs::DirBuilder::new().recursive(true).mode(0o700).create(LOCKS)?;
    let file = fs::File::create(Path::new(LOCKS).join(name))?;
    Ok(file.lock().map(|()| file)?)
}

pub(super) fn is_export(path: &Path) -> Result<bool> {
    Ok(file_exports()?.iter().any(|mount| mount.point == path))
}

fn remove_link(path: &Path) -> Result<()> {
    assert!(path.starts_with(FILE_EXPORTS), "{} is no name of an export", path.display());
    change_name(path, || fs::remove_file(path))
        .with_context(|| format!("cannot remove {}", path.display()))
}

pub(super) fn lunfs() -> Command {
    Command::new("/proc/self/exe")
}

/// Runs a command without its output. Its message becomes the error.
pub(super) fn run(command: &mut Command) -> Result<()> {
    output_of(command).map(drop)
}

/// The same, with its output.
pub(super) fn output_of(command: &mut Command) -> Result<Vec<u8>> {
    let output = command.output().context("cannot run lunfs")?;
    let message = String::from_utf8_lossy(&output.stderr);
    require!(output.status.success(), Failed, "{}", message.trim().trim_start_matches("lunfs: "));
    Ok(output.stdout)
}
