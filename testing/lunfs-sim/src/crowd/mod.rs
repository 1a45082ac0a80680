//! Many machines on intent records: a common boot, and the loss of eight at once.
//!
//! ```text
//! all mount within a second, and sync a file -> idle -> eight lose power under load -> takeovers
//!   -> a survivor reads all files -> the eight mount again -> all unmount -> offline check
//! ```
//!
//! No mount is repeated: neither `lunfs mount` nor its systemd unit repeats one that has failed.
//! The array has latency, but no limit of throughput, and no faults other than the power loss.
//!
//! | module | contents |
//! |---|---|
//! | `steps` | the steps of a run, and what each must achieve |
//! | `machine` | the work of one machine |
//! | `meter` | counts commands and bytes |

mod machine;
mod meter;
mod steps;

use crate::finding::Finding;
use crate::lun::array::Aborts;
use crate::lun::faults::{Latency, MILLISECOND};
pub use meter::Traffic;

/// Machines that lose power.
pub const VICTIMS: usize = 8;

/// The latency of a slow array.
pub const SLOW: Latency = Latency { low: MILLISECOND / 2, high: 8 * MILLISECOND };

/// The slots of the machines that lose power.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Loss {
    /// The highest ones, one after the other.
    Neighbours,
    /// At equal distances.
    Scattered,
}

/// The parameters of one run.
#[derive(Clone, Copy, Debug)]
pub struct Scenario {
    /// The source of all randomness.
    pub seed: u64,
    /// More than [`VICTIMS`], and at most one for each position.
    pub machines: usize,
    /// Logical block in bytes.
    pub unit: u32,
    /// What a preemption does about the writes inside the array.
    pub aborts: Aborts,
    /// Which machines lose power.
    pub loss: Loss,
    /// How long requests take.
    pub latency: Latency,
}

impl Scenario {
    /// Eight consecutive seeds cover all combinations of array, loss and logical block.
    pub fn new(machines: usize, seed: u64) -> Scenario {
        Scenario {
            seed,
            machines,
            aborts: if seed & 1 == 0 { Aborts::Instant } else { Aborts::Never },
            loss: if seed & 2 == 0 { Loss::Neighbours } else { Loss::Scattered },
            unit: if seed & 4 == 0 { 512 } else { 4096 },
            latency: Latency::USUAL,
        }
    }
}

/// The measurements of one step. Times are nanoseconds of virtual time.
#[derive(Clone, Debug)]
pub enum Figures {
    /// The common boot.
    Boot(Boot),
    /// The traffic of one idle host in a minute, from a sample of ten seconds.
    Idle(Traffic),
    /// The refusal of one more machine, if all positions are in use.
    Refusal(String),
    /// The time from the power loss until the last of the slots is free.
    Recovery(u64),
    /// The boot of the machines that have lost power.
    Restart(Boot),
    /// The longest time for which any host was without a lease.
    LeaseGap(u64),
}

/// The measurements of a boot, from its start.
#[derive(Clone, Copy, Debug)]
pub struct Boot {
    /// Until the last mount has succeeded.
    pub mounted: u64,
    /// Until the last machine has synced its file.
    pub synced: u64,
    /// Positions up to the highest in use. One that was abandoned in a race makes them more than
    /// the machines.
    pub positions: u32,
    /// The commands of all hosts until the last sync.
    pub traffic: Traffic,
}

/// Runs one scenario up to its first finding, and reports each step when it has ended.
pub fn run(scenario: Scenario, mut report: impl FnMut(Figures)) -> Result<(), Finding> {
    let crowd = steps::Crowd::new(scenario);
    crowd.run(&mut report);
    let finding = crowd.world.findings.all().into_iter().next();
    crowd.world.close();
    finding.map_or(Ok(()), Err)
}
