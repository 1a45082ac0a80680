//! The decisions of a cache by itself. `tests/map_cache.rs` has those in a volume.

use futures_util::FutureExt as _;
use lunfs_format::{BlockNo, MapEntry, MapRun};

use super::*;
use crate::log_buffer::FlushStep;
use crate::log_buffer::records::tests::open_log;
use crate::log_buffer::tests::{File, armed, make_flush_due};
use crate::placement::Purpose;
use crate::units::{BLOCK_SIZE as B, EXTENT};

const NOW: Instant = Instant(10);
const UNTIL: Instant = Instant(1 << 40);
const SIZE: u64 = 8 * EXTENT;
/// Where the pool's whole extents begin, in blocks. Its single blocks lie below.
const WHOLE_EXTENTS: u64 = 1 << 20;

/// The cache of an empty disk above a snapshot, with a loan.
struct Rig {
    cache: Arc<MapCache>,
    log: Arc<LogBuffer>,
    file: Arc<File>,
    budget: Budget,
}

impl Rig {
    /// `room`: the extents that may change.
    fn new(room: usize) -> Rig {
        let (log, file) = armed();
        let rig = Rig { cache: Arc::default(), log, file, budget: Budget::default() };
        (0..=SIZE / EXTENT).for_each(|index| rig.load(index, MapEntry::default(), true));
        rig.open(0..u64::MAX, room);
        for (len, start) in [(1, 1000), (64, WHOLE_EXTENTS)] {
            assert!(rig.cache.pool.take(len).is_none());
            let shortfall = rig.cache.pool.shortfalls(u64::MAX)[0];
            rig.cache.pool.add(shortfall, start..start + 4096);
        }
        rig
    }

    fn load(&self, index: u64, top: MapEntry, is_committed: bool) {
        let extent = KnownExtent { index, top, backing: Vec::new(), is_committed };
        self.cache.insert(&self.budget, vec![extent]);
    }

    fn open(&self, range: Range<u64>, room: usize) {
        let log = Some(Arc::clone(&self.log));
        let terms = WriteTerms { range, log, may_log: true, may_flush: true };
        let layout = Layout {
            is_log: false,
            size: SIZE,
            may_split: true,
            has_backing: true,
            is_stream: false,
            is_exact: false,
            purpose: Purpose::New,
        };
        let writes = Some(WriteOpening { now: NOW, terms, loan: Some((layout, room)) });
        self.cache.open(Opening { until: UNTIL, unit: 512, size: SIZE, writes });
    }

    /// The way of a request, which is then given up.
    fn way(&self, range: Range<u64>, is_write: bool, now: Instant) -> &'static str {
        match self.cache.route(range, is_write, now) {
            Route::Cached(io) if io.needs_entry() => "logged",
            Route::Cached(_) => "direct",
            Route::LookUp => "look up",
            Route::Core => "core",
        }
    }

    fn begin(&self, range: Range<u64>) -> CachedIo {
        let data = vec![0; (range.end - range.start) as usize];
        let mut write = self.cache.begin(range, true, NOW).expect("it is cached");
        assert!(!write.needs_entry() || write.log_copy(&data));
        write
    }

    /// Returns the first block on the LUN.
    fn write(&self, range: Range<u64>) -> u64 {
        let write = self.begin(range);
        let address = write.segments[0].at.expect("it is allocated") / B;
        assert!(write.complete());
        address
    }
}

fn whole_run(mask: u64) -> MapEntry {
    MapEntry::with_run(BlockNo(640), 64, mask)
}

fn first_block_of(index: u64) -> Range<u64> {
    index * EXTENT..index * EXTENT + B
}

#[test]
fn segments_are_merged_and_judged_by_their_addresses() {
    let mut segments = Vec::new();
    for (at, len) in [(None, 4), (None, 4), (Some(12), 4), (Some(16), 4)] {
        add_segment(&mut segments, at, len);
    }
    assert_eq!(segments, [Segment { at: None, len: 8 }, Segment { at: Some(12), len: 8 }]);
    assert_eq!([4, 8].map(|unit| are_aligned(&segments, unit)), [true, false]);
    assert_eq!([20, 19].map(|size| are_inside(&segments, size)), [true, false]);
    assert!(!are_inside(&[Segment { at: Some(u64::MAX), len: 1 }], u64::MAX));
}

#[test]
fn no_request_begins_beyond_the_lease_the_file_or_the_terms() {
    let rig = Rig::new(8);
    let last = SIZE - B..SIZE;
    let beyond = SIZE..SIZE + B;
    assert_eq!(
        [last.clone(), beyond.clone()].map(|at| rig.way(at, false, NOW)),
        ["direct", "look up"]
    );
    assert_eq!([last, beyond].map(|at| rig.way(at, true, NOW)), ["logged", "core"]);
    assert_eq!([false, true].map(|is_write| rig.way(0..B, is_write, UNTIL)), ["look up"; 2]);
    rig.open(B..2 * B, 8);
    let ways = [0, 1, 2].map(|block| rig.way(block * B..(block + 1) * B, true, NOW));
    assert_eq!(ways, ["core", "logged", "core"]);
}

#[test]
fn an_uncommitted_block_is_overwritten_with_an_entry_but_only_right_after_its_load() {
    let rig = Rig::new(0);
    rig.load(0, whole_run(1), false);
    assert_eq!(rig.way(0..B, true, NOW), "look up");
    let access = FileIo { range: 0..B, is_write: true };
    let Route::Cached(mut write) = rig.cache.route_again(&access, NOW) else { panic!("a miss") };
    assert!(write.log_copy(&[0; B as usize]) && write.complete());
    assert_eq!(rig.cache.changed_count(), 0, "an overwrite needs no room, and changes no map");
}

#[test]
fn first_writes_change_no_more_extents_than_there_is_room_for() {
    let rig = Rig::new(2);
    for range in [first_block_of(0), B..2 * B, first_block_of(1)] {
        rig.write(range);
    }
    assert_eq!(rig.way(first_block_of(2), true, NOW), "look up");
    assert_eq!((rig.cache.changed_extents(), rig.cache.growth()), (vec![0, 1], 3));
}

/// A placement would move an extent that has so many runs.
#[test]
fn a_first_write_to_space_that_the_extent_has_needs_no_placement() {
    let rig = Rig::new(8);
    let runs = (0..9).map(|n| MapRun { first: 4 * n, len: 4, start: BlockNo(640 + 8 * n) });
    rig.load(0, MapEntry { runs: runs.collect(), mask: 0xFFFF0, zeroes: 0 }, true);
    assert_eq!(rig.write(0..B), 640);
    assert_eq!(rig.way(63 * B..64 * B, true, NOW), "core");
}

#[test]
fn a_stream_gets_a_whole_extent_once_it_has_filled_one() {
    for (first, is_whole) in [(0, true), (1, false)] {
        let rig = Rig::new(8);
        rig.load(0, whole_run(u64::MAX), true);
        rig.write(first * B..EXTENT);
        assert_eq!(rig.write(first_block_of(1)) == WHOLE_EXTENTS, is_whole);
    }
}

/// A second note of the same write would begin a new stream, which hides the long one.
#[test]
fn a_write_that_misses_the_cache_counts_once_for_its_stream() {
    let rig = Rig::new(8);
    rig.load(0, whole_run(u64::MAX), true);
    rig.write(0..EXTENT);
    rig.cache.forget(1);
    let access = FileIo { range: first_block_of(1), is_write: true };
    assert_eq!(rig.way(access.range.clone(), true, NOW), "look up");
    rig.load(1, MapEntry::default(), true);
    assert!(matches!(rig.cache.route_again(&access, NOW), Route::Cached(_)));
    assert_eq!(rig.cache.growth(), 64);
}

#[test]
fn a_write_does_not_count_as_logged_if_the_log_is_disarmed_meanwhile() {
    let rig = Rig::new(8);
    let in_flight = rig.begin(0..B);
    let mut filling = rig.cache.begin(B..2 * B, true, NOW).unwrap();
    rig.file.notes().disarms = Some(Arc::clone(&rig.log));
    assert!(!filling.log_copy(&[0; B as usize]) && !in_flight.complete());
}

#[test]
fn memory_is_reserved_ahead_only_after_a_logged_write() {
    let rig = Rig::new(8);
    rig.load(1, whole_run(1), true);
    assert!(rig.cache.reserve_ahead(B).is_none());
    rig.write(0..B);
    let mut space = rig.cache.reserve_ahead(B).expect("the last write was logged");
    assert!(!rig.begin(first_block_of(1)).begin_entry(&mut space), "an overwrite needs none");
    assert!(rig.cache.reserve_ahead(B).is_none());
    rig.write(B..2 * B);
    rig.cache.clear();
    assert!(rig.cache.reserve_ahead(B).is_none());
}

#[test]
fn the_core_is_asked_once_to_replenish_room_blocks_or_the_log() {
    let shortages: [fn(&Rig); 3] = [
        |rig| _ = rig.write(first_block_of(2)),
        |rig| assert!(rig.cache.pool.take(2).is_none()),
        |rig| make_flush_due(&rig.log),
    ];
    for cause_shortage in shortages {
        let rig = Rig::new(4);
        (0..2).for_each(|index| _ = rig.write(first_block_of(index)));
        assert!(!rig.cache.begin_replenishing(), "half of the room is left");
        cause_shortage(&rig);
        assert!(rig.cache.begin_replenishing() && !rig.cache.begin_replenishing());
        rig.cache.end_replenishing();
        rig.cache.clear();
        assert!(!rig.cache.begin_replenishing(), "it has no loan");
    }
}

#[test]
fn the_clean_mark_lasts_as_long_as_the_lease_and_the_map() {
    let rig = Rig::new(8);
    rig.cache.set_clean(NOW, &rig.log);
    assert_eq!([Instant(9), NOW].map(|now| rig.cache.is_clean(now)), [true, false]);
    rig.open(0..SIZE, 8);
    assert!(rig.cache.is_clean(NOW));
    rig.cache.clear();
    assert!(!rig.cache.is_clean(NOW));
}

#[test]
fn one_commit_of_the_times_follows_the_flushes_of_a_period() {
    let cache = MapCache::default();
    let flushes = [NOW, NOW + TIMES_DELAY / 2, NOW + TIMES_DELAY];
    assert_eq!(flushes.map(|now| cache.note_flush(now)), [true, false, true]);
}

#[test]
fn a_load_leaves_out_an_extent_with_a_queued_change() {
    let rig = Rig::new(8);
    rig.write(0..B);
    rig.cache.forget(0);
    rig.load(0, MapEntry::default(), true);
    assert_eq!(rig.cache.missing(0..3), [0]);
    rig.load(REGION + 1, MapEntry::default(), true);
    assert_eq!(rig.cache.missing(REGION..REGION + 3), [REGION, REGION + 2]);
}

#[test]
fn the_end_of_a_loan_ends_its_writes_and_discards_their_changes() {
    let rig = Rig::new(8);
    rig.load(1, whole_run(1), true);
    rig.write(0..B);
    rig.cache.end_loan();
    assert_eq!((rig.cache.changed_count(), rig.way(first_block_of(1), true, NOW)), (0, "look up"));
    assert_eq!(rig.cache.pool.take(1), None, "R12: the core frees those blocks");
}

#[test]
fn an_idle_writer_is_closed_although_it_reads() {
    let rig = Rig::new(8);
    let _read = rig.cache.begin(0..B, false, NOW).unwrap();
    let times = [NOW + WRITER_IDLE / 2, NOW + WRITER_IDLE];
    assert_eq!(times.map(|now| rig.cache.close_if_idle(now)), [true, false]);
}

#[test]
fn an_idle_writer_counts_until_the_core_has_taken_its_changes() {
    let rig = Rig::new(8);
    rig.write(0..B);
    assert!(rig.cache.close_if_idle(NOW + WRITER_IDLE));
    assert!(rig.cache.take_change(0).is_some() && !rig.cache.close_if_idle(NOW + WRITER_IDLE));
}

#[test]
fn first_writes_to_an_extent_may_begin_in_any_order_and_outlast_its_map() {
    let rig = Rig::new(8);
    let writes = [2, 0, 4].map(|block| rig.begin(block * B..(block + 1) * B));
    let segments = rig.begin(0..5 * B).segments.clone();
    let addresses = segments.iter().map(|segment| segment.at.unwrap() / B);
    assert_eq!(Vec::from_iter(addresses), [1001, 1003, 1000, 1004, 1002]);
    rig.cache.forget(0);
    assert!(writes.into_iter().all(|write| !write.needs_entry() && write.complete()));
    assert_eq!(rig.cache.take_change(0).unwrap().written, 0b10101);
}

#[test]
fn an_exclusive_extent_waits_only_for_the_writes_to_it() {
    let rig = Rig::new(8);
    let caches = MapCaches::default();
    caches.add(&rig.cache);
    let _write = rig.begin(B..2 * B);
    let is_drained = |block| caches.drain_writes(&(block * B..(block + 1) * B)).now_or_never();
    assert_eq!([0, 1, 2].map(is_drained), [Some(()), None, Some(())]);
}

#[test]
fn an_anchored_disk_takes_whole_sectors_under_its_lease_and_is_drained_of_writes() {
    let rig = Rig::new(8);
    let mut map = AnchoredMap::default();
    map.push(EXTENT, SIZE);
    rig.cache.extend_anchored(map);
    for is_write in [false, true] {
        let requests = [(512, NOW), (512, UNTIL), (511, NOW)];
        let ways = requests.map(|(len, now)| rig.way(0..len, is_write, now));
        assert_eq!(ways, ["direct", "look up", "core"]);
        let request = rig.cache.begin(0..B, is_write, NOW).unwrap();
        assert_eq!(request.segments, [Segment { at: Some(EXTENT), len: B }]);
        assert_eq!(rig.cache.drain(|access| access.is_write).now_or_never().is_none(), is_write);
    }
    rig.cache.lock().close_writes();
    assert_eq!([false, true].map(|is_write| rig.way(0..B, is_write, NOW)), ["direct", "look up"]);
}

#[test]
fn a_registration_waits_for_a_record_in_flight() {
    let rig = Rig::new(8);
    let caches = MapCaches::default();
    caches.add(&rig.cache);
    open_log(&rig.log, 64);
    rig.write(0..B);
    rig.cache.note_flush(NOW);
    let (record, _) = rig.cache.begin_record(NOW, |len| vec![0; len]).expect("it is due");
    assert_eq!(caches.drain_all_writes().now_or_never(), None);
    assert!(record.complete());
    assert_eq!(caches.drain_all_writes().now_or_never(), Some(()));
}

#[test]
fn a_record_is_sent_soon_after_a_flush_and_counts_as_a_write() {
    let rig = Rig::new(8);
    open_log(&rig.log, 64);
    let record = |now| rig.cache.begin_record(now, |len| vec![0; len]).map(|(record, _)| record);
    rig.write(0..B);
    assert!(record(NOW).is_none(), "its client has never flushed");
    let flush = rig.cache.begin_record_flush(NOW).expect("the write has a record");
    assert!(record(NOW + Duration::from_millis(50)).is_none());
    let sent = record(NOW + Duration::from_millis(49)).expect("it is due");
    assert_eq!((sent.segments.len(), sent.segments[0].len, sent.until), (1, 2 * B, UNTIL));
    assert!(rig.cache.drain(|access| access.is_write).now_or_never().is_none());
    assert_eq!(rig.cache.writes_to(&(0..SIZE)), 0);
    drop(sent);
    assert!(record(NOW).expect("it is sent again").complete());
    assert_eq!((flush.step(), rig.cache.is_in_use()), (FlushStep::FlushLun, false));
    assert_eq!([NOW, UNTIL].map(|now| rig.cache.may_flush_records(now)), [true, false]);

    rig.write(B..2 * B);
    rig.cache.note_flush(UNTIL);
    assert!(record(UNTIL).is_none(), "the lease has expired");
    let later = NOW + Duration::from_secs(1);
    rig.cache.note_flush(later);
    assert!(record(later).is_some());
    rig.cache.lock().terms.may_flush = false;
    assert!(!rig.cache.may_flush_records(NOW));
}

#[test]
fn a_recorded_write_beside_a_plain_one_to_its_bytes_needs_a_commit() {
    for (plain, needs_commit) in [(0..B, false), (B..2 * B, true), (65 * B..66 * B, false)] {
        let rig = Rig::new(8);
        open_log(&rig.log, 64);
        rig.load(0, whole_run(u64::MAX), true);
        rig.load(1, whole_run(2), true);
        let _reading = rig.cache.begin(B..2 * B, false, NOW).expect("it is cached");
        let _writing = rig.begin(plain.clone());
        rig.write(60 * B..65 * B);
        rig.write(B..2 * B);
        assert_eq!(rig.cache.begin_record_flush(NOW).is_none(), needs_commit, "{plain:?}");
    }
}
