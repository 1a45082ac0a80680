use super::*;
use crate::ha::rules::{Demand, Rule};

const NONE: &Rules = &Rules::new();

fn vm(name: &str, priority: i32, memory: u64) -> Workload {
    Workload { name: name.into(), priority, memory, is_movable: true, ..Workload::default() }
}

fn machine(name: &str, pressure: u64, running: &[Workload]) -> Machine {
    let (name, free) =
        (name.into(), 100 - running.iter().map(|workload| workload.memory).sum::<u64>());
    Machine { name, memory: 100, free, pressure, running: running.into(), ..Machine::default() }
}

fn rule(demand: Demand, workloads: &str, is_soft: bool) -> Rules {
    let names = workloads.split(' ').map(Into::into).collect();
    Rules::from([(workloads.into(), Rule { demand, workloads: names, is_soft })])
}

fn lines(plan: Vec<Placement>) -> Vec<String> {
    let line = |placement: Placement| match placement.cause {
        Some(cause) => format!("{} {}", placement.name, cause.kind.name()),
        None => format!("{} {}", placement.name, placement.candidates.join(",")),
    };
    plan.into_iter().map(line).collect()
}

fn moves(machines: &[Machine], rules: Rules) -> Vec<String> {
    let line = |step: Move| format!("{} {}", step.name, step.to);
    balance(machines, &rules).into_iter().map(line).collect()
}

/// A workload that `balance` does not move.
fn fixed(name: &str, memory: u64) -> Workload {
    Workload { is_movable: false, ..vm(name, 0, memory) }
}

#[test]
fn higher_priorities_get_the_room_on_the_least_loaded_machine() {
    let machines = [machine("a", 900, &[]), machine("b", 0, &[vm("old", 0, 30)])];
    let plan = |waiting: &[Workload]| lines(place(waiting.into(), &machines, NONE));
    let waiting = [vm("low", 0, 90), vm("high", 2, 60), vm("middle", 1, 50)];
    assert_eq!(plan(&waiting), ["high a,b", "middle b", "low no_memory"]);
    assert_eq!(plan(&[vm("small", 0, 10)]), ["small b,a"]);
    let failed = Workload { failed_on: vec!["b".into()], ..vm("small", 0, 10) };
    assert_eq!(plan(&[failed]), ["small a,b"]);
}

#[test]
fn a_loss_strands_the_lowest_priority_and_what_the_others_cannot_start() {
    let a = machine("a", 0, &[vm("web", 0, 40), vm("db", 1, 40)]);
    let mut all = [a, machine("b", 0, &[vm("mail", 0, 20), vm("dns", 0, 1)])];
    assert_eq!(lines(after_loss("a", &all, NONE)), ["db b", "web no_memory"]);
    assert_eq!(lines(after_loss("b", &all, NONE)), ["mail a", "dns no_memory"]);
    all[1].obstacles.insert("db".into(), Cause::new(Kind::NoVolume, ""));
    assert_eq!(lines(after_loss("a", &all, NONE)), ["db no_volume", "web b"]);
    all[1].is_closed = true;
    assert_eq!(lines(after_loss("a", &all, NONE)), ["db no_agent", "web no_agent"]);
}

#[test]
fn balance_relieves_memory_and_processors_but_does_not_pass_one_workload_around() {
    let two = [vm("x", 0, 10), vm("y", 0, 10)];
    let full = [vm("x", 0, 40), vm("y", 0, 40)];
    for (pressure, running, moves) in
        [(0, &full[..], 1), (800, &two, 1), (100, &two, 0), (800, &two[..1], 0)]
    {
        let plan = balance(&[machine("a", pressure, running), machine("b", 0, &[])], NONE);
        assert_eq!(plan.len(), moves, "{pressure} {running:?}");
    }
}

#[test]
fn a_start_obeys_strict_rules_and_prefers_soft_ones() {
    let machines = [machine("a", 0, &[vm("x", 0, 5)]), machine("b", 0, &[vm("z", 0, 50)])];
    let on_b = || Demand::On(["b".into()].into());
    for (demand, workloads, is_soft, wanted) in [
        (Demand::Apart, "x y", false, "y b"),
        (Demand::Apart, "x y", true, "y b,a"),
        (Demand::Apart, "x y z", false, "y rule"),
        (Demand::Apart, "x y z", true, "y a,b"),
        (Demand::Together, "y z", false, "y b"),
        (on_b(), "y", false, "y b"),
        (on_b(), "y", true, "y b,a"),
    ] {
        let rules = rule(demand, workloads, is_soft);
        assert_eq!(lines(place(vec![vm("y", 0, 10)], &machines, &rules)), [wanted], "{rules:?}");
    }
}

#[test]
fn a_group_goes_where_all_of_it_fits_or_stays() {
    let group = [vm("x", 1, 10), vm("y", 0, 60)];
    let mut all =
        [machine("a", 0, &group), machine("b", 0, &[vm("z", 0, 35)]), machine("c", 900, &[])];
    let together = rule(Demand::Together, "x y", false);
    assert_eq!(lines(evacuate("a", &all, &together)), ["x c,b", "y c"]);
    all[2].is_closed = true;
    assert_eq!(lines(evacuate("a", &all, NONE)), ["x b", "y no_memory"]);
    assert_eq!(lines(evacuate("a", &all, &together)), ["y no_memory", "x rule"]);
}

#[test]
fn balance_mends_rules_and_breaks_none() {
    let pair = [vm("x", 0, 40), vm("y", 0, 40)];
    let busy = [machine("a", 0, &pair), machine("b", 0, &[])];
    assert!(moves(&busy, rule(Demand::Together, "x y", true)).is_empty());
    assert_eq!(moves(&busy, rule(Demand::On(["a".into()].into()), "x", true)), ["y b"]);
    let idle = [machine("a", 0, &[vm("x", 0, 1), vm("y", 0, 2)]), machine("b", 0, &[])];
    assert_eq!(moves(&idle, rule(Demand::Apart, "x y", false)), ["x b"]);
    assert!(moves(&idle, rule(Demand::Apart, "x z", false)).is_empty());
    let rested = pair.clone().map(|workload| Workload { is_resting: true, ..workload });
    let resting = [machine("a", 0, &rested), machine("b", 0, &[])];
    assert!(moves(&resting, Rules::new()).is_empty());
    assert_eq!(moves(&resting, rule(Demand::Apart, "x y", false)), ["x b"]);
    let split = [machine("a", 0, &pair[..1]), machine("b", 0, &pair[1..])];
    assert_eq!(moves(&split, rule(Demand::Together, "x y", false)), ["x b"]);
}

#[test]
fn workloads_cannot_be_both_together_and_apart() {
    let mut all = rule(Demand::Together, "x y", false);
    all.extend(rule(Demand::Together, "y z", false));
    all.extend(rule(Demand::Together, "v w", false));
    all.extend(rule(Demand::Apart, "w x", false));
    all.extend(rule(Demand::Apart, "x z", true));
    assert_eq!(rules::contradiction(&all), None);
    all.extend(rule(Demand::Apart, "x z", false));
    assert_eq!(rules::contradiction(&all), Some(["x".into(), "z".into()]));
}

#[test]
fn a_group_prefers_a_machine_that_has_room_for_all_of_it_and_admits_each() {
    let waiting = vec![vm("x", 2, 30), vm("other", 1, 1), vm("y", 0, 30)];
    let first = |idle: Machine| {
        let machines = [idle, machine("b", 1500, &[])];
        lines(place(waiting.clone(), &machines, &rule(Demand::Together, "x y", false))).remove(0)
    };
    let with_room = |free| Machine { memory: free, free, ..machine("a", 0, &[]) };
    assert_eq!([60, 59].map(|free| first(with_room(free))), ["x a,b", "x b,a"]);
    let obstacles = [("y".into(), Cause::new(Kind::NoFile, ""))].into();
    assert_eq!(first(Machine { obstacles, ..with_room(60) }), "x b,a");
}

#[test]
fn nearly_equal_loads_count_as_equal() {
    let machines = [machine("a", 549, &[]), machine("b", 500, &[])];
    assert_eq!(lines(place(vec![vm("x", 0, 1)], &machines, NONE)), ["x a,b"]);
}

#[test]
fn a_soft_rule_is_not_named_as_an_obstacle() {
    let machines = [machine("a", 0, &[vm("x", 0, 100)])];
    let plan = place(vec![vm("y", 0, 1)], &machines, &rule(Demand::Apart, "x y", true));
    assert_eq!(lines(plan), ["y no_memory"]);
}

#[test]
fn a_relief_must_gain_enough_or_close_a_wide_gap() {
    for (size, rest, other, count) in
        [(5, 55, 45, 1), (4, 56, 45, 0), (1, 59, 40, 1), (1, 59, 41, 0), (25, 25, 0, 1)]
    {
        let source = machine("a", 0, &[vm("x", 0, size), fixed("rest", rest)]);
        let target = machine("b", 0, &[fixed("other", other)]);
        assert_eq!(moves(&[source, target], Rules::new()).len(), count, "{size} {rest} {other}");
    }
}

#[test]
fn balance_begins_with_the_busiest_open_machine_and_counts_its_own_moves() {
    let plan = |machines: &[Machine]| moves(machines, Rules::new()).join(", ");
    let pair = |memory| [vm("x", 0, memory), vm("y", 0, memory)];
    let four = |memory| ["t", "u", "v", "w"].map(|name| vm(name, 0, memory));
    let [b, c] = ["b", "c"].map(|name| machine(name, 0, &[]));
    assert_eq!(plan(&[machine("a", 0, &four(20)), b.clone(), c.clone()]), "t c, u b");
    assert_eq!(plan(&[machine("a", 800, &four(1)), b.clone(), c.clone()]), "t c, u b");
    let less_busy = machine("b", 0, &[vm("v", 0, 30), vm("w", 0, 30)]);
    assert_eq!(plan(&[less_busy, machine("a", 0, &pair(40)), c]), "x c");
    for closed in 0..2 {
        let mut machines = [machine("a", 0, &pair(40)), b.clone()];
        machines[closed].is_closed = true;
        assert_eq!(plan(&machines), "");
    }
}

#[test]
fn balance_moves_no_workload_twice() {
    let a = machine("a", 0, &[vm("x", 0, 10), fixed("y", 80)]);
    let c = machine("c", 0, &[vm("z", 0, 60), fixed("other", 25)]);
    let mut rules = rule(Demand::Apart, "x y", false);
    rules.extend(rule(Demand::On(["b".into()].into()), "z", false));
    assert_eq!(moves(&[a, machine("b", 0, &[]), c], rules), ["x b", "z b"]);
}
