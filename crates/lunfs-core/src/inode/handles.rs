//! Open handles of a file, on this host and on others.

use std::cell::Cell;
use std::collections::BTreeMap;

use lunfs_format::{Access, EntryBytes, Inode, Opener, Tree};

use crate::error::{Error, Kind, Result};
use crate::store::tree;
use crate::types::FileId;

/// The handles that programs of this host have of a file.
#[derive(Default)]
pub struct Handles {
    /// Those that are being opened, too.
    pub all: Cell<u32>,
    pub opening: Cell<u32>,
    pub writing: Cell<u32>,
    /// What the body says of this host.
    pub recorded: Cell<Option<Access>>,
}

impl Handles {
    /// Must this host remember them, or what the body says of them?
    pub fn is_needed(&self) -> bool {
        self.is_any() || self.recorded.get().is_some()
    }

    /// Is there any?
    pub fn is_any(&self) -> bool {
        self.all.get() > 0
    }

    pub fn remove(&self, access: Access) {
        self.all.set(self.all.get().saturating_sub(1));
        let writing = u32::from(access == Access::Write);
        self.writing.set(self.writing.get().saturating_sub(writing));
    }

    /// What the body has to say of this host before another one sees it. Who only reads matters to
    /// others when they want to free the file.
    pub fn to_record(&self, is_deleted: bool) -> Option<Access> {
        match (self.writing.get(), is_deleted && self.is_any()) {
            (0, false) => None,
            (0, true) => Some(Access::Read),
            _ => Some(Access::Write),
        }
    }

    /// Does the body say more of this host than is true?
    pub fn is_record_outdated(&self) -> bool {
        match self.recorded.get() {
            None => false,
            Some(Access::Read) => !self.is_any(),
            Some(Access::Write) => self.writing.get() == 0,
        }
    }

    /// A file without a name may be opened only beside a handle that is open already.
    pub fn ensure_linked(&self, body: &Inode) -> Result<()> {
        if body.nlink == 0 && self.all.get() == self.opening.get() {
            return Err(Error::new(Kind::Stale, "the file was deleted"));
        }
        Ok(())
    }
}

/// Files whose bodies were read without their locks and name hosts. `None`: the records did not fit
/// the body.
#[derive(Default)]
pub struct RemoteOpeners(pub BTreeMap<FileId, Option<Vec<Opener>>>);

impl RemoteOpeners {
    /// Takes note of a body that was read without its lock.
    pub fn note(&mut self, file: FileId, body: &Inode) {
        let openers = inline_openers(&body.xattrs);
        if openers.as_ref().is_some_and(Vec::is_empty) {
            self.0.remove(&file);
            return;
        }
        self.0.insert(file, openers);
        if self.0.len() > SEEN_MAX {
            // A file is opened right after it was looked up: an old one is no longer needed.
            let other = self.0.keys().copied().find(|other| *other != file);
            other.map(|other| self.0.remove(&other));
        }
    }
}

/// Files that other hosts have open for writing, of which this host remembers that.
const SEEN_MAX: usize = 16_384;

/// The records in a tree that fits its inode.
pub(crate) fn inline_openers(xattrs: &Tree) -> Option<Vec<Opener>> {
    let opener = |(key, value): &(EntryBytes, EntryBytes)| Opener::decode(key, value).ok();
    match xattrs {
        Tree::Empty => Some(Vec::new()),
        Tree::Inline(leaf) => Some(leaf.entries.iter().filter_map(opener).collect()),
        Tree::Root(_) => None,
    }
}

pub(crate) fn decoded(entries: &[tree::Entry]) -> Vec<Opener> {
    entries.iter().filter_map(|(key, value)| Opener::decode(key, value).ok()).collect()
}
