//! The options of all commands. No secret comes from the command line.

use std::path::PathBuf;
use std::sync::OnceLock;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use clap::Args;
use lunfs_restic::lock::{self, Held};
use lunfs_restic::repository::Repository;
use serde::Serialize;

use crate::output;
use crate::variables::{Open, PASSWORD, REPOSITORY, Variables};

/// The options of all commands.
#[derive(Args)]
pub struct Settings {
    /// A directory, rest:URL or s3:URL [default: $RESTIC_REPOSITORY]
    #[arg(short, long, global = true, value_name = "LOCATION")]
    repo: Option<String>,
    /// A file with its password [default: $RESTIC_PASSWORD_FILE, or $RESTIC_PASSWORD itself]
    #[arg(short, long, global = true, value_name = "FILE")]
    password_file: Option<PathBuf>,
    /// Repeat a request whose connection stands still for this time
    #[arg(long, global = true, value_name = "SECONDS", default_value_t = 300)]
    timeout: u32,
    /// Wait this long while restic prunes or checks
    #[arg(long, global = true, value_name = "SECONDS", default_value_t = 7200)]
    pub retry_lock: u32,
    /// Print JSON
    #[arg(long, global = true)]
    pub json: bool,
    #[arg(skip)]
    variables: OnceLock<Variables>,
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
        work: impl FnOnce(Option<&Held<'_>>) -> Result<T>,
    ) -> Result<T> {
        if no_lock {
            return work(None);
        }
        let locked = self.locked(repository, |lock| Ok(work(Some(lock))));
        locked.context("cannot lock the repository (--no-lock reads it nevertheless)")?
    }

    /// All variables that lead to the repository, with their values in place of files.
    pub fn variables(&self) -> Result<Variables> {
        if let Some(known) = self.variables.get() {
            return Ok(known.clone());
        }
        let is_public = |it: &String| !(it.contains("://") && it.contains('@'));
        ensure!(
            self.repo.iter().all(is_public),
            "all users can read a command line: put this location into RESTIC_REPOSITORY"
        );
        let given = [
            (REPOSITORY.into(), self.repo.clone()),
            (
                format!("{PASSWORD}_FILE"),
                self.password_file.as_ref().map(|it| it.to_string_lossy().into()),
            ),
        ];
        let given =
            Variables(given.into_iter().filter_map(|(name, value)| Some((name, value?))).collect());
        given.before_defaults().map(|all| self.variables.get_or_init(|| all).clone())
    }

    fn connect(&self, open: Open) -> Result<Repository> {
        self.variables()?.connect(open, Duration::from_secs(self.timeout.into()))
    }

    /// Prints a result as JSON, or else its text, if any.
    pub fn print(&self, value: &impl Serialize, text: &str) -> Result<()> {
        match self.json {
            true => output::json(value),
            false => text.lines().try_for_each(output::say),
        }
    }
}
