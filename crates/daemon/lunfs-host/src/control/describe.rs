//! Converts the structures of a volume to replies. Commands use this too, for a volume that they
//! read without a daemon.

use lunfs_api::reply::{self, Host, HostHeartbeat, HostState, Lock, Monitored, Properties};
use lunfs_core::{FileId, HostStatus, LockStatus};
use lunfs_format::{Heartbeat, LOCK_LAST, RangeLock, SlotNo, Superblock};
use lunfs_sys::text::hex;

use crate::observe::watch::upgrade_state;

/// The properties of the volume on `source`, an encoded path.
pub fn properties(source: String, superblock: &Superblock) -> Properties {
    Properties {
        source,
        label: superblock.label.clone(),
        volume: Some(superblock.identity.to_string()),
        logical_block: superblock.logical_block,
        volume_blocks: superblock.volume_blocks,
        cluster_blocks: superblock.group_blocks.into(),
        pulse_ms: superblock.timing.heartbeat_ms,
        lease_ms: superblock.timing.lease_ms,
        claim_ms: superblock.timing.claim_ms,
        locking: Some(superblock.locking().name().into()),
        late_writes_ms: Some(superblock.late_writes().as_secs() * 1000),
        features: superblock.features().map(Into::into).collect(),
        upgrade: upgrade_state(superblock),
    }
}

/// A slot, without what only a mounted host knows. `None`: the slot is corrupt.
pub fn slot(slot: SlotNo, heartbeat: Option<&Heartbeat>) -> Host {
    let state = heartbeat.map_or(HostState::Corrupt, |it| name(it.state).as_str().into());
    let heartbeat = heartbeat.map(|heartbeat| HostHeartbeat {
        name: heartbeat.name.clone(),
        incarnation: heartbeat.incarnation.0,
        counter: heartbeat.counter,
        progress: heartbeat.progress,
        pid: heartbeat.pid,
        key: heartbeat.fence_key.map(|key| key.to_string()),
        has_parent: heartbeat.has_parent,
        claimer: heartbeat.claimer.map(|holder| holder.to_string()),
        claim_attempts: heartbeat.claim_attempts,
        manages_sockets: Some(heartbeat.manages_sockets()),
    });
    Host { slot: slot.0, state, heartbeat, ..Host::default() }
}

pub(super) fn host(status: &HostStatus) -> Host {
    let heartbeat = status.heartbeat.as_ref();
    let monitored = heartbeat.map(|heartbeat| Monitored {
        claim_failure: name(heartbeat.claim_failure).as_str().into(),
        silence_ms: status.silence_ms,
        timeout_ms: status.timeout_ms,
        late_writes_ms: status.late_writes_ms,
        boot: hex(&heartbeat.boot),
        machine: hex(&heartbeat.machine),
    });
    Host { is_self: Some(status.is_self), monitored, ..slot(status.slot, heartbeat) }
}

pub(super) fn lock(status: &LockStatus) -> Lock {
    Lock {
        address: status.addr.0,
        mode: name(status.mode),
        holder: status.holder.map(|holder| holder.to_string()),
        generation: status.generation.to_string(),
        ..Lock::default()
    }
}

pub(super) fn range_lock(file: FileId, lock: &RangeLock, hosts: &[HostStatus]) -> reply::RangeLock {
    let slot = lock.lock_owner.host.slot;
    let host = hosts.iter().find(|host| host.slot == slot).and_then(|host| host.heartbeat.as_ref());
    reply::RangeLock {
        file: file.addr.0,
        first: lock.first,
        last: (lock.last < LOCK_LAST).then_some(lock.last),
        call: name(lock.call),
        mode: name(lock.mode),
        state: name(lock.state),
        slot: slot.0,
        host: host.map(|heartbeat| heartbeat.name.clone()),
        pid: lock.pid,
        ..reply::RangeLock::default()
    }
}

/// The name of a variant of the format.
fn name(variant: impl std::fmt::Debug) -> String {
    format!("{variant:?}").to_lowercase()
}
