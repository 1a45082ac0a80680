//! A QEMU on a file export: its handle and locks outlive the daemon, and its locks move the disk.

use std::cell::RefCell;
use std::rc::Rc;

use lunfs_core::export::redo_log::RedoLog;
use lunfs_core::export::{BlockFile, HandleTable, Handles, Origin, TableStore, handle_id};
use lunfs_core::range_lock::ClosedOwner;
use lunfs_core::{Boxed, Kind, RangeRequest, Result};
use lunfs_format::{LockCall, RangeMode};

use super::Vm;
use super::connection::Connection;
use super::daemon::Export;
use crate::lun::faults::MILLISECOND;

/// The bytes that QEMU locks while its guest runs.
const BYTES: [u64; 3] = [100, 101, 201];

/// A daemon's table, which is saved with the guest as it is with the keeper.
struct Store<'a> {
    table: RefCell<HandleTable>,
    saved: &'a RefCell<HandleTable>,
    export: &'a Export,
}

impl TableStore for Store<'_> {
    fn table(&self) -> &RefCell<HandleTable> {
        &self.table
    }

    fn save(&self) -> Boxed<'_, ()> {
        Box::pin(async move {
            self.export.pass_crash_point().await;
            self.saved.replace(self.table.borrow().clone());
            self.export.pass_crash_point().await;
        })
    }
}

fn lock_of(vm: &Vm, byte: u64) -> RangeRequest {
    let (id, call, mode) = (vm.client.pid, LockCall::Fcntl, RangeMode::Read);
    RangeRequest { first: byte, last: byte, id, handle: handle_id(id), pid: 1, call, mode }
}

async fn activate(handles: &Handles<'_>, vm: &Vm) -> Result<()> {
    let id = handle_id(vm.client.pid);
    if handles.store.table().borrow().handles.is_empty() {
        handles.open(id, Some(vm.client), lunfs_format::Access::Write).await?;
    }
    for byte in BYTES {
        handles.lock(&lock_of(vm, byte)).await?;
    }
    match handles.test_lock(&RangeRequest { mode: RangeMode::Write, ..lock_of(vm, 201) }).await? {
        Some(_) => Err(Kind::Locked.into()),
        None => handles.prepare_write(id).await,
    }
}

async fn inactivate(handles: &Handles<'_>, vm: &Vm) -> Result<()> {
    for byte in BYTES {
        handles.unlock(&lock_of(vm, byte)).await?;
    }
    Ok(())
}

impl Export {
    /// Serves a process until it exits or has migrated.
    pub(super) async fn serve_file(
        &self,
        file: &BlockFile,
        log: &RedoLog,
        vm: &Rc<Vm>,
        saved: &RefCell<HandleTable>,
    ) {
        self.prepare_admission(vm);
        let store = Store { table: saved.clone(), saved, export: self };
        let handles = Handles { file, store: &store };
        while self.attempt("resume", handles.resume()).await.is_none() {
            if self.is_ending() {
                return;
            }
            self.world.executor.sleep(500 * MILLISECOND).await;
        }
        if store.table.borrow().handles.values().any(|handle| handle.is_refused) {
            self.refused(vm, &Kind::Stale.into());
        } else if vm.is_stale.get() {
            self.report(25, vm, "resumes after another writer");
        } else if vm.has_second_writer.get() {
            self.world.count(|stats| stats.guests_resumed_beside_writers += 1);
        } else {
            self.world.count(|stats| stats.file_guests_resumed += u64::from(vm.is_logged.get()));
            while self.run_on_file(&handles, log, vm).await {}
        }
        self.world.guests.kill(&self.disk, vm);
        let closed = ClosedOwner::Handle(handle_id(vm.client.pid));
        self.attempt("close", handles.close(closed)).await;
    }

    /// Returns whether the guest runs again, as after a cancelled migration.
    async fn run_on_file(&self, handles: &Handles<'_>, log: &RedoLog, vm: &Rc<Vm>) -> bool {
        // A redo log may have refused it while it had no lock.
        let activating = async {
            activate(handles, vm).await.map_err(|error| match error.kind {
                Kind::Invalid | Kind::Stale if !vm.is_logged.get() => Kind::Locked.into(),
                _ => error,
            })
        };
        if self.attempt("activate", activating).await.is_none() {
            return false;
        }
        let has_migrated = vm.origin.get() == Origin::Migration;
        self.world.count(|stats| stats.file_guests_migrated += u64::from(has_migrated));
        self.note_admitted(handles.file, log, vm);
        Connection::new(self, handles.file, log, vm).run().await;
        self.disk.writer.set(None);
        self.maybe_restart(handles.file, vm).await;
        if !self.is_alone(vm) || self.is_ending() || self.rng.percent(20) {
            return false;
        }
        vm.is_logged.set(false);
        vm.is_listed.set(false);
        // Without QEMU's own flush: the unlock alone must make the writes durable.
        let has_unlocked = self.attempt("inactivate", inactivate(handles, vm)).await.is_some();
        let is_cancelled = !has_unlocked || self.rng.percent(25);
        if !is_cancelled && self.is_alone(vm) {
            self.start_destination(vm);
        }
        is_cancelled && self.is_alone(vm)
    }
}
