//! The volumes that this machine mounts at boot.

use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use lunfs_sys::text::decode;

/// The table of this machine.
pub const FSTAB: &str = "/etc/fstab";

/// The mount points of the volumes that an fstab mounts at boot.
pub fn points(path: impl AsRef<Path>) -> Result<Vec<PathBuf>> {
    let path = path.as_ref();
    let fstab = match fs::read(path) {
        // It may hold passwords, and then a member of the group lunfs cannot read it.
        Err(e) if matches!(e.kind(), ErrorKind::NotFound | ErrorKind::PermissionDenied) => {
            Vec::new()
        }
        read => read.with_context(|| format!("cannot read {}", path.display()))?,
    };
    Ok(points_in(&String::from_utf8_lossy(&fstab)))
}

fn points_in(fstab: &str) -> Vec<PathBuf> {
    let point = |line: &str| {
        let mut fields = line.split_ascii_whitespace();
        let (source, point, kind) = (fields.next()?, fields.next()?, fields.next()?);
        let mut options = fields.next().unwrap_or_default().split(',');
        let is_wanted = !source.starts_with('#')
            && matches!(kind, "lunfs" | "fuse.lunfs")
            && !options.any(|option| matches!(option, "noauto" | "x-systemd.automount"));
        let point = point.replace("\\040", " ").replace("\\011", "\t").replace("\\134", "\\");
        is_wanted.then(|| decode(&point).into())
    };
    fstab.lines().filter_map(point).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fstab_names_the_volumes_that_are_mounted_at_boot() {
        let fstab = "/dev/sda / ext4 defaults 0 1\n# /x /old lunfs defaults\n#/x /old lunfs\n\n\
                     /x /my\\040disks lunfs _netdev,nofail 0 0\n/y\t/b\tfuse.lunfs\n\
                     /z /c lunfs ro,noauto";
        assert_eq!(points_in(fstab), [Path::new("/my disks"), Path::new("/b")]);
    }

    #[test]
    fn an_unreadable_fstab_is_not_taken_for_an_empty_one() {
        assert!(points("/no/such/fstab").unwrap().is_empty());
        assert_eq!(points("/").unwrap_err().to_string(), "cannot read /");
    }
}
