//! The mount table, and mounts that are removed at the end of a test.

use std::ffi::OsString;
use std::fs;
use std::os::unix::ffi::OsStringExt as _;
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

/// The mount points of all lunfs mounts, alive or dead, oldest first.
pub fn of_lunfs() -> Vec<PathBuf> {
    points_where(|line| line.contains(" - fuse.lunfs"))
}

fn points() -> Vec<PathBuf> {
    points_where(|_| true)
}

fn points_where(is_wanted: fn(&str) -> bool) -> Vec<PathBuf> {
    let table = fs::read("/proc/self/mountinfo").expect("the mount table");
    let lines = table.split(|byte| *byte == b'\n');
    let lines = lines.filter(|line| is_wanted(&String::from_utf8_lossy(line)));
    lines.filter_map(|line| line.split(|byte| *byte == b' ').nth(4)).map(unescape).collect()
}

/// The kernel writes blanks and backslashes as a backslash and three octal digits.
fn unescape(field: &[u8]) -> PathBuf {
    let mut pieces = field.split(|byte| *byte == b'\\');
    let mut path = pieces.next().unwrap_or_default().to_vec();
    for piece in pieces {
        let (digits, rest) = piece.split_at(3);
        path.push(digits.iter().fold(0, |byte, digit| byte * 8 + (digit - b'0')));
        path.extend(rest);
    }
    OsString::from_vec(path).into()
}
