//! The names of the scenarios, how long each takes, and what it needs.

use anyhow::Result;

use super::plan::Plan;
use super::{
    MOUNTS, Measurement, Params, Prerequisite, callers, copy_tree, demo, disk_many, disk_sizes,
    disk_states, disk_verify, disks, exhaustive, guest, ha, kill_daemon, kill_group, last_release,
    lifecycle, locks, nbd, package, qemu, readme, reports, san, stop, suites, tools, torture, vmfs,
    vmware, watch,
};
use crate::released::LAST;

/// An entry of [`scenarios`].
pub struct Scenario {
    /// Its name on the command line.
    pub name: &'static str,
    /// What it shows.
    pub about: &'static str,
    /// How long it takes.
    pub plan: Plan,
    /// What it cannot run without.
    pub needs: &'static [Prerequisite],
    /// Runs it.
    pub run: fn(&Params) -> Result<Measurement>,
}

const GUESTS: &[Prerequisite] =
    &[Prerequisite::Root, Prerequisite::Fuse, Prerequisite::Qemu, Prerequisite::Guest];
const MIGRATIONS: &[Prerequisite] =
    &[Prerequisite::Root, Prerequisite::Fuse, Prerequisite::Qemu10, Prerequisite::Guest];

/// All scenarios, in the order of `--list`.
pub fn scenarios() -> impl Iterator<Item = &'static Scenario> {
    ON_ONE_MACHINE.iter().chain(san::list::SCENARIOS)
}

const ON_ONE_MACHINE: &[Scenario] = &[
    Scenario {
        name: "readme-commands",
        about: "a clean clone builds; the demo and the examples of README and the manual run",
        plan: Plan::takes(3),
        needs: MOUNTS,
        run: readme::run,
    },
    Scenario {
        name: "demo",
        about: "two hosts, one killed while it writes, the other takes over",
        plan: Plan::takes(1),
        needs: MOUNTS,
        run: demo::run,
    },
    Scenario {
        name: "exhaustive",
        about: "the tests of which CI runs a sample pass in full, such as a kill at every step",
        plan: Plan::takes(6),
        needs: &[Prerequisite::Root, Prerequisite::Fuse, Prerequisite::Tools],
        run: exhaustive::run,
    },
    Scenario {
        name: "copy-tree",
        about: "a real tree copied through one host is the same on another, both ways",
        plan: Plan::takes(15),
        needs: MOUNTS,
        run: copy_tree::run,
    },
    Scenario {
        name: "tools",
        about: "rsync, tar and git preserve data and metadata across hosts",
        plan: Plan::takes(5),
        needs: MOUNTS,
        run: tools::run,
    },
    Scenario {
        name: "posix",
        about: "pjdfstest finds no deviation from POSIX",
        plan: Plan::takes(3),
        needs: &[Prerequisite::Root, Prerequisite::Fuse, Prerequisite::Suites],
        run: suites::posix,
    },
    Scenario {
        name: "fsx",
        about: "fsx verifies its data through reads, mappings and direct I/O",
        plan: Plan::takes(10).rounds(1),
        needs: &[Prerequisite::Root, Prerequisite::Fuse, Prerequisite::Loop, Prerequisite::Suites],
        run: suites::fsx,
    },
    Scenario {
        name: "holetest",
        about: "processes that fill a sparse file at once, also through mappings, lose nothing",
        plan: Plan::takes(2).rounds(suites::HOLETEST_ROUNDS),
        needs: MOUNTS,
        run: suites::holetest,
    },
    Scenario {
        name: "nbd",
        about: "nbdcopy, qemu-img and libnbd read back their data from an exported file",
        plan: Plan::takes(5).rounds(nbd::ROUNDS),
        needs: &[Prerequisite::Root, Prerequisite::Fuse, Prerequisite::Nbd],
        run: nbd::run,
    },
    Scenario {
        name: "disks",
        about: "snapshots during writes are consistent; their clones survive the writing host",
        plan: Plan::takes(3).rounds(disks::ROUNDS),
        needs: MOUNTS,
        run: disks::run,
    },
    Scenario {
        name: "disk-sizes",
        about: "a snapshot and a clone of 16 TiB take as long as those of 1 GiB",
        plan: Plan::takes(2).rounds(disk_sizes::ROUNDS),
        needs: MOUNTS,
        run: disk_sizes::run,
    },
    Scenario {
        name: "disk-many",
        about: "deleting hundreds of clones and snapshots frees exactly their space",
        plan: Plan::takes(10).rounds(disk_many::MANY),
        needs: MOUNTS,
        run: disk_many::run,
    },
    Scenario {
        name: "lifecycle",
        about: "disks keep their bytes through random commands, kills and restarts on two volumes",
        plan: Plan::takes(15).rounds(lifecycle::STEPS),
        needs: MOUNTS,
        run: lifecycle::run,
    },
    Scenario {
        name: "disk-verify",
        about: "fio verifies a disk while snapshots and clones are created, deleted and merged",
        plan: Plan::takes(13).rounds(1).minutes(disk_verify::MINUTES),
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
        plan: Plan::takes(6).rounds(kill_group::ROUNDS),
        needs: MOUNTS,
        run: kill_group::run,
    },
    Scenario {
        name: "kill-daemon",
        about: "kill -9 of the daemon alone: its parent writes the exit record",
        plan: Plan::takes(2).rounds(kill_daemon::ROUNDS),
        needs: MOUNTS,
        run: kill_daemon::run,
    },
    Scenario {
        name: "locks",
        about: "file locks across hosts behave like local ones; a dead host's are released",
        plan: Plan::takes(2).rounds(locks::ROUNDS),
        needs: MOUNTS,
        run: locks::run,
    },
    Scenario {
        name: "stop",
        about: "a host stopped for 20 s is replaced after 15 s and writes nothing afterwards",
        plan: Plan::takes(1),
        needs: MOUNTS,
        run: stop::run,
    },
    Scenario {
        name: "torture",
        about: "kills, stops, unmounts and kills of recoverers, at random, lose nothing",
        plan: Plan::takes(6).minutes(torture::MINUTES),
        needs: MOUNTS,
        run: torture::on_image,
    },
    Scenario {
        name: "torture-loop",
        about: "the same on a loop device",
        plan: Plan::takes(6).minutes(torture::MINUTES),
        needs: &[Prerequisite::Root, Prerequisite::Fuse, Prerequisite::Loop],
        run: torture::on_loop,
    },
    Scenario {
        name: "guest",
        about: "a guest whose host is killed starts on another one, with all it made durable",
        plan: Plan::takes(10).rounds(guest::ROUNDS),
        needs: GUESTS,
        run: guest::run,
    },
    Scenario {
        name: "guest-clone",
        about: "the disk of a running guest is cloned, and the clone boots on another host",
        plan: Plan::takes(6).rounds(guest::clones::ROUNDS),
        needs: GUESTS,
        run: guest::clones::run,
    },
    Scenario {
        name: "guest-restarts",
        about: "a guest on vhost-user-blk loses no write while its daemon is killed repeatedly",
        plan: Plan::takes(4).rounds(guest::restarts::ROUNDS),
        needs: GUESTS,
        run: guest::restarts::run,
    },
    Scenario {
        name: "guest-migration",
        about: "a guest on vhost-user-blk is migrated live and finds no stale data in its memory",
        plan: Plan::takes(10).rounds(guest::migration::ROUNDS),
        needs: GUESTS,
        run: guest::migration::run,
    },
    Scenario {
        name: "live-migration",
        about: "a guest that writes migrates between two hosts on each attachment, with faults",
        plan: Plan::takes(15).rounds(guest::live::ROUNDS),
        needs: MIGRATIONS,
        run: guest::live::run,
    },
    Scenario {
        name: "proxmox",
        about: "a VM of Proxmox VE, with TPM and media, migrates and outlives its daemons",
        plan: Plan::takes(15).rounds(guest::live::ROUNDS),
        needs: MIGRATIONS,
        run: guest::live::proxmox::run,
    },
    Scenario {
        name: "guest-cluster",
        about: "two guests share an anchored disk with sbd, and one outlives the other's host",
        plan: Plan::takes(3),
        needs: GUESTS,
        run: guest::cluster::run,
    },
    Scenario {
        name: "file-export",
        about: "a guest that writes on a file export outlives its daemons, a resize and migrations",
        plan: Plan::takes(5).rounds(guest::live::survival::ROUNDS),
        needs: MIGRATIONS,
        run: guest::live::survival::run,
    },
    Scenario {
        name: "instant-restore",
        about: "Debian boots from a slow backup, writes, outlives its daemon and migrates",
        plan: Plan::takes(12),
        needs: MIGRATIONS,
        run: guest::live::instant::run,
    },
    Scenario {
        name: "migration-pause",
        about: "what lunfs adds to the pause of a migration with four disks, against plain files",
        plan: Plan::takes(5).rounds(guest::live::pause::ROUNDS),
        needs: MIGRATIONS,
        run: guest::live::pause::run,
    },
    Scenario {
        name: "qemu",
        about: "QEMU's tools behave the same on a mount as on a local file system",
        plan: Plan::takes(3),
        needs: &[Prerequisite::Root, Prerequisite::Fuse, Prerequisite::Qemu],
        run: qemu::run,
    },
    Scenario {
        name: "package",
        about: "on Debian 12 and 13, guests survive shutdowns and upgrades, also from 0.7.0",
        plan: Plan::takes(15),
        needs: &[
            Prerequisite::Root,
            Prerequisite::Fuse,
            Prerequisite::Loop,
            Prerequisite::Guest,
            Prerequisite::Program(&LAST),
        ],
        run: package::run,
    },
    Scenario {
        name: "tutorial",
        about: "on Debian 12 and 13, the tutorial leads from the package to a VM on another host",
        plan: Plan::takes(10),
        needs: &[Prerequisite::Root, Prerequisite::Fuse, Prerequisite::Loop],
        run: package::tutorial::run,
    },
    Scenario {
        name: "first-cluster",
        about: "the manual's ten commands lead to a VM that is backed up and survives its machine",
        plan: Plan::takes(5),
        needs: &[Prerequisite::Root, Prerequisite::Fuse],
        run: package::first_cluster::run,
    },
    Scenario {
        name: "apparmor",
        about: "each kind of VM starts under libvirt while Debian's kernel enforces AppArmor",
        plan: Plan::takes(15),
        needs: &[Prerequisite::Root],
        run: package::apparmor::run,
    },
    Scenario {
        name: "last-release",
        about: "hosts of the last release and of today share a volume, its guests and commands",
        plan: Plan::takes(8),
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
        plan: Plan::takes(4),
        needs: &[Prerequisite::Root, Prerequisite::Fuse, Prerequisite::Prometheus],
        run: watch::prometheus::run,
    },
    Scenario {
        name: "ui",
        about: "the page in Chromium shows the volume, and a takeover within 3 s",
        plan: Plan::takes(2).rounds(watch::page::ROUNDS),
        needs: &[Prerequisite::Root, Prerequisite::Fuse, Prerequisite::Chromium],
        run: watch::page::run,
    },
    Scenario {
        name: "guest-moves",
        about: "a disk moves between volumes under a guest that verifies its writes",
        plan: Plan::takes(4).rounds(guest::moves::ROUNDS),
        needs: GUESTS,
        run: guest::moves::run,
    },
    Scenario {
        name: "file-moves",
        about: "the same under a file export, with and without image locks; then it migrates",
        plan: Plan::takes(4).rounds(guest::moves::ROUNDS),
        needs: GUESTS,
        run: guest::live::moves::run,
    },
    Scenario {
        name: "ha-tokens",
        about: "under kills, pauses and crashes no token falls; `lock --once` has one winner",
        plan: Plan::takes(6).rounds(ha::tokens::ROUNDS),
        needs: MOUNTS,
        run: ha::tokens::run,
    },
    Scenario {
        name: "ha-libvirt",
        about: "libvirt's guests return on another machine with their records, and migrate",
        plan: Plan::takes(6).rounds(ha::libvirt::KILLS),
        needs: &[Prerequisite::Root, Prerequisite::Fuse, Prerequisite::Guest],
        run: ha::libvirt::run,
    },
    Scenario {
        name: "ha-vhost",
        about: "a libvirt guest on vhost-user-blk keeps its records through all that lunfs does",
        plan: Plan::takes(6),
        needs: &[Prerequisite::Root, Prerequisite::Fuse, Prerequisite::Guest],
        run: ha::vhost::run,
    },
    Scenario {
        name: "two-sites",
        about: "a UEFI guest with a TPM is tested at a second site, fails over to it, and returns",
        plan: Plan::takes(4),
        needs: &[Prerequisite::Root, Prerequisite::Fuse, Prerequisite::Guest],
        run: ha::sites::run,
    },
    Scenario {
        name: "vm-state",
        about: "a UEFI guest finds the right TPM after `vm add`, a rollback and a clone",
        plan: Plan::takes(5),
        needs: &[Prerequisite::Root, Prerequisite::Fuse, Prerequisite::Guest],
        run: ha::state::run,
    },
    Scenario {
        name: "recipes",
        about: "the manual's recipes for LUKS, limits and a shared directory work under libvirt",
        plan: Plan::takes(2),
        needs: MOUNTS,
        run: ha::recipes::run,
    },
    Scenario {
        name: "ha-pool",
        about: "the volume of four guests under HA is drained and removed, while a machine dies",
        plan: Plan::takes(6),
        needs: &[Prerequisite::Root, Prerequisite::Fuse, Prerequisite::Guest],
        run: ha::pool::run,
    },
    Scenario {
        name: "vmware",
        about: "an imported VM of VMware boots under libvirt while its disks are filled",
        plan: Plan::takes(4),
        needs: &[Prerequisite::Root, Prerequisite::Fuse, Prerequisite::Guest],
        run: vmware::run,
    },
    Scenario {
        name: "vm-kinds",
        about: "each kind of VM is imported twice, fails over, is restored, drained and cloned",
        plan: Plan::takes(4),
        needs: &[Prerequisite::Root, Prerequisite::Fuse, Prerequisite::Guest],
        run: vmware::kinds::run,
    },
    Scenario {
        name: "disk-states",
        about: "each state of a disk passes libvirt's pool, the plugin's listing and a drain",
        plan: Plan::takes(2),
        needs: &[Prerequisite::Root, Prerequisite::Fuse, Prerequisite::Qemu],
        run: disk_states::run,
    },
    Scenario {
        name: "vmware-wave",
        about: "one command imports 20 VMs, although it is killed twice",
        plan: Plan::takes(2),
        needs: &[Prerequisite::Root, Prerequisite::Fuse, Prerequisite::Guest],
        run: vmware::wave::run,
    },
    Scenario {
        name: "virt-v2v",
        about: "an imported Debian is converted by virt-v2v, and boots from virtio",
        plan: Plan::takes(15),
        needs: &[Prerequisite::Root, Prerequisite::Fuse, Prerequisite::Guest],
        run: vmware::conversion::run,
    },
    Scenario {
        name: "vmfs",
        about: "each file of a VMFS datastore equals what dissect.vmfs reads",
        plan: Plan::takes(8),
        needs: &[],
        run: vmfs::run,
    },
    Scenario {
        name: "ha-habits",
        about: "block jobs, snapshots and edits by hand outlast migrations and failovers",
        plan: Plan::takes(5),
        needs: MOUNTS,
        run: ha::habits::run,
    },
    Scenario {
        name: "callers",
        about: "malformed input on a mount's sockets neither stops it nor damages the volume",
        plan: Plan::takes(11).rounds(callers::ROUNDS),
        needs: MOUNTS,
        run: callers::run,
    },
    Scenario {
        name: "reports",
        about: "bugs that users reported do not recur",
        plan: Plan::takes(2),
        needs: &[Prerequisite::Root, Prerequisite::Fuse, Prerequisite::Loop, Prerequisite::Tools],
        run: reports::run,
    },
];
