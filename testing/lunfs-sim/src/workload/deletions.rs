//! Leaves deleted files partly freed, and reads them from hosts that have no handle (R13).

use lunfs_core::{FileId, Kind};

use super::{Next, Worker};
use crate::lun::faults::MILLISECOND;

/// Freeing begins once the other hosts have polled their doorbells.
const FREEING_DELAY: u64 = 250 * MILLISECOND;
/// How often a watched file is examined.
const STATS: u32 = 6;

impl Worker {
    pub(super) async fn remove_and_leave(&self) -> Next {
        let next = self.remove().await;
        if self.rng.percent(60) {
            self.world.executor.sleep(self.rng.below(FREEING_DELAY)).await;
            // A brief mount recovers no dead host, so hosts stay mounted at the end.
            if !self.world.is_quiet.get() {
                self.process.leave.raise();
            }
        }
        next
    }

    /// Repeats `stat` on a file that was looked up. It has its size until it is gone.
    pub(super) async fn watch(&self, number: u64, file: FileId) -> Result<(), Next> {
        let model = &self.world.model;
        for _ in 0..STATS {
            self.world.executor.sleep(self.rng.below(FREEING_DELAY / 2)).await;
            if self.process.leave.is_raised() {
                break;
            }
            let observation = model.begin_observation();
            let _step = self.world.progress.begin(self.owner, "getattr");
            match self.volume.files.getattr(file).await {
                Ok(attr) => {
                    model.check_size(number, attr.size, self.owner, observation.from);
                }
                Err(error)
                    if error.kind == Kind::Stale
                        && model.with_file(number, |file| file.is_unlinking) =>
                {
                    return Err(Next::Continue);
                }
                Err(error) => return Err(self.check_error("getattr", &error)),
            }
        }
        Ok(())
    }
}
