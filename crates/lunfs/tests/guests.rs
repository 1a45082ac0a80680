//! vhost-user-blk exports.

use std::fs::File;
use std::os::fd::AsFd as _;
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::Path;

use lunfs_harness::guest::{
    DISCARD, FLUSH, GET_ID, Guest, READ, WRITE, ZERO, bytes, disk, export, listed,
};
use lunfs_harness::{Fixture, is_blocked_on_socket, stderr_of, wait_until};
use lunfs_needs::test_needs;
use lunfs_testkit::XorShift;

const MIB: u64 = 1 << 20;
const FAILED: u8 = 1;
const UNKNOWN: u8 = 2;

#[test_needs(fuse)]
fn guest_writes_reach_the_file() {
    let fixture = Fixture::new("guest-file");
    let a = fixture.mount("a");
    let file = disk(&a, "vm.raw", 8 * MIB);
    let socket = export(&fixture, "a/vm.raw", &[]);
    let mut guest = Guest::connect(&socket);
    assert_eq!(guest.sectors(), 8 * MIB / 512);

    // Crosses block, extent and request chunk boundaries.
    let data = bytes(3 << 20);
    guest.execute(WRITE, MIB / 512 - 1, &data, 0).expect("a write");
    assert!(guest.execute(READ, MIB / 512 - 1, b"", 3 << 20).expect("a read") == data);
    let mut seen = vec![0; data.len()];
    file.read_exact_at(&mut seen, MIB - 512).expect("through FUSE");
    assert!(seen == data, "the mount shows it at once");
    guest.execute(FLUSH, 0, b"", 0).expect("a flush");
    let name = guest.execute(GET_ID, 0, b"", 20).expect("a name");
    assert!(name[0].is_ascii_hexdigit() && name.contains(&b'-'), "{name:?}");

    let blocks = || file.metadata().expect("exists").blocks();
    let before = blocks();
    guest.clear(DISCARD, MIB / 512, 2048, 0).expect("a discard");
    assert!(guest.execute(READ, MIB / 512, b"", 1 << 20).expect("a read").iter().all(|b| *b == 0));
    assert!(blocks() < before, "its space was given back");
    guest.clear(ZERO, 2 * MIB / 512, 2048, 1).expect("unmapped zeroes");
    let emptied = blocks();
    guest.clear(ZERO, 2 * MIB / 512, 2048, 0).expect("allocated zeroes");
    assert_eq!(blocks(), emptied + MIB / 512);

    let last = 8 * MIB / 512 - 1;
    assert_eq!(guest.execute(READ, last, b"", 1024), Err(FAILED), "beyond the end");
    assert_eq!(guest.execute(READ, last, b"", 100), Err(FAILED), "a part of a sector");
    assert_eq!(guest.execute(99, 0, b"", 512), Err(UNKNOWN));
    assert_eq!(guest.clear(DISCARD, u64::MAX, 1, 0), Err(FAILED));
    assert_eq!(guest.clear(DISCARD, 0, 1, 1), Err(UNKNOWN), "a flag that is not offered");
}

/// UEFI reads a large kernel with one request, which failed above 32 MiB.
#[test_needs(fuse)]
fn a_request_of_any_length_is_executed() {
    let fixture = Fixture::new("guest-long");
    let a = fixture.mount("a");
    let file = disk(&a, "vm.raw", 64 * MIB);
    let mut guest = Guest::connect(&export(&fixture, "a/vm.raw", &[]));
    let mut data = vec![0; (33 << 20) + 512];
    for (number, sector) in (1_u32..).zip(data.chunks_mut(512)) {
        sector[..4].copy_from_slice(&number.to_le_bytes());
    }
    guest.execute(WRITE, 3, &data, 0).expect("a write");
    let mut seen = vec![0; data.len()];
    file.read_exact_at(&mut seen, 3 * 512).expect("through FUSE");
    assert!(seen == data);
    guest.memory.write_all_at(&vec![9; 40 << 20], 4 * MIB).expect("the buffer");
    assert!(guest.execute(READ, 3, b"", data.len()).expect("a read") == data);
    assert_eq!(guest.execute(READ, 32 * MIB / 512, b"", data.len()), Err(FAILED), "its end");
}

/// The LUN gets such a write before the redo log does.
#[test_needs(fuse)]
fn a_large_first_write_survives_a_crash_of_the_daemon() {
    let fixture = Fixture::new("guest-large");
    let a = fixture.mount("a");
    lunfs_harness::guest::create_disk(&fixture, "a/vm.raw");
    let mut guest = Guest::connect(&export(&fixture, "a/vm.raw", &[]));
    let data = bytes(1 << 20);
    for number in 1..4 {
        guest.execute(WRITE, number * MIB / 512, &data, 0).expect("a write");
    }
    assert!(!listed(&fixture).contains(r#""moved":0"#), "one has bypassed the core");
    let _a = guest.restart_daemon(&fixture, a);
    guest.reconnect(&export(&fixture, "a/vm.raw", &[]));
    for number in 1..4 {
        assert!(guest.execute(READ, number * MIB / 512, b"", 1 << 20).expect("a read") == data);
    }
}

#[test_needs(fuse)]
fn guest_is_notified_of_a_new_size() {
    let fixture = Fixture::new("guest-grown");
    let a = fixture.mount("a");
    let file = disk(&a, "vm.raw", MIB);
    let mut guest = Guest::connect(&export(&fixture, "a/vm.raw", &[]));
    assert_eq!(guest.sectors(), 2048);
    assert_eq!(guest.execute(READ, 2048, b"", 512), Err(FAILED));
    file.set_len(2 * MIB).expect("it grows");
    guest.wait_for_config_change();
    assert_eq!(guest.sectors(), 4096);
    guest.execute(WRITE, 4095, &[1; 512], 0).expect("to the new end");
    // Also while the file is not exported.
    assert!(fixture.lunfs(&["unexport", "--force", "a/vm.raw"]).status.success());
    file.set_len(3 * MIB).expect("it grows");
    guest.reconnect(&export(&fixture, "a/vm.raw", &[]));
    guest.wait_for_config_change();
    assert_eq!(guest.sectors(), 6144);
}

#[test_needs(fuse)]
fn protocol_error_disconnects_only_the_client() {
    let fixture = Fixture::new("guest-garbage");
    let a = fixture.mount("a");
    disk(&a, "vm.raw", MIB);
    let socket = export(&fixture, "a/vm.raw", &[]);
    let connect = || {
        wait_until("the last one's end", || listed(&fixture).contains("\"clients\":0"));
        Guest::connect(&socket)
    };
    let mut guest = connect();
    guest.send(99, b"", &[]);
    guest.assert_disconnected();
    let mut guest = connect();
    guest.send(5, &[0xff; 40], &[]);
    guest.assert_disconnected();
    // A call descriptor that the client may not write to.
    let mut guest = connect();
    let other = File::open("/dev/null").expect("exists");
    guest.send(13, &[0; 8], &[other.as_fd()]);
    guest.assert_disconnected();

    // A descriptor loop, a buffer outside guest memory, and an invalid head index.
    for (at, next) in [(0, 3), (1 << 40, 0)] {
        let mut guest = connect();
        guest.describe(3, at, 512, 1, next);
        guest.offer(3);
        guest.kick();
        guest.assert_disconnected();
    }
    let mut guest = connect();
    guest.offer(9999);
    guest.kick();
    guest.assert_disconnected();
    let mut guest = connect();
    guest.execute(READ, 0, b"", 512).expect("the daemon survives");
}

/// Accessing a truncated mapping raises SIGBUS, which the daemon must survive.
#[test_needs(fuse)]
fn daemon_survives_truncated_guest_memory() {
    let fixture = Fixture::new("guest-memory");
    let a = fixture.mount("a");
    let file = disk(&a, "vm.raw", 8 * MIB);
    file.write_all_at(&bytes(4096), 0).expect("a write");
    let socket = export(&fixture, "a/vm.raw", &[]);
    let mut guest = Guest::connect(&socket);
    guest.begin(1, WRITE, 0, &[9; 4096], 0);
    guest.done_within(lunfs_harness::LIMIT).expect("completes");
    // Truncate the buffers but not the ring. Missing pages must not be written as zeroes.
    guest.memory.set_len(5 << 20).expect("it is cut");
    guest.offer(4);
    guest.kick();
    guest.assert_disconnected();
    let mut seen = [0; 4096];
    file.read_exact_at(&mut seen, 0).expect("the daemon lives");
    assert_eq!(seen, [9; 4096]);
}

#[test_needs(fuse)]
fn snapshot_export_is_read_only() {
    let fixture = Fixture::new("guest-snapshot");
    let a = fixture.mount("a");
    let expect_success = |arguments: &[&str]| {
        let output = fixture.lunfs(arguments);
        assert!(output.status.success(), "{arguments:?}: {}", stderr_of(&output));
    };
    expect_success(&["disk", "create", "a/db.raw", "--size", "8M"]);
    let file = File::options().write(true).open(a.point.join("db.raw")).expect("exists");
    file.write_all_at(&bytes(8192), 4096).expect("a write");
    expect_success(&["snapshot", "create", "a/db.raw@monday"]);
    file.write_all_at(&[3; 8192], 4096).expect("a write");
    let mut guest = Guest::connect(&export(&fixture, "a/db.raw@monday", &[]));
    assert_eq!(guest.sectors(), 16384);
    assert!(guest.execute(READ, 8, b"", 8192).expect("a read") == bytes(8192));
    assert_eq!(guest.execute(WRITE, 8, &[1; 512], 0), Err(FAILED));
    assert_eq!(guest.clear(DISCARD, 8, 8, 0), Err(FAILED));
    expect_success(&["export", "nbd", "a/db.raw@monday", "--socket", "nbd.sock"]);
    let mut client = lunfs_harness::nbd::Client::connect(&fixture.0.join("nbd.sock"));
    assert_eq!(client.size, 8 * MIB);
    assert!(client.read(4096, 8192).expect("a read") == bytes(8192));
    assert_eq!(client.write(0, 0, b"no"), Err(1));

    let message = fixture.refused(&["snapshot", "delete", "a/db.raw@monday"]);
    assert!(message.contains("a client reads"), "{message}");
    let message = fixture.refused(&["export", "nbd", "a/db.raw@tuesday", "--socket", "t.sock"]);
    assert!(message.contains("no snapshot \"tuesday\""), "{message}");
    drop((guest, client));
    expect_success(&["unexport", "a/db.raw@monday"]);
    assert!(listed(&fixture).contains("\"exports\":[]"), "{}", listed(&fixture));
}

#[test_needs(fuse)]
fn a_disk_has_one_guest_and_loses_it_by_force_only() {
    let fixture = Fixture::new("guest-alone");
    let a = fixture.mount("a");
    disk(&a, "vm.raw", MIB);
    let socket = export(&fixture, "a/vm.raw", &["--queues", "2", "--read-only"]);
    let mut guest = Guest::connect(&socket);
    assert_eq!(guest.execute(WRITE, 0, &[1; 512], 0), Err(FAILED));
    let mut second =
        std::os::unix::net::UnixStream::connect(&socket).expect("the peer is listening");
    std::io::Read::read_to_end(&mut second, &mut Vec::new()).expect("is disconnected");
    let message = fixture.refused(&["unexport", "guest.sock"]);
    assert!(message.contains("a client of the export of vm.raw over vhost-user-blk"), "{message}");
    guest.execute(READ, 0, b"", 512).expect("nothing was done");
    assert!(fixture.lunfs(&["unexport", "--force", "guest.sock"]).status.success());
    guest.assert_disconnected();
    assert!(!Path::new(&socket).exists());
    let message = fixture.refused(&[
        "export",
        "vhost-user-blk",
        "a/vm.raw",
        "--socket",
        "x",
        "--queues",
        "0",
    ]);
    assert!(message.contains("1 to 256 queues"), "{message}");
}

/// The numbers of direct and of copied requests.
fn io_counts(fixture: &Fixture) -> (u64, u64) {
    let message: serde_json::Value = serde_json::from_str(&listed(fixture)).expect("JSON");
    let count = |way: &str| message["exports"][0][way].as_u64().expect("a count");
    (count("moved"), count("copied"))
}

/// Keeps eight guest requests in flight on disjoint regions, mixed with I/O through the mount.
/// `contents` is the expected data.
fn run_workload(guest: &mut Guest, file: &File, contents: &mut [u8], rounds: u64) {
    const PARTS: u16 = 8;
    let part = contents.len() / usize::from(PARTS);
    let rng = XorShift::new(29);
    for round in 0..rounds {
        let mut begun = Vec::new();
        for slot in 0..PARTS {
            // Mostly whole blocks; partial ones need a read-modify-write.
            let unit = if rng.below(4) == 0 { 512 } else { 4096 };
            let units = part as u64 / unit;
            let first = rng.below(units);
            let most = if rng.below(8) == 0 { units } else { 16 };
            let len = (1 + rng.below(most.min(units - first))) * unit;
            let at = usize::from(slot) * part + (first * unit) as usize;
            let range = at..at + len as usize;
            let sector = at as u64 / 512;
            if rng.below(2) == 0 {
                let byte = rng.below(255) as u8;
                let data: Vec<u8> = bytes(range.len()).iter().map(|b| b ^ byte).collect();
                guest.begin(slot, WRITE, sector, &data, 0);
                contents[range].copy_from_slice(&data);
                begun.push(None);
            } else {
                guest.begin(slot, READ, sector, b"", range.len());
                begun.push(Some(range));
            }
        }
        for _ in 0..PARTS {
            let (slot, status, read) = guest.done_within(lunfs_harness::LIMIT).expect("completes");
            assert_eq!(status, 0, "round {round}, slot {slot}");
            if let Some(range) = begun[usize::from(slot)].clone() {
                assert!(read == contents[range.clone()], "round {round}: {range:?}");
            }
        }
        if round % 16 == 0 {
            let at = rng.below(contents.len() as u64 - 9000);
            let data = bytes(9000);
            file.write_all_at(&data, at).expect("a write through FUSE");
            contents[at as usize..][..9000].copy_from_slice(&data);
            guest.execute(FLUSH, 0, b"", 0).expect("a flush");
        }
    }
    let mut seen = vec![0; contents.len()];
    file.read_exact_at(&mut seen, 0).expect("through FUSE");
    assert!(seen == contents, "the mount shows the same");
}

#[test_needs(fuse)]
fn direct_and_copied_io_are_coherent() {
    let fixture = Fixture::new("guest-ways");
    let a = fixture.mount("a");
    let file = disk(&a, "vm.raw", 8 * MIB);
    let mut contents = vec![0; 8 << 20];
    let socket = export(&fixture, "a/vm.raw", &[]);
    let mut guest = Guest::connect(&socket);
    run_workload(&mut guest, &file, &mut contents, 200);
    let (moved, copied) = io_counts(&fixture);
    assert!(moved > 800 && copied > 10, "{moved} moved, {copied} copied");
    drop(guest);
    wait_until("its end", || listed(&fixture).contains("\"clients\":0"));

    // Faulting in file-backed memory may take longer than a lease, so it is never used directly.
    let path = fixture.0.join("memory");
    let memory = File::options().create_new(true).read(true).write(true).open(path);
    let mut guest = Guest::connect_with(&socket, memory.expect("a file"));
    run_workload(&mut guest, &file, &mut contents, 20);
    assert_eq!(io_counts(&fixture).0, moved, "no further direct I/O");
    assert!(io_counts(&fixture).1 >= copied + 160);
}

/// The mount allocated a block, the guest overwrote it directly, and the daemon died before the map
/// was committed. The guest then read zeroes.
#[test_needs(fuse)]
fn a_write_to_an_uncommitted_block_survives_the_daemon() {
    let fixture = Fixture::new("guest-uncommitted");
    let a = fixture.mount("a");
    let file = disk(&a, "vm.raw", 8 * MIB);
    let socket = export(&fixture, "a/vm.raw", &[]);
    let mut guest = Guest::connect(&socket);
    file.write_all_at(&[1; 4096], MIB).expect("a write through FUSE");
    guest.execute(WRITE, MIB / 512, &[2; 4096], 0).expect("a write");
    drop(file);
    let _a = guest.restart_daemon(&fixture, a);
    guest.reconnect(&export(&fixture, "a/vm.raw", &[]));
    assert_eq!(guest.execute(READ, MIB / 512, b"", 4096), Ok(vec![2; 4096]));
}

#[test_needs(fuse)]
fn a_migration_learns_of_every_page_that_the_server_writes() {
    let fixture = Fixture::new("guest-dirty-log");
    let a = fixture.mount("a");
    let _file = disk(&a, "vm.raw", 8 * MIB);
    let socket = export(&fixture, "a/vm.raw", &[]);
    // The used ring, the status byte, and the data of a read.
    let (used, status) = (0x2000, 4 * MIB);
    for (kind, sector, len, data_pages) in
        [(WRITE, 0, 8192, 0), (READ, 0, 8192, 2), (READ, 99, 512, 1)]
    {
        let mut guest = Guest::connect(&socket);
        let log = guest.send_dirty_log();
        guest.execute(READ, 0, b"", 16384).expect("a read that is not logged");
        guest.start_logging();
        let (payload, read_len) = if kind == WRITE { (bytes(len), 0) } else { (Vec::new(), len) };
        guest.execute(kind, sector, &payload, read_len).expect("a request");
        let pages = (0..=data_pages).map(|page| status + page * 4096);
        assert_eq!(guest.stop_and_read(&log), [used].into_iter().chain(pages).collect::<Vec<_>>());
        drop(guest);
        wait_until("its end", || listed(&fixture).contains("\"clients\":0"));
    }
    // A device that starts during a migration gets its log last.
    let mut guest = Guest::connect(&socket);
    guest.start_logging();
    guest.execute(READ, 0, b"", 4096).expect("a read");
    let log = guest.send_dirty_log();
    assert!(guest.stop_and_read(&log).contains(&(status + 4096)));
}

/// In-flight requests are repeated after a reconnect, acknowledged writes persist, and the direct
/// I/O permits of the old connection block no one.
#[test_needs(fuse)]
fn disconnect_releases_all_permits() {
    let fixture = Fixture::new("guest-leaves");
    let a = fixture.mount("a");
    let file = disk(&a, "vm.raw", 32 * MIB);
    let socket = export(&fixture, "a/vm.raw", &[]);
    let mut guest = Guest::connect(&socket);
    guest.execute(WRITE, 0, &[1; 4096], 0).expect("a write");
    for round in 1..=20_u8 {
        // Alternate between allocating writes and overwrites.
        let at = |slot: u16| u64::from(slot) * MIB + u64::from(round / 2) * (64 << 10);
        for slot in 0..16 {
            guest.begin(slot, WRITE, at(slot) / 512, &[round; 128 << 10], 0);
        }
        guest.stream.shutdown(std::net::Shutdown::Both).expect("it leaves");
        wait_until("its end", || listed(&fixture).contains("\"clients\":0"));
        file.sync_all().expect("sync does not block");
        guest.reconnect(&socket);
        for _ in 0..16 {
            let (slot, status, _) = guest.done_within(lunfs_harness::LIMIT).expect("completes");
            assert_eq!(status, 0);
            let mut seen = vec![0; 128 << 10];
            file.read_exact_at(&mut seen, at(slot)).expect("through FUSE");
            assert!(seen.iter().all(|byte| *byte == round), "round {round}, slot {slot}");
        }
        // Until the flush, nearby writes are logged as unflushed and therefore copied.
        guest.execute(FLUSH, 0, b"", 0).expect("a flush");
    }
    assert!(io_counts(&fixture).0 > 20, "{:?}", io_counts(&fixture));
    drop((guest, file));
    let output = fixture.lunfs(&["unmount", "--force", "a"]);
    assert!(output.status.success(), "no request is in flight: {}", stderr_of(&output));
}

/// The export thread blocks on an eventfd that the client has filled, while it holds direct I/O
/// permits.
#[test_needs(fuse)]
fn client_that_blocks_the_export_thread_pins_no_lock() {
    let fixture = Fixture::new("guest-deaf");
    let a = fixture.mount("a");
    let file = disk(&a, "vm.raw", 32 * MIB);
    let mut guest = Guest::connect(&export(&fixture, "a/vm.raw", &[]));
    // Direct I/O is used only for blocks that the disk already owns.
    for slot in 0..16 {
        guest.execute(WRITE, slot * MIB / 512, &bytes(1 << 20), 0).expect("a write");
    }
    guest.execute(FLUSH, 0, b"", 0).expect("a flush");
    guest.saturate_call();
    for slot in 0..16 {
        // The last request completes first, when all others have their permits.
        let len = if slot == 15 { 4096 } else { 1 << 20 };
        guest.put(slot, WRITE, u64::from(slot) * MIB / 512, &bytes(len), 0);
    }
    guest.kick();
    let (sender, receiver) = std::sync::mpsc::channel();
    std::thread::spawn(move || {
        // Repeat: the first sync may come before the thread blocks.
        let synced = (0..20).try_for_each(|round| {
            file.write_all_at(&[round], 20 * MIB).and_then(|()| file.sync_all())
        });
        sender.send(synced)
    });
    receiver.recv_timeout(lunfs_harness::LIMIT).expect("sync does not block").expect("durable");
    let mut done: Vec<_> = (0..16).map(|_| guest.done_within(lunfs_harness::LIMIT)).collect();
    assert!(done.drain(..).all(|done| done.expect("completes").1 == 0));
    assert!(io_counts(&fixture).0 > 0, "no direct I/O: {:?}", io_counts(&fixture));
}

/// Regression: `unexport` right after a VM was killed was refused because of the dead client.
#[test_needs(fuse)]
fn unexport_waits_for_a_disconnecting_guest() {
    let fixture = Fixture::new("guest-just-leaves");
    let a = fixture.mount("a");
    disk(&a, "vm.raw", MIB);
    let guest = Guest::connect(&export(&fixture, "a/vm.raw", &[]));
    let mut ending = fixture.command(&["unexport", "a/vm.raw"]).spawn().expect("lunfs starts");
    wait_until("the request or the exit", || {
        is_blocked_on_socket(&ending) || ending.try_wait().expect("succeeds").is_some()
    });
    drop(guest);
    assert!(ending.wait().expect("succeeds").success());
}
