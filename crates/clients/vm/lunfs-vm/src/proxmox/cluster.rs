//! The guests and the storages of a cluster of Proxmox VE.

use std::collections::BTreeMap;
use std::path::PathBuf;

use anyhow::Result;
use serde::Deserialize;

/// The input of [`guests`].
pub const GUESTS: &str = "/etc/pve/.vmlist";
/// The input of [`storages`].
pub const STORAGES: &str = "/etc/pve/storage.cfg";

/// The node of each VM and container, by its ID.
pub fn guests(list: &[u8]) -> Result<BTreeMap<u32, String>> {
    #[derive(Deserialize)]
    struct List {
        #[serde(default)]
        ids: BTreeMap<u32, Guest>,
    }
    #[derive(Deserialize)]
    struct Guest {
        #[serde(default)]
        node: String,
    }
    let list: List = serde_json::from_slice(list)?;
    Ok(list.ids.into_iter().map(|(id, guest)| (id, guest.node)).collect())
}

/// A storage that may be on a volume: one of the plugin, or a directory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Storage {
    /// Its ID.
    pub id: String,
    /// It has the type `lunfs`.
    pub is_lunfs: bool,
    /// Its directory.
    pub path: PathBuf,
    /// It may hold the disks of VMs.
    pub has_images: bool,
    /// The directory of its images, below that.
    images: String,
}

impl Storage {
    /// The file of a volume ID, if that is one of its images.
    pub fn file_of(&self, volume: &str) -> Option<PathBuf> {
        let (_, name) = volume.split_once(':').filter(|(storage, _)| *storage == self.id)?;
        // The ID of a linked clone has its base in front.
        let mut parts = name.rsplit('/');
        let (file, owner) = (parts.next()?, parts.next()?.parse::<u32>().ok()?);
        Some(self.images().join(owner.to_string()).join(file))
    }

    /// The usual path of the image of a CD, if the volume ID is of this storage.
    pub fn iso_of(&self, volume: &str) -> Option<PathBuf> {
        let (_, name) = volume.split_once(':').filter(|(storage, _)| *storage == self.id)?;
        Some(self.path.join("template").join(name))
    }

    /// The directory of its images.
    pub fn images(&self) -> PathBuf {
        self.path.join(&self.images)
    }
}

/// Whether the list has a storage of any type. `local` exists without an entry.
pub fn has_storage(text: &str, id: &str) -> bool {
    let sections = text.lines().filter(|line| line.starts_with(char::is_alphabetic));
    id == "local"
        || sections.filter_map(|line| line.split_once(':')).any(|(_, own)| own.trim() == id)
}

/// The storages that may be on a volume.
pub fn storages(text: &str) -> Vec<Storage> {
    let (mut all, mut is_wanted) = (Vec::<Storage>::new(), false);
    for line in text.lines().filter(|line| !line.trim_start().starts_with('#')) {
        let (key, value) = line.trim().split_once(char::is_whitespace).unwrap_or_default();
        if line.starts_with(|first: char| !first.is_whitespace()) {
            let (kind, id) = line.split_once(':').unwrap_or_default();
            is_wanted = matches!(kind, "lunfs" | "dir");
            all.extend(is_wanted.then(|| Storage {
                id: id.trim().into(),
                is_lunfs: kind == "lunfs",
                path: PathBuf::new(),
                has_images: true,
                images: "images".into(),
            }));
        } else if let Some(storage) = all.last_mut().filter(|_| is_wanted) {
            let mut dirs = value.split([',', ';', ' ']);
            match (key, dirs.find_map(|dir| dir.strip_prefix("images="))) {
                ("path", _) => storage.path = value.trim().into(),
                ("content", _) => storage.has_images = value.contains("images"),
                ("content-dirs", Some(dir)) => storage.images = dir.trim_matches('/').into(),
                _ => {}
            }
        }
    }
    all.retain(|storage| storage.path.is_absolute());
    all
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_volume_is_found_in_its_storage_only() {
        let text = "dir: local\n\tpath /var/lib/vz\n\nnfs: nas\n\tpath /mnt/pve/nas\n\n\
            lunfs: ds1\n\t#path /old\n\tpath /mnt/ds 1\n\tshared\n\
            \tcontent-dirs iso=a,images=/b/c\n";
        let all = storages(text);
        let file = |volume| all.iter().find_map(|storage| storage.file_of(volume));
        assert_eq!(file("ds1:9/base-9-x.raw/7/d.raw"), Some("/mnt/ds 1/b/c/7/d.raw".into()));
        assert_eq!(file("local:7/d.raw"), Some("/var/lib/vz/images/7/d.raw".into()));
        for foreign in ["nas:7/d.raw", "ds1:iso/a.iso", "ds1:../d.raw", "ds1:d.raw", "/dev/sdb"] {
            assert_eq!(file(foreign), None, "{foreign}");
        }
    }

    #[test]
    fn a_cluster_without_guests_has_no_list_of_them() {
        assert!(guests(br#"{"version": 1}"#).unwrap().is_empty());
        let list = br#"{"ids": {"100": {"node": "pve2", "type": "lxc", "version": 3}}}"#;
        assert_eq!(guests(list).unwrap(), [(100, "pve2".into())].into());
    }
}
