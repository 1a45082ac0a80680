//! Commands act on a file, however its path is spelled.

use lunfs_harness::Fixture;
use lunfs_needs::test_needs;

use crate::lines::{View, ok, refused, run, state};

/// Leaves the disk `$dir/d` as it was, except for its size.
const COMMANDS: &str = "lunfs disk info $d; lunfs disk resize $d ' +1M'; lunfs disk map $d
    lunfs snapshot create $d@s; lunfs diff $d@s; lunfs snapshot rollback $d@s
    lunfs export nbd $d --socket $sockets/1; lunfs unexport $d
    lunfs export nbd $d@s --socket $sockets/1; lunfs unexport $d@s
    lunfs clone $d $dir/clone; lunfs disk delete $dir/clone; lunfs snapshot delete $d@s
    lunfs disk create $dir/new --size 1M --provision thick; lunfs disk delete $dir/new";

#[test_needs(fuse)]
fn every_spelling_of_a_disk_leads_to_it() {
    let fixture = Fixture::new("spellings");
    let _hosts = [fixture.mount("a"), fixture.mount("b")];
    ok(
        &fixture,
        "mkdir -p a/top/vms; lunfs disk create a/top/vms/d --size 1M
        ln -s top/vms/d a/link; ln -s a/top/vms outside",
    );
    let _view = View::of(&fixture, "a/top");
    for (mib, spelling) in (2..).zip([
        "dir=a/top/vms/ d=a/link",
        "dir=outside d=outside/d",
        "dir=view/vms d=view/vms/d",
        "dir=a//top/./vms d=a/top/../top/vms/d",
        "cd a/top/vms; mv $sockets/b/top $sockets/b/renamed; dir=. d=d",
    ]) {
        ok(&fixture, &format!("sockets=$PWD; {spelling}\n{COMMANDS}"));
        assert_eq!(ok(&fixture, "stat -c %s b/*/vms/*"), (mib << 20).to_string(), "{spelling}");
    }
}

/// `clone DISK new/` made a disk called `new`.
#[test_needs(fuse)]
fn a_name_that_ends_as_a_directory_is_no_file() {
    let fixture = Fixture::new("slashes");
    let _a = fixture.mount("a");
    ok(&fixture, "lunfs disk create a/d --size 1M");
    let before = state(&fixture, "a");
    for end in ["/", "/.", "//"] {
        for command in [
            "clone a/d a/new$end",
            "disk create --size 1M a/new$end",
            "disk delete a/d$end",
            "disk convert a/d$end",
            "export nbd a/d --socket new$end",
        ] {
            refused(&fixture, &format!("end={end}; lunfs {command}"), "is not a file name");
        }
    }
    assert_eq!(state(&fixture, "a"), before);
}

#[test_needs(fuse)]
fn an_export_is_named_by_its_whole_mount_and_its_host() {
    let fixture = Fixture::new("elsewhere");
    let _hosts = [fixture.mount("a"), fixture.mount("b")];
    ok(&fixture, "mkdir a/vms; lunfs disk create a/vms/d --size 1M");
    let _view = View::of(&fixture, "a/vms");
    ok(&fixture, "lunfs export nbd view/d --socket s");
    assert!(ok(&fixture, "lunfs export list view").ends_with("/a/vms/d"));
    assert!(run(&fixture, "lunfs status view").status.success());
    refused(&fixture, "lunfs unexport b/vms/d", "run `lunfs unexport` on that host");
}
