//! Byte-range locks: two owners never hold conflicting locks, unless the first has died and been
//! recovered.
//!
//! The model holds only certain locks: one is added after it is granted and removed before it is
//! unlocked.

use std::collections::BTreeMap;

use lunfs_core::RangeRequest;
use lunfs_format::{Holder, LOCK_LAST, LockCall, RangeMode};

/// Parts of a file that are locked together; the last one goes to the end of all files.
pub const UNITS: u64 = 8;
/// Bytes of a part.
const UNIT: u64 = 1 << 12;

/// A lock owner: a host incarnation and an id from its kernel.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct LockOwner {
    /// Slot and incarnation.
    pub incarnation: (u32, u64),
    /// The kernel's id.
    pub id: u64,
    /// `flock` instead of `fcntl`: the two do not see each other.
    pub is_flock: bool,
}

/// The locks of one owner on one file.
#[derive(Debug, Default)]
struct Held {
    parts: [Option<RangeMode>; UNITS as usize],
    /// How often it changed.
    changes: u64,
}

/// All that is locked, by file and lock owner.
#[derive(Debug, Default)]
pub struct Ranges(BTreeMap<(u64, LockOwner), Held>);

/// First and last byte of some parts.
pub fn bytes(first: u64, last: u64) -> (u64, u64) {
    (first * UNIT, if last + 1 == UNITS { LOCK_LAST } else { (last + 1) * UNIT - 1 })
}

fn parts(request: &RangeRequest) -> std::ops::RangeInclusive<usize> {
    let part = |byte: u64| usize::try_from((byte / UNIT).min(UNITS - 1)).unwrap_or(0);
    part(request.first)..=part(request.last)
}

impl LockOwner {
    /// The owner of a request made on a host.
    pub fn of(incarnation: Holder, request: &RangeRequest) -> LockOwner {
        let incarnation = (incarnation.slot.0, incarnation.incarnation.0);
        LockOwner { incarnation, id: request.id, is_flock: request.call == LockCall::Flock }
    }
}

impl Ranges {
    /// Registers a request. A downgrade may take effect at once, and `flock` drops a lock that it
    /// converts.
    pub fn ask(&mut self, file: u64, lock_owner: LockOwner, request: &RangeRequest) {
        let Some(held) = self.0.get_mut(&(file, lock_owner)) else { return };
        held.changes += 1;
        for part in &mut held.parts[parts(request)] {
            *part = match *part {
                Some(mode) if lock_owner.is_flock && mode != request.mode => None,
                Some(_) if request.mode == RangeMode::Read => Some(RangeMode::Read),
                other => other,
            };
        }
    }

    /// Registers a grant. Returns the number of dead owners with conflicting locks.
    pub fn granted(
        &mut self,
        file: u64,
        lock_owner: LockOwner,
        request: &RangeRequest,
        is_over: impl Fn((u32, u64)) -> bool,
    ) -> Result<u64, String> {
        let conflicts = self.conflicts(file, lock_owner, request);
        for (other, _) in &conflicts {
            if !is_over(other.incarnation) {
                return Err(format!(
                    "{other:?} holds a range of file {file} granted to {lock_owner:?}: {request:?}"
                ));
            }
            self.0.remove(&(file, *other));
        }
        let held = self.0.entry((file, lock_owner)).or_default();
        held.parts[parts(request)].fill(Some(request.mode));
        held.changes += 1;
        Ok(conflicts.len() as u64)
    }

    /// Registers the start of an unlock.
    pub fn unlock(&mut self, file: u64, lock_owner: LockOwner, request: &RangeRequest) {
        if let Some(held) = self.0.get_mut(&(file, lock_owner)) {
            held.parts[parts(request)].fill(None);
            held.changes += 1;
        }
    }

    /// The owners of conflicting locks, each with its change count.
    pub fn conflicts(
        &self,
        file: u64,
        lock_owner: LockOwner,
        request: &RangeRequest,
    ) -> Vec<(LockOwner, u64)> {
        let excludes = |mode: &Option<RangeMode>| {
            mode.is_some_and(|mode| (mode, request.mode) != (RangeMode::Read, RangeMode::Read))
        };
        let others = self.0.iter().filter(|((of, other), _)| {
            *of == file && other.is_flock == lock_owner.is_flock && *other != lock_owner
        });
        let conflicts = others.filter(|(_, held)| held.parts[parts(request)].iter().any(excludes));
        conflicts.map(|((_, other), held)| (*other, held.changes)).collect()
    }
}
