//! Tells a backup that a restart or a crash of a daemon has ended from one that has failed.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use lunfs_api::request;
use lunfs_client::{control, wait};
use lunfs_format::{Holder, Incarnation, SlotNo};

/// How many daemons a backup or a replication may outlive.
pub const RESTARTS_MAX: u32 = 8;
const ANSWER_MAX: Duration = Duration::from_secs(5);
/// How long the next daemon may take.
const RETURN_MAX: Duration = Duration::from_secs(180);

/// The daemons of this machine.
pub struct Daemons {
    /// By mount point. A successor in a restarted container may have the same process ID.
    hosts: BTreeMap<PathBuf, Holder>,
    /// A daemon has announced its restart.
    pub makes_way: Arc<AtomicBool>,
}

/// The daemon of a mount, if it answers.
pub fn host_of(mount: &lunfs_sys::Mount) -> Option<Holder> {
    let lease = control::call_within(mount, request::Lease { holds: None }, ANSWER_MAX).ok()?;
    Some(Holder { slot: SlotNo(lease.slot), incarnation: Incarnation(lease.incarnation) })
}

fn hosts() -> BTreeMap<PathBuf, Holder> {
    let mounts = control::lunfs_mounts().unwrap_or_default();
    mounts.iter().filter_map(|mount| Some((mount.point.clone(), host_of(mount)?))).collect()
}

impl Daemons {
    /// The daemons that answer now.
    pub fn now() -> Daemons {
        Daemons { hosts: hosts(), makes_way: Arc::default() }
    }

    /// Waits while a daemon that `is_used` selects is away. Returns whether the work should
    /// begin again.
    pub fn wait_for_successor(&mut self, is_used: impl Fn(&PathBuf) -> bool) -> bool {
        let is_announced = self.makes_way.swap(false, Ordering::SeqCst);
        let mut before = self.hosts.clone();
        before.retain(|point, _| is_used(point));
        let has_changed = wait::poll(RETURN_MAX, || {
            self.hosts = hosts();
            let has_changed =
                before.iter().any(|(point, host)| self.hosts.get(point) != Some(host));
            let are_all_there = before.keys().all(|point| self.hosts.contains_key(point));
            (are_all_there && (has_changed || !is_announced)).then_some(has_changed)
        });
        // Something else may have prevented the restart.
        has_changed.unwrap_or(is_announced)
    }
}
