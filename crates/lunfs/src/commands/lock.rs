//! `lunfs lock`: runs a command under a named lock, or decides once between two sides.

use std::ffi::OsString;
use std::io::ErrorKind;
use std::os::unix::process::CommandExt as _;
use std::process::{Command, ExitCode};
use std::sync::mpsc::{RecvTimeoutError, Sender, channel};
use std::time::Duration;

use anyhow::{Context, Result};
use clap::Args;
use lunfs_client::failure::require;
use lunfs_client::location::shown;
use lunfs_client::terminal::out::errln;
use lunfs_client::terminal::time;
use lunfs_ha::cgroup::Cgroup;
use lunfs_ha::guarded;
use lunfs_ha::locks::{self, Claim, POLL, Request};
use lunfs_ha::reaper::Reaper;
use lunfs_ha::ticket::{Fact, Target};
use lunfs_rules::ha::lock::Mode;

use super::guard::Volume;

/// `EX_TEMPFAIL`: the lock is held, or the other side has won.
const NOT_GRANTED: u8 = 75;

/// Command-line arguments.
#[derive(Args)]
pub struct Options {
    /// Name of the lock: letters, digits and ._-+:@
    #[arg(value_parser = lunfs_client::records::name)]
    name: String,
    /// The command, which gets a rising number in LUNFS_TOKEN
    #[arg(last = true, required_unless_present = "once")]
    command: Vec<OsString>,
    #[command(flatten)]
    volume: Volume,
    /// Hold it beside other shared holders
    #[arg(short, long)]
    shared: bool,
    /// Exit with 75 while its holder is mounted; wait only for a hold-off
    #[arg(short, long, visible_alias = "no-wait")]
    nonblock: bool,
    /// Exit with 75 if it is not granted in this time
    #[arg(short = 'w', long, value_name = "TIME", value_parser = time::parse)]
    timeout: Option<Duration>,
    /// Let the command run for this long after the lease has ended; others then wait as much longer
    #[arg(long, value_name = "TIME", default_value = "0s", value_parser = time::within(0..=240))]
    delay: Duration,
    /// Succeed, and run the command if there is one, only for the first caller ever with this name
    #[arg(long, conflicts_with_all = ["shared", "nonblock", "delay"])]
    once: bool,
    /// With --once: name this side, so that it succeeds again if it has won and repeats the command
    #[arg(long, value_name = "NAME", requires = "once", value_parser = lunfs_client::records::name)]
    side: Option<String>,
}

/// Arguments of `reaper`.
#[derive(Args)]
pub struct Reap {
    /// The ticket with the command
    ticket: u64,
}

/// Exits with the code of the command.
pub fn run(options: &Options) -> Result<ExitCode> {
    require!(
        lunfs_ha::table::workload_of(&options.name).is_none(),
        Invalid,
        "names that begin with ha: are those of workloads; nothing was done"
    );
    let site = options.volume.site()?;
    let name = &options.name;
    let timer = options.timeout.map(|time| give_up_after(time, name));
    if options.once {
        let winner = locks::decide_once(&site, name, options.side.as_deref(), || drop(timer))?;
        return Ok(end_once(options, winner));
    }
    let mode = if options.shared { Mode::Shared } else { Mode::Exclusive };
    let queues = !options.nonblock;
    let request = Request { mode, delay: options.delay, queues, ..Request::new(name.clone()) };
    let claim = Claim::new(&site, request, |id| Ok(Target::Cgroup(Cgroup::below_own(id)?)))?;
    let Some(token) = guarded::wait_for_lock(&site, &claim, queues)? else {
        errln!("the lock {name} is held by {}", locks::holders(&site, name));
        return Ok(ExitCode::from(NOT_GRANTED));
    };
    drop(timer);
    claim.wait_for_guard()?;
    let code = guarded::run(&site, &claim, &options.command, token)?;
    if claim.ticket.is(Fact::Lost) {
        errln!("the lock {name} was lost, and its command was killed; see `lunfs status`");
    } else if let Err(error) = claim.release() {
        errln!("the guard releases the lock {name} later: {error:#}");
    }
    Ok(ExitCode::from(code))
}

/// Ends the process unless the result is dropped in time, since the storage may block the request.
/// The guard then withdraws it.
fn give_up_after(time: Duration, name: &str) -> Sender<()> {
    let (timer, dropped) = channel();
    let name = name.to_owned();
    let (limit, seconds) = (time.max(POLL * 5), time.as_secs_f64());
    std::thread::spawn(move || {
        if dropped.recv_timeout(limit) == Err(RecvTimeoutError::Timeout) {
            errln!("the lock {name} was not granted within {seconds} s; see `lunfs locks`");
            std::process::exit(NOT_GRANTED.into());
        }
    });
    timer
}

fn end_once(options: &Options, earlier: Option<String>) -> ExitCode {
    if let Some(host) = earlier {
        errln!("host {host} has won {}; this side must not go on", options.name);
        return ExitCode::from(NOT_GRANTED);
    }
    let Some((program, arguments)) = options.command.split_first() else {
        return ExitCode::SUCCESS;
    };
    ExitCode::from(cannot_run(program, &Command::new(program).args(arguments).exec()))
}

/// Runs the command of a ticket, and exits with its code after its last descendant.
pub fn reap(options: &Reap) -> Result<ExitCode> {
    let reaper = Reaper::new(options.ticket)?;
    let (program, arguments) = reaper.words.split_first().context("no command")?;
    let child = match Command::new(program).args(arguments).spawn() {
        Ok(child) => child,
        Err(error) => return Ok(ExitCode::from(cannot_run(program, &error))),
    };
    guarded::wait_for_descendants(&reaper, &child).map(ExitCode::from)
}

/// The exit codes of a shell.
fn cannot_run(program: &OsString, error: &std::io::Error) -> u8 {
    errln!("cannot run {}: {error}", shown(program));
    if error.kind() == ErrorKind::NotFound { 127 } else { 126 }
}
