//! Dead hosts with damaged journals, and operations that wait for their locks.

use std::cell::Cell;
use std::rc::Rc;

use futures_util::future::join;
use lunfs_check::Repair;
use lunfs_core::env::Env;
use lunfs_core::{Interrupt, Kind, Volume};
use lunfs_format::{BLOCK, BlockNo, JOURNAL_RING, RecordHead};

use crate::support::*;

const DAMAGED: [u8; BLOCK] = [7; BLOCK];

/// A host changes the root directory `times` times, each time durably, and dies. Returns both
/// headers of its journal, and the first block of the ring.
async fn sync_files_and_die(env: &Env, lun: &MemoryLun, times: u32) -> ([BlockNo; 2], BlockNo) {
    mkfs(env).await;
    let a = mount(env, "a").await;
    served(&[&a], async {
        for number in 0..times {
            let id = a.dirs.create(a.root(), format!("{number}").as_bytes(), file()).await;
            let id = id.expect("works").id;
            a.data.write(id, 0, pattern(5000, 3)).await.expect("write");
            a.data.fsync(id).await.expect("fsync");
        }
    })
    .await;
    env.fence.release_liveness_lock(a.slot());
    let headers = journal_headers(lun, &a);
    let group = BlockNo(headers[0].0.0 - headers[0].0.0 % 1024);
    ([headers[0].0, headers[1].0], group.plus(JOURNAL_RING))
}

/// Also damages both headers. Returns the next host and the first block of the ring.
async fn die_without_headers(env: &Env, lun: &MemoryLun, times: u32) -> (Rc<Volume>, BlockNo) {
    let (headers, ring) = sync_files_and_die(env, lun, times).await;
    headers.iter().for_each(|at| lun.put(at.offset(), &DAMAGED));
    (mount(env, "b").await, ring)
}

async fn read(v: &Volume, name: &str) -> Vec<u8> {
    let id = v.dirs.lookup(v.root(), name.as_bytes()).await.expect("lookup").id;
    v.data.read(id, 0, 5000).await.expect("read")
}

#[test]
fn locks_of_an_unrecoverable_host_fail_instead_of_hanging() {
    on_lun(256 << 20, async |env, lun| {
        let (b, ring) = die_without_headers(env, lun, 3).await;
        lun.put(ring.offset(), &DAMAGED);
        served(&[&b], async {
            let began = env.clock.now();
            let refused = within(env, 60_000, b.dirs.lookup(b.root(), b"0")).await;
            let refused = refused.expect_err("the contents are unknown");
            assert_eq!(refused.kind, Kind::Corrupt, "{refused}");
            assert!(refused.what.contains("run `lunfs check`"), "{refused}");
            let waited = env.clock.now().since(began).as_secs();
            assert!(waited >= 11, "given up after {waited} s");
            // Later operations fail without the full wait.
            assert!(within(env, 3000, b.dirs.lookup(b.root(), b"0")).await.is_err());
        })
        .await;
    });
}

/// The checker read journal headers but not records. It reported a volume as clean whose root
/// directory no host could read, both before and after a recovery attempt.
#[test]
fn the_checker_reports_a_journal_that_recovery_refuses() {
    on_lun(256 << 20, async |env, lun| {
        let (_, ring) = sync_files_and_die(env, lun, 3).await;
        check_mounted(env).await;
        lun.put(ring.offset(), &DAMAGED);
        assert_refused(env).await;
        let b = mount(env, "b").await;
        then_unmount(&b, async {
            let refused = within(env, 60_000, b.dirs.lookup(b.root(), b"0")).await;
            assert_eq!(refused.expect_err("the contents are unknown").kind, Kind::Corrupt);
        })
        .await;
        assert_refused(env).await;
    });
}

async fn assert_refused(env: &Env) {
    let report =
        lunfs_check::check(&*env.lun, &lunfs_check::Options::default()).await.expect("check");
    let errors: Vec<String> = report.errors().map(ToString::to_string).collect();
    let [error] = &errors[..] else { panic!("{errors:#?}") };
    assert!(error.contains("cannot be replayed: record 1 in the journal"), "{error}");
}

#[test]
fn a_signal_ends_the_wait_for_another_host() {
    on_volume(256 << 20, async |env, _| {
        let a = mount(env, "a").await;
        served(&[&a], async {
            a.dirs.create(a.root(), b"f", file()).await.expect("create");
        })
        .await;
        // `a` now hangs while holding the root directory.
        let b = mount(env, "b").await;
        served(&[&b], async {
            let interrupt = Rc::new(Interrupt::default());
            let made = b.interruptible(&interrupt, b.dirs.create(b.root(), b"g", file()));
            let signal = async {
                sleep(env, 1000).await;
                interrupt.raise();
            };
            let (made, ()) = within(env, 1100, join(made, signal)).await;
            assert_eq!(made.expect_err("interrupted").kind, Kind::Interrupted);
        })
        .await;
    });
}

#[test]
fn a_journal_is_replayed_by_its_records_when_both_headers_are_damaged() {
    // Before and after the ring has wrapped.
    for times in [3, 400] {
        on_lun(256 << 20, async |env, lun| {
            let (b, _) = die_without_headers(env, lun, times).await;
            then_unmount(&b, async {
                within(env, 60_000, wait_for_takeovers(env, &b, 1)).await;
                for number in [0, times - 1] {
                    assert!(read(&b, &number.to_string()).await == pattern(5000, 3));
                }
            })
            .await;
            env.fence.release_liveness_lock(b.slot());
            // The slot's next host rewrites the headers.
            let c = mount(env, "c").await;
            then_unmount(&c, async { assert!(read(&c, "0").await == pattern(5000, 3)) }).await;
            check_clean(env).await;
        });
    }
}

/// Header faults of a journal without records.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum HeaderFault {
    /// This incarnation's copy is damaged; the other is from the previous incarnation.
    LastDamaged,
    Damaged,
    Unreadable,
}

/// A host that has only read dies holding the root directory, and its journal header is lost.
async fn read_only_host(world: &World, lost: HeaderFault) -> Rc<Volume> {
    let World { env, lun, .. } = world;
    mkfs(env).await;
    let a = mount(env, "a").await;
    then_unmount(&a, async { a.dirs.create(a.root(), b"f", file()).await.expect("create") }).await;
    env.fence.release_liveness_lock(a.slot());
    let before = journal_headers(lun, &a);
    let before: Vec<_> = before.iter().map(|(at, _)| (*at, lun.get(at.offset(), BLOCK))).collect();
    let b = mount(env, "b").await;
    served(&[&b], async { b.dirs.lookup(b.root(), b"f").await.expect("lookup") }).await;
    env.fence.release_liveness_lock(b.slot());
    assert_eq!(b.slot(), a.slot());
    let offsets = [before[0].0.offset(), before[1].0.offset()];
    match lost {
        HeaderFault::LastDamaged => {
            lun.put(offsets[0], &before[0].1);
            lun.put(offsets[1], &DAMAGED);
        }
        HeaderFault::Damaged => offsets.iter().for_each(|at| lun.put(*at, &DAMAGED)),
        HeaderFault::Unreadable => lun.set_rule(move |request| {
            (request.op == Op::Read && offsets.contains(&request.at)).then_some(Fault::Fail)
        }),
    }
    b
}

const LOST: [HeaderFault; 3] =
    [HeaderFault::LastDamaged, HeaderFault::Damaged, HeaderFault::Unreadable];

/// The root directory stayed unreadable although nothing had been lost.
#[test]
fn a_journal_that_never_held_a_record_is_empty() {
    for lost in LOST {
        let world = world();
        block_on(&world.time, async {
            let b = read_only_host(&world, lost).await;
            let c = mount(&world.env, "c").await;
            then_unmount(&c, async {
                within(&world.env, 60_000, wait_for_takeovers(&world.env, &c, 1)).await;
                c.dirs.lookup(c.root(), b"f").await.expect("nothing was lost");
            })
            .await;
            world.lun.clear_rules();
            // The slot's next host rewrites the headers.
            let d = mount(&world.env, "d").await;
            then_unmount(&d, async {}).await;
            assert_eq!(d.slot(), b.slot());
            check_clean(&world.env).await;
        });
    }
}

/// The checker reported this volume as clean and offered no repair.
#[test]
fn a_header_of_an_earlier_incarnation_is_damage() {
    for lost in LOST {
        let world = world();
        block_on(&world.time, async {
            let env = &world.env;
            let b = read_only_host(&world, lost).await;
            let report = lunfs_check::check(&*env.lun, &lunfs_check::Options::default()).await;
            let report = report.expect("checks");
            assert!(report.errors().any(|error| error.what.contains("of its header")), "{lost:?}");
            let done = repaired(env).await;
            let [Repair::Header { header, has_died: true, .. }] = done[..] else {
                panic!("{lost:?}: {done:?}")
            };
            assert_eq!((header.slot, header.incarnation), (b.slot(), b.me().incarnation));
            world.lun.clear_rules();
            assert_eq!(repaired(env).await, []);
            let c = mount(env, "c").await;
            then_unmount(&c, async {
                within(env, 60_000, wait_for_takeovers(env, &c, 1)).await;
                c.dirs.lookup(c.root(), b"f").await.expect("lookup");
            })
            .await;
            check_clean(env).await;
        });
    }
}

/// One bad block prevented recovery even if it was an unused part of the ring, or the journal had
/// its latest image.
#[test]
fn bad_blocks_that_replay_does_not_need_are_tolerated() {
    on_volume(DEFAULT_SIZE, async |env, lun| {
        let a = mount(env, "a").await;
        served(&[&a], async {
            let id = a.dirs.create(a.root(), b"f", file()).await.expect("create").id;
            a.data.fsync(id).await.expect("fsync");
        })
        .await;
        env.fence.release_liveness_lock(a.slot());
        let unused = journal_headers(lun, &a)[0].0.plus(900).offset();
        let (root, is_good) = (a.root().addr.plus(1).offset(), Cell::new(false));
        lun.set_rule(move |request| {
            let covers = |bad| request.at <= bad && bad < request.at + request.len as u64;
            // As on most drives, a write remaps the bad block.
            is_good.set(is_good.get() || (request.op == Op::Write && covers(root)));
            let is_bad = covers(unused) || (covers(root) && !is_good.get());
            (request.op == Op::Read && is_bad).then_some(Fault::Fail)
        });
        let b = mount(env, "b").await;
        then_unmount(&b, async {
            within(env, 60_000, wait_for_takeovers(env, &b, 1)).await;
            b.dirs.lookup(b.root(), b"f").await.expect("synced data survives");
        })
        .await;
    });
}

/// The newer header was damaged, and the older one pointed to an overwritten record, so nothing was
/// replayed.
#[test]
fn an_outdated_header_hides_no_records() {
    on_volume(256 << 20, async |env, lun| {
        let a = mount(env, "a").await;
        let mut old = None;
        served(&[&a], async {
            for number in 0..400 {
                let id = a.dirs.create(a.root(), format!("{number}").as_bytes(), file()).await;
                a.data.fsync(id.expect("works").id).await.expect("fsync");
                if number == 100 {
                    let headers = journal_headers(lun, &a);
                    let (at, _) =
                        headers.iter().max_by_key(|(_, of)| of.version.count).expect("max_by_key");
                    old = Some((*at, lun.get(at.offset(), BLOCK)));
                }
            }
        })
        .await;
        env.fence.release_liveness_lock(a.slot());
        let (old_at, bytes) = old.expect("it was read");
        for (at, _) in journal_headers(lun, &a) {
            lun.put(at.offset(), if at == old_at { &bytes } else { &DAMAGED });
        }
        let b = mount(env, "b").await;
        then_unmount(&b, async {
            within(env, 60_000, b.dirs.lookup(b.root(), b"399"))
                .await
                .expect("synced data survives");
        })
        .await;
        check_clean(env).await;
    });
}

/// Replay must not skip the synced changes of the missing record.
#[test]
fn a_journal_without_headers_that_lacks_a_record_is_not_replayed() {
    for times in [6, 400] {
        on_lun(256 << 20, async |env, lun| {
            let (b, ring) = die_without_headers(env, lun, times).await;
            let volume = b.superblock().volume;
            let blocks = (0..1024 - JOURNAL_RING).map(|offset| ring.plus(offset));
            let heads = blocks.filter_map(|at| {
                Some((RecordHead::decode(&lun.get(at.offset(), BLOCK), volume, at).ok()?, at))
            });
            let mut heads: Vec<_> = heads.map(|(head, at)| (head.sequence, at)).collect();
            heads.sort();
            lun.put(heads[heads.len() - 3].1.offset(), &DAMAGED);
            served(&[&b], sleep(env, 10_000)).await;
            assert_eq!(b.counters().takeovers, 0);
            assert!(b.counters().claims_handed_back > 0);
        });
    }
}
