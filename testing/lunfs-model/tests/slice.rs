//! The explorations that are fast enough for every test run.

use lunfs_model::aborts::Aborts;
use lunfs_model::cases::{Case, Expect, Protocol, cases};
use lunfs_model::reservations::Reservations;

fn explore(is_selected: impl Fn(&Case) -> bool) {
    let selected: Vec<Case> = cases().into_iter().filter(is_selected).collect();
    assert!(!selected.is_empty());
    for case in selected {
        let (safety, goals) = case.run();
        if let Some(mismatch) = case.mismatch(&safety, goals.as_ref()) {
            panic!("{}: {mismatch}", case.name);
        }
    }
}

#[test]
fn every_order_of_events_keeps_the_rules() {
    let names = ["locks", "deaths", "completions", "three hosts", "three hosts with a reservation"];
    explore(|case| names.contains(&case.name));
}

#[test]
fn a_lease_expires_before_its_slot_can_be_claimed() {
    let names = ["liveness lock", "watchdog without late", "time alone, one tick too soon"];
    explore(|case| names.contains(&case.name));
}

#[test]
fn no_write_lands_after_a_fence_by_reservation() {
    explore(|case| with_keys(case).is_some() && case.is_slice && case.expect == Expect::Holds);
}

#[test]
fn each_rule_of_reservations_is_necessary() {
    explore(|case| with_keys(case).is_some_and(|model| model.without.is_some()));
}

#[test]
fn a_write_lands_late_if_an_assumption_of_reservations_is_broken() {
    let has_all_rules = |case: &Case| with_keys(case).is_some_and(|model| model.without.is_none());
    explore(|case| has_all_rules(case) && case.expect != Expect::Holds);
}

#[test]
fn intent_records_make_a_change_atomic_and_each_of_their_rules_is_necessary() {
    explore(|case| case.name.starts_with("intents") && !has_slow_aborts(case) && case.is_slice);
}

#[test]
fn intent_records_outlast_late_writes_and_each_part_of_the_wait_is_necessary() {
    explore(|case| has_slow_aborts(case) && case.is_slice);
}

#[test]
fn each_rule_of_the_guard_is_necessary() {
    explore(|case| case.name.starts_with("guard") && case.expect != Expect::Holds);
}

fn has_slow_aborts(case: &Case) -> bool {
    matches!(&case.protocol, Protocol::Sector(model) if model.aborts != Aborts::Instant)
}

fn with_keys(case: &Case) -> Option<&Reservations> {
    match &case.protocol {
        Protocol::Reservations(model) => Some(model),
        _ => None,
    }
}

#[test]
fn a_move_is_safe_and_each_of_its_rules_is_necessary() {
    explore(|case| case.name.starts_with("relocation"));
}

#[test]
fn a_replay_undoes_no_later_write_and_each_of_its_rules_is_necessary() {
    explore(|case| matches!(case.protocol, Protocol::Redo(_)));
}

#[test]
fn tokens_order_the_writers_of_a_disk_and_each_of_their_rules_is_necessary() {
    explore(|case| matches!(case.protocol, Protocol::Tokens(_)));
}

#[test]
fn a_fenced_host_rejoins_safely_and_each_of_its_rules_is_necessary() {
    explore(|case| matches!(case.protocol, Protocol::Rejoin(_)));
}

#[test]
fn a_plain_file_moves_with_all_its_writes_and_each_safeguard_is_necessary() {
    explore(|case| matches!(case.protocol, Protocol::FileMove(_)));
}
