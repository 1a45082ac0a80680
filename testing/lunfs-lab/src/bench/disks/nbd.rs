//! A pipelined NBD client with simple replies. It discards the data that it reads.
//!
//! The socket is non-blocking, and the client receives while it sends. A server that waits for room
//! for a reply may stop reading requests, so a blocking send could deadlock.

use std::collections::{BTreeMap, VecDeque};
use std::io::{ErrorKind, IoSlice, Read as _, Write as _};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use lunfs_harness::nbd::{self, HEADER_LEN};
use rustix::event::{PollFd, PollFlags, Timespec, poll};

use super::client::{Client, PATTERN, Request};
use crate::prove::TIMEOUT;

const REPLY_MAGIC: u32 = 0x6744_6698;
const REPLY_LEN: usize = 16;
/// The largest read or write.
const PAYLOAD_MAX: usize = 1 << 20;

/// A connection in the transmission phase.
pub struct NbdClient {
    socket: UnixStream,
    /// Header and payload length of each request that is not completely sent.
    unsent: VecDeque<([u8; HEADER_LEN], usize)>,
    /// The bytes of the first of them that are sent.
    sent: usize,
    serial: u32,
    /// When each request in flight was queued, by its serial.
    began: BTreeMap<u32, Instant>,
    payload: Vec<u8>,
    received: Vec<u8>,
    replies: Replies,
}

impl NbdClient {
    /// Connects to the default export of a Unix socket.
    pub fn connect(path: &Path) -> Result<NbdClient> {
        let socket = nbd::Client::connect_simple(path);
        socket.set_nonblocking(true)?;
        Ok(NbdClient {
            socket,
            unsent: VecDeque::new(),
            sent: 0,
            serial: 0,
            began: BTreeMap::new(),
            payload: vec![PATTERN; PAYLOAD_MAX],
            received: vec![0; PAYLOAD_MAX],
            replies: Replies::default(),
        })
    }

    /// Sends as much as the socket takes.
    fn send(&mut self) -> Result<()> {
        let mut slices = Vec::with_capacity(2 * self.unsent.len());
        for (header, len) in &self.unsent {
            slices.push(IoSlice::new(header));
            slices.push(IoSlice::new(&self.payload[..*len]));
        }
        let mut slices = &mut slices[..];
        IoSlice::advance_slices(&mut slices, self.sent);
        self.sent += match self.socket.write_vectored(slices) {
            Err(error) if error.kind() == ErrorKind::WouldBlock => 0,
            sent => sent?,
        };
        while let Some(rest) =
            self.unsent.front().and_then(|(_, len)| self.sent.checked_sub(HEADER_LEN + len))
        {
            self.sent = rest;
            self.unsent.pop_front();
        }
        Ok(())
    }

    /// Blocks until the socket can make progress. Returns whether it is readable.
    fn poll(&self) -> Result<bool> {
        let output = if self.unsent.is_empty() { PollFlags::empty() } else { PollFlags::OUT };
        let mut sockets = [PollFd::new(&self.socket, PollFlags::IN | output)];
        let ready = poll(&mut sockets, Some(&Timespec::try_from(TIMEOUT)?))?;
        ensure!(ready > 0, "the NBD server does not respond");
        Ok(sockets[0].revents() != PollFlags::OUT)
    }

    /// Returns the serials of the replies that became complete.
    fn receive(&mut self) -> Result<Vec<u32>> {
        let len = self.socket.read(&mut self.received)?;
        ensure!(len > 0, "the NBD server closed the connection");
        self.replies.parse(&self.received[..len])
    }
}

impl Client for NbdClient {
    fn submit(&mut self, request: Request) {
        self.serial = self.serial.wrapping_add(1);
        self.began.insert(self.serial, Instant::now());
        let payload = if let Request::Write { len, .. } = request { len } else { 0 };
        self.unsent.push_back((encode(request, self.serial), payload));
    }

    fn wait(&mut self, latencies: &mut Vec<Duration>) -> Result<()> {
        loop {
            if !self.unsent.is_empty() {
                self.send()?;
            }
            let ended = if self.poll()? { self.receive()? } else { Vec::new() };
            latencies.extend(ended.iter().filter_map(|it| Some(self.began.remove(it)?.elapsed())));
            if !ended.is_empty() {
                return Ok(());
            }
        }
    }
}

impl Drop for NbdClient {
    fn drop(&mut self) {
        // Without a disconnect request, a server logs an error or expects a reconnect.
        if self.unsent.is_empty() {
            let _ = self.socket.write_all(&nbd::header(nbd::DISCONNECT, 0, 0, 0, 0));
        }
    }
}

/// The cookie is `serial`, followed by the payload length of the reply.
fn encode(request: Request, serial: u32) -> [u8; HEADER_LEN] {
    let (command, at, len, reply_len) = match request {
        Request::Read { at, len } => (nbd::READ, at, len as u32, len as u32),
        Request::Write { at, len } => (nbd::WRITE, at, len as u32, 0),
        Request::Flush => (nbd::FLUSH, 0, 0, 0),
    };
    nbd::header(command, 0, u64::from(serial) << 32 | u64::from(reply_len), at, len)
}

/// The parser of the reply stream.
#[derive(Default)]
struct Replies {
    /// The start of the current reply's header.
    header: Vec<u8>,
    /// The bytes of its payload that are still to come.
    missing: usize,
}

impl Replies {
    /// Returns the serials of the replies that end in `bytes`.
    fn parse(&mut self, mut bytes: &[u8]) -> Result<Vec<u32>> {
        let mut serials = Vec::new();
        while !bytes.is_empty() {
            if self.header.len() < REPLY_LEN {
                let (start, rest) = bytes.split_at(bytes.len().min(REPLY_LEN - self.header.len()));
                self.header.extend_from_slice(start);
                let Some(header) = self.header.first_chunk() else { break };
                (self.missing, bytes) = (payload_len(header)?, rest);
            }
            let skipped = self.missing.min(bytes.len());
            (self.missing, bytes) = (self.missing - skipped, &bytes[skipped..]);
            if self.missing == 0 {
                serials.push(u32::from_be_bytes(self.header.as_chunks().0[2]));
                self.header.clear();
            }
        }
        Ok(serials)
    }
}

fn payload_len(header: &[u8; REPLY_LEN]) -> Result<usize> {
    let word = |index: usize| u32::from_be_bytes(header.as_chunks().0[index]);
    ensure!(word(0) == REPLY_MAGIC, "not a simple NBD reply");
    ensure!(word(1) == 0, "an NBD request failed with error {}", word(1));
    Ok(word(3) as usize)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn reply(error: u32, payload: u32) -> Vec<u8> {
        let header = [REPLY_MAGIC, error, 7, payload].map(u32::to_be_bytes);
        [header.as_flattened(), &vec![PATTERN; payload as usize]].concat()
    }

    #[test]
    fn replies_are_counted_wherever_the_stream_is_split() {
        let stream = [reply(0, 40), reply(0, 0), reply(0, 3), reply(0, 0)].concat();
        for len in 1..=stream.len() {
            let mut replies = Replies::default();
            let serials = stream.chunks(len).flat_map(|part| replies.parse(part).unwrap());
            assert_eq!(Vec::from_iter(serials), [7; 4], "parts of {len} bytes");
        }
    }

    #[test]
    fn a_failed_request_is_an_error() {
        assert!(Replies::default().parse(&reply(28, 0)).is_err());
    }
}
