//! Compact images of slots and locks.
//!
//! Model states keep only the fields that decisions use. `heartbeat` and `lock` expand them to the
//! core's types.

use lunfs_format::{
    BlockNo, Heartbeat, HeartbeatState, Holder, Incarnation, Lock, LockMode, LockObject, Lvb,
    SlotNo, Timing, Version,
};

/// Identifies a host process by slot and incarnation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, Default)]
pub struct HostId {
    /// Its slot.
    pub slot: u8,
    /// Its incarnation.
    pub incarnation: u8,
}

impl HostId {
    /// Converts to the core's type.
    pub fn holder(self) -> Holder {
        Holder {
            slot: SlotNo(u32::from(self.slot)),
            incarnation: Incarnation(u64::from(self.incarnation)),
        }
    }

    /// Converts from the core's type.
    pub fn of(holder: Holder) -> HostId {
        HostId { slot: holder.slot.0 as u8, incarnation: holder.incarnation.0 as u8 }
    }

    /// The run id, derived from the incarnation, which no two processes share.
    pub fn run(self) -> [u8; 16] {
        [self.incarnation + 1; 16]
    }
}

/// The state of a slot.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum SlotState {
    /// Unused.
    Free,
    /// Joining or live; recovery treats both alike.
    Live,
    /// Another host takes over.
    Claimed(HostId),
    /// Its host is gone.
    Dead,
}

/// The image of a slot.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct SlotImage {
    /// Which slot.
    pub slot: u8,
    /// Its incarnation.
    pub incarnation: u8,
    /// Its state.
    pub status: SlotState,
    /// Whether a parent supervises its process.
    pub has_parent: bool,
    /// Distinguishes otherwise equal images; stands for the heartbeat's counter and nonce.
    pub nonce: u8,
}

impl SlotImage {
    /// The host in this slot.
    pub fn host(self) -> HostId {
        HostId { slot: self.slot, incarnation: self.incarnation }
    }

    /// The heartbeat that this stands for.
    pub fn heartbeat(self) -> Heartbeat {
        let incarnation = Incarnation(u64::from(self.incarnation));
        let nonce = u64::from(self.nonce);
        let mut heartbeat = Heartbeat::free(SlotNo(u32::from(self.slot)), incarnation, nonce);
        heartbeat.timing = Timing::FAST;
        heartbeat.run = self.host().run();
        heartbeat.has_parent = self.has_parent;
        heartbeat.state = match self.status {
            SlotState::Free => HeartbeatState::Free,
            SlotState::Live => HeartbeatState::Live,
            SlotState::Claimed(by) => {
                heartbeat.claimer = Some(by.holder());
                HeartbeatState::Claimed
            }
            SlotState::Dead => HeartbeatState::Dead,
        };
        heartbeat
    }

    /// Compacts a heartbeat, whose nonce must fit in a byte.
    pub fn of(heartbeat: &Heartbeat) -> SlotImage {
        let status = match (heartbeat.state, heartbeat.claimer) {
            (HeartbeatState::Free, _) => SlotState::Free,
            (HeartbeatState::Joining | HeartbeatState::Live, _) => SlotState::Live,
            (HeartbeatState::Claimed, Some(by)) => SlotState::Claimed(HostId::of(by)),
            (HeartbeatState::Claimed, None) => unreachable!("no claim without claimer"),
            (HeartbeatState::Dead, _) => SlotState::Dead,
        };
        SlotImage {
            slot: heartbeat.slot.0 as u8,
            incarnation: heartbeat.incarnation.0 as u8,
            status,
            has_parent: heartbeat.has_parent,
            nonce: heartbeat.nonce as u8,
        }
    }
}

/// The image of a lock. The nonce is omitted: two images of one generation have different authors,
/// or one was never written.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, Default)]
pub struct LockImage {
    /// The exclusive holder.
    pub holder: Option<HostId>,
    /// Rises at each change.
    pub generation: u8,
}

/// A version of the one birth that the models know.
pub fn version(count: u8) -> Version {
    Version { birth: 1, count: u64::from(count) }
}

impl LockImage {
    /// The lock that this stands for.
    pub fn lock(self) -> Lock {
        Lock {
            mode: if self.holder.is_some() { LockMode::Exclusive } else { LockMode::Free },
            object: LockObject::Inode,
            holder: self.holder.map(HostId::holder),
            generation: version(self.generation),
            nonce: 0,
            lvb: Lvb::default(),
            giver: None,
            payload: 0,
        }
    }

    /// Compacts a lock.
    pub fn of(lock: &Lock) -> LockImage {
        let generation = lock.generation.count as u8;
        LockImage { holder: lock.holder.map(HostId::of), generation }
    }
}

/// The block of a lock, for images in journals.
pub fn lock_block(lock: usize) -> BlockNo {
    BlockNo(100 + 2 * lock as u64)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn images_round_trip_through_the_core_types() {
        let by = HostId { slot: 2, incarnation: 3 };
        for status in [SlotState::Free, SlotState::Live, SlotState::Claimed(by), SlotState::Dead] {
            let image = SlotImage { slot: 1, incarnation: 4, status, has_parent: true, nonce: 9 };
            assert_eq!(SlotImage::of(&image.heartbeat()), image);
        }
        for holder in [None, Some(by)] {
            let image = LockImage { holder, generation: 7 };
            assert_eq!(LockImage::of(&image.lock()), image);
        }
    }
}
