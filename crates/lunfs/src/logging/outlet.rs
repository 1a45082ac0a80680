//! A place where lines of the log go, and the thread that writes them there.
//!
//! Invariant: who logs waits for nobody. Where lines are read more slowly than they come, some are
//! missing, and the log says how many once its reader has caught up.

use std::collections::VecDeque;
use std::io::{self, Write};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::Instant;

use lunfs_host::text::printable;

/// Where an outlet writes.
pub trait Target: Write + Send + 'static {
    /// Opens what now has its name. `false`: that is what is open.
    fn reopen(&mut self) -> io::Result<bool> {
        Ok(false)
    }
}

impl Target for io::Stderr {}
impl Target for io::PipeWriter {}

/// Lines that wait to be written.
const LINES_MAX: usize = 4096;

/// Takes lines at once.
#[derive(Default)]
pub struct Outlet {
    queue: Mutex<Queue>,
    changed: Condvar,
}

#[derive(Default)]
struct Queue {
    /// The first one is being written.
    lines: VecDeque<Vec<u8>>,
    missing: u64,
    is_to_reopen: bool,
}

/// What the thread of an outlet does next.
enum Task {
    Reopen,
    Write(Vec<u8>),
}

impl Outlet {
    /// Lines go `to` there from now on.
    pub fn start(name: &'static str, to: impl Target) -> io::Result<Arc<Outlet>> {
        let outlet = Arc::<Outlet>::default();
        let lines = Arc::clone(&outlet);
        thread::Builder::new().name("lunfs-log".into()).spawn(move || lines.write_to(name, to))?;
        Ok(outlet)
    }

    /// Has lines that come from now on go to what then has the name of the target.
    pub fn reopen(&self) {
        self.queue().is_to_reopen = true;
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
            queue = woken.unwrap_or_else(PoisonError::into_inner).0;
        }
    }

    /// Who panicked has left it whole, and the log of that is what we want most.
    fn queue(&self) -> MutexGuard<'_, Queue> {
        self.queue.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn write_to(&self, name: &str, mut to: impl Target) {
        loop {
            let line = match self.next() {
                Task::Write(line) => line,
                Task::Reopen => {
                    tell_reopened(to.reopen());
                    continue;
                }
            };
            // There is nobody to tell.
            drop(to.write_all(&line));
            let missing = self.written();
            if missing > 0 {
                tracing::warn!(event = "log", missing, "lines are missing: {name} took no more");
            }
        }
    }

    fn next(&self) -> Task {
        let mut queue = self.queue();
        loop {
            if std::mem::take(&mut queue.is_to_reopen) {
                return Task::Reopen;
            }
            if let Some(line) = queue.lines.front_mut() {
                return Task::Write(std::mem::take(line));
            }
            queue = self.changed.wait(queue).unwrap_or_else(PoisonError::into_inner);
        }
    }

    /// The first line is. Returns how many are missing if it was the last.
    fn written(&self) -> u64 {
        let mut queue = self.queue();
        queue.lines.pop_front();
        self.changed.notify_all();
        if queue.lines.is_empty() { std::mem::take(&mut queue.missing) } else { 0 }
    }
}

fn tell_reopened(reopened: io::Result<bool>) {
    match reopened {
        Ok(true) => tracing::info!(event = "log", "the log goes on in a new file"),
        Ok(false) => {}
        Err(error) => tracing::warn!(
            event = "log",
            %error,
            "the log cannot be reopened and goes on in the old file; SIGHUP tries again"
        ),
    }
}

/// Each write is a line, and made printable: names of users are in it, and root looks at it.
impl Write for &Outlet {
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

    /// A pager that stands still took the heartbeats with it: the host was suspended, and then killed.
    #[test]
    fn who_reads_no_log_holds_nobody_up() {
        let (mut reader, pipe) = io::pipe().expect("a pipe");
        let outlet = Outlet::start("a pipe", pipe).expect("a thread");
        let mut line = [b'x'; 1000];
        line[999] = b'\n';
        let count = 2 * LINES_MAX;
        (0..count).for_each(|_| (&*outlet).write_all(&line).expect("it waits for nobody"));
        let began = Instant::now();
        outlet.finish(began + Duration::from_millis(10));
        assert!(began.elapsed() >= Duration::from_millis(10), "not all is written");
        let missing = usize::try_from(outlet.queue().missing).expect("some");
        assert!((1..=LINES_MAX).contains(&missing), "{missing}");

        // It goes on, and finds all that there was room for.
        let mut read = vec![0; (count - missing) * line.len()];
        reader.read_exact(&mut read).expect("they are there");
        assert!(read.chunks(line.len()).all(|read| read == line));
        outlet.finish(Instant::now() + Duration::from_secs(60));
        assert!(outlet.queue().lines.is_empty());
    }
}
