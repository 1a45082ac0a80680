//! Tests of the lock table against a per-byte model, and of cases that the model does not cover.

use lunfs_format::{Incarnation, LOCK_LAST, SlotNo};

use super::*;

/// File size in the model. Its last byte stands for `LOCK_LAST`.
const BYTES: usize = 12;

fn lock_owner(slot: u32, id: u64) -> LockOwner {
    LockOwner { host: Holder { slot: SlotNo(slot), incarnation: Incarnation(1) }, id }
}

fn request(lock_owner: LockOwner, first: u64, last: u64, mode: RangeMode) -> RangeLock {
    RangeLock {
        first,
        last,
        lock_owner,
        handle: 1,
        pid: 1,
        call: LockCall::Fcntl,
        mode,
        state: RangeState::Waiting,
    }
}

/// An owner's lock on one byte: mode and handle.
type Byte = Option<(RangeMode, u64)>;

/// Per-byte locks of each owner, and requests in order of arrival.
#[derive(Default)]
struct Model {
    held: BTreeMap<(LockOwner, u8), [Byte; BYTES]>,
    waiting: Vec<(u64, RangeLock)>,
    granted: BTreeMap<u64, RangeLock>,
}

fn bytes(lock: &RangeLock) -> std::ops::RangeInclusive<usize> {
    let at = |byte: u64| usize::try_from(byte).unwrap_or(usize::MAX).min(BYTES - 1);
    at(lock.first)..=at(lock.last)
}

impl Model {
    fn set(&mut self, lock: &RangeLock, mode: Option<RangeMode>) {
        let held = self.held.entry((lock.lock_owner, lock.call as u8)).or_default();
        held[bytes(lock)].fill(mode.map(|mode| (mode, lock.handle)));
    }

    fn close(&mut self, host: Holder, closed: ClosedOwner) {
        for ((lock_owner, call), held) in &mut self.held {
            for byte in held.iter_mut().filter(|_| lock_owner.host == host) {
                let matches = match closed {
                    ClosedOwner::Process(id) => {
                        (lock_owner.id, *call) == (id, LockCall::Fcntl as u8)
                    }
                    ClosedOwner::Handle(handle) => {
                        byte.is_some_and(|(_, through)| through == handle)
                    }
                };
                *byte = byte.filter(|_| !matches);
            }
        }
    }

    fn is_free(&self, request: &RangeLock) -> bool {
        let compatible = |other: Option<RangeMode>| match other {
            None => true,
            Some(other) => (other, request.mode) == (RangeMode::Read, RangeMode::Read),
        };
        let others = self.held.iter().filter(|((lock_owner, call), _)| {
            *lock_owner != request.lock_owner && *call == request.call as u8
        });
        let held = others.map(|(_, held)| {
            held[bytes(request)].iter().all(|byte| compatible(byte.map(|(mode, _)| mode)))
        });
        let granted = self.granted.values().map(|other| {
            other.lock_owner == request.lock_owner
                || other.call != request.call
                || compatible(Some(other.mode))
                || !bytes(request).any(|byte| bytes(other).contains(&byte))
        });
        held.chain(granted).all(|is_free| is_free)
    }

    fn mark_granted(&mut self) {
        for (number, request) in std::mem::take(&mut self.waiting) {
            if self.is_free(&request) {
                self.granted.insert(number, request);
            } else {
                self.waiting.push((number, request));
            }
        }
    }

    fn compare(&self, table: &RangeLocks) {
        let mut held: BTreeMap<(LockOwner, u8), [Byte; BYTES]> = BTreeMap::new();
        for (_, lock) in table.iter().filter(|(_, lock)| lock.state == RangeState::Held) {
            let of = held.entry((lock.lock_owner, lock.call as u8)).or_default();
            for byte in bytes(lock) {
                assert_eq!(
                    of[byte].replace((lock.mode, lock.handle)),
                    None,
                    "locked twice: {table:?}"
                );
            }
        }
        let mut expected = self.held.clone();
        expected.retain(|_, held| held.iter().any(Option::is_some));
        assert_eq!(held, expected);
        let numbers = |state| {
            let those = table.iter().filter(move |(_, lock)| lock.state == state);
            those.map(|(number, _)| number).collect::<Vec<_>>()
        };
        let waiting: Vec<u64> = self.waiting.iter().map(|(number, _)| *number).collect();
        assert_eq!(numbers(RangeState::Waiting), waiting);
        assert_eq!(numbers(RangeState::Granted), self.granted.keys().copied().collect::<Vec<_>>());
        for (number, lock) in table.iter() {
            let can_merge = |other: &RangeLock| {
                let is_alike = (other.mode, other.handle) == (lock.mode, lock.handle);
                is_held_by(lock, other) && is_held_by(other, lock) && is_alike
            };
            let twin = table.iter().find(|(n, o)| *n != number && can_merge(o) && touch(lock, o));
            assert_eq!(twin, None, "adjacent entries were not merged");
        }
    }
}

#[test]
fn random_operations_match_the_per_byte_model() {
    let mut random = fastrand::Rng::with_seed(7);
    let mut coverage = [0u32; 6];
    for _ in 0..400 {
        let (mut table, mut model) = (RangeLocks::default(), Model::default());
        for _ in 0..80 {
            let a = random.u64(..BYTES as u64);
            let b = random.u64(..BYTES as u64);
            let end = |byte: u64| if byte == BYTES as u64 - 1 { LOCK_LAST } else { byte };
            let mode = if random.u64(..2) == 0 { RangeMode::Read } else { RangeMode::Write };
            let owner = lock_owner(random.u32(..2), random.u64(..3));
            let call = if random.u64(..5) == 0 { LockCall::Flock } else { LockCall::Fcntl };
            let range =
                if call == LockCall::Flock { (0, LOCK_LAST) } else { (a.min(b), end(a.max(b))) };
            let handle = random.u64(..3);
            let request = RangeLock { call, handle, ..request(owner, range.0, range.1, mode) };
            let op = random.u64(..10);
            match op {
                0..5 => {
                    if call == LockCall::Flock {
                        let held = model.held.get(&(owner, call as u8)).and_then(|held| held[0]);
                        if held.is_some_and(|(held, _)| held != mode) {
                            model.set(&request, None);
                        }
                    }
                    table.prepare(&request);
                    let is_free = table.conflicts(&request).next().is_none();
                    assert_eq!(is_free, model.is_free(&request), "{request:?} in {table:?}");
                    if is_free {
                        table.lock(&request);
                        model.set(&request, Some(mode));
                        coverage[0] += 1;
                    } else if random.u64(..2) == 0 {
                        model.waiting.push((table.queue(&request), request));
                        coverage[1] += 1;
                    }
                }
                5..8 => {
                    table.unlock(&request);
                    model.set(&request, None);
                }
                8 => {
                    let closed = match random.u64(..2) {
                        0 => ClosedOwner::Process(owner.id),
                        _ => ClosedOwner::Handle(handle),
                    };
                    table.close(owner.host, closed);
                    model.close(owner.host, closed);
                }
                _ => {
                    let pick = random.usize(..4);
                    let waiting = model.waiting.iter().map(|(number, _)| *number);
                    let all: Vec<u64> = waiting.chain(model.granted.keys().copied()).collect();
                    let Some(number) = all.get(pick).copied() else { continue };
                    match model.granted.remove(&number) {
                        Some(request) if random.u64(..3) > 0 => {
                            assert!(table.accept_granted(number));
                            model.set(&request, Some(request.mode));
                            coverage[2] += 1;
                        }
                        granted => {
                            assert!(granted.is_some() || !table.accept_granted(number));
                            table.withdraw(number);
                            model.waiting.retain(|(other, _)| *other != number);
                            coverage[3] += 1;
                        }
                    }
                }
            }
            let granted = table.mark_granted();
            model.mark_granted();
            coverage[4] += granted.len() as u32;
            model.compare(&table);
            assert_eq!(table.mark_granted(), [0; 0], "a grantable request was left waiting");
        }
        coverage[5] += u32::from(table.len() > 4);
    }
    assert!(coverage.iter().all(|count| *count > 100), "{coverage:?}");
}

#[test]
fn flock_upgrade_drops_the_old_lock_first() {
    let [a, b] = [1, 2].map(|id| lock_owner(0, id));
    let of =
        |owner, mode| RangeLock { call: LockCall::Flock, ..request(owner, 0, LOCK_LAST, mode) };
    let mut table = RangeLocks::default();
    for owner in [a, b] {
        table.lock(&of(owner, RangeMode::Read));
    }
    let upgrade = of(a, RangeMode::Write);
    table.prepare(&upgrade);
    let number = table.queue(&upgrade);
    assert_eq!(table.mark_granted(), [0; 0]);
    table.prepare(&of(b, RangeMode::Write));
    assert_eq!(table.mark_granted(), [number], "two upgrades must not deadlock");
    // Requesting the same mode again releases nothing.
    assert!(table.accept_granted(number));
    let before = table.clone();
    table.prepare(&upgrade);
    assert_eq!(table, before);
}

/// The kernel may reuse the lock owner ID of a closed file before it reports the release. That
/// release must not drop the lock of the new open file.
#[test]
fn late_release_keeps_locks_of_a_reused_owner_id() {
    let same = lock_owner(0, 7);
    for call in [LockCall::Fcntl, LockCall::Flock] {
        let of =
            |handle| RangeLock { handle, call, ..request(same, 0, LOCK_LAST, RangeMode::Write) };
        let mut table = RangeLocks::default();
        table.lock(&of(1));
        table.lock(&of(2));
        table.close(same.host, ClosedOwner::Handle(1));
        assert_eq!(table.iter().map(|(_, lock)| lock.handle).collect::<Vec<_>>(), [2]);
        table.close(same.host, ClosedOwner::Handle(2));
        assert!(table.is_empty());
    }
}

#[test]
fn locks_of_an_ended_incarnation_do_not_block() {
    let dead = lock_owner(3, 1);
    let mut table = RangeLocks::default();
    table.lock(&request(dead, 0, 9, RangeMode::Write));
    let mine = request(lock_owner(4, 1), 5, 5, RangeMode::Write);
    let number = table.queue(&mine);
    table.remove_dead_hosts(|host| host.slot == SlotNo(9));
    assert_eq!(table.mark_granted(), [0; 0]);
    table.remove_dead_hosts(|host| host == dead.host);
    assert_eq!(table.mark_granted(), [number]);
    assert_eq!(table.len(), 1);
}

#[test]
fn only_changed_entries_are_stored() {
    let me = lock_owner(1, 1);
    let mut old = RangeLocks::default();
    old.lock(&request(me, 0, 99, RangeMode::Write));
    old.lock(&request(me, 200, 299, RangeMode::Read));
    let mut new = old.clone();
    assert_eq!(old.changes_to(&new), []);
    new.unlock(&request(me, 10, 19, RangeMode::Write));
    let mut written = old.clone();
    let changes = old.changes_to(&new);
    assert_eq!(changes.len(), 2, "one is shorter, one is new");
    for (number, lock) in changes {
        match lock {
            Some(lock) => drop(written.entries.insert(number, lock)),
            None => drop(written.entries.remove(&number)),
        }
    }
    assert_eq!(written, new);
    assert_eq!(old.changes_to(&RangeLocks::default()).len(), 2);
}

/// A corrupt entry with the largest number must not block new entries.
#[test]
fn entry_numbers_wrap_after_the_maximum() {
    let me = lock_owner(1, 1);
    let mut table = RangeLocks::default();
    table.entries.insert(RangeLock::NUMBER_MAX, request(me, 0, 0, RangeMode::Read));
    assert_eq!(table.queue(&request(me, 5, 5, RangeMode::Read)), 0);
    assert_eq!(table.queue(&request(me, 6, 6, RangeMode::Read)), 1);
}

#[test]
fn wait_cycle_is_a_deadlock_but_a_chain_is_not() {
    let [a, b, c, d] = [1, 2, 3, 4].map(|id| lock_owner(0, id));
    let waits_for = |owner: LockOwner| match owner.id {
        1 => vec![d, b],
        2 => vec![c],
        _ => vec![],
    };
    assert!(would_deadlock(c, vec![a], waits_for));
    assert!(!would_deadlock(d, vec![b], waits_for));
    let cyclic = |_: LockOwner| vec![a, b, c];
    assert!(!would_deadlock(d, vec![a], cyclic), "a cycle among other owners is ignored");
}
