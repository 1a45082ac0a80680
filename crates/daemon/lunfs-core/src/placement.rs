//! Decides where the blocks of a write go.
//!
//! | the extent | gets | because |
//! |---|---|---|
//! | has no backing layer | one whole run | it will be filled, and read in sequence |
//! | has one | the written blocks | most of it stays until the next snapshot |
//! | is entered by a sequential write | one whole run | the rest follows |
//! | has a guest's log | the following blocks too | its next writes need no read |
//! | has many runs, and a quarter of its data | one whole run, and moves | reads stay few |
//! | is the target of a transfer | the written blocks | a copy must not outgrow its original |
//!
//! So a write outside a stream takes at most four times its size above a backing layer.
//! Without the feature `subextents` an extent has one run, from its start.

mod streams;

use std::ops::Range;

use lunfs_format::{MapEntry, mask_of, ranges_of};
pub(crate) use streams::Streams;

use crate::units::EXTENT;

/// An extent with this many runs and valid blocks moves to one run.
const SCATTERED_RUNS: usize = 8;
const SCATTERED_BLOCKS: u32 = 16;

/// The class of an allocation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Purpose {
    /// Data, files, names and attributes. The request may be refused, and leaves the headroom free.
    New,
    /// What a trim needs to hide the data of a backing layer. May use half the headroom.
    Trim,
    /// Metadata for an acknowledged write or a deletion. May use the headroom.
    Metadata,
}

/// The space that a write to an extent needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Placement {
    /// Runs for these blocks, besides those that the extent has.
    Add(u64),
    /// One run of this length from the start of the extent, instead of those.
    Replace(u64),
}

/// What a placement depends on, besides the entry.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Layout {
    /// The size of the file.
    pub size: u64,
    /// Its entries may have subextents, as those of a plain file may not.
    pub may_split: bool,
    pub has_backing: bool,
    /// The write continues a stream that has filled an extent.
    pub is_stream: bool,
    /// It is a guest's short write in such a stream, like those to the log of a database.
    pub is_log: bool,
    /// A transfer writes all that the extent will get.
    pub is_exact: bool,
    pub purpose: Purpose,
}

impl Layout {
    /// Whether the extent's space is allocated and freed block by block.
    pub fn is_by_block(&self, entry: &MapEntry) -> bool {
        entry.has_subextents() || (self.may_split && self.has_backing)
    }

    /// Places the `touched` blocks of an extent, of which some have no space.
    pub fn place(&self, index: u64, old: &MapEntry, touched: &Range<u64>) -> Placement {
        let (written, used) = (mask_of(touched.clone()), 64 - u64::from(old.mask.leading_zeros()));
        let missing = written & !old.allocated();
        let is_scattered = old.runs.len() + ranges_of(missing).count() >= SCATTERED_RUNS
            && (old.mask | written).count_ones() >= SCATTERED_BLOCKS;
        let is_entered = self.is_stream && old.runs.is_empty() && touched.start == 0;
        match self.is_by_block(old) {
            _ if self.is_exact && self.may_split => Placement::Add(missing),
            true if is_scattered || is_entered => Placement::Replace(64),
            true => Placement::Add(missing),
            false => Placement::Replace(run_len(self.size, index, touched.end.max(used))),
        }
    }
}

/// Blocks to allocate for an extent that needs `need`. The run of a small file grows by doubling.
fn run_len(size: u64, index: u64, need: u64) -> u64 {
    if size > EXTENT || index > 0 || need > 32 { 64 } else { need.next_power_of_two() }
}

#[cfg(test)]
mod tests {
    use lunfs_format::{BlockNo, MapRun};

    use super::Placement::{Add, Replace};
    use super::*;

    const ABOVE: Layout = Layout {
        size: 9 * EXTENT,
        may_split: true,
        has_backing: true,
        is_stream: false,
        is_log: false,
        is_exact: false,
        purpose: Purpose::New,
    };

    /// An entry whose valid blocks are `mask`, with a run for each range of them.
    fn entry(mask: u64) -> MapEntry {
        let run = |blocks: Range<u64>| MapRun {
            first: blocks.start,
            len: blocks.end - blocks.start,
            start: BlockNo(100 * (blocks.start + 1)),
        };
        MapEntry { runs: ranges_of(mask).map(run).collect(), mask, zeroes: 0 }
    }

    #[test]
    fn a_run_of_a_small_file_doubles_up_to_half_an_extent() {
        let lengths = [1, 3, 32, 33].map(|need| run_len(EXTENT, 0, need));
        assert_eq!(lengths, [1, 4, 32, 64]);
        assert_eq!([run_len(EXTENT + 1, 0, 1), run_len(0, 1, 1)], [64, 64]);
    }

    #[test]
    fn only_scattered_writes_above_a_backing_layer_get_single_blocks() {
        let (base, old) =
            (Layout { has_backing: false, ..ABOVE }, Layout { may_split: false, ..ABOVE });
        let stream = Layout { is_stream: true, ..ABOVE };
        for (layout, mask, touched, expected) in [
            (ABOVE, 0, 5..6, Add(0b10_0000)),
            (ABOVE, 0b1010, 0..5, Add(0b1_0101)),
            (base, 0, 5..6, Replace(64)),
            (Layout { is_exact: true, ..base }, 0, 5..6, Add(0b10_0000)),
            (Layout { is_exact: true, ..old }, 0, 5..6, Replace(64)),
            (base, 0b10, 5..6, Add(0b10_0000)),
            (old, 0, 5..6, Replace(64)),
            (old, 0b1, 5..6, Replace(64)),
            (stream, 0, 0..1, Replace(64)),
            (stream, 0, 1..2, Add(0b10)),
            (stream, 0b100, 0..1, Add(0b1)),
            // Eight runs with 15 and with 16 blocks, and seven with 16.
            (ABOVE, 0x333_3333, 60..61, Add(1 << 60)),
            (ABOVE, 0x333_3333, 60..62, Replace(64)),
            (ABOVE, 0x33_3333, 60..64, Add(0xf << 60)),
        ] {
            assert_eq!(layout.place(1, &entry(mask), &touched), expected, "{mask:x} {touched:?}");
        }
    }
}
