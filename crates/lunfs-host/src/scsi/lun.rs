//! `ScsiLun`: the core's `Lun` trait, with compare-and-write on the array.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use lunfs_core::env::{
    Bytes, Capabilities, Compared, Instant, IoError, IoFuture, Lun, Reservations,
};

use super::array::{Array, Needs, TIMEOUT, without_effect};
use super::command::Command;
use super::outcome::Outcome;
use super::path::{ATTEMPTS, Path, RETRY_PAUSE};
use super::probe::Properties;
use crate::clock::boottime;
use crate::latency::{Op, timed};
use crate::lun::{Source, UringLun, Window};

/// How long a lock waits for its answer before it is read back. Heartbeats wait longer, since the
/// next one does not wait for them.
const LOCK_TIMEOUT: Duration = Duration::from_secs(1);
/// Attempts at a sector while its neighbours in the same block of the LUN keep changing.
const NEIGHBOUR_ATTEMPTS: u32 = 100;

/// A LUN that several machines share.
pub struct ScsiLun {
    data: UringLun,
    array: Array,
}

impl ScsiLun {
    /// `data` and `array` belong to the same source.
    pub fn new(data: UringLun, array: Array) -> ScsiLun {
        ScsiLun { data, array }
    }
}

impl Lun for ScsiLun {
    fn capabilities(&self) -> Capabilities {
        self.data.capabilities()
    }

    fn read(&self, at: u64, len: usize) -> IoFuture<Result<Vec<u8>, IoError>> {
        self.data.read(at, len)
    }

    fn write(
        &self,
        at: u64,
        data: Vec<u8>,
        fua: bool,
        until: Instant,
    ) -> IoFuture<Result<(), IoError>> {
        self.data.write(at, data, fua, until)
    }

    fn write_shared(
        &self,
        at: u64,
        data: Bytes,
        fua: bool,
        until: Instant,
    ) -> IoFuture<Result<(), IoError>> {
        self.data.write_shared(at, data, fua, until)
    }

    fn flush(&self) -> IoFuture<Result<(), IoError>> {
        self.data.flush()
    }

    fn compare_and_write(
        &self,
        at: u64,
        expect: Vec<u8>,
        new: Vec<u8>,
        until: Instant,
    ) -> IoFuture<Result<Compared, IoError>> {
        let (array, op) = (self.array.clone(), (Op::CompareAndWrite, new.len() as u64));
        Box::pin(timed(op, async move { array.exchange(at, (expect, new), until, false).await }))
    }

    fn write_heartbeat(
        &self,
        at: u64,
        expect: Vec<u8>,
        new: Vec<u8>,
        until: Instant,
    ) -> IoFuture<Result<Compared, IoError>> {
        let (array, op) = (self.array.clone(), (Op::CompareAndWrite, new.len() as u64));
        Box::pin(timed(op, async move { array.compare_and_write(at, expect, new, until).await }))
    }

    fn unmap(&self, at: u64, len: u64, until: Instant) -> IoFuture<Result<(), IoError>> {
        self.data.unmap(at, len, until)
    }

    fn read_back(&self, at: u64, len: usize) -> IoFuture<Result<Vec<u8>, IoError>> {
        let array = self.array.clone();
        Box::pin(async move { array.read_block(at, len).await })
    }

    fn reservations(&self) -> Option<Rc<dyn Reservations>> {
        Some(Rc::new(self.array.clone()))
    }
}

/// One compare-and-write, within one block of the LUN.
#[derive(Clone)]
struct Exchange {
    properties: Arc<Properties>,
    source: Arc<Source>,
    /// The block, and the offset of `expect` and `new` on the LUN.
    window: Window,
    at: u64,
    expect: Vec<u8>,
    new: Vec<u8>,
    until: Instant,
}

impl Array {
    pub(super) fn block_size(&self) -> usize {
        self.source.capabilities().logical_block as usize
    }

    pub(super) fn unregistered() -> IoError {
        IoError::Refused("no path of this machine is registered".into())
    }

    /// Reads a logical block of the volume. Only its first sector has contents, so the bytes beyond
    /// the first block of the LUN are returned as zeroes.
    pub(super) async fn read_block(&self, at: u64, len: usize) -> Result<Vec<u8>, IoError> {
        let part = len.min(self.block_size());
        let window = Window::around(at, part, self.block_size());
        let block = self.query(move |path| read(path, window)).await?;
        let mut bytes = block[window.inner(at, part)].to_vec();
        bytes.resize(len, 0);
        Ok(bytes)
    }

    /// Replaces a logical block of the volume over a registered path, with the priority and the
    /// timeout of a heartbeat.
    pub async fn compare_and_write(
        &self,
        at: u64,
        expect: Vec<u8>,
        new: Vec<u8>,
        until: Instant,
    ) -> Result<Compared, IoError> {
        self.exchange(at, (expect, new), until, true).await
    }

    /// Arrays may compare only one of their own blocks, which suffices: the rest of a larger
    /// logical block is padding.
    pub(super) async fn exchange(
        &self,
        at: u64,
        (mut expect, mut new): (Vec<u8>, Vec<u8>),
        until: Instant,
        is_urgent: bool,
    ) -> Result<Compared, IoError> {
        self.source.ensure_no_flush_error()?;
        let len = expect.len().min(self.block_size());
        assert!(expect.split_off(len) == new.split_off(len), "only the first sector may change");
        let window = Window::around(at, len, self.block_size());
        let Array { properties, source, .. } = self.clone();
        let exchange = Exchange { properties, source, window, at, expect, new, until };
        let timeout = if is_urgent { TIMEOUT } else { LOCK_TIMEOUT };
        let needs = Needs { is_eligible: |path: &Path| path.key().is_some(), is_urgent, timeout };
        let result = self.paths.run(needs, move |path| exchange.run(path)).await;
        result.unwrap_or(Err(Array::unregistered()))
    }
}

impl Exchange {
    fn run(&self, path: &Path) -> Result<Compared, IoError> {
        let result = match self.expect.len() == self.window.len {
            true => self.swap(path, (&self.expect, &self.new)),
            false => self.swap_sector(path),
        };
        if matches!(result, Err(IoError::Refused(_))) {
            path.set_key(None);
        }
        result
    }

    /// For a sector that shares its block with those of other hosts.
    fn swap_sector(&self, path: &Path) -> Result<Compared, IoError> {
        let inner = self.window.inner(self.at, self.expect.len());
        for _ in 0..NEIGHBOUR_ATTEMPTS {
            let old = read(path, self.window)?;
            if old[inner.clone()] != self.expect {
                return Ok(Compared::Miscompare);
            }
            let mut new = old.clone();
            new[inner.clone()].copy_from_slice(&self.new);
            if self.swap(path, (&old, &new))? == Compared::Written {
                return Ok(Compared::Written);
            }
        }
        Err(IoError::Failed(format!("the sectors around byte {} keep changing", self.at)))
    }

    fn swap(&self, path: &Path, blocks: (&[u8], &[u8])) -> Result<Compared, IoError> {
        let command = Command::compare_and_write(lba(self.window), blocks, self.properties.has_fua);
        let mut outcome = self.submit(path, &command)?;
        for _ in 1..ATTEMPTS {
            let Outcome::Again(_) = outcome else { break };
            std::thread::sleep(RETRY_PAUSE);
            outcome = self.submit(path, &command)?;
        }
        if outcome == Outcome::Miscompare {
            return Ok(Compared::Miscompare);
        }
        path.result(&command, outcome)?;
        if !self.properties.has_fua {
            self.flush(path)?;
        }
        Ok(Compared::Written)
    }

    /// Makes a written block durable. If the outcome is unknown, the caller reads the block back
    /// and flushes by itself.
    fn flush(&self, path: &Path) -> Result<(), IoError> {
        let command = Command::synchronize_cache();
        match path.send(&command) {
            // It has no cache.
            Outcome::Good(_) | Outcome::Unsupported(_) => Ok(()),
            // R11: any cached write may be lost, and the next flush may not say so.
            Outcome::StorageError(why) => self.source.latch_flush(Err(IoError::Unflushed(why))),
            other => {
                path.result(&command, other).map(drop).map_err(|e| IoError::InDoubt(e.to_string()))
            }
        }
    }

    fn submit(&self, path: &Path, command: &Command) -> Result<Outcome, IoError> {
        let is_lio = self.properties.is_lio();
        if is_lio {
            // Lets a conflict or unit attention hit a harmless command. A machine that was paused
            // may have no other sign of it: its clock can have stopped, too.
            let probe = path.call(&Command::empty_write(lba(self.window)));
            probe.map_err(without_effect)?;
        }
        // R1: immediately before each submission.
        if boottime() >= self.until {
            return Err(IoError::LeaseExpired);
        }
        let outcome = path.send_once(command);
        if is_lio && matches!(outcome, Outcome::Conflict | Outcome::Again(_)) {
            tracing::error!(
                event = "array_fault",
                path = path.name.device,
                "LIO has refused a COMPARE AND WRITE, after which it may grant a lock to two \
                 hosts; unmount everywhere and restart the target"
            );
        }
        Ok(outcome)
    }
}

fn lba(block: Window) -> u64 {
    block.start / block.len as u64
}

fn read(path: &Path, block: Window) -> Result<Vec<u8>, IoError> {
    let data = path.call(&Command::read(lba(block), block.len));
    let data = data.map_err(without_effect)?;
    match data.len() == block.len {
        true => Ok(data),
        false => Err(IoError::Failed(format!("READ on {} was short", path.name.device))),
    }
}
