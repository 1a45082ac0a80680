//! The volumes that this machine mounts at boot.

use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use lunfs_sys::text::decode;

use crate::local_files::{names_in, read};

/// The units of the administrator.
const UNITS: &str = "/etc/systemd/system";
/// The table of this machine.
pub const FSTAB: &str = "/etc/fstab";

/// A line of an fstab.
pub struct Entry {
    /// Its device or image.
    pub source: PathBuf,
    /// Its mount point.
    pub point: PathBuf,
    /// It has the type of lunfs.
    pub is_volume: bool,
    /// Its options, with their commas.
    pub options: String,
}

impl Entry {
    /// Whether it is mounted at boot.
    pub fn is_automatic(&self) -> bool {
        !self.options.split(',').any(|option| matches!(option, "noauto" | "x-systemd.automount"))
    }
}

/// A path as a field of an fstab.
pub fn field(path: &str) -> String {
    path.replace('\\', "\\134").replace(' ', "\\040").replace('\t', "\\011")
}

/// The lines of an fstab.
pub fn entries(path: impl AsRef<Path>) -> Result<Vec<Entry>> {
    let path = path.as_ref();
    let fstab = match fs::read(path) {
        // It may hold passwords, and then a member of the group lunfs cannot read it.
        Err(e) if matches!(e.kind(), ErrorKind::NotFound | ErrorKind::PermissionDenied) => {
            Vec::new()
        }
        read => read.with_context(|| format!("cannot read {}", path.display()))?,
    };
    Ok(String::from_utf8_lossy(&fstab).lines().filter_map(entry).collect())
}

/// The mount points of the volumes that an fstab mounts at boot.
pub fn points(path: impl AsRef<Path>) -> Result<Vec<PathBuf>> {
    entries(path).map(points_of)
}

/// The mount points of all file systems in this machine's fstab, and in its units for systemd.
pub fn mount_points() -> Result<Vec<PathBuf>> {
    let mut all = Vec::from_iter(entries(FSTAB)?.into_iter().map(|entry| entry.point));
    for name in names_in(UNITS, ".mount")? {
        let unit = read(format!("{UNITS}/{name}.mount"))?.unwrap_or_default();
        all.extend(unit.lines().filter_map(|line| line.strip_prefix("Where=")).map(PathBuf::from));
    }
    // Those of swap have none, and the root of a container is in no table.
    all.retain(|point| point.is_absolute() && point != Path::new("/"));
    Ok(all)
}

fn points_of(entries: Vec<Entry>) -> Vec<PathBuf> {
    let wanted = entries.into_iter().filter(|entry| entry.is_volume && entry.is_automatic());
    wanted.map(|entry| entry.point).collect()
}

/// The entry in a line, unless that is a comment or incomplete.
pub fn entry(line: &str) -> Option<Entry> {
    let path = |field: &str| {
        decode(&field.replace("\\040", " ").replace("\\011", "\t").replace("\\134", "\\")).into()
    };
    let mut fields = line.split_ascii_whitespace();
    let source = fields.next().filter(|source| !source.starts_with('#')).map(path)?;
    let point = fields.next().map(path)?;
    let is_volume = matches!(fields.next()?, "lunfs" | "fuse.lunfs");
    Some(Entry { source, point, is_volume, options: fields.next().unwrap_or_default().into() })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fstab_names_the_volumes_that_are_mounted_at_boot() {
        let fstab = "/dev/sda / ext4 defaults 0 1\n# /x /old lunfs defaults\n#/x /old lunfs\n\n\
                     /x /my\\040disks lunfs _netdev,nofail 0 0\n/y\t/b\tfuse.lunfs\n\
                     /z /c lunfs ro,noauto";
        let entries = fstab.lines().filter_map(entry).collect();
        assert_eq!(points_of(entries), [Path::new("/my disks"), Path::new("/b")]);
    }

    #[test]
    fn an_unreadable_fstab_is_not_taken_for_an_empty_one() {
        assert!(points("/no/such/fstab").unwrap().is_empty());
        assert_eq!(points("/").unwrap_err().to_string(), "cannot read /");
    }
}
