//! Guests: virtual machines that use the core's exports, and outlive the daemons that serve them.
//!
//! ```text
//!  boot --> waits --admitted--> connected --its daemon dies or restarts--> waits ...
//!             |                     '--migrates--> a new process waits on any host
//!             '--refused, killed, machine down--> gone; its unflushed writes may be lost
//! ```
//!
//! Findings:
//! - R23: a guest reads anything but its last acknowledged write, or a new guest anything older
//!   than the last flush. Breaches of R24, early migrations, and late writes to an anchored disk
//!   end this way too.
//! - R25: a guest resumes although another has written, or is refused without a reason. A writer
//!   that could also have run beside it does not count (`Export::is_beside`).
//! - R26: a guest is admitted beside a writer, or refused after a clean migration; the end of a
//!   migration that was left behind is admitted after the other end has written.
//! - R34: a read finds an older write in place of one that anything else has flushed. It is
//!   reported as R23, from which it cannot be told.
//! - R43: a flush bypasses the core while a client has yet to learn of a failed one.
//! - R46: the data of a write changes while it lies in the redo log.
//! - R49: an anchor is removed under an export.
//! - R51 to R53: a disk lacks a flushed write after a replay, on the volume or on a copy of it. It
//!   is reported as R23, too.

mod aims;
mod anchors;
mod ballast;
mod connection;
mod contents;
mod copy;
mod daemon;
mod file_export;
mod migration;
mod neighbour;
mod sharing;

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;

use lunfs_core::export::machine::Client;
use lunfs_core::export::{Attachment, HandleTable, Origin, Position, Rings};
use lunfs_core::{FileId, FileKind, FlushLogLimits, Progress, Result, SetAttr, Volume};
use lunfs_testkit::MemoryMachine;

use crate::executor::Owner;
use crate::lun::faults::MILLISECOND;
use crate::rng::{SeededRng, mix};
use crate::workload::new_file;
use crate::world::World;
use aims::Aim;
use contents::{Contents, DISK_SIZE, Read, WHOLE};
pub use daemon::export;

/// How the guests of a run behave.
#[derive(Clone, Copy, Debug)]
pub struct GuestOptions {
    /// The number of exported files.
    pub files: usize,
    /// Bytes of data in each segment of a redo log.
    segment_len: u64,
    /// Requests that a guest has in flight.
    depth: usize,
    /// Mean pause between two of them, in nanoseconds.
    think: u64,
    /// Percentage of flushes among them.
    flushes: u32,
    /// Percentage of a database's transactions among them; the other shares divide the rest.
    transactions: u32,
    /// Bytes of a page of its log.
    page: u64,
    /// Per million: a second guest starts on the disk of one that waits.
    rivals: u32,
    /// Per million changes of a redo log: its daemon dies before it.
    deaths: u32,
    /// Per million: a redo log gets no more memory.
    failed_allocations: u32,
    /// Mean pause between the other changes that a host makes to a file, if it makes any.
    neighbours: Option<u64>,
    aim: Option<Aim>,
    /// The first file is a disk that is anchored most of the time.
    anchors: bool,
    flush_logs: FlushLogLimits,
    /// Hosts fill the volume while a flush log is open or abandoned.
    fills_volume: bool,
}

impl GuestOptions {
    /// Draws the guests of a seed.
    pub fn draw(seed: u64) -> GuestOptions {
        let rng = SeededRng::stream(seed, "guests");
        let drawn = GuestOptions {
            files: *rng.pick(&[1, 1, 2]),
            segment_len: *rng.pick(&[16 << 10, 32 << 10, 512 << 10]),
            depth: *rng.pick(&[1, 2, 4]),
            think: *rng.pick(&[1, 5, 40]) * MILLISECOND / 2,
            flushes: *rng.pick(&[1, 8, 25]),
            transactions: 0,
            page: *rng.pick(&[512, 4096, 4096, 8192]),
            rivals: *rng.pick(&[0, 0, 20_000, 200_000]),
            deaths: *rng.pick(&[3_000, 10_000]),
            failed_allocations: *rng.pick(&[0, 0, 400_000]),
            neighbours: rng.pick(&[None, Some(20), Some(200)]).map(|pause| pause * MILLISECOND),
            aim: match rng.below(100) {
                0..8 => Some(Aim::EarlyRival),
                8..14 => Some(Aim::LateWriter),
                14..20 => Some(Aim::WriteBeyondEnd),
                20..32 => Some(Aim::FlushBesideRecord),
                32..42 => Some(Aim::TrimBesideWrite),
                42..50 => Some(Aim::OverlappingWrites),
                50..60 => Some(Aim::LateAnchoredWrite),
                60..85 => Some(Aim::FlushLog),
                90..100 => Some(Aim::Restart),
                _ => None,
            },
            anchors: false,
            fills_volume: false,
            flush_logs: {
                let rng = SeededRng::stream(seed, "flush logs");
                FlushLogLimits {
                    blocks: *rng.pick(&[0, 6, 16, 16, 64]),
                    commits: *rng.pick(&[1, 1, 3]),
                    idle: Duration::from_millis(*rng.pick(&[300, 10_000])),
                }
            },
        };
        let (rivals, neighbours) = match drawn.aim {
            Some(Aim::EarlyRival) => (600_000, Some(20 * MILLISECOND)),
            Some(Aim::LateWriter) => (0, Some(100 * MILLISECOND)),
            Some(Aim::Restart) => (0, None),
            Some(Aim::WriteBeyondEnd | Aim::TrimBesideWrite | Aim::OverlappingWrites) => (0, None),
            Some(Aim::LateAnchoredWrite) => {
                let deaths = drawn.deaths / 10;
                return GuestOptions { anchors: true, neighbours: None, deaths, ..drawn };
            }
            Some(Aim::FlushBesideRecord) => {
                let (think, deaths) = (MILLISECOND / 2, drawn.deaths / 10);
                return GuestOptions { depth: 4, think, flushes: 50, rivals: 0, deaths, ..drawn };
            }
            Some(Aim::FlushLog) => {
                let blocks = *rng.pick(&[6, 12, 24, 40, 64]);
                let flush_logs = FlushLogLimits { blocks, commits: 1, ..drawn.flush_logs };
                let think = rng.pick(&[1, 4, 20]) * MILLISECOND / 4;
                let neighbours = rng.pick(&[None, Some(100 * MILLISECOND)]).to_owned();
                let calm = GuestOptions { rivals: 0, deaths: 100, failed_allocations: 0, ..drawn };
                let segment_len = 512 << 10;
                return GuestOptions {
                    flushes: 30,
                    transactions: *rng.pick(&[10, 50, 80, 95]),
                    fills_volume: rng.percent(20),
                    think,
                    neighbours,
                    flush_logs,
                    segment_len,
                    ..calm
                };
            }
            None => return GuestOptions { anchors: rng.percent(25), ..drawn },
        };
        GuestOptions { rivals, neighbours, deaths: drawn.deaths / 10, ..drawn }
    }

    /// Whether each daemon gets a new name, with which it can mount a local LUN before the writes
    /// of its predecessor have ended.
    pub fn renames_hosts(&self) -> bool {
        self.aim == Some(Aim::LateAnchoredWrite)
    }

    /// Whether the guests are databases, whose disks need flush logs.
    pub fn has_databases(&self) -> bool {
        self.aim == Some(Aim::FlushLog)
    }

    /// Whether the run aims at a plain file that several machines can write.
    pub fn needs_machines(&self) -> bool {
        matches!(self.aim, Some(Aim::EarlyRival | Aim::LateWriter | Aim::Restart))
    }

    /// Whether its guests stay through each unmount.
    pub fn outlast_unmounts(&self) -> bool {
        self.aim == Some(Aim::Restart)
    }
}

/// The guests of a world, and what outlives their daemons.
#[derive(Default)]
pub struct Guests {
    /// `None`: the run has no guests.
    pub options: Cell<Option<GuestOptions>>,
    /// Daemons die at changes of their logs, and appends fail.
    pub has_faults: Cell<bool>,
    disks: RefCell<Vec<Rc<Disk>>>,
    /// By boot ID.
    machines: RefCell<BTreeMap<[u8; 16], Rc<MemoryMachine>>>,
}

/// An exported disk or plain file.
struct Disk {
    id: FileId,
    is_disk: bool,
    /// Its exports are shared, and each host has one of these guests instead of `vms`.
    sharers: Option<RefCell<BTreeMap<usize, Rc<Vm>>>>,
    /// `Some`: it is anchored most of the time. The daemons whose exports have its map, each with
    /// the tick at which it got that.
    anchored_by: Option<RefCell<Vec<(Owner, u64)>>>,
    /// It has been a shared disk at some time.
    was_shared: Cell<bool>,
    contents: Contents,
    /// Where a database appends next.
    log_end: Cell<u64>,
    /// The hosts that fill the volume before their next use of it.
    fillers: RefCell<BTreeSet<usize>>,
    /// The ranges of the requests in flight, with their daemons.
    busy: RefCell<Vec<(Owner, Range<u64>)>>,
    /// The changes in progress that may refuse a guest without a daemon.
    disturbances: Cell<u32>,
    /// Those that run, connected or not.
    vms: RefCell<Vec<Rc<Vm>>>,
    /// Sources of completed migrations, and destinations of cancelled ones.
    left_behind: RefCell<Vec<Rc<Vm>>>,
    /// The daemon with a connection. Only one guest at a time tries to connect.
    served_by: Cell<Option<Owner>>,
    /// That daemon and a number, while the connection has the writer lock and submits requests.
    writer: Cell<Option<(Owner, u64)>>,
    /// Another daemon, at which a guest tries to start meanwhile.
    contested_by: Cell<Option<Owner>>,
    /// The daemon whose guest pauses, so that another host keeps the lock of the file.
    idle_at: Cell<Option<Owner>>,
}

/// The process of a guest.
struct Vm {
    client: Client,
    /// Numbers the guests by their start. A migration keeps it.
    guest: u64,
    host: usize,
    /// Of its machine; unknown before its first connection.
    boot: Cell<Option<[u8; 16]>>,
    attachment: Attachment,
    /// On a file export: what the keeper has.
    handles: Option<RefCell<HandleTable>>,
    origin: Cell<Origin>,
    /// The time of its last request, which stands for the indices of its rings.
    progress: Cell<u64>,
    /// Its source has stopped without an error, and it has not asked for admission yet.
    is_handed_over: Cell<bool>,
    /// A redo log lists it, so it must resume intact or not at all.
    is_logged: Cell<bool>,
    /// The file lists it too, so the loss of that log must be noticed.
    is_listed: Cell<bool>,
    /// It has written since its last admission, which may have failed to list it.
    has_written: Cell<bool>,
    /// Since its last admission, another guest has tried to connect.
    has_rival: Cell<bool>,
    /// That guest has an acknowledged write, or a process that opened the file after the recovery.
    is_stale: Cell<bool>,
    /// A guest that was admitted beside it has sent a write. It may resume, but not read.
    has_second_writer: Cell<bool>,
    /// The daemons that may list it: that of its last admission, and those that it has tried since.
    listed_by: RefCell<Vec<Owner>>,
    /// The daemon that has last admitted it, until that restarts.
    daemon: Cell<Option<Owner>>,
    /// That daemon has restarted, after it found that the guest would resume.
    is_restarted: Cell<bool>,
    /// Something else may have changed its file while it had no daemon.
    is_disturbed: Cell<bool>,
    /// A flush has failed at one of its daemons, and none can know that it has got that error.
    has_failed_flush: Cell<bool>,
}

impl Vm {
    fn rings(&self, has_requests: bool) -> Rings {
        let parts = (0..4).map(|ring| (ring, (self.progress.get() >> (16 * ring)) as u16));
        Rings { origin: self.origin.get(), position: Position::of(parts), has_requests }
    }
}

impl Guests {
    /// Records that a daemon has ended after a failed flush, of which its guests must learn.
    pub fn note_failed_flush(&self, daemon: Owner) {
        for vm in self.disks.borrow().iter().flat_map(|disk| disk.all_vms()) {
            if vm.listed_by.borrow().contains(&daemon) {
                vm.has_failed_flush.set(true);
            }
        }
    }

    /// Counts a failed flush on a machine, which concerns all its guests.
    fn count_failed_flush(&self, boot: [u8; 16]) {
        let count = &self.machine(boot).failed_flushes;
        count.set(count.get() + 1);
        let all = Vec::from_iter(self.disks.borrow().iter().flat_map(|disk| disk.all_vms()));
        all.iter()
            .filter(|vm| vm.boot.get() == Some(boot))
            .for_each(|vm| vm.has_failed_flush.set(true));
    }

    /// The number of exported files.
    pub fn files(&self) -> usize {
        self.disks.borrow().len()
    }

    fn machine(&self, boot: [u8; 16]) -> Rc<MemoryMachine> {
        let segment_len = self.options.get().expect("the run has guests").segment_len;
        let mut machines = self.machines.borrow_mut();
        // A real boot ID is random, which the seal of a log relies on.
        let id = u128::from_le_bytes(boot);
        let random = u128::from(mix(id as u64 ^ mix((id >> 64) as u64))).to_le_bytes();
        Rc::clone(machines.entry(boot).or_insert_with(|| MemoryMachine::new(random, segment_len)))
    }

    /// Ends a guest's process.
    fn kill(&self, disk: &Disk, vm: &Vm) {
        disk.vms.borrow_mut().retain(|it| it.client != vm.client);
        disk.sharers.iter().for_each(|all| drop(all.borrow_mut().remove(&vm.host)));
        if let Some(boot) = vm.boot.get() {
            self.machine(boot).processes.borrow_mut().remove(&vm.client.pid);
        }
    }
}

impl Disk {
    fn all_vms(&self) -> Vec<Rc<Vm>> {
        match &self.sharers {
            Some(sharers) => sharers.borrow().values().cloned().collect(),
            None => self.vms.borrow().clone(),
        }
    }

    /// Starts a process on a host: a new guest, or the destination of `source`.
    fn start_vm(&self, world: &World, host: usize, source: Option<&Vm>) -> Rc<Vm> {
        let pid = world.model.tick();
        let kinds =
            [(Attachment::Client, false), (Attachment::Client, true), (Attachment::Guest, false)];
        let drawn = *world.rng.pick(&kinds);
        let (attachment, is_file) =
            source.map_or(drawn, |it| (it.attachment, it.handles.is_some()));
        let vm = Rc::new(Vm {
            client: Client { pid, start: 1, socket: self.id.addr.0 },
            guest: source.map_or(pid, |source| source.guest),
            host,
            boot: Cell::new(None),
            attachment,
            handles: is_file.then(RefCell::default),
            origin: Cell::new(source.map_or(Origin::Boot, |_| Origin::Migration)),
            progress: Cell::new(source.map_or(pid, |source| source.progress.get())),
            is_handed_over: Cell::new(false),
            is_logged: Cell::new(false),
            is_listed: Cell::new(false),
            has_written: Cell::new(false),
            has_rival: Cell::new(false),
            is_stale: Cell::new(false),
            has_second_writer: Cell::new(false),
            listed_by: RefCell::default(),
            daemon: Cell::new(None),
            is_restarted: Cell::new(false),
            is_disturbed: Cell::new(false),
            has_failed_flush: Cell::new(false),
        });
        match &self.sharers {
            Some(sharers) => drop(sharers.borrow_mut().insert(host, Rc::clone(&vm))),
            None => self.vms.borrow_mut().push(Rc::clone(&vm)),
        }
        vm
    }

    fn others(&self, vm: &Vm) -> Vec<Rc<Vm>> {
        self.vms.borrow().iter().filter(|it| it.client != vm.client).cloned().collect()
    }
}

/// Creates the exported files; most are disks.
pub async fn set_up(world: &World, volume: &Volume) -> Result<()> {
    let Some(options) = world.guests.options.get() else { return Ok(()) };
    let disk_share = match options.aim {
        Some(Aim::FlushLog) => 100,
        _ if options.needs_machines() => 10,
        _ => 75,
    };
    let shared_share = if options.has_databases() { 0 } else { 20 };
    for number in 0..options.files {
        let (root, name, new) = (volume.root(), format!("vm{number}"), new_file(FileKind::File));
        let (is_disk, has_sharers) =
            (world.rng.percent(disk_share), world.rng.percent(shared_share));
        let is_anchored = options.anchors && number == 0 && !world.upgrades.starts_old.get();
        let (is_disk, has_sharers) = (is_disk || is_anchored, has_sharers || is_anchored);
        let id = if is_disk {
            volume.disks.create_disk(root, name.as_bytes(), new, DISK_SIZE).await?.id
        } else {
            let id = volume.dirs.create(root, name.as_bytes(), new).await?.id;
            volume
                .files
                .setattr(id, SetAttr { size: Some(DISK_SIZE), ..SetAttr::default() })
                .await?;
            id
        };
        if is_disk {
            volume.disks.set_shared(id, has_sharers).await?;
            if is_anchored {
                volume.disks.anchor(id, &Progress::default()).await?;
            } else if world.rng.percent(30) {
                volume.disks.snapshot(id, neighbour::EMPTY).await?;
            }
        }
        let (vms, left_behind, served_by, writer, contested_by) = Default::default();
        world.guests.disks.borrow_mut().push(Rc::new(Disk {
            id,
            is_disk,
            sharers: has_sharers.then(RefCell::default),
            anchored_by: is_anchored.then(RefCell::default),
            was_shared: Cell::new(has_sharers),
            contents: Contents::new(has_sharers),
            log_end: Cell::new(0),
            fillers: RefCell::default(),
            busy: RefCell::default(),
            disturbances: Cell::new(0),
            vms,
            left_behind,
            served_by,
            writer,
            contested_by,
            idle_at: Cell::new(None),
        }));
    }
    Ok(())
}

/// Checks that each file has all flushed writes, once no daemon is left.
pub async fn audit(world: &World, owner: Owner, volume: &Volume) {
    let disks = world.guests.disks.borrow().clone();
    for disk in disks {
        let read = volume.data.read(disk.id, 0, DISK_SIZE as usize).await;
        let checked = read.map_err(|error| format!("audit of a guest's disk: {error}"));
        if let Err(what) = checked.and_then(|it| disk.contents.check(Read::LAST, &WHOLE, &it)) {
            world.findings.add(owner, what);
        }
    }
}
