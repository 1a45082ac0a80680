//! The superblock, and what differs between the versions. VMFS-3 is laid out like VMFS-5.

use std::ops::Range;

use anyhow::Result;

use crate::raw::Superblock;
use crate::{MIB, name, require};

pub const SUPERBLOCK: u64 = 2 * MIB;
/// VMFS and VMFS-L.
pub const MAGICS: [u32; 2] = [0x2fab_f15e, 0x2fab_f15f];
/// The blocks of a large block, and of a cluster of small ones.
pub const LARGE: u64 = 512;
/// A flag of the superblock: a cluster has more than 16 sub-blocks.
const DENSE_SUB_BLOCKS: u32 = 4;

/// A system file whose items are all of one kind.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Pool {
    MorePointers,
    Pointers,
    SubBlocks,
    Inodes,
}

impl Pool {
    pub const ALL: [Pool; 4] = [Pool::MorePointers, Pool::Pointers, Pool::SubBlocks, Pool::Inodes];
}

/// Where an inode is.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct InodeLocation {
    /// Its offset in the volume.
    pub offset: u64,
    /// The address by which a directory refers to it.
    pub address: u64,
}

/// An item of a pool.
#[derive(Clone, Copy)]
pub struct Item {
    pub pool: Pool,
    pub cluster: u64,
    pub index: u64,
}

/// What an entry of a map or directory refers to.
pub enum Address {
    /// A block of the volume, or the first of a large one. Until it is first written, it holds
    /// another file's old bytes, and reads as zeroes.
    Block {
        number: u64,
        is_large: bool,
        is_unzeroed: bool,
    },
    Item(Item),
}

pub struct Layout {
    pub uuid: String,
    pub label: Vec<u8>,
    pub is_6: bool,
    /// Bytes of a block, of a lock, of an inode with its lock, and of a pointer block.
    pub block: u64,
    pub lock: u64,
    pub inode: u64,
    pub pointers: u64,
    /// Bytes of an address.
    pub width: usize,
    /// A cluster has more than 16 sub-blocks.
    is_dense: bool,
    first_inode: u64,
    /// The inode of [`Pool::MorePointers`], which an upgrade adds.
    more_pointers: InodeLocation,
}

impl Layout {
    pub fn of(superblock: &Superblock) -> Result<Layout> {
        require!(MAGICS.contains(&superblock.magic.get()), "it has no superblock of VMFS");
        let (version, sector) = (superblock.version.get(), superblock.sector_size.get());
        let block = superblock.block_size.get();
        require!(matches!(version, 4..=14 | 24), "it has the unknown version {version} of VMFS");
        require!(sector == 512, "it has sectors of {sector} bytes, as on a 4Kn device");
        let is_6 = version == 24;
        let sizes = [
            block,
            superblock.alignment.get().into(),
            superblock.large_block_shift.get().into(),
            superblock.pointer_block_shift.get().into(),
            superblock.zeroing_unit.get().into(),
        ];
        let is_known = match is_6 {
            true => sizes == [MIB, 4096, 9, 16, MIB],
            false => block.is_power_of_two() && (MIB / 16..=8 * MIB).contains(&block),
        };
        require!(is_known, "it has the unknown sizes {sizes:?}");
        let (lock, inode, pointers, width, heartbeats_end) =
            if is_6 { (4096, 8192, 65536, 8, 7 * MIB) } else { (512, 2048, 4096, 4, 4 * MIB) };
        let first_group =
            heartbeats_end.max(block) + u64::from(superblock.inodes_first_group.get());
        let cluster_headers = u64::from(superblock.inodes_clusters_per_group.get()) * 2 * lock;
        Ok(Layout {
            uuid: superblock.uuid.to_string(),
            label: name(&superblock.label).into(),
            is_dense: superblock.flags.get() & DENSE_SUB_BLOCKS != 0,
            first_inode: first_group + cluster_headers,
            more_pointers: InodeLocation {
                offset: superblock.more_pointers_offset.get(),
                address: superblock.more_pointers_address.get().into(),
            },
            is_6,
            block,
            lock,
            inode,
            pointers,
            width,
        })
    }

    /// One of the first inodes, which are found without their pool.
    pub fn early_inode(&self, index: u64) -> InodeLocation {
        InodeLocation { offset: self.first_inode + index * self.inode, address: index << 22 | 4 }
    }

    /// The inode of the file of a pool, if the volume has it.
    pub fn inode_of(&self, pool: Pool) -> Option<InodeLocation> {
        match pool {
            Pool::Inodes => Some(self.early_inode(2)),
            Pool::Pointers => Some(self.early_inode(3)),
            Pool::SubBlocks => Some(self.early_inode(4)),
            Pool::MorePointers => Some(self.more_pointers).filter(|inode| inode.offset != 0),
        }
    }

    /// Refuses any bit that is not read here, such as that of copy-on-write.
    pub fn address(&self, raw: u64) -> Result<Address> {
        let mut rest = raw;
        let mut take = |bits: Range<u32>| {
            let mask = u64::MAX >> (64 - bits.len()) << bits.start;
            rest &= !mask;
            (raw & mask) >> bits.start
        };
        let kind = take(0..3);
        let block = |number, flag| {
            Some(Address::Block { number, is_large: kind == 7, is_unzeroed: flag == 1 })
        };
        let pools = [Pool::SubBlocks, Pool::Pointers, Pool::Inodes, Pool::MorePointers];
        let item = |cluster, index| {
            Some(Address::Item(Item { pool: pools[kind as usize - 2], cluster, index }))
        };
        let address = match (kind, self.is_6) {
            (1, false) => block(take(6..32), take(5..6)),
            (1, true) => block(take(15..46) * LARGE + take(51..60), take(7..8)),
            (7, true) => block(take(15..46) * LARGE, take(7..8)),
            (4, _) => item(take(6..22), take(22..32)),
            (2, false) if self.is_dense => item(take(6..28), take(3..5) << 4 | take(28..32)),
            (2 | 3 | 5, false) => item(take(6..28), take(28..32)),
            (2 | 3 | 5, true) => item(take(6..42), take(56..64)),
            _ => None,
        };
        let unknown = || crate::refusal(format!("the address {raw:#x} has unknown bits"));
        address.filter(|_| rest == 0).ok_or_else(unknown)
    }
}
