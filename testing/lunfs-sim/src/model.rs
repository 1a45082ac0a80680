//! The reference model: the results that a read of the volume may return.
//!
//! It tracks when operations were called, acknowledged and made durable. It knows nothing of
//! blocks, locks or journals.

pub mod content;
pub mod file;
pub mod linear;
pub mod names;
pub mod ranges;
pub mod register;
pub mod snapshots;

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::rc::Rc;

use lunfs_core::FileId;

use crate::executor::Owner;
use crate::finding::Findings;
use file::{Change, FileModel, Pending};
use linear::{Linear, NameReply};
use names::{Names, Tree};
use ranges::Ranges;
use register::{ChangeNo, Deaths, Register};
use snapshots::{Frozen, Listed, Snapshots};

/// Dead processes with their ticks of death, and the observations in progress.
#[derive(Debug, Default)]
struct Dead {
    died: RefCell<BTreeMap<Owner, u64>>,
    observations: RefCell<BTreeSet<u64>>,
}

impl Deaths for Dead {
    fn died(&self, process: Owner) -> Option<u64> {
        self.died.borrow().get(&process).copied()
    }

    fn oldest_observation(&self) -> u64 {
        self.observations.borrow().first().copied().unwrap_or(u64::MAX)
    }
}

/// An observation (read, lookup, getattr) that is in progress until dropped.
pub struct Observation {
    model: Rc<Model>,
    /// The tick at which it began.
    pub from: u64,
}

impl Drop for Observation {
    fn drop(&mut self) {
        self.model.dead.observations.borrow_mut().remove(&self.from);
    }
}

/// A namespace change in flight.
#[derive(Clone, Debug)]
pub struct PendingNames {
    worker: usize,
    sequence: u64,
    shared: Vec<(String, ChangeNo)>,
}

impl PendingNames {
    /// Its sequence number among its worker's operations.
    pub fn sequence(&self) -> u64 {
        self.sequence
    }
}

/// The reference model of one world.
pub struct Model {
    findings: Rc<Findings>,
    tick: Cell<u64>,
    next_number: Cell<u64>,
    dead: Dead,
    files: RefCell<BTreeMap<u64, FileModel>>,
    ids: RefCell<BTreeMap<u64, FileId>>,
    shared: RefCell<BTreeMap<String, Register<Option<u64>>>>,
    /// Permission bits, which are not ordered with names: each file's are durable by themselves.
    modes: RefCell<BTreeMap<u64, Register<u32>>>,
    workers: RefCell<Vec<Names>>,
    /// Names that all workers create and remove.
    common_names: RefCell<BTreeMap<String, Linear>>,
    bytes_checked: Cell<u64>,
    snapshots: RefCell<Snapshots>,
    ranges: RefCell<Ranges>,
    /// The last number that is durable in both disks of each host's pair.
    pairs: RefCell<BTreeMap<usize, u64>>,
}

impl Model {
    /// A model of an empty volume used by `workers` workers.
    pub fn new(findings: &Rc<Findings>, workers: usize) -> Rc<Model> {
        Rc::new(Model {
            findings: Rc::clone(findings),
            tick: Cell::new(1),
            next_number: Cell::new(1),
            dead: Dead::default(),
            files: RefCell::default(),
            ids: RefCell::default(),
            shared: RefCell::default(),
            modes: RefCell::default(),
            workers: RefCell::new(vec![Names::default(); workers]),
            common_names: RefCell::default(),
            bytes_checked: Cell::new(0),
            snapshots: RefCell::default(),
            ranges: RefCell::default(),
            pairs: RefCell::default(),
        })
    }

    /// The next tick. Take one before each call and one after each return.
    pub fn tick(&self) -> u64 {
        self.tick.set(self.tick.get() + 1);
        self.tick.get()
    }

    /// Begins an observation.
    pub fn begin_observation(self: &Rc<Self>) -> Observation {
        let from = self.tick();
        self.dead.observations.borrow_mut().insert(from);
        Observation { model: Rc::clone(self), from }
    }

    /// Bytes that were compared so far.
    pub fn bytes_checked(&self) -> u64 {
        self.bytes_checked.get()
    }

    fn report(&self, by: Owner, result: Result<(), String>) -> bool {
        match result {
            Ok(()) => true,
            Err(what) => {
                self.findings.add(by, what);
                false
            }
        }
    }

    // Processes.

    /// Records the death of a process; its volatile changes may be lost.
    pub fn died(&self, process: Owner, workers: &[usize]) {
        let tick = self.tick();
        self.dead.died.borrow_mut().insert(process, tick);
        self.common_names.borrow_mut().values_mut().for_each(|name| name.died(process));
        for &worker in workers {
            self.workers.borrow_mut()[worker].in_doubt = true;
        }
    }

    /// A process made everything durable that it had acknowledged before `tick`.
    pub fn synced(&self, process: Owner, tick: u64, workers: &[usize]) {
        for file in self.files.borrow_mut().values_mut() {
            file.harden(process, tick, &self.dead);
        }
        for modes in self.modes.borrow_mut().values_mut() {
            modes.harden(process, tick, &self.dead);
        }
        for &worker in workers {
            let sequence = {
                let names = &mut self.workers.borrow_mut()[worker];
                // Changes of an earlier process that have not been audited may already be lost.
                if names.in_doubt { None } else { Some(names.harden_before(tick)) }
            };
            if let Some(sequence) = sequence {
                self.harden_shared(process, sequence, worker);
            }
        }
    }

    fn harden_shared(&self, process: Owner, sequence: u64, worker: usize) {
        let prefix = shared_prefix(worker);
        for (name, register) in self.shared.borrow_mut().range_mut(prefix.clone()..) {
            if !name.starts_with(&prefix) {
                break;
            }
            register.harden_up_to(process, sequence, &self.dead);
        }
    }

    // Bytes.

    /// Allocates a model number.
    pub fn new_number(&self) -> u64 {
        let number = self.next_number.get();
        self.next_number.set(number + 1);
        number
    }

    /// A new empty file.
    pub fn new_file(&self) -> u64 {
        let number = self.new_number();
        self.files.borrow_mut().insert(number, FileModel::new(number));
        number
    }

    /// The identity that the volume gave to `number`.
    pub fn identify(&self, number: u64, id: FileId) {
        self.ids.borrow_mut().insert(number, id);
        if let Some(file) = self.files.borrow_mut().get_mut(&number) {
            file.id = Some(id);
        }
    }

    /// The identity of `number` on the volume, if it is known.
    pub fn id(&self, number: u64) -> Option<FileId> {
        self.ids.borrow().get(&number).copied()
    }

    /// The file whose lock covers the data. `None` for a disk, whose data may be in any layer,
    /// including those of clones.
    pub fn holder_of_bytes(&self, number: u64) -> Option<FileId> {
        let is_disk = self.files.borrow().get(&number).is_some_and(|file| file.is_disk);
        self.id(number).filter(|_| !is_disk)
    }

    /// Calls `act` with the model of a file.
    pub fn with_file<T>(&self, number: u64, act: impl FnOnce(&mut FileModel) -> T) -> T {
        let mut files = self.files.borrow_mut();
        act(files.entry(number).or_insert_with(|| FileModel::new(number)))
    }

    /// The size of a file after all calls so far.
    pub fn size(&self, number: u64) -> u64 {
        self.with_file(number, |file| file.size())
    }

    /// Begins a data change. Also returns the write number for its tags.
    pub fn begin_bytes(&self, number: u64, change: &Change, by: Owner) -> (Pending, u64) {
        let tick = self.tick();
        self.with_file(number, |file| {
            let write = file.next_write();
            (file.begin(change, write, by, tick), write)
        })
    }

    /// Begins a rollback of file `number`.
    pub fn begin_rollback(&self, number: u64, to: &Frozen, by: Owner) -> Pending {
        let tick = self.tick();
        self.with_file(number, |file| file.begin_rollback(to, by, tick))
    }

    /// Records that a data change was acknowledged.
    pub fn acknowledge_bytes(&self, number: u64, pending: &Pending) {
        let tick = self.tick();
        self.with_file(number, |file| file.acknowledge(pending, tick, &self.dead));
    }

    /// Records that a data change failed.
    pub fn doubt_bytes(&self, number: u64, pending: &Pending) {
        let tick = self.tick();
        self.with_file(number, |file| file.doubt(pending, tick));
    }

    /// Marks mode changes made by `by` before `tick` as durable.
    pub fn harden_mode(&self, number: u64, by: Owner, tick: u64) {
        if let Some(modes) = self.modes.borrow_mut().get_mut(&number) {
            modes.harden(by, tick, &self.dead);
        }
    }

    /// Calls `act` with the mode of file `number`, which was created with mode `usual`.
    pub fn with_mode<T>(
        &self,
        number: u64,
        usual: u32,
        act: impl FnOnce(&mut Register<u32>, u64) -> T,
    ) -> T {
        let tick = self.tick();
        let mut modes = self.modes.borrow_mut();
        act(modes.entry(number).or_insert_with(|| Register::new(usual)), tick)
    }

    /// Checks the mode returned by an observation that began at tick `from`.
    pub fn check_mode(&self, number: u64, usual: u32, found: u32, by: Owner, from: u64) -> bool {
        let result = self.with_mode(number, usual, |modes, now| {
            let allowed = modes.allowed(from, &self.dead);
            let seen: Vec<ChangeNo> =
                allowed.iter().filter(|(_, mode)| **mode == found).map(|(no, _)| *no).collect();
            if seen.is_empty() {
                let history = modes.history();
                return Err(format!("file {number} has mode {found}; allowed: {history}"));
            }
            modes.observe(&seen, by, (from, now), &self.dead);
            Ok(())
        });
        self.report(by, result)
    }

    /// Marks data changes made by `by` before `tick` as durable.
    pub fn harden_bytes(&self, number: u64, by: Owner, tick: u64) {
        self.with_file(number, |file| file.harden(by, tick, &self.dead));
    }

    /// Checks the data returned by a read that began at tick `from`.
    pub fn check_bytes(
        &self,
        number: u64,
        range: Range<u64>,
        found: &[u8],
        by: Owner,
        from: u64,
    ) -> bool {
        let span = (from, self.tick());
        self.bytes_checked.set(self.bytes_checked.get() + found.len() as u64);
        let result =
            self.with_file(number, |file| file.check_bytes(range, found, by, span, &self.dead));
        self.report(by, result)
    }

    /// Checks the size returned by an observation that began at tick `from`.
    pub fn check_size(&self, number: u64, found: u64, by: Owner, from: u64) -> bool {
        let span = (from, self.tick());
        let result = self.with_file(number, |file| file.check_size(found, by, span, &self.dead));
        self.report(by, result)
    }

    /// The whole file was read; `tail` is the part of its last block.
    pub fn settle_file(&self, number: u64, size: u64, tail: &[u8], by: Owner, from: u64) {
        let span = (from, self.tick());
        self.with_file(number, |file| file.settle_end(size, tail, by, span, &self.dead));
    }

    /// The current contents of a file; `None` if they are ambiguous.
    pub fn freeze(&self, number: u64) -> Option<Rc<Frozen>> {
        let now = self.tick();
        self.with_file(number, |file| file.freeze(now, &self.dead)).map(Rc::new)
    }

    /// Calls `act` with the snapshots of all disks.
    pub fn with_snapshots<T>(&self, act: impl FnOnce(&mut Snapshots) -> T) -> T {
        act(&mut self.snapshots.borrow_mut())
    }

    /// Calls `act` with all byte-range locks.
    pub fn with_ranges<T>(&self, act: impl FnOnce(&mut Ranges) -> T) -> T {
        act(&mut self.ranges.borrow_mut())
    }

    /// Records that `number` is durable in both disks of a host's pair.
    pub fn count_pair(&self, host: usize, number: u64) {
        self.pairs.borrow_mut().insert(host, number);
    }

    /// The last number known to be durable in a host's pair.
    pub fn counted_pair(&self, host: usize) -> u64 {
        self.pairs.borrow().get(&host).copied().unwrap_or(0)
    }

    /// Checks the listed snapshots of a disk.
    pub fn check_snapshots(&self, number: u64, found: &[Listed], by: Owner) -> bool {
        let result = self.with_snapshots(|all| all.check(number, found, &self.dead));
        self.report(by, result)
    }

    // Names.

    /// Calls `act` with the namespace of a worker.
    pub fn with_names<T>(&self, worker: usize, act: impl FnOnce(&mut Names) -> T) -> T {
        act(&mut self.workers.borrow_mut()[worker])
    }

    /// The namespace of a worker after all calls so far.
    pub fn tree(&self, worker: usize) -> Rc<Tree> {
        self.with_names(worker, |names| names.newest())
    }

    /// Begins a namespace change that results in `tree` and affects the files `touches`.
    pub fn begin_names(
        &self,
        worker: usize,
        tree: Tree,
        touches: Vec<u64>,
        by: Owner,
    ) -> PendingNames {
        let tick = self.tick();
        let changes = self.tree(worker).shared_changes(&tree);
        let left = self.tree(worker).numbers();
        for gone in left.difference(&tree.numbers()) {
            if self.files.borrow().contains_key(gone) {
                self.with_file(*gone, |file| file.is_unlinking = true);
            }
        }
        let sequence = self.with_names(worker, |names| names.begin(tree, touches));
        let mut shared = self.shared.borrow_mut();
        let begun = changes.into_iter().map(|(name, value)| {
            let register = shared.entry(name.clone()).or_insert_with(|| Register::new(None));
            let change = register.begin(value, by, tick, sequence);
            (name, change)
        });
        PendingNames { worker, sequence, shared: begun.collect() }
    }

    fn each_shared(
        &self,
        pending: &PendingNames,
        act: impl Fn(&mut Register<Option<u64>>, ChangeNo),
    ) {
        let mut shared = self.shared.borrow_mut();
        for (name, change) in &pending.shared {
            if let Some(register) = shared.get_mut(name) {
                act(register, *change);
            }
        }
    }

    /// Records that a namespace change was acknowledged.
    pub fn acknowledge_names(&self, pending: &PendingNames) {
        let tick = self.tick();
        self.with_names(pending.worker, |names| names.acknowledge(pending.sequence, tick));
        self.each_shared(pending, |register, change| register.acknowledge(change, tick));
    }

    /// Records that a namespace change failed.
    pub fn doubt_names(&self, pending: &PendingNames) {
        let tick = self.tick();
        self.each_shared(pending, |register, change| register.doubt(change, tick));
        self.with_names(pending.worker, |names| names.in_doubt = true);
    }

    /// Marks a worker's changes to the names of file `number` as durable.
    pub fn harden_names(&self, worker: usize, number: u64, by: Owner) {
        let sequence = self.with_names(worker, |names| names.harden(number));
        self.harden_shared(by, sequence, worker);
    }

    /// Records that an audit found version `sequence` of a worker's namespace, which also settles
    /// its shared names. `durable`: the process that made it is dead and recovered.
    pub fn found_names(&self, worker: usize, sequence: u64, by: Owner, durable: bool) {
        self.with_names(worker, |names| names.found(sequence, durable));
        let tick = self.tick();
        let tree = self.tree(worker);
        let prefix = shared_prefix(worker);
        let mut shared = self.shared.borrow_mut();
        for (name, register) in shared.range_mut(prefix.clone()..) {
            if !name.starts_with(&prefix) {
                break;
            }
            let path = format!("s/{name}");
            let value = tree.nodes.get(&path).map(|node| node.number);
            let since = self.with_names(worker, |names| names.since(&path));
            register.settle(value, by, tick, since, &self.dead);
        }
    }

    /// Calls `act` with the history of a contended name.
    pub fn with_common_name<T>(&self, name: &str, act: impl FnOnce(&mut Linear) -> T) -> T {
        act(self.common_names.borrow_mut().entry(name.to_owned()).or_default())
    }

    /// Checks the reply to a call on a contended name.
    pub fn check_common_name(&self, name: &str, call: u64, reply: NameReply, by: Owner) {
        let result = self.with_common_name(name, |linear| linear.answer(call, reply));
        self.report(by, result.map_err(|what| format!("the name {name:?}: {what}")));
    }

    /// Checks a lookup of the shared `name` that began at tick `from`. Returns the model number of
    /// the file found.
    pub fn check_shared(
        &self,
        name: &str,
        found: Option<FileId>,
        by: Owner,
        from: u64,
    ) -> Option<u64> {
        let span = (from, self.tick());
        let mut shared = self.shared.borrow_mut();
        let register = shared.entry(name.to_owned()).or_insert_with(|| Register::new(None));
        let allowed = register.allowed(from, &self.dead);
        let matches = |value: &Option<u64>| match (value, found) {
            (None, None) => true,
            (Some(number), Some(id)) => self.id(*number).is_none_or(|known| known == id),
            _ => false,
        };
        let seen: Vec<ChangeNo> =
            allowed.iter().filter(|(_, value)| matches(value)).map(|(change, _)| *change).collect();
        let values: Vec<Option<u64>> = allowed.iter().map(|(_, value)| **value).collect();
        if seen.is_empty() {
            let known: Vec<Option<FileId>> =
                values.iter().map(|value| value.and_then(|number| self.id(number))).collect();
            let what = format!(
                "the shared name {name:?} stands for {found:?}; allowed: {values:?} = {known:?}"
            );
            self.findings.add(by, what);
            return None;
        }
        let number = values.iter().copied().find(|value| matches(value)).flatten();
        let sequences: Vec<(Owner, u64)> = register.sequences(&number, from);
        register.observe(&seen, by, span, &self.dead);
        drop(shared);
        // A change visible on another host has passed a lock release, so it and all earlier changes
        // of its author are durable.
        if let (Some(worker), [(author, sequence)]) = (worker_of(name), sequences.as_slice())
            && *author != by
            && *author != Owner::WORLD
        {
            let durable = self.with_names(worker, |names| names.harden_up_to(*sequence));
            self.harden_shared(*author, durable, worker);
        }
        number
    }

    /// All shared names ever used.
    pub fn shared_names(&self) -> Vec<String> {
        self.shared.borrow().keys().cloned().collect()
    }
}

/// The prefix of a worker's shared names.
pub fn shared_prefix(worker: usize) -> String {
    format!("w{worker}-")
}

fn worker_of(name: &str) -> Option<usize> {
    name.strip_prefix('w')?.split_once('-')?.0.parse().ok()
}
