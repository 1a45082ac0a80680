//! A shared lock, which keeps `restic prune` from removing blobs that a backup relies on.
//!
//! Both sides write their lock and then look for the other's, so at least one of them gives way.
//! restic may remove a lock that is 30 minutes old.

use std::sync::mpsc::{RecvTimeoutError, Sender, channel};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use anyhow::{Result, bail, ensure};
use jiff::{SignedDuration, Timestamp};
use lunfs_sys::process::{has_ended, own_identity};
use rustix::io::Errno;
use rustix::process::{Pid, test_kill_process};

use crate::backend::{File, Kind};
use crate::format::Lock;
use crate::id::Id;
use crate::repository::{Repository, is_damage, now};

const RENEWAL: Duration = Duration::from_secs(300);
/// A lock of this process that is older counts as lost.
const VALID: SignedDuration = SignedDuration::from_mins(22);
/// A lock of another process that is older counts as stale.
const STALE: SignedDuration = SignedDuration::from_mins(30);
const POLL: Duration = Duration::from_secs(1);
/// As in restic: the time in which a new lock appears in the listings of others.
const SETTLING: Duration = Duration::from_millis(200);
const LISTINGS_MAX: u32 = 100;
/// The user in the locks of this crate.
const USER: &str = "lunfs";

/// Each tells the thread of a lock to remove it, and then to drop what it was sent.
static HOLDERS: Mutex<Vec<Sender<Option<Sender<()>>>>> = Mutex::new(Vec::new());

/// A lock that is held.
pub struct Held<'r> {
    repository: &'r Repository,
    /// Its file, and when that was begun. `None` once it is lost.
    own: Mutex<Option<(Id, Timestamp)>>,
}

fn hostname() -> String {
    rustix::system::uname().nodename().to_string_lossy().into()
}

fn scope() -> Option<String> {
    let boot = std::fs::read_to_string("/proc/sys/kernel/random/boot_id").ok()?;
    Some(format!("{} {}", boot.trim(), std::fs::read_link("/proc/self/ns/pid").ok()?.display()))
}

fn has_no_process(lock: &Lock) -> bool {
    let pid = i32::try_from(lock.pid.max(0)).ok().and_then(Pid::from_raw);
    pid.is_some_and(|pid| test_kill_process(pid) == Err(Errno::SRCH))
}

/// restic's guess, which a wrong clock or a second machine of that name misleads.
fn seems_stale(lock: &Lock) -> bool {
    let is_old = lock.time.parse().is_ok_and(|time| Timestamp::now().duration_since(time) > STALE);
    is_old || lock.hostname == hostname() && has_no_process(lock)
}

fn is_abandoned(lock: &Lock) -> bool {
    let is_local = lock.lunfs_scope.is_some() && lock.lunfs_scope == scope();
    is_local && lock.lunfs_process.as_deref().map_or_else(|| has_no_process(lock), has_ended)
}

/// Removes the locks of this process, which is about to exit.
pub fn release_all(timeout: Duration) {
    let (pending, done) = channel();
    for holder in HOLDERS.lock().unwrap_or_else(PoisonError::into_inner).drain(..) {
        drop(holder.send(Some(pending.clone())));
    }
    drop(pending);
    let _ = done.recv_timeout(timeout);
}

/// Ends the thread of a lock, also after a panic.
struct Running(Sender<Option<Sender<()>>>);

impl Drop for Running {
    fn drop(&mut self) {
        drop(self.0.send(None));
    }
}

/// Runs `work` under a lock, for which it waits up to `timeout`.
pub fn shared<T>(
    repository: &Repository,
    timeout: Duration,
    work: impl FnOnce(&Held<'_>) -> Result<T>,
) -> Result<T> {
    let (running, ended) = channel();
    HOLDERS.lock().unwrap_or_else(PoisonError::into_inner).push(running.clone());
    let held = &Held::acquire(repository, timeout)?;
    std::thread::scope(|threads| {
        let _running = Running(running);
        threads.spawn(move || {
            loop {
                match ended.recv_timeout(RENEWAL) {
                    // The next attempt may succeed in time.
                    Err(RecvTimeoutError::Timeout) => drop(held.renew()),
                    _pending => return held.release(),
                }
            }
        });
        work(held)
    })
}

impl<'r> Held<'r> {
    fn acquire(repository: &'r Repository, timeout: Duration) -> Result<Held<'r>> {
        let (began, mut has_told) = (Instant::now(), false);
        loop {
            // Looking first leaves a waiting restic its turn.
            let mut other = exclusive(repository)?;
            if other.is_none() {
                let held = Held { repository, own: Mutex::new(Some(write(repository)?)) };
                std::thread::sleep(SETTLING);
                other = exclusive(repository)?;
                if other.is_none() {
                    return Ok(held);
                }
            }
            let Some(other @ Lock { pid, hostname, time, .. }) = &other else { continue };
            let by =
                format!("process {pid} on {hostname} has locked {} at {time}", repository.shown);
            if seems_stale(other) || began.elapsed() >= timeout {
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

    fn release(&self) {
        if let Some((id, _)) = self.own.lock().unwrap_or_else(PoisonError::into_inner).take() {
            // Otherwise the next run removes it.
            drop(self.repository.backend.remove(File::Of(Kind::Lock, id)));
        }
    }
}

impl Drop for Held<'_> {
    fn drop(&mut self) {
        self.release();
    }
}

fn write(repository: &Repository) -> Result<(Id, Timestamp)> {
    let (began, pid) = (Timestamp::now(), std::process::id().into());
    let lock = Lock {
        time: now(),
        exclusive: false,
        hostname: hostname(),
        username: USER.into(),
        pid,
        lunfs_scope: scope(),
        lunfs_process: Some(own_identity()),
    };
    Ok((repository.save(Kind::Lock, &lock)?, began))
}

/// An exclusive lock, if there is one. Removes the locks that killed runs have left.
fn exclusive(repository: &Repository) -> Result<Option<Lock>> {
    'listing: for _ in 0..LISTINGS_MAX {
        // As in restic, an empty file is an upload that has failed.
        for (id, _) in
            repository.backend.list(Kind::Lock)?.into_iter().filter(|(_, size)| *size > 0)
        {
            let loaded = repository.load::<Lock>(Kind::Lock, id);
            if let Some(why) = loaded.as_ref().err().filter(|why| is_damage(why)) {
                bail!("{why}: when nothing uses the repository, run `restic unlock --remove-all`");
            }
            match loaded? {
                Some(lock) if lock.exclusive => return Ok(Some(lock)),
                Some(lock) if is_abandoned(&lock) => {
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

#[cfg(test)]
mod tests {
    use super::*;

    /// The lock of a killed run kept `restic prune` out while another process had its ID.
    #[test]
    fn a_lock_is_abandoned_although_its_process_id_is_in_use_again() {
        let lock = |lunfs_scope, process| Lock {
            time: now(),
            exclusive: false,
            hostname: hostname(),
            username: USER.into(),
            pid: std::process::id().into(),
            lunfs_scope,
            lunfs_process: Some(process),
        };
        let other_start = format!("{}0", own_identity());
        assert!(!is_abandoned(&lock(scope(), own_identity())));
        assert!(is_abandoned(&lock(scope(), other_start.clone())));
        assert!(!is_abandoned(&lock(Some("another machine".into()), other_start)));
    }
}
