//! `lunfs-sim`: runs seeds until one breaks a rule, explains one, or enumerates crashes.
//!
//! Each subcommand has a file of its own.

mod crowd_command;
mod explain;
mod ha;
mod swarm;

use std::process::ExitCode;

use clap::{Parser, Subcommand};
use lunfs_sim::enumerate;

/// Runs lunfs under simulated faults and checks every rule.
#[derive(Debug, Parser)]
#[command(name = "lunfs-sim", version, args_conflicts_with_subcommands = true)]
struct Arguments {
    #[command(subcommand)]
    command: Option<Command>,
    #[command(flatten)]
    swarm: swarm::Arguments,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Prints the events that lead to a seed's finding.
    Explain(explain::Arguments),
    /// Crashes every operation at every write, and its recovery, too.
    Enumerate(enumerate::command::Options),
    /// Runs HA agents with a libvirt that is slow, fails, and is used by hand.
    Ha(ha::Arguments),
    /// Boots many machines at once on intent records, and cuts the power of eight.
    Crowd(crowd_command::Arguments),
}

fn main() -> ExitCode {
    let arguments = Arguments::parse();
    match arguments.command {
        Some(Command::Explain(arguments)) => explain::run(&arguments),
        Some(Command::Enumerate(options)) if enumerate::command::run(&options) => ExitCode::SUCCESS,
        Some(Command::Enumerate(_)) => ExitCode::FAILURE,
        Some(Command::Ha(arguments)) => ha::run(&arguments),
        Some(Command::Crowd(arguments)) => crowd_command::run(&arguments),
        None => swarm::run(&arguments.swarm),
    }
}
