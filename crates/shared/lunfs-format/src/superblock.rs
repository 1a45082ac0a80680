//! The superblock: identity, features, geometry and timing of a volume.
//!
//! Layout: docs/reference/format.md#superblock.

use std::time::Duration;

use zerocopy::little_endian::{U32, U64};

use crate::error::{DecodeError, assert_valid, require};
use crate::geometry::{Geometry, PlanError};
use crate::header::{HeaderFields, RawHeader, Structure, decode_raw, encode_with, kind};
use crate::map_entry::EXTENT_BLOCKS;
use crate::schema::{Layout, raw};
use crate::units::{BLOCK, Block, BlockNo, Version, VolumeId};
use crate::upgrade::{
    INCOMPAT_ANCHORS, INCOMPAT_FLUSH_LOGS, INCOMPAT_SUBEXTENTS, INCOMPAT_UPGRADE,
    INCOMPAT_UPGRADING, INCOMPAT_UPGRADING_ANCHORS, INCOMPAT_UPGRADING_FLUSH_LOGS, Upgrade,
};

/// Addresses of the two superblock copies.
pub const SUPERBLOCK_COPIES: [BlockNo; 2] = [BlockNo(0), BlockNo(256)];

/// `compat` bit: the volume was not formatted by version 0.1.0. That version gave exported files
/// serials that repeat between volumes, and files on its volumes keep them.
pub const COMPAT_SERIALS: u64 = 1;
/// `compat` bits 16 to 31: the bound on late writes in seconds, or zero for the default.
const LATE_WRITES_SHIFT: u32 = 16;
/// The default. Linux gives up a command to a disk after 30 s, on a target too.
pub const LATE_WRITES_DEFAULT: Duration = Duration::from_secs(40);
/// The supported `incompat` bits.
const INCOMPAT_KNOWN: u64 =
    INCOMPAT_IDENTITY | INCOMPAT_RESERVATION | INCOMPAT_INTENTS | INCOMPAT_UPGRADE;
/// The identity differs from the id in the block headers: that is a secret, or of an original.
const INCOMPAT_IDENTITY: u64 = 1;
/// Hosts are fenced by persistent reservations on the LUN that `device_identity` names. An older
/// version would emulate compare-and-write, which excludes no other machine.
const INCOMPAT_RESERVATION: u64 = 2;
/// Hosts exclude each other by intent records, which a host that sends COMPARE AND WRITE ignores.
const INCOMPAT_INTENTS: u64 = 4;
/// The names of the `incompat` bits in output.
const FEATURE_NAMES: [(u64, &str); 9] = [
    (INCOMPAT_IDENTITY, "identity"),
    (INCOMPAT_RESERVATION, "reservation"),
    (INCOMPAT_INTENTS, "intents"),
    (INCOMPAT_SUBEXTENTS, "subextents"),
    (INCOMPAT_ANCHORS, "anchors"),
    (INCOMPAT_FLUSH_LOGS, "flush_logs"),
    (INCOMPAT_UPGRADING, "upgrading"),
    (INCOMPAT_UPGRADING_ANCHORS, "upgrading"),
    (INCOMPAT_UPGRADING_FLUSH_LOGS, "upgrading"),
];
/// Maximum length of a device identity in bytes.
pub const DEVICE_IDENTITY_MAX: usize = 128;

raw! {
    RawSuperblock, LAYOUT, "Superblock" {
        header: RawHeader,
        compat: U64,
        ro_compat: U64,
        incompat: U64,
        label: [u8; 64],
        logical_block: U32,
        extent_blocks: U32,
        group_blocks: U32,
        slot_count: U32,
        volume_blocks: U64,
        group_count: U64,
        groups_start: U64,
        root: U64,
        root_birth: U64,
        created_seconds: U64,
        hash_key: [u8; 16],
        heartbeat_ms: U32,
        lease_ms: U32,
        claim_ms: U32,
        reserved1: U32 = zero,
        geometry_epoch: U64,
        device_identity: [u8; DEVICE_IDENTITY_MAX],
        identity: [u8; 16],
        reserved2: [u8; 3696] = zero,
    }
}

const _: () = assert!(size_of::<RawSuperblock>() == BLOCK);

impl Structure for RawSuperblock {
    const KIND: u16 = kind::SUPERBLOCK;
    const FIELDS: Layout = LAYOUT;
}

/// Failure detection timing.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default, serde::Serialize)]
pub struct Timing {
    /// Heartbeat interval.
    pub heartbeat_ms: u32,
    /// How long a host may write after a successful heartbeat.
    pub lease_ms: u32,
    /// Time without heartbeats after which a host not proven dead is fenced and claimed.
    pub claim_ms: u32,
}

/// Minimum heartbeat interval.
const HEARTBEAT_MS_MIN: u32 = 100;
/// Maximum claim timeout.
const CLAIM_MS_MAX: u32 = 3_600_000;

impl Timing {
    /// For LUNs with persistent reservations, where an early takeover cannot lose data.
    pub const QUICK: Timing = Timing { heartbeat_ms: 1000, lease_ms: 4000, claim_ms: 6000 };
    /// For LUNs with low latency.
    pub const FAST: Timing = Timing { heartbeat_ms: 1000, lease_ms: 4000, claim_ms: 12000 };
    /// For LUNs that stall for seconds during path failover.
    pub const CALM: Timing = Timing { heartbeat_ms: 1000, lease_ms: 4000, claim_ms: 16000 };

    /// Rejects values that `format` never writes, with which hosts would send heartbeats
    /// continuously or take hours to detect a failure.
    fn check(self) -> Result<(), DecodeError> {
        require(self.heartbeat_ms >= HEARTBEAT_MS_MIN, "heartbeat_ms", self.heartbeat_ms)?;
        require(self.claim_ms <= CLAIM_MS_MAX, "claim_ms", self.claim_ms)?;
        require(self.lease_ms > self.heartbeat_ms, "lease_ms", self.lease_ms)?;
        require(self.claim_ms > self.lease_ms, "claim_ms", self.claim_ms)
    }
}

/// How the hosts of a volume change locks and slots atomically.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Locking {
    /// By the array's command, or its emulation on one machine.
    #[default]
    CompareAndWrite,
    /// By intent records and the reservation.
    Intents,
}

impl Locking {
    /// The name in options and output.
    pub fn name(self) -> &'static str {
        match self {
            Locking::CompareAndWrite => "compare-and-write",
            Locking::Intents => "intents",
        }
    }
}

/// A decoded superblock.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize)]
pub struct Superblock {
    /// The volume id in all block headers.
    pub volume: VolumeId,
    /// The public identity, which `resignature` changes.
    pub identity: VolumeId,
    /// Label, at most 64 bytes.
    pub label: String,
    /// Features that an implementation may ignore.
    pub compat: u64,
    /// Features required for writing.
    pub ro_compat: u64,
    /// Features required for any access.
    pub incompat: u64,
    /// Unit of compare-and-write in bytes: 512 or 4096.
    pub logical_block: u32,
    /// Blocks per group.
    pub group_blocks: u32,
    /// Number of slots.
    pub slot_count: u32,
    /// Size of the volume in blocks.
    pub volume_blocks: u64,
    /// Number of whole groups.
    pub group_count: u64,
    /// First block of group 0.
    pub groups_start: BlockNo,
    /// Address of the root directory's lock.
    pub root: BlockNo,
    /// Birth of the root directory.
    pub root_birth: u64,
    /// Creation time in seconds since 1970.
    pub created_seconds: u64,
    /// Secret of the directory hash.
    pub hash_key: [u8; 16],
    /// Failure detection timing.
    pub timing: Timing,
    /// Increases when the volume grows; also the version of the superblock.
    pub geometry_epoch: u64,
    /// The SCSI identifier of the LUN whose persistent reservations fence the hosts. `None`: all
    /// hosts run on one machine.
    pub device_identity: Option<String>,
}

impl Superblock {
    /// Decodes the copy at `at`.
    pub fn decode(bytes: &[u8], at: BlockNo) -> Result<Superblock, DecodeError> {
        let raw = decode_raw::<RawSuperblock>(bytes, None, at.0)?;
        let incompat = raw.incompat.get();
        if incompat & !INCOMPAT_KNOWN != 0 {
            // An unknown feature may change the meaning of the other fields.
            return Err(DecodeError::UnknownFeatures { incompat: incompat & !INCOMPAT_KNOWN });
        }
        let extent_blocks = raw.extent_blocks.get();
        require(extent_blocks == EXTENT_BLOCKS, "extent_blocks", extent_blocks)?;
        raw.header.require_no_owner()?;
        require(raw.header.birth == 0, "birth", raw.header.birth)?;
        require(raw.header.version == raw.geometry_epoch, "version", raw.header.version)?;
        let superblock = Superblock {
            volume: VolumeId(raw.header.volume),
            identity: identity(raw, incompat)?,
            label: text("label", &raw.label)?,
            compat: raw.compat.get(),
            ro_compat: raw.ro_compat.get(),
            incompat,
            logical_block: raw.logical_block.get(),
            group_blocks: raw.group_blocks.get(),
            slot_count: raw.slot_count.get(),
            volume_blocks: raw.volume_blocks.get(),
            group_count: raw.group_count.get(),
            groups_start: BlockNo(raw.groups_start.get()),
            root: BlockNo(raw.root.get()),
            root_birth: raw.root_birth.get(),
            created_seconds: raw.created_seconds.get(),
            hash_key: raw.hash_key,
            timing: Timing {
                heartbeat_ms: raw.heartbeat_ms.get(),
                lease_ms: raw.lease_ms.get(),
                claim_ms: raw.claim_ms.get(),
            },
            geometry_epoch: raw.geometry_epoch.get(),
            device_identity: Some(text("device_identity", &raw.device_identity)?)
                .filter(|name| !name.is_empty()),
        };
        superblock.check()?;
        Ok(superblock)
    }

    /// Encodes the block for address `at`.
    ///
    /// # Panics
    /// If `decode` would reject the result.
    pub fn encode(&self, at: BlockNo) -> Box<Block> {
        assert_valid("superblock", self.check());
        let fields = HeaderFields {
            volume: self.volume,
            address: at.0,
            version: Version { birth: 0, count: self.geometry_epoch },
            owner: BlockNo(0),
        };
        encode_with(fields, |raw: &mut RawSuperblock| {
            raw.compat = self.compat.into();
            raw.ro_compat = self.ro_compat.into();
            raw.incompat = self.incompat.into();
            if self.identity != self.volume {
                raw.identity = self.identity.0;
            }
            put_text(&mut raw.label, &self.label);
            raw.logical_block = self.logical_block.into();
            raw.extent_blocks = EXTENT_BLOCKS.into();
            raw.group_blocks = self.group_blocks.into();
            raw.slot_count = self.slot_count.into();
            raw.volume_blocks = self.volume_blocks.into();
            raw.group_count = self.group_count.into();
            raw.groups_start = self.groups_start.0.into();
            raw.root = self.root.0.into();
            raw.root_birth = self.root_birth.into();
            raw.created_seconds = self.created_seconds.into();
            raw.hash_key = self.hash_key;
            raw.heartbeat_ms = self.timing.heartbeat_ms.into();
            raw.lease_ms = self.timing.lease_ms.into();
            raw.claim_ms = self.timing.claim_ms.into();
            raw.geometry_epoch = self.geometry_epoch.into();
            put_text(&mut raw.device_identity, self.device_identity.as_deref().unwrap_or(""));
        })
    }

    /// Returns the superblock with a new identity. All block headers keep `volume`.
    pub fn with_identity(&self, identity: VolumeId) -> Superblock {
        let others = self.incompat & !INCOMPAT_IDENTITY;
        let incompat = if identity == self.volume { others } else { others | INCOMPAT_IDENTITY };
        Superblock { identity, incompat, ..self.clone() }
    }

    /// Returns the superblock of a volume that is fenced by reservations on this LUN, or by none.
    pub fn with_device_identity(&self, device_identity: Option<String>) -> Superblock {
        let incompat = match device_identity {
            Some(_) => self.incompat | INCOMPAT_RESERVATION,
            None => self.incompat & !(INCOMPAT_RESERVATION | INCOMPAT_INTENTS),
        };
        Superblock { device_identity, incompat, ..self.clone() }
    }

    /// How its hosts change locks and slots.
    pub fn locking(&self) -> Locking {
        match self.incompat & INCOMPAT_INTENTS {
            0 => Locking::CompareAndWrite,
            _ => Locking::Intents,
        }
    }

    /// Returns the superblock with this method. A volume for one machine has no intent records.
    pub fn with_locking(&self, locking: Locking) -> Superblock {
        let has_intents = locking == Locking::Intents && self.device_identity.is_some();
        let feature = if has_intents { INCOMPAT_INTENTS } else { 0 };
        Superblock { incompat: self.incompat & !INCOMPAT_INTENTS | feature, ..self.clone() }
    }

    /// Whether map entries may have several runs and a mask of zeroed blocks.
    pub fn has_subextents(&self) -> bool {
        self.incompat & INCOMPAT_SUBEXTENTS != 0
    }

    /// How far the volume has been upgraded.
    pub fn upgrade(&self) -> Upgrade {
        Upgrade::of(self.incompat).expect("a superblock is checked when it is decoded")
    }

    /// Returns the superblock in this state of the upgrade.
    pub fn with_upgrade(&self, upgrade: Upgrade) -> Superblock {
        Superblock { incompat: self.incompat & !INCOMPAT_UPGRADE | upgrade.bits(), ..self.clone() }
    }

    /// Whether the other copy is equal, or as an upgrade leaves it between its two writes.
    pub fn agrees_with(&self, other: &Superblock) -> bool {
        let (small, large) = match self.volume_blocks < other.volume_blocks {
            true => (self, other),
            false => (other, self),
        };
        let small = small.with_upgrade(large.upgrade());
        let is_grown = || {
            small.volume_blocks < large.volume_blocks
                && small.grown(large.volume_blocks).is_ok_and(|grown| grown == *large)
        };
        self.upgrade().is_near(other.upgrade()) && (small == *large || is_grown())
    }

    /// The same volume with more blocks. The epoch is that number, so a host that names an epoch
    /// names the addresses that it accepts.
    pub fn grown(&self, volume_blocks: u64) -> Result<Superblock, PlanError> {
        let Geometry { group_count, .. } =
            Geometry::of(volume_blocks, self.logical_block, self.group_blocks, self.slot_count)?;
        Ok(Superblock { volume_blocks, group_count, geometry_epoch: volume_blocks, ..self.clone() })
    }

    /// The names of the features that every host must know.
    pub fn features(&self) -> impl Iterator<Item = &'static str> {
        let set = FEATURE_NAMES.into_iter().filter(|(bit, _)| self.incompat & bit != 0);
        set.map(|(_, name)| name)
    }

    /// How long the array may take to execute a write that it has accepted. A fence waits so long
    /// unless the array proves that the writes have ended.
    pub fn late_writes(&self) -> Duration {
        match (self.compat >> LATE_WRITES_SHIFT) as u16 {
            0 => LATE_WRITES_DEFAULT,
            seconds => Duration::from_secs(seconds.into()),
        }
    }

    /// Returns the superblock with this bound on late writes; zero is the default.
    pub fn with_late_writes(&self, seconds: u16) -> Superblock {
        let others = self.compat & !(u64::from(u16::MAX) << LATE_WRITES_SHIFT);
        Superblock { compat: others | u64::from(seconds) << LATE_WRITES_SHIFT, ..self.clone() }
    }

    /// The layout of the volume.
    pub fn geometry(&self) -> Geometry {
        Geometry {
            logical_block: self.logical_block,
            group_blocks: self.group_blocks,
            slot_count: self.slot_count,
            volume_blocks: self.volume_blocks,
            group_count: self.group_count,
            groups_start: self.groups_start,
        }
    }

    fn check(&self) -> Result<(), DecodeError> {
        check_text("label", &self.label)?;
        let unknown = self.incompat & !INCOMPAT_KNOWN;
        require(unknown == 0, "incompat", unknown)?;
        require(Upgrade::of(self.incompat).is_some(), "incompat", self.incompat)?;
        let has_feature = self.incompat & INCOMPAT_IDENTITY != 0;
        require((self.identity != self.volume) == has_feature, "incompat", self.incompat)?;
        let device = self.device_identity.as_deref().unwrap_or("");
        check_text_of("device_identity", device, DEVICE_IDENTITY_MAX)?;
        let has_feature = self.incompat & INCOMPAT_RESERVATION != 0;
        require(device.is_empty() != has_feature, "incompat", self.incompat)?;
        require(has_feature || self.locking() != Locking::Intents, "incompat", self.incompat)?;
        let expected = Geometry::of(
            self.volume_blocks,
            self.logical_block,
            self.group_blocks,
            self.slot_count,
        );
        let expected = expected.map_err(|error| match error {
            PlanError::BadLogicalBlock { found } => DecodeError::field("logical_block", found),
            PlanError::BadGroupBlocks { found } => DecodeError::field("group_blocks", found),
            PlanError::BadSlotCount { found } => DecodeError::field("slot_count", found),
            PlanError::TooSmall { .. } | PlanError::TooLarge { .. } => {
                DecodeError::field("volume_blocks", self.volume_blocks)
            }
        })?;
        let fits = self.group_count == expected.group_count;
        require(fits, "group_count", self.group_count)?;
        let follows = self.groups_start == expected.groups_start;
        require(follows, "groups_start", self.groups_start.0)?;
        require(expected.group_of(self.root).is_some(), "root", self.root.0)?;
        require(self.geometry_epoch > 0, "geometry_epoch", self.geometry_epoch)?;
        self.timing.check()
    }
}

/// Decodes the identity. Zero stands for the volume id in the header.
fn identity(raw: &RawSuperblock, incompat: u64) -> Result<VolumeId, DecodeError> {
    let found = VolumeId(raw.identity);
    let is_set = found != VolumeId([0; 16]);
    require(is_set == (incompat & INCOMPAT_IDENTITY != 0), "incompat", incompat)?;
    Ok(if is_set { found } else { VolumeId(raw.header.volume) })
}

pub(crate) fn text(field: &'static str, bytes: &[u8]) -> Result<String, DecodeError> {
    let len = bytes.iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 1);
    let (text, _) = bytes.split_at(len);
    let text = std::str::from_utf8(text).map_err(|_| DecodeError::BadText { field })?;
    check_text_of(field, text, bytes.len())?;
    Ok(text.to_owned())
}

/// Rejects a name that would not round-trip.
pub(crate) fn check_text(field: &'static str, text: &str) -> Result<(), DecodeError> {
    check_text_of(field, text, 64)
}

fn check_text_of(field: &'static str, text: &str, size: usize) -> Result<(), DecodeError> {
    let good = text.len() <= size && !text.contains('\0');
    if good { Ok(()) } else { Err(DecodeError::BadText { field }) }
}

/// Encodes a string that passed [`check_text`].
pub(crate) fn put_text(bytes: &mut [u8], text: &str) {
    for (byte, source) in bytes.iter_mut().zip(text.bytes()) {
        *byte = source;
    }
}

#[cfg(test)]
#[path = "superblock_tests.rs"]
mod tests;
