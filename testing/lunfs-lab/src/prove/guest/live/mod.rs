//! `live-migration`: QEMU migrates a guest that writes between two hosts, on each attachment.
//!
//! The guest writes tagged blocks, mostly without flushes, and reads every write back. In a round
//! it migrates there and back. A snapshot is taken on the way there, so that the writes before the
//! hand-over are first writes. It is deleted and merged on the way back. The destination starts
//! paused, and runs only if its memory equals the source's. After the rounds, the same guest goes
//! through the cases of `failures`.

mod failures;
mod hosts;
pub mod instant;
pub mod moves;
pub mod pause;
pub mod proxmox;
mod qemu;
mod slow_link;
pub mod survival;

use anyhow::{Context, Result, ensure};

use super::workers;
use crate::prove::world::World;
use crate::prove::{Measurement, Params};
use crate::vm::BOOT_LIMIT;
use hosts::Hosts;
pub use qemu::Attachment;
use qemu::{Guest, Qemu};

/// The default of `--rounds`.
pub const ROUNDS: u32 = 10;
const DISK_MB: u64 = 128;
/// The writes of the slowest writer that show that a guest runs.
const STEPS: u64 = 20;

/// Migrates a guest on each attachment.
pub fn run(params: &Params) -> Result<Measurement> {
    let rounds = params.rounds.unwrap_or(if params.is_slice { 1 } else { ROUNDS });
    let attachments = attachments(params)?;
    let mut world = World::new("live-migration", params.is_slice)?;
    world.format_image("4G")?;
    let mut hosts = Hosts::mount(world)?;
    let mut writes = 0;
    for attachment in &attachments {
        let init = format!("--seed {} write-blocks", params.seed);
        let guest = Guest::new(*attachment, 1, init);
        writes += migrate_guest(&mut hosts, &guest, rounds).context(attachment.name())?;
    }
    hosts.end()?;
    let names: Vec<_> = attachments.iter().map(|attachment| attachment.name()).collect();
    Ok(Measurement {
        measured: format!(
            "{rounds} rounds there and back and the failures on each of {}; {writes} writes, all \
             read back",
            names.join(", ")
        ),
        bound: "equal memory, no I/O error, no lost write, one side continues, clean".into(),
        passed: writes > 0,
    })
}

/// The attachments selected by `--only`.
pub fn attachments(params: &Params) -> Result<Vec<Attachment>> {
    let only = params.only.as_deref().unwrap_or_default();
    let selected: Vec<_> =
        Attachment::ALL.into_iter().filter(|it| it.name().contains(only)).collect();
    ensure!(!selected.is_empty(), "no attachment is called {only}");
    Ok(selected)
}

/// Returns the number of verified writes.
fn migrate_guest(hosts: &mut Hosts, guest: &Guest, rounds: u32) -> Result<u64> {
    let mut qemu = boot(hosts, guest)?;
    for number in 1..=rounds {
        qemu = round(hosts, qemu).with_context(|| format!("round {number}"))?;
        let writes = qemu.vm.progress()?;
        println!("{}: round {number:2}: {writes} writes a writer", guest.attachment.name());
    }
    failures::run(hosts, qemu)
}

fn boot(hosts: &mut Hosts, guest: &Guest) -> Result<Qemu> {
    hosts.create_disks(guest, DISK_MB)?;
    let mut qemu = hosts.boot(guest)?;
    qemu.vm.wait_for_line("disk of", BOOT_LIMIT)?;
    wait_for_writes(&mut qemu)?;
    Ok(qemu)
}

fn round(hosts: &mut Hosts, home: Qemu) -> Result<Qemu> {
    let away = migrate(hosts, home, |hosts, source| {
        hosts.run_on_disk(source, ["snapshot", "create"], "@round")?;
        wait_for_writes(source)
    });
    let home = migrate(hosts, away.context("there")?, |hosts, source| {
        hosts.run_on_disk(source, ["snapshot", "delete"], "@round")?;
        hosts.run_on_disk(source, ["disk", "merge", "--no-wait"], "")
    });
    let home = home.context("back")?;
    hosts.run_on_disk(&home, ["disk", "merge"], "")?;
    Ok(home)
}

/// Moves a guest to the other host. `meanwhile` runs while its memory is copied.
fn migrate(
    hosts: &mut Hosts,
    mut source: Qemu,
    meanwhile: impl FnOnce(&Hosts, &mut Qemu) -> Result<()>,
) -> Result<Qemu> {
    let mut destination = hosts.start_destination(&source)?;
    source.begin_migration(&destination)?;
    meanwhile(hosts, &mut source)?;
    source.complete_migration(&mut destination)?;
    destination.resume()?;
    hosts.quit(source)?;
    wait_for_writes(&mut destination)?;
    Ok(destination)
}

fn wait_for_writes(qemu: &mut Qemu) -> Result<()> {
    workers::wait_for_steps(&mut qemu.vm, STEPS)
}
