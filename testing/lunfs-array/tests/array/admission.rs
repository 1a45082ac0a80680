//! Whose writes a registration admits, in the standard and in LIO's two layouts.

use lunfs_array::{Admission, Config, Nexus};

use crate::cdb::*;
use crate::fixture::*;

/// The answers to writes of initiator `b` after `act`, for admission by nexus, by initiator and by
/// initiator and portal. Its paths are the old session with key 2, a new session through the same
/// portal, and one through another portal. The host with key 1 is passed first.
fn writes_after(act: impl Fn(&Host, &[Host; 3])) -> [[Code; 3]; 3] {
    [Admission::Nexus, Admission::Initiator, Admission::InitiatorAndPortal].map(|admission| {
        let array = Array::with(Config { admission, ..Config::default() });
        let [a, b, _] = array.reserved(7);
        let paths = [b, array.path(Nexus::new("b", 2, 1)), array.path(Nexus::new("b", 3, 2))];
        act(&a, &paths);
        paths.map(|path| {
            path.attentions();
            path.send(&write_block(0, 1))
        })
    })
}

/// Registers the new sessions with key 9, and lets the other host remove the old one.
fn sweep(other: &Host, [_, new, second]: &[Host; 3]) {
    new.ok(&register(9));
    second.ok(&register(9));
    other.ok(&reserve_out(PREEMPT, 7, 1, 2));
}

#[test]
fn lio_admits_paths_without_a_key_in_the_portal_group_of_a_registration() {
    let expected = [[GOOD, CONFLICT, CONFLICT], [GOOD; 3], [GOOD, GOOD, CONFLICT]];
    assert_eq!(writes_after(|_, _| ()), expected);
}

#[test]
fn the_removal_of_an_old_session_makes_lio_refuse_registered_paths() {
    let expected = [[CONFLICT, GOOD, GOOD], [CONFLICT; 3], [CONFLICT, CONFLICT, GOOD]];
    assert_eq!(writes_after(sweep), expected);
}

#[test]
fn only_a_new_registration_makes_lio_admit_them_again() {
    for (keys, answer) in [(&[8][..], CONFLICT), (&[0, 9], GOOD)] {
        let answers = writes_after(|other, paths| {
            sweep(other, paths);
            for key in keys {
                paths[1].ok(&register(*key));
            }
        });
        assert_eq!(answers.map(|paths| paths[1]), [GOOD, answer, answer]);
    }
}

#[test]
fn a_restart_admits_the_registrations_that_it_keeps() {
    for (keeps, answer) in [(true, GOOD), (false, CONFLICT)] {
        let answers = writes_after(|other, _| {
            other.ok(&if keeps { register(1).aptpl() } else { register(1) });
            other.unit.power_loss().unwrap();
            other.attentions();
            other.ok(&register(1));
            other.ok(&reserve(7, 1));
        });
        assert_eq!(answers.map(|paths| paths[0]), [answer; 3]);
    }
}
