//! `O_DIRECT` on a disk, whose map the mount caches.

use std::fs::{self, File};
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};

use lunfs_harness::{Fixture, wait_until};
use lunfs_needs::test_needs;

use crate::lines::ok;

const LEN: usize = 8192;

#[test_needs(fuse)]
fn direct_io_follows_every_change_of_the_map() {
    let fixture = Fixture::new("direct");
    let (a, b) = (fixture.mount("a"), fixture.mount("b"));
    ok(&fixture, "lunfs disk create a/d --size 1M");
    let mut options = File::options();
    let disk = options.read(true).write(true).custom_flags(libc::O_DIRECT).open(a.point.join("d"));
    let disk = disk.unwrap();
    // The last rounds find the range in the cache.
    let fill = |byte: u8| {
        disk.write_all_at(&[!byte; LEN], 0).and_then(|()| disk.sync_data()).unwrap();
        for byte in [!byte, !byte, byte] {
            disk.write_all_at(&[byte; LEN], 0).unwrap();
        }
    };
    let reads = |byte: u8| {
        let mut read = [!byte; LEN];
        (0..2).all(|_| disk.read_exact_at(&mut read, 0).is_ok() && read == [byte; LEN])
    };
    for (byte, change, left) in [
        (1, "lunfs snapshot create a/d@1", 1),
        (2, "lunfs snapshot create b/d@2", 2),
        (3, "lunfs snapshot create a/d@3; lunfs snapshot delete b/d@3; lunfs disk merge a/d", 3),
        (4, "fallocate --punch-hole --length 256K a/d", 0),
        (5, "truncate -s 0 a/d; truncate -s 1M a/d", 0),
        (6, "lunfs disk share a/d; dd if=/dev/zero of=b/d bs=8K count=1 conv=notrunc", 0),
    ] {
        fill(byte);
        assert!(reads(byte));
        ok(&fixture, change);
        assert!(reads(left), "{change}");
        if byte == 5 {
            fill(9);
            let before = disk.metadata().unwrap().modified().unwrap();
            disk.write_all_at(&[9; LEN], 0).unwrap();
            wait_until("the time", || disk.metadata().unwrap().modified().unwrap() > before);
        }
    }
    for byte in [1, 2] {
        ok(&fixture, &format!("lunfs clone b/d@{byte} b/{byte}"));
        assert!(fs::read(b.point.join(byte.to_string())).unwrap()[..LEN] == [byte; LEN]);
    }
}
