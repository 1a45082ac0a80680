//! Blocks that are persistently unwritable.

use std::ops::Range;

use crate::executor::Owner;

/// Blocks that cannot be written: each write to them ends in doubt.
#[derive(Clone, Debug)]
pub enum BadBlocks {
    /// Those of the `countdown`-th plain write of this process from now.
    Next {
        owner: Owner,
        countdown: u32,
    },
    Blocks(Range<u64>),
}

/// Whether this write hits bad blocks, or is the one that turns its blocks bad.
pub fn hits(bad_blocks: &mut Option<BadBlocks>, by: Owner, blocks: Range<u64>) -> bool {
    match bad_blocks {
        Some(BadBlocks::Next { owner, countdown }) if *owner == by => {
            *countdown = countdown.saturating_sub(1);
            let is_due = *countdown == 0;
            if is_due {
                *bad_blocks = Some(BadBlocks::Blocks(blocks));
            }
            is_due
        }
        Some(BadBlocks::Blocks(bad)) => bad.start < blocks.end && blocks.start < bad.end,
        Some(BadBlocks::Next { .. }) | None => false,
    }
}
