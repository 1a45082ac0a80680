//! `lunfs format`: creates an empty volume, guarding against accidental data loss.

use std::ffi::OsStr;
use std::fs::{self, File};
use std::os::fd::{AsFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;

use anyhow::{Context, Result};
use clap::Args;
use lunfs_api::record;
use lunfs_cli::name;
use lunfs_client::failure::refuse;
use lunfs_client::location::shown;
use lunfs_client::runtime;
use lunfs_client::terminal::out::{self, errln, outln};
use lunfs_client::terminal::size::Size;
use lunfs_core::env::{Env, Instant};
use lunfs_core::{FormatOptions, exclude_hosts, exclude_hosts_without_fence, format_volume};
use lunfs_format::{Geometry, Locking, POSITIONS, PlanError, Sizes, Superblock, Trust, Upgrade};
use lunfs_host::array::{self, Array};
use lunfs_host::identity;
use lunfs_host::lun::{Access, Source, UringLun};
use lunfs_host::machine::{preflight, signature};
use lunfs_sys::device_name;
use lunfs_sys::trusted_path::{PathHandle, Target};
use rustix::fs::{AtFlags, FallocateFlags, Mode, OFlags, fstat, openat, stat, unlinkat};

use crate::environment::offline_env;
use crate::source::locking::{self, LockingMethod};
use crate::source::sharing::{self, FenceMethod, MaybeArray, TimingPreset};
use crate::source::trust::TrustOptions;

record! {
    /// The output of `--json`.
    pub struct NewVolume {
        /// The volume.
        #[key(flatten)]
        pub settings: sharing::Settings,
        /// Slots for hosts.
        #[unit(count)]
        pub slots: u32,
    }
}

/// Command-line arguments.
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
    /// Number of host slots: a power of two from 64 to 1024. Fewer slots make mounting faster, but
    /// dead hosts keep theirs until recovered: allow twice the number of hosts
    #[arg(long, default_value_t = 1024)]
    slots: u32,
    /// Logical block size, eight per slot: 512 or 4096 [default: 4096 on devices with 4096-byte
    /// physical sectors, else 512]. Both work on every device; versions without this option need
    /// the device's sector size to match
    #[arg(long, value_name = "512|4096", value_parser = logical_block)]
    logical_block: Option<u32>,
    /// How hosts are fenced [default: reservation if the device supports it, else local]. `local`
    /// ends a reservation: first power off machines that were fenced
    #[arg(long, value_enum)]
    fence: Option<FenceMethod>,
    /// How hosts on several machines change locks [default: compare-and-write on arrays that are
    /// known to execute it atomically, else intents]
    #[arg(long, value_enum)]
    locking: Option<LockingMethod>,
    #[command(flatten)]
    flag: locking::Override,
    #[command(flatten)]
    trust: TrustOptions,
    /// The silence after which a host is taken over: from 6s to 1h, or one of quick (6s), fast
    /// (12s) and calm (16s) [default: quick on SCSI arrays, by the keep-alive on NVMe, else fast]
    #[arg(long, value_name = "TIME")]
    timing: Option<TimingPreset>,
    /// Overwrite existing data, unless the source is in use
    #[arg(long)]
    force: bool,
    /// Overwrite a volume despite silent hosts of other machines. Confirms that those were powered
    /// off or rebooted. Also takes the LUN from any other software that has reserved it
    #[arg(long, requires = "force")]
    others_are_gone: bool,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

/// A new volume.
struct Formatted {
    superblock: Superblock,
    /// The array that fences its hosts, or why there is none.
    array: MaybeArray,
}

/// Creates an empty volume and prints a summary.
///
/// The source is resolved once: a user who owns its directory could replace it after the checks.
pub fn run(options: &Options) -> Result<ExitCode> {
    crate::logging::waits::show_with_core();
    device_name::remember(&options.source);
    let (source, Formatted { superblock, array }) =
        match (Target::find(&options.source)?, options.size) {
            (Target::Found { file, .. }, _) => {
                let source = PathHandle::new(file)?;
                let formatted = overwrite(&source, options)?;
                (source, formatted)
            }
            (Target::Free { dir, .. }, _) if is_for_devices(&dir)? => {
                let shown = shown(&options.source);
                refuse!(
                    NotFound,
                    "the device {shown} does not exist; nothing was done. Check its name, and that \
                     this machine is connected to the LUN"
                )
            }
            (Target::Free { dir, name }, Some(size)) => create(&dir, &name, options, size)?,
            (Target::Free { .. }, None) => {
                let shown = shown(&options.source);
                refuse!(NotFound, "{shown} does not exist; give --size to create an image")
            }
        };
    if options.json {
        let settings = sharing::settings(&source, &superblock, &array);
        out::json(NewVolume { settings, slots: superblock.slot_count });
    } else {
        print_summary(&source, &superblock);
        if fs::metadata(&source).is_ok_and(|stats| !stats.is_file()) {
            sharing::print_fence(&superblock, &array);
        }
        outln!(
            "next: lunfs mount {0} DIR, or on each server: lunfs setup {0} DIR",
            source.display()
        );
    }
    warn_if_overcommitted(&source);
    Ok(ExitCode::SUCCESS)
}

/// Whether a directory is part of `/dev`. That lies in memory, so an image in the place of a
/// missing device would vanish with all its VMs at the next boot.
fn is_for_devices(dir: &OwnedFd) -> Result<bool> {
    let file_system = fstat(dir)?.st_dev;
    Ok(file_system == stat("/dev")?.st_dev && file_system != stat("/")?.st_dev)
}

/// All checks precede the first change, so a refused source is unmodified.
fn overwrite(source: &PathHandle, options: &Options) -> Result<Formatted> {
    let shown = shown(&options.source);
    let stats = fs::metadata(source)?;
    if options.size.is_some() && !stats.is_file() {
        refuse!(Invalid, "{shown} is not an image file and cannot be resized: omit --size");
    }
    if options.fence == Some(FenceMethod::Reservation) && stats.is_file() {
        refuse!(Invalid, "{shown} is an image file and has no reservations: omit --fence");
    }
    ensure_unused(source, options.force)?;
    ensure_valid_geometry(source, options)?;
    if let Some(Size(size)) = options.size.filter(|Size(size)| stats.len() < *size) {
        // Growing loses nothing and makes a truncated volume readable. Shrinking comes later.
        let image = File::options().write(true).open(source);
        let image = image.with_context(|| format!("cannot open {shown}"))?;
        resize(&image, size).with_context(|| format!("{shown} is unchanged"))?;
    }
    write(source, options)
}

/// Creates and formats an image, and deletes it on failure.
fn create(
    dir: &OwnedFd,
    name: &OsStr,
    options: &Options,
    Size(size): Size,
) -> Result<(PathHandle, Formatted)> {
    let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    // Mode 0600: the image will hold the disks of all VMs.
    let image = openat(dir, name, flags, Mode::RUSR | Mode::WUSR);
    let image = image.with_context(|| format!("cannot create {}", shown(&options.source)))?;
    let made = resize(&image, size).and_then(|()| {
        let source = PathHandle::new(image)?;
        ensure_valid_geometry(&source, options)?;
        let formatted = write(&source, options)?;
        Ok((source, formatted))
    });
    made.inspect_err(|_| {
        // Report the original error, not a failed cleanup.
        let _ = unlinkat(dir, name, AtFlags::empty());
    })
}

fn resize(image: impl AsFd, size: u64) -> Result<()> {
    rustix::fs::ftruncate(image, size)
        .with_context(|| format!("the file system cannot hold a file of {}", Size(size)))
}

/// Refuses an impossible geometry before anything is modified.
fn ensure_valid_geometry(source: &Path, options: &Options) -> Result<()> {
    let source = Source::open(source, Access::ReadOnly)?;
    let why = match plan(&source, options) {
        Ok(_) => return Ok(()),
        Err(PlanError::TooSmall { need }) => {
            let [size, _] = Size::contrasted(size(&source, options), need);
            format!("{size} is too small for a volume; the minimum is {}", exactly(need))
        }
        Err(PlanError::TooLarge { limit }) => {
            let [size, _] = Size::contrasted(size(&source, options), limit);
            format!("{size} is too large for a volume; the maximum is {}", exactly(limit))
        }
        Err(error) => error.to_string(),
    };
    refuse!(Failed, "{}: {why}; nothing was written", source.path().display())
}

fn exactly(bytes: u64) -> String {
    format!("{} ({bytes} bytes)", Size(bytes))
}

fn logical_block(text: &str) -> Result<u32, &'static str> {
    match text.parse() {
        Ok(Size(512)) => Ok(512),
        Ok(Size(4096)) => Ok(4096),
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

/// Slots take 32 MiB with large logical blocks instead of 4, so a small volume uses small ones.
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

fn ensure_unused(source: &PathHandle, force: bool) -> Result<()> {
    let shown = source.display();
    if let Some(user) = preflight::in_use(source)? {
        refuse!(Busy, "{shown} is in use: {user}; nothing was written, and --force does not help");
    }
    match preflight::data_or_user(source)? {
        Some(data) if !force => {
            refuse!(
                Exists,
                "{shown} holds data ({data}); nothing was written. To overwrite it, add --force"
            )
        }
        _ => Ok(()),
    }
}

fn write(source: &PathHandle, options: &Options) -> Result<Formatted> {
    let mut lun = UringLun::open(source, Access::ReadWrite)?;
    let opened = lun.source();
    let identity = identity(false)?;
    runtime::block_on(async {
        let array = match options.fence {
            None => sharing::usable(Array::open(&opened).await?)?,
            fence => sharing::array_for(&opened, fence).await?,
        };
        let is_local = options.fence == Some(FenceMethod::Local);
        options.trust.ensure_applicable(array.as_ref().ok().filter(|_| !is_local))?;
        let mut trust = options.trust.applied_to(Trust::default());
        // Held from the first write to the last: a concurrent mount finds no slot.
        let guard_env = offline_env(lun.clone(), &identity, array.as_ref().ok());
        let exclude = match options.fence {
            Some(FenceMethod::Local) => exclude_hosts_without_fence,
            _ => exclude_hosts,
        };
        let exclusion = exclude(&guard_env, &identity, options.others_are_gone).await?;
        let tested = async {
            // A failed self-test must not end the reservation that fences the old volume's hosts.
            let is_fencing = array.is_ok() && array::has_shared_volume(&opened)?;
            let wanted = options.fence.or(is_fencing.then_some(FenceMethod::Reservation));
            let array = sharing::self_test(array, wanted, options.trust, &mut trust).await?;
            let locking = locking::choose(&array, options.locking, options.flag).await?;
            let block = opened.capabilities().logical_block;
            if locking == Locking::Intents && sizes(&opened, options).logical_block < Some(block) {
                refuse!(
                    Unsupported,
                    "intent records need --logical-block {block} here; no data was changed"
                );
            }
            Ok((array, locking))
        };
        let (array, locking) = match tested.await {
            Ok(chosen) => chosen,
            Err(refused) => return exclusion.end(Ok(Err(refused))).await?,
        };
        let len = fs::metadata(source)?.len();
        if let Some(Size(size)) = options.size.filter(|Size(size)| *size < len) {
            let shown = source.display();
            resize(&*opened, size).with_context(|| format!("{shown} is unchanged"))?;
            lun = UringLun::start(Arc::new(opened.with_current_size()?))?;
        }
        let format = FormatOptions {
            trust,
            locking,
            upgrade: Upgrade::Complete,
            label: options.label.clone(),
            timing: options
                .timing
                .unwrap_or(TimingPreset::default_on(array.as_ref().ok()))
                .timing(),
            sizes: sizes(&opened, options),
        };
        let env = offline_env(lun, &identity, array.as_ref().ok());
        let is_blank = punch_image(source)?;
        let superblock = exclusion.end(write_volume(&env, &format, is_blank).await).await?;
        Ok(Formatted { superblock, array })
    })
}

async fn write_volume(
    env: &Env,
    format: &FormatOptions,
    is_blank: bool,
) -> lunfs_core::Result<Superblock> {
    if !is_blank {
        signature::clear(&*env.lun).await?;
    }
    let superblock = format_volume(env, format).await?;
    signature::refresh(&*env.lun, &superblock, Instant::FAR).await?;
    env.lun.flush().await?;
    Ok(superblock)
}

/// Punches out the old contents of an image. Returns `false` if they remain: on a block device, or
/// a file system that cannot punch holes.
fn punch_image(source: &PathHandle) -> Result<bool> {
    let stats = fs::metadata(source)?;
    if !stats.is_file() {
        return Ok(false);
    }
    let image = File::options().write(true).open(source)?;
    let hole = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
    match rustix::fs::fallocate(&image, hole, 0, stats.len()) {
        Ok(()) => Ok(true),
        Err(rustix::io::Errno::OPNOTSUPP) => Ok(false),
        Err(error) => Err(error).with_context(|| format!("cannot clear {}", source.display())),
    }
}

/// Warns if the sparse image can outgrow its file system.
fn warn_if_overcommitted(source: &PathHandle) {
    let Ok(stats) = fs::metadata(source) else { return };
    let Some(available) = available_space(source).filter(|_| stats.is_file()) else { return };
    let size = stats.len();
    if size > available {
        let [size, available] = Size::contrasted(size, available);
        errln!(
            "warning: the image is sparse; it may grow to {size}, and the file system below has \
             room for {available}. If that fills up, hosts self-fence and unsynced data is lost: \
             monitor its free space"
        );
    }
}

fn available_space(source: &PathHandle) -> Option<u64> {
    let stats = rustix::fs::fstatvfs(source).ok()?;
    stats.f_bavail.checked_mul(stats.f_frsize)
}

fn print_summary(source: &PathHandle, superblock: &Superblock) {
    let geometry = superblock.geometry();
    let size = Size(geometry.volume_blocks * lunfs_format::BLOCK as u64);
    let label = match superblock.label.as_str() {
        "" => "without a label".into(),
        label => format!("\"{label}\""),
    };
    let limit = match superblock.locking() {
        Locking::Intents if geometry.slot_count > POSITIONS => {
            format!("; intent records admit {POSITIONS} machines")
        }
        _ => String::new(),
    };
    outln!("{}: volume {} {label}, {size}", source.display(), superblock.identity);
    outln!(
        "{} allocation groups of {} blocks, logical block {}, slots for {} hosts{limit}",
        geometry.group_count,
        geometry.group_blocks,
        geometry.logical_block,
        geometry.slot_count
    );
}
