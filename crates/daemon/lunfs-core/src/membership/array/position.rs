//! Finds a position in the intent area for a joining host (R22).
//!
//! ```text
//! choose one that no slot names -> register a key for it -> preempt other keys for it
//!   -> unchanged? -> closed, or wait -> named by no slot? -> opening -> is our key still there?
//! ```
//!
//! Of two hosts that choose the same, one preempts the other. The preempted one has either written
//! its opening before, which the other then reads, or misses its key in the last step.

use std::collections::BTreeSet;
use std::rc::Rc;

use lunfs_format::{HeartbeatState, Position, ReservationKey};

use super::ArrayFence;
use crate::error::{Error, Kind, Result};
use crate::intent::rules::{Entry, choose_position};
use crate::intent::{Intents, Standing};
use crate::membership::Membership;
use crate::membership::join::heartbeats;
use crate::membership::liveness::lease;
use crate::membership::slots::SlotReading;
use crate::reservation::RETRY_PAUSE;

impl Membership {
    /// A position that seems free, and what it holds. `local`: the keys on our paths. Another
    /// joining host gets one lease for its opening, after which the next position can be taken.
    pub(super) async fn find_position(
        &self,
        array: &ArrayFence,
        intents: &Intents,
        local: &[ReservationKey],
    ) -> Result<Option<(Position, Entry)>> {
        let end = self.device.now() + lease(self.sb.timing);
        loop {
            let area = intents.survey().await?;
            intents.observe(area.clone());
            let named = named_positions(&self.scan_used().await?);
            let keys = array.registration.status().await?.keys.into_iter();
            let keyed = keys.filter(|key| !local.contains(key)).map(Position::of).collect();
            let best = choose_position(&area, &named, &keyed, |host| self.has_ended(host));
            if best.is_some_and(|best| !keyed.contains(&best)) || self.device.now() >= end {
                return Ok(best.map(|best| (best, area[best.0 as usize].clone())));
            }
            self.device.sleep_with_jitter(RETRY_PAUSE).await;
        }
    }

    /// Makes the position of our registered key ours alone, if it still holds `entry`. If that
    /// fails, the gate is held, and the mount starts again. `false`: it has only waited for late
    /// writes.
    pub(super) async fn secure_position(
        &self,
        array: &ArrayFence,
        intents: &Rc<Intents>,
        entry: &Entry,
    ) -> Result<bool> {
        assert!(!self.has_slot(), "a host keeps its position");
        let registration = &array.registration;
        let (position, generation) = (Position::of(registration.key()), registration.generation());
        let ensure_unused = async || {
            let is_named = named_positions(&self.scan_used().await?).contains(&position);
            // After the slots: a host that leaves changes its mark before it frees its slot.
            let area = intents.survey().await?;
            let is_unused = !is_named && area.get(position.0 as usize) == Some(entry);
            intents.observe(area);
            let why = "another host has joined at the same time";
            if is_unused { Ok(()) } else { Err(Error::new(Kind::Busy, why)) }
        };
        let secured = async {
            // Spares a host that has begun to join since the choice.
            ensure_unused().await?;
            registration.remove_keys(|key| Position::of(key) == position).await?;
            if !intents.outlast_predecessor(entry).await? {
                return Ok(false);
            }
            // A host that was preempted above may have written until now.
            ensure_unused().await?;
            registration.confirm(generation);
            intents.open(entry).await?;
            // The opening may have been admitted before a preemption, and have landed after it.
            registration.ensure_listed().await?;
            intents.advance_to(Standing::Joining);
            Ok(true)
        };
        secured.await.inspect_err(|_: &Error| self.device.hold())
    }
}

/// The positions of hosts that may register again.
fn named_positions(seen: &[SlotReading]) -> BTreeSet<Position> {
    let in_use = heartbeats(seen).filter(|host| host.state != HeartbeatState::Free);
    in_use.filter_map(|host| host.fence_key).map(Position::of).collect()
}
