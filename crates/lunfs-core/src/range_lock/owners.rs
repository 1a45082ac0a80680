//! Programs of this host that lock files: what they have, who waits, who is gone.
//!
//! It is what the tables on the volume say of this host, as long as nobody else takes that out. So
//! it tells without I/O whether a close has anything to give up, and who waits for whom here.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::rc::Rc;

use lunfs_format::{BlockNo, Holder, LockCall, LockOwner, RangeLock, RangeState};
use tokio::sync::Notify;

use super::table::{self, Gone, RangeLocks, conflict};
use crate::types::FileId;

/// How a request ends:
///
/// ```text
/// Open --it has the lock--> Decided
///   \
///    `--its program gives up--> GivenUp
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    Open,
    Decided,
    GivenUp,
}

/// A request for a range lock, as its program sees it.
pub struct Turn {
    /// It is content to wait.
    pub waits: bool,
    state: Cell<State>,
    number: Cell<Option<u64>>,
    changed: Notify,
}

impl Turn {
    /// A request that was not decided yet.
    pub fn new(waits: bool) -> Rc<Turn> {
        let (state, number) = (Cell::new(State::Open), Cell::new(None));
        Rc::new(Turn { waits, state, number, changed: Notify::new() })
    }

    /// The program gives up. `false`: that is too late, it is about to be told.
    pub fn give_up(&self) -> bool {
        if self.state.get() == State::Open {
            self.state.set(State::GivenUp);
            self.changed.notify_one();
        }
        self.is_given_up()
    }

    pub(super) fn is_given_up(&self) -> bool {
        self.state.get() == State::GivenUp
    }

    pub(super) fn decide(&self) {
        assert!(!self.is_given_up(), "a request that was given up gets no lock");
        self.state.set(State::Decided);
    }

    /// Its entry in the table, if it has to wait.
    pub(super) fn number(&self) -> Option<u64> {
        self.number.get()
    }

    pub(super) fn set_number(&self, number: u64) {
        self.number.set(Some(number));
    }

    /// Ends when its entry may have been granted, or it was given up.
    pub(super) async fn woken(&self) {
        self.changed.notified().await;
    }
}

/// What this host has in the table of one file.
#[derive(Default)]
struct OfFile {
    own: Vec<(u64, RangeLock)>,
    turns: Vec<(Rc<Turn>, RangeLock)>,
    /// Who is gone, with locks that may still be in the table.
    gone: Vec<Gone>,
}

impl OfFile {
    fn is_empty(&self) -> bool {
        self.own.is_empty() && self.turns.is_empty() && self.gone.is_empty()
    }

    fn has_turn(&self, number: u64) -> bool {
        self.turns.iter().any(|(turn, _)| turn.number() == Some(number))
    }

    /// A request in the table that nobody waits for.
    fn is_lost(&self, number: u64, lock: &RangeLock) -> bool {
        lock.state != RangeState::Held && !self.has_turn(number)
    }
}

/// Programs of this host that lock files.
#[derive(Default)]
pub(crate) struct LockOwners {
    files: BTreeMap<FileId, OfFile>,
}

impl LockOwners {
    /// A program asks for a lock.
    pub fn begin(&mut self, file: FileId, lock: &RangeLock, turn: &Rc<Turn>) {
        self.files.entry(file).or_default().turns.push((turn.clone(), *lock));
    }

    /// It was told. `true`: something is left in the table that nobody waits for.
    pub fn end(&mut self, file: FileId, turn: &Rc<Turn>) -> bool {
        let Some(of) = self.files.get_mut(&file) else { return false };
        of.turns.retain(|(other, _)| !Rc::ptr_eq(other, turn));
        let is_left = of.own.iter().any(|(number, lock)| of.is_lost(*number, lock));
        self.trim(file);
        is_left
    }

    /// Somebody is gone. `true`: it had something.
    pub fn leave(&mut self, file: FileId, gone: Gone) -> bool {
        let Some(of) = self.files.get_mut(&file) else { return false };
        let has_any = of.own.iter().any(|(_, lock)| gone.has(lock));
        of.gone.extend(has_any.then_some(gone));
        has_any
    }

    /// Has it locked anything of the file?
    pub fn has(&self, file: FileId, id: u64, call: LockCall) -> bool {
        let is_it = |lock: &RangeLock| {
            (lock.lock_owner.id, lock.call) == (id, call) && lock.state == RangeState::Held
        };
        self.files.get(&file).is_some_and(|of| of.own.iter().any(|(_, lock)| is_it(lock)))
    }

    /// Takes out of the table what was given up. Returns who is gone, for `put_back`.
    pub fn tidy(&mut self, file: FileId, me: Holder, table: &mut RangeLocks) -> Vec<Gone> {
        let of = self.files.entry(file).or_default();
        let own = table.iter().filter(|(_, lock)| lock.lock_owner.host == me);
        let lost: Vec<u64> =
            own.filter(|(number, lock)| of.is_lost(*number, lock)).map(|(n, _)| n).collect();
        lost.into_iter().for_each(|number| table.withdraw(number));
        let gone = std::mem::take(&mut of.gone);
        gone.iter().for_each(|gone| table.leave(me, *gone));
        gone
    }

    /// The table could not be changed.
    pub fn put_back(&mut self, file: FileId, gone: Vec<Gone>) {
        self.files.entry(file).or_default().gone.extend(gone);
        self.trim(file);
    }

    fn trim(&mut self, file: FileId) {
        if self.files.get(&file).is_some_and(OfFile::is_empty) {
            self.files.remove(&file);
        }
    }

    /// What the table says of this host from now on.
    pub fn note(&mut self, file: FileId, me: Holder, table: &RangeLocks) {
        let of = self.files.entry(file).or_default();
        let own = table.iter().filter(|(_, lock)| lock.lock_owner.host == me);
        of.own = own.map(|(number, lock)| (number, *lock)).collect();
        self.trim(file);
    }

    /// The file is gone.
    pub fn forget(&mut self, file: FileId) {
        self.files.remove(&file);
    }

    /// Has all who wait for a lock of the file look again. `false`: nobody does.
    pub fn wake(&self, file: FileId) -> bool {
        let Some(of) = self.files.get(&file) else { return false };
        let waiting = of.turns.iter().filter(|(turn, _)| turn.number().is_some());
        waiting.map(|(turn, _)| turn.changed.notify_one()).count() > 0
    }

    /// Files whose own locks are at these addresses.
    pub fn files_at(&self, locks: &[BlockNo]) -> Vec<FileId> {
        self.files.keys().filter(|file| locks.contains(&file.addr)).copied().collect()
    }

    /// All that programs of this host have and wait for.
    pub fn all(&self) -> Vec<(FileId, RangeLock)> {
        let of = self.files.iter();
        of.flat_map(|(file, of)| of.own.iter().map(|(_, lock)| (*file, *lock))).collect()
    }

    /// Would a program that waits for `lock` wait for itself? Only programs of this host are looked
    /// at: of those of others it is not known who has just given up.
    pub fn is_circle(&self, lock: &RangeLock, table: &RangeLocks) -> bool {
        let others = table.in_the_way(lock).map(|other| other.lock_owner).collect();
        table::is_circle(lock.lock_owner, others, |lock_owner| self.waits_for(lock_owner))
    }

    fn waits_for(&self, lock_owner: LockOwner) -> Vec<LockOwner> {
        let mut others = Vec::new();
        for of in self.files.values() {
            let waits = |(turn, request): &&(Rc<Turn>, RangeLock)| {
                request.lock_owner == lock_owner
                    && turn.number().is_some()
                    && turn.state.get() == State::Open
            };
            for (_, request) in of.turns.iter().filter(waits) {
                let held = of.own.iter().filter(|(_, lock)| lock.state == RangeState::Held);
                let blocks = held.filter(|(_, lock)| conflict(lock, request));
                others.extend(blocks.map(|(_, lock)| lock.lock_owner));
            }
        }
        others
    }
}
