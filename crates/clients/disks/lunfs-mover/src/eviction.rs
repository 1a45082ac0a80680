//! Takes a replica from a receiver, which may run on another machine and wait for a dead sender.
//!
//! The contender keeps changing an attribute of the replica. A receiver that sees it change ends as
//! if it were cancelled, and so releases its locks.
//!
//! Invariant: only those locks exclude a second writer. An attribute that a killed contender has
//! left never changes again, and so stops no later receiver.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use lunfs_api::ErrorKind;
use lunfs_api::reply::JobKind;
use lunfs_client::disk::{Disk, unique};
use lunfs_client::failure::is_reply;
use lunfs_format::xattr::EVICT_XATTR;
use lunfs_rules::disk_state::Operation;

use crate::job::{Disks, Follower, Job, Options};

/// How often a receiver reads the attribute.
const WATCH: Duration = Duration::from_secs(1);
const RETRY: Duration = Duration::from_millis(250);

/// Work that needs the locks of a replica.
#[derive(Clone, Copy)]
pub enum Contender {
    /// Evicts any receiver.
    Promotion,
    /// Evicts one whose stream has stalled.
    Stream,
}

impl Contender {
    /// Begins the value of the attribute.
    fn prefix(self) -> &'static str {
        match self {
            Contender::Promotion => "promotion-",
            Contender::Stream => "stream-",
        }
    }

    /// How long it waits for the locks. The receiver first syncs what it has written.
    fn patience(self) -> Duration {
        Duration::from_secs(match self {
            Contender::Promotion => 30,
            Contender::Stream => 4,
        })
    }

    /// Starts its job, which locks the replica.
    pub(crate) fn start(self, replica: &Disk, options: &Options) -> Result<Job> {
        let start = || Job::start(JobKind::Receive, &Disks::Writes(replica, None), options);
        let is_busy = |started: &Result<Job>| {
            started.as_ref().is_err_and(|error| is_reply(error, &ErrorKind::Busy))
        };
        let mut started = start();
        if !is_busy(&started) {
            return started;
        }
        let deadline = Instant::now() + self.patience();
        while is_busy(&started) && Instant::now() < deadline {
            let asked = replica.set_xattr(EVICT_XATTR, Some(unique(self.prefix()).as_bytes()));
            asked.context("cannot ask the job that writes it to end: use `lunfs job cancel`")?;
            std::thread::sleep(RETRY);
            started = start();
        }
        // One that stays has no effect.
        drop(replica.set_xattr(EVICT_XATTR, None));
        match self {
            Contender::Promotion if is_busy(&started) => {
                started.context("nothing was done: try again")
            }
            _ => started,
        }
    }

    /// Runs `work` while no stream, promotion or move changes these replicas.
    pub fn holding<T>(self, replicas: &[Disk], work: impl FnOnce() -> Result<T>) -> Result<T> {
        let mut jobs = Vec::new();
        let locked = replicas.iter().try_for_each(|replica| {
            jobs.push(self.start(replica, &Options::default())?);
            // A promotion may have come before the locks.
            replica.check(Operation::Receive)
        });
        let result = locked.and_then(|()| work());
        for (job, replica) in jobs.into_iter().zip(replicas) {
            // The caller reports a failure of its work.
            job.end(Ok(()), format!("{} is released", replica.shown()))?;
        }
        result
    }
}

/// Why a receiver must end, now that the attribute has changed to this value.
fn reason(value: &[u8], is_stalled: bool) -> Option<&'static str> {
    if value.starts_with(Contender::Promotion.prefix().as_bytes()) {
        Some("a promotion has taken the replica")
    } else {
        is_stalled.then_some("its sender is silent, and another stream has taken the replica")
    }
}

/// Stops the job of a receiver for a contender, until the result is dropped.
pub(crate) fn watch(replica: &Disk, job: &Job, is_stalled: Arc<AtomicBool>) -> Result<Follower> {
    let mut seen = replica.xattr(EVICT_XATTR)?;
    let replica = replica.clone();
    let pace = Arc::clone(&job.pace);
    Ok(Follower::every(WATCH, move || {
        // The receiver itself reports a failure of its mount.
        let Ok(Some(value)) = replica.xattr(EVICT_XATTR) else { return };
        if seen.replace(value.clone()).as_ref() != Some(&value)
            && let Some(why) = reason(&value, is_stalled.load(Ordering::Relaxed))
        {
            pace.stop(why.into());
        }
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_promotion_evicts_a_stream_that_flows() {
        let evicts = |contender: Contender, is_stalled| {
            reason(unique(contender.prefix()).as_bytes(), is_stalled).is_some()
        };
        assert!(evicts(Contender::Promotion, false) && evicts(Contender::Promotion, true));
        assert!(!evicts(Contender::Stream, false) && evicts(Contender::Stream, true));
    }
}
