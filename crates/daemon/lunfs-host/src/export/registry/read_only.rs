//! Keeps exports from writing while their mount is read-only. The kernel refuses such a remount
//! while a process writes, but knows nothing of exports, and does not tell the daemon.

use std::fs::File;
use std::io;
use std::rc::Rc;

use lunfs_sys::{Mount, mounts};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::task;

use super::Exports;

impl Exports {
    /// Follows the mount table, in which `own` is the mount of this daemon.
    pub fn follow_mounts(self: &Rc<Self>, own: &Mount) -> io::Result<()> {
        self.mount.get_or_init(|| own.clone());
        let table = File::open("/proc/self/mountinfo")?;
        // SAFETY: the `File` keeps its descriptor open and unchanged.
        let table = unsafe { AsyncFd::register_with_interest(table, Interest::PRIORITY) }?;
        let exports = Rc::downgrade(self);
        task::spawn_local(async move {
            while let Ok(mut changed) = table.ready(Interest::PRIORITY).await {
                changed.clear_ready();
                let Some(exports) = exports.upgrade() else { return };
                exports.protect_from_writes();
            }
        });
        Ok(())
    }

    /// Applies the mount table to the writable exports.
    pub(super) fn protect_from_writes(&self) {
        let list = self.list.borrow();
        if list.iter().all(|export| export.read_only) {
            return;
        }
        let Ok(mut table) = mounts() else { return };
        table.retain(Mount::is_read_only);
        let is_read_only = |mount: &Mount| table.iter().any(|it| mount.is(it));
        for export in list.iter().filter(|export| !export.read_only) {
            let is_protected =
                self.mount.get().into_iter().chain(&export.through).any(is_read_only);
            if let Some(file) =
                export.file.upgrade().filter(|it| it.refuses_writes() != is_protected)
            {
                file.set_write_protected(is_protected);
                let does = if is_protected {
                    "refuses writes: its mount is read-only"
                } else {
                    "admits writes again"
                };
                tracing::warn!(event = "export", "{} {does}", export.label());
            }
        }
    }
}
