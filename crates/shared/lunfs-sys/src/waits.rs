//! The waits of this process, so that none is silent for longer than 5 s.
//!
//! Three kinds are listed: those that the core names, those that other code begins, and requests
//! that the storage leaves unanswered. A thread of its own reports them, since the waiting one may
//! be blocked in the kernel.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use lunfs_api::watch::LongWait;

use crate::{latency, locked};

/// A wait is first reported after this time.
pub const LONG: Duration = Duration::from_secs(5);
/// The interval at which a long wait is reported again.
pub const REPEAT: Duration = Duration::from_secs(30);
const TICK: Duration = Duration::from_millis(500);
/// Waits that are listed at once.
const LISTED_MAX: usize = 4;

/// By number, and so by age.
static WAITS: Mutex<BTreeMap<u64, (String, Instant)>> = Mutex::new(BTreeMap::new());
static NEXT: AtomicU64 = AtomicU64::new(0);

/// Ends a wait on drop.
#[must_use]
pub struct Wait(u64);

impl Drop for Wait {
    fn drop(&mut self) {
        locked(&WAITS).remove(&self.0);
    }
}

/// Begins a wait. `what` completes the sentence "waiting for".
pub fn begin(what: impl Into<String>) -> Wait {
    let number = NEXT.fetch_add(1, Ordering::Relaxed);
    locked(&WAITS).insert(number, (what.into(), Instant::now()));
    Wait(number)
}

/// The long waits, oldest first.
pub fn long() -> Vec<LongWait> {
    long_at(locked(&WAITS).values(), Instant::now())
}

fn long_at<'a>(all: impl Iterator<Item = &'a (String, Instant)>, now: Instant) -> Vec<LongWait> {
    let mut long: Vec<LongWait> = Vec::new();
    for (what, began) in all.take_while(|(_, began)| now >= *began + LONG) {
        if long.len() < LISTED_MAX && long.iter().all(|listed| listed.what != *what) {
            long.push(LongWait { what: what.clone(), seconds: (now - *began).as_secs() });
        }
    }
    long
}

/// Selects the waits that were not reported recently.
#[derive(Default)]
pub struct Reported(BTreeMap<String, Instant>);

impl Reported {
    /// The waits among `long` that are to be reported now.
    pub fn due(&mut self, mut long: Vec<LongWait>, now: Instant) -> Vec<LongWait> {
        self.0.retain(|_, at| now < *at + REPEAT);
        long.retain(|wait| !self.0.contains_key(&wait.what));
        self.0.extend(long.iter().map(|wait| (wait.what.clone(), now)));
        long
    }
}

/// Starts the thread that passes long waits to `report`. Without it, waits are merely silent.
pub fn watch(report: impl Fn(&LongWait) + Send + 'static) {
    let work = move || {
        let (mut reported, mut stalls) = (Reported::default(), BTreeMap::new());
        loop {
            std::thread::sleep(TICK);
            stalls = find_stalls(stalls);
            reported.due(long(), Instant::now()).iter().for_each(&report);
        }
    };
    drop(std::thread::Builder::new().name("lunfs-waits".into()).spawn(work));
}

/// The kinds of request that are in flight, each with its number of completions. Its wait lasts
/// while that number stays the same.
type Stalls = BTreeMap<(&'static str, u64), Wait>;

fn find_stalls(mut before: Stalls) -> Stalls {
    let stall = |key: (&'static str, u64)| {
        let wait = before.remove(&key).unwrap_or_else(|| {
            let (kind, _) = key;
            let kind = kind.replace('_', "-");
            begin(format!(
                "the storage to answer a {kind}; check its paths (`multipath -ll`), and if they \
                 run, the array"
            ))
        });
        (key, wait)
    };
    latency::in_flight().into_iter().map(stall).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_wait_is_reported_after_five_seconds_and_then_twice_a_minute() {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let all = [("a", 0), ("a", 1), ("b", 10)].map(|(what, began)| (what.to_owned(), at(began)));
        let mut reported = Reported::default();
        for (now, expected) in
            [(4, ""), (5, "a 5"), (14, ""), (15, "b 5"), (34, ""), (45, "a 45, b 35")]
        {
            let due = reported.due(long_at(all.iter(), at(now)), at(now));
            let due: Vec<_> =
                due.iter().map(|wait| format!("{} {}", wait.what, wait.seconds)).collect();
            assert_eq!(due.join(", "), expected, "at {now} s");
        }
    }
}
