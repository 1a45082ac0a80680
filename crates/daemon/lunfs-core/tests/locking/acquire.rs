//! Acquiring locks, and waiting for their holders.

use super::*;
use lunfs_core::lock::{acquired, deleted, lvb_matches};
use lunfs_format::{Content, FileKind, LockMode, Lvb, Version, VolumeId};

#[test]
fn an_unusable_lock_fails_reads_and_writes_and_is_not_changed() {
    with_pair(async |p| {
        let (addr, volume) = (p.id.addr, p.a.superblock().volume);
        p.request_release(&[addr]).await;
        let free = p.lock(addr);
        let encode = |lock: Lock| lock.encode(volume, addr).to_vec();
        let generation = Version { birth: p.id.birth + 1, ..free.generation };
        let mut flipped = encode(free);
        flipped[100] ^= 1;
        let inode = p.lun.get(addr.plus(1).offset(), BLOCK);
        let moved = lunfs_format::Inode::decode(&inode, volume, addr.plus(1)).expect("an inode");
        for (case, sector, kind) in [
            ("unknown mode", encode(Lock { mode: LockMode::Shared, ..free }), Kind::Unsupported),
            ("deleted", encode(deleted(&free, 1)), Kind::Stale),
            ("later file", encode(Lock { generation, ..free }), Kind::Stale),
            ("other object", encode(Lock { object: LockObject::Group, ..free }), Kind::Stale),
            ("guest data", pattern(SECTOR, 3), Kind::Stale),
            ("guest's volume", free.encode(VolumeId([9; 16]), addr).to_vec(), Kind::Stale),
            ("bad checksum", flipped, Kind::Corrupt),
            ("misdirected lock", free.encode(volume, addr.plus(2)).to_vec(), Kind::Corrupt),
            ("misdirected inode", inode, Kind::Corrupt),
            ("reused for an inode", moved.encode(volume, addr).to_vec(), Kind::Stale),
        ] {
            p.lun.put(addr.offset(), &sector);
            assert_eq!(p.b.data.read(p.id, 0, 1).await.expect_err(case).kind, kind, "{case}");
            let written = p.b.data.write(p.id, 0, vec![1]).await;
            assert_eq!(written.expect_err(case).kind, kind, "{case}");
            assert_eq!(p.lun.get(addr.offset(), sector.len()), sector, "{case}");
        }
    });
}

#[test]
fn acquiring_a_deleted_inode_marks_its_lock_deleted() {
    with_pair(async |p| {
        let id = p.a.dirs.create(p.a.root(), b"empty", file()).await.expect("create").id;
        p.request_release(&[id.addr]).await;
        damage(&p.lun, &p.a, id, |inode| {
            (inode.kind, inode.nlink, inode.content) = (FileKind::Deleted, 0, Content::Empty);
        });
        assert_eq!(p.b.dirs.readlink(id).await.expect_err("deleted").kind, Kind::Stale);
        assert_eq!(p.b.data.write(id, 0, vec![1]).await.expect_err("deleted").kind, Kind::Stale);
        assert_eq!(p.lock(id.addr).mode, LockMode::Deleted);
        assert!(!holds(&p.b, id.addr));
    });
}

#[test]
fn the_loser_of_a_race_for_a_lock_sees_the_winners_write() {
    with_pair(async |p| {
        p.request_release(&[p.id.addr]).await;
        p.path_b.once(Fault::Hold, at(Op::CompareAndWrite, p.id.addr));
        let winner = async {
            let [swap] = p.lun.wait_held().await;
            p.a.data.append(p.id, b"a".to_vec()).await.expect("append");
            p.lun.release(&swap);
        };
        join(p.b.data.append(p.id, b"b".to_vec()), winner).await.0.expect("append");
        assert_eq!(bytes(&p.a, p.id).await[LEN..], *b"ab");
    });
}

/// A read of two blocks is not atomic. The value block of a stale lock even matches the old inode.
#[test]
fn an_outdated_inode_that_was_read_with_its_lock_is_read_again() {
    for request in [Some(Release), Some(Transfer), None] {
        with_pair(async |p| {
            let inode = p.id.addr.plus(1).offset();
            p.request_release(&[p.id.addr]).await;
            let old = p.lun.get(inode, BLOCK);
            p.a.data.append(p.id, b"a".to_vec()).await.expect("append");
            if let Some(request) = request {
                p.send(p.bell(request, &[p.id.addr])).await;
            } else {
                p.a.unmount().await.expect("unmount");
                p.sleep(2000).await;
            }
            let current = p.lun.get(inode, BLOCK);
            p.lun.put(inode, &old);
            p.path_b.once(Fault::HoldCompletion, at(Op::Read, p.id.addr));
            let restore = async {
                let [read] = p.lun.wait_held().await;
                p.lun.put(inode, &current);
                p.lun.release(&read);
            };
            join(p.b.data.append(p.id, b"b".to_vec()), restore).await.0.expect("append");
            assert_eq!(bytes(&p.b, p.id).await[LEN..], *b"ab");
        });
    }
}

#[test]
fn a_free_lock_costs_one_read_and_one_write_and_a_held_lock_nothing() {
    with_pair(async |p| {
        let addr = p.id.addr;
        p.request_release(&[addr]).await;
        let blocks = addr.offset()..addr.plus(2).offset();
        let requests = intercept(&p.path_b, None, move |request| blocks.contains(&request.at));
        for _ in 0..2 {
            p.b.data.read_for_cache(p.id, 0, 1).await.expect("read");
        }
        let ops: Vec<Op> = requests.take().iter().map(|request| request.op).collect();
        assert_eq!(ops, [Op::Read, Op::CompareAndWrite]);
    });
}

#[test]
fn a_lock_write_that_may_land_late_self_fences_only_the_holder() {
    with_pair(async |p| {
        p.request_release(&[p.id.addr]).await;
        p.path_a.once(Fault::Stray, at(Op::CompareAndWrite, p.id.addr));
        assert_eq!(p.a.data.write(p.id, 0, vec![1]).await.expect_err("stray").kind, Kind::Io);
        assert!(!holds(&p.a, p.id.addr));
        put(&p.a, p.id, 0, b"a").await;
        p.path_a.once(Fault::Stray, at(Op::CompareAndWrite, p.id.addr));
        p.request_release(&[p.id.addr]).await;
        assert!(fence_reason(p.a.stopped().expect("self-fenced")).contains("may still land"));
    });
}

#[test]
fn a_waiter_backs_off_and_rings_every_400_ms_while_direct_io_holds_the_lock() {
    for is_writer in [false, true] {
        with_pair(async |p| {
            let io = p.direct_read(p.id).await;
            let polls = intercept(&p.path_b, None, at(Op::Read, p.id.addr));
            let rings = p.b.counters().rings;
            let mut waiter = pin!(async {
                if is_writer {
                    put(&p.b, p.id, 0, b"b").await;
                } else {
                    p.b.files.getattr(p.id).await.expect("getattr");
                }
            });
            p.assert_blocked(1400, &mut waiter).await;
            assert_eq!(p.b.counters().rings - rings, 4);
            let polls = polls.take().len();
            assert!((90..150).contains(&polls), "{polls} polls, expected one in about 15 ms");
            drop(io);
            within(&p.env, 100, waiter).await;
            assert!(holds(&p.b, p.id.addr), "a reader acquires the lock after two requests");
        });
    }
}

#[test]
fn a_waiter_rings_as_soon_as_a_doorbell_entry_is_available() {
    for is_writer in [false, true] {
        with_pair(async |p| {
            let geometry = p.a.superblock().geometry();
            let doorbell = geometry.doorbell_offset(p.a.slot(), 0);
            let entries = p.lun.get(doorbell, geometry.slot_len() - SECTOR);
            p.lun.put(doorbell, &vec![0; entries.len()]);
            let (_io, rings) = (p.direct_read(p.id).await, p.b.counters().rings);
            let data = &p.b.data;
            let mut waiter =
                if is_writer { data.read_for_cache(p.id, 0, 1) } else { data.read(p.id, 0, 1) };
            p.assert_blocked(50, &mut waiter).await;
            p.lun.put(doorbell, &entries);
            p.assert_blocked(100, &mut waiter).await;
            assert_eq!(p.b.counters().rings - rings, 1);
        });
    }
}

#[test]
fn a_file_lock_of_a_live_host_is_awaited_without_a_timeout() {
    with_pair(async |p| {
        let io = p.direct_read(p.id).await;
        // Slow polls keep the test cheap.
        let slow = Fault::Slow(Duration::from_secs(8));
        intercept(&p.path_b, Some(slow), at(Op::Read, p.id.addr));
        let mut write = p.b.data.write(p.id, 0, vec![1]);
        p.assert_blocked(25_000, &mut write).await;
        p.path_b.clear_rules();
        drop(io);
        write.await.expect("write");
    });
}

#[test]
fn an_operation_on_two_locks_does_not_hold_one_while_it_waits_for_the_other() {
    with_pair(async |p| {
        let (root, io) = (p.a.root(), p.direct_read(p.id).await);
        let mut link = p.b.dirs.link(p.id, root, b"link");
        p.assert_blocked(500, &mut link).await;
        assert!(holds(&p.b, root.addr));
        let create = async {
            within(&p.env, 500, synced_file(&p.a, b"other")).await;
            drop(io);
        };
        join(link, create).await.0.expect("link");
        for name in ["link", "other"] {
            p.a.dirs.lookup(root, name.as_bytes()).await.expect("lookup");
        }
    });
}

#[test]
fn an_operation_that_keeps_losing_one_of_two_locks_finally_holds_the_first() {
    with_pair(async |p| {
        let (root, id, volume, b) = (p.a.root(), p.id, p.a.superblock().volume, p.b.me());
        intercept(&p.path_b, Some(Fault::HoldCompletion), move |request| {
            let lock = |id: &FileId| Lock::decode(&request.data, volume, id.addr).ok();
            [root, id].iter().filter_map(lock).any(|lock| lock.holder == Some(b))
        });
        let take = |id| p.a.files.setattr(id, lunfs_core::SetAttr::default());
        let rival = async {
            for other in [id, root].into_iter().cycle().take(9) {
                let [swap] = p.lun.wait_held().await;
                take(other).await.expect("setattr");
                p.lun.release(&swap);
            }
            let ([swap], mut last) = (p.lun.wait_held().await, take(root));
            p.assert_blocked(300, &mut last).await;
            p.lun.release(&swap);
            assert_eq!(last.await.expect("setattr").size, 2, "the link came first");
        };
        within(&p.env, 5000, join(p.b.dirs.link(id, root, b"link"), rival)).await.0.expect("link");
    });
}

#[test]
fn a_waiter_rings_again_at_once_if_the_holder_reacquired_the_lock() {
    with_pair(async |p| {
        let (_io, rings) = (p.direct_read(p.id).await, p.b.counters().rings);
        let mut read = p.b.files.getattr(p.id);
        for round in 1..=4 {
            p.assert_blocked(50, &mut read).await;
            assert_eq!(p.b.counters().rings - rings, round);
            p.put_lock(p.id.addr, acquired(&p.lock(p.id.addr), p.a.me(), round));
        }
    });
}

#[test]
fn a_group_that_another_host_acquires_first_is_not_used() {
    with_pair(async |p| {
        let geometry = p.a.superblock().geometry();
        let groups = geometry.group_start(0).offset();
        let id = synced_file(&p.b, b"large").await;
        p.path_b.once(Fault::Hold, move |r| r.op == Op::CompareAndWrite && r.at >= groups);
        let rival = async {
            let [swap] = p.lun.wait_held().await;
            let group = BlockNo(swap.at / 4096);
            p.put_lock(group, acquired(&p.lock(group), p.a.me(), 1));
            p.lun.release(&swap);
            group
        };
        let mode = lunfs_core::Fallocate::Allocate { keep_size: false };
        let (allocated, group) = join(p.b.data.fallocate(id, 0, 8 << 20, mode), rival).await;
        allocated.expect("fallocate");
        assert!(p.lock(group).object == LockObject::Group && !holds(&p.b, group));
    });
}

#[test]
fn a_value_block_matches_only_with_both_version_and_checksum() {
    with_pair(async |p| {
        p.request_release(&[p.id.addr]).await;
        let (lock, inode) = (p.lock(p.id.addr), p.lun.get(p.id.addr.plus(1).offset(), BLOCK));
        let later = Lvb { version: lock.lvb.version.next(), ..lock.lvb };
        let other = Lvb { checksum: !lock.lvb.checksum, ..lock.lvb };
        assert_eq!([lock.lvb, later, other].map(|l| lvb_matches(&l, &inode)), [true, false, false]);
        p.put_lock(p.id.addr, Lock { lvb: other, ..lock });
        p.b.files.getattr(p.id).await.expect("getattr");
        assert!(holds(&p.b, p.id.addr), "the unlocked read was not trusted");
    });
}
