//! A volume grows over a larger device. Each host has a path of its own, which may hide the end.

use std::cell::Cell;
use std::rc::Rc;

use futures_util::future::{join, select};
use lunfs_core::env::Env;
use lunfs_core::{Identity, Kind, StopReason, Volume, grow_unmounted};
use lunfs_format::{BLOCK, SUPERBLOCK_COPIES, Superblock, kind};

use crate::support::disks::*;
use crate::support::*;

const SMALL: u64 = 48 * MIB;
const LARGE: u64 = 96 * MIB;

/// A small volume on a large LUN, and two machines that see all of it.
struct Bed {
    envs: [Env; 2],
    paths: [Rc<MemoryLun>; 2],
}

fn on_extended_lun(scenario: impl AsyncFnOnce(&Bed)) {
    let (env, time, lun) = env_with_lun(LARGE);
    block_on(&time, async {
        lun.hide_end(LARGE - SMALL);
        mkfs(&env).await;
        lun.hide_end(0);
        let other = Rc::new(lun.path());
        let envs = [env.clone(), Env { lun: other.clone(), ..env }];
        scenario(&Bed { envs, paths: [lun, other] }).await;
    });
}

impl Bed {
    fn sizes(&self) -> [u64; 2] {
        SUPERBLOCK_COPIES.map(|at| {
            let copy = Superblock::decode(&self.paths[0].get(at.offset(), BLOCK), at);
            copy.expect("a superblock").volume_blocks * BLOCK_SIZE
        })
    }

    async fn on_both(&self, scenario: impl AsyncFnOnce(&Rc<Volume>, &Rc<Volume>)) {
        let a = mount(&self.envs[0], "a").await;
        then_unmount(&a, async {
            let b = mount(&self.envs[1], "b").await;
            then_unmount(&b, scenario(&a, &b)).await;
        })
        .await;
        check_clean(&self.envs[0]).await;
    }
}

/// More than the small volume has room for.
fn much() -> Vec<u8> {
    pattern(SMALL as usize, 5)
}

#[test]
fn both_hosts_use_the_new_space_at_once() {
    on_extended_lun(async |bed| {
        bed.on_both(async |a, b| {
            let (before, d) = (b.store.space().await.expect("space"), disk(a, "d", LARGE).await);
            assert_eq!(a.grow(None).await, Ok(true));
            put(a, d, 0, &much()).await;
            assert!(bytes(b, d).await[..SMALL as usize] == much());
            b.dirs.unlink(b.root(), b"d").await.expect("unlink");
            assert_eq!(b.grow(None).await, Ok(false));
            sleep(&bed.envs[0], 20_000).await;
            let after = b.store.space().await.expect("space");
            assert_eq!(after.total - after.free, before.total - before.free);
            assert!(after.total > 2 * before.total);
        })
        .await;
    });
}

#[test]
fn a_machine_that_has_not_rescanned_is_named_and_nothing_is_written() {
    on_extended_lun(async |bed| {
        bed.paths[1].hide_end(LARGE - SMALL);
        bed.on_both(async |a, b| {
            let refusal = a.grow(None).await.expect_err("b is not ready");
            assert!(refusal.kind == Kind::Busy && refusal.what.contains("\"b\" (slot 1) sees"));
            assert_eq!(b.grow(Some(LARGE)).await.expect_err("no room").kind, Kind::Invalid);
            assert_eq!(a.grow(Some(SMALL / 2)).await.expect_err("shrinks").kind, Kind::Invalid);
            assert_eq!(bed.sizes(), [SMALL; 2]);
            bed.paths[1].hide_end(0);
            assert_eq!(a.grow(None).await, Ok(true));
        })
        .await;
    });
}

#[test]
fn an_announcement_that_a_host_cannot_read_is_withdrawn() {
    on_extended_lun(async |bed| {
        bed.on_both(async |a, _| {
            let second = SUPERBLOCK_COPIES[1].offset();
            bed.paths[1].set_rule(move |it| it.covers(second).then_some(Fault::Fail));
            let why = a.grow(None).await.expect_err("b does not confirm").what;
            assert!(why.contains("has not confirmed"), "{why}");
            assert_eq!(bed.sizes(), [SMALL; 2]);
            bed.paths[1].clear_rules();
        })
        .await;
    });
}

#[test]
fn the_survivor_of_a_growth_completes_it_and_a_small_device_cannot_join() {
    on_extended_lun(async |bed| {
        let b = mount(&bed.envs[1], "b").await;
        then_unmount(&b, async {
            let (a, count) = (mount(&bed.envs[0], "a").await, Cell::new(0));
            bed.paths[0].set_rule(move |it| {
                let is_copy = it.writes(kind::SUPERBLOCK);
                (is_copy && count.replace(count.get() + 1) == 1).then_some(Fault::Hang)
            });
            drop(served(&[&a], select(a.grow(None), Box::pin(sleep(&bed.envs[0], 8000)))).await);
            assert_eq!(bed.sizes(), [SMALL, LARGE]);
            bed.paths[0].clear_rules();
            bed.envs[0].fence.release_liveness_lock(a.slot());
            assert!(b.store.space().await.expect("space").total < SMALL / BLOCK_SIZE);
            bed.paths[0].hide_end(LARGE - SMALL);
            let refusal = lunfs_testkit::mount(&bed.envs[0], "c").await.err().expect("refused");
            assert!(refusal.what.contains("rescan"), "{refusal}");
            bed.paths[0].hide_end(0);
            while b.grow(None).await.is_err() {}
            put(&b, disk(&b, "d", LARGE).await, 0, &much()).await;
        })
        .await;
        check_clean(&bed.envs[0]).await;
    });
}

#[test]
fn a_host_whose_device_shrinks_stops_and_cannot_mount_again() {
    on_extended_lun(async |bed| {
        assert_eq!(grow_unmounted(&bed.envs[0], None, &Identity::default(), false).await, Ok(true));
        assert_eq!(bed.sizes(), [LARGE; 2]);
        let a = mount(&bed.envs[0], "a").await;
        let (ended, ()) = join(a.serve(), async { bed.paths[0].hide_end(MIB) }).await;
        assert!(matches!(&ended, StopReason::Stopped(why) if why.contains("shrunk")), "{ended:?}");
        bed.paths[0].start_log();
        assert!(lunfs_testkit::mount(&bed.envs[0], "a").await.is_err());
        assert!(bed.paths[0].take_log().iter().all(|event| event.request.op == Op::Read));
    });
}

/// A mount of 0.3.0 that had read the superblock before took the new space for damage.
#[test]
fn a_volume_that_older_versions_can_mount_grows_only_after_its_upgrade() {
    on_extended_lun(async |bed| {
        bed.paths[0].hide_end(LARGE - SMALL);
        mkfs_as(&bed.envs[0], lunfs_format::Upgrade::Original).await;
        bed.paths[0].hide_end(0);
        let unmounted = grow_unmounted(&bed.envs[0], None, &Identity::default(), false).await;
        bed.on_both(async |a, _| {
            for refused in [unmounted, a.grow(None).await] {
                assert!(refused.expect_err("refused").what.contains("`lunfs upgrade`"));
            }
            assert_eq!((a.upgrade().await, a.grow(None).await), (Ok(true), Ok(true)));
        })
        .await;
    });
}
