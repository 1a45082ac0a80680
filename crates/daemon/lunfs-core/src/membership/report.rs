//! Reports the steps of a takeover to the log and to the environment.

use lunfs_format::{Heartbeat, HeartbeatState};

use super::Membership;
use crate::env::{ReplayStats, TakeoverStep};

impl Membership {
    pub(super) fn report(&self, dead: &Heartbeat, step: TakeoverStep<'_>) {
        let (slot, name, message) = (dead.slot.0, &dead.name, step.message());
        match step {
            TakeoverStep::Claimed => {
                let incarnation = dead.incarnation.0;
                let last_word = dead.state == HeartbeatState::Dead;
                tracing::warn!(event = "claim", slot, incarnation, name, last_word, "{message}");
            }
            TakeoverStep::Recovered(done) => {
                let ReplayStats { records, applied, refused, in_place, revoked } = done;
                tracing::warn!(
                    event = "recovered",
                    slot,
                    name,
                    records,
                    applied,
                    refused,
                    in_place,
                    revoked,
                    "{message}"
                );
            }
            TakeoverStep::HandedBack(error) => {
                tracing::error!(event = "claim_handed_back", slot, %error, "{message}");
            }
            TakeoverStep::Kept(error) => {
                tracing::error!(event = "claim_kept", slot, name, %error, "{message}");
            }
        }
        if let Some(on_takeover) = self.device.env.on_takeover {
            on_takeover(dead, step);
        }
    }
}
