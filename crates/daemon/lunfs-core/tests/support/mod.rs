//! Fixtures shared by all tests. See `lunfs_testkit::MemoryLun` for fault injection.
//!
//! A host runs only while its `serve` future is polled. To hang it, stop polling; to kill it, also
//! call `env.fence.leave(slot)`.

pub mod crash;
pub mod disks;
pub mod exports;
pub mod log;
pub mod sources;

use lunfs_format::Upgrade;
use std::cell::Cell;
use std::rc::Rc;

use futures_util::future::{Either, LocalBoxFuture, join, select, select_all};
pub use lunfs_core::Access;
use lunfs_core::env::{Env, Fence, FenceError, IoFuture, ProcessState};
use lunfs_core::{FileId, FileKind, FormatOptions, NewFile, StopReason, Volume, format_volume};
use lunfs_format::{
    BLOCK, BlockNo, Heartbeat, Inode, JournalHeader, Lock, Lvb, SECTOR, Sizes, SlotNo, Timing,
    kind, kind_of, stored_checksum,
};
pub use lunfs_testkit::{Fault, MemoryLun, Op, Request, Time, sleep};
use lunfs_testkit::{Image, Limits};

/// A LUN and the environment that its hosts share.
pub struct World {
    pub env: Env,
    pub time: Time,
    pub lun: Rc<MemoryLun>,
}

/// The size of the LUN for a test that needs no particular one.
pub const DEFAULT_SIZE: u64 = 256 << 20;

/// An unformatted LUN of the default size.
pub fn world() -> World {
    let (env, time, lun) = env_with_lun(DEFAULT_SIZE);
    World { env, time, lun }
}

/// An environment on a new LUN of `size` bytes.
pub fn env(size: u64) -> (Env, Time) {
    let (env, time, _) = env_with_lun(size);
    (env, time)
}

/// Like `env`, but also returns the LUN.
pub fn env_with_lun(size: u64) -> (Env, Time, Rc<MemoryLun>) {
    let time = Time::begin();
    let lun = Rc::new(MemoryLun::new(Image::zeroed(size), &time));
    (lun.env(), time, lun)
}

/// Turns deadlocks and livelocks into test failures.
const DAY: Limits = Limits { seconds: 86_400, polls: u64::MAX, polls_at_once: 1_000_000 };

/// Runs a scenario in virtual time.
pub fn block_on<T>(time: &Time, scenario: impl Future<Output = T>) -> T {
    time.run(DAY, scenario).unwrap_or_else(|endless| panic!("{endless}"))
}

/// Runs `scenario` in virtual time on an unformatted LUN of `size` bytes.
pub fn on_lun<T>(size: u64, scenario: impl AsyncFnOnce(&Env, &Rc<MemoryLun>) -> T) -> T {
    let (env, time, lun) = env_with_lun(size);
    block_on(&time, scenario(&env, &lun))
}

/// Runs `scenario` on a new volume that no host has mounted.
pub fn on_volume<T>(size: u64, scenario: impl AsyncFnOnce(&Env, &Rc<MemoryLun>) -> T) -> T {
    on_lun(size, async |env, lun| {
        mkfs(env).await;
        scenario(env, lun).await
    })
}

/// Runs `scenario` on a new volume with the host `a`, then unmounts and checks the volume.
pub fn on_mounted_volume(size: u64, scenario: impl AsyncFnOnce(&Env, &Rc<MemoryLun>, &Rc<Volume>)) {
    on_volume(size, async |env, lun| {
        let a = mount(env, "a").await;
        then_unmount(&a, scenario(env, lun, &a)).await;
        check_clean(env).await;
    });
}

/// Runs `scenario` on a new volume with the hosts `a` and `b`, then unmounts and checks the volume.
pub fn on_shared_volume(
    size: u64,
    scenario: impl AsyncFnOnce(&Env, &Rc<MemoryLun>, &Rc<Volume>, &Rc<Volume>),
) {
    on_volume(size, async |env, lun| {
        on_two_hosts(env, async |a, b| scenario(env, lun, a, b).await).await;
    });
}

/// A fence that fails while `refuses` is set.
pub struct FailingFence {
    inner: Rc<dyn Fence>,
    pub refuses: Cell<bool>,
    /// Number of failed attempts.
    pub refusals: Cell<u32>,
}

impl FailingFence {
    /// Wraps the environment's fence, initially failing.
    pub fn install(env: &mut Env) -> Rc<FailingFence> {
        let (inner, refuses) = (env.fence.clone(), Cell::new(true));
        let fence = Rc::new(FailingFence { inner, refuses, refusals: Cell::new(0) });
        env.fence = fence.clone();
        fence
    }
}

impl Fence for FailingFence {
    fn acquire_liveness_lock(&self, slot: SlotNo) -> Result<bool, FenceError> {
        self.inner.acquire_liveness_lock(slot)
    }
    fn release_liveness_lock(&self, slot: SlotNo) {
        self.inner.release_liveness_lock(slot);
    }
    fn process_state(&self, slot: SlotNo) -> ProcessState {
        self.inner.process_state(slot)
    }
    fn fence(&self, victim: &Heartbeat) -> IoFuture<Result<(), FenceError>> {
        if self.refuses.get() {
            self.refusals.set(self.refusals.get() + 1);
            return Box::pin(async { Err(FenceError("the process is alive".to_owned())) });
        }
        self.inner.fence(victim)
    }
    fn wait_for_exit(&self, victim: &Heartbeat) -> IoFuture<Result<(), FenceError>> {
        self.inner.wait_for_exit(victim)
    }
    fn method(&self) -> &'static str {
        self.inner.method()
    }
}

pub async fn mount(env: &Env, name: &str) -> Rc<Volume> {
    lunfs_testkit::mount(env, name).await.expect("mount")
}

/// A mount with its `serve` future, so that a test can pause and resume it.
pub struct Host {
    pub volume: Rc<Volume>,
    pub serve: LocalBoxFuture<'static, StopReason>,
}

pub async fn mount_host(env: &Env, name: &str) -> Host {
    let volume = mount(env, name).await;
    let served = volume.clone();
    Host { volume, serve: Box::pin(async move { served.serve().await }) }
}

/// Attributes of a new file.
pub fn file() -> NewFile {
    NewFile {
        kind: FileKind::File,
        mode: 0o644,
        umask: 0,
        uid: 1,
        gid: 2,
        rdev: 0,
        target: Vec::new(),
    }
}

/// Attributes of a new directory.
pub fn directory() -> NewFile {
    NewFile { kind: FileKind::Directory, mode: 0o755, ..file() }
}

/// Test data that depends on the offset and `salt`.
pub fn pattern(len: usize, salt: u8) -> Vec<u8> {
    const PERIOD: usize = 1 << 16;
    let byte = |at: usize| (at as u8).wrapping_mul(31).wrapping_add((at >> 8) as u8) ^ salt;
    let mut all = Vec::from_iter((0..len.min(PERIOD)).map(byte)).repeat(len.div_ceil(PERIOD));
    all.truncate(len);
    all
}

/// The first offset at which both have a byte, and differ. Only a failure needs the loop over
/// bytes, which is slow in these unoptimised tests.
pub fn first_difference(found: &[u8], expected: &[u8]) -> Option<usize> {
    (found != expected).then(|| found.iter().zip(expected).position(|(a, b)| a != b))?
}

/// Whether all bytes are zero.
pub fn is_all_zero(bytes: &[u8]) -> bool {
    bytes == vec![0; bytes.len()]
}

/// Formats with small groups, so that a test uses several.
pub async fn mkfs(env: &Env) {
    mkfs_as(env, Upgrade::Complete).await;
}

/// The same with these features.
pub async fn mkfs_as(env: &Env, upgrade: Upgrade) {
    let sizes = Sizes { group_blocks: Some(1024), slot_count: Some(64), ..Sizes::default() };
    format(env, sizes, upgrade).await;
}

pub async fn mkfs_with(env: &Env, sizes: Sizes) {
    format(env, sizes, Upgrade::Complete).await;
}

async fn format(env: &Env, sizes: Sizes, upgrade: Upgrade) {
    let options = FormatOptions {
        trust: lunfs_format::Trust::default(),
        locking: lunfs_format::Locking::CompareAndWrite,
        upgrade,
        label: "t".into(),
        timing: Timing::FAST,
        sizes,
    };
    format_volume(env, &options).await.expect("format_volume");
}

/// Runs `scenario` and panics if it takes longer than `ms`.
pub async fn within<T>(env: &Env, ms: u64, scenario: impl Future<Output = T>) -> T {
    match select(Box::pin(scenario), Box::pin(sleep(env, ms))).await {
        Either::Left((out, _)) => out,
        Either::Right(((), _)) => panic!("timed out after {ms} ms"),
    }
}

/// Polls `host`, one or more `serve` futures, until `scenario` ends. Panics if `host` ends first.
pub async fn while_serving<H: std::fmt::Debug, T>(
    host: impl Future<Output = H>,
    scenario: impl Future<Output = T>,
) -> T {
    match select(Box::pin(host), Box::pin(scenario)).await {
        Either::Left((why, _)) => panic!("a host stopped: {why:?}"),
        Either::Right((out, _)) => out,
    }
}

/// Asserts that an unmounted volume checks clean.
pub async fn check_clean(env: &Env) {
    check(env, true).await;
}

/// Asserts that a mounted volume checks clean.
pub async fn check_mounted(env: &Env) {
    check(env, false).await;
}

async fn check(env: &Env, offline: bool) {
    let options = lunfs_check::Options { offline, progress: None };
    let report = lunfs_check::check(&*env.lun, &options).await.expect("check");
    assert!(report.is_clean(), "{:#?}", report.findings);
}

/// Repairs an unmounted volume.
pub async fn repaired(env: &Env) -> Vec<lunfs_check::Repair> {
    let identity = lunfs_core::Identity::default();
    lunfs_check::repair(env, &identity, Default::default()).await.expect("repair").repairs
}

/// Both headers of a host's journal.
pub fn journal_headers(lun: &MemoryLun, of: &Volume) -> Vec<(BlockNo, JournalHeader)> {
    (0..256 << 8)
        .map(BlockNo)
        .filter(|at| kind_of(&lun.get(at.offset(), 4096)) == Some(kind::JOURNAL_HEADER))
        .filter_map(|at| {
            let bytes = lun.get(at.offset(), 4096);
            Some((at, JournalHeader::decode(&bytes, of.superblock().volume, at).ok()?))
        })
        .filter(|(_, header)| header.slot == of.slot())
        .collect()
}

/// Serves `hosts` during `work`. They hang afterwards.
pub async fn served<T>(hosts: &[&Rc<Volume>], work: impl Future<Output = T>) -> T {
    let all = select_all(hosts.iter().map(|v| Box::pin(v.serve())));
    match select(all, Box::pin(work)).await {
        Either::Left(((why, _, _), _)) => panic!("{why:?}"),
        Either::Right((done, _)) => done,
    }
}

/// Serves `host` during `work`, then unmounts it.
pub async fn then_unmount<T>(host: &Rc<Volume>, work: impl Future<Output = T>) -> T {
    let work = async {
        let done = work.await;
        host.unmount().await.expect("unmount");
        done
    };
    let (ended, done) = join(host.serve(), work).await;
    assert_eq!(ended, StopReason::Unmounted);
    done
}

/// A host creates the file `f`, unmounts and exits.
pub async fn create_and_unmount(env: &Env) -> (Rc<Volume>, FileId) {
    let a = mount(env, "a").await;
    let id =
        then_unmount(&a, async { a.dirs.create(a.root(), b"f", file()).await.expect("create").id });
    let id = id.await;
    env.fence.release_liveness_lock(a.slot());
    (a, id)
}

/// Runs `scenario` on two hosts, unmounts both and checks the volume.
pub async fn on_two_hosts(env: &Env, scenario: impl AsyncFnOnce(&Rc<Volume>, &Rc<Volume>)) {
    let (a, b) = (mount(env, "a").await, mount(env, "b").await);
    then_unmount(&b, then_unmount(&a, scenario(&a, &b))).await;
    check_clean(env).await;
}

pub async fn wait_for_takeovers(env: &Env, by: &Volume, count: u64) {
    while by.counters().takeovers < count {
        sleep(env, 1).await;
    }
}

/// Edits an inode on the LUN and keeps its checksum and lock value block valid.
pub fn damage(lun: &MemoryLun, v: &Volume, id: FileId, change: impl FnOnce(&mut Inode)) {
    let at = id.addr.plus(1);
    let volume = v.superblock().volume;
    let bytes = lun.get(at.offset(), BLOCK);
    let mut inode = Inode::decode(&bytes, volume, at).expect("decode");
    change(&mut inode);
    inode.version = inode.version.next();
    let bytes = inode.encode(volume, at);
    lun.put(at.offset(), &bytes[..]);
    let lock = Lock::decode(&lun.get(id.addr.offset(), SECTOR), volume, id.addr);
    let lvb = Lvb { version: inode.version, checksum: stored_checksum(&bytes[..]) };
    let lock = Lock { lvb, ..lock.expect("its lock") };
    lun.put(id.addr.offset(), &lock.encode(volume, id.addr)[..]);
}

/// Kills the `dead` hosts and mounts another one, which runs `verify`, finishes recovering them and
/// unmounts. The volume must then check clean. The dead hosts must not be polled any more.
pub async fn recover_and_check(env: &Env, dead: &[&Volume], verify: impl AsyncFnOnce(&Volume)) {
    dead.iter().for_each(|host| env.fence.release_liveness_lock(host.slot()));
    let survivor = mount(env, "survivor").await;
    then_unmount(&survivor, async {
        verify(&survivor).await;
        within(env, 600_000, wait_for_takeovers(env, &survivor, dead.len() as u64)).await;
    })
    .await;
    env.fence.release_liveness_lock(survivor.slot());
    check_clean(env).await;
}

/// Whether the inode of a file is marked deleted. Readers find it gone long before that.
pub fn is_freed(lun: &MemoryLun, host: &Volume, file: FileId) -> bool {
    let at = file.addr.plus(1);
    let inode = Inode::decode(&lun.get(at.offset(), BLOCK), host.superblock().volume, at);
    inode.is_ok_and(|inode| inode.kind == lunfs_format::FileKind::Deleted)
}

/// Replaces the LUN's rules: every write of a journal record hangs.
pub fn hang_records(lun: &MemoryLun) {
    lun.set_rule(|request| request.writes(kind::JOURNAL_RECORD).then_some(Fault::Hang));
}

/// The reason for a self-fence. Panics if the host unmounted instead.
pub fn fence_reason(stopped: StopReason) -> String {
    match stopped {
        StopReason::Stopped(reason) => reason,
        StopReason::Unmounted => panic!("expected a self-fence, but the host unmounted"),
    }
}
