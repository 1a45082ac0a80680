//! A disk with a role is a replica, the target of an unfinished copy or move, or the source of a
//! move that has committed (R31). The attribute is opaque here: only its presence counts.
//!
//! Invariant: while a disk has a role, only a handle that was admitted for it writes it.

use super::Files;
use crate::chain::source::SourceMode;
use crate::error::{Error, Kind, Result};
use crate::types::{Boxed, FileId};

/// The attribute that holds the role.
pub const ROLE_XATTR: &[u8] = b"trusted.lunfs-role";
/// Set while the array may copy into a disk, whose blocks must not be freed then (R32).
pub const OFFLOAD_XATTR: &[u8] = b"trusted.lunfs-offload";

fn refusal() -> Error {
    let why =
        "the disk is a replica, or part of an unfinished copy or move (see `lunfs disk info`)";
    Error::new(Kind::ReadOnly, why)
}

impl Files {
    /// Fails with `ReadOnly` if a disk has a role. Takes no lock.
    pub fn ensure_no_role(&self, disk: FileId) -> Boxed<'_, Result<()>> {
        Box::pin(async move {
            if self.has_flag(disk, ROLE_XATTR).await? { Err(refusal()) } else { Ok(()) }
        })
    }

    /// The same for any file whose guard the caller holds.
    pub(crate) fn ensure_no_role_held(&self, file: FileId) -> Boxed<'_, Result<()>> {
        Box::pin(async move {
            let is_disk = self.inodes.current_ref(file).top.is_some();
            match is_disk && self.chains.has_flag(file, ROLE_XATTR).await? {
                true => Err(refusal()),
                false => Ok(()),
            }
        })
    }

    /// Fails with `Busy` while the array may copy into a file. The caller holds the guard.
    pub(crate) async fn ensure_no_offload(&self, file: FileId) -> Result<()> {
        let is_disk = self.inodes.current_ref(file).top.is_some();
        // A damaged attribute must not prevent deletion.
        match is_disk && Box::pin(self.chains.has_flag(file, OFFLOAD_XATTR)).await == Ok(true) {
            true => Err(Error::new(Kind::Busy, "the array may still copy into the disk")),
            false => Ok(()),
        }
    }

    /// Lets the next open for writing on this host pass although the disk has a role, or revokes
    /// that.
    pub fn admit_filler(&self, disk: FileId, is_admitted: bool) {
        let mut admitted = self.admitted.borrow_mut();
        admitted.retain(|it| *it != disk);
        admitted.extend(is_admitted.then_some(disk));
    }

    /// The caller holds the guard.
    pub(super) async fn ensure_may_open(&self, file: FileId) -> Result<()> {
        let is_admitted = self.admitted.borrow().contains(&file);
        self.admit_filler(file, false);
        let is_disk = self.inodes.current_ref(file).top.is_some();
        if is_disk && self.chains.source_mode(file).await? == Some(SourceMode::ReadOnlyView) {
            return Err(Error::new(
                Kind::ReadOnly,
                "the disk is a backup that is mounted read-only",
            ));
        }
        if is_admitted { Ok(()) } else { self.ensure_no_role_held(file).await }
    }
}
