//! Files whose daemon has died while their clients are still running.

use std::fs::{self, File};
use std::io;
use std::path::PathBuf;

use lunfs_core::FileId;
use lunfs_format::Holder;

use super::header::{Client, Header};
use super::paths::LogPaths;
use super::recovery::{header_at, lock_abandoned, read_header, refuse_clients};

/// A dead daemon's log with clients that have not reconnected.
#[derive(Debug)]
pub struct WaitingVm {
    /// The exported file.
    pub file: FileId,
    /// Its change time at the last flush, in nanoseconds since the epoch; 0 if unknown.
    pub durable_ctime: u64,
    path: PathBuf,
    /// The incarnation that last served the clients.
    served_by: Option<Holder>,
}

impl WaitingVm {
    /// All files of a volume for which a client waits.
    pub fn all(paths: &LogPaths) -> Vec<WaitingVm> {
        let found = paths.all().filter_map(|(file, path)| {
            let header = read_header(&lock_abandoned(&path).ok()??).ok()??;
            let (durable_ctime, served_by) = (header.durable_ctime, served_by(&header));
            Some(WaitingVm { file, durable_ctime, path, served_by })
        });
        found.filter(|awaited| awaited.clients().next().is_some()).collect()
    }

    /// The live clients that have not reconnected. A daemon that admits one of them rewrites the
    /// header with its own incarnation.
    pub fn clients(&self) -> impl Iterator<Item = Client> + use<> {
        let header = header_at(&self.path).filter(|header| served_by(header) == self.served_by);
        let clients = header.map(|header| header.clients).unwrap_or_default();
        clients.into_iter().filter(Client::is_alive)
    }

    /// Refuses the clients for their lifetime.
    pub fn refuse(&self) -> io::Result<()> {
        lock_abandoned(&self.path)?.map_or(Ok(()), |log: File| refuse_clients(&log))
    }

    /// Names their processes.
    pub fn label(&self) -> String {
        let mut paths: Vec<String> =
            self.clients().map(|client| process_label(client.pid)).collect();
        paths.dedup();
        paths.join(", ")
    }
}

/// Incarnations that only attempted a replay are listed before it.
fn served_by(header: &Header) -> Option<Holder> {
    header.incarnations.last().copied()
}

fn process_label(pid: u64) -> String {
    match fs::read_to_string(format!("/proc/{pid}/comm")).unwrap_or_default().trim_end() {
        "" => format!("process {pid}"),
        name => format!("process {pid} ({name:?})"),
    }
}
