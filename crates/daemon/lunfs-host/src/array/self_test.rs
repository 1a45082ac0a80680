//! Tries the commands that some arrays announce but lack.
//!
//! Each test returns what is missing. This machine must hold the reservation of the offline tools.
//! No contents change.

use lunfs_core::env::{Compared, Instant, IoError, ReservationType};
use lunfs_format::{BlockNo, ReservationKey};
use lunfs_sys::random_bytes;

use super::Array;
use super::outcome::Outcome;
use super::path::Path;
use super::paths::{Needs, TIMEOUT};
use super::protocol::Preemption;

/// A block that no volume uses.
pub const SCRATCH_BLOCK: BlockNo = BlockNo(1);

impl Array {
    /// Why COMPARE AND WRITE is unusable, if it is missing or does not compare.
    pub async fn test_compare_and_write(&self) -> Result<Option<String>, IoError> {
        if !self.has_compare_and_write() {
            return Ok(self.doubt_about_compare_and_write());
        }
        let at = SCRATCH_BLOCK.offset();
        let block = self.read(at, self.block_size()).await?;
        let other: Vec<u8> = block.iter().map(|byte| !byte).collect();
        for (expect, wanted) in [(other, Compared::Miscompare), (block.clone(), Compared::Written)]
        {
            match self.compare_and_write(at, expect, block.clone(), Instant::FAR).await {
                Ok(found) if found == wanted => {}
                Ok(_) => return Ok(Some("its COMPARE AND WRITE does not compare".into())),
                Err(IoError::Failed(why)) => return Ok(Some(why)),
                Err(e) => return Err(e),
            }
        }
        Ok(None)
    }

    /// Why the array cannot fence, if it does not know PREEMPT AND ABORT.
    pub async fn test_preempt(&self) -> Result<Option<String>, IoError> {
        let victim = ReservationKey::new(u64::from_le_bytes(random_bytes()) | 1);
        let properties = self.properties.clone();
        let preempt = move |path: &Path| {
            let key = path.key().ok_or(IoError::Failed("the path lost its key".into()))?;
            let kind = ReservationType::RegistrantsOnly;
            let command = properties.protocol.preempt(Preemption { key, victim, kind });
            match path.send(&command) {
                Outcome::Conflict | Outcome::Good(_) => Ok(None),
                Outcome::Unsupported(_) => Ok(Some("the array has no PREEMPT AND ABORT".into())),
                other => path.result(&command, other).map(|_| None),
            }
        };
        let is_eligible = |path: &Path| path.key().is_some();
        let needs = Needs { is_eligible, is_urgent: true, timeout: TIMEOUT };
        self.run(needs, preempt).await.unwrap_or(Err(Array::unregistered()))
    }
}
