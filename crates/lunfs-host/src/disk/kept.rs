//! A block device that is kept from other uses while a host is mounted from it.
//!
//! `mkfs`, `mount`, LVM, RAID and device mapper ask the kernel for a device for themselves alone,
//! and are told that it is busy while somebody has it so. The device may be a partition: then its
//! whole disk is busy, too. Of several hosts on one device one has it, and when that one ends, the
//! next.

use std::cell::RefCell;
use std::fs::File;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use tokio::task::{self, JoinHandle};

use super::{Source, SourceKind};

/// Pause before a device is asked for again that somebody else has.
const PAUSE: Duration = Duration::from_secs(1);

/// Keeps a device until it is dropped. Must be made inside a `LocalSet`.
pub struct Kept {
    device: Rc<RefCell<Option<File>>>,
    taking: JoinHandle<()>,
}

impl Kept {
    /// An image needs no keeping: nobody takes a file for a disk that is free.
    pub fn keep(disk: Arc<Source>) -> Kept {
        let device = Rc::default();
        let taking = task::spawn_local(take(disk, Rc::clone(&device)));
        Kept { device, taking }
    }
}

impl Drop for Kept {
    fn drop(&mut self) {
        self.taking.abort();
        self.device.take();
    }
}

async fn take(disk: Arc<Source>, device: Rc<RefCell<Option<File>>>) {
    while disk.kind() == SourceKind::BlockDevice {
        let source = Arc::clone(&disk);
        match task::spawn_blocking(move || source.open_exclusively()).await {
            Ok(Ok(None)) => tokio::time::sleep(PAUSE).await,
            Ok(Ok(taken)) => {
                device.replace(taken);
                return;
            }
            Ok(Err(e)) => {
                let path = disk.path().display();
                tracing::warn!(event = "kept", "{path} is not kept from other uses: {e}");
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
    use crate::disk::Access;
    use crate::format_guard::{foreign_user, in_use};
    use crate::ofd;
    use crate::scratch::{LoopDevice, Scratch, block_on};

    /// `mkfs` took the device of a mounted volume for a free one.
    #[test]
    fn nobody_formats_a_device_that_a_host_keeps() {
        let scratch = Scratch::image("kept", 64 << 20);
        let Some(device) = LoopDevice::attach(scratch.path(), 512) else { return };
        let open = || Arc::new(Source::open(&device.node, Access::ReadWrite).unwrap());
        let mkfs = || {
            let made = Command::new("mkfs.ext4").args(["-q", "-F"]).arg(&device.node).output();
            made.map_or(true, |made| made.status.success())
        };
        block_on(task::LocalSet::new().run_until(async {
            let (one, two) = (open(), open());
            let first = Kept::keep(Arc::clone(&one));
            while first.device.borrow().is_none() {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
            let second = Kept::keep(two);
            if Command::new("mkfs.ext4").arg("-V").output().is_ok() {
                assert!(!mkfs(), "it is busy");
            }
            // Of a host it is seen that it is one.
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
