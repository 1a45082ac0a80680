//! One export of one daemon: the guests that connect to it, and their admission.

use std::cell::Cell;
use std::future::pending;
use std::rc::{Rc, Weak};

use futures_util::future::join;
use lunfs_core::export::redo_log::{LogLocation, RedoLog, WaitingVm, sweep};
use lunfs_core::export::{Admission, Attachment, BlockFile, Guest, Origin, Refusal, Writable};
use lunfs_core::{Error, Kind, Volume};
use lunfs_testkit::Daemon;

use super::connection::Connection;
use super::contents::DISK_SIZE;
use super::{Disk, GuestOptions, Vm};
use crate::executor::Owner;
use crate::lun::faults::MILLISECOND;
use crate::rng::SeededRng;
use crate::world::{Death, Process, World};

/// The faults of a daemon's redo log.
struct LogFaults {
    world: Weak<World>,
    owner: Owner,
    options: GuestOptions,
    /// The current rate of `GuestOptions::deaths`.
    deaths: Cell<u32>,
    /// The change that follows its next append kills it.
    dies_after_append: Cell<bool>,
    /// It has died within its current poll. Nothing that it does from then on takes effect.
    is_dying: Cell<bool>,
}

impl LogFaults {
    fn hits(&self, rate: u32) -> Option<Rc<World>> {
        self.world.upgrade().filter(|world| world.guests.has_faults.get() && world.rng.hits(rate))
    }

    fn maybe_die(&self) -> bool {
        let Some(world) = self.hits(self.deaths.get()) else { return false };
        self.is_dying.set(true);
        let (now, owner, executor) = (world.executor.now(), self.owner, Rc::clone(&world.executor));
        // The LUN holds back the requests of a paused process, and drops them at its death.
        executor.pause(owner, now + 1);
        executor.at(now, move || {
            world.count(|stats| stats.deaths_at_redo_log += 1);
            world.kill(owner, Death::Crashed);
        });
        true
    }

    fn is_alive(&self) -> bool {
        !self.is_dying.get() && self.world.upgrade().is_some_and(|it| it.is_alive(self.owner))
    }
}

impl Daemon for LogFaults {
    fn reaches_next_change(&self) -> bool {
        self.is_alive() && !self.maybe_die()
    }

    fn has_published(&self) {
        if self.dies_after_append.get() {
            self.deaths.set(1_000_000);
        }
    }

    fn has_memory(&self) -> bool {
        self.hits(self.options.failed_allocations).is_none()
    }
}

pub(super) struct Export {
    pub world: Rc<World>,
    pub owner: Owner,
    pub disk: Rc<Disk>,
    pub rng: SeededRng,
    pub options: GuestOptions,
    pub process: Rc<Process>,
    faults: Rc<LogFaults>,
    pub location: LogLocation,
}

/// Exports the file of this index until the process unmounts or dies.
pub async fn export(world: Rc<World>, owner: Owner, volume: Rc<Volume>, index: usize) {
    let (process, disk) = (world.host_process(owner), world.guests.disks.borrow()[index].clone());
    let options = world.guests.options.get().expect("the run has guests");
    volume.inodes.limit_flush_logs(options.flush_logs);
    let (deaths, [dies_after_append, is_dying]) = (Cell::new(options.deaths), Default::default());
    let faults = Rc::new(LogFaults {
        world: Rc::downgrade(&world),
        owner,
        options,
        deaths,
        dies_after_append,
        is_dying,
    });
    let machine = world.guests.machine(process.boot).seen_by(Rc::<LogFaults>::clone(&faults));
    let location = LogLocation { machine, path: format!("log{index}").into() };
    let rng = world.rng.fork();
    let export = Export { world, owner, disk, rng, options, process, faults, location };
    export.precede_export(&volume).await;
    sweep(&export.location.machine);
    let waiting = WaitingVm::at(export.location.clone(), export.disk.id);
    if let Some(vm) = waiting.expect("it is in memory") {
        vm.refuse_if_restored(&volume).await;
    }
    let log = Rc::new(RedoLog::new(export.location.clone()));
    export.replace_contents(&volume).await;
    export.process.working.set(export.process.working.get() + 1);
    let serving = async {
        export.serve(&volume, &log, 1 + index as u64).await;
        export.stop_working().await;
    };
    join(serving, export.run_neighbour(&volume, &log)).await;
}

impl Export {
    /// Lets the unmount begin, and never returns: a daemon keeps its logs until it exits.
    pub async fn stop_working(&self) {
        self.process.working.set(self.process.working.get() - 1);
        pending::<()>().await;
    }

    /// May restart the daemon under a connected guest, and then never returns.
    pub async fn maybe_restart(&self, file: &BlockFile, vm: &Vm) {
        if self.world.guests.has_faults.get()
            && (self.rng.percent(20) || self.options.outlast_unmounts() && self.is_ending())
            && self.attempt("restart", file.refusal_after_restart()).await == Some(None)
        {
            self.world.log(self.owner, || format!("restarts under guest {}", vm.guest));
            self.world.count(|stats| stats.restarts_under_guests += 1);
            vm.daemon.set(None);
            vm.is_restarted.set(true);
            self.process.leave.raise();
            self.stop_working().await;
        }
    }

    /// Opens an export. A role that a dead host has left is removed for the next attempt.
    async fn open(&self, volume: &Rc<Volume>, writable: Writable) -> Result<BlockFile, Error> {
        match BlockFile::open(volume, &self.location.machine, self.disk.id, Some(writable)).await {
            Err(e) if e.kind == Kind::ReadOnly => {
                volume.disks.set_role(self.disk.id, None, None).await.and(Err(Kind::Busy.into()))
            }
            opened => opened,
        }
    }

    async fn serve(&self, volume: &Rc<Volume>, redo_log: &Rc<RedoLog>, number: u64) {
        let writer_lock = self.disk.sharers.is_none().then_some(number);
        while !self.is_ending() {
            self.read_on_full_volume_if_due(volume).await;
            let writable = Writable { redo_log: Rc::clone(redo_log), writer_lock };
            let file = self.attempt("export", self.open(volume, writable)).await;
            let noted = file.as_ref().and_then(|file| self.note_anchored(file));
            while let Some(file) =
                file.as_ref().filter(|_| !self.is_ending() && !self.ends_export())
            {
                self.read_on_full_volume_if_due(volume).await;
                if writer_lock.is_none() {
                    self.serve_sharer(file, redo_log).await;
                } else if let Some(vm) = self.next_vm() {
                    self.disk.served_by.set(Some(self.owner));
                    self.connect(file, redo_log, &vm).await;
                    self.disk
                        .served_by
                        .set(self.disk.served_by.get().filter(|by| *by != self.owner));
                } else if self.rng.percent(10) {
                    self.continue_left_behind(file).await;
                } else if self.rng.hits(self.options.rivals) {
                    self.contest(file).await;
                }
                self.world.executor.sleep(self.rng.below(50 * MILLISECOND)).await;
            }
            // The release of the writer lock follows in the background.
            self.world.executor.sleep(10 * MILLISECOND).await;
            drop((noted, file));
            self.maybe_toggle_anchor(volume).await;
        }
    }

    pub fn is_ending(&self) -> bool {
        self.process.leave.is_raised() || self.world.is_idle.get()
    }

    pub fn is_serving(&self, daemon: Option<Owner>) -> bool {
        let world = &self.world;
        daemon.is_some_and(|by| world.is_alive(by) && !world.is_recovered(&world.host_process(by)))
    }

    /// The world sees a recovery only on an array.
    fn may_have_slot(&self, daemon: Owner) -> bool {
        let process = self.world.host_process(daemon);
        !self.world.is_recovered(&process) && process.death.get() != Some(Death::Unmounted)
    }

    /// Whether a guest is listed, and only by daemons that have ended. A new writer must refuse it.
    pub fn is_orphaned(&self, vm: &Vm) -> bool {
        vm.is_listed.get()
            && vm.has_written.get()
            && !vm.listed_by.borrow().iter().any(|daemon| self.may_have_slot(*daemon))
    }

    /// Whether a guest that is admitted now would also get in if the daemon of `waiting` lived,
    /// and this machine cannot know that it does not.
    pub fn is_beside(&self, admitted: &Vm, waiting: &Vm) -> bool {
        let need_writer_lock =
            [admitted, waiting].iter().all(|vm| vm.attachment == Attachment::Guest);
        let tolerates_writer = |daemon: &Owner| {
            let is_remote = self.world.host_process(*daemon).boot != self.process.boot;
            let excludes_it = need_writer_lock && waiting.daemon.get() == Some(*daemon);
            self.may_have_slot(*daemon) && is_remote && !excludes_it
        };
        !self.disk.is_disk && waiting.listed_by.borrow().iter().any(tolerates_writer)
    }

    /// Starts a guest here while another daemon's guest writes, which must keep it out.
    async fn contest(&self, file: &BlockFile) {
        let (world, disk, writer) = (&self.world, &self.disk, self.disk.writer.get());
        let is_writing = || disk.writer.get() == writer && self.is_serving(writer.map(|it| it.0));
        if !is_writing() || self.is_serving(disk.contested_by.get()) {
            return;
        }
        disk.contested_by.set(Some(self.owner));
        let vm = disk.start_vm(world, self.process.host, None);
        let guest = file.new_guest(Some(vm.client));
        vm.has_rival.set(true);
        self.announce(&vm);
        if self.attempt("enter", file.enter(Some(vm.client), Attachment::Guest)).await.is_some() {
            let admission =
                self.attempt("start_guest", file.start_guest(&guest, vm.rings(true))).await;
            if admission == Some(Admission::Admitted) && is_writing() {
                self.report(26, &vm, "is admitted beside a writer");
            }
            world.count(|stats| stats.guests_kept_out += u64::from(is_writing()));
            file.exit(Some(vm.client)).await;
        }
        world.guests.kill(disk, &vm);
        disk.contested_by.set(None);
    }

    /// The guest's process is about to connect to this daemon.
    fn announce(&self, vm: &Vm) {
        vm.boot.set(Some(self.process.boot));
        vm.listed_by.borrow_mut().push(self.owner);
        let machine = self.world.guests.machine(self.process.boot);
        machine.processes.borrow_mut().insert(vm.client.pid);
        // A failure on the machine since this daemon opened the LUN also fails its next flush.
        if self.location.machine.failed_flushes() < machine.failed_flushes.get() {
            vm.has_failed_flush.set(true);
        }
        self.disk.others(vm).iter().for_each(|other| other.has_rival.set(true));
    }

    /// The guest that connects now, if any. Guests also die and migrate while they wait.
    fn next_vm(&self) -> Option<Rc<Vm>> {
        let (world, disk, Process { host, boot, .. }) = (&self.world, &self.disk, &*self.process);
        if [&disk.served_by, &disk.contested_by].iter().any(|by| self.is_serving(by.get())) {
            return None;
        }
        let before = disk.vms.borrow().clone();
        for vm in before.into_iter().filter(|vm| vm.host == *host) {
            let has_rebooted = vm.boot.get().is_some_and(|own| own != *boot);
            let is_unprotected = vm.has_rival.get() && !vm.is_logged.get();
            if has_rebooted || is_unprotected || self.rng.percent(3) {
                world.guests.kill(disk, &vm);
            }
        }
        if let Some(vm) = self.awaited_guest() {
            return (vm.host == *host).then_some(vm);
        }
        let all = disk.vms.borrow().clone();
        let is_migrating = all.iter().any(|vm| vm.origin.get() == Origin::Migration);
        if all.is_empty() || (all.len() < 3 && !is_migrating && self.rng.hits(self.options.rivals))
        {
            return Some(disk.start_vm(world, *host, None));
        }
        let vm = Some(Rc::clone(self.rng.pick(&all))).filter(|vm| vm.host == *host)?;
        // QEMU completes a migration although the daemon is dead.
        (!(self.rng.percent(5) && self.migrate(&vm, false))).then_some(vm)
    }

    /// Serves one connection.
    async fn connect(&self, file: &BlockFile, log: &RedoLog, vm: &Rc<Vm>) {
        if let Some(saved) = &vm.handles {
            return self.serve_file(file, log, vm, saved).await;
        }
        if !self.enter(file, vm).await {
            return;
        }
        let guest = file.new_guest(Some(vm.client));
        while vm.attachment == Attachment::Client || self.start(file, &guest, vm).await {
            self.note_admitted(file, log, vm);
            Connection::new(self, file, log, vm).run().await;
            self.disk.writer.set(None);
            self.maybe_restart(file, vm).await;
            if !self.stop(file, &guest, vm).await {
                break;
            }
        }
        self.confirm_alive().await;
        vm.is_logged.set(false);
        vm.is_listed.set(false);
        let _step = self.world.progress.begin(self.owner, "a guest's exit");
        file.exit(Some(vm.client)).await;
        self.confirm_alive().await;
        if self.rng.percent(30) && vm.origin.get() != Origin::Migration {
            self.world.guests.kill(&self.disk, vm);
        }
    }

    pub fn note_admitted(&self, file: &BlockFile, log: &RedoLog, vm: &Vm) {
        vm.is_logged.set(log.owns_file());
        vm.is_listed.set(log.owns_file());
        vm.origin.set(Origin::SameProcess);
        vm.has_rival.set(false);
        vm.has_written.set(false);
        vm.daemon.set(Some(self.owner));
        vm.listed_by.replace(vec![self.owner]);
        vm.is_restarted.set(false);
        vm.is_disturbed.set(false);
        let has_lock = file.is_disk || vm.attachment == Attachment::Guest;
        self.disk.writer.set(has_lock.then(|| (self.owner, self.world.model.tick())));
    }

    /// Announces a process, whose redo log may vanish now.
    pub fn prepare_admission(&self, vm: &Vm) {
        let (world, machine) = (&self.world, self.world.guests.machine(self.process.boot));
        self.announce(vm);
        let may_lose_log = self.disk.sharers.is_none()
            && vm.is_listed.get()
            && !machine.is_locked(&self.location.path);
        if may_lose_log && self.rng.percent(4) {
            world.log(self.owner, || format!("the log of guest {} vanishes", vm.guest));
            machine.remove(&self.location.path);
            // It stays refused, but this attempt may not get that far.
            vm.has_rival.set(true);
        }
    }

    /// Returns whether the guest's process is admitted.
    pub async fn enter(&self, file: &BlockFile, vm: &Vm) -> bool {
        let world = &self.world;
        self.prepare_admission(vm);
        let _step = world.progress.begin(self.owner, "a guest's admission");
        let entered = file.enter(Some(vm.client), vm.attachment).await;
        self.confirm_alive().await;
        world.log(self.owner, || format!("guest {} enters: {entered:?}", vm.guest));
        match entered {
            Ok(()) if vm.is_stale.get() => self.report(25, vm, "resumes after another writer"),
            Ok(()) if vm.has_second_writer.get() => {
                // Its reads have no defined result. Those of later guests check its replay.
                world.count(|stats| stats.guests_resumed_beside_writers += 1);
                world.guests.kill(&self.disk, vm);
                file.exit(Some(vm.client)).await;
                self.confirm_alive().await;
            }
            Ok(()) => {
                world.count(|stats| stats.guests_resumed += u64::from(vm.is_logged.get()));
                return true;
            }
            Err(e) if matches!(e.kind, Kind::Invalid | Kind::Stale) => self.refused(vm, &e),
            Err(error) => self.check_error("enter", &error).await,
        }
        false
    }

    pub fn refused(&self, vm: &Vm, error: &Error) {
        let disk = &self.disk;
        let has_no_user = (!disk.is_disk || disk.was_shared.get()) && self.world.lun.is_array();
        let is_protected =
            disk.sharers.is_some() || vm.is_logged.get() && (vm.is_restarted.get() || !has_no_user);
        let has_reason = vm.has_rival.get() || vm.is_disturbed.get() || disk.disturbances.get() > 0;
        let names = |refusal: Refusal| error.to_string().contains(&refusal.to_string());
        let is_for_flush = vm.has_failed_flush.get() && names(Refusal::FlushFailed);
        if is_protected && !has_reason && !is_for_flush {
            self.report(25, vm, &format!("is refused without a reason: {error}"));
        } else if names(Refusal::LogMissing) && !vm.has_rival.get() {
            self.report(25, vm, &format!("is refused for a wrong reason: {error}"));
        }
        self.world.count(|stats| stats.guests_refused += 1);
        self.world.guests.kill(&self.disk, vm);
    }

    pub fn report(&self, rule: u32, vm: &Vm, what: &str) {
        self.world.findings.add(self.owner, format!("R{rule}: guest {} {what}", vm.guest));
    }

    /// Returns whether the guest's requests may start.
    async fn start(&self, file: &BlockFile, guest: &Guest, vm: &Vm) -> bool {
        let (origin, is_handed_over) = (vm.origin.get(), vm.is_handed_over.take());
        let rings = vm.rings(self.rng.percent(70));
        let admission = self.attempt("start_guest", file.start_guest(guest, rings)).await;
        self.world.log(self.owner, || format!("guest {}, {origin:?}: {admission:?}", vm.guest));
        match (admission, origin) {
            (Some(Admission::Refused), _) if is_handed_over => {
                self.report(26, vm, "is refused after a clean migration");
            }
            (Some(Admission::Refused), Origin::Migration) => {
                self.world.count(|stats| stats.migrations_refused += 1);
                self.world.guests.kill(&self.disk, vm);
            }
            (Some(Admission::Refused), _) => self.report(26, vm, "is refused without a migration"),
            (Some(Admission::Admitted), Origin::Migration) => {
                self.world.count(|stats| stats.guests_migrated += 1);
            }
            _ => {}
        }
        admission == Some(Admission::Admitted)
    }

    /// Runs an operation that faults may fail. Never returns in a daemon that has ended.
    pub async fn attempt<T>(
        &self,
        what: &'static str,
        operation: impl Future<Output = Result<T, Error>>,
    ) -> Option<T> {
        let _step = self.world.progress.begin(self.owner, what);
        let result = operation.await;
        self.confirm_alive().await;
        if let Err(error) = &result {
            self.check_error(what, error).await;
        }
        result.ok()
    }

    /// The same for a read, which must need no space, even if it replays a flush log.
    pub async fn attempt_read(
        &self,
        what: &'static str,
        reading: impl Future<Output = Result<Vec<u8>, Error>>,
    ) -> Option<Vec<u8>> {
        let report = |error: &Error| {
            if error.kind == Kind::NoSpace {
                self.world.findings.add(self.owner, format!("{what} needs space: {error}"));
            }
        };
        self.attempt(what, async { reading.await.inspect_err(report) }).await
    }

    /// Runs a request, in which the daemon dies once its log has a further entry.
    pub async fn die_after_append(&self, request: impl Future<Output = ()>) {
        self.faults.dies_after_append.set(true);
        request.await;
        self.faults.dies_after_append.set(false);
        self.faults.deaths.set(self.options.deaths);
    }

    /// The daemon may die here, and then this never returns.
    pub async fn pass_crash_point(&self) {
        if !self.faults.reaches_next_change() {
            pending::<()>().await;
        }
    }

    pub async fn confirm_alive(&self) {
        if !self.faults.is_alive() {
            pending::<()>().await;
        }
    }

    async fn check_error(&self, what: &str, error: &Error) {
        self.world.log(self.owner, || format!("{what}: {:?}: {error}", error.kind));
        match error.kind {
            Kind::Stopped => pending().await,
            Kind::Io | Kind::Busy | Kind::Locked | Kind::NoSpace => {}
            Kind::TooLarge if self.disk.contents.size_min.get() < DISK_SIZE => {}
            kind => self.world.findings.add(self.owner, format!("{what} fails: {kind:?}: {error}")),
        }
    }
}
