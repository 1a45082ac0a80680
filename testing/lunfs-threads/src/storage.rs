//! What outlives the daemon: the LUN, the committed map and the redo log. A block holds one value.
//!
//! Each change is a point at which threads switch, and at which the daemon may die. So each is
//! followed by a replay, which must find all acknowledged writes.

use std::collections::BTreeMap;
use std::io;
use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

use lunfs_format::{BlockNo, MapEntry, MapRun};

use crate::log_buffer::LogFile;
use crate::log_buffer::layout::LogLayout;
use crate::map_cache::Segment;
use crate::units::BLOCK_SIZE;

/// The value of each block of the snapshot.
pub const OLD: u8 = 100;
/// The value of free space.
const FOREIGN: u8 = 200;
pub const EXTENTS: u64 = 2;
/// So small that a few writes reuse its segments.
pub const LAYOUT: LogLayout = LogLayout { segments: 2, data_len: 3 * BLOCK_SIZE };
pub const SEAL: u64 = 1 << 60;

/// The entries of the top layer.
pub type Map = [MapEntry; EXTENTS as usize];

/// A write of one block, in ticks.
struct Write {
    block: u64,
    value: u8,
    begun: u64,
    acknowledged: Option<u64>,
}

pub struct State {
    lun: BTreeMap<u64, u8>,
    pub committed: Map,
    log: Vec<u8>,
    /// The header's number of the first entry that is replayed.
    pub replayed_from: u64,
    writes: Vec<Write>,
    ticks: u64,
}

/// Its mutex is not shuttle's, so no thread switches within a change.
pub struct Storage(Mutex<State>);

/// The snapshot fills the first blocks of the LUN.
pub fn backing_run(index: u64) -> MapRun {
    MapRun { first: 0, len: 64, start: BlockNo(64 * index) }
}

/// The block of the LUN for each block of some segments.
pub fn addresses(segments: &[Segment]) -> Vec<u64> {
    let blocks = |&Segment { at, len }: &Segment| {
        let at = at.expect("the snapshot has no holes");
        at / BLOCK_SIZE..(at + len) / BLOCK_SIZE
    };
    segments.iter().flat_map(blocks).collect()
}

impl Default for Storage {
    fn default() -> Storage {
        let blocks = 0..64 * EXTENTS;
        Storage(Mutex::new(State {
            lun: blocks.map(|block| (block, OLD)).collect(),
            committed: Map::default(),
            log: vec![0; LAYOUT.file_len() as usize],
            replayed_from: 1,
            writes: Vec::new(),
            ticks: 0,
        }))
    }
}

impl Storage {
    /// Threads do not switch here.
    pub fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().expect("no thread has panicked")
    }

    /// Threads may switch before the change, and the daemon may die after it.
    pub fn change<T>(&self, change: impl FnOnce(&mut State) -> T) -> T {
        // Unlike a yield, this does not make the scheduler prefer other threads.
        shuttle::thread::sleep(Duration::ZERO);
        let mut state = self.state();
        let result = change(&mut state);
        for write in &state.writes {
            let found = state.read_after_replay(write.block);
            assert!(state.may_hold(write.block, found, u64::MAX), "R23: a crash leaves {found}");
        }
        result
    }
}

impl State {
    pub fn tick(&mut self) -> u64 {
        self.ticks += 1;
        self.ticks
    }

    pub fn read_lun(&self, address: u64) -> u8 {
        self.lun.get(&address).copied().unwrap_or(FOREIGN)
    }

    pub fn write_lun(&mut self, address: u64, value: u8) {
        assert!(address >= 64 * EXTENTS, "a snapshot never changes");
        self.lun.insert(address, value);
    }

    /// Another file gets the block.
    pub fn free(&mut self, address: u64) {
        self.lun.remove(&address);
    }

    pub fn read_by(&self, map: &Map, block: u64) -> u8 {
        let entry = &map[block as usize / 64];
        let own = entry.parts(entry.mask & 1 << (block % 64)).next();
        self.read_lun(own.map_or(block, |run| run.start.0))
    }

    fn read_after_replay(&self, block: u64) -> u8 {
        let published = LAYOUT.published(&self.log, SEAL);
        let valid = published.filter(|(sequence, _)| *sequence >= self.replayed_from);
        let values = valid.filter_map(|(sequence, descriptor)| {
            let entry = descriptor.expect("a published descriptor is whole");
            let offset = (block * BLOCK_SIZE).checked_sub(entry.at)?;
            (offset < entry.len).then(|| (sequence, self.log[(entry.data_at + offset) as usize]))
        });
        values.max().map_or(self.read_by(&self.committed, block), |(_, value)| value)
    }

    /// Notes a write that a guest has submitted. Returns its number.
    pub fn begin_write(&mut self, block: u64, value: u8) -> usize {
        let begun = self.tick();
        self.writes.push(Write { block, value, begun, acknowledged: None });
        self.writes.len() - 1
    }

    pub fn acknowledge(&mut self, number: usize) {
        self.writes[number].acknowledged = Some(self.tick());
    }

    /// Whether a read that has begun at this tick may find a value: no write that followed the one
    /// of that value was acknowledged by then.
    pub fn may_hold(&self, block: u64, value: u8, tick: u64) -> bool {
        let writes = || self.writes.iter().filter(|write| write.block == block);
        let done = writes().filter(|write| write.acknowledged.is_some_and(|at| at < tick));
        let Some(last_begun) = done.map(|write| write.begun).max() else {
            return value == OLD || writes().any(|write| write.value == value);
        };
        let mut current =
            writes().filter(|write| write.acknowledged.is_none_or(|at| at > last_begun));
        current.any(|write| write.value == value)
    }
}

impl LogFile for Storage {
    fn read(&self, _len_max: u64) -> io::Result<Vec<u8>> {
        Ok(self.state().log.clone())
    }

    fn write(&self, at: u64, bytes: &[u8]) -> io::Result<()> {
        self.fill(at, bytes);
        Ok(())
    }

    fn allocate(&self, _at: u64, _len: u64) -> io::Result<()> {
        Ok(())
    }

    fn fill(&self, at: u64, bytes: &[u8]) {
        self.change(|state| state.log[at as usize..][..bytes.len()].copy_from_slice(bytes));
    }

    fn copy(&self, at: u64, bytes: &mut [u8]) {
        bytes.copy_from_slice(&self.state().log[at as usize..][..bytes.len()]);
    }

    fn publish(&self, at: u64, word: u64) {
        self.fill(at, &word.to_le_bytes());
    }

    fn truncate(&self, len: u64) -> io::Result<()> {
        self.free(len, LAYOUT.file_len() - len)
    }

    fn free(&self, at: u64, len: u64) -> io::Result<()> {
        self.write(at, &vec![0; len as usize])
    }

    fn is_short_of_space(&self) -> io::Result<bool> {
        Ok(false)
    }
}
