//! `lunfs disk`: manages virtual disks, the files that can have snapshots and clones.

mod copy;
mod create;
mod delete;
pub mod fill;
mod list;
pub mod map;
pub mod marks;
mod merge;
mod provision;
pub mod replica;

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::{Context, Result};
use clap::{Args, Subcommand};
use lunfs_api::reply::ListedDisk;
use lunfs_api::{record, request};
use lunfs_client::failure::require;
use lunfs_client::location::{self, shown};
use lunfs_client::terminal::out::{self, outln};
use lunfs_client::terminal::size::{Change, Size};
use lunfs_disks::resize::{self, Sizes, checked_size};
use lunfs_operations::upkeep::ensure_unused;
use lunfs_paths::resolve::{self, Resolved};

pub use self::delete::{Delete, delete};
pub use self::list::{List, list};
use crate::commands::export::ImageFormat;

/// Command-line arguments.
#[derive(Args)]
pub struct Options {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Create a disk, empty or from an image
    Create(create::Create),
    /// Convert a plain file to a disk without copying it
    Convert(Convert),
    /// Copy a disk or snapshot to any volume, with its own blocks
    #[command(visible_alias = "cp")]
    Copy(copy::Copy),
    /// Move a disk to another volume, with its snapshots, serial and exports
    #[command(visible_alias = "mv")]
    Move(copy::Move),
    /// Fetch all data of an instant or archived disk, or wait until that is done
    Fill(fill::Fill),
    /// Make a replica an ordinary disk
    Promote(replica::Promote),
    /// Make a disk a replica, so that it can receive what the other site has written
    Demote(replica::Demote),
    /// List the disks in a directory and below it
    #[command(visible_alias = "ls")]
    List(List),
    /// Show the size, space usage and snapshots of a disk
    Info(list::Describe),
    /// Show the layer and volume offset of each range of a disk
    Map(map::Options),
    /// Return the space of deleted snapshots now; otherwise that happens in the background
    Merge(merge::Options),
    /// Make a disk thick, so that it cannot run out of space, or thin again
    Provision(provision::Options),
    /// Grow or shrink a disk
    Resize(Resize),
    /// Show or change the serial number that a guest sees
    Serial(Serial),
    /// Let several hosts write a disk at once, for a cluster file system or the state of a TPM
    ///
    /// The disk then behaves like a plain file: all hosts see each other's writes, each change of
    /// the writing host is slow, and only image locks keep a second VM out.
    Share(marks::Share),
    /// Make every file that is created in a directory a disk, as by qemu-img, cp or libvirt
    ///
    /// New subdirectories inherit the mark. Files that exist stay as they are: see `disk convert`.
    Mark(marks::Mark),
    /// Delete a disk with its snapshots
    #[command(visible_alias = "rm")]
    Delete(Delete),
}

#[derive(Args)]
struct Resize {
    /// Disk on a mounted volume
    disk: PathBuf,
    /// New size, absolute or relative: 20G, +10G or -512M
    #[arg(allow_hyphen_values = true)]
    size: Change,
    /// Allow shrinking: data beyond the new end is lost
    #[arg(long)]
    shrink: bool,
    /// Shrink it even if a VM uses it
    #[arg(long, requires = "shrink")]
    ignore_vm: bool,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

#[derive(Args)]
struct Convert {
    /// File on a mounted volume, not open on this host and not locked on any. Its contents, name,
    /// owner and permissions are preserved
    file: PathBuf,
    /// Treat the file as raw even if it has another format, such as qcow2
    #[arg(long, value_enum)]
    format: Option<ImageFormat>,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

#[derive(Args)]
struct Serial {
    /// Disk or file on a mounted volume
    disk: PathBuf,
    /// The new serial: up to 20 letters, digits, "-", "_" and "."
    #[arg(conflicts_with = "new")]
    serial: Option<String>,
    /// Generate a new unique serial
    #[arg(long)]
    new: bool,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

record! {
    /// The output of `disk list --json`.
    pub struct Disks {
        /// The disks, by path.
        pub disks: Vec<ListedDisk>,
    }

    /// The output of `disk resize --json`.
    pub struct Resized {
        /// Absolute path of the disk.
        pub path: String,
        /// The new size.
        #[unit(bytes)]
        pub size: u64,
        /// The size before.
        #[unit(bytes)]
        pub previous_size: u64,
    }
}

impl Options {
    /// Whether the output is its only result.
    pub fn only_prints(&self) -> bool {
        matches!(
            self.command,
            Command::List(_)
                | Command::Info(_)
                | Command::Map(_)
                | Command::Serial(Serial { serial: None, new: false, .. })
                | Command::Mark(marks::Mark { show: true, .. })
        )
    }
}

/// Runs a subcommand against the mount's daemon.
pub fn run(options: &Options) -> Result<ExitCode> {
    match &options.command {
        Command::Create(options) => create::run(options),
        Command::Convert(options) => convert(options),
        Command::Copy(options) => copy::copy(options),
        Command::Move(options) => copy::relocate(options),
        Command::Fill(options) => fill::fill(options),
        Command::Promote(options) => replica::promote(options),
        Command::Demote(options) => replica::demote(options),
        Command::List(options) => list(options),
        Command::Info(options) => list::describe(options),
        Command::Map(options) => map::run(options),
        Command::Merge(options) => merge::run(options),
        Command::Provision(options) => provision::run(options),
        Command::Resize(options) => resize(options),
        Command::Serial(options) => serial(options),
        Command::Share(options) => marks::share(options),
        Command::Mark(options) => marks::mark(options),
        Command::Delete(options) => delete(options),
    }
}

fn resize(Resize { disk, size, shrink, ignore_vm, json }: &Resize) -> Result<ExitCode> {
    let admit_shrinking = || if *ignore_vm { Ok(()) } else { ensure_unused(&resolve::real(disk)?) };
    let Sizes { old, new } = resize::resize(disk, *size, *shrink, admit_shrinking)?;
    if *json {
        out::json(Resized { path: location::absolute(disk), size: new, previous_size: old });
        return Ok(ExitCode::SUCCESS);
    }
    let [old, new] = Size::contrasted(old, new);
    outln!("{} has {new} now, it had {old}", shown(disk));
    Ok(ExitCode::SUCCESS)
}

fn serial(Serial { disk, serial, new, json }: &Serial) -> Result<ExitCode> {
    let change = if *new { Some(String::new()) } else { serial.clone() };
    require!(
        *new || serial.as_deref() != Some(""),
        Invalid,
        "the serial must not be empty; nothing was done"
    );
    let is_change = change.is_some();
    let Resolved { mount, inside: path } =
        if is_change { resolve::file_to_change(disk)? } else { resolve::file(disk)? };
    let mut reply = location::call(&mount, request::Serial { path, change })?;
    if *json {
        reply.path = location::absolute(disk);
        out::json(reply);
        return Ok(ExitCode::SUCCESS);
    }
    let serial = reply.serial;
    match is_change {
        true => outln!("{} has the serial {serial} from its next export on", shown(disk)),
        false => outln!("{serial}"),
    }
    Ok(ExitCode::SUCCESS)
}

fn convert(Convert { file, format, json }: &Convert) -> Result<ExitCode> {
    // The directory entry gets a new inode, so a symlink is not followed.
    let real = &resolve::entry(file)?;
    let Resolved { mount, inside: path } = resolve::name_on_mount(real)?;
    let shown = shown(file);
    let metadata = std::fs::symlink_metadata(real);
    let metadata = metadata.with_context(|| format!("cannot access {shown}"))?;
    require!(metadata.is_file(), Invalid, "{shown} is not a regular file; nothing was done");
    checked_size(metadata.len())?;
    let mut reply = location::call(&mount, request::AdoptDisk { path, raw: format.is_some() })?;
    if *json {
        reply.path = location::absolute(file);
        out::json(reply);
        return Ok(ExitCode::SUCCESS);
    }
    outln!("{shown} is a disk now");
    Ok(ExitCode::SUCCESS)
}
