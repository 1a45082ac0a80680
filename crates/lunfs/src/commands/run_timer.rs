//! `lunfs run-timer`: starts the backup or the replication with the arguments in its settings.

use std::os::unix::process::CommandExt as _;
use std::process::{Command, ExitCode};

use anyhow::{Context, Result};
use clap::{Args, Parser as _, ValueEnum};
use lunfs_api::backup::{Code, FINDINGS, Finding};
use lunfs_cli::env_file;
use lunfs_client::failure::refusal;
use lunfs_client::watchlist::edit_list;
use lunfs_rules::advice;

use super::Arguments;
use super::mount::succession::program_name;

/// Command-line arguments.
#[derive(Args)]
pub struct Options {
    job: Job,
}

#[derive(Clone, Copy, ValueEnum)]
enum Job {
    Backup,
    Replicate,
}

/// Where the arguments of a job are.
struct Settings {
    file: &'static str,
    variable: &'static str,
    /// They precede those of the variable.
    first: &'static [&'static str],
    default: Option<&'static str>,
}

impl Job {
    fn settings(self) -> Settings {
        match self {
            Job::Backup => Settings {
                file: env_file::BACKUP,
                variable: "LUNFS_BACKUP",
                first: &["backup", "create", "--prune", "--nightly"],
                default: Some("--all-vms"),
            },
            Job::Replicate => Settings {
                file: env_file::REPLICATE,
                variable: "LUNFS_REPLICATE",
                first: &["replicate"],
                default: None,
            },
        }
    }
}

impl Settings {
    fn command(&self) -> Result<Command> {
        let Settings { file, variable, first, default } = *self;
        let mut values = env_file::read(file.as_ref(), |path| std::fs::read(path))?.values;
        let line = values.remove(variable).or(std::env::var(variable).ok());
        let line =
            line.as_deref().or(default).with_context(|| format!("{file} lacks {variable}"))?;
        let words = shlex::split(line);
        let words = words.with_context(|| format!("a quote of {variable} in {file} is open"))?;
        let words = Vec::from_iter(first.iter().copied().chain(words.iter().map(String::as_str)));
        Arguments::try_parse_from(["lunfs"].iter().chain(&words)).map_err(|why| {
            let why = why.to_string();
            let (cause, _usage) = why.split_once("\n\n").unwrap_or((&why, ""));
            let cause = Vec::from_iter(cause.split_whitespace()).join(" ");
            refusal!(Invalid, "{variable} in {file} is invalid: {cause}")
        })?;
        // `lunfs backup` reads its own. The others are for proxies, ssh and the like.
        values.retain(|name, _| !env_file::is_known(name));
        let mut command = Command::new(program_name()?);
        command.args(words).envs(values);
        Ok(command)
    }
}

/// Replaces this process by the job. `status` shows why it cannot.
pub fn run(options: &Options) -> Result<ExitCode> {
    let settings = options.job.settings();
    let command = settings.command();
    let finding = command.as_ref().err().map(|why| Finding {
        code: Code::SettingsInvalid,
        name: settings.file.into(),
        what: format!("the timer lunfs-{} cannot work: {why:#}", settings.first[0]),
        advice: format!(
            "correct that, and run {}",
            advice!("systemctl start lunfs-{}", settings.first[0])
        ),
        ..Finding::default()
    });
    lunfs_disks::expected::warn(edit_list(FINDINGS, |all: &mut Vec<Finding>| {
        all.retain(|old| old.code != Code::SettingsInvalid || old.name != settings.file);
        all.extend(finding);
    }));
    Err(command?.exec()).context("cannot run lunfs")
}
