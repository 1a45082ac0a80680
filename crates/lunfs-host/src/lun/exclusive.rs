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

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;
    use crate::format_guard::{foreign_user, in_use};
    use crate::lun::Access;
    use crate::ofd;
    use crate::scratch::{LoopDevice, Scratch, block_on};

    /// `mkfs` treated the device of a mounted volume as unused.
    #[test]
    fn mkfs_refuses_the_device_of_a_mounted_volume() {
        let scratch = Scratch::image("kept", 64 << 20);
        let Some(device) = LoopDevice::attach(scratch.path(), 512) else { return };
        let open = || Arc::new(Source::open(&device.node, Access::ReadWrite).unwrap());
        let mkfs = || {
            let made = Command::new("mkfs.ext4").args(["-q", "-F"]).arg(&device.node).output();
            made.map_or(true, |made| made.status.success())
        };
        block_on(task::LocalSet::new().run_until(async {
            let (one, two) = (open(), open());
            let first = ExclusiveOpen::start(Arc::clone(&one));
            while first.device.borrow().is_none() {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
            let second = ExclusiveOpen::start(two);
            if Command::new("mkfs.ext4").arg("-V").output().is_ok() {
                assert!(!mkfs(), "it is busy");
            }
            // The liveness lock distinguishes a host from a foreign user.
            assert!(in_use(&device.node).unwrap().unwrap().contains("something else uses"));
            assert!(ofd::try_lock(&*one, ofd::LIVENESS_BASE).unwrap());
            assert_eq!(foreign_user(&device.node).unwrap(), None);
            drop(first);
            while second.device.borrow().is_none() {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
            drop(second);
            assert!(mkfs(), "it is free at once");
        }));
    }
}
