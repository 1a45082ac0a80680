//! `file-moves`: the disk of a file export moves between two volumes under a guest that verifies
//! its writes. The guest then migrates to a host that knows only the old name.

use std::fs;
use std::os::unix::fs::symlink;

use anyhow::{Context, Result, ensure};
use xtask::shell;

use super::super::moves::{ROUNDS, sum};
use super::super::workers;
use super::hosts::Hosts;
use super::qemu::{Attachment, Guest};
use super::{boot, migrate, wait_for_writes};
use crate::prove::world::{Host, World};
use crate::prove::{Measurement, Params};

/// Runs the scenario with and without image locks.
pub fn run(params: &Params) -> Result<Measurement> {
    let mut world = World::new("file-moves", params.is_slice)?;
    let mut other = World::new("file-moves-other", params.is_slice)?;
    world.format_image("4G")?;
    other.format_image("4G")?;
    let (mut hosts, mounts) = (Hosts::mount(world)?, [other.mount("a")?, other.mount("b")?]);
    let mut measured = Vec::new();
    for attachment in [Attachment::FileExport, Attachment::Announced] {
        let guest = Guest::new(attachment, 1, format!("--seed {} write-blocks", params.seed));
        let moved =
            move_guest(&mut hosts, &other, &mounts, &guest, params.rounds.unwrap_or(ROUNDS));
        measured.push(moved.context(attachment.name())?);
    }
    hosts.end()?;
    mounts.into_iter().try_for_each(|host| other.unmount(host))?;
    other.check()?;
    other.done();
    let bound = "no I/O error, no lost write, equal snapshots and memory, clean".into();
    Ok(Measurement { measured: measured.join("; "), bound, passed: true })
}

fn move_guest(
    hosts: &mut Hosts,
    other: &World,
    mounts: &[Host; 2],
    guest: &Guest,
    rounds: u32,
) -> Result<String> {
    let (mut qemu, name) = (boot(hosts, guest)?, guest.attachment.name());
    let (old, [near, far]) =
        (hosts.disk_of(&qemu), mounts.each_ref().map(|it| it.point.join(name)));
    let (mut places, mut sums, mut pauses) = ([old.clone(), near], Vec::new(), Vec::new());
    for round in 0..rounds {
        hosts.run_on_disk(&qemu, ["snapshot", "create"], &format!("@{round}"))?;
        sums.push(sum(other, &places[0], round)?);
        let moved = shell::output(other.lunfs(["disk", "move", "--json"]).args(&places))?;
        let moved: serde_json::Value = serde_json::from_str(&moved)?;
        pauses.push(moved["pause_ms"].as_u64().context("no pause is reported")?);
        println!("{name}: pauses {pauses:?} ms");
        places.swap(0, 1);
        wait_for_writes(&mut qemu)?;
    }
    if old.is_symlink() {
        // On a second machine, the same mount point would be that of the second host.
        fs::remove_file(&old).and_then(|()| symlink(far, &old))?;
    }
    let qemu =
        migrate(hosts, qemu, |_, source| wait_for_writes(source)).context("the migration")?;
    let writes = workers::stop(qemu.vm).context("the final read-back")?;
    for (round, before) in (0..).zip(sums) {
        ensure!(sum(other, &places[0], round)? == before, "snapshot {round} has changed");
    }
    Ok(format!("{name}: {writes} writes read back, pauses {pauses:?} ms"))
}
