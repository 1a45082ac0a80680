//! Repairs of slots, journals and groups.

use lunfs_check::Repair;
use lunfs_core::env::Env;
use lunfs_core::{Identity, Kind, Volume};
use lunfs_format::{
    BlockNo, DOORBELLS, Group, Heartbeat, HeartbeatState, Holder, Incarnation, Lock, LockObject,
    Lvb, SECTOR, SUPERBLOCK_COPIES, SlotNo, Superblock, kind, peek_header,
};

use crate::support::*;

async fn superblock(env: &Env) -> Superblock {
    let at = SUPERBLOCK_COPIES[1];
    Superblock::decode(&env.lun.read(at.offset(), 4096).await.expect("read"), at).expect("decode")
}

/// Writes and syncs a file; returns its contents.
async fn write_some(v: &Volume) -> Vec<u8> {
    let id = v.dirs.create(v.root(), b"f", file()).await.expect("create").id;
    v.data.write(id, 0, pattern(300_000, 3)).await.expect("write");
    v.data.fsync(id).await.expect("fsync");
    pattern(300_000, 3)
}

async fn read_back(v: &Volume) -> Vec<u8> {
    let id = v.dirs.lookup(v.root(), b"f").await.expect("lookup").id;
    v.data.read(id, 0, 300_000).await.expect("read")
}

/// The journal supplies the incarnation.
#[test]
fn a_dead_hosts_damaged_heartbeat_is_rebuilt_and_its_journal_replayed() {
    on_volume(256 << 20, async |env, lun| {
        let a = mount(env, "a").await;
        let wanted = while_serving(a.serve(), write_some(&a)).await;
        env.fence.release_liveness_lock(a.slot());
        let at = a.superblock().geometry().slot_offset(a.slot());
        lun.put(at, &[7; 512]);
        let done = repaired(env).await;
        let [Repair::Heartbeat { slot, has_died: true, .. }] = done[..] else { panic!("{done:?}") };
        assert_eq!(slot, a.slot());
        assert_replayed(env, &wanted).await;
    });
}

/// Covers a cleanly freed slot and a slot that was never used.
#[test]
fn damaged_slots_doorbells_and_superblocks_are_rebuilt() {
    on_volume(256 << 20, async |env, lun| {
        let a = mount(env, "a").await;
        let wanted = then_unmount(&a, async { write_some(&a).await }).await;
        env.fence.release_liveness_lock(a.slot());
        let geometry = superblock(env).await.geometry();
        lun.put(geometry.slot_offset(a.slot()), &[7; 512]);
        lun.put(geometry.slot_offset(SlotNo(9)), &[7; 512]);
        lun.put(geometry.doorbell_offset(SlotNo(4), DOORBELLS - 1), &[7; 512]);
        lun.put(SUPERBLOCK_COPIES[0].offset(), &[7; 4096]);
        assert_eq!(repaired(env).await.len(), 4);
        assert_eq!(repaired(env).await, []);
        let b = mount(env, "b").await;
        then_unmount(&b, async {
            assert!(read_back(&b).await == wanted, "file contents changed");
        })
        .await;
        check_clean(env).await;
    });
}

/// Edits a group header and keeps its checksum and lock value block valid.
async fn edit_bitmap(env: &Env, lun: &MemoryLun, index: u64, edit: impl Fn(&mut Group)) {
    let sb = superblock(env).await;
    let at = sb.geometry().group_start(index);
    let mut header =
        Group::decode(&lun.get(at.plus(1).offset(), 4096), sb.volume, at.plus(1)).expect("decode");
    edit(&mut header);
    let bytes = header.encode(sb.volume, at.plus(1));
    lun.put(at.plus(1).offset(), &bytes[..]);
    let mut lock = Lock::decode(&lun.get(at.offset(), 512), sb.volume, at).expect("a lock");
    lock.lvb.checksum = lunfs_format::stored_checksum(&bytes[..]);
    lun.put(at.offset(), &lock.encode(sb.volume, at)[..]);
}

/// Used blocks marked free would be allocated twice; free blocks marked used would leak.
#[test]
fn a_wrong_bitmap_is_rebuilt() {
    on_volume(256 << 20, async |env, lun| {
        let a = mount(env, "a").await;
        then_unmount(&a, async {
            write_some(&a).await;
        })
        .await;
        env.fence.release_liveness_lock(a.slot());
        // Mark the root inode free, and the end of an empty group used.
        edit_bitmap(env, lun, 0, |header| header.bitmap.set_run(2, 2, false)).await;
        edit_bitmap(env, lun, 40, |header| header.bitmap.set_run(1000, 24, true)).await;
        let options = lunfs_check::Options { offline: true, progress: None };
        let report = lunfs_check::check(&*env.lun, &options).await.expect("check");
        assert_eq!(report.errors().count(), 2, "{:#?}", report.findings);
        assert_eq!(repaired(env).await.len(), 2);
        check_clean(env).await;
        let b = mount(env, "b").await;
        then_unmount(&b, async {
            assert_eq!(read_back(&b).await.len(), 300_000);
            write_some_more(&b).await;
        })
        .await;
        check_clean(env).await;
    });
}

/// Mounts and checks that the dead host's synced file is replayed.
async fn assert_replayed(env: &Env, wanted: &[u8]) {
    let b = mount(env, "b").await;
    then_unmount(&b, async {
        assert!(read_back(&b).await == wanted, "synced data is lost");
        assert!(b.counters().images_applied > 0);
    })
    .await;
    check_clean(env).await;
}

async fn write_some_more(v: &Volume) {
    let id = v.dirs.create(v.root(), b"g", file()).await.expect("create").id;
    v.data.write(id, 0, pattern(30 << 20, 4)).await.expect("write");
}

#[test]
fn a_mounted_volume_is_not_repaired() {
    on_volume(256 << 20, async |env, lun| {
        let a = mount(env, "a").await;
        let at = a.superblock().geometry().slot_offset(SlotNo(9));
        lun.put(at, &[7; 512]);
        let refused = lunfs_check::repair(env, &Identity::default(), Default::default())
            .await
            .expect_err("a is there");
        assert_eq!(refused.kind, Kind::Busy);
        assert_eq!(lun.get(at, 512), [7; 512]);
        let elsewhere = Identity { boot: [9; 16], ..Identity::default() };
        env.fence.release_liveness_lock(a.slot());
        let refused =
            while_serving(a.serve(), lunfs_check::repair(env, &elsewhere, Default::default()))
                .await;
        let refused = refused.expect_err("alive on another machine");
        assert!(refused.what.contains("unmount it"), "{refused}");
        assert_eq!(lun.get(at, 512), [7; 512]);
    });
}

/// The first block of the group that contains `block`.
fn group_of(v: &Volume, block: BlockNo) -> BlockNo {
    let geometry = v.superblock().geometry();
    geometry.group_start(geometry.group_of(block).expect("group_of"))
}

/// Only its records name the incarnation.
#[test]
fn a_journal_is_replayed_without_its_slot_lock_and_headers() {
    on_volume(256 << 20, async |env, lun| {
        let a = mount(env, "a").await;
        let wanted = while_serving(a.serve(), write_some(&a)).await;
        env.fence.release_liveness_lock(a.slot());
        let headers = crate::support::journal_headers(lun, &a);
        for (at, _) in &headers {
            lun.put(at.offset(), &[7; 4096]);
        }
        let at = a.superblock().geometry().slot_offset(a.slot());
        lun.put(at, &[7; 512]);
        lun.put(group_of(&a, headers[0].0).offset(), &[7; 512]);
        assert_eq!(repaired(env).await.len(), 3);
        assert_replayed(env, &wanted).await;
    });
}

/// A dead host's heartbeat and its journal's lock were both corrupt. Repair freed the slot as if it
/// had no journal, and synced changes were lost.
#[test]
fn a_dead_hosts_journal_is_found_without_its_lock() {
    on_volume(256 << 20, async |env, lun| {
        let a = mount(env, "a").await;
        let wanted = while_serving(a.serve(), write_some(&a)).await;
        env.fence.release_liveness_lock(a.slot());
        let header = crate::support::journal_headers(lun, &a)[0].0;
        lun.put(group_of(&a, header).offset(), &[7; 512]);
        lun.put(a.superblock().geometry().slot_offset(a.slot()), &[7; 512]);
        let done = repaired(env).await;
        let [Repair::Journal { .. }, Repair::Heartbeat { has_died: true, .. }] = done[..] else {
            panic!("{done:?}")
        };
        assert_eq!(repaired(env).await, []);
        assert_replayed(env, &wanted).await;
    });
}

/// The storage lost the last write of a leaf. The older leaf was valid but lacked a name; repair
/// freed that file, and new files overwrote it.
#[test]
fn a_file_lost_from_a_directory_leaf_is_not_freed() {
    lose_a_name(|leaf, _| vec![leaf]);
}

/// The directory's inode is reverted too, so its entry count matches.
#[test]
fn a_file_missing_from_a_consistent_old_directory_is_not_freed() {
    lose_a_name(|leaf, root| vec![leaf, root.plus(1)]);
}

/// Reverts the blocks that `lost` selects, so that the root directory loses a name.
fn lose_a_name(lost: impl Fn(BlockNo, BlockNo) -> Vec<BlockNo>) {
    on_volume(256 << 20, async |env, lun| {
        let a = mount(env, "a").await;
        then_unmount(&a, async {
            for number in 0..300 {
                a.dirs
                    .create(a.root(), format!("{number}").as_bytes(), file())
                    .await
                    .expect("create");
            }
        })
        .await;
        env.fence.release_liveness_lock(a.slot());
        let before = lun.copy();
        let b = mount(env, "b").await;
        let wanted = then_unmount(&b, write_some(&b)).await;
        env.fence.release_liveness_lock(b.slot());
        let lost = lost(node_that_differs(&before, lun), b.superblock().root);
        for at in lost {
            lun.put(at.offset(), &before.get(at.offset(), 4096));
        }
        repaired(env).await;
        check_clean(env).await;
        let c = mount(env, "c").await;
        then_unmount(&c, async {
            assert!(read_back(&c).await == wanted, "file contents changed");
        })
        .await;
    });
}

/// The single tree node that differs between two LUNs.
fn node_that_differs(one: &MemoryLun, other: &MemoryLun) -> BlockNo {
    let node = |lun: &MemoryLun, at: BlockNo| {
        let bytes = lun.get(at.offset(), 4096);
        let header = peek_header(&bytes).ok()?;
        (header.kind == kind::NODE && header.address == at.0).then_some(bytes)
    };
    let is_changed = |at: &BlockNo| {
        let before = node(one, *at);
        before.is_some() && before != node(other, *at)
    };
    let changed: Vec<BlockNo> = (0..256 << 8).map(BlockNo).filter(is_changed).collect();
    let [leaf] = changed[..] else { panic!("{changed:?}") };
    leaf
}

/// The storage lost the last writes of a group header. Repair continued from the old version, so
/// new files got lower births than deleted files at the same address.
#[test]
fn a_rebuilt_group_header_gets_a_higher_version() {
    on_volume(256 << 20, async |env, lun| {
        let a = mount(env, "a").await;
        let first = then_unmount(&a, async {
            a.dirs.create(a.root(), b"first", file()).await.expect("create").id
        })
        .await;
        env.fence.release_liveness_lock(a.slot());
        let group = group_of(&a, first.addr);
        let header = group.plus(1).offset();
        let past = lun.get(header, 4096);
        let b = mount(env, "b").await;
        let deleted = then_unmount(&b, async {
            write_some(&b).await;
            let mut last = first;
            for _ in 0..20 {
                last = b.dirs.create(b.root(), b"short-lived", file()).await.expect("create").id;
                b.dirs.unlink(b.root(), b"short-lived").await.expect("unlink");
                b.sync().await.expect("sync");
            }
            last
        })
        .await;
        env.fence.release_liveness_lock(b.slot());
        lun.put(header, &past);
        assert_eq!(repaired(env).await.len(), 1);
        let c = mount(env, "c").await;
        then_unmount(&c, async {
            let new = c.dirs.create(c.root(), b"new", file()).await.expect("create").id;
            assert_eq!(group_of(&c, new.addr), group);
            assert!(new.birth > deleted.birth, "{new:?} is no younger than {deleted:?}");
        })
        .await;
        check_clean(env).await;
    });
}

/// With 512-byte logical blocks, a power loss can tear the header that repair writes. Nothing could
/// be allocated or freed in such a group.
#[test]
fn a_group_with_a_torn_header_or_damaged_lock_is_rebuilt() {
    on_volume(256 << 20, async |env, lun| {
        let a = mount(env, "a").await;
        let wanted = then_unmount(&a, write_some(&a)).await;
        env.fence.release_liveness_lock(a.slot());
        let start = |index| a.superblock().geometry().group_start(index);
        lun.put(start(0).plus(1).offset() + 512, &[7; 512]);
        lun.put(start(1).offset(), &[7; 512]);
        assert_eq!(repaired(env).await.len(), 2);
        assert_eq!(repaired(env).await, []);
        check_clean(env).await;
        let b = mount(env, "b").await;
        then_unmount(&b, async {
            assert!(read_back(&b).await == wanted, "file contents changed");
            write_some_more(&b).await;
        })
        .await;
        check_clean(env).await;
    });
}

/// One of two dead hosts that claimed each other was still joining and had no journal header. After
/// repair that counted as damage, and its slot was never freed.
#[test]
fn a_joining_host_in_a_claim_cycle_is_recovered() {
    on_volume(256 << 20, async |env, lun| {
        let sb = superblock(env).await;
        let journal = sb.geometry().group_start(40);
        let lock = Lock::decode(&lun.get(journal.offset(), SECTOR), sb.volume, journal);
        let taken = Lock {
            object: LockObject::Journal,
            payload: 9,
            lvb: Lvb::default(),
            ..lock.expect("a lock")
        };
        lun.put(journal.offset(), &taken.encode(sb.volume, journal)[..]);
        for (slot, claimer, journal) in [(9, 10, Some(journal)), (10, 9, None)] {
            let heartbeat = Heartbeat {
                state: HeartbeatState::Claimed,
                claimer: Some(Holder { slot: SlotNo(claimer), incarnation: Incarnation(1) }),
                journal,
                ..Heartbeat::free(SlotNo(slot), Incarnation(1), 7)
            };
            lun.put(sb.geometry().slot_offset(SlotNo(slot)), &heartbeat.encode(sb.volume)[..]);
        }
        assert_eq!(repaired(env).await.len(), 2);
        let a = mount(env, "a").await;
        then_unmount(&a, within(env, 100_000, wait_for_takeovers(env, &a, 2))).await;
        check_clean(env).await;
    });
}
