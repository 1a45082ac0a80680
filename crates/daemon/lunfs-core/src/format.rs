//! Formatting a volume and reading its superblock.

use lunfs_format::{
    BLOCK, Block, BlockNo, COMPAT_SERIALS, Content, DOORBELLS, Doorbell, FileKind, Geometry, Group,
    HEARTBEAT_START, Heartbeat, INIT_LIMIT_LOCK, INTENTS_START, Incarnation, Inode, LayerRef, Lock,
    LockMode, LockObject, Locking, Lvb, RENAME_LOCK, SECTOR, SUPERBLOCK_COPIES, Sizes, SlotNo,
    Superblock, Timestamp, Timing, Tree, Trust, Version, VolumeId, stored_checksum,
};

use crate::env::{Env, Instant};
use crate::error::{Error, Kind, Result};
use crate::traces::Traces;
use crate::types::Boxed;

/// Groups initialised at format time; the rest are initialised on demand.
const INITIAL_GROUPS: u64 = 64;

/// Parameters of a new volume.
#[derive(Clone, Debug)]
pub struct FormatOptions {
    /// Name of the volume, at most 64 bytes.
    pub label: String,
    /// Timing of heartbeats.
    pub timing: Timing,
    /// Requested sizes.
    pub sizes: Sizes,
    /// How hosts change locks, if the LUN has reservations.
    pub locking: Locking,
    /// Its features. Older versions mount it only without those that they lack.
    pub upgrade: lunfs_format::Upgrade,
    /// What may be assumed of the array, if the LUN has reservations.
    pub trust: Trust,
}

/// A lock in its first generation.
pub fn free_lock(object: LockObject, birth: u64, lvb: Lvb, payload: u64, nonce: u64) -> Lock {
    Lock {
        mode: LockMode::Free,
        object,
        holder: None,
        generation: Version { birth, count: 1 },
        nonce,
        lvb,
        giver: None,
        payload,
    }
}

/// Encodes a lock sector, padded to a block.
pub fn lock_block(volume: VolumeId, at: BlockNo, lock: &Lock) -> Vec<u8> {
    let mut block = vec![0; BLOCK];
    block[..SECTOR].copy_from_slice(&lock.encode(volume, at)[..]);
    block
}

fn lvb_of(version: Version, protected: &Block) -> Lvb {
    Lvb { version, checksum: stored_checksum(protected) }
}

fn group_with(sb: &Superblock, index: u64, used: u32, version: u64) -> Vec<(BlockNo, Vec<u8>)> {
    let at = sb.geometry().group_start(index);
    let mut group = Group::new(index, sb.group_blocks);
    group.version = Version { birth: 0, count: version };
    group.owner = at;
    if used > 0 {
        group.bitmap.set_run(2, used, true);
    }
    let protected = group.encode(sb.volume, at.plus(1));
    let lock = free_lock(LockObject::Group, 0, lvb_of(group.version, &protected), 0, 0);
    vec![(at.plus(1), protected.to_vec()), (at, lock_block(sb.volume, at, &lock))]
}

/// Header and lock of an empty group, in write order.
pub(crate) fn empty_group(sb: &Superblock, index: u64) -> Vec<(BlockNo, Vec<u8>)> {
    group_with(sb, index, 0, 1)
}

/// Inode and lock of an empty directory at `at`, in write order.
pub(crate) fn empty_directory(
    volume: VolumeId,
    at: BlockNo,
    birth: u64,
    now: Timestamp,
    nonce: u64,
) -> Vec<(BlockNo, Vec<u8>)> {
    let new = new_inode(LayerRef { addr: at, birth }, FileKind::Directory, now);
    let inode = Inode { mode: 0o755, nlink: 2, parent: at, parent_birth: birth, ..new };
    let protected = inode.encode(volume, at.plus(1));
    let lock = free_lock(LockObject::Inode, birth, lvb_of(inode.version, &protected), 0, nonce);
    vec![(at.plus(1), protected.to_vec()), (at, lock_block(volume, at, &lock))]
}

/// An empty inode without links or permissions.
pub fn new_inode(id: LayerRef, kind: FileKind, now: Timestamp) -> Inode {
    Inode {
        version: Version { birth: id.birth, count: 1 },
        owner: id.addr,
        kind,
        mode: 0,
        uid: 0,
        gid: 0,
        nlink: 0,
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
    }
}

pub(crate) fn random16(env: &Env) -> [u8; 16] {
    let mut out = [0; 16];
    out[..8].copy_from_slice(&env.rng.next().to_le_bytes());
    out[8..].copy_from_slice(&env.rng.next().to_le_bytes());
    out
}

/// Ends a volume ID that is a secret.
const SECRET_MARK: [u8; 4] = *b"hide";

/// The identity with which the volume was formatted whose headers have this ID.
///
/// Whoever knows that ID can write a block that a repair takes for metadata. So programs show only
/// the identity, which does not reveal a secret ID. A repair derives it if no superblock is left.
pub fn first_identity(volume: VolumeId) -> VolumeId {
    if !volume.0.ends_with(&SECRET_MARK) {
        return volume;
    }
    VolumeId(siphasher::sip128::SipHasher24::new_with_key(&volume.0).hash(&[]).as_bytes())
}

/// The superblock of a new volume on this LUN.
pub fn new_superblock(env: &Env, options: &FormatOptions) -> Result<Superblock> {
    let device = env.lun.capabilities();
    let geometry = Geometry::plan(device.size, device.logical_block, options.sizes)
        .map_err(|e| Error::new(Kind::Invalid, e.to_string()))?;
    let now = env.clock.wall();
    let mut volume = VolumeId(random16(env));
    if options.upgrade == lunfs_format::Upgrade::Complete {
        volume.0[12..].copy_from_slice(&SECRET_MARK);
    }
    let superblock = Superblock {
        volume,
        identity: volume,
        label: options.label.clone(),
        compat: COMPAT_SERIALS,
        ro_compat: 0,
        incompat: 0,
        logical_block: geometry.logical_block,
        group_blocks: geometry.group_blocks,
        slot_count: geometry.slot_count,
        volume_blocks: geometry.volume_blocks,
        group_count: geometry.group_count,
        groups_start: geometry.groups_start,
        root: geometry.group_start(0).plus(2),
        root_birth: 1,
        created_seconds: u64::try_from(now.seconds).unwrap_or(0),
        hash_key: random16(env),
        timing: options.timing,
        geometry_epoch: 1,
        device_identity: None,
    };
    let lun = env.lun.reservations().map(|array| array.device_identity());
    let superblock = superblock.with_identity(first_identity(volume));
    let superblock = superblock.with_device_identity(lun).with_locking(options.locking);
    let superblock = superblock.with_upgrade(options.upgrade).with_trust(options.trust);
    ensure_locking_fits(env, &superblock)?;
    Ok(superblock)
}

/// Intent records are written one logical block at a time, without reading their neighbours.
pub(crate) fn ensure_locking_fits(env: &Env, sb: &Superblock) -> Result<()> {
    let (device, volume) = (env.lun.capabilities().logical_block, sb.logical_block);
    if sb.locking() == Locking::Intents && volume < device && env.lun.reservations().is_some() {
        let why = format!(
            "locking by intent records needs a logical block of at least the device's {device} \
             bytes, but the volume's has {volume}; nothing was changed. Format with \
             --logical-block {device}"
        );
        return Err(Error::new(Kind::Invalid, why));
    }
    Ok(())
}

/// Fails if a copy of the superblock names another method than `sb`. Hosts that use different ones
/// do not exclude each other, and a later mount may be able to read only that copy.
pub(crate) async fn ensure_same_locking(env: &Env, sb: &Superblock) -> Result<()> {
    let mut methods = vec![read_superblock(env).await?.locking()];
    let [_, second] = SUPERBLOCK_COPIES;
    let bytes = env.lun.read(second.offset(), BLOCK).await.unwrap_or_default();
    methods.extend(Superblock::decode(&bytes, second).map(|copy| copy.locking()));
    if methods.iter().all(|method| *method == sb.locking()) {
        return Ok(());
    }
    let why = "`lunfs tune --locking` has just run, or was interrupted; nothing was changed. Mount \
               again, and if this stays, repeat that command";
    Err(Error::new(Kind::Busy, why))
}

/// Zeroes the intent area durably. It may hold anything before its first use. All hosts are
/// excluded.
pub async fn erase_intents(env: &Env) -> Result<()> {
    let len = (HEARTBEAT_START.0 - INTENTS_START.0) as usize * BLOCK;
    Ok(env.lun.write(INTENTS_START.offset(), vec![0; len], true, Instant::FAR).await?)
}

/// Overwrites the LUN with an empty volume, which admits several machines if the LUN has
/// reservations. The caller has checked that it holds no data, and has excluded all hosts.
pub fn format_volume<'a>(
    env: &'a Env,
    options: &'a FormatOptions,
) -> Boxed<'a, Result<Superblock>> {
    Box::pin(async move {
        ensure_label_fits(&options.label)?;
        let sb = new_superblock(env, options)?;
        let write =
            |at: BlockNo, data: Vec<u8>| env.lun.write(at.offset(), data, false, Instant::FAR);
        // Erase the old superblocks first, so that a crash leaves no volume rather than a mix of
        // two.
        for at in SUPERBLOCK_COPIES {
            write(at, vec![0; BLOCK]).await?;
        }
        env.lun.flush().await?;
        write(HEARTBEAT_START, empty_slots(env, &sb)).await?;
        if sb.locking() == Locking::Intents {
            erase_intents(env).await?;
        }
        let groups = sb.group_count.min(INITIAL_GROUPS);
        let init_limit = free_lock(LockObject::System, 0, Lvb::default(), groups, env.rng.next());
        write(INIT_LIMIT_LOCK, lock_block(sb.volume, INIT_LIMIT_LOCK, &init_limit)).await?;
        let rename = free_lock(LockObject::System, 0, Lvb::default(), 0, env.rng.next());
        write(RENAME_LOCK, lock_block(sb.volume, RENAME_LOCK, &rename)).await?;
        let now = env.clock.wall();
        let root = empty_directory(sb.volume, sb.root, sb.root_birth, now, env.rng.next());
        for (at, bytes) in root {
            write(at, bytes).await?;
        }
        for index in 0..groups {
            let blocks =
                if index == 0 { group_with(&sb, 0, 2, 2) } else { empty_group(&sb, index) };
            for (at, bytes) in blocks {
                write(at, bytes).await?;
            }
        }
        env.lun.flush().await?;
        for at in SUPERBLOCK_COPIES {
            write(at, sb.encode(at).to_vec()).await?;
        }
        env.lun.flush().await?;
        Ok(sb)
    })
}

pub(crate) fn ensure_label_fits(label: &str) -> Result<()> {
    if label.len() > 64 {
        return Err(Error::new(Kind::TooLong, "a label has at most 64 bytes"));
    }
    Ok(())
}

fn empty_slots(env: &Env, sb: &Superblock) -> Vec<u8> {
    let geometry = sb.geometry();
    let step = geometry.logical_block as usize;
    let mut bytes = vec![0; geometry.slot_len() * geometry.slot_count as usize];
    for slot in (0..geometry.slot_count).map(SlotNo) {
        let at = geometry.slot_len() * slot.0 as usize;
        let heartbeat = Heartbeat::free(slot, Incarnation(1), env.rng.next());
        bytes[at..at + SECTOR].copy_from_slice(&heartbeat.encode(sb.volume)[..]);
        for entry in 0..DOORBELLS {
            let at = at + step * (entry as usize + 1);
            let bell = Doorbell::empty(env.rng.next());
            bytes[at..at + SECTOR].copy_from_slice(&bell.encode(sb.volume, slot, entry)[..]);
        }
    }
    bytes
}

/// Reads the superblock, from its second copy if the first is damaged or cannot be read.
pub fn read_superblock(env: &Env) -> Boxed<'_, Result<Superblock>> {
    Box::pin(async move {
        let mut kind = Kind::Corrupt;
        let mut is_first_invalid = false;
        let mut whys = Vec::new();
        for at in SUPERBLOCK_COPIES {
            match env.lun.read(at.offset(), BLOCK).await {
                Ok(bytes) => match Superblock::decode(&bytes, at) {
                    Ok(sb) => {
                        // mkfs can leave the second copy, and any write would harm its file system.
                        if is_first_invalid {
                            Box::pin(Traces::ensure_alone(&*env.lun, sb.volume)).await?;
                        }
                        return ensure_fits_lun(env, sb);
                    }
                    Err(e) => {
                        is_first_invalid = true;
                        whys.push(format!("block {at}: {e}"));
                    }
                },
                Err(e) => {
                    // An unreadable copy may still be valid.
                    kind = Kind::Io;
                    whys.push(format!("block {at}: {e}"));
                }
            }
        }
        Err(crate::traces::explain(&*env.lun, Error::no_volume(kind, &whys)).await)
    })
}

/// The ID of the repair that has begun to write the volume: the upper half of `ro_compat`.
pub fn repair_mark(superblock: &Superblock) -> Option<u32> {
    Some((superblock.ro_compat >> 32) as u32).filter(|id| *id != 0)
}

/// Zero removes the mark.
pub fn with_repair_mark(superblock: &Superblock, id: u32) -> Superblock {
    let ro_compat = u64::from(superblock.ro_compat as u32) | u64::from(id) << 32;
    Superblock { ro_compat, ..superblock.clone() }
}

/// What a mark means.
pub const IN_REPAIR: &str = "a repair of the volume is running or was interrupted; run \
    `lunfs check --repair` again on the same machine";

/// Fails if the volume has features that this version may only read, or is being repaired.
pub fn ensure_may_write(superblock: &Superblock) -> Result<()> {
    if repair_mark(superblock).is_some() {
        return Err(Error::new(Kind::Busy, format!("{IN_REPAIR}. Nothing was changed")));
    }
    let features = superblock.ro_compat;
    let why = format!(
        "the volume has features ({features:#x}) that only a newer lunfs may write; nothing was \
         changed. Upgrade, or read it with `lunfs mount --copy` while no host has it mounted"
    );
    if features == 0 { Ok(()) } else { Err(Error::new(Kind::Unsupported, why)) }
}

fn ensure_fits_lun(env: &Env, sb: Superblock) -> Result<Superblock> {
    let device = env.lun.capabilities();
    if device.size / (BLOCK as u64) < sb.volume_blocks {
        return Err(Error::new(
            Kind::Invalid,
            format!(
                "the volume has {} blocks of 4 KiB, the device only {}; nothing was touched. If \
                 the LUN was extended, rescan it on this machine; if it has shrunk, undo that",
                sb.volume_blocks,
                device.size / BLOCK as u64
            ),
        ));
    }
    Ok(sb)
}
