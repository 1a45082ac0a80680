//! The keeper: a process that has the FUSE connections of a mount's file exports, with their state,
//! while one daemon follows another. `process` is that process, and `link` the daemon's side.
//! `offer` passes connections to the daemon of another volume, with the same messages.
//! `errand` runs the same program for a moment, to change a loop device.
//!
//! Invariants:
//! - A connection belongs to at most one daemon. The next gets it only after the keeper has read
//!   every message of the previous one, and has seen its socket close.
//! - The keeper outlives upgrades, so every later version must speak these messages.

mod errand;
mod link;
mod offer;
mod process;

use std::fs::File;
use std::io::{self, IoSlice, IoSliceMut};
use std::mem::MaybeUninit;
use std::os::fd::AsFd;
use std::sync::Arc;

use lunfs_sys::loop_device::AttachedLoop;
use lunfs_sys::text::decode;
use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer,
    SendAncillaryMessage, SendFlags, recvmsg, sendmsg,
};
use serde::{Deserialize, Serialize};

use super::one_file::FileMount;

pub use errand::{Errand, UNMOUNTED_MAX, run_errand};
pub use link::{Keeper, KeeperCommand};
pub use offer::{Offer, Peer};
pub use process::run_keeper;

/// Larger than any record, and within the default size of a socket's buffer.
const MESSAGE_MAX: usize = 128 << 10;
/// Stands for a loop device among the processes of a record. It always runs, so a keeper of 0.6.0
/// holds the connection too.
pub const LOOP_PID: i32 = 1;

/// One file export.
#[derive(Clone, Serialize, Deserialize)]
pub struct Record {
    pub id: u64,
    pub path: String,
    pub device: (u32, u32),
    /// The processes that have it open.
    pub pids: Vec<i32>,
    /// Their start times, in the same order. A daemon of 0.7.0 sends none.
    #[serde(default)]
    pub starts: Vec<u64>,
    /// The loop device that has it open.
    #[serde(default)]
    pub loop_device: Option<AttachedLoop>,
    pub state: serde_json::Value,
}

impl Record {
    pub fn mount(&self, fuse: Arc<File>) -> FileMount {
        FileMount { path: decode(&self.path).into(), device: self.device, fuse, can_resend: true }
    }
}

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Message {
    /// A daemon's first message. With `claims` it gets the connections that have no daemon.
    Hello { claims: bool },
    /// The end of the reply to that.
    Ready { pid: i32 },
    /// In both directions, with the connection's descriptor.
    Keep(Record),
    /// The daemon cannot serve this connection, but a later one may.
    Disown(u64),
    /// The export has ended.
    Forget(u64),
}

fn send(socket: impl AsFd, message: &Message, file: Option<&File>) -> io::Result<()> {
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let mut ancillary = SendAncillaryBuffer::new(&mut space);
    let (bytes, files) = (serde_json::to_vec(message)?, file.map(File::as_fd));
    assert!(ancillary.push(SendAncillaryMessage::ScmRights(files.as_slice())), "sized for one");
    Ok(sendmsg(socket, &[IoSlice::new(&bytes)], &mut ancillary, SendFlags::NOSIGNAL).map(drop)?)
}

/// Does not block. A closed socket is an error.
fn receive(socket: impl AsFd) -> io::Result<(Message, Option<File>)> {
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let mut ancillary = RecvAncillaryBuffer::new(&mut space);
    let (mut bytes, flags) = (vec![0; MESSAGE_MAX], RecvFlags::CMSG_CLOEXEC | RecvFlags::DONTWAIT);
    let len = recvmsg(socket, &mut [IoSliceMut::new(&mut bytes)], &mut ancillary, flags)?.bytes;
    if len == 0 {
        return Err(io::ErrorKind::ConnectionReset.into());
    }
    let file = ancillary.drain().find_map(|message| match message {
        RecvAncillaryMessage::ScmRights(mut rights) => rights.next().map(File::from),
        _ => None,
    });
    Ok((serde_json::from_slice(&bytes[..len])?, file))
}
