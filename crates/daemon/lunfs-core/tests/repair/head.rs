//! Volumes whose start another system has overwritten.

use lunfs_check::Repair;
use lunfs_core::{Identity, Kind, read_superblock};
use lunfs_format::{BLOCK, BlockNo, Sizes, Superblock, Upgrade, VolumeId};

use super::sample::{Journals, SIZE, Sample};
use crate::support::*;

#[test]
fn nothing_is_lost_with_the_first_4_mib_or_the_slots_too() {
    for journals in [Journals::Recent, Journals::Pending] {
        let s = Sample::new(journals);
        for len in [4 << 20, 8 << 20] {
            let world = s.copy();
            world.lun.put(0, &vec![0x5a; len]);
            let refused = block_on(&world.time, read_superblock(&world.env)).expect_err("is lost");
            assert!(refused.what.contains("`lunfs check --repair` can"), "{refused}");
            let (plan, view) = s.repair(&world, true);
            assert!(view == s.view && plan.losses.is_empty() && plan.given_up.is_empty());
        }
    }
}

#[test]
fn each_geometry_is_inferred_despite_an_earlier_volume() {
    on_lun(400 << 20, async |env, lun| {
        for sizes in [[1024, 1024, 512], [16384, 64, 512], [2048, 256, 4096]] {
            let [group_blocks, slot_count, logical_block] = sizes.map(Some);
            mkfs_with(env, Sizes { group_blocks, slot_count, logical_block }).await;
            let before = read_superblock(env).await.expect("new");
            lun.put(0, &vec![0; 4 << 20]);
            assert_eq!(repaired(env).await[0], Repair::Head);
            let after = read_superblock(env).await.expect("repaired");
            assert_eq!((after.identity, after.geometry()), (before.identity, before.geometry()));
            check_clean(env).await;
        }
    });
}

#[test]
fn a_host_that_runs_on_without_superblocks_prevents_the_repair() {
    on_volume(DEFAULT_SIZE, async |env, lun| {
        let a = mount(env, "a").await;
        env.fence.release_liveness_lock(a.slot());
        lun.put(0, &vec![0; 257 * BLOCK]);
        let elsewhere = Identity { boot: [9; 16], ..Identity::default() };
        let repair = lunfs_check::repair(env, &elsewhere, Default::default());
        assert_eq!(while_serving(a.serve(), repair).await.expect_err("is live").kind, Kind::Busy);
    });
}

#[test]
fn only_a_backup_gpt_of_the_lun_itself_is_erased() {
    let s = Sample::new(Journals::Recent);
    for (sector, is_erased) in [(SIZE / 512 - 1, true), (4711, false)] {
        let world = s.copy();
        world.lun.put(510, &[0x55, 0xaa]);
        world.lun.put(SIZE - 512, &[*b"EFI PART", [0; 8], [0; 8], sector.to_le_bytes()].concat());
        block_on(&world.time, repaired(&world.env));
        assert_eq!(world.lun.get(SIZE - 512, 8) == [0; 8], is_erased);
    }
}

/// Without the feature, all leaves with subextents counted as damaged.
#[test]
fn a_first_superblock_that_is_outdated_or_foreign_costs_nothing() {
    let s = Sample::new(Journals::Overwritten);
    let (own, volume) = (&s.superblock, VolumeId([9; 16]));
    let foreign = Superblock { volume, ..own.clone() }.with_identity(volume);
    for first in
        [own.with_upgrade(Upgrade::Original), own.with_upgrade(Upgrade::SubextentsBegun), foreign]
    {
        let world = s.copy();
        world.lun.put(0, &first.encode(BlockNo(0))[..]);
        assert!(s.repair(&world, true).1 == s.view);
    }
}
