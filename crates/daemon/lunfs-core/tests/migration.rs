//! The hand-over of a disk between two hosts, for each attachment.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join;
use lunfs_core::env::{Env, Instant};
use lunfs_core::export::machine::Client;
use lunfs_core::export::redo_log::{LogLocation, RedoLog};
use lunfs_core::export::{
    Admission, Attachment, BlockFile, Guest, Origin, Position, Rings, Writable,
};
use lunfs_core::range_lock::ClosedOwner;
use lunfs_core::{FileId, FileIo, Kind, LockWaiter, RangeRequest, Volume};
use lunfs_format::{Access, LockCall, RangeMode};
use lunfs_testkit::MemoryMachine;

use crate::support::disks::{disk, put};
use crate::support::on_shared_volume;

pub const SOURCE: Option<Client> = Some(Client { pid: 1, start: 1, socket: 1 });
pub const TARGET: Option<Client> = Some(Client { pid: 2, start: 2, socket: 1 });

pub fn on_a_disk(scenario: impl AsyncFnOnce(&Env, &Rc<Volume>, &Rc<Volume>, FileId)) {
    on_shared_volume(256 << 20, async |env, _, a, b| {
        scenario(env, a, b, disk(a, "d", 1 << 20).await).await;
    });
}

async fn first_byte(host: &Volume, disk: FileId) -> u8 {
    host.data.read(disk, 0, 1).await.expect("no fault is injected")[0]
}

pub async fn write(host: &Volume, disk: FileId, byte: u8) -> Result<(), Kind> {
    host.data.write(disk, 0, vec![byte; 4096]).await.map_err(|error| error.kind)
}

pub fn byte(at: u64) -> RangeRequest {
    let (call, mode) = (LockCall::Fcntl, RangeMode::Read);
    RangeRequest { first: at, last: at, id: 1, handle: 1, pid: 1, call, mode }
}

/// Locks an image as QEMU does before its guest runs.
pub async fn activate(host: &Volume, disk: FileId) -> Result<(), Kind> {
    for at in [100, 101, 201] {
        let (request, waiter) = (byte(at), LockWaiter::new(false));
        host.file_locks.lock_range(disk, &request, &waiter).await.map_err(|error| error.kind)?;
    }
    Ok(())
}

pub async fn inactivate(host: &Volume, disk: FileId) {
    for at in [100, 101, 201] {
        host.file_locks.unlock_range(disk, &byte(at)).await.expect("no fault is injected");
    }
}

async fn while_open(hosts: [&Volume; 2], disk: FileId, scenario: impl Future<Output = ()>) {
    for host in hosts {
        host.files.open(disk, Access::Write).await.expect("no fault is injected");
    }
    scenario.await;
    for host in hosts {
        host.files.close(disk, Access::Write);
    }
}

#[test]
fn a_disk_follows_the_image_locks_of_qemu() {
    on_a_disk(async |_, a, b, disk| {
        while_open([a, b], disk, async {
            activate(a, disk).await.unwrap();
            // There and back, and a cancel.
            for (round, (from, to)) in (1..).zip([(a, b), (b, a), (a, a)]) {
                put(from, disk, 0, &[round; 4096]).await;
                assert_eq!(first_byte(to, disk).await, round, "the destination may probe");
                inactivate(from, disk).await;
                let asked = from.counters().rings_served;
                activate(to, disk).await.unwrap();
                assert_eq!(to.disks.writer_of(disk).await.unwrap(), Some(to.me()));
                assert_eq!(write(to, disk, 99).await, Ok(()));
                assert_eq!(from.counters().rings_served, asked, "the source may be dead by now");
            }
            assert_eq!(write(b, disk, 7).await, Err(Kind::Busy));
        })
        .await;
    });
}

/// The source kept the top's lock if its guest had a map cache, and both locks if QEMU dropped its
/// own by a close. The paused destination then waited for the source to read its doorbell.
#[test]
fn the_destination_need_not_ask_after_cached_reads_or_with_auto_read_only() {
    on_a_disk(async |_, a, b, disk| {
        while_open([a, b], disk, async {
            for (has_cache, closes) in [(true, false), (false, true), (true, true)] {
                activate(a, disk).await.unwrap();
                write(a, disk, 1).await.unwrap();
                let (cache, miss) = (Arc::default(), FileIo { range: 0..4096, is_write: false });
                if has_cache {
                    a.data.load_cache(disk, &cache, miss).await.unwrap();
                }
                let is_cached = || cache.begin(0..4096, false, Instant(0)).is_some();
                assert_eq!(is_cached(), has_cache);
                if closes {
                    a.file_locks.unlock_on_close(disk, ClosedOwner::Handle(1)).await;
                }
                inactivate(a, disk).await;
                let asked = a.counters().rings_served;
                activate(b, disk).await.unwrap();
                assert_eq!((first_byte(b, disk).await, write(b, disk, 2).await), (1, Ok(())));
                assert_eq!(a.counters().rings_served, asked, "{has_cache} {closes}");
                assert!(!is_cached());
                inactivate(b, disk).await;
            }
        })
        .await;
    });
}

/// QEMU goes on reading an inactive qcow2 image, and has two more bytes to unlock.
#[test]
fn the_destination_need_not_ask_for_a_qcow2_image_with_auto_read_only() {
    on_a_disk(async |_, a, b, disk| {
        while_open([a, b], disk, async {
            activate(a, disk).await.unwrap();
            write(a, disk, 1).await.unwrap();
            let reopened = |at| RangeRequest { id: 2, handle: 2, ..byte(at) };
            a.file_locks.lock_range(disk, &reopened(100), &LockWaiter::new(false)).await.unwrap();
            a.file_locks.unlock_on_close(disk, ClosedOwner::Handle(1)).await;
            for at in [101, 103, 201, 203] {
                a.file_locks.unlock_range(disk, &reopened(at)).await.unwrap();
            }
            let asked = a.counters().rings_served;
            activate(b, disk).await.unwrap();
            assert_eq!((first_byte(b, disk).await, a.counters().rings_served), (1, asked));
        })
        .await;
    });
}

#[test]
fn the_unlocks_of_a_process_without_locks_leave_the_disk_with_its_writer() {
    on_a_disk(async |_, a, b, disk| {
        while_open([a, b], disk, async {
            write(a, disk, 1).await.unwrap();
            let released = a.counters().locks_released;
            inactivate(a, disk).await;
            assert_eq!(a.counters().locks_released, released);
            assert_eq!(write(b, disk, 2).await, Err(Kind::Busy));
        })
        .await;
    });
}

#[test]
fn qemu_cannot_lock_a_disk_that_another_host_writes_without_locks() {
    on_a_disk(async |_, a, b, disk| {
        while_open([a, b], disk, async {
            write(a, disk, 1).await.unwrap();
            assert_eq!(activate(b, disk).await, Err(Kind::Locked));
            let locks = a.file_locks.range_locks(disk).await.unwrap();
            assert_eq!(Vec::from_iter(locks.iter().map(|it| it.last)), [100]);
            assert_eq!(write(a, disk, 2).await, Ok(()));
        })
        .await;
    });
}

#[test]
fn a_shared_disk_has_several_writers_and_is_still_protected() {
    on_a_disk(async |_, a, b, disk| {
        a.disks.snapshot_all(&[(disk, b"s")]).await.unwrap();
        while_open([a, b], disk, async {
            write(a, disk, 1).await.unwrap();
            a.disks.set_shared(disk, true).await.unwrap();
            for (byte, (writer, reader)) in (2..).zip([(b, a), (a, b), (b, a)]) {
                write(writer, disk, byte).await.unwrap();
                assert_eq!(first_byte(reader, disk).await, byte);
            }
            assert_eq!(a.disks.set_shared(disk, false).await.unwrap_err().kind, Kind::Busy);
        })
        .await;
        b.files.open(disk, Access::Write).await.unwrap();
        assert_eq!(a.disks.rollback(disk, b"s").await.unwrap_err().kind, Kind::Busy);
        assert_eq!(a.dirs.unlink(a.root(), b"d").await.unwrap_err().kind, Kind::Busy);
        b.files.close(disk, Access::Write);
    });
}

/// An export on a machine of its own.
pub async fn export(host: &Rc<Volume>, disk: FileId) -> BlockFile {
    export_with_log(host, disk).await.0
}

pub async fn export_with_log(host: &Rc<Volume>, disk: FileId) -> (BlockFile, Rc<RedoLog>) {
    let machine = MemoryMachine::new([host.me().slot.0 as u8; 16], 1 << 20);
    machine.processes.borrow_mut().extend([1, 2]);
    let machine = machine.seen_by(Rc::new(()));
    let location = LogLocation { machine: Rc::clone(&machine), path: "log".into() };
    let log = Rc::new(RedoLog::new(location));
    let writable = Writable { redo_log: Rc::clone(&log), writer_lock: Some(1) };
    (
        BlockFile::open(host, &machine, disk, Some(writable)).await.expect("no fault is injected"),
        log,
    )
}

async fn connect(file: &BlockFile, client: Option<Client>) -> Guest {
    file.enter(client, Attachment::Guest).await.expect("no fault is injected");
    file.new_guest(client)
}

fn at(index: u16) -> Position {
    Position::of([(0, index)])
}

async fn start(file: &BlockFile, guest: &Guest, origin: Origin, index: u16) -> Admission {
    let rings = Rings { origin, position: at(index), has_requests: true };
    file.start_guest(guest, rings).await.expect("no fault is injected")
}

/// Runs `scenario` on a source that is at index 5, and a destination that has connected.
fn with_two_guests(scenario: impl AsyncFnOnce((&BlockFile, &Guest), (&BlockFile, &Guest))) {
    on_a_disk(async |_, a, b, disk| {
        let (a, b) = (export(a, disk).await, export(b, disk).await);
        let source = connect(&a, SOURCE).await;
        assert_eq!(start(&a, &source, Origin::Boot, 0).await, Admission::Admitted);
        let target = connect(&b, TARGET).await;
        scenario((&a, &source), (&b, &target)).await;
        a.exit(SOURCE).await;
        b.exit(TARGET).await;
    });
}

#[test]
fn a_guest_moves_while_its_source_is_connected_which_then_stays_out() {
    with_two_guests(async |(a, source), (b, target)| {
        a.stop_guest(source, at(5), true).await.unwrap();
        assert_eq!(start(b, target, Origin::Migration, 5).await, Admission::Admitted);
        assert_eq!(start(a, source, Origin::SameProcess, 5).await, Admission::Refused);
        // The same after the destination has stopped, and the source's daemon has restarted.
        b.stop_guest(target, at(6), true).await.unwrap();
        a.exit(SOURCE).await;
        let source = connect(a, SOURCE).await;
        assert_eq!(start(a, &source, Origin::SameProcess, 5).await, Admission::Refused);
    });
}

#[test]
fn after_a_cancel_only_the_source_goes_on() {
    for has_stopped_again in [false, true] {
        with_two_guests(async |(a, source), (b, target)| {
            a.stop_guest(source, at(5), true).await.unwrap();
            assert_eq!(start(a, source, Origin::SameProcess, 5).await, Admission::Admitted);
            if has_stopped_again {
                a.stop_guest(source, at(6), true).await.unwrap();
            }
            assert_eq!(start(b, target, Origin::Migration, 5).await, Admission::Refused);
        });
    }
}

#[test]
fn a_paused_guest_moves_when_its_source_exits() {
    with_two_guests(async |(a, source), (b, target)| {
        a.stop_guest(source, at(5), false).await.unwrap();
        assert_eq!(start(b, target, Origin::Migration, 5).await, Admission::Waits);
        a.exit(SOURCE).await;
        assert_eq!(start(b, target, Origin::Migration, 5).await, Admission::Admitted);
        connect(a, SOURCE).await;
    });
}

#[test]
fn a_stopped_source_that_reconnects_takes_nothing_without_a_request() {
    with_two_guests(async |(a, source), (b, target)| {
        a.stop_guest(source, at(5), true).await.unwrap();
        a.exit(SOURCE).await;
        let source = connect(a, SOURCE).await;
        let rings = Rings { origin: Origin::SameProcess, position: at(5), has_requests: false };
        assert_eq!(a.start_guest(&source, rings).await, Ok(Admission::Sleeps));
        assert_eq!(start(b, target, Origin::Migration, 5).await, Admission::Admitted);
    });
}

#[test]
fn a_second_vm_that_waits_does_not_get_in_between() {
    with_two_guests(async |(a, source), (b, second)| {
        assert_eq!(start(b, second, Origin::Boot, 0).await, Admission::Waits);
        a.stop_guest(source, at(5), true).await.unwrap();
        assert_eq!(start(b, second, Origin::Boot, 0).await, Admission::Waits);
        assert_eq!(start(a, source, Origin::SameProcess, 5).await, Admission::Admitted);
    });
}

#[test]
fn an_announced_nbd_client_writes_once_the_source_has_left_unless_that_wrote_meanwhile() {
    for source_goes_on in [false, true] {
        on_a_disk(async |env, host_a, host_b, disk| {
            let (a, b) = (export(host_a, disk).await, export(host_b, disk).await);
            a.enter(SOURCE, Attachment::Client).await.unwrap();
            put(host_a, disk, 0, &[1; 8192]).await;
            assert_eq!(b.enter(TARGET, Attachment::Client).await.unwrap_err().kind, Kind::Locked);
            b.expect_migration();
            // A log takes no changes of an unknown process.
            b.enter(None, Attachment::Client).await.unwrap();
            let source = async {
                env.clock.sleep(Duration::from_secs(2)).await;
                assert_eq!(first_byte(host_a, disk).await, 1, "the destination waits");
                host_a.disks.snapshot_all(&[(disk, b"s")]).await.unwrap();
                if source_goes_on {
                    put(host_a, disk, 4096, &[2; 4096]).await;
                }
                a.exit(SOURCE).await;
            };
            let ((), written) = join(source, b.zero(0, 4096, false)).await;
            assert_eq!(written.is_ok(), !source_goes_on, "{written:?}");
            assert_eq!(b.zero(0, 4096, false).await.is_ok(), !source_goes_on);
            assert_eq!(first_byte(host_b, disk).await, u8::from(source_goes_on));
            b.exit(None).await;
        });
    }
}

#[test]
fn a_paused_guest_that_reconnects_keeps_its_disk_and_can_still_migrate() {
    with_two_guests(async |(a, source), (b, target)| {
        a.stop_guest(source, at(5), false).await.unwrap();
        a.exit(SOURCE).await;
        let source = connect(a, SOURCE).await;
        let rings = Rings { origin: Origin::SameProcess, position: at(5), has_requests: false };
        assert_eq!(a.start_guest(&source, rings).await, Ok(Admission::Sleeps));
        assert_eq!(b.enter(None, Attachment::Client).await.unwrap_err().kind, Kind::Locked);
        a.exit(SOURCE).await;
        assert_eq!(start(b, target, Origin::Migration, 5).await, Admission::Admitted);
        connect(a, SOURCE).await;
    });
}

#[test]
fn a_saved_guest_is_refused_once_an_nbd_client_has_written() {
    for (writes, admission) in [(false, Admission::Admitted), (true, Admission::Refused)] {
        with_two_guests(async |(a, source), (b, target)| {
            a.stop_guest(source, at(5), true).await.unwrap();
            b.enter(None, Attachment::Client).await.unwrap();
            if writes {
                b.zero(0, 4096, false).await.unwrap();
            }
            b.exit(None).await;
            assert_eq!(start(b, target, Origin::Migration, 5).await, admission);
        });
    }
}

#[test]
fn a_second_vm_on_another_host_is_refused_for_good() {
    with_two_guests(async |(a, _), (b, second)| {
        for _ in 0..5 {
            assert_eq!(start(b, second, Origin::Boot, 0).await, Admission::Waits);
        }
        assert_eq!(start(b, second, Origin::Boot, 0).await, Admission::Refused);
        a.exit(SOURCE).await;
        assert_eq!(start(b, second, Origin::Boot, 0).await, Admission::Refused);
        connect(a, SOURCE).await;
    });
}
