//! Waits for the late writes of a dead host before its claim, not under it.
//!
//! A takeover occupies its host, and cannot be interrupted. So the bound on late writes passes
//! while nothing is claimed: the waits for several dead hosts overlap, a host that has proof goes
//! first, and one that was only paused registers again and loses nothing. Safety does not depend
//! on this, since the fence after the claim waits for whatever is left.

use std::time::Duration;

use lunfs_format::{Heartbeat, HeartbeatState};

use super::preempt::Removal;
use crate::membership::Membership;
use crate::membership::claim::holder_of;
use crate::reservation::Writes;

/// A host that keeps registering without a heartbeat is claimed after this many bounds.
const BOUNDS_MAX: u32 = 2;

impl Membership {
    /// The bound on late writes, or zero if the array does not fence.
    pub(crate) fn late_writes(&self) -> Duration {
        self.array.as_ref().map_or(Duration::ZERO, |array| array.registration.late_writes())
    }

    /// Starts the wait for the late writes of a dead host, if its fence will need one. That may
    /// remove its key. Returns whether the claim is to be postponed.
    pub(in crate::membership) async fn begin_late_writes(&self, victim: &Heartbeat) -> bool {
        let Some(array) = &self.array else { return false };
        let Some(key) = victim.fence_key else { return false };
        let registration = &array.registration;
        // After an error the claim goes ahead, and its fence reports that.
        let must_wait = match registration.writes_of(key) {
            Writes::InUse(_) if registration.assurances().awaits_aborts => {
                let status = self.intact_status(array).await;
                status.is_ok_and(|it| !it.keys.contains(&key) || !registration.can_abort(key))
            }
            Writes::InUse(_) => true,
            // The waits for other keys on its paths begin now, too.
            Writes::Missing(_) => !array.postponed.borrow().contains_key(&holder_of(victim)),
            Writes::Drained(_) => false,
        };
        if must_wait {
            let _ = self.remove_keys_of(array, victim, Removal::Early).await;
        }
        self.postpone_claim(victim)
    }

    /// Whether a wait that `begin_late_writes` has started goes on.
    pub(in crate::membership) fn keep_postponed(&self, victim: &Heartbeat) -> bool {
        let postponed = self.array.as_ref().map(|array| &array.postponed);
        postponed.is_some_and(|all| all.borrow().contains_key(&holder_of(victim)))
            && self.postpone_claim(victim)
    }

    /// Whether the claim of `victim` waits for its late writes. Other waits then last longer.
    fn postpone_claim(&self, victim: &Heartbeat) -> bool {
        let Some(array) = &self.array else { return false };
        let Some(left) = self.late_writes_left(victim) else { return false };
        let (now, mut postponed) = (self.device.now(), array.postponed.borrow_mut());
        postponed.retain(|host, _| !self.has_ended(*host));
        let earlier = postponed.get(&holder_of(victim)).filter(|(at, _)| *at == victim.counter);
        if earlier.is_none() {
            log_wait(victim, left);
        }
        let since = earlier.map_or(now, |(_, since)| *since);
        postponed.insert(holder_of(victim), (victim.counter, since));
        self.device.note_late_writes(now + left);
        now < since + BOUNDS_MAX * self.late_writes()
    }

    /// Lets other waits last longer while another host waits for late writes under its claim.
    pub(in crate::membership) fn allow_for_claim(&self, claim: &Heartbeat) {
        let has_proof =
            self.array.as_ref().is_none_or(|it| it.registration.assurances().awaits_aborts);
        if let (HeartbeatState::Claimed, false, Some(since)) =
            (claim.state, has_proof, self.declared_dead_since(claim))
        {
            self.device.note_late_writes(since + self.late_writes());
        }
    }

    /// The time until the claim of a dead host, if that is postponed.
    pub(crate) fn late_writes_left(&self, host: &Heartbeat) -> Option<Duration> {
        let array = self.array.as_ref()?;
        let end = array.registration.late_writes_end(host.fence_key?)?;
        Some(end.since(self.device.now()))
    }
}

fn log_wait(victim: &Heartbeat, left: Duration) {
    tracing::warn!(
        event = "late_writes",
        slot = victim.slot.0,
        name = victim.name,
        seconds = left.as_secs_f64().round() as u64,
        "the array admits no new write of this host, but has not confirmed the end of the \
         earlier ones; the takeover waits for them"
    );
}
