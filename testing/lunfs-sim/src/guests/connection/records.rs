//! The records of a flush log, as a guest thread sends them and waits for them.

use std::cell::Cell;
use std::pin::pin;

use futures_util::StreamExt as _;
use futures_util::future::{Either, select};
use futures_util::stream::FuturesUnordered;
use lunfs_core::env::Clock as _;
use lunfs_core::{CachedIo, DirectPermit, FlushStep, RecordFlush};
use tokio::sync::Notify;

use super::Connection;
use crate::guests::daemon::Export;
use crate::lun::faults::MILLISECOND;

/// The state of the task that sends them.
#[derive(Default)]
pub(super) struct Sender {
    wake: Notify,
    is_stopped: Cell<bool>,
    in_flight: Cell<usize>,
    /// Notified after each round.
    progress: Notify,
}

impl Connection<'_> {
    /// A guest thread begins the entry before it submits a write, and the record with that.
    pub(super) fn begin_entry_early(&self, write: &mut CachedIo, data: &[u8]) {
        if write.needs_entry()
            && self.export.rng.percent(80)
            && let Some(mut space) = write.reserve()
        {
            let (log, place) = space.location();
            log.fill(place.start, data);
            write.begin_entry(&mut space);
            self.wake_records();
        }
    }

    pub(super) fn wake_records(&self) {
        self.records.wake.notify_one();
    }

    pub(super) fn stop_records(&self) {
        self.records.is_stopped.set(true);
        self.wake_records();
    }

    /// Sends the records that are due whenever it is woken. Ends when it is stopped and idle.
    pub(super) async fn send_records(&self) {
        let sender = &self.records;
        let mut sent = FuturesUnordered::new();
        while !sender.is_stopped.get() || !sent.is_empty() {
            let is_woken = match sent.is_empty() {
                true => {
                    sender.wake.notified().await;
                    true
                }
                false => matches!(
                    select(pin!(sender.wake.notified()), sent.next()).await,
                    Either::Left(_)
                ),
            };
            let now = self.export.world.clock(self.vm.host).now();
            let next = || self.file.cache.begin_record(now, |len| vec![0xee; len]);
            let due = std::iter::from_fn(next).take(if is_woken { usize::MAX } else { 0 });
            sent.extend(due.map(|(record, bytes)| self.send_record(record, bytes)));
            sender.in_flight.set(sent.len());
            sender.progress.notify_waiters();
        }
    }

    async fn send_record(&self, record: CachedIo, bytes: Vec<u8>) {
        let Export { world, rng, .. } = self.export;
        // A thread may be slow to submit it, and its place must stay until then.
        if rng.percent(15) {
            world.executor.sleep(rng.below(rng.pick(&[5, 150]) * MILLISECOND)).await;
        }
        world.count(|stats| stats.guest_records += 1);
        let writing =
            self.file.volume.data.write_direct(&self.lun, DirectPermit::Cached(record), bytes);
        self.export.attempt("a guest's record", writing).await;
    }

    /// Waits until a flush of the LUN is all that a flush needs. `None`: the core must flush.
    pub(super) async fn await_records(&self) -> Option<RecordFlush> {
        let cache = &self.file.cache;
        let sender = &self.records;
        let clock = self.export.world.clock(self.vm.host);
        let flush = cache.begin_record_flush(clock.now()).filter(|_| self.has_thread())?;
        self.wake_records();
        loop {
            sender.progress.notified().await;
            match flush.step() {
                FlushStep::FlushLun if cache.may_flush_records(clock.now()) => return Some(flush),
                FlushStep::Wait if sender.in_flight.get() > 0 => {}
                _ => return None,
            }
        }
    }
}
