//! Reads VMFS-3, 5 and 6, or says why it cannot.
//!
//! ```text
//! raw         the structures on a device
//! partition   finds VMFS on a device
//! lvm         joins the extents of a datastore
//! layout      the superblock, and the addresses of each version
//! inode       VMFS's file descriptor, with its lock
//! map         the blocks of a file; sub-blocks, pointer blocks and inodes lie in system files
//! directory   the entries of both versions
//! volume      paths, open files, and the search for blocks with two owners
//! ```
//!
//! Invariants:
//! - A [`Device`] can only be read: nothing here writes, registers or reserves.
//! - A file is read only after its whole map has agreed with the counts in its inode.
//! - No journal is replayed. What a journal may still change is locked, and is refused.
//! - The input is untrusted. Time and memory follow the metadata that a device really holds.

#![forbid(unsafe_code)]

mod directory;
mod inode;
mod layout;
mod lvm;
mod map;
mod partition;
mod raw;
mod volume;

use anyhow::{Result, anyhow};

pub use self::inode::{Inode, Kind};
pub use self::lvm::Extent;
pub use self::volume::{File, Volume};

/// A LUN, a partition, or an image of one.
pub trait Device: Send + Sync {
    /// Its name in messages.
    fn shown(&self) -> &str;
    /// Its length in bytes.
    fn size(&self) -> u64;
    /// Fills a buffer, which ends within the device.
    fn read(&self, at: u64, bytes: &mut [u8]) -> Result<()>;
}

const MIB: u64 = 1 << 20;

/// The error for what is damaged, or has never been seen.
fn refusal(what: impl std::fmt::Display) -> anyhow::Error {
    anyhow!(
        "{what}. Let ESXi read it instead: mount its /vmfs/volumes with sshfs, or clone the disk \
         to NFS with `vmkfstools -i`"
    )
}

/// Returns a [`refusal`] unless a condition holds.
macro_rules! require {
    ($condition:expr, $($what:tt)+) => {
        anyhow::ensure!($condition, $crate::refusal(format_args!($($what)+)))
    };
}
use require;

/// A field up to its first zero.
fn name(field: &[u8]) -> &[u8] {
    field.split(|byte| *byte == 0).next().unwrap_or(field)
}

/// Bytes of a device; zeroes beyond its end.
fn padded(device: &dyn Device, at: u64, len: usize) -> Result<Vec<u8>> {
    let (mut bytes, inside) = (vec![0; len], device.size().saturating_sub(at).min(len as u64));
    if inside > 0 {
        device.read(at, &mut bytes[..inside as usize])?;
    }
    Ok(bytes)
}

/// `len` bytes at the offset `at` are stored at `from`, one layer below.
#[derive(Clone, Copy)]
struct Run {
    at: u64,
    len: u64,
    from: u64,
}

impl Run {
    fn end(&self) -> u64 {
        self.at + self.len
    }

    fn append_to(self, runs: &mut Vec<Run>) {
        match runs.last_mut() {
            Some(last) if last.end() == self.at && last.from + last.len == self.from => {
                last.len += self.len;
            }
            _ => runs.push(self),
        }
    }
}
