//! An inode, which VMware calls a file descriptor: a lock, the attributes, and data or addresses.

use anyhow::{Result, bail, ensure};

use crate::layout::Layout;
use crate::lvm::Logical;
use crate::{number, refusal, require, uuid};

const LOCK_TYPE: u64 = 0x10c0_0001;
const SIGNATURE: &[u8] = b"dmdf";
/// The modes of a lock under which a file is complete on the LUN: free, and read-only.
const SETTLED: [u64; 2] = [0, 2];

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
    /// Its offset in the volume, and its address.
    pub(crate) place: (u64, u64),
    pub(crate) generation: u64,
    pub(crate) changed: u64,
    /// Counts the changes of its lock.
    pub token: u64,
    /// Bytes for each entry of its map.
    pub(crate) block: u64,
    /// ESXi's counts of those entries: all, the unzeroed ones, and those of copy-on-write.
    pub(crate) counts: [u64; 3],
    /// How `data` is to be read.
    pub(crate) addressing: u64,
    /// The shifts of its blocks and of their zeroing, on VMFS-6.
    pub(crate) shifts: [u64; 2],
    pub(crate) data: Vec<u8>,
}

impl Inode {
    pub(crate) fn read(volume: &Logical, layout: &Layout, place: (u64, u64)) -> Result<Inode> {
        let bytes = volume.bytes(place.0, layout.inode)?;
        let (lock, own) = bytes.split_at(layout.lock as usize);
        let field = |at| number(own, at, 4);
        let is_inode =
            number(lock, 0, 4) == LOCK_TYPE && (!layout.is_6 || own[0x64..].starts_with(SIGNATURE));
        let is_own = (number(lock, 4, 8), field(0)) == place && field(8) > 0;
        require!(is_inode && is_own, "the inode at byte {} is damaged or deleted", place.0);
        let kind = match field(0xc) {
            2 => Kind::Directory,
            5 if field(0x40) & 0o40000 != 0 => Kind::Directory,
            3 => Kind::File,
            4 => Kind::Link,
            5 => Kind::System,
            6 => Kind::RawDevice,
            other => bail!(refusal(format!("a file has the unknown type {other}"))),
        };
        Ok(Inode {
            kind,
            size: number(own, 0x14, 8),
            modified: field(0x2c),
            writer: (!SETTLED.contains(&number(lock, 0x24, 4))).then(|| uuid(lock, 0x28)),
            place,
            generation: field(4),
            changed: field(0x30),
            token: number(lock, 0x1c, 8),
            block: number(own, 0x1c, 8),
            counts: [
                number(own, 0x24, 8),
                field(0x54) << 32 | field(0x48),
                field(0x58) << 32 | field(0x4c),
            ],
            addressing: field(0x44),
            shifts: [own[0x89].into(), field(0x6c)],
            data: own[512..].into(),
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
