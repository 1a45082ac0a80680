//! `disk-states`: no state of a disk harms its neighbours. One machine brings a disk into each
//! condition, all in one directory. The other refreshes libvirt's pool there, lists the directory
//! through the plugin for Proxmox VE, and plans a drain.

use std::fs;

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use xtask::{root, shell};

use super::ha::libvirt;
use super::ha::machine::Machine;
use super::world::World;
use super::{Measurement, Params, wait_until};

/// Each condition, and the words of its obstacle to a drain. The first needs a restart, which the
/// open files of later ones would prevent.
const STATES: &[(&str, Option<&str>)] = &[
    ("guest_waits", Some("waits for the disk")),
    (NEIGHBOUR, None),
    ("damaged", Some("is damaged")),
    ("deleted", None),
    ("creating", Some("still writing")),
    ("replica", None),
    ("unfinished", Some("fills it")),
    ("moved", None),
    ("receiving", Some("fills it")),
    ("array_copy", None),
    ("read_only_backup", Some("mounted read-only")),
    ("anchored", Some("is anchored")),
    ("incomplete", None),
    ("repaired", Some("in a repair")),
    ("source", Some("source of an instant copy")),
    ("last_snapshot", None),
    ("thick", None),
    ("hard_links", Some("several names")),
    ("vm_writes", Some("without an export")),
    ("vm_open", Some("without an export")),
    ("vm_reads", Some("without an export")),
    ("locked", Some("without an export")),
    ("exported", None),
    ("exported_elsewhere", None),
    ("snapshot_read", Some("reads a snapshot")),
    ("written_here", Some("without an export")),
    ("written_elsewhere", Some("without an export")),
    ("shared_elsewhere", Some("without an export")),
    ("open_elsewhere", Some("without an export")),
    ("open_for_writing", Some("without an export")),
    ("open_here", None),
];
const NEIGHBOUR: &str = "no_replica";
/// `disk info` does not show them.
const HIDDEN: [&str; 3] = [NEIGHBOUR, "deleted", "last_snapshot"];
/// Their disks lack their final names.
const UNNAMED: [&str; 3] = ["deleted", "creating", "receiving"];
const IMAGES: &str = "/run/ds1/images/100";

const SETUP: &str = r#"mkdir /run/ds2; lunfs mount ds2.img /run/ds2 --log logs/$(hostname)-2.jsonl
mkdir -p /etc/lunfs; mount -t tmpfs -o mode=755 tmpfs /etc/lunfs
printf 'RESTIC_REPOSITORY=%s\nRESTIC_PASSWORD=hunter2\n' $PWD/repo >/etc/lunfs/backup.env"#;

const LISTING: &str = r#"perl -I test -e 'require StandIn; require "./LunfsPlugin.pm";
my $storage = { type => "lunfs", path => "/run/ds1", content => { images => 1 } };
my $listed = PVE::Storage::vdisk_list({ ids => { ds1 => $storage } }, "ds1");
print "$_->{volid}\n" for $listed->{ds1}->@*'"#;

/// Runs the scenario.
pub fn run(params: &Params) -> Result<Measurement> {
    ensure_all_conditions()?;
    let tree = libvirt::packages()?;
    let has_driver = tree.join("usr/share/doc/libvirt-daemon-driver-storage").exists();
    ensure!(has_driver, "{} lacks the storage driver: delete it", tree.display());
    let mut world = World::new("disk-states", params.is_slice)?;
    world.format_image("2G")?;
    shell::output(world.lunfs(["format", "--size", "2G"]).arg(world.path("ds2.img")))?;
    let first = libvirt::boot(&world, "m1", &tree)?;
    let second = libvirt::boot(&world, "m2", &tree)?;
    first.run(&format!(
        "{SETUP}
        mkdir -p {IMAGES} repo/data repo/index repo/locks repo/snapshots
        head -c 2M /dev/urandom >data; cp -r {}/* repo",
        root().join("crates/lunfs/tests/backup/empty-repository").display()
    ))?;
    second.run(&format!(
        "{SETUP}
        lunfs pool create p /run/ds1 /run/ds2; virsh pool-create-as images dir --target {IMAGES}"
    ))?;
    for (condition, _) in STATES {
        enter(&first, condition).context(*condition)?;
        second.run("virsh pool-refresh images").context(*condition)?;
    }
    let neighbour = file_of(NEIGHBOUR);
    second.run(&format!("virsh vol-info --pool images {neighbour}"))?;
    check_listing(&second)?;
    check_drain(&second)?;
    drop([first, second]);
    world.done();
    Ok(Measurement {
        measured: format!("{} conditions", STATES.len()),
        bound: "the pool refreshes, the plugin lists all, and the drain names each obstacle".into(),
        passed: true,
    })
}

fn file_of(condition: &str) -> String {
    format!("vm-100-{condition}.raw")
}

fn ensure_all_conditions() -> Result<()> {
    let manual = fs::read_to_string(root().join("docs/reference/states.md"))?;
    for row in manual.lines().filter_map(|line| line.strip_prefix("| `")) {
        let name = row.split('`').next().unwrap_or_default();
        let is_known = STATES.iter().any(|(known, _)| *known == name);
        ensure!(is_known, "this scenario lacks the condition {name}");
    }
    Ok(())
}

/// Brings a new disk into a condition, and waits until that shows.
fn enter(machine: &Machine, condition: &str) -> Result<()> {
    let recipes = root().join("testing/lunfs-lab/src/prove/disk_states.sh");
    let disk = format!("{IMAGES}/{}", file_of(condition));
    machine.run(&format!("name={condition} d={disk}; . {}; {condition}", recipes.display()))?;
    // Such a condition is `_here` on one machine, and `_elsewhere` on the other.
    let shown = match condition {
        _ if HIDDEN.contains(&condition) => return Ok(()),
        "exported_elsewhere" => "exported",
        "written_elsewhere" => "written_here",
        "shared_elsewhere" | "open_elsewhere" => "open_for_writing",
        other => other,
    };
    let query = format!("sleep 0.1; lunfs disk info {disk}* --json | grep '\"name\":\"{shown}\"'");
    wait_until(condition, || Ok(machine.run(&query).is_ok())).map(drop)
}

fn check_listing(machine: &Machine) -> Result<()> {
    let plugin = root().join("packaging/proxmox");
    let listed = machine.run(&format!("cd {}; {LISTING}", plugin.display()))?;
    for (condition, _) in STATES {
        let is_listed = listed.lines().any(|line| line.ends_with(&file_of(condition)));
        ensure!(is_listed != UNNAMED.contains(condition), "{condition}: the plugin lists {listed}");
    }
    Ok(())
}

fn check_drain(machine: &Machine) -> Result<()> {
    let plan = machine.run("lunfs pool drain /run/ds1 --dry-run --json || :")?;
    let plan: Value = serde_json::from_str(&plan)?;
    let obstacles = plan["obstacles"].as_array().context("the plan has no obstacles")?;
    let mut wrong = Vec::new();
    for (condition, words) in STATES {
        let is_its = |obstacle: &&Value| obstacle["path"].to_string().contains(&file_of(condition));
        let why = obstacles.iter().find(is_its).and_then(|obstacle| obstacle["why"].as_str());
        let is_right = match words {
            Some(words) => why.is_some_and(|why| why.contains(words)),
            None => why.is_none(),
        };
        wrong.extend((!is_right).then(|| format!("{condition}: {why:?}")));
    }
    ensure!(wrong.is_empty(), "the drain misjudges\n{}", wrong.join("\n"));
    Ok(())
}
