//! The runner: calls one hook for each event of its queue. Blocks, in a process of its own.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, PipeReader, Read as _, Seek as _};
use std::os::unix::process::CommandExt as _;
use std::process::{Child, Command};
use std::time::{Duration, Instant};

use lunfs_sys::text::printable;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::process::{Pid, Signal, kill_process_group};

use super::{Hook, Notice};

const PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";
/// The end of a hook's output that is kept.
const OUTPUT_MAX: usize = 1000;
/// The interval at which a hook is polled, and how long a killed one may take to exit.
const POLL: Duration = Duration::from_millis(20);
const KILL_TIMEOUT: Duration = Duration::from_secs(5);
/// Times that the queue is listed again for events that arrived meanwhile.
const ROUNDS_MAX: u32 = 100;

/// Calls the hook once for each event, oldest first, and returns the number of successes. A failed
/// event stays in the queue and does not hold up later ones.
pub fn run(hook: &Hook, timeout: Duration) -> io::Result<usize> {
    if hook.queue.ids()?.is_empty() {
        return Ok(0);
    }
    let _runner = hook.queue.lock()?;
    let (mut tried, mut done) = (BTreeSet::new(), 0);
    for _ in 0..ROUNDS_MAX {
        let before = tried.len();
        for id in hook.queue.ids()? {
            let Some(event) = hook.queue.open(&id)?.filter(|_| tried.insert(id.clone())) else {
                continue;
            };
            match call(hook, event, timeout) {
                // A crash before the removal repeats the event.
                Ok(()) => hook.queue.remove(&id).map(|()| done += 1)?,
                Err(failure) => hook.queue.set_failure(Some(&failure.to_string())),
            }
        }
        if tried.len() == before {
            break;
        }
    }
    if done == tried.len() {
        hook.queue.set_failure(None);
    }
    Ok(done)
}

fn call(hook: &Hook, mut event: File, timeout: Duration) -> io::Result<()> {
    let notice: Notice = serde_json::from_reader(io::BufReader::new(&event))?;
    event.rewind()?;
    let (output, writer) = io::pipe()?;
    let mut command = command(hook, &notice);
    let mut child = command.stdin(event).stdout(writer.try_clone()?).stderr(writer).spawn()?;
    drop(command);
    let mut output = Output { pipe: Some(output), tail: Vec::new() };
    let why = match wait(&mut child, &mut output, timeout)? {
        Some(status) if status.success() => return Ok(()),
        Some(status) => status.to_string(),
        None => {
            kill_process_group(Pid::from_child(&child), Signal::KILL)?;
            wait(&mut child, &mut output, KILL_TIMEOUT)?;
            format!("killed after {} s", timeout.as_secs())
        }
    };
    let output = String::from_utf8_lossy(&output.tail);
    let failure = format!("{} {}: {why}; {}", notice.event, notice.state, output.trim());
    Err(io::Error::other(failure.trim_end_matches("; ")))
}

fn command(hook: &Hook, notice: &Notice) -> Command {
    let mut command = Command::new(&hook.path);
    command.args([&notice.event, &notice.state, &notice.subject].map(|text| printable(text)));
    command.env_clear().env("PATH", PATH).env("HOME", "/root").current_dir("/").process_group(0);
    for (name, value) in [
        ("LUNFS_ID", &notice.id),
        ("LUNFS_MESSAGE", &notice.message),
        ("LUNFS_HOST", &notice.origin.host),
        ("LUNFS_MOUNTPOINT", &notice.origin.mountpoint),
        ("LUNFS_SOURCE", &notice.origin.source),
    ] {
        command.env(name, printable(value));
    }
    command
}

/// Waits for the hook itself, not for its output to end: it may leave a process behind.
fn wait(
    child: &mut Child,
    output: &mut Output,
    timeout: Duration,
) -> io::Result<Option<std::process::ExitStatus>> {
    let began = Instant::now();
    loop {
        let status = child.try_wait()?;
        output.read_some();
        if status.is_some() || began.elapsed() >= timeout {
            return Ok(status);
        }
    }
}

/// The standard output and error of a hook.
struct Output {
    /// `None` after its end.
    pipe: Option<PipeReader>,
    tail: Vec<u8>,
}

impl Output {
    /// Waits for at most `POLL`.
    fn read_some(&mut self) {
        let Some(pipe) = &mut self.pipe else { return std::thread::sleep(POLL) };
        let timeout = Timespec::try_from(POLL).unwrap_or_default();
        if poll(&mut [PollFd::new(pipe, PollFlags::IN)], Some(&timeout)) != Ok(1) {
            return;
        }
        let mut buffer = vec![0; 64 << 10];
        match pipe.read(&mut buffer) {
            Ok(0) | Err(_) => self.pipe = None,
            Ok(len) => self.tail.extend_from_slice(&buffer[..len]),
        }
        self.tail.drain(..self.tail.len().saturating_sub(OUTPUT_MAX));
    }
}
