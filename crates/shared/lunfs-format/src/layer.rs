//! Metadata of virtual disks: layer references, reference counts and snapshots.
//!
//! Layout: docs/reference/format.md#inode and docs/reference/format.md#snapshot.

use zerocopy::FromBytes;
use zerocopy::little_endian::{I64, U32, U64};

use crate::error::{DecodeError, assert_valid, require};
use crate::flush_log::FlushLog;
use crate::schema::raw;
use crate::units::{BlockNo, SIZE_MAX, Timestamp};

const NANOS_PER_SECOND: u32 = 1_000_000_000;

/// A reference to a layer or to its disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, serde::Serialize)]
pub struct LayerRef {
    /// Address of its lock.
    pub addr: BlockNo,
    /// Its birth.
    pub birth: u64,
}

impl LayerRef {
    pub(crate) fn of(addr: U64, birth: U64) -> Option<LayerRef> {
        let addr = BlockNo(addr.get());
        (addr.0 != 0).then_some(LayerRef { addr, birth: birth.get() })
    }

    pub(crate) fn raw(this: Option<LayerRef>) -> (U64, U64) {
        this.map_or_else(Default::default, |layer| (layer.addr.0.into(), layer.birth.into()))
    }

    /// Encodes one element of a backing chain hint.
    pub fn encode(self) -> [u8; 16] {
        let raw: [U64; 2] = LayerRef::raw(Some(self)).into();
        zerocopy::transmute!(raw)
    }

    /// Decodes a backing chain hint, skipping invalid elements.
    pub fn decode_all(bytes: &[u8]) -> Vec<LayerRef> {
        let one = |bytes| <[U64; 2]>::read_from_bytes(bytes).ok();
        let pairs = bytes.chunks_exact(16).filter_map(one);
        pairs.filter_map(|[addr, birth]| LayerRef::of(addr, birth)).collect()
    }
}

/// The layer-specific fields of an inode.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, serde::Serialize)]
pub struct Layer {
    /// The map is immutable, except for merges.
    pub frozen: bool,
    /// The backing layer.
    pub below: Option<LayerRef>,
    /// The backing layer is visible up to this byte offset.
    pub visible: u64,
    /// Number of layers directly backed by this one.
    pub children: u32,
    /// Number of references from snapshots, or from the disk whose top layer this is.
    pub names: u32,
    /// XOR of the children's addresses; with one child, its address.
    pub children_addresses: u64,
    /// XOR of the children's births.
    pub children_births: u64,
    /// Upper bound of the length of the backing chain.
    pub depth: u32,
    /// The disk that the layer was created for. The layer is its top until frozen.
    pub disk: Option<LayerRef>,
    /// Set while the layer is incomplete: an extent from this one on that has no entry is absent.
    pub filled: Option<u64>,
    /// Only a layer that is not frozen may have one. `blocks` of its inode does not count it.
    pub flush_log: Option<FlushLog>,
}

impl Layer {
    /// Adds `child` to the XOR sums or removes it. The caller adjusts `children`.
    pub fn toggle_child(&mut self, child: LayerRef) {
        self.children_addresses ^= child.addr.0;
        self.children_births ^= child.birth;
    }

    /// The child, if there is exactly one.
    pub fn only_child(&self) -> Option<LayerRef> {
        let addr = BlockNo(self.children_addresses);
        (self.children == 1).then_some(LayerRef { addr, birth: self.children_births })
    }
}

raw! {
    RawSnapshot, SNAPSHOT_LAYOUT, "Snapshot" {
        layer: U64,
        layer_birth: U64,
        size: U64,
        created_seconds: I64,
        created_nanos: U32,
        origin: U64,
        origin_birth: U64,
    }
}

/// An entry of a disk's snapshot table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Snapshot {
    /// The snapshot's top layer.
    pub layer: LayerRef,
    /// Size of the disk in bytes when the snapshot was taken.
    pub size: u64,
    /// Creation time.
    pub created: Timestamp,
    /// Identifies the snapshot permanently: unlike `layer`, it survives merges. No reference.
    pub origin: LayerRef,
}

impl Snapshot {
    /// Encodes the value.
    ///
    /// # Panics
    /// If `decode` would reject the result.
    pub fn encode(&self) -> [u8; 52] {
        assert_valid("snapshot", self.check());
        let raw = RawSnapshot {
            layer: self.layer.addr.0.into(),
            layer_birth: self.layer.birth.into(),
            size: self.size.into(),
            created_seconds: self.created.seconds.into(),
            created_nanos: self.created.nanos.into(),
            origin: self.origin.addr.0.into(),
            origin_birth: self.origin.birth.into(),
        };
        zerocopy::transmute!(raw)
    }

    /// Decodes the value.
    pub fn decode(bytes: &[u8]) -> Result<Snapshot, DecodeError> {
        let raw = RawSnapshot::read_from_bytes(bytes).map_err(|_| DecodeError::BadLength)?;
        let layer = LayerRef { addr: BlockNo(raw.layer.get()), birth: raw.layer_birth.get() };
        let created =
            Timestamp { seconds: raw.created_seconds.get(), nanos: raw.created_nanos.get() };
        let origin = LayerRef { addr: BlockNo(raw.origin.get()), birth: raw.origin_birth.get() };
        let snapshot = Snapshot { layer, size: raw.size.get(), created, origin };
        snapshot.check()?;
        Ok(snapshot)
    }

    fn check(&self) -> Result<(), DecodeError> {
        require(self.layer.addr.0 != 0, "layer", self.layer.addr.0)?;
        require(self.origin.addr.0 != 0, "origin", self.origin.addr.0)?;
        require(self.size <= SIZE_MAX, "size", self.size)?;
        require(self.created.nanos < NANOS_PER_SECOND, "created_nanos", self.created.nanos)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::biased_byte;

    #[test]
    fn a_snapshot_round_trips() {
        let value = crate::samples::snapshot();
        assert_eq!(Snapshot::decode(&value.encode()), Ok(value));
        assert_eq!(Snapshot::decode(&[1; 51]), Err(DecodeError::BadLength));
        let mut random = fastrand::Rng::with_seed(1);
        for _ in 0..10_000 {
            let bytes: [u8; 52] = std::array::from_fn(|_| biased_byte(&mut random));
            if let Ok(value) = Snapshot::decode(&bytes) {
                assert_eq!(value.encode(), bytes);
            }
        }
    }

    #[test]
    fn a_chain_hint_round_trips_and_skips_invalid_elements() {
        let list = [3, 4].map(|n| LayerRef { addr: BlockNo(n), birth: 10 * n });
        let mut bytes = list.map(LayerRef::encode).concat();
        assert_eq!(bytes[..9], [3, 0, 0, 0, 0, 0, 0, 0, 30]);
        bytes.extend([0; 16]);
        bytes.extend([1; 15]);
        assert_eq!(LayerRef::decode_all(&bytes), list);
    }

    #[test]
    fn the_xor_sums_identify_an_only_child() {
        let [a, b] = [7, 9].map(|n| LayerRef { addr: BlockNo(n * 100), birth: n });
        let mut layer = Layer { children: 2, ..Layer::default() };
        layer.toggle_child(a);
        layer.toggle_child(b);
        assert_eq!(layer.only_child(), None);
        layer.toggle_child(a);
        layer.children = 1;
        assert_eq!(layer.only_child(), Some(b));
    }
}
