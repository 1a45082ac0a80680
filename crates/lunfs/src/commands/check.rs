//! `lunfs check`: checks a whole volume. It writes only with `--repair`.

use std::cell::RefCell;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::{Result, bail};
use clap::Args;
use lunfs_api::record;
use lunfs_cli::error::CouldNotRun;
use lunfs_cli::out::{self, outln};
use lunfs_cli::progress::Progress;
use lunfs_cli::size::Size;
use lunfs_core::check::{self, GivenUp, Repair, Report};
use lunfs_format::BLOCK;
use lunfs_host::lun::{Access, UringLun};
use lunfs_host::machine::preflight;
use lunfs_host::sys::trusted_path::PathHandle;
use lunfs_host::{Presence, identity};

use crate::client::location::{self, Location};
use crate::commands::hosts;
use crate::source::reader::Reader;
use crate::source::sharing;
use crate::{logging, runtime};

/// Maximum number of findings in the text output.
const PRINTED_MAX: usize = 100;

/// Command-line arguments.
#[derive(Args)]
pub struct Options {
    /// Image file, block device, or mount point
    path: PathBuf,
    /// Expect an unmounted volume: report every host that still has a slot
    #[arg(long)]
    offline: bool,
    /// Repair unambiguous damage, then check again. The volume must be unmounted everywhere
    #[arg(long)]
    repair: bool,
    /// Repair despite silent hosts of other machines. Confirms that those were powered off or
    /// rebooted. Also takes the LUN from any other software that has reserved it
    #[arg(long, requires = "repair")]
    others_are_gone: bool,
    /// Replay the readable part of a damaged journal and discard the rest. Save an image of the
    /// volume first: the last data that the dead host synced may be lost
    #[arg(long, requires = "repair")]
    give_up_journals: bool,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

record! {
    /// The output of `--json`.
    pub struct Output {
        /// Why the check could not run; all other keys are then absent.
        #[key(optional)]
        pub error: Option<String>,
        /// The result, if it could.
        #[key(flatten)]
        pub summary: Option<Summary>,
    }

    /// The result of a check.
    pub struct Summary {
        /// No errors were found.
        pub clean: bool,
        /// Everything that was found.
        pub findings: Vec<FindingRow>,
        /// What --repair would fix.
        #[each("for people")]
        pub can_mend: Vec<String>,
        /// What --repair has fixed.
        #[each("for people")]
        pub mended: Vec<String>,
        /// The journals that --give-up-journals has discarded.
        pub given_up: Vec<JournalRow>,
        /// Regular files and disks.
        #[unit(count)]
        pub files: u64,
        /// Directories, with the root.
        #[unit(count)]
        pub directories: u64,
        /// Symbolic links.
        #[unit(count)]
        pub symlinks: u64,
        /// FIFOs, sockets and device nodes.
        #[unit(count)]
        pub others: u64,
        /// Space in use.
        #[unit(blocks)]
        pub blocks_used: u64,
        /// Free space.
        #[unit(blocks)]
        pub blocks_free: u64,
        /// Initialised allocation groups.
        #[unit(count)]
        pub clusters: u64,
        /// Deleted files and runs of blocks that are not freed yet.
        #[unit(count)]
        pub orphans: u64,
        /// The slots of hosts that may be running.
        #[unit(id)]
        #[each("number of a slot")]
        pub live_slots: Vec<u32>,
        /// The slots whose journals may need replay.
        #[unit(id)]
        #[each("number of a slot")]
        pub pending_journals: Vec<u32>,
    }

    /// A finding in the output.
    pub struct FindingRow {
        /// `error` or `note`.
        pub severity: String,
        /// Number of the block.
        #[unit(id)]
        pub block: Option<u64>,
        /// For people.
        pub what: String,
    }

    /// A discarded journal in the output.
    pub struct JournalRow {
        /// Slot of the dead host.
        #[unit(id)]
        pub slot: u32,
        /// Its name.
        pub host: String,
        /// The damage.
        pub why: String,
        /// Files that may have lost synced changes.
        #[each("a path from the volume's root")]
        pub in_doubt: Vec<String>,
    }
}

/// The changes made by `--repair`.
#[derive(Default)]
struct Changes {
    repaired: Vec<Repair>,
    given_up: Vec<GivenUp>,
}

impl Changes {
    fn is_empty(&self) -> bool {
        self.repaired.is_empty() && self.given_up.is_empty()
    }
}

/// Exit code 0: clean. 1: errors found. 2: could not run.
pub fn run(options: &Options) -> Result<ExitCode> {
    logging::waits::show_with_core();
    let (changes, report) = match repair_and_check(options) {
        Ok(both) => both,
        Err(error) => return could_not_run(options, &error),
    };
    if options.json {
        out::json(Output { error: None, summary: Some(summary(&changes, &report)) });
    } else {
        print(&changes, &report);
        print_unrepairable(options, &changes, &report);
    }
    Ok(if report.is_clean() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// With `--json` the error is printed as JSON too.
fn could_not_run(options: &Options, error: &anyhow::Error) -> Result<ExitCode> {
    let why = format!("{error:#}; nothing is known about the volume");
    if options.json {
        out::json(Output { error: Some(why.clone()), summary: None });
    }
    Err(CouldNotRun(why).into())
}

/// Reports that repeating `--repair` will not help.
fn print_unrepairable(options: &Options, changes: &Changes, report: &Report) {
    if !options.repair || report.is_clean() || !report.repairs.is_empty() {
        return;
    }
    let what = if changes.is_empty() { "these errors" } else { "the remaining errors" };
    outln!(
        "`--repair` cannot fix {what} without guessing. Save an image of the volume and follow the \
         advice above. Then mount it, copy the readable files to another volume, and restore the \
         rest from a backup"
    );
}

fn repair_and_check(options: &Options) -> Result<(Changes, Report)> {
    let source = match Location::of(&options.path)? {
        Location::Source(source) => source,
        Location::Mount(mount) if options.repair => bail!(
            "{} is a mount; unmount it everywhere, then repair {}; nothing was changed",
            mount.point.display(),
            location::source_shown(&mount.source)
        ),
        Location::Mount(mount) => mount.source_path(),
    };
    let changes = match options.repair {
        true => repair(&location::source_to_change(&options.path)?, options)?,
        false => Changes::default(),
    };
    let mut report = read(&source, options.offline)?;
    // If liveness cannot be probed, the report uses the state stored in the slots.
    let hosts = Reader::open(&source)
        .and_then(|reader| hosts::presence(&source, &reader.heartbeats()?))
        .unwrap_or_default();
    for (slot, known) in &hosts {
        let is_live = matches!(known, Presence::Live(_));
        if !is_live {
            report.set_host_state(*slot, &format!("is {}: {}", known.name(), known.reason()));
            report.live_slots.retain(|live| live != slot);
        }
    }
    Ok((changes, report))
}

fn repair(source: &PathHandle, options: &Options) -> Result<Changes> {
    if let Some(user) = preflight::in_use(source)? {
        bail!("{} is in use: {user}; nothing was changed", source.display());
    }
    let identity = identity(false)?;
    let lun = UringLun::open(source, Access::ReadWrite)?;
    let others_are_gone = options.others_are_gone;
    runtime::block_on(async {
        let array = sharing::array_for(&lun.source(), None).await?.ok();
        let env = runtime::offline_env(lun, &identity, array.as_ref());
        let repaired = check::repair(&env, &identity, others_are_gone).await?;
        let given_up = match options.give_up_journals {
            true => check::give_up_journals(&env, &identity, others_are_gone).await?,
            false => Vec::new(),
        };
        Ok(Changes { repaired, given_up })
    })
}

fn read(source: &Path, offline: bool) -> Result<Report> {
    let lun = UringLun::open(source, Access::ReadOnly)?;
    let display = RefCell::new(Progress::new("checking", 100));
    let progress = |done: u64, total: u64| display.borrow_mut().reach(done * 100 / total.max(1));
    let options = check::Options { offline, progress: Some(&progress) };
    runtime::block_on(async { Ok(check::check(&lun, &options).await?) })
}

fn print(changes: &Changes, report: &Report) {
    for repair in &changes.repaired {
        outln!("mended: {repair}");
    }
    changes.given_up.iter().for_each(print_given_up);
    for finding in report.findings.iter().take(PRINTED_MAX) {
        outln!("{finding}");
    }
    let left_out = report.findings.len().saturating_sub(PRINTED_MAX);
    if left_out > 0 {
        outln!("and {left_out} more; `--json` lists all");
    }
    let Report { files, directories, symlinks, others, .. } = report;
    outln!("{files} files, {directories} directories, {symlinks} symlinks, {others} others");
    let size = |blocks: u64| Size(blocks.saturating_mul(BLOCK as u64));
    outln!("{} used, {} free", size(report.blocks_used), size(report.blocks_free));
    let changed =
        if changes.is_empty() { "nothing was changed" } else { "nothing else was changed" };
    match report.errors().count() {
        0 => outln!("clean"),
        1 => outln!("1 error; {changed}"),
        errors => outln!("{errors} errors; {changed}"),
    }
    for repair in report.repairs.iter().take(PRINTED_MAX) {
        outln!("`--repair` can fix {repair}");
    }
}

fn print_given_up(journal: &GivenUp) {
    outln!("given up: {journal}");
    outln!(
        "that host had locked these files; their last synced changes may be lost. Compare them \
         with a backup:"
    );
    for path in journal.in_doubt.iter().take(PRINTED_MAX) {
        outln!("  {path}");
    }
    let left_out = journal.in_doubt.len().saturating_sub(PRINTED_MAX);
    if left_out > 0 {
        outln!("  and {left_out} more; `--json` lists all");
    }
}

fn summary(changes: &Changes, report: &Report) -> Summary {
    let texts = |repairs: &[Repair]| repairs.iter().map(Repair::to_string).collect();
    let findings = report.findings.iter().map(|finding| FindingRow {
        severity: format!("{:?}", finding.severity).to_lowercase(),
        block: finding.at.map(|at| at.0),
        what: finding.what.clone(),
    });
    let given_up = changes.given_up.iter().map(|journal| JournalRow {
        slot: journal.slot.0,
        host: journal.host.clone(),
        why: journal.why.clone(),
        in_doubt: journal.in_doubt.clone(),
    });
    Summary {
        clean: report.is_clean(),
        findings: findings.collect(),
        can_mend: texts(&report.repairs),
        mended: texts(&changes.repaired),
        given_up: given_up.collect(),
        files: report.files,
        directories: report.directories,
        symlinks: report.symlinks,
        others: report.others,
        blocks_used: report.blocks_used,
        blocks_free: report.blocks_free,
        clusters: report.groups,
        orphans: report.orphans,
        live_slots: report.live_slots.iter().map(|slot| slot.0).collect(),
        pending_journals: report.pending_journals.iter().map(|slot| slot.0).collect(),
    }
}
