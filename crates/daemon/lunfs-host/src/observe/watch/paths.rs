//! Follows the paths of the LUN by the kernel's state of their disks or controllers.
//!
//! No command is sent: on a dead path it would block its thread, and with it the daemon's exit,
//! until the transport gives up. The transport blocks a disk once it has noticed the loss.

use std::os::fd::AsFd as _;
use std::time::Duration;

use lunfs_api::watch::Path;
use lunfs_core::env::Instant;

use crate::array::{Port, Sysfs};
use crate::lun::{Source, SourceKind};

/// How long a removed path counts as lost, unless a new one replaces it.
const REMOVED_TIME: Duration = Duration::from_secs(24 * 60 * 60);
const REMOVED: &str = "removed";

/// The device of a source, if that is a whole LUN.
pub(super) fn device_of(source: &Source) -> Option<Sysfs> {
    let stat = rustix::fs::fstat(source.as_fd()).ok();
    Sysfs::of(stat.filter(|_| source.kind() == SourceKind::BlockDevice)?.st_rdev).ok()
}

/// Reads the present paths from sysfs.
pub(super) fn read(device: &Sysfs) -> Vec<Path> {
    let path = |port: Port| Path { is_up: port.is_up(), device: port.name, state: port.state };
    device.ports().into_iter().map(path).collect()
}

/// The paths, each with the time at which it was last present.
#[derive(Default)]
pub(super) struct Paths(Vec<(Path, Instant)>);

impl Paths {
    pub fn list(&self) -> Vec<Path> {
        self.0.iter().map(|(path, _)| path.clone()).collect()
    }

    /// Applies a reading, and returns the paths that were lost or restored. One that comes back may
    /// have another name.
    pub fn update(&mut self, present: Vec<Path>, now: Instant) -> Vec<Path> {
        let (known, new): (Vec<Path>, Vec<Path>) = present
            .into_iter()
            .partition(|path| self.0.iter().any(|(old, _)| old.device == path.device));
        let (mut new, mut changed) = (new.into_iter(), Vec::new());
        for (old, seen) in &mut self.0 {
            let same = known.iter().find(|path| path.device == old.device).cloned();
            let next = same.or_else(|| new.next()).inspect(|_| *seen = now);
            let removed = || Path { state: REMOVED.into(), is_up: false, ..old.clone() };
            let next = next.unwrap_or_else(removed);
            changed.extend((next.is_up != old.is_up).then(|| next.clone()));
            *old = next;
        }
        for path in new {
            changed.extend((!path.is_up).then(|| path.clone()));
            self.0.push((path, now));
        }
        self.0.retain(|(_, seen)| now.since(*seen) < REMOVED_TIME);
        changed
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_loss_and_return_is_reported_once() {
        let mut paths = Paths::default();
        let path = |(name, state): (&str, &str)| Path {
            device: name.into(),
            state: state.into(),
            is_up: state == "running",
        };
        for (hour, present, changed, count) in [
            (0, "a:running b:blocked", "b:blocked", 2),
            (0, "a:running b:transport-offline", "", 2),
            (0, "a:running b:running", "b:running", 2),
            (0, "a:running", "b:removed", 2),
            (1, "a:running c:running", "c:running", 2),
            (1, "a:running c:running d:running", "", 3),
            (2, "a:running c:running", "d:removed", 3),
            (25, "a:running c:running", "", 2),
        ] {
            let present = present.split(' ').filter_map(|path| path.split_once(':'));
            let present = present.map(path).collect();
            let found = paths.update(present, Instant(hour * 3600 * 1_000_000_000));
            let found: Vec<_> =
                found.iter().map(|it| format!("{}:{}", it.device, it.state)).collect();
            assert_eq!((found.join(" "), paths.list().len()), (changed.into(), count));
        }
    }
}
