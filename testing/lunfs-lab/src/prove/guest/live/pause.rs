//! `migration-pause`: what lunfs adds to the pause of a guest with four disks.
//!
//! One guest for each attachment, and one on plain files beside the volume's image, migrate in
//! turn. They are idle, except that each makes an unflushed first write to every disk before a
//! migration, and another one as soon as it runs again. Durations are only reported.

use std::fs::File;
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result};
use rustix::fs::OFlags;

use super::super::blocks::Pages;
use super::attachments;
use super::hosts::Hosts;
use super::qemu::{Attachment, Guest, Qemu};
use crate::prove::world::World;
use crate::prove::{Measurement, Params, TIMEOUT, median, wait_until};
use crate::vm::BOOT_LIMIT;
use crate::vm::early::report;

/// The default of `--rounds`.
pub const ROUNDS: u32 = 21;
const DISKS: [&str; 4] = ["/dev/vda", "/dev/vdb", "/dev/vdc", "/dev/vdd"];
const DISK_MB: u64 = 64;
const BLOCK: usize = 4096;
const PLANNED_MS: f64 = 20.0;
/// A real guest's memory takes longer. By then the hosts no longer poll faster for the requests
/// that the start of the destination has caused.
const COPY_TIME: Duration = Duration::from_secs(1);

/// A guest and its pauses in milliseconds.
struct Subject {
    name: &'static str,
    qemu: Qemu,
    /// From the source's stop until the destination has answered `cont`.
    running: Vec<f64>,
    /// From the same time until the guest has written to each disk.
    written: Vec<f64>,
}

/// Measures the pauses.
pub fn run(params: &Params) -> Result<Measurement> {
    let mut world = World::new("migration-pause", params.is_slice)?;
    world.format_written_image("1G")?;
    let guest =
        |attachment| Guest::new(attachment, DISKS.len(), "--seed 0 write-on-request".into());
    let mut plain = guest(Attachment::File);
    plain.disks.iter_mut().for_each(|disk| *disk = world.path("").join(&*disk));
    let mut hosts = Hosts::on(world.mount_apart()?, world)?;
    let mut subjects = vec![Subject::boot(&mut hosts, "plain files", &plain)?];
    let mut attachments = attachments(params)?;
    if attachments.contains(&Attachment::FileExport) {
        attachments.push(Attachment::Announced);
    }
    for attachment in attachments {
        subjects.push(Subject::boot(&mut hosts, attachment.name(), &guest(attachment))?);
    }
    for _ in 0..params.rounds.unwrap_or(ROUNDS) {
        let migrated = subjects.into_iter().map(|subject| subject.migrate(&mut hosts));
        subjects = migrated.collect::<Result<_>>()?;
    }
    let measured = summarise(&mut subjects);
    subjects.into_iter().try_for_each(|subject| hosts.quit(subject.qemu))?;
    hosts.end()?;
    Ok(Measurement { measured, bound: format!("none; {PLANNED_MS} ms are planned"), passed: true })
}

/// Prints the table. The first subject is the baseline.
fn summarise(subjects: &mut [Subject]) -> String {
    let baseline = median(&mut subjects[0].written);
    println!("| median, ms | until it runs | until it has written | quartiles | added |");
    let mut added = Vec::new();
    for Subject { name, running, written, .. } in subjects {
        let (running, whole) = (median(running), median(written));
        let quartile = |n: usize| written.get(written.len() * n / 4).copied().unwrap_or(f64::NAN);
        let (low, high, more) = (quartile(1), quartile(3), whole - baseline);
        println!("| {name} | {running:.0} | {whole:.0} | {low:.0} to {high:.0} | {more:.0} |");
        added.push(format!("{name} {more:+.0} ms"));
    }
    format!("plain files {baseline:.0} ms, {}", added[1..].join(", "))
}

impl Subject {
    fn boot(hosts: &mut Hosts, name: &'static str, guest: &Guest) -> Result<Subject> {
        hosts.create_disks(guest, DISK_MB)?;
        let mut qemu = hosts.boot(guest)?;
        qemu.vm.wait_for_line("written", BOOT_LIMIT)?;
        Ok(Subject { name, qemu, running: Vec::new(), written: Vec::new() })
    }

    fn migrate(self, hosts: &mut Hosts) -> Result<Subject> {
        let Subject { name, qemu: mut source, mut running, mut written } = self;
        let mut destination = hosts.start_destination(&source)?;
        source.begin_migration(&destination)?;
        for pause in [COPY_TIME, Duration::ZERO] {
            source.vm.press_enter()?;
            source.vm.wait_for_line("written", TIMEOUT)?;
            std::thread::sleep(pause);
        }
        source.lift_bandwidth_limit()?;
        source.wait_for_migration("completed")?;
        destination.wait_for_migration("completed")?;
        destination.resume()?;
        let stopped = source.qmp.stopped.context("the source has not stopped")?;
        running.push(milliseconds(stopped.elapsed()?));
        destination.vm.press_enter()?;
        // Only NBD needs it, and the exit would compete with the destination for a processor.
        if source.guest.attachment == Attachment::Nbd {
            let _ = source.execute("quit");
        }
        destination.vm.wait_for_line("written", TIMEOUT).context(name)?;
        written.push(milliseconds(stopped.elapsed()?));
        hosts.quit(source)?;
        Ok(Subject { name, qemu: destination, running, written })
    }
}

fn milliseconds(duration: Duration) -> f64 {
    duration.as_secs_f64() * 1e3
}

/// In the guest: writes a block to each disk, at once and after each line of the console.
pub fn write_on_request() -> Result<()> {
    let open = |path: &&str| {
        wait_until(path, || Ok(Path::new(path).exists()))?;
        let direct = OFlags::DIRECT.bits().cast_signed();
        Ok(File::options().write(true).custom_flags(direct).open(path)?)
    };
    let disks = DISKS.iter().map(open).collect::<Result<Vec<_>>>()?;
    let mut pages = Pages::new(BLOCK);
    let block = pages.slice(0, BLOCK);
    block.fill(1);
    for at in (0..DISK_MB << 20).step_by(BLOCK) {
        disks.iter().try_for_each(|disk| disk.write_all_at(block, at))?;
        report("written");
        std::io::stdin().read_line(&mut String::new())?;
    }
    Ok(())
}
