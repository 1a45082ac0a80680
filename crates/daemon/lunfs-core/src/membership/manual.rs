//! Takeovers that no heartbeat timeout triggers: on an administrator's order, and of hosts that
//! have claimed each other.

use std::time::Duration;

use lunfs_format::{Heartbeat, HeartbeatState, Holder, SlotNo};
use lunfs_rules::rejoin::Refusal;

use super::Membership;
use super::claim::{Verdict, holder_of};
use super::join::heartbeats;
use super::liveness::foreign;
use super::monitor::POLL_INTERVAL;
use super::slots::is_running;
use crate::error::{Error, Kind, Result};

/// Pause after a failure that needs an administrator.
pub(super) const LONG_PAUSE: Duration = Duration::from_secs(60);

impl Membership {
    /// Fences and recovers every other host of this name, alive or not, and returns them.
    pub(crate) async fn fence_host(&self, name: &str) -> Result<Vec<Holder>> {
        let hosts = self.hosts_named(name).await?;
        self.scan_used().await?;
        self.ensure_one_reservation(&|host| hosts.contains(&host)).await?;
        for host in &hosts {
            self.fence_now(*host).await?;
        }
        Ok(hosts)
    }

    /// The other hosts of this name. `NotFound`: there is none.
    pub(crate) async fn hosts_named(&self, name: &str) -> Result<Vec<Holder>> {
        let seen = self.region.scan(&self.device).await?;
        let named = heartbeats(&seen).filter(|host| host.state != HeartbeatState::Free);
        let named = named.filter(|host| host.name == name && host.slot != self.slot());
        let hosts: Vec<Holder> = named.map(holder_of).collect();
        if hosts.is_empty() {
            let why = match name == self.options.name {
                true => format!("{name:?} is this host; unmount it, or fence it from another one"),
                false => format!(
                    "no host is named {name:?}; `lunfs hosts` lists them. If it was taken \
                     over, --absent keeps it from rejoining"
                ),
            };
            return Err(Error::new(Kind::NotFound, why));
        }
        Ok(hosts)
    }

    /// Self-fences because our slot holds `seen`, which is not ours, and notes if that forbids a
    /// rejoin.
    pub(super) fn self_fence_on_lost_slot(&self, seen: &Heartbeat) -> Error {
        let own = self.me().incarnation;
        let refusal = match seen.state {
            _ if seen.incarnation > own => None,
            _ if seen.incarnation < own => Some(Refusal::RolledBack),
            HeartbeatState::Free => Some(Refusal::RolledBack),
            _ => None,
        };
        self.rejoin_refusal.set(self.rejoin_refusal.get().or(refusal));
        self.device.self_fence(foreign(seen))
    }

    async fn fence_now(&self, host: Holder) -> Result<()> {
        let began = self.device.now();
        while !self.has_ended(host) {
            let serialised = self.recovering.lock().await;
            // Equivalent mutation (before the statement above): the claim compares the image.
            let victim = self.region.heartbeat(&self.device, host.slot).await?;
            // Now, or its last heartbeat would later count as a use of the preempted key.
            self.observe(&victim, self.device.now());
            // Equivalent mutation (is_due(&victim)` with true): a failed claim is repeated sooner.
            if holder_of(&victim) == host && is_running(&victim) && self.is_due(&victim) {
                // The claim fails if a heartbeat lands first.
                // Equivalent mutation (ignore the error): the loop repeats it.
                self.take_over(&victim, Verdict::FenceThenClaim).await?;
            }
            drop(serialised);
            // Equivalent mutation (ignore the error): the loop repeats it.
            self.recover_if_dead(host.slot).await?;
            if let Some(why) = self.obstacle(host, began) {
                return Err(why);
            }
            // Equivalent mutation (> with >=): one nanosecond.
            // Equivalent mutation (has_ended(host)` with true): matters only at the deadline.
            if !self.has_ended(host) && self.device.now().since(began) > self.claim_limit() {
                let why = "its takeover has not ended, so it may not be fenced; see `lunfs hosts`";
                return Err(Error::new(Kind::Busy, why));
            }
            // Equivalent mutation (before the statement above): the deadline is noticed later.
            self.device.sleep_with_jitter(POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Handles a cycle of claims, in which `claimer` has claimed `victim`. Hosts leave one if they
    /// fence each other by order, or use one LUN under two names.
    pub(super) async fn break_claim_cycle(
        &self,
        victim: &Heartbeat,
        claimer: &Heartbeat,
    ) -> Result<()> {
        if !self.is_due(victim) {
            return Ok(());
        }
        let Some(array) = &self.array else {
            self.note_claim_cycle(victim, claimer.slot);
            return Ok(());
        };
        // The claimer's own slot is claimed, so it never writes again once it is fenced. That ends
        // its claim as its recovery would.
        self.preempt(array, claimer).await?;
        self.take_over_if_unchanged(victim, Verdict::Claim).await
    }

    fn note_claim_cycle(&self, heartbeat: &Heartbeat, claimer: SlotNo) {
        tracing::error!(
            event = "claimed_in_a_circle",
            slot = heartbeat.slot.0,
            claimer = claimer.0,
            "two dead hosts were recovering each other, so neither can be recovered and their \
             locks stay held; unmount everywhere and run `lunfs check --repair`"
        );
        let why = "two dead hosts were recovering each other; unmount everywhere and run \
                   `lunfs check --repair`";
        self.note_unrecovered(heartbeat, LONG_PAUSE, Error::new(Kind::Corrupt, why));
    }
}
