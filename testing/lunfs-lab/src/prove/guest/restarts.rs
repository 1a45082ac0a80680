//! `guest-restarts`: a guest on vhost-user-blk loses no write when its daemon is killed.
//!
//! The guest writes tagged blocks, mostly without flushes, and reads every write back. In each
//! round a snapshot may be created or deleted; then host A's daemon is killed, and A mounts and
//! exports again. QEMU reconnects, and the guest must notice nothing but a pause.

use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use xtask::shell;

use super::init::Layout;
use super::vm::{Disk, Vm};
use super::{Fixture, workers};
use crate::prove::world::Host;
use crate::prove::{Measurement, Params};
use crate::vm::BOOT_LIMIT;

/// The default of `--rounds`.
pub const ROUNDS: u32 = 20;
const ROUNDS_SLICE: u32 = 3;
const DISK_BYTES: u64 = 512 << 20;
/// The volume has space for this many full copies of the disk, and for a merge.
const SNAPSHOTS_MAX: u64 = 3;

struct Restarts {
    fixture: Fixture,
    host: Host,
    disk: Disk,
    vm: Vm,
    /// The numbers of the existing snapshots.
    snapshots: Vec<u32>,
    created: u32,
}

/// Kills and restarts the daemon under a guest that writes.
pub fn run(params: &Params) -> Result<Measurement> {
    let mut restarts = Restarts::new(params)?;
    let kills = params.rounds.unwrap_or(if params.is_slice { ROUNDS_SLICE } else { ROUNDS });
    let mut longest = Duration::ZERO;
    for round in 1..=kills {
        let pause = restarts.round().with_context(|| format!("round {round}"))?;
        let snapshots = restarts.snapshots.len();
        println!("round {round:2}: {snapshots} snapshots, resumed after {} ms", pause.as_millis());
        longest = longest.max(pause);
    }
    let Restarts { fixture, host, disk, vm, snapshots, created } = restarts;
    let writes = workers::stop(vm).context("the final read-back")?;
    fixture.end_with_export(&disk, host)?;
    Ok(Measurement {
        measured: format!(
            "{kills} daemons killed, longest pause {:.1} s; {writes} writes, all read back; \
             {created} snapshots created, {} deleted",
            longest.as_secs_f64(),
            created as usize - snapshots.len()
        ),
        bound: "no I/O error, no lost write, clean".into(),
        passed: kills > 0 && writes > 0,
    })
}

impl Restarts {
    fn new(params: &Params) -> Result<Restarts> {
        let fixture = Fixture::new("guest-restarts", params)?;
        let host = fixture.world.mount("a")?;
        let disk = fixture.create_vhost_user_disk(&host, DISK_BYTES)?;
        let mut vm = fixture.start(&disk, &host, Layout::Raw, "write-blocks")?;
        vm.wait_for_line("disk of", BOOT_LIMIT)?;
        workers::wait_for_steps(&mut vm, 1)?;
        Ok(Restarts { fixture, host, disk, vm, snapshots: Vec::new(), created: 0 })
    }

    /// Returns the time from the kill until the guest resumed.
    fn round(&mut self) -> Result<Duration> {
        self.sleep_randomly();
        self.change_snapshots()?;
        self.sleep_randomly();
        let killed = Instant::now();
        self.host = self.fixture.restart_daemon(&self.disk, &mut self.host)?;
        // QEMU 7.2 never negotiates again if the daemon dies during the handshake, so the next kill
        // must wait until requests complete.
        workers::wait_for_steps(&mut self.vm, 1)?;
        Ok(killed.elapsed())
    }

    /// Sleeps for up to two seconds. Short sleeps are frequent, so that kills interrupt merges.
    fn sleep_randomly(&mut self) {
        let limit = 16 << self.fixture.rng.below(8);
        std::thread::sleep(Duration::from_millis(self.fixture.rng.below(limit)));
    }

    /// Creates or deletes a snapshot in three rounds of four. A deletion is the more likely the
    /// more snapshots exist.
    fn change_snapshots(&mut self) -> Result<()> {
        if self.fixture.rng.below(4) == 0 {
            return Ok(());
        }
        let index = self.fixture.rng.below(SNAPSHOTS_MAX) as usize;
        if index < self.snapshots.len() {
            let number = self.snapshots.remove(index);
            return self.snapshot_command("delete", number);
        }
        self.created += 1;
        self.snapshots.push(self.created);
        self.snapshot_command("create", self.created)
    }

    fn snapshot_command(&self, verb: &str, number: u32) -> Result<()> {
        let snapshot = format!("{}@{number}", self.disk.file.display());
        shell::output(self.fixture.world.lunfs(["snapshot", verb]).arg(snapshot)).map(drop)
    }
}
