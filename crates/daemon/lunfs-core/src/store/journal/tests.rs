//! The live journal, request by request. Its group starts at block 0.

use std::ops::Range;

use lunfs_format::{JOURNAL_HEADERS, JOURNAL_RING, RecordEntry, RecordHead, peek_header};

use super::*;
use crate::device::HANG_MAX;
use crate::device::tests::manual::{DONE, FAILED, ManualEnv, Op, Task, leased_device};
use crate::store::cache::{Cache, Cached, Meta};

const VOLUME: VolumeId = VolumeId([1; 16]);
const RING: u64 = 150;
/// The first of the blocks that the tests change. Each is covered by a lock of the same number.
const HOME: u64 = 1000;
const RUN: Freed = Freed { start: BlockNo(HOME), len: 1, epoch: 1 };
/// The writes of the first and second tail.
const TAILS: [Op; 2] = [Op::WriteFua(JOURNAL_HEADERS[1], 1), Op::WriteFua(JOURNAL_HEADERS[0], 1)];

struct Fixture {
    device: Device,
    env: Rc<ManualEnv>,
    journal: Rc<Journal>,
    cache: RefCell<Cache>,
}

async fn begin(device: &Device) -> Result<Journal> {
    Journal::begin(device, VOLUME, Holder::default(), BlockNo(0), JOURNAL_RING + RING, 0).await
}

fn fixture() -> Fixture {
    let (device, env) = leased_device();
    let journal = Rc::new(env.serve_all(begin(&device)).0.expect("begin"));
    Fixture { device, env, journal, cache: RefCell::default() }
}

fn ring_write(position: u64, len: u64) -> Op {
    Op::WriteFua(JOURNAL_RING + position, len)
}

impl Fixture {
    fn change(&self, blocks: Range<u64>) {
        for at in blocks.map(|n| BlockNo(HOME + n)) {
            let (mut cache, version) = (self.cache.borrow_mut(), Version::default());
            if cache.get(at).is_none() {
                cache.put(at, Cached { meta: Meta::Node(Rc::default()), lock: at, version });
            }
            self.journal.add([(at, at, version)], [], []);
        }
    }

    async fn record(&self) -> Result<()> {
        self.journal.write_record(self.journal.take_turn().await, &self.device, &self.cache).await
    }

    async fn checkpoint(&self) -> Result<()> {
        self.journal.checkpoint(&self.device).await
    }

    async fn checkpoint_lock(&self, n: u64) -> Result<()> {
        self.journal.checkpoint_locks(&self.device, &BTreeSet::from([BlockNo(HOME + n)])).await
    }

    /// The requests of a successful operation.
    fn run(&self, operation: impl Future<Output = Result<()>>) -> Vec<Op> {
        let (done, ops) = self.env.serve_all(operation);
        done.expect("the LUN is healthy");
        ops
    }

    fn log(&self, blocks: Range<u64>) -> Vec<Op> {
        self.change(blocks);
        self.run(self.record())
    }

    fn admit(&self, blocks: u64) -> Task<'_, Result<Admission>> {
        Task::start(self.journal.admit(&self.device, blocks))
    }

    /// The commit task, once it has consumed earlier wake-ups.
    fn idle_committer(&self) -> Task<'_, ()> {
        drop(Task::start(self.journal.wait_for_work()));
        let mut committer = Task::start(self.journal.wait_for_work());
        assert!(committer.is_waiting());
        committer
    }

    fn is_checkpointed(&self, n: u64) -> bool {
        self.journal.is_checkpointed(BlockNo(HOME + n))
    }
}

#[test]
fn a_journal_begins_only_with_both_headers() {
    let (device, env) = leased_device();
    let mut task = Task::start(begin(&device));
    env.serve(&mut task, TAILS[0], DONE);
    env.serve(&mut task, TAILS[1], FAILED);
    assert!(task.finish().is_err());
}

#[test]
fn an_idle_journal_does_no_io() {
    let f = fixture();
    let journal = &f.journal;
    assert!(!journal.has_running() && !journal.needs_commit() && !journal.needs_checkpoint());
    assert_eq!([f.run(f.record()), f.run(f.checkpoint()), f.run(f.checkpoint_lock(0))], [[]; 3]);
    assert!(f.run(journal.commit(&f.device)).is_empty() && journal.is_empty());
}

/// R9. Eviction and unmount would otherwise drop the only copy of a change.
#[test]
fn a_change_advances_only_as_its_requests_succeed() {
    let steps = [Op::Flush, ring_write(0, 2), Op::Write(HOME, 1), Op::Flush, TAILS[0]];
    for successes in 0..=steps.len() {
        let f = fixture();
        f.run(f.device.flush());
        f.journal.order_after_lock_write(&f.device);
        f.change(0..1);
        assert!(!f.is_checkpointed(0) && !f.journal.is_empty() && f.is_checkpointed(1));
        let mut commit = Task::start(f.journal.commit(&f.device));
        let mut task = Task::start(async { f.record().await.and(f.checkpoint().await) });
        for (step, op) in steps.into_iter().enumerate().take(successes + 1) {
            f.env.serve(&mut task, op, if step < successes { DONE } else { FAILED });
            let state = (commit.is_waiting(), f.is_checkpointed(0), f.journal.is_empty());
            assert_eq!(state, (step < 2, step == 4, false), "during {op:?}");
        }
        assert_eq!([task.finish().is_ok(), f.journal.is_empty()], [successes == steps.len(); 2]);
        assert_eq!((commit.finish().is_ok(), f.is_checkpointed(0)), (successes > 1, successes > 3));
    }
}

#[test]
fn a_change_during_a_commit_waits_for_the_next_record_and_its_own_flush() {
    let f = fixture();
    f.journal.order_after_lock_write(&f.device);
    f.change(0..1);
    let mut record = Task::start(f.record());
    f.journal.order_after_lock_write(&f.device);
    f.change(1..2);
    let mut second = Task::start(f.journal.commit(&f.device));
    let first = Task::start(f.journal.commit_to(&f.device, 1));
    f.env.serve(&mut record, Op::Flush, DONE);
    f.env.serve(&mut record, ring_write(0, 2), DONE);
    assert!(record.finish().is_ok() && first.finish().is_ok());
    assert!(f.journal.needs_commit() && second.is_waiting());
    assert_eq!(f.run(f.record()), [Op::Flush, ring_write(2, 2)]);
    assert!(second.finish().is_ok() && !f.journal.needs_commit());
}

/// R44.
#[test]
fn a_record_is_written_beside_an_earlier_one_and_is_durable_only_after_it() {
    let f = fixture();
    f.change(0..1);
    let first = Task::start(f.record());
    f.change(1..2);
    let mut second = Task::start(f.record());
    assert_eq!(f.env.in_flight(), [ring_write(0, 2), ring_write(2, 2)]);
    f.env.complete(1, DONE);
    assert!(second.is_waiting() && !f.journal.is_durable(1));
    assert!(!f.journal.is_checkpointed(BlockNo(HOME + 1)));
    f.env.complete(0, DONE);
    assert!(first.finish().is_ok() && second.finish().is_ok() && f.journal.is_durable(2));
    assert_eq!(f.log(2..3), [ring_write(4, 2)]);
}

#[test]
fn a_commit_is_due_on_request_or_at_half_a_record() {
    let half = RECORD_IMAGES_MAX as u64 / 2;
    for trigger in 0..3 {
        let f = fixture();
        f.change(1..half);
        assert!(f.journal.has_running() && !f.journal.needs_commit());
        let committer = f.idle_committer();
        match trigger {
            0 => f.change(0..1),
            1 => assert!(Task::start(f.journal.commit(&f.device)).is_waiting()),
            _ => assert!(f.admit(RING).is_waiting()),
        }
        committer.finish();
        assert!(f.journal.needs_commit());
    }
}

#[test]
fn a_checkpoint_is_due_above_a_third_of_the_ring() {
    for (len, is_due) in [(RING / 3, false), (RING / 3 + 1, true)] {
        let f = fixture();
        assert_eq!(f.log(1..len), [ring_write(0, len)]);
        assert_eq!(f.journal.needs_checkpoint(), is_due);
    }
}

#[test]
fn admission_counts_every_use_of_the_ring_and_room_for_heads() {
    let f = fixture();
    f.log(0..9);
    f.change(0..19);
    let mut record = Task::start(f.record());
    f.change(0..30);
    f.journal.add([], (0..32).map(|n| Revoked(BlockNo(n))), []);
    let admitted = f.admit(40).finish().expect("admit");
    let heads = 16;
    let left = RING - 10 - 20 - 30 - admitted.blocks() - heads;
    assert!(f.admit(left).finish().is_ok() && f.admit(left + 1).is_waiting());
    f.env.serve(&mut record, ring_write(10, 20), DONE);
    assert!(record.finish().is_ok());
    assert!(f.admit(left).finish().is_ok() && f.admit(left + 1).is_waiting());
}

#[test]
fn an_oversized_reservation_waits_for_an_empty_journal() {
    let f = fixture();
    f.change(0..1);
    let mut first = f.admit(RING);
    f.run(f.record());
    assert!(first.is_waiting() && f.journal.needs_checkpoint());
    f.run(f.checkpoint());
    let first = first.finish().expect("admit");
    assert!(!f.journal.needs_checkpoint());
    let mut second = f.admit(RING);
    assert!(second.is_waiting());
    drop(first);
    let second = second.finish().expect("admit");
    let third = f.admit(RING);
    f.device.self_fence("claimed");
    drop(second);
    assert!(third.finish().is_err());
}

#[test]
fn a_wrapped_record_is_durable_only_with_both_parts() {
    let near_the_end = || {
        let f = fixture();
        assert_eq!(f.log(0..RING - 6), [ring_write(0, RING - 3)]);
        f.run(f.checkpoint());
        f
    };
    let f = near_the_end();
    assert_eq!([f.log(0..2), f.log(0..2)], [[ring_write(RING - 3, 3)], [ring_write(0, 3)]]);
    for replies in [[DONE, DONE], [DONE, FAILED], [FAILED, DONE]] {
        let (f, is_durable) = (near_the_end(), replies == [DONE, DONE]);
        f.change(0..4);
        let mut record = Task::start(f.record());
        assert_eq!(f.env.in_flight(), [ring_write(RING - 3, 3), ring_write(0, 2)]);
        for reply in replies {
            assert!(record.is_waiting());
            f.env.complete(0, reply);
        }
        assert_eq!(record.finish().is_ok(), is_durable);
    }
}

#[test]
fn a_revoke_is_logged_and_drops_the_images_of_its_block() {
    let f = fixture();
    f.log(0..1);
    f.change(0..1);
    f.journal.add([], [Revoked(BlockNo(HOME))], []);
    let mut record = Task::start(f.record());
    let bytes = f.env.serve(&mut record, ring_write(2, 1), DONE);
    let head = RecordHead::decode(&bytes, VOLUME, BlockNo(JOURNAL_RING + 2)).expect("decode");
    assert_eq!(head.entries, [RecordEntry::Revoke { block: BlockNo(HOME) }]);
    assert_eq!((head.sequence, head.durable, record.finish().is_ok()), (2, 1, true));
    assert_eq!(f.run(f.checkpoint()), [Op::Flush, TAILS[0]]);
}

/// R12.
#[test]
fn freed_space_waits_for_its_record_and_for_the_checkpoint_in_flight() {
    let f = fixture();
    let mut reuse = Task::start(f.journal.wait_for_freed());
    f.log(0..1);
    f.journal.add([], [], [RUN]);
    let mut record = Task::start(f.record());
    f.env.serve(&mut record, ring_write(2, 1), DONE);
    assert!(reuse.is_waiting() && Task::start(f.journal.take_freed()).finish().is_empty());
    let mut checkpoint = Task::start(f.checkpoint_lock(0));
    assert!(record.finish().is_ok() && !reuse.is_waiting());
    let mut freed = Task::start(f.journal.take_freed());
    for op in [Op::Write(HOME, 1), Op::Flush] {
        f.env.serve(&mut checkpoint, op, DONE);
        assert!(freed.is_waiting());
    }
    assert!(checkpoint.finish().is_ok());
    assert_eq!(freed.finish(), [RUN]);
}

/// R9.
#[test]
fn a_record_written_during_a_checkpoint_is_left_to_the_next() {
    let f = fixture();
    f.log(0..1);
    let checkpoints = [(); 2].map(|()| Task::start(f.checkpoint()));
    f.change(0..1);
    let record = Task::start(f.record());
    f.env.complete(1, DONE);
    assert!(record.finish().is_ok());
    for ((n, mut task), tail) in (1..).zip(checkpoints).zip(TAILS) {
        let image = f.env.serve(&mut task, Op::Write(HOME, 1), DONE);
        assert_eq!(peek_header(&image).expect("decode").version.count, n);
        f.env.serve(&mut task, Op::Flush, DONE);
        let bytes = f.env.serve(&mut task, tail, DONE);
        let at = BlockNo(peek_header(&bytes).expect("decode").address);
        let header = JournalHeader::decode(&bytes, VOLUME, at).expect("decode");
        assert_eq!((header.tail_sequence, header.tail_position), (n + 1, 2 * n));
        assert_eq!((task.finish().is_ok(), f.journal.is_empty()), (true, n == 2));
    }
}

/// R6.
#[test]
fn queued_releases_share_a_checkpoint_and_repeat_it_if_it_is_cancelled() {
    let f = fixture();
    f.log(0..4);
    let [mut first, mut second, mut third] = [0, 1, 2].map(|n| Task::start(f.checkpoint_lock(n)));
    f.env.serve(&mut first, Op::Write(HOME, 1), DONE);
    f.env.serve(&mut first, Op::Flush, DONE);
    assert!(first.finish().is_ok() && f.is_checkpointed(0) && second.is_waiting());
    assert_eq!(f.env.in_flight(), [Op::Write(HOME + 1, 1), Op::Write(HOME + 2, 1)]);
    f.env.complete(0, DONE);
    f.env.complete(0, DONE);
    drop(second);
    f.env.serve(&mut third, Op::Write(HOME + 2, 1), DONE);
    f.env.serve(&mut third, Op::Flush, FAILED);
    assert!(third.finish().is_err() && !f.is_checkpointed(2));
}

#[test]
fn a_slow_checkpoint_restarts_the_watchdog_with_each_batch() {
    let f = fixture();
    f.log(0..CHECKPOINT_BATCH as u64 + 2);
    let mut task = Task::start(f.checkpoint());
    for batch in [CHECKPOINT_BATCH, 2, 1] {
        assert!(task.is_waiting() && f.device.is_working(Service::Place));
        assert_eq!(f.env.in_flight().len(), batch);
        f.env.advance(HANG_MAX);
        f.device.self_fence_if_hung();
        for _ in 0..batch {
            f.env.complete(0, DONE);
        }
    }
    f.env.serve(&mut task, TAILS[0], DONE);
    assert!(task.finish().is_ok() && !f.device.is_working(Service::Place));
}
