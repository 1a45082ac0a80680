//! Checks that all hosts and paths share one reservation (R42).
//!
//! Our reservation refuses the heartbeats of a host whose key it does not list. If they go on, that
//! host writes through a gateway with keys of its own, where no fence of ours reaches it.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::time::Duration;

use lunfs_format::{Heartbeat, Holder, ReservationKey};

use super::ArrayFence;
use crate::env::Instant;
use crate::error::{Error, Kind, Result};
use crate::intent::OVERLAP_MAX;
use crate::membership::Membership;
use crate::membership::claim::holder_of;
use crate::membership::liveness::{interval, lease};
use crate::reservation::{Agreement, USE_ONE_GATEWAY};
use crate::waits::waiting_for;

/// Heartbeats without a key that count as proof: more than a preempted host can have in flight.
const PROOF: u32 = OVERLAP_MAX as u32 + 2;
/// Comparisons of paths after one change, while a path does not answer.
const COMPARISONS_MAX: u32 = 3;
/// The pause between the comparisons of paths that differ.
const SEPARATE_PAUSE: Duration = Duration::from_secs(30);

/// The signs of separate reservations.
#[derive(Default)]
pub(super) struct Unity {
    paths: Cell<Option<&'static str>>,
    hosts: RefCell<BTreeMap<Holder, Unlisted>>,
}

/// A host whose key was missing in each of the last readings.
struct Unlisted {
    name: String,
    key: ReservationKey,
    /// Its newest heartbeat, and when that was first seen.
    counter: u64,
    seen_at: Instant,
    /// The readings that have shown a new heartbeat.
    advances: u32,
}

impl Unlisted {
    fn objection(&self) -> Option<String> {
        (self.advances >= PROOF).then(|| {
            format!(
                "host {:?} writes although the array does not list its key here: the two machines \
                 have separate reservations, and cannot fence each other",
                self.name
            )
        })
    }
}

impl Unity {
    /// Whether the key of a host was missing at the last reading.
    pub fn has_unlisted_host(&self) -> bool {
        !self.hosts.borrow().is_empty()
    }

    /// Why a host cannot be fenced from here, if that is proven of any.
    pub fn separate_host(&self) -> Option<String> {
        self.hosts.borrow().values().find_map(Unlisted::objection)
    }

    /// Fails if `host` is known to write through another gateway.
    pub fn ensure_fenceable(&self, host: Holder) -> Result<()> {
        let Some(why) = self.hosts.borrow().get(&host).and_then(Unlisted::objection) else {
            return Ok(());
        };
        let cure = "Its files stay locked. Power that machine off, then run `lunfs restart` here";
        Err(Error::new(Kind::Busy, format!("{why}. {cure}")))
    }
}

impl Membership {
    /// Why this host does not share one reservation with all its paths and all other hosts.
    pub(crate) fn separate_reservations(&self) -> Option<String> {
        let unity = &self.array.as_ref()?.unity;
        unity.paths.get().map(str::to_owned).or_else(|| unity.separate_host())
    }

    /// Compares the paths after each sign of a change. Never returns.
    pub(super) async fn compare_paths_loop(&self, array: &ArrayFence) {
        let (mut compared, mut left) = (array.registration.fabric(), 0);
        loop {
            self.device.sleep(lease(self.sb.timing) / 2).await;
            let fabric = array.registration.fabric();
            if std::mem::replace(&mut compared, fabric) != fabric {
                left = COMPARISONS_MAX;
            }
            if left == 0 {
                continue;
            }
            let agreement = array.registration.agreement().await;
            if let Some(why) = agreement.objection()
                && array.unity.paths.replace(Some(why)).is_none()
            {
                log_separate(why);
            }
            match agreement {
                Agreement::Complete => {
                    array.unity.paths.set(None);
                    left = 0;
                }
                Agreement::Partial(_) => left -= 1,
                Agreement::Separate => self.device.sleep(SEPARATE_PAUSE).await,
            }
        }
    }

    /// Compares `running` hosts with the keys that were `listed` after their slots were read, under
    /// an intact reservation.
    pub(super) fn note_listed(
        &self,
        array: &ArrayFence,
        running: &[Heartbeat],
        listed: &[ReservationKey],
    ) {
        let (mut hosts, seen_at) = (array.unity.hosts.borrow_mut(), self.device.now());
        hosts.retain(|host, unlisted| !self.has_ended(*host) && !listed.contains(&unlisted.key));
        for host in running {
            let Some(key) = host.fence_key.filter(|key| !listed.contains(key)) else { continue };
            let (name, counter) = (host.name.clone(), host.counter);
            let first = Unlisted { name, key, counter, seen_at, advances: 0 };
            let unlisted = hosts.entry(holder_of(host)).or_insert(first);
            if counter > unlisted.counter && unlisted.advances < PROOF {
                (unlisted.counter, unlisted.seen_at) = (counter, seen_at);
                unlisted.advances += 1;
                unlisted.objection().inspect(|why| log_separate(why));
            }
        }
    }

    /// Waits until each live host that `is_wanted` has its key listed, or has sent no heartbeat for
    /// a lease. Fails if one goes on without a key. The caller has just observed the slots.
    pub(crate) async fn ensure_one_reservation(
        &self,
        is_wanted: &dyn Fn(Holder) -> bool,
    ) -> Result<()> {
        let Some(array) = &self.array else { return Ok(()) };
        let _wait = waiting_for("the array to list the keys of the other hosts");
        let mut suspects: Vec<Holder> = self.live_hosts().iter().map(holder_of).collect();
        suspects.retain(|host| is_wanted(*host));
        // Terminates because a suspect gets one lease for each of `PROOF` heartbeats.
        while !suspects.is_empty() {
            let (running, read_at) = (self.live_hosts(), self.device.now());
            let listed = self.intact_status(array).await?.keys;
            self.note_listed(array, &running, &listed);
            for host in std::mem::take(&mut suspects) {
                let mut hosts = array.unity.hosts.borrow_mut();
                let Some(unlisted) = hosts.get(&host) else { continue };
                if let Some(why) = unlisted.objection() {
                    if self.progress.get() > 0 && listed.iter().any(|key| self.is_stray(*key)) {
                        // It may be writing under that key, so its takeover stays possible.
                        hosts.remove(&host);
                    }
                    let why = format!("{why}; no data was changed. {USE_ONE_GATEWAY}");
                    return Err(Error::new(Kind::Busy, why));
                }
                let may_advance = running.iter().any(|live| holder_of(live) == host)
                    && read_at < unlisted.seen_at + lease(self.sb.timing);
                suspects.extend(may_advance.then_some(host));
            }
            if !suspects.is_empty() {
                self.device.sleep(interval(self.sb.timing) / 2).await;
                self.scan_used().await?;
            }
        }
        Ok(())
    }
}

fn log_separate(why: &str) {
    tracing::error!(event = "separate_reservations", "{why}");
}
