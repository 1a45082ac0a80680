//! The options of all commands. No secret comes from the command line.

use std::ffi::OsString;
use std::fs;
use std::io::Write as _;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;
use std::sync::OnceLock;

use anyhow::{Context, Result};
use lunfs_cli::backup::Common;
use lunfs_client::failure::require;
use lunfs_client::terminal::out::{self, outln};
use lunfs_restic::backend::Location;
use lunfs_restic::lock::{self, Held};
use lunfs_restic::repository::Repository;
use lunfs_sys::random_bytes;
use lunfs_sys::text::hex;
use serde::Serialize;

use crate::monitor;
use crate::variables::{FILE, Open, PASSWORD, REPOSITORY, Variables, is_wrong_password};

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
        self.connect(Repository::create)
    }

    /// Writes this machine's settings with a new password, and creates the repository.
    pub fn create_and_save(&self) -> Result<Repository> {
        let location = self.options.repo.as_deref().context("--save needs --repo")?;
        let is_directory = location.starts_with('/') && !location.contains(['\'', '\n']);
        require!(
            is_directory,
            Invalid,
            "--save needs the absolute path of a directory; for a server, write {FILE} yourself"
        );
        let is_given = |(name, _): (OsString, _)| name.as_bytes().starts_with(PASSWORD.as_bytes());
        require!(
            self.options.password_file.is_none() && !std::env::vars_os().any(is_given),
            Invalid,
            "--save makes the password itself, so give none"
        );
        let text =
            format!("{REPOSITORY}='{location}'\n{PASSWORD}={}\n", hex(&random_bytes::<24>()));
        let dir = Path::new(FILE).with_file_name("");
        fs::create_dir_all(&dir)?;
        require!(
            !Path::new(FILE).try_exists()?,
            Exists,
            "{FILE} has the password of a repository already; nothing was done"
        );
        let file = fs::File::options().write(true).create_new(true).mode(0o600).open(FILE);
        let mut file = file.with_context(|| format!("cannot create {FILE}; nothing was done"))?;
        // First: after a crash in between, no repository has a password that nobody knows.
        file.write_all(text.as_bytes())?;
        file.sync_all().and_then(|()| fs::File::open(dir)?.sync_all())?;
        let has_repository = || Path::new(location).join("config").try_exists();
        let was_there = has_repository();
        self.create().inspect_err(|_| {
            if matches!((was_there, has_repository()), (Ok(true), _) | (_, Ok(false))) {
                drop(fs::remove_file(FILE));
            }
        })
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
        lock::shared(repository, self.options.retry_lock, work)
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
        let location = self.options.repo.as_deref().map(Location::parse).transpose()?;
        require!(
            !matches!(location, Some(Location::Rest { login: Some(_), .. })),
            Invalid,
            "all users can read a command line: put this location into RESTIC_REPOSITORY"
        );
        let given = [
            (REPOSITORY.into(), self.options.repo.clone()),
            (
                format!("{PASSWORD}_FILE"),
                self.options.password_file.as_ref().map(|path| path.to_string_lossy().into()),
            ),
        ];
        let given =
            Variables(given.into_iter().filter_map(|(name, value)| Some((name, value?))).collect());
        given.before_defaults().map(|all| self.variables.get_or_init(|| all).clone())
    }

    /// The location of the repository without its secrets, also if that cannot be opened. Empty if
    /// it is unknown.
    pub fn location(&self) -> String {
        self.variables().map(|all| all.location()).unwrap_or_default()
    }

    fn connect(&self, open: Open) -> Result<Repository> {
        self.variables()?.connect(open, self.options.timeout)
    }

    /// Prints a result as JSON, or else its text, if any.
    pub fn print(&self, value: &impl Serialize, text: &str) {
        match self.options.json {
            true => out::json(value),
            false => text.lines().for_each(|line| outln!("{line}")),
        }
    }
}
