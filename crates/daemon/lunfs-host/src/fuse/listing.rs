//! READDIR and READDIRPLUS.
//!
//! READDIRPLUS adds attributes only for files whose locks this host holds. A listing therefore
//! never reads an inode or waits for its lock.

use lunfs_core::{DirEntry, FileId, FileKind};

use super::caching::Recipient;
use super::device::FuseResult;
use super::server::Server;
use crate::fuse_wire::encode::{DirBuffer, Entry};
use crate::fuse_wire::translate::OrErrno as _;

/// Cookies of "." and ".."; those of entries are higher.
const DOT: u64 = 1;
const DOT_DOT: u64 = 2;

impl Server {
    /// Fills `buffer` with the entries after the cookie `after`.
    pub async fn list(
        &self,
        handle: u64,
        after: u64,
        mut buffer: DirBuffer,
        to: Recipient,
    ) -> FuseResult<Vec<u8>> {
        let dir = self.file_of(0, Some(handle))?;
        let dots = self.dots(dir, after).await?;
        let named = self.volume.dirs.readdir(dir, after.max(DOT_DOT), buffer.entries_max());
        let named = named.await.or_errno()?;
        // Nothing waits or fails from here on: each entry with attributes counts as a lookup.
        // The reader may sleep between two entries. Only the expiry of a name waits for that.
        let has_attributes = buffer.is_plus() && self.cache.can_expire_names;
        for entry in dots.iter().chain(&named) {
            if !buffer.has_room(&entry.name) {
                break;
            }
            let has_attributes = has_attributes && entry.cookie > DOT_DOT;
            let found = has_attributes.then(|| self.cacheable_entry(dir, entry, to)).flatten();
            buffer.add(self.nodes.borrow().number(entry.id), entry, found.as_ref());
        }
        Ok(buffer.finish())
    }

    /// Those of "." and ".." that follow the cookie `after`.
    async fn dots(&self, dir: FileId, after: u64) -> FuseResult<Vec<DirEntry>> {
        if after >= DOT_DOT {
            return Ok(Vec::new());
        }
        let parent = self.volume.files.getattr(dir).await.or_errno()?.parent;
        let dots = [(".", dir, DOT), ("..", parent, DOT_DOT)].map(|(name, id, cookie)| DirEntry {
            name: name.into(),
            id,
            kind: FileKind::Directory,
            cookie,
        });
        Ok(dots.into_iter().filter(|dot| dot.cookie > after).collect())
    }

    fn cacheable_entry(&self, dir: FileId, entry: &DirEntry, to: Recipient) -> Option<Entry> {
        let attr = self.volume.files.cacheable_attr(entry.id)?;
        // The size of an open file must first be checked against its page cache.
        if self.volume.inodes.is_open(entry.id)
            || self.may_have_many_pages(&attr)
            || !self.volume.inodes.may_cache_name(dir, &attr, to.began)
        {
            return None;
        }
        let name = (self.nodes.borrow().number(dir), entry.name.clone());
        Some(self.grant_entry(name, self.entry(attr), to))
    }
}
