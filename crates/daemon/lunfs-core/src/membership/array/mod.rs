//! Membership of a volume whose hosts the array fences, by persistent reservations.
//!
//! Invariants:
//! - R15: a host registers only while its gate is held and no write is in flight, and reopens the
//!   gate only if its slot is still its own afterwards. A takeover claims before it preempts, so
//!   either the host sees the claim, or the preemption removes the new registration.
//! - R16: a fence is confirmed only while the reservation is in place, the victim's key is gone,
//!   every other key belongs to a host that was alive beside the victim, and the writes under the
//!   removed keys have ended.
//! - R17: a key on a path is replaced only if its process has ended, and the last host to leave
//!   stays registered.
//! - R22: a position in the intent area has one writer.
//! - R35: a position or the reservation of a tool passes on at once only if the LUN shows it
//!   closed. A key is in at most one slot.
//! - R42: a host joins, and fences another, only if both write under one reservation.
//!
//! | module | contents |
//! |---|---|
//! | `admission` | who may join, and the first registration (R17) |
//! | `position` | a joining host's position in the intent area (R22) |
//! | `registration` | checking, restoring and ending our registration (R15, R17) |
//! | `preempt` | the fence (R16) |
//! | `sweep` | the removal of keys that belong to no host |
//! | `unity` | all hosts and paths share one reservation (R42) |
//! | `postpone` | waiting for late writes before the claim |
//! | `exclusive` | the reservation of format and repair |

mod admission;
pub(super) mod exclusive;
mod position;
mod postpone;
mod preempt;
mod registration;
mod sweep;
mod unity;

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::future::poll_fn;
use std::rc::Rc;
use std::task::Poll;

use lunfs_format::{Holder, Locking, ReservationKey, Superblock};

use super::Membership;
use crate::device::Device;
use crate::env::{Env, Fabric, Instant, IoFuture};
use crate::error::{Error, Kind, Result};
use crate::intent::Intents;
use crate::reservation::Registration;
use crate::waits::Wait;

/// What a host knows about keys.
pub(super) struct ArrayFence {
    pub registration: Rc<Registration>,
    /// The number of registrations in our last heartbeat.
    published: Cell<usize>,
    /// The I/O of intent records.
    intents_task: RefCell<Option<IoFuture<()>>>,
    /// The state of the paths when keys and reservation were last found in place.
    checked: Cell<Option<Fabric>>,
    /// The state of paths and hosts when keys and hosts were last found to match.
    swept: Cell<Option<sweep::Occasion>>,
    unity: unity::Unity,
    /// Until when a host that we have fenced is expected to leave a key behind.
    sweep_until: Cell<Instant>,
    /// Earlier hosts of this machine whose processes have ended.
    pub predecessors: RefCell<BTreeSet<Holder>>,
    /// Dead hosts whose claim has been postponed, each with its heartbeat counter and since when.
    postponed: RefCell<BTreeMap<Holder, (u64, Instant)>>,
    /// When this host last found that the array had dropped the reservation.
    lost_at: Cell<Option<Instant>>,
    is_loss_logged: Cell<bool>,
    /// Registered keys that no slot names, and when each was first seen.
    strays: RefCell<BTreeMap<ReservationKey, Instant>>,
    /// Since when attempts to restore the registration have failed although the array answers.
    failing_since: Cell<Option<Instant>>,
    /// Names the first of these failures.
    failing: RefCell<Option<Wait>>,
}

impl ArrayFence {
    /// `None`: the LUN is used without reservations.
    pub fn new(device: &Device, sb: &Superblock) -> Option<ArrayFence> {
        let registration = Rc::new(Registration::new(&device.env)?);
        registration.adopt_settings(sb);
        let intents_task = (sb.locking() == Locking::Intents).then(|| {
            let (intents, task) = Intents::new(&device.env, sb, &registration, &device.counters);
            device.intents.get_or_init(|| intents);
            task
        });
        Some(ArrayFence {
            registration,
            intents_task: RefCell::new(intents_task),
            published: Cell::new(0),
            checked: Cell::new(None),
            swept: Cell::new(None),
            unity: unity::Unity::default(),
            sweep_until: Cell::default(),
            predecessors: RefCell::default(),
            failing: RefCell::default(),
            postponed: RefCell::default(),
            lost_at: Cell::default(),
            is_loss_logged: Cell::default(),
            strays: RefCell::default(),
            failing_since: Cell::new(None),
        })
    }
}

impl Membership {
    /// Continues the waits for late writes that an earlier attempt to join has begun.
    pub(crate) async fn inherit(&self, earlier: &Membership) {
        let (Some(array), Some(before)) = (&self.array, &earlier.array) else { return };
        array.registration.inherit_keys(&before.registration);
        let intents = self.device.intents.get().zip(earlier.device.intents.get());
        // Without them, nothing would show that a key has been in use since.
        if let Some((own, old)) = intents {
            array.registration.inherit(&before.registration);
            own.inherit(old).await;
        }
    }

    /// Does the I/O of intent records, if the volume has them. Never returns. It may be cancelled
    /// and resumed, but must be polled whenever a sector is changed.
    pub(crate) async fn run_intents(&self) {
        poll_fn(|context| {
            let mut task = self.array.as_ref().map(|array| array.intents_task.borrow_mut());
            let task = task.as_mut().and_then(|task| task.as_mut());
            task.map_or(Poll::Pending, |task| task.as_mut().poll(context))
        })
        .await;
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
