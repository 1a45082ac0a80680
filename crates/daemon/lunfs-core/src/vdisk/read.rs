//! Reads a snapshot without cloning it.
//!
//! The disk's guard keeps its snapshots: names are removed under that guard, and layers are freed
//! only afterwards.

use std::rc::Rc;

use super::Disks;
use super::snapshot::no_snapshot;
use crate::chain::lookup::Chain;
use crate::error::{Kind, Result};
use crate::inode::map::SIZE_MAX;
use crate::lock::table::LockId;
use crate::types::{Boxed, FileId};

impl Disks {
    /// Reads at most `len` bytes of a snapshot; fewer at its end. Another host may use the disk
    /// meanwhile.
    pub fn read_snapshot<'a>(
        &'a self,
        disk: FileId,
        name: &'a [u8],
        at: u64,
        len: usize,
    ) -> Boxed<'a, Result<Vec<u8>>> {
        Box::pin(self.chains.with_source(async move || {
            let _operation = self.lifecycle.operation()?;
            let guard = match self.locks.shared_if_held(LockId::from(disk)).await {
                Some(guard) => guard,
                None => self.locks.acquire(disk).await?.downgrade(),
            };
            let found = self.find_snapshot(disk, name).await?;
            let found = found.ok_or_else(|| no_snapshot(name))?;
            let len = (len as u64).min(found.size.saturating_sub(at.min(SIZE_MAX)));
            let mut out = vec![0; usize::try_from(len).map_err(|_| Kind::TooLong)?];
            if !out.is_empty() {
                let chain = self.snapshot_chain(disk, found.layer, found.size).await?;
                self.data.read_chain(&chain, at, &mut out).await?;
            }
            drop(guard);
            // R1: data is returned only under a valid lease.
            self.device.wait_for_lease().await?;
            Ok(out)
        }))
    }

    /// The chain of a snapshot, including its own layer. Cached while the disk's lock is held.
    pub(super) async fn snapshot_chain(
        &self,
        disk: FileId,
        layer: lunfs_format::LayerRef,
        size: u64,
    ) -> Result<Rc<Chain>> {
        let id = FileId::from(layer);
        if let Some((_, chain)) = self.chains.cached.borrow().get(&id) {
            return Ok(chain.clone());
        }
        let chain = Rc::new(self.chains.chain_from(disk, Some(layer), size).await?);
        self.chains.cache_chain(id, disk.addr, &chain);
        Ok(chain)
    }
}
