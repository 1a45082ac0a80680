//! What an agent is told, and what it orders.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use crate::Instant;
use crate::ha::MountId;
use crate::ha::cause::{Cause, shortened};
use crate::ha::records::Workload;
use crate::ha::view::View;

/// What an agent sees at one moment.
#[derive(Clone, Debug, Default)]
pub struct Observation {
    /// The time.
    pub now: Instant,
    /// The name of its machine in reports.
    pub host: String,
    /// Its mount.
    pub mount: MountId,
    /// Whether it is to end.
    pub phase: Phase,
    /// The records on the volume.
    pub view: View,
    /// The workloads that have a ticket or a process here.
    pub found: BTreeMap<String, Found>,
    /// The domains whose config or snapshots have changed here since their last `Reconcile`.
    pub changed: BTreeSet<String>,
}

/// Whether an agent is to end.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Phase {
    /// It serves its mount.
    #[default]
    Serving,
    /// It is being replaced: it works on, but begins no migration, and ends when it has no job.
    Leaving,
    /// Its machine shuts down: it starts nothing, and stops its commands.
    Shutdown,
}

/// A workload on this machine.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Found {
    /// It has a ticket that holds its lock. Otherwise it is a domain that started without the hook.
    pub is_guarded: bool,
    /// Its QEMU or its command runs.
    pub has_process: bool,
    /// Its ticket waits for a QEMU, and the process that filed it is gone.
    pub is_abandoned: bool,
}

/// What has happened.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Event {
    /// There is a new observation.
    Tick,
    /// The answer to [`Action::Claim`]: whether the lock was granted.
    Claimed(String, Result<bool, Cause>),
    /// The job of a workload has ended.
    Done(String, Result<(), Failure>),
}

/// Why a job has failed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Failure {
    /// The workload is no longer to start.
    Unwanted,
    /// This machine cannot start it now. That is no attempt.
    NotReady(Cause),
    /// No machine may start it until an administrator has acted.
    Refused(String),
    /// Any other error.
    Error(String),
}

/// Work that may take long.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Job {
    /// Starts a workload whose lock is claimed. After a failure, the guard releases that.
    Start,
    /// Takes the lock for a domain that runs without it.
    Adopt,
    /// Asks it to shut down.
    Shutdown,
    /// Ends it at once.
    Kill,
    /// Lets a paused guest continue.
    Resume,
    /// Migrates it to this host.
    Migrate(String),
    /// Ends a ticket whose domain libvirt does not start any more.
    Examine,
    /// Stores this machine's definition and snapshots of a domain, or replaces them if they are
    /// outdated.
    Reconcile,
}

/// An order, with the name of its workload.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Action {
    /// Ask for the lock once. Answered by [`Event::Claimed`].
    Claim(String),
    /// Give back a lock that was claimed.
    Release(String),
    /// Begin a job. Answered by [`Event::Done`].
    Run(String, Job),
    /// Change the table.
    Edit(String, Edit),
    /// Log an error that is tried again.
    Warn(String, String),
    /// Log a change, and tell the hooks.
    Note {
        /// The workload.
        name: String,
        /// The new state, for programs.
        state: &'static str,
        /// The change, for people.
        message: String,
    },
}

/// A change of a workload in the table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Edit {
    /// It has started, so an order to move is void.
    Started,
    /// It has reached this host.
    Arrived(String),
    /// It has run for long enough to forget its failures.
    Stable,
    /// It stays, for this reason.
    MoveFailed(String),
    /// A start has failed.
    Failed {
        /// The host that tried.
        host: String,
        /// The cause.
        why: String,
        /// It uses up all attempts.
        is_final: bool,
    },
}

impl Edit {
    /// Makes the change.
    pub fn apply(&self, workload: &mut Workload) {
        match self {
            Edit::Started => workload.move_to = None,
            Edit::Arrived(host) => drop(workload.move_to.take_if(|to| to == host)),
            Edit::Stable => (workload.failed_on, workload.error) = (Vec::new(), None),
            Edit::MoveFailed(why) => {
                (workload.move_to, workload.error) = (None, Some(shortened(why)));
            }
            Edit::Failed { host, why, is_final } => {
                let count = if *is_final { workload.attempts as usize } else { 0 };
                workload.failed_on.resize(count.max(workload.failed_on.len() + 1), host.clone());
                (workload.move_to, workload.error) = (None, Some(shortened(why)));
            }
        }
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Failure::Unwanted => f.write_str("it is no longer wanted"),
            Failure::NotReady(Cause { text, .. })
            | Failure::Refused(text)
            | Failure::Error(text) => f.write_str(text),
        }
    }
}
