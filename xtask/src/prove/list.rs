//! The names of the scenarios, and what each needs.

use anyhow::Result;

use super::{
    MOUNTS, Measurement, Params, Prerequisite, callers, copy_tree, demo, disk_many, disk_sizes,
    disk_speed, disk_verify, disks, enumerate, fuzz, guest, kill_daemon, kill_group, last_release,
    locks, model, mutations, nbd, package, qemu, readme, reports, san, simulator, stop, suites,
    tools, torture, watch,
};
use crate::released::{FIRST, LAST};

/// An entry of [`SCENARIOS`].
pub struct Scenario {
    /// Its name on the command line.
    pub name: &'static str,
    /// What it shows.
    pub about: &'static str,
    /// What it cannot run without.
    pub needs: &'static [Prerequisite],
    /// Runs it.
    pub run: fn(&Params) -> Result<Measurement>,
}

const SAN: &[Prerequisite] = &[Prerequisite::San];
const SAN_QEMU: &[Prerequisite] = &[Prerequisite::San, Prerequisite::Qemu];
const GUESTS: &[Prerequisite] =
    &[Prerequisite::Root, Prerequisite::Fuse, Prerequisite::Qemu, Prerequisite::Guest];

/// All scenarios, in the order of `--list`.
pub const SCENARIOS: &[Scenario] = &[
    Scenario {
        name: "readme-commands",
        about: "a clean clone builds; the demo and the examples of README and the manual run",
        needs: MOUNTS,
        run: readme::run,
    },
    Scenario {
        name: "demo",
        about: "two hosts, one killed while it writes, the other takes over",
        needs: MOUNTS,
        run: demo::run,
    },
    Scenario {
        name: "copy-tree",
        about: "a real tree copied through one host is the same on another, both ways",
        needs: MOUNTS,
        run: copy_tree::run,
    },
    Scenario {
        name: "tools",
        about: "rsync, tar and git preserve data and metadata across hosts",
        needs: MOUNTS,
        run: tools::run,
    },
    Scenario {
        name: "posix",
        about: "pjdfstest finds no deviation from POSIX",
        needs: &[Prerequisite::Root, Prerequisite::Fuse, Prerequisite::Suites],
        run: suites::posix,
    },
    Scenario {
        name: "fsx",
        about: "fsx verifies its data through reads, mappings and direct I/O",
        needs: &[Prerequisite::Root, Prerequisite::Fuse, Prerequisite::Loop, Prerequisite::Suites],
        run: suites::fsx,
    },
    Scenario {
        name: "holetest",
        about: "processes that fill a sparse file at once, also through mappings, lose nothing",
        needs: MOUNTS,
        run: suites::holetest,
    },
    Scenario {
        name: "nbd",
        about: "nbdcopy, qemu-img and libnbd read back their data from an exported file",
        needs: &[Prerequisite::Root, Prerequisite::Fuse, Prerequisite::Nbd],
        run: nbd::run,
    },
    Scenario {
        name: "disks",
        about: "snapshots during writes are consistent; their clones survive the writing host",
        needs: MOUNTS,
        run: disks::run,
    },
    Scenario {
        name: "disk-sizes",
        about: "a snapshot and a clone of 16 TiB take as long as those of 1 GiB",
        needs: MOUNTS,
        run: disk_sizes::run,
    },
    Scenario {
        name: "disk-many",
        about: "deleting a thousand clones and snapshots frees exactly their space",
        needs: MOUNTS,
        run: disk_many::run,
    },
    Scenario {
        name: "disk-speed",
        about: "first random writes to disks and clones cost no more than those to qcow2",
        needs: &[Prerequisite::Root, Prerequisite::Fuse, Prerequisite::Fio],
        run: disk_speed::run,
    },
    Scenario {
        name: "disk-verify",
        about: "fio verifies a disk while snapshots and clones are created, deleted and merged",
        needs: &[
            Prerequisite::Root,
            Prerequisite::Fuse,
            Prerequisite::Fio,
            Prerequisite::Qemu,
            Prerequisite::Guest,
        ],
        run: disk_verify::run,
    },
    Scenario {
        name: "kill-group",
        about: "kill -9 of one of three hosts costs the others two seconds and no data",
        needs: MOUNTS,
        run: kill_group::on_image,
    },
    Scenario {
        name: "kill-group-loop",
        about: "the same on a loop device",
        needs: &[Prerequisite::Root, Prerequisite::Fuse, Prerequisite::Loop],
        run: kill_group::on_loop,
    },
    Scenario {
        name: "kill-daemon",
        about: "kill -9 of the daemon alone: its parent writes the exit record",
        needs: MOUNTS,
        run: kill_daemon::run,
    },
    Scenario {
        name: "locks",
        about: "file locks across hosts behave like local ones; a dead host's are released",
        needs: MOUNTS,
        run: locks::run,
    },
    Scenario {
        name: "stop",
        about: "a host stopped for 20 s is replaced after 15 s and writes nothing afterwards",
        needs: MOUNTS,
        run: stop::run,
    },
    Scenario {
        name: "torture",
        about: "kills, stops, unmounts and kills of recoverers, at random, lose nothing",
        needs: MOUNTS,
        run: torture::on_image,
    },
    Scenario {
        name: "torture-loop",
        about: "the same on a loop device",
        needs: &[Prerequisite::Root, Prerequisite::Fuse, Prerequisite::Loop],
        run: torture::on_loop,
    },
    Scenario {
        name: "guest",
        about: "a guest whose host is killed starts on another one, with all it made durable",
        needs: GUESTS,
        run: guest::run,
    },
    Scenario {
        name: "guest-clone",
        about: "the disk of a running guest is cloned, and the clone boots on another host",
        needs: GUESTS,
        run: guest::clones::run,
    },
    Scenario {
        name: "guest-restarts",
        about: "a guest on vhost-user-blk loses no write while its daemon is killed repeatedly",
        needs: GUESTS,
        run: guest::restarts::run,
    },
    Scenario {
        name: "guest-migration",
        about: "a guest on vhost-user-blk is migrated live and finds no stale data in its memory",
        needs: GUESTS,
        run: guest::migration::run,
    },
    Scenario {
        name: "qemu",
        about: "QEMU's tools behave the same on a mount as on a local file system",
        needs: &[Prerequisite::Root, Prerequisite::Fuse, Prerequisite::Qemu],
        run: qemu::run,
    },
    Scenario {
        name: "package",
        about: "on Debian 12 and 13, guests survive shutdowns and upgrades, also from each release",
        needs: &[
            Prerequisite::Root,
            Prerequisite::Fuse,
            Prerequisite::Loop,
            Prerequisite::Guest,
            Prerequisite::Program(&FIRST),
            Prerequisite::Program(&LAST),
        ],
        run: package::run,
    },
    Scenario {
        name: "tutorial",
        about: "on Debian 12 and 13, the tutorial leads from the package to a VM on another host",
        needs: &[Prerequisite::Root, Prerequisite::Fuse, Prerequisite::Loop],
        run: package::tutorial::run,
    },
    Scenario {
        name: "last-release",
        about: "hosts of the last release and of today share a volume, its guests and commands",
        needs: &[
            Prerequisite::Root,
            Prerequisite::Fuse,
            Prerequisite::Qemu,
            Prerequisite::Guest,
            Prerequisite::Program(&LAST),
        ],
        run: last_release::run,
    },
    Scenario {
        name: "monitoring",
        about: "Prometheus scrapes the metrics, raises the alerts and answers the dashboard",
        needs: &[Prerequisite::Root, Prerequisite::Fuse, Prerequisite::Prometheus],
        run: watch::prometheus::run,
    },
    Scenario {
        name: "ui",
        about: "the page in Chromium shows the volume, and a takeover within 3 s",
        needs: &[Prerequisite::Root, Prerequisite::Fuse, Prerequisite::Chromium],
        run: watch::page::run,
    },
    Scenario {
        name: "san-kill",
        about: "a machine on a LUN is killed; the other has all that it synced and writes on",
        needs: SAN,
        run: san::kill::run,
    },
    Scenario {
        name: "san-wake",
        about: "a machine is paused, taken over and woken; it writes nothing and self-fences",
        needs: SAN,
        run: san::wake::stop,
    },
    Scenario {
        name: "san-cut",
        about: "the same with its paths cut for 30 s",
        needs: SAN,
        run: san::wake::cut,
    },
    Scenario {
        name: "san-lost-answers",
        about: "lost answers to compare-and-writes cause no fence and no second owner",
        needs: SAN,
        run: san::lost_answers::run,
    },
    Scenario {
        name: "san-claimers",
        about: "of two machines that wait for a dead one, exactly one recovers it",
        needs: SAN,
        run: san::claimers::run,
    },
    Scenario {
        name: "san-refusals",
        about: "mounts whose fence would not work are refused with reason and remedy",
        needs: SAN,
        run: san::refusals::run,
    },
    Scenario {
        name: "san-admin",
        about: "fence, repair and tune by hand; new sessions and a cleared reservation",
        needs: SAN,
        run: san::admin::run,
    },
    Scenario {
        name: "san-paths",
        about: "a lost path and its return reach the metrics and the hooks",
        needs: SAN,
        run: san::paths::run,
    },
    Scenario {
        name: "san-locks",
        about: "locks exclude on a LIO whose compare-and-write has lost its atomicity",
        needs: SAN,
        run: san::locks::run,
    },
    Scenario {
        name: "san-disk",
        about: "a machine is killed under QEMU; the other has every flushed write",
        needs: SAN_QEMU,
        run: san::disk::run,
    },
    Scenario {
        name: "san-steady",
        about: "idle and busy machines send nothing that forms the deadlock of SCST",
        needs: SAN_QEMU,
        run: san::steady::run,
    },
    Scenario {
        name: "san-failover",
        about: "controller failovers of 10 to 60 s fence no machine and fail no guest",
        needs: SAN_QEMU,
        run: san::fabric::failover,
    },
    Scenario {
        name: "san-flap",
        about: "the same for a path that is pulled and returned",
        needs: SAN_QEMU,
        run: san::fabric::flap,
    },
    Scenario {
        name: "san-outage",
        about: "the same for ten minutes without any path",
        needs: SAN_QEMU,
        run: san::fabric::outage,
    },
    Scenario {
        name: "san-thin",
        about: "a full thin pool pauses only the guest that needs space, until it is extended",
        needs: SAN_QEMU,
        run: san::thin::run,
    },
    Scenario {
        name: "san-probe",
        about: "`lunfs probe` names LIO under another vendor's name, and the faults of tgt",
        needs: SAN,
        run: san::probe::run,
    },
    Scenario {
        name: "san-price",
        about: "lock changes per second and commands per operation, for both locking methods",
        needs: SAN,
        run: san::price::run,
    },
    Scenario {
        name: "san-solo",
        about: "three machines in one guest share files and survive a kill and a pause",
        needs: SAN,
        run: san::solo::run,
    },
    Scenario {
        name: "simulator",
        about: "2,000 seeds without a finding, each twice with the same trace",
        needs: &[],
        run: simulator::run,
    },
    Scenario {
        name: "enumerate",
        about: "every operation and pair, crashed at every write, is atomic",
        needs: &[],
        run: enumerate::run,
    },
    Scenario {
        name: "model",
        about: "every order of events on small volumes preserves the invariants",
        needs: &[],
        run: model::run,
    },
    Scenario {
        name: "mutations",
        about: "tests and simulator catch generated mutations of the safety code",
        needs: &[],
        run: mutations::run,
    },
    Scenario {
        name: "model-whole",
        about: "the same including the cases that take many minutes",
        needs: &[],
        run: model::whole,
    },
    Scenario {
        name: "fuzz",
        about: "no corruption makes a host panic, loop or expose another file's data",
        needs: &[],
        run: fuzz::run,
    },
    Scenario {
        name: "callers",
        about: "malformed input on a mount's sockets neither stops it nor damages the volume",
        needs: MOUNTS,
        run: callers::run,
    },
    Scenario {
        name: "reports",
        about: "bugs that users reported do not recur",
        needs: &[Prerequisite::Root, Prerequisite::Fuse, Prerequisite::Loop, Prerequisite::Tools],
        run: reports::run,
    },
];
