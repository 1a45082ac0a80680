//! The VM that a file belongs to.
//!
//! Each disk and state file that only one VM may write has the UUID of that VM in an attribute. It
//! settles which of two definitions is right, and protects a disk whose record is out of reach. A
//! file is free again once the record of its VM no longer names it.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use lunfs_client::failure::{refuse, require};
use lunfs_format::xattr::SHARED_XATTR;
use lunfs_paths::resolve;
use lunfs_rules::advice;
use lunfs_rules::census::KnownVm;
use lunfs_rules::vm_record::Phase;
use lunfs_sys::text::encode;
use rustix::io::Errno;

use super::attribute;
pub(super) use super::attribute::on_volume;
pub use super::attribute::{of, release, set};
use super::census::Everyone;
use super::registry::Registry;
use crate::attach::backing::is_on_volume;
use crate::users::{Users, identity};
use crate::vm::existing;

/// Whether all disks of a VM exist, and none names another VM.
pub(super) fn is_complete(vm: &KnownVm) -> Result<bool> {
    for path in &vm.disks {
        let Some(real) = existing(path.as_ref())? else { return Ok(false) };
        if is_on_volume(path) && of(&real)?.is_some_and(|owner| owner != vm.uuid) {
            return Ok(false);
        }
    }
    Ok(true)
}

/// The files that only this VM may write, and that do not name it yet.
pub fn unclaimed(vm: &KnownVm) -> Result<Vec<PathBuf>> {
    let mut all = Vec::new();
    if vm.uuid.is_empty() {
        return Ok(all);
    }
    for path in &vm.exclusive {
        let Some(real) = on_volume(path)? else { continue };
        if of(&real)?.as_ref() != Some(&vm.uuid) && attribute::read(&real, SHARED_XATTR)?.is_none()
        {
            all.push(real);
        }
    }
    Ok(all)
}

/// Another VM that writes a file. Looking a disk up delays its guest, so only those of the VM that
/// the file names are, and those that have its name.
fn rival<'v>(others: &'v [KnownVm], real: &Path) -> Result<Option<&'v KnownVm>> {
    let owner = of(real)?;
    let wanted = identity(real)?;
    for other in others {
        for path in other.exclusive.iter().map(Path::new) {
            let may_be =
                owner.as_ref() == Some(&other.uuid) || path.file_name() == real.file_name();
            if may_be && identity(path)? == wanted {
                return Ok(Some(other));
            }
        }
    }
    Ok(None)
}

/// Fails if another VM writes one of these files of a VM.
pub fn ensure_free(everyone: &Everyone, vm: &KnownVm, files: &[PathBuf]) -> Result<()> {
    let mut others = everyone.except(&vm.uuid);
    others.retain(|other| other.uuid != vm.uuid);
    for real in files {
        let Some(other) = rival(&others, real)? else { continue };
        refuse!(
            Busy,
            "{} writes {} too. If {name} is meant as a copy, undefine it without its storage, and \
             use `lunfs vm clone`. If the file is to change its VM, run {take}",
            other.name,
            encode(real),
            name = vm.name,
            take = advice!("lunfs vm add --take-disks {}", vm.name)
        );
    }
    Ok(())
}

/// Makes the files of a VM name it, whichever VM has had them.
pub fn take(vm: &KnownVm) -> Result<()> {
    unclaimed(vm)?.iter().try_for_each(|real| set(real, &vm.uuid))
}

/// The same for the disks that a running VM has now, but not those of its next start.
pub(super) fn take_disks_in_use(vm: &KnownVm) -> Result<()> {
    let exclusive = vm.exclusive.intersection(&vm.disks).cloned().collect();
    take(&KnownVm { exclusive, ..vm.clone() }).with_context(|| vm.name.clone())
}

/// Fails if a VM uses a disk that a command is about to delete, roll back or shrink. The caller has
/// resolved its path.
pub fn ensure_unused(registry: &Registry, path: &Path) -> Result<()> {
    let found = match rustix::fs::stat(path) {
        // No VM can start with a missing or a damaged disk.
        Err(Errno::NOENT | Errno::NOTDIR | Errno::UCLEAN) => return Ok(()),
        found => found.with_context(|| format!("cannot access {}", encode(path)))?,
    };
    let cure = "--ignore-vm overrides that";
    let unknown = || format!("cannot tell whether a VM uses {}; {cure}", encode(path));
    let everyone = Everyone::read(registry).with_context(unknown)?;
    require!(everyone.failures.is_empty(), Failed, "{}: {}", unknown(), everyone.failures[0]);
    let users = Users::of(&everyone.except("")).with_context(unknown)?;
    if let Some(user) = users.user_of_inode(found.st_dev, found.st_ino) {
        refuse!(
            Busy,
            "the VM {user} uses {}; nothing was done. Detach it first, or use `lunfs vm` or the \
             VM's manager; {cure}",
            encode(path)
        );
    }
    let Some(uuid) = of(path)? else { return Ok(()) };
    require!(
        everyone.record(&uuid).is_some(),
        Busy,
        "{} belongs to the VM {uuid}, whose record is on no volume that is up here; nothing was \
         done. If that VM is gone, {cure}",
        encode(path)
    );
    Ok(())
}

/// Whether a file names another VM than this one, which has not given it up.
pub fn is_foreign(everyone: &Everyone, uuid: &str, real: &Path) -> Result<bool> {
    if resolve::as_written(real)?.is_none() {
        return Ok(false);
    }
    let Some(owner) = of(real)?.filter(|owner| owner != uuid) else { return Ok(false) };
    let Some(record) = everyone.record(&owner) else { return Ok(true) };
    Ok(record.phase != Phase::Deleted && rival(std::slice::from_ref(&record.vm), real)?.is_some())
}

/// Makes the files of a stopped VM name it, as far as no other VM may need them.
pub(crate) fn claim(everyone: &Everyone, vm: &KnownVm, files: &[PathBuf]) -> Result<()> {
    let mut others = everyone.except(&vm.uuid);
    others.retain(|other| other.uuid != vm.uuid);
    for real in files {
        let is_known = of(real)?.is_none_or(|owner| everyone.record(&owner).is_some());
        if is_known && rival(&others, real)?.is_none() {
            set(real, &vm.uuid)?;
        }
    }
    Ok(())
}
