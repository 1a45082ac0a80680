//! An array whose machines, paths and commands the test controls. Times are in milliseconds.

mod process;

use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::ops::Deref;
use std::pin::pin;
use std::rc::Rc;

use futures_util::future::LocalBoxFuture;
pub use lunfs_core::env::ReservationType::{AllRegistrants, Other, RegistrantsOnly};
use lunfs_core::env::{
    Assurances, Env, Fabric, Instant, IoError, IoFuture, Lun, ReservationStatus, ReservationType,
};
use lunfs_core::{FileId, Identity, MountOptions, StopReason, Tuning, Volume, tune};
pub use lunfs_format::HeartbeatState::{Claimed, Dead, Free, Live};
use lunfs_format::{Abort, ReservationKey, Timing, Trust};
pub use lunfs_testkit::Nexus;
use lunfs_testkit::Registrations;
use process::Process;

use crate::membership::fixture::with_slots;
pub use crate::membership::fixture::{Rig, assert_outcome, claim_by, logged};
pub use crate::support::{Access, Fault, Op, check_clean, fence_reason, file, is_freed, sleep};

type Result<T, E = lunfs_core::Error> = std::result::Result<T, E>;

/// A path of a machine that does not run lunfs.
pub const FOREIGN: Nexus = Nexus(99);

/// The trust of the fixture's volume.
pub const TESTED: Trust = Trust { abort: Abort::Tested, has_protected_cache: false };

pub fn key(number: u64) -> ReservationKey {
    ReservationKey::new(number).expect("not zero")
}

/// What happens to a reservation command or a write instead of its execution.
#[derive(Clone, Copy)]
pub enum Mishap {
    /// It fails.
    Fail,
    /// It fails in doubt, without effect so far.
    TimeOut,
    /// It is refused, whatever the registration.
    Refuse,
    /// The array's pool has no space for it.
    PoolFull,
    /// It succeeds without effect.
    Ignore,
    /// A reservation command takes effect, and fails in doubt.
    LoseAnswer,
    /// It waits in the kernel for this long first.
    Wait(u64),
}

/// Gets the name of a command, or "write", "flush", "lock", or "compare" for a slot. With intent
/// records: "record", "sector", or "slot".
type Rule = Rc<dyn Fn(&str) -> Option<Mishap>>;

/// A volume for several machines, with the `quick` timing.
pub struct San {
    rig: Rig,
    pub array: RefCell<Registrations>,
    pub assurances: Cell<Assurances>,
    pub machines: Cell<lunfs_core::Machines>,
    hosts: RefCell<Vec<Rc<Host>>>,
    /// Single-path writes that have failed, and are still in the array.
    pub late: RefCell<Vec<(Nexus, u64, Vec<u8>)>>,
    /// A path whose controller has missed all removals since this status.
    pub lagging: RefCell<Option<(Nexus, ReservationStatus)>>,
    /// The keys of a second gateway, and the paths that lead to it.
    pub gateway: RefCell<Registrations>,
    pub behind_gateway: RefCell<Vec<Nexus>>,
    /// The size of the table of registrations.
    pub keys_max: Cell<Option<usize>>,
}

impl Deref for San {
    type Target = Rig;
    fn deref(&self) -> &Rig {
        &self.rig
    }
}

/// Runs `scenario` on a LUN without keys. Hosts are served in the background.
pub fn with_san(scenario: impl AsyncFnOnce(&Rc<San>) + 'static) {
    with_san_of(64, scenario);
}

pub fn with_san_of(slots: u32, scenario: impl AsyncFnOnce(&Rc<San>) + 'static) {
    run(slots, Box::new(|san| Box::pin(async move { scenario(&san).await })));
}

/// Not generic, so that it is compiled once.
fn run(slots: u32, scenario: Box<dyn FnOnce(Rc<San>) -> LocalBoxFuture<'static, ()>>) {
    with_slots(slots, async |rig| {
        let (array, machines, hosts, late, lagging, gateway, behind_gateway, keys_max) =
            Default::default();
        let assurances = Cell::new(Assurances::ALL);
        let san = Rc::new(San {
            rig: rig.clone(),
            array,
            assurances,
            machines,
            hosts,
            late,
            lagging,
            gateway,
            behind_gateway,
            keys_max,
        });
        let tuning = Tuning {
            uses_reservations: Some(true),
            timing: Some(Timing::QUICK),
            trust: Some(TESTED),
            ..Tuning::default()
        };
        san.machine(8).tune(tuning, false).await.expect("tune");
        san.array.take();
        let mut scenario = pin!(scenario(san.clone()));
        poll_fn(|context| {
            let polled = scenario.as_mut().poll(context);
            for host in san.hosts.borrow().iter().filter(|host| !host.is_paused.get()) {
                let mut serve = host.serve.borrow_mut();
                if serve.as_mut().is_some_and(|serve| serve.as_mut().poll(context).is_ready()) {
                    *serve = None;
                }
            }
            polled
        })
        .await;
    });
}

impl San {
    /// A machine with the paths `10 * number` and the next. Requests take the last one that is up.
    pub fn machine(self: &Rc<Self>, number: u8) -> Rc<Machine> {
        let first = 10 * u32::from(number);
        Rc::new(Machine {
            san: self.clone(),
            number,
            boot: Cell::new(number),
            paths: RefCell::new(vec![Nexus(first), Nexus(first + 1)]),
            down: Cell::new(None),
            first_listed: Cell::new(0),
            device: Cell::new(Some("naa.1")),
            user: Cell::new(None),
            fabric: Cell::default(),
            other_lun: Cell::default(),
            away_until: Cell::default(),
            rule: RefCell::new(Rc::new(|_| None)),
            log: RefCell::default(),
            noticed: RefCell::default(),
        })
    }

    /// The keys that decide about a path.
    fn keys_at(&self, nexus: Nexus) -> &RefCell<Registrations> {
        if self.behind_gateway.borrow().contains(&nexus) { &self.gateway } else { &self.array }
    }

    /// Mounts on a new machine.
    pub async fn host(self: &Rc<Self>, number: u8) -> Rc<Host> {
        self.machine(number).mount().await.expect("mount")
    }

    /// Lands the writes that are still in the array.
    pub async fn land_late_writes(&self) {
        for (_, at, data) in self.late.take() {
            self.lun.write(at, data, true, Instant::FAR).await.expect("write");
        }
    }

    pub fn status(&self) -> ReservationStatus {
        self.array.borrow().status()
    }

    pub fn kind(&self) -> Option<ReservationType> {
        self.status().reservation.map(|reservation| reservation.kind)
    }

    /// The number of paths that have this key.
    pub fn listed(&self, key: ReservationKey) -> usize {
        self.status().keys.iter().filter(|listed| **listed == key).count()
    }

    pub fn register(&self, nexus: Nexus, key: ReservationKey) {
        self.array.borrow_mut().register(nexus, key);
    }

    /// Removes a key from all paths.
    pub fn remove(&self, key: ReservationKey) {
        (0..100).for_each(|nexus| self.array.borrow_mut().unregister(Nexus(nexus), key));
    }

    /// Replaces all keys by a reservation of a foreign machine.
    pub fn reserve(&self, kind: ReservationType) {
        self.array.take();
        self.register(FOREIGN, key(99));
        self.array.borrow_mut().reserve(FOREIGN, key(99), kind).expect("reserve");
    }

    /// Makes a free slot one that has had a host.
    pub fn mark_used(&self, slot: u32) {
        self.edit(slot, |free| free.incarnation.0 = 2);
    }

    pub async fn sleep(&self, ms: u64) {
        sleep(&self.env, ms).await;
    }

    /// Waits for `done`, which must take a time within `ms`.
    pub fn until<'a>(
        &'a self,
        ms: std::ops::Range<u64>,
        done: &'a dyn Fn() -> bool,
    ) -> LocalBoxFuture<'a, ()> {
        Box::pin(self.takes(ms, async move {
            while !done() {
                self.sleep(10).await;
            }
        }))
    }
}

pub struct Machine {
    san: Rc<San>,
    number: u8,
    pub boot: Cell<u8>,
    pub paths: RefCell<Vec<Nexus>>,
    /// A path that is listed, but does not answer.
    pub down: Cell<Option<Nexus>>,
    /// The paths before this one are not listed.
    pub first_listed: Cell<u32>,
    /// The identity of the LUN; `None`: it has no reservations.
    pub device: Cell<Option<&'static str>>,
    /// The process that has locked the paths.
    pub user: Cell<Option<u64>>,
    pub fabric: Cell<Fabric>,
    pub other_lun: Cell<Option<&'static str>>,
    /// Until then all paths are down: commands fail, and other requests are queued.
    away_until: Cell<Instant>,
    rule: RefCell<Rule>,
    /// The commands and writes that were submitted.
    pub log: RefCell<Vec<&'static str>>,
    /// The keys of its paths and the reservation as last seen, and how often they had changed.
    noticed: RefCell<(ReservationStatus, u64)>,
}

impl Machine {
    pub fn set_rule(&self, rule: impl Fn(&str) -> Option<Mishap> + 'static) {
        *self.rule.borrow_mut() = Rc::new(rule);
    }

    /// Lets `action` decide about the next command of this name.
    pub fn once(&self, name: &'static str, action: impl FnOnce() -> Option<Mishap> + 'static) {
        let action = Cell::new(Some(action));
        self.set_rule(move |found| if found == name { action.take()?() } else { None });
    }

    pub fn always(&self, name: &'static str, mishap: Mishap) {
        self.set_rule(move |found| (found == name).then_some(mishap));
    }

    /// Takes all paths down for this long.
    pub fn cut_off(&self, ms: u64) {
        self.away_until.set(self.san.env.clock.now() + std::time::Duration::from_millis(ms));
    }

    /// Waits for a path if the request `is_queued`, or else fails without one.
    async fn find_path(&self, is_queued: bool) -> Result<(), IoError> {
        while self.san.env.clock.now() < self.away_until.get() {
            self.san.sleep(500).await;
            if !is_queued {
                return Err(IoError::InDoubt("no path".into()));
            }
        }
        Ok(())
    }

    /// Starts a read once it has a path.
    fn read(
        self: &Rc<Self>,
        is_queued: bool,
        at: u64,
        len: usize,
    ) -> IoFuture<Result<Vec<u8>, IoError>> {
        let machine = self.clone();
        if self.san.env.clock.now() >= self.away_until.get() {
            return self.san.lun.read(at, len);
        }
        Box::pin(async move {
            machine.find_path(is_queued).await?;
            machine.san.lun.read(at, len).await
        })
    }

    /// How often a command is in the log.
    pub fn sent(&self, name: &str) -> usize {
        self.log.borrow().iter().filter(|found| **found == name).count()
    }

    /// Adds a path that is not registered, and that all requests take.
    pub fn add_path(&self) -> Nexus {
        let nexus = Nexus(10 * u32::from(self.number) + 2);
        self.paths.borrow_mut().push(nexus);
        nexus
    }

    pub fn identity(&self) -> Identity {
        let (boot, machine) = ([self.boot.get(); 16], [self.number; 16]);
        let run = [self.san.env.rng.next() as u8; 16];
        let run = lunfs_format::Heartbeat::new_run(run);
        Identity { run, boot, machine, ..Identity::default() }
    }

    /// Runs `work` as a new process, which exits if that fails or `exits`.
    async fn start<T>(
        self: &Rc<Self>,
        exits: bool,
        work: impl AsyncFnOnce(&Env, &Identity) -> Result<T>,
    ) -> Result<T> {
        let id = self.san.env.rng.next();
        let process = Rc::new(Process { machine: self.clone(), id, locks: Rc::default() });
        let env = Env { lun: process.clone(), fence: process, ..self.san.env.clone() };
        let result = work(&env, &self.identity()).await;
        self.user.set(self.user.get().filter(|user| *user != id || !(exits || result.is_err())));
        result
    }

    /// Runs an offline tool.
    pub async fn run<T>(
        self: &Rc<Self>,
        tool: impl AsyncFnOnce(&Env, &Identity) -> Result<T>,
    ) -> Result<T> {
        self.start(true, tool).await
    }

    pub fn tune<'a>(
        self: &'a Rc<Self>,
        tuning: Tuning<'static>,
        is_forced: bool,
    ) -> LocalBoxFuture<'a, Result<()>> {
        Box::pin(self.run(async move |env, me| tune(env, me, is_forced, tuning).await.map(drop)))
    }

    /// Mounts as "host" and the number of this machine.
    pub fn mount<'a>(self: &'a Rc<Self>) -> LocalBoxFuture<'a, Result<Rc<Host>>> {
        self.mount_as(self.number)
    }

    pub fn mount_as<'a>(self: &'a Rc<Self>, name: u8) -> LocalBoxFuture<'a, Result<Rc<Host>>> {
        Box::pin(self.start(false, async move |env, identity| {
            let (name, identity) = (format!("host{name}"), identity.clone());
            let options = MountOptions {
                name,
                read_only: false,
                machines: self.san.machines.get(),
                identity,
            };
            let volume = Volume::mount(env.clone(), options).await?;
            let served = volume.clone();
            let serve = RefCell::new(Some(Box::pin(async move { served.serve().await }) as _));
            let host =
                Rc::new(Host { volume, machine: self.clone(), serve, is_paused: Cell::new(false) });
            self.san.hosts.borrow_mut().push(host.clone());
            Ok(host)
        }))
    }

    /// Passes a request or command through the kernel. `None`: it is to be ignored. Otherwise
    /// whether it is answered.
    fn send(self: &Rc<Self>, name: &'static str) -> IoFuture<Result<Option<bool>, IoError>> {
        self.log.borrow_mut().push(name);
        let (rule, san) = (self.rule.borrow().clone(), self.san.clone());
        let (mishap, machine) = (rule(name), self.clone());
        Box::pin(async move {
            machine.find_path(matches!(name, "write" | "flush")).await?;
            match mishap {
                Some(Mishap::Fail) => return Err(IoError::Failed("busy".into())),
                Some(Mishap::TimeOut) => return Err(IoError::InDoubt("timeout".into())),
                Some(Mishap::Refuse) => return Err(IoError::Refused("conflict".into())),
                Some(Mishap::PoolFull) => return Err(IoError::PoolFull("no space".into())),
                Some(Mishap::Ignore) => return Ok(None),
                Some(Mishap::Wait(ms)) => san.sleep(ms).await,
                Some(Mishap::LoseAnswer) => return Ok(Some(false)),
                None => {}
            }
            Ok(Some(true))
        })
    }

    fn up(&self) -> Vec<Nexus> {
        self.paths.borrow().iter().copied().filter(|path| Some(*path) != self.down.get()).collect()
    }
}

/// A mount.
pub struct Host {
    pub volume: Rc<Volume>,
    pub machine: Rc<Machine>,
    serve: RefCell<Option<LocalBoxFuture<'static, StopReason>>>,
    pub is_paused: Cell<bool>,
}

impl Deref for Host {
    type Target = Volume;
    fn deref(&self) -> &Volume {
        &self.volume
    }
}

impl Host {
    pub fn key(&self) -> ReservationKey {
        self.volume.key().expect("a key")
    }

    /// The process exits, and its I/O ends.
    pub fn kill(&self) {
        self.serve.take();
        self.machine.user.set(None);
    }

    pub async fn leave(&self) {
        self.unmount().await.expect("unmount");
        self.kill();
    }

    /// Creates the durable file "f" with two blocks of ones.
    pub async fn create(&self) -> FileId {
        let id = self.dirs.create(self.root(), b"f", file()).await.expect("create").id;
        self.data.write(id, 0, vec![1; 8192]).await.expect("write");
        self.data.fsync(id).await.expect("fsync");
        id
    }

    /// Asserts that this host self-fences within `ms`, for a reason that contains `why`.
    pub async fn stops(&self, ms: std::ops::Range<u64>, why: &str) {
        self.machine.san.until(ms, &|| self.stopped().is_some()).await;
        assert_outcome(Err::<(), _>(fence_reason(self.stopped().expect("stopped"))), Err(why));
    }

    /// Waits until this host has recovered `count` others, which must take a time within `ms`.
    pub async fn recovers(&self, count: u64, ms: std::ops::Range<u64>) {
        self.machine.san.until(ms, &|| self.counters().takeovers >= count).await;
    }
}
