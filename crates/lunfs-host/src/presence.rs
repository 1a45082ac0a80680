//! Does a host live? Seen from outside, by who has the volume not mounted: a slot tells what its
//! host said last, also long after its death.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use lunfs_format::{Heartbeat, HeartbeatState};

use crate::clock::boottime;
use crate::disk::{Access, Source, SourceKind};
use crate::error::Result;
use crate::fence::{Inner, lives};
use crate::heartbeats::Heartbeats;
use crate::identity::identity;

/// Pause between two looks at a slot.
const LOOK: Duration = Duration::from_millis(100);

/// What is known of a host whose slot says that it lives.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Presence {
    /// Its program is there, or it heartbeats.
    Live(&'static str),
    /// It does not heartbeat, and may be dead.
    Silent(&'static str),
    /// Its program has ended.
    Dead(&'static str),
}

impl Presence {
    /// In a word.
    pub fn name(self) -> &'static str {
        match self {
            Presence::Live(_) => "live",
            Presence::Silent(_) => "silent",
            Presence::Dead(_) => "dead",
        }
    }

    /// How that is known.
    pub fn reason(self) -> &'static str {
        let (Presence::Live(why) | Presence::Silent(why) | Presence::Dead(why)) = self;
        why
    }
}

/// What can be seen of a host from outside.
#[derive(Clone, Copy, Debug)]
struct Signs {
    /// A program here has its liveness lock.
    is_marked: bool,
    /// Its slot names this boot of this machine.
    is_of_this_boot: bool,
    /// Its process is there.
    has_process: bool,
    /// No other machine can reach the source.
    is_image: bool,
    /// It pulsed while it was looked at.
    has_pulsed: bool,
}

fn judge(signs: Signs) -> Presence {
    match signs {
        Signs { is_marked: true, .. } => Presence::Live("its program runs on this machine"),
        Signs { has_pulsed: true, .. } => Presence::Live("it pulses"),
        Signs { has_process: true, .. } => {
            Presence::Silent("its program uses another disk: this one may be a copy")
        }
        Signs { is_of_this_boot: true, .. } => Presence::Dead("its program has ended"),
        Signs { is_image: true, .. } => {
            Presence::Dead("it was a program of another boot, or before the image was moved")
        }
        _ => Presence::Silent("it does not pulse; it may run on another machine that hangs"),
    }
}

/// Looks at the hosts of the volume on `source` whose slots say that they live. Others have none.
/// Takes some heartbeat intervals where a host shows no other sign of life.
pub fn presences(source: &Path, heartbeats: &[Heartbeat]) -> Result<Vec<Option<Presence>>> {
    let source = Arc::new(Source::open(source, Access::ReadOnly)?);
    let inner = Inner::new(Arc::clone(&source), identity(false)?);
    let mut signs: Vec<Option<Signs>> =
        heartbeats.iter().map(|heartbeat| inner.signs(heartbeat)).collect();
    let is_open = |signs: &Option<Signs>| {
        let is_gone = |signs: &Signs| signs.is_of_this_boot && !signs.has_process;
        signs.as_ref().is_some_and(|signs| !signs.is_marked && !signs.has_pulsed && !is_gone(signs))
    };
    let Some(region) = Heartbeats::of(&source) else { return Ok(vec![None; heartbeats.len()]) };
    let longest =
        heartbeats.iter().map(|heartbeat| heartbeat.timing.heartbeat_ms).max().unwrap_or_default();
    let (began, patience) = (boottime(), Duration::from_millis(longest.into()) * 5 / 2);
    while signs.iter().any(is_open) && boottime().since(began) < patience {
        std::thread::sleep(LOOK);
        for (heartbeat, signs) in
            heartbeats.iter().zip(&mut signs).filter(|(_, signs)| is_open(signs))
        {
            let now = region.read(heartbeat.slot);
            signs.as_mut().expect("it is open").has_pulsed =
                now.is_some_and(|now| now != *heartbeat);
        }
    }
    Ok(signs.into_iter().map(|signs| signs.map(judge)).collect())
}

impl Inner {
    fn signs(&self, heartbeat: &Heartbeat) -> Option<Signs> {
        matches!(heartbeat.state, HeartbeatState::Joining | HeartbeatState::Live).then(|| Signs {
            is_marked: self.is_marked(heartbeat.slot).unwrap_or(false),
            is_of_this_boot: self.is_of_this_boot(heartbeat),
            has_process: self.check_kin(heartbeat).is_ok() && lives(heartbeat),
            is_image: self.kind() == SourceKind::Image,
            has_pulsed: false,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_host_is_live_only_if_it_heartbeats_or_its_program_is_seen() {
        let nothing = Signs {
            is_marked: false,
            is_of_this_boot: false,
            has_process: false,
            is_image: false,
            has_pulsed: false,
        };
        let rows = [
            (Signs { is_marked: true, ..nothing }, "live"),
            (Signs { has_pulsed: true, ..nothing }, "live"),
            (Signs { is_of_this_boot: true, ..nothing }, "dead"),
            (Signs { is_of_this_boot: true, has_process: true, ..nothing }, "silent"),
            (Signs { is_image: true, ..nothing }, "dead"),
            (nothing, "silent"),
        ];
        for (signs, expected) in rows {
            assert_eq!(judge(signs).name(), expected, "{signs:?}");
        }
    }
}
