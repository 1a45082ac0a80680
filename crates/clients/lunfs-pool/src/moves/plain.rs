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
//! - The original is deleted only if it still has no writer, and has not been modified.
//! - No rename replaces a file.

use std::ffi::OsString;
use std::fs::{self, File};
use std::io::ErrorKind;
use std::os::unix::ffi::OsStringExt as _;
use std::os::unix::fs::{MetadataExt as _, lchown, symlink};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context, Result, bail, ensure};
use lunfs_api::request::{self, Occasion};
use lunfs_api::transfer::TransferStep;
use lunfs_client::disk::{Disk, call};
use lunfs_format::xattr::COMPARED_XATTR;
use lunfs_mover::import::import;
use lunfs_mover::job::{Options, Pace};
use lunfs_mover::pipeline::{self, PIECE};
use lunfs_mover::room::Room;
use lunfs_sys::Mount;
use lunfs_sys::text::encode;
use lunfs_sys::trusted_path::PathHandle;
use rustix::fs::{CWD, Mode, OFlags, RenameFlags, SeekFrom, XattrFlags, renameat_with, seek};
use rustix::io::Errno;

use crate::verdict::{ARRIVING, LEAVING, LEFT};
use crate::{Member, tree};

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

    fn modified(&self, suffix: &str) -> Result<(i64, u32)> {
        let found = self.path(suffix).symlink_metadata()?;
        Ok((found.mtime(), found.mtime_nsec().try_into()?))
    }

    /// The time of the original, if the file with the name is the copy of one.
    fn compared(&self) -> Result<(i64, u32)> {
        let mut value = [0; 64];
        let len = rustix::fs::lgetxattr(self.path(""), COMPARED_XATTR, &mut value)?;
        Ok(serde_json::from_slice(&value[..len])?)
    }

    fn open(&self, suffix: &str) -> Result<File> {
        let flags = OFlags::DIRECT | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
        let file = File::from(rustix::fs::open(self.path(suffix), flags, Mode::empty())?);
        let found = file.metadata()?;
        ensure!(found.is_file() && found.nlink() == 1, "it is no regular file with one name");
        Ok(file)
    }

    /// Makes a file where users cannot reach it, and where it becomes no disk. Then gives it a form
    /// of the name.
    fn create<T>(&self, suffix: &str, make: impl FnOnce(&Path) -> Result<T>) -> Result<T> {
        let root = tree::directory(&self.mount, Path::new(""))?.context("it has no root")?;
        let path = root.join(tree::scratch_name());
        let made = make(&path).and_then(|made| self.take(&path, suffix).map(|()| made));
        made.inspect_err(|_| drop(fs::remove_file(&path)))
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

    /// Fails if any host has a lock or an export of a form.
    pub fn ensure_unlocked(&self, suffix: &str) -> Result<()> {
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
    ensure!(from.has(LEFT)?, "the move of {} has not committed", from.shown(""));
    to.restore(ARRIVING)
}

/// The same, and deletes the original if the copy has all its writes.
pub fn conclude(from: &Side, to: &Side) -> Result<()> {
    let own = from.modified(LEFT)?;
    match to.modified(ARRIVING).or_else(|_| to.compared()) {
        Ok(compared) => conclude_as_of(from, to, compared),
        Err(_) if is_published(from, to)? => conclude_as_of(from, to, own),
        Err(_) => bail!(
            "{} is another file of that name: keep that or {}",
            to.shown(""),
            from.shown(LEFT)
        ),
    }
}

/// `modified` is the time of the original when it equalled the copy.
fn conclude_as_of(from: &Side, to: &Side, modified: (i64, u32)) -> Result<()> {
    // First: after a crash in between, only the original would tell that the copy is complete.
    publish(from, to)?;
    let (copy, original) = (to.shown(""), from.shown(LEFT));
    ensure!(to.has("")?, "{copy} is gone, so {original} stays");
    from.ensure_unlocked(LEFT)?;
    let deleted =
        call(&from.mount, request::DeleteOriginal { path: from.in_request(LEFT), modified });
    deleted.map(drop).with_context(|| format!("{original} stays, and may be newer than {copy}"))
}

/// Whether the file with the name equals the original of a committed move.
fn is_published(from: &Side, to: &Side) -> Result<bool> {
    are_equal(&from.open(LEFT)?, &to.open("")?)
}

/// Gives the original its name back, unless the move has committed.
pub fn undo(from: &Side) -> Result<()> {
    from.restore(LEAVING)
}

/// Moves a plain file. The caller has the lock of its name, and no member has a copy of it.
pub fn move_file(from: &Side, to: &Side, options: &Options) -> Result<()> {
    from.ensure_unlocked("")?;
    let (original, room) =
        (from.open("")?, Room::of(&Disk::named(&to.mount.point.join(&to.name))?)?);
    room.ensure(original.metadata()?.blocks() * 512)?;
    let flags = OFlags::RDWR | OFlags::CREATE | OFlags::EXCL | OFlags::DIRECT | OFlags::CLOEXEC;
    let copy =
        to.create(ARRIVING, |it| Ok(File::from(rustix::fs::open(it, flags, Mode::RUSR)?)))?;
    let (pace, display) = (Arc::new(Pace::new(options.rate)), options.display.clone());
    let follower = pace.follow(vec![from.mount.clone(), to.mount.clone()], move |progress| {
        display.iter().for_each(|display| display(Some(progress)));
        true
    });
    let filled = fill(&original, &copy, &room, &pace);
    drop(follower);
    options.display.iter().for_each(|display| display(None));
    let inode = original.metadata()?.ino();
    drop((original, copy));
    match filled.and_then(|()| commit(from, to, inode)) {
        Ok(modified) => conclude_as_of(from, to, modified),
        Err(error) => {
            // First: a rename that has reported an error may have committed all the same.
            undo(from)?;
            if from.has(LEFT)? { conclude(from, to) } else { to.remove(ARRIVING).and(Err(error)) }
        }
    }
}

fn fill(original: &File, copy: &File, room: &Room, pace: &Pace) -> Result<()> {
    let found = original.metadata()?;
    pace.begin(TransferStep::Copying, found.len().min(found.blocks() * 512));
    copy.set_len(found.len())?;
    import(original, found.len(), copy, pace, |_| room.ensure(1).map(drop))?;
    Ok(copy.sync_all()?)
}

/// Returns the modification time of both files.
fn commit(from: &Side, to: &Side, inode: u64) -> Result<(i64, u32)> {
    const CHANGED: &str = "it has changed while it was copied";
    from.ensure_unlocked("")?;
    from.take(&from.path(""), LEAVING)?;
    from.ensure_unused(LEAVING)?;
    let (original, copy) = (from.open(LEAVING)?, to.open(ARRIVING)?);
    let before = original.metadata()?;
    // A disk that has replaced it may have the same bytes, and snapshots besides.
    let is_disk = call(&from.mount, request::History { path: from.in_request(LEAVING) }).is_ok();
    ensure!(before.ino() == inode && !is_disk && are_equal(&original, &copy)?, CHANGED);
    let serial =
        call(&from.mount, request::Serial { path: from.in_request(LEAVING), change: None })?;
    call(
        &to.mount,
        request::Serial { path: to.in_request(ARRIVING), change: Some(serial.serial) },
    )?;
    tree::copy_attributes(&original, &copy)?;
    let modified = (before.mtime(), before.mtime_nsec().try_into()?);
    rustix::fs::fsetxattr(
        &copy,
        COMPARED_XATTR,
        &serde_json::to_vec(&modified)?,
        XattrFlags::empty(),
    )?;
    // Before the commit: after a crash from there on, the copy is the file.
    copy.sync_all()?;
    drop((original, copy));
    // An open that had found the name may have been slow.
    from.ensure_unused(LEAVING)?;
    let after = from.path(LEAVING).symlink_metadata()?;
    ensure!((after.ino(), after.modified()?) == (inode, before.modified()?), CHANGED);
    from.take(&from.path(LEAVING), LEFT)?;
    Ok(modified)
}

/// Reads all that either file has of data.
fn are_equal(a: &File, b: &File) -> Result<bool> {
    let (len, mut at) = (a.metadata()?.len(), 0);
    let next_data = |file, at| match seek(file, SeekFrom::Data(at)) {
        Err(Errno::NXIO) => Ok(len),
        found => found,
    };
    let mut is_equal = len == b.metadata()?.len();
    while is_equal && at < len {
        at = next_data(a, at)?.min(next_data(b, at)?).clamp(at, len);
        let [mut ours, mut theirs] = [(); 2].map(|()| vec![0; PIECE.min(len - at) as usize]);
        pipeline::read(a, at, &mut ours).and_then(|()| pipeline::read(b, at, &mut theirs))?;
        (is_equal, at) = (ours == theirs, at + ours.len() as u64);
    }
    Ok(is_equal)
}

/// Moves a symbolic link. Equal links count as one, so its name never goes away.
pub fn move_link(from: &Side, to: &Side) -> Result<()> {
    let read = |side: &Side, suffix| {
        let link =
            rustix::fs::open(side.path(suffix), OFlags::PATH | OFlags::NOFOLLOW, Mode::empty())?;
        let (found, target) = (rustix::fs::fstat(&link)?, rustix::fs::readlinkat(&link, "", [])?);
        anyhow::Ok((OsString::from_vec(target.into_bytes()), found.st_uid, found.st_gid))
    };
    let (target, uid, gid) = read(from, "")?;
    if !to.has("")? {
        to.create("", |it| {
            Ok(symlink(target, it).and_then(|()| lchown(it, Some(uid), Some(gid)))?)
        })?;
    }
    // Before the original goes: a crash in between leaves both.
    to.sync()?;
    // A user may have put a file in its place, which an unlink would destroy.
    from.take(&from.path(""), LEAVING)?;
    match read(from, LEAVING).and_then(|own| Ok(own.0 == read(to, "")?.0)) {
        Ok(true) => from.remove(LEAVING),
        _ => undo(from).and_then(|()| bail!("it was replaced while it moved")),
    }
}
