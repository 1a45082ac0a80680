//! One machine: its libvirt with the hook, and its guard.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use lunfs_core::env::Instant;
use lunfs_rules::ha::MountId;
use lunfs_rules::ha::cause::{Cause, Kind, Trouble};
use lunfs_rules::ha::definition::{Origin, Recorder, Side, Sources, Usage};
use lunfs_rules::ha::lock::{Entry, MARGIN, Mode, hold_off};
use lunfs_rules::ha::records::{Roster, Wanted};
use lunfs_rules::ha::view::View;

use super::agent::Process;
use super::volume::{Definition, disks};
use super::{Checked, World};

/// How long the guard waits for a hook that does not come.
const HOOK_MAX: Duration = Duration::from_secs(5);

/// A QEMU, or a command.
#[derive(Clone, Debug, Default)]
pub struct Guest {
    pub disk: u32,
    /// The disk to which a block job copies.
    pub mirror: Option<u32>,
    pub trouble: Option<Kind>,
    pub is_incoming: bool,
    /// When it has shut down.
    pub ends_at: Option<Instant>,
}

/// A held lock.
#[derive(Default)]
pub struct Ticket {
    pub id: u64,
    pub guest: Option<Guest>,
    /// The guest that has ended without a hook, and when.
    pub last: Option<(Guest, Instant)>,
    /// The guard freezes the guest.
    pub is_exposed: bool,
    /// No guest will follow.
    pub has_ended: bool,
    pub recorder: Option<Recorder>,
    trouble: Trouble,
}

/// What outlives a reboot.
#[derive(Default)]
pub struct Files {
    pub configs: BTreeMap<String, Definition>,
    pub origins: BTreeMap<String, Origin>,
    /// The names that other domains have.
    pub namesakes: BTreeSet<String>,
}

/// A machine, running or not.
#[derive(Default)]
pub struct Machine {
    pub name: String,
    pub mount: MountId,
    pub is_up: bool,
    /// When its next daemon mounts.
    pub restarts_until: Option<Instant>,
    pub has_libvirt: bool,
    /// The second volume, which `w0` needs.
    pub has_volume: bool,
    pub agent: Option<Process>,
    pub tickets: BTreeMap<String, Ticket>,
    pub files: Files,
}

pub fn usual_hold_off() -> Duration {
    hold_off(2 * MARGIN, Duration::ZERO, Duration::ZERO)
}

impl Machine {
    pub fn new(slot: u32) -> Machine {
        let mount = MountId { slot, incarnation: 0 };
        Machine { name: format!("m{slot}"), mount, ..Machine::default() }
    }

    pub fn has_daemon(&self) -> bool {
        self.is_up && self.restarts_until.is_none()
    }

    pub fn guest(&self, name: &str) -> Option<&Guest> {
        self.tickets.get(name)?.guest.as_ref()
    }

    /// Why its guest makes no progress.
    pub fn trouble(&self, name: &str) -> Option<Kind> {
        let lacks_volume = (name == "w0" && !self.has_volume).then_some(Kind::NoVolume);
        lacks_volume.or(self.guest(name)?.trouble)
    }

    /// Why it cannot start a workload, if libvirt runs.
    pub fn obstacle(&self, name: &str) -> Option<Cause> {
        let namesake = self.files.namesakes.contains(name).then_some(Kind::Namesake);
        let kind = namesake.or((name == "w0" && !self.has_volume).then_some(Kind::NoVolume))?;
        Some(Cause::new(kind, kind.name()))
    }

    /// What its agent tells its daemon.
    pub fn current_view(&self) -> Option<&View> {
        let agent = self
            .agent
            .as_ref()
            .filter(|it| self.has_daemon() && it.observation.mount == self.mount)?;
        Some(&agent.observation.view)
    }
}

impl World {
    pub(super) fn boot(&mut self, at: usize) {
        let on = &mut self.machines[at];
        on.mount.incarnation += 1;
        (on.is_up, on.has_libvirt, on.has_volume) = (true, true, self.rng.percent(80));
        on.agent = self.rng.percent(80).then(Process::default);
        self.volume.mounts.insert(on.mount, (self.now, false));
    }

    /// Asks for a lock, and files its ticket.
    pub(super) fn claim(&mut self, at: usize, name: &str, mode: Mode) -> bool {
        let (id, on) = (self.new_id().into(), &mut self.machines[at]);
        let hold_off_ms = usual_hold_off().as_millis() as u64;
        let entry = Entry {
            id,
            mount: on.mount,
            host: on.name.clone(),
            mode,
            hold_off_ms,
            ..Entry::default()
        };
        let is_granted =
            !on.tickets.contains_key(name) && self.volume.acquire(name, &entry, self.now);
        on.tickets.extend(is_granted.then(|| (name.into(), Ticket { id, ..Ticket::default() })));
        is_granted
    }

    /// Shows `decide` the definitions that a machine sees.
    pub(super) fn decide<R>(
        &self,
        at: usize,
        name: &str,
        live: Option<u32>,
        decide: impl FnOnce(Sources<'_>, Option<&Origin>) -> R,
    ) -> R {
        let (files, stored) = (&self.machines[at].files, &self.volume.stored[name].0.version());
        let (config, live) = (files.configs.get(name).map(|it| it.version()), live.map(disks));
        let sources =
            Sources { stored, config: config.as_ref(), live: live.as_ref(), is_running: false };
        decide(sources, files.origins.get(name))
    }

    /// Stores what a machine knows.
    pub(super) fn merge(&mut self, at: usize, name: &str, live: Option<u32>, is_running: bool) {
        let merge =
            self.decide(at, name, live, |it, origin| Sources { is_running, ..it }.merge(origin));
        let (Some(merge), files) = (merge, &mut self.machines[at].files) else { return };
        let stored = &mut self.volume.stored.get_mut(name).expect("it is a workload").0;
        let of = |side| match side {
            Side::Stored => *stored,
            Side::Config => files.configs[name],
            Side::Live => Definition { disk: live.expect("it has run"), edits: 0 },
        };
        *stored = Definition { disk: of(merge.disks["vda"]).disk, edits: of(merge.base).edits };
        files.origins.insert(name.into(), Origin { stored: stored.version().sum, ..merge.origin });
    }

    /// Gives libvirt a definition that was stored.
    pub(super) fn define(&mut self, at: usize, name: &str, definition: Definition) {
        let (files, version) = (&mut self.machines[at].files, definition.version());
        files.configs.insert(name.into(), definition);
        files.origins.insert(name.into(), Origin::new(&version, &version));
    }

    /// `virsh start`, with the hook. Returns whether the guest runs.
    pub(super) fn start_domain(&mut self, at: usize, name: &str) -> Checked<bool> {
        let on = &self.machines[at];
        let Some(config) = on.files.configs.get(name).copied().filter(|_| on.has_daemon()) else {
            return Ok(false);
        };
        let is_wanted = self.volume.table.workloads[name].wanted == Wanted::Started;
        let is_used = |it: &Ticket| it.guest.is_some() || it.last.is_some() || it.has_ended;
        match on.tickets.get(name).map(is_used) {
            Some(true) => return Ok(false),
            None if !is_wanted || !self.claim(at, name, Mode::Exclusive) => return Ok(false),
            _ => {}
        }
        self.merge(at, name, None, false);
        let is_admitted =
            self.decide(at, name, Some(config.disk), |it, origin| it.admit(origin).is_ok());
        let is_ready =
            self.volume.stored[name].1.is_none() && self.machines[at].obstacle(name).is_none();
        if !is_admitted || !is_ready {
            self.note(at, "start refused", || name.into());
            self.ticket(at, name).has_ended = true;
            return Ok(false);
        }
        self.launch(at, name, config).map(|()| true)
    }

    pub(super) fn launch(&mut self, at: usize, name: &str, definition: Definition) -> Checked {
        self.note(at, "boot", || format!("{name} {definition:?}"));
        self.ticket(at, name).guest = Some(Guest { disk: definition.disk, ..Guest::default() });
        self.check_boot(name, definition)
    }

    pub(super) fn ticket(&mut self, at: usize, name: &str) -> &mut Ticket {
        self.machines[at].tickets.get_mut(name).expect("it has a ticket")
    }

    /// A guest ends. The guard stores its last definition, since libvirt may be down.
    pub(super) fn end_guest(&mut self, at: usize, name: &str) {
        let on = &mut self.machines[at];
        let due = self.now + if on.has_libvirt { Duration::ZERO } else { HOOK_MAX };
        if let Some(ticket) = on.tickets.get_mut(name).filter(|it| it.guest.is_some()) {
            ticket.last = ticket.guest.take().map(|guest| (guest, due));
            // Its guard needs a moment to publish that.
            self.truth(name).well_at = self.now;
            self.truth(name).has_had_mishap = true;
            self.note(at, "end", || name.into());
        }
    }

    /// The first half of a migration.
    pub(super) fn prepare_migration(&mut self, from: usize, to: usize, name: &str) -> bool {
        let (source, on) = (self.machines[from].guest(name).cloned(), &self.machines[to]);
        let is_ready = on.has_daemon() && on.has_libvirt && on.obstacle(name).is_none();
        let Some(source) = source.filter(|it| is_ready && it.mirror.is_none() && !it.is_incoming)
        else {
            return false;
        };
        let is_joined = self.claim(to, name, Mode::Joining);
        if is_joined {
            self.machines[to].files.origins.remove(name);
            self.ticket(to, name).guest =
                Some(Guest { is_incoming: true, ends_at: None, ..source });
        }
        is_joined
    }

    /// Its second half. Returns whether the guest has arrived.
    pub(super) fn finish_migration(
        &mut self,
        [from, to]: [usize; 2],
        name: &str,
        is_persistent: bool,
    ) -> bool {
        let [source, target] = [from, to].map(|at| {
            let on = &self.machines[at];
            on.guest(name).filter(|_| on.has_daemon() && on.has_libvirt).cloned()
        });
        let is_frozen = self.machines[from].tickets.get(name).is_some_and(|it| it.is_exposed);
        let fits = |(a, b): (Guest, Guest)| a.disk == b.disk && b.is_incoming && !a.is_incoming;
        let has_arrived = source.zip(target).is_some_and(fits) && !is_frozen && !self.fails();
        let is_ending =
            |it: &&mut Ticket| has_arrived || it.guest.as_ref().is_some_and(|it| it.is_incoming);
        let ending = self.machines[if has_arrived { from } else { to }].tickets.get_mut(name);
        ending.filter(is_ending).into_iter().for_each(|it| (it.guest, it.has_ended) = (None, true));
        if has_arrived {
            let guest = self.ticket(to, name).guest.as_mut().expect("it is incoming");
            guest.is_incoming = false;
            let live = Definition { disk: guest.disk, ..self.volume.stored[name].0 };
            let config = self.machines[from].files.configs.get(name).copied().unwrap_or(live);
            self.machines[to].files.configs.extend(is_persistent.then(|| (name.into(), config)));
            // Its new guard has yet to find any trouble.
            self.truth(name).well_at = self.now;
            self.note(to, "migration", || format!("{name} from m{from}"));
        }
        has_arrived
    }

    /// Whether a call of libvirt fails for no reason that lasts.
    pub(super) fn fails(&self) -> bool {
        !self.is_calm && self.rng.percent(10)
    }

    /// The daemon and the guard.
    pub(super) fn tick_machine(&mut self, at: usize) -> Checked {
        if self.machines[at].restarts_until.take_if(|until| *until <= self.now).is_some() {
            self.remount(at)?;
        }
        for name in Vec::from_iter(self.machines[at].tickets.keys().cloned()) {
            let (now, sample) = (self.now, self.machines[at].trouble(&name));
            let sample = sample.map(|kind| Cause::new(kind, kind.name()));
            self.ticket(at, &name).trouble.observe(now, sample);
        }
        if !self.machines[at].has_daemon() {
            return Ok(());
        }
        let mount = self.machines[at].mount;
        self.volume.mounts.insert(mount, (self.now, false));
        let mut roster = Roster { mount, ..Roster::default() };
        for name in Vec::from_iter(self.machines[at].tickets.keys().cloned()) {
            self.guard(at, &name);
            let Some(ticket) = self.machines[at].tickets.get(&name) else { continue };
            let starting = ticket.guest.as_ref().is_none_or(|it| it.is_incoming);
            let starting = starting.then(|| Cause::new(Kind::Starting, ""));
            roster.workloads.insert(name, starting.or(ticket.trouble.reported.clone()));
        }
        self.volume.rosters.insert(mount.slot, roster);
        Ok(())
    }

    fn remount(&mut self, at: usize) -> Checked {
        let on = &mut self.machines[at];
        on.mount.incarnation += 1;
        for (name, Ticket { id, .. }) in &on.tickets {
            let record = self.volume.locks.get_mut(name).expect("it was held");
            if !(record.regain(*id, on.mount)
                && record.set_hold_off(*id, on.mount, usual_hold_off()))
            {
                return Err(format!("a restart of its daemon has cost {name} its lock"));
            }
        }
        Ok(())
    }

    fn guard(&mut self, at: usize, name: &str) {
        let now = self.now;
        if self
            .ticket(at, name)
            .guest
            .as_ref()
            .is_some_and(|it| it.ends_at.is_some_and(|at| at <= now))
        {
            self.end_guest(at, name);
        }
        let (is_slow, is_domain) =
            (self.rng.percent(30), self.volume.table.workloads[name].is_domain);
        let ticket = self.ticket(at, name);
        if let Some(guest) = ticket.guest.clone().filter(|it| is_domain && !it.is_incoming) {
            let usage =
                Usage { disks: disks(guest.disk), doubt: guest.mirror.map(|it| it.to_string()) };
            let recorder = ticket.recorder.get_or_insert_with(|| Recorder::new(now, usage.clone()));
            recorder.observe(now, usage);
            // A write that waits for the storage freezes the guest.
            let stored = (!is_slow || !recorder.is_exposed()).then(|| recorder.seen.clone());
            recorder.stored = stored.clone().unwrap_or(recorder.stored.clone());
            ticket.is_exposed = recorder.is_exposed();
            if let Some(Usage { doubt, .. }) = stored {
                self.merge(at, name, Some(guest.disk), true);
                self.volume.stored.entry(name.into()).and_modify(|it| it.1 = doubt);
            }
        }
        if let Some((guest, _)) = self.ticket(at, name).last.take_if(|(_, due)| *due <= now) {
            self.ticket(at, name).has_ended = true;
            let is_last = self.volume.locks[name].holders.last().map(|it| it.id)
                == Some(self.machines[at].tickets[name].id);
            if is_domain && is_last && !guest.is_incoming {
                self.merge(at, name, Some(guest.disk), false);
                self.volume.stored.entry(name.into()).and_modify(|it| it.1 = None);
            }
        }
        let ticket = self.ticket(at, name);
        if ticket.has_ended && ticket.guest.is_none() {
            let id = ticket.id;
            self.volume.locks.entry(name.into()).and_modify(|it| it.release(id));
            self.machines[at].tickets.remove(name);
        }
    }
}
