//! The few calls from a lower layer to a higher one: each is a trait that `Volume` implements.

use std::any::Any;
use std::collections::BTreeSet;

use lunfs_format::{BlockNo, Lock, LockObject, Lvb, SlotNo};

use crate::chain::Replayer;
use crate::chain::effect::{Effect, Listings};
use crate::error::{Kind, Result};
use crate::file::LayerRefs;
use crate::lock::LockCallbacks;
use crate::lock::table::{Entry, WriteGuard};
use crate::membership::Recovered;
use crate::store::Reaper;
use crate::types::{Boxed, FileId};
use crate::volume::Volume;

impl Recovered for Volume {
    fn recovered(&self, journal: BlockNo, slot: SlotNo, incarnation: u64) {
        self.lifecycle.spawn(&self.weak, move |volume| async move {
            match volume.files.adopt_orphans(journal, slot, incarnation).await {
                Err(e) if e.kind != Kind::Stopped => {
                    let slot = slot.0;
                    tracing::warn!(event = "adopt", slot, error = %e, "orphans stay listed");
                }
                Ok(()) | Err(_) => {}
            }
            // The tops of the dead host's flush logs are listed like layers to merge.
            volume.disks.merge_if_due();
        });
    }
}

impl LockCallbacks for Volume {
    fn load<'a>(
        &'a self,
        entry: &'a Entry,
        before: &'a Lock,
        lock: Lock,
        block: Option<&'a [u8]>,
    ) -> Boxed<'a, Result<()>> {
        let file = FileId { addr: entry.addr, birth: entry.birth };
        // The value block of a stale lock does not cover what its last holder wrote.
        let lvb_is_valid = before.holder.is_none_or(|holder| holder == self.members.me());
        self.inodes.note_lock(file, before, lvb_is_valid);
        self.files.spawn_look_for_successor(file);
        Box::pin(async move {
            self.store.load_protected(entry, lock, block).await?;
            if entry.object == LockObject::Inode {
                self.chains.spawn_replay(&self.store.cached_inode_ref(entry.addr).layer);
            }
            Ok(())
        })
    }

    fn has_pages(&self, entry: &Entry) -> bool {
        self.inodes.has_pages(entry)
    }

    fn evict_pages<'a>(&'a self, entry: &'a Entry) -> Boxed<'a, Option<Box<dyn Any>>> {
        Box::pin(self.inodes.evict_pages(entry))
    }

    fn drain_group(&self, group: BlockNo) -> Boxed<'_, Result<bool>> {
        Box::pin(self.inodes.write_back_group(group))
    }

    fn write_back<'a>(&'a self, guard: &'a WriteGuard) -> Boxed<'a, Result<()>> {
        Box::pin(self.inodes.write_back(guard))
    }

    fn prepare_release<'a>(&'a self, guard: &'a WriteGuard) -> Boxed<'a, Result<()>> {
        Box::pin(async move {
            // A crash needs no such entry: handles end with their host's incarnation.
            self.files.publish_opener(guard).await?;
            self.inodes.write_back(guard).await?;
            // R53: the next holder would replay it over writes that have no record.
            self.inodes.close_flush_log(guard).await?;
            // After a crash that follows the release, a replay would undo the next holder's writes.
            self.inodes.empty_redo_log_for_release(guard).await
        })
    }

    fn commit(&self) -> Boxed<'_, Result<()>> {
        Box::pin(self.store.journal().commit(&self.device))
    }

    fn checkpoint(&self, mut locks: BTreeSet<BlockNo>) -> Boxed<'_, Result<()>> {
        Box::pin(async move {
            self.disks.add_merged(&mut locks);
            self.store.journal().checkpoint_locks(&self.device, &locks).await
        })
    }

    fn lvb(&self, lock: BlockNo) -> Lvb {
        let is_saved = self.store.journal().is_checkpointed(lock.plus(1));
        assert!(is_saved, "the next holder of {lock} must find the newest image in place (R6)");
        self.store.cached_lvb(lock)
    }

    fn released(&self, entry: &Entry, lock: &Lock) {
        self.inodes.note_released(entry, lock);
        self.store.invalidate(entry);
        self.chains.invalidate_chain(entry.addr);
        self.disks.forget_merged(entry.addr);
    }
}

impl Reaper for Volume {
    fn reap_orphans(&self) -> Boxed<'_, Result<()>> {
        Box::pin(self.files.reap_orphans())
    }
}

impl Listings for Volume {
    fn ensure_not_fenced(&self, file: FileId) -> Boxed<'_, Result<()>> {
        Box::pin(self.files.ensure_not_fenced(file))
    }

    fn are_writes_noted(&self, file: FileId) -> Boxed<'_, Result<bool>> {
        Box::pin(async move { Ok(self.files.listings_after(file, Effect::Write).await?.is_none()) })
    }

    fn note<'a>(&'a self, file: &'a WriteGuard, effect: Effect) -> Boxed<'a, Result<()>> {
        Box::pin(async move {
            match self.files.listings_after(file.entry.file(), effect).await? {
                // Before the change: after a crash in between, a guest would resume over it.
                Some(listings) => self.files.store_listings(file, &listings).await,
                None => Ok(()),
            }
        })
    }
}

impl Replayer for Volume {
    fn replay_flush_log(&self, disk: FileId) -> Boxed<'_, Result<()>> {
        Box::pin(async move {
            let replayed = self.data.replay_flush_log(disk).await;
            if let Err(error) = &replayed {
                self.files.record_failed_replay(error).await?;
            }
            replayed
        })
    }
}

impl LayerRefs for Volume {
    fn release_layers(&self, disk: FileId) -> Boxed<'_, Result<()>> {
        Box::pin(self.disks.release_layers(disk))
    }

    fn release_backing(&self, layer: FileId) -> Boxed<'_, Result<()>> {
        Box::pin(self.disks.release_backing(layer))
    }
}
