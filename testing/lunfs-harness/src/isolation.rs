//! A mount namespace in which the machine seems to have no lunfs mounts, state or configuration.
//!
//! Commands such as `status` and `exports` look at all mounts, and a daemon runs the machine's
//! hooks. A namespace belongs to a process, so each test that needs root runs in one of its own.

use std::ffi::OsStr;
use std::path::Path;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::mpsc;
use std::time::Duration;
use std::{fs, io};

use rustix::mount::{MountFlags, UnmountFlags};
use rustix::process::{Pid, Signal, kill_process};

use crate::{hang, mounts, process, scratch};

/// Shorter than the limit in `.config/nextest.toml`, at which the test's output would be lost.
const TEST_LIMIT: Duration = Duration::from_secs(480);
/// Names the namespace of the process that called [`command`].
const OUTER: &str = "LUNFS_TEST_OUTER_NAMESPACE";
/// Exists in a namespace that [`enter`] has prepared.
const PREPARED: &str = "/run/lunfs/.isolated";
/// Made if missing: a daemon would make them, and share them with all others.
const STATE: [&str; 10] = [
    "/run/libvirt",
    "/run/lunfs",
    "/run/lunfs-disks",
    "/run/lunfs-group",
    "/run/lunfs-held",
    "/run/lunfs-moved",
    "/run/lunfs-vhost",
    "/run/lunfs-vms",
    "/var/lib/lunfs",
    "/etc/lunfs",
];
const CONFIGURATION: [&str; 3] = ["/run/mount", "/etc/pve", "/etc/libvirt"];

/// A command that starts `program` in a new namespace. The program calls [`enter`] first.
pub fn command(program: impl AsRef<OsStr>) -> Command {
    let mut command = Command::new("unshare");
    command.args(["--mount", "--propagation=private"]).arg(program);
    command.env(OUTER, fs::read_link("/proc/self/ns/mnt").unwrap_or_default());
    command
}

/// Lets the tests that `runner` starts make namespaces of their own, although this process has one.
pub fn allow_nesting(runner: &mut Command) {
    runner.env_remove(OUTER);
}

/// Prepares the namespace, once. Returns false if no ancestor was started by [`command`].
pub fn enter() -> io::Result<bool> {
    let Some(outer) = std::env::var_os(OUTER) else { return Ok(false) };
    assert_ne!(fs::read_link("/proc/self/ns/mnt")?, outer, "this is the machine's namespace");
    if fs::read(PREPARED).is_ok_and(|of| of == outer.as_encoded_bytes()) {
        return Ok(true);
    }
    // Only our copies go. With `FORCE`, the machine's daemons would lose their connections.
    while let Some(point) = mounts::of_lunfs().pop() {
        rustix::mount::unmount(&point, UnmountFlags::DETACH)?;
    }
    STATE.iter().try_for_each(fs::create_dir_all)?;
    for dir in STATE.into_iter().chain(CONFIGURATION).filter(|dir| Path::new(dir).is_dir()) {
        rustix::mount::mount("tmpfs", dir, "tmpfs", MountFlags::empty(), c"mode=755")?;
    }
    // A guard that a test kills must not reset the machine.
    if Path::new("/dev/watchdog").exists() {
        rustix::mount::mount_bind("/dev/null", "/dev/watchdog")?;
    }
    if Path::new("/etc/fstab").exists() {
        fs::write("/run/lunfs/.fstab", "")?;
        rustix::mount::mount_bind("/run/lunfs/.fstab", "/etc/fstab")?;
    }
    fs::write(PREPARED, outer.as_encoded_bytes()).map(|()| true)
}

/// Runs the calling test again in a new namespace, and panics if it fails there. Returns whether
/// that was done: if not, this is the new process. `#[test_needs(..)]` calls this.
pub fn has_run_test() -> bool {
    if enter().expect("a namespace for the test") {
        return false;
    }
    let thread = std::thread::current();
    let test = thread.name().expect("the thread has the name of its test");
    // A file, because a daemon that outlives a failed test would keep a pipe open.
    let log = crate::Scratch::image("report", 0);
    let output = log.open();
    let mut again = command(std::env::current_exe().expect("a test has a program"));
    again.args(["--exact", "--include-ignored", "--nocapture", test]).stdin(Stdio::null());
    again.stdout(output.try_clone().expect("a descriptor")).stderr(output);
    let outcome = supervise(again.spawn().expect("unshare starts"));
    scratch::remove_abandoned();
    let report = fs::read(log.path()).expect("the report");
    let report = String::from_utf8_lossy(&report);
    print!("{report}");
    let status = outcome.unwrap_or_else(|hang| panic!("{hang}"));
    assert!(status.success() && report.contains("ok. 1 passed"), "see above: {status}");
    true
}

/// Waits for the process of a test. After [`TEST_LIMIT`] it kills all of the test's processes, and
/// returns their report.
fn supervise(mut test: Child) -> Result<ExitStatus, String> {
    let (pid, (sender, receiver)) = (Pid::from_child(&test), mpsc::channel());
    std::thread::spawn(move || sender.send(test.wait().expect("it is our child")));
    let limit = if crate::is_exhaustive() { Duration::MAX } else { TEST_LIMIT };
    receiver.recv_timeout(limit).map_err(|_| {
        let processes = || [vec![pid], hang::started_by(pid)].concat();
        let what = format!("the end of the test: not within {} s", limit.as_secs());
        let report = hang::report(&what, &processes());
        // A shell that has entered the namespace to look at the hang lacks the variable.
        let own =
            processes().into_iter().filter(|pid| process::read(*pid, "environ").contains(OUTER));
        own.for_each(|pid| _ = kill_process(pid, Signal::KILL));
        report
    })
}
