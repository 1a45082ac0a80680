//! `UringLun`: the face of the three threads towards the core.

use std::io;
use std::path::Path;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::mpsc::{Sender, channel};
use std::thread;

use lunfs_core::env::{Capabilities, Compared, Instant, IoError, IoFuture, Lun};
use lunfs_format::{BLOCK, RECORD};
use tokio::sync::oneshot;

use super::caw::{self, Exchange};
use super::driver::Driver;
use super::request::Command;
use super::source::{Access, Source};
use super::{threads, unmap};
use crate::bell::Bell;
use crate::error::{HostError, Result};

/// How often a part of a block is written anew because the rest of it has changed.
const PART_ATTEMPTS_MAX: u32 = 100;

/// What carries reads, writes and flushes to the kernel.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Carrier {
    /// One thread and its io_uring.
    IoUring,
    /// Several threads with a system call each.
    Threads,
}

impl Carrier {
    /// For people and scripts.
    pub fn name(self) -> &'static str {
        match self {
            Carrier::IoUring => "io_uring",
            Carrier::Threads => "threads",
        }
    }
}

/// An image file or block device as the core's disk.
///
/// Its threads end when it and all its answers are dropped; what is in flight then still completes.
#[derive(Clone)]
pub struct UringLun {
    source: Arc<Source>,
    carrier: Carrier,
    lines: Rc<Lines>,
}

struct Lines {
    commands: Option<Sender<Command>>,
    /// Wakes a driver that sleeps in its io_uring.
    bell: Option<Arc<Bell>>,
    exchanges: Sender<caw::Request>,
    unmaps: Sender<unmap::Request>,
}

impl UringLun {
    /// Opens the image file or block device at `path`.
    pub fn open(path: &Path, access: Access) -> Result<UringLun> {
        UringLun::start(Arc::new(Source::open(path, access)?))
    }

    /// Starts the threads on an open source, without io_uring where the kernel refuses it.
    pub fn start(source: Arc<Source>) -> Result<UringLun> {
        match start_driver(&source) {
            Ok((commands, bell)) => UringLun::new(source, Carrier::IoUring, commands, Some(bell)),
            Err(error) => {
                tracing::warn!(
                    event = "no_io_uring",
                    %error,
                    "the kernel refuses io_uring (sysctl kernel.io_uring_disabled, or the filter \
                     of a container): reads and writes go through threads, which is slower"
                );
                UringLun::start_on_threads(source)
            }
        }
    }

    /// The same without io_uring.
    pub fn start_on_threads(source: Arc<Source>) -> Result<UringLun> {
        let commands = threads::start(&source).map_err(|e| cannot_start(&source, e))?;
        UringLun::new(source, Carrier::Threads, commands, None)
    }

    fn new(
        source: Arc<Source>,
        carrier: Carrier,
        commands: Sender<Command>,
        bell: Option<Arc<Bell>>,
    ) -> Result<UringLun> {
        let (exchanges, queue) = channel();
        let shared = Arc::clone(&source);
        spawn("lunfs-caw", move || caw::serve(&shared, &queue))
            .map_err(|e| cannot_start(&source, e))?;
        let (unmaps, queue) = channel();
        let shared = Arc::clone(&source);
        spawn("lunfs-unmap", move || unmap::serve(&shared, &queue))
            .map_err(|e| cannot_start(&source, e))?;
        let lines = Lines { commands: Some(commands), bell, exchanges, unmaps };
        Ok(UringLun { source, carrier, lines: Rc::new(lines) })
    }

    /// What carries its reads and writes.
    pub fn carrier(&self) -> Carrier {
        self.carrier
    }

    /// The source beneath, for the fence: its marks must be on the description that carries the
    /// I/O.
    pub fn source(&self) -> Arc<Source> {
        Arc::clone(&self.source)
    }

    /// Writes a part of what the storage takes at once. The rest are records of others, which may
    /// change at any time: so all of it is compared with what was read, and written.
    fn write_part(&self, at: u64, data: Vec<u8>, until: Instant) -> IoFuture<Result<(), IoError>> {
        let (disk, window) = (self.clone(), self.source.window(at, data.len()));
        Box::pin(async move {
            for _ in 0..PART_ATTEMPTS_MAX {
                let old = disk.read(window.start, window.len).await?;
                let mut new = old.clone();
                new[window.inner(at, data.len())].copy_from_slice(&data);
                match disk.compare_and_write(window.start, old, new, until).await {
                    Ok(Compared::Written) => return Ok(()),
                    Ok(Compared::Miscompare) => {}
                    Err(IoError::Stray(why) | IoError::StrayUnit(why)) => {
                        return Err(IoError::InDoubt(why));
                    }
                    Err(e) => return Err(e),
                }
            }
            let why = format!("write at {at}: other records of its block change all the time");
            Err(IoError::Failed(why))
        })
    }

    /// Sends a request when the answer is first awaited, then waits for it.
    fn ask<T: 'static>(
        &self,
        at: u64,
        len: u64,
        send: impl FnOnce(&Lines, oneshot::Sender<Result<T, IoError>>) + 'static,
    ) -> IoFuture<Result<T, IoError>> {
        let size = self.source.capabilities().size;
        let record = RECORD as u64;
        assert!(
            at.is_multiple_of(record) && len.is_multiple_of(record),
            "{at}+{len} is not in records"
        );
        if len > size || at > size - len {
            // A corrupt address, perhaps; direct I/O there would make an image grow.
            let why = format!("{len} bytes at {at} end behind the disk of {size} bytes");
            return Box::pin(std::future::ready(Err(IoError::Failed(why))));
        }
        let lines = Rc::clone(&self.lines);
        Box::pin(async move {
            let (answer, answered) = oneshot::channel();
            send(&lines, answer);
            answered.await.unwrap_or_else(|_| Err(IoError::InDoubt("the disk thread ended".into())))
        })
    }
}

fn start_driver(source: &Arc<Source>) -> io::Result<(Sender<Command>, Arc<Bell>)> {
    let bell = Arc::new(Bell::new()?);
    let (commands, queue) = channel();
    let (started, outcome) = channel();
    let (source, shared) = (Arc::clone(source), Arc::clone(&bell));
    spawn("lunfs-disk", move || match Driver::new(source, shared, queue) {
        Ok(driver) => {
            // The opener waits for this.
            drop(started.send(Ok(())));
            driver.run();
        }
        Err(e) => drop(started.send(Err(e))),
    })?;
    outcome.recv().map_err(|_| io::Error::other("the disk thread ended at once"))??;
    Ok((commands, bell))
}

fn cannot_start(source: &Source, e: io::Error) -> HostError {
    HostError::io(format!("cannot start the disk threads of {}", source.path().display()), e)
}

pub(super) fn spawn(name: &str, body: impl FnOnce() + Send + 'static) -> io::Result<()> {
    thread::Builder::new().name(name.to_owned()).spawn(body).map(drop)
}

impl Lines {
    fn command(&self, command: Command) {
        let line = self.commands.as_ref().expect("open until dropped");
        // A driver that is gone drops the answer's other end, which the asker notices.
        drop(line.send(command));
        self.ring();
    }

    fn ring(&self) {
        if let Some(bell) = &self.bell {
            bell.ring();
        }
    }
}

impl Drop for Lines {
    fn drop(&mut self) {
        // The driver must find the channel closed when it wakes.
        self.commands = None;
        self.ring();
    }
}

impl Lun for UringLun {
    fn capabilities(&self) -> Capabilities {
        self.source.capabilities()
    }

    fn read(&self, at: u64, len: usize) -> IoFuture<Result<Vec<u8>, IoError>> {
        let window = self.source.window(at, len);
        let wide = self.ask(window.start, window.len as u64, move |lines, answer| {
            lines.command(Command::Read { at: window.start, len: window.len, answer });
        });
        if window.len == len {
            return wide;
        }
        Box::pin(async move { Ok(wide.await?[window.inner(at, len)].to_vec()) })
    }

    fn write(
        &self,
        at: u64,
        data: Vec<u8>,
        fua: bool,
        until: Instant,
    ) -> IoFuture<Result<(), IoError>> {
        if self.source.window(at, data.len()).len > data.len() {
            return self.write_part(at, data, until);
        }
        self.ask(at, data.len() as u64, move |lines, answer| {
            lines.command(Command::Write { at, data, fua, until, answer });
        })
    }

    fn flush(&self) -> IoFuture<Result<(), IoError>> {
        self.ask(0, 0, |lines, answer| lines.command(Command::Flush { answer }))
    }

    fn compare_and_write(
        &self,
        at: u64,
        expect: Vec<u8>,
        new: Vec<u8>,
        until: Instant,
    ) -> IoFuture<Result<Compared, IoError>> {
        let block = expect.len();
        let is_one = matches!(block, RECORD | BLOCK) && at.is_multiple_of(block as u64);
        assert!(is_one && new.len() == block, "compare-and-write takes one logical block");
        self.ask(at, block as u64, move |lines, answer| {
            let exchange = Exchange { at, expect, new, until };
            // A thread that is gone drops the answer's other end, which the asker notices.
            drop(lines.exchanges.send(caw::Request { exchange, answer }));
        })
    }

    fn unmap(&self, at: u64, len: u64, until: Instant) -> IoFuture<Result<(), IoError>> {
        self.ask(at, len, move |lines, answer| {
            drop(lines.unmaps.send(unmap::Request { at, len, until, answer }));
        })
    }
}

#[cfg(test)]
#[path = "uring_tests.rs"]
mod tests;
