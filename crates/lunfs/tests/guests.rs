//! Files as disks of guests, over vhost-user-blk. Each test needs root and /dev/fuse, and says so
//! where it has neither.

mod stage;

use std::fs::File;
use std::os::fd::AsFd as _;
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::Path;

use stage::guest::{DISCARD, FLUSH, Guest, NAME, READ, WRITE, ZERO, bytes, disk, export, listed};
use stage::{Place, told, wait_until, waits_for_an_answer};

const MIB: u64 = 1 << 20;
const FAILED: u8 = 1;
const UNKNOWN: u8 = 2;

#[test]
fn what_a_guest_writes_is_the_file() {
    let Some(place) = Place::new("guest-file") else { return };
    let a = place.mount("a");
    let file = disk(&a, "vm.raw", 8 * MIB);
    let socket = export(&place, "a/vm.raw", &[]);
    let mut guest = Guest::connect(&socket);
    assert_eq!(guest.sectors(), 8 * MIB / 512);

    // Over the edges of grains, extents and pieces.
    let data = bytes(3 << 20);
    guest.ask(WRITE, MIB / 512 - 1, &data, 0).expect("a write");
    assert!(guest.ask(READ, MIB / 512 - 1, b"", 3 << 20).expect("a read") == data);
    let mut seen = vec![0; data.len()];
    file.read_exact_at(&mut seen, MIB - 512).expect("through FUSE");
    assert!(seen == data, "the mount shows it at once");
    guest.ask(FLUSH, 0, b"", 0).expect("a flush");
    let name = guest.ask(NAME, 0, b"", 20).expect("a name");
    assert!(name[0].is_ascii_hexdigit() && name.contains(&b'-'), "{name:?}");

    let blocks = || file.metadata().expect("it is there").blocks();
    let before = blocks();
    guest.clear(DISCARD, MIB / 512, 2048, 0).expect("a discard");
    assert!(guest.ask(READ, MIB / 512, b"", 1 << 20).expect("a read").iter().all(|b| *b == 0));
    assert!(blocks() < before, "its space was given back");
    guest.clear(ZERO, 2 * MIB / 512, 2048, 1).expect("zeroes without a place");
    let emptied = blocks();
    guest.clear(ZERO, 2 * MIB / 512, 2048, 0).expect("zeroes with a place");
    assert_eq!(blocks(), emptied + MIB / 512);

    let last = 8 * MIB / 512 - 1;
    assert_eq!(guest.ask(READ, last, b"", 1024), Err(FAILED), "behind the end");
    assert_eq!(guest.ask(READ, last, b"", 100), Err(FAILED), "a part of a sector");
    assert_eq!(guest.ask(99, 0, b"", 512), Err(UNKNOWN));
    assert_eq!(guest.clear(DISCARD, u64::MAX, 1, 0), Err(FAILED));
    assert_eq!(guest.clear(DISCARD, 0, 1, 1), Err(UNKNOWN), "a flag that is not offered");
}

#[test]
fn a_disk_that_grows_grows_under_its_guest() {
    let Some(place) = Place::new("guest-grown") else { return };
    let a = place.mount("a");
    let file = disk(&a, "vm.raw", MIB);
    let mut guest = Guest::connect(&export(&place, "a/vm.raw", &[]));
    assert_eq!(guest.sectors(), 2048);
    assert_eq!(guest.ask(READ, 2048, b"", 512), Err(FAILED));
    file.set_len(2 * MIB).expect("it grows");
    guest.hears_of_change();
    assert_eq!(guest.sectors(), 4096);
    guest.ask(WRITE, 4095, &[1; 512], 0).expect("to the new end");
    // While nobody serves it, too.
    assert!(place.lunfs(&["unexport", "--force", "a/vm.raw"]).status.success());
    file.set_len(3 * MIB).expect("it grows");
    guest.reconnect(&export(&place, "a/vm.raw", &[]));
    guest.hears_of_change();
    assert_eq!(guest.sectors(), 6144);
}

#[test]
fn a_client_that_makes_no_sense_costs_only_itself() {
    let Some(place) = Place::new("guest-garbage") else { return };
    let a = place.mount("a");
    disk(&a, "vm.raw", MIB);
    let socket = export(&place, "a/vm.raw", &[]);
    let connect = || {
        wait_until("the last one's end", || listed(&place).contains("\"clients\":0"));
        Guest::connect(&socket)
    };
    let mut guest = connect();
    guest.say(99, b"", &[]);
    guest.must_be_left();
    let mut guest = connect();
    guest.say(5, &[0xff; 40], &[]);
    guest.must_be_left();
    // A file that it has no right to write to.
    let mut guest = connect();
    let other = File::open("/dev/null").expect("it is there");
    guest.say(13, &[0; 8], &[other.as_fd()]);
    guest.must_be_left();

    // Descriptors without an end, outside of memory, and of nothing.
    for (at, next) in [(0, 3), (1 << 40, 0)] {
        let mut guest = connect();
        guest.describe(3, (at, 512), 1, next);
        guest.offer(3);
        guest.kick();
        guest.must_be_left();
    }
    let mut guest = connect();
    guest.offer(9999);
    guest.kick();
    guest.must_be_left();
    let mut guest = connect();
    guest.ask(READ, 0, b"", 512).expect("the daemon is well");
}

/// A page that is gone when it is read ends a program that is not prepared.
#[test]
fn memory_that_is_taken_away_ends_no_daemon() {
    let Some(place) = Place::new("guest-memory") else { return };
    let a = place.mount("a");
    let file = disk(&a, "vm.raw", 8 * MIB);
    file.write_all_at(&bytes(4096), 0).expect("a write");
    let socket = export(&place, "a/vm.raw", &[]);
    let mut guest = Guest::connect(&socket);
    guest.begin(1, WRITE, 0, &[9; 4096], 0);
    guest.done_within(stage::LIMIT).expect("it is done");
    // The ring stays, the buffers go; what is not there is not written as zeroes.
    guest.memory.set_len(5 << 20).expect("it is cut");
    guest.offer(4);
    guest.kick();
    guest.must_be_left();
    let mut seen = [0; 4096];
    file.read_exact_at(&mut seen, 0).expect("the daemon lives");
    assert_eq!(seen, [9; 4096]);
}

#[test]
fn a_snapshot_is_read_and_never_changed() {
    let Some(place) = Place::new("guest-snapshot") else { return };
    let a = place.mount("a");
    let must = |arguments: &[&str]| {
        let output = place.lunfs(arguments);
        assert!(output.status.success(), "{arguments:?}: {}", told(&output));
    };
    must(&["disk", "create", "a/db.raw", "--size", "8M"]);
    let file = File::options().write(true).open(a.point.join("db.raw")).expect("it is there");
    file.write_all_at(&bytes(8192), 4096).expect("a write");
    must(&["snapshot", "create", "a/db.raw@monday"]);
    file.write_all_at(&[3; 8192], 4096).expect("a write");
    let mut guest = Guest::connect(&export(&place, "a/db.raw@monday", &[]));
    assert_eq!(guest.sectors(), 16384);
    assert!(guest.ask(READ, 8, b"", 8192).expect("a read") == bytes(8192));
    assert_eq!(guest.ask(WRITE, 8, &[1; 512], 0), Err(FAILED));
    assert_eq!(guest.clear(DISCARD, 8, 8, 0), Err(FAILED));
    must(&["export", "nbd", "a/db.raw@monday", "--socket", "nbd.sock"]);
    let mut client = stage::nbd::Client::connect(&place.0.join("nbd.sock"));
    assert_eq!(client.size, 8 * MIB);
    assert!(client.read(4096, 8192).expect("a read") == bytes(8192));
    assert_eq!(client.write(0, 0, b"no"), Err(1));

    // Another one of that name is another one.
    must(&["snapshot", "delete", "a/db.raw@monday"]);
    must(&["snapshot", "create", "a/db.raw@monday"]);
    assert_eq!(client.read(4096, 8192), Err(5));
    assert_eq!(guest.ask(READ, 8, b"", 8192), Err(FAILED));
    let said = place.refused(&["export", "nbd", "a/db.raw@tuesday", "--socket", "t.sock"]);
    assert!(said.contains("no snapshot \"tuesday\""), "{said}");
    drop((guest, client));
    must(&["unexport", "a/db.raw@monday"]);
    assert!(listed(&place).contains("\"exports\":[]"), "{}", listed(&place));
}

#[test]
fn a_disk_has_one_guest_and_loses_it_by_force_only() {
    let Some(place) = Place::new("guest-alone") else { return };
    let a = place.mount("a");
    disk(&a, "vm.raw", MIB);
    let socket = export(&place, "a/vm.raw", &["--queues", "2", "--read-only"]);
    let mut guest = Guest::connect(&socket);
    assert_eq!(guest.ask(WRITE, 0, &[1; 512], 0), Err(FAILED));
    let mut second = std::os::unix::net::UnixStream::connect(&socket).expect("it listens");
    std::io::Read::read_to_end(&mut second, &mut Vec::new()).expect("it is sent away");
    let said = place.refused(&["unexport", "guest.sock"]);
    assert!(said.contains("a client of the export of vm.raw over vhost-user-blk"), "{said}");
    guest.ask(READ, 0, b"", 512).expect("nothing was done");
    assert!(place.lunfs(&["unexport", "--force", "guest.sock"]).status.success());
    guest.must_be_left();
    assert!(!Path::new(&socket).exists());
    let said =
        place.refused(&["export", "vhost-user-blk", "a/vm.raw", "--socket", "x", "--queues", "0"]);
    assert!(said.contains("1 to 256 queues"), "{said}");
}

/// Reads and writes that went straight to the disk, and those that were copied.
fn ways(place: &Place) -> (u64, u64) {
    let said: serde_json::Value = serde_json::from_str(&listed(place)).expect("JSON");
    let count = |way: &str| said["exports"][0][way].as_u64().expect("a count");
    (count("moved"), count("copied"))
}

/// Numbers that are the same in each run.
struct Chance(u64);

impl Chance {
    fn below(&mut self, end: u64) -> u64 {
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        self.0 % end
    }
}

/// A guest with eight requests under way, each in a part of its own, beside a program that reads
/// and writes the file. `contents` is what both must find.
fn work(guest: &mut Guest, file: &File, contents: &mut [u8], rounds: u64) {
    const PARTS: u16 = 8;
    let part = contents.len() / usize::from(PARTS);
    let mut chance = Chance(29);
    for round in 0..rounds {
        let mut begun = Vec::new();
        for slot in 0..PARTS {
            // Mostly whole grains; writes of others need what is there.
            let unit = if chance.below(4) == 0 { 512 } else { 4096 };
            let units = part as u64 / unit;
            let first = chance.below(units);
            let most = if chance.below(8) == 0 { units } else { 16 };
            let len = (1 + chance.below(most.min(units - first))) * unit;
            let at = usize::from(slot) * part + (first * unit) as usize;
            let range = at..at + len as usize;
            let sector = at as u64 / 512;
            if chance.below(2) == 0 {
                let byte = chance.below(255) as u8;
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
            let (slot, status, took) = guest.done_within(stage::LIMIT).expect("it is done");
            assert_eq!(status, 0, "round {round}, slot {slot}");
            if let Some(range) = begun[usize::from(slot)].clone() {
                assert!(took == contents[range.clone()], "round {round}: {range:?}");
            }
        }
        if round % 16 == 0 {
            let at = chance.below(contents.len() as u64 - 9000);
            let data = bytes(9000);
            file.write_all_at(&data, at).expect("a write through FUSE");
            contents[at as usize..][..9000].copy_from_slice(&data);
            guest.ask(FLUSH, 0, b"", 0).expect("a flush");
        }
    }
    let mut seen = vec![0; contents.len()];
    file.read_exact_at(&mut seen, 0).expect("through FUSE");
    assert!(seen == contents, "the mount shows the same");
}

#[test]
fn a_guest_finds_the_same_whichever_way_its_bytes_take() {
    let Some(place) = Place::new("guest-ways") else { return };
    let a = place.mount("a");
    let file = disk(&a, "vm.raw", 8 * MIB);
    let mut contents = vec![0; 8 << 20];
    let socket = export(&place, "a/vm.raw", &[]);
    let mut guest = Guest::connect(&socket);
    work(&mut guest, &file, &mut contents, 200);
    let (moved, copied) = ways(&place);
    assert!(moved > 800 && copied > 100, "{moved} moved, {copied} copied");
    drop(guest);
    wait_until("its end", || listed(&place).contains("\"clients\":0"));

    // Pages of a file on a disk are brought by somebody else, who may take longer than a lease.
    let path = place.0.join("memory");
    let memory = File::options().create_new(true).read(true).write(true).open(path);
    let mut guest = Guest::connect_with(&socket, memory.expect("a file"));
    work(&mut guest, &file, &mut contents, 20);
    assert_eq!(ways(&place).0, moved, "nothing more is moved");
    assert!(ways(&place).1 >= copied + 160);
}

/// What was under way is done again for the next client; what was answered stays; and nobody else
/// waits for leave that the first one had.
#[test]
fn a_client_that_leaves_keeps_nothing() {
    let Some(place) = Place::new("guest-leaves") else { return };
    let a = place.mount("a");
    let file = disk(&a, "vm.raw", 32 * MIB);
    let socket = export(&place, "a/vm.raw", &[]);
    let mut guest = Guest::connect(&socket);
    guest.ask(WRITE, 0, &[1; 4096], 0).expect("a write");
    for round in 1..=20_u8 {
        // New places and old ones, in turn.
        let at = |slot: u16| u64::from(slot) * MIB + u64::from(round / 2) * (64 << 10);
        for slot in 0..16 {
            guest.begin(slot, WRITE, at(slot) / 512, &[round; 128 << 10], 0);
        }
        guest.stream.shutdown(std::net::Shutdown::Both).expect("it leaves");
        wait_until("its end", || listed(&place).contains("\"clients\":0"));
        file.sync_all().expect("nobody waits for it");
        guest.reconnect(&socket);
        for _ in 0..16 {
            let (slot, status, _) = guest.done_within(stage::LIMIT).expect("it is done");
            assert_eq!(status, 0);
            let mut seen = vec![0; 128 << 10];
            file.read_exact_at(&mut seen, at(slot)).expect("through FUSE");
            assert!(seen.iter().all(|byte| *byte == round), "round {round}, slot {slot}");
        }
        // Until then all writes nearby are noted, and so copied.
        guest.ask(FLUSH, 0, b"", 0).expect("a flush");
    }
    assert!(ways(&place).0 > 20, "{:?}", ways(&place));
    drop((guest, file));
    let output = place.lunfs(&["unmount", "--force", "a"]);
    assert!(output.status.success(), "nothing is under way: {}", told(&output));
}

/// Its server's thread waits for room in an event that the client has filled, and has leave to move
/// bytes meanwhile.
#[test]
fn a_client_that_lets_its_server_wait_keeps_no_lock() {
    let Some(place) = Place::new("guest-deaf") else { return };
    let a = place.mount("a");
    let file = disk(&a, "vm.raw", 32 * MIB);
    let mut guest = Guest::connect(&export(&place, "a/vm.raw", &[]));
    // Bytes go straight only to places that are the disk's own already.
    for slot in 0..16 {
        guest.ask(WRITE, slot * MIB / 512, &bytes(1 << 20), 0).expect("a write");
    }
    guest.ask(FLUSH, 0, b"", 0).expect("a flush");
    guest.fill_call();
    for slot in 0..16 {
        // The last one is done long before the others, all of which have leave by then.
        let len = if slot == 15 { 4096 } else { 1 << 20 };
        guest.put(slot, WRITE, u64::from(slot) * MIB / 512, &bytes(len), 0);
    }
    guest.kick();
    let (tell, told) = std::sync::mpsc::channel();
    std::thread::spawn(move || {
        // More than one: the first may come before the thread waits.
        let synced = (0..20).try_for_each(|round| {
            file.write_all_at(&[round], 20 * MIB).and_then(|()| file.sync_all())
        });
        tell.send(synced)
    });
    told.recv_timeout(stage::LIMIT).expect("nobody waits for the client").expect("durable");
    let mut done: Vec<_> = (0..16).map(|_| guest.done_within(stage::LIMIT)).collect();
    assert!(done.drain(..).all(|done| done.expect("it is done").1 == 0));
    assert!(ways(&place).0 > 0, "none had leave: {:?}", ways(&place));
}

/// A machine was killed and its export ended at once: refused, for a client that was no more.
#[test]
fn a_guest_that_is_just_leaving_keeps_no_export() {
    let Some(place) = Place::new("guest-just-leaves") else { return };
    let a = place.mount("a");
    disk(&a, "vm.raw", MIB);
    let guest = Guest::connect(&export(&place, "a/vm.raw", &[]));
    let mut ending = place.command(&["unexport", "a/vm.raw"]).spawn().expect("lunfs starts");
    wait_until("the question, or its end", || {
        waits_for_an_answer(&ending) || ending.try_wait().expect("ours").is_some()
    });
    drop(guest);
    assert!(ending.wait().expect("ours").success());
}
