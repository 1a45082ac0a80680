//! A header that a guest writes through an export decides nothing, and that of a real image does.

#![allow(clippy::unwrap_used, reason = "a step that fails fails the test")]

use lunfs_harness::Fixture;
use lunfs_needs::test_needs;

use crate::gate::Gate;
use crate::lines::{ok, refused};
use crate::moves::{start, two_volumes};

const HEADER: &str = "qemu-img create -u -f qcow2 -b other.raw -F raw header 1M";
const FORGE: &str = "qemu-io -f raw -c 'write -s header 0 64k'";

/// An import takes the file as it is, and the neighbour that its header names can be deleted.
#[track_caller]
fn assert_raw(fixture: &Fixture, dir: &str) {
    let lines = format!(
        "cmp -n 512 header {dir}/vm.img; lunfs disk create {dir}/other.raw --size 1M
        lunfs disk create {dir}/copy --from {dir}/vm.img; cmp {dir}/copy {dir}/vm.img
        lunfs disk delete {dir}/other.raw; rm {dir}/copy"
    );
    ok(fixture, &lines);
}

/// Exports with `--format raw`, which `attach` and libvirt's hook start, did not flag their files.
#[test_needs(fuse, qemu, linux_6_9)]
fn a_file_stays_raw_under_an_export_with_a_declared_format() {
    let fixture = Fixture::new("forged");
    let _a = fixture.mount("a");
    ok(&fixture, &format!("{HEADER}; mkdir a/plain a/marked; lunfs disk mark a/marked"));
    for dir in ["a/plain", "a/marked"] {
        for export in [
            "path=$(lunfs attach $f); lunfs restart a",
            "lunfs export nbd $f --format raw --socket s; path=nbd:unix:s",
        ] {
            let new = format!("f={dir}/vm.img; rm -f $f; head -c 1M /dev/zero >$f");
            ok(&fixture, &format!("{new}; {export}; {FORGE} $path; lunfs unexport $f"));
            assert_raw(&fixture, dir);
        }
    }
}

#[test_needs(fuse, qemu, linux_6_9)]
fn a_real_overlay_keeps_its_backing_file_however_it_was_exported() {
    let fixture = Fixture::new("genuine");
    let _a = fixture.mount("a");
    ok(&fixture, "lunfs disk mark a; lunfs disk create a/base.raw --size 1M");
    let used = "truncate -s 1M a/top; path=$(lunfs attach a/top); echo guest 1<>$path";
    for steps in [
        "new a/top; path=$(lunfs attach a/top --format qcow2)",
        "new a/top; path=$(lunfs attach a/top --format raw)",
        &format!("{used}; new $path"),
        &format!("{used}; new image; cat image 1<>a/top"),
    ] {
        let lines = format!(
            "new() {{ qemu-img create -f qcow2 -F raw -b $PWD/a/base.raw $1; }}
            rm -f a/top; {steps}; qemu-io -f qcow2 -c 'write 0 64k' -c 'truncate 2M' $path
            lunfs detach a/top"
        );
        ok(&fixture, &lines);
        refused(&fixture, "lunfs disk delete a/base.raw", "backing or data file");
    }
}

/// The move of a plain file dropped its flag.
#[test_needs(fuse, qemu, linux_6_9)]
fn a_plain_file_stays_raw_when_it_moves() {
    let fixture = Fixture::new("forged-plain");
    let _mounts = two_volumes(&fixture);
    let lines = format!(
        "{HEADER}; lunfs disk delete a/d; truncate -s 1M a/vm.img
        lunfs export file a/vm.img --at vm; {FORGE} vm; lunfs unexport vm
        lunfs pool create p a b; lunfs pool drain a"
    );
    ok(&fixture, &lines);
    assert_raw(&fixture, "b");
}

/// The flag was copied before the guest was paused.
#[test_needs(fuse, qemu, python, linux_6_9)]
fn a_disk_stays_raw_if_its_guest_writes_a_header_in_the_last_round_of_a_move() {
    let fixture = Fixture::new("forged-live");
    let _mounts = two_volumes(&fixture);
    ok(&fixture, &format!("{HEADER}; lunfs disk mark a; truncate -s 1M a/vm.img"));
    ok(&fixture, "lunfs export nbd a/vm.img --socket s");
    // The daemon may still count the guest as a client when the held request arrives.
    let line = "disk move a/vm.img b/vm.img --assume-reconnect --max-pause 60s";
    let (mut gate, mut command) = (Gate::new(), start(&fixture, line));
    gate.run_until(&mut command, |line| {
        if line.contains("suspend_exports") && !line.contains("ms\":0") {
            ok(&fixture, &format!("{FORGE} nbd:unix:s"));
        }
        false
    });
    assert!(command.wait().unwrap().success());
    drop(gate);
    ok(&fixture, "lunfs unexport s");
    assert_raw(&fixture, "b");
}

/// Imports skipped any white space of Unicode before a descriptor, and exports only that of ASCII.
#[test_needs(fuse, qemu)]
fn an_import_believes_no_descriptor_that_an_export_overlooks() {
    let fixture = Fixture::new("forged-text");
    let _a = fixture.mount("a");
    let descriptor = "\u{a0}\nversion=1\nCID=1\nparentCID=ffffffff\ncreateType=\"monolithicFlat\"\n\
                      RW 2048 FLAT \"other.raw\" 0\n";
    let mut header = descriptor.as_bytes().to_vec();
    header.resize(64 << 10, 0);
    std::fs::write(fixture.0.join("header"), header).unwrap();
    ok(&fixture, "truncate -s 1M a/vm.img; lunfs export nbd a/vm.img --socket s");
    ok(&fixture, &format!("{FORGE} nbd:unix:s; lunfs unexport s"));
    assert_raw(&fixture, "a");
}
