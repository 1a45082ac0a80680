//! Block maps of disks, and merging on a full volume.

use std::cell::Cell;
use std::rc::Rc;

use crate::support::disks::*;
use crate::support::*;
use lunfs_core::{DiskVersion, Mapping, MappingSource};

const BLOCK: u64 = 4096;

#[test]
fn a_map_reports_the_layer_and_address_of_each_run() {
    on_shared_volume(512 * MIB, async |_, lun, a, b| {
        let d = disk(a, "d", 1 << 40).await;
        a.data.write(d, MIB, pattern(3 * BLOCK as usize, 1)).await.expect("write");
        a.disks.snapshot(d, b"s").await.expect("snapshot");
        a.data.write(d, MIB + BLOCK, pattern(BLOCK as usize, 2)).await.expect("write");
        let moment = DiskVersion { disk: d, snapshot: None };
        let page = a.disks.map(moment, 0).await.expect("looks");
        assert_eq!((page.next, page.size), (None, 1 << 40));
        let hole = |at, len| Mapping { at, len, source: None };
        let depths: Vec<_> =
            page.runs.iter().map(|run| (run.len, run.source.map(|it| it.depth))).collect();
        let own = |depth| (BLOCK, Some(depth));
        let rest = (1 << 40) - MIB - 3 * BLOCK;
        assert_eq!(depths, [(MIB, None), own(1), own(0), own(1), (rest, None)]);
        assert_eq!(page.runs[4], hole(MIB + 3 * BLOCK, rest));
        let at = |run: &Mapping| {
            run.source.and_then(|MappingSource { offset, .. }| offset).expect("data")
        };
        assert_eq!(lun.get(at(&page.runs[2]), BLOCK as usize), pattern(BLOCK as usize, 2));
        let then = DiskVersion { disk: d, snapshot: Some(b"s") };
        let page = b.disks.map(then, MIB).await.expect("looks");
        let data = page.runs[0];
        assert_eq!((data.at, data.len), (MIB, 3 * BLOCK));
        assert_eq!(lun.get(at(&data), 3 * BLOCK as usize), pattern(3 * BLOCK as usize, 1));
    });
}

/// A snapshot was deleted to make room. The disk's map moved down into its layer, and a guest's
/// overwrite failed with ENOSPC.
#[test]
fn a_merge_on_a_full_volume_keeps_written_blocks_writable() {
    const BLOCK_LEN: usize = BLOCK_SIZE as usize;
    on_mounted_volume(DEFAULT_SIZE, async |env, lun, a| {
        let d = disk(a, "d", 40 * EXTENT).await;
        let mut expected = vec![0; 40 * EXTENT as usize];
        let mut write = async |block: u64, data: &[u8]| {
            let at = block * EXTENT;
            put(a, d, at, data).await;
            expected[at as usize..][..data.len()].copy_from_slice(data);
        };
        write(10, &pattern(30 * EXTENT as usize, 1)).await;
        a.disks.snapshot(d, b"s").await.expect("snapshot");
        for block in 0..11 {
            write(block, &[2; BLOCK_LEN]).await;
        }
        write(11, &[3; BLOCK_LEN]).await;
        let full = a.dirs.create(a.root(), b"full", file()).await.expect("create").id;
        let mut end = 0;
        while a.data.write(full, end, vec![4; EXTENT as usize]).await.is_ok() {
            end += EXTENT;
        }
        a.files.open(d, Access::Write).await.expect("open");
        // Stop the merge at the second extent that both layers have.
        let contents = lun.path();
        let tries = Rc::new(Cell::new(0));
        let tried = tries.clone();
        lun.set_rule(move |request| {
            let fails =
                request.op == Op::Read && contents.get(request.at, BLOCK_LEN) == [3; BLOCK_LEN];
            tried.set(tried.get() + u32::from(fails));
            fails.then_some(Fault::Fail)
        });
        a.disks.delete_snapshot(d, b"s").await.expect("delete_snapshot");
        while tries.get() == 0 {
            sleep(env, 100).await;
        }
        for block in 0..10 {
            write(block, &[5; BLOCK_LEN]).await;
        }
        lun.clear_rules();
        while a.counters().layers_merged == 0 {
            sleep(env, 1000).await;
        }
        assert!(bytes(a, d).await == expected);
        a.files.close(d, Access::Write);
    });
}
