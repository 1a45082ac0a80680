//! When merges run, what they cost, and the state in which they leave the layers.

use super::*;

#[test]
fn a_cached_chain_survives_snapshots_and_merges() {
    on_volume_with_deadline(async |env, lun| {
        let (d, _) = layered(env, [2, 1]).await;
        mounted(env, async |v| {
            let c = clone(v, d, Some("2"), "c").await;
            for id in [c, d] {
                assert_eq!(first_byte(v, id, 1).await, Ok(1));
            }
            for name in [b"3", b"4"] {
                v.disks.snapshot(d, name).await.expect("snapshot");
                assert_eq!(reads(lun, v, first_byte(v, d, 1)).await.len(), 1);
            }
            v.disks.delete_snapshot(d, b"3").await.expect("delete_snapshot");
            wait_for_merges(env, v, 1, 10_000).await;
            for id in [c, d] {
                assert_eq!(reads(lun, v, first_byte(v, id, 1)).await.len(), 1);
            }
        })
        .await;
    });
}

#[test]
fn maps_of_several_nodes_read_the_same_throughout_a_merge() {
    for (below, above) in [(200, 130), (130, 200)] {
        on_volume_with_deadline(async |env, _| {
            let (d, _) = layered(env, [below, above]).await;
            on_two_hosts(env, async |a, b| {
                let verify = async |v: &Volume| {
                    for extent in (0..200).step_by(33) {
                        let expected = if extent < above { 2 } else { 1 };
                        assert_eq!(first_byte(v, d, extent).await, Ok(expected));
                    }
                };
                verify(b).await;
                // Let the scan that `b` has scheduled pass.
                sleep(env, 10_000).await;
                a.disks.delete_snapshot(d, b"1").await.expect("delete_snapshot");
                within(env, 30_000, async {
                    while a.counters().layers_merged == 0 {
                        verify(a).await;
                        sleep(env, 20).await;
                    }
                })
                .await;
                verify(a).await;
                verify(b).await;
            })
            .await;
        });
    }
}

#[test]
fn adjacent_layers_are_merged_in_one_round_and_then_left_alone() {
    on_volume_with_deadline(async |env, lun| {
        let (d, layers) = layered(env, [7, 6, 5, 4, 3, 2, 1]).await;
        mounted(env, async |v| {
            let before = v.files.getattr(d).await.expect("getattr");
            for name in b"1234567".chunks(1) {
                v.disks.delete_snapshot(d, name).await.expect("delete_snapshot");
            }
            wait_for_merges(env, v, 7, 7500).await;
            assert_eq!(v.files.getattr(d).await.expect("getattr").mtime, before.mtime);
            sleep(env, 1000).await;
            let later = reads(lun, v, sleep(env, 70_000)).await;
            assert!(layers.iter().all(|id| !later.contains(&id.addr.offset())));
        })
        .await;
        check_clean(env).await;
    });
}

#[test]
fn a_chain_is_scanned_once_a_minute_while_its_disk_is_open() {
    on_volume_with_deadline(async |env, lun| {
        let (d, [layer]) = layered(env, [1]).await;
        mounted(env, async |v| {
            let scans = async |seconds: u64| {
                let offsets = reads(lun, v, sleep(env, seconds * 1000)).await;
                offsets.iter().filter(|at| is_of(layer, **at)).count()
            };
            v.files.open(d, Access::Write).await.expect("open");
            assert_eq!(first_byte(v, d, 0).await, Ok(1));
            assert_eq!([scans(10).await, scans(50).await, scans(20).await], [1, 0, 1]);
            assert!(v.locks().iter().all(|lock| lock.addr != layer.addr), "scans take no locks");
            v.files.close(d, Access::Write);
            assert_eq!([scans(70).await, scans(70).await], [1, 0]);
        })
        .await;
    });
}

#[test]
fn a_merge_waits_until_a_deleted_clone_above_it_is_closed() {
    on_volume_with_deadline(async |env, _| {
        let (d, _) = layered(env, [2, 1]).await;
        mounted(env, async |v| {
            let c = clone(v, d, Some("2"), "c").await;
            v.files.open(c, Access::Read).await.expect("open");
            v.dirs.unlink(v.root(), b"c").await.expect("unlink");
            v.disks.delete_snapshot(d, b"1").await.expect("delete_snapshot");
            sleep(env, 80_000).await;
            assert_eq!((v.counters().layers_merged, first_byte(v, c, 1).await), (0, Ok(1)));
            v.files.close(c, Access::Read);
            wait_for_merges(env, v, 1, 15_000).await;
        })
        .await;
    });
}

#[test]
fn a_failed_merge_is_retried_after_a_minute() {
    on_volume_with_deadline(async |env, lun| {
        let (d, _) = layered(env, [200, 1]).await;
        mounted(env, async |v| {
            v.disks.delete_snapshot(d, b"1").await.expect("delete_snapshot");
            let path = lun.path();
            lun.set_rule(move |request| {
                let kind = lunfs_format::kind_of(&path.get(request.at, BLOCK));
                let is_node = request.op == Op::Read && kind == Some(lunfs_format::kind::NODE);
                is_node.then_some(Fault::Fail)
            });
            sleep(env, 10_000).await;
            lun.clear_rules();
            sleep(env, 50_000).await;
            assert_eq!(v.counters().layers_merged, 0);
            wait_for_merges(env, v, 1, 20_000).await;
        })
        .await;
        check_clean(env).await;
    });
}

#[test]
fn a_merge_step_stays_within_its_journal_reservation() {
    on_volume_with_deadline(async |env, lun| {
        let (d, [layer]) = layered(env, [1]).await;
        mounted(env, async |v| {
            // Each moved entry splits a full leaf.
            let keys: Vec<_> = (0..64).map(|n| (n * 200..n * 200 + 143).collect()).collect();
            forge_map(lun, v, layer, &keys);
            for n in 0..64 {
                put(v, d, (n * 200 + 150) * EXTENT, &[9]).await;
            }
            v.disks.delete_snapshot(d, b"1").await.expect("delete_snapshot");
            wait_for_merges(env, v, 1, 10_000).await;
            assert_eq!(v.counters().transactions_too_large, 0);
            assert_eq!(first_byte(v, d, 63 * 200 + 150).await, Ok(9));
        })
        .await;
    });
}

#[test]
fn a_hole_stays_if_the_merge_cannot_remove_the_entry_below_it() {
    // The block count of the lower layer decides the direction.
    for blocks in [0, 1000] {
        on_volume_with_deadline(async |env, lun| {
            let (d, [layer]) = layered(env, [1]).await;
            mounted(env, async |v| {
                let keys = [0, 200, 400, 600].map(|key| vec![key, key + 10]);
                // The removal reads this sibling to rebalance.
                let sibling = forge_map(lun, v, layer, &keys)[1].offset();
                damage(lun, v, layer, |inode| inode.blocks = blocks);
                v.data.fallocate(d, 0, EXTENT, Fallocate::PunchHole).await.expect("fallocate");
                lun.set_rule(move |request| request.covers(sibling).then_some(Fault::Fail));
                v.disks.delete_snapshot(d, b"1").await.expect("delete_snapshot");
                v.sync().await.expect("sync");
                let commits = v.counters().commits;
                assert!(reads(lun, v, sleep(env, 10_000)).await.contains(&sibling));
                assert_eq!(first_byte(v, d, 0).await, Ok(0));
                assert_eq!(v.counters().commits, commits, "the failed step was logged");
            })
            .await;
        });
    }
}

/// An entry that stayed in both maps would have its run freed, and one in neither would be lost.
#[test]
fn entries_stay_in_one_map_if_the_other_cannot_be_changed() {
    for is_source in [true, false] {
        on_volume_with_deadline(async |env, lun| {
            let (d, [layer]) = layered(env, [1]).await;
            mounted(env, async |v| {
                let keys = [0, 200, 400, 600].map(|key| Vec::from_iter(key..key + 70));
                // The source reads this sibling to rebalance; the target allocates to grow.
                let sibling = forge_map(lun, v, layer, &keys)[1];
                let bad = if is_source { sibling } else { lunfs_format::INIT_LIMIT_LOCK }.offset();
                damage(lun, v, layer, |inode| inode.blocks = 0);
                lun.set_rule(move |request| request.covers(bad).then_some(Fault::Fail));
                v.disks.delete_snapshot(d, b"1").await.expect("delete_snapshot");
                v.sync().await.expect("sync");
                let commits = v.counters().commits;
                sleep(env, 10_000).await;
                lun.clear_rules();
                assert_eq!(v.counters().commits, commits + u64::from(!is_source));
                assert_eq!(v.counters().layers_merged, 0);
                for extent in keys.concat() {
                    assert_eq!(first_byte(v, d, extent).await, Ok(1), "{extent}");
                }
            })
            .await;
        });
    }
}

/// The cached chain of the snapshot includes its layer, so it must not be reused for the top.
#[test]
fn a_small_top_merges_down_and_leaves_no_backing_layer() {
    on_volume_with_deadline(async |env, lun| {
        let (d, [layer]) = layered(env, [3]).await;
        mounted(env, async |v| {
            v.disks.read_snapshot(d, b"1", 0, 1).await.expect("read_snapshot");
            v.disks.delete_snapshot(d, b"1").await.expect("delete_snapshot");
            wait_for_merges(env, v, 1, 10_000).await;
            v.data.fallocate(d, 0, 3 * EXTENT, Fallocate::PunchHole).await.expect("fallocate");
        })
        .await;
        mounted(env, async |v| {
            assert_eq!(stored_top(lun, v, d), layer);
            let content = stored(lun, v, layer).content;
            assert!(matches!(content, Content::Empty | Content::Tree(Tree::Empty)), "{content:?}");
        })
        .await;
    });
}

const COPIED: usize = 62 * BLOCK;

/// Deletes a snapshot whose merge copies most of each of so many extents. Returns the disk and
/// both layers once the first is copied.
async fn begin_copying(env: &Env, v: &Volume, extents: u64) -> (FileId, Vec<FileId>) {
    let d = disk(v, "d", extents * EXTENT).await;
    for (len, name) in [(BLOCK, b"1"), (COPIED, b"2")] {
        for extent in 0..extents {
            put(v, d, extent * EXTENT, &vec![1; len]).await;
        }
        v.disks.snapshot(d, name).await.expect("snapshot");
    }
    let snapshots = v.disks.snapshots(d).await.expect("snapshots");
    v.disks.delete_snapshot(d, b"1").await.expect("delete_snapshot");
    while v.counters().merges_copied == 0 {
        sleep(env, 5).await;
    }
    (d, snapshots.iter().map(|it| it.layer).collect())
}

#[test]
fn a_merge_takes_a_quarter_of_the_time_of_a_volume_in_use() {
    let mut took = Vec::new();
    for (is_open, is_busy) in [(false, false), (true, false), (false, true)] {
        on_volume_with_deadline(async |env, _| {
            mounted(env, async |v| {
                let other = disk(v, "other", MIB).await;
                put(v, other, 0, &[1; BLOCK]).await;
                let (d, _) = begin_copying(env, v, 40).await;
                if is_open {
                    v.files.open(d, Access::Write).await.expect("open");
                }
                let read = v.data.map_direct_read(other, 0, BLOCK_SIZE).await.expect("map");
                let (_in_flight, began) = (read.filter(|_| is_busy), env.clock.now());
                wait_for_merges(env, v, 1, 3000).await;
                took.push(env.clock.now().since(began));
            })
            .await;
        });
    }
    assert!(took[1..].iter().all(|time| (took[0] * 3..took[0] * 5).contains(time)), "{took:?}");
}

#[test]
fn tasks_do_not_pile_up_during_a_long_merge() {
    on_volume_with_deadline(async |env, lun| {
        mounted(env, async |v| {
            begin_copying(env, v, 120).await;
            let slow = Fault::Slow(Duration::from_secs(1));
            lun.set_rule(move |request| (*request.data == [1; COPIED]).then_some(slow));
            // Each task holds a reference.
            let before = Rc::strong_count(&v.disks);
            sleep(env, 20_000).await;
            assert_eq!(Rc::strong_count(&v.disks), before);
        })
        .await;
    });
}

/// The next holder of the disk reads the layers unlocked.
#[test]
fn merged_layers_are_checkpointed_before_their_disk_is_transferred() {
    on_volume_with_deadline(async |env, lun| {
        let (a, b) = (mount(env, "a").await, mount(env, "b").await);
        served(&[&a, &b], async {
            // These fill the batches of idle locks that are released along with a requested one.
            for n in 0..400 {
                a.dirs.create(a.root(), n.to_string().as_bytes(), file()).await.expect("create");
            }
            let (d, layers) = begin_copying(env, &a, 60).await;
            sleep(env, 50).await;
            b.files.open(d, Access::Write).await.expect("open");
            assert_eq!(first_byte(&b, d, 0).await, Ok(1));
            let unmoved = stored(lun, &a, layers[1]).blocks / 62;
            let copied = a.counters().merges_copied;
            assert!(copied > 1 && unmoved + copied <= 61, "{unmoved} left of {copied} copies");
        })
        .await;
    });
}

/// A pending change would reach the frozen layer later, while other hosts may read it unlocked.
#[test]
fn the_lower_layer_has_grown_when_the_upper_one_exposes_it() {
    on_volume_with_deadline(async |env, lun| {
        let (d, [lower]) = layered(env, [1]).await;
        mounted(env, async |v| {
            let (top, size) = (stored_top(lun, v, d), 2 * stored(lun, v, lower).size);
            v.files.open(d, Access::Write).await.expect("open");
            resize(v, d, size).await;
            v.disks.delete_snapshot(d, b"1").await.expect("delete_snapshot");
            lun.start_log();
            while v.counters().layers_merged == 0 {
                v.data.fsync(v.root()).await.expect("commit");
                sleep(env, 2).await;
            }
            let log = lun.take_log();
            let first = |id: FileId, field: fn(Inode) -> u64| {
                let decode = |block| Inode::decode(block, v.superblock().volume, id.addr.plus(1));
                let has_size = |block| decode(block).map(field) == Ok(size);
                let found = log.iter().position(|it| it.request.data.chunks(BLOCK).any(has_size));
                found.expect("it is logged")
            };
            assert!(first(lower, |inode| inode.size) <= first(top, |inode| inode.layer.visible));
        })
        .await;
    });
}

#[test]
fn a_scan_reads_the_layers_of_all_snapshots_at_once() {
    on_volume_with_deadline(async |env, lun| {
        let (d, layers) = layered(env, [0; 63]).await;
        mounted(env, async |v| {
            // Both triggers make the disk due.
            assert_eq!(first_byte(v, d, 0).await, Ok(0));
            v.disks.delete_snapshot(d, b"62").await.expect("delete_snapshot");
            lun.start_log();
            sleep(env, 10_000).await;
            let log = lun.take_log().into_iter().filter(|event| event.stage == Stage::Submitted);
            let log =
                log.filter(|event| layers[..56].iter().any(|id| is_of(*id, event.request.at)));
            let times: Vec<_> = log.map(|event| event.time).collect();
            let batches: Vec<_> = times.chunk_by(|a, b| a == b).map(<[_]>::len).collect();
            assert_eq!(batches, [56; 4], "to find the disk, to plan, under its guard, and after");
        })
        .await;
    });
}

#[test]
fn a_read_only_mount_does_not_merge() {
    on_volume_with_deadline(async |env, _| {
        let (d, _) = layered(env, [1]).await;
        mounted(env, async |v| v.disks.delete_snapshot(d, b"1").await.expect("delete")).await;
        let identity = Identity { run: [1; 16], ..Identity::default() };
        let options = MountOptions {
            name: "reader".into(),
            read_only: true,
            machines: lunfs_core::Machines::Several,
            identity,
        };
        let v = Volume::mount(env.clone(), options).await.expect("mount");
        then_unmount(&v, async {
            assert_eq!(first_byte(&v, d, 0).await, Ok(1));
            sleep(env, 10_000).await;
        })
        .await;
        assert_eq!(v.counters().layers_merged, 0);
    });
}

/// Each step would take the disk's locks away from the guest.
#[test]
fn a_disk_in_use_is_merged_only_by_its_user() {
    on_volume_with_deadline(async |env, _| {
        let (d, _) = layered(env, [1]).await;
        on_two_hosts(env, async |a, b| {
            b.files.open(d, Access::Write).await.expect("open");
            assert_eq!(b.disks.acquire_disk(d, None).await, Ok(true));
            assert_eq!(first_byte(b, d, 0).await, Ok(1));
            sleep(env, 10_000).await;
            a.disks.delete_snapshot(d, b"1").await.expect("delete_snapshot");
            sleep(env, 10_000).await;
            assert_eq!(a.counters().layers_merged, 0);
            wait_for_merges(env, b, 1, 70_000).await;
        })
        .await;
    });
}

#[test]
fn a_scan_that_finds_nothing_to_merge_does_not_commit() {
    on_volume_with_deadline(async |env, lun| {
        let (d, [layer]) = layered(env, [1]).await;
        mounted(env, async |v| {
            let other = v.dirs.create(v.root(), b"other", file()).await.expect("create").id;
            assert_eq!(first_byte(v, d, 0).await, Ok(1));
            lun.once(Fault::Hold, move |request| is_of(layer, request.at));
            let [read] = lun.wait_held().await;
            v.dirs.link(other, v.root(), b"link").await.expect("link");
            let commits = v.counters().commits;
            lun.release(&read);
            sleep(env, 10).await;
            assert_eq!(v.counters().commits, commits);
        })
        .await;
    });
}
