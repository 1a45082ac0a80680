//! The host's own record: its copies, openings, exemptions and marks (R35).

use super::*;

#[test]
fn a_record_exempts_only_the_incarnations_that_none_of_its_changes_can_meet() {
    with_writer(async |writer| {
        let exempts = |number| {
            let host = Holder { slot: SlotNo(0), incarnation: Incarnation(number) };
            writer.entry(OWN).exempts(host)
        };
        writer.machine.always("slot", Mishap::Wait(1000));
        writer.san.crashed(0, |slot| slot.incarnation.0 = 7);
        let later = writer.beat(0, 1);
        writer.san.edit(0, |slot| slot.incarnation.0 = 4);
        let earlier = writer.beat(0, 2);
        let alone = writer.during(writer.beat(0, 1), 500, || assert!(exempts(5) && !exempts(4)));
        assert_eq!(alone.await, Ok(Written));
        let both = writer.during(join(earlier, later), 500, || assert!(exempts(8) && !exempts(7)));
        assert_eq!(both.await, (Ok(Written), Ok(Miscompare)));
    });
}

#[test]
fn nothing_is_changed_under_a_record_that_others_cannot_see() {
    for (random, sequence) in [(5000, 99), (1000, 2)] {
        with_writer(async move |writer| {
            writer.fill(AT, 1).await.expect("change");
            let record = IntentRecord {
                key: Position(OWN).key(random),
                sequence,
                sectors: vec![],
                mark: None,
            };
            let replace = || {
                for copy in 1..4 {
                    let bytes = record.encode(writer.san.sb.volume, copy);
                    writer.san.lun.put(Position(OWN).offset(copy, 512), &bytes[..]);
                }
            };
            let change = join(writer.block(2, 1000), writer.fill(AT, 2));
            let failed = writer.during(change, 200, replace).await.1;
            assert_outcome(failed.map(drop), Err("has changed"));
            assert_eq!(writer.byte(), 1);
        });
    }
}

#[test]
fn damaged_copies_of_its_own_record_are_rewritten() {
    with_writer(async |writer| {
        writer.san.lun.put(Position(OWN).offset(0, 512), &[7; 2048]);
        for byte in 1..4 {
            writer.fill(AT, byte).await.expect("change");
        }
        assert_eq!(writer.entry(OWN).only_writer(), Some(key_at(OWN)));
        writer.intents.until_idle().await;
        writer.machine.log.take();
        writer.fill(AT, 4).await.expect("change");
        writer.intents.until_idle().await;
        assert_eq!(writer.machine.sent("record"), 2);
    });
}

#[test]
fn a_record_is_written_again_unless_the_array_has_refused_it() {
    for (mishap, ms, outcome) in [
        (Mishap::Fail, 0..100, Ok(())),
        (Mishap::TimeOut, 0..100, Ok(())),
        (Mishap::Wait(3000), 500..600, Ok(())),
        (Mishap::Refuse, 0..100, Err("conflict")),
    ] {
        with_writer(async move |writer| {
            writer.machine.once("record", move || Some(mishap));
            assert_outcome(writer.san.takes(ms, writer.fill(AT, 1)).await.map(drop), outcome);
        });
    }
}

#[test]
fn a_position_is_closed_only_if_no_write_can_land() {
    for (mishap, ms, is_closed) in [
        (Mishap::Wait(2100), 1900..2100, true),
        (Mishap::Wait(9000), 5000..5100, false),
        (Mishap::TimeOut, 1000..1100, false),
    ] {
        with_writer(async move |writer| {
            writer.machine.once("sector", move || Some(mishap));
            writer.begin(writer.fill(AT, 1)).await;
            writer.intents.advance_to(Standing::Leaving(0));
            writer.san.takes(ms, writer.intents.close()).await;
            assert_eq!(writer.entry(OWN).is_closed(|_| false), is_closed);
            assert!(writer.registration.writable().is_err());
        });
    }
}

#[test]
fn a_host_without_a_change_or_without_a_position_writes_no_record() {
    with_writer(async |writer| {
        writer.san.sleep(1000).await;
        assert_eq!(writer.entry(OWN).record, None);
        writer.next_attempt().close().await;
        assert_eq!(writer.machine.sent("record"), 0);
    });
}

#[test]
fn a_record_that_lands_after_its_change_has_failed_is_withdrawn() {
    with_writer(async |writer| {
        writer.fill(AT, 1).await.expect("change");
        writer.intents.until_idle().await;
        writer.machine.always("record", Mishap::Wait(3000));
        assert_outcome(writer.fill(AT, 2).await.map(drop), Err("cannot be written"));
        writer.machine.set_rule(|_| None);
        writer.san.sleep(5000).await;
        assert!(!writer.entry(OWN).is_busy());
    });
}

#[test]
fn a_new_registration_has_a_new_opening_which_is_no_mark() {
    with_writer(async |writer| {
        let nonce = writer.entry(OWN).nonce;
        writer.register_on(vec![]).await;
        writer.machine.once("record", || Some(Mishap::Refuse));
        assert_outcome(writer.fill(AT, 1).await.map(drop), Err("conflict"));
        writer.delay_record_after(1, 300);
        writer.begin(writer.fill(AT, 1)).await;
        assert!(writer.entry(OWN).nonce != nonce && !writer.intents.may_register());
    });
}

#[test]
fn an_unanswered_registration_marks_the_record_as_partial() {
    with_writer(async |writer| {
        writer.machine.add_path();
        writer.machine.once("register", || Some(Mishap::TimeOut));
        writer.register_on(vec![(PathId(2), None)]).await;
        writer.fill(AT, 1).await.expect("change");
        assert_eq!(writer.mark(), Some(Mark::Member { holder: ME, is_partial: true }));
    });
}

#[test]
fn an_opening_counts_as_the_mark_until_the_pending_write_has_ended() {
    with_writer(async |writer| {
        writer.machine.once("sector", || Some(Mishap::Wait(2000)));
        writer.begin(writer.fill(AT, 1)).await;
        writer.delay_record_after(1, 300);
        writer.san.takes(0..100, writer.intents.mark_partial()).await.expect("mark");
        writer.san.sleep(400).await;
        writer.delay_record_after(0, 300);
        writer.begin(writer.fill(AT + 512, 1)).await;
        assert!(writer.intents.may_register());
        writer.san.sleep(400).await;
        writer.delay_record_after(0, 300);
        writer.san.until(900..1100, &|| !writer.intents.may_register()).await;
        writer.san.sleep(400).await;
        assert_eq!(writer.mark(), Some(Mark::Member { holder: ME, is_partial: false }));
    });
}

#[test]
fn an_opening_is_no_mark_while_an_earlier_one_may_land_over_it() {
    with_writer(async |writer| {
        writer.san.lun.put(Position(OWN).offset(0, 512), &[7; 512]);
        writer.delay_record_after(1, 3000);
        writer.fill(AT, 1).await.expect("change");
        writer.intents.until_idle().await;
        writer.delay_record_after(1, 300);
        writer.san.takes(300..400, writer.intents.mark_partial()).await.expect("mark");
    });
}

#[test]
fn a_record_that_has_vanished_under_a_write_is_restored() {
    with_writer(async |writer| {
        writer.machine.once("slot", || Some(Mishap::Wait(3000)));
        writer.begin(writer.beat(0, 1)).await;
        writer.san.lun.once(Fault::Delayed(Duration::from_millis(200)), is_read_of_records);
        let erase = || writer.san.lun.put(Position(OWN).offset(1, 512), &[0; 1536]);
        assert_outcome(
            writer.during(writer.beat(0, 1), 100, erase).await.map(drop),
            Err("changed"),
        );
        writer.san.sleep(500).await;
        assert!(writer.entry(OWN).may_change(writer.san.offset(0)));
    });
}

#[test]
fn a_record_fills_its_logical_block() {
    with_writer(async |writer| {
        let superblock = Superblock { logical_block: 4096, ..writer.san.sb.clone() };
        let (intents, task) =
            Intents::new(&writer.env, &superblock, &writer.registration, &Rc::default());
        writer.san.lun.start_log();
        select(task, pin!(intents.open(&Entry::default()))).await;
        assert_eq!(Vec::from_iter(writer.san.submitted().iter().map(|write| write.len)), [4096]);
    });
}
