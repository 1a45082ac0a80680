//! Finds a position in the intent area for a joining host (R22).
//!
//! ```text
//! choose one that no slot names -> register a key for it -> preempt other keys for it
//!   -> end the writes of its last record -> still named by no slot? -> write there
//! ```
//!
//! Of two hosts that choose the same, at least one sees the other's key. The preempted one has
//! either taken a slot before, which the last step shows, or does not register again.

use std::collections::BTreeSet;

use lunfs_format::{HeartbeatState, Position, ReservationKey};

use super::ArrayFence;
use crate::error::{Error, Kind, Result};
use crate::intent::Intents;
use crate::intent::rules::choose_position;
use crate::membership::Membership;
use crate::membership::join::heartbeats;
use crate::membership::liveness::lease;
use crate::membership::slots::SlotReading;
use crate::reservation::RETRY_PAUSE;

impl Membership {
    /// A key for a position that seems free. `local`: the keys on our paths, which it replaces.
    /// Another joining host gets one lease for its first record, which opens the next position.
    pub(super) async fn key_for_free_position(
        &self,
        (array, intents): (&ArrayFence, &Intents),
        local: &[ReservationKey],
    ) -> Result<Option<ReservationKey>> {
        let end = self.device.now() + lease(self.sb.timing);
        loop {
            let area = intents.read_area().await?;
            let named = named_positions(&self.scan_used().await?);
            let keys = array.registration.status().await?.keys.into_iter();
            let keyed = keys.filter(|key| !local.contains(key)).map(Position::of).collect();
            match choose_position(&area, &named, &keyed) {
                Some(free) if !keyed.contains(&free) => {
                    return Ok(Some(free.key(self.device.nonce())));
                }
                last if self.device.now() >= end => {
                    return Ok(last.map(|position| position.key(self.device.nonce())));
                }
                _ => self.device.sleep_with_jitter(RETRY_PAUSE).await,
            }
        }
    }

    /// Makes sure that the position of our registered key is ours alone. If that fails, the gate is
    /// held, and the mount starts again. `false`: it has only waited for late writes.
    pub(super) async fn secure_position(
        &self,
        array: &ArrayFence,
        intents: &Intents,
    ) -> Result<bool> {
        let registration = &array.registration;
        let (position, generation) = (Position::of(registration.key()), registration.generation());
        let ensure_unnamed =
            async || match named_positions(&self.scan_used().await?).contains(&position) {
                true => Err(Error::new(Kind::Busy, "another host has joined at the same time")),
                false => Ok(()),
            };
        let secured = async {
            // Spares a host that has joined since the choice.
            ensure_unnamed().await?;
            registration.remove_keys(|key| Position::of(key) == position).await?;
            if intents.sleep_for_position().await? {
                return Ok(false);
            }
            intents.take_position().await?;
            // Last: a host that was preempted above may have taken a slot until now.
            ensure_unnamed().await?;
            registration.confirm(generation);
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
