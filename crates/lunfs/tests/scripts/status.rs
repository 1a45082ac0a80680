//! `lunfs status` on real mounts in trouble, and the names in messages.

use std::fs::{self, File};
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::{Command, Stdio};

use lunfs_harness::guest::{self, Guest};
use lunfs_harness::{Fixture, Host, LoopDevice, wait_until};
use lunfs_needs::test_needs;
use rustix::fs::FallocateFlags;
use rustix::process::Signal;
use serde_json::Value;

use super::namespace::with_group;
use super::{Detached, kill_with_damaged_journal, words};

/// Waits until `status` exits with `exit_code` and reports exactly these problems.
fn expect(fixture: &Fixture, arguments: &str, exit_code: i32, codes: &[&str]) {
    let mut last = Value::Null;
    wait_until(&format!("{codes:?}"), || {
        let output = fixture.lunfs(&words(&format!("status --json {arguments}")));
        let status: Value = serde_json::from_slice(&output.stdout).unwrap();
        let mounts = status["mounts"].as_array().unwrap().iter();
        let problems = mounts.flat_map(|mount| mount["problems"].as_array().unwrap());
        let found: Vec<&Value> = problems.map(|problem| &problem["code"]).collect();
        let is_expected = found == codes && output.status.code() == Some(exit_code);
        if status != last {
            eprintln!("{status}");
            last = status;
        }
        is_expected
    });
}

#[test_needs(fuse)]
fn status_follows_a_mount_from_healthy_to_dead() {
    with_group(|fixture| {
        expect(fixture, "--timeout 60", 3, &[]);
        expect(fixture, "a", 2, &["not_mounted"]);
        if Path::new("/etc/fstab").exists() {
            fs::write("/run/fstab", "volume.img /run/fixture/a lunfs nofail 0 0\n").unwrap();
            expect(fixture, "--timeout 60", 2, &["not_mounted"]);
        }
        let mut a = fixture.mount("a");
        expect(fixture, "--timeout 60", 0, &[]);
        expect(fixture, "volume.img", 0, &[]);
        let screen = String::from_utf8(fixture.lunfs(&["status"]).stdout).unwrap();
        assert!(screen.contains("\n  hosts     a (this mount)\n"), "{screen}");

        run_out_of_space(fixture, &a);

        let daemon = lunfs_harness::daemon_of(fixture, &a);
        a.signal(Signal::STOP);
        expect(fixture, "--timeout 1", 2, &["daemon_hung"]);
        a.signal(Signal::CONT);
        rustix::process::kill_process(daemon, Signal::KILL).unwrap();
        a.wait_for_exit();
        expect(fixture, "a", 2, &["dead_mount"]);
        let screen = String::from_utf8(fixture.lunfs(&["status", "a"]).stdout).unwrap();
        assert!(screen.contains("killed by signal 9"), "{screen}");
        fixture.wait_for_log("a", |line| {
            let fields = &serde_json::from_str::<Value>(line).unwrap_or_default()["fields"];
            fields["event"] == "daemon_died"
                && fields["pid"] == daemon.as_raw_pid()
                && !line.contains("Announcement")
        });
    });
}

#[test_needs(fuse)]
fn status_says_why_a_host_has_fenced_itself() {
    with_group(|fixture| {
        let mut a = fixture.mount("a");
        fixture.corrupt_heartbeat(lunfs_harness::slot_of(fixture, "a"));
        a.wait_for_exit();
        expect(fixture, "a", 2, &["dead_mount"]);
        let screen = String::from_utf8(fixture.lunfs(&["status", "a"]).stdout).unwrap();
        assert!(screen.contains("its daemon has stopped: ") && screen.contains("slot"), "{screen}");
    });
}

fn run_out_of_space(fixture: &Fixture, a: &Host) {
    guest::create_disk(fixture, "a/vm.raw");
    let mut guest = Guest::connect(&guest::export(fixture, "a/vm.raw", &[]));
    guest::create_disk(fixture, "a/scraps.raw");
    let filler = File::create(a.point.join("filler")).unwrap();
    let allocate = |at, len| rustix::fs::fallocate(&filler, FallocateFlags::empty(), at, len);
    let mut steps = (0..256).map(|step| allocate(step << 20, 1 << 20));
    assert!(steps.by_ref().take(160).all(|step| step.is_ok()));
    wait_until("low space", || {
        let df = lunfs_harness::json(fixture, &["df", "a"]);
        if df["mounts"][0]["fullness"] == "enough" {
            steps.by_ref().take(4).for_each(Result::unwrap);
        }
        df["mounts"][0]["fullness"] == "low"
    });
    expect(fixture, "a", 1, &["space_low"]);
    assert!(steps.any(|step| step.is_err()));
    // Unlike a file, a disk also uses the pieces that are smaller than an extent.
    let scraps = lunfs_harness::open(fixture, "a/scraps.raw");
    assert!((0..1024).any(|n| rustix::io::pwrite(&scraps, &[1; 1 << 16], n << 16).is_err()));
    guest.begin(0, guest::WRITE, 0, &guest::bytes(2 << 20), 0);
    expect(fixture, "a", 2, &["exports_waiting", "space_critical"]);
}

#[test_needs(fuse)]
fn status_reports_a_failed_takeover_and_a_replaced_program() {
    with_group(|fixture| {
        // A second name for the program, which is removed as an upgrade would.
        let program = Path::new(env!("CARGO_TARGET_TMPDIR")).join("scripts-replaced-program");
        let _absent = fs::remove_file(&program);
        fs::hard_link(env!("CARGO_BIN_EXE_lunfs"), &program).unwrap();
        let point = fixture.0.join("a");
        fs::create_dir(&point).unwrap();
        let mut mount = Command::new(&program);
        mount.args(words("mount --foreground --host a volume.img a")).current_dir(&fixture.0);
        mount.process_group(0).stdout(Stdio::null()).stderr(Stdio::null());
        let _a = Host::of(point, mount.spawn().unwrap());
        expect(fixture, "a", 0, &[]);
        fs::remove_file(program).unwrap();
        expect(fixture, "a", 1, &["daemon_outdated"]);

        kill_with_damaged_journal(fixture, &mut fixture.mount("b"), "b");
        expect(fixture, "a", 2, &["takeover_failed", "daemon_outdated"]);
    });
}

#[test_needs(fuse, loop_device)]
fn messages_name_a_device_as_the_user_did() {
    with_group(|fixture| {
        // Other tests have the same path in their namespaces, and would find it behind the device.
        fs::rename(fixture.0.join("volume.img"), fixture.0.join("device.img")).unwrap();
        let device = LoopDevice::new(fixture, "device.img", 512);
        std::os::unix::fs::symlink(&device.0, "/run/lun").unwrap();
        fs::create_dir(fixture.0.join("a")).unwrap();
        let _unmount = Detached(fixture, "a");
        for line in [
            "format /run/lun",
            "format --force /run/lun",
            "resignature /run/lun",
            "info /run/lun",
            "mount /run/lun a",
            "tune --timing calm /run/lun",
            "check --repair /run/lun",
        ] {
            let output = fixture.lunfs(&words(line));
            let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
            assert!(text.contains("/run/lun") && !text.contains(&device.0), "{line}: {text}");
        }
        assert_eq!(lunfs_harness::json(fixture, &["info", "/run/lun"])["source"], device.0);
    });
}
