//! Faults and races at each step of mounting, unmounting and writing back a dead host's journal.

use std::cell::Cell;
use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;

use crate::support::disks::{bytes, put};
use crate::support::*;
use futures_util::future::{Either, join, select};
use lunfs_core::env::{Env, IoError};
use lunfs_core::{FileId, Kind, Volume, read_superblock};
use lunfs_format::{
    BLOCK, BlockNo, Group, Heartbeat, HeartbeatState, Holder, INIT_LIMIT_LOCK, Incarnation, Inode,
    JOURNAL_HEADERS, JOURNAL_ORPHANS, JOURNAL_RING, Lock, LockMode, LockObject, SECTOR, SlotNo,
    Superblock, VolumeId, kind,
};

/// An incarnation that ended before the volume was formatted.
const STALE: Holder = Holder { slot: SlotNo(3), incarnation: Incarnation(0) };

/// A small, freshly formatted volume.
struct Fixture {
    env: Env,
    lun: Rc<MemoryLun>,
    sb: Superblock,
}

fn on_new_volume<T>(scenario: impl AsyncFnOnce(&Fixture) -> T) -> T {
    let (env, time, lun) = env_with_lun(32 << 20);
    block_on(&time, async {
        mkfs(&env).await;
        let sb = read_superblock(&env).await.expect("superblock");
        let fixture = Fixture { env, lun, sb };
        within(&fixture.env, 120_000, scenario(&fixture)).await
    })
}

impl Fixture {
    /// The group that the `n`-th journal gets, counting from 0.
    fn journal(&self, n: u64) -> BlockNo {
        self.sb.geometry().group_start(self.sb.group_count - 1 - n)
    }

    fn slot(&self, slot: u32) -> Heartbeat {
        let bytes = self.lun.get(self.sb.geometry().slot_offset(SlotNo(slot)), SECTOR);
        Heartbeat::decode(&bytes, self.sb.volume, SlotNo(slot)).expect("heartbeat")
    }

    fn lock(&self, at: BlockNo) -> Lock {
        Lock::decode(&self.lun.get(at.offset(), SECTOR), self.sb.volume, at).expect("lock")
    }

    fn put_lock(&self, at: BlockNo, lock: &Lock) {
        self.lun.put(at.offset(), &lock.encode(self.sb.volume, at)[..]);
    }

    fn put_deleted_lock(&self, at: BlockNo, birth: u64) {
        let mut lock = self.lock(self.journal(0));
        (lock.mode, lock.object) = (LockMode::Deleted, LockObject::Inode);
        lock.generation.birth = birth;
        self.put_lock(at, &lock);
    }

    fn header(&self, group: BlockNo) -> Group {
        let at = group.plus(1);
        Group::decode(&self.lun.get(at.offset(), BLOCK), self.sb.volume, at).expect("group")
    }

    /// Injects `fault` into the `n`-th request that is not a read. The flag is set once it has.
    fn inject(&self, n: u32, fault: Fault) -> Rc<Cell<bool>> {
        let (count, is_injected) = (Cell::new(0), Rc::new(Cell::new(false)));
        let flag = is_injected.clone();
        self.lun.set_rule(move |request| {
            // A hint that fails is repeated later.
            let counts = request.op != Op::Read && !request.writes(kind::BOARD_ENTRY);
            let is_due = counts && count.replace(count.get() + 1) == n;
            flag.set(flag.get() || is_due);
            is_due.then_some(fault)
        });
        is_injected
    }

    /// Injects `fault` into some of the reads at `at`, which count from 0.
    fn break_reads(&self, at: BlockNo, faulty: Range<u32>, fault: Fault) {
        let reads = Cell::new(0);
        self.lun.add_rule(move |r| {
            let matches = r.op == Op::Read && r.at == at.offset();
            (matches && faulty.contains(&reads.replace(reads.get() + 1))).then_some(fault)
        });
    }

    fn fail_reads(&self, at: BlockNo) {
        self.break_reads(at, 0..u32::MAX, Fault::Fail);
    }

    /// Makes groups unusable for a journal.
    fn freeze(&self, groups: Range<u64>) {
        for at in groups.map(|index| self.sb.geometry().group_start(index)) {
            self.put_lock(at, &Lock { mode: LockMode::Frozen, ..self.lock(at) });
        }
    }

    async fn try_mount(&self, name: &str) -> Result<Rc<Volume>, Kind> {
        lunfs_testkit::mount(&self.env, name).await.map_err(|e| e.kind)
    }

    /// Mounts while a competing host changes the lock at `at` just before the compare-and-write.
    async fn mount_losing(&self, at: BlockNo) -> Result<Rc<Volume>, Kind> {
        self.lun.once(Fault::Hold, move |r| r.op == Op::CompareAndWrite && r.at == at.offset());
        let competitor = async {
            let [swap] = self.lun.wait_held().await;
            self.put_lock(at, &Lock { nonce: 1, ..self.lock(at) });
            self.lun.release(&swap);
        };
        join(self.try_mount("a"), competitor).await.0
    }

    async fn unmount_during_held_request(&self, host: &Volume) {
        let [request] = self.lun.wait_held().await;
        let release = async {
            sleep(&self.env, 500).await;
            assert_eq!(self.slot(host.slot().0).state, HeartbeatState::Live);
            self.lun.release(&request);
        };
        join(host.unmount(), release).await.0.expect("unmount");
    }

    /// Loses power, which kills the host in slot 0, and mounts another.
    async fn restart(&self) -> Rc<Volume> {
        self.lun.lose_power();
        self.lun.clear_rules();
        self.env.fence.release_liveness_lock(SlotNo(0));
        let b = mount(&self.env, "b").await;
        assert_eq!(self.slot(b.slot().0).state, HeartbeatState::Live);
        b
    }
}

async fn synced_file(v: &Volume, name: &[u8]) -> FileId {
    let id = v.dirs.create(v.root(), name, file()).await.expect("create").id;
    put(v, id, 0, &pattern(2 * BLOCK, 1)).await;
    v.data.fsync(id).await.expect("fsync");
    id
}

#[test]
fn a_host_name_has_1_to_64_bytes() {
    on_new_volume(async |f| {
        for (len, error) in [(0, Some(Kind::Invalid)), (65, Some(Kind::Invalid)), (64, None)] {
            assert_eq!(f.try_mount(&"n".repeat(len)).await.err(), error);
        }
    });
}

#[test]
fn only_one_of_two_concurrent_mounts_gets_a_name() {
    on_new_volume(async |f| {
        let (a, b) = join(f.try_mount("a"), f.try_mount("a")).await;
        assert_eq!((a.err(), b.err()), (None, Some(Kind::Busy)));
        assert_eq!(f.slot(1).state, HeartbeatState::Free);
    });
}

#[test]
fn a_slot_is_usable_after_its_first_mount_failed_at_any_write() {
    // A failure of write 0, which acquires the slot, only selects another slot.
    let mut n = 1;
    while on_new_volume(async |f| {
        let is_injected = f.inject(n, Fault::Stray);
        assert_eq!(f.try_mount("a").await.is_err(), is_injected.get(), "write {n}");
        let b = f.restart().await;
        then_unmount(&b, async {
            while b.slot() != SlotNo(0) && f.slot(0).state != HeartbeatState::Free {
                sleep(&f.env, 100).await;
            }
            let c = mount(&f.env, "c").await;
            assert_eq!(b.slot().min(c.slot()), SlotNo(0), "write {n}");
            assert_ne!(f.slot(0).journal, f.slot(1).journal, "write {n}");
            then_unmount(&c, async {}).await;
        })
        .await;
        check_clean(&f.env).await;
        is_injected.get()
    }) {
        n += 1;
    }
    assert!(n > 8, "only {n} writes");
}

#[test]
fn a_mount_ends_at_a_failed_write_and_returns_the_error_of_the_lun() {
    for block in JOURNAL_ORPHANS..=JOURNAL_RING {
        on_new_volume(async |f| {
            let at = f.journal(0).plus(block).offset();
            f.lun.once(Fault::Hold, move |r| r.op == Op::Write && r.at == at);
            let error = IoError::Unflushed("the cache is lost".into());
            let (mounted, ()) = join(lunfs_testkit::mount(&f.env, "a"), async {
                let [write] = f.lun.wait_held().await;
                f.lun.fail(&write, error.clone());
                f.lun.set_rule(|r| panic!("{:?} after the failed write", r.op));
            })
            .await;
            assert_eq!(mounted.err().map(|e| e.what), Some(error.to_string()), "block {block}");
        });
    }
}

#[test]
fn slow_scans_for_a_released_group_end_after_the_claim_wait() {
    const SCAN_MS: u64 = 3000;
    on_new_volume(async |f| {
        f.freeze(1..f.sb.group_count);
        f.break_reads(f.journal(0), 0..u32::MAX, Fault::Slow(Duration::from_millis(SCAN_MS)));
        // Two more claim waits are spent waiting for possibly dead hosts.
        let limit = 3 * u64::from(f.sb.timing.claim_ms) + 2 * SCAN_MS;
        assert_eq!(within(&f.env, limit, f.try_mount("a")).await.err(), Some(Kind::NoSpace));
    });
}

/// The heartbeat may still land, so its outcome must not go unobserved.
#[test]
fn a_mount_fails_if_an_overtaken_heartbeat_fails_or_hangs() {
    for fault in [Fault::StrayAfter(Duration::from_secs(3)), Fault::Hang] {
        on_new_volume(async |f| {
            f.inject(1, fault);
            assert_eq!(f.try_mount("a").await.err(), Some(Kind::Stopped), "{fault:?}");
        });
    }
}

#[test]
fn a_mount_without_an_empty_group_initialises_more() {
    on_new_volume(async |f| {
        f.put_lock(INIT_LIMIT_LOCK, &Lock { payload: 3, ..f.lock(INIT_LIMIT_LOCK) });
        f.freeze(1..3);
        within(&f.env, 100, mount(&f.env, "a")).await;
        assert_eq!(f.slot(0).journal, Some(f.journal(0)));
    });
}

#[test]
fn a_mount_on_a_full_volume_gets_a_journal_only_from_a_dead_host() {
    on_new_volume(async |f| {
        let a = mount(&f.env, "a").await;
        f.freeze(1..f.sb.group_count - 1);
        let refused = served(&[&a], within(&f.env, 30_000, f.try_mount("b"))).await;
        assert_eq!(refused.err(), Some(Kind::NoSpace));
        let users = Rc::strong_count(&f.lun);
        let b = within(&f.env, 5000, f.restart()).await;
        assert_eq!(b.slot(), a.slot());
        assert_eq!(Rc::strong_count(&f.lun), users + 1, "the first attempt is freed");
    });
}

/// A queued task has its volume, which has the queue. The simulator lost each world in which a host
/// died between a takeover and the end of its mount.
#[test]
fn a_cancelled_mount_leaves_no_volume_in_memory() {
    on_new_volume(async |f| {
        let a = mount(&f.env, "a").await;
        f.freeze(1..f.sb.group_count - 1);
        f.env.fence.release_liveness_lock(a.slot());
        let users = Rc::strong_count(&f.lun);
        let is_recovered = async {
            while f.slot(0).state != HeartbeatState::Free {
                sleep(&f.env, 1).await;
            }
            sleep(&f.env, 1).await;
        };
        let own_slot = f.sb.geometry().slot_offset(SlotNo(1));
        f.lun.set_rule(move |r| {
            let is_leaving = r.at == own_slot && r.op == Op::CompareAndWrite;
            is_leaving.then_some(Fault::Slow(Duration::from_millis(100)))
        });
        while_serving(async { f.try_mount("b").await.err() }, is_recovered).await;
        assert_ne!(f.slot(1).state, HeartbeatState::Free, "the first attempt has ended");
        assert_eq!(Rc::strong_count(&f.lun), users);
    });
}

/// Recovery finds the journal through the slot, and expects a header once there is progress.
#[test]
fn the_slot_names_its_journal_first_and_shows_progress_last() {
    on_new_volume(async |f| {
        let group = f.journal(0);
        let blocks = group.offset()..=group.plus(JOURNAL_RING).offset();
        f.lun
            .set_rule(move |r| (r.op != Op::Read && blocks.contains(&r.at)).then_some(Fault::Hold));
        let observer = async {
            loop {
                let [write] = f.lun.wait_held().await;
                let Heartbeat { state, journal, progress, .. } = f.slot(0);
                assert_eq!((state, journal, progress), (HeartbeatState::Joining, Some(group), 0));
                f.lun.release(&write);
            }
        };
        while_serving::<(), _>(observer, mount(&f.env, "a")).await;
        assert!(f.slot(0).progress > 0);
    });
}

#[test]
fn a_group_becomes_a_journal_only_if_it_is_provably_empty() {
    fn stale(lock: &mut Lock) -> &mut Lock {
        (lock.mode, lock.holder) = (LockMode::Exclusive, Some(STALE));
        lock
    }
    let rows: [(fn(&mut Lock, &mut Group), u64); 7] = [
        (|_, _| {}, 0),
        (|lock, _| stale(lock).lvb.checksum ^= 1, 0),
        (|lock, _| lock.lvb.checksum ^= 1, 1),
        (|lock, _| lock.object = LockObject::Journal, 1),
        (|lock, _| lock.mode = LockMode::Frozen, 1),
        (|lock, _| stale(lock).lvb.version.count += 1, 1),
        (
            |lock, header| {
                stale(lock);
                header.bitmap.set_run(500, 1, true);
            },
            1,
        ),
    ];
    for (row, (change, expected)) in rows.into_iter().enumerate() {
        on_new_volume(async |f| {
            let at = f.journal(0);
            let (mut lock, mut header) = (f.lock(at), f.header(at));
            change(&mut lock, &mut header);
            f.put_lock(at, &lock);
            f.lun.put(at.plus(1).offset(), &header.encode(f.sb.volume, at.plus(1))[..]);
            mount(&f.env, "a").await;
            assert_eq!(f.slot(0).journal, Some(f.journal(expected)), "row {row}");
        });
    }
}

#[test]
fn the_search_for_a_journal_skips_unreadable_damaged_and_contested_groups() {
    on_new_volume(async |f| {
        f.fail_reads(f.journal(0));
        f.lun.put(f.journal(1).offset(), &[7; SECTOR]);
        within(&f.env, 200, f.mount_losing(f.journal(2))).await.expect("mount");
        assert_eq!(f.slot(0).journal, Some(f.journal(3)));
    });
}

#[test]
fn a_new_journal_overwrites_the_remains_of_deleted_files() {
    on_new_volume(async |f| {
        let [orphans, ring] = [JOURNAL_ORPHANS, JOURNAL_RING].map(|at| f.journal(0).plus(at));
        let birth = f.header(f.journal(0)).version.count;
        f.put_deleted_lock(orphans, birth);
        f.lun.put(ring.offset(), &[7; BLOCK]);
        let a = mount(&f.env, "a").await;
        let lock = f.lock(orphans);
        assert!(lock.generation.birth > birth && lock.holder == Some(a.me()), "{lock:?}");
        assert!(f.lun.get(ring.offset(), BLOCK) == [0; BLOCK]);
    });
}

#[test]
fn an_orphan_list_is_not_written_without_its_lock() {
    for (failing, error) in [(0..5, Kind::Io), (1..6, Kind::Io), (0..0, Kind::Busy)] {
        on_new_volume(async |f| {
            let at = f.journal(0).plus(JOURNAL_ORPHANS);
            f.put_deleted_lock(at, f.header(f.journal(0)).version.count + 1);
            let mounted = if error == Kind::Io {
                f.break_reads(at, failing, Fault::Fail);
                f.try_mount("a").await
            } else {
                f.mount_losing(at).await
            };
            assert_eq!((mounted.err(), f.slot(0).state), (Some(error), HeartbeatState::Free));
            assert!(f.lun.get(at.plus(1).offset(), BLOCK) == [0; BLOCK]);
        });
    }
}

/// New headers would get lower versions than the unreadable ones.
#[test]
fn a_journal_with_unreadable_headers_is_not_taken_for_unused() {
    on_new_volume(async |f| {
        create_and_unmount(&f.env).await;
        JOURNAL_HEADERS.iter().for_each(|at| f.fail_reads(f.journal(0).plus(*at)));
        assert_eq!(mount(&f.env, "b").await.slot(), SlotNo(1));
    });
}

#[test]
fn unmount_frees_the_slot_only_if_every_write_succeeded() {
    let mut n = 0;
    while on_new_volume(async |f| {
        let a = mount(&f.env, "a").await;
        let (_, (id, is_injected, done)) = join(a.serve(), async {
            let id = synced_file(&a, b"f").await;
            put(&a, id, 0, &pattern(4 * BLOCK, 2)).await;
            (id, f.inject(n, Fault::Stray), a.unmount().await)
        })
        .await;
        let is_free = f.slot(0).state == HeartbeatState::Free;
        assert_eq!([done.is_ok(), is_free], [!is_injected.get(); 2], "write {n}");
        assert!(a.is_lease_expired(), "the gate is closed");
        let b = f.restart().await;
        let found = served(&[&b], bytes(&b, id)).await;
        assert!(found == pattern(4 * BLOCK, 2) || (!is_free && found.len() == 2 * BLOCK));
        is_injected.get()
    }) {
        n += 1;
    }
    assert!(n > 5, "only {n} writes");
}

#[test]
fn unmount_refuses_new_operations_and_includes_those_in_flight() {
    on_new_volume(async |f| {
        let a = mount(&f.env, "a").await;
        let (_, id) = join(a.serve(), async {
            let id = synced_file(&a, b"f").await;
            f.lun.once(Fault::Delayed(Duration::from_millis(300)), |r| r.op == Op::Write);
            let data = pattern(2 * BLOCK, 2);
            let ((), (done, late)) = join(put(&a, id, 0, &data), join(a.unmount(), a.sync())).await;
            assert_eq!((done.is_ok(), late.map_err(|e| e.kind)), (true, Err(Kind::Stopped)));
            id
        })
        .await;
        let b = f.restart().await;
        assert!(served(&[&b], bytes(&b, id)).await == pattern(2 * BLOCK, 2));
    });
}

/// A free slot asserts that no write of its host can still land.
#[test]
fn unmount_waits_for_a_replay_in_flight() {
    on_new_volume(async |f| {
        let a = mount(&f.env, "a").await;
        served(&[&a], synced_file(&a, b"f")).await;
        let b = f.restart().await;
        f.lun.once(Fault::Hold, |r| r.writes(kind::INODE));
        join(b.serve(), f.unmount_during_held_request(&b)).await;
        assert_eq!(b.counters().takeovers, 1);
    });
}

#[test]
fn unmount_waits_for_a_lock_release_in_flight() {
    on_new_volume(async |f| {
        let (a, b) = (mount(&f.env, "a").await, mount(&f.env, "b").await);
        join(
            a.serve(),
            served(&[&b], async {
                let id = synced_file(&a, b"f").await;
                f.lun.once(Fault::Hold, move |r| r.op != Op::Read && r.at == id.addr.offset());
                join(bytes(&b, id), f.unmount_during_held_request(&a)).await;
            }),
        )
        .await;
    });
}

#[test]
fn a_self_fence_ends_an_unmount_that_waits_for_a_hung_operation() {
    on_new_volume(async |f| {
        let a = mount(&f.env, "a").await;
        join(a.serve(), async {
            let id = synced_file(&a, b"f").await;
            f.lun.set_rule(|r| {
                Some(if r.op == Op::CompareAndWrite { Fault::Stray } else { Fault::Hang })
            });
            let read = Box::pin(a.data.read(id, 0, BLOCK));
            assert!(matches!(select(read, a.unmount()).await, Either::Right((Err(_), _))));
        })
        .await;
    });
}

/// R7: a skipped image is lost for good.
#[test]
fn replay_skips_no_image_because_of_a_foreign_block_or_a_failed_read() {
    for case in 0..6 {
        on_new_volume(async |f| {
            let a = mount(&f.env, "a").await;
            let id = served(&[&a], synced_file(&a, b"f")).await;
            let b = f.restart().await;
            let (root, home) = (a.root().addr.plus(1), id.addr.plus(1));
            let newer = Inode::decode(&f.lun.get(root.offset(), BLOCK), f.sb.volume, root);
            let mut newer = newer.expect("inode");
            newer.version.birth = id.birth + 1;
            match case {
                0 => f.lun.put(home.offset(), &newer.encode(f.sb.volume, root)[..]),
                1 => {
                    newer.owner = id.addr;
                    f.lun.put(home.offset(), &newer.encode(VolumeId([9; 16]), home)[..]);
                }
                2 => f.break_reads(id.addr, 0..2, Fault::ZeroSector(id.addr.offset())),
                3 => f.put_deleted_lock(home, id.birth + 1),
                4 => f.break_reads(id.addr, 0..5, Fault::Fail),
                _ => {
                    f.fail_reads(home);
                    f.break_reads(id.addr, 1..6, Fault::Fail);
                }
            }
            served(&[&b], async {
                wait_for_takeovers(&f.env, &b, 1).await;
                assert!(bytes(&b, id).await == pattern(2 * BLOCK, 1), "case {case}");
            })
            .await;
            assert_eq!(b.counters().claims_handed_back, u64::from(case > 3), "case {case}");
        });
    }
}

/// R7.
#[test]
fn replay_writes_neither_refused_nor_checkpointed_images() {
    on_new_volume(async |f| {
        let a = mount(&f.env, "a").await;
        f.lun.once(Fault::Hold, |r| r.writes(kind::JOURNAL_HEADER));
        served(&[&a], join(synced_file(&a, b"f"), f.lun.wait_held::<1>())).await;
        let root = f.lock(a.root().addr);
        f.put_lock(a.root().addr, &Lock { generation: root.generation.next(), ..root });
        let b = f.restart().await;
        f.lun.set_rule(|r| (r.op == Op::Write).then_some(Fault::Fail));
        served(&[&b], wait_for_takeovers(&f.env, &b, 1)).await;
        let counters = b.counters();
        assert_eq!(counters.images_refused, 1);
        assert_eq!(counters.images_in_place, a.counters().images_logged - 1);
    });
}
