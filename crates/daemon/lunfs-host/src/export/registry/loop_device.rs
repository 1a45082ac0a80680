//! The upkeep of an export's loop device: it grows with its disk, and ends with its last user once
//! it has been mounted. Until then, tools such as mkfs open and close it, and must find it again.

use std::io;
use std::rc::Rc;
use std::time::{Duration, Instant};

use lunfs_core::FileId;
use lunfs_sys::loop_device::AttachedLoop;
use tokio::task;
use tokio::time::timeout;

use super::{Export, Exports};
use crate::export::keeper::{Errand, Keeper, UNMOUNTED_MAX};
use crate::export::one_file::FileState;

/// How often a device is examined before its mount.
const POLL_FOR_MOUNT: Duration = Duration::from_millis(50);
/// How often its size is compared with that of its disk, which another host may resize.
const POLL_FOR_GROWTH: Duration = Duration::from_secs(5);

impl Exports {
    /// Gives the loop devices of a disk its size.
    pub async fn grow_loop_devices(&self, disk: FileId) {
        let all = self.list.borrow().clone();
        for export in all.iter().filter(|export| export.id == disk) {
            export.grow_loop_device().await;
        }
    }
}

impl Export {
    pub(super) fn loop_device(&self) -> Option<AttachedLoop> {
        self.file_state()?.loop_device()
    }

    /// The task ends with the state. Each change of that, as by a repeated `lunfs attach`, gives
    /// the device its time for a mount again.
    pub(super) fn spawn_loop_upkeep(self: &Rc<Self>, state: &FileState) {
        let export = Rc::clone(self);
        let keeper = Rc::clone(&state.keeper);
        let mut changes = state.changed.subscribe();
        task::spawn_local(async move {
            let mut changed = Instant::now();
            let mut compared = changed;
            loop {
                let mut pause = Duration::MAX;
                if let Some(device) = export.loop_device() {
                    if compared.elapsed() >= POLL_FOR_GROWTH {
                        export.grow_loop_device().await;
                        compared = Instant::now();
                    }
                    pause = export.release_if_due(&keeper, device, changed.elapsed()).await;
                }
                match timeout(pause, changes.changed()).await {
                    Ok(Ok(())) => changed = Instant::now(),
                    Ok(Err(_)) => return,
                    Err(_) => {}
                }
            }
        });
    }

    /// Returns the time until the device is examined again.
    async fn release_if_due(
        &self,
        keeper: &Keeper,
        device: AttachedLoop,
        age: Duration,
    ) -> Duration {
        let errand = match device.ends_when_unused() {
            Ok(false) if age > UNMOUNTED_MAX => Errand::Release(device),
            Ok(false) if device.is_mounted() => Errand::ReleaseIfMounted(device),
            Ok(false) => return POLL_FOR_MOUNT,
            Ok(true) | Err(_) => return POLL_FOR_GROWTH,
        };
        match keeper.send_on(errand).await {
            Ok(()) => POLL_FOR_MOUNT,
            Err(error) => {
                self.warn_of(device, "does not end with its last user", &error);
                POLL_FOR_GROWTH
            }
        }
    }

    /// Releases the device of an export that has ended under it.
    pub(super) fn spawn_release(self: &Rc<Self>, state: &FileState, device: AttachedLoop) {
        let export = Rc::clone(self);
        let keeper = Rc::clone(&state.keeper);
        task::spawn_local(async move {
            if let Err(error) = keeper.send_on(Errand::Release(device)).await {
                export.warn_of(device, "does not end with its last user", &error);
            }
        });
    }

    async fn grow_loop_device(&self) {
        let Some(state) = self.file_state().filter(|state| !state.is_parked.get()) else { return };
        let Some((device, file)) = state.loop_device().zip(self.file.upgrade()) else { return };
        // After an error, the next comparison tries again.
        let Ok(size) = file.size().await else { return };
        let keeper = Rc::clone(&state.keeper);
        // Neither may delay the end of the export, for which the errand may wait.
        drop((state, file));
        if device.is_shorter_than(size).unwrap_or(false)
            && let Err(error) = keeper.send_on(Errand::Grow(device)).await
        {
            self.warn_of(device, "has not grown with its disk", &error);
        }
    }

    fn warn_of(&self, device: AttachedLoop, what: &str, error: &io::Error) {
        let node = device.node();
        tracing::warn!(event = "export", %error, "{} on {} {what}", node.display(), self.path);
    }
}
