//! Cost and correctness with a thousand snapshots or clones.

use std::rc::Rc;
use std::time::Duration;

use crate::support::disks::*;
use crate::support::*;
use lunfs_core::env::Env;
use lunfs_core::{DiskVersion, Fallocate, Volume};
use lunfs_format::{BLOCK, BlockNo, FileKind, Inode, Lock, NodeBlock, Tree, stored_checksum};

const MANY: u64 = 1000;

/// Counts the reads and the time that `work` takes on a fresh mount.
async fn cost<T>(
    env: &Env,
    lun: &MemoryLun,
    work: impl AsyncFnOnce(&Rc<Volume>) -> T,
) -> (T, u64, Duration) {
    let v = mount(env, "counted").await;
    then_unmount(&v, async {
        let (began, reads) = (env.clock.now(), lun.stats().reads);
        let done = work(&v).await;
        (done, lun.stats().reads - reads, env.clock.now().since(began))
    })
    .await
}

/// Removes the lists of backing layers from all inodes of an unmounted volume.
fn remove_chain_hints(lun: &MemoryLun, v: &Volume) {
    let volume = v.superblock().volume;
    for lock_at in (0..1024 * MIB / BLOCK as u64).map(BlockNo) {
        let at = lock_at.plus(1);
        let Ok(mut inode) = Inode::decode(&lun.get(at.offset(), BLOCK), volume, at) else {
            continue;
        };
        if inode.kind == FileKind::Layer && inode.xattrs != Tree::Empty {
            inode.xattrs = Tree::Empty;
            let bytes = inode.encode(volume, at);
            let lock = Lock::decode(&lun.get(lock_at.offset(), 512), volume, lock_at);
            let mut lock = lock.expect("the lock of a layer");
            lock.lvb.checksum = stored_checksum(&bytes[..]);
            lun.put(at.offset(), &bytes[..]);
            lun.put(lock_at.offset(), &lock.encode(volume, lock_at)[..]);
        }
    }
}

/// A cache of 512 nodes that was emptied when full made every read of a large disk walk its layers.
#[test]
fn warm_reads_load_no_map_within_the_budget_and_stay_right_beyond_it() {
    on_volume(1024 * MIB, async |env, lun| {
        let a = mount(env, "a").await;
        let at = |n: u64| n * 7919 % 1200 * 64 * EXTENT;
        let d = then_unmount(&a, async {
            let d = disk(&a, "d", 1200 * 64 * EXTENT).await;
            for n in 0..1200 {
                put(&a, d, at(n), &n.to_le_bytes()).await;
                if n % 300 == 0 || n == 1199 {
                    a.disks.snapshot(d, &n.to_string().into_bytes()).await.expect("snapshot");
                }
            }
            d
        })
        .await;
        cost(env, lun, async |v| {
            let pass = async || {
                let before = lun.stats().reads;
                for n in 0..1200 {
                    assert_eq!(v.data.read(d, at(n), 8).await.as_deref(), Ok(&n.to_le_bytes()[..]));
                }
                lun.stats().reads - before
            };
            pass().await;
            assert!(pass().await < 1210);
            let budget = v.data.map_budget();
            budget.set_limit(budget.used() / 20);
            assert!(pass().await > 1300 && budget.used() <= budget.limit());
        })
        .await;
    });
}

/// Each layer's inode pointed only to the next, so a thousand of them were read serially at guest
/// start.
#[test]
fn layers_of_a_long_chain_are_read_concurrently() {
    on_volume(1024 * MIB, async |env, lun| {
        let a = mount(env, "a").await;
        let d = then_unmount(&a, async {
            let d = disk(&a, "d", 64 * EXTENT).await;
            for n in 0..MANY {
                put(&a, d, n % 60 * EXTENT, &[n as u8; 512]).await;
                a.disks.snapshot(d, format!("s{n}").as_bytes()).await.expect("snapshot");
            }
            d
        })
        .await;
        let first = async |v: &Rc<Volume>| v.data.read(d, 7 * EXTENT, 512).await.expect("read");
        let (found, reads, took) = cost(env, lun, first).await;
        assert_eq!(found, [967u64 as u8; 512]);
        assert!(reads < MANY + 200 && took < Duration::from_millis(15), "{reads} reads, {took:?}");
        remove_chain_hints(lun, &a);
        let (found, _, took) = cost(env, lun, first).await;
        assert_eq!(found, [967u64 as u8; 512]);
        assert!(took > Duration::from_millis(200), "{took:?}");
    });
}

/// A layer lists only its nearest hundred ancestors.
#[test]
fn read_ahead_continues_with_the_list_of_the_last_listed_layer() {
    on_volume(64 * MIB, async |env, lun| {
        let a = mount(env, "a").await;
        let d = then_unmount(&a, async {
            let d = disk(&a, "d", EXTENT).await;
            put(&a, d, 0, &[1; 512]).await;
            for n in 0..160 {
                a.disks.snapshot(d, format!("s{n}").as_bytes()).await.expect("snapshot");
            }
            d
        })
        .await;
        let (found, _, took) = cost(env, lun, async |v| v.data.read(d, 0, 512).await).await;
        assert_eq!(found, Ok(vec![1; 512]));
        assert!(took < Duration::from_millis(6), "{took:?}");
    });
}

#[test]
fn a_read_does_not_need_the_map_of_a_layer_that_is_hidden_in_its_region() {
    on_volume(128 * MIB, async |env, lun| {
        let a = mount(env, "a").await;
        let (d, base) = then_unmount(&a, async {
            let d = disk(&a, "d", 200 * EXTENT).await;
            for n in 0..200 {
                put(&a, d, n * EXTENT, &[1; BLOCK]).await;
            }
            a.disks.snapshot(d, b"base").await.expect("snapshot");
            let base = a.disks.snapshots(d).await.expect("snapshots")[0].layer;
            a.data.fallocate(d, 0, 64 * EXTENT, Fallocate::PunchHole).await.expect("fallocate");
            a.disks.snapshot(d, b"punched").await.expect("snapshot");
            (d, base)
        })
        .await;
        let (path, volume) = (lun.path(), a.superblock().volume);
        lun.set_rule(move |request| {
            let at = BlockNo(request.at / BLOCK_SIZE);
            let node = NodeBlock::decode(&path.get(at.offset(), BLOCK), volume, at).ok()?;
            (node.owner == base.addr).then_some(Fault::Fail)
        });
        cost(env, lun, async |v| {
            assert_eq!(v.data.read(d, 0, 512).await, Ok(vec![0; 512]));
            v.data.read(d, 64 * EXTENT, 512).await.expect_err("it needs that map");
        })
        .await;
    });
}

/// Each layer has a multi-level map. Every extent was searched layer by layer, and the result was
/// not reused for its neighbours.
#[test]
fn a_read_loads_at_most_twice_the_maps_that_it_needs() {
    on_volume(4096 * MIB, async |env, lun| {
        let a = mount(env, "a").await;
        const LAYERS: u64 = 64;
        let at = |block: u64| block * EXTENT;
        let d = then_unmount(&a, async {
            let d = disk(&a, "d", at(8192)).await;
            for n in 0..LAYERS {
                for block in 0..80 {
                    put(&a, d, at((block * 97 + n) % 8000 + 128), &[n as u8; 512]).await;
                }
                if n == LAYERS - 1 {
                    put(&a, d, at(64), &vec![9; (64 * EXTENT) as usize]).await;
                }
                a.disks.snapshot(d, format!("s{n}").as_bytes()).await.expect("snapshot");
            }
            d
        })
        .await;
        let read =
            async |v: &Rc<Volume>, block| v.data.read(d, at(block), 512).await.expect("read");
        // The first read, of an unwritten region, loads the inodes of all layers.
        let (_, cold, _) = cost(env, lun, async |v| read(v, 5).await).await;
        let (_, again, _) = cost(env, lun, async |v| (read(v, 5).await, read(v, 60).await)).await;
        let (_, warm, _) = cost(env, lun, async |v| read(v, 70).await).await;
        assert_eq!(again, cold, "its neighbours cost nothing");
        assert!(warm < LAYERS + 20, "{warm} reads");
        assert!(cold < 4 * LAYERS + 20, "{cold} reads");
    });
}

/// Each snapshot owns one extent, which its successor may still need.
#[test]
fn deleting_half_of_a_thousand_snapshots_keeps_the_rest() {
    on_lun(2048 * MIB, async |env, lun| {
        mkfs(env).await;
        let a = mount(env, "a").await;
        // The write that precedes snapshot `n`.
        let write = |n: u64| ((1 + n * 7 % 50) * EXTENT + n % 3 * BLOCK_SIZE, [n as u8; 700]);
        let mut remaining: Vec<u64> = (0..MANY).collect();
        let (d, used) = then_unmount(&a, async {
            let d = disk(&a, "d", 51 * EXTENT).await;
            let before = a.store.space().await.expect("space").free;
            for n in 0..MANY {
                let (at, data) = write(n);
                put(&a, d, at, &data).await;
                a.disks.snapshot(d, format!("s{n}").as_bytes()).await.expect("snapshot");
            }
            let mut rng = fastrand::Rng::with_seed(1);
            for _ in 0..MANY / 2 {
                let n = remaining.remove(rng.usize(..remaining.len()));
                a.disks
                    .delete_snapshot(d, format!("s{n}").as_bytes())
                    .await
                    .expect("delete_snapshot");
            }
            let mut quiet = 0;
            while quiet < 30 {
                let merged = a.counters().layers_merged;
                sleep(env, 5000).await;
                quiet = if a.counters().layers_merged == merged { quiet + 1 } else { 0 };
            }
            a.sync().await.expect("sync");
            for n in remaining.iter().step_by(41) {
                let name = format!("s{n}");
                let mut expected = vec![0; 51 * EXTENT as usize];
                for (at, data) in (0..=*n).map(write) {
                    expected[at as usize..at as usize + data.len()].copy_from_slice(&data);
                }
                let found = a.disks.read_snapshot(d, name.as_bytes(), 0, expected.len()).await;
                assert!(found.expect("reads") == expected, "{name}");
            }
            (d, before - a.store.space().await.expect("space").free)
        })
        .await;
        check_clean(env).await;
        // Expected: each block that was written between two snapshots, an inode per snapshot, and
        // the snapshot table. The write before the first snapshot has a whole extent.
        let mut written = 63;
        let mut from = 0;
        for to in remaining.iter().map(|n| n + 1).chain([MANY]) {
            let blocks: std::collections::BTreeSet<u64> =
                (from..to).map(|n| write(n).0 / BLOCK_SIZE).collect();
            written += blocks.len() as u64;
            from = to;
        }
        let at = d.addr.plus(1);
        let inode = Inode::decode(&lun.get(at.offset(), BLOCK), a.superblock().volume, at);
        let table = inode.expect("a disk").blocks;
        assert_eq!(used, written + 2 * remaining.len() as u64 + table);
    });
}

#[test]
fn deleting_one_of_a_thousand_clones_keeps_the_rest() {
    on_shared_volume(2048 * MIB, async |env, _, a, b| {
        let golden = disk(a, "golden", 4 * EXTENT).await;
        put(a, golden, 0, &pattern(4 * EXTENT as usize, 1)).await;
        a.disks.snapshot(golden, b"s").await.expect("snapshot");
        let dir = a.dirs.create(a.root(), b"vms", directory()).await.expect("create").id;
        let mut clones = Vec::new();
        for n in 0..MANY {
            let name = format!("vm{n}");
            let made = a
                .disks
                .clone_disk(DiskVersion::snapshot(golden, b"s"), dir, name.as_bytes(), file())
                .await
                .expect("clone_disk");
            put(a, made.id, EXTENT + BLOCK_SIZE, &[n as u8; 600]).await;
            clones.push(made.id);
        }
        a.sync().await.expect("sync");
        let before = a.store.space().await.expect("space").free;
        a.dirs.unlink(dir, b"vm500").await.expect("unlink");
        sleep(env, 20_000).await;
        a.sync().await.expect("sync");
        // Two inodes and its own block.
        assert_eq!(a.store.space().await.expect("space").free - before, 5);
        for n in (0..MANY).step_by(101) {
            let mut expected = pattern(4 * EXTENT as usize, 1);
            let at = (EXTENT + BLOCK_SIZE) as usize;
            expected[at..at + 600].fill(n as u8);
            let found = b.data.read(clones[n as usize], 0, expected.len()).await.expect("read");
            assert!(found == expected, "vm{n}");
        }
    });
}
