//! Directories of disks, shared disks, and the writer of a disk.

use std::fs::File;
use std::os::unix::fs::FileExt as _;

use lunfs_harness::{Fixture, json};
use lunfs_needs::test_needs;

use crate::lines::{ok, refused};

#[test_needs(fuse)]
fn what_programs_create_in_a_marked_directory_is_a_disk() {
    let fixture = Fixture::new("marked");
    let (_a, _b) = (fixture.mount("a"), fixture.mount("b"));
    ok(&fixture, "mkdir a/p; : > a/p/before; lunfs disk mark a/p; mkdir b/p/sub");
    ok(&fixture, "head -c 70001 /dev/urandom > f; cp f b/p/sub/copy; cmp f a/p/sub/copy");
    ok(&fixture, "qemu-img create -f raw a/p/raw 1G; qemu-img create -f qcow2 a/p/qcow2 1G");
    ok(&fixture, "lunfs snapshot create b/p/raw@s b/p/qcow2@s; lunfs clone a/p/qcow2@s a/clone");
    ok(&fixture, "lunfs disk mark --undo b/p; : > a/p/after");
    assert!(ok(&fixture, "lunfs disk mark --show a/p/sub").contains("are disks"));
    let list = json(&fixture, &["disk", "list", "a/p"]);
    let paths = list["disks"].as_array().unwrap().iter().map(|it| it["path"].as_str().unwrap());
    let names = Vec::from_iter(paths.filter_map(|path| path.rsplit('/').next()));
    assert_eq!(names, ["qcow2", "raw", "copy"]);
    for image in ["a/p/qcow2", "a/p/qcow2@s", "a/clone"] {
        refused(&fixture, &format!("lunfs export nbd {image} --socket s"), "qcow2");
    }
    ok(&fixture, "lunfs export nbd a/p/raw --socket s; lunfs unexport a/p/raw");
    refused(&fixture, "lunfs disk resize a/p/qcow2 1G", "qemu-img resize");
    let vm = File::open(fixture.0.join("a/p/raw")).unwrap();
    assert!(lunfs_sys::ofd::try_share(&vm, 100, 1).unwrap());
    for line in ["rm a/p/raw", "rm b/p/raw", "mv b/p/after b/p/raw"] {
        refused(&fixture, line, "busy");
    }
    refused(&fixture, "lunfs disk mark a/p/raw", "not a directory");
}

#[test_needs(fuse)]
fn the_writer_of_a_disk_is_shown_until_it_is_shared() {
    let fixture = Fixture::new("writer");
    let (a, _b) = (fixture.mount("a"), fixture.mount("b"));
    ok(&fixture, "lunfs disk create a/d --size 1M");
    let writer = || json(&fixture, &["disk", "info", "b/d"])["writer"].clone();
    assert!(writer().is_null());
    let disk = File::options().write(true).open(a.point.join("d")).unwrap();
    disk.write_all_at(b"a", 0).unwrap();
    assert_eq!(writer(), "a");
    assert!(ok(&fixture, "lunfs disk list b").contains("  a  "));
    refused(&fixture, "lunfs disk share b/d", "in use");
    ok(&fixture, "lunfs disk share a/d; printf b | dd of=b/d seek=1 bs=1 conv=notrunc");
    disk.write_all_at(b"c", 2).unwrap();
    assert_eq!(ok(&fixture, "head -c 3 b/d"), "abc");
    assert!(writer().is_null() && ok(&fixture, "lunfs disk info b/d").contains("(any)"));
}

/// The new disk held the bytes of the qcow2 file, and the command exited with 0.
#[test_needs(fuse, qemu)]
fn an_image_in_a_marked_directory_is_not_imported_as_raw() {
    let fixture = Fixture::new("marked-import");
    let _a = fixture.mount("a");
    ok(&fixture, "mkdir a/p; lunfs disk mark a/p; head -c 1M /dev/urandom >a/p/raw");
    for format in ["qcow2", "vmdk", "vhdx"] {
        ok(&fixture, &format!("qemu-img convert -O {format} a/p/raw a/p/{format}"));
        let import = format!("lunfs disk create a/{format} --from a/p/{format}");
        refused(&fixture, &import, "--from-format");
        refused(&fixture, &format!("{import} --instant"), "--from-format");
        ok(&fixture, &format!("{import} --from-format {format}; cmp a/{format} a/p/raw"));
    }
    refused(&fixture, "gzip <a/p/raw >a/p/gz; lunfs disk create a/d --from a/p/gz", "packed");
    ok(&fixture, "lunfs disk create a/d --from a/p/raw; cmp a/d a/p/raw");
}
