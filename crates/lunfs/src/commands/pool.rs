//! `lunfs pool`: several volumes with one set of names.

pub mod list;
pub mod moves;

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::{Context, Result};
use clap::{Args, Subcommand};
use lunfs_api::{ErrorKind, record};
use lunfs_client::control;
use lunfs_client::failure::refused;
use lunfs_client::location::shown;
use lunfs_client::terminal::out::{self, outln};
use lunfs_client::terminal::size::Size;
use lunfs_drain::remains;
use lunfs_paths::pool::Named;
use lunfs_paths::pool::membership::{self, Removal};
use lunfs_paths::resolve;

/// Command-line arguments.
#[derive(Args)]
pub struct Options {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Make a pool of mounted volumes. Their files stay in place, also under running VMs
    Create(Join),
    /// Add mounted volumes to a pool
    Add(Join),
    /// Show the members of pools, with their space, latency and load
    #[command(visible_alias = "ls")]
    List(list::Options),
    /// Print where a file of a pool is now
    Locate(Locate),
    /// Choose the member for a new file, create its directory there, and print its path
    Place(Place),
    /// Move the files of VMs off members, also under running VMs, and give those no new ones
    Drain(moves::Drain),
    /// Even out the used space of the members, also under running VMs
    Balance(moves::Balance),
    /// Make this machine's share of the planned moves, and end those of killed commands;
    /// lunfs-pool.timer runs this every minute
    Work(moves::Work),
    /// Take drained or lost members out of their pool
    Remove(Remove),
}

#[derive(Args)]
struct Join {
    /// Name of the pool, whose files are called /@POOL/PATH
    #[arg(value_parser = membership::name)]
    pool: String,
    /// Mount points, which must be the same on all machines
    #[arg(required = true)]
    dirs: Vec<PathBuf>,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

#[derive(Args)]
struct Remove {
    /// Mount points of the members
    #[arg(required = true)]
    dirs: Vec<PathBuf>,
    /// Even if they are down or have files, which the pool loses. Nothing is deleted
    #[arg(long)]
    force: bool,
    /// Paths below these mount points no longer name the files of the pool. Also for members that
    /// were removed earlier
    #[arg(long)]
    forget: bool,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

#[derive(Args)]
struct Locate {
    /// /@POOL/PATH, or PATH below the mount point of a present or former member
    name: PathBuf,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

#[derive(Args)]
struct Place {
    #[command(flatten)]
    file: Locate,
    /// The space that it will take, as in 20G
    #[arg(long, default_value = "0")]
    size: Size,
    /// Choose the member that has this file, as for a clone or an overlay
    #[arg(long, value_name = "NAME")]
    beside: Option<PathBuf>,
}

record! {
    /// The output of `locate` and `place`.
    pub struct Location {
        /// The name that no move changes: /@POOL/PATH.
        pub name: String,
        /// Absolute path on its member.
        pub path: String,
        /// Mount point of that member.
        pub mountpoint: String,
        /// Identity of that member.
        pub volume: String,
        /// A move must end before the path can be opened; `lunfs attach` sees to that.
        pub moving: bool,
    }
}

impl Options {
    /// Whether the output is its only result.
    pub fn only_prints(&self) -> bool {
        matches!(self.command, Command::List(_) | Command::Locate(_))
    }
}

/// Runs the subcommand.
pub fn run(options: &Options) -> Result<ExitCode> {
    let why = || refused(ErrorKind::Denied, "only root may use pools; use sudo".into());
    if !rustix::process::geteuid().is_root() {
        return Err(why());
    }
    dispatch(&options.command).map_err(resolve::typed)
}

fn dispatch(command: &Command) -> Result<ExitCode> {
    match command {
        Command::Create(Join { pool, dirs, json }) => {
            list::changed(&membership::create(pool, &points(dirs)?)?, *json)
        }
        Command::Add(Join { pool, dirs, json }) => {
            list::changed(&membership::add(pool, &points(dirs)?)?, *json)
        }
        Command::Remove(Remove { dirs, force, forget, json }) => {
            let removal = Removal { is_forced: *force, forgets: *forget };
            let points = points(dirs)?;
            // The records of VMs leave with their last disks.
            lunfs_disks::expected::warn(lunfs_operations::upkeep::follow_moves());
            let record = membership::remove(&points, removal, |pool, member| {
                remains::prepare_removal(pool, member, lunfs_ha::pools::obstacles)
            })?;
            let passed = lunfs_disks::expected::pass_on(&points, &record);
            lunfs_disks::expected::warn(
                passed.context("the pool may not expect all its backups until their next run"),
            );
            list::changed(&record, *json)
        }
        Command::List(options) => list::run(options),
        Command::Locate(Locate { name, json }) => {
            let found = resolve::locate(name)?.with_context(|| outside(name))?;
            print(&found.named, &found.path, found.unfinished.is_some(), *json)
        }
        Command::Place(options) => place(options),
        Command::Drain(options) => moves::drain(options),
        Command::Balance(options) => moves::balance(options),
        Command::Work(options) => moves::work(options),
    }
}

/// The mount points, which need not have mounts.
fn points(dirs: &[PathBuf]) -> Result<Vec<PathBuf>> {
    let point = |dir: &PathBuf| match control::mount_at(&resolve::point(dir)?)? {
        Some(mount) => Ok(mount.point),
        None => Ok(std::path::absolute(dir)?.components().collect()),
    };
    dirs.iter().map(point).collect()
}

fn outside(path: &Path) -> String {
    format!("{} is in no pool", shown(path))
}

fn place(
    Place { file: Locate { name, json }, size: Size(size), beside }: &Place,
) -> Result<ExitCode> {
    let named = lunfs_paths::pool::named(&resolve::name(name))?.with_context(|| outside(name))?;
    let volume =
        |file: &PathBuf| anyhow::Ok(resolve::locate(file)?.with_context(|| outside(file))?.volume);
    let wanted = beside.as_ref().map(volume).transpose()?;
    let path = named.pool.place(&named.name, *size, wanted.as_deref())?;
    lunfs_client::disk::Disk::named(&path)?.ensure_free()?;
    print(&named, &path, false, *json)
}

fn print(
    Named { pool, name, .. }: &Named,
    path: &Path,
    moving: bool,
    json: bool,
) -> Result<ExitCode> {
    let member = pool.members.iter().find(|member| member.point.join(name) == path);
    let member = member.context("no member")?;
    let (mountpoint, volume) = (shown(&member.point), member.volume.clone());
    let (name, path) = (shown(pool.path(name)), shown(path));
    match json {
        true => out::json(Location { name, path, mountpoint, volume, moving }),
        false => outln!("{path}"),
    }
    Ok(ExitCode::SUCCESS)
}
