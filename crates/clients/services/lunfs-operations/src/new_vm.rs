//! The name and the UUID of a new VM.

use anyhow::Result;
use lunfs_client::failure::refuse;
use lunfs_ha::admin::workloads;
use lunfs_vm::census;

/// Fails if a VM of any machine is known to have this name, or this UUID.
pub fn ensure_unknown(name: &str, uuid: &str) -> Result<()> {
    let (survey, _unpublished) = census::refresh()?;
    let mut known = survey.own;
    known.extend(survey.others.into_iter().flat_map(|(_, other)| other.vms));
    for xml in workloads::stored_domains()? {
        known.push(census::of_xml(&xml)?);
    }
    match known.iter().find(|vm| vm.name == name || vm.uuid == uuid) {
        Some(vm) => refuse!(Exists, "there is a VM {} already; see `lunfs vm list`", vm.name),
        None => Ok(()),
    }
}
