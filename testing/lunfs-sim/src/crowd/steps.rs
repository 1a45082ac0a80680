//! The steps of a run with many machines. Each returns `None` after a finding.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::rc::Rc;

use lunfs_format::{POSITIONS, Position, Timing};

use super::machine::Machine;
use super::meter::{Meter, Traffic};
use super::{Boot, Figures, Loss, Scenario, VICTIMS};
use crate::checkers::offline::check_offline;
use crate::executor::Owner;
use crate::host::unmount;
use crate::lun::LunModel;
use crate::lun::faults::{MILLISECOND, SECOND};
use crate::lun::medium::InitialContents;
use crate::schedule::format;
use crate::world::{Death, World, WorldOptions};

/// Virtual time within which each step must be done.
const STEP: u64 = 240 * SECOND;
/// The interval at which conditions and leases are examined.
const TICK: u64 = 50 * MILLISECOND;
/// The longest time for which a host may be without a lease.
const LEASE_GAP_MAX: u64 = SECOND;
/// Paths of each machine.
const PATHS: usize = 2;
/// Bytes of the LUN for each machine, and as much again for sixteen more.
const SPACE: u64 = 16 << 20;

pub(super) struct Crowd {
    pub world: Rc<World>,
    scenario: Scenario,
    meter: Rc<Meter>,
    machines: Vec<Rc<Machine>>,
    /// For each machine, when it last had a lease or no mount.
    leased_at: Vec<Cell<u64>>,
    lease_gap: Cell<u64>,
}

impl Crowd {
    pub fn new(scenario: Scenario) -> Crowd {
        let Scenario { seed, machines, unit, latency, .. } = scenario;
        assert!((VICTIMS + 1..=POSITIONS as usize).contains(&machines), "{machines} machines");
        let (size, before) = ((machines as u64 + 16) * SPACE, InitialContents::Stale(seed));
        let lun = LunModel { unit, size, writes_through: false, before, latency };
        let (hosts, verbose) = (machines + 1, std::env::var_os("LUNFS_VERBOSE").is_some());
        let world = World::new(WorldOptions { seed, hosts, workers: 1, lun, verbose });
        world.use_array(&vec![PATHS; hosts], true);
        world.lun.set_aborts(scenario.aborts);
        world.is_quiet.set(true);
        Crowd {
            meter: Meter::install(&world),
            machines: (0..machines).map(Machine::new).collect(),
            leased_at: vec![Cell::new(0); machines],
            lease_gap: Cell::new(0),
            world,
            scenario,
        }
    }

    pub fn run(&self, report: &mut dyn FnMut(Figures)) -> Option<()> {
        // More slots than machines, so that the positions are the limit.
        let slots = if self.machines.len() < 64 { 64 } else { 256 };
        format(&self.world, Timing::FAST, slots).then_some(())?;
        report(Figures::Boot(self.boot(&self.machines)?));
        report(Figures::Idle(self.idle()?));
        if self.machines.len() == POSITIONS as usize {
            report(Figures::Refusal(self.refuse_one_more()?));
        }
        let (victims, survivors) = self.choose_victims();
        report(Figures::Recovery(self.lose_power(&victims, &survivors)?));
        let unread = survivors[0].read_files(&self.world, &self.machines);
        self.until("reading all files", || unread.get() == 0)?;
        report(Figures::Restart(self.boot(&victims)?));
        report(Figures::LeaseGap(self.lease_gap.get()));
        self.unmount_all()?;
        check_offline(&self.world, "check");
        Some(())
    }

    /// Starts the machines in one instant, or within one second.
    fn boot(&self, machines: &[Rc<Machine>]) -> Option<Boot> {
        self.meter.take();
        let synced: Vec<usize> = machines.iter().map(|machine| machine.synced.get()).collect();
        let spread = *self.world.rng.pick(&[1, SECOND]);
        machines.iter().for_each(|it| it.boot(&self.world, self.world.rng.below(spread)));
        let is_refused = |it: &Rc<Machine>| it.last_process().1.death.get() == Some(Death::Refused);
        let have_mounted = || machines.iter().all(|it| it.volume().is_some());
        let boot = self.until("the boot", || have_mounted() || machines.iter().any(is_refused))?;
        if let Some((machine, why)) = self.world.locked_out(u64::MAX) {
            return self.fail(format!("machine {machine} cannot mount: {why}"));
        }
        let have_synced = || machines.iter().zip(&synced).all(|(it, old)| it.synced.get() > *old);
        let synced = boot + self.until("the first write", have_synced)?;
        let keys = self.machines.iter().filter_map(|machine| machine.volume()?.key());
        let positions = keys.map(|key| Position::of(key).0 + 1).max().unwrap_or(0);
        Some(Boot { mounted: boot, synced, positions, traffic: self.meter.take() })
    }

    /// Returns the traffic of one host in a minute.
    fn idle(&self) -> Option<Traffic> {
        const SECONDS: u64 = 10;
        // Checkpoints follow the last write.
        self.pass(10 * SECOND)?;
        self.meter.take();
        self.pass(SECONDS * SECOND)?;
        let Traffic { requests, bytes, reservation_commands } = self.meter.take();
        let share = |sum| sum * 60 / (SECONDS * self.machines.len() as u64);
        Some(Traffic {
            requests: share(requests),
            bytes: share(bytes),
            reservation_commands: share(reservation_commands),
        })
    }

    /// Returns the message. The attempt must leave the keys as they are.
    fn refuse_one_more(&self) -> Option<String> {
        let (extra, keys) =
            (Machine::new(self.machines.len()), self.world.lun.reservation_status());
        extra.boot(&self.world, 0);
        self.until("the refusal of one more machine", || extra.last_process().1.ended.is_raised())?;
        let (_, why) = self.world.locked_out(u64::MAX).unwrap_or_default();
        // It is not expected to mount later.
        self.world.mounted(extra.number);
        if !why.contains(&format!("no slot of {POSITIONS} is free")) {
            return self.fail(format!("one more machine gets no clear refusal: {why:?}"));
        }
        if self.world.lun.reservation_status() != keys {
            return self.fail("a refused machine has changed the keys".into());
        }
        Some(why)
    }

    /// Returns victims and survivors, each in the order of their slots.
    fn choose_victims(&self) -> (Vec<Rc<Machine>>, Vec<Rc<Machine>>) {
        let slot = |machine: &Rc<Machine>| machine.volume().map(|volume| volume.slot());
        let by_slot: BTreeMap<_, _> = self.machines.iter().map(|it| (slot(it), it)).collect();
        let mut survivors: Vec<Rc<Machine>> = by_slot.into_values().cloned().collect();
        let distance = match self.scenario.loss {
            Loss::Neighbours => 1,
            Loss::Scattered => survivors.len() / VICTIMS,
        };
        let ranks = (0..survivors.len()).rev().step_by(distance).take(VICTIMS);
        let mut victims: Vec<_> = ranks.map(|rank| survivors.remove(rank)).collect();
        victims.reverse();
        (victims, survivors)
    }

    /// Returns the time until all victims have been taken over. Survivors wait for the files of
    /// every second one; the periodic scan has to find the others.
    fn lose_power(&self, victims: &[Rc<Machine>], survivors: &[Rc<Machine>]) -> Option<u64> {
        victims.iter().for_each(|victim| victim.keep_busy(&self.world));
        self.until("the load", || victims.iter().all(|victim| victim.synced.get() > 2))?;
        if victims.iter().filter_map(|it| it.volume()).any(|volume| volume.locks().is_empty()) {
            return self.fail("a victim holds no lock".into());
        }
        victims.iter().for_each(|victim| self.world.reboot(victim.number));
        let read = |victim| {
            self.world.rng.pick(survivors).read_files(&self.world, std::slice::from_ref(victim))
        };
        let unread: Vec<_> = victims.iter().step_by(2).map(read).collect();
        let are_recovered =
            || victims.iter().all(|it| self.world.is_recovered(&it.last_process().1));
        let recovery = self.until("the recovery", are_recovered)?;
        self.until("a read that has waited", || unread.iter().all(|left| left.get() == 0))?;
        // A host that was preempted without a claim registers again, and stays mounted.
        let was_fenced = |machine: &&Rc<Machine>| {
            machine.volume().is_none_or(|volume| volume.counters().registrations_restored > 0)
        };
        match survivors.iter().find(was_fenced) {
            Some(machine) => self.fail(format!("machine {} has been fenced", machine.number)),
            None => Some(recovery),
        }
    }

    fn unmount_all(&self) -> Option<u64> {
        for machine in &self.machines {
            let ((owner, process), world) = (machine.last_process(), Rc::clone(&self.world));
            let volume = machine.volume().expect("a self-fence is a finding");
            let leave = async move { unmount(&world, owner, &process, &volume).await };
            self.world.executor.spawn(owner, leave);
        }
        // A host that leaves gives up its lease, so leases are no longer examined.
        let began = self.world.executor.now();
        let has_left = |it: &Rc<Machine>| it.last_process().1.death.get() == Some(Death::Unmounted);
        self.world.run(began + STEP, || self.machines.iter().all(has_left));
        match self.machines.iter().all(has_left) {
            true => Some(self.world.executor.now() - began),
            false => self.fail("the unmounts do not end".into()),
        }
    }

    fn pass(&self, length: u64) -> Option<u64> {
        let end = self.world.executor.now() + length;
        self.until("a pause", || self.world.executor.now() >= end)
    }

    /// Runs the world until `done`, and returns how long that took.
    fn until(&self, what: &str, done: impl Fn() -> bool) -> Option<u64> {
        let (world, began) = (&self.world, self.world.executor.now());
        for _ in 0..STEP / TICK {
            if world.findings.is_final() {
                return None;
            }
            if done() {
                return Some(world.executor.now() - began);
            }
            world.run(world.executor.now() + TICK, || false);
            self.examine_leases()?;
        }
        let mounted = self.machines.iter().filter_map(|machine| machine.volume()).count();
        self.fail(format!("{what} takes over {} s; {mounted} are mounted", STEP / SECOND))
    }

    fn examine_leases(&self) -> Option<()> {
        let now = self.world.executor.now();
        for (machine, leased_at) in self.machines.iter().zip(&self.leased_at) {
            if machine.volume().is_none_or(|volume| !volume.is_lease_expired()) {
                leased_at.set(now);
            }
            self.lease_gap.set(self.lease_gap.get().max(now - leased_at.get()));
            if self.lease_gap.get() > LEASE_GAP_MAX {
                return self.fail(format!("machine {} stays without a lease", machine.number));
            }
        }
        Some(())
    }

    fn fail<T>(&self, what: String) -> Option<T> {
        self.world.findings.add(Owner::WORLD, what);
        None
    }
}
