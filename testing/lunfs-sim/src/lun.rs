//! The simulated LUN that all hosts share.
//!
//! A request is planned at submission: when each block is accessed, when it becomes durable, and
//! when and how it completes. Steps of different requests interleave, so reads see partial writes
//! and writes overtake each other.
//!
//! Invariants:
//! - `until` is compared with the host's clock only at submission (R1). A host may be paused
//!   between that check and the device; the request is then *held* until the pause ends.
//! - A compare-and-write is atomic. A plain write in its place is not repeated.
//! - A flush covers only the writes that completed before it was submitted.
//! - A request outlives its process by at most the drain time, and lands fully, partly or not.
//!   On an [`mod@array`] it takes its course.

pub mod array;
mod bad_blocks;
mod corruption;
mod degraded;
mod dispatch;
pub mod faults;
mod handle;
mod losses;
pub mod medium;
pub mod observer;
mod op;
mod plan;
mod reads;
mod reply;
mod units;

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::slice::from_ref;

use lunfs_core::env::{Compared, Instant, IoError};
use lunfs_format::SECTOR;

use crate::executor::{Due, Executor, Owner};
use crate::rng::SeededRng;
use crate::trace::{Event, Trace};
use array::Array;
use bad_blocks::BadBlocks;
use faults::{Latency, MILLISECOND, Rates, Request};
use medium::{InitialContents, Medium};
use observer::{Landing, Observer, Submission};
use op::{Command, Completion, Op, Outcome};
use plan::{RequestStep, Units, Verdict};
use reads::Reads;
use reply::{Wait, reply};

pub use degraded::DegradedPath;
pub use handle::HostLun;

/// Longest time for which requests of a dead process usually still land.
pub const DRAIN_MAX: u64 = 300 * MILLISECOND;

type Trigger = (u32, Option<Request>, Box<dyn FnOnce()>);

struct Inner {
    medium: Medium,
    ops: BTreeMap<u64, Op>,
    reads: Reads,
    next_op: u64,
    rates: Rates,
    latency: Latency,
    stalled_until: BTreeMap<Owner, u64>,
    triggers: BTreeMap<Owner, Trigger>,
    bad_blocks: Option<BadBlocks>,
    degraded: Option<DegradedPath>,
    /// Incremented at every submission and completion.
    order: u64,
}

impl Inner {
    fn next_order(&mut self) -> u64 {
        self.order += 1;
        self.order
    }

    /// The end of the stalls that affect `owner`.
    fn stall_end(&self, owner: Owner) -> u64 {
        let stall = |owner| self.stalled_until.get(&owner).copied().unwrap_or(0);
        stall(owner).max(stall(Owner::WORLD))
    }

    /// Buffers all reads in flight before the whole medium changes.
    fn buffer_reads(&mut self) {
        self.reads.keep(&self.medium, &mut self.ops, &(0..u64::MAX));
    }
}

/// The shared LUN.
pub struct SharedLun {
    executor: Rc<Executor>,
    trace: Rc<Trace>,
    rng: SeededRng,
    unit: u64,
    size: Cell<u64>,
    /// It takes space back.
    pub is_thin: Cell<bool>,
    observer: RefCell<Option<Rc<dyn Observer>>>,
    inner: RefCell<Inner>,
    array: RefCell<Option<Array>>,
    /// Requests that were submitted so far.
    requests: Cell<u64>,
    /// Reads that returned corrupted metadata.
    corrupted_reads: Cell<u64>,
    /// Compare-and-writes whose flush failed.
    unflushed: Cell<u64>,
    /// A compare-and-write locks the neighbouring sectors too.
    shares_units: Cell<bool>,
    /// No write starts before this time.
    writes_stalled_until: Cell<u64>,
    /// Longest time for which requests of a dead process still land.
    pub drain_max: Cell<u64>,
    /// Units with the processes that have locked them.
    unit_locks: RefCell<Vec<(u64, Owner)>>,
}

/// The properties of a LUN.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LunModel {
    /// Logical block: 512 or 4096.
    pub unit: u32,
    /// Size in bytes.
    pub size: u64,
    /// There is no volatile cache: a completed write is durable, and a flush is a no-op.
    pub writes_through: bool,
    /// The contents of unwritten blocks.
    pub before: InitialContents,
    /// How long requests take.
    pub latency: Latency,
}

impl SharedLun {
    /// A LUN without faults.
    pub fn new(
        executor: &Rc<Executor>,
        trace: &Rc<Trace>,
        rng: SeededRng,
        model: LunModel,
    ) -> Rc<SharedLun> {
        Rc::new(SharedLun {
            executor: Rc::clone(executor),
            trace: Rc::clone(trace),
            rng,
            unit: u64::from(model.unit),
            size: Cell::new(model.size),
            is_thin: Cell::new(false),
            observer: RefCell::new(None),
            inner: RefCell::new(Inner {
                medium: Medium::new(model.unit as usize, model.before, model.writes_through),
                ops: BTreeMap::new(),
                reads: Reads::default(),
                next_op: 0,
                rates: Rates::NONE,
                latency: model.latency,
                stalled_until: BTreeMap::new(),
                triggers: BTreeMap::new(),
                bad_blocks: None,
                degraded: None,
                order: 0,
            }),
            array: RefCell::new(None),
            requests: Cell::new(0),
            corrupted_reads: Cell::new(0),
            unflushed: Cell::new(0),
            shares_units: Cell::new(false),
            writes_stalled_until: Cell::new(0),
            drain_max: Cell::new(DRAIN_MAX),
            unit_locks: RefCell::default(),
        })
    }

    /// Sets the observer of submissions, landings and completions.
    pub fn set_observer(&self, observer: Rc<dyn Observer>) {
        *self.observer.borrow_mut() = Some(observer);
    }

    /// Size in bytes.
    pub fn size(&self) -> u64 {
        self.size.get()
    }

    /// Makes the LUN larger. Each host notices that by itself.
    pub fn extend(&self, bytes: u64) {
        self.size.set(self.size() + bytes);
    }

    /// Logical block in bytes.
    pub fn unit(&self) -> u64 {
        self.unit
    }

    /// Requests submitted so far.
    pub fn requests(&self) -> u64 {
        self.requests.get()
    }

    /// Number of reads that returned corrupted metadata.
    pub fn corrupted_reads(&self) -> u64 {
        self.corrupted_reads.get()
    }

    /// Compare-and-writes whose flush failed, so far.
    pub fn unflushed(&self) -> u64 {
        self.unflushed.get()
    }

    /// Sets the fault rates.
    pub fn set_rates(&self, rates: Rates) {
        let mut inner = self.inner.borrow_mut();
        inner.rates = rates;
        if rates == Rates::NONE {
            inner.bad_blocks = None;
            inner.degraded = None;
        }
    }

    /// Makes the blocks of `owner`'s `countdown`-th next plain write unwritable for all hosts,
    /// until faults are switched off.
    pub fn inject_bad_blocks(&self, owner: Owner, countdown: u32) {
        let mut inner = self.inner.borrow_mut();
        if inner.rates != Rates::NONE && !matches!(inner.bad_blocks, Some(BadBlocks::Blocks(_))) {
            inner.bad_blocks = Some(BadBlocks::Next { owner, countdown });
        }
    }

    /// The current fault rates.
    pub fn rates(&self) -> Rates {
        self.inner.borrow().rates
    }

    /// Delays new requests of `owner` until `until`. [`Owner::WORLD`] stalls all processes.
    pub fn stall(&self, owner: Owner, until: u64) {
        self.inner.borrow_mut().stalled_until.insert(owner, until);
    }

    /// Calls `action` when `owner` submits its `countdown`-th next request of kind `request`
    /// (`None`: any write). If the action pauses the process, the request is held between the lease
    /// check and the device.
    pub fn arm(
        &self,
        owner: Owner,
        countdown: u32,
        request: Option<Request>,
        action: impl FnOnce() + 'static,
    ) {
        self.inner.borrow_mut().triggers.insert(owner, (countdown, request, Box::new(action)));
    }

    /// Cancels all triggers.
    pub fn disarm(&self) {
        self.inner.borrow_mut().triggers.clear();
        if self.is_array() {
            self.disarm_commands();
        }
    }

    fn trace(&self, owner: Owner, what: &'static str, at: u64, len: u64, outcome: &'static str) {
        let time = self.executor.now();
        self.trace.event(Event { time, owner, what, at, len, outcome });
    }

    /// Accepts a request that has passed the lease check.
    pub(crate) fn submit(
        self: &Rc<Self>,
        owner: Owner,
        command: Command,
        host_now: Instant,
    ) -> Wait<Completion> {
        let (sender, receiver) = reply();
        self.requests.set(self.requests.get() + 1);
        let (request, at, len) = (command.request, command.at, command.len);
        if let Some(fault) = self.validate(&command) {
            self.trace(owner, request.name(), at, len, "beyond the device");
            sender.send(Err(IoError::Failed(fault)));
            return receiver;
        }
        self.trace(owner, request.name(), at, len, if command.fua { "fua" } else { "" });
        if request.changes() {
            self.trace.bytes(&command.data);
        }
        let observer = self.observer.borrow().clone();
        if let Some(observer) = observer {
            let number = self.inner.borrow().next_op;
            let replaced = command.path.map(|_| self.peek(at, index(len)));
            observer.submitted(&Submission {
                is_plain_sector: command.path.is_some(),
                number,
                fua: command.fua,
                is_scsi: command.is_scsi,
                time: self.executor.now(),
                owner,
                request,
                at,
                len,
                data: &command.data,
                expect: command.expect.as_deref().or(replaced.as_deref()),
                until: command.until,
                host_now,
            });
        }
        let number = {
            let mut inner = self.inner.borrow_mut();
            let number = inner.next_op;
            inner.next_op += 1;
            let submitted_at = inner.next_order();
            inner.ops.insert(
                number,
                Op {
                    owner,
                    command,
                    unit: at / self.unit,
                    count: u32::try_from(len / self.unit).unwrap_or(u32::MAX),
                    reply: Some(sender),
                    completed_at: Rc::new(Cell::new(u64::MAX)),
                    submitted_at,
                    began: self.executor.now(),
                    nexus: None,
                    touched: Vec::new(),
                    buffer: None,
                    compared: None,
                    is_unflushed: false,
                    epoch: 0,
                    steps: Vec::new(),
                    held: true,
                },
            );
            number
        };
        if request.changes() {
            self.pull_trigger(owner, request);
        }
        if !self.executor.is_paused(owner) {
            self.dispatch(number);
        }
        receiver
    }

    fn validate(&self, command: &Command) -> Option<String> {
        let (at, len) = (command.at, command.len);
        assert!(
            at % self.unit == 0 && len % self.unit == 0,
            "{} of {len} bytes at {at:#x}: not in logical blocks of {} bytes",
            command.request.name(),
            self.unit
        );
        let single = command.request == Request::Compare;
        assert!(!single || len == self.unit, "compare-and-write of {len} bytes at {at:#x}");
        let beyond = at.checked_add(len).is_none_or(|end| end > self.size());
        beyond.then(|| format!("{at:#x} + {len:#x} is beyond the device"))
    }

    fn pull_trigger(&self, owner: Owner, request: Request) {
        let due = {
            let mut inner = self.inner.borrow_mut();
            match inner.triggers.get_mut(&owner) {
                Some((countdown, command, _))
                    if command.is_none_or(|command| command == request) =>
                {
                    *countdown = countdown.saturating_sub(1);
                    let is_due = *countdown == 0;
                    is_due.then(|| inner.triggers.remove(&owner)).flatten()
                }
                _ => None,
            }
        };
        if let Some((_, _, action)) = due {
            action();
        }
    }

    /// Schedules the next step of a request, if any.
    fn schedule(self: &Rc<Self>, number: u64, epoch: u32) {
        let next = {
            let inner = self.inner.borrow();
            inner.ops.get(&number).and_then(|op| op.steps.last()).map(|&(at, _)| at)
        };
        if let Some(at) = next {
            self.executor.due(at, Rc::clone(self) as Rc<dyn Due>, (number, epoch));
        }
    }

    fn next_step(&self, number: u64, epoch: u32) -> Option<RequestStep> {
        let mut inner = self.inner.borrow_mut();
        let op = inner.ops.get_mut(&number).filter(|op| op.epoch == epoch)?;
        op.steps.pop().map(|(_, step)| step)
    }

    /// Removes a request that has no further steps.
    fn end(&self, number: u64) {
        let mut inner = self.inner.borrow_mut();
        if inner.ops.get(&number).is_some_and(|op| op.steps.is_empty()) {
            let order = inner.next_order();
            if let Some(op) = inner.ops.remove(&number)
                && !op.is_unflushed
            {
                // The device has finished the request, reported or not, so the next flush covers
                // it.
                op.completed_at.set(op.completed_at.get().min(order));
            }
        }
    }

    fn touch(&self, number: u64, units: Units) {
        let mut inner = self.inner.borrow_mut();
        let Inner { medium, ops, reads, .. } = &mut *inner;
        let Some(op) = ops.get_mut(&number) else { return };
        if op.command.request == Request::Read {
            reads.fetch(medium, number, op, &units);
            return;
        }
        let blocks = op.blocks();
        reads.keep(medium, ops, &blocks);
        let Some(op) = ops.get_mut(&number) else { return };
        let all = 0..op.count;
        let runs = if let Units::Some(runs) = &units { &runs[..] } else { from_ref(&all) };
        let size = index(self.unit);
        let mut landed = Vec::new();
        for unit in runs.iter().cloned().flatten() {
            let (address, from) = (op.unit + u64::from(unit), unit as usize * size);
            let current = medium.unit(address);
            let mut before = None;
            if let Some(expect) = &op.command.expect {
                let equal = current == &expect[..];
                op.compared = Some(if equal { Compared::Written } else { Compared::Miscompare });
                // Replacing a block with itself is not a change.
                if !equal || current == &op.command.data[from..from + size] {
                    continue;
                }
                before = Some(current.to_vec());
            } else if op.command.path.is_some() {
                op.compared = Some(Compared::Written);
                before = Some(current.to_vec());
            } else if op.command.data[from..].starts_with(b"LNFS") {
                before = Some(current[..SECTOR].to_vec());
            }
            medium.land(address, &op.command.data, from, &op.completed_at);
            landed.push((address * self.unit, from, before));
        }
        op.touched.push(units);
        let (owner, request, data) = (op.owner, op.command.request, op.data());
        drop(inner);
        let Some(&(at, _, _)) = landed.first() else { return };
        self.trace(owner, "lands", at, landed.len() as u64 * self.unit, request.name());
        let Some(observer) = self.observer.borrow().clone() else { return };
        let time = self.executor.now();
        let landings: Vec<Landing<'_>> = landed
            .iter()
            .map(|(at, from, before)| {
                let (before, after) = (before.as_deref(), &data[*from..from + size]);
                Landing { time, owner, request, at: *at, before, after }
            })
            .collect();
        observer.landed(&landings);
    }

    fn harden(&self, number: u64) {
        let mut inner = self.inner.borrow_mut();
        let Inner { medium, ops, .. } = &mut *inner;
        let Some(op) = ops.get(&number) else { return };
        for unit in 0..op.command.len / self.unit {
            medium.harden(op.unit + unit, &op.completed_at);
        }
    }

    fn complete(&self, number: u64, verdict: Verdict) {
        let mut inner = self.inner.borrow_mut();
        let order = inner.next_order();
        let Inner { medium, ops, reads, rates, .. } = &mut *inner;
        let Some(op) = ops.get_mut(&number) else { return };
        let doubt = |why: &str| Err(IoError::InDoubt(why.to_owned()));
        let (completion, status) = match verdict {
            Verdict::InDoubt => (doubt("the simulated device timed out"), "in doubt"),
            Verdict::Failed => {
                (Err(IoError::Failed("the simulated device refused".to_owned())), "failed")
            }
            Verdict::Refused => {
                (Err(IoError::Refused("the simulated path has no key".to_owned())), "refused")
            }
            Verdict::PoolFull => {
                (Err(IoError::PoolFull("the simulated pool".to_owned())), "pool full")
            }
            Verdict::Unflushed if op.compared == Some(Compared::Written) => {
                op.is_unflushed = true;
                self.unflushed.set(self.unflushed.get() + 1);
                let why = "the simulated device could not flush".to_owned();
                (Err(IoError::Unflushed(why)), "unflushed")
            }
            Verdict::Actual | Verdict::Unflushed => match op.command.request {
                Request::Read => {
                    let mut data = reads.end(medium, number, op);
                    let is_corrupt = self.rng.hits(rates.read_corrupted)
                        && corruption::corrupt(
                            &mut data,
                            op.command.at,
                            medium,
                            self.size(),
                            &self.rng,
                        );
                    self.corrupted_reads.set(self.corrupted_reads.get() + u64::from(is_corrupt));
                    (Ok(Outcome::Data(data)), if is_corrupt { "corrupted" } else { "read" })
                }
                Request::Write | Request::Unmap => (Ok(Outcome::Done), "done"),
                Request::Flush => {
                    medium.flush(op.submitted_at);
                    (Ok(Outcome::Done), "flushed")
                }
                Request::Compare => match op.compared {
                    Some(Compared::Written) => {
                        (Ok(Outcome::Compared(Compared::Written)), "written")
                    }
                    Some(Compared::Miscompare) => {
                        (Ok(Outcome::Compared(Compared::Miscompare)), "miscompare")
                    }
                    None => (doubt("never compared"), "in doubt"),
                },
            },
        };
        self.note_completion(op, verdict);
        if completion.is_ok() {
            op.completed_at.set(order);
        }
        let (owner, at, len) = (op.owner, op.command.at, op.command.len);
        let (reply, request) = (op.reply.take(), op.command.request);
        drop(inner);
        self.trace(owner, "completes", at, len, status);
        match (&completion, self.observer.borrow().as_ref()) {
            (Ok(_), Some(observer)) => observer.completed(owner, number, request),
            (Err(IoError::Refused(_) | IoError::PoolFull(_)), Some(observer)) => {
                observer.refused(owner, number);
            }
            _ => {}
        }
        if let Some(reply) = reply {
            reply.send(completion);
        }
    }

    /// Draws the contents of an unmapped range.
    pub(crate) fn after_unmap(&self, at: u64, len: u64) -> Vec<u8> {
        match self.rng.below(3) {
            0 => vec![0; index(len)],
            1 => self.peek(at, index(len)),
            _ => vec![0xDE; index(len)],
        }
    }

    /// Reads immediately, bypassing all queues. For checkers.
    pub fn peek(&self, at: u64, len: usize) -> Vec<u8> {
        self.inner.borrow().medium.range(at, len)
    }

    /// Inspects one logical block immediately, bypassing all queues.
    pub(crate) fn inspect<T>(&self, at: u64, see: impl FnOnce(&[u8]) -> T) -> T {
        see(self.inner.borrow().medium.unit(at / self.unit))
    }
}

impl Due for SharedLun {
    fn due(self: Rc<Self>, token: (u64, u32)) {
        let (number, epoch) = token;
        let Some(step) = self.next_step(number, epoch) else { return };
        match step {
            RequestStep::Arrive => self.arrive(number),
            RequestStep::Touch(units) => self.touch(number, units),
            RequestStep::Harden => self.harden(number),
            RequestStep::Complete(verdict) => self.complete(number, verdict),
            RequestStep::Gone => {}
        }
        self.end(number);
        self.schedule(number, epoch);
    }
}

pub(crate) fn index(value: u64) -> usize {
    usize::try_from(value).unwrap_or(usize::MAX)
}

#[cfg(test)]
mod tests;
