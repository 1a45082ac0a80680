//! Images as the sources of instant disks, and the process that reads a source for a daemon.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use lunfs_api::source::{Description, Origin, Properties, SourceState};
use lunfs_api::{reply, request};
use lunfs_client::disk::{Disk, volume_of};
use lunfs_client::failure::{refuse, require};
use lunfs_client::{control, location};
use lunfs_image::detect::driver_of;
use lunfs_image::given::Purpose;
use lunfs_image::neighbours::sign_of_writer;
use lunfs_image::sources::Location;
use lunfs_mover::instant::{self, SourceClone, identity_of};
use lunfs_mover::nbd;
use lunfs_mover::supply::{self, Daemon};
use lunfs_sys::text::{decode, encode};

use crate::chains;
use crate::image::{Image, ImportOptions, Opened};
use crate::origins::{self, Origins};
use crate::source::Source;

/// An image that can be read at any offset, where it is.
fn open(from: &Path, options: &ImportOptions) -> Result<Image> {
    let shown = location::shown(from);
    let prefixes = ["nbd://", "nbd+unix://", "nbd+tcp://", "nbd:"];
    let is_nbd = prefixes.iter().any(|prefix| shown.starts_with(prefix));
    require!(
        is_nbd || Source::by_protocol(from).is_none(),
        Invalid,
        "only a file or a URL of NBD can be a source; nothing was done"
    );
    match Opened::of(from, options)? {
        Opened::Ready(image) => Ok(image),
        Opened::Pending(_) => refuse!(
            Invalid,
            "{shown} is packed, or is remote and not raw, so it must be fetched first; nothing \
             was done"
        ),
    }
}

/// An open image as the source of a disk.
pub fn describe(
    disk: &Disk,
    from: &Path,
    options: &ImportOptions,
    image: &Image,
) -> Result<Description> {
    let location = if Source::by_protocol(from).is_some() {
        encode(from)
    } else {
        encode(std::path::absolute(from)?)
    };
    let (format, is_trusted) = (options.format.map(Into::into), options.is_trusted);
    let origin = Origin::Image { location: location.clone(), format, is_trusted };
    Ok(Description {
        contents: image.chain().map(chains::contents),
        data: Some(image.data_max()),
        ..instant::describe(disk, origin, location, None)?
    })
}

/// Opens an image whose changes would be noticed, or that is declared to have none.
pub fn open_stable(from: &Path, options: &ImportOptions, is_frozen: bool) -> Result<Image> {
    let image = open(from, options)?;
    let has_times =
        image.graph().is_some_and(|graph| graph.stamps().iter().all(|(_, time)| time.is_some()));
    require!(
        has_times || is_frozen,
        Invalid,
        "a change of {} would go unnoticed, and mix two states; nothing was done. If nothing \
         writes it until the disk is complete, add --source-is-frozen",
        location::shown(from)
    );
    Ok(image)
}

/// Creates a disk of at least `size` bytes from an image.
pub fn import(source: &Description, to: &Disk, size: u64) -> Result<reply::Disk> {
    let properties =
        Properties { state: SourceState::Filling, is_raw: true, ..Properties::default() };
    let made = instant::create(to, source, properties, || Ok(()))?;
    if size > made.size {
        to.call(request::ResizeDisk { path: to.path(), size })?;
    }
    Ok(reply::Disk { size, source: None, source_state: None, ..made })
}

/// The source of a disk of `lunfs import`, if `places` are where its VM is now.
pub fn moved_vm(disk: &Disk, places: &[PathBuf], is_frozen: bool) -> Result<Option<Description>> {
    // The caller opens any other place as an image, and so reports why it cannot be accessed.
    let Some(from) = places.first().filter(|place| place.exists()) else { return Ok(None) };
    let Some(old) = disk.source()?.and_then(|needed| needed.description) else { return Ok(None) };
    let Origin::Vmware(mut vm) = old.origin else { return Ok(None) };
    let replaced = vm.sources.get(vm.source).map(|source| source.path.clone()).unwrap_or_default();
    if !origins::relocate(&mut vm, places, is_frozen)? {
        return Ok(None);
    }
    let name = encode(std::path::absolute(from)?);
    let check = || {
        let sources = Origins::find(&vm.sources)?.sources;
        chains::Served::open(&sources, &vm, old.contents.as_deref())?;
        ensure_off(sign_of_writer(&sources, &chains::top_of(&vm)[0], is_frozen)?)
    };
    check().with_context(|| format!("cannot use {name} for {replaced}, and nothing was done"))?;
    let new = instant::describe(disk, Origin::Vmware(vm), name, None)?;
    Ok(Some(Description { contents: old.contents, data: old.data, ..new }))
}

fn ensure_off(sign_of_life: Option<String>) -> Result<()> {
    let Some(sign) = sign_of_life else { return Ok(()) };
    refuse!(
        Busy,
        "its VM runs, as {sign} shows. If a crash or a copy has left that file, add \
         --source-is-frozen"
    )
}

/// An image as the new source of a disk whose data has not all arrived.
pub fn other_image(
    disk: &Disk,
    from: &Path,
    options: &ImportOptions,
    is_frozen: bool,
) -> Result<Description> {
    let image = open_stable(from, options, is_frozen)?;
    let old = disk.source()?.and_then(|needed| needed.description?.contents);
    let check = || match (image.chain(), &old) {
        (_, None) => Ok(()),
        (Some(chain), Some(contents)) => {
            chains::ensure_contents(chain, Some(contents))?;
            let path = std::path::absolute(from)?;
            let dir = Origins::open(vec![(path.with_file_name(""), None)], Purpose::Again)?;
            let link = Location { source: 0, path: encode(path.file_name().unwrap_or_default()) };
            ensure_off(sign_of_writer(&dir.sources, &link, is_frozen)?)
        }
        (None, Some(_)) if options.is_alone => Ok(()),
        (None, Some(_)) => refuse!(
            Invalid,
            "it has no content IDs that tell whether its VM has run since. Give the VM's directory \
             or its descriptor; or add --from-as-is if this image is from before that"
        ),
    };
    let shown = location::shown(from);
    check().with_context(|| format!("cannot use {shown}, and nothing was done"))?;
    describe(disk, from, options, &image)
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
                chains::ensure_contents(chain, source.contents.as_deref())?;
                let identity = identity_of(&graph.stamps());
                let served = chains::Served { chain: chain.clone(), size: chain.size(), identity };
                return daemon.serve(&served, point, source.rate);
            }
            let server = nbd::Server::start(&mut image.server())?;
            daemon.serve(&Served { image, server }, point, source.rate)
        }
        Origin::Vmware(disk) => {
            let sources = Origins::find(&disk.sources)?.sources;
            let served = chains::Served::open(&sources, disk, source.contents.as_deref())?;
            daemon.serve(&served, point, source.rate)
        }
        Origin::Backup(_) => supply_backup(),
    }
}
