//! The interface of the logical unit: commands from any thread, task management, faults, the log.
//!
//! One lock covers the task set and the device server. A command that waits does so on its caller's
//! thread and without the lock, so it delays no other command.

mod administration;
mod faults;
mod log;
mod serializer;
mod task_set;

use std::io;
use std::path::Path;
use std::sync::{Arc, Condvar, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};

use crate::Config;
use crate::scsi::{Command, Completion, Nexus, Operation, Sense};
use crate::server::{DeviceServer, Pool, PoolUsage, Registration, Reservation, Statistics};
pub use faults::{Fault, Rule};
use log::Log;
pub use log::Record;
pub(crate) use task_set::TaskId;
use task_set::TaskSet;

const POISONED: &str = "a thread panicked inside the logical unit";

/// Why a command has no completion.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Lost {
    /// [`Fault::LoseAnswer`].
    Answer,
    /// [`Fault::DropConnection`].
    Connection,
    /// The command was aborted without status and has not executed.
    Aborted,
}

/// A snapshot of the logical unit. The generation, APTPL and the reservation of a second gateway
/// are not in it.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct State {
    /// PRgeneration.
    pub generation: u32,
    /// Whether persist through power loss is activated.
    pub aptpl: bool,
    /// The registrations, oldest first. Those of a second gateway follow.
    pub registrations: Vec<Registration>,
    /// The reservation.
    pub reservation: Option<Reservation>,
    /// The fault rules that are not used up.
    pub rules: Vec<Rule>,
    /// The number of commands that wait to be released.
    pub held: usize,
    /// The number of blocks that a power loss would lose.
    pub dirty_blocks: usize,
    /// The sequence number that the next log record will have.
    pub next_sequence: u64,
    /// Whether a failover still lasts for any initiator.
    pub failing_over: bool,
    /// The pool of a thin unit.
    pub pool: Option<PoolUsage>,
    /// The counters.
    pub statistics: Statistics,
}

/// A logical unit. Clones refer to the same unit.
///
/// Opening it is a power on: the first command of every nexus gets the unit attention 29h/00h.
#[derive(Clone)]
pub struct Unit {
    shared: Arc<Shared>,
}

struct Shared {
    tasks: Mutex<TaskSet>,
    /// Signalled when a command starts to wait, is released, is aborted or finishes.
    changed: Condvar,
}

impl Unit {
    /// Creates or replaces `image` with `bytes` of zeros and no reservations, and opens it.
    pub fn create(image: &Path, bytes: u64, config: Config) -> io::Result<Self> {
        config.check()?;
        DeviceServer::create_image(image, bytes)?;
        Self::open(image, config)
    }

    /// Opens an existing image. Reservations that persist are kept in `IMAGE.reservations`.
    pub fn open(image: &Path, config: Config) -> io::Result<Self> {
        let log = Log::open(config.log_file.as_deref())?;
        let server = DeviceServer::open(image, config, Instant::now())?;
        let tasks = Mutex::new(TaskSet::new(server, log));
        Ok(Self { shared: Arc::new(Shared { tasks, changed: Condvar::new() }) })
    }

    /// Runs a command to its end. Blocks while a fault delays or holds it.
    pub fn execute(&self, nexus: &Nexus, cdb: &[u8], data_out: &[u8]) -> Result<Completion, Lost> {
        let result = self.submit(nexus, cdb).run(data_out);
        if result == Err(Lost::Connection) {
            self.lose_nexus(nexus);
        }
        result
    }

    /// Enters a command into the task set, where it passes or fails the reservation check. Never
    /// blocks. Until [`Task::run`] the command is delayed inside the array.
    pub fn submit(&self, nexus: &Nexus, cdb: &[u8]) -> Task {
        let mut tasks = self.lock();
        let id = tasks.enter(nexus, Command::decode(cdb));
        Task { unit: self.clone(), id, is_refused: tasks.entries[&id].is_refused() }
    }

    /// I_T nexus loss: aborts the commands of `nexus` and establishes the unit attention 29h/07h.
    /// Its registration stays.
    pub fn lose_nexus(&self, nexus: &Nexus) {
        self.change(|tasks| {
            tasks.abort_silently(|entry| entry.nexus == *nexus);
            tasks.server.attentions.establish(nexus, Sense::NEXUS_LOSS);
        });
    }

    /// ABORT TASK SET: aborts the commands of `nexus`.
    pub fn abort_task_set(&self, nexus: &Nexus) {
        self.change(|tasks| tasks.abort_silently(|entry| entry.nexus == *nexus));
    }

    /// LOGICAL UNIT RESET: aborts all commands and establishes the unit attention 29h/03h.
    /// Registrations, the reservation and the write cache stay.
    pub fn reset(&self, sender: &Nexus) {
        self.change(|tasks| {
            tasks.abort_silently(|entry| entry.nexus == *sender);
            tasks.abort_for(sender, |_| true);
            tasks.server.attentions.establish_for_all(Sense::BUS_DEVICE_RESET);
        });
    }

    /// Loses power and starts again: all commands, the write cache and reservations that do not
    /// persist are gone, and PRgeneration is zero. Fault rules and the log stay.
    pub fn power_loss(&self) -> io::Result<()> {
        self.change(|tasks| {
            tasks.lose_all();
            tasks.deadlocked.clear();
            tasks.server.power_on()
        })
    }

    /// Drops all registrations and the reservation without any unit attention.
    pub fn forget_reservations(&self) -> io::Result<()> {
        self.lock().server.forget_reservations()
    }

    /// Adds a fault rule behind the existing ones.
    pub fn inject(&self, rule: Rule) {
        self.lock().rules.push(rule);
    }

    /// Removes all fault rules. Commands that are held stay held.
    pub fn clear_faults(&self) {
        self.lock().rules.clear();
    }

    /// Waits until at least `count` commands are held with all their data. False after `timeout`.
    pub fn wait_for_held(&self, count: usize, timeout: Duration) -> bool {
        let too_few = |tasks: &mut TaskSet| {
            tasks.select(|entry| entry.is_held && entry.is_running).len() < count
        };
        let waited = self.shared.changed.wait_timeout_while(self.lock(), timeout, too_few);
        !waited.expect(POISONED).1.timed_out()
    }

    /// Releases the held commands in the order of arrival and returns their number. Those that
    /// have their data are finished and logged on return.
    pub fn release_held(&self) -> usize {
        let mut tasks = self.lock();
        let held = tasks.select(|entry| entry.is_held);
        for id in &held {
            tasks.entries.entry(*id).and_modify(|entry| entry.is_held = false);
            self.shared.changed.notify_all();
            let is_running = |tasks: &mut TaskSet| {
                tasks.entries.get(id).is_some_and(|entry| entry.is_running)
                    && tasks.obstacle(*id).is_none()
            };
            tasks = self.shared.changed.wait_while(tasks, is_running).expect(POISONED);
        }
        held.len()
    }

    /// The reservations, faults and counters at this moment.
    pub fn state(&self) -> State {
        let tasks = self.lock();
        let [first, second] =
            tasks.server.tables.each_ref().map(|table| table.reservations.clone());
        State {
            generation: first.generation,
            aptpl: first.aptpl,
            registrations: [first.registrations, second.registrations].concat(),
            reservation: first.reservation,
            rules: tasks.rules.clone(),
            held: tasks.select(|entry| entry.is_held).len(),
            dirty_blocks: tasks.server.medium.dirty_blocks(),
            next_sequence: tasks.log.next_sequence(),
            failing_over: tasks.server.controllers.is_failing_over(),
            pool: tasks.server.pool.as_ref().map(Pool::usage),
            statistics: tasks.server.statistics,
        }
    }

    /// The log from `sequence` on. Only the newest 200,000 records are in memory; the log file has
    /// all of them.
    pub fn log_since(&self, sequence: u64) -> Vec<Record> {
        self.lock().log.since(sequence)
    }

    /// The logical block length in bytes.
    pub fn block_size(&self) -> u32 {
        self.lock().server.config.block_size
    }

    /// ABORT TASK. On return the command has finished, is in the store, or will never execute.
    pub(crate) fn abort_task(&self, id: TaskId) {
        self.change(|tasks| tasks.abort(id, false));
    }

    pub(crate) fn execute_for_absent_unit(&self, nexus: &Nexus, cdb: &[u8]) -> Completion {
        self.lock().server.execute_for_absent_unit(nexus, &Command::decode(cdb))
    }

    fn change<T>(&self, change: impl FnOnce(&mut TaskSet) -> T) -> T {
        let result = change(&mut self.lock());
        self.shared.changed.notify_all();
        result
    }

    fn lock(&self) -> MutexGuard<'_, TaskSet> {
        let mut tasks = self.shared.tasks.lock().expect(POISONED);
        tasks.advance(Instant::now());
        tasks
    }
}

/// A command in the task set that has not executed yet. Dropping it aborts it.
pub struct Task {
    unit: Unit,
    id: TaskId,
    is_refused: bool,
}

impl Task {
    /// Whether [`Task::run`] may block.
    pub fn may_block(&self) -> bool {
        let tasks = self.unit.lock();
        // A deadlock can form, and a write enter the backing store, at any moment.
        let may_hang = tasks.server.config.scst_deadlock.is_some()
            || tasks.entries[&self.id].command.operation == Operation::PreemptAndAbort;
        may_hang || !tasks.duration(self.id).is_zero() || tasks.obstacle(self.id).is_some()
    }

    /// Waits as long as a fault or the state of the array demands, then executes the command unless
    /// it was refused or has been aborted.
    pub fn run(self, data_out: &[u8]) -> Result<Completion, Lost> {
        let changed = &self.unit.shared.changed;
        let mut tasks = self.unit.lock();
        tasks.start(self.id, data_out);
        changed.notify_all();
        let duration = tasks.duration(self.id);
        if !duration.is_zero() {
            let is_live = |tasks: &mut TaskSet| !tasks.entries[&self.id].is_aborted();
            tasks = changed.wait_timeout_while(tasks, duration, is_live).expect(POISONED).0;
            tasks.advance(Instant::now());
        }
        loop {
            while let Some(left) = tasks.obstacle(self.id) {
                tasks = changed.wait_timeout(tasks, left).expect(POISONED).0;
                tasks.advance(Instant::now());
            }
            changed.notify_all();
            if let Some(result) = tasks.finish(self.id, data_out) {
                return result;
            }
        }
    }

    pub(crate) fn id(&self) -> TaskId {
        self.id
    }

    pub(crate) fn is_refused(&self) -> bool {
        self.is_refused
    }
}

impl Drop for Task {
    fn drop(&mut self) {
        if let Ok(mut tasks) = self.unit.shared.tasks.lock() {
            tasks.abort(self.id, false);
            if tasks.entries.remove(&self.id).is_some() {
                self.unit.shared.changed.notify_all();
            }
        }
    }
}
