//! Writes and punches a region of a disk at random and compares it with a model.

use std::fs::File;
use std::ops::Range;
use std::os::unix::fs::FileExt as _;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use rustix::fs::FallocateFlags;

use super::writer::Rng;

/// Maximum length of an operation: more than one extent.
const LENGTH_MAX: u64 = 600_000;
/// Pause between operations, to leave room for the disk's other writers.
const PAUSE: Duration = Duration::from_millis(5);

/// A region of a disk and its expected contents.
pub struct Holes {
    disk: File,
    start: u64,
    model: Vec<u8>,
    rng: Rng,
    /// Number of holes punched.
    pub punched: u64,
}

impl Holes {
    /// `range` must not have been written yet.
    pub fn new(disk: File, range: Range<u64>, seed: u64) -> Holes {
        let model = (range.start..range.end).map(|_| 0).collect();
        Holes { disk, start: range.start, model, rng: Rng(seed | 1), punched: 0 }
    }

    /// Runs until `stop` is set, then verifies the whole region.
    pub fn run_until(&mut self, stop: &AtomicBool) -> Result<()> {
        while !stop.load(Ordering::Relaxed) {
            self.step()?;
            std::thread::sleep(PAUSE);
        }
        self.read(0..self.model.len())
    }

    /// Performs one operation at an unaligned offset.
    fn step(&mut self) -> Result<()> {
        let len = 1 + self.rng.below(LENGTH_MAX);
        let from = self.rng.below(self.model.len() as u64 - len);
        let range = usize::try_from(from)?..usize::try_from(from + len)?;
        let at = self.start + from;
        match self.rng.below(4) {
            0 => {
                let flags = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
                rustix::fs::fallocate(&self.disk, flags, at, len).context("punch a hole")?;
                self.model[range].fill(0);
                self.punched += 1;
            }
            1 | 2 => {
                let bytes = self.rng.bytes(len);
                self.disk.write_all_at(&bytes, at).context("write between holes")?;
                self.model[range].copy_from_slice(&bytes);
            }
            _ => self.read(range)?,
        }
        Ok(())
    }

    fn read(&self, range: Range<usize>) -> Result<()> {
        let mut found = vec![0; range.len()];
        self.disk.read_exact_at(&mut found, self.start + range.start as u64)?;
        let mismatch = found.iter().zip(&self.model[range.clone()]).position(|(is, was)| is != was);
        ensure!(mismatch.is_none(), "{range:?} of the punched region differs at byte {mismatch:?}");
        Ok(())
    }
}
