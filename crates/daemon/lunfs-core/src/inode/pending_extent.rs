//! A changed map entry on its way into the journal.
//!
//! A flush epoch is the number of flushes that had begun when a write completed. The write is
//! durable once a flush with a higher number has ended; `flushed` is the highest such number.
//!
//! R10: a block's bit is logged only when its first write is durable. Writes continue during a
//! flush, so an entry may be logged in two parts: without its newest blocks, and later with them.

use lunfs_format::{BlockNo, MapEntry, MapRun};

use crate::store::allocate::Reservation;

/// A changed map entry whose data may not be durable yet.
pub struct PendingExtent {
    /// The new entry.
    pub entry: MapEntry,
    /// The space of its runs that no transaction has allocated yet.
    pub reserved: Vec<Reservation>,
    /// The blocks of the extent that lie in that space.
    pub reserved_mask: u64,
    /// Runs to free when the entry is logged.
    pub replaced: Vec<MapRun>,
    /// Superseded reservations. A concurrent read may still use them, so they are dropped only
    /// under the write guard.
    pub outgrown: Vec<Reservation>,
    /// The flush epoch of the last change.
    pub flush_epoch: u64,
    /// `None` unless all changes of that epoch are writes that only added blocks.
    pub newest: Option<NewestBlocks>,
}

/// The blocks that became valid in an extent's last flush epoch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NewestBlocks {
    pub mask: u64,
    /// The flush epoch of the pending changes before them, if there are any.
    pub earlier_epoch: Option<u64>,
}

/// How much of a pending extent may be logged without another flush.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Loggable {
    All,
    /// Everything from before the last flush began, which is the entry without these blocks.
    Without(u64),
    /// Nothing: all its changes came after the last flush began.
    Nothing,
    /// Earlier changes cannot be separated from those that need a flush.
    NeedsFlush,
}

impl PendingExtent {
    /// An entry that can only be logged as a whole.
    pub fn new(entry: MapEntry, flush_epoch: u64) -> PendingExtent {
        let (reserved, replaced, outgrown) = (Vec::new(), Vec::new(), Vec::new());
        let (reserved_mask, newest) = (0, None);
        PendingExtent { entry, reserved, reserved_mask, replaced, outgrown, flush_epoch, newest }
    }

    /// Gives blocks that have no run this reserved space, from block `first` on.
    pub fn add_space(&mut self, first: u64, space: Reservation) {
        let run = MapRun { first, len: space.len, start: space.start };
        self.entry.add_run(run);
        self.reserved_mask |= run.mask();
        self.reserved.push(space);
    }

    /// Gives up all runs. The caller has copied the valid blocks, and adds their new space.
    pub fn replace_runs(&mut self) {
        self.replaced.extend(self.entry.parts(!std::mem::take(&mut self.reserved_mask)));
        self.outgrown.append(&mut self.reserved);
        self.entry.runs.clear();
    }

    /// Takes an entry without new data, which frees these runs.
    pub fn reduce_to(&mut self, entry: MapEntry, freed: Vec<MapRun>) {
        assert!(freed.iter().all(|run| run.mask() & self.reserved_mask == 0), "they are logged");
        self.replaced.extend(freed);
        // R10: it may hide backing blocks only because its newest blocks cover them.
        (self.entry, self.newest) = (entry, None);
    }

    /// The first blocks of the runs that logging it allocates or frees.
    pub fn changed_runs(&self) -> impl Iterator<Item = BlockNo> {
        let reserved = self.reserved.iter().map(|space| space.start);
        reserved.chain(self.replaced.iter().map(|run| run.start))
    }

    /// Adds blocks that were written to its runs.
    pub fn add_blocks(&mut self, mask: u64, flush_epoch: u64) {
        let added = mask & !self.entry.mask;
        self.newest = match flush_epoch == self.flush_epoch {
            true => self.newest.map(|newest| NewestBlocks { mask: newest.mask | added, ..newest }),
            false => Some(NewestBlocks { mask: added, earlier_epoch: Some(self.flush_epoch) }),
        };
        self.entry.mask |= added;
        self.flush_epoch = flush_epoch;
    }

    pub fn loggable(&self, flushed: u64) -> Loggable {
        match self.newest {
            _ if self.flush_epoch < flushed => Loggable::All,
            Some(NewestBlocks { earlier_epoch: None, .. }) => Loggable::Nothing,
            Some(NewestBlocks { mask, earlier_epoch: Some(earlier) }) if earlier < flushed => {
                Loggable::Without(mask)
            }
            Some(_) | None => Loggable::NeedsFlush,
        }
    }

    /// The entry to log now, and what then stays pending.
    pub fn split(&self, flushed: u64) -> (MapEntry, Option<PendingExtent>) {
        match self.loggable(flushed) {
            Loggable::All => (self.entry.clone(), None),
            Loggable::Without(mask) => {
                let newest = Some(NewestBlocks { mask, earlier_epoch: None });
                let rest = PendingExtent::new(self.entry.clone(), self.flush_epoch);
                let entry = MapEntry { mask: self.entry.mask & !mask, ..self.entry.clone() };
                (entry, Some(PendingExtent { newest, ..rest }))
            }
            Loggable::Nothing | Loggable::NeedsFlush => panic!("R10: its data is not durable"),
        }
    }

    /// The change in the file's block count once this extent is logged.
    pub fn growth(&self) -> i64 {
        let reserved: u64 = self.reserved.iter().map(|space| space.len).sum();
        reserved as i64 - self.replaced.iter().map(|run| run.len as i64).sum::<i64>()
    }
}

#[cfg(test)]
mod tests {
    use super::Loggable::{All, NeedsFlush, Nothing, Without};
    use super::*;

    /// Block 0 is logged. Block 1 changed in epoch 1, by a write if `is_write`. Block 2 and the
    /// following ones were written in `epochs`.
    fn extent(is_write: bool, epochs: &[u64]) -> PendingExtent {
        let entry = MapEntry::with_run(BlockNo(5000), 64, 0b11);
        let newest = is_write.then_some(NewestBlocks { mask: 0b10, earlier_epoch: None });
        let mut extent = PendingExtent { newest, ..PendingExtent::new(entry, 1) };
        (2..).zip(epochs).for_each(|(block, epoch)| extent.add_blocks(1 | 1 << block, *epoch));
        extent
    }

    #[test]
    fn only_blocks_that_a_flush_covers_are_loggable() {
        for (is_write, epochs, by_flushed) in [
            (true, &[][..], [Nothing, All, All, All]),
            (false, &[], [NeedsFlush, All, All, All]),
            (true, &[1], [Nothing, All, All, All]),
            (false, &[1], [NeedsFlush, All, All, All]),
            (true, &[2, 2], [NeedsFlush, Without(0b1100), All, All]),
            (false, &[1, 2], [NeedsFlush, Without(0b1000), All, All]),
            (true, &[2, 3], [NeedsFlush, NeedsFlush, Without(0b1000), All]),
        ] {
            let extent = extent(is_write, epochs);
            assert_eq!([1, 2, 3, 4].map(|flushed| extent.loggable(flushed)), by_flushed);
        }
    }

    /// Without block 2, the entry would hide the backing block that it covers.
    #[test]
    fn a_trimmed_extent_is_not_split() {
        let mut extent = extent(true, &[2]);
        extent.reduce_to(MapEntry { zeroes: u64::MAX, ..extent.entry.clone() }, Vec::new());
        assert_eq!([2, 3].map(|flushed| extent.loggable(flushed)), [NeedsFlush, All]);
    }

    #[test]
    fn the_rest_of_a_split_extent_waits_for_the_next_flush() {
        let (entry, rest) = extent(true, &[2]).split(2);
        let rest = rest.expect("block 2 is not flushed");
        assert_eq!((entry.mask, rest.loggable(2)), (0b011, Nothing));
        assert_eq!(rest.split(3).0.mask, 0b111);
    }
}
