//! `lunfs lock`: runs a command under a named lock, or decides once between two sides.

use std::ffi::OsString;
use std::io::ErrorKind;
use std::os::unix::process::{CommandExt as _, ExitStatusExt as _};
use std::process::{Child, Command, ExitCode};
use std::sync::mpsc::{RecvTimeoutError, Sender, channel};
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use clap::Args;
use lunfs_client::location::shown;
use lunfs_client::runtime;
use lunfs_ha::cgroup::Cgroup;
use lunfs_ha::locks::{self, Claim, POLL, Request};
use lunfs_ha::reaper::{self, Reaper};
use lunfs_ha::site::Site;
use lunfs_ha::ticket::{Fact, Target};
use lunfs_rules::ha::lock::{Mode, Outcome};
use lunfs_terminal::out::errln;
use lunfs_terminal::time;
use rustix::process::{Signal, kill_process};
use tokio::signal::unix::{SignalKind, signal};

use super::guard::Volume;

/// `EX_TEMPFAIL`: the lock is held, or the other side has won.
const NOT_GRANTED: u8 = 75;
/// How long a waiter bears errors, as while its daemon is replaced.
const ERRORS_MAX: Duration = Duration::from_secs(180);
const NOTICE_AFTER: Duration = Duration::from_secs(5);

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
}

/// Arguments of `reaper`.
#[derive(Args)]
pub struct Reap {
    /// The ticket with the command
    ticket: u64,
}

/// Exits with the code of the command.
pub fn run(options: &Options) -> Result<ExitCode> {
    anyhow::ensure!(
        lunfs_ha::table::workload_of(&options.name).is_none(),
        "names that begin with ha: are those of workloads; nothing was done"
    );
    let (site, name) = (options.volume.site()?, &options.name);
    let timer = options.timeout.map(|time| give_up_after(time, name));
    if options.once {
        let winner = locks::decide_once(&site, name)?;
        drop(timer);
        return Ok(end_once(options, winner));
    }
    let mode = if options.shared { Mode::Shared } else { Mode::Exclusive };
    let (delay, queues) = (options.delay, !options.nonblock);
    let request = Request { mode, delay, queues, ..Request::new(name.clone()) };
    let claim = Claim::new(&site, request, |id| Ok(Target::Cgroup(Cgroup::below_own(id)?)))?;
    let Some(token) = wait(&site, &claim, options)? else {
        errln!("the lock {name} is held by {}", locks::holders(&site, name));
        return Ok(ExitCode::from(NOT_GRANTED));
    };
    drop(timer);
    claim.wait_for_guard()?;
    let code = run_guarded(&site, &claim, options, token)?;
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
    let ((timer, dropped), name) = (channel(), name.to_owned());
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

/// The token, or `None` if the lock is held and the caller does not wait.
fn wait(site: &Site, claim: &Claim<'_>, options: &Options) -> Result<Option<u64>> {
    let (mut answered, mut notice) = (Instant::now(), Some(Instant::now() + NOTICE_AFTER));
    let mut outcome = claim.ask()?;
    loop {
        match outcome {
            Outcome::Granted(token) => return Ok(Some(token)),
            Outcome::Held if options.nonblock => return Ok(None),
            Outcome::HoldOff(left) => std::thread::sleep(left.min(POLL)),
            _ => std::thread::sleep(POLL),
        }
        if notice.take_if(|at| *at < Instant::now()).is_some() {
            errln!(
                "waiting for the lock {}: {}",
                options.name,
                locks::holders(site, &options.name)
            );
        }
        match claim.ask() {
            Ok(new) => (outcome, answered) = (new, Instant::now()),
            Err(error) if answered.elapsed() > ERRORS_MAX => return Err(error),
            Err(_) => {}
        }
    }
}

fn run_guarded(site: &Site, claim: &Claim<'_>, options: &Options, token: u64) -> Result<u8> {
    let mut command = reaper::command(&claim.ticket, &options.command)?;
    command.env("LUNFS_TOKEN", token.to_string()).env("LUNFS_LOCK", &options.name);
    command.env("LUNFS_MOUNTPOINT", &site.point);
    runtime::block_on(supervise(claim, reaper::spawn(&claim.ticket, command)?))
}

/// Runs the command of a ticket, and exits with its code after its last descendant.
pub fn reap(options: &Reap) -> Result<ExitCode> {
    let reaper = Reaper::new(options.ticket)?;
    let (program, arguments) = reaper.words.split_first().context("no command")?;
    let child = match Command::new(program).args(arguments).spawn() {
        Ok(child) => child,
        Err(error) => return Ok(ExitCode::from(cannot_run(program, &error))),
    };
    // Only now, so that the command inherits what its caller ignores. Signals are meant for it.
    runtime::block_on(async {
        let kinds =
            [SignalKind::terminate, SignalKind::interrupt, SignalKind::quit, SignalKind::hangup];
        let kinds = kinds.into_iter().chain([SignalKind::user_defined1, SignalKind::user_defined2]);
        let _ignored = kinds.map(|kind| signal(kind())).collect::<Result<Vec<_>, _>>()?;
        reaper.wait(&child).map(ExitCode::from)
    })
}

/// The exit codes of a shell.
fn cannot_run(program: &OsString, error: &std::io::Error) -> u8 {
    errln!("cannot run {}: {error}", shown(program));
    if error.kind() == ErrorKind::NotFound { 127 } else { 126 }
}

/// Waits for the command, passes signals on to it, and replaces a guard that dies. A terminal sends
/// its own signals to the command too.
async fn supervise(claim: &Claim<'_>, mut reaper: Child) -> Result<u8> {
    let (mut terminate, mut exited) =
        (signal(SignalKind::terminate())?, signal(SignalKind::child())?);
    let _ignored = (signal(SignalKind::interrupt())?, signal(SignalKind::quit())?);
    let (mut must_terminate, mut has_ended) = (false, false);
    loop {
        let status = reaper.try_wait()?;
        let code = status.and_then(|it| it.code().or(it.signal().map(|signal| 128 + signal)));
        // The reaper gets one more round to end, so that the lock is free when this returns.
        let noted = reaper::exit_code(&claim.ticket);
        let noted = noted.filter(|_| std::mem::replace(&mut has_ended, true) || code.is_some());
        if let Some(code) = noted.or(code.map(|code| code.try_into().unwrap_or(u8::MAX))) {
            return Ok(code);
        }
        if let Some(process) = reaper::pid_of(&claim.ticket).filter(|_| must_terminate) {
            // It may have ended.
            must_terminate = kill_process(process, Signal::TERM).is_err();
        }
        tokio::select! {
            _ = exited.recv() => {}
            _ = terminate.recv() => must_terminate = true,
            () = tokio::time::sleep(POLL) => claim.keep_guard().unwrap_or_else(|e| errln!("{e:#}")),
        }
    }
}
