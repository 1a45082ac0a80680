//! The preflight checks on synthetic and real sources.

use std::fs::OpenOptions;
use std::os::unix::fs::{FileExt, PermissionsExt as _};
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use lunfs_format::{BlockNo, Geometry, Sizes, VolumeId};
use lunfs_needs::test_needs;

use super::*;
use crate::lun::ExclusiveOpen;
use crate::scratch::{LoopDevice, Scratch, as_nobody, block_on, with_failing};

const SIZE: u64 = 64 << 20;

fn with_bytes(at: usize, bytes: &[u8]) -> Option<String> {
    let scratch = Scratch::image("preflight", SIZE);
    scratch.open().write_all_at(bytes, at as u64).unwrap();
    data_or_user(scratch.path()).unwrap()
}

fn superblock() -> Superblock {
    crate::scratch::superblock(
        VolumeId([7; 16]),
        Geometry::plan(1 << 30, 512, Sizes::default()).unwrap(),
    )
}

#[test]
fn only_zeroes_are_free() {
    assert_eq!(with_bytes(0, &[0]), None);
    let tiny = Scratch::image("tiny", 10);
    assert_eq!(data_or_user(tiny.path()).unwrap(), None);
}

/// Only the first and last few MiB were checked, and data in between was overwritten.
#[test]
fn data_anywhere_in_an_image_is_found() {
    for at in [0, 1, (4 << 20) - 1, 8 << 20, 40 << 20, SIZE as usize - 1] {
        let found = with_bytes(at, &[1]).expect("it holds data");
        assert_eq!(found, format!("unknown data: byte {at} is not zero"));
    }
    // A partial last block counts too.
    let tiny = Scratch::image("letter", 6);
    tiny.open().write_all_at(b"hello\n", 0).unwrap();
    assert!(data_or_user(tiny.path()).unwrap().unwrap().contains("byte 0"));
}

/// Allocated ranges cannot be assumed empty without reading them.
#[test]
fn zeroes_that_were_written_are_data_if_there_are_too_many_to_read() {
    let scratch = Scratch::image("zeroes", 2 * WRITTEN_MAX);
    let image = scratch.open();
    let zeroes = vec![0; WRITTEN_MAX as usize];
    image.write_all_at(&zeroes, 4096).unwrap();
    assert_eq!(data_or_user(scratch.path()).unwrap(), None);
    image.write_all_at(&zeroes[..4096], 4096 + WRITTEN_MAX).unwrap();
    let found = data_or_user(scratch.path()).unwrap().unwrap();
    assert!(found.starts_with("more than 64 MiB that were written"), "{found}");
}

#[test_needs(loop_device)]
fn a_device_is_sampled_between_its_ends() {
    let scratch = Scratch::image("device", 4 * SIZE);
    let device = LoopDevice::attach(scratch.path(), 512);
    assert_eq!(data_or_user(device.path()).unwrap(), None);
    let size = 4 * SIZE;
    let offsets: Vec<u64> = sample_offsets(size).collect();
    assert_eq!(offsets.len(), 256);
    assert!(offsets.iter().all(|at| *at >= END && at + SAMPLE_LEN as u64 <= size - END));
    assert!(offsets.is_sorted() && offsets[255] > size - END - (2 << 20));
    for at in [END - 1, offsets[0] + 5, offsets[128], offsets[255] + 7, size - END, size - 1] {
        // Write through the device, since the check reads it with direct I/O.
        let node = OpenOptions::new().write(true).open(device.path()).unwrap();
        node.write_all_at(&[1], at).unwrap();
        node.sync_all().unwrap();
        let found = data_or_user(device.path()).unwrap().expect("it holds data");
        assert_eq!(found, format!("unknown data: byte {at} is not zero"));
        node.write_all_at(&[0], at).unwrap();
        node.sync_all().unwrap();
    }
    assert_eq!(samples_of_small_devices(), 0);
}

fn samples_of_small_devices() -> usize {
    [0, 1, END, 2 * END, 2 * END + SAMPLE_LEN as u64]
        .into_iter()
        .map(|size| sample_offsets(size).count())
        .sum()
}

#[test]
fn signatures_are_recognised_at_their_offsets() {
    for signature in foreign::SIGNATURES {
        for at in [signature.offsets[0], *signature.offsets.last().unwrap()] {
            assert_eq!(with_bytes(at, signature.bytes).as_deref(), Some(signature.name));
        }
    }
}

#[test]
fn backups_at_the_end_are_recognised() {
    assert!(with_bytes(SIZE as usize - 512, b"EFI PART").unwrap().contains("GPT"));
    assert!(with_bytes(SIZE as usize - 8192, b"\xfc\x4e\x2b\xa9").unwrap().contains("RAID"));
    assert!(with_bytes(SIZE as usize - 65536, b"\xfc\x4e\x2b\xa9").unwrap().contains("RAID"));
}

#[test]
fn a_lunfs_volume_is_named_by_its_label_even_from_its_second_copy() {
    for at in SUPERBLOCK_COPIES {
        let bytes = superblock().encode(at);
        let found = with_bytes(at.offset() as usize, bytes.as_slice()).unwrap();
        assert!(found.contains("\"ds1\""), "{found}");
    }
    let mut bytes = superblock().encode(BlockNo(0));
    bytes[100] ^= 1;
    assert_eq!(with_bytes(0, bytes.as_slice()).unwrap(), "a damaged lunfs volume");
}

#[test]
fn a_mounted_volume_is_in_use() {
    let scratch = Scratch::image("mounted", SIZE);
    let host = scratch.open();
    assert!(ofd::try_lock(&host, ofd::LIVENESS_BASE + 17).unwrap());
    let found = data_or_user(scratch.path()).unwrap().unwrap();
    assert!(found.contains("slot 17"), "{found}");
    drop(host);
    assert_eq!(data_or_user(scratch.path()).unwrap(), None);
}

#[test_needs(loop_device)]
fn an_image_behind_a_loop_device_is_in_use() {
    let scratch = Scratch::image("looped", SIZE);
    let device = LoopDevice::attach(scratch.path(), 512);
    assert!(data_or_user(scratch.path()).unwrap().unwrap().contains("loop device"));
    assert_eq!(data_or_user(device.path()).unwrap(), None, "the device itself is free");
}

#[test_needs(loop_device, ext4)]
fn a_mounted_device_is_in_use() {
    let scratch = Scratch::image("ext4", SIZE);
    let made = Command::new("mkfs.ext4").args(["-q", "-F"]).arg(scratch.path()).status();
    assert!(made.unwrap().success());
    assert!(data_or_user(scratch.path()).unwrap().unwrap().contains("ext4"));
    let device = LoopDevice::attach(scratch.path(), 512);
    let point = scratch.path().with_extension("mnt");
    fs::create_dir(&point).unwrap();
    let mounted = Command::new("mount").arg(device.path()).arg(&point).status().unwrap();
    assert!(mounted.success());
    let found = in_use(device.path());
    Command::new("umount").arg(&point).status().unwrap();
    fs::remove_dir(&point).unwrap();
    assert!(found.unwrap().unwrap().contains("mounted at"));
}

#[test_needs(loop_device)]
fn hosts_on_an_image_are_seen_from_its_loop_device() {
    let scratch = Scratch::image("beneath", SIZE);
    let device = LoopDevice::attach(scratch.path(), 512);
    let host = scratch.open();
    assert!(ofd::try_lock(&host, ofd::LIVENESS_BASE + 2).unwrap());
    assert!(foreign_user(device.path()).unwrap().unwrap().contains("slot 2"));
    drop(host);
    assert_eq!(foreign_user(device.path()).unwrap(), None);

    // A host on the device itself is not a foreign user.
    let source = Source::open(device.path(), Access::ReadWrite).unwrap();
    assert!(ofd::try_lock(&source, ofd::LIVENESS_BASE).unwrap());
    assert_eq!(foreign_user(device.path()).unwrap(), None);
    assert!(in_use(device.path()).unwrap().unwrap().contains("slot 0"));
    // Seen from a second loop device on the same image, it is.
    let twin = LoopDevice::attach(scratch.path(), 512);
    assert!(foreign_user(twin.path()).unwrap().unwrap().contains("slot 0"));
}

/// A host on the image went unnoticed if the image could not be examined.
#[test_needs(loop_device)]
fn a_loop_device_whose_image_cannot_be_examined_is_not_free() {
    let scratch = Scratch::image("beneath", SIZE);
    let device = LoopDevice::attach(scratch.path(), 512);
    let source = Source::open(device.path(), Access::ReadOnly).unwrap();
    assert!(with_failing(libc::SYS_fstatfs, libc::EIO, || foreign_user_of(&source)).is_err());
    // No host can open an image on a file system that lacks this call.
    assert!(with_failing(libc::SYS_fstatfs, libc::ENOSYS, || foreign_user_of(&source)).is_ok());
}

#[test_needs(loop_device)]
fn a_user_of_a_loop_device_needs_no_access_to_its_image() {
    let image = Scratch::image("private", SIZE);
    fs::set_permissions(image.path(), fs::Permissions::from_mode(0o600)).unwrap();
    let device = LoopDevice::attach(image.path(), 512);
    let number = fs::metadata(device.path()).unwrap().rdev();
    assert_eq!(as_nobody(|| hosts_on_backing_file(number)).unwrap(), None);
}

/// `mkfs` treated the device of a mounted volume as unused.
#[test_needs(loop_device, ext4)]
fn mkfs_refuses_the_device_of_a_mounted_volume() {
    let scratch = Scratch::image("kept", 64 << 20);
    let device = LoopDevice::attach(scratch.path(), 512);
    let open = || Arc::new(Source::open(device.path(), Access::ReadWrite).unwrap());
    let mkfs = || {
        let made = Command::new("mkfs.ext4").args(["-q", "-F"]).arg(device.path()).output();
        made.unwrap().status.success()
    };
    block_on(tokio::task::LocalSet::new().run_until(async {
        let (one, two) = (open(), open());
        let first = ExclusiveOpen::start(Arc::clone(&one));
        while !first.is_held() {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        let second = ExclusiveOpen::start(two);
        assert!(!mkfs(), "it is busy");
        // The liveness lock distinguishes a host from a foreign user.
        assert!(in_use(device.path()).unwrap().unwrap().contains("something else uses"));
        assert!(ofd::try_lock(&*one, ofd::LIVENESS_BASE).unwrap());
        assert_eq!(foreign_user(device.path()).unwrap(), None);
        drop(first);
        while !second.is_held() {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        drop(second);
        assert!(mkfs(), "it is free at once");
    }));
}
