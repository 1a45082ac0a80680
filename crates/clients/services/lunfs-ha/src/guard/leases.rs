//! Asks the daemon of one mount point for its lease, and changes the records of its tickets.
//!
//! The request is answered from memory. A change of a record may wait for the storage, so each has
//! a thread of its own.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use lunfs_api::ha::{Hold, Lease};
use lunfs_client::location::mounted_at;
use lunfs_client::records::Records;
use lunfs_rules::Instant;
use lunfs_rules::ha::lock::{Record, hold_off};
use lunfs_rules::ha::ward::Verdict;
use lunfs_sys::text::encode;
use lunfs_sys::{boottime, locked};

use super::roster::Publisher;
use super::{Guarded, Table, proxmox};
use crate::site::{Answer, ask, mount_of};
use crate::ticket::{Fact, Target, Ticket};

const INTERVAL: Duration = Duration::from_millis(250);
const TIMEOUT: Duration = Duration::from_secs(1);
/// After this time without a daemon, none is expected any more. A join may take 160 s.
const ABSENCE_MAX: Duration = Duration::from_secs(300);

/// Returns when the mount point has no tickets.
pub fn run(table: &Table, point: &Path) {
    let encoded = encode(point);
    let mut answered = boottime();
    let mut roster = Publisher::default();
    loop {
        let all = locked(table);
        let own = all.values().filter(|guarded| guarded.ticket.order.point == encoded);
        let holds = own.clone().filter_map(Guarded::hold).collect();
        let tickets: Vec<Ticket> = own.map(|guarded| guarded.ticket.clone()).collect();
        drop(all);
        let mut answer = ask(point, Some(holds), TIMEOUT);
        match answer {
            Answer::Lease(..) | Answer::Silent => answered = boottime(),
            Answer::Dead | Answer::Unmounted if boottime().since(answered) > ABSENCE_MAX => {
                answer = Answer::Fenced;
            }
            _ => {}
        }
        tickets.iter().for_each(|ticket| serve(table, ticket, &answer));
        let is_published = match &answer {
            Answer::Lease(lease, _) => roster.publish(table, point, lease),
            _ => true,
        };
        if tickets.is_empty() && is_published {
            return;
        }
        std::thread::park_timeout(INTERVAL);
    }
}

fn serve(table: &Table, ticket: &Ticket, answer: &Answer) {
    let is_foreign =
        matches!(answer, Answer::Lease(lease, _) if lease.volume != ticket.order.volume);
    if let Target::Proxmox(images) = &ticket.order.target {
        if let Answer::Fenced = answer {
            proxmox::kill_users(images, &ticket.order.point);
        }
        if is_foreign || matches!(answer, Answer::Fenced | Answer::Unmounted) {
            ticket.remove();
        }
        return;
    }
    let Some(has_ended) = locked(table).get(&ticket.id).map(|guarded| guarded.has_ended) else {
        return;
    };
    match answer {
        Answer::Silent => {}
        Answer::Lease(..) if has_ended && !is_foreign => change_record(table, ticket, release),
        // Its entry names a mount that has ended, and expires by itself.
        _ if has_ended => forget(table, ticket),
        Answer::Lease(lease, until) if !is_foreign => observe(table, ticket, lease, *until),
        Answer::Lease(..) | Answer::Fenced => lose(table, ticket),
        Answer::Dead | Answer::Unmounted => {}
    }
}

fn observe(table: &Table, ticket: &Ticket, lease: &Lease, until: Instant) {
    let mut all = locked(table);
    let ward = all.get_mut(&ticket.id).and_then(|guarded| guarded.ward.as_mut());
    let must_regain = ward.is_some_and(|ward| ward.observe(mount_of(lease), until));
    drop(all);
    if must_regain {
        let lease = lease.clone();
        change_record(table, ticket, move |table, ticket| regain(table, ticket, &lease, until));
    }
}

/// Writes the current mount into the entry. That also ends the longer hold-off of a restart, and
/// follows a change of the watchdog.
fn regain(table: &Table, ticket: &Ticket, lease: &Lease, until: Instant) -> Result<()> {
    let records = Records::<Record>::find(&mounted_at(&ticket.order.point())?)?;
    let mount = mount_of(lease);
    let [length, delay] = [lease.length_ms, ticket.order.delay_ms].map(Duration::from_millis);
    let hold_off = hold_off(length, delay, super::watchdog_timeout()?);
    let change = |record: &mut Record| {
        Ok(record.regain(ticket.id, mount) && record.set_hold_off(ticket.id, mount, hold_off))
    };
    let is_holder =
        records.map_or(Ok(false), |records| records.update(&ticket.order.lock, change))?;
    if !is_holder {
        lose(table, ticket);
    }
    if let Some(ward) = locked(table).get_mut(&ticket.id).and_then(|guarded| guarded.ward.as_mut())
    {
        ward.regained(mount, is_holder);
        ward.observe(mount, until);
    }
    Ok(())
}

fn release(table: &Table, ticket: &Ticket) -> Result<()> {
    // Its owner may have released it, and may be about to unmount.
    if Ticket::read(ticket.id)?.is_some() {
        remove_entry(ticket)?;
    }
    // A crash before this line leaves a ticket, whose release is repeated.
    forget(table, ticket);
    Ok(())
}

/// Removes a ticket from its record.
pub(crate) fn remove_entry(ticket: &Ticket) -> Result<()> {
    let records = Records::<Record>::find(&mounted_at(&ticket.order.point())?)?;
    // A full volume may have refused the record, and would refuse it again.
    let is_new = |records: &Records<Record>| {
        records.stamp(&ticket.order.lock).is_ok_and(|stamp| stamp.is_empty())
    };
    let Some(records) = records.filter(|records| !is_new(records)) else { return Ok(()) };
    records.update(&ticket.order.lock, |record| {
        record.release(ticket.id);
        Ok(())
    })
}

fn forget(table: &Table, ticket: &Ticket) {
    ticket.remove();
    locked(table).remove(&ticket.id);
}

/// Has the workload killed.
pub(super) fn lose(table: &Table, ticket: &Ticket) {
    let ward = locked(table).get(&ticket.id).and_then(|guarded| guarded.ward);
    if ward.is_none_or(|ward| ward.is_lost) {
        return;
    }
    // First, so that the owner can tell why its workload has died.
    drop(ticket.note(Fact::Lost));
    if let Some(ward) = locked(table).get_mut(&ticket.id).and_then(|guarded| guarded.ward.as_mut())
    {
        ward.is_lost = true;
    }
}

/// Starts `change`, unless one of this ticket is in progress. A failed one is repeated.
fn change_record(
    table: &Table,
    ticket: &Ticket,
    change: impl FnOnce(&Table, &Ticket) -> Result<()> + Send + 'static,
) {
    let set_busy = |table: &Table, id: u64, is_busy: bool| {
        locked(table).get_mut(&id).map(|guarded| std::mem::replace(&mut guarded.is_busy, is_busy))
    };
    if set_busy(table, ticket.id, true) != Some(false) {
        return;
    }
    let (shared, own) = (Arc::clone(table), ticket.clone());
    let work = move || {
        let changed = change(&shared, &own);
        locked(&shared).entry(own.id).and_modify(|guarded| guarded.has_failed = changed.is_err());
        if let Err(error) = changed {
            let (name, error) = (&own.order.lock, format!("{error:#}"));
            tracing::warn!(event = "guard", name, error, "cannot change the lock; retrying");
            std::thread::sleep(INTERVAL);
        }
        set_busy(&shared, own.id, false);
    };
    if std::thread::Builder::new().spawn(work).is_err() {
        set_busy(table, ticket.id, false);
    }
}

impl Guarded {
    fn hold(&self) -> Option<Hold> {
        let has_no_lease = self.ward?.verdict(boottime()) == Verdict::Freeze;
        // One that waits for its first lease is only starting, unless its record cannot be changed.
        let is_stuck = self.ward?.lease_until > Instant(0) || self.has_failed;
        let is_frozen = has_no_lease && self.enforced.is_some() && is_stuck;
        let name = self.ticket.order.lock.clone();
        (self.ward.is_some() && !self.has_ended).then_some(Hold { name, is_frozen })
    }
}
