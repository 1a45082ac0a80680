//! FUSE_INTERRUPT: signals to processes that wait for a reply.
//!
//! The kernel sends one interrupt for any signal, and the process stays blocked until we reply.
//! Applications do not expect EINTR from file I/O because of a timer or SIGCHLD, so the pending
//! signals decide:
//!
//! ```text
//!  any fatal signal                         abort the operation at once
//!  INT, TERM, HUP or QUIT, with a handler   abort it once it has run for GRACE_PERIOD
//!  any other                                continue
//! ```

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use lunfs_core::LockWaiter;
use tokio::sync::oneshot;

use crate::fuse_wire::request::Operation;

/// How long an operation runs before a handled signal may interrupt it.
const GRACE_PERIOD: Duration = Duration::from_secs(2);
/// Interval for polling the pending signals after an interrupt.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The interrupt channels of in-flight requests, by request id.
#[derive(Default)]
pub struct Interrupts(RefCell<BTreeMap<u64, oneshot::Sender<()>>>);

impl Interrupts {
    /// Opens the channel of a request that begins.
    pub fn register(&self, unique: u64) -> oneshot::Receiver<()> {
        let (sender, signalled) = oneshot::channel();
        self.0.borrow_mut().insert(unique, sender);
        signalled
    }

    /// Closes the channel of a request.
    pub fn unregister(&self, unique: u64) {
        self.0.borrow_mut().remove(&unique);
    }

    /// Reports that the caller of this request has received a signal.
    pub fn notify(&self, unique: u64) {
        if let Some(waiting) = self.0.borrow_mut().remove(&unique) {
            // The request may be completing concurrently.
            let _ = waiting.send(());
        }
    }
}

/// A lock request that a signal may cancel.
pub struct PendingLock {
    pub waiter: Rc<LockWaiter>,
    pub cancel: oneshot::Sender<()>,
}

/// The caller of a request.
#[derive(Clone, Copy)]
pub struct Caller {
    /// The request id.
    pub unique: u64,
    /// The thread id; 0 if it is outside our pid namespace.
    pub thread: u32,
}

/// The side effects of an operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Effect {
    /// No side effect.
    None,
    /// It raises the lookup counts of nodes.
    LookupCount,
    /// It changes the local open-file state, which needs no lease.
    Handles,
    /// It modifies the volume.
    Changes,
}

impl Effect {
    pub fn of(operation: &Operation) -> Effect {
        match operation {
            Operation::Lookup { .. } | Operation::Readdir { is_plus: true, .. } => {
                Effect::LookupCount
            }
            Operation::Getattr { .. }
            | Operation::Readlink
            | Operation::Getxattr { .. }
            | Operation::Listxattr { .. }
            | Operation::Statfs
            | Operation::Read { .. }
            | Operation::Readdir { .. }
            | Operation::Lseek { .. }
            | Operation::Getlk(_) => Effect::None,
            Operation::Open { .. }
            | Operation::Opendir
            | Operation::Flush { .. }
            | Operation::Release { .. } => Effect::Handles,
            _ => Effect::Changes,
        }
    }
}

/// Resolves when a pending signal should abort the request.
pub async fn until_aborted(thread: u32, signalled: oneshot::Receiver<()>) {
    let started = tokio::time::Instant::now();
    if signalled.await.is_err() {
        // The request has completed.
        return std::future::pending().await;
    }
    while !should_abort(pending(thread), started.elapsed()) {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// The mask of a thread's pending signals; `None` if it cannot be read.
fn pending(thread: u32) -> Option<u64> {
    let status = std::fs::read_to_string(format!("/proc/{thread}/status")).ok()?;
    let bits = |name: &str| {
        let line = status.lines().find_map(|line| line.strip_prefix(name))?;
        u64::from_str_radix(line.trim(), 16).ok()
    };
    Some(bits("SigPnd:")? | bits("ShdPnd:")?)
}

fn should_abort(pending: Option<u64>, waited: Duration) -> bool {
    let has = |signal: i32| pending.is_none_or(|bits| bits & (1 << (signal - 1)) != 0);
    // The kernel adds SIGKILL for any fatal signal.
    let is_fatal = pending.is_some() && has(libc::SIGKILL);
    let terminating = [libc::SIGINT, libc::SIGTERM, libc::SIGHUP, libc::SIGQUIT];
    is_fatal || waited >= GRACE_PERIOD && terminating.into_iter().any(has)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_terminating_signals_abort_a_request() {
        let bit = |signal: i32| Some(1 << (signal - 1));
        let (soon, late) = (Duration::ZERO, GRACE_PERIOD);
        assert!(should_abort(bit(libc::SIGKILL), soon));
        assert!(!should_abort(bit(libc::SIGINT), soon) && should_abort(bit(libc::SIGINT), late));
        assert!(!should_abort(bit(libc::SIGALRM), late) && !should_abort(bit(libc::SIGCHLD), late));
        assert!(!should_abort(None, soon) && should_abort(None, late), "another pid namespace");
        assert!(pending(std::process::id()).is_some());
    }
}
