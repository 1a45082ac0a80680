//! File systems on the loop devices of `attach --loop`.

#![allow(clippy::unwrap_used, reason = "a step that fails fails the test")]

use std::fs::{self, File};
use std::io::Write as _;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};

use lunfs_harness::{Fixture, problems, wait_until};
use lunfs_needs::test_needs;
use lunfs_sys::loop_device::AttachedLoop;

use crate::lines::{View, ok, refused};

/// Each file is rewritten in turn.
const FILES: u32 = 32;

/// Stands in for the holder of 0.6.0: attaches a device to its argument, prints that, and stays.
const HOLDER: &str = "import errno, fcntl, os, sys, time
for _ in range(100):
    number = fcntl.ioctl(os.open('/dev/loop-control', os.O_RDWR), 0x4c82)
    with open(f'/dev/loop{number}') as device, open(sys.argv[1], 'r+') as export:
        try:
            fcntl.ioctl(device, 0x4c00, export.fileno())
            break
        except OSError as error:
            # Another test has taken the device.
            if error.errno != errno.EBUSY:
                raise
else:
    sys.exit('no loop device stays free')
print(os.getpid(), device.name, flush=True)
os.close(1)
time.sleep(600)";

/// The loop devices on files of the fixture, and on their exports.
fn devices(fixture: &Fixture) -> Vec<String> {
    let own = format!("{}/", fixture.0.display());
    let all = lunfs_sys::loop_devices::attached();
    let own = all.filter(|device| device.backing.to_string_lossy().contains(&own));
    own.map(|device| device.node().display().to_string()).collect()
}

fn size_of(fixture: &Fixture, device: &str) -> u64 {
    ok(fixture, &format!("blockdev --getsize64 {device}")).parse().unwrap()
}

fn contents(round: u32) -> Vec<u8> {
    round.to_le_bytes().repeat(8 << 10)
}

/// Writes until `ends`, and syncs only every other file.
fn write_files(root: &Path, rounds: &AtomicU32, ends: &AtomicBool) {
    while !ends.load(Ordering::SeqCst) {
        let round = rounds.load(Ordering::SeqCst);
        let mut file = File::create(root.join((round % FILES).to_string())).unwrap();
        file.write_all(&contents(round)).unwrap();
        if round.is_multiple_of(2) {
            file.sync_all().unwrap();
        }
        rounds.store(round + 1, Ordering::SeqCst);
    }
}

/// The process that had opened the export was `losetup`, which exits at once. So a restart was
/// refused, and a crash of the daemon gave the container I/O errors.
#[test_needs(fuse, loop_device, linux_6_9)]
fn a_mounted_file_system_outlives_a_restart_and_a_killed_daemon() {
    let fixture = Fixture::new("container");
    let (mut a, root) = (fixture.mount("a"), fixture.0.join("root"));
    ok(&fixture, "mkdir root; lunfs disk create a/d --size 32M; mkfs.ext4 -q a/d");
    let device = ok(&fixture, "lunfs attach a/d --loop --vm start");
    ok(&fixture, &format!("mount -o errors=remount-ro {device} root"));
    let (rounds, ends) = (AtomicU32::new(0), AtomicBool::new(false));
    let _a = std::thread::scope(|scope| {
        let writer = scope.spawn(|| write_files(&root, &rounds, &ends));
        let wait_for_writes = || {
            let wanted = rounds.load(Ordering::SeqCst) + FILES;
            wait_until("writes", || rounds.load(Ordering::SeqCst) > wanted || writer.is_finished());
        };
        wait_for_writes();
        ok(&fixture, "lunfs restart a");
        wait_for_writes();
        rustix::process::kill_process(a.daemon().unwrap(), rustix::process::Signal::KILL).unwrap();
        a.wait_for_exit();
        ok(&fixture, "lunfs unmount a");
        let next = fixture.mount("a");
        wait_for_writes();
        ends.store(true, Ordering::SeqCst);
        next
    });
    ok(&fixture, "umount root");
    wait_until("the device ends", || devices(&fixture).is_empty());
    ok(&fixture, "lunfs detach a/d; e2fsck -fn a/d; mount -o loop,ro a/d root");
    let last = rounds.into_inner();
    let is_right =
        |round: u32| fs::read(root.join((round % FILES).to_string())).unwrap() == contents(round);
    let wrong = Vec::from_iter((last - FILES..last).filter(|round| !is_right(*round)));
    ok(&fixture, "umount root");
    assert_eq!(wrong, [0; 0]);
}

/// A repeated command made a second writable device, whose cache corrupted the file system.
#[test_needs(fuse, loop_device, linux_6_9)]
fn a_disk_has_one_loop_device_in_the_cluster() {
    let fixture = Fixture::new("one-device");
    let _hosts = ["a", "b"].map(|host| fixture.mount(host));
    ok(&fixture, "lunfs disk create a/d --size 8M");
    ok(&fixture, "for _ in 1 2 3; do lunfs attach a/d --loop >>printed & done; wait");
    let device = ok(&fixture, "lunfs attach a/d --loop --vm start");
    assert_eq!(ok(&fixture, "cat printed"), [device.as_str(); 3].join("\n"));
    refused(&fixture, "lunfs attach a/d --loop --read-only", &format!("loop device {device}"));
    refused(&fixture, "lunfs attach b/d --loop --json", r#""kind":"busy""#);
    ok(&fixture, "lunfs restart a");
    assert_eq!(ok(&fixture, "lunfs attach a/d --loop"), device);
    assert_eq!(devices(&fixture), [device]);
    ok(&fixture, "lunfs detach a/d; lunfs attach b/d --loop; lunfs detach b/d");
    assert_eq!(devices(&fixture), [""; 0]);
}

/// They named a process as the VM that had the disk, and no command showed the device.
#[test_needs(fuse, loop_device, linux_6_9, ext4)]
fn lists_and_refusals_name_the_loop_device() {
    let fixture = Fixture::new("named-device");
    let _hosts = ["a", "b"].map(|host| fixture.mount(host));
    ok(&fixture, "mkdir root; lunfs disk create a/d --size 8M");
    let device = ok(&fixture, "lunfs attach a/d --loop");
    ok(&fixture, &format!("mkfs.ext4 -q {device}; mount {device} root"));
    for list in ["export list a", "export list a --json", "disk info a/d", "disk info b/d"] {
        let shown = ok(&fixture, &format!("lunfs {list}"));
        assert!(shown.contains(&device) && !shown.contains("process"), "{list}: {shown}");
    }
    for line in
        ["attach b/d --vm start", "disk delete b/d", "unexport a/d", "detach a/d", "unmount a"]
    {
        refused(&fixture, &format!("lunfs {line}"), &format!("loop device {device}"));
    }
    ok(&fixture, "echo data >root/file; umount root");
    wait_until("the device ends", || devices(&fixture).is_empty());
}

#[test_needs(fuse, loop_device, linux_6_9)]
fn a_loop_device_grows_with_its_disk() {
    let fixture = Fixture::new("growing-device");
    let _hosts = ["a", "b"].map(|host| fixture.mount(host));
    ok(&fixture, "lunfs disk create a/d --size 8M");
    let device = ok(&fixture, "lunfs attach a/d --loop");
    ok(&fixture, "lunfs disk resize a/d 12M");
    assert_eq!(size_of(&fixture, &device), 12 << 20);
    ok(&fixture, "lunfs disk resize b/d 16M");
    wait_until("it follows another host", || size_of(&fixture, &device) == 16 << 20);
    // Its export ends under it.
    let attachment = AttachedLoop::current(device["/dev/loop".len()..].parse().unwrap()).unwrap();
    ok(&fixture, "lunfs unexport --force a/d");
    wait_until("the device ends", || attachment.has_ended());
}

/// The device had the bytes of the image file, which mkfs would have destroyed.
#[test_needs(fuse, loop_device, linux_6_9, qemu)]
fn an_image_gets_no_loop_device_unless_it_is_declared_raw() {
    let fixture = Fixture::new("image-device");
    let _a = fixture.mount("a");
    ok(&fixture, "qemu-img create -q -f qcow2 a/image 8M");
    refused(&fixture, "lunfs attach a/image --loop --format qcow2", "not the disk in it");
    refused(&fixture, "lunfs attach a/image --loop", "not the disk in it");
    assert_eq!(devices(&fixture), [""; 0]);
    ok(&fixture, "lunfs attach a/image --loop --format raw; lunfs detach a/image");
}

#[test_needs(fuse, loop_device, linux_6_9)]
fn a_device_on_the_mount_is_returned_and_detached() {
    let fixture = Fixture::new("foreign-device");
    let _a = fixture.mount("a");
    ok(&fixture, "lunfs disk create a/d --size 8M");
    let device = ok(&fixture, "losetup --find --show a/d");
    assert_eq!(ok(&fixture, "lunfs attach a/d --loop 2>/dev/null"), device);
    ok(&fixture, "lunfs detach --loop a/d; losetup --find --offset 1M a/d");
    refused(&fixture, "lunfs attach a/d --loop", "with other options");
    ok(&fixture, "lunfs detach a/d");
    assert_eq!(devices(&fixture), [""; 0]);
}

/// Once its holder had died, a restart was refused, and `status` said that all was well.
#[test_needs(fuse, loop_device, linux_6_9, python)]
fn a_device_with_a_holder_goes_on_and_is_reported_without_it() {
    let fixture = Fixture::new("held-device");
    let _a = fixture.mount("a");
    fs::write(fixture.0.join("holder.py"), HOLDER).unwrap();
    let export = ok(&fixture, "lunfs disk create a/d --size 8M >/dev/null; lunfs attach a/d");
    let printed = ok(&fixture, &format!("setsid -f python3 holder.py {export} 2>errors"));
    let errors = || fs::read_to_string(fixture.0.join("errors")).unwrap();
    let (holder, device) = printed.split_once(' ').unwrap_or_else(|| panic!("{}", errors()));
    ok(&fixture, "lunfs restart a");
    assert_eq!(ok(&fixture, "lunfs attach a/d --loop --read-only"), device);
    let is_reported = || problems(&fixture, "a").contains(&"export_client_gone".into());
    assert!(!is_reported());
    ok(&fixture, &format!("kill -9 {holder}"));
    wait_until("the warning", is_reported);
    ok(&fixture, "lunfs detach a/d");
    assert_eq!(devices(&fixture), [""; 0]);
}

/// The search for a file's devices asked each one, and so waited for every hung storage.
#[test_needs(fuse, loop_device, linux_6_9)]
fn the_device_of_a_hung_volume_delays_no_other() {
    let fixtures = ["hung-device", "sound-device"].map(Fixture::new);
    let [hung, _sound] = fixtures.each_ref().map(|fixture| fixture.mount("a"));
    for fixture in &fixtures {
        ok(fixture, "lunfs disk create a/d --size 8M; lunfs attach a/d --loop");
    }
    let signal = |signal| rustix::process::kill_process(hung.daemon().unwrap(), signal).unwrap();
    signal(rustix::process::Signal::STOP);
    let line = "lunfs detach a/d && lunfs attach a/d --loop && lunfs detach a/d";
    let outcome = std::panic::catch_unwind(|| ok(&fixtures[1], line));
    signal(rustix::process::Signal::CONT);
    ok(&fixtures[0], "lunfs detach a/d");
    assert!(outcome.is_ok());
    assert_eq!(devices(&fixtures[1]), [""; 0]);
}

/// A shared disk got a writable device for each of its names, and `detach` found only its own.
#[test_needs(fuse, loop_device, linux_6_9)]
fn all_names_of_a_disk_lead_to_its_device() {
    let fixture = Fixture::new("device-names");
    let _a = fixture.mount("a");
    ok(&fixture, "mkdir a/old; lunfs disk create a/old/d --size 8M; lunfs disk share a/old/d");
    let device = ok(&fixture, "ln -s a/old/d link; lunfs attach a/old/d --loop");
    assert_eq!(ok(&fixture, "lunfs attach link --loop"), device);
    assert_eq!(ok(&fixture, "mv a/old a/new; lunfs attach a/new/d --loop"), device);
    ok(&fixture, "mkdir a/old; lunfs disk create a/old/d --size 8M; lunfs detach --loop a/old/d");
    assert_eq!(devices(&fixture), [device], "it is not that of the new disk");
    ok(&fixture, "lunfs detach a/new/d");
    assert_eq!(devices(&fixture), [""; 0]);

    let _view = View::of(&fixture, "a/new");
    let device = ok(&fixture, "losetup --find --show view/d");
    assert_eq!(ok(&fixture, "lunfs attach a/new/d --loop 2>/dev/null"), device);
    ok(&fixture, "lunfs detach a/new/d");
    assert_eq!(devices(&fixture), [""; 0]);
}

#[test_needs(fuse, loop_device, linux_6_9)]
fn a_device_whose_disk_another_host_has_written_is_not_returned() {
    let fixture = Fixture::new("refused-device");
    let mut a = fixture.mount("a");
    let _b = fixture.mount("b");
    ok(&fixture, "lunfs disk create a/d --size 8M");
    let write = "dd if=/dev/urandom bs=4k count=1 conv=fsync status=none";
    let device = ok(&fixture, "lunfs attach a/d --loop");
    ok(&fixture, &format!("{write} of={device}"));
    rustix::process::kill_process(a.daemon().unwrap(), rustix::process::Signal::KILL).unwrap();
    a.wait_for_exit();
    ok(
        &fixture,
        &format!("lunfs unmount a; {write} of=$(lunfs attach b/d --loop); lunfs detach b/d"),
    );
    let _a = fixture.mount("a");
    wait_until("its refusal", || problems(&fixture, "a").contains(&"guest_refused".into()));
    refused(&fixture, "lunfs attach a/d --loop", &format!("{device}, which has lost access to it"));
    ok(&fixture, "lunfs detach a/d; lunfs attach a/d --loop; lunfs detach a/d");
}
