//! `explain`: prints the events that lead to a seed's finding.

use std::process::ExitCode;

use lunfs_sim::schedule::parameters::Reduction;
use lunfs_sim::schedule::{Parameters, explain};
use lunfs_sim::trace::seconds;

/// The run to explain.
#[derive(Clone, Debug, clap::Args)]
#[group(skip)]
pub struct Arguments {
    /// The seed.
    #[arg(long)]
    seed: u64,
    #[command(flatten)]
    reduction: Reduction,
    /// Also show events about this: "block 12", "file 7", "worker 2"; may be repeated.
    #[arg(long)]
    about: Vec<String>,
}

/// Runs the seed and prints its events.
pub fn run(arguments: &Arguments) -> ExitCode {
    let mut parameters = Parameters::draw(arguments.seed);
    arguments.reduction.apply(&mut parameters);
    println!("seed {}:", arguments.seed);
    let Parameters { world, mode, tempo, kinds, .. } = &parameters;
    let lun = &world.lun;
    let cache = if lun.writes_through { "no cache" } else { "a volatile cache" };
    println!("  {mode:?} device, {tempo:?}, {} hosts with {} workers", world.hosts, world.workers);
    println!("  {} MiB in blocks of {} bytes, {cache}", lun.size >> 20, lun.unit);
    parameters.array.iter().for_each(|array| println!("  {array:?}"));
    println!("  workers: {kinds:?}");
    println!("  rates in a million: {:?}", parameters.rates);
    println!();
    let (outcome, lines) = explain(&parameters, &arguments.about);
    for line in lines {
        println!("{line}");
    }
    println!();
    match outcome.findings.first() {
        Some(finding) => println!("{finding}"),
        None => println!("no finding in {} s", seconds(outcome.time).trim()),
    }
    ExitCode::SUCCESS
}
