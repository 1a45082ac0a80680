//! A thousand snapshots, a thousand clones: what they cost, and what is left of them.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use crate::support::disks::*;
use crate::support::*;
use lunfs_core::Volume;
use lunfs_core::env::{Capabilities, Compared, Env, Instant, IoError, IoFuture, Lun};
use lunfs_format::{BLOCK, BlockNo, FileKind, Inode, Lock, Tree, stored_checksum};

const MANY: u64 = 1000;

/// A disk that counts what is read from it.
struct Counted {
    disk: Rc<dyn Lun>,
    reads: Cell<u64>,
}

impl Lun for Counted {
    fn capabilities(&self) -> Capabilities {
        self.disk.capabilities()
    }
    fn read(&self, at: u64, len: usize) -> IoFuture<Result<Vec<u8>, IoError>> {
        self.reads.set(self.reads.get() + 1);
        self.disk.read(at, len)
    }
    fn write(
        &self,
        at: u64,
        data: Vec<u8>,
        fua: bool,
        until: Instant,
    ) -> IoFuture<Result<(), IoError>> {
        self.disk.write(at, data, fua, until)
    }
    fn flush(&self) -> IoFuture<Result<(), IoError>> {
        self.disk.flush()
    }
    fn compare_and_write(
        &self,
        at: u64,
        expect: Vec<u8>,
        new: Vec<u8>,
        until: Instant,
    ) -> IoFuture<Result<Compared, IoError>> {
        self.disk.compare_and_write(at, expect, new, until)
    }
    fn unmap(&self, at: u64, len: u64, until: Instant) -> IoFuture<Result<(), IoError>> {
        self.disk.unmap(at, len, until)
    }
}

/// Reads and time that some work of a new mount takes.
async fn cost<T>(env: &Env, work: impl AsyncFnOnce(&Rc<Volume>) -> T) -> (T, u64, Duration) {
    let counted = Rc::new(Counted { disk: env.lun.clone(), reads: Cell::new(0) });
    let env = Env { lun: counted.clone(), ..env.clone() };
    let v = mount(&env, "counted").await;
    left_after(&v, async {
        let (began, reads) = (env.clock.now(), counted.reads.get());
        let done = work(&v).await;
        (done, counted.reads.get() - reads, env.clock.now().since(began))
    })
    .await
}

/// Takes the lists of layers out of all bodies of an unmounted volume.
fn without_lists(ram: &Ram, v: &Volume) {
    let volume = v.superblock().volume;
    for lock_at in (0..1024 * MIB / BLOCK as u64).map(BlockNo) {
        let at = lock_at.plus(1);
        let Ok(mut body) = Inode::decode(&ram.get(at.offset(), BLOCK), volume, at) else {
            continue;
        };
        if body.kind == FileKind::Layer && body.xattrs != Tree::Empty {
            body.xattrs = Tree::Empty;
            let bytes = body.encode(volume, at);
            let lock = Lock::decode(&ram.get(lock_at.offset(), 512), volume, lock_at);
            let mut lock = lock.expect("the lock of a layer");
            lock.lvb.checksum = stored_checksum(&bytes[..]);
            ram.put(at.offset(), &bytes[..]);
            ram.put(lock_at.offset(), &lock.encode(volume, lock_at)[..]);
        }
    }
}

/// A guest starts on a disk with a thousand snapshots. Each body told only where the next one is,
/// so they were read one after the other.
#[test]
fn the_layers_of_a_deep_disk_are_read_side_by_side() {
    let (env, time, ram) = env_with_lun(1024 * MIB);
    block_on(&time, async {
        formatted(&env).await;
        let a = mount(&env, "a").await;
        let d = left_after(&a, async {
            let d = disk(&a, "d", 64 * EXTENT).await;
            for n in 0..MANY {
                put(&a, d, n % 60 * EXTENT, &[n as u8; 512]).await;
                a.snapshot(d, format!("s{n}").as_bytes()).await.expect("freezes");
            }
            d
        })
        .await;
        let first = async |v: &Rc<Volume>| v.read(d, 7 * EXTENT, 512).await.expect("reads");
        let (found, reads, took) = cost(&env, first).await;
        assert_eq!(found, [967u64 as u8; 512]);
        assert!(reads < MANY + 200 && took < Duration::from_millis(15), "{reads} reads, {took:?}");
        without_lists(&ram, &a);
        let (found, _, took) = cost(&env, first).await;
        assert_eq!(found, [967u64 as u8; 512]);
        assert!(took > Duration::from_millis(200), "{took:?}");
    });
}

/// Each layer has a map of several nodes. An extent was looked for in one after the other, and
/// what was read was of no use to its neighbours.
#[test]
fn no_more_maps_are_read_than_twice_those_that_a_region_needs() {
    let (env, time) = env(4096 * MIB);
    block_on(&time, async {
        formatted(&env).await;
        let a = mount(&env, "a").await;
        const LAYERS: u64 = 64;
        let at = |block: u64| block * EXTENT;
        let d = left_after(&a, async {
            let d = disk(&a, "d", at(8192)).await;
            for n in 0..LAYERS {
                for block in 0..80 {
                    put(&a, d, at((block * 97 + n) % 8000 + 128), &[n as u8; 512]).await;
                }
                if n == LAYERS - 1 {
                    put(&a, d, at(64), &vec![9; (64 * EXTENT) as usize]).await;
                }
                a.snapshot(d, format!("s{n}").as_bytes()).await.expect("freezes");
            }
            d
        })
        .await;
        let read = async |v: &Rc<Volume>, block| v.read(d, at(block), 512).await.expect("reads");
        // The first read brings the bodies of all layers; it is that of a region nobody wrote.
        let (_, cold, _) = cost(&env, async |v| read(v, 5).await).await;
        let (_, again, _) = cost(&env, async |v| (read(v, 5).await, read(v, 60).await)).await;
        let (_, warm, _) = cost(&env, async |v| read(v, 70).await).await;
        assert_eq!(again, cold, "its neighbours cost nothing");
        assert!(warm < LAYERS + 20, "{warm} reads");
        assert!(cold < 4 * LAYERS + 20, "{cold} reads");
    });
}

/// Each snapshot keeps an extent of its own; those that go leave what the next one needs.
#[test]
fn half_of_a_thousand_snapshots_leave_what_the_others_need() {
    let (env, time, ram) = env_with_lun(2048 * MIB);
    block_on(&time, async {
        formatted(&env).await;
        let a = mount(&env, "a").await;
        // Where and what was written before the snapshot of that number.
        let write = |n: u64| ((1 + n * 7 % 50) * EXTENT + n % 3 * GRAIN, [n as u8; 700]);
        let mut there: Vec<u64> = (0..MANY).collect();
        let (d, used) = left_after(&a, async {
            let d = disk(&a, "d", 51 * EXTENT).await;
            let before = a.space().await.expect("counts").free;
            for n in 0..MANY {
                let (at, data) = write(n);
                put(&a, d, at, &data).await;
                a.snapshot(d, format!("s{n}").as_bytes()).await.expect("freezes");
            }
            let mut chance = 1u64;
            for _ in 0..MANY / 2 {
                chance = chance.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
                let n = there.remove((chance >> 33) as usize % there.len());
                a.delete_snapshot(d, format!("s{n}").as_bytes()).await.expect("deletes");
            }
            let mut quiet = 0;
            while quiet < 30 {
                let merged = a.counters().layers_merged;
                sleep(&env, 5000).await;
                quiet = if a.counters().layers_merged == merged { quiet + 1 } else { 0 };
            }
            a.sync().await.expect("syncs");
            for n in there.iter().step_by(41) {
                let name = format!("s{n}");
                let mut expected = vec![0; 51 * EXTENT as usize];
                for (at, data) in (0..=*n).map(write) {
                    expected[at as usize..at as usize + data.len()].copy_from_slice(&data);
                }
                let found = a.read_snapshot(d, name.as_bytes(), 0, expected.len()).await;
                assert!(found.expect("reads") == expected, "{name}");
            }
            (d, before - a.space().await.expect("counts").free)
        })
        .await;
        check_clean(&env).await;
        // A run for each extent that was written since the snapshot before, an inode for
        // each snapshot, and what the table of names takes.
        let mut runs = 0;
        let mut from = 0;
        for to in there.iter().map(|n| n + 1).chain([MANY]) {
            let blocks: std::collections::BTreeSet<u64> =
                (from..to).map(|n| write(n).0 / EXTENT).collect();
            (runs, from) = (runs + blocks.len() as u64, to);
        }
        let at = d.addr.plus(1);
        let body = Inode::decode(&ram.get(at.offset(), BLOCK), a.superblock().volume, at);
        let table = body.expect("a disk").blocks;
        assert_eq!(used, 64 * runs + 2 * there.len() as u64 + table);
    });
}

#[test]
fn one_of_a_thousand_clones_goes_alone() {
    let (env, time) = env(2048 * MIB);
    block_on(&time, async {
        formatted(&env).await;
        on_two_hosts(&env, async |a, b| {
            let golden = disk(a, "golden", 4 * EXTENT).await;
            put(a, golden, 0, &pattern(4 * EXTENT as usize, 1)).await;
            a.snapshot(golden, b"s").await.expect("freezes");
            let dir = a.create(a.root(), b"vms", directory()).await.expect("makes").id;
            let mut clones = Vec::new();
            for n in 0..MANY {
                let name = format!("vm{n}");
                let from = (golden, Some(&b"s"[..]));
                let made = a.clone_disk(from, dir, name.as_bytes(), file()).await.expect("clones");
                put(a, made.id, EXTENT + GRAIN, &[n as u8; 600]).await;
                clones.push(made.id);
            }
            a.sync().await.expect("syncs");
            let before = a.space().await.expect("counts").free;
            a.unlink(dir, b"vm500").await.expect("removes");
            sleep(&env, 20_000).await;
            a.sync().await.expect("syncs");
            // Two inodes and the run of its own extent.
            assert_eq!(a.space().await.expect("counts").free - before, 68);
            for n in (0..MANY).step_by(101) {
                let mut expected = pattern(4 * EXTENT as usize, 1);
                let at = (EXTENT + GRAIN) as usize;
                expected[at..at + 600].fill(n as u8);
                let found = b.read(clones[n as usize], 0, expected.len()).await.expect("reads");
                assert!(found == expected, "vm{n}");
            }
        })
        .await;
    });
}
