//! `first-cluster`: the commands of docs/first-cluster.md lead from an empty LUN to a VM that is
//! backed up and survives its machine, on two containers with the systemd and libvirt of Debian 13.
//!
//! The scenario differs from a reader in these ways: the LUN is an image file, `scp` is a copy
//! through a shared directory, each question is answered with `--yes`, and the VM has neither KVM,
//! a NIC nor a system. `outages` runs `lunfs setup` on a LUN.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use lunfs_harness::vmdk::{Vm, scribble};
use xtask::{package, root};

use super::container::Container;
use super::{new_scratch, tree};
use crate::prove::{Measurement, Params, wait_until};

const COMMANDS_MAX: usize = 10;
const MACHINES: [&str; 2] = ["m1", "m2"];
const SETUP: &str = "lunfs setup /shared/ds1.img /mnt/ds1";

/// What the page assumes of a machine.
const PREPARE: &str = r#"
ln -s /shared/nas /shared/old /mnt
echo 'APT::Get::Assume-Yes "true"; APT::Install-Recommends "false";' >/etc/apt/apt.conf.d/prove
cat >/usr/local/bin/virsh <<'END'
#!/bin/sh
case $* in *' define '*) sed "s/type=.kvm./type='qemu'/" | /usr/bin/virsh "$@"; exit ;; esac
exec /usr/bin/virsh "$@"
END
printf '#!/bin/sh\ncp -p "$2" /shared/copied\n' >/usr/local/bin/scp
chmod +x /usr/local/bin/*
"#;
/// The services of the page and of the metrics are not root.
const AS_MONITOR: &str = "setpriv --reuid=nobody --regid=lunfs --clear-groups lunfs vm list";

/// The commands of the page's first part, each with the index of its machine.
fn commands(page: &str) -> Vec<(usize, &str)> {
    let lines = page.lines().take_while(|line| *line != "## Check it");
    let command = |line| {
        let (machine, command) = str::split_once(line, "# ")?;
        Some((MACHINES.iter().position(|name| *name == machine)?, command))
    };
    lines.filter_map(command).collect()
}

fn boot(tree: &Path, scratch: &Path, name: &str) -> Result<Container> {
    let dir = scratch.join(name);
    if !dir.exists() {
        fs::create_dir_all(dir.join("upper/etc"))?;
        fs::write(dir.join("upper/etc/hostname"), name)?;
        symlink(scratch.join("shared"), dir.join("shared"))?;
    }
    Container::boot(tree, &dir, "/dev/null".as_ref())
}

/// Creates the LUN, the NAS and the datastore of VMware. Returns the bytes of the VM's disk.
fn fill(shared: &Path) -> Result<Vec<u8>> {
    fs::create_dir_all(shared.join("nas"))?;
    fs::File::create(shared.join("ds1.img"))?.set_len(2 << 30)?;
    let mut disk = vec![7; 4 << 20];
    scribble(&mut disk, 1, 50);
    Vm::create(&shared.join("old/web"), vec![disk.clone()]);
    let vmx = shared.join("old/web/web.vmx");
    let old = fs::read_to_string(&vmx)?;
    let is_kept = |line: &&str| !["ethernet", "memSize"].iter().any(|key| line.starts_with(key));
    let kept = Vec::from_iter(old.lines().filter(is_kept)).join("\n");
    fs::write(vmx, kept + "\nmemSize = \"96\"\n")?;
    Ok(disk)
}

fn type_in(machines: &[Container; 2], index: usize, command: &str) -> Result<()> {
    println!("{}# {command}", MACHINES[index]);
    let mut line = command.replace("/dev/mapper/ds1", "/shared/ds1.img");
    line.extend(command.starts_with("lunfs setup").then_some(" --yes"));
    println!("{}", machines[index].run(&format!("cd /shared; PATH=/usr/local/bin:$PATH; {line}"))?);
    if command.starts_with("scp") {
        machines[1 - index].run("mv /shared/copied /etc/lunfs/backup.env")?;
    }
    Ok(())
}

/// Waits until the row of the VM has all these words.
fn wait_for_row(machine: &Container, command: &str, words: &[&str]) -> Result<()> {
    let mut table = String::new();
    let waited = wait_until("the row of the VM", || {
        table = machine.run(&format!("sleep 1; {command}"))?;
        let has_all = |row: &str| words.iter().all(|word| row.split(' ').any(|own| own == *word));
        Ok(table.lines().any(has_all))
    });
    println!("{table}");
    waited.map(drop).with_context(|| format!("{command} lacks {words:?}"))
}

/// Runs the scenario.
pub fn run(params: &Params) -> Result<Measurement> {
    let binary = package::binary(params.binary.as_deref())?;
    let page = fs::read_to_string(root().join("docs/first-cluster.md"))?;
    let commands = commands(&page);
    let tree = tree::with_libvirt()?;
    let scratch = new_scratch("first-cluster")?;
    let shared = scratch.join("shared");
    fs::write(shared.join("original"), fill(&shared)?)?;
    package::build(&root(), &binary, 1, &shared)?;
    let machines = [boot(&tree, &scratch, "m1")?, boot(&tree, &scratch, "m2")?];
    for machine in &machines {
        machine.run(&format!("{PREPARE}cp /etc/fstab /etc/libvirt/qemu.conf /root"))?;
    }
    commands.iter().try_for_each(|(index, command)| type_in(&machines, *index, command))?;
    let [first, second] = machines;
    wait_for_row(&second, "lunfs vm list", &["web", "running", "yes", "ago"])?;
    let runs_on_first = first.run("virsh list --name")?.contains("web");
    let (victim, survivor) = if runs_on_first { (first, second) } else { (second, first) };
    let name = victim.run("uname -n")?;
    drop(victim);

    let other = survivor.run("uname -n")?;
    wait_for_row(&survivor, "lunfs vm list", &["web", "running", &other])?;
    survivor.run(
        "virsh domstate web | grep running; cmp /shared/original /mnt/ds1/web/web-0.raw
        lunfs backup restore web --file web-0.raw --to /mnt/ds1/copy
        cmp /shared/original /mnt/ds1/copy",
    )?;
    let returned = boot(&tree, &scratch, &name)?;
    returned.run(
        "virsh pool-info ds1 | grep running; systemctl is-active lunfs-ha lunfs-backup.timer",
    )?;
    survivor.run("PATH=/usr/local/bin:$PATH; lunfs vm clone web new; systemctl start lunfs-vms")?;
    wait_for_row(&returned, AS_MONITOR, &["new", "stopped", &other])?;
    ensure!(!returned.run(SETUP)?.contains("to do"), "a repeated setup has work");
    println!("{}", returned.run(&format!("{SETUP} --undo --yes"))?);
    returned.run(
        "cmp /etc/fstab /root/fstab; cmp /etc/libvirt/qemu.conf /root/qemu.conf
        [ ! -e /mnt/ds1/pool ]; virsh list; ! systemctl is-enabled lunfs-ha",
    )?;
    survivor.run("lunfs ha stop --force web; lunfs check /mnt/ds1")?;
    drop([survivor, returned]);
    fs::remove_dir_all(scratch)?;
    Ok(Measurement {
        measured: format!("{} commands; the VM has survived {name}", commands.len()),
        bound: format!("at most {COMMANDS_MAX} commands, and no edited file"),
        passed: commands.len() <= COMMANDS_MAX,
    })
}
