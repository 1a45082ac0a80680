//! `lunfs setup`: shows a plan that makes this machine ready for a volume, and carries it out.

use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::{Context, Result};
use clap::Args;
use lunfs_api::record;
use lunfs_cli::consent::Consent;
use lunfs_client::failure::{failure_of, refused, require};
use lunfs_client::terminal::out::{self, outln};
use lunfs_client::{control, fstab};
use lunfs_host::array::Sysfs;
use lunfs_paths::resolve;
use lunfs_setup::{Missing, Plan, Planned, Request, Verdict, stable_name};
use lunfs_vm::setup::{Action, Volume};
use lunfs_vm::survey;

use crate::source::reader::Reader;

/// Command-line arguments.
#[derive(Args)]
pub struct Options {
    /// The device or the image file that `lunfs format` has formatted
    source: PathBuf,
    /// Its mount point, which must be the same on all machines
    dir: PathBuf,
    /// The name of its pool in libvirt, or of its storage in Proxmox VE [default: that of DIR]
    #[arg(long)]
    name: Option<String>,
    /// Undo what this command has done on this machine. Nothing on the volume is deleted
    #[arg(long)]
    undo: bool,
    #[command(flatten)]
    consent: Consent,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

record! {
    /// The output of `--json`.
    pub struct Output {
        /// In the order in which they are taken, or undone.
        pub steps: Vec<StepRow>,
        /// The steps with the state `change` were carried out.
        pub changed: bool,
        /// What only an administrator can do; empty with --undo.
        pub missing: Vec<Missing>,
    }

    /// A step in the output.
    pub struct StepRow {
        /// `fstab`, `mount`, the name of a unit, or a step of libvirt or Proxmox VE.
        pub key: String,
        /// What holds once it is taken, for people.
        pub what: String,
        /// `ok`, `change`, or `kept` if the machine stays as it is, although it differs.
        pub state: String,
        /// What changes, or why nothing does.
        #[each("a command or a reason, for people")]
        pub details: Vec<String>,
    }
}

fn row(Planned { step, verdict }: &Planned) -> StepRow {
    let (state, details) = match verdict {
        Verdict::Fine => ("ok", Vec::new()),
        Verdict::Change(actions) => ("change", actions.iter().map(Action::describe).collect()),
        Verdict::Kept(why) => ("kept", vec![why.clone()]),
    };
    StepRow { key: step.key.clone(), what: step.what.clone(), state: state.into(), details }
}

fn print_plan(steps: &[StepRow], is_undo: bool) {
    for StepRow { what, state, details, .. } in steps {
        let title = match (&**state, is_undo) {
            ("ok", true) => continue,
            ("change", true) => "undo",
            ("change", false) => "to do",
            ("kept", false) => "skipped",
            (state, _) => state,
        };
        outln!("{title:9}{what}");
        details.iter().for_each(|detail| outln!("{:11}{detail}", ""));
    }
}

/// A path as the files of a machine can name it.
fn as_text(path: &Path) -> Result<&str> {
    let is_special = |c: char| c.is_control() || matches!(c, '"' | '\'' | '\\' | '#');
    let text = path.to_str().filter(|text| !text.contains(is_special));
    text.with_context(|| {
        format!("{} has a character that the settings cannot hold", path.display())
    })
}

/// Says so if I/O would fail while the paths to a shared LUN are down.
fn of_multipath(source: &Path) -> Result<Option<Missing>> {
    let device = source.metadata()?;
    if !device.file_type().is_block_device() {
        return Ok(None);
    }
    let warning = Sysfs::of(device.rdev()).map_err(anyhow::Error::msg)?.queueing_warning();
    let advice = "run `apt install multipath-tools`, set it up as docs/san.md says, and give this \
                  command the map";
    Ok(warning.map(|what| Missing { code: "multipath".into(), what, advice: advice.into() }))
}

/// Fails if a VM of this machine would lose its files.
fn ensure_unused(point: &Path) -> Result<()> {
    let is_below = |file: &String| Path::new(file).starts_with(point) || file.starts_with("/@");
    let mut running = survey::known().own.into_iter().filter(|vm| vm.is_running);
    let user = running.find(|vm| vm.files.iter().any(is_below)).map(|vm| vm.name);
    require!(
        user.is_none(),
        Busy,
        "{} runs from this volume; nothing was done",
        user.unwrap_or_default()
    );
    Ok(())
}

/// Runs the command.
pub fn run(options: &Options) -> Result<ExitCode> {
    require!(rustix::process::geteuid().is_root(), Denied, "only root may do that; use sudo");
    let point = &resolve::without_links(&std::path::absolute(&options.dir)?)?
        .components()
        .collect::<PathBuf>();
    let given = std::path::absolute(&options.source)?;
    // A volume that is gone can still be undone.
    let reader = (!options.undo).then(|| Reader::open(&given)).transpose();
    let advice = "nothing was done. If it is a new LUN, run `lunfs format` on one machine first";
    let reader =
        reader.map_err(|why| refused(failure_of(&why).kind, format!("{why:#}; {advice}")))?;
    // It is closed before the mount.
    let is_shared = reader.is_some_and(|reader| reader.superblock().device_identity.is_some());
    let source = if given.exists() { stable_name(&given)? } else { given };
    let name = options.name.as_deref().or(point.file_name().and_then(|name| name.to_str()));
    let volume = Volume { point: as_text(point)?, name: name.context("give --name")? };
    let request = Request { source: as_text(&source)?, volume };
    let mut points = fstab::points(fstab::FSTAB)?;
    points.extend(control::lunfs_mounts()?.into_iter().map(|mount| mount.point));
    if options.undo {
        ensure_unused(point)?;
    }
    let mut plan = Plan::new(&request, options.undo, points.iter().all(|other| other == point))?;
    let steps = Vec::from_iter(plan.steps.iter().map(row));
    if !options.json {
        print_plan(&steps, options.undo);
    }
    let changed = plan.has_changes() && options.consent.is_given("Go ahead?")?;
    if changed || !plan.has_changes() && !options.consent.dry_run {
        plan.carry_out(&request)
            .context("the rest is not done; remove the cause, and repeat the command")?;
    }
    let mut missing = Vec::new();
    if !options.undo {
        missing.extend(of_multipath(&source)?.filter(|_| is_shared));
        missing.extend(lunfs_setup::missing(&request, &plan)?);
    }
    if options.json {
        out::json(Output { steps, changed, missing });
        return Ok(ExitCode::SUCCESS);
    }
    if changed {
        outln!(
            "{:9}{} is {}",
            "done",
            point.display(),
            if options.undo { "no longer set up" } else { "set up" }
        );
    }
    for Missing { what, advice, .. } in missing {
        outln!("{:9}{what}", "missing");
        outln!("{:11}{advice}", "");
    }
    Ok(ExitCode::SUCCESS)
}
