//! The mount table, and mounts that are removed at the end of a test.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use rustix::mount::UnmountFlags;

/// A mount(8) mount, unmounted on drop.
pub struct Mounted(pub PathBuf);

impl Mounted {
    pub fn at(point: PathBuf, arguments: &[&str]) -> Mounted {
        let made = Command::new("mount").args(arguments).arg(&point).status();
        assert!(made.expect("mount starts").success(), "{arguments:?}");
        Mounted(point)
    }
}

impl Drop for Mounted {
    fn drop(&mut self) {
        let _ = Command::new("umount").arg(&self.0).status();
    }
}

/// Whether `point` has a mount, of a live host or a dead one.
pub fn is_mounted(point: &Path) -> bool {
    points().iter().any(|at| at == point)
}

/// Removes a mount without its daemon, and fails the requests that wait for it.
pub fn detach(point: &Path) {
    let _ = rustix::mount::unmount(point, UnmountFlags::FORCE | UnmountFlags::DETACH);
}

/// Detaches all mounts below `dir`.
pub fn detach_below(dir: &Path) {
    points().iter().filter(|point| point.starts_with(dir)).for_each(|point| detach(point));
}

fn points() -> Vec<PathBuf> {
    let table = fs::read("/proc/self/mountinfo").expect("the mount table");
    let table = String::from_utf8_lossy(&table);
    table.lines().filter_map(|line| line.split(' ').nth(4)).map(PathBuf::from).collect()
}
