//! Each kind of structure against each kind of damage, alone and in random combinations.

use std::collections::BTreeSet;
use std::ops::Range;

use lunfs_check::{Plan, RepairOptions};
use lunfs_core::Identity;
use lunfs_format::{BLOCK, BlockNo, INIT_LIMIT_LOCK, RENAME_LOCK, SlotNo, Tree, kind, peek_header};

use super::sample::{Journals, Sample};
use super::view::View;
use crate::support::*;

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Harm {
    Zeroed,
    Torn,
    Stale,
    Misdirected,
    Flipped,
}

const HARMS: [Harm; 5] = [Harm::Zeroed, Harm::Torn, Harm::Stale, Harm::Misdirected, Harm::Flipped];

/// A linear congruential generator. The cases of the repair depend on its exact sequence: it
/// selects the older version of a block that [`Harm::Stale`] brings back.
pub struct Lcg(pub u64);

impl Lcg {
    /// The next number below `end`.
    pub fn below(&mut self, end: u64) -> u64 {
        self.0 = self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963);
        (self.0 >> 33) % end
    }
}

impl Sample {
    /// Returns whether the block has changed.
    pub fn harm(&self, lun: &MemoryLun, at: BlockNo, harm: Harm, rng: &mut Lcg) -> bool {
        let mut bytes = self.block(at);
        match harm {
            Harm::Zeroed => bytes.fill(0),
            Harm::Torn => bytes[256..BLOCK / 2].fill(0x5a),
            Harm::Flipped => bytes[rng.below(512) as usize] ^= 1 << rng.below(8),
            Harm::Misdirected => {
                let other = self.history.iter().filter(|it| *it.0 != at.offset());
                let other = other.cycle().nth(rng.below(2000) as usize).expect("blocks").1;
                bytes[..other[0].len()].copy_from_slice(&other[0]);
            }
            Harm::Stale => {
                let [older @ .., _] = &self.history[&at.offset()][..] else { return false };
                let Some(old) = older.get(rng.below(older.len().max(1) as u64) as usize) else {
                    return false;
                };
                bytes[..old.len()].copy_from_slice(old);
            }
        }
        lun.put(at.offset(), &bytes);
        bytes != self.block(at)
    }

    /// A copy with these harms.
    pub fn with(&self, harms: &[(BlockNo, Harm)]) -> World {
        let world = self.copy();
        for (at, harm) in harms {
            assert!(self.harm(&world.lun, *at, *harm, &mut Lcg(1)), "{at} cannot be {harm:?}");
        }
        world
    }

    /// Repairs a copy, and verifies it. `is_evident`: something on the volume shows each harm.
    pub fn repair(&self, world: &World, is_evident: bool) -> (Plan, View) {
        let options = RepairOptions { give_up_journals: true, ..RepairOptions::default() };
        let plan =
            block_on(&world.time, lunfs_check::repair(&world.env, &Identity::default(), options));
        let plan = plan.expect("repair");
        let view = View::of(world);
        view.assert_nothing_foreign(&self.view);
        if is_evident && plan.given_up.is_empty() {
            view.assert_reported(&self.view, &plan);
        }
        (plan, view)
    }

    /// One block of each kind of structure that holds no data of files.
    fn shared(&self) -> Vec<BlockNo> {
        let geometry = self.superblock.geometry();
        let group = |at| geometry.group_start(geometry.group_of(at).expect("in a group"));
        let header = self.blocks().into_iter().find(|it| it.1.kind == kind::JOURNAL_HEADER);
        let (journal, files) = (group(header.expect("a journal").0), group(self.lock("/plain")));
        let slot = BlockNo(geometry.slot_offset(SlotNo(0)) / BLOCK as u64);
        let fixed = [BlockNo(0), BlockNo(256), INIT_LIMIT_LOCK, RENAME_LOCK, slot];
        [fixed, [journal, journal.plus(2), journal.plus(3), files, files.plus(1)]].concat()
    }

    /// The locks, inodes and nodes of each kind of file.
    fn of_files(&self) -> Vec<BlockNo> {
        let paths = ["/", "/dir", "/plain", "/link", "/vm", "/many", "/moved/long"];
        let locks = [&paths.map(|path| self.lock(path))[..], &self.layers("/vm")].concat();
        let Tree::Root(xattrs) = self.inode(self.lock("/plain")).xattrs else { panic!("inline") };
        let nodes = locks.iter().flat_map(|at| self.nodes(*at).into_iter().take(2));
        let others = [xattrs, self.lock("/dir"), self.lock("/plain"), self.layers("/vm")[1]];
        nodes.chain(locks.iter().map(|at| at.plus(1))).chain(others).collect()
    }
}

fn each_harm(journals: Journals, blocks: fn(&Sample) -> Vec<BlockNo>, is_lossless: bool) {
    let sample = Sample::new(journals);
    for (at, harm) in blocks(&sample).into_iter().flat_map(|at| HARMS.map(|harm| (at, harm))) {
        let world = sample.copy();
        if !sample.harm(&world.lun, at, harm, &mut Lcg(at.0)) {
            continue;
        }
        let header = peek_header(&sample.block(at)).expect("a structure");
        println!("{harm:?}: {header:?}");
        let report = block_on(&world.time, lunfs_check::check(&*world.lun, &Default::default()));
        let report = report.expect("check");
        let is_logged = journals == Journals::Recent && header.owner != BlockNo(0);
        let is_evident = harm != Harm::Stale || is_logged;
        let is_named = report.errors().any(|it| [Some(at), Some(header.owner)].contains(&it.at));
        assert!(is_named || !is_evident, "{:#?}", report.findings);
        let (plan, view) = sample.repair(&world, is_evident);
        assert!(!is_lossless || plan.losses.is_empty() && view == sample.view, "{plan:#?}");
    }
}

#[test]
fn damage_to_a_shared_structure_loses_nothing() {
    each_harm(Journals::Recent, Sample::shared, true);
}

#[test]
fn damage_to_recently_changed_files_is_found_and_repaired() {
    each_harm(Journals::Recent, Sample::of_files, false);
}

#[test]
fn damage_to_old_files_is_found_and_repaired() {
    each_harm(Journals::Overwritten, Sample::of_files, false);
}

/// The seeds in `LUNFS_DAMAGED`, or else the usual ones.
pub fn seeds(usual: Range<u64>) -> Range<u64> {
    let Ok(seeds) = std::env::var("LUNFS_DAMAGED") else { return usual };
    let (first, end) = seeds.split_once("..").expect("a range");
    first.parse().expect("a number")..end.parse().expect("a number")
}

/// `LUNFS_DAMAGED=0..2000` runs other seeds.
#[test]
fn randomly_damaged_volumes_end_clean() {
    let kinds = [Journals::Recent, Journals::Overwritten, Journals::Pending];
    let samples = kinds.map(Sample::new);
    let blocks = samples.each_ref().map(Sample::blocks);
    let passes = |seed: &u64| {
        let (index, rng) = ((seed % 3) as usize, &mut Lcg(*seed));
        let (sample, world, mut harmed) = (&samples[index], samples[index].copy(), BTreeSet::new());
        let (mut is_stale, mut has_all_records) = (false, kinds[index] != Journals::Overwritten);
        for _ in 0..=rng.below(8) {
            let wanted = [1, 2, 4, 4, 5, 6, 6, 6, 7, 7, 7, 8, 9][rng.below(13) as usize];
            let is_home = |at: &BlockNo, address| wanted == kind::HEARTBEAT || at.0 == address;
            let all = blocks[index]
                .iter()
                .filter(|(at, it)| it.kind == wanted && is_home(at, it.address));
            // Blocks that were written more often matter more.
            let all =
                all.flat_map(|(at, _)| vec![*at; sample.history[&at.offset()].len().min(4).pow(2)]);
            let Some(at) = all.cycle().nth(rng.below(3000) as usize) else { continue };
            let harm = HARMS[rng.below(5) as usize];
            if harmed.insert(at) && sample.harm(&world.lun, at, harm, rng) {
                println!("seed {seed}: block {at} of kind {wanted} is {harm:?}");
                is_stale |= harm == Harm::Stale;
                has_all_records &= wanted != kind::JOURNAL_RECORD;
            }
        }
        // The last record of a dead host looks as if it had been torn.
        let is_evident = has_all_records || !is_stale && kinds[index] != Journals::Pending;
        let repair = std::panic::AssertUnwindSafe(|| drop(sample.repair(&world, is_evident)));
        std::panic::catch_unwind(repair).is_ok()
    };
    assert_eq!(seeds(0..60).filter(|seed| !passes(seed)).collect::<Vec<_>>(), [0; 0]);
}
