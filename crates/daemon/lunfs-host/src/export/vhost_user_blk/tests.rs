//! Shared memory, virtqueues and messages, tested against a minimal driver.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::Read as _;
use std::os::fd::OwnedFd;
use std::os::unix::fs::FileExt as _;
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::time::Instant;

use rustix::fs::MemfdFlags;
use tokio::sync::mpsc;

use super::device::Device;
use super::inflight_log::{InflightLayout, InflightLog, create_inflight, open_inflight};
use super::memory::{Lost, Memory, Region, Span};
use super::setup::{HEADER, Header, Message};
use super::virtio_blk::{BlkDevice, Request, Status, feature};
use super::virtqueue::{ProtocolError, Queue, Ring, RingAddresses};
use crate::export::guest::{Action, Failure, Mailbox, Pipeline};

const ENTRIES: u16 = 8;
const LEN: usize = 1 << 20;
const AVAILABLE: u64 = 0x1000;
const USED: u64 = 0x2000;
/// Start of memory as a guest physical and as a client virtual address.
const GUEST_BASE: u64 = 1 << 30;
const CLIENT_BASE: u64 = 1 << 40;

/// Shared memory and its backing file.
fn shared() -> (Memory, File) {
    let file = File::from(rustix::fs::memfd_create("test", MemfdFlags::CLOEXEC).unwrap());
    file.set_len(LEN as u64).unwrap();
    let mut memory = Memory::default();
    // Two adjacent regions.
    let half = LEN as u64 / 2;
    for offset in [0, half] {
        let region =
            Region { guest: GUEST_BASE + offset, len: half, client: CLIENT_BASE + offset, offset };
        memory.add(region, &file).unwrap();
    }
    (memory, file)
}

fn addresses() -> RingAddresses {
    RingAddresses {
        descriptors: CLIENT_BASE,
        available: CLIENT_BASE + AVAILABLE,
        used: CLIENT_BASE + USED,
    }
}

fn ring(memory: &Memory, has_event_index: bool) -> Ring {
    Ring::open(memory, &addresses(), ENTRIES, has_event_index).unwrap()
}

fn put(file: &File, at: u64, numbers: &[u16]) {
    let bytes: Vec<u8> = numbers.iter().flat_map(|number| number.to_le_bytes()).collect();
    file.write_all_at(&bytes, at).unwrap();
}

fn describe(file: &File, index: u64, at: u64, len: u32, flags: u16, next: u16) {
    let word = u64::from(next) << 48 | u64::from(flags) << 32 | u64::from(len);
    let bytes = [(GUEST_BASE + at).to_le_bytes(), word.to_le_bytes()].concat();
    file.write_all_at(&bytes, 16 * index).unwrap();
}

#[test]
fn truncated_memory_is_an_error_not_a_crash() {
    let (memory, file) = shared();
    let span = memory.translate_client(CLIENT_BASE, 4096).unwrap();
    let other = memory.translate_client(CLIENT_BASE + LEN as u64 / 2, 4096).unwrap();
    span.write(0, b"here").unwrap();
    file.set_len(LEN as u64 / 2).unwrap();
    let mut bytes = [1; 4];
    assert_eq!(other.read(0, &mut bytes), Err(Lost));
    assert_eq!(bytes, [0; 4]);
    assert_eq!(other.write(4092, b"gone"), Err(Lost));
    assert_eq!((span.read(0, &mut bytes), &bytes), (Ok(()), b"here"));
    assert!(
        memory.translate_client(CLIENT_BASE + LEN as u64 / 2 - 1, 2).is_none(),
        "in one region"
    );
    let mut spans = Vec::new();
    memory.translate_guest(GUEST_BASE + LEN as u64 / 2 - 1, 2, &mut spans).unwrap();
    assert_eq!(spans.iter().map(Span::len).collect::<Vec<_>>(), [1, 1]);
    assert!(memory.translate_guest(GUEST_BASE + LEN as u64 - 1, 2, &mut spans).is_none());
}

/// The kernel maps whole huge pages and cannot replace part of one. The handler failed to resolve
/// the fault, and the daemon died with all its exports.
#[lunfs_needs::test_needs(huge_pages)]
fn truncated_huge_page_is_an_error_not_a_crash() {
    let flags = MemfdFlags::CLOEXEC | MemfdFlags::HUGETLB;
    let file = File::from(rustix::fs::memfd_create("huge", flags).unwrap());
    let span = Span::map(&file, 0, 4096).unwrap();
    file.set_len(0).unwrap();
    let mut bytes = [1; 4];
    assert_eq!(span.read(0, &mut bytes), Err(Lost));
    assert_eq!(bytes, [0; 4]);
}

/// Mapping a huge sparse file used up the daemon's address space, and its next allocation aborted.
#[test]
fn one_client_cannot_exhaust_the_address_space() {
    let file = File::from(rustix::fs::memfd_create("long", MemfdFlags::CLOEXEC).unwrap());
    file.set_len(40 << 40).unwrap();
    let mut memory = Memory::default();
    let region = Region { guest: 0, len: 17 << 40, client: 0, offset: 0 };
    assert!(memory.add(region, &file).is_err());
    assert!(Span::map(&file, 0, 33 << 40).is_err(), "it is mapped twice");
    memory.add(Region { len: LEN as u64, ..region }, &file).unwrap();
}

#[test]
fn requests_are_popped_in_order_and_completed() {
    let (memory, file) = shared();
    let mut ring = ring(&memory, false);
    assert_eq!(ring.pop(), Ok(None));
    for round in 0..20_u16 {
        put(&file, AVAILABLE + 4 + 2 * u64::from(round % ENTRIES), &[round % 3]);
        put(&file, AVAILABLE + 2, &[round + 1]);
        assert!(ring.enable_kick(), "a request is available");
        assert_eq!(ring.pop(), Ok(Some(round % 3)));
        assert!(!ring.enable_kick() && !ring.needs_notification());
        ring.push_used(round % 3, 7).unwrap();
        assert!(ring.needs_notification() && !ring.needs_notification());
        let mut used = [0; 8];
        file.read_exact_at(&mut used, USED + 4 + 8 * u64::from(round % ENTRIES)).unwrap();
        assert_eq!(used, [(round % 3) as u8, 0, 0, 0, 7, 0, 0, 0]);
    }
    put(&file, AVAILABLE, &[1]);
    ring.push_used(0, 0).unwrap();
    assert!(!ring.needs_notification(), "notifications are suppressed");
    put(&file, AVAILABLE + 2, &[20 + ENTRIES + 1]);
    assert!(ring.pop().is_err(), "more requests than entries");
    put(&file, AVAILABLE + 2, &[21]);
    put(&file, AVAILABLE + 4 + 2 * 4, &[ENTRIES]);
    assert!(ring.pop().is_err(), "head out of range");
}

#[test]
fn guest_is_notified_at_its_event_index() {
    let (memory, file) = shared();
    let mut ring = ring(&memory, true);
    let used_event = AVAILABLE + 4 + 2 * u64::from(ENTRIES);
    put(&file, used_event, &[2]);
    let mut called = Vec::new();
    for _ in 0..5 {
        ring.push_used(0, 0).unwrap();
        called.push(ring.needs_notification());
    }
    assert_eq!(called, [false, false, true, false, false]);
    put(&file, used_event, &[6]);
    for _ in 0..4 {
        ring.push_used(0, 0).unwrap();
    }
    assert!(ring.needs_notification(), "the event index lies within the batch");
    put(&file, AVAILABLE + 2, &[3]);
    assert!((0..3).all(|_| ring.pop().unwrap().is_some()));
    assert!(!ring.enable_kick());
    let mut event = [0; 2];
    file.read_exact_at(&mut event, USED + 4 + 8 * u64::from(ENTRIES)).unwrap();
    assert_eq!(event, [3, 0], "the next request needs a kick");
}

/// The previous daemon died between completing a request and notifying the guest.
#[test]
fn guest_is_notified_after_a_reconnect() {
    let (mut guest, call) = std::io::pipe().unwrap();
    let mut queue = Queue::default();
    queue.set_call(Some(File::from(OwnedFd::from(call))));
    let mut count = [0; 8];
    guest.read_exact(&mut count).unwrap();
    assert_eq!(u64::from_le_bytes(count), 1);
}

/// Every parked request searched for space every two seconds: hundreds of searches per guest, each
/// involving all hosts.
#[test]
fn only_one_parked_request_searches_for_space() {
    let (memory, file) = shared();
    for i in 0..4_u16 {
        let (at, first) = (0x8000 + 0x1000 * u64::from(i), 2 * i);
        file.write_all_at(&1_u32.to_le_bytes(), at).unwrap();
        describe(&file, first.into(), at, 16 + 512, 1, first + 1);
        describe(&file, u64::from(first) + 1, at + 0x800, 1, 2, 0);
    }
    put(&file, AVAILABLE, &[0, 4, 0, 2, 4, 6]);
    let (client, _guest) = UnixStream::pair().unwrap();
    let (commands, _received) = mpsc::unbounded_channel();
    let pipeline = Pipeline::new(
        Mailbox::new(&Arc::default(), &Arc::default(), &Arc::default()).unwrap(),
        commands,
        None,
    );
    let mut server = Device::new(
        client,
        pipeline,
        BlkDevice::new(1 << 20, false, 2),
        "disk".to_owned(),
        Arc::default(),
    );
    (server.memory, server.queues_used) = (memory, 2);
    let queue = &mut server.queues[1];
    (queue.size, queue.addresses, queue.is_enabled) = (ENTRIES, addresses(), true);
    queue.run(&server.memory, false).unwrap();

    let started = |server: &mut Device| -> Vec<usize> {
        server.handle_results().unwrap();
        server.start_requests().unwrap();
        server.pipeline.requests().map(|(tag, _)| tag).collect()
    };
    let mut numbers = started(&mut server);
    assert_eq!(numbers.len(), 4);
    let mut retried = BTreeSet::new();
    for _ in 0..4 {
        for tag in numbers {
            server.pipeline.finish(tag, Err(Failure::NoSpace));
        }
        assert!(started(&mut server).is_empty(), "the retry is not due");
        server.retry_at = Some(Instant::now());
        server.retry_parked();
        numbers = started(&mut server);
        assert_eq!(numbers.len(), 1);
        retried.extend(server.pipeline.requests().map(|(_, started)| started.head));
    }
    assert_eq!(retried, BTreeSet::from([0, 2, 4, 6]), "each request is retried in turn");
    server.pipeline.finish(numbers[0], Ok(Vec::new()));
    assert_eq!(started(&mut server).len(), 3, "there is space");
}

/// A write whose header and data the driver has split into several buffers.
#[test]
fn decoding_does_not_depend_on_buffer_boundaries() {
    let (memory, file) = shared();
    let data: Vec<u8> = (0..1024).map(|at| (at % 251) as u8).collect();
    let head = [&1_u32.to_le_bytes()[..], &[0; 4], &3_u64.to_le_bytes()].concat();
    let all = [head, data.clone()].concat();
    let device = BlkDevice::new(1 << 20, false, 1);
    for cuts in [vec![], vec![16], vec![1, 15, 17, 600], vec![0, 1039]] {
        let (mut from, mut index) = (0, 0);
        for end in cuts.into_iter().chain([all.len()]) {
            let at = 0x8000 + 0x1000 * index;
            file.write_all_at(&all[from..end], at).unwrap();
            let len = (end - from) as u32;
            describe(&file, index, at, len, 1, index as u16 + 1);
            (from, index) = (end, index + 1);
        }
        describe(&file, index, 0x4000, 1, 2, 0);
        let request = Request::decode(ring(&memory, false).chain(&memory, 0).unwrap()).unwrap();
        assert_eq!(request.validate(&device), Ok(Action::Write { at: 1536, len: 1024 }));
        let payload = request.copy_payload([24, 1000].into_iter()).unwrap();
        assert_eq!(payload.concat(), data);
        assert_eq!(request.write_response(Status::Unsupported, &[]), Ok(1));
        let mut status = [9];
        file.read_exact_at(&mut status, 0x4000).unwrap();
        assert_eq!(status, [2]);
    }
}

#[test]
fn read_data_fills_the_buffers_up_to_the_status_byte() {
    let (memory, file) = shared();
    describe(&file, 0, 0x8000, 16, 1, 1);
    describe(&file, 1, 0x9000, 500, 3, 2);
    // The last bytes lie in another region, followed by the status byte.
    describe(&file, 2, LEN as u64 / 2 - 6, 13, 2, 0);
    let request = Request::decode(ring(&memory, false).chain(&memory, 0).unwrap()).unwrap();
    let device = BlkDevice::new(1 << 20, true, 1);
    assert_eq!(request.validate(&device), Ok(Action::Read { at: 0, len: 512 }));
    let read: Vec<u8> = (0..512).map(|at| (at % 250) as u8 + 1).collect();
    let pieces = [read[..100].to_vec().into(), read[100..].to_vec().into()];
    assert_eq!(request.write_response(Status::Ok, &pieces), Ok(513));
    let mut seen = vec![0; 513];
    file.read_exact_at(&mut seen[..500], 0x9000).unwrap();
    file.read_exact_at(&mut seen[500..], LEN as u64 / 2 - 6).unwrap();
    assert_eq!((&seen[..512], seen[512]), (&read[..], 0));
}

/// Models a broken or malicious driver.
#[test]
fn random_descriptors_yield_an_error_or_a_request() {
    let (memory, file) = shared();
    let mut rng = fastrand::Rng::with_seed(7);
    let device = BlkDevice::new(1 << 20, false, 1);
    let mut hits = [0; 3];
    for _ in 0..3000 {
        for index in 0..u64::from(ENTRIES) {
            // Mostly short and within memory, or no chain would ever be valid.
            let at = rng.u64(..LEN as u64 * 9 / 8);
            let any = rng.u32(..);
            let len = [1, 16, 512, 513, 4096, any][rng.usize(..6)];
            let flags = rng.u16(..8) & rng.u16(..8);
            describe(&file, index, at, len, flags, rng.u16(..9));
        }
        put(&file, 0x8000, &[rng.u16(..14), 0, 0, 0, rng.u16(..2000)]);
        let chain = ring(&memory, false).chain(&memory, rng.u16(..ENTRIES));
        match chain.and_then(Request::decode) {
            Err(ProtocolError(_)) => hits[0] += 1,
            Ok(request) => {
                let is_done = request.validate(&device).is_ok();
                hits[1 + usize::from(is_done)] += 1;
                request.write_response(Status::Ok, &[vec![1; 100].into()]).unwrap();
            }
        }
    }
    assert!(hits.iter().all(|count| *count > 0), "{hits:?}");
}

/// Size of one ring's log: a header and eight entries, rounded up to 64.
const LOG_REGION: u64 = 192;

/// Guests of Debian 13's QEMU did not boot.
#[test]
fn an_inflight_log_fits_a_larger_ring_than_the_client_announced() {
    let (layout, file) = create_inflight(2, 128).unwrap();
    assert!(open_inflight(&layout, &file).unwrap().iter().all(|log| log.fits(1024)));
    let of_older_version = InflightLayout { len: 2 * 2112, ..layout };
    let logs = open_inflight(&of_older_version, &file).unwrap();
    assert!(logs.iter().all(|log| log.fits(128) && !log.fits(129)));
}

/// The daemon dies after any step, and the next one resubmits exactly the uncompleted requests.
#[test]
fn each_request_completes_once_across_daemon_crashes() {
    let (memory, file) = shared();
    let (layout, log_file) = create_inflight(2, ENTRIES).unwrap();
    let open = || open_inflight(&layout, &log_file).unwrap().pop().unwrap();
    let mut rng = fastrand::Rng::with_seed(11);
    let (mut offered, mut in_flight) = (0_u16, BTreeSet::new());
    let mut completed = [0; ENTRIES as usize];
    let mut submitted = [0; ENTRIES as usize];
    for _ in 0..2000 {
        let (mut ring, mut log): (Ring, InflightLog) = (ring(&memory, true), open());
        let left = log.recover(ring.next_used()).unwrap();
        assert_eq!(left.iter().copied().collect::<BTreeSet<u16>>(), in_flight);
        ring.set_next_available(ring.next_used().wrapping_add(left.len() as u16));
        for _ in 0..rng.u64(..12) {
            let first = rng.u16(..ENTRIES);
            let mut heads = (0..ENTRIES).map(|head| (head + first) % ENTRIES);
            let free = heads.find(|head| submitted[*head as usize] == completed[*head as usize]);
            if let (Some(head), true) = (free, rng.u64(..2) == 0) {
                put(&file, AVAILABLE + 4 + 2 * u64::from(offered % ENTRIES), &[head]);
                offered = offered.wrapping_add(1);
                put(&file, AVAILABLE + 2, &[offered]);
                submitted[head as usize] += 1;
            }
            match ring.pop().unwrap() {
                Some(head) if rng.u64(..20) > 0 => {
                    log.log_start(head).unwrap();
                    in_flight.insert(head);
                }
                Some(_) => break,
                None => {}
            }
            let count = in_flight.len() as u64;
            let Some(head) = (count > 0).then(|| rng.u64(..count) as usize) else { continue };
            let head = *in_flight.iter().nth(head).unwrap();
            // Crash after a random number of completion steps.
            let steps = rng.u64(..8);
            let before = ring.next_used();
            if steps > 0 {
                log.begin_completion(head);
            }
            if steps > 1 {
                ring.push_used(head, 1).unwrap();
                in_flight.remove(&head);
                completed[head as usize] += 1;
            }
            if steps > 2 {
                log.end_completion(head, ring.next_used()).unwrap();
            }
            if steps == 3 {
                // Crash before the log has the used index.
                put(&log_file, LOG_REGION + 14, &[before]);
            }
            if steps < 4 {
                break;
            }
        }
    }
    assert!(completed.iter().all(|count| *count > 100), "{completed:?}");
}

#[test]
fn random_messages_decode_without_panic() {
    let mut rng = fastrand::Rng::with_seed(13);
    let mut hits = 0;
    for _ in 0..20_000 {
        let kind = rng.u32(..42);
        let flags = 1 | rng.u32(..16) << 1;
        let len = [0, 8, 16, 20, 24, 40, 41][rng.usize(..7)];
        let body: Vec<u8> = (0..len).map(|_| rng.u8(..)).collect();
        let words = [kind, flags, body.len() as u32];
        let start: Vec<u8> = words.iter().flat_map(|word| word.to_le_bytes()).collect();
        let start: [u8; HEADER] = start.try_into().unwrap();
        let Some(header) = Header::decode(start) else { continue };
        hits += u32::from(header.message(&body, Vec::new()).is_some());
    }
    assert!(hits > 100, "{hits}");
}

#[test]
fn messages_have_the_specified_wire_format() {
    let start = [9, 0, 0, 0, 9, 0, 0, 0, 40, 0, 0, 0];
    let header = Header::decode(start).unwrap();
    assert!(header.needs_reply());
    let numbers = [1_u64, 0x10, 0x20, 0x30, 0];
    let body: Vec<u8> = numbers.iter().flat_map(|number| number.to_le_bytes()).collect();
    let addresses = RingAddresses { descriptors: 0x10, used: 0x20, available: 0x30 };
    let message = header.message(&body, Vec::new()).unwrap();
    assert!(
        matches!(message, Message::SetVringAddr(1, found) if found == addresses),
        "{message:?}"
    );
    assert!(header.message(&body[1..], Vec::new()).is_none());
    let more = [body, vec![0]].concat();
    assert!(header.message(&more, Vec::new()).is_none());
    assert_eq!(header.reply(b"x"), [9, 0, 0, 0, 5, 0, 0, 0, 1, 0, 0, 0, b'x']);
    assert!(Header::decode([0xff; HEADER]).is_none());
    assert!(BlkDevice::new(0, true, 1).features() & feature::READ_ONLY != 0);
}
