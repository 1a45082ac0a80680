//! Exports and their guests, on a machine in memory.

use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::pin::pin;
use std::rc::Rc;

use futures_util::FutureExt as _;
use lunfs_core::env::{Instant, IoError, IoFuture};
use lunfs_core::export::machine::Client;
use lunfs_core::export::redo_log::{LogLocation, RedoLog};
use lunfs_core::export::{Attachment, BlockFile, Writable};
use lunfs_core::{DirectLun, FileId, Kind, Segment, Volume};
use lunfs_testkit::{Daemon, MemoryMachine};

/// The path of the only redo log.
pub const LOG: &str = "log";

/// Runs the tasks of all daemons on request.
#[derive(Default)]
pub struct Tasks {
    pub waiting: RefCell<Vec<IoFuture<()>>>,
    pub fails_next_append: Cell<bool>,
}

impl Daemon for Tasks {
    fn spawn(&self, task: IoFuture<()>) {
        self.waiting.borrow_mut().push(task);
    }

    fn reaches_next_change(&self) -> bool {
        true
    }

    fn appended_len(&self, len: u64) -> u64 {
        len - u64::from(self.fails_next_append.take())
    }
}

impl Tasks {
    /// Polls each task once.
    pub fn step(&self) {
        for mut task in self.waiting.take() {
            if (&mut task).now_or_never().is_none() {
                self.spawn(task);
            }
        }
    }
}

/// A machine on which the processes 1 and 2 run.
pub fn machine(boot: u8) -> Rc<MemoryMachine> {
    let machine = MemoryMachine::new([boot; 16], 1 << 20);
    machine.processes.borrow_mut().extend([1, 2]);
    machine
}

fn client(pid: u64) -> Option<Client> {
    Some(Client { pid, start: 1, socket: 1 })
}

/// Stands for the LUN of guests that make no direct I/O.
enum NoLun {}

impl DirectLun for NoLun {
    type Buffer = Vec<u8>;
    const UNIT: u64 = 512;

    async fn read_range(&self, _: u64, _: usize) -> Result<Vec<u8>, IoError> {
        match *self {}
    }

    async fn write_segments(
        &self,
        _: &[Segment],
        _: Instant,
        _: Vec<u8>,
    ) -> (Vec<u8>, Vec<IoError>) {
        match *self {}
    }
}

/// The only export of a daemon. Drop it when that has ended.
pub struct Export {
    pub file: BlockFile,
    tasks: Rc<Tasks>,
}

impl Export {
    pub async fn new(
        v: &Rc<Volume>,
        on: &Rc<MemoryMachine>,
        id: FileId,
        is_shared: bool,
    ) -> Export {
        let tasks = Rc::<Tasks>::default();
        let machine = on.seen_by(Rc::<Tasks>::clone(&tasks));
        let location = LogLocation { machine: Rc::clone(&machine), path: LOG.into() };
        let (redo_log, writer_lock) = (Rc::new(RedoLog::new(location)), (!is_shared).then_some(1));
        let file = BlockFile::open(v, &machine, id, Some(Writable { redo_log, writer_lock })).await;
        Export { file: file.expect("open"), tasks }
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

    /// Begins a write under an armed log, and abandons it once its entry, if any, is appended.
    pub fn write_until_logged(&self, at: u64, data: &[u8]) {
        drop(self.file.write(None::<&NoLun>, at, data.to_vec()).now_or_never());
        while !self.tasks.waiting.borrow().is_empty() {
            self.tasks.step();
        }
    }

    /// Writes without a flush.
    pub async fn write(&self, at: u64, data: &[u8]) {
        let mut writing = pin!(self.file.write(None::<&NoLun>, at, data.to_vec()));
        let with_appends = poll_fn(|context| {
            let written = writing.as_mut().poll(context);
            while !self.tasks.waiting.borrow().is_empty() {
                self.tasks.step();
            }
            written
        });
        with_appends.await.expect("write");
    }
}
