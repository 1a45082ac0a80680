//! Clearing of set-id bits and file capabilities on write, so that a writer cannot inject code into
//! a privileged executable.
//!
//! The rules are those of local Linux file systems. The kernel applies them itself only to writes
//! through its page cache.

use lunfs_format::{FileKind, Inode, Tree};

use super::Files;
use crate::error::{Kind, Result};
use crate::lock::table::LockId;
use crate::store::load::HeldTree;
use crate::store::{SET_GID, SET_UID, tree};
use crate::types::{Boxed, FileId};

const GROUP_EXECUTE: u32 = 0o0010;
/// The file capabilities attribute, and the key of its first chunk.
pub(crate) const CAPABILITY: &[u8] = b"security.capability";
const CAPABILITY_KEY: &[u8] = b"security.capability\0\0";

/// Credentials of a process that modifies a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Writer {
    /// Whether it may preserve set-id bits (`CAP_FSETID`).
    pub keeps_set_ids: bool,
    /// Its group.
    pub gid: u32,
}

impl Writer {
    /// The mode of a file of group `gid` after this writer modifies it.
    pub fn mode_after_write(self, mode: u32, gid: u32) -> u32 {
        if self.keeps_set_ids {
            return mode;
        }
        // Without group execute the bit has no effect now, but it may after a later `chmod`.
        let loses_group = mode & GROUP_EXECUTE != 0 || self.gid != gid;
        mode & !SET_UID & !(if loses_group { SET_GID } else { 0 })
    }
}

impl Files {
    /// Durably clears the privileges that a write by `writer` revokes. Call it before the write.
    ///
    /// The write may overwrite in place. If it reached the LUN before this change or an earlier
    /// `chmod` committed, a crash in between would leave new contents with the old privileges.
    pub fn clear_privileges(&self, file: FileId, writer: Writer) -> Boxed<'_, Result<()>> {
        Box::pin(async move {
            let nothing_to_clear = match self.locks.shared_if_held(LockId::from(file)).await {
                Some(_guard) => !self.loses_privileges(file, writer).await?,
                None => false,
            };
            if nothing_to_clear {
                return self.store.commit_lost_privileges().await;
            }
            self.options.ensure_writable()?;
            let has_capability = 'held: {
                let _guard = self.locks.acquire(LockId::from(file)).await?;
                if !self.loses_privileges(file, writer).await? {
                    break 'held None;
                }
                let (inode, now) = (self.inodes.current(file), self.device.wall());
                let mode = writer.mode_after_write(inode.mode, inode.gid);
                if mode != inode.mode {
                    self.inodes.state(file).change(
                        || self.store.cached_inode(file.addr),
                        |p| (p.inode.mode, p.inode.ctime) = (mode, now),
                    );
                    self.inodes.wake_write_back();
                }
                Some(self.has_capability(file, &inode).await?)
            };
            let Some(has_capability) = has_capability else {
                return self.store.commit_lost_privileges().await;
            };
            if has_capability {
                match self.remove_xattr(file, CAPABILITY).await {
                    // Removed concurrently.
                    Err(e) if e.kind == Kind::NoAttribute => {}
                    other => other?,
                }
            }
            self.data.fsync(file).await
        })
    }

    /// Whether the write revokes a privilege of the current inode or of its version in the last
    /// transaction. The caller holds a guard of the file.
    async fn loses_privileges(&self, file: FileId, writer: Writer) -> Result<bool> {
        let (inode, written) =
            (self.inodes.current_ref(file), self.store.cached_inode_ref(file.addr));
        if inode.kind != FileKind::File {
            return Ok(false);
        }
        let loses = |inode: &Inode| writer.mode_after_write(inode.mode, inode.gid) != inode.mode;
        Ok(loses(&inode) || loses(&written) || self.has_capability(file, &inode).await?)
    }

    async fn has_capability(&self, file: FileId, inode: &Inode) -> Result<bool> {
        if inode.xattrs == Tree::Empty {
            return Ok(false);
        }
        let store = HeldTree { store: &self.store, id: file };
        Ok(tree::get(&store, &inode.xattrs, CAPABILITY_KEY).await?.is_some())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unprivileged_write_clears_set_id_bits() {
        let other = Writer { keeps_set_ids: false, gid: 7 };
        for (mode, gid, expected) in [
            (0o6777, 7, 0o777),
            (0o6777, 8, 0o777),
            (0o2767, 7, 0o2767),
            (0o2767, 8, 0o767),
            (0o4644, 7, 0o644),
            (0o1755, 8, 0o1755),
        ] {
            assert_eq!(other.mode_after_write(mode, gid), expected, "{mode:o}, group {gid}");
            assert_eq!(Writer { keeps_set_ids: true, gid: 7 }.mode_after_write(mode, gid), mode);
        }
    }
}
