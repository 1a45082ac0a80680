//! Locking a disk and reading through its chain, which may be corrupt.

use super::*;

#[test]
fn a_chain_with_an_invalid_layer_is_neither_read_nor_written() {
    // The depth of the damaged layer, the damage, and a part of the error.
    let cases: [(usize, fn(&mut Inode), &str); 7] = [
        (0, |top| top.layer.frozen = true, "not a writable"),
        (0, |top| top.layer.names = 0, "not a writable"),
        (0, |top| top.layer.below.as_mut().expect("below").birth += 1, "is gone"),
        (1, |layer| layer.layer.below.as_mut().expect("below").birth += 1, "is gone"),
        (1, |layer| layer.layer.below = layer.layer.only_child(), "not frozen"),
        (2, |layer| layer.version.birth += 1, "not the referenced layer"),
        (2, |layer| layer.owner = layer.owner.plus(2), "not the referenced layer"),
    ];
    for (depth, change, message) in cases {
        on_volume_with_deadline(async |env, lun| {
            let (d, [lower, upper]) = layered(env, [2, 1]).await;
            mounted(env, async |v| {
                damage(lun, v, [stored_top(lun, v, d), upper, lower][depth], change);
                // The later attempts find the locks held.
                for _ in 0..2 {
                    let read = v.data.read(d, EXTENT, 1).await.map(drop);
                    for result in [read, v.data.write(d, EXTENT, vec![9]).await] {
                        let error = result.expect_err(message);
                        assert!(error.what.contains(message), "{error}");
                    }
                }
            })
            .await;
        });
    }
}

#[test]
fn a_cyclic_chain_is_followed_to_the_maximum_length() {
    on_volume_with_deadline(async |env, lun| {
        let (d, [_, upper]) = layered(env, [2, 1]).await;
        mounted(env, async |v| {
            damage(lun, v, upper, |inode| inode.layer.below = Some(upper.into()));
            let fails = async { assert_eq!(first_byte(v, d, 1).await, Err(Kind::Corrupt)) };
            let offsets = reads(lun, v, within(env, 2000, fails)).await;
            // A frozen top and its 1024 backing layers.
            assert_eq!(offsets.iter().filter(|at| is_of(upper, **at)).count(), 1025);
        })
        .await;
    });
}

#[test]
fn a_corrupt_entry_fails_only_the_reads_that_need_it() {
    on_volume_with_deadline(async |env, lun| {
        let (d, [lower]) = layered(env, [3]).await;
        mounted(env, async |v| {
            put(v, d, 0, &vec![2; EXTENT as usize]).await;
            v.disks.snapshot(d, b"2").await.expect("snapshot");
        })
        .await;
        mounted(env, async |v| {
            damage(lun, v, lower, |inode| {
                let Content::Tree(Tree::Inline(map)) = &mut inode.content else { panic!("no map") };
                let outside = MapEntry::with_run(BlockNo(1), 1, 1);
                for entry in &mut map.entries[..2] {
                    entry.1 = outside.encode()[..].into();
                }
            });
            for (extent, expected) in [(0, Ok(2)), (1, Err(Kind::Corrupt)), (2, Ok(1))] {
                assert_eq!(first_byte(v, d, extent).await, expected);
            }
        })
        .await;
    });
}

/// An unlocked read may race with a checkpoint and return an inode that does not match its lock.
#[test]
fn a_layer_that_does_not_match_its_lock_is_read_again() {
    for is_held in [false, true] {
        on_volume_with_deadline(async |env, lun| {
            let (d, [layer]) = layered(env, [1]).await;
            on_two_hosts(env, async |a, b| {
                let (volume, at) = (a.superblock().volume, layer.addr.plus(1));
                let good = lun.get(layer.addr.offset(), 2 * BLOCK);
                let mut wrong = Inode { content: Content::Empty, ..stored(lun, a, layer) };
                if is_held {
                    let lock = Lock::decode(&good[..SECTOR], volume, layer.addr).expect("a lock");
                    let lock = Lock { mode: LockMode::Exclusive, holder: Some(b.me()), ..lock };
                    lun.put(layer.addr.offset(), &lock.encode(volume, layer.addr)[..]);
                    wrong.version.count -= 1;
                }
                lun.put(at.offset(), &wrong.encode(volume, at)[..]);
                let settles = async {
                    sleep(env, 500).await;
                    lun.put(layer.addr.offset(), &good);
                };
                assert_eq!(join(first_byte(a, d, 0), settles).await.0, Ok(1));
                assert!(a.counters().reads_retried < 200, "no pause between the retries");
            })
            .await;
        });
    }
}

#[test]
fn a_layer_that_stays_torn_under_one_lock_image_is_corrupt() {
    on_volume_with_deadline(async |env, lun| {
        let (d, [layer]) = layered(env, [1]).await;
        mounted(env, async |v| {
            let (volume, at, began) = (v.superblock().volume, layer.addr, env.clock.now());
            lun.put(at.plus(1).offset(), &[7; SECTOR]);
            let slow = Fault::Slow(Duration::from_millis(100));
            lun.set_rule(move |request| (request.at == at.offset()).then_some(slow));
            let lock_changes = async {
                sleep(env, 10_000).await;
                let lock = Lock::decode(&lun.get(at.offset(), SECTOR), volume, at).expect("a lock");
                lun.put(at.offset(), &Lock { nonce: 1, ..lock }.encode(volume, at)[..]);
            };
            let (read, ()) = within(env, 50_000, join(first_byte(v, d, 0), lock_changes)).await;
            assert_eq!((read, env.clock.now().since(began).as_secs()), (Err(Kind::Corrupt), 40));
        })
        .await;
    });
}

#[test]
fn a_layer_torn_by_a_dead_host_is_recovered_by_its_reader() {
    on_volume_with_deadline(async |env, lun| {
        let (d, [layer]) = layered(env, [1]).await;
        let c = mounted(env, async |v| clone(v, d, Some("1"), "c").await).await;
        let (a, b) = (mount(env, "a").await, mount(env, "b").await);
        served(&[&a], async {
            a.disks.delete_snapshot(d, b"1").await.expect("delete_snapshot");
            a.data.fsync(d).await.expect("fsync");
        })
        .await;
        env.fence.release_liveness_lock(a.slot());
        lun.put(layer.addr.plus(1).offset(), &[7; SECTOR]);
        // `b` is not served, so its monitor cannot recover `a`.
        assert_eq!(within(env, 3000, first_byte(&b, c, 0)).await, Ok(1));
    });
}

#[test]
fn the_metadata_of_a_chain_is_read_once() {
    on_volume_with_deadline(async |env, lun| {
        let (d, _) = layered(env, [200, 2, 1]).await;
        mounted(env, async |v| {
            let mut offsets = reads(lun, v, async {
                assert_eq!(first_byte(v, d, 0).await, Ok(3));
                for extent in (10..200).step_by(10) {
                    assert_eq!(first_byte(v, d, extent).await, Ok(1));
                }
            })
            .await;
            offsets.retain(|at| ![d, stored_top(lun, v, d)].iter().any(|id| is_of(*id, *at)));
            offsets.sort_unstable();
            assert!(offsets.windows(2).all(|pair| pair[0] != pair[1]), "{offsets:?}");
        })
        .await;
    });
}

#[test]
fn seek_and_punch_find_all_visible_extents_of_a_chain() {
    on_volume_with_deadline(async |env, _| {
        let (d, _) = layered(env, [200, 3]).await;
        mounted(env, async |v| {
            resize(v, d, 150 * EXTENT).await;
            resize(v, d, 60_000 * EXTENT).await;
            put(v, d, 900 * EXTENT, &[9]).await;
            v.disks.snapshot(d, b"3").await.expect("snapshot");
            for (punched, next) in [(1, 1), (149, 149), (150, 900)] {
                let hole = v.data.fallocate(d, 0, punched * EXTENT, Fallocate::PunchHole);
                hole.await.expect("fallocate");
                assert_eq!(v.data.seek(d, 0, Seek::Data).await.expect("seek"), next * EXTENT);
            }
        })
        .await;
    });
}

#[test]
fn a_disk_reopened_at_once_stays_in_use_and_a_failed_close_is_retried() {
    on_volume_with_deadline(async |env, lun| {
        let (d, _) = layered(env, [1]).await;
        on_two_hosts(env, async |a, b| {
            a.files.open(d, Access::Write).await.expect("open");
            put(a, d, 0, &[9]).await;
            a.files.close(d, Access::Write);
            a.files.open(d, Access::Write).await.expect("open");
            let punched = b.data.fallocate(d, 0, EXTENT, Fallocate::PunchHole).await;
            assert!(punched.expect_err("in use").what.contains("host \"a\""));
            lun.set_rule(move |request| {
                (request.op == Op::Read && is_of(d, request.at)).then_some(Fault::Fail)
            });
            a.files.close(d, Access::Write);
            sleep(env, 5000).await;
            lun.clear_rules();
            sleep(env, 8000).await;
            assert_eq!(b.disks.check(d, lunfs_rules::disk_state::Operation::Use).await, Ok(()));
        })
        .await;
    });
}

#[test]
fn a_corrupt_leaf_does_not_fail_its_neighbours() {
    on_volume_with_deadline(async |env, lun| {
        let (d, [layer]) = layered(env, [1]).await;
        mounted(env, async |v| {
            let leaves = forge_map(lun, v, layer, &[0, 10, 20, 30].map(|key| vec![key]));
            lun.put(leaves[1].offset(), &[7; SECTOR]);
            for (extent, expected) in [(0, Ok(1)), (10, Err(Kind::Corrupt)), (20, Ok(1))] {
                assert_eq!(first_byte(v, d, extent).await, expected);
            }
        })
        .await;
    });
}

#[test]
fn the_node_cache_of_a_chain_is_bounded() {
    on_volume_with_deadline(async |env, lun| {
        let (d, [layer]) = layered(env, [1]).await;
        mounted(env, async |v| {
            v.data.map_budget().set_limit(20_000);
            let keys: Vec<_> = (0..450).map(|n| vec![n * 128]).collect();
            let leaves = forge_map(lun, v, layer, &keys);
            for leaf in &keys {
                assert_eq!(first_byte(v, d, leaf[0]).await, Ok(1));
            }
            let again = reads(lun, v, first_byte(v, d, 200 * 128 + 64)).await;
            assert!(again.contains(&leaves[200].offset()) && v.data.map_budget().used() <= 20_000);
        })
        .await;
    });
}

#[test]
fn the_chains_of_many_snapshots_stay_cached() {
    on_volume_with_deadline(async |env, lun| {
        let (d, _) = layered(env, [0; 129]).await;
        mounted(env, async |v| {
            let read = async |n: u32| {
                let name = n.to_string();
                v.disks.read_snapshot(d, name.as_bytes(), 0, 1).await.expect("read_snapshot");
            };
            for n in 1..=129 {
                read(n).await;
            }
            assert_eq!(reads(lun, v, read(1)).await, []);
        })
        .await;
    });
}

/// When an address is reused, the new lock is written before the new inode.
#[test]
fn read_ahead_ignores_a_layer_whose_lock_was_reused() {
    on_volume_with_deadline(async |env, lun| {
        let (d, [lower, _]) = layered(env, [2, 1]).await;
        mounted(env, async |v| {
            let (volume, at) = (v.superblock().volume, lower.addr);
            let mut lock = Lock::decode(&lun.get(at.offset(), SECTOR), volume, at).expect("a lock");
            lock.generation.birth += 1;
            lun.put(at.offset(), &lock.encode(volume, at)[..]);
            assert_eq!(first_byte(v, d, 1).await, Err(Kind::Corrupt));
        })
        .await;
    });
}

#[test]
fn an_unreadable_top_fails_as_fast_as_an_unreadable_disk() {
    on_volume_with_deadline(async |env, lun| {
        let (d, []) = layered(env, []).await;
        mounted(env, async |v| {
            let mut attempts = Vec::new();
            for id in [d, stored_top(lun, v, d)] {
                lun.set_rule(move |request| is_of(id, request.at).then_some(Fault::Fail));
                let fails = async { v.data.write(d, 0, vec![1]).await.expect_err("unreadable") };
                let offsets = reads(lun, v, fails).await;
                attempts.push(offsets.iter().filter(|at| is_of(id, **at)).count());
            }
            assert_eq!(attempts[0], attempts[1]);
        })
        .await;
    });
}

/// Queues shared and exclusive operations on a disk, and expects all to succeed or all to fail.
async fn contend(env: &Env, v: &Volume, d: FileId, succeeds: bool) {
    let tasks = (0..5).map(async |task| {
        for round in 0..20 {
            let is_ok = if (task + round) % 3 == 0 {
                v.data.fallocate(d, EXTENT, 1, Fallocate::PunchHole).await.is_ok()
            } else {
                first_byte(v, d, 0).await.is_ok()
            };
            assert_eq!(is_ok, succeeds);
        }
    });
    within(env, 5000, join_all(tasks)).await;
}

#[test]
fn readers_and_writers_do_not_deadlock_wherever_the_top_lies() {
    on_volume_with_deadline(async |env, lun| {
        let d = mounted(env, async |v| {
            v.dirs.create(v.root(), b"gap", file()).await.expect("create");
            let d = disk(v, "d", MIB).await;
            put(v, d, 0, &[1; BLOCK]).await;
            contend(env, v, d, true).await;
            v.dirs.unlink(v.root(), b"gap").await.expect("unlink");
            sleep(env, 10_000).await;
            d
        })
        .await;
        mounted(env, async |v| v.disks.snapshot(d, b"s").await.expect("snapshot")).await;
        mounted(env, async |v| {
            assert!(stored_top(lun, v, d) < d, "the top did not reuse the gap");
            contend(env, v, d, true).await;
        })
        .await;
        mounted(env, async |v| {
            damage(lun, v, d, |inode| inode.top = Some(d.into()));
            contend(env, v, d, false).await;
        })
        .await;
    });
}

#[test]
fn a_returning_user_detects_a_punched_hole() {
    on_volume_with_deadline(async |env, _| {
        let (d, _) = layered(env, [1]).await;
        let first = mounted(env, async |v| {
            v.files.open(d, Access::Write).await.expect("open");
            put(v, d, 0, &[9]).await;
            v.me()
        })
        .await;
        mounted(env, async |v| {
            v.files.open(d, Access::Write).await.expect("open");
            v.data.fallocate(d, 0, EXTENT, Fallocate::PunchHole).await.expect("fallocate");
            assert!(!v.disks.acquire_disk(d, Some(&[first])).await.expect("acquire_disk"));
        })
        .await;
    });
}

#[test]
fn a_failed_close_of_a_disk_that_is_then_deleted_does_not_delay_unmounting() {
    on_volume_with_deadline(async |env, lun| {
        let (d, []) = layered(env, []).await;
        let hosts = on_two_hosts(env, async |a, b| {
            a.files.open(d, Access::Write).await.expect("open");
            put(a, d, 0, &[9]).await;
            assert_eq!(
                b.disks.check(d, lunfs_rules::disk_state::Operation::Use).await.map_err(|e| e.kind),
                Err(Kind::Busy)
            );
            lun.set_rule(move |request| is_of(d, request.at).then_some(Fault::Fail));
            a.files.close(d, Access::Write);
            sleep(env, 300).await;
            lun.clear_rules();
            a.dirs.unlink(a.root(), b"d").await.expect("unlink");
            sleep(env, 5000).await;
        });
        within(env, 20_000, hosts).await;
    });
}

#[test]
fn the_user_of_a_disk_is_committed_within_two_seconds() {
    on_volume_with_deadline(async |env, _| {
        mounted(env, async |v| {
            let d = disk(v, "d", MIB).await;
            v.files.open(d, Access::Write).await.expect("open");
            sleep(env, 1_000).await;
            for change in ["use", "close"] {
                match change {
                    "use" => assert_eq!(first_byte(v, d, 0).await, Ok(0)),
                    _ => v.files.close(d, Access::Write),
                }
                sleep(env, 2_000).await;
                let commits = v.counters().commits;
                v.data.fsync(d).await.expect("fsync");
                assert_eq!(v.counters().commits, commits, "{change}");
            }
        })
        .await;
    });
}
