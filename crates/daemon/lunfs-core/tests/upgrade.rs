//! Upgrades of a volume. An older host is a heartbeat that does not know the features.

use std::cell::Cell;
use std::rc::Rc;

use futures_util::future::{join, select};
use lunfs_core::env::Env;
use lunfs_core::{Identity, Kind, MountOptions, Volume, read_superblock, upgrade_unmounted};
use lunfs_format::HeartbeatState::{Dead, Free, Joining, Live};
use lunfs_format::Upgrade::{AnchorsBegun, Complete, Original, Subextents, SubextentsBegun};
use lunfs_format::{
    BLOCK, Feature, Heartbeat, HeartbeatState, SECTOR, SUPERBLOCK_COPIES, SlotNo, Superblock,
    Upgrade, kind,
};

use crate::support::*;

/// The slot of the older host.
const OLDER: SlotNo = SlotNo(9);

/// A volume that older versions can mount.
struct Old {
    env: Env,
    lun: Rc<MemoryLun>,
    sb: Superblock,
}

fn with_old_volume(scenario: impl AsyncFnOnce(&Old)) {
    with_volume(Original, scenario);
}

fn with_volume(state: Upgrade, scenario: impl AsyncFnOnce(&Old)) {
    on_volume(DEFAULT_SIZE, async |env, lun| {
        let sb = read_superblock(env).await.expect("superblock").with_upgrade(state);
        SUPERBLOCK_COPIES.into_iter().for_each(|at| lun.put(at.offset(), &sb.encode(at)[..]));
        scenario(&Old { env: env.clone(), lun: lun.clone(), sb }).await;
    });
}

impl Old {
    fn copies(&self) -> [Upgrade; 2] {
        let decode =
            |at| Superblock::decode(&self.lun.get(lunfs_format::BlockNo::offset(at), BLOCK), at);
        SUPERBLOCK_COPIES.map(|at| decode(at).expect("a superblock").upgrade())
    }

    fn slot(&self, slot: SlotNo) -> Heartbeat {
        let bytes = self.lun.get(self.sb.geometry().slot_offset(slot), SECTOR);
        Heartbeat::decode(&bytes, self.sb.volume, slot).expect("a heartbeat")
    }

    fn sealed(&self) -> usize {
        self.sealed_for(Feature::Subextents)
    }

    fn sealed_for(&self, feature: Feature) -> usize {
        (0..self.sb.slot_count)
            .filter(|slot| self.slot(SlotNo(*slot)).seal >= Some(feature))
            .count()
    }

    fn put_older_host(&self, state: HeartbeatState) {
        let host =
            Heartbeat { state, name: "old".into(), timing: self.sb.timing, ..self.slot(OLDER) };
        self.lun.put(self.sb.geometry().slot_offset(OLDER), &host.encode(self.sb.volume)[..]);
    }

    async fn assert_upgraded(&self) {
        assert_eq!((self.copies(), self.sealed_for(Feature::Anchors)), ([Complete; 2], 64));
        check_clean(&self.env).await;
    }

    async fn upgrade(&self) -> lunfs_core::Result<bool> {
        upgrade_unmounted(&self.env, &Identity::default(), false).await
    }

    async fn until(&self, is_reached: impl Fn() -> bool) {
        within(&self.env, 5_000, async {
            while !is_reached() {
                sleep(&self.env, 1).await;
            }
        })
        .await;
    }
}

fn has_subextents(host: &Volume) -> bool {
    host.current_superblock().has_subextents()
}

#[test]
fn other_hosts_follow_an_upgrade_and_slots_stay_sealed() {
    with_old_volume(async |old| {
        on_two_hosts(&old.env, async |a, b| {
            assert!(!has_subextents(a));
            assert_eq!(within(&old.env, 12_000, a.upgrade()).await, Ok(true));
            assert!(has_subextents(a));
            old.until(|| has_subextents(b)).await;
            assert_eq!(b.upgrade().await, Ok(false));
        })
        .await;
        (0..2).for_each(|slot| old.env.fence.release_liveness_lock(SlotNo(slot)));
        let dead = mount(&old.env, "c").await;
        recover_and_check(&old.env, &[&dead], async |d| assert!(has_subextents(d))).await;
        old.assert_upgraded().await;
    });
}

#[test]
fn two_upgrades_at_once_both_succeed() {
    with_old_volume(async |old| {
        on_two_hosts(&old.env, async |a, b| {
            let (one, (two, three)) = join(a.upgrade(), join(b.upgrade(), b.upgrade())).await;
            assert_eq!([one, two, three], [Ok(true), Ok(true), Ok(true)]);
        })
        .await;
        old.assert_upgraded().await;
    });
}

#[test]
fn an_older_host_is_named_and_nothing_is_changed() {
    for state in [Joining, Live, Dead] {
        with_old_volume(async |old| {
            old.put_older_host(state);
            let offline = old.upgrade().await.expect_err("refused");
            old.put_older_host(Free);
            let a = mount(&old.env, "a").await;
            old.put_older_host(state);
            let online = served(&[&a], a.upgrade()).await.expect_err("refused");
            for error in [offline, online] {
                assert_eq!(error.kind, Kind::Busy);
                assert!(error.what.contains("\"old\" (slot 9)"), "{error}");
                assert!(!error.what.contains("free slots"), "{error}");
            }
            assert_eq!((old.copies(), old.sealed()), ([Original; 2], 0));
        });
    }
}

#[test]
fn an_older_host_that_joins_after_the_first_scan_holds_up_the_upgrade() {
    with_old_volume(async |old| {
        on_two_hosts(&old.env, async |a, b| {
            old.lun.once(Fault::Hold, |request| request.writes(kind::SUPERBLOCK));
            let joins = async {
                old.until(|| !old.lun.held().is_empty()).await;
                old.put_older_host(Live);
                assert_eq!(old.env.fence.acquire_liveness_lock(OLDER), Ok(true));
                old.lun.release(&old.lun.held()[0]);
            };
            let error = join(a.upgrade(), joins).await.0.expect_err("refused");
            assert!(error.what.contains("\"old\"") && error.what.contains("not complete"));
            sleep(&old.env, 5_000).await;
            assert_eq!((old.copies(), old.sealed()), ([SubextentsBegun; 2], 0));
            assert!(!has_subextents(a) && !has_subextents(b));
            old.put_older_host(Free);
            old.env.fence.release_liveness_lock(OLDER);
            assert_eq!(b.upgrade().await, Ok(true));
        })
        .await;
        old.assert_upgraded().await;
    });
}

#[test]
fn a_hung_host_is_recovered_before_the_upgrade_completes() {
    with_old_volume(async |old| {
        let (a, _hung) = (mount(&old.env, "a").await, mount(&old.env, "b").await);
        assert_eq!(then_unmount(&a, a.upgrade()).await, Ok(true));
        assert_eq!(a.counters().takeovers, 1);
        old.assert_upgraded().await;
    });
}

#[test]
fn a_host_joins_although_all_slots_were_sealed_after_it_read_them() {
    with_old_volume(async |old| {
        let a = mount(&old.env, "a").await;
        then_unmount(&a, async {
            let at = old.sb.geometry().slot_offset(SlotNo(1));
            old.lun.once(Fault::Hold, move |it| it.op == Op::CompareAndWrite && it.at == at);
            let seals = async {
                old.until(|| !old.lun.held().is_empty()).await;
                // This fence shares its locks among all hosts.
                old.env.fence.release_liveness_lock(SlotNo(1));
                select(a.upgrade(), Box::pin(old.until(|| old.sealed() >= 63))).await;
                old.lun.release(&old.lun.held()[0]);
            };
            let b = join(mount(&old.env, "b"), seals).await.0;
            assert!(b.slot() == SlotNo(1) && old.slot(b.slot()).seal.is_some());
            then_unmount(&b, async {}).await;
        })
        .await;
    });
}

#[test]
fn no_host_takes_a_slot_whose_seal_may_land_late() {
    with_old_volume(async |old| {
        let a = mount(&old.env, "a").await;
        join(a.serve(), async {
            let at = old.sb.geometry().slot_offset(SlotNo(1));
            old.lun.once(Fault::Stray, move |it| it.op == Op::CompareAndWrite && it.at == at);
            assert_eq!(a.upgrade().await.expect_err("a write fails").kind, Kind::Io);
            assert_eq!(a.upgrade().await, Ok(true));
            let b = mount(&old.env, "b").await;
            assert_eq!(b.slot(), SlotNo(2));
            then_unmount(&b, async {}).await;
            // A free slot would say that none of its writes can land any more.
            assert_eq!(a.unmount().await.expect_err("it fences itself").kind, Kind::Stopped);
        })
        .await;
    });
}

#[test]
fn an_upgrade_is_no_damage_and_can_be_repeated_after_a_power_loss_at_any_superblock() {
    let states = Upgrade::ALL.windows(2).flat_map(|pair| [[pair[0]; 2], [pair[0], pair[1]]]);
    for (written, expected) in states.enumerate() {
        for is_online in [false, true] {
            with_old_volume(async |old| {
                let count = Cell::new(0);
                old.lun.set_rule(move |request| {
                    let is_copy = request.writes(kind::SUPERBLOCK);
                    (is_copy && count.replace(count.get() + 1) == written).then_some(Fault::Hang)
                });
                let a = mount(&old.env, "a").await;
                let hangs = select(a.upgrade(), Box::pin(sleep(&old.env, 10_000)));
                drop(served(&[&a], hangs).await);
                old.lun.clear_rules();
                old.lun.lose_power();
                old.env.fence.release_liveness_lock(a.slot());
                assert_eq!(old.copies(), expected);
                check_mounted(&old.env).await;
                if !is_online {
                    assert_eq!(old.upgrade().await, Ok(true));
                }
                recover_and_check(&old.env, &[], async |b| {
                    assert_eq!(has_subextents(b), !is_online || expected[0] >= Subextents);
                    assert_eq!(b.migrate().await, Ok(()));
                    wait_for_takeovers(&old.env, b, 1).await;
                })
                .await;
                old.assert_upgraded().await;
            });
        }
    }
}

#[test]
fn damage_is_repaired_before_an_upgrade_and_a_repair_keeps_it() {
    with_old_volume(async |old| {
        let spots = [SUPERBLOCK_COPIES[0].offset(), old.sb.geometry().slot_offset(OLDER)];
        for is_upgraded in [false, true] {
            for at in spots {
                old.lun.put(at, &[7; SECTOR]);
                assert!(is_upgraded || old.upgrade().await.is_err());
                repaired(&old.env).await;
            }
            assert_eq!(old.upgrade().await, Ok(!is_upgraded));
            old.assert_upgraded().await;
        }
    });
}

/// Puts a live host of 0.5.0 into its slot.
fn put_host_with_subextents(old: &Old) {
    old.put_older_host(Live);
    let host = Heartbeat { knows_subextents: true, run: *b"0123456789notes5", ..old.slot(OLDER) };
    old.lun.put(old.sb.geometry().slot_offset(OLDER), &host.encode(old.sb.volume)[..]);
}

#[test]
fn a_host_that_knows_only_subextents_keeps_anchors_away_also_if_it_joins_late() {
    with_volume(Subextents, async |old| {
        let a = mount(&old.env, "a").await;
        then_unmount(&a, async {
            put_host_with_subextents(old);
            assert!(a.upgrade().await.expect_err("refused").what.contains("nothing was changed"));
            old.put_older_host(Free);
            old.lun.once(Fault::Hold, |request| request.writes(kind::SUPERBLOCK));
            let joins = async {
                old.until(|| !old.lun.held().is_empty()).await;
                put_host_with_subextents(old);
                old.lun.release(&old.lun.held()[0]);
            };
            assert!(
                join(a.upgrade(), joins).await.0.expect_err("refused").what.contains("\"old\"")
            );
            assert_eq!(old.copies(), [AnchorsBegun; 2]);
            old.put_older_host(Free);
            assert_eq!(a.upgrade().await, Ok(true));
        })
        .await;
        old.assert_upgraded().await;
    });
}

#[test]
fn a_host_follows_the_upgrade_of_an_older_version_with_a_seal_that_it_can_decode() {
    with_volume(SubextentsBegun, async |old| {
        for slot in (0..64).map(SlotNo).skip(1) {
            let sealed = Heartbeat { seal: Some(Feature::Subextents), ..old.slot(slot) };
            old.lun.put(old.sb.geometry().slot_offset(slot), &sealed.encode(old.sb.volume)[..]);
        }
        let a = mount(&old.env, "a").await;
        then_unmount(&a, old.until(|| old.sealed() == 64)).await;
        assert_eq!(old.sealed_for(Feature::Anchors), 0);
    });
}

#[test]
fn a_migration_waits_for_the_takeover_of_an_older_host() {
    for (state, is_hung) in [(Joining, false), (Live, false), (Live, true), (Dead, false)] {
        with_old_volume(async |old| {
            old.put_older_host(state);
            if is_hung {
                assert_eq!(old.env.fence.acquire_liveness_lock(OLDER), Ok(true));
            }
            let a = mount(&old.env, "a").await;
            assert_eq!(then_unmount(&a, a.migrate()).await, Ok(()));
            assert_eq!(a.counters().takeovers, 1);
            old.assert_upgraded().await;
        });
    }
}

#[test]
fn a_live_older_host_refuses_the_migration_by_its_name() {
    with_old_volume(async |old| {
        old.put_older_host(Live);
        assert_eq!(old.env.fence.acquire_liveness_lock(OLDER), Ok(true));
        let a = mount(&old.env, "a").await;
        let beats = async {
            loop {
                let last = old.slot(OLDER);
                let next = Heartbeat { counter: last.counter + 1, ..last };
                old.lun.put(old.sb.geometry().slot_offset(OLDER), &next.encode(old.sb.volume)[..]);
                sleep(&old.env, 1_000).await;
            }
        };
        let refused = then_unmount(&a, within(&old.env, 5_000, while_serving(beats, a.migrate())));
        let why = refused.await.expect_err("refused").what;
        assert!(why.contains("\"old\" (slot 9)") && why.contains("install 0.7.0"), "{why}");
        assert_eq!((old.copies(), old.sealed()), ([Original; 2], 0));
    });
}

#[test]
fn a_read_only_mount_migrates_nothing() {
    with_old_volume(async |old| {
        let options = MountOptions {
            name: "a".into(),
            read_only: true,
            machines: lunfs_core::Machines::Several,
            identity: Identity::default(),
        };
        let a = Volume::mount(old.env.clone(), options).await.expect("mount");
        assert_eq!(then_unmount(&a, a.migrate()).await, Ok(()));
        assert_eq!((old.copies(), old.sealed()), ([Original; 2], 0));
    });
}
