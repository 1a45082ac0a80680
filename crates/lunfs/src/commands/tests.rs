//! Rules for all commands of both programs. They walk the definitions, and so cover new ones.

use std::any::TypeId;
use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::Duration;

use clap::{Arg, Command, CommandFactory as _, Parser as _};
use lunfs_cli::help;
use lunfs_cli::name::{DiskAt, SnapshotAt};
use lunfs_client::terminal::size::{Change, Size};

use super::Arguments;
use crate::source::sharing::TimingPreset;

/// Each command that `--help` shows, with its words.
fn commands() -> Vec<(String, Command)> {
    fn walk(command: &Command, name: &str, all: &mut Vec<(String, Command)>) {
        for below in command.get_subcommands().filter(|below| !below.is_hide_set()) {
            let name = format!("{name} {}", below.get_name()).trim_start().to_owned();
            walk(below, &name, all);
            all.push((name, below.clone()));
        }
    }
    let mut all = Vec::new();
    walk(&Arguments::command(), "", &mut all);
    all
}

/// Each argument, named as in `job wait timeout`.
fn arguments() -> Vec<(String, Arg)> {
    let mut all = Vec::new();
    for (name, command) in commands() {
        all.extend(
            command
                .get_arguments()
                .map(|argument| (format!("{name} {}", argument.get_id()), argument.clone())),
        );
    }
    all
}

fn is<T: 'static>(argument: &Arg) -> bool {
    argument.get_value_parser().type_id() == TypeId::of::<T>()
}

fn is_named(argument: &Arg, name: &str) -> bool {
    argument.get_value_names().is_some_and(|names| names[0] == name)
}

/// The value in milliseconds or bytes; `None` if it is refused.
fn read(argument: &Arg, text: &str) -> Option<u64> {
    let alone = Arg::new("value").value_parser(argument.get_value_parser().clone());
    let found = Command::new("").arg(alone).try_get_matches_from(["", "--", text]).ok()?;
    match argument {
        _ if is::<Duration>(argument) => {
            found.get_one("value").copied().map(lunfs_client::terminal::time::ms)
        }
        _ if is::<TimingPreset>(argument) => {
            Some(found.get_one::<TimingPreset>("value")?.timing().claim_ms.into())
        }
        _ if is::<Size>(argument) => found.get_one("value").map(|Size(bytes)| *bytes),
        _ if is::<Change>(argument) => found.get_one::<Change>("value")?.of(0),
        _ => found.get_one("value").copied(),
    }
}

#[test]
fn every_time_takes_the_same_spellings() {
    let mut all = arguments();
    all.retain(|(_, argument)| is::<Duration>(argument) || is::<TimingPreset>(argument));
    assert!(all.len() >= 20, "{}", all.len());
    for (name, argument) in &all {
        for text in ["120s", "2min", "2 minutes", "120000ms", "1m60s", "0h2m", "0w0d2min", "2.0min"]
        {
            assert_eq!(read(argument, text), Some(120_000), "{name} {text}");
        }
        for text in ["", "soon", "-2min", "2M", "2mo", "2G"] {
            assert_eq!(read(argument, text), None, "{name} {text}");
        }
        let (value_name, ambiguous) = match &**name {
            "snapshot prune keep_within"
            | "archive idle"
            | "scrub older_than"
            | "scrub monitor"
            | "receive monitor"
            | "replicate monitor"
            | "replicate older_than"
            | "expect add within" => ("AGE", [None, None]),
            "backup create monitor" => ("TIME", [Some(120_000), Some(120 * 3_600_000)]),
            _ => ("TIME", [Some(120_000); 2]),
        };
        assert!(is_named(argument, value_name), "{name}");
        assert_eq!([read(argument, "2m"), read(argument, "120")], ambiguous, "{name}");
    }
}

#[test]
fn every_size_and_rate_takes_the_same_spellings() {
    let mut all = arguments();
    all.retain(|(_, argument)| {
        is::<Size>(argument) || is::<Change>(argument) || is_named(argument, "RATE")
    });
    assert!(all.len() >= 12, "{}", all.len());
    for (name, argument) in &all {
        for text in ["1610612736", "1536M", "1536MB", "1536m", "1536Mi", "1.5G", "1.5 GiB"] {
            assert_eq!(read(argument, text), Some(1536 << 20), "{name} {text}");
        }
        for text in ["", "much", "1,5G", "2min", "100Mb/s", "100Mbit"] {
            assert_eq!(read(argument, text), None, "{name} {text}");
        }
        assert_eq!(
            read(argument, "1MB/s"),
            is_named(argument, "RATE").then_some(1 << 20),
            "{name}"
        );
    }
}

/// A time or a size that is declared as an integer would escape the tests above.
#[test]
fn plain_numbers_are_neither_times_nor_sizes() {
    let counts = "attempts keep keep_last keep_local logical_block mode \
                  number point priority queues slot slots test_vmid vmid";
    for (name, argument) in arguments().iter().filter(|(_, argument)| !is_named(argument, "RATE")) {
        let kinds = [is::<u16>, is::<u32>, is::<u64>, is::<usize>, is::<i32>, is::<i64>, is::<f64>];
        let is_number = kinds.iter().any(|is| is(argument));
        assert!(!is_number || counts.split(' ').any(|id| argument.get_id() == id), "{name}");
    }
}

/// The tests of pools run each row of that table with each spelling of a path.
#[test]
fn every_path_has_a_row_in_the_table_of_spellings() {
    let table = include_str!("../../tests/pools/arguments.txt");
    let rows = table.lines().filter(|row| !row.is_empty() && !row.starts_with('#'));
    let listed = BTreeSet::from_iter(rows.filter_map(|row| row.split(" # ").next()));
    let is_path = |argument: &Arg| {
        [is::<PathBuf>, is::<DiskAt>, is::<SnapshotAt>].iter().any(|is| is(argument))
    };
    let all = arguments();
    let missing =
        all.iter().filter(|(name, argument)| is_path(argument) && !listed.contains(&**name));
    assert_eq!(Vec::from_iter(missing.map(|(name, _)| name)), [""; 0]);
    for row in listed {
        assert!(all.iter().any(|(name, _)| name == row), "{row} is no argument");
    }
}

#[test]
fn every_command_is_in_one_group() {
    let mut grouped = Vec::from_iter(help::groups().flat_map(|(_, names)| names));
    grouped.sort_unstable();
    let names = commands().into_iter().map(|(name, _)| name).filter(|name| !name.contains(' '));
    assert_eq!(grouped, Vec::from_iter(BTreeSet::from_iter(names)));
}

/// The commands that the calls of lunfs in a line of shell name.
fn called_by(line: &str) -> Vec<String> {
    let call = |text: &str| {
        let words =
            text.split(' ').skip_while(|word| *word != "lunfs").take_while(|word| *word != "<");
        let found = Arguments::command().try_get_matches_from(words).expect(line);
        let path = std::iter::successors(found.subcommand(), |(_, below)| below.subcommand());
        path.map(|(name, _)| format!("{name} ")).collect()
    };
    line.split(" | ").filter(|stage| stage.contains("lunfs ")).map(call).collect()
}

#[test]
fn every_command_has_examples_that_parse_and_call_it() {
    for (name, _) in commands() {
        assert!(!help::examples(&name).is_empty(), "help.txt lacks [{name}]");
        for line in help::examples(&name) {
            assert!(
                called_by(line).iter().any(|called| called.starts_with(&format!("{name} "))),
                "{line}"
            );
        }
    }
}

/// A worker of Proxmox VE that runs during the upgrade still has the plugin of 0.7.0.
#[test]
fn the_spellings_of_the_last_plugin_parse() {
    for line in ["disk share d --off", "disk create d --size 1M --format lazy"] {
        assert!(
            Arguments::try_parse_from(["lunfs"].into_iter().chain(line.split(' '))).is_ok(),
            "{line}"
        );
    }
}
