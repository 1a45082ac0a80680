//! Tells from `/proc` whether a thread has applied the last reply that it got.
//!
//! A reply makes its thread runnable, and applying it takes little CPU time. So the thread is done
//! once it has used more than that, is gone, or sleeps interruptibly. While it applies a reply, it
//! can sleep like that only under the directory's lock, for which a notification then waits.
//!
//! These files never block, unlike `stat`, which waits for an `execve` from this mount.

use std::{fs, io};

/// CPU time in nanoseconds that far exceeds applying a reply.
const PROGRESS: u64 = 20_000_000;

/// What a thread is doing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum State {
    /// It sleeps interruptibly, is stopped, or has exited.
    Idle,
    /// It is runnable or blocked in the kernel, and has used this much CPU time.
    Busy(u64),
    Unknown,
}

impl State {
    pub fn of(thread: u32) -> State {
        let read = |file| fs::read(format!("/proc/{thread}/task/{thread}/{file}"));
        match read("status").and_then(|status| Ok((status, read("schedstat")?))) {
            Ok((status, times)) => parse(&status, &times).unwrap_or(State::Unknown),
            Err(e) if is_gone(&e) => State::Idle,
            Err(_) => State::Unknown,
        }
    }

    /// Whether the thread has applied a reply that it got before it was in the state `first`.
    pub fn shows_progress(self, first: State) -> bool {
        match (first, self) {
            (_, State::Idle) => true,
            (State::Busy(first), State::Busy(now)) => now >= first + PROGRESS,
            _ => false,
        }
    }
}

/// Whether `/proc` shows the threads of our pid namespace, with their CPU time.
pub fn are_visible() -> bool {
    let is_own = |link: std::path::PathBuf| link.to_str() == Some(&std::process::id().to_string());
    fs::read_link("/proc/self").is_ok_and(is_own)
        && fs::read("/proc/self/schedstat").is_ok_and(|times| times != b"0 0 0\n")
}

fn is_gone(error: &io::Error) -> bool {
    matches!(error.raw_os_error(), Some(libc::ENOENT | libc::ESRCH))
}

/// The kernel escapes line breaks in the thread's name.
fn parse(status: &[u8], times: &[u8]) -> Option<State> {
    let mut lines = status.split(|byte| *byte == b'\n');
    match lines.find_map(|line| line.strip_prefix(b"State:\t"))?.first()? {
        b'R' | b'D' => {
            Some(State::Busy(str::from_utf8(times).ok()?.split(' ').next()?.parse().ok()?))
        }
        _ => Some(State::Idle),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_thread_that_may_be_in_the_kernel_is_busy() {
        let state = |letter: &[u8]| parse(&[b"Name:\t\xff\nState:\t", letter].concat(), b"7 8 9\n");
        assert_eq!([b"R", b"D"].map(|letter| state(letter)), [Some(State::Busy(7)); 2]);
        assert_eq!([b"S", b"T"].map(|letter| state(letter)), [Some(State::Idle); 2]);
        let own = rustix::thread::gettid().as_raw_nonzero().get().cast_unsigned();
        assert!(are_visible() && matches!(State::of(own), State::Busy(_)));
        assert_eq!(State::of(i32::MAX.cast_unsigned()), State::Idle, "it has exited");
    }

    #[test]
    fn a_busy_thread_has_progressed_once_it_has_used_the_cpu() {
        for (first, now, expected) in [
            (State::Busy(5), State::Busy(4 + PROGRESS), false),
            (State::Busy(5), State::Busy(5 + PROGRESS), true),
            (State::Unknown, State::Busy(u64::MAX), false),
            (State::Busy(5), State::Unknown, false),
            (State::Unknown, State::Idle, true),
        ] {
            assert_eq!(now.shows_progress(first), expected, "{first:?} to {now:?}");
        }
    }
}
