//! Disks, snapshots and clones, including a random history against a byte model.

use std::collections::BTreeMap;
use std::rc::Rc;

use fastrand::Rng;

use crate::support::disks::*;
use crate::support::*;
use lunfs_core::{Fallocate, FileId, Kind, Seek, SetAttr, Volume};
use lunfs_format::{Holder, Incarnation, LayerRef, SlotNo};

#[test]
fn snapshots_and_clones_preserve_contents() {
    on_shared_volume(512 * MIB, async |_, _, a, b| {
        let d = disk(a, "d", 2 * MIB).await;
        assert_eq!(bytes(a, d).await, vec![0; 2 * MIB as usize]);
        let first = pattern(700_000, 1);
        put(a, d, 1000, &first).await;
        a.disks.snapshot(d, b"one").await.expect("snapshot");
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
        let names: Vec<_> = a.disks.snapshots(d).await.expect("snapshots").into_iter().collect();
        assert_eq!(names.len(), 1);
        assert_eq!((names[0].name.as_slice(), names[0].size), (&b"one"[..], 2 * MIB));
    });
}

#[test]
fn deleting_a_disk_frees_all_its_space() {
    on_shared_volume(512 * MIB, async |env, _, a, b| {
        // Grow the directories first: they do not shrink again.
        disk(a, "x", MIB).await;
        a.dirs.unlink(a.root(), b"x").await.expect("unlink");
        sleep(env, 2000).await;
        let before = a.store.space().await.expect("space").free;
        let d = disk(a, "d", 8 * MIB).await;
        for n in 0..5u8 {
            put(a, d, u64::from(n) * MIB, &pattern(MIB as usize, n)).await;
            a.disks.snapshot(d, &[b'a' + n]).await.expect("snapshot");
        }
        let c = clone(b, d, Some("c"), "c").await;
        put(b, c, 0, &pattern(1000, 9)).await;
        a.dirs.unlink(a.root(), b"d").await.expect("unlink");
        sleep(env, 2000).await;
        let mut expected = vec![0; 8 * MIB as usize];
        for n in 0..3u8 {
            let at = usize::from(n) * MIB as usize;
            expected[at..at + MIB as usize].copy_from_slice(&pattern(MIB as usize, n));
        }
        expected[..1000].copy_from_slice(&pattern(1000, 9));
        assert_eq!(bytes(b, c).await, expected);
        check_mounted(env).await;
        b.dirs.unlink(b.root(), b"c").await.expect("unlink");
        sleep(env, 65_000).await;
        b.sync().await.expect("sync");
        assert_eq!(a.store.space().await.expect("space").free, before);
    });
}

#[test]
fn shrinking_and_growing_a_disk_does_not_expose_its_snapshot() {
    on_shared_volume(512 * MIB, async |_, _, a, _| {
        let d = disk(a, "d", 2 * MIB).await;
        put(a, d, 0, &pattern(2 * MIB as usize, 1)).await;
        a.disks.snapshot(d, b"s").await.expect("snapshot");
        let size = |size| SetAttr { size: Some(size), ..SetAttr::default() };
        let cut = MIB + 5000;
        a.files.setattr(d, size(cut)).await.expect("setattr");
        a.files.setattr(d, size(2 * MIB)).await.expect("setattr");
        let mut expected = pattern(2 * MIB as usize, 1);
        expected[cut as usize..].fill(0);
        assert_eq!(bytes(a, d).await, expected);
        put(a, d, cut + 100, &[7]).await;
        expected[cut as usize + 100] = 7;
        assert_eq!(bytes(a, d).await, expected);
    });
}

#[test]
fn a_disk_in_use_is_refused_to_others_until_its_last_close() {
    on_shared_volume(512 * MIB, async |env, _, a, b| {
        let d = disk(a, "d", MIB).await;
        a.files.open(d, Access::Write).await.expect("open");
        put(a, d, 0, b"mine").await;
        let busy = |done: Result<(), lunfs_core::Error>| {
            assert_eq!(done.expect_err("it is in use").kind, Kind::Busy);
        };
        busy(b.data.write(d, 0, b"yours".to_vec()).await);
        busy(b.dirs.unlink(b.root(), b"d").await);
        put(a, d, 4, b" still").await;
        assert_eq!(b.files.getattr(d).await.expect("stat never fails").size, MIB);
        a.files.close(d, Access::Write);
        sleep(env, 500).await;
        assert_eq!(b.data.read(d, 0, 10).await.expect("it is free"), b"mine still");
    });
}

/// A backup opened a disk that another host used, and its reads failed. One that came first kept
/// the VM from starting.
#[test]
fn a_reader_neither_needs_nor_takes_the_use_of_a_disk() {
    on_shared_volume(512 * MIB, async |env, _, a, b| {
        let d = disk(a, "d", MIB).await;
        // An export without clients, and a process that reads.
        b.files.open(d, Access::Write).await.expect("open");
        b.files.set_idle(d, true);
        b.files.open(d, Access::Read).await.expect("open");
        assert_eq!(b.data.read(d, 0, 1).await, Ok(vec![0]));
        a.files.open(d, Access::Write).await.expect("open");
        for round in 1..=6_u8 {
            let changes = b.inodes.remote_changes(d);
            put(a, d, 0, &[round]).await;
            match round {
                2 | 3 => a.disks.snapshot(d, &[b'0' + round]).await.expect("snapshot"),
                4 => a.disks.delete_snapshot(d, b"2").await.expect("delete_snapshot"),
                _ => sleep(env, 20_000).await,
            }
            assert_eq!(b.data.read(d, 0, 1).await, Ok(vec![round]));
            assert!(b.inodes.remote_changes(d) > changes, "cached pages are stale");
            let written = b.data.write(d, 0, vec![9]).await;
            assert_eq!(written.map_err(|e| e.kind), Err(Kind::Busy));
        }
        a.files.set_idle(d, true);
        sleep(env, 500).await;
        b.files.set_idle(d, false);
        assert_eq!(b.disks.acquire_disk(d, None).await, Ok(true), "a has no writer");
    });
}

/// Another host read the disk through a writable handle while a guest reconnected. The guest was
/// refused for good.
#[test]
fn a_returning_user_waits_for_a_user_that_has_only_read() {
    on_volume(512 * MIB, async |env, _| {
        let a = mount(env, "a").await;
        let d = while_serving(a.serve(), async {
            let d = disk(&a, "d", MIB).await;
            a.files.open(d, Access::Write).await.expect("open");
            assert_eq!(a.disks.acquire_disk(d, None).await, Ok(true));
            d
        })
        .await;
        env.fence.release_liveness_lock(a.slot());
        on_two_hosts(env, async |b, c| {
            let last = [a.me()];
            b.files.open(d, Access::Write).await.expect("open");
            assert_eq!(b.disks.acquire_disk(d, None).await, Ok(true));
            c.files.open(d, Access::Write).await.expect("open");
            let early = c.disks.acquire_disk(d, Some(&last)).await;
            assert_eq!(early.map_err(|e| e.kind), Err(Kind::Busy));
            b.files.close(d, Access::Write);
            sleep(env, 1_000).await;
            assert_eq!(c.disks.acquire_disk(d, Some(&last)).await, Ok(true));
        })
        .await;
    });
}

/// A guest lost its daemon, and another host used its disk meanwhile. When the daemon returned, the
/// guest resumed with memory older than its disk.
#[test]
fn a_returning_user_detects_other_writers() {
    on_volume(512 * MIB, async |env, _| {
        let a = mount(env, "a").await;
        let d = while_serving(a.serve(), async {
            let d = disk(&a, "d", MIB).await;
            a.files.open(d, Access::Write).await.expect("open");
            assert!(a.disks.acquire_disk(d, None).await.expect("take_disk"));
            d
        })
        .await;
        env.fence.release_liveness_lock(a.slot());
        on_two_hosts(env, async |b, c| {
            // A snapshot does not make its host the disk's user.
            b.disks.snapshot(d, b"s").await.expect("snapshot");
            let last = [a.me()];
            b.files.open(d, Access::Write).await.expect("open");
            assert_eq!(b.data.read(d, 0, 10).await.expect("read"), [0; 10]);
            b.files.close(d, Access::Write);
            sleep(env, 1_000).await;
            c.files.open(d, Access::Write).await.expect("open");
            for _ in 0..2 {
                assert!(
                    c.disks.acquire_disk(d, Some(&last)).await.expect("take_disk"),
                    "it was only read"
                );
            }
            put(c, d, 0, &[1]).await;
            assert!(
                !c.disks.acquire_disk(d, Some(&last)).await.expect("take_disk"),
                "it was changed"
            );
            c.files.close(d, Access::Write);
            sleep(env, 1_000).await;
            b.files.open(d, Access::Write).await.expect("open");
            assert!(
                !b.disks.acquire_disk(d, Some(&[c.me()])).await.expect("take_disk"),
                "it was closed"
            );
            assert!(b.disks.acquire_disk(d, None).await.expect("take_disk"));
            b.files.close(d, Access::Write);
        })
        .await;
    });
}

/// While a guest waited for its daemon, its disk was read and then rolled back before the close was
/// recorded. The guest resumed with memory newer than its disk.
#[test]
fn a_returning_user_detects_a_rollback() {
    on_volume(512 * MIB, async |env, _| {
        let a = mount(env, "a").await;
        let d = while_serving(a.serve(), async {
            let d = disk(&a, "d", MIB).await;
            a.disks.snapshot(d, b"s").await.expect("snapshot");
            a.files.open(d, Access::Write).await.expect("open");
            assert!(a.disks.acquire_disk(d, None).await.expect("take_disk"));
            d
        })
        .await;
        env.fence.release_liveness_lock(a.slot());
        on_two_hosts(env, async |b, _| {
            b.files.open(d, Access::Write).await.expect("open");
            b.data.read(d, 0, 10).await.expect("read");
            b.files.close(d, Access::Write);
            b.disks.rollback(d, b"s").await.expect("not in use");
            b.files.open(d, Access::Write).await.expect("open");
            assert!(!b.disks.acquire_disk(d, Some(&[a.me()])).await.expect("take_disk"));
            b.files.close(d, Access::Write);
        })
        .await;
    });
}

/// Export state names the host that wrote it. The state of a volume was applied to a copy made
/// before that host had mounted.
#[test]
fn a_volume_knows_its_past_incarnations() {
    on_volume(512 * MIB, async |env, _| {
        on_two_hosts(env, async |a, b| {
            let next = |incarnation: Holder| Holder {
                incarnation: Incarnation(incarnation.incarnation.0 + 1),
                ..incarnation
            };
            assert!(b.has_had_incarnation(a.me()), "b has seen it");
            assert!(!b.has_had_incarnation(b.me()), "it left nothing yet");
            assert!(!b.has_had_incarnation(next(b.me())) && !b.has_had_incarnation(next(a.me())));
            let free = Holder { slot: SlotNo(9), incarnation: Incarnation(1) };
            assert!(!b.has_had_incarnation(free), "unused slot");
        })
        .await;
        let c = mount(env, "c").await;
        let before = Holder { incarnation: Incarnation(c.me().incarnation.0 - 1), ..c.me() };
        then_unmount(&c, async { assert!(c.has_had_incarnation(before)) }).await;
    });
}

/// A backing chain could silently grow too long to read, which made the whole disk unreadable.
#[test]
fn a_snapshot_beyond_the_chain_limit_is_refused() {
    on_shared_volume(512 * MIB, async |env, _, a, b| {
        let d = disk(a, "d", MIB).await;
        let mut refused = None;
        for n in 0..1100u64 {
            if n.is_multiple_of(100) {
                put(a, d, n * 512, &[n as u8; 512]).await;
            }
            if let Err(e) = a.disks.snapshot(d, format!("s{n}").as_bytes()).await {
                refused = Some((n, e.kind));
                break;
            }
        }
        assert_eq!(refused, Some((1024, Kind::TooManyLinks)));
        a.disks.delete_snapshot(d, b"s500").await.expect("delete_snapshot");
        // The merge makes room for another layer.
        sleep(env, 30_000).await;
        a.disks.snapshot(d, b"one more").await.expect("snapshot");
        assert_eq!(b.data.read(d, 1000 * 512, 512).await.expect("read"), [1000u64 as u8; 512]);
    });
}

/// A snapshot taken between the deletion of the last snapshot and that of the top layer kept the
/// disk from ever being freed.
#[test]
fn a_snapshot_racing_with_deletion_leaks_nothing() {
    on_shared_volume(512 * MIB, async |env, _, a, b| {
        for pause in 0..40 {
            let d = disk(a, "d", MIB).await;
            put(a, d, 0, &pattern(100_000, 1)).await;
            a.disks.snapshot(d, b"one").await.expect("snapshot");
            a.dirs.unlink(a.root(), b"d").await.expect("unlink");
            sleep(env, pause).await;
            let late = b.disks.snapshot(d, b"late").await.expect_err("it is gone");
            assert!(matches!(late.kind, Kind::NotFound | Kind::Stale), "{late}");
        }
        sleep(env, 65_000).await;
        check_mounted(env).await;
    });
}

/// An acknowledged snapshot would vanish with the disk. Refusing it also means that no layer
/// appears while the disk is being freed.
#[test]
fn a_deleted_disk_that_is_still_open_takes_no_snapshot() {
    on_shared_volume(512 * MIB, async |_, _, a, b| {
        let d = disk(a, "d", MIB).await;
        a.files.open(d, Access::Write).await.expect("open");
        put(a, d, 0, b"mine").await;
        a.dirs.unlink(a.root(), b"d").await.expect("unlink");
        for host in [a, b] {
            let late = host.disks.snapshot(d, b"late").await.expect_err("it has no name");
            assert_eq!(late.kind, Kind::NotFound, "{late}");
        }
        assert_eq!(a.data.read(d, 0, 4).await.expect("it is open"), b"mine");
        a.files.close(d, Access::Write);
    });
}

/// A damaged top pointer may refer to an unrelated file, or deadlock the host on its own lock.
#[test]
fn a_disk_with_a_wrong_top_or_user_is_an_error() {
    type Change = fn(&mut lunfs_format::Inode, FileId, FileId);
    let changes: [Change; 4] = [
        |inode, disk, _| inode.top = Some(LayerRef { addr: disk.addr, birth: disk.birth }),
        |inode, _, plain| inode.top = Some(LayerRef { addr: plain.addr, birth: plain.birth }),
        |inode, _, _| inode.top.as_mut().expect("a disk").birth += 1,
        |inode, _, _| {
            let incarnation = Incarnation(1);
            inode.user = Some(Holder { slot: SlotNo(5000), incarnation });
        },
    ];
    for change in changes {
        on_volume(64 * MIB, async |env, lun| {
            let a = mount(env, "a").await;
            let (d, plain) = then_unmount(&a, async {
                let plain = a.dirs.create(a.root(), b"plain", file()).await.expect("create").id;
                put(&a, plain, 0, &pattern(10_000, 1)).await;
                (disk(&a, "d", MIB).await, plain)
            })
            .await;
            env.fence.release_liveness_lock(a.slot());
            let a = mount(env, "a").await;
            damage(lun, &a, d, |inode| change(inode, d, plain));
            then_unmount(&a, async {
                // A read needs no user, and must not return the other file.
                assert!(a.data.read(d, 0, 4096).await.map_or(true, |read| read == [0; 4096]));
                let kinds = [
                    a.data.write(d, 0, vec![9; 4096]).await.expect_err("it is damaged"),
                    a.data
                        .fallocate(d, 0, 4096, Fallocate::PunchHole)
                        .await
                        .expect_err("it is damaged"),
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

/// A snapshot's map pointed to a node of the layer above. The node was cached and accepted for both
/// layers, and a guest read zeroes instead of data.
#[test]
fn a_map_that_points_into_another_layer_is_an_error() {
    on_volume(256 * MIB, async |env, lun| {
        let a = mount(env, "a").await;
        let (d, [lower, upper]) = then_unmount(&a, async {
            let d = disk(&a, "d", 100 * EXTENT).await;
            for (layer, name) in [b"lower", b"upper"].into_iter().enumerate() {
                for extent in 0..100 {
                    put(&a, d, extent * EXTENT + layer as u64 * BLOCK_SIZE, &[7; 4096]).await;
                }
                a.disks.snapshot(d, name).await.expect("snapshot");
            }
            let layers =
                a.disks.snapshots(d).await.expect("snapshots").into_iter().map(|it| it.layer);
            (d, layers.collect::<Vec<_>>().try_into().expect("try_into"))
        })
        .await;
        let mut map = None;
        damage(lun, &a, upper, |inode| map = Some(inode.content.clone()));
        damage(lun, &a, lower, |inode| inode.content = map.expect("it has one"));
        let a = mount(env, "a").await;
        then_unmount(&a, async {
            let read = a.data.read(d, EXTENT, 4096).await.map(drop);
            let error = read.expect_err("foreign node");
            assert_eq!(error.kind, Kind::Corrupt, "{error}");
            assert!(error.what.contains("it is a node of"), "{error}");
        })
        .await;
    });
}

/// Applies one random operation to the volume and the model.
async fn step(v: &Rc<Volume>, rng: &mut Rng, disks: &mut BTreeMap<String, Model>, n: u64) {
    let names: Vec<String> = disks.keys().cloned().collect();
    let name = names[rng.usize(..names.len())].clone();
    let count = disks.len();
    let model = disks.get_mut(&name).expect("get_mut");
    let size = model.bytes.len() as u64;
    let id = model.id;
    match rng.u64(..26) {
        0..=7 => {
            let (at, len) = random_range(rng, size);
            let data = pattern(len as usize, n as u8 | 1);
            put(v, id, at, &data).await;
            model.bytes[at as usize..(at + len) as usize].copy_from_slice(&data);
        }
        8..=11 => {
            let (at, len) = random_range(rng, size);
            if len > 0 {
                let mode = match rng.u64(..3) {
                    0 => Fallocate::Allocate { keep_size: true },
                    1 => Fallocate::PunchHole,
                    _ => Fallocate::ZeroRange { keep_size: true },
                };
                v.data.fallocate(id, at, len, mode).await.expect("fallocate");
                if !matches!(mode, Fallocate::Allocate { .. }) {
                    model.bytes[at as usize..(at + len) as usize].fill(0);
                }
            }
        }
        12..=13 => {
            let to = rng.u64(..5 * EXTENT);
            let set = SetAttr { size: Some(to), ..SetAttr::default() };
            v.files.setattr(id, set).await.expect("setattr");
            model.bytes.resize(to as usize, 0);
        }
        14..=16 => {
            let snapshot = format!("s{n}");
            v.disks.snapshot(id, snapshot.as_bytes()).await.expect("snapshot");
            model.snapshots.insert(snapshot, model.bytes.clone());
        }
        17 => {
            if let Some(snapshot) = model.snapshots.keys().next().cloned() {
                v.disks.delete_snapshot(id, snapshot.as_bytes()).await.expect("delete_snapshot");
                model.snapshots.remove(&snapshot);
            }
        }
        18..=20 => {
            let new = format!("d{n}");
            let last = model.snapshots.iter().next_back();
            let last = last.filter(|_| rng.u64(..2) == 0);
            let bytes = last.map_or(&model.bytes, |(_, bytes)| bytes).clone();
            let id = clone(v, id, last.map(|(name, _)| name.as_str()), &new).await;
            disks.insert(new, Model { id, bytes, snapshots: BTreeMap::new() });
        }
        21 if count > 1 => {
            v.dirs.unlink(v.root(), name.as_bytes()).await.expect("unlink");
            disks.remove(&name);
        }
        22 if n.is_multiple_of(2) => v.data.fsync(id).await.expect("fsync"),
        22 => {
            if let Some((snapshot, bytes)) = model.snapshots.iter().next_back() {
                let found = v.disks.read_snapshot(id, snapshot.as_bytes(), 0, bytes.len()).await;
                assert!(found.expect("reads") == *bytes, "{name}@{snapshot}");
            }
        }
        23..=24 => roll_back(v, rng, model).await,
        _ => {
            let at = rng.u64(..size + 1);
            let data = v.data.seek(id, at, Seek::Data).await.ok();
            let is_hole =
                |from: u64, to: u64| is_all_zero(&model.bytes[from as usize..to as usize]);
            assert!(is_hole(at, data.unwrap_or(size)), "data in a hole at {at}");
        }
    }
}

#[test]
fn a_random_history_matches_the_model() {
    let seeds = std::env::var("LUNFS_DISK_SEEDS").ok().and_then(|seeds| seeds.parse().ok());
    for seed in 0..seeds.unwrap_or(4) {
        on_shared_volume(1024 * MIB, async |_, _, a, b| {
            let mut rng = Rng::with_seed(seed);
            let id = disk(a, "d", 4 * EXTENT).await;
            let bytes = vec![0; 4 * EXTENT as usize];
            let first = Model { id, bytes, snapshots: BTreeMap::new() };
            let mut disks = BTreeMap::from([("d".to_owned(), first)]);
            for n in 0..150 {
                let v = if rng.u64(..3) == 0 { b } else { a };
                step(v, &mut rng, &mut disks, n).await;
                let at = rng.usize(..disks.len());
                let (name, model) = disks.iter().nth(at).expect("nth");
                let other = if rng.u64(..2) == 0 { a } else { b };
                let found = self::bytes(other, model.id).await;
                let wrong = first_difference(&found, &model.bytes);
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
        });
    }
}
