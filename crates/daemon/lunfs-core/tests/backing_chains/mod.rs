//! Backing chains: validation of their layers, caching, and when they are merged.

mod access;
mod merges;

use std::rc::Rc;
use std::time::Duration;

use crate::support::disks::*;
use crate::support::*;
use futures_util::future::{join, join_all};
use lunfs_core::env::Env;
use lunfs_core::{Fallocate, FileId, Identity, Kind, MountOptions, Seek, Volume};
use lunfs_format::{
    BLOCK, BlockNo, Content, Entry, Inode, Lock, LockMode, MapEntry, Node, NodeBlock, SECTOR, Tree,
};
use lunfs_testkit::Stage;

fn on_volume_with_deadline(test: impl AsyncFnOnce(&Env, &Rc<MemoryLun>)) {
    on_volume(DEFAULT_SIZE, async |env, lun| {
        within(env, 1_000_000, test(env, lun)).await;
    });
}

/// Runs `work` on a new mount, whose caches are empty.
async fn mounted<T>(env: &Env, work: impl AsyncFnOnce(&Rc<Volume>) -> T) -> T {
    let v = mount(env, "a").await;
    let done = then_unmount(&v, work(&v)).await;
    env.fence.release_liveness_lock(v.slot());
    done
}

/// Creates a disk with the snapshots `1`, `2`, ... Before each, its number is written to the first
/// block of so many extents. Returns the disk and the layers of the snapshots.
async fn layered<const N: usize>(env: &Env, extents: [u64; N]) -> (FileId, [FileId; N]) {
    mounted(env, async |v| {
        let d = disk(v, "d", 60_000 * EXTENT).await;
        for (n, count) in (1..).zip(extents) {
            for extent in 0..count {
                put(v, d, extent * EXTENT, &[n; BLOCK]).await;
            }
            v.disks.snapshot(d, n.to_string().as_bytes()).await.expect("snapshot");
        }
        let mut snapshots = v.disks.snapshots(d).await.expect("snapshots");
        snapshots.sort_by_key(|it| (it.name.len(), it.name.clone()));
        (d, std::array::from_fn(|n| snapshots[n].layer))
    })
    .await
}

async fn first_byte(v: &Volume, d: FileId, extent: u64) -> Result<u8, Kind> {
    v.data.read(d, extent * EXTENT, 1).await.map(|data| data[0]).map_err(|e| e.kind)
}

fn stored(lun: &MemoryLun, v: &Volume, id: FileId) -> Inode {
    let at = id.addr.plus(1);
    Inode::decode(&lun.get(at.offset(), BLOCK), v.superblock().volume, at).expect("an inode")
}

fn stored_top(lun: &MemoryLun, v: &Volume, d: FileId) -> FileId {
    stored(lun, v, d).top.expect("a disk").into()
}

/// The offsets that are read during `work`, except those for membership.
async fn reads(lun: &MemoryLun, v: &Volume, work: impl Future) -> Vec<u64> {
    lun.start_log();
    work.await;
    let log = lun.take_log().into_iter();
    log.filter(|event| event.stage == Stage::Submitted && event.request.op == Op::Read)
        .map(|event| event.request.at)
        .filter(|at| *at >= v.root().addr.offset())
        .collect()
}

async fn wait_for_merges(env: &Env, v: &Volume, count: u64, ms: u64) {
    within(env, ms, async {
        while v.counters().layers_merged < count {
            sleep(env, 20).await;
        }
    })
    .await;
}

/// Whether an offset is that of the lock or inode of `id`.
fn is_of(id: FileId, at: u64) -> bool {
    (id.addr.offset()..id.addr.plus(2).offset()).contains(&at)
}

/// Replaces the map of a layer by three levels of nodes whose leaves have these keys. All keys map
/// to the layer's first extent, and all parents of leaves are full. Returns the leaves.
fn forge_map(lun: &MemoryLun, v: &Volume, layer: FileId, leaves: &[Vec<u64>]) -> Vec<BlockNo> {
    let inode = stored(lun, v, layer);
    let Content::Tree(Tree::Inline(map)) = inode.content else { panic!("no inline map") };
    let mut at = BlockNo(60_000);
    let mut store = |level: u16, mut entries: Vec<Entry>| {
        if level > 0 {
            entries[0].0 = lunfs_format::EntryBytes::new();
        }
        at = at.plus(1);
        let node = Node { level, entries };
        let block = NodeBlock { version: inode.version, owner: layer.addr, node };
        lun.put(at.offset(), &block.encode(v.superblock().volume, at)[..]);
        at
    };
    let child = |key: &[u8], at: BlockNo| (key.into(), at.0.to_le_bytes()[..].into());
    let entry = |key: &u64| (key.to_be_bytes()[..].into(), map.entries[0].1.clone());
    let (mut addresses, mut root) = (Vec::new(), Vec::new());
    for siblings in leaves.chunks(3) {
        let mut parent = Vec::new();
        for keys in siblings {
            let leaf = store(0, keys.iter().map(entry).collect());
            let separator = [&keys[0].saturating_sub(1).to_be_bytes()[..], &[0; 1986]].concat();
            parent.push(child(&separator, leaf));
            addresses.push(leaf);
        }
        root.push(child(&siblings[0][0].to_be_bytes(), store(1, parent)));
    }
    let content = Content::Tree(Tree::Root(store(2, root)));
    damage(lun, v, layer, |inode| (inode.content, inode.blocks) = (content, 50_000));
    addresses
}
