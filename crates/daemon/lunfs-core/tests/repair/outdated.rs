//! Volumes whose start has returned to an earlier state.

use std::rc::Rc;

use lunfs_check::{Plan, RepairOptions, ensure_current_start};
use lunfs_core::{FileId, Identity, Result, grow_unmounted, read_superblock};
use lunfs_format::{BLOCK, SUPERBLOCK_COPIES, Superblock, Upgrade};

use super::sample::{Journals, Sample};
use crate::support::disks::*;
use crate::support::*;

const SMALL: u64 = 32 * MIB;
const LARGE: u64 = 96 * MIB;
/// The superblocks and the initialised limit, and with them the slots.
const STARTS: [u64; 2] = [2 * MIB, 8 * MIB];

/// A volume that has grown after `before` was saved, and has a file in the new space.
struct Grown {
    world: World,
    before: Vec<u8>,
    file: FileId,
}

fn contents() -> Vec<u8> {
    pattern(SMALL as usize, 5)
}

async fn write_file(world: &World) -> FileId {
    let a = mount(&world.env, "a").await;
    let write = async {
        let id = disk(&a, "d", SMALL).await;
        put(&a, id, 0, &contents()).await;
        id
    };
    let id = then_unmount(&a, write).await;
    world.env.fence.release_liveness_lock(a.slot());
    id
}

async fn assert_intact(world: &World, file: FileId) {
    assert_eq!(ensure_current_start(&*world.lun).await, Ok(()));
    let reader = mount(&world.env, "reader").await;
    let read = async {
        // A dead host is recovered meanwhile.
        sleep(&world.env, 20_000).await;
        bytes(&reader, file).await
    };
    assert!(then_unmount(&reader, read).await == contents());
    check_clean(&world.env).await;
}

async fn grow(world: &World) {
    assert_eq!(grow_unmounted(&world.env, None, &Identity::default(), false).await, Ok(true));
}

async fn repair(world: &World, volume: Option<&str>) -> Result<Plan> {
    let options = RepairOptions { volume, ..RepairOptions::default() };
    lunfs_check::repair(&world.env, &Identity::default(), options).await
}

async fn refusal(world: &World) -> String {
    let all = || world.lun.get(0, LARGE as usize);
    let before = all();
    let error = repair(world, None).await.expect_err("it is refused");
    assert!(all() == before, "{error}");
    error.what
}

fn empty_lun() -> World {
    let (env, time, lun) = env_with_lun(LARGE);
    World { env, time, lun }
}

fn on_grown_volume(scenario: impl AsyncFnOnce(&Grown)) {
    let world = empty_lun();
    let time = world.time.clone();
    block_on(&time, async {
        world.lun.hide_end(LARGE - SMALL);
        mkfs(&world.env).await;
        create_and_unmount(&world.env).await;
        world.lun.hide_end(0);
        let before = world.lun.get(0, SMALL as usize);
        grow(&world).await;
        let file = write_file(&world).await;
        scenario(&Grown { world, before, file }).await;
    });
}

impl Grown {
    fn with_old_start(&self, len: u64) -> World {
        let lun = Rc::new(self.world.lun.copy());
        lun.put(0, &self.before[..len as usize]);
        World { env: lun.env(), time: self.world.time.clone(), lun }
    }
}

/// The repair believed the old size, and dropped all data in the new space.
#[test]
fn a_growth_that_slots_and_groups_show_is_restored() {
    on_grown_volume(async |grown| {
        for len in [SUPERBLOCK_COPIES[1].plus(1).offset(), STARTS[0]] {
            let world = grown.with_old_start(len);
            assert!(ensure_current_start(&*world.lun).await.is_err());
            assert_eq!(repair(&world, None).await.expect("repair").losses, []);
            let superblock = read_superblock(&world.env).await.expect("repaired");
            assert_eq!(superblock.volume_blocks * BLOCK_SIZE, LARGE);
            assert_intact(&world, grown.file).await;
        }
    });
}

#[test]
fn a_growth_that_only_the_groups_show_is_left_to_the_administrator() {
    on_grown_volume(async |grown| {
        let world = grown.with_old_start(STARTS[1]);
        assert!(refusal(&world).await.contains("run `lunfs grow`"));
        grow(&world).await;
        let refused = ensure_current_start(&*world.lun).await;
        assert!(refused.is_err(), "the initialised limit is still outdated");
        assert_eq!(repair(&world, None).await.expect("repair").losses, []);
        assert_intact(&world, grown.file).await;

        let world = grown.with_old_start(STARTS[1]);
        let id = read_superblock(&world.env).await.expect("outdated").identity.to_string();
        assert_ne!(repair(&world, Some(&id)).await.expect("chosen").losses, []);
    });
}

/// Only the journal led to the new groups, so a mount made its own journal in one of them.
#[test]
fn the_groups_of_a_dead_host_are_kept() {
    for has_old_size in [true, false] {
        let world = empty_lun();
        block_on(&world.time, async {
            world.lun.hide_end(LARGE - SMALL);
            mkfs(&world.env).await;
            world.lun.hide_end(0);
            let old_size = world.lun.get(0, STARTS[0] as usize);
            grow(&world).await;
            let old_limit = world.lun.get(0, STARTS[0] as usize);
            let a = mount(&world.env, "a").await;
            let write = async {
                let id = disk(&a, "d", SMALL).await;
                put(&a, id, 0, &contents()).await;
                a.sync().await.expect("sync");
                id
            };
            let file = while_serving(a.serve(), write).await;
            let lun = Rc::new(world.lun.copy());
            lun.put(0, if has_old_size { &old_size } else { &old_limit });
            let world = World { env: lun.env(), time: world.time.clone(), lun };

            assert!(ensure_current_start(&*world.lun).await.is_err());
            assert_eq!(repair(&world, None).await.expect("repair").losses, []);
            assert_intact(&world, file).await;
        });
    }
}

#[test]
fn a_growth_beyond_the_device_is_not_given_up() {
    on_grown_volume(async |grown| {
        let world = grown.with_old_start(STARTS[0]);
        world.lun.hide_end(LARGE - SMALL);
        let error = repair(&world, None).await.expect_err("it is refused");
        assert!(error.what.contains("rescan the LUN"), "{error}");
    });
}

#[test]
fn a_smaller_volume_that_was_restored_whole_stays_as_it_is() {
    on_grown_volume(async |grown| {
        let world = grown.with_old_start(SMALL);
        assert_eq!(ensure_current_start(&*world.lun).await, Ok(()));
        assert_eq!(repaired(&world.env).await, []);
    });
}

/// The repair left the dead host to a mount, which refused the volume for that host's old lock.
#[test]
fn a_smaller_volume_that_was_restored_with_a_live_host_mounts_once_it_is_chosen() {
    let world = empty_lun();
    block_on(&world.time, async {
        world.lun.hide_end(LARGE - SMALL);
        mkfs(&world.env).await;
        let small = Rc::new(world.lun.copy());
        small.hide_end(LARGE - SMALL);
        world.lun.hide_end(0);
        grow(&world).await;
        let a = mount(&world.env, "a").await;
        let write = async {
            let id = disk(&a, "d", SMALL).await;
            put(&a, id, 0, &contents()).await;
            a.sync().await.expect("sync");
        };
        while_serving(a.serve(), write).await;
        let env = small.env();
        let mut earlier = mount(&env, "a").await;
        while earlier.me().incarnation < a.me().incarnation {
            then_unmount(&earlier, async {}).await;
            env.fence.release_liveness_lock(earlier.slot());
            earlier = mount(&env, "a").await;
        }
        assert_eq!(earlier.me(), a.me());
        while_serving(earlier.serve(), disk(&earlier, "e", MIB)).await;
        let lun = Rc::new(world.lun.copy());
        lun.put(0, &small.get(0, SMALL as usize));
        let world = World { env: lun.env(), time: world.time.clone(), lun };

        assert!(ensure_current_start(&*world.lun).await.is_err());
        let id = read_superblock(&world.env).await.expect("restored").identity.to_string();
        assert_eq!(repair(&world, Some(&id)).await.expect("chosen").losses, []);
        assert_eq!(ensure_current_start(&*world.lun).await, Ok(()));
    });
}

/// The repair found that it would leave an error, and advised a restore from a backup.
#[test]
fn the_feature_that_files_use_is_restored() {
    let s = Sample::new(Journals::Overwritten);
    for upgrade in [Upgrade::Original, Upgrade::SubextentsBegun] {
        let world = s.copy();
        for at in SUPERBLOCK_COPIES {
            world.lun.put(at.offset(), &s.superblock.with_upgrade(upgrade).encode(at)[..]);
        }
        assert!(s.repair(&world, true).1 == s.view);
    }
}

/// The repair took all of the present volume for damage, and left an empty former one.
#[test]
fn superblocks_of_a_former_volume_do_not_cost_the_present_one() {
    for len in STARTS {
        let world = empty_lun();
        block_on(&world.time, async {
            mkfs(&world.env).await;
            let before = world.lun.get(0, len as usize);
            mkfs(&world.env).await;
            let present =
                read_superblock(&world.env).await.expect("formatted").identity.to_string();
            let file = write_file(&world).await;
            world.lun.put(0, &before);
            let former = Superblock::decode(&before[..BLOCK], SUPERBLOCK_COPIES[0]).expect("valid");
            assert!(ensure_current_start(&*world.lun).await.is_err());
            let why = refusal(&world).await;
            assert!(why.contains(&present) && why.contains(&former.identity.to_string()), "{why}");
            assert_eq!(repair(&world, Some(&present)).await.expect("chosen").losses, []);
            assert_intact(&world, file).await;
        });
    }
}
