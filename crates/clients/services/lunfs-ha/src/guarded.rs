//! A command under a named lock: waits for the lock, runs the command, and passes signals on.

use std::ffi::OsString;
use std::os::unix::process::ExitStatusExt as _;
use std::process::{Child, ExitStatus};
use std::time::{Duration, Instant};

use anyhow::Result;
use lunfs_client::runtime;
use lunfs_client::terminal::out::errln;
use lunfs_rules::ha::lock::Outcome;
use rustix::process::Signal;
use tokio::signal::unix::{SignalKind, signal};

use crate::locks::{self, Claim, POLL};
use crate::reaper::{self, Reaper};
use crate::site::Site;

/// How long a waiter tolerates errors, as while its daemon is replaced.
const ERRORS_MAX: Duration = Duration::from_secs(180);
const NOTICE_AFTER: Duration = Duration::from_secs(5);

/// Returns the fencing token, or `None` if the lock is held and the claim does not queue.
pub fn wait_for_lock(site: &Site, claim: &Claim<'_>, queues: bool) -> Result<Option<u64>> {
    let name = &claim.ticket.order.lock;
    let mut answered = Instant::now();
    let mut notice = Some(Instant::now() + NOTICE_AFTER);
    let mut outcome = claim.ask()?;
    loop {
        match outcome {
            Outcome::Granted(token) => return Ok(Some(token)),
            Outcome::Held if !queues => return Ok(None),
            Outcome::HoldOff(left) => std::thread::sleep(left.min(POLL)),
            _ => std::thread::sleep(POLL),
        }
        if notice.take_if(|at| *at < Instant::now()).is_some() {
            errln!("waiting for the lock {name}: {}", locks::holders(site, name));
        }
        match claim.ask() {
            Ok(new) => (outcome, answered) = (new, Instant::now()),
            Err(error) if answered.elapsed() > ERRORS_MAX => return Err(error),
            Err(_) => {}
        }
    }
}

/// Runs a command under a granted claim, and returns its exit code.
pub fn run(site: &Site, claim: &Claim<'_>, words: &[OsString], token: u64) -> Result<u8> {
    let mut command = reaper::command(&claim.ticket, words)?;
    command.env("LUNFS_TOKEN", token.to_string()).env("LUNFS_LOCK", &claim.ticket.order.lock);
    command.env("LUNFS_MOUNTPOINT", &site.point);
    runtime::block_on(supervise(claim, reaper::spawn(&claim.ticket, command)?))
}

/// In the reaper: returns the exit code of the command after its last descendant has ended.
///
/// Signals are meant for the command. They are caught only after its start, so that it inherits
/// what its caller ignores.
pub fn wait_for_descendants(reaper: &Reaper, command: &Child) -> Result<u8> {
    runtime::block_on(async {
        let kinds =
            [SignalKind::terminate, SignalKind::interrupt, SignalKind::quit, SignalKind::hangup];
        let kinds = kinds.into_iter().chain([SignalKind::user_defined1, SignalKind::user_defined2]);
        let _ignored = kinds.map(|kind| signal(kind())).collect::<Result<Vec<_>, _>>()?;
        reaper.wait(command)
    })
}

/// Waits for the command, passes signals on to it, and replaces a guard that dies. A terminal sends
/// its own signals to the command too.
async fn supervise(claim: &Claim<'_>, mut reaper: Child) -> Result<u8> {
    let mut terminate = signal(SignalKind::terminate())?;
    let mut exited = signal(SignalKind::child())?;
    let _ignored = (signal(SignalKind::interrupt())?, signal(SignalKind::quit())?);
    let (mut must_terminate, mut has_ended) = (false, false);
    loop {
        let code = reaper.try_wait()?.and_then(exit_code);
        // The reaper gets one more round to end, so that the lock is free when this returns.
        let noted = reaper::exit_code(&claim.ticket);
        let noted = noted.filter(|_| std::mem::replace(&mut has_ended, true) || code.is_some());
        if let Some(code) = noted.or(code) {
            return Ok(code);
        }
        if must_terminate && let Some(process) = reaper::process_of(&claim.ticket, &reaper) {
            must_terminate = process.signal(Signal::TERM).is_err();
        }
        tokio::select! {
            _ = exited.recv() => {}
            _ = terminate.recv() => must_terminate = true,
            () = tokio::time::sleep(POLL) => claim.keep_guard().unwrap_or_else(|e| errln!("{e:#}")),
        }
    }
}

/// The exit code as a shell reports it.
fn exit_code(status: ExitStatus) -> Option<u8> {
    let code = status.code().or(status.signal().map(|signal| 128 + signal))?;
    Some(code.try_into().unwrap_or(u8::MAX))
}
