//! Direct I/O between the LUN and guest memory, which the core only maps.

use crate::support::disks::*;
use crate::support::*;
use lunfs_core::env::Env;
use lunfs_core::{DirectIo, Fallocate, FileId, Volume};

/// Writes directly to the LUN, as a guest's I/O thread does.
async fn write_direct(env: &Env, v: &Volume, at: u64, bytes: &[u8]) -> DirectIo {
    let d = v.dirs.lookup(v.root(), b"d").await.expect("lookup").id;
    let permit =
        v.data.map_direct_write(d, at, bytes.len() as u64).await.expect("map_direct_write");
    let transfer = permit.expect("whole blocks of a disk");
    let mut rest = bytes;
    for piece in &transfer.segments {
        let (some, tail) = rest.split_at(piece.len as usize);
        let offset = piece.at.expect("a direct write is mapped");
        env.lun.write(offset, some.to_vec(), false, transfer.until).await.expect("write");
        rest = tail;
    }
    transfer
}

/// Kills `a`, whose records hang, and reads a block on the host that recovers it.
async fn read_after(env: &Env, lun: &MemoryLun, a: &Volume, d: FileId, at: u64) -> Vec<u8> {
    lun.clear_rules();
    env.fence.release_liveness_lock(a.slot());
    let b = mount(env, "b").await;
    then_unmount(&b, async { b.data.read(d, at, 4096).await.expect("read") }).await
}

/// R11: the guest saw its write complete and sent a flush before the core learned of the write. The
/// core found nothing to flush.
#[test]
fn a_flush_covers_direct_writes_not_yet_reported_to_the_core() {
    on_volume(DEFAULT_SIZE, async |env, lun| {
        let a = mount(env, "a").await;
        let d = while_serving(a.serve(), async {
            let d = disk(&a, "d", MIB).await;
            put(&a, d, 0, &pattern(8192, 1)).await;
            a.data.fsync(d).await.expect("fsync");
            let transfer = write_direct(env, &a, 4096, &pattern(4096, 2)).await;
            within(env, 1_000, a.data.fsync(d)).await.expect("syncs");
            hang_records(lun);
            lun.lose_power();
            transfer.complete_write();
            d
        })
        .await;
        let found = read_after(env, lun, &a, d, 4096).await;
        assert_eq!(found, pattern(4096, 2), "it was flushed");
    });
}

/// Each block comes from the topmost layer that has it; holes read as zeroes.
#[test]
fn a_direct_read_follows_the_backing_chain() {
    on_shared_volume(DEFAULT_SIZE, async |env, _, a, _| {
        let d = disk(a, "d", MIB).await;
        put(a, d, 0, &pattern(16 << 10, 1)).await;
        a.disks.snapshot(d, b"s").await.expect("snapshot");
        // The first write gives the new layer its map.
        put(a, d, 0, &pattern(16 << 10, 1)[..4096]).await;
        for (at, len) in [(4096, 4096), (0, 8192), (EXTENT, 4096)] {
            let direct = a.data.map_direct_write(d, at, len).await.expect("map_direct_write");
            assert!(direct.is_none(), "a write that changes the map is not direct");
        }
        put(a, d, 4096, &pattern(4096, 3)).await;
        write_direct(env, a, 4096, &pattern(4096, 2)).await.complete_write();
        let len = 32 << 10;
        let transfer =
            a.data.map_direct_read(d, 0, len).await.expect("map_direct_read").expect("is mapped");
        let mut found = Vec::new();
        for piece in &transfer.segments {
            let len = piece.len as usize;
            match piece.at {
                Some(at) => found.extend(env.lun.read(at, len).await.expect("read")),
                None => found.resize(found.len() + len, 0),
            }
        }
        transfer.confirm_read().await.expect("the lease is open");
        let shown = [pattern(16 << 10, 1), vec![0; 16 << 10]].concat();
        let shown = [&shown[..4096], &pattern(4096, 2), &shown[8192..]].concat();
        assert_eq!(found, shown);
        assert_eq!(a.data.read(d, 0, len as usize).await.expect("read"), shown);
    });
}

#[test]
fn direct_io_reaches_the_last_block_and_is_flushed_once() {
    on_volume(DEFAULT_SIZE, async |env, lun| {
        let a = mount(env, "a").await;
        then_unmount(&a, async {
            let d = disk(&a, "d", MIB).await;
            put(&a, d, MIB - 4096, &pattern(4096, 1)).await;
            write_direct(env, &a, MIB - 4096, &pattern(4096, 2)).await.complete_write();
            let last = a.data.map_direct_read(d, MIB - 4096, 4096).await.expect("map_direct_read");
            assert!(last.is_some_and(|last| last.segments[0].at.is_some()));
            a.data.fsync(d).await.expect("fsync");
            let flushes = lun.stats().flushes;
            a.data.fsync(d).await.expect("fsync");
            assert_eq!(lun.stats().flushes, flushes, "nothing was written since");
        })
        .await;
    });
}

/// A merge relocated a block, and the guest wrote directly to the new address. The daemon died
/// before the commit, so the map still pointed to the old data.
#[test]
fn a_merged_block_is_committed_before_a_direct_write_to_it() {
    // The smaller map is merged into the larger. The direction reverses once the guest has written
    // more than the lower layer holds.
    for (below, above, later) in [(1, 4, 0), (4, 1, 0), (8, 4, 24)] {
        on_volume(DEFAULT_SIZE, async |env, lun| {
            let a = mount(env, "a").await;
            let d = while_serving(a.serve(), async {
                let d = disk(&a, "d", 16 * MIB).await;
                for (extents, blocks) in [(below, 8), (above, 6)] {
                    for n in 0..extents {
                        put(&a, d, n * EXTENT, &pattern(blocks << 12, 1)).await;
                    }
                    if blocks == 8 {
                        a.disks.snapshot(d, b"s").await.expect("snapshot");
                    }
                }
                a.files.open(d, Access::Write).await.expect("open");
                a.disks.delete_snapshot(d, b"s").await.expect("delete_snapshot");
                while a.counters().layers_merged == 0 {
                    let permit =
                        a.data.map_direct_write(d, 7 << 12, 4096).await.expect("map_direct_write");
                    if permit.map(drop).is_some() {
                        break;
                    }
                    // Without a permit, the guest uses the copying path.
                    put(&a, d, 40 * EXTENT, &[3; 4096]).await;
                    let has_begun = a.counters().merges_copied > 0;
                    for n in (0..later).filter(|_| has_begun) {
                        put(&a, d, (n + 16) * EXTENT, &pattern(64 << 12, 3)).await;
                    }
                    sleep(env, 1).await;
                }
                put(&a, d, 40 * EXTENT, &[3; 4096]).await;
                write_direct(env, &a, 7 << 12, &pattern(4096, 2)).await.complete_write();
                hang_records(lun);
                d
            })
            .await;
            let found = read_after(env, lun, &a, d, 7 << 12).await;
            assert!(found == pattern(4096, 2), "{below} and {above}: stale block");
        });
    }
}

/// Preallocation replaced a short run by a longer one, and the guest wrote directly to it. The
/// daemon died before the commit, so the map still pointed to the old run.
#[test]
fn a_relocated_run_is_committed_before_a_direct_write_to_it() {
    on_volume(DEFAULT_SIZE, async |env, lun| {
        let a = mount(env, "a").await;
        let d = while_serving(a.serve(), async {
            let d = disk(&a, "d", 8192).await;
            put(&a, d, 0, &pattern(8192, 1)).await;
            resize(&a, d, MIB).await;
            a.files.open(d, Access::Write).await.expect("open");
            a.data.fsync(d).await.expect("fsync");
            let all = Fallocate::Allocate { keep_size: true };
            a.data.fallocate(d, 0, MIB, all).await.expect("gives it space");
            let transfer = write_direct(env, &a, 0, &pattern(4096, 2)).await;
            transfer.complete_write();
            hang_records(lun);
            d
        })
        .await;
        let found = read_after(env, lun, &a, d, 0).await;
        assert!(found == pattern(4096, 2), "read from the old run");
    });
}
