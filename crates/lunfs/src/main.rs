//! The `lunfs` command: one file per subcommand. File system rules live in the other crates.
//!
//! Exit codes: 0 success; 1 failed, refused, or errors found; 2 could not run: invalid arguments,
//! `check` cannot read the volume, `demo` lacks a requirement, or stdout is closed. `status` and
//! `probe` have their own. `schema.txt` describes the output of each command.

// The print macros panic on a closed pipe and do not escape names. Use `out` instead.
#![deny(clippy::print_stdout, clippy::print_stderr)]

mod check;
mod clone;
mod daemon;
mod demo;
mod df;
mod diff;
mod disk;
mod export;
mod exports;
mod fence;
mod format;
mod generate;
mod hooks;
mod hosts;
mod http;
mod info;
mod inspect;
mod location;
mod locking;
mod locks;
mod logging;
mod metrics;
mod monitor;
mod mount;
mod name;
mod out;
mod probe;
mod programs;
mod progress;
mod reader;
mod resignature;
mod restart;
mod runs;
mod runtime;
mod schema;
mod sharing;
mod size;
mod snapshot;
mod status;
mod systemd;
mod tune;
mod ui;
mod unexport;
mod unmount;
mod version;

use std::ffi::OsString;
use std::process::ExitCode;

use clap::{CommandFactory as _, Parser, Subcommand};
use lunfs_host::text::{encode, printable};

/// A clustered file system for virtual machine disks: one volume, mounted by many hosts at once.
#[derive(Parser)]
#[command(name = "lunfs", version = version::BOTH, max_term_width = 100)]
struct Arguments {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Test what an array really does, and say for how many machines it is fit
    Probe(probe::Options),
    /// Create an empty volume on an image file or a block device
    Format(format::Options),
    /// Mount a volume; returns when the mount is ready
    Mount(mount::Options),
    /// Unmount cleanly, or remove a dead mount
    #[command(visible_alias = "umount")]
    Unmount(unmount::Options),
    /// Replace the daemon of a mount under running VMs, as after an upgrade
    Restart(restart::Options),
    /// Say whether all is well, and what to do if not: exit code 0 ok, 1 warning, 2 critical, 3
    /// unknown
    Status(status::Options),
    /// Show the space of mounted volumes
    Df(df::Options),
    /// Show the properties of a volume or mount
    Info(info::Options),
    /// List the hosts of a volume
    Hosts(hosts::Options),
    /// Fence another host now and take over its files, even if it is alive
    Fence(fence::Options),
    /// List the locks a mounted host holds
    Locks(locks::Options),
    /// Create, list, resize and delete disks on a mounted volume
    Disk(disk::Options),
    /// Short for `disk list`
    Ls(disk::List),
    /// Short for `disk delete`
    Rm(disk::Delete),
    /// Create, list, roll back and delete snapshots
    Snapshot(snapshot::Options),
    /// Clone a disk or snapshot
    Clone(clone::Options),
    /// List the ranges of a disk that may have changed since a snapshot
    Diff(diff::Options),
    /// Export a file over NBD or vhost-user-blk
    Export(export::Options),
    /// List the exports
    Exports(exports::Options),
    /// Stop an export
    Unexport(unexport::Options),
    /// Print or serve the metrics of this machine's mounts, for Prometheus
    Metrics(metrics::Options),
    /// Serve a read-only web page about this machine's mounts
    Ui(ui::Options),
    /// List, test and run the programs that are called on takeovers, low space and lost paths
    Hooks(hooks::Options),
    /// Check a volume: exit code 0 clean, 1 errors found, 2 could not run
    Check(check::Options),
    /// Give a copy of a volume a new identity, so that both can be mounted
    Resignature(resignature::Options),
    /// Change the fence or the timing of an unmounted volume
    Tune(tune::Options),
    /// Dump on-disk structures
    Inspect(inspect::Options),
    /// Describe the JSON keys and exit codes of commands
    Schema(schema::Options),
    /// Demonstrate failover: two hosts share a volume, and one is killed
    Demo(demo::Options),
    /// Serve a mount; started and watched by `lunfs mount`
    #[command(hide = true)]
    Daemon(daemon::Options),
    /// Run the mount of a systemd service; started by `mount.lunfs`
    #[command(hide = true)]
    Service(systemd::service::Options),
    /// Write manual pages and shell completions
    #[command(hide = true)]
    Generate(generate::Options),
}

/// An error with exit code 2: the command could not run and has no result.
#[derive(Debug)]
struct CouldNotRun(String);

impl std::fmt::Display for CouldNotRun {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for CouldNotRun {}

/// The command line, with `mount` inserted if needed: for the type `fuse.lunfs`, libfuse's mount
/// helper calls `lunfs SOURCE DIR -o LIST`.
fn argv() -> Vec<OsString> {
    let mut argv: Vec<OsString> = std::env::args_os().collect();
    let is_command = |name: &OsString| Arguments::command().find_subcommand(name).is_some();
    if argv.get(3).is_some_and(|option| option == "-o") && !is_command(&argv[1]) {
        argv.insert(1, "mount".into());
    }
    argv
}

/// Parses the command line. Errors quote arguments, which may be untrusted names.
fn arguments() -> Arguments {
    Arguments::try_parse_from(argv()).unwrap_or_else(|error| {
        if !error.use_stderr() {
            error.exit();
        }
        // Parse the escaped arguments to get an error message that is safe to print.
        let argv = argv().into_iter().map(|argument| printable(&encode(argument)));
        match Arguments::try_parse_from(argv) {
            Err(error) => out::lines_to_stderr(&error.render().to_string()),
            // Escaping removed the error, so escape the original message instead.
            Ok(_) => out::errln!("{}", error.render().to_string().trim_end()),
        }
        std::process::exit(error.exit_code())
    })
}

fn main() -> ExitCode {
    if let Some(code) = programs::run_by_name() {
        return code;
    }
    let result = match arguments().command {
        Command::Probe(options) => probe::run(&options),
        Command::Format(options) => format::run(&options),
        Command::Mount(options) => mount::run(&options),
        Command::Unmount(options) => unmount::run(&options),
        Command::Restart(options) => restart::run(&options),
        Command::Status(options) => status::run(&options),
        Command::Df(options) => df::run(&options),
        Command::Info(options) => info::run(&options),
        Command::Hosts(options) => hosts::run(&options),
        Command::Fence(options) => fence::run(&options),
        Command::Locks(options) => locks::run(&options),
        Command::Disk(options) => disk::run(&options),
        Command::Ls(options) => disk::list(&options),
        Command::Rm(options) => disk::delete(&options),
        Command::Snapshot(options) => snapshot::run(&options),
        Command::Clone(options) => clone::run(&options),
        Command::Diff(options) => diff::run(&options),
        Command::Export(options) => export::run(&options),
        Command::Exports(options) => exports::run(&options),
        Command::Unexport(options) => unexport::run(&options),
        Command::Metrics(options) => metrics::run(&options),
        Command::Ui(options) => ui::run(&options),
        Command::Hooks(options) => hooks::run(&options),
        Command::Check(options) => check::run(&options),
        Command::Resignature(options) => resignature::run(&options),
        Command::Tune(options) => tune::run(&options),
        Command::Inspect(options) => inspect::run(&options),
        Command::Schema(options) => schema::run(&options),
        Command::Demo(options) => demo::run(&options),
        Command::Daemon(options) => daemon::run(&options),
        Command::Service(options) => systemd::service::run(&options),
        Command::Generate(options) => generate::run(&options, Arguments::command()),
    };
    logging::finish();
    result.unwrap_or_else(|error| {
        out::errln!("{error:#}");
        ExitCode::from(if error.is::<CouldNotRun>() { 2 } else { 1 })
    })
}
