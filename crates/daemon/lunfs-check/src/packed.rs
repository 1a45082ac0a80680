//! A bitmap as the checker keeps it. Most have few free runs, and 64 TiB have a million bitmaps.

use lunfs_format::{Bitmap, Group};

use super::groups::RESERVED_BLOCKS;

/// More free runs than this take as much memory as the bits.
const RUNS_MAX: usize = 256;

/// The bitmap of a group, in the smaller of two forms.
pub(super) enum Packed {
    /// The start and length of each free run.
    FreeRuns(Box<[[u32; 2]]>),
    Bits(Bitmap),
}

impl Packed {
    pub fn of(bitmap: Bitmap) -> Packed {
        let run = |from| bitmap.find_run(1, from).map(|start| [start, bitmap.free_from(start)]);
        let runs = std::iter::successors(run(0), |[start, len]| run(start + len));
        let runs: Box<[_]> = runs.take(RUNS_MAX + 1).collect();
        if runs.len() <= RUNS_MAX { Packed::FreeRuns(runs) } else { Packed::Bits(bitmap) }
    }

    pub fn unpack(&self, group_blocks: u32) -> Bitmap {
        match self {
            Packed::Bits(bitmap) => bitmap.clone(),
            Packed::FreeRuns(runs) => {
                let (mut bitmap, first) =
                    (Group::new(0, group_blocks).bitmap, RESERVED_BLOCKS as u32);
                bitmap.set_run(first, group_blocks - first, true);
                runs.iter().for_each(|[start, len]| bitmap.set_run(*start, *len, false));
                bitmap
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_forms_give_the_bitmap_back() {
        for (step, has_runs) in [(1, true), (2, false), (500, true), (5000, true)] {
            let mut bitmap = Group::new(0, 4096).bitmap;
            (0..4096).step_by(step).for_each(|block| bitmap.set_run(block, 1, true));
            let packed = Packed::of(bitmap.clone());
            assert_eq!(matches!(packed, Packed::FreeRuns(_)), has_runs, "{step}");
            assert_eq!(packed.unpack(4096), bitmap, "{step}");
        }
    }
}
