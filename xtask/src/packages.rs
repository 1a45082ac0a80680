//! Debian packages that are unpacked under `target/tools` instead of being installed.
//!
//! This serves packages that conflict with installed ones, and those that only guests need: their
//! installation would start services on this machine.

use std::ffi::OsString;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result};

use crate::{apt, root, shell};

/// Where packages keep shared libraries.
const LIBRARY_DIRS: [&str; 4] =
    ["lib", "lib/x86_64-linux-gnu", "usr/lib", "usr/lib/x86_64-linux-gnu"];
const KEYRING: &str = "/usr/share/keyrings/debian-archive-keyring.gpg";

/// The options of apt that select its package lists. The default is the lists of this machine.
#[derive(Default)]
pub struct Lists(Vec<String>);

impl Lists {
    /// Fetches the lists of `suites` from this machine's mirror, without changing its sources. The
    /// first is preferred.
    fn of_suites(suites: &[&str]) -> Result<Lists> {
        let suite = suites.first().context("no suite")?;
        let dir = dir(&format!("apt-{suite}"));
        fs::create_dir_all(dir.join("lists/partial"))?;
        let mirror = mirror().or_else(|_| update_lists().and_then(|()| mirror()))?;
        let source = |suite| format!("deb [signed-by={KEYRING}] {mirror} {suite} main\n");
        fs::write(dir.join("sources.list"), suites.iter().map(source).collect::<String>())?;
        let dir = dir.display();
        let mut lists = Lists(vec![
            format!("-oDir::Etc::SourceList={dir}/sources.list"),
            "-oDir::Etc::SourceParts=-".into(),
            format!("-oDir::State::Lists={dir}/lists"),
            format!("-oDir::Cache={dir}"),
        ]);
        shell::output(lists.apt("apt-get").args(["update", "-qq"]))?;
        lists.0.push(format!("-oAPT::Default-Release={suite}"));
        Ok(lists)
    }

    /// `packages`, and those of their dependencies that are not installed.
    pub fn with_dependencies(&self, packages: &[&str]) -> Result<Vec<String>> {
        let mut all: Vec<_> = packages.iter().map(|&package| package.to_owned()).collect();
        all.extend(newly_installed(&self.simulate(packages)?).map(Into::into));
        all.sort();
        all.dedup();
        Ok(all)
    }

    /// `packages` and all their dependencies, for programs that need a later C library.
    pub fn with_all_dependencies(&self, packages: &[&str]) -> Result<Vec<String>> {
        let on_empty_system = [&self.0[..], &["-oDir::State::status=/dev/null".into()]].concat();
        Lists(on_empty_system).with_dependencies(packages)
    }

    fn simulate(&self, packages: &[&str]) -> Result<String> {
        let options = ["install", "--simulate", "--no-install-recommends"];
        apt::output(self.apt("apt-get").args(options).args(packages))
    }

    /// The direct dependencies of `package` whose names begin with one of `prefixes`.
    pub fn dependencies(&self, package: &str, prefixes: &[&str]) -> Result<Vec<String>> {
        let depends = shell::output(self.apt("apt-cache").args(["depends", package]))?;
        let names = depends.lines().filter_map(|line| line.trim().strip_prefix("Depends: "));
        let wanted = names.filter(|name| prefixes.iter().any(|prefix| name.starts_with(prefix)));
        Ok(wanted.map(Into::into).collect())
    }

    fn apt(&self, program: &str) -> Command {
        let mut apt = shell::command(program, &self.0);
        // By default apt downloads as an unprivileged user, which cannot write here.
        apt.arg("-oAPT::Sandbox::User=root");
        apt
    }
}

/// The directory of the set `name`. It exists only if the set is complete.
pub fn dir(name: &str) -> PathBuf {
    root().join("target/tools").join(name)
}

/// Unpacks the packages that `select` names as the set `name`, unless that was done before.
pub fn unpack(name: &str, select: impl Fn() -> Result<Vec<String>>) -> Result<PathBuf> {
    let dir = dir(name);
    if !dir.exists() {
        let attempt = || download(&Lists::default(), &dir, &select()?);
        // The package lists may be missing, or name versions that have been replaced.
        attempt().or_else(|_| update_lists().and_then(|()| attempt()))?;
    }
    Ok(dir)
}

/// Like [`unpack`], for packages of `suites` that this machine need not use.
pub fn unpack_from(
    suites: &[&str],
    name: &str,
    select: impl Fn(&Lists) -> Result<Vec<String>>,
) -> Result<PathBuf> {
    let dir = dir(name);
    if !dir.exists() {
        let lists = Lists::of_suites(suites)?;
        download(&lists, &dir, &select(&lists)?)?;
    }
    Ok(dir)
}

/// The mirror from which this machine gets its packages.
pub fn mirror() -> Result<String> {
    let line = apt::output(&mut shell::command("apt-get", ["download", "--print-uris", "hello"]))?;
    let (mirror, _) = line.trim_start_matches('\'').split_once("/pool/").context("no mirror")?;
    Ok(mirror.to_owned())
}

/// Refreshes apt's package lists.
pub fn update_lists() -> Result<()> {
    apt::output(&mut shell::command("apt-get", ["update", "-qq"])).map(drop)
}

/// [`Lists::with_dependencies`] by the lists of this machine.
pub fn with_dependencies(packages: &[&str]) -> Result<Vec<String>> {
    Lists::default().with_dependencies(packages)
}

/// Whether the installation of `packages` would remove another one.
pub fn conflict(packages: &[&str]) -> Result<bool> {
    Ok(Lists::default().simulate(packages)?.lines().any(|line| line.starts_with("Remv ")))
}

/// The `LD_LIBRARY_PATH` for the programs of the set in `dir`.
pub fn library_path(dir: &Path) -> OsString {
    std::env::join_paths(LIBRARY_DIRS.map(|libraries| dir.join(libraries))).unwrap_or_default()
}

/// Parses `Inst NAME (VERSION ...)`. An upgrade has `[OLD]` after the name.
fn newly_installed(simulation: &str) -> impl Iterator<Item = &str> {
    simulation.lines().filter_map(|line| {
        let (name, rest) = line.strip_prefix("Inst ")?.split_once(' ')?;
        rest.starts_with('(').then_some(name)
    })
}

fn download(lists: &Lists, dir: &Path, packages: &[String]) -> Result<()> {
    println!("unpacking into {}: {}", dir.display(), packages.join(" "));
    let new = dir.with_extension(format!("new-{}", std::process::id()));
    let archives = new.join("archives");
    fs::create_dir_all(&archives)?;
    let mut apt_get = lists.apt("apt-get");
    apt::output(apt_get.args(["download", "-q"]).args(packages).current_dir(&archives))?;
    for archive in fs::read_dir(&archives)? {
        shell::output(shell::command("dpkg-deb", ["-x"]).arg(archive?.path()).arg(&new))?;
    }
    fs::remove_dir_all(archives)?;
    // Scenarios run in parallel: another one may have finished first.
    if fs::rename(&new, dir).is_err() {
        fs::remove_dir_all(&new)?;
    }
    fs::metadata(dir).map(drop).with_context(|| dir.display().to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn upgrades_and_removals_are_not_unpacked() {
        let simulation = "Remv a [1]\nInst b [1] (2 Debian)\nInst c (2 Debian) []\nConf c (2)\n";
        assert_eq!(newly_installed(simulation).collect::<Vec<_>>(), ["c"]);
    }
}
