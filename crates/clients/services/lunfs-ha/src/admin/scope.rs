//! The volumes that a command concerns: those of a machine, or the one that has a workload.
//!
//! Invariant: a volume that cannot be read is never taken for one without workloads.

use anyhow::{Context, Result};
use lunfs_api::ha::{Problem, Summary};
use lunfs_client::failure::refuse;
use lunfs_client::location::shown;

use crate::site::Site;
use crate::view;

/// The only one of these volumes that satisfies `has`, if any. A copy counts only if no other does.
pub fn find<'s>(
    sites: &'s [Site],
    what: &str,
    has: impl Fn(&Site) -> Result<bool>,
) -> Result<Option<&'s Site>> {
    if let [only] = sites {
        return Ok(Some(only));
    }
    let mut originals = Vec::new();
    let mut copies = Vec::new();
    let mut unread = Ok(None);
    for site in sites {
        match has(site).and_then(|has| has.then(|| view::is_copy(site)).transpose()) {
            Ok(Some(false)) => originals.push(site),
            Ok(Some(true)) => copies.push(site),
            Ok(None) => {}
            Err(why) => {
                let point = shown(&site.point);
                unread =
                    Err(why.context(format!("{point} may have {what}; name one with --volume")));
            }
        }
    }
    match (&originals[..], &copies[..]) {
        ([only], _) => Ok(Some(only)),
        ([], []) => unread,
        ([], [only]) => unread.map(|_| Some(*only)),
        ([], several) | (several, _) => {
            refuse!(
                Invalid,
                "several volumes have {what}: name {} with --volume",
                points_of(several)
            )
        }
    }
}

/// The mount points of volumes, for people.
pub fn points_of(sites: &[&Site]) -> String {
    Vec::from_iter(sites.iter().map(|site| shown(&site.point))).join(" or ")
}

/// The volume that has the records of a workload, if any.
pub fn with_workload<'s>(sites: &'s [Site], name: &str) -> Result<Option<&'s Site>> {
    find(sites, &format!("a workload {name}"), |site| {
        Ok(site.table()?.workloads.contains_key(name))
    })
}

/// Whether no volume has a workload of this name.
pub fn is_new(sites: &[Site], name: &str) -> Result<bool> {
    let Some(site) = with_workload(sites, name)? else { return Ok(true) };
    Ok(!site.table()?.workloads.contains_key(name))
}

/// The volume of a workload that must exist.
pub fn of_workload<'s>(sites: &'s [Site], name: &str) -> Result<&'s Site> {
    let unknown = || format!("there is no workload {name}; `lunfs ha status` lists them");
    with_workload(sites, name)?.with_context(unknown)
}

/// The state of HA on all these volumes. One of several that cannot be read is a problem.
pub fn summary(sites: &[Site]) -> Result<Summary> {
    let mut all = Summary::default();
    for site in sites {
        match view::read(site) {
            Ok(view) => merge(&mut all, view::summary(&view)),
            Err(why) if sites.len() == 1 => return Err(why),
            Err(why) => all.problems.push(Problem {
                code: "ha_unreadable".into(),
                is_critical: true,
                what: format!("the workloads of {} are unknown: {why:#}", shown(&site.point)),
                advice: "`lunfs status` says what is wrong with that volume".into(),
            }),
        }
    }
    all.workloads.sort_by(|one, other| one.name.cmp(&other.name));
    all.problems.sort_by_key(|problem| !problem.is_critical);
    Ok(all)
}

/// A machine is active only if it is so on all its volumes.
fn merge(all: &mut Summary, Summary { workloads, machines, problems }: Summary) {
    all.workloads.extend(workloads);
    for machine in machines {
        let Some(known) = all.machines.iter_mut().find(|known| known.host == machine.host) else {
            all.machines.push(machine);
            continue;
        };
        known.workloads += machine.workloads;
        if known.state == "active" {
            known.state = machine.state;
        }
    }
    for problem in problems {
        if all.problems.iter().all(|known| known.what != problem.what) {
            all.problems.push(problem);
        }
    }
}
