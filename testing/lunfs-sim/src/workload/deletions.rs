//! Leaves deleted files partly freed, and reads them on hosts that have no handle (R13).

use lunfs_core::Kind;

use super::{Next, Worker};
use crate::lun::faults::MILLISECOND;
use crate::model::names::{name, parent};

/// Freeing begins once the other hosts have polled their doorbells.
const FREEING_DELAY: u64 = 200 * MILLISECOND;

impl Worker {
    pub(super) async fn remove_and_leave(&self) -> Next {
        let Some((path, number, file)) = self.pick_file() else { return self.remove().await };
        let Some(dir) = self.id_at(parent(&path)) else { return Next::Continue };
        // No host can know a file that a crash may undo.
        let step = self.world.progress.begin(self.owner, "fsync");
        if let Err(error) = self.volume.data.fsync(file).await {
            return self.check_error("fsync", &error);
        }
        drop(step);
        let mut tree = (*self.tree()).clone();
        tree.remove(&path);
        let removing = self.volume.dirs.unlink(dir, name(&path).as_bytes());
        if let Err(next) = self.naming("unlink", tree, vec![number], removing).await {
            return next;
        }
        self.world.deleted.borrow_mut().insert(self.index, (number, file));
        self.world.executor.sleep(self.rng.below(FREEING_DELAY)).await;
        // A brief mount recovers no dead host, so hosts stay mounted at the end.
        if !self.world.is_quiet.get() && self.rng.percent(70) {
            self.process.leave.raise();
        }
        self.done()
    }

    /// Uses deleted files, as after a lookup just before. Each is whole until it is gone.
    pub(super) async fn stat_deleted(&self) -> Next {
        let model = &self.world.model;
        let deleted = self.world.deleted.borrow().clone();
        for (worker, (number, file)) in deleted {
            let observation = model.begin_observation();
            let step = self.world.progress.begin(self.owner, "getattr");
            let found = self.volume.files.getattr(file).await;
            drop(step);
            match found {
                Ok(attr) => {
                    model.check_size(number, attr.size, self.owner, observation.from);
                }
                Err(error) if error.kind == Kind::Stale => {
                    self.world.deleted.borrow_mut().remove(&worker);
                }
                Err(error) => return self.check_error("getattr", &error),
            }
        }
        self.lookup_shared().await
    }
}
