//! What has to be durable before what: each test loses the power, or a host, just in between.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use crate::support::disks::{self, EXTENT, put};
use crate::support::moody::{Ask, Fault, World, world};
use crate::support::{
    beside, block_on, check_clean, file, formatted, left_after, made_and_left, mount, pattern,
    served, sleep, taken_over,
};
use futures_util::future::{Either, select};
use lunfs_core::SetAttr;
use lunfs_format::{kind, kind_of};

/// R4: a slot is free only when what was replayed is durable. Nobody replays it once more after a
/// power loss.
#[test]
fn a_replay_is_durable_before_its_slot_is_free() {
    let World { env, time, disk } = world();
    block_on(&time, async {
        formatted(&env).await;
        let a = mount(&env, "a").await;
        let (b, id) = beside(a.serve(), async {
            let b = mount(&env, "b").await;
            let id = a.create(a.root(), b"f", file()).await.expect("works").id;
            a.write(id, 0, pattern(10_000, 1)).await.expect("works");
            a.fsync(id).await.expect("works");
            (b, id)
        })
        .await;
        env.fence.leave(a.slot());
        beside(b.serve(), taken_over(&env, &b, 1)).await;
        disk.lose_power();
        env.fence.leave(b.slot());
        let c = mount(&env, "c").await;
        left_after(&c, async {
            let data = c.read(id, 0, 1 << 20).await.expect("it was synced");
            assert_eq!(data, pattern(10_000, 1));
            taken_over(&env, &c, 1).await;
        })
        .await;
        check_clean(&env).await;
    });
}

/// R4: what is replayed is durable before the first write that follows from it. The record of a
/// dead host had come as far as the disk's cache; its first image was in place when the power
/// failed. The record was lost, the image was not, and half a transaction was left for ever.
#[test]
fn a_record_in_a_cache_is_durable_before_it_is_replayed() {
    let World { env, time, disk } = world();
    block_on(&time, async {
        formatted(&env).await;
        let a = mount(&env, "a").await;
        let b = beside(a.serve(), async {
            let b = mount(&env, "b").await;
            disk.when(|asked| {
                let is_record = kind_of(asked.new) == Some(kind::JOURNAL_RECORD);
                (asked.ask == Ask::Write && is_record).then_some(Fault::Cache)
            });
            a.create(a.root(), b"f", file()).await.expect("is only in memory");
            sleep(&env, 2_000).await;
            b
        })
        .await;
        env.fence.leave(a.slot());
        let placed = Rc::new(Cell::new(0));
        let seen = placed.clone();
        disk.when(move |asked| {
            let is_second = asked.ask == Ask::Write && seen.replace(seen.get() + 1) == 1;
            is_second.then_some(Fault::Hang)
        });
        beside(b.serve(), async {
            while placed.get() < 2 {
                sleep(&env, 1).await;
            }
            sleep(&env, 10).await;
        })
        .await;
        disk.lose_records();
        disk.well();
        env.fence.leave(b.slot());
        let c = mount(&env, "c").await;
        left_after(&c, async {
            taken_over(&env, &c, 2).await;
        })
        .await;
        check_clean(&env).await;
    });
}

/// R9: the tail of the journal moves only when what lies before it is durable in its place.
#[test]
fn the_tail_moves_when_what_it_passes_is_durable() {
    let World { env, time, disk } = world();
    block_on(&time, async {
        formatted(&env).await;
        let a = mount(&env, "a").await;
        beside(a.serve(), async {
            for i in 0..20 {
                let name = format!("f{i}");
                let id = a.create(a.root(), name.as_bytes(), file()).await.expect("works").id;
                a.fsync(id).await.expect("works");
            }
            let before = a.counters().checkpoints;
            while a.counters().checkpoints == before {
                sleep(&env, 1).await;
            }
        })
        .await;
        disk.lose_power();
        env.fence.leave(a.slot());
        let b = mount(&env, "b").await;
        left_after(&b, async {
            for i in 0..20 {
                b.lookup(b.root(), format!("f{i}").as_bytes()).await.expect("it was synced");
            }
        })
        .await;
        check_clean(&env).await;
    });
}

/// R10: a record names blocks of a file only when its bytes are durable there: others' bytes lay in
/// them before.
#[test]
fn the_bytes_of_a_file_are_durable_before_its_map() {
    let World { env, time, disk } = world();
    block_on(&time, async {
        formatted(&env).await;
        let a = mount(&env, "a").await;
        let new = pattern(256 << 10, 2);
        let id = beside(a.serve(), async {
            let id = a.create(a.root(), b"new", file()).await.expect("works").id;
            a.fsync(id).await.expect("works");
            let before = a.counters().commits;
            a.write(id, 0, new.clone()).await.expect("works");
            while a.counters().commits == before {
                sleep(&env, 1).await;
            }
            id
        })
        .await;
        disk.lose_power();
        env.fence.leave(a.slot());
        let b = mount(&env, "b").await;
        left_after(&b, async {
            let data = b.read(id, 0, 1 << 20).await.expect("reads");
            assert!(data == new, "the record is there, {} bytes are not", data.len());
        })
        .await;
        check_clean(&env).await;
    });
}

/// R7, R11: the change of a lock was in doubt, and a look found it. It was in a cache only: a power
/// loss gave the lock back, and the replay refused what had been synced under it.
#[test]
fn a_lock_that_was_found_to_be_ours_is_durable() {
    let World { env, time, disk } = world();
    block_on(&time, async {
        formatted(&env).await;
        let (_, id) = made_and_left(&env).await;
        let b = mount(&env, "b").await;
        beside(b.serve(), async {
            disk.when(move |asked| {
                let is_it = asked.ask == Ask::Swap && asked.at == id.addr.offset();
                let after = Duration::from_millis(1);
                is_it.then_some(Fault::Doubt { lands: true, after })
            });
            let mode = SetAttr { mode: Some(0o600), ..SetAttr::default() };
            b.setattr(id, mode).await.expect("works");
            b.fsync(id).await.expect("works");
        })
        .await;
        assert_eq!(disk.doubts.get(), 1);
        disk.lose_power();
        disk.well();
        env.fence.leave(b.slot());
        let c = mount(&env, "c").await;
        left_after(&c, async {
            taken_over(&env, &c, 1).await;
            assert_eq!(c.getattr(id).await.expect("works").mode, 0o600, "it was synced");
        })
        .await;
        check_clean(&env).await;
    });
}

/// R12: what a file gave up is another's only when the record that frees it is durable. Here it
/// never is, so the file has its old bytes still.
#[test]
fn a_freed_block_waits_for_its_record() {
    let World { env, time, disk } = world();
    block_on(&time, async {
        formatted(&env).await;
        let a = mount(&env, "a").await;
        let old = beside(a.serve(), async {
            let old = a.create(a.root(), b"old", file()).await.expect("works").id;
            a.write(old, 0, pattern(256 << 10, 1)).await.expect("works");
            a.fsync(old).await.expect("works");
            disk.hang_records();
            let nothing = SetAttr { size: Some(0), ..SetAttr::default() };
            a.setattr(old, nothing).await.expect("is only in memory");
            sleep(&env, 1_000).await;
            let new = a.create(a.root(), b"new", file()).await.expect("is only in memory").id;
            a.write(new, 0, pattern(256 << 10, 2)).await.expect("has other blocks");
            let synced = select(Box::pin(a.fsync(new)), Box::pin(sleep(&env, 1_000))).await;
            assert!(matches!(synced, Either::Right(_)), "its record hangs, its data is there");
            old
        })
        .await;
        env.fence.leave(a.slot());
        let b = mount(&env, "b").await;
        left_after(&b, async {
            let data = b.read(old, 0, 1 << 20).await.expect("reads");
            assert!(data == pattern(256 << 10, 1), "the bytes of another file");
        })
        .await;
        check_clean(&env).await;
    });
}

/// R9: the record that makes a file reachable is written when the file's lock is durable. Replay
/// refuses what no lock covers: after a power loss there was a name without a file.
#[test]
fn the_lock_of_a_new_file_is_durable_before_its_record() {
    let World { env, time, disk } = world();
    block_on(&time, async {
        formatted(&env).await;
        let a = mount(&env, "a").await;
        let id = beside(a.serve(), async {
            let id = a.create(a.root(), b"f", file()).await.expect("works").id;
            a.fsync(id).await.expect("works");
            id
        })
        .await;
        disk.lose_power();
        env.fence.leave(a.slot());
        let b = mount(&env, "b").await;
        left_after(&b, async {
            b.getattr(id).await.expect("it was synced");
        })
        .await;
        check_clean(&env).await;
    });
}

/// R9: records are written over older ones only when the header that gives those up is durable.
/// Here it never is, so the journal fills, and all that was synced is found.
#[test]
fn a_journal_is_not_written_over_before_its_tail_has_moved() {
    let World { env, time, disk } = world();
    block_on(&time, async {
        formatted(&env).await;
        let a = mount(&env, "a").await;
        let name = |i: u32| format!("f{i}").into_bytes();
        let synced = beside(a.serve(), async {
            disk.when(|asked| {
                let is_header = kind_of(asked.new) == Some(kind::JOURNAL_HEADER);
                (asked.ask == Ask::Write && is_header).then_some(Fault::Hang)
            });
            let mut synced = 0;
            loop {
                let name = name(synced);
                let next = async {
                    let id = a.create(a.root(), &name, file()).await.expect("works").id;
                    a.fsync(id).await.expect("works");
                };
                match select(Box::pin(next), Box::pin(sleep(&env, 2_000))).await {
                    Either::Left(_) => synced += 1,
                    Either::Right(_) => return synced,
                }
            }
        })
        .await;
        disk.well();
        env.fence.leave(a.slot());
        let b = mount(&env, "b").await;
        left_after(&b, async {
            for i in 0..synced {
                b.lookup(b.root(), &name(i)).await.expect("it was synced");
            }
        })
        .await;
        check_clean(&env).await;
    });
}

/// R6: what a lock covers is durable in its place before another host gets the lock. Replay leaves
/// it alone from then on, since the lock has moved on.
#[test]
fn what_a_lock_covers_is_durable_before_the_lock_is_given() {
    let World { env, time, disk } = world();
    block_on(&time, async {
        formatted(&env).await;
        let (a, b) = (mount(&env, "a").await, mount(&env, "b").await);
        let id = served(&[&a, &b], async {
            let id = a.create(a.root(), b"f", file()).await.expect("works").id;
            a.write(id, 0, pattern(5000, 1)).await.expect("works");
            a.fsync(id).await.expect("works");
            assert_eq!(b.read(id, 0, 1 << 20).await.expect("is given"), pattern(5000, 1));
            id
        })
        .await;
        disk.lose_power();
        env.fence.leave(a.slot());
        env.fence.leave(b.slot());
        let c = mount(&env, "c").await;
        left_after(&c, async {
            let data = c.read(id, 0, 1 << 20).await.expect("it was synced");
            assert_eq!(data, pattern(5000, 1));
            taken_over(&env, &c, 2).await;
        })
        .await;
        check_clean(&env).await;
    });
}

/// R10, in a merge: the power fails after each of its first records, and the disk is what it was.
#[test]
fn what_a_merge_copied_is_durable_before_a_map_shows_it() {
    for records in 1..=8 {
        let World { env, time, disk } = world();
        block_on(&time, async {
            formatted(&env).await;
            let a = mount(&env, "a").await;
            let (d, expected) = beside(a.serve(), async {
                let d = disks::disk(&a, "d", 4 * EXTENT).await;
                let mut expected = pattern(4 * EXTENT as usize, 1);
                put(&a, d, 0, &expected).await;
                a.snapshot(d, b"s").await.expect("freezes");
                for at in (0..4).map(|n| n * EXTENT + 3000) {
                    let data = pattern(9000, 2);
                    put(&a, d, at, &data).await;
                    expected[at as usize..][..data.len()].copy_from_slice(&data);
                }
                a.delete_snapshot(d, b"s").await.expect("deletes");
                a.sync().await.expect("works");
                let before = a.counters().commits;
                while a.counters().commits < before + records && a.counters().layers_merged == 0 {
                    sleep(&env, 1).await;
                }
                (d, expected)
            })
            .await;
            disk.lose_power();
            env.fence.leave(a.slot());
            let b = mount(&env, "b").await;
            left_after(&b, async {
                assert!(disks::bytes(&b, d).await == expected, "after {records} records");
            })
            .await;
            check_clean(&env).await;
        });
    }
}
