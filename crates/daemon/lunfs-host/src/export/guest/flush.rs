//! A flush that bypasses the core thread, while the file is clean (R43), or has a record for each
//! unflushed change (R51).
//!
//! | LUN | the flush runs on |
//! |---|---|
//! | without a write cache | the guest thread: the kernel sends no command |
//! | with one | a thread of the blocking pool, which latches a failure whatever the guest does |
//!
//! One that does not count is repeated through the core, which reports any failure.

use std::io;
use std::sync::Arc;

use lunfs_sys::boottime;
use tokio::runtime::Handle;

use super::mailbox::{Command, Op, Reply};
use super::pipeline::{GuestRequest, Pipeline};
use crate::lun::Source;

/// Flushes the LUN for one connection.
pub struct Flusher {
    source: Arc<Source>,
    /// As read at most 0.1 s before a flush. The kernel still decides whether it sends one.
    has_cache: bool,
    runtime: Handle,
}

impl Flusher {
    /// Must be called on the core thread.
    pub fn new(source: Arc<Source>) -> Flusher {
        Flusher { source, has_cache: true, runtime: Handle::current() }
    }
}

impl<R: GuestRequest> Pipeline<R> {
    /// Ends a request with a flush.
    pub(super) fn flush(&mut self, tag: usize) -> io::Result<()> {
        let (cache, now) = (&self.mailbox.cache, boottime());
        if cache.is_clean(now) {
            self.flush_lun(tag);
        } else if let Some(flush) = cache.begin_record_flush(now) {
            self.in_flight.get_mut(tag).record_flush = Some(flush);
            self.await_records(tag)?;
        } else {
            self.end_flush(tag, false);
        }
        Ok(())
    }

    pub(super) fn flush_lun(&mut self, tag: usize) {
        let Some(flusher) = self.flusher.as_mut() else { return self.end_flush(tag, false) };
        let is_first = self.mailbox.cache.note_flush(boottime());
        if is_first {
            flusher.has_cache = flusher.source.has_write_cache();
        }
        if flusher.has_cache {
            let (source, mailbox) = (Arc::clone(&flusher.source), Arc::clone(&self.mailbox));
            let flush = move || mailbox.post([Reply::Flushed(tag, source.flush_beside_core(true))]);
            drop(flusher.runtime.spawn_blocking(flush));
        } else {
            let has_counted = flusher.source.flush_beside_core(false);
            self.end_flush(tag, has_counted);
        }
        if is_first {
            self.send(Command::CommitTimes);
        }
    }

    pub(super) fn end_flush(&mut self, tag: usize, has_counted: bool) {
        if let Some(flush) = self.in_flight.get_mut(tag).record_flush.take().filter(|_| has_counted)
        {
            flush.finish();
        }
        match has_counted {
            true => self.finish(tag, Ok(Vec::new())),
            false => self.send(Command::Io(tag, Op::Flush)),
        }
    }
}
