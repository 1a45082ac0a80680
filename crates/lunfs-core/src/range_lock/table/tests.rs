//! The table against a model that knows bytes only, and the cases that the model cannot tell.

use lunfs_format::{Incarnation, LOCK_LAST, SlotNo};

use super::*;

/// Bytes of the model's file. The table's last one stands for the end of all files.
const BYTES: usize = 12;

fn lock_owner(slot: u32, id: u64) -> LockOwner {
    LockOwner { host: Holder { slot: SlotNo(slot), incarnation: Incarnation(1) }, id }
}

fn request(lock_owner: LockOwner, (first, last): (u64, u64), mode: RangeMode) -> RangeLock {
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

/// What a lock owner may do with a byte, and through which open file it was locked.
type Byte = Option<(RangeMode, u64)>;

/// What each lock owner may do with each byte, and who waits, in the order of arrival.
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

    fn leave(&mut self, host: Holder, gone: Gone) {
        for ((lock_owner, call), held) in &mut self.held {
            for byte in held.iter_mut().filter(|_| lock_owner.host == host) {
                let is_its = match gone {
                    Gone::Process(id) => (lock_owner.id, *call) == (id, LockCall::Fcntl as u8),
                    Gone::Handle(handle) => byte.is_some_and(|(_, through)| through == handle),
                };
                *byte = byte.filter(|_| !is_its);
            }
        }
    }

    fn is_free(&self, request: &RangeLock) -> bool {
        let may = |other: Option<RangeMode>| match other {
            None => true,
            Some(other) => (other, request.mode) == (RangeMode::Read, RangeMode::Read),
        };
        let others = self.held.iter().filter(|((lock_owner, call), _)| {
            *lock_owner != request.lock_owner && *call == request.call as u8
        });
        let held = others.map(|(_, held)| {
            held[bytes(request)].iter().all(|byte| may(byte.map(|(mode, _)| mode)))
        });
        let granted = self.granted.values().map(|other| {
            other.lock_owner == request.lock_owner
                || other.call != request.call
                || may(Some(other.mode))
                || !bytes(request).any(|byte| bytes(other).contains(&byte))
        });
        held.chain(granted).all(|is_free| is_free)
    }

    fn grant(&mut self) {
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
            let is_one = |other: &RangeLock| {
                let is_alike = (other.mode, other.handle) == (lock.mode, lock.handle);
                is_held_by(lock, other) && is_held_by(other, lock) && is_alike
            };
            let twin = table.iter().find(|(n, o)| *n != number && is_one(o) && touch(lock, o));
            assert_eq!(twin, None, "two entries that could be one");
        }
    }
}

struct Random(u64);

impl Random {
    fn backing_runs(&mut self, end: u64) -> u64 {
        self.0 = self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963);
        (self.0 >> 33) % end
    }
}

/// Any order of requests leaves what each byte by itself says.
#[test]
fn a_random_history_is_that_of_single_bytes() {
    let mut random = Random(7);
    let mut met = [0u32; 6];
    for _ in 0..400 {
        let (mut table, mut model) = (RangeLocks::default(), Model::default());
        for _ in 0..80 {
            let (a, b) = (random.backing_runs(BYTES as u64), random.below(BYTES as u64));
            let end = |byte: u64| if byte == BYTES as u64 - 1 { LOCK_LAST } else { byte };
            let mode = if random.backing_runs(2) == 0 { RangeMode::Read } else { RangeMode::Write };
            let who = lock_owner(random.backing_runs(2) as u32, random.below(3));
            let call = if random.backing_runs(5) == 0 { LockCall::Flock } else { LockCall::Fcntl };
            let range =
                if call == LockCall::Flock { (0, LOCK_LAST) } else { (a.min(b), end(a.max(b))) };
            let handle = random.backing_runs(3);
            let request = RangeLock { call, handle, ..request(who, range, mode) };
            let act = random.backing_runs(10);
            match act {
                0..5 => {
                    if call == LockCall::Flock {
                        let held = model.held.get(&(who, call as u8)).and_then(|held| held[0]);
                        if held.is_some_and(|(held, _)| held != mode) {
                            model.set(&request, None);
                        }
                    }
                    table.prepare(&request);
                    let is_free = table.in_the_way(&request).next().is_none();
                    assert_eq!(is_free, model.is_free(&request), "{request:?} in {table:?}");
                    if is_free {
                        table.lock(&request);
                        model.set(&request, Some(mode));
                        met[0] += 1;
                    } else if random.backing_runs(2) == 0 {
                        model.waiting.push((table.queue(&request), request));
                        met[1] += 1;
                    }
                }
                5..8 => {
                    table.unlock(&request);
                    model.set(&request, None);
                }
                8 => {
                    let gone = match random.backing_runs(2) {
                        0 => Gone::Process(who.id),
                        _ => Gone::Handle(handle),
                    };
                    table.leave(who.host, gone);
                    model.leave(who.host, gone);
                }
                _ => {
                    let pick = random.backing_runs(4) as usize;
                    let asked = model.waiting.iter().map(|(number, _)| *number);
                    let all: Vec<u64> = asked.chain(model.granted.keys().copied()).collect();
                    let Some(number) = all.get(pick).copied() else { continue };
                    match model.granted.remove(&number) {
                        Some(request) if random.backing_runs(3) > 0 => {
                            assert!(table.take(number));
                            model.set(&request, Some(request.mode));
                            met[2] += 1;
                        }
                        granted => {
                            assert!(granted.is_some() || !table.take(number));
                            table.withdraw(number);
                            model.waiting.retain(|(other, _)| *other != number);
                            met[3] += 1;
                        }
                    }
                }
            }
            let granted = table.grant();
            model.grant();
            met[4] += granted.len() as u32;
            model.compare(&table);
            assert_eq!(table.grant(), [0; 0], "whoever can be granted is");
        }
        met[5] += u32::from(table.len() > 4);
    }
    assert!(met.iter().all(|count| *count > 100), "{met:?}");
}

#[test]
fn who_raises_a_lock_with_flock_gives_it_up_first() {
    let [a, b] = [1, 2].map(|id| lock_owner(0, id));
    let of = |who, mode| RangeLock { call: LockCall::Flock, ..request(who, (0, LOCK_LAST), mode) };
    let mut table = RangeLocks::default();
    for who in [a, b] {
        table.lock(&of(who, RangeMode::Read));
    }
    let raised = of(a, RangeMode::Write);
    table.prepare(&raised);
    let number = table.queue(&raised);
    assert_eq!(table.grant(), [0; 0]);
    table.prepare(&of(b, RangeMode::Write));
    assert_eq!(table.grant(), [number], "two that raise theirs do not wait for each other");
    // The same mode once more gives nothing up.
    assert!(table.take(number));
    let before = table.clone();
    table.prepare(&raised);
    assert_eq!(table, before);
}

/// The kernel gives the number of an open file that is gone to the next one, and tells of the end
/// of the first after that: it must not take the lock of the second.
#[test]
fn the_end_of_an_open_file_leaves_what_the_next_one_has_locked() {
    let same = lock_owner(0, 7);
    for call in [LockCall::Fcntl, LockCall::Flock] {
        let of =
            |handle| RangeLock { handle, call, ..request(same, (0, LOCK_LAST), RangeMode::Write) };
        let mut table = RangeLocks::default();
        table.lock(&of(1));
        table.lock(&of(2));
        table.leave(same.host, Gone::Handle(1));
        assert_eq!(table.iter().map(|(_, lock)| lock.handle).collect::<Vec<_>>(), [2]);
        table.leave(same.host, Gone::Handle(2));
        assert!(table.is_empty());
    }
}

#[test]
fn entries_of_a_life_that_is_over_are_in_nobodys_way() {
    let dead = lock_owner(3, 1);
    let mut table = RangeLocks::default();
    table.lock(&request(dead, (0, 9), RangeMode::Write));
    let mine = request(lock_owner(4, 1), (5, 5), RangeMode::Write);
    let number = table.queue(&mine);
    table.forget(|host| host.slot == SlotNo(9));
    assert_eq!(table.grant(), [0; 0]);
    table.forget(|host| host == dead.host);
    assert_eq!(table.grant(), [number]);
    assert_eq!(table.len(), 1);
}

#[test]
fn what_is_written_is_what_changed() {
    let me = lock_owner(1, 1);
    let mut old = RangeLocks::default();
    old.lock(&request(me, (0, 99), RangeMode::Write));
    old.lock(&request(me, (200, 299), RangeMode::Read));
    let mut new = old.clone();
    assert_eq!(old.changes_to(&new), []);
    new.unlock(&request(me, (10, 19), RangeMode::Write));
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

/// A number that only damage brings about must not make the next one impossible.
#[test]
fn there_is_always_a_next_number() {
    let me = lock_owner(1, 1);
    let mut table = RangeLocks::default();
    table.entries.insert(RangeLock::NUMBER_MAX, request(me, (0, 0), RangeMode::Read));
    assert_eq!(table.queue(&request(me, (5, 5), RangeMode::Read)), 0);
    assert_eq!(table.queue(&request(me, (6, 6), RangeMode::Read)), 1);
}

#[test]
fn a_circle_is_found_and_a_chain_is_not() {
    let [a, b, c, d] = [1, 2, 3, 4].map(|id| lock_owner(0, id));
    let waits_for = |who: LockOwner| match who.id {
        1 => vec![d, b],
        2 => vec![c],
        _ => vec![],
    };
    assert!(is_circle(c, vec![a], waits_for));
    assert!(!is_circle(d, vec![b], waits_for));
    let mad = |_: LockOwner| vec![a, b, c];
    assert!(!is_circle(d, vec![a], mad), "a circle of others ends, too");
}
