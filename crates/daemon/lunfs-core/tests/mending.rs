//! Replacing an extent of a snapshot.

use std::cell::Cell;
use std::rc::Rc;

use futures_util::future::{Either, select};
use lunfs_core::{Change, DiskVersion, FileId, Kind, Patch, Volume};

use crate::support::disks::*;
use crate::support::*;

const LEN: usize = EXTENT as usize;

async fn mend(v: &Volume, disk: FileId, name: &str, at: u64, data: &[u8]) -> Result<usize, Kind> {
    let (all, snapshot) = (v.disks.snapshots(disk).await.expect("a list"), name.as_bytes());
    let origin = all.iter().find(|it| it.name == snapshot).expect("the snapshot").origin;
    let changed = v.disks.mend(Patch { disk, snapshot, origin, at, data }).await;
    changed.map(|all| all.len()).map_err(|e| e.kind)
}

async fn first_extent(v: &Volume, disk: FileId, name: &str) -> Vec<u8> {
    v.disks.read_snapshot(disk, name.as_bytes(), 0, LEN).await.expect("read")
}

async fn changes(v: &Volume, disk: FileId, since: &str) -> Vec<Change> {
    let page = v.disks.changes((disk, since.as_bytes()), DiskVersion::current(disk), 0);
    page.await.expect("changes").runs
}

#[test]
fn a_mend_reaches_the_heirs_of_a_snapshot_on_all_hosts_and_no_older_one() {
    on_lun(512 * MIB, async |env, _| {
        mkfs(env).await;
        on_two_hosts(env, async |a, b| {
            let d = disk(a, "d", EXTENT + 1000).await;
            put(a, d, 0, &pattern(LEN, 1)).await;
            for name in ["older", "s", "later"] {
                a.disks.snapshot(d, name.as_bytes()).await.expect("snapshot");
            }
            let c = clone(a, d, Some("s"), "c").await;
            b.files.open(c, Access::Write).await.expect("open");
            put(b, c, 0, &[7; 4096]).await;
            assert_eq!(mend(a, d, "s", 4096, &[1; LEN]).await, Err(Kind::Invalid));
            assert_eq!(mend(a, d, "s", EXTENT, &[9; 1000]).await, Ok(2));
            for data in [pattern(LEN, 2), vec![0; LEN], pattern(LEN, 3)] {
                assert_eq!(mend(a, d, "s", 0, &data).await, Ok(2));
                assert!(bytes(a, d).await == [&data[..], &[9; 1000]].concat());
                assert!(bytes(b, c).await == [&[7; 4096], &data[4096..], &[9; 1000]].concat());
                assert!(first_extent(a, d, "later").await == data);
                assert!(first_extent(a, d, "older").await == pattern(LEN, 1));
            }
        })
        .await;
        check_clean(env).await;
    });
}

#[test]
fn a_mended_range_counts_as_changed_since_the_snapshots_of_that_time() {
    on_shared_volume(512 * MIB, async |_, _, a, b| {
        let d = disk(a, "d", 1 << 40).await;
        let at = 1 << 39;
        a.disks.snapshot(d, b"s").await.expect("snapshot");
        mend(a, d, "s", at, &pattern(LEN, 1)).await.expect("mend");
        assert_eq!(changes(b, d, "s").await, [Change { at, len: EXTENT, has_data: true }]);
        b.disks.snapshot(d, b"new").await.expect("snapshot");
        assert_eq!(changes(b, d, "new").await, []);
    });
}

#[test]
fn after_a_crash_at_any_write_the_extent_is_old_or_mended_and_marked() {
    for crash_at in 0.. {
        let has_crashed = on_volume(256 * MIB, async |env, lun| {
            let a = mount(env, "a").await;
            let writes = Rc::new(Cell::new(0));
            let work = async {
                let d = disk(&a, "d", MIB).await;
                put(&a, d, 0, &pattern(LEN, 1)).await;
                a.disks.snapshot(d, b"s").await.expect("snapshot");
                let count = Rc::clone(&writes);
                lun.set_rule(move |request| {
                    count.update(|count| count + u32::from(request.op == Op::Write));
                    (count.get() > crash_at).then_some(Fault::Hang)
                });
                mend(&a, d, "s", 0, &pattern(LEN, 2)).await.expect("mend");
            };
            let crash = async {
                while writes.get() <= crash_at {
                    sleep(env, 1).await;
                }
            };
            let (mut work, mut serve) = (Box::pin(work), Box::pin(a.serve()));
            let ended = while_serving(&mut serve, select(&mut work, Box::pin(crash)));
            let has_crashed = matches!(ended.await, Either::Right(_));
            lun.set_rule(|_| None);
            recover_and_check(env, &[&a], async |v| {
                let d = v.dirs.lookup(v.root(), b"d").await.expect("the disk").id;
                let found = first_extent(v, d, "s").await;
                let is_mended = found == pattern(LEN, 2) && changes(v, d, "s").await.len() == 1;
                assert!(is_mended || (has_crashed && found == pattern(LEN, 1)), "{crash_at}");
            })
            .await;
            has_crashed
        });
        if !has_crashed {
            return assert!(crash_at >= 2);
        }
    }
}
