//! Where workloads start, and which ones move.
//!
//! Every machine computes the same plan from the same reports, so usually only one asks for a lock.
//! Safety never depends on a plan: the lock decides.

use std::cmp::Reverse;
use std::time::Duration;

/// Machines that may try to start a workload, one after the other.
pub const CANDIDATES_MAX: usize = 3;
/// How long a lock must have been free for each better candidate, before a machine asks for it.
pub const TURN: Duration = Duration::from_secs(2);
/// In thousandths: how much a move must lower the load of the busier of its two machines.
const GAIN_MIN: u64 = 50;
/// In thousandths: a machine with less load is not relieved.
const LOAD_MIN: u64 = 500;

/// A machine that takes workloads.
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
}

/// What placement knows about a workload.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Workload {
    /// Its name.
    pub name: String,
    /// Higher ones start first.
    pub priority: i32,
    /// Bytes.
    pub memory: u64,
    /// The machines on which it has recently failed.
    pub failed_on: Vec<String>,
    /// `balance` may move it.
    pub is_movable: bool,
}

/// A workload and its possible machines.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Placement {
    /// The workload.
    pub name: String,
    /// Best first; empty if none has room.
    pub candidates: Vec<String>,
}

/// A change of machine.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Move {
    /// The workload.
    pub name: String,
    /// Its machine.
    pub from: String,
    /// Its next one.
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
}

/// Places `waiting`, in the order in which they are to start.
pub fn place(mut waiting: Vec<Workload>, machines: &[Machine]) -> Vec<Placement> {
    let mut machines = machines.to_vec();
    waiting.sort_by_cached_key(|it| (Reverse(it.priority), Reverse(it.memory), it.name.clone()));
    let mut plan = Vec::new();
    for workload in waiting {
        machines.sort_by_cached_key(|it| {
            let failures = workload.failed_on.iter().filter(|name| **name == it.name).count();
            // In steps, so that readers of slightly different reports agree.
            let load = it.load_with(workload.memory, 0) / GAIN_MIN;
            (it.free < workload.memory, failures, load, it.running.len(), it.name.clone())
        });
        let fitting = machines.iter().take_while(|machine| machine.free >= workload.memory);
        let candidates: Vec<_> = fitting.take(CANDIDATES_MAX).map(|it| it.name.clone()).collect();
        let name = workload.name.clone();
        if !candidates.is_empty() {
            machines[0].add(workload, 0);
        }
        plan.push(Placement { name, candidates });
    }
    plan
}

/// The workloads of `lost` that would find no room on the other machines.
pub fn stranded(lost: &Machine, machines: &[Machine]) -> Vec<String> {
    let others: Vec<_> = machines.iter().filter(|it| it.name != lost.name).cloned().collect();
    let plan = place(lost.running.clone(), &others).into_iter();
    plan.filter(|it| it.candidates.is_empty()).map(|it| it.name).collect()
}

/// Moves that even out the load. Each lowers the higher load of its two machines, and no workload
/// moves twice, so a plan that was carried out is followed by none that undoes it.
pub fn balance(machines: &[Machine]) -> Vec<Move> {
    let (mut machines, mut moves) = (machines.to_vec(), Vec::new());
    loop {
        machines.sort_by_cached_key(|it| (Reverse(it.load_with(0, 0)), it.name.clone()));
        let relief = |from| Some((from, best_move(&machines, from)?));
        let Some((from, (index, to))) = (0..machines.len()).find_map(relief) else { return moves };
        let pressure = machines[from].pressure_of_each();
        let workload = machines[from].running.remove(index);
        machines[from].free += workload.memory;
        machines[from].pressure -= pressure;
        let [from_name, to_name] = [from, to].map(|at| machines[at].name.clone());
        moves.push(Move { name: workload.name.clone(), from: from_name, to: to_name });
        machines[to].add(Workload { is_movable: false, ..workload }, pressure);
    }
}

/// The workload and the destination that relieve a machine most, if that is worth a migration.
fn best_move(machines: &[Machine], from: usize) -> Option<(usize, usize)> {
    let source = &machines[from];
    let (load, pressure) = (source.load_with(0, 0), source.pressure_of_each());
    let mut options = Vec::new();
    for (index, workload) in source.running.iter().enumerate().filter(|(_, it)| it.is_movable) {
        let (free, less) = (source.free + workload.memory, source.pressure - pressure);
        let rest = Machine { memory: source.memory, free, pressure: less, ..Machine::default() };
        let targets = machines.iter().enumerate();
        for (to, target) in targets.filter(|(to, it)| *to != from && it.free >= workload.memory) {
            let after = rest.load_with(0, 0).max(target.load_with(workload.memory, pressure));
            options.push((after, workload.memory, Reverse(to), index));
        }
    }
    let (after, _, Reverse(to), index) = options.into_iter().min()?;
    let is_far_apart = machines[to].load_with(0, 0) + 4 * GAIN_MIN <= load;
    let gains = after + GAIN_MIN <= load || is_far_apart && after < load;
    (load >= LOAD_MIN && gains).then_some((index, to))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn vm(name: &str, priority: i32, memory: u64) -> Workload {
        Workload { name: name.into(), priority, memory, failed_on: Vec::new(), is_movable: true }
    }

    fn machine(name: &str, pressure: u64, running: &[Workload]) -> Machine {
        let free = 100 - running.iter().map(|it| it.memory).sum::<u64>();
        Machine { name: name.into(), memory: 100, free, pressure, running: running.into() }
    }

    fn first_choices(waiting: &[Workload], machines: &[Machine]) -> Vec<String> {
        let line = |it: Placement| format!("{} {}", it.name, it.candidates.join(","));
        place(waiting.into(), machines).into_iter().map(line).collect()
    }

    #[test]
    fn higher_priorities_get_the_room_on_the_least_loaded_machine() {
        let machines = [machine("a", 900, &[]), machine("b", 0, &[vm("old", 0, 30)])];
        let waiting = [vm("low", 0, 90), vm("high", 2, 60), vm("middle", 1, 50)];
        assert_eq!(first_choices(&waiting, &machines), ["high a,b", "middle b", "low "]);
        assert_eq!(first_choices(&[vm("small", 0, 10)], &machines), ["small b,a"]);
        let failed = Workload { failed_on: vec!["b".into()], ..vm("small", 0, 10) };
        assert_eq!(first_choices(&[failed], &machines), ["small a,b"]);
    }

    #[test]
    fn a_loss_strands_the_lowest_priority() {
        let a = machine("a", 0, &[vm("web", 0, 40), vm("db", 1, 40)]);
        let all = [a.clone(), machine("b", 0, &[vm("mail", 0, 20), vm("dns", 0, 1)])];
        assert_eq!(stranded(&a, &all), ["web"]);
        assert_eq!(stranded(&all[1], &all), ["dns"]);
    }

    #[test]
    fn balance_relieves_memory_and_processors_but_does_not_pass_one_workload_around() {
        let two = [vm("x", 0, 10), vm("y", 0, 10)];
        let full = [vm("x", 0, 40), vm("y", 0, 40)];
        for (pressure, running, moves) in
            [(0, &full[..], 1), (800, &two, 1), (100, &two, 0), (800, &two[..1], 0)]
        {
            let plan = balance(&[machine("a", pressure, running), machine("b", 0, &[])]);
            assert_eq!(plan.len(), moves, "{pressure} {running:?}");
        }
    }
}
