//! Open handles of a file, on this host and on others.

use std::cell::Cell;
use std::collections::BTreeMap;

use lunfs_format::{Access, EntryBytes, Inode, Opener, Tree};

use crate::error::{Error, Kind, Result};
use crate::store::tree;
use crate::types::FileId;

/// Counts this host's handles of a file.
#[derive(Default)]
pub struct Handles {
    /// Includes opens in progress.
    pub all: Cell<u32>,
    pub opening: Cell<u32>,
    pub writing: Cell<u32>,
    /// Those of `writing` that belong to exports without clients.
    pub idle: Cell<u32>,
    /// The access in this host's opener entry in the inode.
    pub recorded: Cell<Option<Access>>,
}

impl Handles {
    /// Whether a handle or an opener entry keeps this state in memory.
    pub fn is_needed(&self) -> bool {
        self.is_open() || self.recorded.get().is_some()
    }

    pub fn is_open(&self) -> bool {
        self.all.get() > 0
    }

    /// Whether a process or an export client of this host can write.
    pub fn has_writer(&self) -> bool {
        self.writing.get() > self.idle.get()
    }

    pub fn remove(&self, access: Access) {
        self.all.set(self.all.get().saturating_sub(1));
        let writing = u32::from(access == Access::Write);
        self.writing.set(self.writing.get().saturating_sub(writing));
    }

    /// The opener entry that the inode needs before another host sees it. Readers matter only for a
    /// deleted file, which other hosts would free.
    pub fn opener_access(&self, is_deleted: bool) -> Option<Access> {
        match (self.writing.get(), is_deleted && self.is_open()) {
            (0, false) => None,
            (0, true) => Some(Access::Read),
            _ => Some(Access::Write),
        }
    }

    /// Whether the opener entry overstates this host's access.
    pub fn is_opener_outdated(&self) -> bool {
        match self.recorded.get() {
            None => false,
            Some(Access::Read) => !self.is_open(),
            Some(Access::Write) => self.writing.get() == 0,
        }
    }

    /// An unlinked file can be opened or read only while another handle is open.
    pub fn ensure_linked(&self, inode: &Inode) -> Result<()> {
        if inode.nlink == 0 && self.all.get() == self.opening.get() {
            return Err(Error::new(Kind::Stale, "the file was deleted"));
        }
        Ok(())
    }
}

/// Opener entries seen in unlocked inode reads. `None`: the entries are not inline.
#[derive(Default)]
pub struct RemoteOpeners(pub BTreeMap<FileId, Option<Vec<Opener>>>);

impl RemoteOpeners {
    /// Remembers the openers of an inode that was read without its lock.
    pub fn note(&mut self, file: FileId, inode: &Inode) {
        let openers = inline_openers(&inode.xattrs);
        if openers.as_ref().is_some_and(Vec::is_empty) {
            self.0.remove(&file);
            return;
        }
        self.0.insert(file, openers);
        if self.0.len() > SEEN_MAX {
            // An open directly follows its lookup, so any older entry can be evicted.
            let other = self.0.keys().copied().find(|other| *other != file);
            other.map(|other| self.0.remove(&other));
        }
    }
}

/// Maximum number of files in `RemoteOpeners`.
const SEEN_MAX: usize = 16_384;

/// The opener entries of an attribute tree; `None` unless it is inline.
pub(crate) fn inline_openers(xattrs: &Tree) -> Option<Vec<Opener>> {
    let opener = |(key, value): &(EntryBytes, EntryBytes)| Opener::decode(key, value).ok();
    match xattrs {
        Tree::Empty => Some(Vec::new()),
        Tree::Inline(leaf) => Some(leaf.entries.iter().filter_map(opener).collect()),
        Tree::Root(_) => None,
    }
}

pub(crate) fn decode_openers(entries: &[tree::Entry]) -> Vec<Opener> {
    entries.iter().filter_map(|(key, value)| Opener::decode(key, value).ok()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_opener_entry_is_outdated_only_without_a_handle_of_its_access() {
        for (recorded, all, writing, is_outdated) in [
            (None, 0, 0, false),
            (Some(Access::Read), 1, 0, false),
            (Some(Access::Read), 0, 0, true),
            (Some(Access::Write), 1, 1, false),
            (Some(Access::Write), 1, 0, true),
        ] {
            let (all, writing) = (Cell::new(all), Cell::new(writing));
            let handles = Handles { all, writing, recorded: recorded.into(), ..Handles::default() };
            assert_eq!(handles.is_opener_outdated(), is_outdated);
            assert_eq!(handles.is_needed(), recorded.is_some());
        }
    }
}
