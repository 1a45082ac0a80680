//! What administrators do beside the agents, what goes wrong, and how it is all mended.

use std::time::Duration;

use lunfs_rules::ha::agent::Phase;
use lunfs_rules::ha::cause::Kind;
use lunfs_rules::ha::lock::RESTART_MAX;
use lunfs_rules::ha::records::Wanted;

use super::agent::Process;
use super::machine::{Guest, usual_hold_off};
use super::volume::Definition;
use super::{Checked, World};

impl World {
    /// Does one thing at random, mostly where the chosen workload runs.
    pub(super) fn disturb(&mut self) -> Checked {
        let name = &self.rng.pick(&Vec::from_iter(self.truths.keys().cloned())).clone();
        let runs = |at: &usize| self.machines[*at].guest(name).is_some_and(|it| !it.is_incoming);
        let home = (0..self.machines.len()).find(runs).filter(|_| self.rng.percent(70));
        let at = home.unwrap_or(self.rng.index(self.machines.len()));
        let on = &self.machines[at];
        let has_virsh =
            on.has_daemon() && on.has_libvirt && self.volume.table.workloads[name].is_domain;
        match self.rng.below(10) {
            _ if !on.is_up => self.boot_if_taken_over(at),
            0..2 => self.break_machine(at),
            2..4 => self.command(at, name),
            _ if has_virsh && !on.files.namesakes.contains(name) => self.use_virsh(at, name)?,
            _ => self.mend_machine(at),
        }
        Ok(())
    }

    fn boot_if_taken_over(&mut self, at: usize) {
        if !self.volume.view(self.now).mounts.contains_key(&self.machines[at].mount) {
            self.note(at, "power on", String::new);
            self.boot(at);
        }
    }

    fn break_machine(&mut self, at: usize) {
        let (on, chance) = (&mut self.machines[at], self.rng.below(8));
        let event = match chance {
            0 | 1 if on.has_daemon() => {
                self.end_agent(at);
                let on = &mut self.machines[at];
                (on.is_up, on.tickets) = Default::default();
                "power off"
            }
            2 => {
                self.end_agent(at);
                "agent killed"
            }
            3 => {
                on.agent.iter_mut().for_each(|it| it.observation.phase = Phase::Leaving);
                "agent stopped"
            }
            4 if on.has_daemon() => {
                for (name, ticket) in &on.tickets {
                    let record = self.volume.locks.get_mut(name).expect("it is held");
                    record.set_hold_off(ticket.id, on.mount, usual_hold_off() + RESTART_MAX);
                }
                self.volume.mounts.entry(on.mount).and_modify(|it| it.1 = true);
                on.restarts_until = Some(self.now + Duration::from_secs(self.rng.between(1, 40)));
                "restart"
            }
            5 => {
                on.has_volume = false;
                "volume lost"
            }
            6 if !on.tickets.contains_key("w1") && !on.files.configs.contains_key("w1") => {
                on.files.namesakes.insert("w1".into());
                "namesake"
            }
            _ => {
                on.has_libvirt = false;
                "libvirt down"
            }
        };
        self.note(at, event, String::new);
    }

    /// Its migrations break off, and the guard ends the tickets of its commands.
    fn end_agent(&mut self, at: usize) {
        let Some(agent) = self.machines[at].agent.take() else { return };
        for (name, to) in agent.migrations() {
            let to = self.index_of(to);
            let is_incoming = self.machines[to].guest(name).is_some_and(|it| it.is_incoming);
            is_incoming.then(|| self.end_guest(to, name));
        }
        let is_command = |name: &String| !self.volume.table.workloads[name].is_domain;
        let commands = self.machines[at].tickets.iter_mut().filter(|(name, _)| is_command(name));
        commands.for_each(|(_, it)| it.has_ended |= it.guest.is_none());
    }

    fn mend_machine(&mut self, at: usize) {
        let on = &mut self.machines[at];
        (on.has_libvirt, on.has_volume) = (true, true);
        on.files.namesakes.clear();
        on.agent.get_or_insert_with(Process::default);
        self.note(at, "mended", String::new);
    }

    /// A command of `lunfs ha`.
    fn command(&mut self, at: usize, name: &str) {
        let (view, host) = (self.volume.view(self.now), self.machines[at].name.clone());
        let (table, chance) = (&mut self.volume.table, self.rng.below(8));
        let order = match chance {
            0..5 => {
                let wanted = [Wanted::Stopped, Wanted::Killed].get(chance as usize).copied();
                table
                    .workloads
                    .entry(name.into())
                    .and_modify(|it| it.switch(wanted.unwrap_or(Wanted::Started)));
                return self.note(at, "ha start or stop", || format!("{name} {wanted:?}"));
            }
            5 => view.balance().into_iter().map(|it| (it.name, it.to)).next(),
            _ if table.evacuated.remove(&host) => None,
            _ => {
                table.evacuated.insert(host.clone());
                let leaving = view.evacuation(&host, true).into_iter().flatten();
                leaving.filter(|it| it.obstacle.is_none()).find_map(|it| Some((it.name, it.to?)))
            }
        };
        if let Some((name, to)) = order {
            table.workloads.entry(name.clone()).and_modify(|it| it.move_to = Some(to.clone()));
            self.note(at, "move ordered", || format!("{name} to {to}"));
        }
    }

    fn use_virsh(&mut self, at: usize, name: &str) -> Checked {
        let Some(ticket) = self.machines[at].tickets.get(name).filter(|it| it.guest.is_some())
        else {
            if self.rng.percent(50) {
                return self.start_domain(at, name).map(drop);
            }
            self.edit(at, name, false);
            return Ok(());
        };
        let guest = ticket.guest.clone().expect("it runs");
        // A frozen QEMU does nothing, and the guard has not yet seen a guest that has just come.
        if ticket.is_exposed || ticket.recorder.is_none() || guest.is_incoming {
            return Ok(());
        }
        let troubles = [Kind::Paused, Kind::IoError, Kind::Crashed, Kind::DeadDisk];
        match self.rng.below(10) {
            _ if guest.mirror.is_some() && self.rng.percent(70) => {
                return self.pivot(at, name, &guest);
            }
            0..3 => self.guest_mut(at, name).mirror = Some(self.new_id()),
            3 | 4 => self.edit(at, name, true),
            5 => self.end_guest(at, name),
            6 => self.guest_mut(at, name).trouble = Some(*self.rng.pick(&troubles)),
            7 => drop(self.machines[at].files.configs.remove(name)),
            _ => {
                let (to, is_persistent) =
                    (self.rng.index(self.machines.len()), self.rng.percent(50));
                let _ = self.prepare_migration(at, to, name)
                    && self.finish_migration([at, to], name, is_persistent);
            }
        }
        let guest = self.machines[at].guest(name).cloned();
        self.note(at, "virsh", || format!("{name} {guest:?}"));
        Ok(())
    }

    fn guest_mut(&mut self, at: usize, name: &str) -> &mut Guest {
        self.ticket(at, name).guest.as_mut().expect("it runs")
    }

    /// libvirt changes the config too, if that has the same disk. The machine may die at once.
    fn pivot(&mut self, at: usize, name: &str, guest: &Guest) -> Checked {
        let disk = self.guest_mut(at, name).mirror.take().expect("it has a job");
        self.guest_mut(at, name).disk = disk;
        let config = self.machines[at].files.configs.get_mut(name);
        config.filter(|it| it.disk == guest.disk).into_iter().for_each(|it| it.disk = disk);
        self.note(at, "pivot", || format!("{name} to disk {disk}"));
        if self.rng.percent(20) {
            self.break_machine(at);
        }
        self.switch_disk(name, disk)
    }

    /// `virsh edit`, which may give the domain a new disk.
    fn edit(&mut self, at: usize, name: &str, is_running: bool) {
        let (id, has_disk) = (self.new_id(), self.rng.percent(30));
        let Some(config) = self.machines[at].files.configs.get_mut(name) else { return };
        let disk = if has_disk { id } else { config.disk };
        *config = Definition { disk, edits: config.edits | 1 << (id % 64) };
        let config = *config;
        if is_running {
            self.truth(name).edits = config.edits;
        }
        self.note(at, "virsh edit", || format!("{name} {config:?}"));
    }

    /// Repairs all machines, and does what `ha status` advises. A workload without a mishap must
    /// not need that.
    pub(super) fn mend(&mut self) -> Checked {
        self.volume.table.evacuated.clear();
        for at in 0..self.machines.len() {
            match self.machines[at].is_up {
                true => self.mend_machine(at),
                false => self.boot_if_taken_over(at),
            }
            for guest in self.machines[at].tickets.values_mut().filter_map(|it| it.guest.as_mut()) {
                guest.trouble.take_if(|it| *it == Kind::Paused);
                guest.mirror = None;
            }
        }
        for (name, workload) in
            self.volume.table.workloads.iter_mut().filter(|it| it.1.has_failed())
        {
            let (truth, stored) =
                (&self.truths[name], self.volume.stored.get_mut(name).expect("it is stored"));
            if !truth.has_had_mishap {
                return Err(format!("{name} has used up its attempts without a failure"));
            }
            if stored.1.take().is_some() {
                stored.0.disk = truth.disk;
            }
            workload.switch(Wanted::Started);
        }
        Ok(())
    }
}
