//! The arguments of `lunfs backup` and `archive`. The program `lunfs-backup` acts on
//! them; `lunfs` has them for its help, manual pages, completions and schema. None is a secret.

#![expect(missing_docs, reason = "clap would take that of a flattened field for help")]

pub mod output;

use std::ops::Range;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result};
use clap::{Args, Parser, Subcommand, value_parser};
use lunfs_client::terminal::size::Size;
use lunfs_client::terminal::time;

use crate::name::DiskAt;
use crate::selection::{Selection, VMIDS};
use crate::transfer::Rate;
use crate::waiting::Waiting;

/// Back up and restore disks and VMs, in a repository of restic
///
/// The repository and its secrets come from restic's variables, in the environment or in
/// /etc/lunfs/backup.env.
#[derive(Parser)]
#[command(name = "lunfs backup", bin_name = "lunfs backup", display_name = "lunfs backup", version)]
pub struct Arguments {
    #[command(flatten)]
    pub common: Common,
    #[command(subcommand)]
    pub command: Command,
}

/// A subcommand.
#[derive(Subcommand)]
pub enum Command {
    /// Create a repository
    Init(Init),
    /// Back up disks, or VMs of libvirt or Proxmox VE, also while they run
    Create(Create),
    /// Leave a VM, or drives of it, out of the backups, and expect none
    Exclude(Exclude),
    /// List the backups
    #[command(visible_alias = "ls")]
    List(List),
    /// Read backups completely, and check every byte
    Verify(Verify),
    /// Restore a backup as new disks, or as a new VM of Proxmox VE; nothing is overwritten
    Restore(Restore),
    /// Offer a backup as disks without copying it, to fetch a file or to test that it boots
    Mount(Mount),
    /// Rewrite the damaged ranges of a disk and its snapshots from backups
    Mend(Mend),
    /// Remove old backups by the policy in $LUNFS_KEEP, except pinned ones and the last of each
    Prune(Prune),
    /// Check that archived disks can be recalled, and renew lost pins; a timer runs this
    Watch,
    /// Move idle disks into the repository; the next start of a VM recalls them
    #[command(hide = true)]
    Archive(Archive),
    /// Read a backup as the source of a disk; started by a daemon
    #[command(hide = true)]
    Supply(Supply),
}

/// The commands of `lunfs vm` that need a repository. `lunfs` has checked their arguments.
#[derive(Parser)]
pub struct VmArguments {
    #[command(flatten)]
    pub common: Common,
    #[command(subcommand)]
    pub command: VmCommand,
}

/// One of those.
#[derive(Subcommand)]
pub enum VmCommand {
    /// Return a VM to a backup, make a new VM of that, or fetch files of its guest
    Restore(RestoreVm),
}

/// The options of all commands.
#[derive(Args)]
#[command(next_display_order = 100)]
pub struct Common {
    #[command(flatten)]
    pub access: Access,
    /// Print JSON
    #[arg(long, global = true)]
    pub json: bool,
}

/// The way to the repository.
#[derive(Args)]
#[command(next_display_order = 100)]
pub struct Access {
    /// A directory, rest:URL or s3:URL [default: $RESTIC_REPOSITORY]
    #[arg(short, long, global = true, value_name = "LOCATION")]
    pub repo: Option<String>,
    /// A file with its password [default: $RESTIC_PASSWORD_FILE, or $RESTIC_PASSWORD itself]
    #[arg(short, long, global = true, value_name = "FILE")]
    pub password_file: Option<PathBuf>,
    /// Repeat a request whose connection stands still for this time
    #[arg(long, global = true, value_name = "TIME", default_value = "5min")]
    #[arg(value_parser = time::parse)]
    pub timeout: Duration,
    /// Wait this long while restic prunes or checks
    #[arg(long, global = true, value_name = "TIME", default_value = "2h")]
    #[arg(value_parser = time::parse)]
    pub retry_lock: Duration,
}

/// The arguments of `init`.
#[derive(Args)]
pub struct Init {
    /// Make it the repository of this machine's nightly backup, in /etc/lunfs/backup.env, with a
    /// random password unless one is given. This can be repeated
    #[arg(long)]
    pub save: bool,
}

/// The arguments of `create`.
#[derive(Args)]
pub struct Create {
    #[command(flatten)]
    pub selection: Selection,
    /// Read all data, not only the changes
    #[arg(long)]
    pub full: bool,
    #[command(flatten)]
    pub rate: Rate,
    #[command(flatten)]
    pub waiting: Waiting,
    /// From now on, `lunfs status` on any host warns if one of these backups fails, or is older,
    /// as in 36h. A number without a unit counts hours
    #[arg(long, value_name = "TIME", value_parser = time::or_hours)]
    pub monitor: Option<Duration>,
    /// Then remove their old backups by the policy in $LUNFS_KEEP, if that is set
    #[arg(long)]
    pub prune: bool,
    /// Be the timer's run, of which each machine has one
    #[arg(long, hide = true)]
    pub nightly: bool,
}

/// The arguments of `exclude`.
#[derive(Args)]
pub struct Exclude {
    /// The name of a domain, or the ID of a VM of Proxmox VE
    pub vm: String,
    /// Only this drive, as in vdb; may be repeated
    #[arg(long, value_name = "NAME")]
    pub drive: Vec<String>,
    /// Include them again; without --drive, the VM with all its drives
    #[arg(long)]
    pub undo: bool,
}

/// The arguments of `list`.
#[derive(Args)]
pub struct List {
    /// Only the backups of this name, or of the disks below this directory
    pub name: Option<String>,
    /// List the pins instead, with the disks for which they were made
    #[arg(long)]
    pub pins: bool,
}

/// The arguments of `verify`.
#[derive(Args)]
pub struct Verify {
    /// Names of backups, directories above them, or the starts of IDs [default: the last of each
    /// name, and pinned ones]
    pub backups: Vec<String>,
    /// Every backup
    #[arg(long, conflicts_with = "backups")]
    pub all: bool,
    /// Take no lock, as in a repository that is full or read-only
    #[arg(long)]
    pub no_lock: bool,
}

/// The arguments of `restore`.
#[derive(Args, Default)]
pub struct Restore {
    /// The name of a backup, for its last one; or the start of an ID
    pub backup: String,
    /// A directory on a lunfs volume, or the new name of a single disk [default: the old paths]
    #[arg(long, value_name = "PATH")]
    pub to: Option<PathBuf>,
    /// Only the disk that had this path or file name; may be repeated
    #[arg(long, value_name = "PATH")]
    pub file: Vec<PathBuf>,
    /// The new ID of a VM of Proxmox VE [default: its old one]
    #[arg(long, value_name = "ID", conflicts_with_all = ["to", "file"])]
    #[arg(value_parser = value_parser!(u32).range(VMIDS))]
    pub vmid: Option<u32>,
    /// The storage for the disks of that VM [default: their old ones]
    #[arg(long, value_name = "NAME", conflicts_with_all = ["to", "file"])]
    pub storage: Option<String>,
    /// Add the domain to this machine's libvirt, as `lunfs vm add` would leave it
    #[arg(long, conflicts_with_all = ["file", "vmid", "storage", "keep_going"])]
    pub register: bool,
    #[command(flatten)]
    pub rate: Rate,
    #[command(flatten)]
    pub waiting: Waiting,
    /// Take no lock, as in a repository that is full or read-only
    #[arg(long)]
    pub no_lock: bool,
    /// Return at once with usable disks, whose data arrives as it is read, and in the background
    #[arg(long, conflicts_with = "no_wait")]
    pub instant: bool,
    /// Restore what a damaged backup still has: lost ranges become zeroes, and are listed
    #[arg(long, conflicts_with = "instant")]
    pub keep_going: bool,
}

/// The arguments of `vm restore`.
#[derive(Args)]
pub struct RestoreVm {
    /// The name of a domain, or the ID of a VM of Proxmox VE
    pub vm: String,
    /// The start of the ID of the backup, as `lunfs backup list` shows it [default: its last one]
    #[arg(long, value_name = "ID")]
    pub backup: Option<String>,
    /// Make a new VM with this name or ID, with an identity of its own and its NICs down
    #[arg(long = "as", value_name = "NAME|ID")]
    pub new_name: Option<String>,
    /// Only fetch this file or directory of the guest, through libguestfs; may be repeated
    #[arg(long, value_name = "PATH")]
    #[arg(conflicts_with_all = ["new_name", "storage", "instant", "no_wait"])]
    pub file: Vec<String>,
    /// The directory for new disks of a domain [default: beside their old paths]. With --file, for
    /// the new directory that gets the files [default: .]
    #[arg(long, value_name = "DIR")]
    pub to: Option<PathBuf>,
    /// The storage for the disks of a new VM of Proxmox VE [default: their old ones]
    #[arg(long, value_name = "NAME", conflicts_with = "to")]
    pub storage: Option<String>,
    /// Return at once with a VM that can start. Its data arrives as it is read, and in a job
    #[arg(long, conflicts_with = "no_wait")]
    pub instant: bool,
    #[command(flatten)]
    pub rate: Rate,
    #[command(flatten)]
    pub waiting: Waiting,
    /// Take no lock, as in a repository that is full or read-only
    #[arg(long)]
    pub no_lock: bool,
}

/// The arguments of `mount`.
#[derive(Args)]
pub struct Mount {
    /// The name of a backup, for its last one; or the start of an ID
    pub backup: String,
    /// A directory on a lunfs volume, or the name of a single disk
    pub path: PathBuf,
    /// Only the disk that had this path or file name; may be repeated
    #[arg(long, value_name = "PATH")]
    pub file: Vec<PathBuf>,
    /// Accept writes, which are thrown away with the disk
    #[arg(long)]
    pub writable: bool,
    /// Take no lock, as in a repository that is full or read-only
    #[arg(long)]
    pub no_lock: bool,
}

/// The arguments of `mend`.
#[derive(Args)]
pub struct Mend {
    /// The disk, or one of its snapshots
    #[arg(value_name = "DISK[@SNAPSHOT]")]
    pub disk: DiskAt,
    /// Use only this backup: a name, or the start of an ID
    #[arg(long, value_name = "BACKUP")]
    pub from: Option<String>,
    /// Rewrite this range instead of those that a scrub has found; may be repeated. Without a
    /// snapshot, this writes the disk itself, which must be unused
    #[arg(long, value_name = "OFFSET+LENGTH", value_parser = range, requires = "from")]
    pub range: Vec<Range<u64>>,
    /// Even if the disk was written since a repair. With --range, also if the backup is of another
    /// disk, or differs from the checksums
    #[arg(long)]
    pub force: bool,
    /// Take no lock, as in a repository that is full or read-only
    #[arg(long)]
    pub no_lock: bool,
}

fn range(text: &str) -> Result<Range<u64>> {
    let (offset, length) = text.split_once('+').context("expected OFFSET+LENGTH")?;
    let (Size(offset), Size(length)) = (offset.parse()?, length.parse()?);
    let end = offset.checked_add(length).filter(|_| length > 0);
    Ok(offset..end.context("the length is 0, or too large")?)
}

/// The arguments of `prune`.
#[derive(Args)]
pub struct Prune {
    /// Only the backups of these names, or of the disks below these directories
    pub names: Vec<String>,
    /// Only list what would be removed
    #[arg(short = 'n', long)]
    pub dry_run: bool,
}

/// The arguments of `archive`.
#[derive(Args)]
pub struct Archive {
    /// Disks, and directories whose disks are examined
    #[arg(required = true)]
    pub paths: Vec<PathBuf>,
    /// Only disks that were not written for this long, as in 90d
    #[arg(long, value_name = "AGE", value_parser = time::age)]
    pub idle: Duration,
    /// Only list what would be archived
    #[arg(short = 'n', long, conflicts_with = "no_wait")]
    pub dry_run: bool,
    #[command(flatten)]
    pub rate: Rate,
    #[command(flatten)]
    pub waiting: Waiting,
}

/// The arguments of `supply`.
#[derive(Args)]
pub struct Supply {
    #[arg(long)]
    pub release: bool,
    pub point: PathBuf,
    pub description: String,
}
