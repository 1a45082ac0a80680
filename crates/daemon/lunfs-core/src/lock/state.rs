//! State transitions of a lock, without I/O.
//!
//! ```text
//!            acquire (generation + 1)                     transfer (generation + 1)
//!   Free ------------------------------> Exclusive(A) --------------------------> Exclusive(B)
//!    ^                                     |    |  A's incarnation has ended:
//!    |     release (generation + 1)        |    +--- acquire as if free ---------> Exclusive(B)
//!    +-------------------------------------+
//!                                          +--- the object is deleted ----------> Deleted
//! ```
//!
//! Invariants:
//! - R5: a holder excludes all other hosts, and is stale only if its incarnation is lower than its
//!   slot's. Every change raises the generation.
//! - The LUN is authoritative: a lock that names us is ours, even without an entry in memory.

use lunfs_format::{Holder, Incarnation, Lock, LockMode, LockObject, Lvb, SlotNo, Version};

/// The state of a lock from this host's point of view.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LockState {
    /// No holder; the lock value block is valid.
    Free,
    /// Names this host.
    Ours,
    /// The holder has unmounted or was recovered.
    Stale(Holder),
    /// The holder is presumed alive.
    Held(Holder),
    /// The object was deleted.
    Gone,
    /// A mode that this version does not support.
    Unsupported,
}

/// Classifies a lock by the last known incarnation of its holder's slot. Incarnations only rise, so
/// an outdated value may make a stale holder appear live, but never the reverse.
pub fn classify(
    lock: &Lock,
    me: Holder,
    incarnation_of: impl Fn(SlotNo) -> Option<u64>,
) -> LockState {
    match (lock.mode, lock.holder) {
        (LockMode::Free, _) => LockState::Free,
        (LockMode::Exclusive, Some(holder)) if holder == me => LockState::Ours,
        (LockMode::Exclusive, Some(holder)) => match incarnation_of(holder.slot) {
            Some(now) if holder.incarnation.0 < now => LockState::Stale(holder),
            Some(_) | None => LockState::Held(holder),
        },
        (LockMode::Deleted, _) => LockState::Gone,
        (LockMode::Exclusive, None)
        | (LockMode::Shared | LockMode::MultiWriter | LockMode::Frozen, _) => {
            LockState::Unsupported
        }
    }
}

/// The first lock image of a new inode. It names the creator, so other hosts must request the lock,
/// and the inode is checkpointed before they get it.
pub fn prepared(birth: u64, me: Holder, nonce: u64) -> Lock {
    Lock {
        mode: LockMode::Exclusive,
        object: LockObject::Inode,
        holder: Some(me),
        generation: Version { birth, count: 1 },
        nonce,
        lvb: Lvb::default(),
        giver: None,
        payload: 0,
    }
}

/// The image that acquires the lock for `me`. The lock value block is kept, but is valid again only
/// after a release.
pub fn acquired(lock: &Lock, me: Holder, nonce: u64) -> Lock {
    Lock {
        mode: LockMode::Exclusive,
        holder: Some(me),
        generation: lock.generation.next(),
        nonce,
        giver: None,
        ..*lock
    }
}

/// The image that releases the lock, or transfers it to `successor`.
pub fn released(lock: &Lock, me: SlotNo, successor: Option<Holder>, lvb: Lvb, nonce: u64) -> Lock {
    Lock {
        mode: if successor.is_some() { LockMode::Exclusive } else { LockMode::Free },
        holder: successor,
        generation: lock.generation.next(),
        nonce,
        lvb,
        giver: successor.map(|_| me),
        ..*lock
    }
}

/// The image that undoes the acquisition from `before` to `mine` when the protected block is
/// unreadable. A valid lock value block becomes valid again. A dead holder is put back, because
/// that is what marks the value block as invalid.
pub fn restored(before: &Lock, mine: &Lock, me: Holder, nonce: u64) -> Lock {
    let stale = match before.holder {
        Some(dead) if dead != me => dead,
        // The lock named this host without a transfer: it was prepared here, or an acquisition
        // landed late. Its value block may be outdated. Incarnation 0 is stale in every slot.
        Some(_) if before.giver.is_none() => Holder { incarnation: Incarnation(0), ..me },
        Some(_) | None => return released(mine, me.slot, None, mine.lvb, nonce),
    };
    Lock { holder: Some(stale), generation: mine.generation.next(), nonce, ..*mine }
}

/// Whether `now` shows that the release image `new` landed and a later holder changed the lock
/// again. No host takes a lock from `me` while its lease is valid, so a later generation has no
/// other cause.
pub fn follows_release(new: &Lock, me: Holder, now: &Lock) -> bool {
    new.holder != Some(me)
        && now.generation.birth == new.generation.birth
        && now.generation > new.generation
}

/// A step of a release.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum ReleaseStep {
    /// Pending changes become transactions.
    WriteBack,
    /// All transactions become durable in the journal.
    Commit,
    /// The blocks under the lock are checkpointed and flushed.
    Checkpoint,
    /// The on-disk lock changes.
    Unlock,
}

/// The order of a release (R6). A crash before the last step leaves the lock ours, and replay
/// completes the checkpoint. After it, the next holder finds all blocks current.
pub const RELEASE: [ReleaseStep; 4] =
    [ReleaseStep::WriteBack, ReleaseStep::Commit, ReleaseStep::Checkpoint, ReleaseStep::Unlock];

/// The image that marks the object as deleted.
pub fn deleted(lock: &Lock, nonce: u64) -> Lock {
    Lock {
        mode: LockMode::Deleted,
        holder: None,
        generation: lock.generation.next(),
        nonce,
        lvb: Lvb::default(),
        giver: None,
        ..*lock
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn undoing_an_acquisition_restores_lvb_and_dead_holder() {
        let (me, dead) = (holder(1, 1), holder(2, 5));
        let made = prepared(7, dead, 1);
        let free = released(&made, dead.slot, None, Lvb { checksum: 9, ..made.lvb }, 2);
        let back = restored(&free, &acquired(&free, me, 3), me, 4);
        assert_eq!((back.mode, back.holder, back.lvb), (free.mode, None, free.lvb));
        let back = restored(&made, &acquired(&made, me, 3), me, 4);
        assert_eq!((back.mode, back.holder), (made.mode, Some(dead)));
        assert!(back.generation > acquired(&made, me, 3).generation);
        let given = released(&made, dead.slot, Some(me), free.lvb, 2);
        let back = restored(&given, &acquired(&given, me, 3), me, 4);
        assert_eq!((back.mode, back.holder, back.lvb), (free.mode, None, free.lvb));
    }

    fn holder(slot: u32, incarnation: u64) -> Holder {
        Holder { slot: SlotNo(slot), incarnation: Incarnation(incarnation) }
    }

    fn held_by(holder: Holder) -> Lock {
        Lock {
            mode: LockMode::Exclusive,
            object: LockObject::Inode,
            holder: Some(holder),
            generation: Version { birth: 4, count: 9 },
            nonce: 1,
            lvb: Lvb::default(),
            giver: None,
            payload: 0,
        }
    }

    #[test]
    fn only_a_release_explains_a_later_generation() {
        let (me, other) = (holder(1, 1), holder(2, 5));
        let mine = acquired(&prepared(7, other, 1), me, 2);
        let given = released(&mine, me.slot, Some(other), Lvb::default(), 3);
        let later = released(&given, other.slot, None, Lvb::default(), 4);
        assert!(follows_release(&given, me, &later));
        assert!(!follows_release(&given, me, &mine), "older generation");
        assert!(!follows_release(&given, me, &Lock { nonce: 9, ..given }), "same generation");
        assert!(!follows_release(&mine, me, &given), "it was still ours");
        let next = Lock { generation: Version { birth: 8, ..later.generation }, ..later };
        assert!(!follows_release(&given, me, &next), "another object's");
    }

    #[test]
    fn a_holder_is_stale_only_below_its_slots_incarnation() {
        let lock = held_by(holder(5, 8));
        let me = holder(1, 1);
        let state = |now| classify(&lock, me, |_| now);
        assert_eq!(state(None), LockState::Held(holder(5, 8)));
        assert_eq!(state(Some(7)), LockState::Held(holder(5, 8)));
        assert_eq!(state(Some(8)), LockState::Held(holder(5, 8)));
        assert_eq!(state(Some(9)), LockState::Stale(holder(5, 8)));
    }

    #[test]
    fn a_lock_of_our_previous_incarnation_is_stale() {
        assert_eq!(classify(&held_by(holder(1, 3)), holder(1, 3), |_| Some(3)), LockState::Ours);
        let former = classify(&held_by(holder(1, 2)), holder(1, 3), |_| Some(3));
        assert_eq!(former, LockState::Stale(holder(1, 2)));
    }

    #[test]
    fn every_change_raises_the_generation() {
        let lock = held_by(holder(5, 8));
        let changes = [
            acquired(&lock, holder(1, 1), 2),
            released(&lock, SlotNo(5), None, Lvb::default(), 2),
            released(&lock, SlotNo(5), Some(holder(1, 1)), Lvb::default(), 2),
            deleted(&lock, 2),
        ];
        for change in changes {
            assert!(change.generation > lock.generation);
            assert_ne!(change.nonce, lock.nonce);
        }
    }

    #[test]
    fn a_transferred_lock_names_its_successor() {
        let given =
            released(&held_by(holder(5, 8)), SlotNo(5), Some(holder(1, 1)), Lvb::default(), 2);
        assert_eq!(given.mode, LockMode::Exclusive);
        assert_eq!((given.holder, given.giver), (Some(holder(1, 1)), Some(SlotNo(5))));
    }

    /// A host could not read its new orphan list and freed the lock with the empty value block of a
    /// prepared lock. The checker then reported a sound volume as damaged.
    #[test]
    fn an_unreadable_block_does_not_free_a_prepared_lock() {
        let me = Holder { slot: SlotNo(2), incarnation: Incarnation(1) };
        let before = prepared(2, me, 1);
        let after = restored(&before, &acquired(&before, me, 2), me, 3);
        assert!(matches!(classify(&after, me, |_| Some(1)), LockState::Stale(_)));
    }
}
