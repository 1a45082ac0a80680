//! The target over TCP: login, data transfer, task management and cut paths.

use std::io::Write;

use lunfs_array::{Fault, Operation, Paths, Portal, Rule, Target, TargetConfig};

use crate::cdb::*;
use crate::fixture::*;
use crate::initiator::{BURST_LEN, Initiator, Pdu};

const ABORT_TASK: u8 = 1;
const LOGICAL_UNIT_RESET: u8 = 5;

fn serve() -> (Array, Target, u16) {
    let array = Array::new();
    let target = Target::start(array.unit.clone(), TargetConfig::with_portals(2)).unwrap();
    let port = target.ports()[0];
    (array, target, port)
}

/// Starts a write of sevens to block 0, which the array holds.
fn held_write(target: &Target, initiator: &mut Initiator) -> u32 {
    target.unit().inject(Rule::new(Fault::Hold).operation(Operation::Write).count(1));
    let tag = initiator.start(&write_block(0, 7));
    assert!(target.unit().wait_for_held(1, PATIENCE));
    tag
}

#[test]
fn discovery_lists_each_portal_under_its_advertised_address() {
    let array = Array::new();
    let portals = [None, Some("guest-view"), Some("guest-view:3260")]
        .map(|address| Portal { port: 0, advertise: address.map(String::from) });
    let config = TargetConfig { name: "iqn.t".into(), portals: portals.into() };
    let target = Target::start(array.unit.clone(), config).unwrap();
    let ports = target.ports();
    let mut initiator = Initiator::connect(ports[1]);
    initiator.request_login(0x87, "InitiatorName=a SessionType=Discovery");
    initiator.receive().unwrap();
    initiator.request(Pdu::new(0x04, 0x80, b"SendTargets=All\0"));
    let expected = [
        "TargetName=iqn.t".into(),
        format!("TargetAddress=127.0.0.1:{},1", ports[0]),
        format!("TargetAddress=guest-view:{},2", ports[1]),
        "TargetAddress=guest-view:3260,3".into(),
    ];
    assert_eq!(initiator.receive().unwrap().text(), expected);
    initiator.start(&write_block(0, 7));
    assert_eq!(initiator.receive().unwrap().header[0], 0x3f);
}

#[test]
fn a_login_in_two_stages_negotiates_no_digests_and_no_recovery() {
    let (_array, target, _) = serve();
    let mut initiator = Initiator::connect(target.ports()[1]);
    let names = format!("InitiatorName=a TargetName={}", target.name());
    initiator.request_login(0x81, &format!("{names} AuthMethod=CHAP,None"));
    let security = initiator.receive().unwrap();
    assert_eq!(security.text(), ["AuthMethod=None", "TargetPortalGroupTag=2"]);
    initiator
        .request_login(0x87, "HeaderDigest=CRC32C,None InitialR2T=No ErrorRecoveryLevel=2 X=1");
    let last = initiator.receive().unwrap();
    let expected = "HeaderDigest=None InitialR2T=Yes ErrorRecoveryLevel=0 X=NotUnderstood \
                    MaxRecvDataSegmentLength=262144";
    assert_eq!(last.text().join(" "), expected);
    assert_eq!([security.header[1], last.header[1]], [0x81, 0x87]);
    assert_eq!((last.get(24), last.get(28)), (security.get(24) + 1, initiator.cmd_sn));
    assert_ne!(last.header[14..16], [0, 0]);
}

#[test]
fn a_bad_login_is_refused_with_its_reason() {
    let (_array, _target, port) = serve();
    for (keys, status) in [
        ("InitiatorName=a TargetName=other", 0x0203),
        ("InitiatorName=a", 0x0207),
        ("SessionType=Discovery", 0x0207),
        ("InitiatorName=a SessionType=Discovery AuthMethod=CHAP", 0x0201),
        ("InitiatorName=a SessionType=Discovery MaxBurstLength=0", 0x0200),
    ] {
        let mut initiator = Initiator::connect(port);
        initiator.request_login(0x81, keys);
        assert_eq!(initiator.receive().unwrap().get(36) >> 16, status, "{keys}");
        assert_eq!(initiator.receive(), None);
    }
}

#[test]
fn data_of_several_bursts_arrives_intact_on_another_path() {
    let (_array, target, port) = serve();
    let data: Vec<u8> = (0..3 * BURST_LEN + 512).map(|index| (index % 251) as u8).collect();
    assert_eq!(Initiator::ready(port, "a").send(&write(3, &data)), GOOD);
    let answer = Initiator::ready(target.ports()[1], "a").execute(&read(3, data.len() / 512));
    assert_eq!(answer.data, data);
    let underflow = (answer.response.header[1], answer.response.get(44) as usize);
    assert_eq!(underflow, (0x82, (1 << 20) - data.len()));
}

#[test]
fn only_lun_zero_exists() {
    let (_array, _target, port) = serve();
    let mut initiator = Initiator::ready(port, "a");
    initiator.lun = 1;
    assert_eq!(initiator.execute(&inquiry(None)).data[0], 0x7f);
    assert_eq!(initiator.send(&write_block(0, 7)), 0x05_2500);
    let luns = initiator.execute(&plain(&[0xa0, 0, 0, 0, 0, 0, 0, 0, 1, 0, 0, 0])).data;
    assert_eq!((number(&luns[..4]), number(&luns[8..])), (8, 0));
}

#[test]
fn a_ping_is_echoed_and_a_logout_ends_the_connection() {
    let (_array, _target, port) = serve();
    let mut initiator = Initiator::log_in(port, "a");
    initiator.request(Pdu::new(0x40, 0x80, b"hello").with(20, u32::MAX));
    assert_eq!(initiator.receive().unwrap().data, b"hello");
    initiator.request(Pdu::new(0x06, 0x80, &[]));
    assert_eq!(initiator.receive().unwrap().header[..3], [0x26, 0x80, 0]);
    assert_eq!(initiator.receive(), None);
}

#[test]
fn a_command_outside_the_window_is_ignored() {
    let (_array, _target, port) = serve();
    let mut initiator = Initiator::ready(port, "a");
    initiator.cmd_sn = initiator.cmd_sn.wrapping_sub(1);
    initiator.start(&write_block(0, 7));
    assert_eq!(initiator.execute(&read(0, 1)).data[0], 0);
}

#[test]
fn a_protocol_error_ends_only_its_connection_and_writes_nothing() {
    let (_array, _target, port) = serve();
    let [mut oversized, mut misnumbered, mut bystander] =
        ["a", "b", "c"].map(|name| Initiator::ready(port, name));
    oversized.stream.write_all(&[0xff; 48]).unwrap();
    misnumbered.start(&write(0, &[7; 8192]));
    let r2t = misnumbered.receive().unwrap();
    let data = Pdu::new(0x05, 0x80, &[7; 4096]).with(16, r2t.get(16)).with(20, r2t.get(20));
    misnumbered.transmit(&data.with(40, 4096).with(36, 27));
    assert_eq!([oversized.receive(), misnumbered.receive()], [None, None]);
    assert_eq!(bystander.execute(&read(0, 1)).data[0], 0);
}

#[test]
fn a_held_command_is_overtaken_on_its_own_connection() {
    let (_array, target, port) = serve();
    let mut initiator = Initiator::ready(port, "a");
    let tag = held_write(&target, &mut initiator);
    assert_eq!(initiator.execute(&read(0, 1)).data[0], 0);
    target.unit().release_held();
    let answer = initiator.finish(&[]);
    assert_eq!((answer.tag, answer.code), (tag, GOOD));
}

#[test]
fn preempt_and_abort_ends_a_write_that_waits_for_its_data() {
    let (_array, _target, port) = serve();
    let [mut a, mut b] = ["a", "b"].map(|name| Initiator::ready(port, name));
    assert_eq!([a.send(&register(1)), b.send(&register(2)), b.send(&reserve(7, 2))], [GOOD; 3]);
    a.start(&write(0, &[7; 8192]));
    let r2t = a.receive().unwrap();
    assert_eq!(b.send(&reserve_out(PREEMPT_AND_ABORT, 7, 2, 1)), GOOD);
    a.send_burst(&r2t, &[7; 8192]);
    assert_eq!(a.finish(&[]).code, TASK_ABORTED);
    assert_eq!(b.execute(&read(0, 16)).data, [0; 8192]);
}

#[test]
fn a_new_login_ends_the_old_session_with_its_commands_and_keeps_the_registration() {
    let (_array, target, port) = serve();
    let mut old = Initiator::ready(port, "a");
    assert_eq!([old.send(&register(1)), old.send(&reserve(3, 1))], [GOOD; 2]);
    held_write(&target, &mut old);
    let mut new = Initiator::log_in(port, "a");
    assert_eq!((old.receive(), target.unit().release_held()), (None, 0));
    assert_eq!(new.send(&read(0, 1)), NEXUS_LOSS);
    assert_eq!(new.execute(&read(0, 1)).data, [0; 512]);
    assert_eq!(Initiator::ready(target.ports()[1], "a").send(&read(0, 1)), CONFLICT);
    assert_eq!(target.sessions().iter().filter(|nexus| nexus.portal == 1).count(), 1);
}

#[test]
fn an_aborted_command_is_neither_executed_nor_answered() {
    for (function, attention) in [(ABORT_TASK, GOOD), (2, GOOD), (LOGICAL_UNIT_RESET, UNIT_RESET)] {
        let (_array, target, port) = serve();
        let mut initiator = Initiator::ready(port, "a");
        let tag = held_write(&target, &mut initiator);
        assert_eq!(initiator.manage(function, tag), 0);
        assert_eq!(target.unit().release_held(), 0);
        assert_eq!(initiator.send(&test_unit_ready()), attention);
        assert_eq!(initiator.execute(&read(0, 1)).data[0], 0);
    }
}

/// Linux drops the session if the abort of a command without an answer finds no task.
#[test]
fn a_command_with_a_lost_answer_exists_until_it_is_aborted() {
    let (_array, target, port) = serve();
    let mut initiator = Initiator::ready(port, "a");
    target.unit().inject(Rule::new(Fault::LoseAnswer).count(1));
    let tag = initiator.start(&write_block(0, 7));
    assert_eq!([initiator.manage(ABORT_TASK, tag), initiator.manage(ABORT_TASK, tag)], [0, 1]);
    assert_eq!(initiator.execute(&read(0, 1)).data[0], 7);
}

#[test]
fn a_dropped_connection_hides_an_executed_write() {
    let (_array, target, port) = serve();
    let mut initiator = Initiator::ready(port, "a");
    target.unit().inject(Rule::new(Fault::DropConnection).count(1));
    initiator.start(&write_block(0, 7));
    assert_eq!(initiator.receive(), None);
    assert_eq!(Initiator::ready(port, "a").execute(&read(0, 1)).data[0], 7);
}

#[test]
fn a_write_on_a_cut_path_arrives_after_the_restore_and_meets_the_fence() {
    let (_array, target, port) = serve();
    let [mut a, mut b] = ["a", "b"].map(|name| Initiator::ready(port, name));
    assert_eq!([a.send(&register(1)), b.send(&register(2)), b.send(&reserve(7, 2))], [GOOD; 3]);
    target.cut(Paths::initiator("a"));
    a.start(&write_block(0, 7));
    target.restore(&Paths::initiator("b"));
    assert_eq!(b.send(&reserve_out(PREEMPT_AND_ABORT, 7, 2, 1)), GOOD);
    target.restore(&Paths::initiator("a"));
    assert_eq!(a.finish(&[]).code, CONFLICT);
}

#[test]
fn a_login_through_a_cut_portal_completes_after_the_restore() {
    let (_array, target, port) = serve();
    target.cut(Paths::portal(1));
    let mut waiting = Initiator::connect(port);
    waiting.start_login("a");
    let _other = Initiator::ready(target.ports()[1], "a");
    assert_eq!(target.sessions().len(), 1);
    target.restore(&Paths::all());
    assert_eq!(waiting.receive().unwrap().header[..2], [0x23, 0x87]);
}

#[test]
fn a_disconnect_a_power_loss_and_the_end_of_the_target_close_cut_connections_too() {
    let (_array, target, port) = serve();
    let [mut a, mut b] = ["a", "b"].map(|name| Initiator::ready(port, name));
    target.cut(Paths::one("b", 1));
    target.disconnect(&Paths::initiator("a"));
    assert_eq!((a.receive(), target.sessions().len()), (None, 1));
    b.start(&write_block(0, 7));
    target.power_loss().unwrap();
    assert_eq!(b.receive(), None);
    let mut a = Initiator::log_in(port, "a");
    assert_eq!(a.send(&read(0, 1)), POWER_ON);
    assert_eq!(a.execute(&read(0, 1)).data[0], 0);
    target.cut(Paths::all());
    drop(target);
    assert_eq!(a.receive(), None);
}
