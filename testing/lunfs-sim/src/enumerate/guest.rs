//! The client of an export, whose disk gets a flush log.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use lunfs_core::export::machine::Client;
use lunfs_core::export::redo_log::{LogLocation, RedoLog};
use lunfs_core::export::{Attachment, BlockFile, Writable};
use lunfs_core::{FileId, FlushLogLimits, Result, Volume};
use lunfs_testkit::MemoryMachine;

use super::step::VolumeOp;
use crate::lun::HostLun;

const CLIENT: Option<Client> = Some(Client { pid: 1, start: 1, socket: 1 });
const LIMITS: FlushLogLimits =
    FlushLogLimits { blocks: 8, commits: 1, idle: Duration::from_millis(500) };

/// The only guest of a host.
#[derive(Default)]
pub struct Guest(RefCell<Option<Rc<BlockFile>>>);

impl Guest {
    async fn connected(&self, volume: &Rc<Volume>, disk: FileId) -> Result<Rc<BlockFile>> {
        if let Some(file) = self.0.borrow().clone() {
            return Ok(file);
        }
        volume.inodes.limit_flush_logs(LIMITS);
        let machine = MemoryMachine::new([1; 16], 128 << 10);
        machine.processes.borrow_mut().insert(1);
        let machine = machine.seen_by(Rc::new(()));
        let location = LogLocation { machine: Rc::clone(&machine), path: "log".into() };
        let writable = Writable { redo_log: Rc::new(RedoLog::new(location)), writer_lock: Some(2) };
        let file = Rc::new(BlockFile::open(volume, &machine, disk, Some(writable)).await?);
        file.enter(CLIENT, Attachment::Client).await?;
        self.0.replace(Some(Rc::clone(&file)));
        Ok(file)
    }

    pub async fn write(&self, on: &Rc<Volume>, disk: FileId, at: u64, data: Vec<u8>) -> Result<()> {
        self.connected(on, disk).await?.write(None::<&HostLun>, at, data).await.map(drop)
    }

    pub async fn flush(&self, on: &Rc<Volume>, disk: FileId) -> Result<()> {
        self.connected(on, disk).await?.flush_for_client().await
    }

    pub async fn leave(&self, on: &Rc<Volume>, disk: FileId) -> Result<()> {
        self.connected(on, disk).await?.exit(CLIENT).await;
        self.0.take();
        Ok(())
    }
}

/// Opens a log, wraps around its end, and overwrites a record's bytes with and without another.
pub fn steps(disk: &str) -> Vec<VolumeOp> {
    let flushed = |at, len, salt| {
        [
            VolumeOp::GuestWrite { path: disk.into(), at, len, salt },
            VolumeOp::GuestFlush(disk.into()),
        ]
    };
    [
        &flushed(40_960, 4096, 72)[..],
        &[VolumeOp::Idle(150)],
        &flushed(45_056, 4096, 73),
        &flushed(45_568, 512, 74),
        &flushed(45_056, 32_768, 75),
        &flushed(530_432, 512, 76),
        &flushed(4096, 8192, 77),
        &[VolumeOp::GuestLeaves(disk.into()), VolumeOp::Idle(20)],
    ]
    .concat()
}
