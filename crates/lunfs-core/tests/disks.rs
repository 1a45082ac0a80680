//! Disks, snapshots and clones: stories, and a random history against a model of bytes.

use std::collections::BTreeMap;
use std::rc::Rc;

use crate::support::disks::*;
use crate::support::*;
use lunfs_core::{Fallocate, FileId, Kind, Seek, SetAttr, Volume};
use lunfs_format::{Holder, Incarnation, LayerRef, SlotNo};

#[test]
fn a_snapshot_keeps_what_was_there_and_a_clone_begins_with_it() {
    let (env, time) = env(512 * MIB);
    block_on(&time, async {
        formatted(&env).await;
        on_two_hosts(&env, async |a, b| {
            let d = disk(a, "d", 2 * MIB).await;
            assert_eq!(bytes(a, d).await, vec![0; 2 * MIB as usize]);
            let first = pattern(700_000, 1);
            put(a, d, 1000, &first).await;
            a.snapshot(d, b"one").await.expect("freezes");
            let second = pattern(5000, 2);
            put(a, d, 3000, &second).await;
            let mut old = vec![0; 2 * MIB as usize];
            old[1000..701_000].copy_from_slice(&first);
            let mut new = old.clone();
            new[3000..8000].copy_from_slice(&second);
            assert_eq!(bytes(a, d).await, new);
            let c = clone(b, d, Some("one"), "c").await;
            assert_eq!(bytes(b, c).await, old, "on the other host");
            assert_eq!(bytes(b, d).await, new, "on the other host");
            put(b, c, 0, &pattern(10, 3)).await;
            assert_eq!(bytes(a, d).await, new);
            let e = clone(a, c, None, "e").await;
            old[..10].copy_from_slice(&pattern(10, 3));
            assert_eq!(bytes(a, e).await, old);
            let names: Vec<_> = a.snapshots(d).await.expect("lists").into_iter().collect();
            assert_eq!(names.len(), 1);
            assert_eq!((names[0].name.as_slice(), names[0].size), (&b"one"[..], 2 * MIB));
        })
        .await;
    });
}

#[test]
fn a_disk_that_is_deleted_gives_all_its_space_back() {
    let (env, time) = env(512 * MIB);
    block_on(&time, async {
        formatted(&env).await;
        on_two_hosts(&env, async |a, b| {
            // What directories grow by stays.
            disk(a, "x", MIB).await;
            a.unlink(a.root(), b"x").await.expect("removes");
            sleep(&env, 2000).await;
            let before = a.space().await.expect("counts").free;
            let d = disk(a, "d", 8 * MIB).await;
            for n in 0..5u8 {
                put(a, d, u64::from(n) * MIB, &pattern(MIB as usize, n)).await;
                a.snapshot(d, &[b'a' + n]).await.expect("freezes");
            }
            let c = clone(b, d, Some("c"), "c").await;
            put(b, c, 0, &pattern(1000, 9)).await;
            a.unlink(a.root(), b"d").await.expect("removes");
            sleep(&env, 2000).await;
            let mut expected = vec![0; 8 * MIB as usize];
            for n in 0..3u8 {
                let at = usize::from(n) * MIB as usize;
                expected[at..at + MIB as usize].copy_from_slice(&pattern(MIB as usize, n));
            }
            expected[..1000].copy_from_slice(&pattern(1000, 9));
            assert_eq!(bytes(b, c).await, expected);
            check_mounted(&env).await;
            b.unlink(b.root(), b"c").await.expect("removes");
            sleep(&env, 65_000).await;
            b.sync().await.expect("syncs");
            assert_eq!(a.space().await.expect("counts").free, before);
        })
        .await;
    });
}

#[test]
fn a_disk_that_is_cut_and_grown_again_shows_nothing_of_its_snapshot() {
    let (env, time) = env(512 * MIB);
    block_on(&time, async {
        formatted(&env).await;
        on_two_hosts(&env, async |a, _| {
            let d = disk(a, "d", 2 * MIB).await;
            put(a, d, 0, &pattern(2 * MIB as usize, 1)).await;
            a.snapshot(d, b"s").await.expect("freezes");
            let size = |size| SetAttr { size: Some(size), ..SetAttr::default() };
            let cut = MIB + 5000;
            a.setattr(d, size(cut)).await.expect("cuts");
            a.setattr(d, size(2 * MIB)).await.expect("grows");
            let mut expected = pattern(2 * MIB as usize, 1);
            expected[cut as usize..].fill(0);
            assert_eq!(bytes(a, d).await, expected);
            put(a, d, cut + 100, &[7]).await;
            expected[cut as usize + 100] = 7;
            assert_eq!(bytes(a, d).await, expected);
        })
        .await;
    });
}

#[test]
fn a_disk_in_use_is_refused_to_others_until_its_last_close() {
    let (env, time) = env(512 * MIB);
    block_on(&time, async {
        formatted(&env).await;
        on_two_hosts(&env, async |a, b| {
            let d = disk(a, "d", MIB).await;
            a.open(d, Access::Write).await.expect("opens");
            put(a, d, 0, b"mine").await;
            let busy = |done: Result<(), lunfs_core::Error>| {
                assert_eq!(done.expect_err("it is in use").kind, Kind::Busy);
            };
            busy(b.read(d, 0, 4).await.map(drop));
            busy(b.write(d, 0, b"yours".to_vec()).await);
            busy(b.unlink(b.root(), b"d").await);
            put(a, d, 4, b" still").await;
            assert_eq!(b.getattr(d).await.expect("stat never fails").size, MIB);
            a.close(d, Access::Write);
            sleep(&env, 500).await;
            assert_eq!(b.read(d, 0, 10).await.expect("it is free"), b"mine still");
        })
        .await;
    });
}

/// A machine had lost its daemon, and another host ran its disk meanwhile. When the daemon came
/// back the machine went on, with a memory older than its disk.
#[test]
fn who_comes_back_to_a_disk_hears_whether_others_have_used_it() {
    let (env, time) = env(512 * MIB);
    block_on(&time, async {
        formatted(&env).await;
        let a = mount(&env, "a").await;
        let d = beside(a.serve(), async {
            let d = disk(&a, "d", MIB).await;
            a.open(d, Access::Write).await.expect("opens");
            assert!(a.take_disk(d, None).await.expect("takes it"));
            d
        })
        .await;
        env.fence.leave(a.slot());
        on_two_hosts(&env, async |b, c| {
            // Without anybody who uses it.
            b.snapshot(d, b"s").await.expect("freezes");
            let last = [a.me()];
            b.open(d, Access::Write).await.expect("opens");
            assert_eq!(b.read(d, 0, 10).await.expect("reads"), [0; 10]);
            b.close(d, Access::Write);
            sleep(&env, 1_000).await;
            c.open(d, Access::Write).await.expect("opens");
            for _ in 0..2 {
                assert!(c.take_disk(d, Some(&last)).await.expect("takes it"), "it was only read");
            }
            put(c, d, 0, &[1]).await;
            assert!(!c.take_disk(d, Some(&last)).await.expect("answers"), "it was changed");
            c.close(d, Access::Write);
            sleep(&env, 1_000).await;
            b.open(d, Access::Write).await.expect("opens");
            assert!(!b.take_disk(d, Some(&[c.me()])).await.expect("answers"), "it was closed");
            assert!(b.take_disk(d, None).await.expect("takes it"));
            b.close(d, Access::Write);
        })
        .await;
    });
}

/// A machine waited for its daemon, its disk was read here, and rolled back before the end of that
/// was written down. The machine went on, with a memory newer than its disk.
#[test]
fn who_comes_back_to_a_disk_hears_that_it_was_rolled_back() {
    let (env, time) = env(512 * MIB);
    block_on(&time, async {
        formatted(&env).await;
        let a = mount(&env, "a").await;
        let d = beside(a.serve(), async {
            let d = disk(&a, "d", MIB).await;
            a.snapshot(d, b"s").await.expect("freezes");
            a.open(d, Access::Write).await.expect("opens");
            assert!(a.take_disk(d, None).await.expect("takes it"));
            d
        })
        .await;
        env.fence.leave(a.slot());
        on_two_hosts(&env, async |b, _| {
            b.open(d, Access::Read).await.expect("opens");
            b.read(d, 0, 10).await.expect("reads");
            b.close(d, Access::Read);
            b.rollback(d, b"s").await.expect("nobody has it open");
            b.open(d, Access::Write).await.expect("opens");
            assert!(!b.take_disk(d, Some(&[a.me()])).await.expect("answers"));
            b.close(d, Access::Write);
        })
        .await;
    });
}

/// Notes of exports name the host that wrote them. Those of a volume were taken for notes of its
/// copy, which had been made before that host mounted the volume.
#[test]
fn a_volume_knows_which_hosts_have_had_it() {
    let (env, time) = env(512 * MIB);
    block_on(&time, async {
        formatted(&env).await;
        on_two_hosts(&env, async |a, b| {
            let next =
                |life: Holder| Holder { incarnation: Incarnation(life.incarnation.0 + 1), ..life };
            assert!(b.has_had_incarnation(a.me()), "b has seen it");
            assert!(!b.has_had_incarnation(b.me()), "it left nothing yet");
            assert!(!b.has_had_incarnation(next(b.me())) && !b.has_had_incarnation(next(a.me())));
            let free = Holder { slot: SlotNo(9), incarnation: Incarnation(1) };
            assert!(!b.has_had_incarnation(free), "nobody was there yet");
        })
        .await;
        let c = mount(&env, "c").await;
        let before = Holder { incarnation: Incarnation(c.me().incarnation.0 - 1), ..c.me() };
        left_after(&c, async { assert!(c.has_had_incarnation(before)) }).await;
    });
}

/// A stack that is too deep to be read was made without a word, and nothing of the disk could be
/// read from then on.
#[test]
fn a_snapshot_that_would_make_the_stack_too_deep_is_refused() {
    let (env, time) = env(512 * MIB);
    block_on(&time, async {
        formatted(&env).await;
        on_two_hosts(&env, async |a, b| {
            let d = disk(a, "d", MIB).await;
            let mut refused = None;
            for n in 0..1100u64 {
                if n.is_multiple_of(100) {
                    put(a, d, n * 512, &[n as u8; 512]).await;
                }
                if let Err(e) = a.snapshot(d, format!("s{n}").as_bytes()).await {
                    refused = Some((n, e.kind));
                    break;
                }
            }
            assert_eq!(refused, Some((1024, Kind::TooManyLinks)));
            a.delete_snapshot(d, b"s500").await.expect("deletes");
            // Its layer is merged, and there is room for another one.
            sleep(&env, 30_000).await;
            a.snapshot(d, b"one more").await.expect("freezes");
            assert_eq!(b.read(d, 1000 * 512, 512).await.expect("reads"), [1000u64 as u8; 512]);
        })
        .await;
    });
}

/// A snapshot that came between the deletion of the last one and of the top kept its layer for
/// ever, and the disk could never be freed.
#[test]
fn a_snapshot_of_a_disk_that_is_being_deleted_keeps_nothing() {
    let (env, time) = env(512 * MIB);
    block_on(&time, async {
        formatted(&env).await;
        on_two_hosts(&env, async |a, b| {
            for pause in 0..40 {
                let d = disk(a, "d", MIB).await;
                put(a, d, 0, &pattern(100_000, 1)).await;
                a.snapshot(d, b"one").await.expect("freezes");
                a.unlink(a.root(), b"d").await.expect("removes");
                sleep(&env, pause).await;
                let late = b.snapshot(d, b"late").await.expect_err("it is gone");
                assert!(matches!(late.kind, Kind::NotFound | Kind::Stale), "{late}");
            }
            sleep(&env, 65_000).await;
            check_mounted(&env).await;
        })
        .await;
    });
}

/// A snapshot that was answered and is freed with the disk would be a promise that nobody keeps.
/// No disk without a name gets one: so who gives up its layers meets none that came meanwhile.
#[test]
fn a_deleted_disk_that_is_still_open_takes_no_snapshot() {
    let (env, time) = env(512 * MIB);
    block_on(&time, async {
        formatted(&env).await;
        on_two_hosts(&env, async |a, b| {
            let d = disk(a, "d", MIB).await;
            a.open(d, Access::Write).await.expect("opens");
            put(a, d, 0, b"mine").await;
            a.unlink(a.root(), b"d").await.expect("removes");
            for host in [a, b] {
                let late = host.snapshot(d, b"late").await.expect_err("it has no name");
                assert_eq!(late.kind, Kind::NotFound, "{late}");
            }
            assert_eq!(a.read(d, 0, 4).await.expect("it is open"), b"mine");
            a.close(d, Access::Write);
        })
        .await;
    });
}

/// What a damaged disk names as its top is believed by nobody: it may be a file of somebody, or
/// make a host wait for itself.
#[test]
fn a_disk_with_a_wrong_top_or_user_is_an_error() {
    type Change = fn(&mut lunfs_format::Inode, FileId, FileId);
    let changes: [Change; 4] = [
        |body, disk, _| body.top = Some(LayerRef { addr: disk.addr, birth: disk.birth }),
        |body, _, plain| body.top = Some(LayerRef { addr: plain.addr, birth: plain.birth }),
        |body, _, _| body.top.as_mut().expect("a disk").birth += 1,
        |body, _, _| {
            let incarnation = Incarnation(1);
            body.user = Some(Holder { slot: SlotNo(5000), incarnation });
        },
    ];
    for change in changes {
        let (env, time, ram) = env_with_lun(64 * MIB);
        block_on(&time, async {
            formatted(&env).await;
            let a = mount(&env, "a").await;
            let (d, plain) = left_after(&a, async {
                let plain = a.create(a.root(), b"plain", file()).await.expect("makes").id;
                put(&a, plain, 0, &pattern(10_000, 1)).await;
                (disk(&a, "d", MIB).await, plain)
            })
            .await;
            env.fence.leave(a.slot());
            let a = mount(&env, "a").await;
            damage(&ram, &a, d, |body| change(body, d, plain));
            left_after(&a, async {
                let kinds = [
                    a.write(d, 0, vec![9; 4096]).await.expect_err("it is damaged"),
                    a.read(d, 0, 4096).await.expect_err("it is damaged"),
                    a.fallocate(d, 0, 4096, Fallocate::PunchHole).await.expect_err("it is damaged"),
                ]
                .map(|e| e.kind);
                assert!(
                    kinds.iter().all(|k| matches!(k, Kind::Corrupt | Kind::Stale)),
                    "{kinds:?}"
                );
                assert_eq!(bytes(&a, plain).await, pattern(10_000, 1));
            })
            .await;
        });
    }
}

/// The map of a snapshot pointed to a node of the one above it. That had just been read for its own
/// layer and was taken for the map of both: a guest read zeroes where it had data.
#[test]
fn a_map_that_leads_into_that_of_another_layer_is_an_error() {
    let (env, time, ram) = env_with_lun(256 * MIB);
    block_on(&time, async {
        formatted(&env).await;
        let a = mount(&env, "a").await;
        let (d, [lower, upper]) = left_after(&a, async {
            let d = disk(&a, "d", 100 * EXTENT).await;
            for (grain, name) in [b"lower", b"upper"].into_iter().enumerate() {
                for block in 0..100 {
                    put(&a, d, block * EXTENT + grain as u64 * GRAIN, &[7; 4096]).await;
                }
                a.snapshot(d, name).await.expect("freezes");
            }
            let layers = a.snapshots(d).await.expect("lists").into_iter().map(|it| it.layer);
            (d, layers.collect::<Vec<_>>().try_into().expect("two"))
        })
        .await;
        let mut map = None;
        damage(&ram, &a, upper, |body| map = Some(body.content.clone()));
        damage(&ram, &a, lower, |body| body.content = map.expect("it has one"));
        let a = mount(&env, "a").await;
        left_after(&a, async {
            let read = a.read(d, EXTENT, 4096).await.map(drop);
            let error = read.expect_err("whose is it?");
            assert_eq!(error.kind, Kind::Corrupt, "{error}");
            assert!(error.what.contains("it is a node of"), "{error}");
        })
        .await;
    });
}

/// One random operation on disks and model.
async fn step(v: &Rc<Volume>, chance: &mut Chance, disks: &mut BTreeMap<String, Model>, n: u64) {
    let names: Vec<String> = disks.keys().cloned().collect();
    let name = names[chance.below(names.len() as u64) as usize].clone();
    let count = disks.len();
    let model = disks.get_mut(&name).expect("it is there");
    let size = model.bytes.len() as u64;
    let id = model.id;
    match chance.below(26) {
        0..=7 => {
            let (at, len) = chance.range(size);
            let data = pattern(len as usize, n as u8 | 1);
            put(v, id, at, &data).await;
            model.bytes[at as usize..(at + len) as usize].copy_from_slice(&data);
        }
        8..=11 => {
            let (at, len) = chance.range(size);
            if len > 0 {
                let mode = match chance.below(3) {
                    0 => Fallocate::Allocate { keep_size: true },
                    1 => Fallocate::PunchHole,
                    _ => Fallocate::ZeroRange { keep_size: true },
                };
                v.fallocate(id, at, len, mode).await.expect("punches");
                if !matches!(mode, Fallocate::Allocate { .. }) {
                    model.bytes[at as usize..(at + len) as usize].fill(0);
                }
            }
        }
        12..=13 => {
            let to = chance.below(5 * EXTENT);
            let set = SetAttr { size: Some(to), ..SetAttr::default() };
            v.setattr(id, set).await.expect("cuts or grows");
            model.bytes.resize(to as usize, 0);
        }
        14..=16 => {
            let snapshot = format!("s{n}");
            v.snapshot(id, snapshot.as_bytes()).await.expect("freezes");
            model.snapshots.insert(snapshot, model.bytes.clone());
        }
        17 => {
            if let Some(snapshot) = model.snapshots.keys().next().cloned() {
                v.delete_snapshot(id, snapshot.as_bytes()).await.expect("deletes");
                model.snapshots.remove(&snapshot);
            }
        }
        18..=20 => {
            let new = format!("d{n}");
            let last = model.snapshots.iter().next_back();
            let last = last.filter(|_| chance.below(2) == 0);
            let bytes = last.map_or(&model.bytes, |(_, bytes)| bytes).clone();
            let id = clone(v, id, last.map(|(name, _)| name.as_str()), &new).await;
            disks.insert(new, Model { id, bytes, snapshots: BTreeMap::new() });
        }
        21 if count > 1 => {
            v.unlink(v.root(), name.as_bytes()).await.expect("removes");
            disks.remove(&name);
        }
        22 if n.is_multiple_of(2) => v.fsync(id).await.expect("syncs"),
        22 => {
            if let Some((snapshot, bytes)) = model.snapshots.iter().next_back() {
                let found = v.read_snapshot(id, snapshot.as_bytes(), 0, bytes.len()).await;
                assert!(found.expect("reads") == *bytes, "{name}@{snapshot}");
            }
        }
        23..=24 => roll_back(v, chance, model).await,
        _ => {
            let at = chance.below(size + 1);
            let data = v.seek(id, at, Seek::Data).await.ok();
            let is_hole = |from: u64, to: u64| {
                model.bytes[from as usize..to as usize].iter().all(|byte| *byte == 0)
            };
            assert!(is_hole(at, data.unwrap_or(size)), "data in a hole at {at}");
        }
    }
}

#[test]
fn a_random_history_of_disks_is_that_of_a_model() {
    let seeds = std::env::var("LUNFS_DISK_SEEDS").ok().and_then(|seeds| seeds.parse().ok());
    for seed in 0..seeds.unwrap_or(4) {
        let (env, time) = env(1024 * MIB);
        block_on(&time, async {
            formatted(&env).await;
            on_two_hosts(&env, async |a, b| {
                let mut chance = Chance(seed);
                let id = disk(a, "d", 4 * EXTENT).await;
                let bytes = vec![0; 4 * EXTENT as usize];
                let first = Model { id, bytes, snapshots: BTreeMap::new() };
                let mut disks = BTreeMap::from([("d".to_owned(), first)]);
                for n in 0..150 {
                    let v = if chance.below(3) == 0 { b } else { a };
                    step(v, &mut chance, &mut disks, n).await;
                    let at = chance.below(disks.len() as u64) as usize;
                    let (name, model) = disks.iter().nth(at).expect("below");
                    let other = if chance.below(2) == 0 { a } else { b };
                    let found = self::bytes(other, model.id).await;
                    let wrong = found.iter().zip(&model.bytes).position(|(a, b)| a != b);
                    assert_eq!(wrong, None, "seed {seed}, step {n}: first wrong byte of {name}");
                    assert_eq!(found.len(), model.bytes.len(), "seed {seed}, step {n}: {name}");
                }
                for (name, model) in &disks {
                    for (snapshot, bytes) in &model.snapshots {
                        let copy = format!("copy-{name}-{snapshot}");
                        let copy = clone(a, model.id, Some(snapshot), &copy).await;
                        let found = self::bytes(a, copy).await;
                        assert!(found == *bytes, "seed {seed}: {name}@{snapshot}");
                    }
                }
            })
            .await;
        });
    }
}
