//! Builds fio commands and parses their results.

use std::process::Command;

use anyhow::{Context, Result, bail, ensure};
use serde_json::Value;
use xtask::shell;

/// Every 4 KiB starts with its offset, a sequence number and a checksum. After each loop fio reads
/// all data back and verifies that it is the latest.
const VERIFIED: [&str; 6] = [
    "--name=global",
    "--verify=crc32c",
    "--verify_interval=4k",
    "--verify_fatal=1",
    "--verify_state_save=0",
    "--randrepeat=0",
];

/// Discards each block and writes it again, which fio 3.33 does only from the start of a disk.
pub const TRIM: &str =
    "--name=trim --size=16M --rw=randtrimwrite --bs=4k --iodepth=8 --serialize_overlap=1";
/// Writes the region after that of [`TRIM`].
pub const SMALL: &str = "--name=small --offset=16M --size=32M --rw=randwrite --bs=4k --iodepth=16";

/// A fio command with JSON output.
pub fn command() -> Command {
    shell::command("fio", ["--output-format=json"])
}

/// A fio command that verifies its writes.
pub fn verifying(seed: u64) -> Command {
    let mut command = command();
    command.args(VERIFIED).arg(format!("--randseed={seed}"));
    command
}

/// Runs fio and returns the results of its jobs.
pub fn run(command: &mut Command) -> Result<Vec<Value>> {
    jobs(&shell::output(command)?)
}

/// Parses the job results from fio's output; fails if any job failed.
pub fn jobs(text: &str) -> Result<Vec<Value>> {
    // Warnings may precede the JSON.
    let json = text.find('{').and_then(|at| text.get(at..)).context("no JSON from fio")?;
    let report: Value = serde_json::from_str(json).context("invalid JSON from fio")?;
    let jobs = report["jobs"].as_array().context("fio had no jobs")?;
    if jobs.iter().any(|job| job["error"].as_i64() != Some(0)) {
        bail!("fio failed: {text}");
    }
    Ok(jobs.clone())
}

/// Checks that every write was read back and returns the number of writes.
pub fn verified_writes(jobs: &[Value]) -> Result<u64> {
    jobs.iter().try_fold(0, |found, job| {
        let (written, read) = (&job["write"]["total_ios"], &job["read"]["total_ios"]);
        let count = written.as_u64().context("fio counts no writes")?;
        ensure!(count > 0 && written == read, "{written} were written, {read} read: {job}");
        Ok(found + count)
    })
}
