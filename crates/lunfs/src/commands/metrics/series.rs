//! The metrics. Their names and labels are a released interface, which the alert rules and the
//! dashboard in packaging/monitoring use.

use std::collections::BTreeSet;

use lunfs_api::backup::{Code, Monitored};
use lunfs_api::ha::{Summary, Workload, WorkloadState};
use lunfs_api::reply::{ExportIo, HostState, JobKind, JobState, UpgradeState};
use lunfs_api::watch::{BOUNDS_US, Damage, Export, Histogram, Host, JobCount, Status};
use lunfs_client::backups;
use lunfs_client::monitor::{Failure, STATES, Target};
use lunfs_pool::watched::{self, Watched};
use lunfs_sys::text::{encode, printable};

use self::Kind::{Counter, Gauge};

/// The states of a slot in use.
const HOST_STATES: [HostState; 5] =
    [HostState::Joining, HostState::Live, HostState::Dead, HostState::Claimed, HostState::Corrupt];

/// The type of a metric.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// A value that may rise and fall.
    Gauge,
    /// A count since the mount.
    Counter,
    /// Counts by upper bound.
    Histogram,
}

/// A metric with its samples of all mounts.
pub struct Family {
    /// Its name, without the suffixes of its samples.
    pub name: &'static str,
    /// Its type.
    pub kind: Kind,
    /// Its description.
    pub help: &'static str,
    /// Its samples.
    pub samples: Vec<Sample>,
}

/// One value of a metric.
#[derive(Clone)]
pub struct Sample {
    /// `_total`, `_bucket`, `_sum`, `_count`, or nothing.
    pub suffix: &'static str,
    /// Names and printable values.
    pub labels: Vec<(&'static str, String)>,
    /// The value.
    pub value: f64,
}

impl Sample {
    fn of(value: impl Into<f64>) -> Sample {
        Sample { suffix: "", labels: Vec::new(), value: value.into() }
    }

    fn count(value: u64) -> Sample {
        Sample::of(value as f64)
    }

    fn with(mut self, key: &'static str, value: &str) -> Sample {
        self.labels.push((key, printable(value)));
        self
    }
}

/// Name, type, description, and the samples of a mount whose daemon answers.
type Definition = (&'static str, Kind, &'static str, fn(&Status) -> Vec<Sample>);

const DEFINITIONS: &[Definition] = &[
    ("lunfs_mount_info", Gauge, "The host name and fence of the mount; always 1.", |it| {
        vec![Sample::of(1).with("host", &it.name).with("fence", &it.fence)]
    }),
    ("lunfs_locking_unsound", Gauge, "1 if the array cannot be trusted with this locking.", |it| {
        let of = |method| Sample::of(it.unsound_locking.is_some()).with("locking", method);
        (!it.locking.is_empty()).then(|| of(&it.locking)).into_iter().collect()
    }),
    (
        "lunfs_reservation_lost",
        Gauge,
        "1 for an hour after the array lost the reservation.",
        |it| vec![Sample::of(it.reservation_lost_ms.is_some())],
    ),
    ("lunfs_growth_bytes", Gauge, "What `lunfs grow` would add.", |it| {
        it.room.iter().map(|room| Sample::of(*room as f64)).collect()
    }),
    ("lunfs_unmap_enabled", Gauge, "1 if freed space goes back to the storage.", |it| {
        it.unmaps.iter().map(|unmaps| Sample::of(*unmaps)).collect()
    }),
    ("lunfs_offload_enabled", Gauge, "1 if it was mounted with the option offload.", |it| {
        it.offloads.iter().map(|offloads| Sample::of(*offloads)).collect()
    }),
    ("lunfs_upgrade_available", Gauge, "1 until `lunfs upgrade` has completed.", |it| {
        it.upgrade.iter().map(|state| Sample::of(*state != UpgradeState::Complete)).collect()
    }),
    ("lunfs_late_writes_seconds", Gauge, "How much longer a takeover waits for writes.", |it| {
        let longest = it.hosts.iter().filter_map(|host| host.late_writes_ms).max();
        vec![Sample::of(longest.unwrap_or(0) as f64 / 1e3)]
    }),
    ("lunfs_intents_preempted", Counter, "Hosts preempted while they changed a lock.", |it| {
        one(it.counters.intents_preempted.unwrap_or(0))
    }),
    ("lunfs_intent_writes_in_doubt", Counter, "Lock writes that got no answer.", |it| {
        one(it.counters.intent_writes_in_doubt.unwrap_or(0))
    }),
    ("lunfs_wait_longest_seconds", Gauge, "The age of the oldest wait of 5 s or more.", |it| {
        let longest = it.waits.first().map_or(0, |wait| wait.seconds);
        it.started_ms.map(|_| Sample::count(longest)).into_iter().collect()
    }),
    ("lunfs_mount_start_time_seconds", Gauge, "When the mount began.", |it| {
        it.started_ms.map(|ms| Sample::count(ms / 1000)).into_iter().collect()
    }),
    ("lunfs_size_bytes", Gauge, "The allocatable space of the volume.", |it| {
        it.space.iter().map(|space| Sample::count(space.total)).collect()
    }),
    ("lunfs_free_bytes", Gauge, "Free space, including the reserves.", |it| {
        it.space.iter().map(|space| Sample::count(space.free)).collect()
    }),
    ("lunfs_available_bytes", Gauge, "Free space without the reserves, as in df.", |it| {
        it.space.iter().map(|space| Sample::count(space.available)).collect()
    }),
    ("lunfs_freeing_bytes", Gauge, "Deleted data that this host has yet to free.", |it| {
        it.space.iter().filter_map(|space| space.freeing).map(Sample::count).collect()
    }),
    ("lunfs_space_lagging", Gauge, "1 while a host does not announce the space it uses.", |it| {
        it.space.iter().map(|it| Sample::count((!it.lags_behind.is_empty()).into())).collect()
    }),
    ("lunfs_map_cache_bytes", Gauge, "Memory of cached maps.", |it| {
        it.map_cache.iter().map(|[used, _]| Sample::count(*used)).collect()
    }),
    ("lunfs_map_cache_limit_bytes", Gauge, "The mount option map-cache.", |it| {
        it.map_cache.iter().map(|[_, limit]| Sample::count(*limit)).collect()
    }),
    ("lunfs_io_duration_seconds", Kind::Histogram, "Latency of requests to the LUN.", |it| {
        it.io.iter().flat_map(histogram).collect()
    }),
    ("lunfs_io_bytes", Counter, "Bytes of requests to the LUN.", |it| {
        it.io.iter().map(|io| Sample::count(io.bytes).with("op", &io.op)).collect()
    }),
    ("lunfs_io_errors", Counter, "Failed requests to the LUN.", |it| {
        it.io.iter().map(|io| Sample::count(io.errors).with("op", &io.op)).collect()
    }),
    ("lunfs_heartbeats", Counter, "Heartbeats that this host wrote.", |it| one(it.counters.pulses)),
    ("lunfs_lease_expired", Gauge, "1 while all I/O waits for a heartbeat to succeed.", |it| {
        it.lease_expired.map(Sample::of).into_iter().collect()
    }),
    ("lunfs_lease_resumes", Counter, "Times that an expired lease was renewed.", |it| {
        one(it.counters.resumes)
    }),
    ("lunfs_scrub_time_seconds", Gauge, "When the last complete scrub began, or 0.", |it| {
        it.scrub.iter().map(|it| Sample::count(it.scrubbed_ms.unwrap_or(0) / 1000)).collect()
    }),
    ("lunfs_scrub_findings", Gauge, "Damaged ranges and errors in metadata.", |it| {
        it.scrub.iter().map(|it| Sample::count(it.damaged_ranges + it.metadata_errors)).collect()
    }),
    ("lunfs_repair_lost_data", Gauge, "1 until the losses of a repair are accepted.", |it| {
        it.scrub.iter().map(|_| Sample::of(it.repaired_ms.is_some())).collect()
    }),
    ("lunfs_damaged_blocks", Gauge, "Damaged blocks of metadata that hosts have met.", |it| {
        let blocks = |all: &Vec<Damage>| all.iter().map(|it| it.block).collect::<BTreeSet<_>>();
        it.damage.iter().map(|all| Sample::count(blocks(all).len() as u64)).collect()
    }),
    ("lunfs_damage_info", Gauge, "A damaged block and a file that needs it; always 1.", |it| {
        let labels = |it: &Damage| (it.block, it.part.clone(), it.path.as_deref().map(printable));
        let all: BTreeSet<_> = it.damage.iter().flatten().map(labels).collect();
        let of = |(block, part, path): (u64, String, Option<String>)| {
            let sample = Sample::of(1).with("block", &block.to_string()).with("part", &part);
            sample.with("path", &path.unwrap_or_default())
        };
        all.into_iter().map(of).collect()
    }),
    ("lunfs_pool_full", Gauge, "1 while writes wait for space in the array's thin pool.", |it| {
        it.pool_full.map(Sample::of).into_iter().collect()
    }),
    ("lunfs_pool_refusals", Counter, "Writes that a full thin pool refused.", |it| {
        one(it.counters.pool_refusals.unwrap_or(0))
    }),
    ("lunfs_background_yields", Counter, "Pauses of merging and freeing on a slow LUN.", |it| {
        one(it.counters.background_yields.unwrap_or(0))
    }),
    ("lunfs_hosts", Gauge, "Hosts of the volume by the state of their slot.", |it| {
        let count = |state: &HostState| it.hosts.iter().filter(|host| host.state == *state).count();
        let of = |state| Sample::count(count(&state) as u64).with("state", state.as_str());
        HOST_STATES.map(of).into()
    }),
    ("lunfs_heartbeat_age_seconds", Gauge, "How long a host's heartbeat has not changed.", |it| {
        let ages = it.hosts.iter().filter_map(|host| Some((host, host.silence_ms? as f64 / 1e3)));
        let of = |(host, age): (&Host, f64)| {
            Sample::of(age).with("peer", &host.name).with("slot", &host.slot.to_string())
        };
        ages.map(of).collect()
    }),
    ("lunfs_takeovers", Counter, "Dead hosts that this host recovered.", |it| {
        one(it.counters.takeovers)
    }),
    ("lunfs_takeover_failures", Counter, "Recoveries that this host could not complete.", |it| {
        one(it.counters.claims_handed_back + it.counters.claims_kept)
    }),
    ("lunfs_paths", Gauge, "Paths of this machine to the LUN, by state.", |it| {
        let count = |is_up| it.paths.iter().filter(|path| path.is_up == is_up).count() as u64;
        let of = |(state, is_up)| Sample::count(count(is_up)).with("state", state);
        let is_known = it.started_ms.is_some();
        [("up", true), ("down", false)].into_iter().filter(|_| is_known).map(of).collect()
    }),
    ("lunfs_path_up", Gauge, "1 if the path can carry I/O.", |it| {
        it.paths.iter().map(|path| Sample::of(path.is_up).with("device", &path.device)).collect()
    }),
    ("lunfs_locks_acquired", Counter, "Locks that this host acquired on the LUN.", |it| {
        one(it.counters.locks_acquired)
    }),
    ("lunfs_lock_waits", Counter, "Waits for a lock that another host held.", |it| {
        it.locks.iter().map(|locks| Sample::count(locks.waits)).collect()
    }),
    ("lunfs_lock_wait_seconds", Counter, "Time spent in waits for other hosts' locks.", |it| {
        it.locks.iter().map(|locks| Sample::of(locks.waited_seconds)).collect()
    }),
    ("lunfs_locks_awaited", Gauge, "Waits for other hosts' locks that are in progress.", |it| {
        it.locks.iter().map(|locks| Sample::count(locks.waiting)).collect()
    }),
    ("lunfs_lock_wait_longest_seconds", Gauge, "The age of the oldest wait in progress.", |it| {
        it.locks.iter().map(|locks| Sample::of(locks.longest_seconds)).collect()
    }),
    ("lunfs_journal_commits", Counter, "Journal records written.", |it| one(it.counters.commits)),
    ("lunfs_export_clients", Gauge, "Clients of an export.", |it| {
        let of = |export: &Export| {
            let clients = Sample::count(export.clients);
            clients.with("protocol", &export.protocol).with("socket", &export.socket)
        };
        it.exports.iter().map(of).collect()
    }),
    ("lunfs_export_requests", Counter, "Requests of an export's clients.", |it| {
        of_exports(it, |io| io.requests as f64)
    }),
    ("lunfs_export_errors", Counter, "Requests of an export's clients that failed.", |it| {
        of_exports(it, |io| io.errors as f64)
    }),
    ("lunfs_export_bytes", Counter, "The size of an export's successful requests.", |it| {
        of_exports(it, |io| io.bytes as f64)
    }),
    ("lunfs_export_request_seconds", Counter, "The time of an export's requests.", |it| {
        of_exports(it, |io| io.time_us as f64 / 1e6)
    }),
    ("lunfs_jobs_running", Gauge, "Jobs that have not ended.", |it| {
        let of = |kind: JobKind| {
            let running = it.jobs.iter().filter(|job| job.kind == kind && !job.has_ended());
            Sample::count(running.count() as u64).with("kind", kind.as_str())
        };
        it.jobs_ended.iter().flat_map(|_| JobKind::ALL.map(of)).collect()
    }),
    (
        "lunfs_jobs_remaining_bytes",
        Gauge,
        "What the current steps of jobs have left to do.",
        |it| {
            let of = |kind: JobKind| {
                let running = it.jobs.iter().filter(|job| job.kind == kind && !job.has_ended());
                let left = running.map(|job| job.total.saturating_sub(job.done) as f64);
                Sample::of(left.fold(0.0, |sum, left| sum + left)).with("kind", kind.as_str())
            };
            it.jobs_ended.iter().flat_map(|_| JobKind::ALL.map(of)).collect()
        },
    ),
    ("lunfs_jobs_ended", Counter, "Jobs that have ended, by their final state.", |it| {
        it.jobs_ended.iter().flat_map(|counts| ended_jobs(counts)).collect()
    }),
    ("lunfs_sources_failing", Gauge, "Disks whose data does not arrive from their source.", |it| {
        vec![Sample::count(it.sources.iter().filter(|it| it.fault.is_some()).count() as u64)]
    }),
    ("lunfs_source_wait_seconds", Gauge, "The longest wait of a request for a source.", |it| {
        vec![Sample::of(it.sources.iter().map(|it| it.waited_ms).max().unwrap_or(0) as f64 / 1e3)]
    }),
    ("lunfs_named_locks", Gauge, "Named locks on this mount, by their holder's state.", |it| {
        let count = |is_frozen| it.holds.iter().filter(|hold| hold.is_frozen == is_frozen).count();
        let of = |(state, is_frozen)| Sample::count(count(is_frozen) as u64).with("state", state);
        [("running", false), ("frozen", true)].map(of).into()
    }),
    ("lunfs_ha_agent_up", Gauge, "1 while the HA agent of this mount reports.", |it| {
        let known = it.ha.iter().filter(|agent| agent.is_running || agent.is_missing(&it.name));
        known.map(|agent| Sample::of(agent.is_running)).collect()
    }),
    ("lunfs_ha_workloads", Gauge, "The workloads of the volume, by state.", |it| {
        let of = |summary: &Summary| {
            WorkloadState::ALL.map(|state| {
                let count = summary.workloads.iter().filter(|it| it.state == state).count();
                Sample::count(count as u64).with("state", state.as_str())
            })
        };
        ha_summary(it).into_iter().flat_map(of).collect()
    }),
    ("lunfs_ha_workload_info", Gauge, "The state and host of a workload; always 1.", |it| {
        let of = |it: &Workload| {
            let sample = Sample::of(1).with("workload", &it.name).with("state", it.state.as_str());
            sample.with("peer", it.host.as_deref().unwrap_or_default())
        };
        ha_summary(it).into_iter().flat_map(|summary| &summary.workloads).map(of).collect()
    }),
    ("lunfs_ha_workload_down", Gauge, "1 for a workload that should run and does not.", |it| {
        let of = |it: &Workload| {
            Some(Sample::of(1).with("workload", &it.name).with("cause", it.cause.as_ref()?))
        };
        ha_summary(it).into_iter().flat_map(|summary| &summary.workloads).filter_map(of).collect()
    }),
    ("lunfs_ha_problems", Gauge, "The problems that `ha status` names, by code.", |it| {
        let codes = ha_summary(it).into_iter().flat_map(|it| &it.problems).map(|it| &*it.code);
        let count = |code| codes.clone().filter(|it| *it == code).count() as u64;
        let of = |code| Sample::count(count(code)).with("code", code);
        BTreeSet::from_iter(codes.clone()).into_iter().map(of).collect()
    }),
    ("lunfs_ha_reserve_lacking", Gauge, "Machines whose loss could not be absorbed.", |it| {
        let count =
            |it: &Summary| it.problems.iter().filter(|it| it.code == "ha_no_reserve").count();
        ha_summary(it).map(|summary| Sample::count(count(summary) as u64)).into_iter().collect()
    }),
    ("lunfs_hook_events_pending", Gauge, "Events that this machine's hooks still owe.", |it| {
        it.hook_events_pending.map(Sample::count).into_iter().collect()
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
        let found = counts.iter().find(|it| it.kind == *kind && it.state == state);
        let sample = Sample::count(found.map_or(0, |it| it.count));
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
    let (mut samples, mut count) = (Vec::new(), 0);
    for (bound, more) in bounds.zip(io.buckets) {
        count += more;
        samples.push(sample("_bucket", count as f64).with("le", &bound));
    }
    samples.extend([sample("_count", count as f64), sample("_sum", io.nanos as f64 / 1e9)]);
    samples
}

/// All metrics of these mounts, which have these statuses.
pub fn families(targets: &[Target], statuses: &[Result<Status, Failure>]) -> Vec<Family> {
    let mounts = || targets.iter().map(|target| encode(&target.point)).zip(statuses);
    let up = mounts().map(|(point, status)| Sample::of(status.is_ok()).with("mountpoint", &point));
    let states = mounts().flat_map(|(point, status)| {
        let now = status.as_ref().map_or_else(|failure| failure.state, |_| STATES[0]);
        STATES.map(|state| Sample::of(state == now).with("mountpoint", &point).with("state", state))
    });
    let gauge = |name, help, samples| Family { name, kind: Gauge, help, samples };
    let mut families = vec![
        gauge("lunfs_up", "1 if the daemon of the mount answers.", up.collect()),
        gauge("lunfs_mount_state", "1 for the state that the mount is in.", states.collect()),
    ];
    let backups = backups::monitored();
    let findings = backups::findings();
    let of_code = |code: &&str| {
        let count = findings.iter().filter(|it| it.code.as_str() == *code).count();
        (count > 0).then(|| Sample::count(count as u64).with("code", code))
    };
    let each = |value: fn(&Monitored) -> u64| {
        backups.iter().map(|it| Sample::count(value(it)).with("backup", &it.name)).collect()
    };
    families.extend([
        gauge(
            "lunfs_backup_last_good_time_seconds",
            "When the last good backup began; 0 if none has.",
            each(|it| it.last_good_ms / 1000),
        ),
        gauge(
            "lunfs_backup_age_limit_seconds",
            "The age above which it is overdue.",
            each(|it| it.age_max_ms / 1000),
        ),
        gauge(
            "lunfs_backup_failed",
            "1 if its last attempt has failed.",
            each(|it| it.error.is_some().into()),
        ),
        gauge(
            "lunfs_backup_findings",
            "Problems of archived disks, pins and repositories.",
            Code::NAMES.iter().filter_map(of_code).collect(),
        ),
    ]);
    families.extend(of_pools());
    families.extend(DEFINITIONS.iter().map(|&(name, kind, help, of)| {
        let running = mounts().filter_map(|(point, status)| Some((point, status.as_ref().ok()?)));
        let samples = running.flat_map(|(point, status)| {
            let mount = Sample::of(0).with("mountpoint", &point).with("volume", &status.label);
            of(status).into_iter().map(move |sample| Sample {
                suffix: if kind == Counter { "_total" } else { sample.suffix },
                labels: [mount.labels.clone(), sample.labels].concat(),
                value: sample.value,
            })
        });
        Family { name, kind, help, samples: samples.collect() }
    }));
    families
}

/// The gauges of each member of a pool.
const OF_MEMBERS: [(&str, &str, fn(&Watched) -> usize); 4] = [
    ("lunfs_member_mounted", "1 if a volume is mounted in its place.", |it| it.is_mounted.into()),
    ("lunfs_member_draining", "1 while the member of a pool drains.", |it| it.is_draining.into()),
    ("lunfs_member_moves_pending", "Files that are to leave it.", |it| it.backlog.pending),
    ("lunfs_member_moves_blocked", "Further files, which cannot.", |it| it.backlog.blocked),
];

fn of_pools() -> [Family; 4] {
    let members = watched::all();
    OF_MEMBERS.map(|(name, help, value)| {
        let sample = |it: &Watched| {
            Sample::count(value(it) as u64).with("mountpoint", &it.point).with("pool", &it.pool)
        };
        Family { name, kind: Gauge, help, samples: members.iter().map(sample).collect() }
    })
}
