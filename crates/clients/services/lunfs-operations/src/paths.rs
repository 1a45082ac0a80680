//! The paths that name backups and repositories, whose files may be gone.

use std::path::{Path, PathBuf};

use anyhow::Result;
use lunfs_client::disk::{Disk, each_disk, volume_of};
use lunfs_client::failure::is_no_disk;
use lunfs_paths::{resolve, series};
use lunfs_sys::text::{decode, encode};

/// A path as the name of a backup, even if its file is gone.
pub fn absolute(path: &str) -> String {
    let path = std::path::absolute(resolve::name(decode(path).as_ref())).unwrap_or_default();
    if let Some(Ok((_, name))) = path.is_symlink().then(|| series::find(&path)) {
        return name;
    }
    encode(resolve::without_links(&path).unwrap_or(path))
}

/// The reply to a request about a disk. `None`: its daemon has answered that there is no such disk.
pub fn if_disk<T>(reply: Result<T>) -> Result<Option<T>> {
    match reply {
        Err(why) if is_no_disk(&why) => Ok(None),
        reply => reply.map(Some),
    }
}

/// The identity of the volume on which a path is or would be.
pub fn volume_at(path: &str) -> Result<Option<String>> {
    let path = PathBuf::from(decode(path));
    // Not through the link that a move has left: the series of a disk stays with its name.
    let dir = path.ancestors().find(|above| path.is_absolute() && above.is_dir());
    dir.map_or(Ok(None), resolve::on_volume)?.map(|found| found.volume()).transpose()
}

/// Whether a repository is a directory on the volume of one of these disks, and would be lost with
/// it.
pub fn shares_volume(location: &str, disks: &[Disk]) -> Result<bool> {
    let Some(volume) = volume_at(location)? else { return Ok(false) };
    for disk in disks {
        if volume_of(&disk.mount)? == volume {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Whether a repository is a directory on a volume that has any disk.
pub fn is_beside_disks(location: &str) -> Result<bool> {
    let dir = Path::new(location).ancestors().find(|above| above.is_absolute() && above.is_dir());
    let Some(found) = dir.map_or(Ok(None), resolve::on_volume)? else { return Ok(false) };
    let mut has_disks = false;
    each_disk(&found.mount, &mut |_| {
        has_disks = true;
        Ok(())
    })?;
    Ok(has_disks)
}

#[cfg(test)]
mod tests {
    use std::io;

    use lunfs_api::{ErrorKind, Failure};
    use lunfs_sys::HostError;

    use super::*;

    #[test]
    fn only_a_daemon_can_say_that_there_is_no_disk() {
        let reply = |kind| HostError::of_daemon(Failure::new(kind, ""));
        for (error, is_answer) in [
            (reply(ErrorKind::NotADisk), true),
            (reply(ErrorKind::NotFound), true),
            (reply(ErrorKind::Io), false),
            (HostError::timeout("no response"), false),
            (HostError::io("no socket", io::ErrorKind::NotFound), false),
        ] {
            let shown = format!("{error:?}");
            assert_eq!(if_disk::<()>(Err(error.into())).is_ok(), is_answer, "{shown}");
        }
    }
}
