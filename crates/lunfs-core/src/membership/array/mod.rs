//! Membership of a volume whose hosts the array fences, by persistent reservations.
//!
//! Invariants:
//! - R15: a host registers only while its gate is held and no write is in flight, and reopens the
//!   gate only if its slot is still its own afterwards. A takeover claims before it preempts, so
//!   either the host sees the claim, or the preemption removes the new registration.
//! - R16: a fence is confirmed only while the reservation is in place, the victim's key is gone,
//!   and every other key belongs to a host that was alive beside the victim.
//! - R17: a key on a path is replaced only if its process has ended, and the last host to leave
//!   stays registered.
//!
//! | module | contents |
//! |---|---|
//! | `admission` | who may join, and the first registration (R17) |
//! | `registration` | checking, restoring and ending our registration (R15, R17) |
//! | `preempt` | the fence, and the removal of stray keys (R16) |
//! | `exclusive` | the reservation of format and repair |

mod admission;
pub(super) mod exclusive;
mod preempt;
mod registration;

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};

use lunfs_format::{Holder, ReservationKey, Superblock};

use crate::env::{Env, Instant};
use crate::error::{Error, Kind, Result};
use crate::reservation::Registration;

/// What a host knows about keys.
pub(super) struct ArrayFence {
    pub registration: Registration,
    /// Earlier hosts of this machine whose processes have ended.
    pub predecessors: RefCell<BTreeSet<Holder>>,
    /// Keys whose commands are known to have ended: this host preempted or replaced them.
    aborted: RefCell<BTreeSet<ReservationKey>>,
    /// Keys of inactive hosts, each with its heartbeat counter, and when each was first missing.
    vanished: RefCell<BTreeMap<(ReservationKey, u64), Instant>>,
    /// Registered keys that no slot names, and when each was first seen.
    strays: RefCell<BTreeMap<ReservationKey, Instant>>,
    /// Since when attempts to restore the registration have failed although the array answers.
    failing_since: Cell<Option<Instant>>,
}

impl ArrayFence {
    /// `None`: the LUN is used without reservations.
    pub fn new(env: &Env) -> Option<ArrayFence> {
        Some(ArrayFence {
            registration: Registration::new(env)?,
            predecessors: RefCell::default(),
            aborted: RefCell::default(),
            vanished: RefCell::default(),
            strays: RefCell::default(),
            failing_since: Cell::new(None),
        })
    }
}

/// Fails unless this environment fences and locks as all other hosts of the volume do.
pub fn ensure_same_fence(env: &Env, superblock: &Superblock) -> Result<()> {
    let lun = env.lun.reservations().map(|array| array.device_identity());
    match fence_mismatch(superblock.device_identity.as_deref(), lun.as_deref()) {
        // No other host can use reservations either.
        // Equivalent mutation (is_none()` with true): a LUN with reservations is never private.
        Some(_) if lun.is_none() && env.fence.is_private() => Ok(()),
        Some(why) => Err(Error::new(Kind::Invalid, format!("{why}; nothing was changed"))),
        None => Ok(()),
    }
}

fn fence_mismatch(volume: Option<&str>, lun: Option<&str>) -> Option<String> {
    match (volume, lun) {
        (Some(volume), Some(lun)) if volume != lun => Some(format!(
            "the volume belongs to the LUN {volume}, but this is {lun}. If this is a copy, read it \
             with `mount --copy`, or make it a volume of its own with `lunfs resignature`. If the \
             volume was moved here, run `lunfs tune --fence reservation`"
        )),
        (Some(_), None) | (None, Some(_)) => {
            Some("the fence of the volume was just changed; mount again".into())
        }
        (Some(_), Some(_)) | (None, None) => None,
    }
}
