//! Runs the model checker and prints a table of results.

use clap::Parser;
use lunfs_model::cases::{Case, Expect, cases};

/// Explores every order of events of the protocol on small volumes
#[derive(Parser)]
struct Options {
    /// Include the cases that take minutes
    #[arg(long)]
    whole: bool,
    /// Run only the cases whose names contain this text
    #[arg(long)]
    only: Option<String>,
    /// Run only the case with this number, modulo the number of cases
    #[arg(long)]
    case: Option<usize>,
    /// Print the counterexamples of expected violations
    #[arg(long)]
    tell: bool,
}

fn main() -> anyhow::Result<()> {
    let options = Options::parse();
    let mut wrong = 0;
    let (mut states, mut explored) = (0, 0);
    println!("| case | outcome | states | depth | seconds |");
    println!("|---|---|---|---|---|");
    for case in chosen(&options) {
        let (safety, goals) = case.run();
        states += safety.states;
        explored += 1;
        let took = safety.took + goals.as_ref().map_or_else(Default::default, |g| g.took);
        let outcome = match case.expect {
            Expect::Holds => "holds",
            Expect::Violates(_) => "violated, as expected",
        };
        let mismatch = case.mismatch(&safety, goals.as_ref());
        let outcome = if mismatch.is_some() { "**wrong**" } else { outcome };
        let seconds = took.as_secs_f64();
        println!(
            "| {} | {outcome} | {} | {} | {seconds:.1} |",
            case.name, safety.states, safety.depth
        );
        if let Some(mismatch) = mismatch {
            wrong += 1;
            println!("  {mismatch}");
        } else if let (true, Some(finding)) = (options.tell, &safety.finding) {
            println!("  {}\n    {}", finding.what, finding.path.join("\n    "));
        }
    }
    println!("{explored} cases, {states} states, {wrong} wrong");
    anyhow::ensure!(wrong == 0 && explored > 0, "{wrong} of {explored} cases are wrong");
    Ok(())
}

fn chosen(options: &Options) -> Vec<Case> {
    let is_chosen = |case: &Case| match &options.only {
        Some(only) => case.name.contains(only.as_str()),
        None => case.is_slice || options.whole,
    };
    let mut cases: Vec<_> = cases().into_iter().filter(is_chosen).collect();
    match options.case.and_then(|case| case.checked_rem(cases.len())) {
        Some(index) => vec![cases.swap_remove(index)],
        None => cases,
    }
}
