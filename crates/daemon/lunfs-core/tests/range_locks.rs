//! Byte-range locks across hosts.

use std::ops::RangeInclusive;
use std::rc::Rc;

use crate::support::*;
use futures_util::future::{join, join_all};
use lunfs_core::range_lock::{ClosedOwner, ImagePart, ImageUse};
use lunfs_core::{FileId, Kind, LockWaiter, RangeRequest, Result, Volume, XattrMode};
use lunfs_format::{LOCK_LAST, LockCall, RangeLock, RangeMode};

const READ: RangeMode = RangeMode::Read;
const WRITE: RangeMode = RangeMode::Write;
const ALL: RangeInclusive<u64> = 0..=LOCK_LAST;

/// An `fcntl` request of lock owner `id`.
fn range(id: u64, bytes: RangeInclusive<u64>, mode: RangeMode) -> RangeRequest {
    let (first, last) = bytes.into_inner();
    RangeRequest { first, last, id, handle: id, pid: 100 + id as u32, call: LockCall::Fcntl, mode }
}

fn flock(id: u64, mode: RangeMode) -> RangeRequest {
    RangeRequest { call: LockCall::Flock, ..range(id, 0..=LOCK_LAST, mode) }
}

async fn try_lock(v: &Volume, file: FileId, range: RangeRequest) -> Result<()> {
    v.file_locks.lock_range(file, &range, &LockWaiter::new(false)).await
}

async fn lock(v: &Volume, file: FileId, range: RangeRequest) -> Result<()> {
    v.file_locks.lock_range(file, &range, &LockWaiter::new(true)).await
}

fn refused(done: Result<()>) {
    assert_eq!(done.expect_err("it is locked").kind, Kind::Locked);
}

async fn new_file(v: &Volume) -> FileId {
    v.dirs.create(v.root(), b"f", file()).await.expect("create").id
}

/// Runs `scenario` on two hosts and one file.
fn on_a_file(scenario: impl AsyncFnOnce(&Rc<Volume>, &Rc<Volume>, FileId)) {
    on_shared_volume(256 << 20, async |_, _, a, b| {
        let file = new_file(a).await;
        scenario(a, b, file).await;
    });
}

#[test]
fn a_locked_range_is_refused_on_every_host() {
    on_a_file(async |a, b, f| {
        try_lock(a, f, range(1, 100..=109, READ)).await.expect("is free");
        for host in [a, b] {
            refused(try_lock(host, f, range(2, 0..=104, WRITE)).await);
            try_lock(host, f, range(2, 0..=99, WRITE)).await.expect("disjoint range");
            host.file_locks.unlock_range(f, &range(2, 0..=99, WRITE)).await.expect("unlock_range");
        }
        try_lock(b, f, range(1, 105..=200, READ)).await.expect("both may read");
        let found = a
            .file_locks
            .find_range_lock(f, &range(3, 0..=LOCK_LAST, WRITE))
            .await
            .expect("find_range_lock");
        let found = found.expect("there are two");
        assert_eq!((found.first, found.last, found.pid), (100, 109, 101));
        a.file_locks.unlock_range(f, &range(1, 0..=LOCK_LAST, READ)).await.expect("unlock_range");
        let found = a
            .file_locks
            .find_range_lock(f, &range(3, 0..=LOCK_LAST, WRITE))
            .await
            .expect("find_range_lock");
        assert_eq!(found.expect("that of b").lock_owner.host, b.me());
        // The same id on another host is a different lock owner.
        refused(try_lock(a, f, range(1, 105..=105, WRITE)).await);
    });
}

fn using(export: u64) -> ImageUse {
    ImageUse { export, pid: 9, writes: true, shared: false, part: ImagePart::Permissions }
}

/// Tries to lock an image for an export. An empty result means success.
async fn conflicting_pids(v: &Volume, file: FileId, using: ImageUse) -> Vec<u32> {
    let locks = v.file_locks.lock_image(file, &using).await.expect("lock_image");
    locks.into_iter().map(|lock| lock.pid).collect()
}

/// QEMU locks byte 101 when it writes, and byte 201 to exclude other writers.
#[test]
fn exports_share_an_image_with_each_other_but_not_with_other_processes() {
    on_a_file(async |a, b, f| {
        try_lock(b, f, range(1, 100..=101, READ)).await.expect("is free");
        for host in [a, b] {
            assert_eq!(conflicting_pids(host, f, using(1)).await, [101]);
            assert!(
                conflicting_pids(host, f, ImageUse { shared: true, ..using(1) }).await.is_empty()
            );
        }
        assert_eq!(
            a.file_locks.range_locks(f).await.expect("range_locks").len(),
            1,
            "shared use takes no lock"
        );
        b.file_locks.unlock_range(f, &range(1, 0..=LOCK_LAST, READ)).await.expect("unlock_range");

        for (host, export) in [(a, 1), (a, 2), (b, 1)] {
            assert!(conflicting_pids(host, f, using(export)).await.is_empty());
        }
        for host in [a, b] {
            refused(try_lock(host, f, range(2, 201..=201, WRITE)).await);
            refused(try_lock(host, f, range(2, 101..=101, WRITE)).await);
            try_lock(host, f, range(2, 100..=101, READ)).await.expect("QEMU locks before it tests");
            host.file_locks
                .unlock_range(f, &range(2, 0..=LOCK_LAST, READ))
                .await
                .expect("unlock_range");
        }
        a.file_locks.unlock_image(f, 1).await;
        a.file_locks.unlock_image(f, 2).await;
        refused(try_lock(a, f, range(2, 201..=201, WRITE)).await);
        b.file_locks.unlock_image(f, 1).await;
        try_lock(a, f, range(2, 0..=LOCK_LAST, WRITE)).await.expect("all have ended");
    });
}

#[test]
fn flock_and_fcntl_do_not_see_each_other() {
    on_a_file(async |a, b, f| {
        try_lock(a, f, flock(1, WRITE)).await.expect("is free");
        try_lock(b, f, range(2, 0..=LOCK_LAST, WRITE)).await.expect("is another kind");
        refused(try_lock(b, f, flock(2, READ)).await);
        // As on any file system, a failed `flock` conversion drops the lock.
        try_lock(a, f, flock(1, READ)).await.expect("lowers it");
        try_lock(b, f, flock(2, READ)).await.expect("both may read");
        refused(try_lock(a, f, flock(1, WRITE)).await);
        try_lock(b, f, flock(2, WRITE)).await.expect("no other holder");
    });
}

/// The holder relocks immediately and must not overtake the waiter.
#[test]
fn a_remote_waiter_is_not_starved() {
    on_shared_volume(256 << 20, async |env, _, a, b| {
        let f = new_file(a).await;
        let all = range(1, 0..=LOCK_LAST, WRITE);
        let greedy = async {
            loop {
                lock(a, f, all).await.expect("lock");
                sleep(env, 1).await;
                a.file_locks.unlock_range(f, &all).await.expect("unlock_range");
            }
        };
        let patient = async {
            for _ in 0..20 {
                within(env, 1000, lock(b, f, all)).await.expect("not starved");
                b.file_locks.unlock_range(f, &all).await.expect("unlock_range");
            }
        };
        while_serving::<(), _>(greedy, patient).await;
    });
}

#[test]
fn a_write_lock_excludes_all_processes_of_both_hosts() {
    on_shared_volume(256 << 20, async |env, _, a, b| {
        let f = new_file(a).await;
        let inside = std::cell::Cell::new(0);
        let work = async |host: &Volume, id: u64| {
            for round in 0..8 {
                lock(host, f, range(id, 7..=7, WRITE)).await.expect("lock");
                assert_eq!(inside.replace(1), 0, "two holders");
                sleep(env, (id + round) % 4).await;
                inside.set(0);
                if round % 2 == 0 {
                    host.file_locks
                        .unlock_range(f, &range(id, 0..=10, WRITE))
                        .await
                        .expect("unlock_range");
                } else {
                    host.file_locks.unlock_on_close(f, ClosedOwner::Process(id)).await;
                }
            }
        };
        let all = (0..4).flat_map(|id| [work(a, id), work(b, id)]);
        within(env, 120_000, join_all(all)).await;
        assert_eq!(a.file_locks.range_locks(f).await.expect("range_locks"), []);
    });
}

/// The locks must hold until then.
#[test]
fn recovery_releases_the_locks_of_a_dead_host() {
    on_volume(256 << 20, async |env, _| {
        let a = mount(env, "a").await;
        let b = mount(env, "b").await;
        let mut serve_b = Box::pin(b.serve());
        let f = while_serving(join(a.serve(), &mut serve_b), async {
            let f = new_file(&a).await;
            a.data.fsync(f).await.expect("fsync");
            try_lock(&a, f, range(1, ALL, WRITE)).await.expect("is free");
            refused(try_lock(&b, f, range(1, ALL, WRITE)).await);
            // `a` reacquires the inode lock and adds a lock.
            try_lock(&a, f, flock(1, WRITE)).await.expect("is free");
            f
        })
        .await;
        // `a` dies: it is no longer polled.
        env.fence.release_liveness_lock(a.slot());
        let scenario = async {
            assert_eq!(b.counters().takeovers, 0);
            within(env, 5000, lock(&b, f, range(1, ALL, WRITE))).await.expect("gets it");
            assert_eq!(b.counters().takeovers, 1);
            try_lock(&b, f, flock(1, WRITE)).await.expect("is free as well");
            b.unmount().await.expect("unmount");
        };
        join(serve_b, scenario).await;
        check_clean(env).await;
    });
}

#[test]
fn a_waiter_gets_the_lock_when_its_holder_dies() {
    on_volume(256 << 20, async |env, _| {
        let a = mount(env, "a").await;
        let b = mount(env, "b").await;
        let mut serve_b = Box::pin(b.serve());
        let f = while_serving(join(a.serve(), &mut serve_b), async {
            let f = new_file(&a).await;
            a.data.fsync(f).await.expect("fsync");
            try_lock(&a, f, range(1, ALL, WRITE)).await.expect("is free");
            f
        })
        .await;
        let waiting = lock(&b, f, range(1, ALL, WRITE));
        let scenario = async {
            let die = async {
                sleep(env, 3000).await;
                env.fence.release_liveness_lock(a.slot());
            };
            let (acquired, ()) = join(within(env, 6000, waiting), die).await;
            acquired.expect("gets it");
            b.unmount().await.expect("unmount");
        };
        // `a` serves until it dies.
        let a_lives = futures_util::future::select(Box::pin(a.serve()), Box::pin(sleep(env, 3000)));
        join(join(serve_b, a_lives), scenario).await;
    });
}

/// As when a waiting process is killed.
#[test]
fn a_cancelled_request_blocks_no_other() {
    on_shared_volume(256 << 20, async |env, _, a, b| {
        let f = new_file(a).await;
        let mut cancelled = 0;
        for pause in 0..60 {
            try_lock(a, f, range(1, ALL, WRITE)).await.expect("is free");
            let waiter = LockWaiter::new(true);
            let waits = range(2, ALL, WRITE);
            let waits = b.file_locks.lock_range(f, &waits, &waiter);
            let gives_up = async {
                sleep(env, 300).await;
                let unlocked = async {
                    a.file_locks
                        .unlock_range(f, &range(1, ALL, WRITE))
                        .await
                        .expect("unlock_range");
                };
                let given_up = async {
                    sleep(env, pause).await;
                    waiter.cancel()
                };
                join(unlocked, given_up).await.1
            };
            let (done, is_given_up) = join(waits, gives_up).await;
            cancelled += u32::from(is_given_up);
            match done {
                Ok(()) => assert!(!is_given_up, "a cancelled request succeeded"),
                Err(e) => assert_eq!((e.kind, is_given_up), (Kind::Interrupted, true)),
            }
            b.file_locks.unlock_on_close(f, ClosedOwner::Process(2)).await;
            within(env, 2000, lock(a, f, range(3, ALL, WRITE))).await.expect("gets it");
            a.file_locks.unlock_on_close(f, ClosedOwner::Process(3)).await;
        }
        assert!((1..60).contains(&cancelled), "the pauses do not span the grant: {cancelled}");
        assert_eq!(b.file_locks.range_locks(f).await.expect("range_locks"), []);
    });
}

/// The waiter gets an I/O error after its lock has been granted.
#[test]
fn a_failed_request_blocks_no_other() {
    on_shared_volume(DEFAULT_SIZE, async |env, lun, a, b| {
        let f = new_file(a).await;
        try_lock(a, f, range(1, ALL, WRITE)).await.expect("is free");
        let unlocks = async {
            sleep(env, 300).await;
            a.file_locks.unlock_range(f, &range(1, ALL, WRITE)).await.expect("unlock_range");
            lun.set_rule(move |request| {
                let is_file = request.at == f.addr.offset() && request.op == Op::Read;
                is_file.then_some(Fault::Fail)
            });
        };
        let (done, ()) = join(lock(b, f, range(2, ALL, WRITE)), unlocks).await;
        assert_eq!(done.expect_err("cannot be read").kind, Kind::Io);
        lun.clear_rules();
        within(env, 2000, lock(a, f, range(3, ALL, WRITE))).await.expect("gets it");
    });
}

/// Each of two processes waits for the file that the other has locked.
#[test]
fn deadlocks_are_detected_only_within_one_host() {
    on_shared_volume(256 << 20, async |env, _, a, b| {
        let f = new_file(a).await;
        let g = a.dirs.create(a.root(), b"g", file()).await.expect("create").id;
        for other in [a, b] {
            try_lock(a, f, range(1, 0..=0, WRITE)).await.expect("is free");
            try_lock(other, g, range(2, 0..=0, WRITE)).await.expect("is free");
            let waiter = LockWaiter::new(true);
            let first = range(1, 0..=0, WRITE);
            let first = a.file_locks.lock_range(g, &first, &waiter);
            let second = async {
                sleep(env, 200).await;
                let waiter = LockWaiter::new(true);
                let range = range(2, 0..=0, WRITE);
                let second = other.file_locks.lock_range(f, &range, &waiter);
                let later = async {
                    sleep(env, 5000).await;
                    waiter.cancel()
                };
                let (second, _) = join(second, later).await;
                second.expect_err("the first one waits for it").kind
            };
            let both = async {
                let kind = second.await;
                other.file_locks.unlock_on_close(g, ClosedOwner::Process(2)).await;
                kind
            };
            let (first, kind) = join(first, both).await;
            first.expect("granted after the unlock");
            let is_here = Rc::ptr_eq(a, other);
            assert_eq!(kind, if is_here { Kind::Deadlock } else { Kind::Interrupted });
            a.file_locks.unlock_on_close(f, ClosedOwner::Process(1)).await;
            a.file_locks.unlock_on_close(g, ClosedOwner::Process(1)).await;
        }
    });
}

/// The lock table spills into its own blocks and frees them again.
#[test]
fn a_file_has_room_for_a_thousand_locks_and_refuses_more() {
    on_shared_volume(256 << 20, async |env, _, a, b| {
        let f = new_file(a).await;
        a.files
            .set_xattr(f, b"user.a", &pattern(3000, 1), XattrMode::Any)
            .await
            .expect("set_xattr");
        let blocks = a.files.getattr(f).await.expect("getattr").blocks;
        for n in 0..1024 {
            try_lock(a, f, range(1, 2 * n..=2 * n, WRITE)).await.expect("has room");
        }
        let one_more = try_lock(a, f, range(1, 3000..=3000, WRITE)).await;
        assert_eq!(one_more.expect_err("there are too many").kind, Kind::NoLocks);
        refused(try_lock(b, f, range(1, 2046..=2046, READ)).await);
        assert_eq!(b.files.list_xattrs(f).await.expect("list_xattrs"), [b"user.a".to_vec()]);
        let value = b.files.get_xattr(f, b"user.a").await.expect("get_xattr");
        assert_eq!(value, pattern(3000, 1));
        check_mounted(env).await;
        // Coalesces all locks into one.
        try_lock(a, f, range(1, 0..=2047, WRITE)).await.expect("joins them");
        let all: Vec<RangeLock> = b.file_locks.range_locks(f).await.expect("range_locks");
        assert_eq!(all.len(), 1);
        a.file_locks.unlock_on_close(f, ClosedOwner::Process(1)).await;
        let left = a.files.getattr(f).await.expect("getattr").blocks;
        assert!(left <= blocks + 2, "{left} blocks, {blocks} before");
    });
}

/// Uncontended locking causes no commits.
#[test]
fn a_briefly_held_lock_is_never_written() {
    on_shared_volume(256 << 20, async |env, _, a, _| {
        let f = new_file(a).await;
        a.sync().await.expect("sync");
        sleep(env, 1000).await;
        let before = a.counters().commits;
        for _ in 0..100 {
            try_lock(a, f, range(1, 5..=9, WRITE)).await.expect("is free");
            a.file_locks.unlock_range(f, &range(1, 5..=9, WRITE)).await.expect("unlock_range");
            sleep(env, 20).await;
        }
        assert_eq!(a.counters().commits, before);
    });
}

#[test]
fn locks_are_freed_with_their_file() {
    on_a_file(async |a, b, f| {
        try_lock(b, f, range(1, 0..=9, WRITE)).await.expect("is free");
        a.dirs.unlink(a.root(), b"f").await.expect("unlink");
        a.sync().await.expect("sync");
        b.sync().await.expect("sync");
        let again = async {
            loop {
                match try_lock(b, f, range(1, 20..=20, WRITE)).await {
                    Err(e) => return e.kind,
                    Ok(()) => b.sync().await.expect("sync"),
                }
            }
        };
        assert_eq!(again.await, Kind::Stale);
        b.file_locks
            .unlock_range(f, &range(1, 0..=9, WRITE))
            .await
            .expect("there is nothing to unlock");
        assert_eq!(b.file_locks.local_range_locks(), []);
    });
}

/// The last blocks are reserved for acknowledged writes. Locks that overflow the inode are refused,
/// and unlocking still works.
#[test]
fn a_full_volume_refuses_locks_that_need_space() {
    on_mounted_volume(64 << 20, async |_, _, a| {
        let f = new_file(a).await;
        let mut named = Vec::new();
        for i in 0..400 {
            let name = format!("f{i}");
            named.push(a.dirs.create(a.root(), name.as_bytes(), file()).await.expect("create").id);
        }
        // The last ones take one block each.
        let files = named.iter().cycle().enumerate();
        let mut len = 60_000;
        for (i, file) in files {
            let name = format!("user.{i}");
            let value = pattern(len, 1);
            match a.files.set_xattr(*file, name.as_bytes(), &value, XattrMode::Any).await {
                Err(e) if e.kind == Kind::NoSpace && len < 2000 => break,
                Err(e) if e.kind == Kind::NoSpace => len = 1500,
                other => other.expect("sets"),
            }
        }
        let mut acquired = 0;
        let refused = loop {
            match try_lock(a, f, range(1, 2 * acquired..=2 * acquired, WRITE)).await {
                Err(e) => break e.kind,
                Ok(()) => acquired += 1,
            }
        };
        assert_eq!(refused, Kind::NoLocks);
        assert!((10..30).contains(&acquired), "{acquired}");
        a.file_locks.unlock_on_close(f, ClosedOwner::Process(1)).await;
        assert_eq!(a.file_locks.range_locks(f).await.expect("range_locks"), []);
    });
}
