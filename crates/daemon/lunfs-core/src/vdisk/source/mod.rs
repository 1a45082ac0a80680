//! Disks that are usable before their data has arrived (docs/reference/protocol.md#sources).
//!
//! | file | contents |
//! |---|---|
//! | `attach` | giving a new or an archived disk its source, and changing that |
//! | `plan` | which piece is fetched next; no I/O |
//! | `filler` | the task that fetches the pieces of one disk |
//! | `store` | adding pieces to the incomplete layer, and completing it |
//!
//! ```text
//!   disk --> top --> snapshots --> incomplete layer <-- filler <-- source
//! ```
//!
//! Invariants (R33):
//! - Guests write only the top, and the filler only the incomplete layer.
//! - That layer is the base of all versions of one disk, and of no other disk. It changes only
//!   under the guards of that disk and its top.
//! - It gains entries and loses none. Its mark passes only extents that have an entry, or that the
//!   source has reported as zeroes.
//! - The source is released only once no crash can bring the incomplete layer back.

mod attach;
mod filler;
mod plan;
mod store;

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::future::{Either, select};
use futures_util::stream::FuturesUnordered;
use lunfs_format::xattr::SOURCE_XATTR;
use lunfs_rules::limits::PIECE;
use tokio::sync::oneshot;

use self::filler::FillerState;
use super::Disks;
use super::space::Figures;
use crate::chain::absent::Demand;
use crate::chain::source::{SourceMode, SourceRecord};
use crate::env::Bytes;
use crate::error::{Error, Kind, Result};
use crate::file::attributes::read_value;
use crate::interrupt::Progress;
use crate::store::load::HeldTree;
use crate::types::{Boxed, FileId};

pub use self::attach::{DiskSource, NewSource};

/// A fetch fails after this time, and a release after that.
const FETCH_MAX: Duration = Duration::from_secs(300);
const RELEASE_MAX: Duration = Duration::from_secs(60);

/// The way to all sources.
pub trait Sources {
    /// The source with this description. Errors show in its answers.
    fn open(&self, description: &[u8]) -> Rc<dyn Source>;
    /// This host has begun to store the data of a disk.
    fn observe(&self, fill: RunningFill);
}

/// The data of one disk, outside the volume. Its futures may be dropped at any time.
pub trait Source {
    /// The piece at a multiple of `PIECE`.
    fn fetch(&self, at: u64) -> Boxed<'_, Result<Fetched>>;
    /// Waits until a piece may be fetched that no task needs yet.
    fn admit(&self) -> Boxed<'_, ()>;
    /// No disk needs it any more.
    fn release(&self) -> Boxed<'_, Result<()>>;
}

/// An answer of a source.
#[derive(Clone, Debug)]
pub struct Fetched {
    /// The source's identity after the read. It changes with its contents.
    pub identity: u64,
    /// Its size in bytes.
    pub size: u64,
    /// The piece.
    pub piece: Piece,
}

/// A piece of a source.
#[derive(Clone, Debug)]
pub enum Piece {
    /// All its bytes.
    Data(Bytes),
    /// It is zeroes, as is all up to this offset.
    Zeroes(u64),
}

impl Fetched {
    /// Checks the answer for the offset `at`. Returns its bytes, and the end of the pieces that it
    /// covers.
    fn checked(self, at: u64, identity: u64, size: u64) -> Result<(Bytes, u64)> {
        let len = PIECE.min(size - at);
        match self.piece {
            _ if (self.identity, self.size) != (identity, size) => {
                Err(Error::new(Kind::Io, "the source has changed, so its data is not used"))
            }
            Piece::Data(bytes) if bytes.len() as u64 == len => Ok((bytes, at / PIECE + 1)),
            Piece::Zeroes(end) if end >= size => Ok((Bytes::new(), size.div_ceil(PIECE))),
            Piece::Zeroes(end) if end >= at + len => Ok((Bytes::new(), end / PIECE)),
            _ => Err(Error::new(Kind::Io, "the source has sent a piece of another length")),
        }
    }
}

/// This host stores the data of a disk.
pub struct RunningFill {
    /// The disk.
    pub disk: FileId,
    /// That of its source.
    pub description: Vec<u8>,
    /// A cancellation pauses the work until `Disks::start_fill`.
    pub progress: Rc<Progress>,
    /// Whether the disk is complete. Otherwise it is paused or gone, or another host continues.
    pub ended: oneshot::Receiver<bool>,
}

/// A disk whose source this host reads.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SourceStatus {
    /// The disk.
    pub disk: FileId,
    /// That of its source.
    pub description: Vec<u8>,
    /// The bytes that this host has yet to store; `None` if it only reads.
    pub left: Option<u64>,
    /// An administrator has paused that.
    pub is_paused: bool,
    /// How long a request has waited for the source.
    pub waited: Duration,
    /// Why the work does not advance.
    pub fault: Option<String>,
    /// The last answer of the source had another identity or size.
    pub has_changed: bool,
}

/// The running fillers.
#[derive(Default)]
pub(super) struct Fillers {
    running: RefCell<BTreeMap<FileId, Rc<FillerState>>>,
    /// The sources of deleted disks.
    unused: RefCell<Vec<SourceRecord>>,
}

impl Disks {
    /// Fetches absent data as long as the future is polled, which must be until the mount ends.
    pub fn serve_sources(self: &Rc<Self>, sources: Rc<dyn Sources>) -> Boxed<'static, ()> {
        self.chains.absences.is_served.set(true);
        let disks = Rc::clone(self);
        Box::pin(async move {
            let mut tasks = FuturesUnordered::<Boxed<'_, ()>>::new();
            tasks.push(Box::pin(std::future::pending()));
            loop {
                let demanded = pin!(disks.chains.absences.demanded.notified());
                for (disk, state) in disks.new_fillers() {
                    tasks.push(Box::pin(disks.run_filler(disk, state, &*sources)));
                }
                for record in disks.fillers.unused.take() {
                    tasks.push(Box::pin(disks.release_source(record, &*sources)));
                }
                select(demanded, tasks.next()).await;
            }
        })
    }

    fn new_fillers(&self) -> Vec<(FileId, Rc<FillerState>)> {
        let (mut running, demands) =
            (self.fillers.running.borrow_mut(), self.chains.absences.demands.borrow());
        let may_start = !self.lifecycle.is_closing() && self.device.stop_reason().is_none();
        let new = demands.keys().filter(|disk| may_start && !running.contains_key(disk));
        let new: Vec<(FileId, Rc<FillerState>)> = new.map(|disk| (*disk, Rc::default())).collect();
        running.extend(new.iter().cloned());
        new
    }

    /// The disks whose sources this host reads, from memory.
    pub fn sources_in_use(&self) -> Vec<SourceStatus> {
        let running = self.fillers.running.borrow();
        running.iter().map(|(disk, state)| self.status_of(*disk, state)).collect()
    }

    /// Has a listed layer filled, if it is to be. Returns whether it stays listed.
    pub(super) async fn resume_fill(&self, disk: FileId) -> Result<bool> {
        let status = match self.disk_status(disk, Figures::OfLayers, &[SOURCE_XATTR]).await {
            Err(e) if e.kind == Kind::Stale => None,
            status => status?,
        };
        let value = status.and_then(|mut status| status.attributes.remove(0));
        let record = value.map(|value| SourceRecord::decode(disk, &value)).transpose()?;
        let is_due = record.is_some_and(|record| record.mode == SourceMode::Filling);
        if is_due {
            self.chains.absences.demand(disk, Demand::Listed);
        }
        Ok(is_due)
    }

    /// The caller holds the guard.
    pub(super) async fn held_record(&self, disk: FileId) -> Result<Option<SourceRecord>> {
        self.locks.assert_guarded(disk);
        let (store, inode) =
            (HeldTree { store: &self.store, id: disk }, self.inodes.current_ref(disk));
        let value = read_value(&store, &inode.xattrs, SOURCE_XATTR).await?;
        value.map(|value| SourceRecord::decode(disk, &value)).transpose()
    }

    pub(super) fn release_source_soon(&self, record: SourceRecord) {
        self.fillers.unused.borrow_mut().push(record);
        self.chains.absences.demanded.notify_waiters();
    }

    async fn release_source(&self, record: SourceRecord, sources: &dyn Sources) {
        let (Ok(operation), false) = (self.lifecycle.operation(), record.description.is_empty())
        else {
            return;
        };
        // First: a crash must not bring back a layer whose source is gone.
        let committed = self.store.journal().commit(&self.device).await;
        drop(operation);
        let Ok(source) = committed.map(|()| sources.open(&record.description)) else { return };
        if let Err(error) = self.within(RELEASE_MAX, source.release()).await {
            tracing::warn!(event = "source", %error, "a source that no disk needs is still kept");
        }
    }

    async fn within<T>(&self, limit: Duration, answer: Boxed<'_, Result<T>>) -> Result<T> {
        match select(answer, pin!(self.device.sleep(limit))).await {
            Either::Left((answer, _)) => answer,
            Either::Right(_) => Err(Error::new(Kind::Io, "the source does not answer")),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_answer_counts_only_for_whole_pieces_of_the_accepted_source() {
        let size = 3 * PIECE + 512;
        let data = |len| Piece::Data(vec![1; len as usize].into());
        for (at, identity, piece, end) in [
            (0, 7, data(PIECE), Some(1)),
            (0, 8, data(PIECE), None),
            (0, 7, data(512), None),
            (3, 7, data(512), Some(4)),
            (1, 7, Piece::Zeroes(2 * PIECE - 1), None),
            (1, 7, Piece::Zeroes(2 * PIECE), Some(2)),
            (1, 7, Piece::Zeroes(size - 1), Some(3)),
            (1, 7, Piece::Zeroes(size), Some(4)),
        ] {
            let checked = Fetched { identity, size, piece }.checked(at * PIECE, 7, size);
            assert_eq!(checked.ok().map(|(_, end)| end), end, "{at}");
        }
    }
}
