//! The plugin for Proxmox VE, by the parts of `packaging/proxmox/test/plugin.t`.

use std::process::Command;

use lunfs_harness::{Fixture, program, stderr_of};
use lunfs_needs::test_needs;

const SCRIPT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../packaging/proxmox/test/plugin.t");

fn run_part(part: &str) {
    let fixture = Fixture::new(&format!("proxmox-{part}"));
    let (a, b) = (fixture.mount("a"), fixture.mount("b"));
    let mut perl = Command::new("perl");
    perl.args(["-T", SCRIPT]).args([&a.point, &b.point]).arg(part).env("LUNFS", program());
    // A part runs hundreds of commands, so only the limit of the whole test applies.
    let output = perl.output().expect("perl starts");
    assert!(output.status.success(), "{}", stderr_of(&output));
}

#[test_needs(fuse, qemu)]
fn the_plugin_manages_images_snapshots_and_clones() {
    run_part("images");
}

#[test_needs(fuse, qemu)]
fn the_plugin_starts_and_migrates_vms() {
    run_part("vms");
}

#[test_needs(fuse, qemu, linux_6_9)]
fn the_plugin_follows_moves_and_serves_a_pool() {
    run_part("moves");
}

#[test_needs(fuse, qemu)]
fn the_plugin_does_what_a_directory_storage_does() {
    run_part("callers");
}

#[test_needs(fuse, loop_device)]
fn the_plugin_gives_containers_their_disks() {
    run_part("containers");
}

#[test_needs(fuse, qemu, linux_6_9)]
fn a_backup_through_qemu_outlives_a_daemon() {
    run_part("backups");
}
