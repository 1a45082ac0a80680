//! The workload: random operations, each checked against the model.
//!
//! A worker belongs to a host and resumes when the host restarts. It changes only its private
//! directory and its own names in the shared directory. It reads everything in the shared
//! directory, and writes whole blocks of the common files, as all workers do.

pub mod audit;
mod cross_host;
mod data;
mod deletions;
mod disks;
pub(crate) mod kernel;
pub mod kinds;
mod maps;
mod naming;
mod pairs;
mod ranges;
pub mod setup;
mod sources;
mod stress;
mod transfers;

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;

use futures_util::future::select;
use lunfs_core::{Error, FileId, FileKind, Kind, MapCache, NewFile, Volume};

use crate::executor::Owner;
use crate::lun::faults::MILLISECOND;
use crate::model::file::Change;
use crate::model::names::{Node, NodeKind, Tree};
use crate::model::{PendingNames, shared_prefix};
use crate::rng::SeededRng;
use crate::world::{Process, World};

/// The usual limit on a worker's names.
pub const NAMES_MAX: usize = 36;
/// Largest file.
const SIZE_MAX: u64 = 1 << 20;
/// Changes of names after which a worker makes everything durable.
const HISTORY_MAX: usize = 60;

/// The files and directories that the workload starts with.
#[derive(Clone, Debug, Default)]
pub struct Fixture {
    /// The shared directory.
    pub shared: Option<FileId>,
    /// The private directory of each worker.
    pub private: Vec<FileId>,
    /// Files that all workers write, with their model numbers.
    pub common: Vec<(u64, FileId)>,
    /// Directories for unmodelled operations by all workers.
    pub arena: Vec<FileId>,
    /// Two disks of each host.
    pub pairs: Vec<pairs::Pair>,
}

/// How busy workers are.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Pace {
    /// Mean pause between two operations in nanoseconds.
    pub think: u64,
    /// Percentage of operations on objects shared with other hosts.
    pub across: u32,
    /// The number of names at which a worker stops creating more.
    pub names: usize,
}

/// A new file of this kind, with the usual permission bits.
pub fn new_file(kind: FileKind) -> NewFile {
    naming::new(kind, &[])
}

/// Whether a worker continues after an operation.
pub(crate) enum Next {
    /// It continues.
    Continue,
    /// The host has self-fenced.
    Stop,
}

/// One worker in one process.
pub(crate) struct Worker {
    world: Rc<World>,
    owner: Owner,
    process: Rc<Process>,
    volume: Rc<Volume>,
    /// Number among all workers of the world.
    index: usize,
    rng: SeededRng,
    fixture: Fixture,
    pace: Pace,
    map_caches: RefCell<BTreeMap<FileId, Arc<MapCache>>>,
}

/// Runs a worker until its process unmounts or dies.
pub async fn work(world: Rc<World>, owner: Owner, volume: Rc<Volume>, index: usize) {
    let process = world.host_process(owner);
    let fixture = world.fixture.borrow().clone();
    let pace = world.pace.get();
    let rng = world.rng.fork();
    let map_caches = RefCell::default();
    let worker = Worker { world, owner, process, volume, index, rng, fixture, pace, map_caches };
    worker.run().await;
}

impl Worker {
    async fn run(&self) {
        if self.world.model.with_names(self.index, |names| names.in_doubt)
            && let Next::Stop = self.audit(true).await
        {
            return self.stopped().await;
        }
        while !self.process.leave.is_raised() && !self.world.is_idle.get() {
            if let Next::Stop = self.step().await {
                return self.stopped().await;
            }
            self.take_grants();
            let think = self.world.executor.sleep(self.rng.around(self.world.pace.get().think));
            // An unmount request interrupts a long pause.
            select(pin!(think), pin!(self.process.leave.wait())).await;
        }
        self.process.working.set(self.process.working.get() - 1);
    }

    /// Waits for the exit that must follow a self-fence.
    async fn stopped(&self) {
        let _step = self.world.progress.begin(self.owner, "the exit after a self-fence");
        std::future::pending::<()>().await;
    }

    async fn step(&self) -> Next {
        if self.world.model.with_names(self.index, |names| names.in_doubt) {
            return self.audit(false).await;
        }
        if self.world.model.with_names(self.index, |names| names.depth()) > HISTORY_MAX {
            return self.sync().await;
        }
        self.act().await
    }

    // Helpers for all operations.

    fn tree(&self) -> Rc<Tree> {
        self.world.model.tree(self.index)
    }

    /// Identity of the directory or file at `path`.
    fn id_at(&self, path: &str) -> Option<FileId> {
        match path {
            "p" => self.fixture.private.get(self.index).copied(),
            "s" => self.fixture.shared,
            _ => self.world.model.id(self.tree().nodes.get(path)?.number),
        }
    }

    fn pick_node(&self, wanted: impl Fn(&Node) -> bool) -> Option<(String, Node)> {
        let tree = self.tree();
        let nodes: Vec<(&String, &Node)> =
            tree.nodes.iter().filter(|(_, node)| wanted(node)).collect();
        if nodes.is_empty() {
            return None;
        }
        let (path, node) = *self.rng.pick(&nodes);
        Some((path.clone(), node.clone()))
    }

    fn pick_file(&self) -> Option<(String, u64, FileId)> {
        let (path, node) = self.pick_node(|node| node.kind == NodeKind::File)?;
        let id = self.world.model.id(node.number)?;
        Some((path, node.number, id))
    }

    /// A directory of this worker, or the shared one.
    fn pick_directory(&self) -> String {
        let tree = self.tree();
        let mut paths = vec!["p".to_owned(), "s".to_owned(), "s".to_owned()];
        let is_directory = |node: &&Node| node.kind == NodeKind::Directory;
        let own = tree.nodes.iter().filter(|(_, node)| is_directory(node));
        paths.extend(own.map(|(path, _)| path.clone()));
        self.rng.pick(&paths).clone()
    }

    /// A name in `directory` that may or may not exist.
    fn pick_name(&self, directory: &str) -> String {
        let number = self.rng.below(24);
        let mut name = format!("n{number}");
        if number.is_multiple_of(2) {
            // Long names make directories that need nodes, and give them up again.
            let len = 130 + usize::try_from(number).unwrap_or(0) * 4;
            name.push_str(&"x".repeat(len));
        }
        if directory == "s" { format!("{}{name}", shared_prefix(self.index)) } else { name }
    }

    /// Reports an error as a finding unless injected faults explain it.
    fn check_error(&self, what: &str, error: &Error) -> Next {
        self.world.count(|stats| stats.doubts += 1);
        self.world.log(self.owner, || format!("{what}: {:?}: {error}", error.kind));
        let explained = match error.kind {
            Kind::Stopped => return Next::Stop,
            Kind::Io | Kind::Busy => !self.world.is_quiet.get(),
            // The core is expected to report corrupted reads.
            Kind::Corrupt => self.world.may_read_corruption(),
            Kind::NoSpace => true,
            _ => false,
        };
        if !explained {
            let text = format!("{what} fails with {:?}: {error}", error.kind);
            self.world.findings.add(self.owner, text);
        }
        Next::Continue
    }

    fn log(&self, line: impl FnOnce() -> String) {
        self.world.log(self.owner, line);
    }

    fn done(&self) -> Next {
        self.world.count(|stats| stats.operations += 1);
        Next::Continue
    }

    /// An operation that must be refused with `kind`.
    async fn refused<T>(
        &self,
        what: &'static str,
        kinds: &[Kind],
        operation: impl Future<Output = Result<T, Error>>,
    ) -> Next {
        let _step = self.world.progress.begin(self.owner, what);
        match operation.await {
            Err(error) if kinds.contains(&error.kind) => {
                self.world.count(|stats| stats.refusals += 1);
                Next::Continue
            }
            Err(error) => self.check_error(what, &error),
            Ok(_) => {
                let text = format!("{what} succeeds; expected: {kinds:?}");
                self.world.findings.add(self.owner, text);
                Next::Continue
            }
        }
    }

    /// An operation on names: the model's names become `tree` if it succeeds.
    async fn naming<T>(
        &self,
        what: &'static str,
        tree: Tree,
        touches: Vec<u64>,
        operation: impl Future<Output = Result<T, Error>>,
    ) -> Result<T, Next> {
        let change = self.tree().difference(&tree);
        let pending: PendingNames =
            self.world.model.begin_names(self.index, tree, touches, self.owner);
        let (worker, sequence) = (self.index, pending.sequence());
        self.log(|| format!("worker {worker} calls {what} {sequence}: {change}"));
        let _step = self.world.progress.begin(self.owner, what);
        match operation.await {
            Ok(value) => {
                self.log(|| format!("worker {worker} did {what} {sequence}"));
                self.world.model.acknowledge_names(&pending);
                Ok(value)
            }
            Err(error) => {
                self.world.model.doubt_names(&pending);
                Err(self.check_error(what, &error))
            }
        }
    }

    /// An operation on the bytes of file `number`.
    async fn bytes<T>(
        &self,
        what: &'static str,
        number: u64,
        change: &Change,
        operation: impl AsyncFnOnce(u64) -> Result<T, Error>,
    ) -> Next {
        let (pending, write) = self.world.model.begin_bytes(number, change, self.owner);
        let worker = self.index;
        self.log(|| format!("worker {worker} calls {what} {write} of file {number}: {change:?}"));
        let _step = self.world.progress.begin(self.owner, what);
        match operation(write).await {
            Ok(_) => {
                self.log(|| format!("worker {worker} did {what} {write} of file {number}"));
                self.world.model.acknowledge_bytes(number, &pending);
                let tick = self.world.model.tick();
                self.world.checkers.acknowledged(self.owner, (number, write), tick);
                self.done()
            }
            Err(error) => {
                self.world.model.doubt_bytes(number, &pending);
                self.check_error(what, &error)
            }
        }
    }

    /// Records and checks the promise that data acknowledged before `tick` is durable.
    fn file_synced(&self, number: u64, tick: u64) {
        self.world.model.harden_bytes(number, self.owner, tick);
        self.world.checkers.check_synced(self.owner, Some(number), tick);
    }

    async fn sync(&self) -> Next {
        let tick = self.world.model.tick();
        let _step = self.world.progress.begin(self.owner, "sync");
        match self.volume.sync().await {
            Ok(()) => {
                self.log(|| format!("worker {} did sync", self.index));
                let workers = self.world.workers_of(self.process.host);
                self.world.model.synced(self.owner, tick, &workers);
                self.world.checkers.check_synced(self.owner, None, tick);
                self.done()
            }
            Err(error) => self.check_error("sync", &error),
        }
    }

    /// A short pause between the steps of an operation.
    async fn rest(&self) {
        self.world.executor.sleep(self.rng.below(2 * MILLISECOND)).await;
    }
}
