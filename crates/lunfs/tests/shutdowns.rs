//! `lunfs watch-shutdown`. A stopped daemon stands in for one without its storage.
//!
//! Without the LUN, a shutdown waited for seven hours for the agent, and then for five minutes for
//! each guest.

#![allow(clippy::unwrap_used, reason = "a step that fails fails the test")]

use std::os::unix::process::{CommandExt as _, ExitStatusExt as _};
use std::process::{Child, Stdio};

use lunfs_harness::guest::create_disk;
use lunfs_harness::{Fixture, daemon_of, finish, is_mounted, wait_until};
use lunfs_needs::test_needs;
use rustix::process::{Pid, Signal, kill_process, kill_process_group};

use crate::lines::{ok, shell};

const SERVICE: &str = include_str!("../../../packaging/systemd/lunfs@.service");
const WATCH: &str = include_str!("../../../packaging/systemd/lunfs-shutdown.service");

/// A process group, killed on drop.
struct Process(Child);

impl Process {
    /// Runs a line, and waits until it has created the file `ready`.
    fn start(fixture: &Fixture, line: &str) -> Process {
        let mut command = shell(fixture, line);
        let child = command.process_group(0).stdin(Stdio::piped()).spawn().unwrap();
        wait_until(line, || std::fs::remove_file(fixture.0.join("ready")).is_ok());
        Process(child)
    }

    /// A shell under the name of QEMU, with this end of its command line.
    fn vm(fixture: &Fixture, arguments: &str) -> Process {
        let program = "cp -n /bin/sh qemu-system-x86; exec ./qemu-system-x86";
        Process::start(fixture, &format!("{program} -c ': >ready; read line' {arguments}"))
    }

    fn runs(&mut self) -> bool {
        self.0.try_wait().unwrap().is_none()
    }

    fn assert_killed(&mut self) {
        wait_until("the kill", || !self.runs());
        assert_eq!(self.0.wait().unwrap().signal(), Some(libc::SIGKILL));
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        if self.runs() {
            let _ = kill_process_group(Pid::from_child(&self.0), Signal::KILL);
        }
    }
}

fn watch(fixture: &Fixture) -> Child {
    let mut command = fixture.command(&["watch-shutdown", "--after", "5s"]);
    command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap()
}

#[test_needs(fuse, cgroups, linux_6_9)]
fn a_volume_without_a_lease_is_given_up_with_its_guests_and_a_sound_one_keeps_its_own() {
    let fixture = Fixture::new("given-up");
    ok(&fixture, "lunfs format --size 600M other.img; mkdir a");
    let mount = ": >ready; lunfs mount --foreground --supervised other.img a >/dev/null 2>&1";
    let _parent = Process::start(&fixture, mount);
    wait_until("the mount", || fixture.lunfs(&["export", "list", "a"]).status.success());
    let sound = fixture.mount("b");
    for disk in ["a/file.raw", "a/socket.raw", "b/file.raw"] {
        create_disk(&fixture, disk);
    }
    let export = |disk: &str| ok(&fixture, &format!("lunfs attach {disk}"));
    ok(&fixture, "echo synced >a/image; sync a/image; lunfs export nbd a/socket.raw --socket nbd");
    let lost = [
        "3<>a/image".into(),
        format!("3<>{}", export("a/file.raw")),
        "socket,path=$PWD/nbd,reconnect=1".into(),
    ];
    let spared = ["3<a/image".into(), format!("3<>{}", export("b/file.raw")), "$PWD/nbd2".into()];
    let mut lost = lost.map(|arguments: String| Process::vm(&fixture, &arguments));
    let mut spared = Vec::from(spared.map(|arguments: String| Process::vm(&fixture, &arguments)));
    spared.push(Process::start(&fixture, "exec 3<>a/image; : >ready; read line"));
    let locked = "lunfs lock --volume a job -- sh -c 'echo $$ >holder; : >ready; exec sleep 600'";
    let _owner = Process::start(&fixture, locked);
    let holder = Pid::from_raw(ok(&fixture, "cat holder").parse().unwrap()).unwrap();
    let daemon = lunfs_harness::json(&fixture, &["info", "a"])["pid"].as_i64().unwrap();
    kill_process(Pid::from_raw(daemon.try_into().unwrap()).unwrap(), Signal::STOP).unwrap();
    let mut waiter = Process::start(&fixture, ": >ready; exec cat a/other 2>/dev/null");

    let mut watcher = watch(&fixture);
    lost.iter_mut().for_each(Process::assert_killed);
    wait_until("the frozen workload ends", || !lunfs_harness::process::is_running(holder));
    wait_until("the waiter gets an error", || !waiter.runs());
    wait_until("the unmount", || !is_mounted(&fixture.0.join("a")));
    assert!(spared.iter_mut().all(Process::runs) && watcher.try_wait().unwrap().is_none());
    drop(spared);
    wait_until("the sound volume is idle", || fixture.lunfs(&["unmount", "b"]).status.success());
    drop(sound);
    assert!(finish(watcher).status.success());
    assert_eq!(
        ok(&fixture, "lunfs mount other.img a >&2; cat a/image; lunfs unmount a >&2"),
        "synced"
    );
}

#[test_needs(fuse)]
fn a_short_stall_costs_nothing_and_a_later_outage_is_noticed() {
    let fixture = Fixture::new("stall");
    let a = fixture.mount("a");
    let daemon = daemon_of(&fixture, &a);
    let mut vm = Process::vm(&fixture, "3<>a/image");
    let watcher = watch(&fixture);
    // Together the stalls are longer than the limit. There is no condition to wait for.
    for signal in [Signal::STOP, Signal::CONT].repeat(4) {
        kill_process(daemon, signal).unwrap();
        std::thread::sleep(std::time::Duration::from_millis(1500));
    }
    assert!(vm.runs() && a.is_mounted());
    kill_process(daemon, Signal::KILL).unwrap();
    vm.assert_killed();
    assert!(finish(watcher).status.success() && !is_mounted(&a.point));
}

/// The keeper held the export for a daemon that could no longer come.
#[test_needs(fuse, linux_6_9)]
fn a_guest_that_waits_after_the_unmount_of_its_dead_mount_is_killed() {
    let fixture = Fixture::new("orphaned");
    let a = fixture.mount("a");
    create_disk(&fixture, "a/vm.raw");
    let mut vm = Process::vm(&fixture, &format!("3<>{}", ok(&fixture, "lunfs attach a/vm.raw")));
    kill_process(daemon_of(&fixture, &a), Signal::KILL).unwrap();
    ok(&fixture, "lunfs unmount --force a");
    let watcher = watch(&fixture);
    vm.assert_killed();
    assert!(finish(watcher).status.success());
}

#[test_needs(fuse, linux_6_9, loop_device, ext4, python)]
fn a_container_on_a_loop_device_is_killed() {
    let fixture = Fixture::new("container");
    let a = fixture.mount("a");
    ok(&fixture, "lunfs disk create a/ct.raw --size 16M; mkfs.ext4 -q a/ct.raw; mkdir root");
    let device = ok(&fixture, "lunfs attach --loop a/ct.raw");
    let init = "import os; os.chroot('root'); open('ready', 'w').close(); input()";
    let line =
        format!("exec unshare -m sh -c \"mount {device} root; exec python3 -c \\\"{init}\\\"\"");
    let mut container = Process::start(&fixture, &line);
    kill_process(daemon_of(&fixture, &a), Signal::KILL).unwrap();
    let watcher = watch(&fixture);
    container.assert_killed();
    assert!(finish(watcher).status.success());
}

/// Any order would keep the watch from running while that other unit hangs.
#[test]
fn each_mount_brings_a_watch_that_stops_in_no_order() {
    assert!(
        SERVICE.lines().any(|line| line.starts_with("Wants=") && line.contains("lunfs-shutdown"))
    );
    let orders =
        WATCH.lines().filter(|line| line.starts_with("Before=") || line.starts_with("After="));
    assert_eq!(Vec::from_iter(orders), ["Before=shutdown.target"]);
    assert!(WATCH.contains("\nDefaultDependencies=no\n"));
}
