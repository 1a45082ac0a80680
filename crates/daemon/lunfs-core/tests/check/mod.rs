//! Tests of the checker: a sample volume with every structure, damaged in one way at a time.

mod damage;
mod live;
mod sample;
mod structure;
mod support;

use std::cell::Cell;

use lunfs_check::{Options, RepairOptions, Report, Severity, check, repair};
use lunfs_core::Kind;
use lunfs_format::{BlockNo, SlotNo};
use lunfs_testkit::{Fault, MemoryLun};
use sample::Sample;
use support::block_on;

fn offline(lun: &MemoryLun) -> Report {
    block_on(check(lun, &Options { offline: true, progress: None })).expect("it can be checked")
}

fn online(lun: &MemoryLun) -> Report {
    block_on(check(lun, &Options::default())).expect("it can be checked")
}

/// A fragment of the expected error, and the damage that causes it.
type Damage = (&'static str, fn(&Sample));

/// Applies each damage to a fresh sample and expects its error among at most `errors_max`. A
/// repair must then end clean.
fn each_is_found(errors_max: usize, damages: &[Damage]) {
    for (needle, damage) in damages {
        let sample = Sample::new();
        damage(&sample);
        let report = offline(&sample.lun);
        let errors: Vec<String> = report.errors().map(ToString::to_string).collect();
        let is_found = errors.iter().any(|error| error.contains(needle));
        assert!(is_found, "{needle:?} is not among {errors:#?}");
        assert!(errors.len() <= errors_max, "{needle:?} causes {errors:#?}");
        let time = crate::support::Time::begin();
        let env = std::rc::Rc::new(MemoryLun::new(sample.lun.image(), &time)).env();
        let options = RepairOptions { give_up_journals: true, ..RepairOptions::default() };
        crate::support::block_on(&time, async {
            repair(&env, &Default::default(), options).await.expect(needle);
            crate::support::check_mounted(&env).await;
        });
    }
}

#[test]
fn a_new_volume_is_clean() {
    for logical_block in [512, 4096] {
        let (lun, superblock) = support::formatted(logical_block);
        let report = offline(&lun);
        let counts = Report {
            directories: 1,
            blocks_used: 4 * 2 + 2,
            blocks_free: 4 * (u64::from(superblock.group_blocks) - 2) - 2,
            groups: 4,
            ..Report::default()
        };
        assert_eq!(report, counts);
    }
}

#[test]
fn the_sample_volume_is_clean() {
    let sample = Sample::new();
    let report = offline(&sample.lun);
    let findings: Vec<String> = report.findings.iter().map(ToString::to_string).collect();
    assert_eq!(
        findings,
        [format!(
            "note: block {}: /big: 1 extents are allocated beyond the end",
            sample.big.plus(1)
        )]
    );
    assert!(report.is_clean());
    assert_eq!((report.files, report.directories, report.symlinks, report.others), (8, 3, 1, 1));
    assert_eq!((report.orphans, report.groups), (5, 4));
    assert_eq!((report.live_slots, report.pending_journals), (vec![], vec![]));
    let blocks = u64::from(sample.superblock.group_blocks);
    assert_eq!(report.blocks_used, blocks + 2 * 3 + sample.allocated());
    assert_eq!(report.blocks_used + report.blocks_free, 4 * blocks);
}

#[test]
fn progress_ends_with_all_blocks_in_use() {
    let sample = Sample::new();
    let seen = Cell::new((0, 0));
    let progress = |done, total| {
        assert!(seen.get().0 <= done && done <= total);
        seen.set((done, total));
    };
    let options = Options { offline: true, progress: Some(&progress) };
    block_on(check(&*sample.lun, &options)).expect("it can be checked");
    assert_eq!(seen.get(), (sample.allocated(), sample.allocated()));
}

#[test]
fn the_check_fails_without_a_superblock() {
    let sample = Sample::new();
    sample.flip(BlockNo(0), 100);
    sample.flip(BlockNo(256), 100);
    let error = block_on(check(&*sample.lun, &Options::default())).unwrap_err();
    assert_eq!(error.kind, Kind::Corrupt);
    assert!(error.what.contains("both its superblocks were overwritten"), "{error}");
    let empty = support::blank(0);
    let error = block_on(check(&empty, &Options::default())).unwrap_err();
    assert_eq!(error.kind, Kind::Io);
}

#[test]
fn a_read_error_fails_the_check() {
    let sample = Sample::new();
    let bad = sample.big.offset();
    sample.lun.add_rule(move |request| request.covers(bad).then_some(Fault::Fail));
    let error = block_on(check(&*sample.lun, &Options::default())).unwrap_err();
    assert_eq!(error.kind, Kind::Io);
    assert!(error.what.contains(&format!("block {} cannot be read", sample.big)), "{error}");
}

#[test]
fn any_flipped_byte_of_metadata_is_found_and_nothing_panics() {
    let sample = Sample::new();
    for at in sample.metadata() {
        for offset in [5, 45, 300] {
            sample.flip(at, offset);
            assert!(!offline(&sample.lun).is_clean(), "byte {offset} of block {at}");
            sample.flip(at, offset);
        }
    }
    assert!(offline(&sample.lun).is_clean());
}

#[test]
fn random_damage_causes_no_panic_or_hang() {
    let mut random = fastrand::Rng::with_seed(1);
    let sample = Sample::new();
    let metadata = sample.metadata();
    let addresses: Vec<u64> =
        metadata.iter().map(|at| at.0).chain([0, 1, 1 << 39, u64::MAX]).collect();
    let mut noticed = 0;
    for _ in 0..150 {
        let mut before = Vec::new();
        for _ in 0..=random.usize(..3) {
            let at = metadata[random.usize(..metadata.len())];
            let mut bytes = sample.block(at);
            before.push((at, bytes.clone()));
            // Small numbers and addresses of other structures reach more code than noise.
            let area = [64, 256, 1000][random.usize(..3)];
            let offset = 64 + random.usize(..area);
            match random.usize(..3) {
                0 => bytes[offset] = random.u8(..),
                1 => bytes[offset] = random.u8(..9),
                _ => bytes[offset..][..8]
                    .copy_from_slice(&addresses[random.usize(..addresses.len())].to_le_bytes()),
            }
            support::seal(&mut bytes);
            sample.put(at, &bytes);
        }
        noticed += u32::from(!offline(&sample.lun).is_clean());
        for (at, bytes) in before.iter().rev() {
            sample.put(*at, bytes);
        }
    }
    assert!(noticed > 100, "only {noticed} of 150 damages were noticed");
    assert!(offline(&sample.lun).is_clean());
}

#[test]
fn a_slot_that_is_in_use_is_an_error_only_offline() {
    let sample = Sample::new();
    sample.live(SlotNo(7), 1);
    assert!(online(&sample.lun).is_clean());
    let report = offline(&sample.lun);
    let errors: Vec<String> = report.errors().map(ToString::to_string).collect();
    assert_eq!(errors.len(), 2, "{errors:#?}");
    assert!(errors[0].contains("slot 7 (host \"a\") is live"), "{errors:#?}");
    assert!(errors[1].contains("nothing about it is proven"), "{errors:#?}");
}
