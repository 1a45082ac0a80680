//! A site of many small clones, and one of a tenth of them: what each everyday command, each call
//! of the plugin for Proxmox VE and each run of a timer costs at both sizes.

use std::io::Read as _;
use std::process::{Command, Stdio};
use std::time::Instant;

use anyhow::{Context, Result, ensure};
use xtask::shell;

use super::Binary;
use super::scale::peak_of;
use crate::prove::median;
use crate::prove::world::{Host, World, in_memory};

const PLUGIN: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../packaging/proxmox");
/// The runs of a step whose median counts.
const ROUNDS: u64 = 5;

/// `disk N` is the path of a clone; two of them make a VM. `pve CODE` runs Perl with the plugin.
const FUNCTIONS: &str = r#"
PATH=$(dirname $0):$PATH
export RESTIC_REPOSITORY=$PWD/memory/repo RESTIC_PASSWORD=x
vm() { echo $((1000 + $1 / 2)); }
disk() { echo images/$((1000 + $1 / 2))/vm-$((1000 + $1 / 2))-disk-$(($1 % 2)).raw; }
disks() { for i in $(seq 0 $1 $((count - 1))); do echo $a/$(disk $i); done; }
template() { echo images/$((100 + $1 % 10))/base-$((100 + $1 % 10))-disk-0.raw; }
put() { dd if=/dev/urandom of=$1 bs=$2 count=1 conv=notrunc status=none; }
pve() {
    perl -I$plugin/test -MStandIn -e "require '$plugin/LunfsPlugin.pm';
        my \$cfg = { ids => { s => { type => 'lunfs', path => '$a' } } }; $1"
}
d=$(disk $n) volid=s:${d#images/}"#;

/// Every tenth clone is exported, and every fourth expects backups.
const POPULATE: &str = r#"
for i in $(seq 0 9); do
    t=$a/$(template $i); mkdir -p ${t%/*}
    lunfs disk create $t --size 64M; put $t 256k; lunfs snapshot create $t@__base__
done
disks 2 | xargs dirname | xargs mkdir
for i in $(seq 0 $((count - 1))); do echo $a/$(template $i)@__base__ $a/$(disk $i); done |
    xargs -n 2 -P 16 lunfs clone
for d in $(disks 1); do put $d 4k; done
for day in 1 2 3 4 5 6 7; do disks 1 | sed "s/$/@day$day/" | xargs -n 32 lunfs snapshot create; done
disks 10 | xargs -n 1 lunfs export file
disks 4 | xargs -I DISK lunfs expect add backup DISK --within 36h
lunfs backup init"#;

/// How often a step runs, and what it works on.
#[derive(Clone, Copy, PartialEq)]
enum Scope {
    /// Another disk in each round, in `$d`.
    One,
    All,
    /// All disks, in a single round.
    Once,
}

/// A row of the table: its scope, title and line. `$a` and `$b` are two hosts' mounts of the site,
/// and `$other` is that of an empty volume. A step may rely on those before it.
const STEPS: &[(Scope, &str, &str)] = &[
    (Scope::All, "`status`", "lunfs status $a || [ $? = 1 ]"),
    (Scope::All, "`metrics`", "lunfs metrics $a"),
    (Scope::All, "`df`", "lunfs df $a"),
    (Scope::All, "`disk list`", "lunfs disk list $a"),
    (Scope::All, "`disk list` on another host", "lunfs disk list $b"),
    (Scope::All, "`snapshot list`", "lunfs snapshot list $a"),
    (Scope::All, "`export list`", "lunfs export list $a"),
    (Scope::All, "`expect list`", "lunfs expect list"),
    (Scope::All, "`snapshot prune --dry-run`", "lunfs snapshot prune $a --keep-last 3 --dry-run"),
    (Scope::All, "plugin: list all images", "pve 'PVE::Storage::vdisk_list($cfg, \"s\")'"),
    (Scope::One, "`disk create`", "lunfs disk create $a/$d.new --size 1G"),
    (Scope::One, "`disk delete`", "lunfs disk delete $a/$d.new"),
    (Scope::One, "`clone`", "lunfs clone $a/$(template $n)@__base__ $a/$d.new"),
    (Scope::One, "`disk info`", "lunfs disk info $a/$d"),
    (Scope::One, "`disk resize`", "lunfs disk resize $a/$d +1M"),
    (Scope::One, "`snapshot create`", "lunfs snapshot create $a/$d@new"),
    (Scope::One, "`snapshot delete`", "lunfs snapshot delete $a/$d@new"),
    (Scope::One, "`attach`, `detach`", "lunfs attach $a/$d; lunfs detach $a/$d"),
    (Scope::One, "plugin: size", "pve \"PVE::Storage::volume_size_info(\\$cfg, '$volid')\""),
    (
        Scope::One,
        "plugin: activate, deactivate",
        "pve \"PVE::Storage::activate_volumes(\\$cfg, ['$volid']);
            PVE::Storage::deactivate_volumes(\\$cfg, ['$volid'])\"",
    ),
    (
        Scope::One,
        "plugin: clone, free",
        "pve \"my \\$new = PVE::Storage::vdisk_clone(\\$cfg, '$volid', $(vm $n), 'day7');
            PVE::Storage::vdisk_free(\\$cfg, \\$new)\"",
    ),
    (Scope::Once, "timer: the first `scrub`", "lunfs scrub $a"),
    (Scope::One, "the first `backup create`", "lunfs backup create $a/$d.new"),
    (Scope::One, "the next `backup create`", "put $a/$d.new 4k; lunfs backup create $a/$d.new"),
    (Scope::One, "`backup restore`", "lunfs backup restore $a/$d.new --to $a/$d.old"),
    (Scope::One, "`send`", "lunfs send $a/$d@day7"),
    (Scope::One, "`disk copy`", "lunfs disk copy $a/$d $other/copy$n"),
    (Scope::One, "`disk move`", "lunfs disk move $a/$d $other/moved$n"),
    (Scope::Once, "timer: backups of each 100th", "disks 100 | xargs -n 1 lunfs backup create"),
    (Scope::Once, "timer: `backup watch`", "lunfs backup watch"),
    (Scope::Once, "timer: `hooks check`", "lunfs hooks check"),
    (Scope::Once, "timer: `pool work`", "lunfs pool work"),
    (Scope::Once, "timer: `trim`", "lunfs trim $a"),
];

/// What a step has cost.
struct Cost {
    seconds: f64,
    /// Of all hosts together.
    commands: f64,
    /// The peak of its largest process.
    mib: f64,
}

/// The costs of [`STEPS`], and the peak memory of the daemon that has the exports.
struct Column {
    costs: Vec<Cost>,
    daemon_mib: u64,
}

/// Prints the table.
pub fn run(binary: &Binary, disks: u64) -> Result<()> {
    ensure!(disks >= 200, "a tenth of the site needs 20 disks: give at least 200");
    let tenth = measure(binary, disks / 10)?;
    let whole = measure(binary, disks)?;
    println!(
        "\n| {} and {disks} disks | works on | ms | ms | ratio | LUN commands | LUN commands | MiB \
         | MiB |\n|---|---|--:|--:|--:|--:|--:|--:|--:|",
        disks / 10
    );
    for ((scope, title, _), (few, many)) in STEPS.iter().zip(tenth.costs.iter().zip(&whole.costs)) {
        println!(
            "| {title} | {} | {:.0} | {:.0} | {:.1} | {:.0} | {:.0} | {:.0} | {:.0} |",
            if *scope == Scope::One { "one" } else { "all" },
            few.seconds * 1e3,
            many.seconds * 1e3,
            many.seconds / few.seconds,
            few.commands,
            many.commands,
            few.mib,
            many.mib
        );
    }
    println!("| the daemon | | | | | | | {} | {} |", tenth.daemon_mib, whole.daemon_mib);
    Ok(())
}

fn measure(binary: &Binary, count: u64) -> Result<Column> {
    let site = ManyDisks::new(binary, count)?;
    let Cost { seconds, .. } = site.cost(POPULATE, 0)?;
    println!("{count} disks: made in {seconds:.0} s");
    let mut costs = Vec::new();
    for (scope, title, line) in STEPS {
        let cost = site.median_cost(*scope, line).context(*title)?;
        println!("{title}: {:.3} s, {:.0} commands", cost.seconds, cost.commands);
        costs.push(cost);
    }
    let daemon = site.hosts[0].daemon().context("the daemon is gone")?;
    let daemon_mib = peak_of(daemon.as_raw_nonzero().get() as u32).context("no peak memory")?;
    site.end()?;
    Ok(Column { costs, daemon_mib })
}

struct ManyDisks {
    count: u64,
    /// `$a`, `$b` and `$other`.
    hosts: [Host; 3],
    world: World,
    other: World,
}

impl ManyDisks {
    fn new(binary: &Binary, count: u64) -> Result<ManyDisks> {
        in_memory(&["/run/lunfs", "/var/lib/lunfs", "/etc/lunfs"])?;
        let world = binary.world("bench-many-disks")?;
        let mut other = binary.world("bench-many-disks-other")?;
        super::scale::format_in_memory(&world, "32G")?;
        other.format_image("1G")?;
        let hosts = [world.mount("a")?, world.mount("b")?, other.mount("other")?];
        Ok(ManyDisks { count, hosts, world, other })
    }

    fn shell(&self, line: &str, disk: u64) -> Command {
        let mut sh = shell::command("sh", ["-ec", &format!("{FUNCTIONS}\n{line}")]);
        sh.arg(self.world.lunfs([]).get_program()).current_dir(self.world.path(""));
        sh.envs(["a", "b", "other"].into_iter().zip(self.hosts.iter().map(|host| &host.point)));
        sh.env("count", self.count.to_string()).env("n", disk.to_string()).env("plugin", PLUGIN);
        sh
    }

    /// The commands that the site's LUN has completed so far.
    fn commands(&self) -> Result<f64> {
        let mut sum = 0.0;
        for host in &self.hosts[..2] {
            let all = self.world.json(["metrics"], &host.point)?;
            let rows = all["metrics"].as_array().context("no metrics")?.iter();
            let counts = rows.filter(|row| row["name"] == "lunfs_io_duration_seconds_count");
            sum += counts.filter_map(|row| row["value"].as_f64()).sum::<f64>();
        }
        Ok(sum)
    }

    fn median_cost(&self, scope: Scope, line: &str) -> Result<Cost> {
        let rounds = if scope == Scope::Once { 1 } else { ROUNDS };
        // Odd disks have neither an export nor an expectation.
        let all: Vec<Cost> =
            (0..rounds).map(|round| self.cost(line, 2 * round + 1)).collect::<Result<_>>()?;
        let of = |figure: fn(&Cost) -> f64| median(&mut Vec::from_iter(all.iter().map(figure)));
        Ok(Cost {
            seconds: of(|cost| cost.seconds),
            commands: of(|cost| cost.commands),
            mib: of(|cost| cost.mib),
        })
    }

    fn cost(&self, line: &str, disk: u64) -> Result<Cost> {
        // A count sends commands itself, which the difference of two counts shows.
        let earlier = self.commands()?;
        let before = self.commands()?;
        let began = Instant::now();
        let mib = peak_memory(&mut self.shell(line, disk))?;
        let seconds = began.elapsed().as_secs_f64();
        let commands = (self.commands()? - before - (before - earlier)).max(0.0);
        Ok(Cost { seconds, commands, mib })
    }

    fn end(self) -> Result<()> {
        let ManyDisks { hosts: [a, b, other_host], world, other, .. } = self;
        other.unmount(other_host)?;
        other.done();
        world.unmount(b)?;
        world.unmount(a)?;
        world.done();
        Ok(())
    }
}

/// Runs a command that must succeed, and returns the peak MiB of its largest process.
fn peak_memory(command: &mut Command) -> Result<f64> {
    let mut child = command.stdout(Stdio::null()).stderr(Stdio::piped()).spawn()?;
    let mut said = String::new();
    child.stderr.take().context("no pipe")?.read_to_string(&mut said)?;
    let mut status = 0;
    // SAFETY: zeroes are a valid `rusage`, and both pointers outlive the call.
    let (ended, usage) = unsafe {
        let mut usage: libc::rusage = std::mem::zeroed();
        (libc::wait4(child.id() as i32, &raw mut status, 0, &raw mut usage), usage)
    };
    ensure!(ended > 0 && status == 0, "it has failed: {said}");
    Ok(usage.ru_maxrss as f64 / 1024.0)
}
