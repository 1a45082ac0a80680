//! The kernel's references: nodes with their lookup counts, and open handles.

use std::collections::{HashMap, HashSet};

use lunfs_core::{Access, FileId, FileKind};
use rustix::io::Errno;

use super::page_cache::{HandleMode, IoMode};

/// The root's node number.
pub const ROOT_NODE: u64 = 1;

/// The node id of `file` in the volume with this root directory.
pub fn number(root: FileId, file: FileId) -> u64 {
    if file == root { ROOT_NODE } else { file.addr.0 }
}

/// The nodes known to the kernel.
///
/// A node id is an inode address, which may be reused while the kernel still holds the old node.
/// The kernel sees the new generation in the next reply and drops the old node. It forgets the
/// lookups of both under the same id, so they share one count.
pub struct Nodes {
    root: FileId,
    known: HashMap<u64, Node>,
}

struct Node {
    file: FileId,
    lookups: u64,
    /// The file size as the kernel knows it.
    size: u64,
    /// The largest value of `size` so far.
    largest_size: u64,
    is_disk: bool,
    /// Its attributes must not be cached. The kernel may still have an ACL of it, or it has had
    /// several links, which the kernel counts down by itself and possibly after a newer reply.
    is_uncacheable: bool,
    /// Its kind, if its last lookup has got made-up attributes.
    damaged_kind: Option<FileKind>,
}

impl Node {
    fn new(file: FileId) -> Node {
        Node {
            file,
            lookups: 0,
            size: 0,
            largest_size: 0,
            is_disk: false,
            is_uncacheable: false,
            damaged_kind: None,
        }
    }
}

impl Nodes {
    /// Starts with the root only, which is never forgotten.
    pub fn new(root: FileId) -> Nodes {
        Nodes { root, known: HashMap::from([(ROOT_NODE, Node::new(root))]) }
    }

    /// The node id of `file`.
    pub fn number(&self, file: FileId) -> u64 {
        number(self.root, file)
    }

    /// The file with this node id.
    pub fn file(&self, number: u64) -> Result<FileId, Errno> {
        self.known.get(&number).map(|node| node.file).ok_or(Errno::STALE)
    }

    /// Counts a lookup of `file` and returns its node id.
    pub fn remember(&mut self, file: FileId) -> u64 {
        let number = self.number(file);
        let node = self.known.entry(number).or_insert_with(|| Node::new(file));
        node.file = file;
        node.damaged_kind = None;
        node.lookups += 1;
        number
    }

    /// The file size as the kernel knows it.
    pub fn size(&self, number: u64) -> Option<u64> {
        self.known.get(&number).map(|node| node.size)
    }

    /// Tracks a size that is reported to the kernel, or that results from its write.
    pub fn note_size(&mut self, number: u64, size: impl FnOnce(u64) -> u64) {
        if let Some(node) = self.known.get_mut(&number) {
            node.size = size(node.size);
            node.largest_size = node.largest_size.max(node.size);
        }
    }

    /// A bound on the pages that the kernel has of the node, in bytes.
    pub fn largest_size(&self, number: u64) -> u64 {
        self.known.get(&number).map_or(0, |node| node.largest_size)
    }

    pub fn is_uncacheable(&self, number: u64) -> bool {
        self.known.get(&number).is_some_and(|node| node.is_uncacheable)
    }

    pub fn mark_uncacheable(&mut self, number: u64) {
        if let Some(node) = self.known.get_mut(&number) {
            node.is_uncacheable = true;
        }
    }

    pub fn damaged_kind(&self, number: u64) -> Option<FileKind> {
        self.known.get(&number)?.damaged_kind
    }

    pub fn mark_damaged(&mut self, number: u64, kind: FileKind) {
        if let Some(node) = self.known.get_mut(&number) {
            node.damaged_kind = Some(kind);
        }
    }

    /// Whether the last reported attributes showed a disk.
    pub fn is_disk(&self, number: u64) -> bool {
        self.known.get(&number).is_some_and(|node| node.is_disk)
    }

    pub fn note_disk(&mut self, number: u64, is_disk: bool) {
        if let Some(node) = self.known.get_mut(&number) {
            node.is_disk = is_disk;
        }
    }

    /// Handles FORGET.
    pub fn forget(&mut self, number: u64, lookups: u64) {
        let Some(node) = self.known.get_mut(&number) else { return };
        node.lookups = node.lookups.saturating_sub(lookups);
        if node.lookups == 0 && number != ROOT_NODE {
            self.known.remove(&number);
        }
    }
}

/// An open file or directory.
#[derive(Clone, Copy, Debug)]
pub struct OpenHandle {
    pub file: FileId,
    pub access: Access,
    /// The page cache mode; `None` for a directory.
    pub handle_mode: Option<HandleMode>,
}

/// Open files and directories.
#[derive(Default)]
pub struct Handles {
    open: HashMap<u64, OpenHandle>,
    /// Those through which their file was changed.
    writing: HashSet<u64>,
    /// Those that have created their files, until their first `close`, with the creating threads.
    creating: HashMap<u64, u32>,
    last: u64,
}

impl Handles {
    /// A new handle; never zero, never used before.
    pub fn add(&mut self, opened: OpenHandle) -> u64 {
        self.last += 1;
        self.open.insert(self.last, opened);
        self.last
    }

    /// The file of a handle.
    pub fn file(&self, handle: u64) -> Result<FileId, Errno> {
        self.open.get(&handle).map(|opened| opened.file).ok_or(Errno::BADF)
    }

    /// Whether its reads and writes go through the page cache.
    pub fn is_cached(&self, handle: u64) -> bool {
        let handle_mode = self.open.get(&handle).and_then(|opened| opened.handle_mode);
        handle_mode.is_some_and(|handle_mode| handle_mode.mode == IoMode::Cached)
    }

    /// The file of a handle that is about to change it.
    pub fn file_to_change(&mut self, handle: u64) -> Result<FileId, Errno> {
        let file = self.file(handle)?;
        self.writing.insert(handle);
        Ok(file)
    }

    pub fn has_changed_file(&self, handle: u64) -> bool {
        self.writing.contains(&handle)
    }

    /// Notes that a thread has created the file of a handle.
    pub fn begin_creation(&mut self, handle: u64, thread: u32) {
        self.creating.insert(handle, thread);
    }

    /// Counts a change as one through the handle with which `thread` is creating the file, if any.
    pub fn leave_to_creator(&mut self, file: FileId, thread: u32) -> bool {
        // All threads outside our PID namespace have the ID 0.
        let mut own =
            self.creating.iter().filter(|(_, creator)| **creator == thread && thread != 0);
        let Some((&handle, _)) = own.find(|(handle, _)| self.file(**handle) == Ok(file)) else {
            return false;
        };
        self.writing.insert(handle);
        true
    }

    /// Returns whether a handle was creating its file.
    pub fn end_creation(&mut self, handle: u64) -> bool {
        self.creating.remove(&handle).is_some()
    }

    pub fn remove(&mut self, handle: u64) -> Option<OpenHandle> {
        self.end_creation(handle);
        self.writing.remove(&handle);
        self.open.remove(&handle)
    }
}

#[cfg(test)]
mod tests {
    use lunfs_format::BlockNo;

    use super::*;

    fn file(addr: u64, birth: u64) -> FileId {
        FileId { addr: BlockNo(addr), birth }
    }

    #[test]
    fn a_node_lives_as_long_as_the_kernel_counts_it() {
        let mut nodes = Nodes::new(file(5000, 1));
        assert_eq!(nodes.remember(file(5000, 1)), ROOT_NODE);
        nodes.forget(ROOT_NODE, 10);
        assert_eq!(nodes.file(ROOT_NODE), Ok(file(5000, 1)));

        assert_eq!(nodes.remember(file(7000, 2)), 7000);
        nodes.remember(file(7000, 2));
        nodes.forget(7000, 1);
        assert_eq!(nodes.file(7000), Ok(file(7000, 2)));
        nodes.forget(7000, 1);
        assert_eq!(nodes.file(7000), Err(Errno::STALE));
        nodes.forget(7000, 1);
    }

    #[test]
    fn a_reused_address_names_the_new_file() {
        let mut nodes = Nodes::new(file(5000, 1));
        nodes.remember(file(7000, 2));
        nodes.remember(file(7000, 9));
        assert_eq!(nodes.file(7000), Ok(file(7000, 9)));
        nodes.forget(7000, 1);
        assert_eq!(nodes.file(7000), Ok(file(7000, 9)), "the old node's lookup was forgotten");
    }

    #[test]
    fn handles_are_not_used_twice() {
        let mut handles = Handles::default();
        let opened = OpenHandle { file: file(7000, 2), access: Access::Read, handle_mode: None };
        let first = handles.add(opened);
        assert_eq!(handles.file(first), Ok(file(7000, 2)));
        assert_eq!(handles.remove(first).map(|opened| opened.file), Some(file(7000, 2)));
        assert_eq!(handles.file(first), Err(Errno::BADF));
        assert_ne!(handles.add(opened), first);
    }
}
