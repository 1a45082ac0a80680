//! What a recovery point or a snapshot of a VM holds besides its disks, and what becomes of that at
//! another site.

use std::path::Path;

use anyhow::{Context, Result};
use flate2::Compression;
use flate2::read::GzDecoder;
use flate2::write::GzEncoder;
use lunfs_client::disk::Disk;
use lunfs_client::failure::require;
use lunfs_client::terminal::out::errln;
use lunfs_mover::plan::hash;
use lunfs_mover::points::{self, VmName};
use lunfs_paths::series;
use lunfs_rules::residence::SentRecord;
use lunfs_sys::text::decode;
use lunfs_vm::libvirt::copy::{NewFiles, StatePaths};
use lunfs_vm::libvirt::{self, TpmState, Xml};
use lunfs_vm::proxmox::config::{Config, Drive};
use lunfs_vm::{Attachment, File, Role, proxmox};
use serde::{Deserialize, Serialize};

use crate::placement;
use crate::stored::{CONFIG, DEFINITION, Definition, Stored};

/// A VM as it was at a snapshot.
#[derive(Clone, Serialize, Deserialize)]
pub struct SavedVm {
    /// What it has besides its disks.
    pub definition: Definition,
    /// How that names each disk.
    pub disks: Vec<Stored>,
    /// The guest's file systems were frozen. Only the snapshot of a VM stores that.
    #[serde(default)]
    pub is_frozen: bool,
    /// Its record. Only a recovery point has that, and none of 0.7.0.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub record: Option<SentRecord>,
}

/// Whether this machine has a file. One that cannot be looked up is of no use to a VM either.
fn is_there(path: &str) -> bool {
    series::real(decode(path).as_ref()).is_ok_and(|real| real.exists())
}

impl SavedVm {
    /// The form in which a recovery point stores it.
    pub fn encode(&self) -> Result<Vec<u8>> {
        let mut packed = GzEncoder::new(Vec::new(), Compression::default());
        std::io::Write::write_all(&mut packed, &serde_json::to_vec(self)?)?;
        Ok(packed.finish()?)
    }

    /// The VM of the point whose first disk this is, if it has one.
    pub fn of_point(first: &Disk, snapshot: &str) -> Result<Option<SavedVm>> {
        let packed = points::definition(first, snapshot)?;
        let unpack = || {
            let mut text = Vec::new();
            std::io::copy(&mut GzDecoder::new(&packed[..]), &mut text)?;
            anyhow::Ok(serde_json::from_slice(&text)?)
        };
        (!packed.is_empty()).then(unpack).transpose().with_context(|| {
            format!("the definition in {}@{snapshot} is damaged: use another point", first.shown())
        })
    }

    fn key(&self) -> &'static str {
        if self.definition.vmid.is_some() { CONFIG } else { DEFINITION }
    }

    /// Its XML or its configuration.
    pub fn text(&self) -> Result<&str> {
        self.definition.text(self.key())?.context("the VM has no definition")
    }

    /// Its name and its UUID.
    pub fn name(&self) -> Result<VmName> {
        let text = self.text()?;
        Ok(match self.definition.vmid {
            Some(vmid) => VmName { name: proxmox::name_of(vmid), uuid: Config(text).uuid() },
            None => VmName {
                name: self.definition.name.clone(),
                uuid: Some(Xml::parse(text)?.uuid()).filter(|uuid| !uuid.is_empty()),
            },
        })
    }

    /// Its definition, which then needs no CD that this site lacks, and tells the guest that it has
    /// gone back in time.
    pub(crate) fn for_this_site(&self, snapshot: &str) -> Result<Definition> {
        let name = &self.definition.name;
        let text = match self.definition.vmid {
            None => Xml::parse(self.text()?)?.with_optional_media(|file| {
                let is_there = is_there(file);
                if !is_there {
                    errln!("{name} starts without its medium {file}, which this site lacks");
                }
                is_there
            }),
            Some(_) => {
                let storages = proxmox::storages()?.unwrap_or_default();
                Config(self.text()?).without_missing_media(|Drive { volume, .. }| {
                    let iso = storages.iter().find_map(|storage| storage.iso_of(volume));
                    let is_there = iso.as_deref().unwrap_or(Path::new(volume)).exists();
                    if !is_there {
                        errln!("{name} starts without its medium {volume}, which this site lacks");
                    }
                    is_there
                })
            }
        };
        let mut definition = self.definition.clone();
        let text = match definition.vmid {
            None => Xml::parse(&text)?.with_generation(hash(snapshot)),
            Some(_) => text,
        };
        definition.files.insert(self.key().into(), text.into_bytes());
        Ok(definition)
    }

    /// Its text for this site: on these disks, which take the places of its own, and with its state
    /// in these files.
    pub fn on(&self, disks: &[Disk], state: StatePaths, snapshot: &str) -> Result<String> {
        require!(
            !disks.is_empty() && disks.len() == self.disks.len(),
            Invalid,
            "the definition has other disks than its recovery point"
        );
        let definition = self.for_this_site(snapshot)?;
        let text = definition.text(self.key())?.context("the VM has no definition")?;
        let pairs = Vec::from_iter(self.disks.iter().zip(disks));
        if let Some(vmid) = definition.vmid {
            return placement::config_on(text, vmid, &pairs, hash(snapshot));
        }
        let mut text = text.to_owned();
        if matches!(Xml::parse(&text)?.tpm_state(), Some(TpmState::InDirectory(_))) {
            text = Xml::parse(&text)?
                .with_state(&StatePaths { variables: None, tpm: state.tpm.clone() });
        }
        let disks = pairs.iter().map(|(old, new)| placement::in_place_of(old, new.shown()));
        let StatePaths { variables, tpm } = state;
        let files = NewFiles { disks: disks.collect(), variables, tpm, keeps_shared: false };
        Ok(Xml::parse(&text)?.of_copy(&files))
    }

    /// The paths of the disks that it writes besides these. Here, they may be another VM's.
    pub fn unsent(&self, text: &str, disks: &[Disk]) -> Result<Vec<String>> {
        if self.definition.vmid.is_some() {
            return Ok(Vec::new());
        }
        let path_of = |file: File| match file.attachment {
            Attachment::Export(path) | Attachment::Direct(path) | Attachment::Device(path) => {
                Some(path).filter(|path| file.is_written && path.starts_with('/'))
            }
            _ => None,
        };
        let paths = Xml::parse(text)?.files().into_iter().filter_map(path_of);
        Ok(paths.filter(|path| disks.iter().all(|disk| disk.shown() != *path)).collect())
    }

    /// The files that it has left behind, and without which it cannot start on this machine.
    /// Proxmox VE starts without the drives that were left out.
    pub fn lacks(&self, text: &str) -> Result<Vec<String>> {
        if self.definition.vmid.is_some() {
            return Ok(Vec::new());
        }
        // A machine that only stores replicas needs no firmware.
        let is_needed = |file: &File| match file.role {
            Role::Disk | Role::Backing => !file.is_optional,
            Role::Other => libvirt::has_run(),
            Role::Medium | Role::Variables | Role::Tpm => false,
        };
        let lacking = |file: File| match (file.attachment, file.stored_as) {
            (Attachment::Export(path) | Attachment::Direct(path), _) => {
                (!is_there(&path)).then_some(path)
            }
            (Attachment::Device(path), _) if path.starts_with('/') => {
                (!Path::new(&path).exists()).then_some(path)
            }
            (Attachment::Undefined, Some((pool, volume))) => Some(format!("{pool}/{volume}")),
            _ => None,
        };
        let files = Xml::parse(text)?.files().into_iter();
        Ok(files.filter(is_needed).filter_map(lacking).collect())
    }
}
