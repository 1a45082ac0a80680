//! Converting plain files to disks.

use crate::support::*;
use lunfs_core::{Kind, RangeRequest, RenameMode, Result, Turn, Volume, XattrMode};
use lunfs_format::{LockCall, RangeMode};

const MIB: u64 = 1 << 20;
const EXTENT: u64 = 256 << 10;

async fn convert(v: &Volume, name: &str) -> Result<lunfs_core::Attr> {
    v.convert_to_disk(v.root(), name.as_bytes()).await
}

/// The file has a multi-level map, an extended attribute and its own permissions.
#[test]
fn conversion_keeps_data_and_attributes() {
    let (env, time) = env(1024 * MIB);
    block_on(&time, async {
        mkfs(&env).await;
        on_two_hosts(&env, async |a, b| {
            let plain = a.create(a.root(), b"f", file()).await.expect("create").id;
            for n in 0..300 {
                let data = vec![n as u8; 10];
                a.write(plain, n * EXTENT + n, data).await.expect("write");
            }
            a.set_xattr(plain, b"user.x", b"mine", XattrMode::Any).await.expect("set_xattr");
            let before = a.getattr(plain).await.expect("getattr");
            let disk = convert(a, "f").await.expect("convert");
            assert!(disk.is_disk && disk.id != plain);
            let same = |attr: &lunfs_core::Attr| (attr.size, attr.mode, attr.uid, attr.btime);
            assert_eq!((same(&disk), disk.blocks), (same(&before), before.blocks));
            assert_eq!(a.get_xattr(disk.id, b"user.x").await.expect("it stays"), b"mine");
            a.snapshot(disk.id, b"s").await.expect("snapshot");
            a.write(disk.id, 0, b"new".to_vec()).await.expect("write");
            assert_eq!(b.lookup(b.root(), b"f").await.expect("it has its name").id, disk.id);
            for n in 1..300 {
                let found = b.read(disk.id, n * EXTENT + n, 10).await.expect("read");
                assert_eq!(found, [n as u8; 10]);
            }
            assert_eq!(b.read_snapshot(disk.id, b"s", 0, 3).await.expect("read_snapshot"), [0; 3]);
            b.unlink(b.root(), b"f").await.expect("unlink");
            sleep(&env, 65_000).await;
            check_mounted(&env).await;
        })
        .await;
    });
}

#[test]
fn inline_and_empty_files_can_be_converted() {
    let (env, time) = env(256 * MIB);
    block_on(&time, async {
        mkfs(&env).await;
        on_two_hosts(&env, async |a, b| {
            let plain = a.create(a.root(), b"f", file()).await.expect("create").id;
            a.write(plain, 0, pattern(512, 1)).await.expect("write");
            let disk = convert(b, "f").await.expect("convert").id;
            assert_eq!(a.read(disk, 0, 1000).await.expect("read"), pattern(512, 1));
            a.create(a.root(), b"empty", file()).await.expect("create");
            assert_eq!(convert(a, "empty").await.expect("convert").size, 0);
        })
        .await;
    });
}

#[test]
fn conversion_makes_remote_handles_stale_and_keeps_their_writes() {
    let (env, time) = env(256 * MIB);
    block_on(&time, async {
        mkfs(&env).await;
        on_two_hosts(&env, async |a, b| {
            let plain = a.create(a.root(), b"f", file()).await.expect("create").id;
            b.open(plain, Access::Write).await.expect("open");
            b.write(plain, 0, pattern(100_000, 1)).await.expect("write");
            let disk = convert(a, "f").await.expect("convert").id;
            assert_eq!(a.read(disk, 0, 100_000).await.expect("read"), pattern(100_000, 1));
            let gone = [
                b.read(plain, 0, 1).await.map(drop),
                b.write(plain, 0, vec![1]).await,
                b.getattr(plain).await.map(drop),
                b.set_xattr(plain, b"user.x", b"y", XattrMode::Any).await,
                b.setattr(plain, lunfs_core::SetAttr::default()).await.map(drop),
                b.range_locks(plain).await.map(drop),
                b.link(plain, b.root(), b"g").await.map(drop),
            ];
            for (n, done) in gone.into_iter().enumerate() {
                assert_eq!(done.expect_err("stale after conversion").kind, Kind::Stale, "{n}");
            }
            a.snapshot(disk, b"s").await.expect("snapshot");
            b.close(plain, Access::Write);
            a.rename(a.root(), b"f", a.root(), b"g", RenameMode::Replace).await.expect("rename");
        })
        .await;
    });
}

#[test]
fn conversion_of_a_busy_or_unsuitable_file_is_refused() {
    let (env, time) = env(256 * MIB);
    block_on(&time, async {
        mkfs(&env).await;
        on_two_hosts(&env, async |a, b| {
            let plain = a.create(a.root(), b"f", file()).await.expect("create").id;
            a.write(plain, 0, pattern(100_000, 1)).await.expect("write");
            let refused = async |name: &str, kind| {
                assert_eq!(convert(a, name).await.expect_err("it is refused").kind, kind, "{name}");
            };
            a.open(plain, Access::Write).await.expect("open");
            refused("f", Kind::Busy).await;
            a.close(plain, Access::Write);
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
            b.lock_range(plain, &lock, &Turn::new(false)).await.expect("is free");
            refused("f", Kind::Busy).await;
            b.unlock_range(plain, &lock).await.expect("unlock_range");
            a.link(plain, a.root(), b"g").await.expect("one more name");
            refused("f", Kind::Invalid).await;
            a.unlink(a.root(), b"g").await.expect("unlink");
            a.set_xattr(plain, b"user.x", &[1; 9000], XattrMode::Any).await.expect("set_xattr");
            refused("f", Kind::Invalid).await;
            a.remove_xattr(plain, b"user.x").await.expect("remove_xattr");
            a.create(a.root(), b"dir", directory()).await.expect("create");
            refused("dir", Kind::Invalid).await;
            refused("none", Kind::NotFound).await;
            assert_eq!(a.read(plain, 0, 100_000).await.expect("read"), pattern(100_000, 1));
            convert(a, "f").await.expect("no longer in use");
            refused("f", Kind::Exists).await;
        })
        .await;
    });
}
