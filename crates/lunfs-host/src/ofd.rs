//! Open-file-description locks: the marks by which programs of one machine meet on a source.
//!
//! Such a lock belongs to the open file description. The kernel drops it when the last reference to
//! that description is gone, and a request in flight holds one: so a mark on the description that
//! carries all I/O outlives every write in flight, also after SIGKILL.
//!
//! ```text
//! byte  0 .. size             data; never locked
//!       CAW_BASE  + offset    held while the block at `offset` is compared and written: a range as
//!                             long as what is written (the first versions took its first byte)
//!       LIFE_BASE + slot      held for the whole life of the program that runs `slot`
//! ```
//!
//! The two ranges are apart: who is stopped inside a compare-and-write, or alive for years, must
//! not keep others from its heartbeat record.

use std::fs;
use std::io;
use std::ops::Range;
use std::os::fd::{AsFd, AsRawFd};

/// First byte of the compare-and-write marks.
pub const CAW_BASE: u64 = 1 << 61;
/// First byte of the liveness locks.
pub const LIVENESS_BASE: u64 = 1 << 62;

/// Takes the mark at `byte` for this description; `false`: another description has it.
/// Taking it again is fine.
pub fn try_lock(file: impl AsFd, byte: u64) -> io::Result<bool> {
    try_lock_range(file, byte, 1)
}

/// The same for `count` marks from `byte` on: all or none.
pub fn try_lock_range(file: impl AsFd, byte: u64, count: u64) -> io::Result<bool> {
    match fcntl_lock(file, libc::F_OFD_SETLK, libc::F_WRLCK, byte, count) {
        Ok(_) => Ok(true),
        Err(e) if matches!(e.raw_os_error(), Some(libc::EAGAIN | libc::EACCES)) => Ok(false),
        Err(e) => Err(e),
    }
}

/// Takes `count` marks from `byte` together with others who only read; `false`: somebody has one
/// of them alone.
pub fn try_share(file: impl AsFd, byte: u64, count: u64) -> io::Result<bool> {
    match fcntl_lock(file, libc::F_OFD_SETLK, libc::F_RDLCK, byte, count) {
        Ok(_) => Ok(true),
        Err(e) if matches!(e.raw_os_error(), Some(libc::EAGAIN | libc::EACCES)) => Ok(false),
        Err(e) => Err(e),
    }
}

/// Gives the mark at `byte` back.
pub fn unlock(file: impl AsFd, byte: u64) -> io::Result<()> {
    unlock_range(file, byte, 1)
}

/// Gives `count` marks back.
pub fn unlock_range(file: impl AsFd, byte: u64, count: u64) -> io::Result<()> {
    fcntl_lock(file, libc::F_OFD_SETLK, libc::F_UNLCK, byte, count).map(drop)
}

/// The first of `count` bytes from `byte` that a mark of *another* description touches.
pub fn held_elsewhere(file: impl AsFd, byte: u64, count: u64) -> io::Result<Option<u64>> {
    find(file, libc::F_WRLCK, byte, count)
}

/// The same of marks that are not shared.
pub fn held_alone(file: impl AsFd, byte: u64) -> io::Result<bool> {
    Ok(find(file, libc::F_RDLCK, byte, 1)?.is_some())
}

/// Has a process a mark among these bytes, of any of its files? The kernel names no owner of an
/// open file description's lock, but shows such locks with the descriptor.
pub fn process_holds(pid: u32, bytes: &Range<u64>) -> io::Result<bool> {
    let descriptors = match fs::read_dir(format!("/proc/{pid}/fdinfo")) {
        Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(false),
        descriptors => descriptors?,
    };
    for descriptor in descriptors {
        // It may be closed by now.
        let shown = match fs::read_to_string(descriptor?.path()) {
            Err(e) if e.kind() == io::ErrorKind::NotFound => continue,
            shown => shown?,
        };
        if shown.lines().any(|line| is_lock_in(line, bytes)) {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Is this a line such as `lock: 1: OFDLCK ADVISORY WRITE -1 08:01:12 4096 8191` about these bytes?
fn is_lock_in(line: &str, bytes: &Range<u64>) -> bool {
    let Some(lock) = line.strip_prefix("lock:") else { return false };
    let mut fields = lock.split_whitespace().rev();
    let last = fields.next().map(|last| last.parse().unwrap_or(u64::MAX));
    let first = fields.next().and_then(|first| first.parse::<u64>().ok());
    first.zip(last).is_some_and(|(first, last)| first < bytes.end && last >= bytes.start)
}

fn find(file: impl AsFd, kind: i32, byte: u64, count: u64) -> io::Result<Option<u64>> {
    let found = fcntl_lock(file, libc::F_OFD_GETLK, kind, byte, count)?;
    let held = i32::from(found.l_type) != libc::F_UNLCK;
    Ok(held.then(|| u64::try_from(found.l_start).unwrap_or(byte).max(byte)))
}

fn fcntl_lock(
    file: impl AsFd,
    command: i32,
    kind: i32,
    byte: u64,
    count: u64,
) -> io::Result<libc::flock> {
    let offset = |n: u64| i64::try_from(n).map_err(|_| io::ErrorKind::InvalidInput);
    let short = |n: i32| i16::try_from(n).map_err(|_| io::ErrorKind::InvalidInput);
    let mut lock = libc::flock {
        l_type: short(kind)?,
        l_whence: short(libc::SEEK_SET)?,
        l_start: offset(byte)?,
        l_len: offset(count)?,
        l_pid: 0,
    };
    // SAFETY: `lock` is a valid `flock` for the whole call; the descriptor is borrowed.
    let answer = unsafe { libc::fcntl(file.as_fd().as_raw_fd(), command, &raw mut lock) };
    if answer == -1 { Err(io::Error::last_os_error()) } else { Ok(lock) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::scratch::Scratch;

    #[test]
    fn marks_of_two_descriptions_exclude_each_other() {
        let scratch = Scratch::image("marks", 4096);
        let (a, b) = (scratch.open(), scratch.open());
        assert!(try_lock(&a, LIVENESS_BASE + 3).unwrap());
        assert!(try_lock(&a, LIVENESS_BASE + 3).unwrap(), "one's own mark is no obstacle");
        assert!(!try_lock(&b, LIVENESS_BASE + 3).unwrap());
        assert!(try_lock(&b, LIVENESS_BASE + 4).unwrap());
        let shown = |bytes| process_holds(std::process::id(), &bytes).unwrap();
        assert!(shown(LIVENESS_BASE..LIVENESS_BASE + 4) && !shown(CAW_BASE..LIVENESS_BASE));
        assert_eq!(held_elsewhere(&b, LIVENESS_BASE, 1024).unwrap(), Some(LIVENESS_BASE + 3));
        assert_eq!(held_elsewhere(&a, LIVENESS_BASE, 1024).unwrap(), Some(LIVENESS_BASE + 4));
        assert_eq!(
            held_elsewhere(&a, LIVENESS_BASE + 3, 1).unwrap(),
            None,
            "own marks are not seen"
        );
        let (c, d) = (scratch.open(), scratch.open());
        assert!(!try_share(&c, LIVENESS_BASE, 8).unwrap(), "somebody has one of them alone");
        assert!(try_share(&c, LIVENESS_BASE + 8, 8).unwrap());
        assert!(try_share(&d, LIVENESS_BASE + 8, 8).unwrap());
        assert!(!try_lock(&a, LIVENESS_BASE + 9).unwrap());
        assert!(
            !held_alone(&a, LIVENESS_BASE + 9).unwrap()
                && held_alone(&b, LIVENESS_BASE + 3).unwrap()
        );
        drop((c, d));
        unlock(&a, LIVENESS_BASE + 3).unwrap();
        assert!(try_lock(&b, LIVENESS_BASE + 3).unwrap());
        drop(b);
        assert_eq!(held_elsewhere(&a, LIVENESS_BASE, 1024).unwrap(), None);
    }
}
