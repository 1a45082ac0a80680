//! A simulated guest: a vhost-user-blk front end and the driver of one virtqueue. It can also
//! violate the protocol.
//!
//! It accesses the shared memory through the backing file, which the server has mapped.

use std::fs::File;
use std::io::{IoSlice, Read as _};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::fs::FileExt as _;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};

use rustix::event::{EventfdFlags, PollFd, PollFlags, Timespec, eventfd, poll};
use rustix::fs::{MemfdFlags, memfd_create};
use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer,
    SendAncillaryMessage, SendFlags, recvmsg, sendmsg,
};
use rustix::process::Signal;

use crate::{Fixture, Host, LIMIT, daemon_of, stderr_of};

pub const READ: u32 = 0;
pub const WRITE: u32 = 1;
pub const FLUSH: u32 = 4;
pub const GET_ID: u32 = 8;
pub const DISCARD: u32 = 11;
pub const ZERO: u32 = 13;

/// Concurrent requests, each with its own buffer.
const SLOTS: u16 = 16;
const BUFFER_LEN: u64 = 4 << 20;
const MEMORY: u64 = (SLOTS as u64 + 1) * BUFFER_LEN;
const ENTRIES: u16 = 64;
/// Offsets of the parts of the ring.
const DESCRIPTORS: u64 = 0;
const AVAILABLE: u64 = 0x1000;
const USED: u64 = 0x2000;
/// Front-end virtual address and guest physical address of the memory.
const FRONT_END_BASE: u64 = 0x7000_0000_0000;
const GUEST_BASE: u64 = 0x4000_0000;

const IS_WRITABLE: u16 = 2;
const HAS_NEXT: u16 = 1;

/// Guest state, which survives a lost connection.
pub struct Guest {
    pub stream: UnixStream,
    pub memory: File,
    inflight: Option<(Vec<u8>, OwnedFd)>,
    back_channel: UnixStream,
    kick: OwnedFd,
    call: OwnedFd,
    /// Numbers of submitted and of completed requests.
    submitted: u16,
    completed: u16,
    lens: [usize; SLOTS as usize],
}

/// Exports a file over vhost-user-blk and returns the socket.
pub fn export(fixture: &Fixture, path: &str, more: &[&str]) -> PathBuf {
    let socket = fixture.0.join("guest.sock");
    let arguments = [&["export", "vhost-user-blk", path, "--socket", "guest.sock"], more].concat();
    let output = fixture.lunfs(&arguments);
    assert!(output.status.success(), "{}", stderr_of(&output));
    socket
}

/// Creates a disk of 8 MiB. Unlike a plain file, it is used by one host at a time.
pub fn create_disk(fixture: &Fixture, path: &str) {
    let made = fixture.lunfs(&["disk", "create", path, "--size", "8M"]);
    assert!(made.status.success(), "{}", stderr_of(&made));
}

/// Kills only the daemon and removes the dead mount.
pub fn kill_daemon(fixture: &Fixture, a: &mut Host) {
    rustix::process::kill_process(daemon_of(fixture, a), Signal::KILL).expect("exists");
    a.wait_for_exit();
    assert!(fixture.lunfs(&["unmount", "a"]).status.success());
}

/// Memory for a guest.
pub fn memory() -> File {
    memfd_create("guest", MemfdFlags::CLOEXEC).expect("memory").into()
}

fn event() -> OwnedFd {
    eventfd(0, EventfdFlags::NONBLOCK | EventfdFlags::CLOEXEC).expect("an event")
}

fn words(words: &[u64]) -> Vec<u8> {
    words.iter().flat_map(|word| word.to_le_bytes()).collect()
}

fn halves(words: &[u32]) -> Vec<u8> {
    words.iter().flat_map(|word| word.to_le_bytes()).collect()
}

impl Guest {
    /// Connects, reads the configuration and starts the queue.
    pub fn connect(socket: &Path) -> Guest {
        Guest::connect_with(socket, memory())
    }

    /// The same with this file for its memory.
    pub fn connect_with(socket: &Path, memory: File) -> Guest {
        let mut guest = Guest::incoming(socket, memory);
        guest.start(0);
        guest
    }

    /// Connects without starting the queue, as the destination of a migration does.
    pub fn incoming(socket: &Path, memory: File) -> Guest {
        memory.set_len(MEMORY).expect("its size");
        let (back_channel, _) = UnixStream::pair().expect("a pair");
        let mut guest = Guest {
            stream: UnixStream::connect(socket).expect("connect"),
            memory,
            inflight: None,
            back_channel,
            kick: event(),
            call: event(),
            submitted: 0,
            completed: 0,
            lens: [0; SLOTS as usize],
        };
        guest.negotiate();
        guest.sectors();
        guest
    }

    /// Stops the queue, and returns its next available index.
    pub fn stop(&mut self) -> u16 {
        let state = self.query(11, &halves(&[0, 0]));
        u16::from_le_bytes([state[4], state[5]])
    }

    /// Takes the memory of `source`, whose queue has stopped at `base`, and starts.
    pub fn resume_from(&mut self, source: &Guest, base: u16) {
        for at in (0..=u64::from(SLOTS)).map(|slot| slot * BUFFER_LEN) {
            let mut used = vec![0; 16 << 10];
            source.memory.read_exact_at(&mut used, at).expect("a part of memory");
            self.write_at(&used, at);
        }
        (self.submitted, self.completed) = (source.submitted, source.completed);
        self.start(base);
    }

    /// Reconnects, keeping the requests in flight.
    pub fn reconnect(&mut self, socket: &Path) {
        self.stream = UnixStream::connect(socket).expect("connect");
        self.negotiate();
        self.start(self.completed);
    }

    /// Asserts an immediate disconnect. The timeout excludes the idle disconnect after a minute.
    pub fn assert_refused(&mut self, socket: &Path) {
        self.stream = UnixStream::connect(socket).expect("connect");
        self.stream.set_read_timeout(Some(LIMIT / 2)).expect("a limit");
        self.send(1, b"", &[]);
        self.assert_disconnected();
    }

    fn negotiate(&mut self) {
        self.stream.set_read_timeout(Some(LIMIT)).expect("a limit");
        self.negotiate_features(false);
        let extensions = self.query(15, b"");
        self.send(16, &extensions, &[]);
    }

    /// The features of virtio that the server offers.
    pub fn features(&mut self) -> u64 {
        u64::from_le_bytes(self.query(1, b"").try_into().expect("8 bytes"))
    }

    fn negotiate_features(&mut self, is_migrating: bool) {
        const LOG_ALL: u64 = 1 << 26;
        let offered = self.features();
        self.send(2, &words(&[if is_migrating { offered } else { offered & !LOG_ALL }]), &[]);
    }

    /// Starts to log the pages that the server writes, as QEMU does for a migration.
    pub fn start_logging(&mut self) {
        self.negotiate_features(true);
        self.sectors();
    }

    /// Gives the server an empty dirty log.
    pub fn send_dirty_log(&mut self) -> File {
        let log = File::from(memfd_create("log", MemfdFlags::CLOEXEC).expect("memory"));
        let len = (GUEST_BASE + MEMORY) / 4096 / 8;
        log.set_len(len).expect("its size");
        self.send(6, &words(&[len, 0]), &[log.as_fd()]);
        self.receive();
        log
    }

    /// Stops the queue, and returns the marked pages as offsets into the guest's memory.
    pub fn stop_and_read(&mut self, log: &File) -> Vec<u64> {
        self.stop();
        let mut bitmap = vec![0; (MEMORY / 4096 / 8) as usize];
        log.read_exact_at(&mut bitmap, GUEST_BASE / 4096 / 8).expect("the log");
        let is_marked = |page: &u64| bitmap[(page / 8) as usize] >> (page % 8) & 1 == 1;
        (0..MEMORY / 4096).filter(is_marked).map(|page| page * 4096).collect()
    }

    /// Starts the queue at an available index.
    pub fn start(&mut self, base: u16) {
        let (back, theirs) = UnixStream::pair().expect("a pair");
        self.back_channel = back;
        self.send(21, b"", &[theirs.as_fd()]);
        if self.inflight.is_none() {
            let request = [words(&[0, 0]), halves(&[1 | u32::from(ENTRIES) << 16, 0])].concat();
            self.send(31, &request, &[]);
            let (shape, file) = self.receive();
            self.inflight = Some((shape, file.expect("the inflight region")));
        }
        let (shape, file) = self.inflight.take().expect("exists");
        self.send(32, &shape, &[file.as_fd()]);
        self.inflight = Some((shape, file));
        let memory = self.memory.try_clone().expect("a clone");
        let regions = [halves(&[1, 0]), words(&[GUEST_BASE, MEMORY, FRONT_END_BASE, 0])].concat();
        self.send(5, &regions, &[memory.as_fd()]);
        self.send(8, &halves(&[0, ENTRIES.into()]), &[]);
        self.send(10, &halves(&[0, base.into()]), &[]);
        let addresses =
            [FRONT_END_BASE + DESCRIPTORS, FRONT_END_BASE + USED, FRONT_END_BASE + AVAILABLE, 0];
        self.send(9, &[halves(&[0, 0]), words(&addresses)].concat(), &[]);
        let (call, kick) = (self.call.try_clone(), self.kick.try_clone());
        self.send(13, &words(&[0]), &[call.expect("a clone").as_fd()]);
        self.send(12, &words(&[0]), &[kick.expect("a clone").as_fd()]);
        self.send(18, &halves(&[0, 1]), &[]);
    }

    /// Sends a message with file descriptors.
    pub fn send(&mut self, kind: u32, body: &[u8], files: &[BorrowedFd<'_>]) {
        let len = u32::try_from(body.len()).expect("short");
        let bytes = [halves(&[kind, 1, len]), body.to_vec()].concat();
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
        let mut ancillary = SendAncillaryBuffer::new(&mut space);
        if !files.is_empty() {
            assert!(ancillary.push(SendAncillaryMessage::ScmRights(files)));
        }
        let sent =
            sendmsg(&self.stream, &[IoSlice::new(&bytes)], &mut ancillary, SendFlags::NOSIGNAL);
        assert_eq!(sent.expect("the peer is listening"), bytes.len());
    }

    /// Receives a reply.
    pub fn receive(&mut self) -> (Vec<u8>, Option<OwnedFd>) {
        let mut start = [0; 12];
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
        let mut ancillary = RecvAncillaryBuffer::new(&mut space);
        let mut parts = [std::io::IoSliceMut::new(&mut start)];
        let received = recvmsg(&self.stream, &mut parts, &mut ancillary, RecvFlags::CMSG_CLOEXEC);
        assert_eq!(received.expect("a reply").bytes, 12);
        let file = ancillary.drain().find_map(|message| match message {
            RecvAncillaryMessage::ScmRights(mut files) => files.next(),
            _ => None,
        });
        let mut body = vec![0; u32::from_le_bytes(start[8..].try_into().expect("4")) as usize];
        self.stream.read_exact(&mut body).expect("all of it");
        (body, file)
    }

    fn query(&mut self, kind: u32, body: &[u8]) -> Vec<u8> {
        self.send(kind, body, &[]);
        self.receive().0
    }

    /// Sectors of the disk.
    pub fn sectors(&mut self) -> u64 {
        u64::from_le_bytes(self.config()[..8].try_into().expect("8 bytes"))
    }

    /// The logical block size of the disk.
    pub fn logical_block(&mut self) -> u32 {
        u32::from_le_bytes(self.config()[20..24].try_into().expect("4 bytes"))
    }

    fn config(&mut self) -> Vec<u8> {
        self.query(24, &[halves(&[0, 60, 0]), vec![0; 60]].concat()).split_off(12)
    }

    /// Waits for a configuration change notification.
    pub fn wait_for_config_change(&mut self) {
        self.back_channel.set_read_timeout(Some(LIMIT)).expect("a limit");
        let mut message = [0; 12];
        self.back_channel.read_exact(&mut message).expect("is reported");
        assert_eq!(message[..4], 2_u32.to_le_bytes());
    }

    fn write_at(&self, bytes: &[u8], at: u64) {
        self.memory.write_all_at(bytes, at).expect("a part of memory");
    }

    fn number(&self, at: u64) -> u16 {
        let mut bytes = [0; 2];
        self.memory.read_exact_at(&mut bytes, at).expect("a part of memory");
        u16::from_le_bytes(bytes)
    }

    /// Writes a descriptor.
    pub fn describe(&self, index: u16, at: u64, len: usize, flags: u16, next: u16) {
        let len = u32::try_from(len).expect("short");
        let bytes =
            [words(&[GUEST_BASE + at]), halves(&[len, u32::from(next) << 16 | u32::from(flags)])];
        self.write_at(&bytes.concat(), DESCRIPTORS + 16 * u64::from(index));
    }

    /// Puts a chain into the ring.
    pub fn offer(&mut self, head: u16) {
        self.write_at(&head.to_le_bytes(), AVAILABLE + 4 + 2 * u64::from(self.submitted % ENTRIES));
        self.submitted = self.submitted.wrapping_add(1);
        self.write_at(&self.submitted.to_le_bytes(), AVAILABLE + 2);
    }

    pub fn kick(&self) {
        rustix::io::write(&self.kick, &1_u64.to_le_bytes()).expect("a kick");
    }

    /// Fills the call eventfd, so that the server blocks until it is read.
    pub fn saturate_call(&self) {
        rustix::io::write(&self.call, &(u64::MAX - 1).to_le_bytes()).expect("there is room");
        rustix::io::ioctl_fionbio(&self.call, false).expect("it is an event");
    }

    /// Submits a request that writes `payload` or reads `read_len` bytes.
    pub fn begin(&mut self, slot: u16, kind: u32, sector: u64, payload: &[u8], read_len: usize) {
        self.put(slot, kind, sector, payload, read_len);
        self.kick();
    }

    /// Queues a request without a kick.
    pub fn put(&mut self, slot: u16, kind: u32, sector: u64, payload: &[u8], read_len: usize) {
        let buffer = u64::from(slot + 1) * BUFFER_LEN;
        let head = 4 * slot;
        self.write_at(&[halves(&[kind, 0]), words(&[sector])].concat(), buffer);
        self.write_at(payload, buffer + 4096);
        self.write_at(&[0xff], buffer + 16);
        self.describe(head, buffer, 16, HAS_NEXT, head + 1);
        let (len, flags) = match payload.len() {
            0 => (read_len, HAS_NEXT | IS_WRITABLE),
            len => (len, HAS_NEXT),
        };
        self.describe(head + 1, buffer + 4096, len, flags, head + 2);
        self.describe(head + 2, buffer + 16, 1, IS_WRITABLE, 0);
        self.lens[usize::from(slot)] = read_len;
        self.offer(head);
    }

    /// The slot, status and data of the next completed request; `None` on timeout.
    pub fn done_within(&mut self, limit: std::time::Duration) -> Option<(u16, u8, Vec<u8>)> {
        let began = std::time::Instant::now();
        while self.number(USED + 2) == self.completed {
            let left = limit.checked_sub(began.elapsed())?;
            let left = Timespec::try_from(left).expect("short");
            let mut polled = [PollFd::new(&self.call, PollFlags::IN)];
            poll(&mut polled, Some(&left)).expect("poll");
            let _ = rustix::io::read(&self.call, &mut [0; 8]);
        }
        let head = self.number(USED + 4 + 8 * u64::from(self.completed % ENTRIES));
        self.completed = self.completed.wrapping_add(1);
        // `used_event`: notify at the next completion.
        self.write_at(&self.completed.to_le_bytes(), AVAILABLE + 4 + 2 * u64::from(ENTRIES));
        let (slot, mut status) = (head / 4, [0]);
        let buffer = u64::from(slot + 1) * BUFFER_LEN;
        self.memory.read_exact_at(&mut status, buffer + 16).expect("the answer");
        let mut data = vec![0; self.lens[usize::from(slot)]];
        self.memory.read_exact_at(&mut data, buffer + 4096).expect("what was read");
        Some((slot, status[0], data))
    }

    /// Runs one request and returns its data or error status.
    pub fn execute(
        &mut self,
        kind: u32,
        sector: u64,
        payload: &[u8],
        read_len: usize,
    ) -> Result<Vec<u8>, u8> {
        self.begin(0, kind, sector, payload, read_len);
        match self.done_within(LIMIT).expect("completes") {
            (0, 0, data) => Ok(data),
            (0, status, _) => Err(status),
            (slot, ..) => panic!("slot {slot} was done"),
        }
    }

    /// Discards or zeroes sectors.
    pub fn clear(&mut self, kind: u32, sector: u64, count: u32, flags: u32) -> Result<(), u8> {
        let range = [words(&[sector]), halves(&[count, flags])].concat();
        self.execute(kind, 0, &range, 0).map(drop)
    }

    /// Kills the daemon and mounts the host again.
    pub fn restart_daemon(&mut self, fixture: &Fixture, mut a: Host) -> Host {
        kill_daemon(fixture, &mut a);
        self.assert_disconnected();
        drop(a);
        fixture.mount("a")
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

/// Creates a sparse file on the mount.
pub fn disk(host: &Host, name: &str, size: u64) -> File {
    let file = File::options().create_new(true).read(true).write(true).open(host.point.join(name));
    let file = file.expect("a disk");
    file.set_len(size).and_then(|()| file.sync_all()).expect("its size");
    file
}

/// A pattern without zeroes.
pub fn bytes(len: usize) -> Vec<u8> {
    Vec::from_iter(1..=251).repeat(len.div_ceil(251))[..len].to_vec()
}

/// The output of `lunfs export list --json`.
pub fn listed(fixture: &Fixture) -> String {
    let output = fixture.lunfs(&["export", "list", "a", "--json"]);
    assert!(output.status.success(), "{}", stderr_of(&output));
    String::from_utf8(output.stdout).expect("UTF-8")
}
