//! Reads the requests of all file exports of a thread into one buffer, so that an idle export needs
//! none. The data of a write lands in aligned memory.

use std::cell::RefCell;
use std::fs::File;
use std::io::{self, IoSliceMut};

use rustix::io::Errno;

use crate::fuse_wire::channel::WRITE_MAX;
use crate::fuse_wire::request::{Request, WRITE_HEAD, WriteHead};
use crate::lun::Buffer;

/// A larger write takes the buffer with it, instead of a copy.
const COPY_MAX: usize = WRITE_MAX as usize / 4;

/// A request, or why there is none.
pub enum Received {
    Nothing,
    Unmounted,
    /// The ID of the request, its arguments and its data.
    Write(u64, WriteHead, Buffer),
    Other(Request),
}

/// Its pages are resident. If the kernel had to fault one in while this process is being killed,
/// it would fail the request instead of keeping it for the next daemon.
fn new_buffer() -> Buffer {
    let mut buffer = Buffer::unfilled(WRITE_MAX as usize);
    buffer.iter_mut().step_by(4096).for_each(|byte| *byte = 0);
    buffer
}

pub fn receive(fuse: &File) -> io::Result<Received> {
    thread_local!(static BUFFER: RefCell<Buffer> = RefCell::new(new_buffer()));
    BUFFER.with_borrow_mut(|buffer| {
        let mut head = [0; WRITE_HEAD];
        match rustix::io::readv(fuse, &mut [IoSliceMut::new(&mut head), IoSliceMut::new(buffer)]) {
            Ok(len) => decode(&head, buffer, len)
                .ok_or_else(|| io::Error::other("the kernel sent a malformed request")),
            // ENOENT: the request was aborted before it was read.
            Err(Errno::AGAIN | Errno::INTR | Errno::NOENT) => Ok(Received::Nothing),
            Err(Errno::NODEV) => Ok(Received::Unmounted),
            Err(error) => Err(error.into()),
        }
    })
}

fn decode(head: &[u8; WRITE_HEAD], buffer: &mut Buffer, len: usize) -> Option<Received> {
    if len <= WRITE_HEAD {
        return Request::decode(&head[..len]).map(Received::Other);
    }
    let rest = len - WRITE_HEAD;
    let Some((unique, write)) = WriteHead::decode(head) else {
        return Request::decode(&[head, &buffer[..rest]].concat()).map(Received::Other);
    };
    let data = match rest {
        ..=COPY_MAX => Buffer::copy_of(&buffer[..rest]),
        _ => std::mem::replace(buffer, new_buffer()).truncated(rest),
    };
    (write.len as usize == rest).then_some(Received::Write(unique, write, data))
}
