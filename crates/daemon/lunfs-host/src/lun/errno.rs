//! Translates the kernel's errors of reads, writes and flushes. The core decides what follows.

use std::{fs, io};

use lunfs_core::env::{Instant, IoError};

use super::source::{Source, SourceKind};

/// The operation of a request.
#[derive(Clone, Copy)]
pub enum Op {
    Read,
    Write { fua: bool, until: Instant },
    Flush,
}

/// What is known about the storage below a failed request.
#[derive(Clone, Copy, Debug)]
pub struct Storage {
    /// `ENOSPC` means a full thin pool. For an image it comes from a local file system, whose state
    /// after a failed allocation is unknown.
    pub is_device: bool,
    /// A FUA write is one command. Otherwise the kernel flushes after it, and does not report which
    /// step failed.
    pub has_plain_fua: bool,
}

impl Storage {
    /// Reads sysfs, so it is for failures only.
    pub fn of(source: &Source) -> Storage {
        let is_device = source.kind() == SourceKind::BlockDevice;
        let is = |name, value: &str| device_attribute(source, name).is_some_and(|it| it == value);
        let has_plain_fua =
            is_device && (is("queue/fua", "1") || is("queue/write_cache", "write through"));
        Storage { is_device, has_plain_fua }
    }
}

/// An attribute of a block device in sysfs.
pub(super) fn device_attribute(source: &Source, name: &str) -> Option<String> {
    let number = rustix::fs::fstat(source).ok()?.st_rdev;
    let device = format!("/sys/dev/block/{}:{}", libc::major(number), libc::minor(number));
    let read = |parent: &str| fs::read_to_string(format!("{device}/{parent}{name}"));
    // A partition uses the queue of its parent device.
    Some(read("").or_else(|_| read("../")).ok()?.trim().into())
}

/// The meaning of `errno` for the request that `what` describes.
pub fn translate(errno: i32, op: Op, what: &str, storage: Storage) -> IoError {
    let error = io::Error::from_raw_os_error(errno);
    let why = format!("{what}: {}", explain(&error));
    match (op, errno) {
        // The block layer tries no other path after either of these two.
        (_, libc::EBADE) => IoError::Refused(what.into()),
        (Op::Write { fua, .. }, libc::ENOSPC)
            if storage.is_device && (!fua || storage.has_plain_fua) =>
        {
            IoError::PoolFull(format!("{what}: {error}"))
        }
        (Op::Read, _) => IoError::Failed(why),
        (Op::Write { fua: false, .. }, _) => IoError::InDoubt(why),
        (Op::Write { fua: true, .. } | Op::Flush, _) => IoError::Unflushed(why),
    }
}

/// The text of an error of the storage, with its cure if there is one.
pub fn explain(error: &io::Error) -> String {
    match error.kind() {
        io::ErrorKind::StorageFull => format!(
            "{error}: the storage below the volume is full, and synced data is safe. Free some \
             space there, then try again"
        ),
        _ => error.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_space_is_a_full_pool_only_on_a_device_and_where_no_flush_can_have_failed() {
        let write = |fua| Op::Write { fua, until: Instant::FAR };
        for (is_device, has_plain_fua, expected) in [
            (true, true, ["PoolFull", "PoolFull", "Unflushed"]),
            (true, false, ["PoolFull", "Unflushed", "Unflushed"]),
            (false, false, ["InDoubt", "Unflushed", "Unflushed"]),
        ] {
            for (op, name) in [write(false), write(true), Op::Flush].into_iter().zip(expected) {
                let error = translate(libc::ENOSPC, op, "", Storage { is_device, has_plain_fua });
                assert!(format!("{error:?}").starts_with(name), "{error:?} is not {name}");
            }
        }
    }
}
