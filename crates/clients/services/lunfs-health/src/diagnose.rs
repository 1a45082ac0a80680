//! The problems of a mount's daemon, its storage, the other hosts and its space.

use std::cmp::Reverse;

use lunfs_api::reply::{
    ClaimFailure, Counters, Export, Fullness, Host, HostState, MountState, Overview, Properties,
    Reserved,
};
use lunfs_api::watch::Status;
use lunfs_rules::advice;
use lunfs_rules::rejoin::STABLE;
use lunfs_sys::run::rejoin::{Rejoin, synced_data};

use crate::facts::{Facts, LunPath, Observation};
use crate::problem::{Level, Problem};

/// Heartbeats that a host may miss before it counts as silent.
const MISSED_HEARTBEATS_MAX: u64 = 3;
/// Silence beyond its timeout, in usual timeouts, after which a takeover is overdue.
const OVERDUE: u64 = 2;
/// The time for the replay of a claimed host, after which its takeover counts as stuck.
const REPLAY_MAX_MS: u64 = 60_000;

const LOG: &str = "the log (in the journal or /run/lunfs/log)";
const UNKNOWN_CAUSE: &str = "its daemon has died, has fenced itself, or was taken over";
const CHECK_STORAGE: &str = "check the storage and its network (`multipath -ll`, `dmesg`)";

/// The problems of the mount at `point`, the worst first.
pub fn diagnose(point: &str, observation: &Observation) -> Vec<Problem> {
    let problem = match observation {
        Observation::Answered(facts) => return of_facts(point, facts),
        Observation::NotMounted => Level::Critical.problem(
            "not_mounted",
            "no lunfs volume is mounted there",
            format!(
                "mount it; if it is in /etc/fstab, with {mount}",
                mount = advice!("mount {}", point)
            ),
        ),
        Observation::Sealed => Level::Critical.problem(
            "not_mounted",
            "no lunfs volume is mounted there, and an interrupted restart has left the directory \
             immutable",
            format!(
                "mount it, which ends that; or run {chattr}",
                chattr = advice!("chattr -i {}", point)
            ),
        ),
        Observation::Awaited(state) => of_awaited_mount(point, state),
        Observation::Dead(cause, rejoin) => of_dead_mount(point, cause.as_deref(), rejoin.as_ref()),
        Observation::Hung => Level::Critical.problem(
            "daemon_hung",
            "its daemon does not respond; other hosts will take it over",
            format!(
                "check whether the process is stopped or the machine overloaded; {force} ends it",
                force = advice!("lunfs unmount --force {}", point)
            ),
        ),
        Observation::Unreachable(why) => {
            Level::Unknown.problem("unreachable", why, "try again, as root if access is denied")
        }
    };
    vec![problem]
}

fn of_awaited_mount(point: &str, state: &Rejoin) -> Problem {
    let advice = match state {
        Rejoin::Waiting(_) => format!(
            "if an error is named, fix that; otherwise {CHECK_STORAGE}. After a change of \
             /etc/fstab, run `systemctl daemon-reload`. {unmount} ends the wait",
            unmount = advice!("lunfs unmount {}", point)
        ),
        Rejoin::Refused(refusal) => {
            format!("{}. Then run {mount}", refusal.advice(), mount = advice!("mount {}", point))
        }
        _ => format!("read {LOG}, then run {mount}", mount = advice!("mount {}", point)),
    };
    Level::Critical.problem("not_mounted", state.without_mount(), advice)
}

fn of_dead_mount(point: &str, cause: Option<&str>, rejoin: Option<&Rejoin>) -> Problem {
    let what = format!("{}; {}", cause.unwrap_or(UNKNOWN_CAUSE), synced_data(rejoin));
    let what = match rejoin {
        Some(Rejoin::Done { .. }) | None => what,
        Some(rejoin) => format!("{what}; {rejoin}"),
    };
    let advice = match rejoin {
        Some(Rejoin::Waiting(_)) => {
            format!(
                "wait, or {CHECK_STORAGE}; {unmount} ends the wait",
                unmount = advice!("lunfs unmount {}", point)
            )
        }
        Some(Rejoin::Refused(refusal)) => format!(
            "{}. Then run {unmount}, and mount and export again",
            refusal.advice(),
            unmount = advice!("lunfs unmount {}", point)
        ),
        _ => format!(
            "read {LOG}, run {unmount}, then mount and export again",
            unmount = advice!("lunfs unmount {}", point)
        ),
    };
    Level::Critical.problem("dead_mount", what, advice)
}

fn of_rejoin(facts: &Facts) -> Option<Problem> {
    let minutes = facts.rejoined.filter(|ago| *ago < STABLE)?.as_secs() / 60;
    Some(Level::Warning.problem(
        "rejoined",
        format!("this host was fenced, and has rejoined by itself {minutes} min ago"),
        format!("find the cause in {LOG}, and restart the programs that had files open"),
    ))
}

fn of_facts(point: &str, facts: &Facts) -> Vec<Problem> {
    let info = facts.info.as_ref();
    let mut problems = Vec::new();
    problems.extend(of_thin_pool(&facts.watch));
    problems.extend(of_separate_reservations(&facts.watch));
    problems.extend(of_daemon(point, facts));
    problems.extend(info.and_then(of_reservation).or_else(|| of_earlier_loss(&facts.watch)));
    problems.extend(of_paths(facts));
    problems.extend(of_kept_claims(point, &facts.counters));
    problems.extend(facts.hosts.iter().filter_map(|host| of_host(host, &info?.properties)));
    problems.extend(of_exports(point, &facts.exports));
    if problems.is_empty() {
        problems.extend(of_waits(&facts.watch));
    }
    problems.extend(of_unchecked(facts));
    problems.extend(of_rejoin(facts));
    problems.extend(of_settings(facts));
    problems.extend(info.and_then(|info| of_space(point, &info.mount)));
    problems.extend(of_lagging_space(&facts.watch));
    problems.extend(info.and_then(|info| of_version(point, &info.mount)));
    problems.sort_by_key(|problem| Reverse(problem.level));
    problems
}

fn of_thin_pool(watch: &Status) -> Option<Problem> {
    (watch.pool_full == Some(true)).then(|| {
        Level::Critical.problem(
            "pool_full",
            "the array's thin pool is full, so writes that need space wait; nothing is lost",
            "extend the pool on the array: the VMs resume by themselves. Deleting files of this \
             volume frees no space there",
        )
    })
}

/// Settings that work until the array or its paths fail.
fn of_settings(Facts { watch, no_queueing, .. }: &Facts) -> impl Iterator<Item = Problem> {
    let locking = watch.unsound_locking.as_ref().map(|why| {
        Level::Warning.problem(
            "locking_unsound",
            format!("the volume locks by compare-and-write, but {why}"),
            "upgrade all machines, unmount everywhere and run `lunfs tune --locking intents`",
        )
    });
    let queueing = no_queueing.as_ref().map(|warning| {
        Level::Warning.problem("no_queueing", "I/O fails if all paths stay down", warning)
    });
    locking.into_iter().chain(queueing)
}

/// A long wait that no other problem explains.
fn of_waits(watch: &Status) -> Option<Problem> {
    let wait = watch.waits.first()?;
    Some(Level::Warning.problem("waiting", format!("its daemon is {wait}"), format!("read {LOG}")))
}

/// A check that could not be made must not pass. A failure of the daemon is a problem already, and
/// has probably caused these.
fn of_unchecked(facts: &Facts) -> impl Iterator<Item = Problem> {
    let unexplained = facts.unchecked.iter().filter(|_| facts.failure.is_none());
    unexplained.map(|why| {
        Level::Unknown.problem(
            "query_failed",
            why,
            format!("try again; if it stays so, read {LOG}"),
        )
    })
}

/// A clause about the cause of a stall, and where to look for it.
fn cause_of_stall(paths: &[LunPath]) -> (&'static str, &'static str) {
    match !paths.is_empty() && paths.iter().all(LunPath::is_working) {
        true => (
            "; all paths run, so they failed only seconds ago, or the array does not answer",
            "look for a failover, an overload or a hung command in the array's log, and for \
             timeouts in `dmesg`",
        ),
        false => ("", CHECK_STORAGE),
    }
}

fn of_daemon(point: &str, Facts { info, failure, paths, watch, .. }: &Facts) -> Option<Problem> {
    let (cause, check) = cause_of_stall(paths);
    let mount = info.as_ref().map(|info| &info.mount);
    // The newest wait is the most specific.
    let cause = watch.waits.last().map_or(cause.to_owned(), |wait| format!("{cause}; {wait}"));
    if let Some(why) = mount.and_then(|mount| mount.stopped.as_ref()) {
        return Some(Level::Critical.problem(
            "stopped",
            format!("this host has stopped writing: {why}"),
            format!(
                "read {LOG}, run {unmount}, then mount and export again",
                unmount = advice!("lunfs unmount {}", point)
            ),
        ));
    }
    if mount.is_some_and(|mount| mount.lease_expired) {
        return Some(Level::Critical.problem(
            "lease_expired",
            format!("this host lacks a heartbeat or its key, so all its I/O waits{cause}"),
            format!("{check}; the host resumes unless another has taken it over"),
        ));
    }
    match failure {
        Some(e) if e.is_timeout() => Some(Level::Critical.problem(
            "storage_stalled",
            format!("its daemon runs, but waits for the storage{cause}"),
            format!("{check}; `waiting` in {LOG} says for what"),
        )),
        Some(e) => {
            Some(Level::Unknown.problem("query_failed", e.full_message(), format!("read {LOG}")))
        }
        None if mount.is_none_or(|mount| mount.fullness.is_none()) => Some(Level::Unknown.problem(
            "space_unknown",
            "the free space could not be read within a second",
            format!("try again; if it stays so, {check}"),
        )),
        None => None,
    }
}

fn of_reservation(info: &Overview) -> Option<Problem> {
    let reservation = info.reservation.as_ref()?;
    let is_listed =
        reservation.machines.iter().any(|machine| Some(&machine.key) == info.mount.key.as_ref());
    let what = match reservation.reserved() {
        Reserved::Unknown(why) => {
            let what = format!("the array does not report its reservation: {why}");
            return Some(Level::Warning.problem("reservation_unknown", what, CHECK_STORAGE));
        }
        Reserved::No => "the LUN has lost its reservation, so fenced machines can write",
        Reserved::Yes if is_listed => return None,
        Reserved::Yes => "the array does not list the key of this machine, and refuses its writes",
    };
    let advice = format!(
        "hosts renew both within seconds, unless they were fenced: read {LOG}. Power off fenced \
         machines, and find what cleared the reservation"
    );
    Some(Level::Critical.problem("reservation_lost", what, advice))
}

fn of_separate_reservations(watch: &Status) -> Option<Problem> {
    Some(Level::Critical.problem(
        "separate_reservations",
        watch.separate_reservations.as_ref()?,
        "a takeover could corrupt the volume: unmount it on all machines but one. Then connect all \
         to the same gateway or site only, or make the array share its reservations",
    ))
}

fn of_earlier_loss(watch: &Status) -> Option<Problem> {
    let minutes = watch.reservation_lost_ms? / 60_000;
    Some(Level::Warning.problem(
        "reservation_renewed",
        format!("the array lost its reservation {minutes} min ago; it has been renewed"),
        "find out whether the array has restarted. If a fenced machine was still running then, \
         power it off and run `lunfs check`. This is shown for an hour",
    ))
}

fn of_paths(Facts { info, paths, .. }: &Facts) -> Option<Problem> {
    let failed = paths.iter().filter(|path| !path.is_working());
    let mut lost: Vec<String> =
        failed.map(|LunPath { device, state }| format!("{device} is {state}")).collect();
    let working = paths.len() - lost.len();
    let reservation = info.as_ref().and_then(|info| info.reservation.as_ref());
    let most = reservation.map_or(0, |reservation| reservation.devices_max);
    let removed = most.saturating_sub(paths.len());
    if removed > 0 {
        lost.push(format!("{removed} removed since the mount"));
    }
    let (level, left) = match working {
        _ if lost.is_empty() => return None,
        0 => (Level::Critical, "no path to the LUN works".to_owned()),
        _ => (
            Level::Warning,
            format!("only {working} of {} paths to the LUN work", most.max(paths.len())),
        ),
    };
    Some(level.problem("paths_lost", format!("{left}: {}", lost.join(", ")), CHECK_STORAGE))
}

fn of_kept_claims(point: &str, counters: &Counters) -> Option<Problem> {
    (counters.claims_kept > 0).then(|| {
        Level::Critical.problem(
            "takeover_stuck",
            "a write failed while this host took over another, whose files stay locked",
            format!(
                "fix the storage, then {unmount}: another host recovers both",
                unmount = advice!("lunfs unmount {}", point)
            ),
        )
    })
}

fn of_host(host: &Host, volume: &Properties) -> Option<Problem> {
    let (slot, state) = (host.slot, &host.state);
    if *state == HostState::Corrupt {
        return Some(Level::Critical.problem(
            "slot_damaged",
            format!("slot {slot} is damaged, so its host cannot be taken over"),
            "unmount everywhere, save an image of the volume, and run `lunfs check --repair`",
        ));
    }
    let monitored = host.monitored.as_ref()?;
    let silence = monitored.silence_ms.filter(|_| host.is_self != Some(true)).unwrap_or(0);
    let is_silent = silence > MISSED_HEARTBEATS_MAX * u64::from(volume.pulse_ms);
    if matches!(state, HostState::Live | HostState::Joining) && !is_silent {
        return None;
    }
    let name = format!("host {} (slot {slot})", host.name().unwrap_or_default());
    if let Some((why, advice)) = takeover_failure(&monitored.claim_failure) {
        let what = format!("the takeover of {name} has failed: {why}; its files are unavailable");
        return Some(Level::Critical.problem("takeover_failed", what, advice));
    }
    if let Some(left) = monitored.late_writes_ms {
        return Some(Level::Warning.problem(
            "late_writes",
            format!(
                "{name} is fenced; its takeover waits {} s more for writes that the array may \
                 still hold",
                left.div_ceil(1000)
            ),
            "wait; only its files are unavailable meanwhile",
        ));
    }
    let seconds = silence / 1000;
    let claim_ms = u64::from(volume.claim_ms);
    let timeout_ms = monitored.timeout_ms.unwrap_or(0).max(claim_ms);
    let find_cause =
        "wait a few seconds; then find the cause in that host's log, and mount it again";
    let takeover_max_ms = timeout_ms + volume.late_writes_ms.unwrap_or(0) + REPLAY_MAX_MS;
    Some(match state {
        HostState::Claimed if silence > takeover_max_ms => Level::Critical.problem(
            "takeover_stuck",
            format!("the takeover of {name} has not ended after {seconds} s"),
            "its files are unavailable; look for `claim_kept` and `fence_failed` in the other logs",
        ),
        HostState::Claimed => {
            Level::Warning.problem("takeover", format!("{name} is being taken over"), find_cause)
        }
        _ if silence > timeout_ms + OVERDUE * claim_ms => Level::Critical.problem(
            "takeover_overdue",
            format!("{name} has been silent for {seconds} s, but was not taken over"),
            format!("`fence_refused` or `fence_failed` in {LOG} says why, and what to do"),
        ),
        HostState::Dead => Level::Warning.problem(
            "host_dead",
            format!("{name} has died and awaits its takeover"),
            find_cause,
        ),
        _ if timeout_ms > claim_ms => Level::Warning.problem(
            "host_silent",
            format!("{name} has sent no heartbeat for {seconds} s, and may be in a failover"),
            format!(
                "this host has seen a stall or lost a path too, so it fences only after {} s; if \
                 that machine is dead, `lunfs fence` takes it over now",
                timeout_ms / 1000
            ),
        ),
        _ => Level::Warning.problem(
            "host_silent",
            format!("{name} has sent no heartbeat for {seconds} s"),
            format!(
                "check its machine and its storage paths; it is fenced after {} s",
                claim_ms / 1000
            ),
        ),
    })
}

/// The meaning and remedy of a slot's `claim_failure`.
fn takeover_failure(failure: &ClaimFailure) -> Option<(&'static str, String)> {
    Some(match failure {
        ClaimFailure::Fence => (
            "it could not be fenced",
            format!("`fence_failed` in {LOG} says why; hosts keep trying"),
        ),
        ClaimFailure::Io => {
            ("the storage returned errors", format!("{CHECK_STORAGE}; hosts keep trying"))
        }
        ClaimFailure::Corrupt => (
            "its journal is damaged",
            "unmount everywhere, save an image of the volume, and run `lunfs check`".into(),
        ),
        _ => return None,
    })
}

fn free_space(point: &str) -> String {
    format!(
        "delete or move disks and snapshots; {list} shows their space",
        list = advice!("lunfs disk list {}", point)
    )
}

fn of_exports(point: &str, exports: &[Export]) -> Option<Problem> {
    let waiting = exports.iter().filter(|export| export.waits_for_space);
    let names = waiting.map(|export| export.path.as_deref().unwrap_or(&export.socket));
    let names = names.collect::<Vec<_>>().join(", ");
    (!names.is_empty()).then(|| {
        let advice =
            format!("{}. VMs resume by themselves, but loop devices fail", free_space(point));
        Level::Critical.problem("exports_waiting", format!("VMs wait for space: {names}"), advice)
    })
}

fn of_space(point: &str, mount: &MountState) -> Option<Problem> {
    let (level, code) = match mount.fullness.as_ref()? {
        Fullness::Low => (Level::Warning, "space_low"),
        Fullness::Critical => (Level::Critical, "space_critical"),
        _ => return None,
    };
    let (available, total) = (mount.blocks_available?, mount.blocks_total?);
    let percent = available.saturating_mul(100).checked_div(total)?;
    Some(level.problem(code, format!("{percent} % of the space is available"), free_space(point)))
}

fn of_lagging_space(watch: &Status) -> Option<Problem> {
    let hosts = watch.space.as_ref()?.lags_behind.join(", ");
    (!hosts.is_empty()).then(|| {
        Level::Warning.problem(
            "space_lagging",
            format!(
                "the free space may be outdated, since these hosts announce no changes: {hosts}"
            ),
            "upgrade them; if they have this version, look for `board` in their logs",
        )
    })
}

fn of_version(point: &str, mount: &MountState) -> Option<Problem> {
    mount.program_replaced.then(|| {
        Level::Warning.problem(
            "daemon_outdated",
            "its daemon runs an older program than the installed one",
            format!(
                "run {restart}; it says what stands in its way",
                restart = advice!("lunfs restart {}", point)
            ),
        )
    })
}
