//! A small NBD client, which can also violate the protocol.

use std::io::{Read as _, Write as _};
use std::os::unix::net::UnixStream;
use std::path::Path;

use crate::LIMIT;

pub const READ: u16 = 0;
pub const WRITE: u16 = 1;
pub const DISCONNECT: u16 = 2;
pub const FLUSH: u16 = 3;
pub const TRIM: u16 = 4;
pub const WRITE_ZEROES: u16 = 6;
pub const BLOCK_STATUS: u16 = 7;
pub const FUA: u16 = 1;

pub const HEADER_LEN: usize = 28;

const GO: u32 = 7;
const STRUCTURED: u32 = 8;
const SET_CONTEXT: u32 = 10;

/// A connection in the transmission phase.
pub struct Client {
    pub stream: UnixStream,
    /// Bytes of the export.
    pub size: u64,
    cookie: u64,
}

/// A chunk of a structured reply.
pub struct Chunk {
    pub kind: u16,
    pub data: Vec<u8>,
}

impl Client {
    /// Connects and negotiates structured replies and `base:allocation`.
    pub fn connect(socket: &Path) -> Client {
        Client::connect_for(socket, &["base:allocation"])
    }

    /// The same with other metadata contexts, all of which must be there.
    pub fn connect_for(socket: &Path, contexts: &[&str]) -> Client {
        let mut client = Client::greet(socket);
        client.option(STRUCTURED, b"");
        let word = |len: usize| u32::try_from(len).expect("short").to_be_bytes();
        let mut wanted = [[0; 4], word(contexts.len())].concat();
        for context in contexts {
            wanted.extend([&word(context.len())[..], context.as_bytes()].concat());
        }
        let set = client.option(SET_CONTEXT, &wanted).into_iter().filter(|(kind, _)| *kind == 4);
        assert_eq!(set.count(), contexts.len(), "the contexts are set");
        client.go()
    }

    /// Connects without structured replies. The caller parses the simple ones.
    pub fn connect_simple(socket: &Path) -> UnixStream {
        Client::greet(socket).go().stream
    }

    fn greet(socket: &Path) -> Client {
        let stream = UnixStream::connect(socket).expect("connect");
        stream.set_read_timeout(Some(LIMIT)).expect("a limit");
        stream.set_write_timeout(Some(LIMIT)).expect("a limit");
        let mut client = Client { stream, size: 0, cookie: 0 };
        assert_eq!(client.receive(18), b"NBDMAGICIHAVEOPT\0\x03");
        client.send(&[0, 0, 0, 3]);
        client
    }

    fn go(mut self) -> Client {
        let reply = self.option(GO, &[0; 6]);
        let export = reply.iter().find(|(kind, data)| *kind == 3 && data[..2] == [0, 0]);
        self.size = number(&export.expect("NBD_INFO_EXPORT").1[2..10]);
        self
    }

    /// Sends an option and returns the type and data of each reply.
    fn option(&mut self, option: u32, data: &[u8]) -> Vec<(u32, Vec<u8>)> {
        let len = u32::try_from(data.len()).expect("short").to_be_bytes();
        self.send(&[b"IHAVEOPT", &option.to_be_bytes()[..], &len, data].concat());
        let mut replies = Vec::new();
        loop {
            let head = self.receive(20);
            let (kind, len) = (number(&head[12..16]), number(&head[16..20]));
            let data = self.receive(usize::try_from(len).expect("short"));
            let kind = u32::try_from(kind).expect("four bytes");
            replies.push((kind, data));
            if kind == 1 || kind >> 31 == 1 {
                return replies;
            }
        }
    }

    pub fn send(&mut self, bytes: &[u8]) {
        self.stream.write_all(bytes).expect("the peer is listening");
    }

    fn receive(&mut self, len: usize) -> Vec<u8> {
        let mut bytes = vec![0; len];
        self.stream.read_exact(&mut bytes).expect("a reply");
        bytes
    }

    /// Sends a request; returns its cookie.
    pub fn request(&mut self, kind: u16, flags: u16, at: u64, len: u32, payload: &[u8]) -> u64 {
        self.cookie += 1;
        self.send(&[&header(kind, flags, self.cookie, at, len), payload].concat());
        self.cookie
    }

    /// Receives the next reply: its cookie and its chunks.
    pub fn reply(&mut self) -> (u64, Vec<Chunk>) {
        let mut chunks = Vec::new();
        loop {
            let head = self.receive(20);
            assert_eq!(head[..4], 0x668e_33ef_u32.to_be_bytes());
            let len = usize::try_from(number(&head[16..20])).expect("short");
            let kind = u16::from_be_bytes([head[6], head[7]]);
            chunks.push(Chunk { kind, data: self.receive(len) });
            if head[5] & 1 == 1 {
                return (number(&head[8..16]), chunks);
            }
        }
    }

    /// Runs one request and returns its chunks or error code.
    pub fn execute(
        &mut self,
        kind: u16,
        flags: u16,
        at: u64,
        len: u32,
        payload: &[u8],
    ) -> Result<Vec<Chunk>, u64> {
        let cookie = self.request(kind, flags, at, len, payload);
        let (replied, chunks) = self.reply();
        assert_eq!(replied, cookie);
        match &chunks[..] {
            [Chunk { kind: 0x8001, data }] => Err(number(&data[..4])),
            _ => Ok(chunks),
        }
    }

    pub fn write(&mut self, flags: u16, at: u64, data: &[u8]) -> Result<(), u64> {
        let len = u32::try_from(data.len()).expect("short");
        self.execute(WRITE, flags, at, len, data).map(drop)
    }

    /// Reads a range, assembling data and hole chunks.
    pub fn read(&mut self, at: u64, len: u32) -> Result<Vec<u8>, u64> {
        let mut bytes = Vec::new();
        for Chunk { kind, data } in self.execute(READ, 0, at, len, b"")? {
            assert_eq!(number(&data[..8]), at + bytes.len() as u64, "pieces come in order");
            match kind {
                1 => bytes.extend(&data[8..]),
                2 => bytes.resize(bytes.len() + len_of(&data[8..12]), 0),
                kind => panic!("a piece of kind {kind}"),
            }
        }
        assert_eq!(bytes.len(), len as usize);
        Ok(bytes)
    }

    /// Runs of `base:allocation`: length and flags.
    pub fn status(&mut self, at: u64, len: u32) -> Result<Vec<(usize, u64)>, u64> {
        let chunks = self.execute(BLOCK_STATUS, 0, at, len, b"")?;
        let runs = chunks[0].data[4..].chunks(8);
        Ok(runs.map(|run| (len_of(&run[..4]), number(&run[4..]))).collect())
    }

    /// Asserts that the server closes the connection.
    pub fn assert_disconnected(&mut self) {
        let mut rest = Vec::new();
        match self.stream.read_to_end(&mut rest) {
            Ok(_) => {}
            Err(e) => assert_eq!(e.kind(), std::io::ErrorKind::ConnectionReset),
        }
    }
}

/// Encodes a request without its payload.
pub fn header(kind: u16, flags: u16, cookie: u64, at: u64, len: u32) -> [u8; HEADER_LEN] {
    let command = u32::from(flags) << 16 | u32::from(kind);
    let [cookie, at] = [cookie, at].map(|number| [(number >> 32) as u32, number as u32]);
    let words = [0x2560_9513, command, cookie[0], cookie[1], at[0], at[1], len];
    words.map(u32::to_be_bytes).as_flattened().try_into().expect("seven words")
}

fn number(bytes: &[u8]) -> u64 {
    bytes.iter().fold(0, |number, byte| number << 8 | u64::from(*byte))
}

fn len_of(bytes: &[u8]) -> usize {
    usize::try_from(number(bytes)).expect("it fits")
}
