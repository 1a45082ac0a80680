//! The devices of a VMFS datastore: reads them, and finds them again under other names.
//!
//! Invariants:
//! - A device is opened read-only and not exclusively, and gets no command but reads.
//! - Reads bypass the page cache, which would hide what ESXi writes.
//! - A LUN with a WWID is never replaced by its snapshot or its original.

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{FileExt as _, FileTypeExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context, Result, bail, ensure};
use lunfs_sys::trusted_path::PathHandle;
use lunfs_vmfs::{Device, Extent};
use rustix::fs::{Mode, OFlags, SeekFrom, major, minor, open, seek};
use rustix::io::Errno;

/// Direct reads begin and end at multiples of this, also in memory.
const ALIGNMENT: usize = 4096;
/// The most devices between one and its LUN: a partition, and two maps.
const STACK_MAX: usize = 4;

struct Lun {
    file: File,
    shown: String,
    size: u64,
}

impl Lun {
    /// Reads at least `needed` bytes. The last block of a device may be short.
    fn read_aligned(&self, at: u64, bytes: &mut [u8], needed: usize) -> Result<()> {
        let mut done = 0;
        while done < needed {
            match self.file.read_at(&mut bytes[done..], at + done as u64)? {
                0 => bail!("it has become shorter"),
                len => done += len,
            }
        }
        Ok(())
    }
}

impl Device for Lun {
    fn shown(&self) -> &str {
        &self.shown
    }

    fn size(&self) -> u64 {
        self.size
    }

    fn read(&self, at: u64, bytes: &mut [u8]) -> Result<()> {
        let (skip, len) = (at as usize % ALIGNMENT, bytes.len());
        let failed = || format!("cannot read {} at byte {at}", self.shown);
        if (skip | len | bytes.as_ptr().addr()).is_multiple_of(ALIGNMENT) {
            return self.read_aligned(at, bytes, len).with_context(failed);
        }
        let whole = (skip + len).next_multiple_of(ALIGNMENT);
        let mut buffer = vec![0; whole + ALIGNMENT];
        let start = buffer.as_ptr().align_offset(ALIGNMENT);
        self.read_aligned(at - skip as u64, &mut buffer[start..][..whole], skip + len)
            .with_context(failed)?;
        bytes.copy_from_slice(&buffer[start + skip..][..len]);
        Ok(())
    }
}

/// What a device is known by on any machine.
#[derive(Clone)]
pub struct Identity {
    /// The UUID of its extent.
    pub id: String,
    /// The WWID of its LUN. An image, and a device without one, is looked for by its size.
    pub wwid: Option<String>,
    /// Bytes.
    pub size: u64,
}

/// Opens a block device or an image, if it has VMFS.
pub(crate) fn probe(found: &PathHandle) -> Result<Option<(Extent, Identity)>> {
    let (stat, shown) = (fs::metadata(found)?, found.display());
    if !stat.is_file() && !stat.file_type().is_block_device() {
        return Ok(None);
    }
    let with = |flags| open(&**found, flags | OFlags::RDONLY | OFlags::CLOEXEC, Mode::empty());
    let file = match with(OFlags::DIRECT) {
        Err(Errno::INVAL) if stat.is_file() => with(OFlags::empty()),
        file => file,
    };
    let file = File::from(file.with_context(|| format!("cannot open {shown}"))?);
    let size = seek(&file, SeekFrom::End(0))?;
    let wwid = wwid_of(Path::new(&format!(
        "/sys/dev/block/{}:{}",
        major(stat.rdev()),
        minor(stat.rdev())
    )))?;
    let device: Arc<dyn Device> = Arc::new(Lun { file, shown, size });
    let Some(extent) = Extent::probe(&device)? else { return Ok(None) };
    let identity = Identity { id: extent.id.clone(), wwid, size };
    Ok(Some((extent, identity)))
}

/// `None` if sysfs has no such entry, or the device no value for it, as a dead path has no WWID.
fn in_sysfs<T>(path: &Path, result: io::Result<T>) -> Result<Option<T>> {
    const NO_VALUE: [Errno; 5] =
        [Errno::NOENT, Errno::NOTDIR, Errno::NXIO, Errno::NODEV, Errno::INVAL];
    let has_no_value =
        |e: &io::Error| Errno::from_io_error(e).is_some_and(|errno| NO_VALUE.contains(&errno));
    match result {
        Err(e) if has_no_value(&e) => Ok(None),
        // Some devices report bytes that are no text.
        Err(e) if e.kind() == ErrorKind::InvalidData => Ok(None),
        result => result.map(Some).with_context(|| format!("cannot read {}", path.display())),
    }
}

fn attribute(dir: &Path, name: &str) -> Result<Option<String>> {
    let path = dir.join(name);
    let text = in_sysfs(&path, fs::read_to_string(&path))?;
    Ok(text.map(|text| text.trim().to_owned()).filter(|text| !text.is_empty()))
}

fn own_wwid(dir: &Path) -> Result<Option<String>> {
    match attribute(dir, "wwid")? {
        None => attribute(dir, "device/wwid"),
        wwid => Ok(wwid),
    }
}

/// The disk of a partition, or a path of a multipath map: a live one, if there is any.
fn device_below(dir: &Path) -> Result<Option<PathBuf>> {
    if !attribute(dir, "dm/uuid")?.is_some_and(|uuid| uuid.contains("mpath-")) {
        return Ok(attribute(dir, "partition")?.map(|_| dir.join("..")));
    }
    let (slaves, mut live, mut any) = (dir.join("slaves"), None, None);
    let listed = fs::read_dir(&slaves).and_then(Iterator::collect::<io::Result<Vec<_>>>);
    for entry in in_sysfs(&slaves, listed)?.unwrap_or_default() {
        any = Some(entry.path());
        if own_wwid(&entry.path())?.is_some() {
            live = Some(entry.path());
        }
    }
    Ok(live.or(any))
}

/// The WWID of the LUN that a device in sysfs is, or is a partition or the multipath map of.
fn wwid_of(dir: &Path) -> Result<Option<String>> {
    let mut dir = dir.to_owned();
    for _ in 0..STACK_MAX {
        if let Some(wwid) = own_wwid(&dir)? {
            return Ok(Some(wwid));
        }
        let Some(below) = device_below(&dir)? else { break };
        dir = below;
    }
    Ok(None)
}

fn is_missing(error: ErrorKind) -> bool {
    matches!(error, ErrorKind::NotFound | ErrorKind::NotADirectory)
}

impl Identity {
    /// The names of the devices that may be it, multipath maps first. No other is opened.
    fn candidates(&self, class: &Path) -> Result<Vec<String>> {
        let failed = || format!("cannot list {}", class.display());
        let (sectors, mut names) = (Some((self.size / 512).to_string()), Vec::new());
        for entry in fs::read_dir(class).with_context(failed)? {
            let entry = entry.with_context(failed)?;
            let dir = entry.path();
            if wwid_of(&dir)? == self.wwid
                && (self.wwid.is_some() || attribute(&dir, "size")? == sectors)
            {
                names.push(entry.file_name().to_string_lossy().replace('!', "/"));
            }
        }
        names.sort_by_key(|name| (!name.starts_with("dm-"), name.clone()));
        Ok(names)
    }

    /// Whether a path leads to this device.
    fn is_at(&self, path: &Path) -> Result<bool> {
        let found = match PathHandle::find(path) {
            Err(why) if why.kind().is_some_and(is_missing) => return Ok(false),
            found => probe(&found?)?,
        };
        Ok(found.is_some_and(|(_, other)| other.id == self.id && other.wwid == self.wwid))
    }

    /// Where the device is now that was at `path`.
    pub fn find(&self, path: &Path) -> Result<PathBuf> {
        let is_image = match fs::metadata(path) {
            Err(e) if is_missing(e.kind()) => false,
            stat => stat.with_context(|| format!("cannot access {}", path.display()))?.is_file(),
        };
        // Only the name of an image tells it from its copy.
        if is_image && self.is_at(path)? {
            return Ok(path.into());
        }
        // A dead path, or an unrelated device of the same size, must not hide the LUN.
        let mut failure = None;
        let mut matches = |path: &Path| {
            self.is_at(path).unwrap_or_else(|why| {
                failure.get_or_insert(why);
                false
            })
        };
        let names = self.candidates(Path::new("/sys/class/block"))?;
        let devices = names.iter().map(|name| Path::new("/dev").join(name));
        let wanted = if self.wwid.is_some() { 1 } else { usize::MAX };
        let mut found = Vec::from_iter(devices.filter(|device| matches(device)).take(wanted));
        if found.len() != 1 && matches(path) {
            return Ok(path.into());
        }
        ensure!(
            found.len() == 1,
            "{} devices of this machine are the LUN {} that was {}{}. Map it to this machine, or \
             name it with `lunfs disk fill --from`",
            found.len(),
            self.wwid.as_ref().unwrap_or(&self.id),
            path.display(),
            failure.map(|why| format!(" ({why:#})")).unwrap_or_default()
        );
        Ok(found.remove(0))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{Scratch, assert_fails};

    #[test]
    fn a_lun_is_looked_for_by_its_wwid_and_through_its_multipath_map() {
        let class = std::env::temp_dir().join(format!("lunfs-class-{}", std::process::id()));
        let script = "mkdir $0; cd $0; put() { mkdir -p ${1%/*}; echo $2 >$1; }
            put sda/device/wwid snapshot; put sdb/device/wwid lun; put nvme0n1/wwid lun
            put sdb/sdb1/partition 1; ln -s sdb/sdb1; put dm-0/dm/uuid LVM-a; put vda/size 8
            put dm-1/dm/uuid mpath-3lun; put dm-2/dm/uuid part1-mpath-3lun; put sda/size 8
            mkdir dm-0/slaves dm-1/slaves dm-2/slaves
            ln -s $0/sdb dm-0/slaves; ln -s $0/sdb dm-1/slaves; ln -s $0/dm-1 dm-2/slaves";
        let made = std::process::Command::new("sh").args(["-ec", script]).arg(&class).status();
        assert!(made.expect("sh starts").success());
        let found = [Some("lun"), None].map(|wwid| {
            let identity = Identity { id: String::new(), wwid: wwid.map(Into::into), size: 4096 };
            identity.candidates(&class).expect("a list").join(" ")
        });
        fs::remove_dir_all(class).expect("the clean-up");
        assert_eq!(found, ["dm-1 dm-2 nvme0n1 sdb sdb1", "vda"]);
    }

    /// Without its WWID, a LUN could be replaced by its snapshot.
    #[test]
    fn an_unreadable_wwid_is_not_taken_for_none() {
        let scratch = Scratch::new("wwid", "mkdir -p sda/device/wwid vda");
        assert_eq!(wwid_of(&scratch.dir.join("vda")).unwrap(), None);
        assert_fails(wwid_of(&scratch.dir.join("sda")), "device/wwid");
    }

    #[test]
    fn an_unreadable_path_is_not_taken_for_another_device() {
        let scratch = Scratch::new("lun", "touch empty; ln -s lun lun");
        let identity = Identity { id: String::new(), wwid: None, size: u64::MAX };
        for other in ["gone", "empty"] {
            assert!(!identity.is_at(&scratch.dir.join(other)).unwrap());
        }
        assert_fails(identity.is_at(&scratch.dir.join("lun")), "cannot find");
        assert_fails(identity.find(&scratch.dir.join("lun")), "cannot access");
    }
}
