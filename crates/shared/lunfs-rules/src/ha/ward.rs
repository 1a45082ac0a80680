//! What the guard does with one workload.
//!
//! ```text
//!  Run --the deadline passes--> Freeze --a lease of the mount in the record--> Run
//!   `--------------+--------------'
//!                  `--the host is fenced, or the record has another holder--> Kill
//! ```

use std::time::Duration;

use super::MountId;
use crate::Instant;

/// The state that a workload must be in.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Verdict {
    /// No other holder can exist.
    Run,
    /// Another holder may soon exist.
    Freeze,
    /// The lock is lost for good.
    Kill,
}

/// A workload under the guard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Ward {
    /// The mount that the durable record names; `None` while that is in doubt.
    pub mount: Option<MountId>,
    /// The end of the last lease that counts.
    pub lease_until: Instant,
    /// How long the workload may run after that.
    pub delay: Duration,
    /// The lock is lost.
    pub is_lost: bool,
}

impl Ward {
    /// A workload that has no lease yet.
    pub fn new(mount: Option<MountId>, delay: Duration) -> Ward {
        Ward { mount, lease_until: Instant(0), delay, is_lost: false }
    }

    /// Notes a lease of the machine's current mount. Returns whether the record must be changed to
    /// that mount before the lease counts.
    pub fn observe(&mut self, mount: MountId, until: Instant) -> bool {
        if self.mount == Some(mount) {
            self.lease_until = self.lease_until.max(until);
            return false;
        }
        // Once the change is submitted, the hold-off may count from either mount's heartbeat.
        (self.mount, self.lease_until) = (None, self.lease_until.min(until));
        !self.is_lost
    }

    /// Notes the durable outcome of that change.
    pub fn regained(&mut self, mount: MountId, is_holder: bool) {
        self.mount = is_holder.then_some(mount);
        self.is_lost |= !is_holder;
    }

    /// What must hold at `now`.
    pub fn verdict(&self, now: Instant) -> Verdict {
        match self.lease_until {
            _ if self.is_lost => Verdict::Kill,
            Instant(0) => Verdict::Freeze,
            until if now < until + self.delay => Verdict::Run,
            _ => Verdict::Freeze,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::Verdict::{Freeze, Kill, Run};
    use super::*;

    #[test]
    fn only_a_lease_of_the_recorded_mount_lets_a_workload_run() {
        let [old, new] = [1, 2].map(|incarnation| MountId { slot: 0, incarnation });
        let mut ward = Ward::new(Some(old), Duration::from_nanos(2));
        let at = |ward: &Ward| [1, 5, 6, 20].map(|now| ward.verdict(Instant(now)));
        assert_eq!(at(&ward), [Freeze; 4]);
        assert!(!ward.observe(old, Instant(4)));
        assert!(ward.observe(new, Instant(30)) && ward.observe(old, Instant(30)));
        assert_eq!(at(&ward), [Run, Run, Freeze, Freeze]);
        let mut replaced = ward;
        ward.regained(new, true);
        assert!(!ward.observe(new, Instant(30)));
        replaced.regained(new, false);
        assert!(!replaced.observe(new, Instant(30)), "a lost lock is not regained");
        assert_eq!((at(&ward), at(&replaced)), ([Run; 4], [Kill; 4]));
    }
}
