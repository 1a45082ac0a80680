//! Structures with valid checksums and invalid fields, as a bug or an attacker would write them.
//! Each once crashed every daemon that read it.

use crate::support::*;
use lunfs_core::env::Env;
use lunfs_core::{Error, FileId, Kind, Seek, SetAttr, Volume, XattrMode};
use lunfs_format::{
    BLOCK, BlockNo, Content, Group, Inode, JOURNAL_HEADERS, JOURNAL_RING, JournalHeader, Node,
    RecordEntry, RecordHead, Tree, kind, kind_of, stored_checksum,
};

/// An unmounted volume with a directory `d` that holds a file `f` of several extents.
struct Sample {
    env: Env,
    time: Time,
    lun: std::rc::Rc<MemoryLun>,
    d: FileId,
    f: FileId,
}

fn sample() -> Sample {
    let (env, time, lun) = env_with_lun(64 << 20);
    let (d, f) = block_on(&time, async {
        mkfs(&env).await;
        let a = mount(&env, "a").await;
        let made = then_unmount(&a, async {
            let d = a.dirs.create(a.root(), b"d", directory()).await.expect("create").id;
            let f = a.dirs.create(d, b"f", file()).await.expect("create").id;
            a.data.write(f, 0, pattern(600_000, 1)).await.expect("write");
            (d, f)
        })
        .await;
        env.fence.release_liveness_lock(a.slot());
        made
    });
    Sample { env, time, lun, d, f }
}

/// Runs `work` after changing an inode of the sample, then checks that the host still works.
fn with_forged_inode<T>(
    is_directory: bool,
    change: impl FnOnce(&mut Inode),
    work: impl AsyncFnOnce(&Volume, FileId, FileId) -> T,
) -> T {
    let Sample { env, time, lun, d, f } = sample();
    block_on(&time, async {
        let a = mount(&env, "a").await;
        damage(&lun, &a, if is_directory { d } else { f }, change);
        served(&[&a], async {
            let found = work(&a, d, f).await;
            a.dirs.create(a.root(), b"new", file()).await.expect("the host works");
            a.sync().await.expect("the host works");
            found
        })
        .await
    })
}

fn assert_corrupt(found: &Error) {
    assert_eq!(found.kind, Kind::Corrupt, "{found}");
    assert!(found.what.contains("`lunfs check`"), "{found}");
    assert!(found.what.bytes().any(|byte| byte.is_ascii_digit()), "{found}");
}

#[test]
fn a_file_with_a_name_and_no_links_is_an_error() {
    let unlink = async |v: &Volume, d, _| v.dirs.unlink(d, b"f").await.expect_err("it is damaged");
    assert_corrupt(&with_forged_inode(false, |inode| inode.nlink = 0, unlink));
}

#[test]
fn a_directory_that_counts_too_few_entries_is_an_error() {
    let unlink = async |v: &Volume, d, _| v.dirs.unlink(d, b"f").await.expect_err("it is damaged");
    assert_corrupt(&with_forged_inode(true, |inode| inode.size = 0, unlink));
}

#[test]
fn a_map_key_beyond_the_largest_file_is_an_error() {
    let last = |inode: &mut Inode| {
        let Content::Tree(Tree::Inline(node)) = &mut inode.content else { panic!("a map") };
        node.entries.last_mut().expect("entries").0 = u64::MAX.to_be_bytes()[..].into();
    };
    let cut = async |v: &Volume, _, f| {
        let set = SetAttr { size: Some(5), ..SetAttr::default() };
        v.files.setattr(f, set).await.expect_err("it is damaged")
    };
    assert_corrupt(&with_forged_inode(false, last, cut));
    let seek =
        async |v: &Volume, _, f| v.data.seek(f, 525_000, Seek::Data).await.expect_err("damaged");
    assert_corrupt(&with_forged_inode(false, last, seek));
}

/// The inode did not fit its block when the record was encoded, which crashed the commit task and
/// the host.
#[test]
fn an_overfull_inode_fails_before_it_is_journalled() {
    let fill = |inode: &mut Inode| {
        let hole = |n: u64| (n.to_be_bytes()[..].into(), [0; 16][..].into());
        // More entries than the core ever keeps inline.
        let entries = (0..120).map(hole).collect();
        inode.content = Content::Tree(Tree::Inline(Node { level: 0, entries }));
    };
    let set = async |v: &Volume, _, f| {
        v.files
            .set_xattr(f, b"user.c", &[3; 900], XattrMode::Any)
            .await
            .expect_err("there is no room")
    };
    assert_corrupt(&with_forged_inode(false, fill, set));
}

/// Wrapping to the first page would make a listing endless.
#[test]
fn readdir_after_the_last_cookie_is_empty() {
    let list =
        async |v: &Volume, d, _| v.dirs.readdir(d, u64::MAX, 10).await.expect("readdir").len();
    assert_eq!(with_forged_inode(true, |_| {}, list), 0);
}

#[test]
fn a_read_at_the_largest_offset_is_empty() {
    let read = async |v: &Volume, _, f| v.data.read(f, u64::MAX - 1, 9).await.expect("read");
    assert_eq!(with_forged_inode(false, |_| {}, read), b"");
}

/// The bitmap marked a live file's blocks free. They were allocated to the next file, which
/// overwrote the inode in memory and on the LUN.
#[test]
fn a_wrong_bitmap_does_not_reallocate_held_inodes() {
    let Sample { env, time, lun, d, f } = sample();
    block_on(&time, async {
        let a = mount(&env, "a").await;
        let geometry = a.superblock().geometry();
        let start = geometry.group_start(geometry.group_of(f.addr).expect("group_of"));
        let at = start.plus(1);
        let bytes = lun.get(at.offset(), BLOCK);
        let mut group = Group::decode(&bytes, a.superblock().volume, at).expect("a header");
        group.bitmap.set_run((d.addr.0 - start.0) as u32, 4, false);
        group.version = group.version.next();
        lun.put(at.offset(), &group.encode(a.superblock().volume, at)[..]);
        served(&[&a], async {
            // Acquire both locks.
            a.files
                .setattr(d, SetAttr { mode: Some(0o700), ..SetAttr::default() })
                .await
                .expect("setattr");
            a.files
                .setattr(f, SetAttr { mode: Some(0o600), ..SetAttr::default() })
                .await
                .expect("setattr");
            for n in 0..8 {
                let name = format!("n{n}").into_bytes();
                if let Err(e) = a.dirs.create(a.root(), &name, file()).await {
                    assert_corrupt(&e);
                }
            }
            a.sync().await.expect("the host works");
            let (kind, found) = (a.files.getattr(d).await, a.files.getattr(f).await);
            assert_eq!(kind.expect("it is there still").mode, 0o700);
            assert_eq!(found.expect("it is there still").mode, 0o600);
            sleep(&env, 3000).await;
        })
        .await;
    });
}

/// Replay would write the image over an unrelated block.
#[test]
fn an_image_with_a_mismatched_address_is_not_replayed() {
    on_volume(64 << 20, async |env, lun| {
        let a = mount(env, "a").await;
        let (slot, volume) = (a.slot(), a.superblock().volume);
        served(&[&a], async {
            let f = a.dirs.create(a.root(), b"f", file()).await.expect("create").id;
            a.data.fsync(f).await.expect("fsync");
        })
        .await;
        env.fence.release_liveness_lock(slot);
        let (at, _) = crate::support::journal_headers(lun, &a)[0];
        let group = BlockNo(at.0 - at.0 % 1024);
        drop(a);
        let ring = (JOURNAL_RING..1024).map(|offset| group.plus(offset));
        let is_head =
            |at: &BlockNo| kind_of(&lun.get(at.offset(), BLOCK)) == Some(kind::JOURNAL_RECORD);
        for at in ring.filter(is_head) {
            let mut head =
                RecordHead::decode(&lun.get(at.offset(), BLOCK), volume, at).expect("decode");
            for entry in &mut head.entries {
                if let RecordEntry::Image { block, .. } = entry {
                    *block = BlockNo(0);
                }
            }
            lun.put(at.offset(), &head.encode(volume, at)[..]);
        }
        let superblock = lun.get(0, BLOCK);
        let b = mount(env, "b").await;
        served(&[&b], sleep(env, 5000)).await;
        assert_eq!(b.counters().takeovers, 0);
        assert!(b.counters().claims_handed_back > 0);
        assert_eq!(stored_checksum(&lun.get(0, BLOCK)), stored_checksum(&superblock));
    });
}

#[test]
fn a_journal_whose_tail_is_outside_its_ring_is_not_replayed() {
    on_volume(64 << 20, async |env, lun| {
        let a = mount(env, "a").await;
        let volume = a.superblock().volume;
        served(&[&a], async {
            a.dirs.create(a.root(), b"f", file()).await.expect("create");
            a.sync().await.expect("sync");
        })
        .await;
        env.fence.release_liveness_lock(a.slot());
        for (at, header) in crate::support::journal_headers(lun, &a) {
            let forged = JournalHeader { tail_position: u64::MAX, ..header };
            lun.put(at.offset(), &forged.encode(volume, at)[..]);
        }
        assert_eq!(JOURNAL_HEADERS.len(), 2);
        drop(a);
        let b = mount(env, "b").await;
        served(&[&b], sleep(env, 5000)).await;
        assert_eq!(b.counters().takeovers, 0);
        assert!(b.counters().claims_handed_back > 0);
    });
}
