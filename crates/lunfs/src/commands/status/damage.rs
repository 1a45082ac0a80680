//! The problems of damaged metadata. No I/O.

use lunfs_api::watch::Damage;

use super::diagnose::{Level, Problem};
use super::observe::Observation;

/// A problem for each damaged file of the mount at `point`.
pub fn examine(point: &str, observation: &Observation) -> Vec<Problem> {
    let Observation::Answered(facts) = observation else { return Vec::new() };
    facts.watch.damage.iter().flatten().map(|damage| problem(point, damage)).collect()
}

fn problem(point: &str, damage: &Damage) -> Problem {
    let path = damage.path.as_ref().map(|path| format!("{point}/{path}"));
    Problem {
        // The allocator skips a damaged group, so files work.
        level: if damage.owner == "volume" { Level::Warning } else { Level::Critical },
        code: "damaged",
        what: damage.describe(path.as_deref()),
        advice: damage.advice().into(),
    }
}
