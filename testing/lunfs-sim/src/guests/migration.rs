//! The migration of a vhost-user-blk guest, and the ways in which it goes wrong.

use std::rc::Rc;

use lunfs_core::export::{Admission, Attachment, BlockFile, Guest, Origin};

use super::Vm;
use super::daemon::Export;
use crate::lun::faults::MILLISECOND;

impl Export {
    pub(super) fn is_alone(&self, vm: &Vm) -> bool {
        !vm.has_rival.get() && self.disk.others(vm).is_empty()
    }

    fn may_migrate(&self, vm: &Vm) -> bool {
        self.is_alone(vm)
            && vm.attachment == Attachment::Guest
            && vm.origin.get() == Origin::SameProcess
    }

    pub(super) fn start_destination(&self, source: &Vm) -> Rc<Vm> {
        self.disk.start_vm(&self.world, self.rng.index(self.world.options.hosts), Some(source))
    }

    /// Moves the guest to a new process on any host, if it may.
    pub(super) fn migrate(&self, vm: &Vm, is_handed_over: bool) -> bool {
        let may_migrate = self.may_migrate(vm);
        if may_migrate {
            self.world.guests.kill(&self.disk, vm);
            self.start_destination(vm).is_handed_over.set(is_handed_over);
        }
        may_migrate
    }

    /// May stop the rings of a guest, as before a pause or a migration. Returns whether they start
    /// again on this connection.
    pub(super) async fn stop(&self, file: &BlockFile, guest: &Guest, vm: &Rc<Vm>) -> bool {
        if !self.may_migrate(vm) || self.rng.percent(30) {
            return false;
        }
        let is_migrating = self.rng.percent(70);
        if is_migrating {
            vm.is_logged.set(false);
            vm.is_listed.set(false);
        }
        let stopping = file.stop_guest(guest, vm.rings(false).position, is_migrating);
        // QEMU does not learn of a failure.
        let has_stopped = self.attempt("stop_guest", stopping).await.is_some();
        if self.rng.percent(25) && !self.is_ending() {
            // The migration is cancelled, or the guest was copied while it was paused.
            let destination = self.start_destination(vm);
            self.world.guests.kill(&self.disk, &destination);
            self.disk.left_behind.borrow_mut().push(destination);
            self.world.count(|stats| stats.migrations_cancelled += 1);
            return true;
        }
        if is_migrating && self.migrate(vm, has_stopped) && has_stopped {
            self.disk.left_behind.borrow_mut().push(Rc::clone(vm));
            // The destination starts while the source is connected.
            self.disk.served_by.set(None);
            self.world.executor.sleep(self.rng.below(400 * MILLISECOND)).await;
            if vm.is_stale.get() {
                self.expect_refusal(file, guest, vm).await;
            }
        }
        false
    }

    /// Connects and continues a process that was left behind, if its other end has written since.
    pub(super) async fn continue_left_behind(&self, file: &BlockFile) {
        let is_here = |vm: &Rc<Vm>| {
            vm.host == self.process.host && vm.boot.get().is_none_or(|it| it == self.process.boot)
        };
        let all = &self.disk.left_behind;
        let at = all.borrow().iter().position(|vm| vm.is_stale.get() && is_here(vm));
        let Some(vm) = at.map(|at| all.borrow_mut().swap_remove(at)) else { return };
        if self.attempt("enter", file.enter(Some(vm.client), Attachment::Guest)).await.is_some() {
            self.expect_refusal(file, &file.new_guest(Some(vm.client)), &vm).await;
            file.exit(Some(vm.client)).await;
        }
    }

    async fn expect_refusal(&self, file: &BlockFile, guest: &Guest, vm: &Vm) {
        match self.attempt("start_guest", file.start_guest(guest, vm.rings(true))).await {
            Some(Admission::Admitted) => {
                self.report(26, vm, "is admitted after the other end of its migration has written");
            }
            Some(Admission::Refused) => self.world.count(|stats| stats.stale_guests_refused += 1),
            _ => {}
        }
    }
}
