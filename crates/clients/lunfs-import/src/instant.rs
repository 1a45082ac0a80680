//! Images as the sources of instant disks, and the process that reads a source for a daemon.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail, ensure};
use lunfs_api::source::{Description, Origin, Properties, SourceState};
use lunfs_api::{reply, request};
use lunfs_client::disk::Disk;
use lunfs_client::{control, location};
use lunfs_image::detect::driver_of;
use lunfs_mover::instant::{self, SourceClone, identity_of};
use lunfs_mover::nbd;
use lunfs_mover::supply::{self, Daemon, volume_of};
use lunfs_sys::text::{decode, encode};

use crate::image::{Image, ImportOptions, Opened};
use crate::source::Source;
use crate::{chains, origins};

/// An image that can be read at any offset, where it is.
fn open(from: &Path, options: &ImportOptions) -> Result<Image> {
    let shown = location::shown(from);
    let prefixes = ["nbd://", "nbd+unix://", "nbd+tcp://", "nbd:"];
    let is_nbd = prefixes.iter().any(|prefix| shown.starts_with(prefix));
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
        image.graph().is_some_and(|graph| graph.stamps().iter().all(|(_, time)| time.is_some()));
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

/// The source of a disk of `lunfs import`, if `places` are where its VM is now.
pub fn moved_vm(disk: &Disk, places: &[PathBuf], is_frozen: bool) -> Result<Option<Description>> {
    // The caller opens any other place as an image, and so reports why it cannot be accessed.
    let Some(from) = places.first().filter(|place| place.exists()) else { return Ok(None) };
    let old = disk.source()?.and_then(|needed| needed.description).map(|source| source.origin);
    let Some(Origin::Vmware(mut vm)) = old else { return Ok(None) };
    if !origins::relocate(&mut vm, places, is_frozen)? {
        return Ok(None);
    }
    instant::describe(disk, Origin::Vmware(vm), encode(std::path::absolute(from)?), None).map(Some)
}

/// An image as the new source of a disk whose data has not all arrived.
pub fn other_image(
    disk: &Disk,
    from: &Path,
    options: &ImportOptions,
    is_frozen: bool,
) -> Result<Description> {
    open_stable(from, options, is_frozen)?;
    let (origin, name) = origin(from, options)?;
    instant::describe(disk, origin, name, None)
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

/// Serves a source to the daemon of the mount at `point`, or deletes what was kept for it.
/// `supply_backup` does either for a backup, which only `lunfs-backup` can read.
pub fn supply(
    daemon: &Daemon,
    source: &Description,
    point: &Path,
    release: bool,
    supply_backup: fn() -> Result<()>,
) -> Result<()> {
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
            if let Some(graph) = image.graph()
                && let Some(chain) = graph.vmdk_chain()
            {
                let identity = identity_of(&graph.stamps());
                let served = chains::Served { chain: chain.clone(), size: chain.size(), identity };
                return daemon.serve(&served, point, source.rate);
            }
            let server = nbd::Server::start(&mut image.server())?;
            daemon.serve(&Served { image, server }, point, source.rate)
        }
        Origin::Vmware(disk) => daemon.serve(&chains::Served::open(disk)?, point, source.rate),
        Origin::Backup(_) => supply_backup(),
    }
}
