//! Replaces an extent of a snapshot, under the exclusion that merges use.
//!
//! The data goes to new blocks of the snapshot's own layer, whichever layer has had the extent. So
//! only the snapshot changes, and the versions that inherit the extent from it. No block is
//! overwritten: it may be unwritable, or after a repair belong to an older snapshot.
//!
//! | | step | crash right after it |
//! |---|---|---|
//! | 1 | write the data to reserved blocks, and flush | unmapped data |
//! | 2 | mark the range as altered on each disk above the layer | a backup reads it needlessly |
//! | 3 | replace the entry, and free its old blocks | mended |

use std::ops::Range;
use std::time::Duration;

use lunfs_format::{Altered, BLOCK, Content, MapEntry, Snapshot, is_blank};

use super::readers::{Exclusion, Readers};
use crate::device::policy::Origin;
use crate::error::{Error, Kind, Result};
use crate::inode::map::{EXTENT, lookup_entry, mask_of, store_entry};
use crate::inode::tree_of;
use crate::store::allocate::{Purpose, Reservation};
use crate::store::transaction::content_tree;
use crate::types::{Boxed, FileId};
use crate::vdisk::Disks;
use crate::vdisk::family::peek::Ask;
use crate::vdisk::snapshot::no_snapshot;

/// Attempts to exclude the readers, and the pause between two. A deleted clone prevents that until
/// it is freed.
const ATTEMPTS: u32 = 600;
const PAUSE: Duration = Duration::from_millis(100);
/// Journal images: a path of the map, and a group for each run of the old entry.
const IMAGES: u64 = 160;

/// The right contents of one extent of a snapshot.
#[derive(Clone, Copy)]
pub struct Patch<'a> {
    /// The disk.
    pub disk: FileId,
    /// The name of the snapshot.
    pub snapshot: &'a [u8],
    /// Its identity.
    pub origin: FileId,
    /// The offset of the extent.
    pub at: u64,
    /// The whole extent, or its part before the end of the snapshot.
    pub data: &'a [u8],
}

impl Disks {
    /// Applies a patch durably. Returns the identities of the snapshots that may have changed.
    pub fn mend<'a>(&'a self, patch: Patch<'a>) -> Boxed<'a, Result<Vec<FileId>>> {
        Box::pin(async move {
            self.options.ensure_writable()?;
            for _ in 0..ATTEMPTS {
                let attempt = self.store.with_space(async || Box::pin(self.try_mend(patch)).await);
                if let Some(changed) = attempt.await? {
                    return Ok(changed);
                }
                self.device.sleep(PAUSE).await;
            }
            let why = "a backup, a transfer or a deleted clone still reads the snapshot: try again \
                       later";
            Err(Error::new(Kind::Busy, why))
        })
    }

    /// `None`: the readers of the layer are not all known, or have changed.
    async fn try_mend(&self, patch: Patch<'_>) -> Result<Option<Vec<FileId>>> {
        let guard = self.locks.acquire(patch.disk).await?;
        let layer = FileId::from(self.target_of(patch).await?.layer);
        drop(guard);
        let mut family = self.family_of(patch.disk, Ask::Always).await?;
        self.add_readers(&mut family, layer).await?;
        let disks = family.readers(layer).filter(|disks| disks.contains(&patch.disk));
        let Some(mut readers) = disks.map(Readers::new) else { return Ok(None) };
        let space = self.stage_patch(patch.data).await?;
        let Some(exclusion) = self.exclude(&mut readers, layer, &[]).await? else {
            return Ok(None);
        };
        if FileId::from(self.target_of(patch).await?.layer) != layer {
            return self.readmit_readers(&readers, exclusion).await.map(|()| None);
        }
        for disk in &readers.disks {
            self.mark_altered(*disk, patch.at..patch.at + patch.data.len() as u64).await?;
        }
        self.note_merged(&readers, &[layer]);
        self.replace_entry(&readers, layer, patch.at / EXTENT, space).await?;
        self.end_mend(&readers, exclusion, layer, patch.at / EXTENT).await?;
        let family = readers.family().expect("an exclusion has its proof");
        let above = family.above(layer, |_| true);
        let all = family.disks.values().flat_map(|disk| &disk.snapshots);
        Ok(Some(all.filter(|it| above.contains(&it.layer)).map(|it| it.origin).collect()))
    }

    /// The caller holds the guard of the disk.
    async fn target_of(&self, patch: Patch<'_>) -> Result<Snapshot> {
        self.locks.assert_guarded(patch.disk);
        self.chains.top_of(patch.disk)?;
        let found = self.find_snapshot(patch.disk, patch.snapshot).await?;
        let found = found.filter(|it| FileId::from(it.origin) == patch.origin);
        let found = found.ok_or_else(|| no_snapshot(patch.snapshot))?;
        let len = found.size.saturating_sub(patch.at).min(EXTENT);
        if !patch.at.is_multiple_of(EXTENT) || len == 0 || patch.data.len() as u64 != len {
            return Err(Error::new(Kind::Invalid, "the range is no extent of the snapshot"));
        }
        if self.snapshot_chain(patch.disk, found.layer, found.size).await?.incomplete().is_some() {
            return Err(Error::new(Kind::Busy, "the disk still needs its source"));
        }
        Ok(found)
    }

    /// Zeroes need no space.
    async fn stage_patch(&self, data: &[u8]) -> Result<Option<Reservation>> {
        assert!((1..=EXTENT).contains(&(data.len() as u64)), "a patch replaces one extent");
        if is_blank(data) {
            return Ok(None);
        }
        let mut blocks = data.to_vec();
        blocks.resize(data.len().next_multiple_of(BLOCK), 0);
        let space = self.store.reserve((blocks.len() / BLOCK) as u32, Purpose::New).await?;
        self.device.write_for(Origin::Background, space.start, blocks, false).await?;
        // R10: after a crash before this flush, no entry names these blocks.
        self.inodes.flush_data(self.device.flushes_begun()).await?;
        Ok(Some(space))
    }

    /// The caller holds the guard, and has written the disk back.
    async fn mark_altered(&self, disk: FileId, range: Range<u64>) -> Result<()> {
        self.locks.assert_guarded(disk);
        let newest = self.held_snapshots(disk).await?.iter().map(|it| it.created).max();
        let Some(until) = newest else { return Ok(()) };
        let mut altered = self.altered(disk).await?;
        altered.record(until, [range]);
        self.files.replace_xattr_held(disk, Altered::NAME, Some(&altered.encode())).await
    }

    async fn replace_entry(
        &self,
        readers: &Readers,
        id: FileId,
        index: u64,
        space: Option<Reservation>,
    ) -> Result<()> {
        self.assert_excluded(readers, &[id]);
        let mut inode = self.inodes.current(id);
        let entry = match &space {
            Some(space) => MapEntry::with_run(space.start, space.len, mask_of(0..space.len)),
            None if inode.layer.below.is_none() => MapEntry::default(),
            None => MapEntry { zeroes: u64::MAX, ..MapEntry::default() },
        };
        let mut tx = self.store.begin(IMAGES, Purpose::Metadata).await?;
        let (mut map, mut store) = (content_tree(&mut inode), tx.tree(id.addr));
        let old = self.store.validate_entry(lookup_entry(&store, id, &map, index).await?)?;
        store_entry(&mut store, &mut map, index, &entry).await?;
        let growth = store.nodes + entry.blocks() as i64 - old.blocks() as i64;
        inode.blocks = inode.blocks.saturating_add_signed(growth);
        inode.content = Content::Tree(map);
        space.into_iter().for_each(|space| tx.use_reserved(space));
        old.runs.iter().for_each(|run| tx.free_run(run.start, run.len));
        tx.put_inode(id.addr, inode);
        tx.finish().await
    }

    /// Drops this host's copies of the old extent, and admits the readers again.
    async fn end_mend(
        &self,
        readers: &Readers,
        exclusion: Exclusion,
        layer: FileId,
        index: u64,
    ) -> Result<()> {
        self.chains.update_chains(&exclusion.chain_owners(readers), |chain| {
            chain.set_map(layer, tree_of(&self.inodes.current_ref(layer)));
            chain.invalidate_extents(&[index]);
        });
        self.store.journal().commit(&self.device).await?;
        self.readmit_readers(readers, exclusion).await?;
        for disk in &readers.disks {
            // To the page cache, this was a write that has bypassed it.
            self.inodes.begin_uncached_writes(*disk).await;
            self.inodes.end_uncached_writes(*disk);
        }
        Ok(())
    }
}
