//! What programs have locked of files: no two of them may have what excludes each other, unless the
//! one who had it first died and was recovered.
//!
//! What is in here is certain: a lock comes in when its program was told, and goes out before its
//! program gives it up.

use std::collections::BTreeMap;

use lunfs_core::RangeRequest;
use lunfs_format::{Holder, LOCK_LAST, LockCall, RangeMode};

/// Parts of a file that are locked together; the last one goes to the end of all files.
pub const UNITS: u64 = 8;
/// Bytes of a part.
const UNIT: u64 = 1 << 12;

/// Who locks: a life of a host, and a number of its kernel's.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct LockOwner {
    /// The life.
    pub life: (u32, u64),
    /// The number.
    pub id: u64,
    /// `flock` instead of `fcntl`: the two do not see each other.
    pub is_flock: bool,
}

/// What one lock owner has of one file.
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

fn parts(wish: &RangeRequest) -> std::ops::RangeInclusive<usize> {
    let part = |byte: u64| usize::try_from((byte / UNIT).min(UNITS - 1)).unwrap_or(0);
    part(wish.first)..=part(wish.last)
}

impl LockOwner {
    /// Who asks for this on a host.
    pub fn of(life: Holder, wish: &RangeRequest) -> LockOwner {
        let life = (life.slot.0, life.incarnation.0);
        LockOwner { life, id: wish.id, is_flock: wish.call == LockCall::Flock }
    }
}

impl Ranges {
    /// A program asks for a lock. What it lowers by that may be somebody else's at once; `flock`
    /// gives up what it changes.
    pub fn ask(&mut self, file: u64, lock_owner: LockOwner, wish: &RangeRequest) {
        let Some(held) = self.0.get_mut(&(file, lock_owner)) else { return };
        held.changes += 1;
        for part in &mut held.parts[parts(wish)] {
            *part = match *part {
                Some(mode) if lock_owner.is_flock && mode != wish.mode => None,
                Some(_) if wish.mode == RangeMode::Read => Some(RangeMode::Read),
                other => other,
            };
        }
    }

    /// It was told that it has it. Returns how many lock owners that are dead had something there.
    pub fn had(
        &mut self,
        file: u64,
        lock_owner: LockOwner,
        wish: &RangeRequest,
        is_over: impl Fn((u32, u64)) -> bool,
    ) -> Result<u64, String> {
        let against = self.against(file, lock_owner, wish);
        for (other, _) in &against {
            if !is_over(other.life) {
                return Err(format!(
                    "{other:?} has a part of file {file} that {lock_owner:?} was told it has: {wish:?}"
                ));
            }
            self.0.remove(&(file, *other));
        }
        let held = self.0.entry((file, lock_owner)).or_default();
        held.parts[parts(wish)].fill(Some(wish.mode));
        held.changes += 1;
        Ok(against.len() as u64)
    }

    /// It begins to give up a range, or all.
    pub fn unlock(&mut self, file: u64, lock_owner: LockOwner, wish: &RangeRequest) {
        if let Some(held) = self.0.get_mut(&(file, lock_owner)) {
            held.parts[parts(wish)].fill(None);
            held.changes += 1;
        }
    }

    /// Who has something that excludes this, and how often what it has had changed.
    pub fn against(
        &self,
        file: u64,
        lock_owner: LockOwner,
        wish: &RangeRequest,
    ) -> Vec<(LockOwner, u64)> {
        let excludes = |mode: &Option<RangeMode>| {
            mode.is_some_and(|mode| (mode, wish.mode) != (RangeMode::Read, RangeMode::Read))
        };
        let others = self.0.iter().filter(|((of, other), _)| {
            *of == file && other.is_flock == lock_owner.is_flock && *other != lock_owner
        });
        let against = others.filter(|(_, held)| held.parts[parts(wish)].iter().any(excludes));
        against.map(|((_, other), held)| (*other, held.changes)).collect()
    }
}
