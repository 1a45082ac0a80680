//! A volume with every kind of structure, built with the encoders alone, and helpers to edit it.

use std::cell::Cell;
use std::hash::Hasher;
use std::rc::Rc;

use lunfs_format::{
    BLOCK, BlockNo, Content, EntryBytes, EntryValue, FileKind, Group, Heartbeat, HeartbeatState,
    Holder, INIT_LIMIT_LOCK, Incarnation, Inode, JOURNAL_HEADERS, JOURNAL_ORPHANS, JOURNAL_RING,
    JournalHeader, Lock, LockMode, LockObject, Lvb, MapEntry, Node, NodeBlock, RENAME_LOCK,
    RecordEntry, RecordHead, SECTOR, SlotNo, Superblock, Timestamp, Tree, Version, stored_checksum,
};
use lunfs_testkit::MemoryLun;

use super::support::formatted;

/// Birth of everything but the root.
pub const BIRTH: u64 = 2;
/// The slot that has a journal. It is free at `INCARNATION`.
pub const SLOT: SlotNo = SlotNo(3);
pub const INCARNATION: Incarnation = Incarnation(4);
/// A holder whose incarnation has ended.
pub const STALE: Holder = Holder { slot: SLOT, incarnation: Incarnation(3) };

pub use lunfs_format::Entry;

pub struct Sample {
    pub lun: Rc<MemoryLun>,
    pub superblock: Superblock,
    pub root: BlockNo,
    pub file: BlockNo,
    pub big: BlockNo,
    pub huge: BlockNo,
    pub attrs: BlockNo,
    pub attrs_tree: BlockNo,
    pub held: BlockNo,
    pub many: BlockNo,
    pub dir: BlockNo,
    pub sub: BlockNo,
    pub link: BlockNo,
    pub pipe: BlockNo,
    pub deleted: BlockNo,
    pub reaped: BlockNo,
    pub half_reaped: BlockNo,
    pub deleted_dir: BlockNo,
    pub freed: BlockNo,
    pub orphans: BlockNo,
    /// First block of the journal's group.
    pub journal: BlockNo,
    next: Cell<u64>,
}

impl Sample {
    pub fn new() -> Sample {
        let (lun, superblock) = formatted(512);
        let geometry = superblock.geometry();
        let journal = geometry.group_start(1);
        let nowhere = BlockNo(0);
        let mut s = Sample {
            root: superblock.root,
            journal,
            orphans: journal.plus(JOURNAL_ORPHANS),
            next: Cell::new(superblock.root.0 + 2),
            lun,
            superblock,
            file: nowhere,
            big: nowhere,
            huge: nowhere,
            attrs: nowhere,
            attrs_tree: nowhere,
            held: nowhere,
            many: nowhere,
            dir: nowhere,
            sub: nowhere,
            link: nowhere,
            pipe: nowhere,
            deleted: nowhere,
            reaped: nowhere,
            half_reaped: nowhere,
            deleted_dir: nowhere,
            freed: nowhere,
        };
        s.make_files();
        s.make_directories();
        s.make_orphans();
        s.make_journal();
        s
    }

    fn make_files(&mut self) {
        self.file = self.make(FileKind::File, |_, d| {
            (d.size, d.nlink) = (5, 2);
            d.content = Content::Bytes(b"hello".to_vec());
        });
        self.big = self.make(FileKind::File, |s, d| {
            let hole = MapEntry { zeroes: u64::MAX, ..MapEntry::default() };
            let map =
                [s.run(0, 4), (key_of(1), hole.encode()[..].into()), s.run(2, 64), s.ahead(9, 8)];
            (d.size, d.blocks) = (3 << 18, 4 + 64 + 8);
            d.content = inline(map.to_vec());
        });
        self.huge = self.make(FileKind::File, |s, d| {
            let map = (0..6).map(|index| s.run(index, 1)).collect();
            (d.size, d.blocks) = (6 << 18, 3 + 6);
            d.content = Content::Tree(s.tree(d.owner, map, 3));
        });
        self.attrs = self.make(FileKind::File, |_, d| {
            let piece =
                |name: &str, piece: u8, len: usize| (piece_key(name, piece), vec![1; len].into());
            let entries =
                vec![piece("user.a", 0, 1024), piece("user.a", 1, 9), piece("user.b", 0, 0)];
            (d.size, d.xattrs) = (100, Tree::Inline(Node { level: 0, entries }));
        });
        self.attrs_tree = self.make(FileKind::File, |s, d| {
            let piece = |(piece, len)| (piece_key("user.c", piece), vec![1; len].into());
            let pieces = [(0, 1024), (1, 1024), (2, 1024), (3, 5)].map(piece);
            (d.blocks, d.xattrs) = (3, s.tree(d.owner, pieces.to_vec(), 2));
        });
        self.held = self.make(FileKind::File, |_, _| {});
        self.edit_lock(self.held, |lock| {
            (lock.mode, lock.holder) = (LockMode::Exclusive, Some(STALE));
            lock.lvb = Lvb { version: Version { birth: BIRTH, count: 1 }, checksum: 7 };
        });
        self.many = self.make(FileKind::File, |_, d| d.nlink = 6);
        self.link = self.make(FileKind::Symlink, |_, d| {
            (d.size, d.content) = (4, Content::Bytes(b"file".to_vec()));
        });
        self.pipe = self.make(FileKind::Fifo, |_, _| {});
    }

    fn make_directories(&mut self) {
        let empty = self.make(FileKind::File, |_, _| {});
        self.dir = self.make(FileKind::Directory, |_, d| {
            (d.parent, d.parent_birth) = (self.root, self.superblock.root_birth);
        });
        self.sub = self.make(FileKind::Directory, |_, d| {
            (d.parent, d.parent_birth) = (self.dir, BIRTH);
        });
        let mut names: Vec<Entry> =
            (0..6).map(|n| self.entry(&format!("many-{n}"), self.many, FileKind::File)).collect();
        names.push(self.entry("sub", self.sub, FileKind::Directory));
        names.push(self.entry("twin", self.file, FileKind::File));
        let tree = self.tree(self.dir, names, 3);
        self.edit(self.dir, |d| {
            (d.nlink, d.size, d.blocks) = (3, 8, 4);
            d.content = Content::Tree(tree);
        });
        let names = [
            self.entry("file", self.file, FileKind::File),
            self.entry("big", self.big, FileKind::File),
            self.entry("huge", self.huge, FileKind::File),
            self.entry("attrs", self.attrs, FileKind::File),
            self.entry("attrs-tree", self.attrs_tree, FileKind::File),
            self.entry("held", self.held, FileKind::File),
            self.entry("empty", empty, FileKind::File),
            self.entry("dir", self.dir, FileKind::Directory),
            self.entry("link", self.link, FileKind::Symlink),
            self.entry("pipe", self.pipe, FileKind::Fifo),
        ];
        self.edit(self.root, |d| {
            (d.nlink, d.size) = (3, 10);
            d.content = inline(names.to_vec());
        });
    }

    fn make_orphans(&mut self) {
        self.deleted = self.make(FileKind::File, |s, d| {
            (d.nlink, d.size) = (0, 0);
            let map = (3..7).map(|index| s.run(index, 2)).collect();
            d.content = Content::Tree(s.tree(d.owner, map, 2));
        });
        self.reaped = self.make(FileKind::Deleted, |_, d| d.nlink = 0);
        self.edit_lock(self.reaped, |lock| {
            (lock.mode, lock.lvb) = (LockMode::Deleted, Lvb::default());
        });
        self.half_reaped = self.make(FileKind::Deleted, |_, d| d.nlink = 0);
        self.edit_lock(self.half_reaped, |lock| {
            (lock.mode, lock.holder) = (LockMode::Exclusive, Some(STALE));
        });
        self.deleted_dir = self.make(FileKind::Directory, |_, d| d.nlink = 0);
        self.freed = self.allocate(5);
    }

    fn make_journal(&mut self) {
        self.edit_lock(self.journal, |lock| {
            (lock.object, lock.payload) = (LockObject::Journal, SLOT.0.into());
            lock.lvb = Lvb::default();
        });
        let files = [self.deleted, self.reaped, self.half_reaped, self.deleted_dir];
        let mut entries: Vec<Entry> =
            files.iter().map(|at| (orphan_key(0, at.0, BIRTH), EntryBytes::new())).collect();
        entries.push((orphan_key(1, self.freed.0, 5), EntryBytes::new()));
        self.make_at(self.orphans, FileKind::Directory, 1, |_, d| {
            (d.parent, d.parent_birth, d.nlink, d.size) = (self.orphans, 1, 2, 5);
            d.content = inline(entries);
        });
        for (count, offset) in (6..).zip(JOURNAL_HEADERS) {
            let header = JournalHeader {
                slot: SLOT,
                incarnation: STALE.incarnation,
                version: Version { birth: 0, count },
                tail_sequence: 1,
                tail_position: 0,
                previous: 0,
            };
            let at = self.journal.plus(offset);
            self.put(at, &header.encode(self.superblock.volume, at)[..]);
        }
        let record = RecordHead {
            slot: SLOT,
            incarnation: STALE.incarnation,
            sequence: 1,
            head_index: 0,
            head_count: 1,
            image_count: 0,
            previous: 0,
            durable: 0,
            entries: vec![RecordEntry::Revoke { block: self.freed }],
        };
        let at = self.journal.plus(JOURNAL_RING + 300);
        self.put(at, &record.encode(self.superblock.volume, at)[..]);
        self.edit_heartbeat(SLOT, |heartbeat| {
            (heartbeat.incarnation, heartbeat.journal) = (INCARNATION, Some(self.journal));
        });
    }

    /// Blocks allocated in the first group.
    pub fn allocated(&self) -> u64 {
        self.next.get() - self.root.0
    }

    /// Allocates blocks in the first group.
    pub fn allocate(&self, len: u32) -> BlockNo {
        let at = BlockNo(self.next.get());
        self.next.set(at.0 + u64::from(len));
        self.edit_group(0, |group| {
            let offset = at.0 - self.superblock.groups_start.0;
            group.bitmap.set_run(u32::try_from(offset).expect("the sample is valid"), len, true);
        });
        at
    }

    /// A map entry with a new run and one written block.
    pub fn run(&self, index: u64, blocks: u8) -> Entry {
        self.run_with(index, blocks, 1)
    }

    /// A map entry with a preallocated run.
    fn ahead(&self, index: u64, blocks: u8) -> Entry {
        self.run_with(index, blocks, 0)
    }

    fn run_with(&self, index: u64, blocks: u8, mask: u64) -> Entry {
        let entry = MapEntry::with_run(self.allocate(blocks.into()), blocks.into(), mask);
        (key_of(index), entry.encode()[..].into())
    }

    /// An entry of a directory.
    pub fn entry(&self, name: &str, addr: BlockNo, kind: FileKind) -> Entry {
        let value = EntryValue { addr, birth: BIRTH, kind }.encode();
        (self.name_key(name.as_bytes()), value[..].into())
    }

    pub fn name_key(&self, name: &[u8]) -> EntryBytes {
        let mut hasher = siphasher::sip::SipHasher24::new_with_key(&self.superblock.hash_key);
        hasher.write(name);
        [&(hasher.finish() >> 1 | 16).to_be_bytes()[..], name].concat().into()
    }

    /// A tree of leaves with `per_leaf` entries under one root.
    pub fn tree(&self, owner: BlockNo, mut entries: Vec<Entry>, per_leaf: usize) -> Tree {
        entries.sort();
        let mut children = Vec::new();
        for leaf in entries.chunks(per_leaf) {
            let key = if children.is_empty() { EntryBytes::new() } else { leaf[0].0.clone() };
            let at = self.node(owner, Node { level: 0, entries: leaf.to_vec() });
            children.push((key, at.0.to_le_bytes()[..].into()));
        }
        Tree::Root(self.node(owner, Node { level: 1, entries: children }))
    }

    fn node(&self, owner: BlockNo, node: Node) -> BlockNo {
        let at = self.allocate(1);
        let version = Version { birth: BIRTH, count: 1 };
        let block = NodeBlock { version, owner, node };
        self.put(at, &block.encode(self.superblock.volume, at)[..]);
        at
    }

    /// An object with a free lock.
    pub fn make(&self, kind: FileKind, fill: impl FnOnce(&Sample, &mut Inode)) -> BlockNo {
        let at = self.allocate(2);
        self.make_at(at, kind, BIRTH, fill);
        at
    }

    fn make_at(
        &self,
        at: BlockNo,
        kind: FileKind,
        birth: u64,
        fill: impl FnOnce(&Sample, &mut Inode),
    ) {
        let lock = Lock {
            mode: LockMode::Free,
            object: LockObject::Inode,
            holder: None,
            generation: Version { birth, count: 5 },
            nonce: 1,
            lvb: Lvb::default(),
            giver: None,
            payload: 0,
        };
        self.put_lock(at, &lock);
        let now = Timestamp { seconds: 1, nanos: 0 };
        let mut inode = Inode {
            version: Version { birth, count: 3 },
            owner: at,
            kind,
            mode: 0o755,
            uid: 0,
            gid: 0,
            nlink: if kind == FileKind::Directory { 2 } else { 1 },
            rdev: 0,
            size: 0,
            blocks: 0,
            atime: now,
            mtime: now,
            ctime: now,
            btime: now,
            parent: BlockNo(0),
            parent_birth: 0,
            top: None,
            user: None,
            layer: lunfs_format::Layer::default(),
            content: Content::Empty,
            xattrs: Tree::Empty,
        };
        fill(self, &mut inode);
        self.put_inode(at, &inode);
    }

    pub fn block(&self, at: BlockNo) -> Vec<u8> {
        self.lun.get(at.offset(), BLOCK)
    }

    pub fn put(&self, at: BlockNo, bytes: &[u8]) {
        self.lun.put(at.offset(), bytes);
    }

    pub fn lock(&self, at: BlockNo) -> Lock {
        Lock::decode(&self.block(at)[..SECTOR], self.superblock.volume, at)
            .expect("the sample is valid")
    }

    pub fn put_lock(&self, at: BlockNo, lock: &Lock) {
        self.put(at, &lock.encode(self.superblock.volume, at)[..]);
    }

    /// The image of a lock after a change.
    pub fn changed_lock(&self, at: BlockNo, change: impl FnOnce(&mut Lock)) -> Vec<u8> {
        let mut lock = self.lock(at);
        change(&mut lock);
        lock.encode(self.superblock.volume, at).to_vec()
    }

    pub fn edit_lock(&self, at: BlockNo, change: impl FnOnce(&mut Lock)) {
        let bytes = self.changed_lock(at, change);
        self.put(at, &bytes);
    }

    pub fn inode(&self, at: BlockNo) -> Inode {
        let at = at.plus(1);
        Inode::decode(&self.block(at), self.superblock.volume, at).expect("the sample is valid")
    }

    /// Writes an inode and updates its lock value block.
    fn put_inode(&self, at: BlockNo, inode: &Inode) {
        let bytes = inode.encode(self.superblock.volume, at.plus(1));
        self.put(at.plus(1), &bytes[..]);
        let lvb = Lvb { version: inode.version, checksum: stored_checksum(&bytes[..]) };
        self.edit_lock(at, |lock| lock.lvb = lvb);
    }

    /// Changes an inode under its lock.
    pub fn edit(&self, at: BlockNo, change: impl FnOnce(&mut Inode)) {
        let mut inode = self.inode(at);
        change(&mut inode);
        self.put_inode(at, &inode);
    }

    /// Edits the entries of an inline tree.
    pub fn edit_entries(&self, at: BlockNo, change: impl FnOnce(&mut Vec<Entry>)) {
        self.edit(at, |inode| match (&mut inode.content, &mut inode.xattrs) {
            (Content::Tree(Tree::Inline(node)), _) | (_, Tree::Inline(node)) => {
                change(&mut node.entries);
                node.entries.sort();
            }
            _ => panic!("{at} has no inline tree"),
        });
    }

    /// Edits an entry of the root directory.
    pub fn edit_value(&self, name: &str, change: impl FnOnce(&mut EntryValue)) {
        let key = self.name_key(name.as_bytes());
        self.edit_entries(self.root, |entries| {
            let (_, value) =
                entries.iter_mut().find(|(k, _)| *k == key).expect("the sample is valid");
            let mut entry = EntryValue::decode(value).expect("the sample is valid");
            change(&mut entry);
            *value = entry.encode()[..].into();
        });
    }

    pub fn edit_node(&self, at: BlockNo, change: impl FnOnce(&mut NodeBlock)) {
        let mut block = NodeBlock::decode(&self.block(at), self.superblock.volume, at)
            .expect("the sample is valid");
        change(&mut block);
        self.put(at, &block.encode(self.superblock.volume, at)[..]);
    }

    pub fn edit_group(&self, index: u64, change: impl FnOnce(&mut Group)) {
        let start = self.superblock.geometry().group_start(index);
        let at = start.plus(1);
        let mut group = Group::decode(&self.block(at), self.superblock.volume, at)
            .expect("the sample is valid");
        change(&mut group);
        let bytes = group.encode(self.superblock.volume, at);
        self.put(at, &bytes[..]);
        let lvb = Lvb { version: group.version, checksum: stored_checksum(&bytes[..]) };
        self.edit_lock(start, |lock| lock.lvb = lvb);
    }

    /// Changes one copy of the journal's header.
    pub fn edit_header(&self, copy: usize, change: impl FnOnce(&mut JournalHeader)) {
        let at = self.journal.plus(JOURNAL_HEADERS[copy]);
        let volume = self.superblock.volume;
        let mut header =
            JournalHeader::decode(&self.block(at), volume, at).expect("the sample is valid");
        change(&mut header);
        self.put(at, &header.encode(volume, at)[..]);
    }

    pub fn slot_block(&self, slot: SlotNo) -> BlockNo {
        BlockNo(self.superblock.geometry().slot_offset(slot) / BLOCK as u64)
    }

    pub fn edit_heartbeat(&self, slot: SlotNo, change: impl FnOnce(&mut Heartbeat)) {
        let at = self.slot_block(slot);
        let bytes = self.block(at);
        let mut heartbeat = Heartbeat::decode(&bytes[..SECTOR], self.superblock.volume, slot)
            .expect("the sample is valid");
        change(&mut heartbeat);
        self.put(at, &heartbeat.encode(self.superblock.volume)[..]);
    }

    /// Marks a slot live.
    pub fn live(&self, slot: SlotNo, incarnation: u64) {
        self.edit_heartbeat(slot, |heartbeat| {
            (heartbeat.state, heartbeat.incarnation) =
                (HeartbeatState::Live, Incarnation(incarnation));
            heartbeat.name = "a".into();
        });
    }

    pub fn flip(&self, at: BlockNo, offset: usize) {
        let mut bytes = self.block(at);
        bytes[offset] ^= 4;
        self.put(at, &bytes);
    }

    /// The root block of a tree that is not inline.
    pub fn root_of(&self, at: BlockNo) -> BlockNo {
        match self.inode(at) {
            Inode { content: Content::Tree(Tree::Root(root)), .. }
            | Inode { xattrs: Tree::Root(root), .. } => root,
            _ => panic!("{at} has no tree of its own"),
        }
    }

    /// The leaf with this number.
    pub fn leaf_of(&self, at: BlockNo, index: usize) -> BlockNo {
        let root = self.root_of(at);
        let block = NodeBlock::decode(&self.block(root), self.superblock.volume, root)
            .expect("the sample is valid");
        BlockNo(u64::from_le_bytes(
            block.node.entries[index].1[..].try_into().expect("the sample is valid"),
        ))
    }

    /// The run of an extent in an inline map.
    pub fn run_of(&self, at: BlockNo, index: u64) -> BlockNo {
        let Content::Tree(Tree::Inline(node)) = self.inode(at).content else { panic!("no map") };
        let (_, value) = node
            .entries
            .iter()
            .find(|(key, _)| *key == key_of(index))
            .expect("the sample is valid");
        MapEntry::decode(value).expect("the sample is valid").runs[0].start
    }

    /// Every block of metadata but journal headers, of which one suffices.
    pub fn metadata(&self) -> Vec<BlockNo> {
        let objects = [
            self.root,
            self.file,
            self.big,
            self.huge,
            self.attrs,
            self.attrs_tree,
            self.held,
            self.many,
            self.dir,
            self.sub,
            self.link,
            self.pipe,
            self.deleted,
            self.reaped,
            self.half_reaped,
            self.deleted_dir,
            self.orphans,
        ];
        let mut all: Vec<BlockNo> = objects.iter().flat_map(|at| [*at, at.plus(1)]).collect();
        for tree in [self.huge, self.attrs_tree, self.dir, self.deleted] {
            all.extend([self.root_of(tree), self.leaf_of(tree, 0), self.leaf_of(tree, 1)]);
        }
        for index in [0, 2] {
            let start = self.superblock.geometry().group_start(index);
            all.extend([start, start.plus(1)]);
        }
        all.extend([INIT_LIMIT_LOCK, RENAME_LOCK, self.journal, self.slot_block(SlotNo(9))]);
        all
    }
}

pub fn key_of(index: u64) -> EntryBytes {
    index.to_be_bytes()[..].into()
}

pub fn piece_key(name: &str, piece: u8) -> EntryBytes {
    [name.as_bytes(), &[0, piece]].concat().into()
}

pub fn orphan_key(what: u8, first: u64, second: u64) -> EntryBytes {
    [&[what][..], &first.to_be_bytes(), &second.to_be_bytes()].concat().into()
}

pub fn inline(mut entries: Vec<Entry>) -> Content {
    entries.sort();
    Content::Tree(Tree::Inline(Node { level: 0, entries }))
}
