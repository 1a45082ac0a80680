//! Hosts that hold resources and stop sending heartbeats.

use std::rc::Rc;

use crate::support::disks::{MIB, disk, put};
use crate::support::*;
use futures_util::future::{LocalBoxFuture, join};
use lunfs_core::{FileId, Kind, LockWaiter, RangeRequest, RenameMode, StopReason, Volume};
use lunfs_format::{LOCK_LAST, LockCall, RangeMode, SlotNo};

/// The surviving host and the objects that it needs.
struct Survivor {
    c: Rc<Volume>,
    serve: LocalBoxFuture<'static, StopReason>,
    disk: FileId,
    file: FileId,
}

/// The host in slot 0 uses a disk and flocks a file, releases both inode locks, and hangs. The
/// survivor is not its neighbour in the slot table.
async fn hangs(world: &World) -> Survivor {
    let env = &world.env;
    mkfs(env).await;
    let (a, b) = (mount(env, "a").await, mount(env, "b").await);
    let Host { volume: c, mut serve } = mount_host(env, "c").await;
    assert_eq!((a.slot(), c.slot()), (SlotNo(0), SlotNo(2)));
    then_unmount(&b, async {}).await;
    let (disk, file) = while_serving(join(a.serve(), &mut serve), async {
        let d = disk(&a, "d", MIB).await;
        a.files.open(d, Access::Write).await.expect("open");
        put(&a, d, 0, b"its own").await;
        let f = a.dirs.create(a.root(), b"f", file()).await.expect("create").id;
        flock(&a, f).await.expect("is free");
        for locked in [a.root(), d, f] {
            c.files.getattr(locked).await.expect("asks for its lock");
        }
        assert_eq!(c.data.write(d, 0, vec![0]).await.expect_err("it is in use").kind, Kind::Busy);
        assert_eq!(flock(&c, f).await.expect_err("it is locked").kind, Kind::Locked);
        (d, f)
    })
    .await;
    Survivor { c, serve, disk, file }
}

async fn flock(v: &Volume, file: FileId) -> lunfs_core::Result<()> {
    let (id, call, mode) = (7, LockCall::Flock, RangeMode::Write);
    let range = RangeRequest { first: 0, last: LOCK_LAST, id, handle: id, pid: 1, call, mode };
    v.file_locks.lock_range(file, &range, &LockWaiter::new(false)).await
}

/// Each conflicting operation read the slot once and failed. Reads seconds apart do not add up to
/// silence, so the disk stayed in use for ever.
#[test]
fn disks_and_locks_of_a_silent_host_are_freed_in_time() {
    let world = world();
    block_on(&world.time, async {
        let Survivor { c, serve, disk: d, file: f } = hangs(&world).await;
        while_serving(serve, async {
            sleep(&world.env, 40_000).await;
            assert_eq!(c.counters().takeovers, 1, "recovered in the background");
            c.data.write(d, 0, vec![0]).await.expect("is free");
            flock(&c, f).await.expect("is free");
        })
        .await;
    });
}

/// The operation failed just before the host was declared dead, so a restarted guest stayed off.
#[test]
fn a_conflict_with_a_silent_host_waits_for_the_verdict() {
    let world = world();
    block_on(&world.time, async {
        let Survivor { c, serve, disk: d, file: f } = hangs(&world).await;
        while_serving(serve, async {
            sleep(&world.env, 9_000).await;
            assert_eq!(c.counters().takeovers, 0);
            let both = join(c.data.write(d, 0, vec![0]), flock(&c, f));
            let (written, locked) = within(&world.env, 25_000, both).await;
            written.expect("the holder is recovered");
            locked.expect("the holder is recovered");
        })
        .await;
    });
}

/// A silent host could not be fenced and then resumed, but stayed marked unrecoverable. When it
/// later died, conflicting operations failed instead of waiting.
#[test]
fn a_host_that_resumes_heartbeats_is_no_longer_unrecoverable() {
    let World { mut env, time, .. } = world();
    let fence = FailingFence::install(&mut env);
    block_on(&time, async {
        mkfs(&env).await;
        let Host { volume: a, serve: mut serve_a } = mount_host(&env, "a").await;
        let Host { volume: b, serve: mut serve_b } = mount_host(&env, "b").await;
        let f = while_serving(join(&mut serve_a, &mut serve_b), async {
            let f = a.dirs.create(a.root(), b"f", file()).await.expect("create").id;
            flock(&a, f).await.expect("is free");
            assert_eq!(flock(&b, f).await.expect_err("it is locked").kind, Kind::Locked);
            f
        })
        .await;
        while_serving(&mut serve_b, sleep(&env, 15_000)).await;
        assert!(fence.refusals.get() > 0, "no attempt was made");
        while_serving(join(&mut serve_a, &mut serve_b), sleep(&env, 5_000)).await;
        fence.refuses.set(false);
        while_serving(serve_b, async {
            sleep(&env, 9_000).await;
            assert_eq!(b.counters().takeovers, 0);
            within(&env, 25_000, flock(&b, f)).await.expect("the holder is recovered");
        })
        .await;
    });
}

/// The first attempt to fence the holder failed. The move then failed at once, as if the rename
/// lock were a group's lock, which has alternatives.
#[test]
fn a_directory_move_waits_for_the_dead_holder_of_the_rename_lock() {
    let World { mut env, time, .. } = world();
    let fence = FailingFence::install(&mut env);
    block_on(&time, async {
        mkfs(&env).await;
        let a = mount(&env, "a").await;
        let Host { volume: b, serve: mut serve_b } = mount_host(&env, "b").await;
        let mut dirs = [a.root(); 2];
        while_serving(join(a.serve(), &mut serve_b), async {
            for (dir, name) in dirs.iter_mut().zip([b"x", b"y"]) {
                *dir = a.dirs.create(a.root(), name, directory()).await.expect("create").id;
            }
            let d = a.dirs.create(dirs[0], b"d", directory()).await.expect("create").id;
            a.dirs.rename(dirs[0], b"d", dirs[1], b"d", RenameMode::Replace).await.expect("rename");
            // After this, `b` lacks only the rename lock.
            for dir in [dirs[0], dirs[1], d] {
                b.dirs.create(dir, b"f", file()).await.expect("create");
            }
        })
        .await;
        env.fence.release_liveness_lock(a.slot());
        while_serving(serve_b, async {
            let moves = b.dirs.rename(dirs[1], b"d", dirs[0], b"d", RenameMode::Replace);
            let is_stopped = async {
                sleep(&env, 3_000).await;
                assert!(fence.refusals.get() > 0, "no attempt was made");
                fence.refuses.set(false);
            };
            within(&env, 60_000, join(moves, is_stopped)).await.0.expect("it waits");
        })
        .await;
    });
}

/// The verdict on the silent host is outdated by the time the other takeover ends.
#[test]
fn a_host_that_resumes_while_its_takeover_is_queued_is_not_fenced() {
    on_volume(DEFAULT_SIZE, async |env, lun| {
        let mut silent = mount_host(env, "silent").await;
        let mut a = mount_host(env, "a").await;
        let v = &silent.volume;
        let dead = mount(env, "dead").await;
        let created = while_serving(&mut silent.serve, v.dirs.create(v.root(), b"f", file())).await;
        let at = v.superblock().geometry().slot_offset(dead.slot());
        lun.once(Fault::Hold, move |request| request.op != Op::Read && request.at == at);
        env.fence.release_liveness_lock(dead.slot());
        let resume = async {
            sleep(env, 15_000).await;
            while_serving(&mut silent.serve, async {
                sleep(env, 10).await;
                lun.release(&lun.held()[0]);
                sleep(env, 2000).await;
            })
            .await;
        };
        let write = a.volume.data.write(created.expect("create").id, 0, vec![1]);
        while_serving(&mut a.serve, join(write, resume)).await.0.expect("write");
        assert_ne!(env.fence.process_state(v.slot()), lunfs_core::env::ProcessState::Gone);
    });
}
