//! The parent of a guarded command. It stays in the cgroup until its last descendant has ended, so
//! none is lost to the guard, whichever cgroup it moves to and whichever parent it outlives.
//!
//! The command, its process ID and its exit code pass through files of the ticket.

use std::ffi::OsString;
use std::fs::{self, File};
use std::os::unix::process::CommandExt as _;
use std::process::{Child, Command};
use std::time::Duration;

use anyhow::{Context, Result};
use lunfs_client::failure::refuse;
use lunfs_client::process::Process;
use lunfs_sys::process::parent_of;
use lunfs_sys::replace::{Outlives, replace};
use lunfs_sys::text::{decode, encode};
use rustix::io::Errno;
use rustix::process::{Pid, WaitOptions};

use crate::ticket::{Target, Ticket};

const COMMAND: &str = "command";
const PROCESS: &str = "process";
const EXIT: &str = "exit";

/// The command of the reaper for a ticket, to which a caller adds an environment.
pub fn command(ticket: &Ticket, words: &[OsString]) -> Result<Command> {
    let words = Vec::from_iter(words.iter().map(encode));
    fs::write(ticket.attachment(COMMAND), serde_json::to_vec(&words)?)?;
    // Not by its path: an upgrade may have replaced the file.
    let mut command = Command::new("/proc/self/exe");
    command.arg0("lunfs").args(["reaper", &ticket.id.to_string()]);
    Ok(command)
}

/// Starts it in the cgroup of the ticket.
pub fn spawn(ticket: &Ticket, command: Command) -> Result<Child> {
    let Target::Cgroup(cgroup) = &ticket.order.target else {
        refuse!(Invalid, "a domain has no command")
    };
    cgroup.spawn(command).context("cannot start the command")
}

fn number(ticket: &Ticket, name: &str) -> Option<i32> {
    fs::read_to_string(ticket.attachment(name)).ok()?.parse().ok()
}

/// The process of the command, from its start to its end. `None` also after an error.
pub(crate) fn process_of(ticket: &Ticket, reaper: &Child) -> Option<Process> {
    let pid = number(ticket, PROCESS).filter(|_| exit_code(ticket).is_none())?.unsigned_abs();
    let process = Process::open(pid).ok()??;
    // Its ID is free before the reaper has noted its end.
    (parent_of(pid) == Some(reaper.id())).then_some(process)
}

/// The exit code of the command, as a shell has it. Its descendants may still run.
pub fn exit_code(ticket: &Ticket) -> Option<u8> {
    number(ticket, EXIT)?.try_into().ok()
}

/// Waits until the command has started. `false`: the reaper has ended instead.
pub(crate) fn has_started(ticket: &Ticket, reaper: &mut Child) -> Result<bool> {
    while number(ticket, PROCESS).is_none() {
        if reaper.try_wait()?.is_some() {
            return Ok(number(ticket, PROCESS).is_some());
        }
        std::thread::sleep(Duration::from_millis(10));
    }
    Ok(true)
}

/// The reaper's own side.
pub struct Reaper {
    ticket: Ticket,
    /// The program and its arguments.
    pub words: Vec<OsString>,
}

impl Reaper {
    /// Makes this process the reaper of a ticket.
    pub fn new(id: u64) -> Result<Reaper> {
        let ticket = Ticket::read(id)?.context("its ticket is gone")?;
        let words: Vec<String> = serde_json::from_slice(&fs::read(ticket.attachment(COMMAND))?)?;
        rustix::process::set_child_subreaper(Some(rustix::process::getpid()))?;
        // `pkill lunfs` must not end it.
        let _ = rustix::thread::set_name(c"lock-reaper");
        Ok(Reaper { ticket, words: words.iter().map(|word| decode(word)).collect() })
    }

    /// Returns the exit code of `child` when no descendant is left.
    pub fn wait(&self, child: &Child) -> Result<u8> {
        let (child, mut code) = (Pid::from_child(child), u8::MAX);
        self.note(PROCESS, child.as_raw_pid());
        // A reader of the command's output, or an unmount, must not wait for this process.
        let null = File::options().read(true).write(true).open("/dev/null")?;
        rustix::stdio::dup2_stdin(&null)?;
        rustix::stdio::dup2_stdout(&null)?;
        rustix::stdio::dup2_stderr(&null)?;
        std::env::set_current_dir("/")?;
        loop {
            match rustix::process::wait(WaitOptions::empty()) {
                Ok(Some((pid, status))) if pid == child => {
                    let killed = status.terminating_signal().map(|signal| 128 + signal);
                    code = status.exit_status().or(killed).map_or(code, |number| number as u8);
                    self.note(EXIT, code.into());
                }
                Ok(_) | Err(Errno::INTR) => {}
                Err(_) => return Ok(code),
            }
        }
    }

    /// Without the note, the caller waits for the reaper's own end.
    fn note(&self, name: &str, number: i32) {
        let text = number.to_string();
        drop(replace(&self.ticket.attachment(name), text.as_bytes(), Outlives::Process));
    }
}
