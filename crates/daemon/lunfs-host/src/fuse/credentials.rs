//! The credentials that decide whether a request may use root's reserve and keep set-id bits.
//!
//! A file system that allows ID-mapped mounts gets IDs only with requests that create a file, on
//! all its mounts. They are the mapped owner of the new file, so root of a container may appear as
//! root. The effective IDs of the calling thread decide instead.
//!
//! Invariant: a caller that cannot be identified is unprivileged.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::path::Path;
use std::sync::LazyLock;
use std::time::Duration;

use lunfs_core::env::Instant;

use super::interrupts::Effect;
use crate::fuse_wire::request::{Operation, WriteKind};

/// `FUSE_INVALID_UIDGID`: the request carries no ID. No file has this owner or group.
const NO_ID: u32 = u32::MAX;
const REMEMBERED: Duration = Duration::from_millis(10);

/// A user and a group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Credentials {
    pub uid: u32,
    pub gid: u32,
}

impl Credentials {
    /// The credentials of the caller of `operation`, whose header has `self`. `of_thread` costs a
    /// system call, so it is not used for requests that change nothing.
    pub fn of_caller(
        self,
        operation: &Operation,
        of_thread: impl FnOnce() -> Option<Credentials>,
    ) -> Credentials {
        let is_doubtful = match self.uid {
            NO_ID => matches!(Effect::of(operation), Effect::Changes | Effect::Handles),
            // The kernel's own requests, such as a write-back, have zero too.
            _ => self.is_root() && creates_file(operation),
        };
        if is_doubtful { of_thread().unwrap_or(self) } else { self }
    }

    /// The effective IDs of a thread; `None` if it has exited or is outside our pid namespace.
    ///
    /// They are the owner of its directory. Reading `status` would be slower, and would hold the
    /// thread's address space, whose release may wait for a request that this thread must serve.
    pub fn of_thread(thread: u32) -> Option<Credentials> {
        static IS_OUR_PROC: LazyLock<bool> = LazyLock::new(|| {
            let own = std::process::id().to_string();
            std::fs::read_link("/proc/self").is_ok_and(|link| link == Path::new(&own))
        });
        let stat = IS_OUR_PROC.then(|| rustix::fs::stat(format!("/proc/{thread}")))?.ok()?;
        Some(Credentials { uid: stat.st_uid, gid: stat.st_gid })
    }

    pub fn is_root(self) -> bool {
        self.uid == 0
    }
}

/// The credentials of the threads that have recently written, by thread and handle.
#[derive(Default)]
pub struct Writers(RefCell<(Instant, BTreeMap<(u32, u64), Credentials>)>);

impl Writers {
    /// `Credentials::of_thread`, at most `REMEMBERED` old for direct writes, where the system call
    /// would cost a tenth of the request.
    pub fn of_thread(
        &self,
        thread: u32,
        operation: &Operation,
        now: Instant,
    ) -> Option<Credentials> {
        let Operation::Write { handle, kind: WriteKind { is_direct: true, .. }, .. } = operation
        else {
            return Credentials::of_thread(thread);
        };
        let (since, known) = &mut *self.0.borrow_mut();
        if now > *since + REMEMBERED {
            (*since, *known) = (now, BTreeMap::new());
        }
        Some(match known.entry((thread, *handle)) {
            Entry::Occupied(entry) => *entry.get(),
            Entry::Vacant(entry) => *entry.insert(Credentials::of_thread(thread)?),
        })
    }
}

fn creates_file(operation: &Operation) -> bool {
    matches!(
        operation,
        Operation::Create { .. }
            | Operation::Tmpfile { .. }
            | Operation::Mknod { .. }
            | Operation::Mkdir { .. }
            | Operation::Symlink { .. }
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_thread_decides_where_the_header_cannot() {
        let [root, user, none] = [0, 1000, NO_ID].map(|id| Credentials { uid: id, gid: id });
        let mkdir = Operation::Mkdir { name: Vec::new(), mode: 0, umask: 0 };
        let sync = Operation::Fsync { handle: 1, only_data: false };
        for (header, operation, thread, expected) in [
            (none, &sync, Some(root), root),
            (none, &sync, Some(user), user),
            (none, &sync, None, none),
            (none, &Operation::Statfs, Some(root), none),
            (root, &sync, Some(user), root),
            (root, &mkdir, Some(user), user),
            (root, &mkdir, None, root),
            (user, &mkdir, Some(root), user),
        ] {
            let found = header.of_caller(operation, || thread);
            assert_eq!(found, expected, "{header:?} {operation:?} {thread:?}");
        }
    }

    #[test]
    fn a_thread_has_its_effective_ids() {
        let (uid, gid) = (rustix::process::geteuid().as_raw(), rustix::process::getegid().as_raw());
        assert_eq!(Credentials::of_thread(std::process::id()), Some(Credentials { uid, gid }));
        assert_eq!(Credentials::of_thread(0), None);
    }
}
