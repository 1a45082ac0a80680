//! Prepares a daemon before 0.5.0 for its restart.
//!
//! Its redo logs keep entries that others have overwritten since, and its successor cannot tell
//! which. It flushes a file and empties its log when it admits a client, so this command connects.

use std::collections::BTreeSet;
use std::io::{self, Write as _};
use std::os::unix::net::UnixStream;
use std::time::Duration;

use anyhow::{Context, Result};
use lunfs_api::reply::{Export, ExportState};
use lunfs_api::request::{self, Protocol};
use lunfs_client::location;
use lunfs_sys::Mount;

/// The flags of an NBD client, and the option that ends its handshake.
const ABORT: &[u8] = b"\0\0\0\x01IHAVEOPT\0\0\0\x02\0\0\0\0";
const FLUSH_TIMEOUT: Duration = Duration::from_secs(30);

/// Whether a daemon of this version needs [`empty_redo_logs`].
pub fn keeps_entries(version: &str) -> bool {
    ["0.0.", "0.3.", "0.4."].iter().any(|older| version.starts_with(older))
}

/// Has the daemon flush each file that a client may write, if its path still leads to it.
pub fn empty_redo_logs(mount: &Mount) -> Result<()> {
    let is_written = |export: &Export| {
        let has_moved = matches!(
            export.state,
            Some(ExportState::Moved | ExportState::Replaced | ExportState::Deleted)
        );
        export.clients > 0 && !export.read_only && !has_moved
    };
    let exports = location::call(mount, request::Exports)?.into_iter().filter(is_written);
    for path in BTreeSet::from_iter(exports.filter_map(|export| export.path)) {
        flush(mount, &path).with_context(|| format!("cannot flush {path}; nothing was done"))?;
    }
    Ok(())
}

/// Through an export of its own: the guest's may admit no second client.
fn flush(mount: &Mount, path: &str) -> Result<()> {
    let socket = format!("/run/lunfs/restart-{}.nbd", std::process::id());
    let export = request::Export {
        protocol: Protocol::Nbd,
        path: path.into(),
        socket: socket.clone(),
        read_only: false,
        snapshot: None,
        since: None,
        queues: None,
        shared: true,
        raw: true,
        uid: None,
        gid: None,
        mode: None,
        mount_id: None,
        incoming: false,
        managed: false,
        tpm: false,
        pid_file: None,
    };
    location::call(mount, export)?;
    let connected = connect(&socket);
    location::call(mount, request::Unexport { socket: Some(socket), path: None, force: true })?;
    Ok(connected?)
}

/// Returns when the daemon has admitted or refused this client. It refuses if another host writes
/// the disk, and then has no entries.
fn connect(socket: &str) -> io::Result<()> {
    let mut stream = UnixStream::connect(socket)?;
    stream.set_read_timeout(Some(FLUSH_TIMEOUT))?;
    stream.write_all(ABORT)?;
    match io::copy(&mut stream, &mut io::sink()) {
        Err(e) if e.kind() == io::ErrorKind::ConnectionReset => Ok(()),
        read => read.map(drop),
    }
}
