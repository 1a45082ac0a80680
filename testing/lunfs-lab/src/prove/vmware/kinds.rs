//! `vm-kinds`: each kind of VM goes through an import, a second import, HA with a failover, a
//! backup, a restore, a drain and the commands of `lunfs vm`, under Debian's libvirt. A new kind is
//! one more row of [`KINDS`].
//!
//! The VMs have no system. QEMU's monitor writes to their disks in place of a guest. It cannot
//! reach a disk on vhost-user-blk, which `dd` writes instead.

use std::fs;
use std::io::Write as _;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use lunfs_harness::vmdk::{Vm, scribble};
use xtask::{shell, tools};

use crate::prove::ha::machine::Machine;
use crate::prove::ha::{libvirt, wait_for_all, wait_for_all_of};
use crate::prove::world::World;
use crate::prove::{Measurement, Params, wait_until};

/// A kind of VM. Each has two disks.
struct Kind {
    /// Its directory on VMware.
    dir: &'static str,
    name: &'static str,
    /// Further lines of its VMX.
    vmx: &'static str,
    /// The script of `sed` for its definition, before that is registered.
    edit: &'static str,
    /// What an administrator does to the stopped domain `$n` after its import.
    change: &'static str,
    /// Holds wherever it runs, and for its restored copy.
    check: &'static str,
    /// The end of the name of a file that no drain moves.
    stays: Option<&'static str>,
}

const PLAIN: Kind =
    Kind { dir: "plain", name: "plain", vmx: "", edit: "", change: "", check: "true", stays: None };
const SHARED: &str = "scsi0:1.sharing = \"multi-writer\"\nscsi0:1.fileName = \"../node1/d1.vmdk\"";

const KINDS: [Kind; 8] = [
    PLAIN,
    Kind {
        dir: "uefi",
        name: "uefi",
        vmx: "firmware = \"efi\"\nvtpm.present = \"TRUE\"",
        // The end of the variables is unused, and so is that of the TPM's file.
        change: "for file in /run/ds1/uefi/uefi.nvram /run/ds1/uefi/uefi.tpm; do
            printf kept | dd of=$file bs=1 seek=$(($(stat -c %s $file) - 4)) conv=notrunc,fsync
            done",
        check: "state=$(virsh dumpxml \"$n\" | grep -oE \"/run/[^'<]*\\.(nvram|tpm)\" | sort -u)
            [ $(echo $state | wc -w) = 2 ]
            for file in $state; do [ \"$(tail -c 4 $file)\" = kept ]; done",
        ..PLAIN
    },
    Kind { dir: "named", name: "SQL Server, B\u{fc}ro (R&D)", ..PLAIN },
    Kind {
        dir: "split",
        name: "split",
        change: "lunfs disk move /run/ds1/split/split-1.raw /run/ds3
            virsh dumpxml split | sed s,ds1/split/split-1,ds3/split-1, | virsh define /dev/stdin",
        ..PLAIN
    },
    Kind {
        dir: "iso",
        name: "iso",
        vmx: "sata0.present = \"TRUE\"\nsata0:0.present = \"TRUE\"\n\
              sata0:0.deviceType = \"atapi-cdrom\"",
        edit: "",
        change: "head -c 1M /dev/urandom >/run/ds1/tools.iso
            virsh change-media iso sdc /run/ds1/tools.iso --insert --config",
        check: "virsh domblklist \"$n\" | grep tools.iso",
        stays: Some("tools.iso"),
    },
    Kind {
        dir: "virtio",
        name: "virtio",
        edit: "s/dev=.sd\\(.\\). bus=.sata./dev=\"vd\\1\" bus=\"virtio\"/; /type=.drive./d",
        check: "[ $(virsh dumpxml \"$n\" | grep -c \"path='/run/lunfs-vhost/\") = 2 ]",
        ..PLAIN
    },
    Kind { dir: "node1", name: "node1", vmx: SHARED, stays: Some(".raw"), ..PLAIN },
    Kind { dir: "node2", name: "node2", vmx: SHARED, ..PLAIN },
];

/// `disks` lists the files of the disks that only the domain `$n` writes. `mark BYTE` has its QEMU
/// write that to each, and `has BYTE` reads it there.
const FUNCTIONS: &str = r#"export RESTIC_REPOSITORY=repo RESTIC_PASSWORD=x LC_ALL=C.UTF-8
disks() {
    virsh domblklist "$n" | awk '/\.raw$/ && !/vmware-shared/ { print $1, $2 }' |
        while read -r target file; do
            case $file in /run/lunfs-vhost/*) file=$(echo /run/ds?/${file#*/ds?/}) ;; esac
            echo "$target" "$file"
        done | grep .
}
mark() {
    disks | while read -r target file; do
        case $file in /run/ds*)
            head -c 64k /dev/zero | tr '\0' "\\$1" | dd of=$file conv=notrunc,fsync; continue ;;
        esac
        alias=$(virsh dumpxml "$n" --xpath "//disk[target/@dev='$target']/alias" | cut -d\" -f2)
        virsh qemu-monitor-command "$n" --hmp "qemu-io -d $alias \"write -f -P $1 0 64k\""
    done
    has $1
}
has() {
    for file in $(disks | cut -d' ' -f2); do
        [ "$(od -An -tu1 -N 65536 $file | xargs -n 1 | sort -u | xargs)" = "* $1" ]
    done
}"#;
const IMPORT: &str = "lunfs import old --all --to /run/ds1 --new-tpm=uefi";
/// The copy gets another name and no network, and shares no disk with its original.
const RESTORE: &str = r#"to=/run/ds3/restored-$dir; lunfs backup restore "$n" --to $to/
sed "/<uuid>/d; /<title>/d; s/<name>.*</<name>copy</" $to/*.xml | virsh define /dev/stdin
n=copy; virsh start copy; has 1; [ $(disks | grep -vc $to) = 0 ]"#;

/// It runs before, and is stopped afterwards. Its clone `$n` then runs, as of the snapshot.
const SNAPSHOT_AND_CLONE: &str = r#"lunfs vm add "$n"; lunfs vm snapshot create "$n" one; mark 4
lunfs vm snapshot create "$n" two; lunfs vm snapshot list "$n" | grep one
lunfs ha stop --force "$n"; lunfs vm snapshot rollback "$n" one; lunfs vm snapshot delete "$n" two
lunfs vm clone "$n" clone-$dir --keep-tpm; n=clone-$dir; virsh start $n; has 3; mark 5"#;

impl Kind {
    /// Runs a script on a machine, in which `$n` is its name.
    fn run(&self, machine: &Machine, script: &str) -> Result<String> {
        let Kind { name, dir, .. } = self;
        machine.run(&format!("n='{name}' dir={dir}\n{FUNCTIONS}\n{script}")).context(*name)
    }

    fn build(&self, world: &World, number: u8) -> Result<()> {
        let mut disks = vec![vec![number; 1 << 20]; 2];
        scribble(&mut disks[0], number.into(), 20);
        let dir = world.path("old").join(self.dir);
        Vm::create(&dir, disks);
        let vmx = dir.join(format!("{}.vmx", self.dir));
        let old = fs::read_to_string(&vmx)?.replace("0e 0f", &format!("0e {number:02x}"));
        let keys = Vec::from_iter(self.vmx.lines().filter_map(|line| line.split(' ').next()));
        let is_replaced = |line: &&str| {
            let key = line.split(' ').next().unwrap_or_default();
            keys.contains(&key) || ["displayName", "memSize", "numvcpus"].contains(&key)
        };
        let mut new = fs::File::create(vmx)?;
        for line in old.lines().filter(|line| !is_replaced(line)) {
            writeln!(new, "{line}")?;
        }
        let name = self.name;
        Ok(writeln!(
            new,
            ".encoding = \"UTF-8\"\ndisplayName = \"{name}\"\nmemSize = \"96\"\n{}",
            self.vmx
        )?)
    }
}

/// Runs a script for each kind.
fn for_each(machine: &Machine, script: &str) -> Result<()> {
    KINDS.iter().try_for_each(|kind| kind.run(machine, script).map(drop))
}

/// Fails unless each VM runs on a machine with this mark on its disks, and with all its state.
fn verify(machine: &Machine, mark: u8) -> Result<()> {
    KINDS
        .iter()
        .try_for_each(|kind| kind.run(machine, &format!("has {mark}; {}", kind.check)).map(drop))
}

fn boot(world: &World, name: &'static str, tree: &Path) -> Result<Machine> {
    libvirt::boot_with_tpm_user(world, name, tree, "tss")?.with_further_volumes()
}

/// Repeats the import, which must change no domain, copy nothing and advise nothing.
fn import_again(machine: &Machine) -> Result<()> {
    let state = "grep -r . /etc/libvirt/qemu || :; find /run/ds? -name '*.raw*' | sort";
    let before = machine.run(state)?;
    for option in ["", "--register"] {
        let said = machine.run(&format!("{IMPORT} {option}"))?;
        ensure!(!said.contains("next"), "a repeated import advises: {said}");
    }
    ensure!(machine.run(state)? == before, "a repeated import has changed a VM");
    Ok(())
}

/// Drains the first volume under the VMs, and again without them: their UEFI variables and TPMs
/// move only then. Only the files that a kind names may stay.
fn drain(machine: &Machine) -> Result<()> {
    machine.run(
        "lunfs pool create p /run/ds1 /run/ds2; lunfs ha move-records --volume /run/ds1 /run/ds2",
    )?;
    let drain = "lunfs pool drain /run/ds1 || :";
    machine.run(drain)?;
    machine.run("! find /run/ds1 -name '*-[01].raw' | grep .")?;
    for_each(machine, "mark 3; lunfs ha stop --force \"$n\"")?;
    print!("{}", machine.run(drain)?);
    let left = machine.run("find /run/ds1 -name .lunfs -prune -o -type f -print")?;
    let wanted = Vec::from_iter(KINDS.iter().filter_map(|kind| kind.stays));
    let is_wanted = wanted.iter().all(|end| left.lines().any(|file| file.ends_with(end)));
    ensure!(is_wanted && left.lines().count() == wanted.len(), "the drain has left {left}");
    Ok(())
}

/// Rolls each VM back, and clones it. Then deletes all, after which only shared files are left.
fn manage(machine: &Machine) -> Result<()> {
    for kind in &KINDS {
        let end = "virsh destroy $n; lunfs vm delete $n --yes";
        kind.run(machine, &format!("{SNAPSHOT_AND_CLONE}\n{}\n{end}", kind.check))?;
    }
    for_each(machine, "lunfs ha start \"$n\"")?;
    verify(machine, 3)?;
    print!("{}", machine.run("lunfs vm list")?);
    for_each(
        machine,
        "lunfs vm list | grep -F \"$n \" | grep running; lunfs ha stop --force \"$n\"",
    )?;
    for_each(machine, "lunfs vm delete \"$n\" --yes")?;
    let files = "find /run/ds? -name .lunfs -prune -o -name 'restored-*' -prune -o -type f -print";
    let left = machine.run(files)?;
    let stays = |file: &str| {
        [".xml", "tools.iso"].iter().any(|end| file.ends_with(end))
            || file.contains("vmware-shared")
    };
    ensure!(
        left.lines().all(stays) && left.contains("vmware-shared"),
        "the deletions have left {left}"
    );
    machine.run("[ -e /run/ds1/tools.iso -a -z \"$(virsh list --all --name)\" ]").map(drop)
}

/// Runs the scenario.
pub fn run(params: &Params) -> Result<Measurement> {
    let tree = libvirt::packages()?;
    tools::install_uefi_and_tpm()?;
    let mut world = World::new("vm-kinds", params.is_slice)?;
    world.format_image("1G")?;
    for image in ["ds2.img", "ds3.img"] {
        shell::output(world.lunfs(["format", "--size", "1G"]).arg(world.path(image)))?;
    }
    let mut first = boot(&world, "m1", &tree)?;
    let second = boot(&world, "m2", &tree)?;
    for (number, kind) in (1..).zip(&KINDS) {
        kind.build(&world, number)?;
    }
    first.run(&format!("{IMPORT}; sed -i s/kvm/qemu/ /run/ds1/*/*.xml"))?;
    for kind in KINDS.iter().filter(|kind| !kind.edit.is_empty()) {
        kind.run(&first, &format!("sed -i '{}' /run/ds1/$dir/*.xml", kind.edit))?;
    }
    first.run(&format!("{IMPORT} --register; lunfs restart /run/ds1"))?;
    for kind in &KINDS {
        kind.run(&first, &format!("{}\nvirsh start \"$n\"; mark 1", kind.change))?;
    }
    import_again(&first)?;
    import_again(&second)?;

    for_each(&first, "lunfs ha add \"$n\"")?;
    KINDS[0].run(&first, "lunfs backup init; lunfs backup create --running-domains")?;
    for_each(&first, "mark 2")?;
    wait_for_all(&second, |host| host == "m1")?;
    first.kill()?;
    let workloads = wait_for_all(&second, |host| host == "m2")?;
    ensure!(workloads.len() == KINDS.len(), "HA has only {workloads:?}");
    verify(&second, 2)?;
    for kind in &KINDS {
        let end = "virsh destroy copy; virsh undefine copy --keep-nvram";
        kind.run(&second, &format!("{RESTORE}\n{}\n{end}", kind.check))?;
    }

    drain(&second)?;
    for_each(&second, "lunfs ha start \"$n\"")?;
    wait_for_all_of(&second, "/run/ds2", |host| host == "m2")?;
    verify(&second, 3)?;
    import_again(&second)?;
    manage(&second)?;
    wait_until("clean volumes", || {
        Ok(second.run("for n in 1 2 3; do lunfs check /run/ds$n; done").is_ok())
    })?;
    drop(second);
    world.done();
    Ok(Measurement {
        measured: format!("{} VMs have kept their disks and their state", KINDS.len()),
        bound: "through two imports, a failover, a restore, a drain, a rollback and a clone".into(),
        passed: true,
    })
}
