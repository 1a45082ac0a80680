//! `guest-clone`: the disk of a running guest is cloned, and the clone boots on another host.
//!
//! ```text
//! host A   a guest writes ----+------------------ killed with its host; verified on B
//!                             | snapshot
//! host B                      +-- clone: a guest verifies the durable records, writes ---- killed
//!                             +-- the snapshot itself: verified at the end
//! ```
//!
//! A snapshot taken during writes is crash-consistent: ext4 is clean only after journal replay. The
//! guest of a clone replays on its disk. A snapshot is read-only, so its guest writes to an
//! overlay.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use xtask::shell;

use super::init::Layout;
use super::vm::{Attachment, Disk, Vm};
use super::{DURABLE_MIN, Fixture, attachments};
use crate::prove::world::Host;
use crate::prove::{Measurement, Params};
use crate::vm::BOOT_LIMIT;

/// The default of `--rounds`.
pub const ROUNDS: u32 = 10;
const SIZE: &str = "256M";

/// The highest record numbers found.
struct Found {
    /// Inherited by the clone.
    begun: u64,
    /// Written by the clone.
    own: u64,
    /// On the original disk after its host died.
    disk: u64,
}

/// Clones the disks of guests that write.
pub fn run(params: &Params) -> Result<Measurement> {
    let fixture = Fixture::new("guest-clone", params)?;
    let attachments = attachments(params)?;
    let (mut begun, mut written) = (0, 0);
    let rounds = params.rounds.unwrap_or(if params.is_slice { 1 } else { ROUNDS });
    for round in 0..rounds {
        let attachment = attachments[round as usize % attachments.len()];
        let number = round + 1;
        let found = fixture.clone_round(round, attachment);
        let found = found.with_context(|| format!("round {number} ({attachment})"))?;
        println!(
            "round {number:2}: {attachment}: clone inherited {} records, wrote {}; disk has {}",
            found.begun, found.own, found.disk
        );
        begun += found.begun;
        written += found.own + found.disk - found.begun;
    }
    fixture.end()?;
    Ok(Measurement {
        measured: format!(
            "{rounds} clones booted with {begun} records, all that were durable; {written} later \
             ones on disks and clones, none lost, none in the other; every ext4 clean"
        ),
        bound: "no record lost or leaked".into(),
        passed: rounds > 0,
    })
}

impl Fixture {
    fn clone_round(&self, round: u32, attachment: Attachment) -> Result<Found> {
        let mut a = self.world.mount("a")?;
        let name = format!("{attachment}-{}", round + 1);
        let clone_name = format!("{name}-clone");
        let disk = |host: &Host, name: &str, log: &str| Disk {
            file: host.point.join(name),
            attachment,
            log: self.log(round, log),
        };
        let original = disk(&a, &name, "a");
        shell::output(self.world.lunfs(["disk", "create", "--size", SIZE]).arg(&original.file))?;
        let mut vm = self.start(&original, &a, Layout::Ext4, "make write")?;
        // Any host can take the snapshot.
        let requester = if round.is_multiple_of(2) { &a } else { &self.survivor };
        let durable = self.take_snapshot(&requester.point.join(&name), &mut vm)?;

        let clone = disk(&self.survivor, &clone_name, "clone");
        let snapshot = self.survivor.point.join(format!("{name}@kept"));
        shell::output(self.world.lunfs(["clone"]).args([&snapshot, &clone.file]))?;
        let mut other = self.start(&clone, &self.survivor, Layout::Ext4, "verify clone-write")?;
        let begun = other.wait_for_number("highest", BOOT_LIMIT)?;
        ensure!(begun >= durable, "{durable} records were durable, the clone has {begun}");
        // Both guests now write different data to formerly shared blocks.
        wait_for(&mut vm, begun + DURABLE_MIN)?;
        wait_for(&mut other, DURABLE_MIN)?;

        a.kill();
        let durable = vm.last_durable()?;
        let [found] =
            self.verify_in_guest(&disk(&self.survivor, &name, "b"), Layout::Ext4, ["verify"])?;
        ensure!(found >= durable, "{durable} records were durable, the disk has {found}");
        self.world.clear_mount(&a)?;
        let reported = other.durable();
        wait_for(&mut other, reported + 1).context("the clone's guest, after the death of A")?;
        let durable = other.kill()?;
        clone.unexport(&self.world)?;
        let clone = disk(&self.survivor, &clone_name, "clone-again");
        let [same, own] = self.verify_in_guest(&clone, Layout::Ext4, ["verify", "clone-verify"])?;
        ensure!(same == begun, "the clone had {begun} records of its disk, and now {same}");
        ensure!(own >= durable, "{durable} records were durable, the clone has {own}");
        self.verify_snapshot(round, snapshot, begun)?;
        for disk in [&clone.file, &self.survivor.point.join(&name)] {
            shell::output(self.world.lunfs(["disk", "delete"]).arg(disk))?;
        }
        Ok(Found { begun, own, disk: found })
    }

    /// Snapshots a disk while its guest writes. Returns the last record durable beforehand.
    fn take_snapshot(&self, disk: &Path, vm: &mut Vm) -> Result<u64> {
        let named = |name: &str| format!("{}@{name}", disk.display());
        wait_for(vm, DURABLE_MIN)?;
        shell::output(self.world.lunfs(["snapshot", "create"]).arg(named("early")))?;
        wait_for(vm, 2 * DURABLE_MIN)?;
        // This starts a merge that runs while the next snapshot is taken.
        shell::output(self.world.lunfs(["snapshot", "delete"]).arg(named("early")))?;
        wait_for(vm, 3 * DURABLE_MIN)?;
        let durable = vm.durable();
        shell::output(self.world.lunfs(["snapshot", "create"]).arg(named("kept")))?;
        Ok(durable)
    }

    /// Verifies in a guest that the snapshot has the records that its clone inherited.
    fn verify_snapshot(&self, round: u32, file: PathBuf, begun: u64) -> Result<()> {
        let log = self.log(round, "snapshot");
        let snapshot = Disk { file, attachment: Attachment::Snapshot, log };
        let create = &mut shell::command("qemu-img", ["create", "-q", "-f", "qcow2"]);
        shell::output(create.arg(snapshot.scratch()).arg(SIZE))?;
        let [found] =
            self.verify_in_guest(&snapshot, Layout::Ext4, ["verify"]).context("the snapshot")?;
        ensure!(found == begun, "the snapshot has {found} records, its clone began with {begun}");
        Ok(())
    }
}

fn wait_for(vm: &mut Vm, durable: u64) -> Result<()> {
    while vm.wait_for_number("durable", BOOT_LIMIT)? < durable {}
    Ok(())
}
