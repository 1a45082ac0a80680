//! A deterministic RNG.

use std::cell::Cell;

use lunfs_core::env::Rng;

/// A xorshift generator with a fixed seed.
pub struct XorShift(Cell<u64>);

impl Default for XorShift {
    fn default() -> XorShift {
        XorShift(Cell::new(0x1234_5678_9ABC_DEF1))
    }
}

impl Rng for XorShift {
    fn next(&self) -> u64 {
        let mut x = self.0.get();
        x ^= x << 13;
        x ^= x >> 7;
        x ^= x << 17;
        self.0.set(x);
        x
    }
}
