//! Moves a plain file (R48) or a symbolic link to another member. `lunfs_rules::file_move` decides
//! the order of the steps.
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
//! - A move commits only if the file, without its name, has no writer on any host, and equals its
//!   durable copy. Only a medium may have readers, which keep its original until they end.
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

use anyhow::{Context, Result};
use lunfs_api::ErrorKind;
use lunfs_api::reply::RangeLock;
use lunfs_api::request::{self, Occasion};
use lunfs_api::transfer::{History, TransferStep};
use lunfs_client::disk::{Disk, call};
use lunfs_client::failure::{io_kind_of, is_reply, refuse, require};
use lunfs_format::xattr::{COMPARED_XATTR, RAW_XATTR};
use lunfs_mover::import::import;
use lunfs_mover::job::{Options, Pace};
use lunfs_mover::pipeline::{self, PIECE};
use lunfs_mover::room::Room;
use lunfs_rules::disk_state::Operation;
use lunfs_rules::file_move::FileStep;
use lunfs_rules::vm_files;
use lunfs_sys::Mount;
use lunfs_sys::text::encode;
use lunfs_sys::trusted_path::PathHandle;
use rustix::fs::{
    CWD, FallocateFlags, Mode, OFlags, RenameFlags, SeekFrom, XattrFlags, renameat_with, seek,
};
use rustix::io::Errno;

use lunfs_paths::pool::verdict::{ARRIVING, LEAVING, LEFT};
use lunfs_paths::pool::{Member, tree};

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
    fn compared(&self) -> Result<Option<Time>> {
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
        require!(
            found.is_file() && found.nlink() == 1,
            Invalid,
            "it is no regular file with one name"
        );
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

    /// Gives the original another form of its name, durably.
    fn rename(&self, from: &str, to: &str) -> Result<()> {
        match self.take(&self.path(from), to) {
            // An export refuses the system call.
            Err(error) if io_kind_of(&error) == Some(IoKind::ResourceBusy) && self.is_medium() => {
                let name = encode(tree::with_suffix(
                    self.name.file_name().unwrap_or_default().as_ref(),
                    to,
                ));
                call(&self.mount, request::RenameOriginal { path: self.in_request(from), name })
                    .map(drop)
            }
            renamed => renamed,
        }
    }

    fn is_medium(&self) -> bool {
        vm_files::is_medium(&self.name)
    }

    /// Gives this form the name itself, unless it is gone, as after another process has done that.
    pub fn restore(&self, suffix: &str) -> Result<()> {
        self.rename(suffix, "").or_else(|e| if self.has(suffix)? { Err(e) } else { self.sync() })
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

    /// The locks and exports that any host has of a form.
    fn locks(&self, suffix: &str) -> Result<Vec<RangeLock>> {
        call(&self.mount, request::RangeLocks { path: Some(self.in_request(suffix)) })
    }

    /// Fails if a form has a lock or an export, other than those of a medium's readers.
    fn ensure_unlocked(&self, suffix: &str) -> Result<()> {
        let is_harmless = |lock: &RangeLock| self.is_medium() && lock.mode == "read";
        require!(self.locks(suffix)?.iter().all(is_harmless), Busy, "{IN_USE}");
        Ok(())
    }

    /// Fails if the file is in use. This disturbs none of its users.
    pub fn ensure_movable(&self) -> Result<()> {
        self.ensure_unlocked("")?;
        let (path, operation) = (self.in_request(""), Operation::Start.name().into());
        call(&self.mount, request::Check { path, operation, snapshot: None }).context(IN_USE)?;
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

const IN_USE: &str = "a plain file moves only while it is unused (stop its VM; after \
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

fn modified(file: &Metadata) -> Result<Time> {
    Ok((file.mtime(), file.mtime_nsec().try_into()?))
}

/// Fails unless these are two volumes. A stored queue may name any target.
fn ensure_two_volumes(from: &Side, to: &Side) -> Result<()> {
    assert_eq!(from.name, to.name, "a move keeps the name");
    require!(from.mount.device != to.mount.device, Invalid, "{} is its own target", from.shown(""));
    Ok(())
}

/// Gives the copy of a committed move its name.
pub fn publish(from: &Side, to: &Side) -> Result<()> {
    // The commit of a killed command may not be durable, and a crash would leave the name twice.
    from.sync()?;
    require!(from.has(LEFT)?, Invalid, "the move of {} has not committed", from.shown(""));
    to.restore(ARRIVING)
}

/// A modification time.
pub type Time = (i64, u32);

/// How a move has ended.
pub enum Ending {
    /// The original is deleted.
    Complete,
    /// The copy has the name, but VMs still read the original, which has this time.
    Lingering(Time),
}

/// Executes the last steps of a move that has committed.
pub fn conclude(from: &Side, to: &Side) -> Result<Ending> {
    let original = from.stat(LEFT)?.with_context(|| format!("{} is gone", from.shown(LEFT)))?;
    let compared = match to.compared()? {
        Some(compared) => compared,
        None if is_published(from, to)? => modified(&original)?,
        None => refuse!(
            Exists,
            "{} is another file of that name: keep that or {}",
            to.shown(""),
            from.shown(LEFT)
        ),
    };
    let options = &Options::default();
    let moving = Moving { from, to, options, inode: original.ino(), compared: Some(compared) };
    moving.run(FileStep::after_undo(true))
}

/// Deletes the original of a committed move, unless it has readers, or its time differs from
/// `compared`, which it had when it equalled the copy.
pub fn delete_original(from: &Side, compared: Time) -> Result<Ending> {
    let original = from.shown(LEFT);
    require!(
        !from.is_disk(LEFT)?,
        Failed,
        "{original} stays: it is a disk, and may have snapshots"
    );
    let stays = || format!("{original} may be newer than its copy: compare them, and delete one");
    from.ensure_unlocked(LEFT)?;
    if !from.locks(LEFT)?.is_empty() {
        require!(
            from.stat(LEFT)?.as_ref().map(modified).transpose()? == Some(compared),
            Failed,
            "{}",
            stays()
        );
        return Ok(Ending::Lingering(compared));
    }
    let request = request::DeleteOriginal { path: from.in_request(LEFT), modified: compared };
    call(&from.mount, request).map(|_| Ending::Complete).with_context(stays)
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
pub fn move_file(from: &Side, to: &Side, options: &Options) -> Result<Ending> {
    require!(!from.is_disk("")?, Failed, "it is a disk now; try again");
    let inode = from.open("")?.metadata()?.ino();
    Moving { from, to, options, inode, compared: None }.run(FileStep::Copy)
}

/// The move of a plain file.
struct Moving<'a> {
    from: &'a Side,
    to: &'a Side,
    options: &'a Options,
    /// That of the original.
    inode: u64,
    /// The time that the original had when it equalled the copy.
    compared: Option<Time>,
}

impl Moving<'_> {
    fn run(mut self, first: FileStep) -> Result<Ending> {
        let Moving { from, to, .. } = self;
        ensure_two_volumes(from, to)?;
        let (mut step, mut failure) = (first, None);
        loop {
            let result = match step {
                FileStep::Copy => self.copy(),
                FileStep::Withdraw => {
                    from.ensure_unlocked("").and_then(|()| from.rename("", LEAVING))
                }
                FileStep::Compare => {
                    compare(from, to, self.inode).map(|time| self.compared = Some(time))
                }
                FileStep::Commit => from.rename(LEAVING, LEFT),
                FileStep::Publish => publish(from, to),
                FileStep::Undo => undo(from),
                FileStep::Discard => {
                    return to
                        .remove(ARRIVING)
                        .and(Err(failure.expect("only a failure leads here")));
                }
                FileStep::Delete => {
                    let (copy, original) = (to.shown(""), from.shown(LEFT));
                    require!(to.has("")?, Failed, "{copy} is gone, so {original} stays");
                    let compared = self.compared.with_context(|| format!("{original} stays"))?;
                    return delete_original(from, compared);
                }
            };
            step = match (result, step.after_failure()) {
                (Ok(()), _) if step == FileStep::Undo => FileStep::after_undo(from.has(LEFT)?),
                (Ok(()), _) => step.after_success().expect("the last steps have returned"),
                (Err(error), None) => return Err(error),
                (Err(error), Some(next)) => {
                    failure = Some(error);
                    next
                }
            };
        }
    }

    fn copy(&self) -> Result<()> {
        let Moving { from, to, options, .. } = *self;
        let original = from.open("")?;
        require!(original.metadata()?.ino() == self.inode, Failed, "{CHANGED}");
        let room = Room::of(&Disk::named(&to.mount.point.join(&to.name))?)?;
        room.ensure(original.metadata()?.blocks() * 512)?;
        let flags = OFlags::RDWR | OFlags::CREATE | OFlags::EXCL | OFlags::DIRECT | OFlags::CLOEXEC;
        let open = |path: &Path| Ok(File::from(rustix::fs::open(path, flags, Mode::RUSR)?));
        let copy = to.create(ARRIVING, open)?;
        let pace = Arc::new(Pace::new(options.rate));
        let display = options.display.clone();
        let follower = pace.follow(vec![from.mount.clone(), to.mount.clone()], move |progress| {
            display.iter().for_each(|display| display(Some(progress)));
            true
        });
        let filled = fill(&original, &copy, &room, &pace);
        drop(follower);
        options.display.iter().for_each(|display| display(None));
        filled
    }
}

fn fill(original: &File, copy: &File, room: &Room, pace: &Pace) -> Result<()> {
    let found = original.metadata()?;
    pace.begin(TransferStep::Copying, found.len().min(found.blocks() * 512));
    copy.set_len(found.len())?;
    import(original, found.len(), copy, pace, |_| room.ensure(1).map(drop))?;
    // The copy skips zeroes, and a preallocated file must not come to need space.
    if found.len() > 0 && found.blocks() * 512 >= found.len() {
        room.ensure(found.len().saturating_sub(copy.metadata()?.blocks() * 512))?;
        rustix::fs::fallocate(copy, FallocateFlags::empty(), 0, found.len())?;
    }
    Ok(copy.sync_all()?)
}

const CHANGED: &str = "it has changed while it was copied";

/// Compares the withdrawn original with its copy, and completes that. Returns the modification time
/// of both.
fn compare(from: &Side, to: &Side, inode: u64) -> Result<Time> {
    from.ensure_unused(LEAVING)?;
    let (original, copy) = (from.open(LEAVING)?, to.open(ARRIVING)?);
    let before = original.metadata()?;
    // A disk that has replaced it may have the same bytes, and snapshots besides.
    let is_disk = from.is_disk(LEAVING)?;
    require!(
        before.ino() == inode && !is_disk && are_equal(&original, &copy)?,
        Failed,
        "{CHANGED}"
    );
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
    require!((after.ino(), after.modified()?) == (inode, before.modified()?), Failed, "{CHANGED}");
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
        _ => undo(from).and_then(|()| refuse!(Failed, "it was replaced while it moved")),
    }
}

#[cfg(test)]
mod tests {
    use lunfs_api::Failure;
    use lunfs_harness::Scratch;
    use lunfs_sys::HostError;

    use super::*;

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
        let mount =
            Mount { point: scratch.path().into(), ..lunfs_sys::mounts().unwrap().remove(0) };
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
