//! Loading, caching and changing metadata.

use std::time::Duration;

use super::*;
use futures_util::future::join;
use lunfs_core::{SetAttr, Writer, XattrMode};
use lunfs_format::{Content, MapEntry, Tree};

async fn truncate(host: &Volume, id: FileId) -> Result<()> {
    host.files.setattr(id, SetAttr { size: Some(0), ..SetAttr::default() }).await.map(drop)
}

/// Points entry `index` of an inline map at `block`.
fn remap(inode: &mut Inode, index: usize, block: BlockNo) {
    let Content::Tree(Tree::Inline(node)) = &mut inode.content else { panic!("not inline") };
    let mut entry = MapEntry::decode(&node.entries[index].1).expect("decode");
    entry.runs[0].start = block;
    node.entries[index].1 = entry.encode()[..].into();
}

#[test]
fn truncating_a_damaged_inode_is_an_error() {
    with_groups(16, async |fx| {
        let populate = async |host: &Volume| {
            (preallocated(host, "f", 12).await, preallocated(host, "other", 150).await)
        };
        let (f, other) = fx.mounted(populate).await;
        let (last, tree) = (fx.group(0).plus(12 * 64), fx.inode(other).content);
        let cases: [(&str, &dyn Fn(&mut Inode)); 7] = [
            ("free already", &|inode| remap(inode, 10, last.plus(63))),
            ("free already", &|inode| remap(inode, 10, BlockNo(last.0 - 63))),
            ("not within", &|inode| remap(inode, 1, fx.group(0).plus(1))),
            ("it is a node of", &|inode| inode.content = tree.clone()),
            ("in no group", &|inode| inode.content = Content::Tree(Tree::Root(BlockNo(9)))),
            ("earlier object", &|inode| inode.version.birth -= 1),
            ("a write was lost", &|inode| inode.version.count -= 1),
        ];
        let mut lock = fx.lock(f.addr);
        lock.lvb.version = fx.inode(f).version;
        fx.set_lock(f.addr, lock);
        for (why, change) in cases {
            let fx = fx.fork(fx.lun.image());
            fx.edit_inode(f, change);
            let host = mount(&fx.env, "a").await;
            served(&[&host], async {
                // Acquires the group, and caches the other file's nodes.
                create(&host, "new").await;
                allocate(&host, other, 0..150).await.expect("fallocate");
                assert_fails(truncate(&host, f).await, Kind::Corrupt, why);
            })
            .await;
        }
    });
}

#[test]
fn eviction_during_slow_changes_loses_nothing() {
    with_groups(8, async |fx| {
        fx.mounted(async |host| {
            host.store.limit_nodes(0);
            let (id, groups) = (create(host, "f").await, fx.group(0).offset());
            fx.lun.set_rule(move |request| {
                (request.at >= groups).then_some(Fault::Delayed(Duration::from_millis(50)))
            });
            for (salt, len) in (0..).zip([30_000, 20_000, 40_000, 100, 9000]) {
                let value = vec![salt; len];
                host.files.set_xattr(id, b"user.a", &value, XattrMode::Any).await.expect("set");
                let read = async || {
                    sleep(&fx.env, 30).await;
                    assert!(host.files.get_xattr(id, b"user.a").await.expect("get") == value);
                };
                // In the running transaction, in a record in flight, and committed.
                read().await;
                join(host.sync(), read()).await.0.expect("sync");
                read().await;
                sleep(&fx.env, 6000).await;
            }
            assert!(host.counters().nodes_forgotten > 20);
        })
        .await;
        check_clean(&fx.env).await;
    });
}

#[test]
fn eviction_removes_only_the_excess() {
    with_groups(4, async |fx| {
        fx.mounted(async |host| {
            // One node per file.
            for n in 0..32 {
                let id = create(host, &n.to_string()).await;
                host.files.set_xattr(id, b"user.a", &[1; 2000], XattrMode::Any).await.expect("set");
            }
            sleep(&fx.env, 6000).await;
            for limit in [32, 30, 24, 0] {
                host.store.limit_nodes(limit);
                create(host, &format!("l{limit}")).await;
                sleep(&fx.env, 400).await;
                let cached = 32 - host.counters().nodes_forgotten as usize;
                assert!(cached <= limit && cached + 3 >= limit, "{cached} of {limit}");
            }
        })
        .await;
    });
}

#[test]
fn a_write_waits_for_the_journal_only_after_a_loss_of_set_id_bits() {
    with_groups(4, async |fx| {
        fx.mounted(async |host| {
            let id = create(host, "f").await;
            for (mode, commits) in [(0o6755, 0), (0o6750, 0), (0o2750, 1), (0o750, 1), (0o700, 0)] {
                host.sync().await.expect("sync");
                let before = host.counters().commits;
                let set = SetAttr { mode: Some(mode), ..SetAttr::default() };
                host.files.setattr(id, set).await.expect("setattr");
                // Written back, but not committed.
                sleep(&fx.env, 500).await;
                let writer = Writer { keeps_set_ids: true, gid: 0 };
                host.files.clear_privileges(id, writer).await.expect("clear_privileges");
                assert_eq!(host.counters().commits - before, commits, "{mode:o}");
            }
        })
        .await;
    });
}

/// Both truncations find the shared extent in use, and then wait for the orphan list.
#[test]
fn cross_linked_files_do_not_free_an_extent_twice() {
    with_groups(6, async |fx| {
        let populate = async |host: &Volume| {
            let (f, g) = (preallocated(host, "f", 12).await, preallocated(host, "g", 12).await);
            (f, g, fx.orphan_list(host))
        };
        let (f, g, list) = fx.mounted(populate).await;
        for (id, group) in [(f, 2), (g, 3)] {
            fx.edit_inode(id, |inode| remap(inode, 11, fx.group(0).plus(12 * 64)));
            fx.edit_inode(id, |inode| remap(inode, 10, fx.group(group).plus(64)));
        }
        let host = mount(&fx.env, "a").await;
        fx.fault_nth(0, list.addr, Fault::Slow(Duration::from_millis(200)));
        served(&[&host], async {
            create(&host, "new").await;
            let (first, second) = join(truncate(&host, f), truncate(&host, g)).await;
            assert_fails(first.and(second), Kind::Corrupt, "free already");
        })
        .await;
    });
}

/// Another host may have deleted the name after this one's lease expired.
#[test]
fn a_cached_refusal_is_not_returned_without_a_lease() {
    with_groups(4, async |fx| {
        let host = mount(&fx.env, "a").await;
        served(&[&host], create(&host, "f")).await;
        sleep(&fx.env, 5000).await;
        while_serving(host.dirs.create(host.root(), b"f", file()), sleep(&fx.env, 1000)).await;
    });
}

/// Otherwise replay could apply an image of the earlier object to the later one.
#[test]
fn reused_blocks_get_a_later_birth() {
    with_groups(4, async |fx| {
        let mut ids: Vec<FileId> = Vec::new();
        for _ in 0..3 {
            let churn = async |host: &Volume| {
                let id = create(host, "f").await;
                // Pending changes are discarded with the file.
                put(host, id, 0, &[1; 9000]).await;
                host.dirs.unlink(host.root(), b"f").await.expect("unlink");
                sleep(&fx.env, 100).await;
                id
            };
            let version = fx.header(0).version;
            let id = fx.mounted(churn).await;
            assert_eq!(id.birth, version.next().count);
            ids.push(id);
        }
        assert!(ids.is_sorted_by(|a, b| a.addr == b.addr && a.birth < b.birth), "{ids:?}");
        check_clean(&fx.env).await;
    });
}

#[test]
fn a_wrong_bitmap_does_not_give_a_cached_block_two_owners() {
    with_groups(4, async |fx| {
        let add_node = async |host: &Volume, id| {
            host.files.set_xattr(id, b"user.a", &[1; 2000], XattrMode::Any).await
        };
        let populate = async |host: &Volume| {
            let (f, g) = (create(host, "f").await, create(host, "g").await);
            add_node(host, f).await.expect("set_xattr");
            (f, g)
        };
        let (f, g) = fx.mounted(populate).await;
        let Tree::Root(node) = fx.inode(f).xattrs else { panic!("inline") };
        for at in [g.addr, g.addr.plus(1), node] {
            fx.edit_group(0, |group| group.bitmap.set_run((at.0 - fx.group(0).0) as u32, 1, false));
        }
        fx.mounted(async |host| {
            // Each retry gets the next block: a held lock, a cached inode, an unread node.
            assert_fails(add_node(host, g).await, Kind::Corrupt, "free in the bitmap");
            assert_fails(add_node(host, g).await, Kind::Corrupt, "free in the bitmap");
            add_node(host, g).await.expect("set_xattr");
            assert_fails(add_node(host, f).await, Kind::Corrupt, "and another object");
        })
        .await;
    });
}
