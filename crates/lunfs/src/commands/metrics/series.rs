//! All metrics of a machine. Their names and labels are a released interface, which the alert rules
//! and the dashboard in packaging/monitoring use.

use lunfs_api::backup::Code;
use lunfs_api::watch::Status;
use lunfs_client::monitor::{Failure, STATES, Target};
use lunfs_client::watchlist;
use lunfs_paths::pool::watched::{self, Watched};
use lunfs_rules::rejoin::STABLE;
use lunfs_sys::now_ms;
use lunfs_sys::run::rejoin::Rejoin;
use lunfs_sys::text::encode;
use lunfs_vm::still;

use super::family::Kind::{Counter, Gauge};
use super::family::{Family, Sample};
use super::mount::DEFINITIONS;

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
    // The diagnosis reports a list that cannot be read.
    let mut findings = watchlist::findings().unwrap_or_default();
    findings.extend(still::stuck_guests().unwrap_or_default());
    let of_code = |code: &&str| {
        let count = findings.iter().filter(|finding| finding.code.as_str() == *code).count();
        (count > 0).then(|| Sample::count(count as u64).with("code", code))
    };
    families.push(gauge(
        "lunfs_backup_findings",
        "Problems of archived disks, pins, repositories and held guests.",
        Code::NAMES.iter().filter_map(of_code).collect(),
    ));
    families.extend(of_pools());
    families.push(of_rejoins(targets));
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

fn of_rejoins(targets: &[Target]) -> Family {
    let of_mount = |target: &Target| {
        let is_recent = |time_ms| u128::from(now_ms().saturating_sub(time_ms)) < STABLE.as_millis();
        let now = target.rejoin().and_then(|rejoin| match rejoin {
            Rejoin::Waiting(_) => Some("waiting"),
            Rejoin::Refused(_) | Rejoin::StaysOut(_) => Some("stays_out"),
            Rejoin::Done { time_ms, .. } => is_recent(time_ms).then_some("rejoined"),
        });
        let point = encode(&target.point);
        ["waiting", "stays_out", "rejoined"].map(|state| {
            Sample::of(now == Some(state)).with("mountpoint", &point).with("state", state)
        })
    };
    Family {
        name: "lunfs_rejoin_state",
        kind: Gauge,
        help: "1 for the state of a host that lacks its daemon, or has rejoined in the last hour.",
        samples: targets.iter().flat_map(of_mount).collect(),
    }
}

/// The gauges of each member of a pool.
const OF_MEMBERS: [(&str, &str, fn(&Watched) -> usize); 4] = [
    ("lunfs_member_mounted", "1 if a volume is mounted in its place.", |member| {
        member.is_mounted.into()
    }),
    ("lunfs_member_draining", "1 while the member of a pool drains.", |member| {
        member.is_draining.into()
    }),
    ("lunfs_member_moves_pending", "Files that are to leave it.", |member| member.backlog.pending),
    ("lunfs_member_moves_blocked", "Further files, which cannot.", |member| member.backlog.blocked),
];

fn of_pools() -> [Family; 4] {
    let members = watched::all();
    OF_MEMBERS.map(|(name, help, value)| {
        let sample = |member: &Watched| {
            Sample::count(value(member) as u64)
                .with("mountpoint", &member.point)
                .with("pool", &member.pool)
        };
        Family { name, kind: Gauge, help, samples: members.iter().map(sample).collect() }
    })
}
