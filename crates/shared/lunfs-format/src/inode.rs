//! An inode: one file, directory, symlink or device node.
//!
//! Layout: docs/reference/format.md#inode.

use zerocopy::FromBytes;
use zerocopy::little_endian::{I64, U16, U32, U64};

use crate::EXTENT_BLOCKS;
use crate::content::{Content, FORM_BYTES, Tree};
use crate::error::{DecodeError, assert_valid, require};
use crate::flush_log::FlushLog;
use crate::header::{
    HeaderFields, RawHeader, Structure, decode_raw, encode_with, kind, require_zero,
};
use crate::layer::{Layer, LayerRef};
use crate::schema::{Layout, numbered, raw};
use crate::units::{
    BLOCK, Block, BlockNo, Holder, Incarnation, SIZE_MAX, SlotNo, Timestamp, Version, VolumeId,
};

/// Size of an inode's inline area, shared by content and extended attributes.
pub const INLINE_AREA: usize = 3840;

const NANOS_PER_SECOND: u32 = 1_000_000_000;
const MODE_MAX: u32 = 0o7777;
/// The layer's map is immutable.
const FLAG_FROZEN: u16 = 1;
/// The layer lacks data that a source has. `rdev` is its mark.
const FLAG_INCOMPLETE: u16 = 2;

raw! {
    #[derive(Clone, Copy)]
    RawTimestamp, TIMESTAMP_LAYOUT, "Timestamp" {
        seconds: I64,
        nanos: U32,
    }
}

raw! {
    RawInode, LAYOUT, "Inode" {
        header: RawHeader,
        r#type: U16,
        flags: U16,
        mode: U32,
        uid: U32,
        gid: U32,
        nlink: U32,
        reserved1: U32 = zero,
        rdev: U64,
        size: U64,
        blocks: U64,
        atime: RawTimestamp,
        mtime: RawTimestamp,
        ctime: RawTimestamp,
        btime: RawTimestamp,
        parent: U64,
        parent_birth: U64,
        top: U64,
        top_birth: U64,
        user_slot: U32,
        reserved2: U32 = zero,
        user_incarnation: U64,
        content_form: U16,
        content_len: U16,
        xattr_form: U16,
        xattr_len: U16,
        visible: U64,
        children: U32,
        names: U32,
        children_addresses: U64,
        children_births: U64,
        depth: U32,
        reserved3: U32 = zero,
        area: [u8; INLINE_AREA],
    }
}

const _: () = assert!(size_of::<RawInode>() == BLOCK);
const _: () = assert!(TIMESTAMP_LAYOUT.size == 12);

impl Structure for RawInode {
    const KIND: u16 = kind::INODE;
    const FIELDS: Layout = LAYOUT;
}

numbered! {
    /// The type of an inode.
    pub enum FileKind, "type" {
        /// A file.
        File = 1,
        /// A directory.
        Directory = 2,
        /// A symlink.
        Symlink = 3,
        /// A fifo.
        Fifo = 4,
        /// A socket.
        Socket = 5,
        /// A character device.
        CharDevice = 6,
        /// A block device.
        BlockDevice = 7,
        /// A deleted inode.
        Deleted = 8,
        /// A layer of a virtual disk.
        Layer = 9,
    }
}

/// A file, directory, symlink or device node.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize)]
pub struct Inode {
    /// Version of the inode.
    pub version: Version,
    /// Address of the lock that protects it.
    pub owner: BlockNo,
    /// The type of the inode.
    pub kind: FileKind,
    /// Permission bits, set-id bits, sticky; no type bits.
    pub mode: u32,
    /// Owner.
    pub uid: u32,
    /// Group.
    pub gid: u32,
    /// Links; for directories 2 + subdirectories.
    pub nlink: u32,
    /// Device number of device nodes.
    pub rdev: u64,
    /// Size in bytes; for directories the number of entries.
    pub size: u64,
    /// Allocated blocks, excluding the inode and its lock.
    pub blocks: u64,
    /// Last access.
    pub atime: Timestamp,
    /// Last change of the content.
    pub mtime: Timestamp,
    /// Last change.
    pub ctime: Timestamp,
    /// Creation time.
    pub btime: Timestamp,
    /// Directories: address of the parent.
    pub parent: BlockNo,
    /// Directories: birth of the parent.
    pub parent_birth: u64,
    /// Disks: the top layer, which holds the data. `content` is then the snapshot table.
    pub top: Option<LayerRef>,
    /// Disks: the host that has the disk in use.
    pub user: Option<Holder>,
    /// Layers: position in the backing chain. `below` is stored in the `parent` field.
    pub layer: Layer,
    /// Inline data or the root of the content tree.
    pub content: Content,
    /// Extended attributes.
    pub xattrs: Tree,
}

impl Inode {
    /// Bytes of the inline area in use.
    pub fn area_used(&self) -> usize {
        self.content.len() + self.xattrs.len()
    }

    /// Lowers the size, and with it the mark of an incomplete layer.
    pub fn shrink_to(&mut self, size: u64) {
        self.size = self.size.min(size);
        let extents = self.size / (u64::from(EXTENT_BLOCKS) * BLOCK as u64);
        self.layer.filled = self.layer.filled.map(|filled| filled.min(extents));
    }

    /// Whether content and extended attributes fit.
    pub fn fits(&self) -> bool {
        self.area_used() <= INLINE_AREA
    }

    /// Decodes the inode at `at`.
    pub fn decode(bytes: &[u8], volume: VolumeId, at: BlockNo) -> Result<Inode, DecodeError> {
        let raw = decode_raw::<RawInode>(bytes, Some(volume), at.0)?;
        let Some((content, rest)) = raw.area.split_at_checked(usize::from(raw.content_len.get()))
        else {
            return Err(DecodeError::field("content_len", raw.content_len));
        };
        let Some((xattrs, unused)) = rest.split_at_checked(usize::from(raw.xattr_len.get())) else {
            return Err(DecodeError::field("xattr_len", raw.xattr_len));
        };
        require_zero(unused, BLOCK - unused.len())?;
        let kind = FileKind::from_number(raw.r#type)?;
        let is_layer = kind == FileKind::Layer;
        let parent = LayerRef::of(raw.parent, raw.parent_birth);
        let top = LayerRef::of(raw.top, raw.top_birth);
        let filled = (raw.flags.get() & FLAG_INCOMPLETE != 0).then_some(raw.rdev.get());
        let flush_log = raw.flush_log().filter(|_| is_layer);
        let inode = Inode {
            version: raw.header.version(),
            owner: raw.header.owner(),
            kind,
            mode: raw.mode.get(),
            uid: raw.uid.get(),
            gid: raw.gid.get(),
            nlink: raw.nlink.get(),
            rdev: if filled.is_some() || flush_log.is_some() { 0 } else { raw.rdev.get() },
            size: raw.size.get(),
            blocks: raw.blocks.get(),
            atime: raw.atime.into(),
            mtime: raw.mtime.into(),
            ctime: raw.ctime.into(),
            btime: raw.btime.into(),
            parent: BlockNo(if is_layer { 0 } else { raw.parent.get() }),
            parent_birth: if is_layer { 0 } else { raw.parent_birth.get() },
            top: top.filter(|_| !is_layer),
            user: raw.user().filter(|_| !is_layer),
            layer: Layer {
                frozen: raw.flags.get() & FLAG_FROZEN != 0,
                below: parent.filter(|_| is_layer),
                visible: raw.visible.get(),
                children: raw.children.get(),
                names: raw.names.get(),
                children_addresses: raw.children_addresses.get(),
                children_births: raw.children_births.get(),
                depth: raw.depth.get(),
                disk: top.filter(|_| is_layer),
                filled,
                flush_log,
            },
            content: Content::decode(raw.content_form.get(), content)?,
            xattrs: Tree::decode("xattr_form", "xattr_len", raw.xattr_form.get(), xattrs)?,
        };
        require(raw.flags.get() & !(FLAG_FROZEN | FLAG_INCOMPLETE) == 0, "flags", raw.flags)?;
        require(top.is_some() || raw.top_birth.get() == 0, "top_birth", raw.top_birth)?;
        require(raw.user().is_some() || raw.user_slot.get() == 0, "user_slot", raw.user_slot)?;
        let is_base_layer = is_layer && parent.is_none();
        require(!is_base_layer || raw.parent_birth.get() == 0, "parent_birth", raw.parent_birth)?;
        inode.check()?;
        Ok(inode)
    }

    /// Encodes the block for address `at`.
    ///
    /// # Panics
    /// If `decode` would reject the result, e.g. because the inline area overflows.
    pub fn encode(&self, volume: VolumeId, at: BlockNo) -> Box<Block> {
        assert!(self.fits(), "content and extended attributes fit into an inode");
        assert_valid("inode", self.check());
        let fields =
            HeaderFields { volume, address: at.0, version: self.version, owner: self.owner };
        let mut area = Vec::with_capacity(INLINE_AREA);
        self.content.encode(&mut area);
        self.xattrs.encode(&mut area);
        encode_with(fields, |raw: &mut RawInode| {
            raw.r#type = u16::from(self.kind.number()).into();
            let frozen = if self.layer.frozen { FLAG_FROZEN } else { 0 };
            raw.flags = (frozen | self.layer.filled.map_or(0, |_| FLAG_INCOMPLETE)).into();
            raw.mode = self.mode.into();
            raw.uid = self.uid.into();
            raw.gid = self.gid.into();
            raw.nlink = self.nlink.into();
            raw.rdev = self.layer.filled.unwrap_or(self.rdev).into();
            raw.size = self.size.into();
            raw.blocks = self.blocks.into();
            raw.atime = self.atime.into();
            raw.mtime = self.mtime.into();
            raw.ctime = self.ctime.into();
            raw.btime = self.btime.into();
            (raw.parent, raw.parent_birth) = match self.kind {
                FileKind::Layer => LayerRef::raw(self.layer.below),
                _ => (self.parent.0.into(), self.parent_birth.into()),
            };
            (raw.top, raw.top_birth) = LayerRef::raw(match self.kind {
                FileKind::Layer => self.layer.disk,
                _ => self.top,
            });
            if let Some(user) = self.user {
                raw.user_slot = user.slot.0.into();
                raw.user_incarnation = user.incarnation.0.into();
            }
            if let Some(log) = self.layer.flush_log {
                raw.rdev = log.start.into();
                raw.user_slot = log.blocks.into();
                raw.user_incarnation = log.at.0.into();
            }
            raw.visible = self.layer.visible.into();
            raw.children = self.layer.children.into();
            raw.names = self.layer.names.into();
            raw.children_addresses = self.layer.children_addresses.into();
            raw.children_births = self.layer.children_births.into();
            raw.depth = self.layer.depth.into();
            raw.content_form = self.content.form().into();
            raw.content_len = (self.content.len() as u16).into();
            raw.xattr_form = self.xattrs.form().into();
            raw.xattr_len = (self.xattrs.len() as u16).into();
            for (field, byte) in raw.area.iter_mut().zip(area) {
                *field = byte;
            }
        })
    }

    fn check(&self) -> Result<(), DecodeError> {
        require(self.mode <= MODE_MAX, "mode", self.mode)?;
        require(self.size <= SIZE_MAX, "size", self.size)?;
        for (field, time) in [
            ("atime", self.atime),
            ("mtime", self.mtime),
            ("ctime", self.ctime),
            ("btime", self.btime),
        ] {
            require(time.nanos < NANOS_PER_SECOND, field, time.nanos)?;
        }
        let may_have_bytes = matches!(self.kind, FileKind::File | FileKind::Symlink);
        self.check_layers()?;
        let has_bytes = matches!(self.content, Content::Bytes(_));
        let may_have_bytes = may_have_bytes && self.top.is_none();
        require(!has_bytes || may_have_bytes, "content_form", FORM_BYTES)?;
        if let Content::Tree(tree) = &self.content {
            tree.check()?;
        }
        self.xattrs.check()
    }

    fn check_layers(&self) -> Result<(), DecodeError> {
        let top = self.top.map_or(0, |top| top.addr.0);
        require(top == 0 || self.kind == FileKind::File, "top", top)?;
        let user = self.user.map_or(0, |user| user.incarnation.0);
        require(user == 0 || top != 0, "user_incarnation", user)?;
        let layer = &self.layer;
        if self.kind != FileKind::Layer {
            require(!layer.frozen, "flags", FLAG_FROZEN)?;
            require(layer.visible == 0, "visible", layer.visible)?;
            require(layer.children == 0, "children", layer.children)?;
            require(layer.names == 0, "names", layer.names)?;
            require(layer.depth == 0, "depth", layer.depth)?;
        }
        if let Some(filled) = layer.filled {
            let is_base = layer.frozen && layer.below.is_none() && layer.disk.is_some();
            require(is_base, "flags", FLAG_INCOMPLETE)?;
            require(
                filled <= self.size / (u64::from(EXTENT_BLOCKS) * BLOCK as u64),
                "rdev",
                filled,
            )?;
        }
        if let Some(log) = layer.flush_log {
            let is_top = self.kind == FileKind::Layer && !layer.frozen;
            require(is_top, "user_incarnation", log.at.0)?;
            log.check()?;
        }
        require(layer.visible <= SIZE_MAX, "visible", layer.visible)?;
        let births = layer.children_births;
        require(layer.children > 0 || births == 0, "children_births", births)?;
        let addresses = layer.children_addresses;
        require(layer.children > 0 || addresses == 0, "children_addresses", addresses)
    }
}

impl RawInode {
    fn user(&self) -> Option<Holder> {
        let incarnation = Incarnation(self.user_incarnation.get());
        let slot = SlotNo(self.user_slot.get());
        (incarnation.0 != 0).then_some(Holder { slot, incarnation })
    }

    /// A layer has no user, and keeps its flush log in those fields.
    fn flush_log(&self) -> Option<FlushLog> {
        let at = BlockNo(self.user_incarnation.get());
        (at.0 != 0).then_some(FlushLog { at, blocks: self.user_slot.get(), start: self.rdev.get() })
    }
}

impl From<RawTimestamp> for Timestamp {
    fn from(raw: RawTimestamp) -> Timestamp {
        Timestamp { seconds: raw.seconds.get(), nanos: raw.nanos.get() }
    }
}

impl From<Timestamp> for RawTimestamp {
    fn from(time: Timestamp) -> RawTimestamp {
        RawTimestamp { seconds: time.seconds.into(), nanos: time.nanos.into() }
    }
}

raw! {
    RawEntryValue, ENTRY_VALUE_LAYOUT, "Entry value" {
        address: U64,
        birth: U64,
        r#type: u8,
    }
}

/// The value of a directory entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EntryValue {
    /// Address of the target inode's lock.
    pub addr: BlockNo,
    /// Birth of the target inode.
    pub birth: u64,
    /// Type of the target inode.
    pub kind: FileKind,
}

impl EntryValue {
    /// Encodes the value.
    ///
    /// # Panics
    /// If `decode` would reject the result.
    pub fn encode(&self) -> [u8; 17] {
        assert_valid("directory entry", self.check());
        let raw = RawEntryValue {
            address: self.addr.0.into(),
            birth: self.birth.into(),
            r#type: self.kind.number(),
        };
        zerocopy::transmute!(raw)
    }

    /// Decodes the value.
    pub fn decode(bytes: &[u8]) -> Result<EntryValue, DecodeError> {
        let raw = RawEntryValue::read_from_bytes(bytes).map_err(|_| DecodeError::BadLength)?;
        let value = EntryValue {
            addr: BlockNo(raw.address.get()),
            birth: raw.birth.get(),
            kind: FileKind::from_number(raw.r#type)?,
        };
        value.check()?;
        Ok(value)
    }

    fn check(&self) -> Result<(), DecodeError> {
        require(self.addr.0 != 0, "address", self.addr.0)?;
        let is_linkable = !matches!(self.kind, FileKind::Deleted | FileKind::Layer);
        require(is_linkable, "type", self.kind.number())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::samples::{self, VOLUME};
    use crate::testing::{biased_byte, codec_tests, with, with_bytes};

    const AT_BLOCK: BlockNo = BlockNo(2051);

    fn mapped() -> Inode {
        Inode {
            kind: FileKind::File,
            content: Content::Tree(Tree::Root(BlockNo(7000))),
            xattrs: Tree::Empty,
            ..samples::directory()
        }
    }

    fn device() -> Inode {
        Inode {
            kind: FileKind::CharDevice,
            rdev: 0x0103,
            content: Content::Empty,
            ..samples::symlink()
        }
    }

    fn incomplete() -> Inode {
        let Inode { layer, .. } = samples::layer();
        let disk = Some(LayerRef { addr: BlockNo(7000), birth: 1 });
        let layer = Layer { frozen: true, below: None, disk, filled: Some(3), ..layer };
        Inode { size: 1 << 20, layer, ..samples::layer() }
    }

    codec_tests! {
        LAYOUT, samples::directory(), samples::symlink(), mapped(), device(), samples::disk(),
            samples::layer(), incomplete(), samples::top_with_flush_log();
        encode: |inode: &Inode, volume, at| inode.encode(volume, BlockNo(at)),
        decode: |bytes: &[u8], volume, at| Inode::decode(bytes, volume, BlockNo(at)),
    }

    fn decode(bytes: &[u8]) -> DecodeError {
        Inode::decode(bytes, VOLUME, AT_BLOCK).unwrap_err()
    }

    #[test]
    fn fields_out_of_range_are_refused() {
        let bytes = samples::directory().encode(VOLUME, AT_BLOCK);
        for (field, value) in [
            ("type", 0),
            ("type", 10),
            ("flags", 1),
            ("flags", 2),
            ("flags", 4),
            ("top", 77),
            ("top_birth", 1),
            ("user_slot", 3),
            ("user_incarnation", 3),
            ("visible", 4096),
            ("children", 1),
            ("names", 1),
            ("children_addresses", 1),
            ("children_births", 1),
            ("depth", 1),
            ("mode", 0o100_755),
            ("size", (1 << 56) + 1),
            ("size", u64::MAX),
            ("content_form", 1),
            ("content_form", 4),
            ("content_len", 3841),
            ("xattr_len", 3840),
            ("xattr_form", 1),
            ("xattr_form", 4),
        ] {
            let bytes = with(bytes.as_slice(), &LAYOUT, field, value);
            assert_eq!(decode(&bytes), DecodeError::BadField { field, value });
        }
        for (field, offset) in [("atime", 112), ("mtime", 124), ("ctime", 136), ("btime", 148)] {
            let nanos = 1_000_000_000u32;
            let bytes = with_bytes(bytes.as_slice(), offset + 8, &nanos.to_le_bytes());
            assert_eq!(decode(&bytes), DecodeError::field(field, nanos));
        }
    }

    #[test]
    fn lengths_that_do_not_belong_to_the_form_are_refused() {
        let bytes = mapped().encode(VOLUME, AT_BLOCK);
        let nothing = with(bytes.as_slice(), &LAYOUT, "content_form", 0);
        assert_eq!(decode(&nothing), DecodeError::field("content_len", 8u64));
        let zero_root = with(bytes.as_slice(), &LAYOUT, "area", 0);
        assert_eq!(decode(&zero_root), DecodeError::field("root", 0u64));
        let trailing = with_bytes(bytes.as_slice(), 256 + 8, &[1]);
        assert_eq!(decode(&trailing), DecodeError::Reserved { offset: 256 + 8 });
        let last = with_bytes(bytes.as_slice(), 4095, &[1]);
        assert_eq!(decode(&last), DecodeError::Reserved { offset: 4095 });
        let xattrs = with(bytes.as_slice(), &LAYOUT, "xattr_len", 1);
        assert_eq!(decode(&xattrs), DecodeError::field("xattr_len", 1u64));
        let node = with(bytes.as_slice(), &LAYOUT, "content_form", 2);
        assert_eq!(decode(&node), DecodeError::field("count", 0u64));
    }

    #[test]
    fn the_inline_area_can_be_filled_exactly() {
        let file = |len| Inode {
            kind: FileKind::File,
            content: Content::Bytes(vec![7; len]),
            xattrs: Tree::Root(BlockNo(7000)),
            ..samples::directory()
        };
        let full = file(INLINE_AREA - 8);
        assert!(full.fits() && full.area_used() == INLINE_AREA);
        let decoded = Inode::decode(full.encode(VOLUME, AT_BLOCK).as_slice(), VOLUME, AT_BLOCK);
        assert_eq!(decoded, Ok(full));
        assert!(!file(INLINE_AREA - 7).fits());
    }

    #[test]
    #[should_panic(expected = "fit into an inode")]
    fn content_that_does_not_fit_is_not_written() {
        let content = Content::Bytes(vec![0; INLINE_AREA + 1]);
        Inode { content, ..samples::symlink() }.encode(VOLUME, AT_BLOCK);
    }

    #[test]
    fn an_empty_tree_decodes_as_empty_content() {
        let inode = Inode { content: Content::Tree(Tree::Empty), ..mapped() };
        let bytes = inode.encode(VOLUME, AT_BLOCK);
        let decoded = Inode::decode(bytes.as_slice(), VOLUME, AT_BLOCK).unwrap();
        assert_eq!(decoded.content, Content::Empty);
    }

    #[test]
    fn a_directory_entry_round_trips() {
        let value = samples::entry_value();
        assert_eq!(EntryValue::decode(&value.encode()), Ok(value));
        assert_eq!(EntryValue::decode(&[1; 16]), Err(DecodeError::BadLength));
        assert_eq!(EntryValue::decode(&[1; 18]), Err(DecodeError::BadLength));
        let mut random = fastrand::Rng::with_seed(1);
        for _ in 0..10_000 {
            let bytes: [u8; 17] = std::array::from_fn(|_| biased_byte(&mut random));
            if let Ok(value) = EntryValue::decode(&bytes) {
                assert_eq!(value.encode(), bytes);
            }
        }
    }

    #[test]
    fn an_entry_for_a_deleted_inode_or_address_zero_is_refused() {
        let mut bytes = samples::entry_value().encode();
        bytes[16] = 8;
        assert_eq!(EntryValue::decode(&bytes), Err(DecodeError::field("type", 8u64)));
        let zero_address = [[0; 8].as_slice(), &[1; 9]].concat();
        assert_eq!(EntryValue::decode(&zero_address), Err(DecodeError::field("address", 0u64)));
    }
}
