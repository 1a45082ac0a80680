//! `lunfs setup`, and the commands of `lunfs vm`. `prove vm-kinds` and
//! `first-cluster` run them under a real libvirt.

#![allow(clippy::unwrap_used, reason = "a step that fails fails the test")]

mod backups;
mod clones;
mod defaults;
mod list;
mod records;
mod restores;
pub mod setup;
mod sites;
mod snapshots;

use std::process::Command;

use lunfs_harness::{output_of, stderr_of};
use serde_json::Value;

use crate::backup::site::Site;

/// Gives the test an `/etc` and a libvirt of its own.
pub const LIBVIRT: &str = concat!(
    "mkdir -p bin upper work /run/libvirt; mount -t tmpfs none /run/libvirt
    mount -t overlay -o lowerdir=/etc,upperdir=upper,workdir=work e /etc; : >/etc/fstab
    mkdir -p /etc/libvirt /etc/lunfs; mount -t tmpfs none /etc/libvirt
    mkdir /etc/libvirt/qemu /etc/libvirt/storage /run/libvirt/storage
    echo 'user = \"root\"' >/etc/libvirt/qemu.conf; mount -t tmpfs -o mode=755 none /var/lib
    printf '#!/bin/sh\\n[ $# = 1 ] || echo made $$ >${5#file://}\\n' >bin/swtpm_setup
    chmod +x bin/swtpm_setup; cp '",
    env!("CARGO_MANIFEST_DIR"),
    "/tests/vms/virsh' bin"
);

/// `domain NAME DISK...` defines a domain with local UEFI variables and a local TPM, and creates
/// its disks. `attach NAME XML` adds a device. `on NAME` and `off NAME` start and stop it. `state
/// NAME` prints the text in its UEFI variables and its TPM.
const FUNCTIONS: &str = r#"
xml() { echo "/etc/libvirt/qemu/$1.xml"; }
attach() { sed -i "s,</devices>,$2\n&," "$(xml "$1")"; }
drive() { echo "<disk type='file'><driver type='raw'/><source file='$PWD/$1'/>$2</disk>"; }
domain() {
    name=$1 uuid=$(cat /proc/sys/kernel/random/uuid); shift
    mkdir -p /var/lib/libvirt/swtpm/$uuid/tpm2; echo variables >"$name.vars"
    echo keys >/var/lib/libvirt/swtpm/$uuid/tpm2/tpm2-00.permall
    echo "<domain><name>$name</name><uuid>$uuid</uuid><memory>1024</memory><genid>1</genid>
        <os><nvram>$PWD/$name.vars</nvram></os><devices><tpm><backend type='emulator'/></tpm>
        <interface><mac address='52:54'/></interface>
        </devices></domain>" >"$(xml "$name")"
    for d; do
        [ -e $d ] || { mkdir -p ${d%/*}; lunfs disk create $d --size 4M >/dev/null; put $d 0 9; }
        attach "$name" "$(drive $d "<target dev='vd$(basename $d)'/>")"
    done
}
on() { virsh -q -c x start --domain "$1"; }
off() { virsh -q -c x destroy --domain "$1"; }
state() {
    for end in nvram tpm; do
        file=$(grep -o "$PWD/[^'<]*\.$end" "$(xml "$1")"); tr -d '\0' <"$file" | grep -ao '[a-z]*$'
    done | xargs
}
never() { ! "$@"; }
refused() { why=$1; shift; never "$@" 2>said; grep -q "$why" said || { cat said >&2; false; }; }"#;

/// Gives a mount namespace the mount `b` at `a`, and a libvirt and notes of its own.
const SECOND_MACHINE: &str = "umount a; mount --move b a; mkdir -p b.libvirt b.lib /var/lib/lunfs
    mount --bind b.libvirt /etc/libvirt/qemu; mount --bind b.lib /var/lib/lunfs";

/// A machine with a volume at `a`.
struct Machine(Site);

impl Machine {
    fn new(test: &str) -> Machine {
        let site = Site::new(test);
        site.ok(LIBVIRT);
        Machine(site)
    }

    #[track_caller]
    fn ok(&self, line: &str) -> String {
        self.0.ok(&format!("{FUNCTIONS}\n{line}"))
    }

    #[track_caller]
    fn refused(&self, line: &str, why: &str) {
        self.0.refused(&format!("{FUNCTIONS}\n{line}"), why);
    }

    /// Runs a line on a second machine, whose host has the volume mounted at `b`.
    #[track_caller]
    fn on_b(&self, line: &str) -> String {
        let sh = self.0.shell(&format!("{SECOND_MACHINE}\n{FUNCTIONS}\n{line}"));
        let mut unshare = Command::new("unshare");
        unshare.arg("--mount").arg(sh.get_program()).args(sh.get_args());
        unshare.envs(sh.get_envs().filter_map(|(name, value)| Some((name, value?))));
        let output = output_of(unshare.current_dir(&self.0.fixture.0));
        assert!(output.status.success(), "{line}: {}", stderr_of(&output));
        String::from_utf8_lossy(&output.stdout).trim().into()
    }

    #[track_caller]
    fn json(&self, line: &str) -> Value {
        serde_json::from_str(&self.ok(&format!("{line} --json"))).unwrap()
    }
}
