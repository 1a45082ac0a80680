//! Lists the branches that no check takes.
//!
//! Branches are function entries, both values of each operand of a condition, match arms, refutable
//! patterns, bodies of `for` loops, and the error path of a statement that ends in `?`. A `?` whose
//! value is used is not instrumented.

use std::collections::{BTreeMap, BTreeSet};

use super::check::Check;
use super::find::Point;
use super::rewrite::Id;
use super::sources::{CORE, Sources};

/// Prints each untaken branch with its source line, then the totals per file.
pub fn report(sources: &Sources, points: &[&Point], checks: &[Check]) {
    let [tests, simulator] = [false, true].map(|is_simulator| -> BTreeSet<Id> {
        let checks = checks.iter().filter(|check| check.is_simulator == is_simulator);
        checks.flat_map(|check| &check.reached).copied().collect()
    });
    let mut totals = BTreeMap::<&str, [usize; 4]>::new();
    let mut seen = BTreeSet::new();
    for point in points {
        let Point { id, file, line, column, function, .. } = point;
        let Some(finding) = untaken(&point.change) else { continue };
        if !seen.insert((file, line, column, finding.clone())) {
            continue;
        }
        let (by_test, by_simulator) = (tests.contains(id), simulator.contains(id));
        let is_untaken = !by_test && !by_simulator;
        for row in [file.trim_start_matches(CORE), "(all)"] {
            let sums = totals.entry(row).or_default().iter_mut();
            sums.zip([true, by_test, by_simulator, is_untaken])
                .for_each(|(sum, counts)| *sum += usize::from(counts));
        }
        if is_untaken {
            let text = String::from_utf8_lossy(&sources.files[file]);
            let source = text.lines().nth(line - 1).unwrap_or_default().trim();
            println!("#{id} {file}:{line}: {function}: {finding}\n    {source}");
        }
    }
    println!("\n| file | branches | taken by tests | by the simulator | by neither |");
    println!("|---|---|---|---|---|");
    for (file, [all, tests, simulator, neither]) in totals {
        println!("| {file} | {all} | {tests} | {simulator} | {neither} |");
    }
}

/// What it means that a point was not reached; `None` if the point is not a branch.
fn untaken(change: &str) -> Option<String> {
    if change.starts_with("replace function ") {
        return Some("never called".to_owned());
    }
    let forms = [
        ("replace `", "` with true", "is never false"),
        ("replace `", "` with false", "is never true"),
        ("delete match arm `", "`", "never matches"),
        ("delete loop `", "`", "never iterates"),
        ("ignore the error of `", "`", "never fails"),
        ("`", "` never fails to match", "always matches"),
    ];
    forms.iter().find_map(|(prefix, suffix, finding)| {
        Some(format!("`{}` {finding}", change.strip_prefix(prefix)?.strip_suffix(suffix)?))
    })
}
