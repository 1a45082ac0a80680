//! Which part of the free space is kept, and for whom.
//!
//! | kept | from | for |
//! |---|---|---|
//! | 96 blocks of each group | all that may be refused | writing back, deleting |
//! | 64 blocks or more of each group | users | root |
//! | up to 4 empty groups | all that may be refused | journals of hosts that join |
//!
//! Nothing of it is on the disk. A host of an earlier version keeps only the first, and takes what
//! this one leaves.

use std::future::{Future, poll_fn};
use std::pin::pin;

use lunfs_format::Geometry;

use super::{GROUP, Purpose};
use crate::store::Store;

/// Blocks of a group that nothing new may use, so that what was accepted can always be written
/// back, and what is there deleted.
const METADATA: u32 = 96;
/// Of so many blocks of a group one is for root, but at least what one extent takes.
const ROOT_PART: u32 = 64;
/// Of so many groups one is for a journal.
const JOURNAL_PART: u64 = 32;
/// Hosts that can join a full volume.
const JOURNALS_MAX: u64 = 4;

/// What is to stay free.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Kept {
    /// Blocks of each group.
    pub blocks: u32,
    /// Groups that have nothing yet.
    pub groups: u64,
}

impl Kept {
    /// For what must never be refused.
    pub const NOTHING: Kept = Kept { blocks: 0, groups: 0 };

    /// When root asks for something new.
    pub fn from_root(geometry: &Geometry) -> Kept {
        let groups = (geometry.group_count / JOURNAL_PART).min(JOURNALS_MAX);
        Kept { blocks: METADATA, groups }
    }

    /// When anybody else does.
    pub fn from_users(geometry: &Geometry) -> Kept {
        let kept = Kept::from_root(geometry);
        Kept { blocks: kept.blocks + GROUP.max(geometry.group_blocks / ROOT_PART), ..kept }
    }

    /// Blocks that contents may take in a group with so many free ones. Whole extents only:
    /// less is of use to small files, and not promised.
    pub fn available_of(self, free: u32) -> u64 {
        u64::from(free.saturating_sub(self.blocks) / GROUP * GROUP)
    }
}

impl Store {
    /// Does something for a user without privileges: what is kept for root is not there. Tasks that
    /// it starts are the volume's own.
    pub async fn for_user<T>(&self, operation: impl Future<Output = T>) -> T {
        let mut operation = pin!(operation);
        poll_fn(|context| {
            // Others run between two polls.
            let before = self.is_for_user.replace(true);
            let polled = operation.as_mut().poll(context);
            self.is_for_user.set(before);
            polled
        })
        .await
    }

    pub(super) fn kept_from(&self, purpose: Purpose) -> Kept {
        match purpose {
            Purpose::Metadata => Kept::NOTHING,
            Purpose::New if self.is_for_user.get() => Kept::from_users(self.members.geometry()),
            Purpose::New => Kept::from_root(self.members.geometry()),
        }
    }
}
