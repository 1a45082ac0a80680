//! A mount point of a volume, whose daemon may be replaced at any time.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::time::Duration;

use anyhow::{Result, bail};
use lunfs_api::ha::{Hold, Lease};
use lunfs_api::{Call, ErrorKind, request};
use lunfs_client::control;
use lunfs_client::location::mounted_at;
use lunfs_client::records::Records;
use lunfs_rules::ha::MountId;
use lunfs_rules::ha::lock::Presence;
use lunfs_rules::{Instant, Stored};
use lunfs_sys::run::cause;
use lunfs_sys::{boottime, locked};

/// The time limit of a request that may read a slot.
const TIMEOUT: Duration = Duration::from_secs(10);

/// Starts the guard of this machine.
pub type Launch = fn() -> io::Result<()>;

/// A mount point, and what is known about the mounts that have left its volume.
pub struct Site {
    /// The mount point of the volume's root.
    pub point: PathBuf,
    pub(crate) launch: Launch,
    /// A time after the last heartbeat of each mount that has left.
    departed: Mutex<BTreeMap<MountId, Instant>>,
    /// The departed mounts that this machine's daemon has claimed, and so has watched.
    claimed: Mutex<BTreeSet<MountId>>,
    /// The identity of the volume that those mounts have left.
    volume: Mutex<String>,
}

/// The state of a mount point.
pub(crate) enum Answer {
    /// A daemon runs, with a lease until then.
    Lease(Lease, Instant),
    /// It is slow or stopped.
    Silent,
    /// It has died.
    Dead,
    /// It has fenced itself, or found that it was fenced.
    Fenced,
    /// No volume is mounted there.
    Unmounted,
}

/// Asks the daemon of a mount point for its lease, which that has in memory.
pub(crate) fn ask(point: &Path, holds: Option<Vec<Hold>>, timeout: Duration) -> Answer {
    let Ok(mount) = mounted_at(point) else { return Answer::Unmounted };
    let sent = boottime();
    match control::poll(&mount, request::Lease { holds }, timeout) {
        Ok(lease) if lease.is_fenced => Answer::Fenced,
        // A lease that has ended must not restart a delay.
        Ok(lease) if lease.left_ms == 0 => Answer::Lease(lease, Instant(0)),
        Ok(lease) => {
            let until = sent + Duration::from_millis(lease.left_ms);
            Answer::Lease(lease, until)
        }
        // A daemon with too many clients lives.
        Err(error) if error.is_timeout() || error.is_reply(&ErrorKind::Failed) => Answer::Silent,
        Err(_) if cause::is_fenced(&mount) => Answer::Fenced,
        Err(_) => Answer::Dead,
    }
}

/// The mount that has granted a lease.
pub fn mount_of(lease: &Lease) -> MountId {
    MountId { slot: lease.slot, incarnation: lease.incarnation }
}

impl Site {
    /// A site that has seen no departure.
    pub fn new(point: PathBuf, launch: Launch) -> Site {
        let (departed, claimed, volume) = Default::default();
        Site { point, launch, departed, claimed, volume }
    }

    /// A site for a caller that takes no lock.
    pub fn for_records(point: PathBuf) -> Site {
        Site::new(point, || Err(io::ErrorKind::Unsupported.into()))
    }

    /// The records of one type, if there are any.
    pub fn find<T: Stored>(&self) -> Result<Option<Records<T>>> {
        Records::find(&mounted_at(&self.point)?)
    }

    /// The records of one type, for a change. Creates their directory.
    pub fn records<T: Stored>(&self) -> Result<Records<T>> {
        Records::create(&mounted_at(&self.point)?)
    }

    /// Reads a record without its lock.
    pub fn read<T: Stored>(&self, name: &str) -> Result<T> {
        self.find()?.map_or_else(|| Ok(T::default()), |records| records.read(name))
    }

    /// Replaces a record that has one writer, also if it is damaged.
    pub fn replace<T: Stored>(&self, name: &str, value: T) -> Result<()> {
        let records = self.records::<T>()?;
        if records.read(name).is_err() {
            records.remove(name)?;
        }
        records.update(name, |stored| Ok(std::mem::replace(stored, value))).map(drop)
    }

    /// Sends a request to the current daemon.
    pub(crate) fn call<C: Call>(&self, request: C) -> Result<C::Reply> {
        match control::poll(&mounted_at(&self.point)?, request, TIMEOUT) {
            Err(error) if error.is_reply(&ErrorKind::UnknownRequest) => {
                bail!("the daemon of {} is too old: run `lunfs restart`", self.point.display())
            }
            reply => Ok(reply?),
        }
    }

    /// The current mount and its lease.
    pub fn lease(&self) -> Result<Lease> {
        let lease = self.call(request::Lease { holds: None })?;
        if std::mem::replace(&mut *locked(&self.volume), lease.volume.clone()) != lease.volume {
            // Another volume at this mount point counts its incarnations anew.
            locked(&self.departed).clear();
            locked(&self.claimed).clear();
        }
        Ok(lease)
    }

    /// Reads the slot of a mount, unless that is known to have ended.
    pub(crate) fn presence(&self, of: MountId) -> Result<Presence> {
        if !locked(&self.departed).contains_key(&of) {
            let MountId { slot, incarnation } = of;
            let Some(ms) = self.call(request::Departure { slot, incarnation })? else {
                return Ok(Presence::Mounted);
            };
            locked(&self.claimed).extend((ms > 0).then_some(of));
            self.learn(of, Duration::from_millis(ms));
        }
        Ok(Presence::Gone(boottime().since(locked(&self.departed)[&of])))
    }

    /// Whether `presence` knows more about the end of a mount than other machines can.
    pub(crate) fn has_claimed(&self, mount: MountId) -> bool {
        locked(&self.claimed).contains(&mount)
    }

    /// Notes that a mount has ended, and that its last heartbeat is at least `silence` old.
    pub(crate) fn learn(&self, of: MountId, silence: Duration) {
        let silence = u64::try_from(silence.as_nanos()).unwrap_or(u64::MAX);
        let Instant(now) = boottime();
        let last = Instant(now.saturating_sub(silence));
        locked(&self.departed)
            .entry(of)
            .and_modify(|known| *known = last.min(*known))
            .or_insert(last);
    }
}
