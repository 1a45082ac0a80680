//! The space of small writes and trims above a snapshot.

use fastrand::Rng;
use lunfs_core::{DiskVersion, Fallocate, FileId, Kind, Volume};

use crate::support::disks::*;
use crate::support::*;

const SIZE: u64 = 16 * MIB;
const BLOCKS: u64 = SIZE / BLOCK_SIZE;

/// Runs `test` with a full disk that has the snapshot `s`, and its contents.
fn above_snapshot(test: impl AsyncFnOnce(&Volume, FileId, &mut Vec<u8>)) {
    on_lun(96 * MIB, async |env, _| {
        mkfs(env).await;
        on_two_hosts(env, async |a, b| {
            let (d, original) = (disk(a, "d", SIZE).await, pattern(SIZE as usize, 1));
            put(a, d, 0, &original).await;
            a.disks.snapshot(d, b"s").await.expect("snapshot");
            let mut expected = original.clone();
            test(a, d, &mut expected).await;
            assert!(bytes(b, d).await == expected);
            assert!(b.disks.read_snapshot(d, b"s", 0, original.len()).await == Ok(original));
        })
        .await;
    });
}

async fn write_block(v: &Volume, d: FileId, expected: &mut [u8], block: u64) {
    let data = pattern(BLOCK_SIZE as usize, block as u8 | 2);
    put(v, d, block * BLOCK_SIZE, &data).await;
    expected[(block * BLOCK_SIZE) as usize..][..data.len()].copy_from_slice(&data);
}

async fn trim(v: &Volume, d: FileId, expected: &mut [u8], at: u64, len: u64) {
    v.data.fallocate(d, at, len, Fallocate::PunchHole).await.expect("a trim");
    expected[at as usize..][..len as usize].fill(0);
}

async fn allocated(v: &Volume, d: FileId) -> u64 {
    v.data.fsync(d).await.expect("fsync");
    v.files.getattr(d).await.expect("getattr").blocks
}

/// The contiguous pieces of a disk on the LUN.
async fn pieces(v: &Volume, disk: FileId) -> usize {
    let page = v.disks.map(DiskVersion { disk, snapshot: None }, 0).await.expect("map");
    page.runs.len()
}

/// Each such write took a whole extent: 64 times its size.
#[test]
fn scattered_writes_take_at_most_four_times_their_size() {
    above_snapshot(async |v, d, expected| {
        let mut rng = Rng::with_seed(1);
        let mut written = std::collections::BTreeSet::new();
        for round in 1..=30 {
            for _ in 0..100 {
                let block = rng.u64(..BLOCKS);
                write_block(v, d, expected, block).await;
                written.insert(block);
            }
            let factor = if round <= 3 { 1 } else { 4 };
            assert!(allocated(v, d).await <= factor * written.len() as u64 + 4, "round {round}");
        }
        assert!(pieces(v, d).await < 1024 || allocated(v, d).await >= BLOCKS);
    });
}

#[test]
fn small_sequential_writes_stay_contiguous() {
    above_snapshot(async |v, d, expected| {
        for block in 0..BLOCKS / 2 {
            write_block(v, d, expected, block).await;
            write_block(v, d, expected, BLOCKS / 2 + block).await;
        }
        assert!(pieces(v, d).await <= (SIZE / EXTENT) as usize + 16);
    });
}

#[test]
fn deleting_the_snapshot_makes_the_disk_contiguous_again() {
    on_shared_volume(96 * MIB, async |env, _, v, _| {
        let d = disk(v, "d", SIZE).await;
        let mut expected = pattern(SIZE as usize, 1);
        put(v, d, 0, &expected).await;
        let before = pieces(v, d).await;
        v.disks.snapshot(d, b"s").await.expect("snapshot");
        for block in (0..BLOCKS).step_by(23) {
            write_block(v, d, &mut expected, block).await;
        }
        v.disks.delete_snapshot(d, b"s").await.expect("delete_snapshot");
        sleep(env, 20_000).await;
        assert_eq!(pieces(v, d).await, before);
        assert!(allocated(v, d).await <= BLOCKS + 1);
        assert!(bytes(v, d).await == expected);
    });
}

/// A guest's weekly trim wrote zeroes over the data of the snapshot, and so filled the volume.
#[test]
fn trims_take_no_space_and_succeed_on_a_full_volume() {
    above_snapshot(async |v, d, expected| {
        let (filler, mut end) = (disk(v, "filler", 1 << 30).await, 0);
        while v.data.write(filler, end, vec![1; 4096]).await.is_ok() {
            end += BLOCK_SIZE;
        }
        let refused = v.data.write(d, 0, vec![1; EXTENT as usize]).await;
        assert_eq!(refused.map_err(|e| e.kind), Err(Kind::NoSpace));
        for extent in 0..SIZE / EXTENT {
            trim(v, d, expected, extent * EXTENT + 16 * BLOCK_SIZE, 16 * BLOCK_SIZE).await;
        }
        assert!(allocated(v, d).await <= 1);
        trim(v, d, expected, 512, 3 * BLOCK_SIZE).await;
    });
}

#[test]
fn a_trim_frees_the_blocks_that_were_written_since_the_snapshot() {
    above_snapshot(async |v, d, expected| {
        for block in 0..10 {
            write_block(v, d, expected, block).await;
        }
        trim(v, d, expected, 2 * BLOCK_SIZE, 5 * BLOCK_SIZE).await;
        assert_eq!(allocated(v, d).await, 5);
    });
}
