//! Keeps the data of guests from the other users of a machine.

use lunfs_core::{FileId, Result, SetAttr, Volume};

/// The permission bits of users who are neither the owner of a file nor in its group.
pub const OTHERS: u32 = 0o007;

/// Removes those bits from a file. That is durable with its next sync.
pub async fn close_to_others(volume: &Volume, file: FileId) -> Result<()> {
    let mode = volume.files.getattr(file).await?.mode;
    if mode & OTHERS == 0 {
        return Ok(());
    }
    // The kernel does not know of this change.
    let _revoked = volume.inodes.revoke_grants(file).await;
    let closed = SetAttr { mode: Some(mode & !OTHERS), ..SetAttr::default() };
    volume.files.setattr(file, closed).await.map(drop)
}
