//! The configuration of a VM that Proxmox VE has, and that of its restored copy.
//!
//! As in `vzdump`, only the current state counts: no snapshots, pending changes or unused disks.

use std::collections::{BTreeMap, BTreeSet};

const BUSES: [&str; 6] = ["ide", "sata", "scsi", "virtio", "efidisk", "tpmstate"];
/// The keys of a state that a copy does not have, without their numbers.
const TRANSIENT: [&str; 8] = [
    "lock",
    "parent",
    "unused",
    "snaptime",
    "vmstate",
    "runningmachine",
    "runningcpu",
    "running-nets-host-mtu",
];

/// The text of `/etc/pve/qemu-server/VMID.conf`.
#[derive(Clone, Copy)]
pub struct Config<'t>(pub &'t str);

/// What a backup does with a drive.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DriveKind {
    /// It holds it: a disk, the EFI disk or the state of the TPM.
    Disk,
    /// It leaves it out, because of `backup=0`.
    Excluded,
    /// Proxmox VE generates it at each start.
    CloudInit,
    /// A CD-ROM.
    Medium,
}

/// A line such as `scsi0: ds1:100/vm-100-disk-0.raw,size=8G`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Drive<'t> {
    /// As in `scsi0`.
    pub key: &'t str,
    /// A volume ID or a path.
    pub volume: &'t str,
    /// What a backup does with it.
    pub kind: DriveKind,
}

/// What differs in a copy.
pub struct VmCopy<'a> {
    /// Its ID.
    pub vmid: u32,
    /// The volume of each drive, by its key. Other disks become comments.
    pub volumes: &'a BTreeMap<String, String>,
    /// Tells the guest that it has gone back in time.
    pub generation: u128,
    /// Its original may still exist.
    pub is_beside: bool,
}

pub(super) fn entry(line: &str) -> Option<(&str, &str)> {
    let (key, value) = line.split_once(':').filter(|_| !line.starts_with('#'))?;
    Some((key, value.trim()))
}

pub(super) fn without_number(key: &str) -> &str {
    key.trim_end_matches(|last: char| last.is_ascii_digit())
}

/// The value of one of these keys in `a=1,b=2`. The empty key is a value without one.
fn property<'t>(list: &'t str, keys: &[&str]) -> Option<&'t str> {
    let pairs = list.split(',').map(|part| part.split_once('=').unwrap_or(("", part)));
    pairs.filter(|(key, _)| keys.contains(key)).map(|(_, value)| value).next()
}

fn storage_of(volume: &str) -> Option<&str> {
    let (storage, _) = volume.split_once(':').filter(|_| !volume.starts_with('/'))?;
    Some(storage)
}

/// The line `meta` without the identity that is unique in a cluster.
pub(super) fn meta_of_copy(list: &str) -> Option<String> {
    let is_kept = |part: &&str| !part.starts_with("uid=") && !part.starts_with("rtime=");
    let kept = Vec::from_iter(list.split(',').filter(is_kept)).join(",");
    if kept.is_empty() { None } else { Some(format!("meta: {kept}")) }
}

/// A number as a UUID.
pub(super) fn as_uuid(number: u128) -> String {
    let hex = format!("{number:032x}");
    [0..8, 8..12, 12..16, 16..20, 20..32].map(|range| &hex[range]).join("-")
}

pub(super) fn is_off(value: &str) -> bool {
    ["0", "no", "off", "false"].iter().any(|off| value.eq_ignore_ascii_case(off))
}

impl<'t> Drive<'t> {
    pub(super) fn of(line: &'t str) -> Option<Drive<'t>> {
        let (key, value) = entry(line).filter(|(key, _)| BUSES.contains(&without_number(key)))?;
        // One that is not understood counts as a disk, and fails its backup.
        let volume = property(value, &["", "file", "volume"]).unwrap_or(value);
        let stem = volume.rsplit([':', '/']).next()?.split('.').next()?;
        let owner = stem.strip_prefix("vm-").and_then(|rest| rest.strip_suffix("-cloudinit"));
        let kind = if owner.is_some_and(|owner| owner.parse::<u32>().is_ok()) {
            DriveKind::CloudInit
        } else if property(value, &["media"]) == Some("cdrom") || volume == "none" {
            DriveKind::Medium
        } else if property(value, &["backup"]).is_some_and(is_off) {
            DriveKind::Excluded
        } else {
            DriveKind::Disk
        };
        Some(Drive { key, volume, kind })
    }

    /// The ID of its storage, unless it is given by a path.
    pub fn storage(&self) -> Option<&'t str> {
        storage_of(self.volume)
    }

    fn file_name(&self) -> &'t str {
        self.volume.rsplit([':', '/']).next().unwrap_or_default()
    }
}

impl<'t> Config<'t> {
    pub(super) fn lines(self) -> impl Iterator<Item = &'t str> {
        self.0.lines().take_while(|line| !line.starts_with('[')).filter(|line| !line.is_empty())
    }

    /// The value of a key.
    pub fn value(self, wanted: &str) -> Option<&'t str> {
        self.lines().filter_map(entry).filter(|(key, _)| *key == wanted).last().map(|(_, to)| to)
    }

    /// The UUID that its guest sees.
    pub fn uuid(self) -> Option<String> {
        property(self.value("smbios1")?, &["uuid"]).map(str::to_lowercase)
    }

    /// Whether it has a guest agent that may freeze the file systems.
    pub fn may_freeze(self) -> bool {
        let agent = self.value("agent").unwrap_or_default();
        let freezes = property(agent, &["freeze-fs", "freeze-fs-on-backup", "guest-fsfreeze"]);
        property(agent, &["", "enabled"]).is_some_and(|on| !on.is_empty() && !is_off(on))
            && !freezes.is_some_and(is_off)
    }

    /// Its drives.
    pub fn drives(self) -> impl Iterator<Item = Drive<'t>> {
        self.lines().filter_map(Drive::of)
    }

    /// The drives that a backup holds.
    pub fn disks(self) -> impl Iterator<Item = Drive<'t>> {
        self.drives().filter(|drive| drive.kind == DriveKind::Disk)
    }

    /// A distinct file name for each disk of a copy with the ID `new`, by its key. A disk of the
    /// VM `old` keeps its name, apart from that ID.
    pub fn file_names(self, old: u32, new: u32) -> BTreeMap<&'t str, String> {
        let prefix =
            if self.value("template").is_some_and(|on| !is_off(on)) { "base" } else { "vm" };
        let (mut names, mut taken) = (BTreeMap::new(), BTreeSet::new());
        for disk in self.disks() {
            let own = ["vm", "base"].into_iter().find_map(|prefix| {
                let rest = disk.file_name().strip_prefix(&format!("{prefix}-{old}-"))?;
                Some(format!("{prefix}-{new}-{rest}"))
            });
            names.extend(own.filter(|name| taken.insert(name.clone())).map(|own| (disk.key, own)));
        }
        let all = (0..).map(|number: u32| format!("{prefix}-{new}-disk-{number}.raw"));
        let others = Vec::from_iter(self.disks().filter(|disk| !names.contains_key(disk.key)));
        let free = all.filter(|name| !taken.contains(name));
        names.extend(others.iter().map(|disk| disk.key).zip(free));
        names
    }

    /// The text for a copy.
    pub fn of_copy(self, copy: &VmCopy<'_>) -> String {
        let line_of = |line: &str| match (Drive::of(line), entry(line)) {
            (Some(drive), _) if drive.kind != DriveKind::Medium => {
                Some(match copy.volume_of(drive) {
                    Some(new) => line.replacen(drive.volume, &new, 1),
                    // Two VMs must not have one disk.
                    None => format!("#{line}"),
                })
            }
            (_, Some((key, _))) if TRANSIENT.contains(&without_number(key)) => None,
            (_, Some(("meta", list))) if copy.is_beside => meta_of_copy(list),
            (_, Some(("vmgenid", old))) if old != "0" => {
                Some(format!("vmgenid: {}", as_uuid(copy.generation)))
            }
            _ => Some(line.into()),
        };
        self.lines().filter_map(line_of).map(|line| line + "\n").collect()
    }
}

impl VmCopy<'_> {
    fn volume_of(&self, drive: Drive<'_>) -> Option<String> {
        if drive.kind != DriveKind::CloudInit {
            return self.volumes.get(drive.key).cloned();
        }
        let mut storages = self.volumes.values().filter_map(|volume| storage_of(volume));
        let own = storages.clone().find(|storage| Some(*storage) == drive.storage());
        let (storage, vmid) = (own.or(storages.next())?, self.vmid);
        let format = if drive.volume.ends_with(".qcow2") { "qcow2" } else { "raw" };
        Some(format!("{storage}:{vmid}/vm-{vmid}-cloudinit.{format}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TEXT: &str = "#scsi9%3A a note\nagent: 1\nefidisk0: ds1:7/vm-7-disk-0.raw,size=528K\n\
        ide0: local-lvm:vm-7-cloudinit,media=cdrom\nide2: ds1:iso/a.iso,media=cdrom\n\
        lock: backup\nparent: one\nscsi0: discard=on,file=ds2:7/vm-7-disk-0.raw\n\
        scsi1: ds1:9/vm-9-disk-1.raw\nscsi2: /dev/disk/by-id/a:b,backup=no\nscsihw: pvscsi\n\
        tpmstate0: ds1:7/vm-7-disk-1.raw\nunused0: ds1:7/vm-7-disk-5.raw\nvmgenid: 1-2\n\n\
        [PENDING]\nscsi3: ds1:7/vm-7-disk-6.raw\n\n[one]\nagent: 0\n";

    #[test]
    fn a_copy_has_only_disks_of_its_own_and_no_state_of_the_original() {
        let names = Config(TEXT).file_names(7, 8).into_iter();
        let volumes = &names.map(|(key, name)| (key.into(), format!("ds9:8/{name}"))).collect();
        assert_eq!(
            Config(TEXT).of_copy(&VmCopy { vmid: 8, volumes, generation: 10, is_beside: true }),
            "#scsi9%3A a note\nagent: 1\nefidisk0: ds9:8/vm-8-disk-0.raw,size=528K\n\
             ide0: ds9:8/vm-8-cloudinit.raw,media=cdrom\nide2: ds1:iso/a.iso,media=cdrom\n\
             scsi0: discard=on,file=ds9:8/vm-8-disk-2.raw\nscsi1: ds9:8/vm-8-disk-3.raw\n\
             #scsi2: /dev/disk/by-id/a:b,backup=no\nscsihw: pvscsi\n\
             tpmstate0: ds9:8/vm-8-disk-1.raw\nvmgenid: 00000000-0000-0000-0000-00000000000a\n"
        );
    }

    #[test]
    fn a_guest_is_frozen_only_if_its_agent_is_on_and_may() {
        for (text, wanted) in [
            (TEXT, true),
            ("agent: type=isa,enabled=1", true),
            ("agent: 1,freeze-fs-on-backup=0", false),
            ("agent: 0,freeze-fs=1", false),
            ("agent: fstrim_cloned_disks=1", false),
            ("name: agent", false),
        ] {
            assert_eq!(Config(text).may_freeze(), wanted, "{text}");
        }
    }
}
