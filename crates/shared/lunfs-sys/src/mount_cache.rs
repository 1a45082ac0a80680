//! The parsed mount table, for lookups of many paths. The table has a line for each file export, so
//! reading it for each request would cost the square of their number.
//!
//! Invariant: a mount, unmount or remount in this namespace shows at once, since the kernel reports
//! it. Any other change, such as a renamed directory above a mount point, shows within `AGE_MAX`.

use std::fs::File;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use rustix::event::{PollFd, PollFlags, Timespec, poll};

use crate::mount_table::{self, OWN_TABLE};
use crate::{HostError, Mount, Result};

const AGE_MAX: Duration = Duration::from_millis(100);

struct Reading {
    /// Signals the changes since it was opened, but only to the first poll.
    changes: File,
    began: Instant,
    mounts: Arc<[Mount]>,
}

impl Reading {
    fn new(began: Instant) -> Result<Reading> {
        // Before the table is read, so that no change falls between the two.
        let changes = File::open(OWN_TABLE)
            .map_err(|e| HostError::io(format!("cannot read {OWN_TABLE}"), e))?;
        Ok(Reading { changes, began, mounts: mount_table::mounts()?.into() })
    }

    /// Returns itself unless it may be outdated.
    fn if_current(self, now: Instant) -> Option<Reading> {
        let mut polled = [PollFd::new(&self.changes, PollFlags::PRI)];
        let is_unchanged = poll(&mut polled, Some(&Timespec::default())) == Ok(0);
        (is_unchanged && now.duration_since(self.began) < AGE_MAX).then_some(self)
    }
}

/// All mounts visible to this process, oldest first.
pub fn recent_mounts() -> Result<Arc<[Mount]>> {
    static LAST: Mutex<Option<Reading>> = Mutex::new(None);
    let mut last = LAST.lock().unwrap_or_else(PoisonError::into_inner);
    let now = Instant::now();
    let current = last.take().and_then(|reading| reading.if_current(now));
    let reading = current.map_or_else(|| Reading::new(now), Ok)?;
    Ok(Arc::clone(&last.insert(reading).mounts))
}

impl Mount {
    /// Whether it is still mounted.
    pub fn is_mounted(&self) -> Result<bool> {
        Ok(recent_mounts()?.iter().any(|later| self.is(later)))
    }
}

#[cfg(test)]
mod tests {
    use lunfs_needs::test_needs;
    use rustix::mount::{MountFlags, UnmountFlags, mount, mount_remount, unmount};

    use super::*;

    #[test_needs(root)]
    fn a_reading_ends_with_each_change_of_the_table_and_with_its_age() {
        let dir = lunfs_harness::Scratch::dir("mount-cache");
        let point = dir.path();
        let began = Instant::now();
        let survives = |change: &dyn Fn()| {
            let reading = Reading::new(began).unwrap();
            change();
            reading.if_current(began).is_some()
        };
        assert!(!survives(&|| mount("none", point, "tmpfs", MountFlags::empty(), None).unwrap()));
        assert!(!survives(&|| mount_remount(point, MountFlags::RDONLY, "").unwrap()));
        assert!(!survives(&|| unmount(point, UnmountFlags::DETACH).unwrap()));
        assert!(Reading::new(began).unwrap().if_current(began + AGE_MAX).is_none());
        // Other tests may mount meanwhile.
        assert!((0..1000).any(|_| survives(&|| ())));
    }

    /// A client would send its request to the daemon of another mount with that device number.
    #[test_needs(root)]
    fn an_unmount_shows_at_once() {
        let dir = lunfs_harness::Scratch::dir("unmount-shows");
        for _ in 0..20 {
            mount("none", dir.path(), "tmpfs", MountFlags::empty(), None).unwrap();
            let mounted = mount_table::mounted_at(dir.path()).unwrap().unwrap();
            assert!(mounted.is_mounted().unwrap());
            unmount(dir.path(), UnmountFlags::DETACH).unwrap();
            assert!(!mounted.is_mounted().unwrap());
        }
    }
}
