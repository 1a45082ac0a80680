//! Writes a VM of VMware as a definition for libvirt or Proxmox VE. No I/O.
//!
//! The VM is untrusted: none of its texts adds a setting to a definition.

mod bridges;
mod hardware;
pub mod libvirt;
pub mod proxmox;

pub use self::bridges::{Connection, MapParser, Mapping};
pub use self::hardware::{Devices, Placement, Written};
