//! The in-memory LUN and the controls that a test has over it. `tests.rs` has short examples.

mod cache;
mod request;
mod target;
#[cfg(test)]
mod tests;

use std::cell::{Cell, RefCell, RefMut};
use std::future::poll_fn;
use std::rc::Rc;
use std::task::Poll;
use std::time::Duration;

use lunfs_core::env::{Capabilities, Compared, Env, Instant, IoError, IoFuture, Lun, Offload};

use crate::{Image, MemoryFence, Time, XorShift};
use cache::Durability;
pub use request::{Event, Fault, Op, Request, Stage};
use target::{Command, Reply, Target};

const SECTOR: usize = 512;

/// Service times of requests without a fault, in microseconds.
#[derive(Clone, Copy, Debug)]
pub struct Latency {
    /// Of a read.
    pub read: u64,
    /// Of a write.
    pub write: u64,
    /// Of a flush.
    pub flush: u64,
    /// Of a compare-and-write.
    pub compare: u64,
}

impl Latency {
    /// A healthy array: the default.
    pub const ARRAY: Latency = Latency { read: 200, write: 1000, flush: 5000, compare: 300 };
    /// Every request completes when it is first polled.
    pub const NONE: Latency = Latency { read: 0, write: 0, flush: 0, compare: 0 };
}

/// Counts of submitted requests, across all paths.
#[derive(Clone, Copy, Debug, Default)]
pub struct Stats {
    /// Reads.
    pub reads: u64,
    /// Flushes.
    pub flushes: u64,
    /// Requests with [`Fault::InDoubt`].
    pub in_doubt: u64,
}

/// The contents of an unmapped range.
pub const UNMAPPED: u8 = 0xDE;

type Rule = Rc<dyn Fn(&Request) -> Option<Fault>>;

/// A LUN in memory with a volatile write cache, in virtual time.
///
/// ```text
///  submitted --> landed -------------> completed --> durable
///                a write is visible,                 at once with FUA; else on completion of a
///                a read has its data                 flush that was submitted after `completed`
/// ```
///
/// Without a fault, a write lands just before it completes; reads and compare-and-writes land on
/// submission. A request whose future is dropped, as when its host dies, does not land any more
/// (except with [`Fault::Late`]). A misaligned or out-of-range read fails; such a write panics.
///
/// | to | use |
/// |---|---|
/// | delay, fail or corrupt requests | [`set_rule`](Self::set_rule), `add_rule`, `once` |
/// | affect only one host | [`path`](Self::path) |
/// | order requests by hand | [`Fault::Hold`], [`wait_held`](Self::wait_held), `release`, `fail` |
/// | lose the cache | [`lose_power`](Self::lose_power), `lose_power_keeping`, `crash_image` |
/// | assert on the order of requests | [`start_log`](Self::start_log), `take_log` |
/// | inspect or damage the contents | [`get`](Self::get), `put`, `image` |
pub struct MemoryLun {
    target: Rc<RefCell<Target>>,
    rules: RefCell<Vec<Rule>>,
    latency: Latency,
    logical_block: u32,
    /// Bytes at the end that this path does not report.
    hidden: Cell<u64>,
    /// The bytes of a page, if it takes space back.
    page: Cell<Option<u64>>,
}

impl MemoryLun {
    /// A healthy LUN with 512-byte logical blocks that durably holds `image`.
    pub fn new(image: Image, time: &Time) -> MemoryLun {
        let target = Rc::new(RefCell::new(Target::new(image, time.clone())));
        MemoryLun {
            target,
            rules: RefCell::default(),
            latency: Latency::ARRAY,
            logical_block: 512,
            hidden: Cell::new(0),
            page: Cell::new(None),
        }
    }

    /// Sets the service times.
    #[must_use]
    pub fn with_latency(self, latency: Latency) -> MemoryLun {
        MemoryLun { latency, ..self }
    }

    /// Sets the logical block size that the LUN reports.
    #[must_use]
    pub fn with_logical_block(self, logical_block: u32) -> MemoryLun {
        MemoryLun { logical_block, ..self }
    }

    /// Makes this path report so many bytes less, like a machine that has not rescanned.
    pub fn hide_end(&self, bytes: u64) {
        self.hidden.set(bytes);
    }

    /// Makes this path take space back. An unmap is a write of [`UNMAPPED`] bytes.
    pub fn make_thin(&self, page: u64) {
        self.page.set(Some(page));
    }

    /// Another path to this LUN. It has its own rules and shares everything else.
    #[must_use]
    pub fn path(&self) -> MemoryLun {
        MemoryLun {
            target: self.target.clone(),
            rules: RefCell::default(),
            hidden: Cell::new(0),
            page: self.page.clone(),
            ..*self
        }
    }

    /// An independent, healthy LUN with the contents that are visible now.
    #[must_use]
    pub fn copy(&self) -> MemoryLun {
        let time = self.target().time.clone();
        MemoryLun { target: MemoryLun::new(self.image(), &time).target, ..self.path() }
    }

    /// An environment on this LUN with a new fence and RNG. Hosts share it by cloning.
    pub fn env(self: &Rc<Self>) -> Env {
        Env {
            lun: self.clone(),
            fence: Rc::new(MemoryFence::default()),
            clock: Rc::new(self.target().time.clone()),
            rng: Rc::new(XorShift::default()),
            on_takeover: None,
        }
    }

    /// Reads visible bytes without a request.
    pub fn get(&self, at: u64, len: usize) -> Vec<u8> {
        self.target().cache.visible.read(at, len)
    }

    /// Writes bytes durably without a request.
    pub fn put(&self, at: u64, data: &[u8]) {
        let write = Request { data: data.into(), ..request(Op::Write, at, data.len()) };
        self.target().cache.land(&write, Durability::Durable);
    }

    /// The visible contents, including the cache.
    pub fn image(&self) -> Image {
        self.target().cache.visible.clone()
    }

    /// Replaces all rules of this path by `rule`.
    pub fn set_rule(&self, rule: impl Fn(&Request) -> Option<Fault> + 'static) {
        self.clear_rules();
        self.add_rule(rule);
    }

    /// Adds a rule. On submission, rules run in the order added until one returns a fault. A rule
    /// may call the LUN's methods.
    pub fn add_rule(&self, rule: impl Fn(&Request) -> Option<Fault> + 'static) {
        self.rules.borrow_mut().push(Rc::new(rule));
    }

    /// Adds a rule that injects `fault` into the next matching request only.
    pub fn once(&self, fault: Fault, matches: impl Fn(&Request) -> bool + 'static) {
        let fault = Cell::new(Some(fault));
        self.add_rule(move |request| if matches(request) { fault.take() } else { None });
    }

    /// Removes all rules of this path. Requests in flight keep their faults.
    pub fn clear_rules(&self) {
        self.rules.take();
    }

    /// The requests that are held now, oldest first.
    pub fn held(&self) -> Vec<Request> {
        self.target().held.values().cloned().collect()
    }

    /// Waits until at least `N` requests are held and returns the oldest `N`.
    pub async fn wait_held<const N: usize>(&self) -> [Request; N] {
        poll_fn(|context| {
            self.target().waiters.push(context.waker().clone());
            self.held().first_chunk().cloned().map_or(Poll::Pending, Poll::Ready)
        })
        .await
    }

    /// Lets a held request land and complete when its host is next polled.
    pub fn release(&self, request: &Request) {
        self.target().release(request.id, Ok(()));
    }

    /// Completes a held request with `error`. If it has not landed yet, it never will.
    pub fn fail(&self, request: &Request, error: IoError) {
        self.target().release(request.id, Err(error));
    }

    /// The writes that have landed but are not durable, in order of landing.
    pub fn volatile(&self) -> Vec<Request> {
        self.target().cache.volatile()
    }

    /// The contents if power failed now and `keep` chose the volatile writes that survive. The LUN
    /// is unchanged, so one run can collect many crash states. `keep` must not call the LUN.
    pub fn crash_image(&self, keep: impl FnMut(&Request) -> bool) -> Image {
        self.target().cache.after_power_loss(keep)
    }

    /// Discards all volatile writes. Requests in flight never land or complete; rules stay.
    pub fn lose_power(&self) {
        self.lose_power_keeping(|_| false);
    }

    /// Like `lose_power`, but the volatile writes that `keep` selects survive.
    pub fn lose_power_keeping(&self, keep: impl FnMut(&Request) -> bool) {
        let survived = self.crash_image(keep);
        self.target().lose_power(survived);
    }

    /// Starts an empty request log for all paths.
    pub fn start_log(&self) {
        self.target().log = Some(Vec::new());
    }

    /// Stops logging and returns the events since `start_log`, in order.
    pub fn take_log(&self) -> Vec<Event> {
        self.target().log.take().unwrap_or_default()
    }

    /// Request counts since the LUN was created.
    pub fn stats(&self) -> Stats {
        self.target().stats
    }

    fn target(&self) -> RefMut<'_, Target> {
        Target::current(&self.target)
    }

    fn is_valid(&self, at: u64, len: u64) -> bool {
        let size = self.capabilities().size;
        at.is_multiple_of(SECTOR as u64) && at.checked_add(len).is_some_and(|end| end <= size)
    }

    fn submit<T: 'static>(
        &self,
        mut request: Request,
        expect: Vec<u8>,
        output: fn(Reply) -> T,
    ) -> IoFuture<Result<T, IoError>> {
        self.target().last_id += 1;
        request.id = self.target().last_id;
        let rules = self.rules.borrow().clone();
        let mut fault = rules.iter().find_map(|rule| rule(&request));
        let Request { op, at, len, .. } = request;
        if !self.is_valid(at, len as u64) {
            assert!(op == Op::Read, "write of {len} bytes at {at}: misaligned or out of range");
            fault = Some(Fault::Fail);
        }
        let latency = Duration::from_micros(match op {
            Op::Read => self.latency.read,
            Op::Write => self.latency.write,
            Op::Flush => self.latency.flush,
            Op::CompareAndWrite => self.latency.compare,
        });
        let command = Command::submit(self.target.clone(), request, expect, fault, latency);
        Box::pin(async move { command.run().await.map(output) })
    }
}

fn request(op: Op, at: u64, len: usize) -> Request {
    Request { id: 0, op, at, len, data: Rc::default(), fua: false, until: Instant::FAR }
}

impl Lun for MemoryLun {
    fn capabilities(&self) -> Capabilities {
        Capabilities {
            logical_block: self.logical_block,
            size: self.target().cache.visible.size() - self.hidden.get(),
        }
    }

    fn read(&self, at: u64, len: usize) -> IoFuture<Result<Vec<u8>, IoError>> {
        self.submit(request(Op::Read, at, len), Vec::new(), |reply| reply.data)
    }

    fn write(
        &self,
        at: u64,
        data: Vec<u8>,
        fua: bool,
        until: Instant,
    ) -> IoFuture<Result<(), IoError>> {
        let write = request(Op::Write, at, data.len());
        self.submit(Request { data: data.into(), fua, until, ..write }, Vec::new(), drop)
    }

    fn flush(&self) -> IoFuture<Result<(), IoError>> {
        self.submit(request(Op::Flush, 0, 0), Vec::new(), drop)
    }

    fn has_plain_flush(&self) -> bool {
        true
    }

    fn compare_and_write(
        &self,
        at: u64,
        expect: Vec<u8>,
        new: Vec<u8>,
        until: Instant,
    ) -> IoFuture<Result<Compared, IoError>> {
        let write = request(Op::CompareAndWrite, at, new.len());
        self.submit(Request { data: new.into(), fua: true, until, ..write }, expect, |reply| {
            if reply.miscompare { Compared::Miscompare } else { Compared::Written }
        })
    }

    fn offload(
        &self,
        at: u64,
        len: u64,
        what: &Offload,
        until: Instant,
    ) -> IoFuture<Result<(), IoError>> {
        let data = match what {
            Offload::Zeroes => vec![0; len as usize],
            Offload::Copy { from, .. } => self.get(*from, len as usize),
        };
        self.write(at, data, false, until)
    }

    fn unmap_unit(&self) -> Result<lunfs_core::env::UnmapUnit, String> {
        let unit = self.page.get().map(|size| lunfs_core::env::UnmapUnit { size, offset: 0 });
        unit.ok_or_else(|| "the LUN is thick".into())
    }

    fn unmap(&self, at: u64, len: u64, until: Instant) -> IoFuture<Result<(), IoError>> {
        self.write(at, vec![UNMAPPED; len as usize], false, until)
    }
}
