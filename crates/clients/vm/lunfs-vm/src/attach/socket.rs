//! The socket through which a domain reaches a disk by vhost-user-blk.
//!
//! Its path names the disk, like that of a file export. QEMU takes no image locks there, so the
//! start of the export refuses a second VM. The daemon would only let its requests wait.

use std::io::ErrorKind;
use std::os::unix::net::UnixDatagram;
use std::path::{Component, Path};
use std::time::Duration;

use anyhow::{Context, Result};
use lunfs_api::reply::NewExport;
use lunfs_api::request;
use lunfs_client::disk::Disk;
use lunfs_client::failure::{refuse, require};
use lunfs_client::wait::poll;
use lunfs_disks::finish;
use lunfs_format::xattr::SHARED_XATTR;
use lunfs_paths::resolve;
use lunfs_rules::disk_state::Operation;
use lunfs_sys::SOCKET_EXPORTS;
use lunfs_sys::text::encode;

use super::attachment::{MOVES_MAX, lock, lunfs, output_of, run};

/// The longest path of a Unix socket.
const PATH_MAX: usize = 107;
/// How long the last VM of a disk may take to leave it, with the flush of its writes.
const LEAVE_MAX: Duration = Duration::from_secs(5);

/// The disk that a path below [`SOCKET_EXPORTS`] names.
pub(crate) fn disk_of(socket: &str) -> Option<&str> {
    socket.strip_prefix(SOCKET_EXPORTS).filter(|disk| disk.starts_with('/'))
}

/// The socket of a disk, given by its absolute path or by any of its names in a pool.
pub(crate) fn path_of(disk: &str) -> Result<String> {
    let len_max = PATH_MAX - SOCKET_EXPORTS.len();
    require!(disk.len() <= len_max, Invalid, "its path has more than {len_max} bytes");
    let leaves = Path::new(disk).components().any(|part| part == Component::ParentDir);
    require!(!leaves, Invalid, "its path contains `..`");
    // libvirt 11.3 saves this path without escaping it, and then cannot read its own definition.
    let odd = disk.chars().find(|c| matches!(c, '&' | '<' | '\'') || c.is_control());
    if let Some(odd) = odd {
        refuse!(Invalid, "libvirt cannot store a socket whose path contains {odd:?}");
    }
    Ok(format!("{SOCKET_EXPORTS}{disk}"))
}

/// The start of a VM.
#[derive(Clone, Copy, Default)]
pub struct Start<'a> {
    /// The user of its QEMU, unless that is root.
    pub user: Option<u32>,
    /// It is the destination of a migration, so its source still has the disk.
    pub is_incoming: bool,
    /// Where its manager will write the ID of its QEMU, if that is known.
    pub pid_file: Option<&'a Path>,
}

/// Exports a disk at its socket. May be repeated until the VM has connected.
pub fn start(disk: &str, start: Start<'_>) -> Result<()> {
    let socket = path_of(disk)?;
    let mut real = finish::usable(Path::new(disk))?;
    for _ in 0..MOVES_MAX {
        let Err(error) = export(&real, &socket, start) else { return Ok(()) };
        // An export follows a move, but a failure may be due to one.
        let before = std::mem::replace(&mut real, finish::usable(Path::new(disk))?);
        if before == real {
            return Err(error);
        }
    }
    refuse!(Busy, "it keeps moving; try again")
}

fn export(real: &Path, socket: &str, start: Start<'_>) -> Result<()> {
    resolve::trusted_file(real)?;
    let disk = Disk::find(real)?;
    require!(
        disk.xattr(SHARED_XATTR)?.is_none(),
        Unsupported,
        "it has become a shared disk: switch back with `lunfs vm add --attachment file`"
    );
    let is_free = || ensure_free(&disk, socket, start);
    poll(LEAVE_MAX, || is_free().ok()).map_or_else(is_free, Ok)?;
    let _lock = lock(Path::new(socket))?;
    let mut export = lunfs();
    export.args(["export", "vhost-user-blk", "--managed", "--format=raw", "--socket", socket]);
    export.arg("--json").args(start.user.map(|user| format!("--owner={user}")));
    if let Some(path) = start.pid_file {
        export.arg("--pid-file").arg(path);
    }
    let reply = output_of(export.arg(lunfs_paths::pool::tree::with_suffix(real, "@")))?;
    // A guest holds its disk only once it has sent a request, so the other export is all that shows
    // a VM that is paused or just booting. Of two that start at once, at least one sees the other.
    let NewExport { warning, .. } = serde_json::from_slice(&reply)?;
    let (Some(other), false) = (warning, start.is_incoming) else { return Ok(()) };
    run(lunfs().args(["unexport", socket]))?;
    refuse!(Busy, "{other}: stop its VM there, or else `lunfs unexport` it there")
}

/// Whether nothing listens at a socket. Only root can tell. A socket of the wrong type finds a
/// listener without connecting to it.
pub(crate) fn is_unserved(socket: &str) -> bool {
    let probe = UnixDatagram::unbound().and_then(|probe| probe.connect(socket));
    probe.is_err_and(|why| matches!(why.kind(), ErrorKind::NotFound | ErrorKind::ConnectionRefused))
}

/// Fails if another VM uses the disk.
fn ensure_free(disk: &Disk, socket: &str, start: Start<'_>) -> Result<()> {
    let exports = disk.call(request::FindExports { key: encode(socket) })?;
    let is_used = exports.iter().any(|export| export.clients > 0);
    require!(!is_used, Busy, "another VM of this machine uses it");
    if start.is_incoming { Ok(()) } else { disk.check(Operation::Start) }
}

/// Ends the export of a disk, unless another VM has connected. One that stays ends by itself once
/// it is unused.
pub fn end(disk: &str) -> Result<()> {
    let socket = path_of(disk)?;
    if !Path::new(&socket).try_exists().with_context(|| format!("cannot find {socket}"))? {
        return Ok(());
    }
    run(lunfs().args(["unexport", &socket]))
}
