//! Moving a LUN to another server.
//!
//! The test needs its own binary: its mount namespaces would pin the mounts of concurrent tests.

use std::fs;
use std::process::{Command, Output, Stdio};

use lunfs_harness::{Fixture, LoopDevice, Mount, json, stderr_of, wait_until};
use lunfs_needs::test_needs;
use rustix::process::{Pid, Signal};

/// Runs commands in a private mount namespace with a different boot ID and machine ID.
fn on_another_server(fixture: &Fixture, commands: &str) -> Output {
    fs::write(fixture.0.join("boot"), "01234567-89ab-cdef-0123-456789abcdef\n").expect("a file");
    fs::write(fixture.0.join("machine"), "0123456789abcdef0123456789abcdef\n").expect("a file");
    let other = "mount --bind boot /proc/sys/kernel/random/boot_id
        if [ -e /etc/machine-id ]; then mount --bind machine /etc/machine-id; fi";
    Command::new("unshare")
        .args(["--mount", "--propagation", "private", "sh", "-ec", &format!("{other}\n{commands}")])
        .env("LUNFS", env!("CARGO_BIN_EXE_lunfs"))
        .current_dir(&fixture.0)
        .stdin(Stdio::null())
        .output()
        .expect("unshare starts")
}

/// Regression: the daemon died, and its server rebooted or the LUN moved to another one. The mount
/// succeeded, but every access to the root directory failed with EIO.
#[test_needs(fuse, loop_device)]
fn a_device_whose_dead_host_cannot_be_recovered_is_not_mounted() {
    let fixture = Fixture::new("moved");
    let device = LoopDevice::new(&fixture, "volume.img", 512);
    let a = Mount::new(&fixture, &device.0, "a");
    a.write("letter");
    let daemon = json(&fixture, &["info", "a"])["pid"].as_i64().expect("the daemon's PID");
    let daemon = Pid::from_raw(i32::try_from(daemon).expect("a number")).expect("a process");
    rustix::process::kill_process(daemon, Signal::KILL).expect("succeeds");
    let is_recorded = || json(&fixture, &["hosts", &device.0])[0]["known_by"].is_null();
    wait_until("the exit record", is_recorded);
    fs::copy(fixture.0.join("volume.img"), fixture.0.join("copy.img")).expect("a copy");
    fs::create_dir(fixture.0.join("b")).expect("a mount point");

    let mount = "\"$LUNFS\" mount --host b --log b.log";
    let read = "cat b/letter; \"$LUNFS\" unmount b";
    let refused = on_another_server(&fixture, &format!("{mount} {} b", device.0));
    let message = stderr_of(&refused);
    assert_eq!(refused.status.code(), Some(1), "{message}");
    assert!(message.contains("it died on another machine"), "{message}");
    assert!(message.contains("`--copy`") && message.contains("`lunfs resignature"), "{message}");
    let (_, gone) = message.split_once("`--gone ").expect("it names the option");
    let gone = gone.split('`').next().expect("an incarnation");

    // Each suggested remedy gives access to the files.
    let copy = LoopDevice::new(&fixture, "copy.img", 512);
    for commands in [
        format!("{mount} --copy {} b; {read}", copy.0),
        format!("\"$LUNFS\" resignature --others-are-gone {0}; {mount} {0} b; {read}", copy.0),
        format!("{mount} --gone {gone} {} b; {read}", device.0),
        // The host has been recovered, so no further confirmation is needed.
        format!("{mount} {} b; {read}", device.0),
    ] {
        let done = on_another_server(&fixture, &commands);
        let (message, read) = (stderr_of(&done), String::from_utf8_lossy(&done.stdout));
        assert!(done.status.success() && read.contains("letter"), "{commands}: {message}");
    }
}
