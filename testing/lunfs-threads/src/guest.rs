//! The steps of a guest thread, as in `export/guest/direct.rs` of the host crate.

use std::ops::Range;
use std::sync::Arc;

use crate::env::Instant;
use crate::map_cache::MapCache;
use crate::storage::{Storage, addresses};
use crate::units::BLOCK_SIZE;

/// No lease ends.
pub const NOW: Instant = Instant(1);

/// A thread's view of the disk. Requests name blocks. One that needs the core is given up.
#[derive(Clone)]
pub struct Guest {
    pub(crate) cache: Arc<MapCache>,
    pub(crate) storage: Arc<Storage>,
}

fn bytes(blocks: &Range<u64>) -> Range<u64> {
    blocks.start * BLOCK_SIZE..blocks.end * BLOCK_SIZE
}

impl Guest {
    /// Returns whether the write is acknowledged.
    pub fn write(&self, blocks: Range<u64>, value: u8) -> bool {
        self.write_during(blocks, value, || ())
    }

    /// The same, with something that happens before the LUN executes the write.
    pub fn write_during(&self, blocks: Range<u64>, value: u8, meanwhile: impl FnOnce()) -> bool {
        let begin = |block| self.storage.state().begin_write(block, value);
        let numbers = Vec::from_iter(blocks.clone().map(begin));
        let Some(mut write) = self.cache.begin(bytes(&blocks), true, NOW) else { return false };
        let data = vec![value; numbers.len() * BLOCK_SIZE as usize];
        if write.needs_entry() && !write.log_copy(&data) {
            return false;
        }
        meanwhile();
        for address in addresses(&write.segments) {
            self.storage.change(|state| state.write_lun(address, value));
        }
        let is_complete = write.complete();
        if is_complete {
            self.storage.change(|state| numbers.into_iter().for_each(|it| state.acknowledge(it)));
        }
        is_complete
    }

    /// Reads a block, and asserts that it has no outdated value.
    pub fn read(&self, block: u64) -> Option<u8> {
        let begun = self.storage.state().tick();
        let read = self.cache.begin(bytes(&(block..block + 1)), false, NOW)?;
        let value = self.storage.change(|state| state.read_lun(addresses(&read.segments)[0]));
        assert!(self.storage.state().may_hold(block, value, begun), "a read finds {value}");
        Some(value)
    }

    /// Whether its flush would bypass the core.
    pub fn is_clean(&self) -> bool {
        self.cache.is_clean(NOW)
    }

    /// The value of a block after a power failure, which takes the redo log along.
    pub fn durable(&self, block: u64) -> u8 {
        let state = self.storage.state();
        state.read_by(&state.committed, block)
    }

    /// Asserts from now on that a block keeps the value that a flush has left in it.
    pub fn expect_to_stay(&self, block: u64, value: u8) {
        self.storage.change(|state| {
            let number = state.begin_write(block, value);
            state.acknowledge(number);
        });
    }
}
