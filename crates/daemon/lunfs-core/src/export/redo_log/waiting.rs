//! Files whose daemon has died while their clients are still running.

use lunfs_format::{Holder, Timestamp};
use lunfs_rules::loop_client;

use super::LogLocation;
use crate::error::{Kind, Result};
use crate::export::machine::{Client, Open};
use crate::types::{Boxed, FileId};
use crate::volume::Volume;

/// A dead daemon's log with clients that have not reconnected.
pub struct WaitingVm {
    /// The exported file.
    pub file: FileId,
    /// Its change time at the last flush, in nanoseconds since the epoch; 0 if unknown.
    durable_ctime: u64,
    location: LogLocation,
    /// The incarnation that last served the clients.
    served_by: Option<Holder>,
    /// The clients that it has left in the log.
    listed: Vec<Client>,
}

impl WaitingVm {
    /// `None` if the log's daemon lives, or none of its clients does.
    pub fn at(location: LogLocation, file: FileId) -> Result<Option<WaitingVm>> {
        let Some(header) = location.read_header(Open::Locked)? else { return Ok(None) };
        let vm = WaitingVm {
            file,
            durable_ctime: header.durable_ctime,
            location,
            served_by: header.served_by(),
            listed: header.clients,
        };
        Ok((!vm.clients().is_empty()).then_some(vm))
    }

    /// The live clients that have not reconnected. A daemon that admits one of them rewrites the
    /// header with its own incarnation. While the log cannot be read, all count as waiting.
    pub fn clients(&self) -> Vec<Client> {
        match self.location.header() {
            Ok(Some(header)) if header.served_by() == self.served_by => {
                self.location.alive(&header.clients)
            }
            Ok(_) => Vec::new(),
            Err(_) => self.location.alive(&self.listed),
        }
    }

    /// Refuses the clients for their lifetime if the file is older than their last flush, which
    /// means that the LUN was restored (R25). Must precede any change of the file by this mount.
    pub fn refuse_if_restored<'a>(&'a self, volume: &'a Volume) -> Boxed<'a, bool> {
        Box::pin(async move {
            let is_older = match volume.files.getattr(self.file).await {
                Ok(attr) => is_restored(volume, attr.ctime, self.durable_ctime),
                // The file was created after the restored state, or deleted by another host. A new
                // file may get the same ID.
                Err(e) => matches!(e.kind, Kind::NotFound | Kind::Stale),
            };
            if is_older {
                self.refuse();
            }
            is_older
        })
    }

    fn refuse(&self) {
        tracing::error!(
            event = "export",
            "the disk of {} is missing or older than its last flush: another host has moved or \
             deleted it, or the volume was restored; the disk is refused to it: stop this VM and \
             start it again",
            self.label()
        );
        let refusing = || match self.location.open(Open::Locked)? {
            Some(log) => self.location.refuse_clients(&*log),
            None => Ok(()),
        };
        if let Err(e) = refusing() {
            tracing::error!(event = "export", "cannot store the refusal: {e}");
        }
    }

    /// Names their processes.
    pub fn label(&self) -> String {
        let label = |Client { pid, .. }| match self.location.machine.process_name(pid) {
            Some(name) => format!("process {pid} ({name:?})"),
            None => loop_client::label(pid),
        };
        let mut labels = Vec::from_iter(self.clients().into_iter().map(label));
        labels.dedup();
        labels.join(", ")
    }
}

/// Whether a change time is older than one that a flush made durable. If the clock was set back
/// since, change times prove nothing.
pub(in crate::export) fn is_restored(volume: &Volume, ctime: Timestamp, durable: u64) -> bool {
    nanoseconds(ctime) < durable && durable <= nanoseconds(volume.device.wall())
}

/// A time as the log's header stores it.
pub(in crate::export) fn nanoseconds(at: Timestamp) -> u64 {
    at.seconds.cast_unsigned().wrapping_mul(1_000_000_000).wrapping_add(at.nanos.into())
}
