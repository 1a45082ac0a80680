//! The keeper's process. It exits once it has neither a daemon nor a connection.
//!
//! A process cannot die while a FUSE request of its own is unanswered. So the keeper ends a
//! connection without a daemon as soon as all its clients were killed or detached.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::fd::{AsFd as _, AsRawFd as _, BorrowedFd, OwnedFd, RawFd};
use std::os::unix::ffi::OsStrExt as _;
use std::sync::Arc;
use std::time::{Duration, Instant};

use lunfs_sys::loop_device::AttachedLoop;
use lunfs_sys::process::is_exiting;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::net::{SocketAddrUnix, accept, getsockname};

use super::{Errand, KeeperCommand, LOOP_PID, Message, Record, UNMOUNTED_MAX, receive, send};
use crate::export::one_file::is_connected;
use crate::sys::identity::open_process;

/// How often the clients of connections without a daemon are examined.
const INTERVAL: Timespec = Timespec { tv_sec: 0, tv_nsec: 500_000_000 };
/// How long such a connection lasts without clients. Any access to its path waits meanwhile.
const UNUSED_MAX: Duration = Duration::from_secs(10);

#[derive(Clone, Copy, PartialEq, Eq)]
enum Owner {
    /// The daemon at this socket.
    Daemon(RawFd),
    NoneSince(Instant),
}

struct Kept {
    record: Record,
    fuse: Arc<File>,
    owner: Owner,
    /// Its loop device was told to end with its last user.
    is_released: bool,
}

impl Kept {
    fn is_abandoned(&self) -> bool {
        let Owner::NoneSince(since) = self.owner else { return false };
        let is_unused = match self.record.pids.len() {
            0 => since.elapsed() > UNUSED_MAX,
            count => (0..count).all(|index| has_left(&self.record, index)),
        };
        is_unused || !is_connected(&self.fuse)
    }

    /// Without a daemon, a device that was never mounted would keep its connection for ever.
    fn release_if_due(&mut self, keeper: KeeperCommand) {
        let Owner::NoneSince(since) = self.owner else { return };
        let is_due = since.elapsed() > UNMOUNTED_MAX || !is_connected(&self.fuse);
        if let Some(device) = self.record.loop_device.filter(|_| is_due && !self.is_released) {
            self.is_released = true;
            // After a failure, the device stays until `losetup --detach`.
            if let Ok(mut child) =
                Errand::Release(device).command(keeper).and_then(|mut it| it.spawn())
            {
                std::thread::spawn(move || child.wait());
            }
        }
    }
}

/// Whether the client at `index` has ended or is about to.
fn has_left(record: &Record, index: usize) -> bool {
    let pid = record.pids[index];
    if pid == LOOP_PID {
        return record.loop_device.is_some_and(AttachedLoop::has_ended);
    }
    let has_exited = |start: &u64| matches!(open_process(pid.unsigned_abs(), *start), Ok(None));
    record.starts.get(index).is_some_and(has_exited) || is_exiting(pid)
}

#[derive(Default)]
struct Connections(BTreeMap<u64, Kept>);

/// Runs the keeper on a listening socket, to which its first daemon has connected already.
pub fn run_keeper(listener: BorrowedFd<'_>, command: KeeperCommand) -> io::Result<()> {
    let (mut daemons, mut kept) = (vec![accept(listener)?], Connections::default());
    while !daemons.is_empty() || !kept.0.is_empty() {
        let sockets = daemons.iter().map(OwnedFd::as_fd).chain([listener]);
        let mut polled =
            Vec::from_iter(sockets.map(|it| PollFd::from_borrowed_fd(it, PollFlags::IN)));
        let is_alone = kept.0.values().any(|it| matches!(it.owner, Owner::NoneSince(_)));
        // Exiting on an error would take the disks from the guests.
        let _ = poll(&mut polled, is_alone.then_some(&INTERVAL));
        daemons.extend(accept(listener));
        kept.0.values_mut().for_each(|kept| kept.release_if_due(command));
        kept.end_abandoned();
        // Oldest first, so that a daemon's end is known before its successor's first message.
        daemons.retain(|daemon| kept.serve(daemon));
    }
    let address = SocketAddrUnix::try_from(getsockname(listener)?)?;
    fs::remove_file(OsStr::from_bytes(address.path_bytes().unwrap_or_default()))
}

impl Connections {
    /// Handles all messages of a daemon. Returns `false` if it is gone.
    fn serve(&mut self, daemon: &OwnedFd) -> bool {
        let owner = Owner::Daemon(daemon.as_raw_fd());
        loop {
            match receive(daemon) {
                Ok((Message::Keep(record), Some(fuse))) => {
                    let kept = Kept { record, fuse: Arc::new(fuse), owner, is_released: false };
                    self.0.insert(kept.record.id, kept);
                }
                // Without a descriptor, the outdated record must go too.
                Ok((Message::Forget(id) | Message::Keep(Record { id, .. }), _)) => {
                    self.0.remove(&id);
                }
                Ok((Message::Disown(id), _)) => self.disown(|kept| kept.record.id == id),
                // If it fails, the daemon is gone, which the next call reports.
                Ok((Message::Hello { claims }, _)) => drop(self.greet(daemon, claims)),
                Err(e) if e.kind() == ErrorKind::ConnectionReset => {
                    self.disown(|kept| kept.owner == owner);
                    return false;
                }
                Ok((Message::Ready { .. }, _)) | Err(_) => return true,
            }
        }
    }

    fn greet(&mut self, daemon: &OwnedFd, claims: bool) -> io::Result<()> {
        let free = self.0.values_mut().filter(|it| matches!(it.owner, Owner::NoneSince(_)));
        for kept in free.filter(|_| claims) {
            kept.owner = Owner::Daemon(daemon.as_raw_fd());
            send(daemon, &Message::Keep(kept.record.clone()), Some(&kept.fuse))?;
        }
        send(daemon, &Message::Ready { pid: std::process::id().cast_signed() }, None)
    }

    fn disown(&mut self, is_wanted: impl Fn(&Kept) -> bool) {
        let owner = Owner::NoneSince(Instant::now());
        self.0.values_mut().filter(|kept| is_wanted(kept)).for_each(|kept| kept.owner = owner);
    }

    fn end_abandoned(&mut self) {
        for (_, Kept { record, fuse, .. }) in self.0.extract_if(.., |_, kept| kept.is_abandoned()) {
            // What is left does no harm, and goes with the next export at this path.
            drop(record.mount(fuse).name().remove());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sys::identity::process_start;

    /// Each access to the export waited for as long as a stranger had the ID of its last client.
    #[test]
    fn a_client_has_left_if_another_process_has_its_id() {
        let pid = std::process::id();
        let start = process_start(pid).unwrap().unwrap();
        let record = Record {
            id: 1,
            path: String::new(),
            device: (0, 0),
            pids: vec![pid.cast_signed(); 3],
            starts: vec![start, start - 1],
            loop_device: None,
            state: serde_json::Value::Null,
        };
        assert_eq!([0, 1, 2].map(|index| has_left(&record, index)), [false, true, false]);
    }
}
