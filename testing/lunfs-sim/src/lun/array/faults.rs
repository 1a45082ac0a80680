//! Changes of paths, machines and keys that lunfs does not cause.

use std::rc::Rc;

use lunfs_core::env::IoError;
use lunfs_format::ReservationKey;
use lunfs_testkit::{Nexus, Registrations};

use super::{Array, PATHS_MAX};
use crate::executor::Owner;
use crate::lun::SharedLun;
use crate::lun::faults::SECOND;

/// A host recovers from one foreign change of its keys within this time.
const RESTORED: u64 = 10 * SECOND;

impl SharedLun {
    /// The number of paths of a machine.
    pub fn path_count(&self, machine: usize) -> usize {
        self.array().machines[machine].paths.len()
    }

    /// Takes a path down until `until`. It keeps its registration.
    pub fn fail_path(&self, machine: usize, path: usize, until: u64) {
        let now = self.executor.now();
        self.narrate(Owner::WORLD, || format!("machine {machine}: path {path} is down"));
        let down = &mut self.array_mut().machines[machine].paths[path].down;
        *down = if down.contains(&now) { down.start..until.max(down.end) } else { now..until };
    }

    /// Gives a machine a path that is not registered: one more, or one that logs in as a new nexus
    /// and leaves its key with the old one. Returns the path.
    pub fn renew_path(self: &Rc<Self>, machine: usize) -> usize {
        let mut array = self.array_mut();
        let mut new = array.new_path();
        let (holder, is_reserved) =
            (array.registrations.holder(), array.registrations.is_reserved());
        let paths = &mut array.machines[machine].paths;
        new.stays_refused = !is_reserved && paths.iter().any(|path| path.stays_refused);
        let index = if paths.len() < PATHS_MAX && self.rng.percent(50) {
            paths.push(new);
            paths.len() - 1
        } else {
            let index = self.rng.index(paths.len());
            // Only an administrator ends a reservation whose holder is gone for good.
            if holder == Some(paths[index].nexus) {
                return index;
            }
            let old = std::mem::replace(&mut paths[index], new).nexus;
            drop(array);
            self.abort_writes(&[old]);
            self.abort_failed(old);
            index
        };
        self.narrate(Owner::WORLD, || format!("machine {machine}: path {index} is new"));
        index
    }

    /// Restarts a machine whose processes are dead: requests in its kernel are dropped, while keys
    /// and requests inside the array stay.
    pub fn reboot(&self, machine: usize) {
        let mut inner = self.inner.borrow_mut();
        inner.ops.retain(|_, op| {
            if self.machine_of(op.owner) != Some(machine) || !op.may_change() {
                return true;
            }
            if let Some(reply) = op.reply.take() {
                reply.send(Err(IoError::InDoubt("the machine has restarted".into())));
            }
            op.nexus.is_some()
        });
        let Array { machines, machine_of, pending, .. } = &mut *self.array_mut();
        machines[machine].boots += 1;
        pending.retain(|_, command| {
            command.is_in_kernel &= machine_of[&command.owner] != machine;
            command.is_in_kernel || command.nexus.is_some()
        });
    }

    /// Drops the commands that an exited process has not sent.
    pub(crate) fn note_exit(&self, owner: Owner) {
        let mut array = self.array_mut();
        array.exited.insert(owner);
        array.triggers.remove(&owner);
        array.pending.retain(|_, command| command.owner != owner || command.nexus.is_some());
    }

    /// Restarts all machines and the array, which may have kept its registrations.
    pub(in crate::lun) fn restart_array(&self) {
        let mut array = self.array_mut();
        array.pending.clear();
        array.triggers.clear();
        if self.rng.percent(30) {
            array.change(self.executor.now(), |array| *array = Registrations::default());
        }
        for machine in &mut array.machines {
            machine.boots += 1;
            machine
                .paths
                .iter_mut()
                .for_each(|path| (path.down, path.stays_refused) = (0..0, false));
        }
    }

    /// The array forgets all keys and the reservation, and ends all writes.
    pub fn lose_reservations(self: &Rc<Self>) {
        let array = self.array();
        let paths = array.machines.iter().flat_map(|machine| &machine.paths);
        let all: Vec<Nexus> = paths.map(|path| path.nexus).collect();
        drop(array);
        self.disturb("the array loses all keys".into(), |array| *array = Registrations::default());
        self.abort_writes(&all);
    }

    /// Other software preempts one path of a process, or all of them.
    pub fn remove_key(self: &Rc<Self>, owner: Owner) {
        let mut paths = self.paths_with_key_of(owner);
        paths.truncate(if self.rng.percent(50) { 1 } else { PATHS_MAX });
        for (nexus, key) in paths {
            self.disturb(format!("{nexus:?} loses the key of {owner}"), |array| {
                array.unregister(nexus, key);
            });
            self.abort_writes(&[nexus]);
        }
    }

    /// Other software registers a path of a process under its own key. That aborts nothing.
    pub fn replace_key(&self, owner: Owner) {
        let foreign = ReservationKey::new(self.rng.next());
        if let Some((&(nexus, _), key)) = self.paths_with_key_of(owner).first().zip(foreign) {
            self.disturb(format!("{nexus:?} of {owner} gets the foreign key {key}"), |array| {
                array.register(nexus, key);
            });
        }
    }

    /// In random order.
    fn paths_with_key_of(&self, owner: Owner) -> Vec<(Nexus, ReservationKey)> {
        let array = self.array();
        let paths = array.machines[array.machine_of[&owner]].paths.iter();
        let keys =
            paths.filter_map(|path| Some((path.nexus, array.registrations.key_of(path.nexus)?)));
        let mut own: Vec<_> =
            keys.filter(|(_, key)| array.owners.get(key) == Some(&owner)).collect();
        self.rng.shuffle(&mut own);
        own
    }

    fn disturb(&self, what: String, change: impl FnOnce(&mut Registrations)) {
        self.narrate(Owner::WORLD, || what);
        let (now, mut array) = (self.executor.now(), self.array_mut());
        array.change(now, change);
        if (1..RESTORED).contains(&(now - array.disturbed_at)) {
            (0..array.machines.len()).for_each(|machine| array.note_trouble(machine, now));
        }
        array.disturbed_at = now;
    }

    pub(super) fn narrate(&self, owner: Owner, what: impl FnOnce() -> String) {
        match self.trace.story.is_enabled() {
            true => self.trace.story.lifecycle(self.executor.now(), owner, what),
            false => self.trace.log(self.executor.now(), owner, what),
        }
    }
}
