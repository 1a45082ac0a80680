//! Damage that can be mended without guessing, and is: `lunfs check --repair`.

use crate::support::{
    Ram, beside, block_on, check_clean, env_with_lun, file, formatted, left_after, mount, pattern,
    taken_over, within,
};
use lunfs_core::check::{self, Repair};
use lunfs_core::env::Env;
use lunfs_core::{Identity, Kind, Volume};
use lunfs_format::{
    BlockNo, DOORBELLS, Group, Heartbeat, HeartbeatState, Holder, Incarnation, Lock, LockObject,
    Lvb, RECORD, SUPERBLOCK_COPIES, SlotNo, Superblock, kind, peek_header,
};

async fn repaired(env: &Env) -> Vec<Repair> {
    check::repair(env, &Identity::default(), false).await.expect("nobody has it mounted")
}

async fn superblock(env: &Env) -> Superblock {
    let at = SUPERBLOCK_COPIES[1];
    Superblock::decode(&env.lun.read(at.offset(), 4096).await.expect("reads"), at).expect("whole")
}

/// Writes a synced file and returns what must be there.
async fn write_some(v: &Volume) -> Vec<u8> {
    let id = v.create(v.root(), b"f", file()).await.expect("works").id;
    v.write(id, 0, pattern(300_000, 3)).await.expect("works");
    v.fsync(id).await.expect("works");
    pattern(300_000, 3)
}

async fn read_it(v: &Volume) -> Vec<u8> {
    let id = v.lookup(v.root(), b"f").await.expect("is there").id;
    v.read(id, 0, 300_000).await.expect("reads")
}

/// A host that died, whose heartbeat was damaged afterwards: its journal says which life it was, and
/// what it had made durable is there once somebody has replayed it.
#[test]
fn a_dead_hosts_damaged_heartbeat_is_made_anew_and_its_journal_replayed() {
    let (env, time, disk) = env_with_lun(256 << 20);
    block_on(&time, async {
        formatted(&env).await;
        let a = mount(&env, "a").await;
        let wanted = beside(a.serve(), write_some(&a)).await;
        env.fence.leave(a.slot());
        let at = a.superblock().geometry().slot_offset(a.slot());
        disk.put(at, &[7; 512]);
        let done = repaired(&env).await;
        let [Repair::Heartbeat { slot, has_died: true, .. }] = done[..] else { panic!("{done:?}") };
        assert_eq!(slot, a.slot());
        is_replayed(&env, &wanted).await;
    });
}

/// A slot that was left cleanly, one that nobody ever used, a doorbell, and all that with a copy
/// of the superblock: nothing is lost, and everybody can join again.
#[test]
fn damaged_meeting_places_are_made_anew() {
    let (env, time, disk) = env_with_lun(256 << 20);
    block_on(&time, async {
        formatted(&env).await;
        let a = mount(&env, "a").await;
        let wanted = left_after(&a, async { write_some(&a).await }).await;
        env.fence.leave(a.slot());
        let geometry = superblock(&env).await.geometry();
        disk.put(geometry.slot_offset(a.slot()), &[7; 512]);
        disk.put(geometry.slot_offset(SlotNo(9)), &[7; 512]);
        disk.put(geometry.doorbell_offset(SlotNo(4), DOORBELLS - 1), &[7; 512]);
        disk.put(SUPERBLOCK_COPIES[0].offset(), &[7; 4096]);
        assert_eq!(repaired(&env).await.len(), 4);
        assert_eq!(repaired(&env).await, []);
        let b = mount(&env, "b").await;
        left_after(&b, async {
            assert!(read_it(&b).await == wanted, "what was there");
        })
        .await;
        check_clean(&env).await;
    });
}

/// Lets the header of a group say something else, with everything around it right.
async fn edit_bitmap(env: &Env, disk: &Ram, index: u64, edit: impl Fn(&mut Group)) {
    let sb = superblock(env).await;
    let at = sb.geometry().group_start(index);
    let mut header =
        Group::decode(&disk.get(at.plus(1).offset(), 4096), sb.volume, at.plus(1)).expect("one");
    edit(&mut header);
    let body = header.encode(sb.volume, at.plus(1));
    disk.put(at.plus(1).offset(), &body[..]);
    let mut lock = Lock::decode(&disk.get(at.offset(), 512), sb.volume, at).expect("a lock");
    lock.lvb.checksum = lunfs_format::stored_checksum(&body[..]);
    disk.put(at.offset(), &lock.encode(sb.volume, at)[..]);
}

/// Blocks that a bitmap called free although a file has them would have been given to the next one;
/// blocks that it called used although nothing has them were lost for ever.
#[test]
fn a_bitmap_that_lies_is_counted_anew() {
    let (env, time, disk) = env_with_lun(256 << 20);
    block_on(&time, async {
        formatted(&env).await;
        let a = mount(&env, "a").await;
        left_after(&a, async {
            write_some(&a).await;
        })
        .await;
        env.fence.leave(a.slot());
        // The root's inode is in use, the end of a group that was never used is not.
        edit_bitmap(&env, &disk, 0, |header| header.bitmap.set_run(2, 2, false)).await;
        edit_bitmap(&env, &disk, 40, |header| header.bitmap.set_run(1000, 24, true)).await;
        let options = check::Options { offline: true, progress: None };
        let report = check::check(&*env.lun, &options).await.expect("checks");
        assert_eq!(report.errors().count(), 2, "{:#?}", report.findings);
        assert_eq!(repaired(&env).await.len(), 2);
        check_clean(&env).await;
        let b = mount(&env, "b").await;
        left_after(&b, async {
            assert_eq!(read_it(&b).await.len(), 300_000);
            write_some_more(&b).await;
        })
        .await;
        check_clean(&env).await;
    });
}

/// The next host replays what the dead one had synced.
async fn is_replayed(env: &Env, wanted: &[u8]) {
    let b = mount(env, "b").await;
    left_after(&b, async {
        assert!(read_it(&b).await == wanted, "what was synced");
        assert!(b.counters().images_applied > 0);
    })
    .await;
    check_clean(env).await;
}

async fn write_some_more(v: &Volume) {
    let id = v.create(v.root(), b"g", file()).await.expect("works").id;
    v.write(id, 0, pattern(30 << 20, 4)).await.expect("works");
}

#[test]
fn nothing_is_repaired_while_somebody_has_it_mounted() {
    let (env, time, disk) = env_with_lun(256 << 20);
    block_on(&time, async {
        formatted(&env).await;
        let a = mount(&env, "a").await;
        let at = a.superblock().geometry().slot_offset(SlotNo(9));
        disk.put(at, &[7; 512]);
        let refused =
            check::repair(&env, &Identity::default(), false).await.expect_err("a is there");
        assert_eq!(refused.kind, Kind::Busy);
        assert_eq!(disk.get(at, 512), [7; 512]);
        let elsewhere = Identity { boot: [9; 16], ..Identity::default() };
        env.fence.leave(a.slot());
        let refused = beside(a.serve(), check::repair(&env, &elsewhere, false)).await;
        let refused = refused.expect_err("it lives there");
        assert!(refused.what.contains("unmount it"), "{refused}");
        assert_eq!(disk.get(at, 512), [7; 512]);
    });
}

/// Where the group begins that has this block.
fn group_of(v: &Volume, block: BlockNo) -> BlockNo {
    let geometry = v.superblock().geometry();
    geometry.group_start(geometry.group_of(block).expect("in a cluster"))
}

/// Both headers of the journal are gone: nobody knows which life it was, or what it had synced.
#[test]
fn what_would_be_a_guess_is_left_alone() {
    let (env, time, disk) = env_with_lun(256 << 20);
    block_on(&time, async {
        formatted(&env).await;
        let a = mount(&env, "a").await;
        beside(a.serve(), write_some(&a)).await;
        env.fence.leave(a.slot());
        let headers = crate::support::journal_headers(&disk, &a);
        for (at, _) in &headers {
            disk.put(at.offset(), &[7; 4096]);
        }
        let at = a.superblock().geometry().slot_offset(a.slot());
        disk.put(at, &[7; 512]);
        assert_eq!(repaired(&env).await, []);
        assert_eq!(disk.get(at, 512), [7; 512]);
        // Nobody sees any more that the slot had a journal. It is no slot without one all the same.
        disk.put(group_of(&a, headers[0].0).offset(), &[7; 512]);
        assert_eq!(repaired(&env).await, []);
        assert_eq!(disk.get(at, 512), [7; 512]);
    });
}

/// A host died with synced work in its journal. Its heartbeat rotted, and the lock that says whose
/// journal that is: the slot was made free, as one that never had a journal, and the work was lost.
#[test]
fn a_dead_hosts_journal_is_found_without_its_lock() {
    let (env, time, disk) = env_with_lun(256 << 20);
    block_on(&time, async {
        formatted(&env).await;
        let a = mount(&env, "a").await;
        let wanted = beside(a.serve(), write_some(&a)).await;
        env.fence.leave(a.slot());
        let header = crate::support::journal_headers(&disk, &a)[0].0;
        disk.put(group_of(&a, header).offset(), &[7; 512]);
        disk.put(a.superblock().geometry().slot_offset(a.slot()), &[7; 512]);
        let done = repaired(&env).await;
        let [Repair::Journal { .. }, Repair::Heartbeat { has_died: true, .. }] = done[..] else {
            panic!("{done:?}")
        };
        assert_eq!(repaired(&env).await, []);
        is_replayed(&env, &wanted).await;
    });
}

/// The storage lost the last write of a directory's leaf. The one before it is there, valid, and
/// lacks a name: what that led to was freed, and the next files were written over it.
#[test]
fn what_a_directory_has_lost_is_not_freed() {
    lose_a_name(|leaf, _| vec![leaf]);
}

/// The same with the directory's body, which says how many names there are: nothing contradicts.
#[test]
fn a_file_that_a_whole_directory_of_the_past_lacks_is_not_freed() {
    lose_a_name(|leaf, root| vec![leaf, root.plus(1)]);
}

/// Has the root directory lose a name, with the last writes of the blocks that `lost` chooses.
fn lose_a_name(lost: impl Fn(BlockNo, BlockNo) -> Vec<BlockNo>) {
    let (env, time, disk) = env_with_lun(256 << 20);
    block_on(&time, async {
        formatted(&env).await;
        let a = mount(&env, "a").await;
        left_after(&a, async {
            for number in 0..300 {
                a.create(a.root(), format!("{number}").as_bytes(), file()).await.expect("works");
            }
        })
        .await;
        env.fence.leave(a.slot());
        let before = disk.copy();
        let b = mount(&env, "b").await;
        let wanted = left_after(&b, write_some(&b)).await;
        env.fence.leave(b.slot());
        let lost = lost(node_that_differs(&before, &disk), b.superblock().root);
        let last = lost.iter().map(|at| (at.offset(), disk.get(at.offset(), 4096)));
        let last: Vec<(u64, Vec<u8>)> = last.collect();
        for (at, _) in &last {
            disk.put(*at, &before.get(*at, 4096));
        }
        assert_eq!(repaired(&env).await, []);
        // Nothing is lost if those writes come back from somewhere.
        for (at, bytes) in last {
            disk.put(at, &bytes);
        }
        check_clean(&env).await;
        let c = mount(&env, "c").await;
        left_after(&c, async {
            assert!(read_it(&c).await == wanted, "what was there");
        })
        .await;
    });
}

/// The one node of a tree that changed from one disk to the other.
fn node_that_differs(one: &Ram, other: &Ram) -> BlockNo {
    let node = |disk: &Ram, at: BlockNo| {
        let bytes = disk.get(at.offset(), 4096);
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

/// The storage lost the last writes of a group's header. The repair counted its blocks and went
/// on from the old version: new files were born before deleted ones that had lain in their place.
#[test]
fn a_header_of_the_past_goes_on_behind_all_that_came_since() {
    let (env, time, disk) = env_with_lun(256 << 20);
    block_on(&time, async {
        formatted(&env).await;
        let a = mount(&env, "a").await;
        let first =
            left_after(&a, async { a.create(a.root(), b"first", file()).await.expect("works").id })
                .await;
        env.fence.leave(a.slot());
        let group = group_of(&a, first.addr);
        let header = group.plus(1).offset();
        let past = disk.get(header, 4096);
        let b = mount(&env, "b").await;
        let deleted = left_after(&b, async {
            write_some(&b).await;
            let mut last = first;
            for _ in 0..20 {
                last = b.create(b.root(), b"short-lived", file()).await.expect("works").id;
                b.unlink(b.root(), b"short-lived").await.expect("works");
                b.sync().await.expect("works");
            }
            last
        })
        .await;
        env.fence.leave(b.slot());
        disk.put(header, &past);
        assert_eq!(repaired(&env).await.len(), 1);
        let c = mount(&env, "c").await;
        left_after(&c, async {
            let new = c.create(c.root(), b"new", file()).await.expect("works").id;
            assert_eq!(group_of(&c, new.addr), group);
            assert!(new.birth > deleted.birth, "{new:?} is no younger than {deleted:?}");
        })
        .await;
        check_clean(&env).await;
    });
}

/// A power loss tears the header that a repair writes, where logical blocks have 512 bytes; and a
/// lock rots. Nothing could be allocated or freed in such a group any more.
#[test]
fn a_group_with_a_torn_header_or_a_damaged_lock_is_made_anew() {
    let (env, time, disk) = env_with_lun(256 << 20);
    block_on(&time, async {
        formatted(&env).await;
        let a = mount(&env, "a").await;
        let wanted = left_after(&a, write_some(&a)).await;
        env.fence.leave(a.slot());
        let start = |index| a.superblock().geometry().group_start(index);
        disk.put(start(0).plus(1).offset() + 512, &[7; 512]);
        disk.put(start(1).offset(), &[7; 512]);
        assert_eq!(repaired(&env).await.len(), 2);
        assert_eq!(repaired(&env).await, []);
        check_clean(&env).await;
        let b = mount(&env, "b").await;
        left_after(&b, async {
            assert!(read_it(&b).await == wanted, "what was there");
            write_some_more(&b).await;
        })
        .await;
        check_clean(&env).await;
    });
}

/// Two dead hosts claimed each other, and one of them had still been joining: it had a journal
/// without a header. That was taken for damage after the repair, and its slot was never free again.
#[test]
fn who_was_joining_in_a_circle_of_claims_is_recovered() {
    let (env, time, disk) = env_with_lun(256 << 20);
    block_on(&time, async {
        formatted(&env).await;
        let sb = superblock(&env).await;
        let journal = sb.geometry().group_start(40);
        let lock = Lock::decode(&disk.get(journal.offset(), RECORD), sb.volume, journal);
        let taken = Lock {
            object: LockObject::Journal,
            payload: 9,
            lvb: Lvb::default(),
            ..lock.expect("a lock")
        };
        disk.put(journal.offset(), &taken.encode(sb.volume, journal)[..]);
        for (slot, claimer, journal) in [(9, 10, Some(journal)), (10, 9, None)] {
            let heartbeat = Heartbeat {
                state: HeartbeatState::Claimed,
                claimer: Some(Holder { slot: SlotNo(claimer), incarnation: Incarnation(1) }),
                journal,
                ..Heartbeat::free(SlotNo(slot), Incarnation(1), 7)
            };
            disk.put(sb.geometry().slot_offset(SlotNo(slot)), &heartbeat.encode(sb.volume)[..]);
        }
        assert_eq!(repaired(&env).await.len(), 2);
        let a = mount(&env, "a").await;
        left_after(&a, within(&env, 100_000, taken_over(&env, &a, 2))).await;
        check_clean(&env).await;
    });
}
