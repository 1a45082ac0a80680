//! Reads hosts, disks and their users for display, without disturbing any host.
//!
//! Invariants:
//! - Nothing here acquires a lock or a guard, rings a doorbell, writes, or fills a cache.
//! - So the result is not consistent, and no decision may depend on it. Blocks under this host's
//!   locks come from memory; all others are as last checkpointed, several seconds ago at most.
//!   A block that does not fit its reference is skipped.
//! - One read is in flight at a time, and their number is bounded.

pub(crate) mod locate;
pub(crate) mod watchlist;

use std::cell::Cell;
use std::collections::{BTreeMap, VecDeque};
use std::ops::Bound;
use std::rc::Rc;
use std::time::Duration;

use lunfs_format::xattr::{ROLE_XATTR, SOURCE_XATTR};
use lunfs_format::{
    BlockNo, BoardEntry, Content, Entry, EntryValue, FileKind, Holder, Inode, LayerRef, Node,
    RangeLock, RangeState, Snapshot, Timestamp, Tree,
};

use crate::chain::source::SourceMode;
use crate::error::{Error, Kind, Result};
use crate::file::attributes::read_value;
use crate::range_lock::image_rules::{EXPORT, is_qemu_lock};
use crate::store::cache::{Cached, Meta};
use crate::store::tree::{self, NodeStore};
use crate::types::{Boxed, FileId, HostStatus};
use crate::volume::Volume;

/// Blocks that one survey looks at.
const BLOCKS_MAX: u32 = 20_000;
/// Files and snapshots that it lists.
const ROWS_MAX: usize = 4000;
/// It pauses after this many blocks, which it may all have found in memory.
const BATCH: u32 = 16;
const PAUSE: Duration = Duration::from_millis(1);
/// Directory entries that are decoded at once.
const ENTRIES: usize = 256;
/// Entries of a lock table that are examined.
const LOCKS_MAX: usize = 32;
/// A plain file of this size may be a disk image, and is listed.
const IMAGE_SIZE_MIN: u64 = 64 << 20;
/// The bytes of a directory entry's key before its name.
const HASH_LEN: usize = 8;

/// The disks of a volume, and the plain files that may be disk images.
#[derive(Clone, Debug, Default)]
pub struct Survey {
    /// The directories, each after its parent. The first is the root.
    pub directories: Vec<SurveyedDirectory>,
    /// The files.
    pub files: Vec<SurveyedFile>,
    /// The volume has more than was listed.
    pub is_truncated: bool,
}

/// A directory of a survey.
#[derive(Clone, Debug)]
pub struct SurveyedDirectory {
    /// The index of its parent; `None` for the root.
    pub parent: Option<usize>,
    /// Its name.
    pub name: Vec<u8>,
    /// Owner.
    pub uid: u32,
    /// Group.
    pub gid: u32,
    /// The stored permission bits, which grant no more than an ACL does.
    pub mode: u32,
}

/// A file of a survey.
#[derive(Clone, Debug)]
pub struct SurveyedFile {
    /// The file.
    pub id: FileId,
    /// The index of its directory.
    pub directory: usize,
    /// Its name.
    pub name: Vec<u8>,
    /// Whether it is a disk.
    pub is_disk: bool,
    /// Size in bytes.
    pub size: u64,
    /// Blocks of the file, or of the disk's top layer.
    pub blocks: u64,
    /// The host that uses the disk, or has used it last.
    pub user: Option<Holder>,
    /// The exports and virtual machines that have locked it. Their hosts may have ended.
    pub locked_by: Vec<ImageHolder>,
    /// Its snapshots, oldest first.
    pub snapshots: Vec<SurveyedSnapshot>,
    /// Of a clone: the disk, and the snapshot if there still is one, that it shares data with.
    pub origin: Option<(FileId, Option<Vec<u8>>)>,
    /// The stored role of a disk that admits no users, such as a replica.
    pub role: Option<Vec<u8>>,
    /// The mode of its source, if not all of its data is on the volume.
    pub source: Option<SourceMode>,
}

/// A process with QEMU's image locks on a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ImageHolder {
    /// Its host.
    pub host: Holder,
    /// The process.
    pub pid: u32,
    /// It is a daemon that exports the file.
    pub is_export: bool,
}

/// A snapshot of a survey.
#[derive(Clone, Debug)]
pub struct SurveyedSnapshot {
    /// Its name.
    pub name: Vec<u8>,
    /// Creation time.
    pub created: Timestamp,
    /// Blocks of its uppermost layer.
    pub blocks: u64,
    layer: LayerRef,
}

impl Volume {
    /// Like `hosts`, but reads only the slots that may have news. Each host comes with the age of
    /// its reading.
    pub fn survey_hosts(&self) -> Boxed<'_, Result<Vec<(HostStatus, Duration)>>> {
        Box::pin(async move {
            let seen = self.members.survey().await?.into_iter();
            Ok(seen
                .filter_map(|(it, age)| Some((self.host_in(it.slot, it.heartbeat)?, age)))
                .collect())
        })
    }

    /// Reads the board.
    pub fn survey_board(&self) -> Boxed<'_, Result<()>> {
        Box::pin(async move { self.members.read_board().await.map(drop) })
    }

    /// The entries of the board by slot, as they were last read.
    pub fn board(&self) -> Vec<Option<BoardEntry>> {
        self.members.board.latest()
    }

    /// Whether a path below the root exists.
    pub fn survey_path<'a>(&'a self, path: &'a str) -> Boxed<'a, Result<bool>> {
        let reader = Reader::new(self);
        Box::pin(async move { reader.exists(path).await })
    }

    /// Walks the directories, breadth first.
    pub fn survey(&self) -> Boxed<'_, Survey> {
        let reader = Reader::new(self);
        Box::pin(Walk { reader, found: Survey::default(), rows: 0, layers: BTreeMap::new() }.run())
    }
}

/// Reads blocks within the bound of a survey.
struct Reader<'v> {
    volume: &'v Volume,
    blocks: Cell<u32>,
    /// The last node that could not be decoded.
    invalid_node: Cell<Option<BlockNo>>,
}

impl Reader<'_> {
    fn new(volume: &Volume) -> Reader<'_> {
        Reader { volume, blocks: Cell::new(0), invalid_node: Cell::new(None) }
    }

    fn is_exhausted(&self) -> bool {
        self.blocks.get() >= BLOCKS_MAX || self.volume.lifecycle.is_closing()
    }

    async fn count_block(&self) -> Result<()> {
        if self.is_exhausted() {
            return Err(Error::new(Kind::TooLarge, "the survey has ended"));
        }
        self.blocks.set(self.blocks.get() + 1);
        if self.blocks.get().is_multiple_of(BATCH) {
            self.volume.device.sleep(PAUSE).await;
        }
        Ok(())
    }

    fn cached(&self, lock: BlockNo, at: BlockNo) -> Option<Cached> {
        self.volume.store.cache.borrow().get(at).filter(|cached| cached.lock == lock).cloned()
    }

    async fn inode(&self, id: FileId) -> Option<Inode> {
        self.try_inode(id).await.ok()?
    }

    /// `None`: its block has other contents.
    async fn try_inode(&self, id: FileId) -> Result<Option<Inode>> {
        let volume = self.volume;
        self.count_block().await?;
        if volume.members.geometry().group_of(id.addr).is_none() {
            return Ok(None);
        }
        let at = id.addr.plus(1);
        if let Some(Cached { meta: Meta::Inode(_), version, .. }) = self.cached(id.addr, at) {
            return Ok((version.birth == id.birth).then(|| volume.inodes.current(id)));
        }
        let inode = Inode::decode(&volume.device.read(at, 1).await?, volume.sb.volume, at);
        Ok(inode.ok().filter(|inode| inode.version.birth == id.birth))
    }

    async fn exists(&self, path: &str) -> Result<bool> {
        let mut id = self.volume.root();
        for name in path.split('/') {
            let inode = self.try_inode(id).await?.filter(|it| it.kind == FileKind::Directory);
            let Some(Content::Tree(tree)) = inode.map(|it| it.content) else { return Ok(false) };
            let key = self.volume.dirs.key(name.as_bytes());
            let Some(value) = tree::get(&Nodes(self, id.addr), &tree, &key).await? else {
                return Ok(false);
            };
            let entry = EntryValue::decode(&value).map_err(|e| Error::corrupt(id.addr, &e))?;
            id = FileId { addr: entry.addr, birth: entry.birth };
        }
        Ok(true)
    }

    async fn scan(&self, id: FileId, tree: &Tree, after: Option<&[u8]>, max: usize) -> Vec<Entry> {
        let from = after.map_or(Bound::Unbounded, Bound::Excluded);
        tree::scan(&Nodes(self, id.addr), tree, from, max).await.unwrap_or_default()
    }

    async fn attribute(&self, id: FileId, inode: &Inode, name: &[u8]) -> Option<Vec<u8>> {
        read_value(&Nodes(self, id.addr), &inode.xattrs, name).await.ok()?
    }

    async fn image_holders(&self, id: FileId, inode: &Inode) -> Vec<ImageHolder> {
        let entries = self.scan(id, &inode.xattrs, None, LOCKS_MAX).await;
        let locks = entries.iter().filter(|(key, _)| RangeLock::is_key(key));
        let mut holders: Vec<ImageHolder> = locks
            .filter_map(|(_, value)| RangeLock::decode(value).ok())
            .filter(|lock| lock.state == RangeState::Held && is_qemu_lock(lock))
            .map(|lock| ImageHolder {
                host: lock.lock_owner.host,
                pid: lock.pid,
                is_export: lock.handle & EXPORT != 0,
            })
            .collect();
        holders.sort();
        holders.dedup();
        holders
    }
}

/// The nodes under one lock.
struct Nodes<'r>(&'r Reader<'r>, BlockNo);

impl NodeStore for Nodes<'_> {
    async fn node(&self, at: BlockNo) -> Result<Rc<Node>> {
        let Nodes(reader, lock) = *self;
        reader.count_block().await?;
        match reader.cached(lock, at) {
            Some(Cached { meta: Meta::Node(node), .. }) => Ok(node),
            _ => {
                let block = reader.volume.store.read_node(lock, at).await;
                if block.as_ref().is_err_and(|e| e.kind == Kind::Corrupt) {
                    reader.invalid_node.set(Some(at));
                }
                Ok(Rc::new(block?.node))
            }
        }
    }
}

/// The fields of a layer that a survey needs.
#[derive(Clone, Copy)]
struct Link {
    blocks: u64,
    below: Option<LayerRef>,
    disk: Option<LayerRef>,
}

struct Walk<'v> {
    reader: Reader<'v>,
    found: Survey,
    rows: usize,
    layers: BTreeMap<LayerRef, Option<Link>>,
}

/// A directory to visit.
struct Queued {
    /// The index of its parent.
    parent: Option<usize>,
    name: Vec<u8>,
    id: FileId,
}

impl Walk<'_> {
    async fn run(mut self) -> Survey {
        let root = Queued { parent: None, name: Vec::new(), id: self.reader.volume.root() };
        let mut queue = VecDeque::from([root]);
        // Stale blocks may form a cycle, which the bound on blocks ends.
        while !self.is_over()
            && let Some(directory) = queue.pop_front()
        {
            self.visit_directory(directory, &mut queue).await;
        }
        self.found.is_truncated |= self.is_over();
        self.found
    }

    fn is_over(&self) -> bool {
        self.rows >= ROWS_MAX || self.reader.is_exhausted()
    }

    async fn visit_directory(
        &mut self,
        Queued { parent, name, id }: Queued,
        queue: &mut VecDeque<Queued>,
    ) {
        let Some(inode) = self.reader.inode(id).await else { return };
        let Inode { kind: FileKind::Directory, uid, gid, mode, content, .. } = inode else {
            return;
        };
        let index = self.found.directories.len();
        self.found.directories.push(SurveyedDirectory { parent, name, uid, gid, mode });
        let Content::Tree(tree) = content else { return };
        let mut entries = self.reader.scan(id, &tree, None, ENTRIES).await;
        while let Some((last, _)) = entries.last() {
            for (key, value) in &entries {
                let (Some(name), Ok(entry)) = (key.get(HASH_LEN..), EntryValue::decode(value))
                else {
                    continue;
                };
                let child = FileId { addr: entry.addr, birth: entry.birth };
                match entry.kind {
                    _ if self.is_over() => return,
                    FileKind::Directory if queue.len() < BLOCKS_MAX as usize => {
                        queue.push_back(Queued {
                            parent: Some(index),
                            name: name.to_vec(),
                            id: child,
                        });
                    }
                    FileKind::File => self.visit_file(index, name, child).await,
                    _ => {}
                }
            }
            entries = self.reader.scan(id, &tree, Some(last), ENTRIES).await;
        }
    }

    async fn visit_file(&mut self, directory: usize, name: &[u8], id: FileId) {
        let Some(inode) = self.reader.inode(id).await.filter(|it| it.kind == FileKind::File) else {
            return;
        };
        let mut file = SurveyedFile {
            id,
            directory,
            name: name.to_vec(),
            is_disk: inode.top.is_some(),
            size: inode.size,
            blocks: inode.blocks,
            user: inode.user,
            locked_by: self.reader.image_holders(id, &inode).await,
            snapshots: Vec::new(),
            origin: None,
            role: None,
            source: None,
        };
        if let Some(top) = inode.top {
            file.role = self.reader.attribute(id, &inode, ROLE_XATTR).await;
            let source = self.reader.attribute(id, &inode, SOURCE_XATTR).await;
            file.source = source.and_then(|it| SourceMode::of(&it));
            file.snapshots = self.snapshots(id, &inode).await;
            if let Some(top) = self.reader.inode(top.into()).await {
                (file.size, file.blocks) = (top.size, top.blocks);
                file.origin = self.origin(id, top.layer.below).await;
            }
        }
        if file.is_disk || file.size >= IMAGE_SIZE_MIN || !file.locked_by.is_empty() {
            self.rows += 1 + file.snapshots.len();
            self.found.files.push(file);
        }
    }

    async fn layer(&mut self, layer: LayerRef) -> Option<Link> {
        if let Some(known) = self.layers.get(&layer) {
            return *known;
        }
        let link = self.reader.inode(layer.into()).await.map(|inode| Link {
            blocks: inode.blocks,
            below: inode.layer.below,
            disk: inode.layer.disk,
        });
        self.layers.insert(layer, link);
        link
    }

    async fn snapshot_table(&self, disk: FileId, inode: &Inode) -> Vec<(Vec<u8>, Snapshot)> {
        let Content::Tree(table) = &inode.content else { return Vec::new() };
        let entries = self.reader.scan(disk, table, None, ROWS_MAX).await.into_iter();
        let decode = |(name, value): Entry| Some((name.to_vec(), Snapshot::decode(&value).ok()?));
        entries.filter_map(decode).collect()
    }

    async fn snapshots(&mut self, disk: FileId, inode: &Inode) -> Vec<SurveyedSnapshot> {
        let mut all = Vec::new();
        for (name, Snapshot { layer, created, .. }) in self.snapshot_table(disk, inode).await {
            let blocks = self.layer(layer).await.map_or(0, |link| link.blocks);
            all.push(SurveyedSnapshot { name, created, blocks, layer });
        }
        all.sort_by_key(|snapshot| (snapshot.created.seconds, snapshot.created.nanos));
        all
    }

    /// Finds the uppermost backing layer that was made for another disk.
    async fn origin(
        &mut self,
        disk: FileId,
        mut below: Option<LayerRef>,
    ) -> Option<(FileId, Option<Vec<u8>>)> {
        for _ in 0..crate::chain::LAYERS_MAX {
            let layer = below?;
            let link = self.layer(layer).await?;
            if let Some(other) = link.disk.map(FileId::from).filter(|other| *other != disk) {
                return Some((other, self.snapshot_name(other, layer).await));
            }
            below = link.below;
        }
        None
    }

    async fn snapshot_name(&self, disk: FileId, layer: LayerRef) -> Option<Vec<u8>> {
        if let Some(listed) = self.found.files.iter().find(|file| file.id == disk) {
            let snapshot = listed.snapshots.iter().find(|snapshot| snapshot.layer == layer);
            return snapshot.map(|snapshot| snapshot.name.clone());
        }
        let table = self.snapshot_table(disk, &self.reader.inode(disk).await?).await;
        table.into_iter().find(|(_, snapshot)| snapshot.layer == layer).map(|(name, _)| name)
    }
}
