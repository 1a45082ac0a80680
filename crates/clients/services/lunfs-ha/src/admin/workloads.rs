//! Starts, stops and removes workloads, and activates those of a copy of a volume.

use std::time::{Duration, Instant};

use anyhow::Result;
use lunfs_api::ha::{self, WorkloadState};
use lunfs_client::failure::{refuse, require};
use lunfs_client::terminal::out::errln;
use lunfs_client::wait::poll;
use lunfs_rules::advice;
use lunfs_rules::ha::records::{Catalog, Table, Wanted};
use lunfs_vm::libvirt::{Domain, Xml};
use lunfs_vm::records::{Registry, residence};

use super::add::{ensure_not_moving, ensure_unique};
use super::scope::points_of;
use crate::site::Site;
use crate::snapshots::{self, Snapshots};
use crate::table::{self, Definition};
use crate::{locks, markers, merge, mount_points, rehoming, view, vm_records};

/// How long a command waits for an agent, beyond the time for a shutdown.
const WAIT: Duration = Duration::from_secs(300);
const NOTICE_AFTER: Duration = Duration::from_secs(10);
/// An agent that has just started has no report for up to this long.
const FIRST_REPORT: Duration = Duration::from_secs(10);

/// The state of a workload, which must exist.
pub fn status(site: &Site, name: &str) -> Result<ha::Workload> {
    let mut view = view::read_with(site, |workload| workload == name)?;
    table::get(&mut view.table, name)?;
    Ok(view::summary(&view).workloads.into_iter().find(|row| row.name == name).unwrap_or_default())
}

fn is_lock_free(site: &Site, name: &str) -> Result<bool> {
    Ok(locks::peek(site, &table::lock_of(name))?.is_free)
}

/// Lets the workloads of a copy run. They expect the copy where they had the original.
pub fn activate(site: &Site) -> Result<()> {
    let view = view::read(site)?;
    if !view.is_copy() {
        return Ok(());
    }
    for (name, _) in view.table.workloads.iter().filter(|(_, workload)| workload.is_domain) {
        let uuid = site.read::<Definition>(name)?.uuid();
        ensure_unique(site, name, Some(&Domain { name: name.clone(), uuid }))?;
    }
    site.change_catalog(|catalog| {
        let original = std::mem::replace(&mut catalog.volume, view.volume.clone());
        let identities = catalog.needs.values_mut().flat_map(|needs| needs.volumes.values_mut());
        for identity in identities.filter(|identity| **identity == original) {
            identity.clone_from(&view.volume);
        }
        Ok(())
    })
}

/// Takes a workload out of HA, and returns its last state. A command must be stopped.
pub fn remove(site: &Site, name: &str) -> Result<ha::Workload> {
    rehoming::give_up(site, name)?;
    let last = status(site, name)?;
    let is_free = is_lock_free(site, name)?;
    let table = site.change_table(|table| {
        let workload = table::get(table, name)?;
        let is_stopped = is_free && !workload.is_due();
        require!(
            workload.is_domain || is_stopped || last.state == WorkloadState::Dormant,
            Busy,
            "{name} is a command that may be running; run {stop} first",
            stop = advice!("lunfs ha stop {}", name)
        );
        table.workloads.remove(name);
        Ok(table.clone())
    })?;
    // Before its definition goes: after a crash in between, the record may be a minute behind.
    let leave = |stored: Definition| {
        vm_records::leave(&Registry::open()?, &stored.uuid(), Some(&stored.xml))
    };
    if let Err(why) = site.read_or_default(name).and_then(leave) {
        errln!("the record of {name} follows within a minute: {why:#}");
    }
    remove_records(site, name, &table).map(|()| last)
}

/// Gives a stopped domain another name, with its settings and its rules.
pub fn rename(site: &Site, old: &str, new: &str) -> Result<()> {
    ensure_not_moving(site, old)?;
    ensure_unique(site, new, None)?;
    let table = site.change_table(|table| {
        require!(!table.workloads.contains_key(new), Exists, "HA has a workload {new} already");
        let is_stopped = !table::get(table, old)?.is_due() && is_lock_free(site, old)?;
        require!(is_stopped, Busy, "HA has just started {old}");
        // The table comes last: after a crash before it, these are records that nothing reads.
        let stored: Definition = site.read(old)?;
        site.replace(new, Definition { xml: Xml::parse(&stored.xml)?.with_name(new), ..stored })?;
        site.replace(new, site.read::<Snapshots>(old)?)?;
        locks::reserve(site, &table::lock_of(new))?;
        site.change_catalog(|catalog| {
            let needs = catalog.needs.get(old).cloned().unwrap_or_default();
            catalog.needs.insert(new.into(), needs);
            for rule in catalog.rules.values_mut().filter(|rule| rule.workloads.contains(old)) {
                rule.workloads.insert(new.into());
            }
            Ok(())
        })?;
        let workload = table.workloads.remove(old);
        table.workloads.extend(workload.map(|workload| (new.into(), workload)));
        Ok(table.clone())
    })?;
    remove_records(site, old, &table)?;
    markers::mark(site, &site.stored_domain(new)?)
}

/// Removes what a workload has beside its entry in this table, which has lost that first: after a
/// crash in between, these are records that nothing reads.
fn remove_records(site: &Site, name: &str, table: &Table) -> Result<()> {
    site.change_catalog(|catalog| {
        remove_from_catalog(catalog, name);
        Ok(())
    })?;
    markers::unmark_others(site, table)?;
    site.records::<Definition>()?.remove(name)?;
    site.find::<Snapshots>()?.map(|records| records.remove(name)).transpose()?;
    Ok(())
}

fn remove_from_catalog(catalog: &mut Catalog, name: &str) {
    catalog.needs.remove(name);
    if let Some(home) = &mut catalog.new_home {
        home.leaving.remove(name);
        home.confirmed.remove(name);
        home.moved.remove(name);
    }
    catalog.rules.retain(|_, rule| !rule.workloads.remove(name) || !rule.workloads.is_empty());
}

/// Stores this machine's edits of an idle domain, and fails if its disks are in doubt. With
/// `is_forced`, the doubt ends instead.
pub fn prepare_start(site: &Site, name: &str, is_forced: bool) -> Result<()> {
    view::ensure_no_copy(site)?;
    if !table::get(&mut site.table()?, name)?.is_domain || !is_lock_free(site, name)? {
        return Ok(());
    }
    let domain = Domain { name: name.into(), uuid: site.read::<Definition>(name)?.uuid() };
    residence::ensure_has_not_left(&Registry::open()?, &domain.uuid)?;
    // This machine may have an edit, and no agent that has stored it.
    let Some(why) = merge::update_idle(site, &domain)?.refusal(name) else { return Ok(()) };
    require!(is_forced, Failed, "{name} is not started: {why}");
    site.records()?.update(name, |stored: &mut Definition| Ok(stored.doubt.take())).map(drop)
}

/// The volumes of this machine on which a domain may be a workload, each with those.
fn domains_by_volume() -> Result<Vec<(Site, Vec<String>)>> {
    let mut all = Vec::new();
    for site in mount_points::writable()?.into_iter().map(Site::for_records) {
        let table = site.table()?;
        // Without an agent, this machine would keep the marks of removed workloads.
        markers::unmark_others(&site, &table)?;
        let mut workloads = table.workloads;
        workloads.retain(|_, workload| workload.is_domain);
        if !workloads.is_empty() && !view::is_copy(&site)? {
            all.push((site, workloads.into_keys().collect()));
        }
    }
    Ok(all)
}

/// The only volume that has a domain as a workload. It may be mounted several times.
fn site_of_domain(name: &str) -> Result<Option<Site>> {
    let all = domains_by_volume()?.into_iter();
    let mut having = all.filter(|(_, names)| names.iter().any(|other| other == name));
    let Some((first, _)) = having.next() else { return Ok(None) };
    for (other, _) in having {
        require!(
            other.lease()?.volume == first.lease()?.volume,
            Invalid,
            "{name} is a workload of several volumes; nothing was done. Finish its move, or run \
             `lunfs ha remove` with --volume {}",
            points_of(&[&first, &other])
        );
    }
    Ok(Some(first))
}

/// Brings the record of a domain up to date if that is under HA, with the edits of this machine.
pub fn update_record(registry: &Registry, name: &str) -> Result<()> {
    let Some(site) = vm_records::site_with(registry, name)? else { return Ok(()) };
    let domain = site.stored_domain(name)?;
    if domain.config()?.is_some() && is_lock_free(&site, name)? {
        merge::update_idle(&site, &domain)?;
    }
    vm_records::follow(registry, &site, name)
}

/// If a domain is under HA, gives this machine's libvirt its current definition, and returns its
/// volume. Fails if it runs on another machine.
pub fn fetch_domain(name: &str) -> Result<Option<Site>> {
    let Some(site) = site_of_domain(name)? else { return Ok(None) };
    let domain = Domain { name: name.into(), uuid: site.read::<Definition>(name)?.uuid() };
    markers::mark(&site, &domain)?;
    if domain.is_running() {
        return Ok(Some(site));
    }
    require!(
        is_lock_free(&site, name)?,
        Busy,
        "{name} runs on another machine ({}); nothing was done. Repeat the command there",
        locks::holders(&site, &table::lock_of(name))
    );
    let stored = merge::update_idle(&site, &domain)?;
    if let Some(why) = stored.refusal(name) {
        refuse!(Failed, "nothing was done to {name}: {why}");
    }
    if domain.config()?.is_none() || merge::is_behind(&domain, &stored, false)? {
        // Its list may have a snapshot of the outdated definition.
        snapshots::disown(&domain)?;
        merge::define(&domain, &stored)?;
    }
    Ok(Some(site))
}

/// Fails if an agent is about to start a workload.
pub fn ensure_not_due(site: &Site, name: &str) -> Result<()> {
    require!(
        !table::get(&mut site.table()?, name)?.is_due(),
        Busy,
        "HA keeps {name} running; nothing was done. Run {stop} first",
        stop = advice!("lunfs ha stop {}", name)
    );
    Ok(())
}

/// Stores the wanted state of a workload, and returns its state: with `waits`, once it is reached.
pub fn switch(site: &Site, name: &str, wanted: Wanted, waits: bool) -> Result<ha::Workload> {
    let mut limit = WAIT;
    site.edit(name, |workload| {
        workload.switch(wanted);
        limit += Duration::from_millis(workload.stop_ms);
    })?;
    let began = Instant::now();
    let mut notice = Some(NOTICE_AFTER);
    loop {
        let row = status(site, name)?;
        let is_reached = match wanted {
            Wanted::Started => row.state == WorkloadState::Running,
            _ => has_stopped(site, &row)?,
        };
        if is_reached || !waits {
            return Ok(row);
        }
        if notice.take_if(|after| began.elapsed() > *after).is_some() {
            errln!("waiting for {name}, or for the agent of its machine; see `lunfs ha status`");
        }
        ensure_progress(row, began.elapsed(), limit)?;
        std::thread::sleep(locks::POLL);
    }
}

fn has_stopped(site: &Site, row: &ha::Workload) -> Result<bool> {
    // It may still run during a hold-off.
    Ok(row.host.is_none() && is_lock_free(site, &row.name)?)
}

/// Stops a workload only if its guest shuts down by itself within `limit`, and returns whether it
/// has. Otherwise HA keeps it running, whereas [`switch`] would have it killed.
pub fn shut_down(site: &Site, name: &str, limit: Duration) -> Result<bool> {
    site.change_table(|table| {
        let workload = table::get(table, name)?;
        require!(
            workload.wanted == Wanted::Started || workload.is_stopped_patiently(),
            Busy,
            "HA is stopping it, and may kill it. Wait for that, or run {start}",
            start = advice!("lunfs ha start {}", name)
        );
        workload.stop_patiently();
        Ok(())
    })?;
    let check = || has_stopped(site, &status(site, name)?);
    let stopped = poll(limit, || check().map(|is_off| is_off.then_some(())).transpose());
    let wanted = if matches!(stopped, Some(Ok(()))) { Wanted::Stopped } else { Wanted::Started };
    // After a crash before this, the guest may take any time to shut down, and then stays down.
    site.change_table(|table| {
        let workload = table::get(table, name)?;
        require!(workload.is_stopped_patiently(), Busy, "HA has got another order for it");
        workload.switch(wanted);
        Ok(())
    })?;
    Ok(stopped.transpose()?.is_some())
}

/// Fails unless a workload may still reach its wanted state in time.
fn ensure_progress(row: ha::Workload, waited: Duration, limit: Duration) -> Result<()> {
    let ha::Workload { name, state, error, .. } = row;
    let why = error.unwrap_or_default();
    match state {
        WorkloadState::Failed => refuse!(Failed, "{name} has failed: {why}"),
        WorkloadState::Paused | WorkloadState::Stalled => {
            refuse!(Failed, "{name} makes no progress: {why}. See `lunfs ha status`")
        }
        WorkloadState::Unplaced if waited > FIRST_REPORT => refuse!(
            Failed,
            "no machine can start {name}: {why}. It starts when one can; see `lunfs ha status`"
        ),
        state if waited > limit => {
            refuse!(Failed, "{name} is still {state}; the order stands. See `lunfs ha status`")
        }
        _ => Ok(()),
    }
}
