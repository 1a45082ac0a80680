//! The state of each workload, and what an administrator should know.
//!
//! Invariant: a workload that should run is `Running` or `Moving`, or has a problem.

use super::cause::{Cause, Kind};
use super::placement::{self, Placement};
use super::records::{AGENT_VERSION, Wanted, Workload};
use super::view::{Availability, Member, View};
use crate::advice;

/// The state of a workload.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum State {
    /// It makes progress.
    Running,
    /// It is about to run, or waits for its lock.
    Starting,
    /// It changes its machine.
    Moving,
    /// It shuts down.
    Stopping,
    /// It is down, as wanted.
    Stopped,
    /// It has used up its attempts.
    Failed,
    /// No machine can start it.
    Unplaced,
    /// Its machine is silent, or has no agent.
    Unknown,
    /// It has a process, but makes no progress.
    Stalled,
    /// It has a process, and was paused on request.
    Paused,
    /// It belongs to the volume of which this one is a copy.
    Dormant,
}

/// A workload and its state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Standing {
    /// Its name.
    pub name: String,
    /// Its state.
    pub state: State,
    /// Where it runs.
    pub host: Option<String>,
    /// Why it should run and makes no progress.
    pub cause: Option<Cause>,
}

/// Something that an administrator should know.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Problem {
    /// Its name for programs, one of [`CODES`].
    pub code: &'static str,
    /// A workload is down or runs twice until someone acts.
    pub is_critical: bool,
    /// What is wrong. Only what follows a colon may name files.
    pub what: String,
    /// What to do.
    pub advice: String,
}

/// The codes of all problems.
pub const CODES: [&str; 17] = [
    "ha_failed",
    "ha_unplaced",
    "ha_stalled",
    "ha_unguarded",
    "ha_pending",
    "ha_paused",
    "ha_no_agent",
    "ha_no_libvirt",
    "ha_no_reserve",
    "ha_rule_broken",
    "ha_unfenced",
    "ha_local_state",
    "ha_rejected",
    "ha_copy",
    "ha_moving",
    "ha_old_agent",
    "ha_same_name",
];

fn warning(code: &'static str, what: String, advice: impl Into<String>) -> Problem {
    Problem { code, is_critical: false, what, advice: advice.into() }
}

fn critical(code: &'static str, what: String, advice: impl Into<String>) -> Problem {
    Problem { is_critical: true, ..warning(code, what, advice) }
}

/// The states of all workloads, by name.
pub fn standings(view: &View) -> Vec<Standing> {
    let (members, plan, is_copy) = (view.members(), view.plan(), view.is_copy());
    let standing = |(name, workload): (&String, &Workload)| {
        let on = members.iter().filter(|member| !is_copy && member.running.contains(name.as_str()));
        let on: Vec<_> = on.collect();
        let (state, cause) = match on[..] {
            _ if is_copy => (State::Dormant, None),
            [] => state_while_down(workload, plan.iter().find(|placement| placement.name == *name)),
            [on] => state_on(view, name, on),
            _ if workload.wanted != Wanted::Started => (State::Stopping, None),
            _ => {
                let mut states = on.iter().map(|on| state_on(view, name, on));
                let stalled =
                    states.find(|(state, _)| matches!(state, State::Stalled | State::Paused));
                stalled.unwrap_or((State::Moving, None))
            }
        };
        let host = on.first().map(|member| member.host.into());
        Standing { name: name.clone(), state, host, cause }
    };
    view.table.workloads.iter().map(standing).collect()
}

fn state_while_down(workload: &Workload, placement: Option<&Placement>) -> (State, Option<Cause>) {
    let error = workload.error.as_deref().unwrap_or_default();
    match placement.and_then(|placement| placement.cause.clone()) {
        _ if workload.wanted != Wanted::Started => (State::Stopped, None),
        _ if workload.has_failed() => (State::Failed, Some(Cause::new(Kind::StartFailed, error))),
        Some(cause) => (State::Unplaced, Some(cause)),
        None => (State::Starting, Some(Cause::new(Kind::Starting, "it waits for its start"))),
    }
}

fn state_on(view: &View, name: &str, on: &Member<'_>) -> (State, Option<Cause>) {
    let workload = &view.table.workloads[name];
    let guarded = view.roster(on.mount).and_then(|roster| roster.workloads.get(name));
    let is_listed = on.report.is_some_and(|report| report.running.contains(name));
    let is_starting = on.report.is_some_and(|report| report.starting.contains(name)) || !is_listed;
    let due = |kind, text| (workload.wanted == Wanted::Started).then(|| Cause::new(kind, text));
    match (on.availability, guarded.and_then(Option::clone)) {
        (Availability::Down, _) => (State::Unknown, due(Kind::HostSilent, "its machine is silent")),
        (_, Some(cause)) if workload.wanted == Wanted::Started && cause.kind != Kind::Starting => {
            (if cause.kind == Kind::Paused { State::Paused } else { State::Stalled }, Some(cause))
        }
        (Availability::NoAgent, _) => {
            (State::Unknown, due(Kind::NoAgent, "its machine has no agent"))
        }
        _ if workload.wanted != Wanted::Started => (State::Stopping, None),
        (_, cause) if is_starting || cause.is_some() => {
            (State::Starting, due(Kind::Starting, "it is being started"))
        }
        _ if workload.move_to.is_some() => (State::Moving, None),
        _ => (State::Running, None),
    }
}

/// What is wrong, worst first.
pub fn problems(view: &View, standings: &[Standing]) -> Vec<Problem> {
    if view.is_copy() {
        let what = "this volume is a copy, so its workloads do not run here".into();
        let advice = "if it replaces its original, run `lunfs ha activate`; `lunfs ha remove NAME` \
                      forgets a workload";
        return vec![warning("ha_copy", what, advice)];
    }
    let mut all: Vec<_> = standings.iter().filter_map(of_workload).collect();
    all.extend(view.members().iter().flat_map(|member| of_member(view, member)));
    all.extend(of_reserve(view).chain(of_rules(view)).chain(of_devices(view)));
    all.extend(of_local_state(view).chain(of_new_home(view)));
    all.sort_by_key(|problem| !problem.is_critical);
    all
}

fn of_new_home(view: &View) -> Option<Problem> {
    let home = view.catalog.new_home.as_ref()?;
    let (names, point) = (Vec::from_iter(home.pending(&view.table)).join(", "), &home.point);
    let risk = if home.leaving.is_empty() { "" } else { ", and some are not restarted until then" };
    let what = format!("the records of {names} have yet to move to {point}{risk}");
    let advice = "repeat `lunfs ha move-records` where they run, which says what it waits for";
    (!names.is_empty()).then(|| warning("ha_moving", what, advice))
}

fn of_workload(Standing { name, state, host, cause }: &Standing) -> Option<Problem> {
    let (Cause { kind, text }, host) = (cause.as_ref()?, host.as_deref().unwrap_or_default());
    let advice = advice(*kind, name);
    Some(match state {
        State::Failed => critical("ha_failed", format!("{name} has failed: {text}"), advice),
        State::Unplaced => critical("ha_unplaced", format!("{name} is down: {text}"), advice),
        State::Stalled => {
            let what = format!("{name} makes no progress on host {host}: {text}");
            critical("ha_stalled", what, advice)
        }
        State::Paused => warning("ha_paused", format!("{name} is paused on host {host}"), advice),
        _ => warning("ha_pending", format!("{name} is not known to run yet: {text}"), advice),
    })
}

fn advice(kind: Kind, name: &str) -> String {
    match kind {
        Kind::NoAgent => "bring a machine back, start lunfs-ha, or undo an evacuation".into(),
        Kind::NoMemory => "free memory, stop workloads, or bring a machine back".into(),
        Kind::NoLibvirt => "start libvirt there".into(),
        Kind::NoVolume => format!(
            "run `lunfs status` there, and mount the volume; if another one has replaced it on \
             purpose, run {add}",
            add = advice!("lunfs ha add {}", name)
        ),
        Kind::NoFile => {
            "move the file to a volume, or give that machine the same file or pool".into()
        }
        Kind::NoLock | Kind::Unrecorded => "free space on the volume; see `lunfs status`".into(),
        Kind::Namesake => "rename or undefine the other domain".into(),
        Kind::OtherSite => "see `lunfs status`, which names that site and the cure".into(),
        Kind::Rule => "bring a machine back, or change the rule: `lunfs ha rule list`".into(),
        Kind::StartFailed => format!(
            "remove the cause, then run {start}",
            start = advice!("lunfs ha start {}", name)
        ),
        Kind::Paused => format!(
            "run {resume} there, or `virsh dompmwakeup`",
            resume = advice!("virsh resume {}", name)
        ),
        Kind::Busy => {
            format!("see {domjobinfo} there", domjobinfo = advice!("virsh domjobinfo {}", name))
        }
        Kind::IoError => "free space or mend the storage; the agent then resumes it".into(),
        Kind::Crashed | Kind::DeadDisk => {
            "an agent on its machine restarts it once a machine can start it".into()
        }
        Kind::DiskWaits => "`lunfs status` on its machine says why".into(),
        Kind::HostSilent | Kind::Starting | Kind::Other => {
            "wait; `lunfs ha status` and `lunfs locks` show what it waits for".into()
        }
    }
}

fn of_member(view: &View, member: &Member<'_>) -> Vec<Problem> {
    let (mut all, host) = (Vec::new(), member.host);
    if member.availability == Availability::NoAgent {
        let what = format!("the HA agent of host {host} does not run, or its clock is wrong");
        let advice = "run `systemctl start lunfs-ha` there, and check its clock";
        all.push(warning("ha_no_agent", what, advice));
    }
    let Some(report) = member.report.filter(|report| view.is_current(report)) else { return all };
    for name in &report.unguarded {
        let what = format!("{name} runs on host {host} without its lock");
        let advice = "`lunfs locks` names the holder: end one of the two copies";
        all.push(critical("ha_unguarded", what, advice));
    }
    let has_domain = member.running.iter().any(|name| view.table.workloads[*name].is_domain);
    if let Some(Cause { kind, text }) = report.libvirt.as_ref().filter(|_| has_domain) {
        let what = format!("the domains of host {host} cannot be moved or restarted there: {text}");
        all.push(warning("ha_no_libvirt", what, advice(*kind, "")));
    }
    for (name, why) in &report.rejected {
        let what = format!("the stored definition of {name} may not work on host {host}: {why}");
        let advice = format!(
            "remove the cause, or run {add} there",
            add = advice!("lunfs ha add --redefine {}", name)
        );
        all.push(warning("ha_rejected", what, advice));
    }
    if report.version < AGENT_VERSION {
        let what = format!("the HA agent of host {host} is older than 0.7.0, and ignores settings");
        all.push(warning("ha_old_agent", what, "run `systemctl restart lunfs-ha` there"));
    }
    if report.has_namesake {
        let what = format!("host {host} has the name of another machine");
        all.push(warning("ha_same_name", what, "mount it with a name of its own"));
    }
    all
}

fn of_reserve(view: &View) -> impl Iterator<Item = Problem> {
    let mut machines = view.machines();
    let is_wanted = |name: &str| view.table.workloads[name].wanted == Wanted::Started;
    machines.iter_mut().for_each(|on| on.running.retain(|workload| is_wanted(&workload.name)));
    // Equivalent mutation (with true): the loss of an idle machine strands nothing.
    let busy: Vec<_> = machines.iter().filter(|on| !on.running.is_empty()).cloned().collect();
    busy.into_iter().filter_map(move |on| {
        let mut stranded = placement::after_loss(&on.name, &machines, &view.catalog.rules);
        stranded.retain(|placement| placement.cause.is_some());
        let Placement { name, cause: Some(cause), .. } = stranded.first()? else { return None };
        let what = format!(
            "if host {} failed, {} of its workloads, such as {name}, would stay down: {}",
            on.name,
            stranded.len(),
            cause.text
        );
        Some(warning("ha_no_reserve", what, advice(cause.kind, name)))
    })
}

fn of_rules(view: &View) -> impl Iterator<Item = Problem> {
    let hosts = view.hosts();
    view.catalog.rules.iter().filter_map(move |(name, rule)| {
        let describe = |(workload, host)| format!("{workload} on {host}");
        let broken = rule.broken_by(&hosts).into_iter().map(describe);
        let broken = Some(Vec::from_iter(broken).join(", ")).filter(|list| !list.is_empty())?;
        let advice = "`lunfs ha balance` migrates domains to mend it, if a machine has room";
        Some(warning("ha_rule_broken", format!("the rule {name} is broken by {broken}"), advice))
    })
}

fn of_local_state(view: &View) -> impl Iterator<Item = Problem> {
    view.table.workloads.keys().filter_map(|name| {
        let state = view.catalog.needs.get(name)?.state_at_risk()?;
        let what = format!("{name} has a TPM or UEFI variables that no other machine has: {state}");
        let advice = format!(
            "move that to a volume as docs/ha.md says, or run {add}",
            add = advice!("lunfs ha add {} --local-state", name)
        );
        Some(warning("ha_local_state", what, advice))
    })
}

fn of_devices(view: &View) -> impl Iterator<Item = Problem> {
    let known =
        view.catalog.needs.iter().filter(|(name, _)| view.table.workloads.contains_key(*name));
    known.filter(|(_, needs)| needs.allows_unfenced != Some(true)).filter_map(|(name, needs)| {
        let what = format!("{name} has a device that nothing fences: {}", needs.unfenced.first()?);
        let advice = format!(
            "remove it, or run {add}",
            add = advice!("lunfs ha add {} --unfenced-devices", name)
        );
        Some(warning("ha_unfenced", what, advice))
    })
}
