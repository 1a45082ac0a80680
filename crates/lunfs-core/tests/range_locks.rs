//! Locks of programs that hold across hosts.

use std::rc::Rc;

use crate::support::moody::{Ask, Fault, World, world};
use crate::support::*;
use futures_util::future::{join, join_all};
use lunfs_core::range_lock::{Gone, ImageUse};
use lunfs_core::{FileId, Kind, RangeRequest, Result, Turn, Volume, XattrMode};
use lunfs_format::{LOCK_LAST, LockCall, RangeLock, RangeMode};

const READ: RangeMode = RangeMode::Read;
const WRITE: RangeMode = RangeMode::Write;

/// A program by its number, and what it wants.
fn wish(id: u64, (first, last): (u64, u64), mode: RangeMode) -> RangeRequest {
    RangeRequest { first, last, id, handle: id, pid: 100 + id as u32, call: LockCall::Fcntl, mode }
}

fn flock(id: u64, mode: RangeMode) -> RangeRequest {
    RangeRequest { call: LockCall::Flock, ..wish(id, (0, LOCK_LAST), mode) }
}

async fn try_lock(v: &Volume, file: FileId, wish: RangeRequest) -> Result<()> {
    v.lock_range(file, &wish, &Turn::new(false)).await
}

async fn lock(v: &Volume, file: FileId, wish: RangeRequest) -> Result<()> {
    v.lock_range(file, &wish, &Turn::new(true)).await
}

fn refused(done: Result<()>) {
    assert_eq!(done.expect_err("it is locked").kind, Kind::Locked);
}

async fn new_file(v: &Volume) -> FileId {
    v.create(v.root(), b"f", file()).await.expect("creates").id
}

/// Runs `story` on two hosts and one file.
fn on_a_file(story: impl AsyncFnOnce(&Rc<Volume>, &Rc<Volume>, FileId)) {
    let (env, time) = env(256 << 20);
    block_on(&time, async {
        formatted(&env).await;
        on_two_hosts(&env, async |a, b| {
            let file = new_file(a).await;
            story(a, b, file).await;
        })
        .await;
    });
}

#[test]
fn what_a_program_has_locked_is_refused_on_every_host() {
    on_a_file(async |a, b, f| {
        try_lock(a, f, wish(1, (100, 109), READ)).await.expect("is free");
        for host in [a, b] {
            refused(try_lock(host, f, wish(2, (0, 104), WRITE)).await);
            try_lock(host, f, wish(2, (0, 99), WRITE)).await.expect("beside it");
            host.unlock_range(f, &wish(2, (0, 99), WRITE)).await.expect("unlocks");
        }
        try_lock(b, f, wish(1, (105, 200), READ)).await.expect("both may read");
        let found = a.find_range_lock(f, &wish(3, (0, LOCK_LAST), WRITE)).await.expect("looks");
        let found = found.expect("there are two");
        assert_eq!((found.first, found.last, found.pid), (100, 109, 101));
        a.unlock_range(f, &wish(1, (0, LOCK_LAST), READ)).await.expect("unlocks");
        let found = a.find_range_lock(f, &wish(3, (0, LOCK_LAST), WRITE)).await.expect("looks");
        assert_eq!(found.expect("that of b").lock_owner.host, b.me());
        // The same number on another host is another program.
        refused(try_lock(a, f, wish(1, (105, 105), WRITE)).await);
    });
}

fn using(export: u64) -> ImageUse {
    ImageUse { export, pid: 9, writes: true, shared: false }
}

/// The processes that keep an export from the image; none: it has its locks.
async fn kept_away(v: &Volume, file: FileId, using: ImageUse) -> Vec<u32> {
    let locks = v.lock_image(file, &using).await.expect("asks");
    locks.into_iter().map(|lock| lock.pid).collect()
}

/// The bytes are those of QEMU: 101 is locked by who writes, 201 by who lets nobody else write.
#[test]
fn exports_share_an_image_with_each_other_and_not_with_programs() {
    on_a_file(async |a, b, f| {
        try_lock(b, f, wish(1, (100, 101), READ)).await.expect("is free");
        for host in [a, b] {
            assert_eq!(kept_away(host, f, using(1)).await, [101]);
            assert!(kept_away(host, f, ImageUse { shared: true, ..using(1) }).await.is_empty());
        }
        assert_eq!(a.range_locks(f).await.expect("lists").len(), 1, "sharing disturbs nobody");
        b.unlock_range(f, &wish(1, (0, LOCK_LAST), READ)).await.expect("unlocks");

        for (host, export) in [(a, 1), (a, 2), (b, 1)] {
            assert!(kept_away(host, f, using(export)).await.is_empty());
        }
        for host in [a, b] {
            refused(try_lock(host, f, wish(2, (201, 201), WRITE)).await);
            refused(try_lock(host, f, wish(2, (101, 101), WRITE)).await);
            try_lock(host, f, wish(2, (100, 101), READ)).await.expect("QEMU locks, then looks");
            host.unlock_range(f, &wish(2, (0, LOCK_LAST), READ)).await.expect("unlocks");
        }
        a.unlock_image(f, 1).await;
        a.unlock_image(f, 2).await;
        refused(try_lock(a, f, wish(2, (201, 201), WRITE)).await);
        b.unlock_image(f, 1).await;
        try_lock(a, f, wish(2, (0, LOCK_LAST), WRITE)).await.expect("all have ended");
    });
}

#[test]
fn flock_and_fcntl_do_not_see_each_other() {
    on_a_file(async |a, b, f| {
        try_lock(a, f, flock(1, WRITE)).await.expect("is free");
        try_lock(b, f, wish(2, (0, LOCK_LAST), WRITE)).await.expect("is another kind");
        refused(try_lock(b, f, flock(2, READ)).await);
        // Who changes his lock without success has lost it: that is how flock is everywhere.
        try_lock(a, f, flock(1, READ)).await.expect("lowers it");
        try_lock(b, f, flock(2, READ)).await.expect("both may read");
        refused(try_lock(a, f, flock(1, WRITE)).await);
        try_lock(b, f, flock(2, WRITE)).await.expect("nobody else has it any more");
    });
}

/// Who waits on another host is told, and is not passed by who takes the lock again at once.
#[test]
fn who_waits_on_another_host_gets_its_turn() {
    let (env, time) = env(256 << 20);
    block_on(&time, async {
        formatted(&env).await;
        on_two_hosts(&env, async |a, b| {
            let f = new_file(a).await;
            let all = wish(1, (0, LOCK_LAST), WRITE);
            let greedy = async {
                loop {
                    lock(a, f, all).await.expect("locks");
                    sleep(&env, 1).await;
                    a.unlock_range(f, &all).await.expect("unlocks");
                }
            };
            let patient = async {
                for _ in 0..20 {
                    within(&env, 1000, lock(b, f, all)).await.expect("gets its turn");
                    b.unlock_range(f, &all).await.expect("unlocks");
                }
            };
            beside::<(), _>(greedy, patient).await;
        })
        .await;
    });
}

#[test]
fn many_programs_of_two_hosts_never_have_a_lock_at_once() {
    let (env, time) = env(256 << 20);
    block_on(&time, async {
        formatted(&env).await;
        on_two_hosts(&env, async |a, b| {
            let f = new_file(a).await;
            let inside = std::cell::Cell::new(0);
            let work = async |host: &Volume, id: u64| {
                for round in 0..8 {
                    lock(host, f, wish(id, (7, 7), WRITE)).await.expect("locks");
                    assert_eq!(inside.replace(1), 0, "two have it");
                    sleep(&env, (id + round) % 4).await;
                    inside.set(0);
                    if round % 2 == 0 {
                        host.unlock_range(f, &wish(id, (0, 10), WRITE)).await.expect("unlocks");
                    } else {
                        host.leave_ranges(f, Gone::Process(id)).await;
                    }
                }
            };
            let all = (0..4).flat_map(|id| [work(a, id), work(b, id)]);
            within(&env, 120_000, join_all(all)).await;
            assert_eq!(a.range_locks(f).await.expect("lists"), []);
        })
        .await;
    });
}

/// Until the dead host is recovered, nobody may have what its programs had locked.
#[test]
fn what_a_dead_host_had_locked_is_free_once_it_is_recovered() {
    let (env, time) = env(256 << 20);
    block_on(&time, async {
        formatted(&env).await;
        let (a, b) = (mount(&env, "a").await, mount(&env, "b").await);
        let all = (0, LOCK_LAST);
        let mut serve_b = Box::pin(b.serve());
        let f = beside(join(a.serve(), &mut serve_b), async {
            let f = new_file(&a).await;
            a.fsync(f).await.expect("syncs");
            try_lock(&a, f, wish(1, all, WRITE)).await.expect("is free");
            refused(try_lock(&b, f, wish(1, all, WRITE)).await);
            // It takes the lock of the file back, and raises what it has there.
            try_lock(&a, f, flock(1, WRITE)).await.expect("is free");
            f
        })
        .await;
        // A dies here: nobody polls it any more.
        env.fence.leave(a.slot());
        let story = async {
            assert_eq!(b.counters().takeovers, 0);
            within(&env, 5000, lock(&b, f, wish(1, all, WRITE))).await.expect("gets it");
            assert_eq!(b.counters().takeovers, 1);
            try_lock(&b, f, flock(1, WRITE)).await.expect("is free as well");
            b.unmount().await.expect("leaves");
        };
        join(serve_b, story).await;
        check_clean(&env).await;
    });
}

#[test]
fn who_waits_for_a_host_that_dies_goes_on() {
    let (env, time) = env(256 << 20);
    block_on(&time, async {
        formatted(&env).await;
        let (a, b) = (mount(&env, "a").await, mount(&env, "b").await);
        let all = (0, LOCK_LAST);
        let mut serve_b = Box::pin(b.serve());
        let f = beside(join(a.serve(), &mut serve_b), async {
            let f = new_file(&a).await;
            a.fsync(f).await.expect("syncs");
            try_lock(&a, f, wish(1, all, WRITE)).await.expect("is free");
            f
        })
        .await;
        let waiting = lock(&b, f, wish(1, all, WRITE));
        let story = async {
            let die = async {
                sleep(&env, 3000).await;
                env.fence.leave(a.slot());
            };
            let (had, ()) = join(within(&env, 6000, waiting), die).await;
            had.expect("gets it");
            b.unmount().await.expect("leaves");
        };
        // A serves until it dies.
        let a_lives =
            futures_util::future::select(Box::pin(a.serve()), Box::pin(sleep(&env, 3000)));
        join(join(serve_b, a_lives), story).await;
    });
}

/// A program that is killed while it waits leaves nothing behind that others wait for.
#[test]
fn a_request_that_is_given_up_is_in_nobodys_way() {
    let (env, time) = env(256 << 20);
    block_on(&time, async {
        formatted(&env).await;
        on_two_hosts(&env, async |a, b| {
            let f = new_file(a).await;
            let all = (0, LOCK_LAST);
            for pause in 0..60 {
                try_lock(a, f, wish(1, all, WRITE)).await.expect("is free");
                let turn = Turn::new(true);
                let waits = wish(2, all, WRITE);
                let waits = b.lock_range(f, &waits, &turn);
                let gives_up = async {
                    sleep(&env, 300).await;
                    let unlocked = async {
                        a.unlock_range(f, &wish(1, all, WRITE)).await.expect("unlocks");
                    };
                    let given_up = async {
                        sleep(&env, pause).await;
                        turn.give_up()
                    };
                    join(unlocked, given_up).await.1
                };
                let (done, is_given_up) = join(waits, gives_up).await;
                match done {
                    Ok(()) => assert!(!is_given_up, "told that it has what it gave up"),
                    Err(e) => assert_eq!((e.kind, is_given_up), (Kind::Interrupted, true)),
                }
                b.leave_ranges(f, Gone::Process(2)).await;
                within(&env, 2000, lock(a, f, wish(3, all, WRITE))).await.expect("gets it");
                a.leave_ranges(f, Gone::Process(3)).await;
            }
            assert_eq!(b.range_locks(f).await.expect("lists"), []);
        })
        .await;
    });
}

/// A program waits, and is told of a disk that cannot be read. What it waited for was granted.
#[test]
fn a_request_that_failed_is_in_nobodys_way() {
    let World { env, time, disk } = world();
    block_on(&time, async {
        formatted(&env).await;
        on_two_hosts(&env, async |a, b| {
            let f = new_file(a).await;
            let all = (0, LOCK_LAST);
            try_lock(a, f, wish(1, all, WRITE)).await.expect("is free");
            let unlocks = async {
                sleep(&env, 300).await;
                a.unlock_range(f, &wish(1, all, WRITE)).await.expect("unlocks");
                disk.when(move |asked| {
                    let is_file = asked.at == f.addr.offset() && asked.ask == Ask::Read;
                    is_file.then_some(Fault::Fail)
                });
            };
            let (done, ()) = join(lock(b, f, wish(2, all, WRITE)), unlocks).await;
            assert_eq!(done.expect_err("cannot be read").kind, Kind::Io);
            disk.well();
            within(&env, 2000, lock(a, f, wish(3, all, WRITE))).await.expect("gets it");
        })
        .await;
    });
}

/// Programs that wait for each other, each in the file that the other one has.
#[test]
fn a_circle_of_programs_of_one_host_is_an_error_and_one_of_two_hosts_is_not() {
    let (env, time) = env(256 << 20);
    block_on(&time, async {
        formatted(&env).await;
        on_two_hosts(&env, async |a, b| {
            let f = new_file(a).await;
            let g = a.create(a.root(), b"g", file()).await.expect("creates").id;
            for other in [a, b] {
                try_lock(a, f, wish(1, (0, 0), WRITE)).await.expect("is free");
                try_lock(other, g, wish(2, (0, 0), WRITE)).await.expect("is free");
                let turn = Turn::new(true);
                let first = wish(1, (0, 0), WRITE);
                let first = a.lock_range(g, &first, &turn);
                let second = async {
                    sleep(&env, 200).await;
                    let turn = Turn::new(true);
                    let wish = wish(2, (0, 0), WRITE);
                    let second = other.lock_range(f, &wish, &turn);
                    let later = async {
                        sleep(&env, 5000).await;
                        turn.give_up()
                    };
                    let (second, _) = join(second, later).await;
                    second.expect_err("the first one waits for it").kind
                };
                let both = async {
                    let kind = second.await;
                    other.leave_ranges(g, Gone::Process(2)).await;
                    kind
                };
                let (first, kind) = join(first, both).await;
                first.expect("goes on once the other one has let go");
                let is_here = Rc::ptr_eq(a, other);
                assert_eq!(kind, if is_here { Kind::Deadlock } else { Kind::Interrupted });
                a.leave_ranges(f, Gone::Process(1)).await;
                a.leave_ranges(g, Gone::Process(1)).await;
            }
        })
        .await;
    });
}

/// Many small locks need blocks of their own, and give them back.
#[test]
fn a_file_has_room_for_a_thousand_locks_and_refuses_more() {
    let (env, time) = env(256 << 20);
    block_on(&time, async {
        formatted(&env).await;
        on_two_hosts(&env, async |a, b| {
            let f = new_file(a).await;
            a.set_xattr(f, b"user.a", &pattern(3000, 1), XattrMode::Any).await.expect("sets");
            let blocks = a.getattr(f).await.expect("works").blocks;
            for n in 0..1024 {
                try_lock(a, f, wish(1, (2 * n, 2 * n), WRITE)).await.expect("has room");
            }
            let one_more = try_lock(a, f, wish(1, (3000, 3000), WRITE)).await;
            assert_eq!(one_more.expect_err("there are too many").kind, Kind::NoLocks);
            refused(try_lock(b, f, wish(1, (2046, 2046), READ)).await);
            assert_eq!(b.list_xattrs(f).await.expect("lists"), [b"user.a".to_vec()]);
            let value = b.get_xattr(f, b"user.a").await.expect("reads");
            assert_eq!(value, pattern(3000, 1));
            check_mounted(&env).await;
            // One lock in place of all.
            try_lock(a, f, wish(1, (0, 2047), WRITE)).await.expect("joins them");
            let all: Vec<RangeLock> = b.range_locks(f).await.expect("lists");
            assert_eq!(all.len(), 1);
            a.leave_ranges(f, Gone::Process(1)).await;
            let left = a.getattr(f).await.expect("works").blocks;
            assert!(left <= blocks + 2, "{left} blocks, {blocks} before");
        })
        .await;
    });
}

/// Locking and unlocking writes nothing at all where nobody else comes.
#[test]
fn a_lock_that_is_given_back_soon_is_never_written() {
    let (env, time) = env(256 << 20);
    block_on(&time, async {
        formatted(&env).await;
        on_two_hosts(&env, async |a, _| {
            let f = new_file(a).await;
            a.sync().await.expect("syncs");
            sleep(&env, 1000).await;
            let before = a.counters().commits;
            for _ in 0..100 {
                try_lock(a, f, wish(1, (5, 9), WRITE)).await.expect("is free");
                a.unlock_range(f, &wish(1, (5, 9), WRITE)).await.expect("unlocks");
                sleep(&env, 20).await;
            }
            assert_eq!(a.counters().commits, before);
        })
        .await;
    });
}

#[test]
fn locks_of_a_file_that_is_gone_are_gone() {
    on_a_file(async |a, b, f| {
        try_lock(b, f, wish(1, (0, 9), WRITE)).await.expect("is free");
        a.unlink(a.root(), b"f").await.expect("removes");
        a.sync().await.expect("syncs");
        b.sync().await.expect("syncs");
        let again = async {
            loop {
                match try_lock(b, f, wish(1, (20, 20), WRITE)).await {
                    Err(e) => return e.kind,
                    Ok(()) => b.sync().await.expect("syncs"),
                }
            }
        };
        assert_eq!(again.await, Kind::Stale);
        b.unlock_range(f, &wish(1, (0, 9), WRITE)).await.expect("there is nothing to unlock");
        assert_eq!(b.own_range_locks(), []);
    });
}

/// The last blocks are for what was accepted. Who locks ranges until they do not fit the
/// inode is refused, and can give all of them up.
#[test]
fn a_full_volume_refuses_locks_that_need_space() {
    let (env, time) = env(64 << 20);
    block_on(&time, async {
        formatted(&env).await;
        let a = mount(&env, "a").await;
        left_after(&a, async {
            let f = new_file(&a).await;
            let mut named = Vec::new();
            for i in 0..400 {
                let name = format!("f{i}");
                named.push(a.create(a.root(), name.as_bytes(), file()).await.expect("creates").id);
            }
            // The last ones take one block each.
            let files = named.iter().cycle().enumerate();
            let mut len = 60_000;
            for (i, file) in files {
                let (name, value) = (format!("user.{i}"), pattern(len, 1));
                match a.set_xattr(*file, name.as_bytes(), &value, XattrMode::Any).await {
                    Err(e) if e.kind == Kind::NoSpace && len < 2000 => break,
                    Err(e) if e.kind == Kind::NoSpace => len = 1500,
                    other => other.expect("sets"),
                }
            }
            let mut had = 0;
            let refused = loop {
                match try_lock(&a, f, wish(1, (2 * had, 2 * had), WRITE)).await {
                    Err(e) => break e.kind,
                    Ok(()) => had += 1,
                }
            };
            assert_eq!(refused, Kind::NoLocks);
            assert!((10..30).contains(&had), "{had}");
            a.leave_ranges(f, Gone::Process(1)).await;
            assert_eq!(a.range_locks(f).await.expect("lists"), []);
        })
        .await;
        check_clean(&env).await;
    });
}
