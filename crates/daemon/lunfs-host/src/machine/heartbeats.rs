//! Read-only, lockless access to the heartbeat region, for processes that have not joined.

use std::io;
use std::sync::Arc;

use lunfs_format::{
    BLOCK, Heartbeat, HeartbeatState, SECTOR, SUPERBLOCK_COPIES, SlotNo, Superblock,
};
use lunfs_sys::{HostError, Result};

use crate::lun::Source;

/// Slots read at once.
const BATCH_SLOTS: usize = 64;

/// The heartbeats on an open source.
#[derive(Clone)]
pub(crate) struct Heartbeats {
    source: Arc<Source>,
    superblock: Superblock,
}

impl Heartbeats {
    /// Returns `None` if the source has no readable superblock.
    pub fn of(source: &Arc<Source>) -> Option<Heartbeats> {
        Heartbeats::try_of(source).ok().flatten()
    }

    /// Returns `None` only if the source has no valid superblock.
    pub fn try_of(source: &Arc<Source>) -> Result<Option<Heartbeats>> {
        let found = match find_superblock(|at| source.read_blocking(at, BLOCK)) {
            // It is too small for a volume.
            Err(e) if e.kind() == io::ErrorKind::UnexpectedEof => None,
            found => found.map_err(|e| {
                let path = source.path().display();
                HostError::io(format!("cannot read the superblock of {path}"), e)
            })?,
        };
        Ok(found.map(|superblock| Heartbeats { source: Arc::clone(source), superblock }))
    }

    pub fn source(&self) -> &Arc<Source> {
        &self.source
    }

    pub fn superblock(&self) -> &Superblock {
        &self.superblock
    }

    /// Reads one slot; `None` if it is unreadable or corrupt.
    pub fn read(&self, slot: SlotNo) -> Option<Heartbeat> {
        self.try_read(slot).ok().flatten()
    }

    /// Reads one slot; `None` if it is missing or corrupt.
    pub fn try_read(&self, slot: SlotNo) -> io::Result<Option<Heartbeat>> {
        let geometry = self.superblock.geometry();
        if slot.0 >= geometry.slot_count {
            return Ok(None);
        }
        let bytes = self.source.read_blocking(geometry.slot_offset(slot), SECTOR)?;
        Ok(Heartbeat::decode(&bytes, self.superblock.volume, slot).ok())
    }

    /// Reads all slots, skipping unreadable ones.
    pub fn read_all(&self) -> Vec<Heartbeat> {
        self.read_first(self.superblock.slot_count)
    }

    fn read_first(&self, count: u32) -> Vec<Heartbeat> {
        let slots: Vec<SlotNo> = (0..count).map(SlotNo).collect();
        slots.chunks(BATCH_SLOTS).flat_map(|slots| self.read_batch(slots)).collect()
    }

    /// Reads consecutive slots.
    fn read_batch(&self, slots: &[SlotNo]) -> Vec<Heartbeat> {
        let geometry = self.superblock.geometry();
        let len = geometry.slot_len();
        let Ok(bytes) =
            self.source.read_blocking(geometry.slot_offset(slots[0]), len * slots.len())
        else {
            // Retry one by one, so that a bad block hides only one slot.
            return slots.iter().filter_map(|slot| self.read(*slot)).collect();
        };
        let sectors = slots.iter().zip(bytes.chunks_exact(len));
        let decode = |(slot, bytes): (&SlotNo, &[u8])| {
            Heartbeat::decode(&bytes[..SECTOR], self.superblock.volume, *slot).ok()
        };
        sectors.filter_map(decode).collect()
    }

    /// Reads all slots that were ever used, and one batch more. A joining host takes one of these:
    /// the first free slot, or a free one with a journal.
    pub fn read_used(&self) -> Vec<Heartbeat> {
        let mut heartbeats = self.read_all();
        let is_new = |heartbeat: &Heartbeat| {
            heartbeat.state == HeartbeatState::Free && heartbeat.journal.is_none()
        };
        let used =
            heartbeats.iter().rposition(|heartbeat| !is_new(heartbeat)).map_or(0, |last| last + 1);
        heartbeats.truncate(used + BATCH_SLOTS);
        heartbeats
    }

    /// The first of these slots that a host has written since `before` was read. Exit records do
    /// not count: the parent of an already dead daemon may write them.
    pub fn changed_since(&self, before: &[Heartbeat]) -> Option<Heartbeat> {
        let count = before.last().map_or(0, |last| last.slot.0 + 1);
        let previous = |now: &Heartbeat| before.iter().find(|heartbeat| heartbeat.slot == now.slot);
        let is_written = |now: &Heartbeat| {
            now.state != HeartbeatState::Dead && previous(now).is_some_and(|before| before != now)
        };
        self.read_first(count).into_iter().find(is_written)
    }
}

/// The first copy of the superblock that can be read, and is valid.
pub(crate) fn superblock(source: &Source) -> Option<Superblock> {
    find_superblock(|at| source.read_blocking(at, BLOCK)).ok()?
}

/// The first copy of the superblock that is valid. If there is none, an unreadable one is an error.
pub(crate) fn find_superblock(
    read: impl Fn(u64) -> io::Result<Vec<u8>>,
) -> io::Result<Option<Superblock>> {
    let mut result = Ok(None);
    for at in SUPERBLOCK_COPIES {
        match read(at.offset()).map(|bytes| Superblock::decode(&bytes, at)) {
            Ok(Ok(superblock)) => return Ok(Some(superblock)),
            Ok(Err(_invalid)) => {}
            Err(error) => result = Err(error),
        }
    }
    result
}

#[cfg(test)]
mod tests {
    use super::*;

    /// After two failed reads, `format` took a shared volume for none. If the array's self-test
    /// then failed too, it ended the reservation that kept the old volume's hosts from writing.
    #[test]
    fn an_unreadable_superblock_is_not_a_missing_one() {
        let failing_at = |bad: u64| {
            find_superblock(|at| match at == bad {
                true => Err(rustix::io::Errno::IO.into()),
                false => Ok(vec![0; BLOCK]),
            })
        };
        assert!(SUPERBLOCK_COPIES.iter().all(|copy| failing_at(copy.offset()).is_err()));
        assert!(failing_at(u64::MAX).unwrap().is_none());
    }
}
