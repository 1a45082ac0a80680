//! The vhost-user socket, read and written in whole messages. It never blocks: a client that does
//! not read its replies is disconnected.

use std::fs::File;
use std::io::{self, ErrorKind, IoSliceMut, Write as _};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd as _, OwnedFd};
use std::os::unix::net::UnixStream;

use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer,
    SendAncillaryMessage, SendFlags, recvmsg, sendmsg, sockopt,
};

use super::setup::{FILES_MAX, HEADER, Header, Message};
use super::virtqueue::is_eventfd;

pub struct MessageSocket {
    pub stream: UnixStream,
    /// The part of the next message that has arrived.
    bytes: Vec<u8>,
    files: Vec<File>,
    /// The client has sent a file on which any operation may block, such as memory on NFS.
    pub has_slow_file: bool,
}

/// What has arrived.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Received {
    Part,
    Message,
    Disconnect,
}

fn malformed(what: &str) -> io::Error {
    io::Error::new(ErrorKind::InvalidData, format!("malformed {what}"))
}

/// Calls no file system. Only files in local RAM have seals.
fn is_slow(file: &File) -> bool {
    rustix::fs::fcntl_get_seals(file).is_err()
        && sockopt::socket_type(file).is_err()
        && !is_eventfd(file)
}

impl MessageSocket {
    /// The stream is in non-blocking mode.
    pub fn new(stream: UnixStream) -> MessageSocket {
        MessageSocket { stream, bytes: Vec::new(), files: Vec::new(), has_slow_file: false }
    }

    /// Reads no further than the end of the next message, whose successor has other descriptors.
    pub fn receive(&mut self) -> io::Result<Received> {
        loop {
            let len = HEADER + self.header()?.map_or(0, |header| header.len as usize);
            if self.bytes.len() == len {
                return Ok(Received::Message);
            }
            match self.receive_up_to(len) {
                Ok(0) => return Ok(Received::Disconnect),
                Ok(_) if self.files.len() > FILES_MAX => return Err(malformed("descriptors")),
                Ok(_) => {}
                Err(e) if e.kind() == ErrorKind::WouldBlock => return Ok(Received::Part),
                Err(e) => return Err(e),
            }
        }
    }

    fn header(&self) -> io::Result<Option<Header>> {
        let decode = |bytes: &_| Header::decode(*bytes).ok_or_else(|| malformed("message header"));
        self.bytes.first_chunk().map(decode).transpose()
    }

    fn receive_up_to(&mut self, len: usize) -> io::Result<usize> {
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(FILES_MAX))];
        let mut ancillary = RecvAncillaryBuffer::new(&mut space);
        let mut rest = vec![0; len - self.bytes.len()];
        let (mut parts, flags) = ([IoSliceMut::new(&mut rest)], RecvFlags::CMSG_CLOEXEC);
        let received = recvmsg(&self.stream, &mut parts, &mut ancillary, flags)?.bytes;
        for message in ancillary.drain() {
            if let RecvAncillaryMessage::ScmRights(rights) = message {
                self.files.extend(rights.map(File::from));
            }
        }
        self.has_slow_file |= self.files.iter().any(is_slow);
        self.bytes.extend(&rest[..received]);
        Ok(received)
    }

    /// Follows `Received::Message`.
    pub fn take(&mut self) -> io::Result<(Header, Message)> {
        let header = self.header()?.expect("a whole message has arrived");
        let (bytes, files) = (std::mem::take(&mut self.bytes), std::mem::take(&mut self.files));
        let message = header.message(&bytes[HEADER..], files);
        Ok((header, message.ok_or_else(|| malformed(&format!("message ({header:?})")))?))
    }

    pub fn send(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.stream.write_all(bytes)
    }

    pub fn send_with_file(&mut self, bytes: &[u8], file: &OwnedFd) -> io::Result<()> {
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
        let mut ancillary = SendAncillaryBuffer::new(&mut space);
        let files = [file.as_fd()];
        assert!(ancillary.push(SendAncillaryMessage::ScmRights(&files)), "sized for one file");
        let parts = [io::IoSlice::new(bytes)];
        let sent = rustix::io::retry_on_intr(|| {
            sendmsg(&self.stream, &parts, &mut ancillary, SendFlags::NOSIGNAL)
        })?;
        self.stream.write_all(&bytes[sent..])
    }
}
