//! The snapshots whose checksums vouch for the data that a later one has inherited.
//!
//! The checksum of an extent cannot pass on after a write has changed a part of it, although the
//! rest of its data does. That rest is verified in the nearest ancestor that has a checksum.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, OnceLock};

use anyhow::Result;
use lunfs_api::ErrorKind;
use lunfs_client::disk::Disk;
use lunfs_client::failure::refused;
use lunfs_sys::locked;

use super::Scrub;
use super::patches::unless_lost;
use super::store::{Snapshot, Store, ancestors_among, each_disk};
use super::sums::{BLANK, Changed, Sums};
use super::verify::{Base, changes, reading};
use crate::reader::Reader;

/// The ancestors of a version. Each is opened when it is first needed.
pub(super) struct Ancestors {
    store: Store,
    /// Farthest first.
    unopened: Mutex<Vec<Snapshot>>,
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
    fn new(Base { reader, sums }: Base, changed: &Changed, own: &Sums) -> Arc<Ancestor> {
        let heritage = |extent| match (changed.get(&extent), sums.known(extent)) {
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
        Ok(Ancestors { store, unopened: unopened.into(), open: Mutex::default() })
    }

    /// The checksums of the version, as far as the nearest ancestor tells them.
    pub fn derive(&self, reader: &Reader) -> Result<Option<Sums>> {
        let Some((base, changed)) = self.next(reader)? else { return Ok(None) };
        let own = base.sums.derive(&changed, reader.size());
        locked(&self.open).push(Ancestor::new(base, &changed, &own));
        Ok(Some(own))
    }

    fn next(&self, of: &Reader) -> Result<Option<(Base, Changed)>> {
        let mut unopened = locked(&self.unopened);
        while let Some(snapshot) = unopened.last() {
            let base = Base::open(&self.store, snapshot)?;
            let changed = base.as_ref().map(|base| changes(of, Some(base))).transpose()?;
            // Only now, so that no other thread passes over one that has failed.
            unopened.pop();
            if base.is_some() {
                return Ok(base.zip(changed));
            }
        }
        Ok(None)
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
            open.push(Ancestor::new(base, &changed, &locked(own)));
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
    let own = disk.history()?.inode;
    each_disk(&store.mount, |all| {
        let mut damaged = Vec::new();
        // A disk that cannot be listed must not stop the backups of all others.
        for other in all.into_iter().flatten().filter(|other| other.inode != own) {
            damaged.extend(unless_lost(store.load_damaged(&other))?.map(|_| other));
        }
        for original in ancestors_among(&damaged, disk, version)? {
            let Some(base) = Base::open(&store, &original)? else { continue };
            if !base.sums.derive(&changes(reader, Some(&base))?, version.size).damaged.is_empty() {
                let (clone, original) = (disk.shown(), original.shown());
                let why =
                    format!("{clone} shares data with {original}, which is damaged: mend that");
                return Err(refused(ErrorKind::Corrupt, why));
            }
        }
        Ok(())
    })
}
