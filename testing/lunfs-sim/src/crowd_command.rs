//! `lunfs-sim crowd`: runs many machines through a common boot and the loss of eight.

use std::process::ExitCode;

use clap::Args;
use lunfs_format::POSITIONS;
use lunfs_sim::crowd::{self, Boot, Figures, Scenario, Traffic, VICTIMS};
use lunfs_sim::lun::array::Aborts;
use lunfs_sim::lun::faults::SECOND;

/// Command-line arguments.
#[derive(Debug, Args)]
pub struct Arguments {
    /// How many machines
    #[arg(long, default_value_t = 64)]
    #[arg(value_parser = clap::value_parser!(u32).range(VICTIMS as i64 + 1..=POSITIONS.into()))]
    machines: u32,
    /// How many seeds; eight cover all combinations of array, lost slots and logical block
    #[arg(long, default_value_t = 8)]
    seeds: u64,
    /// The first one
    #[arg(long, default_value_t = 0)]
    from: u64,
    /// Requests take 0.5 to 8 ms instead of 0.05 to 0.5 ms
    #[arg(long)]
    slow: bool,
}

/// Prints the figures of each seed, and ends at the first finding.
pub fn run(arguments: &Arguments) -> ExitCode {
    for seed in arguments.from..arguments.from + arguments.seeds {
        let mut scenario = Scenario::new(arguments.machines as usize, seed);
        if arguments.slow {
            scenario.latency = crowd::SLOW;
        }
        let Scenario { machines, unit, loss, aborts, .. } = scenario;
        let array = if aborts == Aborts::Never { "like LIO" } else { "preemption is proof" };
        println!("seed {seed}: {machines} machines, {array}, blocks of {unit}, {loss:?}");
        if let Err(finding) = crowd::run(scenario, |figures| println!("  {}", describe(&figures))) {
            println!("seed {seed}: {finding}");
            return ExitCode::FAILURE;
        }
    }
    println!("no finding in {} seeds; all times are simulated", arguments.seeds);
    ExitCode::SUCCESS
}

fn describe(figures: &Figures) -> String {
    match figures {
        Figures::Boot(boot) => format!("boot: {}", describe_boot(boot)),
        Figures::Idle(Traffic { requests, bytes, reservation_commands }) => {
            let [requests, kib, commands] =
                [*requests, bytes >> 10, *reservation_commands].map(|sum| sum as f64 / 60.0);
            format!(
                "idle host, each second: {requests:.1} requests, {kib:.0} KiB, {commands:.1} \
                 reservation commands"
            )
        }
        Figures::Refusal(why) => format!("one more machine: {why}"),
        Figures::Recovery(time) => format!("{VICTIMS} recovered after {}", seconds(*time)),
        Figures::Restart(boot) => format!("their restart: {}", describe_boot(boot)),
        Figures::LeaseGap(time) => format!("longest time without a lease: {}", seconds(*time)),
    }
}

fn describe_boot(Boot { mounted, synced, positions, traffic }: &Boot) -> String {
    let (mounted, synced) = (seconds(*mounted), seconds(*synced));
    let commands = traffic.reservation_commands;
    format!(
        "mounted after {mounted}, synced after {synced}; {positions} positions, {commands} \
         reservation commands"
    )
}

fn seconds(time: u64) -> String {
    format!("{:.1} s", time as f64 / SECOND as f64)
}
