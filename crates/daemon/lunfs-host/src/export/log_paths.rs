//! The paths of redo logs.
//!
//! ```text
//!  /run/lunfs/unflushed/IDENTITY-ADDRESS-BIRTH-DEVICE-INODE
//! ```
//!
//! | part | identifies |
//! |---|---|
//! | identity | the volume; a copy has the same one until `lunfs resignature` |
//! | address, birth | the exported file on that volume |
//! | device, inode | the LUN: the image file, or the block device and 0 |
//!
//! All mounts of one LUN find the same logs, and mounts of a copy find none of them. Logs of
//! another boot are invalid.
//!
//! A dead daemon's log may have an outdated name while its clients still wait, since a reattached
//! LUN may have a new device number.

use std::path::{Path, PathBuf};
use std::rc::Rc;

use lunfs_core::export::machine::{Machine, Open};
use lunfs_core::export::redo_log::{LogLocation, all_logs};
use lunfs_core::{FileId, Result};
use lunfs_format::{BlockNo, Holder, VolumeId};
use lunfs_sys::{Mount, mounts};
use rustix::fs::{CWD, FileType, RenameFlags, fstat, major, minor, renameat_with};

use super::machine::HostMachine;
use crate::lun::Source;
use crate::machine::duplicates::identity_at;

/// The log paths of one mounted volume.
pub struct LogPaths {
    pub machine: Rc<dyn Machine>,
    directory: PathBuf,
    volume: String,
    storage: String,
}

impl LogPaths {
    pub fn new(directory: &Path, identity: VolumeId, lun: &Source) -> LogPaths {
        let stat = fstat(lun).expect("fstat succeeds on an open file");
        let (device, inode) = match FileType::from_raw_mode(stat.st_mode) {
            FileType::BlockDevice => (stat.st_rdev, 0),
            _ => (stat.st_dev, stat.st_ino),
        };
        let (volume, storage) = (identity.to_string(), format!("{device:x}-{inode:x}"));
        let machine = Rc::new(HostMachine {
            directory: directory.to_owned(),
            failed_flushes: lun.earlier_failed_flushes(),
        });
        LogPaths { machine, directory: directory.to_owned(), volume, storage }
    }

    /// Where a file's log is.
    pub fn location(&self, file: FileId) -> LogLocation {
        LogLocation { machine: Rc::clone(&self.machine), path: self.path(file) }
    }

    fn path(&self, FileId { addr, birth }: FileId) -> PathBuf {
        self.directory.join(format!("{}-{:x}-{birth:x}-{}", self.volume, addr.0, self.storage))
    }

    /// Distinguishes the LUN from its copies until the next reboot.
    pub fn storage(&self) -> &str {
        &self.storage
    }

    /// All logs of this volume.
    pub fn all(&self) -> Result<Vec<(FileId, LogLocation)>> {
        let logs = self.entries()?.filter_map(|(name, log)| {
            let file = self.of_volume(&name)?.strip_suffix(&self.storage)?.strip_suffix('-')?;
            Some((file_id(file)?, log))
        });
        Ok(logs.collect())
    }

    /// Renames the logs of dead daemons that served this LUN to their current names. `is_ours`
    /// decides whether an incarnation has mounted this LUN.
    pub fn rename_served_by(&self, is_ours: impl Fn(Holder) -> bool) -> Result<()> {
        self.rename_outdated(|served_by| served_by.is_some_and(&is_ours))
    }

    /// `is_ours` decides whether a log's last daemon served this LUN rather than a copy.
    fn rename_outdated(&self, is_ours: impl Fn(Option<Holder>) -> bool) -> Result<()> {
        for (name, old) in self.entries()? {
            let Some((file, storage)) = self.of_volume(&name).and_then(parts) else { continue };
            if storage == self.storage || self.may_be_attached(storage) {
                continue;
            }
            let opened = self.machine.open_log(&old.path, Open::Locked);
            // A live daemon keeps using the old name.
            let Some(log) = opened.map_err(|e| old.unreadable(&e))? else { continue };
            let header = old.header_of(&*log).map_err(|e| old.unreadable(&e))?;
            if !is_ours(header.and_then(|header| header.served_by())) {
                continue;
            }
            let new = self.path(file);
            // If the new name exists, the old log stays and its clients are refused.
            if let Err(e) = renameat_with(CWD, &old.path, CWD, &new, RenameFlags::NOREPLACE) {
                tracing::warn!(event = "export", "cannot rename {}: {e}", old.path.display());
            }
        }
        Ok(())
    }

    /// Whether the LUN with these numbers may still be attached, which makes ours a copy. An image
    /// cannot be looked up by number, but its file system can.
    fn may_be_attached(&self, storage: &str) -> bool {
        let numbers =
            storage.split_once('-').map(|(device, inode)| (parse_hex(device), parse_hex(inode)));
        let Some((Some(device), Some(inode))) = numbers else { return true };
        let (major, minor) = (major(device), minor(device));
        if inode == 0 {
            let lun = PathBuf::from(format!("/dev/block/{major}:{minor}"));
            return self.may_be_on(&lun);
        }
        // On btrfs and overlayfs, files have anonymous device numbers that differ from the mount's.
        let is_match = |mount: &Mount| mount.device == (major, minor);
        major == 0 || mounts().map_or(true, |all| all.iter().any(is_match))
    }

    /// A LUN that fails or hangs may be the original, whose log a copy must not replay.
    fn may_be_on(&self, lun: &Path) -> bool {
        match identity_at(lun) {
            Ok(found) => found.is_some_and(|found| found.to_string() == self.volume),
            Err(e) => {
                tracing::warn!(
                    event = "export",
                    "{}; its redo logs are kept, and not used. If that is a former device of this \
                     LUN, remove the device and export again",
                    e.full_message()
                );
                true
            }
        }
    }

    fn entries(&self) -> Result<impl Iterator<Item = (String, LogLocation)> + use<>> {
        let logs = all_logs(&self.machine)?.into_iter();
        Ok(logs.filter_map(|log| Some((log.path.file_name()?.to_str()?.to_owned(), log))))
    }

    fn of_volume<'n>(&self, name: &'n str) -> Option<&'n str> {
        name.strip_prefix(&self.volume)?.strip_prefix('-')
    }
}

/// Splits a name into the file ID, and the device and inode.
fn parts(text: &str) -> Option<(FileId, &str)> {
    let (at, _) = text.match_indices('-').nth(1)?;
    Some((file_id(&text[..at])?, &text[at + 1..]))
}

fn parse_hex(text: &str) -> Option<u64> {
    u64::from_str_radix(text, 16).ok()
}

fn file_id(text: &str) -> Option<FileId> {
    let (addr, birth) = text.split_once('-')?;
    Some(FileId { addr: BlockNo(parse_hex(addr)?), birth: parse_hex(birth)? })
}

#[cfg(test)]
mod tests {
    use std::fs::{self, File};

    use super::*;
    use crate::lun::Access;
    use crate::scratch::{Scratch, with_failing};

    const FILE: FileId = FileId { addr: BlockNo(0x1f04), birth: 10 };

    /// A copy of a volume has the original's identity, and its clients found the logs of clients
    /// that were waiting for the original.
    #[test]
    fn logs_belong_to_one_lun_and_not_to_its_copies() {
        let [one, copy] = ["one", "copy"].map(|name| Scratch::image(name, 1 << 20));
        let directory = one.path().with_extension("logs");
        fs::create_dir_all(&directory).unwrap();
        let names = |image: &Scratch| {
            let lun = Source::open(image.path(), Access::ReadOnly).unwrap();
            LogPaths::new(&directory, VolumeId([7; 16]), &lun)
        };
        let [one, copy] = [&one, &copy].map(names);
        assert_ne!(one.path(FILE), copy.path(FILE));
        File::create_new(one.path(FILE)).unwrap();
        let all = |names: &LogPaths| {
            Vec::from_iter(names.all().unwrap().into_iter().map(|(file, _)| file))
        };
        assert_eq!((all(&one), all(&copy)), (vec![FILE], Vec::new()));

        // The LUN was reattached under another device number. Its clients were refused, and their
        // acknowledged writes were lost.
        let before = |storage| directory.join(format!("{}-1f06-c-{storage}", VolumeId([7; 16])));
        let [away, there] = ["fffff00-0", copy.storage()].map(before);
        File::create_new(&away).unwrap();
        File::create_new(&there).unwrap();
        copy.rename_outdated(|_| false).unwrap();
        assert!(away.exists(), "no daemon served the copy");
        one.rename_outdated(|_| true).unwrap();
        assert!(!away.exists() && there.exists());
        assert_eq!(all(&one).len(), 2);
        fs::remove_dir_all(&directory).unwrap();
    }

    /// A copy took the logs of its original while that was unreadable.
    #[test]
    fn an_unreadable_lun_may_be_the_original() {
        let image = Scratch::image("original", 1 << 20);
        let lun = Source::open(image.path(), Access::ReadOnly).unwrap();
        let may_be_on =
            |path| LogPaths::new(Path::new(""), VolumeId([7; 16]), &lun).may_be_on(path);
        assert!(!may_be_on(image.path()) && !may_be_on(Path::new("/nowhere")));
        assert!(with_failing(libc::SYS_pread64, libc::EIO, || may_be_on(image.path())));
        // The former device of a LUN that has returned under another number is offline.
        assert!(!with_failing(libc::SYS_openat, libc::ENXIO, || may_be_on(image.path())));
    }
}
