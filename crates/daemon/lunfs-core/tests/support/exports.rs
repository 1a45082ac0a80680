//! Exports and their guests, on a machine in memory.

use std::rc::Rc;

use futures_util::FutureExt as _;
use lunfs_core::env::{Instant, IoError, Lun};
use lunfs_core::export::machine::Client;
use lunfs_core::export::redo_log::{LogLocation, RedoLog};
use lunfs_core::export::{Attachment, BlockFile, Writable};
use lunfs_core::{DirectLun, FileId, Kind, Segment, Volume};
use lunfs_testkit::MemoryMachine;

/// The path of the only redo log.
pub const LOG: &str = "log";

/// A machine on which the processes 1 and 2 run.
pub fn machine(boot: u8) -> Rc<MemoryMachine> {
    let machine = MemoryMachine::new([boot; 16], 1 << 20);
    machine.processes.borrow_mut().extend([1, 2]);
    machine
}

pub fn client(pid: u64) -> Option<Client> {
    Some(Client { pid, start: 1, socket: 1 })
}

/// The LUN as a guest thread reaches it.
pub struct GuestLun(pub Rc<dyn Lun>);

impl DirectLun for GuestLun {
    type Buffer = Vec<u8>;
    const UNIT: u64 = 512;

    async fn read_range(&self, at: u64, len: usize) -> Result<Vec<u8>, IoError> {
        self.0.read(at, len).await
    }

    async fn write_segments(
        &self,
        segments: &[Segment],
        until: Instant,
        data: Vec<u8>,
    ) -> (Vec<u8>, Vec<IoError>) {
        let (mut rest, mut errors) = (&data[..], Vec::new());
        for Segment { at, len } in segments {
            let part = rest.split_off(..*len as usize).expect("the data fills the segments");
            errors
                .extend(self.0.write(at.expect("mapped"), part.to_vec(), false, until).await.err());
        }
        (data, errors)
    }
}

/// The only export of a daemon. Drop it when that has ended.
pub struct Export {
    pub file: BlockFile,
}

impl Export {
    pub async fn new(
        v: &Rc<Volume>,
        on: &Rc<MemoryMachine>,
        id: FileId,
        is_shared: bool,
    ) -> Export {
        let machine = on.seen_by(Rc::new(()));
        let location = LogLocation { machine: Rc::clone(&machine), path: LOG.into() };
        let (redo_log, writer_lock) = (Rc::new(RedoLog::new(location)), (!is_shared).then_some(1));
        let file = BlockFile::open(v, &machine, id, Some(Writable { redo_log, writer_lock })).await;
        Export { file: file.expect("open") }
    }

    /// Connects a process.
    pub async fn enter(&self, pid: u64) -> Result<(), Kind> {
        self.file.enter(client(pid), Attachment::Client).await.map_err(|e| e.kind)
    }

    /// The same. `false`: it is refused.
    pub async fn admits(&self, pid: u64) -> bool {
        match self.enter(pid).await {
            Err(Kind::Invalid | Kind::Stale) => false,
            entered => entered.map(|()| true).expect("enter"),
        }
    }

    /// The message with which a process is refused.
    pub async fn refusal(&self, pid: u64) -> String {
        self.file.enter(client(pid), Attachment::Client).await.expect_err("admitted").to_string()
    }

    pub async fn exit(&self, pid: u64) {
        self.file.exit(client(pid)).await;
    }

    /// Begins a write through the core, and abandons it at its first wait.
    pub fn abandon_write(&self, at: u64, data: &[u8]) {
        drop(self.file.write(None::<&GuestLun>, at, data.to_vec()).now_or_never());
    }

    /// Writes through the core, without a flush.
    pub async fn write(&self, at: u64, data: &[u8]) {
        self.file.write(None::<&GuestLun>, at, data.to_vec()).await.expect("write");
    }

    /// Writes as a guest thread does. Returns whether that bypassed the core.
    pub async fn write_direct(&self, lun: &GuestLun, at: u64, data: &[u8]) -> bool {
        self.file.write(Some(lun), at, data.to_vec()).await.expect("write")
    }
}
