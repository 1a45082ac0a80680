//! `guest-migration`: QEMU migrates a guest that reads from a vhost-user-blk disk.
//!
//! The server writes to guest memory behind QEMU's back and must mark those pages in vhost-user's
//! dirty log. If it misses one, the guest resumes with an old copy of a read buffer, which it has
//! yet to verify. Without a dirty log QEMU refuses to migrate.
//!
//! An export serves one client at a time, so the running guest is migrated into a file. QEMU quits,
//! and the next one resumes from that file on the same export.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, bail};
use serde_json::{Value, json};

use super::blocks::{BUFFERS, TaggedDisk};
use super::init::Layout;
use super::vm::{Disk, Vm};
use super::{Fixture, workers};
use crate::prove::world::Host;
use crate::prove::{Measurement, Params, wait_until};
use crate::vm::BOOT_LIMIT;
use crate::vm::qmp::Qmp;

/// The default of `--rounds`.
pub const ROUNDS: u32 = 3;
const DISK_BYTES: u64 = 32 << 20;
/// In bytes a second. Slow enough for the guest to read into buffers that are already copied.
const BANDWIDTH: u64 = 64 << 20;
/// QEMU should collect the dirty log this often before it stops the guest.
const SYNCS: u64 = 5;
/// A downtime limit that keeps a migration from completing, and one that lets it complete at once.
const DOWNTIME_SHORT_MS: u64 = 1;
const DOWNTIME_LONG_MS: u64 = 60_000;
const POLL_INTERVAL: Duration = Duration::from_millis(50);

struct Migrations {
    fixture: Fixture,
    host: Host,
    disk: Disk,
    /// The file with the state of the migrated guest.
    state: PathBuf,
}

/// Measurements of one migration.
struct Migration {
    /// How often QEMU collected the dirty log.
    syncs: u64,
    /// The reads of the slowest reader during the migration.
    reads: u64,
}

/// Migrates a guest that reads.
pub fn run(params: &Params) -> Result<Measurement> {
    let migrations = Migrations::new(params)?;
    let rounds = params.rounds.unwrap_or(if params.is_slice { 1 } else { ROUNDS });
    let mut vm = migrations.start(0)?;
    let mut fewest = None;
    for round in 1..=rounds {
        let Migration { syncs, reads } =
            migrations.round(round, &mut vm).with_context(|| format!("round {round}"))?;
        println!("round {round}: {syncs} syncs of the dirty log, {reads} reads a reader; resumed");
        fewest = Some(reads.min(fewest.unwrap_or(reads)));
    }
    let (reads, fewest) = (workers::stop(vm)?, fewest.unwrap_or(0));
    migrations.fixture.end_with_export(&migrations.disk, migrations.host)?;
    Ok(Measurement {
        measured: format!(
            "{rounds} live migrations, each during at least {fewest} reads a reader; {reads} \
             reads, all verified"
        ),
        bound: "reads during each migration, no I/O error, no stale buffer".into(),
        passed: fewest > 0,
    })
}

impl Migrations {
    fn new(params: &Params) -> Result<Migrations> {
        let fixture = Fixture::new("guest-migration", params)?;
        let host = fixture.world.mount("a")?;
        let disk = fixture.create_vhost_user_disk(&host, DISK_BYTES)?;
        let file = File::options().write(true).open(&disk.file)?;
        TaggedDisk::new(file, DISK_BYTES, fixture.seed).populate()?;
        disk.export(&fixture.world)?;
        let state = fixture.world.path("state");
        Ok(Migrations { fixture, host, disk, state })
    }

    /// Replaces `vm` with its successor.
    fn round(&self, round: u32, vm: &mut Vm) -> Result<Migration> {
        let mut qmp = Qmp::connect(&self.monitor(round - 1))?;
        let before = vm.progress()?;
        let migrated = migrate(&mut qmp, &self.state);
        // A guest that fails powers off, which also fails the migration: its error comes first.
        let reads = vm.progress()? - before;
        let syncs = migrated?;
        // QEMU may exit before it replies.
        let _ = qmp.execute("quit", json!({}));
        vm.wait_for_exit()?;
        *vm = self.start(round).context("after the migration")?;
        fs::remove_file(&self.state)?;
        Ok(Migration { syncs, reads })
    }

    /// Boots the guest, or resumes it after migration `round`, and lets it use all its buffers.
    fn start(&self, round: u32) -> Result<Vm> {
        let init = self.fixture.init_arguments(Layout::Raw, "read-blocks")?;
        let mut qemu = Vm::command(&self.fixture.boot, &self.disk, &init);
        qemu.args(Qmp::arguments(&self.monitor(round)));
        if round > 0 {
            qemu.args(["-incoming", &format!("exec:cat '{}'", self.state.display())]);
        }
        let mut vm = Vm::spawn(qemu, &self.fixture.log(round, "a"), Some(&self.host))?;
        if round == 0 {
            vm.wait_for_line("disk of", BOOT_LIMIT)?;
        }
        workers::wait_for_steps(&mut vm, BUFFERS as u64)?;
        Ok(vm)
    }

    /// The QMP socket of the QEMU that starts after migration `round`.
    fn monitor(&self, round: u32) -> PathBuf {
        self.fixture.log(round, "a").with_extension("qmp")
    }
}

/// Migrates the running guest into `state`. Returns how often QEMU collected the dirty log.
fn migrate(qmp: &mut Qmp, state: &Path) -> Result<u64> {
    let parameters = json!({ "max-bandwidth": BANDWIDTH, "downtime-limit": DOWNTIME_SHORT_MS });
    qmp.execute("migrate-set-parameters", parameters)?;
    // QEMU reports completion while `cat` may still be writing, hence the rename.
    let uri = format!("exec:cat > '{0}.new' && mv '{0}.new' '{0}'", state.display());
    qmp.execute("migrate", json!({ "uri": uri }))?;
    wait_for_migration(qmp, SYNCS)?;
    qmp.execute("migrate-set-parameters", json!({ "downtime-limit": DOWNTIME_LONG_MS }))?;
    let syncs = wait_for_migration(qmp, u64::MAX)?;
    wait_until("the file of the migration", || Ok(state.exists()))?;
    Ok(syncs)
}

/// Waits until the migration is complete or has collected the dirty log `syncs_max` times. Returns
/// that count.
fn wait_for_migration(qmp: &mut Qmp, syncs_max: u64) -> Result<u64> {
    let mut syncs = 0;
    wait_until("the migration", || {
        std::thread::sleep(POLL_INTERVAL);
        let status = qmp.execute("query-migrate", json!({}))?;
        syncs = status["ram"]["dirty-sync-count"].as_u64().unwrap_or(0);
        Ok(is_complete(&status)? || syncs >= syncs_max)
    })?;
    Ok(syncs)
}

fn is_complete(status: &Value) -> Result<bool> {
    match status["status"].as_str() {
        Some("failed" | "cancelled") => bail!("the migration failed: {status}"),
        other => Ok(other == Some("completed")),
    }
}
