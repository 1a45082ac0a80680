//! Finds the repository and its secrets. No secret comes from the command line.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::path::PathBuf;
use std::time::Duration;
use std::{env, fs};

use anyhow::{Context, Result, ensure};
use clap::Args;
use lunfs_restic::backend::Access;
use lunfs_restic::lock::{self, Held};
use lunfs_restic::repository::Repository;
use serde::Serialize;

use crate::output;

/// Variables, for the timer and for commands.
const FILE: &str = "/etc/lunfs/backup.env";

/// The options of all commands.
#[derive(Args)]
pub struct Settings {
    /// A directory, rest:URL or s3:URL [default: $RESTIC_REPOSITORY]
    #[arg(short, long, global = true, value_name = "LOCATION")]
    repo: Option<String>,
    /// A file with its password [default: $RESTIC_PASSWORD_FILE, or $RESTIC_PASSWORD itself]
    #[arg(short, long, global = true, value_name = "FILE")]
    password_file: Option<PathBuf>,
    /// Repeat a request that a server has not finished in this time
    #[arg(long, global = true, value_name = "SECONDS", default_value_t = 300)]
    timeout: u32,
    /// Wait this long while restic prunes or checks
    #[arg(long, global = true, value_name = "SECONDS", default_value_t = 7200)]
    retry_lock: u32,
    /// Print JSON
    #[arg(long, global = true)]
    pub json: bool,
}

/// The assignments of a file that both systemd and a shell can read.
fn assignments(text: &str) -> BTreeMap<String, String> {
    let assignment = |line: &str| {
        let (name, value) =
            line.trim().split_once('=').filter(|(name, _)| !name.starts_with('#'))?;
        let inside = |quote| value.strip_prefix(quote)?.strip_suffix(quote);
        Some((name.into(), inside('"').or(inside('\'')).unwrap_or(value).into()))
    };
    text.lines().filter_map(assignment).collect()
}

impl Settings {
    /// Creates the repository.
    pub fn create(&self) -> Result<Repository> {
        self.connect(Repository::create)
    }

    /// Opens it.
    pub fn open(&self) -> Result<Repository> {
        self.connect(Repository::open)
    }

    /// Runs `work` under a shared lock.
    pub fn locked<T>(
        &self,
        repository: &Repository,
        work: impl FnOnce(&Held<'_>) -> Result<T>,
    ) -> Result<T> {
        lock::shared(repository, Duration::from_secs(self.retry_lock.into()), work)
    }

    /// The same for a reader, which also does without, as on a full or read-only repository.
    pub fn reading<T>(
        &self,
        repository: &Repository,
        no_lock: bool,
        work: impl FnOnce() -> Result<T>,
    ) -> Result<T> {
        if no_lock {
            return work();
        }
        let locked = self.locked(repository, |_| Ok(work()));
        locked.context("cannot lock the repository (--no-lock reads it nevertheless)")?
    }

    fn connect(
        &self,
        open: fn(&str, Access<'_>, &[u8]) -> Result<Repository>,
    ) -> Result<Repository> {
        let stored = match fs::read_to_string(FILE) {
            Err(e) if e.kind() == ErrorKind::NotFound => BTreeMap::new(),
            text => assignments(&text.with_context(|| format!("cannot read {FILE}"))?),
        };
        let read = |path: PathBuf| {
            let text = fs::read_to_string(&path)
                .with_context(|| format!("cannot read {}", path.display()))?;
            Ok::<_, anyhow::Error>(text.trim().to_owned())
        };
        let own = |name: &str| env::var(name).ok().filter(|value| !value.is_empty());
        let variable = |name: &str| own(name).or_else(|| stored.get(name).cloned());
        // Either form in the environment precedes both in the file.
        let setting = |name: &str| {
            let in_file = format!("{name}_FILE");
            let of = |get: &dyn Fn(&str) -> Option<String>| {
                get(&in_file).map(|it| read(it.into())).or(get(name).map(Ok))
            };
            of(&own)
                .or_else(|| of(&variable))
                .with_context(|| format!("set {name} or {in_file}, as in {FILE}"))?
        };
        let is_public = |it: &String| !(it.contains("://") && it.contains('@'));
        ensure!(
            self.repo.iter().all(is_public),
            "all users can read a command line: put this location into RESTIC_REPOSITORY"
        );
        let location = self.repo.clone().map_or_else(|| setting("RESTIC_REPOSITORY"), Ok)?;
        let password =
            self.password_file.clone().map_or_else(|| setting("RESTIC_PASSWORD"), read)?;
        ensure!(!password.is_empty(), "the password is empty");
        let timeout = Duration::from_secs(self.timeout.into());
        open(
            &location,
            Access { variable: &variable, timeout, notify: output::warn },
            password.as_bytes(),
        )
    }

    /// Prints a result as JSON, or else its text, if any.
    pub fn print(&self, value: &impl Serialize, text: &str) -> Result<()> {
        match self.json {
            true => output::json(value),
            false => text.lines().try_for_each(output::say),
        }
    }
}
