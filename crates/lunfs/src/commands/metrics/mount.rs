//! The metrics of a mount whose daemon answers. Their names and labels are a released interface.

use std::collections::BTreeSet;

use lunfs_api::ha::{Summary, Workload, WorkloadState};
use lunfs_api::reply::{ExportIo, HostState, JobKind, JobState, UpgradeState};
use lunfs_api::watch::{BOUNDS_US, Damage, Export, Histogram, Host, JobCount, Status};
use lunfs_sys::text::printable;

use super::family::Kind::{self, Counter, Gauge};
use super::family::Sample;

/// The states of a slot in use.
const HOST_STATES: [HostState; 5] =
    [HostState::Joining, HostState::Live, HostState::Dead, HostState::Claimed, HostState::Corrupt];

/// Name, type, description, and the samples of a mount whose daemon answers.
type Definition = (&'static str, Kind, &'static str, fn(&Status) -> Vec<Sample>);

/// The metrics, in the order of the output.
pub const DEFINITIONS: &[Definition] = &[
    ("lunfs_mount_info", Gauge, "The host name and fence of the mount; always 1.", |status| {
        vec![Sample::of(1).with("host", &status.name).with("fence", &status.fence)]
    }),
    (
        "lunfs_locking_unsound",
        Gauge,
        "1 if the array cannot be trusted with this locking.",
        |status| {
            let of = |method| Sample::of(status.unsound_locking.is_some()).with("locking", method);
            (!status.locking.is_empty()).then(|| of(&status.locking)).into_iter().collect()
        },
    ),
    (
        "lunfs_reservation_lost",
        Gauge,
        "1 for an hour after the array lost the reservation.",
        |status| vec![Sample::of(status.reservation_lost_ms.is_some())],
    ),
    (
        "lunfs_separate_reservations",
        Gauge,
        "1 if a path or another host has a reservation of its own.",
        |status| {
            let is_separate = status.separate_reservations.is_some();
            status.assumptions.iter().map(|_| Sample::of(is_separate)).collect()
        },
    ),
    ("lunfs_array_info", Gauge, "What the volume assumes of its array; always 1.", |status| {
        let Some(assumed) = &status.assumptions else { return Vec::new() };
        vec![Sample::of(1).with("abort", &assumed.abort).with("write_cache", &assumed.write_cache)]
    }),
    ("lunfs_growth_bytes", Gauge, "What `lunfs grow` would add.", |status| one(status.room)),
    ("lunfs_unmap_enabled", Gauge, "1 if freed space goes back to the storage.", |status| {
        vec![Sample::of(status.unmaps)]
    }),
    ("lunfs_offload_enabled", Gauge, "Always 0: that mount option has no effect.", |_| one(0)),
    ("lunfs_upgrade_available", Gauge, "1 until `lunfs upgrade` has completed.", |status| {
        vec![Sample::of(status.upgrade != UpgradeState::Complete)]
    }),
    (
        "lunfs_late_writes_seconds",
        Gauge,
        "How much longer a takeover waits for writes.",
        |status| {
            let longest = status.hosts.iter().filter_map(|host| host.late_writes_ms).max();
            vec![Sample::of(longest.unwrap_or(0) as f64 / 1e3)]
        },
    ),
    ("lunfs_intents_preempted", Counter, "Hosts preempted while they changed a lock.", |status| {
        one(status.counters.intents_preempted.unwrap_or(0))
    }),
    ("lunfs_intent_writes_in_doubt", Counter, "Lock writes that got no answer.", |status| {
        one(status.counters.intent_writes_in_doubt.unwrap_or(0))
    }),
    ("lunfs_wait_longest_seconds", Gauge, "The age of the oldest wait of 5 s or more.", |status| {
        one(status.waits.first().map_or(0, |wait| wait.seconds))
    }),
    ("lunfs_mount_start_time_seconds", Gauge, "When the mount began.", |status| {
        one(status.started_ms / 1000)
    }),
    ("lunfs_size_bytes", Gauge, "The allocatable space of the volume.", |status| {
        status.space.iter().map(|space| Sample::count(space.total)).collect()
    }),
    ("lunfs_free_bytes", Gauge, "Free space, including the reserves.", |status| {
        status.space.iter().map(|space| Sample::count(space.free)).collect()
    }),
    ("lunfs_available_bytes", Gauge, "Free space without the reserves, as in df.", |status| {
        status.space.iter().map(|space| Sample::count(space.available)).collect()
    }),
    ("lunfs_freeing_bytes", Gauge, "Deleted data that this host has yet to free.", |status| {
        status.space.iter().filter_map(|space| space.freeing).map(Sample::count).collect()
    }),
    ("lunfs_flush_log_bytes", Gauge, "Space of the flush logs of this host.", |status| {
        status.space.iter().map(|space| Sample::count(space.flush_logs)).collect()
    }),
    ("lunfs_flushes_by_record", Counter, "Flushes that needed no commit.", |status| {
        one(status.counters.flushes_by_record)
    }),
    (
        "lunfs_space_lagging",
        Gauge,
        "1 while a host does not announce the space it uses.",
        |status| {
            status
                .space
                .iter()
                .map(|space| Sample::count((!space.lags_behind.is_empty()).into()))
                .collect()
        },
    ),
    ("lunfs_map_cache_bytes", Gauge, "Memory of cached maps.", |status| {
        status.map_cache.iter().map(|[used, _]| Sample::count(*used)).collect()
    }),
    ("lunfs_map_cache_limit_bytes", Gauge, "The mount option map-cache.", |status| {
        status.map_cache.iter().map(|[_, limit]| Sample::count(*limit)).collect()
    }),
    ("lunfs_io_duration_seconds", Kind::Histogram, "Latency of requests to the LUN.", |status| {
        status.io.iter().flat_map(histogram).collect()
    }),
    ("lunfs_io_bytes", Counter, "Bytes of requests to the LUN.", |status| {
        status.io.iter().map(|io| Sample::count(io.bytes).with("op", &io.op)).collect()
    }),
    ("lunfs_io_errors", Counter, "Failed requests to the LUN.", |status| {
        status.io.iter().map(|io| Sample::count(io.errors).with("op", &io.op)).collect()
    }),
    ("lunfs_heartbeats", Counter, "Heartbeats that this host wrote.", |status| {
        one(status.counters.pulses)
    }),
    ("lunfs_lease_expired", Gauge, "1 while all I/O waits for a heartbeat to succeed.", |status| {
        status.lease_expired.map(Sample::of).into_iter().collect()
    }),
    ("lunfs_lease_resumes", Counter, "Times that an expired lease was renewed.", |status| {
        one(status.counters.resumes)
    }),
    ("lunfs_scrub_time_seconds", Gauge, "When the last complete scrub began, or 0.", |status| {
        status
            .scrub
            .iter()
            .map(|scrub| Sample::count(scrub.scrubbed_ms.unwrap_or(0) / 1000))
            .collect()
    }),
    ("lunfs_scrub_findings", Gauge, "Damaged ranges and errors in metadata.", |status| {
        status
            .scrub
            .iter()
            .map(|scrub| Sample::count(scrub.damaged_ranges + scrub.metadata_errors))
            .collect()
    }),
    ("lunfs_repair_lost_data", Gauge, "1 until the losses of a repair are accepted.", |status| {
        status.scrub.iter().map(|_| Sample::of(status.repaired_ms.is_some())).collect()
    }),
    ("lunfs_damaged_blocks", Gauge, "Damaged blocks of metadata that hosts have met.", |status| {
        let blocks =
            |all: &Vec<Damage>| all.iter().map(|damage| damage.block).collect::<BTreeSet<_>>();
        status.damage.iter().map(|all| Sample::count(blocks(all).len() as u64)).collect()
    }),
    ("lunfs_damage_info", Gauge, "A damaged block and a file that needs it; always 1.", |status| {
        let labels = |damage: &Damage| {
            (damage.block, damage.part.clone(), damage.path.as_deref().map(printable))
        };
        let all: BTreeSet<_> = status.damage.iter().flatten().map(labels).collect();
        let of = |(block, part, path): (u64, String, Option<String>)| {
            let sample = Sample::of(1).with("block", &block.to_string()).with("part", &part);
            sample.with("path", &path.unwrap_or_default())
        };
        all.into_iter().map(of).collect()
    }),
    (
        "lunfs_pool_full",
        Gauge,
        "1 while writes wait for space in the array's thin pool.",
        |status| status.pool_full.map(Sample::of).into_iter().collect(),
    ),
    ("lunfs_pool_refusals", Counter, "Writes that a full thin pool refused.", |status| {
        one(status.counters.pool_refusals.unwrap_or(0))
    }),
    (
        "lunfs_background_yields",
        Counter,
        "Pauses of merging and freeing on a slow LUN.",
        |status| one(status.counters.background_yields.unwrap_or(0)),
    ),
    ("lunfs_hosts", Gauge, "Hosts of the volume by the state of their slot.", |status| {
        let count =
            |state: &HostState| status.hosts.iter().filter(|host| host.state == *state).count();
        let of = |state| Sample::count(count(&state) as u64).with("state", state.as_str());
        HOST_STATES.map(of).into()
    }),
    (
        "lunfs_heartbeat_age_seconds",
        Gauge,
        "How long a host's heartbeat has not changed.",
        |status| {
            let ages =
                status.hosts.iter().filter_map(|host| Some((host, host.silence_ms? as f64 / 1e3)));
            let of = |(host, age): (&Host, f64)| {
                Sample::of(age).with("peer", &host.name).with("slot", &host.slot.to_string())
            };
            ages.map(of).collect()
        },
    ),
    ("lunfs_takeovers", Counter, "Dead hosts that this host recovered.", |status| {
        one(status.counters.takeovers)
    }),
    (
        "lunfs_takeover_failures",
        Counter,
        "Recoveries that this host could not complete.",
        |status| one(status.counters.claims_handed_back + status.counters.claims_kept),
    ),
    ("lunfs_paths", Gauge, "Paths of this machine to the LUN, by state.", |status| {
        let count = |is_up| status.paths.iter().filter(|path| path.is_up == is_up).count() as u64;
        let of = |(state, is_up)| Sample::count(count(is_up)).with("state", state);
        [("up", true), ("down", false)].map(of).into()
    }),
    ("lunfs_path_up", Gauge, "1 if the path can carry I/O.", |status| {
        status
            .paths
            .iter()
            .map(|path| Sample::of(path.is_up).with("device", &path.device))
            .collect()
    }),
    ("lunfs_locks_acquired", Counter, "Locks that this host acquired on the LUN.", |status| {
        one(status.counters.locks_acquired)
    }),
    ("lunfs_lock_waits", Counter, "Waits for a lock that another host held.", |status| {
        status.locks.iter().map(|locks| Sample::count(locks.waits)).collect()
    }),
    ("lunfs_lock_wait_seconds", Counter, "Time spent in waits for other hosts' locks.", |status| {
        status.locks.iter().map(|locks| Sample::of(locks.waited_seconds)).collect()
    }),
    (
        "lunfs_locks_awaited",
        Gauge,
        "Waits for other hosts' locks that are in progress.",
        |status| status.locks.iter().map(|locks| Sample::count(locks.waiting)).collect(),
    ),
    (
        "lunfs_lock_wait_longest_seconds",
        Gauge,
        "The age of the oldest wait in progress.",
        |status| status.locks.iter().map(|locks| Sample::of(locks.longest_seconds)).collect(),
    ),
    ("lunfs_journal_commits", Counter, "Journal records written.", |status| {
        one(status.counters.commits)
    }),
    ("lunfs_export_clients", Gauge, "Clients of an export.", |status| {
        let of = |export: &Export| {
            let clients = Sample::count(export.clients);
            clients.with("protocol", &export.protocol).with("socket", &export.socket)
        };
        status.exports.iter().map(of).collect()
    }),
    ("lunfs_export_anchored", Gauge, "1 if the disk of an export is anchored.", |status| {
        let of = |export: &Export| {
            let anchored = Sample::of(export.anchored);
            anchored.with("protocol", &export.protocol).with("socket", &export.socket)
        };
        status.exports.iter().map(of).collect()
    }),
    ("lunfs_export_requests", Counter, "Requests of an export's clients.", |status| {
        of_exports(status, |io| io.requests as f64)
    }),
    ("lunfs_export_errors", Counter, "Requests of an export's clients that failed.", |status| {
        of_exports(status, |io| io.errors as f64)
    }),
    ("lunfs_export_bytes", Counter, "The size of an export's successful requests.", |status| {
        of_exports(status, |io| io.bytes as f64)
    }),
    ("lunfs_export_request_seconds", Counter, "The time of an export's requests.", |status| {
        of_exports(status, |io| io.time_us as f64 / 1e6)
    }),
    ("lunfs_jobs_running", Gauge, "Jobs that have not ended.", |status| {
        let of = |kind: JobKind| {
            let running = status.jobs.iter().filter(|job| job.kind == kind && !job.has_ended());
            Sample::count(running.count() as u64).with("kind", kind.as_str())
        };
        status.jobs_ended.iter().flat_map(|_| JobKind::ALL.map(of)).collect()
    }),
    (
        "lunfs_jobs_remaining_bytes",
        Gauge,
        "What the current steps of jobs have left to do.",
        |status| {
            let of = |kind: JobKind| {
                let running = status.jobs.iter().filter(|job| job.kind == kind && !job.has_ended());
                let left = running.map(|job| job.total.saturating_sub(job.done) as f64);
                Sample::of(left.fold(0.0, |sum, left| sum + left)).with("kind", kind.as_str())
            };
            status.jobs_ended.iter().flat_map(|_| JobKind::ALL.map(of)).collect()
        },
    ),
    ("lunfs_jobs_ended", Counter, "Jobs that have ended, by their final state.", |status| {
        status.jobs_ended.iter().flat_map(|counts| ended_jobs(counts)).collect()
    }),
    (
        "lunfs_sources_failing",
        Gauge,
        "Disks whose data does not arrive from their source.",
        |status| one(status.sources.iter().filter(|source| source.fault.is_some()).count() as u64),
    ),
    ("lunfs_source_wait_seconds", Gauge, "The longest wait of a request for a source.", |status| {
        let longest = status.sources.iter().map(|source| source.waited_ms).max();
        vec![Sample::of(longest.unwrap_or(0) as f64 / 1e3)]
    }),
    ("lunfs_named_locks", Gauge, "Named locks on this mount, by their holder's state.", |status| {
        let count =
            |is_frozen| status.holds.iter().filter(|hold| hold.is_frozen == is_frozen).count();
        let of = |(state, is_frozen)| Sample::count(count(is_frozen) as u64).with("state", state);
        [("running", false), ("frozen", true)].map(of).into()
    }),
    ("lunfs_ha_agent_up", Gauge, "1 while the HA agent of this mount reports.", |status| {
        let known =
            status.ha.iter().filter(|agent| agent.is_running || agent.is_missing(&status.name));
        known.map(|agent| Sample::of(agent.is_running)).collect()
    }),
    ("lunfs_ha_workloads", Gauge, "The workloads of the volume, by state.", |status| {
        let of = |summary: &Summary| {
            WorkloadState::ALL.map(|state| {
                let found = summary.workloads.iter().filter(|workload| workload.state == state);
                Sample::count(found.count() as u64).with("state", state.as_str())
            })
        };
        ha_summary(status).into_iter().flat_map(of).collect()
    }),
    ("lunfs_ha_workload_info", Gauge, "The state and host of a workload; always 1.", |status| {
        let of = |Workload { name, state, host, .. }: &Workload| {
            let sample = Sample::of(1).with("workload", name).with("state", state.as_str());
            sample.with("peer", host.as_deref().unwrap_or_default())
        };
        ha_summary(status).into_iter().flat_map(|summary| &summary.workloads).map(of).collect()
    }),
    ("lunfs_ha_workload_down", Gauge, "1 for a workload that should run and does not.", |status| {
        let of = |Workload { name, cause, .. }: &Workload| {
            Some(Sample::of(1).with("workload", name).with("cause", cause.as_ref()?))
        };
        ha_summary(status)
            .into_iter()
            .flat_map(|summary| &summary.workloads)
            .filter_map(of)
            .collect()
    }),
    ("lunfs_ha_problems", Gauge, "The problems that `ha status` names, by code.", |status| {
        let problems = ha_summary(status).into_iter().flat_map(|summary| &summary.problems);
        let codes = problems.map(|problem| &*problem.code);
        let count = |code| codes.clone().filter(|other| *other == code).count() as u64;
        let of = |code| Sample::count(count(code)).with("code", code);
        BTreeSet::from_iter(codes.clone()).into_iter().map(of).collect()
    }),
    ("lunfs_ha_reserve_lacking", Gauge, "Machines whose loss could not be absorbed.", |status| {
        let count = |summary: &Summary| {
            summary.problems.iter().filter(|problem| problem.code == "ha_no_reserve").count()
        };
        ha_summary(status).map(|summary| Sample::count(count(summary) as u64)).into_iter().collect()
    }),
    ("lunfs_hook_events_pending", Gauge, "Events that this machine's hooks still owe.", |status| {
        status.hook_events_pending.map(Sample::count).into_iter().collect()
    }),
];

fn ha_summary(status: &Status) -> Option<&Summary> {
    status.ha.as_ref()?.current()
}

fn one(count: u64) -> Vec<Sample> {
    vec![Sample::count(count)]
}

/// A sample for each export and kind of request.
fn of_exports(status: &Status, value: fn(&ExportIo) -> f64) -> Vec<Sample> {
    let all = status.exports.iter().flat_map(|export| export.io.iter().map(move |io| (export, io)));
    let sample = |(export, io): (&Export, &ExportIo)| {
        let sample = Sample::of(value(io)).with("protocol", &export.protocol);
        sample.with("socket", &export.socket).with("op", &io.op)
    };
    all.map(sample).collect()
}

/// Includes the zeroes, so that the first failure is an increase.
fn ended_jobs(counts: &[JobCount]) -> Vec<Sample> {
    let of = |kind: &JobKind, state: JobState| {
        let found = counts.iter().find(|ended| ended.kind == *kind && ended.state == state);
        let sample = Sample::count(found.map_or(0, |ended| ended.count));
        sample.with("kind", kind.as_str()).with("state", state.as_str())
    };
    JobKind::ALL.iter().flat_map(|kind| JobState::ENDED.map(|state| of(kind, state))).collect()
}

fn histogram(io: &Histogram) -> Vec<Sample> {
    let sample = |suffix, value: f64| Sample { suffix, ..Sample::of(value) }.with("op", &io.op);
    // Bounds are in OpenMetrics' canonical form, as Prometheus 3 stores them.
    let bound = |us: u64| match us {
        ..100 => format!("{:e}", us as f64 / 1e6).replace("e-", "e-0"),
        _ => format!("{:?}", us as f64 / 1e6),
    };
    let bounds = BOUNDS_US.into_iter().map(bound).chain(["+Inf".into()]);
    let mut samples = Vec::new();
    let mut count = 0;
    for (bound, more) in bounds.zip(io.buckets) {
        count += more;
        samples.push(sample("_bucket", count as f64).with("le", &bound));
    }
    samples.extend([sample("_count", count as f64), sample("_sum", io.nanos as f64 / 1e9)]);
    samples
}
