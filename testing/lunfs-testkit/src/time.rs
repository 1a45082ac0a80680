//! Virtual time, which jumps to the next timer when no task is runnable.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::fmt;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker};

use lunfs_core::env::{Clock, Instant, IoFuture};
use lunfs_format::Timestamp;

const SECOND: u64 = 1_000_000_000;

/// Virtual time in nanoseconds. Clones share the clock.
#[derive(Clone)]
pub struct Time {
    now: Rc<Cell<u64>>,
    timers: Rc<RefCell<BTreeMap<u64, Vec<Waker>>>>,
}

/// The budget of one run.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// Seconds of virtual time.
    pub seconds: u64,
    /// Polls.
    pub polls: u64,
    /// Polls without time advancing.
    pub polls_at_once: u64,
}

impl Limits {
    /// No limits.
    pub const NONE: Limits = Limits { seconds: u64::MAX, polls: u64::MAX, polls_at_once: u64::MAX };

    /// Limits only virtual time.
    pub const fn seconds(seconds: u64) -> Limits {
        Limits { seconds, ..Limits::NONE }
    }
}

/// Why a run was aborted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Hang {
    /// No task is runnable and no timer is pending.
    Deadlock,
    /// The time limit was exceeded.
    Seconds(u64),
    /// The poll limit was exceeded.
    Polls(u64),
    /// Time did not advance for this many polls.
    PollsAtOnce(u64),
}

impl fmt::Display for Hang {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Hang::Deadlock => write!(f, "deadlock: no runnable task and no timer"),
            Hang::Seconds(seconds) => write!(f, "timed out after {seconds} s"),
            Hang::Polls(polls) => write!(f, "livelock: not finished after {polls} polls"),
            Hang::PollsAtOnce(polls) => {
                write!(f, "livelock: {polls} polls without time advancing")
            }
        }
    }
}

impl Time {
    /// A new clock, starting at one second.
    pub fn begin() -> Time {
        Time { now: Rc::new(Cell::new(SECOND)), timers: Rc::default() }
    }

    /// Polls `scenario` to completion and advances time whenever it is idle.
    pub fn run<T>(
        &self,
        limits: Limits,
        scenario: impl Future<Output = T>,
    ) -> std::result::Result<T, Hang> {
        let mut scenario = Box::pin(scenario);
        let woken = Arc::new(Flag::default());
        let waker = Waker::from(woken.clone());
        let mut cx = Context::from_waker(&waker);
        let end = self.now.get().saturating_add(limits.seconds.saturating_mul(SECOND));
        let mut polls_at_once = 0;
        for _ in 0..limits.polls {
            woken.0.store(false, Ordering::Relaxed);
            if let Poll::Ready(out) = scenario.as_mut().poll(&mut cx) {
                // Leftover timers must not affect the next run.
                self.timers.borrow_mut().clear();
                return Ok(out);
            }
            polls_at_once += 1;
            if polls_at_once >= limits.polls_at_once {
                return Err(Hang::PollsAtOnce(polls_at_once));
            }
            if woken.0.load(Ordering::Relaxed) {
                continue;
            }
            let (at, wakers) = self.timers.borrow_mut().pop_first().ok_or(Hang::Deadlock)?;
            if at > end {
                return Err(Hang::Seconds(limits.seconds));
            }
            if at > self.now.get() {
                self.now.set(at);
                polls_at_once = 0;
            }
            wakers.into_iter().for_each(Waker::wake);
        }
        Err(Hang::Polls(limits.polls))
    }
}

impl Clock for Time {
    fn now(&self) -> Instant {
        Instant(self.now.get())
    }
    fn sleep_until(&self, at: Instant) -> IoFuture<()> {
        Box::pin(Sleep { time: self.clone(), until: at.0 })
    }
    fn wall(&self) -> Timestamp {
        let now = self.now.get();
        let nanos = u32::try_from(now % SECOND).unwrap_or(0);
        Timestamp { seconds: 1_700_000_000 + (now / SECOND).cast_signed(), nanos }
    }
}

struct Sleep {
    time: Time,
    until: u64,
}

impl Future for Sleep {
    type Output = ();
    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        if self.time.now.get() >= self.until {
            return Poll::Ready(());
        }
        self.time.timers.borrow_mut().entry(self.until).or_default().push(cx.waker().clone());
        Poll::Pending
    }
}

#[derive(Default)]
struct Flag(AtomicBool);

impl Wake for Flag {
    fn wake(self: Arc<Self>) {
        self.0.store(true, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use std::future::{pending, poll_fn};
    use std::time::Duration;

    use super::*;

    /// Asks to be polled again, and never waits for anything.
    async fn spin() {
        poll_fn(|cx| {
            cx.waker().wake_by_ref();
            Poll::<()>::Pending
        })
        .await;
    }

    #[test]
    fn a_year_passes_at_once() {
        let time = Time::begin();
        let year = Duration::from_secs(365 * 24 * 3600);
        let before = time.now();
        assert_eq!(time.run(Limits::NONE, time.sleep(year)), Ok(()));
        assert_eq!(time.now(), before + year);
    }

    #[test]
    fn waiting_without_a_timer_is_a_deadlock() {
        let time = Time::begin();
        assert_eq!(time.run(Limits::NONE, pending::<()>()), Err(Hang::Deadlock));
    }

    #[test]
    fn the_time_limit_is_exact() {
        let time = Time::begin();
        let ten = || time.sleep(Duration::from_secs(10));
        assert_eq!(time.run(Limits::seconds(10), ten()), Ok(()));
        assert_eq!(time.run(Limits::seconds(9), ten()), Err(Hang::Seconds(9)));
    }

    #[test]
    fn a_busy_loop_exceeds_the_poll_limits() {
        let time = Time::begin();
        let polls = Limits { polls: 100, ..Limits::NONE };
        assert_eq!(time.run(polls, spin()), Err(Hang::Polls(100)));
        let at_once = Limits { polls_at_once: 10, ..polls };
        assert_eq!(time.run(at_once, spin()), Err(Hang::PollsAtOnce(10)));
        let slow = async {
            for _ in 0..50 {
                time.sleep(Duration::from_millis(1)).await;
            }
        };
        assert_eq!(time.run(at_once, slow), Ok(()));
    }
}
