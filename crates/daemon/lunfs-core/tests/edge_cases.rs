//! Edge cases: extreme sizes, partial failures, damaged blocks, unmount under contention.

use crate::support::*;
use futures_util::future::join;
use lunfs_core::env::Instant;
use lunfs_core::liveness::Observation;
use lunfs_core::{Fallocate, Kind, RenameMode, SetAttr, StopReason, Volume, XattrMode};
use lunfs_format::{
    BLOCK, BlockNo, Content, Group, Heartbeat, Holder, Incarnation, Inode, JOURNAL_ORPHANS, Lock,
    LockMode, LockObject, Lvb, SlotNo, Timing, Tree, Version, VolumeId,
};

/// Punching terabytes of holes visited every possible extent without yielding, and the lease
/// expired.
#[test]
fn punching_a_huge_sparse_file_is_fast() {
    on_volume(256 << 20, async |env, _| {
        let a = mount(env, "a").await;
        served(&[&a], async {
            let id = a.dirs.create(a.root(), b"sparse", file()).await.expect("create").id;
            let size = 1 << 46;
            let set = SetAttr { size: Some(size), ..SetAttr::default() };
            a.files.setattr(id, set).await.expect("setattr");
            a.data.write(id, 1 << 40, pattern(300_000, 1)).await.expect("write");
            a.data.write(id, 1 << 44, pattern(300_000, 2)).await.expect("write");
            a.data.fallocate(id, 5000, 1 << 44, Fallocate::PunchHole).await.expect("fallocate");
            assert_eq!(a.data.read(id, 1 << 40, 300_000).await.expect("read"), vec![0; 300_000]);
            let rest = a.data.read(id, 1 << 44, 300_000).await.expect("read");
            assert_eq!(rest[..5000], vec![0; 5000]);
            assert_eq!(rest[5000..], pattern(300_000, 2)[5000..]);
            a.data.fallocate(id, 0, size, Fallocate::PunchHole).await.expect("fallocate");
            assert_eq!(a.data.read(id, 1 << 44, 300_000).await.expect("read"), vec![0; 300_000]);
            a.sync().await.expect("sync");
            assert_eq!(a.files.getattr(id).await.expect("getattr").blocks, 0);
        })
        .await;
    });
}

/// Zeroing a range deallocated it, so a guest that wrote zeroes to a preallocated disk later ran
/// out of space.
#[test]
fn zeroing_keeps_preallocated_space() {
    on_volume(256 << 20, async |env, _| {
        let a = mount(env, "a").await;
        served(&[&a], async {
            let id = a.dirs.create(a.root(), b"thick", file()).await.expect("create").id;
            let whole = Fallocate::Allocate { keep_size: false };
            a.data.fallocate(id, 0, 4 << 20, whole).await.expect("fallocate");
            a.data.write(id, 1 << 20, pattern(1 << 20, 1)).await.expect("write");
            a.sync().await.expect("sync");
            let before = a.files.getattr(id).await.expect("getattr").blocks;
            let zero = Fallocate::ZeroRange { keep_size: true };
            a.data.fallocate(id, 5000, 3 << 20, zero).await.expect("fallocate");
            a.sync().await.expect("sync");
            assert_eq!(a.files.getattr(id).await.expect("getattr").blocks, before);
            assert_eq!(a.data.read(id, 1 << 20, 1 << 20).await.expect("read"), vec![0; 1 << 20]);
        })
        .await;
    });
}

/// A long write entered the map before the size grew, and the host died in between. Extending the
/// file then exposed that data instead of zeroes.
#[test]
fn a_crash_leaves_no_data_beyond_the_end_of_a_file() {
    on_volume(512 << 20, async |env, _| {
        let a = mount(env, "a").await;
        let b = mount(env, "b").await;
        served(&[&b], async {
            let id = served(&[&a], async {
                let id = a.dirs.create(a.root(), b"f", file()).await.expect("create").id;
                a.data.fsync(id).await.expect("fsync");
                a.data.write(id, 0, pattern(11 << 20, 1)).await.expect("write");
                sleep(env, 200).await;
                id
            })
            .await;
            env.fence.release_liveness_lock(a.slot());
            let size = b.files.getattr(id).await.expect("getattr").size;
            let set = SetAttr { size: Some(11 << 20), ..SetAttr::default() };
            b.files.setattr(id, set).await.expect("setattr");
            let found = b.data.read(id, size, 11 << 20).await.expect("read");
            assert!(found.iter().all(|byte| *byte == 0), "size was {size}");
        })
        .await;
    });
}

/// An unmounting host ignored its doorbell while it drained its operations. They waited for another
/// host, which waited for one of its locks.
#[test]
fn an_unmounting_host_keeps_releasing_locks() {
    for round in 0..4 {
        on_volume(256 << 20, async |env, _| {
            let a = mount(env, "a").await;
            let scenario = async {
                let b = mount(env, "b").await;
                let dir = served(&[&b], async {
                    let dir =
                        b.dirs.create(b.root(), b"dir", directory()).await.expect("create").id;
                    b.dirs.create(dir, b"f", file()).await.expect("create");
                    b.sync().await.expect("sync");
                    dir
                })
                .await;
                env.fence.release_liveness_lock(b.slot());
                drop(b);
                // `a` recovers `b` and keeps the lock of its orphan list.
                sleep(env, 8000 + round * 50).await;
                assert_eq!(a.counters().takeovers, 1);
                let b = mount(env, "b").await;
                served(&[&b], async {
                    // Holds the directory and waits for the orphan list.
                    let other = b.dirs.unlink(dir, b"f");
                    let mine = async {
                        sleep(env, 20).await;
                        a.dirs.create(dir, b"g", file()).await
                    };
                    let leave = async {
                        sleep(env, 40).await;
                        a.unmount().await
                    };
                    let all = join(other, join(mine, leave));
                    let (other, (_, left)) = within(env, 60_000, all).await;
                    other.expect("unlinks");
                    left.expect("leaves");
                })
                .await;
            };
            assert_eq!(join(a.serve(), scenario).await.0, StopReason::Unmounted);
        });
    }
}

/// The first host to find a damaged inode kept its lock, and all others hung instead of failing.
#[test]
fn a_damaged_file_is_an_error_on_every_host() {
    on_volume(256 << 20, async |env, lun| {
        let (_, id) = create_and_unmount(env).await;
        lun.put(id.addr.plus(1).offset() + 512, &[0xAB; 512]);
        let a = mount(env, "a").await;
        let b = mount(env, "b").await;
        served(&[&a, &b], async {
            for v in [&a, &b, &a] {
                let result = within(env, 60_000, v.files.getattr(id)).await;
                assert_eq!(result.expect_err("damaged").kind, Kind::Corrupt);
                let set = SetAttr { mode: Some(0), ..SetAttr::default() };
                let result = within(env, 60_000, v.files.setattr(id, set)).await;
                assert_eq!(result.expect_err("damaged").kind, Kind::Corrupt);
            }
        })
        .await;
    });
}

/// A map entry that pointed outside the data area, or at free blocks, crashed every daemon that
/// used it.
#[test]
fn a_map_with_an_invalid_address_is_an_error() {
    for block in [5, 1 << 39, 2, 3] {
        on_volume(256 << 20, async |env, lun| {
            let a = mount(env, "a").await;
            let id = then_unmount(&a, async {
                let id = a.dirs.create(a.root(), b"f", file()).await.expect("create").id;
                a.data.write(id, 0, pattern(300_000, 1)).await.expect("write");
                id
            })
            .await;
            env.fence.release_liveness_lock(a.slot());
            damage(lun, &a, id, |inode| {
                let Content::Tree(Tree::Inline(node)) = &mut inode.content else { panic!("a map") };
                let mut entry =
                    lunfs_format::MapEntry::decode(&node.entries[1].1).expect("an entry");
                // Cases: outside all groups, across the end of its group, free blocks.
                let at = entry.runs[0].start;
                let geometry = a.superblock().geometry();
                let group = geometry.group_of(at).expect("group_of");
                let end = geometry.group_start(group + 1);
                let block = match block {
                    2 => BlockNo(end.0 - 9),
                    3 => BlockNo(end.0 - 64),
                    outside => BlockNo(outside),
                };
                entry.runs[0].start = block;
                node.entries[1].1 = entry.encode()[..].into();
            });
            let a = mount(env, "a").await;
            served(&[&a], async {
                let set = SetAttr { size: Some(10), ..SetAttr::default() };
                let cut = a.files.setattr(id, set).await;
                // A double free is detected only once this host holds the group.
                let found = cut.map_or_else(|e| e.kind == Kind::Corrupt, |_| block == 3);
                assert!(found, "{block}");
                let id = a.dirs.create(a.root(), b"g", file()).await.expect("create").id;
                a.dirs.unlink(a.root(), b"f").await.expect("unlink");
                sleep(env, 20_000).await;
                a.data.write(id, 0, pattern(300_000, 1)).await.expect("write");
                a.data.fsync(id).await.expect("fsync");
            })
            .await;
        });
    }
}

/// The rename retried the lookup of its target for ever.
#[test]
fn a_rename_over_a_dangling_name_fails() {
    on_volume(256 << 20, async |env, lun| {
        let a = mount(env, "a").await;
        let id = then_unmount(&a, async {
            let id = a.dirs.create(a.root(), b"gone", file()).await.expect("create").id;
            a.dirs.create(a.root(), b"f", file()).await.expect("create");
            id
        })
        .await;
        env.fence.release_liveness_lock(a.slot());
        lun.put(id.addr.offset(), &[0; 512]);
        let a = mount(env, "a").await;
        served(&[&a], async {
            let root = a.root();
            let over = a.dirs.rename(root, b"f", root, b"gone", RenameMode::Replace);
            let result = within(env, 60_000, over).await;
            assert_eq!(result.expect_err("damaged").kind, Kind::Corrupt);
        })
        .await;
    });
}

/// A file that was deleted but open at unmount stayed allocated until a host joined in the same
/// slot.
#[test]
fn orphans_of_an_unmounted_host_are_freed() {
    on_volume(256 << 20, async |env, _| {
        let a = mount(env, "a").await;
        let b = mount(env, "b").await;
        served(&[&a], async {
            let before = then_unmount(&b, async {
                b.dirs.create(b.root(), b"other", file()).await.expect("create");
                let before = a.store.space().await.expect("space").free;
                let id = b.dirs.create(b.root(), b"f", file()).await.expect("create").id;
                b.files.open(id, Access::Write).await.expect("open");
                b.data.write(id, 0, pattern(40 << 20, 1)).await.expect("write");
                b.sync().await.expect("sync");
                b.dirs.unlink(b.root(), b"f").await.expect("unlink");
                before
            })
            .await;
            env.fence.release_liveness_lock(b.slot());
            sleep(env, 200_000).await;
            a.store.space().await.expect("space");
            let after = a.store.space().await.expect("space").free;
            assert!(after + 100 > before, "{before} before, {after} after");
        })
        .await;
    });
}

/// All extended attributes were freed in one transaction of unbounded size.
#[test]
fn a_file_with_many_attributes_can_be_deleted() {
    on_volume(512 << 20, async |env, _| {
        let a = mount(env, "a").await;
        served(&[&a], async {
            a.dirs.create(a.root(), b"first", file()).await.expect("create");
            a.sync().await.expect("sync");
            let before = a.store.space().await.expect("space").free;
            let id = a.dirs.create(a.root(), b"f", file()).await.expect("create").id;
            for i in 0..200 {
                let name = format!("user.{i:0200}");
                let value = pattern(64 << 10, i as u8);
                a.files
                    .set_xattr(id, name.as_bytes(), &value, XattrMode::Any)
                    .await
                    .expect("set_xattr");
            }
            a.dirs.unlink(a.root(), b"f").await.expect("unlink");
            sleep(env, 30_000).await;
            assert_eq!(a.store.space().await.expect("space").free, before);
        })
        .await;
    });
}

/// The only host of a full volume died. Its slot was in use and there was no empty group for a new
/// journal, so the volume could never be mounted again.
#[test]
fn a_full_volume_whose_hosts_died_can_be_mounted() {
    on_volume(256 << 20, async |env, _| {
        let a = mount(env, "a").await;
        let last = served(&[&a], async {
            for i in 0.. {
                let name = format!("f{i}");
                let id = match a.dirs.create(a.root(), name.as_bytes(), file()).await {
                    Ok(made) => made.id,
                    Err(_) => return i - 1,
                };
                if a.data.write(id, 0, pattern(8 << 20, i as u8)).await.is_err() {
                    return i - 1;
                }
                a.data.fsync(id).await.expect("fsync");
            }
            unreachable!("a volume has an end")
        })
        .await;
        env.fence.release_liveness_lock(a.slot());
        let b = mount(env, "b").await;
        assert_eq!(b.slot(), a.slot(), "there is one journal");
        then_unmount(&b, async {
            let name = format!("f{last}");
            let id =
                b.dirs.lookup(b.root(), name.as_bytes()).await.expect("synced data survives").id;
            let data = b.data.read(id, 0, 8 << 20).await.expect("read");
            assert!(data == pattern(8 << 20, last as u8), "the bytes of {name}");
            b.dirs.unlink(b.root(), name.as_bytes()).await.expect("unlink");
        })
        .await;
        check_clean(env).await;
    });
}

/// Fills the volume with files of this size and returns their number.
async fn exhaust_space(a: &Volume, size: usize) -> u32 {
    for i in 0.. {
        let name = format!("f{i} of {size}");
        let Ok(made) = a.dirs.create(a.root(), name.as_bytes(), file()).await else { return i };
        if a.data.write(made.id, 0, pattern(size, i as u8)).await.is_err() {
            return i;
        }
    }
    unreachable!("a volume has an end")
}

/// After a crash on a full volume, a write that followed a deletion failed with ENOSPC while the
/// deleted blocks were still being freed.
#[test]
fn space_of_just_deleted_files_is_available() {
    on_volume(256 << 20, async |env, _| {
        let size = 16 << 20;
        let a = mount(env, "a").await;
        let files = served(&[&a], async {
            let files = exhaust_space(&a, size).await;
            a.sync().await.expect("sync");
            files
        })
        .await;
        env.fence.release_liveness_lock(a.slot());
        let a = mount(env, "a").await;
        served(&[&a], async {
            for i in 0..files {
                let name = format!("f{i} of {size}");
                a.dirs.unlink(a.root(), name.as_bytes()).await.expect("unlink");
            }
            let id = a.dirs.create(a.root(), b"new", file()).await.expect("create").id;
            for i in 0..100u64 {
                a.data.write(id, i << 20, pattern(1 << 20, 7)).await.expect("there is space");
            }
            a.data.fsync(id).await.expect("fsync");
        })
        .await;
    });
}

/// `df` reported space as available that only metadata may use.
#[test]
fn the_metadata_reserve_is_free_but_not_available() {
    on_volume(256 << 20, async |env, _| {
        let a = mount(env, "a").await;
        served(&[&a], async {
            exhaust_space(&a, 1 << 20).await;
            exhaust_space(&a, 4096).await;
            a.sync().await.expect("sync");
            let space = a.store.space().await.expect("space");
            let groups = a.superblock().group_count;
            assert!(space.available <= 4 * groups, "{space:?}");
            assert!(space.free >= 32 * groups, "{space:?}");
        })
        .await;
    });
}

/// A lock with a flipped bit was treated as deleted. Its file appeared to be gone; for a dead
/// host's orphan list, the orphans leaked.
#[test]
fn a_damaged_lock_is_not_a_deleted_file() {
    on_volume(256 << 20, async |env, lun| {
        let a = mount(env, "a").await;
        let id = served(&[&a], async {
            let id = a.dirs.create(a.root(), b"f", file()).await.expect("create").id;
            a.data.fsync(id).await.expect("fsync");
            id
        })
        .await;
        env.fence.release_liveness_lock(a.slot());
        let mut lock = lun.get(id.addr.offset(), 512);
        lock[100] ^= 4;
        lun.put(id.addr.offset(), &lock);
        let b = mount(env, "b").await;
        served(&[&b], async {
            for error in
                [b.files.getattr(id).await.err(), b.data.write(id, 0, vec![1; 10]).await.err()]
            {
                let error = error.expect("damaged lock");
                assert_eq!(error.kind, Kind::Corrupt, "{error}");
                assert!(error.to_string().contains(&format!("block {}", id.addr)), "{error}");
            }
            lock[100] ^= 4;
            lun.put(id.addr.offset(), &lock);
            b.files.getattr(id).await.expect("it was there all the time");
        })
        .await;
    });
}

fn lock_at(lun: &MemoryLun, volume: VolumeId, at: BlockNo) -> Lock {
    Lock::decode(&lun.get(at.offset(), 512), volume, at).expect("a lock")
}

/// A group that had held files became a journal. The orphan list took its birth from the slot's
/// incarnation, which was lower than that of a deleted file at the same address. Generations
/// repeated there, and a stale handle could have matched.
#[test]
fn an_orphan_list_is_born_after_earlier_objects_at_its_address() {
    on_volume(256 << 20, async |env, lun| {
        let a = mount(env, "a").await;
        served(&[&a], async {
            let sb = a.superblock();
            let geometry = sb.geometry();
            // The next host takes the last empty group, the one before our journal.
            let group = geometry.group_start(sb.group_count - 2);
            let at = group.plus(1);
            let header = lun.get(at.offset(), BLOCK);
            let mut header = Group::decode(&header, sb.volume, at).expect("a header");
            header.version.count = 40;
            let bytes = header.encode(sb.volume, at);
            lun.put(at.offset(), &bytes[..]);
            let mut lock = lock_at(lun, sb.volume, group);
            lock.lvb = Lvb {
                version: header.version,
                checksum: lunfs_format::stored_checksum(&bytes[..]),
            };
            lun.put(group.offset(), &lock.encode(sb.volume, group)[..]);
            let b = mount(env, "b").await;
            let lock = lock_at(lun, sb.volume, group.plus(JOURNAL_ORPHANS));
            assert_eq!(lock.holder, Some(b.me()));
            assert!(lock.generation.birth > 40, "{}", lock.generation);
        })
        .await;
    });
}

/// An uncommitted create had left a lock at the orphan list's address, with the same birth, in
/// front of a deleted inode. The host treated its own orphan list as deleted, and the slot became
/// unusable.
#[test]
fn an_orphan_list_replaces_an_uncommitted_create() {
    // Second case: a host with that bug has already marked the lock deleted.
    for mode in [LockMode::Exclusive, LockMode::Deleted] {
        join_over_uncommitted_create(mode);
    }
}

fn join_over_uncommitted_create(mode: LockMode) {
    on_volume(256 << 20, async |env, lun| {
        let a = mount(env, "a").await;
        let (sb, geometry) = (a.superblock().clone(), a.superblock().geometry());
        // The next host takes the last empty group, the one before our journal.
        let orphans = geometry.group_start(sb.group_count - 2).plus(JOURNAL_ORPHANS);
        let dead_holder = Holder { slot: SlotNo(9), incarnation: Incarnation(0) };
        let root = a.root();
        let inode = lun.get(root.addr.plus(1).offset(), BLOCK);
        let mut inode = Inode::decode(&inode, sb.volume, root.addr.plus(1)).expect("the root");
        (inode.kind, inode.version) =
            (lunfs_format::FileKind::Deleted, Version { birth: 1, count: 7 });
        inode.content = Content::Empty;
        let lock = Lock {
            mode,
            object: LockObject::Inode,
            holder: (mode == LockMode::Exclusive).then_some(dead_holder),
            generation: Version { birth: 2, count: 1 },
            nonce: 77,
            lvb: Lvb::default(),
            giver: None,
            payload: 0,
        };
        lun.put(orphans.offset(), &lock.encode(sb.volume, orphans)[..]);
        let at = orphans.plus(1);
        lun.put(at.offset(), &inode.encode(sb.volume, at)[..]);
        served(&[&a], async {
            let b = mount(env, "b").await;
            let lock = lock_at(lun, sb.volume, orphans);
            assert_eq!(lock.holder, Some(b.me()));
            assert_eq!(lock.generation.birth, 2, "same birth as the leftover lock");
            served(&[&b], async {
                b.dirs.create(root, b"f", file()).await.expect("create");
            })
            .await;
        })
        .await;
    });
}

/// A read that takes more than half a lease may return a stale heartbeat. The fault may be in the
/// observer's own path.
#[test]
fn a_slow_read_does_not_count_as_silence() {
    let at = |ms: u64| Instant(ms * 1_000_000);
    let mut live = Heartbeat::free(SlotNo(3), Incarnation(7), 1);
    live.timing = Timing::FAST;
    let half = live.timing.lease_ms / 2;
    for (took, is_timeout) in [(half, true), (half + 1, false)] {
        let mut seen = Observation::first(live.clone(), at(0));
        seen.observe(&live, at(1000), at(1000 + u64::from(took)), true);
        assert_eq!(!seen.silence().is_zero(), is_timeout);
    }
}

/// A mount silently retried the first free slot for ever.
#[test]
fn mount_fails_when_no_slot_is_writable() {
    on_volume(DEFAULT_SIZE, async |env, lun| {
        lun.set_rule(|request| (request.op == Op::CompareAndWrite).then_some(Fault::Fail));
        let refused = lunfs_testkit::mount(env, "a").await.err().expect("no slot");
        assert_eq!(refused.kind, Kind::Io);
        assert!(refused.to_string().contains("cannot be written"), "{refused}");
        lun.clear_rules();
        check_clean(env).await;
    });
}
