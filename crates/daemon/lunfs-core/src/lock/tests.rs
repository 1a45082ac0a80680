//! The lock layer between stubs, for cases that a whole volume reaches only with 150,000 inodes or
//! exact timing. All locks start out held, and the clock advances only when a test moves it.

use std::cell::RefCell;
use std::future::{pending, poll_fn};
use std::pin::pin;
use std::task::Poll;
use std::time::Duration;

use futures_util::FutureExt;
use lunfs_format::{Doorbell, Heartbeat, Holder, LockObject, Request, SlotNo, Timestamp, Timing};

use super::table::{LockId, LockKind};
use super::*;
use crate::env::{
    Capabilities, Clock, Compared, Env, Fence, FenceError, IoError, IoFuture, Lun, ProcessState,
    Rng,
};
use crate::membership::Recovered;
use crate::types::{Identity, MountOptions};

type Io<T> = IoFuture<std::result::Result<T, IoError>>;
type Fenced<T> = std::result::Result<T, FenceError>;

/// The only lock with cached pages.
const WITH_PAGES: u64 = 99;

/// The environment and the higher layers.
#[derive(Default)]
struct Stub {
    now: Rc<Cell<Instant>>,
    /// The steps of releases so far.
    steps: RefCell<Vec<&'static str>>,
    failing_step: Cell<&'static str>,
}

impl Stub {
    fn advance(&self, ms: u64) {
        self.now.set(self.now.get() + Duration::from_millis(ms));
    }

    fn step(&self, name: &'static str) -> Boxed<'_, Result<()>> {
        Box::pin(async move {
            self.steps.borrow_mut().push(name);
            if name == self.failing_step.get() { Err(Kind::Io.into()) } else { Ok(()) }
        })
    }
}

impl LockCallbacks for Stub {
    fn load<'a>(
        &'a self,
        _: &'a Entry,
        _: &'a Lock,
        _: Lock,
        _: Option<&'a [u8]>,
    ) -> Boxed<'a, Result<()>> {
        self.step("load")
    }
    fn has_pages(&self, entry: &Entry) -> bool {
        entry.addr == BlockNo(WITH_PAGES)
    }
    fn evict_pages<'a>(&'a self, _: &'a Entry) -> Boxed<'a, Option<Box<dyn Any>>> {
        Box::pin(async { None })
    }
    fn drain_group(&self, _: BlockNo) -> Boxed<'_, Result<bool>> {
        Box::pin(async {
            self.sleep(Duration::from_millis(50)).await;
            self.step("drain").await.map(|()| true)
        })
    }
    fn write_back<'a>(&'a self, _: &'a WriteGuard) -> Boxed<'a, Result<()>> {
        self.step("write back")
    }
    fn prepare_release<'a>(&'a self, _: &'a WriteGuard) -> Boxed<'a, Result<()>> {
        self.step("prepare")
    }
    fn commit(&self) -> Boxed<'_, Result<()>> {
        self.step("commit")
    }
    fn checkpoint(&self, _: BTreeSet<BlockNo>) -> Boxed<'_, Result<()>> {
        self.step("checkpoint")
    }
    fn lvb(&self, _: BlockNo) -> Lvb {
        Lvb::default()
    }
    fn released(&self, _: &Entry, _: &Lock) {
        self.steps.borrow_mut().push("invalidate");
    }
}

impl Lun for Stub {
    fn capabilities(&self) -> Capabilities {
        Capabilities { logical_block: 512, size: 8 << 20 }
    }
    fn read(&self, _: u64, _: usize) -> Io<Vec<u8>> {
        Box::pin(pending())
    }
    fn write(&self, _: u64, _: Vec<u8>, _: bool, _: Instant) -> Io<()> {
        Box::pin(pending())
    }
    fn flush(&self) -> Io<()> {
        Box::pin(pending())
    }
    fn compare_and_write(&self, _: u64, _: Vec<u8>, _: Vec<u8>, _: Instant) -> Io<Compared> {
        self.steps.borrow_mut().push("unlock");
        Box::pin(async { Ok(Compared::Written) })
    }
    fn unmap(&self, _: u64, _: u64, _: Instant) -> Io<()> {
        Box::pin(pending())
    }
}

impl Fence for Stub {
    fn acquire_liveness_lock(&self, _: SlotNo) -> Fenced<bool> {
        Ok(true)
    }
    fn release_liveness_lock(&self, _: SlotNo) {}
    fn process_state(&self, _: SlotNo) -> ProcessState {
        ProcessState::Present
    }
    fn fence(&self, _: &Heartbeat) -> IoFuture<Fenced<()>> {
        Box::pin(pending())
    }
    fn wait_for_exit(&self, _: &Heartbeat) -> IoFuture<Fenced<()>> {
        Box::pin(pending())
    }
    fn method(&self) -> &'static str {
        "stub"
    }
}

impl Clock for Stub {
    fn now(&self) -> Instant {
        self.now.get()
    }
    fn sleep_until(&self, at: Instant) -> IoFuture<()> {
        let now = self.now.clone();
        Box::pin(poll_fn(move |_| if now.get() < at { Poll::Pending } else { Poll::Ready(()) }))
    }
    fn wall(&self) -> Timestamp {
        Timestamp::default()
    }
}

impl Rng for Stub {
    fn next(&self) -> u64 {
        1
    }
}

impl Recovered for Stub {
    fn recovered(&self, _: BlockNo, _: SlotNo, _: u64) {}
}

fn fixture() -> (Rc<Stub>, Rc<Locks>) {
    let stub = Rc::new(Stub::default());
    let env = Env {
        lun: stub.clone(),
        fence: stub.clone(),
        clock: stub.clone(),
        rng: stub.clone(),
        on_takeover: None,
    };
    let (device, lifecycle) = (Rc::new(Device::new(env, 512)), Lifecycle::new());
    device.set_lease(Instant::FAR);
    let sb = Rc::new(Superblock {
        volume: VolumeId([1; 16]),
        identity: VolumeId([1; 16]),
        label: String::new(),
        compat: 0,
        ro_compat: 0,
        incompat: 0,
        logical_block: 512,
        group_blocks: 1024,
        slot_count: 64,
        volume_blocks: 2048,
        group_count: 1,
        groups_start: BlockNo(1024),
        root: BlockNo(1026),
        root_birth: 1,
        created_seconds: 0,
        hash_key: [0; 16],
        device_identity: None,
        timing: Timing::FAST,
        geometry_epoch: 1,
    });
    let identity = Identity::default();
    let options = Rc::new(MountOptions {
        name: "a".into(),
        read_only: false,
        machines: crate::types::Machines::Several,
        identity,
    });
    let weak: Weak<Stub> = Rc::downgrade(&stub);
    let members = Rc::new(Membership::new(&device, &lifecycle, &sb, &options, weak.clone()));
    stub.advance(60_000);
    (stub, Locks::new(&Base { sb, options, lifecycle, device, members }, weak))
}

fn hold(locks: &Locks, addr: u64, kind: LockKind) -> LockId {
    let id = LockId { addr: BlockNo(addr), birth: 1, kind };
    locks.insert_new(id.addr, Lock { object: id.object(), ..prepared(1, Holder::default(), 0) });
    id
}

fn held(locks: &Locks) -> Vec<u64> {
    locks.table.held().iter().map(|entry| entry.addr.0).collect()
}

async fn request(locks: &Locks, id: LockId) -> Result<()> {
    let bell = Doorbell { request: Request::Release, locks: vec![id.addr], ..Doorbell::empty(0) };
    locks.serve_release_request(&bell).await
}

fn ready<T>(future: impl Future<Output = T>) -> T {
    future.now_or_never().expect("it does not wait")
}

#[test]
fn a_lock_is_released_only_after_all_earlier_steps_succeeded() {
    let (stub, locks) = fixture();
    let id = hold(&locks, 1, LockKind::Inode);
    stub.advance(6000);
    for step in ["prepare", "commit", "checkpoint"] {
        stub.failing_step.set(step);
        assert!(ready(request(&locks, id)).is_err(), "{step}");
        assert!(ready(locks.release_idle(1)).is_err(), "{step}");
        assert!(!stub.steps.take().contains(&"unlock"), "{step}");
    }
    stub.failing_step.set("");
    assert_eq!(ready(request(&locks, id)), Ok(()));
    assert_eq!(stub.steps.take(), ["prepare", "commit", "checkpoint", "unlock", "invalidate"]);
}

#[test]
fn draining_pauses_after_each_write_back_and_never_abandons_one() {
    let (stub, locks) = fixture();
    let id = hold(&locks, 1, LockKind::Group);
    let reservation = ready(locks.shared_if_held(id));
    let mut release = pin!(request(&locks, id));
    // A write-back takes 50 ms and the pause 20 ms, so the second one is in flight at 110 ms.
    for _ in 0..=11 {
        assert_eq!(release.as_mut().now_or_never(), None);
        stub.advance(10);
    }
    assert_eq!(stub.steps.take(), ["drain"]);
    drop(reservation);
    assert_eq!(ready(release), Ok(()));
    assert_eq!(stub.steps.take()[..2], ["drain", "commit"]);
}

#[test]
fn idle_file_locks_are_released_in_order_of_last_use() {
    let (stub, locks) = fixture();
    for addr in [3, 2, 1, 4, 5, WITH_PAGES] {
        hold(&locks, addr, LockKind::Inode);
        stub.advance(1);
    }
    hold(&locks, 6, LockKind::Group);
    locks.mark_orphan_list(BlockNo(4));
    let _in_use = locks.table.get(BlockNo(5));
    stub.advance(6000);
    assert_eq!(ready(locks.release_idle(2)), Ok(2));
    assert_eq!(held(&locks), [1, 4, 5, 6, WITH_PAGES]);
    assert_eq!(ready(locks.release_idle(9)), Ok(1));
    assert_eq!(held(&locks), [4, 5, 6, WITH_PAGES]);
}

#[test]
fn a_lock_is_not_idle_for_five_seconds_after_any_use() {
    let (stub, locks) = fixture();
    let ids = [1, 2, 3, 4].map(|addr| hold(&locks, addr, LockKind::Inode));
    let busy = ready(locks.acquire(ids[1]));
    let mut both = pin!(locks.acquire_all(&ids[..2]));
    assert!(both.as_mut().now_or_never().is_none());
    stub.advance(6000);
    drop(busy);
    drop((ready(both), ready(locks.acquire(ids[2])), ready(locks.shared_if_held(ids[3]))));
    hold(&locks, 5, LockKind::Inode);
    stub.advance(5000);
    assert_eq!(ready(locks.release_idle(9)), Ok(0));
    stub.advance(1);
    assert_eq!(ready(locks.release_idle(9)), Ok(5));
}

#[test]
fn neighbours_are_the_unused_file_locks_within_one_group_length() {
    let (_stub, locks) = fixture();
    let ids = [975, 976, 2000, 2002, 3024, 3025].map(|addr| hold(&locks, addr, LockKind::Inode));
    let _in_use = locks.table.find_exact(ids[3]);
    assert_eq!(ready(request(&locks, ids[2])), Ok(()));
    assert_eq!(held(&locks), [975, 2002, 3025]);
}

#[test]
fn a_reader_of_many_files_gets_idle_locks_ahead_from_its_second_request_on() {
    let (stub, locks) = fixture();
    let ids: Vec<LockId> = (1000..3000).map(|addr| hold(&locks, addr, LockKind::Inode)).collect();
    stub.advance(1001);
    assert_eq!(ready(request(&locks, ids[0])), Ok(()));
    assert_eq!(held(&locks)[0], 1193);
    drop(locks.try_shared_if_held(ids[500]));
    assert_eq!(ready(request(&locks, ids[193])), Ok(()));
    assert_eq!(held(&locks)[..2], [1500, 1963], "four batches, but for the lock in use");
}

#[test]
fn a_lock_is_contended_for_three_seconds_after_a_readers_request() {
    let (stub, locks) = fixture();
    let id = hold(&locks, 1, LockKind::Inode);
    assert_eq!(ready(request(&locks, id)), Ok(()));
    stub.advance(999);
    assert_eq!(locks.contention(id), sharing::Contention::Mutual);
    stub.advance(2000);
    assert_eq!(locks.contention(id), sharing::Contention::Released);
    stub.advance(1);
    assert_eq!(locks.contention(id), sharing::Contention::None);
}

#[test]
fn a_waiter_gets_no_guard_of_an_entry_that_was_replaced_meanwhile() {
    let (_stub, locks) = fixture();
    let id = hold(&locks, 1, LockKind::Inode);
    let old = ready(locks.acquire(id));
    let mut waiter = pin!(locks.acquire(id));
    assert!(waiter.as_mut().now_or_never().is_none());
    hold(&locks, 1, LockKind::Inode);
    let new = ready(locks.acquire(id));
    drop(old);
    assert!(waiter.as_mut().now_or_never().is_none());
    drop(new);
    assert!(ready(waiter).is_ok());
}

#[test]
fn the_entry_of_a_stale_handle_does_not_hide_a_held_lock() {
    let (_stub, locks) = fixture();
    let addr = hold(&locks, 5, LockKind::Inode).addr;
    for stale in [BlockNo(4), addr] {
        locks.table.entry(stale, 0, LockObject::Inode);
    }
    assert_eq!(locks.table.generation(addr).map(|generation| generation.birth), Some(1));
    assert_eq!(locks.table.first_held_in(BlockNo(4)..addr), None);
    assert_eq!(locks.table.first_held_in(addr..BlockNo(6)), Some(addr));
}
