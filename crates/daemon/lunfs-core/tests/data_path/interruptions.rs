//! Operations that fail or lose their lock part-way.

use std::pin::pin;

use super::*;

/// The page is still current when its write-back begins to wait for the guard.
#[test]
fn a_page_that_goes_stale_while_it_waits_for_the_guard_is_not_written() {
    on_used_volume(32 * MIB, async |env, lun| {
        on_two_hosts(env, async |a, b| {
            let id = create(env, a, &[Write(0, 2 * B), Fsync]).await;
            a.files.open(id, Access::Write).await.expect("open");
            a.data.read_for_cache(id, 0, 1).await.expect("read");
            let changes = a.inodes.remote_changes(id);
            put(a, id, B, &[1; 4096]).await;
            // Stalls the release of the lock.
            lun.once(Fault::Hold, |request| request.op == Op::Flush);
            let mut remote = pin!(put(b, id, 0, &[2; 4096]));
            let [flush] = while_serving(&mut remote, lun.wait_held()).await;
            // Queues ahead of the page and acquires the lock again.
            let mut local = a.data.append(id, vec![4]);
            assert!(is_blocked(env, 0, &mut local).await);
            let mut page = a.data.write_back_cached(id, 0, vec![3; 4096], changes);
            assert!(is_blocked(env, 0, &mut page).await);
            lun.release(&flush);
            let (stale, ((), appended)) = join(page, join(remote, local)).await;
            assert_eq!((error_kind(stale), appended), (Some(Kind::Stale), Ok(2 * B)));
            assert_eq!(bytes(a, id).await[0], 2);
        })
        .await;
    });
}

#[test]
fn a_write_that_fails_before_writing_keeps_the_timestamps() {
    on_host(32 * MIB, async |env, lun, v| {
        let id = create(env, v, &[Write(0, B), Fsync]).await;
        let before = v.files.getattr(id).await;
        fail_reads_of(lun, v, id, 0).await;
        assert_eq!(error_kind(Write(0, 1).run(env, v, id, 9).await), Some(Kind::Io));
        assert_eq!(v.files.getattr(id).await, before);
    });
}

/// Makes the block at offset `at` of a file unreadable.
async fn fail_reads_of(lun: &MemoryLun, v: &Volume, id: FileId, at: u64) {
    let io = v.data.map_direct_read(id, at, 512).await.expect("map").expect("direct");
    let at = io.segments[0].at.expect("mapped");
    lun.set_rule(move |r| (r.op == Op::Read && r.covers(at)).then_some(Fault::Fail));
}

/// The failed step has cached the chain below the lower layer. If that stayed, the snapshot that
/// later takes over the layer would be read without it.
#[test]
fn a_snapshot_merged_into_a_layer_whose_resize_had_failed_keeps_its_data() {
    on_host(32 * MIB, async |env, lun, v| {
        let setup = [Write(0, 5000), Snapshot];
        let id = create(env, v, &setup).await;
        resize(v, id, E).await;
        fail_reads_of(lun, v, id, B).await;
        v.disks.delete_snapshot(id, b"s1").await.expect("delete_snapshot");
        sleep(env, 15_000).await;
        assert_eq!(v.counters().layers_merged, 0);
        lun.clear_rules();
        // The sizes match again, so the retry does not resize the layer.
        resize(v, id, 5000).await;
        v.disks.snapshot(id, b"new").await.expect("snapshot");
        while v.counters().layers_merged == 0 {
            sleep(env, 100).await;
        }
        assert!(v.disks.read_snapshot(id, b"new", 0, 5000).await == Ok(contents(&setup)));
    });
}

/// The last block of the lower layer has truncated bytes, which only the upper layer's limit hides.
#[test]
fn a_merge_that_cannot_zero_the_tail_of_a_layer_keeps_it_hidden() {
    on_host(32 * MIB, async |env, lun, v| {
        let setup = [Write(0, 2 * B), Resize(5000), Snapshot, Resize(E)];
        let id = create(env, v, &setup).await;
        fail_reads_of(lun, v, id, B).await;
        v.disks.delete_snapshot(id, b"s2").await.expect("delete_snapshot");
        sleep(env, 15_000).await;
        lun.clear_rules();
        assert_eq!(v.counters().layers_merged, 0);
        assert!(bytes(v, id).await == contents(&setup));
    });
}

/// Space keeps trickling in, so the last attempt leaves reserved extents pending.
#[test]
fn undoing_an_allocation_frees_the_extents_of_its_last_attempt() {
    on_host(64 * MIB, async |env, lun, v| {
        let filler = create(env, v, &[Allocate(0, 150 * E), Fsync]).await;
        let id = create(env, v, &[Fsync]).await;
        lun.set_rule(|request| request.writes(kind::JOURNAL_RECORD).then_some(Fault::Hold));
        let trickle = async {
            for n in 0..150 {
                Punch(n * E, (n + 1) * E).run(env, v, filler, 0).await.expect("punch");
                let [record] = lun.wait_held().await;
                lun.release(&record);
            }
        };
        let failed = while_serving(trickle, Allocate(0, 1 << 30).run(env, v, id, 0)).await;
        lun.clear_rules();
        lun.held().iter().for_each(|record| lun.release(record));
        assert_eq!(error_kind(failed), Some(Kind::NoSpace));
        assert_eq!(size_and_blocks(v, id).await, (0, 0));
    });
}

/// Unmount would not wait for that write-back.
#[test]
fn a_seek_during_unmount_starts_no_write_back() {
    on_used_volume(32 * MIB, async |env, lun| {
        let Host { volume: v, mut serve } = mount_host(env, "a").await;
        let id = while_serving(&mut serve, create(env, &v, &[Write(0, B)])).await;
        let other = while_serving(&mut serve, create(env, &v, &[Write(0, B)])).await;
        put(&v, id, E, &[1]).await;
        let mut read = v.data.read(other, 0, 1);
        assert!(is_blocked(env, 0, &mut read).await);
        let mut unmount = pin!(v.unmount());
        assert!(is_blocked(env, 1, &mut unmount).await);
        let flushes = lun.stats().flushes;
        assert_eq!(error_kind(v.data.seek(id, 0, Seek::Hole).await), Some(Kind::Stopped));
        assert_eq!(lun.stats().flushes, flushes);
    });
}
