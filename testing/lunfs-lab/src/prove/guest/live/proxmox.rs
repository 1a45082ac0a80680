//! `proxmox`: a VM as Proxmox VE runs it, without image locks, on two machines.
//!
//! `packaging/proxmox/test/qm.pl` calls the plugin, and writes the options of the drives. The guest
//! verifies its writes to the disk and to its TPM. A source ends only after the destination has
//! written both. At last the VM is destroyed, and restored from a backup on the other machine.

use std::time::Instant;

use anyhow::{Context, Result, ensure};
use rustix::process::Signal;
use serde_json::json;
use xtask::{root, tools};

use super::super::{vm, workers};
use super::qemu::{Attachment, Guest, Qemu};
use super::{ROUNDS, wait_for_writes};
use crate::prove::ha::machine::{DIR, Machine};
use crate::prove::world::{World, unique};
use crate::prove::{Measurement, Params, TIMEOUT, median, wait_until};
use crate::vm::{BOOT_LIMIT, Boot};

/// The default; a machine version before 10; that without exports; a linked clone in qcow2.
const VARIANTS: [&str; 4] = ["blockdev", "drive", "mount", "qcow2"];
const NAMES: [&str; 2] = ["n1", "n2"];
const DEVICES: &str = "-machine q35,pflash0=pflash0,pflash1=drive-efidisk0 \
    -blockdev file,node-name=pflash0,read-only=on,filename=/usr/share/OVMF/OVMF_CODE_4M.fd \
    -tpmdev emulator,id=tpmdev,chardev=tpmchar -device tpm-tis,tpmdev=tpmdev \
    -device ide-cd,bus=ide.0,drive=drive-ide0,id=ide0 \
    -device ide-cd,bus=ide.1,drive=drive-ide2,id=ide2 \
    -device virtio-blk-pci,drive=drive-virtio0,id=virtio0,write-cache=on";
const DISK: &str = "/machine/peripheral/virtio0/virtio-backend";
/// What `lunfs backup` needs of a node. `$QM` is the stand-in for qm.
const NODE: &str = r"mkdir -p /etc/pve /run/qm; mount -t tmpfs tmpfs /etc/pve; ln -s $QM /run/bin
    mkdir /etc/pve/qemu-server; printf 'lunfs: ds1\n\tpath /run/ds1\n' >/etc/pve/storage.cfg";
const REPOSITORY: &str = "export RESTIC_REPOSITORY=$PWD/repository RESTIC_PASSWORD=prove";
/// The resolution of the stall, and the most that is told apart.
const BIN_MS: u64 = 5;
const BINS: u64 = 1000;

struct Cluster {
    nodes: [Machine; 2],
    world: World,
    boot: Boot,
    variant: usize,
    vmid: usize,
    /// For each migration, in ms: the slowest write at the destination, and `cont`.
    stalls: [Vec<f64>; 2],
}

/// Takes a VM of each variant through its life.
pub fn run(params: &Params) -> Result<Measurement> {
    tools::install_uefi_and_tpm()?;
    let mut world = World::new("proxmox", params.is_slice)?;
    world.format_image("4G")?;
    let boot = vm::boot_images(&world, &[])?;
    let nodes = [boot_node(&world, 0)?, boot_node(&world, 1)?];
    let mut cluster =
        Cluster { nodes, world, boot, variant: 0, vmid: 0, stalls: Default::default() };
    let (rounds, mut results) = (params.rounds.unwrap_or(ROUNDS), Vec::new());
    let is_wanted = |name: &str| params.only.as_ref().is_none_or(|only| only == name);
    for (variant, name) in VARIANTS.into_iter().enumerate().filter(|it| is_wanted(it.1)) {
        (cluster.variant, cluster.vmid) = (variant, 100 + variant);
        let writes = cluster.live(rounds, params.seed).context(name)?;
        let [write, cont] = std::mem::take(&mut cluster.stalls).map(|mut all| {
            let most = all.iter().copied().fold(0.0, f64::max);
            format!("{:.0} ms (at most {most:.0})", median(&mut all))
        });
        results.push(format!("{name}: {writes} writes, first write {write}, `cont` {cont}"));
        println!("{}", results[results.len() - 1]);
    }
    let Cluster { nodes, world, .. } = cluster;
    nodes.into_iter().try_for_each(|node| node.run(&format!("lunfs unmount {DIR}")).map(drop))?;
    world.check()?;
    world.done();
    Ok(Measurement {
        measured: format!("{rounds} migrations and the failures; {}", results.join("; ")),
        bound: "no I/O error, no lost write, no second VM, an equal restore, clean".into(),
        passed: !results.is_empty(),
    })
}

fn boot_node(world: &World, host: usize) -> Result<Machine> {
    let qm = root().join("packaging/proxmox/test/qm");
    Machine::boot(world, NAMES[host], &format!("QM='{}'; {NODE}", qm.display()))
}

impl Cluster {
    /// Returns the number of verified writes.
    fn live(&mut self, rounds: u32, seed: u64) -> Result<u64> {
        // The kernel drops what follows `--`, which the firmware appends.
        let guest =
            |actions| Guest::new(Attachment::File, 0, format!("--seed {seed} {actions} --"));
        self.qm(0, "create")?;
        let mut qemu = self.start(&guest("count-in-tpm write-blocks"), 0, false)?;
        qemu.vm.wait_for_line("tpm", BOOT_LIMIT)?;
        for round in 1..=rounds {
            // A new TPM is attached differently until its first migration.
            if round == 1 && VARIANTS[self.variant] != "mount" {
                self.replace_daemon(qemu.host, &mut qemu)?;
            }
            self.qm(qemu.host, &format!("snapshot s{round}"))?;
            use_all(&mut qemu)?;
            qemu = self.migrate(qemu).with_context(|| format!("migration {round}"))?;
        }
        self.refuse_second_vm(&mut qemu).context("a second VM")?;
        self.cancel(&mut qemu).context("a cancelled migration")?;
        qemu = self.kill_source(qemu).context("a killed source")?;
        if VARIANTS[self.variant] != "mount" {
            qemu = self.replace_daemons(qemu).context("new daemons")?;
        }
        let backed_up = (self.variant == 0).then(|| self.back_up(&mut qemu)).transpose()?;
        let (host, counted) = (qemu.host, qemu.vm.durable());
        let writes = workers::stop(qemu.vm)?;
        self.clean_up(host)?;
        self.check_tpm(&guest("count-in-tpm"), 1 - host, counted)?;
        if let Some(counted) = backed_up {
            self.restore(&guest("count-in-tpm"), host, counted).context("a restore")?;
        }
        Ok(writes)
    }

    /// Boots the VM, whose TPM must have counted at least this far.
    fn check_tpm(&self, guest: &Guest, host: usize, counted: u64) -> Result<()> {
        let mut qemu = self.start(guest, host, false)?;
        let found = qemu.vm.wait_for_number("tpm", BOOT_LIMIT)?;
        ensure!(found >= counted && counted > 0, "the TPM had {counted}, and now has {found}");
        self.stop(qemu)
    }

    /// Makes a whole backup and one of the changes, and copies what the second should hold into
    /// `wanted`. Returns a count that the TPM had reached before it.
    fn back_up(&self, qemu: &mut Qemu) -> Result<u64> {
        let (node, vmid) = (&self.nodes[qemu.host], self.vmid);
        self.qm(qemu.host, "configure")?;
        let create = format!("lunfs backup create --vmid {vmid}");
        node.run(&format!(
            "{REPOSITORY}; echo running >/run/qm/{vmid}; lunfs backup init; {create}"
        ))?;
        use_all(qemu)?;
        let counted = qemu.vm.durable();
        node.run(&format!(
            "{REPOSITORY}; {create}; mkdir wanted; cp /etc/pve/qemu-server/{vmid}.conf wanted/conf
            for n in 0 1 2; do
                disk={DIR}/images/{vmid}/vm-{vmid}-disk-$n.raw
                name=$(lunfs snapshot list $disk | grep -o 'lunfs-backup-[-0-9a-f]*')
                lunfs clone $disk@$name {DIR}/view; cp {DIR}/view wanted/$n; rm {DIR}/view
            done"
        ))?;
        use_all(qemu).map(|()| counted)
    }

    /// Destroys the VM on its node. Restores it on the other one, and instantly under a new ID.
    fn restore(&mut self, guest: &Guest, old_host: usize, counted: u64) -> Result<()> {
        self.qm(old_host, "destroy")?;
        let (old, host) = (self.vmid, 1 - old_host);
        for (vmid, options) in [(old, ""), (200, "--vmid 200 --instant")] {
            self.nodes[host].run(&format!(
                "{REPOSITORY}; test ! -e {DIR}/images/{vmid}
                lunfs backup restore vm/{old} {options}
                sed 's!{old}/vm-{old}!{vmid}/vm-{vmid}!' wanted/conf |
                    cmp - /etc/pve/qemu-server/{vmid}.conf
                for n in 0 1 2; do cat {DIR}/images/{vmid}/vm-*-disk-$n.raw | cmp - wanted/$n; done"
            ))?;
            self.vmid = vmid;
            self.check_tpm(guest, host, counted)?;
        }
        Ok(())
    }

    fn qm(&self, host: usize, action: &str) -> Result<String> {
        let script = root().join("packaging/proxmox/test/qm.pl");
        let (id, variant) = (self.vmid, VARIANTS[self.variant]);
        self.nodes[host].run(&format!("perl '{}' {DIR} {id} {variant} {action}", script.display()))
    }

    fn start(&self, guest: &Guest, host: usize, is_incoming: bool) -> Result<Qemu> {
        let from = if is_incoming { NAMES[1 - host] } else { "" };
        let mut command = self.nodes[host].enter(&guest.command(&self.boot));
        command.args(self.qm(host, &format!("start {from}"))?.lines());
        command.args(DEVICES.split_whitespace());
        command.args(["-S", "-incoming", "defer"].iter().filter(|_| is_incoming));
        let log = self.world.path(&format!("logs/{}-{}.console", unique(), NAMES[host]));
        Qemu::spawn(command, guest, host, None, log)
    }

    fn stop(&self, mut qemu: Qemu) -> Result<()> {
        // QEMU may exit before it replies.
        let _ = qemu.execute("quit");
        qemu.vm.wait_for_exit()?;
        self.clean_up(qemu.host)
    }

    fn clean_up(&self, host: usize) -> Result<()> {
        self.qm(host, "stop").map(drop)
    }

    /// Returns the destination, while the memory is being copied.
    fn begin(&self, source: &mut Qemu) -> Result<Qemu> {
        let mut destination = self.start(&source.guest, 1 - source.host, true)?;
        destination.listen()?;
        source.begin_migration(&destination).map(|()| destination)
    }

    fn migrate(&mut self, mut source: Qemu) -> Result<Qemu> {
        let mut destination = self.begin(&mut source)?;
        let boundaries = Vec::from_iter((1..BINS).map(|bin| bin * BIN_MS * 1_000_000));
        let histogram = json!({ "id": DISK, "boundaries-write": boundaries });
        destination.qmp.execute("block-latency-histogram-set", histogram)?;
        source.complete_migration(&mut destination)?;
        let began = Instant::now();
        destination.resume()?;
        self.stalls[1].push(began.elapsed().as_secs_f64() * 1e3);
        use_all(&mut destination)?;
        self.stalls[0].push(slowest_write(&mut destination)?);
        self.stop(source).map(|()| destination)
    }

    fn refuse_second_vm(&self, qemu: &mut Qemu) -> Result<()> {
        for host in 0..2 {
            let why = format!("{:#}", self.qm(host, "start").err().context("it has started")?);
            ensure!(why.contains("in use by the VM"), "{why}");
        }
        use_all(qemu)
    }

    /// Once during the copy, and once after it, when the destination has written the TPM's state.
    fn cancel(&self, source: &mut Qemu) -> Result<()> {
        let destination = self.begin(source)?;
        source.execute("migrate_cancel")?;
        source.wait_for_migration("cancelled")?;
        use_all(source)?;
        self.stop(destination)?;
        let mut destination = self.begin(source)?;
        source.complete_migration(&mut destination)?;
        // Proxmox VE does these two in the opposite order. A write to the TPM in between fails.
        self.stop(destination)?;
        source.resume()?;
        use_all(source)
    }

    fn kill_source(&mut self, mut source: Qemu) -> Result<Qemu> {
        let mut destination = self.begin(&mut source)?;
        source.complete_migration(&mut destination)?;
        let (node, loops) = (&mut self.nodes[source.host], "losetup -nO NAME -j");
        // A loop device would outlive its machine.
        node.run(&format!("for f in {DIR}/images/*/*; do {loops} $f | xargs -r losetup -d; done"))?;
        node.kill()?;
        destination.resume()?;
        use_all(&mut destination)?;
        *node = boot_node(&self.world, source.host)?;
        Ok(destination)
    }

    /// Restarts the daemon of a host, and then kills it.
    fn replace_daemon(&self, host: usize, running: &mut Qemu) -> Result<()> {
        let node = &self.nodes[host];
        node.run(&format!("lunfs restart {DIR}"))?;
        use_all(running)?;
        ensure!(node.signal("lunfs daemon", Signal::KILL) == 1, "it has no daemon");
        wait_until("the end of its parent", || Ok(node.signal("mount --", Signal::CONT) == 0))?;
        node.mount()?;
        use_all(running)
    }

    /// The same for both ends of a migration.
    fn replace_daemons(&self, mut source: Qemu) -> Result<Qemu> {
        let mut destination = self.begin(&mut source)?;
        (0..2).try_for_each(|host| self.replace_daemon(host, &mut source))?;
        source.complete_migration(&mut destination)?;
        destination.resume()?;
        use_all(&mut destination)?;
        self.stop(source).map(|()| destination)
    }
}

/// Waits until the guest has written its disk and its TPM, and reads its media.
fn use_all(qemu: &mut Qemu) -> Result<()> {
    wait_for_writes(qemu)?;
    qemu.vm.wait_for_line("durable", TIMEOUT)?;
    for medium in ["ide0", "ide2"] {
        let line = format!("qemu-io -d {medium} \"aio_read -q 0 1M\"");
        for line in [line, format!("qemu-io -d {medium} aio_flush")] {
            let said =
                qemu.qmp.execute("human-monitor-command", json!({ "command-line": line }))?;
            ensure!(said == "", "{medium}: {said}");
        }
    }
    for device in qemu.execute("query-blockstats")?.as_array().into_iter().flatten() {
        for kind in ["rd", "wr", "flush"] {
            let failed = &device["stats"][format!("failed_{kind}_operations")];
            ensure!(failed == 0, "{}: {failed} failures of {kind}", device["qdev"]);
        }
    }
    // It reports there if it cannot write the EFI disk.
    let errors = qemu.errors()?;
    ensure!(!errors.contains("PFLASH"), "{errors}");
    Ok(())
}

/// In ms, rounded up.
fn slowest_write(qemu: &mut Qemu) -> Result<f64> {
    let all = qemu.execute("query-blockstats")?;
    let mut devices = all.as_array().into_iter().flatten();
    let bins = devices.find_map(|it| it["stats"]["wr_latency_histogram"]["bins"].as_array());
    let last = bins.and_then(|bins| bins.iter().rposition(|count| count != 0));
    Ok(((last.context("no write was counted")? as u64 + 1) * BIN_MS) as f64)
}
