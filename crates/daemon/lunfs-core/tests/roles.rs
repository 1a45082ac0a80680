//! The roles of disks, and writes that the array makes.

use lunfs_core::env::Offload;
use lunfs_core::range_lock::{ImagePart, ImageUse};
use lunfs_core::{DiskVersion, FileId, Kind, RenameMode, Volume};
use lunfs_format::Timestamp;
use lunfs_format::xattr::OFFLOAD_XATTR;

use crate::support::disks::*;
use crate::support::*;

async fn commit(v: &Volume, disk: FileId, snapshot: &str) -> Result<(), Kind> {
    v.disks.set_role(disk, Some(b"moved"), Some(snapshot.as_bytes())).await.map_err(|e| e.kind)
}

fn on_a_disk(scenario: impl AsyncFnOnce(&Volume, &Volume, FileId)) {
    on_shared_volume(512 * MIB, async |env, _, a, b| {
        let d = disk(a, "d", 2 * MIB).await;
        put(a, d, 1000, &pattern(700_000, 1)).await;
        scenario(a, b, d).await;
        a.sync().await.expect("sync");
        check_mounted(env).await;
    });
}

#[test]
fn a_move_commits_only_a_closed_disk_that_equals_its_last_snapshot() {
    on_a_disk(async |a, b, d| {
        for change in ["write", "trim", "shrink", "grow", "snapshot"] {
            a.disks.snapshot(d, change.as_bytes()).await.expect("snapshot");
            match change {
                "write" => put(b, d, MIB, b"x").await,
                "trim" => {
                    let hole = lunfs_core::Fallocate::PunchHole;
                    a.data.fallocate(d, 0, 8192, hole).await.expect("a trim");
                }
                "shrink" => {
                    resize(a, d, 20_480).await;
                    resize(a, d, 2 * MIB).await;
                }
                "grow" => resize(a, d, 3 * MIB).await,
                _ => b.disks.snapshot(d, b"last").await.expect("snapshot"),
            }
            assert_eq!(commit(a, d, change).await, Err(Kind::Busy), "{change}");
        }
        for host in [b, a] {
            host.files.open(d, Access::Write).await.expect("open");
            assert_eq!(commit(a, d, "last").await, Err(Kind::Busy));
            host.files.close(d, Access::Write);
        }
    });
}

#[test]
fn a_disk_with_a_role_admits_only_its_filler() {
    on_a_disk(async |a, b, d| {
        let (before, time) = (bytes(a, d).await, Timestamp { seconds: 7, nanos: 8 });
        a.disks.snapshot(d, b"s").await.expect("snapshot");
        assert!(a.disks.reset_target(d, None, MIB).await.is_err(), "it has no role");
        assert_eq!(
            [commit(a, d, "s").await, commit(b, d, "s").await],
            [Ok(()), Err(Kind::ReadOnly)]
        );
        a.files.admit_transfer(d, true);
        let refusals = [
            b.files.open(d, Access::Write).await.map(drop),
            b.disks.snapshot(d, b"t").await,
            b.disks.rollback(d, b"s").await,
            b.disks.resize_disk(d, MIB).await,
            b.disks.clone_disk(DiskVersion::current(d), b.root(), b"c", file()).await.map(drop),
        ];
        assert_eq!(refusals.map(|it| it.map_err(|e| e.kind)), [Err(Kind::ReadOnly); 5]);
        a.disks.reset_target(d, None, MIB).await.expect("a reset");
        a.files.open(d, Access::Write).await.expect("it is admitted");
        assert!(a.files.open(d, Access::Write).await.is_err(), "once");
        a.files.close(d, Access::Write);
        assert!(bytes(a, d).await == vec![0; MIB as usize]);
        a.disks.snapshot_target(d, b"t", time).await.expect("snapshot");
        assert_eq!(b.disks.snapshots(d).await.expect("a list")[1].created, time);
        a.disks.reset_target(d, Some(b"s"), 2 * MIB).await.expect("a reset");
        b.disks.set_role(d, None, None).await.expect("it ends");
        a.disks.snapshot(d, b"u").await.expect("snapshot");
        assert!(bytes(b, d).await == before);
    });
}

#[test]
fn the_array_fills_whole_extents_and_nothing_else() {
    on_a_disk(async |a, b, d| {
        let source = disk(a, "source", MIB).await;
        put(a, source, 0, &pattern(EXTENT as usize, 2)).await;
        let mapped = a.data.map_direct_read(source, 0, EXTENT).await.expect("a map").expect("one");
        let copy = Offload::Copy { lun: String::new(), from: mapped.segments[0].at.expect("data") };
        drop(mapped);
        a.disks.snapshot(d, b"s").await.expect("snapshot");
        let mut expected = bytes(a, d).await;
        for (at, len) in [(512, EXTENT), (0, 512), (0, 0), (2 * MIB, EXTENT)] {
            let refused = a.data.offload(d, at, len, &Offload::Zeroes).await.expect_err("unfit");
            assert_eq!(refused.kind, Kind::Unsupported);
        }
        a.data.offload(d, EXTENT, 2 * EXTENT, &Offload::Zeroes).await.expect("zeroes");
        a.data.offload(d, MIB, EXTENT, &copy).await.expect("a copy");
        expected[EXTENT as usize..][..2 * EXTENT as usize].fill(0);
        expected[MIB as usize..][..EXTENT as usize].copy_from_slice(&pattern(EXTENT as usize, 2));
        assert!(bytes(b, d).await == expected);
    });
}

#[test]
fn a_disk_that_the_array_may_copy_into_is_not_deleted() {
    on_a_disk(async |a, b, d| {
        let root = b.root();
        a.files.set_flag(d, OFFLOAD_XATTR, true).await.expect("a mark");
        assert_eq!(b.dirs.unlink(root, b"d").await.map_err(|e| e.kind), Err(Kind::Busy));
        assert_eq!(
            b.dirs.delete_disk(root, b"d", false).await.map_err(|e| e.kind),
            Err(Kind::Busy)
        );
        a.files.set_flag(d, OFFLOAD_XATTR, false).await.expect("no mark");
        b.dirs.unlink(root, b"d").await.expect("it is deleted");
    });
}

#[test]
fn a_move_renames_a_plain_file_under_its_exports_but_no_disk() {
    on_a_disk(async |a, b, disk| {
        let plain = a.dirs.create(a.root(), b"f", file()).await.expect("create").id;
        let part = ImagePart::FILE_EXPORT;
        let export = ImageUse { export: 1, pid: 7, writes: false, shared: false, part };
        for file in [plain, disk] {
            b.file_locks.lock_image(file, &export).await.expect("export");
        }
        assert!(a.dirs.rename_uncached(a.root(), b"f", b"new").await.is_err());
        assert!(
            a.dirs
                .rename_original(a.root(), b"d", b"new")
                .await
                .is_err_and(|e| e.refusal.is_some())
        );
        assert!(a.dirs.rename_original(a.root(), b"f", b"d").await.is_err(), "that is taken");
        a.dirs.rename_original(a.root(), b"f", b"new").await.expect("rename");
        assert_eq!(b.dirs.lookup(b.root(), b"new").await.expect("lookup").id, plain);
    });
}

/// A stalled open of a plain file completed between the last check of a drain and its unlink.
#[test]
fn the_original_of_a_moved_file_is_deleted_with_no_write_before_or_after() {
    on_a_disk(async |a, b, _| {
        let f = a.dirs.create(a.root(), b"f", file()).await.expect("create").id;
        let modified = async || a.files.getattr(f).await.expect("stat").mtime;
        let delete =
            async |time| a.dirs.delete_original(a.root(), b"f", time).await.map_err(|e| e.kind);
        for host in [a, b] {
            let before = modified().await;
            host.files.open(f, Access::Write).await.expect("open");
            assert!(delete(before).await.is_err(), "it has a writer");
            put(host, f, 0, b"late").await;
            host.files.close(f, Access::Write);
            assert_eq!(delete(before).await, Err(Kind::Busy));
        }
        b.files.open(f, Access::Read).await.expect("open");
        assert_eq!(delete(modified().await).await, Ok(()));
        assert_eq!(b.files.open(f, Access::Write).await.err().map(|e| e.kind), Some(Kind::Stale));
        b.files.close(f, Access::Read);
    });
}

/// After a drain, the log warned for each disk that it "was deleted, and its snapshots with it",
/// although all were safe on the other volume.
#[test]
fn the_removal_of_a_moved_disk_or_an_unfinished_copy_is_not_logged_as_a_deletion() {
    const DELETED: &str = "was deleted, and its snapshots with it";
    for (kind, expected) in [
        (None, DELETED),
        (Some("replica"), DELETED),
        (Some("moved"), "has moved"),
        (Some("incoming"), "unfinished copy"),
        (Some("copying"), "unfinished copy"),
    ] {
        let _log = log::capture();
        on_mounted_volume(DEFAULT_SIZE, async |_, _, a| {
            let role = kind.map(|kind| format!(r#"{{"kind":"{kind}"}}"#));
            for name in ["deleted", "replaced"] {
                let id = disk(a, name, MIB).await;
                a.disks.snapshot(id, b"monday").await.expect("snapshot");
                a.disks.set_role(id, role.as_deref().map(str::as_bytes), None).await.expect("role");
            }
            let root = a.root();
            a.dirs.delete_disk(root, b"deleted", false).await.expect("delete_disk");
            a.dirs.create(root, b"new", file()).await.expect("create");
            let rename = a.dirs.rename(root, b"new", root, b"replaced", RenameMode::Replace);
            rename.await.expect("rename");
        });
        let mut lines = log::values("message");
        lines.retain(|line| line.contains("monday"));
        assert_eq!(lines.len(), 2, "{kind:?}: {lines:?}");
        for line in lines {
            assert!(line.contains(expected), "{kind:?}: {line}");
            assert_eq!(line.contains(DELETED), expected == DELETED, "{kind:?}: {line}");
        }
    }
}
