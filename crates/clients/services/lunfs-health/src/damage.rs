//! The problems of damaged metadata and data.

use lunfs_api::watch::{Damage, Status};
use lunfs_client::terminal::time::duration;
use lunfs_rules::advice;

use crate::problem::{Level, Problem};

/// The damage that hosts have met, that a scrub has found, and that a repair has left.
pub fn examine(point: &str, watch: &Status) -> Vec<Problem> {
    let met = watch.damage.iter().flatten().map(|damage| problem(point, damage));
    met.chain(of_scrub(point, watch)).chain(of_repair(point, watch)).collect()
}

/// How long ago a time was.
pub fn ago(ms: u64, status: &Status) -> String {
    format!("{} ago", duration(status.now_ms.saturating_sub(ms) / 1000))
}

fn of_scrub(point: &str, status: &Status) -> Vec<Problem> {
    let Some(scrub) = &status.scrub else { return Vec::new() };
    let mut all = Vec::new();
    let mut add =
        |code, what: String, advice: String| all.push(Level::Critical.problem(code, what, advice));
    for finding in &scrub.findings {
        let advice = format!(
            "run {mend}, or send a replica its next stream. {scrub} keeps the damage for good",
            mend = advice!("lunfs backup mend {}/{}", point, finding.disk),
            scrub = advice!("lunfs scrub --accept {}", point)
        );
        add("scrub_data", finding.describe(point), advice);
    }
    if scrub.damaged_ranges > scrub.findings.len() as u64 {
        let what = format!("a scrub has found damaged ranges, {} in all", scrub.damaged_ranges);
        add(
            "scrub_data",
            what,
            format!("{scrub} lists them", scrub = advice!("lunfs scrub {}", point)),
        );
    }
    if scrub.metadata_errors > 0 {
        let what =
            format!("a scrub has found errors in metadata, {} in all", scrub.metadata_errors);
        let advice = "unmount everywhere, run `lunfs check --repair`, and scrub again";
        add("scrub_metadata", what, advice.into());
    }
    all
}

fn of_repair(point: &str, status: &Status) -> Option<Problem> {
    let what = format!("data was lost in a repair {}", ago(status.repaired_ms?, status));
    let advice = format!(
        "see {point}/lost+found and the report of the repair, mend or restore what it names, and \
         then run {scrub}",
        scrub = advice!("lunfs scrub --accept {}", point)
    );
    Some(Level::Warning.problem("repaired", what, advice))
}

fn problem(point: &str, damage: &Damage) -> Problem {
    let path = damage.path.as_ref().map(|path| format!("{point}/{path}"));
    Problem {
        // The allocator skips a damaged group, so files work.
        level: if damage.owner == "volume" { Level::Warning } else { Level::Critical },
        code: "damaged",
        subject: damage.block.to_string(),
        what: damage.describe(path.as_deref()),
        advice: damage.advice().into(),
    }
}
