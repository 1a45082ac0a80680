//! Writes this host's journal: commits records, checkpoints, and advances the tail.
//!
//! ```text
//!  transactions --finish--> running transaction --close--> record in flight --durable--> dirty
//!                                                                                         |
//!             tail advances <--- flush <--- checkpoint writes <-- checkpoint or release --+
//! ```
//!
//! Invariants:
//! - R9: a block is checkpointed only after its record and all earlier ones are durable. The tail
//!   advances only after the checkpoint writes and a flush.
//! - R44: several records may be in flight. Each counts as durable only after all earlier ones, and
//!   its head names the last that was durable when it was closed.
//! - A record with a new inode is written after that inode's lock is durable.
//! - Images are taken when the running transaction closes; it contains only whole transactions.
//! - Checkpoints are serialised, so an older image never overwrites a newer one. A freed block is
//!   reused only when no checkpoint write is in flight.

mod data_commit;
mod new_locks;
mod record;

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::rc::Rc;

use futures_util::future::join_all;
use lunfs_format::{Block, BlockNo, Holder, JournalHeader, Version, VolumeId};
use tokio::sync::{Mutex, MutexGuard, Notify};

use self::data_commit::NeededRecords;
use self::new_locks::NewLocks;
use super::allocate::Freed;
use crate::board::Board;
use crate::device::{Device, Service};
use crate::error::Result;

/// Images that one record holds at most.
const RECORD_IMAGES_MAX: usize = 256;
/// Records in flight.
pub const RECORDS_MAX: usize = 4;
/// Maximum checkpoint writes in flight.
const CHECKPOINT_BATCH: usize = 32;

/// A freed metadata block whose earlier images must not be replayed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Revoked(pub BlockNo);

/// The finished transactions that will form the next record.
#[derive(Default)]
struct RunningTransaction {
    /// Blocks with the generation of the lock that covers each.
    blocks: BTreeMap<BlockNo, (BlockNo, Version)>,
    revokes: BTreeSet<BlockNo>,
    freed: Vec<Freed>,
}

impl RunningTransaction {
    fn is_empty(&self) -> bool {
        self.blocks.is_empty() && self.revokes.is_empty() && self.freed.is_empty()
    }
}

/// A committed image that is not checkpointed yet.
struct Dirty {
    image: Rc<Block>,
    lock: BlockNo,
}

/// Where a record begins.
#[derive(Clone, Copy)]
struct RecordStart {
    sequence: u64,
    position: u64,
    /// The chained checksum of the record before it.
    previous: u64,
}

/// A closed record that does not count as durable yet.
struct RecordInFlight {
    /// The blocks that have an image in it.
    blocks: BTreeSet<BlockNo>,
    len: u64,
    successor: RecordStart,
}

/// The exclusive right to close the next record.
pub struct CommitTurn<'j> {
    _guard: MutexGuard<'j, ()>,
}

struct Ring {
    /// The first record that is not durable.
    end: RecordStart,
    used: u64,
    header_version: u64,
}

/// The journal of this host.
pub struct Journal {
    volume: VolumeId,
    owner: Holder,
    headers: [BlockNo; 2],
    ring_start: BlockNo,
    ring_blocks: u64,
    running: RefCell<RunningTransaction>,
    admitted: Cell<u64>,
    /// Oldest first.
    in_flight: RefCell<VecDeque<RecordInFlight>>,
    closing: Mutex<()>,
    ring: RefCell<Ring>,
    dirty: RefCell<BTreeMap<BlockNo, Dirty>>,
    /// Sequence number of the last closed record; the running transaction has the next.
    closed: Cell<u64>,
    durable: Cell<u64>,
    wanted: Cell<u64>,
    needed: NeededRecords,
    starved: Cell<bool>,
    checkpointing: Mutex<()>,
    /// Locks that await a checkpoint; one flush serves them all.
    to_checkpoint: RefCell<BTreeSet<BlockNo>>,
    /// Quarantined runs whose records are durable.
    freed: RefCell<Vec<Freed>>,
    has_freed: Notify,
    new_locks: NewLocks,
    /// Flushes begun at the last lock write that the next record must not overtake.
    lock_written: Cell<Option<u64>>,
    /// A transaction finished, or a commit was requested.
    work: Notify,
    /// A record became durable, or the tail moved.
    progress: Notify,
    board: Option<Rc<Board>>,
}

/// Journal space reserved for a transaction; returned on drop.
pub struct Admission {
    journal: Rc<Journal>,
    blocks: u64,
}

impl Admission {
    /// The number of images reserved.
    pub fn blocks(&self) -> u64 {
        self.blocks
    }
}

impl Drop for Admission {
    fn drop(&mut self) {
        self.journal.admitted.set(self.journal.admitted.get() - self.blocks);
        self.journal.progress.notify_waiters();
    }
}

impl Journal {
    /// Starts an empty journal in `group` for a new incarnation, and writes both header copies.
    /// Until then the header names an earlier incarnation, which also means "empty".
    pub async fn begin(
        device: &Device,
        volume: VolumeId,
        owner: Holder,
        group: BlockNo,
        group_blocks: u64,
        header_version: u64,
    ) -> Result<Journal> {
        use lunfs_format::{JOURNAL_HEADERS, JOURNAL_RING};
        let journal = Journal {
            volume,
            owner,
            headers: JOURNAL_HEADERS.map(|o| group.plus(o)),
            ring_start: group.plus(JOURNAL_RING),
            ring_blocks: group_blocks - JOURNAL_RING,
            running: RefCell::default(),
            admitted: Cell::new(0),
            in_flight: RefCell::default(),
            closing: Mutex::new(()),
            ring: RefCell::new(Ring {
                end: RecordStart { sequence: 1, position: 0, previous: 0 },
                used: 0,
                header_version,
            }),
            dirty: RefCell::default(),
            closed: Cell::new(0),
            durable: Cell::new(0),
            wanted: Cell::new(0),
            needed: NeededRecords::default(),
            starved: Cell::new(false),
            checkpointing: Mutex::new(()),
            to_checkpoint: RefCell::default(),
            freed: RefCell::default(),
            has_freed: Notify::new(),
            new_locks: NewLocks::default(),
            lock_written: Cell::new(None),
            work: Notify::new(),
            progress: Notify::new(),
            board: None,
        };
        journal.write_tail(device, 1, 0, 0).await?;
        // A crash before this leaves one copy from an earlier incarnation. With that, a single bad
        // block would hide that this one has begun.
        journal.write_tail(device, 1, 0, 0).await?;
        Ok(journal)
    }

    /// Has each checkpoint announce the groups that have changed.
    pub(crate) fn announcing_on(self, board: &Rc<Board>) -> Journal {
        Journal { board: Some(board.clone()), ..self }
    }

    /// Waits for space for `blocks` more images. A checkpoint needs no admission, so a waiting
    /// transaction cannot keep the journal from being emptied.
    pub async fn admit(self: &Rc<Self>, device: &Device, blocks: u64) -> Result<Admission> {
        loop {
            let progress = self.progress.notified();
            let (running, revokes) = {
                let running = self.running.borrow();
                (running.blocks.len() as u64, running.revokes.len() as u64)
            };
            let used = self.used_with_in_flight();
            // A head holds 62 entries. Budget one per 16, plus 8, because the revokes of unfinished
            // transactions are not known yet.
            let reserved = running + self.admitted.get() + blocks;
            let need = used + reserved + (reserved + revokes) / 16 + 8;
            if need <= self.ring_blocks || (used == 0 && running == 0 && self.admitted.get() == 0) {
                self.admitted.set(self.admitted.get() + blocks);
                return Ok(Admission { journal: self.clone(), blocks });
            }
            self.starved.set(true);
            self.wanted.set(self.wanted.get().max(self.last_sequence()));
            self.work.notify_one();
            either(progress, device.until_stopped()).await;
            device.wait_for_lease().await?;
        }
    }

    fn used_with_in_flight(&self) -> u64 {
        let in_flight: u64 = self.in_flight.borrow().iter().map(|record| record.len).sum();
        self.ring.borrow().used + in_flight
    }

    /// Adds a finished transaction to the running one. Never waits, so it cannot be split across
    /// records.
    pub fn add(
        &self,
        blocks: impl IntoIterator<Item = (BlockNo, BlockNo, Version)>,
        revokes: impl IntoIterator<Item = Revoked>,
        freed: impl IntoIterator<Item = Freed>,
    ) {
        let mut running = self.running.borrow_mut();
        for (at, lock, generation) in blocks {
            running.blocks.insert(at, (lock, generation));
        }
        for Revoked(at) in revokes {
            running.blocks.remove(&at);
            running.revokes.insert(at);
        }
        running.freed.extend(freed);
        drop(running);
        self.work.notify_one();
    }

    /// Sequence number of the record that includes the last finished transaction.
    pub fn last_sequence(&self) -> u64 {
        self.closed.get() + u64::from(!self.running.borrow().is_empty())
    }

    /// Whether record `sequence` is durable.
    pub fn is_durable(&self, sequence: u64) -> bool {
        self.durable.get() >= sequence
    }

    /// Waits until everything finished so far is durable.
    pub async fn commit(&self, device: &Device) -> Result<()> {
        self.commit_to(device, self.last_sequence()).await
    }

    /// Waits until record `sequence` is durable.
    pub async fn commit_to(&self, device: &Device, sequence: u64) -> Result<()> {
        assert!(sequence <= self.last_sequence(), "no transaction would complete this record");
        loop {
            let progress = self.progress.notified();
            if self.is_durable(sequence) {
                return Ok(());
            }
            self.wanted.set(self.wanted.get().max(sequence));
            self.work.notify_one();
            either(progress, device.until_stopped()).await;
            device.wait_for_lease().await?;
        }
    }

    /// Whether a task awaits a commit, or enough images have accumulated for one.
    pub fn needs_commit(&self) -> bool {
        self.wanted.get() > self.closed.get()
            || self.running.borrow().blocks.len() >= RECORD_IMAGES_MAX / 2
    }

    /// Whether the running transaction has any changes.
    pub fn has_running(&self) -> bool {
        !self.running.borrow().is_empty()
    }

    /// Whether a closed record is not durable yet.
    pub fn has_records_in_flight(&self) -> bool {
        !self.in_flight.borrow().is_empty()
    }

    /// Whether a checkpoint is due: over a third of the ring is used, or a task waits for space.
    pub fn needs_checkpoint(&self) -> bool {
        self.starved.get() || self.ring.borrow().used * 3 > self.ring_blocks
    }

    /// Whether the newest image of this block is checkpointed.
    pub fn is_checkpointed(&self, at: BlockNo) -> bool {
        let is_newer = self.running.borrow().blocks.contains_key(&at)
            || self.in_flight.borrow().iter().any(|record| record.blocks.contains(&at))
            || self.dirty.borrow().contains_key(&at);
        !is_newer
    }

    /// Whether everything is committed and checkpointed. A record in flight is in neither the
    /// running transaction nor the used part of the ring, so it is checked separately.
    pub fn is_empty(&self) -> bool {
        self.durable.get() == self.closed.get()
            && self.ring.borrow().used == 0
            && self.running.borrow().is_empty()
    }

    /// Orders the next record after a flush of the new inode lock that was just written.
    pub fn order_after_lock_write(&self, device: &Device) {
        self.lock_written.set(Some(device.flushes_begun()));
    }

    /// Waits for work.
    pub async fn wait_for_work(&self) {
        self.work.notified().await;
    }

    /// Waits until a durable record has freed space.
    pub async fn wait_for_freed(&self) {
        self.has_freed.notified().await;
    }

    /// Takes the runs that durable records have freed. Waits for a checkpoint in flight, which
    /// could otherwise overwrite a freed block after its reuse.
    pub async fn take_freed(&self) -> Vec<Freed> {
        let _guard = self.checkpointing.lock().await;
        self.freed.take()
    }

    /// Checkpoints the blocks under `locks` and flushes, so that the next holder can read them
    /// (R6). All transactions under these locks must be durable.
    pub async fn checkpoint_locks(&self, device: &Device, locks: &BTreeSet<BlockNo>) -> Result<()> {
        self.to_checkpoint.borrow_mut().extend(locks);
        let checkpointing = self.begin_checkpoint(device).await;
        let mut wanted = self.to_checkpoint.take();
        // Another task may have taken our locks from the set and then been cancelled.
        wanted.extend(locks);
        let set: Vec<(BlockNo, Rc<Block>)> = self
            .dirty
            .borrow()
            .iter()
            .filter(|(_, d)| wanted.contains(&d.lock))
            .map(|(at, d)| (*at, d.image.clone()))
            .collect();
        if !set.is_empty() {
            checkpointing.write_and_flush(&set).await?;
            self.mark_clean(&set);
        }
        Ok(())
    }

    async fn begin_checkpoint<'a>(&'a self, device: &'a Device) -> CheckpointGuard<'a> {
        CheckpointGuard { _guard: self.checkpointing.lock().await, device }
    }

    /// Marks checkpointed images clean, unless a newer image was committed meanwhile.
    fn mark_clean(&self, set: &[(BlockNo, Rc<Block>)]) {
        self.board.iter().for_each(|board| board.note_blocks(set.iter().map(|(at, _)| *at)));
        let mut dirty = self.dirty.borrow_mut();
        for (at, image) in set {
            if dirty.get(at).is_some_and(|d| Rc::ptr_eq(&d.image, image)) {
                dirty.remove(at);
            }
        }
    }

    /// Checkpoints all durable records, flushes, and advances the tail past them.
    pub async fn checkpoint(&self, device: &Device) -> Result<()> {
        let checkpointing = self.begin_checkpoint(device).await;
        let (RecordStart { sequence, position, previous }, used) = {
            let ring = self.ring.borrow();
            (ring.end, ring.used)
        };
        assert_eq!(sequence, self.durable.get() + 1, "every record in the ring is durable");
        self.starved.set(false);
        if used == 0 {
            assert!(self.dirty.borrow().is_empty(), "the tail never passes a dirty image (R9)");
            return Ok(());
        }
        let set: Vec<(BlockNo, Rc<Block>)> =
            self.dirty.borrow().iter().map(|(at, d)| (*at, d.image.clone())).collect();
        checkpointing.write_and_flush(&set).await?;
        self.mark_clean(&set);
        if let Some(board) = &self.board {
            // R39: after a crash before the new tail, the takeover announces these groups.
            board.announce().await?;
        }
        self.write_tail(device, sequence, position, previous).await?;
        // Reuse the space only after the new tail is durable: after a crash, replay would otherwise
        // start at overwritten records.
        self.ring.borrow_mut().used -= used;
        device.count(|c| c.checkpoints += 1);
        self.progress.notify_waiters();
        Ok(())
    }

    /// Writes the older header copy; the other stays valid if this write is torn.
    async fn write_tail(
        &self,
        device: &Device,
        sequence: u64,
        position: u64,
        previous: u64,
    ) -> Result<()> {
        assert!(position < self.ring_blocks, "replay refuses a tail beyond the ring");
        assert!(sequence <= self.durable.get() + 1, "the tail passes durable records only (R9)");
        let (at, image) = {
            let mut ring = self.ring.borrow_mut();
            ring.header_version += 1;
            let at = self.headers[usize::from(ring.header_version % 2 == 1)];
            let header = JournalHeader {
                slot: self.owner.slot,
                incarnation: self.owner.incarnation,
                version: Version { birth: 0, count: ring.header_version },
                tail_sequence: sequence,
                tail_position: position,
                previous,
            };
            (at, header.encode(self.volume, at))
        };
        device.write(at, image.to_vec(), true).await
    }
}

/// The exclusive right to checkpoint. The watchdog monitors it, because a hang here blocks every
/// lock release and the whole journal.
struct CheckpointGuard<'j> {
    _guard: MutexGuard<'j, ()>,
    device: &'j Device,
}

impl CheckpointGuard<'_> {
    /// Writes the images to their home locations and flushes. A crash before the flush completes
    /// may lose these writes, but the tail still precedes the records that redo them.
    async fn write_and_flush(&self, set: &[(BlockNo, Rc<Block>)]) -> Result<()> {
        for chunk in set.chunks(CHECKPOINT_BATCH) {
            // Restart the watchdog for each batch: a slow LUN is not a hung one.
            self.device.begin_work(Service::Place);
            let writes =
                chunk.iter().map(|(at, image)| self.device.write(*at, image.to_vec(), false));
            for result in join_all(writes).await {
                result?;
            }
        }
        self.device.begin_work(Service::Place);
        self.device.flush().await
    }
}

impl Drop for CheckpointGuard<'_> {
    fn drop(&mut self) {
        self.device.end_work(Service::Place);
    }
}

async fn either<A, B>(a: impl Future<Output = A>, b: impl Future<Output = B>) {
    futures_util::future::select(std::pin::pin!(a), std::pin::pin!(b)).await;
}

#[cfg(test)]
mod tests;
