//! Holds a block device open with `O_EXCL` while a volume on it is mounted.
//!
//! `mkfs`, `mount`, LVM, RAID and device mapper open devices exclusively and so get EBUSY. For a
//! partition, the whole device is busy too. Of several hosts on one device, one holds it, and
//! another takes over when that host exits.

use std::cell::RefCell;
use std::fs::File;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use tokio::task::{self, JoinHandle};

use super::{Source, SourceKind};

/// Delay before a busy device is retried.
const PAUSE: Duration = Duration::from_secs(1);

/// Holds a device exclusively until dropped. Must be created inside a `LocalSet`.
pub struct ExclusiveOpen {
    device: Rc<RefCell<Option<File>>>,
    opening: JoinHandle<()>,
}

impl ExclusiveOpen {
    /// Does nothing for an image file, which cannot be mistaken for an unused device.
    pub fn start(lun: Arc<Source>) -> ExclusiveOpen {
        let device = Rc::default();
        let opening = task::spawn_local(take(lun, Rc::clone(&device)));
        ExclusiveOpen { device, opening }
    }

    #[cfg(test)]
    pub(crate) fn is_held(&self) -> bool {
        self.device.borrow().is_some()
    }
}

impl Drop for ExclusiveOpen {
    fn drop(&mut self) {
        self.opening.abort();
        self.device.take();
    }
}

async fn take(lun: Arc<Source>, device: Rc<RefCell<Option<File>>>) {
    while lun.kind() == SourceKind::BlockDevice {
        let source = Arc::clone(&lun);
        match task::spawn_blocking(move || source.open_exclusively()).await {
            Ok(Ok(None)) => tokio::time::sleep(PAUSE).await,
            Ok(Ok(taken)) => {
                device.replace(taken);
                return;
            }
            Ok(Err(e)) => {
                let path = lun.path().display();
                tracing::warn!(event = "kept", "cannot open {path} exclusively: {e}");
                return;
            }
            Err(_) => return,
        }
    }
}
