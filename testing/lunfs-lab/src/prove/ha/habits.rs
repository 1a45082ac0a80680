//! `ha-habits`: an administrator uses virsh on a domain under HA, and the right one must run on the
//! right disk. Its guest is only firmware: QEMU's monitor writes to the disks in its place.

use std::time::Duration;

use anyhow::{Result, ensure};

use super::libvirt::{boot, packages};
use super::machine::Machine;
use super::wait_for_all;
use crate::prove::world::World;
use crate::prove::{Measurement, Params, wait_until};

/// Functions for each script. `create NAME FORMAT` defines and starts a domain on an export.
const TOOLS: &str = r#"d=/run/ds1
create() {
    qemu-img create -q -f $2 $d/$1.$2 8M
    echo "<domain type='qemu'><name>$1</name><memory unit='M'>32</memory><os><type>hvm</type></os>
    <devices><disk type='file'><driver type='$2' cache='none'/><source file='$d/$1.$2'/>
    <target dev='vda'/></disk></devices></domain>" | lunfs libvirt-xml | virsh define /dev/stdin
    virsh start $1; lunfs ha add $1
}
io() { virsh qemu-monitor-command $1 --hmp "qemu-io -d virtio-disk0/virtio-backend \"$2\""; }
write() { io $1 "aio_write -P $2 0 4k"; io $1 aio_flush; io $1 flush; }
has() { qemu-io -U -r -f $2 -c "read -P $3 0 4k" $1; }
pivot() {
    echo "<disk type='file'><driver type='raw'/><source file='$d/$2'/></disk>" >new.xml
    lunfs disk create $d/$2 --size 8M; lunfs libvirt-xml --start <new.xml >export.xml
    virsh blockcopy $1 vda --xml export.xml --reuse-external --transient-job $3
}
"#;

type Habit = fn(&mut Bed<'_>) -> Result<()>;
const HABITS: [(&str, Habit); 5] = [
    ("blockcopy", blockcopy),
    ("doubt", doubt),
    ("internal", internal),
    ("external", external),
    ("renamed", renamed),
];

/// Two machines. The first has the domain.
struct Bed<'b> {
    machines: [Machine; 2],
    boot: &'b dyn Fn(&'static str) -> Result<Machine>,
}

/// Runs each step, or those whose names contain `--only`.
pub fn run(params: &Params) -> Result<Measurement> {
    let (tree, mut world) = (packages()?, World::new("ha-habits", params.is_slice)?);
    world.format_image("1G")?;
    let boot = |name| boot(&world, name, &tree);
    let mut bed = Bed { machines: [boot("m1")?, boot("m2")?], boot: &boot };
    let mut names = Vec::new();
    for (name, step) in
        HABITS.iter().filter(|it| it.0.contains(params.only.as_deref().unwrap_or("")))
    {
        println!("== {name}");
        step(&mut bed)?;
        bed.run(&format!("lunfs ha stop --force {name}; lunfs ha remove {name}"))?;
        names.push(*name);
    }
    drop(bed);
    world.done();
    let bound = "the last disk, the last definition and all snapshots".into();
    Ok(Measurement { measured: format!("passed: {}", names.join(", ")), bound, passed: true })
}

impl Bed<'_> {
    fn run(&self, script: &str) -> Result<String> {
        self.machines[0].run(&format!("{TOOLS}{script}"))
    }

    fn wait_for(&self, script: &str) -> Result<()> {
        wait_until(script, || {
            std::thread::sleep(Duration::from_millis(300));
            Ok(self.run(script).is_ok())
        })
        .map(drop)
    }

    fn wait_for_domain(&self) -> Result<()> {
        wait_for_all(&self.machines[0], |host| host == self.machines[0].name).map(drop)
    }

    /// Kills the first machine, and boots it as the second once `is_over` holds on the other.
    fn fail_over(&mut self, is_over: impl Fn(&Self) -> Result<()>) -> Result<()> {
        self.machines[0].kill()?;
        self.machines.swap(0, 1);
        is_over(self)?;
        self.machines[1] = (self.boot)(self.machines[1].name)?;
        Ok(())
    }

    fn evacuate(&mut self) -> Result<()> {
        let host = self.machines[0].name;
        self.wait_for("[ $(lunfs ha status | grep -c ' active ') = 2 ]")?;
        self.run(&format!("lunfs ha evacuate {host}; lunfs ha evacuate --undo {host}"))?;
        self.machines.swap(0, 1);
        self.wait_for_domain()
    }
}

/// A plain migration leaves the domain without a config. No agent sees the switch of its disk, and
/// its machine dies right after the next write.
fn blockcopy(bed: &mut Bed<'_>) -> Result<()> {
    let uri = bed.machines[1].uri();
    bed.run(&format!("create blockcopy raw; virsh migrate --live blockcopy '{uri}'"))?;
    bed.machines.swap(0, 1);
    bed.wait_for_domain()?;
    bed.machines[0].signal("ha agent", rustix::process::Signal::KILL);
    bed.run("pivot blockcopy copy --pivot; write blockcopy 7")?;
    bed.fail_over(Bed::wait_for_domain)?;
    bed.run("virsh domblklist blockcopy | grep $d/copy; has $d/copy raw 7").map(drop)
}

/// The machine dies while a copy is ready for its pivot.
fn doubt(bed: &mut Bed<'_>) -> Result<()> {
    bed.run("create doubt raw; pivot doubt mirror --wait")?;
    bed.fail_over(|bed| {
        bed.wait_for("lunfs ha status | grep 'doubt has failed.*/run/ds1/mirror'")
    })?;
    bed.run("lunfs ha start --force doubt")?;
    if bed.run("virsh domstate doubt").is_err() {
        bed.machines.swap(0, 1);
    }
    bed.run("virsh domblklist doubt | grep doubt.raw").map(drop)
}

/// The snapshots of a qcow2 image and an edit follow a migration and a failover, and can be used.
fn internal(bed: &mut Bed<'_>) -> Result<()> {
    let revert =
        "write internal 9; virsh snapshot-revert internal first; has $d/internal.qcow2 qcow2 1";
    let has_both = "virsh snapshot-parent internal second &&
        virsh snapshot-current --name internal | grep first";
    bed.run("create internal qcow2; write internal 1; virsh snapshot-create-as internal first")?;
    bed.run(&format!("virsh snapshot-create-as internal second; {revert}"))?;
    bed.wait_for_domain()?;
    bed.evacuate()?;
    bed.wait_for(has_both)?;
    bed.run(revert)?;
    bed.run("virsh setmaxmem internal 48M --config")?;
    bed.wait_for("lunfs ha status | grep 'internal.*running.* 48 MiB'")?;
    bed.fail_over(Bed::wait_for_domain)?;
    bed.wait_for(has_both)?;
    bed.run("lunfs ha remove internal; lunfs ha add internal")?;
    bed.wait_for_domain()?;
    bed.run("virsh snapshot-create-as internal last --halt")?;
    bed.wait_for("lunfs ha status | grep 'internal.*running'")?;
    if bed.run("virsh domstate internal | grep running").is_err() {
        bed.machines.swap(0, 1);
    }
    bed.wait_for("virsh snapshot-parent internal last && virsh snapshot-parent internal second")?;
    bed.run("virsh dumpxml internal | grep '<memory.*>49152<'").map(drop)
}

/// A revert to an external snapshot on an export creates its overlay on the volume, with and
/// without memory.
fn external(bed: &mut Bed<'_>) -> Result<()> {
    bed.run(
        "create external raw; write external 1
        snapshot='virsh snapshot-create-as external' disk=vda,snapshot=external,file=$d
        $snapshot live --memspec $d/memory --diskspec $disk/top
        write external 2; virsh snapshot-revert external live; write external 3
        $snapshot cold --disk-only --diskspec $disk/last
        write external 4; sleep 1; virsh snapshot-revert external cold --running; write external 5",
    )?;
    let disk = "virsh domblklist external | grep -o '/run/ds1/.*'";
    let before = bed.run(disk)?;
    bed.wait_for("! sed -n 2p $d/.lunfs/workloads/external | grep doubt")?;
    bed.fail_over(Bed::wait_for_domain)?;
    let after = bed.run(disk)?;
    ensure!(before == after, "it ran on {before}, and runs on {after}");
    bed.run(&format!("has {} qcow2 5; has $d/external.raw raw 1", after.trim())).map(drop)
}

/// The other machine still has the domain under its former name.
fn renamed(bed: &mut Bed<'_>) -> Result<()> {
    bed.run("create former raw")?;
    bed.evacuate()?;
    bed.run(
        "lunfs ha stop --force former; lunfs ha remove former; virsh domrename former renamed",
    )?;
    bed.run("virsh start renamed; lunfs ha add renamed")?;
    bed.wait_for_domain()?;
    bed.fail_over(Bed::wait_for_domain)?;
    bed.run("! virsh dominfo former").map(drop)
}
