//! Blocks that an incomplete layer lacks: who waits for them, and those that have just arrived.
//! `vdisk::source` fetches them.
//!
//! Invariants (R33):
//! - An absent block is never taken for zeroes. Whatever needs its bytes gets them from a fetched
//!   piece, or fails with `Absent`.
//! - No task waits for a source under a guard: it fails, waits in `with_source`, and restarts.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, VecDeque};
use std::pin::pin;
use std::time::Duration;

use futures_util::future::select;
use lunfs_format::ranges_of;
use lunfs_rules::limits::PIECE;
use tokio::sync::Notify;

use super::Chains;
use super::lookup::Chain;
use crate::env::{Bytes, Instant};
use crate::error::{Error, Kind, Result};
use crate::inode::map::{BLOCK_SIZE, EXTENT};
use crate::types::FileId;

const _: () = assert!(PIECE == 4 * EXTENT);
/// Fetched pieces in memory, of all disks.
const PIECES_MAX: usize = 128;
/// A task that waits restarts after this time, since another host may have stored its blocks.
const RENEWAL: Duration = Duration::from_secs(1);
/// A piece is no longer wanted if no task has missed it for this long.
const WANTED_FOR: Duration = Duration::from_secs(3);

/// Why a disk needs its source, from least to most.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Demand {
    /// A task has missed a piece.
    Miss,
    /// Its layer is on this host's orphan list.
    Listed,
    /// This host has begun to write it.
    Used,
    /// An administrator wants it filled.
    Requested,
}

/// The state of this host's incomplete layers.
#[derive(Default)]
pub(crate) struct Absences {
    /// A task fetches pieces.
    pub is_served: Cell<bool>,
    pub demands: RefCell<BTreeMap<FileId, Demand>>,
    /// Notified for a new demand or wanted piece.
    pub demanded: Notify,
    /// By layer and piece: when it was first and last missed.
    wanted: RefCell<BTreeMap<(FileId, u64), [Instant; 2]>>,
    /// Oldest first. Bytes beyond the end of one are zeroes.
    pieces: RefCell<VecDeque<((FileId, u64), Bytes)>>,
    arrivals: Cell<u64>,
    arrived: Notify,
}

impl Absences {
    pub fn demand(&self, disk: FileId, demand: Demand) {
        let mut demands = self.demands.borrow_mut();
        let known = demands.entry(disk).or_insert(demand);
        *known = demand.max(*known);
        self.demanded.notify_waiters();
    }

    /// The pieces of a layer that tasks wait for, each with the start of that wait, oldest first.
    pub fn wanted(&self, layer: FileId, now: Instant) -> Vec<(Instant, u64)> {
        let mut wanted = self.wanted.borrow_mut();
        wanted.retain(|_, [_, last]| now.since(*last) < WANTED_FOR);
        let of_layer = wanted.range((layer, 0)..=(layer, u64::MAX));
        let mut all: Vec<_> = of_layer.map(|((_, piece), [first, _])| (*first, *piece)).collect();
        all.sort_unstable();
        all
    }

    pub fn piece(&self, key: (FileId, u64)) -> Option<Bytes> {
        self.pieces.borrow().iter().rfind(|(other, _)| *other == key).map(|(_, it)| it.clone())
    }

    /// Keeps a fetched piece for a while. Returns whether a task waits for it.
    pub fn supply(&self, key: (FileId, u64), bytes: Bytes) -> bool {
        let mut pieces = self.pieces.borrow_mut();
        if pieces.len() >= PIECES_MAX {
            pieces.pop_front();
        }
        pieces.push_back((key, bytes));
        let is_wanted = self.wanted.borrow_mut().remove(&key).is_some();
        if is_wanted {
            self.wake();
        }
        is_wanted
    }

    /// Drops the pieces of a layer, or some of them.
    pub fn forget(&self, layer: FileId, is_gone: impl Fn(u64) -> bool) {
        let stays = |(of, piece): &(FileId, u64)| *of != layer || !is_gone(*piece);
        self.pieces.borrow_mut().retain(|(key, _)| stays(key));
        self.wanted.borrow_mut().retain(|key, _| stays(key));
        self.wake();
    }

    fn wake(&self) {
        self.arrivals.set(self.arrivals.get() + 1);
        self.arrived.notify_waiters();
    }
}

impl Chains {
    /// Runs an operation, and restarts it until the blocks that it needs have arrived.
    pub(crate) async fn with_source<T>(
        &self,
        mut operation: impl AsyncFnMut() -> Result<T>,
    ) -> Result<T> {
        loop {
            let arrivals = self.absences.arrivals.get();
            match operation().await {
                Err(e) if e.kind == Kind::Absent => {
                    Box::pin(self.wait_for_pieces(arrivals)).await?;
                }
                done => return done,
            }
        }
    }

    async fn wait_for_pieces(&self, seen: u64) -> Result<()> {
        if !self.absences.is_served.get() {
            return Err(Error::new(Kind::Io, "the data is at a source, which only a mount reads"));
        }
        let (arrived, renewal) = (self.absences.arrived.notified(), self.device.sleep(RENEWAL));
        if self.absences.arrivals.get() == seen {
            self.lifecycle.interruptibly(true, select(pin!(arrived), pin!(renewal))).await?;
        }
        Ok(())
    }

    /// Copies the `absent` blocks of an extent into `out`, which holds zeroes from the disk offset
    /// `at` on. Fails with `Absent`, and asks for them, unless they were just fetched.
    pub(crate) fn copy_absent(
        &self,
        chain: &Chain,
        index: u64,
        absent: u64,
        at: u64,
        out: &mut [u8],
    ) -> Result<()> {
        if absent == 0 {
            return Ok(());
        }
        let (base, incomplete) = chain.incomplete().expect("only such a layer lacks blocks");
        let key = (base.id, index * EXTENT / PIECE);
        let Some(bytes) = self.absences.piece(key) else {
            let now = self.device.now();
            self.absences.wanted.borrow_mut().entry(key).or_insert([now; 2])[1] = now;
            self.absences.demand(incomplete.disk, Demand::Miss);
            return Err(Kind::Absent.into());
        };
        let start = key.1 * PIECE;
        let end = (at + out.len() as u64).min(base.limit).min(start + bytes.len() as u64);
        for blocks in ranges_of(absent) {
            let [from, to] = [blocks.start, blocks.end].map(|it| index * EXTENT + it * BLOCK_SIZE);
            let (from, to) = (from.max(at), to.min(end));
            if from < to {
                let part = &bytes[(from - start) as usize..(to - start) as usize];
                out[(from - at) as usize..][..part.len()].copy_from_slice(part);
            }
        }
        Ok(())
    }
}
