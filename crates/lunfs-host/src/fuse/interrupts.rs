//! Signals to programs that wait for an answer.
//!
//! The kernel tells once that a program has a signal, whichever that is, and lets it go only when
//! it has its answer. Programs do not expect that a call on a file is interrupted by a timer or by
//! the end of a child. So what is pending decides:
//!
//! ```text
//!  any signal that ends the program         the operation gives up at once
//!  INT, TERM, HUP or QUIT, with a handler   the same, once it has taken longer than PATIENCE
//!  any other                                it goes on
//! ```

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use futures_util::future::{Either, select};
use lunfs_core::Interrupt;
use rustix::io::Errno;
use tokio::sync::oneshot;

use super::device::Reply;
use super::request::Operation;
use super::server::{Answer, Server};

/// How long a program that handles signals waits before one interrupts it.
const PATIENCE: Duration = Duration::from_secs(2);
/// How often the signals of a program are looked at that had one.
const LOOK: Duration = Duration::from_millis(100);

/// Requests under way, by the kernel's names for them: whom to tell of a signal.
#[derive(Default)]
pub struct Interrupts(RefCell<BTreeMap<u64, oneshot::Sender<()>>>);

impl Interrupts {
    /// The program that waits for this request has a signal.
    pub fn tell(&self, unique: u64) {
        if let Some(waiting) = self.0.borrow_mut().remove(&unique) {
            // It may be being answered just now.
            let _ = waiting.send(());
        }
    }
}

/// Who waits for the answer to a request.
#[derive(Clone, Copy)]
pub struct Waiting {
    /// The kernel's name for it.
    pub unique: u64,
    /// The thread; 0: it cannot be seen from here.
    pub thread: u32,
}

impl Server {
    /// Answers a request when `work` is done, or when its program is to wait no longer.
    pub async fn answer(
        &self,
        who: Waiting,
        effect: Effect,
        work: impl Future<Output = Answer<Vec<u8>>>,
        reply: Reply,
    ) {
        let interrupt = Rc::new(Interrupt::default());
        let (told, is_told) = oneshot::channel();
        self.interrupts.0.borrow_mut().insert(who.unique, told);
        let work = async {
            if effect == Effect::Changes && self.volume.is_lease_expired() {
                // Nothing has begun yet.
                self.volume.ready(&interrupt).await.map_err(|e| super::translate::errno(&e))?;
            }
            work.await
        };
        let mut work = pin!(self.volume.interruptible(&interrupt, work));
        let done = match select(&mut work, pin!(until_given_up(who.thread, is_told))).await {
            Either::Left((done, _)) => Some(done),
            Either::Right(_) => None,
        };
        self.interrupts.0.borrow_mut().remove(&who.unique);
        if let Some(done) = done {
            return reply.give(done);
        }
        interrupt.raise();
        if matches!(effect, Effect::Changes | Effect::Handles) {
            // What it does must not come later than its answer.
            return reply.give(work.await);
        }
        reply.give(Err(Errno::INTR));
        // Not dropped: it may be recovering a host.
        let late = work.await;
        if let (Effect::Names, Ok(entry)) = (effect, late) {
            // The kernel does not know that it has this number, which comes first.
            let node = entry.first_chunk().map_or(0, |node| u64::from_le_bytes(*node));
            self.forget(node, 1);
        }
    }
}

/// What an operation leaves behind.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Effect {
    /// Nothing.
    None,
    /// Nothing on the volume, but the kernel remembers a number.
    Names,
    /// What this host knows of its open files, which needs no lease.
    Handles,
    /// It changes something on the volume.
    Changes,
}

impl Effect {
    pub fn of(operation: &Operation) -> Effect {
        match operation {
            Operation::Lookup { .. } => Effect::Names,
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

/// Ends when the program has a signal that asks for its end.
async fn until_given_up(thread: u32, is_told: oneshot::Receiver<()>) {
    let began = tokio::time::Instant::now();
    if is_told.await.is_err() {
        // Nobody will tell: the request is answered.
        return std::future::pending().await;
    }
    while !gives_up(pending(thread), began.elapsed()) {
        tokio::time::sleep(LOOK).await;
    }
}

/// The signals that wait for a thread, as bits; `None`: they cannot be seen.
fn pending(thread: u32) -> Option<u64> {
    let status = std::fs::read_to_string(format!("/proc/{thread}/status")).ok()?;
    let bits = |name: &str| {
        let line = status.lines().find_map(|line| line.strip_prefix(name))?;
        u64::from_str_radix(line.trim(), 16).ok()
    };
    Some(bits("SigPnd:")? | bits("ShdPnd:")?)
}

fn gives_up(pending: Option<u64>, waited: Duration) -> bool {
    let has = |signal: i32| pending.is_none_or(|bits| bits & (1 << (signal - 1)) != 0);
    // The kernel adds SIGKILL where a signal ends the program.
    let is_over = pending.is_some() && has(libc::SIGKILL);
    let asks = [libc::SIGINT, libc::SIGTERM, libc::SIGHUP, libc::SIGQUIT];
    is_over || waited >= PATIENCE && asks.into_iter().any(has)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_signals_that_ask_for_an_end_interrupt_a_program() {
        let bit = |signal: i32| Some(1 << (signal - 1));
        let (soon, late) = (Duration::ZERO, PATIENCE);
        assert!(gives_up(bit(libc::SIGKILL), soon));
        assert!(!gives_up(bit(libc::SIGINT), soon) && gives_up(bit(libc::SIGINT), late));
        assert!(!gives_up(bit(libc::SIGALRM), late) && !gives_up(bit(libc::SIGCHLD), late));
        assert!(!gives_up(None, soon) && gives_up(None, late), "a program of another namespace");
        assert!(pending(std::process::id()).is_some());
    }
}
