//! The packaged hook, called as libvirt calls it.

#![allow(clippy::unwrap_used, reason = "a step that fails fails the test")]

use std::fs::{self, File};
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};

use lunfs_harness::{Fixture, program, wait_until};
use lunfs_needs::test_needs;

use crate::lines::{ok, refused};

const HOOK: &str =
    concat!(env!("CARGO_MANIFEST_DIR"), "/../../packaging/etc/libvirt/hooks/qemu.d/lunfs");

/// The line that calls the hook for `domain.xml`. What `migrate` prints goes to `incoming.xml`.
pub fn hook(operation: &str) -> String {
    let dir = program().with_file_name("");
    let output = if operation == "migrate" { ">incoming.xml" } else { "" };
    format!(
        "umask 077; PATH='{}':$PATH '{HOOK}' -vm {operation} begin - {output} <domain.xml",
        dir.display()
    )
}

fn export_of(fixture: &Fixture, disk: &str) -> PathBuf {
    format!("/run/lunfs-disks{}", fixture.0.join(disk).display()).into()
}

fn define(fixture: &Fixture, source: &Path, more: &str) {
    let disk = format!("<disk type='file'><source file='{}'/>{more}</disk>", source.display());
    let xml = format!("<domain><devices>{disk}</devices></domain>");
    fs::write(fixture.0.join("domain.xml"), xml).unwrap();
}

#[test_needs(fuse, linux_6_9)]
fn a_switched_domain_has_an_export_from_its_start_to_its_release() {
    let fixture = Fixture::new("export");
    let a = fixture.mount("a");
    ok(&fixture, "lunfs disk create a/d --size 1M; mv a/d 'a/d @1'");
    let path = export_of(&fixture, "a/d @1");
    define(&fixture, &a.path("d @1"), "");
    ok(&fixture, "mv domain.xml old.xml; lunfs libvirt-xml <old.xml >domain.xml");
    ok(&fixture, "lunfs libvirt-xml --undo <domain.xml | cmp - old.xml");
    assert!(!path.exists());
    let hot_plug = "lunfs libvirt-xml --start <old.xml | cmp - domain.xml".to_owned();
    for start in [hook("prepare"), hook("migrate"), hook("restore"), hot_plug] {
        assert_eq!(ok(&fixture, &start), "");
        assert!(path.is_file() && !path.is_symlink());
        ok(&fixture, &hook("prepare"));
        ok(&fixture, &hook("release"));
        assert!(!path.exists());
    }

    // A link that was left behind does not keep the domain on the mount.
    fs::create_dir_all(path.parent().unwrap()).unwrap();
    let link = || std::os::unix::fs::symlink(a.path("d @1"), &path);
    lunfs_sys::run::export_names::change_name(&path, link).unwrap();
    ok(&fixture, &hook("prepare"));
    assert!(!path.is_symlink());

    // A second domain with this disk fails to start, and is released.
    let vm = File::options().write(true).open(&path).unwrap();
    ok(&fixture, &hook("release"));
    vm.write_all_at(b"data", 0).unwrap();
    drop(vm);
    wait_until("the export ends", || ok(&fixture, &hook("release")).is_empty() && !path.exists());
    assert_eq!(ok(&fixture, "head -c 4 'a/d @1'; rm 'a/d @1'"), "data");
}

#[test_needs(fuse, qemu)]
fn a_file_without_an_export_is_linked() {
    let fixture = Fixture::new("link");
    let a = fixture.mount("a");
    ok(&fixture, "qemu-img create -f vmdk a/plain 1M");
    let path = export_of(&fixture, "a/plain");
    for (more, stays) in [("<readonly/>", true), ("<shareable/>", true), ("", false)] {
        define(&fixture, &path, &format!("<driver type='vmdk'/>{more}"));
        assert_eq!(ok(&fixture, &hook("migrate")) + &ok(&fixture, &hook("prepare")), "");
        assert_eq!(fs::read_link(&path).unwrap(), a.path("plain"));
        assert_eq!(path.parent().unwrap().metadata().unwrap().mode() & 0o777, 0o755);
        ok(&fixture, &hook("release"));
        assert_eq!(path.is_symlink(), stays);
    }
}

/// These stayed on the mount, so each of them prevented a restart.
#[test_needs(fuse, linux_6_9, qemu)]
fn a_qcow2_image_is_exported_with_the_backing_files_that_its_header_names() {
    let fixture = Fixture::new("chain");
    let a = fixture.mount("a");
    let create = |image: &str, below: &str| {
        ok(&fixture, &format!("qemu-img create -u -f qcow2 -b {below} a/{image} 1M"))
    };
    ok(&fixture, "mkdir a/vm");
    // A guest has written this header.
    create("raw", "../volume.img -F raw");
    create("base", "raw -F raw");
    for (name, stores) in [("../base", 0), ("$PWD/a/base", 2)] {
        create("vm/top", &format!("{name} -F qcow2"));
        define(&fixture, &a.path("vm/top"), "<driver type='qcow2'/>");
        let xml = ok(&fixture, "mv domain.xml old; lunfs libvirt-xml <old | tee domain.xml");
        assert_eq!(xml.matches("<backingStore").count(), stores, "{xml}");
        ok(
            &fixture,
            &format!("lunfs libvirt-xml <domain.xml | cmp - domain.xml; {}", hook("prepare")),
        );
        let top = export_of(&fixture, "a/vm/top");
        ok(&fixture, &format!("qemu-img compare a/vm/top {}", top.display()));
        ok(&fixture, "for file in vm/top base raw; do lunfs unexport a/$file; done");
    }
    create("vm/top", "../raw -F raw");
    refused(&fixture, &hook("prepare"), "remove its <backingStore>");
}

#[test_needs(fuse)]
fn a_bad_source_fails_only_the_start() {
    let fixture = Fixture::new("bad");
    let _a = fixture.mount("a");
    ok(&fixture, "mkdir a/dir; : >a/file");
    fs::create_dir_all(export_of(&fixture, "a")).unwrap();
    fs::write(export_of(&fixture, "a/overlay"), "kept").unwrap();
    for (disk, why) in [
        ("a/missing", "cannot find"),
        ("a/dir", "not a regular file"),
        ("a/../a/file", "contains `..`"),
        ("a/overlay", "a reboot deletes it"),
        ("a/<", "not the XML"),
        ("volume.img", "not on a mounted lunfs volume"),
    ] {
        define(&fixture, &export_of(&fixture, disk), "");
        refused(&fixture, &hook("prepare"), why);
        for operation in ["reconnect", "started", "stopped", "release", "unknown"] {
            ok(&fixture, &hook(operation));
            ok(&fixture, &format!("lunfs libvirt-hook vm {operation} begin - <domain.xml"));
        }
    }
    // libvirt deleted the saved memory of a domain whose volume was not mounted yet.
    ok(&fixture, &hook("restore"));
    assert_eq!(fs::read(export_of(&fixture, "a/overlay")).unwrap(), b"kept");
}

#[test]
fn the_hook_is_harmless_after_a_removal_or_a_downgrade() {
    let fixture = Fixture::empty("removed");
    let hook = |operation| format!("PATH=$PWD '{HOOK}' vm {operation} begin - <domain.xml");
    define(&fixture, &export_of(&fixture, "d"), "");
    ok(&fixture, &format!("ln -s /bin/cat cat; {}", hook("prepare")));
    ok(&fixture, &format!("ln -s /bin/false lunfs; {}", hook("reconnect")));
    define(&fixture, Path::new("/srv/other.raw"), "");
    ok(&fixture, &hook("prepare"));
}

/// libvirt could not create the overlay of a revert, and left the guest on the snapshot's image.
#[test_needs(fuse, linux_6_9)]
fn the_overlay_that_a_revert_names_after_an_export_is_created_on_the_volume() {
    let fixture = Fixture::new("revert");
    let _a = fixture.mount("a");
    define(&fixture, &export_of(&fixture, "a/d.raw"), "");
    let overlay = format!("{}.$(cat second)", export_of(&fixture, "a/d").display());
    ok(
        &fixture,
        "lunfs disk create a/d.raw --size 1M; dir=/var/lib/libvirt/qemu/snapshot/-vm
        mkdir -p /var/lib/libvirt; mount -t tmpfs tmpfs /var/lib/libvirt
        mkdir -p $dir; date +%s >second
        echo \"<domainsnapshot><disks><disk snapshot='external'/></disks>$(cat domain.xml)\\
            </domainsnapshot>\" >$dir/s.xml",
    );
    ok(&fixture, &format!("{}; echo top >{overlay}; {}", hook("prepare"), hook("release")));
    assert_eq!(ok(&fixture, "cat a/d.$(cat second)"), "top");
}
