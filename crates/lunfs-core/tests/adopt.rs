//! Plain files that become disks.

use crate::support::*;
use lunfs_core::{Kind, RangeRequest, RenameMode, Result, Turn, Volume, XattrMode};
use lunfs_format::{LockCall, RangeMode};

const MIB: u64 = 1 << 20;
const EXTENT: u64 = 256 << 10;

async fn adopt(v: &Volume, name: &str) -> Result<lunfs_core::Attr> {
    v.convert_to_disk(v.root(), name.as_bytes()).await
}

/// A file with a tree of nodes, an attribute and permissions of its own.
#[test]
fn a_file_becomes_a_disk_with_all_that_it_has() {
    let (env, time) = env(1024 * MIB);
    block_on(&time, async {
        formatted(&env).await;
        on_two_hosts(&env, async |a, b| {
            let plain = a.create(a.root(), b"f", file()).await.expect("makes").id;
            for n in 0..300 {
                let data = vec![n as u8; 10];
                a.write(plain, n * EXTENT + n, data).await.expect("writes");
            }
            a.set_xattr(plain, b"user.x", b"mine", XattrMode::Any).await.expect("labels");
            let before = a.getattr(plain).await.expect("is there");
            let disk = adopt(a, "f").await.expect("adopts");
            assert!(disk.is_disk && disk.id != plain);
            let same = |attr: &lunfs_core::Attr| (attr.size, attr.mode, attr.uid, attr.btime);
            assert_eq!((same(&disk), disk.blocks), (same(&before), before.blocks));
            assert_eq!(a.get_xattr(disk.id, b"user.x").await.expect("it stays"), b"mine");
            a.snapshot(disk.id, b"s").await.expect("freezes");
            a.write(disk.id, 0, b"new".to_vec()).await.expect("writes");
            assert_eq!(b.lookup(b.root(), b"f").await.expect("it has its name").id, disk.id);
            for n in 1..300 {
                let found = b.read(disk.id, n * EXTENT + n, 10).await.expect("reads");
                assert_eq!(found, [n as u8; 10]);
            }
            assert_eq!(b.read_snapshot(disk.id, b"s", 0, 3).await.expect("reads"), [0; 3]);
            b.unlink(b.root(), b"f").await.expect("removes");
            sleep(&env, 65_000).await;
            check_mounted(&env).await;
        })
        .await;
    });
}

#[test]
fn a_small_file_becomes_a_disk_too() {
    let (env, time) = env(256 * MIB);
    block_on(&time, async {
        formatted(&env).await;
        on_two_hosts(&env, async |a, b| {
            let plain = a.create(a.root(), b"f", file()).await.expect("makes").id;
            a.write(plain, 0, pattern(512, 1)).await.expect("writes");
            let disk = adopt(b, "f").await.expect("adopts").id;
            assert_eq!(a.read(disk, 0, 1000).await.expect("reads"), pattern(512, 1));
            a.create(a.root(), b"empty", file()).await.expect("makes");
            assert_eq!(adopt(a, "empty").await.expect("adopts").size, 0);
        })
        .await;
    });
}

/// What it wrote is in the disk; from then on it is told to open the file again.
#[test]
fn who_has_the_file_open_elsewhere_loses_it_and_nothing_else() {
    let (env, time) = env(256 * MIB);
    block_on(&time, async {
        formatted(&env).await;
        on_two_hosts(&env, async |a, b| {
            let plain = a.create(a.root(), b"f", file()).await.expect("makes").id;
            b.open(plain, Access::Write).await.expect("opens");
            b.write(plain, 0, pattern(100_000, 1)).await.expect("writes");
            let disk = adopt(a, "f").await.expect("adopts").id;
            assert_eq!(a.read(disk, 0, 100_000).await.expect("reads"), pattern(100_000, 1));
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
                assert_eq!(done.expect_err("it is no file any more").kind, Kind::Stale, "{n}");
            }
            a.snapshot(disk, b"s").await.expect("freezes");
            b.close(plain, Access::Write);
            a.rename(a.root(), b"f", a.root(), b"g", RenameMode::Replace).await.expect("renames");
        })
        .await;
    });
}

#[test]
fn what_somebody_needs_as_it_is_stays_a_file() {
    let (env, time) = env(256 * MIB);
    block_on(&time, async {
        formatted(&env).await;
        on_two_hosts(&env, async |a, b| {
            let plain = a.create(a.root(), b"f", file()).await.expect("makes").id;
            a.write(plain, 0, pattern(100_000, 1)).await.expect("writes");
            let refused = async |name: &str, kind| {
                assert_eq!(adopt(a, name).await.expect_err("it is refused").kind, kind, "{name}");
            };
            a.open(plain, Access::Write).await.expect("opens");
            refused("f", Kind::Busy).await;
            a.close(plain, Access::Write);
            // QEMU locks its images: so a machine on another host keeps its file.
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
            b.unlock_range(plain, &lock).await.expect("unlocks");
            a.link(plain, a.root(), b"g").await.expect("one more name");
            refused("f", Kind::Invalid).await;
            a.unlink(a.root(), b"g").await.expect("removes");
            a.set_xattr(plain, b"user.x", &[1; 9000], XattrMode::Any).await.expect("labels");
            refused("f", Kind::Invalid).await;
            a.remove_xattr(plain, b"user.x").await.expect("removes");
            a.create(a.root(), b"dir", directory()).await.expect("makes");
            refused("dir", Kind::Invalid).await;
            refused("none", Kind::NotFound).await;
            assert_eq!(a.read(plain, 0, 100_000).await.expect("reads"), pattern(100_000, 1));
            adopt(a, "f").await.expect("nobody needs it any more");
            refused("f", Kind::Exists).await;
        })
        .await;
    });
}
