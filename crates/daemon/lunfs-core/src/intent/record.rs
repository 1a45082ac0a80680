//! Writes this host's intent record, and reads those of all hosts.
//!
//! A write in doubt may land at any time. It keeps its copy to itself until then, and has a lower
//! sequence number than its successors in the other copies, so it can hide none of them.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::future::{Either, select, try_join_all};
use futures_util::stream::FuturesUnordered;
use lunfs_format::{
    Holder, INTENT_COPIES, INTENT_SECTORS, Incarnation, IntentRecord, Mark, POSITIONS, Position,
    ReservationKey, SlotNo, Superblock,
};
use tokio::sync::oneshot;

use super::doubt::Subject;
use super::rules::{Entry, OPENING};
use super::{Intents, Reach, Request};
use crate::env::{Env, Instant, IoError};
use crate::reservation::Generation;

/// After this time without an answer, the record is also written to another copy.
const REPEAT_AFTER: Duration = Duration::from_millis(500);
/// The limit of `Lun::read_back`.
const READ_MAX: usize = 64 * 1024;

type Written = oneshot::Receiver<Result<(), IoError>>;

/// What a record says.
#[derive(Clone, Default, PartialEq, Eq)]
pub(super) struct Contents {
    pub sectors: BTreeSet<u64>,
    /// For each slot among them, the first incarnation that none of our changes can meet.
    pub exempt: BTreeMap<SlotNo, Incarnation>,
    pub mark: Option<Mark>,
}

impl Contents {
    pub fn add(&mut self, at: u64, reach: Reach) {
        self.sectors.insert(at);
        if let Some(Holder { slot, incarnation }) = reach.first_exempt {
            let first = self.exempt.entry(slot).or_insert(incarnation);
            *first = incarnation.max(*first);
        }
    }

    /// Whether it keeps all other hosts from the change of this request.
    pub fn announces(&self, request: &Request) -> bool {
        let covers = |host: Holder| self.exempt.get(&host.slot) >= Some(&host.incarnation);
        self.sectors.contains(&request.change.at) && request.reach.first_exempt.is_none_or(covers)
    }

    /// The sectors, and the exemptions that find room beside them and the mark.
    fn fields(&self) -> Vec<u64> {
        let exempt = self.exempt.iter().map(|(&slot, &incarnation)| Holder { slot, incarnation });
        let room = INTENT_SECTORS - 1 - self.sectors.len();
        let exemptions = exempt.filter_map(IntentRecord::exemption).take(room);
        self.sectors.iter().copied().chain(exemptions).collect()
    }
}

/// The state of our record.
#[derive(Default)]
pub(super) struct OwnRecord {
    /// The last sequence number that was used.
    sequence: Cell<u64>,
    next_copy: Cell<u32>,
    /// Copies with a write that may still land.
    busy_copies: RefCell<BTreeSet<u32>>,
    state: RefCell<State>,
    /// The registration under which an opening was last written.
    opened: Cell<Option<Generation>>,
    /// The opening on the LUN lacks our key, or may be damaged.
    lacks_opening: Cell<bool>,
    /// Openings with our own key that may still land.
    own_openings: Cell<u32>,
    /// Other hosts read our position as partial, whichever of our writes land.
    is_marked_partial: Cell<bool>,
    /// The number of positions that were read last.
    extent: Cell<u32>,
}

#[derive(Default)]
enum State {
    #[default]
    Unwritten,
    /// A write has failed, or has not completed.
    Unknown,
    /// Every copy from this sequence number on has these contents, and one is on the LUN.
    Published { generation: Generation, sequence: u64, contents: Contents },
}

impl OwnRecord {
    /// Whether the record need not be rewritten to say this.
    pub fn may_stay(&self, wanted: &Contents) -> bool {
        match &*self.state.borrow() {
            State::Unwritten => true,
            State::Unknown => false,
            State::Published { contents, .. } => contents == wanted,
        }
    }

    /// Whether the record says this, and no other host can be ignoring it (R21).
    pub fn is_published(&self, now: Generation, wanted: &Contents) -> bool {
        matches!(&*self.state.borrow(), State::Published { generation, contents, .. }
            if *generation == now && contents == wanted)
    }

    pub fn is_marked_partial(&self) -> bool {
        self.is_marked_partial.get()
    }

    pub fn continue_after(&self, sequence: u64) {
        self.sequence.set(sequence.max(OPENING.1));
    }

    fn release_copy(&self, copy: u32) {
        let was_busy = self.busy_copies.borrow_mut().remove(&copy);
        assert_eq!(was_busy, copy != OPENING.0, "only openings share a copy");
    }

    fn take_copy(&self) -> Option<u32> {
        let mut busy = self.busy_copies.borrow_mut();
        // In turns, so that a damaged copy is soon rewritten.
        let mut copies = (0..INTENT_COPIES).map(|n| (self.next_copy.get() + n) % INTENT_COPIES);
        let free = copies.find(|copy| *copy != OPENING.0 && busy.insert(*copy));
        free.inspect(|copy| self.next_copy.set(copy + 1))
    }
}

/// All positions, for a process that has excluded all hosts. `None`: one cannot be read.
pub async fn read_all(env: &Env, sb: &Superblock) -> Option<Vec<Entry>> {
    let len = (INTENT_COPIES * sb.logical_block) as usize;
    let start = Position(0).offset(0, sb.logical_block);
    let bytes = env.lun.read(start, POSITIONS as usize * len).await.ok()?;
    let entries = (0..).map(Position).zip(bytes.chunks(len));
    Some(entries.map(|(at, bytes)| Entry::decode(bytes, sb.volume, at)).collect())
}

impl Intents {
    /// Writes our record.
    pub(super) async fn publish(
        self: &Rc<Self>,
        generation: Generation,
        contents: &Contents,
    ) -> Result<(), IoError> {
        let is_partial = matches!(contents.mark, Some(Mark::Member { is_partial: true, .. }));
        self.own.state.replace(State::Unknown);
        self.own.is_marked_partial.set(self.own.is_marked_partial() && is_partial);
        if self.own.opened.get() != Some(generation) || is_partial != self.own.is_marked_partial() {
            // Before the record, and unlike the last opening. If this host died with the record in
            // the array, and its key went again, nothing else would show that the key was back.
            self.write_opening(generation, self.spare_key()).await?;
            // That counts as the mark, for which no other copy may be left.
            if is_partial && self.own.own_openings.get() == 0 {
                self.own.is_marked_partial.set(true);
            }
        } else if self.own.lacks_opening.get() {
            // Equivalent mutation (ignore the error): the next record repairs it.
            self.write_opening(generation, self.registration.key()).await?;
        }
        // Equivalent mutation (before the statement above): an opening takes no sequence number.
        let sequence = self.own.sequence.get() + 1;
        self.write_over_any_path(|| self.write_record(generation, contents)).await?;
        // Equivalent mutation (before the statement above): independent.
        let contents = contents.clone();
        self.own.state.replace(State::Published { generation, sequence, contents });
        self.own.is_marked_partial.set(is_partial);
        Ok(())
    }

    pub(super) async fn write_opening(
        self: &Rc<Self>,
        generation: Generation,
        key: ReservationKey,
    ) -> Result<(), IoError> {
        let ((copy, sequence), mark) = (OPENING, Some(Mark::Opening));
        let start = || {
            // New for each attempt. One that lands late must not bring back the image for whose
            // late writes another host is waiting: that would hide a later registration.
            let sectors = vec![IntentRecord::nonce(self.env.rng.next())];
            let opening = IntentRecord { key, sequence, sectors, mark };
            self.write_copy(generation, copy, &opening).map(Some)
        };
        self.write_over_any_path(start).await?;
        self.own.opened.set(Some(generation));
        // Equivalent mutation (delete): further openings follow until the next read.
        self.own.lacks_opening.set(false);
        Ok(())
    }

    /// Calls `start` again if the path of its write does not answer, until one has succeeded.
    async fn write_over_any_path(
        &self,
        start: impl Fn() -> Result<Option<Written>, IoError>,
    ) -> Result<(), IoError> {
        let mut writes = FuturesUnordered::new();
        for _ in 0..INTENT_COPIES {
            writes.extend(start()?);
            // The read finds a path that answers, which the next write then takes.
            let find_path = || self.read(self.offset(0), self.geometry.logical_block as usize);
            let repeat = async {
                self.env.clock.sleep(REPEAT_AFTER).await;
                find_path().await
            };
            match select(writes.next(), pin!(repeat)).await {
                Either::Left((Some(Ok(Ok(()))), _)) => return Ok(()),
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
    pub(super) fn write_record(
        self: &Rc<Self>,
        generation: Generation,
        contents: &Contents,
    ) -> Result<Option<Written>, IoError> {
        let Some(copy) = self.own.take_copy() else { return Ok(None) };
        self.own.sequence.set(self.own.sequence.get() + 1);
        let (key, sequence) = (self.registration.key(), self.own.sequence.get());
        assert!(self.own.opened.get().is_some() && sequence > OPENING.1, "an opening comes first");
        let record =
            IntentRecord { key, sequence, sectors: contents.fields(), mark: contents.mark };
        self.write_copy(generation, copy, &record).map(Some)
    }

    fn write_copy(
        self: &Rc<Self>,
        generation: Generation,
        copy: u32,
        record: &IntentRecord,
    ) -> Result<Written, IoError> {
        let mut bytes = record.encode(self.volume, copy).to_vec();
        bytes.resize(self.geometry.logical_block as usize, 0);
        // No lease is needed: the position is ours for as long as our key is registered.
        let write = self.submit(generation, self.offset(copy), bytes, Instant::FAR);
        let (pending, write) = write.inspect_err(|_| self.own.release_copy(copy))?;
        // Equivalent mutation (key()` with true): the mark then waits for its record.
        let own_opening = u32::from(copy == OPENING.0 && record.key == self.registration.key());
        self.own.own_openings.set(self.own.own_openings.get() + own_opening);
        let (this, (reply, written)) = (self.clone(), oneshot::channel());
        self.spawn(async move {
            let result = write.await;
            let is_in_doubt = matches!(result, Err(IoError::InDoubt(_)));
            drop(reply.send(result));
            this.until_ended(pending, is_in_doubt.then_some(Subject::Record)).await;
            this.own.release_copy(copy);
            this.own.own_openings.set(this.own.own_openings.get() - own_opening);
        });
        Ok(written)
    }

    /// Reads the positions up to the first blank one. A host takes a position only after it has
    /// read a record at the one before, so a host behind the blank one will see our record.
    pub(super) async fn read_area(&self) -> Result<Vec<Entry>, IoError> {
        let len = (INTENT_COPIES * self.geometry.logical_block) as usize;
        let mut count = self.own.extent.get().max(2);
        // Terminates because `count` rises.
        loop {
            let (start, total) =
                (Position(0).offset(0, self.geometry.logical_block), count as usize * len);
            let reads = (0..total).step_by(READ_MAX);
            let reads =
                // Equivalent mutation (- with +): it reads further positions.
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
            // Equivalent mutation (* with +): it takes more reads.
            count = (2 * count).min(POSITIONS);
        }
    }

    /// Fails unless other hosts see what we have published.
    pub(super) fn ensure_own_record(&self, area: &[Entry]) -> Result<(), IoError> {
        let entry = area.get(self.position().0 as usize);
        let found = entry.and_then(|entry| entry.record.as_ref());
        let is_visible = matches!((found, &*self.own.state.borrow()),
            (Some(found), State::Published { sequence, .. })
                if found.key == self.registration.key() && found.sequence >= *sequence);
        if is_visible {
            self.own.lacks_opening.set(entry.and_then(Entry::only_writer).is_none());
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
        self.position().offset(copy, self.geometry.logical_block)
    }
}

fn unreadable(error: IoError) -> IoError {
    IoError::Failed(format!(
        "the intent records cannot be read: {error}; if that is a bad block, unmount everywhere \
         and run `lunfs check --repair`"
    ))
}
