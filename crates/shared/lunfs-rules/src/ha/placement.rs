//! Where workloads start, and which ones move.
//!
//! Every machine computes the same plan from the same reports, so usually only one asks for a lock.
//! Safety never depends on a plan: the lock decides.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

use super::cause::{Cause, Kind};
use super::rules::{self, Conflicts, Hosts, Rules};

/// Machines that may try to start a workload, one after the other.
pub const CANDIDATES_MAX: usize = 3;
/// How long a lock must have been free for each better candidate, before a machine asks for it.
pub const TURN: Duration = Duration::from_secs(2);
/// In thousandths: how much a move must lower the load of the busier of its two machines.
const GAIN_MIN: u64 = 50;
/// In thousandths: a machine with less load is not relieved.
const LOAD_MIN: u64 = 500;

/// A machine that takes workloads, or has some.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Machine {
    /// The name of its host.
    pub name: String,
    /// Bytes of memory.
    pub memory: u64,
    /// Bytes that new workloads can get.
    pub free: u64,
    /// Thousandths of the time in which tasks waited for a processor.
    pub pressure: u64,
    /// The workloads on it.
    pub running: Vec<Workload>,
    /// It takes no further workloads.
    pub is_closed: bool,
    /// The workloads that it cannot start.
    pub obstacles: BTreeMap<String, Cause>,
}

/// What placement knows about a workload.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Workload {
    /// Its name.
    pub name: String,
    /// Higher priorities start first.
    pub priority: i32,
    /// The bytes of memory that it needs.
    pub memory: u64,
    /// The machines on which it has recently failed.
    pub failed_on: Vec<String>,
    /// `balance` may move it.
    pub is_movable: bool,
    /// It has just moved, so only a rule moves it again.
    pub is_resting: bool,
}

/// A workload and its possible machines.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Placement {
    /// The workload.
    pub name: String,
    /// The machines that can start it, best first.
    pub candidates: Vec<String>,
    /// Why it has no candidate.
    pub cause: Option<Cause>,
}

/// A change of machine.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Move {
    /// The workload.
    pub name: String,
    /// Its machine.
    pub from: String,
    /// The destination.
    pub to: String,
}

impl Machine {
    /// Thousandths: the use of its scarcer resource, with `memory` and `pressure` added.
    fn load_with(&self, memory: u64, pressure: u64) -> u64 {
        let used = self.memory.saturating_sub(self.free).saturating_add(memory);
        let share = u128::from(used) * 1000 / u128::from(self.memory.max(1));
        u64::try_from(share).unwrap_or(u64::MAX).max(self.pressure + pressure)
    }

    /// The pressure that each of its workloads is assumed to cause.
    fn pressure_of_each(&self) -> u64 {
        self.pressure / self.running.len().max(1) as u64
    }

    fn add(&mut self, workload: Workload, pressure: u64) {
        (self.free, self.pressure) = (self.free - workload.memory, self.pressure + pressure);
        self.running.push(workload);
    }

    /// Whether it can start a workload, if no rule is against that.
    fn fits(&self, workload: &Workload) -> bool {
        !self.is_closed
            && self.free >= workload.memory
            && !self.obstacles.contains_key(&workload.name)
    }
}

/// The hosts of the workloads that rules name.
fn hosts_of(machines: &[Machine], rules: &Rules) -> Hosts {
    let all = machines
        .iter()
        .flat_map(|on| on.running.iter().map(move |workload| (&workload.name, &on.name)));
    // Equivalent mutation (with true): rules look up only the workloads that they name.
    let named = all.filter(|(name, _)| rules.values().any(|rule| rule.workloads.contains(*name)));
    named.map(|(name, host)| (name.clone(), host.clone())).collect()
}

/// Places `waiting`, in the order in which they are to start.
pub fn place(mut waiting: Vec<Workload>, machines: &[Machine], rules: &Rules) -> Vec<Placement> {
    let (mut hosts, mut machines) = (hosts_of(machines, rules), machines.to_vec());
    waiting.sort_by_cached_key(|workload| {
        (Reverse(workload.priority), Reverse(workload.memory), workload.name.clone())
    });
    let mut plan = Vec::new();
    for (index, workload) in waiting.iter().enumerate() {
        let name = &workload.name;
        let together = rules::companions(rules, name);
        let later =
            waiting[index..].iter().filter(|member| together.contains(member.name.as_str()));
        let group: Vec<_> = later.take(together.len()).collect();
        let memory = group.iter().fold(0, |sum, member| member.memory.saturating_add(sum));
        let conflicts = |member: &Workload, on: &Machine| {
            on.fits(member).then(|| rules::conflicts(rules, &member.name, &on.name, &hosts))
        };
        let admits = |member: &Workload, on: &Machine| {
            conflicts(member, on).is_some_and(|broken| broken.strict == 0)
        };
        machines.sort_by_cached_key(|on| {
            let failures = workload.failed_on.iter().filter(|name| **name == on.name).count();
            let takes_group = on.free >= memory && group.iter().all(|member| admits(member, on));
            // In steps, so that readers of slightly different reports agree.
            let load = on.load_with(memory, 0) / GAIN_MIN;
            let suits = (!admits(workload, on), failures, conflicts(workload, on), !takes_group);
            (suits, load, on.running.len(), on.name.clone())
        });
        let fitting = machines.iter().take_while(|on| admits(workload, on)).take(CANDIDATES_MAX);
        let candidates: Vec<_> = fitting.map(|machine| machine.name.clone()).collect();
        let cause = candidates.is_empty().then(|| why_not(workload, &machines, rules, &hosts));
        if let Some(first) = candidates.first() {
            hosts.insert(name.clone(), first.clone());
            machines[0].add(workload.clone(), 0);
        }
        plan.push(Placement { name: name.clone(), candidates, cause });
    }
    plan
}

/// What keeps a workload from the first machines.
fn why_not(workload: &Workload, machines: &[Machine], rules: &Rules, hosts: &Hosts) -> Cause {
    let cause_on = |on: &Machine| {
        let rule = rules::forbidding(rules, &workload.name, &on.name, hosts);
        match (on.obstacles.get(&workload.name), rule) {
            (Some(obstacle), _) => obstacle.clone(),
            (None, Some(rule)) => Cause::new(Kind::Rule, format!("the rule {rule} forbids it")),
            (None, None) => Cause::new(Kind::NoMemory, "too little memory is free"),
        }
    };
    let open = machines.iter().filter(|on| !on.is_closed).map(|on| (&on.name, on));
    let open: BTreeMap<_, _> = open.collect();
    let causes = open.iter().take(CANDIDATES_MAX).map(|(host, on)| (host, cause_on(on)));
    let causes =
        causes.map(|(host, cause)| (cause.kind, format!("on host {host}, {}", cause.text)));
    let (kinds, texts): (Vec<_>, Vec<_>) = causes.unzip();
    match kinds.first() {
        Some(kind) => Cause::new(*kind, texts.join("; ")),
        None => {
            Cause::new(Kind::NoAgent, "no machine is left that has an agent and takes workloads")
        }
    }
}

/// Where the workloads of the machine `lost` would start.
pub fn after_loss(lost: &str, machines: &[Machine], rules: &Rules) -> Vec<Placement> {
    let (gone, others): (Vec<_>, Vec<_>) =
        machines.iter().cloned().partition(|machine| machine.name == lost);
    place(gone.into_iter().flat_map(|machine| machine.running).collect(), &others, rules)
}

/// Where the movable workloads of the machine `from` can go. One that stays keeps those that must
/// be together with it.
pub fn evacuate(from: &str, machines: &[Machine], rules: &Rules) -> Vec<Placement> {
    let mut machines = machines.to_vec();
    let Some(at) = machines.iter().position(|machine| machine.name == from) else {
        return Vec::new();
    };
    machines[at].is_closed = true;
    let mut leaving: Vec<_> =
        machines[at].running.extract_if(.., |workload| workload.is_movable).collect();
    let mut staying = Vec::new();
    // Each round keeps a workload, or is the last.
    loop {
        let plan = place(leaving.clone(), &machines, rules).into_iter();
        let (stuck, placed): (Vec<_>, Vec<_>) =
            plan.partition(|placement| placement.candidates.is_empty());
        if stuck.is_empty() {
            return [placed, staying].concat();
        }
        let is_stuck =
            |workload: &mut Workload| stuck.iter().any(|placement| placement.name == workload.name);
        machines[at].running.extend(leaving.extract_if(.., is_stuck));
        staying.extend(stuck);
    }
}

/// Moves that mend broken rules, and then those that even out the load. Each of the latter lowers
/// the higher load of its two machines and breaks no further rule, and no workload moves twice. So
/// a plan that was carried out is followed by none that undoes it.
pub fn balance(machines: &[Machine], rules: &Rules) -> Vec<Move> {
    let (mut machines, mut moves) = (machines.to_vec(), Vec::new());
    loop {
        machines
            .sort_by_cached_key(|machine| (Reverse(machine.load_with(0, 0)), machine.name.clone()));
        let hosts = hosts_of(&machines, rules);
        let choices = |from| (from, choices(&machines, from, rules, &hosts));
        let sources = (0..machines.len()).filter(|from| !machines[*from].is_closed).map(choices);
        let mend = |(from, all): (usize, Vec<Choice>)| {
            let mending = all.into_iter().filter(|choice| choice.conflicts < choice.before);
            let best = mending.min_by_key(|choice| (choice.conflicts, choice.load, choice.memory));
            Some((from, best?))
        };
        let relief = |(from, all)| Some((from, best_relief(&machines, from, all)?));
        let mending = (!rules.is_empty()).then(|| sources.clone().find_map(mend)).flatten();
        let Some((from, choice)) = mending.or_else(|| sources.clone().find_map(relief)) else {
            return moves;
        };
        let pressure = machines[from].pressure_of_each();
        let workload = machines[from].running.remove(choice.index);
        machines[from].free += workload.memory;
        machines[from].pressure -= pressure;
        let [from_name, to_name] = [from, choice.to].map(|at| machines[at].name.clone());
        moves.push(Move { name: workload.name.clone(), from: from_name, to: to_name });
        machines[choice.to].add(Workload { is_movable: false, ..workload }, pressure);
    }
}

/// A possible move.
struct Choice {
    /// The position of the workload on its machine.
    index: usize,
    to: usize,
    memory: u64,
    /// The higher load of the two machines afterwards.
    load: u64,
    before: Conflicts,
    conflicts: Conflicts,
}

/// The moves off a machine that make no rule worse.
fn choices(machines: &[Machine], from: usize, rules: &Rules, hosts: &Hosts) -> Vec<Choice> {
    let (source, mut all) = (&machines[from], Vec::new());
    let pressure = source.pressure_of_each();
    let movable = source.running.iter().enumerate().filter(|(_, workload)| workload.is_movable);
    for (index, workload) in movable {
        let (free, less) = (source.free + workload.memory, source.pressure - pressure);
        let rest = Machine { memory: source.memory, free, pressure: less, ..Machine::default() };
        let on = |machine: &Machine| rules::conflicts(rules, &workload.name, &machine.name, hosts);
        let (memory, before) = (workload.memory, on(source));
        let targets = machines.iter().enumerate();
        // Equivalent mutation (`*to != from` with true): staying mends nothing and gains nothing.
        for (to, target) in targets.filter(|(to, target)| *to != from && target.fits(workload)) {
            let load = rest.load_with(0, 0).max(target.load_with(memory, pressure));
            let conflicts = on(target);
            if conflicts < before || conflicts == Conflicts::default() && !workload.is_resting {
                all.push(Choice { index, to, memory, load, before, conflicts });
            }
        }
    }
    all
}

/// The move that relieves a machine most, if that is worth a migration.
fn best_relief(machines: &[Machine], from: usize, all: Vec<Choice>) -> Option<Choice> {
    let load = machines[from].load_with(0, 0);
    let best = all
        .into_iter()
        .min_by_key(|choice| (choice.load, choice.memory, Reverse(choice.to), choice.index))?;
    let is_far_apart = machines[best.to].load_with(0, 0) + 4 * GAIN_MIN <= load;
    let gains = best.load + GAIN_MIN <= load || is_far_apart && best.load < load;
    (load >= LOAD_MIN && gains).then_some(best)
}

#[cfg(test)]
mod tests;
