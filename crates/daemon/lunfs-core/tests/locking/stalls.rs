//! What a host may do while a lock, its lease or its unmount is stalled.

use super::*;
use futures_util::FutureExt;
use lunfs_format::{Heartbeat, HeartbeatState};

#[test]
fn a_request_for_a_busy_lock_does_not_occupy_its_doorbell_entry() {
    with_pair(async |p| {
        let _io = p.direct_read(p.id).await;
        p.request_release(&[p.id.addr]).await;
        assert!(holds(&p.a, p.id.addr));
        assert_eq!(p.bell_state(), BellState::Served);
    });
}

#[test]
fn a_request_ends_at_the_first_lock_that_cannot_be_written() {
    with_pair(async |p| {
        let (offset, group) = (p.id.addr.offset(), p.group_of(p.id.addr));
        intercept(&p.path_a, Some(Fault::Fail), move |request| request.at == offset);
        p.request_release(&[p.id.addr, group]).await;
        p.sleep(1000).await;
        assert_eq!((p.a.stopped(), p.lock(group).holder), (None, Some(p.a.me())));
    });
}

/// R1: another host may have removed the name by then.
#[test]
fn a_cached_name_is_not_reported_as_existing_after_a_self_fence() {
    with_pair(async |p| {
        let io = p.direct_read(p.id).await;
        let fence = async { io.end(&lunfs_core::DirectEnd::InDoubt("a test".into())) };
        let (linked, ()) = join(p.a.dirs.link(p.id, p.a.root(), b"f"), fence).await;
        assert_eq!(linked.expect_err("no lease").kind, Kind::Stopped);
    });
}

/// The holder of the second lock may need that group before it can release the lock.
#[test]
fn a_file_that_is_held_during_the_wait_for_a_second_lock_does_not_block_its_group() {
    with_pair(async |p| {
        let dir = p.a.dirs.create(p.a.root(), b"d", directory()).await.expect("mkdir").id;
        assert!(p.id.addr < dir.addr);
        p.request_release(&[dir.addr]).await;
        intercept(&p.path_a, Some(Fault::Hold), at(Op::Read, dir.addr));
        let writes = intercept(&p.path_a, None, |request| request.data.starts_with(b"pending"));
        let interfere = async {
            // After losing the directory four times, the task keeps the file's guard and waits.
            for round in 1..=4 {
                let [read] = p.lun.wait_held().await;
                if round == 4 {
                    put(&p.a, p.id, EXTENT, b"pending").await;
                }
                let io = p.direct_read(p.id).await;
                p.lun.release(&read);
                p.sleep(20).await;
                p.request_release(&[dir.addr]).await;
                drop(io);
            }
            let [read] = p.lun.wait_held().await;
            p.assert_blocked(10, p.a.files.getattr(p.id)).await;
            let group = p.group_of(BlockNo(writes.take()[0].at / 4096));
            p.request_release(&[group]).await;
            assert_eq!(p.lock(group).holder, None);
            p.path_a.clear_rules();
            p.lun.release(&read);
        };
        let both = join(p.a.dirs.link(p.id, dir, b"g"), interfere);
        within(&p.env, 5000, both).await.0.expect("link");
    });
}

#[test]
fn a_failed_write_back_is_not_retried_while_unmount_frees_the_slot() {
    with_pair(async |p| {
        let attempts = intercept(&p.path_a, None, at(Op::Read, p.orphan_list()));
        p.sleep(1000).await;
        p.break_write_back().await;
        let (volume, slot) = (p.a.superblock().volume, p.a.slot());
        p.path_a.once(Fault::Hold, move |request| {
            let sector = request.data.get(..SECTOR);
            let heartbeat = sector.and_then(|bytes| Heartbeat::decode(bytes, volume, slot).ok());
            heartbeat.is_some_and(|heartbeat| heartbeat.state == HeartbeatState::Free)
        });
        let watch = async {
            let [write] = p.lun.wait_held().await;
            attempts.take();
            p.sleep(1000).await;
            assert_eq!(attempts.take().len(), 0);
            p.lun.release(&write);
        };
        assert_eq!(join(p.a.unmount(), watch).await.0.expect_err("not written").kind, Kind::Io);
    });
}

/// The result of such a scan would be used only once the lease is renewed, and be stale by then.
#[test]
fn the_monitor_starts_no_scan_while_the_lease_is_expired() {
    with_pair(async |p| {
        p.b.unmount().await.expect("unmount");
        p.sleep(6000).await;
        intercept(&p.path_a, Some(Fault::Fail), |request| request.op != Op::Read);
        while p.a.files.getattr(p.id).now_or_never().is_some() {
            p.sleep(10).await;
        }
        let neighbour = p.a.superblock().geometry().slot_offset(p.b.slot());
        let scans = intercept(&p.path_a, None, move |request| request.covers(neighbour));
        p.sleep(2000).await;
        assert_eq!((p.a.stopped(), scans.take().len()), (None, 0));
    });
}

/// The operation that unmount waits for may in turn wait for the requesting host.
#[test]
fn requests_are_served_while_unmount_waits_for_an_operation() {
    with_pair(async |p| {
        let io = p.direct_read(synced_file(&p.a, b"busy").await).await;
        let transfer = async {
            within(&p.env, 1000, put(&p.b, p.id, 0, b"new")).await;
            drop(io);
        };
        join(p.a.unmount(), transfer).await.0.expect("unmount");
    });
}

#[test]
fn unmount_does_not_wait_for_the_pause_after_a_failed_write_back() {
    with_pair(async |p| {
        p.sleep(1000).await;
        p.break_write_back().await;
        p.sleep(600).await;
        p.path_a.clear_rules();
        within(&p.env, 500, p.a.unmount()).await.expect("unmount");
        assert!(bytes(&p.b, p.id).await == pattern(EXTENT as usize, 2));
    });
}

#[test]
fn a_change_that_frees_nothing_does_not_need_the_orphan_list() {
    with_pair(async |p| {
        let list = p.orphan_list();
        intercept(&p.path_a, Some(Fault::Fail), at(Op::Read, list));
        p.request_release(&[list]).await;
        synced_file(&p.a, b"g").await;
    });
}

#[test]
fn unmount_waits_for_the_release_of_an_idle_lock() {
    with_pair(async |p| {
        p.path_a.once(Fault::Hold, at(Op::CompareAndWrite, p.id.addr));
        p.a.limit_inodes(0);
        let [release] = p.lun.wait_held().await;
        let mut unmount = p.a.unmount();
        p.assert_blocked(1000, &mut unmount).await;
        p.lun.release(&release);
        unmount.await.expect("unmount");
    });
}

#[test]
fn a_busy_file_without_a_reservation_in_a_group_does_not_block_its_release() {
    with_pair(async |p| {
        let busy = synced_file(&p.a, b"busy").await;
        p.sleep(1000).await;
        put(&p.a, busy, 0, b"overwritten").await;
        let _io = p.direct_read(busy).await;
        let writes = intercept(&p.path_a, None, |request| request.data.starts_with(b"pending"));
        put(&p.a, p.id, EXTENT, b"pending").await;
        let group = p.group_of(BlockNo(writes.take()[0].at / 4096));
        p.request_release(&[group]).await;
        assert_eq!(p.lock(group).holder, None);
    });
}

/// The groups that it could not read any more must not pass for full ones.
#[test]
fn a_count_of_free_space_fails_if_the_host_self_fences_meanwhile() {
    with_pair(async |p| {
        let (io, first) = (p.direct_read(p.id).await, p.group_of(p.a.root().addr).offset());
        p.path_a.once(Fault::Hold, move |request| request.op == Op::Read && request.at >= first);
        let mut space = p.a.store.space();
        let [read] = while_serving(&mut space, p.lun.wait_held()).await;
        io.end(&lunfs_core::DirectEnd::InDoubt("a test".into()));
        p.lun.release(&read);
        assert_eq!(space.await.expect_err("no lease").kind, Kind::Stopped);
    });
}
