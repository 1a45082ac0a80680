//! libvirt's hook for domains under HA: it takes the lock at each start, and refuses a definition
//! that is not the stored one.
//!
//! libvirt calls `migrate` and then `prepare` on the destination of a migration, `prepare` alone at
//! a start, and `release` after QEMU has ended or failed to start. A revert to a snapshot is a
//! `release` and a `prepare`, between which the lock stays on this machine.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result};
use lunfs_client::failure::{refuse, require};
use lunfs_client::location::mounted_at;
use lunfs_rules::advice;
use lunfs_rules::ha::cause::{Cause, Kind};
use lunfs_rules::ha::lock::{Mode, Outcome};
use lunfs_rules::ha::records::{Needs, Table, Wanted, Workload};
use lunfs_rules::ha::rehoming::NewHome;
use lunfs_sys::text::decode;
use lunfs_vm::libvirt::{Domain, Xml};

use crate::locks::{self, Claim, Request};
use crate::merge::{self, Seen};
use crate::site::{Launch, Site};
use crate::storage::Volumes;
use crate::table::{Definition, lock_of};
use crate::ticket::{Fact, Target, Ticket};
use crate::{guard, markers, snapshots, view};

/// The reason of the `release` that begins a revert.
pub const REVERT: &str = "from snapshot";

/// A call of the hook.
pub struct Call<'c> {
    /// The name of the domain.
    pub name: &'c str,
    /// Such as `prepare`.
    pub operation: &'c str,
    /// Why it is released; `-` before libvirt 10.5.
    pub reason: &'c str,
    /// Its live definition.
    pub xml: &'c str,
    /// It is prepared as the destination of a migration.
    pub is_incoming: bool,
}

/// A domain under HA that libvirt is about to start.
struct Start<'s> {
    site: &'s Site,
    domain: &'s Domain,
    workload: &'s Workload,
    xml: &'s Xml<'s>,
}

/// Files a ticket for a domain.
pub fn claim<'s>(site: &'s Site, domain: &Domain, of: &Workload, mode: Mode) -> Result<Claim<'s>> {
    let (name, delay) = (lock_of(&domain.name), Duration::from_millis(of.delay_ms));
    let request = Request { mode, delay, uuid: domain.uuid.clone(), ..Request::new(name) };
    let claim = Claim::new(site, request, |_| Ok(Target::Domain(domain.name.clone())))?;
    claim
        .ticket
        .declare(&site.catalog()?.needs.remove(&domain.name).unwrap_or_default().declared)?;
    Ok(claim)
}

/// This machine's tickets for a domain.
pub fn tickets(site: &Site, domain: &Domain) -> Result<Vec<Ticket>> {
    let is_meant = |guarded: Domain| guarded.name == domain.name && guarded.has_uuid(&domain.uuid);
    let mut all = Ticket::all_of(&site.point)?;
    all.retain(|ticket| ticket.order.domain().is_some_and(is_meant));
    Ok(all)
}

/// Why no machine may start a workload until an administrator has acted.
pub(crate) fn refusal(name: &str, stored: &Definition, needs: &Needs) -> Option<String> {
    stored.refusal(name).or_else(|| {
        let device = needs.unfenced.first().filter(|_| needs.allows_unfenced == Some(false))?;
        Some(format!(
            "nothing fences {device}; allow it with {add}",
            add = advice!("lunfs ha add {} --unfenced-devices", name)
        ))
    })
}

/// Why this machine must not boot a domain: libvirt would silently give it a new TPM or new UEFI
/// variables. A live migration brings both along.
pub(crate) fn missing_state(name: &str, needs: &Needs) -> Option<Cause> {
    let file = needs.required_state().find(|file| !Path::new(&decode(file)).exists())?;
    let text = format!(
        "this machine lacks its state {file}; {add} starts it without",
        add = advice!("lunfs ha add {} --local-state", name)
    );
    Some(Cause::new(Kind::NoFile, text))
}

/// Does libvirt's operation for a domain, if that is under HA. An error refuses its start. Returns
/// whether it has prepared a workload.
pub fn hook(call: &Call<'_>, launch: Launch) -> Result<bool> {
    let (name, xml) = (call.name, Xml::parse(call.xml)?);
    let domain = Domain { name: name.into(), uuid: xml.uuid() };
    if call.operation == "prepare" {
        ensure_not_renamed(&domain)?;
    }
    let Some(site) = marked_point(name)?.map(|point| home_of(Site::new(point, launch), name))
    else {
        // `ha remove` leaves a running domain its ticket, which the guard ends.
        return Ok(false);
    };
    match call.operation {
        "prepare" => {
            let Some(workload) = workload_of(&site, &domain, &xml)? else { return Ok(false) };
            let start = Start { site: &site, domain: &domain, workload: &workload, xml: &xml };
            start.prepare(call.is_incoming).map(|()| true)
        }
        "restore" if workload_of(&site, &domain, &xml)?.is_some() => refuse!(
            Invalid,
            "{name} is under HA, and may have run elsewhere since its memory was saved; run \
             {start}. {}",
            domain.how_to_discard_save(),
            start = advice!("lunfs ha start {}", name)
        ),
        "release" => {
            tickets(&site, &domain)?.iter().try_for_each(|ticket| release(&site, ticket, call))?;
            Ok(false)
        }
        _ => Ok(false),
    }
}

/// The mount point of the workload that has the name of a domain, if it is under HA.
pub fn marked_point(name: &str) -> Result<Option<std::path::PathBuf>> {
    crate::table::name(name).map_or(Ok(None), |name| markers::point_of(&name))
}

/// Follows the records of a workload that have moved, until the agent here marks it anew. After an
/// error it stays with the marked volume, whose records then admit or refuse the start.
fn home_of(site: Site, name: &str) -> Site {
    let home = site.catalog().ok().and_then(|catalog| catalog.new_home).unwrap_or_default();
    match moved_to(&home, name, || site.table()) {
        Some(point) => Site::new(decode(point).into(), site.launch),
        None => site,
    }
}

/// The new mount point of a workload that is known not to be in the old table again.
fn moved_to<'h>(
    home: &'h NewHome,
    name: &str,
    table: impl Fn() -> Result<Table>,
) -> Option<&'h String> {
    let is_unlisted = || table().is_ok_and(|table| !table.workloads.contains_key(name));
    home.moved.get(name).filter(|_| !home.leaving.contains_key(name) && is_unlisted())
}

/// Refuses a workload whose records are moving: neither lock would keep other machines from
/// starting it.
fn ensure_not_moving(site: &Site, name: &str) -> Result<()> {
    let is_listed = site.table()?.workloads.contains_key(name);
    let home = site.catalog()?.new_home.filter(|home| !is_listed && home.knows(name));
    let Some(NewHome { point, .. }) = home else { return Ok(()) };
    refuse!(
        Busy,
        "{name} is under HA, and its records are moving to {point}; see `lunfs ha status`"
    )
}

/// Refuses a domain after `virsh domrename`, which would run beside its workload. An unreadable
/// definition refuses it too.
fn ensure_not_renamed(Domain { name, uuid }: &Domain) -> Result<()> {
    let Some(old) = markers::name_of(uuid)?.filter(|old| old != name) else { return Ok(()) };
    let Some(site) = markers::point_of(&old)?.map(Site::for_records) else { return Ok(()) };
    require!(
        site.read::<Definition>(&old).is_ok_and(|stored| stored.uuid() != *uuid),
        Invalid,
        "{name} is under HA as {old}, and this definition may have old disks; run {start}",
        start = advice!("lunfs ha start {}", old)
    );
    Ok(())
}

/// The workload of a domain. One that only has its name is none, unless it would write its disks.
fn workload_of(site: &Site, domain: &Domain, xml: &Xml<'_>) -> Result<Option<Workload>> {
    let name = &domain.name;
    mounted_at(&site.point).with_context(|| {
        let marker = markers::path_of(name);
        format!(
            "{name} is under HA, and starts only with its volume or without {}",
            marker.display()
        )
    })?;
    let Some(workload) = site.table()?.workloads.remove(name).filter(|workload| workload.is_domain)
    else {
        return ensure_not_moving(site, name).map(|()| None);
    };
    let stored: Definition = site.read(name)?;
    if domain.has_uuid(&stored.uuid()) {
        return view::ensure_no_copy(site).map(|()| Some(workload));
    }
    let images: Vec<_> = Xml::parse(&stored.xml)?.disks().into_values().flatten().collect();
    require!(
        xml.disks().values().all(|chain| !images.contains(&chain[0])),
        Invalid,
        "{name} has a disk of the workload {name}, but not its UUID; undefine it here, and run \
         {start}",
        start = advice!("lunfs ha start {}", name)
    );
    Ok(None)
}

impl Start<'_> {
    fn prepare(&self, is_incoming: bool) -> Result<()> {
        let (site, name) = (self.site, &self.domain.name);
        let mut held = tickets(site, self.domain)?;
        held.retain(|ticket| ticket.is(Fact::Held));
        let is_unused = |ticket: &&Ticket| {
            ![Fact::Attached, Fact::Ended, Fact::Lost].iter().any(|fact| ticket.is(*fact))
        };
        // The agent has taken the lock for this start.
        if let Some(ticket) = held.iter().find(is_unused) {
            return locks::wait_for_guard(site, ticket).and_then(|()| self.admit());
        }
        require!(held.is_empty() || !self.domain.is_running(), Busy, "{name} runs on this machine");
        // Its QEMU has ended, but the guard keeps the lock.
        let last = held.iter().find(|ticket| !ticket.is(Fact::Ended) && !ticket.is(Fact::Lost));
        let is_revert =
            last.is_some_and(|ticket| merge::is_reverting(ticket, self.domain, Duration::ZERO));
        if let Some(reverted) = last.filter(|ticket| ticket.is(Fact::Reverting) && !is_revert) {
            merge::update_ended(site, self.domain, reverted, None)?;
        }
        for ticket in held.iter().filter(|ticket| last.is_none_or(|last| last.id != ticket.id)) {
            guard::remove_entry(ticket).map(|()| ticket.remove())?;
        }
        require!(
            is_incoming || self.workload.wanted == Wanted::Started,
            Invalid,
            "{name} is under HA, and is to be stopped; start it with {start}",
            start = advice!("lunfs ha start {}", name)
        );
        let claim = self.take_lock(last, is_incoming)?;
        let started = || {
            // With the lock, which a move of the records needs for itself.
            ensure_not_moving(site, name)?;
            if is_revert {
                claim.ticket.note(Fact::Reverting)?;
            }
            if let Some(last) = last {
                // The guard may have removed it.
                drop(last.note(Fact::Ended).and(last.note(Fact::Released)));
            }
            claim.wait_for_guard()?;
            match (is_incoming, is_revert) {
                (true, _) => {
                    merge::forget(self.domain).and_then(|()| snapshots::disown(self.domain))
                }
                (_, true) => Ok(()),
                _ => self.admit(),
            }
        };
        started().inspect_err(|_| drop(claim.ticket.note(Fact::Ended)))
    }

    /// Takes the lock, in place of the ticket of the last QEMU if that is given.
    fn take_lock(&self, last: Option<&Ticket>, is_incoming: bool) -> Result<Claim<'_>> {
        let name = &self.domain.name;
        let mode = if is_incoming { Mode::Joining } else { Mode::Exclusive };
        let mut claim = claim(self.site, self.domain, self.workload, mode)?;
        claim.follow(last);
        match claim.ask_through_hold_off()? {
            Outcome::Granted(_) => Ok(claim),
            Outcome::NoSource => {
                refuse!(Failed, "{name} is under HA, and its source does not hold its lock")
            }
            _ => {
                let holders = locks::holders(self.site, &lock_of(name));
                refuse!(Busy, "{name} is under HA, and runs already: {holders}")
            }
        }
    }

    /// Fails unless this is the stored definition, with its volumes. The lock is held.
    fn admit(&self) -> Result<()> {
        let (name, stored) = (&self.domain.name, merge::update_idle(self.site, self.domain)?);
        let mut needs = self.site.catalog()?.needs.remove(name).unwrap_or_default();
        needs.local.clear();
        let obstacle = || Volumes::default().obstacle(None, &needs).or(missing_state(name, &needs));
        if let Some(why) = refusal(name, &stored, &needs).or_else(|| Some(obstacle()?.text)) {
            refuse!(Failed, "{name} is under HA, and {why}");
        }
        merge::admit(self.domain, &stored, self.xml)
    }
}

/// Stores the last definition, and then lets the guard release the lock.
fn release(site: &Site, ticket: &Ticket, call: &Call<'_>) -> Result<()> {
    let Some(domain) = ticket.order.domain() else { return Ok(()) };
    let (has_run, was_reverting) = (ticket.is(Fact::Attached), ticket.is(Fact::Reverting));
    if ticket.is(Fact::Released) || ticket.is(Fact::Ended) || domain.is_running() {
        return Ok(());
    }
    if call.reason == REVERT && ticket.is(Fact::Held) {
        ticket
            .note(Fact::Attached)
            .and(ticket.note(Fact::Reverting))
            .and(ticket.note(Fact::Released))?;
        let (live, doubt) = (Some(call.xml), Some("a revert to a snapshot".into()));
        let seen = Seen { ticket: Some(ticket), live, is_running: false, doubt };
        return merge::update(site, &domain, &seen).map(drop);
    }
    ticket.note(Fact::Released)?;
    let stored = match call.reason {
        // The images of a failed revert are those of the snapshot.
        "failed" if was_reverting => merge::update_ended(site, &domain, ticket, None),
        "failed" | "migrated" => Ok(()),
        _ if ticket.is(Fact::Arrived) => merge::update_ended(site, &domain, ticket, Some(call.xml)),
        _ => Ok(()),
    };
    // The guard tries again.
    stored.inspect_err(|_| ticket.retract(Fact::Released))?;
    // Without a reason, a revert may follow: the guard waits for a moment.
    if call.reason != "-" || !has_run {
        ticket.note(Fact::Ended)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::fs;

    use lunfs_needs::test_needs;

    use super::*;

    /// The hook took such a domain for one outside HA, and let it start without its lock.
    #[test_needs(root)]
    fn a_domain_whose_marker_cannot_be_read_does_not_start() {
        let xml = "<domain><uuid>1</uuid></domain>";
        let prepare = |name| {
            let call = Call { name, operation: "prepare", reason: "-", xml, is_incoming: false };
            hook(&call, || Err(std::io::ErrorKind::Unsupported.into()))
        };
        fs::create_dir_all(markers::path_of("vm")).unwrap();
        assert!(prepare("vm").is_err());
        prepare("other").unwrap();
        fs::create_dir_all("/var/lib/lunfs/uuids/1").unwrap();
        assert!(prepare("other").is_err());
    }

    /// A workload that had been added again was looked up on the volume that it had once moved to.
    #[test]
    fn the_hook_follows_a_move_only_if_the_old_table_lacks_the_workload() {
        let home = NewHome { moved: [("vm".into(), "/new".into())].into(), ..NewHome::default() };
        let listed =
            Table { workloads: [("vm".into(), Workload::default())].into(), ..Table::default() };
        assert_eq!(moved_to(&home, "vm", || Ok(Table::default())).unwrap(), "/new");
        assert_eq!(moved_to(&home, "vm", || Ok(listed.clone())), None);
        assert_eq!(moved_to(&home, "vm", || anyhow::bail!("no answer")), None);
    }
}
