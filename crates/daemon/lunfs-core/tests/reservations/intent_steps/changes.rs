//! The order of changes, their timeouts, and writes in doubt (R20).

use super::*;

#[test]
fn changes_of_one_sector_take_turns_and_others_do_not_wait() {
    with_writer(async |writer| {
        writer.machine.once("sector", || Some(Mishap::Wait(1000)));
        let other = writer.san.takes(0..100, writer.fill(AT + 512, 3));
        let results = join3(writer.fill(AT, 1), writer.fill(AT, 2), other).await;
        assert_eq!(results, (Ok(Written), Ok(Miscompare), Ok(Written)));
        writer.san.takes(0..100, writer.intents.until_idle()).await;
        assert!(!writer.entry(OWN).is_busy());
        writer.san.takes(0..1, writer.intents.until_idle()).await;
    });
}

#[test]
fn only_two_equal_heartbeats_overlap() {
    for (pids, at_once) in [(&[1, 1, 1][..], 2), (&[1, 2], 1)] {
        with_writer(async move |writer| {
            writer.machine.always("slot", Mishap::Wait(1000));
            let beats = join_all(pids.iter().map(|pid| writer.beat(0, *pid)));
            writer.during(beats, 500, || assert_eq!(writer.machine.sent("slot"), at_once)).await;
        });
    }
}

#[test]
fn a_change_that_times_out_is_in_doubt_or_never_written() {
    with_writer(async |writer| {
        writer.machine.once("sector", || Some(Mishap::Wait(6000)));
        assert!(matches!(writer.fill(AT, 1).await, Err(IoError::InDoubt(_))));
        writer.san.takes(900..1100, writer.intents.until_idle()).await;

        let blocked = join(writer.block(2, 6000), writer.fill(AT, 2)).await.1;
        assert!(matches!(blocked, Err(IoError::Failed(_))));
        assert!(!writer.entry(OWN).is_busy());

        writer.san.lun.once(Fault::Slow(Duration::from_secs(6)), |request| request.at == AT);
        assert!(matches!(writer.fill(AT, 3).await, Err(IoError::Failed(_))));
        writer.intents.until_idle().await;
        assert_eq!(writer.byte(), 1);
    });
}

#[test]
fn a_full_record_has_room_for_a_heartbeat_and_the_rest_follows() {
    with_writer(async |writer| {
        writer.machine.always("sector", Mishap::Wait(1000));
        let sectors = (0..60).chain([0]).map(|index| writer.fill(AT + 512 * index, 0));
        let beat = writer.san.takes(0..500, writer.beat(0, 1));
        let count = || assert_eq!(writer.machine.sent("sector"), INTENT_SECTORS - 2);
        let (results, beat) = writer.during(join(join_all(sectors), beat), 500, count).await;
        assert!(results.iter().chain([&beat]).all(|result| *result == Ok(Written)));
    });
}

#[test]
fn a_read_of_the_records_is_repeated_for_a_survey_and_fails_a_change() {
    with_writer(async |writer| {
        writer.san.lun.once(Fault::Fail, |request| request.data.is_empty());
        writer.san.takes(50..100, writer.intents.survey()).await.expect("area");
        writer.san.lun.add_rule(|request| request.data.is_empty().then_some(Fault::Fail));
        assert_outcome(writer.intents.survey().await.map(drop), Err("cannot be read"));
        let failed = writer.san.takes(0..100, writer.fill(AT, 1)).await;
        assert_outcome(failed.map(drop), Err("cannot be read"));
    });
}

#[test]
fn a_write_in_doubt_is_stuck_after_twenty_seconds_unless_it_is_one_copy_of_the_record() {
    for (write, stuck) in [("sector", 1), ("record", 0)] {
        with_writer(async move |writer| {
            writer.machine.once(write, || Some(Mishap::TimeOut));
            drop(writer.fill(AT, 1).await);
            writer.san.sleep(19_900).await;
            assert!(writer.intents.stuck_paths().is_empty());
            writer.san.sleep(200).await;
            assert_eq!(writer.intents.stuck_paths().len(), stuck);
            writer.intents.mark_partial().await.expect("mark");
            assert_eq!(writer.intents.stuck_paths().len(), 1);
            writer.machine.down.set(None);
            writer.intents.abort_stuck_writes().await.expect("its path answers");
            assert_eq!(writer.machine.sent("preempt"), 0);
            writer.san.until(0..4100, &|| writer.intents.stuck_paths().is_empty()).await;
        });
    }
}

#[test]
fn an_abort_follows_the_mark_and_removes_only_keys_that_no_record_names() {
    with_writer(async |writer| {
        writer.add_rival(2, &[]);
        writer.san.register(FOREIGN, key(99));
        writer.doubt().await;
        writer.san.sleep(20_100).await;
        writer.machine.always("record", Mishap::Refuse);
        assert_outcome(writer.intents.abort_stuck_writes().await, Err("cannot be written"));
        assert_eq!(writer.machine.sent("register"), 0);
        writer.machine.always("preempt", Mishap::Fail);
        assert_outcome(writer.intents.abort_stuck_writes().await, Err("stays registered"));
        assert!(writer.entry(OWN).is_partial() && !writer.intents.stuck_paths().is_empty());
        writer.machine.set_rule(|_| None);
        writer.registration.establish(AllRegistrants, None, async |_| Ok(())).await.expect("key");
        writer.intents.abort_stuck_writes().await.expect("abort");
        assert_eq!([key_at(2), key(99)].map(|key| writer.san.listed(key)), [1, 0]);
        assert!(writer.intents.stuck_paths().is_empty());
        writer.register_on(vec![]).await;
        writer.machine.always("await", Mishap::Refuse);
        writer.san.sleep(50_000).await;
        assert!(writer.entry(OWN).may_change(AT), "the array has not confirmed the abort");
    });
}

#[test]
fn the_wait_for_a_write_in_doubt_is_bounded() {
    with_writer(async |writer| {
        writer.doubt().await;
        writer.san.takes(80_000..80_100, writer.intents.until_idle()).await;
        assert!(writer.machine.sent("key") < 30, "the pauses between questions grow");
    });
}

#[test]
fn a_leaving_host_changes_only_its_slot_and_only_after_all_else() {
    with_writer(async |writer| {
        let slot = writer.take_slot();
        writer.machine.once("sector", || Some(Mishap::Wait(1000)));
        writer.begin(writer.fill(AT, 1)).await;
        writer.intents.advance_to(Standing::Leaving(slot));
        assert_eq!(writer.san.takes(800..1000, writer.beat(ME.slot.0, 1)).await, Ok(Written));
        assert!(matches!(writer.fill(AT, 2).await, Err(IoError::Failed(_))));
    });
}

#[test]
fn a_change_reads_up_to_the_first_blank_position_and_a_tool_reads_all() {
    with_writer(async |writer| {
        for positions in [&[2, 4][..], &[3]] {
            writer.san.lun.start_log();
            writer.fill(AT, 1).await.expect("change");
            let reads = writer.san.submitted().into_iter().filter(is_read_of_records);
            assert_eq!(Vec::from_iter(reads.map(|read| read.len / 2048)), positions);
        }
        writer.intents.until_idle().await;
        let all = read_all(&writer.san.env, &writer.san.sb).await.expect("records");
        assert_eq!(all, Vec::from_iter((0..POSITIONS).map(|position| writer.entry(position))));
    });
}

#[test]
fn a_change_that_arrives_during_a_write_of_the_record_is_not_overlooked() {
    with_writer(async |writer| {
        writer.machine.once("sector", || Some(Mishap::Wait(3000)));
        writer.begin(writer.fill(AT, 1)).await;
        writer.machine.once("record", || Some(Mishap::Wait(200)));
        let mut waiting = writer.fill(AT, 2);
        writer.begin(&mut waiting).await;
        assert_eq!(writer.san.takes(0..200, writer.fill(AT + 512, 1)).await, Ok(Written));
    });
}

#[test]
fn an_exemption_or_a_mark_that_is_outdated_after_the_read_is_replaced_before_the_write() {
    for is_leaving in [false, true] {
        with_writer(async move |writer| {
            let slot = writer.take_slot();
            let heartbeat = Some(writer.san.get(ME.slot.0));
            let change = || writer.change(slot, vec![1; 512], heartbeat.clone());
            let san = writer.san.clone();
            writer.machine.set_rule(move |name| {
                if name != "slot" {
                    return Some(Mishap::Wait(20));
                }
                let entry = entry_at(&san, OWN);
                let next = Holder { incarnation: Incarnation(3), ..ME };
                assert_eq!(
                    (entry.member().is_none(), entry.exempts(next)),
                    (is_leaving, is_leaving)
                );
                None
            });
            writer.san.lun.once(Fault::Slow(Duration::from_millis(200)), is_read_of_records);
            let mut first = pin!(writer.intents.compare_and_write(change()));
            writer.begin(&mut first).await;
            match is_leaving {
                true => writer.intents.advance_to(Standing::Leaving(slot)),
                false => writer.san.edit(ME.slot.0, |slot| slot.incarnation.0 = 3),
            }
            let (first, second) = join(first, writer.intents.compare_and_write(change())).await;
            assert!([first, second].contains(&Ok(Written)));
        });
    }
}
