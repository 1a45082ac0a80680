//! Acquiring and initialising groups, and searching for space when none is free.

use std::time::Duration;

use super::*;
use futures_util::future::{join, join_all};
use lunfs_core::XattrMode;
use lunfs_format::{INIT_LIMIT_LOCK, LockMode, LockObject};

/// Creates a file, and fills all initialised groups except for `free(index)` blocks.
async fn full_volume(fx: &Fixture, free: impl Fn(u64) -> u32) -> FileId {
    // Two journals.
    let id = fx.mounted(async |_| fx.mounted(async |host| create(host, "f").await).await).await;
    for index in 0..fx.lock(INIT_LIMIT_LOCK).payload {
        if fx.lock(fx.group(index)).object == LockObject::Group {
            fx.edit_group(index, |group| group.bitmap.set_run(0, 1024 - free(index), true));
        }
    }
    id
}

/// Transfers a lock to `host`, which releases it only on request.
fn assign(fx: &Fixture, at: BlockNo, host: &Volume) {
    let lock = fx.lock(at);
    let (mode, generation) = (LockMode::Exclusive, lock.generation.next());
    fx.set_lock(at, Lock { mode, holder: Some(host.me()), generation, ..lock });
}

fn held_groups(fx: &Fixture, host: &Volume) -> Vec<u64> {
    let locks = host.locks();
    (0..fx.sb.group_count).filter(|i| locks.iter().any(|l| l.addr == fx.group(*i))).collect()
}

#[test]
fn unusable_groups_are_skipped_and_not_read_again() {
    with_groups(12, async |fx| {
        let id = full_volume(fx, |index| if index == 0 { 0 } else { 170 }).await;
        let reads = fx.watch_reads(fx.group(1), Some(Fault::Fail));
        fx.edit_group(2, |group| group.index = 3);
        fx.edit_group(3, |group| *group = Group { version: group.version, ..Group::new(3, 2048) });
        // A lost write: the bitmap may show used blocks as free.
        fx.edit_group(4, |group| group.version.count -= 1);
        fx.lun.put(fx.group(5).plus(1).offset(), &[0; BLOCK]);
        fx.lun.put(fx.group(6).offset(), &[0; SECTOR]);
        fx.mounted(async |host| {
            within(&fx.env, 200, allocate(host, id, 0..3)).await.expect("fallocate");
            reads.set(0);
            let search = allocate(host, id, 3..4);
            let before_polling = async {
                sleep(&fx.env, 200).await;
                assert_eq!(reads.get(), 0);
            };
            assert_fails(join(search, before_polling).await.0, Kind::NoSpace, "");
            assert_eq!(held_groups(fx, host), [7, 8, 9]);
            assert_eq!(fx.lock(fx.group(5)).generation.count, 1, "acquired without a header");
        })
        .await;
    });
}

#[test]
fn new_groups_are_durable_before_the_limit_covers_them() {
    with_groups(70, async |fx| {
        let id = full_volume(fx, |_| 0).await;
        fx.mounted(async |host| {
            let lun = fx.lun.path();
            fx.lun.set_rule(move |request| {
                let is_flushed =
                    lun.volatile().iter().all(|it| it.writes(lunfs_format::kind::BOARD_ENTRY));
                assert!(request.at != INIT_LIMIT_LOCK.offset() || is_flushed);
                None
            });
            within(&fx.env, 100, allocate(host, id, 0..56)).await.expect("fallocate");
            // The last two are withheld for journals.
            assert_fails(allocate(host, id, 56..57).await, Kind::NoSpace, "");
            assert_eq!(held_groups(fx, host), [64, 65, 66, 67]);
            let lock = fx.lock(INIT_LIMIT_LOCK);
            assert_eq!((lock.payload, lock.holder), (70, None));
            assert!(host.locks().iter().all(|lock| lock.addr != INIT_LIMIT_LOCK));
        })
        .await;
    });
}

/// One host stalls in each of its requests to the limit, while another one needs new groups, too.
#[test]
fn racing_hosts_initialise_each_group_once() {
    with_groups(200, async |fx| {
        let id = full_volume(fx, |_| 0).await;
        for n in 1..5 {
            let fx = fx.fork(fx.lun.image());
            let path = fx.path();
            path.fault_nth(n, INIT_LIMIT_LOCK, Fault::Slow(Duration::from_millis(500)));
            let race = async |slow: &Volume, fast: &Volume| {
                fx.lun.start_log();
                let both = join(allocate(slow, id, 0..1), async {
                    sleep(&fx.env, 20).await;
                    create(fast, "g").await
                });
                within(&fx.env, 1500, both).await.0.expect("fallocate");
                let writes = fx.lun.take_log().into_iter().filter(|event| {
                    let is_group =
                        event.request.data.get(BLOCK..).and_then(kind_of) == Some(kind::GROUP);
                    event.stage == lunfs_testkit::Stage::Landed
                        && event.request.writes(kind::LOCK)
                        && is_group
                });
                assert_eq!((writes.count(), fx.lock(INIT_LIMIT_LOCK).payload), (64, 128), "{n}");
            };
            path.mounted(async |slow| fx.mounted(async |fast| race(slow, fast).await).await).await;
        }
    });
}

#[test]
fn a_limit_beyond_the_last_group_is_an_error() {
    with_groups(4, async |fx| {
        fx.mounted(async |host| {
            fx.set_lock(INIT_LIMIT_LOCK, Lock { payload: 5, ..fx.lock(INIT_LIMIT_LOCK) });
            assert_fails(host.store.space().await, Kind::Corrupt, "beyond the last group");
        })
        .await;
    });
}

#[test]
fn the_two_emptiest_groups_of_another_host_are_requested() {
    with_groups(50, async |fx| {
        let free = |index| if index % 20 == 1 { 700 - index as u32 } else { 200 };
        let id = full_volume(fx, free).await;
        // The emptiest cannot be acquired.
        fx.edit_group(1, |group| group.index = 2);
        fx.mounted(async |holder| {
            (0..48).for_each(|index| assign(fx, fx.group(index), holder));
            fx.mounted(async |host| {
                let reads = fx.watch_reads(fx.group(3), None);
                within(&fx.env, 500, allocate(host, id, 0..1)).await.expect("fallocate");
                assert_eq!(held_groups(fx, host), [21, 41]);
                assert_eq!(reads.get(), 2, "once for a free group, once for the emptiest");
            })
            .await;
        })
        .await;
    });
}

#[test]
fn an_unrecoverable_holder_does_not_stall_the_search() {
    with_groups(70, async |fx| {
        let id = full_volume(fx, |index| if index == 5 { 500 } else { 0 }).await;
        let mut fx = fx.clone();
        let fence = FailingFence::install(&mut fx.env);
        fx.mounted(async |host| {
            let dead = mount(&fx.env, "dead").await;
            assign(&fx, INIT_LIMIT_LOCK, &dead);
            assign(&fx, fx.group(5), &dead);
            while fence.refusals.get() == 0 {
                sleep(&fx.env, 1000).await;
            }
            assert_fails(within(&fx.env, 2000, allocate(host, id, 0..1)).await, Kind::NoSpace, "");
            assert!(host.counters().rings <= 2, "once for the limit, once for its free space");
        })
        .await;
    });
}

#[test]
fn concurrent_requests_share_a_search_and_back_off() {
    with_groups(8, async |fx| {
        let id = full_volume(fx, |_| 0).await;
        fx.mounted(async |host| {
            let refused = async || assert_fails(allocate(host, id, 0..1).await, Kind::NoSpace, "");
            refused().await;
            let reads = fx.watch_reads(fx.group(1), Some(Fault::Slow(Duration::from_millis(500))));
            let began = fx.env.clock.now();
            join_all((0..6).map(async |n| {
                sleep(&fx.env, 100 * n).await;
                refused().await;
            }))
            .await;
            // The first search began before the other five requests, so they need a second one.
            // Each has four polls of 750 ms. The pause between them is four times a scan.
            assert_eq!((reads.get(), fx.env.clock.now().since(began).as_secs()), (8, 8));
        })
        .await;
    });
}

/// The runs are listed in a group that is read at once, within the wait, or during a search.
/// With the delays of 1500 and 6500 ms the space became free just before a search of the other
/// groups, and the allocation failed when that found nothing.
#[test]
fn an_allocation_waits_for_local_orphans() {
    for (delay, slack, searches) in
        [(0, 600, 0), (600, 600, 0), (1500, 1500, 1), (2500, 600, 1), (6500, 1500, 2)]
    {
        with_groups(4, async |fx| {
            let large = fx.mounted(async |host| preallocated(host, "large", 8).await).await;
            let id = full_volume(fx, |_| 0).await;
            let scenario = async |host: &Volume| {
                assert_fails(allocate(host, id, 0..1).await, Kind::NoSpace, "");
                resize(host, large, 0).await;
                fx.fault_nth(0, fx.group(0), Fault::Slow(Duration::from_millis(delay)));
                let rings = host.counters().rings;
                within(&fx.env, delay + slack, allocate(host, id, 0..1)).await.expect("fallocate");
                assert_eq!(host.counters().rings - rings, searches, "{delay}");
            };
            fx.mounted(async |_| fx.mounted(scenario).await).await;
        });
    }
}

#[test]
fn quarantined_space_is_reused_without_a_search() {
    with_groups(4, async |fx| {
        let id = full_volume(fx, |index| if index == 1 { 300 } else { 0 }).await;
        fx.mounted(async |host| {
            for _ in 0..3 {
                within(&fx.env, 100, allocate(host, id, 0..3)).await.expect("fallocate");
                resize(host, id, 0).await;
            }
        })
        .await;
    });
}

#[test]
fn users_and_root_stop_at_their_headroom() {
    with_groups(4, async |fx| {
        // Three extents and the headroom for metadata.
        let id = full_volume(fx, |index| if index == 1 { 3 * 64 + 96 } else { 0 }).await;
        fx.mounted(async |host| {
            host.store.for_user(allocate(host, id, 0..2)).await.expect("fallocate");
            assert_fails(host.store.for_user(allocate(host, id, 2..3)).await, Kind::NoSpace, "");
            allocate(host, id, 2..3).await.expect("fallocate");
            assert_fails(allocate(host, id, 3..4).await, Kind::NoSpace, "");
        })
        .await;
    });
}

#[test]
fn without_orphans_a_search_starts_after_one_checkpoint() {
    with_groups(4, async |fx| {
        let id = full_volume(fx, |_| 0).await;
        fx.mounted(async |host| {
            let changes = async {
                for n in 0..100 {
                    let value = [n];
                    let set = host.files.set_xattr(host.root(), b"user.a", &value, XattrMode::Any);
                    set.await.expect("set_xattr");
                    sleep(&fx.env, 1).await;
                }
                host.counters().checkpoints
            };
            assert_eq!(join(changes, allocate(host, id, 0..1)).await.0, 1);
        })
        .await;
    });
}

#[test]
fn an_orphan_that_stays_open_does_not_prolong_a_failing_allocation() {
    let rounds = [false, true].map(|is_deleted| {
        let mut rounds = 0;
        with_groups(4, async |fx| {
            let open = fx.mounted(async |host| create(host, "open").await).await;
            let id = full_volume(fx, |_| 0).await;
            fx.mounted(async |host| {
                host.files.open(open, Access::Read).await.expect("open");
                if is_deleted {
                    host.dirs.unlink(host.root(), b"open").await.expect("unlink");
                }
                let reads = fx.watch_reads(INIT_LIMIT_LOCK, None);
                assert_fails(allocate(host, id, 0..1).await, Kind::NoSpace, "");
                rounds = reads.get();
            })
            .await;
        });
        rounds
    });
    assert_eq!(rounds[0], rounds[1]);
}

/// "No space" would send the administrator after the wrong cause.
#[test]
fn a_joiner_that_cannot_request_a_group_for_its_journal_reports_the_read_error() {
    with_groups(4, async |fx| {
        fx.mounted(async |holder| {
            let groups = (0..fx.sb.group_count).map(|index| fx.group(index));
            let groups = groups.filter(|at| fx.lock(*at).object == LockObject::Group);
            groups.for_each(|at| assign(fx, at, holder));
            let (path, geometry) = (fx.path(), fx.sb.geometry());
            let doorbell = (Op::Read, geometry.slot_offset(holder.slot()), geometry.slot_len());
            // The first request, to publish free space, succeeds.
            let is_first = Cell::new(true);
            path.lun.set_rule(move |r| {
                ((r.op, r.at, r.len) == doorbell && !is_first.replace(false)).then_some(Fault::Fail)
            });
            let joined = lunfs_testkit::mount(&path.env, "joiner").await;
            assert_fails(joined, Kind::Io, "injected fault");
        })
        .await;
    });
}
