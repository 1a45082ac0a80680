//! Writes whose data the array makes by itself. They pass the gate like any other.

use lunfs_format::{BLOCK, BlockNo};

use super::Device;
use super::policy::{Action, Origin, Request};
use super::retry::Attempts;
use crate::env::{IoError, Offload};
use crate::error::{Error, Kind, Result};

impl Device {
    /// Fails with `Unsupported` if nothing more happens to the blocks, so that a write may follow.
    /// A copy that is in doubt fails with `Io`: no fence would end it, so its caller keeps the
    /// blocks from reuse.
    pub(crate) async fn offload(&self, at: BlockNo, blocks: u64, what: &Offload) -> Result<()> {
        let mut attempts = Attempts::new(Origin::Background, Request::Write);
        loop {
            let until = self.wait_for_lease().await?;
            let len = blocks * BLOCK as u64;
            let e = match self.track(self.env.lun.offload(at.offset(), len, what, until)).await {
                Ok(()) => return Ok(()),
                Err(IoError::LeaseExpired) => IoError::LeaseExpired,
                // Some arrays refuse a copy into any reserved LUN. The write shows what it means.
                Err(e @ (IoError::Failed(_) | IoError::PoolFull(_) | IoError::Refused(_))) => {
                    return Err(Error::new(Kind::Unsupported, e.to_string()));
                }
                Err(e) if *what != Offload::Zeroes => {
                    return Err(Error::new(Kind::Io, e.to_string()));
                }
                Err(e) => e,
            };
            if self.handle_failure(&e, &mut attempts).await? != Action::Repeat {
                return Err(self.self_fence(format!("the zeroing of block {at} failed: {e}")));
            }
        }
    }
}
