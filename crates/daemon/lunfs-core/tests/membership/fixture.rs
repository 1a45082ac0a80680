//! A volume whose slots and fence the test controls. Times are in milliseconds.

use std::cell::{Cell, RefCell};
use std::ops::Range;
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use futures_util::future::{Either, select};
use lunfs_core::env::{Env, Fence, FenceError, IoFuture, ProcessState};
use lunfs_core::{Identity, MountOptions, Volume, read_superblock};
use lunfs_format::{
    Heartbeat, HeartbeatState, Holder, Incarnation, SECTOR, Sizes, SlotNo, Superblock,
};
use lunfs_testkit::{Limits, MemoryFence};

pub use crate::support::log::logged;
use crate::support::*;

pub const OTHER_BOOT: [u8; 16] = [9; 16];
/// The pid of a process whose exit is never confirmed.
pub const UNKILLABLE: u32 = 1;

/// A change to a heartbeat.
pub type Edit = fn(&mut Heartbeat);

#[derive(Default)]
pub struct ScriptedFence {
    locks: MemoryFence,
    /// The slot whose process neither exits nor can be killed.
    pub immortal: Cell<Option<u32>>,
    /// The slot whose write unit another process has locked.
    pub blocked: Cell<Option<u32>>,
    /// The slot whose liveness lock returns errors.
    pub broken: Cell<Option<u32>>,
    /// The slots of all fence attempts.
    pub attempts: RefCell<Vec<u32>>,
    region: Range<u64>,
}

impl Fence for ScriptedFence {
    fn acquire_liveness_lock(&self, slot: SlotNo) -> Result<bool, FenceError> {
        if self.broken.get() == Some(slot.0) {
            return Err(FenceError("no locks available".into()));
        }
        self.locks.acquire_liveness_lock(slot)
    }
    fn release_liveness_lock(&self, slot: SlotNo) {
        self.locks.release_liveness_lock(slot);
    }
    fn process_state(&self, slot: SlotNo) -> ProcessState {
        self.locks.process_state(slot)
    }
    fn fence(&self, victim: &Heartbeat) -> IoFuture<Result<(), FenceError>> {
        self.attempts.borrow_mut().push(victim.slot.0);
        if self.immortal.get() != Some(victim.slot.0) {
            self.locks.kill(victim.slot);
        }
        self.wait_for_exit(victim)
    }
    fn wait_for_exit(&self, victim: &Heartbeat) -> IoFuture<Result<(), FenceError>> {
        let runs = self.immortal.get() == Some(victim.slot.0) || victim.pid == UNKILLABLE;
        Box::pin(async move { if runs { Err(FenceError("it still runs".into())) } else { Ok(()) } })
    }
    fn is_blocked(&self, victim: &Heartbeat, _: u64, slots: Range<u64>) -> bool {
        assert_eq!(slots, self.region);
        self.blocked.get() == Some(victim.slot.0)
    }
    fn method(&self) -> &'static str {
        "scripted"
    }
}

#[derive(Clone)]
pub struct Rig {
    pub env: Env,
    pub lun: Rc<MemoryLun>,
    pub fence: Rc<ScriptedFence>,
    pub sb: Superblock,
}

/// Runs `scenario` on a new volume with 64 slots.
pub fn with_rig(scenario: impl AsyncFnOnce(&Rig)) {
    with_slots(64, scenario);
}

pub fn with_slots(slots: u32, scenario: impl AsyncFnOnce(&Rig)) {
    let _log = log::capture();
    let (env, time, lun) = env_with_lun(64 << 20);
    let sizes = Sizes { group_blocks: Some(1024), slot_count: Some(slots), ..Sizes::default() };
    block_on(&time, mkfs_with(&env, sizes));
    let sb = block_on(&time, read_superblock(&env)).expect("superblock");
    let start = sb.geometry().slot_offset(SlotNo(0));
    let region = start..start + u64::from(slots) * sb.geometry().slot_len() as u64;
    let fence = Rc::new(ScriptedFence { region, ..ScriptedFence::default() });
    let rig = Rig { env: Env { fence: fence.clone(), ..env }, lun, fence, sb };
    let limits = Limits { seconds: 1000, polls: 500_000, polls_at_once: 10_000 };
    time.run(limits, scenario(&rig)).expect("the scenario ends");
    rig.lun.clear_rules();
}

impl Rig {
    pub fn offset(&self, slot: u32) -> u64 {
        self.sb.geometry().slot_offset(SlotNo(slot))
    }

    pub fn get(&self, slot: u32) -> Heartbeat {
        let bytes = self.lun.get(self.offset(slot), SECTOR);
        Heartbeat::decode(&bytes, self.sb.volume, SlotNo(slot)).expect("a heartbeat")
    }

    pub fn edit(&self, slot: u32, edit: impl FnOnce(&mut Heartbeat)) {
        let mut heartbeat = self.get(slot);
        edit(&mut heartbeat);
        self.lun.put(self.offset(slot), &heartbeat.encode(self.sb.volume)[..]);
    }

    pub fn corrupt(&self, slot: u32) {
        self.lun.put(self.offset(slot), &[0xEE; SECTOR]);
    }

    /// Forges a `Live` slot whose process is gone.
    pub fn crashed(&self, slot: u32, edit: impl FnOnce(&mut Heartbeat)) {
        self.edit(slot, |h| (h.state, h.timing) = (HeartbeatState::Live, self.sb.timing));
        self.edit(slot, edit);
    }

    /// Forges a `Live` slot whose process exists but sends no heartbeats.
    pub fn hung(&self, slot: u32, edit: impl FnOnce(&mut Heartbeat)) {
        self.crashed(slot, edit);
        self.fence.acquire_liveness_lock(SlotNo(slot)).expect("lock");
    }

    /// Sends heartbeats for a forged slot for ever.
    pub async fn keep_alive(&self, slot: u32) {
        loop {
            sleep(&self.env, 900).await;
            self.edit(slot, |h| h.counter += 1);
        }
    }

    /// The number of liveness locks that are held.
    pub fn liveness_locks(&self) -> usize {
        (0..1024).filter(|n| self.fence.process_state(SlotNo(*n)) != ProcessState::Gone).count()
    }

    /// Adds a rule for the writes that would put `slot` into `state`.
    pub fn on_write(
        &self,
        slot: u32,
        state: HeartbeatState,
        rule: impl Fn(&Rig) -> Option<Fault> + 'static,
    ) {
        let rig = self.clone();
        self.lun.add_rule(move |request| {
            rig.image(request, slot).filter(|image| image.state == state).and_then(|_| rule(&rig))
        });
    }

    /// The heartbeat that `request` writes to `slot`.
    pub fn image(&self, request: &Request, slot: u32) -> Option<Heartbeat> {
        Heartbeat::decode(request.data.get(..SECTOR)?, self.sb.volume, SlotNo(slot)).ok()
    }

    /// Injects `fault` into all requests of type `op` that cover the byte at `at`.
    pub fn inject(&self, op: Op, at: u64, fault: Fault) {
        self.lun.add_rule(move |request| (request.op == op && request.covers(at)).then_some(fault));
    }

    /// The requests submitted since `start_log`.
    pub fn submitted(&self) -> Vec<Request> {
        let log = self.lun.take_log().into_iter();
        log.filter(|e| e.stage == lunfs_testkit::Stage::Submitted).map(|e| e.request).collect()
    }

    /// Mounts as host "a".
    pub async fn join(&self) -> lunfs_core::Result<Rc<Volume>> {
        let identity = Identity { run: [7; 16], pid: 42, pid_start: 43, ..Identity::default() };
        let options = MountOptions {
            name: "a".into(),
            read_only: false,
            machines: lunfs_core::Machines::Several,
            identity,
        };
        Volume::mount(self.env.clone(), options).await
    }

    pub async fn host(&self) -> Host {
        mount_host(&self.env, "a").await
    }

    /// Crashes a new host with the synced file "f" in its journal. Returns the offset of its inode.
    pub async fn crash_with_file(&self) -> u64 {
        let dead = mount(&self.env, "dead").await;
        let work = async {
            let id = dead.dirs.create(dead.root(), b"f", file()).await.expect("create").id;
            dead.data.fsync(id).await.expect("fsync");
            self.fence.release_liveness_lock(dead.slot());
            id.addr.plus(1).offset()
        };
        served(&[&dead], work).await
    }

    /// Serves `host` for `ms`, or until it self-fences.
    pub async fn serve(&self, host: &mut Host, ms: u64) -> Result<(), String> {
        match select(&mut host.serve, pin!(sleep(&self.env, ms))).await {
            Either::Left((why, _)) => Err(fence_reason(why)),
            Either::Right(_) => Ok(()),
        }
    }

    /// Serves `host` until `done`, which must take a time within `ms`.
    pub async fn serve_until(&self, host: &mut Host, ms: Range<u64>, done: impl Fn() -> bool) {
        let poll = async {
            while !done() {
                sleep(&self.env, 50).await;
            }
        };
        while_serving(&mut host.serve, self.takes(ms, poll)).await;
    }

    /// Asserts that `work` takes a time within `ms`.
    pub async fn takes<T>(&self, ms: Range<u64>, work: impl Future<Output = T>) -> T {
        let began = self.env.clock.now();
        let done = within(&self.env, ms.end, work).await;
        let took = self.env.clock.now().since(began);
        assert!(took >= Duration::from_millis(ms.start), "took {took:?}, expected {ms:?} ms");
        done
    }
}

/// Marks a heartbeat as claimed by the first incarnation of `slot`.
pub fn claim_by(heartbeat: &mut Heartbeat, slot: u32) {
    heartbeat.state = HeartbeatState::Claimed;
    heartbeat.claimer = Some(Holder { slot: SlotNo(slot), incarnation: Incarnation(1) });
}

/// Asserts success, or an error whose message contains the expected text.
#[track_caller]
pub fn assert_outcome<T>(found: Result<T, impl ToString>, expected: Result<(), &str>) {
    match (found.map(drop).map_err(|e| e.to_string()), expected) {
        (Ok(()), Ok(())) => {}
        (Err(why), Err(part)) if why.contains(part) => {}
        (found, _) => panic!("expected {expected:?}, found {found:?}"),
    }
}
