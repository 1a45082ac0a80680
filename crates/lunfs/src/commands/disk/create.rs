//! `lunfs disk create`: creates an empty disk or imports an image.

use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::Result;
use clap::{Args, ValueEnum as _};
use lunfs_api::reply::{Disk, JobKind};
use lunfs_api::request;
use lunfs_cli::name::DiskAt;
use lunfs_cli::transfer::Rate;
use lunfs_cli::waiting::Waiting;
use lunfs_client::failure::{CouldNotRun, refuse};
use lunfs_client::terminal::out::{self, errln, outln};
use lunfs_client::terminal::size::Size;
use lunfs_client::{disk, location};
use lunfs_image::detect::driver_of;
use lunfs_import::create::{NewDisk, snapshot_at};
use lunfs_import::image::ImportOptions;
use lunfs_mover::copy;
use lunfs_paths::resolve::{self, Resolved};
use lunfs_sys::Mount;

use super::fill;
use super::provision::Provisioning;
use crate::commands::transfer;

/// Command-line arguments.
#[derive(Args)]
pub struct Create {
    /// Path of the new disk, on a mounted volume. It is called PATH.partial until it is complete;
    /// Ctrl-C or SIGTERM cancels the creation and deletes it
    path: PathBuf,
    /// Size, as in 20G or 1.5TiB; K, M, G, T and P are powers of 1024 [default with --from: the
    /// size of the image]
    #[arg(long, required_unless_present = "from")]
    size: Option<Size>,
    /// When space is allocated [default: thin]
    #[arg(long, value_enum, value_name = "HOW")]
    provision: Option<Provisioning>,
    /// --provision, for the plugin of 0.7.0 for Proxmox VE; or `raw`, as for qemu-img
    #[arg(long, hide = true, value_parser = Format::parse)]
    format: Option<Format>,
    /// Let the array write the zeroes of an eager disk, if it can
    #[arg(long, conflicts_with = "from")]
    offload: bool,
    /// Import this image: raw, qcow2, vmdk or another format of qemu-img, optionally compressed
    /// (gz, xz, zst, bz2) or in an archive (ova, tar, zip). URLs: http, https, nbd, nbd+unix or
    /// another protocol of qemu-img. DISK@NAME copies a snapshot from any volume
    #[arg(long, value_name = "FILE|URL")]
    from: Option<PathBuf>,
    /// Format of the image, instead of detecting it: raw, qcow2, qcow, qed, vmdk, vhd, vhdx, vdi,
    /// parallels, dmg, bochs or cloop
    #[arg(long, value_name = "NAME", requires = "from")]
    from_format: Option<String>,
    /// Archive member to import, if there are several images
    #[arg(long, value_name = "NAME", requires = "from")]
    from_member: Option<String>,
    /// Let the image refer to any file on this machine, not only to those below its directory.
    /// Use only for your own images
    #[arg(long, requires = "from")]
    from_trusted: bool,
    /// Import a VMDK although a later link of its chain exists, its links differ in size, or
    /// it differs from its manifest
    #[arg(long, requires = "from")]
    from_as_is: bool,
    /// Return at once with a usable disk, whose data arrives from the image as it is read, and in
    /// the background. For files, and raw disks over NBD
    #[arg(long, requires = "from")]
    #[arg(conflicts_with_all = ["provision", "format", "from_member", "no_wait"])]
    instant: bool,
    /// With --instant: nothing writes this device or NBD source until the disk is complete
    #[arg(long, requires = "instant")]
    source_is_frozen: bool,
    #[command(flatten)]
    waiting: Waiting,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

/// The value of `--format`.
#[derive(Clone, Copy)]
enum Format {
    Raw,
    Provisioned(Provisioning),
}

impl Format {
    fn parse(text: &str) -> Result<Format, &'static str> {
        match Provisioning::from_str(text, false) {
            Ok(provisioning) => Ok(Format::Provisioned(provisioning)),
            Err(_) if text == "raw" => Ok(Format::Raw),
            Err(_) => Err("a new disk is raw; see --provision and --from-format"),
        }
    }
}

/// Creates, writes and syncs the disk.
pub fn run(options: &Create) -> Result<ExitCode> {
    let Create { waiting, json, .. } = options;
    let provisioning = options.provisioning()?;
    if options.from.is_some()
        && let Some(code) = waiting.detach(JobKind::Import, *json)?
    {
        return Ok(code);
    }
    let size = options.size.map(|Size(bytes)| bytes);
    let real = &resolve::place(&options.path, size.unwrap_or(0))?;
    let Resolved { mount, inside: path } = resolve::name_on_mount(real)?;
    let target = disk::Disk::named(real)?;
    let new = NewDisk { mount: mount.clone(), target, size, provisioning: provisioning.into() };
    new.ensure_possible()?;
    let dir = new.target.dir().metadata()?.ino();
    let is_thin = provisioning == Provisioning::Thin;
    let mut reply = match (&options.from, size) {
        (Some(from), _) if options.instant => {
            if snapshot_at(from).is_some() {
                refuse!(Invalid, "`lunfs disk copy --instant` copies a snapshot; nothing was done");
            }
            new.import_instantly(
                &resolve::image(from)?,
                &options.import_options()?,
                options.source_is_frozen,
            )?
        }
        (Some(from), None) if is_thin && copy_snapshot(from, real)? => {
            location::call(&mount, request::Disk { path, space: false })?
        }
        (Some(from), _) => {
            let from =
                &if snapshot_at(from).is_some() { from.clone() } else { resolve::image(from)? };
            let size = new.import(from, options.import_options()?)?;
            describe(&mount, dir, &path, size)
        }
        (None, Some(size)) if is_thin && !waiting.no_wait => {
            location::call(&mount, request::CreateDisk { path, size })?
        }
        (None, Some(size)) => {
            // Its open directory would keep the mount busy.
            drop(new);
            let start = request::StartCreate {
                path: path.clone(),
                size,
                provisioning: provisioning.into(),
                offload: options.offload,
            };
            match waiting.run(&mount, start, *json)? {
                Some(_) => describe(&mount, dir, &path, size),
                None => return Ok(ExitCode::SUCCESS),
            }
        }
        (None, None) => refuse!(Invalid, "a new disk needs --size"),
    };
    if options.json {
        reply.path = location::absolute(&options.path);
        out::json(reply);
    } else {
        let (size, allocated) = (Size(reply.size), Size(reply.allocated));
        outln!("{} is a disk of {size}, {allocated} are allocated", location::shown(&options.path));
        if options.instant {
            outln!("{}", fill::advice(&location::shown(&options.path)));
        }
    }
    Ok(ExitCode::SUCCESS)
}

/// Copies `from` if that names a snapshot, and returns whether it does.
fn copy_snapshot(from: &Path, to: &Path) -> Result<bool> {
    let Some(DiskAt { disk, snapshot }) = snapshot_at(from) else { return Ok(false) };
    let (source, to) = (&resolve::disk(&disk)?, &disk::Disk::named(to)?);
    let order = copy::CopyRequest {
        source,
        snapshot: snapshot.as_deref(),
        to,
        with_snapshots: false,
        with_traits: false,
    };
    copy::copy(&order, &transfer::options(Rate::default(), "the same command resumes it")?)
        .map(|_| true)
}

/// Describes the disk that a job has created at `path`, in the directory with that inode number.
/// The creation has succeeded, whatever became of both since.
fn describe(mount: &Mount, inode: u64, path: &str, size: u64) -> Disk {
    let name = path.rsplit('/').next().unwrap_or(path);
    let dir = location::call(mount, request::DirectoryPath { inode });
    let path = dir.map_or_else(|_| path.to_owned(), |dir| format!("{dir}/{name}"));
    location::call(mount, request::Disk { path, space: false }).unwrap_or_else(|why| {
        errln!("the disk was created, but only its size is known now: {why:#}");
        Disk { size, ..Disk::default() }
    })
}

impl Create {
    fn provisioning(&self) -> Result<Provisioning> {
        match (self.provision, self.format) {
            (Some(new), Some(Format::Provisioned(old))) if new != old => {
                Err(CouldNotRun("--provision and --format differ; nothing was done".into()).into())
            }
            (Some(given), _) | (_, Some(Format::Provisioned(given))) => Ok(given),
            _ => Ok(Provisioning::Thin),
        }
    }

    fn import_options(&self) -> Result<ImportOptions> {
        Ok(ImportOptions {
            format: self.from_format.as_deref().map(driver_of).transpose()?,
            member: self.from_member.clone(),
            is_trusted: self.from_trusted,
            is_attached: false,
            is_alone: self.from_as_is,
        })
    }
}
