//! Reserves the space that `placement.rs` chooses for a write.

use std::ops::Range;

use lunfs_format::{FileKind, Inode, MapEntry, ranges_of};

use super::DataPath;
use crate::error::{Kind, Result};
use crate::inode::map::mask_of;
use crate::placement::{Layout, Placement};
use crate::store::allocate::{Purpose, Reservation};

/// An extent that arrives from a source with this many blocks gets one run.
const DENSE_BLOCKS: u32 = 56;

/// Space that was reserved for an extent.
#[derive(Default)]
pub(super) struct NewSpace {
    /// Each reservation with its first block in the extent.
    pub runs: Vec<(u64, Reservation)>,
    /// It replaces the runs that the extent has.
    pub replaces: bool,
}

impl DataPath {
    pub(super) fn layout_of(&self, inode: &Inode) -> Layout {
        Layout {
            size: inode.size,
            may_split: inode.kind == FileKind::Layer,
            has_backing: inode.layer.below.is_some(),
            is_stream: false,
            is_log: false,
            is_exact: false,
            purpose: Purpose::New,
        }
    }

    /// Reserves space for the `touched` blocks of an extent, of which some have none.
    pub(super) async fn reserve_space(
        &self,
        layout: &Layout,
        index: u64,
        old: &MapEntry,
        touched: &Range<u64>,
    ) -> Result<NewSpace> {
        assert!(self.members.is_migrated(), "older hosts could not read subextents (R27)");
        let missing = match layout.place(index, old, touched) {
            Placement::Add(missing) => missing,
            Placement::Replace(len) => match self.reserve_whole(len, layout.purpose).await {
                // The free space may lie in small pieces.
                Err(e) if e.kind == Kind::NoSpace && layout.may_split => {
                    mask_of(touched.clone()) & !old.allocated()
                }
                whole => return whole,
            },
        };
        self.reserve_blocks(missing, layout.purpose).await
    }

    /// Reserves the blocks in `mask` of a new extent, or all if few are left out. Returns each run
    /// with its first block.
    pub(crate) async fn reserve_extent(&self, mask: u64) -> Result<Vec<(u64, Reservation)>> {
        if mask.count_ones() >= DENSE_BLOCKS {
            match self.reserve_whole(64, Purpose::New).await {
                Err(e) if e.kind == Kind::NoSpace => {}
                whole => return Ok(whole?.runs),
            }
        }
        Ok(self.reserve_blocks(mask, Purpose::New).await?.runs)
    }

    /// Reserves one run that replaces those of an extent.
    pub(super) async fn reserve_whole(&self, len: u64, purpose: Purpose) -> Result<NewSpace> {
        let space = self.store.reserve(u32::try_from(len).expect("at most 64"), purpose).await?;
        Ok(NewSpace { runs: vec![(0, space)], replaces: true })
    }

    /// Reserves the blocks in `missing`, in shorter runs if no long ones are free.
    pub(super) async fn reserve_blocks(
        &self,
        mut missing: u64,
        purpose: Purpose,
    ) -> Result<NewSpace> {
        let (mut runs, mut longest) = (Vec::new(), 64);
        while let Some(gap) = ranges_of(missing).next() {
            let len = (gap.end - gap.start).min(longest);
            match self.store.reserve(u32::try_from(len).expect("at most 64"), purpose).await {
                Err(e) if e.kind == Kind::NoSpace && len > 1 => longest = len / 2,
                space => {
                    runs.push((gap.start, space?));
                    missing &= !mask_of(gap.start..gap.start + len);
                }
            }
        }
        Ok(NewSpace { runs, replaces: false })
    }
}
