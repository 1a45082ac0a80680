//! The structures on a device, as far as they are read. Nothing here is checked.
//!
//! Invariant: decoding never panics.

use std::fmt;

use anyhow::Result;
use zerocopy::FromBytes;
use zerocopy::little_endian::{U16, U32, U64};

use crate::refusal;

/// The structure at the start of some bytes.
pub fn decode<T: FromBytes>(bytes: &[u8]) -> Result<T> {
    let (raw, _) = T::read_from_prefix(bytes).map_err(|_| refusal("a structure is truncated"))?;
    Ok(raw)
}

/// Declares a structure with its size and the offset of each field, which the compiler checks.
macro_rules! structure {
    ($(#[$doc:meta])* $name:ident, $size:literal {
        $($(#[$field_doc:meta])* $offset:literal $field:ident: $kind:ty,)+
    }) => {
        $(#[$doc])*
        #[derive(FromBytes)]
        #[repr(C)]
        pub struct $name {
            $($(#[$field_doc])* pub $field: $kind,)+
        }

        const _: () = {
            assert!(size_of::<$name>() == $size);
            $(assert!(std::mem::offset_of!($name, $field) == $offset);)+
        };
    };
}

structure! {
    /// A UUID, which is displayed as ESXi prints it.
    Uuid, 0x10 {
        0x00 time: U32,
        0x04 counter: U32,
        0x08 random: U16,
        0x0a mac: [u8; 6],
    }
}

impl fmt::Display for Uuid {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:08x}-{:08x}-{:04x}-", self.time.get(), self.counter.get(), self.random.get())?;
        self.mac.iter().try_for_each(|byte| write!(f, "{byte:02x}"))
    }
}

structure! {
    /// The first sector of a device.
    Mbr, 0x200 {
        0x00 _unread1: [u8; 446],
        0x1be entries: [MbrEntry; 4],
        0x1fe signature: [u8; 2],
    }
}

structure! {
    /// A primary partition.
    MbrEntry, 0x10 {
        0x00 _unread1: [u8; 4],
        0x04 kind: u8,
        0x05 _unread2: [u8; 3],
        0x08 first_sector: U32,
        0x0c sectors: U32,
    }
}

structure! {
    /// The second sector of a device with a GPT.
    GptHeader, 0x58 {
        0x00 _unread1: [u8; 72],
        0x48 table_sector: U64,
        0x50 entries: U32,
        0x54 entry_size: U32,
    }
}

structure! {
    /// A partition in a GPT.
    GptEntry, 0x30 {
        0x00 kind: [u8; 16],
        0x10 _unread1: [u8; 16],
        0x20 first_sector: U64,
        0x28 last_sector: U64,
    }
}

structure! {
    /// The header of the volume manager, which begins the first region of an extent.
    LvmHeader, 0xce {
        0x00 magic: U32,
        0x04 version: U32,
        0x08 _unread1: [u8; 82],
        0x5a sector_size: U32,
        0x5e _unread2: [u8; 8],
        0x66 volumes: U32,
        0x6a _unread3: [u8; 4],
        /// The highest index in the maps of all regions.
        0x6e last_entry: U32,
        0x72 _unread4: [u8; 16],
        0x82 uuid: Uuid,
        0x92 _unread5: [u8; 44],
        0xbe maps: U32,
        /// Its offset in the partition, or 0.
        0xc2 next_region: U64,
        0xca alignment: U32,
    }
}

structure! {
    /// The header of each further region of an extent.
    LvmRegion, 0x18 {
        0x00 magic: U32,
        0x04 maps: U32,
        0x08 _unread1: [u8; 8],
        /// Its offset in the partition, or 0.
        0x10 next_region: U64,
    }
}

structure! {
    /// The first entry of the table of logical volumes.
    LvmVolume, 0x74 {
        0x00 size: U64,
        0x08 _unread1: [u8; 8],
        0x10 state: U32,
        0x14 _unread2: [u8; 64],
        0x54 uuid: Uuid,
        0x64 snapshot_id: U32,
        0x68 _unread3: [u8; 8],
        0x70 id: U32,
    }
}

structure! {
    /// An entry of a map of the volume manager: a range of bytes.
    LvmEntry, 0x80 {
        0x00 is_used: u8,
        0x01 _unread1: [u8; 4],
        0x05 volume_id: U32,
        0x09 partition_offset: U64,
        0x11 volume_offset: U64,
        0x19 len: U64,
        0x21 _unread2: [u8; 95],
    }
}

structure! {
    /// The superblock of the file system.
    Superblock, 0x148 {
        0x00 magic: U32,
        0x04 version: U32,
        0x08 _unread1: [u8; 1],
        0x09 uuid: Uuid,
        0x19 flags: U32,
        0x1d label: [u8; 128],
        0x9d sector_size: U32,
        0xa1 block_size: U64,
        0xa9 _unread2: [u8; 40],
        /// The offset of the first group in the pool of inodes.
        0xd1 inodes_first_group: U32,
        0xd5 inodes_clusters_per_group: U32,
        0xd9 _unread3: [u8; 8],
        /// The offset of the inode of the second pool of pointer blocks, or 0.
        0xe1 more_pointers_offset: U64,
        0xe9 more_pointers_address: U32,
        0xed _unread4: [u8; 71],
        /// This and all later fields count only on VMFS-6.
        0x134 alignment: U32,
        0x138 large_block_shift: U16,
        0x13a _unread5: [u8; 4],
        0x13e pointer_block_shift: U16,
        0x140 _unread6: [u8; 4],
        0x144 zeroing_unit: U32,
    }
}

structure! {
    /// The lock before an inode.
    Lock, 0x38 {
        0x00 kind: U32,
        /// Its own offset in the volume.
        0x04 offset: U64,
        0x0c _unread1: [u8; 16],
        0x1c token: U64,
        0x24 mode: U32,
        0x28 holder: Uuid,
    }
}

structure! {
    /// The attributes of an inode, which follow its lock.
    Attributes, 0x8a {
        0x00 address: U32,
        0x04 generation: U32,
        0x08 links: U32,
        0x0c kind: U32,
        0x10 _unread1: [u8; 4],
        0x14 size: U64,
        0x1c block_size: U64,
        0x24 blocks: U64,
        0x2c modified: U32,
        0x30 changed: U32,
        0x34 _unread2: [u8; 12],
        0x40 mode: U32,
        0x44 addressing: U32,
        0x48 unzeroed_low: U32,
        0x4c copy_on_write_low: U32,
        0x50 _unread3: [u8; 4],
        0x54 unzeroed_high: U32,
        0x58 copy_on_write_high: U32,
        0x5c _unread4: [u8; 8],
        /// This and all later fields count only on VMFS-6.
        0x64 signature: [u8; 4],
        0x68 _unread5: [u8; 4],
        0x6c zeroing_shift: U32,
        0x70 _unread6: [u8; 25],
        0x89 block_shift: u8,
    }
}

structure! {
    /// The start of the system file of a pool.
    PoolHeader, 0x40 {
        0x00 items_per_cluster: U32,
        0x04 clusters_per_group: U32,
        0x08 first_group: U32,
        0x0c item_size: U32,
        0x10 group_size: U32,
        0x14 _unread1: [u8; 12],
        /// This and all later fields count only on VMFS-6.
        0x20 signature: [u8; 4],
        0x24 _unread2: [u8; 4],
        0x28 flags: U32,
        0x2c _unread3: [u8; 8],
        /// In the pool of large blocks, the offset of the header for small blocks.
        0x34 nested_header: U32,
        0x38 _unread4: [u8; 8],
    }
}

structure! {
    /// The header of a cluster of items before VMFS-6.
    Cluster5, 0x90 {
        0x00 number: U32,
        0x04 _unread1: [u8; 12],
        /// A bit for each item.
        0x10 free: [u8; 128],
    }
}

structure! {
    /// The header of a cluster of items on VMFS-6.
    Cluster6, 0x100 {
        0x00 _unread1: [u8; 24],
        0x18 number: U32,
        0x1c _unread2: [u8; 100],
        /// A bit for each item.
        0x80 free: [u8; 128],
    }
}

structure! {
    /// The start of a directory entry in all versions.
    EntryHeader, 0xc {
        0x00 kind: U32,
        0x04 address: U32,
        0x08 generation: U32,
    }
}

structure! {
    /// A directory entry before VMFS-6.
    Entry5, 140 {
        0x00 header: EntryHeader,
        0x0c name: [u8; 128],
    }
}

structure! {
    /// A directory entry on VMFS-6.
    Entry6, 288 {
        0x00 header: EntryHeader,
        0x0c _unread1: [u8; 12],
        0x18 name: [u8; 264],
    }
}

structure! {
    /// The start of a directory on VMFS-6.
    DirectoryHeader, 0x210 {
        0x00 magic: U32,
        /// Includes `.` and `..`.
        0x04 entries: U32,
        0x08 _unread1: [u8; 4],
        0x0c maps: U32,
        /// The indices of the blocks that give the kinds of all blocks.
        0x10 map_blocks: [U32; 128],
    }
}

structure! {
    /// The start of a block of a directory on VMFS-6.
    BlockHeader, 0x40 {
        0x00 _unread1: [u8; 2],
        0x02 kind: u8,
        0x03 _unread2: [u8; 1],
        0x04 slots: U16,
        0x06 _unread3: [u8; 2],
        /// A bit for each slot.
        0x08 free: U16,
        0x0a _unread4: [u8; 54],
    }
}
