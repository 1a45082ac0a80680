//! Executes requests: the state that all paths to a LUN share, and one command in flight.

use std::cell::{RefCell, RefMut};
use std::collections::BTreeMap;
use std::future::{pending, poll_fn};
use std::rc::Rc;
use std::task::{Poll, Waker};
use std::time::Duration;

use lunfs_core::env::{Clock, Instant, IoError};

use super::cache::{Durability, WriteCache};
use super::{Event, Fault, Op, Request, SECTOR, Stage, Stats};
use crate::{Image, Time};

/// The byte of a sector that [`Fault::FlipBit`] changes: past the header, within the checksum.
const FLIPPED_BYTE: usize = 100;

pub struct Target {
    pub time: Time,
    pub cache: WriteCache,
    pub stats: Stats,
    pub log: Option<Vec<Event>>,
    pub last_id: u32,
    pub held: BTreeMap<u32, Request>,
    /// Tasks that wait for a change of `held`.
    pub waiters: Vec<Waker>,
    released: BTreeMap<u32, Result<(), IoError>>,
    /// Failed writes that have yet to land, with the bytes that they compare.
    late: BTreeMap<(Instant, u32), (Request, Vec<u8>)>,
    /// Requests up to this id were submitted before the last power loss.
    aborted: u32,
}

impl Target {
    pub fn new(image: Image, time: Time) -> Target {
        Target {
            time,
            cache: WriteCache::new(image),
            stats: Stats::default(),
            log: None,
            last_id: 0,
            held: BTreeMap::new(),
            waiters: Vec::new(),
            released: BTreeMap::new(),
            late: BTreeMap::new(),
            aborted: 0,
        }
    }

    /// Borrows the target after landing the late writes that are due.
    pub fn current(shared: &RefCell<Target>) -> RefMut<'_, Target> {
        let mut target = shared.borrow_mut();
        let now = target.time.now();
        while let Some(due) = target.late.first_entry().filter(|entry| entry.key().0 <= now) {
            let (write, expect) = due.remove();
            let durability = target.cached();
            target.land(&write, &expect, durability);
        }
        target
    }

    pub fn release(&mut self, id: u32, result: Result<(), IoError>) {
        assert!(self.held.remove(&id).is_some(), "request {id} is not held");
        self.released.insert(id, result);
        self.waiters.drain(..).for_each(Waker::wake);
    }

    pub fn lose_power(&mut self, survived: Image) {
        self.cache = WriteCache::new(survived);
        self.aborted = self.last_id;
        self.late.clear();
        self.held.clear();
    }

    /// The durability of a plain write that completes now.
    fn cached(&self) -> Durability {
        Durability::CompletedAt(self.last_id)
    }

    /// Returns `false` on a miscompare. `expect` is empty for a plain write.
    fn land(&mut self, write: &Request, expect: &[u8], durability: Durability) -> bool {
        let matches = self.cache.visible.read(write.at, expect.len()) == expect;
        if matches {
            self.cache.land(write, durability);
            self.record(Stage::Landed, write);
        }
        matches
    }

    fn record(&mut self, stage: Stage, request: &Request) {
        if let Some(log) = &mut self.log {
            log.push(Event { time: self.time.now(), stage, request: request.clone() });
        }
    }
}

/// The result of a successful command.
#[derive(Default)]
pub struct Reply {
    pub data: Vec<u8>,
    pub miscompare: bool,
}

/// A request in flight.
pub struct Command {
    target: Rc<RefCell<Target>>,
    request: Request,
    expect: Vec<u8>,
    fault: Option<Fault>,
    due: Instant,
    /// Set once it has landed.
    reply: Option<Reply>,
    /// Its data is in the cache as `InFlight` and has to leave that state when the command ends.
    is_cached: bool,
}

impl Command {
    pub fn submit(
        target: Rc<RefCell<Target>>,
        request: Request,
        expect: Vec<u8>,
        fault: Option<Fault>,
        latency: Duration,
    ) -> Command {
        let (lands_now, delay) = match fault {
            None => (request.op != Op::Write || latency.is_zero(), latency),
            Some(fault) => schedule(fault, latency),
        };
        let mut state = Target::current(&target);
        let now = state.time.now();
        state.record(Stage::Submitted, &request);
        state.stats.reads += u64::from(request.op == Op::Read);
        state.stats.flushes += u64::from(request.op == Op::Flush);
        match fault {
            Some(Fault::InDoubt { .. }) => state.stats.in_doubt += 1,
            Some(Fault::Late { landing, .. }) if !request.data.is_empty() => {
                state.late.insert((now + landing, request.id), (request.clone(), expect.clone()));
            }
            Some(Fault::Hold | Fault::HoldCompletion) => {
                state.held.insert(request.id, request.clone());
                state.waiters.drain(..).for_each(Waker::wake);
            }
            _ => {}
        }
        drop(state);
        let due = now + delay;
        let mut command =
            Command { target, request, expect, fault, due, reply: None, is_cached: false };
        command.reply = lands_now.then(|| command.land());
        command
    }

    pub async fn run(mut self) -> Result<Reply, IoError> {
        let id = self.request.id;
        let released = match self.fault {
            Some(Fault::Hang | Fault::LandAndHang) => pending().await,
            Some(Fault::Hold | Fault::HoldCompletion) => self.released().await,
            _ => Ok(()),
        };
        let sleep = self.target.borrow().time.sleep_until(self.due);
        sleep.await;
        if id <= self.target.borrow().aborted {
            return pending().await;
        }
        let result = released.and_then(|()| self.complete());
        let stage = if result.is_ok() { Stage::Completed } else { Stage::Failed };
        self.target.borrow_mut().record(stage, &self.request);
        result
    }

    async fn released(&self) -> Result<(), IoError> {
        poll_fn(|context| {
            let mut target = self.target.borrow_mut();
            target.waiters.push(context.waker().clone());
            target.released.remove(&self.request.id).map_or(Poll::Pending, Poll::Ready)
        })
        .await
    }

    fn land(&mut self) -> Reply {
        match self.request.op {
            Op::Flush => Reply::default(),
            Op::Read => Reply { data: self.read(), miscompare: false },
            Op::Write | Op::CompareAndWrite => {
                let miscompare = !self.write() || self.fault == Some(Fault::Retried);
                Reply { data: Vec::new(), miscompare }
            }
        }
    }

    fn read(&self) -> Vec<u8> {
        let Request { at, len, .. } = self.request;
        let mut data = Target::current(&self.target).cache.visible.read(at, len);
        let index = |offset: u64| usize::try_from(offset - at).expect("within the request");
        match self.fault {
            Some(Fault::FlipBit(offset)) => data[index(offset) + FLIPPED_BYTE] ^= 1,
            Some(Fault::ZeroSector(offset)) => data[index(offset)..][..SECTOR].fill(0),
            _ => {}
        }
        data
    }

    fn write(&mut self) -> bool {
        let mut target = Target::current(&self.target);
        let mut write = self.request.clone();
        if let Some(Fault::Torn(len)) = self.fault {
            write.len = write.len.min(len);
            write.data = write.data[..write.len].into();
        }
        let durability = match self.fault {
            None | Some(Fault::Retried) if write.fua => Durability::Durable,
            Some(Fault::LandAndHang | Fault::InDoubt { .. }) => target.cached(),
            _ => Durability::InFlight,
        };
        let landed = target.land(&write, &self.expect, durability);
        self.is_cached = landed && durability == Durability::InFlight;
        landed
    }

    fn complete(&mut self) -> Result<Reply, IoError> {
        if let Some(error) = self.fault.and_then(error) {
            return Err(error);
        }
        let reply = self.reply.take().unwrap_or_else(|| self.land());
        let Request { id, op, fua, .. } = self.request;
        let syncs_own_data = fua && std::mem::take(&mut self.is_cached);
        if self.fault == Some(Fault::Unflushed) && (syncs_own_data || op == Op::Flush) {
            return Err(IoError::Unflushed(INJECTED.into()));
        }
        let mut target = Target::current(&self.target);
        if op == Op::Flush {
            target.cache.flush(id);
        } else if syncs_own_data {
            target.cache.complete(id, Durability::Durable);
        }
        Ok(reply)
    }
}

/// Later flushes cover a write that has landed, whether it succeeded, failed or lost its host.
impl Drop for Command {
    fn drop(&mut self) {
        let mut target = self.target.borrow_mut();
        target.held.remove(&self.request.id);
        if self.is_cached {
            let durability = target.cached();
            target.cache.complete(self.request.id, durability);
        }
    }
}

const INJECTED: &str = "injected fault";

/// Whether a request lands on submission, and how long it takes at least.
fn schedule(fault: Fault, latency: Duration) -> (bool, Duration) {
    match fault {
        Fault::Slow(delay) => (true, delay),
        Fault::Delayed(delay) | Fault::StrayAfter(delay) | Fault::Late { error: delay, .. } => {
            (false, delay)
        }
        Fault::InDoubt { lands, after } => (lands, after),
        Fault::Hold
        | Fault::Hang
        | Fault::Fail
        | Fault::PoolFull
        | Fault::Stray
        | Fault::StrayUnit => (false, Duration::ZERO),
        Fault::HoldCompletion | Fault::LandAndHang | Fault::Torn(_) => (true, Duration::ZERO),
        Fault::Unflushed | Fault::Retried | Fault::FlipBit(_) | Fault::ZeroSector(_) => {
            (true, latency)
        }
    }
}

fn error(fault: Fault) -> Option<IoError> {
    let error = match fault {
        Fault::Fail => IoError::Failed,
        Fault::PoolFull => IoError::PoolFull,
        Fault::Stray | Fault::StrayAfter(_) => IoError::Stray,
        Fault::StrayUnit => IoError::StrayUnit,
        Fault::InDoubt { .. } | Fault::Late { .. } | Fault::Torn(_) => IoError::InDoubt,
        _ => return None,
    };
    Some(error(INJECTED.into()))
}
