//! The step of the demonstration in which a deleted disk returns from its backup.

use std::fs;

use anyhow::Result;
use lunfs_client::failure::require;
use lunfs_client::terminal::out::outln;

use super::migration::DISK;
use super::sandbox::{Host, REPOSITORY, Sandbox};

/// Backs up the disk of the client, and compares every byte of the restored one.
pub fn back_up_and_restore(sandbox: &Sandbox, host: &Host) -> Result<()> {
    // A backup is named by the path without links.
    let disk = host.dir.join(DISK).canonicalize()?;
    let before = fs::read(&disk)?;
    let repository = sandbox.path(REPOSITORY);
    outln!("   $ export RESTIC_REPOSITORY={} RESTIC_PASSWORD=demo", repository.display());
    sandbox.run_echoed(&["backup", "init"], &[])?;
    sandbox.run_echoed(&["backup", "create"], &[&disk])?;
    sandbox.run_echoed(&["disk", "delete"], &[&disk])?;
    sandbox.run_echoed(&["backup", "restore"], &[&disk])?;
    require!(fs::read(&disk)? == before, Failed, "the restored disk differs");
    outln!("   all {} MiB of the restored disk are the same", before.len() >> 20);
    Ok(())
}
