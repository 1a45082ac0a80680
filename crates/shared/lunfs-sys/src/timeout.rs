//! Bounds the wait for a call that may block in the kernel.

use std::sync::mpsc::channel;
use std::time::Duration;

/// Runs `job` with a timeout. If a LUN hangs, the thread stays blocked until the process exits.
pub fn with_timeout<T: Send + 'static>(
    limit: Duration,
    job: impl FnOnce() -> Option<T> + Send + 'static,
) -> Option<T> {
    let (sender, receiver) = channel();
    std::thread::spawn(move || sender.send(job()));
    receiver.recv_timeout(limit).ok()?
}
