//! Reads an image through qemu-nbd, which knows the formats and the remote servers, or an export of
//! lunfs. So this client speaks to those only, with one request at a time on each connection.

use std::fs::DirBuilder;
use std::io::{Read as _, Write as _};
use std::ops::Range;
use std::os::unix::fs::DirBuilderExt as _;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::{Condvar, Mutex, PoisonError};
use std::time::Duration;

use anyhow::{Context, Result};
use lunfs_client::failure::{refuse, require};
use lunfs_sys::text::hex;
use lunfs_sys::{kill_on_parent_exit, locked, random_bytes};

const CONNECTIONS: usize = 16;
const START_POLL: Duration = Duration::from_millis(5);
/// Bytes that one request for the block status covers at most.
const STATUS_MAX: u64 = 1 << 30;
/// The longest chunk of a reply.
const CHUNK_MAX: u32 = 2 << 20;

/// A running server.
#[derive(Default)]
pub struct Server {
    /// qemu-nbd, if this has started it.
    child: Option<Child>,
    idle: Mutex<Vec<Connection>>,
    returned: Condvar,
    /// The last range that was reported as data.
    data: Mutex<Range<u64>>,
    /// The size of the image.
    pub size: u64,
}

impl Server {
    /// Starts `command`, which lacks only the options of the server. The calling thread must live
    /// as long.
    pub fn start(command: &mut Command) -> Result<Server> {
        let directory = &Path::new("/run/lunfs").join(format!("nbd-{}", hex(&random_bytes::<8>())));
        DirBuilder::new().mode(0o700).create(directory)?;
        let socket = directory.join("socket");
        command.args(["--read-only", &format!("--shared={CONNECTIONS}"), "--socket"]).arg(&socket);
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::piped());
        let child = kill_on_parent_exit(command).spawn();
        let started =
            child.context("cannot start qemu-nbd (Debian: qemu-utils)").and_then(|child| {
                let mut server = Server::default();
                server.child = Some(child);
                server.connect(&socket).map(|()| server)
            });
        drop(std::fs::remove_dir_all(directory));
        started
    }

    /// Connects to an export.
    pub fn at(socket: &Path) -> Result<Server> {
        let mut server = Server::default();
        server.connect(socket).map(|()| server)
    }

    fn connect(&mut self, socket: &Path) -> Result<()> {
        let mut all = Vec::new();
        while all.len() < CONNECTIONS {
            match UnixStream::connect(socket).map_err(Into::into).and_then(Connection::new) {
                Ok((connection, size)) => {
                    self.size = size;
                    all.push(connection);
                }
                Err(why) => {
                    let Some(child) = &mut self.child else { return Err(why) };
                    if child.try_wait()?.is_none() {
                        std::thread::sleep(START_POLL);
                        continue;
                    }
                    let said = child.stderr.take().map(std::io::read_to_string).transpose()?;
                    return Err(why.context(said.unwrap_or_default().trim().to_owned()));
                }
            }
        }
        if let Some(mut errors) = self.child.as_mut().and_then(|child| child.stderr.take()) {
            std::thread::spawn(move || std::io::copy(&mut errors, &mut std::io::sink()));
        }
        self.idle = Mutex::new(all);
        Ok(())
    }

    /// A connection that has failed is shut down, so that no later request gets its replies.
    fn with<T>(&self, work: impl FnOnce(&mut Connection) -> Result<T>) -> Result<T> {
        let idle = self.returned.wait_while(locked(&self.idle), |idle| idle.is_empty());
        let mut connection =
            idle.unwrap_or_else(PoisonError::into_inner).pop().expect("one is idle");
        let done = work(&mut connection);
        if done.is_err() {
            connection.shut_down();
        }
        locked(&self.idle).push(connection);
        self.returned.notify_one();
        done
    }

    /// Fills a buffer.
    pub fn read(&self, at: u64, bytes: &mut [u8]) -> Result<()> {
        let (len, mut covered) = (bytes.len(), 0);
        let mut take = |kind, payload: &[u8]| {
            let (offset, rest) = payload.split_first_chunk().context("a chunk is too short")?;
            let from = usize::try_from(u64::from_be_bytes(*offset).wrapping_sub(at))?;
            let count = if kind == DATA { rest.len() } else { word(rest, 0)? as usize };
            let part = bytes.get_mut(from..).and_then(|tail| tail.get_mut(..count));
            let part = part.context("a chunk is outside the request")?;
            if kind == DATA {
                part.copy_from_slice(rest);
            } else {
                part.fill(0);
            }
            covered += count;
            Ok(())
        };
        self.with(|connection| connection.request(0, READ, at..at + len as u64, &mut take))?;
        require!(covered == len, Failed, "the server has sent {covered} of {len} bytes");
        Ok(())
    }

    /// An offset up to which all from `at` on is zeroes. A hole alone need not be.
    pub fn zeroes_end(&self, at: u64) -> Result<u64> {
        if locked(&self.data).contains(&at) {
            return Ok(at);
        }
        let (asked, mut end) = (at..self.size.min(at + STATUS_MAX), at);
        let mut take = |_, payload: &[u8]| {
            let reach = asked.end.min(at + u64::from(word(payload, 1)?));
            if word(payload, 2)? & ZERO == 0 {
                *locked(&self.data) = at..reach;
            } else {
                end = reach;
            }
            Ok(())
        };
        self.with(|connection| {
            connection.request(ONLY_FIRST, BLOCK_STATUS, asked.clone(), &mut take)
        })?;
        Ok(end)
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        if let Some(child) = &mut self.child {
            drop((child.kill(), child.wait()));
        }
    }
}

// The numbers of the protocol: options, commands, a flag, kinds of chunks, a state.
const GO: u32 = 7;
const STRUCTURED_REPLY: u32 = 8;
const SET_META_CONTEXT: u32 = 10;
const READ: u16 = 0;
const BLOCK_STATUS: u16 = 7;
const ONLY_FIRST: u16 = 1 << 3;
const DATA: u16 = 1;
const ZERO: u32 = 2;

fn word(bytes: &[u8], index: usize) -> Result<u32> {
    Ok(u32::from_be_bytes(*bytes.as_chunks().0.get(index).context("a reply is too short")?))
}

struct Connection(UnixStream);

impl Connection {
    /// Also returns the size of the image.
    fn new(mut stream: UnixStream) -> Result<(Connection, u64)> {
        stream.read_exact(&mut [0; 18])?;
        stream.write_all(&3u32.to_be_bytes())?;
        let mut connection = Connection(stream);
        let context = b"base:allocation";
        connection.option(STRUCTURED_REPLY, &[])?;
        let query = [0, 1, context.len() as u32].map(u32::to_be_bytes).concat();
        connection.option(SET_META_CONTEXT, &[&query[..], context].concat())?;
        let replies = connection.option(GO, &[0; 6])?;
        let size = replies.iter().find_map(|reply| reply.strip_prefix(&[0, 0])?.first_chunk());
        Ok((connection, u64::from_be_bytes(*size.context("the server names no size")?)))
    }

    fn shut_down(&self) {
        drop(self.0.shutdown(std::net::Shutdown::Both));
    }

    /// Returns the payloads that precede the acknowledgement.
    fn option(&mut self, option: u32, data: &[u8]) -> Result<Vec<Vec<u8>>> {
        let head = [option, data.len() as u32].map(u32::to_be_bytes).concat();
        self.0.write_all(&[b"IHAVEOPT", &head[..], data].concat())?;
        let mut replies = Vec::new();
        loop {
            let (head, payload) = self.receive()?;
            match word(&head, 3)? {
                1 => return Ok(replies),
                kind if kind >> 31 == 0 => replies.push(payload),
                _ => refuse!(Failed, "the server refuses: {}", String::from_utf8_lossy(&payload)),
            }
        }
    }

    /// Both kinds of replies have a head of this length, which ends with that of the payload.
    fn receive(&mut self) -> Result<([u8; 20], Vec<u8>)> {
        let mut head = [0; 20];
        self.0.read_exact(&mut head).context("qemu-nbd has ended")?;
        let len = word(&head, 4)?;
        require!(len <= CHUNK_MAX, Failed, "a reply is too long");
        let mut payload = vec![0; len as usize];
        self.0.read_exact(&mut payload)?;
        Ok((head, payload))
    }

    fn request(
        &mut self,
        flags: u16,
        command: u16,
        range: Range<u64>,
        take: &mut dyn FnMut(u16, &[u8]) -> Result<()>,
    ) -> Result<()> {
        let head = [0x2560_9513, u32::from(flags) << 16 | u32::from(command), 0, 0];
        let len = u32::try_from(range.end - range.start)?.to_be_bytes();
        self.0.write_all(
            &[&head.map(u32::to_be_bytes).concat()[..], &range.start.to_be_bytes(), &len].concat(),
        )?;
        loop {
            let (head, payload) = self.receive()?;
            require!(word(&head, 0)? == 0x668e_33ef, Failed, "a reply is not structured");
            let (is_last, kind) = (word(&head, 1)? >> 16 & 1 == 1, word(&head, 1)? as u16);
            match kind {
                0 => {}
                0x8000.. => refuse!(
                    Failed,
                    "at offset {}: {}",
                    range.start,
                    std::io::Error::from_raw_os_error(word(&payload, 0)?.cast_signed())
                ),
                _ => take(kind, &payload)?,
            }
            if is_last {
                return Ok(());
            }
        }
    }
}
