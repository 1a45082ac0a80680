//! `lunfs grow` on images.

use std::fs::{self, File};
use std::os::unix::fs::FileExt as _;
use std::sync::atomic::{AtomicBool, Ordering};

use lunfs_harness::{Fixture, json, open, run_ok, wait_until};
use lunfs_needs::test_needs;

const MIB: u64 = 1 << 20;

fn set_image_size(fixture: &Fixture, size: u64) {
    let image = File::options().write(true).open(fixture.0.join("volume.img"));
    image.and_then(|image| image.set_len(size)).expect("the image");
}

/// Writes and verifies a disk of its own until `is_over`, and once more after that.
fn keep_writing(fixture: &Fixture, host: &str, is_over: &AtomicBool) {
    let path = format!("{host}/{host}.raw");
    run_ok(fixture, &["disk", "create", &path, "--size=8M"]);
    let disk = open(fixture, &path);
    for round in 1u64.. {
        let (is_last, at) = (is_over.load(Ordering::Relaxed), round % 8 * MIB);
        let (written, mut read) = (round.to_le_bytes().repeat(1 << 13), vec![0; 1 << 16]);
        disk.write_all_at(&written, at).and_then(|()| disk.sync_data()).expect("a write");
        disk.read_exact_at(&mut read, at).expect("a read");
        assert!(read == written, "round {round}");
        if is_last {
            break;
        }
    }
}

#[test_needs(fuse)]
fn a_volume_grows_while_two_hosts_write() {
    let fixture = Fixture::new("grow-online");
    let (hosts, is_over) = ([fixture.mount("a"), fixture.mount("b")], AtomicBool::new(false));
    assert_eq!(json(&fixture, &["grow", "a"])["changed"], false);
    std::thread::scope(|scope| {
        let (fixture, is_over) = (&fixture, &is_over);
        let _writers =
            ["a", "b"].map(|host| scope.spawn(move || keep_writing(fixture, host, is_over)));
        let growing = scope.spawn(move || {
            set_image_size(fixture, 768 * MIB);
            let room = || json(fixture, &["status", "b"])["mounts"][0]["room"].clone();
            wait_until("b sees the room", || room() == 512 * MIB);
            assert!(run_ok(fixture, &["status", "b"]).contains("512 MiB more: run `lunfs grow"));
            assert!(run_ok(fixture, &["grow", "a"]).contains("has grown to 768 MiB"));
            run_ok(fixture, &["disk", "create", "b/large", "--size=500M", "--format=lazy"]);
            assert_eq!(json(fixture, &["grow", "b", "--size=1G"])["volume_blocks"], 1 << 18);
            assert!(fixture.refused(&["grow", "b", "--size=300M"]).contains("cannot shrink"));
        });
        let grown = growing.join();
        is_over.store(true, Ordering::Relaxed);
        grown.expect("it has grown");
    });
    hosts.into_iter().for_each(|host| fixture.unmount(host));
    run_ok(&fixture, &["check", "--offline", "volume.img"]);
}

#[test]
fn an_unmounted_image_grows_unless_it_has_lost_its_end() {
    let fixture = Fixture::new("grow-offline");
    assert_eq!(json(&fixture, &["grow", "volume.img", "--size=512M"])["changed"], true);
    run_ok(&fixture, &["check", "--offline", "volume.img"]);
    set_image_size(&fixture, 400 * MIB);
    fixture.refused(&["grow", "volume.img", "--size=1G"]);
    assert_eq!(fs::metadata(fixture.0.join("volume.img")).expect("the image").len(), 400 * MIB);
}
