//! A map names blocks that a bitmap calls free, and no journal shows which of them is outdated.

use lunfs_check::{Lost, Plan};
use lunfs_core::{FileId, Kind, Volume};
use lunfs_format::{BLOCK, BlockNo, Content, MapEntry, Tree, kind};

use super::sample::{Journals, SIZE, Sample, create, fill, punch};
use super::view::{View, stamp};
use crate::support::disks::*;
use crate::support::*;

/// The extents of `/dir/heir`. So few lie in the inode.
const HEIR_EXTENTS: u64 = 4;
/// A block of a deleted file.
const FOREIGN: [u8; BLOCK] = [0xf0; BLOCK];

fn with_image(s: &Sample, at: BlockNo, image: &[u8]) -> World {
    let world = s.copy();
    world.lun.put(at.offset(), image);
    world
}

fn read_extents(World { env, time, .. }: &World, id: FileId) -> Vec<u8> {
    block_on(time, async {
        let v = mount(env, "reader").await;
        let mut bytes = Vec::new();
        then_unmount(&v, async {
            for index in 0..HEIR_EXTENTS {
                bytes.extend(v.data.read(id, index * EXTENT, EXTENT as _).await.expect("read"));
            }
        })
        .await;
        bytes
    })
}

/// Asserts that `/dir/heir` is the only loss, and returns the bytes of its unproven disk.
fn unproven_heir(s: &Sample, world: &World, plan: &Plan, view: &View) -> Vec<u8> {
    let lost: Vec<_> = plan.losses.iter().map(|loss| (&*loss.path, loss.what)).collect();
    assert_eq!(lost, [("/dir/heir", Lost::Inode), ("/dir/heir", Lost::Data)]);
    read_extents(world, view.names[&format!("/lost+found/heir#{}.unproven", s.lock("/dir/heir"))])
}

/// One older header lacks the blocks of `/dir/heir` and of no other file. The locks of the group
/// and the file are still held, so neither records the last version of its block.
#[test]
fn an_outdated_bitmap_costs_no_data_but_can_leave_it_unproven() {
    let s = Sample::new(Journals::Overwritten);
    let mut unproven = Vec::new();
    for (at, _) in s.blocks().into_iter().filter(|(_, header)| header.kind == kind::GROUP) {
        let (_, older) = s.history[&at.offset()].split_last().expect("written");
        for (index, old) in older.iter().enumerate() {
            println!("image {index} of block {at}");
            let world = with_image(&s, at, old);
            let (plan, view) = s.repair(&world, true);
            if plan.losses.is_empty() {
                assert!(view == s.view, "{plan:#?}");
            } else {
                unproven.push(unproven_heir(&s, &world, &plan, &view));
            }
        }
    }
    let mut heir = read_extents(&s.copy(), s.view.names["/dir/heir"]);
    heir.resize((HEIR_EXTENTS * EXTENT) as usize, 0);
    assert_eq!(unproven.len(), 1);
    assert!(unproven[0] == heir);
}

async fn create_heir(v: &Volume) -> FileId {
    let dir = create(v, v.root(), "dir", directory()).await;
    create(v, dir, "heir", file()).await
}

/// Loses the last write of a block, and repairs that. Returns the first block of the second extent
/// in the unproven disk.
fn unproven_block_after_lost_write(s: &Sample, at: BlockNo) -> Vec<u8> {
    let [.., old, _] = &s.history[&at.offset()][..] else { panic!("{at} was written once") };
    let world = with_image(s, at, old);
    let report = block_on(&world.time, lunfs_check::check(&*world.lun, &Default::default()));
    let report = report.expect("check");
    let [finding] = &report.findings[..] else { panic!("{:#?}", report.findings) };
    assert!(finding.what.contains("/dir/heir, is free in the bitmap"), "{finding:?}");
    let (plan, view) = s.repair(&world, true);
    unproven_heir(s, &world, &plan, &view)[EXTENT as usize..][..BLOCK].to_vec()
}

/// Either lost write leaves an inode that counts its blocks correctly, a bitmap that calls them
/// free, and no other trace. A repair that believed the inode would expose a deleted file.
#[test]
fn an_outdated_bitmap_and_an_outdated_inode_look_alike_so_the_data_stays_unproven() {
    let grow = async |v: &Volume, heir| fill(v, heir, 1..HEIR_EXTENTS, 0).await;
    let s = Sample::of(Journals::Overwritten, create_heir, grow);
    let Content::Tree(Tree::Inline(map)) = s.inode(s.lock("/dir/heir")).content else {
        panic!("the map is not in the inode");
    };
    let (_, entry) = &map.entries[0];
    let data = MapEntry::decode(entry).expect("an entry").runs[0].start;
    let geometry = s.superblock.geometry();
    let header = geometry.group_start(geometry.group_of(data).expect("in a group")).plus(1);
    let own = stamp(s.view.names["/dir/heir"], EXTENT, 0);
    assert!(unproven_block_after_lost_write(&s, header) == own);

    let create_filled = async |v: &Volume| {
        let heir = create_heir(v).await;
        grow(v, heir).await;
        heir
    };
    let s = Sample::of(Journals::Overwritten, create_filled, pass_blocks_to_deleted_file);
    let block = unproven_block_after_lost_write(&s, s.lock("/dir/heir").plus(1));
    assert!(block == FOREIGN, "the block was not reused");
}

/// The deleted file fills the volume, so that it gets the blocks of `heir` too.
async fn pass_blocks_to_deleted_file(v: &Volume, heir: FileId) {
    punch(v, heir, 1..HEIR_EXTENTS).await;
    let next = create(v, v.root(), "next", file()).await;
    for index in 1..SIZE / EXTENT {
        if let Err(error) = v.data.write(next, index * EXTENT, FOREIGN.to_vec()).await {
            assert_eq!(error.kind, Kind::NoSpace);
            break;
        }
    }
    v.sync().await.expect("sync");
    v.dirs.unlink(v.root(), b"next").await.expect("unlink");
}
