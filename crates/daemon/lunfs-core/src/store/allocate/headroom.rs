//! Headroom: the free space that an allocation must leave.
//!
//! | space | withheld from | for |
//! |---|---|---|
//! | 96 blocks per group | all refusable requests; from trims only half | write-back, deletion |
//! | at least 64 blocks per group | unprivileged users | root |
//! | up to 4 empty groups | all refusable requests | journals of new hosts |
//!
//! None of this is stored on the LUN. Hosts of earlier versions honour only the first row, and may
//! use the rest.

use std::future::{Future, poll_fn};
use std::pin::pin;

use lunfs_format::Geometry;

use super::{EXTENT_BLOCKS, Purpose};
use crate::store::Store;

/// Blocks per group that guarantee write-back of acknowledged writes, and deletion.
const METADATA: u32 = 96;
/// One in this many blocks of a group is withheld for root, and at least one extent.
const ROOT_PART: u32 = 64;
/// One in this many groups is withheld for journals.
const JOURNAL_PART: u64 = 32;
/// Hosts that can join a full volume.
const JOURNALS_MAX: u64 = 4;

/// A nearly full volume has this many free blocks for each pending extent of a file.
const PENDING_PART: u64 = 4;

/// The space that must remain free after an allocation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Headroom {
    /// Blocks of each group.
    pub blocks: u32,
    /// Empty groups.
    pub groups: u64,
}

impl Headroom {
    /// For allocations that must not fail.
    pub const NONE: Headroom = Headroom { blocks: 0, groups: 0 };

    /// The headroom for requests of root.
    pub fn for_root(geometry: &Geometry) -> Headroom {
        let groups = (geometry.group_count / JOURNAL_PART).min(JOURNALS_MAX);
        Headroom { blocks: METADATA, groups }
    }

    /// The headroom for requests of other users.
    pub fn for_users(geometry: &Geometry) -> Headroom {
        let headroom = Headroom::for_root(geometry);
        Headroom {
            blocks: headroom.blocks + EXTENT_BLOCKS.max(geometry.group_blocks / ROOT_PART),
            ..headroom
        }
    }

    /// Blocks available for data in a group with `free` free blocks. Only whole extents count;
    /// small files may use the remainder, but it is not promised.
    pub fn available_of(self, free: u32) -> u64 {
        u64::from(free.saturating_sub(self.blocks) / EXTENT_BLOCKS * EXTENT_BLOCKS)
    }
}

impl Store {
    /// Runs an operation of an unprivileged user, without access to root's reserve. Tasks that it
    /// spawns are not restricted.
    pub async fn for_user<T>(&self, operation: impl Future<Output = T>) -> T {
        let mut operation = pin!(operation);
        poll_fn(|context| {
            // Set per poll, because other operations run in between.
            let before = self.is_for_user.replace(true);
            let polled = operation.as_mut().poll(context);
            self.is_for_user.set(before);
            polled
        })
        .await
    }

    /// The blocks that any user could get, as far as this host knows.
    pub(crate) fn available_blocks(&self) -> u64 {
        self.alloc.borrow().summary.totals().for_users
    }

    /// The extents that a file may have pending, each of which may split a node of its map.
    pub(crate) fn pending_extents_max(&self) -> usize {
        let summary = &self.alloc.borrow().summary;
        match summary.has_spare_groups() {
            true => usize::MAX,
            false => usize::try_from(summary.seen().free / PENDING_PART).unwrap_or(usize::MAX),
        }
    }

    pub(super) fn headroom_for(&self, purpose: Purpose) -> Headroom {
        let geometry = &self.alloc.borrow().geometry;
        match purpose {
            Purpose::Metadata => Headroom::NONE,
            Purpose::Trim => Headroom { blocks: METADATA / 2, groups: 0 },
            Purpose::New if self.is_for_user.get() => Headroom::for_users(geometry),
            Purpose::New => Headroom::for_root(geometry),
        }
    }
}
