//! Publishes the workloads of one mount and their troubles, so that all machines see them without
//! an agent here. A write may wait for the storage, so each has a thread of its own.

use std::path::Path;
use std::thread::JoinHandle;
use std::time::Duration;

use anyhow::Result;
use lunfs_api::ha::Lease;
use lunfs_rules::Instant;
use lunfs_rules::ha::cause::{Cause, Kind};
use lunfs_rules::ha::records::Roster;
use lunfs_sys::{boottime, locked};

use super::{Guarded, Table};
use crate::site::{Site, mount_of};

/// The pause after a failed write, as on a full volume. Readers then go by the locks.
const RETRY: Duration = Duration::from_secs(5);

/// The roster of one mount point.
#[derive(Default)]
pub struct Publisher {
    /// `None`: none of this guard is on the volume.
    written: Option<Roster>,
    writing: Option<JoinHandle<Result<Roster>>>,
    next_try: Instant,
}

impl Guarded {
    fn cause(&self) -> Option<Cause> {
        let has_qemu = self.qemu.as_ref().is_some_and(|qemu| !qemu.has_exited());
        match self.ticket.order.domain() {
            Some(_) if !has_qemu => Some(Cause::new(Kind::Starting, "it has no process")),
            Some(_) if !self.has_arrived && self.trouble.is_none() => {
                Some(Cause::new(Kind::Starting, "its guest has not run here yet"))
            }
            _ => self.trouble.clone(),
        }
    }
}

impl Publisher {
    /// Starts a write if one is due. Returns whether there is nothing left to do for now.
    pub fn publish(&mut self, table: &Table, point: &Path, lease: &Lease) -> bool {
        match self.writing.take_if(|thread| thread.is_finished()).map(JoinHandle::join) {
            Some(Ok(Ok(roster))) => self.written = Some(roster),
            Some(_) => self.next_try = boottime() + RETRY,
            None => {}
        }
        let mut roster = Roster { mount: mount_of(lease), ..Roster::default() };
        let is_own = |guarded: &&Guarded| {
            guarded.ticket.order.point() == point && guarded.ticket.order.volume == lease.volume
        };
        for guarded in locked(table).values().filter(is_own) {
            roster.workloads.extend(guarded.workload().map(|name| (name.into(), guarded.cause())));
        }
        let is_current =
            self.written.as_ref().map_or(roster.workloads.is_empty(), |written| *written == roster);
        if self.writing.is_none() && !is_current && boottime() >= self.next_try {
            let (site, poller) = (Site::for_records(point.into()), std::thread::current());
            let write = move || {
                let written = site.replace(&roster.mount.slot.to_string(), roster.clone());
                poller.unpark();
                written.map(|()| roster)
            };
            self.writing = std::thread::Builder::new().spawn(write).ok();
        }
        self.writing.is_none()
    }
}
