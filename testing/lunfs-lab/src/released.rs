//! Released versions, checked out of this repository's history and built once under `target/tools`.

use std::fs;
use std::path::PathBuf;

use anyhow::{Context, Result};
use xtask::{packages, shell};

/// A released version.
#[derive(PartialEq, Eq)]
pub struct Released {
    /// Its number in the changelog. The program may call itself 0.0.0.
    pub version: &'static str,
    /// Its commit.
    pub commit: &'static str,
    programs: &'static [&'static str],
}

/// The last release, whose hosts share a volume with today's.
pub const LAST: Released =
    Released { version: "0.7.0", commit: "b604ede6", programs: &["lunfs", "lunfs-backup"] };

impl Released {
    /// Its checkout, after [`Released::build`].
    pub fn source(&self) -> PathBuf {
        packages::dir(&format!("lunfs-{}", self.version))
    }

    /// Its program, after [`Released::build`].
    pub fn program(&self) -> PathBuf {
        self.source().join("lunfs")
    }

    /// Builds the programs without optimisation, unless that was done before.
    pub fn build(&self) -> Result<()> {
        let (Released { version, commit, programs }, source) = (self, self.source());
        if programs.iter().all(|program| source.join(program).exists()) {
            return Ok(());
        }
        shell::output(&mut shell::command("git", ["cat-file", "-e", commit])).ok().with_context(
            || format!("this clone lacks {version}, commit {commit}: `git fetch --unshallow`"),
        )?;
        if source.exists() {
            fs::remove_dir_all(&source)?;
        }
        shell::run(shell::command("git", ["clone", "-q", "--no-checkout", "."]).arg(&source))?;
        shell::run(shell::command("git", ["checkout", "-q", commit]).current_dir(&source))?;
        let mut cargo = shell::cargo(["build", "-q", "--locked"]);
        cargo.args(programs.iter().map(|program| format!("--package={program}")));
        // These flags override the profile of every package.
        cargo.env("RUSTFLAGS", "-Copt-level=0 -Cdebuginfo=0").arg("--target-dir=target");
        shell::run(cargo.env("LUNFS_COMMIT", commit).current_dir(&source))?;
        for program in *programs {
            fs::rename(source.join("target/debug").join(program), source.join(program))?;
        }
        Ok(fs::remove_dir_all(source.join("target"))?)
    }
}
