//! The serials by which a guest identifies its disks.
//!
//! | file | serial |
//! |---|---|
//! | new disk; file that was exported or assigned one | from its attribute |
//! | other disk; file of a volume formatted by version 0.1.0 | `ADDRESS-BIRTH`, as there |
//! | other file | hash of address and birth, keyed with the volume's identity |
//! | snapshot of a disk with the attribute | complement of this hash for the snapshot's layer |
//! | other snapshot | `ADDRESS-BIRTH` of its layer |
//!
//! The complement avoids a collision: after a file is converted to a disk, the layer of the first
//! snapshot is the original file, whose serial the disk has kept.
//!
//! Invariants:
//! - Only a command changes a serial, and it depends on no clock: version 0.1.0 and later ones
//!   report the same serial for a disk that either of them created without the attribute.
//! - `ADDRESS-BIRTH` is unique within a volume; all other serials are globally unique.

use std::hash::Hasher as _;
use std::rc::Rc;

use lunfs_core::{Error, FileId, Kind, Result, SnapshotStatus, Volume, XattrMode};
use lunfs_format::COMPAT_SERIALS;
use lunfs_format::xattr::SERIAL_XATTR;
use lunfs_sys::random_bytes;
use siphasher::sip::SipHasher24;

use super::file::ExportedFile;

/// The longest serial that virtio-blk supports.
const SERIAL_MAX: usize = 20;

fn given_or_random(serial: Option<&str>) -> Result<String> {
    let random = || Ok(format_serial(u64::from_le_bytes(random_bytes())));
    serial.map_or_else(random, |serial| checked(serial).map(Into::into))
}

/// The attribute that gives a new disk this serial, or a random one.
pub fn serial_attribute(serial: Option<&str>) -> Result<(&'static [u8], Vec<u8>)> {
    Ok((SERIAL_XATTR, given_or_random(serial)?.into()))
}

/// The serials of one volume.
pub struct Serials {
    volume: Rc<Volume>,
}

impl Serials {
    pub fn new(volume: &Rc<Volume>) -> Serials {
        Serials { volume: Rc::clone(volume) }
    }

    /// The serial of a file or disk.
    pub async fn of(&self, file: FileId) -> Result<String> {
        match self.stored(file).await? {
            Some(stored) => Ok(stored),
            None if self.has_legacy_serial(file).await? => Ok(legacy_serial(file)),
            None => Ok(format_serial(self.hash(file))),
        }
    }

    /// The serial that clients of an export see.
    pub async fn of_export(&self, file: &ExportedFile) -> Result<String> {
        if let Some(snapshot) = file.snapshot() {
            return self.of_snapshot(file.id, snapshot).await;
        }
        if !file.is_read_only()
            && let Err(e) = self.persist(file.id).await
        {
            // A full volume must not prevent the export.
            tracing::warn!(event = "export", "`resignature` may change the serial of a file: {e}");
        }
        self.of(file.id).await
    }

    /// The serial of a snapshot, which is a disk of its own to a guest.
    async fn of_snapshot(&self, disk: FileId, snapshot: &SnapshotStatus) -> Result<String> {
        Ok(match self.stored(disk).await? {
            Some(_) => format_serial(!self.hash(snapshot.origin)),
            None => legacy_serial(snapshot.origin),
        })
    }

    /// Assigns this serial, or a random one. Durable on return.
    pub async fn assign(&self, file: FileId, serial: Option<&str>) -> Result<String> {
        let serial = given_or_random(serial)?;
        self.store(file, &serial, XattrMode::Any).await?;
        Ok(serial)
    }

    async fn store(&self, file: FileId, serial: &str, mode: XattrMode) -> Result<()> {
        // This changes the ctime without the kernel's knowledge.
        let _revoked = self.volume.inodes.revoke_grants(file).await;
        self.volume.files.set_xattr(file, SERIAL_XATTR, serial.as_bytes(), mode).await?;
        match self.volume.data.fsync(file).await {
            // It was deleted afterwards.
            Err(e) if e.kind == Kind::Stale => Ok(()),
            synced => synced,
        }
    }

    /// Assigns a random serial to a new disk. After a crash before this, or a failure, which is
    /// logged, the disk has the serial of version 0.1.0.
    pub async fn assign_new(&self, disk: FileId) {
        // Another command may have been quicker.
        let serial = format_serial(u64::from_le_bytes(random_bytes()));
        if let Err(e) = self.store(disk, &serial, XattrMode::Create).await
            && !matches!(e.kind, Kind::Exists | Kind::Stale)
        {
            tracing::warn!(
                event = "disk",
                "disks of other volumes may have the serial of a new disk: {e}"
            );
        }
    }

    /// Stores a plain file's current serial, because conversion to a disk changes its address and
    /// `resignature` changes the volume's identity.
    pub async fn persist(&self, file: FileId) -> Result<()> {
        if self.stored(file).await?.is_none() && !self.volume.files.getattr(file).await?.is_disk {
            let serial = self.of(file).await?;
            self.assign(file, Some(&serial)).await?;
        }
        Ok(())
    }

    async fn stored(&self, file: FileId) -> Result<Option<String>> {
        match self.volume.files.get_xattr(file, SERIAL_XATTR).await {
            Err(e) if e.kind == Kind::NoAttribute => Ok(None),
            // The attribute may have been set to anything with `setxattr`.
            stored => Ok(std::str::from_utf8(&stored?)
                .ok()
                .and_then(|it| checked(it).ok())
                .map(Into::into)),
        }
    }

    /// Whether a file without the attribute has the serial of version 0.1.0. That version may
    /// have made any disk without it, and exported any file of a volume that it formatted.
    async fn has_legacy_serial(&self, file: FileId) -> Result<bool> {
        let is_legacy_volume = self.volume.superblock().compat & COMPAT_SERIALS == 0;
        Ok(is_legacy_volume || self.volume.files.getattr(file).await?.is_disk)
    }

    fn hash(&self, file: FileId) -> u64 {
        let mut hasher = SipHasher24::new_with_key(&self.volume.superblock().identity.0);
        hasher.write(&file.addr.0.to_le_bytes());
        hasher.write(&file.birth.to_le_bytes());
        hasher.finish()
    }
}

fn format_serial(number: u64) -> String {
    format!("{:08x}-{:08x}", number >> 32, number & 0xffff_ffff)
}

/// The serial of every file in version 0.1.0.
pub fn legacy_serial(id: FileId) -> String {
    format!("{:x}-{:x}", id.addr.0, id.birth)
}

/// Accepts serials that are valid for virtio and in udev's device names.
fn checked(serial: &str) -> Result<&str> {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "-_.".contains(c);
    if (1..=SERIAL_MAX).contains(&serial.len()) && serial.chars().all(is_plain) {
        return Ok(serial);
    }
    let why = format!("a serial has 1 to {SERIAL_MAX} letters, digits, \"-\", \"_\" and \".\"");
    Err(Error::new(Kind::Invalid, why))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn serials_fit_virtio() {
        assert_eq!(format_serial(u64::MAX).len(), 17);
        assert_eq!(format_serial(1), "00000000-00000001");
        assert!(checked("vm-1_root.disk").is_ok() && checked(&"a".repeat(20)).is_ok());
        for bad in ["", "a b", "a/b", "\u{e4}", &"a".repeat(21)] {
            assert!(checked(bad).is_err(), "{bad:?}");
        }
    }
}
