//! Path resolution for commands that run as root and open, create or modify their target.
//!
//! Invariant: a symbolic link is followed only if it is owned by root, the login user, or the owner
//! of its target. So no user can redirect such a command to another user's file.
//!
//! A user's directory may change between two lookups. A target is therefore resolved once, into a
//! `PathHandle`, and accessed through its descriptor from then on.

use std::ffi::{OsStr, OsString};
use std::fs::{self, File};
use std::io;
use std::ops::Deref;
use std::os::fd::{AsFd, AsRawFd as _, BorrowedFd, OwnedFd};
use std::os::unix::ffi::OsStringExt as _;
use std::path::{Component, Path, PathBuf};

use rustix::fs::{
    AtFlags, CWD, FileType, Mode, OFlags, PROC_SUPER_MAGIC, Stat, fcntl_setfl, fstat, fstatfs,
    open, openat, readlinkat, statat,
};
use rustix::io::Errno;

use crate::text::encode;
use crate::{HostError, Result, device_name};

/// Most links on one path, as in the kernel.
const LINKS_MAX: usize = 40;
/// The mode of a new log.
const LOG_MODE: u32 = 0o644;
/// Attempts to open a name that is being created and removed concurrently.
const ATTEMPTS_MAX: usize = 10;

/// The result of resolving a path.
#[derive(Debug)]
pub enum Target {
    /// An existing file, opened with `O_PATH`, and its directory.
    Found {
        /// The file.
        file: OwnedFd,
        /// Its directory.
        dir: OwnedFd,
    },
    /// A free name in a directory.
    Free {
        /// The directory.
        dir: OwnedFd,
        /// The name in it.
        name: OsString,
    },
}

impl Target {
    /// Resolves a path.
    pub fn find(path: &Path) -> Result<Target> {
        Target::walk(path).map(|(target, _)| target)
    }

    /// Like `find`, and also returns whether the path contains an untrusted user's link.
    fn walk(path: &Path) -> Result<(Target, bool)> {
        let failed = |e| HostError::io(format!("cannot find {}", encode(path)), e);
        let mut walk = Walk::start(path).map_err(failed)?;
        let target = walk.run().map_err(failed)?;
        walk.check_links(path, &target)?;
        Ok((target, !walk.user_links.is_empty()))
    }

    /// The owner of the file, or of the directory in which it would be created.
    fn owner(&self) -> io::Result<u32> {
        let (Target::Found { file: held, .. } | Target::Free { dir: held, .. }) = self;
        Ok(fstat(held)?.st_uid)
    }
}

/// The canonical path of an existing file.
pub fn resolve(path: &Path) -> Result<PathBuf> {
    PathHandle::find(path).map(|held| held.name)
}

/// A file, device or directory held by a descriptor. It dereferences to the descriptor's
/// `/proc/self/fd` path, which refers to the same file even after its name is reused.
#[derive(Debug)]
pub struct PathHandle {
    file: OwnedFd,
    handle: PathBuf,
    name: PathBuf,
    has_user_links: bool,
}

impl PathHandle {
    /// Resolves and opens a path.
    pub fn find(path: &Path) -> Result<PathHandle> {
        let failed = |e| HostError::io(format!("cannot find {}", encode(path)), e);
        match Target::walk(path)? {
            (Target::Found { file, .. }, has_user_links) => {
                let held = PathHandle::new(file).map_err(failed)?;
                Ok(PathHandle { has_user_links, ..held })
            }
            (Target::Free { .. }, _) => {
                Err(failed(io::Error::new(io::ErrorKind::NotFound, "no such file or directory")))
            }
        }
    }

    /// Wraps an open file.
    pub fn new(file: OwnedFd) -> io::Result<PathHandle> {
        let handle = format!("/proc/self/fd/{}", file.as_raw_fd()).into();
        let name = path_of(&file)?;
        Ok(PathHandle { file, handle, name, has_user_links: false })
    }

    /// Its canonical path at the time it was resolved, for messages only.
    pub fn name(&self) -> &Path {
        &self.name
    }

    /// Its name in messages. Shadows `Path::display`, which would show the descriptor.
    pub fn display(&self) -> String {
        encode(device_name::shown(&self.name))
    }

    /// Whether the path contained an untrusted user's link.
    pub fn has_user_links(&self) -> bool {
        self.has_user_links
    }
}

impl Deref for PathHandle {
    type Target = Path;

    fn deref(&self) -> &Path {
        &self.handle
    }
}

impl AsRef<Path> for PathHandle {
    fn as_ref(&self) -> &Path {
        &self.handle
    }
}

impl AsFd for PathHandle {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.file.as_fd()
    }
}

/// A directory opened without following links.
pub struct Directory {
    /// Opened with `O_PATH`.
    pub file: OwnedFd,
    /// Only trusted users can replace its path components, or their own entries in it.
    pub is_stable: bool,
}

impl Directory {
    /// Opens it; a link anywhere on the path is an error.
    pub fn open(path: &Path) -> io::Result<Directory> {
        let mut found = Directory { file: directory(CWD, OsStr::new("/"))?, is_stable: true };
        for part in path.components().skip(1) {
            found.file = directory(&found.file, part.as_os_str())?;
            let stat = fstat(&found.file)?;
            let is_sticky = stat.st_mode & 0o1000 != 0;
            found.is_stable &= is_trusted(stat.st_uid) && (is_sticky || stat.st_mode & 0o022 == 0);
        }
        Ok(found)
    }
}

/// Opens a file for appending, and creates it if its name is free.
pub fn append(path: &Path) -> Result<File> {
    let failed = |e: io::Error| HostError::io(format!("cannot open {}", encode(path)), e);
    for _ in 0..ATTEMPTS_MAX {
        let opened = match Target::find(path)? {
            Target::Found { file, dir } => {
                check_hard_links(path, &file, &dir)?;
                reopen(&file)
            }
            Target::Free { dir, name } => {
                let flags = OFlags::WRONLY | OFlags::APPEND | OFlags::CREATE | OFlags::EXCL;
                openat(&dir, &name, flags | OFlags::CLOEXEC, Mode::from_raw_mode(LOG_MODE))
            }
        };
        match opened {
            // It was created or removed since the path was resolved.
            Err(Errno::EXIST | Errno::NOENT) => {}
            opened => return opened.map(File::from).map_err(|e| failed(e.into())),
        }
    }
    Err(failed(io::ErrorKind::AlreadyExists.into()))
}

/// Opens with `O_NONBLOCK`, so that a FIFO planted by a user cannot block us.
fn reopen(file: &OwnedFd) -> rustix::io::Result<OwnedFd> {
    let flags = OFlags::WRONLY | OFlags::APPEND | OFlags::CLOEXEC | OFlags::NOCTTY;
    let path = format!("/proc/self/fd/{}", file.as_raw_fd());
    let opened = open(path, flags | OFlags::NONBLOCK, Mode::empty())?;
    fcntl_setfl(&opened, OFlags::APPEND)?;
    Ok(opened)
}

/// A hard link in a directory writable by others may refer to any file.
fn check_hard_links(path: &Path, file: &OwnedFd, dir: &OwnedFd) -> Result<()> {
    let failed = |e: Errno| HostError::io(format!("cannot open {}", encode(path)), e);
    let (stat, dir_stat) = (fstat(file).map_err(failed)?, fstat(dir).map_err(failed)?);
    let is_file = FileType::from_raw_mode(stat.st_mode) == FileType::RegularFile;
    let is_open_to_others = !is_trusted(dir_stat.st_uid) || dir_stat.st_mode & 0o022 != 0;
    if is_file && stat.st_nlink > 1 && is_open_to_others && stat.st_uid != dir_stat.st_uid {
        return Err(HostError::new(format!(
            "{} is a hard link in a directory that others may write, and may be any file; nothing \
             was done: give another name",
            encode(path)
        )));
    }
    Ok(())
}

/// The state of a path walk.
struct Walk {
    at: OwnedFd,
    /// The remaining components, in reverse order.
    rest: Vec<OsString>,
    links: usize,
    /// Links made by users, with their owners.
    user_links: Vec<(PathBuf, u32)>,
}

impl Walk {
    fn start(path: &Path) -> io::Result<Walk> {
        let at = directory(CWD, OsStr::new("."))?;
        let mut walk = Walk { at, rest: Vec::new(), links: 0, user_links: Vec::new() };
        walk.push(path)?;
        Ok(walk)
    }

    fn push(&mut self, path: &Path) -> io::Result<()> {
        if path.is_absolute() {
            self.at = directory(CWD, OsStr::new("/"))?;
        }
        let names = path.components().rev().filter_map(|part| match part {
            Component::Normal(name) => Some(name.to_owned()),
            Component::ParentDir => Some("..".into()),
            _ => None,
        });
        self.rest.extend(names);
        Ok(())
    }

    fn run(&mut self) -> io::Result<Target> {
        while let Some(name) = self.rest.pop() {
            let stat = match statat(&self.at, &name, AtFlags::SYMLINK_NOFOLLOW) {
                Err(Errno::NOENT) if self.rest.is_empty() => {
                    return Ok(Target::Free { dir: self.at.try_clone()?, name });
                }
                stat => stat?,
            };
            let is_link = FileType::from_raw_mode(stat.st_mode) == FileType::Symlink;
            // The magic links of /proc cannot be resolved by their text.
            let is_in_proc = is_link && fstatfs(&self.at)?.f_type == PROC_SUPER_MAGIC;
            if is_link && !is_in_proc {
                self.follow(&name, &stat)?;
                continue;
            }
            let nofollow = if is_in_proc { OFlags::empty() } else { OFlags::NOFOLLOW };
            let found = openat(&self.at, &name, PATH | nofollow, Mode::empty())?;
            let dir = std::mem::replace(&mut self.at, found);
            if self.rest.is_empty() {
                return Ok(Target::Found { file: self.at.try_clone()?, dir });
            }
        }
        // The path is `/`, `.`, or a link to one of them.
        Ok(Target::Found { file: self.at.try_clone()?, dir: self.at.try_clone()? })
    }

    fn follow(&mut self, name: &OsStr, stat: &Stat) -> io::Result<()> {
        self.links += 1;
        if self.links > LINKS_MAX {
            return Err(Errno::LOOP.into());
        }
        let target =
            PathBuf::from(OsString::from_vec(readlinkat(&self.at, name, Vec::new())?.into_bytes()));
        if !is_trusted(stat.st_uid) {
            self.user_links.push((path_of(&self.at)?.join(name), stat.st_uid));
        }
        self.push(&target)
    }

    fn check_links(&self, path: &Path, target: &Target) -> Result<()> {
        let shown = encode(path);
        let owner = target.owner().map_err(|e| HostError::io(format!("cannot open {shown}"), e))?;
        let Some((link, maker)) = self.user_links.iter().find(|(_, maker)| *maker != owner) else {
            return Ok(());
        };
        Err(HostError::new(format!(
            "{shown} is reached by {}, a symbolic link that user {maker} made to a file of \
             user {owner}; nothing was done: if this is intended, give the path without the link",
            encode(link)
        )))
    }
}

const PATH: OFlags = OFlags::PATH.union(OFlags::CLOEXEC);

fn directory(at: impl AsFd, name: &OsStr) -> io::Result<OwnedFd> {
    Ok(openat(at, name, PATH | OFlags::DIRECTORY | OFlags::NOFOLLOW, Mode::empty())?)
}

/// The path of an open file.
fn path_of(file: &OwnedFd) -> io::Result<PathBuf> {
    fs::read_link(format!("/proc/self/fd/{}", file.as_raw_fd()))
}

/// Whether the user is root, the effective user, or the login user.
pub fn is_trusted(user: u32) -> bool {
    user == 0 || user == rustix::process::geteuid().as_raw() || Some(user) == login_user()
}

fn login_user() -> Option<u32> {
    fs::read_to_string("/proc/self/loginuid").ok()?.trim().parse().ok()
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;
    use std::os::unix::fs::{lchown, symlink};

    use lunfs_needs::test_needs;

    use super::*;

    const ALICE: u32 = 61_234;
    const BOB: u32 = 61_235;

    /// A root-owned directory with one subdirectory per user.
    fn users(test: &str) -> PathBuf {
        let root = std::env::temp_dir().join(format!("lunfs-{test}-{}", std::process::id()));
        for (name, user) in [("alice", ALICE), ("bob", BOB)] {
            fs::create_dir_all(root.join(name)).unwrap();
            fs::write(root.join(name).join("letter"), name).unwrap();
            lchown(root.join(name).join("letter"), Some(user), Some(user)).unwrap();
            lchown(root.join(name), Some(user), Some(user)).unwrap();
        }
        root
    }

    fn link(target: &Path, link: &Path, owner: u32) {
        symlink(target, link).unwrap();
        lchown(link, Some(owner), Some(owner)).unwrap();
    }

    #[test_needs(root)]
    fn a_user_link_is_followed_only_to_that_users_files() {
        let root = users("links");
        let (alice, bob) = (root.join("alice"), root.join("bob"));
        link(&bob.join("letter"), &alice.join("file"), ALICE);
        link(Path::new("../bob"), &alice.join("dir"), ALICE);
        link(&root.join("new"), &alice.join("new"), ALICE);
        link(&alice.join("letter"), &alice.join("own"), ALICE);
        link(&bob.join("letter"), &alice.join("of root"), 0);
        for refused in ["file", "dir/letter", "dir/new", "new"] {
            let error = append(&alice.join(refused)).expect_err(refused).to_string();
            assert!(error.contains(&format!("link that user {ALICE} made")), "{error}");
        }
        assert!(!root.join("new").exists() && !bob.join("new").exists());
        for (followed, content) in [("own", "alice+"), ("of root", "bob+"), ("../bob/made", "+")] {
            append(&alice.join(followed)).expect(followed).write_all(b"+").unwrap();
            assert_eq!(fs::read_to_string(alice.join(followed)).unwrap(), content);
        }
        fs::remove_dir_all(root).unwrap();
    }

    /// A file was checked, and another one that had taken its name was overwritten.
    #[test_needs(root)]
    fn a_path_handle_survives_replacement_of_its_name() {
        let root = users("held");
        let (letter, bob) = (root.join("alice/letter"), root.join("bob/letter"));
        let held = PathHandle::find(&letter).expect("a file");
        fs::rename(&letter, root.join("alice/old")).unwrap();
        link(&bob, &letter, ALICE);
        fs::write(&held, "new").unwrap();
        assert_eq!(fs::read_to_string(&bob).unwrap(), "bob");
        assert_eq!(fs::read_to_string(root.join("alice/old")).unwrap(), "new");
        assert_eq!(held.display(), letter.display().to_string());
        fs::remove_dir_all(root).unwrap();
    }

    #[test_needs(root)]
    fn a_hard_link_of_a_user_is_not_appended_to() {
        let root = users("hard-links");
        fs::hard_link(root.join("bob/letter"), root.join("alice/log")).unwrap();
        let error = append(&root.join("alice/log")).expect_err("a hard link").to_string();
        assert!(error.contains("hard link"), "{error}");
        fs::remove_dir_all(root).unwrap();
    }

    #[test]
    fn an_open_file_can_be_named_by_its_descriptor() {
        let (_reader, pipe) = io::pipe().unwrap();
        let name = format!("/proc/self/fd/{}", pipe.as_raw_fd());
        append(Path::new(&name)).expect("a pipe").write_all(b"a").unwrap();
        append(Path::new("/dev/null")).expect("a device").write_all(b"a").unwrap();
    }
}
