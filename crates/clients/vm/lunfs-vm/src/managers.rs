//! Finds the manager of a VM by its name, and that of this machine.

use anyhow::Result;

use crate::manager::Hypervisor;
use crate::setup::{Needs, Volume};
use crate::{libvirt, proxmox};

/// The manager that has, or would have, the VM of this name.
pub fn manager_of(name: &str) -> &'static dyn Hypervisor {
    match proxmox::vmid_in(name) {
        Some(_) => &proxmox::Proxmox,
        None => &libvirt::Libvirt,
    }
}

/// What the manager of this machine needs for a volume. `None`: it has none.
pub fn setup_for(volume: &Volume<'_>) -> Result<Option<Needs>> {
    if proxmox::is_node() {
        return proxmox::setup::needs(volume).map(Some);
    }
    libvirt::setup::is_installed().then(|| libvirt::setup::needs(volume)).transpose()
}
