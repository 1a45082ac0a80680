//! The features of a FUSE connection, and what a server writes to /dev/fuse.

use std::fs::File;
use std::io::{self, IoSlice};

use rustix::io::Errno;

use super::codec::{self, Encoder};

/// Largest read and write of one request.
pub const WRITE_MAX: u32 = 1 << 20;
/// The implemented protocol version.
pub const VERSION: (u32, u32) = (7, 38);

/// Feature flags negotiated by INIT.
pub mod flag {
    pub const ASYNC_READ: u64 = 1 << 0;
    pub const POSIX_LOCKS: u64 = 1 << 1;
    pub const EXPORT_SUPPORT: u64 = 1 << 4;
    pub const BIG_WRITES: u64 = 1 << 5;
    pub const DONT_MASK: u64 = 1 << 6;
    pub const FLOCK_LOCKS: u64 = 1 << 10;
    pub const AUTO_INVAL_DATA: u64 = 1 << 12;
    pub const DO_READDIRPLUS: u64 = 1 << 13;
    pub const READDIRPLUS_AUTO: u64 = 1 << 14;
    pub const ASYNC_DIO: u64 = 1 << 15;
    pub const PARALLEL_DIROPS: u64 = 1 << 18;
    pub const POSIX_ACL: u64 = 1 << 20;
    pub const MAX_PAGES: u64 = 1 << 22;
    pub const SETXATTR_EXT: u64 = 1 << 29;
    pub const INIT_EXT: u64 = 1 << 30;
    pub const HAS_EXPIRE_ONLY: u64 = 1 << 35;
    pub const HAS_RESEND: u64 = 1 << 39;
    pub const ALLOW_IDMAP: u64 = 1 << 40;
}

/// `background`: asynchronous requests that the kernel may have outstanding.
pub fn init_reply(readahead: u32, flags: u64, background: u16) -> Vec<u8> {
    let [low, high] = [flags, flags >> 32].map(|half| (half & u64::from(u32::MAX)) as u32);
    let pages = u16::try_from(WRITE_MAX / 4096).expect("256");
    let out = Encoder::default().u32(VERSION.0).u32(VERSION.1).u32(readahead).u32(low);
    let out = out.u16(background).u16(background / 4 * 3).u32(WRITE_MAX);
    // Timestamp granularity: 1 ns.
    out.u32(1).u16(pages).u16(0).u32(high).bytes(&[0; 28]).0
}

/// Answers the request `unique`.
pub fn reply(device: &File, unique: u64, result: Result<&[u8], Errno>) {
    let (error, body) = result.map_or_else(|e| (-e.raw_os_error(), &[][..]), |body| (0, body));
    let head = codec::out_header(body.len(), error, unique);
    match rustix::io::writev(device, &[IoSlice::new(&head), IoSlice::new(body)]) {
        // The request or the whole connection was aborted.
        Ok(_) | Err(Errno::NOENT | Errno::NODEV) => {}
        Err(e) => tracing::error!(event = "fuse", error = %e, "the kernel rejected a reply"),
    }
}

/// Makes the kernel send all requests again that were read and not answered.
pub fn resend(device: &File) -> io::Result<()> {
    const NOTIFY_RESEND: i32 = 7;
    Ok(rustix::io::write(device, &codec::out_header(0, NOTIFY_RESEND, 0)).map(drop)?)
}
