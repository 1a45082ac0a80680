//! Corrupted reads: metadata with a flipped bit, or from another address.
//!
//! Guest data has no checksum, so only blocks that start like metadata are corrupted, and they keep
//! that start. The core must detect every such corruption.

use lunfs_format::{BLOCK, SECTOR};

use super::medium::Medium;
use crate::rng::SeededRng;

const BITS: usize = 8;
/// Length of the prefix that identifies a structure. Without it, the structure could not be
/// distinguished from guest data in a reused block.
const PREFIX: usize = 12;

/// Corrupts one structure in `bytes`, read at `at`. Returns whether it did.
pub fn corrupt(bytes: &mut [u8], at: u64, medium: &Medium, size: u64, rng: &SeededRng) -> bool {
    let offsets: Vec<usize> = (0..bytes.len())
        .step_by(SECTOR)
        .filter(|&offset| bytes[offset..].starts_with(b"LNFS"))
        .collect();
    if offsets.is_empty() {
        return false;
    }
    let offset = *rng.pick(&offsets);
    let is_block = (at as usize + offset).is_multiple_of(BLOCK) && bytes.len() >= offset + BLOCK;
    let len = if is_block && rng.percent(50) { BLOCK } else { SECTOR };
    if rng.percent(50) {
        let bit = PREFIX * BITS + rng.index((len - PREFIX) * BITS);
        bytes[offset + bit / BITS] ^= 1 << (bit % BITS);
        return true;
    }
    // A misdirected read, from nearby where structures of the same kind are.
    let steps = rng.between(1, 16) * BLOCK as u64;
    let here = at + offset as u64;
    let there = if rng.percent(50) { here + steps } else { here.saturating_sub(steps) };
    if there == here || there + BLOCK as u64 > size {
        return false;
    }
    let found = medium.range(there, len);
    if found[..PREFIX] == bytes[offset..offset + PREFIX]
        || found[..4] != bytes[offset..offset + 4]
        || found[8..PREFIX] != bytes[offset + 8..offset + PREFIX]
    {
        return false;
    }
    bytes[offset..offset + len].copy_from_slice(&found);
    true
}
