//! Set-id bits and file capabilities: whoever changes the contents of a program must not decide
//! what runs with the rights of its owner.
//!
//! The rules are those of the Linux kernel for local file systems. It applies them by itself only
//! to what passes its page cache.

use lunfs_format::{FileKind, Inode, Tree};

use super::Files;
use crate::error::{Kind, Result};
use crate::lock::table::LockId;
use crate::store::load::HeldTree;
use crate::store::{SET_GID, SET_UID, tree};
use crate::types::{Boxed, FileId};

const GROUP_RUNS: u32 = 0o0010;
/// The attribute with the capabilities that a program starts with, and the key of its first piece.
pub(crate) const CAPABILITY: &[u8] = b"security.capability";
const CAPABILITY_KEY: &[u8] = b"security.capability\0\0";

/// Who changes the contents of a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Writer {
    /// May keep set-id bits (of Linux: `CAP_FSETID`).
    pub keeps_set_ids: bool,
    /// Its group.
    pub gid: u32,
}

impl Writer {
    /// What is left of the permission bits of a file that belongs to the group `gid`.
    pub fn leaves(self, mode: u32, gid: u32) -> u32 {
        if self.keeps_set_ids {
            return mode;
        }
        // Without the right to run, the bit does nothing now, but may after the next chmod.
        let loses_group = mode & GROUP_RUNS != 0 || self.gid != gid;
        mode & !SET_UID & !(if loses_group { SET_GID } else { 0 })
    }
}

impl Files {
    /// Takes from a file what it loses when `writer` changes its contents. To be called before
    /// that: when this returns, the loss is durable. A crash between the write, which may go in
    /// place, and an earlier `chmod` would leave new contents with old privileges.
    pub fn clear_privileges(&self, file: FileId, writer: Writer) -> Boxed<'_, Result<()>> {
        Box::pin(async move {
            let is_bare = match self.locks.shared_if_held(LockId::from(file)).await {
                Some(_guard) => !self.loses_privileges(file, writer).await?,
                None => false,
            };
            if is_bare {
                return self.store.commit_lost_privileges().await;
            }
            self.options.ensure_writable()?;
            let has_capability = 'held: {
                let _guard = self.locks.acquire(LockId::from(file)).await?;
                if !self.loses_privileges(file, writer).await? {
                    break 'held None;
                }
                let (body, now) = (self.inodes.current(file), self.device.wall());
                let mode = writer.leaves(body.mode, body.gid);
                if mode != body.mode {
                    self.inodes.state(file).change(
                        || self.store.cached_inode(file.addr),
                        |p| (p.body.mode, p.body.ctime) = (mode, now),
                    );
                    self.inodes.wake_write_back();
                }
                Some(self.has_capability(file, &body).await?)
            };
            let Some(has_capability) = has_capability else {
                return self.store.commit_lost_privileges().await;
            };
            if has_capability {
                match self.remove_xattr(file, CAPABILITY).await {
                    // Somebody else was faster.
                    Err(e) if e.kind == Kind::NoAttribute => {}
                    other => other?,
                }
            }
            self.data.fsync(file).await
        })
    }

    /// Does the file lose any, as it is now or in the last transaction? The caller has a guard of
    /// it.
    async fn loses_privileges(&self, file: FileId, writer: Writer) -> Result<bool> {
        let (body, written) = (self.inodes.current(file), self.store.cached_inode(file.addr));
        if body.kind != FileKind::File {
            return Ok(false);
        }
        let loses = |body: &Inode| writer.leaves(body.mode, body.gid) != body.mode;
        Ok(loses(&body) || loses(&written) || self.has_capability(file, &body).await?)
    }

    async fn has_capability(&self, file: FileId, body: &Inode) -> Result<bool> {
        if body.xattrs == Tree::Empty {
            return Ok(false);
        }
        let store = HeldTree { store: &self.store, id: file };
        Ok(tree::get(&store, &body.xattrs, CAPABILITY_KEY).await?.is_some())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_writer_without_the_right_leaves_no_program_that_runs_as_somebody_else() {
        let other = Writer { keeps_set_ids: false, gid: 7 };
        for (mode, gid, left) in [
            (0o6777, 7, 0o777),
            (0o6777, 8, 0o777),
            (0o2767, 7, 0o2767),
            (0o2767, 8, 0o767),
            (0o4644, 7, 0o644),
            (0o1755, 8, 0o1755),
        ] {
            assert_eq!(other.leaves(mode, gid), left, "{mode:o}, group {gid}");
            assert_eq!(Writer { keeps_set_ids: true, gid: 7 }.leaves(mode, gid), mode);
        }
    }
}
