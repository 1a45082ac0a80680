//! Finds the paths of a block device in sysfs: the disks below a multipath map, or the disk itself.

use crate::sys::sysfs::{attribute, multipath_name, wwid};
use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use super::protocol::{TRANSFER_MAX, Transport};
use super::scsi::sg::SgDevice;
use super::{multipath, nvme};

/// The paths to a LUN, which may change at any time. No method sends a command or blocks.
pub trait Topology {
    /// Names the present paths. A path that was removed and added again has a new name.
    fn list(&self) -> Vec<PathName>;
    /// The transport of one of them.
    fn transport(&self, path: &PathName) -> Box<dyn Transport>;
    /// Its connections to the array.
    fn ports(&self, path: &PathName) -> Vec<Port>;
    /// The name of its initiator, if it is an iSCSI session.
    fn initiator_name(&self, _path: &PathName) -> Option<String> {
        None
    }
    /// Whether the kernel has removed the whole device.
    fn is_removed(&self) -> bool;
}

/// Identifies a path.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct PathName {
    /// The kernel's name of the disk, such as `sda`. It is reused after a removal.
    pub device: String,
    /// The inode of its sysfs directory, which is not.
    pub instance: u64,
}

/// One connection to the array: a SCSI disk or an NVMe controller.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Port {
    /// The kernel's name, such as `sda` or `nvme0`.
    pub name: String,
    /// The kernel's state, or that of the array's port if it is closed.
    pub state: String,
    pub(super) access: Access,
    /// The commands that ended with any other status than success.
    pub(super) errors: Option<u32>,
}

/// The use of a connection, from best to worst: its ALUA or ANA state.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Access {
    Optimized,
    NonOptimized,
    /// Connected, but it carries no data.
    Standby,
    /// In a failover.
    Changing,
    /// Not connected.
    Down,
}

impl Port {
    /// From the kernel's names for the state of the connection and for its access state.
    pub(super) fn new(name: String, state: &str, access: &str) -> Port {
        let is_closed = matches!(access, "unavailable" | "offline" | "persistent-loss");
        let shown = if is_connected(state) && is_closed { access } else { state };
        let access = match access {
            _ if !is_connected(state) => Access::Down,
            "active/non-optimized" | "non-optimized" => Access::NonOptimized,
            "transitioning" | "change" => Access::Changing,
            _ if is_closed || matches!(access, "standby" | "inaccessible") => Access::Standby,
            _ => Access::Optimized,
        };
        Port { name, state: shown.into(), access, errors: None }
    }

    /// Whether it works, or stands by.
    pub fn is_up(&self) -> bool {
        is_connected(&self.state)
    }
}

/// SCSI calls a working path running, or quiesce during a short pause; NVMe calls it live.
fn is_connected(state: &str) -> bool {
    matches!(state, "running" | "quiesce" | "live")
}

/// A block device in sysfs.
#[derive(Clone)]
pub struct Sysfs {
    dir: PathBuf,
    instance: Option<u64>,
    /// Read once: after a failed read, a multipath map would pass for its own only path.
    is_map: bool,
    /// The most bytes that the kernel passes in one command.
    pub(super) transfer_max: usize,
}

impl Sysfs {
    /// The device with this directory, such as `/sys/block/sda`.
    pub fn at(dir: PathBuf) -> Sysfs {
        let dir = fs::canonicalize(&dir).unwrap_or(dir);
        let limit = attribute(&dir, "queue/max_hw_sectors_kb").and_then(|kb| kb.parse().ok());
        let transfer_max = limit.map_or(TRANSFER_MAX, |kb: usize| kb.saturating_mul(1024));
        Sysfs { instance: instance(&dir), is_map: wwid(&dir).is_some(), dir, transfer_max }
    }

    /// The device with this number, or why it is not a whole LUN.
    pub fn of(number: u64) -> Result<Sysfs, String> {
        let (major, minor) = (libc::major(number), libc::minor(number));
        let dir = fs::canonicalize(format!("/sys/dev/block/{major}:{minor}"))
            .map_err(|e| format!("sysfs does not describe it: {e}"))?;
        let device = Sysfs::at(dir);
        if device.dir.join("partition").exists() {
            return Err("it is a partition, and a reservation covers a whole LUN".into());
        }
        if device.dir.join("dm").exists() && !device.is_map {
            return Err("it is a device-mapper device other than a whole multipath map".into());
        }
        if is_nvme(&device.dir) {
            return nvme::sysfs::ensure_fabric(&device.dir).map(|()| device);
        }
        // The kernel leaves this page out for disks, such as USB sticks, that may hang on it.
        let is_scsi = |disk: &PathBuf| disk.join("device/vpd_pg83").exists();
        let disks = device.disks();
        if disks.iter().any(|disk| is_nvme(disk)) {
            return Err("it is a multipath map over NVMe, and lunfs needs the kernel's own NVMe \
                        multipath (nvme_core.multipath=Y)"
                .into());
        }
        if !disks.is_empty() && !disks.iter().any(is_scsi) {
            return Err("it is not a SCSI LUN or an NVMe namespace".into());
        }
        Ok(device)
    }

    /// The connections of all its paths. Images and virtio disks have none.
    pub fn ports(&self) -> Vec<Port> {
        self.disks().iter().flat_map(|disk| ports_of(disk)).collect()
    }

    /// Says so, with the remedy, if the device fails I/O once all its paths have been down for some
    /// time. Blocks while multipathd answers.
    pub fn queueing_warning(&self) -> Option<String> {
        let (limit, remedy) = match self.nvme_dir() {
            Some(dir) => nvme::sysfs::queueing_limit(dir)?,
            None if self.dir.join("device/scsi_disk").exists() => (
                "without a multipath map, Linux fails I/O after some time".into(),
                "Put the LUN under dm-multipath with `no_path_retry queue`, also with one path",
            ),
            None => multipath::queueing_limit(&multipath_name(&self.dir)?)?,
        };
        Some(format!(
            "{limit} while all paths are down. A longer outage stops every host that writes, with \
             its guests; synced data is safe. {remedy}"
        ))
    }

    /// The name under /dev/mapper and the WWID, if this is a multipath map.
    pub(super) fn map(&self) -> Option<(String, String)> {
        multipath_name(&self.dir).zip(wwid(&self.dir))
    }

    /// Its directory, if it is an NVMe namespace.
    pub(super) fn nvme_dir(&self) -> Option<&Path> {
        is_nvme(&self.dir).then_some(&self.dir)
    }

    fn disk(&self, path: &PathName) -> PathBuf {
        let slave = self.dir.join("slaves").join(&path.device);
        if slave.exists() { slave } else { self.dir.clone() }
    }

    fn disks(&self) -> Vec<PathBuf> {
        if !self.is_map {
            return vec![self.dir.clone()];
        }
        let slaves = fs::read_dir(self.dir.join("slaves")).into_iter().flatten().flatten();
        let mut disks: Vec<PathBuf> = slaves.map(|slave| slave.path()).collect();
        disks.sort();
        disks
    }
}

impl Topology for Sysfs {
    fn list(&self) -> Vec<PathName> {
        // The name of a removed device may belong to another one by now.
        let disks = if self.is_removed() { Vec::new() } else { self.disks() };
        let name =
            |disk: &PathBuf| Some(PathName { device: name(disk)?, instance: instance(disk)? });
        disks.iter().filter_map(name).collect()
    }

    fn transport(&self, path: &PathName) -> Box<dyn Transport> {
        let node = Path::new("/dev").join(&path.device);
        match is_nvme(&self.dir) {
            true => Box::new(nvme::Namespace::new(node)),
            false => Box::new(SgDevice::new(node)),
        }
    }

    fn ports(&self, path: &PathName) -> Vec<Port> {
        ports_of(&self.disk(path))
    }

    fn initiator_name(&self, path: &PathName) -> Option<String> {
        // The disk is `sessionN/targetH:C:T/H:C:T:L`.
        let device = fs::canonicalize(self.disk(path).join("device")).ok()?;
        let session = device.ancestors().nth(2)?;
        attribute(&session.join("iscsi_session").join(session.file_name()?), "initiatorname")
    }

    fn is_removed(&self) -> bool {
        match fs::metadata(&self.dir) {
            Ok(dir) => Some(dir.ino()) != self.instance,
            // The host self-fences if its device is removed, so no other error counts.
            Err(e) => e.kind() == std::io::ErrorKind::NotFound && self.instance.is_some(),
        }
    }
}

fn ports_of(disk: &Path) -> Vec<Port> {
    if is_nvme(disk) {
        return nvme::sysfs::ports(disk);
    }
    let (Some(name), Some(state)) = (name(disk), attribute(disk, "device/state")) else {
        return Vec::new();
    };
    let access = attribute(disk, "device/access_state").unwrap_or_default();
    let errors = attribute(disk, "device/ioerr_cnt")
        .and_then(|count| u32::from_str_radix(count.strip_prefix("0x")?, 16).ok());
    vec![Port { errors, ..Port::new(name, &state, &access) }]
}

/// The kernel's name of the device with this directory.
pub(super) fn name(dir: &Path) -> Option<String> {
    Some(dir.file_name()?.to_str()?.to_owned())
}

fn instance(dir: &Path) -> Option<u64> {
    Some(fs::metadata(dir).ok()?.ino())
}

fn is_nvme(dir: &Path) -> bool {
    dir.join("nsid").exists()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::scratch::{with_failing, without_descriptors};

    #[test]
    fn a_standby_port_is_up_and_an_unavailable_one_is_not() {
        for (state, access, shown, expected) in [
            ("running", "", "running", Access::Optimized),
            ("running", "active/non-optimized", "running", Access::NonOptimized),
            ("running", "standby", "running", Access::Standby),
            ("running", "unavailable", "unavailable", Access::Standby),
            ("blocked", "unavailable", "blocked", Access::Down),
            ("live", "change", "live", Access::Changing),
            ("connecting", "optimized", "connecting", Access::Down),
        ] {
            let port = Port::new("a".into(), state, access);
            assert_eq!((&port.state[..], port.access), (shown, expected));
            assert_eq!(port.is_up(), ["running", "live"].contains(&shown));
        }
    }

    #[test]
    fn a_map_that_cannot_be_examined_is_neither_removed_nor_a_path() {
        let dir = std::env::temp_dir().join(format!("lunfs-map-sysfs-{}", std::process::id()));
        fs::create_dir_all(dir.join("dm")).unwrap();
        fs::write(dir.join("dm/uuid"), "mpath-1\n").unwrap();
        let map = Sysfs::at(dir.clone());
        let is_removed = with_failing(libc::SYS_statx, libc::ENOMEM, || map.is_removed());
        assert_eq!((is_removed, without_descriptors(|| map.list().len())), (false, 0));
        fs::remove_dir_all(&dir).unwrap();
        assert!(map.is_removed());
    }
}
