//! qemu-img, which reads images of other programs for us: what it answers, and how it ends.

use std::io::{BufReader, ErrorKind, PipeReader, Read as _};
use std::os::unix::process::CommandExt as _;
use std::process::{Child, Command, ExitStatus};
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail};
use lunfs_host::ends_with_us;
use rustix::process::{Pid, Signal, kill_process_group};
use serde_json::Value;

use super::source::{Call, Nbdkit};
use crate::progress::Progress;

/// Pause between looks at whether it has ended. It has no bound of its own: it copies as much as
/// there is, and its user can end it.
const LOOK_PAUSE: Duration = Duration::from_millis(20);
/// Lines that are kept of what it says: the last ones say why it failed.
const WORDS_MAX: usize = 6;

/// Asks it something that it answers in JSON.
pub fn answer(Call { mut command, nbdkit }: Call) -> Result<Value> {
    let output = ends_with_us(&mut command).output().map_err(|e| missing(&command, &e))?;
    if !output.status.success() {
        let said = String::from_utf8_lossy(&output.stderr);
        let words = said.lines().map(|line| line.trim().to_owned()).collect();
        bail!("{}", all_words(words, nbdkit));
    }
    serde_json::from_slice(&output.stdout).context("qemu-img gives an answer that is not JSON")
}

/// What it says besides its answer, if it has one.
pub fn remarks(Call { mut command, nbdkit }: Call) -> Option<String> {
    let output = ends_with_us(&mut command).output();
    drop(nbdkit);
    let output = output.ok().filter(|output| output.status.success())?;
    Some(String::from_utf8_lossy(&output.stderr).into_owned())
}

/// Whether all that an image uses is counted, and counted once. Formats without counts are good,
/// and so is space that nothing uses.
pub fn check(Call { mut command, nbdkit }: Call) -> Result<()> {
    const CORRUPT: i32 = 2;
    const GOOD: &[i32] = &[0, 3, 63];
    let output = ends_with_us(&mut command).output().map_err(|e| missing(&command, &e))?;
    match output.status.code() {
        Some(code) if GOOD.contains(&code) => Ok(()),
        Some(CORRUPT) => bail!("`qemu-img check` finds it damaged"),
        _ => {
            let said = String::from_utf8_lossy(&output.stderr);
            let words = said.lines().map(|line| line.trim().to_owned()).collect();
            bail!("{}", all_words(words, nbdkit));
        }
    }
}

/// Has it copy something, and shows how far that is.
pub fn copy(
    what: &'static str,
    Call { mut command, nbdkit }: Call,
    is_over: &AtomicBool,
) -> Result<()> {
    let (said, pipe) = std::io::pipe()?;
    command.stdout(pipe.try_clone()?).stderr(pipe);
    // Ctrl-C is for us: we end it.
    command.process_group(0);
    let child = ends_with_us(&mut command).spawn();
    let mut child = child.map_err(|e| missing(&command, &e))?;
    // It has our end of the pipe, and nobody would be at the end of what is said.
    drop(command);
    let has_failed = AtomicBool::new(false);
    let (status, words) = thread::scope(|scope| {
        let listener = scope.spawn(|| listen(what, said, &has_failed));
        let status = end_of(&mut child, &[is_over, &has_failed]);
        (status, listener.join().unwrap_or_default())
    });
    if is_over.load(Ordering::Relaxed) {
        bail!("a signal ended it");
    }
    let status = status?;
    if !status.success() {
        bail!("{} ({status})", all_words(words, nbdkit));
    }
    Ok(())
}

/// Who brought it the image knows better what was wrong with that, and is heard last.
fn all_words(mut words: Vec<String>, nbdkit: Option<Nbdkit>) -> String {
    words.extend(nbdkit.map(|mut nbdkit| nbdkit.exit_records()).unwrap_or_default());
    words.join("; ")
}

/// Waits for its end, and brings that about when one of the `reasons` is there.
fn end_of(child: &mut Child, reasons: &[&AtomicBool]) -> std::io::Result<ExitStatus> {
    loop {
        if let Some(status) = child.try_wait()? {
            return Ok(status);
        }
        if reasons.iter().any(|reason| reason.load(Ordering::Relaxed)) {
            kill_process_group(Pid::from_child(child), Signal::KILL)?;
            return child.wait();
        }
        thread::sleep(LOOK_PAUSE);
    }
}

/// Shows its progress, and returns the rest of what it says.
fn listen(what: &'static str, said: PipeReader, has_failed: &AtomicBool) -> Vec<String> {
    let mut progress = Progress::new(what, 100);
    let (mut words, mut line) = (Vec::new(), Vec::new());
    for byte in BufReader::new(said).bytes().map_while(Result::ok) {
        if !matches!(byte, b'\r' | b'\n') {
            line.push(byte);
            continue;
        }
        let told = String::from_utf8_lossy(&line).trim().to_owned();
        line.clear();
        if let Some(percent) = percent(&told) {
            progress.reach(percent);
        } else if !told.is_empty() {
            // Version 7.2 says so and then waits for ever, if it was the network.
            has_failed.fetch_or(told.contains(": error while "), Ordering::Relaxed);
            words.push(told);
            words.drain(..words.len().saturating_sub(WORDS_MAX));
        }
    }
    words
}

/// As in `(12.34/100%)`.
fn percent(line: &str) -> Option<u64> {
    let (done, _) = line.strip_prefix('(')?.strip_suffix("/100%)")?.split_once('.')?;
    done.parse().ok()
}

/// Says that a program cannot be started.
pub fn missing(command: &Command, error: &std::io::Error) -> anyhow::Error {
    let name = command.get_program().to_string_lossy();
    let packages = if name == "qemu-img" { " (Debian: qemu-utils, Fedora: qemu-img)" } else { "" };
    match error.kind() {
        ErrorKind::NotFound => anyhow!("{name} is not installed{packages}"),
        _ => anyhow!("{name} cannot be started: {error}"),
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn progress_is_told_from_words() {
        assert_eq!(super::percent("(12.34/100%)"), Some(12));
        assert_eq!(super::percent("(100.00/100%)"), Some(100));
        assert_eq!(super::percent("qemu-img: error while reading"), None);
    }
}
