//! Short runs: a few busy workers on a few files, reordered I/O, and crashes aimed at the protocol.
//!
//! Most ordering bugs need two or three operations on the same blocks, not minutes of virtual time.
//! Short runs find those at a fraction of the cost; long runs cover leases, silence and scale.

use lunfs_format::Timing;

use super::parameters::{Event, Fault, GROUP, Mode, Parameters, Tempo};
use crate::guests::GuestOptions;
use crate::lun::faults::{Latency, MILLISECOND, Rates, SECOND};
use crate::rng::SeededRng;
use crate::workload::Pace;
use crate::workload::kinds::Kind;

/// Percentage of short runs with guests.
const GUEST_SHARE: u32 = 20;
/// Percentage of short runs whose disks have sources.
const SOURCE_SHARE: u32 = 6;
const KINDS: [Kind; 8] = [
    Kind::Database,
    Kind::Database,
    Kind::Recycler,
    Kind::Recycler,
    Kind::Merger,
    Kind::Merger,
    Kind::Merger,
    Kind::Truncator,
];

impl Parameters {
    /// Draws the short run of a seed.
    pub fn draw_short(seed: u64) -> Parameters {
        let rng = SeededRng::stream(seed, "short");
        let mut long = Parameters::draw_long(seed);
        let (hosts, workers) = *rng.pick(&[(1, 1), (1, 2), (1, 3), (2, 1), (2, 2), (3, 1)]);
        (long.world.hosts, long.world.workers) = (hosts, workers);
        long.world.lun.size = (hosts as u64 + rng.pick(&[5, 8, 12])) * GROUP;
        long.world.lun.unit = *rng.pick(&[512, 4096]);
        long.world.lun.writes_through = false;
        long.world.lun.latency = Latency::USUAL;
        let main = *rng.pick(&KINDS);
        let kind = |_| if rng.percent(70) { main } else { *rng.pick(&Kind::ALL) };
        let rates = if rng.percent(25) { Rates::draw(&rng) } else { Rates::NONE };
        let drawn = Parameters {
            mode: Mode::Sound,
            tempo: Tempo::Short,
            slots: 64,
            timing: Timing::FAST,
            rates: rates.with_slow_requests(&rng, 200_000),
            duration: 120 * SECOND,
            operations_max: rng.between(150, 600),
            pace: Pace {
                // Merges start from a timer, so virtual time has to pass.
                think: if main == Kind::Merger { 60 } else { *rng.pick(&[1, 1, 4, 20]) }
                    * MILLISECOND,
                across: *rng.pick(&[0, 0, 10, 40]),
                names: *rng.pick(&[1, 2, 4, 12]),
            },
            kinds: (0..hosts * workers).map(kind).collect(),
            event_every: *rng.pick(&[30, 60, 120, 400]),
            weights: Event::ALL.map(|event| match event {
                Event::AimedCrash | Event::AimedPowerLoss => *rng.pick(&[2, 12]),
                _ => *rng.pick(&[0, 0, 1]),
            }),
            kill_claimers: *rng.pick(&[0, 0, 20]),
            disturb_claims: *rng.pick(&[0, 0, 0, 60]),
            restart_max: 100 * MILLISECOND,
            ..long
        };
        let has_sources = SeededRng::stream(seed, "sources").percent(SOURCE_SHARE);
        let drawn = if has_sources { drawn.with_sources() } else { drawn };
        if rng.percent(GUEST_SHARE) { drawn.with_guests() } else { drawn.sometimes_with_deleters() }
    }

    /// The same short run with disks that have sources.
    pub(super) fn with_sources(self) -> Parameters {
        let pace = Pace { think: 60 * MILLISECOND, names: self.pace.names.max(4), ..self.pace };
        Parameters { kinds: vec![Kind::Restorer; self.kinds.len()], pace, ..self }
    }

    /// The same short run with guests. Its workers slow down, since their syncs would cover for the
    /// redo log.
    pub(super) fn with_guests(self) -> Parameters {
        let pace = Pace { think: self.pace.think.max(200 * MILLISECOND), ..self.pace };
        let guests = GuestOptions::draw(self.world.seed);
        let drawn = Parameters { guests: Some(guests), pace, ..self };
        if guests.has_databases() {
            return drawn.for_databases();
        }
        if guests.outlast_unmounts() {
            return drawn.on_calm_array().with_unfinished_takeovers();
        }
        if guests.needs_machines() { drawn.on_calm_array() } else { drawn }
    }

    /// Databases aim their own deaths. Frequent others would come before a flush log is open, and
    /// the workers would use up the run's operations during the takeovers.
    fn for_databases(self) -> Parameters {
        let pace = Pace { think: 2 * SECOND, ..self.pace };
        Parameters { pace, event_every: self.event_every.max(200), duration: 60 * SECOND, ..self }
    }

    /// The same on an array, where guests outlast a recovery: other deaths would take them along,
    /// and the workers would use up the run's operations.
    fn on_calm_array(self) -> Parameters {
        let mut calm = self.on_array();
        for fault in [Fault::Crashes, Fault::PowerLosses, Fault::ArrayEvents] {
            calm.remove(fault);
        }
        Parameters { pace: Pace { think: 3 * SECOND, ..calm.pace }, duration: 60 * SECOND, ..calm }
    }
}
