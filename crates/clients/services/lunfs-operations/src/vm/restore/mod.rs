//! `lunfs vm restore`: a VM as a backup has it. `lunfs-backup` has the data, and `in_place` the
//! return of a VM that exists.

mod in_place;

use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use lunfs_cli::vm_output::RestoredVm;
use lunfs_client::disk::Disk;
use lunfs_client::failure::require;
use lunfs_client::terminal::out::errln;
use lunfs_format::xattr::VM_XATTR;
use lunfs_sys::text::{decode, encode};
use lunfs_vm::existing;
use lunfs_vm::libvirt::{Domain, Xml};
use lunfs_vm::records::Registry;

use crate::placement;
use crate::saved_vm::SavedVm;
use crate::stored::Stored;
use crate::vm::new_domain::{NewDomain, is_free};
use crate::vm::rollback;
use crate::vm_files::is_shared;

/// The disks of a backup.
pub trait StoredDisks {
    /// Creates disks, each of which has these attributes when it gets its name.
    fn create(&self, disks: &[(&Stored, &Disk)], attributes: &[(&[u8], &str)]) -> Result<()>;

    /// Fails unless the volumes have room for what these disks lack, which need not exist yet.
    fn ensure_room(&self, disks: &[(&Stored, &Disk)]) -> Result<()>;

    /// Makes a disk equal to one of the backup, durably.
    fn overwrite(&self, stored: &Stored, disk: &Disk) -> Result<()>;
}

/// A restore.
pub struct Restore<'a> {
    /// The VM of the backup.
    pub saved: SavedVm,
    /// Its disks.
    pub data: &'a dyn StoredDisks,
    /// The directory that a user has given for new disks.
    pub to: Option<&'a Path>,
    /// It waits for no data.
    pub is_instant: bool,
}

fn old_path(stored: &Stored) -> PathBuf {
    decode(&stored.path).into()
}

fn prepared(path: &Path, stored: &Stored) -> Result<Disk> {
    placement::prepared(path, stored.size.unwrap_or(0)).with_context(|| {
        format!("cannot create {} (--to names a directory on a lunfs volume)", encode(path))
    })
}

/// Removes the disks that other VMs still share, and returns their paths in the definition. With a
/// copy, a guest would write beside its cluster.
fn take_shared(disks: &mut Vec<Stored>) -> Result<Vec<String>> {
    let mut kept = Vec::new();
    for stored in std::mem::take(disks) {
        let found = existing(&old_path(&stored))?.map(|real| Disk::find(&real)).transpose()?;
        match found {
            Some(disk) if is_shared(&disk)? && disk.serial()? == stored.serial => {
                errln!("{} is shared with other VMs, and stays as it is", stored.path);
                kept.extend(stored.named);
            }
            _ => disks.push(stored),
        }
    }
    require!(!disks.is_empty(), Unsupported, "it has no disk of its own; --as makes copies");
    Ok(kept)
}

impl Restore<'_> {
    /// Its VM, which then needs no medium that is gone.
    fn startable(&self) -> Result<SavedVm> {
        Ok(SavedVm { definition: self.saved.for_this_site("")?, ..self.saved.clone() })
    }

    /// Creates a domain. One that is `beside` its original has an identity of its own and its NICs
    /// down. Otherwise it is the one of the backup, which is gone.
    pub fn as_new_domain(&self, name: &str, is_beside: bool) -> Result<RestoredVm> {
        let mut saved = self.startable()?;
        let original = saved.name()?;
        if name != original.name {
            super::ensure_valid_name(name)?;
        }
        let mut kept = Vec::new();
        let mut uuid = None;
        if !is_beside {
            uuid = original.uuid;
            kept = take_shared(&mut saved.disks)?;
        }
        let saved = &saved;
        let domain =
            &Domain { name: name.into(), uuid: uuid.unwrap_or_else(placement::random_uuid) };
        let registry = &Registry::open()?;
        lunfs_vm::ensure_unknown(registry, domain).context("nothing was done")?;
        let new = NewDomain {
            registry,
            domain,
            saved,
            original: &original.name,
            old_disks: saved.disks.iter().map(old_path).collect(),
            to: self.to,
            keeps_tpm: true,
            test_of: None,
        };
        let place = |path: &Path, index: usize| prepared(path, &saved.disks[index]);
        let files = new.choose_files(!is_beside, place)?;
        let disks = Vec::from_iter(files.disks.iter().map(Disk::shown));
        kept.extend(disks.iter().cloned());
        let definition = if is_beside {
            Xml::parse(&new.as_clone(&files)?)?.with_links_down()
        } else {
            let text = Xml::parse(&new.with_files(&files)?)?.with_name(name);
            // The path of a drive that the backup has left out may be another VM's by now.
            let is_own = |path: &str| kept.iter().any(|own| own == path);
            rollback::without_lost(&text, |file| Ok(file.path().is_some_and(is_own)))?
        };
        let targets = Vec::from_iter(saved.disks.iter().zip(&files.disks));
        new.create(&files, definition, || self.data.create(&targets, &[(VM_XATTR, &domain.uuid)]))?;
        Ok(RestoredVm { name: domain.name.clone(), disks, ..RestoredVm::default() })
    }
}

/// Writes the state files of a domain that are missing where its definition has them on a volume.
pub fn complete_state(saved: &SavedVm) -> Result<()> {
    for state in rollback::states(saved.text()?, saved)? {
        if Disk::named_if_mounted(&state.path).is_ok_and(|it| it.is_some()) && is_free(&state.path)?
        {
            state.write()?;
        }
    }
    Ok(())
}
