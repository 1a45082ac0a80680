//! The explorations that are fast enough for every test run: all cases with `is_slice`.
//!
//! One `match` assigns each case to a test. So a new model does not compile until it has an arm,
//! and the test of that arm fails until the model has a slice.

use lunfs_model::aborts::Aborts;
use lunfs_model::cases::{Case, Expect, Protocol, cases};
use lunfs_model::intents::Sector;

/// Defines a test for each arm. An arm matches the model of a case and its expected result.
macro_rules! tests {
    ($($arm:pat => $test:ident,)*) => {
        fn test_of(case: &Case) -> &'static str {
            match (&case.protocol, case.expect) {
                $($arm => stringify!($test),)*
            }
        }

        $(#[test]
        fn $test() {
            explore(stringify!($test));
        })*
    };
}

tests! {
    (Protocol::Hosts(_), _) => every_order_of_events_keeps_the_rules,
    (Protocol::Merging(_), _) => single_and_merged_steps_reach_the_same_states,
    (Protocol::Timing(_), _) => a_lease_expires_before_its_slot_can_be_claimed,
    (Protocol::Reservations(_), Expect::Holds) => no_write_lands_after_a_fence_by_reservation,
    (Protocol::Reservations(_), Expect::Violates(_)) =>
        each_rule_and_assumption_of_reservations_is_necessary,
    (Protocol::Sector(Sector { aborts: Aborts::Instant, .. }), _) =>
        intent_records_make_a_change_atomic_and_each_of_their_rules_is_necessary,
    (Protocol::Sector(_), _) =>
        intent_records_outlast_late_writes_and_each_part_of_the_wait_is_necessary,
    (Protocol::Positions(_), _) => a_position_has_one_writer_and_each_of_its_rules_is_necessary,
    (Protocol::Exemptions(_), _) => exemptions_are_safe_and_each_of_their_rules_is_necessary,
    (Protocol::Succession(_), _) =>
        a_position_changes_hands_safely_and_each_of_its_rules_is_necessary,
    (Protocol::Identification(_), _) =>
        no_request_to_another_lun_is_acknowledged_and_each_rule_is_necessary,
    (Protocol::Guarded(_), _) => a_workload_runs_once_and_each_rule_of_the_guard_is_necessary,
    (Protocol::VmRecords(_), _) => a_vm_keeps_its_disks_and_each_rule_of_records_is_necessary,
    (Protocol::Rehoming(_), _) => the_records_of_ha_move_safely_and_each_rule_is_necessary,
    (Protocol::FileMove(_), _) =>
        a_plain_file_moves_with_all_its_writes_and_each_safeguard_is_necessary,
    (Protocol::Rejoin(_), _) => a_fenced_host_rejoins_safely_and_each_of_its_rules_is_necessary,
    (Protocol::Residences(_), _) => a_vm_runs_at_one_site_and_each_rule_of_residence_is_necessary,
    (Protocol::Pairs(_), _) => a_replica_follows_one_leader_and_each_rule_of_pairs_is_necessary,
    (Protocol::Relocation(_), _) => a_move_is_safe_and_each_of_its_rules_is_necessary,
    (Protocol::Tokens(_), _) =>
        tokens_order_the_writers_of_a_disk_and_each_of_their_rules_is_necessary,
    (Protocol::Anchors(_), _) => anchored_writes_are_safe_and_each_of_their_rules_is_necessary,
    (Protocol::Redo(_), _) => a_replay_undoes_no_later_write_and_each_of_its_rules_is_necessary,
    (Protocol::FlushLog(_), _) => a_flush_log_loses_no_write_and_each_of_its_rules_is_necessary,
    (Protocol::LogReplay(_), _) => a_replay_needs_no_space_and_each_of_its_rules_is_necessary,
    (Protocol::Lending(_), _) => writes_to_lent_blocks_are_safe_and_each_rule_is_necessary,
}

fn explore(test: &str) {
    let mut selected = cases();
    selected.retain(|case| case.is_slice && test_of(case) == test);
    assert!(!selected.is_empty(), "`cases()` has no case with `is_slice` for this test");
    for case in selected {
        let (safety, goals) = case.run();
        if let Some(mismatch) = case.mismatch(&safety, goals.as_ref()) {
            panic!("{}: {mismatch}", case.name);
        }
    }
}
