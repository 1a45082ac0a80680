//! Bounded waits for conditions and for children.

use std::process::{Child, Command, Output, Stdio};
use std::sync::mpsc;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use rustix::process::Pid;

use crate::hang;
use crate::notes::{self, Kind};

/// An operation that takes longer is considered hung. Generous, because the machine may be busy.
pub const LIMIT: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(5);
const REST_MAX: Duration = Duration::from_millis(200);

/// Polls `condition` every 5 ms until it holds. `what` names it in the timeout error.
pub fn wait_within(
    what: &str,
    limit: Duration,
    mut condition: impl FnMut() -> Result<bool>,
) -> Result<Duration> {
    let _note = notes::Temporary(notes::add(Kind::Wait, what));
    let started = Instant::now();
    while !condition()? {
        ensure!(started.elapsed() <= limit, "{what}: not within {} s", limit.as_secs());
        std::thread::sleep(POLL_INTERVAL);
    }
    Ok(started.elapsed())
}

/// [`wait_within`] the [`LIMIT`].
pub fn try_wait_until(what: &str, condition: impl FnMut() -> Result<bool>) -> Result<Duration> {
    wait_within(what, LIMIT, condition)
}

/// Panics unless `condition` holds within [`LIMIT`].
#[track_caller]
pub fn wait_until(what: &str, mut condition: impl FnMut() -> bool) {
    let started = Instant::now();
    let poll = || {
        let asked = Instant::now();
        let holds = condition();
        if !holds {
            // A condition that runs commands would take a processor from the other tests.
            std::thread::sleep((asked.elapsed() * 4).min(started.elapsed() / 4).min(REST_MAX));
        }
        Ok(holds)
    };
    if let Err(error) = try_wait_until(what, poll) {
        hang::fail(&error.to_string());
    }
}

/// Runs a command to its end, like [`Command::output`], and panics after [`LIMIT`].
#[track_caller]
pub fn output_of(command: &mut Command) -> Output {
    command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let child = command.spawn().unwrap_or_else(|error| panic!("{command:?}: {error}"));
    finish(child)
}

/// Closes the input of a child, reads its pipes and waits for its exit. Panics after [`LIMIT`].
///
/// A wait for the exit alone would hang as soon as the child has filled a pipe.
#[track_caller]
pub fn finish(child: Child) -> Output {
    finish_within(child, LIMIT)
}

#[track_caller]
fn finish_within(child: Child, limit: Duration) -> Output {
    let (pid, (sender, receiver)) = (Pid::from_child(&child), mpsc::channel());
    let reader = std::thread::spawn(move || sender.send(child.wait_with_output()).is_ok());
    let Ok(output) = receiver.recv_timeout(limit) else {
        let what = match hang::describe(&[pid]).pop() {
            Some(process) => format!("the exit of {process}"),
            None => format!("the end of the output of {pid}, whose pipe another process has open"),
        };
        hang::fail(&format!("{what}: not within {} s", limit.as_secs()));
    };
    reader.join().expect("it has sent the output");
    output.expect("the child's output")
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Regression: `lunfs metrics` prints about as much as a pipe holds, and blocked in its write.
    #[test]
    fn a_command_may_print_more_than_its_pipes_hold() {
        let script = "head -c 1M /dev/zero >&2; head -c 2M /dev/zero; head -c 1M /dev/zero >&2";
        let output = output_of(Command::new("sh").args(["-c", script]));
        assert_eq!([output.stdout.len(), output.stderr.len()], [2 << 20; 2]);
    }

    #[test]
    fn the_report_of_a_hang_names_the_command_and_its_children() {
        let mut shell = Command::new("sh");
        shell.args(["-c", "sh -c 'echo started; exec sleep 4711'; exit"]);
        let mut child = crate::process::start_announcing(&mut shell).unwrap();
        assert_eq!(crate::process::first_line(&mut child).unwrap(), "started");
        let group = Pid::from_child(&child);
        let sleeps = |line: &str| line.ends_with("] sleep 4711");
        let children = crate::process::descendants_of(group, &[]);
        wait_until("the exec", || hang::describe(&children).iter().any(|line| sleeps(line)));
        let waiter = std::thread::spawn(move || finish_within(child, Duration::ZERO));
        let report = waiter.join().unwrap_err().downcast::<String>().unwrap();
        rustix::process::kill_process_group(group, rustix::process::Signal::KILL).unwrap();
        assert!(report.starts_with(&format!("a hang: the exit of {group} [")), "{report}");
        assert!(report.lines().any(sleeps), "{report}");
    }
}
