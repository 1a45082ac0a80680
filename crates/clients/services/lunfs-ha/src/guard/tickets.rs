//! Follows the tickets: adds them to the table, finds their processes, and notes their ends.

use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Duration;

use lunfs_client::process::Process;
use lunfs_rules::Instant;
use lunfs_rules::ha::ward::{Verdict, Ward};
use lunfs_sys::{boottime, locked};

use super::{Guarded, Table, leases};
use crate::ticket::{Fact, Target, Ticket};

const INTERVAL: Duration = Duration::from_millis(50);
/// How long a new guard may take to verify a running workload. It is part of the margin.
const QUIET: Duration = Duration::from_millis(700);

/// The state of the thread.
pub struct Follower {
    table: Table,
    pollers: BTreeMap<PathBuf, JoinHandle<()>>,
}

impl Follower {
    pub fn new(table: &Table) -> Follower {
        Follower { table: Arc::clone(table), pollers: BTreeMap::new() }
    }

    /// Never returns.
    pub fn run(mut self) {
        loop {
            std::thread::sleep(INTERVAL);
            // The known tickets stay, and the next pass tries again.
            drop(self.scan());
        }
    }

    /// One pass over all tickets.
    pub fn scan(&mut self) -> io::Result<()> {
        let ids = Ticket::ids()?;
        for id in &ids {
            let known = locked(&self.table).get(id).map(|guarded| guarded.ticket.clone());
            if let Some(ticket) = known.or_else(|| self.add(*id)) {
                self.follow(&ticket);
            }
        }
        // A ticket that was deleted by hand leaves its workload guarded.
        let all: Vec<_> =
            locked(&self.table).values().map(|guarded| guarded.ticket.clone()).collect();
        for ticket in all.iter().filter(|ticket| !ids.contains(&ticket.id)) {
            self.follow(ticket);
            if let Target::Proxmox(_) = ticket.order.target {
                locked(&self.table).remove(&ticket.id);
            }
        }
        Ok(())
    }

    fn add(&self, id: u64) -> Option<Ticket> {
        // After an error, the next pass tries again. This one must reach the other tickets.
        let ticket = Ticket::read(id).ok()??;
        let quiet_until = if ticket.is(Fact::Running) { boottime() + QUIET } else { Instant(0) };
        let guarded = Guarded::new(ticket, quiet_until);
        Some(locked(&self.table).entry(id).or_insert(guarded).ticket.clone())
    }

    /// Leaves a running domain to its other ticket, whose verdict this one may have overridden.
    fn supersede(&mut self, ticket: &Ticket) {
        let mut all = locked(&self.table);
        let own = all.get_mut(&ticket.id).filter(|guarded| !guarded.has_ended);
        let is_new = own.map(|guarded| (guarded.qemu, guarded.has_ended) = (None, true)).is_some();
        let same = all
            .values_mut()
            .filter(|guarded| is_new && guarded.ticket.order.target == ticket.order.target);
        same.for_each(|guarded| guarded.enforced = None);
        drop(all);
        self.poll(ticket.order.point(), is_new);
    }

    fn follow(&mut self, ticket: &Ticket) {
        if ticket.is(Fact::Superseded) {
            return self.supersede(ticket);
        }
        let state = |guarded: &Guarded| {
            (guarded.ward, guarded.qemu.clone(), guarded.enforced, guarded.is_recorded)
        };
        let Some((ward, known, enforced, is_recorded)) =
            locked(&self.table).get(&ticket.id).map(state)
        else {
            return;
        };
        // In this order: an owner notes its facts and starts its workload before it leaves.
        let is_owned = ticket.is_owned();
        let is_held = ward.is_some() || ticket.is(Fact::Held);
        let is_over = ticket.is(Fact::Ended);
        let found = known.is_none().then(|| attach(ticket)).flatten();
        let is_gone = match (&ticket.order.target, known.as_ref().or(found.as_ref())) {
            (Target::Proxmox(_), _) => false,
            (Target::Cgroup(cgroup), _) => !is_owned && cgroup.is_empty(),
            (Target::Domain(_), _) if !is_held => !is_owned,
            // The next machine must find the last definition.
            (Target::Domain(_), qemu) => {
                qemu.is_none_or(|qemu| qemu.has_exited()) && (is_over || is_recorded)
            }
        };
        let is_new = is_held && ward.is_none();
        let is_lost = ward.is_none() && ticket.is(Fact::Lost);
        if enforced == Some(Verdict::Run) && !ticket.is(Fact::Running) {
            drop(ticket.note(Fact::Running));
        }
        let mut wakes = is_new;
        if let Some(guarded) = locked(&self.table).get_mut(&ticket.id) {
            if is_new {
                let delay = Duration::from_millis(ticket.order.delay_ms);
                guarded.ward = Some(Ward { is_lost, ..Ward::new(None, delay) });
            }
            if found.is_some() {
                (guarded.qemu, guarded.enforced, wakes) = (found, None, true);
            }
            wakes |= is_gone && !std::mem::replace(&mut guarded.has_ended, true);
        }
        self.poll(ticket.order.point(), wakes);
    }

    fn poll(&mut self, point: PathBuf, wakes: bool) {
        match self.pollers.get(&point).filter(|poller| !poller.is_finished()) {
            Some(poller) if wakes => poller.thread().unpark(),
            Some(_) => {}
            None => {
                let (table, of) = (Arc::clone(&self.table), point.clone());
                self.pollers.insert(point, std::thread::spawn(move || leases::run(&table, &of)));
            }
        }
    }
}

fn attach(ticket: &Ticket) -> Option<Arc<Process>> {
    let is_awaited = || ticket.is(Fact::Held) && !ticket.is(Fact::Released);
    // After an error, the next pass tries again, and the domain counts as running meanwhile.
    let qemu = ticket.order.domain().filter(|_| is_awaited())?.qemu().ok()??;
    // Without the note, a later guard releases the lock only after libvirt's hook.
    drop(ticket.note(Fact::Attached));
    Some(Arc::new(qemu))
}
