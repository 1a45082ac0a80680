//! `lunfs scrub`: rereads the metadata of a mounted volume, and the data of its snapshots.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::Result;
use clap::Args;
use lunfs_api::reply::JobKind;
use lunfs_api::scrub::Summary;
use lunfs_api::{ErrorKind, record};
use lunfs_cli::transfer::Rate;
use lunfs_cli::waiting::Waiting;
use lunfs_client::failure::failure_of;
use lunfs_client::location::shown;
use lunfs_client::runtime;
use lunfs_client::terminal::out::{self, errln, outln};
use lunfs_client::terminal::size::Size;
use lunfs_client::terminal::time;
use lunfs_core::Kind;
use lunfs_disks::expected::{Expectations, Limit};
use lunfs_host::lun::{Access, UringLun};
use lunfs_mover::job;
use lunfs_mover::scrub::{Coverage, Scrub};
use lunfs_paths::resolve::{self, Mounts};
use lunfs_sys::{Mount, now_ms};

use crate::commands::transfer;

/// Command-line arguments.
#[derive(Args)]
pub struct Options {
    /// Mount point, or /@POOL for each member
    #[arg(required_unless_present = "all", conflicts_with = "all")]
    dir: Option<PathBuf>,
    /// Scrub each writable mount of this machine, unless another host is doing that
    #[arg(long, conflicts_with_all = ["json", "no_wait"])]
    all: bool,
    /// With --all: skip a volume whose last complete scrub is younger, as in 7d
    #[arg(long, value_name = "AGE", value_parser = time::age, conflicts_with = "dir")]
    older_than: Option<Duration>,
    /// From now on, `lunfs status` warns if a scrub fails, or the last one is older, as in 14d
    #[arg(long, value_name = "AGE", value_parser = time::age, conflicts_with = "accept")]
    monitor: Option<Duration>,
    /// Read nothing, but take the damaged data for right from now on, and end the warning about the
    /// losses of a repair
    #[arg(long, conflicts_with_all = ["all", "no_wait"])]
    accept: bool,
    #[command(flatten)]
    rate: Rate,
    #[command(flatten)]
    waiting: Waiting,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

record! {
    /// The output of `--json`.
    pub struct Output {
        /// The data that this run has read.
        #[unit(bytes)]
        pub read: u64,
        /// The part of it that was compared with checksums.
        #[unit(bytes)]
        pub compared: u64,
        /// The part of it that had none, and in which damage would go unnoticed.
        #[unit(bytes)]
        pub first_read: u64,
        /// The result.
        #[key(flatten)]
        pub summary: Summary,
    }
}

/// Exit code 0: no damage is known. 1: there is some, or the scrub has failed.
pub fn run(options: &Options) -> Result<ExitCode> {
    let Mounts { found, is_complete, is_single } = resolve::whole_mounts(options.dir.as_deref())?;
    if !is_single {
        options.waiting.ensure_plain(options.json)?;
    }
    if let Some(code) = options.waiting.detach(JobKind::Scrub, options.json)? {
        return Ok(code);
    }
    if let Some(age) = options.monitor {
        for mount in found.iter().filter(|mount| !mount.is_read_only()) {
            let subject = lunfs_disks::expected::scrub();
            let own = || Some(mount.clone());
            lunfs_disks::expected::warn(Expectations::of_volume(mount).expect(
                &subject,
                Limit::Given(age),
                &own,
            ));
        }
    }
    let mover = transfer::options(options.rate, "the next scrub resumes")?;
    let mover = job::Options { makes_way: Some(Default::default()), ..mover };
    let is_sound = match is_single {
        true => one(Scrub::open(&found[0])?, &found[0], options, &mover)?,
        false => all(&found, options, &mover)? && is_complete,
    };
    Ok(if is_sound { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

fn all(mounts: &[Mount], options: &Options, mover: &job::Options) -> Result<bool> {
    let is_recent = |began| options.older_than.map(time::ms) > Some(now_ms().abs_diff(began));
    let mut is_sound = true;
    for mount in mounts.iter().filter(|mount| !mount.is_read_only()) {
        let result = match Scrub::open(mount) {
            Err(error) if options.all && failure_of(&error).kind == ErrorKind::Busy => continue,
            Ok(scrub) if scrub.summary.scrubbed_ms.is_some_and(is_recent) && !has_failed(mount) => {
                continue;
            }
            scrub => scrub.and_then(|scrub| one(scrub, mount, options, mover)),
        };
        let result = result.inspect_err(|error| errln!("{}: {error:#}", shown(&mount.point)));
        is_sound &= result.unwrap_or(false);
    }
    Ok(is_sound)
}

/// Whether the last attempt at an expected scrub has failed, so that `status` asks for another.
fn has_failed(mount: &Mount) -> bool {
    let all = Expectations::of_volume(mount).of_subject(&lunfs_disks::expected::scrub());
    all.iter().any(|found| found.error.is_some())
}

/// Returns whether the volume is sound.
fn one(mut scrub: Scrub, mount: &Mount, options: &Options, mover: &job::Options) -> Result<bool> {
    let Coverage { compared, first_read, unverified } = match options.accept {
        true => scrub.accept().map(|()| Coverage::default())?,
        false => attempt(mount, || read_all(&mut scrub, mount, mover))?,
    };
    if scrub.repaired_ms.is_some() && !options.accept {
        errln!("a repair has lost data, and only its report names the ranges without checksums");
        unverified.iter().for_each(|name| errln!("{name} had data without checksums"));
    }
    let read = compared + first_read;
    let (summary, point) = (scrub.summary, shown(&mount.point));
    let is_sound = summary.metadata_errors == 0 && summary.damaged_ranges == 0;
    if options.json {
        out::json(Output { read, compared, first_read, summary });
        return Ok(is_sound);
    }
    summary.findings.iter().for_each(|finding| outln!("{}", finding.describe(&point)));
    let [read, compared, first_read] = [read, compared, first_read].map(Size);
    if options.accept && is_sound {
        outln!("{point}: accepted; any damaged data counts as right from now on");
        return Ok(true);
    }
    let done = match options.accept {
        true => "accepted".into(),
        false => format!("{read} read: {compared} compared, {first_read} for the first time"),
    };
    outln!("{point}: {done}; {}", verdict(&summary));
    Ok(is_sound)
}

/// Runs a scrub, and notes its outcome if it is expected. Damage is no failure of the scrub.
fn attempt(mount: &Mount, work: impl FnOnce() -> Result<Coverage>) -> Result<Coverage> {
    let (mut list, began) = (Expectations::of_volume(mount), now_ms());
    lunfs_disks::expected::warn(list.begin(&[lunfs_disks::expected::scrub()], None));
    let result = work();
    let outcome = result.as_ref().map(|_| began).map_err(|why| format!("{why:#}"));
    lunfs_disks::expected::warn(list.end(&lunfs_disks::expected::scrub(), &outcome));
    result
}

/// Checks the metadata and reads the snapshots.
fn read_all(scrub: &mut Scrub, mount: &Mount, mover: &job::Options) -> Result<Coverage> {
    let mut coverage = Coverage::default();
    let job = scrub.start(mover)?;
    let result = metadata_errors(mount).and_then(|errors| {
        errors.iter().for_each(|error| errln!("{error}"));
        scrub.summary.metadata_errors = errors.len() as u64;
        scrub.run(&job).map(|read| coverage = read)
    });
    let done = job.end(result, verdict(&scrub.summary))?;
    done.warning.inspect(|warning| errln!("{warning}"));
    Ok(coverage)
}

fn verdict(summary: &Summary) -> String {
    match (summary.metadata_errors, summary.damaged_ranges) {
        (0, 0) => "no damage was found".into(),
        (errors, ranges) => format!(
            "errors in metadata: {errors}, damaged ranges: {ranges}; `lunfs status` says what to do"
        ),
    }
}

/// The errors that two checks in a row prove. One alone may have met a lost path.
fn metadata_errors(mount: &Mount) -> Result<Vec<String>> {
    let check = || {
        let lun = UringLun::open(&mount.source_path(), Access::ReadOnly)?;
        runtime::block_on(async {
            match lunfs_check::check(&lun, &lunfs_check::Options::default()).await {
                Err(e) if matches!(e.kind, Kind::Io | Kind::Corrupt) => Ok(vec![(None, e.what)]),
                report => Ok(report?.errors().map(|error| (error.at, error.to_string())).collect()),
            }
        })
    };
    let blocks = BTreeSet::from_iter(check()?.into_iter().map(|(block, _)| block));
    let again = if blocks.is_empty() { Vec::new() } else { check()? };
    Ok(again
        .into_iter()
        .filter(|(block, _)| blocks.contains(block))
        .map(|(_, text)| text)
        .collect())
}
