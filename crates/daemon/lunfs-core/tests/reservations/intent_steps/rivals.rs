//! Records of other hosts that block a change, and their end (R21).

use super::*;

#[test]
fn of_two_hosts_that_name_a_sector_the_higher_one_withdraws() {
    for (rival, is_named) in [(0, false), (2, true)] {
        with_writer(async move |writer| {
            let change = join(writer.block(rival, 3000), writer.fill(AT, 1));
            let observe = || {
                assert_eq!((writer.entry(OWN).may_change(AT), writer.byte()), (is_named, 0));
                assert!(writer.machine.sent("record") <= 3, "an unchanged record is not written");
            };
            let done = writer.during(change, 2900, observe);
            assert_eq!(writer.san.takes(3000..3100, done).await.1, Ok(Written));
        });
    }
}

#[test]
fn a_stalled_rival_is_given_way_after_one_second_and_preempted_after_two() {
    with_writer(async |writer| {
        writer.add_rival(2, &[AT]);
        writer.add_rival(3, &[AT + 512]);
        let change = writer.fill(AT, 1);
        let change = writer.during(change, 900, || assert!(writer.entry(OWN).may_change(AT)));
        let change = writer.during(change, 1200, || assert!(!writer.entry(OWN).may_change(AT)));
        assert_eq!(writer.san.takes(2000..2200, change).await, Ok(Written));
        assert_eq!([2, 3].map(|position| writer.san.listed(key_at(position))), [0, 1]);
        assert_eq!(logged("intent_preempted"), 1);
    });
}

#[test]
fn the_record_of_an_ended_incarnation_is_ignored_at_once() {
    for (shown, ms) in [(2, 2000..2200), (3, 0..100)] {
        with_writer(async move |writer| {
            writer.add_rival(2, &[AT]);
            writer.intents.note_incarnation(OTHER.slot, shown);
            assert_eq!(writer.san.takes(ms, writer.fill(AT, 1)).await, Ok(Written));
        });
    }
}

#[test]
fn only_the_host_of_a_slot_ignores_a_record_that_exempts_it() {
    let cases: [(fn(&mut Heartbeat), u64, _); 4] = [
        (|_| (), 2, 0..100),
        (|_| (), 3, 2000..2200),
        (|slot| slot.fence_key = Some(key(7)), 2, 2000..2200),
        (|slot| slot.state = Dead, 2, 2000..2200),
    ];
    for (edit, first, ms) in cases {
        with_writer(async move |writer| {
            let slot = writer.take_slot();
            writer.san.edit(ME.slot.0, edit);
            let exemption =
                IntentRecord::exemption(Holder { incarnation: Incarnation(first), ..ME });
            writer.add_rival(2, &[slot, exemption.expect("it fits")]);
            assert_eq!(writer.san.takes(ms, writer.beat(ME.slot.0, 1)).await, Ok(Written));
        });
    }
}

#[test]
fn a_rival_is_seen_at_any_position() {
    for last in [40, POSITIONS - 1] {
        with_writer(async move |writer| {
            (2..last).for_each(|position| writer.forge(position, &[], None));
            let change = join(writer.block(last, 1000), writer.fill(AT, 1));
            let change = writer.during(change, 900, || assert_eq!(writer.byte(), 0));
            assert_eq!(change.await.1, Ok(Written));
            let area = writer.intents.survey().await.expect("area");
            assert_eq!(area.len() as u32, POSITIONS.min(last + 2));
        });
    }
}

#[test]
fn a_rival_is_ignored_once_its_writes_and_those_of_stray_keys_have_ended() {
    fn add_stray(writer: &Writer) {
        writer.san.register(FOREIGN, key(99));
    }
    const PARTIAL: Option<Mark> = Some(Mark::Member { holder: OTHER, is_partial: true });
    let cases: [(fn(&Writer), u64); 9] = [
        (|writer| writer.san.assurances.set(LIO), 42_000),
        (|writer| writer.san.remove(key_at(2)), 42_000),
        (|writer| writer.forge(2, &[AT], PARTIAL), 42_000),
        (|writer| writer.damage(2), 42_000),
        (
            |writer| {
                writer.san.register(Nexus(52), Position(2).key(5000));
                writer.forge_opening(2, Position(2).key(5000));
            },
            42_000,
        ),
        (add_stray, 3000),
        (
            |writer| {
                add_stray(writer);
                writer.machine.once("preempt", || Some(Mishap::LoseAnswer));
            },
            43_000,
        ),
        (|writer| writer.registration.note(key_at(2), Finding::Ended), 2000),
        (
            |writer| {
                writer.san.remove(key_at(2));
                writer.registration.note(key_at(2), Finding::Ended);
            },
            0,
        ),
    ];
    for (prepare, ms) in cases {
        with_writer(async move |writer| {
            writer.add_rival(2, &[AT]);
            prepare(writer);
            writer.san.takes(ms..ms + 500, writer.insist(AT)).await;
            assert_eq!([key_at(2), key(99)].map(|key| writer.san.listed(key)), [0, 0]);
            assert!(writer.machine.sent("status") < 10, "it is ended once");
        });
    }
}

#[test]
fn a_takeover_waits_for_a_stray_key_that_the_end_of_a_rival_has_removed() {
    with_writer(async |writer| {
        writer.san.assurances.set(LIO);
        writer.add_rival(2, &[AT]);
        writer.san.register(FOREIGN, key(99));
        assert!(writer.fill(AT, 1).await.is_err());
        let strays = writer.registration.outlast_strays(None);
        writer.san.takes(38_000..38_500, strays).await.expect("strays");
    });
}

#[test]
fn the_waits_for_dead_rivals_overlap_and_no_live_host_counts_as_gone() {
    with_writer(async |writer| {
        writer.forge(2, &[AT], MEMBER);
        writer.forge(3, &[AT + 512], MEMBER);
        writer.add_rival(4, &[]);
        assert!(writer.fill(AT, 1).await.is_err());
        let late = [AT, AT + 512].map(|at| writer.intents.late_writes_at(at));
        assert_eq!(late, [Some(Duration::from_secs(40)), None]);
        assert!(writer.is_in_use(OWN) && writer.is_in_use(4));
        writer.insist(AT).await;
        writer.san.takes(0..100, writer.insist(AT + 512)).await;
    });
}

#[test]
fn a_joining_host_gets_a_moment_to_name_its_key() {
    with_writer(async |writer| {
        writer.add_rival(2, &[AT]);
        writer.san.register(FOREIGN, key_at(3));
        select(pin!(writer.insist(AT)), pin!(writer.san.sleep(2500))).await;
        writer.san.sleep(100).await;
        writer.forge_opening(3, key_at(3));
        writer.san.sleep(1000).await;
        assert_eq!([2, 3].map(|position| writer.san.listed(key_at(position))), [0, 1]);
    });
}

#[test]
fn unnamed_keys_are_removed_again_only_after_the_reservation_was_in_question() {
    with_writer(async |writer| {
        writer.damage(2);
        writer.machine.always("await", Mishap::Refuse);
        assert!(writer.fill(AT, 1).await.is_err());
        writer.san.register(FOREIGN, key_at(2));
        for _ in 0..9 {
            assert!(writer.fill(AT, 1).await.is_err());
        }
        assert_eq!(writer.san.listed(key_at(2)), 1);
        assert!(writer.machine.sent("await") < 40, "a pause follows each failure");
        writer.machine.set_rule(|_| None);
        writer.registration.restart_waits();
        writer.san.takes(40_000..42_000, writer.insist(AT)).await;
        assert_eq!(writer.san.listed(key_at(2)), 0);
    });
}

#[test]
fn the_end_of_one_image_of_a_record_does_not_cover_the_next() {
    with_writer(async |writer| {
        writer.damage(2);
        assert!(writer.fill(AT, 1).await.is_err());
        writer.san.lun.put(Position(2).offset(2, 512), &[0; 512]);
        writer.san.sleep(250).await;
        let change = writer.san.takes(45_000..45_100, writer.insist(AT));
        join(writer.block(2, 45_000), change).await;
    });
}

#[test]
fn a_later_opening_or_record_shows_that_a_key_was_back() {
    with_writer(async |writer| {
        writer.forge(2, &[], MEMBER);
        writer.fill(AT, 1).await.expect("change");
        writer.registration.note(key_at(2), Finding::Ended);
        writer.forge_opening(2, key_at(2));
        writer.intents.reread(key_at(2)).await.expect("records");
        assert!(writer.is_in_use(2));

        let next = writer.next_attempt();
        next.inherit(&writer.intents).await;
        writer.registration.note(key_at(2), Finding::Ended);
        writer.forge(2, &[], MEMBER);
        next.observe(next.survey().await.expect("records"));
        assert!(writer.is_in_use(2));
    });
}

#[test]
fn the_next_attempt_to_join_completes_the_wait_for_a_rival() {
    for (assurances, ms) in [(LIO, 37_000..37_500), (Assurances::ALL, 0..1)] {
        with_writer(async move |writer| {
            writer.san.assurances.set(assurances);
            writer.add_rival(2, &[AT]);
            drop(writer.fill(AT, 1).await);
            writer.san.takes(ms, writer.next_attempt().inherit(&writer.intents)).await;
        });
    }
}

#[test]
fn a_predecessor_that_has_not_closed_the_position_is_awaited_once_for_each_image() {
    with_writer(async |writer| {
        let old_key = Position(OWN).key(5000);
        let record = IntentRecord { key: old_key, sequence: 2, sectors: vec![], mark: MEMBER };
        let entry = Entry { record: Some(record), ..Entry::default() };
        writer.san.register(FOREIGN, old_key);
        let later = Entry { nonce: Some(1), ..entry.clone() };
        let observe = |entry: &Entry| writer.intents.observe(vec![writer.entry(0), entry.clone()]);
        observe(&entry);
        writer.machine.once("preempt", || Some(Mishap::Wait(200)));
        let first = writer.intents.outlast_predecessor(&entry);
        assert_eq!(writer.during(first, 100, || observe(&later)).await, Ok(false));
        assert_eq!(writer.san.listed(old_key), 0);
        for (entry, ms) in [(&later, 40_000), (&later, 0), (&entry, 40_000)] {
            let outlasted = writer.intents.outlast_predecessor(entry);
            assert_eq!(writer.san.takes(ms..ms + 100, outlasted).await, Ok(ms == 0));
        }
    });
}

#[test]
fn a_preemption_proves_nothing_if_its_victim_has_registered_again_meanwhile() {
    with_writer(async |writer| {
        writer.add_rival(2, &[AT]);
        writer.machine.once("preempt", || Some(Mishap::Wait(1000)));
        select(writer.fill(AT, 1), pin!(writer.san.sleep(2500))).await;
        writer.san.sleep(100).await;
        writer.forge_opening(2, key_at(2));
        writer.san.sleep(1000).await;
        assert!(writer.san.listed(key_at(2)) == 0 && writer.is_in_use(2));
    });
}
