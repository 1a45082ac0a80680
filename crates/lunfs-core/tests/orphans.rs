//! The lists of what was deleted and is not free yet: who needs them, and what is on them by
//! mistake.

use crate::support::moody::{Ask, Fault, World, world};
use crate::support::*;
use lunfs_core::{FileId, Kind, SetAttr, Volume};
use lunfs_format::{
    BellState, Content, Doorbell, Heartbeat, Inode, JOURNAL_ORPHANS, Lock, Node, RECORD, Request,
    Tree,
};

/// The directory in which a host lists its orphans.
fn orphans_of(disk: &Ram, host: &Volume) -> FileId {
    let sb = host.superblock();
    let heartbeat = disk.get(sb.geometry().slot_offset(host.slot()), RECORD);
    let heartbeat = Heartbeat::decode(&heartbeat, sb.volume, host.slot()).expect("a pulse");
    let addr = heartbeat.journal.expect("has a journal").plus(JOURNAL_ORPHANS);
    let lock = Lock::decode(&disk.get(addr.offset(), RECORD), sb.volume, addr).expect("a lock");
    FileId { addr, birth: lock.generation.birth }
}

/// Asks a host for its orphan directory, as another one does that saw its slot free long ago, and
/// takes over now what was left there.
fn ask_for_orphans(disk: &Ram, host: &Volume, ringer: &Volume) {
    let (sb, entry) = (host.superblock(), 6);
    let bell = Doorbell {
        state: BellState::Rung,
        request: Request::Transfer,
        ringer: ringer.me(),
        target_incarnation: host.me().incarnation,
        nonce: 77,
        locks: vec![orphans_of(disk, host).addr],
    };
    let at = sb.geometry().doorbell_offset(host.slot(), entry);
    disk.put(at, &bell.encode(sb.volume, host.slot(), entry)[..]);
}

/// With its orphan directory a host gave up the locks of idle files beside it. One of them had a
/// change to write back that freed a run in another host's group: that had to be listed, and
/// waited for the directory, which its own task had.
#[test]
fn a_host_that_is_asked_for_its_orphan_directory_goes_on() {
    // Four groups: one for the files of each host, and one for each journal.
    let (env, time, disk) = env_with_lun(24 << 20);
    block_on(&time, async {
        formatted(&env).await;
        on_two_hosts(&env, async |b, a| {
            let f = a.create(a.root(), b"f", file()).await.expect("creates").id;
            let group = u64::from(a.superblock().group_blocks);
            let orphans = orphans_of(&disk, a).addr;
            assert!(f.addr.0.abs_diff(orphans.0) <= group, "{} is far from {orphans}", f.addr);
            b.write(f, 0, pattern(3000, 1)).await.expect("writes to its own cluster");
            b.fsync(f).await.expect("syncs");
            // A longer run takes the place of that one.
            a.write(f, 0, pattern(9000, 2)).await.expect("writes");
            ask_for_orphans(&disk, a, b);
            // It looks at its doorbell, and has not written the file back by itself.
            sleep(&env, 300).await;
            within(&env, 10_000, a.fsync(f)).await.expect("syncs");
            assert_eq!(b.read(f, 0, 9000).await.expect("reads"), pattern(9000, 2));
        })
        .await;
    });
}

/// A file was listed as deleted by mistake. What had been written to it and was not in the map yet
/// was thrown away, every five seconds, before anybody looked whether it had a name.
#[test]
fn a_file_that_is_listed_by_mistake_loses_nothing() {
    let (env, time, disk) = env_with_lun(256 << 20);
    block_on(&time, async {
        formatted(&env).await;
        let a = mount(&env, "a").await;
        let orphans = orphans_of(&disk, &a);
        let f =
            left_after(&a, async { a.create(a.root(), b"f", file()).await.expect("creates").id })
                .await;
        env.fence.leave(a.slot());
        damage(&disk, &a, orphans, |body| {
            let key = [&[0][..], &f.addr.0.to_be_bytes(), &f.birth.to_be_bytes()].concat();
            let entries = vec![(key.into(), Default::default())];
            body.content = Content::Tree(Tree::Inline(Node { level: 0, entries }));
            body.size = 1;
        });
        let a = mount(&env, "a").await;
        served(&[&a], async {
            for n in 0..100 {
                a.write(f, n * 4096, pattern(4096, n as u8)).await.expect("writes");
                sleep(&env, 100).await;
            }
            for n in 0..100 {
                let found = a.read(f, n * 4096, 4096).await.expect("reads");
                assert!(found == pattern(4096, n as u8), "grain {n}");
            }
        })
        .await;
    });
}

/// A file was deleted, and its lock could not be made void. A program that still knew the file
/// without having it open set its mode, and the host ended.
#[test]
fn a_deleted_file_whose_lock_is_not_void_yet_is_gone() {
    let World { env, time, disk } = world();
    block_on(&time, async {
        formatted(&env).await;
        let a = mount(&env, "a").await;
        left_after(&a, async {
            let f = a.create(a.root(), b"f", file()).await.expect("creates").id;
            a.sync().await.expect("syncs");
            let lock = f.addr.offset();
            disk.when(move |asked| {
                let is_change = asked.ask == Ask::Swap;
                let is_look = asked.ask == Ask::Read && asked.len == RECORD;
                (asked.at == lock && (is_change || is_look)).then_some(Fault::Fail)
            });
            a.unlink(a.root(), b"f").await.expect("deletes");
            sleep(&env, 1_000).await;
            disk.well();
            let body = disk.ram.get(f.addr.plus(1).offset(), 4096);
            let body = Inode::decode(&body, a.superblock().volume, f.addr.plus(1));
            assert_eq!(body.expect("a body").kind, lunfs_format::FileKind::Deleted);
            let set = SetAttr { mode: Some(0o600), ..SetAttr::default() };
            assert_eq!(a.setattr(f, set).await.expect_err("it is gone").kind, Kind::Stale);
            assert_eq!(a.getattr(f).await.expect_err("it is gone").kind, Kind::Stale);
            // It is tried again.
            sleep(&env, 10_000).await;
        })
        .await;
        check_clean(&env).await;
    });
}

/// A cut found no place to list what it gave up. Who tried again was told that the file had that
/// size already: the cut went on with whatever was written next, and a crash between the records of
/// that left a part of what was cut off, reading zero.
#[test]
fn a_cut_that_fails_has_not_begun() {
    a_failed_cut(&[]);
}

/// The same of a file with a change that cannot be written back either: that was accepted, and
/// stays.
#[test]
fn what_was_written_before_a_cut_that_fails_stays() {
    a_failed_cut(&pattern(40_000, 2));
}

/// The file grows by `more` before it is cut.
fn a_failed_cut(more: &[u8]) {
    let World { env, time, disk } = world();
    block_on(&time, async {
        formatted(&env).await;
        on_two_hosts(&env, async |a, b| {
            let f = a.create(a.root(), b"f", file()).await.expect("creates").id;
            b.write(f, 0, pattern(30_000, 1)).await.expect("writes to its own cluster");
            b.fsync(f).await.expect("syncs");
            ask_for_orphans(&disk.ram, a, b);
            sleep(&env, 300).await;
            let list = orphans_of(&disk.ram, a).addr.offset();
            disk.when(move |asked| {
                (asked.ask == Ask::Read && asked.at == list).then_some(Fault::Fail)
            });
            a.write(f, 30_000, more.to_vec()).await.expect("accepts");
            let all = [&pattern(30_000, 1), more].concat();
            let cut = || SetAttr { size: Some(5000), ..SetAttr::default() };
            a.setattr(f, cut()).await.expect_err("what it gives up is not listed");
            assert_eq!(a.getattr(f).await.expect("looks").size, all.len() as u64);
            assert!(a.read(f, 0, 1 << 20).await.expect("reads") == all);
            disk.well();
            a.setattr(f, cut()).await.expect("cuts");
            assert_eq!(b.read(f, 0, 30_000).await.expect("reads"), pattern(30_000, 1)[..5000]);
        })
        .await;
    });
}
