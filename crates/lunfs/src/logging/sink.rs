//! A log destination and its writer thread.
//!
//! Invariant: logging never blocks. If the reader is too slow, lines are dropped, and their number
//! is logged once it has caught up.

use std::collections::VecDeque;
use std::io::{self, Write};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::Instant;

use lunfs_sys::locked;
use lunfs_sys::text::printable;

/// The destination of a sink.
pub trait Target: Write + Send + 'static {
    /// Reopens the destination by name. Returns whether it is a different file.
    fn reopen(&mut self) -> io::Result<bool> {
        Ok(false)
    }
}

impl Target for io::Stderr {}
impl Target for io::PipeWriter {}

/// Maximum number of queued lines.
const LINES_MAX: usize = 4096;

/// A non-blocking queue of log lines.
#[derive(Default)]
pub struct Sink {
    queue: Mutex<Queue>,
    changed: Condvar,
}

#[derive(Default)]
struct Queue {
    /// The first one is being written.
    lines: VecDeque<Vec<u8>>,
    missing: u64,
    reopen_requested: bool,
}

/// The next action of the writer thread.
enum Task {
    Reopen,
    Write(Vec<u8>),
}

impl Sink {
    /// Starts a writer thread for `to`.
    pub fn start(name: &'static str, to: impl Target) -> io::Result<Arc<Sink>> {
        let sink = Arc::<Sink>::default();
        let lines = Arc::clone(&sink);
        thread::Builder::new().name("lunfs-log".into()).spawn(move || lines.write_to(name, to))?;
        Ok(sink)
    }

    /// Makes the writer reopen the destination before the next line.
    pub fn reopen(&self) {
        self.queue().reopen_requested = true;
        self.changed.notify_all();
    }

    /// Waits until all lines are written, or until `end`.
    pub fn finish(&self, end: Instant) {
        let mut queue = self.queue();
        while !queue.lines.is_empty() {
            let left = end.saturating_duration_since(Instant::now());
            if left.is_zero() {
                return;
            }
            let woken = self.changed.wait_timeout(queue, left);
            (queue, _) = woken.unwrap_or_else(PoisonError::into_inner);
        }
    }

    /// Ignores poisoning: the queue stays consistent, and a panic must still be logged.
    fn queue(&self) -> MutexGuard<'_, Queue> {
        locked(&self.queue)
    }

    fn write_to(&self, name: &str, mut to: impl Target) {
        loop {
            let line = match self.next() {
                Task::Write(line) => line,
                Task::Reopen => {
                    log_reopen(to.reopen());
                    continue;
                }
            };
            // There is nowhere to report a failure.
            drop(to.write_all(&line));
            let missing = self.written();
            if missing > 0 {
                tracing::warn!(event = "log", missing, "lines were dropped: {name} is too slow");
            }
        }
    }

    fn next(&self) -> Task {
        let mut queue = self.queue();
        loop {
            if std::mem::take(&mut queue.reopen_requested) {
                return Task::Reopen;
            }
            if let Some(line) = queue.lines.front_mut() {
                return Task::Write(std::mem::take(line));
            }
            queue = self.changed.wait(queue).unwrap_or_else(PoisonError::into_inner);
        }
    }

    /// Removes the written line. Returns the number of dropped lines if the queue is now empty.
    fn written(&self) -> u64 {
        let mut queue = self.queue();
        queue.lines.pop_front();
        self.changed.notify_all();
        if queue.lines.is_empty() { std::mem::take(&mut queue.missing) } else { 0 }
    }
}

fn log_reopen(reopened: io::Result<bool>) {
    match reopened {
        Ok(true) => tracing::info!(event = "log", "the log continues in a new file"),
        Ok(false) => {}
        Err(error) => tracing::warn!(
            event = "log",
            %error,
            "the log cannot be reopened and continues in the old file; SIGHUP tries again"
        ),
    }
}

/// Each write is one line. It is escaped because root reads names that users chose.
impl Write for &Sink {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        let text = String::from_utf8_lossy(line);
        let shown = printable(text.strip_suffix('\n').unwrap_or(&text)) + "\n";
        let mut queue = self.queue();
        if queue.lines.len() < LINES_MAX {
            queue.lines.push_back(shown.into_bytes());
            self.changed.notify_all();
        } else {
            queue.missing += 1;
        }
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::io::Read as _;
    use std::time::Duration;

    use super::*;

    /// Regression: a stalled pager blocked the heartbeats, so the host was fenced.
    #[test]
    fn stalled_reader_does_not_block_logging() {
        let (mut reader, pipe) = io::pipe().expect("a pipe");
        let sink = Sink::start("a pipe", pipe).expect("a thread");
        let mut line = [b'x'; 1000];
        line[999] = b'\n';
        let count = 2 * LINES_MAX;
        (0..count).for_each(|_| (&*sink).write_all(&line).expect("never blocks"));
        let began = Instant::now();
        sink.finish(began + Duration::from_millis(10));
        assert!(began.elapsed() >= Duration::from_millis(10), "not all is written");
        let missing = usize::try_from(sink.queue().missing).expect("some");
        assert!((1..=LINES_MAX).contains(&missing), "{missing}");

        // The reader resumes and gets every line that fitted into the queue.
        let mut read = vec![0; (count - missing) * line.len()];
        reader.read_exact(&mut read).expect("they are there");
        assert!(read.chunks(line.len()).all(|read| read == line));
        sink.finish(Instant::now() + Duration::from_secs(60));
        assert!(sink.queue().lines.is_empty());
    }
}
