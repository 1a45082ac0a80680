//! Takes and releases named locks.
//!
//! The order is ticket, record, guard, workload. A crash of the caller at any step leaves a ticket
//! without an owner, which the guard removes from the record once it has no workload.

use std::collections::BTreeMap;
use std::fs::File;
use std::thread::sleep;
use std::time::Duration;

use anyhow::Result;
use lunfs_client::failure::{refuse, require};
use lunfs_rules::ha::MountId;
use lunfs_rules::ha::lock::{Entry, Mode, Outcome, Presence, RESTART_MAX, Record, hold_off};
use lunfs_rules::ha::view::Lock;
use lunfs_sys::boottime;
use lunfs_sys::text::encode;

use crate::guard;
use crate::site::{Site, mount_of};
use crate::table::Decision;
use crate::ticket::{Fact, GuardOrder, Target, Ticket};

/// Interval at which a waiter reads the record.
pub const POLL: Duration = Duration::from_millis(200);
/// How long a guard may take to regain its locks under a new daemon.
const REGAIN_MAX: Duration = Duration::from_secs(10);

/// A request for a lock.
pub struct Request {
    /// The name of the lock.
    pub name: String,
    /// How it is to be held.
    pub mode: Mode,
    /// How long the workload may run after the lease.
    pub delay: Duration,
    /// Keep a place in the queue.
    pub queues: bool,
    /// The UUID of a domain.
    pub uuid: String,
}

impl Request {
    /// A request for an exclusive lock, without a wait.
    pub fn new(name: String) -> Request {
        let (mode, delay, queues, uuid) = Default::default();
        Request { name, mode, delay, queues, uuid }
    }
}

/// A request with its ticket. Dropping it leaves the lock to the guard, which releases it when the
/// workload has ended.
pub struct Claim<'s> {
    site: &'s Site,
    request: Request,
    /// The order to the guard.
    pub ticket: Ticket,
    /// The entry that it replaces.
    predecessor: Option<u64>,
    watchdog: Duration,
    _owner: File,
}

/// Lets the first caller with this name win, and any later one of its side. Returns the host of the
/// winner if that is another. Calls `decided` as soon as the decision stands.
pub fn decide_once(
    site: &Site,
    name: &str,
    side: Option<&str>,
    decided: impl FnOnce(),
) -> Result<Option<String>> {
    let (host, records) = (site.lease()?.host, site.records()?);
    let winner = records.update(name, |decision: &mut Decision| {
        if decision.winner.is_none() {
            *decision = Decision { winner: Some(host), side: side.map(Into::into) };
            return Ok(None);
        }
        let other =
            decision.winner.clone().filter(|_| side.is_none() || decision.side.as_deref() != side);
        let its_side = decision.side.as_ref().map(|side| format!(" (side {side})"));
        Ok(other.map(|host| host + &its_side.unwrap_or_default()))
    })?;
    decided();
    // After a failure, the next caller asks this host for the locks.
    drop(records.release_locks(name));
    Ok(winner)
}

/// The presence of all mounts that a record names. It may be stale: a mount never returns.
fn presences(site: &Site, record: &Record) -> Result<BTreeMap<MountId, Presence>> {
    let mut all: BTreeMap<_, _> = Default::default();
    for mount in record.holders.iter().chain(&record.waiters).map(|entry| entry.mount) {
        if let std::collections::btree_map::Entry::Vacant(unknown) = all.entry(mount) {
            unknown.insert(site.presence(mount)?);
        }
    }
    Ok(all)
}

fn ask(
    record: &mut Record,
    entry: &Entry,
    queues: bool,
    of: &BTreeMap<MountId, Presence>,
) -> Outcome {
    record.acquire(entry, queues, &|mount| of.get(&mount).copied().unwrap_or(Presence::Mounted))
}

/// Reads a lock.
pub fn peek(site: &Site, name: &str) -> Result<Lock> {
    let mut record: Record = site.read(name)?;
    let known = presences(site, &record)?;
    let mounted = record.holders.iter().filter(|holder| known[&holder.mount] == Presence::Mounted);
    let holders = mounted.map(|holder| (holder.mount, holder.host.clone())).collect();
    let is_free = matches!(ask(&mut record, &Entry::default(), false, &known), Outcome::Granted(_));
    Ok(Lock { holders, is_free })
}

/// Creates the record of a lock, so that taking it needs no free space.
pub fn reserve(site: &Site, name: &str) -> Result<()> {
    site.records::<Record>()?.update(name, |_| Ok(()))
}

/// Lets the locks that are held on a mount outlast a restart of its daemon, or ends that.
pub fn allow_restart(site: &Site, is_allowed: bool) -> Result<()> {
    let mut tickets = Ticket::all_of(&site.point)?;
    let began = boottime();
    loop {
        tickets.retain(|ticket| ticket.is(Fact::Held) && !ticket.is(Fact::Lost));
        if tickets.is_empty() || boottime().since(began) > REGAIN_MAX {
            return Ok(());
        }
        let (lease, watchdog) = (site.lease()?, guard::ensure(site.launch)?);
        let extra = if is_allowed { RESTART_MAX } else { Duration::ZERO };
        for ticket in std::mem::take(&mut tickets) {
            let [length, delay] =
                [lease.length_ms, ticket.order.delay_ms].map(Duration::from_millis);
            let (mount, wanted) = (mount_of(&lease), hold_off(length, delay, watchdog) + extra);
            let change = |record: &mut Record| Ok(record.set_hold_off(ticket.id, mount, wanted));
            // After a restart, the guard may not have written the new mount into the entry yet.
            if !site.records()?.update(&ticket.order.lock, change)? {
                tickets.push(ticket);
            }
        }
        sleep(if tickets.is_empty() { Duration::ZERO } else { POLL });
    }
}

/// The locks that have holders or waiters, and the presence of their mounts.
pub fn list(site: &Site) -> Result<Vec<(String, Record, BTreeMap<MountId, Presence>)>> {
    let Some(records) = site.find::<Record>()? else { return Ok(Vec::new()) };
    let mut all = Vec::new();
    for name in records.names()? {
        let record = records.read(&name)?;
        let known = presences(site, &record)?;
        all.extend((!known.is_empty()).then_some((name, record, known)));
    }
    Ok(all)
}

/// The hosts that hold a lock, for a message.
pub fn holders(site: &Site, name: &str) -> String {
    let record: Record = site.read(name).unwrap_or_default();
    let describe = |holder: &Entry| format!("process {} of host {}", holder.pid, holder.host);
    match record.holders.is_empty() {
        true => "an earlier waiter".into(),
        false => record.holders.iter().map(describe).collect::<Vec<_>>().join(", "),
    }
}

/// Waits until the guard lets the workload of a held ticket run.
pub(crate) fn wait_for_guard(site: &Site, ticket: &Ticket) -> Result<()> {
    let began = boottime();
    while !ticket.is(Fact::Running) {
        let is_lost = ticket.is(Fact::Lost) || !ticket.is(Fact::Held);
        require!(!is_lost, Failed, "the lock {} was lost before its use", ticket.order.lock);
        if boottime().since(began) > Duration::from_secs(600) {
            refuse!(Failed, "{} has no lease; `lunfs status` says why", site.point.display());
        }
        guard::ensure(site.launch)?;
        sleep(POLL / 20);
    }
    Ok(())
}

impl<'s> Claim<'s> {
    /// Files the ticket. `target` gets its ID.
    pub fn new(
        site: &'s Site,
        request: Request,
        target: impl FnOnce(u64) -> Result<Target>,
    ) -> Result<Claim<'s>> {
        require!(
            rustix::process::geteuid().is_root(),
            Denied,
            "only root may take named locks; use sudo"
        );
        let id = u64::from_le_bytes(lunfs_sys::random_bytes());
        let (point, volume) = (encode(&site.point), site.lease()?.volume);
        let target = target(id)?;
        let (lock, delay_ms) = (request.name.clone(), request.delay.as_millis().try_into()?);
        let uuid = request.uuid.clone();
        let order = GuardOrder { point, volume, lock, delay_ms, target, uuid };
        let (ticket, _owner) = Ticket::file(id, order)?;
        if let Target::Cgroup(cgroup) = &ticket.order.target {
            cgroup.create_frozen().inspect_err(|_| ticket.remove())?;
        }
        let watchdog = guard::ensure(site.launch)?;
        Ok(Claim { site, request, ticket, predecessor: None, watchdog, _owner })
    }

    /// Makes it take the place of a holder whose workload has ended, in one change of the record.
    pub(crate) fn follow(&mut self, predecessor: Option<&Ticket>) {
        self.predecessor = predecessor.map(|ticket| ticket.id);
    }

    /// Asks once. The record is locked only if the request changes it.
    pub fn ask(&self) -> Result<Outcome> {
        let lease = self.site.lease()?;
        let Request { name, mode, delay, queues, .. } = &self.request;
        let hold_off = hold_off(Duration::from_millis(lease.length_ms), *delay, self.watchdog);
        let entry = Entry {
            id: self.ticket.id,
            mount: mount_of(&lease),
            host: lease.host,
            pid: std::process::id(),
            mode: *mode,
            hold_off_ms: hold_off.as_millis().try_into()?,
            token: 0,
        };
        let records = self.site.records::<Record>()?;
        let seen = records.read(name)?;
        let known = presences(self.site, &seen)?;
        let mut trial = seen.clone();
        let ask = |record: &mut Record| {
            self.predecessor.inspect(|id| record.release(*id));
            ask(record, &entry, *queues, &known)
        };
        let mut outcome = ask(&mut trial);
        if trial != seen || matches!(outcome, Outcome::Granted(_)) {
            outcome = records.update(name, |record| Ok(ask(record)))?;
        }
        if let Outcome::Granted(_) = outcome {
            // The record is durable first: a crash of the daemon must not take the token back.
            self.ticket.note(Fact::Held)?;
        }
        Ok(outcome)
    }

    /// Asks until the lock is granted or a mounted host has it.
    pub fn ask_through_hold_off(&self) -> Result<Outcome> {
        loop {
            match self.ask()? {
                Outcome::HoldOff(left) => sleep(left.min(POLL)),
                outcome => return Ok(outcome),
            }
        }
    }

    /// Waits until the workload may start.
    pub fn wait_for_guard(&self) -> Result<()> {
        wait_for_guard(self.site, &self.ticket)
    }

    /// Starts the guard again if it has died.
    pub fn keep_guard(&self) -> Result<()> {
        guard::ensure(self.site.launch).map(drop)
    }

    /// Releases the lock now, unless its cgroup still has processes. After an error the guard does.
    pub fn release(self) -> Result<()> {
        match &self.ticket.order.target {
            Target::Cgroup(cgroup) if !cgroup.is_empty() => return Ok(()),
            Target::Domain(_) => self.ticket.note(Fact::Ended)?,
            _ => {}
        }
        guard::remove_entry(&self.ticket).map(|()| self.ticket.remove())
    }
}
