//! The clients of a file's exports, in an attribute of the file: one listing for each daemon.
//!
//! A listing outlives its daemon, and collects what happens to the file from then on (R34). It is
//! on the LUN, so every host sees it, and it survives whatever removes or hides the redo log.
//!
//! Invariant: the attribute changes only under the file's write guard, and durably.

use lunfs_format::xattr::CLIENTS_XATTR;
use lunfs_format::{Holder, Incarnation, SlotNo};

use super::Files;
use super::attributes::{VALUE_MAX, read_value};
use crate::chain::effect::{Changes, Effect};
use crate::error::{Error, Kind, Result};
use crate::lock::table::WriteGuard;
use crate::store::load::HeldTree;
use crate::types::FileId;

/// The clients that one daemon serves from a file.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Listing {
    /// The daemon.
    pub host: Holder,
    /// Identifies its machine's boot, the LUN and the file.
    pub key: u64,
    /// The redo log names these clients too. Otherwise their writes were flushed instead.
    pub has_log: bool,
    /// One of their exports is not shared. Otherwise they expect other writers.
    pub is_exclusive: bool,
    /// A plain file: when it was written, all other machines noted their changes.
    pub sees_all_writers: bool,
    /// A process has left the log, and is listed only because it may have missed a failed flush.
    pub has_uninformed: bool,
    /// The flushes of the LUN that had failed on its machine before it started.
    pub failed_flushes: u64,
    /// Since it ended.
    pub changes: Changes,
    /// The ID and start time of each process.
    pub processes: Vec<[u64; 2]>,
}

impl Listing {
    fn fields(&self) -> impl Iterator<Item = u64> {
        let Listing { host, key, failed_flushes, changes, .. } = *self;
        let flags = u64::from(self.has_log)
            | u64::from(self.is_exclusive) << 1
            | u64::from(changes.is_written) << 2
            | u64::from(self.sees_all_writers) << 3
            | u64::from(self.has_uninformed) << 4;
        let (cut_to, count) = (changes.cut_to.unwrap_or(u64::MAX), self.processes.len() as u64);
        [host.slot.0.into(), host.incarnation.0, key, flags, cut_to, failed_flushes, count]
            .into_iter()
            .chain(self.processes.concat())
    }

    /// Takes one from the start of `fields`.
    fn take(fields: &mut &[u64]) -> Option<Listing> {
        let &[slot, incarnation, key, flags, cut_to, failed_flushes, count] =
            fields.split_off(..7)?.first_chunk()?;
        let processes = fields.split_off(..usize::try_from(count).ok()?.checked_mul(2)?)?;
        let (slot, cut_to) = (SlotNo(slot.try_into().ok()?), Some(cut_to));
        Some(Listing {
            host: Holder { slot, incarnation: Incarnation(incarnation) },
            key,
            has_log: flags & 1 != 0,
            is_exclusive: flags & 2 != 0,
            sees_all_writers: flags & 8 != 0,
            has_uninformed: flags & 16 != 0,
            failed_flushes,
            changes: Changes {
                is_written: flags & 4 != 0,
                cut_to: cut_to.filter(|it| *it < u64::MAX),
            },
            processes: processes.as_chunks().0.to_vec(),
        })
    }
}

fn encode(listings: &[Listing]) -> Vec<u8> {
    listings.iter().flat_map(Listing::fields).flat_map(u64::to_le_bytes).collect()
}

/// The little-endian numbers of an attribute.
pub(crate) fn numbers(value: &[u8]) -> Vec<u64> {
    value.as_chunks().0.iter().copied().map(u64::from_le_bytes).collect()
}

/// The complete listings at the start of a value. `setxattr` may have stored anything.
pub(crate) fn decode(value: &[u8]) -> Vec<Listing> {
    let mut fields = &numbers(value)[..];
    std::iter::from_fn(|| Listing::take(&mut fields)).collect()
}

impl Files {
    /// Oldest first. The caller holds the guard.
    pub(crate) async fn listings(&self, file: FileId) -> Result<Vec<Listing>> {
        let (store, inode) =
            (HeldTree { store: &self.store, id: file }, self.inodes.current_ref(file));
        Ok(decode(&read_value(&store, &inode.xattrs, CLIENTS_XATTR).await?.unwrap_or_default()))
    }

    /// The listings with an effect noted in those of dead daemons; `None` if that changes none. The
    /// caller holds the guards of the file's data.
    pub(crate) async fn listings_after(
        &self,
        file: FileId,
        effect: Effect,
    ) -> Result<Option<Vec<Listing>>> {
        let (mut listings, mut is_changed) = (self.listings(file).await?, false);
        if let Effect::Replay(host, changes) = effect
            && !listings.iter().any(|it| (it.host, it.changes) == (host, changes))
        {
            return Err(Error::new(Kind::Busy, "the file was changed during the replay"));
        }
        for listing in &mut listings {
            let mut changes = listing.changes.and(effect.changes_for(listing.host));
            changes.is_written &= listing.is_exclusive;
            if changes != listing.changes && !self.members.confirm_incarnation(listing.host).await?
            {
                (listing.changes, is_changed) = (changes, true);
            }
        }
        Ok(is_changed.then_some(listings))
    }

    /// Replaces the listings of a file, durably. That works on a full volume too.
    pub(crate) async fn store_listings(&self, guard: &WriteGuard, all: &[Listing]) -> Result<()> {
        let (file, value) = (guard.entry.file(), encode(all));
        if value.len() > VALUE_MAX {
            return Err(Error::new(Kind::Busy, "the file has too many clients"));
        }
        self.inodes.write_back(guard).await?;
        self.inodes.state(file).are_writes_noted.set(false);
        self.replace_xattr_held(file, CLIENTS_XATTR, (!all.is_empty()).then_some(&value)).await?;
        self.store.journal().commit(&self.device).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Hosts of several versions read it.
    #[test]
    fn a_listing_has_the_documented_fields_and_a_torn_one_is_ignored() {
        let listing = Listing {
            host: Holder { slot: SlotNo(3), incarnation: Incarnation(4) },
            key: 77,
            has_log: true,
            is_exclusive: false,
            sees_all_writers: true,
            has_uninformed: true,
            failed_flushes: 2,
            changes: Changes { is_written: true, cut_to: Some(512) },
            processes: vec![[10, 11]],
        };
        let all = [listing, Listing { is_exclusive: true, ..Listing::default() }];
        let value = encode(&all);
        assert_eq!(numbers(&value), [3, 4, 77, 29, 512, 2, 1, 10, 11, 0, 0, 0, 2, u64::MAX, 0, 0]);
        assert_eq!(decode(&value), all);
        assert_eq!(
            [&value[..71], &value[..127], &[0xff; 99]].map(|it| decode(it).len()),
            [0, 1, 0]
        );
    }
}
