//! Finds the repository and its secrets. No secret comes from the command line.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{env, fs};

use anyhow::{Context, Result, ensure};
use clap::Args;
use lunfs_restic::backend::Access;
use lunfs_restic::lock::{self, Held};
use lunfs_restic::repository::Repository;
use serde::{Deserialize, Serialize};

use crate::output;

/// Variables, for the timer and for commands.
pub const FILE: &str = "/etc/lunfs/backup.env";
const REPOSITORY: &str = "RESTIC_REPOSITORY";
const PASSWORD: &str = "RESTIC_PASSWORD";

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

type Open = fn(&str, Access<'_>, &[u8]) -> Result<Repository>;

/// A variable of the environment, if a backend may use it.
fn setting((name, value): (OsString, OsString)) -> Option<(String, String)> {
    let (name, value) = (name.into_string().ok()?, value.into_string().ok()?);
    let is_known = ["RESTIC_", "AWS_", "SSL_CERT_FILE"].iter().any(|start| name.starts_with(start));
    (is_known && !value.is_empty()).then_some((name, value))
}

/// Variables of restic.
#[derive(Clone, Default, Serialize, Deserialize)]
pub struct Variables(BTreeMap<String, String>);

impl Variables {
    /// Those in a file; none if it is missing.
    pub fn of_file(path: &Path) -> Result<Variables> {
        match fs::read_to_string(path) {
            Err(e) if e.kind() == ErrorKind::NotFound => Ok(Variables::default()),
            text => Ok(Variables(assignments(
                &text.with_context(|| format!("cannot read {}", path.display()))?,
            ))),
        }
    }

    /// Either form of a setting here precedes both in `others`.
    fn before(mut self, mut others: Variables) -> Variables {
        for name in [REPOSITORY, PASSWORD] {
            let forms = [name.into(), format!("{name}_FILE")];
            if forms.iter().any(|form| self.0.contains_key(form)) {
                others.0.retain(|other, _| !forms.contains(other));
            }
        }
        others.0.append(&mut self.0);
        others
    }

    /// Reads the files of location and password, and makes a directory absolute.
    pub fn resolved(mut self) -> Result<Variables> {
        for name in [REPOSITORY, PASSWORD] {
            let in_file = format!("{name}_FILE");
            if let Some(path) = self.0.remove(&in_file) {
                let text =
                    fs::read_to_string(&path).with_context(|| format!("cannot read {path}"))?;
                self.0.insert(name.into(), text.trim().into());
            }
            ensure!(self.0.contains_key(name), "set {name} or {in_file}, as in {FILE}");
        }
        let location = self.0.get_mut(REPOSITORY).expect("it is set");
        if location.split_once(':').is_none_or(|(scheme, _)| scheme.contains('/')) {
            *location = std::path::absolute(&*location)?.to_string_lossy().into();
        }
        Ok(self)
    }

    /// Whether they name the repository that was shown so.
    pub fn is_at(&self, shown: &str) -> bool {
        self.0.get(REPOSITORY).is_some_and(|location| location == shown)
    }

    /// Opens the repository of resolved variables.
    pub fn open(&self, timeout: Duration) -> Result<Repository> {
        self.connect(Repository::open, timeout)
    }

    fn connect(&self, open: Open, timeout: Duration) -> Result<Repository> {
        let (variable, password) = (|name: &str| self.0.get(name).cloned(), &self.0[PASSWORD]);
        ensure!(!password.is_empty(), "the password is empty");
        let access = Access { variable: &variable, timeout, notify: output::warn };
        open(&self.0[REPOSITORY], access, password.as_bytes())
    }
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
        let own = Variables(env::vars_os().filter_map(setting).collect());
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
        given.before(own).before(Variables::of_file(Path::new(FILE))?).resolved()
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
