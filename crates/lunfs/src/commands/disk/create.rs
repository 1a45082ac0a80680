//! `lunfs disk create`: creates an empty disk or imports an image.
//!
//! The daemon creates, allocates and names the disk, as a job. This process reads the image of an
//! import, because that is untrusted, and needs the caller's access to files and the network.

use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::{Context, Result, anyhow, bail};
use clap::Args;
use lunfs_api::reply::Disk;
use lunfs_api::request;
use lunfs_format::SIZE_MAX;
use lunfs_host::{Mount, Signals};
use lunfs_image::detect::driver_of;
use lunfs_mover::{copy, disk};

use super::checked_size;
use super::fill::{Fill, Format, ensure_room};
use super::import::{Image, ImportOptions, Opened, Pending, advice};
use super::instant;
use super::target::ensure_no_partial;
use crate::client::job::{self, Waiting};
use crate::client::location;
use crate::commands::transfer::Rate;
use crate::output::name::DiskAt;
use crate::output::out::{self, errln, outln};
use crate::output::size::Size;
use crate::runtime;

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
    /// When space is allocated
    #[arg(long, value_enum, default_value_t = Format::Thin)]
    format: Format,
    /// Let the array write the zeroes of an eager disk, if it can
    #[arg(long, conflicts_with = "from")]
    offload: bool,
    /// Import this image: raw, qcow2, vmdk or another format of qemu-img, optionally compressed
    /// (gz, xz, zst, bz2) or in an archive (ova, tar, zip). URLs: http, https, nbd, nbd+unix or
    /// another protocol of qemu-img. DISK@NAME copies a snapshot from any volume
    #[arg(long, value_name = "FILE|URL", conflicts_with = "no_wait")]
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
    /// Return at once with a usable disk, whose data arrives from the image as it is read, and in
    /// the background. For files, and raw disks over NBD
    #[arg(long, requires = "from", conflicts_with_all = ["format", "from_member"])]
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

/// Creates, fills and syncs the disk.
pub fn run(options: &Create) -> Result<ExitCode> {
    let (mount, path) = location::name_on_mount(&options.path)?;
    let target = disk::Disk::named(&options.path)?;
    target.ensure_free()?;
    options.ensure_within_limits(&target)?;
    let (dir, Create { format, waiting, json, .. }) = (target.dir().metadata()?.ino(), options);
    let mut reply = match (&options.from, options.size) {
        (Some(from), _) if options.instant => {
            if snapshot_at(from).is_some() {
                bail!("`lunfs disk copy --instant` copies a snapshot; nothing was done");
            }
            let to = (&*options.path, |image: &Image| size_of(options, image));
            instant::import((from, &options.import_options()?), to, options.source_is_frozen)?
        }
        (Some(from), None) if *format == Format::Thin && copy_snapshot(from, &options.path)? => {
            location::call(&mount, request::Disk { path, space: false })?
        }
        (Some(from), _) => {
            let image = Opened::of(from, &options.import_options()?)?;
            let size = runtime::block_on(import(&mount, target, options, image))?;
            describe(&mount, (dir, &path), size)
        }
        (None, Some(Size(size))) if *format == Format::Thin && !waiting.no_wait => {
            location::call(&mount, request::CreateDisk { path, size })?
        }
        (None, Some(Size(size))) => {
            // Its open directory would keep the mount busy.
            drop(target);
            let start = request::StartCreate {
                path: path.clone(),
                size,
                provisioning: (*format).into(),
                offload: options.offload,
            };
            match waiting
                .run(&mount, start, *json)
                .map_err(|e| job::explain_if_too_old(&mount, e))?
            {
                Some(_) => describe(&mount, (dir, &path), size),
                None => return Ok(ExitCode::SUCCESS),
            }
        }
        (None, None) => bail!("a new disk needs --size"),
    };
    if options.json {
        reply.path = location::absolute(&options.path);
        out::json(reply);
    } else {
        let (size, allocated) = (Size(reply.size), Size(reply.allocated));
        outln!("{} is a disk of {size}, {allocated} are allocated", location::shown(&options.path));
        if options.instant {
            outln!("{}", instant::advice(&location::shown(&options.path)));
        }
    }
    Ok(ExitCode::SUCCESS)
}

/// The snapshot that `from` names, if any.
fn snapshot_at(from: &Path) -> Option<DiskAt> {
    let named = from.to_str().and_then(|text| text.parse::<DiskAt>().ok());
    named.filter(|it| it.snapshot.is_some() && it.disk.exists() && !from.exists())
}

/// Copies `from` if that names a snapshot, and returns whether it does.
fn copy_snapshot(from: &Path, to: &Path) -> Result<bool> {
    let Some(DiskAt { disk, snapshot }) = snapshot_at(from) else { return Ok(false) };
    let (source, to) = (&disk::Disk::find(&disk)?, &disk::Disk::named(to)?);
    let order = copy::Order {
        source,
        snapshot: snapshot.as_deref(),
        to,
        with_snapshots: false,
        with_traits: false,
    };
    copy::copy(&order, &Rate::default().options("the same command resumes it")?).map(|_| true)
}

/// Describes the disk that a job has created at `path`, in the directory with that inode number.
/// The creation has succeeded, whatever became of both since.
fn describe(mount: &Mount, (inode, path): (u64, &str), size: u64) -> Disk {
    let name = path.rsplit('/').next().unwrap_or(path);
    let dir = location::call(mount, request::DirectoryPath { inode });
    let path = dir.map_or_else(|_| path.to_owned(), |dir| format!("{dir}/{name}"));
    location::call(mount, request::Disk { path, space: false }).unwrap_or_else(|why| {
        errln!("the disk was created, but only its size is known now: {why:#}");
        Disk { size, ..Disk::default() }
    })
}

impl Create {
    /// Refuses an impossible `--size` before a job starts, or an image is fetched or unpacked.
    fn ensure_within_limits(&self, target: &disk::Disk) -> Result<()> {
        let Some(Size(size)) = self.size else { return Ok(()) };
        possible_size(size)?;
        if self.format != Format::Thin {
            // A leftover may have taken the room.
            ensure_no_partial(target)?;
            let refused = || format!("cannot create {}; nothing was done", target.shown());
            ensure_room(size, &target.space_for(size)?).with_context(refused)?;
        }
        Ok(())
    }

    fn import_options(&self) -> Result<ImportOptions> {
        Ok(ImportOptions {
            format: self.from_format.as_deref().map(driver_of).transpose()?,
            member: self.from_member.clone(),
            is_trusted: self.from_trusted,
        })
    }
}

/// Ensures that a disk can have this size.
fn possible_size(size: u64) -> Result<u64> {
    if size > SIZE_MAX {
        let [size, max] = Size::contrasted(size, SIZE_MAX);
        bail!("invalid size {size}: a disk has at most {max}; nothing was done");
    }
    checked_size(size)
}

fn size_of(options: &Create, image: &Image) -> Result<u64> {
    let (wanted, needed) = (options.size.map_or(image.size(), |Size(size)| size), image.size());
    if wanted < needed {
        let [needed, wanted] = Size::contrasted(needed, wanted);
        bail!(
            "the image has {needed}, more than {wanted}; nothing was done: omit --size, or shrink \
             the disk afterwards"
        );
    }
    possible_size(wanted)
}

/// Imports the image, and returns the size of the disk.
async fn import(mount: &Mount, target: disk::Disk, options: &Create, image: Opened) -> Result<u64> {
    ensure_no_partial(&target)?;
    // From here on signals are caught, so that the command can say what is left.
    let mut signals = Signals::listen()?;
    let image = match image {
        Opened::Pending(image) => read(image, options, target.clone(), &mut signals).await?,
        Opened::Ready(image) => image,
    };
    let size = size_of(options, &image)?;
    let fill = Fill { mount: mount.clone(), target, size, format: options.format, image };
    until_signal(&mut signals, move |signalled| fill.run(signalled)).await.map(|()| size)
}

/// Fetches and unpacks an image.
async fn read(
    image: Pending,
    options: &Create,
    target: disk::Disk,
    signals: &mut Signals,
) -> Result<Image> {
    let shown = image.shown().to_owned();
    let (import, size) = (options.import_options()?, options.size.map(|Size(size)| size));
    let read =
        until_signal(signals, move |cancelled| image.read(&import, &target, size, cancelled));
    read.await.map_err(|why| {
        let next = advice(&why);
        anyhow!(
            "cannot read {shown}: {why:#}; nothing was done, and the partial copy was deleted{next}"
        )
    })
}

/// Runs `work` on another thread and cancels it cleanly on a signal.
async fn until_signal<T: Send + 'static>(
    signals: &mut Signals,
    work: impl FnOnce(&AtomicBool) -> Result<T> + Send + 'static,
) -> Result<T> {
    let cancelled = Arc::new(AtomicBool::new(false));
    let seen = Arc::clone(&cancelled);
    let mut work = tokio::task::spawn_blocking(move || work(&seen));
    tokio::select! {
        done = &mut work => return done?,
        () = signals.recv() => cancelled.store(true, Ordering::Relaxed),
    }
    work.await?
}
