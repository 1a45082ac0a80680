//! One machine of the crowd, and its file in the root directory.

use std::cell::{Cell, RefCell};
use std::rc::Rc;

use lunfs_core::{FileId, FileKind, Volume};
use lunfs_format::BLOCK;

use crate::executor::Owner;
use crate::host::mount;
use crate::rng::mix;
use crate::workload::new_file;
use crate::world::{Process, World};

/// Bytes of one append.
const PIECE: usize = 4 * BLOCK;

type Done<T = ()> = Result<T, Box<dyn std::error::Error>>;

pub(super) struct Machine {
    pub number: usize,
    /// Its latest process.
    process: RefCell<Option<(Owner, Rc<Process>)>>,
    /// The pieces of its file for which `fsync` has returned.
    pub synced: Cell<usize>,
}

impl Machine {
    pub fn new(number: usize) -> Rc<Machine> {
        Rc::new(Machine { number, process: RefCell::default(), synced: Cell::new(0) })
    }

    pub fn last_process(&self) -> (Owner, Rc<Process>) {
        self.process.borrow().clone().expect("the machine has booted")
    }

    /// `None`: it is not mounted.
    pub fn volume(&self) -> Option<Rc<Volume>> {
        self.process.borrow().as_ref()?.1.volume.borrow().clone()
    }

    /// Mounts once, after `delay`, and appends to the file if that succeeds.
    pub fn boot(self: &Rc<Self>, world: &Rc<World>, delay: u64) {
        let (owner, process) = world.new_process(self.number);
        self.process.replace(Some((owner, Rc::clone(&process))));
        let (this, inside) = (Rc::clone(self), Rc::clone(world));
        self.start(world, async move {
            inside.executor.sleep(delay).await;
            let Some(volume) = mount(&inside, owner, &process, false).await else { return Ok(()) };
            let file = match this.synced.get() {
                0 => create(&volume, &this.name()).await?,
                _ => this.verify(&volume).await?,
            };
            this.append(&volume, file).await
        });
    }

    /// Appends and creates files until the process ends, so that it dies with locks, with records
    /// in its journal, and often in the middle of a change of a lock.
    pub fn keep_busy(self: &Rc<Self>, world: &Rc<World>) {
        let (this, volume) = (Rc::clone(self), self.volume().expect("it is mounted"));
        self.start(world, async move {
            let file = this.verify(&volume).await?;
            loop {
                this.append(&volume, file).await?;
                create(&volume, &format!("{}.{}", this.name(), this.synced.get())).await?;
            }
        });
    }

    /// Reads the files of `writers` on this machine. The result counts those that are left.
    pub fn read_files(&self, world: &Rc<World>, writers: &[Rc<Machine>]) -> Rc<Cell<usize>> {
        let left = Rc::new(Cell::new(writers.len()));
        for writer in writers {
            let writer = Rc::clone(writer);
            let (left, volume) = (Rc::clone(&left), self.volume().expect("it is mounted"));
            self.start(world, async move {
                writer.verify(&volume).await?;
                left.set(left.get() - 1);
                Ok(())
            });
        }
        left
    }

    /// Runs `work` in the process of this machine. An error is a finding.
    fn start(&self, world: &Rc<World>, work: impl Future<Output = Done> + 'static) {
        let (owner, findings) = (self.last_process().0, Rc::clone(&world.findings));
        world.executor.spawn(owner, async move {
            if let Err(error) = work.await {
                findings.add(owner, format!("an operation fails: {error}"));
            }
        });
    }

    async fn append(&self, volume: &Volume, file: FileId) -> Done {
        let index = self.synced.get();
        volume.data.write(file, (index * PIECE) as u64, self.piece(index)).await?;
        volume.data.fsync(file).await?;
        self.synced.set(index + 1);
        Ok(())
    }

    /// Finds the file of this machine on any mount, and compares all that was synced.
    async fn verify(&self, volume: &Volume) -> Done<FileId> {
        let file = volume.dirs.lookup(volume.root(), self.name().as_bytes()).await?.id;
        for index in 0..self.synced.get() {
            if volume.data.read(file, (index * PIECE) as u64, PIECE).await? != self.piece(index) {
                return Err(format!("the synced piece {index} of {} is lost", self.name()).into());
            }
        }
        Ok(file)
    }

    fn name(&self) -> String {
        format!("machine{}", self.number)
    }

    fn piece(&self, index: usize) -> Vec<u8> {
        mix(((self.number as u64 + 1) << 32) + index as u64).to_le_bytes().repeat(PIECE / 8)
    }
}

async fn create(volume: &Volume, name: &str) -> Done<FileId> {
    Ok(volume.dirs.create(volume.root(), name.as_bytes(), new_file(FileKind::File)).await?.id)
}
