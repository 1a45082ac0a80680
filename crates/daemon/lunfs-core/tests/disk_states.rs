//! Every state of a disk against every operation, and both against docs/reference/states.md (R36).

use futures_util::future::join;
use lunfs_core::range_lock::{ImagePart, ImageUse};
use lunfs_core::token::Occasion;
use lunfs_core::{
    DiskVersion, FileId, LockWaiter, RenameMode, Result, SetAttr, SourceMode, Volume,
};
use lunfs_format::xattr::{
    NEEDED_BY_XATTR, OFFLOAD_XATTR, ROLLBACK_XATTR, SHARED_XATTR, THICK_XATTR,
};
use lunfs_rules::disk_state::Condition;
use lunfs_rules::disk_state::Condition::*;
use lunfs_rules::disk_state::{DiskState, Fact, Operation};

use crate::migration::byte;
use crate::support::disks::*;
use crate::support::sources::Remote;
use crate::support::*;

const MANUAL: &str = include_str!("../../../../docs/reference/states.md");
const SIZE: u64 = 512 << 10;

/// The operations that a condition refuses, by the manual.
fn refused_by(condition: Condition) -> Vec<&'static str> {
    let row = MANUAL.lines().find(|it| it.starts_with(&format!("| `{}` |", condition.name())));
    row.and_then(|it| it.split('|').nth(3)).expect("a row").trim().split(", ").collect()
}

#[test]
fn the_table_of_the_manual_is_that_of_the_decision() {
    assert_eq!(MANUAL.lines().filter(|it| it.starts_with("| `")).count(), Condition::ALL.len());
    for &condition in Condition::ALL {
        let state = DiskState { facts: vec![Fact { condition, user: None }] };
        let refused = Operation::ALL.iter().filter(|it| state.admit(**it).is_err());
        assert_eq!(
            Vec::from_iter(refused.map(|it| it.name())),
            refused_by(condition),
            "{condition:?}"
        );
    }
}

/// Brings a disk into a condition as host `a` sees it. Returns the others that come with it.
async fn enter(
    condition: Condition,
    [a, b]: [&Volume; 2],
    d: FileId,
) -> Result<&'static [Condition]> {
    let mark = async |v: &Volume, part| {
        let using = ImageUse { export: 1, pid: 7, writes: true, shared: false, part };
        v.file_locks.lock_image(d, &using).await.map(drop)
    };
    let lock = async |at| b.file_locks.lock_range(d, &byte(at), &LockWaiter::new(false)).await;
    let role = async |kind| {
        a.disks.set_role(d, Some(format!(r#"{{"kind":"{kind}"}}"#).as_bytes()), None).await
    };
    match condition {
        Replica | LastSnapshot => {
            return role("replica").await.map(|()| &[Replica, LastSnapshot][..]);
        }
        Unfinished => return role("of a later version").await.map(|()| &[][..]),
        Moved => return role("moved").await.map(|()| &[][..]),
        Receiving => {
            role("replica").await.and(mark(b, ImagePart::Writer).await)?;
            return Ok(&[Replica, LastSnapshot]);
        }
        ReadOnlyBackup => return Ok(&[Ordinary, Incomplete]),
        Deleted => {
            a.files.open(d, Access::Read).await.and(a.dirs.unlink(a.root(), b"d").await)?;
            return Ok(&[Ordinary, OpenHere]);
        }
        WrittenHere => {
            a.files.open(d, Access::Write).await?;
            return Ok(&[Ordinary, OpenForWriting, OpenHere]);
        }
        WrittenElsewhere | SharedElsewhere | OpenElsewhere | OpenForWriting => {
            a.disks.set_shared(d, condition == SharedElsewhere).await?;
            b.files.open(d, Access::Write).await?;
            if condition == WrittenElsewhere {
                b.disks.acquire_disk(d, None).await?;
            }
            return Ok(&[Ordinary, OpenElsewhere, OpenForWriting]);
        }
        Anchored => {
            return a.disks.anchor(d, &Default::default()).await.map(|()| &[Ordinary, Thick][..]);
        }
        Ordinary | Incomplete => {}
        Creating => mark(b, ImagePart::CREATING).await?,
        GuestWaits => mark(b, ImagePart::AWAITED).await?,
        Exported => mark(a, ImagePart::Permissions).await?,
        ExportedElsewhere => mark(b, ImagePart::FILE_EXPORT).await?,
        SnapshotRead => mark(b, ImagePart::snapshot(b"s")).await?,
        ArrayCopy => b.files.set_flag(d, OFFLOAD_XATTR, true).await?,
        RollingBack => b.files.set_flag(d, ROLLBACK_XATTR, true).await?,
        Source => b.files.set_flag(d, NEEDED_BY_XATTR, true).await?,
        Thick => b.files.set_flag(d, THICK_XATTR, true).await?,
        HardLinks => b.dirs.link(d, b.root(), b"second").await.map(drop)?,
        VmWrites => lock(100).await.and(lock(101).await)?,
        VmOpen => {
            b.file_locks.announce_vm(d, Occasion::Start, false).await?;
            b.file_locks.open_for_process(d, 1, Access::Write, &|| 7).await?;
        }
        VmReads => lock(100).await.and(lock(201).await)?,
        Locked => lock(5).await?,
        OpenHere => a.files.open(d, Access::Read).await.map(drop)?,
        Repaired | Damaged => unreachable!("the daemon adds these"),
    }
    Ok(&[Ordinary])
}

/// Runs an operation, or asks for those that the core does not run itself.
async fn attempt(operation: Operation, v: &Volume, d: FileId, remote: &Remote) -> Result<()> {
    use Operation::*;
    let (root, disks) = (v.root(), &v.disks);
    match operation {
        Read => v.files.admit_reader(d).await,
        Write => v.files.open(d, Access::Write).await.map(drop),
        Join => v.file_locks.open_for_process(d, 2, Access::Write, &|| 8).await,
        Truncate => {
            v.files.setattr(d, SetAttr { size: Some(0), ..SetAttr::default() }).await.map(drop)
        }
        Link => v.dirs.link(d, root, b"new").await.map(drop),
        Rename => v.dirs.rename(root, b"d", root, b"new", RenameMode::NoReplace).await,
        Unlink => v.dirs.unlink(root, b"d").await,
        Delete => v.dirs.delete_disk(root, b"d", false).await.map(drop),
        Snapshot => disks.snapshot(d, b"new").await,
        DeleteSnapshot | DiscardSnapshot => {
            disks.delete_snapshot_from(d, b"s", None, operation).await
        }
        Rollback => disks.rollback(d, b"s").await,
        Clone => disks.clone_disk(DiskVersion::current(d), root, b"new", file()).await.map(drop),
        CloneSnapshot => {
            disks.clone_disk(DiskVersion::snapshot(d, b"s"), root, b"new", file()).await.map(drop)
        }
        Grow => disks.resize_disk(d, 2 * SIZE).await,
        Shrink => disks.resize_disk(d, SIZE / 2).await,
        Share => disks.set_shared(d, !v.files.has_flag(d, SHARED_XATTR).await?).await,
        Archive => disks.archive(d, b"s", b"one", remote).await,
        Demote => disks.set_role(d, Some(b"role"), Some(b"s")).await,
        Extend => disks.snapshot_target(d, b"new", Default::default()).await,
        Reset => disks.reset_target(d, Some(b"s"), SIZE).await,
        Anchor | Start | UnlinkOne | Convert | Export | Provision | Use | BackUp | Move
        | Receive | ReadSnapshot | Promote => disks.check(d, operation).await,
    }
}

fn try_pair(condition: Condition, operation: Operation) {
    on_volume(64 * MIB, async |env, _| {
        let a = &mount(env, "a").await;
        let b = &mount(env, "b").await;
        let remote = &Remote::new(env, vec![0; SIZE as usize]);
        let pair = async {
            let d = match condition {
                ReadOnlyBackup => remote.create(a, SourceMode::ReadOnlyView, vec![]).await?,
                Incomplete => remote.create(a, SourceMode::View, vec![]).await?,
                _ => disk(a, "d", SIZE).await,
            };
            if condition != Anchored {
                a.disks.snapshot(d, b"s").await?;
            }
            let all = enter(condition, [a, b], d).await?.iter().copied().chain([condition]);
            // A truncation is a write too.
            let is_it = |name: &&str| {
                *name == operation.name() || (operation == Operation::Truncate && *name == "use")
            };
            let expected = all.filter(|it| refused_by(*it).iter().any(is_it)).min();
            let found = match attempt(operation, a, d, remote).await {
                // It has no name to change.
                Err(e)
                    if e.refusal.is_none() && condition == Deleted && e.kind == Deleted.kind() =>
                {
                    return Ok(());
                }
                // It has no snapshot.
                Err(e) if condition == Anchored && e.kind == Deleted.kind() => return Ok(()),
                Err(e) => Some(e.refusal.clone().ok_or(e)?.condition),
                Ok(()) => None,
            };
            assert_eq!(found, expected, "{condition:?}, {operation:?}");
            Result::Ok(())
        };
        let fillers =
            join(a.disks.serve_sources(remote.clone()), b.disks.serve_sources(remote.clone()));
        let result = served(&[a, b], while_serving(fillers, pair)).await;
        assert_eq!(result, Ok(()), "{condition:?}, {operation:?}");
    });
}

/// Each command once picked its own checks: `truncate` cut a read-only backup, and `rm` deleted the
/// disk of a running VM.
#[test]
fn every_state_admits_the_operations_that_the_manual_says() {
    for condition in Condition::ALL.iter().filter(|it| ![Repaired, Damaged].contains(it)) {
        Operation::ALL.iter().for_each(|operation| try_pair(*condition, *operation));
    }
}
