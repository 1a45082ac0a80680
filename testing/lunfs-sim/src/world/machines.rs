//! The machines of a world whose LUN is an array: one for each host.

use lunfs_format::Holder;

use super::{Death, Process, World};
use crate::executor::Owner;
use crate::lun::array::StuckWrite;

impl World {
    /// Pauses all processes of the machine of `owner` for `length`. If `is_frozen`, its clock
    /// stands still, as in a paused virtual machine, so a lease seems open afterwards.
    pub fn pause_machine(&self, owner: Owner, length: u64, is_frozen: bool) {
        let machine = self.host_process(owner).host;
        for owner in self.alive_on(machine) {
            self.pause(owner, length);
            let was_frozen = &self.host_process(owner).was_frozen;
            was_frozen.set(was_frozen.get() || is_frozen);
        }
        if is_frozen {
            self.count(|stats| stats.freezes += 1);
            self.clock(machine).freeze(self.executor.now() + length);
        }
    }

    /// Takes one path of a machine down for `length`.
    pub fn fail_path(&self, machine: usize, path: usize, length: u64) {
        let end = self.executor.now() + length;
        self.delays_until.set(self.delays_until.get().max(end));
        self.lun.fail_path(machine, path, end);
    }

    /// Lets the next plain write of a process stay inside the array for `length` from now.
    pub fn stick_write(&self, owner: Owner, length: u64) {
        self.stick_write_within(None, owner, length);
    }

    /// The same for its next change between two offsets.
    pub fn stick_write_within(&self, aim: Option<(u64, u64)>, owner: Owner, length: u64) {
        let until = self.executor.now() + length;
        self.delays_until.set(self.delays_until.get().max(until));
        let fails = self.rng.percent(70);
        let takes_path_down = self.rng.percent(if aim.is_some() { 80 } else { 50 });
        self.lun.stick_write(owner, StuckWrite { until, fails, takes_path_down, aim });
    }

    /// Takes all paths of a machine down for `length`.
    pub fn cut_off(&self, machine: usize, length: u64) {
        (0..self.lun.path_count(machine)).for_each(|path| self.fail_path(machine, path, length));
    }

    /// Leaves the thin pool full for `length`.
    pub fn exhaust_pool(&self, length: u64) {
        let until = self.executor.now() + length;
        self.delays_until.set(self.delays_until.get().max(until));
        self.lun.exhaust_pool(until);
    }

    /// Restarts a machine. Its keys stay registered.
    pub fn reboot(&self, machine: usize) {
        self.count(|stats| stats.reboots += 1);
        self.alive_on(machine).into_iter().for_each(|owner| self.kill(owner, Death::Rebooted));
        self.lun.reboot(machine);
    }

    fn alive_on(&self, machine: usize) -> Vec<Owner> {
        let mut alive = self.alive();
        alive.retain(|owner| self.host_process(*owner).host == machine);
        alive
    }

    /// Records that another host has freed this incarnation's slot. The array kills no process, but
    /// the model now takes it for dead.
    pub(crate) fn note_recovered(&self, holder: Holder) {
        self.recovered.borrow_mut().insert(holder);
        for owner in self.alive() {
            let process = self.host_process(owner);
            if process.me.get() == Some(holder) {
                self.count(|stats| stats.sleepers_recovered += 1);
                self.checkers.exited(owner);
                self.model.died(owner, &self.workers_of(process.host));
            }
        }
    }

    /// Whether another host has recovered this process.
    pub fn is_recovered(&self, process: &Process) -> bool {
        process.me.get().is_some_and(|me| self.recovered.borrow().contains(&me))
    }
}
