//! The vhost-user setup protocol: feature negotiation, memory tables, and starting and stopping
//! queues. It runs on the guest thread, and no read, write or flush passes through it.
//!
//! The protocol uses native byte order; only little-endian hosts are supported. Specification:
//! <https://www.qemu.org/docs/master/interop/vhost-user.html>

use std::fs::File;
use std::io;
use std::sync::atomic::Ordering;

use rustix::net::SendFlags;

use super::device::Device;
use super::gate::Gate;
use super::inflight_log::{InflightLayout, create_inflight, open_inflight};
use super::memory::{Memory, Region, Span};
use super::virtio_blk::feature;
use super::virtqueue::{ProtocolError, Queue, RingAddresses, ensure_eventfd};

/// The response to a message.
enum Response {
    /// An acknowledgement, if the client requested one.
    Ack,
    /// Sent later, by `finish_stopping`.
    Deferred,
    Body(Vec<u8>),
    WithFile(Vec<u8>, File),
}

impl Device {
    /// Handles the message that the socket has received.
    pub(super) fn handle_message(&mut self) -> io::Result<()> {
        let (header, message) = self.socket.take()?;
        let reply = self.apply_message(&header, message)?;
        // Disabled permanently: memory that can block may stay in use long after it is removed.
        let logs_are_direct =
            self.dirty_log.is_direct() && self.queues.iter().all(Queue::is_direct);
        if !self.memory.is_direct() || !logs_are_direct {
            self.pipeline.disable_direct();
        }
        match reply {
            Response::Body(body) => self.socket.send(&header.reply(&body))?,
            Response::WithFile(body, file) => {
                self.socket.send_with_file(&header.reply(&body), &file.into())?;
            }
            Response::Ack
                if header.needs_reply()
                    && self.protocol_features & protocol_feature::REPLY_ACK != 0 =>
            {
                self.socket.send(&header.reply(&0_u64.to_le_bytes()))?;
            }
            Response::Ack | Response::Deferred => {}
        }
        Ok(())
    }

    fn apply_message(&mut self, header: &Header, message: Message) -> io::Result<Response> {
        let number = |number: u64| Ok(Response::Body(number.to_le_bytes().into()));
        match message {
            Message::GetFeatures => return number(self.disk.features()),
            Message::GetProtocolFeatures => return number(protocol_feature::ALL),
            Message::GetQueueNum => return number(self.disk.rings.into()),
            Message::GetMaxMemSlots => return number(self.disk.memory_slots as u64),
            Message::SetFeatures(negotiated) => {
                self.disk.negotiated = negotiated & self.disk.features();
                self.dirty_log.is_enabled = negotiated & feature::LOG_ALL != 0;
            }
            Message::SetProtocolFeatures(negotiated) => {
                self.protocol_features = negotiated & protocol_feature::ALL;
            }
            Message::SetOwner | Message::SetVringErr | Message::SetLogFd => {}
            Message::SetLogBase { len, offset, file } => {
                self.dirty_log.set_bitmap(Span::map(file, offset, len)?, &self.memory)?;
                return number(0);
            }
            Message::SetMemTable(regions) => {
                let mut memory = Memory::default();
                regions.iter().try_for_each(|(region, file)| memory.add(*region, file))?;
                self.memory = memory;
            }
            Message::AddMemReg(region, file) => self.memory.add(region, file)?,
            Message::RemMemReg(region) => {
                let was_there = self.memory.remove(&region);
                was_there.then_some(()).ok_or(ProtocolError("removal of an unknown region"))?;
            }
            Message::SetVringNum(index, size) => self.queue(index)?.size = size,
            Message::SetVringAddr(index, addresses) => self.queue(index)?.addresses = addresses,
            Message::SetVringBase(index, start) => self.queue(index)?.start = start,
            Message::SetVringEnable(index, enable) => self.queue(index)?.is_enabled = enable,
            Message::SetVringCall(index, file) => {
                self.queue(index)?.set_call(file.map(ensure_eventfd).transpose()?);
                self.socket.has_slow_file |= self.queue(index)?.has_blocked.get();
            }
            Message::SetVringKick(index, file) => self.run_queue(index, file)?,
            Message::GetVringBase(index) => {
                let is_migrating = self.dirty_log.is_enabled;
                let queue = self.queue(index)?;
                (queue.is_stopping, queue.is_migrating) = (true, is_migrating);
                self.stopping = Some((index, *header));
                self.finish_stopping()?;
                return Ok(Response::Deferred);
            }
            Message::GetConfig { at, len } => {
                self.reported_sectors = Some(self.disk.sectors());
                return Ok(Response::Body(encode_config(at, &self.disk.config(at, len))));
            }
            Message::SetConfig => {
                return Err(ProtocolError("the configuration space is read-only").into());
            }
            Message::SetBackendReqFd(file) => self.back_channel = Some(file),
            Message::GetInflightFd(layout) => {
                let (layout, file) = create_inflight(layout.rings, layout.entries)?;
                return Ok(Response::WithFile(encode_layout(&layout), file));
            }
            Message::SetInflightFd(layout, file) => {
                if self.queues.iter().any(Queue::is_running) {
                    return Err(ProtocolError("new inflight log while queues are running").into());
                }
                let logs = open_inflight(&layout, &file)?;
                self.queues.iter_mut().zip(logs).for_each(|(queue, log)| queue.log = Some(log));
            }
        }
        Ok(Response::Ack)
    }

    fn queue(&mut self, index: usize) -> Result<&mut Queue, ProtocolError> {
        self.queues.get_mut(index).ok_or(ProtocolError("queue index out of range"))
    }

    fn run_queue(&mut self, index: usize, kick: File) -> io::Result<()> {
        let has_event_index = self.disk.negotiated & feature::EVENT_INDEX != 0;
        let starts_enabled = self.disk.negotiated & feature::PROTOCOL_FEATURES == 0;
        let kick = ensure_eventfd(kick)?;
        let queue = self.queues.get_mut(index).ok_or(ProtocolError("queue index out of range"))?;
        queue.kick = Some(kick);
        queue.is_enabled |= starts_enabled;
        queue.run(&self.memory, has_event_index)?;
        queue.is_held = true;
        if self.gate == Gate::Open {
            queue.release()?;
        }
        self.queues_used = self.queues_used.max(index + 1);
        self.shared.is_running.store(true, Ordering::Relaxed);
        // A reconnected client still has the size that the previous daemon reported.
        if self.reported_sectors.is_none() {
            self.announce_size();
        }
        Ok(())
    }

    /// Replies to `GET_VRING_BASE` once the queue has no request in flight.
    pub(super) fn finish_stopping(&mut self) -> io::Result<()> {
        let Some((index, header)) = self.stopping else { return Ok(()) };
        let queue = self.queue(index)?;
        if queue.in_flight > 0 || queue.must_resubmit() {
            return Ok(());
        }
        for head in self.queue(index)?.drain_parked() {
            self.fail_request(index, head)?;
        }
        if !self.close_gate_before(index) {
            return Ok(());
        }
        self.mark_used_rings()?;
        let queue = self.queue(index)?;
        queue.notify_guest();
        let next = queue.stop();
        self.stopping = None;
        if !self.queues.iter().any(Queue::is_running) {
            self.shared.is_running.store(false, Ordering::Relaxed);
            self.dirty_log.drop_bitmap();
        }
        self.socket.send(&header.reply(&encode_ring_state(index, next)))
    }

    /// Takes the file's current size, which may have changed.
    pub(super) fn resize(&mut self, size: u64) {
        self.disk.size = size;
        if self.queues.iter().any(Queue::is_running) {
            self.announce_size();
        }
    }

    /// Sends a configuration change if the client has an outdated size.
    fn announce_size(&mut self) {
        let sectors = Some(self.disk.sectors());
        let needed = protocol_feature::BACK_CHANNEL | protocol_feature::CONFIG;
        let Some(channel) = self.back_channel.as_ref() else { return };
        if self.reported_sectors == sectors || self.protocol_features & needed != needed {
            return;
        }
        let flags = SendFlags::DONTWAIT | SendFlags::NOSIGNAL;
        match rustix::net::send(channel, &encode_config_changed(), flags) {
            Ok(_) => self.reported_sectors = sectors,
            Err(e) => tracing::debug!(event = "export", "cannot announce the new size: {e}"),
        }
    }
}

/// Size of a message header.
pub const HEADER: usize = 12;
/// Maximum payload: a memory table or a part of the configuration space.
const BODY_MAX: u32 = 4096;
/// File descriptors per message.
pub const FILES_MAX: usize = 8;

const VERSION: u32 = 1;
const VERSION_MASK: u32 = 3;
const IS_REPLY: u32 = 1 << 2;
const NEEDS_REPLY: u32 = 1 << 3;

/// The only message that the daemon sends on the back channel.
const CONFIG_CHANGED: u32 = 2;

/// vhost-user protocol features.
pub mod protocol_feature {
    pub const MQ: u64 = 1 << 0;
    pub const LOG_SHMFD: u64 = 1 << 1;
    pub const REPLY_ACK: u64 = 1 << 3;
    pub const BACK_CHANNEL: u64 = 1 << 5;
    pub const CONFIG: u64 = 1 << 9;
    pub const INFLIGHT: u64 = 1 << 12;
    pub const MEM_SLOTS: u64 = 1 << 15;
    pub const ALL: u64 = MQ | LOG_SHMFD | REPLY_ACK | BACK_CHANNEL | CONFIG | INFLIGHT | MEM_SLOTS;
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Header {
    kind: u32,
    flags: u32,
    pub len: u32,
}

/// A request of the client, named as in the specification.
#[derive(Debug)]
pub enum Message {
    GetFeatures,
    SetFeatures(u64),
    GetProtocolFeatures,
    SetProtocolFeatures(u64),
    /// `SET_OWNER` or `RESET_OWNER`; ignored.
    SetOwner,
    GetQueueNum,
    GetMaxMemSlots,
    SetMemTable(Vec<(Region, File)>),
    AddMemReg(Region, File),
    RemMemReg(Region),
    SetLogBase {
        len: usize,
        offset: u64,
        file: File,
    },
    /// Ignored: the client reads the dirty log without a notification.
    SetLogFd,
    SetVringNum(usize, u16),
    SetVringAddr(usize, RingAddresses),
    SetVringBase(usize, u16),
    GetVringBase(usize),
    SetVringEnable(usize, bool),
    SetVringKick(usize, File),
    SetVringCall(usize, Option<File>),
    /// Ignored: a ring error ends the connection.
    SetVringErr,
    GetConfig {
        at: usize,
        len: usize,
    },
    SetConfig,
    SetBackendReqFd(File),
    GetInflightFd(InflightLayout),
    SetInflightFd(InflightLayout, File),
}

impl Header {
    /// `None` if the bytes are not a valid request header.
    pub fn decode(bytes: [u8; HEADER]) -> Option<Header> {
        let mut decoder = Decoder(&bytes);
        let header = Header { kind: decoder.u32()?, flags: decoder.u32()?, len: decoder.u32()? };
        let is_request = header.flags & (VERSION_MASK | IS_REPLY) == VERSION;
        (is_request && header.len <= BODY_MAX).then_some(header)
    }

    pub fn needs_reply(&self) -> bool {
        self.flags & NEEDS_REPLY != 0
    }

    /// Encodes a reply to this message.
    pub fn reply(&self, body: &[u8]) -> Vec<u8> {
        encode_message(self.kind, VERSION | IS_REPLY, body)
    }

    /// Decodes the payload. `None` if it is malformed or needs a feature that was not offered.
    pub fn message(&self, body: &[u8], files: Vec<File>) -> Option<Message> {
        let mut decoder = Decoder(body);
        let mut files = files.into_iter();
        let message = match self.kind {
            1 => Message::GetFeatures,
            2 => Message::SetFeatures(decoder.u64()?),
            3 | 4 => Message::SetOwner,
            5 => {
                let count = decoder.u32()? as usize;
                decoder.u32()?;
                let region = |_| Some((decoder.region()?, files.next()?));
                Message::SetMemTable(
                    (0..count.min(FILES_MAX + 1)).map(region).collect::<Option<_>>()?,
                )
            }
            6 => {
                let (len, offset) = (usize::try_from(decoder.u64()?).ok()?, decoder.u64()?);
                Message::SetLogBase { len, offset, file: files.next()? }
            }
            7 => files.next().map(|_| Message::SetLogFd)?,
            8 => Message::SetVringNum(decoder.index()?, decoder.padded_u16()?),
            9 => {
                let (ring, _flags) = (decoder.index()?, decoder.u32()?);
                let (descriptors, used, available) =
                    (decoder.u64()?, decoder.u64()?, decoder.u64()?);
                // The guest address of the used ring, which the memory table gives too.
                let _log = decoder.u64()?;
                Message::SetVringAddr(ring, RingAddresses { descriptors, available, used })
            }
            10 => Message::SetVringBase(decoder.index()?, decoder.padded_u16()?),
            11 => {
                let ring = decoder.index()?;
                decoder.u32()?;
                Message::GetVringBase(ring)
            }
            // Polling, requested by omitting the descriptor, is not supported.
            12 => Message::SetVringKick(decoder.ring_of_file()?, files.next()?),
            13 => Message::SetVringCall(decoder.ring_of_file()?, files.next()),
            14 => {
                decoder.ring_of_file()?;
                files.next();
                Message::SetVringErr
            }
            15 => Message::GetProtocolFeatures,
            16 => Message::SetProtocolFeatures(decoder.u64()?),
            17 => Message::GetQueueNum,
            18 => Message::SetVringEnable(decoder.index()?, decoder.u32()? != 0),
            21 => Message::SetBackendReqFd(files.next()?),
            24 => {
                let (at, len, _flags) = (decoder.index()?, decoder.index()?, decoder.u32()?);
                decoder.bytes(len)?;
                Message::GetConfig { at, len }
            }
            25 => {
                let (_at, len, _flags) = (decoder.index()?, decoder.index()?, decoder.u32()?);
                decoder.bytes(len)?;
                Message::SetConfig
            }
            31 => Message::GetInflightFd(decoder.layout()?),
            32 => Message::SetInflightFd(decoder.layout()?, files.next()?),
            36 => Message::GetMaxMemSlots,
            37 => {
                decoder.u64()?;
                Message::AddMemReg(decoder.region()?, files.next()?)
            }
            38 => {
                decoder.u64()?;
                // Some clients attach the region's descriptor.
                files.next();
                Message::RemMemReg(decoder.region()?)
            }
            _ => return None,
        };
        (decoder.0.is_empty() && files.next().is_none()).then_some(message)
    }
}

fn encode_message(kind: u32, flags: u32, body: &[u8]) -> Vec<u8> {
    let len = u32::try_from(body.len()).expect("replies are short");
    let mut bytes: Vec<u8> =
        [kind, flags, len].iter().flat_map(|word| word.to_le_bytes()).collect();
    bytes.extend(body);
    bytes
}

/// Asks the client to reread the configuration space.
fn encode_config_changed() -> Vec<u8> {
    encode_message(CONFIG_CHANGED, VERSION, &[])
}

fn encode_config(at: usize, bytes: &[u8]) -> Vec<u8> {
    let fields = [at, bytes.len(), 0].map(|word| u32::try_from(word).expect("decoded from a u32"));
    let mut body: Vec<u8> = fields.iter().flat_map(|word| word.to_le_bytes()).collect();
    body.extend(bytes);
    body
}

fn encode_ring_state(index: usize, next: u16) -> Vec<u8> {
    let index = u32::try_from(index).expect("decoded from a u32");
    [index, next.into()].iter().flat_map(|word| word.to_le_bytes()).collect()
}

fn encode_layout(layout: &InflightLayout) -> Vec<u8> {
    let mut body = [layout.len, layout.offset].map(u64::to_le_bytes).concat();
    body.extend([layout.rings, layout.entries].iter().flat_map(|word| word.to_le_bytes()));
    // Padding of the C structure.
    body.extend([0; 4]);
    body
}

/// The undecoded rest of a payload.
struct Decoder<'a>(&'a [u8]);

impl<'a> Decoder<'a> {
    fn bytes(&mut self, len: usize) -> Option<&'a [u8]> {
        let (taken, rest) = self.0.split_at_checked(len)?;
        self.0 = rest;
        Some(taken)
    }

    fn u16(&mut self) -> Option<u16> {
        self.bytes(2)?.try_into().ok().map(u16::from_le_bytes)
    }

    fn u32(&mut self) -> Option<u32> {
        self.bytes(4)?.try_into().ok().map(u32::from_le_bytes)
    }

    fn u64(&mut self) -> Option<u64> {
        self.bytes(8)?.try_into().ok().map(u64::from_le_bytes)
    }

    fn index(&mut self) -> Option<usize> {
        usize::try_from(self.u32()?).ok()
    }

    /// A 16-bit value in a 32-bit field.
    fn padded_u16(&mut self) -> Option<u16> {
        u16::try_from(self.u32()?).ok()
    }

    /// The index of the ring that an attached descriptor belongs to.
    fn ring_of_file(&mut self) -> Option<usize> {
        usize::try_from(self.u64()? & 0xff).ok()
    }

    fn region(&mut self) -> Option<Region> {
        let [guest, len, client, offset] = [self.u64()?, self.u64()?, self.u64()?, self.u64()?];
        Some(Region { guest, len, client, offset })
    }

    fn layout(&mut self) -> Option<InflightLayout> {
        let (len, offset) = (self.u64()?, self.u64()?);
        let (rings, entries) = (self.u16()?, self.u16()?);
        self.bytes(4)?;
        Some(InflightLayout { len, offset, rings, entries })
    }
}
