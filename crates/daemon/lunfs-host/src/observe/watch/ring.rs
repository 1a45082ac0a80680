//! The newest items of an endless sequence.

use std::collections::VecDeque;

/// Keeps the last `N` items.
pub(super) struct Ring<T, const N: usize> {
    items: VecDeque<T>,
    total: u64,
}

impl<T, const N: usize> Ring<T, N> {
    pub const fn new() -> Self {
        Ring { items: VecDeque::new(), total: 0 }
    }

    pub fn push(&mut self, item: T) {
        if self.items.len() == N {
            self.items.pop_front();
        }
        self.items.push_back(item);
        self.total += 1;
    }

    /// The number of items ever pushed.
    pub fn total(&self) -> u64 {
        self.total
    }

    /// The items that were pushed after the first `count`, as far as they are kept.
    pub fn after(&self, count: u64) -> impl DoubleEndedIterator<Item = &T> {
        let newer = usize::try_from(self.total.saturating_sub(count)).unwrap_or(N);
        self.items.range(self.items.len().saturating_sub(newer)..)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reader_gets_what_is_new_and_still_kept() {
        let mut ring = Ring::<u8, 3>::new();
        (1..=5).for_each(|item| ring.push(item));
        let after = |count| ring.after(count).copied().collect::<Vec<_>>();
        assert_eq!([0, 3, 5, 9].map(after), [&[3, 4, 5][..], &[4, 5], &[], &[]]);
    }
}
