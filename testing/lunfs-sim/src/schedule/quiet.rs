//! The end of a run: without faults all work must complete, and the volume is then verified.

use std::cell::RefCell;
use std::rc::Rc;

use super::{QUIET_BOUND, Run, Tempo, crash, recover_alone};
use crate::checkers::offline::check_offline;
use crate::checkers::progress::AFTER_OUTAGE;
use crate::executor::{Ended, Owner};
use crate::host::{Supervision, session};
use crate::lun::faults::SECOND;
use crate::workload::{Pace, audit};
use crate::world::World;

/// After this time without faults no error can come from an earlier fault any more.
const SETTLED: u64 = 45 * SECOND;

/// After this time without a change, all hosts know the free space.
const AGREED: u64 = 9 * SECOND;

impl Run<'_> {
    /// Stops all faults; every operation and unmount must complete.
    pub(super) fn quiesce(&self, supervision: &Rc<Supervision>) {
        let world = &self.world;
        world.lun.disarm();
        let is_short = self.parameters.tempo == Tempo::Short;
        world.is_idle.set(is_short);
        // The progress bound starts only after the last stall and pause.
        world.run(world.delays_until.get(), || false);
        supervision.pause_max.set(SECOND);
        self.settle_array();
        self.await_shared_reservation();
        let begin = world.executor.now();
        world.progress.set_quiet(true);
        if !is_short {
            self.work_without_faults(begin);
        }
        supervision.is_on.set(false);
        world.is_idle.set(true);
        if !is_short {
            self.compare_free_space(begin);
        }
        for owner in world.alive() {
            world.host_process(owner).leave.raise();
        }
        let limit = world.executor.now() + grace(&self.world) + QUIET_BOUND;
        while !world.alive().is_empty() && world.executor.now() < limit && !self.is_over() {
            self.watch_until(world.executor.now() + SECOND, begin);
            // A mount may have completed in the meantime.
            for owner in world.alive() {
                world.host_process(owner).leave.raise();
            }
        }
        if !world.alive().is_empty() && !self.is_over() {
            let what = format!("R14: not all hosts unmount: {:?}", world.progress.list());
            world.findings.add(Owner::WORLD, what);
        }
        if is_short {
            world.run(world.executor.now() + 2 * SECOND, || false);
            world.is_quiet.set(true);
        }
        let is_left = world.counters().claims_kept > 0
            || !world.upgrades.failed.borrow().is_empty()
            || self.parameters.tempo != Tempo::Dense;
        if is_left && !self.is_over() {
            // A host that keeps a claim does not free its slot, and in sparse or short runs a dead
            // host may not have been recovered yet.
            self.settle_array();
            recover_alone(world, 0);
        }
    }

    /// The storage is repaired: kills hosts that keep a claim or a seal, for others to recover.
    fn end_kept_claims(&self) {
        for owner in self.world.alive() {
            let process = self.world.host_process(owner);
            let volume = process.volume.borrow().clone();
            let keeps_seal = self.world.upgrades.failed.borrow().contains(&owner);
            if keeps_seal || volume.is_some_and(|volume| volume.counters().claims_kept > 0) {
                crash(&self.world, owner);
            }
        }
    }

    /// Lets the effects of faults die down, then treats every error as a finding. Most of this time
    /// only serves timeouts, so workers run at full speed for just a part of it.
    fn work_without_faults(&self, begin: u64) {
        let (world, pace) = (&self.world, self.parameters.pace);
        world.pace.set(Pace { think: pace.think.max(SECOND), ..pace });
        let settled = begin + grace(&self.world) + SETTLED;
        self.watch_until(settled, begin);
        world.is_quiet.set(true);
        self.watch_until(settled + 45 * SECOND, begin);
        world.pace.set(pace);
        self.watch_until(settled + 60 * SECOND, begin);
        if let Some(key) = world.lun.stray_key().filter(|_| !self.is_over()) {
            world.findings.add(Owner::WORLD, format!("R17: the stray key {key} is not removed"));
        }
    }

    /// R39: hosts that have changed nothing for a while agree on the free space.
    fn compare_free_space(&self, begin: u64) {
        let (world, figures) = (&self.world, Rc::new(RefCell::new(Vec::new())));
        self.watch_until(world.executor.now() + 2 * SECOND, begin);
        let changes = || (world.counters().commits, world.counters().takeovers, world.alive());
        let before = changes();
        self.watch_until(world.executor.now() + AGREED, begin);
        for owner in world.alive() {
            let Some(volume) = world.host_process(owner).volume.borrow().clone() else { continue };
            let figures = Rc::clone(&figures);
            world.executor.spawn(owner, async move {
                let space = volume.store.space().await;
                if volume.store.groups_unread().await == 0 {
                    figures.borrow_mut().extend(space.map(|space| space.free));
                }
            });
        }
        self.watch_until(world.executor.now() + SECOND, begin);
        let figures = figures.take();
        if changes() == before && !self.is_over() && figures.iter().any(|it| *it != figures[0]) {
            world.findings.add(Owner::WORLD, format!("R39: hosts see {figures:?} free blocks"));
        }
    }

    fn watch_until(&self, end: u64, quiet_since: u64) {
        let (world, quiet_since) = (&self.world, quiet_since + grace(&self.world));
        while world.executor.now() < end && !self.is_over() {
            if world.run((world.executor.now() + SECOND).min(end), || false) == Ended::Idle {
                world.findings.add(Owner::WORLD, "deadlock: no task runs and no timer is set");
                return;
            }
            self.end_kept_claims();
            if let Some((owner, what)) = world.progress.overdue(grace(&self.world)) {
                let all = world.progress.list();
                world.findings.add(owner, format!("{what}; in flight: {all:?}"));
            }
            let bound = (quiet_since + QUIET_BOUND).min(world.executor.now());
            if world.executor.now() > quiet_since + QUIET_BOUND
                && let Some((host, why)) = world.locked_out(bound.saturating_sub(QUIET_BOUND))
            {
                let what = format!("R14: host {host} cannot mount any more: {why}");
                world.findings.add(Owner::WORLD, what);
            }
        }
    }

    /// Checks the consistency and the contents of the unmounted volume.
    pub(super) fn verify(&self) {
        let world = &self.world;
        if self.is_over() {
            return;
        }
        check_offline(world, "at the end");
        if self.is_over() {
            return;
        }
        let host = world.rng.index(self.parameters.world.hosts);
        let (inside, workers) = (Rc::clone(world), world.options.hosts * world.options.workers);
        session(world, host, 4 * QUIET_BOUND, move |owner, volume| async move {
            for worker in 0..workers {
                let volume = Rc::clone(&volume);
                audit::audit_as(Rc::clone(&inside), owner, volume, worker).await;
            }
            crate::guests::audit(&inside, owner, &volume).await;
        });
        if !self.is_over() {
            check_offline(world, "after the final audit");
        }
        let too_large = world.counters().transactions_too_large;
        if too_large > 0 {
            let what = format!("{too_large} transactions had more images than room in the journal");
            world.findings.add(Owner::WORLD, what);
        }
    }
}

/// How long takeovers may be delayed after the last fault.
pub(super) fn grace(world: &World) -> u64 {
    if world.lun.is_array() { AFTER_OUTAGE } else { 0 }
}
