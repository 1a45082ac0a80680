//! A mount point of a volume, whose daemon may be replaced at any time.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::time::Duration;

use anyhow::Result;
use lunfs_api::ha::{Hold, Lease};
use lunfs_api::{Call, ErrorKind, request};
use lunfs_client::control;
use lunfs_client::failure::refuse;
use lunfs_client::location::mounted_at;
use lunfs_client::records::Records;
use lunfs_paths::resolve::{self, Resolved};
use lunfs_rules::ha::MountId;
use lunfs_rules::ha::lock::Presence;
use lunfs_rules::{Instant, Stored};
use lunfs_sys::run::cause;
use lunfs_sys::{boottime, locked};
use rustix::io::Errno;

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
    /// It is slow or stopped, or cannot be asked for now.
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
    let mount = match resolve::as_written(point) {
        Ok(Some(Resolved { mount, .. })) if mount.point == point => mount,
        Ok(_) => return Answer::Unmounted,
        Err(_) => return Answer::Silent,
    };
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

impl Answer {
    /// The lease, or `None` if no daemon serves the mount point. Silence is an error.
    fn into_lease(self, point: &Path) -> Result<Option<Lease>> {
        match self {
            Answer::Lease(lease, _) => Ok(Some(lease)),
            Answer::Silent => refuse!(
                Failed,
                "the daemon of {} does not answer; `lunfs unmount --force` ends it",
                point.display()
            ),
            Answer::Dead | Answer::Fenced | Answer::Unmounted => Ok(None),
        }
    }
}

/// Reads a record. `None`: its bytes have no valid value. A failed system call says nothing about
/// them, and is an error.
fn read_unless_damaged<T: Stored>(records: &Records<T>, name: &str) -> Result<Option<T>> {
    match records.read(name) {
        Ok(value) => Ok(Some(value)),
        Err(error) if error.chain().any(|cause| cause.is::<io::Error>() || cause.is::<Errno>()) => {
            Err(error)
        }
        Err(_) => Ok(None),
    }
}

fn replace<T: Stored>(records: &Records<T>, name: &str, value: T) -> Result<()> {
    if read_unless_damaged(records, name)?.is_none() {
        records.remove(name)?;
    }
    records.update(name, |stored| Ok(std::mem::replace(stored, value))).map(drop)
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

    /// Reads a record without its lock. A damaged one has the default, like a missing one.
    pub(crate) fn read_or_default<T: Stored>(&self, name: &str) -> Result<T> {
        let Some(records) = self.find()? else { return Ok(T::default()) };
        Ok(read_unless_damaged(&records, name)?.unwrap_or_default())
    }

    /// Replaces a record that has one writer, also if it is damaged.
    pub fn replace<T: Stored>(&self, name: &str, value: T) -> Result<()> {
        replace(&self.records()?, name, value)
    }

    /// Sends a request to the current daemon.
    pub(crate) fn call<C: Call>(&self, request: C) -> Result<C::Reply> {
        Ok(control::poll(&mounted_at(&self.point)?, request, TIMEOUT)?)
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

    /// The lease, unless the volume is unmounted, or its daemon is dead or fenced.
    pub(crate) fn lease_if_served(&self) -> Result<Option<Lease>> {
        ask(&self.point, None, TIMEOUT).into_lease(&self.point)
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

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::{MetadataExt as _, symlink};

    use lunfs_harness::Scratch;
    use lunfs_needs::test_needs;
    use lunfs_rules::ha::lock::Record;
    use lunfs_sys::Mount;

    use super::*;

    /// One failed read removed the only definition of a domain, before the write failed too.
    #[test_needs(root)]
    fn a_damaged_record_is_replaced_and_an_unreadable_one_stays() {
        let scratch = Scratch::dir("records");
        let dir = scratch.path().join(".lunfs/locks");
        fs::create_dir_all(&dir).unwrap();
        let device = dir.metadata().unwrap().dev();
        let mount = Mount {
            point: scratch.path().into(),
            device: (rustix::fs::major(device), rustix::fs::minor(device)),
            ..lunfs_sys::mounts().unwrap().remove(0)
        };
        let records = Records::<Record>::find(&mount).unwrap().unwrap();
        let new = Record { token: 7, ..Record::default() };

        fs::write(dir.join("damaged"), vec![1; 2 << 20]).unwrap();
        assert!(records.read("damaged").is_err());
        replace(&records, "damaged", new.clone()).unwrap();
        assert_eq!(records.read("damaged").unwrap(), new);

        // The first cannot be opened, and the second cannot be read.
        symlink("nowhere", dir.join("link")).unwrap();
        fs::create_dir(dir.join("directory")).unwrap();
        assert!(replace(&records, "link", new).is_err() && dir.join("link").is_symlink());
        assert!(read_unless_damaged(&records, "directory").is_err());
    }

    /// A slow daemon counted as a lost volume, whose workloads and names were then free to take.
    #[test]
    fn a_silent_daemon_is_not_a_lost_volume() {
        let is_served = |answer: Answer| Some(answer.into_lease("/m".as_ref()).ok()?.is_some());
        assert_eq!(is_served(Answer::Lease(Lease::default(), Instant(0))), Some(true));
        assert_eq!(is_served(Answer::Silent), None);
        assert_eq!(
            [Answer::Dead, Answer::Fenced, Answer::Unmounted].map(is_served),
            [Some(false); 3]
        );
    }
}
