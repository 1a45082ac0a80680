//! `lunfs check`: reads a whole volume and says what is wrong. It writes only with `--repair`.

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::{Result, bail};
use clap::Args;
use lunfs_core::check::{self, GivenUp, Repair, Report};
use lunfs_format::BLOCK;
use lunfs_host::disk::{Access, UringLun};
use lunfs_host::trusted_path::Held;
use lunfs_host::{Presence, format_guard, identity};
use serde_json::json;

use crate::CouldNotRun;
use crate::hosts;
use crate::out::{self, say};
use crate::place::{self, Place};
use crate::reader::Reader;
use crate::runtime::{self, env};
use crate::size::Size;

/// Findings printed one by one.
const TOLD_MAX: usize = 100;

/// Which volume.
#[derive(Args)]
pub struct Options {
    /// Image file, block device, or mount point
    place: PathBuf,
    /// Nobody may have it mounted: a host that is not gone is a finding, too
    #[arg(long)]
    offline: bool,
    /// Mend what can be mended without guessing, then check again; it must be mounted nowhere
    #[arg(long)]
    repair: bool,
    /// Repair also if hosts of other machines had it mounted and never left, and are silent: those
    /// machines were switched off or started anew, and can write nothing more there
    #[arg(long, requires = "repair")]
    others_are_gone: bool,
    /// If a dead host's journal cannot be replayed: put in place what is left of it, and give up
    /// the rest. Keep an image of the volume first: what that host had synced last may be lost
    #[arg(long, requires = "repair")]
    give_up_journals: bool,
    /// For scripts
    #[arg(long)]
    json: bool,
}

/// What `--repair` did.
#[derive(Default)]
struct Done {
    mended: Vec<Repair>,
    given_up: Vec<GivenUp>,
}

impl Done {
    fn is_nothing(&self) -> bool {
        self.mended.is_empty() && self.given_up.is_empty()
    }
}

/// Exit code 0: clean. 1: something is wrong. 2: could not run.
pub fn run(options: &Options) -> Result<ExitCode> {
    let (done, report) = match mended_and_checked(options) {
        Ok(both) => both,
        Err(error) => return could_not_run(options, &error),
    };
    if options.json {
        out::json(as_json(&done, &report));
    } else {
        print(&done, &report);
        tell_hopeless(options, &done, &report);
    }
    Ok(if report.is_clean() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// A script that reads JSON gets JSON.
fn could_not_run(options: &Options, error: &anyhow::Error) -> Result<ExitCode> {
    let why = format!("{error:#}; nothing is known about the volume");
    if options.json {
        out::json(json!({ "error": why }));
    }
    Err(CouldNotRun(why).into())
}

/// What `--repair` leaves is not mended by doing it again.
fn tell_hopeless(options: &Options, done: &Done, report: &Report) {
    if !options.repair || report.is_clean() || !report.repairs.is_empty() {
        return;
    }
    let what = if done.is_nothing() { "nothing of this" } else { "no more of this" };
    say!(
        "`--repair` can mend {what}: it would have to guess. Keep an image of the volume, and do \
         what the lines above advise. Then mount it, copy what can be read to another one, and \
         restore the rest from a backup"
    );
}

fn mended_and_checked(options: &Options) -> Result<(Done, Report)> {
    let source = match Place::of(&options.place)? {
        Place::Source(source) => source,
        Place::Mount(mount) if options.repair => bail!(
            "{} is a mount; unmount it everywhere, then repair {}; nothing was changed",
            mount.point.display(),
            mount.source
        ),
        Place::Mount(mount) => mount.source_path(),
    };
    let done = match options.repair {
        true => repair(&place::source_to_change(&options.place)?, options)?,
        false => Done::default(),
    };
    let mut report = read(&source, options.offline)?;
    // Without it the report says what the slots say.
    let hosts = Reader::open(&source)
        .and_then(|reader| hosts::presence(&source, &reader.heartbeats()?))
        .unwrap_or_default();
    for (slot, known) in &hosts {
        let is_live = matches!(known, Presence::Live(_));
        if !is_live {
            report.tell_presence(*slot, &format!("is {}: {}", known.name(), known.reason()));
            report.live_slots.retain(|live| live != slot);
        }
    }
    Ok((done, report))
}

fn repair(source: &Held, options: &Options) -> Result<Done> {
    if let Some(user) = format_guard::in_use(source)? {
        bail!("{} is in use: {user}; nothing was changed", source.display());
    }
    let identity = identity(false)?;
    let env = env(UringLun::open(source, Access::ReadWrite)?, &identity, Vec::new());
    let others_are_gone = options.others_are_gone;
    runtime::block_on(async {
        let mended = check::repair(&env, &identity, others_are_gone).await?;
        let given_up = match options.give_up_journals {
            true => check::give_up_journals(&env, &identity, others_are_gone).await?,
            false => Vec::new(),
        };
        Ok(Done { mended, given_up })
    })
}

fn read(source: &Path, offline: bool) -> Result<Report> {
    let disk = UringLun::open(source, Access::ReadOnly)?;
    let options = check::Options { offline, progress: None };
    runtime::block_on(async { Ok(check::check(&disk, &options).await?) })
}

fn print(done: &Done, report: &Report) {
    for repair in &done.mended {
        say!("mended: {repair}");
    }
    done.given_up.iter().for_each(tell_given_up);
    for finding in report.findings.iter().take(TOLD_MAX) {
        say!("{finding}");
    }
    let left_out = report.findings.len().saturating_sub(TOLD_MAX);
    if left_out > 0 {
        say!("and {left_out} more; `--json` has them all");
    }
    let Report { files, directories, symlinks, others, .. } = report;
    say!("{files} files, {directories} directories, {symlinks} symlinks, {others} others");
    let size = |blocks: u64| Size(blocks.saturating_mul(BLOCK as u64));
    say!("{} used, {} free", size(report.blocks_used), size(report.blocks_free));
    let changed = if done.is_nothing() { "nothing was changed" } else { "the rest is as it was" };
    match report.errors().count() {
        0 => say!("clean"),
        1 => say!("1 error; {changed}"),
        errors => say!("{errors} errors; {changed}"),
    }
    for repair in report.repairs.iter().take(TOLD_MAX) {
        say!("`--repair` can mend {repair}");
    }
}

fn tell_given_up(journal: &GivenUp) {
    say!("given up: {journal}");
    say!(
        "that host had locked these. Compare them with a backup; what it synced last may be lost:"
    );
    for path in journal.in_doubt.iter().take(TOLD_MAX) {
        say!("  {path}");
    }
    let left_out = journal.in_doubt.len().saturating_sub(TOLD_MAX);
    if left_out > 0 {
        say!("  and {left_out} more; `--json` has them all");
    }
}

fn as_json(done: &Done, report: &Report) -> serde_json::Value {
    let texts = |repairs: &[Repair]| repairs.iter().map(Repair::to_string).collect::<Vec<_>>();
    let findings: Vec<_> = report
        .findings
        .iter()
        .map(|finding| {
            json!({
                "severity": format!("{:?}", finding.severity).to_lowercase(),
                "block": finding.at.map(|at| at.0),
                "what": finding.what,
            })
        })
        .collect();
    let given_up = done.given_up.iter().map(|journal| {
        json!({
            "slot": journal.slot.0,
            "host": journal.host,
            "why": journal.why,
            "in_doubt": journal.in_doubt,
        })
    });
    json!({
        "clean": report.is_clean(),
        "mended": texts(&done.mended),
        "given_up": given_up.collect::<Vec<_>>(),
        "can_mend": texts(&report.repairs),
        "findings": findings,
        "files": report.files,
        "directories": report.directories,
        "symlinks": report.symlinks,
        "others": report.others,
        "blocks_used": report.blocks_used,
        "blocks_free": report.blocks_free,
        "clusters": report.groups,
        "orphans": report.orphans,
        "live_slots": report.live_slots.iter().map(|slot| slot.0).collect::<Vec<_>>(),
        "pending_journals": report.pending_journals.iter().map(|slot| slot.0).collect::<Vec<_>>(),
    })
}
