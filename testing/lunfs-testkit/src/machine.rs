//! A machine's processes and redo logs in memory, shared by its daemons.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::rc::Rc;

use lunfs_core::env::IoFuture;
use lunfs_core::export::machine::{Batch, Client, LogFile, Machine, Open};
use tokio::sync::mpsc::UnboundedSender;

/// One boot of a machine.
pub struct MemoryMachine {
    boot: [u8; 16],
    half_len: u64,
    logs: RefCell<BTreeMap<PathBuf, Rc<Contents>>>,
    /// The IDs of the processes that run.
    pub processes: RefCell<BTreeSet<u64>>,
    /// The flushes of the LUN that have failed.
    pub failed_flushes: Cell<u64>,
}

#[derive(Default)]
struct Contents {
    bytes: RefCell<Vec<u8>>,
    is_locked: Cell<bool>,
}

/// The tasks and the faults of one daemon.
pub trait Daemon {
    /// Runs a task of the daemon.
    fn spawn(&self, task: IoFuture<()>);
    /// Precedes each change of a log. `false`: the daemon has died, so the change is left out.
    fn reaches_next_change(&self) -> bool;
    /// How many bytes of an append are written. It fails unless that is all of them.
    fn appended_len(&self, len: u64) -> u64;
}

impl MemoryMachine {
    /// A machine without logs or processes.
    pub fn new(boot: [u8; 16], half_len: u64) -> Rc<MemoryMachine> {
        let (logs, processes, failed_flushes) = Default::default();
        Rc::new(MemoryMachine { boot, half_len, logs, processes, failed_flushes })
    }

    /// The machine as a daemon sees it.
    pub fn seen_by(self: &Rc<Self>, daemon: Rc<dyn Daemon>) -> Rc<dyn Machine> {
        Rc::new(View {
            machine: Rc::clone(self),
            daemon,
            failed_flushes: self.failed_flushes.get(),
        })
    }

    /// Whether a daemon has locked this log.
    pub fn is_locked(&self, path: &Path) -> bool {
        self.logs.borrow().get(path).is_some_and(|log| log.is_locked.get())
    }

    /// Removes a log behind the back of the daemons.
    pub fn remove(&self, path: &Path) {
        self.logs.borrow_mut().remove(path);
    }
}

struct View {
    machine: Rc<MemoryMachine>,
    failed_flushes: u64,
    daemon: Rc<dyn Daemon>,
}

impl Machine for View {
    fn boot_id(&self) -> io::Result<[u8; 16]> {
        Ok(self.machine.boot)
    }

    fn is_alive(&self, client: &Client) -> bool {
        self.machine.processes.borrow().contains(&client.pid)
    }

    fn process_name(&self, _pid: u64) -> Option<String> {
        None
    }

    fn failed_flushes(&self) -> u64 {
        self.failed_flushes
    }

    fn half_len(&self) -> u64 {
        self.machine.half_len
    }

    fn logs(&self) -> Vec<PathBuf> {
        self.machine.logs.borrow().keys().cloned().collect()
    }

    fn open_log(&self, path: &Path, how: Open) -> io::Result<Option<Box<dyn LogFile>>> {
        if how == Open::Created && self.daemon.reaches_next_change() {
            self.machine.logs.borrow_mut().entry(path.to_owned()).or_default();
        }
        let Some(contents) = self.machine.logs.borrow().get(path).cloned() else { return Ok(None) };
        let has_lock = how != Open::Unlocked;
        if has_lock && contents.is_locked.replace(true) {
            return Ok(None);
        }
        Ok(Some(Box::new(Log { contents, has_lock, daemon: Rc::clone(&self.daemon) })))
    }

    fn remove_log(&self, path: &Path) -> io::Result<()> {
        if self.daemon.reaches_next_change() {
            self.machine.remove(path);
        }
        Ok(())
    }

    fn spawn_appender(&self, task: IoFuture<()>) {
        self.daemon.spawn(task);
    }
}

struct Log {
    contents: Rc<Contents>,
    has_lock: bool,
    daemon: Rc<dyn Daemon>,
}

impl Contents {
    fn write(&self, at: u64, data: &[u8]) {
        let (mut bytes, end) = (self.bytes.borrow_mut(), at as usize + data.len());
        if bytes.len() < end {
            bytes.resize(end, 0);
        }
        bytes[at as usize..end].copy_from_slice(data);
    }
}

impl Log {
    fn change(&self, change: impl FnOnce(&Contents)) -> io::Result<()> {
        assert!(self.has_lock, "only the daemon that has locked a log changes it");
        if self.daemon.reaches_next_change() {
            change(&self.contents);
        }
        Ok(())
    }
}

impl LogFile for Log {
    fn read(&self, len_max: u64) -> io::Result<Vec<u8>> {
        let bytes = self.contents.bytes.borrow();
        Ok(bytes[..bytes.len().min(len_max as usize)].to_vec())
    }

    fn write(&self, at: u64, bytes: &[u8]) -> io::Result<()> {
        self.change(|contents| contents.write(at, bytes))
    }

    fn append(&self, batches: Vec<Batch>, results: UnboundedSender<io::Result<()>>) {
        let (contents, daemon) = (Rc::clone(&self.contents), Rc::clone(&self.daemon));
        self.daemon.spawn(Box::pin(async move {
            for batch in batches {
                if !daemon.reaches_next_change() {
                    return;
                }
                let len = daemon.appended_len(batch.len);
                contents.write(batch.at, &Vec::from_iter(batch.parts()).concat()[..len as usize]);
                if len < batch.len {
                    return drop(results.send(Err(io::ErrorKind::StorageFull.into())));
                }
                drop(results.send(Ok(())));
            }
        }));
    }

    fn truncate(&self, len: u64) -> io::Result<()> {
        self.change(|contents| contents.bytes.borrow_mut().resize(len as usize, 0))
    }

    fn free(&self, at: u64, len: u64) -> io::Result<()> {
        self.change(|contents| contents.write(at, &vec![0; len as usize]))
    }

    fn is_short_of_space(&self) -> io::Result<bool> {
        Ok(false)
    }
}

impl Drop for Log {
    fn drop(&mut self) {
        if self.has_lock {
            self.contents.is_locked.set(false);
        }
    }
}
