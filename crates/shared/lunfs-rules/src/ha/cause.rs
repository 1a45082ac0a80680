//! Why a workload cannot start on a machine, or makes no progress there.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::lock::RESTART_MAX;
use crate::Instant;

/// Characters of a text that records keep.
const TEXT_MAX: usize = 400;
/// A trouble counts once it has lasted for this long.
const ONSET: Duration = Duration::from_secs(2);
/// Migrations, saves and snapshots pause a guest for a while.
const BUSY_ONSET: Duration = Duration::from_secs(60);
/// A trouble is over after this long without a sign. A guest that is resumed may fail again at
/// once.
const RECOVERY: Duration = Duration::from_secs(4);

/// The kind of a cause.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Kind {
    /// No machine has an agent and takes workloads, or its own has no agent.
    NoAgent,
    /// Memory is lacking.
    NoMemory,
    /// libvirt does not answer.
    NoLibvirt,
    /// A volume that it needs is not mounted, is another one, or has no lease.
    NoVolume,
    /// A local file or device is missing.
    NoFile,
    /// Its lock cannot be written, as on a full volume.
    NoLock,
    /// Another domain or workload has its name.
    Namesake,
    /// It lives at another site, or may.
    OtherSite,
    /// A rule forbids the machine.
    Rule,
    /// Its starts have failed, or were refused.
    StartFailed,
    /// Its machine sends no heartbeats.
    HostSilent,
    /// It has no process yet, or waits for its turn.
    Starting,
    /// An administrator or the guest has paused it.
    Paused,
    /// libvirt has paused it for an operation that does not end.
    Busy,
    /// QEMU has paused it after an I/O error.
    IoError,
    /// The guest has panicked, or its watchdog has fired.
    Crashed,
    /// A disk fails all requests until it is opened again.
    DeadDisk,
    /// Requests of a disk wait, or fail for now.
    DiskWaits,
    /// It is frozen until a change of its disks is stored.
    Unrecorded,
    /// A kind that a later version has added.
    #[serde(other)]
    Other,
}

/// What an agent does about a workload that makes no progress.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Remedy {
    /// Lets it continue.
    Resume,
    /// Ends it, once some machine has been able to start it for this long.
    Restart(Duration),
}

/// A kind, and a clause for people.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Cause {
    /// The class of the cause, for programs.
    pub kind: Kind,
    /// The cause for people. It may name files.
    pub text: String,
}

/// Turns samples of a workload's trouble into what is reported.
#[derive(Clone, Debug, Default)]
pub struct Trouble {
    /// The last cause, and when it was first and last seen.
    seen: Option<(Cause, Instant, Instant)>,
    /// The cause to report.
    pub reported: Option<Cause>,
}

impl Kind {
    /// Its name in JSON and metrics.
    pub fn name(self) -> &'static str {
        match self {
            Kind::NoAgent => "no_agent",
            Kind::NoMemory => "no_memory",
            Kind::NoLibvirt => "no_libvirt",
            Kind::NoVolume => "no_volume",
            Kind::NoFile => "no_file",
            Kind::NoLock => "no_lock",
            Kind::Namesake => "namesake",
            Kind::OtherSite => "other_site",
            Kind::Rule => "rule",
            Kind::StartFailed => "start_failed",
            Kind::HostSilent => "host_silent",
            Kind::Starting => "starting",
            Kind::Paused => "paused",
            Kind::Busy => "busy",
            Kind::IoError => "io_error",
            Kind::Crashed => "crashed",
            Kind::DeadDisk => "dead_disk",
            Kind::DiskWaits => "disk_waits",
            Kind::Unrecorded => "unrecorded",
            Kind::Other => "other",
        }
    }

    /// What helps a running workload with this trouble.
    pub fn remedy(self) -> Option<Remedy> {
        match self {
            Kind::IoError => Some(Remedy::Resume),
            Kind::DeadDisk | Kind::Crashed => Some(Remedy::Restart(Duration::from_secs(2))),
            // The daemon of that volume may be restarting.
            Kind::NoVolume => Some(Remedy::Restart(RESTART_MAX)),
            _ => None,
        }
    }
}

impl Cause {
    /// A cause whose text fits into a record.
    pub fn new(kind: Kind, text: impl AsRef<str>) -> Cause {
        Cause { kind, text: shortened(text.as_ref()) }
    }
}

/// Cuts a long text in its middle, since a chain of errors ends with its cause.
pub fn shortened(text: &str) -> String {
    let count = text.chars().count();
    if count <= TEXT_MAX {
        return text.to_owned();
    }
    let start: String = text.chars().take(TEXT_MAX / 4).collect();
    let end: String = text.chars().skip(count + 5 - TEXT_MAX * 3 / 4).collect();
    format!("{start} ... {end}")
}

impl Trouble {
    /// Notes a sample.
    pub fn observe(&mut self, now: Instant, sample: Option<Cause>) {
        let old = self.seen.take().filter(|(_, _, last)| now.since(*last) < RECOVERY);
        let Some(cause) = sample else {
            self.reported.take_if(|_| old.is_none());
            self.seen = old;
            return;
        };
        let first =
            old.filter(|(old, ..)| old.kind == cause.kind).map_or(now, |(_, first, _)| first);
        if now.since(first) >= if cause.kind == Kind::Busy { BUSY_ONSET } else { ONSET } {
            self.reported = Some(cause.clone());
        }
        self.seen = Some((cause, first, now));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_error_keeps_its_cause() {
        let text = shortened(&format!("virsh start failed: {}: no bridge", "hook ".repeat(200)));
        assert!(text.starts_with("virsh start") && text.ends_with("no bridge"));
        assert_eq!(text.len(), TEXT_MAX);
        assert_eq!(shortened(&"x".repeat(TEXT_MAX)), "x".repeat(TEXT_MAX));
    }

    #[test]
    fn a_brief_trouble_is_not_reported_and_a_brief_recovery_does_not_end_one() {
        let mut trouble = Trouble::default();
        let reported = "e.....eee.ee.....".chars().zip(0..).map(|(sample, second)| {
            let cause = (sample == 'e').then(|| Cause::new(Kind::IoError, ""));
            trouble.observe(Instant(0) + Duration::from_secs(second), cause);
            if trouble.reported.is_some() { 'e' } else { '.' }
        });
        assert_eq!(String::from_iter(reported), "........eeeeeee..");
    }

    #[test]
    fn each_kind_of_trouble_has_its_own_onset() {
        let mut trouble = Trouble::default();
        let first = (0..100).find(|second| {
            let kind = if *second == 0 { Kind::IoError } else { Kind::Busy };
            trouble.observe(Instant(0) + Duration::from_secs(*second), Some(Cause::new(kind, "")));
            trouble.reported.is_some()
        });
        assert_eq!(first, Some(1 + BUSY_ONSET.as_secs()));
    }
}
