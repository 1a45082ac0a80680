//! Invalid arguments, a full volume and write-back that fails.

use lunfs_core::Effect;
use lunfs_format::{BlockNo, Content, Inode, MapEntry, SIZE_MAX, Tree};

use super::*;

/// The file itself, or the top of a disk. The inode must be checkpointed.
fn data_inode(lun: &MemoryLun, v: &Volume, id: FileId) -> FileId {
    let at = id.addr.plus(1);
    let inode = Inode::decode(&lun.get(at.offset(), 4096), v.superblock().volume, at);
    inode.expect("decode").top.map_or(id, FileId::from)
}

#[test]
fn a_file_reaches_the_maximum_size_and_no_more() {
    on_host(32 * MIB, async |env, _, v| {
        for (end, error) in [(SIZE_MAX, None), (SIZE_MAX + 1, Some(Kind::TooLarge))] {
            let at = SIZE_MAX - 9;
            for step in [Write(at, end), Append(end - at), Resize(end), Allocate(at, end)] {
                let id = create(env, v, &[Resize(at)]).await;
                assert_eq!(error_kind(step.run(env, v, id, 0).await), error, "{step:?}");
                assert_eq!(size_and_blocks(v, id).await.0, error.map_or(end, |_| at));
                resize(v, id, 0).await;
            }
        }
    });
}

#[test]
fn empty_and_out_of_range_requests_change_nothing() {
    on_host(32 * MIB, async |env, lun, v| {
        let id = create(env, v, &[Write(0, B), Fsync]).await;
        let before = v.files.getattr(id).await;
        for at in [0, 9, B, E] {
            put(v, id, at, &[]).await;
            let reads = lun.stats().reads;
            assert_eq!(v.data.read(id, at, 0).await, Ok(Vec::new()));
            assert_eq!(lun.stats().reads, reads);
            assert_eq!(error_kind(Allocate(at, at).run(env, v, id, 0).await), Some(Kind::Invalid));
        }
        for write in [
            v.data.write_within_size(id, B, vec![1].into(), Effect::Write),
            v.data.write_back_cached(id, B, vec![1], 0),
        ] {
            assert_eq!(error_kind(write.await), Some(Kind::TooLarge));
        }
        assert_eq!(error_kind(v.data.seek(id, B, Seek::Hole).await), Some(Kind::NotFound));
        assert_eq!(v.files.getattr(id).await, before);
        let sparse = create(env, v, &[Resize(B)]).await;
        v.data
            .write_within_size(sparse, B - 1, vec![1].into(), Effect::Write)
            .await
            .expect("the last byte");
    });
}

#[test]
fn directories_fifos_and_frozen_layers_refuse_io() {
    on_used_volume(32 * MIB, async |env, lun| {
        let d = mounted(env, async |v| create(env, v, &[Snapshot, Write(0, B)]).await).await;
        mounted(env, async |v| {
            let layer = data_inode(lun, v, d);
            v.disks.snapshot(d, b"frozen").await.expect("snapshot");
            let fifo = lunfs_core::NewFile { kind: lunfs_core::FileKind::Fifo, ..file() };
            let fifo = v.dirs.create(v.root(), b"fifo", fifo).await.expect("create").id;
            for (id, io, fallocate) in [
                (v.root(), Kind::IsDirectory, Kind::Invalid),
                (fifo, Kind::Invalid, Kind::Invalid),
                (layer, Kind::Stale, Kind::Stale),
            ] {
                for step in [Write(0, 1), Direct(0, B), Append(1), Resize(9)] {
                    assert_eq!(error_kind(step.run(env, v, id, 9).await), Some(io), "{step:?}");
                }
                assert_eq!(error_kind(v.data.read(id, 0, 1).await), Some(io));
                assert_eq!(error_kind(Punch(0, B).run(env, v, id, 9).await), Some(fallocate));
            }
            assert_eq!(error_kind(v.data.seek(layer, 0, Seek::Data).await), Some(Kind::Stale));
            assert!(bytes(v, d).await == payload(B, 1));
        })
        .await;
        check_clean(env).await;
    });
}

#[test]
fn a_read_only_mount_refuses_all_writes() {
    on_used_volume(32 * MIB, async |env, _| {
        let id = mounted(env, async |v| create(env, v, &[Write(0, B)]).await).await;
        let identity = lunfs_core::Identity::default();
        let options = lunfs_core::MountOptions {
            name: "r".into(),
            read_only: true,
            machines: lunfs_core::Machines::Several,
            identity,
        };
        let v = Volume::mount(env.clone(), options).await.expect("mount");
        then_unmount(&v, async {
            v.data.read_for_cache(id, 0, 1).await.expect("read");
            for step in [Write(0, B), Direct(0, B), Append(1), Resize(0), Punch(0, B)] {
                assert_eq!(error_kind(step.run(env, &v, id, 9).await), Some(Kind::ReadOnly));
            }
        })
        .await;
    });
}

#[test]
fn a_full_volume_fails_operations_and_keeps_the_contents() {
    on_host(32 * MIB, async |env, _, v| {
        let cases: [(&[FileOp], FileOp); 6] = [
            (&[Write(0, 9), Resize(2 * E)], Write(0, 1)),
            (&[Write(0, 9), Resize(2 * E)], Punch(0, 1)),
            (&[Write(0, B)], Append(E)),
            (&[Write(0, B)], Reserve(0, E)),
            (&[Write(0, B)], Zero(E, 2 * E)),
            (&[Write(E, E + 2 * B), Snapshot], Reserve(0, 9 * E)),
        ];
        let mut ids = Vec::new();
        for (setup, _) in cases {
            ids.push(create(env, v, setup).await);
        }
        let (filler, mut end) = (create(env, v, &[]).await, 0);
        while Reserve(end, end + E).run(env, v, filler, 0).await.is_ok() {
            end += E;
        }
        Reserve(0, end).run(env, v, filler, 0).await.expect("it is allocated already");
        for (id, (setup, step)) in ids.into_iter().zip(cases) {
            assert_eq!(error_kind(step.run(env, v, id, 9).await), Some(Kind::NoSpace), "{step:?}");
            assert!(bytes(v, id).await == contents(setup), "{step:?}");
        }
    });
}

#[test]
fn undoing_an_allocation_keeps_the_size_holes_and_concurrent_writes() {
    for step in [Allocate(0, 1 << 30), Zero(0, 1 << 30)] {
        on_host(64 * MIB, async |env, _, v| {
            let id = create(env, v, &[Write(0, B), Resize(2 * E), Snapshot, Punch(0, E)]).await;
            let write = async {
                while size_and_blocks(v, id).await.1 == 0 {
                    sleep(env, 1).await;
                }
                put(v, id, E, &[1; 4096]).await;
            };
            let (failed, ()) = join(step.run(env, v, id, 0), write).await;
            assert_eq!(error_kind(failed), Some(Kind::NoSpace));
            assert_eq!(size_and_blocks(v, id).await, (2 * E, 64));
            assert_eq!(data_ranges(v, id).await, [(E, E + B)]);
        });
    }
}

/// Runs `scenario` on a file and a disk whose extent 1 maps free blocks, so that write-back fails
/// once it has to free them.
fn with_double_free(scenario: impl AsyncFn(&Env, &Volume, FileId)) {
    for first in [Fsync, Snapshot] {
        on_image(Image::used(64 * MIB), async |env, lun| {
            mkfs(env).await;
            let (a, b) = (mount(env, "a").await, mount(env, "b").await);
            served(&[&a, &b], async {
                let id = create(env, &a, &[first, Write(0, B), Write(E, E + 2 * B)]).await;
                b.files.getattr(id).await.expect("transfers the locks");
                damage(lun, &a, data_inode(lun, &a, id), |inode| {
                    let Content::Tree(Tree::Inline(map)) = &mut inode.content else {
                        panic!("no map")
                    };
                    let mut entry = MapEntry::decode(&map.entries[1].1).expect("decode");
                    let geometry = a.superblock().geometry();
                    let group = geometry.group_of(entry.runs[0].start).expect("group");
                    entry.runs[0].start = BlockNo(geometry.group_start(group + 1).0 - 64);
                    map.entries[1].1 = entry.encode()[..].into();
                });
                scenario(env, &a, id).await;
            })
            .await;
        });
    }
}

#[test]
fn a_failed_truncation_keeps_the_size_and_acknowledged_writes() {
    with_double_free(async |env, v, id| {
        for (salt, size) in [(1, E), (2, E + B)] {
            put(v, id, u64::from(salt) * B, &[salt; 4096]).await;
            let before = bytes(v, id).await;
            assert_eq!(error_kind(Resize(size).run(env, v, id, 0).await), Some(Kind::Corrupt));
            v.data.fsync(id).await.expect("fsync");
            assert!(bytes(v, id).await == before);
        }
    });
}

#[test]
fn a_failed_write_back_is_reported_and_stays_pending() {
    with_double_free(async |env, v, id| {
        let corrupt = Some(Kind::Corrupt);
        assert_eq!(error_kind(Punch(E, 2 * E).run(env, v, id, 0).await), corrupt);
        put(v, id, 2 * E, &[1; 4096]).await;
        let before = bytes(v, id).await;
        // Background write-back fails too, and then trims the inode cache.
        sleep(env, 1_000).await;
        v.inodes.limit_write_back(WriteBackLimits { pending: 0, ..WriteBackLimits::default() });
        let changes = [Write(0, 1), Append(1), Resize(1), Punch(0, 1), Fsync];
        let snapshot = v.files.getattr(id).await.expect("getattr").is_disk.then_some(Snapshot);
        for step in changes.into_iter().chain(snapshot).chain([Reserve(3 * E, 50 * E)]) {
            assert_eq!(error_kind(step.run(env, v, id, 9).await), corrupt, "{step:?}");
            assert!(bytes(v, id).await == before, "{step:?}");
        }
        assert_eq!(error_kind(v.data.seek(id, 0, Seek::Hole).await), corrupt);
        let healthy = create(env, v, &[Write(0, 9)]).await;
        let failed = v.sync().await.expect_err("sync");
        assert!(failed.kind == Kind::Corrupt && failed.what.contains("cannot be written back"));
        v.data.fsync(v.root()).await.expect("commit");
        let commits = v.counters().commits;
        v.data.fsync(healthy).await.expect("fsync");
        assert_eq!(v.counters().commits, commits, "sync wrote the other file back");
    });
}

/// A merge works on the logged maps, which lack the pending extents.
#[test]
fn a_top_that_cannot_be_written_back_is_not_merged() {
    with_double_free(async |env, v, id| {
        if !v.files.getattr(id).await.expect("getattr").is_disk {
            return;
        }
        v.disks.delete_snapshot(id, b"s0").await.expect("delete_snapshot");
        assert_eq!(error_kind(Punch(E, 2 * E).run(env, v, id, 0).await), Some(Kind::Corrupt));
        put(v, id, 2 * E, &[1; 4096]).await;
        let before = bytes(v, id).await;
        sleep(env, 2_000).await;
        v.data.fsync(v.root()).await.expect("commit");
        let commits = v.counters().commits;
        sleep(env, 10_000).await;
        assert_eq!((v.counters().layers_merged, v.counters().commits), (0, commits));
        assert!(bytes(v, id).await == before);
    });
}
