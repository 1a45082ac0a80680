//! Whether and when a daemon starts without an administrator: at boot, after a crash and after a
//! fence (docs/reference/protocol.md#rejoining).
//!
//! ```text
//!  boot ---------------------.
//!  serving --the daemon ends--> Wait --> Join --> serving
//!                                | ^------'|  the daemon fails
//!                                `--> StayOut
//! ```
//!
//! Such a start is an ordinary mount with a new incarnation and a new key. These rules replace the
//! judgement of the administrator who would otherwise make it.

use std::fmt;
use std::time::Duration;

use serde::{Deserialize, Serialize};

/// The default of the mount option `rejoin`.
pub const ATTEMPTS_DEFAULT: u32 = 5;
/// A mount that lasts this long has all its attempts again.
pub const STABLE: Duration = Duration::from_secs(3600);
/// A daemon that serves this long ends a series of failed starts.
const STEADY: Duration = Duration::from_secs(120);
/// The starts of such a series that have no pause.
const PROMPT_STARTS: u32 = 5;
/// The longest silence of a daemon that has only crashed: systemd's watchdog, and a restart.
const CRASH_SILENCE_MAX: Duration = Duration::from_secs(40);
/// The pause before the first rejoin, in which the HA guard learns of the fence.
const PAUSE_MIN: Duration = Duration::from_secs(3);
const REJOIN_PAUSE_MAX: Duration = Duration::from_secs(300);
const RETRY_PAUSE_MAX: Duration = Duration::from_secs(60);

/// What a parent without a daemon knows.
#[derive(Clone, Copy, Debug)]
pub struct Situation {
    /// How the last daemon that had a slot has ended.
    pub end: End,
    /// A reason to stay out that a parent or a daemon has found.
    pub refusal: Option<Refusal>,
    /// The recent starts.
    pub counts: Counts,
    /// The limit of [`Counts::attempts`].
    pub attempts_max: u32,
    /// `None`: the superblock or the old slot cannot be read.
    pub lun: Option<LunState>,
    /// How long the LUN has been readable and drained without a gap.
    pub quiet_for: Duration,
}

/// How a daemon that had a slot has ended.
///
/// ```text
///  Clean, Crash, Fence --a daemon joins--> Unjudged --it frees its slot--> Clean
///                                           |    `--the LUN shows no trouble--> Crash
///                                           `--> Fence <--the LUN does not answer--'
/// ```
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum End {
    /// It has freed its slot, or there was none in this boot.
    #[default]
    Clean,
    /// It runs, or the LUN has not been read since it died.
    Unjudged,
    /// It has died beside sound storage, so the kernel has given up none of its writes.
    Crash,
    /// It has fenced itself, was fenced, or has died in an outage or without a lease.
    Fence,
}

/// The recent starts of a mount's daemons.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Counts {
    /// The daemons that took a slot after a fence, since the last stable mount.
    pub attempts: u32,
    /// The unattended starts since the last steady mount.
    pub starts: u32,
}

/// The heartbeats that a daemon knew to be on the LUN.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Confirmed {
    /// The counter of the last confirmed one.
    pub counter: u64,
    /// The counters of those that it overtook. Plain writes may still land after it.
    pub overtaken: Vec<u64>,
}

/// What a read of the LUN has shown.
#[derive(Clone, Copy, Debug)]
pub struct LunState {
    /// This machine's kernel has no request of the old daemon.
    pub is_drained: bool,
    /// How long a request that the kernel has given up may still land.
    pub late_writes: Duration,
    /// A slot, perhaps the old one, has a host that no offline command has marked dead.
    pub is_in_use: bool,
    /// Another machine has claimed or freed the old slot.
    pub is_taken_over: bool,
}

/// The parent's next step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Decision {
    /// Start a daemon.
    Join,
    /// Read the LUN again later. This uses no attempt.
    Wait(Condition),
    /// Leave the mount to the administrator.
    StayOut(Refusal),
}

/// What a start waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Condition {
    /// The LUN answers.
    Storage,
    /// The old requests leave the kernel. They would pass under the new key.
    Drain,
    /// A host mounts. An administrator has unmounted all others, perhaps for offline work.
    OtherHost,
    /// The LUN stays quiet for this long in all.
    Pause(Duration),
}

/// Why a host does not mount again.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Refusal {
    /// `lunfs fence`.
    Ordered,
    /// The LUN has shown an older state than it had confirmed.
    RolledBack,
    /// A path has led to another LUN, which may have got writes that were acknowledged (R50).
    OtherLun,
    /// The source has another volume or fence.
    Replaced,
    /// Joins keep failing on damage. A further one could come between two steps of the repair.
    Damaged,
    /// No attempt is left.
    KeepsFailing,
    /// `rejoin=0`.
    TurnedOff,
}

/// The next step.
pub fn decide(situation: &Situation) -> Decision {
    let Situation { end, refusal, counts, attempts_max, lun, quiet_for } = *situation;
    let is_rejoin = matches!(end, End::Fence | End::Unjudged);
    match refusal {
        Some(refusal) => return Decision::StayOut(refusal),
        None if is_rejoin && attempts_max == 0 => return Decision::StayOut(Refusal::TurnedOff),
        None if is_rejoin && counts.attempts >= attempts_max => {
            return Decision::StayOut(Refusal::KeepsFailing);
        }
        None => {}
    }
    let Some(lun) = lun else { return Decision::Wait(Condition::Storage) };
    let retries = counts.starts.checked_sub(PROMPT_STARTS);
    let mut pause = retries.map_or(Duration::ZERO, |count| backoff(count).min(RETRY_PAUSE_MAX));
    if is_rejoin {
        pause = pause.max(backoff(counts.attempts).min(REJOIN_PAUSE_MAX)).max(lun.late_writes);
    }
    match lun {
        LunState { is_drained: false, .. } => Decision::Wait(Condition::Drain),
        LunState { is_in_use: false, .. } if end != End::Clean => {
            Decision::Wait(Condition::OtherHost)
        }
        _ if quiet_for < pause => Decision::Wait(Condition::Pause(pause)),
        _ => Decision::Join,
    }
}

fn backoff(count: u32) -> Duration {
    PAUSE_MIN * 3_u32.saturating_pow(count)
}

impl End {
    /// What it counts as after a read of the LUN, or after a read that has not succeeded in time.
    /// The first read must precede the exit record, upon which other hosts take over at once.
    #[must_use]
    pub fn after(self, lun: Option<LunState>) -> End {
        match (self, lun) {
            (End::Unjudged, Some(LunState { is_taken_over: false, .. })) => End::Crash,
            (End::Unjudged, _) | (End::Crash, None) => End::Fence,
            _ => self,
        }
    }

    /// What it counts as if the daemon last showed life so long ago. A thread that waits for the
    /// LUN delays the restart of a killed service until the outage is over.
    #[must_use]
    pub fn after_silence(self, silence: Duration) -> End {
        if self == End::Unjudged && silence > CRASH_SILENCE_MAX { End::Fence } else { self }
    }
}

impl Counts {
    /// Those that remain once a mount has lasted so long.
    #[must_use]
    pub fn after(self, mounted_for: Duration) -> Counts {
        Counts {
            attempts: if mounted_for >= STABLE { 0 } else { self.attempts },
            starts: if mounted_for >= STEADY { 0 } else { self.starts },
        }
    }
}

impl Confirmed {
    /// Whether a heartbeat of the same daemon shows that the LUN has lost confirmed writes.
    pub fn is_newer_than(&self, found: u64) -> bool {
        found < self.counter && !self.overtaken.contains(&found)
    }
}

impl Refusal {
    /// Whether a daemon that has found it ends the starts. Damage may be a block that another host
    /// is about to replay.
    pub fn is_final(self, counts: Counts) -> bool {
        self != Refusal::Damaged || counts.starts >= PROMPT_STARTS
    }

    /// Whether it holds after a boot too. A boot may mend what the others stand for, and the
    /// volume itself keeps the order of `lunfs fence`.
    pub fn outlasts_boot(self) -> bool {
        matches!(self, Refusal::RolledBack | Refusal::OtherLun | Refusal::Replaced)
    }

    /// Whether the volume still has all that this host has synced.
    pub fn is_data_safe(self) -> bool {
        match self {
            Refusal::Ordered | Refusal::KeepsFailing | Refusal::TurnedOff => true,
            Refusal::RolledBack | Refusal::OtherLun | Refusal::Replaced | Refusal::Damaged => false,
        }
    }

    /// What to do before the next mount.
    pub fn advice(self) -> &'static str {
        match self {
            Refusal::Ordered => "ask why `lunfs fence` was run",
            Refusal::RolledBack => {
                "stop the VMs of this volume on all machines, since they remember newer data; \
                 find out on the array what was lost; and run `lunfs check`"
            }
            Refusal::OtherLun => {
                "stop the VMs of both LUNs, correct the array's mapping, and check both: \
                 this volume with `lunfs check`, and the other LUN with its own tools"
            }
            Refusal::Replaced => {
                "stop the VMs of this mount, and make sure that the source is the volume you want"
            }
            Refusal::Damaged => "unmount the volume on all machines, and run `lunfs check`",
            Refusal::KeepsFailing | Refusal::TurnedOff => "fix the cause that the log names",
        }
    }
}

impl fmt::Display for Condition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Condition::Storage => f.write_str("once its storage is back"),
            Condition::Drain => f.write_str("once the I/O of its old daemon has ended"),
            Condition::OtherHost => f.write_str("once another host has mounted the volume"),
            Condition::Pause(pause) => write!(f, "after a pause of {} s", pause.as_secs()),
        }
    }
}

impl fmt::Display for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Refusal::Ordered => "an administrator has fenced this host",
            Refusal::RolledBack => "the storage has gone back to an older state",
            Refusal::OtherLun => "the paths of this machine have led to another LUN",
            Refusal::Replaced => "the volume was replaced, or has another fence",
            Refusal::Damaged => "the volume is damaged",
            Refusal::KeepsFailing => "this host keeps failing, and has used all its attempts",
            Refusal::TurnedOff => "it has the mount option rejoin=0",
        })
    }
}

impl std::error::Error for Refusal {}

#[cfg(test)]
mod tests {
    use super::Condition::{Drain, OtherHost, Pause, Storage};
    use super::Decision::{Join, StayOut, Wait};
    use super::*;

    const LUN: LunState = LunState {
        is_drained: true,
        late_writes: Duration::from_secs(40),
        is_in_use: true,
        is_taken_over: false,
    };

    fn situation(end: End, quiet_for: u64) -> Situation {
        Situation {
            end,
            refusal: None,
            counts: Counts::default(),
            attempts_max: 99,
            lun: Some(LUN),
            quiet_for: Duration::from_secs(quiet_for),
        }
    }

    fn pause(seconds: u64) -> Decision {
        Wait(Pause(Duration::from_secs(seconds)))
    }

    #[test]
    fn a_fenced_host_joins_only_a_quiet_volume_in_use_and_pauses_longer_each_time() {
        for end in [End::Fence, End::Unjudged] {
            let ready = situation(end, 40);
            let with = |lun| Situation { lun: Some(lun), ..ready };
            let after = |attempts| Situation { counts: Counts { attempts, starts: 0 }, ..ready };
            for (situation, decision) in [
                (ready, Join),
                (Situation { lun: None, ..ready }, Wait(Storage)),
                (with(LunState { is_drained: false, ..LUN }), Wait(Drain)),
                (with(LunState { is_in_use: false, ..LUN }), Wait(OtherHost)),
                (situation(end, 39), pause(40)),
                (after(3), pause(81)),
                (after(98), pause(300)),
                (after(99), StayOut(Refusal::KeepsFailing)),
                (Situation { attempts_max: 0, ..ready }, StayOut(Refusal::TurnedOff)),
                (Situation { counts: Counts { attempts: 0, starts: 9 }, ..ready }, pause(60)),
            ] {
                assert_eq!(decide(&situation), decision, "{situation:?}");
            }
        }
    }

    #[test]
    fn a_start_at_boot_or_after_a_crash_is_prompt_and_no_failure_is_final() {
        for (end, unused) in [(End::Clean, Join), (End::Crash, Wait(OtherHost))] {
            let ready = Situation { attempts_max: 0, ..situation(end, 0) };
            let with = |lun| Situation { lun: Some(lun), ..ready };
            let after = |starts| Situation { counts: Counts { attempts: 9, starts }, ..ready };
            for (situation, decision) in [
                (ready, Join),
                (Situation { lun: None, ..ready }, Wait(Storage)),
                (with(LunState { is_drained: false, ..LUN }), Wait(Drain)),
                (with(LunState { is_in_use: false, ..LUN }), unused),
                (after(4), Join),
                (after(5), pause(3)),
                (after(6), pause(9)),
                (after(u32::MAX), pause(60)),
                (Situation { refusal: Some(Refusal::Ordered), ..ready }, StayOut(Refusal::Ordered)),
            ] {
                assert_eq!(decide(&situation), decision, "{situation:?}");
            }
        }
    }

    #[test]
    fn a_death_in_an_outage_or_after_a_takeover_counts_as_a_fence() {
        let readings = [Some(LUN), Some(LunState { is_taken_over: true, ..LUN }), None];
        for (before, after) in [
            (End::Unjudged, [End::Crash, End::Fence, End::Fence]),
            (End::Crash, [End::Crash, End::Crash, End::Fence]),
            (End::Fence, [End::Fence; 3]),
            (End::Clean, [End::Clean; 3]),
        ] {
            assert_eq!(readings.map(|lun| before.after(lun)), after, "{before:?}");
        }
    }

    #[test]
    fn a_death_that_was_noticed_late_counts_as_a_fence() {
        let after = |end: End, silence| end.after_silence(Duration::from_secs(silence));
        assert_eq!([40, 41].map(|it| after(End::Unjudged, it)), [End::Unjudged, End::Fence]);
        assert_eq!([End::Clean, End::Crash].map(|it| after(it, 99)), [End::Clean, End::Crash]);
    }

    #[test]
    fn only_lasting_damage_ends_the_starts() {
        let is_final = |refusal: Refusal, starts| refusal.is_final(Counts { attempts: 0, starts });
        assert_eq!([4, 5].map(|starts| is_final(Refusal::Damaged, starts)), [false, true]);
        assert!(is_final(Refusal::Ordered, 0));
    }

    #[test]
    fn a_lasting_mount_resets_the_counts() {
        let after = |lasted| Counts { attempts: 4, starts: 7 }.after(Duration::from_secs(lasted));
        let counts = [119, 120, 3599, 3600].map(after).map(|left| [left.attempts, left.starts]);
        assert_eq!(counts, [[4, 7], [4, 0], [4, 0], [0, 0]]);
    }

    #[test]
    fn only_an_overtaken_heartbeat_may_be_older_than_the_confirmed_one() {
        let confirmed = Confirmed { counter: 10, overtaken: vec![8] };
        let are_lost = [7, 8, 9, 10, 11].map(|found| confirmed.is_newer_than(found));
        assert_eq!(are_lost, [true, false, true, false, false]);
    }

    #[test]
    fn no_refusal_for_a_changed_lun_calls_data_safe_and_each_has_its_advice() {
        let changed = [Refusal::RolledBack, Refusal::OtherLun, Refusal::Replaced];
        assert!(changed.iter().all(|it| !it.is_data_safe() && it.advice().contains("stop the")));
        assert!(Refusal::Ordered.is_data_safe());
    }
}
