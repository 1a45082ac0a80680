//! Converting plain files to disks.

use crate::support::*;
use lunfs_core::{Kind, LockWaiter, RangeRequest, RenameMode, Result, Volume, XattrMode};
use lunfs_format::{LockCall, RangeMode};

const MIB: u64 = 1 << 20;
const EXTENT: u64 = 256 << 10;

async fn convert(v: &Volume, name: &str) -> Result<lunfs_core::Attr> {
    v.disks.convert_to_disk(v.root(), name.as_bytes()).await
}

/// The file has a multi-level map, an extended attribute and its own permissions.
#[test]
fn conversion_keeps_data_and_attributes() {
    on_shared_volume(1024 * MIB, async |env, _, a, b| {
        let plain = a.dirs.create(a.root(), b"f", file()).await.expect("create").id;
        for n in 0..300 {
            let data = vec![n as u8; 10];
            a.data.write(plain, n * EXTENT + n, data).await.expect("write");
        }
        a.files.set_xattr(plain, b"user.x", b"mine", XattrMode::Any).await.expect("set_xattr");
        let before = a.files.getattr(plain).await.expect("getattr");
        let disk = convert(a, "f").await.expect("convert");
        assert!(disk.is_disk && disk.id != plain);
        let same = |attr: &lunfs_core::Attr| (attr.size, attr.mode, attr.uid, attr.btime);
        assert_eq!((same(&disk), disk.blocks), (same(&before), before.blocks));
        assert_eq!(a.files.get_xattr(disk.id, b"user.x").await.expect("it stays"), b"mine");
        a.disks.snapshot(disk.id, b"s").await.expect("snapshot");
        a.data.write(disk.id, 0, b"new".to_vec()).await.expect("write");
        assert_eq!(b.dirs.lookup(b.root(), b"f").await.expect("it has its name").id, disk.id);
        for n in 1..300 {
            let found = b.data.read(disk.id, n * EXTENT + n, 10).await.expect("read");
            assert_eq!(found, [n as u8; 10]);
        }
        assert_eq!(
            b.disks.read_snapshot(disk.id, b"s", 0, 3).await.expect("read_snapshot"),
            [0; 3]
        );
        b.dirs.unlink(b.root(), b"f").await.expect("unlink");
        sleep(env, 65_000).await;
        check_mounted(env).await;
    });
}

#[test]
fn inline_and_empty_files_can_be_converted() {
    on_shared_volume(256 * MIB, async |_, _, a, b| {
        let plain = a.dirs.create(a.root(), b"f", file()).await.expect("create").id;
        a.data.write(plain, 0, pattern(512, 1)).await.expect("write");
        let disk = convert(b, "f").await.expect("convert").id;
        assert_eq!(a.data.read(disk, 0, 1000).await.expect("read"), pattern(512, 1));
        a.dirs.create(a.root(), b"empty", file()).await.expect("create");
        assert_eq!(convert(a, "empty").await.expect("convert").size, 0);
    });
}

#[test]
fn conversion_makes_remote_handles_stale_and_keeps_their_writes() {
    on_shared_volume(256 * MIB, async |_, _, a, b| {
        let plain = a.dirs.create(a.root(), b"f", file()).await.expect("create").id;
        b.files.open(plain, Access::Write).await.expect("open");
        b.data.write(plain, 0, pattern(100_000, 1)).await.expect("write");
        let disk = convert(a, "f").await.expect("convert").id;
        assert_eq!(a.data.read(disk, 0, 100_000).await.expect("read"), pattern(100_000, 1));
        let gone = [
            b.data.read(plain, 0, 1).await.map(drop),
            b.data.write(plain, 0, vec![1]).await,
            b.files.getattr(plain).await.map(drop),
            b.files.set_xattr(plain, b"user.x", b"y", XattrMode::Any).await,
            b.files.setattr(plain, lunfs_core::SetAttr::default()).await.map(drop),
            b.file_locks.range_locks(plain).await.map(drop),
            b.dirs.link(plain, b.root(), b"g").await.map(drop),
        ];
        for (n, done) in gone.into_iter().enumerate() {
            assert_eq!(done.expect_err("stale after conversion").kind, Kind::Stale, "{n}");
        }
        a.disks.snapshot(disk, b"s").await.expect("snapshot");
        b.files.close(plain, Access::Write);
        a.dirs.rename(a.root(), b"f", a.root(), b"g", RenameMode::Replace).await.expect("rename");
    });
}

#[test]
fn conversion_of_a_busy_or_unsuitable_file_is_refused() {
    on_shared_volume(256 * MIB, async |_, _, a, b| {
        let plain = a.dirs.create(a.root(), b"f", file()).await.expect("create").id;
        a.data.write(plain, 0, pattern(100_000, 1)).await.expect("write");
        let refused = async |name: &str, kind| {
            assert_eq!(convert(a, name).await.expect_err("it is refused").kind, kind, "{name}");
        };
        a.files.open(plain, Access::Write).await.expect("open");
        refused("f", Kind::Busy).await;
        a.files.close(plain, Access::Write);
        // QEMU locks its images, which protects the file of a guest on another host.
        let lock = RangeRequest {
            first: 100,
            last: 100,
            id: 1,
            handle: 1,
            pid: 1,
            call: LockCall::Fcntl,
            mode: RangeMode::Read,
        };
        b.file_locks.lock_range(plain, &lock, &LockWaiter::new(false)).await.expect("is free");
        refused("f", Kind::Busy).await;
        b.file_locks.unlock_range(plain, &lock).await.expect("unlock_range");
        a.dirs.link(plain, a.root(), b"g").await.expect("one more name");
        refused("f", Kind::Invalid).await;
        a.dirs.unlink(a.root(), b"g").await.expect("unlink");
        a.files.set_xattr(plain, b"user.x", &[1; 9000], XattrMode::Any).await.expect("set_xattr");
        refused("f", Kind::Invalid).await;
        a.files.remove_xattr(plain, b"user.x").await.expect("remove_xattr");
        a.dirs.create(a.root(), b"dir", directory()).await.expect("create");
        refused("dir", Kind::Invalid).await;
        refused("none", Kind::NotFound).await;
        assert_eq!(a.data.read(plain, 0, 100_000).await.expect("read"), pattern(100_000, 1));
        convert(a, "f").await.expect("no longer in use");
        refused("f", Kind::Exists).await;
    });
}
