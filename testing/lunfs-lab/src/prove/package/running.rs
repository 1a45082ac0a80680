//! The steps with the volume in fstab: boot, upgrades and failures under VMs, shutdown.

use std::fs;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::Value;

use super::Bed;
use super::container::Container;
use super::guest::Guest;

const STORAGE: [&str; 3] = ["iscsid", "open-iscsi", "multipathd"];
const MANAGERS: [&str; 3] = ["libvirtd", "libvirt-guests", "pve-guests"];
const SERVICE: &str = "lunfs@mnt-ds1.service";
const UPGRADE: &str = "dpkg --install /shared/new.deb";

/// The volume is mounted by its service, and its exports are there.
pub fn ensure_booted(system: &Container) -> Result<()> {
    system.expect("findmnt -nro FSTYPE,VFS-OPTIONS /mnt/ds1", "fuse.lunfs rw,nosuid,")?;
    system.run(&format!("systemctl is-active {SERVICE}"))?;
    ensure_sockets(system)?;
    // The export of a missing file, as an error.
    system.expect(&format!("journalctl --boot --unit {SERVICE} --priority err"), "missing.raw")?;
    let log = system.run("journalctl --quiet --output=cat")?;
    ensure!(!log.contains("ordering cycle"), "systemd found an ordering cycle");
    println!("booted: mounted by fstab, with its exports");
    Ok(())
}

fn ensure_sockets(system: &Container) -> Result<()> {
    let stat = "stat --format '%U %G %a' /run/vms/vhost.sock /run/vms/nbd.sock";
    system.expect(stat, "vmuser vmgroup 660\nroot root 640")
}

/// Since the last call, the volume was mounted exactly while the managers of VMs ran.
pub fn ensure_order(bed: &Bed, more: &[&str]) -> Result<()> {
    let path = bed.shared.join("order");
    let order = fs::read_to_string(&path)?;
    fs::remove_file(path)?;
    let lines = |names: [&str; 3], state: &str| {
        ["start", "stop"].map(|what| names.map(|name| format!("{what} {name} {state}"))).concat()
    };
    let wanted = [lines(STORAGE, "unmounted"), lines(MANAGERS, "mounted")].concat();
    for line in wanted.iter().map(String::as_str).chain(more.iter().copied()) {
        ensure!(order.lines().any(|noted| noted == line), "no {line:?} in:\n{order}");
    }
    let stops: Vec<_> = order.lines().filter_map(|line| line.strip_prefix("stop ")).collect();
    println!("shutdown: {}", stops.join(", "));
    Ok(())
}

/// The PID of the daemon.
pub fn daemon(system: &Container) -> Result<u64> {
    let info: Value = serde_json::from_str(&system.run("lunfs info --json /mnt/ds1")?)?;
    info["pid"].as_u64().context("no PID")
}

/// Upgrades the package with `command`, and returns the guest's stall.
pub fn upgrade(system: &Container, guest: &Guest, command: &str) -> Result<Duration> {
    let old = daemon(system)?;
    let stall =
        guest.stall_during(|| system.expect(command, "restarted the daemon of /mnt/ds1"))?;
    let new = daemon(system)?;
    let program = system.run(&format!("readlink /proc/{new}/exe"))?;
    ensure!(new != old && program == "/usr/bin/lunfs", "process {new} runs {program}");
    ensure_sockets(system)?;
    system.run("systemctl is-active mnt-ds1.mount")?;
    println!("upgraded: the guest stalled for {:.2} s", stall.as_secs_f64());
    Ok(stall)
}

/// Returns the stall of a guest on NBD.
pub fn upgrade_under_nbd(system: &Container, bed: &Bed) -> Result<Duration> {
    let guest = Guest::start(system, &bed.shared, "nbd", bed.seed)?;
    let stall = upgrade(system, &guest, UPGRADE)?;
    guest.kill(system)?;
    Ok(stall)
}

/// Returns a guest on vhost-user-blk, and its stall.
pub fn upgrade_under_vhost(system: &Container, bed: &Bed) -> Result<(Guest, Duration)> {
    let guest = Guest::start(system, &bed.shared, "vhost", bed.seed)?;
    let stall = upgrade(system, &guest, UPGRADE)?;
    Ok((guest, stall))
}

/// systemd replaces a daemon that crashes or stands still, but not one that waits for its storage.
pub fn crash_and_hang(system: &Container, guest: &Guest) -> Result<()> {
    for signal in ["KILL", "STOP"] {
        let old = daemon(system)?;
        let until_gone =
            format!("kill -{signal} {old}; while [ -e /proc/{old} ]; do sleep 0.1; done");
        let stall = guest.stall_during(|| system.run(&until_gone).map(drop))?;
        ensure_sockets(system)?;
        println!("SIG{signal} to the daemon: the guest stalled for {:.2} s", stall.as_secs_f64());
    }
    system.expect(&format!("journalctl --boot --unit {SERVICE}"), "Watchdog timeout")?;
    let old = daemon(system)?;
    let freeze = "mountpoint /srv; fsfreeze -f /srv; trap 'fsfreeze -u /srv' EXIT; sleep 8";
    let stall = guest.stall_during(|| system.run(freeze).map(drop))?;
    ensure!(daemon(system)? == old, "the watchdog killed a daemon that waited for its storage");
    println!("frozen storage: the daemon waited for {:.2} s", stall.as_secs_f64());
    Ok(())
}

/// With a guest on a file, an upgrade succeeds and leaves the daemon alone. Returns that guest.
pub fn defer_under_file(system: &Container, bed: &Bed, other: &Guest) -> Result<Guest> {
    let guest = Guest::start(system, &bed.shared, "file", bed.seed)?;
    let old = daemon(system)?;
    system.expect(UPGRADE, "it would interrupt qemu-system")?;
    system.expect_failure("umount /mnt/ds1", "the mount is busy")?;
    ensure!(daemon(system)? == old, "the daemon was restarted under a guest on a file");
    guest.wait_for_records()?;
    other.wait_for_records()?;
    println!("upgraded under a guest on a file: the restart is deferred");
    Ok(guest)
}

/// After the reboot the volume needed no recovery, and the guest finds all its records.
pub fn ensure_records(
    system: &Container,
    bed: &Bed,
    name: &'static str,
    durable: u64,
) -> Result<()> {
    let log = system.run("cat /run/lunfs/log/*.jsonl")?;
    ensure!(!log.contains("\"recovered\""), "the shutdown was not clean");
    let guest = Guest::start(system, &bed.shared, name, bed.seed)?;
    let found = guest.found()?;
    ensure!(found >= durable, "record {durable} was durable, but the disk ends with {found}");
    println!("after the reboot the guest finds {found} records; {durable} were reported durable");
    guest.kill(system)
}
