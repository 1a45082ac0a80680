//! The devices of a VMFS datastore: reads them, and finds them again under other names.
//!
//! Invariants:
//! - A device is opened read-only and not exclusively, and gets no command but reads.
//! - Reads bypass the page cache, which would hide what ESXi writes.
//! - A LUN with a WWID is never replaced by its snapshot or its original.

use std::fs::{self, File};
use std::os::unix::fs::{FileExt as _, FileTypeExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context, Result, bail, ensure};
use lunfs_local::trusted_path::PathHandle;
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
    )));
    let device: Arc<dyn Device> = Arc::new(Lun { file, shown, size });
    let Some(extent) = Extent::probe(&device)? else { return Ok(None) };
    let identity = Identity { id: extent.id.clone(), wwid, size };
    Ok(Some((extent, identity)))
}

fn attribute(dir: &Path, name: &str) -> Option<String> {
    Some(fs::read_to_string(dir.join(name)).ok()?.trim().to_owned()).filter(|it| !it.is_empty())
}

/// The WWID of the LUN that a device in sysfs is, or is a partition or the multipath map of.
fn wwid_of(dir: &Path) -> Option<String> {
    let own = |dir: &Path| attribute(dir, "wwid").or_else(|| attribute(dir, "device/wwid"));
    let below = |dir: &PathBuf| match attribute(dir, "dm/uuid") {
        Some(map) if map.contains("mpath-") => {
            // A dead path has no WWID.
            let paths = fs::read_dir(dir.join("slaves")).ok()?.flatten().map(|it| it.path());
            paths.max_by_key(|it| own(it).is_some())
        }
        _ => attribute(dir, "partition").map(|_| dir.join("..")),
    };
    let mut stack = std::iter::successors(Some(dir.to_owned()), below).take(STACK_MAX);
    stack.find_map(|dir| own(&dir))
}

impl Identity {
    /// The names of the devices that may be it, multipath maps first. No other is opened.
    fn candidates(&self, class: &Path) -> Result<Vec<String>> {
        let has_size = |dir: &Path| attribute(dir, "size") == Some((self.size / 512).to_string());
        let fits = |dir: &Path| wwid_of(dir) == self.wwid && (self.wwid.is_some() || has_size(dir));
        let all = fs::read_dir(class)?.flatten().filter(|it| fits(&it.path()));
        let mut names =
            Vec::from_iter(all.map(|it| it.file_name().to_string_lossy().replace('!', "/")));
        names.sort_by_key(|name| (!name.starts_with("dm-"), name.clone()));
        Ok(names)
    }

    /// Where the device is now that was at `path`.
    pub fn find(&self, path: &Path) -> Result<PathBuf> {
        let is_it = |path: &PathBuf| {
            let found = PathHandle::find(path).ok().and_then(|it| probe(&it).ok()?);
            found.is_some_and(|(_, it)| (&it.id, &it.wwid) == (&self.id, &self.wwid))
        };
        // Only the name of an image tells it from its copy.
        if path.is_file() && is_it(&path.into()) {
            return Ok(path.into());
        }
        let names = self.candidates(Path::new("/sys/class/block"))?;
        let found = names.iter().map(|name| Path::new("/dev").join(name)).filter(is_it);
        let mut found =
            Vec::from_iter(found.take(if self.wwid.is_some() { 1 } else { usize::MAX }));
        if found.len() != 1 && is_it(&path.into()) {
            return Ok(path.into());
        }
        ensure!(
            found.len() == 1,
            "{} devices of this machine are the LUN {} that was {}. Map it to this machine, or \
             name it with `lunfs disk fill --from`",
            found.len(),
            self.wwid.as_ref().unwrap_or(&self.id),
            path.display()
        );
        Ok(found.remove(0))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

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
}
