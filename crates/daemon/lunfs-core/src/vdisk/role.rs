//! Gives disks a role and takes it away, and makes the changes that only their transfer may (R31).
//!
//! Invariants:
//! - A disk gets a role only while no host has it open for writing, other than through the parked
//!   file exports that follow it in a move (R40).
//! - The comparison with a snapshot and the change of the role happen under one hold of the locks
//!   of the disk and its top. So a move commits only what it has copied.

use lunfs_format::Timestamp;
use lunfs_format::xattr::ROLE_XATTR;
use lunfs_rules::disk_state::{Condition, Operation};

use super::Disks;
use super::snapshot::{no_snapshot, validate_name};
use crate::error::{Error, Kind, Result};
use crate::file::state::role_of;
use crate::types::{Boxed, FileId};

/// Longest role in bytes.
const ROLE_MAX: usize = 16 << 10;

impl Disks {
    /// Sets, replaces or removes the role of a disk, durably. With `unchanged_since`, fails with
    /// `Busy` unless that is its last snapshot and it has not changed since.
    pub fn set_role<'a>(
        &'a self,
        disk: FileId,
        role: Option<&'a [u8]>,
        unchanged_since: Option<&'a [u8]>,
    ) -> Boxed<'a, Result<()>> {
        Box::pin(async move {
            self.options.ensure_writable()?;
            if role.is_some_and(|role| role.len() > ROLE_MAX) {
                return Err(Error::new(Kind::TooLong, "the role of the disk is too long"));
            }
            let change = async || {
                let (guard, top, top_guard) = self.chains.lock_disk(disk).await?;
                let has_role = self.chains.has_flag(disk, ROLE_XATTR).await?;
                if unchanged_since.is_some() || (role.is_some() && !has_role) {
                    self.files.admit(disk, Operation::Demote).await?;
                    let is_move = role_of(role) == Condition::Moved && unchanged_since.is_some();
                    if !is_move && self.files.parked.borrow().iter().any(|it| it.disk == disk) {
                        return Err(Error::new(Kind::Busy, "the disk is in use by a move"));
                    }
                }
                self.inodes.write_back(&top_guard).await?;
                self.inodes.write_back(&guard).await?;
                if let Some(name) = unchanged_since {
                    self.ensure_unchanged(disk, top, name).await?;
                }
                if has_role || role.is_some() {
                    self.files.replace_xattr_held(disk, ROLE_XATTR, role).await?;
                }
                Ok(())
            };
            self.files.patiently(change).await?;
            // The other disk of a move becomes writable next, and a crash must not undo this.
            self.store.journal().commit(&self.device).await
        })
    }

    /// Gives a closed disk with a role the contents of a snapshot, or zeroes, and then a size.
    pub fn reset_target<'a>(
        &'a self,
        disk: FileId,
        base: Option<&'a [u8]>,
        size: u64,
    ) -> Boxed<'a, Result<()>> {
        Box::pin(async move {
            match base {
                Some(name) => self.rollback_by(disk, name, Operation::Reset).await?,
                None => self.resize_by(disk, None, 0, Operation::Extend).await.map(drop)?,
            }
            self.resize_by(disk, None, size, Operation::Extend).await.map(drop)
        })
    }

    /// Snapshots a disk with a role, with the time of the snapshot that it is a copy of.
    pub fn snapshot_target<'a>(
        &'a self,
        disk: FileId,
        name: &'a [u8],
        created: Timestamp,
    ) -> Boxed<'a, Result<()>> {
        Box::pin(async move {
            self.options.ensure_writable()?;
            validate_name(name)?;
            let all = [(disk, name)];
            self.store.with_space(async || self.freeze_all(&all, Some(created)).await).await
        })
    }

    pub(super) async fn ensure_unchanged(
        &self,
        disk: FileId,
        top: FileId,
        name: &[u8],
    ) -> Result<()> {
        let found = self.find_snapshot(disk, name).await?.ok_or_else(|| no_snapshot(name))?;
        let is_last = self.inodes.current_ref(top).layer.below == Some(found.layer);
        let (old, new) = (self.snapshot_version(disk, name).await?, self.top_version(top).await?);
        match is_last && self.are_equal(&old, &new).await? {
            true => Ok(()),
            false => Err(Error::new(Kind::Busy, "the disk has changed since its snapshot")),
        }
    }
}
