//! `lunfs format`: an empty volume, where nothing is lost by it.

use std::ffi::OsStr;
use std::fs::{self, File};
use std::os::fd::{AsFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::rc::Rc;
use std::sync::Arc;

use anyhow::{Context, Result, bail};
use clap::{Args, ValueEnum};
use lunfs_core::env::Instant;
use lunfs_core::{FormatOptions, format_volume, keep_hosts_out};
use lunfs_format::{Geometry, PlanError, Sizes, Superblock, Timing};
use lunfs_host::disk::{Access, Source, UringLun};
use lunfs_host::trusted_path::{Held, Target};
use lunfs_host::{format_guard, identity, signature};
use rustix::fs::{AtFlags, FallocateFlags, Mode, OFlags, openat, unlinkat};

use crate::name;
use crate::out::{say, say_err};
use crate::place::shown;
use crate::runtime::{self, env};
use crate::size::Size;

/// What to make, and where.
#[derive(Args)]
pub struct Options {
    /// Image file or block device
    source: PathBuf,
    /// Name of the volume
    #[arg(long, default_value = "", value_parser = name::label)]
    label: String,
    /// Create a sparse image of this size, as in 10G; K, M, G, T and P are powers of 1024
    #[arg(long)]
    size: Option<Size>,
    /// Slots, one for each host: a power of two from 64 to 1024. Fewer make joining cheaper, but
    /// hosts that died keep theirs until they are recovered: have twice as many as hosts
    #[arg(long, default_value_t = 1024)]
    slots: u32,
    /// Bytes of a logical block, of which each host has eight: 512 or 4096 [default: 4096 on a disk
    /// with physical sectors of 4096, else 512]. Both work on every disk; versions before this
    /// option mount a volume only where the sectors of the disk are as long
    #[arg(long, value_parser = logical_block)]
    logical_block: Option<u32>,
    /// How soon a silent host is taken over
    #[arg(long, value_enum, default_value_t = Pace::Fast)]
    timing: Pace,
    /// Overwrite what is there; never what is in use
    #[arg(long)]
    force: bool,
    /// Overwrite also a volume that hosts of other machines had mounted and never left, if they are
    /// silent: those machines were switched off or started anew, and can write nothing more there
    #[arg(long, requires = "force")]
    others_are_gone: bool,
}

/// Timing of a volume.
#[derive(Clone, Copy, ValueEnum)]
enum Pace {
    /// For storage that answers within a second
    Fast,
    /// For storage that sometimes does not
    Calm,
}

/// Makes an empty volume and says what it is.
///
/// The source is found once. Its directory may be that of a user, who could put another file in its
/// place after it was looked at.
pub fn run(options: &Options) -> Result<ExitCode> {
    let (source, superblock) = match (Target::find(&options.source)?, options.size) {
        (Target::Found { file, .. }, _) => {
            let source = Held::new(file)?;
            let superblock = overwrite(&source, options)?;
            (source, superblock)
        }
        (Target::Free { dir, name }, Some(size)) => create((&dir, &name), options, size)?,
        (Target::Free { .. }, None) => {
            let shown = shown(&options.source);
            bail!("{shown} does not exist; give --size to create an image")
        }
    };
    tell(&source, &superblock);
    warn_of_little_room(&source);
    Ok(ExitCode::SUCCESS)
}

/// All questions come before the first change: what is refused stays what it was.
fn overwrite(source: &Held, options: &Options) -> Result<Superblock> {
    let shown = shown(&options.source);
    let about = fs::metadata(source)?;
    if options.size.is_some() && !about.is_file() {
        bail!("{shown} is no image file: its size is what it is, leave out --size");
    }
    guard(source, options.force)?;
    refuse_impossible(source, options)?;
    if let Some(Size(size)) = options.size.filter(|Size(size)| about.len() < *size) {
        // Nothing is lost by that, and what was cut short can be looked at. It is cut later.
        let image = File::options().write(true).open(source);
        let image = image.with_context(|| format!("cannot open {shown}"))?;
        resize(&image, size).with_context(|| format!("{shown} is as it was"))?;
    }
    write(source, options)
}

/// A new image; gone again if no volume can be made of it.
fn create(
    (dir, name): (&OwnedFd, &OsStr),
    options: &Options,
    Size(size): Size,
) -> Result<(Held, Superblock)> {
    let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    // It has the disks of all machines: nobody else may read it.
    let image = openat(dir, name, flags, Mode::RUSR | Mode::WUSR);
    let image = image.with_context(|| format!("cannot create {}", shown(&options.source)))?;
    let made = resize(&image, size).and_then(|()| {
        let source = Held::new(image)?;
        refuse_impossible(&source, options)?;
        let superblock = write(&source, options)?;
        Ok((source, superblock))
    });
    made.inspect_err(|_| {
        // Why it was not made says more than why it stays.
        let _ = unlinkat(dir, name, AtFlags::empty());
    })
}

fn resize(image: impl AsFd, size: u64) -> Result<()> {
    rustix::fs::ftruncate(image, size).with_context(|| {
        format!("a file of {} cannot be made there, its file system says", Size(size))
    })
}

/// What cannot become a volume is refused while it is still what it was.
fn refuse_impossible(source: &Path, options: &Options) -> Result<()> {
    let source = Source::open(source, Access::ReadOnly)?;
    let why = match plan(&source, options) {
        Ok(_) => return Ok(()),
        Err(PlanError::TooSmall { need }) => {
            let size = Size(size(&source, options));
            format!("{size} are too small for a volume, {} are needed", exactly(need))
        }
        Err(PlanError::TooLarge { limit }) => {
            let size = Size(size(&source, options));
            format!("{size} are too large for a volume, {} are the limit", exactly(limit))
        }
        Err(error) => error.to_string(),
    };
    bail!("{}: {why}; nothing was written", source.path().display())
}

fn exactly(bytes: u64) -> String {
    format!("{} ({bytes} bytes)", Size(bytes))
}

fn logical_block(text: &str) -> Result<u32, &'static str> {
    match text {
        "512" => Ok(512),
        "4096" => Ok(4096),
        _ => Err("512 or 4096"),
    }
}

fn size(source: &Source, options: &Options) -> u64 {
    options.size.map_or(source.capabilities().size, |Size(size)| size)
}

fn plan(source: &Source, options: &Options) -> Result<Geometry, PlanError> {
    let unit = source.capabilities().logical_block;
    Geometry::plan(size(source, options), unit, sizes(source, options))
}

/// Slots of large blocks take 32 MiB instead of 4: a small volume has small ones.
fn sizes(source: &Source, options: &Options) -> Sizes {
    let sizes = |logical_block| Sizes {
        group_blocks: None,
        slot_count: Some(options.slots),
        logical_block: Some(logical_block),
    };
    if let Some(wanted) = options.logical_block {
        return sizes(wanted);
    }
    let preferred = sizes(source.preferred_block());
    match Geometry::plan(size(source, options), source.preferred_block(), preferred) {
        Err(PlanError::TooSmall { .. }) => sizes(512),
        _ => preferred,
    }
}

fn guard(source: &Held, force: bool) -> Result<()> {
    let shown = source.display();
    if let Some(user) = format_guard::in_use(source)? {
        bail!("{shown} is in use: {user}; nothing was written, and --force does not help");
    }
    match format_guard::what_is_there(source)? {
        Some(data) if !force => {
            bail!("{shown} holds data: {data}; nothing was written. If it may be lost, add --force")
        }
        _ => Ok(()),
    }
}

fn write(source: &Held, options: &Options) -> Result<Superblock> {
    let disk = UringLun::open(source, Access::ReadWrite)?;
    let opened = disk.source();
    let identity = identity(false)?;
    let mut env = env(disk, &identity, Vec::new());
    let format = FormatOptions {
        label: options.label.clone(),
        timing: match options.timing {
            Pace::Fast => Timing::FAST,
            Pace::Calm => Timing::CALM,
        },
        sizes: sizes(&opened, options),
    };
    runtime::block_on(async move {
        // Before the first change, and until the last: who mounts meanwhile finds no slot.
        let doors = env.clone();
        let _alone = keep_hosts_out(&doors, &identity, options.others_are_gone).await?;
        let len = fs::metadata(source)?.len();
        if let Some(Size(size)) = options.size.filter(|Size(size)| *size < len) {
            let shown = source.display();
            resize(&*opened, size).with_context(|| format!("{shown} is as it was"))?;
            env.lun = Rc::new(UringLun::start(Arc::new(opened.with_its_size()?))?);
        }
        if !is_cleared(source)? {
            signature::clear(&*env.lun).await?;
        }
        let superblock = format_volume(&env, &format).await?;
        signature::refresh(&*env.lun, &superblock, Instant::FAR).await?;
        env.lun.flush().await?;
        Ok(superblock)
    })
}

/// Frees what an old image holds, so that the new one is sparse. `false`: the old bytes are still
/// there, on a device or a file system that cannot punch holes.
fn is_cleared(source: &Held) -> Result<bool> {
    let about = fs::metadata(source)?;
    if !about.is_file() {
        return Ok(false);
    }
    let image = File::options().write(true).open(source)?;
    let hole = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
    match rustix::fs::fallocate(&image, hole, 0, about.len()) {
        Ok(()) => Ok(true),
        Err(rustix::io::Errno::OPNOTSUPP) => Ok(false),
        Err(error) => Err(error).with_context(|| format!("cannot clear {}", source.display())),
    }
}

/// The image is sparse: what is written to the volume must fit on the file system below.
fn warn_of_little_room(source: &Held) {
    let Ok(about) = fs::metadata(source) else { return };
    let Some(room) = room_below(source).filter(|_| about.is_file()) else { return };
    let size = about.len();
    if size > room {
        say_err!(
            "warning: the image is sparse; it may grow to {}, and the file system below \
             has room for {}. When that is full, hosts stop, and what was not synced is lost: keep \
             an eye on it",
            Size(size),
            Size(room)
        );
    }
}

fn room_below(source: &Held) -> Option<u64> {
    let about = rustix::fs::fstatvfs(source).ok()?;
    about.f_bavail.checked_mul(about.f_frsize)
}

fn tell(source: &Held, superblock: &Superblock) {
    let geometry = superblock.geometry();
    let size = Size(geometry.volume_blocks * lunfs_format::BLOCK as u64);
    let label = match superblock.label.as_str() {
        "" => "without a label".into(),
        label => format!("\"{label}\""),
    };
    say!("{}: volume {} {label}, {size}", source.display(), superblock.volume);
    say!(
        "{} clusters of {} blocks, logical block {}, slots for {} hosts",
        geometry.group_count,
        geometry.group_blocks,
        geometry.logical_block,
        geometry.slot_count
    );
    say!("next: lunfs mount {} DIR", source.display());
}
