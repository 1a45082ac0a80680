//! The flush log of a disk (R51 to R53): two blocks, and a log with room for two records.
//!
//! A value is the number of its write, and a set of writes has a bit for each. The LUN has a
//! volatile cache. A torn record counts as absent. Each state is checked for all that a power loss,
//! or the death of the daemon, could leave of it. Writes in flight may land after a takeover.

use stateright::{Model, Property};

use crate::cases::{Case, Expect, Protocol};
use crate::explore::{Goal, Goals};

const WRITES_MAX: usize = 3;
const PLACES: usize = 2;
/// The contents of a block that was never written, as a map must never show them.
const FOREIGN: u8 = 7;
const DURABLE: &str = "a power loss undoes no flushed write";
const RESUMES: &str = "a guest that outlives its daemon misses no write";

/// A rule that can be taken out.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rule {
    /// A block that an entry names is overwritten only with another entry.
    Logged,
    /// A flush waits for all records up to the last one of an acknowledged write.
    Earlier,
    /// The flush of the LUN follows them.
    Order,
    /// After a change without a record, a flush commits.
    Unrecorded,
    /// The same after two writes to one block were in flight together.
    Overlap,
    /// A commit waits for the writes whose records it retires.
    Settle,
    /// It moves the start past their records.
    Start,
    /// Entries are dropped only when that is durable.
    Drop,
    /// The place of a record is reused only then too.
    Retired,
    /// And only when its write has ended.
    Landed,
    /// The log is closed before another writer gets the disk.
    Close,
    /// The fence precedes the replay.
    Fence,
    /// Without a commit, records are retired only once no replay finds them.
    Void,
    /// That includes a replay from a start which the journal may still get.
    VoidLogged,
}

/// The parameters.
#[derive(Clone, Debug)]
pub struct FlushLog {
    /// The rule that is taken out.
    pub without: Option<Rule>,
    /// The number of commits.
    pub commits: u8,
    /// A thin pool may hold up a commit. The guest then has a further write, but only small ones
    /// to one block.
    pub has_full_pool: bool,
}

/// What the LUN has at one address.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
struct Cell {
    current: u8,
    /// The older values to which a power loss may return.
    older: u8,
}

/// The fields of the top layer.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
struct Inode {
    /// The first write whose record is replayed.
    start: u8,
    is_mapped: [bool; 2],
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
enum Commit {
    #[default]
    Idle,
    /// It covers the writes before this one.
    Cut(u8),
    /// Their data is flushed, and the journal record is in flight.
    Written(u8, Inode),
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
enum Flush {
    #[default]
    Idle,
    /// It covers these writes, of which those were visible.
    Began { acknowledged: u8, visible: u8 },
    /// The LUN is flushed.
    Flushed { acknowledged: u8, visible: u8 },
}

/// The guest, its daemon and the LUN.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct State {
    writes: u8,
    of_block: [u8; 2],
    completed: u8,
    /// The writes with an entry in the redo log, with a record, and whose record has landed.
    entries: u8,
    records: u8,
    landed: u8,
    /// Those that were in flight together with another one to their block.
    overlapping: u8,
    /// Those that make a flush commit.
    uncovered: u8,
    /// The redo log has dropped the entries before this one.
    dropped: u8,
    data: [Cell; 2],
    log: [Cell; PLACES],
    inode: Inode,
    commit: Commit,
    commits: u8,
    flush: Flush,
    /// The values that a flush has replaced.
    replaced: [u8; 2],
    is_handed_over: bool,
    /// The records at which a replay ends, although they have landed.
    void: u8,
    is_given_up: bool,
}

/// A step.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Action {
    /// The guest begins a write to this block, which is small enough for a record or not.
    Write(usize, bool),
    /// The LUN completes the data of this write.
    Data(u8),
    /// The LUN completes its record.
    Record(u8),
    /// The guest's flush takes its next step.
    Flush,
    /// The commit does.
    Commit,
    /// The records are retired without one.
    Void,
    /// Another host gets the disk, overwrites the first block, and flushes.
    HandOver,
    /// It does so after the daemon has died, and after the replay.
    TakeOver,
}

fn bit(write: u8) -> u8 {
    1 << write
}

fn before(write: u8) -> u8 {
    bit(write) - 1
}

fn members(set: u8) -> impl DoubleEndedIterator<Item = u8> + Clone {
    (0..8).filter(move |write| set & bit(*write) != 0)
}

impl Cell {
    fn write(&mut self, value: u8) {
        self.older |= bit(self.current);
        self.current = value;
    }

    fn values(self, loses_power: bool) -> u8 {
        bit(self.current) | if loses_power { self.older } else { 0 }
    }
}

impl State {
    fn begun(&self) -> u8 {
        self.of_block[0] | self.of_block[1]
    }

    fn in_flight(&self) -> u8 {
        self.begun() & !self.completed
    }

    fn place_of(&self, write: u8) -> usize {
        (self.records & before(write)).count_ones() as usize % PLACES
    }

    /// What the guest reads.
    fn visible(&self, block: usize) -> u8 {
        if self.of_block[block] & self.completed == 0 { 0 } else { self.data[block].current }
    }

    fn flush_lun(&mut self) {
        self.data.iter_mut().chain(&mut self.log).for_each(|cell| cell.older = 0);
    }

    /// The values that a block may have after a crash and the replay of the flush log.
    fn recovered(&self, block: usize, loses_power: bool) -> u8 {
        let written = match self.commit {
            Commit::Written(_, inode) => inode,
            Commit::Idle | Commit::Cut(_) => self.inode,
        };
        let in_flight = self.of_block[block] & self.in_flight();
        let mut possible = 0;
        for inode in [self.inode, written] {
            let in_place = self.data[block].values(loses_power) | in_flight;
            let mut values = if inode.is_mapped[block] { in_place } else { bit(0) };
            let mut goes_on = true;
            for write in members(self.records & !before(inode.start)) {
                let place = self.place_of(write);
                let sent = members(self.records & !self.landed);
                let late = sent.filter(|other| self.place_of(*other) == place).map(bit).sum::<u8>();
                let found = (self.log[place].values(loses_power) | late) & !self.void;
                if goes_on && found != bit(write) {
                    possible |= values;
                }
                goes_on &= found & bit(write) != 0;
                if self.of_block[block] & bit(write) != 0 {
                    values = bit(write);
                }
            }
            possible |= if goes_on { values } else { 0 };
        }
        possible
    }
}

impl FlushLog {
    fn has(&self, rule: Rule) -> bool {
        self.without != Some(rule)
    }

    fn write(&self, state: &mut State, block: usize, is_small: bool) {
        state.writes += 1;
        let write = state.writes;
        let earlier = state.of_block[block];
        let overlaps = earlier & state.in_flight();
        state.of_block[block] |= bit(write);
        state.overlapping |= if overlaps == 0 { 0 } else { overlaps | bit(write) };
        let is_logged = earlier & state.entries & !before(state.dropped) != 0;
        if state.inode.is_mapped[block] && !(is_logged && self.has(Rule::Logged)) {
            return;
        }
        state.entries |= bit(write);
        let live = state.records & !before(state.inode.start);
        let sent = state.records & !state.landed;
        let busy = if self.has(Rule::Retired) { live } else { 0 }
            | if self.has(Rule::Landed) { sent } else { 0 };
        let has_room = members(busy).all(|other| state.place_of(other) != state.place_of(write));
        let has_record = is_small && has_room && !state.is_given_up;
        state.records |= if has_record { bit(write) } else { 0 };
        if !has_record && self.has(Rule::Unrecorded) || overlaps != 0 && self.has(Rule::Overlap) {
            state.uncovered |= bit(write);
        }
    }

    fn flush(&self, state: &mut State) {
        let has_records = |acknowledged: u8| {
            let own = acknowledged & state.records;
            let earlier = members(own).next_back().map_or(0, |last| state.records & before(last));
            let needed = own | if self.has(Rule::Earlier) { earlier } else { 0 };
            needed & !before(state.inode.start) & !state.landed == 0
        };
        match state.flush {
            Flush::Idle => {
                let visible = bit(state.visible(0)) & !1 | bit(state.visible(1)) & !1;
                state.flush = Flush::Began { acknowledged: state.completed, visible };
            }
            Flush::Began { acknowledged, visible } => {
                let is_covered = acknowledged & state.uncovered & !before(state.dropped) == 0;
                if is_covered && (has_records(acknowledged) || !self.has(Rule::Order)) {
                    state.flush = Flush::Flushed { acknowledged, visible };
                    state.flush_lun();
                }
            }
            Flush::Flushed { acknowledged, visible } if has_records(acknowledged) => {
                for block in 0..2 {
                    let own = acknowledged & state.of_block[block];
                    state.replaced[block] |= if own == 0 { 0 } else { bit(0) | own & !visible };
                }
                state.flush = Flush::Idle;
            }
            Flush::Flushed { .. } => {}
        }
    }

    fn commit(&self, state: &mut State) {
        match state.commit {
            Commit::Idle if state.commits < self.commits => {
                state.commits += 1;
                state.commit = Commit::Cut(state.writes + 1);
            }
            Commit::Cut(cut) => {
                let unfinished = state.in_flight() & state.entries & before(cut);
                if unfinished != 0 && self.has(Rule::Settle) {
                    return;
                }
                state.flush_lun();
                let is_mapped = [0, 1].map(|block| state.of_block[block] & state.completed != 0);
                let start = if self.has(Rule::Start) { cut } else { 0 };
                state.commit = Commit::Written(cut, Inode { start, is_mapped });
                state.dropped = if self.has(Rule::Drop) { state.dropped } else { cut };
            }
            Commit::Written(cut, inode) => {
                state.inode = inode;
                state.dropped = state.dropped.max(cut);
                state.commit = Commit::Idle;
            }
            Commit::Idle => {}
        }
    }

    fn void(&self, state: &mut State) {
        let Commit::Written(_, logged) = state.commit else { return };
        let is_drained = state.in_flight() | state.records & !state.landed == 0;
        if !is_drained || !state.inode.is_mapped[0] {
            return;
        }
        state.flush_lun();
        for (start, rule) in [(state.inode.start, Rule::Void), (logged.start, Rule::VoidLogged)] {
            if self.has(rule) {
                state.void |= members(state.records & !before(start)).next().map_or(0, bit);
            }
        }
        state.dropped = state.writes + 1;
        state.is_given_up = true;
    }

    fn hand_over(&self, state: &mut State, is_takeover: bool) {
        if is_takeover && self.has(Rule::Fence) {
            (state.completed, state.landed) = (state.begun(), state.records);
        }
        state.writes += 1;
        state.of_block[0] |= bit(state.writes);
        state.completed |= bit(state.writes);
        state.data[0].write(state.writes);
        state.flush_lun();
        // The second block is left out from here on.
        (state.inode.is_mapped, state.replaced) = ([true, false], [!bit(state.writes), 0]);
        (state.commit, state.flush) = Default::default();
        if is_takeover || self.has(Rule::Close) {
            state.inode.start = state.writes;
        }
        state.is_handed_over = true;
    }

    /// The values that the guest may read after both replays.
    fn resumed(state: &State, block: usize) -> u8 {
        let own = state.of_block[block];
        let published = own & state.entries & state.completed & !before(state.dropped);
        let last = members(published).next_back();
        last.map_or_else(|| state.recovered(block, false), bit)
    }
}

impl Model for FlushLog {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        vec![State { data: [Cell { current: FOREIGN, older: 0 }; 2], ..State::default() }]
    }

    fn actions(&self, state: &State, actions: &mut Vec<Action>) {
        actions.extend(members(state.in_flight()).map(Action::Data));
        actions.extend(members(state.records & !state.landed).map(Action::Record));
        if state.is_handed_over {
            return;
        }
        if self.has_full_pool {
            actions.push(Action::Void);
            if usize::from(state.writes) <= WRITES_MAX {
                actions.push(Action::Write(0, true));
            }
        } else if usize::from(state.writes) < WRITES_MAX {
            // The blocks are alike, so the first write goes to the first.
            let blocks = 0..=usize::from(state.writes > 0);
            actions
                .extend(blocks.flat_map(|block| [true, false].map(|it| Action::Write(block, it))));
            let is_drained = state.in_flight() | state.records & !state.landed == 0;
            if is_drained && (state.commit, state.flush) == (Commit::Idle, Flush::Idle) {
                actions.push(Action::HandOver);
            }
            actions.push(Action::TakeOver);
        }
        actions.extend([Action::Flush, Action::Commit]);
    }

    fn next_state(&self, before: &State, action: Action) -> Option<State> {
        let mut state = before.clone();
        match action {
            Action::Write(block, is_small) => self.write(&mut state, block, is_small),
            Action::Data(write) => {
                state.completed |= bit(write);
                state.data[usize::from(state.of_block[1] & bit(write) != 0)].write(write);
            }
            Action::Record(write) => {
                state.landed |= bit(write);
                state.log[before.place_of(write)].write(write);
            }
            Action::Flush => self.flush(&mut state),
            Action::Commit => self.commit(&mut state),
            Action::Void => self.void(&mut state),
            Action::HandOver => self.hand_over(&mut state, false),
            Action::TakeOver => self.hand_over(&mut state, true),
        }
        (state != *before).then_some(state)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        let is_durable = |_: &FlushLog, state: &State| {
            let wrong = |block: usize| state.replaced[block] | bit(FOREIGN);
            (0..2).all(|block| state.recovered(block, true) & wrong(block) == 0)
        };
        let resumes = |_: &FlushLog, state: &State| {
            // The guest resubmits what was in flight.
            let is_settled = |block: &usize| state.of_block[*block] & state.in_flight() == 0;
            (0..2).filter(is_settled).filter(|_| !state.is_handed_over).all(|block| {
                // Until a flush, the order of overlapping writes is open (R24).
                let rivals = state.overlapping & state.of_block[block] & !state.replaced[block];
                FlushLog::resumed(state, block) & !(bit(state.visible(block)) | rivals) == 0
            })
        };
        vec![Property::always(DURABLE, is_durable), Property::always(RESUMES, resumes)]
    }
}

impl Goals for FlushLog {
    fn is_fault(&self, action: &Action) -> bool {
        matches!(action, Action::Write(..) | Action::HandOver | Action::TakeOver)
    }

    fn goals(&self) -> Vec<Goal<State>> {
        let commits = self.commits;
        let is_met = move |state: &State| state.flush == Flush::Idle || state.commits == commits;
        vec![("a flush ends, unless the model has run out of commits".into(), Box::new(is_met))]
    }
}

/// The model with all rules, and without each.
pub fn cases() -> Vec<Case> {
    let case = |name, without, commits, expect| Case {
        name,
        protocol: Protocol::FlushLog(FlushLog { without, commits, has_full_pool: false }),
        expect,
        is_slice: commits == 1,
    };
    let without = |name, rule, property| case(name, Some(rule), 1, Expect::Violates(property));
    let full_pool = |name, without, expect| Case {
        name,
        protocol: Protocol::FlushLog(FlushLog { without, commits: 2, has_full_pool: true }),
        expect,
        is_slice: true,
    };
    let unvoided = |name, rule| full_pool(name, Some(rule), Expect::Violates(RESUMES));
    vec![
        full_pool("flush log on a full pool", None, Expect::Holds),
        unvoided("flush log that is retired in memory alone", Rule::Void),
        unvoided("flush log that a late commit revives", Rule::VoidLogged),
        case("flush log", None, 1, Expect::Holds),
        case("flush log with three commits", None, 3, Expect::Holds),
        without("flush log that misses an overwrite", Rule::Logged, RESUMES),
        without("flush log with a gap", Rule::Earlier, DURABLE),
        without("flush log that is flushed too early", Rule::Order, DURABLE),
        without("flush log that lacks a change", Rule::Unrecorded, DURABLE),
        without("flush log that reorders overlapping writes", Rule::Overlap, RESUMES),
        without("flush log that retires a write in flight", Rule::Settle, RESUMES),
        without("flush log whose start stays", Rule::Start, RESUMES),
        without("flush log whose entries are dropped early", Rule::Drop, RESUMES),
        without("flush log that overwrites a live record", Rule::Retired, DURABLE),
        without("flush log that reuses the place of a late record", Rule::Landed, DURABLE),
        without("flush log that stays open for another writer", Rule::Close, DURABLE),
        without("flush log that is replayed before the fence", Rule::Fence, DURABLE),
    ]
}
