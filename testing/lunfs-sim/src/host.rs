//! A host: restarts its daemon whenever it exits, and writes its exit record.

use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::pin::pin;
use std::rc::Rc;
use std::task::Poll;

use futures_util::FutureExt as _;
use futures_util::future::{LocalBoxFuture, select};
use lunfs_core::env::{Clock, Compared, Instant, IoError, Lun};
use lunfs_core::exit_record::{ExitRecord, ExitStep};
use lunfs_core::{Identity, MountOptions, StopReason, Volume, WriteBackLimits};
use lunfs_format::{Heartbeat, SECTOR};

use crate::executor::Owner;
use crate::growth::grow;
use crate::guests;
use crate::lun::HostLun;
use crate::lun::faults::{MILLISECOND, SECOND};
use crate::sources::Network;
use crate::upgrade::migrate;
use crate::workload::{self, kernel::Kernel};
use crate::world::{Death, Process, World};

/// Owners above this number are parents; they have no slot of their own.
const PARENTS: u32 = 1_000_000;
/// Attempts of a parent to write its exit record.
const EXIT_RECORD_ATTEMPTS: u32 = 5;
/// How long a parent waits for the I/O of its child.
const PARENT_PATIENCE: u64 = 15 * SECOND;
/// Longest extra pause after a refused mount.
const BACKOFF_MAX: u64 = 8 * SECOND;

/// Settings of the hosts' supervisors.
#[derive(Debug, Default)]
pub struct Supervision {
    /// Start the process whenever it is not running.
    pub is_on: Cell<bool>,
    /// Run workers in it.
    pub with_workers: Cell<bool>,
    /// Longest time before it is started again, in nanoseconds.
    pub pause_max: Cell<u64>,
    /// This many of the next mounts unmount at once and restart without a pause, so a slot changes
    /// hands faster than other hosts poll it.
    pub visits: Cell<u32>,
    /// Percentage of processes with a parent that outlives them.
    pub parents: Cell<u32>,
}

/// The identity of a process.
pub fn identity(process: &Process, owner: Owner, has_parent: bool) -> Identity {
    Identity {
        run: process.run,
        boot: process.boot,
        machine: process.machine,
        pid: 1_000 + owner.0,
        pid_start: u64::from(owner.0),
        pid_namespace: 4_026_531_836,
        has_parent,
    }
}

/// Keeps a host running: a task of the world.
pub async fn supervise(world: Rc<World>, host: usize, supervision: Rc<Supervision>) {
    let mut backoff = 0;
    loop {
        while !supervision.is_on.get() {
            world.executor.sleep(20 * MILLISECOND).await;
        }
        let has_parent = world.rng.percent(supervision.parents.get());
        let (owner, process) = world.new_process(host);
        let running = run_process(
            Rc::clone(&world),
            owner,
            Rc::clone(&process),
            has_parent,
            Rc::clone(&supervision),
        );
        world.executor.spawn(owner, running);
        process.ended.wait().await;
        let death = process.death.get();
        if has_parent && matches!(death, Some(Death::Crashed | Death::Fenced | Death::Stopped)) {
            // A power loss ends the parent too: its requests in flight never complete.
            let parent = write_exit_record(&world, host, owner, &process);
            select(pin!(parent), pin!(next_power_loss(&world))).await;
        }
        // Mounts may be refused for hours of virtual time; prompt retries would take real minutes.
        let is_refused = death == Some(Death::Refused);
        backoff = if is_refused { (2 * backoff).clamp(MILLISECOND, BACKOFF_MAX) } else { 0 };
        world.executor.sleep(backoff).await;
        if supervision.visits.get() == 0 {
            let pause = world.rng.below(supervision.pause_max.get().max(MILLISECOND));
            stay_down(&world, pause, &supervision).await;
        }
    }
}

/// Waits for `pause`, or less if the limit is lowered meanwhile: some host must be running when
/// the faults have ended, or nothing would be recovered.
async fn stay_down(world: &World, pause: u64, supervision: &Supervision) {
    let mut waited = 0;
    while waited < pause.min(supervision.pause_max.get()) {
        let step = SECOND.min(pause - waited);
        world.executor.sleep(step).await;
        waited += step;
    }
}

async fn next_power_loss(world: &World) {
    let before = world.stats().power_losses;
    while world.stats().power_losses == before {
        world.executor.sleep(SECOND).await;
    }
}

/// Runs one process from mount to unmount.
async fn run_process(
    world: Rc<World>,
    owner: Owner,
    process: Rc<Process>,
    has_parent: bool,
    supervision: Rc<Supervision>,
) {
    let Some(volume) = mount(&world, owner, &process, has_parent).await else { return };
    migrate(&world, owner, &volume).await;
    if supervision.with_workers.get() {
        let start = |work: LocalBoxFuture<'static, ()>| {
            process.working.set(process.working.get() + 1);
            let work = until_recovered(Rc::clone(&world), Rc::clone(&process), work);
            world.executor.spawn(owner, work);
        };
        for worker in world.workers_of(process.host) {
            start(Box::pin(workload::work(Rc::clone(&world), owner, Rc::clone(&volume), worker)));
        }
        for file in 0..world.guests.files() {
            start(Box::pin(guests::export(Rc::clone(&world), owner, Rc::clone(&volume), file)));
        }
    }
    if world.growth.is_pending() {
        world.executor.spawn(owner, grow(Rc::clone(&world), owner, Rc::clone(&volume)));
    }
    if supervision.visits.get() > 0 {
        supervision.visits.set(supervision.visits.get() - 1);
        world.executor.sleep(world.rng.below(SECOND)).await;
        process.leave.raise();
    }
    process.leave.wait().await;
    while process.working.get() > 0 {
        world.executor.sleep(5 * MILLISECOND).await;
    }
    unmount(&world, owner, &process, &volume).await;
    // `serve` ends the process.
    std::future::pending::<()>().await;
}

/// Suspends a worker for good once its host has been recovered, since the model takes it for dead.
/// Dropping it would cancel its requests, which a real process that sleeps does not.
async fn until_recovered(world: Rc<World>, process: Rc<Process>, work: impl Future<Output = ()>) {
    let mut work = pin!(work);
    poll_fn(|context| match world.is_recovered(&process) {
        true => Poll::Pending,
        false => work.as_mut().poll(context),
    })
    .await;
}

/// Mounts the volume and serves it; a refusal ends the process.
pub async fn mount(
    world: &Rc<World>,
    owner: Owner,
    process: &Rc<Process>,
    has_parent: bool,
) -> Option<Rc<Volume>> {
    let is_renamed = world.guests.options.get().is_some_and(|guests| guests.renames_hosts());
    let options = MountOptions {
        name: match is_renamed && !world.lun.is_array() {
            true => format!("host{}-{owner}", process.host),
            false => format!("host{}", process.host),
        },
        read_only: false,
        machines: lunfs_core::Machines::Several,
        identity: identity(process, owner, has_parent),
    };
    let _step = world.progress.begin(owner, "mount");
    let (is_upgraded, grown) = (world.upgrades.is_done.get(), world.growth.reached.get());
    match Volume::mount(world.env(owner), options).await {
        Ok(volume) => {
            if volume.superblock().volume_blocks < grown {
                world.findings.add(owner, "R28: a completed growth is lost");
            }
            if is_upgraded && volume.superblock().upgrade() < lunfs_format::Upgrade::Complete {
                world.findings.add(owner, "R27: a completed upgrade is lost");
            }
            if world.rng.percent(50) {
                // With these limits, small files exercise the paths that otherwise need large
                // disks.
                let (pending, per_transaction) = (world.rng.index(12), 1 + world.rng.index(6));
                let commit_each = world.rng.percent(50);
                volume.inodes.limit_write_back(WriteBackLimits {
                    pending,
                    per_transaction,
                    commit_each,
                });
                volume.store.limit_nodes(pending / 4);
                volume.store.limit_groups(1 + pending / 2);
                volume.store.summarise_from(0);
            }
            world.mounted(process.host);
            world.log(owner, || format!("mounted as slot {}", volume.slot()));
            process.me.set(Some(volume.me()));
            *process.volume.borrow_mut() = Some(Rc::clone(&volume));
            let (world, process) = (Rc::clone(world), Rc::clone(process));
            let mut serving =
                Box::pin(serve(Rc::clone(&world), owner, process, Rc::clone(&volume)));
            // Until this poll, the volume owns tasks that refer to it. A death before would leak
            // it, and the whole world with it.
            if serving.as_mut().now_or_never().is_some() {
                return None;
            }
            world.executor.spawn(owner, serving);
            let network = Rc::new(Network(Rc::clone(&world)));
            world.executor.spawn(owner, volume.disks.serve_sources(network));
            Some(volume)
        }
        Err(error) => {
            world.count(|stats| stats.mounts_refused += 1);
            world.log(owner, || format!("cannot mount: {error}"));
            world.refused(process.host, &error.to_string());
            world.kill(owner, Death::Refused);
            None
        }
    }
}

/// Unmounts, which makes all changes of the process durable.
pub async fn unmount(world: &Rc<World>, owner: Owner, process: &Process, volume: &Rc<Volume>) {
    let _step = world.progress.begin(owner, "unmount");
    let tick = world.model.tick();
    match volume.unmount().await {
        Ok(()) => world.model.synced(owner, tick, &world.workers_of(process.host)),
        Err(error) => {
            world.log(owner, || format!("unmount: {error}"));
            process.has_lost.set(true);
            if world.is_quiet.get() && volume.stopped().is_none() {
                let text = format!("unmount fails without a fault: {error}");
                world.findings.add(owner, text);
            }
        }
    }
    process.left.raise();
}

async fn serve(world: Rc<World>, owner: Owner, process: Rc<Process>, volume: Rc<Volume>) {
    let kernel = Rc::new(Kernel { world: Rc::clone(&world), owner });
    volume.inodes.set_kernel_cache(Rc::<Kernel>::downgrade(&kernel));
    match volume.serve().await {
        StopReason::Unmounted => {
            process.left.wait().await;
            world.count(|stats| stats.unmounts += 1);
            world.kill(owner, Death::Unmounted);
        }
        StopReason::Stopped(why) => {
            world.count(|stats| stats.self_fences += 1);
            world.stopped(owner, &why);
            world.kill(owner, Death::Stopped);
        }
    }
}

/// Mounts the volume as `host`, does `work` with it and unmounts it again, running the world
/// meanwhile. `None`: it did not end within `bound`, or the mount was refused; both are findings.
pub fn session<T: 'static, F: Future<Output = T>>(
    world: &Rc<World>,
    host: usize,
    bound: u64,
    work: impl FnOnce(Owner, Rc<Volume>) -> F + 'static,
) -> Option<T> {
    let (owner, process) = world.new_process(host);
    let result = Rc::new(RefCell::new(None));
    let (own, to, inside) = (Rc::clone(world), Rc::clone(&result), Rc::clone(&process));
    world.executor.spawn(owner, async move {
        let Some(volume) = mount(&own, owner, &inside, false).await else { return };
        let value = work(owner, Rc::clone(&volume)).await;
        *to.borrow_mut() = Some(value);
        unmount(&own, owner, &inside, &volume).await;
    });
    world.run(world.executor.now() + bound, || process.ended.is_raised());
    if process.death.get() != Some(Death::Unmounted) && !world.findings.is_final() {
        let why = world.locked_out(u64::MAX).map(|(_, why)| why);
        let text = format!(
            "a session ends with {:?} instead of an unmount: {why:?}; in flight: {:?}",
            process.death.get(),
            world.progress.list()
        );
        world.findings.add(owner, text);
    }

    result.borrow_mut().take()
}

/// The parent of a dead process writes its exit record, once its I/O is drained.
async fn write_exit_record(world: &Rc<World>, host: usize, owner: Owner, process: &Process) {
    let Some(me) = process.me.get().filter(|_| !world.uses_intents.get()) else { return };
    let end = world.executor.now() + PARENT_PATIENCE;
    while !world.lun.is_drained(owner) {
        if world.executor.now() > end {
            return;
        }
        world.executor.sleep(MILLISECOND).await;
    }
    world.executor.sleep(world.rng.below(SECOND / 5)).await;
    let parent = Owner(PARENTS + owner.0);
    world.lun.attach(parent, host);
    let clock = world.clock(host);
    let lun = HostLun::new(&world.lun, parent, clock);
    let Some((volume, geometry)) = world.checkers.volume() else { return };
    let at = geometry.slot_offset(me.slot);
    let mut parent_of = ExitRecord::new(process.run, me.incarnation);
    for _ in 0..EXIT_RECORD_ATTEMPTS {
        let Ok(found) = lun.read(at, geometry.logical_block as usize).await else { continue };
        let Ok(heartbeat) = Heartbeat::decode(&found[..SECTOR], volume, me.slot) else { return };
        let ExitStep::Write(exit) = parent_of.next_step(&heartbeat, world.rng.next()) else {
            return;
        };
        let mut new = found.clone();
        new[..SECTOR].copy_from_slice(&exit.encode(volume)[..]);
        match lun.compare_and_write(at, found, new, Instant::FAR).await {
            Ok(Compared::Written) => {
                world.count(|stats| stats.exit_records += 1);
                world.note(parent, "exit record", u64::from(me.slot.0), "");
                return;
            }
            Ok(Compared::Miscompare)
            | Err(
                IoError::InDoubt(_)
                | IoError::Stray(_)
                | IoError::StrayUnit(_)
                | IoError::Held(_)
                | IoError::Failed(_)
                | IoError::Unflushed(_),
            ) => {
                clock.sleep(std::time::Duration::from_millis(50)).await;
            }
            Err(IoError::LeaseExpired | IoError::Refused(_) | IoError::PoolFull(_)) => return,
        }
    }
}
