//! Makes a flush count only after those that overlap it on other threads (R11).
//!
//! The storage reports a lost cache once. The flush that has got that report may still be on its
//! way to the latch when another one succeeds. So each is listed until its result is latched, and a
//! success waits for all that were listed when it arrived. A ring reaps its own requests in order.

use std::collections::BTreeMap;
use std::sync::{Condvar, Mutex};
use std::time::Duration;

use lunfs_sys::locked;
use tokio::sync::Notify;

/// After this time, a blocking flush leaves the wait to the core.
const WAIT_MAX: Duration = Duration::from_secs(1);

/// Where a flush or a FUA write runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Runner {
    Ring,
    BlockingThread,
}

/// The flushes of one open LUN whose results are not latched yet.
#[derive(Debug, Default)]
pub(super) struct Overlaps {
    state: Mutex<State>,
    ended_for_threads: Condvar,
    ended_for_tasks: Notify,
}

#[derive(Debug, Default)]
struct State {
    next: u64,
    listed: BTreeMap<u64, Runner>,
    waiting_threads: u32,
}

/// A flush that is listed. It is dropped once its result is latched.
pub(super) struct ListedFlush<'a> {
    overlaps: &'a Overlaps,
    number: u64,
}

impl Drop for ListedFlush<'_> {
    fn drop(&mut self) {
        let mut state = locked(&self.overlaps.state);
        let runner = state.listed.remove(&self.number);
        // A notification costs a system call even if no thread waits.
        if state.waiting_threads > 0 {
            self.overlaps.ended_for_threads.notify_all();
        }
        drop(state);
        if runner == Some(Runner::BlockingThread) {
            self.overlaps.ended_for_tasks.notify_waiters();
        }
    }
}

impl Overlaps {
    pub fn begin(&self, runner: Runner) -> ListedFlush<'_> {
        let mut state = locked(&self.state);
        let number = state.next;
        state.next += 1;
        state.listed.insert(number, runner);
        ListedFlush { overlaps: self, number }
    }

    /// Blocks until all that are listed now have ended. `false`: they take too long.
    pub fn block_for_all(&self) -> bool {
        let mut state = locked(&self.state);
        let end = state.next;
        state.waiting_threads += 1;
        let has_earlier = |state: &mut State| state.listed.range(..end).next().is_some();
        let waited = self.ended_for_threads.wait_timeout_while(state, WAIT_MAX, has_earlier);
        let (mut state, wait) = waited.expect("no thread panics while it holds the list");
        state.waiting_threads -= 1;
        !wait.timed_out()
    }

    /// Waits until those have ended that are listed now, and run on blocking threads.
    pub async fn wait_for_threads(&self) {
        let end = locked(&self.state).next;
        loop {
            let ended = self.ended_for_tasks.notified();
            if locked(&self.state).listed.range(..end).all(|(_, runner)| *runner == Runner::Ring) {
                return;
            }
            ended.await;
        }
    }
}
