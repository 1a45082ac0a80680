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
//! - The original is deleted only if it still is no disk, has no writer, and has not been modified.
//! - No rename replaces a file.

use std::ffi::OsString;
use std::fs::{self, File, Metadata};
use std::io::ErrorKind as IoKind;
use std::os::unix::ffi::OsStringExt as _;
use std::os::unix::fs::{MetadataExt as _, lchown, symlink};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context, Result, bail, ensure};
use lunfs_api::ErrorKind;
use lunfs_api::request::{self, Occasion};
use lunfs_api::transfer::{History, TransferStep};
use lunfs_client::disk::{Disk, call};
use lunfs_client::failure::is_reply;
use lunfs_format::xattr::{COMPARED_XATTR, RAW_XATTR};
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

    /// The metadata of a form, if that exists.
    fn stat(&self, suffix: &str) -> Result<Option<Metadata>> {
        match self.path(suffix).symlink_metadata() {
            Err(e) if matches!(e.kind(), IoKind::NotFound | IoKind::InvalidFilename) => Ok(None),
            found => {
                found.map(Some).with_context(|| format!("cannot access {}", self.shown(suffix)))
            }
        }
    }

    /// Whether this form exists.
    pub fn has(&self, suffix: &str) -> Result<bool> {
        Ok(self.stat(suffix)?.is_some())
    }

    fn is_disk(&self, suffix: &str) -> Result<bool> {
        let reply = call(&self.mount, request::History { path: self.in_request(suffix) });
        is_disk(reply).with_context(|| format!("{} may be a disk", self.shown(suffix)))
    }

    /// The modification time that the original had when it equalled its copy on this member.
    /// `None`: no file here is known to be a copy.
    fn compared(&self) -> Result<Option<(i64, u32)>> {
        if let Some(copy) = self.stat(ARRIVING)? {
            return modified(&copy).map(Some);
        }
        let mut value = [0; 64];
        match rustix::fs::lgetxattr(self.path(""), COMPARED_XATTR, &mut value) {
            Ok(len) => Ok(serde_json::from_slice(&value[..len]).ok()),
            Err(Errno::NODATA | Errno::NOENT | Errno::OPNOTSUPP | Errno::RANGE) => Ok(None),
            Err(e) => Err(e).with_context(|| format!("cannot access {}", self.shown(""))),
        }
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
        assert!([ARRIVING, LEAVING].contains(&suffix), "only the daemon deletes an original file");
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

/// Whether a file is a disk, by the reply to a request for its history.
fn is_disk(reply: Result<History>) -> Result<bool> {
    match reply {
        Err(error) if is_reply(&error, &ErrorKind::NotADisk) => Ok(false),
        reply => reply.map(|_| true),
    }
}

/// The flag is not among the listed attributes. Without it, a guest's header would be believed.
fn copy_raw_flag(from: &File, to: &File) -> rustix::io::Result<()> {
    match rustix::fs::fgetxattr(from, RAW_XATTR, &mut [0; 0]) {
        Err(Errno::NODATA) => Ok(()),
        found => {
            found.and_then(|_| rustix::fs::fsetxattr(to, RAW_XATTR, b"1", XattrFlags::empty()))
        }
    }
}

fn modified(file: &Metadata) -> Result<(i64, u32)> {
    Ok((file.mtime(), file.mtime_nsec().try_into()?))
}

/// Fails unless these are two volumes. A stored queue may name any target.
fn ensure_two_volumes(from: &Side, to: &Side) -> Result<()> {
    assert_eq!(from.name, to.name, "a move keeps the name");
    ensure!(from.mount.device != to.mount.device, "{} is its own target", from.shown(""));
    Ok(())
}

/// Gives the copy of a committed move its name.
pub fn publish(from: &Side, to: &Side) -> Result<()> {
    // The commit of a killed command may not be durable, and a crash would leave the name twice.
    from.sync()?;
    ensure!(from.has(LEFT)?, "the move of {} has not committed", from.shown(""));
    to.restore(ARRIVING)
}

/// Gives the copy of a committed move its name, and deletes the original if the copy has all its
/// writes.
pub fn conclude(from: &Side, to: &Side) -> Result<()> {
    let original = from.stat(LEFT)?.with_context(|| format!("{} is gone", from.shown(LEFT)))?;
    match to.compared()? {
        Some(compared) => conclude_as_of(from, to, compared),
        None if is_published(from, to)? => conclude_as_of(from, to, modified(&original)?),
        None => bail!(
            "{} is another file of that name: keep that or {}",
            to.shown(""),
            from.shown(LEFT)
        ),
    }
}

/// Publishes the copy, and deletes the original unless its time differs from `modified`, which it
/// had when it equalled the copy.
fn conclude_as_of(from: &Side, to: &Side, modified: (i64, u32)) -> Result<()> {
    ensure_two_volumes(from, to)?;
    // First: after a crash in between, only the original would tell that the copy is complete.
    publish(from, to)?;
    let (copy, original) = (to.shown(""), from.shown(LEFT));
    ensure!(to.has("")?, "{copy} is gone, so {original} stays");
    ensure!(!from.is_disk(LEFT)?, "{original} stays: it is a disk, and may have snapshots");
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
    ensure_two_volumes(from, to)?;
    ensure!(!from.is_disk("")?, "it is a disk now; try again");
    from.ensure_unlocked("")?;
    let original = from.open("")?;
    let room = Room::of(&Disk::named(&to.mount.point.join(&to.name))?)?;
    room.ensure(original.metadata()?.blocks() * 512)?;
    let flags = OFlags::RDWR | OFlags::CREATE | OFlags::EXCL | OFlags::DIRECT | OFlags::CLOEXEC;
    let copy =
        to.create(ARRIVING, |path| Ok(File::from(rustix::fs::open(path, flags, Mode::RUSR)?)))?;
    let pace = Arc::new(Pace::new(options.rate));
    let display = options.display.clone();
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

/// Compares the two files, and commits the move. Returns the modification time of both.
fn commit(from: &Side, to: &Side, inode: u64) -> Result<(i64, u32)> {
    const CHANGED: &str = "it has changed while it was copied";
    from.ensure_unlocked("")?;
    from.take(&from.path(""), LEAVING)?;
    from.ensure_unused(LEAVING)?;
    let (original, copy) = (from.open(LEAVING)?, to.open(ARRIVING)?);
    let before = original.metadata()?;
    // A disk that has replaced it may have the same bytes, and snapshots besides.
    let is_disk = from.is_disk(LEAVING)?;
    ensure!(before.ino() == inode && !is_disk && are_equal(&original, &copy)?, CHANGED);
    let path = from.in_request(LEAVING);
    let serial = call(&from.mount, request::Serial { path, change: None })?.serial;
    call(&to.mount, request::Serial { path: to.in_request(ARRIVING), change: Some(serial) })?;
    tree::copy_attributes(&original, &copy)?;
    copy_raw_flag(&original, &copy)?;
    let modified = modified(&before)?;
    let compared = serde_json::to_vec(&modified)?;
    rustix::fs::fsetxattr(&copy, COMPARED_XATTR, &compared, XattrFlags::empty())?;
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
        is_equal = ours == theirs;
        at += ours.len() as u64;
    }
    Ok(is_equal)
}

/// A symbolic link.
struct Link {
    target: OsString,
    uid: u32,
    gid: u32,
}

impl Link {
    fn read(side: &Side, suffix: &str) -> Result<Link> {
        let flags = OFlags::PATH | OFlags::NOFOLLOW;
        let link = rustix::fs::open(side.path(suffix), flags, Mode::empty())?;
        let found = rustix::fs::fstat(&link)?;
        let target = OsString::from_vec(rustix::fs::readlinkat(&link, "", [])?.into_bytes());
        Ok(Link { target, uid: found.st_uid, gid: found.st_gid })
    }
}

/// Moves a symbolic link. Equal links count as one, so its name never goes away.
pub fn move_link(from: &Side, to: &Side) -> Result<()> {
    ensure_two_volumes(from, to)?;
    let Link { target, uid, gid } = Link::read(from, "")?;
    if !to.has("")? {
        to.create("", |path| {
            Ok(symlink(target, path).and_then(|()| lchown(path, Some(uid), Some(gid)))?)
        })?;
    }
    // Before the original goes: a crash in between leaves both.
    to.sync()?;
    // A user may have put a file in its place, which an unlink would destroy.
    from.take(&from.path(""), LEAVING)?;
    match Link::read(from, LEAVING).and_then(|own| Ok(own.target == Link::read(to, "")?.target)) {
        Ok(true) => from.remove(LEAVING),
        // Reading anything but a link fails. After any failure, the original stays.
        _ => undo(from).and_then(|()| bail!("it was replaced while it moved")),
    }
}

#[cfg(test)]
mod tests {
    use lunfs_api::Failure;
    use lunfs_harness::Scratch;
    use lunfs_sys::HostError;

    use super::*;
    use crate::pool::tests::member_at;

    /// After a timeout or an I/O error, a disk moved as a plain file, and lost its snapshots.
    #[test]
    fn a_file_is_plain_only_if_its_daemon_says_so() {
        let reply = |kind| HostError::of_daemon(Failure::new(kind, String::new()));
        assert!(!is_disk(Err(reply(ErrorKind::NotADisk).into())).unwrap());
        for error in [HostError::timeout("silent"), reply(ErrorKind::Io), reply(ErrorKind::Corrupt)]
        {
            assert!(is_disk(Err(error.into())).is_err());
        }
    }

    /// It passed for another file of that name, and the user was told to keep only one of the two.
    #[test]
    fn a_copy_that_cannot_be_accessed_is_not_missing() {
        let scratch = Scratch::dir("compared");
        let mount = member_at(scratch.path().into()).reached.unwrap();
        let side_in = |dir: &Path| Side {
            mount: mount.clone(),
            name: "f".into(),
            dir: PathHandle::find(dir).unwrap(),
        };
        let file = scratch.path().join("f");
        fs::write(&file, "").unwrap();
        assert_eq!(side_in(scratch.path()).compared().unwrap(), None);
        assert!(side_in(&file).compared().is_err());
    }
}
