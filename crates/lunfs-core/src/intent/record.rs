//! Writes this host's intent record, and reads those of all hosts.
//!
//! A write in doubt may land at any time. It keeps its copy to itself until then, and has a lower
//! sequence number than its successors in the other copies, so it can hide none of them.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::future::{Either, join_all, select, try_join_all};
use futures_util::stream::FuturesUnordered;
use lunfs_format::{INTENT_COPIES, IntentRecord, POSITIONS, Position, ReservationKey, Superblock};
use tokio::sync::oneshot;

use super::Intents;
use super::doubt::Subject;
use super::rules::Entry;
use crate::env::{Env, Instant, IoError};
use crate::reservation::Generation;
use crate::waits::waiting_for;

/// After this time without an answer, the record is also written to another copy.
const REPEAT_AFTER: Duration = Duration::from_millis(500);
/// The limit of `Lun::read_back`.
const READ_MAX: usize = 64 * 1024;

type Written = oneshot::Receiver<Result<(), IoError>>;

/// The state of our record.
#[derive(Default)]
pub(super) struct OwnRecord {
    /// The last sequence number that was used.
    sequence: Cell<u64>,
    next_copy: Cell<u32>,
    /// Copies with a write that may still land.
    busy_copies: RefCell<BTreeSet<u32>>,
    state: RefCell<State>,
    /// The number of positions that were read last.
    extent: Cell<u32>,
}

#[derive(Default)]
enum State {
    #[default]
    Unwritten,
    /// A write has failed, or has not completed.
    Unknown,
    /// Every copy from this sequence number on names these sectors, and one is on the LUN.
    Published { generation: Generation, sequence: u64, sectors: BTreeSet<u64> },
}

impl OwnRecord {
    /// Whether the record names no more than these sectors.
    pub fn may_stay(&self, wanted: &BTreeSet<u64>) -> bool {
        match &*self.state.borrow() {
            State::Unwritten => true,
            State::Unknown => false,
            State::Published { sectors, .. } => sectors == wanted,
        }
    }

    /// Whether the record names these sectors, and no other host can be ignoring it (R21).
    pub fn is_published(&self, now: Generation, wanted: &BTreeSet<u64>) -> bool {
        matches!(&*self.state.borrow(),
            State::Published { generation, sectors, .. } if *generation == now && sectors == wanted)
    }

    fn release_copy(&self, copy: u32) {
        self.busy_copies.borrow_mut().remove(&copy);
    }

    fn take_copy(&self) -> Option<u32> {
        let mut busy = self.busy_copies.borrow_mut();
        // In turns, so that a damaged copy is soon rewritten.
        let mut copies = (0..INTENT_COPIES).map(|n| (self.next_copy.get() + n) % INTENT_COPIES);
        copies.find(|copy| busy.insert(*copy)).inspect(|copy| self.next_copy.set(copy + 1))
    }
}

/// The keys of the records that name a sector, for a process that has excluded all hosts. Blocks
/// that cannot be read are left out: the repair that heals them must go on.
pub async fn busy_keys(env: &Env, sb: &Superblock) -> Vec<ReservationKey> {
    let len = (INTENT_COPIES * sb.logical_block) as usize;
    let read = async |position: Position| {
        let bytes = env.lun.read(position.offset(0, sb.logical_block), len).await.ok()?;
        let entry = Entry::decode(&bytes, sb.volume, position);
        entry.record.as_ref().filter(|_| entry.is_busy()).map(|record| record.key)
    };
    join_all((0..POSITIONS).map(Position).map(read)).await.into_iter().flatten().collect()
}

impl Intents {
    /// Waits out the late writes that the last record at our position announces, and returns
    /// whether there were any. Other hosts may remove our key meanwhile, since no slot names it.
    pub async fn sleep_for_position(&self) -> Result<bool, IoError> {
        let area = self.read_area().await?;
        let entry = area.get(self.position().0 as usize).cloned().unwrap_or_default();
        self.observe(area);
        if !entry.is_busy() {
            return Ok(false);
        }
        let (writer, others) = self.remove_writers_of((self.position(), &entry), true).await?;
        let others = others.map(|since| since + self.registration.late_writes());
        let Some(end) = self.registration.late_writes_end(writer).max(others) else {
            return Ok(false);
        };
        let _wait = waiting_for("the late writes of a host that died while it changed a lock");
        self.env.clock.sleep_until(end).await;
        Ok(true)
    }

    /// Continues the record at our position, once no write of its last host can land. No other
    /// host may have the position.
    pub async fn take_position(&self) -> Result<(), IoError> {
        let area = self.read_area().await?;
        let Some(entry) = area.get(self.position().0 as usize).cloned() else {
            return Err(IoError::Failed("the intent records were erased just now".into()));
        };
        self.observe(area);
        if entry.is_busy() {
            // Before our record replaces the one that keeps other hosts from its sectors.
            self.end_writes_of((self.position(), &entry), true).await?;
        }
        self.own.sequence.set(entry.sequence());
        self.own.state.replace(State::Unwritten);
        Ok(())
    }

    /// Writes a record that names `sectors`, again over another path if the first does not answer.
    pub(super) async fn publish(
        self: &Rc<Self>,
        generation: Generation,
        sectors: &BTreeSet<u64>,
    ) -> Result<(), IoError> {
        self.own.state.replace(State::Unknown);
        let sequence = self.own.sequence.get() + 1;
        let mut writes = FuturesUnordered::new();
        for _ in 0..INTENT_COPIES {
            writes.extend(self.write_record(generation, sectors)?);
            // The read finds a path that answers, which the next write then takes.
            let find_path = || self.read(self.offset(0), self.logical_block as usize);
            let repeat = async {
                self.env.clock.sleep(REPEAT_AFTER).await;
                find_path().await
            };
            match select(writes.next(), pin!(repeat)).await {
                Either::Left((Some(Ok(Ok(()))), _)) => {
                    let sectors = sectors.clone();
                    self.own.state.replace(State::Published { generation, sequence, sectors });
                    return Ok(());
                }
                Either::Left((Some(Ok(Err(IoError::InDoubt(_) | IoError::Failed(_)))), _)) => {
                    find_path().await?
                }
                Either::Left((Some(Ok(Err(e))), _)) => return Err(e),
                Either::Left((Some(Err(_)) | None, repeat)) => repeat.await?,
                Either::Right((read, _)) => read?,
            };
        }
        Err(IoError::Failed(format!(
            "the intent record at byte {} cannot be written",
            self.offset(0)
        )))
    }

    /// Starts a write. `None`: every copy has one that may still land.
    fn write_record(
        self: &Rc<Self>,
        generation: Generation,
        sectors: &BTreeSet<u64>,
    ) -> Result<Option<Written>, IoError> {
        let Some(copy) = self.own.take_copy() else { return Ok(None) };
        self.own.sequence.set(self.own.sequence.get() + 1);
        let (key, sequence) = (self.registration.key(), self.own.sequence.get());
        let record = IntentRecord { key, sequence, sectors: sectors.iter().copied().collect() };
        let mut bytes = record.encode(self.volume, copy).to_vec();
        bytes.resize(self.logical_block as usize, 0);
        // No lease is needed: the position is ours for as long as our key is registered.
        let write =
            self.registration.write_once(generation, (self.offset(copy), bytes), Instant::FAR);
        let (path, write) = write.inspect_err(|_| self.own.release_copy(copy))?;
        let (this, (reply, written)) = (self.clone(), oneshot::channel());
        self.spawn(async move {
            let result = write.await;
            let is_in_doubt = matches!(result, Err(IoError::InDoubt(_)));
            drop(reply.send(result));
            if is_in_doubt {
                this.until_ended(path, Subject::Record).await;
            }
            this.own.release_copy(copy);
        });
        Ok(Some(written))
    }

    /// Reads the positions up to the first blank one. A host takes a position only after it has
    /// read a record at the one before, so a host behind the blank one will see our record.
    pub async fn read_area(&self) -> Result<Vec<Entry>, IoError> {
        let len = (INTENT_COPIES * self.logical_block) as usize;
        let mut count = self.own.extent.get().max(2);
        // Terminates because `count` rises.
        loop {
            let (start, total) = (Position(0).offset(0, self.logical_block), count as usize * len);
            let reads = (0..total).step_by(READ_MAX);
            let reads =
                reads.map(|from| self.read(start + from as u64, READ_MAX.min(total - from)));
            let bytes = try_join_all(reads).await.map_err(unreadable)?.concat();
            let entries = (0..).map(Position).zip(bytes.chunks(len));
            let mut area: Vec<Entry> =
                entries.map(|(at, bytes)| Entry::decode(bytes, self.volume, at)).collect();
            let used = area.iter().rposition(|entry| !entry.is_blank()).map_or(0, |last| last + 1);
            if used < area.len() || count == POSITIONS {
                area.truncate(used + 1);
                self.own.extent.set(area.len() as u32);
                return Ok(area);
            }
            count = (2 * count).min(POSITIONS);
        }
    }

    /// Fails unless other hosts see what we have published.
    pub(super) fn ensure_own_record(&self, area: &[Entry]) -> Result<(), IoError> {
        let found = area.get(self.position().0 as usize).and_then(|entry| entry.record.as_ref());
        let is_visible = matches!((found, &*self.own.state.borrow()),
            (Some(found), State::Published { sequence, .. })
                if found.key == self.registration.key() && found.sequence >= *sequence);
        if is_visible {
            return Ok(());
        }
        self.own.state.replace(State::Unknown);
        Err(IoError::Failed(format!("the intent record at byte {} has changed", self.offset(0))))
    }

    /// A failed read leaves no doubt.
    pub(super) async fn read(&self, at: u64, len: usize) -> Result<Vec<u8>, IoError> {
        self.env.lun.read_back(at, len).await.map_err(|e| IoError::Failed(e.to_string()))
    }

    fn offset(&self, copy: u32) -> u64 {
        self.position().offset(copy, self.logical_block)
    }
}

fn unreadable(error: IoError) -> IoError {
    IoError::Failed(format!(
        "the intent records cannot be read: {error}; if that is a bad block, unmount everywhere \
         and run `lunfs check --repair`"
    ))
}
