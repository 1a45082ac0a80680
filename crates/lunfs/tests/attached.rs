//! What a VM needs of its files, and what must not stand in the way of a restart.

#![allow(clippy::unwrap_used, reason = "a step that fails fails the test")]

use std::fs::File;
use std::os::unix::fs::FileExt as _;

use lunfs_harness::{Fixture, json, problems, program};
use lunfs_needs::test_needs;

use crate::lines::{ok, refused};
use crate::moves::two_volumes;

fn attach(fixture: &Fixture, arguments: &str) -> File {
    let path = ok(fixture, &format!("lunfs attach {arguments}"));
    File::options().read(true).write(true).open(path).unwrap()
}

/// QEMU assumed sectors of 4096 bytes: "Image size is not a multiple of request alignment".
#[test_needs(fuse, qemu, linux_6_9)]
fn qemu_opens_any_number_of_sectors_with_every_cache_mode() {
    let fixture = Fixture::new("sectors");
    let _a = fixture.mount("a");
    ok(
        &fixture,
        "lunfs disk create a/disk --size 1049088; truncate -s 1049088 a/plain; n=0
        for file in a/disk a/plain $(lunfs attach a/disk) $(lunfs attach a/plain); do
            for mode in none directsync writeback writethrough unsafe 'none -i native'; do
                n=$((n + 1))
                qemu-io -f raw -t $mode -c \"aio_write -P $n 1048064 512\" \
                    -c \"aio_write -P $n 1047552 512\" -c \"aio_write -P $n 1M 512\" -c aio_flush \
                    -c \"read -P $n 1047552 1536\" $file
            done
            test $(stat -c %s $file) = 1049088
        done",
    );
}

/// Another host rolled the disk back, and deleted it, as long as the VM had not written.
#[test_needs(fuse)]
fn a_disk_that_is_open_without_locks_is_in_use_for_all_hosts() {
    let fixture = Fixture::new("open");
    let (a, _b) = (fixture.mount("a"), fixture.mount("b"));
    ok(&fixture, "lunfs disk create a/d --size 1M; lunfs snapshot create a/d@s");
    let _vm = File::options().write(true).open(a.path("d")).unwrap();
    for command in ["snapshot rollback b/d@s", "disk delete b/d", "attach b/d --vm start"] {
        refused(&fixture, &format!("lunfs {command}"), "uses the disk");
    }
    refused(&fixture, "rm b/d", "busy");
}

#[test_needs(fuse, linux_6_9)]
fn status_reports_a_source_that_writes_after_its_destination() {
    let fixture = Fixture::new("fenced");
    let _hosts = (fixture.mount("a"), fixture.mount("b"));
    ok(&fixture, "lunfs disk create a/d --size 1M");
    let source = attach(&fixture, "a/d --vm start");
    refused(&fixture, "lunfs export nbd b/d --socket s", "process");
    attach(&fixture, "b/d --vm incoming").write_all_at(b"new", 0).unwrap();
    assert_eq!(problems(&fixture, "a"), [""; 0]);
    source.write_all_at(b"old", 0).unwrap_err();
    assert_eq!(problems(&fixture, "a"), ["guest_refused"]);
}

/// swtpm opens its state only at the end of a migration, and was then taken for a second VM.
#[test_needs(fuse, linux_6_9)]
fn an_announcement_outlives_a_daemon() {
    let fixture = Fixture::new("announced");
    let _hosts = (fixture.mount("a"), fixture.mount("b"));
    ok(&fixture, "lunfs disk create a/d --size 4M");
    let _source = attach(&fixture, "a/d --vm start --format tpm");
    let path = ok(&fixture, "lunfs attach b/d --vm incoming --format tpm");
    ok(&fixture, &format!("lunfs restart b; echo new | dd of={path} conv=notrunc,fsync"));
}

/// Each new cluster cost a commit, which made a linked clone several times slower.
#[test_needs(fuse, qemu, linux_6_9)]
fn a_qcow2_image_grows_in_steps() {
    let fixture = Fixture::new("growth");
    let _a = fixture.mount("a");
    let script = "qemu-img create -qf qcow2 a/q 1G
        qemu-io -c 'write -q 0 1M' $(lunfs attach a/q --format qcow2)
        qemu-img check -q a/q; stat -c %s a/q";
    assert_eq!(ok(&fixture, script), "16777216");
}

/// The limit was 64, and each VM of a machine may have the same ISO image.
#[test_needs(fuse, linux_6_9)]
fn hundreds_of_handles_outlive_a_daemon() {
    let fixture = Fixture::new("many");
    let _a = fixture.mount("a");
    let path = ok(&fixture, "echo x >a/iso; lunfs attach a/iso");
    let all = Vec::from_iter(std::iter::from_fn(|| File::open(&path).ok()));
    assert_eq!(all.len(), 600);
    ok(&fixture, "lunfs restart a");
    all.iter().for_each(|file| file.read_exact_at(&mut [0], 0).unwrap());
}

#[test_needs(fuse, qemu)]
fn a_fill_goes_on_through_a_restart_of_either_volume() {
    let fixture = Fixture::new("fill");
    let _mounts = two_volumes(&fixture);
    ok(&fixture, "head -c 8M /dev/urandom >raw; qemu-img convert -O qcow2 raw b/image");
    ok(
        &fixture,
        "lunfs disk create a/big --from raw; lunfs disk copy a/big b/d --instant --rate 1K",
    );
    ok(&fixture, "lunfs disk create b/e --from b/image --instant");
    ok(&fixture, "lunfs restart b; lunfs restart a");
    let jobs = json(&fixture, &["job", "list", "b"]);
    let is_filling = |it: &serde_json::Value| it["kind"] == "fill" && it["state"] == "running";
    assert!(jobs["jobs"].as_array().unwrap().iter().any(is_filling), "{jobs}");
    ok(&fixture, "for d in b/d b/e; do lunfs disk fill $d --full-speed; cmp raw $d; done");
}

#[test_needs(fuse, linux_6_9)]
fn the_old_program_takes_over_if_the_new_one_cannot_mount() {
    let fixture = Fixture::new("back");
    ok(&fixture, "mkdir a; cp \"$0\" installed; ./installed mount volume.img a --log log");
    ok(&fixture, "lunfs disk create a/d --size 1M");
    let vm = attach(&fixture, "a/d --vm start");
    // The first fails its checks. The second passes them, but gives its daemon an unknown option.
    let failing = format!("exec '{}' \"$@\"", fixture.0.join("broken").display());
    let mut bytes = std::fs::read(program()).unwrap();
    let at = bytes.windows(7).position(|it| it == b"--file=").unwrap();
    bytes[at + 2] = b'x';
    std::fs::write(fixture.0.join("bytes"), bytes).unwrap();
    ok(&fixture, "install bytes broken");
    let [kept, back] = ["the old daemon keeps running", "the old one has taken over"];
    for (new, outcome) in [("exit 1", kept), (&failing, back)] {
        std::fs::write(fixture.0.join("script"), format!("#!/bin/sh\n{new}\n")).unwrap();
        ok(&fixture, "install script new; mv new installed");
        refused(&fixture, "lunfs restart a", outcome);
        vm.write_all_at(b"data", 0).unwrap();
    }
    ok(&fixture, "cp \"$0\" new; mv new installed; lunfs restart a");
    assert_eq!(json(&fixture, &["info", "a"])["program_replaced"], false);
    vm.sync_all().unwrap();
    drop(vm);
    ok(&fixture, "lunfs unmount a");
}

/// Linux passes no `sync` to the mount. After `mv`, `sync` and a crash, a small file was gone.
#[test_needs(fuse)]
fn any_change_is_durable_when_its_command_has_ended() {
    let fixture = Fixture::new("durable");
    let mut host = fixture.mount("a");
    for (change, check) in [
        ("echo key >k; touch -d @7 k; mv k a", "grep key a/k; [ $(stat -c %Y a/k) = 7 ]"),
        ("mkdir a/d", "[ -d a/d ]"),
        ("mv a/k a/d", "[ ! -e a/k -a -e a/d/k ]"),
        ("chmod 604 a/d/k", "[ $(stat -c %a a/d/k) = 604 ]"),
        ("rm a/d/k", "[ ! -e a/d/k ]"),
    ] {
        let daemon = host.daemon().unwrap().as_raw_pid();
        ok(&fixture, &format!("{change}; kill -9 {daemon}"));
        host.kill();
        drop(host);
        host = fixture.mount("a");
        ok(&fixture, check);
    }
}

/// A manager copied an image with `qemu-img convert`, which does not flush, and deleted the source.
/// After a crash of the machine, the copy was all zeroes.
#[test_needs(fuse, qemu, linux_6_9)]
fn an_image_is_durable_when_it_is_closed() {
    for (copy, format) in [
        ("qemu-img convert -O qcow2 small a/d", "qcow2"),
        ("qemu-img convert -O vmdk -o subformat=monolithicFlat small a/d.vmdk", "vmdk"),
        ("cp small a/d.raw", "raw"),
        ("truncate -s 1M small; cp --sparse=always small a/d", "raw"),
        ("lunfs disk create a/d --size 8K; dd if=small of=a/d conv=notrunc", "raw"),
        ("truncate -s 8K a/d; dd if=small of=$(lunfs attach a/d) conv=notrunc", "raw"),
    ] {
        let fixture = Fixture::new("closed");
        let mut a = fixture.mount("a");
        let daemon = a.daemon().unwrap().as_raw_pid();
        ok(&fixture, &format!("head -c 8K /dev/urandom >small; {copy}; kill -9 {daemon}"));
        a.kill();
        ok(&fixture, "rm -rf /run/lunfs/unflushed");
        let _b = fixture.mount("b");
        ok(&fixture, &format!("qemu-img compare -U -f raw -F {format} small $(ls b/d b/d.* 2>&-)"));
    }
}
