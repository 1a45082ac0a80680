//! R15 to R17: registration and fencing on an array.
//!
//! A broken rule loses data only if a machine sleeps at the wrong instant. As `order` does, this
//! checker reports the state that would allow it.
//!
//! | event | precondition |
//! |---|---|
//! | REGISTER | no write is in the kernel of that machine |
//! | any write | no REGISTER may still execute, and the slot was read after the last one |
//! | heartbeat without a lease | slot and keys were read within the last lease period |
//! | claim of a running host | it has had a fault, an order names it, or a claimer has blocked it |
//! | preemption of a running host | it has had a fault, and blocks a change or meets a fence |
//! | replay, slot freed or marked | the victim cannot write, and its lease has expired |
//! | a write lands | the recovery of its incarnation has not begun |
//! | a write of an offline tool lands | its reservation still excludes all hosts |
//! | a slot is taken | no other slot has had its key |
//! | a tool erases a claim | the slot of its claimer is not running |
//! | UNREGISTER | the reservation stays |

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Weak;
use std::time::Duration;

use lunfs_core::env::{Clock, Instant};
use lunfs_format::{
    Heartbeat, HeartbeatState, Holder, JOURNAL_HEADERS, Position, ReservationKey, SECTOR, SlotNo,
};

use super::intents::{self, locate};
use super::{Layout, Region};
use crate::executor::Owner;
use crate::lun::array::{Aborts, CommandEvent, ReservationCommand};
use crate::lun::faults::{Request, SECOND};
use crate::lun::observer::{Landing, Submission};
use crate::world::World;

/// A key that has been in its slot for this long cannot be mistaken for a stray one.
const ESTABLISHED: u64 = 10 * SECOND;
/// A host acts on its last read of the slots for this long.
const NOTICE: u64 = SECOND;

/// What one process has done.
#[derive(Default)]
struct Conduct {
    /// The number of its last request, and of the last one before its latest REGISTER.
    last_request: u64,
    registered_after: Option<u64>,
    /// Reads of its slot in flight, and the latest that has completed, with their submission times.
    slot_reads: BTreeMap<u64, Instant>,
    slot_read: (u64, Instant),
    status_read: (u64, Instant),
}

/// One use of a slot.
struct Incarnation {
    owner: Owner,
    key: Option<ReservationKey>,
    /// As its slot says.
    registrations: usize,
    lease: Duration,
    joined_at: u64,
    heartbeat_at: u64,
    is_running: bool,
    /// The time of the first claim.
    claimed_at: Option<u64>,
    /// As its slot says.
    claimer: Option<Holder>,
    /// Until then, a host may be removing keys for its fence.
    fence_until: u64,
    is_in_recovery: bool,
    /// When the intent record of each other process has last announced a claim of it.
    announced_claims: BTreeMap<Owner, u64>,
}

impl Incarnation {
    /// Its fence is confirmed, or it has shown that it needs none.
    fn end_fence(&mut self, now: u64) {
        self.fence_until = self.fence_until.min(now + NOTICE);
    }

    /// Whether its recovery must wait for a write of its process. An opening or a hint is harmless,
    /// and a position that the process had under an earlier key stays open (R35).
    fn answers_for(&self, at: u64, layout: &Layout) -> bool {
        let is_own = |(position, copy)| copy > 0 && self.key.map(Position::of) == Some(position);
        match layout.region(at) {
            Region::Intents => is_own(locate(at, layout)),
            region => region != Region::Hints,
        }
    }

    /// Whether its heartbeats have ended behind the record of an earlier claimer, which has failed.
    fn is_blocked_by_claim(&self, world: &World, claimer: Owner) -> bool {
        self.announced_claims.iter().any(|(by, at)| {
            let is_recent = at + SECOND >= self.heartbeat_at;
            *by != claimer && is_recent && !is_healthy(world, *by, self.heartbeat_at)
        })
    }
}

/// The state of the checker.
pub(super) struct Fencing {
    world: Weak<World>,
    conduct: RefCell<BTreeMap<Owner, Conduct>>,
    incarnations: RefCell<BTreeMap<Holder, Incarnation>>,
    /// Claimers whose replay has not begun, with the victim and the offsets of its journal headers.
    claims: RefCell<Vec<(Owner, Holder, [u64; 2])>>,
}

type Checked = Result<(), String>;

impl Fencing {
    pub fn new(world: Weak<World>) -> Fencing {
        let (conduct, incarnations, claims) = Default::default();
        Fencing { world, conduct, incarnations, claims }
    }

    pub fn submitted(&self, request: &Submission<'_>, layout: &Layout) -> Checked {
        let Some(world) = self.world.upgrade() else { return Ok(()) };
        let (owner, leases) = (request.owner, &world.checkers.leases);
        let me = leases.holder(owner).filter(|_| !leases.has_left(owner));
        let is_own_slot =
            me.is_some_and(|me| layout.region(request.at) == Region::Heartbeat(me.slot));
        let mut all = self.conduct.borrow_mut();
        let conduct = all.entry(owner).or_default();
        conduct.last_request = request.number;
        match request.request {
            Request::Read if is_own_slot && request.is_scsi => {
                conduct.slot_reads.insert(request.number, request.host_now);
                Ok(())
            }
            Request::Read => self.check_read(&world, request, layout),
            Request::Flush => Ok(()),
            _ if is_own_slot => {
                let lease = me.and_then(|me| Some(self.incarnations.borrow().get(&me)?.lease));
                let read = conduct.slot_read.1.min(conduct.status_read.1);
                let is_open = |end: Instant| request.host_now < end;
                match leases.lease_end(owner).is_some_and(is_open)
                    || is_open(read + lease.unwrap_or_default())
                {
                    true => Ok(()),
                    false => {
                        Err("R15: a heartbeat without a lease follows no read of slot and keys"
                            .into())
                    }
                }
            }
            // It takes a path that is known to be registered.
            _ if request.is_plain_sector => Ok(()),
            _ if world.lun.may_register(owner) => {
                Err("R15: a write is submitted while a REGISTER may still execute".into())
            }
            _ if me.is_some() && conduct.registered_after >= Some(conduct.slot_read.0) => {
                Err("R15: a write is submitted after REGISTER, before the slot was read".into())
            }
            _ => Ok(()),
        }
    }

    pub fn is_in_recovery(&self, host: Holder) -> bool {
        self.incarnations.borrow().get(&host).is_some_and(|it| it.is_in_recovery)
    }

    pub fn completed(&self, owner: Owner, number: u64) {
        if let Some(conduct) = self.conduct.borrow_mut().get_mut(&owner)
            && let Some(submitted) = conduct.slot_reads.remove(&number)
        {
            conduct.slot_read = conduct.slot_read.max((number, submitted));
        }
    }

    /// A replay begins with the headers of the journal.
    fn check_read(&self, world: &World, read: &Submission<'_>, layout: &Layout) -> Checked {
        let begun = self.claims.borrow().iter().find_map(|(claimer, victim, headers)| {
            (*claimer == read.owner && headers.contains(&read.at)).then_some(*victim)
        });
        begun.map_or(Ok(()), |victim| self.begin_recovery(world, victim, layout))
    }

    fn begin_recovery(&self, world: &World, victim: Holder, layout: &Layout) -> Checked {
        self.claims.borrow_mut().retain(|(_, claimed, _)| *claimed != victim);
        let mut incarnations = self.incarnations.borrow_mut();
        let Some(incarnation) = incarnations.get_mut(&victim) else { return Ok(()) };
        incarnation.end_fence(world.executor.now());
        let owner = incarnation.owner;
        // A process may have abandoned this slot and run in another.
        let is_its_last = world.checkers.leases.holder(owner) == Some(victim);
        if std::mem::replace(&mut incarnation.is_in_recovery, true) || !is_its_last {
            return Ok(());
        }
        let begins =
            |what: String| Err(format!("R16: the recovery of {victim} ({owner}) begins, {what}"));
        let mut inside = world.lun.writes_in_array(owner);
        inside.retain(|at| incarnation.answers_for(*at, layout));
        if let Some(at) = first_data(inside, layout) {
            return begins(format!("but its write at {at:#x} is inside the array"));
        }
        let process = world.host_process(owner);
        // A host that registers after the claim will see it, and has drained its writes before.
        let open = world.lun.open_path(process.host, incarnation.claimed_at.unwrap_or(u64::MAX));
        let queued = first_data(world.lun.writes_in_kernel(process.host), layout);
        let may_write = world.is_alive(owner) || queued.is_some();
        if let Some(path) =
            open.filter(|_| may_write && world.lun.user_of(process.host) == Some(owner))
        {
            return begins(format!("but it can write on path {path}"));
        }
        let now = world.clock(process.host).now();
        let has_lease = world.checkers.leases.lease_end(owner).is_some_and(|end| now < end);
        if world.is_alive(owner) && has_lease && !process.was_frozen.get() {
            return begins("but it still has a lease, and serves reads".into());
        }
        Ok(())
    }

    pub fn landed(&self, landing: &Landing<'_>, layout: &Layout) -> Checked {
        let Some(world) = self.world.upgrade() else { return Ok(()) };
        if let Some(me) = world.checkers.leases.holder(landing.owner)
            && layout.region(landing.at) != Region::Heartbeat(me.slot)
            && let Some(it) = self.incarnations.borrow().get(&me)
            && it.is_in_recovery
            && it.answers_for(landing.at, layout)
        {
            let (name, at) = (landing.request.name(), landing.at);
            return Err(format!("R16: a {name} at {at:#x} lands after the recovery of {me} began"));
        }
        // Only a plain write: the owner of an exit record is no process.
        let is_tool = || world.host_process(landing.owner).is_tool.get();
        if landing.request == Request::Write
            && world.lun.exclusive_period().end <= landing.time
            && is_tool()
        {
            return Err("R16: a write of an offline tool lands after hosts were admitted".into());
        }
        match layout.region(landing.at) {
            Region::Heartbeat(slot) => self.slot_changed(&world, landing, slot, layout),
            Region::Intents => {
                self.note_announced_claims(landing, layout);
                Ok(())
            }
            Region::Doorbell(_) | Region::Block(_) | Region::Hints | Region::Outside => Ok(()),
        }
    }

    fn note_announced_claims(&self, landing: &Landing<'_>, layout: &Layout) {
        let Some(record) = intents::decode(landing.at, landing.after, layout) else { return };
        for (host, incarnation) in self.incarnations.borrow_mut().iter_mut() {
            if incarnation.is_running
                && incarnation.owner != landing.owner
                && record.sectors.contains(&layout.geometry.slot_offset(host.slot))
                && !record.exempts(*host)
            {
                incarnation.announced_claims.insert(landing.owner, landing.time);
            }
        }
    }

    fn slot_changed(
        &self,
        world: &World,
        landing: &Landing<'_>,
        slot: SlotNo,
        layout: &Layout,
    ) -> Checked {
        let decode = |bytes: &[u8]| Heartbeat::decode(&bytes[..SECTOR], layout.volume, slot).ok();
        let Some((before, after)) = landing.before.and_then(decode).zip(decode(landing.after))
        else {
            return Ok(());
        };
        if (before.state, after.state) == (HeartbeatState::Free, HeartbeatState::Joining) {
            // A process that has abandoned a slot registers before it takes this one.
            self.conduct.borrow_mut().entry(landing.owner).or_default().registered_after = None;
        }
        let holder = Holder { slot, incarnation: before.incarnation };
        let mut incarnations = self.incarnations.borrow_mut();
        if !incarnations.contains_key(&holder)
            && incarnations.values().any(|other| other.key == after.fence_key)
        {
            return Err(format!("R35: {holder} has the key of another slot"));
        }
        if let Some(claimer) = before.claimer.filter(|_| landing.request == Request::Write)
            && incarnations.get(&claimer).is_some_and(|it| it.is_running)
        {
            return Err(format!("R35: a tool erases a claim under which {claimer} may continue"));
        }
        let it = incarnations.entry(holder).or_insert(Incarnation {
            // A first heartbeat that lands in a power loss is not observed.
            owner: before
                .fence_key
                .and_then(|key| world.lun.owner_of(key))
                .unwrap_or(landing.owner),
            key: after.fence_key,
            registrations: 0,
            lease: Duration::from_millis(after.timing.lease_ms.into()),
            joined_at: landing.time,
            heartbeat_at: landing.time,
            is_running: true,
            claimed_at: None,
            claimer: None,
            fence_until: 0,
            is_in_recovery: false,
            announced_claims: BTreeMap::new(),
        });
        let is_running = matches!(after.state, HeartbeatState::Joining | HeartbeatState::Live);
        it.registrations = after.tag().registrations;
        let was_running = std::mem::replace(&mut it.is_running, is_running);
        it.claimer = after.claimer;
        match after.state {
            HeartbeatState::Claimed | HeartbeatState::Dead => it.fence_until = u64::MAX,
            _ => it.end_fence(landing.time),
        }
        match after.state {
            _ if is_running => it.heartbeat_at = landing.time,
            HeartbeatState::Claimed => {
                it.claimed_at.get_or_insert(landing.time);
                let headers = after.journal.map(|at| JOURNAL_HEADERS.map(|n| at.plus(n).offset()));
                self.claims.borrow_mut().extend(headers.map(|at| (landing.owner, holder, at)));
                let is_ordered = world.host_process(landing.owner).gives_orders.get();
                // Not a first heartbeat that landed after its process had taken another slot.
                let is_used = was_running && world.checkers.leases.holder(it.owner) == Some(holder);
                let is_due = is_ordered || it.is_blocked_by_claim(world, landing.owner);
                if is_used && !is_due && is_healthy(world, it.owner, it.heartbeat_at) {
                    return Err(format!("R3: the healthy host {holder} is claimed"));
                }
            }
            // The mark of an offline tool.
            HeartbeatState::Dead if landing.request == Request::Write => {
                it.claimed_at.get_or_insert(world.lun.exclusive_period().start);
                drop(incarnations);
                return self.begin_recovery(world, holder, layout);
            }
            HeartbeatState::Free if !was_running => {
                drop(incarnations);
                self.begin_recovery(world, holder, layout)?;
                world.note_recovered(holder);
            }
            _ => {}
        }
        Ok(())
    }

    pub fn command(&self, owner: Owner, event: CommandEvent, layout: &Layout) -> Checked {
        let Some(world) = self.world.upgrade() else { return Ok(()) };
        let mut all = self.conduct.borrow_mut();
        let conduct = all.entry(owner).or_default();
        match event {
            CommandEvent::Submitted(ReservationCommand::Register(..)) => {
                let queued = world.lun.writes_in_kernel(world.host_process(owner).host);
                if let Some(at) = first_data(queued, layout) {
                    return Err(format!("R15: REGISTER while a write at {at:#x} is in the kernel"));
                }
            }
            CommandEvent::Submitted(ReservationCommand::Preempt(_, Some(key), _)) => {
                let victim = world.lun.owner_of(key).filter(|victim| *victim != owner);
                return victim
                    .map_or(Ok(()), |victim| self.check_preempt(&world, owner, victim, key));
            }
            CommandEvent::Submitted(_) => {}
            CommandEvent::Registered if world.checkers.has_slot(owner) => {
                let has_left = world.checkers.leases.has_left(owner);
                conduct.registered_after = Some(conduct.last_request).filter(|_| !has_left);
                self.note_return(&world, owner);
            }
            CommandEvent::Registered => {}
            CommandEvent::StatusRead(at, own) => {
                conduct.status_read = conduct.status_read.max((at, own));
            }
            // Other software may have removed the key on which this host relied.
            CommandEvent::ReservationEnded if world.lun.disturbed_at() >= conduct.status_read.0 => {
            }
            CommandEvent::ReservationEnded => return Err("R17: a host ends the reservation".into()),
        }
        Ok(())
    }

    /// Other hosts learn only from its next heartbeat that a host has registered again.
    fn note_return(&self, world: &World, owner: Owner) {
        let mut incarnations = self.incarnations.borrow_mut();
        let current = world.checkers.leases.holder(owner).and_then(|me| incarnations.get_mut(&me));
        if let Some(host) = current.filter(|host| host.is_running) {
            host.fence_until = u64::MAX;
        }
    }

    /// Whether a fence may be removing keys. It begins before the claim where no preemption is
    /// proof, and anew with each claimer: no slot shows that an earlier one has confirmed it.
    fn is_fencing(&self, world: &World) -> bool {
        let incarnations = self.incarnations.borrow();
        let listed = world.lun.reservation_status().keys;
        let has_ended = |claimer| incarnations.get(&claimer).is_none_or(|it| !it.is_running);
        let needs_fence = |host: &Incarnation| {
            let registrations = listed.iter().filter(|key| Some(**key) == host.key).count();
            let is_short = host.is_running && registrations < host.registrations;
            let is_inheritable = host.claimer.is_some_and(has_ended);
            is_short || is_inheritable || world.executor.now() < host.fence_until
        };
        world.lun.abort_kind() == Aborts::Never || incarnations.values().any(needs_fence)
    }

    /// Without a claim, the victim would register again.
    fn check_preempt(
        &self,
        world: &World,
        by: Owner,
        victim: Owner,
        key: ReservationKey,
    ) -> Checked {
        let Some(holder) = world.checkers.leases.holder(victim) else { return Ok(()) };
        let incarnations = self.incarnations.borrow();
        // A process that has joined twice may have left its first key on a path that is gone.
        let is_in_use = |it: &&Incarnation| it.is_running && it.key == Some(key);
        let Some(it) = incarnations.get(&holder).filter(is_in_use) else { return Ok(()) };
        let is_known = world.executor.now() > it.joined_at + ESTABLISHED;
        let is_current = world.checkers.has_slot(by) && is_healthy(world, by, it.joined_at);
        // The fence of another host spares only those that show that they are alive.
        let can_show =
            is_healthy(world, victim, it.joined_at) && !it.is_blocked_by_claim(world, by);
        let is_spared = !self.is_fencing(world) || can_show;
        let recently = world.executor.now().saturating_sub(ESTABLISHED);
        let may_block =
            world.checkers.intents.is_busy(victim) || world.lun.is_troubled(victim, recently);
        let is_spared = is_spared && !(world.uses_intents.get() && may_block);
        match is_known && is_current && is_spared && world.is_alive(victim) {
            true => Err(format!("R16: the key of {holder} is preempted without a claim")),
            false => Ok(()),
        }
    }
}

/// Whether a host is mounted, and has had no fault since `since`.
fn is_healthy(world: &World, owner: Owner, since: u64) -> bool {
    world.host_process(owner).volume.borrow().is_some()
        && !world.lun.is_troubled(owner, since.saturating_sub(SECOND))
        && world.lun.exclusive_period().end < since
}

/// The first address that is not a slot: compare-and-write protects those by itself.
fn first_data(addresses: Vec<u64>, layout: &Layout) -> Option<u64> {
    addresses.into_iter().find(|at| !matches!(layout.region(*at), Region::Heartbeat(_)))
}
