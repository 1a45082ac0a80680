//! A volume mounts on any medium, and other tools recognise it.

use std::fs::{self, File};
use std::os::unix::fs::FileExt as _;
use std::process::Command;

use lunfs_harness::{Fixture, LoopDevice, Mount, Mounted, run_ok, stderr_of};
use lunfs_needs::test_needs;

fn assert_clean(fixture: &Fixture, source: &str) {
    assert!(run_ok(fixture, &["check", "--offline", source]).ends_with("clean\n"), "{source}");
}

/// Regression: after a reflink copy on XFS, direct I/O needs whole file system blocks, and neither
/// original nor copy could be mounted.
#[test_needs(fuse, loop_device, xfs)]
fn an_image_and_its_copy_with_shared_extents_are_mounted_as_before() {
    share_extents("reflink", "4096");
}

/// The same with file system blocks larger than any sector, possible since Linux 6.12.
#[test_needs(fuse, loop_device, linux_6_12, xfs)]
fn an_image_with_shared_extents_on_large_blocks_is_mounted_as_before() {
    share_extents("reflink-large", "16384");
}

fn share_extents(name: &str, block_size: &str) {
    let fixture = Fixture::new(name);
    File::create(fixture.0.join("xfs.img")).and_then(|file| file.set_len(1 << 30)).expect("a disk");
    let xfs = fixture.0.join("xfs.img");
    let block_size = format!("size={block_size}");
    let made = Command::new("mkfs.xfs").args(["-q", "-b", &block_size]).arg(&xfs).status();
    assert!(made.expect("mkfs.xfs starts").success());
    fs::create_dir(fixture.0.join("x")).expect("a mount point");
    let _xfs = Mounted::at(fixture.0.join("x"), &["-o", "loop", xfs.to_str().expect("UTF-8")]);
    run_ok(&fixture, &["format", "--size", "256M", "x/a.img"]);
    let before = Mount::new(&fixture, "x/a.img", "before");
    before.write("one");
    let copied = Command::new("cp")
        .args(["--reflink=always", "x/a.img", "x/b.img"])
        .current_dir(&fixture.0)
        .status();
    assert!(copied.expect("cp starts").success());
    // The two hosts now use different I/O alignments.
    let after = Mount::new(&fixture, "x/a.img", "after");
    for index in 0..20 {
        before.write(&format!("b{index}"));
        after.write(&format!("a{index}"));
    }
    assert_eq!((before.names().len(), after.names().len()), (41, 41));
    before.unmount();
    after.unmount();
    assert_clean(&fixture, "x/a.img");
    // A copy of a mounted volume looks like one after a power loss.
    let copy = Mount::new(&fixture, "x/b.img", "copy");
    assert_eq!(copy.names(), ["one"]);
    copy.unmount();
    assert_clean(&fixture, "x/b.img");
}

/// Moves a volume between devices with 512-byte and 4096-byte sectors.
#[test_needs(fuse, loop_device)]
fn volume_mounts_with_another_sector_size() {
    let fixture = Fixture::new("sectors");
    for (made, moved) in [(512, 4096), (4096, 512)] {
        let image = format!("{made}.img");
        File::create(fixture.0.join(&image)).and_then(|f| f.set_len(256 << 20)).expect("an image");
        let device = LoopDevice::new(&fixture, &image, made);
        run_ok(&fixture, &["format", &device.0]);
        let host = Mount::new(&fixture, &device.0, "made");
        host.write("made");
        host.unmount();
        drop(device);
        let device = LoopDevice::new(&fixture, &image, moved);
        let hosts =
            [Mount::new(&fixture, &device.0, "moved"), Mount::new(&fixture, &device.0, "beside")];
        hosts[0].write("moved");
        hosts[1].write("beside");
        assert_eq!(hosts[0].names(), ["beside", "made", "moved"]);
        hosts.into_iter().for_each(Mount::unmount);
        assert_clean(&fixture, &device.0);
        drop(device);
        let host = Mount::new(&fixture, &image, "image");
        assert_eq!(host.names(), ["beside", "made", "moved"]);
        host.unmount();
    }
}

/// Regression: `blkid`, `wipefs` and `mkfs` saw an empty device, or its previous signature.
#[test_needs(fuse, loop_device, xfs)]
fn other_tools_detect_the_volume() {
    let fixture = Fixture::new("signature");
    let image = File::create_new(fixture.0.join("disk.img")).expect("an image");
    image.set_len(256 << 20).expect("its size");
    let device = LoopDevice::new(&fixture, "disk.img", 512);
    // The second superblock of a ZFS member, a LUKS device or a RAID would do as well.
    let plant_signature = || {
        let device = File::options().write(true).open(&device.0).expect("the device");
        device.write_all_at(b"JFS1\x01\0\0\0", 32768).expect("a write");
        device.write_all_at(&[0; 4096], 8192).and_then(|()| device.sync_all()).expect("a write");
    };
    plant_signature();
    let message = fixture.refused(&["format", &device.0]);
    assert!(message.contains("a JFS file system"), "{message}");
    run_ok(&fixture, &["format", "--force", "--label", "ds1", &device.0]);
    let message = device.blkid();
    assert!(
        message.contains("LABEL=\"lunfs:ds1\"") && message.contains("TYPE=\"ocfs\""),
        "{message}"
    );
    let made = Command::new("mkfs.xfs").arg(&device.0).output().expect("mkfs.xfs starts");
    assert!(stderr_of(&made).contains("existing filesystem"), "{}", stderr_of(&made));
    assert_clean(&fixture, &device.0);

    // The state left by an earlier version.
    plant_signature();
    assert!(!device.blkid().contains("lunfs"), "{}", device.blkid());
    let host = Mount::new(&fixture, &device.0, "a");
    lunfs_harness::wait_until("the signature", || device.blkid().contains("LABEL=\"lunfs:ds1\""));
    host.unmount();
    assert_clean(&fixture, &device.0);
}
