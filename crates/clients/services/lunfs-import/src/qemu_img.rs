//! Runs qemu-img and collects its output, progress and errors.

use std::io::{BufReader, PipeReader, Read as _};
use std::os::unix::process::CommandExt as _;
use std::process::{Child, ExitStatus, Output};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use std::{fmt, thread};

use anyhow::{Context, Result};
use lunfs_client::failure::refuse;
use lunfs_sys::kill_on_parent_exit;
use rustix::process::{Pid, Signal, kill_process_group};
use serde::Deserialize;
use serde::de::DeserializeOwned;

use crate::source::{Call, Nbdkit, missing};

/// Interval for polling the child. There is no timeout: a copy takes as long as the image requires,
/// and the user can cancel it.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Trailing output lines kept for the error message.
const LINES_MAX: usize = 6;

/// The output of `qemu-img info`.
#[derive(Deserialize)]
#[serde(rename_all = "kebab-case")]
pub struct Described {
    virtual_size: Option<u64>,
    /// The driver of the top node.
    #[serde(default)]
    pub format: String,
}

impl Described {
    /// Virtual size in bytes.
    pub fn size(&self) -> Result<u64> {
        self.virtual_size.context("qemu-img reports no size")
    }
}

/// The output of `qemu-img measure`.
#[derive(Deserialize)]
pub struct Measure {
    /// Bytes that the converted image needs.
    pub required: u64,
}

/// The error for a qemu-img that has failed.
#[derive(Debug)]
pub struct Failure {
    /// The error lines of qemu-img and nbdkit, as printed.
    stderr: String,
    message: String,
}

impl Failure {
    /// Joins the error lines. Those of nbdkit are more specific and come last.
    fn new(mut lines: Vec<String>, nbdkit: Option<Nbdkit>) -> Failure {
        lines.extend(nbdkit.map(|mut nbdkit| nbdkit.kill_and_read_errors()).unwrap_or_default());
        let stderr = lines.join("; ");
        Failure { message: stderr.clone(), stderr }
    }

    fn of_stderr(stderr: &[u8], nbdkit: Option<Nbdkit>) -> Failure {
        let stderr = String::from_utf8_lossy(stderr);
        Failure::new(stderr.lines().map(|line| line.trim().to_owned()).collect(), nbdkit)
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)
    }
}

impl std::error::Error for Failure {}

/// Whether the error is a `Failure` for which qemu-img or nbdkit printed `fragment`.
pub fn has_printed(error: &anyhow::Error, fragment: &str) -> bool {
    error.downcast_ref::<Failure>().is_some_and(|failure| failure.stderr.contains(fragment))
}

/// Edits the message of a `Failure`. Other errors are unchanged.
pub fn reword(mut error: anyhow::Error, edit: impl FnOnce(&str) -> String) -> anyhow::Error {
    if let Some(failure) = error.downcast_mut::<Failure>() {
        failure.message = edit(&failure.message);
    }
    error
}

/// Runs a command that must succeed.
fn run(Call { mut command, nbdkit }: Call) -> Result<Output> {
    let output = kill_on_parent_exit(&mut command).output().map_err(|e| missing(&command, &e))?;
    if !output.status.success() {
        return Err(Failure::of_stderr(&output.stderr, nbdkit).into());
    }
    Ok(output)
}

/// Runs a command and parses its JSON output.
pub fn run_json<T: DeserializeOwned>(call: Call) -> Result<T> {
    serde_json::from_slice(&run(call)?.stdout).context("qemu-img printed invalid JSON")
}

/// Runs a command and returns its stderr.
pub fn run_stderr(call: Call) -> Result<String> {
    Ok(String::from_utf8_lossy(&run(call)?.stderr).into_owned())
}

/// Verifies the reference counts. Leaks and formats without reference counts are accepted.
pub fn check(Call { mut command, nbdkit }: Call) -> Result<()> {
    const CORRUPT: i32 = 2;
    const GOOD: &[i32] = &[0, 3, 63];
    let output = kill_on_parent_exit(&mut command).output().map_err(|e| missing(&command, &e))?;
    match output.status.code() {
        Some(code) if GOOD.contains(&code) => Ok(()),
        Some(CORRUPT) => refuse!(Corrupt, "`qemu-img check` finds it damaged"),
        _ => Err(Failure::of_stderr(&output.stderr, nbdkit).into()),
    }
}

/// Runs a copy, and reports its progress in percent.
pub fn copy(
    Call { mut command, nbdkit }: Call,
    cancelled: &AtomicBool,
    report: impl FnMut(u64) + Send,
) -> Result<()> {
    let (messages, pipe) = std::io::pipe()?;
    command.stdout(pipe.try_clone()?).stderr(pipe);
    // Only this process receives Ctrl-C, and kills the child.
    command.process_group(0);
    let child = kill_on_parent_exit(&mut command).spawn();
    let mut child = child.map_err(|e| missing(&command, &e))?;
    // `command` holds the write end of the pipe, which would prevent EOF.
    drop(command);
    let has_failed = AtomicBool::new(false);
    let (status, lines) = thread::scope(|scope| {
        let listener = scope.spawn(|| read_output(report, messages, &has_failed));
        let status = wait_or_kill(&mut child, &[cancelled, &has_failed]);
        (status, listener.join().unwrap_or_default())
    });
    if cancelled.load(Ordering::Relaxed) {
        refuse!(Failed, "interrupted by a signal");
    }
    let status = status?;
    if !status.success() {
        let failure = Failure::new(lines, nbdkit);
        return Err(Failure { message: format!("{failure} ({status})"), ..failure }.into());
    }
    Ok(())
}

/// Waits for the child, killing it if any of the `reasons` is set.
fn wait_or_kill(child: &mut Child, reasons: &[&AtomicBool]) -> std::io::Result<ExitStatus> {
    loop {
        if let Some(status) = child.try_wait()? {
            return Ok(status);
        }
        if reasons.iter().any(|reason| reason.load(Ordering::Relaxed)) {
            kill_process_group(Pid::from_child(child), Signal::KILL)?;
            return child.wait();
        }
        thread::sleep(POLL_INTERVAL);
    }
}

/// Reports progress lines and returns the last other lines.
fn read_output(
    mut report: impl FnMut(u64),
    messages: PipeReader,
    has_failed: &AtomicBool,
) -> Vec<String> {
    let (mut lines, mut line) = (Vec::new(), Vec::new());
    for byte in BufReader::new(messages).bytes().map_while(Result::ok) {
        if !matches!(byte, b'\r' | b'\n') {
            line.push(byte);
            continue;
        }
        let text = String::from_utf8_lossy(&line).trim().to_owned();
        line.clear();
        if let Some(percent) = percent(&text) {
            report(percent);
        } else if !text.is_empty() {
            // Version 7.2 hangs after reporting a network error.
            has_failed.fetch_or(text.contains(": error while "), Ordering::Relaxed);
            lines.push(text);
            lines.drain(..lines.len().saturating_sub(LINES_MAX));
        }
    }
    lines
}

/// As in `(12.34/100%)`.
fn percent(line: &str) -> Option<u64> {
    let (done, _) = line.strip_prefix('(')?.strip_suffix("/100%)")?.split_once('.')?;
    done.parse().ok()
}

#[cfg(test)]
mod tests {
    #[test]
    fn progress_lines_are_recognised() {
        assert_eq!(super::percent("(12.34/100%)"), Some(12));
        assert_eq!(super::percent("(100.00/100%)"), Some(100));
        assert_eq!(super::percent("qemu-img: error while reading"), None);
    }
}
