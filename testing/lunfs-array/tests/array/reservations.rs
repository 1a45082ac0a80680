//! The rules of PERSISTENT RESERVE OUT, and what PERSISTENT RESERVE IN reports.

use lunfs_array::{Config, Nexus};

use crate::cdb::*;
use crate::fixture::*;

const TYPES: [u8; 6] = [1, 3, 5, 6, 7, 8];

fn only_if(condition: bool, code: Code) -> Vec<Code> {
    condition.then_some(code).into_iter().collect()
}

#[test]
fn each_type_admits_the_commands_that_the_standard_lists() {
    // The access of the reserving nexus, of another registrant and of an unregistered nexus.
    let table = [
        (1, ["rw", "r", "r"]),
        (3, ["rw", "", ""]),
        (5, ["rw", "rw", "r"]),
        (6, ["rw", "rw", ""]),
        (7, ["rw", "rw", "r"]),
        (8, ["rw", "rw", ""]),
    ];
    let commands = [
        ("r", read(0, 1)),
        ("r", plain(&[0x1a, 0, 0x3f, 0, 255, 0])),
        ("w", write_block(0, 0)),
        ("w", compare_and_write(0, &[0; 512], &[0; 512])),
        ("w", synchronize_cache(0, 0)),
        ("", test_unit_ready()),
        ("", inquiry(None)),
        ("", plain(&[0x25, 0, 0, 0, 0, 0, 0, 0, 0, 0])),
        ("", reserve_in(READ_KEYS)),
    ];
    for (kind, access) in table {
        let array = Array::new();
        let [a, b, _] = array.reserved(kind);
        for (host, access) in [a, b, array.host("d")].iter().zip(access) {
            for (needs, command) in &commands {
                let expected = if access.contains(needs) { GOOD } else { CONFLICT };
                assert_eq!(host.send(command), expected, "{kind} {access} {:x?}", command.cdb);
            }
        }
    }
}

#[test]
fn register_demands_the_existing_key_unless_told_to_ignore_it() {
    let array = Array::new();
    let host = array.host("a");
    let steps: [(_, _, _, _, &[u64]); 8] = [
        (REGISTER, 0, 0, GOOD, &[]),
        (REGISTER, 5, 1, CONFLICT, &[]),
        (REGISTER, 0, 1, GOOD, &[1]),
        (REGISTER, 0, 2, CONFLICT, &[1]),
        (REGISTER, 1, 2, GOOD, &[2]),
        (REGISTER_AND_IGNORE, 9, 3, GOOD, &[3]),
        (REGISTER, 2, 0, CONFLICT, &[3]),
        (REGISTER, 3, 0, GOOD, &[]),
    ];
    for (action, key, new, expected, keys) in steps {
        assert_eq!(host.send(&reserve_out(action, 0, key, new)), expected);
        assert_eq!(host.keys(), keys);
    }
}

#[test]
fn a_registration_covers_one_isid_and_one_portal() {
    let array = Array::new();
    array.reserved(7);
    assert_eq!(array.path(Nexus::new("a", 2, 1)).send(&write_block(0, 7)), CONFLICT);
    assert_eq!(array.path(Nexus::new("a", 1, 2)).send(&write_block(0, 7)), CONFLICT);
}

#[test]
fn other_service_actions_demand_the_key_of_the_sender() {
    let array = Array::new();
    let [a, ..] = array.reserved(7);
    let unregistered = array.host("d");
    for action in [RESERVE, RELEASE, CLEAR, PREEMPT, PREEMPT_AND_ABORT] {
        assert_eq!(a.send(&reserve_out(action, 7, 2, 3)), CONFLICT);
        assert_eq!(unregistered.send(&reserve_out(action, 7, 0, 3)), CONFLICT);
        assert_eq!(unregistered.send(&reserve_out(action, 7, 1, 3)), CONFLICT);
    }
    assert_eq!((a.keys(), a.reservation(), a.generation()), (vec![1, 2, 3], Some((0, 7)), 3));
}

#[test]
fn only_a_holder_may_repeat_a_reservation_and_only_with_its_type() {
    for kind in TYPES {
        let array = Array::new();
        let [a, b, _] = array.reserved(kind);
        assert_eq!(a.send(&reserve(kind, 1)), GOOD);
        assert_eq!(a.send(&reserve(if kind == 7 { 8 } else { 7 }, 1)), CONFLICT);
        assert_eq!(b.send(&reserve(kind, 2)), if kind >= 7 { GOOD } else { CONFLICT });
        assert_eq!(b.reservation(), Some((if kind >= 7 { 0 } else { 1 }, kind)));
    }
}

#[test]
fn a_release_notifies_the_registrants_that_had_access() {
    for kind in TYPES {
        let array = Array::new();
        let [a, b, _] = array.reserved(kind);
        let wrong = if kind == 7 { 8 } else { 7 };
        assert_eq!(a.send(&reserve_out(RELEASE, wrong, 1, 0)), 0x05_2604);
        a.ok(&reserve_out(RELEASE, kind, 1, 0));
        assert_eq!(b.attentions(), only_if(kind >= 5, RESERVATIONS_RELEASED));
        assert_eq!((a.reservation(), a.keys()), (None, vec![1, 2, 3]));
    }
}

#[test]
fn another_registrant_releases_only_an_all_registrants_reservation() {
    for kind in TYPES {
        let array = Array::new();
        let [_, b, _] = array.reserved(kind);
        b.ok(&reserve_out(RELEASE, kind, 2, 0));
        assert_eq!(b.reservation().is_none(), kind >= 7);
    }
}

#[test]
fn a_single_holder_keeps_its_reservation_with_a_new_key_and_ends_it_by_unregistering() {
    for kind in [1, 3, 5, 6] {
        let array = Array::new();
        let [a, b, _] = array.reserved(kind);
        a.ok(&register(9));
        assert_eq!(b.reservation(), Some((9, kind)));
        a.ok(&register(0));
        assert_eq!(b.attentions(), only_if(kind >= 5, RESERVATIONS_RELEASED));
        assert_eq!(a.reservation(), None);
    }
}

#[test]
fn an_all_registrants_reservation_ends_with_the_last_registrant() {
    let array = Array::new();
    let [a, b, c] = array.reserved(7);
    a.ok(&register(0));
    b.ok(&register(0));
    assert_eq!((c.reservation(), a.send(&write_block(0, 7))), (Some((0, 7)), CONFLICT));
    c.ok(&register(0));
    assert_eq!((c.reservation(), a.send(&write_block(0, 7))), (None, GOOD));
}

#[test]
fn clear_removes_everything_and_notifies_the_other_registrants() {
    let array = Array::new();
    let [a, b, _] = array.reserved(1);
    b.ok(&reserve_out(CLEAR, 0, 2, 0));
    assert_eq!(a.attentions(), [RESERVATIONS_PREEMPTED]);
    assert_eq!((b.keys(), b.reservation(), b.generation()), (vec![], None, 4));
}

#[test]
fn preempting_a_key_removes_all_its_paths_and_succeeds_once() {
    let array = Array::new();
    let [a, b, c] = array.reserved(7);
    let second_path = array.path(Nexus::new("a", 2, 2));
    second_path.ok(&register(1));
    // The type is ignored when only registrations are removed.
    assert_eq!(b.send(&reserve_out(PREEMPT, 0, 2, 1)), GOOD);
    assert_eq!(c.send(&reserve_out(PREEMPT, 7, 3, 1)), CONFLICT);
    assert_eq!((b.keys(), b.reservation(), b.generation()), (vec![2, 3], Some((0, 7)), 5));
    for path in [a, second_path] {
        assert_eq!(path.attentions(), [REGISTRATIONS_PREEMPTED]);
        assert_eq!(path.send(&write_block(0, 7)), CONFLICT);
    }
}

#[test]
fn a_conflict_precedes_the_unit_attention_unless_the_array_acts_like_lio() {
    for (attention_before_conflict, expected) in
        [(false, [CONFLICT, REGISTRATIONS_PREEMPTED]), (true, [REGISTRATIONS_PREEMPTED, GOOD])]
    {
        let array = Array::with(Config { attention_before_conflict, ..Config::default() });
        let [a, b, _] = array.reserved(7);
        b.ok(&reserve_out(PREEMPT, 7, 2, 1));
        assert_eq!([a.send(&write_block(0, 7)), a.send(&read(0, 1))], expected);
    }
}

#[test]
fn a_reset_condition_precedes_a_conflict_and_keeps_other_unit_attentions() {
    let array = Array::new();
    let [a, b, _] = array.reserved(7);
    b.ok(&reserve_out(PREEMPT, 7, 2, 1));
    array.unit.lose_nexus(&a.nexus);
    assert_eq!(a.send(&write_block(0, 7)), NEXUS_LOSS);
    assert_eq!(a.attentions(), [REGISTRATIONS_PREEMPTED]);
}

#[test]
fn key_zero_preempts_all_other_registrants_of_an_all_registrants_reservation() {
    let array = Array::new();
    let [a, b, c] = array.reserved(7);
    b.ok(&reserve_out(PREEMPT, 1, 2, 0));
    assert_eq!((b.keys(), b.reservation()), (vec![2], Some((2, 1))));
    assert_eq!([a.attentions(), c.attentions()], [[REGISTRATIONS_PREEMPTED]; 2]);
}

#[test]
fn key_zero_is_invalid_without_an_all_registrants_reservation() {
    let array = Array::new();
    let [a, b, _] = array.reserved(1);
    assert_eq!(b.send(&reserve_out(PREEMPT, 1, 2, 0)), INVALID_PARAMETER);
    a.ok(&reserve_out(RELEASE, 1, 1, 0));
    assert_eq!(b.send(&reserve_out(PREEMPT, 1, 2, 0)), INVALID_PARAMETER);
}

#[test]
fn preempting_the_holder_takes_the_reservation_and_announces_a_new_type() {
    for kind in [5, 6] {
        let array = Array::new();
        let [a, b, c] = array.reserved(5);
        b.ok(&reserve_out(PREEMPT, kind, 2, 1));
        assert_eq!((b.keys(), b.reservation()), (vec![2, 3], Some((2, kind))));
        assert_eq!(a.attentions(), [REGISTRATIONS_PREEMPTED]);
        assert_eq!(c.attentions(), only_if(kind != 5, RESERVATIONS_RELEASED));
    }
}

#[test]
fn preempting_another_registrant_neither_takes_nor_creates_a_reservation() {
    let array = Array::new();
    let [a, b, _] = array.reserved(1);
    b.ok(&reserve_out(PREEMPT, 7, 2, 3));
    assert_eq!((a.keys(), a.reservation()), (vec![1, 2], Some((1, 1))));
    a.ok(&reserve_out(RELEASE, 1, 1, 0));
    b.ok(&reserve_out(PREEMPT, 7, 2, 1));
    assert_eq!((b.keys(), b.reservation()), (vec![2], None));
}

#[test]
fn a_sender_that_preempts_its_own_key_stays_registered_only_as_single_holder() {
    for (kind, keys) in [(5, vec![1, 2, 3]), (7, vec![2, 3])] {
        let array = Array::new();
        let [a, ..] = array.reserved(kind);
        a.ok(&reserve_out(PREEMPT, kind, 1, 1));
        assert_eq!(a.keys(), keys);
    }
}

#[test]
fn malformed_requests_change_nothing() {
    let array = Array::new();
    let [a, ..] = array.reserved(7);
    let mut long = register(9);
    long.cdb[8] = 25;
    long.data.push(0);
    for (command, expected) in [
        (long, 0x05_1a00),
        (Command { data: vec![0; 8], ..register(9) }, 0x05_1a00),
        (register(9).parameter_flags(0x08), INVALID_PARAMETER),
        (register(9).parameter_flags(0x04), INVALID_PARAMETER),
        (reserve(2, 1), INVALID_CDB),
        (reserve(0x17, 1), INVALID_CDB),
        (reserve_out(PREEMPT, 0, 1, 0), INVALID_CDB),
        (reserve_out(7, 7, 1, 2), INVALID_CDB),
        (reserve_in(4), INVALID_CDB),
    ] {
        assert_eq!(a.send(&command), expected, "{:x?}", command.cdb);
    }
    assert_eq!((a.keys(), a.generation()), (vec![1, 2, 3], 3));
}

#[test]
fn a_cut_key_list_states_its_full_length() {
    let array = Array::new();
    let [a, ..] = array.reserved(7);
    let data = a.ok(&plain(&[0x5e, READ_KEYS, 0, 0, 0, 0, 0, 0, 16, 0]));
    assert_eq!((data.len(), number(&data[4..8])), (16, 24));
}

#[test]
fn full_status_names_key_holder_portal_and_initiator_port() {
    let array = Array::new();
    let holder = array.path(Nexus::new("iqn.a", 0x0002_3d00_0001, 2));
    holder.ok(&register(0xab));
    holder.ok(&reserve(5, 0xab));
    array.host("iqn.b").ok(&register(0xcd));
    let data = holder.ok(&reserve_in(READ_FULL_STATUS));
    assert_eq!((number(&data[4..8]), data.len()), (104, 112));
    let (first, second) = data[8..].split_at(52);
    assert_eq!(first[7..24], [0xab, 0, 0, 0, 0, 1, 5, 0, 0, 0, 0, 0, 2, 0, 0, 0, 28]);
    assert_eq!(&first[24..], b"\x45\0\0\x18iqn.a,i,0x00023d000001\0\0");
    assert_eq!([second[7], second[12], second[19]], [0xcd, 0, 1]);
}
