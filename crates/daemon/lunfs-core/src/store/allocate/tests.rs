//! The allocator's decisions, without I/O.

use lunfs_format::{RegionSpace, Sizes, SpaceSummary};

use super::*;

const BLOCKS: u32 = 8192;

fn one_group() -> Allocator {
    let small = Sizes { group_blocks: Some(BLOCKS), ..Sizes::default() };
    let geometry = Geometry::plan(1 << 32, 512, small).expect("fits");
    let mut alloc = Allocator::new(geometry, 0);
    alloc.add_group(&Group::new(0, BLOCKS));
    alloc
}

/// Churns large and small files on a volume that is 80% full. With next-fit for small runs, one
/// extent in fourteen could not be allocated.
#[test]
fn small_runs_do_not_fragment_extents() {
    let mut alloc = one_group();
    let mut allocated: Vec<(u32, u32)> = Vec::new();
    let mut random = fastrand::Rng::with_seed(1);
    let mut tried = 0;
    let mut refused = 0;
    for _ in 0..200_000 {
        let used = BLOCKS - alloc.free_seen().free as u32;
        if used < BLOCKS / 5 * 4 {
            let large = random.u32(..8) == 0;
            let len = if large { 64 } else { 1 + random.u32(..8) };
            tried += u32::from(large);
            match alloc.take(0, RunRequest { len, headroom: Headroom::NONE }) {
                Some(start) => allocated.push((start, len)),
                None => refused += u32::from(large),
            }
        } else {
            let (start, len) = allocated.swap_remove(random.usize(..allocated.len()));
            let first = alloc.geometry.group_start(0);
            alloc.unreserve(first.plus(u64::from(start)), u64::from(len));
        }
    }
    assert!(refused * 1000 < tried, "{refused} of {tried} extents were refused");
}

fn run_of(len: u32) -> RunRequest {
    RunRequest { len, headroom: Headroom::NONE }
}

#[test]
fn runs_are_taken_from_the_lowest_suitable_address() {
    let mut alloc = one_group();
    let starts = [64, 64, 3, 60, 64, 1].map(|len| alloc.take(0, run_of(len)));
    assert_eq!(starts, [64, 128, 2, 192, 256, 5].map(Some));
    assert_eq!(alloc.held[&0].next, 320, "the next search skips the extents in use");
    alloc.unreserve(alloc.geometry.group_start(0).plus(128), 64);
    assert_eq!(alloc.take(0, run_of(64)), Some(128));
}

#[test]
fn a_fragmented_group_is_searched_once_per_length() {
    let (mut alloc, mut group) = (one_group(), Group::new(0, BLOCKS));
    (0..BLOCKS).step_by(8).for_each(|block| group.bitmap.set_run(block, 1, true));
    alloc.add_group(&group);
    assert_eq!(alloc.take(0, run_of(8)), None);
    assert_eq!([7, 8, 9].map(|len| alloc.held_candidates(run_of(len)).len()), [1, 0, 0]);
}

#[test]
fn a_quarantine_from_an_earlier_epoch_frees_nothing() {
    let mut alloc = one_group();
    let lock = alloc.geometry.group_start(0);
    let freed = Freed { start: lock.plus(64), len: 64, epoch: alloc.epoch_of(lock) };
    alloc.remove_group(lock);
    assert_eq!(alloc.take(0, run_of(64)), None);
    alloc.add_group(&Group::new(0, BLOCKS));
    assert_eq!(alloc.take(0, run_of(64)), Some(64));
    alloc.end_quarantine(freed);
    assert_eq!(alloc.take(0, run_of(64)), Some(128));
}

#[test]
fn hints_apply_only_to_groups_that_are_not_held() {
    let mut alloc = one_group();
    (0..3).for_each(|index| alloc.update_hint(index, GroupSpace::new(10)));
    assert_eq!([2, 2, 3].map(|index| alloc.mark_unreadable(index)), [true, false, true]);
    assert_eq!(alloc.free_seen().free, u64::from(BLOCKS) - 2 + 10);
    alloc.home = 3;
    assert_eq!(alloc.other_candidates(run_of(10), 6), [4, 5, 1]);
    assert_eq!(alloc.other_candidates(run_of(11), 6), [4, 5]);
}

#[test]
fn a_failed_search_delays_only_requests_that_would_fail_too() {
    let mut alloc = one_group();
    let request = |len, blocks, groups| RunRequest { len, headroom: Headroom { blocks, groups } };
    let (failed, at) = (request(2, 2, 2), Instant(1));
    alloc.failed_search = Some((failed, 64, at));
    assert!(alloc.failed_recently(failed, 64, at));
    for smaller in [request(1, 2, 2), request(2, 1, 2), request(2, 2, 1)] {
        assert!(!alloc.failed_recently(smaller, 64, at), "{smaller:?}");
    }
    assert!(!alloc.failed_recently(failed, 128, at));
    assert!(!alloc.failed_recently(failed, 64, at + SEARCH_BACKOFF));
}

#[test]
fn a_region_that_is_full_for_root_is_searched_only_for_its_reserves() {
    let geometry = one_group().geometry;
    let mut summary = Summary::new(&geometry);
    let regions = [64, 0].map(|for_root| RegionSpace { free: 200, for_root, ..Default::default() });
    let saved = SpaceSummary { region_groups: 16, cursors: Vec::new(), regions: regions.into() };
    assert_eq!(summary.inherit(&saved, geometry.group_count), 32);
    let for_root = Headroom::for_root(&geometry);
    let searched = |headroom| [15, 16, 32].map(|group| summary.may_allow_unread(group, headroom));
    assert_eq!(searched(for_root), [true, false, true]);
    assert_eq!(searched(Headroom { groups: for_root.groups - 1, ..for_root }), [true; 3]);
    assert_eq!(searched(Headroom::NONE), [true; 3]);
}
