//! Releasing locks on request.

use super::*;
use lunfs_core::lock::acquired;
use lunfs_core::{Sharing, XattrMode};
use lunfs_format::{RENAME_LOCK, Version};

#[test]
fn a_lock_that_changes_under_its_holder_self_fences_it() {
    for is_readable in [true, false] {
        with_pair(async |p| {
            p.put_lock(p.id.addr, acquired(&p.lock(p.id.addr), p.b.me(), 1));
            if !is_readable {
                p.lun.put(p.id.addr.offset(), &[0; SECTOR]);
            }
            p.request_release(&[p.id.addr]).await;
            assert!(fence_reason(p.a.stopped().expect("self-fenced")).contains("changed under"));
        });
    }
}

/// Such a lock results from a late compare-and-write, or a transfer to an interrupted waiter.
#[test]
fn a_lock_that_names_a_host_only_on_the_lun_is_released_on_request() {
    with_pair(async |p| {
        let (root, group) = (p.a.root().addr, p.group_of(p.id.addr));
        p.request_release(&[root, p.id.addr, group]).await;
        let journal = p.group_of(journal_headers(&p.lun, &p.a)[0].0);
        let foreign = p.b.locks()[0].addr;
        let locks = [journal, foreign, root, p.id.addr, group, RENAME_LOCK];
        for addr in locks.into_iter().filter(|addr| *addr != foreign) {
            let lock = acquired(&p.lock(addr), p.a.me(), 1);
            let generation = Version { count: lock.generation.count.max(2), ..lock.generation };
            p.put_lock(addr, Lock { generation, ..lock });
        }
        let skipped = [p.lock(journal), p.lock(foreign)];
        // A lock that cannot be acquired does not end the request either.
        p.lun.put(root.plus(1).offset(), &[0; BLOCK]);
        p.request_release(&locks).await;
        assert_eq!([p.lock(journal), p.lock(foreign)], skipped);
        for addr in &locks[3..] {
            assert_eq!(p.lock(*addr).holder, None, "lock {addr}");
        }
    });
}

#[test]
fn a_transfer_also_releases_idle_files_nearby_but_no_other_lock() {
    with_pair(async |p| {
        let (list, group) = (p.orphan_list(), p.group_of(p.id.addr));
        let wanted = synced_file(&p.a, b"wanted").await;
        let (busy, dirty) = (synced_file(&p.a, b"busy").await, synced_file(&p.a, b"dirty").await);
        let _io = p.direct_read(busy).await;
        p.sleep(1000).await;
        put(&p.a, dirty, EXTENT, b"pending").await;
        p.send(p.bell(Transfer, &[wanted.addr])).await;
        assert_eq!(p.lock(wanted.addr).holder, Some(p.b.me()));
        assert_eq!([p.id, dirty].map(|id| p.lock(id.addr).holder), [None; 2]);
        assert_eq!([busy.addr, list, group].map(|addr| holds(&p.a, addr)), [true; 3]);
        assert_eq!(p.b.data.read(dirty, EXTENT, 7).await.expect("read"), b"pending");
    });
}

#[test]
fn groups_and_the_orphan_list_are_released_alone() {
    with_pair(async |p| {
        let held = p.a.locks().len();
        p.request_release(&[p.orphan_list(), p.group_of(p.id.addr)]).await;
        assert_eq!(p.a.locks().len(), held - 2);
    });
}

#[test]
fn a_group_is_released_once_a_write_into_it_is_complete_and_mapped() {
    with_pair(async |p| {
        p.sleep(1000).await;
        p.path_a.once(Fault::Hold, |request| request.data.starts_with(b"slow"));
        let request = async {
            let [write] = p.lun.wait_held().await;
            let group = p.group_of(BlockNo(write.at / 4096));
            p.request_release(&[group]).await;
            assert_eq!(p.lock(group).holder, Some(p.a.me()));
            p.lun.release(&write);
            p.sleep(100).await;
            assert_eq!(p.lock(group).holder, None);
        };
        join(put(&p.a, p.id, EXTENT, b"slow"), request).await;
        assert_eq!(p.b.data.read(p.id, EXTENT, 4).await.expect("read"), b"slow");
        check_mounted(&p.env).await;
    });
}

#[test]
fn a_file_that_cannot_be_written_back_keeps_its_lock_and_its_group() {
    with_pair(async |p| {
        let group = p.break_write_back().await;
        for addr in [p.id.addr, group] {
            p.request_release(&[addr]).await;
            p.sleep(300).await;
            assert_eq!(p.lock(addr).holder, Some(p.a.me()));
        }
        assert!(!holds(&p.a, p.a.root().addr), "its neighbour is released");
        p.path_a.clear_rules();
        assert!(bytes(&p.b, p.id).await == pattern(EXTENT as usize, 2));
        p.sleep(100).await;
        assert!(holds(&p.a, group), "the failed request no longer waits for the group");
    });
}

#[test]
fn an_open_file_keeps_its_lock_until_its_opener_entry_is_stored() {
    with_pair(async |p| {
        for name in ["user.a", "user.b", "user.c", "user.d", "user.e", "user.f"] {
            let set = p.a.files.set_xattr(p.id, name.as_bytes(), &[1; 900], XattrMode::Any);
            set.await.expect("set_xattr");
        }
        // Drop the attribute tree from the cache, and open the file without reading the tree.
        p.request_release(&[p.id.addr]).await;
        let groups = p.a.superblock().geometry().group_start(0).offset();
        let inode = p.id.addr.offset()..p.id.addr.plus(2).offset();
        intercept(&p.path_a, Some(Fault::Fail), move |r| {
            r.op == Op::Read && r.at >= groups && !inode.contains(&r.at)
        });
        p.a.data.write(p.id, 0, vec![1]).await.expect_err("a write needs the tree too");
        assert!(holds(&p.a, p.id.addr));
        p.a.files.open_new(p.id);
        let mut open = p.b.files.open(p.id, Access::Write);
        p.assert_blocked(600, &mut open).await;
        p.path_a.clear_rules();
        assert_eq!(open.await.expect("open"), Sharing::SharedWith(vec![p.a.me()]));
    });
}

#[test]
fn a_lock_that_cannot_be_written_stays_held() {
    with_pair(async |p| {
        let offset = p.id.addr.offset();
        intercept(&p.path_a, Some(Fault::Fail), move |request| request.at == offset);
        p.request_release(&[p.id.addr]).await;
        assert!(holds(&p.a, p.id.addr));
        p.path_a.clear_rules();
        assert_eq!(bytes(&p.b, p.id).await, pattern(LEN, 1));
    });
}

#[test]
fn repeated_requests_for_an_open_file_cause_one_release() {
    with_pair(async |p| {
        p.a.files.open(p.id, Access::Write).await.expect("open");
        let (io, generation) = (p.direct_read(p.id).await, p.lock(p.id.addr).generation);
        for _ in 0..2 {
            p.request_release(&[p.id.addr]).await;
        }
        drop(io);
        p.sleep(100).await;
        assert_eq!((p.a.stopped(), p.lock(p.id.addr).generation), (None, generation.next()));
    });
}
