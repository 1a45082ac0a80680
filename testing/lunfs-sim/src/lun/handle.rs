//! The LUN handle of one process.

use std::rc::Rc;

use futures_util::future::{LocalBoxFuture, join_all};
use lunfs_core::env::{
    Capabilities, Clock, Compared, Instant, IoError, Lun, Offload, Reservations,
};
use lunfs_core::{DirectLun, Segment};

use super::SharedLun;
use super::array::HostReservations;
use super::faults::Request;
use super::medium::Bytes;
use super::op::{Command, Outcome};
use crate::clock::HostClock;
use crate::executor::Owner;

type Completion<T> = LocalBoxFuture<'static, Result<T, IoError>>;

/// A process's path to the LUN. Requests are submitted when the method is called, not when the
/// future is polled, except for a compare-and-write that must lock its unit.
pub struct HostLun {
    lun: Rc<SharedLun>,
    owner: Owner,
    clock: HostClock,
    /// The payload of requests without data.
    empty: Bytes,
}

impl HostLun {
    /// Creates the handle of `owner`, whose lease is measured with `clock`.
    pub fn new(lun: &Rc<SharedLun>, owner: Owner, clock: &HostClock) -> HostLun {
        let empty = Rc::new(Vec::new());
        HostLun { lun: Rc::clone(lun), owner, clock: clock.clone(), empty }
    }

    fn command(&self, request: Request, at: u64, len: u64, until: Instant) -> Command {
        let data = Rc::clone(&self.empty);
        let is_scsi = request == Request::Compare;
        Command { request, at, len, data, expect: None, fua: false, is_scsi, path: None, until }
    }

    /// Writes a sector over one path, without comparing.
    pub(super) fn write_once(
        &self,
        path: usize,
        at: u64,
        data: Vec<u8>,
        until: Instant,
    ) -> Completion<()> {
        let command = self.command(Request::Compare, at, data.len() as u64, until);
        let command = Command { data: Rc::new(data), fua: true, path: Some(path), ..command };
        self.submit(command, |_| Some(()))
    }

    fn read_by(&self, is_scsi: bool, at: u64, len: usize) -> Completion<Vec<u8>> {
        let command = self.command(Request::Read, at, len as u64, Instant::FAR);
        self.submit(Command { is_scsi, ..command }, |outcome| match outcome {
            Outcome::Data(data) => Some(data),
            Outcome::Done | Outcome::Compared(_) => None,
        })
    }

    fn submit<T: 'static>(
        &self,
        command: Command,
        open: impl FnOnce(Outcome) -> Option<T> + 'static,
    ) -> Completion<T> {
        let now = self.clock.now();
        if command.request.changes() && now >= command.until {
            return Box::pin(std::future::ready(Err(IoError::LeaseExpired)));
        }
        let wait = self.lun.submit(self.owner, command, now);
        Box::pin(async move {
            let outcome = wait.await?;
            Ok(open(outcome).expect("the outcome matches the kind of request"))
        })
    }
}

impl DirectLun for HostLun {
    type Buffer = Vec<u8>;
    const UNIT: u64 = 512;

    async fn read_range(&self, at: u64, len: usize) -> Result<Vec<u8>, IoError> {
        self.read(at, len).await
    }

    async fn write_segments(
        &self,
        segments: &[Segment],
        until: Instant,
        data: Vec<u8>,
    ) -> (Vec<u8>, Vec<IoError>) {
        let mut rest = &data[..];
        let writes = segments.iter().map(|Segment { at, len }| {
            let part = rest.split_off(..*len as usize).expect("the segments match the data");
            self.write(at.expect("a direct write has no holes"), part.to_vec(), false, until)
        });
        let errors = join_all(writes).await.into_iter().filter_map(Result::err).collect();
        (data, errors)
    }
}

fn done(outcome: Outcome) -> Option<()> {
    matches!(outcome, Outcome::Done).then_some(())
}

impl Lun for HostLun {
    fn capabilities(&self) -> Capabilities {
        let logical_block = u32::try_from(self.lun.unit()).unwrap_or(u32::MAX);
        Capabilities { logical_block, size: self.lun.size() }
    }

    fn read(&self, at: u64, len: usize) -> Completion<Vec<u8>> {
        self.read_by(false, at, len)
    }

    fn read_back(&self, at: u64, len: usize) -> Completion<Vec<u8>> {
        self.read_by(true, at, len)
    }

    fn reservations(&self) -> Option<Rc<dyn Reservations>> {
        let (lun, owner, clock) = (Rc::clone(&self.lun), self.owner, self.clock.clone());
        Some(Rc::new(HostReservations { machine: lun.machine_of(owner)?, lun, owner, clock }))
    }

    fn write(&self, at: u64, data: Vec<u8>, fua: bool, until: Instant) -> Completion<()> {
        let command = self.command(Request::Write, at, data.len() as u64, until);
        self.submit(Command { data: Rc::new(data), fua, ..command }, done)
    }

    fn flush(&self) -> Completion<()> {
        self.submit(self.command(Request::Flush, 0, 0, Instant::FAR), done)
    }

    fn has_plain_flush(&self) -> bool {
        true
    }

    fn compare_and_write(
        &self,
        at: u64,
        expect: Vec<u8>,
        new: Vec<u8>,
        until: Instant,
    ) -> Completion<Compared> {
        assert_eq!(expect.len(), new.len(), "compare-and-write at {at:#x}");
        let command = self.command(Request::Compare, at, new.len() as u64, until);
        let command = Command { data: Rc::new(new), expect: Some(expect), fua: true, ..command };
        let compared = |outcome| match outcome {
            Outcome::Compared(compared) => Some(compared),
            Outcome::Done | Outcome::Data(_) => None,
        };
        if !self.lun.shares_units.get() {
            return self.submit(command, compared);
        }
        let handle = HostLun::new(&self.lun, self.owner, &self.clock);
        Box::pin(async move {
            let _unit = handle.lun.lock_unit(handle.owner, at).await?;
            handle.submit(command, compared).await
        })
    }

    fn unmap_unit(&self) -> Result<lunfs_core::env::UnmapUnit, String> {
        let unit = lunfs_core::env::UnmapUnit { size: self.lun.unit(), offset: 0 };
        self.lun.is_thin.get().then_some(unit).ok_or_else(|| "the LUN is thick".into())
    }

    fn offload(&self, at: u64, len: u64, what: &Offload, until: Instant) -> Completion<()> {
        match what {
            Offload::Zeroes => self.write(at, vec![0; len as usize], false, until),
            _ => Box::pin(async { Err(IoError::Failed("there is no other LUN".into())) }),
        }
    }

    fn unmap(&self, at: u64, len: u64, until: Instant) -> Completion<()> {
        let command = self.command(Request::Unmap, at, len, until);
        self.submit(Command { data: Rc::new(self.lun.after_unmap(at, len)), ..command }, done)
    }
}
