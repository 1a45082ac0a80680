//! A volume with every kind of structure, and the earlier images of its blocks.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;

use lunfs_core::{Fallocate, FileId, FileKind, NewFile, RenameMode, Volume, XattrMode};
use lunfs_format::{
    BLOCK, BlockNo, Content, Header, Inode, JOURNAL_RING, NodeBlock, Superblock, Tree, kind,
    peek_header,
};

use super::view::{View, stamp};
use crate::support::disks::*;
use crate::support::*;

pub const SIZE: u64 = 192 << 20;
/// A map of so many extents has several leaves.
const EXTENTS: u64 = 200;

/// What the journals of a sample have.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Journals {
    /// Every change.
    Recent,
    /// None, as long after the last change of a file.
    Overwritten,
    /// Changes that a dead host has not checkpointed.
    Pending,
}

pub struct Sample {
    pub world: World,
    pub superblock: Superblock,
    pub view: View,
    /// All writes of metadata by their offsets, oldest first.
    pub history: BTreeMap<u64, Vec<Vec<u8>>>,
}

pub async fn create(v: &Volume, dir: FileId, name: &str, new: NewFile) -> FileId {
    v.dirs.create(dir, name.as_bytes(), new).await.expect("create").id
}

/// Writes the first or second block of these extents.
pub async fn fill(v: &Volume, id: FileId, extents: std::ops::Range<u64>, round: u64) {
    for at in extents.map(|index| index * EXTENT + round % 2 * BLOCK_SIZE) {
        put(v, id, at, &stamp(id, at, round)).await;
    }
}

pub async fn punch(v: &Volume, id: FileId, extents: std::ops::Range<u64>) {
    let (at, len) = (extents.start * EXTENT, (extents.end - extents.start) * EXTENT);
    v.data.fallocate(id, at, len, Fallocate::PunchHole).await.expect("punch");
    v.sync().await.expect("sync");
}

async fn populate(v: &Volume) -> [FileId; 5] {
    let dir = create(v, v.root(), "dir", directory()).await;
    let below = create(v, dir, "below", directory()).await;
    for index in 0..22 {
        let id = create(v, dir, &format!("{index:0>240}"), file()).await;
        put(v, id, 0, &stamp(id, 0, 0)[..96]).await;
    }
    for (name, len) in [("short", 9), ("long", 4000)] {
        let link = NewFile { kind: FileKind::Symlink, target: vec![b'x'; len], ..file() };
        create(v, below, name, link).await;
    }
    create(v, below, "fifo", NewFile { kind: FileKind::Fifo, ..file() }).await;
    let small = create(v, below, "small", file()).await;
    fill(v, small, 0..6, 0).await;
    v.dirs.link(small, v.root(), b"link").await.expect("link");
    let plain = create(v, v.root(), "plain", file()).await;
    fill(v, plain, 0..EXTENTS, 0).await;
    v.files.set_xattr(plain, b"user.a", &[1; 5000], XattrMode::Create).await.expect("set");
    let vm = disk(v, "vm", EXTENTS * EXTENT).await;
    fill(v, vm, 0..EXTENTS - 20, 0).await;
    v.disks.snapshot(vm, b"one").await.expect("snapshot");
    fill(v, vm, 10..20, 2).await;
    let many = disk(v, "many", 2 * EXTENT).await;
    for round in 0..14 {
        fill(v, many, 0..1, round).await;
        v.disks.snapshot(many, format!("{round:0>250}").as_bytes()).await.expect("snapshot");
    }
    [dir, small, plain, vm, many]
}

/// Frees blocks, and lets other files use them.
async fn change(v: &Volume, [dir, small, plain, vm, many]: [FileId; 5]) {
    punch(v, plain, 5..9).await;
    punch(v, plain, 190..192).await;
    punch(v, small, 1..3).await;
    let passing = create(v, dir, "passing", file()).await;
    let heir = create(v, dir, "heir", file()).await;
    fill(v, heir, 0..4, 0).await;
    fill(v, passing, 0..8, 0).await;
    fill(v, plain, 100..104, 1).await;
    fill(v, vm, 20..EXTENTS, 3).await;
    v.disks.snapshot(vm, b"two").await.expect("snapshot");
    fill(v, vm, 0..30, 4).await;
    let copy = clone(v, vm, Some("one"), "clone").await;
    fill(v, copy, 3..9, 6).await;
    v.disks.delete_snapshot(many, format!("{:0>250}", 3).as_bytes()).await.expect("delete");
    v.dirs.rename(dir, b"below", v.root(), b"moved", RenameMode::Replace).await.expect("rename");
    v.sync().await.expect("sync");
    for name in ["passing".into(), format!("{:0>240}", 7)] {
        v.dirs.unlink(dir, name.as_bytes()).await.expect("unlink");
    }
    v.sync().await.expect("sync");
}

impl Sample {
    pub fn new(journals: Journals) -> Sample {
        Sample::of(journals, populate, change)
    }

    /// One host runs `first` and unmounts, and another one runs `second`.
    pub fn of<T>(
        journals: Journals,
        first: impl AsyncFnOnce(&Volume) -> T,
        second: impl AsyncFnOnce(&Volume, T),
    ) -> Sample {
        let (env, time, lun) = env_with_lun(SIZE);
        let history = Rc::<RefCell<BTreeMap<u64, Vec<Vec<u8>>>>>::default();
        let writes = history.clone();
        lun.set_rule(move |request| {
            let pieces = (request.at..).step_by(BLOCK).zip(request.data.chunks(BLOCK));
            for (at, piece) in pieces.filter(|(_, piece)| peek_header(piece).is_ok()) {
                writes.borrow_mut().entry(at).or_default().push(piece.to_vec());
            }
            None
        });
        let superblock = block_on(&time, async {
            mkfs(&env).await;
            let (a, b) = (mount(&env, "a").await, mount(&env, "b").await);
            let work = Box::pin(async {
                second(&b, then_unmount(&a, first(&a)).await).await;
                if journals != Journals::Pending {
                    sleep(&env, 20_000).await;
                }
            });
            match journals {
                Journals::Pending => served(&[&b], work).await,
                _ => then_unmount(&b, work).await,
            }
            b.superblock().clone()
        });
        lun.clear_rules();
        let world = World { env, time, lun };
        let mut sample =
            Sample { world, superblock, view: View::default(), history: history.take() };
        if journals == Journals::Overwritten {
            for (at, _) in sample.blocks().iter().filter(|it| it.1.kind == kind::JOURNAL_HEADER) {
                let ring = BlockNo(at.0 / 1024 * 1024 + JOURNAL_RING);
                sample
                    .world
                    .lun
                    .put(ring.offset(), &vec![0; (1024 - JOURNAL_RING as usize) * BLOCK]);
            }
        }
        sample.view = View::of(&sample.copy());
        sample
    }

    pub fn copy(&self) -> World {
        let lun = Rc::new(self.world.lun.copy());
        World { env: lun.env(), time: self.world.time.clone(), lun }
    }

    pub fn block(&self, at: BlockNo) -> Vec<u8> {
        self.world.lun.get(at.offset(), BLOCK)
    }

    /// The blocks that begin with a structure.
    pub fn blocks(&self) -> Vec<(BlockNo, Header)> {
        let starts = self.history.keys().filter(|at| **at % BLOCK_SIZE == 0);
        let blocks = starts.map(|at| BlockNo(at / BLOCK_SIZE));
        blocks.filter_map(|at| Some((at, peek_header(&self.block(at)).ok()?))).collect()
    }

    /// The address of a file's lock.
    pub fn lock(&self, path: &str) -> BlockNo {
        self.view.names[path].addr
    }

    pub fn inode(&self, lock: BlockNo) -> Inode {
        Inode::decode(&self.block(lock.plus(1)), self.superblock.volume, lock.plus(1))
            .expect("inode")
    }

    /// The layers of a disk, from its top.
    pub fn layers(&self, path: &str) -> Vec<BlockNo> {
        let top = self.inode(self.lock(path)).top;
        std::iter::successors(top, |it| self.inode(it.addr).layer.below).map(|it| it.addr).collect()
    }

    /// The root of an inode's content, and its children.
    pub fn nodes(&self, lock: BlockNo) -> Vec<BlockNo> {
        let Content::Tree(Tree::Root(root)) = self.inode(lock).content else { return Vec::new() };
        let node = NodeBlock::decode(&self.block(root), self.superblock.volume, root);
        let entries = node.expect("node").node.entries;
        let children = entries.iter().filter_map(|(_, value)| value[..].try_into().ok());
        [root].into_iter().chain(children.map(u64::from_le_bytes).map(BlockNo)).collect()
    }
}
