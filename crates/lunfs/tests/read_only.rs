//! Nothing changes through a mount that is read-only, however it came to be.

use lunfs_harness::nbd::Client;
use lunfs_harness::{Fixture, problems, wait_until};
use lunfs_needs::test_needs;

use crate::lines::{View, ok, refused, state};

const CHANGES: [&str; 14] = [
    "disk create $dir/new --size 1M",
    "disk create $dir/new --size 1M --provision thick",
    "disk create $dir/new --from volume.img --from-format raw",
    "disk convert $dir/d",
    "disk resize $dir/d +1M",
    "disk serial $dir/d new",
    "disk share $dir/d",
    "disk mark $dir",
    "disk merge $dir/d",
    "disk delete $dir/d",
    "clone $dir/d $dir/new",
    "snapshot create $dir/d@new",
    "snapshot rollback $dir/d@old",
    "snapshot delete $dir/d@old",
];

/// The directory through which a disk is named, and the mount and options that make it read-only.
const WAYS: [(&str, &str); 3] =
    [("view", "remount,bind,$how view"), ("a/vms", "remount,$how a"), ("view", "remount,$how a")];

fn setup(fixture: &Fixture) -> View<'_> {
    ok(
        fixture,
        "mkdir a/vms; lunfs disk create a/vms/d --size 1M; lunfs snapshot create a/vms/d@old",
    );
    View::of(fixture, "a/vms")
}

fn remount(fixture: &Fixture, way: &str, how: &str) {
    ok(fixture, &format!("how={how}; mount --internal-only -o {way}"));
}

#[test_needs(fuse)]
fn every_change_is_refused_and_a_new_export_is_read_only() {
    let fixture = Fixture::new("changes");
    let _a = fixture.mount("a");
    let (_view, before) = (setup(&fixture), state(&fixture, "a/vms"));
    for (dir, way) in WAYS {
        remount(&fixture, way, "ro");
        for change in CHANGES {
            refused(&fixture, &format!("dir={dir}; lunfs {change}"), "is mounted read-only");
        }
        ok(&fixture, &format!("lunfs export nbd {dir}/d --socket s"));
        assert!(Client::connect(&fixture.0.join("s")).write(0, 0, &[1; 4096]).is_err(), "{way}");
        ok(&fixture, "lunfs unexport s");
        remount(&fixture, way, "rw");
    }
    assert_eq!(state(&fixture, "a/vms"), before);
}

#[test_needs(fuse)]
fn an_export_refuses_writes_while_its_mount_is_read_only() {
    let fixture = Fixture::new("existing");
    let _a = fixture.mount("a");
    let _view = setup(&fixture);
    let is_protected = || problems(&fixture, "a").contains(&"export_write_protected".into());
    for (dir, way) in WAYS {
        ok(&fixture, &format!("lunfs export nbd {dir}/d --socket s"));
        let mut client = Client::connect(&fixture.0.join("s"));
        // The later ones are direct, from the cached map.
        (0..3).for_each(|_| client.write(1, 0, &[1; 4096]).unwrap());
        refused(&fixture, "lunfs mount -o remount,ro a", "is being written by a client");
        remount(&fixture, way, "ro");
        wait_until("the protection", is_protected);
        for at in [0, 1 << 19] {
            assert!(client.write(0, at, &[2; 4096]).is_err(), "{way}");
        }
        assert_eq!(client.read(0, 4096), Ok(vec![1; 4096]));
        remount(&fixture, way, "rw");
        wait_until("its end", || !is_protected());
        client.write(0, 0, &[3; 4096]).unwrap();
        ok(&fixture, "lunfs unexport --force s");
    }
}
