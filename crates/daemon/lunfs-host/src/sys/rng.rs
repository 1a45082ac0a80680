//! The RNG. Nonces must never repeat across hosts, so there is no seeded generator: every number
//! comes from `getrandom`.

use std::cell::RefCell;

use lunfs_core::env::Rng;
use lunfs_sys::random_bytes;

/// Numbers fetched by one system call.
const BATCH: usize = 32;

/// The kernel's random numbers.
#[derive(Debug, Default)]
pub struct HostRng {
    buffer: RefCell<Vec<u64>>,
}

impl Rng for HostRng {
    fn next(&self) -> u64 {
        let mut buffer = self.buffer.borrow_mut();
        if buffer.is_empty() {
            let bytes: [u8; BATCH * 8] = random_bytes();
            buffer.extend(bytes.as_chunks::<8>().0.iter().map(|c| u64::from_le_bytes(*c)));
        }
        buffer.pop().expect("the buffer was just filled")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_do_not_repeat() {
        let rng = HostRng::default();
        let mut seen: Vec<u64> = (0..1000).map(|_| rng.next()).collect();
        seen.sort_unstable();
        seen.dedup();
        assert_eq!(seen.len(), 1000);
        assert_ne!(random_bytes::<16>(), random_bytes::<16>());
    }
}
