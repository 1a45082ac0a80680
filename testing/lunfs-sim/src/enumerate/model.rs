//! A reference model of the file system, without storage or crashes.
//!
//! It executes the same steps as the core, which must succeed and fail in the same cases.

use std::collections::BTreeMap;
use std::rc::Rc;

use lunfs_core::{AclKind, Fallocate, FileKind, RenameMode};

use super::execute::{OWNER, RDEV, target};
use super::listing::hash;
use super::step::{
    ACCESS_ACL, CAPABILITY, DEFAULT_ACL, EXTENT, Path, ROLE, VolumeOp, acl, pattern, split,
};

/// The set-uid and set-gid bits.
pub const SET_IDS: u32 = 0o6000;

/// Number of a file in the model.
pub type Number = u32;

/// One file, directory, link or node.
#[derive(Clone, Debug)]
pub struct Node {
    /// Its kind.
    pub kind: FileKind,
    /// Its permissions.
    pub mode: u32,
    /// Owner and group.
    pub owner: (u32, u32),
    /// Device number.
    pub rdev: u64,
    /// Extended attributes, with the hashes of their values.
    pub xattrs: BTreeMap<String, u64>,
    /// Contents, or the target of a link.
    pub content: Rc<Vec<u8>>,
    /// Whether it is a disk.
    pub is_disk: bool,
    /// Its snapshots, with their contents.
    pub snapshots: BTreeMap<String, Rc<Vec<u8>>>,
}

/// A whole tree of files.
#[derive(Clone, Debug)]
pub struct Tree {
    /// The file at each path; the root is the empty path.
    pub names: BTreeMap<Path, Number>,
    /// Open unnamed files, by the path that steps use for them.
    unnamed: BTreeMap<Path, Number>,
    /// All files, also those without a name.
    pub nodes: BTreeMap<Number, Node>,
    next: Number,
}

fn node(path: &str, kind: FileKind) -> Node {
    let is_dir = kind == FileKind::Directory;
    let content = if kind == FileKind::Symlink { target(path) } else { Vec::new() };
    Node {
        kind,
        mode: if is_dir { 0o755 } else { 0o644 },
        owner: OWNER,
        rdev: if kind == FileKind::CharDevice { RDEV } else { 0 },
        xattrs: BTreeMap::new(),
        content: Rc::new(content),
        is_disk: false,
        snapshots: BTreeMap::new(),
    }
}

impl Tree {
    /// An empty volume.
    pub fn empty() -> Tree {
        let root = Node { owner: (0, 0), ..node("", FileKind::Directory) };
        let (names, nodes) = ([(String::new(), 0)].into(), [(0, root)].into());
        Tree { names, unnamed: BTreeMap::new(), nodes, next: 1 }
    }

    /// Resolves a path.
    pub fn find(&self, path: &str) -> Option<Number> {
        self.unnamed.get(path).or_else(|| self.names.get(path)).copied()
    }

    fn kind(&self, path: &str) -> Option<FileKind> {
        Some(self.nodes[&self.find(path)?].kind)
    }

    fn is_dir(&self, path: &str) -> bool {
        self.kind(path) == Some(FileKind::Directory)
    }

    /// Paths below a directory.
    fn below(&self, path: &str) -> Vec<Path> {
        let inside = |other: &&Path| is_below(path, other);
        self.names.keys().filter(inside).cloned().collect()
    }

    /// The link count of the file at `path`.
    pub fn links(&self, path: &str, number: Number) -> u32 {
        let dirs = |other: &&Path| is_child(path, other) && self.is_dir(other);
        let count = match self.nodes[&number].kind {
            FileKind::Directory => 2 + self.names.keys().filter(dirs).count(),
            _ => self.names.values().filter(|other| **other == number).count(),
        };
        u32::try_from(count).unwrap_or(u32::MAX)
    }

    /// Executes a step. Returns `false`, with no change, if the step must fail.
    pub fn execute(&mut self, step: &VolumeOp) -> bool {
        match step {
            VolumeOp::Create { path, kind } => self.create(path, *kind),
            VolumeOp::CreateUnnamed(path) => {
                let is_made = self.is_dir(split(path).0);
                if is_made {
                    let file = self.add(path, FileKind::File);
                    self.unnamed.insert(path.clone(), file);
                }
                is_made
            }
            VolumeOp::Link { from, to } => self.link(from, to),
            VolumeOp::Unlink(path) | VolumeOp::DeleteDisk { path, if_no_snapshots: false } => {
                self.find(path).is_some() && !self.is_dir(path) && self.drop(path)
            }
            VolumeOp::DeleteDisk { path, if_no_snapshots: true } => {
                self.of_disk(path, |disk| disk.snapshots.is_empty()) && self.drop(path)
            }
            VolumeOp::Rmdir(path) => {
                self.is_dir(path) && self.below(path).is_empty() && self.drop(path)
            }
            VolumeOp::Rename { from, to, mode } => self.rename(from, to, *mode),
            VolumeOp::SetSize(path, size) => {
                self.of_file(path, |content| content.resize(to_usize(*size), 0))
            }
            VolumeOp::Write { path, at, len, salt }
            | VolumeOp::GuestWrite { path, at, len, salt }
            | VolumeOp::DirectWrite { path, at, len, salt } => {
                self.of_file(path, |content| put(content, *at, &pattern(*at, *len, *salt)))
            }
            VolumeOp::Append { path, len, salt } => self.of_file(path, |content| {
                let at = content.len() as u64;
                put(content, at, &pattern(at, *len, *salt));
            }),
            VolumeOp::Fallocate { path, at, len, mode } => {
                self.of_file(path, |content| fallocate(content, *at, *len, *mode))
            }
            VolumeOp::CreateDisk(path, size) => {
                self.create_disk(path, vec![0; to_usize(*size)].into())
            }
            VolumeOp::ConvertToDisk(path) => {
                let links = self.find(path).map(|number| self.links(path, number));
                let is_plain = self.kind(path) == Some(FileKind::File) && links == Some(1);
                let mut was_disk = true;
                self.change(path, |node| {
                    was_disk = node.is_disk;
                    node.is_disk |= is_plain;
                });
                is_plain && !was_disk
            }
            VolumeOp::Snapshot(path, name) => self.of_disk(path, |disk| {
                let is_new = !disk.snapshots.contains_key(*name);
                disk.snapshots.entry((*name).to_owned()).or_insert_with(|| disk.content.clone());
                is_new
            }),
            VolumeOp::DeleteSnapshot(path, name) => {
                self.of_disk(path, |disk| disk.snapshots.remove(*name).is_some())
            }
            VolumeOp::SnapshotAll(paths, name) => {
                let before = self.clone();
                let all =
                    paths.iter().all(|path| self.execute(&VolumeOp::Snapshot(path.clone(), name)));
                if !all {
                    *self = before;
                }
                all
            }
            VolumeOp::ResizeDisk(path, size) => {
                self.execute(&VolumeOp::SetSize(path.clone(), *size))
            }
            VolumeOp::SetRole(path, Some(_)) => self.change(path, |node| {
                node.xattrs.insert(ROLE.0.into(), hash(ROLE.1));
            }),
            VolumeOp::SetRole(path, None) => {
                self.execute(&VolumeOp::RemoveXattr(path.clone(), ROLE.0))
            }
            VolumeOp::ResetTarget(path, name, _) => {
                self.execute(&VolumeOp::Rollback(path.clone(), name))
            }
            VolumeOp::SnapshotTarget(path, name) => {
                self.execute(&VolumeOp::Snapshot(path.clone(), name))
            }
            VolumeOp::Offload(path, at) => {
                self.of_file(path, |content| put(content, *at, &vec![0; EXTENT as usize]))
            }
            VolumeOp::Rollback(path, name) => self.of_disk(path, |disk| {
                let content = disk.snapshots.get(*name).cloned();
                content.map(|content| disk.content = content).is_some()
            }),
            VolumeOp::Clone { from, snapshot, to } => {
                let mut content = None;
                self.of_disk(from, |disk| {
                    content = match snapshot {
                        Some(name) => disk.snapshots.get(*name).cloned(),
                        None => Some(disk.content.clone()),
                    };
                    true
                });
                content.is_some_and(|content| self.create_disk(to, content))
            }
            VolumeOp::Open(path)
            | VolumeOp::Fsync(path)
            | VolumeOp::GuestFlush(path)
            | VolumeOp::GuestLeaves(path)
            | VolumeOp::LockRanges(path, _)
            | VolumeOp::LockImage(path) => self.find(path).is_some(),
            VolumeOp::Close(path) => {
                self.unnamed.remove(path);
                true
            }
            VolumeOp::Peer(step) => self.execute(step),
            VolumeOp::LeaveRanges(_)
            | VolumeOp::UnlockImage(_)
            | VolumeOp::Sync
            | VolumeOp::Grow
            | VolumeOp::Idle(_)
            | VolumeOp::PeerScans
            | VolumeOp::Unmount => true,
            of_attributes => self.set_attribute(of_attributes),
        }
    }

    fn set_attribute(&mut self, step: &VolumeOp) -> bool {
        match step {
            VolumeOp::SetMode(path, mode) => self.change(path, |node| {
                node.mode = *mode;
                if let Some(list) = node.xattrs.get_mut(ACCESS_ACL) {
                    *list = hash(&acl(*mode));
                }
            }),
            VolumeOp::SetXattr { path, name, len, salt } => self.change(path, |node| {
                node.xattrs.insert((*name).to_owned(), hash(&pattern(0, *len, *salt)));
            }),
            VolumeOp::RemoveXattr(path, name) => {
                let number = self.find(path);
                let node = number.and_then(|number| self.nodes.get_mut(&number));
                node.is_some_and(|node| node.xattrs.remove(*name).is_some())
            }
            VolumeOp::SetAcl(path, kind, mode) => self.change(path, |node| {
                let name = if *kind == AclKind::Access { ACCESS_ACL } else { DEFAULT_ACL };
                node.xattrs.remove(name);
                if let Some(mode) = mode {
                    node.xattrs.insert(name.to_owned(), hash(&acl(*mode)));
                }
                if let (AclKind::Access, Some(mode)) = (kind, mode) {
                    node.mode = node.mode & 0o7000 | mode;
                }
            }),
            VolumeOp::ClearPrivileges(path) => self.change(path, |node| {
                node.mode &= !SET_IDS;
                node.xattrs.remove(CAPABILITY);
            }),
            other => unreachable!("{other:?} is about no attribute"),
        }
    }

    fn drop(&mut self, path: &str) -> bool {
        self.names.remove(path).is_some()
    }

    fn can_create(&self, path: &str) -> bool {
        self.is_dir(split(path).0) && !self.names.contains_key(path)
    }

    fn create(&mut self, path: &str, kind: FileKind) -> bool {
        if !self.can_create(path) {
            return false;
        }
        let file = self.add(path, kind);
        self.names.insert(path.to_owned(), file);
        true
    }

    /// Adds a file with inherited ACLs. The default ACLs used here never restrict the requested
    /// mode.
    fn add(&mut self, path: &str, kind: FileKind) -> Number {
        let mut new = node(path, kind);
        let dir = self.find(split(path).0).and_then(|dir| self.nodes.get(&dir));
        let default = dir.and_then(|dir| dir.xattrs.get(DEFAULT_ACL));
        if let (Some(default), true) = (default, kind != FileKind::Symlink) {
            new.xattrs.insert(ACCESS_ACL.into(), hash(&acl(new.mode)));
            if kind == FileKind::Directory {
                new.xattrs.insert(DEFAULT_ACL.into(), *default);
            }
        }
        self.nodes.insert(self.next, new);
        self.next += 1;
        self.next - 1
    }

    fn create_disk(&mut self, path: &str, content: Rc<Vec<u8>>) -> bool {
        let is_made = self.create(path, FileKind::File);
        if is_made {
            self.change(path, |node| (node.is_disk, node.content) = (true, content));
        }
        is_made
    }

    fn of_disk(&mut self, path: &str, change: impl FnOnce(&mut Node) -> bool) -> bool {
        let number = self.find(path);
        let node = number.and_then(|number| self.nodes.get_mut(&number));
        node.is_some_and(|node| node.is_disk && change(node))
    }

    fn link(&mut self, from: &str, to: &str) -> bool {
        let Some(number) = self.find(from) else { return false };
        if self.is_dir(from) || !self.can_create(to) {
            return false;
        }
        self.names.insert(to.to_owned(), number);
        true
    }

    fn change(&mut self, path: &str, change: impl FnOnce(&mut Node)) -> bool {
        let Some(number) = self.find(path) else { return false };
        let Some(node) = self.nodes.get_mut(&number) else { return false };
        change(node);
        true
    }

    fn of_file(&mut self, path: &str, change: impl FnOnce(&mut Vec<u8>)) -> bool {
        self.kind(path) == Some(FileKind::File)
            && self.change(path, |node| change(Rc::make_mut(&mut node.content)))
    }

    fn rename(&mut self, from: &str, to: &str, mode: RenameMode) -> bool {
        let Some(moved) = self.find(from) else { return false };
        if !self.is_dir(split(to).0) || is_below(from, to) {
            return false;
        }
        let there = self.find(to);
        match mode {
            RenameMode::NoReplace | RenameMode::Whiteout { replaces: false, .. }
                if there.is_some() =>
            {
                return false;
            }
            RenameMode::Exchange => return there.is_some() && self.exchange(from, to),
            RenameMode::NoReplace | RenameMode::Replace | RenameMode::Whiteout { .. } => {}
        }
        if there == Some(moved) {
            return true;
        }
        if there.is_some() {
            let fits = self.is_dir(from) == self.is_dir(to) && self.below(to).is_empty();
            if !fits || is_below(to, from) {
                return false;
            }
        }
        self.move_subtree(from, to);
        if let RenameMode::Whiteout { uid, gid, .. } = mode {
            let whiteout = node(from, FileKind::CharDevice);
            let whiteout = Node { mode: 0, rdev: 0, owner: (uid, gid), ..whiteout };
            self.names.insert(from.to_owned(), self.next);
            self.nodes.insert(self.next, whiteout);
            self.next += 1;
        }
        true
    }

    fn exchange(&mut self, from: &str, to: &str) -> bool {
        if is_below(to, from) {
            return false;
        }
        self.move_subtree(from, "\0aside");
        self.move_subtree(to, from);
        self.move_subtree("\0aside", to);
        true
    }

    fn move_subtree(&mut self, from: &str, to: &str) {
        let mut paths = self.below(from);
        paths.push(from.to_owned());
        for path in paths {
            let Some(number) = self.names.remove(&path) else { continue };
            self.names.insert(format!("{to}{}", &path[from.len()..]), number);
        }
    }
}

fn is_below(dir: &str, path: &str) -> bool {
    match path.strip_prefix(dir) {
        Some(rest) if dir.is_empty() => !rest.is_empty(),
        Some(rest) => rest.starts_with('/'),
        None => false,
    }
}

fn is_child(dir: &str, path: &str) -> bool {
    !path.is_empty() && split(path).0 == dir
}

fn to_usize(number: u64) -> usize {
    usize::try_from(number).unwrap_or(usize::MAX)
}

fn put(content: &mut Vec<u8>, at: u64, data: &[u8]) {
    let end = to_usize(at) + data.len();
    content.resize(content.len().max(end), 0);
    content[to_usize(at)..end].copy_from_slice(data);
}

fn fallocate(content: &mut Vec<u8>, at: u64, len: u64, mode: Fallocate) {
    let end = to_usize(at + len);
    let zero = |content: &mut Vec<u8>| {
        let (from, to) = (to_usize(at).min(content.len()), end.min(content.len()));
        content[from..to].fill(0);
    };
    match mode {
        Fallocate::Allocate { keep_size: true } => {}
        Fallocate::Allocate { keep_size: false } => content.resize(content.len().max(end), 0),
        Fallocate::PunchHole | Fallocate::ZeroRange { keep_size: true } => zero(content),
        Fallocate::ZeroRange { keep_size: false } => {
            content.resize(content.len().max(end), 0);
            zero(content);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rename(from: &str, to: &str, mode: RenameMode) -> VolumeOp {
        VolumeOp::Rename { from: from.into(), to: to.into(), mode }
    }

    #[test]
    fn a_renamed_directory_keeps_its_children() {
        let mut tree = Tree::empty();
        for (path, kind) in [
            ("d", FileKind::Directory),
            ("d/x", FileKind::File),
            ("e", FileKind::Directory),
            ("dx", FileKind::File),
        ] {
            assert!(tree.execute(&VolumeOp::Create { path: path.into(), kind }));
        }
        assert!(!tree.execute(&rename("d", "d/y", RenameMode::Replace)));
        assert!(!tree.execute(&rename("e", "d", RenameMode::Replace)));
        assert!(tree.execute(&rename("d", "e", RenameMode::Replace)));
        assert_eq!(tree.names.keys().collect::<Vec<_>>(), ["", "dx", "e", "e/x"]);
        assert!(tree.execute(&rename("dx", "e", RenameMode::Exchange)));
        assert_eq!(tree.names.keys().collect::<Vec<_>>(), ["", "dx", "dx/x", "e"]);
        assert_eq!(tree.links("", 0), 3);
    }
}
