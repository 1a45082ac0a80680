//! `file-export`: a guest that verifies its writes outlives the daemons of its file export, has its
//! disk resized, and migrates.

use anyhow::{Context, Result, ensure};
use serde_json::json;

use super::super::workers;
use super::hosts::Hosts;
use super::qemu::{Attachment, Guest, Qemu};
use super::{DISK_MB, boot, migrate, wait_for_writes};
use crate::prove::world::World;
use crate::prove::{Measurement, Params};

/// The default of `--rounds`: kills, and as many migrations.
pub const ROUNDS: u32 = 5;

/// Runs the scenario.
pub fn run(params: &Params) -> Result<Measurement> {
    let rounds = params.rounds.unwrap_or(ROUNDS);
    let mut world = World::new("file-export", params.is_slice)?;
    world.format_image("4G")?;
    let mut hosts = Hosts::mount(world)?;
    let guest =
        Guest::new(Attachment::FileExport, 1, format!("--seed {} write-blocks", params.seed));
    let mut qemu = boot(&mut hosts, &guest)?;
    for number in 1..=rounds {
        kill_daemon(&mut hosts, &mut qemu, number).with_context(|| format!("kill {number}"))?;
        println!("kill {number}: {} writes a writer", qemu.vm.progress()?);
    }
    hosts.run_on_disk(&qemu, ["restart"], "")?;
    wait_for_writes(&mut qemu).context("after the restart")?;
    resize(&hosts, &mut qemu).context("the resize")?;
    for number in 1..=rounds {
        let migrated = migrate(&mut hosts, qemu, |_, source| wait_for_writes(source));
        qemu = migrated.with_context(|| format!("migration {number}"))?;
        println!("migration {number}: {} writes a writer", qemu.vm.progress()?);
    }
    let writes = workers::stop(qemu.vm).context("the final read-back")?;
    hosts.end()?;
    Ok(Measurement {
        measured: format!(
            "{rounds} kills, a restart, a resize and {rounds} migrations; {writes} writes, all \
             read back"
        ),
        bound: "no I/O error, no lost write, equal memory, clean".into(),
        passed: writes > 0,
    })
}

/// After a snapshot, so that the redo log has first writes.
fn kill_daemon(hosts: &mut Hosts, qemu: &mut Qemu, number: u32) -> Result<()> {
    hosts.run_on_disk(qemu, ["snapshot", "create"], &format!("@kill{number}"))?;
    wait_for_writes(qemu)?;
    hosts.kill_daemon_of(qemu)?;
    hosts.restart_daemon_of(qemu)?;
    wait_for_writes(qemu)
}

fn resize(hosts: &Hosts, qemu: &mut Qemu) -> Result<()> {
    let size = (2 * DISK_MB) << 20;
    qemu.qmp.execute("block_resize", json!({ "device": "disk0", "size": size }))?;
    ensure!(hosts.disk_of(qemu).metadata()?.len() == size, "the disk has not grown");
    wait_for_writes(qemu)
}
