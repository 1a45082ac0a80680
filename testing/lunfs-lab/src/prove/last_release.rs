//! `last-release`: a host of the last release and one of today share a volume.
//!
//! Each version formats a volume. On both volumes every step runs twice, with the roles swapped.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use xtask::{package, shell};

use super::guest::vm::{self, Attachment, Disk, Vm};
use super::guest::workers;
use super::workload::Workload;
use super::world::{self, Host, World};
use super::{Measurement, Params, kill_daemon, kill_group, wait_until};
use crate::released::LAST;
use crate::vm::BOOT_LIMIT;

const IMAGE: &str = "volume.img";
/// Durable operations of each writer before a kill, and of the survivor's after it.
const OPERATIONS: usize = 30;
/// A kill right after a flush leaves nothing to replay, so it is repeated.
const LAPS_MAX: u32 = 10;

/// `$here` is a mount of one version, and `$there` of the other. `lunfs` is the other's program, so
/// each command on `$here` crosses the versions, as do the data between the mounts. `$own` is the
/// program of `$here`.
const COMMANDS: &str = r#"
io() { qemu-io --format=raw "$@"; }
holds() { io --read-only --force-share -c "read -P $2 0 1M" -c "read -P $3 1M 1M" "$1"; }
nbd="nbd+unix:///?socket=$socket"
mkdir "$here/$name" && cd "$here/$name" && there=$there/$name

for command in status df info hosts locks metrics 'disk list'; do
    lunfs $command "$here"
    lunfs $command "$here" --json
done

lunfs disk create disk --size 64M
io -c 'write -P 1 0 2M' disk
holds "$there/disk" 1 1
lunfs snapshot create disk@1
io -c 'write -P 2 1M 1M' "$there/disk"
lunfs clone "$there/disk@1" "$there/clone"
io -c 'write -P 3 0 1M' clone
holds disk 1 2
holds "$there/clone" 3 1
lunfs diff disk@1
lunfs disk resize disk +1M
for command in 'disk info' 'disk map' 'disk serial' 'snapshot list'; do lunfs $command disk; done

# The other host takes snapshots and merges them while a client writes.
lunfs export nbd disk --socket "$socket"
lunfs export list "$here" | grep -F "$socket"
io -c 'write -P 4 0 2M' "$nbd"
(until [ -e stop ]; do echo 'write -q -P 5 1M 1M'; sleep 0.05; done) | io "$nbd" &
until holds "$nbd" 4 5; do kill -0 $!; done
for number in 2 3 4; do lunfs snapshot create "$there/disk@$number"; done
for number in 2 3; do lunfs snapshot delete "$there/disk@$number"; done
lunfs export nbd "$there/disk@4" --socket "$socket.2"
holds "$nbd.2" 4 5
touch stop && wait $!
lunfs unexport "$socket.2"
lunfs unexport "$socket"
holds "$there/disk" 4 5

lunfs snapshot delete disk@4
lunfs snapshot rollback disk@1
holds "$there/disk" 1 1
lunfs clone disk second
lunfs disk delete disk
holds "$there/second" 1 1
holds "$there/clone" 3 1

cp "$there/clone" "$there/plain"
lunfs disk convert plain
holds "$there/plain" 3 1
lunfs disk create imported --from "$there/plain" --from-format raw
holds "$there/imported" 3 1
lunfs export vhost-user-blk imported --socket "$socket"
lunfs unexport "$socket"

# Each version reads the streams and backups of the other, and continues them.
export RESTIC_REPOSITORY=$socket.repository RESTIC_PASSWORD=prove
lunfs disk copy imported copied
holds "$there/copied" 3 1
lunfs snapshot create copied@1
lunfs send copied@1 | "$own" receive --promote received
holds "$there/received" 3 1
lunfs send copied@1 | "$own" receive replica
io -c 'write -P 7 1M 1M' copied
for number in 2 3; do lunfs snapshot create "copied@$number"; done
lunfs send --snapshots --for "$("$own" receive --state replica)" copied@3 | "$own" receive replica
"$own" disk promote replica
holds "$there/replica" 3 7
lunfs snapshot rollback copied@1
lunfs disk demote received
lunfs send copied | lunfs receive --promote received
holds "$there/received" 3 1
lunfs backup init
lunfs backup create copied
io -c 'write -P 6 1M 1M' copied
id=$("$own" backup create copied | sed -n 's/.*: backup \([0-9a-f]*\),.*/\1/p')
lunfs backup verify --all
lunfs backup restore "$id" --to restored --instant
holds restored 3 6
lunfs disk fill restored
holds "$there/restored" 3 6
"#;

/// `$old` is replaced by `$new` under a guest, whose unflushed write `dd` has partly overwritten.
/// It returns after a further write.
const UPGRADE: &str = r#"
trap './lunfs unmount --force --deadline 1s upgraded' EXIT
mkdir upgraded && cp --remove-destination "$old" lunfs
./lunfs mount volume.img upgraded --log upgraded.log
./lunfs disk create upgraded/overwritten --size 8M
./lunfs export nbd upgraded/overwritten --socket upgraded.sock
server="server.type=unix,server.path=$PWD/upgraded.sock"
coproc qemu-io -t none --image-opts "driver=nbd,$server,reconnect-delay=60"
guest() { echo "$1" >&"${COPROC[1]}"; read -rd '>' said <&"${COPROC[0]}"; [ "$said" = qemu-io ]; }
read -rd '>' <&"${COPROC[0]}"
guest 'write -q -P 1 0 8k'
dd if=/dev/zero of=upgraded/overwritten bs=4k count=1 conv=notrunc,fsync
cp --remove-destination "$new" lunfs
./lunfs restart upgraded
guest 'read -q -P 0 0 4k'
guest 'read -q -P 1 4k 4k'
guest 'write -q -P 2 1M 8k'
guest 'write -q -P 3 2M 8k'
cp --remove-destination "$old" lunfs
./lunfs restart upgraded
guest 'read -q -P 2 1M 8k'
guest 'read -q -P 3 2M 8k'
echo quit >&"${COPROC[1]}"
wait
"#;

/// Two sites with replicas are upgraded from `$old` to `$new`, in either order.
const SITES: &str = r#"
trap '"$old" unmount --force near; "$old" unmount --force far' EXIT
for site in near far; do
    "$old" format --size 1G $site.img && mkdir $site && "$old" mount $site.img $site
done
printf '#!/bin/sh\nexec "$receiver" replicate --serve\n' >ssh && chmod +x ssh
# Writes the pattern $4 to the disk $1, and prints the bytes that $2 then sends to $3.
send() {
    qemu-io --format=raw -c "write -q -P $4 0 1M" "near/$1"
    receiver=$3 "$2" replicate "near/$1" --to "site:$PWD/far" --ssh ./ssh --json |
        grep -Po '"transferred": *\K[0-9]+'
}
upgrade() {
    "$old" disk create "near/$1" --size 64M
    qemu-io --format=raw -c 'write -q -P 9 0 32M' "near/$1"
    [ "$(send "$1" "$old" "$old" 1)" -ge $((32 << 20)) ]
    for pattern in 2 3; do [ "$(send "$1" "$2" "$3" $pattern)" -le $((2 << 20)) ]; done
    for pattern in 4 5; do [ "$(send "$1" "$new" "$new" $pattern)" -le $((2 << 20)) ]; done
    "$new" disk promote "far/$1"
    cmp "near/$1" "far/$1"
}
upgrade sender-first "$new" "$old"
upgrade receiver-first "$old" "$new"
[ "$(ls far)" = "$(ls near)" ]
"#;

/// The steps on one volume, with a host of the last release and one of today.
struct Round {
    is_formatted_by_old: bool,
    /// That of the guest's export.
    protocol: &'static str,
}

const ROUNDS: [Round; 2] = [
    Round { is_formatted_by_old: true, protocol: "vhost-user-blk" },
    Round { is_formatted_by_old: false, protocol: "nbd" },
];

/// What the rounds have verified.
#[derive(Default)]
struct Totals {
    files: u64,
    replayed: u64,
}

/// One version's program, in a world of its own. The images of both worlds are one file.
struct Version {
    name: &'static str,
    world: World,
}

impl Version {
    fn mount(&self) -> Result<Host> {
        self.world.mount(self.name)
    }
}

/// Runs all rounds.
pub fn run(params: &Params) -> Result<Measurement> {
    let today = match &params.binary {
        Some(given) => package::binary(Some(given))?,
        None => world::build("lunfs", params.is_slice)?,
    };
    let mut totals = Totals::default();
    for round in ROUNDS {
        round.run(&today, params.seed, &mut totals)?;
    }
    upgrade_sites(&today).context("the upgrade of two sites")?;
    let Totals { files, replayed } = totals;
    Ok(Measurement {
        measured: format!(
            "{files} durable files verified across versions; {replayed} unflushed changes of \
             guests replayed by today's"
        ),
        bound: "every command works, no data is lost, both checks are clean".into(),
        passed: true,
    })
}

impl Round {
    fn run(&self, today: &Path, seed: u64, totals: &mut Totals) -> Result<()> {
        let old = World::with_binary("last-release/old", LAST.program())?;
        let old = Version { name: LAST.version, world: old };
        let new = World::with_binary("last-release/new", today.into())?;
        let new = Version { name: "today", world: new };
        let [a, b] = if self.is_formatted_by_old { [&old, &new] } else { [&new, &old] };
        let mut format = a.world.lunfs(["format", "--label=prove", "--size=4G", "--timing=calm"]);
        println!("== with {}, formatted by {}", old.name, a.name);
        shell::output(format.arg(a.world.path(IMAGE)))?;
        symlink(a.world.path(IMAGE), b.world.path(IMAGE))?;
        for (number, (one, other)) in (0..).zip([(a, b), (b, a)]) {
            cross_commands(one, other).with_context(|| format!("commands of {}", other.name))?;
            totals.files += kill_and_recover(one, other, number, seed)
                .with_context(|| format!("{} is killed", one.name))?;
        }
        totals.replayed +=
            swap_under_guest([&old, &new], self.protocol, seed).context(self.protocol)?;
        for version in [a, b] {
            version.world.check().context(version.name)?;
        }
        replace_daemon(&new.world).context("the restart")?;
        new.world.check()?;
        old.world.done();
        new.world.done();
        Ok(())
    }
}

/// Runs [`UPGRADE`] on the volume of `new`.
fn replace_daemon(new: &World) -> Result<()> {
    let mut bash = shell::command("timeout", ["300", "bash", "-euxc", UPGRADE]);
    bash.env("old", LAST.program()).env("new", new.lunfs([]).get_program());
    shell::output(bash.current_dir(new.path(""))).map(drop)
}

/// Runs [`SITES`].
fn upgrade_sites(today: &Path) -> Result<()> {
    let world = World::with_binary("last-release/new", today.into())?;
    let mut bash = shell::command("timeout", ["300", "bash", "-euxo", "pipefail", "-c", SITES]);
    bash.env("old", LAST.program()).env("new", world.lunfs([]).get_program());
    shell::output(bash.current_dir(world.path("")))?;
    println!("replicas of {} go on without a full copy", LAST.version);
    world.done();
    Ok(())
}

/// Runs [`COMMANDS`] and an unmount with the program of `other` against the daemon of `one`.
fn cross_commands(one: &Version, other: &Version) -> Result<()> {
    let (here, there) = (one.mount()?, other.mount()?);
    let script = format!("lunfs() {{ \"$0\" \"$@\"; }}{COMMANDS}");
    let log = one.world.path("logs/commands");
    let output = fs::File::create(&log)?;
    let mut bash = shell::command("timeout", ["600", "bash", "-euxo", "pipefail", "-c", &script]);
    bash.arg(other.world.lunfs([]).get_program()).env("name", one.name);
    bash.env("own", one.world.lunfs([]).get_program());
    bash.env("here", &here.point).env("there", &there.point).env("socket", one.world.path("sock"));
    here.add_to_group(bash.stdout(output.try_clone()?).stderr(output));
    ensure!(bash.status()?.success(), "see the end of {}", log.display());
    other.world.unmount(here)?;
    other.world.unmount(there)?;
    println!("the commands of {} work on a host of {}", other.name, one.name);
    Ok(())
}

/// Both write in the same directories, until `victim` is killed. Returns the number of files that
/// each found of the other.
fn kill_and_recover(victim: &Version, survivor: &Version, number: u32, seed: u64) -> Result<u64> {
    let (mut dying, living) = (victim.mount()?, survivor.mount()?);
    let seed = seed.wrapping_add(u64::from(number) * 4);
    let mut cut = Workload::shared(&victim.world, &dying, 2 * number, seed)?;
    let mut continuing = Workload::shared(&survivor.world, &living, 2 * number + 1, seed ^ 2)?;
    wait_for_operations(&mut cut)?;
    wait_for_operations(&mut continuing)?;
    let killed = dying.kill();
    kill_group::touch_everywhere(&living.point.join("shared"), number, killed)?;
    wait_until("the recovery", || {
        Ok(living.log_lines()?.iter().any(|line| line["fields"]["event"] == "recovered"))
    })?;
    wait_for_operations(&mut continuing)?;
    cut.end()?;
    continuing.end()?;
    survivor.world.clear_mount(&dying)?;
    let returned = victim.mount()?;
    let files = cut.verify(&living)?.files + continuing.verify(&returned)?.files;
    ensure!(files > 0, "no file was verified");
    victim.world.unmount(returned)?;
    survivor.world.unmount(living)?;
    println!("{} has recovered {}: {files} files verified", survivor.name, victim.name);
    Ok(files)
}

fn wait_for_operations(workload: &mut Workload) -> Result<()> {
    let wanted = workload.count_done()? + OPERATIONS;
    wait_until("durable files", || {
        let message = workload.exit_message()?;
        ensure!(message.is_none(), "a writer ended: {}", message.unwrap_or_default());
        Ok(workload.count_done()? >= wanted)
    })
    .map(drop)
}

/// Swaps the versions under a guest that rarely flushes and reads every write back. The old daemon
/// is killed until the new one has replayed its redo log, and the new one ends in order. At last
/// that is killed too. The last release must then resume the guest.
/// Returns the replayed changes.
fn swap_under_guest([old, new]: [&Version; 2], protocol: &'static str, seed: u64) -> Result<u64> {
    let boot = vm::boot_images(&old.world, &[])?;
    let mut host = old.mount()?;
    let (attachment, log) = (Attachment::Export(protocol), old.world.path("logs/console"));
    let mut disk = Disk { file: host.point.join("guest"), attachment, log };
    shell::output(old.world.lunfs(["disk", "create", "--size=512M"]).arg(&disk.file))?;
    disk.export(&old.world)?;
    let mut vm =
        Vm::start(&boot, &disk, &host, &format!("--layout raw --seed {seed} write-blocks"))?;
    vm.wait_for_line("disk of", BOOT_LIMIT)?;
    workers::wait_for_steps(&mut vm, 20)?;
    let mut serve = |version: &Version| -> Result<Host> {
        let host = version.mount()?;
        disk.file = host.point.join("guest");
        disk.export(&version.world).map(|()| host)
    };
    let mut replayed = 0;
    for _ in 0..LAPS_MAX {
        kill_daemon::kill_and_clear(&old.world, &mut host)?;
        host = serve(new)?;
        workers::wait_for_steps(&mut vm, 20).context("on the new version")?;
        replayed = replayed_changes(&host)?;
        if replayed > 0 {
            break;
        }
        end_under_guest(new, host)?;
        host = serve(old)?;
        workers::wait_for_steps(&mut vm, 20).context("on the old version")?;
    }
    ensure!(replayed > 0, "the new version has never logged the replay of a redo log");

    for (from, to) in [(new, old), (old, new)] {
        end_under_guest(from, host)?;
        host = serve(to)?;
        workers::wait_for_steps(&mut vm, 20)
            .with_context(|| format!("restarted on {}", to.name))?;
    }

    kill_daemon::kill_and_clear(&new.world, &mut host)?;
    host = serve(old)?;
    workers::wait_for_steps(&mut vm, 20).context("after the old version's replay")?;
    drop(vm);
    end_under_guest(old, host)?;
    Ok(replayed)
}

fn end_under_guest(version: &Version, mut host: Host) -> Result<()> {
    shell::output(version.world.lunfs(["unmount", "--force"]).arg(&host.point))?;
    host.leader.wait()?;
    Ok(())
}

/// Released versions have this number only in the text of their log.
fn replayed_changes(host: &Host) -> Result<u64> {
    let count = |line: &str| {
        let (before, _) = line.split_once(" unflushed changes")?;
        before.rsplit_once("replayed ")?.1.parse::<u64>().ok()
    };
    Ok(fs::read_to_string(&host.log)?.lines().filter_map(count).sum())
}
