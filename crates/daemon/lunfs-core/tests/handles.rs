//! When the processes of a file export have its disk, and which of them resume.

use std::cell::RefCell;
use std::rc::Rc;

use lunfs_core::export::{HandleTable, Handles, TableStore, handle_id};
use lunfs_core::range_lock::ClosedOwner;
use lunfs_core::{Boxed, FileId, Kind, RangeRequest, Volume};
use lunfs_format::{Access, RangeMode};
use lunfs_rules::relocation::Stage;

use crate::migration::{
    SOURCE, TARGET, activate, byte, export, export_with_log, inactivate, on_a_disk, write,
};

#[derive(Default)]
pub struct Store {
    table: RefCell<HandleTable>,
    saved: RefCell<HandleTable>,
}

impl TableStore for Store {
    fn table(&self) -> &RefCell<HandleTable> {
        &self.table
    }

    fn save(&self) -> Boxed<'_, ()> {
        Box::pin(async { drop(self.saved.replace(self.table.borrow().clone())) })
    }
}

impl Store {
    /// As the next daemon finds it.
    pub fn next(&self) -> Store {
        Store { table: self.saved.clone(), saved: self.saved.clone() }
    }

    /// The numbers of saved handles, locks and writers.
    fn counts(&self) -> [usize; 3] {
        let saved = self.saved.borrow();
        [saved.handles.len(), saved.locks.len(), saved.writers.len()]
    }
}

fn lock(handle: u64, at: u64) -> RangeRequest {
    RangeRequest { id: handle, handle: handle_id(handle), ..byte(at) }
}

fn closed(handle: u64) -> ClosedOwner {
    ClosedOwner::Handle(handle_id(handle))
}

/// Runs `scenario` on an export whose handle 1 is open, and on another host.
fn with_a_handle(scenario: impl AsyncFnOnce(&Handles<'_>, &Store, &Rc<Volume>, FileId)) {
    on_a_disk(async |_, a, b, disk| {
        let (file, store) = (export(a, disk).await, Store::default());
        let handles = Handles { file: &file, store: &store };
        handles.open(handle_id(1), SOURCE, Access::Write).await.expect("no fault is injected");
        assert_eq!(store.counts(), [1, 0, 0]);
        scenario(&handles, &store, b, disk).await;
        handles.close_all().await.expect("no fault is injected");
        assert_eq!(store.counts(), [0; 3]);
    });
}

#[test]
fn a_process_has_the_disk_from_its_first_lock_on_the_write_byte_to_its_last() {
    with_a_handle(async |handles, store, b, disk| {
        handles.lock(&lock(1, 100)).await.unwrap();
        assert_eq!((store.counts(), write(b, disk, 1).await), ([1, 1, 0], Ok(())));
        handles.lock(&lock(1, 101)).await.unwrap();
        assert_eq!((store.counts(), write(b, disk, 1).await), ([1, 1, 1], Err(Kind::Busy)));
        // With `auto-read-only`, QEMU moves its locks to another descriptor.
        handles.open(handle_id(2), SOURCE, Access::Write).await.unwrap();
        handles.lock(&lock(2, 101)).await.unwrap();
        handles.close(closed(1)).await.unwrap();
        handles.prepare_write(handle_id(2)).await.unwrap();
        handles.unlock(&lock(2, 100)).await.unwrap();
        handles.close(ClosedOwner::Process(9)).await.unwrap();
        assert_eq!((store.counts(), write(b, disk, 1).await), ([1, 1, 1], Err(Kind::Busy)));
        handles.unlock(&lock(2, 101)).await.unwrap();
        assert_eq!((store.counts(), write(b, disk, 1).await), ([1, 0, 0], Ok(())));
        assert!(!store.saved.borrow().handles[&handle_id(2)].may_write);
    });
}

#[test]
fn a_process_without_locks_has_the_disk_until_it_closes_what_it_has_written() {
    with_a_handle(async |handles, store, _, _| {
        for (handle, client) in [(2, SOURCE), (3, SOURCE), (4, TARGET)] {
            handles.open(handle_id(handle), client, Access::Write).await.unwrap();
            handles.prepare_write(handle_id(handle)).await.unwrap();
        }
        assert_eq!(store.counts(), [4, 0, 2]);
        for (handle, writers) in [(2, 2), (3, 1), (4, 0)] {
            handles.close(closed(handle)).await.unwrap();
            assert_eq!(store.counts()[2], writers, "{handle}");
        }
    });
}

#[test]
fn a_conflict_is_left_to_qemu_which_takes_the_disk_if_it_finds_none() {
    with_a_handle(async |handles, store, b, disk| {
        activate(b, disk).await.unwrap();
        handles.lock(&lock(1, 101)).await.unwrap();
        let probe = RangeRequest { mode: RangeMode::Write, ..lock(1, 201) };
        assert!(handles.test_lock(&probe).await.unwrap().is_some() && store.counts()[2] == 0);
        inactivate(b, disk).await;
        assert!(handles.test_lock(&probe).await.unwrap().is_none() && store.counts()[2] == 1);
    });
}

/// `O_TRUNC` has no handle, and cut off a disk that another export's guest was writing.
#[test]
fn a_resize_needs_the_writer_lock() {
    with_a_handle(async |handles, store, b, disk| {
        handles.prepare_write(handle_id(1)).await.unwrap();
        let (file, other) = (export(b, disk).await, Store::default());
        let other = Handles { file: &file, store: &other };
        assert_eq!(other.resize(TARGET, 0).await.unwrap_err().kind, Kind::Locked);
        handles.resize(TARGET, 4096).await.unwrap();
        assert_eq!((file.size().await, store.counts()), (Ok(4096), [1, 0, 1]));
    });
}

#[test]
fn a_write_protected_export_takes_no_write_resize_or_allocation() {
    with_a_handle(async |handles, store, _, _| {
        let size = handles.file.size().await;
        handles.file.set_write_protected(true);
        let refusals = [
            handles.prepare_write(handle_id(1)).await,
            handles.resize(SOURCE, 0).await,
            handles.allocate(0, 4096, false).await,
        ];
        assert_eq!(refusals.map(|refusal| refusal.unwrap_err().kind), [Kind::ReadOnly; 3]);
        assert_eq!((handles.file.size().await, store.counts()), (size, [1, 0, 0]));
    });
}

/// Gives the export its saved table back without its locks, as the next daemon finds it.
async fn lose_daemon(handles: &Handles<'_>, store: &Store) {
    let saved = store.saved.borrow().clone();
    handles.close_all().await.expect("no fault is injected");
    store.table.replace(saved);
}

#[test]
fn a_reader_that_excludes_writers_resumes_only_on_an_unchanged_disk() {
    with_a_handle(async |handles, store, b, disk| {
        handles.lock(&lock(1, 201)).await.unwrap();
        lose_daemon(handles, store).await;
        activate(b, disk).await.unwrap();
        assert_eq!(handles.resume().await.unwrap_err().kind, Kind::Locked);
        inactivate(b, disk).await;
        handles.resume().await.unwrap();
        assert_eq!(store.counts(), [1, 1, 0]);
        lose_daemon(handles, store).await;
        write(b, disk, 1).await.unwrap();
        handles.resume().await.unwrap();
        assert!(store.saved.borrow().handles[&handle_id(1)].is_refused);
        assert_eq!(store.counts(), [1, 0, 0], "its lock would keep every writer away");
    });
}

#[test]
fn a_writer_without_a_redo_log_is_refused() {
    with_a_handle(async |handles, store, _, _| {
        handles.lock(&lock(1, 101)).await.unwrap();
        lose_daemon(handles, store).await;
        handles.resume().await.unwrap();
        assert_eq!(store.counts(), [1, 0, 0]);
        assert!(handles.prepare_write(handle_id(1)).await.is_err());
        assert!(handles.open(handle_id(2), SOURCE, Access::Write).await.is_err());
        handles.open(handle_id(2), TARGET, Access::Write).await.unwrap();
    });
}

#[test]
fn a_move_commits_under_a_writer_only_while_that_is_parked() {
    with_a_handle(async |handles, store, b, disk| {
        let disks = &handles.file.volume.disks;
        let moved = Some(&br#"{"kind":"moved"}"#[..]);
        let commit = async || disks.set_role(disk, moved, Some(b"s")).await.map_err(|e| e.kind);
        handles.lock(&lock(1, 101)).await.unwrap();
        disks.snapshot(disk, b"s").await.unwrap();
        assert_eq!(commit().await, Err(Kind::Busy));
        handles.park(77).await.unwrap();
        assert!(disks.set_role(disk, Some(br#"{"kind":"replica"}"#), Some(b"s")).await.is_err());
        assert!(b.disks.set_role(disk, moved, Some(b"s")).await.is_err(), "it keeps its locks");
        assert_eq!((handles.unpark().await, commit().await), (Ok(true), Err(Kind::Busy)));
        assert!(handles.leave().await.is_err());
        handles.park(77).await.unwrap();
        assert_eq!((commit().await, handles.unpark().await), (Ok(()), Ok(false)));
        handles.leave().await.unwrap();
        assert_eq!((store.counts(), handles.file.has_served(SOURCE)), ([1, 1, 1], Ok(false)));
        disks.set_role(disk, None, None).await.unwrap();
        assert_eq!(handles.unpark().await, Ok(false), "another daemon may have its connection");
    });
}

#[test]
fn a_writer_that_arrives_after_the_role_has_ended_is_refused() {
    with_a_handle(async |handles, store, _, _| {
        handles.lock(&lock(1, 101)).await.unwrap();
        lose_daemon(handles, store).await;
        store.table.borrow_mut().stage = Stage::Arriving;
        handles.resume().await.unwrap();
        assert!(handles.prepare_write(handle_id(1)).await.is_err());
        assert_eq!(store.counts(), [1, 0, 0]);
    });
}

/// Parking drops the replies in flight, and the repeated flush then succeeded.
#[test]
fn a_failed_flush_prevents_a_move_and_is_reported_again() {
    on_a_disk(async |_, a, _, disk| {
        let ((file, log), store) = (export_with_log(a, disk).await, Store::default());
        let handles = Handles { file: &file, store: &store };
        handles.open(handle_id(1), SOURCE, Access::Write).await.unwrap();
        handles.prepare_write(handle_id(1)).await.unwrap();
        log.set_lost_writes();
        assert!(file.flush_for_client().await.is_err());
        assert_eq!(handles.park(77).await.unwrap_err().kind, Kind::Busy);
        assert!(file.flush_for_client().await.is_err());
        handles.close_all().await.unwrap();
    });
}
