//! One value of each structure, used by the unit tests and by the golden images.

use super::*;

pub const VOLUME: VolumeId = VolumeId(*b"sample volume 01");

pub fn superblock() -> Superblock {
    let geometry = Geometry::plan(1 << 30, 512, Sizes::default()).expect("a gibibyte suffices");
    Superblock {
        volume: VOLUME,
        identity: VOLUME,
        label: "W\u{e4}lder".to_owned(),
        compat: 1,
        ro_compat: 2,
        incompat: 0,
        logical_block: geometry.logical_block,
        group_blocks: geometry.group_blocks,
        slot_count: geometry.slot_count,
        volume_blocks: geometry.volume_blocks,
        group_count: geometry.group_count,
        groups_start: geometry.groups_start,
        root: geometry.group_start(0).plus(2),
        root_birth: 1,
        created_seconds: 1_700_000_000,
        hash_key: [0xa5; 16],
        timing: Timing::FAST,
        geometry_epoch: 1,
        device_identity: None,
    }
}

pub fn heartbeat() -> Heartbeat {
    Heartbeat {
        slot: SlotNo(7),
        incarnation: Incarnation(3),
        state: HeartbeatState::Claimed,
        has_parent: true,
        program_only: false,
        io_clean: true,
        counter: 1234,
        progress: 99,
        nonce: 0x0123_4567_89ab_cdef,
        run: [1; 16],
        boot: [2; 16],
        machine: [3; 16],
        name: "host-a.example".to_owned(),
        journal: Some(BlockNo(4096)),
        timing: Timing::CALM,
        pid: 4711,
        pid_start: 123_456,
        pid_namespace: 4_026_531_836,
        fence_key: None,
        claimer: Some(Holder { slot: SlotNo(8), incarnation: Incarnation(2) }),
        claim_attempts: 2,
        claim_failure: ClaimFailure::Fence,
        device_blocks: 1,
        knows_subextents: false,
        seal: None,
        geometry_epoch: 1,
    }
}

pub fn doorbell() -> Doorbell {
    Doorbell {
        state: BellState::Rung,
        request: Request::Transfer,
        ringer: Holder { slot: SlotNo(5), incarnation: Incarnation(4) },
        target_incarnation: Incarnation(3),
        nonce: 0x1122_3344_5566_7788,
        locks: vec![BlockNo(2050), BlockNo(2052), BlockNo(9000)],
    }
}

pub fn intent_record() -> IntentRecord {
    let key = Position(5).key(0x1122_3344_5566_7788);
    IntentRecord { key, sequence: 9, sectors: vec![4 << 20, 2050 * 4096, 1 << 36], mark: None }
}

pub fn doorbell_space() -> Doorbell {
    Doorbell { request: Request::PublishFreeSpace, locks: Vec::new(), ..doorbell() }
}

pub fn doorbell_granted() -> Doorbell {
    Doorbell { request: Request::RecheckFiles, ..doorbell() }
}

pub fn lock() -> Lock {
    Lock {
        mode: LockMode::Exclusive,
        object: LockObject::Inode,
        holder: Some(Holder { slot: SlotNo(0), incarnation: Incarnation(6) }),
        generation: Version { birth: 2, count: 17 },
        nonce: 0x8877_6655_4433_2211,
        lvb: Lvb { version: Version { birth: 2, count: 40 }, checksum: 0xdead_beef },
        giver: Some(SlotNo(0)),
        payload: 12,
    }
}

pub fn group() -> Group {
    let mut group = Group::new(3, 2048);
    group.version = Version { birth: 1, count: 5 };
    group.owner = BlockNo(8192);
    group.bitmap.set_run(2, 100, true);
    group.bitmap.set_run(2047, 1, true);
    group
}

pub fn directory() -> Inode {
    let value = EntryValue { addr: BlockNo(2060), birth: 9, kind: FileKind::File };
    let entries = Node {
        level: 0,
        entries: vec![
            (b"\x01\0\0\0\0\0\0\0a"[..].into(), value.encode()[..].into()),
            (b"\x01\0\0\0\0\0\0\0b"[..].into(), value.encode()[..].into()),
        ],
    };
    Inode {
        version: Version { birth: 4, count: 2 },
        owner: BlockNo(2050),
        kind: FileKind::Directory,
        mode: 0o1755,
        uid: 1000,
        gid: 1001,
        nlink: 2,
        rdev: 0,
        size: 2,
        blocks: 0,
        atime: Timestamp { seconds: 1_700_000_000, nanos: 999_999_999 },
        mtime: Timestamp { seconds: -1, nanos: 1 },
        ctime: Timestamp { seconds: 1_700_000_001, nanos: 2 },
        btime: Timestamp { seconds: 1_600_000_000, nanos: 0 },
        parent: BlockNo(2050),
        parent_birth: 4,
        top: None,
        user: None,
        layer: Layer::default(),
        content: Content::Tree(Tree::Inline(entries)),
        xattrs: Tree::Root(BlockNo(3000)),
    }
}

pub fn symlink() -> Inode {
    let xattrs = Node { level: 0, entries: vec![(b"user.a\0\0"[..].into(), b"value"[..].into())] };
    Inode {
        kind: FileKind::Symlink,
        mode: 0o777,
        nlink: 1,
        size: 9,
        content: Content::Bytes(b"../target".to_vec()),
        xattrs: Tree::Inline(xattrs),
        ..directory()
    }
}

pub fn snapshot() -> Snapshot {
    Snapshot {
        layer: LayerRef { addr: BlockNo(2070), birth: 11 },
        size: 1 << 41,
        created: Timestamp { seconds: 1_700_000_002, nanos: 3 },
        origin: LayerRef { addr: BlockNo(2068), birth: 10 },
    }
}

pub fn range_lock() -> RangeLock {
    let host = Holder { slot: SlotNo(5), incarnation: Incarnation(6) };
    RangeLock {
        first: 100,
        last: 0x0fff,
        lock_owner: LockOwner { host, id: 0x1122_3344_5566_7788 },
        handle: 12,
        pid: 4711,
        call: LockCall::Fcntl,
        mode: RangeMode::Write,
        state: RangeState::Granted,
    }
}

pub fn opener() -> Opener {
    Opener {
        host: Holder { slot: SlotNo(5), incarnation: Incarnation(6) },
        file: LayerRef { addr: BlockNo(2070), birth: 11 },
        access: Access::Write,
    }
}

pub fn acl() -> Acl {
    let entry = |tag, permissions, id| AclEntry { tag, permissions, id };
    let entries = vec![
        entry(AclTag::Owner, 7, None),
        entry(AclTag::User, 6, Some(1001)),
        entry(AclTag::User, 0, Some(1002)),
        entry(AclTag::OwningGroup, 5, None),
        entry(AclTag::Group, 4, Some(100)),
        entry(AclTag::Mask, 6, None),
        entry(AclTag::Others, 4, None),
    ];
    Acl { mode: 0o700, entries }
}

pub fn disk() -> Inode {
    let entries = vec![(b"before"[..].into(), snapshot().encode()[..].into())];
    Inode {
        kind: FileKind::File,
        mode: 0o600,
        nlink: 1,
        size: 0,
        parent: BlockNo(0),
        parent_birth: 0,
        top: Some(LayerRef { addr: BlockNo(2072), birth: 12 }),
        user: Some(Holder { slot: SlotNo(5), incarnation: Incarnation(6) }),
        content: Content::Tree(Tree::Inline(Node { level: 0, entries })),
        xattrs: Tree::Empty,
        ..directory()
    }
}

pub fn layer() -> Inode {
    Inode {
        kind: FileKind::Layer,
        mode: 0,
        nlink: 0,
        size: 1 << 41,
        blocks: 65,
        parent: BlockNo(0),
        parent_birth: 0,
        layer: Layer {
            filled: None,
            flush_log: None,
            frozen: true,
            below: Some(LayerRef { addr: BlockNo(2064), birth: 8 }),
            visible: 1 << 40,
            children: 1,
            names: 1,
            children_addresses: 2072,
            children_births: 12,
            depth: 3,
            disk: Some(LayerRef { addr: BlockNo(2062), birth: 7 }),
        },
        content: Content::Tree(Tree::Root(BlockNo(7000))),
        xattrs: Tree::Empty,
        ..directory()
    }
}

pub fn top_with_flush_log() -> Inode {
    let flush_log = Some(FlushLog { at: BlockNo(70_016), blocks: 8192, start: 1 << 60 | 77 });
    Inode { layer: Layer { frozen: false, flush_log, ..layer().layer }, ..layer() }
}

pub fn flush_record() -> FlushRecord {
    FlushRecord {
        layer: LayerRef { addr: BlockNo(2050), birth: 4 },
        position: 1 << 60 | 77,
        flushed: 1 << 60 | 70,
        blocks: 4,
        writes: vec![512..1024, 1 << 40..(1 << 40) + 8192],
        data_checksum: 0x1234_5678,
    }
}

pub fn leaf() -> NodeBlock {
    let entry = MapEntry { zeroes: u64::MAX, ..MapEntry::with_run(BlockNo(70_000), 64, u64::MAX) };
    let entry = |key: u64| (key.to_be_bytes()[..].into(), entry.encode()[..].into());
    NodeBlock {
        version: Version { birth: 6, count: 1 },
        owner: BlockNo(2050),
        node: Node { level: 0, entries: [0, 1, 5, 1 << 40].map(entry).to_vec() },
    }
}

pub fn inner() -> NodeBlock {
    let child = |block: u64| EntryBytes::from(&block.to_le_bytes()[..]);
    let entries =
        vec![(EntryBytes::new(), child(2100)), (7u64.to_be_bytes()[..].into(), child(2101))];
    NodeBlock { node: Node { level: 1, entries }, ..leaf() }
}

pub fn journal_header() -> JournalHeader {
    JournalHeader {
        slot: SlotNo(7),
        incarnation: Incarnation(3),
        version: Version { birth: 3, count: 8 },
        tail_sequence: 500,
        tail_position: 77,
        previous: 0x00c0_ffee_00c0_ffee,
    }
}

pub fn record_head() -> RecordHead {
    RecordHead {
        slot: SlotNo(7),
        incarnation: Incarnation(3),
        sequence: 501,
        head_index: 0,
        head_count: 1,
        image_count: 1,
        previous: 0x00c0_ffee_00c0_ffee,
        durable: 499,
        entries: vec![
            RecordEntry::Image {
                block: BlockNo(2051),
                lock: BlockNo(2050),
                lock_generation: Version { birth: 4, count: 9 },
                version: Version { birth: 4, count: 3 },
                checksum: 0x1234_5678,
            },
            RecordEntry::Revoke { block: BlockNo(2100) },
        ],
    }
}

pub fn map_entry() -> MapEntry {
    MapEntry { zeroes: u64::MAX, ..MapEntry::with_run(BlockNo((1 << 40) - 1), 48, 0xffff_0000) }
}

pub fn map_entry_with_subextents() -> MapEntry {
    let runs = [(3, 2, 70_000), (63, 1, 9000)];
    let runs = runs.map(|(first, len, start)| MapRun { first, len, start: BlockNo(start) });
    MapEntry { runs: runs.to_vec(), mask: 1 << 63 | 0b1000, zeroes: 0xff00 }
}

pub fn entry_value() -> EntryValue {
    EntryValue { addr: BlockNo(2060), birth: 9, kind: FileKind::BlockDevice }
}

pub fn board_entry() -> BoardEntry {
    BoardEntry {
        incarnation: Incarnation(3),
        first_incarnation: Incarnation(2),
        sequence: 9,
        host_changes: 4,
        record_changes: 5,
        agent: AgentState::Running { report_ms: 1 << 40, free_memory: 1 << 33, pressure: 120 },
        ranges: vec![
            ChangedGroups { first: 0, end: 64, sequence: 1 },
            ChangedGroups { first: 70, end: 71, sequence: 9 },
        ],
    }
}

pub fn space_summary() -> SpaceSummary {
    let (next, first_incarnation) = (Incarnation(4), Incarnation(2));
    SpaceSummary {
        region_groups: 16,
        cursors: vec![BoardCursor { next, first_incarnation, sequence: 9 }],
        regions: vec![RegionSpace { free: 20_000, for_root: 18_432, for_users: 16_384, empty: 1 }],
    }
}
