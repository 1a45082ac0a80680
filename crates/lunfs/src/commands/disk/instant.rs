//! Disks that are usable before their data has arrived: instant imports, `lunfs disk fill`, and
//! the process that reads a source for a daemon.

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::{Context, Result, bail, ensure};
use clap::Args;
use lunfs_api::source::{Description, Origin, Properties, SourceState};
use lunfs_api::{reply, request};
use lunfs_cli::background::Waiting;
use lunfs_cli::out::{self, outln};
use lunfs_cli::size::Size;
use lunfs_client::control;
use lunfs_format::xattr::{IMPORTED_XATTR, LINEAGE_XATTR};
use lunfs_image::detect::driver_of;
use lunfs_mover::disk::Disk;
use lunfs_mover::instant::{self, SourceClone, identity_of};
use lunfs_mover::nbd;
use lunfs_mover::supply::{self, Daemon, volume_of};
use lunfs_sys::text::{decode, encode};

use super::import::{Image, ImportOptions, Opened};
use super::source::Source;
use crate::client::{job, location, pools};
use crate::commands::backup;
use crate::import::{chains, origins};

/// The arguments of `disk fill`.
#[derive(Args)]
pub struct Fill {
    /// An instant, archived or mounted disk that no other host uses
    disk: PathBuf,
    /// Take the rest from this image instead. It must have the same contents; only its size and a
    /// sample are compared. After `lunfs import`, this can be a SOURCE of that command; repeat it
    /// for each LUN
    #[arg(long, value_name = "FILE|URL")]
    from: Vec<PathBuf>,
    /// Format of that image, instead of detecting it
    #[arg(long, value_name = "NAME", requires = "from")]
    from_format: Option<String>,
    /// Take that VMDK although a later link of its chain exists, its links differ in size, or
    /// it differs from its manifest
    #[arg(long, requires = "from")]
    from_as_is: bool,
    /// With --from: nothing writes this device or NBD source until the disk is complete
    #[arg(long, requires = "from")]
    source_is_frozen: bool,
    /// Drop the --rate of the copy or restore that has made the disk
    #[arg(long, conflicts_with = "from")]
    full_speed: bool,
    /// The source is lost for good: list all that has not arrived, and make it zeroes
    #[arg(long, conflicts_with_all = ["from", "full_speed", "no_wait", "json"])]
    give_up: bool,
    #[command(flatten)]
    waiting: Waiting,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

/// The arguments of `lunfs supply`.
#[derive(Args)]
pub struct Supply {
    /// Delete what was kept for the source
    #[arg(long)]
    release: bool,
    /// The mount of its disk
    point: PathBuf,
    /// The source, as JSON
    description: String,
}

/// An image that can be read at any offset, where it is.
fn open(from: &Path, options: &ImportOptions) -> Result<Image> {
    let shown = location::shown(from);
    let is_nbd =
        ["nbd://", "nbd+unix://", "nbd+tcp://", "nbd:"].iter().any(|it| shown.starts_with(it));
    ensure!(
        is_nbd || Source::by_protocol(from).is_none(),
        "only a file or a URL of NBD can be a source; nothing was done"
    );
    match Opened::of(from, options)? {
        Opened::Ready(image) => Ok(image),
        Opened::Pending(_) => bail!(
            "{shown} is packed, or is remote and not raw, so it must be fetched first; nothing \
             was done"
        ),
    }
}

fn origin(from: &Path, options: &ImportOptions) -> Result<(Origin, String)> {
    let location = if Source::by_protocol(from).is_some() {
        encode(from)
    } else {
        encode(std::path::absolute(from)?)
    };
    let (format, is_trusted) = (options.format.map(Into::into), options.is_trusted);
    Ok((Origin::Image { location: location.clone(), format, is_trusted }, location))
}

/// Opens an image whose changes would be noticed, or that is declared to have none.
pub fn open_stable(from: &Path, options: &ImportOptions, is_frozen: bool) -> Result<Image> {
    let image = open(from, options)?;
    let has_times =
        image.graph().is_some_and(|it| it.stamps().iter().all(|(_, time)| time.is_some()));
    ensure!(
        has_times || is_frozen,
        "a change of {} would go unnoticed, and mix two states; nothing was done. If nothing \
         writes it until the disk is complete, add --source-is-frozen",
        location::shown(from)
    );
    Ok(image)
}

/// Creates a disk of at least `size` bytes from an image.
pub fn import(from: &Path, options: &ImportOptions, to: &Disk, size: u64) -> Result<reply::Disk> {
    let (origin, name) = origin(from, options)?;
    let source = instant::describe(to, origin, name, None)?;
    let properties =
        Properties { state: SourceState::Filling, is_raw: true, ..Properties::default() };
    let made = instant::create(to, &source, properties, || Ok(()))?;
    if size > made.size {
        to.call(request::ResizeDisk { path: to.path(), size })?;
    }
    Ok(reply::Disk { size, source: None, source_state: None, ..made })
}

/// What a new disk with a source means for its administrator.
pub fn advice(disk: &str) -> String {
    format!("keep its source until all data has arrived; `lunfs disk fill {disk}` waits for that")
}

/// The source of a disk of `lunfs import`, if `--from` gives a new place of it.
fn moved_vm(disk: &Disk, options: &Fill) -> Result<Option<Description>> {
    // With a format it is an image, which may well have VMFS.
    let Some(from) = options.from.first().filter(|it| it.exists() && options.from_format.is_none())
    else {
        return Ok(None);
    };
    let old = disk.source()?.and_then(|it| it.description).map(|it| it.origin);
    let Some(Origin::Vmware(mut vm)) = old else { return Ok(None) };
    if !origins::relocate(&mut vm, &options.from, options.source_is_frozen)? {
        return Ok(None);
    }
    instant::describe(disk, Origin::Vmware(vm), encode(std::path::absolute(from)?), None).map(Some)
}

/// Has this host fetch the rest, and waits for that.
pub fn fill(options: &Fill) -> Result<ExitCode> {
    let disk = pools::disk(&options.disk)?;
    if options.give_up {
        return give_up(&disk);
    }
    let mut source = None;
    if let Some(moved) = moved_vm(&disk, options)? {
        source = Some(Box::new(moved));
    } else if let [from, more @ ..] = &options.from[..] {
        ensure!(more.is_empty(), "a disk has only one image; nothing was done");
        let format = options.from_format.as_deref().map(driver_of).transpose()?;
        let declared = ImportOptions {
            format,
            member: None,
            is_trusted: false,
            is_attached: false,
            is_alone: options.from_as_is,
        };
        open_stable(from, &declared, options.source_is_frozen)?;
        let (origin, name) = origin(from, &declared)?;
        source = Some(Box::new(instant::describe(&disk, origin, name, None)?));
    }
    let start = request::StartFill { path: disk.path(), source, lifts_rate: options.full_speed };
    match job::run(&options.waiting, &disk.mount, start, options.json)? {
        Some(job) if options.json => out::json(job),
        Some(_) => outln!("all data of {} is on the volume", disk.shown()),
        None => {}
    }
    Ok(ExitCode::SUCCESS)
}

/// Prints the absent ranges of a version, and returns their sum.
fn list_absent(disk: &Disk, snapshot: Option<&str>) -> Result<u64> {
    let (mut lost, mut next) = (Vec::<(u64, u64)>::new(), Some(0));
    while let Some(from) = next {
        let snapshot = snapshot.map(Into::into);
        let page = disk.call(request::Map { path: disk.path(), snapshot, from })?;
        for run in page.runs.iter().filter(|run| run.data && run.offset.is_none()) {
            match lost.last_mut().filter(|(start, len)| start + len == run.start) {
                Some((_, len)) => *len += run.length,
                None => lost.push((run.start, run.length)),
            }
        }
        next = page.next;
    }
    let of = snapshot.map_or(String::new(), |name| format!(" of the snapshot {name:?}"));
    lost.iter().for_each(|(start, len)| outln!("lost: {len} bytes at offset {start}{of}"));
    Ok(lost.iter().map(|(_, len)| len).sum())
}

fn give_up(disk: &Disk) -> Result<ExitCode> {
    let total = Size(list_absent(disk, None)?);
    for version in disk.history()?.versions {
        list_absent(disk, Some(&version.name))?;
    }
    if disk.source()?.is_some() {
        // Its snapshots change too, and must not pass for those that a backup has.
        disk.set_xattr(LINEAGE_XATTR, None)?;
        disk.set_xattr(IMPORTED_XATTR, None)?;
    }
    disk.call(request::GiveUpSource { path: disk.path() })?;
    outln!("{} needs no source any more; {total} of it read as zeroes now", disk.shown());
    Ok(ExitCode::SUCCESS)
}

/// An image behind qemu-nbd.
struct Served {
    image: Image,
    server: nbd::Server,
}

impl supply::Image for Served {
    fn size(&self) -> u64 {
        self.server.size
    }

    fn identity(&self) -> Result<u64> {
        let Some(graph) = self.image.graph() else { return Ok(0) };
        graph.ensure_unchanged().map(|()| identity_of(&graph.stamps()))
    }

    fn zeroes_end(&self, at: u64) -> Result<u64> {
        self.server.zeroes_end(at)
    }

    fn read(&self, at: u64, bytes: &mut [u8]) -> Result<()> {
        self.server.read(at, bytes)
    }
}

/// Serves a source to the daemon at stdin, or releases it.
pub fn supply(options: &Supply) -> Result<ExitCode> {
    let source = serde_json::from_str(&options.description);
    let source: Description =
        source.context("the source was given up, or is of a later version")?;
    let daemon = Daemon::of(&source)?;
    daemon.conclude(&supply_from(options, &source, &daemon));
    Ok(ExitCode::SUCCESS)
}

fn supply_from(options: &Supply, source: &Description, daemon: &Daemon) -> Result<()> {
    let (point, release) = (&options.point, options.release);
    if release
        && volume_of(&control::mount_at(point)?.context("it is not mounted")?)? != source.volume
    {
        return Ok(());
    }
    match &source.origin {
        Origin::Disk { path, id } if release => SourceClone::release(point, path, id),
        Origin::Disk { path, id } => {
            daemon.serve(&SourceClone::open(point, path, id)?, point, source.rate)
        }
        Origin::Image { .. } | Origin::Vmware(_) if release => Ok(()),
        Origin::Image { location, format, is_trusted } => {
            let format = format.as_deref().map(driver_of).transpose()?;
            let declared = ImportOptions {
                format,
                member: None,
                is_trusted: *is_trusted,
                is_attached: true,
                is_alone: true,
            };
            let image = open(Path::new(&decode(location)), &declared)?;
            if let Some((graph, chain)) = image.graph().and_then(|it| Some((it, it.vmdk_chain()?)))
            {
                let (size, identity) = (chain.size(), identity_of(&graph.stamps()));
                return daemon.serve(
                    &chains::Served { chain: chain.clone(), size, identity },
                    point,
                    source.rate,
                );
            }
            let server = nbd::Server::start(&mut image.server())?;
            daemon.serve(&Served { image, server }, point, source.rate)
        }
        Origin::Vmware(disk) => daemon.serve(&chains::Served::open(disk)?, point, source.rate),
        Origin::Backup(_) => backup::run().map(drop),
    }
}
