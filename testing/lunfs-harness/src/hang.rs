//! The report of a hang: the processes that still run, and where each one sleeps.

use std::collections::BTreeSet;
use std::fs;
use std::sync::mpsc;
use std::time::Duration;

use rustix::process::Pid;

use crate::process;

/// Reading a command line blocks while its process is stuck in a page fault.
const READ_LIMIT: Duration = Duration::from_millis(500);
const COMMAND_CHARACTERS_MAX: usize = 400;

/// Panics with `what` and a line for each process that this one has started.
#[track_caller]
pub(crate) fn fail(what: &str) -> ! {
    panic!("{}", report(what, &started_by(rustix::process::getpid())));
}

pub(crate) fn report(what: &str, processes: &[Pid]) -> String {
    let lines = describe(processes).into_iter().map(|line| format!("\n  running: {line}"));
    format!("a hang: {what}{}", String::from_iter(lines))
}

/// The descendants of a test. If it has a mount namespace of its own, also the other processes
/// there: a daemon in the background is no descendant.
pub(crate) fn started_by(test: Pid) -> Vec<Pid> {
    let namespace = |pid: Pid| fs::read_link(format!("/proc/{pid}/ns/mnt")).ok();
    let mut found = process::descendants_of(test, &[]);
    if let Some(own) = namespace(test)
        && namespace(process::parent_of(test)).is_some_and(|outer| outer != own)
    {
        let known = BTreeSet::from_iter(found.iter().chain([&test]).map(|pid| pid.as_raw_pid()));
        let others = process::all().filter(|pid| !known.contains(&pid.as_raw_pid()));
        found.extend(others.filter(|pid| namespace(*pid).as_ref() == Some(&own)));
    }
    found
}

/// A line for each process that runs: pid, kernel function in which it sleeps, and command line.
pub fn describe(processes: &[Pid]) -> Vec<String> {
    let running = processes.iter().copied().filter(|pid| process::is_running(*pid));
    let line = |pid| format!("{pid} [{}] {}", process::read(pid, "wchan"), command_line(pid));
    running.map(line).collect()
}

fn command_line(pid: Pid) -> String {
    let (sender, receiver) = mpsc::channel();
    std::thread::spawn(move || sender.send(process::read(pid, "cmdline")));
    let line = receiver.recv_timeout(READ_LIMIT).unwrap_or_else(|_| process::read(pid, "comm"));
    line.replace(['\0', '\n'], " ").trim_end().chars().take(COMMAND_CHARACTERS_MAX).collect()
}
