//! The records by themselves. `tests/flush_logs.rs` has them in a volume.

use futures_util::FutureExt as _;

use super::FlushStep::{Commit, FlushLun, Send, Wait};
use super::*;
use crate::log_buffer::Entry;
use crate::log_buffer::layout::EntryKind;
use crate::log_buffer::tests::{armed, begin, space, write};

const B: u64 = BLOCK as u64;
const VOLUME: VolumeId = VolumeId([7; 16]);
const LAYER: LayerRef = LayerRef { addr: BlockNo(2050), birth: 4 };
const START: u64 = 1 << 20;

fn place(blocks: u32) -> FlushLog {
    FlushLog { at: BlockNo(9000), blocks, start: START }
}

pub(crate) fn open_log(log: &LogBuffer, blocks: u32) {
    log.open_flush_log(VOLUME, LAYER, place(blocks));
    log.begin_records(place(blocks));
}

fn opened(blocks: u32) -> Arc<LogBuffer> {
    let (log, _) = armed();
    open_log(&log, blocks);
    log
}

/// The next record, and its head.
fn take(log: &Arc<LogBuffer>) -> Option<(SentRecord, FlushRecord)> {
    let (record, bytes) = log.take_record(|len| vec![0xee; len])?;
    let head = FlushRecord::decode(&bytes[..BLOCK], VOLUME, record.runs[0].0).expect("a head");
    assert!(!bytes[BLOCK..].contains(&0xee), "no byte of an earlier request stays");
    assert_eq!(record.runs.iter().map(|(_, len)| len * B).sum::<u64>(), bytes.len() as u64);
    Some((record, head))
}

/// Writes all records. Returns their numbers of writes.
fn send_all(log: &Arc<LogBuffer>) -> Vec<usize> {
    let send = |(record, head): (SentRecord, FlushRecord)| {
        record.complete();
        head.writes.len()
    };
    std::iter::from_fn(|| take(log)).map(send).collect()
}

fn cut(log: &LogBuffer) -> Cut {
    log.cut().now_or_never().expect("no change is in flight").expect("it has a log")
}

fn commit(log: &LogBuffer) {
    let flush = log.start_flush();
    log.retire(cut(log));
    log.drop_flushed(log.extend_flush(flush));
}

fn step(log: &Arc<LogBuffer>) -> FlushStep {
    log.begin_record_flush().map_or(Commit, |flush| flush.step())
}

#[test]
fn a_replay_finds_the_data_of_all_writes_of_a_record() {
    let log = opened(8);
    write(&log, 512, 512);
    write(&log, 8 * B, B);
    let (_, bytes) = log.take_record(|len| vec![0xee; len]).expect("a record");
    assert_eq!(bytes.len(), 3 * BLOCK);
    let head = FlushRecord::decode(&bytes[..BLOCK], VOLUME, place(8).at).expect("a head");
    assert_eq!(head.writes, [512..1024, 8 * B..9 * B]);
    let (first, second) = head.checked_data(&bytes[BLOCK..]).expect("its data").split_at(512);
    assert_eq!(second, [first[0] + 1; BLOCK], "each has the bytes of its own page");
}

#[test]
fn a_flush_waits_for_the_records_up_to_that_of_the_last_published_entry() {
    let log = opened(64);
    let slow = begin(&log, 0, B);
    assert_eq!(step(&log), FlushLun);
    let (first, _) = take(&log).expect("a record");
    write(&log, B, B);
    assert_eq!(step(&log), Send);
    let (second, _) = take(&log).expect("a record");
    assert_eq!(step(&log), Wait);
    second.complete();
    assert!(slow.publish());
    let flush = log.begin_record_flush().expect("all have records");
    write(&log, 2 * B, B);
    assert_eq!(flush.step(), Wait);
    let mut ended = Box::pin(log.ended.notified());
    drop(first);
    assert_eq!((flush.step(), (&mut ended).now_or_never()), (Send, Some(())));
    let (first, head) = take(&log).expect("it is sent again");
    assert_eq!((head.position, head.flushed), (START, START));
    first.complete();
    assert_eq!((flush.step(), step(&log)), (FlushLun, Send));
    let earlier = RecordFlush { buffer: Arc::clone(&log), needed: START, ..flush };
    flush.finish();
    earlier.finish();
    assert_eq!(take(&log).expect("a record").1.flushed, START + 3);
    assert_eq!([log.take_flush_count(), log.take_flush_count()], [2, 0]);
}

#[test]
fn each_change_that_a_record_cannot_vouch_for_needs_a_commit() {
    type Change = fn(&Arc<LogBuffer>);
    let changes: [(Change, bool); 7] = [
        (|log| write(log, 0, RECORDED_MAX), false),
        (|log| write(log, 0, RECORDED_MAX + 512), true),
        (|log| assert!(space(log, 0).begin(EntryKind::Zero, 0, B).expect("armed").publish()), true),
        (|log| drop(begin(log, 0, B)), true),
        (
            |log| assert!([0, 512].map(|at| begin(log, at, B)).map(Entry::publish) == [true; 2]),
            true,
        ),
        (|log| assert!([B, 0, 2 * B].map(|at| begin(log, at, B)).map(Entry::publish)[0]), false),
        (|log| (0..2).for_each(|_| write(log, 0, B)), false),
    ];
    for (number, (change, needs_commit)) in changes.into_iter().enumerate() {
        let log = opened(64);
        change(&log);
        assert_eq!(step(&log) == Commit, needs_commit, "{number}");
        commit(&log);
        assert_eq!((step(&log), send_all(&log)), (FlushLun, vec![]), "{number}");
    }
}

#[test]
fn no_commit_brings_back_records_that_were_given_up() {
    let log = opened(64);
    log.give_up_records();
    write(&log, 0, B);
    commit(&log);
    assert_eq!(step(&log), Commit);
}

#[test]
fn records_resume_with_the_cut_of_the_commit_that_a_change_needs() {
    let (log, _) = armed();
    write(&log, 0, B);
    open_log(&log, 64);
    write(&log, B, B);
    assert_eq!((step(&log), send_all(&log)), (Commit, vec![]));
    let flush = log.start_flush();
    let cut = cut(&log);
    write(&log, 2 * B, B);
    log.retire(cut);
    assert_eq!(step(&log), Commit, "the replay of the redo log could still change the order");
    log.drop_flushed(flush);
    assert_eq!((step(&log), send_all(&log)), (Send, vec![1]));
}

#[test]
fn a_cut_ends_the_last_record_and_waits_for_the_changes_before_it() {
    let log = opened(64);
    let slow = begin(&log, 0, B);
    let flush = log.start_flush();
    let mut cutting = Box::pin(log.cut());
    assert!((&mut cutting).now_or_never().is_none());
    let later = begin(&log, B, B);
    assert!(slow.publish());
    let older = cutting.now_or_never().flatten().expect("it waits for no later change");
    assert_eq!((older.position, log.is_start_before(older)), (START + 2, true));
    log.retire(older);
    assert!(!log.is_start_before(older));
    assert_eq!(log.extend_flush(flush).upto, 2);
    assert_eq!(take(&log).expect("a record").1.position, START + 2);
    assert!(later.publish());
    commit(&log);
    log.retire(older);
    assert_eq!(log.extend_flush(flush).upto, 3, "commits may end in any order");
    assert!(!log.is_start_before(Cut { position: START + 4, ..older }));
}

#[test]
fn a_place_is_reused_only_when_its_record_is_retired_and_not_in_flight() {
    for is_in_flight in [false, true] {
        let log = opened(8);
        write(&log, 0, B);
        let late = take(&log).filter(|_| is_in_flight);
        commit(&log);
        assert_eq!(step(&log), FlushLun);
        write(&log, B, 2 * B);
        assert_eq!(send_all(&log), [1]);
        write(&log, 4 * B, B);
        assert_eq!(step(&log), if is_in_flight { Commit } else { Send });
        drop(late);
        assert_eq!(send_all(&log).len(), usize::from(!is_in_flight), "a retired one is not resent");
        write(&log, 5 * B, B);
        assert_eq!(step(&log), Commit, "it is full");
    }
}

#[test]
fn live_records_leave_a_place_for_each_block_that_they_touch() {
    for (blocks, expected) in [(8, Commit), (9, Send)] {
        let log = opened(blocks);
        for _ in 0..2 {
            write(&log, B - 512, 1024);
            write(&log, 3 * B + 512, 3 * B - 1024);
            assert_eq!(step(&log), expected, "{blocks}");
            commit(&log);
        }
    }
}

#[test]
fn records_are_bounded_in_size_and_number() {
    let log = opened(1024);
    (0..=RECORD_WRITES as u64).for_each(|sector| write(&log, sector * 512, 512));
    assert_eq!(send_all(&log), [RECORD_WRITES, 1]);
    (0..4 * UNSENT_MAX).for_each(|_| write(&log, 0, RECORDED_MAX));
    assert_eq!(step(&log), Send);
    write(&log, 0, B);
    assert_eq!((step(&log), send_all(&log)), (Commit, vec![4; UNSENT_MAX]));
}

#[test]
fn a_commit_is_due_when_the_log_is_more_than_half_full() {
    let log = opened(14);
    write(&log, 0, 3 * B);
    assert!(!log.take_flush_request());
    write(&log, 0, B);
    assert!(log.take_flush_request());
    let cut = cut(&log);
    assert!(!log.is_flush_due(), "one has begun");
    log.retire(cut);
    assert!(!log.is_flush_due());
}

#[test]
fn a_disarmed_log_sends_nothing_and_lets_nothing_bypass_it() {
    type End = fn(&LogBuffer);
    let ends: [End; 3] =
        [|log| assert_eq!(log.disarm(), 2), LogBuffer::detach, LogBuffer::stop_records];
    for end in ends {
        let log = opened(64);
        write(&log, 0, B);
        assert!(!log.is_flush_log_closing() && log.is_range_durable(1 << 30, B));
        end(&log);
        assert!(log.is_flush_log_closing() && !log.is_range_durable(1 << 30, B));
        assert_eq!((step(&log), send_all(&log)), (Commit, vec![]));
    }
    let log = Arc::<LogBuffer>::default();
    open_log(&log, 64);
    assert!(log.is_flush_log_closing());
}

#[test]
fn nothing_of_a_closed_log_counts_for_the_next() {
    let log = opened(64);
    write(&log, 0, B);
    let flush = log.begin_record_flush().expect("a record");
    let cut = cut(&log);
    let slow = begin(&log, B, B);
    let mut ended = Box::pin(log.ended.notified());
    log.end_flush_log();
    assert!(!log.has_flush_log() && (&mut ended).now_or_never().is_some());
    let next = FlushLog { start: 0, ..place(64) };
    log.open_flush_log(VOLUME, LAYER, next);
    log.begin_records(next);
    assert!(slow.publish() && log.has_flush_log());
    assert_eq!((flush.step(), log.is_start_before(cut)), (Commit, false));
    commit(&log);
    let _unpublished = begin(&log, 0, B);
    assert_eq!(step(&log), FlushLun);
}

#[test]
#[should_panic(expected = "no record lands in freed blocks")]
fn a_log_is_not_closed_with_a_record_in_flight() {
    let log = opened(64);
    write(&log, 0, B);
    let _never_ends = std::mem::ManuallyDrop::new(take(&log));
    log.stop_records();
}
