//! What a repair keeps of files, in cases that each have a right answer.

use lunfs_check::{Lost, Plan, RepairOptions};
use lunfs_core::{Identity, Kind, SourceMode};
use lunfs_format::{Altered, BLOCK, BlockNo, Inode, MapEntry, NodeBlock, REPAIRED};

use super::harm::Harm::{Stale, Zeroed};
use super::sample::{Journals, Sample, create, fill, punch};
use crate::support::disks::*;
use crate::support::sources::Remote;
use crate::support::*;

fn lost(plan: &Plan) -> Vec<(&str, Option<&str>, Lost)> {
    plan.losses.iter().map(|it| (&*it.path, it.snapshot.as_deref(), it.what)).collect()
}

#[test]
fn recent_blocks_come_back_from_the_journals() {
    let s = Sample::new(Journals::Recent);
    let plain = s.lock("/plain");
    let harms = [plain.plus(1), s.nodes(plain)[1], s.lock("/").plus(1)].map(|at| (at, Zeroed));
    let (plan, view) = s.repair(&s.with(&harms), true);
    assert_eq!(lost(&plan), []);
    assert!(view == s.view);
}

#[test]
fn a_lost_root_or_lock_costs_no_data_or_name() {
    let s = Sample::new(Journals::Overwritten);
    let roots = [s.lock("/plain"), s.lock("/dir"), s.layers("/vm")[2]].map(|at| s.nodes(at)[0]);
    let harms = [roots.map(|at| (at, Zeroed)).to_vec(), vec![(s.lock("/vm"), Zeroed)]].concat();
    let (plan, view) = s.repair(&s.with(&harms), true);
    assert_eq!(lost(&plan), [("/dir", None, Lost::Names)]);
    assert!(view == s.view);
}

#[test]
fn a_lost_leaf_is_named_in_each_state_that_shows_it() {
    let s = Sample::new(Journals::Overwritten);
    let world = s.with(&[(s.nodes(s.layers("/vm")[2])[1], Zeroed)]);
    let (plan, view) = s.repair(&world, true);
    let states = [("/clone", None), ("/vm", None), ("/vm", Some("one")), ("/vm", Some("two"))];
    assert_eq!(lost(&plan), states.map(|(path, name)| (path, name, Lost::Data)));
    // The disk has overwritten its first block since.
    assert_eq!([1, 2].map(|index| plan.losses[index].ranges[0].start), [BLOCK_SIZE, 0]);
    assert!(plan.losses[2].ranges[0].end < 170 * EXTENT);
    block_on(&world.time, async {
        let v = mount(&world.env, "a").await;
        then_unmount(&v, async {
            v.files.get_xattr(v.root(), REPAIRED).await.expect("for `status`");
            let altered = v.files.get_xattr(view.names["/vm"], Altered::NAME).await.expect("noted");
            assert_eq!(Altered::decode(&altered).expect("valid").ranges, plan.losses[2].ranges);
        })
        .await;
    });
}

#[test]
fn lost_inodes_cost_no_data_that_leaves_or_layers_have() {
    let s = Sample::new(Journals::Overwritten);
    let inodes = [s.lock("/plain"), s.lock("/vm"), s.layers("/vm")[1]];
    let (_, view) = s.repair(&s.with(&inodes.map(|at| (at.plus(1), Zeroed))), true);
    for id in ["/plain", "/vm", "/clone"].map(|path| s.view.names[path]) {
        assert!(view.files[&id].states[&None] == s.view.files[&id].states[&None], "{id:?}");
    }
}

#[test]
fn the_files_of_a_lost_directory_are_found_whole() {
    let s = Sample::new(Journals::Overwritten);
    let (_, view) = s.repair(&s.with(&[(s.lock("/").plus(1), Zeroed)]), true);
    assert!(s.view.files.iter().all(|(id, file)| view.files[id] == *file));
    let heir = format!("/lost+found/#{}/heir", s.lock("/dir"));
    assert_eq!(view.names[&heir], s.view.names["/dir/heir"]);
}

#[test]
fn an_outdated_leaf_does_not_keep_the_blocks_of_their_next_owner() {
    for is_deleted in [false, true] {
        let s = Sample::of(
            Journals::Overwritten,
            async |v| {
                let id = create(v, v.root(), "old", file()).await;
                fill(v, id, 0..600, 0).await;
                id
            },
            async |v, id| {
                punch(v, id, 0..60).await;
                let new = create(v, v.root(), "new", file()).await;
                fill(v, new, 0..60, 0).await;
                v.sync().await.expect("sync");
                if is_deleted {
                    v.dirs.unlink(v.root(), b"new").await.expect("unlink");
                }
            },
        );
        let (plan, view) = s.repair(&s.with(&[(s.nodes(s.lock("/old"))[1], Stale)]), true);
        assert_eq!(lost(&plan), [("/old", None, Lost::Data)]);
        assert!(view.names.contains_key(&format!("/lost+found/old#{}.unproven", s.lock("/old"))));
    }
}

/// It is valid, of the right owner and allocated, but as an unwritten block of data.
#[test]
fn a_freed_leaf_within_a_lost_run_is_not_adopted() {
    let s = Sample::new(Journals::Overwritten);
    let volume = s.superblock.volume;
    let [own, other] = [s.lock("/plain"), s.layers("/vm")[2]].map(|at| s.nodes(at));
    let leaf = |at| NodeBlock::decode(&s.block(at), volume, at).expect("a leaf");
    let run = MapEntry::decode(&leaf(own[1]).node.entries[20].1).expect("an entry").runs[0];
    let world = s.with(&[own[0], own[1], other[1]].map(|at| (at, Zeroed)));
    let mut freed = NodeBlock { owner: s.lock("/plain"), ..leaf(other[1]) };
    freed.node.entries.truncate(3);
    world.lun.put(run.start.plus(9).offset(), &freed.encode(volume, run.start.plus(9))[..]);
    s.repair(&world, true);
}

#[test]
fn unreadable_blocks_are_given_up_only_on_request() {
    let s = Sample::new(Journals::Overwritten);
    let (world, at) = (s.copy(), s.nodes(s.lock("/plain"))[0].offset());
    world.lun.set_rule(move |it| (it.op == Op::Read && it.covers(at)).then_some(Fault::Fail));
    let repair = |give_up_unreadable| {
        let options = RepairOptions { give_up_unreadable, ..RepairOptions::default() };
        block_on(&world.time, lunfs_check::repair(&world.env, &Identity::default(), options))
    };
    assert_eq!(repair(false).expect_err("may pass").kind, Kind::Io);
    assert_eq!(lost(&repair(true).expect("repair")), []);
    world.lun.clear_rules();
    assert!(s.repair(&world, true).1 == s.view);
}

/// Taken for a complete layer, it would read as zeroes, and release the only copy of the data.
#[test]
fn a_lost_incomplete_layer_fetches_its_data_again() {
    lose_inode_of_archived_disk(false);
}

#[test]
fn a_disk_that_has_lost_the_record_of_its_source_can_be_given_it_again() {
    lose_inode_of_archived_disk(true);
}

fn lose_inode_of_archived_disk(is_own: bool) {
    on_volume(DEFAULT_SIZE, async |env, lun| {
        let remote = Remote::new(env, pattern(3 << 20, 1));
        let a = mount(env, "a").await;
        let d = then_unmount(&a, remote.create(&a, SourceMode::Archived, Vec::new())).await;
        let d = d.expect("a disk");
        env.fence.release_liveness_lock(a.slot());
        let inode = |at: BlockNo| {
            Inode::decode(&lun.get(at.plus(1).offset(), BLOCK), a.superblock().volume, at.plus(1))
        };
        let top = inode(d.addr).expect("disk").top.expect("top");
        let base = inode(top.addr).expect("top").layer.below.expect("base");
        lun.put(if is_own { d.addr } else { base.addr }.plus(1).offset(), &[0; BLOCK]);
        lun.put(journal_headers(lun, &a)[1].0.plus(1).offset(), &vec![0; 64 * BLOCK]);
        assert_ne!(repaired(env).await, []);
        let b = mount(env, "b").await;
        let read = while_serving(b.disks.serve_sources(remote.clone()), async {
            if is_own {
                b.disks.start_fill(d, Some((b"one", &*remote))).await.expect("a fill");
            }
            bytes(&b, d).await
        });
        assert!(then_unmount(&b, read).await == pattern(3 << 20, 1));
        assert!(is_own || remote.releases.get() == 0);
    });
}

/// The freed tree is intact, and agrees with the old inode.
#[test]
fn an_outdated_inode_does_not_regain_its_freed_tree() {
    let s = Sample::of(
        Journals::Overwritten,
        async |v| {
            let id = create(v, v.root(), "old", file()).await;
            fill(v, id, 0..200, 0).await;
            id
        },
        async |v, id| resize(v, id, 0).await,
    );
    let (world, lock) = (s.copy(), s.lock("/old"));
    let decode =
        |it: &&Vec<u8>| Inode::decode(it, s.superblock.volume, lock.plus(1)).expect("inode");
    let old = s.history[&lock.plus(1).offset()].iter().max_by_key(|it| decode(it).blocks);
    world.lun.put(lock.plus(1).offset(), old.expect("was written"));
    let (_, view) = s.repair(&world, true);
    assert!(view.files[&s.view.names["/old"]].states[&None].values().all(|it| *it == [0; 4]));
}

/// The scan skipped the runs of the freed leaf, and so missed the live ones.
#[test]
fn the_leaf_of_a_deleted_file_hides_no_nodes() {
    let s = Sample::new(Journals::Overwritten);
    let (volume, own) = (s.superblock.volume, s.nodes(s.lock("/plain")));
    let mut freed = NodeBlock::decode(&s.block(own[1]), volume, own[1]).expect("a leaf");
    let at = MapEntry::decode(&freed.node.entries[20].1).expect("an entry").runs[0].start.plus(9);
    freed.node.entries.truncate(1);
    freed.node.entries[0].1 = MapEntry::with_run(own[2], 1, 1).encode().into();
    let world = s.with(&[(own[0], Zeroed)]);
    world.lun.put(at.offset(), &freed.encode(volume, at)[..]);
    assert!(s.repair(&world, true).1 == s.view);
}

#[test]
fn a_lost_leaf_leaves_the_others_in_place_and_its_block_unused() {
    let s = Sample::new(Journals::Overwritten);
    let nodes = s.nodes(s.lock("/plain"));
    let world = s.with(&[(nodes[1], Zeroed)]);
    block_on(&world.time, repaired(&world.env));
    let (lock, after) = (s.lock("/plain"), Sample { world, ..s });
    assert!(after.nodes(lock).ends_with(&nodes[2..]) && !after.nodes(lock).contains(&nodes[1]));
}

#[test]
fn the_checksums_of_scrubs_keep_their_path_without_the_root() {
    let make = async |v: &lunfs_core::Volume| {
        let own =
            create(v, v.root(), ".lunfs", lunfs_core::NewFile { uid: 0, ..directory() }).await;
        create(v, create(v, own, "scrub", directory()).await, "lock", file()).await;
    };
    let s = Sample::of(Journals::Overwritten, make, async |_, ()| {});
    assert!(s.repair(&s.with(&[(s.lock("/").plus(1), Zeroed)]), true).1 == s.view);
}
