//! Chooses the best image of an inode or node: the one on the LUN, or one from a journal.

use std::cell::Cell;

use lunfs_core::{Error, Result};
use lunfs_format::{
    BlockNo, DecodeError, Entry, Inode, Lock, LockMode, Lvb, Node, NodeBlock, Version, VolumeId,
    peek_header, stored_checksum,
};

use super::Evidence;
use super::object::{Home, Leaf, Trust};
use crate::logged::Logged;
use crate::media::Media;
use crate::plan::VERSION_GAP;

/// No volume reaches this by use, so higher versions are damage.
const VERSION_MAX: u64 = 1 << 62;

/// A decoded image.
pub(super) struct Best<T> {
    pub image: T,
    pub value: Lvb,
    pub trust: Trust,
    /// It comes from its home block.
    pub is_home: bool,
}

pub(super) struct Source<'a> {
    media: &'a Media<'a>,
    pub logged: Logged,
    pub evidence: &'a Evidence,
    highest: Cell<u64>,
}

impl<'a> Source<'a> {
    pub fn new(media: &'a Media<'a>, logged: Logged, evidence: &'a Evidence) -> Source<'a> {
        let source = Source { media, logged, evidence, highest: Cell::new(0) };
        source.logged.images.values().for_each(|image| source.note(image.value.version));
        source
    }

    /// Notes a version that has been used.
    pub fn note(&self, version: Version) {
        let parts = [version.birth, version.count].into_iter().filter(|part| *part < VERSION_MAX);
        self.highest.set(parts.fold(self.highest.get(), u64::max));
    }

    /// A birth and count beyond all that were used, also in lost writes. With a lower one, a replay
    /// would prefer an old block to a new image.
    pub fn new_version(&self) -> u64 {
        self.highest.get() + VERSION_GAP
    }

    /// The newest image of a block whose contents are `home`.
    async fn newest<T>(
        &self,
        at: BlockNo,
        home: &[u8],
        decode: fn(&[u8], VolumeId, BlockNo) -> std::result::Result<T, DecodeError>,
    ) -> Result<Option<Best<T>>> {
        let decode = |bytes: &[u8], trust, is_home| {
            let image = decode(bytes, self.media.volume(), at).ok()?;
            let version = peek_header(bytes).ok()?.version;
            self.note(version);
            Some(Best {
                image,
                value: Lvb { version, checksum: stored_checksum(bytes) },
                trust,
                is_home,
            })
        };
        let version = |best: &Option<Best<T>>| best.as_ref().map(|best| best.value.version);
        let mut best = decode(home, Trust::Plausible, true);
        let pending =
            self.evidence.images.get(&at).and_then(|bytes| decode(bytes, Trust::Plausible, false));
        if version(&pending) > version(&best) {
            best = pending;
        }
        if let Some(image) = self.logged.newer(at, version(&best)) {
            best = decode(&self.media.blocks(image.copy, 1).await?, Trust::Outdated, false);
        }
        Ok(best)
    }

    /// The inode after the lock at `at`, of any birth. `home` is its block.
    pub async fn inode(
        &self,
        at: BlockNo,
        lock: Option<&Lock>,
        home: &[u8],
    ) -> Result<Option<Best<Inode>>> {
        let mut best = self.newest(at.plus(1), home, Inode::decode).await?;
        if let (Some(best), Some(lock)) = (&mut best, lock) {
            let is_other = lock.mode == LockMode::Free && best.value.version == lock.lvb.version;
            if self.logged.is_last(at, lock, best.value) {
                best.trust = Trust::Proven;
            } else if best.value.version < lock.lvb.version || is_other {
                best.trust = Trust::Outdated;
            }
        }
        Ok(best)
    }

    /// The node at `at`, of any owner. `inode`: the state of the inode that leads to it.
    pub async fn node(
        &self,
        at: BlockNo,
        home: &[u8],
        inode: Option<Lvb>,
    ) -> Result<Option<Best<NodeBlock>>> {
        let mut best = self.newest(at, home, NodeBlock::decode).await?;
        if let (Some(best), Some(image)) = (&mut best, self.logged.images.get(&at))
            && image.value == best.value
            && inode.is_some_and(|inode| self.logged.belongs_to(image, inode))
        {
            best.trust = Trust::Proven;
        }
        Ok(best)
    }

    pub async fn entries(&self, leaf: &Leaf) -> Result<Vec<Entry>> {
        match &leaf.home {
            Home::Memory(entries) => Ok(entries.clone()),
            Home::Block(at) => {
                let bytes = self.media.blocks(*at, 1).await?;
                let block = NodeBlock::decode(&bytes, self.media.volume(), *at);
                let Node { entries, .. } = block.map_err(|why| Error::corrupt(*at, &why))?.node;
                Ok(entries)
            }
        }
    }
}
