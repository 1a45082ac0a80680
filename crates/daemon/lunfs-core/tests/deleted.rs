//! Files that one host deletes while another has them open.

use crate::support::disks::disk;
use crate::support::*;
use futures_util::future::{join, join_all};
use lunfs_core::env::Env;
use lunfs_core::{FileId, Kind, RenameMode, Volume};
use lunfs_format::{BLOCK, BellState, BlockNo, DOORBELLS, Doorbell, Inode, Request, SECTOR};

const MIB: usize = 1 << 20;

async fn make(host: &Volume, name: &str, bytes: Vec<u8>) -> FileId {
    let file = host.dirs.create(host.root(), name.as_bytes(), file()).await.expect("create").id;
    host.data.write(file, 0, bytes).await.expect("write");
    file
}

async fn free(host: &Volume) -> u64 {
    host.sync().await.expect("sync");
    host.store.space().await.expect("space").free
}

async fn wait_until_freed(env: &Env, host: &Volume, before: u64) {
    within(env, 60_000, async {
        while free(host).await + 100 < before {
            sleep(env, 100).await;
        }
    })
    .await;
}

/// Writes, appends, syncs, reads and stats an open deleted file.
async fn exercise(host: &Volume, file: FileId, salt: u8) {
    let bytes = pattern(MIB, salt);
    host.data.write(file, 0, bytes.clone()).await.expect("is open: writes");
    host.data.append(file, bytes.clone()).await.expect("is open: grows");
    host.data.fsync(file).await.expect("is open: syncs");
    assert!(host.data.read(file, 0, MIB).await.expect("is open: reads") == bytes);
    assert_eq!(host.files.getattr(file).await.expect("is open").nlink, 0);
}

/// The process got ESTALE, and a guest lost its disk.
#[test]
fn a_file_that_is_open_on_another_host_outlives_its_name() {
    on_shared_volume(512 << 20, async |env, _, a, b| {
        make(a, "first", pattern(1, 1)).await;
        let before = free(a).await;
        for (access, replaced) in [(Access::Write, false), (Access::Read, true)] {
            let f = make(a, "f", pattern(4 * MIB, 1)).await;
            b.dirs.lookup(b.root(), b"f").await.expect("lookup");
            b.files.open(f, access).await.expect("open");
            if replaced {
                make(a, "g", pattern(1, 1)).await;
                let root = a.root();
                a.dirs.rename(root, b"g", root, b"f", RenameMode::Replace).await.expect("rename");
            }
            a.dirs.unlink(a.root(), b"f").await.expect("unlink");
            for round in 0..4 {
                sleep(env, 20_000).await;
                exercise(b, f, round).await;
            }
            b.files.close(f, access);
            wait_until_freed(env, a, before).await;
            let gone = b.data.read(f, 0, 1).await.expect_err("freed after close");
            assert_eq!(gone.kind, Kind::Stale);
        }
    });
}

/// The kernel sends lookup and open as separate requests.
#[test]
fn a_file_deleted_after_lookup_cannot_be_opened() {
    on_shared_volume(256 << 20, async |env, _, a, b| {
        let f = make(a, "f", pattern(MIB, 1)).await;
        let g = make(a, "g", pattern(MIB, 1)).await;
        for name in [b"f", b"g"] {
            b.dirs.lookup(b.root(), name).await.expect("lookup");
        }
        a.files.open(g, Access::Read).await.expect("open");
        for name in [b"f", b"g"] {
            a.dirs.unlink(a.root(), name).await.expect("unlink");
        }
        a.files.open(g, Access::Read).await.expect("is open here already");
        sleep(env, 3000).await;
        for access in [Access::Read, Access::Write] {
            let refused = b.files.open(f, access).await.expect_err("it has no name");
            assert_eq!(refused.kind, Kind::Stale);
        }
        assert_eq!(b.files.open(g, Access::Write).await.expect_err("no name").kind, Kind::Stale);
        a.data.read(g, 0, 1).await.expect("is open");
        a.files.close(g, Access::Read);
        a.files.close(g, Access::Read);
    });
}

#[test]
fn an_open_file_outlives_the_host_that_deleted_it() {
    for dies in [false, true] {
        on_volume(512 << 20, async |env, _| {
            let a = mount(env, "a").await;
            let b = mount(env, "b").await;
            let mut serve_b = Box::pin(b.serve());
            let (mut f, mut before) = (a.root(), 0);
            let scenario = async {
                make(&b, "first", pattern(1, 1)).await;
                before = free(&b).await;
                f = make(&a, "f", pattern(4 * MIB, 1)).await;
                b.files.open(f, Access::Write).await.expect("open");
                a.dirs.unlink(a.root(), b"f").await.expect("unlink");
                a.sync().await.expect("sync");
            };
            if dies {
                while_serving(join(a.serve(), &mut serve_b), scenario).await;
            } else {
                while_serving(&mut serve_b, then_unmount(&a, scenario)).await;
            }
            env.fence.release_liveness_lock(a.slot());
            let scenario = async {
                for round in 0..8 {
                    exercise(&b, f, round).await;
                    sleep(env, 20_000).await;
                }
                b.files.close(f, Access::Write);
                wait_until_freed(env, &b, before).await;
                b.unmount().await.expect("unmount");
            };
            join(serve_b, scenario).await;
            check_clean(env).await;
        });
    }
}

#[test]
fn an_open_deleted_file_is_freed_when_its_opener_dies() {
    on_volume(512 << 20, async |env, _| {
        let a = mount(env, "a").await;
        let b = mount(env, "b").await;
        let mut serve_a = Box::pin(a.serve());
        let before = while_serving(join(b.serve(), &mut serve_a), async {
            make(&a, "first", pattern(1, 1)).await;
            let before = free(&a).await;
            let f = make(&a, "f", pattern(4 * MIB, 1)).await;
            b.files.open(f, Access::Read).await.expect("open");
            a.dirs.unlink(a.root(), b"f").await.expect("unlink");
            sleep(env, 3000).await;
            b.data.read(f, 0, 1).await.expect("is open");
            before
        })
        .await;
        // `b` dies: it is no longer polled.
        env.fence.release_liveness_lock(b.slot());
        let scenario = async {
            wait_until_freed(env, &a, before).await;
            a.unmount().await.expect("unmount");
        };
        join(serve_a, scenario).await;
        check_clean(env).await;
    });
}

#[test]
fn a_disk_with_snapshots_stays_while_another_host_has_it_open() {
    on_shared_volume(512 << 20, async |env, lun, a, b| {
        let d = disk(a, "d", 8 << 20).await;
        a.data.write(d, 0, pattern(MIB, 1)).await.expect("write");
        a.disks.snapshot(d, b"s").await.expect("snapshot");
        b.files.open(d, Access::Write).await.expect("open");
        assert_eq!(a.dirs.unlink(a.root(), b"d").await.expect_err("in use").kind, Kind::Busy);
        b.files.open(d, Access::Read).await.expect("open");
        b.files.close(d, Access::Write);
        a.dirs.unlink(a.root(), b"d").await.expect("unlink");
        sleep(env, 20_000).await;
        assert!(b.data.read(d, 0, MIB).await.expect("is open") == pattern(MIB, 1));
        b.files.close(d, Access::Read);
        sleep(env, 60_000).await;
        assert!(is_freed(lun, b, d));
    });
}

/// One query covers many files, and unlink does not wait for it.
#[test]
fn mass_deletion_batches_opener_queries() {
    on_volume(512 << 20, async |env, lun| {
        let a = mount(env, "a").await;
        let b = mount(env, "b").await;
        let c = mount(env, "c").await;
        let scenario = async {
            let names: Vec<String> = (0..600).map(|n| format!("f{n}")).collect();
            let mut files = Vec::new();
            for name in &names {
                files.push(make(&a, name, vec![1]).await);
            }
            a.sync().await.expect("sync");
            let rings = a.counters().rings;
            let removals = names.iter().map(|name| a.dirs.unlink(a.root(), name.as_bytes()));
            for removed in join_all(removals).await {
                removed.expect("unlinks");
            }
            within(env, 10_000, async {
                for file in &files {
                    while !is_freed(lun, &a, *file) {
                        sleep(env, 10).await;
                    }
                }
            })
            .await;
            assert!(a.counters().rings - rings < 200, "{}", a.counters().rings - rings);
        };
        then_unmount(&c, then_unmount(&b, then_unmount(&a, scenario))).await;
        check_clean(env).await;
    });
}

#[test]
fn a_hung_host_keeps_its_files_until_it_is_recovered() {
    on_volume(512 << 20, async |env, lun| {
        let a = mount(env, "a").await;
        let b = mount(env, "b").await;
        let mut serve_a = Box::pin(a.serve());
        let f = while_serving(join(b.serve(), &mut serve_a), async {
            let f = make(&a, "f", pattern(4 * MIB, 1)).await;
            b.files.open(f, Access::Read).await.expect("open");
            f
        })
        .await;
        // `b` hangs: it is not polled but holds its liveness lock.
        let scenario = async {
            a.dirs.unlink(a.root(), b"f").await.expect("does not wait");
            sleep(env, 5000).await;
            assert!(!is_freed(lun, &a, f));
            wait_for_takeovers(env, &a, 1).await;
            within(env, 60_000, async {
                while !is_freed(lun, &a, f) {
                    sleep(env, 100).await;
                }
            })
            .await;
            a.unmount().await.expect("unmount");
        };
        join(serve_a, scenario).await;
        check_clean(env).await;
    });
}

/// Such queries must not fill a doorbell, which lock requests need too.
#[test]
fn an_unanswered_opener_query_is_withdrawn() {
    on_volume(512 << 20, async |env, lun| {
        let a = mount(env, "a").await;
        let b = mount(env, "b").await;
        let f = then_unmount(&a, async {
            let f = make(&a, "f", pattern(1, 1)).await;
            a.dirs.unlink(a.root(), b"f").await.expect("unlink");
            sleep(env, 100).await;
            f
        })
        .await;
        let slot = b.superblock().geometry().slot_offset(b.slot());
        let waiting = (0..DOORBELLS).filter(|entry| {
            let at = slot + (1 + u64::from(*entry)) * 512;
            let bytes = lun.get(at, SECTOR);
            let bell = Doorbell::decode(&bytes, b.superblock().volume, b.slot(), *entry);
            let bell = bell.expect("an entry");
            bell.state == BellState::Rung
                && bell.request == Request::RecheckFiles
                && bell.locks.contains(&f.addr)
        });
        assert_eq!(waiting.count(), 0);
    });
}

/// Runs `delete` on the host `a`, which unmounts after the first step of the freeing that follows.
async fn unmount_while_freeing(env: &Env, mut a: Host, b: &mut Host, delete: impl Future) {
    while_serving(join(&mut a.serve, &mut b.serve), delete).await;
    // Its query is sent, and acknowledged before the unmount begins.
    while_serving(&mut a.serve, sleep(env, 100)).await;
    while_serving(&mut b.serve, sleep(env, 500)).await;
    let (unmounted, _) = join(a.volume.unmount(), a.serve).await;
    unmounted.expect("unmount");
}

/// Runs `read` until it has submitted a read of `inode`, and returns that request, which is held.
async fn hold_at_inode<T: std::fmt::Debug>(
    lun: &MemoryLun,
    hosts: [&mut Host; 2],
    inode: BlockNo,
    read: impl Future<Output = T> + Unpin,
) -> lunfs_testkit::Request {
    lun.once(Fault::Hold, move |it| it.op == Op::Read && it.covers(inode.offset()));
    let [a, b] = hosts;
    let [held] = while_serving(join(read, join(&mut a.serve, &mut b.serve)), lun.wait_held()).await;
    held
}

fn inode_on_lun(lun: &MemoryLun, host: &Volume, id: BlockNo) -> Inode {
    let at = id.plus(1);
    Inode::decode(&lun.get(at.offset(), BLOCK), host.superblock().volume, at).expect("an inode")
}

/// A host unmounted after it had emptied a deleted file, and before it had marked it deleted. A
/// lookup that had found the name just before returned the file with a size of zero.
#[test]
fn a_partly_freed_file_is_gone_for_every_reader() {
    on_volume(256 << 20, async |env, lun| {
        let (mut a, mut b) = (mount_host(env, "a").await, mount_host(env, "b").await);
        let (deleter, reader) = (a.volume.clone(), b.volume.clone());
        let f = while_serving(&mut a.serve, make(&deleter, "f", pattern(12_288, 1))).await;
        let mut lookup = reader.dirs.lookup(reader.root(), b"f");
        let held = hold_at_inode(lun, [&mut a, &mut b], f.addr, &mut lookup).await;
        let unlink = async { deleter.dirs.unlink(deleter.root(), b"f").await.expect("unlink") };
        unmount_while_freeing(env, a, &mut b, unlink).await;
        let left = inode_on_lun(lun, &reader, f.addr);
        assert_eq!((left.kind, left.size), (lunfs_format::FileKind::File, 0));

        lun.release(&held);
        let reads = async {
            assert_eq!(lookup.await.map(|it| it.size).map_err(|e| e.kind), Err(Kind::NotFound));
            assert_eq!(reader.files.getattr(f).await.expect_err("is gone").kind, Kind::Stale);
            // Enough of them to acquire the lock.
            for _ in 0..8 {
                assert_eq!(reader.data.read(f, 0, 1).await.expect_err("is gone").kind, Kind::Stale);
            }
            assert!(reader.files.cacheable_attr(f).is_none());
            reader.unmount().await.expect("unmount");
        };
        join(b.serve, reads).await;
        check_clean(env).await;
    });
}

/// `stat` reads a disk and then its top, which a rollback may have replaced in between.
#[test]
fn a_disk_does_not_show_the_size_of_a_partly_freed_top() {
    on_volume(256 << 20, async |env, lun| {
        let (mut a, mut b) = (mount_host(env, "a").await, mount_host(env, "b").await);
        let (owner, reader) = (a.volume.clone(), b.volume.clone());
        let d = while_serving(&mut a.serve, async {
            let d = disk(&owner, "d", 8 << 20).await;
            owner.disks.snapshot(d, b"s").await.expect("snapshot");
            owner.data.write(d, 0, pattern(MIB, 1)).await.expect("write");
            d
        })
        .await;
        while_serving(join(&mut a.serve, &mut b.serve), reader.files.getattr(d))
            .await
            .expect("stat");
        let top = FileId::from(inode_on_lun(lun, &reader, d.addr).top.expect("a disk")).addr;
        let mut stat = reader.files.getattr(d);
        let held = hold_at_inode(lun, [&mut a, &mut b], top, &mut stat).await;
        let rollback = async { owner.disks.rollback(d, b"s").await.expect("rollback") };
        unmount_while_freeing(env, a, &mut b, rollback).await;
        let left = inode_on_lun(lun, &reader, top);
        assert_eq!((left.kind, left.size), (lunfs_format::FileKind::Layer, 0));

        lun.release(&held);
        let reads = async {
            assert_eq!(stat.await.expect("stat").size, 8 << 20);
            reader.unmount().await.expect("unmount");
        };
        join(b.serve, reads).await;
        check_clean(env).await;
    });
}
