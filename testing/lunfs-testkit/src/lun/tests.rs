//! The durability model and the controls of the LUN.

use lunfs_core::env::Clock;

use super::*;
use crate::Limits;

const SECOND: Duration = Duration::from_secs(1);

fn run(test: impl AsyncFnOnce(&MemoryLun, &Time)) {
    let time = Time::begin();
    let lun = MemoryLun::new(Image::zeroed(4096), &time);
    time.run(Limits::seconds(60), test(&lun, &time)).unwrap();
}

fn write(lun: &MemoryLun, sector: u64, byte: u8, fua: bool) -> IoFuture<Result<(), IoError>> {
    lun.write(sector * 512, vec![byte; 512], fua, Instant::FAR)
}

fn sectors(lun: &MemoryLun) -> [u8; 3] {
    [0, 512, 1024].map(|at| lun.get(at, 1)[0])
}

#[test]
fn a_flush_covers_only_writes_that_completed_before_its_submission() {
    run(async |lun, _| {
        write(lun, 0, 1, false).await.unwrap();
        lun.set_rule(|_| Some(Fault::Slow(SECOND)));
        let (concurrent, first) = (write(lun, 1, 2, false), lun.flush());
        concurrent.await.unwrap();
        let _second = lun.flush();
        first.await.unwrap();
        assert_eq!((sectors(lun), lun.volatile().len()), ([1, 2, 0], 1));
        lun.lose_power();
        assert_eq!(sectors(lun), [1, 0, 0]);
    });
}

#[test]
fn a_power_loss_spares_durable_and_selected_writes() {
    run(async |lun, _| {
        for sector in 0..3 {
            write(lun, sector, 1, false).await.unwrap();
        }
        write(lun, 0, 2, true).await.unwrap();
        lun.lose_power_keeping(|write| write.covers(1024));
        assert_eq!(sectors(lun), [2, 0, 1]);
    });
}

#[test]
fn held_requests_complete_in_the_chosen_order() {
    run(async |lun, _| {
        lun.once(Fault::HoldCompletion, |request| request.at == 512);
        lun.add_rule(|_| Some(Fault::Hold));
        let (first, second) = (write(lun, 0, 1, true), write(lun, 1, 2, true));
        let [one, two] = lun.wait_held().await;
        assert_eq!(sectors(lun), [0, 2, 0]);
        lun.start_log();
        lun.fail(&two, IoError::InDoubt("timeout".into()));
        second.await.unwrap_err();
        lun.release(&one);
        first.await.unwrap();
        let log: Vec<_> = lun.take_log().iter().map(|e| (e.request.id, e.stage)).collect();
        assert_eq!(log, [(2, Stage::Failed), (1, Stage::Landed), (1, Stage::Completed)]);
        lun.lose_power();
        assert_eq!(sectors(lun), [1, 0, 0]);
    });
}

#[test]
fn a_late_write_lands_over_a_newer_one_from_another_path() {
    run(async |lun, time| {
        lun.set_rule(|_| Some(Fault::Late { error: Duration::ZERO, landing: SECOND }));
        write(lun, 0, 1, false).await.unwrap_err();
        write(&lun.path(), 0, 2, true).await.unwrap();
        assert_eq!(sectors(lun), [2, 0, 0]);
        time.sleep(SECOND).await;
        assert_eq!(sectors(lun), [1, 0, 0]);
    });
}
