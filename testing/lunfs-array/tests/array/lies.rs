//! Each lie, next to what the honest unit does.

use std::thread;

use lunfs_array::{Config, Fault, Lie, Operation, Rule};

use crate::cdb::*;
use crate::fixture::*;

const MISCOMPARE: Code = 0x0e_1d00;

/// What `observe` returns for an honest unit, and for one that tells `lie`.
fn both<T>(lie: Lie, observe: impl Fn(&Array) -> T) -> [T; 2] {
    [vec![], vec![lie]].map(|lies| {
        let (thin_pool, compare_and_write_blocks) = (Some(1 << 20), 2);
        observe(&Array::with(Config {
            lies,
            thin_pool,
            compare_and_write_blocks,
            ..Config::default()
        }))
    })
}

fn swap(lba: u64, from: u8, to: u8) -> Command {
    compare_and_write(lba, &[from; 512], &[to; 512])
}

/// The answer to a COMPARE AND WRITE that another one has overtaken.
fn overtaken(host: &Host, lba: u64) -> Code {
    host.unit.inject(Rule::new(Fault::Hold).operation(Operation::CompareAndWrite).count(1));
    let first = thread::spawn(host.delayed(swap(lba, 0, 1)));
    assert!(host.unit.wait_for_held(1, PATIENCE));
    host.ok(&swap(lba, 0, 2));
    host.unit.release_held();
    first.join().unwrap().unwrap()
}

#[test]
fn compare_and_write_can_be_missing_blind_or_racy() {
    let announced_and_answer = |array: &Array| {
        let a = array.host("a");
        (a.ok(&inquiry(Some(0xb0)))[5], a.send(&swap(0, 9, 1)))
    };
    let honest = (2, MISCOMPARE);
    assert_eq!(
        both(Lie::CompareAndWriteMissing, announced_and_answer),
        [honest, (2, INVALID_OPCODE)]
    );
    assert_eq!(both(Lie::CompareAndWriteBlind, announced_and_answer), [honest, (2, GOOD)]);
    let race = |array: &Array| overtaken(&array.host("a"), 0);
    assert_eq!(both(Lie::CompareAndWriteRaces, race), [MISCOMPARE, GOOD]);
}

#[test]
fn compare_and_write_can_race_from_a_refusal_until_a_restart() {
    let races = both(Lie::CompareAndWriteRacesAfterRefusal, |array| {
        let [a, ..] = array.reserved(7);
        let fresh = overtaken(&a, 0);
        assert_eq!(array.host("d").send(&swap(1, 0, 1)), CONFLICT);
        let provoked = overtaken(&a, 2);
        array.unit.power_loss().unwrap();
        [fresh, provoked, overtaken(&array.host("a"), 3)]
    });
    assert_eq!(races, [[MISCOMPARE; 3], [MISCOMPARE, GOOD, MISCOMPARE]]);
}

#[test]
fn a_preemption_can_keep_the_key_or_the_commands() {
    let preempt = |array: &Array| {
        let [a, b, _] = array.reserved(7);
        let in_flight = a.delayed(write_block(0, 1));
        b.ok(&reserve_out(PREEMPT_AND_ABORT, 7, 2, 1));
        (b.keys(), in_flight().unwrap())
    };
    let honest = (vec![2, 3], TASK_ABORTED);
    assert_eq!(both(Lie::PreemptKeepsKey, preempt), [honest.clone(), (vec![1, 2, 3], GOOD)]);
    assert_eq!(both(Lie::PreemptDoesNotAbort, preempt), [honest, (vec![2, 3], GOOD)]);
}

#[test]
fn a_reservation_can_admit_writes_or_unmaps_of_strangers() {
    let stranger = |array: &Array| {
        array.reserved(7);
        let d = array.host("d");
        [d.send(&write_block(0, 1)), d.send(&unmap(0, 1))]
    };
    assert_eq!(both(Lie::UnregisteredWrites, stranger), [[CONFLICT; 2], [GOOD, CONFLICT]]);
    assert_eq!(both(Lie::UnregisteredUnmap, stranger), [[CONFLICT; 2], [CONFLICT, GOOD]]);
}

#[test]
fn persistence_can_stay_inactive() {
    let seen = both(Lie::PersistenceInactive, |array| {
        let a = array.host("a");
        a.ok(&register(1).aptpl());
        let capabilities = a.ok(&reserve_in(REPORT_CAPABILITIES));
        array.unit.power_loss().unwrap();
        (capabilities[2] & 1, capabilities[3] & 1, array.host("a").keys())
    });
    assert_eq!(seen, [(1, 1, vec![1]), (1, 0, vec![])]);
}

#[test]
fn fua_zeroes_and_limits_can_be_announced_in_vain() {
    let fua = |array: &Array| array.host("a").send(&write_block(0, 1).fua());
    assert_eq!(both(Lie::FuaRejected, fua), [GOOD, INVALID_CDB]);
    let unmapped = both(Lie::UnmapKeepsData, |array| {
        let a = array.host("a");
        a.ok(&write_block(0, 1));
        a.ok(&unmap(0, 1));
        a.first_byte(0)
    });
    assert_eq!(unmapped, [0, 1]);
    let large = both(Lie::LimitsNotKept, |array| {
        let a = array.host("a");
        [a.send(&read(0, 65)), a.send(&compare_and_write(0, &[0; 1024], &[1; 1024]))]
    });
    assert_eq!(large, [[GOOD; 2], [INVALID_CDB; 2]]);
}

#[test]
fn vendor_product_and_naa_can_be_those_of_another_array() {
    let (vendor, product, naa_prefix) = ("TrueNAS".into(), "iSCSI Disk".into(), "6589cfc".into());
    let array = Array::with(Config { vendor, product, naa_prefix, ..Config::default() });
    let a = array.host("a");
    assert_eq!(&a.ok(&inquiry(None))[8..32], b"TrueNAS iSCSI Disk      ");
    assert_eq!(number(&a.ok(&inquiry(Some(0x83)))[8..12]), 0x6589_cfc0);
}
