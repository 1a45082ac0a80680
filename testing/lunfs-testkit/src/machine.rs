//! A machine's processes and redo logs in memory, shared by its daemons.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::Arc;

use lunfs_core::export::machine::{Client, LogFile, LogLayout, Machine, Open};
use send_wrapper::SendWrapper;

/// The segments of a log.
const SEGMENTS: usize = 4;

/// One boot of a machine.
pub struct MemoryMachine {
    boot: [u8; 16],
    layout: LogLayout,
    logs: RefCell<BTreeMap<PathBuf, Rc<Contents>>>,
    /// The IDs of the processes that run.
    pub processes: RefCell<BTreeSet<u64>>,
    /// The flushes of the LUN that have failed.
    pub failed_flushes: Cell<u64>,
    /// Listing or opening logs fails after this many further successes, until it is reset.
    pub opens_left: Cell<Option<u32>>,
}

#[derive(Default)]
struct Contents {
    bytes: RefCell<Vec<u8>>,
    is_locked: Cell<bool>,
}

/// The faults of one daemon. By default it has none.
pub trait Daemon {
    /// Precedes each change of a log. `false`: the daemon has died, so the change is left out.
    fn reaches_next_change(&self) -> bool {
        true
    }
    /// Follows the publication of an entry.
    fn has_published(&self) {}
    /// Whether a log's header can be written.
    fn may_write(&self) -> bool {
        true
    }
    /// Whether a log gets more memory.
    fn has_memory(&self) -> bool {
        true
    }
}

/// A daemon without faults.
impl Daemon for () {}

impl MemoryMachine {
    /// A machine without logs or processes. Each segment of a log has `data_len` bytes of data.
    pub fn new(boot: [u8; 16], data_len: u64) -> Rc<MemoryMachine> {
        let (logs, processes, failed_flushes, opens_left) = Default::default();
        let layout = LogLayout { segments: SEGMENTS, data_len };
        Rc::new(MemoryMachine { boot, layout, logs, processes, failed_flushes, opens_left })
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

    fn count_open(&self) -> io::Result<()> {
        match self.opens_left.get() {
            Some(0) => return Err(io::Error::other("too many open files")),
            left => self.opens_left.set(left.map(|left| left - 1)),
        }
        Ok(())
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

    fn log_layout(&self) -> LogLayout {
        self.machine.layout
    }

    fn logs(&self) -> io::Result<Vec<PathBuf>> {
        self.machine.count_open()?;
        Ok(self.machine.logs.borrow().keys().cloned().collect())
    }

    fn open_log(&self, path: &Path, how: Open) -> io::Result<Option<Arc<dyn LogFile>>> {
        self.machine.count_open()?;
        if how == Open::Created && self.daemon.reaches_next_change() {
            self.machine.logs.borrow_mut().entry(path.to_owned()).or_default();
        }
        let Some(contents) = self.machine.logs.borrow().get(path).cloned() else { return Ok(None) };
        let has_lock = how != Open::Unlocked;
        if has_lock && contents.is_locked.replace(true) {
            return Ok(None);
        }
        let log = Log { contents, has_lock, daemon: Rc::clone(&self.daemon) };
        Ok(Some(Arc::new(OneThreadLog(SendWrapper::new(log)))))
    }

    fn remove_log(&self, path: &Path) -> io::Result<()> {
        if self.daemon.reaches_next_change() {
            self.machine.remove(path);
        }
        Ok(())
    }
}

/// Simulated guest threads are tasks of the core thread.
struct OneThreadLog(SendWrapper<Log>);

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

    /// Panics beyond the allocated memory.
    fn overwrite(&self, at: u64, data: &[u8]) {
        self.bytes.borrow_mut()[at as usize..][..data.len()].copy_from_slice(data);
    }
}

impl Log {
    fn change(&self, change: impl FnOnce(&Contents)) {
        assert!(self.has_lock, "only the daemon that has locked a log changes it");
        if self.daemon.reaches_next_change() {
            change(&self.contents);
        }
    }
}

impl LogFile for OneThreadLog {
    fn read(&self, len_max: u64) -> io::Result<Vec<u8>> {
        let bytes = self.0.contents.bytes.borrow();
        Ok(bytes[..bytes.len().min(len_max as usize)].to_vec())
    }

    fn write(&self, at: u64, bytes: &[u8]) -> io::Result<()> {
        if at == 0 && !self.0.daemon.may_write() {
            return Err(io::ErrorKind::Other.into());
        }
        self.0.change(|contents| contents.write(at, bytes));
        Ok(())
    }

    fn allocate(&self, at: u64, len: u64) -> io::Result<()> {
        if !self.0.daemon.has_memory() {
            return Err(io::ErrorKind::StorageFull.into());
        }
        self.write(at + len, &[])
    }

    fn fill(&self, at: u64, bytes: &[u8]) {
        let (first, second) = bytes.split_at(bytes.len() / 2);
        self.0.change(|contents| contents.overwrite(at, first));
        self.0.change(|contents| contents.overwrite(at + first.len() as u64, second));
    }

    fn copy(&self, at: u64, bytes: &mut [u8]) {
        // A daemon that is dying has not filled it, and sends nothing either.
        let contents = self.0.contents.bytes.borrow();
        contents.iter().skip(at as usize).zip(bytes).for_each(|(from, to)| *to = *from);
    }

    fn publish(&self, at: u64, word: u64) {
        self.0.change(|contents| contents.overwrite(at, &word.to_le_bytes()));
        self.0.daemon.has_published();
    }

    fn truncate(&self, len: u64) -> io::Result<()> {
        self.0.change(|contents| contents.bytes.borrow_mut().resize(len as usize, 0));
        Ok(())
    }

    fn free(&self, at: u64, len: u64) -> io::Result<()> {
        self.write(at, &vec![0; len as usize])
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
