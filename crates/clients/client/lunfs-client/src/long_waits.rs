//! Says what a command or its daemon waits for, once that takes longer than 5 s.

use std::sync::Once;
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::time::{Duration, Instant};

use crate::terminal::out::errln;
use lunfs_api::request;
use lunfs_api::watch::LongWait;
use lunfs_sys::Mount;
use lunfs_sys::waits::{self, LONG, Reported};

use crate::control;

/// How long a daemon may take to name its waits.
const QUERY_TIMEOUT: Duration = Duration::from_secs(1);
/// A little over `LONG`, so that a wait that began with the request is long too.
const ASK_INTERVAL: Duration = LONG.saturating_add(Duration::from_millis(500));

/// Prints the long waits of this process to stderr.
pub fn show() {
    static STARTED: Once = Once::new();
    STARTED.call_once(|| waits::watch(|wait| errln!("{wait}")));
}

/// Runs `call`, a request to the daemon of `mount`, and prints that daemon's long waits meanwhile.
pub fn show_during<T>(mount: &Mount, call: impl FnOnce() -> T) -> T {
    let mut stall = Stall::default();
    let (calling, ended) = channel::<()>();
    let report = move || {
        while ended.recv_timeout(ASK_INTERVAL) == Err(RecvTimeoutError::Timeout) {
            stall.due(mount).iter().for_each(|wait| errln!("{wait}"));
        }
    };
    std::thread::scope(|scope| {
        // Without the thread, the wait is merely silent.
        drop(std::thread::Builder::new().spawn_scoped(scope, report));
        let _calling = calling;
        call()
    })
}

/// Finds what a daemon waits for while its work makes no progress.
pub struct Stall {
    began: Instant,
    asked: Instant,
    reported: Reported,
}

impl Default for Stall {
    fn default() -> Stall {
        Stall { began: Instant::now(), asked: Instant::now(), reported: Reported::default() }
    }
}

impl Stall {
    /// The waits to print now.
    pub fn due(&mut self, mount: &Mount) -> Vec<LongWait> {
        if self.asked.elapsed() < ASK_INTERVAL {
            return Vec::new();
        }
        self.asked = Instant::now();
        self.reported.due(of_daemon(mount, self.began.elapsed()), Instant::now())
    }
}

fn of_daemon(mount: &Mount, waited: Duration) -> Vec<LongWait> {
    let reply = control::call_within(mount, request::Watch { since: None }, QUERY_TIMEOUT);
    let state = match &reply {
        Err(e) if e.is_timeout() => "which does not respond",
        _ => "which works on the request",
    };
    let long = reply.ok().map(|status| {
        let stalled = status.sources.into_iter().filter_map(|source| {
            let why = source.fault.filter(|why| !why.is_empty())?;
            let what = format!("the source of {}: {why}", source.path?);
            Some(LongWait { what, seconds: waited.as_secs() })
        });
        Vec::from_iter(status.waits.into_iter().chain(stalled))
    });
    long.filter(|long| !long.is_empty()).unwrap_or_else(|| {
        let what = format!("the daemon of {}, {state}", mount.point.display());
        vec![LongWait { what, seconds: waited.as_secs() }]
    })
}
