//! Bytes that somebody else moves between the disk and a guest's memory.

use crate::support::disks::*;
use crate::support::moody::{Moody, World, world};
use crate::support::*;
use lunfs_core::env::Env;
use lunfs_core::{Fallocate, FileId, Transfer, Volume};

/// Writes as a guest does whose memory the disk reaches.
async fn moved(env: &Env, v: &Volume, at: u64, bytes: &[u8]) -> Transfer {
    let d = v.lookup(v.root(), b"d").await.expect("is there").id;
    let leave = v.transfer_to(d, at, bytes.len() as u64).await.expect("works");
    let transfer = leave.expect("whole grains of a disk");
    let mut rest = bytes;
    for piece in &transfer.pieces {
        let (some, behind) = rest.split_at(piece.len as usize);
        let place = piece.at.expect("what is written has a place");
        env.lun.write(place, some.to_vec(), false, transfer.until).await.expect("writes");
        rest = behind;
    }
    transfer
}

/// What another host reads, after it has recovered one that died while its records hung.
async fn read_after(env: &Env, device: &Moody, a: &Volume, d: FileId, at: u64) -> Vec<u8> {
    device.well();
    env.fence.leave(a.slot());
    let b = mount(env, "b").await;
    left_after(&b, async { b.read(d, at, 4096).await.expect("reads") }).await
}

/// R11: a guest hears that its write is done, asks for a flush, and hears of that, too, before the
/// core knows of the write. It had found nothing to flush.
#[test]
fn a_flush_covers_what_was_answered_and_not_noted_yet() {
    let World { env, time, disk: device } = world();
    block_on(&time, async {
        formatted(&env).await;
        let a = mount(&env, "a").await;
        let d = beside(a.serve(), async {
            let d = disk(&a, "d", MIB).await;
            put(&a, d, 0, &pattern(8192, 1)).await;
            a.fsync(d).await.expect("syncs");
            let transfer = moved(&env, &a, 4096, &pattern(4096, 2)).await;
            within(&env, 1_000, a.fsync(d)).await.expect("syncs");
            device.hang_records();
            device.lose_power();
            transfer.wrote();
            d
        })
        .await;
        let found = read_after(&env, &device, &a, d, 4096).await;
        assert_eq!(found, pattern(4096, 2), "it was flushed");
    });
}

/// The places are those of the layer that shows, and what is a hole reads zero.
#[test]
fn what_is_moved_from_a_disk_is_what_it_shows() {
    let World { env, time, .. } = world();
    block_on(&time, async {
        formatted(&env).await;
        on_two_hosts(&env, async |a, _| {
            let d = disk(a, "d", MIB).await;
            put(a, d, 0, &pattern(16 << 10, 1)).await;
            a.snapshot(d, b"s").await.expect("freezes");
            // The first write gives the new layer its map.
            put(a, d, 0, &pattern(16 << 10, 1)[..4096]).await;
            for (at, len) in [(4096, 4096), (0, 8192), (EXTENT, 4096)] {
                let direct = a.transfer_to(d, at, len).await.expect("works");
                assert!(direct.is_none(), "a write that changes the map is not direct");
            }
            put(a, d, 4096, &pattern(4096, 3)).await;
            moved(&env, a, 4096, &pattern(4096, 2)).await.wrote();
            let len = 32 << 10;
            let transfer = a.transfer_from(d, 0, len).await.expect("works").expect("is mapped");
            let mut found = Vec::new();
            for piece in &transfer.pieces {
                let len = piece.len as usize;
                match piece.at {
                    Some(at) => found.extend(env.lun.read(at, len).await.expect("reads")),
                    None => found.resize(found.len() + len, 0),
                }
            }
            transfer.may_believe().await.expect("the lease is open");
            let shown = [pattern(16 << 10, 1), vec![0; 16 << 10]].concat();
            let shown = [&shown[..4096], &pattern(4096, 2), &shown[8192..]].concat();
            assert_eq!(found, shown);
            assert_eq!(a.read(d, 0, len as usize).await.expect("reads"), shown);
        })
        .await;
    });
}

#[test]
fn a_transfer_may_end_with_the_disk_and_is_flushed_once() {
    let World { env, time, disk: device } = world();
    block_on(&time, async {
        formatted(&env).await;
        let a = mount(&env, "a").await;
        left_after(&a, async {
            let d = disk(&a, "d", MIB).await;
            put(&a, d, MIB - 4096, &pattern(4096, 1)).await;
            moved(&env, &a, MIB - 4096, &pattern(4096, 2)).await.wrote();
            let last = a.transfer_from(d, MIB - 4096, 4096).await.expect("works");
            assert!(last.is_some_and(|last| last.pieces[0].at.is_some()));
            a.fsync(d).await.expect("syncs");
            let flushes = device.ram.flushes.get();
            a.fsync(d).await.expect("syncs");
            assert_eq!(device.ram.flushes.get(), flushes, "nothing was written since");
        })
        .await;
    });
}

/// A merge copied a grain next to others, and the guest wrote straight to the new place. Its daemon
/// died before that was recorded: the grain showed where it had been before, without those bytes.
#[test]
fn what_a_merge_copied_is_recorded_before_a_guest_writes_to_it() {
    // The smaller map goes: that of the layer below, or that of the top. A merge turns round when
    // the guest writes more than the layer below has.
    for (below, above, later) in [(1, 4, 0), (4, 1, 0), (8, 4, 24)] {
        let World { env, time, disk: device } = world();
        block_on(&time, async {
            formatted(&env).await;
            let a = mount(&env, "a").await;
            let d = beside(a.serve(), async {
                let d = disk(&a, "d", 16 * MIB).await;
                for (blocks, grains) in [(below, 8), (above, 6)] {
                    for n in 0..blocks {
                        put(&a, d, n * EXTENT, &pattern(grains << 12, 1)).await;
                    }
                    if grains == 8 {
                        a.snapshot(d, b"s").await.expect("freezes");
                    }
                }
                a.open(d, Access::Write).await.expect("opens");
                a.delete_snapshot(d, b"s").await.expect("deletes");
                while a.counters().layers_merged == 0 {
                    let leave = a.transfer_to(d, 7 << 12, 4096).await.expect("works");
                    if leave.map(drop).is_some() {
                        break;
                    }
                    // Whoever may not move bytes writes as others do.
                    put(&a, d, 40 * EXTENT, &[3; 4096]).await;
                    let has_begun = a.counters().merges_copied > 0;
                    for n in (0..later).filter(|_| has_begun) {
                        put(&a, d, (n + 16) * EXTENT, &pattern(64 << 12, 3)).await;
                    }
                    sleep(&env, 1).await;
                }
                put(&a, d, 40 * EXTENT, &[3; 4096]).await;
                moved(&env, &a, 7 << 12, &pattern(4096, 2)).await.wrote();
                device.hang_records();
                d
            })
            .await;
            let found = read_after(&env, &device, &a, d, 7 << 12).await;
            assert!(found == pattern(4096, 2), "{below} and {above}: an old grain shows");
        });
    }
}

/// A file was given its space under its guest, and a short run became a longer one elsewhere. The
/// guest wrote straight to the new place, its daemon died, and the old one showed.
#[test]
fn where_a_run_was_made_longer_is_recorded_before_a_guest_writes_there() {
    let World { env, time, disk: device } = world();
    block_on(&time, async {
        formatted(&env).await;
        let a = mount(&env, "a").await;
        let d = beside(a.serve(), async {
            let d = disk(&a, "d", 8192).await;
            put(&a, d, 0, &pattern(8192, 1)).await;
            resize(&a, d, MIB).await;
            a.open(d, Access::Write).await.expect("opens");
            a.fsync(d).await.expect("syncs");
            let all = Fallocate::Allocate { keep_size: true };
            a.fallocate(d, 0, MIB, all).await.expect("gives it space");
            let transfer = moved(&env, &a, 0, &pattern(4096, 2)).await;
            transfer.wrote();
            device.hang_records();
            d
        })
        .await;
        let found = read_after(&env, &device, &a, d, 0).await;
        assert!(found == pattern(4096, 2), "the old place shows");
    });
}
