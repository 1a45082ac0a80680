//! An inode, which VMware calls a file descriptor: a lock, the attributes, and data or addresses.

use anyhow::{Result, bail, ensure};
use zerocopy::little_endian::U32;

use crate::layout::{InodeLocation, Layout};
use crate::lvm::Logical;
use crate::raw::{Attributes, Lock, decode};
use crate::{refusal, require};

const LOCK_TYPE: u32 = 0x10c0_0001;
const SIGNATURE: &[u8] = b"dmdf";
/// The modes of a lock under which a file is complete on the LUN: free, and read-only.
const SETTLED: [u32; 2] = [0, 2];
/// The bytes between the lock of an inode and its data or addresses.
pub const ATTRIBUTES_LEN: u64 = 512;
/// `S_IFDIR`.
const MODE_DIRECTORY: u32 = 0o40000;

/// The kinds of files.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// A directory.
    Directory,
    /// A regular file.
    File,
    /// A symbolic link, whose contents are its target.
    Link,
    /// A file of VMFS itself.
    System,
    /// A raw device mapping, which has no contents.
    RawDevice,
}

/// The attributes of a file, without its time of access.
#[derive(Clone, PartialEq, Eq)]
pub struct Inode {
    /// Its kind.
    pub kind: Kind,
    /// Its length in bytes.
    pub size: u64,
    /// Its modification time, in seconds since 1970.
    pub modified: u64,
    /// The ESXi host that has locked it for writing.
    pub writer: Option<String>,
    pub(crate) location: InodeLocation,
    pub(crate) generation: u64,
    pub(crate) changed: u64,
    /// Counts the changes of its lock.
    pub token: u64,
    /// Bytes for each entry of its map.
    pub(crate) block: u64,
    pub(crate) counts: Counts,
    /// How `data` is to be read.
    pub(crate) addressing: u64,
    /// The shift of its blocks, on VMFS-6.
    pub(crate) block_shift: u32,
    /// The shift of the unit in which its blocks are zeroed, on VMFS-6.
    pub(crate) zeroing_shift: u32,
    pub(crate) data: Vec<u8>,
}

/// ESXi's counts of the entries in the map of a file.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct Counts {
    pub used: u64,
    pub unzeroed: u64,
    pub copy_on_write: u64,
}

impl Inode {
    pub(crate) fn read(
        volume: &Logical,
        layout: &Layout,
        location: InodeLocation,
    ) -> Result<Inode> {
        let bytes = volume.bytes(location.offset, layout.inode)?;
        let (lock, rest) = bytes.split_at(layout.lock as usize);
        let (lock, own): (Lock, Attributes) = (decode(lock)?, decode(rest)?);
        let is_inode = lock.kind.get() == LOCK_TYPE && (!layout.is_6 || own.signature == SIGNATURE);
        let stored = InodeLocation { offset: lock.offset.get(), address: own.address.get().into() };
        require!(
            is_inode && stored == location && own.links.get() > 0,
            "the inode at byte {} is damaged or deleted",
            location.offset
        );
        let kind = match own.kind.get() {
            2 => Kind::Directory,
            5 if own.mode.get() & MODE_DIRECTORY != 0 => Kind::Directory,
            3 => Kind::File,
            4 => Kind::Link,
            5 => Kind::System,
            6 => Kind::RawDevice,
            other => bail!(refusal(format!("a file has the unknown type {other}"))),
        };
        let joined = |high: U32, low: U32| u64::from(high.get()) << 32 | u64::from(low.get());
        Ok(Inode {
            kind,
            size: own.size.get(),
            modified: own.modified.get().into(),
            writer: (!SETTLED.contains(&lock.mode.get())).then(|| lock.holder.to_string()),
            location,
            generation: own.generation.get().into(),
            changed: own.changed.get().into(),
            token: lock.token.get(),
            block: own.block_size.get(),
            counts: Counts {
                used: own.blocks.get(),
                unzeroed: joined(own.unzeroed_high, own.unzeroed_low),
                copy_on_write: joined(own.copy_on_write_high, own.copy_on_write_low),
            },
            addressing: own.addressing.get().into(),
            block_shift: own.block_shift.into(),
            zeroing_shift: own.zeroing_shift.get(),
            data: rest[ATTRIBUTES_LEN as usize..].into(),
        })
    }

    /// The newest blocks of a locked file may be only in its host's journal.
    pub(crate) fn ensure_unlocked(&self) -> Result<()> {
        ensure!(
            self.writer.is_none(),
            "it is locked by the ESXi host {}, so the LUN may lack its last changes. Shut its VM \
             down; after a crash, first start it once on ESXi",
            self.writer.as_deref().unwrap_or_default()
        );
        Ok(())
    }
}
