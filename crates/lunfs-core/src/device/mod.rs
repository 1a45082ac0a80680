//! The shared device behind the lease gate: every read, write and compare-and-write of the core
//! passes here.
//!
//! Invariants:
//! - R1: a write is submitted only while the lease is open, and the disk looks at the clock again
//!   when it submits. What was read is delivered only once the lease is open after the read.
//! - A write that failed or is in doubt stops this host for good: nothing is retried into the
//!   unknown. A write for a dead host that is being recovered is its recoverer's to care for.
//! - R11: a flush that failed stops this host for good, also one beneath a write that is durable
//!   when it is answered.
//! - A compare-and-write in doubt is settled before its caller learns anything (R2).
//!
//! Heartbeats do not pass here; they are what opens the gate (liveness.rs).
//!
//! | module | what it holds |
//! |---|---|
//! | `settle` | how a compare-and-write ended (R2): pure decisions |
//! | `watchdog` | a host whose services hang fences itself |

pub mod settle;
mod watchdog;

use std::cell::{Cell, RefCell};
use std::time::Duration;

use lunfs_format::{BLOCK, BlockNo, RECORD, Record, Timestamp};
use tokio::sync::Notify;

use crate::counters::Counters;
use crate::env::{Env, Instant, IoError, IoFuture};
use crate::error::{Error, Kind, Result};
use settle::{Answered, Looked, answered, looked, unseen_stops};
use watchdog::Watchdog;
pub use watchdog::{HANG_MAX, Service};

/// How often a failed read is tried again before it is an error.
const READ_ATTEMPTS: u32 = 5;
/// Pause before a read or an unsettled compare-and-write is tried again.
const RETRY_PAUSE: Duration = Duration::from_millis(20);

/// May a write be submitted now under a lease that ends at `until` (R1)?
pub fn lease_is_open(now: Instant, until: Instant) -> bool {
    now < until
}

/// The end of a lease after a good heartbeat whose own ends at `until`: a late answer shortens nothing,
/// and opens nothing that is over.
pub fn extended(lease_until: Instant, until: Instant) -> Instant {
    lease_until.max(until)
}

/// How a settled compare-and-write ended.
#[derive(Debug)]
pub enum Settled {
    /// The block held the expected image and now holds, or once held, the new one.
    Won,
    /// Another image was there; these are its bytes.
    Lost(Vec<u8>),
}

/// How a compare-and-write ended, settled or not.
#[derive(Debug)]
pub enum Exchanged {
    /// What became of it is known.
    Settled(Settled),
    /// It cannot be written, and one of the attempts may yet land.
    Unwritten,
    /// The same, and with it what lies beside the block. This program keeps the lock of that unit.
    KeepsUnit(IoError),
}

/// Work that nobody may leave halfway: if it is dropped before its end, the host stops.
pub struct Unended<'v> {
    device: Option<&'v Device>,
    why: &'static str,
}

impl Unended<'_> {
    /// It begins. `why` the host stops if it does not end.
    pub fn new<'v>(device: &'v Device, why: &'static str) -> Unended<'v> {
        Unended { device: Some(device), why }
    }

    /// It has ended, well or not.
    pub fn end(mut self) {
        self.device = None;
    }
}

impl Drop for Unended<'_> {
    fn drop(&mut self) {
        if let Some(device) = self.device {
            device.self_fence(self.why);
        }
    }
}

/// The disk behind the lease gate.
pub struct Device {
    /// The four doors.
    pub env: Env,
    logical_block: usize,
    lease_until: Cell<Instant>,
    stopped: RefCell<Option<String>>,
    /// A flush failed: what was answered before may be lost.
    has_lost_writes: Cell<bool>,
    changed: Notify,
    flushes_begun: Cell<u64>,
    flushes_ended: Cell<u64>,
    watchdog: Watchdog,
    /// What happened so far.
    pub counters: Cell<Counters>,
}

impl Device {
    /// A gate that is closed until the first `open_until`.
    pub fn new(env: Env, logical_block: u32) -> Device {
        Device {
            env,
            logical_block: logical_block as usize,
            lease_until: Cell::new(Instant(0)),
            stopped: RefCell::new(None),
            has_lost_writes: Cell::new(false),
            changed: Notify::new(),
            flushes_begun: Cell::new(0),
            flushes_ended: Cell::new(0),
            watchdog: Watchdog::default(),
            counters: Cell::new(Counters::default()),
        }
    }

    /// Now, on this host's clock.
    pub fn now(&self) -> Instant {
        self.env.clock.now()
    }

    /// The time of day, for file times only.
    pub fn wall(&self) -> Timestamp {
        self.env.clock.wall()
    }

    /// A number that no image on the disk has had.
    pub fn nonce(&self) -> u64 {
        self.env.rng.next()
    }

    /// Ends after `d`.
    pub fn sleep(&self, d: Duration) -> IoFuture<()> {
        self.env.clock.sleep(d)
    }

    /// Ends at `at` or later.
    pub fn sleep_until(&self, at: Instant) -> IoFuture<()> {
        self.env.clock.sleep_until(at)
    }

    /// Sleeps between half and one and a half of `d`, so that hosts do not march in step.
    pub async fn sleep_about(&self, d: Duration) {
        let parts = u32::try_from(self.nonce() % 1024).expect("small");
        self.sleep(d / 2 + d * parts / 1024).await;
    }

    /// Changes the counters.
    pub fn count(&self, change: impl FnOnce(&mut Counters)) {
        let mut counters = self.counters.get();
        change(&mut counters);
        self.counters.set(counters);
    }

    /// A good heartbeat extends the lease; it never shortens it.
    pub fn extend_lease(&self, until: Instant) {
        self.lease_until.set(extended(self.lease_until.get(), until));
        self.changed.notify_waiters();
    }

    /// Sets the end of the lease, for joining only.
    pub fn set_lease(&self, until: Instant) {
        self.lease_until.set(until);
        self.changed.notify_waiters();
    }

    /// Moment at which the lease ends.
    pub fn lease_until(&self) -> Instant {
        self.lease_until.get()
    }

    /// Is the lease open now?
    pub fn has_lease(&self) -> bool {
        self.stopped.borrow().is_none() && lease_is_open(self.now(), self.lease_until.get())
    }

    /// Fences this host for good: it writes nothing any more. The first reason stays. Returns the
    /// error for whoever asked for what led to it.
    pub fn self_fence(&self, why: impl Into<String>) -> Error {
        let why = why.into();
        let mut stopped = self.stopped.borrow_mut();
        if stopped.is_none() {
            tracing::error!(event = "stop", why, "this host stops writing for good");
            *stopped = Some(why.clone());
        }
        drop(stopped);
        self.lease_until.set(Instant(0));
        self.changed.notify_waiters();
        Error::new(Kind::Stopped, why)
    }

    /// Closes the gate for good after a clean unmount.
    pub fn close(&self) {
        self.stopped.borrow_mut().get_or_insert_with(|| "unmounted".into());
        self.lease_until.set(Instant(0));
        self.changed.notify_waiters();
    }

    /// Why this host stopped, if it did.
    pub fn stopped(&self) -> Option<String> {
        self.stopped.borrow().clone()
    }

    /// Did a flush fail?
    pub fn has_lost_writes(&self) -> bool {
        self.has_lost_writes.get()
    }

    /// Waits until this host stops; returns why.
    pub async fn until_stopped(&self) -> String {
        loop {
            let changed = self.changed.notified();
            if let Some(why) = self.stopped() {
                return why;
            }
            changed.await;
        }
    }

    /// Waits until the lease is open; returns the moment it ends.
    pub async fn wait_for_lease(&self) -> Result<Instant> {
        loop {
            let changed = self.changed.notified();
            if let Some(why) = self.stopped() {
                return Err(Error::new(Kind::Stopped, why));
            }
            if lease_is_open(self.now(), self.lease_until.get()) {
                return Ok(self.lease_until.get());
            }
            changed.await;
        }
    }

    /// Reads bytes at a byte offset.
    pub async fn read_at(&self, at: u64, len: usize) -> Result<Vec<u8>> {
        let mut attempt = 0;
        let data = loop {
            match self.env.lun.read(at, len).await {
                Ok(data) => break data,
                Err(e) if attempt + 1 >= READ_ATTEMPTS => return Err(e.into()),
                Err(_) => attempt += 1,
            }
            self.sleep(RETRY_PAUSE).await;
        };
        // R1: a host that was stopped while it read must not deliver what it found.
        self.wait_for_lease().await?;
        Ok(data)
    }

    /// Reads whole blocks.
    pub async fn read(&self, at: BlockNo, blocks: usize) -> Result<Vec<u8>> {
        self.read_at(at.offset(), blocks * BLOCK).await
    }

    /// Reads one record, which lies at the start of a logical block.
    pub async fn read_record(&self, at: u64) -> Result<Vec<u8>> {
        self.read_at(at, self.logical_block).await
    }

    /// Writes at a block. A failure stops this host.
    pub async fn write(&self, at: BlockNo, data: Vec<u8>, fua: bool) -> Result<()> {
        match self.write_for_dead_host(at, data, fua).await {
            Err(e) if e.kind == Kind::Io => {
                // It may land at any time: whoever takes over must fence us first, and we must not
                // act as if it had or had not happened.
                Err(self.self_fence(e.what))
            }
            done => done,
        }
    }

    /// Writes at a block that is a dead host's, whom we are recovering. A failure is the caller's
    /// to care for: that write may land at any time while this host lives.
    pub async fn write_for_dead_host(&self, at: BlockNo, data: Vec<u8>, fua: bool) -> Result<()> {
        loop {
            let until = self.wait_for_lease().await?;
            match self.env.lun.write(at.offset(), data.clone(), fua, until).await {
                Ok(()) => return Ok(()),
                Err(IoError::TooLate) => {}
                Err(e @ IoError::Unflushed(_)) => return Err(self.flush_failed(&e)),
                Err(e) => {
                    let why = format!("a write of block {at} failed: {e}");
                    return Err(Error::new(Kind::Io, why));
                }
            }
        }
    }

    /// Makes everything answered so far durable.
    pub async fn flush(&self) -> Result<()> {
        self.wait_for_lease().await?;
        let number = self.flushes_begun.get() + 1;
        self.flushes_begun.set(number);
        match self.env.lun.flush().await {
            Ok(()) => {
                self.flushes_ended.set(self.flushes_ended.get().max(number));
                Ok(())
            }
            Err(e) => Err(self.flush_failed(&e)),
        }
    }

    /// Stops this host after a flush that failed, also one beneath a write with `fua` or a
    /// compare-and-write: what was answered before may be lost, and a later flush that succeeds
    /// would not say so (R11).
    pub fn flush_failed(&self, e: &IoError) -> Error {
        self.has_lost_writes.set(true);
        self.self_fence(format!("a flush failed: {e}"));
        Error::new(Kind::Stopped, e.to_string())
    }

    /// Flushes begun so far. What was answered by now is durable once a later one ended.
    pub fn flushes_begun(&self) -> u64 {
        self.flushes_begun.get()
    }

    /// Makes what was answered when `begun` flushes had begun durable, if no flush has since.
    pub async fn flush_after(&self, begun: u64) -> Result<()> {
        if self.is_flushed_after(begun) { Ok(()) } else { self.flush().await }
    }

    /// Is what was answered when `begun` flushes had begun durable?
    pub fn is_flushed_after(&self, begun: u64) -> bool {
        self.flushes_ended.get() > begun
    }

    fn padded(&self, record: &Record) -> Vec<u8> {
        let mut bytes = vec![0; self.logical_block];
        bytes[..RECORD].copy_from_slice(record);
        bytes
    }

    /// Replaces `expect` by `new` at byte offset `at`, tried until `end` at least once, and settles
    /// every doubt before it answers. `None`: it cannot be written, and one of the attempts may yet
    /// land. The block held `expect` until `end`, or a write of it failed, after which nothing is
    /// tried again.
    pub async fn compare_and_write(
        &self,
        at: u64,
        images: (&Record, &Record),
        end: Instant,
    ) -> Result<Option<Settled>> {
        match self.exchange(at, images, end).await? {
            Exchanged::Settled(settled) => Ok(Some(settled)),
            Exchanged::Unwritten | Exchanged::KeepsUnit(_) => Ok(None),
        }
    }

    /// The same, for a block beside which others have theirs.
    pub async fn exchange(
        &self,
        at: u64,
        (expect, new): (&Record, &Record),
        end: Instant,
    ) -> Result<Exchanged> {
        let mut doubt = false;
        loop {
            let until = self.wait_for_lease().await?;
            let (old, image) = (self.padded(expect), self.padded(new));
            let answer = self.env.lun.compare_and_write(at, old, image, until).await;
            let last = answered(&answer);
            match last {
                Answered::Done => {
                    if doubt {
                        self.count(|c| c.in_doubt_not_landed += 1);
                    }
                    return Ok(Exchanged::Settled(Settled::Won));
                }
                Answered::Never => continue,
                Answered::Stray => {
                    let error = answer.expect_err("only an error says so");
                    tracing::error!(event = "write_failed", at, %error);
                    return Ok(match error {
                        IoError::StrayUnit(_) => Exchanged::KeepsUnit(error),
                        _ => Exchanged::Unwritten,
                    });
                }
                Answered::Doubt => doubt = true,
                Answered::Unlike | Answered::Undone => {}
                Answered::Unflushed => {
                    let e = answer.expect_err("only an error says so");
                    return Err(self.flush_failed(&e));
                }
            }
            let found = match self.read_record(at).await {
                Ok(found) => found,
                Err(e) if unseen_stops(doubt, last) && e.kind != Kind::Stopped => {
                    self.self_fence(format!(
                        "a compare-and-write at byte {at} stays in doubt: {e}"
                    ));
                    return Err(Error::new(Kind::Stopped, e.to_string()));
                }
                Err(e) => return Err(e),
            };
            match looked(&found[..RECORD], &expect[..], &new[..]) {
                Looked::Won => {
                    // That it can be read does not make it durable. A crash before this flush ends
                    // may take it back; nothing was done yet that follows from it.
                    self.flush().await?;
                    self.count(|c| c.in_doubt_landed += 1);
                    return Ok(Exchanged::Settled(Settled::Won));
                }
                Looked::Lost => {
                    self.count(|c| c.in_doubt_lost += u64::from(doubt));
                    return Ok(Exchanged::Settled(Settled::Lost(found)));
                }
                Looked::Again if self.now() >= end => return Ok(Exchanged::Unwritten),
                Looked::Again => self.sleep(RETRY_PAUSE).await,
            }
        }
    }
}
