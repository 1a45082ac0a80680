//! A file that cannot be read stops no pool of libvirt, and stays an error for all others.

#![allow(clippy::unwrap_used, reason = "a step that fails fails the test")]

use std::fs;
use std::os::unix::fs::{FileExt as _, MetadataExt as _};

use lunfs_harness::{Fixture, open};
use lunfs_needs::test_needs;
use rustix::fs::{SeekFrom, seek};
use rustix::io::Errno;

use crate::copies::crash_with_flush_log;
use crate::lines::{ok, refused};

/// libvirt's calls on each file. Prints those that become volumes.
const REFRESH: &str = r#"
use Fcntl;
for my $path (glob("a/*")) {
    lstat($path) or die "lstat $path: $!";
    sysopen(my $file, $path, O_RDONLY | O_NONBLOCK | O_NOCTTY)
        or $!{ENXIO} ? next : die "open $path: $!";
    stat($file) && defined(sysread($file, my $header, 0x8200)) or die "read $path: $!";
    print "$path\n";
}"#;

/// Asserts that a refresh finds only a healthy disk, and that a VM cannot read `a/disk`.
fn assert_skipped(fixture: &Fixture, why: &str) {
    assert_refresh_skips(fixture);
    refused(fixture, "dd if=a/disk of=out iflag=direct bs=4k count=1", why);
    refused(fixture, "cat a/disk", why);
}

fn assert_refresh_skips(fixture: &Fixture) {
    fs::write(fixture.0.join("refresh.pl"), REFRESH).unwrap();
    ok(fixture, "lunfs disk create a/healthy --size 1M; ln -s disk a/link");
    for daemon in ["libvirtd", "virtstoraged"] {
        let line = format!("ln -sf $(command -v perl) {daemon}; ./{daemon} refresh.pl");
        assert_eq!(ok(fixture, &line), "a/healthy");
    }
}

/// Overwrites the blocks of the volume that `is_wanted` selects, of which there must be some.
fn spoil(fixture: &Fixture, is_wanted: impl Fn(&[u8; 4096]) -> bool) {
    let image = open(fixture, "volume.img");
    let (mut at, mut count) = (0, 0);
    loop {
        at = match seek(&image, SeekFrom::Data(at)) {
            Err(Errno::NXIO) => break,
            found => found.unwrap(),
        };
        let mut block = [0; 4096];
        image.read_exact_at(&mut block, at).unwrap();
        if is_wanted(&block) {
            image.write_all_at(&[7; 4096], at).unwrap();
            count += 1;
        }
        at += 4096;
    }
    assert!(count > 0, "no such block");
}

#[test_needs(fuse)]
fn a_disk_with_a_damaged_lock_or_inode_is_skipped() {
    for offset in [0, 1] {
        let fixture = Fixture::new(&format!("refresh-inode-{offset}"));
        let a = fixture.mount("a");
        ok(&fixture, "lunfs disk create a/disk --size 1M");
        let block = fs::metadata(a.path("disk")).unwrap().ino() + offset;
        fixture.unmount(a);
        open(&fixture, "volume.img").write_all_at(&[7; 4096], block * 4096).unwrap();
        let _a = fixture.mount("a");
        assert_skipped(&fixture, "needs cleaning");
        refused(&fixture, "stat a/disk", "needs cleaning");
        refused(
            &fixture,
            "./libvirtd -e 'open(F, \"a/disk\") or warn($!), exit 1'",
            "needs cleaning",
        );
    }
}

#[test_needs(fuse)]
fn a_disk_or_plain_file_with_a_damaged_map_is_skipped() {
    for create in ["lunfs disk create a/disk --size 1G", "truncate -s 1G a/disk"] {
        let fixture = Fixture::new(&format!("refresh-map-{}", &create[..5]));
        let a = fixture.mount("a");
        ok(&fixture, create);
        let disk = open(&fixture, "a/disk");
        // More extents than an inode holds.
        (0..400).for_each(|index| disk.write_all_at(&[1; 4096], index << 19).unwrap());
        drop(disk);
        fixture.unmount(a);
        spoil(&fixture, |block| lunfs_format::kind_of(block) == Some(lunfs_format::kind::NODE));
        let _a = fixture.mount("a");
        assert_skipped(&fixture, "needs cleaning");
    }
}

#[test_needs(fuse)]
fn a_disk_with_a_damaged_flush_log_is_skipped() {
    const MARKER: u8 = 0xa5;
    let fixture = Fixture::empty("refresh-flush-log");
    crash_with_flush_log(&fixture, MARKER);
    spoil(&fixture, |block| block[2048..2112] == [MARKER; 64]);
    let _a = fixture.mount("a");
    assert_skipped(&fixture, "needs cleaning");
}

/// The refresh waited for the source, and with it each start of a VM in that pool.
#[test_needs(fuse, qemu, nbdkit)]
fn an_instant_disk_without_its_source_is_skipped() {
    let fixture = Fixture::new("refresh-source");
    let _a = fixture.mount("a");
    // The server fails as soon as the disk exists, so none of its data arrives.
    ok(
        &fixture,
        r#"LUNFS=$0 nbdkit -r -U - eval get_size='echo 8M' \
            pread="test ! -e $PWD/a/disk && yes | head -c \$3" \
            --run '$LUNFS disk create a/disk --from $uri --instant --source-is-frozen'"#,
    );
    assert_refresh_skips(&fixture);
}
