//! `lunfs disk copy` and `lunfs disk move`.

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use anyhow::Result;
use clap::Args;
use lunfs_api::reply::JobKind;
use lunfs_cli::name::DiskAt;
use lunfs_cli::transfer::Rate;
use lunfs_cli::waiting::Waiting;
use lunfs_client::disk::Disk;
use lunfs_client::terminal::time;
use lunfs_drain::manual;
use lunfs_mover::job::{Options, Summary};
use lunfs_mover::{copy, relocate};
use lunfs_paths::resolve;
use lunfs_rules::advice;

use crate::commands::transfer::{self, report};

const LEFT: &str = "the same command resumes the work, and with --abort removes what is left";
const LEFT_OF_MOVE: &str =
    "the same command resumes the work, until lunfs-pool.timer removes what is left";

/// The arguments of `disk copy`.
#[derive(Args)]
pub struct Copy {
    /// Disk or snapshot; a VM may be running on it
    #[arg(value_name = "DISK[@NAME]")]
    source: DiskAt,
    #[command(flatten)]
    to: Destination,
    /// Copy its snapshots too
    #[arg(long)]
    snapshots: bool,
    /// Return at once with a usable disk, whose data arrives as it is read, and in the background
    #[arg(long, conflicts_with_all = ["snapshots", "offload", "abort", "no_wait"])]
    instant: bool,
}

/// The arguments of `disk move`.
#[derive(Args)]
pub struct Move {
    /// Disk on a mounted volume
    source: PathBuf,
    #[command(flatten)]
    to: Destination,
    /// Give up if the guest writes so fast that it would have to wait for longer
    #[arg(long, value_name = "TIME", default_value = "5s", value_parser = time::within(1..=240))]
    max_pause: Duration,
    /// Treat all clients of its exports as able to reconnect
    #[arg(long)]
    assume_reconnect: bool,
}

#[derive(Args)]
struct Destination {
    /// The new disk, or a directory for it. It is called PATH.partial until it is complete
    path: PathBuf,
    #[command(flatten)]
    rate: Rate,
    #[command(flatten)]
    waiting: Waiting,
    /// Let the array copy, if both volumes are on it. Read docs/moving.md first
    #[arg(long)]
    offload: bool,
    /// Begin although the data may not fit or is damaged, or a qcow2 image would be parted from its
    /// backing file
    #[arg(long)]
    force: bool,
    /// Remove what an unfinished run with these names has left
    #[arg(long, conflicts_with = "no_wait")]
    abort: bool,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

impl Destination {
    /// The path of the new disk.
    fn path_for(&self, source: &Path) -> PathBuf {
        // After an error the path is taken for a new name, which is refused if it exists.
        let is_dir = resolve::real(&self.path).is_ok_and(|real| real.is_dir());
        let name = source.file_name().filter(|_| is_dir);
        name.map_or_else(|| self.path.clone(), |name| self.path.join(name))
    }

    fn run(
        &self,
        [source, to]: [&Path; 2],
        what: &str,
        options: Options,
        abort: fn(&Disk, &Disk) -> Result<()>,
        work: impl FnOnce(&Disk, &Disk, &Options) -> Result<Summary>,
    ) -> Result<ExitCode> {
        let to = Disk::named(to)?;
        // An abort also works with a source that is gone or damaged.
        let find = if self.abort && !source.exists() { Disk::named } else { Disk::find };
        let source = find(source)?;
        let (is_forced, accepts_damage) = (self.force, self.force);
        let options = Options { offload: self.offload, is_forced, accepts_damage, ..options };
        let what = format!("{what} {}", source.shown());
        match self.abort {
            true => report(to.partial().shown(), "is removed", self.json, || {
                abort(&source, &to).map(|()| Summary::default())
            }),
            false => report(to.shown(), &what, self.json, || work(&source, &to, &options)),
        }?;
        Ok(ExitCode::SUCCESS)
    }
}

/// Copies a disk.
pub fn copy(Copy { source, to, snapshots, instant }: &Copy) -> Result<ExitCode> {
    if let Some(code) = to.waiting.detach(JobKind::Copy, to.json)? {
        return Ok(code);
    }
    let (snapshot, with_snapshots) = (source.snapshot.as_deref(), *snapshots);
    let from = resolve::real(&source.disk)?;
    let size = from.metadata().map_or(0, |metadata| metadata.len());
    let new = resolve::place(&to.path_for(&source.disk), size)?;
    let options = transfer::options(to.rate, LEFT)?;
    if *instant {
        return to.run(
            [&from, &new],
            "is an instant copy of",
            options,
            copy::abort,
            |source, to, options| {
                // A signal in between would leave the clone that is to be its source.
                let _whole = relocate::SWITCHING.lock();
                lunfs_mover::instant::copy(source, snapshot, to, options)?;
                let (volume, shown) = (source.mount.point.display(), to.shown());
                let warning = format!(
                    "keep {volume} mounted until all data has arrived; {fill} waits for that",
                    fill = advice!("lunfs disk fill {}", shown)
                );
                Ok(Summary { warning: Some(warning), ..Summary::default() })
            },
        );
    }
    to.run([&from, &new], "is a copy of", options, copy::abort, |source, to, options| {
        copy::copy(
            &copy::CopyRequest { source, snapshot, to, with_snapshots, with_traits: true },
            options,
        )
    })
}

/// Moves a disk.
pub fn relocate(Move { source, to, max_pause, assume_reconnect }: &Move) -> Result<ExitCode> {
    if let Some(code) = to.waiting.detach(JobKind::Move, to.json)? {
        return Ok(code);
    }
    let limits = manual::Limits { pause_max: *max_pause, assume_reconnect: *assume_reconnect };
    let options = transfer::options_of_moves(to.rate, LEFT_OF_MOVE)?;
    let [from, new] = manual::ends(source, &to.path, to.path_for(source))?;
    to.run([&from, &new], "replaces", options, manual::abort, |source, to, options| {
        manual::run(source, to, limits, options)
    })
}
