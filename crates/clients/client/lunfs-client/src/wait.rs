//! The bounded wait for a condition that nothing announces.

use std::time::{Duration, Instant};

const POLL: Duration = Duration::from_millis(50);

/// Calls `attempt` until it has a result, or until `limit` has passed.
pub fn poll<T>(limit: Duration, mut attempt: impl FnMut() -> Option<T>) -> Option<T> {
    let started = Instant::now();
    loop {
        let result = attempt();
        if result.is_some() || started.elapsed() > limit {
            return result;
        }
        std::thread::sleep(POLL);
    }
}
