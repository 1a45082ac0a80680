//! A power loss at each write of a repair and of its undo.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::rc::Rc;

use lunfs_check::{Patch, Plan, RepairOptions, UndoStore};
use lunfs_core::{Identity, Kind, Result, ensure_may_write, read_superblock};
use lunfs_format::{BLOCK, BlockNo, SECTOR, SUPERBLOCK_COPIES};
use lunfs_testkit::Image;

use super::harm::Harm::Zeroed;
use super::sample::{Journals, SIZE, Sample};
use super::view::View;
use crate::support::*;

#[derive(Default)]
struct Store(RefCell<Vec<u8>>);

impl UndoStore for Store {
    fn save(&self, plan: &Plan) -> Result<()> {
        self.0.replace(plan.patch.as_ref().expect("a patch").encode(b"note"));
        Ok(())
    }

    fn load(&self, id: u32) -> Result<Option<Patch>> {
        assert_eq!(self.patch().id(), id);
        Ok(Some(self.patch()))
    }
}

impl Store {
    fn patch(&self) -> Patch {
        Patch::decode(&self.0.borrow()).expect("is intact").0
    }

    fn repair(&self, world: &World) -> Result<()> {
        let options = RepairOptions { store: Some(self), ..RepairOptions::default() };
        block_on(&world.time, lunfs_check::repair(&world.env, &Identity::default(), options))
            .map(drop)
    }

    fn undo(&self, world: &World) -> Result<()> {
        block_on(
            &world.time,
            lunfs_check::undo(&world.env, &Identity::default(), false, &self.patch()),
        )
    }
}

fn on(time: &Time, image: &Image) -> World {
    let lun = Rc::new(MemoryLun::new(image.clone(), time));
    World { env: lun.env(), time: time.clone(), lun }
}

/// Runs `work`, and returns the images that a power loss in it can leave: at each write, with that
/// write torn, and with none, all or every second of the cached ones.
fn crashes(world: &World, work: impl FnOnce()) -> Vec<Image> {
    let mut durable = world.lun.image();
    let requests = Rc::new(RefCell::new(Vec::new()));
    let log = requests.clone();
    world.lun.set_rule(move |request| {
        log.borrow_mut().extend((request.op != Op::Read).then(|| request.clone()));
        None
    });
    work();
    world.lun.clear_rules();
    let (mut images, mut cached) = (Vec::new(), Vec::<Request>::new());
    for request in requests.take() {
        for (step, len) in [(1, 0), (2, SECTOR), (usize::MAX, BLOCK)] {
            let mut image = durable.clone();
            cached.iter().skip(step - 1).step_by(step).for_each(|it| image.write(it.at, &it.data));
            image.write(request.at, &request.data[..len.min(request.data.len())]);
            images.push(image);
        }
        match request.op {
            Op::Flush => cached.drain(..).for_each(|it| durable.write(it.at, &it.data)),
            _ if request.fua => durable.write(request.at, &request.data),
            _ => cached.push(request),
        }
    }
    images
}

fn differences(one: &Image, other: &Image) -> BTreeSet<BlockNo> {
    (0..SIZE / BLOCK as u64).map(BlockNo).filter(|at| one.block(*at) != other.block(*at)).collect()
}

fn enumerate(world: &World) {
    let (store, time, before) = (Store::default(), &world.time, world.lun.image());
    let mut images = crashes(world, || store.repair(world).expect("repair"));
    let (after, file) = (world.lun.image(), store.0.borrow().clone());
    images.extend(crashes(world, || store.undo(world).expect("undo")));
    assert_eq!(differences(&world.lun.image(), &before), BTreeSet::new());
    let changed: Vec<_> =
        differences(&before, &after).into_iter().chain(SUPERBLOCK_COPIES).collect();
    let is = |world: &World, wanted: &Image| {
        changed.iter().all(|at| world.lun.get(at.offset(), BLOCK) == wanted.block(*at))
    };
    let refusals = Cell::new(0);
    for image in &images {
        let world = on(time, image);
        let superblock = block_on(time, read_superblock(&world.env));
        let is_refused = superblock.and_then(|it| ensure_may_write(&it)).is_err();
        refusals.update(|count| count + usize::from(is_refused));
        assert!(is_refused || is(&world, &before) || is(&world, &after));
        Store(file.clone().into()).repair(&world).expect("repeated");
        assert!(is(&world, &after) || block_on(time, repaired(&world.env)).is_empty());
        let world = on(time, image);
        store.undo(&world).expect("undo");
        assert!(is(&world, &before));
    }
    assert!(refusals.get() > 50, "{} of {}", refusals.get(), images.len());
}

#[test]
fn a_repair_of_files_can_be_completed_or_undone_after_any_crash() {
    let s = Sample::new(Journals::Overwritten);
    enumerate(
        &s.with(&[s.nodes(s.lock("/plain"))[2], s.lock("/moved").plus(1)].map(|at| (at, Zeroed))),
    );
}

#[test]
fn so_can_a_repair_of_both_superblocks_with_a_dead_host() {
    let world = Sample::new(Journals::Pending).copy();
    SUPERBLOCK_COPIES.iter().for_each(|at| world.lun.put(at.offset(), &[7; BLOCK]));
    enumerate(&world);
}

#[test]
fn a_repair_without_its_undo_file_still_ends_clean() {
    let s = Sample::new(Journals::Overwritten);
    let world = s.with(&[(s.nodes(s.lock("/plain"))[2], Zeroed)]);
    for image in
        crashes(&world, || Store::default().repair(&world).expect("repair")).iter().step_by(4)
    {
        s.repair(&on(&world.time, image), false);
    }
}

#[test]
fn a_mount_ends_the_undo_and_a_damaged_file_is_refused() {
    let (s, store) = (Sample::new(Journals::Recent), Store::default());
    let world = s.with(&[(s.lock("/moved/fifo"), Zeroed)]);
    store.repair(&world).expect("repair");
    View::of(&world);
    assert_eq!(store.undo(&world).expect_err("was mounted").kind, Kind::Invalid);
    let mut file = store.0.take();
    assert_eq!(Patch::decode(&file[..file.len() - 1]), None);
    file[9000] ^= 1;
    assert_eq!(Patch::decode(&file), None);
}

#[test]
fn a_repair_that_cannot_write_a_block_can_be_undone() {
    let s = Sample::new(Journals::Recent);
    let inode = s.lock("/plain").plus(1);
    for bad in [inode, SUPERBLOCK_COPIES[1]] {
        let (world, store) = (s.with(&[(inode, Zeroed)]), Store::default());
        let before = world.lun.image();
        crash::break_block(&world.lun, bad, Fault::Fail);
        store.repair(&world).expect_err("cannot write");
        store.undo(&world).expect("undo");
        assert_eq!(differences(&world.lun.image(), &before), BTreeSet::new());
    }
}

#[test]
fn an_undo_file_of_version_0_5_is_read() {
    let file = include_bytes!("undo.bin");
    let (patch, note) = Patch::decode(file).expect("is golden");
    assert!(note.starts_with(b"\n{\"") && patch.encode(note) == file);
}
