//! Requests on their way to the array, and their abortion inside it.

use std::rc::Rc;

use lunfs_testkit::Nexus;

use super::PROMPT;
use crate::executor::Owner;
use crate::lun::SharedLun;
use crate::lun::faults::{MILLISECOND, Request, SECOND};
use crate::lun::op::Op;
use crate::lun::plan::{RequestStep, Steps, Units, Verdict};

/// A write that stays inside the array for long.
#[derive(Clone, Copy, Debug)]
pub struct StuckWrite {
    /// When it lands, unless it is aborted.
    pub until: u64,
    /// Its kernel gives it up at once.
    pub fails: bool,
    /// Its path is down meanwhile, so only a preemption reaches it.
    pub takes_path_down: bool,
    /// The start and the end of the bytes that it is aimed at.
    pub aim: Option<(u64, u64)>,
}

impl StuckWrite {
    /// Last first.
    fn steps(self, now: u64) -> Steps {
        let mut steps =
            vec![(self.until, RequestStep::Harden), (self.until, RequestStep::Touch(Units::All))];
        match self.fails {
            true => steps.push((now, RequestStep::Complete(Verdict::InDoubt))),
            false => steps.insert(0, (self.until, RequestStep::Complete(Verdict::Actual))),
        }
        steps
    }
}

impl SharedLun {
    /// Lets the next plain write of a process get stuck.
    pub fn stick_write(&self, owner: Owner, stuck: StuckWrite) {
        self.array_mut().stuck.insert(owner, stuck);
    }

    /// Lets most plain writes find the thin pool full until then.
    pub fn exhaust_pool(&self, until: u64) {
        self.array_mut().pool_full_until = until;
    }

    /// Sends a request over a path that is up. Without one, a SCSI command fails, and all other
    /// requests wait in the kernel.
    pub(in crate::lun) fn arrive(&self, number: u64) {
        let (now, mut inner) = (self.executor.now(), self.inner.borrow_mut());
        let Some(op) = inner.ops.get_mut(&number) else { return };
        let mut array = self.array_mut();
        let paths = &array.machines[array.machine_of[&op.owner]].paths;
        let allowed = op.command.path.map_or(&paths[..], |path| &paths[path..=path]);
        let up: Vec<_> = allowed.iter().filter(|path| !path.down.contains(&now)).collect();
        if up.is_empty() {
            let back = paths.iter().map(|path| path.down.end).min().unwrap_or(now);
            op.steps = vec![match op.command.is_scsi {
                true => (now + self.rng.below(2 * SECOND), RequestStep::Complete(Verdict::InDoubt)),
                false => (back + self.rng.below(SECOND), RequestStep::Arrive),
            }];
            return;
        }
        let path = *self.rng.pick(&up);
        let is_read = op.command.request == Request::Read;
        if !is_read && !array.admits(path) {
            array.refusals += 1;
            op.steps =
                vec![(now + self.rng.below(MILLISECOND), RequestStep::Complete(Verdict::Refused))];
            return;
        }
        // Some writes go to pages that are allocated.
        let is_write = op.command.request == Request::Write && !op.command.is_scsi;
        if is_write && now < array.pool_full_until && self.rng.percent(70) {
            op.steps =
                vec![(now + self.rng.below(MILLISECOND), RequestStep::Complete(Verdict::PoolFull))];
            return;
        }
        op.nexus = Some(path.nexus);
        if op.may_change() && array.registrations.key_of(path.nexus).is_none() {
            let harden = op.command.fua.then_some(RequestStep::Harden);
            let steps = [
                Some(RequestStep::Complete(Verdict::Actual)),
                harden,
                Some(RequestStep::Touch(Units::All)),
            ];
            op.steps = steps.into_iter().flatten().map(|step| (now, step)).collect();
            return;
        }
        let (machine, nexus) = (array.machine_of[&op.owner], path.nexus);
        let path = paths.iter().position(|path| path.nexus == nexus).unwrap_or(0);
        let is_plain = match (array.stuck.get(&op.owner).map(|stuck| stuck.aim), op.command.path) {
            (None, _) => false,
            (Some(Some((start, end))), _) => {
                op.may_change() && (start..end).contains(&op.command.at)
            }
            (Some(None), Some(_)) => self.rng.percent(40),
            (Some(None), None) => op.command.request == Request::Write,
        };
        let stuck = is_plain.then(|| array.stuck.remove(&op.owner));
        drop(array);
        let Some(stuck) = stuck.flatten().filter(|stuck| stuck.until > now) else {
            drop(inner);
            return self.plan(number);
        };
        op.steps = stuck.steps(now);
        if stuck.takes_path_down {
            self.fail_path(machine, path, stuck.until);
        }
    }

    /// Ends the writes inside the array that `is_hit` selects.
    fn abort(self: &Rc<Self>, is_hit: impl Fn(u64, &Op) -> bool) {
        let mut aborted = Vec::new();
        let mut inner = self.inner.borrow_mut();
        for (&number, op) in
            inner.ops.iter_mut().filter(|(number, op)| op.may_land() && is_hit(**number, op))
        {
            // The kernel repeats an aborted write, and then reports the conflict.
            let is_repeated = !op.command.is_scsi && self.rng.percent(70);
            let verdict = if is_repeated { Verdict::Refused } else { Verdict::InDoubt };
            let at = self.executor.now() + self.rng.below(SECOND);
            op.steps = op.reply.iter().map(|_| (at, RequestStep::Complete(verdict))).collect();
            op.epoch += 1;
            aborted.push((number, op.epoch));
        }
        drop(inner);
        self.array_mut().aborts += aborted.len() as u64;
        for (number, epoch) in aborted {
            self.end(number);
            self.schedule(number, epoch);
        }
    }

    /// Ends all writes that came over these paths.
    pub(super) fn abort_writes(self: &Rc<Self>, nexuses: &[Nexus]) {
        self.abort(|_, op| op.nexus.is_some_and(|nexus| nexuses.contains(&nexus)));
    }

    /// The numbers of the writes inside the array that came over these paths.
    pub(super) fn writes_over(&self, nexuses: &[Nexus]) -> Vec<u64> {
        let is_hit = |op: &Op| op.may_land() && op.nexus.is_some_and(|it| nexuses.contains(&it));
        self.inner.borrow().ops.iter().filter(|(_, op)| is_hit(op)).map(|(at, _)| *at).collect()
    }

    /// Ends those of these writes that have not landed.
    pub(super) fn abort_numbered(self: &Rc<Self>, numbers: &[u64]) {
        self.abort(|number, _| numbers.contains(&number));
    }

    /// Ends the requests and commands of a path that its kernel has given up.
    pub(super) fn abort_failed(self: &Rc<Self>, nexus: Nexus) {
        self.abort(|_, op| op.nexus == Some(nexus) && op.reply.is_none());
        let pending = &mut self.array_mut().pending;
        pending.retain(|_, command| command.nexus != Some(nexus) || command.is_in_kernel);
    }

    /// Records the completion of a request for `is_troubled`.
    pub(in crate::lun) fn note_completion(&self, op: &Op, verdict: Verdict) {
        let now = self.executor.now();
        let is_harmless = matches!(verdict, Verdict::Actual | Verdict::Refused | Verdict::PoolFull);
        if now - op.began > PROMPT || !is_harmless {
            self.note_trouble(op.owner, now);
        }
    }

    /// The addresses of the writes in the kernel of a machine that may take any path.
    pub fn writes_in_kernel(&self, machine: usize) -> Vec<u64> {
        let is_local = |op: &Op| self.machine_of(op.owner) == Some(machine);
        self.addresses(|op| {
            op.may_change() && op.reply.is_some() && op.command.path.is_none() && is_local(op)
        })
    }

    /// The addresses of the admitted writes of a process that may still land.
    pub fn writes_in_array(&self, owner: Owner) -> Vec<u64> {
        self.addresses(|op| op.owner == owner && op.may_land())
    }

    fn addresses(&self, is_wanted: impl Fn(&Op) -> bool) -> Vec<u64> {
        let inner = self.inner.borrow();
        inner.ops.values().filter(|op| is_wanted(op)).map(|op| op.command.at).collect()
    }
}
