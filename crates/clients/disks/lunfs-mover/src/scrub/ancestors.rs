//! The snapshots whose checksums vouch for the data that a later one has inherited.
//!
//! The checksum of an extent cannot pass on after a write has changed a part of it, although the
//! rest of its data does. That rest is verified in the nearest ancestor that has a checksum.
//! For a clone, its originals follow the snapshots of its own disk.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, OnceLock};

use anyhow::Result;
use lunfs_api::ErrorKind;
use lunfs_client::disk::Disk;
use lunfs_client::failure::refused;
use lunfs_sys::locked;

use super::Scrub;
use super::originals::Among;
use super::patches::unless_lost;
use super::store::{Snapshot, Store};
use super::sums::{BLANK, Changed, Sums};
use super::verify::{Base, changes, reading};
use crate::reader::Reader;

/// The ancestors of a version. Each is opened when it is first needed.
pub(super) struct Ancestors {
    store: Store,
    /// Farthest first.
    unopened: Mutex<Vec<Snapshot>>,
    /// Those of other disks are searched only when they are needed.
    has_originals: AtomicBool,
    /// Nearest first.
    open: Mutex<Vec<Arc<Ancestor>>>,
}

/// What an ancestor says about the extents of the version that have no checksum.
struct Ancestor {
    /// `None`: it has nothing to verify.
    reader: Option<Reader>,
    /// For an extent that is missing here, the next ancestor is asked.
    extents: BTreeMap<u64, Heritage>,
}

enum Heritage {
    /// The version shares no data with it there.
    Nothing,
    /// Its checksum, and whether its data has that.
    Data(u64, OnceLock<bool>),
}

impl Ancestor {
    fn new(
        Base { reader, sums }: Base,
        changed: &Changed,
        own: &Sums,
        of: &Reader,
    ) -> Arc<Ancestor> {
        let is_original = reader.disk.path() != of.disk.path();
        let heritage = |extent| match (changed.get(&extent), sums.known(extent)) {
            // A relative may still share it.
            (Some(true), _) if is_original => None,
            (Some(true), _) | (_, Some(BLANK)) => Some((extent, Heritage::Nothing)),
            (_, sum) => Some((extent, Heritage::Data(sum?, OnceLock::new()))),
        };
        let extents = BTreeMap::from_iter(own.unknown().filter_map(heritage));
        let has_data = extents.values().any(|heritage| matches!(heritage, Heritage::Data(..)));
        Arc::new(Ancestor { reader: has_data.then_some(reader), extents })
    }
}

impl Ancestors {
    /// Those among the snapshots of `origin`.
    pub fn of(store: Store, origin: &Disk, reader: &Reader) -> Result<Ancestors> {
        let mut unopened = store.ancestors(origin, &reader.disk, &reader.version)?;
        unopened.reverse();
        Ok(Ancestors {
            store,
            unopened: unopened.into(),
            has_originals: false.into(),
            open: Mutex::default(),
        })
    }

    /// The checksums of the version, as far as the nearest ancestor tells them.
    pub fn derive(&self, reader: &Reader) -> Result<Option<Sums>> {
        let Some((base, changed)) = self.next(reader)? else { return Ok(None) };
        let own = base.sums.derive(&changed, reader.size());
        locked(&self.open).push(Ancestor::new(base, &changed, &own, reader));
        Ok(Some(own))
    }

    fn next(&self, of: &Reader) -> Result<Option<(Base, Changed)>> {
        let mut unopened = locked(&self.unopened);
        loop {
            if unopened.is_empty() && !self.has_originals.load(Ordering::Relaxed) {
                unopened.extend(self.store.originals(&of.disk, &of.version)?.into_iter().rev());
                self.has_originals.store(true, Ordering::Relaxed);
            }
            let Some(snapshot) = unopened.last() else { return Ok(None) };
            let base = Base::open(&self.store, snapshot)?;
            let changed = base.as_ref().map(|base| changes(of, Some(base))).transpose()?;
            // Only now, so that no other thread passes over one that has failed.
            unopened.pop();
            if base.is_some() {
                return Ok(base.zip(changed));
            }
        }
    }

    /// The extents that only the nearest open ancestor can verify.
    pub fn inherited(&self) -> Vec<u64> {
        let open = locked(&self.open);
        let all = open.iter().take(1).flat_map(|nearest| &nearest.extents);
        let shared = all.filter(|(_, heritage)| matches!(heritage, Heritage::Data(..)));
        shared.map(|(extent, _)| *extent).collect()
    }

    /// Whether no ancestor shows damage in an extent that has no checksum in `own`.
    pub fn are_sound(&self, extent: u64, of: &Reader, own: &Mutex<Sums>) -> Result<bool> {
        let mut open = locked(&self.open);
        let ancestor = loop {
            if let Some(found) = open.iter().find(|next| next.extents.contains_key(&extent)) {
                break Arc::clone(found);
            }
            let Some((base, changed)) = self.next(of)? else { return Ok(true) };
            open.push(Ancestor::new(base, &changed, &locked(own), of));
        };
        drop(open);
        let (Heritage::Data(sum, is_sound), Some(reader)) =
            (&ancestor.extents[&extent], &ancestor.reader)
        else {
            return Ok(true);
        };
        if let Some(is_sound) = is_sound.get() {
            return Ok(*is_sound);
        }
        let found = reading(reader, extent)?;
        Ok(*is_sound.get_or_init(|| found == *sum))
    }
}

/// Fails if a clone shares data with a snapshot of its original that has a finding there. Only a
/// volume with findings is searched.
pub(super) fn ensure_sound_originals(reader: &Reader) -> Result<()> {
    let Reader { disk, version, .. } = reader;
    let scrub = Store::open(&disk.mount)?.map(Scrub::of).transpose()?;
    let is_due = |scrub: &Scrub| scrub.summary.damaged_ranges > 0 && reader.inode().is_some();
    let Some(Scrub { store, .. }) = scrub.filter(is_due) else { return Ok(()) };
    let is_damaged =
        |store: &Store, other: &Snapshot| Ok(unless_lost(store.load_damaged(other))?.is_some());
    for original in store.originals_where(disk, version, Among::All, is_damaged)? {
        let Some(base) = Base::open(&store, &original)? else { continue };
        if !base.sums.derive(&changes(reader, Some(&base))?, version.size).damaged.is_empty() {
            let (clone, original) = (disk.shown(), original.shown());
            let why = format!("{clone} shares data with {original}, which is damaged: mend that");
            return Err(refused(ErrorKind::Corrupt, why));
        }
    }
    Ok(())
}
