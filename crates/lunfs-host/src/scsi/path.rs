//! One path to the LUN: the threads that wait for its commands, its health, and its key.
//!
//! A command blocks its thread until the kernel ends it: at least 7 s after a lost answer, and on a
//! dead path until the transport gives up. So each job has a thread, each path a limited number of
//! them, and the caller a shorter timeout of its own. A path that hangs delays no other path.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use lunfs_core::env::{Instant, IoError, PathId};
use lunfs_format::ReservationKey;
use tokio::sync::Notify;

use super::command::Command;
use super::outcome::Outcome;
use super::sg::Transport;
use super::topology::PathName;
use crate::clock::boottime;

/// Attempts at a command that meets unit attentions or a busy array, and the pause between them.
pub const ATTEMPTS: u32 = 10;
pub const RETRY_PAUSE: Duration = Duration::from_millis(5);

/// A path, shared between the core's thread and those of its jobs.
pub struct Path {
    pub id: PathId,
    pub name: PathName,
    transport: Box<dyn Transport>,
    state: Mutex<State>,
    /// Signalled when a job of any path ends.
    job_ended: Arc<Notify>,
}

#[derive(Default)]
struct State {
    /// The numbers of the jobs that have not ended.
    jobs: BTreeSet<u64>,
    next_job: u64,
    last_answer: Instant,
    /// The last failure, unless the path has answered since.
    failed: Option<Instant>,
    /// It leads to the expected LUN.
    is_verified: bool,
    /// The key that it had at the last command that showed one.
    key: Option<ReservationKey>,
}

/// Counts a job until it is dropped.
struct Job(Arc<Path>, u64);

impl Drop for Job {
    fn drop(&mut self) {
        self.0.state().jobs.remove(&self.1);
        self.0.job_ended.notify_waiters();
    }
}

impl Path {
    pub fn new(
        (id, name): (PathId, PathName),
        transport: Box<dyn Transport>,
        job_ended: Arc<Notify>,
    ) -> Path {
        Path { id, name, transport, state: Mutex::default(), job_ended }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("no code panics under this lock")
    }

    pub fn key(&self) -> Option<ReservationKey> {
        self.state().key
    }

    pub fn set_key(&self, key: Option<ReservationKey>) {
        self.state().key = key;
    }

    pub fn is_verified(&self) -> bool {
        self.state().is_verified
    }

    pub fn set_verified(&self, is_verified: bool) {
        let mut state = self.state();
        (state.is_verified, state.key) = (is_verified, state.key.filter(|_| is_verified));
        state.failed = state.failed.or((!is_verified).then(boottime));
    }

    /// The number of jobs that have not ended.
    pub fn jobs(&self) -> usize {
        self.state().jobs.len()
    }

    /// Orders paths from best to worst: working ones first, then the idle, then the recently used.
    pub fn rank(&self) -> impl Ord + use<> {
        let state = self.state();
        (state.failed, state.jobs.len(), Reverse(state.last_answer))
    }

    /// Runs `job` on a thread. After `end` the result is in doubt, and the job goes on unobserved.
    pub async fn run<T: Send + 'static>(
        self: &Arc<Path>,
        end: Instant,
        job: impl FnOnce(&Path) -> Result<T, IoError> + Send + 'static,
    ) -> Result<T, IoError> {
        let running = {
            let mut state = self.state();
            let number = state.next_job;
            state.next_job += 1;
            state.jobs.insert(number);
            Job(Arc::clone(self), number)
        };
        let thread = tokio::task::spawn_blocking(move || job(&running.0));
        match tokio::time::timeout(end.since(boottime()), thread).await {
            Ok(Ok(result)) => return result,
            Ok(Err(e)) if e.is_panic() => std::panic::resume_unwind(e.into_panic()),
            Ok(Err(_)) | Err(_) => {}
        }
        self.state().failed = Some(boottime());
        Err(IoError::InDoubt(format!("{} does not answer", self.name.device)))
    }

    /// Like `run`, once all earlier jobs have ended.
    pub async fn run_after_earlier<T: Send + 'static>(
        self: &Arc<Path>,
        end: Instant,
        job: impl FnOnce(&Path) -> Result<T, IoError> + Send + 'static,
    ) -> Result<T, IoError> {
        let first_later = self.state().next_job;
        loop {
            let job_ended = self.job_ended.notified();
            if self.state().jobs.range(..first_later).next().is_none() {
                return self.run(end, job).await;
            }
            if tokio::time::timeout(end.since(boottime()), job_ended).await.is_err() {
                let why = format!("{} has not answered an earlier command", self.name.device);
                return Err(IoError::Failed(why));
            }
        }
    }

    /// Sends a command once. Blocks.
    pub fn send_once(&self, command: &Command) -> Outcome {
        let outcome = self.transport.execute(command);
        let mut state = self.state();
        match outcome {
            Outcome::Rejected(_) | Outcome::StorageError(_) | Outcome::InDoubt(_) => {
                state.failed = Some(boottime());
            }
            _ => (state.failed, state.last_answer) = (None, boottime()),
        }
        outcome
    }

    /// Sends a command, again after unit attentions and while the array is busy. Blocks.
    pub fn send(&self, command: &Command) -> Outcome {
        for _ in 1..ATTEMPTS {
            match self.send_once(command) {
                Outcome::Again(_) => std::thread::sleep(RETRY_PAUSE),
                outcome => return outcome,
            }
        }
        self.send_once(command)
    }

    /// Like `send`, for a command that is expected to succeed.
    pub fn call(&self, command: &Command) -> Result<Vec<u8>, IoError> {
        self.result(command, self.send(command))
    }

    /// The data that a command returned, or its error.
    pub fn result(&self, command: &Command, outcome: Outcome) -> Result<Vec<u8>, IoError> {
        outcome.data(&format!("{} on {}", command.name, self.name.device))
    }
}
