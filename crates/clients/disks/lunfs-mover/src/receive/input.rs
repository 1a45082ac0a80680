//! The standard input of a receiver. Its sender may die without closing the connection, so no read
//! blocks for longer than a tick.

use std::fs::File;
use std::io::{self, BufReader, Read};
use std::os::fd::AsFd as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::Errno;

use crate::job::Pace;

const TICK: Timespec = Timespec { tv_sec: 0, tv_nsec: 100_000_000 };
/// After this silence, a stream counts as stalled. A sender that reads sends a frame each second.
const STALL: Duration = Duration::from_secs(30);

/// A file whose reads end with their job, and after a silence.
pub struct Input {
    file: File,
    silence_max: Option<Duration>,
    stall: Duration,
    pace: Option<Arc<Pace>>,
    is_stalled: Arc<AtomicBool>,
}

impl Input {
    /// The standard input, of which nothing may have been read.
    pub fn stdin(silence_max: Option<Duration>) -> Result<BufReader<Input>> {
        let file = io::stdin().as_fd().try_clone_to_owned().context("cannot read the input")?;
        Ok(BufReader::new(Input::new(file.into(), silence_max)))
    }

    fn new(file: File, silence_max: Option<Duration>) -> Input {
        Input { file, silence_max, stall: STALL, pace: None, is_stalled: Arc::default() }
    }

    /// Makes reads fail once this work is cancelled. Returns a flag that is set during a stall.
    pub(super) fn follow(&mut self, pace: &Arc<Pace>) -> Arc<AtomicBool> {
        self.pace = Some(Arc::clone(pace));
        Arc::clone(&self.is_stalled)
    }

    fn wait_for_bytes(&self) -> io::Result<()> {
        let began = Instant::now();
        loop {
            if let Some(pace) = &self.pace {
                pace.ensure_running().map_err(io::Error::other)?;
            }
            match poll(&mut [PollFd::new(&self.file, PollFlags::IN)], Some(&TICK)) {
                Ok(0) | Err(Errno::INTR) => {}
                ready => return Ok(ready.map(drop)?),
            }
            let silence = began.elapsed();
            self.is_stalled.store(silence > self.stall, Ordering::Relaxed);
            if let Some(max) = self.silence_max.filter(|max| silence > *max) {
                let why = format!("the sender has been silent for {} s", max.as_secs());
                return Err(io::Error::other(why));
            }
        }
    }
}

impl Read for Input {
    fn read(&mut self, bytes: &mut [u8]) -> io::Result<usize> {
        self.wait_for_bytes()?;
        self.is_stalled.store(false, Ordering::Relaxed);
        self.file.read(bytes)
    }
}

#[cfg(test)]
mod tests {
    use std::io::{PipeWriter, Write as _};
    use std::os::fd::OwnedFd;

    use super::*;

    fn pipe(silence_max: Option<Duration>) -> (Input, PipeWriter) {
        let (reader, writer) = io::pipe().unwrap();
        (Input::new(OwnedFd::from(reader).into(), silence_max), writer)
    }

    #[test]
    fn a_silence_ends_a_read_but_bytes_and_the_end_do_not() {
        let (mut input, mut sender) = pipe(Some(Duration::ZERO));
        sender.write_all(b"ab").unwrap();
        assert_eq!(input.read(&mut [0; 8]).unwrap(), 2);
        assert!(input.read(&mut [0; 8]).unwrap_err().to_string().contains("silent"));
        drop(sender);
        assert_eq!(input.read(&mut [0; 8]).unwrap(), 0);
    }

    #[test]
    fn a_stall_shows_until_the_next_byte_and_ends_with_the_work() {
        let (mut input, mut sender) = pipe(None);
        input.stall = Duration::ZERO;
        let pace = Arc::new(Pace::new(None));
        let is_stalled = input.follow(&pace);
        let wait_for_stall =
            || lunfs_harness::wait_until("it stalls", || is_stalled.load(Ordering::Relaxed));
        std::thread::scope(|scope| {
            let read = scope.spawn(|| input.read(&mut [0; 8]));
            wait_for_stall();
            sender.write_all(b"a").unwrap();
            assert_eq!(read.join().unwrap().unwrap(), 1);
        });
        assert!(!is_stalled.load(Ordering::Relaxed));
        pace.stop("evicted".into());
        assert_eq!(input.read(&mut [0; 8]).unwrap_err().to_string(), "evicted");
    }
}
