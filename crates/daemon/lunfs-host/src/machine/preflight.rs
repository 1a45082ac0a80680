//! Safety checks on a source. Before `format`: does it hold data, or is it in use? Before `mount`:
//! is it in use in a way that liveness locks do not show?
//!
//! Signatures only improve the message. The rule is that only zeroes count as empty.
//!
//! ```text
//!  image file     all allocated ranges, of which there may be at most 64 MiB
//!  block device   the first 16 MiB |  .  .  256 samples of 64 KiB  .  .  | the last 16 MiB
//! ```

use std::fs::{self, File};
use std::io;
use std::os::fd::{AsFd as _, AsRawFd as _};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::Path;
use std::time::Duration;

use lunfs_format::foreign;
use lunfs_format::{BLOCK, BlockNo, SLOT_COUNT_MAX, SUPERBLOCK_COPIES, Superblock, kind, kind_of};
use lunfs_sys::loop_devices::{BackingId, LoopDevice, loop_devices};
use lunfs_sys::{HostError, Result, mount_table, ofd};
use rustix::fs::SeekFrom;
use rustix::io::Errno;

use crate::lun::{Access, Source, SourceKind};
use crate::sys::sysfs::multipath_name;

/// Bytes read at each end of a source. They are searched for signatures, and must be zero.
const END: u64 = 16 << 20;
/// Number and length of the samples between the ends of a device.
const SAMPLES: u64 = 256;
const SAMPLE_LEN: usize = 64 << 10;
/// Most allocated bytes of an image that are read.
const WRITTEN_MAX: u64 = 64 << 20;
/// How much of the end is searched for backup headers.
const TAIL: usize = 1 << 20;
/// Attempts to open a busy device exclusively, and the pause between them.
const TRIES: u32 = 10;
const PAUSE: Duration = Duration::from_millis(20);
/// How much is read at once.
const CHUNK: usize = 1 << 20;

/// Describes the user of `path`, or the data that formatting would destroy; `None` if it is free.
pub fn data_or_user(path: &Path) -> Result<Option<String>> {
    let source = Source::open(path, Access::ReadOnly)?;
    if let Some(user) = user_of(&source)? {
        return Ok(Some(user));
    }
    let found = match source.kind() {
        SourceKind::Image => File::open(path).and_then(|image| data_in_image(&image)),
        SourceKind::BlockDevice => data_on_device(&source),
    };
    found.map_err(|e| HostError::io(format!("cannot read {}", path.display()), e))
}

/// Describes the user of `path`: a mount, swap, a stacked device, or a lunfs host.
pub fn in_use(path: &Path) -> Result<Option<String>> {
    user_of(&Source::open(path, Access::ReadOnly)?)
}

/// Like [`in_use`], but ignores lunfs hosts unless they access the LUN under another name.
pub fn foreign_user(path: &Path) -> Result<Option<String>> {
    foreign_user_of(&Source::open(path, Access::ReadOnly)?)
}

// ---- users -----------------------------------------------------------------------------------

/// Like [`in_use`], for an open source.
pub fn user_of(source: &Source) -> Result<Option<String>> {
    match host_on(source)? {
        Some(slot) => Ok(Some(format!("a mounted lunfs volume (a local host uses slot {slot})"))),
        None => foreign_user_of(source),
    }
}

/// The first slot whose liveness lock is held.
fn host_on(source: &Source) -> Result<Option<u64>> {
    let locked = ofd::held_elsewhere(source, ofd::LIVENESS_BASE, u64::from(SLOT_COUNT_MAX));
    let locked = locked.map_err(|e| {
        HostError::io(format!("cannot test the liveness locks of {}", source.path().display()), e)
    })?;
    Ok(locked.map(|byte| byte - ofd::LIVENESS_BASE))
}

/// Like [`foreign_user`], for an open source.
pub fn foreign_user_of(source: &Source) -> Result<Option<String>> {
    let path = source.path();
    if source.kind() == SourceKind::Image {
        let device = backed_loop_device(source)
            .map_err(|e| HostError::io(format!("cannot stat {}", path.display()), e))?;
        return Ok(device.map(|device| format!("the image behind the loop device {device}")));
    }
    let stat = rustix::fs::fstat(source)
        .map_err(|e| HostError::io(format!("cannot stat {}", path.display()), e))?;
    match hosts_on_backing_file(stat.st_rdev)? {
        Some(user) => Ok(Some(user)),
        None => device_in_use(source, stat.st_rdev),
    }
}

/// Finds hosts on the backing image of a loop device, or on its other loop devices. Their locks are
/// independent of ours, so the hosts would not see each other.
fn hosts_on_backing_file(number: u64) -> Result<Option<String>> {
    let number = (libc::major(number), libc::minor(number));
    let Some(own) = loop_devices(|device| device.numbers.last() == Some(&number)).pop() else {
        return Ok(None);
    };
    let is_image = |file: &fs::Metadata| own.is_backed_by(&own.backing, Some(BackingId::of(file)));
    // An image of another namespace cannot be opened. `duplicates.rs` finds the hosts on it.
    let image = fs::metadata(&own.backing).ok().filter(is_image);
    let has_one_name = image.as_ref().is_some_and(|image| image.nlink() == 1);
    let all = loop_devices_of(&own.backing, own.backing_id, has_one_name);
    let siblings = all.iter().filter(|device| device.name != own.name).map(LoopDevice::node);
    for name in siblings.chain(image.map(|_| own.backing.clone())) {
        let source = match Source::open(&name, Access::ReadOnly) {
            Err(e) if Source::is_no_lun(&e) => continue,
            // A user may be given a loop device, but neither its image nor the other devices.
            Err(e) if e.kind() == Some(std::io::ErrorKind::PermissionDenied) => continue,
            source => source?,
        };
        if let Some(slot) = host_on(&source)? {
            let name = name.display();
            return Ok(Some(format!("the same bytes as {name}, where a host uses slot {slot}")));
        }
    }
    Ok(None)
}

fn device_in_use(source: &Source, number: u64) -> Result<Option<String>> {
    let device = (libc::major(number), libc::minor(number));
    if let Some(mount) = mount_table::mounts()?.into_iter().find(|mount| mount.device == device) {
        return Ok(Some(format!(
            "a {} file system mounted at {}",
            mount.kind,
            mount.point.display()
        )));
    }
    let sysfs = format!("/sys/dev/block/{}:{}", device.0, device.1);
    if let Some(holder) = first_name(&Path::new(&sysfs).join("holders")) {
        return Ok(Some(match multipath_name(&Path::new("/sys/block").join(&holder)) {
            Some(map) => format!("one path of a multipath map; use /dev/mapper/{map} instead"),
            None => format!("a part of the device {holder}"),
        }));
    }
    // O_EXCL fails while the device is used by a mount in any namespace, swap, RAID, LVM or dm. It
    // also fails while a host or a concurrent check has it open.
    for _ in 0..TRIES {
        let opened = source.open_exclusively().map_err(|e| {
            HostError::io(format!("cannot open {} exclusively", source.path().display()), e)
        })?;
        if opened.is_some() || host_on(source)?.is_some() {
            return Ok(None);
        }
        std::thread::sleep(PAUSE);
    }
    Ok(Some(
        "a device that something else uses (mount, swap, RAID, device mapper, a lunfs host on its \
         disk or on a partition of it)"
            .into(),
    ))
}

/// It only improves a message: a device with a holder cannot be opened exclusively either.
fn first_name(dir: &Path) -> Option<String> {
    let entry = fs::read_dir(dir).ok()?.next()?.ok()?;
    Some(entry.file_name().to_string_lossy().into_owned())
}

/// A loop device backed by this image, if any.
fn backed_loop_device(image: &Source) -> io::Result<Option<String>> {
    let link = format!("/proc/self/fd/{}", image.as_fd().as_raw_fd());
    let (path, file) = (fs::read_link(&link)?, fs::metadata(&link)?);
    let mut devices = loop_devices_of(&path, Some(BackingId::of(&file)), file.nlink() == 1);
    Ok(devices.pop().map(|device| device.name))
}

/// All loop devices backed by this image. Namespaces agree on the last component of its path.
fn loop_devices_of(image: &Path, id: Option<BackingId>, has_one_name: bool) -> Vec<LoopDevice> {
    let mut devices =
        loop_devices(|device| !has_one_name || device.backing.file_name() == image.file_name());
    devices.retain(|device| device.is_backed_by(image, id));
    devices
}

// ---- data ------------------------------------------------------------------------------------

/// Only this machine caches an image, so buffered reads are safe, and they cover a partial last
/// block.
fn data_in_image(image: &File) -> io::Result<Option<String>> {
    let size = image.metadata()?.len();
    let part = usize::try_from(size.min(END)).unwrap_or_default();
    let (mut head, mut tail) = (vec![0; part], vec![0; part]);
    image.read_exact_at(&mut head, 0)?;
    image.read_exact_at(&mut tail, size - part as u64)?;
    let read = |at, len| {
        let mut bytes = vec![0; len];
        image.read_exact_at(&mut bytes, at).ok().map(|()| bytes)
    };
    match headless(size, read).or_else(|| identify(&head, &tail)) {
        Some(known) => Ok(Some(known)),
        None => scan_allocated(image, size),
    }
}

/// Reports non-zero data in the allocated ranges, or that there is too much to read.
fn scan_allocated(image: &File, size: u64) -> io::Result<Option<String>> {
    let (mut at, mut left) = (0, WRITTEN_MAX);
    // Terminates because `at` increases.
    while let Some((start, end)) = next_allocated(image, at, size)? {
        let readable = end.min(start + left);
        if let Some(found) = not_zero(image, start, readable)? {
            return Ok(Some(found));
        }
        if readable < end {
            return Ok(Some(format!(
                "more than {} MiB that were written, zeroes as far as they were read (byte \
                 {readable})",
                WRITTEN_MAX >> 20
            )));
        }
        left -= readable - start;
        at = end;
    }
    Ok(None)
}

/// The next allocated range at or after `at`.
fn next_allocated(image: &File, at: u64, size: u64) -> io::Result<Option<(u64, u64)>> {
    if at >= size {
        return Ok(None);
    }
    let start = match rustix::fs::seek(image, SeekFrom::Data(at)) {
        Ok(start) => start,
        Err(Errno::NXIO) => return Ok(None),
        // SEEK_DATA is unsupported: treat everything as allocated.
        Err(Errno::INVAL) => return Ok(Some((at, size))),
        Err(e) => return Err(e.into()),
    };
    Ok(Some((start, rustix::fs::seek(image, SeekFrom::Hole(start))?)))
}

fn not_zero(image: &File, start: u64, end: u64) -> io::Result<Option<String>> {
    let mut buffer = vec![0; CHUNK];
    let mut at = start;
    while at < end {
        let len = usize::try_from(end - at).unwrap_or(CHUNK).min(CHUNK);
        image.read_exact_at(&mut buffer[..len], at)?;
        if let Some(found) = unknown_in(&buffer[..len], at) {
            return Ok(Some(found));
        }
        at += len as u64;
    }
    Ok(None)
}

/// Uses direct I/O: the page cache of a shared device may be stale.
pub(crate) fn data_on_device(source: &Source) -> io::Result<Option<String>> {
    let size = source.capabilities().size;
    let part = usize::try_from(size.min(END)).unwrap_or_default();
    let (head, tail) =
        (source.read_blocking(0, part)?, source.read_blocking(size - part as u64, part)?);
    let read = |at, len| source.read_blocking(at, len).ok();
    if let Some(known) = headless(size, read).or_else(|| identify(&head, &tail)) {
        return Ok(Some(known));
    }
    let ends = unknown_in(&head, 0).or_else(|| unknown_in(&tail, size - part as u64));
    if ends.is_some() {
        return Ok(ends);
    }
    for at in sample_offsets(size) {
        if let Some(found) = unknown_in(&source.read_blocking(at, SAMPLE_LEN)?, at) {
            return Ok(Some(found));
        }
    }
    Ok(None)
}

/// Evenly spaced, block-aligned offsets between the ends of a device.
fn sample_offsets(size: u64) -> impl Iterator<Item = u64> {
    let between = size.saturating_sub(2 * END + SAMPLE_LEN as u64);
    let count = if between == 0 { 0 } else { SAMPLES };
    let offset = move |index| END + between / SAMPLES * index + between % SAMPLES * index / SAMPLES;
    (0..count).map(move |index| offset(index) / BLOCK as u64 * BLOCK as u64)
}

/// Comes before other signatures, since those have caused it.
fn headless(size: u64, read: impl Fn(u64, usize) -> Option<Vec<u8>>) -> Option<String> {
    lunfs_core::Traces::find_blocking(size, read).map(|traces| traces.describe())
}

/// Identifies the contents of a source from its first and last bytes.
fn identify(head: &[u8], tail: &[u8]) -> Option<String> {
    if let Some(volume) = lunfs_volume(head) {
        return Some(volume);
    }
    if let Some(known) = foreign::identify(head) {
        return Some(known.name.to_owned());
    }
    backup_in(&tail[tail.len().saturating_sub(TAIL)..]).map(str::to_owned)
}

/// `start` is the offset of `bytes` in the source.
fn unknown_in(bytes: &[u8], start: u64) -> Option<String> {
    let at = start + bytes.iter().position(|byte| *byte != 0)? as u64;
    Some(format!("unknown data: byte {at} is not zero"))
}

fn lunfs_volume(head: &[u8]) -> Option<String> {
    let copies = SUPERBLOCK_COPIES.map(|at| (at, block_at(head, at)));
    let known = copies.iter().find_map(|(at, block)| Superblock::decode((*block)?, *at).ok());
    if let Some(volume) = known {
        return Some(format!("the lunfs volume {:?} ({})", volume.label, volume.identity));
    }
    // Damaged, or of another version: still not ours to overwrite.
    let looks_like = |block: Option<&[u8]>| block.and_then(kind_of) == Some(kind::SUPERBLOCK);
    copies.iter().any(|(_, block)| looks_like(*block)).then(|| "a damaged lunfs volume".into())
}

fn block_at(head: &[u8], at: BlockNo) -> Option<&[u8]> {
    let start = usize::try_from(at.offset()).ok()?;
    head.get(start..start + BLOCK)
}

/// Detects formats that keep their only or backup header at the end.
fn backup_in(tail: &[u8]) -> Option<&'static str> {
    let from_end = |distance: usize, bytes: &[u8]| {
        let at = tail.len().checked_sub(distance);
        at.is_some_and(|at| tail[at..].starts_with(bytes))
    };
    if from_end(512, b"EFI PART") || from_end(4096, b"EFI PART") {
        return Some("the backup of a GPT partition table, at the end");
    }
    // MD superblock versions 0.90 and 1.0, at aligned offsets before the end.
    let raid = tail.chunks(4096).any(|page| page.starts_with(b"\xfc\x4e\x2b\xa9"));
    raid.then_some("a Linux RAID member, by its header at the end")
}

#[cfg(test)]
#[path = "preflight_tests.rs"]
mod tests;
