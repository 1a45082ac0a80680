//! Decides whether this machine may join, and registers its paths (R17).
//!
//! ```text
//! lock the paths -> read their keys -> watch the hosts until each is alive or silent
//!   -> register, reserve -> preempt what remains of this machine's earlier hosts -> take a slot
//! ```
//!
//! Registering replaces the key on a path without aborting its commands. The host with that key
//! could then no longer be fenced, so its end must be proven first.

use std::collections::BTreeSet;

use futures_util::future::join_all;
use lunfs_format::{Heartbeat, HeartbeatState, ReservationKey, SlotNo};

use super::ArrayFence;
use crate::env::KeyHints;
use crate::error::{Error, Kind, Result};
use crate::format::ensure_same_locking;
use crate::membership::Membership;
use crate::membership::claim::holder_of;
use crate::membership::join::{SILENCES_MAX, heartbeats};
use crate::membership::liveness::{claim_wait, interval};
use crate::membership::slots::{SlotReading, is_running};
use crate::reservation::rules::{describe, obstacle};
use crate::reservation::{covered_keys, ensure_known, keys_of};

/// How often a joining host waits for the late writes of its predecessors.
const WAITS_MAX: u32 = 5;

/// How the host in a slot is related to a joining process.
#[derive(Clone, Copy, Debug, Default)]
struct Relation {
    /// Its key is on one of our paths, or admits them.
    shares_path: bool,
    is_of_this_boot: bool,
    is_of_this_machine: bool,
}

/// What its slot shows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Activity {
    Unknown,
    Alive,
    /// Silent for the timeout, marked dead or claimed.
    Ended,
}

/// What a joining process does about another host.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Admission {
    /// Watch its slot longer.
    Watch,
    /// It is alive on another machine.
    Peer,
    /// It is alive, and cannot be fenced without us.
    Refuse,
    /// Replace its key, once its process is proven to have ended.
    Replace,
    /// Preempt its key, which may be on a path of ours that is down now.
    Preempt,
    /// Leave it to the ordinary takeover.
    Ignore,
}

fn decide_admission(relation: Relation, activity: Activity) -> Admission {
    let Relation { shares_path, is_of_this_boot, is_of_this_machine } = relation;
    match activity {
        // It held the lock of the paths, which is ours now.
        _ if shares_path && is_of_this_boot => Admission::Replace,
        Activity::Unknown => Admission::Watch,
        Activity::Alive if shares_path || is_of_this_boot => Admission::Refuse,
        Activity::Alive => Admission::Peer,
        Activity::Ended if shares_path => Admission::Replace,
        Activity::Ended if is_of_this_boot || is_of_this_machine => Admission::Preempt,
        Activity::Ended => Admission::Ignore,
    }
}

impl Membership {
    /// Returns all slots, or none if the intent area is full. If one is free, this host is
    /// registered and may take it.
    pub(in crate::membership) async fn admit(
        &self,
        array: &ArrayFence,
    ) -> Result<Vec<SlotReading>> {
        array.registration.lock_paths()?;
        array.registration.hint_keys(self.key_hints().await?);
        for _ in 0..WAITS_MAX {
            if let Some(seen) = self.try_to_admit(array).await? {
                return Ok(seen);
            }
        }
        Err(refuse("other hosts keep dying while they change locks; try again"))
    }

    /// A machine without a hardware ID is recognised by the name of its host. A wrong guess only
    /// costs commands.
    async fn key_hints(&self) -> Result<KeyHints> {
        let mut hints = KeyHints::default();
        for host in heartbeats(&self.scan_used().await?) {
            match self.relation(host, &[]).is_of_this_machine || host.name == self.options.name {
                true => hints.local.extend(host.fence_key),
                false => hints.foreign.extend(host.fence_key),
            }
        }
        Ok(hints)
    }

    /// `None`: it has waited for late writes, so long that all must be examined again.
    async fn try_to_admit(&self, array: &ArrayFence) -> Result<Option<Vec<SlotReading>>> {
        let registration = &array.registration;
        let (status, paths) = registration.survey().await?;
        let (local, covered) = (keys_of(&paths), covered_keys(&status, &paths));
        if let Some(reservation) = obstacle(&status, &local) {
            return Err(refuse(&describe(reservation)));
        }
        let mut admitting = registration.keys_of_initiator().await?;
        if admitting.is_empty() {
            registration.ensure_enforced(&paths).await?;
        }
        admitting.extend(&local);
        let (seen, hosts) = self.watch_hosts(&admitting).await?;
        let earlier = self.earlier_hosts(array, hosts, &admitting).await?;
        if heartbeats(&seen).all(|slot| slot.state != HeartbeatState::Free) {
            return Ok(Some(seen));
        }
        // Before registering: other hosts remove a key that stays without a slot.
        if earlier.iter().any(|(_, is_of_this_boot)| *is_of_this_boot) {
            registration.outlast_connections().await;
        }
        if status.reservation.is_some_and(|found| found.holder.is_some()) {
            registration.succeed_tool(status.reservation, &local, &covered).await?;
            return Ok(None);
        }
        let mut position = None;
        if let Some(intents) = self.device.intents.get() {
            let Some((free, entry)) = self.find_position(array, intents, &local).await? else {
                return Ok(Some(Vec::new()));
            };
            registration.set_key(free.key(self.device.nonce()));
            position = Some((intents, entry));
        }
        self.establish(array, async |paths| ensure_known(paths, &local)).await?;
        for key in covered.iter().copied().filter(|key| *key != registration.key()) {
            registration.note_replaced(key, earlier.contains(&(key, true)));
        }
        for (key, _) in earlier {
            // Before our first write. If a path returned with an earlier key, and this host hung,
            // its writes would pass there after our own key was preempted.
            self.remove_key(array, key).await?;
        }
        // The key of a host that has freed its slot may be on a path that is down, too. A third
        // host would sweep it with a write of ours under it, and our fence would wait for none.
        for key in local.iter().filter(|key| !covered.contains(key) && self.is_stray(**key)) {
            self.remove_key(array, *key).await?;
            // On LIO, each removal ends the admission of the whole machine.
            self.establish(array, async |paths| ensure_known(paths, &[])).await?;
        }
        // After registering, before the first write: a later `lunfs tune` preempts us.
        ensure_same_locking(&self.device.env, &self.sb).await?;
        let Some((intents, entry)) = position else { return Ok(Some(seen)) };
        Ok(self.secure_position(array, intents, &entry).await?.then_some(seen))
    }

    /// Fails if a host keeps this one out. Otherwise returns the keys of this machine's earlier
    /// hosts, and for each whether it ran in this boot.
    async fn earlier_hosts(
        &self,
        array: &ArrayFence,
        hosts: Vec<(Heartbeat, Admission)>,
        local: &[ReservationKey],
    ) -> Result<Vec<(ReservationKey, bool)>> {
        let mut earlier = Vec::new();
        for (host, admission) in &hosts {
            match admission {
                Admission::Refuse => return Err(refuse(&inseparable(host, local))),
                Admission::Watch | Admission::Peer => {
                    let unchanged =
                        |e: Error| Error::new(e.kind, format!("{e}; nothing was changed"));
                    self.ensure_may_join_beside(host).map_err(unchanged)?;
                }
                Admission::Replace => {
                    self.ensure_exited(host).await?;
                    // Equivalent mutation (before the statement above): an error ends the mount.
                    array.predecessors.borrow_mut().insert(holder_of(host));
                }
                Admission::Preempt | Admission::Ignore => {}
            }
            if let Admission::Replace | Admission::Preempt = admission {
                let is_of_this_boot = host.boot == self.options.identity.boot;
                earlier.extend(host.fence_key.map(|key| (key, is_of_this_boot)));
            }
        }
        Ok(earlier)
    }

    /// Reads all slots, and watches those in use until each host is known to be alive or silent.
    /// A host that is still unknown after a bounded time counts as alive.
    async fn watch_hosts(
        &self,
        local: &[ReservationKey],
    ) -> Result<(Vec<SlotReading>, Vec<(Heartbeat, Admission)>)> {
        let end = self.device.now() + SILENCES_MAX * claim_wait(self.sb.timing);
        let mut seen = self.region.scan(&self.device).await?;
        self.note_used(&seen);
        // Equivalent mutation (delete): the watch then begins one read later.
        heartbeats(&seen).for_each(|host| self.observe(host, self.device.now()));
        let mut advanced = BTreeSet::new();
        loop {
            // Equivalent mutation (>= with >): one nanosecond.
            let is_over = self.device.now() >= end;
            // Equivalent mutation (with true): a free slot has no key, and is not running.
            let in_use = heartbeats(&seen).filter(|host| host.state != HeartbeatState::Free);
            let hosts: Vec<(Heartbeat, Admission)> = in_use
                .map(|host| {
                    let activity = self.activity(host, is_over || advanced.contains(&host.slot));
                    (host.clone(), decide_admission(self.relation(host, local), activity))
                })
                .collect();
            let watched = hosts.iter().filter(|(_, admission)| *admission == Admission::Watch);
            let watched: Vec<SlotNo> = watched.map(|(host, _)| host.slot).collect();
            if watched.is_empty() {
                return Ok((seen, hosts));
            }
            self.device.sleep(interval(self.sb.timing) / 4).await;
            // Equivalent mutation (submitted): a slow read also shows as a gap between reads.
            let submitted = self.device.now();
            let reads = watched.iter().map(|slot| self.region.read(&self.device, *slot));
            // An unreadable or damaged slot adds no evidence.
            for now in join_all(reads).await.into_iter().flatten() {
                let Some(host) = &now.heartbeat else { continue };
                self.observe(host, submitted);
                let before = &mut seen[now.slot.0 as usize];
                advanced.extend((before.heartbeat != now.heartbeat).then_some(now.slot));
                *before = now;
            }
        }
    }

    fn activity(&self, host: &Heartbeat, is_alive: bool) -> Activity {
        match is_running(host) && !self.is_silent(host) {
            true if is_alive => Activity::Alive,
            true => Activity::Unknown,
            false => Activity::Ended,
        }
    }

    fn relation(&self, host: &Heartbeat, local: &[ReservationKey]) -> Relation {
        let identity = &self.options.identity;
        Relation {
            shares_path: host.fence_key.is_some_and(|key| local.contains(&key)),
            is_of_this_boot: host.boot == identity.boot,
            is_of_this_machine: host.machine == identity.machine_on(self.sb.volume),
        }
    }
}

fn refuse(why: &str) -> Error {
    Error::new(Kind::Busy, format!("{why}; nothing was changed"))
}

fn inseparable(host: &Heartbeat, local: &[ReservationKey]) -> String {
    let Heartbeat { name, slot, .. } = host;
    match host.fence_key.filter(|key| local.contains(key)) {
        Some(key) => format!(
            "the array takes this machine for that of host {name:?} (slot {slot}, key {key}), so \
             it could not fence one without the other. Give each machine its own initiator name: \
             in /etc/iscsi/initiatorname.iscsi for iSCSI, in /etc/nvme/hostid and hostnqn for NVMe"
        ),
        None => format!(
            "host {name:?} (slot {slot}) has the volume mounted on this machine through another \
             device, and each machine may mount it once: use that mount"
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_is_replaced_only_for_a_host_that_has_ended() {
        use Activity::{Alive, Ended, Unknown};
        use Admission::{Ignore, Peer, Preempt, Refuse, Replace, Watch};
        let related = |shares_path, is_of_this_boot, is_of_this_machine| Relation {
            shares_path,
            is_of_this_boot,
            is_of_this_machine,
        };
        let rows = [
            (related(false, false, false), [Watch, Peer, Ignore]),
            (related(false, false, true), [Watch, Peer, Preempt]),
            (related(false, true, false), [Watch, Refuse, Preempt]),
            (related(true, false, false), [Watch, Refuse, Replace]),
            (related(true, false, true), [Watch, Refuse, Replace]),
            (related(true, true, true), [Replace, Replace, Replace]),
        ];
        for (relation, expected) in rows {
            let found = [Unknown, Alive, Ended].map(|seen| decide_admission(relation, seen));
            assert_eq!(found, expected, "{relation:?}");
        }
    }
}
