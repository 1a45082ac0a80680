//! Excludes every reader of a frozen layer, so that its map may change.
//!
//! Hosts read frozen layers without their locks, and cache the result under the locks of the disk
//! above and its top. So a layer changes only under the guards of all disks that reach it.
//!
//! That there is no other such disk is proven under those guards: the counts of the layer, and of
//! all above it, equal the references found from these disks. A further reader is a clone, which
//! needs the lock of one of them. So the proof holds while this host keeps their locks and makes no
//! clone.

use lunfs_format::Version;

use crate::chain::take_guard;
use crate::error::{Kind, Result};
use crate::lock::table::WriteGuard;
use crate::types::FileId;
use crate::vdisk::Disks;
use crate::vdisk::family::Family;
use crate::vdisk::family::peek::Ask;

/// Attempts at a proof. Between two, the layers that other hosts hold are acquired.
const PROOFS_MAX: u32 = 3;

/// The disks that reach some layers.
pub(super) struct Readers {
    pub disks: Vec<FileId>,
    proof: Option<Proof>,
}

struct Proof {
    /// Of the disks' locks.
    generations: Vec<Option<Version>>,
    /// The clones that this host had made.
    clones: u64,
    /// As read under the guards.
    family: Family,
    /// The last layer that was found to have no other readers.
    proven: Option<FileId>,
}

/// The guards of all readers of a layer, and of some layers. All are written back.
pub(super) struct Exclusion {
    pub guards: Vec<WriteGuard>,
    pub tops: Vec<FileId>,
}

impl Readers {
    pub fn new(disks: Vec<FileId>) -> Readers {
        Readers { disks, proof: None }
    }

    /// Makes the next exclusion read the family again.
    pub fn forget(&mut self) {
        self.proof = None;
    }

    /// The family as it was at the last proof.
    pub fn family(&mut self) -> Option<&mut Family> {
        self.proof.as_mut().map(|proof| &mut proof.family)
    }
}

impl Proof {
    /// Whether its disks are all that reach `layer`. Fails with the layers that may be outdated.
    fn covers(&mut self, layer: FileId) -> std::result::Result<(), Vec<FileId>> {
        if self.proven != Some(layer) {
            let above = self.family.above(layer, |_| true).into_iter();
            let outdated: Vec<_> = above.filter(|id| !self.family.layers[id].is_current).collect();
            if !outdated.is_empty() || self.family.readers(layer).is_none() {
                return Err(outdated);
            }
            self.proven = Some(layer);
        }
        Ok(())
    }
}

impl Disks {
    /// Locks the readers of `layer`, that layer and `others`. `None`: one of them is deleted, or
    /// the layer has other readers by now.
    pub(super) async fn exclude(
        &self,
        readers: &mut Readers,
        layer: FileId,
        others: &[FileId],
    ) -> Result<Option<Exclusion>> {
        let layers = [&[layer], others].concat();
        for _ in 0..PROOFS_MAX {
            let (guards, tops) = match self.chains.lock_disks(&readers.disks, &layers).await {
                Err(e) if e.kind == Kind::Stale => return Ok(None),
                held => held?,
            };
            self.inodes.write_back_all(&guards).await?;
            let exclusion = Exclusion { guards, tops };
            let Err(outdated) = self.prove(readers).await?.covers(layer) else {
                let is_named = |disk: &FileId| self.inodes.current_ref(*disk).nlink > 0;
                return Ok(readers.disks.iter().all(is_named).then_some(exclusion));
            };
            self.readmit_readers(readers, exclusion).await?;
            readers.forget();
            if outdated.is_empty() {
                break;
            }
            // Without guards, since this waits for other hosts.
            for id in outdated {
                drop(self.lock_layers(&[id]).await?);
            }
        }
        Ok(None)
    }

    /// The caller holds the guards of the disks.
    async fn prove<'r>(&self, readers: &'r mut Readers) -> Result<&'r mut Proof> {
        readers.disks.iter().for_each(|id| self.locks.assert_guarded(*id));
        let generation = |disk: &FileId| self.locks.table.generation(disk.addr);
        let (generations, clones) =
            (readers.disks.iter().map(generation).collect(), self.clones.get());
        let is_valid = |it: &Proof| it.generations == generations && it.clones == clones;
        let proof = match readers.proof.take().filter(is_valid) {
            Some(proof) => proof,
            None => {
                let mut family = Family::default();
                self.add_disks(&mut family, &readers.disks, Ask::Never).await?;
                if let Some(fault) = family.fault.take_if(|e| e.kind != Kind::Stale) {
                    return Err(fault);
                }
                Proof { generations, clones, family, proven: None }
            }
        };
        Ok(readers.proof.insert(proof))
    }

    /// Panics unless the maps of `layers` may change: one of them is proven to have no other
    /// readers than these, and all are guarded.
    pub(super) fn assert_excluded(&self, readers: &Readers, layers: &[FileId]) {
        let proven = readers.proof.as_ref().and_then(|proof| proof.proven);
        let is_proven = proven.is_some_and(|layer| layers.contains(&layer));
        assert!(is_proven, "a layer changes only once all its readers are known");
        readers.disks.iter().chain(layers).for_each(|id| self.locks.assert_guarded(*id));
    }

    /// Ends an exclusion, and returns the locks of disks that other hosts use.
    pub(super) async fn readmit_readers(
        &self,
        readers: &Readers,
        Exclusion { mut guards, .. }: Exclusion,
    ) -> Result<()> {
        let disks: Result<Vec<_>> =
            readers.disks.iter().map(|id| take_guard(&mut guards, *id)).collect();
        drop(guards);
        self.chains.release_borrowed(disks?).await
    }

    /// Notes that layers have changed. The next holder of a disk above them reads them unlocked, so
    /// they must be checkpointed before its lock is released.
    pub(super) fn note_merged(&self, readers: &Readers, layers: &[FileId]) {
        for disk in &readers.disks {
            layers.iter().for_each(|layer| self.note_changed_layer(*disk, *layer));
        }
    }

    /// The same for one disk and layer.
    pub(in crate::vdisk) fn note_changed_layer(&self, disk: FileId, layer: FileId) {
        self.merged.borrow_mut().entry(disk.addr).or_default().insert(layer.addr);
    }
}

impl Exclusion {
    /// The inodes under whose locks the readers' chains are cached.
    pub fn chain_owners(&self, readers: &Readers) -> Vec<FileId> {
        [&readers.disks[..], &self.tops].concat()
    }
}
