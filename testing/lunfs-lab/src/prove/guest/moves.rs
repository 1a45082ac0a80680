//! `guest-moves`: a disk moves between two volumes under a guest that reads every write back.

use std::path::Path;
use std::time::Instant;

use anyhow::{Context, Result, ensure};
use xtask::shell;

use super::init::Layout;
use super::vm::{Attachment, Disk};
use super::{Fixture, workers};
use crate::prove::world::World;
use crate::prove::{Measurement, Params};
use crate::vm::BOOT_LIMIT;

/// The default of `--rounds`, for each protocol.
pub const ROUNDS: u32 = 5;

/// Moves a disk to and fro, over vhost-user-blk and over NBD.
pub fn run(params: &Params) -> Result<Measurement> {
    let fixture = Fixture::new("guest-moves", params)?;
    let mut other = World::new("guest-moves-other", params.is_slice)?;
    other.format_image("4G")?;
    let (world, second) = (&fixture.world, other.mount("other")?);
    let mut measured = Vec::new();
    for protocol in ["vhost-user-blk", "nbd"] {
        let mut places = [&fixture.survivor, &second].map(|host| host.point.join(protocol));
        shell::output(world.lunfs(["disk", "create", "--size", "256M"]).arg(&places[0]))?;
        let log = world.path(&format!("logs/{protocol}.console"));
        let disk = Disk { file: places[0].clone(), attachment: Attachment::Export(protocol), log };
        let mut vm = fixture.start(&disk, &fixture.survivor, Layout::Raw, "write-blocks")?;
        vm.wait_for_line("disk of", BOOT_LIMIT)?;
        let (mut sums, mut pauses) = (Vec::new(), Vec::new());
        for round in 0..params.rounds.unwrap_or(ROUNDS) {
            workers::wait_for_steps(&mut vm, 1)?;
            shell::output(world.lunfs(["snapshot", "create"]).arg(snapshot(&places[0], round)))?;
            sums.push(sum(world, &places[0], round)?);
            let began = Instant::now();
            let moved = shell::output(world.lunfs(["disk", "move", "--json"]).args(&places))?;
            let moved: serde_json::Value = serde_json::from_str(&moved)?;
            pauses.push(moved["pause_ms"].as_u64().context("no pause is reported")?);
            println!("{protocol}: moved in {:.1?}, pauses {pauses:?} ms", began.elapsed());
            places.swap(0, 1);
        }
        workers::wait_for_steps(&mut vm, 1)?;
        let writes = workers::stop(vm).context("the final read-back")?;
        disk.unexport(world)?;
        for (round, before) in (0..).zip(sums) {
            ensure!(sum(world, &places[0], round)? == before, "snapshot {round} has changed");
        }
        measured.push(format!("{protocol}: {writes} writes read back, pauses {pauses:?} ms"));
    }
    other.unmount(second)?;
    other.check()?;
    other.done();
    fixture.end()?;
    let bound = "no I/O error, no lost write, equal snapshots, clean".into();
    Ok(Measurement { measured: measured.join("; "), bound, passed: true })
}

fn snapshot(disk: &Path, round: u32) -> String {
    format!("{}@{round}", disk.display())
}

/// The checksum of the snapshot of a round.
pub fn sum(world: &World, disk: &Path, round: u32) -> Result<String> {
    let clone = disk.with_extension("clone");
    shell::output(world.lunfs(["clone"]).arg(snapshot(disk, round)).arg(&clone))?;
    shell::output(shell::command("sh", ["-c", "cksum <\"$0\" && rm \"$0\""]).arg(&clone))
}
