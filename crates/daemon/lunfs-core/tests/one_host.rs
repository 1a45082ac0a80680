//! File operations on one host, without faults.

use std::rc::Rc;

use crate::support::disks::disk;
use crate::support::*;
use lunfs_core::{
    DiskVersion, Error, Fallocate, FileId, Identity, Kind, MountOptions, RenameMode, Seek, SetAttr,
    Volume, XattrMode,
};
use lunfs_format::Sizes;

/// Formats, mounts, runs `scenario`, unmounts and checks the volume.
fn with_volume(scenario: impl AsyncFnOnce(&Rc<Volume>)) {
    on_lun(256 << 20, async |env, _| {
        mkfs_with(env, Sizes::default()).await;
        let volume = mount(env, "a").await;
        then_unmount(&volume, scenario(&volume)).await;
        check_clean(env).await;
    });
}

async fn make(v: &Volume, dir: FileId, name: &str) -> FileId {
    v.dirs.create(dir, name.as_bytes(), file()).await.expect("create").id
}

#[test]
fn writes_of_every_size_read_back() {
    with_volume(async |v| {
        for (i, size) in [0, 1, 2048, 2049, 4095, 4096, 70_000, 262_144, 262_145, 1_500_000]
            .into_iter()
            .enumerate()
        {
            let id = make(v, v.root(), &format!("f{i}")).await;
            let data = pattern(size, i as u8);
            v.data.write(id, 0, data.clone()).await.expect("write");
            assert_eq!(v.data.read(id, 0, size + 100).await.expect("read"), data, "size {size}");
            v.data.fsync(id).await.expect("fsync");
            assert_eq!(v.data.read(id, 0, size + 100).await.expect("read"), data, "size {size}");
        }
    });
}

#[test]
fn small_appends_add_up() {
    with_volume(async |v| {
        let id = make(v, v.root(), "log").await;
        let mut all = Vec::new();
        for i in 0..900 {
            let line = pattern(777, i as u8);
            v.data.write(id, all.len() as u64, line.clone()).await.expect("write");
            all.extend(line);
            if i % 100 == 7 {
                v.data.fsync(id).await.expect("fsync");
            }
        }
        assert_eq!(v.data.read(id, 0, all.len()).await.expect("read"), all);
    });
}

#[test]
fn holes_and_truncated_tails_read_zero() {
    with_volume(async |v| {
        let id = make(v, v.root(), "sparse").await;
        v.data.write(id, 1_000_000, b"end".to_vec()).await.expect("write");
        assert_eq!(v.data.read(id, 0, 100).await.expect("read"), vec![0; 100]);
        assert_eq!(v.data.seek(id, 0, Seek::Data).await.expect("seek"), 999_424);
        assert_eq!(v.data.seek(id, 0, Seek::Hole).await.expect("seek"), 0);
        let full = make(v, v.root(), "full").await;
        v.data.write(full, 0, pattern(30 << 20, 1)).await.expect("write");
        assert_eq!(v.data.seek(full, 0, Seek::Hole).await.expect("seek"), 30 << 20);
        let near = v.data.seek_before(full, 0..1 << 20, Seek::Hole).await.expect("seek_before");
        assert!((1 << 20..30 << 20).contains(&near), "{near}: it looked through all of it");
        v.data.write(id, 0, pattern(9000, 1)).await.expect("write");
        let size = |size| SetAttr { size: Some(size), ..SetAttr::default() };
        v.files.setattr(id, size(5000)).await.expect("setattr");
        v.files.setattr(id, size(9000)).await.expect("setattr");
        let mut expect = pattern(9000, 1);
        expect[5000..].fill(0);
        assert_eq!(v.data.read(id, 0, 10_000).await.expect("read"), expect);
        v.data.fallocate(id, 100, 5000, Fallocate::PunchHole).await.expect("fallocate");
        expect[100..5100].fill(0);
        assert_eq!(v.data.read(id, 0, 10_000).await.expect("read"), expect);
        v.files.setattr(id, size(0)).await.expect("empties");
        assert_eq!(v.files.getattr(id).await.expect("getattr").blocks, 0);
        v.data.write(id, 3, b"x".to_vec()).await.expect("write");
        assert_eq!(v.data.read(id, 0, 10).await.expect("read"), b"\0\0\0x");
    });
}

#[test]
fn thousands_of_names_are_created_listed_and_removed() {
    with_volume(async |v| {
        let dir = v.dirs.create(v.root(), b"many", directory()).await.expect("create").id;
        for i in 0..3000 {
            make(v, dir, &format!("a rather ordinary file name {i}")).await;
        }
        let mut seen = std::collections::BTreeSet::new();
        let mut after = 0;
        loop {
            let some = v.dirs.readdir(dir, after, 100).await.expect("readdir");
            let Some(last) = some.last() else { break };
            after = last.cookie;
            seen.extend(some.iter().map(|e| e.name.clone()));
        }
        assert_eq!(seen.len(), 3000);
        for i in (0..3000).rev() {
            let name = format!("a rather ordinary file name {i}");
            v.dirs.unlink(dir, name.as_bytes()).await.expect("unlink");
        }
        v.dirs.rmdir(v.root(), b"many").await.expect("rmdir");
    });
}

#[test]
fn renames_and_links_update_names_and_counts() {
    with_volume(async |v| {
        let a = v.dirs.create(v.root(), b"a", directory()).await.expect("create").id;
        let b = v.dirs.create(v.root(), b"b", directory()).await.expect("create").id;
        let f = make(v, a, "f").await;
        v.data.write(f, 0, b"hello".to_vec()).await.expect("write");
        assert_eq!(v.dirs.link(f, b, b"g").await.expect("link").nlink, 2);
        v.dirs.rename(a, b"f", b, b"h", RenameMode::Replace).await.expect("rename");
        assert_eq!(v.dirs.lookup(a, b"f").await.unwrap_err().kind, Kind::NotFound);
        assert_eq!(v.dirs.lookup(b, b"h").await.expect("lookup").id, f);
        let g = make(v, b, "other").await;
        v.dirs.rename(b, b"other", b, b"g", RenameMode::Replace).await.expect("replaces");
        assert_eq!(v.dirs.lookup(b, b"g").await.expect("lookup").id, g);
        assert_eq!(v.files.getattr(f).await.expect("getattr").nlink, 1);
        v.dirs.rename(b, b"g", b, b"h", RenameMode::Exchange).await.expect("exchanges");
        assert_eq!(v.dirs.lookup(b, b"g").await.expect("lookup").id, f);
        v.dirs.rename(v.root(), b"b", a, b"inner", RenameMode::Replace).await.expect("moves");
        let cycle = v.dirs.rename(v.root(), b"a", b, b"x", RenameMode::Replace).await;
        assert_eq!(cycle.unwrap_err().kind, Kind::Invalid);
        assert_eq!(v.dirs.rmdir(v.root(), b"a").await.unwrap_err().kind, Kind::NotEmpty);
    });
}

#[test]
fn a_name_has_255_bytes_at_most() {
    with_volume(async |v| {
        let (root, longest, longer) = (v.root(), [b'n'; 255], [b'n'; 256]);
        let f = v.dirs.create(root, &longest, file()).await.expect("create").id;
        assert_eq!(v.dirs.lookup(root, &longest).await.expect("lookup").id, f);
        let replace = RenameMode::Replace;
        for kind in [
            v.dirs.lookup(root, &longer).await.unwrap_err().kind,
            v.dirs.create(root, &longer, file()).await.unwrap_err().kind,
            v.dirs.create(root, &longer, directory()).await.unwrap_err().kind,
            v.dirs.link(f, root, &longer).await.unwrap_err().kind,
            v.dirs.unlink(root, &longer).await.unwrap_err().kind,
            v.dirs.rmdir(root, &longer).await.unwrap_err().kind,
            v.dirs.rename(root, &longer, root, b"short", replace).await.unwrap_err().kind,
            v.dirs.rename(root, &longest, root, &longer, replace).await.unwrap_err().kind,
        ] {
            assert_eq!(kind, Kind::TooLong);
        }
        assert_eq!(v.dirs.readdir(root, 0, 10).await.expect("readdir").len(), 1);
        v.dirs.unlink(root, &longest).await.expect("unlink");
    });
}

#[test]
fn attributes_of_any_length_are_kept() {
    with_volume(async |v| {
        let id = make(v, v.root(), "f").await;
        for (i, len) in [0, 1, 900, 1024, 1025, 65_536].into_iter().enumerate() {
            let name = format!("user.n{i}");
            let value = pattern(len, 3);
            v.files
                .set_xattr(id, name.as_bytes(), &value, XattrMode::Create)
                .await
                .expect("set_xattr");
            assert_eq!(v.files.get_xattr(id, name.as_bytes()).await.expect("get_xattr"), value);
        }
        v.files.set_xattr(id, b"user.n5", b"short", XattrMode::Any).await.expect("set_xattr");
        assert_eq!(v.files.get_xattr(id, b"user.n5").await.expect("get_xattr"), b"short");
        assert_eq!(v.files.list_xattrs(id).await.expect("list_xattrs").len(), 6);
        v.files.remove_xattr(id, b"user.n4").await.expect("remove_xattr");
        assert_eq!(v.files.get_xattr(id, b"user.n4").await.unwrap_err().kind, Kind::NoAttribute);
    });
}

#[test]
fn a_deleted_file_lives_while_it_is_open() {
    with_volume(async |v| {
        let id = make(v, v.root(), "f").await;
        v.data.write(id, 0, pattern(100_000, 5)).await.expect("write");
        v.files.open(id, Access::Write).await.expect("open");
        v.dirs.unlink(v.root(), b"f").await.expect("unlink");
        assert_eq!(v.data.read(id, 0, 100_000).await.expect("read"), pattern(100_000, 5));
        v.files.close(id, Access::Write);
    });
}

#[test]
fn a_full_volume_reports_no_space_and_stays_consistent() {
    with_volume(async |v| {
        let mut written = 0;
        let error = loop {
            let id = make(v, v.root(), &format!("big{written}")).await;
            match v.data.write(id, 0, pattern(8 << 20, written as u8)).await {
                Ok(()) => written += 1,
                Err(e) => break e,
            }
        };
        assert_eq!(error.kind, Kind::NoSpace);
        assert!(written > 20, "only {written} files of 8 MiB fit into 256 MiB");
        for i in 0..written {
            v.dirs.unlink(v.root(), format!("big{i}").as_bytes()).await.expect("unlink");
        }
    });
}

/// Includes a short run that has to grow.
#[test]
fn preallocation_allocates_blocks() {
    with_volume(async |v| {
        let id = make(v, v.root(), "ahead").await;
        let data = pattern(16 * 1024, 1);
        v.data.write(id, 0, data.clone()).await.expect("write");
        let allocate = Fallocate::Allocate { keep_size: false };
        v.data.fallocate(id, 0, 300 * 1024, allocate).await.expect("fallocate");
        v.data.fsync(id).await.expect("fsync");
        let attr = v.files.getattr(id).await.expect("getattr");
        assert_eq!((attr.size, attr.blocks), (300 * 1024, 128));
        let mut expect = data;
        expect.resize(300 * 1024, 0);
        assert_eq!(v.data.read(id, 0, 1 << 20).await.expect("read"), expect);
    });
}

/// Archivers treat a file without blocks as a hole: `tar -S` stored zeroes for inline or recently
/// written data.
#[test]
fn a_file_with_contents_has_blocks() {
    with_volume(async |v| {
        for len in [1, 2000, 40_000, 1_000_000] {
            let id = make(v, v.root(), &format!("f{len}")).await;
            v.data.write(id, 0, pattern(len, 1)).await.expect("write");
            let at_once = v.files.getattr(id).await.expect("getattr").blocks;
            assert!(at_once * 4096 >= len as u64, "{at_once} blocks for {len} bytes");
            v.data.fsync(id).await.expect("fsync");
            assert_eq!(v.files.getattr(id).await.expect("getattr").blocks, at_once);
        }
    });
}

/// A failed oversized `fallocate` left the volume full.
#[test]
fn a_failed_preallocation_is_undone() {
    with_volume(async |v| {
        let id = make(v, v.root(), "vain").await;
        v.data.write(id, 0, pattern(5000, 1)).await.expect("write");
        v.data.fsync(id).await.expect("fsync");
        let before = v.files.getattr(id).await.expect("getattr").blocks;
        let all = Fallocate::Allocate { keep_size: false };
        let error =
            v.data.fallocate(id, 1 << 20, 1 << 40, all).await.expect_err("exceeds the volume");
        assert_eq!(error.kind, Kind::NoSpace);
        let after = v.files.getattr(id).await.expect("getattr");
        assert_eq!((after.size, after.blocks), (5000, before));
        let other = make(v, v.root(), "other").await;
        v.data.write(other, 0, pattern(64 << 20, 2)).await.expect("there is room");
    });
}

/// The cost must follow the allocated extents, not the 2^38 extents of the range.
#[test]
fn a_huge_sparse_file_is_punched_at_once() {
    with_volume(async |v| {
        let id = make(v, v.root(), "huge").await;
        v.data.write(id, 1 << 40, pattern(600_000, 1)).await.expect("write");
        let size = SetAttr { size: Some(1 << 56), ..SetAttr::default() };
        v.files.setattr(id, size).await.expect("setattr");
        v.data.fallocate(id, 5, (1 << 56) - 5, Fallocate::PunchHole).await.expect("fallocate");
        assert_eq!(v.files.getattr(id).await.expect("getattr").blocks, 0);
        assert_eq!(v.data.read(id, 1 << 40, 700_000).await.expect("read"), vec![0; 700_000]);
    });
}

#[test]
fn a_read_only_mount_refuses_every_change() {
    on_lun(256 << 20, async |env, _| {
        mkfs_with(env, Sizes::default()).await;
        let a = mount(env, "a").await;
        let (f, d) = then_unmount(&a, async {
            let d = disk(&a, "d", 1 << 20).await;
            a.disks.snapshot(d, b"s").await.expect("snapshot");
            (a.dirs.create(a.root(), b"f", file()).await.expect("create").id, d)
        })
        .await;
        env.fence.release_liveness_lock(a.slot());
        let identity = Identity { run: [5; 16], ..Identity::default() };
        let options = MountOptions {
            name: "b".into(),
            read_only: true,
            machines: lunfs_core::Machines::Several,
            identity,
        };
        let b = Volume::mount(env.clone(), options).await.expect("mount");
        then_unmount(&b, async {
            let (root, set) = (b.root(), SetAttr { mode: Some(0o600), ..SetAttr::default() });
            let refused: [Option<Error>; 17] = [
                b.data.write(f, 0, vec![1]).await.err(),
                b.data.append(f, vec![1]).await.err(),
                b.data.fallocate(f, 0, 4096, Fallocate::PunchHole).await.err(),
                b.data.map_direct_write(d, 0, 4096).await.err(),
                b.files.setattr(f, set).await.err(),
                b.files.set_xattr(f, b"user.x", b"1", XattrMode::Any).await.err(),
                b.files.remove_xattr(f, b"user.x").await.err(),
                b.dirs.create(root, b"x", file()).await.err(),
                b.dirs.link(f, root, b"x").await.err(),
                b.dirs.rename(root, b"f", root, b"x", RenameMode::Replace).await.err(),
                b.dirs.unlink(root, b"f").await.err(),
                b.disks.create_disk(root, b"x", file(), 4096).await.err(),
                b.disks.clone_disk(DiskVersion::current(d), root, b"x", file()).await.err(),
                b.disks.snapshot(d, b"x").await.err(),
                b.disks.delete_snapshot(d, b"s").await.err(),
                b.disks.rollback(d, b"s").await.err(),
                b.dirs.unlink(root, b"d").await.err(),
            ];
            for (n, refused) in refused.into_iter().enumerate() {
                let kind = refused.map(|e| e.kind);
                assert_eq!(kind, Some(Kind::ReadOnly), "operation {n}");
            }
        })
        .await;
        check_clean(env).await;
    });
}
