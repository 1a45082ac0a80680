//! Orphans are freed exactly once, and nothing else is freed with them.

use std::cell::RefCell;

use super::*;
use lunfs_core::XattrMode;
use lunfs_format::{Content, Incarnation, Lock, LockMode, Node, SlotNo, Tree};

/// Long enough for the next periodic pass over the orphan list.
const PASS_MS: u64 = 8_000;

async fn assert_all_freed(fx: &Fixture, case: impl std::fmt::Debug) {
    let report = fx.report().await;
    assert!(report.is_clean() && report.orphans == 0, "{case:?}: {report:#?}");
}

async fn unlink_while_open(host: &Volume, id: FileId, name: &str) {
    host.files.open(id, Access::Read).await.expect("open");
    host.dirs.unlink(host.root(), name.as_bytes()).await.expect("unlink");
}

/// Lists a file whose map and attributes have nodes.
async fn deleted_file(host: &Volume) -> FileId {
    let id = preallocated(host, "f", 150).await;
    host.files.set_xattr(id, b"user.a", &[7; 9000], XattrMode::Any).await.expect("set_xattr");
    unlink_while_open(host, id, "f").await;
    id
}

/// Lists a disk with a snapshot and a discarded extent.
async fn deleted_disk(host: &Volume) -> FileId {
    let id = disk(host, "d", MIB).await;
    put(host, id, 0, &[1; BLOCK]).await;
    host.disks.snapshot(id, b"s").await.expect("snapshot");
    host.data.fallocate(id, 0, EXTENT, Fallocate::PunchHole).await.expect("discard");
    unlink_while_open(host, id, "d").await;
    id
}

#[test]
fn a_crash_at_any_write_of_a_deletion_leaks_nothing() {
    with_groups(16, async |fx| {
        let images = Rc::new(RefCell::new(Vec::new()));
        let delete = async |host: &Volume| {
            let id = preallocated(host, "f", 2).await;
            unlink_while_open(host, id, "f").await;
            host.sync().await.expect("sync");
            let (images, lun, groups) = (images.clone(), fx.lun.path(), fx.group(0).offset());
            fx.lun.set_rule(move |request| {
                if request.op != Op::Read && request.at >= groups {
                    images.borrow_mut().push(lun.crash_image(|_| false));
                }
                None
            });
            host.files.close(id, Access::Read);
            sleep(&fx.env, 100).await;
            id
        };
        let id = fx.mounted(delete).await;
        for (n, image) in images.take().into_iter().enumerate() {
            let fx = fx.fork(image);
            let is_deleted = fx.lock(id.addr).mode == LockMode::Deleted;
            assert!(!is_deleted || fx.inode(id).kind == lunfs_format::FileKind::Deleted, "{n}");
            fx.mounted(async |_| sleep(&fx.env, 2 * PASS_MS).await).await;
            assert_eq!(fx.lock(id.addr).mode, LockMode::Deleted, "{n}");
            assert_all_freed(&fx, n).await;
        }
    });
}

/// A host died after it had marked the lock of an orphan as deleted. One misread made that lock a
/// suspect, its mark passed for damage, and the orphan was unlisted without being freed.
#[test]
fn a_misread_of_a_lock_that_is_marked_deleted_leaks_nothing() {
    with_groups(16, async |fx| {
        let image = Rc::new(RefCell::new(None));
        let delete = async |host: &Volume| {
            let id = preallocated(host, "f", 2).await;
            unlink_while_open(host, id, "f").await;
            host.sync().await.expect("sync");
            let image = image.clone();
            let lun = fx.lun.path();
            let volume = host.superblock().volume;
            fx.lun.set_rule(move |_| {
                let lock = Lock::decode(&lun.get(id.addr.offset(), SECTOR), volume, id.addr);
                if lock.is_ok_and(|lock| lock.mode == LockMode::Deleted) {
                    image.borrow_mut().get_or_insert_with(|| lun.crash_image(|_| true));
                }
                None
            });
            host.files.close(id, Access::Read);
            sleep(&fx.env, 100).await;
            id
        };
        let id = fx.mounted(delete).await;
        let image = image.take().expect("the lock was marked");
        for n in 0..8 {
            let fx = fx.fork(image.clone());
            fx.fault_nth(n, id.addr, Fault::FlipBit(id.addr.offset() + 100));
            fx.mounted(async |_| sleep(&fx.env, 3 * PASS_MS).await).await;
            assert_all_freed(&fx, n).await;
        }
    });
}

/// Frees the listed orphans once for each read of these kinds, with that read failing. When the
/// read of the list itself failed at mount, nothing was freed until the next deletion.
async fn reap_with_each_read_failing(fx: &Fixture, kinds: &'static [u16]) {
    for n in 0.. {
        let fx = fx.fork(fx.lun.image());
        let reap = async |_: &Volume| {
            let failed = fx.fail_nth_read(n, kinds);
            sleep(&fx.env, 2 * PASS_MS).await;
            fx.lun.clear_rules();
            failed.get()
        };
        let failed = fx.mounted(reap).await;
        assert_all_freed(&fx, n).await;
        if failed.is_none() {
            return assert!(n > 1, "only {n} reads");
        }
    }
}

#[test]
fn a_read_error_only_postpones_freeing_a_file() {
    with_groups(16, async |fx| {
        fx.mounted(deleted_file).await;
        reap_with_each_read_failing(fx, &[kind::NODE]).await;
    });
}

#[test]
fn a_read_error_only_postpones_freeing_a_disk() {
    with_groups(4, async |fx| {
        fx.mounted(deleted_disk).await;
        reap_with_each_read_failing(fx, &[kind::LOCK, kind::INODE, kind::GROUP]).await;
    });
}

#[test]
fn a_read_error_only_postpones_freeing_a_clone() {
    with_groups(4, async |fx| {
        fx.mounted(async |host| {
            let base = disk(host, "base", MIB).await;
            put(host, base, 0, &[1; BLOCK]).await;
            host.disks.snapshot(base, b"s").await.expect("snapshot");
            unlink_while_open(host, disks::clone(host, base, Some("s"), "c").await, "c").await;
        })
        .await;
        reap_with_each_read_failing(fx, &[kind::LOCK, kind::INODE]).await;
    });
}

#[test]
fn nodes_of_the_orphan_list_are_reused() {
    with_groups(4, async |fx| {
        fx.mounted(async |host| {
            for _ in 0..2 {
                let mut ids = Vec::new();
                for _ in 0..150 {
                    let created = host.dirs.create_unnamed(host.root(), file()).await;
                    ids.push(created.expect("create_unnamed").id);
                }
                ids.into_iter().for_each(|id| host.files.close(id, Access::Write));
                sleep(&fx.env, 2 * PASS_MS).await;
                // Shifts the inodes of the next round over the freed node.
                create(host, &fx.env.rng.next().to_string()).await;
            }
        })
        .await;
        assert_all_freed(fx, ()).await;
    });
}

/// Lists `count` runs: a new mount holds none of the groups in which it frees them.
async fn list_runs(fx: &Fixture, count: u64) -> FileId {
    let id = fx.mounted(async |host| preallocated(host, "runs", count).await).await;
    fx.mounted(async |host| {
        sleep(&fx.env, 1).await;
        // One at a time: a transaction joins adjacent runs.
        for left in (0..count).rev() {
            resize(host, id, left * EXTENT).await;
        }
        fx.orphan_list(host)
    })
    .await
}

#[test]
fn a_read_error_only_postpones_emptying_a_long_orphan_list() {
    with_groups(24, async |fx| {
        list_runs(fx, 250).await;
        check_clean(&fx.env).await;
        reap_with_each_read_failing(fx, &[kind::NODE]).await;
    });
}

#[test]
fn a_file_keeps_its_name_if_it_cannot_be_listed() {
    with_groups(24, async |fx| {
        let list = list_runs(fx, 250).await;
        let Content::Tree(Tree::Root(root)) = fx.inode(list).content else { panic!("inline") };
        fx.watch_reads(root, Some(Fault::Fail));
        fx.mounted(async |host| {
            assert_fails(host.dirs.unlink(host.root(), b"runs").await, Kind::Io, "");
            host.dirs.lookup(host.root(), b"runs").await.expect("lookup");
        })
        .await;
        fx.lun.clear_rules();
        check_clean(&fx.env).await;
    });
}

#[test]
fn a_stalled_pass_neither_piles_up_nor_prolongs_unmount() {
    with_groups(4, async |fx| {
        let list = list_runs(fx, 1).await;
        fx.fault_nth(0, fx.group(0), Fault::Hold);
        fx.mounted(async |_| {
            sleep(&fx.env, 3 * PASS_MS).await;
            let reads = fx.watch_reads(fx.group(0), Some(Fault::Fail));
            fx.lun.fail(&fx.lun.held()[0], lunfs_core::env::IoError::Failed(String::new()));
            sleep(&fx.env, 500).await;
            assert!(reads.get() < 10, "{} reads", reads.get());
        })
        .await;
        fx.lun.clear_rules();
        fx.mounted(async |_| {}).await;
        assert_eq!(fx.inode(list).size, 1, "unmount waited for the pass");
    });
}

#[test]
fn invalid_entries_free_nothing_and_do_not_block_valid_ones() {
    with_groups(8, async |fx| {
        let populate = async |host: &Volume| {
            let (f, d) = (create(host, "f").await, disk(host, "d", 9000).await);
            put(host, f, 0, &[1; 9000]).await;
            put(host, d, 0, &[1; 9000]).await;
            host.disks.snapshot(d, b"s").await.expect("snapshot");
            (f, d, fx.orphan_list(host))
        };
        let (f, d, list) = fx.mounted(populate).await;
        let top = FileId::from(fx.inode(d).top.expect("a top layer"));
        let frozen = FileId::from(fx.inode(top).layer.below.expect("a backing layer"));
        let (half, full) = (fx.group(2).0, fx.group(3).0);
        fx.edit_group(2, |group| group.bitmap.set_run(10, 10, true));
        fx.edit_group(3, |group| group.bitmap.set_run(2, 1022, true));
        let earlier = FileId { birth: f.birth - 1, ..f };
        let files = [f, earlier, d, top, frozen].map(|id| (0u8, id.addr.0, id.birth));
        let invalid = [(5, 1), (half + 9, 2), (half + 19, 2), (full + 1, 1), (full + 1022, 3)];
        let valid = [(full + 2, 1), (full + 1023, 1)];
        let runs = invalid.into_iter().chain(valid).map(|(start, len)| (1, start, len));
        let mut entries = Vec::new();
        for (tag, a, b) in files.into_iter().chain(runs) {
            let key = [&[tag][..], &a.to_be_bytes(), &b.to_be_bytes()].concat();
            entries.push((key.into(), Default::default()));
        }
        entries.sort();
        fx.edit_inode(list, |inode| {
            inode.size = entries.len() as u64;
            inode.content = Content::Tree(Tree::Inline(Node { level: 0, entries }));
        });
        let used = fx.report().await.blocks_used;
        fx.mounted(async |host| {
            sleep(&fx.env, 1000).await;
            assert!(bytes(host, f).await == [1; 9000] && bytes(host, d).await == [1; 9000]);
        })
        .await;
        assert_eq!(fx.report().await.blocks_used, used - valid.len() as u64);
        assert_eq!(fx.inode(list).size, (files.len() + invalid.len()) as u64);
    });
}

/// The periodic pass frees the file while the task of its last close waits for a read. Another file
/// then reuses its blocks.
#[test]
fn a_delayed_task_does_not_free_a_reused_inode() {
    for fault in [Fault::Hold, Fault::HoldCompletion] {
        with_groups(4, async |fx| {
            fx.mounted(async |host| {
                let old = create(host, "old").await;
                fx.lun.once(fault, move |r| r.op == Op::Read && r.at == old.addr.offset());
                host.dirs.unlink(host.root(), b"old").await.expect("unlink");
                sleep(&fx.env, PASS_MS + 1000).await;
                assert_eq!(create(host, "new").await.addr, old.addr);
                let other = create(host, "other").await;
                unlink_while_open(host, other, "other").await;
                fx.lun.release(&fx.lun.held()[0]);
                sleep(&fx.env, 100).await;
            })
            .await;
            check_clean(&fx.env).await;
        });
    }
}

#[test]
fn an_unreadable_journal_does_not_block_adoption_from_other_slots() {
    with_groups(24, async |fx| {
        fx.mounted(async |_| {
            let leave = async |second: &Volume| {
                fx.mounted(deleted_disk).await;
                fx.orphan_list(second)
            };
            let list = fx.mounted(leave).await;
            fx.watch_reads(list.addr, Some(Fault::Fail));
            sleep(&fx.env, 100_000).await;
        })
        .await;
        fx.lun.clear_rules();
        assert_all_freed(fx, ()).await;
    });
}

/// A host joins the slot while the adopter waits for each of its reads of the list.
#[test]
fn orphans_of_a_new_host_in_the_slot_are_not_adopted() {
    for n in 0..3 {
        with_groups(8, async |fx| {
            let path = fx.path();
            path.mounted(async |adopter| {
                let list = list_runs(fx, 1).await;
                path.fault_nth(n, list.addr, Fault::Hold);
                let [read] = fx.lun.wait_held().await;
                fx.mounted(async |host| {
                    host.dirs.create_unnamed(host.root(), file()).await.expect("create");
                    fx.lun.release(&read);
                    sleep(&fx.env, 1000).await;
                })
                .await;
                adopter.sync().await.expect("sync");
                assert_eq!(adopter.counters().commits, 0, "read {n}");
                // Only the last read is part of acquiring the lock.
                assert!(n == 2 || adopter.counters().rings == 0, "read {n}");
            })
            .await;
        });
    }
}

#[test]
fn a_long_list_is_adopted_despite_a_read_error() {
    for n in 0..3 {
        with_groups(24, async |fx| {
            fx.mounted(async |adopter| {
                list_runs(fx, 250).await;
                let failed = fx.fail_nth_read(n, &[kind::NODE]);
                sleep(&fx.env, 180_000).await;
                assert!(failed.get().is_some() && adopter.counters().transactions_too_large == 0);
            })
            .await;
            assert_all_freed(fx, n).await;
        });
    }
}

#[test]
fn a_write_in_flight_does_not_delay_freeing_runs_in_its_group() {
    with_groups(4, async |fx| {
        let id = fx.mounted(async |host| preallocated(host, "f", 1).await).await;
        let host = mount(&fx.env, "a").await;
        served(&[&host], async {
            sleep(&fx.env, 1).await;
            resize(&host, id, 0).await;
            let other = create(&host, "other").await;
            fx.lun.once(Fault::Hang, |request| request.data.starts_with(&[7; 8]));
            while_serving(put(&host, other, 0, &[7; BLOCK]), sleep(&fx.env, 2 * PASS_MS)).await;
            assert!(!fx.header(0).bitmap.get(64));
        })
        .await;
    });
}

/// A host that died while joining named a group that now holds file data.
#[test]
fn a_group_that_never_became_a_journal_is_not_read_as_one() {
    with_groups(4, async |fx| {
        let (slot, journal) = (SlotNo(9), Some(fx.group(1)));
        let heartbeat = Heartbeat { journal, ..Heartbeat::free(slot, Incarnation(2), 1) };
        let reads = fx.watch_reads(fx.group(1).plus(JOURNAL_ORPHANS), None);
        fx.mounted(async |_| {
            fx.lun.put(fx.sb.geometry().slot_offset(slot), &heartbeat.encode(fx.sb.volume)[..]);
            sleep(&fx.env, 100_000).await;
        })
        .await;
        assert_eq!(reads.get(), 0);
    });
}

/// The cache holds 128 chains.
#[test]
fn deleted_disks_do_not_displace_the_cached_chain_of_a_live_one() {
    with_groups(4, async |fx| {
        let populate = async |host: &Volume| {
            let id = disk(host, "live", 4096).await;
            put(host, id, 0, &[1; BLOCK]).await;
            host.disks.snapshot(id, b"s").await.expect("snapshot");
            id
        };
        let live = fx.mounted(populate).await;
        let top = fx.inode(live).top.expect("a top layer");
        let backing = fx.inode(top.into()).layer.below.expect("a backing layer");
        fx.mounted(async |host| {
            bytes(host, live).await;
            for _ in 0..130 {
                put(host, disk(host, "d", 4096).await, 0, &[2; BLOCK]).await;
                host.dirs.unlink(host.root(), b"d").await.expect("unlink");
            }
            let reads = fx.watch_reads(backing.addr, None);
            assert!(bytes(host, live).await == [1; BLOCK]);
            assert_eq!(reads.get(), 0);
        })
        .await;
    });
}

#[test]
fn an_inode_that_cannot_be_freed_is_logged() {
    let _log = log::capture();
    with_groups(4, async |fx| {
        let id = fx.mounted(async |host| create(host, "f").await).await;
        let offset = (id.addr.0 - fx.group(0).0) as u32;
        fx.edit_group(0, |group| group.bitmap.set_run(offset, 1, false));
        fx.mounted(async |host| {
            // Acquires the group.
            create(host, "other").await;
            host.dirs.unlink(host.root(), b"f").await.expect("unlink");
            sleep(&fx.env, 100).await;
        })
        .await;
    });
    let errors = log::values("error");
    assert!(errors.iter().any(|error| error.contains("free already")), "{errors:?}");
}

/// The failed acquisition freed the lock with the empty value block of a prepared lock, and the
/// checker reported a sound volume as damaged.
#[test]
fn a_new_orphan_list_that_is_unreadable_for_a_while_checks_clean() {
    for is_readable_before_unmount in [false, true] {
        with_groups(4, async |fx| {
            let path = fx.path();
            let host = mount(&path.env, "a").await;
            let list = fx.orphan_list(&host).addr;
            let reads = path.watch_reads(list.plus(1), Some(Fault::Fail));
            let scenario = async {
                for ms in [500, PASS_MS] {
                    sleep(&fx.env, ms).await;
                    assert!(reads.take() > 0);
                    assert_ne!(fx.lock(list).mode, LockMode::Free, "its value block is empty");
                    check_mounted(&fx.env).await;
                }
                if is_readable_before_unmount {
                    path.lun.clear_rules();
                    sleep(&fx.env, PASS_MS).await;
                    assert_eq!(fx.lock(list).holder, Some(host.me()));
                }
            };
            then_unmount(&host, scenario).await;
            check_clean(&fx.env).await;
        });
    }
}

/// After a failure the list is searched for the orphan. A node that entered the cache after a
/// release would hide later changes by other hosts.
#[test]
fn the_orphan_list_is_not_released_while_one_of_its_nodes_is_read() {
    with_groups(24, async |fx| {
        let (list, path) = (list_runs(fx, 250).await, fx.path());
        let (a, b) = (mount(&path.env, "a").await, mount(&fx.env, "b").await);
        let groups: Vec<_> = (0..24).map(|index| fx.group(index).offset()).collect();
        path.lun.once(Fault::Hold, move |r| r.op == Op::Read && groups.contains(&r.at));
        let scenario = async {
            // Drop the list from the cache while the first run waits for its group.
            let [group] = fx.lun.wait_held().await;
            b.files.getattr(list).await.expect("getattr");
            let failed = path.fail_nth_read(0, &[kind::NODE]);
            path.lun.once(Fault::Hold, move |r| failed.get() == Some(r.at));
            fx.lun.release(&group);
            let [node] = fx.lun.wait_held().await;
            let watch = async {
                sleep(&fx.env, 500).await;
                assert_eq!(fx.lock(list.addr).holder, Some(a.me()));
                fx.lun.release(&node);
            };
            futures_util::future::join(b.files.getattr(list), watch).await.0.expect("getattr");
        };
        served(&[&a, &b], within(&fx.env, 5000, scenario)).await;
    });
}

#[test]
fn an_entry_of_an_unknown_kind_is_logged_and_frees_nothing() {
    let _log = log::capture();
    with_groups(4, async |fx| {
        let populate = async |host: &Volume| (create(host, "f").await, fx.orphan_list(host));
        let (f, list) = fx.mounted(populate).await;
        let key = [&[3][..], &f.addr.0.to_be_bytes(), &2u64.to_be_bytes()].concat();
        fx.edit_inode(list, |inode| {
            let entries = vec![(key.into(), Default::default())];
            (inode.size, inode.content) =
                (1, Content::Tree(Tree::Inline(Node { level: 0, entries })));
        });
        let used = fx.report().await.blocks_used;
        fx.mounted(async |_| sleep(&fx.env, PASS_MS).await).await;
        assert_eq!((fx.report().await.blocks_used, fx.inode(list).size), (used, 1));
    });
    assert!(log::logged("reap") > 0 && log::logged("merge") > 0);
}

#[test]
fn an_adopted_file_can_be_opened_again_and_is_freed_at_its_last_close() {
    with_groups(8, async |fx| {
        fx.mounted(async |adopter| {
            let id = create(adopter, "f").await;
            adopter.files.open(id, Access::Read).await.expect("open");
            fx.mounted(async |host| host.dirs.unlink(host.root(), b"f").await.expect("unlink"))
                .await;
            sleep(&fx.env, 100_000).await;
            adopter.files.open(id, Access::Write).await.expect("it is still open");
            adopter.files.close(id, Access::Write);
            sleep(&fx.env, 100).await;
            assert_ne!(fx.lock(id.addr).mode, LockMode::Deleted);
            adopter.files.close(id, Access::Read);
            sleep(&fx.env, 100).await;
            assert_eq!(fx.lock(id.addr).mode, LockMode::Deleted);
        })
        .await;
        assert_all_freed(fx, ()).await;
    });
}

#[test]
fn the_orphans_of_a_dead_host_are_freed_right_after_its_recovery() {
    with_groups(8, async |fx| {
        let dead = mount(&fx.env, "dead").await;
        let delete = async {
            let id = create(&dead, "f").await;
            unlink_while_open(&dead, id, "f").await;
            dead.sync().await.expect("sync");
            id
        };
        let id = served(&[&dead], delete).await;
        fx.mounted(async |host| {
            sleep(&fx.env, 100).await;
            fx.env.fence.release_liveness_lock(dead.slot());
            wait_for_takeovers(&fx.env, host, 1).await;
            sleep(&fx.env, 200).await;
            assert_eq!(fx.lock(id.addr).mode, LockMode::Deleted);
        })
        .await;
        assert_all_freed(fx, ()).await;
    });
}

/// The host in that slot may have the file open.
#[test]
fn a_damaged_slot_postpones_freeing_and_the_log_names_its_block() {
    let _log = log::capture();
    with_groups(8, async |fx| {
        let at = fx.sb.geometry().slot_offset(mount(&fx.env, "other").await.slot());
        fx.mounted(async |host| {
            let id = create(host, "f").await;
            fx.mounted(async |other| other.files.getattr(id).await.expect("getattr")).await;
            fx.lun.put(at, &[0xEE; SECTOR]);
            host.dirs.unlink(host.root(), b"f").await.expect("unlink");
            sleep(&fx.env, PASS_MS).await;
            assert_ne!(fx.lock(id.addr).mode, LockMode::Deleted);
        })
        .await;
        let why = format!("block {} is corrupt", at / BLOCK as u64);
        assert!(log::values("error").iter().any(|error| error.contains(&why)));
    });
}

#[test]
fn the_lock_of_a_deleted_file_stays_held_until_it_is_marked_on_the_lun() {
    with_groups(8, async |fx| {
        fx.mounted(async |host| {
            let id = create(host, "f").await;
            let is_held = || host.locks().iter().any(|lock| lock.addr == id.addr);
            let marks = (Op::CompareAndWrite, id.addr.offset());
            fx.lun.once(Fault::Hold, move |request| (request.op, request.at) == marks);
            host.dirs.unlink(host.root(), b"f").await.expect("unlink");
            let [write] = fx.lun.wait_held().await;
            assert_eq!((fx.lock(id.addr).holder, is_held()), (Some(host.me()), true));
            fx.lun.release(&write);
            sleep(&fx.env, 200).await;
            assert_eq!((fx.lock(id.addr).mode, is_held()), (LockMode::Deleted, false));
        })
        .await;
        assert_all_freed(fx, ()).await;
    });
}
