//! A deterministic RNG.

use std::cell::Cell;

use lunfs_core::env::Rng;

/// A xorshift generator with a fixed seed.
pub struct XorShift(Cell<u64>);

impl XorShift {
    /// A generator with another seed, which must not be zero.
    pub fn new(seed: u64) -> XorShift {
        XorShift(Cell::new(seed))
    }

    /// The next number in `0..end`.
    pub fn below(&self, end: u64) -> u64 {
        (self.next() >> 11) % end
    }
}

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
