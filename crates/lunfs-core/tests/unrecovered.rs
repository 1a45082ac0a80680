//! Hosts that died with damaged journals, and those who wait for what they had locked.

use std::cell::Cell;
use std::rc::Rc;

use crate::support::moody::{Ask, Fault, World, world};
use crate::support::{
    Ram, block_on, check_clean, check_mounted, env_with_lun, file, formatted, journal_headers,
    left_after, mount, pattern, served, sleep, taken_over, within,
};
use futures_util::future::join;
use lunfs_core::check::{self, Repair};
use lunfs_core::env::Env;
use lunfs_core::{Identity, Interrupt, Kind, Volume};
use lunfs_format::{BLOCK, BlockNo, JOURNAL_RING, RecordHead};

const DAMAGED: [u8; BLOCK] = [7; BLOCK];

/// A host changes the root directory `times` times, each time durably, and dies. Returns both
/// headers of its journal, and the first block of the ring.
async fn died(env: &Env, disk: &Ram, times: u32) -> ([BlockNo; 2], BlockNo) {
    formatted(env).await;
    let a = mount(env, "a").await;
    served(&[&a], async {
        for number in 0..times {
            let id = a.create(a.root(), format!("{number}").as_bytes(), file()).await;
            let id = id.expect("works").id;
            a.write(id, 0, pattern(5000, 3)).await.expect("works");
            a.fsync(id).await.expect("works");
        }
    })
    .await;
    env.fence.leave(a.slot());
    let headers = journal_headers(disk, &a);
    let group = BlockNo(headers[0].0.0 - headers[0].0.0 % 1024);
    ([headers[0].0, headers[1].0], group.plus(JOURNAL_RING))
}

/// The same; then both headers are damaged. Returns the next host, and the first block of the ring.
async fn left_behind(env: &Env, disk: &Ram, times: u32) -> (Rc<Volume>, BlockNo) {
    let (headers, ring) = died(env, disk, times).await;
    headers.iter().for_each(|at| disk.put(at.offset(), &DAMAGED));
    (mount(env, "b").await, ring)
}

async fn read(v: &Volume, name: &str) -> Vec<u8> {
    let id = v.lookup(v.root(), name.as_bytes()).await.expect("is there").id;
    v.read(id, 0, 5000).await.expect("reads")
}

/// Everybody who asked for what the dead host had locked waited for ever.
#[test]
fn what_a_host_had_locked_that_cannot_be_recovered_is_an_error() {
    let (env, time, disk) = env_with_lun(256 << 20);
    block_on(&time, async {
        let (b, ring) = left_behind(&env, &disk, 3).await;
        disk.put(ring.offset(), &DAMAGED);
        served(&[&b], async {
            let began = env.clock.now();
            let refused = within(&env, 60_000, b.lookup(b.root(), b"0")).await;
            let refused = refused.expect_err("nobody knows what is there");
            assert_eq!(refused.kind, Kind::Corrupt, "{refused}");
            assert!(refused.what.contains("run `lunfs check`"), "{refused}");
            let waited = env.clock.now().since(began).as_secs();
            assert!(waited >= 11, "given up after {waited} s");
            // Whoever comes later need not wait for the same again.
            assert!(within(&env, 3000, b.lookup(b.root(), b"0")).await.is_err());
        })
        .await;
    });
}

/// `check` read the headers of journals and not their records. It called a volume clean whose root
/// directory no host could read, before and after a host had tried to recover it.
#[test]
fn a_journal_that_recovery_refuses_is_an_error_of_the_check() {
    let (env, time, disk) = env_with_lun(256 << 20);
    block_on(&time, async {
        let (_, ring) = died(&env, &disk, 3).await;
        check_mounted(&env).await;
        disk.put(ring.offset(), &DAMAGED);
        must_be_refused(&env).await;
        let b = mount(&env, "b").await;
        left_after(&b, async {
            let refused = within(&env, 60_000, b.lookup(b.root(), b"0")).await;
            assert_eq!(refused.expect_err("nobody knows what is there").kind, Kind::Corrupt);
        })
        .await;
        must_be_refused(&env).await;
    });
}

async fn must_be_refused(env: &Env) {
    let report = check::check(&*env.lun, &check::Options::default()).await.expect("checks");
    let errors: Vec<String> = report.errors().map(ToString::to_string).collect();
    let [error] = &errors[..] else { panic!("{errors:#?}") };
    assert!(error.contains("cannot be replayed: record 1 in the journal"), "{error}");
}

#[test]
fn a_signal_ends_the_wait_for_another_host() {
    let (env, time, _) = env_with_lun(256 << 20);
    block_on(&time, async {
        formatted(&env).await;
        let a = mount(&env, "a").await;
        served(&[&a], async {
            a.create(a.root(), b"f", file()).await.expect("works");
        })
        .await;
        // From here on `a` hangs, and has the root directory.
        let b = mount(&env, "b").await;
        served(&[&b], async {
            let interrupt = Rc::new(Interrupt::default());
            let made = b.interruptible(&interrupt, b.create(b.root(), b"g", file()));
            let signal = async {
                sleep(&env, 1000).await;
                interrupt.raise();
            };
            let (made, ()) = within(&env, 1100, join(made, signal)).await;
            assert_eq!(made.expect_err("it gave up").kind, Kind::Interrupted);
        })
        .await;
    });
}

/// Both headers say where the replay begins. So do the records.
#[test]
fn a_journal_is_replayed_by_its_records_when_both_headers_are_damaged() {
    // Once with the first record of that life still there, and once long behind it.
    for times in [3, 400] {
        let (env, time, disk) = env_with_lun(256 << 20);
        block_on(&time, async {
            let (b, _) = left_behind(&env, &disk, times).await;
            left_after(&b, async {
                within(&env, 60_000, taken_over(&env, &b, 1)).await;
                for number in [0, times - 1] {
                    assert!(read(&b, &number.to_string()).await == pattern(5000, 3));
                }
            })
            .await;
            env.fence.leave(b.slot());
            // The next host in that slot makes the headers anew.
            let c = mount(&env, "c").await;
            left_after(&c, async { assert!(read(&c, "0").await == pattern(5000, 3)) }).await;
            check_clean(&env).await;
        });
    }
}

/// What is wrong with the header of a journal in which no record was ever written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Header {
    /// The copy that names this life is damaged; the other one is of the life before.
    LastDamaged,
    Damaged,
    Unreadable,
}

/// A host that only read died: its journal has a header, and no record. It had locked the root
/// directory. Returns it, with the world in which its header is lost.
async fn read_only_host(world: &World, lost: Header) -> Rc<Volume> {
    let World { env, disk, .. } = world;
    formatted(env).await;
    let a = mount(env, "a").await;
    left_after(&a, async { a.create(a.root(), b"f", file()).await.expect("works") }).await;
    env.fence.leave(a.slot());
    let before = journal_headers(&disk.ram, &a);
    let before: Vec<_> =
        before.iter().map(|(at, _)| (*at, disk.ram.get(at.offset(), BLOCK))).collect();
    let b = mount(env, "b").await;
    served(&[&b], async { b.lookup(b.root(), b"f").await.expect("is there") }).await;
    env.fence.leave(b.slot());
    assert_eq!(b.slot(), a.slot());
    let places = [before[0].0.offset(), before[1].0.offset()];
    match lost {
        Header::LastDamaged => {
            disk.ram.put(places[0], &before[0].1);
            disk.ram.put(places[1], &DAMAGED);
        }
        Header::Damaged => places.iter().for_each(|at| disk.ram.put(*at, &DAMAGED)),
        Header::Unreadable => disk.when(move |asked| {
            (asked.ask == Ask::Read && places.contains(&asked.at)).then_some(Fault::Fail)
        }),
    }
    b
}

const LOST: [Header; 3] = [Header::LastDamaged, Header::Damaged, Header::Unreadable];

/// Nobody could ever read the root directory again, although nothing was lost.
#[test]
fn a_journal_that_never_held_a_record_is_empty() {
    for lost in LOST {
        let world = world();
        block_on(&world.time, async {
            let b = read_only_host(&world, lost).await;
            let c = mount(&world.env, "c").await;
            left_after(&c, async {
                within(&world.env, 60_000, taken_over(&world.env, &c, 1)).await;
                c.lookup(c.root(), b"f").await.expect("nothing was lost");
            })
            .await;
            world.disk.well();
            // The next host in that slot makes the headers anew.
            let d = mount(&world.env, "d").await;
            left_after(&d, async {}).await;
            assert_eq!(d.slot(), b.slot());
            check_clean(&world.env).await;
        });
    }
}

/// `check` called that volume clean, and had nothing to repair.
#[test]
fn a_header_that_an_earlier_life_seems_to_have_written_is_damage() {
    for lost in LOST {
        let world = world();
        block_on(&world.time, async {
            let env = &world.env;
            let b = read_only_host(&world, lost).await;
            let report = check::check(&*env.lun, &check::Options::default()).await;
            let report = report.expect("checks");
            assert!(report.errors().any(|error| error.what.contains("of its header")), "{lost:?}");
            let done = check::repair(env, &Identity::default(), false).await.expect("repairs");
            let [Repair::Header { header, has_died: true, .. }] = done[..] else {
                panic!("{lost:?}: {done:?}")
            };
            assert_eq!((header.slot, header.incarnation), (b.slot(), b.me().incarnation));
            world.disk.well();
            assert_eq!(check::repair(env, &Identity::default(), false).await.expect("works"), []);
            let c = mount(env, "c").await;
            left_after(&c, async {
                within(env, 60_000, taken_over(env, &c, 1)).await;
                c.lookup(c.root(), b"f").await.expect("is there");
            })
            .await;
            check_clean(env).await;
        });
    }
}

/// One bad block kept everybody from all that a dead host had locked: one of the ring that no
/// record needed, or one whose last image the journal has.
#[test]
fn a_bad_block_that_holds_nothing_of_its_own_hides_no_journal() {
    let World { env, time, disk } = world();
    block_on(&time, async {
        formatted(&env).await;
        let a = mount(&env, "a").await;
        served(&[&a], async {
            let id = a.create(a.root(), b"f", file()).await.expect("works").id;
            a.fsync(id).await.expect("works");
        })
        .await;
        env.fence.leave(a.slot());
        let unused = journal_headers(&disk.ram, &a)[0].0.plus(900).offset();
        let (root, is_good) = (a.root().addr.plus(1).offset(), Cell::new(false));
        disk.when(move |asked| {
            let meets = |bad| asked.at <= bad && bad < asked.at + asked.len as u64;
            // Writing makes it good again, as most disks do.
            is_good.set(is_good.get() || (asked.ask == Ask::Write && meets(root)));
            let is_bad = meets(unused) || (meets(root) && !is_good.get());
            (asked.ask == Ask::Read && is_bad).then_some(Fault::Fail)
        });
        let b = mount(&env, "b").await;
        left_after(&b, async {
            within(&env, 60_000, taken_over(&env, &b, 1)).await;
            b.lookup(b.root(), b"f").await.expect("was synced");
        })
        .await;
    });
}

/// Of two headers the newer one was damaged. The record with which the replay had to begin
/// according to the older one was written over by then, and nothing was replayed.
#[test]
fn a_header_whose_first_record_is_gone_hides_no_records() {
    let (env, time, disk) = env_with_lun(256 << 20);
    block_on(&time, async {
        formatted(&env).await;
        let a = mount(&env, "a").await;
        let mut old = None;
        served(&[&a], async {
            for number in 0..400 {
                let id = a.create(a.root(), format!("{number}").as_bytes(), file()).await;
                a.fsync(id.expect("works").id).await.expect("works");
                if number == 100 {
                    let headers = journal_headers(&disk, &a);
                    let (at, _) =
                        headers.iter().max_by_key(|(_, of)| of.version.count).expect("two");
                    old = Some((*at, disk.get(at.offset(), BLOCK)));
                }
            }
        })
        .await;
        env.fence.leave(a.slot());
        let (place, bytes) = old.expect("it was read");
        for (at, _) in journal_headers(&disk, &a) {
            disk.put(at.offset(), if at == place { &bytes } else { &DAMAGED });
        }
        let b = mount(&env, "b").await;
        left_after(&b, async {
            within(&env, 60_000, b.lookup(b.root(), b"399")).await.expect("was synced");
        })
        .await;
        check_clean(&env).await;
    });
}

/// A record is missing before the last ones: what it had made durable must not be passed over.
#[test]
fn a_journal_without_headers_that_lacks_a_record_is_not_replayed() {
    for times in [6, 400] {
        let (env, time, disk) = env_with_lun(256 << 20);
        block_on(&time, async {
            let (b, ring) = left_behind(&env, &disk, times).await;
            let volume = b.superblock().volume;
            let blocks = (0..1024 - JOURNAL_RING).map(|offset| ring.plus(offset));
            let heads = blocks.filter_map(|at| {
                Some((RecordHead::decode(&disk.get(at.offset(), BLOCK), volume, at).ok()?, at))
            });
            let mut heads: Vec<_> = heads.map(|(head, at)| (head.sequence, at)).collect();
            heads.sort();
            disk.put(heads[heads.len() - 3].1.offset(), &DAMAGED);
            served(&[&b], sleep(&env, 10_000)).await;
            assert_eq!(b.counters().takeovers, 0);
            assert!(b.counters().claims_handed_back > 0);
        });
    }
}
