//! A deterministic in-memory environment with budgets for polls, requests and bytes.
//!
//! Exceeding a budget panics, which catches busy loops and endless rereading.

use std::cell::Cell;
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use futures_util::future::{Either, select};
use lunfs_core::env::{Clock, Env};
pub use lunfs_testkit::Image;
use lunfs_testkit::{Fault, Latency, Limits, MemoryFence, MemoryLun, Time, XorShift};

use crate::input::Random;

const LATENCY: Latency = Latency { read: 20, write: 30, flush: 50, compare: 30 };
/// Longest injected delay in microseconds: enough to reorder requests, far below any timeout.
const DELAY_MAX: u64 = 2000;
/// Requests per run.
const REQUESTS_MAX: u32 = 200_000;
/// Bytes per run. The largest run is a full check, which reads all used blocks twice.
const BYTES_MAX: u64 = 2 << 30;
/// Bytes per request.
const REQUEST_MAX: usize = 4 << 20;

/// Virtual time is not limited here: sessions have their own timeouts.
const LIMITS: Limits = Limits { polls: 400_000, polls_at_once: 20_000, ..Limits::NONE };

/// A LUN and the environment that its hosts share.
#[derive(Clone)]
pub struct World {
    /// The LUN.
    pub lun: Rc<MemoryLun>,
    time: Time,
    /// The liveness locks.
    pub fence: Rc<MemoryFence>,
    rng: Rc<XorShift>,
}

impl World {
    /// A world without mounted hosts.
    pub fn new(image: Image) -> World {
        let time = Time::begin();
        let lun = Rc::new(MemoryLun::new(image, &time).with_latency(LATENCY));
        let bytes = Cell::new(0);
        lun.add_rule(move |request| {
            bytes.set(bytes.get() + request.len as u64);
            assert!(request.id < REQUESTS_MAX, "livelock: {REQUESTS_MAX} requests");
            assert!(bytes.get() < BYTES_MAX, "livelock: {BYTES_MAX} bytes of I/O");
            assert!(request.len <= REQUEST_MAX, "oversized request at {}", request.at);
            None
        });
        World { lun, time, fence: Rc::default(), rng: Rc::default() }
    }

    /// Delays a quarter of all requests, chosen by `seed`: writes land late, flushes overlap and
    /// reads return stale data.
    pub fn add_delays(&self, seed: u32) {
        self.lun.add_rule(move |request| {
            let mut random = Random::new((u64::from(seed) << 32) | u64::from(request.id));
            let delay = Duration::from_micros(random.below(DELAY_MAX));
            match random.below(8) {
                0 => Some(Fault::Slow(delay)),
                1 => Some(Fault::Delayed(delay)),
                _ => None,
            }
        });
    }

    /// The environment of one host.
    pub fn env(&self) -> Env {
        Env {
            lun: self.lun.clone(),
            fence: self.fence.clone(),
            clock: Rc::new(self.time.clone()),
            rng: self.rng.clone(),
            on_takeover: None,
        }
    }

    /// Runs a scenario; panics on a deadlock or an exceeded budget.
    pub fn run<T>(&self, scenario: impl Future<Output = T>) -> T {
        self.time.run(LIMITS, scenario).unwrap_or_else(|hang| panic!("{hang}"))
    }

    /// Sleeps in virtual time.
    pub async fn sleep(&self, ms: u64) {
        self.time.sleep(Duration::from_millis(ms)).await;
    }

    /// Sleeps until the periodic background tasks have run.
    pub async fn run_background_tasks(&self) {
        self.sleep(6500).await;
    }

    /// Runs `scenario`; `None` on timeout.
    pub async fn within<T>(&self, ms: u64, scenario: impl Future<Output = T>) -> Option<T> {
        match select(pin!(scenario), pin!(self.sleep(ms))).await {
            Either::Left((out, _)) => Some(out),
            Either::Right(((), _)) => None,
        }
    }
}
