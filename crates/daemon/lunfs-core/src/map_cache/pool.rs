//! Free blocks that the core has lent to a map cache (`store/allocate/loan.rs`).
//!
//! They are stocked by the length of the writes that need them, so that small writes still fill
//! small gaps. A stock starts empty, doubles with each refill, and ends after an idle second.

use std::collections::VecDeque;
use std::ops::Range;

use lunfs_format::BlockNo;

use crate::sync::{Mutex, MutexGuard};

/// Stocks of runs of at least 1, 2, 4 ... 64 blocks, and the last one of whole, aligned extents.
const STOCKS: usize = 8;
const EXTENTS: usize = STOCKS - 1;
/// The least and the most blocks that a stock is refilled to.
const TARGETS: Range<u64> = 64..2048;
const EXTENT_TARGETS: Range<u64> = 256..16384;

/// Addresses of adjacent blocks.
pub(crate) type Blocks = Range<u64>;

#[derive(Debug, Default)]
struct Stock {
    runs: VecDeque<Blocks>,
    blocks: u64,
    target: u64,
    /// A write has left less than half the target, or has found nothing.
    is_low: bool,
    /// A write has asked for it since the last `take_idle`.
    is_recent: bool,
}

impl Stock {
    fn add(&mut self, run: Blocks) {
        self.blocks += run.end - run.start;
        self.runs.push_back(run);
    }

    fn take_all(&mut self) -> VecDeque<Blocks> {
        self.blocks = 0;
        std::mem::take(&mut self.runs)
    }
}

/// What a stock lacks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Shortfall {
    stock: usize,
    pub blocks: u64,
}

impl Shortfall {
    /// The least length of its runs.
    pub fn run_len(self) -> u64 {
        run_len(self.stock)
    }

    /// Whether its runs consist of whole extents.
    pub fn is_for_extents(self) -> bool {
        self.stock == EXTENTS
    }
}

fn run_len(stock: usize) -> u64 {
    1 << stock.min(EXTENTS - 1)
}

#[derive(Debug, Default)]
pub(crate) struct Pool(Mutex<[Stock; STOCKS]>);

impl Pool {
    fn lock(&self) -> MutexGuard<'_, [Stock; STOCKS]> {
        self.0.lock().expect("no thread panics while it holds a pool")
    }

    /// Takes up to 64 adjacent blocks, all of one run that was added.
    pub(super) fn take(&self, len: u64) -> Option<BlockNo> {
        assert!((1..=64).contains(&len), "a run lies within an extent");
        let number = if len == 64 { EXTENTS } else { len.next_power_of_two().ilog2() as usize };
        let mut stocks = self.lock();
        let stock = &mut stocks[number];
        stock.is_recent = true;
        stock.is_low |= stock.blocks < len + stock.target / 2;
        let run = stock.runs.front_mut()?;
        assert!(len <= run.end - run.start, "R12: a write gets only lent blocks");
        let (start, rest) = (run.start, run.start + len..run.end);
        *run = rest.clone();
        stock.blocks -= len;
        let left = rest.end - rest.start;
        if left < run_len(number) {
            stock.runs.pop_front();
            stock.blocks -= left;
            if let Some(smaller) = left.checked_ilog2() {
                stocks[smaller as usize].add(rest);
            }
        }
        Some(BlockNo(start))
    }

    /// Whether a refill is due.
    pub fn is_low(&self) -> bool {
        self.lock().iter().any(|stock| stock.is_low)
    }

    /// Begins a refill, in which no stock grows beyond `limit` blocks.
    pub fn shortfalls(&self, limit: u64) -> Vec<Shortfall> {
        let mut shortfalls = Vec::new();
        for (number, stock) in self.lock().iter_mut().enumerate() {
            if std::mem::take(&mut stock.is_low) {
                let targets = if number == EXTENTS { EXTENT_TARGETS } else { TARGETS };
                stock.target = (2 * stock.target).clamp(targets.start, targets.end).min(limit);
                let blocks = stock.target.saturating_sub(stock.blocks);
                shortfalls.push(Shortfall { stock: number, blocks });
            }
        }
        shortfalls
    }

    pub fn add(&self, shortfall: Shortfall, run: Blocks) {
        assert!(run.end - run.start >= shortfall.run_len(), "each run serves a write of its stock");
        self.lock()[shortfall.stock].add(run);
    }

    /// Takes the stocks that no write has asked for since the last call, and those that the
    /// remainders of longer runs have overfilled.
    pub fn take_idle(&self) -> Vec<Blocks> {
        let mut taken = Vec::new();
        for (number, stock) in self.lock().iter_mut().enumerate() {
            if !std::mem::take(&mut stock.is_recent) {
                stock.target = 0;
            }
            if stock.target == 0 || (number != EXTENTS && stock.blocks > 2 * TARGETS.end) {
                taken.extend(stock.take_all());
            }
        }
        taken
    }

    pub fn take_all(&self) -> Vec<Blocks> {
        self.lock().iter_mut().flat_map(Stock::take_all).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Refills the only low stock with one run from `start` on. Returns its length.
    fn refill(pool: &Pool, start: u64) -> u64 {
        let [shortfall] = pool.shortfalls(u64::MAX)[..] else { panic!("one stock is low") };
        pool.add(shortfall, start..start + shortfall.blocks);
        shortfall.blocks
    }

    #[test]
    fn a_stock_grows_with_its_use_and_ends_when_it_is_idle() {
        let pool = Pool::default();
        assert_eq!((pool.take(1), refill(&pool, 1000)), (None, 64));
        assert!((1000..1032).all(|block| pool.take(1) == Some(BlockNo(block))) && !pool.is_low());
        assert_eq!((pool.take(1), refill(&pool, 2000)), (Some(BlockNo(1032)), 128 - 31));
        assert_eq!(pool.take_idle(), []);
        assert_eq!(pool.take_idle(), [1033..1064, 2000..2097]);
        assert_eq!((pool.take(1), refill(&pool, 3000)), (None, 64));
    }

    #[test]
    fn the_remainder_of_a_run_serves_shorter_writes() {
        let pool = Pool::default();
        assert_eq!((pool.take(59), refill(&pool, 1000)), (None, 64));
        let taken = [59, 4, 1, 1].map(|len| pool.take(len).map(|start| start.0));
        assert_eq!(taken, [Some(1000), Some(1059), Some(1063), None]);
        assert_eq!(pool.take_all(), []);
    }

    #[test]
    fn a_remainder_no_longer_counts_for_its_stock() {
        let pool = Pool::default();
        assert_eq!((pool.take(59), refill(&pool, 1000)), (None, 64));
        assert_eq!((pool.take(59), refill(&pool, 2000)), (Some(BlockNo(1000)), 128));
    }

    #[test]
    fn whole_extents_have_a_larger_stock_of_their_own() {
        let pool = Pool::default();
        assert_eq!([pool.take(63), pool.take(64)], [None; 2]);
        let shortfalls = pool.shortfalls(u64::MAX);
        let described = shortfalls.iter().map(|it| (it.is_for_extents(), it.run_len(), it.blocks));
        assert_eq!(Vec::from_iter(described), [(false, 64, 64), (true, 64, 256)]);
        pool.add(shortfalls[1], 640..768);
        assert_eq!([pool.take(64), pool.take(64)], [Some(BlockNo(640)), Some(BlockNo(704))]);
    }

    #[test]
    fn only_a_stock_of_short_runs_is_taken_back_for_being_overfilled() {
        for (len, blocks, is_taken) in [(1, 4096, false), (1, 4097, true), (64, 8192, false)] {
            let pool = Pool::default();
            assert_eq!(pool.take(len), None);
            pool.add(pool.shortfalls(u64::MAX)[0], 0..blocks);
            assert_eq!(!pool.take_idle().is_empty(), is_taken, "{blocks}");
        }
    }
}
