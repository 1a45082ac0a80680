//! `lunfs attach` and `lunfs detach`: the files of a VM, for managers other than libvirt.

pub mod attachment;
pub mod backing;

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::{Context, Result};
use clap::{Args, ValueEnum};
use lunfs_api::request::{self, Occasion};
use lunfs_api::{ErrorKind, record};
use lunfs_client::failure::is_reply;
use lunfs_client::location;
use lunfs_format::xattr::SHARED_XATTR;
use lunfs_pool::moves::finish;
use lunfs_pool::resolve;
use lunfs_sys::FILE_EXPORTS;
use lunfs_terminal::out::{self, errln, outln};

use self::attachment::{Attachment, Content};

/// Command-line arguments of `attach`.
#[derive(Args)]
pub struct Attach {
    /// A disk or a plain file on a mounted volume, or in a pool
    path: PathBuf,
    /// What it holds
    #[arg(long, value_enum, default_value = "raw")]
    format: Content,
    /// Announce a VM that takes no image locks: only the next process that opens the file writes it
    #[arg(long, value_enum, value_name = "OCCASION")]
    vm: Option<Vm>,
    /// Give the VM the file on the mount
    #[arg(long)]
    no_export: bool,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

#[derive(Clone, Copy, ValueEnum)]
enum Vm {
    /// It starts; refused while another VM has the file
    Start,
    /// It is the destination of a live migration; its first write takes the file from the source
    Incoming,
    /// It may be running on this host, and may have the file already
    Running,
}

/// Command-line arguments of `detach`.
#[derive(Args)]
pub struct Detach {
    /// The file on the mount
    path: PathBuf,
}

record! {
    /// The output of `--json`.
    pub struct Output {
        /// The path for the VM: a file export, or the file on the mount.
        pub path: String,
        /// Why the export has failed; null otherwise.
        pub warning: Option<String>,
        /// The daemon has taken the announcement of `--vm`, which one of 0.4.0 cannot.
        pub announced: bool,
    }
}

fn attachment_of(path: &Path, real: &Path, content: Content) -> Result<Attachment> {
    let disk = std::path::absolute(path)?.into_os_string().into_string();
    let disk = disk.ok().context("the path is not UTF-8")?;
    let is_shared = rustix::fs::getxattr(real, SHARED_XATTR, &mut [0; 0]).is_ok();
    Ok(Attachment { disk, content, is_shared, is_exclusive: true })
}

/// Returns whether the daemon knows announcements.
fn announce(path: &Path, occasion: Option<Occasion>, tpm: bool) -> Result<bool> {
    let (mount, path) = resolve::trusted_file(path)?;
    match location::call(&mount, request::AnnounceVm { path, occasion, tpm }) {
        Err(why) if is_reply(&why, &ErrorKind::UnknownRequest) => Ok(false),
        announced => announced.map(|_| true),
    }
}

/// Announces the VM, and starts the exports. Only a refused VM is a failure.
pub fn attach(options: &Attach) -> Result<ExitCode> {
    let real = &finish::usable(&std::path::absolute(&options.path)?)?;
    resolve::trusted_file(real)?;
    let attachment = attachment_of(&options.path, real, options.format)?;
    // Before the announcement, which would take this process for the VM.
    let backing = attachment.backing();
    let occasion = options.vm.map(|vm| match vm {
        Vm::Start => Occasion::Start,
        Vm::Incoming => Occasion::Incoming,
        Vm::Running => Occasion::Running,
    });
    let is_tpm = options.format == Content::Tpm;
    let announced = occasion.is_some() && announce(real, occasion, is_tpm)?;
    let export = || {
        let is_too_old = is_tpm && occasion.is_some() && !announced;
        anyhow::ensure!(!is_too_old, "the daemon is too old: run `lunfs restart`");
        backing?.iter().try_for_each(Attachment::start)?;
        attachment.export(real)
    };
    let (path, warning) = match (!options.no_export).then(export) {
        Some(Ok(())) => (format!("{FILE_EXPORTS}{}", attachment.disk), None),
        failed => {
            (location::shown(real), failed.and_then(Result::err).map(|why| format!("{why:#}")))
        }
    };
    if warning.is_some() {
        let has_stayed = finish::usable(Path::new(&attachment.disk))? == *real;
        anyhow::ensure!(has_stayed, "{} has just moved; try again", attachment.disk);
    }
    if options.json {
        out::json(Output { path, warning, announced });
        return Ok(ExitCode::SUCCESS);
    }
    warning.iter().for_each(|why| errln!("{path} is attached through the mount: {why}"));
    if occasion.is_some() && !announced {
        errln!("the daemon is too old for --vm: run `lunfs restart`");
    }
    outln!("{path}");
    Ok(ExitCode::SUCCESS)
}

/// Withdraws an announcement, and ends the export. That fails while it has clients.
pub fn detach(Detach { path }: &Detach) -> Result<ExitCode> {
    // The export ends even if its name no longer leads to one file.
    let real = &resolve::locate(path).ok().flatten().map_or_else(|| path.clone(), |it| it.path);
    if real.try_exists()? {
        announce(real, None, false)?;
    }
    attachment_of(path, real, Content::Raw)?.end().context("`lunfs unexport` has failed")?;
    Ok(ExitCode::SUCCESS)
}
