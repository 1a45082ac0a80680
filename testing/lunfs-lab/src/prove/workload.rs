//! One writer process on one mount, and the verification of its durable files.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Child;

use anyhow::{Context, Result, bail};

use super::ledger::{self, Verified};
use super::world::{Host, World};
use super::writer::DIFFERS;

/// The directory that concurrent workloads share.
const SHARED: &str = "shared";

/// A writer process with its directory and ledger.
pub struct Workload {
    /// Its number in this scenario.
    pub number: u32,
    /// Its directory, relative to a mount.
    subdir: PathBuf,
    /// Prefix of its file names.
    prefix: String,
    ledger: PathBuf,
    writer: Child,
}

impl Workload {
    /// Starts a writer in a directory of its own.
    pub fn private(world: &World, host: &Host, number: u32, seed: u64) -> Result<Workload> {
        let subdir = PathBuf::from(format!("writer{number}"));
        fs::create_dir(host.point.join(&subdir)).context("a directory for a writer")?;
        Workload::start(world, host, Workload::paths(world, number, subdir, ""), seed)
    }

    /// Starts a writer in directories shared with writers on other hosts.
    pub fn shared(world: &World, host: &Host, number: u32, seed: u64) -> Result<Workload> {
        let subdir = PathBuf::from(SHARED);
        fs::create_dir_all(host.point.join(&subdir)).context("a directory for writers")?;
        let paths = Workload::paths(world, number, subdir, &format!("writer{number}-"));
        Workload::start(world, host, paths, seed)
    }

    fn paths(world: &World, number: u32, subdir: PathBuf, prefix: &str) -> Paths {
        let ledger = world.path(&format!("logs/writer{number}.ledger"));
        Paths { number, subdir, prefix: prefix.into(), ledger }
    }

    fn start(world: &World, host: &Host, paths: Paths, seed: u64) -> Result<Workload> {
        let Paths { number, subdir, prefix, ledger } = paths;
        // Otherwise a kill before the writer's first fsync would lose the directory.
        fs::File::open(&host.point)?.sync_all().context("fsync of a writer's directory")?;
        let writer = world.writer(&host.point.join(&subdir), &ledger, seed, &prefix)?;
        Ok(Workload { number, subdir, prefix, ledger, writer })
    }

    /// The number of durable operations so far.
    pub fn count_done(&self) -> Result<usize> {
        if self.ledger.exists() { ledger::count_done(&self.ledger) } else { Ok(0) }
    }

    /// The writer's exit status and stderr, or `None` if it is still running.
    pub fn exit_message(&mut self) -> Result<Option<String>> {
        let Some(status) = self.writer.try_wait()? else { return Ok(None) };
        Ok(Some(format!("{status}: {}", self.stderr()?)))
    }

    /// Kills the writer. Fails if it reported a data mismatch.
    pub fn end(&mut self) -> Result<()> {
        // It may have ended by itself, together with its host.
        let _ = self.writer.kill();
        self.writer.wait()?;
        let stderr = self.stderr()?;
        if stderr.contains(DIFFERS) {
            bail!("writer{}: {}", self.number, stderr.trim());
        }
        Ok(())
    }

    fn stderr(&self) -> Result<String> {
        let path = self.ledger.with_extension("stderr");
        fs::read_to_string(&path).with_context(|| path.display().to_string())
    }

    /// Verifies its durable files through `host`.
    pub fn verify(&self, host: &Host) -> Result<Verified> {
        ledger::verify(&host.point.join(&self.subdir), &self.ledger)
            .with_context(|| format!("writer{}, seen by {}", self.number, host.name))
    }

    /// Removes its files through `host`.
    pub fn remove(&self, host: &Host) -> Result<()> {
        let subdir = host.point.join(&self.subdir);
        if self.prefix.is_empty() {
            return fs::remove_dir_all(&subdir).context(subdir.display().to_string());
        }
        for dir in list(&subdir)? {
            for file in list(&dir)? {
                let name = file.file_name().unwrap_or_default().to_string_lossy().into_owned();
                if name.starts_with(&self.prefix) {
                    fs::remove_file(&file).context(file.display().to_string())?;
                }
            }
        }
        Ok(())
    }
}

/// The paths of a workload that has not started yet.
struct Paths {
    number: u32,
    subdir: PathBuf,
    prefix: String,
    ledger: PathBuf,
}

fn list(dir: &Path) -> Result<Vec<PathBuf>> {
    let entries = fs::read_dir(dir).with_context(|| format!("list {}", dir.display()))?;
    entries.map(|entry| Ok(entry?.path())).collect()
}
