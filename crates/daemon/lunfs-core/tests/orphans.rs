//! Orphan lists: contention for their locks, wrong entries and I/O errors.

use crate::support::*;
use lunfs_core::{FileId, Kind, SetAttr, Volume};
use lunfs_format::{
    BellState, Content, Doorbell, Heartbeat, Inode, JOURNAL_ORPHANS, Lock, Node, Request, SECTOR,
    Tree,
};

/// A host's orphan list.
fn orphans_of(lun: &MemoryLun, host: &Volume) -> FileId {
    let sb = host.superblock();
    let heartbeat = lun.get(sb.geometry().slot_offset(host.slot()), SECTOR);
    let heartbeat = Heartbeat::decode(&heartbeat, sb.volume, host.slot()).expect("decode");
    let addr = heartbeat.journal.expect("has a journal").plus(JOURNAL_ORPHANS);
    let lock = Lock::decode(&lun.get(addr.offset(), SECTOR), sb.volume, addr).expect("a lock");
    FileId { addr, birth: lock.generation.birth }
}

/// Requests a host's orphan list, like a host that acts late on having seen the slot free.
fn ask_for_orphans(lun: &MemoryLun, host: &Volume, ringer: &Volume) {
    let (sb, entry) = (host.superblock(), 6);
    let bell = Doorbell {
        state: BellState::Rung,
        request: Request::Transfer,
        ringer: ringer.me(),
        target_incarnation: host.me().incarnation,
        nonce: 77,
        locks: vec![orphans_of(lun, host).addr],
    };
    let at = sb.geometry().doorbell_offset(host.slot(), entry);
    lun.put(at, &bell.encode(sb.volume, host.slot(), entry)[..]);
}

/// A host released nearby idle locks along with its orphan list. The write-back of one file freed a
/// run in another host's group, and listing that run waited for the orphan list, which the same
/// task held.
#[test]
fn releasing_the_orphan_list_does_not_deadlock() {
    // Four groups: one for the files of each host, and one for each journal.
    on_shared_volume(24 << 20, async |env, lun, b, a| {
        let f = a.dirs.create(a.root(), b"f", file()).await.expect("create").id;
        let group = u64::from(a.superblock().group_blocks);
        let orphans = orphans_of(lun, a).addr;
        assert!(f.addr.0.abs_diff(orphans.0) <= group, "{} is far from {orphans}", f.addr);
        b.data.write(f, 0, pattern(3000, 1)).await.expect("allocates in its own group");
        b.data.fsync(f).await.expect("fsync");
        // Replaces that run by a longer one.
        a.data.write(f, 0, pattern(9000, 2)).await.expect("write");
        ask_for_orphans(lun, a, b);
        // Long enough for a doorbell scan, too short for background write-back.
        sleep(env, 300).await;
        within(env, 10_000, a.data.fsync(f)).await.expect("syncs");
        assert_eq!(b.data.read(f, 0, 9000).await.expect("read"), pattern(9000, 2));
    });
}

/// Every five seconds the file's pending extents were discarded, before the check whether it still
/// had a name.
#[test]
fn a_wrongly_listed_file_loses_nothing() {
    on_volume(256 << 20, async |env, lun| {
        let a = mount(env, "a").await;
        let orphans = orphans_of(lun, &a);
        let f = then_unmount(&a, async {
            a.dirs.create(a.root(), b"f", file()).await.expect("create").id
        })
        .await;
        env.fence.release_liveness_lock(a.slot());
        damage(lun, &a, orphans, |inode| {
            let key = [&[0][..], &f.addr.0.to_be_bytes(), &f.birth.to_be_bytes()].concat();
            let entries = vec![(key.into(), Default::default())];
            inode.content = Content::Tree(Tree::Inline(Node { level: 0, entries }));
            inode.size = 1;
        });
        let a = mount(env, "a").await;
        served(&[&a], async {
            for n in 0..100 {
                a.data.write(f, n * 4096, pattern(4096, n as u8)).await.expect("write");
                sleep(env, 100).await;
            }
            for n in 0..100 {
                let found = a.data.read(f, n * 4096, 4096).await.expect("read");
                assert!(found == pattern(4096, n as u8), "block {n}");
            }
        })
        .await;
    });
}

/// The lock of a deleted file could not be updated. A `chmod` through a stale handle then crashed
/// the host.
#[test]
fn a_deleted_file_is_stale_before_its_lock_is_marked_deleted() {
    on_mounted_volume(DEFAULT_SIZE, async |env, lun, a| {
        let f = a.dirs.create(a.root(), b"f", file()).await.expect("create").id;
        a.sync().await.expect("sync");
        let lock = f.addr.offset();
        lun.set_rule(move |request| {
            let is_change = request.op == Op::CompareAndWrite;
            let is_read = request.op == Op::Read && request.len == SECTOR;
            (request.at == lock && (is_change || is_read)).then_some(Fault::Fail)
        });
        a.dirs.unlink(a.root(), b"f").await.expect("unlink");
        sleep(env, 1_000).await;
        lun.clear_rules();
        let inode = lun.get(f.addr.plus(1).offset(), 4096);
        let inode = Inode::decode(&inode, a.superblock().volume, f.addr.plus(1));
        assert_eq!(inode.expect("a body").kind, lunfs_format::FileKind::Deleted);
        let set = SetAttr { mode: Some(0o600), ..SetAttr::default() };
        assert_eq!(a.files.setattr(f, set).await.expect_err("it is gone").kind, Kind::Stale);
        assert_eq!(a.files.getattr(f).await.expect_err("it is gone").kind, Kind::Stale);
        // Wait for the retry.
        sleep(env, 10_000).await;
    });
}

/// A truncation could not list its freed runs, yet a retry found the new size. The truncation
/// continued with the next write-back, and a crash between its records left part of the tail
/// reading as zeroes.
#[test]
fn a_failed_truncation_changes_nothing() {
    fail_truncation(&[]);
}

/// The pending extents cannot be written back either, but they were acknowledged.
#[test]
fn a_failed_truncation_keeps_earlier_writes() {
    fail_truncation(&pattern(40_000, 2));
}

/// Appends `more` before the truncation.
fn fail_truncation(more: &[u8]) {
    on_shared_volume(DEFAULT_SIZE, async |env, lun, a, b| {
        let f = a.dirs.create(a.root(), b"f", file()).await.expect("create").id;
        b.data.write(f, 0, pattern(30_000, 1)).await.expect("allocates in its own group");
        b.data.fsync(f).await.expect("fsync");
        ask_for_orphans(lun, a, b);
        sleep(env, 300).await;
        let list = orphans_of(lun, a).addr.offset();
        lun.set_rule(move |request| {
            (request.op == Op::Read && request.at == list).then_some(Fault::Fail)
        });
        a.data.write(f, 30_000, more.to_vec()).await.expect("accepts");
        let all = [&pattern(30_000, 1), more].concat();
        let truncation = || SetAttr { size: Some(5000), ..SetAttr::default() };
        a.files.setattr(f, truncation()).await.expect_err("freed runs cannot be listed");
        assert_eq!(a.files.getattr(f).await.expect("getattr").size, all.len() as u64);
        assert!(a.data.read(f, 0, 1 << 20).await.expect("read") == all);
        lun.clear_rules();
        a.files.setattr(f, truncation()).await.expect("setattr");
        assert_eq!(b.data.read(f, 0, 30_000).await.expect("read"), pattern(30_000, 1)[..5000]);
    });
}
