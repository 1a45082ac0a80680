//! Starts and stops the manual's units under a private systemd. Skipped without root, /dev/fuse and
//! systemd.

mod support;

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use support::{Fixture, stderr_of};

/// The manual, whose units are tested.
const OPERATING: &str = include_str!("../../../docs/operating.md");
const SYSTEMD: &str = "/usr/lib/systemd/systemd";
const SYSTEM_UNITS: &str = "/usr/lib/systemd/system";
const FSTAB_GENERATOR: &str = "/usr/lib/systemd/system-generators/systemd-fstab-generator";

/// The iSCSI login service, with the ordering of Debian's package.
const ISCSI: &str = "open-iscsi";
const ISCSI_ORDER: &str = "Wants=remote-fs-pre.target\nBefore=remote-fs-pre.target";
const ISCSI_TARGET: &str = "remote-fs-pre.target";

/// Units that run VMs, with the ordering of their packages.
const SERVICES: &[(&str, &str)] = &[
    ("libvirtd", ""),
    ("virtqemud", ""),
    ("libvirt-guests", "After=libvirtd.service virtqemud.service"),
    ("pve-guests", ""),
];

/// Runs systemd in private namespaces with its own `/run`. It starts all units, reloads the mount
/// and exits, which stops the units in order.
const BOOT: &str = r#"
set -eu
mount -t tmpfs tmpfs /run
mkdir -p /run/systemd/system /run/user
export XDG_RUNTIME_DIR=/run/user SYSTEMD_UNIT_PATH="$1/units:/usr/lib/systemd/user"
"$2" --user --unit=all.target --log-target=console 2>"$1/systemd.log" &
until systemctl --user is-active all.target >/dev/null 2>&1; do sleep 0.1; done
mv "$1/ds1.log" "$1/ds1.log.1"
systemctl --user reload srv-ds1.service
until [ -e "$1/ds1.log" ]; do sleep 0.1; done
systemctl --user exit
wait
"#;

fn unit_of_manual(name: &str) -> String {
    let (_, unit) = OPERATING.split_once(&format!("# /etc/systemd/system/{name}\n")).expect(name);
    unit.split_once("```").expect("it ends").0.to_owned()
}

/// A service that copies a file from the volume when it stops; the copy is empty if unmounted.
fn service(dir: &Path, name: &str, order: &str) -> String {
    let dir = dir.display();
    format!(
        "[Unit]\n{order}\n[Service]\nType=oneshot\nRemainAfterExit=yes\nExecStart=/bin/true\n\
         ExecStop=/bin/sh -c 'sleep 0.5; cat {dir}/mnt/file >{dir}/stopped-{name}; true'\n"
    )
}

fn write_units(dir: &Path) {
    let units = dir.join("units");
    fs::create_dir_all(&units).expect("a directory");
    let write = |name: &str, unit: &str| fs::write(units.join(name), unit).expect("a unit");
    let mut escape = Command::new("systemd-escape");
    escape.args(["-p", "--suffix=mount"]).arg(dir.join("mnt"));
    let escaped = escape.output().expect("systemd-escape starts").stdout;
    let shown = dir.to_str().expect("UTF-8");
    let mount = unit_of_manual("srv-ds1.service")
        .replace("/usr/bin/lunfs mount", &format!("/usr/bin/lunfs mount --log {shown}/ds1.log"))
        .replace("/usr/bin/lunfs", env!("CARGO_BIN_EXE_lunfs"))
        .replace("/srv/ds1.img", &format!("{shown}/volume.img"))
        .replace("/mnt/ds1", &format!("{shown}/mnt"))
        .replace("mnt-ds1.mount", String::from_utf8_lossy(&escaped).trim());
    write("srv-ds1.service", &mount);
    write(&format!("{ISCSI}.service"), &service(dir, ISCSI, ISCSI_ORDER));
    // A user instance has no such target.
    fs::copy(Path::new(SYSTEM_UNITS).join(ISCSI_TARGET), units.join(ISCSI_TARGET)).expect("a unit");
    let mut all = format!("[Unit]\nWants=srv-ds1.service machine.service {ISCSI}.service");
    for (name, order) in SERVICES {
        write(&format!("{name}.service"), &service(dir, name, order));
        all.push_str(&format!(" {name}.service"));
    }
    let order = unit_of_manual("machine.service");
    let order = order.trim().trim_start_matches("[Unit]\n");
    write("machine.service", &service(dir, "machine", order));
    let after = all.replace("[Unit]\nWants=", "After=");
    write("all.target", &format!("{all}\n{after}\n"));
}

/// Regression: at shutdown the mount stopped first, and running VMs lost their disks. With an image
/// on iSCSI, the storage logged out while VMs were still shutting down.
#[test]
fn shutdown_stops_vms_then_the_mount_then_its_storage() {
    let Some(fixture) = Fixture::new("units") else { return };
    if !Path::new(SYSTEMD).exists() {
        eprintln!("skipped: {SYSTEMD} is needed");
        return;
    }
    let dir: PathBuf = fixture.0.clone();
    fs::create_dir(dir.join("mnt")).expect("a mount point");
    {
        let _host = fixture.mount("before");
        fs::write(dir.join("before/file"), "here").expect("a file");
        assert!(fixture.lunfs(&["unmount", "before"]).status.success());
    }
    write_units(&dir);
    let mut boot = Command::new("timeout");
    boot.args([
        "--signal=KILL",
        "60",
        "unshare",
        "-mpfC",
        "--mount-proc",
        "sh",
        "-c",
        BOOT,
        "boot",
    ]);
    let ended = boot.arg(&dir).arg(SYSTEMD).stdin(Stdio::null()).output().expect("it starts");
    let log = fs::read_to_string(dir.join("systemd.log")).unwrap_or_default();
    assert!(ended.status.success(), "{}: {}\n{log}", ended.status, stderr_of(&ended));
    assert!(!log.contains("ordering cycle"), "{log}");
    for name in SERVICES.iter().map(|(name, _)| *name).chain(["machine"]) {
        let seen = fs::read_to_string(dir.join(format!("stopped-{name}")));
        assert_eq!(seen.ok().as_deref(), Some("here"), "{name} lost the mount\n{log}");
    }
    let seen = fs::read_to_string(dir.join(format!("stopped-{ISCSI}")));
    assert_eq!(seen.ok().as_deref(), Some(""), "the mount was stopped after its storage\n{log}");
    let check = fixture.lunfs(&["check", "--offline", "volume.img"]);
    assert!(check.status.success(), "it was left cleanly: {}", stderr_of(&check));
}

/// Regression: a mount in `/etc/fstab` was not ordered against the services that stop VMs.
#[test]
fn fstab_mount_is_stopped_after_vms() {
    if !Path::new(FSTAB_GENERATOR).exists() {
        eprintln!("skipped: {FSTAB_GENERATOR} is needed");
        return;
    }
    let dir = Path::new(env!("CARGO_TARGET_TMPDIR")).join("units-fstab");
    let _ = fs::remove_dir_all(&dir);
    fs::create_dir_all(&dir).expect("a directory");
    let mut lines = OPERATING.lines().map(str::trim);
    let line = lines.find(|line| line.contains("fuse.lunfs ")).expect("the manual has it");
    fs::write(dir.join("fstab"), format!("{line}\n")).expect("a file");
    let mut generator = Command::new(FSTAB_GENERATOR);
    let made = generator.args([&dir, &dir, &dir]).env("SYSTEMD_FSTAB", dir.join("fstab")).output();
    let made = made.expect("it starts");
    assert!(made.status.success(), "{}", stderr_of(&made));
    let unit = fs::read_to_string(dir.join("mnt-ds1.mount")).expect("the unit");
    let order = unit.lines().find_map(|line| line.strip_prefix("Before=")).unwrap_or_default();
    for (name, _) in SERVICES.iter().filter(|(name, _)| name.ends_with("-guests")) {
        let unit = format!("{name}.service");
        assert!(order.split(' ').any(|before| before == unit), "{unit} is not in {order:?}");
    }
    fs::remove_dir_all(&dir).expect("remove");
}
