//! Protects the name of an exported file. An export serves an inode, so after `rm`, `mv` or `rsync`
//! the next VM would run on a file that its name no longer leads to.
//!
//! Exports are recognised on every host by their image locks (`range_lock::image`).

use std::collections::BTreeSet;

use lunfs_format::{FileKind, Holder, RangeLock};

use super::Files;
use crate::error::{Error, Kind, Result};
use crate::types::FileId;

/// Set in the handle of an export's locks. Handles of open files count up from 1.
pub(crate) const EXPORT: u64 = 1 << 63;

impl Files {
    /// Fails with `Busy` if the file has one name and a live host exports it. The caller holds its
    /// guard. May fence and recover a dead host.
    pub(crate) async fn ensure_name_may_change(&self, file: FileId) -> Result<()> {
        let inode = self.inodes.current_ref(file);
        if inode.kind != FileKind::File || inode.nlink != 1 {
            return Ok(());
        }
        for host in Box::pin(self.exporting_hosts(file)).await? {
            let is_ours = host == self.members.me();
            if is_ours || Box::pin(self.members.confirm_alive_or_recover(host)).await? {
                let slot = host.slot;
                let why =
                    format!("the host in slot {slot} exports it (`lunfs unexport` ends that)");
                return Err(Error::new(Kind::Busy, why));
            }
        }
        Ok(())
    }

    async fn exporting_hosts(&self, file: FileId) -> Result<BTreeSet<Holder>> {
        let entries = match self.range_lock_entries(file).await {
            // A damaged lock table must not prevent deletion.
            Err(e) if e.kind == Kind::Corrupt => Vec::new(),
            entries => entries?,
        };
        let locks = entries.iter().filter_map(|(_, value)| RangeLock::decode(value).ok());
        Ok(locks.filter(|lock| lock.handle & EXPORT != 0).map(|it| it.lock_owner.host).collect())
    }
}
