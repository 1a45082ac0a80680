//! The allocator on full or fragmented volumes.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;

use crate::support::*;
use futures_util::future::join;
use lunfs_core::env::Env;
use lunfs_core::{FileId, Kind, SetAttr, Volume, XattrMode};
use lunfs_format::{
    BLOCK, BlockNo, Group, INIT_LIMIT_LOCK, Lock, LockMode, LockObject, Lvb, SECTOR, Sizes, Version,
};

const EXTENT: u64 = 256 << 10;

/// Writes one block per extent until the map leaves the inode. Returns the inline capacity.
async fn outgrow_inline_map(host: &Volume, id: FileId) -> u64 {
    let mut before = 0;
    for i in 0.. {
        host.data.write(id, i * EXTENT, pattern(4096, 1)).await.expect("write");
        host.data.fsync(id).await.expect("fsync");
        let blocks = host.files.getattr(id).await.expect("getattr").blocks;
        if blocks - before > 64 {
            return i;
        }
        before = blocks;
    }
    unreachable!("a map does not stay small for ever")
}

/// A file whose map needs another block with the next entry, and how many entries it has.
async fn file_with_full_map(host: &Volume, dir: FileId) -> (FileId, u64) {
    let probe = host.dirs.create(dir, b"probe", file()).await.expect("create").id;
    let entries = outgrow_inline_map(host, probe).await;
    host.dirs.unlink(dir, b"probe").await.expect("unlink");
    let large = host.dirs.create(dir, b"large", file()).await.expect("create").id;
    for i in 0..entries {
        host.data.write(large, i * EXTENT, pattern(4096, 2)).await.expect("write");
    }
    (large, entries)
}

/// Writes to the file in pieces of this size until nothing more fits.
async fn write_until_full(host: &Volume, id: FileId, from: u64, size: usize) -> u64 {
    for i in from.. {
        if let Err(e) = host.data.write(id, i * size as u64, pattern(size, i as u8)).await {
            assert_eq!(e.kind, Kind::NoSpace, "{e}");
            return i;
        }
    }
    unreachable!("a volume has an end")
}

/// Sets an attribute of this size on each file until space runs out.
async fn set_attributes_until_full(host: &Volume, files: &[FileId], len: usize) {
    let name = format!("user.{len}");
    for id in files {
        let value = pattern(len, 5);
        if let Err(e) = host.files.set_xattr(*id, name.as_bytes(), &value, XattrMode::Any).await {
            assert_eq!(e.kind, Kind::NoSpace, "{e}");
            return;
        }
    }
    panic!("an attribute for each file, and the volume is not full");
}

/// Extended attributes consumed the reserve. An acknowledged write that needed one more map block
/// could not be written back, so its lock could not be released: readers hung, and unmount lost the
/// data.
#[test]
fn attributes_cannot_consume_the_write_back_reserve() {
    on_shared_volume(64 << 20, async |env, _, a, b| {
        let dir = a.dirs.create(a.root(), b"a", directory()).await.expect("create").id;
        let (large, entries) = file_with_full_map(a, dir).await;
        let mut named = Vec::new();
        for i in 0..400 {
            let name = format!("f{i}");
            named.push(a.dirs.create(dir, name.as_bytes(), file()).await.expect("create").id);
        }
        let spare = a.dirs.create(dir, b"spare", file()).await.expect("create").id;
        a.data.write(spare, 0, pattern(1 << 20, 3)).await.expect("write");
        let full = a.dirs.create(dir, b"full", file()).await.expect("create").id;
        write_until_full(a, full, 0, 1 << 20).await;
        a.sync().await.expect("sync");
        set_attributes_until_full(a, &named, 60_000).await;
        set_attributes_until_full(a, &named, 1_500).await;
        let nothing = SetAttr { size: Some(0), ..SetAttr::default() };
        a.files.setattr(spare, nothing).await.expect("frees only data blocks");
        a.sync().await.expect("sync");
        a.data.write(large, entries * EXTENT, pattern(4096, 4)).await.expect("has space");
        set_attributes_until_full(a, &named, 1_600).await;
        let read = b.data.read(large, entries * EXTENT, 4096);
        assert!(within(env, 60_000, read).await.expect("reads") == pattern(4096, 4));
        a.dirs.unlink(dir, b"full").await.expect("a full volume can be emptied");
    });
}

/// Another host requested the only group with free blocks, in which a local file had a reservation.
/// Its write-back needed one more block, but a group awaiting release refused reservations: a
/// deadlock.
#[test]
fn a_group_awaiting_release_still_serves_write_back() {
    on_lun(264 << 20, async |env, _| {
        // Four groups, of which journals take three.
        let sizes =
            Sizes { group_blocks: Some(16 << 10), slot_count: Some(64), ..Sizes::default() };
        mkfs_with(env, sizes).await;
        on_two_hosts(env, async |a, b| {
            let c = mount(env, "c").await;
            then_unmount(&c, async {}).await;
            let root = a.root();
            let made = a.dirs.create(root, b"a", directory()).await.expect("create").id;
            let others = b.dirs.create(root, b"b", directory()).await.expect("create").id;
            let (large, entries) = file_with_full_map(a, made).await;
            let spare = a.dirs.create(made, b"spare", file()).await.expect("create").id;
            a.data.write(spare, 0, pattern(1 << 20, 3)).await.expect("write");
            a.sync().await.expect("sync");
            let full = a.dirs.create(made, b"full", file()).await.expect("create").id;
            let end = write_until_full(a, full, 0, 1 << 20).await;
            write_until_full(a, full, end << 2, 256 << 10).await;
            let name = || format!("{:016x}", env.rng.next()).into_bytes();
            while a.dirs.create(made, &name(), file()).await.is_ok() {}
            let nothing = SetAttr { size: Some(0), ..SetAttr::default() };
            a.files.setattr(spare, nothing).await.expect("frees only data blocks");
            a.sync().await.expect("sync");
            a.data.write(large, entries * EXTENT, pattern(4096, 2)).await.expect("has space");
            let made = b.dirs.create(others, b"x", file());
            within(env, 60_000, made).await.expect("gets space in the end");
            let data = a.data.read(large, entries * EXTENT, 4096).await.expect("read");
            assert_eq!(data, pattern(4096, 2));
        })
        .await;
    });
}

/// A host had listed runs in a group that another host could not release yet. Every round of its
/// search counted that wait as progress and asked no other host. It reported ENOSPC although a
/// third host had empty groups.
#[test]
fn a_search_blocked_on_its_own_frees_asks_other_hosts() {
    let (env, time, lun) = env_with_lun(64 << 20);
    block_on(&time, async {
        mkfs(&env).await;
        let lun = Rc::new(lun.path());
        let a = mount(&Env { lun: lun.clone(), ..env.clone() }, "a").await;
        let mut serve_a = Box::pin(a.serve());
        let b = while_serving(&mut serve_a, mount(&env, "b")).await;
        let mut serve_ab = Box::pin(join(serve_a, b.serve()));
        let c = while_serving(&mut serve_ab, mount(&env, "c")).await;
        let root = a.root();
        let scenario = async {
            // Fill one of `a`'s groups except for one extent.
            let shared = a.dirs.create(root, b"shared", file()).await.expect("create").id;
            let other = a.dirs.create(root, b"other", file()).await.expect("create").id;
            a.data.write(shared, 0, pattern(13 << 18, 1)).await.expect("write");
            a.sync().await.expect("sync");
            let large = c.dirs.create(root, b"large", file()).await.expect("create").id;
            c.data.write(large, 0, pattern(24 << 20, 2)).await.expect("write");
            c.sync().await.expect("sync");
            let mine = b.dirs.create(root, b"mine", file()).await.expect("create").id;
            b.sync().await.expect("sync");
            lun.set_rule(|request| {
                (request.op == Op::Write && request.len == 64 << 12).then_some(Fault::Hang)
            });
            let hangs = a.data.write(other, 0, pattern(1 << 18, 3));
            let rest = async {
                let end = write_until_full(&b, mine, 0, 1 << 18).await;
                c.dirs.unlink(root, b"large").await.expect("unlink");
                sleep(&env, 3_000).await;
                b.dirs.unlink(root, b"shared").await.expect("unlink");
                let more = b.data.write(mine, end << 18, pattern(1 << 18, 4));
                within(&env, 120_000, more).await.expect("c has space");
            };
            while_serving(hangs, rest).await;
        };
        while_serving(join(serve_ab, c.serve()), scenario).await;
    });
}

/// A new host made a free group its journal just before this host acquired it. The resulting stale
/// error failed a write as if the file were deleted, and unmount silently dropped its pending
/// extents.
#[test]
fn a_group_turned_journal_is_not_mistaken_for_a_deleted_file() {
    on_volume(DEFAULT_SIZE, async |env, lun| {
        let a = mount(env, "a").await;
        served(&[&a], async {
            let (volume, geometry) = (a.superblock().volume, a.superblock().geometry());
            let (contents, reads) = (lun.path(), RefCell::new(BTreeMap::new()));
            let made = Rc::new(Cell::new(false));
            let is_made = made.clone();
            lun.set_rule(move |request| {
                let at = BlockNo(request.at / BLOCK as u64);
                let is_lock = geometry.group_of(at).map(|i| geometry.group_start(i)) == Some(at);
                if request.op != Op::Read || !is_lock || is_made.get() {
                    return None;
                }
                let lock = Lock::decode(&contents.get(request.at, 512), volume, at).ok()?;
                let is_free = lock.object == LockObject::Group && lock.holder.is_none();
                *reads.borrow_mut().entry(at).or_insert(0) += u32::from(is_free);
                if reads.borrow()[&at] == 2 {
                    let (object, lvb) = (LockObject::Journal, Lvb::default());
                    let generation = lock.generation.next();
                    let lock = Lock { object, lvb, generation, payload: 5, ..lock };
                    contents.put(request.at, &lock.encode(volume, at)[..]);
                    is_made.set(true);
                }
                None
            });
            let id = a.dirs.create(a.root(), b"f", file()).await.expect("there are others").id;
            assert!(made.get(), "the first candidate became a journal");
            a.data.write(id, 0, pattern(1 << 20, 1)).await.expect("write");
            a.data.fsync(id).await.expect("fsync");
        })
        .await;
    });
}

/// One unreadable header made `df` fail, although the allocator skipped that group.
#[test]
fn a_group_that_cannot_be_read_has_no_space() {
    on_volume(DEFAULT_SIZE, async |env, lun| {
        let a = mount(env, "a").await;
        served(&[&a], async {
            a.dirs.create(a.root(), b"f", file()).await.expect("create");
            a.sync().await.expect("sync");
            let geometry = a.superblock().geometry();
            let before = a.store.space().await.expect("space");
            let free = |i: &u64| {
                let at = geometry.group_start(*i).plus(1);
                let bytes = lun.get(at.offset(), BLOCK);
                let header = Group::decode(&bytes, a.superblock().volume, at);
                header.is_ok_and(|header| header.is_empty())
            };
            let index = (1..a.superblock().group_count).find(free).expect("an empty one");
            let lost = geometry.group_start(index).offset();
            lun.set_rule(move |request| {
                (request.op == Op::Read && request.at == lost).then_some(Fault::Fail)
            });
            // Until the sweep has passed all groups.
            sleep(env, 32_000).await;
            let after = a.store.space().await.expect("all but one can be read");
            assert_eq!(before.free - after.free, u64::from(geometry.group_blocks) - 2);
            lun.clear_rules();
            sleep(env, 1000).await;
            assert_eq!(a.store.space().await.expect("space"), before);
        })
        .await;
    });
}

/// Marks these blocks used in every empty, unheld group.
fn make_used(lun: &MemoryLun, v: &Volume, is_used: impl Fn(u32) -> bool) {
    let (sb, version) = (v.superblock(), Version { birth: 0, count: 1 });
    let blocks = sb.geometry().group_blocks;
    let mut like = Group { version, ..Group::new(0, blocks) };
    for block in (2..blocks).filter(|block| is_used(*block)) {
        like.bitmap.set_run(block, 1, true);
    }
    for index in 0..sb.group_count {
        let at = sb.geometry().group_start(index);
        let lock = Lock::decode(&lun.get(at.offset(), SECTOR), sb.volume, at);
        let header = Group::decode(&lun.get(at.plus(1).offset(), BLOCK), sb.volume, at.plus(1));
        if lock.is_ok_and(|lock| lock.holder.is_some() || lock.object != LockObject::Group)
            || header.is_ok_and(|header| !header.is_empty())
        {
            continue;
        }
        let header = Group { owner: at, index, ..like.clone() };
        let lock = Lock {
            mode: LockMode::Free,
            object: LockObject::Group,
            holder: None,
            generation: version,
            nonce: 1,
            lvb: Lvb::default(),
            giver: None,
            payload: 0,
        };
        lun.put(at.offset(), &lock.encode(sb.volume, at)[..]);
        lun.put(at.plus(1).offset(), &header.encode(sb.volume, at.plus(1))[..]);
    }
    let at = INIT_LIMIT_LOCK;
    let lock = Lock::decode(&lun.get(at.offset(), SECTOR), sb.volume, at).expect("a lock");
    let lock = Lock { payload: sb.group_count, ..lock };
    lun.put(at.offset(), &lock.encode(sb.volume, at)[..]);
}

/// Groups were chosen by free count alone. On a fragmented volume one write acquired all groups
/// from all hosts, scanning more of them each time.
#[test]
fn fragmented_groups_are_not_acquired_for_an_extent() {
    on_volume(512 << 20, async |env, lun| {
        let a = mount(env, "a").await;
        served(&[&a], async {
            let id = a.dirs.create(a.root(), b"f", file()).await.expect("create").id;
            make_used(lun, &a, |block| block % 32 == 0);
            write_until_full(&a, id, 0, 256 << 10).await;
            let groups = a.superblock().geometry();
            let is_group = |at: BlockNo| {
                groups.group_of(at).is_some_and(|index| groups.group_start(index) == at)
            };
            let held = a.locks().iter().filter(|lock| is_group(lock.addr)).count();
            assert!(held < 4, "{held} of {} groups", a.superblock().group_count);
        })
        .await;
    });
}

/// A failed search read all group headers five times, and guests retry on ENOSPC.
#[test]
fn a_failed_search_reads_each_group_about_once() {
    on_volume(100 << 30, async |env, lun| {
        let a = mount(env, "a").await;
        served(&[&a], async {
            let id = a.dirs.create(a.root(), b"f", file()).await.expect("create").id;
            make_used(lun, &a, |_| true);
            let end = write_until_full(&a, id, 0, 256 << 10).await;
            let (geometry, reads) = (a.superblock().geometry(), Rc::new(Cell::new(0)));
            let count = reads.clone();
            lun.set_rule(move |request| {
                let at = BlockNo(request.at / BLOCK as u64);
                let is_group = request.op == Op::Read && geometry.group_of(at).is_some();
                count.set(count.get() + u64::from(is_group));
                None
            });
            a.data.write(id, end << 18, pattern(1 << 18, 1)).await.expect_err("there is no space");
            let all = a.superblock().group_count;
            assert!(reads.get() < all * 2, "{} reads of {all} groups", reads.get());
        })
        .await;
    });
}
