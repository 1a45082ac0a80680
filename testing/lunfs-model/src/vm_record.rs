//! The record of a VM, and the copies of its definition on two machines (R56).
//!
//! A definition is a set of letters. A small one is a disk, which an edit adds, and `N` is a new
//! name. Users edit any copy at any time. The VM starts, stops and migrates, a machine is lost with
//! all its files, and the record moves to another volume. The second machine may be of 0.7.0 at
//! first: it then starts whatever it has, and notes nothing. Only the order of times counts.

use std::collections::BTreeSet;

use lunfs_rules::census::KnownVm;
use lunfs_rules::vm_record::{LocalCopy, Origin, Standing, VmRecord};
use stateright::{Model, Property};

use crate::cases::{Case, Expect, Protocol};
use crate::explore::{Goal, Goals};

const HOSTS: [&str; 2] = ["m1", "m2"];
const DISKS: [char; 3] = ['a', 'b', 'c'];
const RENAMED: char = 'N';
/// Later than any time in a state.
const NOW: u64 = 9;
const COMPLETE: &str = "a VM starts with all disks of its last run";
const KEPT: &str = "only a user, or the machine that runs the VM, drops an edit";

type Definition = BTreeSet<char>;

/// A rule that a case leaves out.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rule {
    /// The hook refuses a copy that is outdated or in conflict.
    Refusal,
    /// Only an edit of the stored definition is stored.
    Descent,
    /// A copy that is in conflict stays.
    Conflict,
    /// Of two records, the later one counts.
    Revision,
}

/// The parameters.
#[derive(Clone, Copy, Debug)]
pub struct VmRecords {
    /// The second machine is of 0.7.0 at first.
    pub has_older_host: bool,
    /// How many disks the VM may get, up to three.
    pub disks: usize,
    /// A rule that has no effect.
    pub without: Option<Rule>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct Machine {
    config: Option<Definition>,
    saved_ms: u64,
    origin: Option<Origin>,
    live: Option<Definition>,
    is_older: bool,
}

/// Both machines, and the volumes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct State {
    machines: [Machine; 2],
    record: VmRecord,
    /// What a move that has crashed has left on the old volume.
    old_record: Option<VmRecord>,
    has_moved: bool,
    /// The letters that edits have used.
    used: Definition,
    /// Those of them that no user has given up.
    edits: Definition,
    /// The disks of the last run, unless that was on a host of 0.7.0.
    last_run: Definition,
    lacks_disk: bool,
}

/// What happens on one machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Action {
    /// A user adds a disk to its copy.
    AddDisk,
    /// A user renames its copy.
    Rename,
    /// A command compares its copy with the record.
    Store,
    /// The timer does that, and replaces a copy that is outdated.
    Refresh,
    /// A user undefines its copy, and runs `vm add`.
    Fetch,
    /// A user starts the VM.
    Start,
    /// The VM ends.
    Stop,
    /// The VM migrates to the other machine, and perhaps its definition.
    Migrate {
        /// Its copy replaces that of the destination.
        is_persistent: bool,
    },
    /// The machine is replaced by a new one of its name.
    Burn,
    /// It gets this version.
    Upgrade,
    /// It writes the record to another volume, and dies before it removes the old one.
    Move,
}

fn text(definition: &Definition) -> String {
    definition.iter().collect()
}

fn summary(definition: &Definition) -> KnownVm {
    let disks = definition.iter().filter(|letter| **letter != RENAMED).map(char::to_string);
    KnownVm { disks: disks.collect(), ..KnownVm::default() }
}

impl State {
    fn is_running(&self) -> bool {
        self.machines.iter().any(|machine| machine.live.is_some())
    }

    fn define(&mut self, at: usize, definition: Definition) {
        self.machines[at].config = Some(definition);
        self.machines[at].saved_ms = NOW;
    }

    fn fetch(&mut self, at: usize) {
        self.define(at, self.record.definition.chars().collect());
        self.machines[at].origin = Some(self.record.origin_of(HOSTS[at], &self.record.definition));
    }

    /// The edits that some definition has.
    fn present(&self) -> Definition {
        let copies = self.machines.iter().flat_map(|machine| machine.config.iter().flatten());
        copies.copied().chain(self.record.definition.chars()).collect()
    }

    /// Replaces each time by its rank.
    fn rank_times(&mut self) {
        let [first, second] = &mut self.machines;
        let times = [&mut first.saved_ms, &mut second.saved_ms, &mut self.record.defined_ms];
        let all = BTreeSet::from_iter(times.iter().map(|time| **time));
        for time in times {
            *time = all.range(..*time).count() as u64;
        }
    }
}

impl VmRecords {
    /// `copies::store`. `None`: the machine has no copy, or is of 0.7.0.
    fn store(&self, state: &mut State, at: usize) -> Option<Standing> {
        let host = HOSTS[at];
        let machine = &mut state.machines[at];
        let record = &mut state.record;
        if machine.is_older {
            return None;
        }
        let mut standing = None;
        if let Some(config) = &machine.config {
            let definition = &text(config);
            let copy = LocalCopy {
                host,
                definition,
                vm: &summary(config),
                saved_ms: machine.saved_ms,
                origin: machine.origin.as_ref(),
                has_run: machine.live.is_some(),
                is_complete: true,
            };
            if self.without == Some(Rule::Descent) {
                record.define(&copy);
            }
            if copy.has_run && record.standing(&copy) == Standing::Edited {
                // The machine that runs the VM overrules what others have stored.
                let is_overruled =
                    |edit: &char| record.definition.contains(*edit) && !config.contains(edit);
                state.edits.retain(|edit| !is_overruled(edit));
            }
            standing = Some(record.merge(&copy, true));
            if standing == Some(Standing::Current) {
                machine.origin = Some(record.origin_of(host, definition));
            }
        }
        if machine.live.is_some() && standing != Some(Standing::Conflict) {
            record.note_running(host);
        }
        if record.machine == host {
            let stored = record.definition.chars().collect();
            let vm = summary(machine.live.as_ref().unwrap_or(&stored));
            record.vm = KnownVm { is_running: machine.live.is_some(), ..vm };
        }
        standing
    }

    fn start(&self, state: &mut State, at: usize) -> Option<()> {
        let config = state.machines[at].config.clone()?;
        let standing = self.store(state, at);
        let is_refused = matches!(standing, Some(Standing::Outdated | Standing::Conflict));
        if is_refused && self.without != Some(Rule::Refusal) {
            return Some(());
        }
        let mut disks = config.clone();
        disks.remove(&RENAMED);
        if state.machines[at].is_older {
            disks.clear();
        } else {
            state.lacks_disk |= !disks.is_superset(&state.last_run);
        }
        state.last_run = disks;
        state.machines[at].live = Some(config);
        self.store(state, at);
        Some(())
    }

    fn migrate(&self, state: &mut State, from: usize, is_persistent: bool) -> Option<()> {
        let to = 1 - from;
        let live = state.machines[from].live.clone()?;
        if !state.machines[to].is_older {
            let standing = self.store(state, to);
            let config = state.machines[to].config.as_ref().map(text).unwrap_or_default();
            let origin = state.record.origin_at_arrival(HOSTS[to], &config, standing);
            state.machines[to].origin = Some(origin);
        }
        if is_persistent {
            let config = state.machines[from].config.clone().unwrap_or(live.clone());
            state.edits.retain(|edit| config.contains(edit));
            state.define(to, config);
        }
        self.store(state, from);
        state.machines[from].live = None;
        state.machines[to].live = Some(live);
        if state.machines[to].is_older {
            state.last_run.clear();
            self.store(state, from);
        } else if !state.machines[from].is_older {
            state.record.note_running(HOSTS[to]);
        }
        Some(())
    }

    fn edit(state: &mut State, at: usize, letter: char) -> Option<()> {
        let mut config = state.machines[at].config.clone()?;
        config.insert(letter);
        state.used.insert(letter);
        state.edits.insert(letter);
        state.define(at, config);
        Some(())
    }

    fn step(&self, state: &mut State, at: usize, action: Action) -> Option<()> {
        let is_older = state.machines[at].is_older;
        let is_running_here = state.machines[at].live.is_some();
        match action {
            Action::AddDisk => {
                let disk =
                    DISKS.into_iter().take(self.disks).find(|disk| !state.used.contains(disk))?;
                VmRecords::edit(state, at, disk)?;
            }
            Action::Rename if !is_running_here && !state.used.contains(&RENAMED) => {
                VmRecords::edit(state, at, RENAMED)?;
            }
            Action::Store => drop(self.store(state, at)),
            Action::Refresh => match self.store(state, at)? {
                Standing::Outdated => state.fetch(at),
                Standing::Conflict if self.without == Some(Rule::Conflict) => state.fetch(at),
                _ => {}
            },
            Action::Fetch if !is_older && !state.is_running() => {
                state.fetch(at);
                state.record.move_to(HOSTS[at]);
                state.edits = &state.edits & &state.present();
            }
            Action::Start if !state.is_running() => self.start(state, at)?,
            Action::Stop if is_running_here => {
                self.store(state, at);
                state.machines[at].live = None;
                self.store(state, at);
            }
            Action::Migrate { is_persistent } => self.migrate(state, at, is_persistent)?,
            Action::Burn => {
                state.machines[at] = Machine::default();
                state.edits = &state.edits & &state.present();
            }
            Action::Upgrade => state.machines[at].is_older = false,
            Action::Move if !state.has_moved => {
                state.has_moved = true;
                // Nothing reads it otherwise.
                if self.without == Some(Rule::Revision) {
                    state.old_record = Some(state.record.clone());
                }
            }
            Action::Move => state.record = state.old_record.take()?,
            Action::Rename | Action::Fetch | Action::Start | Action::Stop => return None,
        }
        Some(())
    }
}

impl Model for VmRecords {
    type State = State;
    type Action = (usize, Action);

    fn init_states(&self) -> Vec<State> {
        let first = Definition::from([DISKS[0]]);
        let mut state = State { used: first.clone(), ..State::default() };
        state.record.definition = text(&first);
        state.record.vm = summary(&first);
        state.record.move_to(HOSTS[0]);
        state.fetch(0);
        state.machines[1].is_older = self.has_older_host;
        state.rank_times();
        vec![state]
    }

    fn actions(&self, _: &State, actions: &mut Vec<Self::Action>) {
        use Action::*;
        let [moved, copied] = [false, true].map(|is_persistent| Migrate { is_persistent });
        for action in [
            AddDisk, Rename, Store, Refresh, Fetch, Start, Stop, moved, copied, Burn, Upgrade, Move,
        ] {
            actions.extend([(0, action), (1, action)]);
        }
    }

    fn next_state(&self, before: &State, action: Self::Action) -> Option<State> {
        let mut state = before.clone();
        self.step(&mut state, action.0, action.1)?;
        // No decision reads these.
        state.record.copies.clear();
        state.record.conflicts.clear();
        state.record.should_run = false;
        if self.has_older_host {
            // Without an origin, the later definition counts.
            state.edits.clear();
        }
        state.rank_times();
        Some(state).filter(|state| state != before)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always(COMPLETE, |_, state: &State| !state.lacks_disk),
            Property::always(KEPT, |_, state: &State| state.edits.is_subset(&state.present())),
        ]
    }
}

impl Goals for VmRecords {
    fn is_fault(&self, action: &Self::Action) -> bool {
        action.1 == Action::Burn
    }

    fn goals(&self) -> Vec<Goal<State>> {
        let runs_on = |at: usize| -> Goal<State> {
            let runs = move |state: &State| state.machines[at].live.is_some();
            (format!("it runs on {}", HOSTS[at]), Box::new(runs))
        };
        vec![runs_on(0), runs_on(1)]
    }
}

/// The model with all rules, also beside a host of 0.7.0, and without each of four.
pub fn cases() -> Vec<Case> {
    let whole = VmRecords { has_older_host: false, disks: 2, without: None };
    let older = VmRecords { has_older_host: true, ..whole };
    let case = |name, model: VmRecords, expect| Case {
        name,
        is_slice: model.disks == 2,
        protocol: Protocol::VmRecords(model),
        expect,
    };
    let broken = |name, rule, what| {
        case(name, VmRecords { without: Some(rule), ..whole }, Expect::Violates(what))
    };
    vec![
        case("vm records", whole, Expect::Holds),
        case("vm records beside 0.7.0", older, Expect::Holds),
        case("vm records with three disks", VmRecords { disks: 3, ..whole }, Expect::Holds),
        case(
            "vm records with three disks beside 0.7.0",
            VmRecords { disks: 3, ..older },
            Expect::Holds,
        ),
        broken("vm records without the hook", Rule::Refusal, COMPLETE),
        broken("vm records that store any copy", Rule::Descent, KEPT),
        broken("vm records that replace a conflict", Rule::Conflict, KEPT),
        broken("vm records without revisions", Rule::Revision, KEPT),
    ]
}
