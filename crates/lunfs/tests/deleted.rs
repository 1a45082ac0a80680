//! Deleting a file that is open on another host.

use std::fs::{self, File};
use std::os::unix::fs::{FileExt as _, MetadataExt as _};

use lunfs_harness::{Fixture, Host, wait_until};
use lunfs_needs::test_needs;
use rustix::fs::statvfs;
use rustix::io::Errno;

const MIB: usize = 1 << 20;

fn free(host: &Host) -> u64 {
    statvfs(&host.point).expect("df").f_bfree
}

fn open(host: &Host, name: &str) -> File {
    let mut options = File::options();
    options.read(true).write(true).create(true).truncate(false);
    options.open(host.point.join(name)).expect("opens")
}

/// Regression: a VM got ESTALE when its open and locked image was deleted on another host.
#[test_needs(fuse)]
fn an_open_and_locked_file_outlives_its_deletion_on_another_host() {
    let fixture = Fixture::new("deleted");
    let (a, b) = (fixture.mount("a"), fixture.mount("b"));
    fs::write(b.point.join("first"), "").expect("writes");
    let before = free(&b);
    let file = open(&a, "vm.raw");
    file.lock().expect("is free");
    file.write_all_at(&vec![1; 8 * MIB], 0).expect("writes");
    file.sync_all().expect("syncs");
    wait_until("the file takes space", || free(&b) < before - 1000);

    fs::remove_file(b.point.join("vm.raw")).expect("deletes");
    // Enough rounds to reuse any space that was freed by mistake.
    for round in 2..6 {
        fs::write(b.point.join("other"), vec![9; 8 * MIB]).expect("writes");
        let mut found = vec![0; 8 * MIB];
        file.read_exact_at(&mut found, 0).expect("reads");
        assert!(found == vec![round - 1; 8 * MIB], "round {round}");
        file.write_all_at(&vec![round; 8 * MIB], 0).expect("writes");
        file.sync_all().expect("syncs");
    }
    let attributes = file.metadata().expect("is open");
    assert_eq!((attributes.nlink(), attributes.len()), (0, 8 * MIB as u64));
    let again = File::open(a.point.join("vm.raw")).expect_err("has no name");
    assert_eq!(again.raw_os_error(), Some(Errno::NOENT.raw_os_error()));

    drop(file);
    fs::remove_file(b.point.join("other")).expect("deletes");
    wait_until("its space is back", || free(&b) + 100 > before);
}
