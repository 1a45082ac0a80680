//! The loop device of a file.
//!
//! Invariants:
//! - A file gets no second device on a mount, under any name, since each has its own cache. A
//!   writable device is announced like a VM, which keeps those of other hosts away.
//! - No device of another file is opened, since its storage may hang.

use std::ffi::OsStr;
use std::fs::{self, File};
use std::io;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::{FileExt as _, MetadataExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use lunfs_api::reply::{Export, ExportState};
use lunfs_api::request::{self, Occasion};
use lunfs_client::failure::{ErrorKind, if_found, is_reply, refuse};
use lunfs_client::location;
use lunfs_disks::finish;
use lunfs_paths::resolve::{self, Resolved};
use lunfs_sys::image_format::image_format;
use lunfs_sys::loop_device::AttachedLoop;
use lunfs_sys::loop_devices::{BackingId, LoopDevice, loop_devices};
use lunfs_sys::text::decode;
use lunfs_sys::{FILE_EXPORTS, Mount, mount_table};
use rustix::fs::OFlags;

use super::attachment::{Content, is_export, lock_named};
use super::{AttachRequest, Attached, announce, attachment_of, real_or_name};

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

/// A loop device of a file, whoever has attached it.
pub struct Device {
    /// The device.
    pub attachment: AttachedLoop,
    /// Its file: an export, or the file on the mount.
    pub file: PathBuf,
    /// That file is an export.
    pub is_on_export: bool,
    /// It is on an export, and would not survive the daemon all the same.
    pub is_unprotected: bool,
    /// Its export has ended or refused it, so it gets I/O errors.
    is_cut_off: bool,
}

impl Device {
    fn on_export(attachment: AttachedLoop, file: &Path) -> Device {
        let file = file.into();
        Device { attachment, file, is_on_export: true, is_unprotected: false, is_cut_off: false }
    }
}

/// What becomes of a device that may have the file, and does not tell.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Silent {
    /// It prevents another device.
    Fails,
    /// It is not detached.
    IsSkipped,
}

/// Like [`super::attach`], with the file's loop device. A file without one gets it on its export.
pub fn attach(request: &AttachRequest<'_>, wanted: LoopRequest) -> Result<Attached> {
    let name = &std::path::absolute(resolve::name(request.path))?;
    let real = &finish::usable(name)?;
    let mount = resolve::trusted_file(real)?.mount;
    let _lock = lock(real)?;
    if let Some(device) = without_ending(devices_of(name, Silent::Fails)?).into_iter().next() {
        ensure_usable(name, &device, wanted)?;
        return attach_again(request, real, device);
    }
    let occasion = request.occasion.or((!wanted.is_read_only).then_some(Occasion::Start));
    let mut attached = super::attach(&AttachRequest { occasion, ..*request })?;
    if attached.warning.is_none() {
        let device = create(&mount, &attached.path, wanted);
        let failed = || format!("{} has got no loop device", location::shown(name));
        attached.device = Some(device.with_context(failed)?);
    }
    Ok(attached)
}

fn ensure_usable(name: &Path, device: &Device, wanted: LoopRequest) -> Result<()> {
    let attachment = device.attachment;
    let why = if device.is_cut_off {
        "which has lost access to it"
    } else if attachment.is_read_only()? != wanted.is_read_only || !attachment.has_whole_file()? {
        "with other options"
    } else {
        return Ok(());
    };
    refuse!(
        Busy,
        "{} has the loop device {}, {why}; nothing was done: unmount that, and run `lunfs detach`",
        location::shown(name),
        attachment.node().display()
    )
}

fn attach_again(request: &AttachRequest<'_>, real: &Path, device: Device) -> Result<Attached> {
    if request.occasion.is_some() {
        announce(real, Some(Occasion::Running), request.content == Content::Tpm)?;
    }
    if let Ok(name) = device.file.strip_prefix(FILE_EXPORTS) {
        // That gives the device its time for a mount again.
        attachment_of(&Path::new("/").join(name), real, request.content)?.export(real)?;
    }
    let warning = format!("it has the loop device {} there", device.attachment.node().display());
    Ok(Attached {
        path: location::shown(&device.file),
        warning: (!device.is_on_export).then_some(warning),
        device: Some(device),
    })
}

fn create(mount: &Mount, export: &str, wanted: LoopRequest) -> Result<Device> {
    let path = as_its_daemon_sees(mount, export)?;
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
    let attachment = AttachedLoop::attach(&file, head.len().try_into()?)?;
    attachment.take_handle(&file).inspect_err(|_| drop(attachment.detach_when_unused()))?;
    Ok(Device::on_export(attachment, export.as_ref()))
}

/// The path of an export in the mount namespace of its daemon. The kernel shows a device's file by
/// the mount through which it was opened, and the caller's may be about to go, as in a container.
fn as_its_daemon_sees(mount: &Mount, export: &str) -> Result<PathBuf> {
    let daemon = location::call(mount, request::Info)?.mount.pid;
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
pub fn detach(path: &Path) -> Result<Vec<Device>> {
    let all = devices_of(&std::path::absolute(resolve::name(path))?, Silent::IsSkipped)?;
    for Device { attachment, .. } in &all {
        let failed = || format!("cannot detach {}", attachment.node().display());
        attachment.detach_when_unused().with_context(failed)?;
    }
    Ok(without_ending(all))
}

/// Waits briefly for the devices that are about to end, and returns the others.
fn without_ending(mut all: Vec<Device>) -> Vec<Device> {
    let is_ending = |Device { attachment, .. }: &Device| {
        !attachment.has_ended()
            && !attachment.is_mounted()
            && attachment.ends_when_unused().unwrap_or(true)
    };
    let began = Instant::now();
    while all.iter().any(is_ending) && began.elapsed() < END_MAX {
        std::thread::sleep(POLL);
    }
    all.retain(|device| !device.attachment.has_ended());
    all
}

/// The devices on the exports of a file, then those on the file itself.
fn devices_of(name: &Path, silent: Silent) -> Result<Vec<Device>> {
    let real = if_found(fs::canonicalize(real_or_name(name)))?;
    let served = real.as_deref().map(exports_of).transpose()?.flatten();
    let mut all = Vec::new();
    let named = Path::new(FILE_EXPORTS).join(name.strip_prefix("/")?);
    let is_listed = served.iter().flatten().any(|export| decode(&export.socket) == named);
    // If it answers although the daemon does not list it, it serves a former file of this name.
    if !is_listed && is_export(&named)? && (served.is_none() || fs::metadata(&named).is_err()) {
        let found = devices_on(&named, silent)?.into_iter();
        let is_cut_off = served.is_some();
        all.extend(found.map(|found| Device { is_cut_off, ..Device::on_export(found, &named) }));
    }
    for export in served.iter().flatten().filter(|export| export.protocol == "file") {
        all.extend(devices_of_export(export, silent)?);
    }
    if let Some(file) = &real {
        let found = devices_on(file, silent)?.into_iter();
        all.extend(found.map(|it| Device { is_on_export: false, ..Device::on_export(it, file) }));
    }
    Ok(all)
}

fn devices_of_export(export: &Export, silent: Silent) -> Result<Vec<Device>> {
    let file = PathBuf::from(decode(&export.socket));
    let mut found = devices_on(&file, silent)?;
    // The kernel shows no path once the export has lost its name.
    let number = export.loop_device.as_ref().and_then(|it| it.strip_prefix("/dev/loop"));
    if let Some(number) = number.filter(|_| export.state == Some(ExportState::SocketLost)) {
        found.extend(if_found(AttachedLoop::current(number.parse()?))?);
    }
    let describe = |attachment| Device {
        is_unprotected: export.state == Some(ExportState::ClientGone),
        is_cut_off: export.state == Some(ExportState::GuestRefused),
        ..Device::on_export(attachment, &file)
    };
    Ok(found.into_iter().map(describe).collect())
}

/// `None` if the file is on no volume.
fn exports_of(real: &Path) -> Result<Option<Vec<Export>>> {
    if resolve::as_written(real)?.is_none() {
        return Ok(None);
    }
    let Resolved { mount, inside: path } = resolve::file(real)?;
    match location::call(&mount, request::ExportsOf { path }) {
        Err(error) if is_reply(&error, &ErrorKind::NotFound) => Ok(None),
        exports => exports.map(Some),
    }
}

fn devices_on(file: &Path, silent: Silent) -> Result<Vec<AttachedLoop>> {
    let mounts = mount_table::mounts()?;
    let file_system_of = |path: &Path| {
        let around = mounts.iter().filter(|mount| path.starts_with(&mount.point));
        around.max_by_key(|mount| mount.point.as_os_str().len()).map(|mount| mount.device)
    };
    let may_have_it = |device: &LoopDevice| {
        let shown = device.backing.as_os_str().as_bytes();
        // FUSE shows that also for a name that it has merely forgotten.
        let shown =
            Path::new(OsStr::from_bytes(shown.strip_suffix(b" (deleted)").unwrap_or(shown)));
        // The path lacks its beginning once the attaching namespace has gone.
        let is_end = shown.strip_prefix("/").is_ok_and(|end| file.ends_with(end));
        shown.file_name() == file.file_name()
            && (is_end || file_system_of(shown) == file_system_of(file))
    };
    let mut found = Vec::new();
    for device in loop_devices(may_have_it) {
        // An export that has lost its daemon has no identity, and is known by its path.
        let id = fs::metadata(file).ok().map(|file| BackingId::of(&file));
        let attachment = device.attachment.filter(|attachment| !attachment.has_ended());
        if device.is_backed_by(file, id) {
            found.extend(attachment);
        } else if silent == Silent::Fails && attachment.is_some() && device.backing_id.is_none() {
            refuse!(
                Failed,
                "{} may be a loop device of {}, and does not answer; nothing was done: try again",
                device.node().display(),
                file.display()
            );
        }
    }
    Ok(found)
}

/// Excludes the other commands that give this file a device.
fn lock(real: &Path) -> Result<File> {
    let file = fs::metadata(real)?;
    lock_named(&format!("loop-{}-{}", file.dev(), file.ino()))
}
