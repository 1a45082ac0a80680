//! The enumerated operations: at least one per `VolumeOp` and per code path within it.

use lunfs_core::{AclKind, Fallocate, FileKind, RenameMode};

use super::fixture::{BALLAST, BALLAST_END, INLINE_FULL, LEAF_FULL, MERGES, long};
use super::guest;
use super::step::{CAPABILITY, VolumeOp};

/// Milliseconds until a deleted snapshot is merged.
const MERGED: u64 = 7000;

/// An operation with a name.
#[derive(Clone, Debug)]
pub struct Operation {
    /// Its name.
    pub name: &'static str,
    /// Its steps.
    pub steps: Vec<VolumeOp>,
    /// The step that makes it durable.
    pub sync: VolumeOp,
}

fn operation(name: &'static str, sync: &str, steps: impl Into<Vec<VolumeOp>>) -> Operation {
    Operation { name, steps: steps.into(), sync: VolumeOp::Fsync(sync.into()) }
}

fn peer(step: VolumeOp) -> VolumeOp {
    VolumeOp::Peer(Box::new(step))
}

fn direct_write(path: &str, at: u64, salt: u8) -> VolumeOp {
    VolumeOp::DirectWrite { path: path.into(), at, len: 8192, salt }
}

fn create(path: &str, kind: FileKind) -> VolumeOp {
    VolumeOp::Create { path: path.into(), kind }
}

fn rename(from: &str, to: &str, mode: RenameMode) -> VolumeOp {
    VolumeOp::Rename { from: from.into(), to: to.into(), mode }
}

fn write(path: &str, at: u64, len: usize, salt: u8) -> VolumeOp {
    VolumeOp::Write { path: path.into(), at, len, salt }
}

fn fallocate(path: &str, at: u64, len: u64, mode: Fallocate) -> VolumeOp {
    VolumeOp::Fallocate { path: path.into(), at, len, mode }
}

fn set_xattr(path: &str, name: &'static str, len: usize, salt: u8) -> VolumeOp {
    VolumeOp::SetXattr { path: path.into(), name, len, salt }
}

/// A file that has no name, or not yet.
fn unnamed() -> VolumeOp {
    VolumeOp::CreateUnnamed("d/t".into())
}

/// Creating and removing names.
fn naming() -> Vec<Operation> {
    let unlinks: Vec<VolumeOp> =
        (0..MERGES).map(|number| VolumeOp::Unlink(long("n", number))).collect();
    vec![
        operation("create", "d/new", [create("d/new", FileKind::File)]),
        operation("mkdir", "d/dir", [create("d/dir", FileKind::Directory)]),
        operation("symlink", "d", [create("d/sym", FileKind::Symlink)]),
        operation("symlink-far", "d", [create("d/far", FileKind::Symlink)]),
        operation("unlink-far-symlink", "", [VolumeOp::Unlink("far".into())]),
        operation("mknod", "d", [create("d/node", FileKind::CharDevice)]),
        operation("link", "d", [VolumeOp::Link { from: "f".into(), to: "d/lf".into() }]),
        operation("unnamed", "d", [unnamed(), write("d/t", 0, 5000, 27)]),
        operation(
            "unnamed-link",
            "d",
            [
                unnamed(),
                write("d/t", 0, 5000, 28),
                VolumeOp::Fsync("d/t".into()),
                VolumeOp::Link { from: "d/t".into(), to: "d/t".into() },
                VolumeOp::Close("d/t".into()),
            ],
        ),
        operation("unlink-last", "", [VolumeOp::Unlink("f".into())]),
        operation("unlink-one-of-two", "d", [VolumeOp::Unlink("d/l2".into())]),
        operation("unlink-open", "", [VolumeOp::Open("g".into()), VolumeOp::Unlink("g".into())]),
        operation(
            "unlink-open-close",
            "",
            [
                VolumeOp::Open("big".into()),
                VolumeOp::Unlink("big".into()),
                VolumeOp::Close("big".into()),
            ],
        ),
        operation("rmdir", "", [VolumeOp::Rmdir("e".into())]),
        operation("inline-grows", "i", [create(&long("i", INLINE_FULL), FileKind::File)]),
        operation("tree-splits", "m", [create(&long("m", LEAF_FULL), FileKind::File)]),
        operation("trees-merge", "n", unlinks),
    ]
}

fn renaming() -> Vec<Operation> {
    use RenameMode::{Exchange, NoReplace, Replace};
    let whiteout = RenameMode::Whiteout { replaces: true, uid: 1, gid: 2 };
    vec![
        operation("rename", "", [rename("f", "f2", Replace)]),
        operation("rename-onto-file", "", [rename("g", "f", Replace)]),
        operation("rename-onto-directory", "", [rename("d", "e", Replace)]),
        operation("rename-noreplace", "", [rename("small", "small2", NoReplace)]),
        operation("rename-across", "d", [rename("f", "d/f", Replace)]),
        operation("rename-directory-across", "d", [rename("e2", "d/e2", Replace)]),
        operation("rename-whiteout", "", [rename("f", "g", whiteout)]),
        operation("rename-directory-whiteout", "d", [rename("e2", "d/e2", whiteout)]),
        operation("exchange", "", [rename("f", "g", Exchange)]),
        operation("exchange-across", "full", [rename("e", "full/y", Exchange)]),
    ]
}

/// Contents.
fn contents() -> Vec<Operation> {
    let keep_size = true;
    vec![
        operation("write-first", "full/y", [write("full/y", 0, 5000, 20)]),
        operation("write-inline", "small", [write("small", 100, 400, 21)]),
        operation("write-out-of-inline", "small", [write("small", 200, 3000, 22)]),
        operation("append", "f", [VolumeOp::Append { path: "f".into(), len: 3000, salt: 23 }]),
        operation("overwrite", "f", [write("f", 1000, 5000, 24)]),
        operation("write-hole", "big", [write("big", 100_000, 5000, 25)]),
        operation("write-beyond-end", "g", [write("g", 20_000, 3000, 26)]),
        operation(
            "fallocate",
            "f",
            [fallocate("f", 8192, 20_000, Fallocate::Allocate { keep_size: false })],
        ),
        operation(
            "fallocate-keep",
            "g",
            [fallocate("g", 0, 30_000, Fallocate::Allocate { keep_size })],
        ),
        operation("punch", "f", [fallocate("f", 1000, 8000, Fallocate::PunchHole)]),
        operation("punch-extent", "big", [fallocate("big", 0, 256 << 10, Fallocate::PunchHole)]),
        operation(
            "zero-range",
            "f",
            [fallocate("f", 2000, 9000, Fallocate::ZeroRange { keep_size: false })],
        ),
    ]
}

fn snapshot_both() -> VolumeOp {
    VolumeOp::SnapshotAll(vec!["q".into(), "k".into()], "both")
}

/// Disks, snapshots and clones.
fn disks() -> Vec<Operation> {
    let convert = |path: &str| VolumeOp::ConvertToDisk(path.into());
    let delete = |if_no_snapshots| VolumeOp::DeleteDisk { path: "k".into(), if_no_snapshots };
    let clone = |snapshot, to: &str| VolumeOp::Clone { from: "k".into(), snapshot, to: to.into() };
    vec![
        operation("disk-create", "d/disk", [VolumeOp::CreateDisk("d/disk".into(), 1 << 20)]),
        operation("disk-adopt", "big", [write("big", 5000, 9000, 65), convert("big")]),
        operation("disk-adopt-inline", "small", [convert("small")]),
        operation("disk-write-in-block", "k", [write("k", 12_500, 100, 60)]),
        operation("disk-write-new-extent", "kc", [write("kc", 530_000, 9000, 61)]),
        operation(
            "disk-direct-write",
            "k",
            [
                VolumeOp::Open("k".into()),
                write("k", 0, 100, 68),
                direct_write("k", 8192, 69),
                direct_write("k", 4096, 70),
                direct_write("k", 0, 171),
                VolumeOp::Close("k".into()),
            ],
        ),
        operation("disk-flush-log", "q", guest::steps("q")),
        operation("disk-punch", "k", [fallocate("k", 2000, 14_000, Fallocate::PunchHole)]),
        operation(
            "disk-punch-extent",
            "kc",
            [fallocate("kc", 256 << 10, 256 << 10, Fallocate::PunchHole)],
        ),
        operation(
            "disk-truncate-and-grow",
            "k",
            [VolumeOp::SetSize("k".into(), 275_000), VolumeOp::SetSize("k".into(), 600_000)],
        ),
        operation(
            "snapshot",
            "k",
            [write("k", 1000, 3000, 62), VolumeOp::Snapshot("k".into(), "new")],
        ),
        operation(
            "snapshot-all",
            "k",
            [write("k", 1000, 3000, 66), write("q", 1000, 3000, 67), snapshot_both()],
        ),
        operation("snapshot-delete", "k", [VolumeOp::DeleteSnapshot("k".into(), "old")]),
        operation(
            "rollback",
            "k",
            [write("k", 1000, 3000, 64), VolumeOp::Rollback("k".into(), "old")],
        ),
        operation(
            "rollback-and-write",
            "q",
            [VolumeOp::Rollback("q".into(), "first"), write("q", 3000, 3000, 65)],
        ),
        operation(
            "move-commit",
            "k",
            [
                write("k", 1000, 3000, 71),
                VolumeOp::Snapshot("k".into(), "last"),
                VolumeOp::SetRole("k".into(), Some("last")),
            ],
        ),
        operation(
            "replica",
            "d/r",
            [
                VolumeOp::CreateDisk("d/r".into(), 1 << 19),
                VolumeOp::Snapshot("d/r".into(), "base"),
                VolumeOp::SetRole("d/r".into(), Some("base")),
                write("d/r", 0, 3000, 72),
                VolumeOp::SnapshotTarget("d/r".into(), "next"),
                VolumeOp::ResetTarget("d/r".into(), "base", 1 << 19),
                VolumeOp::SetRole("d/r".into(), None),
            ],
        ),
        operation("disk-offload", "kc", [VolumeOp::Offload("kc".into(), 256 << 10)]),
        operation("clone-snapshot", "d/c", [clone(Some("old"), "d/c")]),
        operation("clone", "d/c", [write("k", 1000, 3000, 63), clone(None, "d/c")]),
        operation("disk-delete", "", [delete(true), delete(false)]),
        operation(
            "disk-lock",
            "q",
            [
                VolumeOp::LockImage("q".into()),
                VolumeOp::LockImage("k".into()),
                VolumeOp::UnlockImage("k".into()),
            ],
        ),
        operation("disk-unlink", "", [VolumeOp::Unlink("k".into())]),
        operation("clone-unlink", "", [VolumeOp::Unlink("kc".into())]),
    ]
}

/// Background merges of deleted snapshots.
fn merges() -> Vec<Operation> {
    let merge = |name, steps: Vec<VolumeOp>, snapshots: &[&'static str]| {
        let delete = snapshots.iter().map(|name| VolumeOp::DeleteSnapshot("q".into(), name));
        let steps: Vec<VolumeOp> =
            steps.into_iter().chain(delete).chain([VolumeOp::Idle(MERGED)]).collect();
        operation(name, "q", steps)
    };
    vec![
        merge("merge-below-snapshot", vec![], &["first"]),
        merge("merge-below-top", vec![], &["second"]),
        merge("merge-both", vec![write("q", 3000, 9000, 70)], &["first", "second"]),
        merge(
            "merge-truncated",
            vec![VolumeOp::SetSize("q".into(), 275_000), VolumeOp::SetSize("q".into(), 600_000)],
            &["second"],
        ),
    ]
}

fn set_acl(path: &str, mode: Option<u32>) -> VolumeOp {
    VolumeOp::SetAcl(path.into(), AclKind::Access, mode)
}

/// Attributes.
fn attributes() -> Vec<Operation> {
    vec![
        operation("chmod", "f", [VolumeOp::SetMode("f".into(), 0o600)]),
        operation("grow", "g", [VolumeOp::SetSize("g".into(), 50_000)]),
        operation("truncate-in-block", "f", [VolumeOp::SetSize("f".into(), 9000)]),
        operation("truncate-blocks", "f", [VolumeOp::SetSize("f".into(), 100)]),
        operation("truncate-extents", "big", [VolumeOp::SetSize("big".into(), 5000)]),
        operation("truncate-to-nothing", "l1", [VolumeOp::SetSize("l1".into(), 0)]),
        operation(
            "truncate-and-grow",
            "f",
            [VolumeOp::SetSize("f".into(), 5000), VolumeOp::SetSize("f".into(), 9500)],
        ),
        operation("set-xattr", "f", [set_xattr("f", "user.new", 30, 30)]),
        operation("replace-xattr", "g", [set_xattr("g", "user.small", 40, 31)]),
        operation("remove-xattr", "g", [VolumeOp::RemoveXattr("g".into(), "user.small")]),
        operation("xattr-grows-tree", "f", [set_xattr("f", "user.large", 9000, 32)]),
        operation("xattr-frees-tree", "g", [VolumeOp::RemoveXattr("g".into(), "user.tree")]),
        operation("set-acl", "f", [set_acl("f", Some(0o664))]),
        operation("remove-acl", "d/x", [set_acl("d/x", None)]),
        operation("chmod-with-acl", "d/x", [VolumeOp::SetMode("d/x".into(), 0o604)]),
        operation(
            "default-acl",
            "d",
            [
                VolumeOp::SetAcl("d".into(), AclKind::Default, Some(0o777)),
                create("d/new", FileKind::File),
                create("d/dir", FileKind::Directory),
                VolumeOp::CreateDisk("d/disk".into(), 1 << 20),
            ],
        ),
        operation(
            "clear-privileges",
            "l1",
            [VolumeOp::ClearPrivileges("l1".into()), write("l1", 0, 5000, 33)],
        ),
        operation(
            "clear-changed-privileges",
            "l1",
            [
                VolumeOp::SetMode("l1".into(), 0o755),
                VolumeOp::RemoveXattr("l1".into(), CAPABILITY),
                VolumeOp::ClearPrivileges("l1".into()),
                write("l1", 0, 5000, 34),
            ],
        ),
        operation("lock-ranges", "f", [VolumeOp::LockRanges("f".into(), 3)]),
        operation("locks-grow-tree", "f", [VolumeOp::LockRanges("f".into(), 20)]),
        operation(
            "locks-free-tree",
            "f",
            [VolumeOp::LockRanges("f".into(), 20), VolumeOp::LeaveRanges("f".into())],
        ),
    ]
}

/// Background work of the volume.
fn services() -> Vec<Operation> {
    vec![
        Operation { name: "sync", steps: vec![], sync: VolumeOp::Sync },
        Operation { name: "checkpoint", steps: vec![VolumeOp::Idle(5500)], sync: VolumeOp::Sync },
        Operation { name: "lock-transfer", steps: vec![VolumeOp::PeerScans], sync: VolumeOp::Sync },
    ]
}

/// All operations that can be combined into pairs.
pub fn operations() -> Vec<Operation> {
    [naming(), renaming(), contents(), disks(), merges(), attributes(), services()].concat()
}

/// Two hosts on one object. Not used in pairs: durability is ordered across hosts only for shared
/// objects.
pub fn of_two_hosts() -> Vec<Operation> {
    vec![
        operation(
            "both-create",
            "d",
            [
                create("d/a1", FileKind::File),
                peer(create("d/b1", FileKind::File)),
                create("d/a2", FileKind::File),
            ],
        ),
        operation(
            "both-write",
            "f",
            [write("f", 0, 6000, 40), peer(write("f", 4096, 6000, 41)), write("f", 2000, 3000, 42)],
        ),
        operation(
            "peer-freezes-both",
            "k",
            [
                VolumeOp::Open("k".into()),
                write("k", 1000, 3000, 68),
                peer(snapshot_both()),
                write("k", 2000, 3000, 69),
            ],
        ),
        operation(
            "peer-clones-and-resizes",
            "k",
            [
                VolumeOp::Open("k".into()),
                write("k", 1000, 3000, 71),
                peer(VolumeOp::Clone { from: "k".into(), snapshot: None, to: "d/c".into() }),
                peer(VolumeOp::ResizeDisk("k".into(), 700_000)),
                write("k", 650_000, 3000, 72),
            ],
        ),
        Operation {
            name: "peer-unlinks",
            steps: vec![write("f", 0, 6000, 43), peer(VolumeOp::Unlink("f".into()))],
            sync: peer(VolumeOp::Fsync(String::new())),
        },
        Operation {
            name: "peer-renames",
            steps: vec![
                create("d/new", FileKind::File),
                peer(rename("d/new", "f", RenameMode::Replace)),
            ],
            sync: peer(VolumeOp::Fsync("d".into())),
        },
    ]
}

/// Operations on a never-mounted volume. The mount is recorded too.
pub fn of_the_first_host() -> Vec<Operation> {
    vec![operation("first-mount", "f", [create("f", FileKind::File), write("f", 0, 5000, 50)])]
}

/// Operations that raise the initialised limit.
pub fn of_a_full_volume() -> Vec<Operation> {
    let keep_size = true;
    let more = fallocate(BALLAST, BALLAST_END, 1, Fallocate::Allocate { keep_size });
    vec![
        operation("init-limit-moves", BALLAST, [more.clone()]),
        operation("volume-grows", BALLAST, [VolumeOp::Grow, more.clone()]),
        operation("peer-grows-volume", BALLAST, [peer(VolumeOp::Grow), more]),
    ]
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    /// Operations of `Volume` that change no file, or that every case contains, as a takeover.
    /// Those that need a source are crashed by the simulator, and by the core's `tests/sources.rs`.
    /// `mend` is crashed by the core's `tests/mending.rs`, and the changes of an anchor by its
    /// `tests/anchored.rs`. `change_watchlist` only replaces extended attributes.
    const OTHERS: &[&str] = &[
        "anchor",
        "remove_anchor",
        "is_anchored",
        "release_locks",
        "change_watchlist",
        "survey_chain",
        "survey_watchlist",
        "archive",
        "mend",
        "layers_under",
        "backing_layers",
        "disks_above",
        "create_from_source",
        "announce_vm",
        "open_for_process",
        "close_for_process",
        "redeem_token",
        "give_up_source",
        "redescribe",
        "serve_sources",
        "source_of",
        "start_fill",
        "begin_uncached_writes",
        "blocks_to_free",
        "changes",
        "changes_between",
        "admit_reader",
        "departure_of",
        "disk_status",
        "publish",
        "file_at",
        "find_range_lock",
        "flush_pages",
        "for_user",
        "get_acl",
        "get_xattr",
        "getattr",
        "hosts",
        "interruptible",
        "check",
        "check_patiently",
        "check_snapshot",
        "entry",
        "live_range_locks",
        "has_flag",
        "heartbeat_of",
        "is_raw",
        "writer_of",
        "list_xattrs",
        "lookup",
        "map",
        "mount",
        "prepare_allocation",
        "range_locks",
        "read",
        "read_direct",
        "read_snapshot",
        "read_for_cache",
        "readdir",
        "readlink",
        "ready",
        "resolve",
        "revoke_grants",
        "seek",
        "seek_before",
        "serve",
        "ensure_one_reservation",
        "fence_host",
        "probe_sharing",
        "snapshots",
        "space",
        "space_for",
        "groups_unread",
        "survey",
        "survey_board",
        "survey_hosts",
        "survey_path",
        "map_direct_read",
        "migrate",
        "load_cache",
        "trim",
        "unlock_range",
        "upgrade",
        "write_back_cached",
    ];

    fn sources(dir: &std::path::Path, into: &mut String) {
        for entry in std::fs::read_dir(dir).expect("sources").flatten() {
            let path = entry.path();
            if path.is_dir() {
                if !path.ends_with("check")
                    && !path.ends_with("journal")
                    && !path.ends_with("tests")
                {
                    sources(&path, into);
                }
            } else {
                into.push_str(&std::fs::read_to_string(path).expect("a source"));
            }
        }
    }

    #[test]
    fn every_operation_of_a_volume_is_a_step_or_changes_nothing() {
        let root = std::path::Path::new(env!("CARGO_MANIFEST_DIR"));
        let (mut core, steps) = (String::new(), include_str!("step.rs"));
        sources(&root.join("../../crates/daemon/lunfs-core/src"), &mut core);
        let layers =
            ["Volume", "Store", "Inodes", "DataPath", "Files", "Directories", "FileLocks", "Disks"];
        let is_layer =
            |part: &&str| layers.iter().any(|name| part.starts_with(&format!(" {name} ")));
        let of_a_volume =
            core.split("\nimpl").filter(is_layer).filter_map(|it| it.split("\n}").next());
        let public: BTreeSet<&str> = of_a_volume
            .flat_map(|part| part.split("\n    pub ").skip(1))
            .filter_map(|item| {
                let signature = item.split('{').next()?;
                let is_operation = signature.starts_with("async ") || signature.contains("Boxed<");
                let name = signature.split("fn ").nth(1)?.split(['(', '<']).next();
                name.filter(|_| is_operation)
            })
            .collect();
        let unknown: Vec<&&str> = public
            .iter()
            .filter(|name| !OTHERS.contains(*name))
            .filter(|name| !steps.contains(&format!("::{name}`")))
            .collect();
        assert_eq!(unknown, [&""; 0], "neither a step nor known to change nothing");
        assert!(public.len() > 50, "{public:?}");
    }

    #[test]
    fn every_step_is_tried() {
        let steps = include_str!("step.rs");
        let (_, variants) = steps.split_once("pub enum VolumeOp {").expect("the enum");
        let (variants, _) = variants.split_once("\n}").expect("its end");
        let all: Vec<Operation> = [operations(), of_two_hosts(), of_a_full_volume()].concat();
        let mut tried: String =
            all.iter().map(|o| format!("{:?} {:?} ", o.steps, o.sync)).collect();
        // The driver ends each case with it.
        tried.push_str("Unmount");
        for line in
            variants.lines().filter(|line| line.starts_with("    ") && !line.starts_with("     "))
        {
            let name: String = line.trim().chars().take_while(char::is_ascii_alphabetic).collect();
            assert!(name.is_empty() || tried.contains(&name), "{name} is in no operation");
        }
    }
}
