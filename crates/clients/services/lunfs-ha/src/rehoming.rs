//! Moves the workloads of one volume to the records of another, by the steps of
//! `lunfs_rules::ha::rehoming`. Each machine moves its running domains, and any machine the others.

use std::collections::BTreeMap;
use std::fs::File;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result};
use lunfs_client::failure::{refuse, require};
use lunfs_client::wait::poll;
use lunfs_rules::ha::lock::{Mode, Outcome, Record};
use lunfs_rules::ha::records::{Table, Workload};
use lunfs_rules::ha::rehoming::{NewHome, RehomingStep, steps};
use lunfs_rules::ha::view::View;
use lunfs_sys::text::{decode, encode};
use lunfs_vm::libvirt::Domain;

use crate::cgroup::Cgroup;
use crate::domain_lock::DomainLock;
use crate::locks::{self, Claim, Request};
use crate::site::Site;
use crate::snapshots::Snapshots;
use crate::table::{Definition, lock_of};
use crate::ticket::{self, Fact, Target, Ticket};
use crate::{domains, markers, view};

/// How long the guard may take to follow a new ticket, or to release an old one.
const GUARD_MAX: Duration = Duration::from_secs(10);

/// One workload.
struct Move<'s> {
    old: &'s Site,
    new: &'s Site,
    /// Of a command, only the name counts.
    domain: Domain,
}

/// Orders the move of all workloads, and copies their rules. May be repeated.
pub fn begin(old: &Site, new: &Site) -> Result<()> {
    let (point, volume) = (encode(&new.point), new.lease()?.volume);
    require!(old.lease()?.volume != volume, Invalid, "both are one volume; nothing was done");
    [old, new].into_iter().try_for_each(view::ensure_no_copy)?;
    ensure_machines_follow(old, new)?;
    let (table, catalog) = (old.table()?, old.catalog()?);
    let theirs = new.table()?;
    if let Some(name) = table.workloads.keys().find(|name| theirs.workloads.contains_key(*name))
        && old.table()?.workloads.contains_key(name)
    {
        refuse!(Exists, "{point} has another workload {name}; nothing was done");
    }
    new.change_catalog(|target| {
        let is_leaving =
            target.new_home.as_ref().is_some_and(|home| home.is_active || !home.leaving.is_empty());
        require!(!is_leaving, Busy, "the records of {point} are moving away; nothing was done");
        for (name, rule) in catalog.rules {
            let is_same = *target.rules.entry(name.clone()).or_insert(rule.clone()) == rule;
            require!(is_same, Exists, "{point} has another rule {name}; nothing was done");
        }
        target.volume.clone_from(&volume);
        Ok(())
    })?;
    if !table.workloads.is_empty() {
        new.change_table(|target| {
            target.evacuated.extend(table.evacuated);
            Ok(())
        })?;
    }
    let own = old.lease()?.volume;
    // 0.4.0 has not noted it, and a copy of this volume must not move the workloads too.
    old.change_catalog(|catalog| Ok(std::mem::replace(&mut catalog.volume, own)))?;
    // Last: after a crash in between, no workload is without its rules.
    change_home(old, |home| {
        if home.volume != volume {
            let is_idle = !home.is_active && home.leaving.is_empty();
            require!(
                is_idle,
                Busy,
                "they are moving to {}: finish that, or add --abort",
                home.point
            );
        }
        (home.point, home.volume, home.is_active) = (point, volume, true);
        Ok(())
    })
}

/// Fails unless all machines can follow a move.
fn ensure_machines_follow(old: &Site, new: &Site) -> Result<()> {
    let (ours, theirs) = (view::read(old)?, view::read(new)?);
    let agents = |view: &View| view.reports.iter().filter(|report| view.is_current(report)).count();
    let (before, after, point) = (agents(&ours), agents(&theirs), new.point.display());
    require!(
        after >= before,
        Failed,
        "only {after} of {before} agents serve {point}: mount it on all machines; nothing was done"
    );
    Ok(())
}

/// Lets the workloads stay that the new volume has not got yet.
pub fn abort(old: &Site) -> Result<()> {
    change_home(old, |home| Ok(std::mem::take(&mut home.is_active))).map(drop)
}

/// Returns a workload whose new volume is lost to the old table, as failed, for its removal.
pub fn give_up(old: &Site, name: &str) -> Result<()> {
    let mut home = old.catalog()?.new_home.unwrap_or_default();
    let Some(workload) = home.leaving.remove(name) else { return Ok(()) };
    let lease = Site::for_records(decode(&home.point).into()).lease_if_served()?;
    let is_there = lease.is_some_and(|lease| lease.volume == home.volume && lease.left_ms > 0);
    require!(
        !is_there && !home.is_active,
        Busy,
        "{name} is moving to {}; nothing was done. If that is lost, abort the move first",
        home.point
    );
    let failed = Workload { attempts: 0, ..workload };
    old.change_table(|table| Ok(table.workloads.insert(name.into(), failed))).map(drop)
}

fn change_home<R>(old: &Site, change: impl FnOnce(&mut NewHome) -> Result<R>) -> Result<R> {
    old.change_catalog(|catalog| change(catalog.new_home.get_or_insert_default()))
}

/// Moves what this machine can. Returns why each other workload has not moved.
pub fn work(old: &Site) -> Result<BTreeMap<String, String>> {
    ticket::create_directory()?;
    let lock = File::create(Path::new(ticket::DIRECTORY).join("rehoming"))?;
    lock.lock()?;
    // In this order, since a workload passes from the table to the catalog.
    let (table, home) = (old.table()?, old.catalog()?.new_home.unwrap_or_default());
    let new = &Site::new(decode(&home.point).into(), old.launch);
    let mut left = BTreeMap::new();
    for name in home.pending(&table) {
        let moved = old.stored_domain(&name).and_then(|domain| Move { old, new, domain }.run());
        left.extend(moved.err().map(|why| (name, format!("{why:#}"))));
    }
    if left.is_empty() && home.is_active {
        old.change_table(|table| {
            if table.workloads.is_empty() {
                old.change_catalog(|catalog| Ok(std::mem::take(&mut catalog.rules)))?;
                abort(old)?;
                table.evacuated.clear();
            }
            Ok(())
        })?;
    }
    Ok(left)
}

fn wait_for_guard(is_done: impl Fn() -> bool) -> Result<()> {
    poll(GUARD_MAX, || is_done().then_some(())).context("its guard or libvirt is busy with it")
}

impl Move<'_> {
    fn run(&self) -> Result<()> {
        if let Some(ticket) = self.ticket_on(self.old)?.filter(|ticket| ticket.is(Fact::Arrived)) {
            self.take_steps(&ticket, true)?;
        }
        let lock = lock_of(&self.domain.name);
        let held = || {
            let remedy = match self.domain.uuid.is_empty() {
                true => "a command moves only after `lunfs ha stop`",
                false => "the agent of that machine moves it",
            };
            format!("it runs under the lock of {}; {remedy}", locks::holders(self.old, &lock))
        };
        require!(locks::peek(self.old, &lock)?.is_free, Busy, "{}", held());
        let empty = |id| Ok(Target::Cgroup(Cgroup::detached(&format!("{id:016x}"))?));
        let claim = Claim::new(self.old, Request::new(lock.clone()), empty)?;
        require!(matches!(claim.ask()?, Outcome::Granted(_)), Busy, "{}", held());
        self.take_steps(&claim.ticket, false)?;
        claim.release()
    }

    /// The ticket under which the domain runs here.
    fn ticket_on(&self, site: &Site) -> Result<Option<Ticket>> {
        let ends = [Fact::Released, Fact::Reverting, Fact::Ended, Fact::Lost, Fact::Superseded];
        let is_steady =
            |ticket: &Ticket| ticket.is(Fact::Held) && !ends.iter().any(|fact| ticket.is(*fact));
        let found = domains::tickets(site, &self.domain)?.into_iter().find(is_steady);
        Ok(found.filter(|_| self.domain.is_running()))
    }

    fn take_steps(&self, ticket: &Ticket, runs_here: bool) -> Result<()> {
        let (name, table) = (&self.domain.name, self.old.table()?);
        let home = self.old.catalog()?.new_home.unwrap_or_default();
        if !home.pending(&table).contains(name) {
            return Ok(());
        }
        for step in steps(runs_here, home.confirmed.contains(name), home.is_active) {
            self.ensure_sole_holder(ticket)?;
            let is_reached =
                *step == RehomingStep::Restore || self.new.lease()?.volume == home.volume;
            require!(is_reached, Invalid, "{} has another volume here", home.point);
            match step {
                RehomingStep::Restore => self.restore(),
                RehomingStep::Withdraw => self.withdraw(),
                RehomingStep::Copy => self.copy(),
                RehomingStep::Guard => self.guard(ticket),
                RehomingStep::Confirm => self.confirm(),
                RehomingStep::Release => self.release(ticket),
                RehomingStep::List => self.list(),
                RehomingStep::Forget => self.forget(),
            }?;
        }
        Ok(())
    }

    /// The destination of a migration joins the lock, and is refused after `withdraw`.
    fn ensure_sole_holder(&self, ticket: &Ticket) -> Result<()> {
        let record: Record = self.old.read(&ticket.order.lock)?;
        require!(
            record.holders.iter().any(|holder| holder.id == ticket.id),
            Failed,
            "its lock was lost"
        );
        for other in record.holders.iter().filter(|holder| holder.id != ticket.id) {
            let left = other.hold_off_left(self.old.presence(other.mount)?);
            require!(left == Some(Duration::ZERO), Busy, "it is migrating");
        }
        Ok(())
    }

    fn withdraw(&self) -> Result<()> {
        let name = &self.domain.name;
        self.old.change_table(|table| {
            let Some(workload) = table.workloads.remove(name) else {
                return self.leaving().map(drop);
            };
            // Before the table: after a crash in between, it would be lost.
            change_home(self.old, |home| Ok(home.leaving.insert(name.clone(), workload))).map(drop)
        })
    }

    fn restore(&self) -> Result<()> {
        let (name, workload) = (&self.domain.name, self.leaving()?);
        domains::tickets(self.new, &self.domain)?
            .iter()
            .try_for_each(|ticket| ticket.note(Fact::Superseded))?;
        self.old.change_table(|table| {
            Ok(table.workloads.entry(name.clone()).or_insert(workload).is_domain)
        })?;
        // After the table, as in `withdraw`.
        change_home(self.old, |home| Ok(home.leaving.remove(name))).map(drop)
    }

    fn leaving(&self) -> Result<Workload> {
        let mut home = self.old.catalog()?.new_home.unwrap_or_default();
        home.leaving.remove(&self.domain.name).context("it has just been removed")
    }

    fn copy(&self) -> Result<()> {
        let (old, new, name) = (self.old, self.new, &self.domain.name);
        let _lock = DomainLock::acquire(&self.domain)?;
        let needs = old.catalog()?.needs.remove(name).unwrap_or_default();
        // Under the table's lock: a machine that was paused here must not overwrite a live record.
        new.change_table(|table| {
            require!(
                !table.workloads.contains_key(name),
                Exists,
                "the new volume has its name already"
            );
            new.replace(name, old.read::<Definition>(name)?)?;
            new.replace(name, old.read::<Snapshots>(name)?)?;
            let last = old.read::<Record>(&lock_of(name))?.token;
            new.records()?.update(&lock_of(name), |record: &mut Record| {
                record.token = record.token.max(last);
                Ok(())
            })?;
            new.change_catalog(|catalog| Ok(catalog.needs.insert(name.clone(), needs))).map(drop)
        })
    }

    fn guard(&self, old: &Ticket) -> Result<()> {
        let ticket = match self.ticket_on(self.new)? {
            Some(ticket) => ticket,
            None => {
                let workload = Workload { delay_ms: old.order.delay_ms, ..Workload::default() };
                let claim = domains::claim(self.new, &self.domain, &workload, Mode::Exclusive)?;
                // Otherwise the guard would wait for a start, if the domain has just ended.
                claim.ticket.note(Fact::Attached)?;
                let is_granted = matches!(claim.ask_through_hold_off()?, Outcome::Granted(_));
                require!(is_granted, Busy, "its lock on the new volume is held");
                claim.ticket.clone()
            }
        };
        wait_for_guard(|| ticket.is(Fact::Running) && ticket.is(Fact::Arrived))
    }

    fn confirm(&self) -> Result<()> {
        let name = &self.domain.name;
        let _lock = DomainLock::acquire(&self.domain)?;
        let is_equal = self.old.read::<Definition>(name)? == self.new.read(name)?;
        require!(is_equal, Busy, "its definition is changing");
        change_home(self.old, |home| Ok(home.confirmed.insert(name.clone()))).map(drop)
    }

    /// Has the guard release the old lock of the running domain.
    fn release(&self, old: &Ticket) -> Result<()> {
        require!(self.ticket_on(self.new)?.is_some(), Failed, "it does not run under its new lock");
        old.note(Fact::Superseded)?;
        wait_for_guard(|| matches!(Ticket::read(old.id), Ok(None)))
    }

    fn list(&self) -> Result<()> {
        let (name, workload) = (self.domain.name.clone(), self.leaving()?);
        let add = |table: &mut Table| Ok(table.workloads.entry(name).or_insert(workload).is_domain);
        if self.new.change_table(add)? { markers::mark(self.new, &self.domain) } else { Ok(()) }
    }

    fn forget(&self) -> Result<()> {
        let name = &self.domain.name;
        self.old.change_catalog(|catalog| {
            let home = catalog.new_home.get_or_insert_default();
            // Until then, the old definition is the one that counts.
            require!(home.confirmed.remove(name), Failed, "it has just been removed");
            home.leaving.remove(name);
            home.moved.insert(name.clone(), home.point.clone());
            Ok(catalog.needs.remove(name))
        })?;
        // After a crash in between, these are records that nothing reads.
        self.old.records::<Definition>()?.remove(name)?;
        self.old.find::<Snapshots>()?.map_or(Ok(()), |records| records.remove(name))
    }
}
