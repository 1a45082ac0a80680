//! Lends free blocks to a map cache, whose thread gives them to first writes.
//!
//! ```text
//!  free --refill--> in the pool --a write--> in a queued change --redeem--> in a pending extent
//!    ^---take_back-------'
//! ```
//!
//! Invariants:
//! - R12: a lent block is reserved until it is redeemed or taken back, so it has one owner.
//! - Nothing of a loan is on the LUN. After a crash its blocks are free, and the fence orders the
//!   late writes before their reuse.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;

use lunfs_format::BlockNo;
use tokio::sync::Mutex;

use super::{EXTENT_BLOCKS, Purpose, Reservation};
use crate::error::{Kind, Result};
use crate::map_cache::MapCache;
use crate::map_cache::pool::{Blocks, Shortfall};
use crate::store::Store;

/// The runs that one refill adds to a stock.
const RUNS_MAX: usize = 256;
/// On a nearly full volume, a stock has at most one block for this many pending extents.
const FULL_PART: usize = 16;

/// The blocks that a cache has borrowed. Dropping it frees them.
pub(crate) struct Loan {
    pub cache: Arc<MapCache>,
    /// By first block.
    lent: RefCell<BTreeMap<BlockNo, Reservation>>,
    refilling: Mutex<()>,
    /// The periodic write-backs in a row that have left its file out.
    pub postponed: Cell<u32>,
}

impl Loan {
    /// The reservation of blocks that the cache has taken from its pool.
    pub fn redeem(&self, start: BlockNo, len: u64) -> Reservation {
        let mut lent = self.lent.borrow_mut();
        let holder = lent.range_mut(..=start).next_back().map(|(_, run)| run);
        let holder = holder.filter(|run| start.0 + len <= run.start.0 + run.len);
        let holder = holder.expect("R12: a write uses only lent blocks, and each of them once");
        let mut taken = match start.0 - holder.start.0 {
            0 => lent.remove(&start).expect("it was just found"),
            before => holder.split_off(before),
        };
        if taken.len > len {
            lent.insert(start.plus(len), taken.split_off(len));
        }
        taken
    }

    /// Frees runs that were taken out of the pool.
    pub fn take_back(&self, runs: Vec<Blocks>) {
        runs.into_iter().for_each(|run| drop(self.redeem(BlockNo(run.start), run.end - run.start)));
    }

    /// Whether it has blocks in the group with this lock.
    pub fn reserves_in(&self, group: BlockNo) -> bool {
        let lent = self.lent.borrow();
        lent.range(group..).next().is_some_and(|(_, run)| run.guard.entry.addr == group)
    }
}

impl Drop for Loan {
    fn drop(&mut self) {
        self.cache.end_loan();
    }
}

impl Store {
    pub(crate) fn open_loan(&self, cache: &Arc<MapCache>) -> Rc<Loan> {
        assert_eq!(cache.changed_count(), 0, "R45: an earlier loan has left no change");
        let (lent, refilling, postponed) = Default::default();
        let loan = Rc::new(Loan { cache: Arc::clone(cache), lent, refilling, postponed });
        let mut loans = self.loans.borrow_mut();
        loans.retain(|known| known.strong_count() > 0);
        loans.push(Rc::downgrade(&loan));
        loan
    }

    /// Adds what the pool lacks, as far as this host has space. The caller has a guard of the file.
    pub(crate) async fn refill(&self, loan: &Loan) -> Result<()> {
        let _refilling = loan.refilling.lock().await;
        let limit = (self.pending_extents_max() / FULL_PART).min(self.sb.group_blocks as usize / 2);
        for shortfall in loan.cache.pool.shortfalls(limit as u64) {
            match self.refill_stock(loan, shortfall).await {
                // The write that needs the blocks goes through the core, which searches further.
                Err(e) if e.kind == Kind::NoSpace => {}
                refilled => refilled?,
            }
            self.acquire_ahead();
        }
        Ok(())
    }

    async fn refill_stock(&self, loan: &Loan, shortfall: Shortfall) -> Result<()> {
        let (mut missing, len) = (shortfall.blocks, shortfall.run_len());
        let unit = if shortfall.is_for_extents() { EXTENT_BLOCKS } else { 1 };
        for _ in 0..RUNS_MAX {
            if missing < len {
                break;
            }
            let first = self.reserve(len as u32, Purpose::New).await?;
            let run = self.lengthen(first, missing - len, unit)?;
            missing -= run.len;
            let blocks = run.start.0..run.start.0 + run.len;
            loan.lent.borrow_mut().insert(run.start, run);
            loan.cache.pool.add(shortfall, blocks);
        }
        Ok(())
    }

    /// Frees the blocks of all pools.
    pub(crate) fn take_back_pools(&self) {
        self.all_loans().for_each(|loan| loan.take_back(loan.cache.pool.take_all()));
    }

    /// Frees those that no write has asked for since the last call.
    pub(crate) fn take_back_idle_pools(&self) {
        self.all_loans().for_each(|loan| loan.take_back(loan.cache.pool.take_idle()));
    }

    fn all_loans(&self) -> impl Iterator<Item = Rc<Loan>> {
        self.loans.borrow().clone().into_iter().filter_map(|loan| loan.upgrade())
    }
}
