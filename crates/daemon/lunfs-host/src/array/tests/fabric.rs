//! Single writes, reads and the state of the paths, while paths hang or fail.

use futures_util::future::join_all;
use lunfs_array::{AccessState, Paths};
use lunfs_format::{Heartbeat, HeartbeatState, Incarnation, SlotNo};

use super::*;
use crate::array::health::STALLED;

const PATIENCE: Duration = Duration::from_secs(60);

async fn write(array: &Array, path: u32, byte: u8) -> Result<(), IoError> {
    array.write_once(PathId(path), AT, vec![byte; 512], Instant::FAR).await
}

/// Pings every path, and waits for the answers.
async fn ping(array: &Array) {
    for age in [STALLED, Duration::ZERO] {
        array.ping_idle(age);
        let (paths, end) = (array.paths.refresh(), boottime() + PATIENCE);
        join_all(paths.iter().map(|path| path.drain(end)))
            .await
            .into_iter()
            .for_each(Result::unwrap);
    }
}

impl San {
    /// A host with eight paths, of which the four that it likes best no longer answer.
    async fn half_dead(&self) -> Array {
        let cable = |portal| Cable(self.unit.clone(), Nexus::new("a", 1, portal), None);
        let cables = Cables(Rc::new(RefCell::new((1..=8).map(cable).collect())));
        let a = join(array(self.probe(&cables).await.unwrap()), 1).await;
        for portal in 1..=4 {
            let path = a.paths.get(PathId(u32::from(portal) - 1)).unwrap();
            let ping = |path: &crate::array::path::Path| {
                Ok(path.send_once(&scsi::command::test_unit_ready()))
            };
            path.run(lunfs_sys::boottime() + Duration::from_secs(30), ping).await.unwrap();
            self.unit.inject(Rule::new(Fault::Hold).portal(portal));
        }
        a
    }

    fn revive(&self) {
        self.unit.clear_faults();
        self.unit.release_held();
    }
}

#[test]
fn a_single_write_is_repeated_only_if_the_array_has_not_executed_it() {
    let san = San::new(Config::default());
    block_on(async {
        let a = san.host("a", 1).await;
        let once = |fault| san.unit.inject(Rule::new(fault).operation(Operation::Write).count(1));
        once(Fault::UnitAttention { asc: 0x29, ascq: 0 });
        assert_eq!(write(&a, 0, 1).await, Ok(()));
        for fault in [Fault::LoseAnswer, Fault::FailAfterExecution, Fault::DropConnection] {
            once(fault);
            let (result, log) = san.log(async { write(&a, 0, 2).await }).await;
            assert!(matches!(result, Err(IoError::InDoubt(_))), "{fault:?}: {result:?}");
            assert_eq!(operations(&log), [Operation::Write], "{fault:?}");
        }
        let late = async { a.write_once(PathId(0), AT, vec![3; 512], boottime()).await };
        assert_eq!(san.log(late).await, (Err(IoError::LeaseExpired), Vec::new()));
        let b = san.machine("b").await;
        assert!(matches!(write(&b, 0, 4).await, Err(IoError::Refused(_))));
    });
    assert_eq!(san.byte(AT), 2);
}

#[test]
fn a_single_write_comes_before_a_later_question_for_the_key_even_if_it_is_dropped() {
    let san = San::new(Config::default());
    block_on(async {
        let a = san.host("a", 1).await;
        san.unit.inject(Rule::new(Fault::Hold).operation(Operation::Write));
        drop(a.write_once(PathId(0), AT, vec![1; 512], Instant::FAR));
        let mut asked = a.registered_key(PathId(0));
        assert!((&mut asked).now_or_never().is_none());
        assert_eq!(a.paths.get(PathId(0)).unwrap().health().jobs(), 1, "only the write");
        assert!(san.unit.wait_for_held(1, PATIENCE));
        san.revive();
        assert_eq!((asked.await, san.byte(AT)), (Ok(Some(key(1))), 1));
    });
}

#[test]
fn a_test_write_shows_the_fence_and_changes_nothing() {
    let san = San::new(Config::default());
    block_on(async {
        let (a, b) = (san.host("a", 1).await, san.machine("b").await);
        let (results, log) =
            san.log(async { (a.test_write(PathId(0)).await, b.test_write(PathId(1)).await) }).await;
        assert!(matches!(results, (Ok(()), Err(IoError::Refused(_)))), "{results:?}");
        assert!(log.iter().any(|record| record.blocks == Some(1)), "LIO admits an empty write");
        assert_eq!(san.byte(4096), 0);
        let (status, log) = san.log(b.status_on(PathId(1))).await;
        assert_eq!(status.unwrap().keys, [key(1); 2]);
        assert!(log.iter().all(|record| record.nexus.portal == 2), "{log:?}");
    });
}

#[test]
fn a_read_passes_dead_paths_and_ranks_them_last() {
    let san = San::new(Config::default());
    let contents: Vec<u8> = (0..64 << 10).map(|at: u32| (at % 251) as u8).collect();
    san.image.open().write_all_at(&contents, AT).unwrap();
    block_on(async {
        let a = san.half_dead().await;
        let (read, best) = (a.read(AT, contents.len()).await, a.best_path(&a.paths()));
        san.revive();
        assert!(read == Ok(contents));
        assert!(best >= Some(PathId(4)), "{best:?}");
    });
}

/// Each heartbeat took the next dead path, until four were in flight and the host fell silent.
#[test]
fn after_one_unanswered_heartbeat_the_next_takes_a_path_that_answers() {
    let san = San::new(Config::default());
    block_on(async {
        let a = san.half_dead().await;
        let before = a.fabric();
        let first = swap(&a, 0, 1).await;
        let (second, after) = (swap(&a, 0, 2).await, a.fabric());
        san.revive();
        assert!(matches!(first, Err(IoError::InDoubt(_))), "{first:?}");
        assert_eq!(second, Ok(Compared::Written));
        assert!(after.outages > before.outages);
    });
}

#[test]
fn a_preemption_is_an_attention_for_its_victim_and_an_outage_for_no_one() {
    let san = San::new(Config { attention_before_conflict: true, ..Config::default() });
    block_on(async {
        let (a, b) = (san.host("a", 1).await, san.host("b", 2).await);
        let before = [a.fabric(), b.fabric()];
        b.preempt(key(2), Some(key(1)), AllRegistrants).await.unwrap();
        assert!(matches!(write(&a, 0, 1).await, Err(IoError::Refused(_))));
        assert!(a.fabric().attentions > before[0].attentions);
        assert_eq!((a.fabric().outages, b.fabric()), (before[0].outages, before[1]));
    });
}

#[test]
fn the_lun_is_gone_only_while_every_path_says_so() {
    let san = San::new(Config::default());
    let portal = |portal| Paths { portal: Some(portal), ..Paths::all() };
    block_on(async {
        let a = san.machine("a").await;
        let is_gone = async || {
            ping(&a).await;
            a.fabric().is_gone
        };
        san.unit.unmap_lun(portal(1));
        assert!(!is_gone().await);
        san.unit.unmap_lun(portal(2));
        assert!(is_gone().await);
        san.unit.map_lun(&portal(1));
        assert!(!is_gone().await);
    });
}

#[test]
fn the_failure_of_an_idle_controller_is_one_outage() {
    let san = San::new(Config { alua: true, ..Config::default() });
    block_on(async {
        let a = san.host("a", 1).await;
        let before = a.fabric().outages;
        san.unit.set_access(2, AccessState::Unavailable).unwrap();
        ping(&a).await;
        let after = a.fabric().outages;
        ping(&a).await;
        assert!(after > before && a.fabric().outages == after);
        assert_eq!(a.best_path(&a.paths()), Some(PathId(0)));
    });
}

#[test]
fn each_controller_is_asked_for_its_own_list_of_keys() {
    let san = San::new(Config { late_preempt: Some(PATIENCE), ..Config::default() });
    block_on(async {
        let (_, b) = (san.host("a", 1).await, san.host("b", 2).await);
        b.preempt(key(2), Some(key(1)), AllRegistrants).await.unwrap();
        let listing = async || {
            let lists = join_all(b.paths().into_iter().map(|path| b.status_on(path))).await;
            lists.into_iter().flatten().filter(|status| status.keys.contains(&key(1))).count()
        };
        assert_eq!(listing().await, 1);
        san.unit.sync_controllers();
        assert_eq!(listing().await, 0);
    });
}

fn slot(number: u32) -> Option<Heartbeat> {
    let (name, fence_key) = (format!("host{number}"), Some(key(number.into())));
    let free = Heartbeat::free(SlotNo(number), Incarnation(1), 1);
    Some(Heartbeat { state: HeartbeatState::Live, name, fence_key, ..free })
}

#[test]
fn a_report_reads_the_keys_only_after_a_sign_of_change() {
    let san = San::new(Config::default());
    block_on(async {
        let a = san.host("a", 1).await;
        let report = async |slots: &[_]| {
            let (report, log) =
                san.log(a.report(slots, Locking::Intents, PATIENCE, Default::default())).await;
            (report.machines.len(), !log.is_empty())
        };
        assert_eq!(report(&[slot(1)]).await, (1, true));
        assert_eq!(report(&[slot(1)]).await, (1, false));
        let (b, both) = (san.host("b", 2).await, [slot(1), slot(2)]);
        assert_eq!([report(&both).await, report(&both).await], [(2, true), (2, false)]);
        a.forget_keys();
        assert_eq!(report(&both).await, (2, true));
        b.preempt(key(2), Some(key(1)), AllRegistrants).await.unwrap();
        ping(&a).await;
        assert_eq!(report(&both).await, (1, true));
    });
}

/// While the slots were slow to read, the keys of live hosts were shown as strays.
#[test]
fn an_unreadable_slot_leaves_its_key_the_name() {
    let san = San::new(Config::default());
    block_on(async {
        let a = san.host("a", 1).await;
        for (slot, host, has_unread_slots) in
            [(None, None, true), (slot(1), Some("host1"), false), (None, Some("host1"), true)]
        {
            let report = a.report(&[slot], Locking::Intents, PATIENCE, Default::default()).await;
            assert_eq!(report.machines[0].host.as_deref(), host);
            assert_eq!(report.has_unread_slots, has_unread_slots);
        }
    });
}
