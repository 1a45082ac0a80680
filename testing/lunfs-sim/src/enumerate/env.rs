//! The environment of an enumerated run.

use std::rc::Rc;

use lunfs_core::env::{Env, Lun};
use lunfs_testkit::{Image, Latency, MemoryFence, MemoryLun, Time};

use crate::rng::SeededRng;

/// The environment that all hosts of a run share. Fencing a live host fails.
pub fn environment(lun: Rc<dyn Lun>, time: &Time, seed: u64) -> Env {
    Env {
        lun,
        fence: Rc::new(MemoryFence::without_kill()),
        clock: Rc::new(time.clone()),
        rng: Rc::new(SeededRng::new(seed)),
        on_takeover: None,
    }
}

/// A LUN that completes every request at once.
pub fn instant_lun(image: Image) -> Rc<MemoryLun> {
    Rc::new(MemoryLun::new(image, &Time::begin()).with_latency(Latency::NONE))
}
