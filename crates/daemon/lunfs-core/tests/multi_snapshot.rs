//! Snapshots of several disks at once, and of disks in use on another host.

use std::cell::Cell;
use std::time::Duration;

use futures_util::future::join;
use lunfs_core::env::Env;
use lunfs_core::{DiskVersion, FileId, Kind, Volume};
use lunfs_rules::limits::DISKS_AT_ONCE_MAX;

use crate::support::disks::*;
use crate::support::*;

/// One for each snapshot.
const NAMES: &[u8; 20] = b"abcdefghijklmnopqrst";

/// The guest's counter, as stored in a snapshot.
async fn number(v: &Volume, id: FileId, snapshot: &[u8]) -> u64 {
    let bytes = v.disks.read_snapshot(id, snapshot, 0, 8).await.expect("read_snapshot");
    u64::from_le_bytes(bytes.try_into().expect("8 bytes"))
}

/// Writes a rising counter to each disk in turn, one write at a time. Returns the highest latency.
async fn count(env: &Env, guests: &[(&Volume, FileId)], is_over: &Cell<bool>) -> Duration {
    let mut longest = Duration::ZERO;
    for number in 1u64.. {
        for (host, disk) in guests {
            let began = env.clock.now();
            put(host, *disk, 0, &number.to_le_bytes()).await;
            longest = longest.max(env.clock.now().since(began));
        }
        if is_over.get() {
            break;
        }
    }
    longest
}

#[test]
fn snapshots_of_several_disks_are_crash_consistent() {
    on_shared_volume(512 * MIB, async |env, _, a, b| {
        let disks = [disk(a, "x", MIB).await, disk(a, "y", MIB).await, disk(b, "z", MIB).await];
        // Write in the reverse of address order.
        let guests = [(&**a, disks[2]), (&**b, disks[1]), (&**a, disks[0])];
        for (host, disk) in &guests {
            host.files.open(*disk, Access::Write).await.expect("open");
        }
        let is_over = Cell::new(false);
        let snapshots = async {
            for round in 0..20u8 {
                let host = if round % 2 == 0 { a } else { b };
                let all = disks.map(|disk| (disk, &NAMES[usize::from(round)..][..1]));
                host.disks.snapshot_all(&all).await.expect("snapshot_all");
                sleep(env, 10 * u64::from(round)).await;
            }
            is_over.set(true);
        };
        let (longest, ()) = join(count(env, &guests, &is_over), snapshots).await;
        assert!(longest < Duration::from_millis(300), "a guest waited for {longest:?}");
        for name in NAMES.chunks(1) {
            let mut found = Vec::new();
            for (_, disk) in &guests {
                found.push(number(a, *disk, name).await);
            }
            assert!(found.is_sorted_by(|a, b| a >= b) && found[0] <= found[2] + 1, "{found:?}");
        }
        guests.iter().for_each(|(host, disk)| host.files.close(*disk, Access::Write));
    });
}

#[test]
fn a_multi_disk_snapshot_is_all_or_nothing() {
    on_shared_volume(512 * MIB, async |_, _, a, b| {
        let d = disk(a, "d", MIB).await;
        let e = disk(b, "e", MIB).await;
        b.disks.snapshot(e, b"s").await.expect("snapshot");
        let refused = a.disks.snapshot_all(&[(d, b"s"), (e, b"s")]).await.expect_err("one exists");
        assert_eq!(refused.kind, Kind::Exists);
        let twice = a.disks.snapshot_all(&[(d, b"s"), (d, b"t")]).await.expect_err("one disk");
        assert_eq!(twice.kind, Kind::Invalid);
        assert_eq!(b.disks.snapshots(d).await.expect("snapshots"), []);
        let mut all = Vec::new();
        for number in 0..=DISKS_AT_ONCE_MAX {
            all.push((disk(a, &format!("of many {number}"), MIB).await, &b"all"[..]));
        }
        let many = a.disks.snapshot_all(&all).await.expect_err("too many");
        assert_eq!(many.kind, Kind::Invalid);
        all.pop();
        b.disks.snapshot_all(&all).await.expect("snapshot_all");
        for (disk, name) in all {
            let found = a.disks.snapshots(disk).await.expect("snapshots");
            assert!(found.len() == 1 && found[0].name == name);
        }
        assert_eq!([a, b].map(|host| host.counters().transactions_too_large), [0, 0]);
    });
}

#[test]
fn a_disk_in_use_elsewhere_can_be_snapshotted_cloned_and_resized() {
    on_shared_volume(512 * MIB, async |_, _, a, b| {
        let d = disk(a, "d", MIB).await;
        a.files.open(d, Access::Write).await.expect("open");
        put(a, d, 0, &pattern(MIB as usize, 1)).await;
        b.disks.snapshot(d, b"s").await.expect("snapshot");
        let busy = b.data.write(d, 0, vec![0]).await.expect_err("it is in use still");
        assert_eq!(busy.kind, Kind::Busy);
        put(a, d, 5000, b"later").await;
        let clone = b
            .disks
            .clone_disk(DiskVersion::current(d), b.root(), b"c", file())
            .await
            .expect("clone_disk")
            .id;
        put(a, d, 5000, b"after").await;
        b.disks.resize_disk(d, 2 * MIB).await.expect("resize_disk");
        put(a, d, 2 * MIB - 4, b"tail").await;
        let mut expected = pattern(MIB as usize, 1);
        let frozen = b.disks.read_snapshot(d, b"s", 0, MIB as usize).await.expect("read_snapshot");
        assert!(frozen == expected);
        expected[5000..5005].copy_from_slice(b"later");
        assert!(b.data.read(clone, 0, MIB as usize).await.expect("read") == expected);
        expected[5000..5005].copy_from_slice(b"after");
        expected.resize(2 * MIB as usize - 4, 0);
        expected.extend(b"tail");
        assert!(a.data.read(d, 0, 2 * MIB as usize).await.expect("read") == expected);
        a.files.close(d, Access::Write);
    });
}
