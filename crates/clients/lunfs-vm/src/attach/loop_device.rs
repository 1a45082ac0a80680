//! The loop device of a file.
//!
//! Invariants:
//! - A file gets no second device, on its export or on the mount, since each has its own cache.
//!   A writable device is announced like a VM, which keeps those of other hosts away.
//! - No device of another file is opened, since its storage may hang.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{FileExt as _, MetadataExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use lunfs_api::request::{self, Occasion};
use lunfs_client::failure::{if_found, refuse};
use lunfs_client::location;
use lunfs_mover::plan::digest;
use lunfs_paths::resolve;
use lunfs_sys::FILE_EXPORTS;
use lunfs_sys::image_format::image_format;
use lunfs_sys::loop_device::AttachedLoop;
use lunfs_sys::loop_devices::{BackingId, LoopDevice, loop_devices};
use lunfs_terminal::out::errln;
use rustix::fs::OFlags;
use rustix::io::Errno;

use super::attachment::{is_export, lock_named};
use super::{AttachRequest, Attached, real_or_name};

/// How long a device may take to end: udev opens it after each change.
const END_MAX: Duration = Duration::from_secs(1);
const POLL: Duration = Duration::from_millis(20);

/// The kind of device that is wanted.
#[derive(Clone, Copy)]
pub struct LoopRequest {
    /// It refuses writes.
    pub is_read_only: bool,
    /// No format was declared, so a file that looks like an image is refused.
    pub is_probed: bool,
}

/// A loop device that exists, whoever has attached it.
pub struct FoundDevice {
    /// The device.
    pub device: AttachedLoop,
    /// Its file: an export, or the file on the mount.
    pub file: PathBuf,
}

/// Like [`super::attach`], with the file's loop device. A file without one gets it on its export.
pub fn attach(request: &AttachRequest<'_>, wanted: LoopRequest) -> Result<Attached> {
    let name = &std::path::absolute(resolve::name(request.path))?;
    let _lock = lock(name)?;
    if let Some(found) = without_ending(devices_of(name)?).into_iter().next() {
        return attach_again(request, wanted, &found);
    }
    let occasion = request.occasion.or((!wanted.is_read_only).then_some(Occasion::Start));
    let mut attached = super::attach(&AttachRequest { occasion, ..*request })?;
    attached.is_announced &= request.occasion.is_some();
    if attached.warning.is_none() {
        let device = create(name, &attached.path, wanted);
        let failed = || format!("{} has got no loop device", location::shown(name));
        attached.device = Some(device.with_context(failed)?);
    }
    Ok(attached)
}

fn attach_again(
    request: &AttachRequest<'_>,
    wanted: LoopRequest,
    FoundDevice { device, file }: &FoundDevice,
) -> Result<Attached> {
    let has = format!("has the loop device {}", device.node().display());
    if device.is_read_only()? != wanted.is_read_only || !device.has_whole_file()? {
        refuse!(
            Busy,
            "{} {has}, with other options; nothing was done: unmount that, and run `lunfs detach`",
            location::shown(request.path)
        );
    }
    let exports = file.starts_with(FILE_EXPORTS);
    let occasion = request.occasion.map(|_| Occasion::Running);
    // Starting the export again also gives the device its time for a mount again.
    let attached = super::attach(&AttachRequest { occasion, exports, ..*request })?;
    let warning = attached.warning.or((!exports).then(|| format!("it {has} there")));
    Ok(Attached { warning, device: Some(*device), ..attached })
}

fn create(name: &Path, export: &str, wanted: LoopRequest) -> Result<AttachedLoop> {
    let path = as_its_daemon_sees(name, export)?;
    let mut options = File::options();
    options
        .read(true)
        .write(!wanted.is_read_only)
        .custom_flags(OFlags::DIRECT.bits().cast_signed());
    let file = options.open(path)?;
    let head = first_sector(&file)?;
    if let Some(format) = image_format(&head).filter(|_| wanted.is_probed) {
        refuse!(
            Invalid,
            "it is {format}, and the device would show the bytes of the file, not the disk in it. \
             `lunfs disk create NEW --from IMAGE` makes a disk of it; `--format raw` takes its \
             bytes as they are"
        );
    }
    let device = AttachedLoop::attach(&file, head.len().try_into()?)?;
    match device.take_handle(&file) {
        Err(error) if Errno::from_io_error(&error) == Some(Errno::NOTTY) => errln!(
            "the daemon is too old for {}, which would not survive it and stays until `lunfs \
             detach`: detach it, and run `lunfs restart`",
            device.node().display()
        ),
        taken => taken.inspect_err(|_| drop(device.detach_when_unused()))?,
    }
    Ok(device)
}

/// The path of an export in the mount namespace of its daemon. The kernel shows a device's file by
/// the mount through which it was opened, and the caller's may be about to go, as in a container.
fn as_its_daemon_sees(name: &Path, export: &str) -> Result<PathBuf> {
    let mount = resolve::trusted_file(&resolve::real(name)?)?.mount;
    let daemon = location::call(&mount, request::Info)?.mount.pid;
    let theirs = format!("/proc/{daemon}/root{export}");
    let own = fs::metadata(export)?.dev();
    let is_same = fs::metadata(&theirs).is_ok_and(|file| file.dev() == own);
    Ok(if is_same { theirs.into() } else { export.into() })
}

/// An export refuses to read less of its start than the least that it can write.
fn first_sector(file: &File) -> io::Result<Vec<u8>> {
    let read = |len| {
        let mut sector = vec![0; len];
        file.read_at(&mut sector, 0).map(|_| sector)
    };
    match read(512) {
        Err(error) if error.kind() == io::ErrorKind::InvalidInput => read(4096),
        sector => sector,
    }
}

/// Lets the loop devices of a file end with their last user. Returns those that have one.
pub fn detach(path: &Path) -> Result<Vec<FoundDevice>> {
    let name = &std::path::absolute(resolve::name(path))?;
    let all = devices_of(name)?;
    for FoundDevice { device, .. } in &all {
        let failed = || format!("cannot detach {}", device.node().display());
        device.detach_when_unused().with_context(failed)?;
    }
    Ok(without_ending(all))
}

/// Waits briefly for the devices that are about to end, and returns the others.
fn without_ending(mut all: Vec<FoundDevice>) -> Vec<FoundDevice> {
    let is_ending = |FoundDevice { device, .. }: &FoundDevice| {
        !device.has_ended() && !device.is_mounted() && device.ends_when_unused().unwrap_or(true)
    };
    let began = Instant::now();
    while all.iter().any(is_ending) && began.elapsed() < END_MAX {
        std::thread::sleep(POLL);
    }
    all.retain(|found| !found.device.has_ended());
    all
}

/// The devices on the export with this name, and then those on the file itself.
fn devices_of(name: &Path) -> Result<Vec<FoundDevice>> {
    let export = Path::new(FILE_EXPORTS).join(name.strip_prefix("/")?);
    let export = is_export(&export)?.then_some(export);
    let real = if_found(fs::canonicalize(real_or_name(name)))?;
    let mut all = Vec::new();
    for file in export.into_iter().chain(real) {
        let devices = devices_on(&file)
            .with_context(|| format!("cannot find the loop devices of {}", file.display()))?;
        all.extend(devices.into_iter().map(|device| FoundDevice { device, file: file.clone() }));
    }
    Ok(all)
}

fn devices_on(file: &Path) -> io::Result<Vec<AttachedLoop>> {
    // The path that the kernel shows lacks its beginning once the attaching namespace has gone.
    let may_have_it = |device: &LoopDevice| {
        let shown = device.backing.strip_prefix("/");
        shown.is_ok_and(|end| end.file_name().is_some() && file.ends_with(end))
    };
    let mut found = Vec::new();
    for device in loop_devices(may_have_it) {
        let id = if_found(fs::metadata(file))?.map(|file| BackingId::of(&file));
        found.extend(device.attachment.filter(|_| device.is_backed_by(file, id)));
    }
    Ok(found)
}

/// Excludes the other commands that give this file a device.
fn lock(name: &Path) -> Result<File> {
    lock_named(&format!("loop-{}", digest(&name.to_string_lossy())))
}
