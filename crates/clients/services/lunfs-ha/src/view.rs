//! Reads the state of HA into a [`View`], and turns its meaning into the records of the API.

use std::collections::BTreeSet;

use anyhow::Result;
use lunfs_api::ha::{self, Lease, Summary, WorkloadState};
use lunfs_client::failure::require;
use lunfs_rules::ha::cause::Kind;
use lunfs_rules::ha::health::{self, Standing, State};
use lunfs_rules::ha::view::{Availability, Lock, Member, View};
use lunfs_sys::now_ms;

use crate::locks;
use crate::machines::{Machines, mount_of_peer};
use crate::site::Site;
use crate::table::lock_of;

/// Reads the locks of workloads.
pub(crate) fn read_locks(site: &Site, view: &mut View, names: BTreeSet<String>) -> Result<()> {
    for name in names {
        // One that cannot be read counts as free, so that an agent asks for it and reports the
        // error, and goes on with the others. Only that request could start a workload.
        let damaged = |_| site.lease().map(|_| Lock { is_free: true, ..Lock::default() });
        let lock = locks::peek(site, &lock_of(&name)).or_else(damaged)?;
        view.locks.insert(name, lock);
    }
    Ok(())
}

/// Takes over what the daemon knows. Returns whether the mounts have changed.
pub(crate) fn set_lease(view: &mut View, lease: &Lease) -> bool {
    let mount = |peer: &ha::Peer| (mount_of_peer(peer), peer.is_alive);
    (view.volume, view.is_resignatured) = (lease.volume.clone(), lease.is_resignatured);
    view.now_ms = now_ms();
    let mounts = lease.mounts.iter().map(mount).collect();
    std::mem::replace(&mut view.mounts, mounts) != view.mounts
}

/// Reads everything, with the locks of the workloads that `has_lock` chooses, and those in doubt.
pub fn read_with(site: &Site, has_lock: impl Fn(&str) -> bool) -> Result<View> {
    let mut view = View { table: site.table()?, catalog: site.catalog()?, ..View::default() };
    let mut machines = Machines::default();
    machines.read(site)?;
    let lease = site.lease()?;
    set_lease(&mut view, &lease);
    machines.show(&mut view, &lease);
    let mut names = view.unconfirmed();
    names.extend(view.table.workloads.keys().filter(|name| has_lock(name)).cloned());
    read_locks(site, &mut view, names).map(|()| view)
}

/// Reads everything.
pub fn read(site: &Site) -> Result<View> {
    read_with(site, |_| true)
}

/// Whether the workloads of this volume belong to its original.
pub(crate) fn is_copy(site: &Site) -> Result<bool> {
    let is_own = site.catalog()?.volume == site.lease()?.volume;
    Ok(!is_own && read(site)?.is_copy())
}

/// Fails if the workloads of this volume belong to its original.
pub fn ensure_no_copy(site: &Site) -> Result<()> {
    require!(
        !is_copy(site)?,
        Invalid,
        "the volume at {} is a copy, whose workloads run on its original. If it replaces that, run \
         `lunfs ha activate`",
        site.point.display()
    );
    Ok(())
}

fn workload(view: &View, Standing { name, state, host, cause }: &Standing) -> ha::Workload {
    let workload = &view.table.workloads[name];
    let is_shown = matches!(state, State::Unplaced | State::Stalled | State::Paused);
    let text = cause.as_ref().filter(|_| is_shown).map(|cause| cause.text.clone());
    ha::Workload {
        name: name.clone(),
        kind: if workload.is_domain { "domain" } else { "command" }.into(),
        state: WorkloadState::from(format!("{state:?}").to_lowercase().as_str()),
        host: host.clone(),
        priority: workload.priority,
        memory: workload.memory,
        error: text.or(workload.error.clone()),
        cause: cause.as_ref().map(|cause| Kind::name(cause.kind).into()),
    }
}

fn machine(member: &Member<'_>) -> ha::Machine {
    let state = match member.availability {
        Availability::Active => "active",
        Availability::Evacuated => "evacuated",
        Availability::NoAgent => "no_agent",
        Availability::Down => "down",
    };
    let [memory, free, pressure] =
        member.report.map_or([0; 3], |report| [report.memory, report.free, report.pressure / 10]);
    let (host, state, workloads) = (member.host.into(), state.into(), member.running.len());
    ha::Machine { host, state, memory, free, pressure, workloads }
}

/// The states of all workloads and machines, and what is wrong.
pub fn summary(view: &View) -> Summary {
    let standings = health::standings(view);
    let problem = |health::Problem { code, is_critical, what, advice }| ha::Problem {
        code: code.into(),
        is_critical,
        what,
        advice,
    };
    Summary {
        workloads: standings.iter().map(|standing| workload(view, standing)).collect(),
        machines: view.members().iter().filter(|_| !view.is_copy()).map(machine).collect(),
        problems: health::problems(view, &standings).into_iter().map(problem).collect(),
    }
}
