//! Reads the requests of all file exports of a thread into one buffer, so that an idle export needs
//! none. The data of a write lands in aligned memory, which for a stream may be the redo log.

use std::cell::RefCell;
use std::fs::File;
use std::io::{self, IoSliceMut};

use rustix::io::Errno;

use crate::export::log_file::LogMemory;
use crate::fuse_wire::channel::WRITE_MAX;
use crate::fuse_wire::request::{Request, WRITE_HEAD, WriteHead};
use crate::lun::Buffer;

/// A larger write takes the buffer with it, instead of a copy.
pub const COPY_MAX: usize = WRITE_MAX as usize / 4;

/// A request, or why there is none.
pub enum Received {
    Nothing,
    Unmounted,
    /// The ID of the request, its arguments and its data.
    Write(u64, WriteHead, Payload),
    Other(Request),
}

/// The data of a write.
pub enum Payload {
    Own(Buffer),
    InLog(LogMemory),
}

/// Its pages are resident. If the kernel had to fault one in while this process is being killed,
/// it would fail the request instead of keeping it for the next daemon.
fn new_buffer() -> Buffer {
    let mut buffer = Buffer::unfilled(WRITE_MAX as usize);
    buffer.iter_mut().step_by(4096).for_each(|byte| *byte = 0);
    buffer
}

/// `in_log` is resident too, and has room for any request.
pub fn receive(fuse: &File, in_log: Option<LogMemory>) -> io::Result<Received> {
    thread_local!(static BUFFER: RefCell<Buffer> = RefCell::new(new_buffer()));
    if let Some(memory) = in_log {
        return receive_into(fuse, memory, |mut memory, len| {
            memory.0.truncate(len as u64);
            Payload::InLog(memory)
        });
    }
    BUFFER.with_borrow_mut(|buffer| {
        receive_into(fuse, buffer, |buffer, len| match len {
            ..=COPY_MAX => Payload::Own(Buffer::copy_of(&buffer[..len])),
            _ => Payload::Own(std::mem::replace(buffer, new_buffer()).truncated(len)),
        })
    })
}

/// `keep` makes the first bytes of the memory the data of a write.
fn receive_into<M: AsMut<[u8]>>(
    fuse: &File,
    mut memory: M,
    keep: impl FnOnce(M, usize) -> Payload,
) -> io::Result<Received> {
    let mut head = [0; WRITE_HEAD];
    let parts = &mut [IoSliceMut::new(&mut head), IoSliceMut::new(memory.as_mut())];
    let len = match rustix::io::readv(fuse, parts) {
        Ok(len) => len,
        // ENOENT: the request was aborted before it was read.
        Err(Errno::AGAIN | Errno::INTR | Errno::NOENT) => return Ok(Received::Nothing),
        Err(Errno::NODEV) => return Ok(Received::Unmounted),
        Err(error) => return Err(error.into()),
    };
    let rest = len.saturating_sub(WRITE_HEAD);
    let received = match WriteHead::decode(&head).filter(|_| rest > 0) {
        Some((unique, write)) => {
            (write.len as usize == rest).then(|| Received::Write(unique, write, keep(memory, rest)))
        }
        None if rest == 0 => Request::decode(&head[..len]).map(Received::Other),
        None => Request::decode(&[&head, &memory.as_mut()[..rest]].concat()).map(Received::Other),
    };
    received.ok_or_else(|| io::Error::other("the kernel sent a malformed request"))
}
