//! Finds the manager of a VM by its name.

use crate::manager::Hypervisor;
use crate::{libvirt, proxmox};

/// The manager that has, or would have, the VM of this name.
pub fn manager_of(name: &str) -> &'static dyn Hypervisor {
    match proxmox::vmid_in(name) {
        Some(_) => &proxmox::Proxmox,
        None => &libvirt::Libvirt,
    }
}
