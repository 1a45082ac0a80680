//! The options of all commands. No secret comes from the command line.

use std::sync::OnceLock;

use anyhow::{Context, Result};
use lunfs_cli::backup::Common;
use lunfs_client::failure::require;
use lunfs_client::terminal::out::{self, outln};
use lunfs_restic::backend::Location;
use lunfs_restic::lock::{self, Held};
use lunfs_restic::repository::Repository;
use serde::Serialize;

use crate::monitor;
use crate::variables::{self, Open, PASSWORD, REPOSITORY, Variables, is_wrong_password};

/// The options of all commands, and the variables that complete them.
pub struct Settings {
    /// As on the command line.
    pub options: Common,
    variables: OnceLock<Variables>,
}

impl Settings {
    /// Reads no variables yet.
    pub fn new(options: Common) -> Settings {
        Settings { options, variables: OnceLock::new() }
    }

    /// Creates the repository.
    pub fn create(&self) -> Result<Repository> {
        variables::ensure_mounted(&self.variables()?.location())?;
        self.connect(Repository::create)
    }

    /// Opens the repository, and tells `status` whether it is there.
    pub fn open(&self) -> Result<Repository> {
        let opened = self.connect(Repository::open);
        // The password may have been mistyped.
        if !opened.as_ref().is_err_and(is_wrong_password) {
            monitor::note_opened(&self.location(), &opened);
        }
        opened
    }

    /// Runs `work` under a shared lock.
    pub fn locked<T>(
        &self,
        repository: &Repository,
        work: impl FnOnce(&Held<'_>) -> Result<T>,
    ) -> Result<T> {
        lock::shared(repository, self.options.access.retry_lock, work)
    }

    /// Runs `work` under a shared lock, or with `no_lock` without one, as a full or read-only
    /// repository requires.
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
        self.given()?.before_defaults().map(|all| self.variables.get_or_init(|| all).clone())
    }

    /// Those of the command line.
    pub fn given(&self) -> Result<Variables> {
        let location = self.options.access.repo.as_deref().map(Location::parse).transpose()?;
        require!(
            !matches!(location, Some(Location::Rest { login: Some(_), .. })),
            Invalid,
            "all users can read a command line: put this location into RESTIC_REPOSITORY"
        );
        let given = [
            (REPOSITORY.into(), self.options.access.repo.clone()),
            (
                format!("{PASSWORD}_FILE"),
                self.options
                    .access
                    .password_file
                    .as_ref()
                    .map(|path| path.to_string_lossy().into()),
            ),
        ];
        Ok(Variables(given.into_iter().filter_map(|(name, value)| Some((name, value?))).collect()))
    }

    /// The location of the repository without its secrets, also if that cannot be opened. Empty if
    /// it is unknown.
    pub fn location(&self) -> String {
        self.variables().map(|all| all.location()).unwrap_or_default()
    }

    fn connect(&self, open: Open) -> Result<Repository> {
        self.variables()?.connect(open, self.options.access.timeout)
    }

    /// Prints a result as JSON, or else its text, if any.
    pub fn print(&self, value: &impl Serialize, text: &str) {
        match self.options.json {
            true => out::json(value),
            false => text.lines().for_each(|line| outln!("{line}")),
        }
    }
}
