//! A shared lock, which keeps `restic prune` from removing blobs that a backup relies on.
//!
//! Both sides write their lock and then look for the other's, so at least one of them gives way.
//! restic may remove a lock that is 30 minutes old.

use std::sync::mpsc::{RecvTimeoutError, channel};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use anyhow::{Result, bail, ensure};
use jiff::{SignedDuration, Timestamp};
use rustix::io::Errno;
use rustix::process::{Pid, test_kill_process};

use crate::backend::{File, Kind};
use crate::format::Lock;
use crate::id::Id;
use crate::repository::{Repository, now};

const RENEWAL: Duration = Duration::from_secs(300);
/// A lock that is older counts as lost, and one that is older still as stale.
const VALID: SignedDuration = SignedDuration::from_mins(22);
const STALE: SignedDuration = SignedDuration::from_mins(30);
const POLL: Duration = Duration::from_secs(1);
const LISTINGS_MAX: u32 = 100;
/// The user in the locks of this crate.
const USER: &str = "lunfs";

/// A lock that is held.
pub struct Held<'r> {
    repository: &'r Repository,
    /// Its file, and when that was begun. `None` once it is lost.
    own: Mutex<Option<(Id, Timestamp)>>,
}

fn hostname() -> String {
    rustix::system::uname().nodename().to_string_lossy().into()
}

fn is_stale(lock: &Lock) -> bool {
    let is_old = lock.time.parse().is_ok_and(|time| Timestamp::now().duration_since(time) > STALE);
    let pid = i32::try_from(lock.pid.max(0)).ok().and_then(Pid::from_raw);
    is_old
        || lock.hostname == hostname()
            && pid.is_some_and(|it| test_kill_process(it) == Err(Errno::SRCH))
}

/// Runs `work` under a lock, for which it waits up to `patience`.
pub fn shared<T>(
    repository: &Repository,
    patience: Duration,
    work: impl FnOnce(&Held<'_>) -> Result<T>,
) -> Result<T> {
    let (held, (running, ended)) = (Held::acquire(repository, patience)?, channel::<()>());
    std::thread::scope(|threads| {
        let (held, _running) = (&held, running);
        threads.spawn(move || {
            while ended.recv_timeout(RENEWAL) == Err(RecvTimeoutError::Timeout) {
                // The next attempt may succeed in time.
                drop(held.renew());
            }
        });
        work(held)
    })
}

impl<'r> Held<'r> {
    fn acquire(repository: &'r Repository, patience: Duration) -> Result<Held<'r>> {
        let (began, mut has_told) = (Instant::now(), false);
        loop {
            // Looking first leaves a waiting restic its turn.
            let mut other = exclusive(repository)?;
            if other.is_none() {
                let held = Held { repository, own: Mutex::new(Some(write(repository)?)) };
                other = exclusive(repository)?;
                if other.is_none() {
                    return Ok(held);
                }
            }
            let Some(other @ Lock { pid, hostname, time, .. }) = &other else { continue };
            let by =
                format!("process {pid} on {hostname} has locked {} at {time}", repository.shown);
            if is_stale(other) || began.elapsed() >= patience {
                bail!("{by}; if that has ended, run `restic unlock`");
            }
            if !std::mem::replace(&mut has_told, true) {
                (repository.notify)(&format!("waiting: {by}"));
            }
            std::thread::sleep(POLL);
        }
    }

    /// Fails if the lock has not been held without a gap.
    pub fn ensure_held(&self) -> Result<()> {
        self.check(&mut self.own.lock().unwrap_or_else(PoisonError::into_inner))
    }

    fn check(&self, own: &mut Option<(Id, Timestamp)>) -> Result<()> {
        let all = self.repository.list(Kind::Lock)?;
        own.take_if(|(id, time)| {
            !all.contains(id) || Timestamp::now().duration_since(*time) > VALID
        });
        ensure!(own.is_some(), "the lock of the repository was removed, or could not be renewed");
        Ok(())
    }

    fn renew(&self) -> Result<()> {
        let mut own = self.own.lock().unwrap_or_else(PoisonError::into_inner);
        let new = write(self.repository)?;
        // The old one must have lasted until now.
        let old = if self.check(&mut own).is_ok() { own.replace(new) } else { Some(new) };
        old.iter().try_for_each(|(id, _)| self.repository.backend.remove(File::Of(Kind::Lock, *id)))
    }
}

impl Drop for Held<'_> {
    fn drop(&mut self) {
        if let Ok(Some((id, _))) = self.own.get_mut() {
            // Otherwise the next run removes it.
            drop(self.repository.backend.remove(File::Of(Kind::Lock, *id)));
        }
    }
}

fn write(repository: &Repository) -> Result<(Id, Timestamp)> {
    let (began, pid) = (Timestamp::now(), std::process::id().into());
    let lock =
        Lock { time: now(), exclusive: false, hostname: hostname(), username: USER.into(), pid };
    Ok((repository.save(Kind::Lock, &lock)?, began))
}

/// An exclusive lock, if there is one. Removes the locks that killed runs have left.
fn exclusive(repository: &Repository) -> Result<Option<Lock>> {
    'listing: for _ in 0..LISTINGS_MAX {
        // As in restic, an empty file is an upload that has failed.
        for (id, _) in repository.backend.list(Kind::Lock)?.into_iter().filter(|it| it.1 > 0) {
            match repository.load::<Lock>(Kind::Lock, id)? {
                Some(lock) if lock.exclusive => return Ok(Some(lock)),
                Some(lock) if lock.username == USER && is_stale(&lock) => {
                    repository.backend.remove(File::Of(Kind::Lock, id))?;
                }
                Some(_) => {}
                // Its holder may have renewed it under another name.
                None => continue 'listing,
            }
        }
        return Ok(None);
    }
    bail!("the locks of {} keep changing", repository.shown)
}
