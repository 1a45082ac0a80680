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
    let moves = |machines: &[Machine], rules: Rules| {
        let line = |step: Move| format!("{} {}", step.name, step.to);
        Vec::from_iter(balance(machines, &rules).into_iter().map(line))
    };
    let busy = [machine("a", 0, &pair), machine("b", 0, &[])];
    assert!(moves(&busy, rule(Demand::Together, "x y", true)).is_empty());
    assert_eq!(moves(&busy, rule(Demand::On(["a".into()].into()), "x", true)), ["y b"]);
    let idle = [machine("a", 0, &[vm("x", 0, 1), vm("y", 0, 2)]), machine("b", 0, &[])];
    assert_eq!(moves(&idle, rule(Demand::Apart, "x y", false)), ["x b"]);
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
    all.extend(rule(Demand::Apart, "x z", true));
    assert_eq!(rules::contradiction(&all), None);
    all.extend(rule(Demand::Apart, "x z", false));
    assert_eq!(rules::contradiction(&all), Some(["x".into(), "z".into()]));
}
