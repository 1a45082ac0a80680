//! `san-wake` and `san-cut`: a machine that was taken over comes back and writes nothing.
//!
//! Machine A overwrites files until it is stopped, or its paths are cut. B overwrites the same
//! files with its own pattern and syncs. A resumes: its writer must fail and its daemon must
//! self-fence. B's data must be intact, also for A's next mount, which has nothing cached. Then
//! they swap roles.
//!
//! On `lunfs-array`, two of three rounds also hold writes of A across the takeover, and `order`
//! judges the command log.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use lunfs_array::control::Client;
use lunfs_array::{Fault, Operation, Rule};

use super::order::Takeover;
use super::{cluster, lio, median_and_maximum};
use crate::prove::writer::Rng;
use crate::prove::{Measurement, Params, TIMEOUT};
use crate::san::{Bed, Machine, PATHS};

/// The default of `--rounds`.
pub const ROUNDS: u32 = 12;
const CUT: Duration = Duration::from_secs(30);
/// The fault comes at a random point of the writer's pass.
const DELAY_MS_MAX: u64 = 1000;
/// In rotation. The array must abort a write in its task set and refuse one that arrives later.
const HOLDS: [Option<Fault>; 3] = [None, Some(Fault::Hold), Some(Fault::HoldInTransit)];

/// How a machine falls silent.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Outage {
    /// It is paused.
    Stop,
    /// Both paths are cut.
    Cut,
}

impl Outage {
    /// Silences `machine`.
    pub fn begin(self, machine: Machine) -> Result<()> {
        match self {
            Outage::Stop => machine.stop(),
            Outage::Cut => machine.cut(&PATHS),
        }
    }

    /// Lets it return.
    pub fn end(self, machine: Machine) -> Result<()> {
        match self {
            Outage::Stop => machine.wake(),
            Outage::Cut => machine.restore(&PATHS),
        }
    }
}

/// The parameters of a round.
pub struct Round {
    /// How the victim falls silent.
    pub outage: Outage,
    /// How `lunfs-array` holds the victim's writes.
    pub hold: Option<Fault>,
    /// The victim's pattern; the survivor's is the next one.
    pub seed: u64,
}

/// Stops and wakes machines.
pub fn stop(params: &Params) -> Result<Measurement> {
    run("san-wake", Outage::Stop, params)
}

/// Cuts and restores the paths of machines.
pub fn cut(params: &Params) -> Result<Measurement> {
    run("san-cut", Outage::Cut, params)
}

fn run(scenario: &str, outage: Outage, params: &Params) -> Result<Measurement> {
    let rounds = params.rounds.unwrap_or(ROUNDS);
    let mut takeovers = Vec::new();
    let hangs = lio::rounds(scenario, &params.san, 2, rounds, |bed, number| {
        let hold = HOLDS[(number as usize - 1) % HOLDS.len()];
        let round = Round { outage, hold, seed: params.seed + 2 * u64::from(number) };
        let pair = if number % 2 == 1 { [1, 2] } else { [2, 1] }.map(|n| bed.machine(n));
        let took = round.run(bed, pair)?;
        println!("round {number}: {} taken over in {:.1} s", pair[0].name(), took.as_secs_f64());
        takeovers.push(took);
        Ok(())
    })?;
    Ok(Measurement {
        measured: format!(
            "{rounds} rounds, 0 stale bytes, every victim self-fenced; takeover {}{hangs}",
            median_and_maximum(&takeovers)
        ),
        bound: "0 stale bytes, claim and preempt before replay, clean".into(),
        passed: rounds > 0,
    })
}

impl Round {
    /// Lets `b` take over from `a`, and mounts `a` again. Returns the time to `b`'s first write.
    pub fn run(&self, bed: &Bed, [a, b]: [Machine; 2]) -> Result<Duration> {
        let array = bed.own_array();
        let first_record = array.as_ref().map(Client::state).transpose()?.map(|s| s.next_sequence);
        let writer = cluster::hold(a, self.seed)?;
        std::thread::sleep(Duration::from_millis(Rng(self.seed | 1).below(DELAY_MS_MAX)));
        let silent_since = self.silence(a, array.as_ref())?;
        let took = cluster::take_over(b, self.seed + 1, silent_since)?;
        array.as_ref().map(Client::release_held).transpose()?;
        self.resume(a, silent_since)?;

        cluster::unmount_when_fenced(a, writer)?;
        if let Some((array, first_record)) = array.zip(first_record) {
            Takeover::between(a, b)?.judge(&array.log_since(first_record)?)?;
        }
        cluster::ensure_no_stale_bytes(b, self.seed + 1)?;
        cluster::mount(a)?;
        cluster::ensure_no_stale_bytes(a, self.seed + 1)?;
        Ok(took)
    }

    fn silence(&self, victim: Machine, array: Option<&Client>) -> Result<Instant> {
        if let Some((array, hold)) = array.zip(self.hold) {
            array.inject(
                Rule::new(hold).initiator(&victim.initiator()).operation(Operation::Write),
            )?;
            ensure!(array.wait_for_held(1, TIMEOUT)?, "the victim sent no write");
        }
        let now = Instant::now();
        self.outage.begin(victim)?;
        array.map(Client::clear_faults).transpose()?;
        Ok(now)
    }

    fn resume(&self, victim: Machine, silent_since: Instant) -> Result<()> {
        if self.outage == Outage::Cut {
            std::thread::sleep(CUT.saturating_sub(silent_since.elapsed()));
        }
        self.outage.end(victim)
    }
}
