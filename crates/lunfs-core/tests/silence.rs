//! Who is in the way of others and says nothing any more.

use std::rc::Rc;

use crate::support::disks::{MIB, disk, put};
use crate::support::moody::{World, world};
use crate::support::{
    Access, Polled, Refusing, beside, block_on, directory, file, formatted, left_after, mount,
    polled, sleep, within,
};
use futures_util::future::{LocalBoxFuture, join};
use lunfs_core::{FileId, Kind, RangeRequest, RenameMode, StopReason, Turn, Volume};
use lunfs_format::{LOCK_LAST, LockCall, RangeMode, SlotNo};

/// Who goes on, what he wants, and what serves him.
struct Survivor {
    c: Rc<Volume>,
    serve: LocalBoxFuture<'static, StopReason>,
    disk: FileId,
    file: FileId,
}

/// Has a host in the first slot use a disk and lock a file, and hang when it had given up the locks
/// of both. The one who goes on is not its neighbour.
async fn hangs(world: &World) -> Survivor {
    let env = &world.env;
    formatted(env).await;
    let (a, b) = (mount(env, "a").await, mount(env, "b").await);
    let Polled { volume: c, mut serve } = polled(env, "c").await;
    assert_eq!((a.slot(), c.slot()), (SlotNo(0), SlotNo(2)));
    left_after(&b, async {}).await;
    let (disk, file) = beside(join(a.serve(), &mut serve), async {
        let d = disk(&a, "d", MIB).await;
        a.open(d, Access::Write).await.expect("opens");
        put(&a, d, 0, b"its own").await;
        let f = a.create(a.root(), b"f", file()).await.expect("works").id;
        flock(&a, f).await.expect("is free");
        for locked in [a.root(), d, f] {
            c.getattr(locked).await.expect("asks for its lock");
        }
        assert_eq!(c.read(d, 0, 7).await.expect_err("it is in use").kind, Kind::Busy);
        assert_eq!(flock(&c, f).await.expect_err("it is locked").kind, Kind::Locked);
        (d, f)
    })
    .await;
    Survivor { c, serve, disk, file }
}

async fn flock(v: &Volume, file: FileId) -> lunfs_core::Result<()> {
    let (id, call, mode) = (7, LockCall::Flock, RangeMode::Write);
    let wish = RangeRequest { first: 0, last: LOCK_LAST, id, handle: id, pid: 1, call, mode };
    v.lock_range(file, &wish, &Turn::new(false)).await
}

/// Nobody waited for that host, and whoever asked looked once and was refused. Looks that are
/// seconds apart are no silence: the disk was in use for ever.
#[test]
fn what_a_silent_host_uses_is_free_in_time() {
    let world = world();
    block_on(&world.time, async {
        let Survivor { c, serve, disk: d, file: f } = hangs(&world).await;
        beside(serve, async {
            sleep(&world.env, 40_000).await;
            assert_eq!(c.counters().takeovers, 1, "nobody had to ask");
            c.read(d, 0, 7).await.expect("is free");
            flock(&c, f).await.expect("is free");
        })
        .await;
    });
}

/// Who asks while it is not known yet whether the other one lives hears nothing that is wrong a
/// moment later: a machine that was started again stayed off.
#[test]
fn who_asks_for_what_a_silent_host_uses_waits_until_it_is_known() {
    let world = world();
    block_on(&world.time, async {
        let Survivor { c, serve, disk: d, file: f } = hangs(&world).await;
        beside(serve, async {
            sleep(&world.env, 9_000).await;
            assert_eq!(c.counters().takeovers, 0);
            let both = join(c.read(d, 0, 7), flock(&c, f));
            let (read, locked) = within(&world.env, 25_000, both).await;
            read.expect("it died");
            locked.expect("it died");
        })
        .await;
    });
}

/// A host was silent and could not be fenced, and then it went on. It was taken for one that nobody
/// can recover as long as it lived: when it died, who asked for what it had used did not wait.
#[test]
fn who_was_silent_and_heartbeats_again_is_not_dead() {
    let World { mut env, time, .. } = world();
    let fence = Refusing::put_before(&mut env);
    block_on(&time, async {
        formatted(&env).await;
        let Polled { volume: a, serve: mut serve_a } = polled(&env, "a").await;
        let Polled { volume: b, serve: mut serve_b } = polled(&env, "b").await;
        let f = beside(join(&mut serve_a, &mut serve_b), async {
            let f = a.create(a.root(), b"f", file()).await.expect("works").id;
            flock(&a, f).await.expect("is free");
            assert_eq!(flock(&b, f).await.expect_err("it is locked").kind, Kind::Locked);
            f
        })
        .await;
        beside(&mut serve_b, sleep(&env, 15_000)).await;
        assert!(fence.refusals.get() > 0, "nobody tried");
        beside(join(&mut serve_a, &mut serve_b), sleep(&env, 5_000)).await;
        fence.refuses.set(false);
        beside(serve_b, async {
            sleep(&env, 9_000).await;
            assert_eq!(b.counters().takeovers, 0);
            within(&env, 25_000, flock(&b, f)).await.expect("it died");
        })
        .await;
    });
}

/// Who moved a directory last had died, and his program could not be stopped at the first try:
/// moving another one was refused, as if it had to do with space, which may lie elsewhere.
#[test]
fn moving_a_directory_waits_for_who_did_it_last() {
    let World { mut env, time, .. } = world();
    let fence = Refusing::put_before(&mut env);
    block_on(&time, async {
        formatted(&env).await;
        let a = mount(&env, "a").await;
        let Polled { volume: b, serve: mut serve_b } = polled(&env, "b").await;
        let mut dirs = [a.root(); 2];
        beside(join(a.serve(), &mut serve_b), async {
            for (dir, name) in dirs.iter_mut().zip([b"x", b"y"]) {
                *dir = a.create(a.root(), name, directory()).await.expect("works").id;
            }
            let d = a.create(dirs[0], b"d", directory()).await.expect("works").id;
            a.rename(dirs[0], b"d", dirs[1], b"d", RenameMode::Replace).await.expect("works");
            // From here on the lock for moving directories is all that is missing.
            for dir in [dirs[0], dirs[1], d] {
                b.create(dir, b"f", file()).await.expect("works");
            }
        })
        .await;
        env.fence.leave(a.slot());
        beside(serve_b, async {
            let moves = b.rename(dirs[1], b"d", dirs[0], b"d", RenameMode::Replace);
            let is_stopped = async {
                sleep(&env, 3_000).await;
                assert!(fence.refusals.get() > 0, "nobody tried");
                fence.refuses.set(false);
            };
            within(&env, 60_000, join(moves, is_stopped)).await.0.expect("it waits");
        })
        .await;
    });
}
