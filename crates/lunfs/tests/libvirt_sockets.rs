//! Domains on vhost-user-blk: their switch, and the packaged hook with a simulated guest.

#![allow(clippy::unwrap_used, reason = "a step that fails fails the test")]

use std::fs;
use std::io::{Read as _, Write as _};
use std::os::unix::fs::MetadataExt as _;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};

use lunfs_harness::guest::{FLUSH, Guest, READ, WRITE, kill_daemon, listed, memory};
use lunfs_harness::{Fixture, Host, stderr_of, wait_until};
use lunfs_needs::test_needs;

use crate::libvirt::hook;
use crate::lines::{ok, refused, run};

const SWITCH: &str = "lunfs libvirt-xml --attachment vhost-user-blk <old.xml >domain.xml";
const PID_FILE: &str = "/run/libvirt/qemu/-vm.pid";
const SIZE_MAX: u64 = 1 << 1;

/// Writes `old.xml` for a disk, and returns the socket that the disk would get.
fn define(fixture: &Fixture, disk: &str) -> PathBuf {
    let path = fixture.0.join(disk);
    let xml = format!(
        "<domain><seclabel type='static' model='dac'><label>+77:+77</label></seclabel><devices>\
         <disk type='file'><source file='{}'/><target dev='vda'/></disk></devices></domain>",
        path.display()
    );
    fs::write(fixture.0.join("old.xml"), xml).unwrap();
    set_qemu(std::process::id());
    format!("/run/lunfs-vhost{}", path.display()).into()
}

/// Notes the process of the domain, as libvirt does.
fn set_qemu(pid: u32) {
    fs::create_dir_all("/run/libvirt/qemu").unwrap();
    fs::write(PID_FILE, pid.to_string()).unwrap();
}

/// Starts a domain on the disk `a/d`, whose guest writes a sector and does not flush it.
fn start(fixture: &Fixture) -> (Host, Guest, PathBuf) {
    let a = fixture.mount("a");
    let socket = define(fixture, "a/d");
    ok(fixture, &format!("lunfs disk create a/d --size 1M; {SWITCH}; {}", hook("prepare")));
    let mut guest = Guest::connect(&socket);
    guest.execute(WRITE, 8, &[7; 512], 0).unwrap();
    (a, guest, socket)
}

#[track_caller]
fn assert_resumes(guest: &mut Guest, socket: &Path) {
    guest.reconnect(socket);
    assert_eq!(guest.execute(READ, 8, b"", 512).unwrap(), [7; 512]);
    assert_eq!(guest.features() & SIZE_MAX, 0);
}

#[test_needs(fuse)]
fn a_switched_domain_has_its_socket_from_its_start_to_its_release() {
    let fixture = Fixture::new("socket");
    let _a = fixture.mount("a");
    let socket = define(&fixture, "a/d");
    ok(&fixture, &format!("lunfs disk create a/d --size 1M; {SWITCH}"));
    ok(&fixture, "lunfs libvirt-xml <domain.xml | cmp - domain.xml");
    let hot_plug = "lunfs libvirt-xml --start <domain.xml >/dev/null".to_owned();
    for start in [hook("prepare"), hook("migrate"), hook("restore"), hot_plug] {
        assert_eq!(ok(&fixture, &start) + &ok(&fixture, &hook("prepare")), "");
        let file = socket.metadata().unwrap();
        assert_eq!((file.uid(), file.mode() & 0o777), (77, 0o600));
        assert_eq!(socket.parent().unwrap().metadata().unwrap().mode() & 0o777, 0o755);
        ok(&fixture, &format!("{0}; {0}", hook("release")));
        assert!(!socket.exists());
    }
    let serial = format!("<serial>{}</serial>", ok(&fixture, "lunfs disk serial a/d"));
    let back = ok(&fixture, "lunfs libvirt-xml --attachment file <domain.xml");
    assert!(back.contains("/run/lunfs-disks/") && back.contains(&serial), "{back}");
    let undone = ok(&fixture, "lunfs libvirt-xml --undo <domain.xml");
    assert_eq!(undone, back.replace("/run/lunfs-disks", "").replace(" snapshot='internal'", ""));
    ok(&fixture, "sed -i 's/enabled=.yes./enabled=\"no\"/' domain.xml");
    refused(&fixture, &hook("prepare"), "lacks <reconnect");
}

#[test_needs(fuse)]
fn a_plain_file_and_a_shared_disk_keep_their_file_exports() {
    let fixture = Fixture::new("socket-kept");
    let _a = fixture.mount("a");
    ok(&fixture, "truncate -s 1M a/plain; lunfs disk create a/d --size 1M; lunfs disk share a/d");
    for (file, why) in [("a/plain", "lunfs disk convert"), ("a/d", "it is a shared disk")] {
        define(&fixture, file);
        let said = stderr_of(&run(&fixture, SWITCH));
        assert!(said.contains("keeps its file export") && said.contains(why), "{said}");
        ok(&fixture, "lunfs libvirt-xml <old.xml | cmp - domain.xml");
    }
}

/// QEMU takes no image locks on a socket, so a second copy of a VM would run without its disk.
#[test_needs(fuse)]
fn a_second_start_is_refused_on_any_host_and_a_migration_is_not() {
    let fixture = Fixture::new("socket-second");
    let (_a, mut guest, _) = start(&fixture);
    refused(&fixture, &hook("prepare"), "another VM");
    ok(&fixture, &hook("release"));
    guest.execute(FLUSH, 0, b"", 0).unwrap();
    let _b = fixture.mount("b");
    let socket = define(&fixture, "b/d");
    ok(&fixture, SWITCH);
    refused(&fixture, &hook("prepare"), r#"host "a""#);
    assert!(!socket.exists());
    // A migration that fails between the two calls leaves its note, and a start follows.
    ok(&fixture, &format!("{}; {}", hook("migrate"), hook("release")));
    refused(&fixture, &hook("prepare"), r#"host "a""#);
    // The hooks of a site may take any time.
    ok(&fixture, &format!("{}; touch -d '1 day ago' /run/lunfs/incoming/*", hook("migrate")));
    ok(&fixture, &format!("mv incoming.xml domain.xml; {}", hook("prepare")));
    assert!(socket.exists());
    // The domain keeps the token of that migration.
    ok(&fixture, &hook("release"));
    refused(&fixture, &hook("prepare"), r#"host "a""#);
}

/// All QEMUs of a machine have one user, so one that its guest has taken over could connect.
#[test_needs(fuse)]
fn a_socket_admits_only_the_process_of_its_domain() {
    let fixture = Fixture::new("socket-peer");
    let _a = fixture.mount("a");
    let socket = define(&fixture, "a/d");
    ok(&fixture, &format!("lunfs disk create a/d --size 1M; {SWITCH}; {}", hook("prepare")));
    let is_answered = || {
        let mut stream = UnixStream::connect(&socket).unwrap();
        let get_features = [1_u32, 1, 0].map(u32::to_le_bytes).concat();
        stream.write_all(&get_features).and_then(|()| stream.read_exact(&mut [0])).is_ok()
    };
    fs::remove_file(PID_FILE).unwrap();
    assert!(!is_answered());
    set_qemu(1);
    assert!(!is_answered());
    ok(&fixture, "lunfs restart a");
    assert!(!is_answered());
    set_qemu(std::process::id());
    assert!(is_answered());
}

#[test_needs(fuse)]
fn no_core_dump_has_the_memory_of_a_guest() {
    let fixture = Fixture::new("socket-core");
    let (_a, _guest, _) = start(&fixture);
    let daemon = &lunfs_harness::json(&fixture, &["info", "a"])["pid"];
    let maps = fs::read_to_string(format!("/proc/{daemon}/smaps")).unwrap();
    let shared = Vec::from_iter(maps.split("/memfd:").skip(1));
    assert!(shared.len() >= 2, "{maps}");
    for mapping in shared {
        let flags = mapping.lines().find(|line| line.starts_with("VmFlags:")).unwrap();
        assert!(flags.split(' ').any(|flag| flag == "dd"), "{mapping}");
    }
}

/// Such a VM holds nothing of its disk yet. A second one started, and a mount forgot its socket.
#[test_needs(fuse)]
fn a_vm_that_has_sent_no_request_keeps_others_out_and_gets_its_socket_back() {
    let fixture = Fixture::new("socket-paused");
    let mut a = fixture.mount("a");
    let _b = fixture.mount("b");
    let socket = define(&fixture, "a/d");
    ok(&fixture, &format!("lunfs disk create a/d --size 1M; {SWITCH}; {}", hook("prepare")));
    let _guest = Guest::incoming(&socket, memory());
    kill_daemon(&fixture, &mut a);
    let _a = fixture.mount("a");
    let _guest = Guest::incoming(&socket, memory());
    let other = define(&fixture, "b/d");
    ok(&fixture, SWITCH);
    refused(&fixture, &hook("prepare"), "also exported for writing");
    assert!(!other.exists());
}

/// `status` said that all was well.
#[test_needs(fuse)]
fn a_vm_whose_disk_was_taken_during_a_crash_is_reported() {
    let fixture = Fixture::new("socket-taken");
    let (mut a, mut guest, socket) = start(&fixture);
    let _b = fixture.mount("b");
    kill_daemon(&fixture, &mut a);
    let other = define(&fixture, "b/d");
    ok(&fixture, &format!("{SWITCH}; {}", hook("prepare")));
    let mut second = Guest::connect(&other);
    second.execute(WRITE, 0, &[1; 512], 0).unwrap();
    let _a = fixture.mount("a");
    guest.assert_refused(&socket);
    wait_until("the report", || listed(&fixture).contains(r#""state":"guest_"#));
}

/// Its export would have kept it from starting on another host.
#[test_needs(fuse)]
fn the_socket_of_a_vm_that_has_ended_does_not_return() {
    let fixture = Fixture::new("socket-ended");
    let _a = fixture.mount("a");
    let socket = define(&fixture, "a/d");
    ok(&fixture, &format!("lunfs disk create a/d --size 1M; {SWITCH}; {}", hook("prepare")));
    let client = "$s = IO::Socket::UNIX->new($ARGV[0]); print $s pack('L3', 1, 1, 0); getc $s";
    fs::write(fixture.0.join("client.pl"), client).unwrap();
    let perl = format!("exec perl -MIO::Socket::UNIX client.pl {}", socket.display());
    ok(&fixture, &format!("sh -c 'echo $$ >{PID_FILE}; {perl}'"));
    wait_until("the guest's end", || listed(&fixture).contains(r#""clients":0"#));
    ok(&fixture, "lunfs restart a");
    assert!(!socket.exists());
    ok(&fixture, "lunfs unmount a");
}

#[test_needs(fuse)]
fn the_socket_returns_after_a_restart_a_crash_and_a_forced_unmount() {
    let fixture = Fixture::new("socket-returns");
    let (mut a, mut guest, socket) = start(&fixture);
    kill_daemon(&fixture, &mut a);
    let mut a = fixture.mount("a");
    assert_resumes(&mut guest, &socket);
    ok(&fixture, "lunfs unmount --force a");
    a.wait_for_exit();
    let _a = fixture.mount("a");
    assert_resumes(&mut guest, &socket);
    ok(&fixture, "lunfs restart a");
    assert_resumes(&mut guest, &socket);
    assert!(listed(&fixture).contains(r#""needs_huge_pages":true"#));
    drop(guest);
    wait_until("the guest's end", || listed(&fixture).contains(r#""clients":0"#));
    ok(&fixture, "lunfs unmount a");
}

/// The domain names the disk by its old path, so the move must leave a link there.
#[test_needs(fuse)]
fn a_disk_moves_under_its_guest_and_the_domain_starts_again() {
    let fixture = Fixture::new("socket-move");
    let (_a, mut guest, socket) = start(&fixture);
    ok(&fixture, "lunfs format --size 256M b.img");
    let _b = lunfs_harness::Mount::new(&fixture, "b.img", "b");
    ok(&fixture, "lunfs disk move a/d b; [ -L a/d ]");
    assert_resumes(&mut guest, &socket);
    drop(guest);
    wait_until("the export ends", || ok(&fixture, &hook("release")).is_empty() && !socket.exists());
    ok(&fixture, &hook("prepare"));
    assert_eq!(Guest::connect(&socket).execute(READ, 8, b"", 512).unwrap(), [7; 512]);
}
