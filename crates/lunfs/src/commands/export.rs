//! `lunfs export`: serves a file as a block device, with one subcommand per protocol.

mod access;
mod compare;
pub mod configured;
mod words;

use std::path::{Component, Path, PathBuf};
use std::process::ExitCode;
use std::sync::Mutex;
use std::time::Duration;

use anyhow::{Context, Result};
use clap::{Args, Subcommand, ValueEnum};
use lunfs_api::record;
use lunfs_api::reply::{self, NewExport};
use lunfs_api::request::{self, Protocol};
use lunfs_cli::name::DiskAt;
use lunfs_client::failure::require;
use lunfs_client::terminal::out::{self, errln, outln};
use lunfs_client::{control, location};
use lunfs_paths::resolve::{self, Resolved};
use lunfs_sys::run::export_names::create_directories;
use lunfs_sys::text::encode;
use lunfs_sys::timeout::with_timeout;
use lunfs_sys::{FILE_EXPORTS, Mount, file_exports, locked};

use crate::commands::exports;

/// How long the daemons may take to name their exports with a serial.
const SERIAL_TIMEOUT: Duration = Duration::from_secs(3);

/// Command-line arguments.
#[derive(Args)]
pub struct Options {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    #[command(flatten)]
    Single(Single),
    /// Start the exports that /etc/lunfs lists, as each mount does for its own files
    ///
    /// Each line of /etc/lunfs/exports and /etc/lunfs/exports.d/*.conf has the arguments of one
    /// `lunfs export`, with absolute paths. Quotes protect spaces, and # starts a comment. An
    /// export whose line has other options is replaced unless it has clients. A missing socket is
    /// created, with its directory.
    All(configured::Options),
    /// List the exports
    #[command(visible_alias = "ls")]
    List(super::exports::Options),
}

impl Options {
    /// Whether the output is its only result.
    pub fn only_prints(&self) -> bool {
        matches!(self.command, Command::List(_))
    }
}

#[derive(Subcommand)]
enum Single {
    /// Export as a file that outlives the daemon, for any QEMU
    File {
        #[command(flatten)]
        export: Export,
        /// Where the file appears: a new name [default: PATH below /run/lunfs-disks]
        #[arg(long, value_name = "FILE")]
        at: Option<PathBuf>,
        /// For VM managers: end after two minutes without a client, and refuse where the file on
        /// the mount serves better (a shared disk without --shared, Linux before 6.9)
        #[arg(long)]
        managed: bool,
        /// For the state of swtpm: allow shared mappings, and keep a disk from shrinking
        #[arg(long)]
        tpm: bool,
    },
    /// Export over NBD on a Unix socket
    Nbd {
        #[command(flatten)]
        export: Export,
        /// Socket path: a new name or a stale socket
        #[arg(long)]
        socket: PathBuf,
        /// Report changes since this snapshot to backup clients, as the metadata context
        /// qemu:dirty-bitmap:SNAPSHOT
        #[arg(long, value_name = "SNAPSHOT")]
        since: Option<String>,
        /// The next VM is the destination of a live migration: it may connect while the source has
        /// the disk, and its first write waits until the source has quit
        #[arg(long, conflicts_with_all = ["read_only", "shared"])]
        incoming: bool,
    },
    /// Export to a VM with shared memory (fastest)
    VhostUserBlk {
        #[command(flatten)]
        export: Export,
        /// Socket path: a new name or a stale socket
        #[arg(long)]
        socket: PathBuf,
        /// Maximum number of queues; a VM uses up to one per vCPU
        #[arg(long)]
        queues: Option<u16>,
        /// For VM managers, whose QEMU reconnects: end after two minutes without a client, return
        /// with every mount while the VM runs, and let it migrate to QEMU 11.1
        #[arg(long, conflicts_with_all = ["read_only", "shared"])]
        managed: bool,
        /// Admit only the process whose ID is in this file [default: the first one, while it runs]
        #[arg(long, value_name = "FILE", requires = "managed")]
        pid_file: Option<PathBuf>,
    },
}

/// Arguments common to all protocols.
#[derive(Args)]
struct Export {
    /// File on a mounted volume, or a snapshot of a disk: DISK@NAME
    #[arg(value_name = "PATH[@SNAPSHOT]")]
    path: DiskAt,
    #[command(flatten)]
    access: access::Access,
    /// Refuse writes. Snapshots are always read-only
    #[arg(long)]
    read_only: bool,
    /// Ignore image locks and take none, for clients that are designed to share a disk
    #[arg(long)]
    shared: bool,
    /// Treat the file as raw even if it has another format, such as qcow2
    #[arg(long, value_enum)]
    format: Option<ImageFormat>,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

/// The declared format of a file.
#[derive(Clone, Copy, ValueEnum)]
pub enum ImageFormat {
    /// The bytes of the file are the bytes of the disk
    Raw,
}

record! {
    /// An export that a command has started.
    pub struct Started {
        /// Other files that this machine exports with the same serial.
        #[each("an absolute path")]
        pub same_serial: Vec<String>,
        /// The reply of the daemon.
        #[key(flatten)]
        pub new: NewExport,
    }
}

/// Starts the export and returns when clients can connect.
pub fn run(options: &Options) -> Result<ExitCode> {
    let export = match &options.command {
        Command::Single(export) => export,
        Command::All(options) => return configured::run(options),
        Command::List(options) => return super::exports::run(options),
    };
    let reply = export.start()?;
    if export.common().json {
        out::json(reply);
    } else {
        export.print(&reply);
    }
    Ok(ExitCode::SUCCESS)
}

impl Single {
    fn common(&self) -> &Export {
        match self {
            Single::File { export, .. }
            | Single::Nbd { export, .. }
            | Single::VhostUserBlk { export, .. } => export,
        }
    }

    /// Where clients find the export.
    fn address(&self) -> PathBuf {
        match self {
            Single::Nbd { socket, .. } | Single::VhostUserBlk { socket, .. } => socket.clone(),
            Single::File { at: Some(at), .. } => at.clone(),
            Single::File { at: None, export, .. } => {
                let DiskAt { disk, snapshot } = &export.path;
                let mut at = std::ffi::OsString::from(FILE_EXPORTS);
                let disk = &resolve::name(disk);
                at.push(std::path::absolute(disk).unwrap_or_else(|_| Path::new("/").join(disk)));
                at.push(snapshot.as_ref().map(|name| format!("@{name}")).unwrap_or_default());
                at.into()
            }
        }
    }

    /// Returns the daemon's description of the new export.
    fn start(&self) -> Result<Started> {
        let (protocol, since, queues) = match self {
            Single::File { .. } => (Protocol::File, None, None),
            Single::Nbd { since, .. } => (Protocol::Nbd, since.clone(), None),
            Single::VhostUserBlk { queues, .. } => (Protocol::VhostUserBlk, None, *queues),
        };
        let export = self.common();
        let DiskAt { disk, snapshot } = &export.path;
        let Resolved { mount, inside: path } = resolve::trusted_file(disk)?;
        if let Single::File { at: None, .. } = self {
            create_directories_of(&self.address())?;
        }
        let socket = location::free_name(&self.address())?;
        let access = export.access.resolve()?;
        let request = request::Export {
            protocol,
            path,
            socket: encode(&socket),
            read_only: export.read_only || mount.is_read_only(),
            snapshot: snapshot.clone(),
            since,
            queues,
            shared: export.shared,
            raw: export.format.is_some(),
            uid: access.uid,
            gid: access.gid,
            mode: access.mode,
            mount_id: Some(mount.id),
            incoming: matches!(self, Single::Nbd { incoming: true, .. }),
            managed: matches!(
                self,
                Single::File { managed: true, .. } | Single::VhostUserBlk { managed: true, .. }
            ),
            tpm: matches!(self, Single::File { tpm: true, .. }),
            pid_file: match self {
                Single::VhostUserBlk { pid_file: Some(path), .. } => Some(location::absolute(path)),
                _ => None,
            },
        };
        let new = location::call(&mount, request)?;
        if matches!(self, Single::File { .. }) {
            ensure_visible(&socket)?;
        }
        if let Some(warning) = &new.warning {
            errln!("warning: {warning}");
        }
        let same_serial = same_serial(&new.export);
        if !same_serial.is_empty() {
            errln!(
                "{} has the serial {}, like {}: a guest with both may confuse them. Change one \
                 with `lunfs disk serial --new`",
                disk.display(),
                new.export.serial,
                same_serial.join(", ")
            );
        }
        Ok(Started { same_serial, new })
    }

    fn print(&self, Started { new, .. }: &Started) {
        let DiskAt { disk, snapshot } = &self.common().path;
        let at = snapshot.as_ref().map(|name| format!("@{name}")).unwrap_or_default();
        let path = format!("{}{at}", disk.display());
        let socket = &new.export.socket;
        let how = if new.export.read_only { ", read-only" } else { "" };
        match self {
            Single::File { .. } => outln!("{path} is exported as the file {socket}{how}"),
            Single::Nbd { .. } => outln!("{path} is exported at nbd+unix:///?socket={socket}{how}"),
            Single::VhostUserBlk { .. } => {
                outln!("{path} is exported by vhost-user-blk at {socket}{how}");
            }
        }
        if let Some(why) = &new.not_yet {
            errln!("{why}: clients are refused or wait until it is free there");
        }
    }
}

/// Creates the directories of a default path.
fn create_directories_of(file: &Path) -> Result<()> {
    let is_plain = file.components().all(|part| part != Component::ParentDir);
    require!(is_plain, Invalid, "a path with `..` needs --at; nothing was done");
    create_directories(file)
        .with_context(|| format!("cannot create the directory of {}", file.display()))
}

/// Without the daemon's mount, a VM would open the empty file below it.
fn ensure_visible(file: &Path) -> Result<()> {
    require!(
        file_exports()?.iter().any(|mount| mount.point == file),
        Failed,
        "it is exported at {}, but only in the mount namespace of its daemon: start the VM there, \
         or `lunfs unexport` it",
        file.display()
    );
    Ok(())
}

/// Asks all daemons at once. One that does not answer in time is not asked again: a mount starts
/// its listed exports one by one, and would wait for the hung daemons of other volumes each time.
fn find_on_all_mounts(serial: &str) -> Vec<exports::Served> {
    static UNRESPONSIVE: Mutex<Vec<(u32, u32)>> = Mutex::new(Vec::new());
    let mut mounts = control::lunfs_mounts().unwrap_or_default();
    mounts.retain(|mount| !locked(&UNRESPONSIVE).contains(&mount.device));
    let ask = |mount: Mount| {
        let device = mount.device;
        let serial = serial.to_owned();
        let find = move || Some(exports::find(&mount, &serial).unwrap_or_default());
        with_timeout(SERIAL_TIMEOUT, find).unwrap_or_else(|| {
            locked(&UNRESPONSIVE).push(device);
            Vec::new()
        })
    };
    std::thread::scope(|scope| {
        let threads =
            Vec::from_iter(mounts.into_iter().map(|mount| scope.spawn(move || ask(mount))));
        threads.into_iter().flat_map(|thread| thread.join().expect("it does not panic")).collect()
    })
}

/// Other files that this server exports with the same serial. Unresponsive mounts are skipped.
fn same_serial(new: &reply::Export) -> Vec<String> {
    let all = find_on_all_mounts(&new.serial).into_iter();
    let is_twin = |other: &reply::Export| {
        // Ignore further exports of the same file. A copy of the volume differs in `storage`.
        let is_same_file =
            other.volume == new.volume && other.file == new.file && other.storage == new.storage;
        other.serial == new.serial && other.socket != new.socket && !is_same_file
    };
    let mut names: Vec<String> =
        all.filter(|served| is_twin(&served.export)).filter_map(|served| served.file()).collect();
    names.sort();
    names.dedup();
    names
}
