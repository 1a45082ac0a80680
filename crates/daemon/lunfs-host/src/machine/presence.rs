//! Determines whether hosts are alive without joining the volume. A slot alone is not enough: it
//! keeps the last heartbeat long after its host has died.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use lunfs_format::{Heartbeat, HeartbeatState};
use lunfs_sys::{Result, boottime};

use crate::lun::{Access, Source, SourceKind};
use crate::machine::fence::{FenceState, may_be_running};
use crate::machine::heartbeats::Heartbeats;
use crate::sys::identity::identity;

/// Interval for polling a slot.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The observed state of a host whose slot is Joining or Live.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Presence {
    /// Its process holds the liveness lock, or it sends heartbeats.
    Live(&'static str),
    /// It sends no heartbeats, and may be dead.
    Silent(&'static str),
    /// Its process has exited.
    Dead(&'static str),
}

impl Presence {
    /// The state as one word.
    pub fn name(self) -> &'static str {
        match self {
            Presence::Live(_) => "live",
            Presence::Silent(_) => "silent",
            Presence::Dead(_) => "dead",
        }
    }

    /// The evidence for the state.
    pub fn reason(self) -> &'static str {
        let (Presence::Live(why) | Presence::Silent(why) | Presence::Dead(why)) = self;
        why
    }
}

/// Observations about a host.
#[derive(Clone, Copy, Debug)]
struct Evidence {
    /// A local process holds its liveness lock.
    is_liveness_locked: bool,
    /// Its slot names this boot of this machine.
    is_of_this_boot: bool,
    /// Its process is running.
    has_process: bool,
    /// No other machine can reach the source.
    is_image: bool,
    /// It sent a heartbeat during the observation.
    sent_heartbeat: bool,
}

fn classify(evidence: Evidence) -> Presence {
    match evidence {
        Evidence { is_liveness_locked: true, .. } => {
            Presence::Live("its program runs on this machine")
        }
        Evidence { sent_heartbeat: true, .. } => Presence::Live("it sends heartbeats"),
        Evidence { has_process: true, .. } => {
            Presence::Silent("its program uses another disk: this one may be a copy")
        }
        Evidence { is_of_this_boot: true, .. } => Presence::Dead("its program has ended"),
        Evidence { is_image: true, .. } => {
            Presence::Dead("it was a program of another boot, or before the image was moved")
        }
        _ => Presence::Silent("it sends no heartbeats; it may run on another machine that hangs"),
    }
}

/// Returns the presence of each Joining or Live host, and `None` for other slots. Waits for a few
/// heartbeat intervals if there is no other evidence.
pub fn presences(source: &Path, heartbeats: &[Heartbeat]) -> Result<Vec<Option<Presence>>> {
    let source = Arc::new(Source::open(source, Access::ReadOnly)?);
    let inner = FenceState::new(Arc::clone(&source), identity(false)?);
    let mut evidence: Vec<Option<Evidence>> =
        heartbeats.iter().map(|heartbeat| inner.evidence(heartbeat)).collect();
    let is_undecided = |evidence: &Option<Evidence>| {
        let is_gone = |evidence: &Evidence| evidence.is_of_this_boot && !evidence.has_process;
        evidence.as_ref().is_some_and(|evidence| {
            !evidence.is_liveness_locked && !evidence.sent_heartbeat && !is_gone(evidence)
        })
    };
    let Some(region) = Heartbeats::of(&source) else { return Ok(vec![None; heartbeats.len()]) };
    let longest =
        heartbeats.iter().map(|heartbeat| heartbeat.timing.heartbeat_ms).max().unwrap_or_default();
    let (started, timeout) = (boottime(), Duration::from_millis(longest.into()) * 5 / 2);
    while evidence.iter().any(is_undecided) && boottime().since(started) < timeout {
        std::thread::sleep(POLL_INTERVAL);
        for (heartbeat, evidence) in
            heartbeats.iter().zip(&mut evidence).filter(|(_, evidence)| is_undecided(evidence))
        {
            let now = region.read(heartbeat.slot);
            evidence.as_mut().expect("it is undecided").sent_heartbeat =
                now.is_some_and(|now| now != *heartbeat);
        }
    }
    Ok(evidence.into_iter().map(|evidence| evidence.map(classify)).collect())
}

impl FenceState {
    fn evidence(&self, heartbeat: &Heartbeat) -> Option<Evidence> {
        matches!(heartbeat.state, HeartbeatState::Joining | HeartbeatState::Live).then(|| {
            Evidence {
                is_liveness_locked: self.is_liveness_locked(heartbeat.slot).unwrap_or(false),
                is_of_this_boot: self.is_of_this_boot(heartbeat),
                has_process: self.ensure_verifiable(heartbeat).is_ok() && may_be_running(heartbeat),
                is_image: self.kind() == SourceKind::Image,
                sent_heartbeat: false,
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_host_is_live_only_with_heartbeats_or_a_liveness_lock() {
        let nothing = Evidence {
            is_liveness_locked: false,
            is_of_this_boot: false,
            has_process: false,
            is_image: false,
            sent_heartbeat: false,
        };
        let rows = [
            (Evidence { is_liveness_locked: true, ..nothing }, "live"),
            (Evidence { sent_heartbeat: true, ..nothing }, "live"),
            (Evidence { is_of_this_boot: true, ..nothing }, "dead"),
            (Evidence { is_of_this_boot: true, has_process: true, ..nothing }, "silent"),
            (Evidence { is_image: true, ..nothing }, "dead"),
            (nothing, "silent"),
        ];
        for (evidence, expected) in rows {
            assert_eq!(classify(evidence).name(), expected, "{evidence:?}");
        }
    }
}
