//! `lunfs check`: checks a whole volume. It writes only with `--repair` or `--undo`.

mod changes;
mod undo_file;

use std::cell::RefCell;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::Result;
use clap::Args;
use lunfs_api::record;
use lunfs_check::{RepairOptions, Report};
use lunfs_client::failure::{CouldNotRun, refuse};
use lunfs_client::location::{self, Location};
use lunfs_client::runtime;
use lunfs_client::terminal::out::{self, outln};
use lunfs_client::terminal::progress::Progress;
use lunfs_client::terminal::size::Size;
use lunfs_core::env::Env;
use lunfs_core::{Identity, Kind};
use lunfs_format::{BLOCK, BlockNo, SlotNo};
use lunfs_host::lun::{Access, UringLun};
use lunfs_host::machine::preflight;
use lunfs_host::{Presence, identity};
use lunfs_paths::resolve;

use self::changes::{Changes, print_some};
use self::undo_file::Store;
use crate::commands::hosts;
use crate::source::reader::Reader;
use crate::source::sharing::{self, FenceMethod};
use crate::{environment, logging};

/// Command-line arguments.
#[derive(Args)]
pub struct Options {
    /// Image file, block device, or mount point
    path: PathBuf,
    /// Expect an unmounted volume: report every host that still has a slot
    #[arg(long)]
    offline: bool,
    /// Repair all damage, name what is lost, and check again. The volume must be unmounted
    /// everywhere
    #[arg(long, group = "writes")]
    repair: bool,
    /// Only print the plan of the repair
    #[arg(long, short = 'n', requires = "repair", conflicts_with = "undo")]
    dry_run: bool,
    /// Save what the repair overwrites in this new file, instead of in /var/lib/lunfs/undo
    #[arg(long, value_name = "FILE", requires = "repair", conflicts_with = "undo")]
    undo_file: Option<PathBuf>,
    /// Revert the repair that saved this file. The volume must not have been mounted since
    #[arg(long, value_name = "FILE", group = "writes")]
    undo: Option<PathBuf>,
    /// Repair anew after an interruption, if the undo file is lost. This can lose more
    #[arg(long, requires = "repair")]
    start_over: bool,
    /// Take unreadable blocks of metadata for lost. Rule out a fault of the paths first
    #[arg(long, requires = "repair")]
    give_up_unreadable: bool,
    /// Repair despite silent hosts of other machines. Confirms that those were powered off or
    /// rebooted. Also takes the LUN from any other software that has reserved it
    #[arg(long, requires = "writes")]
    others_are_gone: bool,
    /// Replay the readable part of a damaged journal and discard the rest. The last data
    /// that the dead host synced may be lost
    #[arg(long, requires = "repair")]
    give_up_journals: bool,
    /// Bring back the volume with this ID, although the device has traces of another volume or
    /// file system, which that destroys
    #[arg(long, value_name = "ID", requires = "repair")]
    volume: Option<String>,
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
        /// The result, if it could; absent after --undo.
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
        /// What --repair has done.
        #[key(flatten)]
        pub changes: Changes,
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
}

/// Exit code 0: clean, or undone. 1: errors found, or a repair has lost data. 2: could not run.
pub fn run(options: &Options) -> Result<ExitCode> {
    logging::waits::show_with_core();
    let summary = execute(options).map_err(|error| could_not_run(options, &error))?;
    let is_clean =
        summary.as_ref().is_none_or(|summary| summary.clean && summary.changes.lost.is_empty());
    if options.json {
        out::json(Output { error: None, summary });
    }
    Ok(if is_clean { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// With `--json` the error is printed as JSON too.
fn could_not_run(options: &Options, error: &anyhow::Error) -> CouldNotRun {
    let advice = match error.downcast_ref::<lunfs_core::Error>().map(|error| error.kind) {
        Some(Kind::Io) if options.repair && !options.give_up_unreadable => {
            "; fix the storage and repeat this. If blocks stay unreadable, add --give-up-unreadable"
        }
        _ if options.repair || options.undo.is_some() => "",
        _ => "; nothing is known about the state of the volume",
    };
    let why = format!("{error:#}{advice}");
    if options.json {
        out::json(Output { error: Some(why.clone()), summary: None });
    }
    CouldNotRun(why)
}

fn execute(options: &Options) -> Result<Option<Summary>> {
    let source = match Location::of(&resolve::point(&options.path)?)? {
        Location::Source(source) => source,
        Location::Mount(mount) if options.repair || options.undo.is_some() => refuse!(
            Invalid,
            "{} is a mount; unmount it everywhere, then repair {}; nothing was changed",
            mount.point.display(),
            location::source_shown(&mount.source)
        ),
        Location::Mount(mount) => mount.source_path(),
    };
    if let Some(file) = &options.undo {
        return undo(options, file).map(|()| None);
    }
    let mut changes = if options.repair { repair(options)? } else { Changes::default() };
    if options.dry_run && !changes.mended.is_empty() {
        if !options.json {
            changes.print_plan();
            outln!("nothing was changed; without --dry-run, this plan is carried out");
        }
        // A volume without superblocks has no findings. The result is not `clean` either way.
        let report = read(&source, options.offline).unwrap_or_default();
        let can_mend = std::mem::take(&mut changes.mended);
        return Ok(Some(Summary { clean: false, can_mend, ..summary(changes, &report) }));
    }
    if !options.json {
        changes.print_result();
    }
    let report = read_with_hosts(&source, options.offline)?;
    if !options.json {
        print(&changes, &report);
    }
    Ok(Some(summary(changes, &report)))
}

fn read_with_hosts(source: &Path, offline: bool) -> Result<Report> {
    let mut report = read(source, offline)?;
    // If liveness cannot be probed, the report uses the state stored in the slots.
    let hosts = Reader::open(source)
        .and_then(|reader| hosts::presence(source, &reader.heartbeats()?))
        .unwrap_or_default();
    for (slot, known) in &hosts {
        let is_live = matches!(known, Presence::Live(_));
        if !is_live {
            report.set_host_state(*slot, &format!("is {}: {}", known.name(), known.reason()));
            report.live_slots.retain(|live| live != slot);
        }
    }
    Ok(report)
}

/// Runs `work` on a volume that this machine does not use.
fn unmounted<T>(
    options: &Options,
    work: impl AsyncFnOnce(&Env, &Identity) -> lunfs_core::Result<T>,
) -> Result<T> {
    let source = &location::source_to_change(&options.path)?;
    if let Some(user) = preflight::in_use(source)? {
        refuse!(Busy, "{} is in use: {user}; nothing was changed", source.display());
    }
    let identity = identity(false)?;
    let access = if options.dry_run { Access::ReadOnly } else { Access::ReadWrite };
    let lun = UringLun::open(source, access)?;
    // Without superblocks, only a reservation shows that the array has fenced the hosts.
    let fence = Reader::open(&options.path).is_err().then_some(FenceMethod::Local);
    runtime::block_on(async {
        let array = match options.dry_run {
            true => None,
            false => sharing::array_for(&lun.source(), fence).await?.ok(),
        };
        Ok(work(&environment::offline_env(lun, &identity, array.as_ref()), &identity).await?)
    })
}

fn repair(options: &Options) -> Result<Changes> {
    let Options { others_are_gone, give_up_journals, give_up_unreadable, .. } = *options;
    let store = Store { options, changes: RefCell::default(), display: RefCell::default() };
    let progress = |done: u64, total: u64| {
        let mut display = store.display.borrow_mut();
        display
            .get_or_insert_with(|| Progress::new("planning", 100))
            .reach(done * 100 / total.max(1));
    };
    let how = RepairOptions {
        others_are_gone,
        give_up_journals,
        give_up_unreadable,
        volume: options.volume.as_deref(),
        store: Some(&store),
        progress: Some(&progress),
    };
    unmounted(options, async |env, identity| match options.dry_run {
        true => Ok(Changes::of(&lunfs_check::dry_run(env, identity, how).await?)),
        false => lunfs_check::repair(env, identity, how).await.map(|_| store.changes.take()),
    })
}

fn undo(options: &Options, file: &Path) -> Result<()> {
    let (patch, _) = undo_file::read(file)?;
    unmounted(options, async |env, me| {
        lunfs_check::undo(env, me, options.others_are_gone, &patch).await
    })?;
    if !options.json {
        outln!("the repair is undone: the volume is as damaged as before");
    }
    Ok(())
}

fn read(source: &Path, offline: bool) -> Result<Report> {
    let lun = UringLun::open(source, Access::ReadOnly)?;
    let display = RefCell::new(Progress::new("checking", 100));
    let progress = |done: u64, total: u64| display.borrow_mut().reach(done * 100 / total.max(1));
    let options = lunfs_check::Options { offline, progress: Some(&progress) };
    runtime::block_on(async { Ok(lunfs_check::check(&lun, &options).await?) })
}

fn print(changes: &Changes, report: &Report) {
    print_some("", report.findings.iter());
    let Report { files, directories, symlinks, others, .. } = report;
    outln!("{files} files, {directories} directories, {symlinks} symlinks, {others} others");
    let size = |blocks: u64| Size(blocks.saturating_mul(BLOCK as u64));
    outln!("{} used, {} free", size(report.blocks_used), size(report.blocks_free));
    let changed =
        if changes.mended.is_empty() { "nothing was changed" } else { "nothing else was changed" };
    match report.errors().count() {
        0 => outln!("clean"),
        1 => outln!("1 error; {changed}"),
        errors => outln!("{errors} errors; {changed}"),
    }
    print_some("`--repair` can fix ", report.repairs.iter());
}

fn summary(changes: Changes, report: &Report) -> Summary {
    let findings = report.findings.iter().map(|finding| FindingRow {
        severity: format!("{:?}", finding.severity).to_lowercase(),
        block: finding.at.map(|BlockNo(number)| number),
        what: finding.what.clone(),
    });
    Summary {
        clean: report.is_clean(),
        findings: findings.collect(),
        can_mend: report.repairs.iter().map(ToString::to_string).collect(),
        changes,
        files: report.files,
        directories: report.directories,
        symlinks: report.symlinks,
        others: report.others,
        blocks_used: report.blocks_used,
        blocks_free: report.blocks_free,
        clusters: report.groups,
        orphans: report.orphans,
        live_slots: report.live_slots.iter().map(|SlotNo(number)| *number).collect(),
        pending_journals: report.pending_journals.iter().map(|SlotNo(number)| *number).collect(),
    }
}
