//! Binds and unlinks Unix sockets without ever removing another owner's file.
//!
//! Invariants:
//! - All daemons on this machine change names only under a lock, since checking and changing are
//!   two steps. User-chosen paths have a separate lock, because their file system may hang.
//! - A name is unlinked only while it still refers to our socket. The listener keeps the inode
//!   number from being reused.

use std::ffi::OsString;
use std::fs::{self, Permissions};
use std::io::{self, ErrorKind};
use std::os::fd::{AsRawFd as _, OwnedFd};
use std::os::unix::fs::{DirBuilderExt, PermissionsExt};
use std::os::unix::net;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::Arc;

use lunfs_sys::run::{CONTROL_LOCK, EXPORT_LOCK, lock_names};
use lunfs_sys::trusted_path::Directory;
use rustix::fs::{
    AtFlags, FileType, Gid, Mode, OFlags, Stat, Uid, chownat, fstat, openat, statat, unlinkat,
};
use rustix::io::Errno;
use rustix::net::{
    AddressFamily, SocketAddrUnix, SocketFlags, SocketType, bind, connect, listen, socket_with,
};
use tokio::net::UnixListener;

/// The listen backlog.
const BACKLOG: i32 = 128;

/// The owner of a socket.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Owner {
    pub uid: u32,
    pub gid: u32,
}

impl Owner {
    fn current() -> Owner {
        let (uid, gid) = (rustix::process::geteuid(), rustix::process::getegid());
        Owner { uid: uid.as_raw(), gid: gid.as_raw() }
    }
}

/// The name of a socket bound by this process.
#[derive(Clone, Debug)]
pub(crate) struct SocketName {
    entry: Entry,
    inode: u64,
    lock: &'static str,
}

/// A name in a directory that is held by a descriptor, so it cannot be swapped.
#[derive(Clone, Debug)]
struct Entry {
    path: PathBuf,
    dir: Arc<OwnedFd>,
    name: OsString,
    /// The path can be used as the address of a socket.
    is_stable: bool,
}

/// A newly bound socket, not yet tied to a thread.
pub(crate) struct Bound {
    name: SocketName,
    listener: net::UnixListener,
}

/// A listening socket on the core thread.
pub(crate) struct Socket {
    pub name: SocketName,
    pub listener: Rc<UnixListener>,
}

impl Entry {
    /// The directory of `path` must be named without links.
    fn of(path: &Path) -> io::Result<Entry> {
        let (dir, name) = path.parent().zip(path.file_name()).ok_or(ErrorKind::InvalidInput)?;
        let Directory { file, is_stable } = Directory::open(dir)?;
        Ok(Entry { path: path.into(), dir: Arc::new(file), name: name.into(), is_stable })
    }

    fn address(&self) -> io::Result<SocketAddrUnix> {
        if self.is_stable {
            return Ok(SocketAddrUnix::new(&self.path)?);
        }
        let dir = PathBuf::from(format!("/proc/self/fd/{}", self.dir.as_raw_fd()));
        Ok(SocketAddrUnix::new(dir.join(&self.name))?)
    }

    /// Stats the entry, if it exists.
    fn stat(&self) -> io::Result<Option<Stat>> {
        match statat(&self.dir, &self.name, AtFlags::SYMLINK_NOFOLLOW) {
            Err(Errno::NOENT) => Ok(None),
            stat => Ok(Some(stat?)),
        }
    }

    fn remove(&self) -> io::Result<()> {
        match unlinkat(&self.dir, &self.name, AtFlags::empty()) {
            Err(Errno::NOENT) => Ok(()),
            removed => Ok(removed?),
        }
    }

    /// Changes the owner of the newly bound socket, and returns its inode number.
    fn set_owner(&self, owner: Owner) -> io::Result<u64> {
        let flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let file = openat(&self.dir, &self.name, flags, Mode::empty())?;
        let stat = fstat(&file)?;
        let current = rustix::process::geteuid().as_raw();
        // The owner of the directory may have replaced the socket.
        if !is_socket(&stat) || stat.st_nlink != 1 || stat.st_uid != current {
            return Err(ErrorKind::AlreadyExists.into());
        }
        let (uid, gid) = (Uid::from_raw(owner.uid), Gid::from_raw(owner.gid));
        chownat(&file, "", Some(uid), Some(gid), AtFlags::EMPTY_PATH)?;
        Ok(stat.st_ino)
    }
}

fn is_socket(stat: &Stat) -> bool {
    FileType::from_raw_mode(stat.st_mode) == FileType::Socket
}

impl SocketName {
    pub fn path(&self) -> &Path {
        &self.entry.path
    }

    /// The owner and permission bits, if the name still refers to our socket.
    pub fn access(&self) -> io::Result<Option<(Owner, u32)>> {
        let stat = self.entry.stat()?.filter(|stat| stat.st_ino == self.inode);
        Ok(stat.map(|stat| (Owner { uid: stat.st_uid, gid: stat.st_gid }, stat.st_mode & 0o777)))
    }

    /// Whether clients no longer find our socket by its path.
    pub fn is_lost(&self) -> bool {
        match rustix::fs::stat(self.path()) {
            Ok(found) => !is_socket(&found) || found.st_ino != self.inode,
            Err(error) => matches!(error, Errno::NOENT | Errno::NOTDIR),
        }
    }

    /// Unlinks the name if it still refers to our socket.
    pub fn remove(&self) -> io::Result<()> {
        let _lock = lock_names(self.lock)?;
        match self.entry.stat()? {
            Some(stat) if stat.st_ino == self.inode => self.entry.remove(),
            _ => Ok(()),
        }
    }
}

impl Bound {
    /// Binds a control socket. Any existing entry belongs to a dead or exiting daemon and is
    /// replaced.
    pub fn replacing(path: &Path) -> io::Result<Bound> {
        let _lock = lock_names(CONTROL_LOCK)?;
        let entry = Entry::of(path)?;
        entry.remove()?;
        Bound::create(entry, CONTROL_LOCK, Owner::current())
    }

    /// Like `replacing`, for a socket to which the members of a group may connect. Its directory
    /// is never locked, so everyone may open it.
    pub fn for_group(path: &Path, gid: u32) -> io::Result<Bound> {
        let _lock = lock_names(CONTROL_LOCK)?;
        let dir = path.parent().ok_or(ErrorKind::InvalidInput)?;
        fs::DirBuilder::new().recursive(true).mode(0o755).create(dir)?;
        // The umask may have removed bits.
        fs::set_permissions(dir, Permissions::from_mode(0o755))?;
        let entry = Entry::of(path)?;
        entry.remove()?;
        let bound = Bound::create(entry, CONTROL_LOCK, Owner { gid, ..Owner::current() })?;
        fs::set_permissions(path, Permissions::from_mode(0o660))?;
        Ok(bound)
    }

    /// Binds a user-chosen path, replacing only a stale socket. Blocks if its file system hangs.
    pub fn at_user_path(path: &Path, owner: Owner) -> io::Result<Bound> {
        let _lock = lock_names(EXPORT_LOCK)?;
        let entry = Entry::of(path)?;
        match entry.stat()? {
            None => {}
            Some(there) if is_socket(&there) && is_stale(&entry)? => entry.remove()?,
            Some(_) => return Err(ErrorKind::AlreadyExists.into()),
        }
        Bound::create(entry, EXPORT_LOCK, owner)
    }

    fn create(entry: Entry, lock: &'static str, owner: Owner) -> io::Result<Bound> {
        let socket = new_socket()?;
        // Set the mode before binding, so that other users can never connect.
        rustix::fs::fchmod(&socket, Mode::from_raw_mode(0o600))?;
        bind(&socket, &entry.address()?)?;
        listen(&socket, BACKLOG)?;
        // Up to this point only we have access.
        let inode = entry.set_owner(owner)?;
        Ok(Bound { name: SocketName { entry, inode, lock }, listener: socket.into() })
    }

    /// Sets the permission bits of the socket.
    pub fn with_mode(self, mode: u32) -> io::Result<Bound> {
        let Entry { dir, name, .. } = &self.name.entry;
        let flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let file = openat(dir, name, flags, Mode::empty())?;
        // The owner of the directory may have replaced the socket.
        if fstat(&file)?.st_ino != self.name.inode {
            return Err(ErrorKind::AlreadyExists.into());
        }
        let path = format!("/proc/self/fd/{}", file.as_raw_fd());
        fs::set_permissions(path, Permissions::from_mode(mode & 0o777))?;
        Ok(self)
    }

    /// Must be called on the core thread.
    pub fn listen(self) -> io::Result<Socket> {
        let listener = Rc::new(UnixListener::from_std(self.listener)?);
        Ok(Socket { name: self.name, listener })
    }
}

fn new_socket() -> io::Result<OwnedFd> {
    let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
    Ok(socket_with(AddressFamily::UNIX, SocketType::STREAM, flags, None)?)
}

/// Only ECONNREFUSED proves that there is no listener; a full backlog yields EAGAIN.
fn is_stale(entry: &Entry) -> io::Result<bool> {
    let caller = new_socket()?;
    let result = connect(&caller, &entry.address()?);
    Ok(result == Err(rustix::io::Errno::CONNREFUSED))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::MetadataExt as _;

    use lunfs_needs::test_needs;

    use super::*;

    /// A temporary directory for the sockets of one test.
    fn test_dir(test: &str) -> PathBuf {
        let path = std::env::temp_dir().join(format!("lunfs-{test}-{}", std::process::id()));
        fs::create_dir_all(&path).unwrap();
        path
    }

    #[test_needs(root)]
    fn nothing_but_a_stale_socket_is_replaced() {
        let dir = test_dir("socket");
        let owner = Owner { uid: 1234, gid: 5678 };
        let path = dir.join("a.sock");
        let refused = |path: &Path| {
            let again = Bound::at_user_path(path, owner);
            assert_eq!(again.err().map(|e| e.kind()), Some(ErrorKind::AlreadyExists));
        };
        let first = Bound::at_user_path(&path, owner).unwrap();
        let stat = fs::metadata(&path).unwrap();
        assert_eq!((stat.mode() & 0o7777, stat.uid(), stat.gid()), (0o600, 1234, 5678));
        refused(&path);
        drop(first);
        drop(Bound::at_user_path(&path, owner).expect("the socket is stale"));

        let letter = dir.join("letter");
        fs::write(&letter, "precious").unwrap();
        refused(&letter);
        std::os::unix::fs::symlink(&path, dir.join("link")).unwrap();
        refused(&dir.join("link"));
        assert_eq!(fs::read_to_string(&letter).unwrap(), "precious");
        fs::remove_dir_all(dir).unwrap();
    }

    /// The owner of the directory may replace it with a link at any time.
    #[test_needs(root)]
    fn a_directory_that_is_replaced_by_a_link_changes_nothing_elsewhere() {
        let dir = test_dir("socket-link");
        let (theirs, others) = (dir.join("theirs"), dir.join("others"));
        fs::create_dir(&theirs).unwrap();
        fs::create_dir(&others).unwrap();
        std::os::unix::fs::lchown(&theirs, Some(1234), Some(1234)).unwrap();
        let owner = Owner { uid: 1234, gid: 5678 };
        let bound = Bound::at_user_path(&theirs.join("a.sock"), owner).unwrap();
        assert!(net::UnixStream::connect(theirs.join("a.sock")).is_ok());

        fs::rename(&theirs, dir.join("old")).unwrap();
        std::os::unix::fs::symlink(&others, &theirs).unwrap();
        fs::write(others.join("a.sock"), "precious").unwrap();
        bound.name.remove().unwrap();
        assert!(!dir.join("old/a.sock").exists());
        assert_eq!(fs::read_to_string(others.join("a.sock")).unwrap(), "precious");
        assert!(Bound::at_user_path(&theirs.join("b.sock"), owner).is_err());
        assert!(!others.join("b.sock").exists());
        fs::remove_dir_all(dir).unwrap();
    }
}
