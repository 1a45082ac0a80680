//! Benchmarks: lunfs beside a baseline in one run, as ratios of medians. They never fail on speed.

mod backup;
mod cluster;
mod cpu;
mod files;
mod import;
mod many_disks;
mod mover;
mod one_host;
mod qemu;
mod scale;
mod scrub;
mod site;
mod subject;
mod table;
mod two_hosts;

use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail, ensure};
use clap::{Args, Subcommand};
use xtask::{TaskResult, lab, shell};

use crate::OPTIMISED;
use crate::prove::world::World;

/// Options of `cargo xtask bench`.
#[derive(Args)]
pub struct Options {
    #[command(subcommand)]
    benchmark: Benchmark,
}

#[derive(Subcommand)]
enum Benchmark {
    /// File operations on one and two hosts, beside bindfs over the file system of /var/tmp
    Files(files::Options),
    /// A database, a file server and single kinds of requests: on both kinds of export, a raw
    /// device and a qcow2 chain
    Qemu(qemu::Options),
    /// Two hosts that write one disk, beside a lone guest
    Shared(qemu::shared::Options),
    /// Copies and sends between two volumes, beside qemu-img, nbdcopy and dd
    Mover(mover::Options),
    /// Backups, beside restic and borg (Debian: restic, borgbackup)
    Backup(backup::Options),
    /// A scrub beside dd on the image, a guest beside a scrub, and the cost of verifying a copy
    Scrub(mover::Options),
    /// The import of a VM of VMware beside qemu-img
    Import(mover::Options),
    /// Commands and bytes of each host among many: idle, beside deletions, and with HA agents
    Cluster(cluster::Options),
    /// Time and memory of common commands on a very large volume, or beside thousands of disks
    Scale(scale::Options),
}

/// The `lunfs` that is measured.
#[derive(Args)]
struct Binary {
    /// Use this binary instead of building one; it must be optimised
    #[arg(long, value_name = "PATH")]
    lunfs: Option<PathBuf>,
}

impl Binary {
    fn world(&self, name: &str) -> Result<World> {
        let Some(path) = &self.lunfs else { return World::new(name, false) };
        let binary = path.canonicalize().with_context(|| format!("no {}", path.display()))?;
        ensure_optimised(&binary)?;
        World::with_binary(name, binary)
    }
}

/// Refuses a debug build, whose figures say nothing about the product.
///
/// `lunfs --version` does not tell, but only a debug build checks the alignment of pointers, and so
/// has that message. The messages of the standard library's own checks prove nothing: a release has
/// some, from a dependency that is not optimised.
fn ensure_optimised(program: &Path) -> Result<()> {
    let mut grep = shell::command("grep", ["--quiet", "--text", "--extended-regexp"]);
    // The brackets keep this program from containing the message itself.
    match grep.arg("misaligned pointer[ ]dereference").arg(program).status()?.code() {
        Some(1) => Ok(()),
        Some(0) => bail!(
            "{} is a debug build: leave out --lunfs, or build with --profile {OPTIMISED}",
            program.display()
        ),
        _ => bail!("cannot read {}", program.display()),
    }
}

/// Runs this command again in an optimised lab, which has the clients and the emulated LUN.
fn run_optimised() -> Result<TaskResult> {
    println!("building with the profile `{OPTIMISED}`; the first time takes many minutes");
    lab::exec(OPTIMISED)
}

/// The items whose name contains one of `filters`, or all if there are no filters.
fn select<T: Copy>(all: &[T], filters: &[String], name: fn(T) -> String) -> Result<Vec<T>> {
    let names: Vec<String> = all.iter().copied().map(name).collect();
    for filter in filters {
        let is_known = names.iter().any(|name| name.contains(filter));
        ensure!(is_known, "{filter:?} matches none of: {}", names.join(", "));
    }
    let matches = |item: &T| filters.iter().any(|filter| name(*item).contains(filter));
    Ok(all.iter().copied().filter(|item| filters.is_empty() || matches(item)).collect())
}

/// Runs a benchmark and prints its table.
pub fn run(options: &Options) -> Result<TaskResult> {
    // `scale` only starts programs.
    if cfg!(debug_assertions) && !matches!(options.benchmark, Benchmark::Scale(_)) {
        return run_optimised();
    }
    match &options.benchmark {
        Benchmark::Files(options) => files::run(options)?,
        Benchmark::Qemu(options) => qemu::run(options)?,
        Benchmark::Shared(options) => qemu::shared::run(options)?,
        Benchmark::Mover(options) => mover::run(options)?,
        Benchmark::Backup(options) => backup::run(options)?,
        Benchmark::Scrub(options) => scrub::run(options)?,
        Benchmark::Import(options) => import::run(options)?,
        Benchmark::Cluster(options) => cluster::run(options)?,
        Benchmark::Scale(options) => scale::run(options)?,
    }
    Ok(TaskResult::Passed)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_debug_build_is_refused() {
        let this = ensure_optimised(&std::env::current_exe().unwrap());
        assert_eq!(this.is_err(), cfg!(debug_assertions), "{this:?}");
        ensure_optimised(Path::new("/bin/sh")).unwrap();
        ensure_optimised(Path::new("/no/such/program")).unwrap_err();
    }
}
